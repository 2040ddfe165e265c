//! The guard on real PostgreSQL: whatever dies or stops, nothing of a primary outlives its deadline.

mod fixture;
mod margin;

use fixture::{Fixture, comm, cpu_ms, eventually, kill, memory_kb, postgres_user, run, until, with_retries};
use matriarch_base::clock;
use matriarch_chaos::node::matriarch_binary;
use matriarch_chaos::processes;
use matriarch_core::cluster::{Epoch, Moment};
use matriarch_core::decide::lease::ENDLESS_MS;
use matriarch_guard::{Exit, Guard, GuardError, GuardState, Signal, StartSpec};
use matriarch_watch::Latest;
use nix::unistd::geteuid;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio_postgres::Client;

/// Whether this process may protect itself from the OOM killer.
fn may_protect() -> bool {
    Command::new("sh")
        .args(["-c", "echo -1000 > /proc/self/oom_score_adj"])
        .stderr(std::process::Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

#[tokio::test]
async fn postgresql_starts_as_its_user_and_stops_clean() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    assert!(guard.watch().latest().clean);
    let (pid, client) = fixture.start(&guard).await;
    let state = guard.watch().latest();
    assert_eq!((state.postmaster, state.clean), (Some(pid), false));

    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap();
    let environment = String::from_utf8_lossy(&environment).into_owned();
    assert!(environment.contains("MATRIARCH_TEST=given"));
    let own = |file| std::fs::read_to_string(format!("/proc/self/{file}")).unwrap();
    let its = |file| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    assert_eq!(its("oom_score_adj"), own("oom_score_adj"));
    // The guard is protected from the OOM killer wherever that is permitted.
    let guard_pid = guard.pid().unwrap();
    let score = std::fs::read_to_string(format!("/proc/{guard_pid}/oom_score_adj")).unwrap();
    assert_eq!(score.trim() == "-1000", may_protect(), "{score}");
    let status = its("status");
    let line = |key| {
        status
            .lines()
            .find(|line: &&str| line.starts_with(key))
            .unwrap()
            .to_owned()
    };
    let uid = postgres_user().map_or(geteuid().as_raw(), |(uid, _)| uid);
    assert_eq!(line("Uid:").split_whitespace().nth(1).unwrap(), uid.to_string());
    // Since PostgreSQL 16, the postmaster itself blocks SIGURG, which it reads from a signalfd.
    let blocked = u64::from_str_radix(line("SigBlk:").split_whitespace().nth(1).unwrap(), 16).unwrap();
    assert_eq!(blocked & !(1 << (libc::SIGURG - 1)), 0);
    assert!(
        its("sched")
            .lines()
            .any(|line| line.starts_with("policy") && line.ends_with(" 0"))
    );

    assert!(
        matches!(guard.start(fixture.spec()).await, Err(GuardError::Refused(_))),
        "one at a time"
    );
    assert!(
        matches!(guard.clone().quit().await, Err(GuardError::Refused(_))),
        "it has something to keep"
    );
    drop(client);
    guard.signal(Signal::SIGINT).await.unwrap();
    let state = until(&guard, "a clean exit", |state| state.exits == 1 && state.clean).await;
    assert_eq!((state.postmaster, state.last_exit), (None, Some(Exit::Code(0))));
    assert_eq!(state.failures, 0);
    std::assert_matches!(guard.signal(Signal::SIGINT).await, Err(GuardError::Refused(_)));

    let guard_pid = guard.pid().unwrap();
    guard.quit().await.unwrap();
    eventually("the guard has gone", || comm(guard_pid) != "matriarch-guard").await;
    assert!(!fixture.raft.path().join("guard.sock").exists());
}

#[tokio::test]
async fn oom_protection_covers_the_postmaster_but_not_the_backends() {
    if !may_protect() {
        matriarch_chaos::skipped!("oom_score_adj cannot be lowered here");
        return;
    }
    let fixture = Fixture::new();
    let wrapper = fixture.raft.path().join("protected");
    let program = matriarch_binary();
    let script = format!(
        "#!/bin/sh\necho -500 > /proc/self/oom_score_adj\nexec '{}' \"$@\"\n",
        program.display()
    );
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    let guard = fixture.attach_as(wrapper).await;
    let (pid, client) = fixture.start(&guard).await;
    let score = |pid: i32| {
        let text = std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
        text.trim().parse::<i32>().unwrap()
    };
    let backend: i32 = client
        .query_one("select pg_backend_pid()", &[])
        .await
        .unwrap()
        .get(0);
    assert_eq!((score(pid), score(backend)), (-500, 0));
}

#[tokio::test]
async fn an_exec_failure_is_reported_as_an_error_and_not_as_an_exit() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let program = PathBuf::from("/nowhere/postgres");
    let missing = guard
        .start(StartSpec {
            program,
            ..fixture.spec()
        })
        .await;
    let Err(GuardError::Refused(why)) = missing else {
        panic!("{missing:?}")
    };
    assert_eq!(
        why,
        "/nowhere/postgres could not be executed: No such file or directory"
    );
    let state = until(&guard, "clean again", |state| state.clean).await;
    assert_eq!((state.exits, state.postmaster), (0, None));
    let (_, client) = fixture.start(&guard).await;
    client.query_one("select 1", &[]).await.unwrap();
}

