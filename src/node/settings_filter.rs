//! Keeps settings from PostgreSQL that would prevent its start, or lock out the daemon or replication.
//!
//! ```text
//!  settings -> effective -> checked by the server's own program -> tried in a start without data -> written
//!                                    \-> refused: the last working value stays; `list`, `explain` and the log say so
//! ```
//!
//! The first two checks run only after a change, and allocate none of the server's memory. Problems that only a real
//! start shows (missing huge pages, for example) are searched for after a failed start, while the server is down. A
//! restart requested by an operator checks everything again.

use super::ledger::write_durably;
use matriarch_core::cluster::{Failure, MemberHosts};
use matriarch_core::config::{self, Effective};
use matriarch_guard::Guard;
use matriarch_postgres::{self as postgres, HbaChange, Postgres, PostgresError, Refused, Trial};
use matriarch_watch::Latest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// File name, in the directory of the ledger.
const FILE: &str = "last-start.json";

/// The nodes on which a change takes effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    ThisNode,
    Cluster,
}

/// The settings last checked, and the result.
#[derive(Default)]
struct CheckedSettings {
    given: Option<Trial>,
    refused: BTreeMap<String, Option<String>>,
    keeps_hba: bool,
    keeps_ident: bool,
    /// Settings of `ALTER SYSTEM` that would prevent a start. They stay while the server runs, because the user may not be
    /// done.
    waits: BTreeSet<String>,
    /// The settings of the newest start, until the server is seen to run.
    begun: Option<Trial>,
    /// The complaint about a failed start, which is obsolete once the server runs.
    start_error: Option<String>,
    last: Option<LastStart>,
    /// Directories, such as those of sockets, that only included files configure; read before the first start.
    included: Option<BTreeMap<String, String>>,
}

/// The settings with which the server last ran.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct LastStart {
    parameters: BTreeMap<String, String>,
    hba: Option<Vec<String>>,
    ident: Option<Vec<String>>,
    /// Values with which it did not start, and why.
    #[serde(default)]
    failed: BTreeMap<String, (String, String)>,
    /// Settings of `ALTER SYSTEM` that were reset for that reason: one sentence each, until they are set again or a restart
    /// is requested.
    #[serde(default)]
    taken: BTreeMap<String, String>,
}

impl LastStart {
    fn is(&self, trial: &Trial) -> bool {
        (&self.parameters, &self.hba, &self.ident) == (&trial.parameters, &trial.hba, &trial.ident)
    }

    fn read(dir: &Path) -> Self {
        let bytes = std::fs::read(dir.join(FILE)).unwrap_or_default();
        // Without this file a refused parameter is left out instead of keeping its last value.
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn write(&self, dir: &Path) {
        if let Err(why) = write_durably(dir, &dir.join(FILE), self) {
            tracing::warn!("{}: {why}", dir.join(FILE).display());
        }
    }
}

/// Keeps settings from the local PostgreSQL that would prevent its start.
#[derive(Clone)]
pub(super) struct SettingsFilter {
    postgres: Postgres,
    guard: Guard,
    /// The directory of the ledger.
    dir: PathBuf,
    vetted: Arc<Mutex<CheckedSettings>>,
    /// The settings that PostgreSQL refuses and runs without, one sentence each.
    pub(super) complaints: watch::Sender<Vec<String>>,
    /// The members that `pg_hba.conf` must admit.
    pub(super) members: watch::Sender<Vec<MemberHosts>>,
}

impl SettingsFilter {
    /// Begins without any results; `dir` is the directory of the ledger.
    pub(super) fn new(postgres: Postgres, guard: Guard, dir: PathBuf) -> Self {
        Self {
            postgres,
            guard,
            dir,
            vetted: Arc::default(),
            complaints: watch::Sender::default(),
            members: watch::Sender::default(),
        }
    }

    /// The same results for a PostgreSQL with other settings.
    pub(super) fn renewed(&self, postgres: Postgres, dir: PathBuf) -> Self {
        Self {
            postgres,
            dir,
            ..self.clone()
        }
    }

    /// Whether a postmaster runs.
    fn runs(&self) -> bool {
        self.guard.watch().latest().postmaster.is_some()
    }

