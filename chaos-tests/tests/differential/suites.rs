//! The test suites of two drivers and of PostgreSQL, run directly, through a pool that changes the server connection after every
//! transaction, and through PgBouncer. `differences.txt` must explain every test whose outcome the pool changes.

use super::{POSTGRES_PORT, Server};
use matriarch_chaos::companions::start_pgbouncer;
use matriarch_chaos::lone_proxy::pooling;
use matriarch_chaos::plain;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// PgBouncer changes the connection after every transaction too. The limit ends waits for locks that another connection holds.
const ROUND_ROBIN: &str =
    "pool_mode = transaction\nserver_round_robin = 1\nmin_pool_size = 4\nquery_timeout = 10";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Route {
    Direct,
    Pooled,
    PgBouncer,
}

/// Where the output of a suite is kept if the comparison fails.
fn output(suite: &str) -> PathBuf {
    std::env::temp_dir().join(format!("suite-{suite}-{}", std::process::id()))
}

/// Runs a suite on a new server, and returns the outcome of each test by name.
fn run(suite: &str, route: Route) -> BTreeMap<String, String> {
    let (server, mut options) = (Server::start(), pooling(20));
    options["pool"]["always_releases"] = true.into();
    // Otherwise the first function with dynamic SQL would pin all later sessions.
    options["pool"]["pins_unknown_code"] = false.into();
    options["allow_superusers"] = true.into();
    let (worker, host) = (server.worker(0, options), server.at[0]);
    for database in ["psycopg_test", "regression"] {
        worker.admin("postgres").ask(&format!(
            "CREATE DATABASE {database} TEMPLATE template0 ENCODING UTF8"
        ));
    }
    let port = match route {
        Route::Direct => POSTGRES_PORT,
        Route::Pooled => worker.port,
        Route::PgBouncer => worker.port + 2,
    };
    let _pgbouncer = (route == Route::PgBouncer).then(|| {
        start_pgbouncer(
            server.dir.path(),
            (host, port),
            (host, POSTGRES_PORT),
            "postgres",
            ROUND_ROBIN,
        )
        .unwrap()
    });
    let dir = output(suite).join(format!("{route:?}"));
    let status = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("drivers/suite"))
        .arg(suite)
        .arg(&dir)
        .envs([("PGHOST", host.to_string()), ("PGPORT", port.to_string())])
        .env("PG_BIN", plain::bin_dir())
        .status();
    assert!(status.unwrap().success(), "{suite} could not be run");
    if route == Route::Pooled {
        worker.await_counter("pool/assigned", 500);
        println!("{suite}: {}", worker.pool_summary());
    }
    let outcomes = std::fs::read_to_string(dir.join("outcomes")).unwrap();
    outcomes
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(outcome, name)| (name.to_owned(), outcome.to_owned()))
        .collect()
}

fn compare(suite: &str) {
    let direct = run(suite, Route::Direct);
    assert!(direct.len() > 200, "only {} tests have run", direct.len());
    let differences = |route| {
        let outcomes = run(suite, route);
        let names: Vec<_> = direct
            .keys()
            .filter(|name| direct.get(*name) != outcomes.get(*name))
            .collect();
        println!(
            "{suite}, {route:?}: {} of {} tests differ, including {} that did not run",
            names.len(),
            direct.len(),
            names.iter().filter(|name| !outcomes.contains_key(**name)).count()
        );
        names
    };
    let mut unexplained = differences(Route::Pooled);
    if std::env::var_os("PGBOUNCER").is_some() {
        differences(Route::PgBouncer);
    }
    unexplained.retain(|name| {
        let function = name.split('[').next().unwrap().rsplit("::").next().unwrap();
        let mut lists = include_str!("differences.txt")
            .lines()
            .filter_map(|line| line.strip_prefix(suite));
        !lists.any(|list| list.split(' ').any(|listed| listed == function))
    });
    assert!(
        unexplained.is_empty(),
        "see {}: {unexplained:#?}",
        output(suite).display()
    );
    std::fs::remove_dir_all(output(suite)).unwrap();
}

#[test]
#[ignore = "downloads the suite: make test-pooling"]
fn psycopg() {
    compare("psycopg");
}

#[test]
#[ignore = "downloads the suite: make test-pooling"]
fn asyncpg() {
    compare("asyncpg");
}

#[test]
#[ignore = "downloads the suite: make test-pooling"]
fn pg_regress() {
    compare("pg_regress");
}
