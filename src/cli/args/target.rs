//! Options that select a cluster, and the addresses of its nodes.

use crate::certificates::Certificates;
use crate::cli::{CliError, Console};
use crate::rest_client::{Trust, addresses};
use clap::Args;
use matriarch_core::config::{self, Operator, REST_PORT};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// Path of the node file in the systemd unit (configs/) and in docs/how-to/install.md.
const NODE_FILE: &str = "/etc/matriarch/node.yml";

/// URL schemes of the stores that patronictl connects to. Matriarch has no store, so such URLs are ignored.
const STORES: [&str; 7] = [
    "etcd",
    "etcd3",
    "consul",
    "zookeeper",
    "exhibitor",
    "kubernetes",
    "raft",
];

/// Options of every command that asks a cluster.
#[derive(Args, Clone, Debug, Default)]
pub struct Target {
    /// Configuration file; its `restapi`, `raft`, `ctl` and `scope` keys identify the cluster
    #[arg(short, long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, help_heading = "Cluster")]
    config_file: Option<PathBuf>,
    /// REST API address of any node, or a comma-separated list of addresses
    #[arg(
        short = 'd',
        long = "url",
        visible_alias = "dcs-url",
        alias = "dcs",
        value_name = "URL",
        help_heading = "Cluster"
    )]
    url: Option<String>,
    /// Do not verify TLS certificates
    #[arg(short = 'k', long, help_heading = "Cluster")]
    insecure: bool,
    /// CA certificates used to verify the nodes' certificates (PEM)
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, help_heading = "Cluster")]
    cacert: Option<PathBuf>,
}

/// How to reach a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterAddress {
    /// Its name, if a file or the environment has it.
    pub scope: Option<String>,
    /// REST addresses, the preferred one first.
    pub urls: Vec<String>,
    /// How the nodes' certificates are judged, and the credentials of this client.
    pub trust: Trust,
}

/// This machine, for commands without a node address.
#[derive(Clone, Debug, Default)]
struct LocalMachine {
    /// Its node file, if the user may read it.
    node_file: Option<PathBuf>,
    /// It has one that this user may not read.
    is_locked: bool,
    /// Its addresses other than loopback: a daemon may listen only on one of them.
    addresses: Vec<IpAddr>,
}

impl LocalMachine {
    fn inspect() -> Self {
        let opened = std::fs::File::open(NODE_FILE);
        let is_locked = matches!(&opened, Err(why) if why.kind() == ErrorKind::PermissionDenied);
        let node_file = opened.ok().map(|_| PathBuf::from(NODE_FILE));
        Self {
            node_file,
            is_locked,
            addresses: addresses(),
        }
    }

    /// REST addresses at which this machine's daemon may listen.
    fn urls(&self) -> Vec<String> {
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let all = std::iter::once(&loopback).chain(&self.addresses);
        all.map(|ip| format!("http://{}", SocketAddr::new(*ip, REST_PORT)))
            .collect()
    }
}

impl Target {
    /// These options, completed with those of `outer`.
    pub(crate) fn or(self, outer: &Self) -> Self {
        Self {
            config_file: self.config_file.or_else(|| outer.config_file.clone()),
            url: self.url.or_else(|| outer.url.clone()),
            insecure: self.insecure || outer.insecure,
            cacert: self.cacert.or_else(|| outer.cacert.clone()),
        }
    }

    /// The address of another cluster: from its configuration file, or from REST addresses with the credentials of this one.
    pub(crate) fn resolve_other(
        &self,
        file_or_urls: &str,
        console: &mut Console<'_>,
    ) -> Result<ClusterAddress, CliError> {
        let path = Path::new(file_or_urls);
        let looks_like_path = file_or_urls.contains('/') && !file_or_urls.contains("://");
        if path.exists() || looks_like_path {
            // The environment and the local node file describe this cluster.
            let other = Self {
                config_file: Some(path.to_owned()),
                url: None,
                ..self.clone()
            };
            return Ok(other.resolve_in(&BTreeMap::new(), &LocalMachine::default())?.0);
        }
        Self {
            url: Some(file_or_urls.to_owned()),
            ..self.clone()
        }
        .resolve(console)
    }

    /// The address of the cluster of this node file; an empty path stands for the environment alone.
    pub(crate) fn of_node(file: &Path, env: &BTreeMap<String, String>) -> Result<ClusterAddress, CliError> {
        let target = Self {
            config_file: Some(file.to_owned()).filter(|file| !file.as_os_str().is_empty()),
            ..Self::default()
        };
        Ok(target.resolve_in(env, &LocalMachine::default())?.0)
    }

    /// The node file of this machine.
    pub(crate) fn node_file(&self) -> PathBuf {
        self.config_file
            .clone()
            .unwrap_or_else(|| PathBuf::from(NODE_FILE))
    }

    /// Determines the cluster's address from the command line, else the named file, else the environment, else this machine.
    pub(crate) fn resolve(&self, console: &mut Console<'_>) -> Result<ClusterAddress, CliError> {
        let env: BTreeMap<String, String> = std::env::vars_os()
            .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let (address, notes) = self.resolve_in(&env, &LocalMachine::inspect())?;
        for note in notes {
            console.note(&note);
        }
        Ok(address)
    }