#[tokio::test]
async fn orphans_of_a_killed_postmaster_never_block_a_start() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let mut times = Vec::new();
    for round in 1..=10 {
        let (pid, _client) = fixture.start(&guard).await;
        let orphan = fixture.busy_backend().await;
        let all = fixture.pids();
        assert!(
            all.contains(&pid) && all.contains(&orphan) && all.len() > 4,
            "{all:?}"
        );
        let killed = clock::boot_ns();
        kill(pid, Signal::SIGKILL);
        let state = until(&guard, "an exit", |state| state.exits == round).await;
        let known = clock::boot_ns();
        assert_eq!((state.last_exit, state.failures), (Some(Exit::Signal(9)), round));
        until(&guard, "all gone", |state| state.exits == round && state.clean).await;
        times.push((
            (known - killed) / 1_000_000,
            (clock::boot_ns() - killed) / 1_000_000,
        ));
        assert_eq!(fixture.pids(), Vec::<i32>::new());
    }
    println!("postmaster killed: (exit known, all reaped) after ms: {times:?}");
}

#[tokio::test]
async fn the_logging_collector_writes_the_final_messages() {
    with_retries(async || last_words_written().await).await;
}

async fn last_words_written() -> Result<(), String> {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let mut spec = fixture.spec();
    spec.args
        .extend(["-c", "logging_collector=on", "-c", "log_filename=all.log"].map(str::to_owned));
    let pid = guard.start(spec).await.unwrap();
    fixture.client().await;
    let orphan = fixture.busy_backend().await;
    let killed = clock::now();
    guard.signal(Signal::SIGQUIT).await.unwrap();
    until(&guard, "a clean exit", |state| state.exits == 1 && state.clean).await;
    println!(
        "SIGQUIT with a log collector: all reaped after {} ms",
        clock::now().since(killed)
    );
    let log = std::fs::read_to_string(fixture.data().join("log/all.log")).unwrap();
    assert_ne!(
        (comm(pid).as_str(), comm(orphan).as_str()),
        ("postgres", "postgres")
    );
    assert_eq!(fixture.pids(), Vec::<i32>::new());
    log.ends_with("database system is shut down\n")
        .then_some(())
        .ok_or_else(|| format!("the log lacks the final message:\n{log}"))
}

