//! The proxy admits the same logins as PostgreSQL. The oracle is a direct connection from the same address.

use crate::{FAILOVER_S, RETURN_S, matriarch};
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::chaos::rng::Rng;
use matriarch_chaos::{Node, Options, STARTUP_S, TestCluster, certificate, processes};
use matriarch_core::cluster::{Code, Condition};
use nix::sys::signal::Signal;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres_rustls::MakeRustlsConnect;

const RW: u16 = 5_000;
const RO: u16 = 5_001;
/// The proxies connect from 127.0.0.1.
const CLIENTS: [&str; 3] = ["127.0.0.9", "127.0.0.18", "127.0.0.201"];
/// A load balancer. The proxy takes its clients for remote ones.
const BALANCER: &str = "127.0.0.77";
/// The rules that the cluster itself needs.
const OWN: &str = "local all all trust\nhost replication all all scram-sha-256\nhost all postgres 127.0.0.1/32 scram-sha-256\n";
const ROLES: &str = "SET password_encryption = 'scram-sha-256'; CREATE ROLE staff; CREATE ROLE team IN ROLE staff; \
    CREATE ROLE app LOGIN PASSWORD 'secret'; CREATE ROLE ann LOGIN PASSWORD 'secret' IN ROLE team; \
    CREATE ROLE dba LOGIN SUPERUSER PASSWORD 'secret'; CREATE ROLE expired LOGIN PASSWORD 'secret' VALID UNTIL '2000-01-01'; \
    SET password_encryption = md5; CREATE ROLE legacy LOGIN PASSWORD 'secret'";

#[derive(Clone, Copy, Debug)]
struct Login {
    from: &'static str,
    user: &'static str,
    database: &'static str,
    password: &'static str,
    is_encrypted: bool,
}

const APP: Login = Login {
    from: CLIENTS[0],
    user: "app",
    database: "postgres",
    password: "secret",
    is_encrypted: true,
};
const STRANGER: Login = Login {
    from: CLIENTS[2],
    ..APP
};

impl Login {
    async fn socket(self, node: &Node, port: u16) -> std::io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(SocketAddr::from((self.from.parse::<Ipv4Addr>().unwrap(), 0)))?;
        let mut stream = socket.connect((node.ip, port).into()).await?;
        stream.set_nodelay(true)?;
        if self.from == BALANCER && port != POSTGRES_PORT {
            stream
                .write_all(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x07\x7f\0\0\x01\x01\x01\x02\x02")
                .await?;
        }
        Ok(stream)
    }

    /// The error is the SQLSTATE and the message.
    async fn at(self, node: &Node, port: u16) -> Result<(), String> {
        self.on(
            node.dir.clone(),
            node.ip,
            self.socket(node, port).await.map_err(|why| why.to_string())?,
        )
        .await
    }

    async fn on(
        self,
        dir: std::path::PathBuf,
        host: Ipv4Addr,
        stream: impl AsyncReadExt + AsyncWriteExt + Unpin + Send + 'static,
    ) -> Result<(), String> {
        let mut config = tokio_postgres::Config::new();
        config
            .user(self.user)
            .dbname(self.database)
            .password(self.password);
        config.ssl_mode(if self.is_encrypted {
            SslMode::Require
        } else {
            SslMode::Disable
        });
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::from_pem_file(dir.join("server.crt")));
        let mut tls = MakeRustlsConnect::new(
            rustls::ClientConfig::builder_with_provider(matriarch_base::tls::provider().into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots)
                .with_no_client_auth(),
        );
        let tls = MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, &host.to_string()).unwrap();
        let outcome =
            tokio::time::timeout(Duration::from_secs(RETURN_S), config.connect_raw(stream, tls)).await;
        outcome
            .expect("a login hangs")
            .map(drop)
            .map_err(|error| match error.as_db_error() {
                Some(error) => format!("{} {}", error.code().code(), error.message()),
                None => format!("{error:?}"),
            })
    }
}

