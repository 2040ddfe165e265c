//! The data directory: what it holds, its signal files, and the marker of the cluster to which it belongs.

use super::side_dirs::{Purpose, own_entries};
use crate::datadir::control;
use crate::files::Owner;
use crate::server::lock_files;
use crate::{Control, DataDir, Postgres, PostgresError, binaries, files};
use matriarch_core::cluster::Lineage;
use matriarch_core::config::KEPT_BY_PATRONI;
use std::path::{Path, PathBuf};

/// The file that names the cluster to which the data belongs.
pub(super) const MARKER: &str = "matriarch.json";
/// Directories that identify an incomplete database cluster when PG_VERSION is missing.
const CLUSTER_DIRS: [&str; 4] = ["base", "global", "pg_wal", "pg_tblspc"];

/// The data directory.
pub struct PgData {
    pub(crate) postgres: Postgres,
}

impl PgData {
    /// Inspects the data directory; blocking, a few milliseconds.
    pub fn inspect(&self) -> Result<DataDir, PostgresError> {
        let dir = self.postgres.setup().real_data_dir();
        let shown = dir.display();
        let rewinding = self.rewinding();
        if !files::try_exists(&dir)? {
            let left = files::try_exists(&rewinding)?;
            return Ok(if left {
                DataDir::Incomplete(format!(
                    "a rewind was interrupted and left {}",
                    rewinding.display()
                ))
            } else {
                DataDir::Absent
            });
        }
        if !dir.is_dir() {
            return Ok(DataDir::NotOurs(format!(
                "postgresql.data_dir: {shown} is not a directory. Hint: remove it"
            )));
        }
        let mut names = own_entries(&dir)?;
        names.retain(|name| !lock_files::is_runtime_file(name));
        if names.is_empty() {
            return Ok(match self.check_owner() {
                Ok(()) => DataDir::Empty,
                Err(why) => DataDir::NotOurs(why.to_string()),
            });
        }
        let is_number = |text: &String| text.trim().split('.').all(|part| part.parse::<u32>().is_ok());
        let Some(version) = files::read(&dir.join("PG_VERSION"))?.filter(is_number) else {
            return Ok(
                if names.iter().any(|name| CLUSTER_DIRS.contains(&name.as_str())) {
                    DataDir::Incomplete(format!("{shown} has no valid PG_VERSION"))
                } else {
                    DataDir::NotOurs(format!(
                        "postgresql.data_dir: {shown} contains files that are not a PostgreSQL database \
                         cluster. Hint: empty it or specify another directory"
                    ))
                },
            );
        };
        let theirs = version.trim();
        let ours = self.postgres.version().major;
        if theirs != ours.to_string() {
            return Ok(DataDir::NotOurs(format!(
                "postgresql.data_dir: {shown} was initialized by PostgreSQL {theirs}, but the binaries \
                 in {} are version {ours}. Hint: set postgresql.bin_dir to the binaries of version \
                 {theirs}",
                self.postgres.binaries().dir.display()
            )));
        }
        let control = dir.join("global/pg_control");
        if !files::try_exists(&control)? {
            return Ok(DataDir::Incomplete(format!("{} is missing", control.display())));
        }
        let mut control = self.control()?;
        let signals = ["standby.signal", "recovery.signal"];
        // Matriarch keeps a signal file beside a running primary, so that no other start of the directory accepts writes. Such
        // data has the marker. A copy of it that has not run yet also has a backup label, and is a standby's.
        let ours = files::exists(&dir.join(MARKER)) && !files::exists(&dir.join("backup_label"));
        control.standby |= !ours && signals.iter().any(|name| files::exists(&dir.join(name)));
        let unknown = Lineage::unknown(control.timeline.max(control.recovery_timeline));
        control.lineage = self.lineage()?.unwrap_or(Some(unknown));
        Ok(DataDir::Present(control))
    }

    /// Checks that the data directory, if it exists, belongs to a user that PostgreSQL can run as.
    pub fn check_owner(&self) -> Result<(), PostgresError> {
        binaries::present_owner(self.postgres.data_dir()).map(drop)
    }

    /// Reads the control file; blocking.
    pub fn control(&self) -> Result<Control, PostgresError> {
        control::read(self.postgres.binaries(), self.postgres.data_dir())
    }

    /// Whether the directory holds a database cluster, complete or not.
    pub fn has_control_file(&self) -> bool {
        files::exists(&self.postgres.data_dir().join("global/pg_control"))
    }

    /// Creates or removes `standby.signal`: the next start is that of a standby, or of a server that accepts writes.
    pub fn set_standby_signal(&self, on: bool) -> Result<(), PostgresError> {
        set_standby_signal(self.postgres.data_dir(), on, self.postgres.owner())
    }

