//! What clients of the proxy can rely on: a moved session has its old state, and TLS does not end at the proxy.

use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::node_file::PASSWORD;
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::{Options, STARTUP_S, TestCluster, certificate, plain, processes};
use serde_json::{Value, json};
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

const PORT: u16 = 15_000;
const DEADLINE: Duration = Duration::from_secs(60);

/// A session, and what becomes of it.
struct Case {
    name: &'static str,
    /// The objects of its database.
    objects: &'static str,
    /// What the client runs, one query each.
    queries: &'static [&'static str],
    /// Whether it is moved in a switchover. Otherwise, and after a failover, it must end.
    moves: bool,
}

const STATE: &str = "SELECT concat_ws(' ', current_setting('app.tenant', true), current_setting('work_mem'))";
const SET: &str = "SET app.tenant = '7'";

const CASES: [Case; 13] = [
    Case {
        name: "plain",
        objects: "CREATE EXTENSION pg_trgm; CREATE EXTENSION citext; CREATE EXTENSION hstore; \
                  CREATE TYPE span AS RANGE (subtype = float8); \
                  CREATE TABLE t (id serial, at timestamp DEFAULT now()); CREATE VIEW v AS TABLE t; \
                  CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN new.at := now(); RETURN new; END'; \
                  CREATE TRIGGER touch BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION touch()",
        queries: &["SET work_mem = '7MB'", "INSERT INTO t DEFAULT VALUES"],
        moves: true,
    },
    Case {
        name: "implicit_temporary",
        objects: "",
        queries: &["SET search_path = 'pg_temp'", "CREATE TABLE x (i int)"],
        moves: false,
    },
    Case {
        name: "custom",
        objects: "",
        queries: &[SET],
        moves: true,
    },
    Case {
        name: "view_overrides",
        objects: "CREATE VIEW v AS SELECT set_config('app.tenant', '8', false)",
        queries: &[SET, "TABLE v"],
        moves: true,
    },
    Case {
        name: "view_alone",
        objects: "CREATE VIEW v AS SELECT set_config('app.tenant', '8', false)",
        queries: &["TABLE v"],
        moves: true,
    },
    Case {
        name: "column_default",
        objects: "CREATE TABLE t (a text DEFAULT set_config('work_mem', '8MB', false))",
        queries: &["INSERT INTO t DEFAULT VALUES"],
        moves: true,
    },
    Case {
        name: "domain_check",
        objects: "CREATE DOMAIN d AS text CHECK (set_config('app.tenant', VALUE, false) <> '')",
        queries: &["SELECT '8'::d"],
        moves: true,
    },
    Case {
        name: "policy",
        objects: "CREATE TABLE t AS SELECT 1 AS a; ALTER TABLE t ENABLE ROW LEVEL SECURITY; GRANT ALL ON t TO app; \
                  CREATE POLICY p ON t USING (set_config('app.tenant', '8', false) = '8')",
        queries: &["TABLE t"],
        moves: true,
    },
    Case {
        name: "attribute_notation",
        objects: "CREATE TABLE t AS SELECT 1 AS a; \
                  CREATE FUNCTION f(t) RETURNS int LANGUAGE plpgsql AS 'BEGIN SET app.tenant = 8; RETURN 1; END'",
        queries: &["SELECT t.f FROM t"],
        moves: true,
    },
    Case {
        name: "computed_name",
        objects: "CREATE VIEW v AS SELECT set_config('app.' || 'tenant', '8', false)",
        queries: &["TABLE v"],
        moves: false,
    },
    Case {
        name: "dynamic_sql",
        objects: "CREATE FUNCTION f() RETURNS void LANGUAGE plpgsql AS $$ BEGIN EXECUTE 'SE' || 'T app.tenant = 8'; END $$",
        queries: &["SELECT f()"],
        moves: false,
    },
    Case {
        name: "sql_as_text",
        objects: "",
        queries: &["SELECT * FROM ts_stat('SELECT set_config(''app.tenant'', ''8'', false)::tsvector')"],
        moves: false,
    },
    Case {
        name: "update_of_pg_settings",
        objects: "",
        queries: &["UPDATE pg_settings SET setting = '8MB' WHERE name = 'work_mem'"],
        moves: true,
    },
];

