//! Matches a connection against the fields of a rule, as "The pg_hba.conf File" in PostgreSQL's manual describes.
//!
//! A rule matches if its [`ConnectionType`], one of its [`Database`]s, one of its [`Role`]s and its [`Address`] do. The callers parse
//! their own sources: the text of a file, the view `pg_hba_file_rules`, or `proxy.access`. What depends on facts that a caller lacks is
//! [`Match::Unknown`], and that caller decides what this means.

use ipnet::IpNet;
use std::net::IpAddr;

/// What `samehost` and `samenet` depend on.
pub const UNKNOWN_NETWORKS: &str = "the server's network interfaces";
const UNKNOWN_FILE: Match = Match::Unknown("an @ file");

/// Whether a rule or one of its fields matches. The order makes `min` a conjunction and `max` a disjunction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// Certainly not.
    No,
    /// That depends on what is named here.
    Unknown(&'static str),
    /// Certainly.
    Yes,
}

impl From<bool> for Match {
    fn from(matches: bool) -> Self {
        if matches { Self::Yes } else { Self::No }
    }
}

impl Match {
    /// Whether one element of a list matches.
    pub fn any(elements: impl IntoIterator<Item = Self>) -> Self {
        elements.into_iter().max().unwrap_or(Self::No)
    }

    /// Whether all fields of a rule match.
    pub fn all(fields: impl IntoIterator<Item = Self>) -> Self {
        fields.into_iter().min().unwrap_or(Self::Yes)
    }
}

/// How a client is connected.
#[derive(Clone, Copy, Debug)]
pub enum Transport {
    /// Through a Unix-domain socket.
    Socket,
    /// Over TCP.
    Tcp {
        /// With SSL.
        is_encrypted: bool,
        /// Whether it may use GSSAPI encryption instead.
        may_use_gss: bool,
    },
}

/// The names with which a client logs in. PostgreSQL compares them as bytes.
#[derive(Clone, Copy, Debug)]
pub struct Login<'a> {
    /// The user.
    pub user: &'a [u8],
    /// `None` for physical replication.
    pub database: Option<&'a [u8]>,
    /// The user and the roles that it is a member of; empty if it does not exist, `None` if unknown.
    pub groups: Option<&'a [String]>,
}

impl Login<'_> {
    fn is_member_of(&self, role: &[u8]) -> Match {
        match self.groups {
            Some(groups) => groups.iter().any(|group| group.as_bytes() == role).into(),
            None => Match::Unknown("the membership in a role"),
        }
    }
}

/// The first field of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionType {
    /// `local`
    Local,
    /// `host`
    Host,
    /// `hostssl`
    Ssl,
    /// `hostnossl`
    NoSsl,
    /// `hostgssenc`
    Gss,
    /// `hostnogssenc`
    NoGss,
}

impl ConnectionType {
    /// The meaning of a word, if it is a connection type.
    pub fn keyword(word: &str) -> Option<Self> {
        match word {
            "local" => Some(Self::Local),
            "host" => Some(Self::Host),
            "hostssl" => Some(Self::Ssl),
            "hostnossl" => Some(Self::NoSsl),
            "hostgssenc" => Some(Self::Gss),
            "hostnogssenc" => Some(Self::NoGss),
            _ => None,
        }
    }

    /// Whether it applies to such a connection.
    pub fn matches(self, transport: Transport) -> Match {
        let Transport::Tcp {
            is_encrypted,
            may_use_gss,
        } = transport
        else {
            return (self == Self::Local).into();
        };
        match self {
            // A client that may use GSSAPI can also do without.
            Self::Host | Self::NoGss => Match::Yes,
            Self::Ssl => is_encrypted.into(),
            Self::NoSsl => (!is_encrypted).into(),
            Self::Gss if may_use_gss => Match::Unknown("GSSAPI encryption"),
            Self::Gss | Self::Local => Match::No,
        }
    }
}

/// An element of a list of databases or users that is no key word.
#[derive(Clone, Copy, Debug)]
pub enum Name<'a> {
    /// Without its quotes.
    Exact(&'a [u8]),
    /// `/regex`, which is not evaluated.
    Pattern,
    /// One that the caller's parser may have misread.
    Unparsed,
}

impl Name<'_> {
    fn matches(self, name: &[u8]) -> Match {
        match self {
            Self::Exact(exact) => (exact == name).into(),
            Self::Pattern => Match::Unknown("a regular expression"),
            Self::Unparsed => Match::Unknown("a name with special characters"),
        }
    }
}

