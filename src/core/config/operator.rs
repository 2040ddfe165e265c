//! The part of a node file that the command line needs: REST addresses and credentials. The rest of the file may be missing or
//! wrong, because a `patronictl.yaml` often contains nothing else.

use super::keys::REST_PORT;
use super::model::Credentials;
use super::node_file::credentials;
use super::problem::Problem;
use super::raft;
use super::reader::Reader;
use super::restapi::{Ctl, ctl};
use super::sources;
use super::units;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The nodes that the command line calls, and the credentials for them.
#[derive(Clone, Debug, PartialEq)]
pub struct Operator {
    /// The cluster's name.
    pub scope: Option<String>,
    /// REST addresses, `host:port`: first the file's own node, then its partners, assuming the same port. Empty if the file names
    /// no host.
    pub doors: Vec<String>,
    /// The daemon of the file's own node, if the file names it.
    pub own: Option<OwnDaemon>,
    /// Whether the REST APIs use TLS.
    pub tls: bool,
    /// `ctl:`; absent keys are taken from `restapi:`.
    pub ctl: Ctl,
}

/// The daemon that a node file is for, as commands on its machine find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnDaemon {
    /// The node's name.
    pub name: String,
    /// `raft.data_dir`, where the daemon has its unix socket.
    pub data_dir: PathBuf,
    /// Its REST addresses, `host:port`.
    pub addresses: Vec<String>,
}

/// Reads `path` (if empty, only the environment) for the command line.
///
/// # Errors
/// The file cannot be read, or a key that is needed is invalid.
pub fn operator(path: &Path, env: &BTreeMap<String, String>) -> Result<Operator, Vec<Problem>> {
    let mut reader = Reader::new(sources::read(path, env)?.root, "");
    let own = own_address(&mut reader);
    let port = own.as_ref().map_or(REST_PORT, |(_, port)| *port);
    let self_addr = reader.address("raft.self_addr", None);
    let own = own.into_iter().chain(self_addr.map(|(host, _)| (host, port)));
    let addresses: Vec<String> = own.map(|(host, port)| units::join(&host, port)).collect();
    let mut doors: Vec<String> = Vec::new();
    let partners = reader.words("raft.partner_addrs").into_iter();
    let partners = partners.filter_map(|partner| units::address(&partner, Some(port)).ok());
    let partners = partners.map(|(host, _)| units::join(&host, port));
    for address in addresses.iter().cloned().chain(partners) {
        if !doors.contains(&address) {
            doors.push(address);
        }
    }
    let own = reader.text("name").map(|name| OwnDaemon {
        data_dir: raft::data_dir(&mut reader, &name),
        name,
        addresses,
    });
    let found = Operator {
        scope: reader.text("scope"),
        doors,
        own,
        // A file for the command line alone names no server certificate.
        tls: reader.has("restapi.certfile") || (reader.has("ctl.cacert") && !reader.has("restapi.listen")),
        ctl: ctl_settings(&mut reader),
    };
    if reader.problems.is_empty() {
        Ok(found)
    } else {
        Err(reader.problems)
    }
}

/// The address of the file's own node; the loopback address if it listens on all addresses.
fn own_address(reader: &mut Reader) -> Option<(String, u16)> {
    let published = reader.address("restapi.connect_address", Some(REST_PORT));
    published.or_else(|| {
        let (host, port) = reader.listener("restapi.listen", REST_PORT)?;
        let host = if units::is_wildcard(&host) {
            "127.0.0.1".to_owned()
        } else {
            host
        };
        Some((host, port))
    })
}

fn ctl_settings(reader: &mut Reader) -> Ctl {
    let mut ctl_settings = ctl(reader);
    let authentication: Option<Credentials> = credentials(reader, "restapi.authentication");
    ctl_settings.authentication = ctl_settings.authentication.or(authentication);
    ctl_settings.cacert = ctl_settings.cacert.or_else(|| reader.path("restapi.cafile"));
    let asks = matches!(
        reader.choice("restapi.verify_client"),
        Some("optional" | "required")
    );
    // The user of the command line may not be allowed to read the API's private key, so it is used only if a client certificate
    // is requested.
    if ctl_settings.certfile.is_none() && asks {
        ctl_settings.certfile = reader.path("restapi.certfile");
        ctl_settings.keyfile = reader.path("restapi.keyfile");
        ctl_settings.keyfile_password = reader.secret("restapi.keyfile_password");
    }
    ctl_settings
}
