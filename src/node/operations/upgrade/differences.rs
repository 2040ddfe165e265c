//! Compares the rows of the primary with those of its target instance, and keeps the [`Differences`] in a file beside the target's record.

use super::record::folder;
use super::target::Target;
use crate::node::auxiliary::Auxiliary;
use crate::node::ledger::write_durably;
use crate::node::postgres_ops::PostgresOps;
use matriarch_base::clock;
use matriarch_core::cluster::{Failure, RequestResult, ResultCode, transient};
use matriarch_core::procedure::upgrade::differences::{
    Differences, Finding, Findings, describe, is_accepted,
};
use matriarch_core::procedure::upgrade::responses::Comparison;
use serde_json::json;
use std::io::ErrorKind;
use std::time::Duration;

const FILE: &str = "differences.json";
/// The most tables that a report names.
const MOST: usize = 20;
/// The time in which the log of a stopped target instance is read, ms.
const LOG_MS: u64 = 3_000;

/// Reads the file, changes it, and reports its tables. The caller holds the target instance.
fn update(ops: &PostgresOps, change: impl FnOnce(&mut Differences)) -> Result<Differences, Failure> {
    let dir = folder(&ops.settings.config);
    let path = dir.join(FILE);
    let failed = |why| transient!("could not access {}: {why}", path.display());
    let before = match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Err(why) if why.kind() == ErrorKind::NotFound => Differences::default(),
        read => read.map_err(failed)?,
    };
    let mut known = before.clone();
    change(&mut known);
    if known != before {
        write_durably(&dir, &path, &known).map_err(failed)?;
    }
    ops.target
        .0
        .differences
        .send_replace(known.tables.keys().take(MOST).cloned().collect());
    Ok(known)
}

impl Target {
    /// Forgets what is known about the rows of a target instance that is about to be replaced.
    pub(super) fn forget_differences(&self) -> Result<(), Failure> {
        update(&self.main, |known| *known = Differences::default()).map(drop)
    }

    /// Records the changes that the target instance has skipped. Before the cutover, also compares all rows, once for each copy.
    pub(super) async fn differences(&self, instance: &Auxiliary) -> Result<Differences, Failure> {
        let old = self.session.contents();
        let new = instance.ops.session.contents();
        let skipped = instance.ops.start_error.skipped();
        let mut found = Findings::new();
        for change in &skipped {
            let mut tables = new.tables_of(change, &old).await?;
            // The change is lost even if the log's spelling of its table matches none.
            if tables.is_empty() {
                tables.push(change.table.clone());
            }
            found.extend(
                tables
                    .into_iter()
                    .map(|name| (name, Finding::Skipped(clock::wall_ms()))),
            );
        }
        let known = update(&self.main, |known| known.tables.extend(found))?;
        instance.ops.start_error.forget_skipped(&skipped);
        if known.is_compared || self.upgrade.is_cut_over() {
            return Ok(known);
        }
        self.handle.set_step("comparing the rows of both versions");
        let show = |name: &str| {
            self.handle.detail(name.to_owned());
            true
        };
        let (_, found) = old.compare(&new, show).await?;
        update(&self.main, |now| {
            now.is_compared = true;
            now.compared(&known.tables, found);
        })
    }

    /// Fails if a table may differ that the operator has not accepted. A cutover first tries again those that could not be compared.
    pub(super) async fn require_same_rows(&self, instance: &Auxiliary) -> Result<(), Failure> {
        let accepted = &self.upgrade.accepted_tables;
        let mut known = self.differences(instance).await?;
        let mut open = known.tables.clone();
        open.retain(|name, finding| {
            matches!(finding, Finding::Unknown(_)) && !is_accepted(name, accepted, known.tables.keys())
        });
        if !open.is_empty() && !self.upgrade.is_cut_over() {
            let new = instance.ops.session.contents();
            let (_, found) = self
                .session
                .contents()
                .compare(&new, |name| open.contains_key(name))
                .await?;
            known = update(&self.main, |known| known.compared(&open, found))?;
        }
        known.require_accepted(accepted)
    }

    /// Fails if the target instance, which has just stopped, has skipped a change since [`require_same_rows`](Self::require_same_rows).
    /// The table is recorded once the servers run again.
    pub(super) async fn require_none_skipped(&self, instance: &Auxiliary) -> Result<(), Failure> {
        let log = &instance.ops.start_error;
        let until = clock::now().plus(LOG_MS);
        while !log.is_complete() {
            if clock::now() > until {
                return Err(transient!(
                    "could not read the log of the target instance. Hint: repeat the command"
                ));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let known = update(&self.main, |_| ())?;
        // Without a server, only its own name can be compared.
        let last = |name: &str| {
            name.rsplit('.')
                .next()
                .unwrap_or_default()
                .trim_matches('"')
                .to_owned()
        };
        let is_known = |table: &str| known.tables.keys().any(|name| last(name) == last(table));
        match log.skipped().into_iter().find(|change| !is_known(&change.table)) {
            Some(change) => Err(transient!("{}", describe(&change.table, &Finding::Skipped(0)))),
            None => Ok(()),
        }
    }
}

/// Compares all tables of the primary with those of its target instance, at an operator's request.
pub(super) async fn compare(ops: &PostgresOps) -> Result<RequestResult, Failure> {
    let (new, before) = {
        let slot = ops.target.lock().await?;
        let instance = slot.as_ref().ok_or_else(|| {
            transient!("no upgrade is in progress, or the target instance of this node is not running")
        })?;
        (instance.ops.session.contents(), update(ops, |_| ())?)
    };
    let copy = super::record::read(&ops.settings.config)?;
    if ops.session.replication().upgrade_lag().await?.is_none() {
        return Err(transient!(
            "the rows cannot be compared, because the target instance is not replicating. Hint: see \
             `matriarch upgrade status`"
        ));
    }
    let (tables, found) = ops.session.contents().compare(&new, |_| true).await?;
    let differ = Vec::from_iter(found.iter().map(|(name, finding)| describe(name, finding)));
    let names = Vec::from_iter(found.keys().cloned());
    let _held = ops.target.lock().await?;
    if super::record::read(&ops.settings.config)? != copy {
        return Err(transient!(
            "the target instance was replaced during the comparison. Hint: repeat the command"
        ));
    }
    update(ops, |known| known.compared(&before.tables, found))?;
    Ok(RequestResult::json(
        ResultCode::Done,
        json!(Comparison {
            tables,
            differ,
            names
        })
        .to_string(),
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<super::Differences>("upgrade_differences");
    }
}
