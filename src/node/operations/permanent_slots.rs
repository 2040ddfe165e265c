//! Creates the permanent replication slots on the primary, and keeps a standby's copies in step with these and with the slots of
//! clients. Each slot is maintained by itself: a failure is reported, and the others continue. Interrupted, it is done again.

use super::{blocking, demote, follow};
use crate::node::postgres_ops::PostgresOps;
use matriarch_core::cluster::{Failure, Lsn, PermanentSlot, transient};
use matriarch_core::config::SYNCHRONIZES_SLOTS;
use matriarch_core::node::{
    CopyPlan, DECODES_ON_STANDBYS, DesiredConfig, ForkProof, LogicalSlots, MissingSlots, OperationResult,
    SlotOwners, SlotWork,
};
use matriarch_postgres::{
    LogicalSlotState, SlotFiles, SlotListing, SlotNote, SlotPlace, SlotPlaces, slot_name,
};
use matriarch_watch::Latest;
use std::collections::{BTreeMap, BTreeSet};
use std::slice::from_ref;
use std::time::Duration;

/// Time that a standby gets to stop cleanly before slots are copied to it.
const STOP: Duration = Duration::from_secs(60);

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

/// Drops obsolete copies, creates the physical ones, and advances all to where they stand on the primary. Returns the state of the
/// logical ones.
pub(super) async fn sync_on_standby(ops: &PostgresOps, work: &SlotWork) -> Result<LogicalSlots, Failure> {
    let server = ops.session.slots();
    let major = ops.postgres.version().major;
    let (synchronizes, synced) = if major >= SYNCHRONIZES_SLOTS {
        server.synchronized().await?
    } else {
        (false, Vec::new())
    };
    if synchronizes && let Some(postmaster) = ops.guard.watch().latest().postmaster {
        server.synchronize(postmaster).await?;
    }
    let (lingering, gone): (Vec<String>, Vec<String>) = work
        .dismissed
        .iter()
        .cloned()
        .partition(|name| synced.contains(name));
    let mut problems = Problems::default();
    let in_use = drop_each(ops, &gone, &mut problems).await;
    let ours = server.list().await?;
    let theirs = primary_slots(ops, work, &ours).await?;
    let postgres = ops.postgres.clone();
    let (oldest, free) = blocking(move || Ok((postgres.wal().oldest(), postgres.free_wal_bytes()?))).await?;
    let wal_limit = free.saturating_add(oldest.map_or(0, |oldest| oldest.behind(ours.position))) / 2;
    let plan = CopyPlan::new(work, major, &ours, theirs.as_ref(), wal_limit);
    if !plan.obsolete.is_empty() {
        tracing::info!(
            "dropping this standby's copies of the replication slots {}",
            plan.obsolete.join(", ")
        );
    }
    drop_each(ops, &plan.obsolete, &mut problems).await;
    for name in plan.unfit.iter().filter(|name| !synced.contains(name)) {
        tracing::warn!(
            "replacing this standby's copy of replication slot {name}, which does not match the primary's"
        );
        problems.note(name, server.drop_forcibly(name).await);
    }
    follow_physical(ops, work, &plan, (&ours, theirs.as_ref()), &mut problems).await;
    let (_, followed) = by_type(&plan.followed);
    let mut logical = if let Some(theirs) = &theirs {
        follow_logical(
            ops,
            work,
            &followed,
            (theirs, oldest),
            synchronizes,
            &mut problems,
        )
        .await?
    } else {
        let mut known = work.logical.clone();
        known.missing.clear();
        known.unsynchronized.clear();
        known.complete.retain(|name| followed.contains_key(name));
        let files = SlotFiles(ops.postgres.clone());
        known.marked = followed
            .into_keys()
            .filter(|name| files.is_marked(name))
            .collect();
        known
    };
    logical.notes = note_copies(ops, work, &plan, theirs.as_ref(), &mut problems).await?;
    // A followed one stays until a copy can take its place.
    let is_stranded =
        |name: &String| !synchronizes && !work.may_synchronize && !plan.followed.contains_key(name);
    logical.stranded = synced.into_iter().filter(is_stranded).collect();
    logical.lingering = [lingering, in_use].concat();
    logical.followed = plan
        .followed
        .into_keys()
        .filter(|name| !work.owners.listed.contains(name))
        .collect();
    if theirs.is_some() || !work.asks_primary {
        logical.exempt = plan.exempt;
        logical.wal_limit = plan
            .is_overdrawn
            .then(|| work.logical.wal_limit.unwrap_or(wal_limit));
    }
    logical.problems = [plan.problems, problems.0].concat();
    Ok(logical)
}

