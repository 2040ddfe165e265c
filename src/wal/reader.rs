//! Assembles records from pages, and validates both.

use crate::cursor::Cursor;
use crate::page::{CONTINUES, Header, Layout};
use crate::record::{RECORD_HEADER, Record, RecordHeader};
use std::ops::ControlFlow;

/// How many bytes of a record are kept for decoding; all are validated. A record can have a gigabyte.
pub(crate) const MAX_KEPT: usize = 4 << 20;
const ALIGNMENT: u64 = 8;

/// Why the WAL cannot be read any further. At its regular end, that is a length of zero or a page of a recycled segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// A page header is not one of this database system.
    #[error("invalid page header")]
    PageHeader,
    /// A page was written for another position or an earlier timeline.
    #[error("page of another position or timeline")]
    StalePage,
    /// A page contradicts the length of the record before it.
    #[error("page does not continue the previous page")]
    Continuation,
    /// A record is shorter than its header.
    #[error("invalid record length")]
    Length,
    /// A record does not name its predecessor.
    #[error("record does not follow the previous record")]
    Link,
    /// A record's checksum is wrong.
    #[error("incorrect checksum of a record")]
    Checksum,
    /// The caller has no bytes for the position.
    #[error("segment is missing or truncated")]
    Missing,
}

/// A record that continues on the next page.
struct Unfinished {
    /// `None` if it began before the first page that was read. It is then skipped.
    start: Option<u64>,
    remaining: usize,
    /// The checksum of what has followed its header.
    checksum: u32,
}

/// Reads consecutive records, in bounded memory.
pub struct Reader {
    segment: u64,
    system_id: Option<u64>,
    /// Known once the header of the first segment has been read.
    layout: Option<Layout>,
    /// Records that begin before this position are validated, but not passed on.
    from: u64,
    /// The position of the next byte to interpret.
    next: u64,
    /// Whether it has yet to learn from a page header where a record begins.
    is_searching: bool,
    /// The timeline of the last page.
    timeline: u32,
    unfinished: Option<Unfinished>,
    /// The first bytes of the unfinished record.
    kept: Vec<u8>,
    /// The start of the first record, even if a crash has lost its end.
    first: Option<u64>,
    /// The start and the end of the last valid record.
    last: Option<(u64, u64)>,
}

impl Reader {
    /// Begins with the first record at or after any position. `segment` is the size of a segment in bytes.
    pub fn after(from: u64, segment: u64) -> Self {
        Self {
            segment: segment.max(1),
            system_id: None,
            layout: None,
            from,
            next: from,
            is_searching: true,
            timeline: 0,
            unfinished: None,
            kept: Vec::new(),
            first: None,
            last: None,
        }
    }

    /// Begins where a record is known to begin or its predecessor to end, as a recovery does. What precedes that is not validated.
    pub fn at_record(from: u64, segment: u64) -> Self {
        Self {
            is_searching: false,
            ..Self::after(from, segment)
        }
    }

    /// Accepts only the WAL of this database system.
    pub fn of_system(self, system_id: u64) -> Self {
        Self {
            system_id: Some(system_id),
            ..self
        }
    }

    /// The size of a segment, bytes.
    pub fn segment(&self) -> u64 {
        self.segment
    }

    /// The size of a page, bytes; PostgreSQL's default until a header has been read.
    pub fn page(&self) -> usize {
        self.layout.map_or(8 << 10, |layout| layout.page as usize)
    }

    /// The position of the bytes that it needs next: the start of a page. After a fault, that of the page with the fault.
    pub fn position(&self) -> u64 {
        let unit = self.layout.map_or(self.segment, |layout| layout.page);
        self.next - self.next % unit
    }

    /// The [end](Record::end) of the last valid record.
    pub fn end(&self) -> Option<u64> {
        self.last.map(|(_, end)| end)
    }

