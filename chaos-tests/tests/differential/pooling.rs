//! Transaction pooling: several tenants share one server connection, and each gets the answers of a direct session.

use super::{Message, POSTGRES_PORT, Server, Session, Step, Worker, code, field, seeds, shown, stream, told};
use matriarch_chaos::companions::start_pgbouncer;
use matriarch_chaos::lone_proxy::pooling;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::time::Duration;

const TENANTS: u64 = 3;

fn options(changes: &[(&str, Value)]) -> Value {
    let mut options = pooling(1);
    changes
        .iter()
        .for_each(|(name, value)| options["pool"][name] = value.clone());
    options
}

impl Session {
    /// The first value of the last row, or the SQLSTATE.
    fn value(&mut self, text: &str) -> String {
        let answer = self.ask(text);
        let row = answer.iter().rfind(|(kind, _)| *kind == b'D');
        code(&answer)
            .or(row.map(|(_, body)| String::from_utf8_lossy(&body[6..]).into_owned()))
            .unwrap_or_default()
    }

    fn terminate_backends(&mut self, user: &str) {
        let terminate = format!(
            "SELECT count(pg_terminate_backend(pid)), pg_sleep(0.01) FROM pg_stat_activity WHERE usename = '{user}'"
        );
        assert!((0..3_000).any(|_| self.value(&terminate).starts_with('0')));
    }

    fn cancel(&self) {
        let mut stream = std::net::TcpStream::connect(self.stream.peer_addr().unwrap()).unwrap();
        stream
            .write_all(&[&[0, 0, 0, 16, 4, 210, 22, 46][..], &self.key].concat())
            .unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    }
}

impl Worker {
    fn pooled(&self) -> Session {
        Session::open((self.at[0], self.port), &self.user, &self.proxied)
    }

    pub(super) fn pool_summary(&self) -> String {
        let [assigned, opened, pins, terminated] = ["assigned", "opened", "pins", "terminated"]
            .map(|name| self.proxy.counter(&format!("pool/{name}")));
        format!(
            "{assigned} changes of connection, {opened} to a new one; {pins} pins; {terminated} sessions terminated"
        )
    }

    pub(super) fn await_counter(&self, name: &str, least: u64) {
        let is_reached = |_| {
            std::thread::sleep(Duration::from_millis(20));
            self.proxy.counter(name) >= least
        };
        assert!(
            (0..1_500).any(is_reached),
            "{name} is {}, not {least}",
            self.proxy.counter(name)
        );
    }

    /// Runs the steps of several tenants in turn, directly and through the pool. Returns the history up to the first difference.
    fn compare(&mut self, streams: Vec<Vec<Step>>) -> Result<(), String> {
        let direct = || Session::open((self.at[0], POSTGRES_PORT), &self.user, &self.direct);
        let mut tenants: Vec<_> = streams
            .into_iter()
            .map(|steps| (steps.into_iter(), direct(), self.pooled()))
            .collect();
        let (mut history, mut turn) = (String::new(), 0);
        while tenants
            .iter()
            .any(|(steps, direct, _)| steps.len() > 0 || direct.status != b'I')
        {
            let count = tenants.len();
            let (steps, direct, pooled) = &mut tenants[turn];
            let step = steps.next().unwrap_or_else(|| Step::Ask("ROLLBACK".to_owned()));
            history += &format!("{turn}: {}\n", shown(&step));
            let was_aborted = direct.status == b'E';
            let answers = match &step {
                Step::Ask(text) => [direct.ask(text), pooled.ask(text)],
                Step::Say(messages) => [&mut *direct, pooled].map(|session| {
                    session.send(messages);
                    messages
                        .iter()
                        .filter(|(kind, _)| b"QS".contains(kind))
                        .flat_map(|_| session.hear())
                        .collect()
                }),
                Step::Meanwhile(text) if direct.status == b'I' => {
                    [&self.direct, &self.proxied].map(|database| self.admin(database).ask(text))
                }
                _ => continue,
            };
            // A statement cannot be prepared again in an aborted transaction, so that error precedes any other.
            let may_differ =
                was_aborted && matches!(step, Step::Say(_)) && code(&answers[1]).as_deref() == Some("25P02");
            let [mut expected, found] = answers.map(comparable);
            omit_description_of_invalid_statement(&mut expected, &found);
            if expected != found && !may_differ {
                return Err(format!(
                    "{history}directly: {}\npooled:   {}",
                    told(&expected),
                    told(&found)
                ));
            }
            turn = (turn + usize::from(direct.status == b'I')) % count;
        }
        // Locks are released before the next streams begin.
        for (_, direct, pooled) in &mut tenants {
            drop([direct, pooled].map(|session| session.ask("DISCARD ALL")));
        }
        Ok(())
    }

