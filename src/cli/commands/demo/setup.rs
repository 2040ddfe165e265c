//! The demo's directory, ports and three node files.

use super::screen::print_error;
use crate::cli::{CliError, refused};
use matriarch_core::config::{PEER_PORT, REST_PORT};
use nix::unistd::{Uid, User, chown};
use std::fs::Permissions;
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Short enough to be copied from the screen.
const SECRET_BYTES: usize = 9;
const NODES: u16 = 3;
const FIRST_POSTGRES: u16 = 5532;
/// The first ports of the proxies, for writers and for readers.
const FIRST_PROXY: u16 = 5540;
const FIRST_READ_ONLY: u16 = 5550;

/// The name of the node whose PostgreSQL has this port.
pub(super) fn name_of(port: u16) -> String {
    format!("node{}", port.saturating_sub(FIRST_POSTGRES) + 1)
}

/// Name, addresses and directory of one node.
#[derive(Clone)]
pub(super) struct DemoNode {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) dir: PathBuf,
    rest: u16,
    postgres: u16,
    pub(crate) proxy: u16,
    read_only: u16,
    peer: u16,
    /// The password for everything in the demo. Without one, any user of this machine could run commands as ours.
    pub(crate) secret: String,
}

impl DemoNode {
    pub(crate) fn url(&self) -> String {
        format!("http://{}:{}", self.address, self.rest)
    }

    pub(crate) fn node_file(&self) -> PathBuf {
        self.dir.join("node.yml")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("matriarch.log")
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }
}

/// The demo's directory and its nodes.
pub(super) struct Workspace {
    pub(crate) dir: PathBuf,
    pub(crate) nodes: Vec<DemoNode>,
    /// Whether the nodes take backups.
    pub(crate) has_backups: bool,
}

impl Workspace {
    /// Checks the ports, creates the directory and writes the node files.
    pub(crate) fn create(address: Ipv4Addr) -> Result<Self, CliError> {
        if !address.is_loopback() {
            return Err(refused!(
                "the demo listens on loopback only: {address} is not 127.x.x.x"
            ));
        }
        let dir = std::env::temp_dir().join(format!("matriarch-demo-{}", std::process::id()));
        let nodes = nodes(&dir, address);
        let workspace = Self {
            dir,
            nodes,
            has_backups: matriarch_postgres::has_pgbackrest(),
        };
        workspace.check_ports()?;
        let owner = owner_of_data()?;
        workspace
            .write(owner.as_ref())
            .inspect_err(|_| workspace.remove())?;
        Ok(workspace)
    }

    /// Removes the directory; reports what cannot be removed.
    pub(crate) fn remove(&self) {
        matriarch_postgres::free_memory_below(&self.dir);
        if let Err(error) = std::fs::remove_dir_all(&self.dir) {
            print_error(&format!("could not remove {}: {error}", self.dir.display()));
        }
    }

    fn check_ports(&self) -> Result<(), CliError> {
        let taken: Vec<String> = self
            .nodes
            .iter()
            .flat_map(|node| {
                [node.rest, node.postgres, node.proxy, node.read_only, node.peer]
                    .map(|port| (node.address, port))
            })
            .filter(|address| TcpListener::bind(address).is_err())
            .map(|(_, port)| port.to_string())
            .collect();
        if taken.is_empty() {
            return Ok(());
        }
        Err(refused!(
            "the demo needs ports 8008-8010, 5532-5534, 5540-5542, 5550-5552 and 2222-2224; in use: {} \
             (is another demo running?)",
            taken.join(", ")
        ))
    }

    fn write(&self, owner: Option<&User>) -> Result<(), CliError> {
        make_dir(&self.dir, owner)?;
        make_dir(&self.dir.join("backups"), owner)?;
        for node in &self.nodes {
            make_dir(&node.dir, owner)?;
            make_dir(&node.dir.join("socket"), owner)?;
            let file = node.node_file();
            let mut options = std::fs::File::options();
            let opened = options.write(true).create_new(true).mode(0o600).open(&file);
            let written = opened.and_then(|mut opened| opened.write_all(self.node_file(node).as_bytes()));
            written.map_err(|error| cannot("write", &file, &error))?;
        }
        Ok(())
    }

