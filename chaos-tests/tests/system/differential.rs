//! The same stream of statements twice: once directly, once through the built-in proxy, which moves the session to another primary in
//! between. Every answer has to be the same, or the session has ended with a code that docs/reference/proxy.md names.
//!
//! Both "primaries" are one server at two addresses, and the test tells the proxy what a daemon would: so a move takes milliseconds.
//! The two sessions have a database each with the same content. `STREAMS=10000 cargo test --test system differential::` runs more of them;
//! `SEED=17` shows one.

use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::{plain, processes};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const WORKERS: u64 = 3;
const STREAMS: u64 = 240;
const STEPS: u64 = 14;
const PROXY_PORT: u16 = 5_000;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the old server remains available in a switchover.
const SWITCHOVER: Duration = Duration::from_millis(80);
/// How an idle session ends that cannot be moved.
const ENDED: &str = "57P01";
/// A statement without a name that was parsed before the move.
const UNPARSED: &str = "26000";

/// A generator of numbers (splitmix64): the same stream for the same seed, everywhere.
struct Rng(u64);

impl Rng {
    fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ (z >> 31)) % u64::try_from(sides).unwrap()).unwrap()
    }

    fn one<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of[self.roll(of.len())]
    }
}

/// What happens next in a stream.
#[derive(Clone, Debug)]
enum Step {
    /// A Query.
    Query(String),
    /// Messages of the extended protocol, with a Sync at the end.
    Extended(Vec<(u8, Vec<u8>)>),
    /// Another session changes something, in both databases.
    Meanwhile(String),
    /// Another session changes the role's settings for its next login.
    Role(String),
    /// The primary changes: planned, or lost.
    Move { planned: bool },
}

const SETTINGS: [&str; 9] = [
    "work_mem",
    "statement_timeout",
    "search_path",
    "TimeZone",
    "application_name",
    "default_transaction_isolation",
    "extra_float_digits",
    "app.tenant",
    "bytea_output",
];

fn value(rng: &mut Rng, name: &str) -> String {
    let values: &[&str] = match name {
        "work_mem" => &["'1MB'", "'7MB'", "DEFAULT", "'nonsense'"],
        "statement_timeout" => &["'1h'", "7200000", "DEFAULT"],
        "search_path" => &["mine", "mine, pg_catalog", "\"$user\", mine"],
        "TimeZone" => &["'UTC'", "'Asia/Tokyo'", "LOCAL"],
        "default_transaction_isolation" => &["'serializable'", "'repeatable read'", "DEFAULT"],
        "extra_float_digits" => &["0", "3"],
        "bytea_output" => &["'escape'", "'hex'"],
        _ => &["'a'", "'it''s \"so\"'", "''"],
    };
    rng.one(values).to_owned()
}

