//! `log.format` in the syntax of Python's `logging`, such as `%(levelname)-8s`.

use super::problem::Invalid;
use std::fmt;

/// A field of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogField {
    /// The time, formatted by `log.dateformat`.
    Time,
    /// Seconds since 1970 with a fraction.
    Created,
    /// Milliseconds within the second.
    Milliseconds,
    /// The level's name, such as `INFO`.
    Level,
    /// The level's number, such as 20 for `INFO`.
    LevelNumber,
    /// The message.
    Message,
    /// The module that logged it.
    Name,
    /// The last part of the module's name.
    Module,
    /// The path of the source file.
    Path,
    /// The name of the source file.
    File,
    /// The line in the source file.
    Line,
    /// The process id.
    Process,
    /// The program's name.
    ProcessName,
    /// The thread's name.
    Thread,
}

const FIELDS: &[(&str, LogField)] = &[
    ("asctime", LogField::Time),
    ("created", LogField::Created),
    ("msecs", LogField::Milliseconds),
    ("levelname", LogField::Level),
    ("levelno", LogField::LevelNumber),
    ("message", LogField::Message),
    ("name", LogField::Name),
    ("module", LogField::Module),
    ("pathname", LogField::Path),
    ("filename", LogField::File),
    ("lineno", LogField::Line),
    ("process", LogField::Process),
    ("processName", LogField::ProcessName),
    ("threadName", LogField::Thread),
];

impl LogField {
    /// The field with this Python name.
    pub fn from_name(name: &str) -> Option<Self> {
        FIELDS
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, field)| *field)
    }

    /// The field's Python name.
    pub fn name(self) -> &'static str {
        FIELDS
            .iter()
            .find(|(_, field)| *field == self)
            .map_or("", |(name, _)| *name)
    }
}

/// A part of a log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPiece {
    /// Literal text.
    Text(String),
    /// A formatted field.
    Field {
        /// The field.
        field: LogField,
        /// Minimum width in characters.
        width: usize,
        /// Left-aligned.
        left: bool,
        /// Numbers are padded with zeros.
        zeros: bool,
        /// Maximum width in characters.
        precision: Option<usize>,
    },
}

/// The format of a log line.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LogFormat {
    text: String,
    /// The parts in their order.
    pub pieces: Vec<LogPiece>,
}

impl fmt::Debug for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.text)
    }
}

impl LogFormat {
    /// Patroni's default.
    pub fn patroni_default() -> Self {
        Self::parse("%(asctime)s %(levelname)s: %(message)s")
            .map(|(format, _)| format)
            .unwrap_or_default()
    }

    /// Parses a format. Also returns the names of unsupported fields, which are left out of the line.
    ///
    /// # Errors
    /// The text is not a valid format.
    pub fn parse(text: &str) -> Result<(Self, Vec<String>), Invalid> {
        let mut pieces = Vec::new();
        let mut unknown = Vec::new();
        let mut plain = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('%') {
            plain.push_str(before);
            if let Some(after) = after.strip_prefix('%') {
                plain.push('%');
                rest = after;
                continue;
            }
            let (name, after) = after
                .strip_prefix('(')
                .and_then(|after| after.split_once(')'))
                .ok_or_else(|| {
                    Invalid(format!(
                        "\"{text}\" contains a % that does not start a field. \
                    Hint: write fields as %(message)s, and %% for a percent sign"
                    ))
                })?;
            let layout: String = after.chars().take_while(|c| !c.is_ascii_alphabetic()).collect();
            let after = after.get(layout.len()..).unwrap_or_default();
            let mut kind = after.chars();
            if !matches!(kind.next(), Some('s' | 'd' | 'i' | 'f' | 'r')) {
                return Err(Invalid(format!(
                    "%({name}) has no valid conversion type. Hint: use %({name})s"
                )));
            }
            rest = kind.as_str();
            match LogField::from_name(name) {
                None => unknown.push(name.to_owned()),
                Some(field) => {
                    if !plain.is_empty() {
                        pieces.push(LogPiece::Text(std::mem::take(&mut plain)));
                    }
                    pieces.push(parse_layout(field, &layout).ok_or_else(|| {
                        Invalid(format!(
                            "%({name}){layout} has an invalid width or precision. Hint: use a form such as %({name})-8s"
                        ))
                    })?);
                }
            }
        }
        plain.push_str(rest);
        if !plain.is_empty() {
            pieces.push(LogPiece::Text(plain));
        }
        let format = Self {
            text: text.to_owned(),
            pieces,
        };
        Ok((format, unknown))
    }

    /// The fields in their order.
    pub fn fields(&self) -> impl Iterator<Item = LogField> {
        self.pieces.iter().filter_map(|piece| match piece {
            LogPiece::Field { field, .. } => Some(*field),
            LogPiece::Text(_) => None,
        })
    }
}

/// Parses flags, width and precision, such as `-08.3`.
fn parse_layout(field: LogField, layout: &str) -> Option<LogPiece> {
    let (columns, precision) = match layout.split_once('.') {
        Some((columns, precision)) => (columns, Some(precision.parse().ok()?)),
        None => (layout, None),
    };
    let width = columns.trim_start_matches(['-', '0', '+', ' ', '#']);
    let flags = columns.get(..columns.len() - width.len())?;
    let width = if width.is_empty() { 0 } else { width.parse().ok()? };
    Some(LogPiece::Field {
        field,
        width,
        left: flags.contains('-'),
        zeros: flags.contains('0'),
        // For a number, the precision is a count of digits and does not truncate it.
        precision: match field {
            LogField::Created | LogField::Milliseconds => None,
            _ => precision,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_log_formats_are_reported() {
        for (text, expected) in [
            ("100%", "contains a % that does not start a field"),
            ("%(message", "contains a % that does not start a field"),
            ("%(message)", "%(message) has no valid conversion type"),
            ("%(message)*s", "%(message)* has an invalid width or precision"),
        ] {
            let error = LogFormat::parse(text).unwrap_err();
            assert!(error.0.contains(expected), "{error}");
        }
        let (format, unknown) = LogFormat::parse("%(taskName)s|%(message).3s %%").unwrap();
        assert_eq!(unknown, ["taskName"]);
        assert_eq!(format.fields().collect::<Vec<_>>(), [LogField::Message]);
    }
}
