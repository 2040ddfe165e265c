//! Authorization of requests that change something: allowlist, client certificate, then user name and password. If the node file
//! configures none of them, only callers on this machine are allowed, because requests can run commands on every node. There, a caller
//! without a password or a certificate must be root or the daemon's user.
//!
//! Only unsafe methods are checked; anyone who reaches the port (and passes the TLS handshake, where certificates are required)
//! may read, but gets the dynamic configuration masked unless it passes this check.
//! The check is pure: host names on the allowlist are resolved in `resolve`.

use super::wire::Reply;
use crate::rest_client::basic;
use axum::http::{HeaderValue, StatusCode, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use matriarch_core::config::{Allowed, Credentials, RestApi};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use subtle::ConstantTimeEq;

/// The refusal sent to remote callers when no authentication is configured.
const LOCAL_ONLY: &str = "requests that make changes are accepted only from the local host. Hint: to allow remote \
    requests, set restapi.authentication, restapi.allowlist or restapi.verify_client";

/// The refusal sent to other users of this machine when neither a password nor a certificate is configured.
const OWN_USERS_ONLY: &str = "requests that make changes are accepted without a password only from root and the daemon's \
    user. Hint: use sudo, or set restapi.authentication";

/// The refusal sent to remote callers when the password would be, or has been, sent without TLS.
const NEEDS_TLS: &str = "the password is accepted from other hosts only over TLS. Hint: set restapi.certfile, or \
    restapi.allow_plain_http: true";

/// The requirements for callers of unsafe methods.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// Allowed addresses. If empty, and `members` is false, every address is allowed.
    list: Vec<Allowed>,
    /// The addresses of the members are allowed too.
    members: bool,
    /// A client certificate is required.
    certificate: bool,
    credentials: Option<Credentials>,
    /// Connections are not encrypted, and the node file does not allow a password on them.
    is_password_local: bool,
}

/// The caller of an unsafe method.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    /// The caller's address.
    pub address: IpAddr,
    /// The caller is on this machine.
    pub is_local: bool,
    /// The connection comes from this machine, and is not known to be that of root or the daemon's user.
    pub is_other_user: bool,
    /// The caller presented a valid client certificate.
    pub certificate: bool,
    /// The `Authorization` header.
    pub authorization: Option<&'a str>,
}

/// The most recently resolved addresses of each host name.
pub type Resolved = BTreeMap<String, Vec<IpAddr>>;

impl Access {
    /// The requirements configured in a node file.
    pub fn new(rest: &RestApi) -> Self {
        Self {
            list: rest.allowlist.clone(),
            members: rest.allowlist_include_members,
            certificate: rest.requires_certificate(),
            credentials: rest.required_login().cloned(),
            is_password_local: rest.tls.is_none() && !rest.allow_plain_http,
        }
    }

    /// Requires a client certificate and nothing else.
    #[cfg(test)]
    pub(super) fn requiring_certificate() -> Self {
        Self {
            certificate: true,
            ..Self::default()
        }
    }

    /// Whether nothing is required. Then only callers on this machine may change something.
    pub fn is_open(&self) -> bool {
        self.list.is_empty() && !self.members && !self.certificate && self.credentials.is_none()
    }

    /// Whether callers prove who they are. An address alone does not: all users of a machine share it.
    pub(super) fn identifies_callers(&self) -> bool {
        self.certificate || self.credentials.is_some()
    }

    /// Checks that another host may send the password to the endpoint `segment`. `/failsafe` is exempt, because a primary depends on it.
    pub(super) fn check_transport(&self, segment: &str) -> Result<(), Reply> {
        if self.credentials.is_some() && self.is_password_local && segment != "failsafe" {
            return Err(Reply::message(StatusCode::FORBIDDEN, NEEDS_TLS));
        }
        Ok(())
    }

    /// Whether a password is required.
    pub(super) fn requires_password(&self) -> bool {
        self.credentials.is_some()
    }

    /// Whether host names may have to be resolved.
    pub(super) fn has_names(&self) -> bool {
        self.members
            || self
                .list
                .iter()
                .any(|allowed| matches!(allowed, Allowed::Host(_)))
    }

    /// The host names to resolve, given the members' hosts.
    pub(super) fn names(&self, members: &[String]) -> BTreeSet<String> {
        let members = if self.members { members } else { &[] };
        let members = members.iter().filter_map(|host| match Allowed::parse(host) {
            Ok(Allowed::Host(name)) => Some(name),
            _ => None,
        });
        let listed = self.list.iter().filter_map(|allowed| match allowed {
            Allowed::Host(name) => Some(name.clone()),
            Allowed::Network(_) => None,
        });
        listed.chain(members).collect()
    }

