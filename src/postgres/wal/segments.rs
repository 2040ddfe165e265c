//! Feeds a WAL reader from segment files.
//!
//! Each read is a short blocking call with its own deadline. So the whole has no limit but progress, and dropping it ends it.

use super::end::segment_name;
use crate::sql::session::with_timeout;
use crate::{PostgresError, files};
use matriarch_core::cluster::Timeline;
use matriarch_wal::{Fault, Reader, Record};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

/// How many bytes are read at a time; a multiple of every page size. Validating them occupies the runtime for a millisecond.
const CHUNK: u64 = 1 << 20;
/// How long one read may take.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

/// Where reading has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// At the limit, possibly within a record.
    AtLimit,
    /// At the request of the callback.
    ByRequest,
    /// At something that is not valid WAL.
    At(Fault),
}

/// The segment files of one timeline in a directory.
#[derive(Clone, Copy)]
pub(crate) struct Segments<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) timeline: Timeline,
}

impl Segments<'_> {
    /// Passes the records whose bytes precede `limit` to `each`. The reader can continue after a limit at the end of a segment.
    ///
    /// # Errors
    /// A file exists but cannot be read. That says nothing about the end of the WAL.
    pub(crate) async fn read(
        self,
        reader: &mut Reader,
        limit: u64,
        mut each: impl FnMut(&Record<'_>) -> ControlFlow<()> + Send,
    ) -> Result<Ended, PostgresError> {
        let mut buffer = Vec::new();
        while reader.position() < limit {
            let at = reader.position();
            let length = CHUNK
                .min(reader.segment() - at % reader.segment())
                .min(limit - at);
            buffer = self.bytes(at, length, reader.segment(), buffer).await?;
            if (buffer.len() as u64) < length {
                // PostgreSQL reads only whole pages.
                buffer.truncate(buffer.len() - buffer.len() % reader.page());
            }
            match reader.feed(&buffer, &mut each) {
                Err(fault) => return Ok(Ended::At(fault)),
                Ok(ControlFlow::Break(())) => return Ok(Ended::ByRequest),
                Ok(ControlFlow::Continue(())) => {}
            }
            if (buffer.len() as u64) < length {
                return Ok(Ended::At(Fault::Missing));
            }
            if at + length == limit {
                break;
            }
        }
        Ok(Ended::AtLimit)
    }

    /// Like [`read`](Self::read), where only the validity or the [end](Reader::end) of the records matters.
    pub(crate) async fn validate(self, reader: &mut Reader, limit: u64) -> Result<Ended, PostgresError> {
        self.read(reader, limit, |_| ControlFlow::Continue(())).await
    }

    /// Reads the reader's next segment. Its file must be whole, as for a recovery from the archive, even if its end is unused.
    pub(crate) async fn read_whole(
        self,
        reader: &mut Reader,
        each: impl FnMut(&Record<'_>) -> ControlFlow<()> + Send,
    ) -> Result<Ended, PostgresError> {
        let end = (reader.position() + 1).next_multiple_of(reader.segment());
        if self
            .bytes(end - 1, 1, reader.segment(), Vec::new())
            .await?
            .is_empty()
        {
            return Ok(Ended::At(Fault::Missing));
        }
        self.read(reader, end, each).await
    }

    /// As much of `length` bytes from a position on as its file has, in the given buffer.
    async fn bytes(
        self,
        at: u64,
        length: u64,
        segment: u64,
        buffer: Vec<u8>,
    ) -> Result<Vec<u8>, PostgresError> {
        let path = self.dir.join(segment_name(self.timeline, at, segment));
        let read = move || {
            read_part(&path, at % segment, length, buffer).map_err(PostgresError::file("read the WAL", &path))
        };
        with_timeout("reading WAL", READ_TIMEOUT, files::run_blocking(read)).await
    }
}

fn read_part(path: &Path, offset: u64, length: u64, mut buffer: Vec<u8>) -> io::Result<Vec<u8>> {
    buffer.clear();
    let _as_owner = files::as_owner();
    let mut file = match File::open(path) {
        Err(why) if why.kind() == ErrorKind::NotFound => return Ok(buffer),
        opened => opened?,
    };
    buffer.reserve(length as usize);
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut buffer)?;
    Ok(buffer)
}
