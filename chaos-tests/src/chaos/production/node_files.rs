//! Node files from `matriarch init --pgbouncer`, with the additions that the documentation describes.
//!
//! Added: the virtual IP, pgBackRest, logical decoding and the second site. Changed to fit one machine: paths, ports,
//! memory, and WAL segments of 1 MB, so that a light load fills many. One `pg_hba.conf` line trusts the checker. Impaired
//! primaries are replaced without a cooldown.

use super::archive::Archive;
use super::{Error, VIRTUAL_IP};
use crate::addresses::POSTGRES_PORT;
use crate::chaos::network::{CLIENT_INTERFACE, CLIENTS, NETWORK};
use crate::cluster::TestCluster;
use crate::generated;
use crate::node::{Node, matriarch_binary};
use crate::plain;
use matriarch_core::config::VipRole;
use rustls::ClientConfig;
use serde_json::{Value, json};
use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

/// Name of the first site's cluster.
pub const SCOPE: &str = "site-a";
/// Name of the second site's cluster: the same, so that nothing can rely on a difference.
pub const STANDBY_SCOPE: &str = SCOPE;
/// The roles whose passwords both sites share.
const ROLES: [&str; 3] = ["superuser", "replication", "rewind"];

/// Writes the node files of both sites.
pub struct NodeFiles<'a> {
    archive: &'a Archive,
    /// The CA certificates of both sites.
    authorities: PathBuf,
}

impl<'a> NodeFiles<'a> {
    pub fn new(archive: &'a Archive, authorities: PathBuf) -> Self {
        Self { archive, authorities }
    }