/// An element of the second field of a rule.
#[derive(Clone, Copy, Debug)]
pub enum Database<'a> {
    /// `all`, which excludes physical replication.
    All,
    /// `sameuser`
    SameUser,
    /// `samerole` or `samegroup`
    SameRole,
    /// `replication`
    Replication,
    /// `@file`, which is not read.
    File,
    /// Any other.
    Named(Name<'a>),
}

impl Database<'_> {
    /// The meaning of a word without quotes, if it is a key word.
    pub fn keyword(word: &str) -> Option<Self> {
        match word {
            "all" => Some(Self::All),
            "sameuser" => Some(Self::SameUser),
            "samerole" | "samegroup" => Some(Self::SameRole),
            "replication" => Some(Self::Replication),
            _ => None,
        }
    }

    /// Whether it applies to this login.
    pub fn matches(self, login: &Login<'_>) -> Match {
        match (self, login.database) {
            (Self::File, _) => UNKNOWN_FILE,
            (Self::Replication, database) => database.is_none().into(),
            (_, None) => Match::No,
            (Self::All, Some(_)) => Match::Yes,
            (Self::SameUser, Some(database)) => (database == login.user).into(),
            (Self::SameRole, Some(database)) => login.is_member_of(database),
            (Self::Named(name), Some(database)) => name.matches(database),
        }
    }
}

