//! How applications connect to the cluster. The page, `dsn` and `drill` all take their addresses and options from here.

use crate::cluster::{ClientAccess, ClientTls, Endpoint, Facts, Report};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The client's copy of the CA certificate.
pub const CA_FILE: &str = "ca.crt";
/// What stands for the role and the database.
pub const PLACEHOLDERS: (&str, &str) = ("USER", "DATABASE");
/// A proxy holds a new connection until there is a primary, by default for up to 10 s.
const HELD_S: u32 = 12;
const CONNECT_S: u32 = 2;
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const NODE_PATH: &AsciiSet = &RESERVED
    .remove(b';')
    .remove(b'/')
    .remove(b':')
    .remove(b'@')
    .remove(b'&')
    .remove(b'=')
    .remove(b'+')
    .remove(b'$')
    .remove(b',');

/// A client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Driver {
    /// libpq and all drivers that are built on it.
    Libpq,
    /// pgjdbc.
    Jdbc,
    /// Npgsql.
    Npgsql,
    /// node-postgres, which takes its timeouts only from an object.
    NodePostgres,
}

/// How a client finds the right server among the hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Selection {
    /// Each is a proxy that leads there.
    Proxy,
    /// It takes the one that accepts writes.
    Primary,
    /// It takes a standby if there is one.
    PreferStandby,
}

/// One way into the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Route {
    /// The addresses to try, in order.
    pub hosts: Vec<Endpoint>,
    /// Whether that is the virtual IP. Its next holder wakes the clients of a lost machine; all others need timeouts.
    pub is_virtual_ip: bool,
    /// See [`Selection`].
    pub selection: Selection,
    /// What all of the hosts support.
    pub sslmode: ClientTls,
    /// The connection string for each driver, with [`PLACEHOLDERS`].
    pub strings: BTreeMap<Driver, String>,
}

/// The ways into the cluster; `None` for one that it does not have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    /// To the primary.
    pub read_write: Option<Route>,
    /// To a standby.
    pub read_only: Option<Route>,
    /// To the primary, through the generated PgBouncer.
    pub pooled: Option<Route>,
}

/// What a member with data offers to clients.
struct Offer<'a> {
    server: &'a Endpoint,
    proxy: Option<Endpoint>,
    access: Option<&'a ClientAccess>,
}

/// The routes. They include members that are down, because an application keeps its connection string. For the same reason there
/// are none until a member knows whether it offers TLS.
pub fn routes(facts: &Facts) -> Routes {
    let reports = || {
        facts
            .members
            .iter()
            .map(|aged| &aged.report)
            .filter(|report| report.info.postgres.is_some())
    };
    let offers = facts.state.members.values().filter_map(|member| {
        let server = member.info.postgres.as_ref()?;
        let own = reports().find(|report| *report.member() == member.info.name && report.postgres.is_some());
        // The nodes' files normally differ only in their addresses.
        let report: Option<&Report> = own.or_else(|| reports().find(|report| report.postgres.is_some()));
        let proxy = report
            .and_then(|report| report.proxy.clone())
            .map(|proxy| Endpoint {
                host: if own.is_some() {
                    proxy.host
                } else {
                    server.host.clone()
                },
                port: proxy.port,
            });
        let access = report.and_then(|report| report.monitoring.access.as_ref());
        Some(Offer {
            server,
            proxy,
            access,
        })
    });
    let offers = Vec::from_iter(offers);
    let is_standby = facts.state.primacy.is_standby();
    let vip = reports()
        .filter(|report| !(is_standby && report.self_tests.has_primary_vip))
        .find_map(|report| report.monitoring.vip);
    let Some(sslmode) = offers.iter().filter_map(|offer| offer.access?.tls).min() else {
        return Routes::default();
    };
    let route = |selection: Selection, at: &dyn Fn(&Offer<'_>) -> Option<Endpoint>| {
        let vip = if selection == Selection::PreferStandby {
            None
        } else {
            vip
        };
        let mut hosts = Vec::from_iter(offers.iter().filter_map(at));
        if let Some((address, _)) = vip {
            hosts.iter_mut().for_each(|at| at.host = address.to_string());
            hosts.dedup();
        }
        let mut route = Route {
            hosts,
            is_virtual_ip: vip.is_some(),
            selection,
            sslmode,
            strings: BTreeMap::new(),
        };
        let drivers = [Driver::Libpq, Driver::Jdbc, Driver::Npgsql, Driver::NodePostgres];
        route.strings = drivers
            .into_iter()
            .filter_map(|it| Some((it, route.string(it, PLACEHOLDERS)?)))
            .collect();
        (!route.hosts.is_empty()).then_some(route)
    };
    let proxied = |port: fn(&Offer<'_>) -> Option<u16>| {
        let at = |offer: &Offer<'_>| {
            Some(Endpoint {
                port: port(offer)?,
                ..offer.proxy.clone()?
            })
        };
        route(Selection::Proxy, &at)
    };
    let direct = |selection| route(selection, &|offer| Some(offer.server.clone()));
    let read_only = proxied(|it| it.access?.read_only_port).or_else(|| direct(Selection::PreferStandby));
    if is_standby {
        return Routes {
            read_only,
            ..Routes::default()
        };
    }
    Routes {
        read_write: proxied(|it| Some(it.proxy.as_ref()?.port)).or_else(|| direct(Selection::Primary)),
        read_only,
        pooled: proxied(|it| it.access?.pooled_port),
    }
}

