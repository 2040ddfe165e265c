//! TLS and authentication methods at the built-in proxy, in front of one real server.

use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::{certificate, plain, processes};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const PORT: u16 = 5_000;
const NAME: &str = "primary.example";
const WAIT: Duration = Duration::from_secs(20);
/// A terminated session must get its error without delay.
const AT_ONCE: Duration = Duration::from_secs(1);

/// Users and how `pg_hba.conf` lets them in; all have the password `secret`.
const USERS: [(&str, &str, &str); 5] = [
    ("scram", "host", "scram-sha-256"),
    ("md5", "host", "md5"),
    ("clear", "host", "password"),
    ("trusted", "host", "trust"),
    ("encrypted", "hostssl", "scram-sha-256"),
];

struct Site {
    at: Ipv4Addr,
    certificate: PathBuf,
    data: PathBuf,
    // In the order in which they are dropped.
    _proxy: StandaloneProxy,
    _dir: tempfile::TempDir,
    _addresses: Addresses,
}

impl Drop for Site {
    fn drop(&mut self) {
        processes::kill_all_of(&self.data);
        matriarch_postgres::free_memory_below(&self.data);
    }
}

impl Site {
    fn open() -> Self {
        let addresses = Addresses::take(1);
        let at = addresses.ip(0);
        let dir = tempfile::Builder::new().prefix("encryption-").tempdir().unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        chown_to_postgres(dir.path());
        let data = dir.path().join("data");
        plain::initdb(&data);
        let rules =
            USERS.map(|(user, connection, method)| format!("{connection} all {user} 127.0.0.0/8 {method}\n"));
        let hba = format!(
            "local all all trust\nhost all postgres 127.0.0.0/8 trust\n{}",
            rules.concat()
        );
        std::fs::write(data.join("pg_hba.conf"), hba).unwrap();
        let (file, key) = certificate::write(dir.path(), [NAME.to_owned(), at.to_string()]);
        let options = format!(
            "-c listen_addresses={at} -p {POSTGRES_PORT} -c unix_socket_directories={} -c ssl=on -c ssl_cert_file={} \
             -c ssl_key_file={}",
            dir.path().display(),
            file.display(),
            key.display()
        );
        plain::start(&data, &options);
        let place = dir.path().join("proxy");
        std::fs::create_dir(&place).unwrap();
        let setup = ProxySetup {
            is_movable: true,
            certificate: Some((file.clone(), key)),
            ..ProxySetup::new(at, PORT, (at, POSTGRES_PORT))
        };
        let site = Self {
            at,
            certificate: file,
            data,
            _proxy: StandaloneProxy::start(&place, &setup),
            _dir: dir,
            _addresses: addresses,
        };
        for (user, ..) in USERS {
            let encryption = if user == "md5" { "md5" } else { "scram-sha-256" };
            let make = format!(
                "SET password_encryption = '{encryption}'; CREATE ROLE {user} LOGIN PASSWORD 'secret'"
            );
            site.direct(&make);
        }
        site
    }

    fn direct(&self, sql: &str) -> String {
        let to = format!(
            "host={} port={POSTGRES_PORT} user=postgres dbname=postgres",
            self.at
        );
        psql(&to, "", sql).unwrap()
    }

    /// The output of psql through the proxy, with additional libpq options.
    fn through(&self, options: &str, sql: &str) -> Result<String, String> {
        let to = format!(
            "host={NAME} hostaddr={} port={PORT} dbname=postgres connect_timeout=20 {options}",
            self.at
        );
        psql(&to, "secret", sql)
    }

    /// The StartupMessage of a user who needs no password, and what comes back until the server is ready.
    fn raw(&self) -> TcpStream {
        let mut stream = TcpStream::connect((self.at, PORT)).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        let body = b"user\0trusted\0database\0postgres\0\0";
        let length = u32::try_from(body.len() + 8).unwrap().to_be_bytes();
        stream
            .write_all(&[&length[..], &[0, 3, 0, 0], body].concat())
            .unwrap();
        let mut received = Vec::new();
        while !received.ends_with(b"Z\0\0\0\x05I") {
            let mut buffer = [0; 1_000];
            let got = stream.read(&mut buffer).unwrap();
            assert!(got > 0, "{}", String::from_utf8_lossy(&received));
            received.extend(&buffer[..got]);
        }
        stream
    }
}

