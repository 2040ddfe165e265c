//! Determines whether a pg_hba.conf rejects a connection that the cluster depends on.
//!
//! PostgreSQL cannot answer that for a connection from another host, so the rules are parsed here and matched by [`hba`]. What depends
//! on more than the text (role membership, included files, regular expressions, host names, external authentication) is assumed to admit
//! the connection: only a certain rejection is reported.

use crate::sql::routes::{hosts, modes};
use crate::{ConfFiles, Login, PostgresError, files};
use ipnet::IpNet;
use matriarch_core::cluster::MemberHosts;
use matriarch_core::hba::{self, Address, ConnectionType, Database, Match, Name, Role, Transport};
use nix::unistd::{Uid, User};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::time::Duration;
use tokio_postgres::config::SslMode;

/// In the address field of `postgresql.pg_hba`, stands for the address of every member.
pub const MEMBERS: &str = "{members}";
/// Time limit of a check, which resolves host names.
const DEADLINE: Duration = Duration::from_secs(3);

/// Repeats each rule that contains [`MEMBERS`] for every host, and for the `resolved` addresses of those that are names.
///
/// PostgreSQL matches a name only if the reverse lookup of the client's address returns exactly that name, and every login that reaches
/// such a rule waits for the name server. So those rules come last; they admit a member whose address has changed. What results from
/// names can differ between members, so a comment marks it for the comparison in `sql/measure.rs`.
pub fn expand_members<'a>(
    lines: &[String],
    hosts: impl IntoIterator<Item = &'a String>,
    resolved: &BTreeSet<IpAddr>,
) -> Vec<String> {
    let address = |host: &String| {
        host.parse()
            .map_or(host.clone(), |ip: IpAddr| IpNet::from(ip).to_string())
    };
    // The hosts come from other nodes, and must not be able to add rules.
    let is_host = |host: &&String| {
        *host != "all"
            && host.starts_with(|c| c != '.')
            && host
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || ".:-_".contains(c))
    };
    let all: BTreeSet<String> = hosts.into_iter().filter(is_host).map(address).collect();
    let (addresses, names): (Vec<_>, Vec<_>) = all.into_iter().partition(|host| host.contains('/'));
    let marked = |line: &String, host: &str| line.replace(MEMBERS, host) + " # resolved member name";
    let (mut rules, mut last) = (Vec::new(), Vec::new());
    for line in lines {
        if !line.contains(MEMBERS) {
            rules.push(line.clone());
            continue;
        }
        rules.extend(addresses.iter().map(|address| line.replace(MEMBERS, address)));
        rules.extend(
            resolved
                .iter()
                .map(|ip| marked(line, &IpNet::from(*ip).to_string())),
        );
        let place = if resolved.is_empty() {
            &mut rules
        } else {
            &mut last
        };
        place.extend(names.iter().map(|name| marked(line, name)));
    }
    [rules, last].concat()
}

/// A new pg_hba.conf, and the circumstances in which it would be used.
pub struct HbaChange {
    /// Its lines.
    pub lines: Vec<String>,
    /// The members that replicate from a server with this file.
    pub members: Vec<MemberHosts>,
    /// Whether they also connect for pg_rewind.
    pub use_pg_rewind: bool,
    /// The value of the parameter `ssl`; `None` uses that of the existing files.
    pub ssl: Option<String>,
}

/// The rules of a pg_hba.conf that admit ordinary sessions over TCP, and the directives that include other files.
pub struct ClientRules(Vec<Vec<String>>);

impl ClientRules {
    /// Selects them from the text of a file.
    pub fn parse(text: &str) -> Self {
        let is_other = |rule: &Vec<String>| match &**rule {
            [kind, databases, .., method] => {
                kind == "local" || databases == "replication" || method == "reject"
            }
            _ => false,
        };
        Self(fields(text).into_iter().filter(|rule| !is_other(rule)).collect())
    }