/// The slots of the primary; `None` if there is none, or no slot concerns it.
async fn primary_slots(
    ops: &PostgresOps,
    work: &SlotWork,
    ours: &SlotListing,
) -> Result<Option<SlotListing>, Failure> {
    let has_copies = ours
        .slots
        .values()
        .any(|slot| slot.note.is_some() || slot.logical.is_some());
    let is_concerned = work.asks_primary || has_copies || !work.permanent.is_empty();
    let primary = match &work.primary {
        Some(primary) if is_concerned && work.is_in_primary_cluster => primary,
        _ => return Ok(None),
    };
    let mut theirs = ops.postgres.slots_of(primary).await?;
    theirs.slots.retain(|_, slot| slot.note != Some(SlotNote::Lost));
    Ok(theirs.timeline.is_some().then_some(theirs))
}

/// Creates the physical copies, and advances them and the members' slots.
async fn follow_physical(
    ops: &PostgresOps,
    work: &SlotWork,
    plan: &CopyPlan,
    (ours, theirs): (&SlotListing, Option<&SlotListing>),
    problems: &mut Problems,
) {
    let server = ops.session.slots();
    let surplus = surplus(work, ours, problems);
    let original = |name: &String| theirs?.slots.get(name);
    let (mut physical, _) = by_type(&plan.followed);
    physical.retain(|name| !surplus.contains(name));
    for name in &physical {
        if work.permanent.contains_key(name) {
            problems.note(name, server.ensure_named(from_ref(name), true).await);
        } else if let Some(original) = original(name) {
            // Without its note the copy would pass for a client's slot, so this is not interrupted.
            let copying = copy_physical(
                ops.clone(),
                name.clone(),
                original.clone(),
                ours.slots.get(name).cloned(),
            );
            let copied = tokio::spawn(copying).await.map_err(Failure::transient);
            problems.note(name, copied.flatten());
        }
    }
    // While no voter answers, only the primary has the positions of the members' slots.
    let members = work.slots.keep.iter().map(|name| slot_name(name.as_str()));
    for name in physical.into_iter().chain(members) {
        if let Some(to) = original(&name).and_then(|slot| slot.restart) {
            problems.note(&name, server.advance_named(&[(name.clone(), to)]).await);
        }
    }
}

/// Creates the copy of an unlisted physical slot, or replaces one that differs in type or in whether it retains WAL.
async fn copy_physical(
    ops: PostgresOps,
    name: String,
    original: SlotPlace,
    mut copy: Option<SlotPlace>,
) -> Result<(), Failure> {
    let server = ops.session.slots();
    let differs = |copy: &mut SlotPlace| {
        copy.logical.is_some() || (original.restart.is_none() && copy.restart.is_some())
    };
    if copy.take_if(differs).is_some() {
        server.drop_permanent(from_ref(&name)).await?;
    }
    if original.restart.is_some() {
        server.ensure_named(from_ref(&name), true).await?;
    } else if copy.is_none() {
        server.create_unreserved(&name).await?;
    }
    let files = SlotFiles(ops.postgres.clone());
    blocking(move || files.note_as_copy(&name)).await
}

