//! Rewinds and base backups, also interrupted ones: nothing that is half done starts.

use super::site::{Server, Site, timed, until};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::processes;
use matriarch_core::cluster::{CopyId, Revision, Timeline};
use matriarch_postgres::{CopyDir, DataDir, NodeFiles, Postgres, Probe};
use std::path::Path;

/// A primary that wrote on after its standby was promoted without it; it is down, the new one serves on timeline 3.
async fn diverged(site: &Site) -> (Server, Server) {
    diverged_by(site, &[]).await
}

/// The same where the old one did all this before it was lost.
async fn diverged_by(site: &Site, statements: &[&str]) -> (Server, Server) {
    let mut old = site.primary(0).await;
    old.sql("CREATE TABLE rows (i int); INSERT INTO rows SELECT generate_series(1, 1000)")
        .await;
    let mut new = site.standby(1, &old).await;
    let target = old.probed().await.location;
    new.until("it has replayed everything", 10, |probe| probe.replayed >= target)
        .await;
    new.kill();
    old.sql("UPDATE rows SET i = -i; INSERT INTO rows SELECT generate_series(5001, 6000)")
        .await;
    for statement in statements {
        old.sql(statement).await;
    }
    old.kill();
    new.start().await;
    new.postgres
        .wal()
        .reserve_timelines(Timeline(1), Timeline(3))
        .unwrap();
    new.session.promote().await.unwrap();
    new.until("it is promoted", 20, |probe| !probe.in_recovery).await;
    new.postgres.data().set_standby_signal(true).unwrap();
    new.session.checkpoint().await.unwrap();
    new.sql("INSERT INTO rows SELECT generate_series(2001, 2500)")
        .await;
    (old, new)
}

async fn assert_same_rows(left: &Server, right: &Server) {
    let target = left.probed().await.location;
    let has_caught_up = |probe: &Probe| probe.replayed >= target && probe.timeline == Some(Timeline(3));
    right.until("it has everything", 20, has_caught_up).await;
    let sum = "SELECT sum(i)::bigint * 1000000 + count(*) FROM rows";
    assert_eq!(left.number(sum).await, right.number(sum).await);
}

/// Nothing of that name can be started, not even by hand.
fn assert_nothing_starts(dir: &Path) {
    let pg_ctl = matriarch_chaos::plain::bin_dir().join("pg_ctl");
    let mut command = std::process::Command::new(pg_ctl);
    command
        .args(["-D", dir.to_str().unwrap(), "-t", "5", "-W", "start"])
        .current_dir("/");
    if let Some((uid, gid)) = matriarch_chaos::cluster::postgres_ids() {
        use std::os::unix::process::CommandExt;
        command.uid(uid.as_raw()).gid(gid.as_raw());
    }
    assert!(
        !command.output().unwrap().status.success(),
        "{} starts",
        dir.display()
    );
}

/// Runs `work` until `program` is observed running, then stops it there and abandons it.
async fn abandon<T: Send + 'static>(
    site: &Site,
    program: &str,
    work: impl Future<Output = T> + Send + 'static,
) {
    let mut task = tokio::spawn(work);
    let mut pid = None;
    until(program, 30, async || {
        assert!(!task.is_finished(), "{program} was not interrupted: it had ended");
        pid = processes::of(site.path())
            .iter()
            .find(|process| process.program() == program)
            .map(|found| found.pid);
        pid.is_some()
    })
    .await;
    processes::freeze(pid.unwrap());
    task.abort();
    let _ = (&mut task).await;
    until("its processes to end", 10, async || {
        processes::of(site.path()).iter().all(|p| p.program() != program)
    })
    .await;
}

#[tokio::test]
async fn a_diverged_primary_is_rewound_and_follows() {
    let site = Site::new();
    let (mut old, new) = diverged(&site).await;
    let (took, result) = timed(old.postgres.rewind(&new.endpoint(), &|_| ())).await;
    result.unwrap();
    println!("pg_rewind with crash recovery: {took:.0} ms");
    assert!(old.data_dir().join("standby.signal").exists());
    old.follow(&new).await;
    assert_same_rows(&new, &old).await;
}

