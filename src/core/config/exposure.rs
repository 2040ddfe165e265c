//! The settings with which a password is known to strangers, or can become so.
//!
//! Earlier releases accepted them, so they are not problems of the file. They fail `check`, the first start of a node, and a reload that
//! introduces them. A node that has run with them starts.

use super::keys::{self, Presence};
use super::model::{Config, Login};
use super::problem::Problem;
use super::reader::Reader;
use super::redaction::STARS;
use super::secret::Secret;
use super::units;

/// The key that consents to the API's password on unencrypted connections.
pub const ALLOW_PLAIN_HTTP: &str = "restapi.allow_plain_http";
/// The key that consents to giving PostgreSQL's passwords to servers that have not proven their identity.
pub const ALLOW_UNVERIFIED_SERVERS: &str = "postgresql.allow_unverified_servers";

/// All of them.
pub(super) fn exposures(reader: &mut Reader, config: &Config) -> Vec<Problem> {
    let mut found = public_secrets(reader);
    let choices = [
        (ALLOW_PLAIN_HTTP, plain_http(config)),
        (ALLOW_UNVERIFIED_SERVERS, unverified_servers(config)),
    ];
    for (key, message) in choices {
        found.extend(message.map(|message| reader.problem_for(key, message)));
    }
    found
}

fn public_secrets(reader: &mut Reader) -> Vec<Problem> {
    let mut found = Vec::new();
    for (key, secrets) in reader.all_secrets() {
        let is_documented = |secret: &Secret| {
            let presence = keys::find(&key).map(|row| row.presence);
            matches!(presence, Some(Presence::Optional(example)) if example == secret.reveal())
        };
        let defect = if secrets.iter().any(|secret| secret.reveal() == STARS) {
            "is the masked value printed by --print"
        } else if secrets
            .iter()
            .any(|secret| secret.is_example() || is_documented(secret))
        {
            "still has the value of an example"
        } else {
            continue;
        };
        // `raft.password` may have been refused already.
        if reader.problems.iter().all(|problem| problem.key != key) {
            let message = format!(
                "{defect}. Hint: set your own secret on every node; see docs/how-to/change-passwords.md"
            );
            found.push(reader.problem_for(&key, message));
        }
    }
    found
}

fn is_local(address: &str) -> bool {
    units::address(address, Some(0)).is_ok_and(|(host, _)| units::is_loopback(&host))
}

fn plain_http(config: &Config) -> Option<String> {
    let api = &config.restapi;
    if api.required_login().is_none() || api.tls.is_some() || api.allow_plain_http || is_local(&api.listen) {
        return None;
    }
    Some(
        "is not set, but the REST API has a password and no TLS, so anyone who captures the traffic of another host would learn the \
         password. Hint: set restapi.certfile and restapi.keyfile; or, if the network is trusted, set this key to true"
            .to_owned(),
    )
}

fn unverified_servers(config: &Config) -> Option<String> {
    let section = config.postgresql.as_ref()?;
    let upstream = config.bootstrap.settings.standby_cluster.iter();
    let upstream = upstream.flat_map(|it| it.endpoints()).map(|server| server.host);
    let mut hosts = upstream
        .chain(section.upstream_hosts.clone())
        .chain([section.connect.host.clone()]);
    let is_on_one_machine = hosts.all(|host| units::is_loopback(&host))
        && config.raft.partner_addrs.iter().all(|address| is_local(address));
    if is_on_one_machine || section.allow_unverified_servers {
        return None;
    }
    let auth = &section.auth;
    let rewind = if auth.rewind == auth.superuser {
        "superuser"
    } else {
        "rewind"
    };
    let logins = [("replication", &auth.replication), (rewind, &auth.rewind)];
    let exposed = logins.into_iter().filter(|(_, login)| login.reveals_password());
    let roles: Vec<&str> = exposed.map(|(role, _)| role).collect();
    if roles.is_empty() {
        return None;
    }
    Some(format!(
        "is not set, but whoever answers at the address of a member could ask for the password of {} in clear text. Hint: under \
         postgresql.authentication, give each of these `sslmode: verify-full` and sslrootcert, or `channel_binding: require` (both need \
         TLS); or, if the network is trusted, set this key to true",
        roles.join(" and ")
    ))
}

impl Login {
    /// Whether libpq sends its password in any form to a server that has not proven its identity.
    fn reveals_password(&self) -> bool {
        let verifies = match self.sslmode.as_deref() {
            Some("verify-ca" | "verify-full") => true,
            Some("require") => self.options.contains_key("sslrootcert"),
            _ => false,
        };
        let binds = self
            .options
            .get("channel_binding")
            .is_some_and(|mode| mode == "require");
        self.password.is_some() && !verifies && !binds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "scope: a\nname: n\nraft: {self_addr: 'HOST:2222', data_dir: /r, password: mine}\n\
        restapi: {API}\npostgresql: {listen: 'HOST:5432', data_dir: /d, SECTION authentication: {\
        superuser: {username: a, password: mine}, rewind: {username: b}, replication: {username: c, LOGIN}}}";
    const PASSWORD: &str = "authentication: {username: a, password: mine}";

    #[test]
    fn a_password_leaves_the_machine_only_protected_or_with_consent() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.yml");
        let keys = |host: &str, api: &str, section: &str, login: &str| {
            let text = FILE.replace("HOST", host).replace("API", api);
            std::fs::write(&file, text.replace("SECTION", section).replace("LOGIN", login)).unwrap();
            let loaded = crate::config::load(&file, &Default::default()).unwrap();
            Vec::from_iter(loaded.exposures.into_iter().map(|it| it.key)).join(" ")
        };
        assert_eq!(keys("127.0.0.1", PASSWORD, "", "password: mine"), "");
        assert_eq!(keys("db1", PASSWORD, "", ""), ALLOW_PLAIN_HTTP);
        for remedy in [
            "allow_plain_http: true",
            "certfile: /c",
            "listen: '127.0.0.1:8008'",
        ] {
            assert_eq!(keys("db1", &format!("{PASSWORD}, {remedy}"), "", ""), "");
        }
        for (host, section, login, expected) in [
            ("db1", "", "", ALLOW_UNVERIFIED_SERVERS),
            ("db1", "", "sslmode: require", ALLOW_UNVERIFIED_SERVERS),
            ("db1", "", "sslrootcert: /c", ALLOW_UNVERIFIED_SERVERS),
            (
                "127.0.0.1",
                "upstream_hosts: [db2],",
                "",
                ALLOW_UNVERIFIED_SERVERS,
            ),
            ("db1", "", "sslmode: require, sslrootcert: /c", ""),
            ("db1", "", "sslmode: verify-full", ""),
            ("db1", "", "channel_binding: require", ""),
            ("db1", "allow_unverified_servers: true,", "", ""),
        ] {
            let found = keys(host, "", section, &format!("password: mine, {login}"));
            assert_eq!(found, expected, "{host} {section} {login}");
        }
        for public in ["change-me", "a-secret", "'********'"] {
            let found = keys("127.0.0.1", "", "", &format!("password: {public}"));
            assert_eq!(found, "postgresql.authentication.replication.password");
        }
    }
}