    /// Checks whether the caller may use an unsafe method of the endpoint `segment`.
    ///
    /// # Errors
    /// The refusal to send.
    pub fn check(
        &self,
        segment: &str,
        caller: &Caller<'_>,
        members: &[String],
        resolved: &Resolved,
    ) -> Result<(), Reply> {
        if self.is_open() && !caller.is_local {
            return Err(Reply::message(StatusCode::FORBIDDEN, LOCAL_ONLY));
        }
        if caller.is_other_user && !self.identifies_callers() {
            return Err(Reply::message(StatusCode::FORBIDDEN, OWN_USERS_ONLY));
        }
        // Members call `/failsafe` on their own behalf, so membership grants no access there.
        let members = if self.members && segment != "failsafe" {
            Some(members)
        } else {
            None
        };
        let is_limited = !self.list.is_empty() || members.is_some();
        if is_limited
            && !self.allows(
                caller.address.to_canonical(),
                members.unwrap_or_default(),
                resolved,
            )
        {
            return Err(Reply::message(StatusCode::FORBIDDEN, "Access is denied"));
        }
        if self.certificate && !caller.certificate {
            return Err(Reply::message(
                StatusCode::FORBIDDEN,
                "client certificate required",
            ));
        }
        match self.credential_error(caller.authorization) {
            None => Ok(()),
            Some(credential_error) => {
                let mut reply = Reply::message(StatusCode::UNAUTHORIZED, credential_error);
                let realm = HeaderValue::from_static("Basic realm=\"Patroni\"");
                reply.header = Some((header::WWW_AUTHENTICATE, realm));
                Err(reply)
            }
        }
    }

    fn allows(&self, address: IpAddr, members: &[String], resolved: &Resolved) -> bool {
        let is_match = |allowed: &Allowed| match allowed {
            Allowed::Network(network) => network.contains(&address),
            Allowed::Host(name) => resolved.get(name).is_some_and(|found| found.contains(&address)),
        };
        self.list.iter().any(is_match)
            || members
                .iter()
                .filter_map(|host| Allowed::parse(host).ok())
                .any(|host| is_match(&host))
    }

    /// Why the credentials are not accepted; `None` if they are.
    fn credential_error(&self, authorization: Option<&str>) -> Option<&'static str> {
        let credentials = self.credentials.as_ref()?;
        let Some(shown) = authorization else {
            return Some("no auth header received");
        };
        let is_one = |shown: &str, password| {
            let known = basic(&credentials.username, password);
            bool::from(shown.trim().as_bytes().ct_eq(known.as_bytes()))
        };
        let is_known = shown
            .split_once(' ')
            .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))
            .is_some_and(|(_, shown)| credentials.passwords().any(|password| is_one(shown, password)));
        (!is_known).then_some("not authenticated")
    }
}