/// An element of the third field of a rule.
#[derive(Clone, Copy, Debug)]
pub enum Role<'a> {
    /// `all`
    All,
    /// `+role`
    MemberOf(&'a [u8]),
    /// `@file`, which is not read.
    File,
    /// Any other.
    Named(Name<'a>),
}

impl<'a> Role<'a> {
    /// The meaning of a word without quotes, if it is `all` or `+role`.
    pub fn keyword(word: &'a str) -> Option<Self> {
        match word {
            "all" => Some(Self::All),
            _ => word.strip_prefix('+').map(|role| Self::MemberOf(role.as_bytes())),
        }
    }

    /// Whether it applies to this login.
    pub fn matches(self, login: &Login<'_>) -> Match {
        match self {
            Self::All => Match::Yes,
            Self::MemberOf(role) if login.groups.is_none() && role == login.user => Match::Yes,
            Self::MemberOf(role) => login.is_member_of(role),
            Self::File => UNKNOWN_FILE,
            Self::Named(name) => name.matches(login.user),
        }
    }
}

/// The address of a rule for TCP.
#[derive(Clone, Copy, Debug)]
pub enum Address {
    /// `all`
    All,
    /// `samehost`
    SameHost,
    /// `samenet`
    SameNet,
    /// An address and its mask, which need not be a prefix.
    Masked(IpAddr, IpAddr),
    /// A host name or its suffix. A caller that can resolve names continues with [`host_name_matches`].
    HostName,
}

impl From<IpNet> for Address {
    fn from(network: IpNet) -> Self {
        Self::Masked(network.addr(), network.netmask())
    }
}

impl Address {
    /// The meaning of a word, if it is a key word.
    pub fn keyword(word: &str) -> Option<Self> {
        match word {
            "all" => Some(Self::All),
            "samehost" => Some(Self::SameHost),
            "samenet" => Some(Self::SameNet),
            _ => None,
        }
    }

    /// Whether it applies to a client. `server` has the addresses of the server's machine with their prefix lengths. `None` is unknown.
    pub fn matches(self, client: Option<IpAddr>, server: Option<&[IpNet]>) -> Match {
        match (self, client, server) {
            (Self::All, ..) => Match::Yes,
            (Self::HostName, ..) => Match::Unknown("a host name"),
            (_, None, _) => Match::Unknown("the client's address"),
            (Self::Masked(address, mask), Some(client), _) => is_in_network(client, address, mask).into(),
            (Self::SameHost | Self::SameNet, _, None) => Match::Unknown(UNKNOWN_NETWORKS),
            (Self::SameHost, Some(client), Some(server)) => {
                server.iter().any(|own| own.addr() == client).into()
            }
            (Self::SameNet, Some(client), Some(server)) => {
                server.iter().any(|own| own.contains(&client)).into()
            }
        }
    }
}

fn is_in_network(client: IpAddr, address: IpAddr, mask: IpAddr) -> bool {
    match (client, address, mask) {
        (IpAddr::V4(client), IpAddr::V4(address), IpAddr::V4(mask)) => client & mask == address & mask,
        (IpAddr::V6(client), IpAddr::V6(address), IpAddr::V6(mask)) => client & mask == address & mask,
        _ => false,
    }
}

/// Whether the result of a reverse lookup is the host name of a rule, or ends with it if that begins with a dot.
pub fn host_name_matches(pattern: &str, name: &str) -> bool {
    let (pattern, name) = (pattern.to_ascii_lowercase(), name.to_ascii_lowercase());
    if pattern.starts_with('.') {
        name.ends_with(&pattern)
    } else {
        name == pattern
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Login<'static> = Login {
        user: b"ann",
        database: Some(b"shop"),
        groups: None,
    };

    fn is_unknown(found: Match) -> bool {
        matches!(found, Match::Unknown(_))
    }

    #[test]
    fn an_unknown_part_counts_only_if_the_others_do_not_decide() {
        assert_eq!(Match::any([UNKNOWN_FILE, Match::Yes]), Match::Yes);
        assert_eq!(Match::any([UNKNOWN_FILE, Match::No]), UNKNOWN_FILE);
        assert_eq!(Match::all([UNKNOWN_FILE, Match::Yes]), UNKNOWN_FILE);
        assert_eq!(Match::all([UNKNOWN_FILE, Match::No]), Match::No);
        assert_eq!(Match::any([]), Match::No);
    }

    #[test]
    fn physical_replication_matches_only_its_key_word() {
        let standby = Login {
            database: None,
            ..ANN
        };
        assert_eq!(Database::Replication.matches(&standby), Match::Yes);
        assert_eq!(Database::Replication.matches(&ANN), Match::No);
        assert!(is_unknown(Database::File.matches(&standby)));
        let names = [Name::Exact(b"replication"), Name::Pattern].map(Database::Named);
        for other in [Database::All, Database::SameUser, Database::SameRole]
            .into_iter()
            .chain(names)
        {
            assert_eq!(other.matches(&standby), Match::No, "{other:?}");
        }
    }

    #[test]
    fn membership_depends_on_the_groups() {
        let role = |word| Role::keyword(word).unwrap();
        assert_eq!(role("+ann").matches(&ANN), Match::Yes);
        assert!(is_unknown(role("+shop").matches(&ANN)) && is_unknown(Database::SameRole.matches(&ANN)));
        let groups = ["ann", "shop"].map(str::to_owned);
        let member = Login {
            groups: Some(&groups),
            ..ANN
        };
        assert_eq!(role("+shop").matches(&member), Match::Yes);
        assert_eq!(role("+staff").matches(&member), Match::No);
        assert_eq!(Database::SameRole.matches(&member), Match::Yes);
        let missing = Login {
            groups: Some(&[]),
            ..ANN
        };
        assert_eq!(role("+ann").matches(&missing), Match::No);
    }

    #[test]
    fn an_address_matches_within_its_family() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let server: [IpNet; 1] = ["10.0.0.1/24".parse().unwrap()];
        let sparse = Address::Masked(ip("10.0.0.2"), ip("255.0.0.255"));
        for (address, client, expected) in [
            (sparse, "10.7.7.2", true),
            (sparse, "10.0.0.3", false),
            (server[0].into(), "10.0.0.9", true),
            (server[0].into(), "::ffff:10.0.0.9", false),
            (Address::SameNet, "10.0.0.2", true),
            (Address::SameHost, "10.0.0.2", false),
            (Address::SameHost, "10.0.0.1", true),
        ] {
            assert_eq!(
                address.matches(Some(ip(client)), Some(&server)),
                expected.into(),
                "{address:?} {client}"
            );
        }
        assert_eq!(Address::All.matches(None, None), Match::Yes);
        assert!(is_unknown(sparse.matches(None, None)));
        assert_eq!(
            Address::SameNet.matches(Some(ip("::1")), None),
            Match::Unknown(UNKNOWN_NETWORKS)
        );
    }

    #[test]
    fn only_a_host_name_with_a_leading_dot_is_a_suffix() {
        assert!(host_name_matches(".Example.com", "db.example.COM"));
        assert!(!host_name_matches(".example.com", "example.com"));
        assert!(!host_name_matches("example.com", "db.example.com"));
    }
}
