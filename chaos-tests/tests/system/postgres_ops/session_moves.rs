//! A session's state is tracked on one connection and moved to another, with every authentication method.

use crate::postgres_ops::site::{Server, Site, until};
use matriarch_proxy::session::{
    At, BackendState, Credentials, Effects, Examination, Examined, Fixed, Login, LoginError, SECRET,
    SessionState, SessionTracker, Step, Userlist, with_insertions,
};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

const PASSWORD: &str = "it's \"so\"";
const WAIT: Duration = Duration::from_secs(20);

/// Which rule of `pg_hba.conf` a connection meets is decided by where it comes from.
const TRUST: &str = "127.0.0.1";
const SCRAM: &str = "127.0.0.2";
const MD5: &str = "127.0.0.3";
const CLEAR: &str = "127.0.0.4";
const NOBODY: &str = "127.0.0.5";

async fn connect(from: &str, server: &Server) -> TcpStream {
    let endpoint = server.endpoint();
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(format!("{from}:0").parse().unwrap()).unwrap();
    let to = format!("{}:{}", endpoint.host, endpoint.port).parse().unwrap();
    timeout(WAIT, socket.connect(to)).await.unwrap().unwrap()
}

/// The StartupMessage of protocol 3.0.
fn startup(user: &str) -> Vec<u8> {
    let options = [
        ("user", user),
        ("database", "postgres"),
        ("application_name", "first"),
        ("options", "-c geqo=off"),
    ];
    let mut body = vec![0, 3, 0, 0];
    for (name, value) in options {
        body.extend_from_slice(format!("{name}\0{value}\0").as_bytes());
    }
    body.push(0);
    let length = u32::try_from(body.len() + 4).unwrap();
    [&length.to_be_bytes()[..], &body].concat()
}

fn message(kind: u8, body: &str) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[kind][..], &length, body.as_bytes()].concat()
}

/// A client and the proxy beside it.
struct Session {
    stream: TcpStream,
    follower: SessionTracker,
}

impl Session {
    async fn open(server: &Server, user: &str) -> Self {
        let mut stream = connect(TRUST, server).await;
        let first = startup(user);
        stream.write_all(&first).await.unwrap();
        let mut follower = SessionTracker::new(&first, [7; SECRET]);
        follower.follow_text();
        let mut session = Self { stream, follower };
        session.read_response().await;
        session
    }

    /// Reads the server's messages until the session is idle.
    async fn read_response(&mut self) -> String {
        let mut all = Vec::new();
        let mut buffer = [0; 1000];
        while !self.follower.is_idle() {
            let got = timeout(WAIT, self.stream.read(&mut buffer))
                .await
                .unwrap()
                .unwrap();
            assert!(got > 0, "{}", String::from_utf8_lossy(&all));
            let forward = self.follower.backend(&mut buffer[..got]).unwrap();
            // These servers lack the commit hold, and wait for no standby.
            if forward.held {
                self.follower.commit_confirmed();
            } else {
                assert_eq!(forward.now, forward.length);
            }
            all.extend_from_slice(&buffer[..forward.length]);
        }
        String::from_utf8_lossy(&all).into_owned()
    }

    async fn exchange(&mut self, messages: &[(u8, &str)]) -> String {
        let bytes = messages
            .iter()
            .flat_map(|(kind, body)| message(*kind, body))
            .collect::<Vec<_>>();
        let insertions = self.follower.frontend(&bytes).unwrap();
        let bytes = with_insertions(&bytes, &insertions);
        self.stream.write_all(&bytes).await.unwrap();
        self.read_response().await
    }

    async fn query(&mut self, sql: &str) -> String {
        self.exchange(&[(b'Q', &format!("{sql}\0"))]).await
    }

    /// Moves the session to this server, connecting from this address.
    async fn move_to(
        &mut self,
        server: &Server,
        from: &str,
        credentials: Credentials,
    ) -> Result<(), LoginError> {
        let replay = self.examined().await.unwrap();
        self.move_with(replay, server, from, credentials).await
    }

    async fn move_with(
        &mut self,
        replay: SessionState,
        server: &Server,
        from: &str,
        credentials: Credentials,
    ) -> Result<(), LoginError> {
        let (mut login, first) = Login::new(replay.clone(), credentials, At::Primary);
        let mut stream = connect(from, server).await;
        stream.write_all(&first).await.unwrap();
        let landed = log_in(&mut login, &mut stream).await?;
        self.land(stream, landed.expect("no standby"));
        Ok(())
    }

