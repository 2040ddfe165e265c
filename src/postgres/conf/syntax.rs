//! Reads and writes the subset of PostgreSQL's configuration file syntax that Matriarch uses.

use crate::{PostgresError, files};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// How deep PostgreSQL follows files that include each other.
const DEPTH: usize = 10;

/// A line of a configuration file that sets a parameter.
pub(crate) struct Setting {
    pub(crate) file: PathBuf,
    /// The parameter, in lower case.
    pub(crate) name: String,
    /// The line as it is in the file, without its line break.
    pub(crate) line: Vec<u8>,
}

impl Setting {
    /// The value, without its quotes and escapes.
    pub(crate) fn value(&self) -> String {
        let line = String::from_utf8_lossy(&self.line);
        let Some((_, quoted)) = line.split_once('\'').filter(|(before, _)| !before.contains('#')) else {
            return parts(&line).1.to_owned();
        };
        let mut value = String::new();
        let mut rest = quoted.chars().peekable();
        while let Some(next) = rest.next() {
            value.push(match next {
                '\'' if rest.next_if_eq(&'\'').is_none() => break,
                '\\' => match rest.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    escaped => escaped.unwrap_or(next),
                },
                plain => plain,
            });
        }
        value
    }
}

/// The settings of a file and of those that it includes, in the order in which PostgreSQL reads them.
pub(crate) fn settings(file: &Path, depth: usize) -> Result<Vec<Setting>, PostgresError> {
    read(file, depth, &mut Vec::new())
}

/// The files and directories that a file includes, directly or not. They need not exist.
pub(super) fn includes(file: &Path) -> Result<Vec<PathBuf>, PostgresError> {
    let mut included = Vec::new();
    read(file, 0, &mut included).map(|_| included)
}

fn read(file: &Path, depth: usize, included: &mut Vec<PathBuf>) -> Result<Vec<Setting>, PostgresError> {
    let mut all = Vec::new();
    if depth > DEPTH {
        return Ok(all);
    }
    for line in files::read_bytes(file)?
        .unwrap_or_default()
        .split(|byte| *byte == b'\n')
    {
        let text = String::from_utf8_lossy(line);
        let (name, word) = parts(&text);
        let name = name.to_ascii_lowercase();
        let quoted = line.split(|byte| *byte == b'\'').nth(1);
        let named = || file.with_file_name(OsStr::from_bytes(quoted.unwrap_or(word.as_bytes())));
        let mut nested = Vec::new();
        match name.as_str() {
            "include" | "include_if_exists" => nested.push(named()),
            "include_dir" => {
                let names = files::exact_names(&named())?.unwrap_or_default();
                let names = names
                    .iter()
                    .filter(|name| name.as_bytes().ends_with(b".conf") && !name.as_bytes().starts_with(b"."));
                nested.extend(names.map(|name| named().join(name)));
                included.push(named());
            }
            _ if is_name(&name) => all.push(Setting {
                file: file.to_owned(),
                name,
                line: line.to_owned(),
            }),
            _ => {}
        }
        for path in nested {
            all.extend(read(&path, depth + 1, included)?);
            included.push(path);
        }
    }
    Ok(all)
}

/// One `name = 'value'` line.
pub(crate) fn line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", quote(value))
}

/// Quotes a value; a line break becomes an escape.
pub(super) fn quote(value: &str) -> String {
    let escaped = value.replace('\\', "\\\\").replace('\'', "''");
    format!("'{}'", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}

/// Whether this is a valid parameter name: an identifier, or two joined by a dot for an extension's parameter.
pub(super) fn is_name(name: &str) -> bool {
    let word = |word: &str| {
        word.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    match name.split_once('.') {
        Some((class, name)) => word(class) && word(name),
        None => word(name),
    }
}

/// One line for each parameter, sorted by name.
pub(crate) fn lines(parameters: &BTreeMap<String, String>) -> String {
    parameters.iter().map(|(name, value)| line(name, value)).collect()
}

/// Parses the parameters of a file that PostgreSQL itself wrote (postgresql.auto.conf).
pub(crate) fn values(text: &str) -> BTreeMap<String, String> {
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
pub(crate) fn without(file: &[u8], names: &[&str]) -> Vec<u8> {
    without_parameters(file, |name| {
        names.iter().any(|unwanted| name.eq_ignore_ascii_case(unwanted))
    })
}

/// Removes the lines for whose parameter `is_unwanted` holds. The others keep their bytes.
pub(crate) fn without_parameters(file: &[u8], is_unwanted: impl Fn(&str) -> bool) -> Vec<u8> {
    let is_kept = |line: &&[u8]| !is_unwanted(parts(&String::from_utf8_lossy(line)).0);
    let lines = file.split_inclusive(|byte| *byte == b'\n');
    lines.filter(is_kept).flatten().copied().collect()
}

/// The first word of the last value that the text gives to a parameter; included files are not read.
pub(crate) fn word<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let of = text
        .lines()
        .map(parts)
        .rfind(|(of, _)| of.eq_ignore_ascii_case(name));
    of.map(|(_, value)| value)
}

/// The name in a line, and the first word of its value without quotes.
pub(crate) fn parts(line: &str) -> (&str, &str) {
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
    fn values_written_by_alter_system_are_read() {
        let text = "# Do not edit\nwork_mem = '5MB'\nlog_line_prefix = '%m it''s \\\\ '\n";
        let expected = [("log_line_prefix", "%m it's \\ "), ("work_mem", "5MB")];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(values(text), expected.into());
    }

    #[test]
    fn an_operators_setting_is_found_in_every_notation() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("conf.d")).unwrap();
        let main = "a = 'cp %f \"%p\"'\t\t# it's a comment\nb 'it''s \\'x\\''\nc=off # 'on'\ninclude_dir = 'conf.d'\n";
        std::fs::write(dir.path().join("main.conf"), main).unwrap();
        std::fs::write(dir.path().join("conf.d/1.conf"), "D = ''").unwrap();
        let found = settings(&dir.path().join("main.conf"), 0).unwrap();
        let found: Vec<String> = found
            .iter()
            .map(|it| format!("{}: {}", it.name, it.value()))
            .collect();
        assert_eq!(found, ["a: cp %f \"%p\"", "b: it's 'x'", "c: off", "d: "]);
    }

    #[test]
    fn removing() {
        let text = "# keep\nwork_mem = '1MB'\nPrimary_conninfo = 'x'\nprimary_conninfo='y'\nprimary_conninfo_x = 1\n";
        assert_eq!(
            without(text.as_bytes(), &["primary_conninfo"]),
            b"# keep\nwork_mem = '1MB'\nprimary_conninfo_x = 1\n"
        );
    }

    #[test]
    fn the_last_setting_of_a_parameter_wins() {
        let text =
            "synchronous_commit = on\n#synchronous_commit = local\nSynchronous_Commit='remote_apply' # so\n";
        assert_eq!(word(text, "synchronous_commit"), Some("remote_apply"));
        assert_eq!(word("synchronous_commit off", "synchronous_commit"), Some("off"));
        assert_eq!(word("work_mem = 1", "synchronous_commit"), None);
    }
}