/// Advances the logical slots that PostgreSQL does not synchronize. `followed` has the database of each slot.
async fn follow_logical(
    ops: &PostgresOps,
    work: &SlotWork,
    followed: &BTreeMap<String, String>,
    (theirs, oldest): (&SlotListing, Option<Lsn>),
    synchronizes: bool,
    problems: &mut Problems,
) -> Result<LogicalSlots, Failure> {
    if followed.is_empty() {
        return Ok(LogicalSlots::default());
    }
    let server = ops.session.slots();
    let theirs = &theirs.slots;
    let mut ours = server.list().await?.slots;
    ours.retain(|name, _| followed.contains_key(name));
    // A slot that Patroni or a subscription has created lacks `failover`, and PostgreSQL skips it until it gets that.
    let is_synchronized =
        |name: &String| synchronizes && theirs.get(name).is_some_and(|slot| slot.fails_over);
    if followed
        .keys()
        .any(|name| is_synchronized(name) && !ours.contains_key(name))
        && let Err(why) = server.synchronize_once().await
    {
        tracing::debug!("{why}");
    }
    // The creation of a slot waits for all open transactions. Until it ends there is nothing to copy, and no reason to restart.
    let usable = |name: &String| {
        theirs
            .get(name)
            .filter(|slot| !slot.is_invalid && slot.confirmed.is_some())
    };
    let is_unsynchronized = |name: &&String| {
        let has_wal = usable(name).is_some_and(|slot| slot.restart >= oldest);
        is_synchronized(name) && has_wal && ours.get(*name).is_none_or(|copy| copy.is_temporary)
    };
    let unsynchronized = followed.keys().filter(is_unsynchronized).cloned().collect();
    ours.retain(|_, slot| !slot.is_synced);
    let is_obsolete =
        |(name, copy): &(&String, &SlotPlace)| match theirs.get(*name).filter(|slot| !slot.is_invalid) {
            // The slot was altered, or created again.
            Some(original) => is_synchronized(name) || copy.definition != original.definition,
            // Nothing advances the copy of a slot that the primary has lost, so it would retain WAL forever.
            None => !work.is_paused && !work.owners.ignores(name, copy),
        };
    let obsolete: Vec<String> = ours
        .iter()
        .filter(is_obsolete)
        .map(|(name, _)| name.clone())
        .collect();
    drop_each(ops, &obsolete, problems).await;
    ours.retain(|name, slot| !slot.is_invalid && !obsolete.contains(name));
    let mut logical = followed.clone();
    logical.retain(|name, _| !is_synchronized(name) && usable(name).is_some());
    let names: Vec<String> = logical.keys().cloned().collect();
    // A rewind or a clone removes the mark with the slot.
    let mut known = work.logical.clone();
    let files = SlotFiles(ops.postgres.clone());
    known.complete.append(&mut known.before_restart);
    known.complete.retain(|name| files.is_marked(name));
    let mut slots = classify(&known, &names, &ours, oldest, theirs, &work.feeder);
    if ops.postgres.version().is_tested() {
        slots.unsynchronized = unsynchronized;
    } else {
        problems.0.extend(slots.missing.drain(..).map(|name| {
            format!(
                "logical replication slot {name} would be lost in a failover, because slot files are not \
             copied on an untested PostgreSQL version. Hint: set the slot's failover option"
            )
        }));
    }
    mark(ops, followed.keys().cloned().collect(), slots.complete.clone()).await?;
    for (name, database) in &logical {
        let confirmed = theirs.get(name).and_then(|place| place.confirmed);
        let is_behind = |own: &SlotPlace| own.restart >= oldest && own.confirmed < confirmed;
        if let Some(to) = confirmed
            && ours.get(name).is_some_and(is_behind)
        {
            problems.note(name, server.advance_logical(name, database, to).await);
        }
    }
    Ok(slots)
}

/// Notes beside each logical copy what the primary has shown of its slot; returns the notes of all.
async fn note_copies(
    ops: &PostgresOps,
    work: &SlotWork,
    plan: &CopyPlan,
    theirs: Option<&SlotListing>,
    problems: &mut Problems,
) -> Result<BTreeMap<String, SlotNote>, Failure> {
    let mut notes = BTreeMap::new();
    if plan.followed.is_empty() && theirs.is_none() {
        return Ok(notes);
    }
    for (name, slot) in &ops.session.slots().list().await?.slots {
        let is_followed = plan.followed.contains_key(name) && slot.logical.is_some();
        let original = theirs.and_then(|theirs| theirs.slots.get(name));
        let is_usable = |original: &SlotPlace| original.confirmed.is_some() && !original.is_invalid;
        // Any other exempt slot with a note is a copy that has yet to be dropped.
        let is_released = plan.exempt.contains(name) && (slot.is_synced || slot.note == Some(SlotNote::Lost));
        let note = match (theirs, original) {
            _ if plan.namesakes.contains(name) || plan.unfit.contains(name) => Some(SlotNote::Lost),
            (Some(theirs), Some(original)) if is_followed && is_usable(original) => {
                theirs.note_for(original, &work.quorums, 0)
            }
            (Some(_), _) if is_released => None,
            _ => slot.note,
        };
        let is_noted = problems
            .note(name, set_note(ops, name, slot, note).await)
            .is_some();
        if is_followed
            && is_noted
            && let Some(note) = note
        {
            notes.insert(name.clone(), note);
        }
    }
    Ok(notes)
}

async fn set_note(
    ops: &PostgresOps,
    name: &str,
    slot: &SlotPlace,
    note: Option<SlotNote>,
) -> Result<(), Failure> {
    if slot.note == note {
        return Ok(());
    }
    let files = SlotFiles(ops.postgres.clone());
    let name = name.to_owned();
    blocking(move || files.note(&name, note)).await
}

