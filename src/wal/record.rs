//! A valid record (`XLogRecord` in PostgreSQL's `access/xlogrecord.h`), and the meaning of those that Matriarch looks for.

use crate::cursor::Cursor;
use crate::page::Version;

/// The size of a record's header.
pub(crate) const RECORD_HEADER: usize = 24;

/// The IDs of resource managers.
const XLOG: u8 = 0;
const TRANSACTION: u8 = 1;
const STORAGE: u8 = 2;
const DATABASE: u8 = 4;
const STANDBY: u8 = 8;
const HEAP: u8 = 10;

/// PostgreSQL's epoch, the year 2000, in microseconds since 1970.
const EPOCH_US: i64 = 946_684_800_000_000;

/// A file of a relation: the OID of its database, and its file number.
pub type RelationFile = (u32, u32);

pub(crate) struct RecordHeader<'a> {
    xid: u32,
    /// The start of the previous record.
    pub(crate) previous: u64,
    /// The kind of record among those of its resource manager.
    kind: u8,
    manager: u8,
    pub(crate) checksum: u32,
    /// The part of the header that the checksum covers, after the rest of the record.
    pub(crate) checked_bytes: &'a [u8],
}

impl<'a> RecordHeader<'a> {
    /// Splits a record into its header and its body.
    pub(crate) fn parse(record: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let mut cursor = Cursor(record);
        let checked_bytes = cursor.take(RECORD_HEADER - 4)?;
        let mut fields = Cursor(checked_bytes);
        let _length = fields.u32()?;
        let header = Self {
            xid: fields.u32()?,
            previous: fields.u64()?,
            kind: fields.u8()? & 0xF0,
            manager: fields.u8()?,
            checksum: cursor.u32()?,
            checked_bytes,
        };
        Some((header, cursor.0))
    }

    /// Whether the rest of its segment is unused.
    pub(crate) fn switches_segment(&self) -> bool {
        (self.manager, self.kind) == (XLOG, 0x40)
    }
}

/// A record with a correct checksum, at its place in the WAL.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// Its position.
    pub start: u64,
    /// The position after it, by the convention of `pg_current_wal_flush_lsn`: an end at a page boundary lies before the next page's
    /// header, and a segment switch fills its segment.
    pub end: u64,
    /// The transaction or subtransaction that wrote it; zero if there is none.
    pub xid: u32,
    /// The bytes after its header, or the first 4 MiB of them.
    pub body: &'a [u8],
    manager: u8,
    kind: u8,
    version: Version,
}

/// What a record does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// Commits or aborts a transaction.
    TransactionEnd(TransactionEnd),
    /// Creates a restore point of this name.
    RestorePoint(&'a [u8]),
    /// Deletes one row.
    Delete(RelationFile),
    /// Overwrites a row of a catalog, regardless of transactions.
    UpdateInPlace(RelationFile),
    /// Announces `ACCESS EXCLUSIVE` locks.
    Locks(Vec<Lock>),
    /// Creates a file.
    CreateFile(RelationFile),
    /// Removes the files of the database with this OID.
    DropDatabase(u32),
}

/// A commit or an abort, also of a prepared transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionEnd {
    /// Whether it is a commit.
    pub is_commit: bool,
    /// Its time, microseconds since 1970.
    pub at_us: i64,
    /// The transaction.
    pub xid: u32,
    /// Its subtransactions.
    pub subtransactions: Vec<u32>,
    /// The files that are removed.
    pub removed: Vec<RelationFile>,
}

/// A lock of a relation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The transaction that holds it.
    pub xid: u32,
    /// The OID of the database.
    pub database: u32,
    /// The OID of the relation.
    pub relation: u32,
}

impl<'a> Record<'a> {
    pub(crate) fn new(
        start: u64,
        end: u64,
        header: &RecordHeader<'_>,
        body: &'a [u8],
        version: Version,
    ) -> Self {
        Self {
            start,
            end,
            xid: header.xid,
            body,
            manager: header.manager,
            kind: header.kind,
            version,
        }
    }