/// WAL that the rewind removes is archived first, and missing WAL that it needs is restored from the archive.
#[tokio::test]
async fn a_rewind_archives_pending_wal_and_restores_missing_wal() {
    let site = Site::new();
    let archive = site.path().join("archive");
    std::fs::create_dir(&archive).unwrap();
    if let Some((uid, gid)) = matriarch_chaos::cluster::postgres_ids() {
        nix::unistd::chown(&archive, Some(uid), Some(gid)).unwrap();
    }
    let switch = "SELECT pg_switch_wal()";
    let more = "INSERT INTO rows VALUES (1)";
    let (mut old, new) = diverged_by(&site, &[switch, more, "CHECKPOINT", switch, more, "CHECKPOINT"]).await;
    let log = old.data_dir().join("pg_wal");
    let mut segments: Vec<String> = std::fs::read_dir(&log)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.len() == 24)
        .collect();
    segments.sort();
    // The last two lie behind the fork; the others, with the fork, the server has removed.
    let left = segments.split_off(segments.len() - 2);
    for name in &segments {
        std::fs::rename(log.join(name), archive.join(name)).unwrap();
    }
    let waiting = &left[0];
    std::fs::write(log.join(format!("archive_status/{waiting}.ready")), "").unwrap();
    old.postgres.rewind(&new.endpoint(), &|_| ()).await.unwrap_err();
    let mut conf = old.conf(None);
    let dir = archive.display();
    conf.parameters.insert("archive_mode".to_owned(), "on".to_owned());
    // Like pgBackRest, it needs the data directory under its configured name.
    let push = format!("cp {}/%p {dir}/%f", old.data_dir().display());
    conf.parameters.insert("archive_command".to_owned(), push);
    conf.recovery
        .insert("restore_command".to_owned(), format!("cp {dir}/%f %p"));
    old.postgres.conf().write(&conf).await.unwrap();
    old.postgres.rewind(&new.endpoint(), &|_| ()).await.unwrap();
    assert!(archive.join(waiting).exists(), "{waiting} was archived");
    old.follow(&new).await;
    assert_same_rows(&new, &old).await;
}

/// Rewinds a server whose oldest segment waits for the archiver, after `corrupt` has changed that file or its surroundings. Returns
/// whether the segment was archived.
async fn is_archived_before_a_rewind(corrupt: impl Fn(&Path)) -> bool {
    let site = Site::new();
    let archive = site.path().join("archive");
    std::fs::create_dir(&archive).unwrap();
    chown_to_postgres(&archive);
    let (old, new) = diverged(&site).await;
    let log = old.data_dir().join("pg_wal");
    let name = "000000010000000000000001";
    std::fs::write(log.join(format!("archive_status/{name}.ready")), "").unwrap();
    corrupt(&log.join(name));
    let mut conf = old.conf(None);
    conf.parameters.insert("archive_mode".to_owned(), "on".to_owned());
    // It succeeds also for the mark of the hold, which names no file.
    let push = format!("cp %p {}/%f; true", archive.display());
    conf.parameters.insert("archive_command".to_owned(), push);
    old.postgres.conf().write(&conf).await.unwrap();
    old.postgres.rewind(&new.endpoint(), &|_| ()).await.unwrap();
    archive.join(name).exists()
}

#[tokio::test]
async fn a_rewind_archives_no_damaged_segment_and_nothing_while_the_archiver_is_on_hold() {
    use std::os::unix::fs::FileExt;
    assert!(is_archived_before_a_rewind(|_| {}).await);
    let damage = |segment: &Path| {
        let file = std::fs::OpenOptions::new().write(true).open(segment).unwrap();
        file.write_all_at(&[0xa5; 64], 100_000).unwrap();
    };
    let hold = |segment: &Path| {
        std::fs::write(
            segment.with_file_name("archive_status/00000000.history.ready"),
            "",
        )
        .unwrap();
    };
    let archived = (
        is_archived_before_a_rewind(damage).await,
        is_archived_before_a_rewind(hold).await,
    );
    assert_eq!(archived, (false, false));
}

#[tokio::test]
async fn an_interrupted_rewind_leaves_no_startable_data_directory() {
    let site = Site::new();
    // Enough to read that pg_rewind is observed running.
    let much = "INSERT INTO rows SELECT generate_series(10001, 400000)";
    let (mut old, new) = diverged_by(&site, &[much]).await;
    let postgres = old.postgres.clone();
    let from = new.endpoint();
    abandon(&site, "pg_rewind", async move {
        postgres.rewind(&from, &|_| ()).await
    })
    .await;
    let dir = old.data_dir().to_owned();
    let inside = dir.with_file_name("data0.rewinding");
    assert!(!dir.exists() && inside.exists());
    until("the server that recovers to go with pg_rewind", 10, async || {
        processes::of(&inside).is_empty()
    })
    .await;
    assert_nothing_starts(&dir);
    std::assert_matches!(old.postgres.data().inspect().unwrap(), DataDir::Incomplete(_));
    let aside = old.postgres.old_data().move_aside().unwrap().unwrap();
    assert!(aside.exists() && !inside.exists());
    old.copy(&new).await.unwrap();
    assert!(old.data_dir().join("standby.signal").exists());
    old.postgres.old_data().discard_all().unwrap();
    assert!(!aside.exists());
    old.follow(&new).await;
    assert_same_rows(&new, &old).await;
}

