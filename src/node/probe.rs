//! Probes the local PostgreSQL by SQL, at every interval and on request, without delaying the node loop.
//!
//! A server that starts or stops is not probed before `postmaster.pid` shows that it accepts connections: each attempt
//! would write a line to its log.
//!
//! A probe that takes longer than a second continues: on a saturated CPU, one that was restarted every second would
//! never be answered, and the server would count as hung.

use matriarch_base::clock;
use matriarch_core::backoff::Backoff;
use matriarch_core::cluster::{Lsn, Moment, Settings, Timeline};
use matriarch_core::node::Probed;
use matriarch_guard::GuardState;
use matriarch_postgres::{Postgres, PostgresError, Probe, ServerStatus, Session, retain_memory};
use matriarch_watch::{Awaited, Latest};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Interval of checks while a server starts: clients wait for its first answer. If it accepts connections but answers
/// nothing, the interval doubles.
const STARTING: Backoff = Backoff::new(20, 1_000);
/// Time after which an answer is late.
const LATE: Duration = Duration::from_secs(1);
/// Time after which a probe is given up and repeated.
const LOST: Duration = Duration::from_secs(30);
/// Interval of checks how far back the server's WAL reaches, ms.
const OLDEST_EVERY_MS: u64 = 5_000;
/// Interval of checks which segment a server that is not consistent yet waits for, ms.
const RECOVERY_EVERY_MS: u64 = 3_000;
/// Time from a start until a server that accepts no connections is probed by its files, ms.
const UNOPENED_AFTER_MS: u64 = 1_000;
/// Time from the first answer to the first renewal of the spare connections, and the interval of further ones, ms.
const FIRST_LOGIN_MS: u64 = 2_000;
const LOGIN_INTERVAL_MS: u64 = 30_000;
/// How long the shared memory of a stopped server is kept, unless another one starts; longer than a change of primary takes.
const FREE_MEMORY_AFTER: Duration = Duration::from_secs(2);

/// Reads from the server's files what a probe lacks: the beginning of its newest timeline, and of its oldest WAL. A disk
/// may hang while the server answers, so nothing waits for this.
#[derive(Default)]
struct Files {
    timeline: Option<Timeline>,
    oldest_at: Moment,
    reading: Option<JoinHandle<()>>,
}

impl Files {
    /// Starts to read what an answer makes worth reading; the result is added to the published one.
    fn refresh(
        &mut self,
        postgres: &Postgres,
        probe: &Probe,
        publish: &Arc<watch::Sender<Probed>>,
        now: Moment,
    ) {
        let is_reading = self
            .reading
            .as_ref()
            .is_some_and(|reading| !reading.is_finished());
        self.timeline = self.timeline.max(probe.timeline);
        // The history file of a timeline may arrive after its first record.
        let read = publish.latest().fork.map(|fork| fork.timeline);
        let unread = self
            .timeline
            .filter(|newest| *newest > Timeline(1) && read != Some(*newest));
        let is_due = now.since(self.oldest_at) >= OLDEST_EVERY_MS;
        if is_reading || (unread.is_none() && !is_due) {
            return;
        }
        if is_due {
            self.oldest_at = now;
        }
        let wal = postgres.wal();
        let publish = publish.clone();
        let pid = publish.latest().postmaster;
        self.reading = Some(tokio::task::spawn_blocking(move || {
            let fork = unread.and_then(|newest| wal.fork_of(newest));
            let oldest = if is_due { wal.oldest() } else { None };
            publish.send_if_modified(|probed| {
                let is_this = probed.postmaster == pid;
                if is_this {
                    probed.fork = fork.or(probed.fork);
                    probed.oldest = oldest.or(probed.oldest);
                }
                is_this && fork.is_some()
            });
        }));
    }
}

/// The timeline of a standby that follows through the archive, if that is later than the one that it shows.
async fn restored_timeline(postgres: &Postgres, probe: &Probe) -> Option<Timeline> {
    if !probe.restores || probe.wal_receiver.is_some() {
        return None;
    }
    let (known, replayed) = probe.timeline.zip(probe.replayed)?;
    let wal = postgres.wal();
    let reading = tokio::task::spawn_blocking(move || wal.restored_timeline(known, replayed));
    tokio::time::timeout(LATE, reading).await.ok()?.ok()?.ok()?
}

/// Updates [`Probed::awaited_wal`]. Each retry first reads an earlier segment again if a record spans both.
async fn watch_recovery(
    postgres: &Postgres,
    before: Option<(Lsn, Moment)>,
    now: Moment,
) -> Option<(Lsn, Moment)> {
    let postgres = postgres.clone();
    let reading = tokio::task::spawn_blocking(move || postgres.recovery_segment());
    let (segment, is_awaited) = tokio::time::timeout(LATE, reading).await.ok()?.ok()??;
    before
        .filter(|(known, _)| segment < *known || (segment == *known && is_awaited))
        .or(is_awaited.then_some((segment, now)))
}

