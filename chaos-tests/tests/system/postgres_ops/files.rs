//! Finding binaries, inspecting data directories and writing configuration files, before any server runs.

use super::site::Site;
use matriarch_base::clock::boot_ns;
use matriarch_chaos::{cluster::postgres_ids, plain};
use matriarch_postgres::{DataDir, Postgres, PostgresError, ServerConf};
use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The value that the server reads for a parameter from its files.
fn effective_value(dir: &Path, name: &str) -> String {
    let text = plain::run("postgres", &["-D", dir.to_str().unwrap(), "-C", name]);
    text.strip_suffix('\n').unwrap_or(&text).to_owned()
}

/// A database superuser can create links in the data directory.
#[tokio::test]
async fn root_does_not_follow_symlinks_in_the_data_directory() {
    if !nix::unistd::geteuid().is_root() {
        matriarch_chaos::skipped!("needs root");
        return;
    }
    let site = Site::new();
    let server = site.server(0);
    server.postgres.new_data().initdb(&[]).await.unwrap();
    let secrets = tempfile::tempdir().unwrap();
    let secret = secrets.path().join("shadow");
    std::fs::write(&secret, "root:hunter2").unwrap();
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o600)).unwrap();
    let dir = server.data_dir();
    std::fs::remove_file(dir.join("pg_ident.conf")).unwrap();
    std::os::unix::fs::symlink(&secret, dir.join("pg_ident.conf")).unwrap();
    let _ = server.postgres.conf().write(&server.conf(None)).await;
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        let copied = std::fs::read(entry.path()).is_ok_and(|bytes| bytes.ends_with(b"hunter2"));
        let is_link = entry.file_name() == "pg_ident.conf";
        assert!(is_link || !copied, "{} holds the secret", entry.path().display());
    }
}

#[tokio::test]
async fn settings_survive_the_quoting() {
    let site = Site::new();
    let server = site.server(0);
    server.postgres.new_data().initdb(&[]).await.unwrap();
    let dir = server.data_dir();
    // As ALTER SYSTEM or pg_basebackup -R would leave it.
    let auto = dir.join("postgresql.auto.conf");
    std::fs::write(
        &auto,
        "work_mem = '5MB'\nprimary_conninfo = 'host=elsewhere'\nrestore_command='x'\n",
    )
    .unwrap();
    let nasty = [
        ("log_line_prefix", "it's \\ '' \\n %m # \"no comment\" = é "),
        (
            "archive_command",
            "test ! -f '/a b/%f' && cp \"%p\" \\\\server\\%f # x\ntrue",
        ),
        ("my_extension.setting", "'; DROP TABLE x; --"),
        ("search_path", "\"$user\", public"),
    ];
    let mut conf = server.conf(None);
    conf.parameters
        .extend(nasty.map(|(name, value)| (name.to_owned(), value.to_owned())));
    assert!(server.postgres.conf().write(&conf).await.unwrap());
    for (name, value) in nasty {
        assert_eq!(effective_value(dir, name), value, "{name}");
    }
    assert_eq!(
        effective_value(dir, "work_mem"),
        "5120",
        "what ALTER SYSTEM set otherwise stays"
    );
    assert_eq!(effective_value(dir, "primary_conninfo"), "");
    assert_eq!(effective_value(dir, "restore_command"), "");
    assert_eq!(effective_value(dir, "wal_retrieve_retry_interval"), "100");
    assert!(
        std::fs::read_to_string(dir.join("postgresql.conf"))
            .unwrap()
            .contains("include 'postgresql.base.conf'")
    );
    assert!(
        !server.postgres.conf().write(&conf).await.unwrap(),
        "nothing changed"
    );
    let owner = std::fs::metadata(dir).unwrap().uid();
    for file in [
        "postgresql.conf",
        "postgresql.base.conf",
        "pg_hba.conf",
        "matriarch.json",
    ] {
        assert_eq!(std::fs::metadata(dir.join(file)).unwrap().uid(), owner, "{file}");
    }
}