#[tokio::test]
async fn a_rewind_that_changed_nothing_puts_the_data_back() {
    let site = Site::new();
    let (mut old, mut new) = diverged(&site).await;
    new.stop().await;
    let why = old
        .postgres
        .rewind(&new.endpoint(), &|_| ())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        why.contains("pg_rewind failed") && why.contains("Connection refused"),
        "{why}"
    );
    std::assert_matches!(old.postgres.data().inspect().unwrap(), DataDir::Present(_));
    new.start().await;
    assert!(
        new.probed().await.in_recovery,
        "the signal file makes a start by hand harmless"
    );
    new.postgres.data().set_standby_signal(false).unwrap();
    new.stop().await;
    new.start().await;
    old.postgres.rewind(&new.endpoint(), &|_| ()).await.unwrap();
    old.follow(&new).await;
    assert_same_rows(&new, &old).await;
}

#[tokio::test]
async fn an_interrupted_base_backup_is_retried_cleanly() {
    let site = Site::new();
    let primary = site.primary(0).await;
    primary
        .sql("CREATE TABLE rows AS SELECT i, repeat('x', 200) FROM generate_series(1, 50000) i")
        .await;
    let mut standby = site.server(1);
    // Slow enough to be observed running.
    let mut slow = standby.setup.clone();
    slow.basebackup_options = vec!["--max-rate=10M".to_owned()];
    let postgres = Postgres::new(slow).unwrap();
    let from = primary.endpoint();
    let (progress, _) = tokio::sync::watch::channel(None);
    abandon(&site, "pg_basebackup", async move {
        postgres.new_data().base_backup(&from, &[], progress).await
    })
    .await;
    let dir = standby.data_dir().to_owned();
    let half = dir.with_file_name("data1.matriarch-new");
    assert!(half.exists() && !dir.exists());
    assert_nothing_starts(&dir);
    assert_eq!(standby.postgres.data().inspect().unwrap(), DataDir::Absent);
    standby.copy(&primary).await.unwrap();
    assert!(!half.exists());
    standby.follow(&primary).await;
}

#[tokio::test]
async fn existing_data_is_moved_aside_and_kept_until_discarded() {
    let site = Site::new();
    let primary = site.primary(0).await;
    let server = site.server(1);
    server.postgres.new_data().initdb(&[]).await.unwrap();
    let why = server.copy(&primary).await.unwrap_err().to_string();
    assert!(why.contains("not empty"), "{why}");
    let first = server.postgres.old_data().move_aside().unwrap().unwrap();
    assert!(first.join("PG_VERSION").exists());
    assert_eq!(
        server.postgres.old_data().move_aside().unwrap(),
        Some(first),
        "pending WAL is reported again"
    );
    server.copy(&primary).await.unwrap();
    let second = server.postgres.old_data().move_aside().unwrap().unwrap();
    assert!(second.ends_with("data1.moved-2"));
}

fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Tablespaces, WAL on another disk, and a data directory that is a dangling link.
#[tokio::test]
async fn a_cluster_with_tablespaces_and_a_separate_wal_directory_is_reinitialized() {
    let site = Site::new();
    let place = |name: &str| {
        let dir = site.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        chown_to_postgres(&dir);
        dir
    };
    let fast = place("fast0");
    let mine = place("fast1");
    let disk = place("disk1");
    let wal = site.path().join("wal1");
    let mut primary = site.server(0);
    let waldir = format!("--waldir={}", site.path().join("wal0").display());
    primary.postgres.new_data().initdb(&[waldir]).await.unwrap();
    assert!(site.path().join("wal0/000000010000000000000001").exists());
    primary.configure(None).await;
    primary.start().await;
    let roles = primary.postgres.create_roles(&primary.session, true);
    roles.await.unwrap();
    let create = format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display());
    primary.sql(&create).await;
    primary
        .sql("CREATE TABLE rows TABLESPACE fast AS SELECT generate_series(1, 1000) AS i")
        .await;

    std::os::unix::fs::symlink(disk.join("pg"), site.path().join("data1")).unwrap();
    let mut standby = site.server(1);
    let why = standby.copy(&primary).await.unwrap_err().to_string();
    assert!(
        why.contains("is in use by the PostgreSQL server in") && why.contains("tablespace-mapping"),
        "{why}"
    );
    let usual = standby.setup.clone();
    standby.setup.basebackup_options = vec![
        format!("--tablespace-mapping={}={}", fast.display(), mine.display()),
        format!("--waldir={}", wal.display()),
    ];
    standby.postgres = standby.postgres.renewed(standby.setup.clone());
    standby.copy(&primary).await.unwrap();
    standby.follow(&primary).await;
    let count = "SELECT count(*) FROM rows";
    assert_eq!(standby.number(count).await, 1000);
    standby.kill();
    let logs = standby.data_dir().join("log");
    std::os::unix::fs::symlink(place("log1"), &logs).unwrap();

    // Another copy goes where the first one was, whatever an interrupted attempt has left there.
    standby.postgres = standby.postgres.renewed(usual);
    let node_files = NodeFiles::new(standby.postgres.clone(), site.path());
    node_files.save().unwrap();
    let aside = standby.postgres.old_data().move_aside().unwrap().unwrap();
    assert!(
        aside.join("pg_wal/archive_status").exists(),
        "it can still be started"
    );
    let (oid, _) = primary.tablespaces().remove(0);
    let half = disk.join("pg.matriarch-new");
    std::fs::create_dir_all(half.join("pg_tblspc")).unwrap();
    std::os::unix::fs::symlink(&mine, half.join(format!("pg_tblspc/{oid}"))).unwrap();
    for created in [half.join("pg_tblspc"), half] {
        chown_to_postgres(&created);
    }
    let major = standby.postgres.version().major;
    for left in &[
        format!("PG_{major}_1/5"),
        format!("hands_node_1.matriarch-new/PG_{major}_2/5"),
    ] {
        std::fs::create_dir_all(mine.join(left)).unwrap();
        for created in Path::new(left)
            .ancestors()
            .filter(|path| !path.as_os_str().is_empty())
        {
            chown_to_postgres(&mine.join(created));
        }
    }
    // Where there is no room for both, the old data goes first; the new one goes to the same places all the same.
    standby.postgres.old_data().remove_contents().unwrap();
    assert!(!aside.join("base").exists());
    standby.copy(&primary).await.unwrap();
    node_files.restore().unwrap();
    standby.postgres.old_data().discard_all().unwrap();
    standby.follow(&primary).await;
    assert_eq!(standby.number(count).await, 1000);
    assert_eq!(names(&mine), names(&fast));
    assert_eq!(names(&disk), ["pg"]);
    assert!(logs.is_symlink());
    assert!(names(&wal).iter().all(|name| !name.contains("node_1")));
    assert_eq!(standby.tablespaces(), [(oid, mine.display().to_string())]);
    assert_eq!(primary.number(count).await, 1000);

    // The leader of a standby cluster does not know the tablespaces of its source.
    standby.kill();
    standby.postgres = standby.postgres.renewed(standby.setup.clone());
    standby.postgres.old_data().move_aside().unwrap();
    standby
        .postgres
        .new_data()
        .base_backup(&primary.endpoint(), &[], tokio::sync::watch::channel(None).0)
        .await
        .unwrap();
    standby.follow(&primary).await;
    assert_eq!(standby.number(count).await, 1000);
}

/// Calls `step` until it succeeds. Each call is stopped by a directory that is in the way of the next rename into `dir`.
fn interrupt_every_rename(dir: &Path, step: impl Fn() -> bool) {
    let names = ["base", "global", "pg_multixact", "pg_wal", "pg_xact"];
    for name in names {
        std::fs::create_dir_all(dir.join(name).join("obstacle")).unwrap();
    }
    for name in names {
        assert!(!step(), "{name} was not moved");
        std::fs::remove_dir_all(dir.join(name)).unwrap();
    }
    assert!(step());
}