/// Probes the postmaster that `postmaster` names, until its sender is dropped.
pub async fn run(
    postgres: Postgres,
    session: Session,
    mut postmaster: watch::Receiver<Option<i32>>,
    mut poke: watch::Receiver<u64>,
    settings: watch::Receiver<Arc<Settings>>,
    publish: Arc<watch::Sender<Probed>>,
) {
    let mut asked_at = Moment(0);
    let mut pause_ms = STARTING.first_ms;
    let mut login_at = Moment(0);
    let mut recovery_at = Moment(0);
    let mut unopened_at = Moment(0);
    let mut asking = None;
    let mut files = Files::default();
    loop {
        let pid = postmaster.latest_and_update();
        let before = publish.latest();
        let same = before.postmaster == pid;
        let Some(running) = pid else {
            if !same {
                publish.send_replace(Probed::default());
            }
            if postmaster.changed().await.is_err() {
                return;
            }
            continue;
        };
        let status = postgres.postmaster().status(running).await;
        let now = clock::now();
        if !same {
            asked_at = now;
            login_at = now.plus(FIRST_LOGIN_MS);
            recovery_at = now.plus(RECOVERY_EVERY_MS);
            unopened_at = now.plus(UNOPENED_AFTER_MS);
            asking = None;
            files = Files::default();
        }
        let answers = same && before.probe.is_some() && before.failing_since.is_none();
        let mut answer = if answers || asking.is_some() || ServerStatus::invites(status, now.since(asked_at))
        {
            let asked = asking.get_or_insert_with(|| {
                asked_at = now;
                Box::pin(ask(session.clone()))
            });
            match tokio::time::timeout(LATE, asked.as_mut()).await {
                Ok(answer) => {
                    asking = None;
                    pause_ms = STARTING.next_ms(pause_ms);
                    answer.inspect_err(|why| tracing::debug!("probe: {why}")).ok()
                }
                Err(_) => None,
            }
        } else {
            pause_ms = STARTING.first_ms;
            None
        };
        if let Some(probe) = &mut answer
            && settings.latest().standby_cluster.is_some()
        {
            probe.timeline = restored_timeline(&postgres, probe).await.or(probe.timeline);
        }
        let mut awaited_wal = if same && before.probe.is_none() {
            before.awaited_wal
        } else {
            None
        };
        if answer.is_none() && status == Some(ServerStatus::Starting) && now >= recovery_at {
            recovery_at = now.plus(RECOVERY_EVERY_MS);
            awaited_wal = watch_recovery(&postgres, awaited_wal, now).await;
        }
        let is_unopened = answer.is_none() && status == Some(ServerStatus::Starting);
        let mut unopened = if same { before.unopened.clone() } else { None };
        if is_unopened && now >= unopened_at {
            unopened_at = now.plus(settings.latest().report_interval_ms);
            let near = unopened.and_then(|probe| probe.received);
            let found = tokio::time::timeout(LOST, postgres.probe_unopened(running, near)).await;
            unopened = found.ok().and_then(Result::ok).flatten().map(Arc::new);
        }
        let next = match answer {
            Some(probe) => Probed {
                postmaster: pid,
                probe: Some(Arc::new(probe)),
                status,
                at: clock::now(),
                asked_at,
                ..Probed::default()
            },
            None => Probed {
                asked_at,
                awaited_wal,
                unopened,
                ..before.unanswered(pid, status, clock::now())
            },
        };
        let answered = next.failing_since.is_none();
        if answered {
            pause_ms = STARTING.first_ms;
        }
        if answered && now >= login_at {
            login_at = now.plus(LOGIN_INTERVAL_MS);
            let session = session.clone();
            // It has a timeout, and nothing waits for it.
            tokio::spawn(async move { session.connections.renew_spares().await });
        }
        let answer = match &next.probe {
            Some(probe) if answered => Some(probe.clone()),
            _ => next.unopened.clone(),
        };
        publish.send_modify(|probed| {
            let known = std::mem::replace(probed, next);
            if known.postmaster == probed.postmaster {
                probed.fork = known.fork;
                probed.oldest = known.oldest;
            }
        });
        if let Some(probe) = answer {
            files.refresh(&postgres, &probe, &publish, clock::now());
        }
        if asking.is_some() {
            continue;
        }
        let wait = if answered {
            let taken_ms = clock::now().since(asked_at);
            Duration::from_millis(settings.latest().report_interval_ms.saturating_sub(taken_ms))
        } else {
            Duration::from_millis(pause_ms)
        };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            changed = postmaster.changed() => if changed.is_err() { return },
            changed = poke.changed() => if changed.is_err() { return },
        }
    }
}

/// Sends a probe. If its answer is late, sends another one on a second connection, because a connection may hang although
/// the server does not.
async fn ask(session: Session) -> Result<Probe, PostgresError> {
    let mut first = pin!(session.probe_within(LOST));
    if let Ok(answer) = tokio::time::timeout(LATE, first.as_mut()).await {
        return answer;
    }
    tokio::select! {
        answer = first => answer,
        answer = session.probe_within(LOST) => answer,
    }
}

/// Keeps the shared memory of each postmaster until shortly after all its processes have exited, and then frees it: see [`retain_memory`].
pub async fn free_memory_late(mut probed: watch::Receiver<Probed>, mut guard: watch::Receiver<GuardState>) {
    let mut last = None;
    while probed
        .when(|probed| probed.probe.is_some() && probed.postmaster != last)
        .await
        .is_ok()
    {
        last = probed.latest().postmaster;
        let memory = tokio::task::spawn_blocking(move || last.and_then(retain_memory)).await;
        let _ = guard
            .when(|guard| guard.postmaster != last && (guard.clean || guard.postmaster.is_some()))
            .await;
        // Otherwise a program that is being started to read the end of the WAL could inherit the last reference, and would have to free it.
        let restarted = guard.when(|guard| guard.postmaster.is_some());
        let _ = tokio::time::timeout(FREE_MEMORY_AFTER, restarted).await;
        // The runtime's threads have real-time priority, and would take a CPU from whatever continues on this machine.
        let _ = std::thread::Builder::new().spawn(move || {
            matriarch_base::sys::be_nice(19);
            drop(memory);
        });
    }
}