/// Before a promotion: drops the copies of logical slots that must not be used, so that their consumers get an error. Returns those that
/// only a primary can drop.
pub(super) async fn give_up_unproven(
    ops: &PostgresOps,
    owners: &SlotOwners,
    mut proof: ForkProof,
) -> Result<Vec<String>, Failure> {
    let server = ops.session.slots();
    let ours = server.list().await?;
    let files = SlotFiles(ops.postgres.clone());
    // pg_failover_slots holds changes back, but not positions.
    if ours.extension_slots.is_some() {
        proof.passed.clear();
    }
    let mut left = Vec::new();
    for (name, slot) in &ours.slots {
        let is_copy = owners.is_copy(
            name,
            &ours,
            ops.postgres.version().major,
            ours.extension_slots.is_some(),
        );
        let is_concerned = slot.logical.is_some() && !slot.is_temporary && (is_copy || slot.note.is_some());
        if !is_concerned {
            continue;
        }
        let is_complete = slot.is_synced || files.is_marked(name);
        let objection = proof
            .objection(name, slot.note)
            .or((!is_complete).then_some("its copy is incomplete"));
        let Some(why) = objection else {
            continue;
        };
        report_loss(name, why);
        if let Err(why) = set_note(ops, name, slot, Some(SlotNote::Lost)).await {
            tracing::warn!("{why}");
        }
        if slot.is_synced || server.drop_forcibly(name).await.is_err() {
            left.push(name.clone());
        }
    }
    Ok(left)
}

/// Removes the logical copies of a standby that is down because it did not open: it could not compare them with the primary's slots.
/// [`give_up_unproven`] finds those without a note once it accepts connections.
pub(super) async fn remove_uncompared(ops: &PostgresOps) -> Result<(), Failure> {
    let files = SlotFiles(ops.postgres.clone());
    blocking(move || {
        for name in files.logical_notes()?.into_keys() {
            report_loss(
                &name,
                "this standby accepted no connections, and could not maintain its copy",
            );
            files.remove(&name)?;
        }
        Ok(())
    })
    .await
}

fn report_loss(name: &str, why: &str) {
    tracing::error!(
        "logical replication slot {name} is lost, because {why}. Hint: resynchronize its consumer"
    );
}

/// On a primary: drops the slots that its promotion has given up. A failure is left to the next maintenance.
pub(super) async fn drop_lost(ops: &PostgresOps, names: &[String]) {
    for name in names {
        if let Err(why) = ops.session.slots().drop_forcibly(name).await {
            tracing::error!("could not drop replication slot {name}, which must not be used: {why}");
        }
    }
}