    /// Whether `new` has the same rules in the same order as `former`, in which [`MEMBERS`] may have been expanded.
    pub fn are_same(former: &[String], new: &[String]) -> bool {
        let new = fields(&new.join("\n"));
        let is_one_host = |address: &str| match address.parse::<IpNet>() {
            Ok(network) => network.prefix_len() == network.max_prefix_len(),
            Err(_) => Address::keyword(address).is_none() && !address.starts_with('.'),
        };
        let unexpanded = |rule: Vec<String>| {
            let mut general = rule.clone();
            if let Some(address) = general.get_mut(3).filter(|address| is_one_host(address)) {
                MEMBERS.clone_into(address);
            }
            if new.contains(&general) && !new.contains(&rule) {
                general
            } else {
                rule
            }
        };
        // A repeated rule has no effect.
        let distinct = |mut rules: Vec<Vec<String>>| {
            let mut seen = BTreeSet::new();
            rules.retain(|rule| seen.insert(rule.clone()));
            rules
        };
        let former = fields(&former.join("\n")).into_iter().map(unexpanded);
        distinct(former.collect()) == distinct(new.clone())
    }

    /// Whether no rule applies to a host other than these, given by name or address.
    pub fn admit_only(&self, members: &[String]) -> bool {
        self.beyond(members).next().is_none()
    }

    /// The general rule for a member's address, if that is `trust` while other hosts have to authenticate.
    pub fn trusting(&self, member: IpAddr, members: &[String]) -> Option<String> {
        let is_trust = |rule: &Vec<String>| rule.last().is_some_and(|method| method == "trust");
        let applies = |rule: &&Vec<String>| match &***rule {
            [_, databases, users, address, ..] if databases == "all" && users == "all" => {
                address == MEMBERS || Self::matches(rule, member) == Some(Match::Yes)
            }
            _ => false,
        };
        let rule = self.0.iter().find(applies)?;
        (is_trust(rule) && !self.beyond(members).all(is_trust)).then(|| rule.join(" "))
    }

    fn matches(rule: &[String], client: IpAddr) -> Option<Match> {
        let (address, _) = parse_address(rule.get(3..)?)?;
        Some(address.matches(Some(client), local_networks().as_deref()))
    }

    fn beyond(&self, members: &[String]) -> impl Iterator<Item = &Vec<String>> {
        self.0.iter().filter(|rule| {
            let [_, _, _, address, next, ..] = &***rule else {
                return true;
            };
            let network = address
                .parse()
                .ok()
                .or_else(|| IpNet::with_netmask(address.parse().ok()?, next.parse().ok()?).ok());
            match network {
                Some(network) => {
                    network.prefix_len() < network.max_prefix_len()
                        || !members.contains(&network.addr().to_string())
                }
                None => ![MEMBERS, "samehost"].contains(&address.as_str()) && !members.contains(address),
            }
        })
    }

    /// A rule for this address, with the connection type and the method of the last existing one, but never without authentication.
    pub fn suggest(&self, address: &str) -> String {
        let last = self
            .0
            .iter()
            .rfind(|rule| rule.len() > 4)
            .map_or(&[][..], Vec::as_slice);
        let kind = last.first().map_or("host", String::as_str);
        let method = if last.iter().any(|field| field == "md5") {
            "md5"
        } else {
            "scram-sha-256"
        };
        format!("{kind} all all {address} {method}")
    }
}