/// Commits as fast as it can; the moment of the last acknowledgement.
async fn writer(client: Client) -> Arc<AtomicU64> {
    client
        .batch_execute("create table if not exists written (n bigserial)")
        .await
        .unwrap();
    let last = Arc::new(AtomicU64::new(0));
    let seen = last.clone();
    tokio::spawn(async move {
        while client
            .execute("insert into written default values", &[])
            .await
            .is_ok()
        {
            seen.store(clock::boot_ns(), Ordering::SeqCst);
        }
    });
    last
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_is_fenced_by_the_deadline_if_the_lease_is_not_renewed() {
    with_retries(async || renewed_and_fenced().await).await;
}

async fn renewed_and_fenced() -> Result<(), String> {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let (pid, client) = fixture.start(&guard).await;
    let busy = fixture.busy_backend().await;
    let writes = writer(client).await;
    let started = clock::now();
    let mut deadline = Moment(0);
    while clock::now().since(started) < 3000 {
        deadline = clock::now().plus(2000);
        guard
            .arm(Epoch(7), deadline)
            .map_err(|why| format!("not renewed: {why}"))?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let state = guard.watch().latest();
    if (state.postmaster, state.fencing) != (Some(pid), false) {
        return Err(format!("renewing does not keep it alive: {state:?}"));
    }

    let state = until(&guard, "fenced", |state| {
        state.fenced == Some(Epoch(7)) && state.clean
    })
    .await;
    let notified = clock::boot_ns() / 1000;
    let last = writes.load(Ordering::SeqCst) / 1000;
    if last <= (deadline.0 - 1000) * 1000 {
        return Err(format!("the last row {last} us, long before {deadline:?}"));
    }
    assert!(
        last < deadline.0 * 1000,
        "an acknowledgement at {last} us, after {deadline:?}"
    );
    assert_eq!((state.postmaster, state.armed, state.exits), (None, None, 1));
    assert_eq!(fixture.pids(), Vec::<i32>::new());
    assert_ne!(comm(busy), "postgres");
    std::assert_matches!(
        guard.arm(Epoch(7), deadline.plus(60_000)),
        Err(GuardError::Fenced(Epoch(7)))
    );
    let quit_at = (deadline.0 - 300) * 1000;
    println!(
        "fence: last acknowledgement {} us, all reaped and notified {} us after deadline - 300 ms",
        last.saturating_sub(quit_at),
        notified.saturating_sub(quit_at)
    );

    guard.arm(Epoch(8), clock::now().plus(60_000)).unwrap();
    let (_, client) = fixture.start(&guard).await;
    client
        .query_one("select count(*) from written", &[])
        .await
        .unwrap();
    Ok(())
}

/// Waits for the fence of epoch 1. A process that is found after the deadline violates the guarantee. A late notification alone
/// proves nothing, because this program may have been delayed.
async fn await_fence(fixture: &Fixture, guard: &Guard, deadline: Moment) -> GuardState {
    let fenced = || until(guard, "fenced", |state| state.fenced == Some(Epoch(1)));
    let left = Duration::from_millis(deadline.since(clock::now()));
    if let Ok(state) = tokio::time::timeout(left, fenced()).await {
        return state;
    }
    assert_eq!(
        fixture.pids(),
        Vec::<i32>::new(),
        "processes outlived the deadline"
    );
    fenced().await
}

#[tokio::test]
async fn stopped_processes_are_killed_in_time() {
    with_retries(async || stopped_and_fenced().await).await;
}

async fn stopped_and_fenced() -> Result<(), String> {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let (pid, client) = fixture.start(&guard).await;
    let stopped = fixture.busy_backend().await;
    drop(client);
    let deadline = clock::now().plus(1000);
    guard.arm(Epoch(1), deadline).unwrap();
    kill(stopped, Signal::SIGSTOP);
    kill(pid, Signal::SIGSTOP);
    await_fence(&fixture, &guard, deadline).await;
    let notified = clock::now();
    assert_eq!(fixture.pids(), Vec::<i32>::new());
    println!(
        "fence of stopped processes: all reaped and notified {} ms before the deadline",
        deadline.since(notified)
    );
    (notified < deadline)
        .then_some(())
        .ok_or_else(|| format!("notified {} ms late", notified.since(deadline)))
}

#[tokio::test]
async fn a_restarted_daemon_reattaches_and_postgresql_is_fenced_without_a_daemon() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let guard_pid = guard.pid();
    let (pid, client) = fixture.start(&guard).await;
    let deadline = clock::now().plus(60_000);
    guard.arm(Epoch(2), deadline).unwrap();
    until(&guard, "armed", |state| state.armed == Some((Epoch(2), deadline))).await;
    drop(guard);

    let guard = fixture.attach().await;
    let state = guard.watch().latest();
    assert_eq!((guard.pid(), state.postmaster), (guard_pid, Some(pid)));
    assert_eq!((state.armed, state.exits), (Some((Epoch(2), deadline)), 0));
    client.query_one("select 1", &[]).await.unwrap();
    assert!(
        matches!(guard.arm(Epoch(1), deadline), Err(GuardError::Refused(_))),
        "epoch 1 is over"
    );

    guard.disarm();
    until(&guard, "disarmed", |state| state.armed.is_none()).await;
    guard.arm(Epoch(3), clock::now().plus(3_000)).unwrap();
    // A busy machine may see no more than the fence.
    until(&guard, "armed again", |state| {
        state.armed.is_some() || state.fenced == Some(Epoch(3))
    })
    .await;
    drop(guard);
    eventually("fenced without a daemon", || fixture.pids().is_empty()).await;
    let guard = fixture.attach().await;
    assert_eq!(guard.watch().latest().fenced, Some(Epoch(3)));
}

#[tokio::test]
async fn postgresql_exits_with_its_guard_and_starts_under_a_new_guard() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let (_, client) = fixture.start(&guard).await;
    let orphan = fixture.busy_backend().await;
    let guard_pid = guard.pid().unwrap();
    kill(guard_pid, Signal::SIGKILL);
    until(&guard, "the loss", |state| !state.connected).await;
    let state = until(&guard, "another guard", |state| state.connected).await;
    let next = guard.pid().unwrap();
    fixture.guards.lock().unwrap().push(next);
    assert_ne!(next, guard_pid);
    assert_eq!((state.postmaster, state.exits), (None, 1));
    assert_eq!(state.last_exit, Some(Exit::GuardDied));
    std::assert_matches!(guard.heartbeat(), 1..);

    guard.kill_all().await.unwrap();
    assert!(guard.watch().latest().clean);
    assert_eq!(fixture.pids(), Vec::<i32>::new());
    assert_ne!(comm(orphan), "postgres");
    drop(client);
    let (_, client) = fixture.start(&guard).await;
    client.query_one("select 1", &[]).await.unwrap();
}

