//! Properties of the reader on generated WAL with small pages. `chaos-tests` compares it with pg_waldump on real WAL.
//!
//! `PROPTEST_CASES` and `PROPTEST_RNG_SEED` run more or other cases.

use crate::page::{CONTINUES, IS_LONG, LONG_HEADER, SHORT_HEADER, Version};
use crate::reader::MAX_KEPT;
use crate::{Fault, Reader, Record};
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use std::ops::{ControlFlow, Range};

const PAGE: usize = 1 << 10;
const SEGMENT: usize = 8 << 10;
const BASE: u64 = 5 * SEGMENT as u64;
const SYSTEM: u64 = 77;

#[derive(Clone, Debug)]
enum Entry {
    /// A resource manager, a kind and a body.
    Record(u8, u8, Vec<u8>),
    Switch,
    /// The beginning of a record, up to the end of its page; a crash has lost the rest.
    Crash,
}

#[derive(Clone, Debug)]
struct Wal {
    base: u64,
    version: Version,
    bytes: Vec<u8>,
    /// The start and end of each record.
    records: Vec<(u64, u64)>,
    /// The offsets of each record's bytes, page by page.
    parts: Vec<Vec<Range<usize>>>,
    next_flags: u16,
}

impl Wal {
    fn of(base: u64, version: Version, entries: &[Entry]) -> Self {
        let mut wal = Self {
            base,
            version,
            bytes: Vec::new(),
            records: Vec::new(),
            parts: Vec::new(),
            next_flags: 0,
        };
        wal.record(0, 0x20, &[]);
        for entry in entries {
            match entry {
                Entry::Record(manager, kind, body) => wal.record(*manager, *kind, body),
                Entry::Switch => wal.record(0, 0x40, &[]),
                Entry::Crash => {
                    wal.begin_page(0);
                    wal.bytes.extend((2 * PAGE as u32).to_ne_bytes());
                    wal.pad(PAGE);
                    wal.next_flags = version.overwrites_flag();
                    wal.record(0, 0xD0, &[]);
                }
            }
        }
        wal.pad(SEGMENT);
        wal
    }

    fn position(&self) -> u64 {
        self.base + self.bytes.len() as u64
    }

    fn pad(&mut self, unit: usize) {
        self.bytes.resize(self.bytes.len().next_multiple_of(unit), 0);
    }

    /// Writes a page header if one is due.
    fn begin_page(&mut self, remaining: usize) {
        if !self.bytes.len().is_multiple_of(PAGE) {
            return;
        }
        let is_long = self.bytes.len().is_multiple_of(SEGMENT);
        let flags = std::mem::take(&mut self.next_flags)
            | if is_long { IS_LONG } else { 0 }
            | if remaining > 0 { CONTINUES } else { 0 };
        let address = self.position();
        self.bytes.extend(self.version.0.to_ne_bytes());
        self.bytes.extend(flags.to_ne_bytes());
        self.bytes.extend(1_u32.to_ne_bytes());
        self.bytes.extend(address.to_ne_bytes());
        self.bytes.extend((remaining as u32).to_ne_bytes());
        self.pad(8);
        if is_long {
            self.bytes.extend(SYSTEM.to_ne_bytes());
            self.bytes.extend((SEGMENT as u32).to_ne_bytes());
            self.bytes.extend((PAGE as u32).to_ne_bytes());
        }
    }

    fn record(&mut self, manager: u8, kind: u8, body: &[u8]) {
        let previous = self.records.last().map_or(0, |(start, _)| *start);
        let bytes = record_bytes(previous, manager, kind, body);
        self.begin_page(0);
        let start = self.position();
        let mut rest = &bytes[..];
        let mut parts = Vec::new();
        while !rest.is_empty() {
            self.begin_page(rest.len());
            let at = self.bytes.len();
            let part = rest.split_off(..rest.len().min(PAGE - at % PAGE)).unwrap();
            self.bytes.extend(part);
            parts.push(at..self.bytes.len());
        }
        self.pad(if (manager, kind) == (0, 0x40) { SEGMENT } else { 8 });
        self.records.push((start, self.position()));
        self.parts.push(parts);
    }

    /// The records whose bytes all precede an offset.
    fn before(&self, offset: usize) -> &[(u64, u64)] {
        let count = self
            .parts
            .partition_point(|parts| parts.last().unwrap().end <= offset);
        &self.records[..count]
    }

    /// The offset after the last record's bytes.
    fn used(&self) -> usize {
        self.parts.last().unwrap().last().unwrap().end
    }
}