/// One statement, without a semicolon.
fn statement(rng: &mut Rng) -> String {
    let setting = rng.one(&SETTINGS);
    let number = rng.roll(9);
    match rng.roll(34) {
        0..=3 => format!("SET {setting} = {}", value(rng, setting)),
        4 => format!("SET LOCAL {setting} = {}", value(rng, setting)),
        5 => format!("RESET {setting}"),
        6 => {
            // An hour at least: no statement takes as long.
            let value = number + 3_600_000;
            format!(
                "SELECT set_config('{setting}', '{value}', {})",
                rng.one(&["true", "false"])
            )
        }
        7..=11 => format!("SHOW {setting}"),
        12 => format!("INSERT INTO rows VALUES ({number}, '2026-12-21 12:00')"),
        13 => format!("UPDATE rows SET n = n + {number}"),
        14..=15 => "SELECT count(*), sum(n), min(at) FROM rows".to_owned(),
        16 => "SELECT 1 / 0".to_owned(),
        17 => "SELECT banana".to_owned(),
        18 => format!("CREATE TEMP TABLE IF NOT EXISTS t{number} (n int)"),
        19 => {
            "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()".to_owned()
        }
        20 => format!("SELECT pg_try_advisory_lock({number})"),
        21 => "SELECT pg_advisory_unlock_all()".to_owned(),
        22 => format!("PREPARE p{number} AS SELECT {number}"),
        23 => format!("EXECUTE p{number}"),
        24 => rng
            .one(&["DEALLOCATE ALL", "DISCARD ALL", "RESET ALL", "DISCARD TEMP"])
            .to_owned(),
        25 if number < 5 => format!("SELECT leave('{number}')"),
        25 => "TABLE tenant".to_owned(),
        26 => rng
            .one(&[
                "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
                "SET SESSION CHARACTERISTICS AS TRANSACTION READ WRITE",
                "SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY, DEFERRABLE",
            ])
            .to_owned(),
        27 => rng
            .one(&["SET ROLE other", "RESET ROLE", "SELECT current_user"])
            .to_owned(),
        28 => rng.one(&["LISTEN x", "UNLISTEN *", "NOTIFY x, 'y'"]).to_owned(),
        29 => rng
            .one(&["SELECT nextval('counter')", "SELECT setval('counter', 5)"])
            .to_owned(),
        30 => format!("DO $$ BEGIN PERFORM set_config('app.tenant', '{number}', false); END $$"),
        31 => "SET standard_conforming_strings = on".to_owned(),
        32 => format!("SELECT E'\\\\{number}'::bytea, 0.1::float8 + {number}"),
        _ => format!("ALTER TABLE rows ALTER n TYPE {}", rng.one(&["int", "bigint"])),
    }
}

/// A text of one statement or several, or one that copies rows.
fn text(rng: &mut Rng) -> String {
    match rng.roll(16) {
        0 => format!("BEGIN; {}; COMMIT", statement(rng)),
        1 => format!("BEGIN; {}; COMMIT; {}", statement(rng), statement(rng)),
        2 => format!("{}; {}", statement(rng), statement(rng)),
        3 => format!("BEGIN; {}; ROLLBACK", statement(rng)),
        4 => rng
            .one(&[
                "COPY rows FROM STDIN",
                "COPY rows TO STDOUT",
                "BEGIN",
                "COMMIT",
                "ROLLBACK",
            ])
            .to_owned(),
        5 => format!("{} -- {}", statement(rng), statement(rng)),
        _ => statement(rng),
    }
}

/// A pipeline of the extended protocol.
fn pipeline(rng: &mut Rng) -> Vec<(u8, Vec<u8>)> {
    let name = rng.one(&["", "", "a", "b", "c"]);
    let texts = [
        "INSERT INTO rows VALUES ($1, '2026-12-21 12:00')",
        "SELECT n, at FROM rows WHERE n <> $1",
        "SELECT $1::text || current_setting('TimeZone')",
        "TABLE rows LIMIT $1",
        "SET work_mem = '3MB'",
    ];
    let mut all = Vec::new();
    let parse = [name, "\0", rng.one(&texts), "\0\0\0"].concat().into_bytes();
    if rng.roll(3) > 0 {
        all.push((b'P', parse));
    }
    if rng.roll(3) == 0 {
        all.push((b'D', format!("S{name}\0").into_bytes()));
    }
    if rng.roll(4) > 0 {
        // One parameter in text, and rows in text.
        let mut bind = format!("\0{name}\0").into_bytes();
        bind.extend([0, 0, 0, 1, 0, 0, 0, 1, b'7', 0, 0]);
        all.push((b'B', bind));
        all.push((b'D', b"P\0".to_vec()));
        all.push((b'E', vec![0; 5]));
    }
    if rng.roll(8) == 0 {
        all.push((b'C', format!("S{name}\0").into_bytes()));
    }
    all.push((b'S', Vec::new()));
    all
}

