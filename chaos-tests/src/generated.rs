//! Runs nodes on the files of `matriarch init`, with other paths and ports.

use crate::addresses::{PEER_PORT, POSTGRES_PORT, REST_PORT};
use crate::chaos::network::CLIENTS;
use crate::cluster::chown_to_postgres;
use crate::node::{Node, matriarch};
use crate::node_file::PASSWORD;
use crate::rest::Credentials;
use crate::{Options, TestCluster, plain};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

/// The port of the generated PgBouncer.
pub const PGBOUNCER_PORT: u16 = 6_432;
/// Why a test is skipped without [`pgbouncer_binary`].
pub const NO_PGBOUNCER: &str = "a current PgBouncer is not installed (.ci/pgbouncer downloads it)";

/// The PgBouncer that `PGBOUNCER` names, or that of `.ci/pgbouncer`. The distribution's may be too old.
pub fn pgbouncer_binary() -> Option<PathBuf> {
    let named = |variable| std::env::var_os(variable).map(PathBuf::from);
    let home = named("PGBOUNCER_HOME").unwrap_or_else(|| "/var/tmp/matriarch-pgbouncer".into());
    Some(named("PGBOUNCER").unwrap_or_else(|| home.join("pgbouncer"))).filter(|path| path.exists())
}

/// A cluster named `main` on the loopback interface, with the files of `matriarch init OPTIONS`; nothing runs yet. `{repository}` in the
/// options stands for a new directory. `edit` changes each node file.
pub async fn cluster(count: usize, options: &str, edit: impl Fn(&mut Value)) -> TestCluster {
    let mut cluster = TestCluster::new(
        count,
        Options {
            services: true,
            synchronous_mode: Some("quorum"),
            ..Options::default()
        },
    );
    cluster.use_repository(None);
    install(&mut cluster, options, on_loopback, edit).await;
    cluster
}

/// Replaces the files of nodes that have a network of their own with those of `matriarch init OPTIONS`.
pub async fn in_network(cluster: &mut TestCluster, options: &str, edit: impl Fn(&mut Value)) {
    let adapt = |output: &Path, node: &Node| {
        let mut file = copy_files(output, node, |text| text)?;
        rules(&mut file).insert(0, json!(format!("host all postgres {CLIENTS} trust")));
        Ok(file)
    };
    install(cluster, options, adapt, edit).await;
}

async fn install(
    cluster: &mut TestCluster,
    options: &str,
    adapt: impl Fn(&Path, &Node) -> io::Result<Value>,
    edit: impl Fn(&mut Value),
) {
    let output = cluster.dir().join("init");
    let options = options.replace(
        "{repository}",
        &cluster.dir().join("repository").display().to_string(),
    );
    let programs = plain::bin_dir_of(plain::major()).unwrap_or_else(plain::bin_dir);
    let mut line = format!(
        "init --scope main -o {} --bin-dir {} {options}",
        output.display(),
        programs.display()
    );
    line.extend(cluster.nodes.iter().map(|node| format!(" {}", node.ip)));
    let (code, text) = matriarch(&line.split_whitespace().collect::<Vec<_>>()).await;
    assert_eq!(code, 0, "{line}: {text}");
    let tls = tls_config(&ca_file(cluster)).expect("init writes a CA certificate");
    for node in &mut cluster.nodes {
        let mut file = adapt(&output, node).expect("the files of init are copied");
        edit(&mut file);
        write_node_file(node, &file, &tls).expect("the node file is written");
    }
}

/// The first lines of pg_hba.conf, in a node file of `init`.
pub fn rules(file: &mut Value) -> &mut Vec<Value> {
    let rules = &mut file["bootstrap"]["dcs"]["postgresql"]["pg_hba"];
    rules.as_array_mut().expect("init writes rules")
}

/// The CA certificate of such a cluster.
pub fn ca_file(cluster: &TestCluster) -> PathBuf {
    cluster.dir().join("init/ca.crt")
}

/// Fits a node's files to a machine that all nodes share, and on which they and the test connect from 127.0.0.1.
fn on_loopback(output: &Path, node: &Node) -> io::Result<Value> {
    let ip = node.ip;
    let mut file = copy_files(output, node, |text| {
        text.replace("'0.0.0.0:", &format!("'{ip}:"))
            .replace("listen_addr = *", &format!("listen_addr = {ip}"))
            .replace("host=127.0.0.1", &format!("host={ip}"))
            // Peer authentication needs an operating system user of the superuser's name.
            .replace("local all all peer", "local all all trust")
    })?;
    if let Some(proxy) = file.get_mut("proxy") {
        proxy["listen"] = json!(ip.to_string());
    }
    for role in ["superuser", "replication", "rewind"] {
        file["postgresql"]["authentication"][role]["password"] = json!(PASSWORD);
    }
    rules(&mut file).extend([
        json!("hostssl replication replicator 127.0.0.1/32 scram-sha-256"),
        json!("host all postgres 127.0.0.1/32 scram-sha-256"),
    ]);
    Ok(file)
}

/// Copies the node's files from the output directory of `init`, each changed by `edit`, and returns its node file.
pub fn copy_files(output: &Path, node: &Node, edit: impl Fn(String) -> String) -> io::Result<Value> {
    let dir = node.dir.display().to_string();
    for entry in fs::read_dir(output.join(&node.name))? {
        let entry = entry?;
        let text = fs::read_to_string(entry.path())?
            .replace("/etc/matriarch", &dir)
            .replace("/var/run/postgresql", &format!("{dir}/socket"))
            .replace(":2222'", &format!(":{PEER_PORT}'"))
            .replace(":8008'", &format!(":{REST_PORT}'"))
            .replace(":5432'", &format!(":{POSTGRES_PORT}'"));
        let copy = node.dir.join(entry.file_name());
        fs::write(&copy, edit(text))?;
        fs::set_permissions(&copy, entry.metadata()?.permissions())?;
        chown_to_postgres(&copy);
    }
    let mut file: Value =
        serde_saphyr::from_str(&fs::read_to_string(node.file())?).expect("init writes YAML");
    file["raft"]["data_dir"] = json!(node.dir.join("raft"));
    if let Some(postgresql) = file.get_mut("postgresql") {
        postgresql["data_dir"] = json!(node.data_dir());
        postgresql["pgpass"] = json!(node.dir.join("pgpass"));
        postgresql["parameters"]["shared_buffers"] = json!("16MB");
    }
    Ok(file)
}

/// Writes the node file, and makes the node's REST client use TLS and the password.
pub fn write_node_file(node: &mut Node, file: &Value, tls: &Arc<ClientConfig>) -> io::Result<()> {
    let login = &file["restapi"]["authentication"];
    let [user, password] = ["username", "password"].map(|key| login[key].as_str().expect("init sets it"));
    node.rest
        .secure(Credentials::new(Arc::clone(tls), user, password));
    // JSON is YAML.
    fs::write(node.file(), format!("{file:#}\n"))
}

/// A TLS configuration that trusts the CA certificates in this file.
pub fn tls_config(authorities: &Path) -> io::Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&fs::read(authorities)?).flatten());
    let tls = ClientConfig::builder_with_provider(Arc::new(matriarch_base::tls::provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(tls))
}