async fn start(count: usize) -> (TestCluster, usize) {
    let options = Options {
        sections: format!(
            "proxy: {{listen: '{{ip}}', hold_timeout: 60s, handshake_timeout: 60s, proxy_protocol: [{BALANCER}]}}\n"
        ),
        parameters: certificate::PARAMETERS.to_vec(),
        ..Options::long_lease()
    };
    let mut cluster = TestCluster::new(count, options);
    certificate::install(&cluster);
    cluster.nodes.iter_mut().for_each(Node::start);
    let primary = cluster.await_converged(STARTUP_S).await;
    for sql in [ROLES, "CREATE DATABASE app", "CREATE DATABASE staff"] {
        cluster.nodes[primary].postgres.sql(sql).await.unwrap();
    }
    for node in &cluster.nodes {
        let login = Login {
            database: "staff",
            ..APP
        };
        let is_ready = async || {
            login
                .at(node, POSTGRES_PORT)
                .await
                .and(login.at(node, RW).await)
                .is_ok()
        };
        cluster.until("a login", STARTUP_S, is_ready).await;
    }
    (cluster, primary)
}

fn write_rules(node: &Node, rules: &str) {
    std::fs::write(node.data_dir().join("pg_hba.conf"), format!("{OWN}{rules}\n")).unwrap();
}

async fn load_rules(cluster: &TestCluster, rules: &str) {
    for node in &cluster.nodes {
        write_rules(node, rules);
        let before = node
            .postgres
            .sql("SELECT pg_conf_load_time(), pg_reload_conf()")
            .await
            .unwrap();
        let is_loaded = async || {
            node.postgres
                .sql("SELECT pg_conf_load_time(), true")
                .await
                .unwrap()
                != before
        };
        cluster.until("the reload", STARTUP_S, is_loaded).await;
    }
}

async fn await_condition(cluster: &TestCluster, code: Code, text: &str) -> Condition {
    let find = async || {
        let mut all = cluster.nodes[0].rest.conditions().await?.into_iter();
        all.find(|found| found.code == code && found.message.contains(text))
    };
    cluster.find(text, STARTUP_S, find).await
}

async fn restart_proxy(cluster: &TestCluster, node: &Node) {
    node.kill_proxy();
    cluster
        .until("a new proxy", STARTUP_S, async || {
            APP.socket(node, RO).await.is_ok()
        })
        .await;
}