fn stream(seed: u64) -> Vec<Step> {
    let mut rng = Rng(seed);
    let mut steps = Vec::new();
    for _ in 0..STEPS {
        steps.push(match rng.roll(20) {
            0..=9 => Step::Query(text(&mut rng)),
            10..=13 => Step::Extended(pipeline(&mut rng)),
            14 => Step::Meanwhile(
                rng.one(&[
                    "ALTER TABLE rows ALTER at TYPE timestamptz",
                    "ALTER TABLE rows ALTER at TYPE timestamp",
                    "ALTER TABLE rows ADD IF NOT EXISTS more int",
                    "DROP TRIGGER IF EXISTS leaves ON rows; CREATE TRIGGER leaves AFTER INSERT ON rows FOR EACH ROW EXECUTE \
                     FUNCTION leaves()",
                ])
                .to_owned(),
            ),
            15 if rng.roll(4) == 0 => Step::Role(rng.one(&["work_mem = '5MB'", "search_path = other"]).to_owned()),
            _ => Step::Move {
                planned: rng.roll(12) > 0,
            },
        });
    }
    steps
}

/// A backend message, without what differs between two databases.
type Message = (u8, Vec<u8>);

/// A connection that speaks the protocol by hand.
struct Session {
    stream: TcpStream,
    inbox: Vec<u8>,
    status: u8,
    /// The body of the last ParameterStatus of each name.
    reported: std::collections::BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Session {
    /// Sends the StartupMessage.
    fn start(at: (Ipv4Addr, u16), user: &str, database: &str) -> Self {
        let stream = TcpStream::connect(at).expect("it listens");
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        let options = format!("user\0{user}\0database\0{database}\0options\0-c search_path=mine\0\0");
        let length = u32::try_from(options.len() + 8).unwrap();
        let mut session = Self {
            stream,
            inbox: Vec::new(),
            status: b'?',
            reported: Default::default(),
        };
        let head = [length.to_be_bytes(), [0, 3, 0, 0]].concat();
        session
            .stream
            .write_all(&[head, options.into_bytes()].concat())
            .unwrap();
        session
    }

    fn open(at: (Ipv4Addr, u16), user: &str, database: &str) -> Self {
        let mut session = Self::start(at, user, database);
        let startup = session.receive();
        assert_eq!(session.status, b'I', "{}", describe(&startup));
        session
    }

    fn exchange(&mut self, messages: &[Message]) -> Vec<Message> {
        self.send(messages);
        self.receive()
    }

    fn send(&mut self, messages: &[Message]) {
        let mut bytes = Vec::new();
        for (kind, body) in messages {
            bytes.push(*kind);
            bytes.extend(u32::try_from(body.len() + 4).unwrap().to_be_bytes());
            bytes.extend(body);
        }
        // A terminated session has already received its error.
        let _ = self.stream.write_all(&bytes);
    }

    fn query(&mut self, text: &str) -> Vec<Message> {
        self.exchange(&[(b'Q', format!("{text}\0").into_bytes())])
    }

    /// Reads until ReadyForQuery or the end of the connection.
    fn receive(&mut self) -> Vec<Message> {
        let mut all = Vec::new();
        loop {
            while let Some((kind, body)) = self.next() {
                match kind {
                    b'Z' => self.status = body[0],
                    b'S' => {
                        let name = body.split(|byte| *byte == 0).next().unwrap().to_vec();
                        let is_repeated = self.reported.insert(name, body.clone()).as_ref() == Some(&body);
                        // PostgreSQL 13 also reports a value that was set without being changed.
                        if is_repeated && matriarch_chaos::plain::major() == 13 {
                            continue;
                        }
                    }
                    b'G' => {
                        let rows = b"3\t2026-12-21 12:00\n".to_vec();
                        let mut more = self.exchange(&[(b'd', rows), (b'c', Vec::new())]);
                        all.push((kind, body));
                        all.append(&mut more);
                        return all;
                    }
                    _ => {}
                }
                all.push((kind, normalize(kind, body)));
                if kind == b'Z' {
                    return all;
                }
            }
            let mut buffer = [0; 8 << 10];
            match self.stream.read(&mut buffer) {
                Ok(0) => break,
                Ok(got) => self.inbox.extend(&buffer[..got]),
                Err(why) => {
                    assert!(
                        why.kind() != std::io::ErrorKind::WouldBlock,
                        "no answer in {RESPONSE_TIMEOUT:?}: {}",
                        describe(&all)
                    );
                    break;
                }
            }
        }
        self.status = b'X';
        all
    }

    fn next(&mut self) -> Option<(u8, Vec<u8>)> {
        let length = u32::from_be_bytes(self.inbox.get(1..5)?.try_into().unwrap());
        let end = 1 + usize::try_from(length).unwrap();
        let body = self.inbox.get(5..end)?.to_vec();
        let kind = self.inbox[0];
        self.inbox.drain(..end);
        Some((kind, body))
    }
}

/// Without process ids, and without numbers of objects, which are others in another database.
fn normalize(kind: u8, mut body: Vec<u8>) -> Vec<u8> {
    let own = |number: &mut [u8; 4]| {
        if u32::from_be_bytes(*number) >= 16_384 {
            number.fill(0);
        }
    };
    match kind {
        b'A' => body[..4].fill(0),
        b't' => body[2..].as_chunks_mut().0.iter_mut().for_each(own),
        b'T' => {
            let mut at = 2;
            while at < body.len() {
                at += body[at..].iter().position(|byte| *byte == 0).unwrap() + 1;
                own(body[at..].first_chunk_mut().unwrap());
                own(body[at + 6..].first_chunk_mut().unwrap());
                at += 18;
            }
        }
        _ => {}
    }
    body
}

fn describe(messages: &[Message]) -> String {
    let mut text = String::new();
    for (kind, body) in messages {
        let body = String::from_utf8_lossy(body).replace('\0', " ");
        write!(text, "{} {body} | ", char::from(*kind)).unwrap();
    }
    text
}

/// A field of the last error; `C` is the SQLSTATE.
fn field(messages: &[Message], wanted: u8) -> Option<String> {
    let (_, body) = messages.iter().rfind(|(kind, _)| *kind == b'E')?;
    let mut fields = body.split(|byte| *byte == 0);
    let field = fields.find(|field| field.first() == Some(&wanted))?;
    Some(String::from_utf8_lossy(&field[1..]).into_owned())
}

fn code(messages: &[Message]) -> Option<String> {
    field(messages, b'C')
}

/// A stream as far as it went, shown where the test fails.
struct History(String);

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() || std::env::var_os("SEED").is_some() {
            println!("{}", self.0);
        }
    }
}