    /// The histories of the random streams with a difference.
    fn random_tenants(&mut self, count: u64) -> Vec<String> {
        // A custom parameter that another session has used is empty instead of undefined.
        self.admin("postgres").ask(&format!(
            "ALTER ROLE {0} SET app.tenant = 'none'; ALTER ROLE {0} SET search_path = mine",
            self.user
        ));
        let run = |seed: u64| {
            self.has_effects = seed % 3 == 1;
            self.clean();
            // The proxy reads the new objects at once in a new epoch.
            self.change_primary(false);
            let streams = (0..TENANTS)
                .map(|tenant| stream(seed * TENANTS + tenant))
                .collect();
            self.compare(streams)
                .err()
                .map(|history| format!("SEED={seed}\n{history}"))
        };
        (seeds().0..)
            .take(count.try_into().unwrap())
            .filter_map(run)
            .collect()
    }
}

/// PostgreSQL sends ParameterDescription, and NoData if applicable, before it notices that a statement has become invalid. The pool
/// notices it earlier, when it prepares the statement again, and sends only the error.
fn omit_description_of_invalid_statement(direct: &mut Vec<Message>, pooled: &[Message]) {
    let Some(error) = pooled.iter().position(|(kind, _)| *kind == b'E') else {
        return;
    };
    let length = match direct.get(error..) {
        Some([(b't', _), (b'E', _), ..]) => 1,
        Some([(b't', _), (b'n', _), (b'E', _), ..]) => 2,
        _ => return,
    };
    direct.drain(error..error + length);
}

/// Without notifications, whose timing differs, and without the place in PostgreSQL's source that raised an error.
fn comparable(answer: Vec<Message>) -> Vec<Message> {
    let short = |message: Message| match message.0 {
        b'E' => (
            b'E',
            b"CM"
                .map(|kind| field(std::slice::from_ref(&message), kind).unwrap())
                .join(" ")
                .into_bytes(),
        ),
        _ => message,
    };
    answer
        .into_iter()
        .filter(|(kind, _)| *kind != b'A')
        .map(short)
        .collect()
}

#[test]
fn pooled_tenants_get_the_same_results_as_direct_sessions() {
    let server = Server::start();
    for (number, always_releases, count) in [
        (0, false, seeds().1.div_ceil(TENANTS)),
        (1, true, seeds().1.div_ceil(4 * TENANTS)),
    ] {
        let mut worker = server.worker(number, options(&[("always_releases", json!(always_releases))]));
        let differences = worker.random_tenants(count);
        assert!(
            differences.is_empty(),
            "{} of {count} differ:\n{}",
            differences.len(),
            differences[..differences.len().min(5)].join("\n\n")
        );
        // Pinning every session would pass too.
        worker.await_counter("pool/assigned", 5 * TENANTS * count);
        println!("{} sessions: {}", count * TENANTS, worker.pool_summary());
    }
    if std::env::var_os("PGBOUNCER").is_some() {
        let mut worker = server.worker(2, json!({}));
        worker.port += 2;
        let settings = "pool_mode = transaction\ndefault_pool_size = 1";
        let _running = start_pgbouncer(
            server.dir.path(),
            (server.at[0], worker.port),
            (server.at[0], POSTGRES_PORT),
            &worker.user,
            settings,
        )
        .unwrap();
        println!(
            "PgBouncer: {} of 100 groups of tenants differ",
            worker.random_tenants(100).len()
        );
    }
}

