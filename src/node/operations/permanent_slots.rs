//! Creates the permanent replication slots on the primary, and keeps a standby's in step with them. Each slot is maintained by
//! itself: a failure is reported, and the others continue. Interrupted, it is done again.

use super::{blocking, demote, follow};
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Endpoint, Failure, Lsn, PermanentSlot, transient};
use matriarch_core::config::SYNCHRONIZES_SLOTS;
use matriarch_core::node::{DesiredConfig, LogicalSlots, OperationResult, SlotWork};
use matriarch_postgres::{LogicalSlotState, SlotFiles, SlotPlaces, slot_name};
use matriarch_watch::Latest;
use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use std::time::Duration;

/// Time that a standby gets to stop cleanly before slots are copied to it.
const STOP: Duration = Duration::from_secs(60);

/// The first major version in which a standby can have logical slots of its own.
const DECODES_ON_STANDBYS: u32 = 16;

/// So many slots are maintained without checking whether they fit.
const ALWAYS_TRIED: usize = 16;

/// The slots that could not be maintained, one message each.
#[derive(Default)]
struct Problems(Vec<String>);

impl Problems {
    /// Records a failure of the slot `name`; returns the value of a success.
    fn note<T>(&mut self, name: &str, result: Result<T, impl std::fmt::Display>) -> Option<T> {
        if let Err(why) = &result {
            self.0
                .push(format!("could not maintain replication slot {name}: {why}"));
        }
        result.ok()
    }
}

/// Drops these slots; returns those that could not be dropped.
async fn drop_each(ops: &PostgresOps, names: &[String], problems: &mut Problems) -> Vec<String> {
    let mut left = Vec::new();
    for name in names {
        let dropped = ops.session.slots().drop_permanent(from_ref(name)).await;
        if problems.note(name, dropped).is_none() {
            left.push(name.clone());
        }
    }
    left
}

/// Drops what is permanent no longer, creates the physical slots, and advances all to where they stand on the primary. Returns the
/// state of the logical ones.
pub(super) async fn sync_on_standby(ops: &PostgresOps, work: &SlotWork) -> Result<LogicalSlots, Failure> {
    let server = ops.session.slots();
    let (synchronizes, synced) = if ops.postgres.version().major >= SYNCHRONIZES_SLOTS {
        server.synchronized().await?
    } else {
        (false, Vec::new())
    };
    if let Some(postmaster) = ops.guard.watch().latest().postmaster.filter(|_| synchronizes) {
        server.synchronize(postmaster).await?;
    }
    let decodes = ops.postgres.version().major >= DECODES_ON_STANDBYS;
    let keeps = |name: &str, database: &str, plugin: &str| {
        let mut ignored = work.ignored.iter();
        work.permanent.contains_key(name)
            || ignored.any(|pattern| pattern.fits(name, Some((database, plugin))))
    };
    let end = decodes.then(|| work.primary_until.unwrap_or_default());
    server.drop_left(end, keeps).await?;
    let (lingering, gone): (Vec<String>, Vec<String>) = work
        .dismissed
        .iter()
        .cloned()
        .partition(|name| synced.contains(name));
    let mut problems = Problems::default();
    let in_use = drop_each(ops, &gone, &mut problems).await;
    let mut logical = follow(ops, work, synchronizes, &mut problems).await?;
    logical.lingering = [lingering, in_use].concat();
    logical.problems = problems.0;
    // A permanent one stays until a copy can take its place.
    let is_stranded =
        |name: &String| !synchronizes && !work.may_synchronize && !work.permanent.contains_key(name);
    logical.stranded = synced.into_iter().filter(is_stranded).collect();
    Ok(logical)
}

