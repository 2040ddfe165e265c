//! Node files from `matriarch init`, with the additions that the documentation describes.
//!
//! Added: the proxy, the virtual IP, pgBackRest, logical decoding and the second site. Changed to fit one machine: paths, ports,
//! memory, and WAL segments of 1 MB, so that a light load fills many. One `pg_hba.conf` line trusts the checker.

use super::archive::Archive;
use super::{Error, VIRTUAL_IP};
use crate::addresses::{PEER_PORT, POSTGRES_PORT, REST_PORT};
use crate::chaos::network::{CLIENTS, NETWORK};
use crate::cluster::{TestCluster, give_to_postgres};
use crate::node::{Node, matriarch_binary};
use crate::plain;
use crate::rest::Credentials;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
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
        for file in files.iter_mut().take(cluster.data_nodes().len()) {
            file["vip"] = json!({"address": format!("{VIRTUAL_IP}/24"), "interface": "eth0"});
        }
        let Some(standby) = standby else {
            return self.write(cluster, &files);
        };
        let slots = json!({"site_b": {"type": "physical"}});
        let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.ip.to_string()).collect();
        let mut standby_files = self.generate(standby, STANDBY_SCOPE)?;
        for file in &mut standby_files {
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
                list(&mut file["postgresql"]["pg_hba"]).push(rule.into());
            }
        }
        self.write(standby, &standby_files)?;
        self.write(cluster, &files)
    }

    /// Runs `matriarch init`, copies the certificates to the nodes, and returns the adapted node files.
    fn generate(&self, cluster: &TestCluster, scope: &str) -> Result<Vec<Value>, Error> {
        let made = cluster.dir().join("init");
        let nodes = cluster.nodes.iter();
        let output = Command::new(matriarch_binary())
            .args(["init", "--scope", scope, "--clients", NETWORK, "--output"])
            .arg(&made)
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
        authorities.write_all(&fs::read(made.join("ca.crt"))?)?;
        let adapt = |node: &Node| {
            for name in ["node.crt", "node.key", "ca.crt"] {
                fs::copy(made.join(&node.name).join(name), node.dir.join(name))?;
                give_to_postgres(&node.dir.join(name));
            }
            let text = fs::read_to_string(made.join(&node.name).join("node.yml"))?
                .replace("/etc/matriarch", &node.dir.display().to_string())
                .replace(":2222'", &format!(":{PEER_PORT}'"))
                .replace(":8008'", &format!(":{REST_PORT}'"))
                .replace(":5432'", &format!(":{POSTGRES_PORT}'"));
            let mut file = serde_saphyr::from_str(&text).expect("init writes YAML");
            self.adapt(&mut file, node, cluster)?;
            Ok(file)
        };
        cluster.nodes.iter().map(adapt).collect()
    }

    fn adapt(&self, file: &mut Value, node: &Node, cluster: &TestCluster) -> Result<(), Error> {
        file["raft"]["data_dir"] = json!(node.dir.join("raft"));
        if file.get("postgresql").is_none() {
            return Ok(());
        }
        let (archive_command, restore_command) = self.archive.commands(node)?;
        file["proxy"] = cluster.options.pool_size.map_or(
            json!({}),
            |size| json!({"pool_mode": "transaction", "default_pool_size": size}),
        );
        list(&mut file["bootstrap"]["initdb"]).extend([json!({"locale": "C"}), json!({"wal-segsize": 1})]);
        let shared = &mut file["bootstrap"]["dcs"];
        shared["ttl"] = json!(cluster.options.ttl);
        shared["synchronous_mode"] = json!(cluster.options.synchronous_mode.unwrap_or("off"));
        if cluster.options.synchronous_mode.is_none() {
            shared["synchronous_cross_site"] = json!("any");
        }
        shared["postgresql"]["parameters"]["wal_level"] = json!("logical");
        let postgresql = &mut file["postgresql"];
        postgresql["data_dir"] = json!(node.data_dir());
        postgresql["pgpass"] = json!(node.dir.join("pgpass"));
        postgresql["recovery_conf"] = json!({"restore_command": restore_command});
        list(&mut postgresql["pg_hba"]).insert(0, format!("host all postgres {CLIENTS} trust").into());
        for role in ROLES {
            postgresql["authentication"][role]["sslrootcert"] = json!(self.authorities);
        }
        for (name, value) in [
            ("unix_socket_directories", json!(node.dir.join("socket"))),
            ("shared_buffers", json!("16MB")),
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
        let mut roots = RootCertStore::empty();
        let pem = fs::read(&self.authorities)?;
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
        let tls = Arc::new(tls);
        for (node, file) in cluster.nodes.iter_mut().zip(files) {
            // JSON is YAML.
            let text = format!("{file:#}\n");
            fs::write(node.file(), &text)?;
            fs::set_permissions(
                node.file(),
                fs::metadata(node.dir.join("node.key"))?.permissions(),
            )?;
            give_to_postgres(&node.file());
            fs::write(super::operator::node_file(node), &text)?;
            let login = &file["restapi"]["authentication"];
            let [user, password] =
                ["username", "password"].map(|key| login[key].as_str().expect("init sets it"));
            node.rest
                .secure(Credentials::new(Arc::clone(&tls), user, password));
        }
        Ok(tls)
    }
}

fn list(value: &mut Value) -> &mut Vec<Value> {
    value.as_array_mut().expect("init writes a list here")
}