    /// Queries the server for the session's state.
    async fn examine(&mut self, replay: &SessionState) -> Examined {
        let (mut examination, question) = Examination::new(replay);
        self.stream.write_all(&question).await.unwrap();
        let mut buffer = [0; 100];
        loop {
            let got = timeout(WAIT, self.stream.read(&mut buffer))
                .await
                .unwrap()
                .unwrap();
            assert!(got > 0, "the server has hung up");
            if let Some(found) = examination.feed(&buffer[..got]).unwrap() {
                assert!(!found.is_refused);
                return found;
            }
        }
    }

    async fn examined(&mut self) -> Result<SessionState, Fixed> {
        let mut state = self.follower.movable()?;
        state.correct(self.examine(&state).await)?;
        Ok(state)
    }

    /// Moves the session with the state that the server reports.
    async fn move_examined(&mut self, server: &Server) -> Result<(), Fixed> {
        let replay = self.examined().await?;
        self.move_with(replay, server, TRUST, Credentials::None)
            .await
            .unwrap();
        Ok(())
    }

    fn land(&mut self, stream: TcpStream, landed: BackendState) {
        let before = self.follower.keys().unwrap().1.clone();
        let _ = self.follower.landed(landed);
        assert_ne!(self.follower.keys().unwrap().1, &before);
        self.stream = stream;
    }
}

/// Completes the login; returns nothing if the server is a standby.
async fn log_in(login: &mut Login, stream: &mut TcpStream) -> Result<Option<BackendState>, LoginError> {
    let mut buffer = [0; 100];
    loop {
        let got = timeout(WAIT, stream.read(&mut buffer)).await.unwrap().unwrap();
        assert!(got > 0, "the server has hung up");
        match login.feed(&buffer[..got])? {
            Step::More => {}
            Step::Send(bytes) => stream.write_all(&bytes).await.unwrap(),
            Step::AwaitingPromotion => return Ok(None),
            Step::Done(landed) => return Ok(Some(landed)),
        }
    }
}

fn secret() -> Credentials {
    let text = "\"a\" \"it's \"\"so\"\"\"\n";
    Userlist::parse(text).unwrap().of("a")
}

/// A primary that admits the roles `scram` and `md5`, named after their password hashes, by every rule.
async fn primary(site: &Site) -> Server {
    let server = site.primary(0).await;
    let quoted = PASSWORD.replace('\'', "''");
    server
        .sql(&format!(
            "SET password_encryption = 'scram-sha-256'; CREATE ROLE scram LOGIN PASSWORD '{quoted}';
             SET password_encryption = 'md5'; CREATE ROLE md5 LOGIN PASSWORD '{quoted}'"
        ))
        .await;
    let mut conf = server.conf(None);
    let rule = |from: &str, method: &str| format!("host all scram,md5 {from}/32 {method}");
    let rules = [
        rule(TRUST, "trust"),
        rule(SCRAM, "scram-sha-256"),
        rule(MD5, "md5"),
        rule(CLEAR, "password"),
        rule(NOBODY, "reject"),
    ];
    let others = conf.hba.take().unwrap_or_default();
    conf.hba = Some(rules.into_iter().chain(others).collect());
    server.postgres.conf().write(&conf).await.unwrap();
    server.sql("SELECT pg_reload_conf()").await;
    until("the new rules", 20, async || {
        let mut stream = connect(TRUST, &server).await;
        stream.write_all(&startup("scram")).await.unwrap();
        let mut answer = [0; 9];
        stream.read_exact(&mut answer).await.is_ok() && answer == *b"R\0\0\0\x08\0\0\0\0"
    })
    .await;
    server
}

