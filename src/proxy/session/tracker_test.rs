//! Checks recorded conversations against testdata/sessions.txt, and properties of random ones.

use super::super::login::{At, Login, Step};
use super::super::userlist::Credentials;
use super::*;
use matriarch_testing::recorded;
use proptest::prelude::*;
use std::fmt::Write;
use std::path::Path;

const STARTUP: &[u8] = b"\0\0\0\x1b\0\x03\0\0user\0app\0database\0d\0\0";

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
    [&[kind][..], &length, body].concat()
}

/// Encodes client messages like `Q select 1`, `P name: select 1` and `S`.
fn client(line: &str) -> Vec<u8> {
    let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
    let kind = kind.as_bytes()[0];
    let body = match kind {
        b'Q' => format!("{rest}\0"),
        b'P' => {
            let (name, text) = rest.split_once(": ").unwrap();
            format!("{name}\0{text}\0\0\0")
        }
        b'C' => format!("S{rest}\0"),
        b'B' => format!("\0{rest}\0\0\0\0\0\0\0"),
        b'E' => "\0\0\0\0\0".to_owned(),
        _ => rest.to_owned(),
    };
    message(kind, body.as_bytes())
}

fn server(line: &str) -> Vec<u8> {
    let (kind, rest) = line.split_once(' ').unwrap_or((line, ""));
    let kind = kind.as_bytes()[0];
    let body = match kind {
        b'Z' => rest.as_bytes().to_vec(),
        b'S' => format!("{}\0", rest.replace('=', "\0")).into_bytes(),
        b'K' => b"\0\0\x01\x02real".to_vec(),
        b'R' => vec![0; 4],
        b'N' | b'E' => format!("SX\0R{rest}\0\0").into_bytes(),
        _ => format!("{rest}\0").into_bytes(),
    };
    message(kind, &body)
}

fn login() -> Vec<u8> {
    let lines = [
        "R",
        "S client_encoding=UTF8",
        "S standard_conforming_strings=on",
        "S in_hot_standby=off",
        "S default_transaction_read_only=off",
        "S TimeZone=UTC",
        "S matriarch.commit_hold=on",
        "K",
        "Z I",
    ];
    lines.map(server).concat()
}

fn logged_in() -> SessionTracker {
    let mut tracker = SessionTracker::new(STARTUP, [b'x'; SECRET]);
    tracker.follow_text();
    tracker.backend(&mut login()).unwrap();
    tracker
}

fn state(tracker: &SessionTracker) -> String {
    let mut output = String::from(if tracker.is_idle() {
        "| rests"
    } else {
        "| is at work"
    });
    if tracker.has_pending_request() && !tracker.may_have_committed() {
        output.push_str(", cannot have committed");
    }
    match tracker.movable() {
        Ok(session) => {
            writeln!(output, ", movable").unwrap();
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace('\0', " ");
            for name in &session.custom {
                writeln!(output, "| asks for {}", text(name)).unwrap();
            }
            for statement in &session.statements {
                writeln!(output, "| statement {}", text(&statement.parse).trim_end()).unwrap();
            }
        }
        Err(why) => writeln!(output, ", stays: {why}").unwrap(),
    }
    output
}

fn forward(forward: Forward, of: usize) -> String {
    match forward {
        Forward { now, held: true, .. } => format!("| {now} of {of} go on, the rest is held\n"),
        _ => String::new(),
    }
}

/// The messages in these bytes: their kinds, and their bodies as text.
fn messages(mut bytes: &[u8]) -> Vec<(u8, String)> {
    let mut all = Vec::new();
    while let Some(([kind, length @ ..], rest)) = bytes.split_first_chunk::<5>() {
        let (body, behind) = rest.split_at(u32::from_be_bytes(*length) as usize - 4);
        all.push((*kind, String::from_utf8_lossy(body).replace('\0', " ")));
        bytes = behind;
    }
    all
}

/// The session after its server has listed no settings.
fn examined(tracker: &SessionTracker) -> SessionState {
    SessionState {
        defaults: Some(b"{}"[..].into()),
        ..tracker.movable().unwrap()
    }
}

/// What a new connection lacks whose server reports the same as this one, except for these settings.
fn missing(tracker: &SessionTracker, others: &str) -> String {
    let session = examined(tracker);
    let mut server = BackendState::default();
    server.parameters = session.parameters.clone();
    for other in others.split(" + ") {
        let body = format!("{}\0", other.replace('=', "\0"));
        server.parameters.report(body.as_bytes()).unwrap();
    }
    let mut out = Vec::new();
    if let Err(why) = session.restore(&server, At::Primary, &mut out) {
        return format!("| {why}\n");
    }
    let output = messages(&out).into_iter().map(|(kind, body)| {
        let line = format!("| {} {body}", char::from(kind));
        format!("{}\n", line.lines().next().unwrap().trim_end())
    });
    output.collect()
}