/// Messages from a script: `P name=text`, `B name`, `C name`, `Q text` and `S`, separated by `|`.
fn messages(script: &str) -> Step {
    let message = |part: &str| match part.split_once(' ').unwrap_or((part, "")) {
        ("P", rest) => vec![(b'P', rest.replacen('=', "\0", 1) + "\0\0\0")],
        ("B", name) => vec![(b'B', format!("\0{name}\0\0\0\0\0\0\0")), (b'E', "\0".repeat(5))],
        ("C", name) => vec![(b'C', format!("S{name}\0"))],
        ("Q", text) => vec![(b'Q', format!("{text}\0"))],
        _ => vec![(b'S', String::new())],
    };
    Step::Say(
        script
            .split('|')
            .flat_map(message)
            .map(|(kind, body)| (kind, body.into_bytes()))
            .collect(),
    )
}

#[test]
fn state_follows_its_session_or_pins_it_within_the_limits() {
    let server = Server::start();
    let mut worker = server.worker(0, options(&[]));
    prepared_statements_behave_as_on_one_connection(&mut worker);
    unusual_requests_neither_pin_nor_end_a_session(&worker);
    a_pipeline_that_is_never_empty_lets_others_in(&worker);
    a_statement_is_not_read_in_another_encoding(&worker);
    a_cancel_request_reaches_only_its_session(&worker);
    the_configuration_applies_unless_the_session_overrides_it(&worker);
    the_old_primary_is_told_when_its_sessions_have_left(&mut worker);
    sessions_without_a_connection_survive_a_failover(&mut worker);
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(the_server_decides_on_every_login(&worker));
    unseen_state_never_reaches_another_session(
        &mut server.worker(1, options(&[("pins_unknown_code", json!(false))])),
    );
    limits_end_in_clear_errors(
        &server.worker(2, options(&[("pinned_connections", json!(1))])),
        &server.worker(3, options(&[("wait_ms", json!(300))])),
    );
}

fn prepared_statements_behave_as_on_one_connection(worker: &mut Worker) {
    let long = format!("P =SELECT length('{}')|S", "x".repeat(100_000));
    for script in [
        &["P =SELECT 1|S", "B|S", "B|S", "P =nonsense|S", "B|S"][..],
        &[&long, "B|S"],
        &[
            "P a=SELECT 1|S",
            "C a|P a=SELECT 2|B a|S",
            "B a|S",
            "P a=SELECT 3|S",
            "B a|S",
        ],
        &[
            "P a=SELECT 1|S",
            "P =nonsense|B a|C a|S|B a|S",
            "Q SELECT 1/0|B a|S",
        ],
        &[
            "P a=SELECT 1|P b=SELECT 2|S",
            "Q BEGIN; DEALLOCATE a; COMMIT",
            "B a|S",
            "P =DEALLOCATE b|B|S",
            "B b|S",
        ],
        &[
            "P a=SELECT 1|S",
            "P =DISCARD ALL|B|P a=SELECT 2|S",
            "B a|S",
            "Q DEALLOCATE a|P a=SELECT 3|S",
            "B a|S",
        ],
        &[
            "P a=INSERT INTO rows VALUES (1) RETURNING *|S",
            "Q ALTER TABLE rows ADD x int",
            "B a|S",
            "Q BEGIN|B a|S",
            "Q END",
            "Q TABLE rows",
        ],
        &[
            "P a=TABLE rows|S",
            "Q DROP TABLE rows",
            "B a|S",
            "Q CREATE TABLE rows (n int, at timestamp)",
            "B a|S",
        ],
        &[
            "P a=SELECT pg_advisory_lock(1)|S",
            "Q SELECT",
            "B a|S",
            "Q SELECT pg_advisory_unlock(1)",
        ],
        &[
            "P a=SET work_mem = 777|S",
            "Q RESET ALL",
            "B a|S",
            "Q SHOW work_mem",
        ],
        &[
            "Q SET ROLE other",
            "Q RESET ALL",
            "Q SELECT current_user",
            "Q RESET ROLE",
            "Q SELECT current_user",
        ],
        &[
            match matriarch_chaos::plain::major() {
                13 => {
                    "Q CREATE FUNCTION f() RETURNS text LANGUAGE sql AS $$SELECT set_config('new.name', 'x', false)$$"
                }
                _ => "Q CREATE FUNCTION f() RETURNS text RETURN set_config('new.name', 'x', false)",
            },
            "Q SELECT f()",
            "Q SHOW new.name",
        ],
    ] {
        worker.clean();
        let other = vec![messages("C a|P a=SELECT 'other'|B a|P =SELECT 'other'|B|S"); script.len()];
        if let Err(history) = worker.compare(vec![script.iter().map(|line| messages(line)).collect(), other])
        {
            panic!("{history}");
        }
    }
    worker.clean();
}