impl ConfFiles {
    /// The text of pg_hba.conf, if there is one.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn hba(&self) -> Result<Option<String>, PostgresError> {
        files::read(&self.postgres.setup().config_dir.join("pg_hba.conf"))
    }

    /// Describes a required connection that the current file may admit and the new one rejects.
    ///
    /// # Errors
    /// The current file cannot be read, or name resolution hangs.
    pub async fn lockout(&self, change: HbaChange) -> Result<Option<String>, PostgresError> {
        let check = self
            .postgres
            .blocking(move |postgres| postgres.conf().find_lockout(&change));
        crate::sql::session::with_timeout("the check of pg_hba.conf", DEADLINE, check).await
    }

    /// The hosts whose replication connections these rules certainly reject, each with a rule that would admit it; blocking.
    pub fn rejected_standbys<'a>(
        &self,
        rules: &str,
        hosts: &'a [String],
        has_ssl: bool,
    ) -> Vec<(&'a str, String)> {
        let server = Server {
            has_ssl,
            networks: local_networks(),
            user: None,
        };
        let rejected = hosts.iter().filter_map(|host| {
            let client = Client {
                login: &self.postgres.setup().replication,
                database: None,
                origins: origins(host),
            };
            (!client.may_connect(rules, &server)).then(|| (host.as_str(), client.rule(&server)))
        });
        rejected.collect()
    }

    fn find_lockout(&self, change: &HbaChange) -> Result<Option<String>, PostgresError> {
        let setup = self.postgres.setup();
        let old = self.hba()?;
        let new = super::write::lines_of(&change.lines);
        let is_on = |ssl: &str| !["off", "false", "no", "0"].contains(&ssl.to_ascii_lowercase().as_str());
        let had_ssl = self.value("ssl").ok().flatten().is_none_or(|ssl| is_on(&ssl));
        let has_ssl = change.ssl.as_deref().map_or(had_ssl, is_on);
        let Some(old) = old.filter(|old| fields(old) != fields(&new) || (had_ssl && !has_ssl)) else {
            return Ok(None);
        };
        let owner = self
            .postgres
            .owner()
            .map_or(Uid::effective(), |owner| Uid::from_raw(owner.uid));
        let server = Server {
            has_ssl,
            networks: local_networks(),
            user: User::from_uid(owner).ok().flatten().map(|user| user.name),
        };
        let database = Some(setup.database.as_str());
        let own = hosts(setup).into_iter().flat_map(|host| {
            if host.starts_with('/') {
                vec![Origin::Socket]
            } else {
                origins(&host)
            }
        });
        let mut clients = vec![(
            "the daemon".to_owned(),
            Client {
                login: &setup.superuser,
                database,
                origins: own.collect(),
            },
        )];
        for member in change.members.iter().filter(|member| member.has_data) {
            let origins: Vec<_> = member.hosts.iter().flat_map(|host| origins(host)).collect();
            for (who, login, database) in [
                ("replication to", Some(&setup.replication), None),
                (
                    "pg_rewind on",
                    change.use_pg_rewind.then_some(&setup.rewind),
                    database,
                ),
                ("the proxy of", setup.proxy.as_ref(), database),
            ] {
                let client = login.map(|login| Client {
                    login,
                    database,
                    origins: origins.clone(),
                });
                clients.extend(client.map(|client| (format!("{who} {}", member.name), client)));
            }
        }
        let before = Server {
            has_ssl: had_ssl,
            ..server.clone()
        };
        let is_locked_out =
            |client: &Client<'_>| client.may_connect(&old, &before) && !client.may_connect(&new, &server);
        Ok(clients
            .iter()
            .find(|(_, client)| is_locked_out(client))
            .map(|(who, client)| {
                if client.may_connect(&new, &before) {
                    return format!(
                        "turning ssl off would lock out {who}. Hint: first change these rules and sslmode \
                     so that they do not require SSL"
                    );
                }
                format!(
                    "these rules would lock out {who} (user \"{}\"). Hint: insert a rule such as '{}' \
                 before them",
                    client.login.username,
                    client.rule(&server)
                )
            }))
    }
}

/// The properties of the server that rules refer to.
#[derive(Clone)]
struct Server {
    has_ssl: bool,
    /// Its addresses with their prefix lengths; `None` if unknown.
    networks: Option<Vec<IpNet>>,
    /// The operating system user as which the daemon connects to the socket.
    user: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    Socket,
    /// `None` for a host name that could not be resolved.
    Tcp(Option<IpAddr>),
}

struct Client<'a> {
    login: &'a Login,
    /// `None` for physical replication.
    database: Option<&'a str>,
    /// It is enough that one of them is admitted.
    origins: Vec<Origin>,
}