    /// Leaves out the settings that this PostgreSQL refuses, so that none can prevent its start.
    pub(super) async fn sound(&self, mut effective: Effective) -> Effective {
        let mut vetted = self.vetted.lock().await;
        let has_failed = !self.runs() && vetted.begun.take().is_some();
        let given = self.trial(&effective);
        let is_due = !vetted.waits.is_empty() && !self.runs();
        if has_failed || is_due || vetted.given.as_ref() != Some(&given) {
            self.look(&mut vetted, given.clone(), has_failed, effective.use_pg_rewind)
                .await;
        }
        effective.leave_out(&vetted.refused);
        effective.pg_hba = given.hba.filter(|_| !vetted.keeps_hba);
        if vetted.keeps_ident {
            effective.pg_ident = None;
        }
        effective
    }

    /// The settings that a server would read.
    fn trial(&self, effective: &Effective) -> Trial {
        let mut parameters = effective.parameters.clone();
        parameters.extend(effective.recovery.clone());
        parameters.extend(self.postgres.conf().altered());
        let members = self.members.latest();
        let hosts = || members.iter().flat_map(|member| &member.hosts);
        Trial {
            parameters,
            hba: effective
                .pg_hba
                .as_ref()
                .map(|lines| postgres::expand_members(lines, hosts())),
            ident: effective.pg_ident.clone(),
            ..Trial::default()
        }
    }

    /// Describes a required connection that the `pg_hba.conf` of `trial` would begin to reject.
    async fn lockout(
        &self,
        trial: &Trial,
        use_pg_rewind: bool,
        scope: Scope,
    ) -> Result<Option<String>, PostgresError> {
        let Some(lines) = trial.hba.clone() else {
            return Ok(None);
        };
        let mut members = self.members.latest();
        members
            .retain(|member| scope == Scope::Cluster || member.name.as_str() != self.postgres.setup().name);
        let change = HbaChange {
            lines,
            members,
            use_pg_rewind,
            ssl: trial.parameters.get("ssl").cloned(),
        };
        self.postgres.conf().lockout(change).await
    }

