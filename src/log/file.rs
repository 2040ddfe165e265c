//! The log file and its rotation.

use super::LogError;
use matriarch_core::config::Log;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The current log file; `.1` is the one before it.
pub const LOG_NAME: &str = "patroni.log";

/// A log file that is rotated at its maximum size.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    length: u64,
    max_size: u64,
    max_files: u64,
    mode: Option<u32>,
}

impl LogFile {
    pub(super) fn open(dir: &Path, log: &Log) -> Result<Self, LogError> {
        let path = dir.join(LOG_NAME);
        // After a reboot, directories below /run are gone. Any other error is reported when the file is opened.
        let _ = std::fs::create_dir_all(dir);
        let opened = open(&path, log.mode).and_then(|file| Ok((file.metadata()?.len(), file)));
        match opened {
            Ok((length, file)) => Ok(Self {
                path,
                file,
                length,
                max_size: log.file_size,
                max_files: log.file_num,
                mode: log.mode,
            }),
            Err(source) => Err(LogError { path, source }),
        }
    }

    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let more = line.len() as u64;
        // As in Patroni: a maximum size of 0 means no limit, and without old files to keep there is no rotation.
        if self.max_size > 0 && self.max_files > 0 && self.length > 0 && self.length + more > self.max_size {
            // Where the directory takes no new names, the log goes on in the same file.
            let _ = self.rotate();
            self.length = 0;
        }
        self.file.write_all(line)?;
        self.length += more;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let numbered = |number: u64| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        for number in (1..self.max_files).rev() {
            // A missing old file is no error.
            let _ = std::fs::rename(numbered(number), numbered(number + 1));
        }
        std::fs::rename(&self.path, numbered(1))?;
        self.file = open(&self.path, self.mode)?;
        Ok(())
    }
}

fn open(path: &Path, mode: Option<u32>) -> io::Result<File> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    if let Some(mode) = mode {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(file_size: u64, file_num: u64, mode: Option<u32>) -> Log {
        Log {
            file_size,
            file_num,
            mode,
            ..Log::default()
        }
    }

    fn read(dir: &Path, name: &str) -> Option<String> {
        std::fs::read_to_string(dir.join(name)).ok()
    }

    #[test]
    fn rotation_keeps_the_configured_number_of_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut log_file = LogFile::open(dir.path(), &log(8, 2, Some(0o640))).unwrap();
        for line in [
            "one\n",
            "two\n",
            "three\n",
            "four\n",
            "five is longer than a file\n",
            "six\n",
        ] {
            log_file.write(line.as_bytes()).unwrap();
        }
        let found = ["patroni.log", "patroni.log.1", "patroni.log.2", "patroni.log.3"]
            .map(|name| read(dir.path(), name));
        let expected = ["six\n", "five is longer than a file\n", "four\n"].map(|text| Some(text.to_owned()));
        assert_eq!(found[..3], expected);
        assert_eq!(found[3], None);
        let mode = dir
            .path()
            .join("patroni.log")
            .metadata()
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o640);
    }

    #[test]
    fn a_reopened_log_file_continues_at_its_previous_size() {
        let dir = tempfile::tempdir().unwrap();
        for (num, expected) in [(1, "b\n"), (0, "b\nb\n")] {
            let mut log_file = LogFile::open(dir.path(), &log(3, num, None)).unwrap();
            log_file.write(if num == 1 { b"a\n" } else { b"b\n" }).unwrap();
            drop(log_file);
            let mut log_file = LogFile::open(dir.path(), &log(3, num, None)).unwrap();
            if num == 1 {
                log_file.write(b"b\n").unwrap();
            }
            assert_eq!(read(dir.path(), LOG_NAME).unwrap(), expected);
        }
    }

    #[test]
    fn a_directory_that_cannot_be_created_is_reported() {
        let error = LogFile::open(Path::new("/dev/null/logs"), &log(1, 1, None))
            .err()
            .unwrap();
        assert!(
            error
                .to_string()
                .starts_with("log.dir: could not write to /dev/null/logs/patroni.log: ")
        );
    }
}
