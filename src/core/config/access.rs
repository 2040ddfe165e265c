//! The rules for who may connect. Those of `proxy.access`, which apply to the real addresses of the proxy's clients, are parsed here.

use super::allowlist::Allowed;
use super::model::Config;
use super::problem::Invalid;
use crate::hba::{Address, ConnectionType, Database, Login, Match, Name, Role, Transport};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

/// PostgreSQL truncates the names in a startup packet to this many bytes.
const NAME_BYTES: usize = 63;

/// The key of PostgreSQL's rules.
pub const PG_HBA: &str = "postgresql.pg_hba";
/// The key of its user name maps.
pub const PG_IDENT: &str = "postgresql.pg_ident";
/// The key of the proxy's rules.
pub const PROXY_ACCESS: &str = "proxy.access";

/// The lines of those of these keys that are set.
pub type AccessRules = BTreeMap<String, Vec<String>>;

impl Config {
    /// The rules in the node file.
    pub fn access_rules(&self) -> AccessRules {
        let mut all = AccessRules::new();
        if let Some(section) = &self.postgresql {
            all.extend(section.pg_hba.clone().map(|lines| (PG_HBA.to_owned(), lines)));
            all.extend(section.pg_ident.clone().map(|lines| (PG_IDENT.to_owned(), lines)));
        }
        if let Some(proxy) = self.proxy.as_ref().filter(|proxy| !proxy.access.is_empty()) {
            let lines = proxy.access.iter().map(ToString::to_string);
            all.insert(PROXY_ACCESS.to_owned(), lines.collect());
        }
        all
    }
}

/// One line, in the format of pg_hba.conf with the method `allow` or `reject`. Empty lists and `None` match everything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRule {
    is_encrypted: Option<bool>,
    databases: Vec<String>,
    users: Vec<String>,
    network: Option<(IpAddr, u8)>,
    allows: bool,
}

impl fmt::Display for AccessRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.is_encrypted {
            None => "host",
            Some(true) => "hostssl",
            Some(false) => "hostnossl",
        };
        let [databases, users] = [&self.databases, &self.users].map(|names| match &names[..] {
            [] => "all".to_owned(),
            names => names.join(","),
        });
        let address = self.network.map_or("all".to_owned(), |(address, prefix)| {
            format!("{address}/{prefix}")
        });
        let method = if self.allows { "allow" } else { "reject" };
        write!(f, "{kind} {databases} {users} {address} {method}")
    }
}

impl AccessRule {
    /// Parses a line.
    ///
    /// # Errors
    /// What is wrong, with an example.
    pub fn parse(line: &str) -> Result<Self, Invalid> {
        let invalid = |why: &str| {
            Invalid(format!(
                "invalid line \"{line}\": {why}. Hint: use a line such as \"host all app 10.0.0.0/24 allow\""
            ))
        };
        let [kind, databases, users, address, method] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return Err(invalid(
                "expected a connection type, databases, users, an address and a method",
            ));
        };
        let names = |list: &str, keywords: &[&str]| {
            let names: Vec<String> = list.split(',').map(str::to_owned).collect();
            let is_special = |name: &String| {
                name.is_empty()
                    || name.starts_with(['+', '@', '/'])
                    || name.contains('"')
                    || keywords.contains(&&**name)
            };
            if names.iter().any(is_special) {
                Err(invalid("only unquoted names and the keyword all are supported"))
            } else if names.iter().any(|name| name == "all") {
                Ok(Vec::new())
            } else {
                Ok(names)
            }
        };
        Ok(Self {
            is_encrypted: match kind {
                "host" => None,
                "hostssl" | "hostnossl" => Some(kind == "hostssl"),
                _ => return Err(invalid("the connection type must be host, hostssl or hostnossl")),
            },
            databases: names(databases, &["sameuser", "samerole", "samegroup", "replication"])?,
            users: names(users, &[])?,
            network: match Allowed::parse(address) {
                _ if address == "all" => None,
                Ok(Allowed::Network(network)) if network.addr().to_canonical() != network.addr() => {
                    return Err(invalid("IPv4 clients match only an address in IPv4 notation"));
                }
                Ok(Allowed::Network(network)) => Some((network.addr(), network.prefix_len())),
                _ => return Err(invalid("the address must be an IP address, a network or all")),
            },
            allows: match method {
                "allow" | "reject" => method == "allow",
                _ => {
                    return Err(invalid(
                        "the method must be allow or reject, because the server authenticates the client",
                    ));
                }
            },
        })
    }

    /// Whether the first matching rule allows a client; without any rules, all are allowed.
    pub fn admit(rules: &[Self], from: IpAddr, is_encrypted: bool, (user, database): (&str, &str)) -> bool {
        let transport = Transport::Tcp {
            is_encrypted,
            may_use_gss: false,
        };
        let login = Login {
            user: truncated(user),
            database: Some(truncated(database)),
            groups: None,
        };
        rules
            .iter()
            .find(|rule| rule.matches(from, transport, &login) == Match::Yes)
            .map_or(rules.is_empty(), |rule| rule.allows)
    }

    /// Never unknown, because [`Self::parse`] refuses what could be.
    fn matches(&self, from: IpAddr, transport: Transport, login: &Login<'_>) -> Match {
        let kind = match self.is_encrypted {
            None => ConnectionType::Host,
            Some(true) => ConnectionType::Ssl,
            Some(false) => ConnectionType::NoSsl,
        };
        let address = match self.network {
            None => Ok(Address::All),
            Some((address, prefix)) => IpNet::new(address, prefix).map(Address::from),
        };
        Match::all([
            kind.matches(transport),
            match_list(&self.databases, |name| Database::Named(name).matches(login)),
            match_list(&self.users, |name| Role::Named(name).matches(login)),
            address.map_or(Match::No, |address| address.matches(Some(from), None)),
        ])
    }
}

fn match_list(names: &[String], matches: impl Fn(Name<'_>) -> Match) -> Match {
    if names.is_empty() {
        return Match::Yes;
    }
    Match::any(names.iter().map(|name| matches(Name::Exact(truncated(name)))))
}

fn truncated(name: &str) -> &[u8] {
    let bytes = name.as_bytes();
    bytes.get(..NAME_BYTES).unwrap_or(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_decides() {
        let rules = [
            "host all admin 10.0.0.0/24 reject",
            "hostssl all all 10.0.0.0/16 allow",
            "host shop,wiki app all allow",
        ]
        .map(|line| AccessRule::parse(line).unwrap());
        for (from, is_encrypted, login, expected) in [
            ("10.0.0.1", true, ("admin", "shop"), false),
            ("10.0.1.1", true, ("admin", "shop"), true),
            ("10.0.1.1", false, ("admin", "shop"), false),
            ("::1", false, ("app", "wiki"), true),
        ] {
            assert_eq!(
                AccessRule::admit(&rules, from.parse().unwrap(), is_encrypted, login),
                expected,
                "{from} {login:?}"
            );
        }
    }

    #[test]
    fn what_only_the_server_can_evaluate_is_refused() {
        for line in [
            "host all +staff all reject",
            "host sameuser all all reject",
            "host all all samenet reject",
            "host all all ::ffff:10.0.0.0/104 reject",
            "host all all all md5",
            "local all all allow",
        ] {
            assert!(AccessRule::parse(line).is_err(), "{line}");
        }
    }
}