    fn node_file(&self, node: &DemoNode) -> String {
        let DemoNode {
            name,
            address,
            dir,
            rest,
            postgres,
            proxy,
            read_only,
            peer,
            secret,
        } = node;
        let backup = if self.has_backups {
            format!("backup:\n  repository: {}/backups\n", self.dir.display())
        } else {
            String::new()
        };
        let dir = dir.display();
        let partners: Vec<String> = self
            .nodes
            .iter()
            .filter(|other| other.name != *name)
            .map(|other| format!("'{}:{}'", other.address, other.peer))
            .collect();
        let partners = partners.join(", ");
        format!(
            "scope: demo
name: {name}
restapi:
  listen: {address}:{rest}
  connect_address: {address}:{rest}
  authentication: {{username: demo, password: '{secret}'}}
raft:
  self_addr: {address}:{peer}
  partner_addrs: [{partners}]
  data_dir: {dir}/raft
  password: '{secret}'
bootstrap:
  dcs:
    ttl: 2
    synchronous_mode: quorum
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
      use_slots: true
  initdb:
  - encoding: UTF8
  - data-checksums
  pg_hba:
  - host all all 127.0.0.0/8 scram-sha-256
  - host replication all 127.0.0.0/8 scram-sha-256
postgresql:
  listen: {address}:{postgres}
  connect_address: {address}:{postgres}
  data_dir: {dir}/data
  pgpass: {dir}/pgpass
  authentication:
    superuser:
      username: postgres
      password: '{secret}'
    replication:
      username: replicator
      password: '{secret}'
    rewind:
      username: rewinder
      password: '{secret}'
  parameters:
    unix_socket_directories: '{dir}/socket'
    password_encryption: scram-sha-256
    shared_buffers: 32MB
proxy:
  rw: {address}:{proxy}
  ro: {address}:{read_only}
{backup}"
        )
    }
}

fn nodes(dir: &Path, address: Ipv4Addr) -> Vec<DemoNode> {
    let secret = crate::cli::secrets::secret(SECRET_BYTES);
    let node = |i| DemoNode {
        secret: secret.clone(),
        name: name_of(FIRST_POSTGRES + i),
        address,
        dir: dir.join(format!("node{}", i + 1)),
        rest: REST_PORT + i,
        postgres: FIRST_POSTGRES + i,
        proxy: FIRST_PROXY + i,
        read_only: FIRST_READ_ONLY + i,
        peer: PEER_PORT + i,
    };
    (0..NODES).map(node).collect()
}

/// The user that owns the data: `postgres` if the demo runs as root, because PostgreSQL refuses to run as root.
fn owner_of_data() -> Result<Option<User>, CliError> {
    if !Uid::effective().is_root() {
        return Ok(None);
    }
    match User::from_name("postgres") {
        Ok(Some(user)) => Ok(Some(user)),
        Ok(None) | Err(_) => Err(refused!(
            "operating system user postgres does not exist. Hint: install PostgreSQL first (on Debian and Ubuntu: apt-get \
             install postgresql)"
        )),
    }
}

fn make_dir(dir: &Path, owner: Option<&User>) -> Result<(), CliError> {
    std::fs::DirBuilder::new()
        .mode(0o755)
        .create(dir)
        .map_err(|error| cannot("create", dir, &error))?;
    // The umask restricts the mode above, and the user postgres must reach its data.
    std::fs::set_permissions(dir, Permissions::from_mode(0o755))
        .map_err(|error| cannot("set permissions of", dir, &error))?;
    if let Some(user) = owner {
        chown(dir, Some(user.uid), Some(user.gid))
            .map_err(|error| cannot("change the owner of", dir, &error.into()))?;
    }
    Ok(())
}

fn cannot(what: &str, path: &Path, error: &std::io::Error) -> CliError {
    refused!("could not {what} {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn the_node_files_are_understood_without_a_warning() {
        let dir = tempfile::tempdir().unwrap().keep();
        let workspace = Workspace {
            has_backups: false,
            nodes: nodes(&dir, Ipv4Addr::LOCALHOST),
            dir,
        };
        for node in &workspace.nodes {
            let file = workspace.dir.join(&node.name);
            std::fs::write(&file, workspace.node_file(node)).unwrap();
            let loaded = matriarch_core::config::load(&file, &BTreeMap::new()).expect("a good node file");
            assert_eq!(loaded.warnings, Vec::<String>::new());
        }
        workspace.remove();
    }
}