fn one(rng: &mut Rng, of: &[&'static str]) -> &'static str {
    rng.pick::<&str>(of)
}

/// With one method, which the proxy's address has too, the proxy can enforce every rule.
fn generate(rng: &mut Rng, methods: &[&'static str], quoted: &'static str) -> String {
    let mut rules = format!("host all all 127.0.0.1/32 {}\n", one(rng, methods));
    for _ in 0..8 {
        let method = one(rng, methods);
        let fields = [
            one(
                rng,
                &[
                    "host",
                    "host",
                    "hostssl",
                    "hostnossl",
                    "hostgssenc",
                    "hostnogssenc",
                ],
            ),
            one(
                rng,
                &[
                    "all",
                    "all",
                    "all",
                    "sameuser",
                    "samerole",
                    "replication",
                    "app,staff",
                    quoted,
                ],
            ),
            one(
                rng,
                &[
                    "all",
                    "all",
                    "all",
                    "+staff",
                    "+app",
                    "ann,legacy",
                    "dba",
                    "\"app\"",
                    quoted,
                ],
            ),
            one(
                rng,
                &[
                    "all",
                    "samenet",
                    "samehost",
                    "localhost",
                    "::/0",
                    "127.0.0.5/27",
                    "127.0.0.9/32",
                    "127.0.0.1 255.0.0.1",
                ],
            ),
            one(rng, &[method, method, method, "reject"]),
        ];
        rules += &format!("{}\n", fields.join(" "));
    }
    rules
}

/// `RULE_SETS=500` compares more of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_rules_admit_the_same_logins_directly_and_through_the_proxy() {
    const METHODS: [&str; 4] = ["trust", "scram-sha-256", "md5", "password"];
    let (cluster, primary) = start(2).await;
    let mut admitted = 0;
    let mut refused = 0;
    for seed in 0..std::env::var("RULE_SETS").map_or(16, |count| count.parse().unwrap()) {
        let rng = &mut Rng::new(seed);
        let is_uniform = seed % 2 == 0;
        let method = one(rng, &METHODS);
        let rules = if is_uniform {
            generate(rng, &[method], "postgres")
        } else {
            generate(rng, &METHODS, "\"all\"")
        };
        load_rules(&cluster, &rules).await;
        for _ in 0..25 {
            let login = Login {
                from: one(rng, &CLIENTS),
                user: one(
                    rng,
                    &["app", "app", "ann", "ann", "dba", "legacy", "expired", "nobody"],
                ),
                database: one(rng, &["postgres", "app", "staff"]),
                password: one(rng, &["secret", "secret", "wrong"]),
                is_encrypted: rng.one_in(2),
            };
            let direct = login.at(&cluster.nodes[primary], POSTGRES_PORT).await;
            let proxied = login.at(rng.pick(&cluster.nodes), *rng.pick(&[RW, RO])).await;
            let code = |outcome: &Result<(), String>| outcome.clone().map_err(|error| error[..5].to_owned());
            let is_correct = code(&direct) == code(&proxied) || (!is_uniform && proxied.is_err());
            assert!(
                is_correct,
                "{login:?}\ndirect: {direct:?}\nproxied: {proxied:?}\n{rules}"
            );
            *if proxied.is_ok() {
                &mut admitted
            } else {
                &mut refused
            } += 1;
        }
    }
    println!("{admitted} logins admitted, {refused} refused");
    assert!(admitted > 30 && refused > 30, "the test has shown little");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loaded_rules_apply_in_every_state_of_a_node() {
    const RULES: &str = "hostssl all all 127.0.0.0/28 scram-sha-256";
    let (mut cluster, primary) = start(3).await;
    let [near, far] = cluster.others(primary)[..] else {
        panic!()
    };
    let holds = async |cluster: &TestCluster, when: &str| {
        for port in [RW, RO] {
            let node = &cluster.nodes[near];
            let (app, stranger) = tokio::join!(APP.at(node, port), STRANGER.at(node, port));
            assert_eq!(app, Ok(()), "{when}");
            assert!(
                stranger
                    .expect_err(when)
                    .starts_with("28000 no pg_hba.conf entry"),
                "{when}"
            );
        }
    };
    load_rules(&cluster, RULES).await;
    let proxy = &cluster.nodes[near];
    // The proxy reads the rules of a server without clients within two seconds.
    for node in &cluster.nodes {
        let since = node.postgres.sql("SELECT now()").await.unwrap();
        let sql = format!(
            "SELECT count(*) >= 3 FROM pg_stat_activity WHERE application_name = 'matriarch proxy' AND query_start > '{since}' AND \
             state = 'idle'"
        );
        cluster
            .until("all proxies have the rules", STARTUP_S, async || {
                node.postgres.sql(&sql).await.unwrap() == "t"
            })
            .await;
    }
    holds(&cluster, "after a reload").await;
    // pg_stat_file() reports whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    write_rules(&cluster.nodes[primary], "host all all all scram-sha-256");
    holds(&cluster, "after an edit without a reload").await;
    restart_proxy(&cluster, proxy).await;
    holds(&cluster, "after an edit and a restart of the proxy").await;
    load_rules(
        &cluster,
        "host all all all scram-sha-256\nhost all all all ldap ldapbindpasswd=top secret",
    )
    .await;
    holds(&cluster, "while the file has errors").await;
    let invalid = await_condition(&cluster, Code::CannotStart, "line 5").await;
    assert!(!invalid.message.contains("secret"), "{}", invalid.message);
    restart_proxy(&cluster, proxy).await;
    holds(&cluster, "with errors and a restart of the proxy").await;
    for node in &cluster.nodes {
        std::fs::write(node.data_dir().join("latin1"), b"andr\xe9").unwrap();
    }
    load_rules(&cluster, &format!("{RULES}\nhost all @latin1 all scram-sha-256")).await;
    holds(&cluster, "with a name that is not UTF-8").await;

    load_rules(&cluster, &format!("host all all 127.0.0.1/32 trust\n{RULES}")).await;
    let error = Login {
        password: "wrong",
        ..APP
    }
    .at(proxy, RW)
    .await
    .unwrap_err();
    assert!(error.starts_with("28000 the proxy cannot enforce"), "{error}");
    await_condition(
        &cluster,
        Code::ProxyRuleUnusable,
        &format!("line 5 of pg_hba.conf ({RULES})"),
    )
    .await;
    load_rules(&cluster, &format!("host all app 127.0.0.9/32 ident\n{RULES}")).await;
    APP.at(proxy, RW).await.unwrap_err();
    await_condition(&cluster, Code::ProxyRuleUnusable, "cannot evaluate ident").await;
    for node in &cluster.nodes {
        std::fs::write(node.data_dir().join("users"), "ann \"all\"").unwrap();
    }
    load_rules(&cluster, &format!("{RULES}\nhost all @users all scram-sha-256")).await;
    STRANGER.at(proxy, RW).await.unwrap_err();

    load_rules(&cluster, RULES).await;
    proxy.postgres.kill_postmaster();
    holds(&cluster, "without the local server").await;
    cluster.await_converged(RETURN_S).await;
    cluster.nodes[near].kill_daemon();
    holds(&cluster, "without the daemon").await;
    cluster.nodes[near].start();
    cluster.await_converged(RETURN_S).await;
    cluster.nodes[primary].kill_all();
    holds(&cluster, "without a primary").await;
    cluster
        .await_primary(FAILOVER_S, |node| [near, far].contains(&node))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_never_answers_for_a_primary_that_refuses_the_proxy() {
    const ANN: Login = Login { user: "ann", ..APP };
    let (cluster, primary) = start(2).await;
    let standby = &cluster.nodes[1 - primary];
    let primary = &cluster.nodes[primary];
    load_rules(
        &cluster,
        "host all all 127.0.0.1/32 scram-sha-256\nhost all +staff all scram-sha-256",
    )
    .await;
    cluster
        .sql("CREATE ROLE proxy LOGIN SUPERUSER PASSWORD 'secret'")
        .await;
    cluster.edit_files(|text| {
        text.replace(
            "proxy: {",
            "proxy: {authentication: {username: proxy, password: secret}, ",
        )
    });
    standby.command("reload --force").await;
    let has_changed_role = async || {
        cluster.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'matriarch proxy' AND \
            usename <> 'proxy'").await;
        cluster.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'proxy' AND backend_start < now() - interval '1 s'").await == "2"
    };
    cluster
        .until("both proxies use their own role", STARTUP_S, has_changed_role)
        .await;
    ANN.at(standby, RW).await.unwrap();
    // The standby appears to be streaming and up to date.
    let sender = primary
        .postgres
        .sql("SELECT pid FROM pg_stat_replication WHERE state = 'streaming'")
        .await
        .unwrap();
    processes::send(sender.parse().unwrap(), Signal::SIGSTOP);
    let sql = "SET synchronous_commit = local; REVOKE team FROM ann; ALTER ROLE proxy PASSWORD 'other'";
    primary.postgres.sql(sql).await.unwrap();
    await_condition(&cluster, Code::ProxyRulesUnreadable, "once it has to reconnect").await;
    let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'proxy'";
    primary.postgres.sql(sql).await.unwrap();
    ANN.at(primary, POSTGRES_PORT).await.unwrap_err();
    tokio::select! {
        outcome = ANN.at(standby, RW) => assert!(outcome.is_err()),
        _ = await_condition(&cluster, Code::ProxyRulesUnreadable, "refuses logins") => {}
    }
    let (code, output) = matriarch(&["check", standby.file().to_str().unwrap()]).await;
    assert!(
        code == 1 && output.contains("password authentication failed"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_admitted_again_once_the_role_of_the_proxy_is_corrected() {
    const ROLE: &str = "proxy: {authentication: {username: app, password: secret}, ";
    let (cluster, _) = start(1).await;
    let node = &cluster.nodes[0];
    cluster.edit_files(|text| text.replace("proxy: {", ROLE));
    node.command("reload --force").await;
    await_condition(&cluster, Code::ProxyRulesUnreadable, "not a superuser").await;
    restart_proxy(&cluster, node).await;
    await_condition(&cluster, Code::ProxyRulesUnreadable, "refuses logins").await;
    cluster.edit_files(|text| text.replace(ROLE, "proxy: {"));
    node.command("reload --force").await;
    assert_eq!(APP.at(node, RW).await, Ok(()));
}

/// Begins a login and does not answer the server's request.
async fn stall(mut stream: TcpStream) -> TcpStream {
    stream
        .write_all(b"\0\0\0\x12\0\x03\0\0user\0app\0\0")
        .await
        .unwrap();
    stream.read_u8().await.unwrap();
    stream
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_learn_nothing_about_roles_and_do_not_keep_others_out() {
    let (cluster, _) = start(1).await;
    let node = &cluster.nodes[0];
    let remote = Login {
        from: BALANCER,
        ..APP
    };
    load_rules(&cluster, "host all all all scram-sha-256").await;
    for user in ["app", "dba", "expired", "legacy", "nobody"] {
        for is_encrypted in [false, true] {
            let login = Login {
                user,
                password: "wrong",
                is_encrypted,
                ..remote
            };
            assert_eq!(
                login.at(node, RW).await,
                login.at(node, POSTGRES_PORT).await,
                "{login:?}"
            );
        }
    }
    let error = Login {
        user: "dba",
        ..remote
    }
    .at(node, RW)
    .await
    .unwrap_err();
    assert!(error.contains("superuser connections"), "{error}");

    // A slow client loses its slot to thirty stalled ones. With SCRAM it is admitted nevertheless, and otherwise told why not.
    for (method, expected) in [("scram-sha-256", Ok(())), ("password", Err("53300".to_owned()))] {
        load_rules(&cluster, &format!("host all all all {method}")).await;
        let (client, mut link) = tokio::io::duplex(4_096);
        let slow = tokio::spawn(
            Login {
                is_encrypted: false,
                ..remote
            }
            .on(node.dir.clone(), node.ip, client),
        );
        let mut proxy = remote.socket(node, RW).await.unwrap();
        let mut startup = Vec::with_capacity(1_000);
        let mut stalled = Vec::new();
        link.read_buf(&mut startup).await.unwrap();
        proxy.write_all(&startup).await.unwrap();
        proxy.peek(&mut [0]).await.unwrap();
        for _ in 0..30 {
            stalled.push(stall(remote.socket(node, RW).await.unwrap()).await);
        }
        let _ = tokio::io::copy_bidirectional(&mut proxy, &mut link).await;
        assert_eq!(
            slow.await.unwrap().map_err(|error| error[..5].to_owned()),
            expected,
            "{method}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_reports_what_would_lock_clients_out() {
    let (cluster, _) = start(1).await;
    let file = cluster.nodes[0].file();
    let check = async |expected, text: &str| {
        let (code, output) = matriarch(&["check", file.to_str().unwrap()]).await;
        assert!(code == expected && output.contains(text), "{text}: {output}");
    };
    load_rules(&cluster, "hostssl all all 127.0.0.1/32 scram-sha-256").await;
    check(0, "hostssl all all samenet scram-sha-256").await;
    load_rules(&cluster, "host all all 127.0.0.0/8 trust\nhost all all all md5").await;
    check(0, "lets the proxy connect without one").await;

    let original = std::fs::read_to_string(&file).unwrap();
    for (old, new, code, text) in [
        (
            "proxy: {",
            "pool_mode: session, default_pool_size: 5, tls: terminate, move_sessions: always, ",
            0,
            "has no effect",
        ),
        (
            "proxy: {",
            "authentication: {username: app, password: secret}, ",
            1,
            "is not a superuser",
        ),
        (
            "proxy: {",
            "certfile: /dev/null, ",
            1,
            "could not load the certificate",
        ),
    ] {
        std::fs::write(&file, original.replace(old, &format!("{old}{new}"))).unwrap();
        check(code, text).await;
    }
}