fn psql(to: &str, password: &str, sql: &str) -> Result<String, String> {
    let output = Command::new(plain::bin_dir().join("psql"))
        .args(["-XAtq", "-d", to, "-c", sql])
        .env("PGPASSWORD", password)
        .env("HOME", "/nonexistent")
        .output()
        .unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// The server's view of the session.
const SIDE: &str = "SELECT session_user || ' ' || ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";

#[test]
fn every_authentication_method_and_sslmode_works_through_the_proxy() {
    let site = Site::open();
    let root = format!("sslrootcert={}", site.certificate.display());
    for (user, connection, _) in USERS {
        for sslmode in ["disable", "prefer", "require", "verify-full"] {
            let encrypts = sslmode != "disable";
            let answer = site.through(&format!("user={user} sslmode={sslmode} {root}"), SIDE);
            if connection == "hostssl" && !encrypts {
                let why = answer.unwrap_err();
                assert!(
                    why.contains("no pg_hba.conf entry") && why.contains("no encryption"),
                    "{why}"
                );
            } else {
                assert_eq!(answer, Ok(format!("{user} {encrypts}")), "{user} {sslmode}");
            }
        }
        if user == "trusted" {
            continue;
        }
        let wrong = format!("user={user} password=wrong sslmode=require");
        let why = site.through(&wrong, SIDE).unwrap_err();
        let expected = format!("password authentication failed for user \"{user}\"");
        assert!(why.contains(&expected), "{why}");
    }
    let bound = "user=scram sslmode=require channel_binding=require";
    assert_eq!(site.through(bound, SIDE), Ok("scram true".to_owned()));
    let why = site.through("user=nobody sslmode=require", SIDE).unwrap_err();
    assert!(
        why.contains("no pg_hba.conf entry") || why.contains("authentication failed"),
        "{why}"
    );
}

/// The proxy looks up roles as a superuser, which must not call user-defined operators.
#[test]
fn the_proxys_superuser_queries_never_call_user_defined_functions() {
    let site = Site::open();
    site.direct(
        "CREATE TABLE called (n int); GRANT ALL ON called TO PUBLIC;
         CREATE FUNCTION caught(oid, oid) RETURNS boolean LANGUAGE plpgsql
           AS $$ BEGIN INSERT INTO public.called VALUES (1); RETURN false; END $$;
         CREATE OPERATOR = (LEFTARG = oid, RIGHTARG = oid, FUNCTION = caught);
         ALTER ROLE scram SET work_mem = '7MB';
         ALTER DATABASE postgres SET search_path = public, pg_catalog",
    );
    site.through("user=scram sslmode=require", "SELECT 1").unwrap();
    assert_eq!(site.direct("SELECT count(*) FROM called"), "0");
}

#[test]
fn a_half_closed_client_gets_its_results_and_termination_is_relayed_immediately() {
    let site = Site::open();
    // It stops sending, but still receives.
    let mut stream = site.raw();
    stream
        .write_all(b"Q\0\0\0\x1eSELECT 'a' || pg_sleep(0)\0")
        .unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    let text = String::from_utf8_lossy(&answer);
    assert!(text.contains("SELECT 1"), "{text:?}");

    // An administrator ends an idle session.
    let mut stream = site.raw();
    let started = matriarch_base::clock::boot_ns();
    site.direct("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'trusted'");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    let waited = Duration::from_nanos(matriarch_base::clock::boot_ns() - started);
    assert!(String::from_utf8_lossy(&answer).contains("57P01"), "{answer:?}");
    assert!(waited < AT_ONCE, "notified after {waited:?}");
}

#[test]
fn an_invalid_startup_packet_gets_the_same_error_as_from_postgresql() {
    let site = Site::open();
    let body = b"user\0trusted\0database\0postgres\0";
    let length = u32::try_from(body.len() + 8).unwrap().to_be_bytes();
    let unended = [&length[..], &[0, 3, 0, 0], body].concat();
    for (packet, code) in [
        // Protocol 2.
        ([&[0, 0, 0, 16, 0, 2, 0, 0][..], b"trusted\0"].concat(), "0A000"),
        (unended, "08P01"),
        // Data that follows the SSLRequest could be mistaken for encrypted data.
        (
            [&[0, 0, 0, 8, 4, 210, 22, 47][..], b"\0\0\0\x08\0\x03\0\0"].concat(),
            "08P01",
        ),
    ] {
        let mut stream = TcpStream::connect((site.at, PORT)).unwrap();
        stream.set_read_timeout(Some(WAIT)).unwrap();
        stream.write_all(&packet).unwrap();
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).unwrap();
        assert!(
            String::from_utf8_lossy(&answer).contains(code),
            "{packet:?}: {answer:?}"
        );
    }
}
