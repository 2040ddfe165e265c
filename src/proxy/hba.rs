//! A server's rules for logins, and what they demand of the proxy. No I/O.
//!
//! The rules come from `pg_hba_file_rules` (`hba.sql`), so the server has parsed them and expanded included files.

use super::startup::Startup;
use ipnet::IpNet;
use matriarch_core::hba::{Address, ConnectionType, Database, Login, Match, Name, Role, Transport};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

/// One rule. It has no `Debug`, because its options can contain passwords.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rule {
    file: String,
    line: u32,
    kind: String,
    databases: Vec<String>,
    users: Vec<String>,
    address: String,
    netmask: Option<IpAddr>,
    pub(super) method: String,
    options: Vec<String>,
    /// The line as it is written.
    text: String,
    /// Whether a name that begins with a slash is a regular expression, as from PostgreSQL 16 on.
    has_patterns: bool,
}

/// Parses the result of `hba.sql`. A name that is not valid UTF-8 gets a zero byte, so that it matches no [`Startup`].
pub(super) fn parse(json: &[u8]) -> serde_json::Result<Arc<[Rule]>> {
    let mut text = String::new();
    for chunk in json.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!(r"\u0000{byte:02x}")));
    }
    serde_json::from_str(&text)
}

/// A login, as a server would see it.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) startup: &'a Startup,
    /// The user and the roles that it is a member of; empty if it does not exist.
    pub(super) groups: &'a [String],
    pub(super) address: IpAddr,
    pub(super) is_encrypted: bool,
    /// The addresses of the server's machine, with their prefix lengths; empty if unknown.
    pub(super) networks: &'a [IpNet],
}

/// The first authentication request of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    Nothing,
    Password,
    Md5,
    Scram,
    Other,
}

impl Rule {
    /// Whether the rule matches, provided that its [host name](Self::host_name) does.
    pub(super) fn matches(&self, attempt: &Attempt<'_>) -> Match {
        let startup = attempt.startup;
        let login = Login {
            user: startup.user.as_bytes(),
            database: (!startup.is_physical).then_some(startup.database.as_bytes()),
            groups: Some(attempt.groups),
        };
        let transport = Transport::Tcp {
            is_encrypted: attempt.is_encrypted,
            may_use_gss: false,
        };
        let kind = match ConnectionType::keyword(&self.kind) {
            Some(kind) => kind.matches(transport),
            None => Match::Unknown("an unknown connection type"),
        };
        let databases = self.databases.iter().map(|word| {
            let as_name = Database::Named(self.name(word)).matches(&login);
            Database::keyword(word).map_or(as_name, |keyword| {
                self.keyword(word, keyword.matches(&login), as_name)
            })
        });
        let users = self.users.iter().map(|word| {
            let as_name = Role::Named(self.name(word)).matches(&login);
            Role::keyword(word).map_or(as_name, |keyword| {
                self.keyword(word, keyword.matches(&login), as_name)
            })
        });
        Match::all([
            kind,
            Match::any(databases),
            Match::any(users),
            self.address(attempt),
        ])
    }

    /// In quotes, a key word is a name. The view does not show which field had them.
    fn keyword(&self, word: &str, as_keyword: Match, as_name: Match) -> Match {
        if as_keyword == as_name || matches!(as_keyword, Match::Unknown(_)) {
            return as_keyword;
        }
        let mut quoted = self.text.split('"').skip(1).step_by(2);
        let is_quoted =
            quoted.any(|text| word.starts_with(text) || (word.starts_with('+') && text.starts_with('+')));
        if is_quoted || self.is_included(word) {
            Match::Unknown("a key word in quotes or in an @ file")
        } else {
            as_keyword
        }
    }

    /// Whether this key word comes from an `@` file, where it may have been quoted.
    fn is_included(&self, word: &str) -> bool {
        let listed = self.databases.iter().chain(&self.users).chain([&self.address]);
        let written = self
            .text
            .split(|c: char| !c.is_alphanumeric())
            .filter(|found| *found == word);
        self.text.contains('@')
            && !word.starts_with('+')
            && listed.filter(|found| *found == word).count() > written.count()
    }

    fn name<'a>(&self, word: &'a str) -> Name<'a> {
        if self.has_patterns && word.starts_with('/') {
            Name::Pattern
        } else {
            Name::Exact(word.as_bytes())
        }
    }

    fn address(&self, attempt: &Attempt<'_>) -> Match {
        let word = self.address.as_str();
        let client = attempt.address;
        let is_unlisted =
            attempt.networks.is_empty() || matches!(client, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let matches =
            |address: Address| address.matches(Some(client), (!is_unlisted).then_some(attempt.networks));
        match (self.netmask, Address::keyword(word)) {
            (Some(mask), _) => match word.parse() {
                Ok(address) => matches(Address::Masked(address, mask)),
                Err(_) => Match::Unknown("an unknown kind of address"),
            },
            (None, Some(keyword)) => self.keyword(word, matches(keyword), Match::No),
            // The caller resolves a host name.
            (None, None) => Match::Yes,
        }
    }

    /// The name that the client's host must have, or the suffix of that name.
    pub(super) fn host_name(&self) -> Option<&str> {
        let is_name = self.netmask.is_none() && Address::keyword(&self.address).is_none();
        is_name.then_some(&self.address)
    }

    /// What the rule checks that only the client's own connection has.
    pub(super) fn needs_direct_connection(&self) -> Option<&'static str> {
        match self.method.as_str() {
            "ident" => Some("ident authentication"),
            // The method `cert` implies this option.
            _ if self
                .options
                .iter()
                .any(|option| option.starts_with("clientcert=")) =>
            {
                Some("a client certificate")
            }
            _ => None,
        }
    }

    /// Whether a server that makes this demand of the proxy checks all that this rule would. `own` are the rules that can apply to the
    /// proxy; they show who verifies a password that is sent in clear text.
    pub(super) fn is_met_by(&self, demand: Demand, own: &[Self]) -> bool {
        match (self.method.as_str(), demand) {
            ("trust", _)
            | ("scram-sha-256", Demand::Scram)
            | ("md5" | "password", Demand::Scram | Demand::Md5) => true,
            ("scram-sha-256" | "md5", _) | (_, Demand::Nothing | Demand::Scram | Demand::Md5) => false,
            _ => {
                !own.is_empty()
                    && own
                        .iter()
                        .all(|own| own.method == self.method && own.options == self.options)
            }
        }
    }
}

/// The rules by which a server may admit this attempt, whatever host names it resolves.
pub(super) fn candidates(rules: &[Rule], attempt: &Attempt<'_>) -> Vec<Rule> {
    let mut found = Vec::new();
    for rule in rules {
        let matches = rule.matches(attempt);
        found.extend((matches != Match::No && rule.method != "reject").then(|| rule.clone()));
        if matches == Match::Yes && rule.host_name().is_none() {
            break;
        }
    }
    found
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            file,
            line,
            kind,
            address,
            method,
            ..
        } = self;
        let [databases, users] =
            [&self.databases, &self.users].map(|names| names.join(",").replace('\0', r"\x"));
        let mask = self.netmask.map_or_else(String::new, |mask| {
            ipnet::ip_mask_to_prefix(mask).map_or_else(|_| format!(" {mask}"), |length| format!("/{length}"))
        });
        write!(
            f,
            "line {line} of {file} ({kind} {databases} {users} {address}{mask} {method})"
        )
    }
}