    /// Writes the files, and makes the nodes' REST clients use TLS and the password. Returns a TLS configuration that trusts both sites.
    pub fn install(
        &self,
        cluster: &mut TestCluster,
        standby: Option<&mut TestCluster>,
    ) -> Result<Arc<ClientConfig>, Error> {
        let mut files = self.generate(cluster, SCOPE)?;
        let role = match cluster.options.vip_role {
            VipRole::Primary => "primary",
            VipRole::Proxy => "proxy",
        };
        for file in files.iter_mut().take(cluster.data_nodes().len()) {
            file["vip"] =
                json!({"address": format!("{VIRTUAL_IP}/24"), "interface": CLIENT_INTERFACE, "role": role});
        }
        let Some(standby) = standby else {
            return self.write(cluster, &files);
        };
        let slots = json!({"site_b": {"type": "physical"}});
        let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.ip.to_string()).collect();
        let mut standby_files = self.generate(standby, STANDBY_SCOPE)?;
        for (node, file) in standby.nodes.iter().zip(&mut standby_files) {
            let users = "pgbouncer-users.txt";
            fs::copy(cluster.nodes[0].dir.join(users), node.dir.join(users))?;
            file["notify"]["pgbouncer"]["password"] = files[0]["notify"]["pgbouncer"]["password"].clone();
            for role in ROLES {
                let password = &files[0]["postgresql"]["authentication"][role]["password"];
                file["postgresql"]["authentication"][role]["password"] = password.clone();
            }
            file["bootstrap"]["dcs"]["standby_cluster"] =
                json!({"host": hosts.join(","), "port": POSTGRES_PORT, "primary_slot_name": "site_b"});
        }
        for file in files.iter_mut().take(cluster.data_nodes().len()) {
            file["postgresql"]["upstream_hosts"] =
                standby.nodes.iter().map(|node| node.ip.to_string()).collect();
        }
        for file in files.iter_mut().chain(&mut standby_files) {
            file["bootstrap"]["dcs"]["slots"] = slots.clone();
            for (database, role) in [("replication", "replication"), ("postgres", "rewind")] {
                let user = file["postgresql"]["authentication"][role]["username"]
                    .as_str()
                    .expect("init sets it");
                let rule = format!("hostssl {database} {user} {NETWORK} scram-sha-256");
                crate::generated::rules(file).push(rule.into());
            }
        }
        self.write(standby, &standby_files)?;
        self.write(cluster, &files)
    }

    /// Runs `matriarch init`, copies the files to the nodes, and returns the adapted node files.
    fn generate(&self, cluster: &TestCluster, scope: &str) -> Result<Vec<Value>, Error> {
        let init_dir = cluster.dir().join("init");
        let nodes = cluster.nodes.iter();
        let output = Command::new(matriarch_binary())
            .args([
                "init",
                "--pgbouncer",
                "--scope",
                scope,
                "--clients",
                NETWORK,
                "--output",
            ])
            .arg(&init_dir)
            .arg("--bin-dir")
            .arg(plain::bin_dir())
            .args(
                nodes
                    .clone()
                    .zip(cluster.options.sites)
                    .map(|(node, site)| format!("--site={site}={}", node.name)),
            )
            .args(
                cluster
                    .options
                    .witness
                    .map(|node| format!("--witness={}", cluster.nodes[node].name)),
            )
            .args((cluster.data_nodes().len() == 2).then_some("--strict=no"))
            .args(nodes.map(|node| format!("{}={}", node.name, node.ip)))
            .output()?;
        if !output.status.success() {
            return Err(Error::Program {
                program: "matriarch init".to_owned(),
                output: String::from_utf8_lossy(&output.stderr).into_owned(),
            });
        }
        let mut authorities = fs::File::options()
            .create(true)
            .append(true)
            .open(&self.authorities)?;
        authorities.write_all(&fs::read(init_dir.join("ca.crt"))?)?;
        let adapt = |node: &Node| {
            let mut file = generated::copy_files(&init_dir, node, |text| text)?;
            self.adapt(&mut file, node, cluster)?;
            Ok(file)
        };
        cluster.nodes.iter().map(adapt).collect()
    }

    fn adapt(&self, file: &mut Value, node: &Node, cluster: &TestCluster) -> Result<(), Error> {
        if file.get("postgresql").is_none() {
            return Ok(());
        }
        let (archive_command, restore_command) = self.archive.commands(node)?;
        list(&mut file["bootstrap"]["initdb"]).extend([json!({"locale": "C"}), json!({"wal-segsize": 1})]);
        let shared = &mut file["bootstrap"]["dcs"];
        shared["primary_hang_cooldown"] = json!(0);
        shared["ttl"] = json!(cluster.options.ttl);
        shared["synchronous_mode"] = json!(cluster.options.synchronous_mode.unwrap_or("off"));
        if cluster.options.synchronous_mode.is_none() {
            shared["synchronous_cross_site"] = json!("any");
        }
        shared["postgresql"]["parameters"]["wal_level"] = json!("logical");
        crate::generated::rules(file).insert(0, format!("host all postgres {CLIENTS} trust").into());
        let postgresql = &mut file["postgresql"];
        postgresql["recovery_conf"] = json!({"restore_command": restore_command});
        for role in ROLES {
            postgresql["authentication"][role]["sslrootcert"] = json!(self.authorities);
        }
        for (name, value) in [
            ("max_wal_size", json!("32MB")),
            ("min_wal_size", json!("8MB")),
            ("archive_mode", json!("on")),
            ("archive_command", json!(archive_command)),
        ] {
            postgresql["parameters"][name] = value;
        }
        if super::is_upgraded(cluster) {
            let (name, value) = crate::chaos::upgrade::VERSIONS
                .split_once(": ")
                .expect("a parameter");
            postgresql["parameters"][name] = json!(value);
            postgresql["bin_dir"] = json!(plain::bin_dir_of(plain::major()).unwrap_or_else(plain::bin_dir));
        }
        if cluster.options.takes_backups {
            postgresql["parameters"]["archive_command"] = json!("/bin/true");
            postgresql
                .as_object_mut()
                .expect("it is a section")
                .remove("recovery_conf");
            file["backup"] = self.archive.section();
        }
        Ok(())
    }

    fn write(&self, cluster: &mut TestCluster, files: &[Value]) -> Result<Arc<ClientConfig>, Error> {
        let tls = generated::tls_config(&self.authorities)?;
        for (node, file) in cluster.nodes.iter_mut().zip(files) {
            generated::write_node_file(node, file, &tls)?;
            fs::write(super::operator::node_file(node), fs::read(node.file())?)?;
        }
        Ok(tls)
    }
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    value.as_array_mut().expect("init writes a list here")
}
