//! Displays text that users have chosen, such as the name of a role, so that it stays text in a terminal, a log and a shell.
//!
//! Values are stored and sent unchanged, and escaped where they are displayed. The escapes are those of JSON, and backslashes are left
//! alone. So escaping twice changes nothing, and escaping a JSON document or a double-quoted YAML string does not change its value.

use std::borrow::Cow;

/// What is wrong, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub hint: Option<String>,
}

impl Message {
    const SEPARATOR: &str = ". Hint: ";

    /// A message without a hint.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            hint: None,
        }
    }

    /// The same with this hint.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self {
            hint: Some(hint.into()),
            ..self
        }
    }

    /// Reads the form in which it is displayed. Reports and the Raft log carry it as that one string, in every release. The result is for
    /// display only: a name that a user has chosen can contain the separator.
    pub fn decode(stored: &str) -> Self {
        match stored.split_once(Self::SEPARATOR) {
            Some((text, hint)) => Self::new(text).hint(hint),
            None => Self::new(stored),
        }
    }
}

impl std::fmt::Display for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.hint {
            Some(hint) => write!(f, "{}{}{hint}", self.text, Self::SEPARATOR),
            None => f.write_str(&self.text),
        }
    }
}

/// Whether a terminal or an editor acts on this character: control characters, line separators and bidirectional overrides.
pub fn is_special(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes every special character, so that the text is one line.
pub fn one_line(text: &str) -> String {
    escaped(text, &[])
}

/// Escapes every special character except line feeds and tabs; for output whose layout is ours.
pub fn lines(text: &str) -> String {
    escaped(text, &['\n', '\t'])
}

fn escaped(text: &str, kept: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_special(c) || kept.contains(&c) => shown.push(c),
            '\n' | '\r' | '\t' => shown.extend(c.escape_default()),
            _ => shown.push_str(&format!("\\u{:04x}", u32::from(c))),
        }
    }
    shown
}

/// Cuts a message after `limit` bytes, and says how many are missing.
pub fn shortened(mut text: String, limit: usize) -> String {
    let end = text.floor_char_boundary(limit);
    let rest = text.len() - end;
    if rest > 0 {
        text.truncate(end);
        text.push_str(&format!("... ({rest} more bytes)"));
    }
    text
}

/// Quotes one argument of a suggested shell command. The result has no special character, so displaying it does not change it.
pub fn shell_word(word: impl ToString) -> String {
    let word = word.to_string();
    if word.contains(is_special) {
        return format!("$'{}'", word.as_bytes().escape_ascii());
    }
    // Only a zero byte cannot be quoted.
    shlex::try_quote(&word).map(Cow::into_owned).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "a\x1b[2J\r\nOK\t\u{7f}\u{9b}\u{202e}\u{2028} bü\\n";

    #[test]
    fn special_characters_are_escaped_once() {
        let line = one_line(NAME);
        assert_eq!(line, r"a\u001b[2J\r\nOK\t\u007f\u009b\u202e\u2028 bü\n");
        assert_eq!(one_line(&line), line);
        assert_eq!(lines("a\tb\r\n\x07"), "a\tb\\r\n\\u0007");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let json = one_line(&serde_json::Value::from(NAME).to_string());
        assert!(!json.contains(is_special));
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), NAME);
    }

    #[test]
    fn a_long_message_is_cut_between_characters() {
        assert_eq!(shortened("aüb".to_owned(), 2), "a... (3 more bytes)");
        assert_eq!(shortened("aüb".to_owned(), 4), "aüb");
    }
}
