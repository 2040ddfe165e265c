//! The header of a WAL page (`XLogPageHeaderData` in PostgreSQL's `access/xlog_internal.h`).

use crate::cursor::Cursor;

/// The size of the header of a segment's first page, and of every other page.
pub(crate) const LONG_HEADER: usize = 40;
pub(crate) const SHORT_HEADER: usize = 24;

/// The flags of a page that begins with the rest of a record, and of one with a long header.
pub(crate) const CONTINUES: u16 = 0x1;
pub(crate) const IS_LONG: u16 = 0x2;

/// The magic number of a page, which increases with every change of the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(pub(crate) u16);

impl Version {
    pub(crate) const V13: Self = Self(0xD106);
    pub(crate) const V15: Self = Self(0xD110);
    pub(crate) const V18: Self = Self(0xD118);

    /// The flag of a page that replaces the rest of a record, which a crash has lost. No higher flag exists.
    pub(crate) fn overwrites_flag(self) -> u16 {
        if self > Self::V18 { 0x4 } else { 0x8 }
    }
}

/// What the first page of every segment repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    pub(crate) version: Version,
    pub(crate) system_id: u64,
    /// The sizes of a segment and of a page, bytes.
    pub(crate) segment: u64,
    pub(crate) page: u64,
}

impl Layout {
    /// Whether PostgreSQL can have written it.
    pub(crate) fn is_possible(self) -> bool {
        (Version::V13.0..=0xD1FF).contains(&self.version.0)
            && self.page.is_power_of_two()
            && (1 << 10..=64 << 10).contains(&self.page)
            && self.segment.is_multiple_of(self.page)
    }
}

pub(crate) struct Header {
    pub(crate) version: Version,
    pub(crate) flags: u16,
    pub(crate) timeline: u32,
    /// The position of the page.
    pub(crate) address: u64,
    /// How many bytes are left of a record that began on an earlier page.
    pub(crate) remaining: u32,
    /// Only in a long header.
    pub(crate) layout: Option<Layout>,
}

impl Header {
    /// Returns `None` if the bytes end within the header.
    pub(crate) fn parse(bytes: &[u8], is_long: bool) -> Option<Self> {
        let mut cursor = Cursor(bytes);
        let mut header = Self {
            version: Version(cursor.u16()?),
            flags: cursor.u16()?,
            timeline: cursor.u32()?,
            address: cursor.u64()?,
            remaining: cursor.u32()?,
            layout: None,
        };
        let _padding = cursor.u32()?;
        if is_long {
            header.layout = Some(Layout {
                version: header.version,
                system_id: cursor.u64()?,
                segment: cursor.u32()?.into(),
                page: cursor.u32()?.into(),
            });
        }
        Some(header)
    }

    pub(crate) fn size(&self) -> usize {
        if self.layout.is_some() {
            LONG_HEADER
        } else {
            SHORT_HEADER
        }
    }

    pub(crate) fn has(&self, flag: u16) -> bool {
        self.flags & flag != 0
    }

    /// Whether it belongs to WAL with this layout, and has only flags that it may have.
    pub(crate) fn fits(&self, layout: Layout) -> bool {
        self.version == layout.version
            && self.layout.is_none_or(|own| own == layout)
            && self.has(IS_LONG) == self.layout.is_some()
            && self.flags < 2 * layout.version.overwrites_flag()
    }
}
