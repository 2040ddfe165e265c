//! Reads from a StartupMessage what decides a login. The proxy and the server must not understand it differently.

use super::session::{startup_option, startup_options};

/// PostgreSQL truncates the names in a startup packet to this many bytes.
const NAME_BYTES: usize = 63;

/// Who asks for a session, and for what kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Startup {
    pub(crate) user: String,
    pub(crate) database: String,
    /// Physical or logical replication.
    pub(crate) is_replication: bool,
    pub(crate) is_physical: bool,
}

impl Startup {
    /// `None` if there is no user, a name is not valid UTF-8, or `replication` is ambiguous.
    pub(crate) fn parse(packet: &[u8]) -> Option<Self> {
        let name = |key| startup_option(packet, key).filter(|name| !name.is_empty());
        let text = |name: &[u8]| String::from_utf8(name.get(..NAME_BYTES).unwrap_or(name).to_vec()).ok();
        let user = name(b"user")?;
        let mut modes = startup_options(packet).filter(|(key, _)| *key == b"replication");
        let (is_replication, is_physical) = match (modes.next(), modes.next()) {
            (None, _) => (false, false),
            (Some((_, b"database")), None) => (true, false),
            (Some((_, value)), None) => match &*value.to_ascii_lowercase() {
                b"1" | b"t" | b"true" | b"y" | b"yes" | b"on" => (true, true),
                b"0" | b"f" | b"false" | b"n" | b"no" | b"off" => (false, false),
                _ => return None,
            },
            _ => return None,
        };
        Some(Self {
            user: text(user)?,
            database: text(name(b"database").unwrap_or(user))?,
            is_replication,
            is_physical,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_that_the_server_could_read_differently_is_invalid() {
        let parse = |options: &[u8]| Startup::parse(&[&[0; 8], options, &[0]].concat());
        let long = parse(format!("user\0app\0user\0{}\0", "x".repeat(70)).as_bytes()).unwrap();
        assert_eq!([long.user, long.database], ["x".repeat(63), "x".repeat(63)]);
        assert_eq!(parse(b"user\0\xff\0"), None);
        assert_eq!(parse(b"user\0a\0replication\0fa\0"), None);
        assert_eq!(parse(b"user\0a\0replication\0database\0replication\0on\0"), None);
    }
}