    async fn look(&self, vetted: &mut CheckedSettings, given: Trial, has_failed: bool, use_pg_rewind: bool) {
        let dir = &self.dir;
        let last = vetted.last.get_or_insert_with(|| LastStart::read(dir));
        let altered = self.postgres.conf().altered();
        last.taken.retain(|name, _| !altered.contains_key(name));
        let mut told: Vec<String> = last.taken.values().cloned().collect();
        let mut taken = BTreeMap::new();
        let mut refused = BTreeMap::new();
        if !has_failed && last.is(&given) {
            // Settings with which the server has run need no check.
            self.complaints.send_replace(told);
            *vetted = CheckedSettings {
                given: Some(given),
                begun: vetted.begun.take(),
                start_error: vetted.start_error.take(),
                last: vetted.last.take(),
                ..CheckedSettings::default()
            };
            return;
        }
        let mut trial = given.clone();
        trial.whole = has_failed;
        let (runs, mut waits) = (self.runs(), BTreeSet::new());
        let mut refuse = |one: &Refused, trial: &mut Trial, last: &LastStart| {
            let value = given.parameters.get(&one.name);
            let shown = |value: &String| config::shown_parameter(&one.name, value).to_owned();
            let why = match value.filter(|value| shown(value) != **value) {
                Some(value) => config::without_words_of(value, &one.why),
                None => one.why.clone(),
            };
            if let Some(value) = altered.get(&one.name).filter(|_| runs).map(shown) {
                trial.parameters.remove(&one.name);
                told.push(format!(
                    "{} = '{value}', set by ALTER SYSTEM, would prevent PostgreSQL from starting: {why}",
                    one.name
                ));
                waits.insert(one.name.clone());
                return;
            }
            let before = last
                .parameters
                .get(&one.name)
                .filter(|before| Some(*before) != value);
            let now = match before {
                Some(before) => {
                    trial.parameters.insert(one.name.clone(), before.clone());
                    format!("keeping the last working value {}", shown(before))
                }
                None => {
                    trial.parameters.remove(&one.name);
                    "ignoring the setting".to_owned()
                }
            };
            let line = match altered.get(&one.name).map(shown) {
                None => format!("postgresql.parameters.{}: {now}: {why}", one.name),
                Some(value) => format!(
                    "{} = '{value}', set by ALTER SYSTEM, was reverted; {now}: {why}",
                    one.name
                ),
            };
            if altered.contains_key(&one.name) {
                taken.insert(one.name.clone(), line.clone());
            }
            told.push(line);
            refused.insert(one.name.clone(), before.cloned());
        };
        match self.postgres.start_check().vet(&given.parameters).await {
            Ok(found) => found.iter().for_each(|one| refuse(one, &mut trial, last)),
            Err(why) => tracing::warn!("could not validate the parameters: {why}"),
        }
        for (name, (value, why)) in &last.failed {
            let (name, why) = (name.clone(), why.clone());
            if !has_failed && trial.parameters.get(&name) == Some(value) {
                refuse(&Refused { name, why }, &mut trial, last);
            }
        }
        let (mut keeps_hba, mut keeps_ident) = (false, false);
        match self
            .postgres
            .start_check()
            .objections(&trial, &last.parameters)
            .await
        {
            Ok(found) => {
                for one in &found.parameters {
                    refuse(one, &mut trial, last);
                }
                if has_failed {
                    let failed = found.parameters.into_iter().filter_map(|one| {
                        let value = given.parameters.get(&one.name)?.clone();
                        Some((one.name, (value, one.why)))
                    });
                    last.failed.extend(failed);
                }
                (keeps_hba, keeps_ident) = (found.hba.is_some(), found.ident.is_some());
                let theirs = given.hba.is_none() && keeps_hba;
                let good = self.postgres.conf().good_hba().filter(|_| theirs);
                for (key, why) in [("pg_hba", found.hba), ("pg_ident", found.ident)] {
                    let stays = match &good {
                        Some(good) if key == "pg_hba" => format!("using {} instead", good.display()),
                        _ => "keeping the previous file".to_owned(),
                    };
                    told.extend(why.map(|why| format!("postgresql.{key}: {stays}: {why}")));
                }
                if let Some(good) = good {
                    refused.insert("hba_file".to_owned(), Some(good.display().to_string()));
                }
            }
            Err(why) if has_failed => told.push(
                vetted
                    .start_error
                    .insert(format!("PostgreSQL cannot start: {why}"))
                    .clone(),
            ),
            // Without data there is nothing to try the settings on.
            Err(why) if self.postgres.data().has_control_file() => {
                tracing::warn!("could not test whether PostgreSQL starts with these settings: {why}")
            }
            Err(_) => {}
        }
        // Before the first start, the existing file is that of initdb, which may trust every local user.
        if !keeps_hba
            && (runs || !last.parameters.is_empty())
            && let Ok(Some(why)) = self
                .lockout(&trial, use_pg_rewind, Scope::ThisNode)
                .await
                .inspect_err(|why| tracing::warn!("could not check pg_hba.conf: {why}"))
        {
            keeps_hba = true;
            told.push(format!("postgresql.pg_hba: keeping the previous file: {why}"));
        }
        if has_failed || !taken.is_empty() {
            last.taken.extend(taken);
            last.write(dir);
        }
        let known = self.complaints.latest();
        for line in told.iter().filter(|line| !known.contains(line)) {
            tracing::error!("{line}");
        }
        self.complaints.send_replace(told);
        *vetted = CheckedSettings {
            given: Some(given),
            refused,
            keeps_hba,
            keeps_ident,
            waits,
            begun: vetted.begun.take(),
            start_error: vetted.start_error.take(),
            last: vetted.last.take(),
            included: None,
        };
    }

    /// Creates runtime directories that a reboot has removed, whichever file configures them. `own`: the parameters of the
    /// node file.
    pub(super) async fn make_run_dirs(
        &self,
        effective: &Effective,
        own: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        let mut vetted = self.vetted.lock().await;
        let (postgres, given) = (self.postgres.clone(), effective.parameters.clone());
        let own = own.clone();
        let known = vetted.included.take();
        let work = move || {
            let suppressed = postgres::RUN_DIRS
                .into_iter()
                .filter(|name| !given.contains_key(*name));
            // Not every version knows all of them. A directory that is missed here makes the start fail with its name.
            let read = |name: &str| Some((name.to_owned(), postgres.conf().value(name).ok()??));
            let included = known.unwrap_or_else(|| suppressed.filter_map(read).collect());
            let mut all = included.clone();
            all.extend(given);
            postgres.postmaster().make_run_dirs(&all, &own).map(|()| included)
        };
        let made = tokio::task::spawn_blocking(work).await;
        vetted.included = Some(made.map_err(Failure::transient)??);
        Ok(())
    }

