//! The certificates of `matriarch init` pass `sslmode=verify-full` with every supported libpq.

use crate::matriarch;
use matriarch_chaos::addresses::POSTGRES_PORT;
use matriarch_chaos::cluster::chown_to_postgres;
use matriarch_chaos::{Options, TestCluster, plain};

/// Before version 15, libpq ignores subject alternative names of the type iPAddress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ip_address_is_verified_by_every_installed_libpq() {
    let cluster = TestCluster::new(1, Options::default());
    let node = &cluster.nodes[0];
    let init_dir = cluster.dir().join("made");
    let ip = node.ip.to_string();
    let (code, text) = matriarch(&["init", "-o", init_dir.to_str().unwrap(), &ip]).await;
    assert_eq!(code, 0, "{text}");
    let data = node.data_dir();
    plain::initdb(&data);
    for (from, to) in [
        ("node.crt", "server.crt"),
        ("node.key", "server.key"),
        ("ca.crt", "ca.crt"),
    ] {
        std::fs::copy(init_dir.join("node1").join(from), data.join(to)).unwrap();
        chown_to_postgres(&data.join(to));
    }
    std::fs::write(data.join("pg_hba.conf"), "hostssl all all 127.0.0.0/8 trust\n").unwrap();
    plain::start(
        &data,
        &format!("-h {ip} -p {POSTGRES_PORT} -k {} -c ssl=on", data.display()),
    );
    let server =
        format!("host={ip} port={POSTGRES_PORT} user=postgres sslmode=verify-full sslrootcert=ca.crt");
    let installed = matriarch_postgres::MAJORS.filter_map(plain::bin_dir_of);
    for bin in installed.chain([plain::bin_dir()]) {
        // The client certificate's default path is in a home directory that this user may not read.
        let server = format!("{server} sslcert=none");
        plain::run_of(&bin, "psql", &["-X", "-c", "SELECT 1", &server], &data);
    }
    plain::stop(&data);
}