async fn follow(
    ops: &PostgresOps,
    work: &SlotWork,
    synchronizes: bool,
    problems: &mut Problems,
) -> Result<LogicalSlots, Failure> {
    let server = ops.session.slots();
    let (mut physical, logical) = by_type(&work.permanent);
    let surplus = surplus(ops, work, problems).await;
    physical.retain(|name| !surplus.contains(name));
    for name in &physical {
        problems.note(name, server.ensure_named(from_ref(name), true).await);
    }
    let Some(primary) = work.primary.as_ref().filter(|_| !work.permanent.is_empty()) else {
        let mut known = work.logical.clone();
        known.missing.clear();
        known.complete.retain(|name| logical.contains_key(name));
        let files = SlotFiles(ops.postgres.clone());
        known.marked = logical.into_keys().filter(|name| files.is_marked(name)).collect();
        return Ok(known);
    };
    let mut names: Vec<String> = work.permanent.keys().cloned().collect();
    names.push(work.feeder.clone());
    // While no voter answers, only the primary has the positions of the members' slots.
    let members = work.slots.keep.iter().map(|name| slot_name(name.as_str()));
    let members: Vec<String> = members.filter(|name| !names.contains(name)).collect();
    names.extend(members.iter().cloned());
    let theirs = ops.postgres.places_on(primary, &names).await?;
    let to = |name: &String| Some((name.clone(), theirs.get(name)?.restart?));
    let places: Vec<(String, Lsn)> = physical.iter().chain(&members).filter_map(to).collect();
    for place in &places {
        problems.note(&place.0, server.advance_named(from_ref(place)).await);
    }
    if logical.is_empty() {
        return Ok(LogicalSlots::default());
    }
    follow_logical(ops, work, &theirs, synchronizes, problems).await
}

/// Advances the logical slots that PostgreSQL does not synchronize.
async fn follow_logical(
    ops: &PostgresOps,
    work: &SlotWork,
    theirs: &SlotPlaces,
    synchronizes: bool,
    problems: &mut Problems,
) -> Result<LogicalSlots, Failure> {
    let server = ops.session.slots();
    let (_, mut logical) = by_type(&work.permanent);
    let all: Vec<String> = logical.keys().cloned().collect();
    let mut ours = server.places(&all).await?;
    // A slot that Patroni or a subscription has created lacks `failover`, and PostgreSQL skips it until it gets that.
    let is_synchronized =
        |name: &String| synchronizes && theirs.get(name).is_some_and(|slot| slot.fails_over);
    if all
        .iter()
        .any(|name| is_synchronized(name) && !ours.contains_key(name))
        && let Err(why) = server.synchronize_once().await
    {
        tracing::debug!("{why}");
    }
    ours.retain(|_, slot| !slot.is_synced);
    // Nothing advances the copy of a slot that the primary has lost, so it would retain WAL forever.
    let is_orphan = |name: &String| {
        let is_protected = work.ignored.iter().any(|pattern| match work.permanent.get(name) {
            Some(PermanentSlot::Logical { database, plugin }) => pattern.fits(name, Some((database, plugin))),
            _ => false,
        });
        !is_protected && theirs.get(name).is_none_or(|slot| slot.is_invalid)
    };
    // The slot was altered, or created again while this standby was down.
    let differs = |name: &String| {
        let both = ours.get(name).zip(theirs.get(name));
        both.is_some_and(|(copy, original)| copy.definition != original.definition)
    };
    let obsolete = ours
        .keys()
        .filter(|name| is_synchronized(name) || is_orphan(name) || differs(name));
    let obsolete: Vec<String> = obsolete.cloned().collect();
    drop_each(ops, &obsolete, problems).await;
    ours.retain(|name, slot| !slot.is_invalid && !obsolete.contains(name));
    // The creation of a slot waits for all open transactions. Until it ends there is nothing to copy, and no reason to restart.
    let is_usable = |name: &String| {
        theirs
            .get(name)
            .is_some_and(|slot| !slot.is_invalid && slot.confirmed.is_some())
    };
    logical.retain(|name, _| !is_synchronized(name) && is_usable(name));
    let names: Vec<String> = logical.keys().cloned().collect();
    let wal = ops.postgres.wal();
    let oldest = blocking(move || Ok(wal.oldest())).await?;
    // A rewind or a clone removes the mark with the slot.
    let mut known = work.logical.clone();
    let files = SlotFiles(ops.postgres.clone());
    known.complete.append(&mut known.before_restart);
    known.complete.retain(|name| files.is_marked(name));
    let mut slots = classify(&known, &names, &ours, oldest, theirs, &work.feeder);
    if !ops.postgres.version().is_tested() {
        problems.0.extend(slots.missing.drain(..).map(|name| {
            format!(
                "logical replication slot {name} would be lost in a failover, because slot files are not \
             copied on an untested PostgreSQL version. Hint: set the slot's failover option"
            )
        }));
    }
    mark(ops, all, slots.complete.clone()).await?;
    for (name, database) in &logical {
        let confirmed = theirs.get(name).and_then(|place| place.confirmed);
        if let Some(to) = confirmed.filter(|_| ours.get(name).is_some_and(|own| own.restart >= oldest)) {
            problems.note(name, server.advance_logical(name, database, to).await);
        }
    }
    Ok(slots)
}