/// Moves the session to another server, which accepts everything.
fn land(tracker: &mut SessionTracker) {
    let session = examined(tracker);
    let (mut other, _) = Login::new(session, Credentials::None, At::Primary);
    let mut input = login();
    loop {
        let asked = match other.feed(&input).unwrap() {
            Step::Send(asked) => asked,
            Step::Done(server) => return drop(tracker.landed(server)),
            step => panic!("{step:?}"),
        };
        let answer = |(kind, body): (u8, String)| match kind {
            b'Q' => {
                let reported = match *body.split('\'').collect::<Vec<_>>() {
                    [_, name, ", E", value, _] => server(&format!("S {name}={value}")),
                    _ => Vec::new(),
                };
                [reported, server("C x"), server("Z I")].concat()
            }
            b'P' => server("1"),
            b'D' => [server("t"), server("n")].concat(),
            _ => server("Z I"),
        };
        input = messages(&asked).into_iter().flat_map(answer).collect();
    }
}

#[test]
fn protocol_exchanges_are_tracked_as_recorded() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("session/testdata/sessions.txt");
    let script = std::fs::read_to_string(&file).unwrap();
    let mut found = String::new();
    let mut tracker = logged_in();
    for line in script.lines().filter(|line| !line.starts_with('|')) {
        writeln!(found, "{line}").unwrap();
        match line.split_at_checked(2) {
            Some(("> ", asked)) => asked
                .split(" + ")
                .for_each(|part| drop(tracker.frontend(&client(part)).unwrap())),
            Some(("< ", input)) => {
                let mut bytes = input.split(" + ").flat_map(server).collect::<Vec<_>>();
                let output = tracker.backend(&mut bytes).unwrap();
                found.push_str(&forward(output, output.length));
                tracker.answers_delivered();
            }
            Some(("= ", others)) => found.push_str(&missing(&tracker, others)),
            _ if line.starts_with("##") => tracker = logged_in(),
            _ if line == "?" => found.push_str(&state(&tracker)),
            _ if line == "cancel" => tracker.cancel_sent(),
            _ if line == "settled" => tracker.commit_confirmed(),
            _ if line == "landed" => land(&mut tracker),
            _ => assert!(line.is_empty() || line.starts_with('#'), "{line}"),
        }
    }
    recorded(&file, &found);
}

#[test]
fn an_unverified_server_gets_no_cleartext_or_md5_password() {
    let login = || {
        let session = logged_in().movable().unwrap();
        Login::new(session, Credentials::Password("secret".into()), At::Primary).0
    };
    for request in [message(b'R', b"\0\0\0\x03"), message(b'R', b"\0\0\0\x05salt")] {
        assert!(login().feed(&request).is_ok());
        assert!(login().untrusted().feed(&request).is_err());
    }
}

#[test]
fn a_session_that_was_not_examined_is_not_restored() {
    let (mut other, _) = Login::new(logged_in().movable().unwrap(), Credentials::None, At::Primary);
    assert_eq!(
        other.feed(&login()).unwrap_err().to_string(),
        Fixed::NotExamined.to_string()
    );
}

#[test]
fn the_cancel_key_is_replaced_in_transit() {
    for size in 1..=login().len() {
        let mut tracker = SessionTracker::new(STARTUP, [b'x'; SECRET]);
        let mut passed = Vec::new();
        for piece in login().chunks_mut(size) {
            assert!(!tracker.is_ready());
            assert_eq!(tracker.backend(piece).unwrap().now, piece.len());
            passed.extend_from_slice(piece);
        }
        assert!(tracker.is_ready() && tracker.is_idle());
        let keys = [b"xxxx", b"real"].map(|secret| [b"\0\0\x01\x02", &secret[..]].concat());
        let [issued, real] = keys.map(|key| BackendKey::of(&key).unwrap());
        assert_eq!(tracker.keys(), Some((&issued, &real)));
        let text = String::from_utf8_lossy(&passed).into_owned();
        assert!(text.contains("xxxx") && !text.contains("real"), "{text}");
    }
}

#[test]
fn an_untracked_session_still_reports_whether_it_is_idle() {
    let mut tracker = SessionTracker::new(STARTUP, [0; SECRET]);
    tracker.backend(&mut login()).unwrap();
    tracker.frontend(&client("P : select my_function()")).unwrap();
    assert!(!tracker.is_idle());
    tracker.frontend(&client("S")).unwrap();
    tracker
        .backend(&mut [server("1"), server("Z I")].concat())
        .unwrap();
    assert!(tracker.is_idle());
    assert_eq!(tracker.movable(), Err(Fixed::NotFollowed));
}