    /// What it does; `None` for every other kind of record.
    pub fn event(&self) -> Option<Event<'a>> {
        let drops_database = if self.version < Version::V15 { 0x10 } else { 0x20 };
        match (self.manager, self.kind) {
            (TRANSACTION, _) => self.transaction_end().map(Event::TransactionEnd),
            (XLOG, 0x70) => {
                let mut data = self.main_data()?;
                let _time = data.u64()?;
                data.0.split(|byte| *byte == 0).next().map(Event::RestorePoint)
            }
            (HEAP, 0x10) => self.file().map(Event::Delete),
            (HEAP, 0x70) => self.file().map(Event::UpdateInPlace),
            (STANDBY, 0x00) => {
                let locks = self.main_data()?.list(12)?.filter_map(lock);
                Some(Event::Locks(locks.collect()))
            }
            (STORAGE, 0x10) => relation_file(self.main_data()?).map(Event::CreateFile),
            (DATABASE, kind) if kind == drops_database => self.main_data()?.u32().map(Event::DropDatabase),
            _ => None,
        }
    }

    /// The transaction that it ends, if it does.
    pub fn transaction_end(&self) -> Option<TransactionEnd> {
        const HAS_DETAILS: u8 = 0x80;
        let is_commit = match (self.manager, self.kind & !HAS_DETAILS) {
            (TRANSACTION, 0x00 | 0x30) => true,
            (TRANSACTION, 0x20 | 0x40) => false,
            _ => return None,
        };
        let mut data = self.main_data()?;
        let mut end = TransactionEnd {
            is_commit,
            at_us: data.u64()?.cast_signed().saturating_add(EPOCH_US),
            xid: self.xid,
            ..TransactionEnd::default()
        };
        if self.kind & HAS_DETAILS != 0 {
            // A record that is longer than `body` still has its time, and the lists that fit.
            let _ = self.read_details(data, &mut end);
        }
        Some(end)
    }

    /// Reads the optional parts of a commit or abort record, in their order.
    fn read_details(&self, mut data: Cursor<'_>, end: &mut TransactionEnd) -> Option<()> {
        const DATABASE_INFO: u32 = 1 << 0;
        const SUBTRANSACTIONS: u32 = 1 << 1;
        const FILES: u32 = 1 << 2;
        const STATISTICS: u32 = 1 << 8;
        const INVALIDATIONS: u32 = 1 << 3;
        const PREPARED: u32 = 1 << 4;
        let parts = data.u32()?;
        if parts & DATABASE_INFO != 0 {
            data.take(8)?;
        }
        if parts & SUBTRANSACTIONS != 0 {
            end.subtransactions = data.list(4)?.filter_map(|mut xid| xid.u32()).collect();
        }
        if parts & FILES != 0 {
            end.removed = data.list(12)?.filter_map(relation_file).collect();
        }
        if parts & STATISTICS != 0 {
            drop(data.list(if self.version < Version::V18 { 12 } else { 16 })?);
        }
        if parts & INVALIDATIONS != 0 {
            drop(data.list(16)?);
        }
        if parts & PREPARED != 0 {
            end.xid = data.u32()?;
        }
        Some(())
    }

    /// The file of the first page that it changes.
    pub fn file(&self) -> Option<RelationFile> {
        const MAX_BLOCK_ID: u8 = 32;
        const HAS_IMAGE: u8 = 0x10;
        const HAS_HOLE: u8 = 0x01;
        let mut cursor = Cursor(self.body);
        if cursor.u8()? > MAX_BLOCK_ID {
            return None;
        }
        let flags = cursor.u8()?;
        let _data_length = cursor.u16()?;
        if flags & HAS_IMAGE != 0 {
            let _length_and_hole_offset = cursor.u32()?;
            let image = cursor.u8()?;
            let compressed = if self.version < Version::V15 { 0x02 } else { 0x1C };
            if image & HAS_HOLE != 0 && image & compressed != 0 {
                let _hole_length = cursor.u16()?;
            }
        }
        relation_file(cursor)
    }

    /// The data of a record that changes no page.
    fn main_data(&self) -> Option<Cursor<'a>> {
        const TOP_TRANSACTION: u8 = 252;
        const ORIGIN: u8 = 253;
        const LONG_DATA: u8 = 254;
        const SHORT_DATA: u8 = 255;
        let mut cursor = Cursor(self.body);
        loop {
            match cursor.u8()? {
                TOP_TRANSACTION => cursor.take(4)?,
                ORIGIN => cursor.take(2)?,
                LONG_DATA => return cursor.u32().map(|_length| cursor),
                SHORT_DATA => return cursor.u8().map(|_length| cursor),
                _ => return None,
            };
        }
    }
}

fn relation_file(mut cursor: Cursor<'_>) -> Option<RelationFile> {
    let _tablespace = cursor.u32()?;
    Some((cursor.u32()?, cursor.u32()?))
}

fn lock(mut cursor: Cursor<'_>) -> Option<Lock> {
    Some(Lock {
        xid: cursor.u32()?,
        database: cursor.u32()?,
        relation: cursor.u32()?,
    })
}
