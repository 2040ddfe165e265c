//! Credentials of users: seen at their log-in, or read from a file in the format of PgBouncer's `auth_file`.

use super::scram::{ClientKey, Verifier};
use std::collections::HashMap;

/// The stored form of a user's password.
#[derive(Clone, PartialEq, Eq)]
pub enum Stored {
    /// None, or one that the proxy cannot read.
    Nothing,
    /// The md5 hash, without its prefix `md5`.
    Md5(String),
    /// The SCRAM verifier.
    Scram(Verifier),
}

impl std::fmt::Debug for Stored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Nothing => "Nothing",
            Self::Md5(_) => "Md5(..)",
            Self::Scram(_) => "Scram(..)",
        })
    }
}

/// The credentials that the proxy has for a user.
#[derive(Clone, PartialEq, Eq)]
pub enum Credentials {
    /// None: only `trust` and `cert` accept the user.
    None,
    /// A password.
    Password(String),
    /// The stored md5 hash.
    Md5(String),
    /// The key that the client revealed by its SCRAM proof.
    Key(Box<ClientKey>),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "None",
            Self::Password(_) => "Password(..)",
            Self::Md5(_) => "Md5(..)",
            Self::Key(_) => "Key(..)",
        })
    }
}

/// An error in a password file, with the number of its line.
#[derive(Debug, thiserror::Error)]
pub enum UserlistError {
    /// The line cannot be parsed.
    #[error("line {0}: expected \"user\" \"password\", including the double quotes")]
    Syntax(usize),
    /// An earlier line has the same user.
    #[error("line {0}: duplicate entry for user \"{1}\"")]
    Duplicate(usize, String),
}

/// The passwords of all known users.
#[derive(Clone, Debug, Default)]
pub struct Userlist {
    users: HashMap<String, Credentials>,
}

impl Userlist {
    /// Parses lines of `"user" "password"`. Quotation marks inside are doubled. The rest of a line, empty lines and lines that
    /// begin with `;` or `#` are ignored.
    ///
    /// # Errors
    /// A line is invalid or repeats a user.
    pub fn parse(text: &str) -> Result<Self, UserlistError> {
        let mut users = HashMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            let line = line.trim_start();
            if line.is_empty() || line.starts_with([';', '#']) {
                continue;
            }
            let both = quoted(line).and_then(|(user, rest)| Some((user, quoted(rest.trim_start())?.0)));
            let Some((user, password)) = both.filter(|(user, _)| !user.is_empty()) else {
                return Err(UserlistError::Syntax(number));
            };
            let credentials = if is_hash(&password) || password.is_empty() {
                Credentials::None
            } else {
                Credentials::Password(password)
            };
            if users.insert(user.clone(), credentials).is_some() {
                return Err(UserlistError::Duplicate(number, user));
            }
        }
        Ok(Self { users })
    }

    /// The credentials of this user.
    pub fn of(&self, user: &str) -> Credentials {
        self.users.get(user).cloned().unwrap_or(Credentials::None)
    }
}

/// Whether the text is a stored hash and not a password. The proxy reads stored hashes from the server itself.
fn is_hash(password: &str) -> bool {
    let md5 = |hash: &str| hash.len() == 32 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    password.starts_with("SCRAM-SHA-256$") || password.strip_prefix("md5").is_some_and(md5)
}

/// The content of a quoted string, and the text after it.
fn quoted(text: &str) -> Option<(String, &str)> {
    let mut rest = text.strip_prefix('"')?;
    let mut content = String::new();
    loop {
        let (part, behind) = rest.split_once('"')?;
        content.push_str(part);
        let Some(more) = behind.strip_prefix('"') else {
            return Some((content, behind));
        };
        content.push('"');
        rest = more;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_pgbouncer_is_read() {
        let text = "; users\n\n\"app\" \"it's\"\"so\" \"\"\n  \"old\" \"md5d41d8cd98f00b204e9800998ecf8427e\"\n\
                    \"new\" \"SCRAM-SHA-256$4096:c2FsdA==$a:b\"\n\"md\" \"md5 is old\"\n";
        let list = Userlist::parse(text).unwrap();
        assert_eq!(list.of("app"), Credentials::Password("it's\"so".to_owned()));
        assert_eq!(list.of("md"), Credentials::Password("md5 is old".to_owned()));
        for user in ["old", "new", "nobody"] {
            assert_eq!(list.of(user), Credentials::None);
        }
        assert!(!format!("{list:?}").contains("so"));
    }

    #[test]
    fn an_invalid_line_is_reported_with_its_number() {
        for (text, expected) in [
            ("app secret", "line 1: "),
            ("\n\"app\"", "line 2: "),
            ("\"app\" \"secret", "line 1: "),
            ("\"\" \"x\"", "line 1: "),
            (
                "\"a\" \"b\"\n\"a\" \"c\"",
                "line 2: duplicate entry for user \"a\"",
            ),
        ] {
            let error = Userlist::parse(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
