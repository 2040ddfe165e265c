//! Sessions of real drivers through the built-in proxy, with and without TLS: what they notice of a switchover, of a killed server
//! and of their own end. The drivers' programs are in `drivers/`; one whose driver is not installed is skipped by name.

use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, certificate, processes};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const RW: u16 = 15_000;
/// A driver that waits through a whole failover, on a machine where two dozen of them run at once.
const WAIT_LIMIT: Duration = Duration::from_secs(120);
const RETURN_S: u64 = 120;

/// A driver: its name, how to see whether it is installed, how its program is started.
struct Driver {
    name: &'static str,
    check: &'static [&'static str],
    program: &'static [&'static str],
}

const PYTHON: &str = "/usr/bin/python3";
const PGJDBC: &str = "/usr/share/java/postgresql.jar";

const DRIVERS: [Driver; 12] = [
    Driver {
        name: "psycopg 3",
        check: &[PYTHON, "-c", "import psycopg"],
        program: &[PYTHON, "with_psycopg3.py"],
    },
    Driver {
        name: "psycopg 2",
        check: &[PYTHON, "-c", "import psycopg2"],
        program: &[PYTHON, "with_psycopg2.py"],
    },
    Driver {
        name: "asyncpg",
        check: &[PYTHON, "-c", "import asyncpg"],
        program: &[PYTHON, "with_asyncpg.py"],
    },
    Driver {
        name: "SQLAlchemy",
        check: &[PYTHON, "-c", "import sqlalchemy, psycopg2"],
        program: &[PYTHON, "with_sqlalchemy.py"],
    },
    Driver {
        name: "Django",
        check: &[PYTHON, "-c", "import django, psycopg2"],
        program: &[PYTHON, "with_django.py"],
    },
    Driver {
        name: "node-postgres",
        check: &["node", "-e", "require('pg')"],
        program: &["node", "with_node_postgres.js"],
    },
    Driver {
        name: "postgres.js",
        check: &["node", "-e", "require('postgres')"],
        program: &["node", "with_postgres_js.js"],
    },
    Driver {
        name: "pgjdbc",
        check: &["javap", "-cp", PGJDBC, "org.postgresql.Driver"],
        program: &["java", "-cp", PGJDBC, "WithPgjdbc.java"],
    },
    Driver {
        name: "ActiveRecord",
        check: &["ruby", "-e", "require 'active_record'; require 'pg'"],
        program: &["ruby", "with_activerecord.rb"],
    },
    Driver {
        name: "PDO",
        check: &["php", "-r", "exit(extension_loaded('pdo_pgsql') ? 0 : 1);"],
        program: &["php", "with_pdo.php"],
    },
    Driver {
        name: "tokio-postgres",
        check: &["test", "-x", "rust/target/debug/with_tokio_postgres"],
        program: &["sh", "-c", "exec rust/target/debug/with_tokio_postgres"],
    },
    Driver {
        name: "sqlx",
        check: &["test", "-x", "rust/target/debug/with_sqlx"],
        program: &["sh", "-c", "exec rust/target/debug/with_sqlx"],
    },
];

fn dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("drivers")
}

async fn is_installed(driver: &Driver) -> bool {
    let [program, arguments @ ..] = driver.check else {
        return false;
    };
    let mut check = Command::new(program);
    check.args(arguments).current_dir(dir()).stdin(Stdio::null());
    let status = check.stdout(Stdio::null()).stderr(Stdio::null()).status().await;
    let is_present = status.is_ok_and(|status| status.success());
    if !is_present {
        matriarch_chaos::skipped!("{} is not installed (make test-drivers installs it)", driver.name);
    }
    is_present
}

/// Whether those of `applications::PROGRAMS` are installed.
pub async fn has_applications() -> bool {
    let mut has_all = true;
    for driver in DRIVERS
        .iter()
        .filter(|it| ["psycopg 3", "pgjdbc", "node-postgres"].contains(&it.name))
    {
        has_all &= is_installed(driver).await;
    }
    has_all
}