#[test]
fn exceeding_the_tracking_limits_makes_a_session_unmovable() {
    let mut tracker = logged_in();
    let text = "x".repeat(100 << 10);
    for (name, why) in [("a", None), ("b", None), ("c", Some(Fixed::TooMuch))] {
        let parse = client(&format!("P {name}: select '{text}'"));
        for piece in parse.chunks(1000) {
            tracker.frontend(piece).unwrap();
        }
        tracker.frontend(&client("S")).unwrap();
        tracker
            .backend(&mut [server("1"), server("t x"), server("n"), server("Z I")].concat())
            .unwrap();
        assert_eq!(tracker.movable().err(), why);
    }
    tracker.frontend(&client("Q deallocate all")).unwrap();
    tracker
        .backend(&mut [server("C DEALLOCATE ALL"), server("Z I")].concat())
        .unwrap();
    assert_eq!(tracker.movable().err(), Some(Fixed::TooMuch));
    let mut tracker = logged_in();
    for at in 0..5000 {
        tracker.frontend(&client("S")).unwrap();
        assert!(!tracker.is_idle(), "{at}");
    }
    for _ in 0..5000 {
        tracker.backend(&mut server("Z I")).unwrap();
    }
    assert!(!tracker.is_idle(), "a pipeline that deep is not followed");
}

#[test]
fn statement_types_are_requested_transparently_to_the_client() {
    for size in [1, 3, 7, 100] {
        let mut tracker = logged_in();
        let parse = [client("P : select 1"), client("P a: select $1"), client("S")].concat();
        let inserted = tracker.frontend(&parse).unwrap();
        let [question] = &*inserted else {
            panic!("{inserted:?}")
        };
        assert_eq!(question.message, message(b'D', b"Sa\0"));
        assert_eq!(parse.get(question.at..), Some(&*client("S")));
        let ours = [server("t int"), server("T x")].concat();
        let notice = server("N careful");
        let mut answer = [
            server("1"),
            server("1"),
            notice.clone(),
            ours,
            server("t own"),
            server("Z I"),
        ]
        .concat();
        let mut passed = Vec::new();
        for piece in answer.chunks_mut(size) {
            let forward = tracker.backend(piece).unwrap();
            assert_eq!(forward.now, forward.length);
            passed.extend_from_slice(&piece[..forward.now]);
        }
        let expected = [server("1"), server("1"), notice, server("t own"), server("Z I")].concat();
        assert_eq!(passed, expected, "in pieces of {size}");
        assert_eq!(tracker.movable().unwrap().statements.len(), 1);
    }
}

#[test]
fn invalid_protocol_messages_are_an_error() {
    let http = b"GET / HTTP/1.1\r\n\r\n";
    assert_eq!(logged_in().frontend(http), Err(ProtocolViolation));
    assert_eq!(logged_in().backend(&mut http.to_vec()), Err(ProtocolViolation));
    assert_eq!(logged_in().frontend(b"Q\0\0\0\x03"), Err(ProtocolViolation));
    assert_eq!(logged_in().frontend(b"Q\x7f\xff\xff\xff"), Err(ProtocolViolation));
    assert_eq!(
        logged_in().backend(&mut message(b'Z', b"X")),
        Err(ProtocolViolation)
    );
    assert_eq!(
        logged_in().backend(&mut message(b'Z', b"II")),
        Err(ProtocolViolation)
    );
}