fn unusual_requests_neither_pin_nor_end_a_session(worker: &Worker) {
    let (mut first, mut second) = (worker.pooled(), worker.pooled());
    // asyncpg prepares without a Sync.
    first.send(&[
        (b'P', b"a\0\0\0\0".to_vec()),
        (b'D', b"Sa\0".to_vec()),
        (b'H', Vec::new()),
    ]);
    first.stream.read_exact(&mut [0; 17]).unwrap();
    assert_eq!(
        first.value("SELECT pg_backend_pid()"),
        second.value("SELECT pg_backend_pid()")
    );
    let Step::Say(deep) = messages(&("C b|".repeat(5_000) + "B a|S")) else {
        panic!()
    };
    assert_eq!(code(&first.say(&deep)), None);
    worker
        .admin("postgres")
        .ask(&format!("CREATE ROLE admin SUPERUSER ROLE {}", worker.user));
    first.ask("SET ROLE admin; SET session_replication_role = replica");
    assert_eq!(second.value("SHOW session_replication_role"), "origin");
    assert_eq!(first.value("SHOW session_replication_role"), "replica");
    // A request that is sent before the end of the log-in queues like any other.
    let backend = second.value("SELECT pg_backend_pid()");
    let mut eager = Session::start((worker.at[0], worker.port), &worker.user, &worker.proxied);
    eager.ask("SELECT pg_backend_pid()");
    assert!(told(&eager.hear()).contains(&backend));
}

fn a_statement_is_not_read_in_another_encoding(worker: &Worker) {
    let (mut first, mut second) = (worker.pooled(), worker.pooled());
    let [Step::Say(parse), Step::Say(execute)] = ["P a=SELECT length('é')|S", "B a|S"].map(messages) else {
        panic!()
    };
    first.say(&parse);
    second.ask("SELECT");
    first.ask("SET client_encoding = LATIN1");
    assert_eq!(code(&first.say(&execute)).as_deref(), Some("26000"));
}

fn the_old_primary_is_told_when_its_sessions_have_left(worker: &mut Worker) {
    let [old, next] = [0, 1].map(|step| (worker.at[(worker.epoch as usize + step) % 2], POSTGRES_PORT));
    let (mut admin, mut busy) = (worker.admin("postgres"), worker.pooled());
    let mut is_told = || {
        std::thread::sleep(Duration::from_millis(20));
        admin
            .value("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'matriarch proxy drained'")
            == "1"
    };
    busy.ask("BEGIN");
    for primary in [Some(old), None] {
        worker.proxy.lead(worker.epoch, primary, Some(next));
        assert!(!(0..20).any(|_| is_told()), "a transaction is open");
    }
    busy.ask("COMMIT");
    assert!((0..400).any(|_| is_told()));
    worker.proxy.lead(worker.epoch, Some(old), None);
    assert!((0..400).any(|_| !is_told()), "the gate is open again");
}

fn a_pipeline_that_is_never_empty_lets_others_in(worker: &Worker) {
    let (mut first, mut second) = (worker.pooled(), worker.pooled());
    let Step::Say(request) = messages("P =SELECT pg_sleep(0.02)|B|S") else {
        panic!()
    };
    (0..30).for_each(|_| first.send(&request));
    assert_eq!(code(&first.hear()), None);
    let waiting = std::thread::spawn(move || second.value("SELECT 1"));
    let is_served = (0..1_500).any(|_| {
        first.send(&request);
        assert_eq!(code(&first.hear()), None);
        waiting.is_finished()
    });
    assert!(
        is_served && waiting.join().unwrap() == "1",
        "the other session starves"
    );
    (1..30).for_each(|_| assert_eq!(code(&first.hear()), None));
}