    /// Whether the data directory, or one that was moved aside, carries the marker of a cluster of this name. Data that is taken to
    /// a cluster of another name is bootstrapped there. If that cannot be determined, it counts as marked.
    pub fn has_marker(&self) -> bool {
        let Ok(moved) = self.postgres.old_data().newest() else {
            return true;
        };
        let aside = [
            Some(self.postgres.setup().real_data_dir()),
            Some(self.rewinding()),
            moved,
        ];
        aside
            .into_iter()
            .flatten()
            .any(|dir| is_marked(&dir, &self.postgres.setup().scope))
    }

    fn rewinding(&self) -> PathBuf {
        self.postgres
            .data_dirs()
            .place(Purpose::Rewinding)
            .path()
            .to_owned()
    }

    /// Writes the marker if the data has none, or that of a cluster of another name.
    pub(crate) fn ensure_marker(&self) -> Result<(), PostgresError> {
        if self.has_control_file() && !is_marked(self.postgres.data_dir(), &self.postgres.setup().scope) {
            self.write_marker(None)?;
        }
        Ok(())
    }

    /// Records in the marker that the data has reached this timeline; blocking.
    pub fn mark_lineage(&self, lineage: Lineage) -> Result<(), PostgresError> {
        if self.lineage()?.ok().flatten() == Some(lineage) {
            return Ok(());
        }
        self.write_marker(Some(lineage))
    }

    /// The lineage in the marker. Data of 0.9.0, of another cluster or without a marker has none.
    fn lineage(&self) -> Result<serde_json::Result<Option<Lineage>>, PostgresError> {
        let text = files::read(&self.postgres.data_dir().join(MARKER))?;
        Ok(text.map_or(Ok(None), |text| lineage_in(&text, &self.postgres.setup().scope)))
    }

    fn write_marker(&self, lineage: Option<Lineage>) -> Result<(), PostgresError> {
        let system_id = self.control()?.system_id.to_string();
        let text = serde_json::json!({ "scope": self.postgres.setup().scope, "system_id": system_id, "lineage": lineage });
        files::replace(
            &self.postgres.data_dir().join(MARKER),
            format!("{text}\n"),
            self.postgres.owner(),
        )
    }

    /// The dynamic configuration that Patroni or Matriarch saved in the data directory.
    pub fn saved_configuration(&self) -> Result<Option<String>, PostgresError> {
        files::read(&self.postgres.data_dir().join(KEPT_BY_PATRONI))
    }

    /// Saves the dynamic configuration in the data directory, as Patroni does.
    pub fn save_configuration(&self, text: &str) -> Result<(), PostgresError> {
        files::replace_changed(
            &self.postgres.data_dir().join(KEPT_BY_PATRONI),
            text,
            self.postgres.owner(),
        )
        .map(drop)
    }
}

fn lineage_in(marker: &str, scope: &str) -> serde_json::Result<Option<Lineage>> {
    #[derive(serde::Deserialize)]
    struct Marker {
        scope: String,
        lineage: Option<Lineage>,
    }
    let marker: Marker = serde_json::from_str(marker)?;
    Ok(if marker.scope == scope {
        marker.lineage
    } else {
        None
    })
}

fn is_marked(dir: &Path, scope: &str) -> bool {
    let Ok(Some(text)) = files::read(&dir.join(MARKER)) else {
        return files::exists(&dir.join(MARKER));
    };
    let marker: Option<serde_json::Value> = serde_json::from_str(&text).ok();
    let named = marker.as_ref().and_then(|marker| marker.get("scope")?.as_str());
    named.is_none_or(|named| named == scope)
}

/// Creates or removes `standby.signal` in a data directory, which may have been renamed.
pub(crate) fn set_standby_signal(dir: &Path, on: bool, owner: Option<Owner>) -> Result<(), PostgresError> {
    let signal = dir.join("standby.signal");
    files::remove_file(&dir.join("recovery.signal"))?;
    match (on, files::try_exists(&signal)?) {
        (true, false) => files::create(&signal, "", owner)?,
        (false, true) => files::remove_file(&signal)?,
        _ => {}
    }
    files::sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_marker_does_not_count_as_one_without_a_lineage() {
        let id = |text| lineage_in(text, "main").map(|found| found.map(|it| it.id)).ok();
        assert_eq!(id(r#"{"scope":"main","system_id":"1"}"#), Some(None));
        assert_eq!(id(r#"{"scope":"main","lineage":null}"#), Some(None));
        assert_eq!(
            id(r#"{"scope":"other","lineage":{"timeline":2,"id":7}}"#),
            Some(None)
        );
        assert_eq!(
            id(r#"{"scope":"main","lineage":{"timeline":2,"id":7}}"#),
            Some(Some(7))
        );
        assert_eq!(id(r#"{"scope":"main","lineage":{"timeline":2}}"#), None);
        assert_eq!(id(r#"{"scope":"ma"#), None);
        assert_eq!(id(""), None);
    }
}
