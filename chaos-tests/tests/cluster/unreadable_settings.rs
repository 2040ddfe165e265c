//! Settings that cannot be read are not replaced by defaults: the step that needs them waits.

use crate::RETURN_S;
use matriarch_chaos::{Options, STARTUP_S, TestCluster, plain};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parameters_that_cannot_be_read_are_not_replaced_by_defaults() {
    let mut cluster = TestCluster::new(1, Options::long_lease());
    let data = cluster.nodes[0].data_dir();
    plain::initdb(&data);
    let conf = data.join("postgresql.conf");
    let included = cluster.dir().join("included.conf");
    let text = std::fs::read_to_string(&conf).unwrap();
    std::fs::write(&conf, format!("{text}include '{}'\n", included.display())).unwrap();
    cluster.nodes[0].start();
    cluster
        .until("the missing file is reported", STARTUP_S, async || {
            cluster.nodes[0].log().contains("included.conf")
        })
        .await;
    std::fs::write(&included, "max_prepared_transactions = 7\n").unwrap();
    cluster.await_primary(RETURN_S, |_| true).await;
    let shown = cluster.nodes[0].postgres.sql("SHOW max_prepared_transactions");
    assert_eq!(shown.await.as_deref(), Ok("7"));
}