/// One server at two addresses, and a proxy of this worker alone.
struct Worker {
    user: String,
    direct: String,
    proxied: String,
    at: [Ipv4Addr; 2],
    port: u16,
    proxy: StandaloneProxy,
    epoch: u64,
    clean: bool,
    /// Whether the objects of its databases change settings beyond a transaction.
    has_effects: bool,
}

/// What became of a stream.
#[derive(Default)]
struct Tally {
    moves: AtomicU64,
    /// The errors with which sessions ended.
    ended: Mutex<BTreeMap<String, u64>>,
}

impl Worker {
    fn admin(&self, database: &str) -> Session {
        Session::open((self.at[0], POSTGRES_PORT), "postgres", database)
    }

    /// Both databases as at the beginning.
    fn clean(&mut self) {
        for database in [&self.direct, &self.proxied] {
            let mut admin = self.admin(database);
            let user = &self.user;
            let local = !self.has_effects;
            let name = if local { "statement_timeout" } else { "app.tenant" };
            let created = admin.query(&format!(
                "DROP SCHEMA IF EXISTS mine CASCADE; CREATE SCHEMA mine AUTHORIZATION {user}; SET ROLE {user}; \
                 SET search_path = mine; CREATE TABLE rows (n int, at timestamp); CREATE SEQUENCE counter; \
                 CREATE FUNCTION leave(text) RETURNS text LANGUAGE sql AS $$ SELECT set_config('work_mem', $1 || 'MB', {local}) $$; \
                 CREATE VIEW tenant AS SELECT set_config('{name}', '8h', {local}); \
                 CREATE FUNCTION leaves() RETURNS trigger LANGUAGE plpgsql AS \
                 $$ BEGIN PERFORM set_config('work_mem', '9MB', {local}); RETURN new; END $$; \
                 RESET ROLE; ALTER ROLE {user} IN DATABASE {database} RESET ALL"
            ));
            assert_eq!(code(&created), None, "{}", describe(&created));
        }
        self.clean = true;
    }