    fn resolve_in(
        &self,
        env: &BTreeMap<String, String>,
        machine: &LocalMachine,
    ) -> Result<(ClusterAddress, Vec<String>), CliError> {
        let file = self.file(env);
        let mut operator = read(file.as_deref(), env)?;
        // A patronictl.yaml often names a store and no node.
        if operator.doors.is_empty() && self.url.is_none() && machine.node_file.is_some() {
            let node = read(machine.node_file.as_deref(), env)?;
            operator = Operator {
                scope: operator.scope.or(node.scope),
                ctl: if file.is_some() { operator.ctl } else { node.ctl },
                ..node
            };
        }
        let mut address = from_operator(operator);
        let mut notes = Vec::new();
        if address.urls.is_empty() {
            address.urls = machine.urls();
            if machine.is_locked && self.url.is_none() {
                let remedy = "which contains the node addresses. Hint: run this command as root or as the daemon's user";
                notes.push(format!("note: no permission to read {NODE_FILE}, {remedy}"));
            }
        }
        let variable = env.get("DCS_URL").filter(|url| !url.is_empty());
        if let Some(urls) = self.url.as_ref().or(variable) {
            let (stores, nodes): (Vec<&str>, Vec<&str>) =
                urls.split(',').map(str::trim).partition(|url| is_store(url));
            for store in stores {
                let what = "Matriarch uses no external DCS; connecting to the nodes directly";
                notes.push(format!("note: {} is ignored: {what}", without_login(store)));
            }
            if !nodes.is_empty() {
                address.urls = nodes.into_iter().map(with_scheme).collect();
                address.trust.own = None;
            }
        }
        address.trust.insecure |= self.insecure;
        if self.cacert.is_some() {
            address.trust.cacert.clone_from(&self.cacert);
        }
        let own = address.trust.identity.as_ref().map(|own| &own.certificate);
        let files = [
            ("ctl.certfile", own),
            ("ctl.cacert", address.trust.cacert.as_ref()),
        ];
        let files = files
            .into_iter()
            .filter_map(|(key, file)| Some((key.to_owned(), file?.clone())));
        let expiring = Certificates::of(files).warnings;
        notes.extend(expiring.into_iter().map(|warning| format!("warning: {warning}")));
        Ok((address, notes))
    }

    /// The file named on the command line or in the environment, else patronictl's default file if it exists.
    fn file(&self, env: &BTreeMap<String, String>) -> Option<PathBuf> {
        let set = |key: &str| env.get(key).filter(|value| !value.is_empty());
        let named = self.config_file.clone();
        named
            .or_else(|| set("PATRONICTL_CONFIG_FILE").map(PathBuf::from))
            .or_else(|| {
                let home = set("XDG_CONFIG_HOME").map(PathBuf::from);
                let home = home.or_else(|| Some(Path::new(set("HOME")?).join(".config")))?;
                Some(home.join("patroni/patronictl.yaml")).filter(|file| file.is_file())
            })
    }
}

fn read(file: Option<&Path>, env: &BTreeMap<String, String>) -> Result<Operator, CliError> {
    config::operator(file.unwrap_or(Path::new("")), env).map_err(CliError::from)
}

fn from_operator(operator: Operator) -> ClusterAddress {
    let scheme = if operator.tls { "https" } else { "http" };
    let urls: Vec<String> = operator
        .doors
        .iter()
        .map(|address| format!("{scheme}://{address}"))
        .collect();
    ClusterAddress {
        scope: operator.scope,
        urls,
        trust: Trust {
            own: operator.own,
            ..Trust::from(operator.ctl)
        },
    }
}

fn is_store(url: &str) -> bool {
    url.split_once("://")
        .is_some_and(|(scheme, _)| STORES.contains(&scheme))
}

/// A URL for display: the part before an `@` may hold a password.
fn without_login(url: &str) -> String {
    match url.split_once("://") {
        Some((scheme, rest)) => format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or(rest)),
        None => url.to_owned(),
    }
}

