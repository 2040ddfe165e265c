//! Finds the oldest WAL in pg_wal; a standby that needs an older segment must get it from an archive.

use super::end::segment_of;
use crate::server::title::Kind;
use crate::{Postgres, Wal};
use matriarch_core::cluster::Lsn;

impl Wal {
    /// The start of the oldest segment of any timeline; blocking. `None` if there is none.
    pub fn oldest(&self) -> Option<Lsn> {
        let entries = std::fs::read_dir(self.dir()).ok()?;
        let starts = entries.flatten().filter_map(|entry| {
            let name = entry.file_name();
            // Every segment has the same length.
            segment_start(name.to_str()?, entry.metadata().ok()?.len())
        });
        starts.min()
    }
}

impl Postgres {
    /// The start of the segment that the startup process names in its title, and whether it has yet to find that segment; blocking.
    pub fn recovery_segment(&self) -> Option<(Lsn, bool)> {
        let (_, title) = self.server_processes(Kind::Startup).pop_first()?;
        let size = std::fs::read_dir(self.wal().dir())
            .ok()?
            .flatten()
            .find_map(|entry| {
                let size = entry.metadata().ok()?.len();
                segment_start(entry.file_name().to_str()?, size).and(Some(size))
            })?;
        let segment = title
            .split([' ', '\0'])
            .find_map(|word| segment_start(word, size))?;
        Some((segment, title.contains("waiting for")))
    }
}

/// The position at which a segment file begins; `None` for other files, and for a segment that is still being created.
fn segment_start(name: &str, size: u64) -> Option<Lsn> {
    if !size.is_power_of_two() {
        return None;
    }
    let (_, start) = segment_of(name, size)?;
    Some(Lsn(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_segment_start_is_derived_from_its_name() {
        const SIZE: u64 = 16 << 20;
        let lsn = |text: &str| text.parse::<Lsn>().ok();
        for (name, expected) in [
            ("000000010000000000000001", lsn("0/1000000")),
            ("0000000300000002000000FF", lsn("2/FF000000")),
            ("00000003.history", None),
            ("000000010000000000000001.partial", None),
            ("archive_status", None),
        ] {
            assert_eq!(segment_start(name, SIZE), expected, "{name}");
        }
        assert_eq!(
            segment_start("000000010000000000000001", 1_000),
            None,
            "an unfinished file"
        );
    }
}
