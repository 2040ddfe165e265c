//! Keeps settings from PostgreSQL that would prevent its start, or lock out the daemon or replication.
//!
//! ```text
//!  settings -> effective -> checked by the server's own program -> tried in a start without relations -> written
//!                                    \-> refused: the last working value stays; `list`, `explain` and the log report it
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
use std::net::{IpAddr, Ipv4Addr};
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
    /// Settings of `ALTER SYSTEM` that were reset for that reason: one message each, until they are set again or a restart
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
    checked: Arc<Mutex<CheckedSettings>>,
    /// The settings that PostgreSQL refuses and runs without, one message each.
    pub(super) rejections: watch::Sender<Vec<String>>,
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
            checked: Arc::default(),
            rejections: watch::Sender::default(),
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
    pub(super) async fn accepted(&self, mut effective: Effective) -> Effective {
        let mut checked = self.checked.lock().await;
        let has_failed = !self.runs() && checked.begun.take().is_some();
        let given = self.trial(&effective);
        let is_due = !checked.waits.is_empty() && !self.runs();
        if has_failed || is_due || checked.given.as_ref() != Some(&given) {
            self.check(&mut checked, given.clone(), has_failed, effective.use_pg_rewind)
                .await;
        }
        effective.leave_out(&checked.refused);
        effective.pg_hba = if checked.keeps_hba { None } else { given.hba };
        if checked.keeps_ident {
            effective.pg_ident = None;
        }
        effective
    }

    /// Tests a start beside the running server, and changes nothing. The inner result has the parameters that a start would revert and
    /// that are not reported yet, or why the server would not start even then.
    ///
    /// # Errors
    /// The test could not be made.
    pub(super) async fn try_restart(
        &self,
        mut effective: Effective,
        own: BTreeMap<String, String>,
    ) -> Result<Result<Vec<String>, Failure>, Failure> {
        let (last, reported) = {
            let checked = self.checked.lock().await;
            effective.leave_out(&checked.refused);
            if checked.keeps_hba {
                effective.pg_hba = None;
            }
            (checked.last.clone().unwrap_or_default(), checked.waits.clone())
        };
        let filter = self.clone();
        let prepare = move || {
            let trial = filter.trial(&effective);
            let dirs = filter
                .postgres
                .postmaster()
                .check_run_dirs(&trial.parameters, &own);
            (trial, dirs)
        };
        let (trial, dirs) = tokio::task::spawn_blocking(prepare)
            .await
            .map_err(Failure::transient)?;
        let tried = self
            .postgres
            .start_check()
            .restart(&trial, &last.parameters)
            .await;
        match tried.and_then(|refused| dirs.map(|()| refused)) {
            Ok(refused) => Ok(Ok(refused
                .into_iter()
                .map(|it| it.name)
                .filter(|name| !reported.contains(name))
                .collect())),
            Err(PostgresError::Program { why, .. } | PostgresError::Misconfigured(why)) => {
                Ok(Err(Failure::Permanent(why)))
            }
            Err(why) => Err(Failure::Transient(format!(
                "could not test a start of PostgreSQL: {why}"
            ))),
        }
    }

    /// The settings that a server would read.
    fn trial(&self, effective: &Effective) -> Trial {
        let mut parameters = effective.parameters.clone();
        parameters.extend(effective.recovery.clone());
        parameters.extend(self.postgres.conf().altered());
        let members = self.members.latest();
        let hosts = || members.iter().flat_map(|member| &member.hosts);
        // A connection to any address of 127.0.0.0/8 comes from 127.0.0.1.
        let source = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) if ip.is_loopback() => Ipv4Addr::LOCALHOST.into(),
            other => *other,
        };
        let addresses = members
            .iter()
            .flat_map(|member| &member.addresses)
            .map(source)
            .collect();
        Trial {
            parameters,
            hba: effective
                .pg_hba
                .as_ref()
                .map(|lines| postgres::expand_members(lines, hosts(), &addresses)),
            ident: effective.pg_ident.clone(),
            with_state: true,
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

    async fn check(
        &self,
        checked: &mut CheckedSettings,
        given: Trial,
        has_failed: bool,
        use_pg_rewind: bool,
    ) {
        let dir = &self.dir;
        let last = checked.last.get_or_insert_with(|| LastStart::read(dir));
        let altered = self.postgres.conf().altered();
        last.taken.retain(|name, _| !altered.contains_key(name));
        let mut messages: Vec<String> = last.taken.values().cloned().collect();
        let mut taken = BTreeMap::new();
        let mut refused = BTreeMap::new();
        if !has_failed && last.is(&given) {
            // Settings with which the server has run need no check.
            self.rejections.send_replace(messages);
            *checked = CheckedSettings {
                given: Some(given),
                begun: checked.begun.take(),
                start_error: checked.start_error.take(),
                last: checked.last.take(),
                ..CheckedSettings::default()
            };
            return;
        }
        let mut trial = given.clone();
        trial.whole = has_failed;
        let runs = self.runs();
        let mut waits = BTreeSet::new();
        let mut refuse = |rejected: &Refused, trial: &mut Trial, last: &LastStart| {
            let value = given.parameters.get(&rejected.name);
            let shown = |value: &String| config::shown_parameter(&rejected.name, value).to_owned();
            let why = match value.filter(|value| shown(value) != **value) {
                Some(value) => config::without_words_of(value, &rejected.why),
                None => rejected.why.clone(),
            };
            if runs && let Some(value) = altered.get(&rejected.name).map(shown) {
                trial.parameters.remove(&rejected.name);
                messages.push(format!(
                    "{} = '{value}', set by ALTER SYSTEM, would prevent PostgreSQL from starting: {why}",
                    rejected.name
                ));
                waits.insert(rejected.name.clone());
                return;
            }
            let before = last
                .parameters
                .get(&rejected.name)
                .filter(|before| Some(*before) != value);
            let now = match before {
                Some(before) => {
                    trial.parameters.insert(rejected.name.clone(), before.clone());
                    format!("keeping the last working value {}", shown(before))
                }
                None => {
                    trial.parameters.remove(&rejected.name);
                    "ignoring the setting".to_owned()
                }
            };
            let line = match altered.get(&rejected.name).map(shown) {
                None => format!("postgresql.parameters.{}: {now}: {why}", rejected.name),
                Some(value) => format!(
                    "{} = '{value}', set by ALTER SYSTEM, was reverted; {now}: {why}",
                    rejected.name
                ),
            };
            if altered.contains_key(&rejected.name) {
                taken.insert(rejected.name.clone(), line.clone());
            }
            messages.push(line);
            refused.insert(rejected.name.clone(), before.cloned());
        };
        match self.postgres.start_check().validate(&given.parameters).await {
            Ok(found) => found
                .iter()
                .for_each(|rejected| refuse(rejected, &mut trial, last)),
            Err(why) => tracing::warn!("could not validate the parameters: {why}"),
        }
        for (name, (value, why)) in &last.failed {
            let name = name.clone();
            let why = why.clone();
            if !has_failed && trial.parameters.get(&name) == Some(value) {
                refuse(&Refused { name, why }, &mut trial, last);
            }
        }
        let mut keeps_hba = false;
        let mut keeps_ident = false;
        match self
            .postgres
            .start_check()
            .objections(&trial, &last.parameters)
            .await
        {
            Ok(found) => {
                for rejected in &found.parameters {
                    refuse(rejected, &mut trial, last);
                }
                if has_failed {
                    let failed = found.parameters.into_iter().filter_map(|rejected| {
                        let value = given.parameters.get(&rejected.name)?.clone();
                        Some((rejected.name, (value, rejected.why)))
                    });
                    last.failed.extend(failed);
                }
                keeps_hba = found.hba.is_some();
                keeps_ident = found.ident.is_some();
                let theirs = given.hba.is_none() && keeps_hba;
                let fallback = if theirs {
                    self.postgres.conf().last_valid_hba()
                } else {
                    None
                };
                for (key, why) in [("pg_hba", found.hba), ("pg_ident", found.ident)] {
                    let stays = match &fallback {
                        Some(fallback) if key == "pg_hba" => format!("using {} instead", fallback.display()),
                        _ => "keeping the previous file".to_owned(),
                    };
                    messages.extend(why.map(|why| format!("postgresql.{key}: {stays}: {why}")));
                }
                if let Some(fallback) = fallback {
                    refused.insert("hba_file".to_owned(), Some(fallback.display().to_string()));
                }
            }
            Err(why) if has_failed => messages.push(
                checked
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
            messages.push(format!("postgresql.pg_hba: keeping the previous file: {why}"));
        }
        if has_failed || !taken.is_empty() {
            last.taken.extend(taken);
            last.write(dir);
        }
        let known = self.rejections.latest();
        for line in messages.iter().filter(|line| !known.contains(line)) {
            tracing::error!("{line}");
        }
        self.rejections.send_replace(messages);
        *checked = CheckedSettings {
            given: Some(given),
            refused,
            keeps_hba,
            keeps_ident,
            waits,
            begun: checked.begun.take(),
            start_error: checked.start_error.take(),
            last: checked.last.take(),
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
        let mut checked = self.checked.lock().await;
        let postgres = self.postgres.clone();
        let given = effective.parameters.clone();
        let own = own.clone();
        let known = checked.included.take();
        let work = move || {
            let suppressed = postgres::RUN_DIRS
                .into_iter()
                .filter(|name| !given.contains_key(*name));
            // Not every version knows all of them. A directory that is missed here makes the start fail with its name.
            let read = |name: &str| Some((name.to_owned(), postgres.conf().value(name).ok()??));
            let included = known.unwrap_or_else(|| suppressed.filter_map(read).collect());
            let mut all = included.clone();
            all.extend(given);
            all.extend(postgres.conf().altered());
            postgres.postmaster().make_run_dirs(&all, &own).map(|()| included)
        };
        let made = tokio::task::spawn_blocking(work).await;
        checked.included = Some(made.map_err(Failure::transient)??);
        Ok(())
    }

    /// Records the settings with which a start begins.
    pub(super) async fn record_start(&self, effective: &Effective) {
        let trial = self.trial(effective);
        self.checked.lock().await.begun = Some(trial);
    }

    /// Records that the server runs, so that these are the settings to fall back to. Blocking.
    pub(super) fn record_running(&self) {
        let mut checked = self.checked.blocking_lock();
        let Some(begun) = checked.begun.take() else {
            return;
        };
        self.rejections
            .send_modify(|all| all.retain(|line| Some(line) != checked.start_error.as_ref()));
        if begun.hba.is_none()
            && !begun.parameters.contains_key("hba_file")
            && let Err(why) = self.postgres.conf().save_valid_hba()
        {
            tracing::warn!("{why}");
        }
        let dir = &self.dir;
        let mut last = checked.last.take().unwrap_or_else(|| LastStart::read(dir));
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
        checked.last = Some(last);
    }

    /// Forgets all results, so that everything is checked again, including what failed before.
    pub(super) async fn forget_refused(&self) {
        let mut checked = self.checked.lock().await;
        let dir = &self.dir;
        checked.given = None;
        let last = checked.last.get_or_insert_with(|| LastStart::read(dir));
        last.failed.clear();
        last.taken.clear();
    }

    /// After a failed start: finds the settings that caused it, if any.
    pub(super) async fn find_refused(&self, effective: Effective) -> Option<String> {
        if self.runs() {
            return None;
        }
        self.checked.lock().await.begun.as_ref()?;
        self.accepted(effective).await;
        let messages = self.rejections.latest().join("; ");
        (!messages.is_empty()).then_some(messages)
    }

    /// Why this PostgreSQL would refuse, or not start with, what differs between `before` and `after`; one message each. A
    /// check of parameters that fails is no reason: every node leaves out what its PostgreSQL refuses.
    pub(super) async fn refuses(
        &self,
        fresh: &BTreeMap<String, String>,
        before: &Effective,
        after: &Effective,
        scope: Scope,
    ) -> Vec<String> {
        let describe =
            |rejected: &Refused| format!("postgresql.parameters.{}: {}", rejected.name, rejected.why);
        let log_failure =
            |why: PostgresError| tracing::warn!("could not validate a configuration change: {why}");
        if !fresh.is_empty() {
            match self.postgres.start_check().validate(fresh).await {
                Ok(refused) if refused.is_empty() => {}
                Ok(refused) => return refused.iter().map(describe).collect(),
                Err(why) => log_failure(why),
            }
        }
        let mut before = before.clone();
        let mut after = after.clone();
        // Settings that are refused already must not prevent the check of the others.
        let (mut refused, waits) = {
            let checked = self.checked.lock().await;
            (checked.refused.clone(), checked.waits.clone())
        };
        refused.retain(|name, _| before.parameters.get(name) == after.parameters.get(name));
        before.leave_out(&refused);
        after.leave_out(&refused);
        let mut old = self.trial(&before);
        let mut new = self.trial(&after);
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
                    None if new.hba != old.hba || new.parameters.get("ssl") != old.parameters.get("ssl") => {
                        let lockout = self.lockout(&new, after.use_pg_rewind, scope).await;
                        lockout.unwrap_or_else(|why| {
                            Some(format!(
                                "could not check that these rules admit the daemon and replication: {why}. \
                                 Hint: try again"
                            ))
                        })
                    }
                    invalid => invalid,
                };
                let files = [("pg_hba", hba), ("pg_ident", found.ident)];
                let files = files
                    .into_iter()
                    .filter_map(|(key, why)| Some(format!("postgresql.{key}: {}", why?)));
                found.parameters.iter().map(describe).chain(files).collect()
            }
            Err(why) => {
                log_failure(why);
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