/// An operator's program in the data directory.
struct Bystander(Child);

impl Bystander {
    fn in_dir(dir: &Path) -> Self {
        Self(Command::new("sleep").arg("600").current_dir(dir).spawn().unwrap())
    }

    fn lives(&mut self) -> bool {
        self.0.try_wait().unwrap().is_none()
    }
}

impl Drop for Bystander {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn an_operators_program_in_the_data_directory_survives() {
    let fixture = Fixture::new();
    let mut operator = Bystander::in_dir(&fixture.data());
    let guard = fixture.attach().await;
    fixture.start(&guard).await;
    guard.kill_all().await.unwrap();
    fixture.start(&guard).await;
    guard.arm(Epoch(1), clock::now().plus(400)).unwrap();
    until(&guard, "fenced", |state| {
        state.fenced == Some(Epoch(1)) && state.clean
    })
    .await;
    assert!(operator.lives());
}

#[tokio::test]
async fn an_externally_started_postgresql_is_also_fenced() {
    with_retries(async || found_and_fenced().await).await;
}

async fn found_and_fenced() -> Result<(), String> {
    let fixture = Fixture::new();
    let spec = fixture.spec();
    let mut command = Command::new(&spec.program);
    command.args(&spec.args).current_dir(fixture.data());
    if let Some((uid, gid)) = spec.user {
        command.uid(uid).gid(gid);
    }
    let mut postmaster = command.spawn().unwrap();
    let client = fixture.client().await;
    client.query_one("select 1", &[]).await.unwrap();
    let guard = fixture.attach().await;
    assert!(!guard.watch().latest().clean);
    let deadline = clock::now().plus(800);
    guard.arm(Epoch(1), deadline).unwrap();
    let state = await_fence(&fixture, &guard, deadline).await;
    let notified = clock::now();
    assert!(state.clean);
    postmaster.wait().unwrap();
    assert_eq!(fixture.pids(), Vec::<i32>::new());
    (notified < deadline)
        .then_some(())
        .ok_or_else(|| format!("notified {} ms late", notified.since(deadline)))
}

#[tokio::test]
async fn a_guard_whose_directory_was_wiped_stops_postgresql_and_exits() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let guard_pid = guard.pid().unwrap();
    fixture.start(&guard).await;
    for entry in std::fs::read_dir(fixture.raft.path()).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    drop(guard);
    let next = fixture.attach().await;
    assert_ne!(next.pid(), Some(guard_pid));
    eventually("the old guard has gone", || comm(guard_pid) != "matriarch-guard").await;
    fixture.start(&next).await;
}