impl Client<'_> {
    fn may_connect(&self, text: &str, server: &Server) -> bool {
        let rules = fields(text);
        self.origins.iter().any(|origin| {
            let encryption = if *origin == Origin::Socket {
                vec![false]
            } else {
                self.encryption(server)
            };
            encryption
                .into_iter()
                .any(|is_encrypted| self.may_pass(&rules, (*origin, is_encrypted), server))
        })
    }

    /// For each TCP connection attempt that the server would answer, whether it uses SSL.
    fn encryption(&self, server: &Server) -> Vec<bool> {
        let attempts = modes(self.login).into_iter().map(|mode| mode != SslMode::Disable);
        attempts
            .filter(|is_encrypted| !is_encrypted || server.has_ssl)
            .collect()
    }

    /// The first rule that matches decides.
    fn may_pass(&self, rules: &[Vec<String>], attempt: (Origin, bool), server: &Server) -> bool {
        for rule in rules {
            let Some((matches, method)) = self.match_rule(rule, attempt, server) else {
                return true;
            };
            if matches != Match::No && self.may_authenticate(method, attempt.0, server) {
                return true;
            }
            if matches == Match::Yes {
                return false;
            }
        }
        false
    }

    /// Whether the rule matches, and its method with the options; `None` for a line that is not understood.
    fn match_rule<'r>(
        &self,
        rule: &'r [String],
        (origin, is_encrypted): (Origin, bool),
        server: &Server,
    ) -> Option<(Match, &'r [String])> {
        let [kind, databases, users, rest @ ..] = rule else {
            return None;
        };
        let kind = ConnectionType::keyword(kind)?;
        let transport = match origin {
            Origin::Socket => Transport::Socket,
            Origin::Tcp(_) => Transport::Tcp {
                is_encrypted,
                // libpq also uses GSSAPI without this option, but only if the server's account has Kerberos credentials.
                may_use_gss: self
                    .login
                    .options
                    .get("gssencmode")
                    .is_some_and(|mode| mode != "disable"),
            },
        };
        let (address, method) = match origin {
            Origin::Tcp(ip) if kind != ConnectionType::Local => {
                let (address, method) = parse_address(rest)?;
                (address.matches(ip, server.networks.as_deref()), method)
            }
            _ => (Match::Yes, rest),
        };
        let user = self.login.username.as_str();
        let login = hba::Login {
            user: user.as_bytes(),
            database: self.database.map(str::as_bytes),
            groups: None,
        };
        let databases = databases
            .split(',')
            .map(|word| parse_database(word, self.database.unwrap_or_default()).matches(&login));
        let users = users
            .split(',')
            .map(|word| parse_role(word, user).matches(&login));
        let fields = [
            kind.matches(transport),
            Match::any(databases),
            Match::any(users),
            address,
        ];
        Some((Match::all(fields), method))
    }

    fn may_authenticate(&self, method: &[String], origin: Origin, server: &Server) -> bool {
        let [method, options @ ..] = method else {
            return true;
        };
        let has_option = |prefix: &str| options.iter().any(|option| option.starts_with(prefix));
        let has_certificate = self.login.options.contains_key("sslcert");
        (has_certificate || !has_option("clientcert=verify"))
            && match method.as_str() {
                "reject" => false,
                "scram-sha-256" | "md5" | "password" => self.login.password.is_some(),
                "cert" => has_certificate,
                "peer" | "ident" if origin == Origin::Socket => {
                    has_option("map=")
                        || server
                            .user
                            .as_ref()
                            .is_none_or(|user| *user == self.login.username)
                }
                _ => true,
            }
    }

    /// A rule that admits this client.
    fn rule(&self, server: &Server) -> String {
        let user = &self.login.username;
        let database = self.database.unwrap_or("replication");
        let method = match (&self.login.password, self.origins.first()) {
            (Some(_), _) => "scram-sha-256",
            _ if self.login.options.contains_key("sslcert")
                && self.origins.first() != Some(&Origin::Socket) =>
            {
                "cert"
            }
            (None, Some(Origin::Socket)) if server.user.as_ref() == Some(user) => "peer",
            _ => "trust",
        };
        let kind = if self.encryption(server).contains(&true) {
            "hostssl"
        } else {
            "host"
        };
        match self.origins.first() {
            Some(Origin::Tcp(Some(ip))) => format!("{kind} {database} {user} {} {method}", IpNet::from(*ip)),
            Some(Origin::Tcp(None)) => format!("{kind} {database} {user} {MEMBERS} {method}"),
            _ => format!("local {database} {user} {method}"),
        }
    }
}

