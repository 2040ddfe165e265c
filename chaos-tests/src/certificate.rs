//! Self-signed certificates for the servers of a cluster.

use crate::cluster::{TestCluster, chown_to_postgres};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The server parameters that enable TLS with such a certificate.
pub const PARAMETERS: [&str; 3] = [
    "ssl: 'on'",
    "ssl_cert_file: '{dir}/server.crt'",
    "ssl_key_file: '{dir}/server.key'",
];

/// Writes the files that [`PARAMETERS`] name.
pub fn install(cluster: &TestCluster) {
    for node in &cluster.nodes {
        write(&node.dir, [node.ip.to_string(), node.name.clone()]);
    }
}

/// Writes a certificate and its key to this directory, and returns their paths.
pub fn write(dir: &Path, names: [String; 2]) -> (PathBuf, PathBuf) {
    let generated = rcgen::generate_simple_self_signed(names).expect("a certificate");
    let write = |name: &str, text: String| {
        let path = dir.join(name);
        std::fs::write(&path, text).expect("the file is written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("its mode");
        chown_to_postgres(&path);
        path
    };
    let key = write("server.key", generated.signing_key.serialize_pem());
    (write("server.crt", generated.cert.pem()), key)
}