#[tokio::test]
async fn an_exchange_for_a_restore_can_be_interrupted_anywhere() {
    let site = Site::new();
    let mut server = site.primary(0).await;
    let space = site.path().join("space");
    let data = server.data_dir().to_owned();
    std::fs::create_dir(&space).unwrap();
    chown_to_postgres(&space);
    server
        .sql(&format!("CREATE TABLESPACE far LOCATION '{}'", space.display()))
        .await;
    server
        .sql("CREATE TABLE rows TABLESPACE far AS SELECT generate_series(1, 1000) AS i")
        .await;
    server.kill();
    let [first, second, third] =
        CopyId::all(Revision(1)).map(|id| CopyDir::for_production(&server.postgres, id));
    first.borrow().unwrap();
    std::assert_matches!(server.postgres.data().inspect(), Ok(DataDir::Incomplete(_)));

    // The second half of an exchange, and then the first half of the next.
    second.borrow().unwrap();
    interrupt_every_rename(&data, || {
        assert!(!data.join("PG_VERSION").exists());
        first.install(&second, Timeline(1)).is_ok()
    });
    let stand_in = first.path().join("data/PG_VERSION");
    std::fs::copy(data.join("PG_VERSION"), &stand_in).unwrap();
    let kept = third.path().join("data");
    std::fs::create_dir_all(&kept).unwrap();
    [kept.parent().unwrap(), &kept]
        .into_iter()
        .for_each(chown_to_postgres);
    interrupt_every_rename(&kept, || {
        first.install(&third, Timeline(1)).is_ok() || third.is_kept().unwrap()
    });
    second.remove().unwrap();
    third.install(&second, Timeline(1)).unwrap();
    assert!(third.install(&second, Timeline(2)).is_err());

    [first, second, third]
        .iter()
        .for_each(|copy| copy.remove().unwrap());
    assert_eq!(std::fs::read_dir(&space).unwrap().count(), 1);
    server.start().await;
    server.until("it runs", 20, |_| true).await;
    assert_eq!(server.number("SELECT count(*) FROM rows").await, 1000);
}

/// PostgreSQL does not require its configuration files, or their names, to be UTF-8.
#[tokio::test]
async fn the_operators_files_keep_their_bytes() {
    use std::os::unix::ffi::OsStrExt;
    const SETTING: &[u8] = b"# caf\xe9\nlog_line_prefix = 'b\xfccher '\n";
    const RULES: &[u8] = b"# J\xfcrgen\nlocal all all trust\n";
    let name = std::ffi::OsStr::from_bytes(b"caf\xe9.conf");
    let site = Site::new();
    let mut setup = site.setup(0);
    setup.config_dir = site.path().join("etc");
    let (data, config) = (setup.data_dir.clone(), setup.config_dir.clone());
    let postgres = Postgres::new(setup).unwrap();
    postgres.new_data().initdb(&[]).await.unwrap();
    let mut conf = site.server(0).conf(None);
    conf.hba = None;
    postgres.conf().write(&conf).await.unwrap();
    // Otherwise they are preferred to the backups.
    for made_by_initdb in ["postgresql.conf", "pg_hba.conf"] {
        std::fs::remove_file(data.join(made_by_initdb)).unwrap();
    }
    let base = [SETTING, b"include_dir 'conf.d'\n"].concat();
    std::fs::create_dir(config.join("conf.d")).unwrap();
    let included = config.join("conf.d").join(name);
    std::fs::write(&included, SETTING).unwrap();
    std::fs::write(data.join(name), SETTING).unwrap();
    std::fs::write(config.join("postgresql.base.conf"), &base).unwrap();
    std::fs::write(config.join("pg_hba.conf"), RULES).unwrap();
    let auto = data.join("postgresql.auto.conf");
    std::fs::write(&auto, [b"primary_conninfo = 'x'\n", SETTING].concat()).unwrap();
    let assert_has = |path: &Path, expected: &[u8]| {
        let found = std::fs::read(path).unwrap_or_default();
        assert_eq!(
            found.escape_ascii().to_string(),
            expected.escape_ascii().to_string(),
            "{}",
            path.display()
        );
    };

    postgres.conf().append_hba(&["# more".to_owned()]).unwrap();
    let rules = [RULES, b"# more\n"].concat();
    postgres.conf().save_valid_hba().unwrap();
    postgres.conf().write(&conf).await.unwrap();
    assert_has(&auto, SETTING);
    assert_has(&config.join("pg_hba.conf.good"), &rules);

    // A new standby has only the backups in the data directory.
    std::fs::remove_dir_all(&config).unwrap();
    conf.hba = Some(vec!["local all all trust".to_owned()]);
    postgres.conf().write(&conf).await.unwrap();
    assert_has(&config.join("postgresql.base.conf"), &base);
    assert_has(&included, SETTING);
    assert_has(&config.join("pg_hba.conf.orig"), &rules);

    let target = site.server(1);
    target.postgres.new_data().initdb(&[]).await.unwrap();
    let files = matriarch_postgres::OperatorFiles(postgres);
    files.lend(&target.postgres).unwrap();
    assert_has(
        &target.data_dir().join("postgresql.auto.conf"),
        b"log_line_prefix = 'b\xfccher '\n",
    );
    files.hand_over(&target.postgres, false).unwrap();
    assert_has(&target.data_dir().join("postgresql.auto.conf"), SETTING);
    assert_has(&target.data_dir().join("postgresql.base.conf"), &base);
    assert_has(&target.data_dir().join(name), SETTING);
}