/// Parses the one or two fields of an address, and returns the fields after them.
pub(super) fn parse_address(fields: &[String]) -> Option<(Address, &[String])> {
    let (word, rest) = fields.split_first()?;
    let word = word.trim_matches('"');
    if let Ok(ip) = word.parse() {
        let (mask, rest) = rest.split_first()?;
        return Some((IpNet::with_netmask(ip, mask.parse().ok()?).ok()?.into(), rest));
    }
    let address = match word.parse::<IpNet>() {
        Ok(network) => network.into(),
        Err(_) => Address::keyword(word).unwrap_or(Address::HostName),
    };
    Some((address, rest))
}

fn parse_database<'a>(word: &'a str, wanted: &str) -> Database<'a> {
    if word.starts_with('@') {
        return Database::File;
    }
    Database::keyword(word).unwrap_or_else(|| Database::Named(parse_name(word, wanted)))
}

fn parse_role<'a>(word: &'a str, wanted: &str) -> Role<'a> {
    if word.starts_with('@') {
        return Role::File;
    }
    Role::keyword(word).unwrap_or_else(|| Role::Named(parse_name(word, wanted)))
}

/// Lists are split at every comma and escaped quotes are kept, so a `wanted` name with either cannot be recognized.
fn parse_name<'a>(word: &'a str, wanted: &str) -> Name<'a> {
    let word = word.trim_matches('"');
    if word.starts_with('/') {
        Name::Pattern
    } else if wanted.contains([',', '"']) {
        Name::Unparsed
    } else {
        Name::Exact(word.as_bytes())
    }
}

/// The fields of each rule, with their quotes. A list is one field, even with spaces after its commas.
pub(super) fn fields(text: &str) -> Vec<Vec<String>> {
    let split = |line: &str| {
        let mut fields = vec![String::new()];
        let mut is_quoted = false;
        for c in line.chars() {
            is_quoted ^= c == '"';
            match fields.last_mut() {
                _ if c == '#' && !is_quoted => break,
                Some(field) if is_quoted || !c.is_whitespace() => field.push(c),
                Some(field) if !field.ends_with(',') => fields.push(String::new()),
                _ => {}
            }
        }
        fields.retain(|field| !field.is_empty());
        fields
    };
    text.replace("\\\n", "")
        .lines()
        .map(split)
        .filter(|fields| !fields.is_empty())
        .collect()
}

/// The addresses from which a host may connect; blocking.
fn origins(host: &str) -> Vec<Origin> {
    let Ok(found) = (host, 0).to_socket_addrs() else {
        return vec![Origin::Tcp(None)];
    };
    let mut all: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    // The source of a connection to any address of 127.0.0.0/8.
    if all.iter().any(|ip| ip.is_ipv4() && ip.is_loopback()) {
        all.push(Ipv4Addr::LOCALHOST.into());
    }
    all.into_iter().map(|ip| Origin::Tcp(Some(ip))).collect()
}