    /// Records the settings with which a start begins.
    pub(super) async fn begins(&self, effective: &Effective) {
        let trial = self.trial(effective);
        self.vetted.lock().await.begun = Some(trial);
    }

    /// Records that the server runs, so that these are the settings to fall back to. Blocking.
    pub(super) fn came_up(&self) {
        let mut vetted = self.vetted.blocking_lock();
        let Some(begun) = vetted.begun.take() else {
            return;
        };
        self.complaints
            .send_modify(|all| all.retain(|line| Some(line) != vetted.start_error.as_ref()));
        if begun.hba.is_none()
            && !begun.parameters.contains_key("hba_file")
            && let Err(why) = self.postgres.conf().keep_good_hba()
        {
            tracing::warn!("{why}");
        }
        let dir = &self.dir;
        let mut last = vetted.last.take().unwrap_or_else(|| LastStart::read(dir));
        if !last.is(&begun) {
            let failed = last.failed.into_iter();
            last = LastStart {
                failed: failed
                    .filter(|(name, (value, _))| begun.parameters.get(name) != Some(value))
                    .collect(),
                parameters: begun.parameters,
                hba: begun.hba,
                ident: begun.ident,
                taken: last.taken,
            };
            last.write(dir);
        }
        vetted.last = Some(last);
    }

    /// Forgets all results, so that everything is checked again, including what failed before.
    pub(super) async fn forget_refused(&self) {
        let mut vetted = self.vetted.lock().await;
        let dir = &self.dir;
        vetted.given = None;
        let last = vetted.last.get_or_insert_with(|| LastStart::read(dir));
        last.failed.clear();
        last.taken.clear();
    }

    /// After a failed start: finds the settings that caused it, if any.
    pub(super) async fn find_refused(&self, effective: Effective) -> Option<String> {
        if self.runs() {
            return None;
        }
        self.vetted.lock().await.begun.as_ref()?;
        self.sound(effective).await;
        let told = self.complaints.latest().join("; ");
        (!told.is_empty()).then_some(told)
    }

    /// Why this PostgreSQL would refuse, or not start with, what differs between `before` and `after`; one sentence each. A
    /// check of parameters that fails is no reason: every node leaves out what its PostgreSQL refuses.
    pub(super) async fn refuses(
        &self,
        fresh: &BTreeMap<String, String>,
        (before, after): (&Effective, &Effective),
        scope: Scope,
    ) -> Vec<String> {
        let sentence = |one: &Refused| format!("postgresql.parameters.{}: {}", one.name, one.why);
        let unsure = |why: PostgresError| tracing::warn!("could not validate a configuration change: {why}");
        if !fresh.is_empty() {
            match self.postgres.start_check().vet(fresh).await {
                Ok(refused) if refused.is_empty() => {}
                Ok(refused) => return refused.iter().map(sentence).collect(),
                Err(why) => unsure(why),
            }
        }
        let (mut before, mut after) = (before.clone(), after.clone());
        // Settings that are refused already must not prevent the check of the others.
        let (mut refused, waits) = {
            let vetted = self.vetted.lock().await;
            (vetted.refused.clone(), vetted.waits.clone())
        };
        refused.retain(|name, _| before.parameters.get(name) == after.parameters.get(name));
        before.leave_out(&refused);
        after.leave_out(&refused);
        let (mut old, mut new) = (self.trial(&before), self.trial(&after));
        for trial in [&mut old, &mut new] {
            trial.parameters.retain(|name, _| !waits.contains(name));
        }
        if new == old {
            return Vec::new();
        }
        match self
            .postgres
            .start_check()
            .objections(&new, &old.parameters)
            .await
        {
            Ok(found) => {
                let hba = match found.hba {
                    None if new.hba != old.hba || new.parameters.get("ssl") != old.parameters.get("ssl") => self.lockout(&new, after.use_pg_rewind, scope).await.unwrap_or_else(|why| {
                        Some(format!("could not check that these rules admit the daemon and replication: {why}. Hint: try again"))
                    }),
                    invalid => invalid,
                };
                let files = [("pg_hba", hba), ("pg_ident", found.ident)];
                let files = files
                    .into_iter()
                    .filter_map(|(key, why)| Some(format!("postgresql.{key}: {}", why?)));
                found.parameters.iter().map(sentence).chain(files).collect()
            }
            Err(why) => {
                unsure(why);
                Vec::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_frozen() {
        matriarch_testing::assert_frozen::<LastStart>("last_start");
    }
}
