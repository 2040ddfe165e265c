//! The structure of a server's log in plain text.
//!
//! Messages quote names, rows and statements, so any text can occur in them. But PostgreSQL puts a tab after every line break in a message,
//! and the severity precedes the message. A message is therefore recognized only by its severity and its beginning.

/// The severities and the names of the parts of a message, and what follows them.
const LABELS: &str =
    "DEBUG LOG INFO NOTICE WARNING ERROR FATAL PANIC DETAIL HINT QUERY CONTEXT LOCATION STATEMENT BACKTRACE";
const SEPARATOR: &str = ":  ";

/// The beginning of the message with the time that a recovery has reached.
pub(crate) const LAST_COMMIT: &str = "last completed transaction was at log time ";

/// A line that begins a message or one of its parts, such as its `DETAIL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogLine<'a> {
    /// The expansion of `log_line_prefix`.
    pub(crate) prefix: &'a str,
    /// The severity, or the name of the part.
    pub(crate) label: &'a str,
    pub(crate) text: &'a str,
}

impl<'a> LogLine<'a> {
    /// `None` for a line that continues a message, and for the output of another program.
    pub(crate) fn parse(line: &'a str) -> Option<Self> {
        if line.starts_with('\t') {
            return None;
        }
        line.match_indices(SEPARATOR).find_map(|(at, _)| {
            let (head, rest) = line.split_at(at);
            let label = LABELS.split(' ').find(|label| head.ends_with(label))?;
            Some(Self {
                prefix: head.strip_suffix(label)?,
                label,
                text: rest.strip_prefix(SEPARATOR)?,
            })
        })
    }

    /// The rest of a message with this label and beginning.
    pub(crate) fn after(line: &'a str, label: &str, beginning: &str) -> Option<&'a str> {
        let line = Self::parse(line).filter(|line| line.label == label)?;
        line.text.strip_prefix(beginning)
    }

    /// Whether the message ends its process.
    pub(crate) fn is_fatal(self) -> bool {
        matches!(self.label, "FATAL" | "PANIC")
    }
}

/// Splits a log before each line that does not continue a message.
pub(crate) fn messages(log: &[u8]) -> impl Iterator<Item = &[u8]> {
    log.chunk_by(|byte, next| *byte != b'\n' || *next == b'\t')
}

#[cfg(test)]
mod tests {
    use super::LogLine;

    #[test]
    fn quoted_text_is_no_message() {
        let ready = |line| LogLine::after(line, "LOG", "database system is ready");
        assert_eq!(
            ready("2027-01-05 10:00:00 UTC [7] LOG:  database system is ready"),
            Some("")
        );
        assert_eq!(
            ready("host:  10:00 UTCLOG:  database system is ready to"),
            Some(" to")
        );
        assert_eq!(
            ready("[7] STATEMENT:  SELECT ' LOG:  database system is ready"),
            None
        );
        assert_eq!(ready("\t[7] LOG:  database system is ready"), None);
    }
}