/// One server at two addresses, which a proxy takes for two primaries.
struct Server {
    at: [Ipv4Addr; 2],
    dir: tempfile::TempDir,
    _addresses: Addresses,
}

impl Drop for Server {
    fn drop(&mut self) {
        let data = self.dir.path().join("data");
        processes::kill_all_of(&data);
        matriarch_postgres::free_memory_below(&data);
    }
}

impl Server {
    fn start() -> Self {
        let addresses = Addresses::take(2);
        let dir = tempfile::Builder::new().prefix("clients-").tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        chown_to_postgres(dir.path());
        let server = Self {
            at: [addresses.ip(0), addresses.ip(1)],
            dir,
            _addresses: addresses,
        };
        let (data, [first, second]) = (server.dir.path().join("data"), server.at);
        plain::initdb(&data);
        std::fs::write(data.join("pg_hba.conf"), "host all all 127.0.0.0/8 trust\n").unwrap();
        let listen = format!("-c listen_addresses={first},{second} -p {POSTGRES_PORT}");
        plain::start(
            &data,
            &format!("{listen} -c unix_socket_directories= -c fsync=off"),
        );
        server
    }

    async fn connect(&self, port: u16, options: &str) -> Client {
        let to = format!("host={} port={port} {options}", self.at[0]);
        let (client, connection) = tokio_postgres::connect(&to, NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    /// Runs these cases through a new proxy and changes its primary. Returns for each whether its session was moved.
    async fn change_primary(
        &self,
        cases: &[Case],
        planned: bool,
        options: Value,
    ) -> Vec<(&'static str, bool)> {
        let [old, new] = self.at.map(|at| (at, POSTGRES_PORT));
        let dir = tempfile::tempdir().unwrap();
        let setup = ProxySetup {
            is_movable: true,
            options,
            ..ProxySetup::new(self.at[0], PORT, old)
        };
        let mut proxy = StandaloneProxy::start(dir.path(), &setup);
        let admin = self.connect(POSTGRES_PORT, "user=postgres").await;
        let backends = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";
        await_value(&admin, backends, "0").await;
        let mut sessions = Vec::new();
        for case in cases {
            let client = self
                .connect(PORT, &format!("user=app dbname={}", case.name))
                .await;
            for query in case.queries {
                client.batch_execute(query).await.expect(case.name);
            }
            sessions.push((case.name, value(&client, STATE).await.unwrap(), client));
        }
        let pids = "SELECT string_agg(pid::text, ',') FROM pg_stat_activity WHERE usename = 'app'";
        let pids = value(&admin, pids).await.unwrap();
        if planned {
            proxy.set_primary(1, None, Some(new));
            // A session with a request logs in at the next primary once its state is known.
            for (_, (name, _, client)) in cases.iter().zip(&sessions).filter(|(case, _)| case.moves) {
                let own = format!("{backends} AND datname = '{name}'");
                tokio::select! {
                    () = await_value(&admin, &own, "2") => {}
                    () = async { while client.batch_execute("").await.is_ok() {} } => panic!("{name} has ended"),
                }
            }
        }
        proxy.set_primary(2, Some(new), None);
        await_value(&admin, &format!("{backends} AND pid IN ({pids})"), "0").await;
        let mut moved = Vec::new();
        for (name, before, client) in sessions {
            let after = value(&client, STATE).await;
            if let Some(after) = &after
                && *after != before
            {
                println!("{name}: the moved session has \"{after}\" instead of \"{before}\"");
                moved.push(("wrong state", true));
            }
            moved.push((name, after.is_some()));
        }
        moved
    }
}

/// The first value of a query's result; `None` if the session has ended.
async fn value(client: &Client, query: &str) -> Option<String> {
    let answer = tokio::time::timeout(DEADLINE, client.simple_query(query)).await;
    answer
        .expect(query)
        .ok()?
        .iter()
        .find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        })
}