/// A pause, in which another program takes the server over: neither a directory that is removed nor the postmaster's end
/// concerns the guard any more.
#[tokio::test]
async fn the_guard_does_not_stop_a_released_postgresql() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let guard_pid = guard.pid().unwrap();
    let (_, client) = fixture.start(&guard).await;
    guard.arm(Epoch(1), clock::now().plus(600_000)).unwrap();
    let refused = guard.release().await;
    std::assert_matches!(refused, Err(GuardError::Refused(_)));
    guard.arm(Epoch(1), clock::now().plus(ENDLESS_MS)).unwrap();
    guard.release().await.unwrap();
    drop(guard);
    for entry in std::fs::read_dir(fixture.raft.path()).unwrap() {
        std::fs::remove_file(entry.unwrap().path()).unwrap();
    }
    // It scans once a second.
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    client.query_one("select 1", &[]).await.unwrap();

    let data = fixture.data().display().to_string();
    let home = fixture.home.path().display();
    let options = format!("-c listen_addresses= -c unix_socket_directories={home}");
    run("pg_ctl", &["-D", &data, "-w", "-m", "fast", "stop"]);
    run(
        "pg_ctl",
        &["-D", &data, "-w", "-l", "/dev/null", "-o", &options, "start"],
    );
    let client = fixture.client().await;
    eventually("the guard has gone", || comm(guard_pid) != "matriarch-guard").await;
    client.query_one("select 1", &[]).await.unwrap();
}

#[tokio::test]
async fn the_guard_is_small_and_idle_and_shows_its_heartbeat() {
    let fixture = Fixture::new();
    let guard = fixture.attach().await;
    let (_, _client) = fixture.start(&guard).await;
    guard.arm(Epoch(1), clock::now().plus(3000)).unwrap();
    let guard_pid = guard.pid().unwrap();
    let beats = guard.heartbeat();
    let cpu = cpu_ms(guard_pid);
    let since = clock::now();
    eventually("ten turns", || guard.heartbeat() >= beats + 10).await;
    let wall = clock::now().since(since);
    let used = cpu_ms(guard_pid) - cpu;
    println!("guard while armed: {used:.2} ms of CPU time in {wall} ms");
    assert!(used < 20.0, "{used} ms in {wall} ms");

    processes::freeze(guard_pid);
    let stopped = guard.heartbeat();
    // Several turns long.
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert_eq!(guard.heartbeat(), stopped, "a stopped guard shows no heartbeat");
    kill(guard_pid, Signal::SIGCONT);

    until(&guard, "fenced", |state| state.fenced == Some(Epoch(1))).await;
    let anonymous = fixture::allocated_kb(guard_pid);
    println!(
        "guard: heap and stacks {anonymous} kB, locked {} kB",
        memory_kb(guard_pid, "VmLck:")
    );
    assert!(anonymous <= 1024, "{anonymous} kB");
}