pub(super) fn local_networks() -> Option<Vec<IpNet>> {
    matriarch_base::sys::local_networks()
        .ok()
        .map(|all| all.into_iter().map(|(_, network)| network).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_the_same_whatever_the_addresses_of_the_members() {
        let lines = |text: &str| Vec::from_iter(text.split(';').map(str::to_owned));
        let new = lines("host all all {members} md5; host all all samenet md5");
        for (former, is_same) in [
            (
                "host all all {members} md5; # clients; host  all all samenet md5",
                true,
            ),
            (
                "host all all 10.0.0.1/32 md5; host all all samenet md5; host all all db2 md5",
                true,
            ),
            ("host all all 10.0.0.0/24 md5; host all all samenet md5", false),
            ("host all all samenet md5; host all all {members} md5", false),
            ("host all all {members} md5", false),
            (
                "host all ann all reject; host all all {members} md5; host all all samenet md5",
                false,
            ),
        ] {
            assert_eq!(ClientRules::are_same(&lines(former), &new), is_same, "{former}");
        }
    }

    /// Each line is the expected result, the client (`repl` or `su`, its origin, its sslmode), and the rules.
    const CASES: &str = r#"
        yes repl 10.0.0.2 prefer  : host replication repl 10.0.0.0/24 md5
        no  repl 10.0.0.2 prefer  : host all all all md5
        no  repl 10.0.0.2 prefer  : host "replication" all all md5
        no  repl 10.0.1.2 prefer  : host replication all 10.0.0.0/24 md5
        yes repl 10.0.0.2 prefer  : host app, replication "repl",x 10.0.0.0 255.255.255.0 md5 # reject
        no  repl 10.0.0.2 prefer  : host replication all all reject ; host replication all all md5
        yes repl 10.0.0.2 prefer  : hostssl replication all all reject ; host replication all all md5
        no  repl 10.0.0.2 require : hostssl replication all all reject ; host replication all all md5
        no  repl 10.0.0.2 disable : hostssl replication all all md5
        no  repl 10.0.0.2 require : hostssl replication all all cert
        no  repl 10.0.0.2 prefer  : hostgssenc replication all all md5
        no  repl 10.0.0.2 require : hostssl replication all all md5 clientcert=verify-full
        no  repl 10.0.0.2 prefer  : host replication all samehost md5
        yes repl 10.0.0.2 prefer  : host replication all samenet md5
        no  repl fd00::2  prefer  : host replication all 0.0.0.0/0 md5
        no  repl 10.0.0.2 prefer  : local replication all trust
        yes repl 10.0.0.2 prefer  : host replication +group all reject ; host replication all all md5
        yes repl 10.0.0.2 prefer  : host replication +group all md5
        yes repl 10.0.0.2 prefer  : host replication /^r db.example.com ldap
        yes repl 10.0.0.2 prefer  : host @databases all all md5
        yes repl 10.0.0.2 prefer  : include more.conf
        yes repl unknown  prefer  : host replication all 10.9.0.0/16 md5
        no  repl unknown  prefer  : host replication other all md5
        yes su   socket   require : local all all peer
        no  repl socket   prefer  : local replication all peer
        yes repl socket   prefer  : local replication all peer map=m
        no  su   socket   prefer  : local all all scram-sha-256 ; local all all peer
        no  su   socket   prefer  : local replication all trust ; local app all trust ; local sameuser all trust
        no  su   socket   prefer  : host all all all trust"#;

    #[test]
    fn only_a_certain_rejection_is_reported() {
        let server = Server {
            has_ssl: true,
            networks: Some(vec!["10.0.0.1/24".parse().unwrap()]),
            user: Some("su".to_owned()),
        };
        for case in CASES.trim().lines() {
            let (client, rules) = case.split_once(" : ").unwrap();
            let [expected, user, origin, sslmode] = client.split_whitespace().collect::<Vec<_>>()[..] else {
                panic!("{case}")
            };
            let login = Login {
                username: user.to_owned(),
                password: (user == "repl").then(String::new),
                key_password: None,
                options: [("sslmode".to_owned(), sslmode.to_owned())].into(),
            };
            let origins = vec![if origin == "socket" {
                Origin::Socket
            } else {
                Origin::Tcp(origin.parse().ok())
            }];
            let client = Client {
                login: &login,
                database: (user == "su").then_some("postgres"),
                origins,
            };
            let rules = rules.replace(" ; ", "\n");
            assert_eq!(client.may_connect(&rules, &server), expected == "yes", "{case}");
            let suggested = client.rule(&server).replace(MEMBERS, "db2");
            assert!(
                client.may_connect(&format!("{suggested}\n{rules}"), &server),
                "{case}: {suggested}"
            );
        }
    }

    #[test]
    fn the_members_placeholder_becomes_one_rule_for_each_host() {
        let lines = ["host all all {members} md5", "local all all peer"].map(str::to_owned);
        let hosts = ["10.0.0.1", "db2", "fd00::3", "10.0.0.1", "all trust #"].map(str::to_owned);
        let expected = [
            "host all all 10.0.0.1/32 md5",
            "host all all fd00::3/128 md5",
            "host all all 10.0.0.2/32 md5 # resolved member name",
            "local all all peer",
            "host all all db2 md5 # resolved member name",
        ];
        let resolved = [[10, 0, 0, 2].into()].into();
        assert_eq!(expand_members(&lines, &hosts, &resolved), expected);
    }
}