#[tokio::test]
async fn a_parameter_name_that_would_inject_configuration_is_refused() {
    let site = Site::new();
    let server = site.server(0);
    server.postgres.new_data().initdb(&[]).await.unwrap();
    let before = std::fs::read_to_string(server.data_dir().join("postgresql.conf")).unwrap();
    let parameters = BTreeMap::from([("a = 'b'\nc".to_owned(), "x".to_owned())]);
    let conf = ServerConf {
        parameters,
        ..ServerConf::default()
    };
    std::assert_matches!(
        server.postgres.conf().write(&conf).await,
        Err(PostgresError::Misconfigured(_))
    );
    assert_eq!(
        std::fs::read_to_string(server.data_dir().join("postgresql.conf")).unwrap(),
        before
    );
}

#[test]
fn bin_dir_must_contain_all_required_binaries() {
    let site = Site::new();
    let postgres = Postgres::new(site.setup(0)).unwrap();
    let dir = postgres
        .postmaster()
        .start_spec(&[])
        .program
        .parent()
        .unwrap()
        .to_owned();
    for program in ["initdb", "pg_ctl", "pg_basebackup", "pg_rewind", "pg_controldata"] {
        assert!(dir.join(program).is_file(), "{program} in {}", dir.display());
    }
    let incomplete = site.path().join("bin");
    std::fs::create_dir(&incomplete).unwrap();
    std::os::unix::fs::symlink(dir.join("postgres"), incomplete.join("postgres")).unwrap();
    let mut setup = site.setup(0);
    setup.bin_dir = Some(incomplete);
    let why = Postgres::new(setup).err().unwrap().to_string();
    assert!(
        why.contains("postgresql.bin_dir") && why.contains("initdb"),
        "{why}"
    );
}

