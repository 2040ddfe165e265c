//! PostgreSQL releases that are untested, or have bugs that break our guarantees.

use crate::cluster::{NEWEST_TESTED, Settings, SyncMode};

/// "Fix race condition in handling of synchronous_standby_names immediately after startup" in the release notes of May 2025;
/// later major versions never had it.
const START_RACE_FIXED: [u32; 5] = [130_021, 140_018, 150_013, 160_009, 170_005];

/// What an operator must know about running this release (`server_version_num`) with these settings.
pub fn version_warning(settings: &Settings, version: u32) -> Option<String> {
    untested_version(version / 10_000).or_else(|| start_race(settings, version))
}

/// A warning if this major version is newer than the tested ones.
pub fn untested_version(major: u32) -> Option<String> {
    (major > NEWEST_TESTED).then(|| {
        format!(
            "PostgreSQL {major} is newer than the tested versions (up to {NEWEST_TESTED}); in-place upgrades and the copying of logical \
             replication slots without the failover option are disabled"
        )
    })
}

/// A warning if the server (`server_version_num`) has the bug and the settings are affected, with the release that fixes it.
fn start_race(settings: &Settings, version: u32) -> Option<String> {
    if settings.synchronous_mode == SyncMode::Off {
        return None;
    }
    let fixed = START_RACE_FIXED
        .into_iter()
        .find(|fixed| fixed / 10_000 == version / 10_000 && version < *fixed)?;
    Some(format!(
        "PostgreSQL {} may acknowledge commits immediately after startup without waiting for a standby, despite synchronous_mode. \
         Hint: upgrade to {}",
        shown(version),
        shown(fixed)
    ))
}

fn shown(version: u32) -> String {
    format!("{}.{}", version / 10_000, version % 10_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_releases_are_warned_of_in_synchronous_modes_only() {
        let settings = |synchronous_mode| Settings {
            synchronous_mode,
            ..Settings::default()
        };
        let quorum = settings(SyncMode::Quorum);
        assert_eq!(
            start_race(&quorum, 150_012).unwrap(),
            "PostgreSQL 15.12 may acknowledge commits immediately after startup without waiting for a standby, despite \
             synchronous_mode. Hint: upgrade to 15.13"
        );
        for good in [130_021, 140_018, 150_013, 150_018, 160_009, 170_005, 180_000] {
            assert_eq!(start_race(&quorum, good), None, "{good}");
        }
        for bad in [130_020, 140_000, 160_008, 170_004] {
            assert!(start_race(&settings(SyncMode::On), bad).is_some(), "{bad}");
            assert_eq!(start_race(&settings(SyncMode::Off), bad), None);
        }
    }
}