    fn change_primary(&mut self, planned: bool) {
        let next = self.at[usize::try_from((self.epoch + 1) % 2).unwrap()];
        if planned {
            self.proxy
                .set_primary(self.epoch, None, Some((next, POSTGRES_PORT)));
            std::thread::sleep(SWITCHOVER);
        }
        self.epoch += 1;
        self.proxy
            .set_primary(self.epoch, Some((next, POSTGRES_PORT)), None);
        // A query that overtook the control message would still reach the old primary, and correctly end with 40003.
        let has_arrived = || {
            let mut probe = Session::open((self.at[0], self.port), &self.user, &self.proxied);
            describe(&probe.query("SELECT inet_server_addr()")).contains(&next.to_string())
        };
        assert!(
            (0..1_000).any(|_| has_arrived()),
            "the proxy does not route to the new primary"
        );
    }

    fn run(&mut self, seed: u64, tally: &Tally) {
        // In runs of ten, so that the databases are not rebuilt for every stream.
        let has_effects = (seed / 10) % 3 == 1;
        if !self.clean || has_effects != self.has_effects {
            self.has_effects = has_effects;
            self.clean();
        }
        let proxy = (self.at[0], self.port);
        let mut direct = Session::open((self.at[0], POSTGRES_PORT), &self.user, &self.direct);
        let mut proxied = Session::open(proxy, &self.user, &self.proxied);
        let mut history = History(format!("SEED={seed}\n"));
        let mut moved = false;
        let mut fresh = true;
        let mut is_lost = false;
        let shows = std::env::var_os("SEED").is_some();
        for step in stream(seed) {
            writeln!(history.0, "  {}", shown(&step)).unwrap();
            let (expected, found) = match &step {
                Step::Query(text) => (direct.query(text), proxied.query(text)),
                Step::Extended(messages) => (direct.exchange(messages), proxied.exchange(messages)),
                Step::Meanwhile(text) if direct.status == b'I' => {
                    self.clean = false;
                    for database in [&self.direct, &self.proxied] {
                        self.admin(database)
                            .query(&format!("SET search_path = mine; {text}"));
                    }
                    continue;
                }
                Step::Role(setting) => {
                    self.clean = false;
                    let user = &self.user;
                    let database = &self.proxied;
                    self.admin("postgres")
                        .query(&format!("ALTER ROLE {user} IN DATABASE {database} SET {setting}"));
                    continue;
                }
                Step::Move { planned } if direct.status == b'I' => {
                    self.change_primary(*planned);
                    tally.moves.fetch_add(1, Ordering::Relaxed);
                    moved = true;
                    is_lost = is_lost || !planned;
                    fresh = false;
                    continue;
                }
                _ => continue,
            };
            if shows {
                writeln!(history.0, "    {}\n    {}", describe(&expected), describe(&found)).unwrap();
            }
            if expected == found {
                continue;
            }
            self.clean = false;
            let code = code(&found).unwrap_or_default();
            let is_over = moved && proxied.status == b'X' && (code == ENDED || (is_lost && code == "40003"));
            let is_unparsed = moved && code == UNPARSED;
            assert!(
                is_over || is_unparsed,
                "SEED={seed}: another answer through the proxy\ndirectly: {}\nproxied:  {}",
                describe(&expected),
                describe(&found)
            );
            let why = [code, field(&found, b'D').unwrap_or_default()].join(" ");
            *tally.ended.lock().unwrap().entry(why).or_default() += 1;
            break;
        }
        // What it has changed is the same in both, but it may have been much.
        self.clean &= fresh && !seed.is_multiple_of(8);
    }
}