/// The same after an interruption. Returns the other slots.
pub(super) async fn drop_noted_as_lost(ops: &PostgresOps) -> Result<SlotListing, Failure> {
    let mut own = ops.session.slots().list().await?;
    let lost = own
        .slots
        .extract_if(.., |_, slot| slot.note == Some(SlotNote::Lost));
    let lost: Vec<String> = lost.map(|(name, _)| name).collect();
    drop_lost(ops, &lost).await;
    Ok(own)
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

/// Drops the dismissed slots on the primary, creates the permanent ones that have never existed, and notes all that standbys copy.
pub(super) async fn maintain_on_primary(ops: &PostgresOps, work: &SlotWork) -> Result<LogicalSlots, Failure> {
    let server = ops.session.slots();
    let mut problems = Problems::default();
    let lingering = drop_each(ops, &work.dismissed, &mut problems).await;
    let (physical, logical) = by_type(&work.permanent);
    let logical: Vec<String> = logical.into_keys().collect();
    let own = work.has_inherited_slots.then_some(work.dismissed.as_slice());
    if let Err(why) = server.forget_logical_except(&logical, own).await {
        problems.0.push(why.to_string());
    }
    let surplus = surplus(work, &drop_noted_as_lost(ops).await?, &mut problems);
    for name in physical.iter().filter(|name| !surplus.contains(*name)) {
        problems.note(name, server.ensure_named(from_ref(name), false).await);
    }
    let synchronized = ops.postgres.version().major >= SYNCHRONIZES_SLOTS;
    for (name, slot) in work.permanent.iter().filter(|(name, _)| !surplus.contains(*name)) {
        let PermanentSlot::Logical { database, plugin } = slot else {
            continue;
        };
        let state = server.ensure_logical(name, database, plugin, synchronized).await;
        let state = match problems.note(name, state) {
            Some(LogicalSlotState::Invalidated) => "invalidated",
            Some(LogicalSlotState::Lost) => "lost",
            Some(LogicalSlotState::Usable | LogicalSlotState::Unfinished) | None => continue,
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
    let own = server.list().await?;
    note_originals(ops, work, &own, &mut problems).await;
    let is_unusable = |name: &String| own.slots.get(name).is_none_or(|slot| slot.is_invalid);
    Ok(LogicalSlots {
        unusable: logical.into_iter().filter(is_unusable).collect(),
        lingering,
        problems: problems.0,
        ..LogicalSlots::default()
    })
}

/// Notes the slots of a primary like copies, which they are once it is a standby.
async fn note_originals(ops: &PostgresOps, work: &SlotWork, own: &SlotListing, problems: &mut Problems) {
    for (name, slot) in own
        .slots
        .iter()
        .filter(|(_, slot)| slot.note != Some(SlotNote::Lost))
    {
        let is_listed = work.permanent.contains_key(name) && slot.logical.is_some();
        let is_copied = is_listed || work.owners.is_unlisted(name, slot);
        // The directory of a logical slot may vanish until its creation has ended.
        let is_created = slot.logical.is_none() || slot.confirmed.is_some();
        let note = if is_copied && is_created {
            own.note_for(slot, &work.quorums, getrandom::u32().unwrap_or(0))
        } else {
            None
        };
        problems.note(name, set_note(ops, name, slot, note).await);
        if slot.logical.is_some() && note.is_some() {
            let usable = Vec::from_iter((!slot.is_invalid).then(|| name.clone()));
            problems.note(name, mark(ops, vec![name.clone()], usable).await);
        }
    }
}

/// The missing permanent slots beyond the first `max_replication_slots`. They cannot fit, and failing for each would delay the node's
/// other work.
fn surplus(work: &SlotWork, own: &SlotListing, problems: &mut Problems) -> BTreeSet<String> {
    let missing = work
        .permanent
        .keys()
        .filter(|name| !own.slots.contains_key(*name));
    let surplus: BTreeSet<String> = missing.skip(own.limit).cloned().collect();
    if !surplus.is_empty() {
        problems.0.push(format!(
            "slots lists {} replication slots, but max_replication_slots is {}. Hint: raise it, or remove slots",
            work.permanent.len(),
            own.limit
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
        let since = if has_reached(kept) {
            known.since.get(name).copied().or(original.catalog_xmin)
        } else {
            None
        };
        if known.complete.contains(name) || (has_reached(since) && !copy.is_ahead && !copy.is_active) {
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

/// The files of the slots that a standby lacks, by name.
pub(super) async fn fetch(
    ops: &PostgresOps,
    missing: Option<&MissingSlots>,
) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
    let mut states = BTreeMap::new();
    if let Some(missing) = missing {
        for (names, is_synced) in [(&missing.names, false), (&missing.to_synchronize, true)] {
            if !names.is_empty() {
                states.extend(
                    ops.postgres
                        .slot_files_of(&missing.primary, names, is_synced)
                        .await?,
                );
            }
        }
    }
    Ok(states)
}

/// Removes the `stranded` slots of a standby that is down, and writes the files of others. It reads them only when it starts.
pub(super) async fn install(
    ops: &PostgresOps,
    states: BTreeMap<String, Vec<u8>>,
    stranded: Vec<String>,
) -> Result<(), Failure> {
    let files = SlotFiles(ops.postgres.clone());
    blocking(move || {
        stranded.iter().try_for_each(|name| files.remove(name))?;
        states
            .iter()
            .try_for_each(|(name, state)| files.write(name, state))
    })
    .await
}

/// Restarts a standby to copy logical slots from the primary, and to remove `stranded` ones.
pub(super) async fn copy(
    ops: &PostgresOps,
    wanted: &DesiredConfig,
    missing: Option<MissingSlots>,
    stranded: Vec<String>,
) -> Result<OperationResult, Failure> {
    let states = fetch(ops, missing.as_ref()).await?;
    if states.is_empty() && stranded.is_empty() {
        return Err(transient!("the replication slot does not exist on the primary"));
    }
    demote::stop(ops, STOP).await?;
    let written = install(ops, states, stranded).await;
    // The standby continues without the slots if they could not be written.
    let started = follow::start(ops, wanted).await?;
    written.map(|()| started)
}

#[cfg(test)]
mod tests {
    use super::*;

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