fn a_cancel_request_reaches_only_its_session(worker: &Worker) {
    let (mut first, mut second) = (worker.pooled(), worker.pooled());
    let backend = first.value("SELECT pg_backend_pid()");
    assert_eq!(second.value("SELECT pg_backend_pid()"), backend);
    second.cancel();
    assert_ne!(
        first.value("SELECT pg_backend_pid()"),
        backend,
        "a backend that may still get the signal was passed on"
    );
    let [Step::Say(parse), Step::Say(close)] = ["P k=SELECT|S", "C k|P =SELECT|B|S"].map(messages) else {
        panic!()
    };
    second.say(&parse);
    let mut admin = worker.admin(&worker.proxied);
    admin.ask("SELECT pg_advisory_lock(7)");
    first.ask("BEGIN");
    first.send(&[(b'Q', b"SELECT pg_advisory_xact_lock(7); COMMIT\0".to_vec())]);
    // asyncpg does not wait for the server before it sends the data.
    second.send(&[
        (b'Q', b"COPY rows (n) FROM STDIN\0".to_vec()),
        (b'd', b"1\n".to_vec()),
        (b'c', Vec::new()),
    ]);
    // The counter may still show an earlier wait.
    std::thread::sleep(Duration::from_millis(600));
    worker.await_counter("pool/waiting", 1);
    second.cancel();
    assert_eq!(code(&second.hear()).as_deref(), Some("57014"));
    second.send(&close);
    std::thread::sleep(Duration::from_millis(600));
    worker.await_counter("pool/waiting", 1);
    second.cancel();
    assert_eq!(
        Vec::from_iter(second.hear().iter().map(|(kind, _)| *kind)),
        b"3EZ"
    );
    drop(admin);
    assert_eq!(code(&first.hear()), None);
    assert_eq!(code(&second.say(&parse)), None, "the statement was closed");
    assert_eq!(second.value("SELECT count(*) FROM rows"), "0");
}

fn the_configuration_applies_unless_the_session_overrides_it(worker: &Worker) {
    let (mut follows, mut overrides, mut admin) =
        (worker.pooled(), worker.pooled(), worker.admin("postgres"));
    overrides.ask("SET TimeZone = 'Asia/Tokyo'");
    for zone in ["Europe/Rome", "Europe/Oslo"] {
        admin.ask(&format!("ALTER SYSTEM SET TimeZone = '{zone}'"));
        admin.ask("SELECT pg_reload_conf()");
        assert!((0..5_000).any(|_| {
            assert_eq!(overrides.value("SHOW TimeZone"), "Asia/Tokyo");
            follows.value("SHOW TimeZone") == zone
        }));
    }
}

fn sessions_without_a_connection_survive_a_failover(worker: &mut Worker) {
    let (mut released, mut holding) = (worker.pooled(), worker.pooled());
    released.ask("SET app.tenant = 'a'; SET ROLE other");
    holding.ask("SET app.tenant = 'b'");
    worker.change_primary(false);
    assert_eq!(
        code(&holding.hear()).as_deref(),
        Some("57P01"),
        "its value was not read back"
    );
    assert_eq!(
        released.value("SELECT current_setting('app.tenant') || current_user"),
        "aother"
    );
}

async fn the_server_decides_on_every_login(worker: &Worker) {
    let connect = async |password: &str| {
        let target = format!(
            "host={} port={} user=secret dbname=postgres password={password}",
            worker.at[0], worker.port
        );
        let (client, connection) = tokio_postgres::connect(&target, tokio_postgres::NoTls)
            .await
            .ok()?;
        tokio::spawn(connection);
        Some(client)
    };
    let mut admin = worker.admin("postgres");
    admin.ask("SET password_encryption = 'scram-sha-256'; CREATE ROLE secret LOGIN PASSWORD 'old'");
    let mut clients = vec![connect("old").await.unwrap(), connect("old").await.unwrap()];
    for change in [
        "NOLOGIN",
        "LOGIN VALID UNTIL '2001-01-01'",
        "VALID UNTIL 'infinity' PASSWORD 'new'",
    ] {
        assert_eq!(admin.value(&format!("ALTER ROLE secret {change}")), "");
        assert!(connect("old").await.is_none(), "{change}");
    }
    clients.push(connect("new").await.unwrap());
    for client in clients.iter().rev() {
        client.query("SELECT 1", &[]).await.unwrap();
    }
    admin.terminate_backends("secret");
    let current = connect("new").await.unwrap();
    current.query("SELECT 1", &[]).await.unwrap();
    assert!(
        clients[1].query("SELECT 1", &[]).await.is_err(),
        "the old password still gives access"
    );
}

