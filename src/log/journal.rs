//! Log levels for systemd's journal, which reads a priority from the start of each line (sd-daemon(3)).

use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use tracing::Level;

/// Whether standard error is connected to the journal. `JOURNAL_STREAM` alone may be inherited (systemd.exec(5)).
pub fn is_stderr() -> bool {
    let stream = std::io::stderr()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|fd| std::fs::File::from(fd).metadata());
    stream.is_ok_and(|stream| {
        std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", stream.dev(), stream.ino()))
    })
}

/// `text` with the syslog priority of `level` before each line.
pub fn prefixed(level: Level, text: &str) -> String {
    let priority = match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    };
    text.lines().map(|line| format!("<{priority}>{line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_has_the_priority() {
        assert_eq!(prefixed(Level::WARN, "one\ntwo\n"), "<4>one\n<4>two\n");
    }
}