async fn await_value(client: &Client, query: &str, expected: &str) {
    let waiting = async {
        while value(client, query).await.as_deref() != Some(expected) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.expect(query);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_is_moved_with_its_state_or_terminated() {
    let server = Server::start();
    let admin = server.connect(POSTGRES_PORT, "user=postgres").await;
    admin.batch_execute("CREATE ROLE app LOGIN").await.unwrap();
    for Case { name, objects, .. } in &CASES {
        admin
            .batch_execute(&format!("CREATE DATABASE {name}"))
            .await
            .unwrap();
        let owner = server
            .connect(POSTGRES_PORT, &format!("user=postgres dbname={name}"))
            .await;
        let grant = "GRANT ALL ON ALL TABLES IN SCHEMA public TO app; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO app";
        owner
            .batch_execute(&format!("{objects}; {grant}"))
            .await
            .expect(name);
    }
    let failover = server.change_primary(&CASES, false, json!({})).await;
    assert_eq!(failover, CASES.map(|case| (case.name, false)), "failover");
    let switchover = server.change_primary(&CASES, true, json!({})).await;
    assert_eq!(
        switchover,
        CASES.map(|case| (case.name, case.moves)),
        "switchover"
    );

    for (setting, planned, moves) in [
        ("switchover", true, true),
        ("switchover", false, false),
        ("never", true, false),
    ] {
        let case = Case { moves, ..CASES[0] };
        let options = json!({"move_sessions": setting});
        let moved = server.change_primary(&[case], planned, options).await;
        assert_eq!(moved, [("plain", moves)], "{setting}, planned: {planned}");
    }
}

/// The server has no commit hold, so the proxy has to ask it about every commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_is_answered_while_the_gate_is_shut() {
    let server = Server::start();
    let [old, new] = server.at.map(|at| (at, POSTGRES_PORT));
    let dir = tempfile::tempdir().unwrap();
    let setup = ProxySetup {
        is_movable: true,
        ..ProxySetup::new(server.at[0], PORT, old)
    };
    let mut proxy = StandaloneProxy::start(dir.path(), &setup);
    let admin = server.connect(POSTGRES_PORT, "user=postgres").await;
    let writer = server.connect(PORT, "user=postgres").await;
    writer.batch_execute("BEGIN; CREATE TABLE kept ()").await.unwrap();
    let idle = server.connect(PORT, "user=postgres application_name=idle").await;
    idle.batch_execute("SET work_mem = '5MB'").await.unwrap();

    proxy.set_primary(1, None, Some(new));
    // The idle session is examined once the proxy knows that the gate is shut.
    let examined =
        "SELECT query NOT LIKE 'SET work_mem%' FROM pg_stat_activity WHERE application_name = 'idle'";
    await_value(&admin, examined, "t").await;
    writer.batch_execute("COMMIT").await.unwrap();
}

/// Whether psql can log in at the proxy with these options of libpq.
async fn logs_in(at: Ipv4Addr, options: &str) -> bool {
    let to = format!("host={at} port={PORT} user=postgres password={PASSWORD} connect_timeout=60 {options}");
    let mut psql = tokio::process::Command::new(plain::bin_dir().join("psql"));
    psql.args(["-X", "-d", &to, "-c", "SELECT 1"])
        .env("HOME", "/nonexistent");
    psql.kill_on_drop(true).output().await.unwrap().status.success()
}

/// Refuses TLS and asks for a cleartext password. Returns when it has received a StartupMessage and anything after it.
async fn false_primary(listener: &TcpListener) -> String {
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 1_000];
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            let answer: &[u8] = match (buffer[0], length) {
                (b'p', _) => return String::from_utf8_lossy(&buffer[..length]).into_owned(),
                (_, 8) => b"N",
                _ => b"R\0\0\0\x08\0\0\0\x03",
            };
            let _ = stream.write_all(answer).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_refuses_tls_gets_no_password_of_a_tls_client() {
    let addresses = Addresses::take(1);
    let at = addresses.ip(0);
    let listener = TcpListener::bind((at, POSTGRES_PORT)).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (file, key) = certificate::write(dir.path(), [at.to_string(), "proxy".to_owned()]);
    let verified = format!("sslmode=verify-full sslrootcert={}", file.display());
    let setup = ProxySetup {
        certificate: Some((file, key)),
        options: json!({"hold_ms": 300}),
        ..ProxySetup::new(at, PORT, (at, POSTGRES_PORT))
    };
    let _proxy = StandaloneProxy::start(dir.path(), &setup);
    tokio::select! {
        password = false_primary(&listener) => panic!("the false primary received {password:?}"),
        logged_in = logs_in(at, &verified) => assert!(!logged_in),
    }
    // The false primary does get the password of a client that does not ask for TLS.
    tokio::select! {
        password = false_primary(&listener) => assert!(password.contains(PASSWORD)),
        _ = logs_in(at, "sslmode=disable") => panic!("the false primary was not reached"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_are_verified_with_the_ca_of_the_node_file() {
    tokio::join!(verifies_servers(""), verifies_servers("  sslmode: require\n"));
}

/// `more`: further keys of the section `proxy`.
async fn verifies_servers(more: &str) {
    let options = Options {
        sections: format!(
            "proxy:\n  listen: '{{ip}}'\n  rw: {PORT}\n  ro: 15001\n  hold_timeout: 1s\n{more}"
        ),
        parameters: certificate::PARAMETERS.to_vec(),
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(1, options);
    certificate::install(&cluster);
    let at = cluster.nodes[0].ip;
    let dir = cluster.nodes[0].dir.clone();
    let other = tempfile::tempdir().unwrap();
    let (other_ca, _) = certificate::write(other.path(), [at.to_string(), "other".to_owned()]);
    let ca = dir.join("ca.crt");
    let trust = |file: &Path| std::fs::write(&ca, std::fs::read(file).unwrap()).unwrap();
    // A CA that cannot be loaded must not turn verification or encryption off.
    std::fs::write(&ca, "").unwrap();
    let login = "      username: replicator\n";
    let verified = format!(
        "{login}      sslmode: verify-full\n      sslrootcert: {}\n",
        ca.display()
    );
    let text = std::fs::read_to_string(cluster.nodes[0].file()).unwrap();
    std::fs::write(cluster.nodes[0].file(), text.replace(login, &verified)).unwrap();
    cluster.nodes[0].start();
    let logged = async |text: &str| {
        let is_logged = async || cluster.nodes[0].log().contains(text);
        cluster.until(text, STARTUP_S, is_logged).await;
    };
    logged("the proxy presents certificate").await;
    if more.is_empty() {
        let plain = async || logs_in(at, "sslmode=disable").await;
        cluster
            .until("a client without TLS logs in", STARTUP_S, plain)
            .await;
    }
    assert!(!logs_in(at, "sslmode=require").await, "without a CA");

    trust(&other_ca);
    let refused = async || {
        assert!(!logs_in(at, "sslmode=require").await, "with another CA");
        cluster.nodes[0].log().contains("invalid peer certificate")
    };
    cluster
        .until("the certificate is refused", STARTUP_S, refused)
        .await;

    trust(&dir.join("server.crt"));
    let encrypted = async || logs_in(at, "sslmode=require").await;
    cluster.until("a TLS client logs in", STARTUP_S, encrypted).await;
}