/// One session of a driver.
struct Session {
    name: String,
    // Killed when it is dropped.
    _process: Child,
    words: ChildStdin,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Session {
    fn start(driver: &Driver, node: &Node, sslmode: &'static str) -> Self {
        let direct = node.postgres.client_config();
        let password = String::from_utf8_lossy(direct.get_password().unwrap()).into_owned();
        let mut process = Command::new(driver.program[0])
            .args(&driver.program[1..])
            .current_dir(dir())
            .env("PGHOST", node.ip.to_string())
            .env("PGPORT", RW.to_string())
            .env("PGUSER", "postgres")
            .env("PGPASSWORD", password)
            .env("PGDATABASE", "postgres")
            .env("PGSSLMODE", sslmode)
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        Self {
            name: format!("{} ({sslmode})", driver.name),
            words: process.stdin.take().unwrap(),
            answers: BufReader::new(process.stdout.take().unwrap()).lines(),
            _process: process,
        }
    }

    async fn read_response(&mut self) -> String {
        let answer = tokio::time::timeout(WAIT_LIMIT, self.answers.next_line()).await;
        let answer = answer.unwrap_or_else(|_| panic!("{} prints nothing for {WAIT_LIMIT:?}", self.name));
        answer
            .unwrap()
            .unwrap_or_else(|| panic!("{} has ended", self.name))
    }
}

/// The proxies' metrics on moved sessions, and on why others were not moved.
async fn moves(cluster: &TestCluster) -> String {
    let mut reported = String::new();
    for node in &cluster.nodes {
        let (_, metrics) = node.rest.get("/metrics").await.unwrap_or_default();
        let lines = metrics
            .lines()
            .filter(|line| line.contains("moved") && !line.ends_with(" 0"));
        lines
            .filter(|line| !line.starts_with('#'))
            .for_each(|line| reported += &format!("\n{}: {line}", node.name));
    }
    reported
}

/// Has all sessions do something at once, and returns what each answers.
async fn all(sessions: &mut [Session], command: &str) -> Vec<String> {
    for session in &mut *sessions {
        let written = session.words.write_all(format!("{command}\n").as_bytes()).await;
        written.unwrap_or_else(|why| panic!("{} does not listen: {why}", session.name));
    }
    let mut answers = Vec::new();
    for session in sessions {
        let answer = session.read_response().await;
        println!("{command}: {}: {answer}", session.name);
        answers.push(answer);
    }
    answers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drivers_never_get_wrong_results_across_switchover_and_failover() {
    let mut installed = Vec::new();
    for driver in &DRIVERS {
        if is_installed(driver).await {
            installed.push(driver);
        }
    }
    if installed.is_empty() {
        return;
    }
    let options = Options {
        sections: format!("proxy:\n  listen: '{{ip}}'\n  rw: {RW}\n  ro: 15001\n  hold_timeout: 60s\n"),
        parameters: certificate::PARAMETERS.to_vec(),
        max_connections: 100,
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(3, options);
    certificate::install(&cluster);
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    cluster
        .until("each proxy encrypts by itself", 30, async || {
            let shown = "the proxy presents certificate";
            cluster.nodes.iter().all(|node| node.log().contains(shown))
        })
        .await;
    let table = "CREATE TABLE driver_rows (driver text, number int)";
    cluster.nodes[primary].postgres.sql(table).await.unwrap();

    let mut sessions = Vec::new();
    for (i, driver) in installed.iter().enumerate() {
        for sslmode in ["disable", "require"] {
            sessions.push(Session::start(driver, &cluster.nodes[i % 3], sslmode));
        }
    }
    for session in &mut sessions {
        assert_eq!(session.read_response().await, "ready", "{}", session.name);
    }
    let same = |answers: &[String]| answers.iter().all(|answer| answer == "same");
    assert!(same(&all(&mut sessions, "ask").await));

    // Idle sessions notice only a pause.
    let next = cluster.others(primary)[0];
    cluster.switch_over(primary, next).await;
    let answers = all(&mut sessions, "ask").await;
    assert!(same(&answers), "after a switchover: {}", moves(&cluster).await);
    cluster.await_converged(RETURN_S).await;

    // A transaction is aborted or committed, and its client learns which.
    let started = all(&mut sessions, "begin").await;
    assert!(started.iter().all(|answer| answer == "begun"));
    cluster.switch_over(next, primary).await;
    let ended = all(&mut sessions, "commit").await;
    assert!(
        ended
            .iter()
            .all(|answer| answer == "committed" || answer.starts_with("ended "))
    );
    let committed = ended.iter().filter(|answer| *answer == "committed").count();
    let count = "SELECT count(*) FROM driver_rows";
    let rows = cluster.nodes[primary].postgres.sql(count).await.unwrap();
    assert_eq!(
        rows,
        committed.to_string(),
        "rows that are there, and that were acknowledged"
    );
    cluster.await_converged(RETURN_S).await;

    // The server is killed, so the state of its sessions cannot be read.
    assert!(same(&all(&mut sessions, "ask").await));
    let servers = cluster.nodes[primary].postgres.processes();
    cluster.nodes[primary].postgres.kill_postmaster();
    // A query that its backend still receives is in doubt when that exits.
    cluster
        .until("every backend has ended", 20, async || {
            servers.iter().all(|server| !processes::is_alive(server.pid))
        })
        .await;
    let answers = all(&mut sessions, "ask").await;
    for (session, answer) in sessions.iter().zip(answers) {
        let is_expected = answer.starts_with("ended ");
        assert!(
            is_expected,
            "{} after a killed server: {answer} {}",
            session.name,
            moves(&cluster).await
        );
    }

    let closed = all(&mut sessions, "close").await;
    assert!(closed.iter().all(|answer| answer == "closed"));
    let primary = cluster.await_converged(RETURN_S).await;
    cluster
        .until("no session is left behind", 20, async || {
            let left = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' \
                    AND application_name NOT LIKE 'matriarch%' AND pid <> pg_backend_pid()";
            cluster.nodes[primary].postgres.sql(left).await.as_deref() == Ok("0")
        })
        .await;
}