#[tokio::test]
async fn an_untested_version_must_pass_the_self_test() {
    let site = Site::new();
    let real = matriarch_chaos::plain::bin_dir();
    // Each case puts a shell command in front of one program.
    let cases = [
        ("", "", None),
        (
            "pg_controldata",
            r#"printf '\0\0' | dd of="$2"/pg_wal/000000010000000000000001 conv=notrunc status=none"#,
            Some("the format of its WAL is not understood"),
        ),
        (
            "pg_controldata",
            r#"[ ! -e "$2"/pg_wal/00000005.history ] || printf '1\t0/1000028\tx\n' >"$2"/pg_wal/00000005.history"#,
            Some("which was read as the end of its WAL"),
        ),
        (
            "postgres",
            r#"rm "$3"/pg_wal/*.history"#,
            Some("timeline 2 instead of the reserved timeline 5"),
        ),
    ];
    for (case, (changed, change, expected)) in cases.into_iter().enumerate() {
        let dir = site.path().join(format!("bin{case}"));
        std::fs::create_dir(&dir).unwrap();
        for program in matriarch_postgres::PROGRAMS {
            // The data directory has its real version only while the server runs.
            let run = match program {
                "initdb" => r#""$real" "$@" && echo 25 >"$2/PG_VERSION""#,
                "postgres" => r#"cp "$3/base/1/PG_VERSION" "$3" && "$real" "$@" && echo 25 >"$3/PG_VERSION""#,
                _ => r#"exec "$real" "$@""#,
            };
            let script = format!(
                "#!/bin/sh\nreal={}\n[ \"$1\" != --version ] || exec echo 'postgres (PostgreSQL) 25.0'\n{}\n{run}\n",
                real.join(program).display(),
                if program == changed { change } else { "" }
            );
            std::fs::write(dir.join(program), script).unwrap();
            std::fs::set_permissions(
                dir.join(program),
                std::os::unix::fs::PermissionsExt::from_mode(0o755),
            )
            .unwrap();
        }
        let mut setup = site.setup(0);
        setup.bin_dir = Some(dir);
        match (Postgres::new(setup).unwrap().self_test().await, expected) {
            (Ok(()), None) => {}
            (Err(why), Some(expected)) if why.to_string().contains(expected) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn binaries_run_as_the_data_directory_owner() {
    let Some((uid, gid)) = postgres_ids() else {
        matriarch_chaos::skipped!("needs root");
        return;
    };
    let site = Site::new();
    let postgres = Postgres::new(site.setup(0)).unwrap();
    let owner = Some((uid.as_raw(), gid.as_raw()));
    assert_eq!(
        postgres.postmaster().start_spec(&[]).user,
        owner,
        "absent: the owner of the directory above"
    );
    let mut setup = site.setup(0);
    std::fs::create_dir(&setup.data_dir).unwrap();
    let empty = Postgres::new(setup.clone()).unwrap();
    let why = empty.data().check_owner().unwrap_err().to_string();
    assert!(why.contains("is owned by root"), "{why}");
    std::fs::write(setup.data_dir.join("PG_VERSION"), "15").unwrap();
    let why = Postgres::new(setup.clone()).err().unwrap().to_string();
    assert!(why.contains("is owned by root"), "{why}");
    setup.data_dir = "/matriarch-absent/data".into();
    assert_eq!(
        Postgres::new(setup).unwrap().postmaster().start_spec(&[]).user,
        owner,
        "nothing above: user postgres"
    );
}

#[tokio::test]
async fn inspect_classifies_the_data_directory() {
    let site = Site::new();
    let server = site.server(0);
    let postgres = &server.postgres;
    let dir = server.data_dir();
    assert_eq!(postgres.data().inspect().unwrap(), DataDir::Absent);
    std::fs::create_dir(dir).unwrap();
    matriarch_chaos::cluster::chown_to_postgres(dir);
    assert_eq!(postgres.data().inspect().unwrap(), DataDir::Empty);
    std::fs::write(dir.join("thesis.txt"), "").unwrap();
    std::assert_matches!(postgres.data().inspect().unwrap(), DataDir::NotOurs(_));
    std::fs::remove_dir_all(dir).unwrap();
    let id = postgres.new_data().initdb(&[]).await.unwrap();
    let DataDir::Present(control) = postgres.data().inspect().unwrap() else {
        panic!("a whole one")
    };
    assert_eq!((control.system_id, control.state.as_str()), (id, "shut down"));
    std::fs::remove_file(dir.join("global/pg_control")).unwrap();
    std::assert_matches!(postgres.data().inspect().unwrap(), DataDir::Incomplete(_));
    std::fs::write(dir.join("PG_VERSION"), "9.6\n").unwrap();
    std::assert_matches!(postgres.data().inspect().unwrap(), DataDir::NotOurs(_));
}

#[tokio::test]
async fn files_are_created_with_the_data_directory_owner_atomically() {
    let site = Site::new();
    let server = site.server(0);
    server.postgres.new_data().initdb(&[]).await.unwrap();
    let owner = std::fs::metadata(server.data_dir()).unwrap().uid();
    let path = server.data_dir().join("standby.signal");
    let done = AtomicBool::new(false);
    let seen = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                if let Ok(meta) = std::fs::metadata(&path) {
                    assert_eq!(meta.uid(), owner);
                    seen.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        // It has to be looked at while it comes and goes, and a busy machine may let the watcher wait.
        let mut rounds = 0;
        let end = boot_ns() + 20_000_000_000;
        while rounds < 200 || (seen.load(Ordering::Relaxed) == 0 && boot_ns() < end) {
            server.postgres.data().set_standby_signal(true).unwrap();
            server.postgres.data().set_standby_signal(false).unwrap();
            rounds += 1;
        }
        done.store(true, Ordering::Relaxed);
        watcher.join().unwrap();
    });
    assert!(seen.load(Ordering::Relaxed) > 0, "it was never seen");
}

#[tokio::test]
async fn parameters_are_validated_by_the_server_binary() {
    let site = Site::new();
    let postgres = site.server(0).postgres;
    let given = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    };
    let good = [
        ("work_mem", "5MB"),
        ("timezone", "UTC"),
        ("log_line_prefix", "%m no colon"),
        ("lc_messages", "C"),
        ("log_min_messages", "panic"),
        ("search_path", "\"$user\", public"),
        ("my_extension.setting", "it's"),
        ("restore_command", "cp /a/%f %p"),
    ];
    assert_eq!(postgres.start_check().validate(&given(&good)).await.unwrap(), []);
    let bad = [
        ("a b", "1"),
        ("autovacuum", "maybe"),
        ("max_connections", "-3"),
        ("timezone", "Mars"),
        ("wal_level", "low"),
        ("work_mem", "banana"),
        ("wrok_mem", "4MB"),
    ];
    let refused = postgres
        .start_check()
        .validate(&given(&[&good[2..], &bad[..]].concat()))
        .await
        .unwrap();
    let names: Vec<&str> = refused.iter().map(|one| one.name.as_str()).collect();
    assert_eq!(names, bad.map(|(name, _)| name));
    assert!(
        refused[4].why.ends_with("minimal, replica, logical"),
        "{refused:?}"
    );
}