/// A message of one side.
#[derive(Clone, Debug)]
enum SentBy {
    Client(&'static str),
    Server(&'static str),
}

fn input() -> impl Strategy<Value = SentBy> {
    let client = prop::sample::select(vec![
        "Q select 1",
        "Q set work_mem = '1MB'",
        "Q set work_mem = 1; listen x",
        "Q discard all",
        "P : select 1",
        "P a: select 2",
        "P b: set x.y = 1",
        "B",
        "E",
        "S",
        "C a",
        "d xyz",
        "c",
        "f no",
        "F",
        "H",
        "X",
    ]);
    let server = prop::sample::select(vec![
        "Z I",
        "Z T",
        "Z E",
        "C SET",
        "C DISCARD ALL",
        "1",
        "2",
        "3",
        "E x",
        "N x",
        "N SyncRepWaitForLSN",
        "G",
        "H",
        "D row",
        "S TimeZone=Asia/Tokyo",
        "S a=b",
        "K",
    ]);
    prop_oneof![client.prop_map(SentBy::Client), server.prop_map(SentBy::Server)]
}

/// Replays a conversation, splitting consecutive bytes of one side into pieces of this size. Returns the state after each run and
/// the forwarded bytes.
fn converse(all: &[SentBy], size: usize) -> (String, Vec<u8>) {
    let mut tracker = logged_in();
    let mut passed = Vec::new();
    let mut output = String::new();
    let one_side = |a: &SentBy, b: &SentBy| matches!(a, SentBy::Client(_)) == matches!(b, SentBy::Client(_));
    for run in all.chunk_by(one_side) {
        let mut bytes = run
            .iter()
            .flat_map(|input| match input {
                SentBy::Client(line) => client(line),
                SentBy::Server(line) => server(line),
            })
            .collect::<Vec<_>>();
        let mut kept = false;
        for piece in bytes.chunks_mut(size) {
            if matches!(run.first(), Some(SentBy::Client(_))) {
                tracker.frontend(piece).unwrap();
            } else {
                let forward = tracker.backend(piece).unwrap();
                let now = if kept { 0 } else { forward.now };
                kept |= forward.held;
                passed.extend_from_slice(&piece[..now]);
            }
        }
        if kept {
            output.push('h');
            tracker.commit_confirmed();
        }
        output.push_str(&state(&tracker));
    }
    (output, passed)
}

proptest! {
    #[test]
    fn any_split_of_the_input_gives_the_same_result(all in prop::collection::vec(input(), 0..30), size in 1_usize..40) {
        prop_assert_eq!(converse(&all, size), converse(&all, 1 << 20));
    }

    #[test]
    fn garbage_never_panics(
        client in prop::collection::vec(any::<u8>(), 0..200),
        mut server in prop::collection::vec(any::<u8>(), 0..200),
        kind in any::<u8>(),
    ) {
        let mut tracker = logged_in();
        let _ = tracker.frontend(&client);
        let _ = tracker.backend(&mut server);
        let mut tracker = logged_in();
        let _ = tracker.frontend(&message(kind, &client));
        let _ = tracker.backend(&mut message(kind, &server));
        let _ = tracker.movable();
    }
}

#[test]
fn an_unanswered_request_may_have_been_committed() {
    let mut tracker = logged_in();
    assert!(!tracker.has_pending_request());
    tracker.frontend(&client("Q insert into t values (1)")).unwrap();
    assert!(tracker.has_pending_request());
    let answer = [server("C INSERT 0 1"), server("Z I")].concat();
    tracker.backend(&mut answer.clone()).unwrap();
    assert!(!tracker.has_pending_request());
    // After a cancelled wait for a standby, the answer may arrive but is not known to be true.
    tracker.frontend(&client("Q insert into t values (2)")).unwrap();
    let answer = [server("N SyncRepWaitForLSN"), answer].concat();
    assert!(tracker.backend(&mut answer.clone()).unwrap().held);
    assert!(tracker.has_pending_request());
    tracker.commit_confirmed();
    assert!(!tracker.has_pending_request());
}

#[test]
fn a_client_expects_the_disconnect_after_terminate_or_a_server_error() {
    let mut tracker = logged_in();
    tracker.frontend(&client("Q select 1")).unwrap();
    tracker.backend(&mut server("E ProcessInterrupts")).unwrap();
    assert!(tracker.client_knows_end());
    tracker.backend(&mut server("Z I")).unwrap();
    assert!(!tracker.client_knows_end(), "that was one statement's error");
    tracker.frontend(&client("X")).unwrap();
    assert!(tracker.client_knows_end());
}

#[test]
fn without_the_commit_hold_every_possible_commit_awaits_a_proof() {
    let is_held = |requests: &[(&str, &str, &str)]| {
        let mut tracker = SessionTracker::new(STARTUP, [b'x'; SECRET]);
        tracker.follow_text();
        let login = [
            "R",
            "S client_encoding=UTF8",
            "S standard_conforming_strings=on",
            "K",
            "Z I",
        ];
        assert!(!tracker.backend(&mut login.map(server).concat()).unwrap().held);
        let held = requests.iter().map(|(request, completion, ready)| {
            tracker.frontend(&client(request)).unwrap();
            let mut answer = [server(completion), server(ready)].concat();
            let held = tracker.backend(&mut answer).unwrap().held;
            tracker.commit_confirmed();
            tracker.answers_delivered();
            held
        });
        held.collect::<Vec<_>>()
    };
    let begin = ("Q begin", "C BEGIN", "Z T");
    assert_eq!(is_held(&[("Q select f()", "C SELECT 1", "Z I")]), [true]);
    let block = [
        begin,
        ("Q select f()", "C SELECT 1", "Z T"),
        ("Q commit", "C COMMIT", "Z I"),
    ];
    assert_eq!(is_held(&block), [false, false, true]);
    let prepare = ("Q prepare transaction 'a'", "C PREPARE TRANSACTION", "Z I");
    assert_eq!(is_held(&[begin, prepare]), [false, true]);
}