#[tokio::test]
async fn a_moved_session_keeps_its_state() {
    let site = Site::new();
    let server = primary(&site).await;
    let methods = [
        ("scram", TRUST, Credentials::None),
        ("scram", SCRAM, secret()),
        ("scram", MD5, secret()),
        ("md5", MD5, secret()),
        ("scram", CLEAR, secret()),
    ];
    for (user, from, credentials) in methods {
        let mut session = Session::open(&server, user).await;
        session
            .query("SET TimeZone = 'Asia/Tokyo'; SET application_name = 'it''s \\ me'")
            .await;
        session.query("SET statement_timeout = '54321ms'").await;
        session.query("SET work_mem = '7MB'").await;
        session.query("SET search_path = pg_catalog").await;
        let parsed = [
            (
                b'P',
                "mine\0SELECT count(*) FROM pg_class WHERE relname = $1\0\0\0",
            ),
            (b'S', ""),
        ];
        session.exchange(&parsed).await;
        session.move_to(&server, from, credentials).await.unwrap();
        for (setting, expected) in [
            ("TimeZone", "Asia/Tokyo"),
            ("application_name", "it's \\ me"),
            ("statement_timeout", "54321ms"),
            ("work_mem", "7MB"),
            ("search_path", "pg_catalog"),
            ("geqo", "off"),
        ] {
            let shown = session.query(&format!("SHOW {setting}")).await;
            assert!(
                shown.contains(expected),
                "{user} from {from}: {setting} is {shown:?}"
            );
        }
        let run = [
            (b'B', "\0mine\0\0\0\0\x01\0\0\0\x08pg_class\0\0"),
            (b'E', "\0\0\0\0\0"),
            (b'S', ""),
        ];
        let answer = session.exchange(&run).await;
        assert!(answer.contains("SELECT 1"), "{user} from {from}: {answer:?}");
        session.follower.movable().unwrap();
        // Once more, from where it is now.
        session.move_to(&server, TRUST, Credentials::None).await.unwrap();
        assert!(session.query("SHOW work_mem").await.contains("7MB"));
        session.query("DISCARD ALL").await;
        session.move_to(&server, TRUST, Credentials::None).await.unwrap();
        assert!(!session.query("SHOW statement_timeout").await.contains("54321"));
    }
}

#[tokio::test]
async fn a_session_that_cannot_be_moved_reports_the_reason() {
    let site = Site::new();
    let server = primary(&site).await;
    let mut session = Session::open(&server, "scram").await;
    let wrong = Credentials::Password("wrong".to_owned());
    for (from, credentials, expected) in [
        (SCRAM, Credentials::None, "the server requires a SCRAM password"),
        (CLEAR, Credentials::None, "the server requires a password"),
        (SCRAM, wrong.clone(), "(28P01)"),
        (CLEAR, wrong, "(28P01)"),
        (NOBODY, secret(), "(28000)"),
    ] {
        let error = session.move_to(&server, from, credentials).await.unwrap_err();
        assert!(error.to_string().contains(expected), "{from}: {error}");
    }
    // The old connection is unaffected.
    assert!(session.query("SELECT 1").await.contains("SELECT 1"));
    // The same user is not the same there.
    server.sql("ALTER ROLE scram SUPERUSER").await;
    let error = session
        .move_to(&server, TRUST, Credentials::None)
        .await
        .unwrap_err();
    assert_eq!(error, LoginError::Differs("is_superuser".to_owned()));
    session.query("LISTEN x").await;
    assert_eq!(session.examined().await, Err(Fixed::Listens));
}

#[tokio::test]
async fn restoring_statements_does_not_wait_for_a_deferrable_snapshot() {
    let site = Site::new();
    let server = primary(&site).await;
    let mut session = Session::open(&server, "scram").await;
    let parsed = [(b'P', "mine\0SELECT 1\0\0\0"), (b'S', "")];
    session.exchange(&parsed).await;
    session
        .query(
            "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY, DEFERRABLE",
        )
        .await;
    let mut writer = Session::open(&server, "scram").await;
    // The tracker is bypassed, because it would wait for the end of the transaction.
    let begin = message(
        b'Q',
        "BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT txid_current()\0",
    );
    writer.stream.write_all(&begin).await.unwrap();
    writer.stream.read_u8().await.unwrap();
    session.move_to(&server, TRUST, Credentials::None).await.unwrap();
    let shown = session.query("SHOW transaction_isolation").await;
    assert!(shown.contains("serializable"), "{shown:?}");
}

#[tokio::test]
async fn a_session_is_not_moved_to_a_standby() {
    let site = Site::new();
    let server = primary(&site).await;
    let standby = site.standby(1, &server).await;
    let mut session = Session::open(&server, "scram").await;
    let error = session.move_to(&standby, SCRAM, secret()).await.unwrap_err();
    assert_eq!(error, LoginError::Standby);
}