impl Route {
    /// The connection string; `None` if the driver cannot choose among several servers, or name this database.
    pub fn string(&self, driver: Driver, (user, database): (&str, &str)) -> Option<String> {
        let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let (url_user, url_database) = (encoded(user), encoded(database));
        let hosts = Vec::from_iter(self.hosts.iter().map(ToString::to_string)).join(",");
        let (mode, npgsql_mode) = match self.sslmode {
            ClientTls::Prefer => ("prefer", "Prefer"),
            ClientTls::Require => ("require", "Require"),
            ClientTls::VerifyCa => ("verify-ca", "VerifyCA"),
            ClientTls::VerifyFull => ("verify-full", "VerifyFull"),
        };
        let when = |is_needed: bool, text: &str| if is_needed { text.to_owned() } else { String::new() };
        let verifies = self.sslmode >= ClientTls::VerifyCa;
        let tls = format!(
            "sslmode={mode}{}",
            when(verifies, &format!("&sslrootcert={CA_FILE}"))
        );
        let wait_s = if self.selection == Selection::Proxy {
            HELD_S
        } else {
            CONNECT_S
        };
        let wait_ms = wait_s * 1_000;
        let select = |primary: &'static str, standby: &'static str| match self.selection {
            Selection::Proxy => "",
            Selection::Primary => primary,
            Selection::PreferStandby => standby,
        };
        let timeouts = |text| when(!self.is_virtual_ip, text);
        Some(match driver {
            Driver::Libpq => format!(
                "postgresql://{url_user}@{hosts}/{url_database}?{tls}&connect_timeout={wait_s}{}{}",
                select(
                    "&target_session_attrs=read-write",
                    "&target_session_attrs=prefer-standby"
                ),
                timeouts(
                    "&keepalives_idle=5&keepalives_interval=2&keepalives_count=3&tcp_user_timeout=10000"
                ),
            ),
            Driver::Jdbc => format!(
                "jdbc:postgresql://{hosts}/{url_database}?user={url_user}&{tls}&connectTimeout={}&sslResponseTimeout={wait_ms}{}{}",
                // The virtual IP can be nowhere for a few seconds, and there is no other host to try.
                if self.is_virtual_ip { wait_s } else { CONNECT_S },
                select("&targetServerType=primary", "&targetServerType=preferSecondary"),
                timeouts("&tcpKeepAlive=true&socketTimeout=30"),
            ),
            Driver::Npgsql => {
                let quoted = |text: &str| {
                    if encoded(text) == text {
                        text.to_owned()
                    } else {
                        format!("\"{}\"", text.replace('"', "\"\""))
                    }
                };
                format!(
                    "Host={hosts};Username={};Database={};SSL Mode={npgsql_mode}{};Timeout={wait_s}{}{}",
                    quoted(user),
                    quoted(database),
                    when(verifies, &format!(";Root Certificate={CA_FILE}")),
                    // Npgsql refuses that option with a single host.
                    when(
                        self.hosts.len() > 1,
                        select(
                            ";Target Session Attributes=primary",
                            ";Target Session Attributes=prefer-standby"
                        )
                    ),
                    timeouts(";Tcp Keepalive Time=5;Tcp Keepalive Interval=2"),
                )
            }
            Driver::NodePostgres => {
                if self.selection != Selection::Proxy && self.hosts.len() != 1 {
                    return None;
                }
                let host = self.hosts.first()?;
                // It does not decode the characters that are reserved in a URL's path.
                if database.contains(['?', '#']) {
                    return None;
                }
                let url_database = utf8_percent_encode(database, NODE_PATH);
                // It never falls back to a connection without TLS.
                let tls = if self.sslmode == ClientTls::Prefer {
                    "sslmode=disable"
                } else {
                    &tls
                };
                let mut options = serde_json::json!({
                    "connectionString": format!("postgresql://{url_user}@{host}/{url_database}?uselibpqcompat=true&{tls}"),
                    "connectionTimeoutMillis": wait_ms,
                });
                if !self.is_virtual_ip
                    && let Some(options) = options.as_object_mut()
                {
                    options.insert("keepAlive".to_owned(), true.into());
                    options.insert("keepAliveInitialDelayMillis".to_owned(), 5_000.into());
                    options.insert("query_timeout".to_owned(), 30_000.into());
                }
                options.to_string()
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::facts;
    use std::sync::Arc;

    /// A cluster with proxies and PgBouncer, or with neither.
    fn cluster(has_proxy: bool, vip: Option<&str>) -> Facts {
        let mut facts = facts(0);
        for (node, aged) in (1..).zip(Arc::make_mut(&mut facts.members)) {
            let host = format!("10.0.0.{node}");
            let member = Arc::make_mut(&mut facts.state)
                .members
                .get_mut(aged.report.member())
                .unwrap();
            member.info.postgres = Some(Endpoint {
                host: host.clone(),
                port: 5_432,
            });
            aged.report.proxy = has_proxy.then_some(Endpoint { host, port: 5_000 });
            aged.report.monitoring.vip = vip.map(|vip| (vip.parse().unwrap(), node == 1));
            aged.report.monitoring.access = Some(ClientAccess {
                read_only_port: has_proxy.then_some(5_001),
                pooled_port: has_proxy.then_some(6_432),
                tls: Some(ClientTls::VerifyFull),
            });
        }
        facts
    }

    fn hosts(facts: &Facts) -> [String; 3] {
        let all = routes(facts);
        let text = |route: Route| Vec::from_iter(route.hosts.iter().map(ToString::to_string)).join(",");
        [all.read_write, all.read_only, all.pooled].map(|route| route.map(text).unwrap_or_default())
    }

    #[test]
    fn the_virtual_ip_is_preferred_to_the_proxies_and_those_to_the_servers() {
        let all = |port| format!("10.0.0.1:{port},10.0.0.2:{port},10.0.0.3:{port}");
        assert_eq!(
            hosts(&cluster(true, Some("fd00::9"))),
            ["[fd00::9]:5000", "[fd00::9]:5001", "[fd00::9]:6432"]
        );
        assert_eq!(hosts(&cluster(true, None)), [all(5_000), all(5_001), all(6_432)]);
        assert_eq!(
            hosts(&cluster(false, Some("10.0.0.9"))),
            ["10.0.0.9:5432", &all(5_432), ""]
        );
        assert_eq!(
            hosts(&cluster(false, None)),
            [all(5_432), all(5_432), String::new()]
        );
    }

    #[test]
    fn a_member_that_has_not_reported_stays_in_the_string() {
        let mut facts = cluster(true, None);
        let complete = routes(&facts);
        Arc::make_mut(&mut facts.members).pop();
        assert_eq!(routes(&facts), complete);
    }

    #[test]
    fn a_member_that_does_not_know_its_certificate_weakens_no_string() {
        let mut facts = cluster(true, None);
        let complete = routes(&facts);
        for (member, expected) in [complete.clone(), complete, Routes::default()]
            .into_iter()
            .enumerate()
        {
            let report = &mut Arc::make_mut(&mut facts.members)[member].report;
            report.monitoring.access.as_mut().unwrap().tls = None;
            assert_eq!(routes(&facts), expected);
        }
    }

    #[test]
    fn only_a_client_without_a_virtual_ip_gets_timeouts() {
        let libpq = |facts: Facts| routes(&facts).read_write.unwrap().strings[&Driver::Libpq].clone();
        assert_eq!(
            libpq(cluster(true, Some("10.0.0.9"))),
            "postgresql://USER@10.0.0.9:5000/DATABASE?sslmode=verify-full&sslrootcert=ca.crt&connect_timeout=12"
        );
        assert_eq!(
            libpq(cluster(false, None)),
            "postgresql://USER@10.0.0.1:5432,10.0.0.2:5432,10.0.0.3:5432/DATABASE?sslmode=verify-full&sslrootcert=ca.crt&connect_timeout=2\
             &target_session_attrs=read-write&keepalives_idle=5&keepalives_interval=2&keepalives_count=3&tcp_user_timeout=10000"
        );
    }

    #[test]
    fn names_cannot_add_options() {
        let route = routes(&cluster(true, Some("10.0.0.9"))).read_write.unwrap();
        let string = |driver| route.string(driver, ("a@b&c=\"", "d/e;f ü")).unwrap();
        assert!(string(Driver::Libpq).contains("//a%40b%26c%3D%22@10.0.0.9:5000/d%2Fe%3Bf%20%C3%BC?"));
        assert!(string(Driver::Jdbc).contains("/d%2Fe%3Bf%20%C3%BC?user=a%40b%26c%3D%22&"));
        assert!(string(Driver::Npgsql).contains(r#";Username="a@b&c=""";Database="d/e;f ü";"#));
        assert!(string(Driver::NodePostgres).contains("/d/e;f%20%C3%BC?"));
        assert_eq!(route.string(Driver::NodePostgres, ("a", "b?host=c")), None);
    }
}
