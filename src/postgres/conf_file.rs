//! Reads and writes the subset of PostgreSQL's configuration file syntax that Matriarch uses.

use std::collections::BTreeMap;
use std::fmt::Write;

/// One `name = 'value'` line.
pub(super) fn line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", quote(value))
}

/// Quotes a value; a line break becomes an escape.
pub(super) fn quote(value: &str) -> String {
    let mut text = String::with_capacity(value.len() + 2);
    text.push('\'');
    for c in value.chars() {
        match c {
            '\'' => text.push_str("''"),
            '\\' => text.push_str("\\\\"),
            '\n' => text.push_str("\\n"),
            '\r' => text.push_str("\\r"),
            other => text.push(other),
        }
    }
    text.push('\'');
    text
}

/// Whether this is a valid parameter name: an identifier, or two joined by a dot for an extension's parameter.
pub(super) fn is_name(name: &str) -> bool {
    let word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && word
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '$')
    };
    match name.split_once('.') {
        Some((class, name)) => word(class) && word(name),
        None => word(name),
    }
}

/// One line for each parameter, sorted by name.
pub(super) fn lines(parameters: &BTreeMap<String, String>) -> String {
    let mut text = String::new();
    for (name, value) in parameters {
        // Writing to a String cannot fail.
        let _ = text.write_str(&line(name, value));
    }
    text
}

/// Parses the parameters of a file that PostgreSQL itself wrote (postgresql.auto.conf).
pub(super) fn values(text: &str) -> BTreeMap<String, String> {
    let value = |line: &str| {
        let (name, value) = line.split_once('=')?;
        let quoted = value.trim().strip_prefix('\'')?.strip_suffix('\'')?;
        let plain = quoted.replace("''", "'").replace("\\\\", "\\");
        Some((name.trim().to_ascii_lowercase(), plain))
    };
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.filter_map(value).collect()
}

/// Removes the lines that set one of `names`.
pub(super) fn without(text: &str, names: &[&str]) -> String {
    let sets = |line: &str| {
        let (name, _) = parts(line);
        names.iter().any(|unwanted| name.eq_ignore_ascii_case(unwanted))
    };
    text.split_inclusive('\n').filter(|line| !sets(line)).collect()
}

/// The first word of the last value that the text gives to a parameter; included files are not read.
pub(super) fn word<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let of = text
        .lines()
        .map(parts)
        .rfind(|(of, _)| of.eq_ignore_ascii_case(name));
    of.map(|(_, value)| value)
}

/// The name in a line, and the first word of its value without quotes.
pub(super) fn parts(line: &str) -> (&str, &str) {
    let line = line.trim_start();
    let (name, rest) = line
        .split_once(|c: char| c == '=' || c.is_whitespace())
        .unwrap_or((line, ""));
    let rest = rest.trim_start_matches(|c: char| c == '=' || c == '\'' || c.is_whitespace());
    let end = rest.find(|c: char| c == '\'' || c == '#' || c.is_whitespace());
    (name, end.and_then(|end| rest.get(..end)).unwrap_or(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting() {
        assert_eq!(line("a", "it's C:\\x\ny"), "a = 'it''s C:\\\\x\\ny'\n");
        assert!(is_name("shared_buffers") && is_name("pg_stat_statements.max"));
        assert!(!is_name("a b") && !is_name("") && !is_name("a.b.c") && !is_name("x='1'\ny"));
    }

    #[test]
    fn what_alter_system_wrote_is_read() {
        let text = "# Do not edit\nwork_mem = '5MB'\nlog_line_prefix = '%m it''s \\\\ '\n";
        let expected = [("log_line_prefix", "%m it's \\ "), ("work_mem", "5MB")];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(values(text), expected.into());
    }

    #[test]
    fn removing() {
        let text = "# keep\nwork_mem = '1MB'\nPrimary_conninfo = 'x'\nprimary_conninfo='y'\nprimary_conninfo_x = 1\n";
        assert_eq!(
            without(text, &["primary_conninfo"]),
            "# keep\nwork_mem = '1MB'\nprimary_conninfo_x = 1\n"
        );
    }

    #[test]
    fn the_last_word_counts() {
        let text =
            "synchronous_commit = on\n#synchronous_commit = local\nSynchronous_Commit='remote_apply' # so\n";
        assert_eq!(word(text, "synchronous_commit"), Some("remote_apply"));
        assert_eq!(word("synchronous_commit off", "synchronous_commit"), Some("off"));
        assert_eq!(word("work_mem = 1", "synchronous_commit"), None);
    }
}