#[tokio::test]
async fn a_session_prepared_on_a_standby_becomes_usable_after_promotion() {
    let site = Site::new();
    let server = primary(&site).await;
    let standby = site.standby(1, &server).await;
    let mut session = Session::open(&server, "scram").await;
    session.query("SET statement_timeout = '54321ms'").await;
    let parsed = [(b'P', "mine\0SELECT pg_is_in_recovery()\0\0\0"), (b'S', "")];
    session.exchange(&parsed).await;
    let mut stands = Vec::new();
    let replay = session.examined().await.unwrap();
    for _ in 0..2 {
        let (mut login, first) = Login::new(replay.clone(), secret(), At::Standby);
        let mut stream = connect(SCRAM, &standby).await;
        stream.write_all(&first).await.unwrap();
        assert!(log_in(&mut login, &mut stream).await.unwrap().is_none());
        stands.push((login, stream));
    }
    // Before its promotion, the server reports that it is a standby.
    let (mut login, mut stream) = stands.remove(0);
    stream.write_all(&login.arrive()).await.unwrap();
    let error = log_in(&mut login, &mut stream).await.unwrap_err();
    assert_eq!(error, LoginError::Standby);
    standby.session.promote().await.unwrap();
    standby
        .until("it is promoted", 20, |probe| !probe.in_recovery)
        .await;
    let (mut login, mut stream) = stands.remove(0);
    stream.write_all(&login.arrive()).await.unwrap();
    let landed = log_in(&mut login, &mut stream).await.unwrap();
    session.land(stream, landed.expect("it is the primary"));
    assert!(session.query("SHOW statement_timeout").await.contains("54321"));
    let run = [(b'B', "\0mine\0\0\0\0\0\0\0"), (b'E', "\0\0\0\0\0"), (b'S', "")];
    assert!(session.exchange(&run).await.contains("SELECT 1"));
    session.follower.movable().unwrap();
}

#[tokio::test]
async fn session_state_not_visible_in_sql_text_is_read_from_the_server_and_restored() {
    let site = Site::new();
    let server = primary(&site).await;
    let mut session = Session::open(&server, "scram").await;
    for text in [
        "SELECT set_config('app.tenant', string_agg(n::text, ''), false) FROM generate_series(1, 5) AS n",
        "BEGIN; SELECT set_config('search_path', '\"$user\", pg_catalog', false); COMMIT",
        "BEGIN; SET work_mem = '7MB'; COMMIT",
        "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "SET SESSION CHARACTERISTICS AS TRANSACTION NOT DEFERRABLE",
        "LISTEN x",
        "UNLISTEN x",
    ] {
        session.query(text).await;
    }
    session
        .exchange(&[(b'P', "mine\0SELECT $1::int\0\0\0"), (b'S', "")])
        .await;
    session.move_examined(&server).await.unwrap();
    for (setting, expected) in [
        ("app.tenant", "12345"),
        ("search_path", "\"$user\", pg_catalog"),
        ("work_mem", "7MB"),
        ("default_transaction_isolation", "serializable"),
        ("geqo", "off"),
    ] {
        let shown = session.query(&format!("SHOW {setting}")).await;
        assert!(shown.contains(expected), "{setting} is {shown:?}");
    }
    let statements = session
        .query("SELECT string_agg(name, ' ') FROM pg_prepared_statements")
        .await;
    assert!(
        statements.contains("mine") && !statements.contains("matriarch"),
        "{statements:?}"
    );

    server.sql("CREATE ROLE other; GRANT other TO scram").await;
    for (text, back, why) in [
        (
            "SELECT pg_advisory_lock(7)",
            "SELECT pg_advisory_unlock_all()",
            Fixed::Locks,
        ),
        ("LISTEN x", "UNLISTEN *", Fixed::Listens),
        ("CREATE TEMP TABLE mine ()", "DROP TABLE mine", Fixed::Temporary),
        ("PREPARE sql AS SELECT 1", "DEALLOCATE sql", Fixed::Statements),
        ("SET ROLE other", "RESET ROLE", Fixed::Role),
        (
            "BEGIN; DECLARE mine CURSOR WITH HOLD FOR SELECT 1; COMMIT",
            "CLOSE mine",
            Fixed::Cursor,
        ),
    ] {
        session.query(text).await;
        assert_eq!(session.move_examined(&server).await, Err(why), "{text}");
        session.query(back).await;
        session.move_examined(&server).await.unwrap();
    }
    server.sql("ALTER ROLE scram SET role = other").await;
    let mut session = Session::open(&server, "scram").await;
    session.query("SET ROLE NONE").await;
    session.move_examined(&server).await.unwrap();
    assert!(
        session
            .query("SELECT 'is ' || current_user")
            .await
            .contains("is scram")
    );
    server.sql("ALTER ROLE scram RESET role").await;
    // State that the server cannot report still prevents a move.
    for text in [
        "SELECT setseed(0.5)",
        "SET seed = 0.5",
        "DO $$ BEGIN PERFORM set_config('app.tenant', '5', false); END $$",
    ] {
        let mut session = Session::open(&server, "scram").await;
        session.query(text).await;
        assert_eq!(session.move_examined(&server).await, Err(Fixed::Hidden), "{text}");
    }
}

