//! Translates pg_hba.conf into rules that PgBouncer 1.22 understands, and that admit no client whom the server would reject.
//!
//! PgBouncer's clients always use TLS and a SCRAM password. A rule that asks for no more than that admits the clients that it certainly
//! matches. Any other rule rejects all that it may match.

use super::hba::{fields, local_networks, parse_address};
use crate::{ConfFiles, Postgres, PostgresError, files};
use ipnet::IpNet;
use matriarch_core::hba::{Address, ConnectionType, Database, Match, Role, Transport};
use std::path::PathBuf;

const REJECT: &str = "reject";
const ALL: &str = "all";

impl ConfFiles {
    /// The path of the server's pg_hba.conf. That runs a program.
    pub async fn hba_file(&self) -> Result<Option<PathBuf>, PostgresError> {
        let find = |postgres: &Postgres| Ok(postgres.conf().value("hba_file")?.map(PathBuf::from));
        self.postgres.blocking(find).await
    }

    /// The lines for PgBouncer that result from this pg_hba.conf; `None` if it does not exist.
    pub async fn pooler_rules(&self, file: PathBuf) -> Result<Option<String>, PostgresError> {
        let read = move || Ok(files::read(&file)?.map(|text| translated(&text, local_networks().as_deref())));
        files::run_blocking(read).await
    }
}

/// `own` has this machine's addresses with their prefix lengths.
fn translated(text: &str, own: Option<&[IpNet]>) -> String {
    let mut lines = String::new();
    for rule in fields(text) {
        let everything = || (ALL.to_owned(), ALL.to_owned(), anywhere(), REJECT);
        let (databases, users, networks, method) = translate(&rule, own).unwrap_or_else(everything);
        if databases.is_empty() || users.is_empty() {
            continue;
        }
        for network in networks {
            lines += &format!("host {databases} {users} {network} {method}\n");
        }
    }
    lines
}

/// The fields of a rule; an empty one matches no client. `None` if the line is not understood, such as a directive to include a file.
fn translate(rule: &[String], own: Option<&[IpNet]>) -> Option<(String, String, Vec<IpNet>, &'static str)> {
    let [kind, databases, users, rest @ ..] = rule else {
        return None;
    };
    let client = Transport::Tcp {
        is_encrypted: true,
        may_use_gss: false,
    };
    if ConnectionType::keyword(kind)?.matches(client) == Match::No {
        return Some(Default::default());
    }
    let (address, method) = parse_address(rest)?;
    let admits =
        matches!(method, [name] if ["scram-sha-256", "md5", "password", "trust"].contains(&name.as_str()));
    let list = |elements: Vec<Option<String>>| {
        if !admits && elements.contains(&None) {
            return ALL.to_owned();
        }
        Vec::from_iter(elements.into_iter().flatten()).join(",")
    };
    let databases = databases
        .split(',')
        .filter_map(|word| match Database::keyword(word) {
            Some(Database::Replication) => None,
            Some(Database::All | Database::SameUser) => Some(Some(word.to_owned())),
            Some(_) => Some(None),
            None => Some(quoted(word)),
        });
    let users = users.split(',').map(|word| match Role::keyword(word) {
        Some(Role::All) => Some(word.to_owned()),
        Some(_) => None,
        None => quoted(word),
    });
    let networks = match address {
        Address::All => Some(anywhere()),
        Address::Masked(address, mask) => IpNet::with_netmask(address, mask).ok().map(|it| vec![it]),
        Address::SameHost => own.map(|own| own.iter().map(|it| IpNet::from(it.addr())).collect()),
        Address::SameNet => own.map(<[IpNet]>::to_vec),
        Address::HostName => None,
    };
    let networks = networks.unwrap_or_else(|| if admits { Vec::new() } else { anywhere() });
    // In PgBouncer, an address with host bits matches no client.
    let networks = IpNet::aggregate(&networks);
    let method = if admits { "scram-sha-256" } else { REJECT };
    Some((list(databases.collect()), list(users.collect()), networks, method))
}

fn anywhere() -> Vec<IpNet> {
    vec![IpNet::V4(Default::default()), IpNet::V6(Default::default())]
}

/// A name in quotes; `None` for a file, a pattern, or a name that one of the two programs may read differently.
fn quoted(word: &str) -> Option<String> {
    const MAX_BYTES: usize = 63;
    let name = word
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
        .unwrap_or(word);
    let is_plain = |c: char| c.is_alphanumeric() || "_-.$ @".contains(c);
    let is_name =
        (1..=MAX_BYTES).contains(&name.len()) && !name.starts_with('@') && name.chars().all(is_plain);
    is_name.then(|| format!("\"{name}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rule, and the lines for PgBouncer without the word `host`.
    const CASES: &str = r#"
        local all all peer |
        hostnossl all all all reject |
        hostssl replication replicator 10.0.0.1/32 md5 |
        hostssl all all 10.1.2.3/16 md5 # clients | all all 10.1.0.0/16 scram-sha-256
        host shop,replication "a b",c 10.1.0.0 255.255.0.0 trust | "shop" "a b","c" 10.1.0.0/16 scram-sha-256
        host sameuser all samenet scram-sha-256 | sameuser all 10.0.0.0/24 scram-sha-256
        host "all" ann samehost reject | "all" "ann" 10.0.0.11/32 reject
        host all ann all reject | all "ann" 0.0.0.0/0 reject; all "ann" ::/0 reject
        host all +staff,ann 10.1.0.0/16 md5 | all "ann" 10.1.0.0/16 scram-sha-256
        host all +staff,ann 10.1.0.0/16 reject | all all 10.1.0.0/16 reject
        host samerole /^a 10.1.0.0/16 md5 |
        host @names "a,b" 10.1.0.0/16 ldap ldapserver=x | all all 10.1.0.0/16 reject
        hostssl shop all 10.1.0.0/16 md5 clientcert=verify-full | "shop" all 10.1.0.0/16 reject
        host all all .example.com md5 |
        host all ann .example.com reject | all "ann" 0.0.0.0/0 reject; all "ann" ::/0 reject
        include more.conf | all all 0.0.0.0/0 reject; all all ::/0 reject"#;

    #[test]
    fn no_translated_rule_admits_more_than_the_original() {
        let own = ["10.0.0.11/24".parse().unwrap()];
        for case in CASES.trim().lines() {
            let (rule, expected) = case.split_once('|').unwrap();
            let found = translated(rule, Some(&own)).replace("host ", "");
            assert_eq!(found.trim().replace('\n', "; "), expected.trim(), "{rule}");
        }
    }
}