/// Notes on disk which of these logical slots are complete, for a promotion that follows a restart without a primary to ask.
async fn mark(ops: &PostgresOps, names: Vec<String>, complete: Vec<String>) -> Result<(), Failure> {
    let files = SlotFiles(ops.postgres.clone());
    blocking(move || {
        names
            .iter()
            .try_for_each(|name| files.mark(name, complete.contains(name)))
    })
    .await
}

/// Drops the dismissed slots on the primary, and creates the permanent ones that have never existed.
pub(super) async fn maintain_on_primary(ops: &PostgresOps, work: &SlotWork) -> LogicalSlots {
    let slots = &work.permanent;
    let server = ops.session.slots();
    let mut problems = Problems::default();
    let synchronized = ops.postgres.version().major >= SYNCHRONIZES_SLOTS;
    let lingering = drop_each(ops, &work.dismissed, &mut problems).await;
    let (physical, logical) = by_type(slots);
    let logical: Vec<String> = logical.into_keys().collect();
    let own = work.has_inherited_slots.then_some(work.dismissed.as_slice());
    if let Err(why) = server.forget_logical_except(&logical, own).await {
        problems.0.push(why.to_string());
    }
    let surplus = surplus(ops, work, &mut problems).await;
    for name in physical.iter().filter(|name| !surplus.contains(*name)) {
        problems.note(name, server.ensure_named(from_ref(name), false).await);
    }
    for (name, slot) in slots.iter().filter(|(name, _)| !surplus.contains(*name)) {
        let PermanentSlot::Logical { database, plugin } = slot else {
            continue;
        };
        let state = server.ensure_logical(name, database, plugin, synchronized).await;
        let Some(state) = problems.note(name, state) else {
            continue;
        };
        let usable = matches!(state, LogicalSlotState::Usable | LogicalSlotState::Unsynchronized)
            .then(|| name.clone());
        problems.note(name, mark(ops, vec![name.clone()], Vec::from_iter(usable)).await);
        let state = match state {
            LogicalSlotState::Unsynchronized if work.is_synchronous => {
                problems.0.push(format!(
                    "logical replication slot {name} was created without the failover option, so its \
                     consumer can skip rows after a failover. Hint: disable the subscription, run ALTER \
                     SUBSCRIPTION ... SET (failover = true), and enable it"
                ));
                continue;
            }
            LogicalSlotState::Usable | LogicalSlotState::Unsynchronized | LogicalSlotState::Unfinished => {
                continue;
            }
            LogicalSlotState::Invalidated => "invalidated",
            LogicalSlotState::Lost => "lost",
        };
        problems.0.push(format!(
            "logical replication slot {name} is {state} and is not recreated, because its consumer \
             would skip changes. Hint: remove it from slots, add it again, and resynchronize the \
             consumer"
        ));
    }
    // A copy becomes usable once the slot has passed a record of the running transactions, which is written only every 15 s.
    if !work.awaited.is_empty()
        && ops.postgres.version().major >= DECODES_ON_STANDBYS
        && let Err(why) = server.log_standby_snapshot().await
    {
        tracing::debug!("{why}");
    }
    // Standbys also synchronize slots that are not permanent.
    let mut unusable = server.invalidated().await.unwrap_or_else(|why| {
        problems.0.push(why.to_string());
        Vec::new()
    });
    let files = SlotFiles(ops.postgres.clone());
    unusable.extend(logical.into_iter().filter(|name| files.is_absent(name)));
    LogicalSlots {
        unusable,
        lingering,
        problems: problems.0,
        ..LogicalSlots::default()
    }
}

