//! An entry of `restapi.allowlist`: an IP address, a network or a host name.

use super::problem::Invalid;
use ipnet::IpNet;
use std::net::IpAddr;

/// Clients that may use unsafe methods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// An address or network; bits beyond the prefix are ignored.
    Network(IpNet),
    /// A host name, to be resolved.
    Host(String),
}

impl Allowed {
    /// Parses an entry.
    ///
    /// # Errors
    /// What is wrong, with an example.
    pub fn parse(word: &str) -> Result<Self, Invalid> {
        let bare = word.trim_start_matches('[').trim_end_matches(']');
        let address = || bare.parse::<IpAddr>().map(|ip| IpNet::from(ip.to_canonical()));
        if let Ok(network) = bare.parse().or_else(|_| address()) {
            return Ok(Self::Network(network));
        }
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        // The last label of a host name is never a number, so this is a mistyped address.
        let last = word.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
        if word.chars().all(is_name) && last.contains(|c: char| !c.is_ascii_digit()) {
            return Ok(Self::Host(word.to_owned()));
        }
        Err(Invalid(format!(
            "\"{word}\" is not a valid IP address, network or host name. \
             Hint: use a value such as 10.0.0.11, 10.0.0.0/24 or node1.example.org"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_addresses_are_not_parsed_as_host_names() {
        for word in [
            "10.0.0.0/33",
            "10.0.0",
            "10.0.0.256",
            "a b",
            "http://x",
            "x/24",
            "",
        ] {
            assert!(Allowed::parse(word).is_err(), "{word}");
        }
        for word in ["node-1", "a.b.example.", "localhost"] {
            assert_eq!(Allowed::parse(word), Ok(Allowed::Host(word.to_owned())));
        }
        for word in ["::1", "[::1]", "10.0.0.1/8"] {
            assert!(matches!(Allowed::parse(word), Ok(Allowed::Network(_))), "{word}");
        }
    }
}
