//! The proxy never tells a client that it has no TLS while the cluster has.

use crate::RETURN_S;
use matriarch_chaos::{Node, STARTUP_S, generated};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The proxy's response to a request for TLS; `None` if it accepts no connection.
async fn response(node: &Node) -> Option<u8> {
    let exchange = async {
        let mut stream = TcpStream::connect((node.ip, 5_000)).await.ok()?;
        stream.write_all(&[0, 0, 0, 8, 4, 210, 22, 47]).await.ok()?;
        stream.read_u8().await.ok()
    };
    tokio::time::timeout(Duration::from_secs(1), exchange)
        .await
        .ok()?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_offers_tls_whatever_happens_to_the_files_of_its_server() {
    let mut cluster = generated::cluster(1, "", |_| ()).await;
    cluster.nodes[0].start();
    cluster.await_converged(STARTUP_S).await;
    let node = &cluster.nodes[0];
    let offers = async || response(node).await == Some(b'S');
    cluster.until("the proxy offers TLS", RETURN_S, offers).await;

    // In a pause the server stays stopped. pg_rewind truncates every file, and fills it much later.
    node.command("pause --wait").await;
    std::fs::remove_file(node.data_dir().join("postgresql.conf")).unwrap();
    // The daemon reads the files within 10 s.
    let declines = async || response(&cluster.nodes[0]).await != Some(b'S');
    assert!(!cluster.holds_within(12, declines).await, "while the server runs");
    matriarch_chaos::plain::stop(&node.data_dir());
    std::fs::write(node.data_dir().join("postgresql.conf"), "").unwrap();
    matriarch_chaos::cluster::chown_to_postgres(&node.data_dir().join("postgresql.conf"));
    assert!(!cluster.holds_within(12, declines).await);

    // The operator can still turn it off.
    cluster.edit_files(|text| {
        text.replace(r#""ssl": "on""#, r#""ssl": "off""#)
            .replace("hostssl", "host")
    });
    node.command("reload --force").await;
    node.command("resume").await;
    let is_off = async || response(node).await == Some(b'N');
    cluster.until("TLS is off", RETURN_S, is_off).await;
}