    /// Passes each record that these bytes complete to `each`, until that breaks. They begin at [`position`](Self::position), and end
    /// at the end of a page unless they are the last ones. Nothing more can be read after a break or a fault.
    ///
    /// # Errors
    /// The bytes contain something else than valid records and the beginning of one.
    pub fn feed(
        &mut self,
        bytes: &[u8],
        each: &mut dyn FnMut(&Record<'_>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Fault> {
        let base = self.position();
        if self.layout.is_none() {
            self.layout = self.read_layout(bytes)?;
        }
        let Some(layout) = self.layout else {
            return Ok(ControlFlow::Continue(()));
        };
        loop {
            let rest = bytes.get((self.position() - base) as usize..).unwrap_or_default();
            let Some(page) = rest.chunks(layout.page as usize).next() else {
                return Ok(ControlFlow::Continue(()));
            };
            let page_end = self.position() + layout.page;
            if self.read_page(page, layout, each)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            self.next = self.next.max(page_end);
        }
    }

    /// The layout in the header of a segment; `None` if the bytes end within it.
    fn read_layout(&self, bytes: &[u8]) -> Result<Option<Layout>, Fault> {
        let Some(header) = Header::parse(bytes, true) else {
            return Ok(None);
        };
        let is_expected = |layout: &Layout| {
            layout.segment == self.segment && self.system_id.is_none_or(|id| id == layout.system_id)
        };
        match header.layout.filter(is_expected) {
            Some(layout) if layout.is_possible() => self.check(&header, layout).map(|()| Some(layout)),
            _ => Err(Fault::PageHeader),
        }
    }

    /// Validates the header of the page at the present position.
    fn check(&self, header: &Header, layout: Layout) -> Result<(), Fault> {
        if !header.fits(layout) {
            return Err(Fault::PageHeader);
        }
        if header.address != self.position() || header.timeline < self.timeline {
            return Err(Fault::StalePage);
        }
        Ok(())
    }

    fn read_page(
        &mut self,
        page: &[u8],
        layout: Layout,
        each: &mut dyn FnMut(&Record<'_>) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Fault> {
        let address = self.position();
        let Some(header) = Header::parse(page, address.is_multiple_of(self.segment)) else {
            return Ok(ControlFlow::Continue(()));
        };
        self.check(&header, layout)?;
        self.timeline = header.timeline;
        let first = address + header.size() as u64;
        if self.is_searching || self.next <= first {
            self.next = first;
            self.join_pages(&header)?;
        }
        while let Some(rest) = page.get((self.next - address) as usize..) {
            let Some((flow, next)) = self.read_record(rest, layout, each)? else {
                break;
            };
            self.next = next;
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Verifies that a page begins as the previous one has ended.
    fn join_pages(&mut self, header: &Header) -> Result<(), Fault> {
        let announced = header.has(CONTINUES).then_some(header.remaining as usize);
        if std::mem::take(&mut self.is_searching) {
            self.unfinished = announced.map(|remaining| Unfinished {
                start: None,
                remaining,
                checksum: 0,
            });
        } else if header.has(header.version.overwrites_flag()) {
            self.unfinished = None;
        }
        if self.unfinished.as_ref().map(|record| record.remaining) != announced {
            return Err(Fault::Continuation);
        }
        Ok(())
    }

    /// Reads a record, or its next part, from the rest of a page. Returns the result of `each` and the position after the record, or
    /// `None` if the page has ended.
    fn read_record(
        &mut self,
        rest: &[u8],
        layout: Layout,
        each: &mut dyn FnMut(&Record<'_>) -> ControlFlow<()>,
    ) -> Result<Option<(ControlFlow<()>, u64)>, Fault> {
        let mut record = match self.unfinished.take() {
            Some(record) => record,
            None => {
                let Some(length) = Cursor(rest).u32() else {
                    return Ok(None);
                };
                if (length as usize) < RECORD_HEADER {
                    return Err(Fault::Length);
                }
                self.first.get_or_insert(self.next);
                self.kept.clear();
                Unfinished {
                    start: Some(self.next),
                    remaining: length as usize,
                    checksum: 0,
                }
            }
        };
        let part = rest.get(..record.remaining).unwrap_or(rest);
        if record.start.is_some() {
            let of_header = RECORD_HEADER.saturating_sub(self.kept.len());
            record.checksum =
                crc32c::crc32c_append(record.checksum, part.get(of_header..).unwrap_or_default());
            let room = MAX_KEPT - self.kept.len();
            self.kept.extend_from_slice(part.get(..room).unwrap_or(part));
        }
        record.remaining -= part.len();
        if record.remaining > 0 {
            self.unfinished = Some(record);
            return Ok(None);
        }
        let end = (self.next + part.len() as u64).next_multiple_of(ALIGNMENT);
        match record.start {
            Some(start) => self.finish(start, end, record.checksum, layout, each).map(Some),
            None => Ok(Some((ControlFlow::Continue(()), end))),
        }
    }

    /// Validates the record whose first bytes were kept, and passes it on.
    fn finish(
        &mut self,
        start: u64,
        end: u64,
        checksum: u32,
        layout: Layout,
        each: &mut dyn FnMut(&Record<'_>) -> ControlFlow<()>,
    ) -> Result<(ControlFlow<()>, u64), Fault> {
        let (header, body) = RecordHeader::parse(&self.kept).ok_or(Fault::Length)?;
        let is_linked = match self.last {
            Some((previous, _)) => header.previous == previous,
            None => Some(header.previous) < self.first,
        };
        if !is_linked {
            return Err(Fault::Link);
        }
        if crc32c::crc32c_append(checksum, header.checked_bytes) != header.checksum {
            return Err(Fault::Checksum);
        }
        let end = if header.switches_segment() {
            end.next_multiple_of(self.segment)
        } else {
            end
        };
        self.last = Some((start, end));
        if start < self.from {
            return Ok((ControlFlow::Continue(()), end));
        }
        Ok((each(&Record::new(start, end, &header, body, layout.version)), end))
    }
}