fn record_bytes(previous: u64, manager: u8, kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::from((24 + body.len() as u32).to_ne_bytes());
    bytes.extend(9_u32.to_ne_bytes());
    bytes.extend(previous.to_ne_bytes());
    bytes.extend([kind, manager, 0, 0]);
    let checksum = crc32c::crc32c_append(crc32c::crc32c(body), &bytes);
    [&bytes, &checksum.to_ne_bytes()[..], body].concat()
}

/// Feeds the bytes from `BASE` on, so many pages at a time, and decodes every record.
fn read(mut reader: Reader, bytes: &[u8], pages: usize) -> (Vec<(u64, u64)>, Option<Fault>) {
    let mut records = Vec::new();
    let mut each = |record: &Record<'_>| {
        assert!(record.body.len() < MAX_KEPT);
        let _ = (record.event(), record.file());
        records.push((record.start, record.end));
        ControlFlow::Continue(())
    };
    let fault = loop {
        let rest = bytes
            .get((reader.position() - BASE) as usize..)
            .unwrap_or_default();
        let chunk = &rest[..rest.len().min(pages * PAGE)];
        let fault = reader.feed(chunk, &mut each).err();
        if fault.is_some() || chunk.len() == rest.len() {
            break fault;
        }
    };
    (records, fault)
}

fn from_start() -> Reader {
    Reader::at_record(BASE, SEGMENT as u64).of_system(SYSTEM)
}

fn entries() -> impl Strategy<Value = Vec<Entry>> {
    // Small numbers and the markers of headers lead far into the decoders.
    let byte = prop_oneof![4 => Just(0_u8), 2 => 0..4_u8, 2 => 252..=255_u8, 1 => any::<u8>()];
    let small = (0..12_u8, 0..16_u8, prop::collection::vec(byte, 0..120));
    let large = (any::<u8>(), 0..3 * SEGMENT);
    let entry = prop_oneof![
        30 => small.prop_map(|(manager, kind, body)| Entry::Record(manager, kind << 4, body)),
        3 => large.prop_map(|(byte, length)| Entry::Record(21, 0, vec![byte; length])),
        1 => Just(Entry::Switch),
        1 => Just(Entry::Crash),
    ];
    prop::collection::vec(entry, 0..60)
}

