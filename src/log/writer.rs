//! The writer thread: takes commands from the queue one by one, and is the only user of the log file.

use super::LogError;
use super::file::LogFile;
use super::journal;
use super::layer::Record;
use super::style::Style;
use matriarch_core::config::Log;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender};
use tracing::Level;

/// A command to the writer thread.
pub(super) enum Command {
    Record(Box<Record>),
    /// Applies new settings and sends back the result.
    Reload(Box<Log>, SyncSender<Result<(), LogError>>),
    /// Answered once everything before it is written.
    Flush(SyncSender<()>),
}

/// Starts the writer thread; returns the counter of dropped records.
pub(super) fn start(log: &Log, commands: Receiver<Command>) -> Result<Arc<AtomicU64>, LogError> {
    let dropped = Arc::new(AtomicU64::new(0));
    let mut writer = Writer {
        file: open(log)?,
        style: Style::new(log),
        is_journal: journal::is_stderr(),
        dropped: dropped.clone(),
    };
    // Without the thread there is no log in which to report that.
    let _ = std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(move || writer.run(&commands));
    Ok(dropped)
}

fn open(log: &Log) -> Result<Option<LogFile>, LogError> {
    log.dir.as_ref().map(|dir| LogFile::open(dir, log)).transpose()
}

struct Writer {
    /// `None`: standard error.
    file: Option<LogFile>,
    style: Style,
    is_journal: bool,
    dropped: Arc<AtomicU64>,
}

impl Writer {
    fn run(&mut self, commands: &Receiver<Command>) {
        while let Ok(command) = commands.recv() {
            match command {
                Command::Record(record) => self.write(&record),
                Command::Reload(log, done) => {
                    let _ = done.try_send(self.reload(&log));
                }
                Command::Flush(done) => {
                    let _ = done.try_send(());
                }
            }
        }
    }

    fn reload(&mut self, log: &Log) -> Result<(), LogError> {
        self.file = open(log)?;
        self.style = Style::new(log);
        Ok(())
    }

    fn write(&mut self, record: &Record) {
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            let warning = Record {
                level: Level::WARN,
                name: "matriarch.log".to_owned(),
                message: format!(
                    "dropped {dropped} log messages: they were produced faster than they could be written"
                ),
                fields: Vec::new(),
                ..record.clone()
            };
            self.line(&warning);
        }
        self.line(record);
    }

    fn line(&mut self, record: &Record) {
        let mut line = self.style.render(record);
        line.push('\n');
        let written = match &mut self.file {
            Some(file) => file.write(line.as_bytes()),
            None if self.is_journal => {
                std::io::stderr().write_all(journal::prefixed(record.level, &line).as_bytes())
            }
            None => std::io::stderr().write_all(line.as_bytes()),
        };
        if written.is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}