/// The missing slots beyond the first `max_replication_slots`. They cannot fit, and failing for each would delay the node's other work.
async fn surplus(ops: &PostgresOps, work: &SlotWork, problems: &mut Problems) -> BTreeSet<String> {
    if work.permanent.len() <= ALWAYS_TRIED {
        return BTreeSet::new();
    }
    let mut missing: Vec<String> = work.permanent.keys().cloned().collect();
    let server = ops.session.slots();
    let read = tokio::try_join!(
        server.places(&missing),
        ops.session.numbers(&["max_replication_slots"])
    );
    let Ok((existing, limits)) = read.inspect_err(|why| problems.0.push(why.to_string())) else {
        return missing.into_iter().collect();
    };
    missing.retain(|name| !existing.contains_key(name));
    let limit = limits.into_values().next().unwrap_or(0) as usize;
    let surplus: BTreeSet<String> = missing.into_iter().skip(limit).collect();
    if !surplus.is_empty() {
        problems.0.push(format!(
            "slots lists {} replication slots, but max_replication_slots is {limit}. Hint: raise it, or remove slots",
            work.permanent.len()
        ));
    }
    surplus
}

/// The names of the physical slots, and the database of each logical one.
fn by_type(slots: &BTreeMap<String, PermanentSlot>) -> (Vec<String>, BTreeMap<String, String>) {
    let mut physical = Vec::new();
    let mut logical = BTreeMap::new();
    for (name, slot) in slots {
        match slot {
            PermanentSlot::Physical => physical.push(name.clone()),
            PermanentSlot::Logical { database, .. } => {
                logical.insert(name.clone(), database.clone());
            }
        }
    }
    (physical, logical)
}

/// Which logical slots are missing here, and which may lack catalog rows. The primary may have removed rows that a slot needs
/// before this standby's own slot there (`feeder`) began to keep them; a slot is complete once it has moved beyond that moment.
/// A copy that begins before the `oldest` WAL here never moves, and is made again once the primary's slot has come that far.
fn classify(
    known: &LogicalSlots,
    names: &[String],
    ours: &SlotPlaces,
    oldest: Option<Lsn>,
    theirs: &SlotPlaces,
    feeder: &str,
) -> LogicalSlots {
    let kept = theirs.get(feeder).and_then(|slot| slot.catalog_xmin);
    let mut slots = LogicalSlots::default();
    for (name, original) in theirs.iter().filter(|(name, _)| names.contains(name)) {
        let Some(copy) = ours.get(name).filter(|copy| copy.restart >= oldest) else {
            if !ours.contains_key(name) || original.restart >= oldest {
                slots.missing.push(name.clone());
            }
            continue;
        };
        let has_reached = |xmin: Option<u32>| {
            xmin.zip(copy.catalog_xmin)
                .is_some_and(|(xmin, own)| is_before(xmin, own))
        };
        let since = known
            .since
            .get(name)
            .copied()
            .or(original.catalog_xmin)
            .filter(|_| has_reached(kept));
        if known.complete.contains(name) || has_reached(since) && !copy.is_ahead {
            slots.complete.push(name.clone());
        } else if let Some(since) = since {
            slots.since.insert(name.clone(), since);
        }
    }
    slots
}