fn shown(step: &Step) -> String {
    match step {
        Step::Extended(messages) => describe(messages),
        other => format!("{other:?}"),
    }
}

/// One server at two addresses.
struct Server {
    at: [Ipv4Addr; 2],
    data: PathBuf,
    dir: tempfile::TempDir,
    _addresses: Addresses,
}

impl Drop for Server {
    fn drop(&mut self) {
        processes::kill_all_of(&self.data);
        matriarch_postgres::free_memory_below(&self.data);
    }
}

impl Server {
    fn start() -> Self {
        let addresses = Addresses::take(2);
        let dir = tempfile::Builder::new()
            .prefix("differential-")
            .tempdir()
            .unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        chown_to_postgres(dir.path());
        let at = [addresses.ip(0), addresses.ip(1)];
        let data = dir.path().join("data");
        plain::initdb(&data);
        std::fs::write(
            data.join("pg_hba.conf"),
            "local all all trust\nhost all all 127.0.0.0/8 trust\n",
        )
        .unwrap();
        let options = format!(
            "-c listen_addresses={},{} -p {POSTGRES_PORT} -c unix_socket_directories={} -c fsync=off -c max_connections=100 \
         -c log_min_messages=fatal",
            at[0],
            at[1],
            dir.path().display()
        );
        plain::start(&data, &options);

        Self {
            at,
            data,
            dir,
            _addresses: addresses,
        }
    }

    /// Creates a role and its two databases, and starts a proxy.
    fn worker(&self, worker: u64) -> Worker {
        let at = self.at;
        let place = self.dir.path().join(format!("proxy-{worker}"));
        std::fs::create_dir(&place).unwrap();
        let [user, direct, proxied] = ["user", "direct", "proxied"].map(|what| format!("{what}_{worker}"));
        let mut admin = Session::open((at[0], POSTGRES_PORT), "postgres", "postgres");
        admin.query("CREATE ROLE other");
        for text in [
            format!("CREATE ROLE {user} LOGIN"),
            format!("GRANT other TO {user}"),
            format!("CREATE DATABASE {direct}"),
            format!("CREATE DATABASE {proxied}"),
        ] {
            let created = admin.query(&text);
            assert_eq!(code(&created), None, "{}", describe(&created));
        }

        let port = PROXY_PORT + 10 * u16::try_from(worker).unwrap();
        let setup = ProxySetup {
            is_movable: true,
            ..ProxySetup::new(at[0], port, (at[1], POSTGRES_PORT))
        };
        Worker {
            user,
            direct,
            proxied,
            at,
            port,
            proxy: StandaloneProxy::start(&place, &setup),
            epoch: 1,
            clean: false,
            has_effects: false,
        }
    }
}

/// The first seed and the number of streams.
fn seeds() -> (u64, u64) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("SEED") {
        Some(seed) => (seed, 1),
        None => (0, number("STREAMS").unwrap_or(STREAMS)),
    }
}

#[test]
fn a_moved_session_returns_the_same_results_as_a_direct_session() {
    let (server, (first, count)) = (Server::start(), seeds());
    let next = AtomicU64::new(first);
    let tally = Tally::default();
    std::thread::scope(|scope| {
        for worker in 0..WORKERS {
            let next = &next;
            let tally = &tally;
            let mut worker = server.worker(worker);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }
                    worker.run(seed, tally);
                }
            });
        }
    });
    drop(server);
    let moves = tally.moves.into_inner();
    let reasons = tally.ended.into_inner().unwrap();
    reasons
        .iter()
        .for_each(|(why, count)| println!("{count:6} {why}"));
    let ended: u64 = reasons.values().sum();
    println!("{count} streams, {moves} moves, {ended} sessions ended because they could not be moved");
    assert!(
        count == 1 || moves - ended > count / 2,
        "most sessions ended: the test has shown little"
    );
}
