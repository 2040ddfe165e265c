//! The layout of the files that record the status of transactions and multixacts. They have no checksums.

use serde::Deserialize;

/// The pages of one file.
pub(super) const PAGES_PER_FILE: u32 = 32;

/// For each [`StatusLog`], the first entry that a server's last checkpoint may not have written in its final state.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Counters {
    /// `None` if that is unknown.
    xid: Option<u32>,
    multixact: u32,
    member: u32,
}

/// A directory of such files. Its entries are numbered, and the numbers wrap around.
#[derive(Clone, Copy)]
pub(super) struct StatusLog {
    pub(super) dir: &'static str,
    /// So many entries take so many bytes, and are not split between pages.
    group: (u64, u64),
    end: fn(Counters) -> Option<u32>,
    /// For a byte: the bits that are the same in all sound copies, and a mask of those that it is sure of. Zeros assert nothing.
    read: fn(u8) -> (u8, u8),
}

impl StatusLog {
    /// With 64-bit offsets, a server does not tell how many members there are.
    pub(super) fn all(has_wide_offsets: bool) -> Vec<Self> {
        const LOW_BITS: u8 = 0x55;
        // 01 is a commit and 10 an abort. After a crash, the other two mean an abort too.
        let transactions = Self {
            dir: "pg_xact",
            group: (4, 1),
            end: |counters| counters.xid,
            read: |byte| (byte & !(byte >> 1) & LOW_BITS, (byte ^ byte >> 1) & LOW_BITS),
        };
        let offsets = Self {
            dir: "pg_multixact/offsets",
            group: (1, if has_wide_offsets { 8 } else { 4 }),
            end: |counters| Some(counters.multixact),
            read: |byte| (byte, if byte == 0 { 0 } else { u8::MAX }),
        };
        let members = Self {
            dir: "pg_multixact/members",
            group: (4, 20),
            end: |counters| Some(counters.member),
            ..offsets
        };
        let mut all = vec![transactions, offsets];
        all.extend((!has_wide_offsets).then_some(members));
        all
    }

    /// How many bytes at the beginning of the file with this name no longer change.
    pub(super) fn settled_bytes(&self, name: &str, counters: Counters, block: u64) -> u64 {
        let (entries, bytes) = self.group;
        let per_page = block / bytes * entries;
        let per_file = per_page * u64::from(PAGES_PER_FILE);
        let files = (1_u64 << 32).div_ceil(per_file);
        let number = u64::from_str_radix(name, 16).ok().filter(|it| *it < files);
        let Some((number, end)) = number.zip((self.end)(counters).map(u64::from)) else {
            return 0;
        };
        match (end / per_file + files - number) % files {
            0 => end % per_file / per_page * block + end % per_page / entries * bytes,
            age if age < files / 2 => u64::from(PAGES_PER_FILE) * block,
            _ => 0,
        }
    }

    /// Whether another copy of a file contradicts this one in an entry in which none agrees with it. Missing bytes count as zeros.
    pub(super) fn is_outvoted(&self, own: &[u8], others: &[Vec<u8>]) -> bool {
        let read = |file: &[u8], at: usize| (self.read)(file.get(at).copied().unwrap_or(0));
        let length = others.iter().map(Vec::len).max().unwrap_or(0);
        (0..length).any(|at| {
            let (mine, _) = read(own, at);
            let (mut all_differ, mut one_is_sure) = (u8::MAX, 0);
            for other in others {
                let (theirs, is_sure) = read(other, at);
                all_differ &= mine ^ theirs;
                one_is_sure |= is_sure;
            }
            all_differ & one_is_sure != 0
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_before_the_checkpoint_are_settled() {
        const WHOLE: u64 = 32 * 8_192;
        let logs = StatusLog::all(false);
        for (log, name, end, expected) in [
            (0, "0000", 731, 182),
            (0, "0001", 731, 0),
            (0, "0FFF", 731, WHOLE),
            (0, "0000", u32::MAX, 0),
            (0, "0001", (2 << 20) + 32_772, WHOLE),
            (0, "0002", (2 << 20) + 32_772, 8_193),
            (0, "0000.bak", 731, 0),
            (0, "1000", 731, 0),
            (1, "0001", 65_536 + 2_049, 8_196),
            (2, "0000", 1_636 + 7, 8_212),
            (2, "14078", 5, WHOLE),
        ] {
            let counters = Counters {
                xid: Some(end),
                multixact: end,
                member: end,
            };
            assert_eq!(
                logs[log].settled_bytes(name, counters, 8_192),
                expected,
                "{name} at {end}"
            );
        }
    }

    #[test]
    fn a_copy_is_wrong_if_one_contradicts_it_and_none_agrees() {
        let (unknown, committed, aborted, sub_committed) = (0b00, 0b01, 0b10, 0b11);
        let logs = StatusLog::all(false);
        for (log, own, others, expected) in [
            (0, committed, &[committed, committed][..], false),
            (0, unknown, &[aborted, sub_committed], false),
            (0, unknown, &[committed, committed], true),
            (0, aborted, &[committed], true),
            (0, committed, &[aborted, unknown], true),
            (0, committed, &[aborted, committed], false),
            (0, committed, &[unknown, unknown], false),
            (1, 7, &[9, 9], true),
            (1, 7, &[9, 7], false),
            (1, 7, &[0], false),
        ] {
            let files = Vec::from_iter(others.iter().map(|byte| vec![*byte]));
            assert_eq!(
                logs[log].is_outvoted(&[own], &files),
                expected,
                "{own} and {others:?}"
            );
        }
        assert!(logs[0].is_outvoted(&[], &[vec![committed]]));
    }
}