/// Whether a transaction id is not newer than another; they wrap around.
fn is_before(one: u32, other: u32) -> bool {
    other.wrapping_sub(one) < u32::MAX / 2
}

/// Copies logical slots from the primary, and removes `stranded` ones, while this standby is down: it reads them only when it starts.
pub(super) async fn copy(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    missing: Option<(Vec<String>, Endpoint)>,
    stranded: Vec<String>,
) -> Result<OperationResult, Failure> {
    let states = match missing {
        Some((names, primary)) => ops.postgres.slot_files_of(&primary, &names).await?,
        None => BTreeMap::new(),
    };
    if states.is_empty() && stranded.is_empty() {
        return Err(transient!(
            "the replication slot does not exist on the primary yet"
        ));
    }
    demote::stop(ops, STOP).await?;
    let files = SlotFiles(ops.postgres.clone());
    let write = move || {
        stranded.iter().try_for_each(|name| files.remove(name))?;
        states
            .iter()
            .try_for_each(|(name, state)| files.write(name, state))
    };
    let written = blocking(write).await;
    // The standby continues without the slots if they could not be written.
    let started = follow::start(ops, wanted).await?;
    written.map(|()| started)
}

#[cfg(test)]
mod tests {
    use super::*;
    use matriarch_postgres::SlotPlace;

    #[test]
    fn a_slot_copy_outside_the_local_wal_is_never_complete() {
        let at = |restart, is_ahead| -> SlotPlaces {
            let place = SlotPlace {
                restart: Some(Lsn(restart)),
                catalog_xmin: Some(100),
                is_ahead,
                ..SlotPlace::default()
            };
            ["cdc", "b"].map(|name| (name.to_owned(), place.clone())).into()
        };
        let counts = |ours, theirs| {
            let found = classify(
                &LogicalSlots::default(),
                &["cdc".to_owned()],
                &ours,
                Some(Lsn(50)),
                &at(theirs, false),
                "b",
            );
            (found.missing.len(), found.complete.len())
        };
        assert_eq!(counts(at(40, false), 45), (0, 0));
        assert_eq!(counts(at(40, false), 60), (1, 0));
        assert_eq!(counts(at(60, true), 60), (0, 0));
        assert_eq!(counts(at(60, false), 60), (0, 1));
    }

    #[test]
    fn a_copied_slot_is_complete_once_it_has_passed_what_the_primary_may_have_removed() {
        let places = |xmins: &[(&str, Option<u32>)]| -> SlotPlaces {
            let place = |(name, xmin): &(&str, Option<u32>)| {
                let place = SlotPlace {
                    catalog_xmin: *xmin,
                    ..SlotPlace::default()
                };
                ((*name).to_owned(), place)
            };
            xmins.iter().map(place).collect()
        };
        let names = ["cdc".to_owned()];
        let mut known = LogicalSlots::default();
        let mut counts = |own: Option<u32>, kept: Option<u32>, theirs: u32| {
            let ours = own.map_or_else(SlotPlaces::new, |own| places(&[("cdc", Some(own))]));
            let theirs = places(&[("cdc", Some(theirs)), ("b", kept)]);
            known = classify(&known, &names, &ours, None, &theirs, "b");
            (known.missing.len(), known.complete.len())
        };
        assert_eq!(counts(None, None, 100), (1, 0));
        // Copied: nothing is kept for it yet, then too late, then from where it stands.
        assert_eq!(counts(Some(100), None, 105), (0, 0));
        assert_eq!(counts(Some(100), Some(100), 107), (0, 0));
        assert_eq!(counts(Some(105), Some(100), 108), (0, 0));
        assert_eq!(
            counts(Some(107), Some(100), 110),
            (0, 1),
            "an idle slot beside it keeps more"
        );
        assert_eq!(counts(Some(107), None, 120), (0, 1), "it stays complete");
        assert!(is_before(u32::MAX - 1, 3) && !is_before(3, u32::MAX - 1));
    }
}