fn with_scheme(url: &str) -> String {
    let url = url.trim_end_matches('/');
    if url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT_URL: &str = "http://127.0.0.1:8008";

    fn resolved(url: Option<&str>, env: &[(&str, &str)]) -> ClusterAddress {
        let target = Target {
            url: url.map(str::to_owned),
            ..Target::default()
        };
        let env = env
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect();
        target.resolve_in(&env, &LocalMachine::default()).unwrap().0
    }

    /// Commands without an address find a daemon that listens only on the machine's own address.
    #[test]
    fn the_local_daemon_is_found_without_an_address() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        let file = "scope: demo\nname: n1\nrestapi: {listen: '10.0.0.1:8118', authentication: {username: me, password: p}}\n";
        std::fs::write(&path, file).unwrap();
        let unreadable = LocalMachine {
            node_file: None,
            is_locked: true,
            addresses: vec!["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()],
        };
        let env = BTreeMap::new();
        let target = Target::default();
        let (address, notes) = target.resolve_in(&env, &unreadable).unwrap();
        assert!(
            notes.iter().any(|note| note.contains("no permission to read")),
            "{notes:?}"
        );
        assert_eq!(
            address.urls,
            [DEFAULT_URL, "http://10.0.0.1:8008", "http://[fd00::1]:8008"]
        );
        let machine = LocalMachine {
            node_file: Some(path),
            ..unreadable
        };
        let address = target.resolve_in(&env, &machine).unwrap().0;
        assert_eq!((address.scope.as_deref(), address.urls.len()), (Some("demo"), 1));
        assert_eq!(address.urls, ["http://10.0.0.1:8118"]);
        assert_eq!(address.trust.login.unwrap().username, "me");
        let own = address.trust.own.unwrap();
        assert_eq!(own.data_dir, Path::new("/var/lib/matriarch/n1"));
        assert_eq!(own.addresses, ["10.0.0.1:8118"]);
        // A file that names only a store leads there, too.
        let store = dir.path().join("patronictl.yaml");
        std::fs::write(&store, "scope: demo\netcd3: {host: '10.0.0.9:2379'}\n").unwrap();
        let target = Target {
            config_file: Some(store),
            ..Target::default()
        };
        let address = target.resolve_in(&env, &machine).unwrap().0;
        assert_eq!(address.urls, ["http://10.0.0.1:8118"]);
    }

    #[test]
    fn nearest_key_is_suggested() {
        assert_eq!(resolved(None, &[]).urls, [DEFAULT_URL]);
        let env = [
            ("PATRONI_RESTAPI_CONNECT_ADDRESS", "10.0.0.1:8008"),
            ("PATRONI_SCOPE", "a"),
        ];
        assert_eq!(resolved(None, &env).urls, ["http://10.0.0.1:8008"]);
        let both = resolved(Some("https://x:1/, y:2"), &env);
        assert_eq!(
            (both.urls, both.scope),
            (vec!["https://x:1".into(), "http://y:2".into()], Some("a".into()))
        );
    }

    #[test]
    fn a_dcs_url_is_ignored_and_its_password_is_not_shown() {
        let target = Target {
            url: Some("etcd3://me:secret@10.0.0.9:2379/service".to_owned()),
            ..Target::default()
        };
        let (address, notes) = target
            .resolve_in(&BTreeMap::new(), &LocalMachine::default())
            .unwrap();
        assert_eq!(address.urls, [DEFAULT_URL]);
        assert!(
            notes[0].starts_with("note: etcd3://10.0.0.9:2379/service is ignored"),
            "{notes:?}"
        );
        assert!(!notes[0].contains("secret"));
    }

    #[test]
    fn a_minimal_patronictl_configuration_file_is_found_and_read() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join(".config/patroni");
        std::fs::create_dir_all(&dir).unwrap();
        let env = BTreeMap::from([("HOME".to_owned(), home.path().display().to_string())]);
        assert_eq!(
            Target::default()
                .resolve_in(&env, &LocalMachine::default())
                .unwrap()
                .0
                .scope,
            None
        );
        let small = "\
            scope: demo\netcd3: {host: '10.0.0.9:2379'}\n\
            restapi: {connect_address: '10.0.0.1:8009', authentication: {username: door, password: d}}\n\
            ctl: {insecure: on, authentication: {username: me, password: '0123'}}\n";
        std::fs::write(dir.join("patronictl.yaml"), small).unwrap();
        let address = Target::default()
            .resolve_in(&env, &LocalMachine::default())
            .unwrap()
            .0;
        assert_eq!(
            (address.scope.as_deref(), address.urls),
            (Some("demo"), vec!["http://10.0.0.1:8009".to_owned()])
        );
        let login = address.trust.login.unwrap();
        assert_eq!((login.username.as_str(), login.password.reveal()), ("me", "0123"));
        assert!(address.trust.insecure);
    }

    #[test]
    fn api_addresses_are_read_from_a_node_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        let file = "\
            scope: demo\nname: node1\n\
            restapi: {listen: '0.0.0.0:8118', connect_address: '127.0.0.1:8118'}\n\
            raft: {self_addr: '127.0.0.1:2222', data_dir: /nowhere, partner_addrs: ['127.0.0.2:2222', '127.0.0.3:2222']}\n";
        std::fs::write(&path, file).unwrap();
        let target = Target {
            config_file: Some(path),
            ..Target::default()
        };
        let address = target
            .resolve_in(&BTreeMap::new(), &LocalMachine::default())
            .unwrap()
            .0;
        assert_eq!(address.scope.as_deref(), Some("demo"));
        assert_eq!(
            address.urls,
            [
                "http://127.0.0.1:8118",
                "http://127.0.0.2:8118",
                "http://127.0.0.3:8118"
            ]
        );
        let missing = Target {
            config_file: Some(dir.path().join("no.yml")),
            ..Target::default()
        };
        std::assert_matches!(
            missing.resolve_in(&BTreeMap::new(), &LocalMachine::default()),
            Err(CliError::Config(_))
        );
    }
}