#[test]
fn connections_with_other_defaults_are_not_shared() {
    let server = Server::start();
    let worker = server.worker(0, options(&[]));
    let (mut admin, user) = (worker.admin("postgres"), &worker.user);
    let [mut old, mut holder] = [(); 2].map(|()| worker.pooled());
    holder.ask("SELECT");
    admin.ask(&format!(
        "ALTER DATABASE {} SET lock_timeout = 777",
        worker.proxied
    ));
    admin.terminate_backends(user);
    assert_eq!(old.value("SHOW lock_timeout"), "777ms");
    admin.ask(&format!("ALTER DATABASE {} RESET lock_timeout", worker.proxied));
    assert_eq!(worker.pooled().value("SHOW lock_timeout"), "0");
    admin.ask(&format!("ALTER ROLE {user} SET role other"));
    admin.terminate_backends(user);
    assert_eq!(holder.value("SELECT current_user"), "57P01");
    let mut granted = worker.pooled();
    assert_eq!(granted.value("SELECT current_user"), "other");
    admin.ask(&format!("REVOKE other FROM {user}"));
    assert_eq!(&worker.pooled().value("SELECT current_user"), user);
}

#[test]
fn clients_that_disconnect_pass_their_connection_on() {
    const CLIENTS: usize = 30;
    let server = Server::start();
    let worker = server.worker(0, options(&[]));
    let (mut holder, sessions) = (worker.pooled(), [(); CLIENTS].map(|()| worker.pooled()));
    holder.ask("BEGIN");
    let run = |mut session: Session| {
        // A client that sends transactions in quick succession keeps its connection for a moment.
        session.ask("SELECT");
        let backend = session.value("SELECT pg_backend_pid()");
        session.send(&[(b'X', Vec::new())]);
        backend
    };
    let clients = sessions.map(|session| std::thread::spawn(move || run(session)));
    worker.await_counter("pool/waiting", CLIENTS as u64);
    holder.ask("COMMIT");
    let backends = std::collections::BTreeSet::from(clients.map(|client| client.join().unwrap()));
    assert!(backends.len() < CLIENTS / 2, "{backends:?}");
}

#[test]
fn state_that_is_hard_to_list_is_neither_lost_nor_passed_on() {
    let server = Server::start();
    let mut options = options(&[]);
    options["allow_superusers"] = true.into();
    let worker = server.worker(0, options);
    let cases = [
        (
            "SELECT pg_replication_origin_create('o'), pg_replication_origin_session_setup('o')",
            "SELECT pg_replication_origin_session_is_setup()",
        ),
        (
            "SELECT pg_create_physical_replication_slot('s', false, true)",
            "SELECT active_pid = pg_backend_pid() FROM pg_replication_slots",
        ),
        (
            "SET dynamic_library_path = x; SET ROLE other",
            "RESET ROLE; SELECT current_setting('dynamic_library_path') = 'x'",
        ),
        (
            "CREATE FUNCTION public.never(text, text) RETURNS bool LANGUAGE sql AS 'SELECT false'; \
             CREATE OPERATOR public.= (FUNCTION = public.never, LEFTARG = text, RIGHTARG = text); SET search_path = public, pg_catalog; \
             SET work_mem = 777; SELECT pg_backend_pid()",
            "SELECT texteq(current_setting('work_mem'), '777kB')",
        ),
    ];
    let found = cases.map(|(state, has_state)| {
        let [mut owner, mut other] =
            [(); 2].map(|()| Session::open((worker.at[0], worker.port), "postgres", "postgres"));
        assert_eq!(code(&owner.ask(state)), None);
        [other.value(has_state), owner.value(has_state)]
    });
    assert_eq!(found, [["f", "t"]; 4]);
}