#[tokio::test]
async fn a_prepared_statement_whose_types_have_changed_is_not_replayed() {
    let site = Site::new();
    let server = primary(&site).await;
    server
        .sql("CREATE TABLE at (ts timestamp); CREATE TABLE other (n int); GRANT ALL ON at, other TO scram")
        .await;
    for text in ["INSERT INTO at VALUES ($1)", "SELECT ts FROM at", "TABLE at"] {
        let mut session = Session::open(&server, "scram").await;
        let answer = session
            .exchange(&[(b'P', &format!("mine\0{text}\0\0\0")), (b'S', "")])
            .await;
        assert!(
            !answer.contains("ts"),
            "the client received an unsolicited message: {answer:?}"
        );
        server.sql("ALTER TABLE other ALTER n TYPE bigint").await;
        session.move_to(&server, TRUST, Credentials::None).await.unwrap();
        server.sql("ALTER TABLE at ALTER ts TYPE timestamptz").await;
        let error = session
            .move_to(&server, TRUST, Credentials::None)
            .await
            .unwrap_err();
        assert!(matches!(error, LoginError::Differs(_)), "{text}: {error}");
        server
            .sql("ALTER TABLE at ALTER ts TYPE timestamp; ALTER TABLE other ALTER n TYPE int")
            .await;
    }
}

/// The query that the proxy runs in a database before a session moves there.
#[tokio::test]
async fn every_kind_of_object_that_can_change_a_session_is_found() {
    let site = Site::new();
    let server = site.primary(0).await;
    let client = server.client().await;
    let query = include_str!("../../../../src/proxy/objects.sql");
    let upgrade = concat!(
        "SET application_name = matriarch;",
        include_str!("../../../../src/postgres/upgrade/freeze.sql")
    );
    for (objects, is_found) in [
        (upgrade, false),
        ("CREATE AGGREGATE a (int) (sfunc = int4pl, stype = int)", false),
        ("CREATE VIEW v AS SELECT set_config('a.b', '1', true)", false),
        ("CREATE VIEW v AS SELECT setseed(1)::text", true),
        (
            "CREATE DOMAIN d AS text DEFAULT set_config('a.b', '1', false)",
            true,
        ),
        (
            "CREATE AGGREGATE a (text, bool) (sfunc = set_config, stype = text)",
            true,
        ),
        ("CREATE OPERATOR !! (rightarg = float8, function = setseed)", true),
        (
            "CREATE TABLE t (a text); CREATE RULE r AS ON INSERT TO t DO ALSO SELECT set_config('a.b', new.a, false)",
            true,
        ),
        (
            "CREATE TABLE t (a text); CREATE TRIGGER t BEFORE UPDATE ON t FOR EACH ROW \
             WHEN (set_config('a.b', new.a, false) = '') EXECUTE FUNCTION suppress_redundant_updates_trigger()",
            true,
        ),
        (
            "CREATE FUNCTION f(a text DEFAULT set_config('a.b', '1', false)) RETURNS int LANGUAGE sql AS 'SELECT 1'",
            true,
        ),
        (
            "CREATE FUNCTION f(text, text, bool) RETURNS text LANGUAGE internal IMMUTABLE AS 'set_config_by_name'",
            true,
        ),
    ] {
        client.batch_execute(&format!("BEGIN; {objects}")).await.unwrap();
        let mut effects = Effects::default();
        for row in client.query(query, &[&100_i64]).await.unwrap() {
            effects.add(row.get(0), row.get::<_, Option<&str>>(1).map(str::as_bytes));
        }
        assert_eq!(effects != Effects::default(), is_found, "{objects}");
        client.batch_execute("ROLLBACK").await.unwrap();
    }
}