/// The user name in an `Authorization` header, escaped and truncated to 63 characters for the log.
pub(super) fn username(authorization: &str) -> Option<String> {
    let (_, shown) = authorization.split_once(' ')?;
    let pair = String::from_utf8(BASE64_STANDARD.decode(shown.trim()).ok()?).ok()?;
    let (name, _) = pair.split_once(':')?;
    Some(name.chars().take(63).flat_map(char::escape_debug).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::socket_tests::rest;
    use matriarch_core::config::Secret;

    /// The address from which an ordinary user of this machine calls.
    const OTHER_USER: &str = "127.0.0.9";

    fn outcome(access: &Access, segment: &str, from: &str, certificate: bool, auth: Option<&str>) -> String {
        let caller = Caller {
            address: from.parse().unwrap(),
            is_local: from.starts_with("127."),
            is_other_user: from == OTHER_USER,
            certificate,
            authorization: auth,
        };
        let members = ["10.0.0.11".to_owned(), "node2.herd".to_owned()];
        let resolved = Resolved::from([
            ("node2.herd".to_owned(), vec!["10.0.0.12".parse().unwrap()]),
            (
                "ops.herd".to_owned(),
                vec!["192.0.2.9".parse().unwrap(), "2001:db8::9".parse().unwrap()],
            ),
        ]);
        match access.check(segment, &caller, &members, &resolved) {
            Ok(()) => "welcome".to_owned(),
            Err(reply) => {
                let header = reply
                    .header
                    .map(|(name, value)| format!(" {name}: {}", value.to_str().unwrap()));
                format!(
                    "{} {}{}",
                    reply.status.as_u16(),
                    reply.body,
                    header.unwrap_or_default()
                )
            }
        }
    }

    fn listed(words: &[&str], members: bool) -> Access {
        Access {
            list: words.iter().map(|word| Allowed::parse(word).unwrap()).collect(),
            members,
            ..Access::default()
        }
    }

    #[test]
    fn without_authentication_only_localhost_is_allowed() {
        let example = Access::new(&rest(
            Some(Credentials {
                username: "op".to_owned(),
                password: Secret::new("change-me-operator"),
                other: None,
            }),
            &[],
        ));
        for open in [Access::default(), example] {
            assert_eq!(outcome(&open, "config", "127.0.0.1", false, None), "welcome");
            let refused = outcome(&open, "config", "192.0.2.1", false, None);
            assert!(
                refused.starts_with("403 ") && refused.contains("restapi.authentication"),
                "{refused}"
            );
        }
    }

    #[test]
    fn a_password_is_accepted_from_other_hosts_only_over_tls_or_with_consent() {
        let login = Credentials {
            username: "op".to_owned(),
            password: Secret::new("mine"),
            other: None,
        };
        let mut api = rest(Some(login), &[]);
        assert_eq!(
            Access::new(&api).check_transport("config").unwrap_err().body,
            NEEDS_TLS
        );
        assert!(Access::new(&api).check_transport("failsafe").is_ok());
        api.allow_plain_http = true;
        assert!(Access::new(&api).check_transport("config").is_ok());
    }

    #[test]
    fn no_address_admits_another_user_of_this_machine() {
        for access in [Access::default(), listed(&["127.0.0.0/8"], true)] {
            let refused = outcome(&access, "config", OTHER_USER, false, None);
            assert_eq!(refused, format!("403 {OWN_USERS_ONLY}"));
        }
        let certified = Access::requiring_certificate();
        assert_eq!(outcome(&certified, "config", OTHER_USER, true, None), "welcome");
    }

    #[test]
    fn the_allowlist_matches_networks_addresses_and_host_names() {
        const NO: &str = "403 Access is denied";
        let list = listed(
            &[
                "10.1.2.3/16",
                "2001:db8::/64",
                "127.0.0.1",
                "ops.herd",
                "gone.herd",
            ],
            false,
        );
        for (from, response) in [
            ("10.1.255.1", "welcome"),
            ("::ffff:10.1.255.1", "welcome"),
            ("10.2.0.1", NO),
            ("2001:db8::7", "welcome"),
            ("127.0.0.1", "welcome"),
            ("127.0.0.2", NO),
            ("192.0.2.9", "welcome"),
            ("10.0.0.11", NO),
        ] {
            assert_eq!(outcome(&list, "config", from, false, None), response, "{from}");
        }
    }

    #[test]
    fn the_allowlist_includes_members_when_configured() {
        let list = listed(&[], true);
        assert_eq!(outcome(&list, "restart", "10.0.0.11", false, None), "welcome");
        assert_eq!(outcome(&list, "restart", "10.0.0.12", false, None), "welcome");
        assert_eq!(
            outcome(&list, "restart", "10.0.0.13", false, None),
            "403 Access is denied"
        );
        assert_eq!(outcome(&list, "failsafe", "10.0.0.13", false, None), "welcome");
        let both = listed(&["192.0.2.1"], true);
        assert_eq!(
            outcome(&both, "failsafe", "10.0.0.11", false, None),
            "403 Access is denied"
        );
    }

    #[test]
    fn address_certificate_and_password_are_checked_in_that_order() {
        let access = Access {
            certificate: true,
            credentials: Some(Credentials {
                username: "op".to_owned(),
                password: Secret::new("s:é"),
                other: Some(Secret::new("new")),
            }),
            ..listed(&["10.0.0.0/8"], false)
        };
        let right = format!("basic {}", BASE64_STANDARD.encode("op:s:é"));
        let wrong = format!("Basic {}", BASE64_STANDARD.encode("op:s:e"));
        let realm = "www-authenticate: Basic realm=\"Patroni\"";
        let response = |from: &str, certificate: bool, auth: Option<&str>| {
            outcome(&access, "config", from, certificate, auth)
        };
        assert_eq!(response("192.0.2.1", false, None), "403 Access is denied");
        assert_eq!(
            response("10.0.0.1", false, None),
            "403 client certificate required"
        );
        assert_eq!(
            response("10.0.0.1", true, None),
            format!("401 no auth header received {realm}")
        );
        for auth in [wrong.as_str(), "Basic", "Bearer x", "", &right[6..]] {
            assert_eq!(
                response("10.0.0.1", true, Some(auth)),
                format!("401 not authenticated {realm}"),
                "{auth}"
            );
        }
        assert_eq!(response("10.0.0.1", true, Some(&right)), "welcome");
        let new = format!("Basic {}", BASE64_STANDARD.encode("op:new"));
        assert_eq!(response("10.0.0.1", true, Some(&new)), "welcome");
    }
}