#[test]
fn other_sessions_cannot_hide_an_object_or_hold_up_the_pool() {
    let server = Server::start();
    let mut options = options(&[("size", json!(2))]);
    options["allow_superusers"] = true.into();
    let worker = server.worker(0, options);
    let open = || Session::open((worker.at[0], worker.port), "postgres", "postgres");
    let mut failed = Vec::new();
    let mut check =
        |name, found: String, expected: &str| failed.extend((found != expected).then_some((name, found)));

    // One of the two connections stays in a serializable transaction, and the other changes hands.
    let [mut creator, mut first, mut second] = [(); 3].map(|()| open());
    creator.ask("CREATE SCHEMA mine");
    creator.ask("BEGIN ISOLATION LEVEL SERIALIZABLE");
    drop([&mut first, &mut second].map(|session| session.ask("SELECT")));
    creator.ask("CREATE FUNCTION f() RETURNS text LANGUAGE sql AS $$SELECT set_config('k.v', 'x', false)$$; COMMIT AND CHAIN; SELECT");
    first.ask("SELECT f()");
    second.ask("SELECT");
    check("COMMIT AND CHAIN", first.value("SHOW k.v"), "x");

    let pid = "BEGIN ISOLATION LEVEL READ COMMITTED; SELECT pg_backend_pid(); COMMIT";
    first.ask(
        "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY, DEFERRABLE",
    );
    let backend = first.value(pid);
    check("DEFERRABLE, the next session", second.value(pid), &backend);
    check("DEFERRABLE", first.value(pid), &backend);
    check(
        "the default",
        first.value("SHOW default_transaction_isolation"),
        "serializable",
    );

    let [mut first, mut second] = [(); 2].map(|()| open());
    creator.ask("COMMIT; CREATE FUNCTION pg_temp.g() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN EXECUTE 'SELECT'; RETURN NULL; END$$");
    creator.ask("BEGIN");
    check("a temporary function", first.value(pid), &second.value(pid));
    creator.ask(
        "CREATE TABLE t (); CREATE TRIGGER g AFTER INSERT ON t EXECUTE FUNCTION pg_temp.g(); COMMIT; BEGIN",
    );
    check(
        "its trigger",
        (first.value(pid) != second.value(pid)).to_string(),
        "true",
    );
    drop((first, second));

    creator.ask(
        r"DROP TABLE t; CREATE FUNCTION h() RETURNS void LANGUAGE plpgsql SET standard_conforming_strings = off AS $$BEGIN
        PERFORM '\'', set_config('l.v', 'x', false); --'
        END$$; COMMIT; BEGIN",
    );
    let [mut first, mut second] = [(); 2].map(|()| open());
    first.ask("SELECT h()");
    second.ask("SELECT");
    check("standard_conforming_strings", first.value("SHOW l.v"), "x");
    assert_eq!(failed, []);
}

fn unseen_state_never_reaches_another_session(worker: &mut Worker) {
    worker.clean();
    let (mut first, mut second) = (worker.pooled(), worker.pooled());
    first.ask("CREATE FUNCTION run(text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END'");
    let backend =
        first.value("SELECT run('SET hidden.tenant = 1'), nextval('counter'); SELECT pg_backend_pid()");
    assert_eq!(
        second.value("SELECT pg_backend_pid() || current_setting('hidden.tenant')"),
        backend
    );
    for state in [
        "CREATE TEMP TABLE t ()",
        "SELECT pg_advisory_lock(1)",
        "LISTEN x",
        "PREPARE p AS SELECT",
    ] {
        let mut owner = worker.pooled();
        let backend = owner.value(&format!("SELECT run('{state}'); SELECT pg_backend_pid()"));
        assert_ne!(second.value("SELECT pg_backend_pid()"), backend, "{state}");
        assert_eq!(owner.value("SELECT pg_backend_pid()"), backend, "{state}");
    }
    first.ask("SELECT nextval('counter')");
    assert_eq!(second.value("SELECT lastval()"), "55000");
}

fn limits_end_in_clear_errors(one_pin: &Worker, short_wait: &Worker) {
    let [mut pinned, mut excess, mut other] = [(); 3].map(|()| one_pin.pooled());
    pinned.ask("LISTEN x");
    excess.ask("LISTEN x");
    assert_eq!(other.value("SELECT 1"), "1");
    assert_eq!(code(&excess.hear()).as_deref(), Some("53300"));
    assert_eq!(pinned.value("SELECT pg_listening_channels()"), "x");
    let (mut busy, mut waiting) = (short_wait.pooled(), short_wait.pooled());
    busy.ask("BEGIN");
    assert_eq!(waiting.value("SELECT 1"), "53300");
}