fn wal() -> impl Strategy<Value = Wal> {
    let versions = vec![Version::V13, Version::V15, Version::V18, Version(0xD122)];
    (prop::sample::select(versions), entries())
        .prop_map(|(version, entries)| Wal::of(BASE, version, &entries))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn reading_can_begin_anywhere(wal in wal(), from: Index, pages in 1..20_usize) {
        prop_assert_eq!(&read(from_start(), &wal.bytes, pages).0, &wal.records);
        let index = from.index(wal.records.len());
        let (start, end) = wal.records[index];
        let at = |from| read(Reader::at_record(from, SEGMENT as u64), &wal.bytes, pages).0;
        prop_assert_eq!(at(start), &wal.records[index..]);
        prop_assert_eq!(at(end), &wal.records[index + 1..]);
        // The pages after a switch are empty, and so is one that holds only the rest of the switch record.
        let part = from.get(&wal.parts[index]);
        let is_after_switch = end.is_multiple_of(SEGMENT as u64) && *part != wal.parts[index][0];
        if !is_after_switch {
            let from = BASE + (part.start + from.index(part.len())) as u64;
            let later = Vec::from_iter(wal.records.iter().copied().filter(|(start, _)| *start >= from));
            prop_assert_eq!(read(Reader::after(from, SEGMENT as u64), &wal.bytes, pages).0, later);
        }
    }

    #[test]
    fn truncated_wal_has_its_whole_records_and_no_fault(wal in wal(), cut: Index, pages in 1..20_usize) {
        let cut = cut.index(wal.used() + 1);
        prop_assert_eq!(read(from_start(), &wal.bytes[..cut], pages), (wal.before(cut).to_vec(), None));
    }

    #[test]
    fn a_changed_bit_ends_the_wal_before_its_record(wal in wal(), record: Index, at: Index, bit in 0..8_u8) {
        let index = record.index(wal.records.len());
        let offsets = Vec::from_iter(wal.parts[index].iter().cloned().flatten());
        let mut bytes = wal.bytes.clone();
        bytes[*at.get(&offsets)] ^= 1_u8 << bit;
        prop_assert_eq!(read(from_start(), &bytes, 4).0, &wal.records[..index]);
    }

    #[test]
    fn a_recycled_page_ends_the_wal(wal in wal(), older in entries(), record: Index, part: Index) {
        let page = part.get(&wal.parts[record.index(wal.parts.len())]).start / PAGE * PAGE;
        let older = Wal::of(SEGMENT as u64, wal.version, &older).bytes;
        let mut bytes = wal.bytes.clone();
        bytes[page..][..PAGE].copy_from_slice(&older[page % older.len()..][..PAGE]);
        let (records, fault) = read(from_start(), &bytes, 4);
        prop_assert_eq!(records, wal.before(page));
        prop_assert!(fault.is_some());
    }

    #[test]
    fn a_torn_page_ends_the_wal_at_the_tear(wal in wal(), older in entries(), at: Index) {
        let tear = at.index(wal.used()) / 512 * 512;
        let older = Wal::of(SEGMENT as u64, wal.version, &older).bytes;
        let mut bytes = wal.bytes.clone();
        for (offset, byte) in bytes.iter_mut().enumerate().skip(tear) {
            *byte = older[offset % older.len()];
        }
        // The old bytes may equal the new ones for a while.
        let differs = |offset: &usize| bytes[*offset] != wal.bytes[*offset];
        let in_records = wal.parts.iter().flatten().cloned().flatten();
        let addresses = wal.parts.iter().flatten().map(|part| part.start / PAGE * PAGE + 9);
        let first = in_records.chain(addresses).filter(differs).min().unwrap_or(usize::MAX);
        prop_assert_eq!(read(from_start(), &bytes, 4).0, wal.before(first));
    }

    #[test]
    fn arbitrary_changes_yield_only_records_that_were_written(
        wal in wal(),
        changes in prop::collection::vec((any::<Index>(), any::<bool>(), any::<u8>()), 1..6),
        from: Index,
    ) {
        let mut bytes = wal.bytes.clone();
        for (at, is_in_header, byte) in changes {
            let at = at.index(wal.used());
            bytes[if is_in_header { at / PAGE * PAGE + at % LONG_HEADER } else { at }] = byte;
        }
        prop_assert!(wal.records.starts_with(&read(from_start(), &bytes, 4).0));
        let anywhere = Reader::after(BASE + from.index(wal.used()) as u64, SEGMENT as u64);
        prop_assert!(read(anywhere, &bytes, 4).0.iter().all(|record| wal.records.contains(record)));
    }
}

#[test]
fn a_record_inside_a_record_is_not_read() {
    // The outer record is the second one, and the inner one fills the beginning of the next page.
    let start = BASE + LONG_HEADER as u64 + 24;
    let inner = record_bytes(start, 1, 0, &[255, 8, 0, 0, 0, 0, 0, 0, 0, 0]);
    let body = [vec![0; PAGE - LONG_HEADER - 48], inner.clone(), vec![0; 64]].concat();
    let wal = Wal::of(BASE, Version::V15, &[Entry::Record(21, 0, body)]);
    assert!(wal.bytes[PAGE + SHORT_HEADER..].starts_with(&inner));
    assert_eq!(read(from_start(), &wal.bytes, 1).0, wal.records);
    let on_that_page = Reader::after(BASE + PAGE as u64, SEGMENT as u64);
    assert_eq!(read(on_that_page, &wal.bytes, 1).0, []);
}

#[test]
fn the_wal_of_another_system_or_segment_size_is_refused() {
    let wal = Wal::of(BASE, Version::V15, &[]);
    for reader in [from_start().of_system(1), Reader::after(BASE, SEGMENT as u64 / 2)] {
        assert_eq!(read(reader, &wal.bytes, 1), (Vec::new(), Some(Fault::PageHeader)));
    }
}

#[test]
fn a_first_record_is_not_skipped_for_a_damaged_length() {
    let mut wal = Wal::of(BASE, Version::V15, &[Entry::Crash]);
    wal.bytes[LONG_HEADER..][..4].copy_from_slice(&(2 * PAGE as u32).to_ne_bytes());
    assert_eq!(read(from_start(), &wal.bytes, 1), (Vec::new(), Some(Fault::Link)));
}

#[test]
fn a_record_is_validated_beyond_the_bytes_that_are_kept() {
    let mut wal = Wal::of(
        BASE,
        Version::V15,
        &[Entry::Record(21, 0, vec![7; MAX_KEPT + PAGE])],
    );
    assert_eq!(read(from_start(), &wal.bytes, 8).0, wal.records);
    let last = wal.used() - 1;
    wal.bytes[last] = 0;
    assert_eq!(read(from_start(), &wal.bytes, 8).1, Some(Fault::Checksum));
}
