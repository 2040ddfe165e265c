//! A standby's upstream is removed while its WAL receiver is still connecting. `pg_stat_wal_receiver` does not show it yet, but it may
//! start to stream at any moment.

use super::site::{Server, Site, until};
use matriarch_chaos::processes;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// A standby that connects to a listener that neither responds nor closes, and that connection.
async fn connecting(site: &Site) -> (Server, TcpListener, TcpStream) {
    let primary = site.primary(0).await;
    let mut standby = site.server(1);
    standby.copy(&primary).await.unwrap();
    let silent = site.setup(2);
    let listener = TcpListener::bind((silent.listen_addresses.as_str(), silent.port))
        .await
        .unwrap();
    let mut conf = standby.conf(Some(&primary));
    let upstream = conf.upstream.as_mut().unwrap();
    upstream.host = silent.listen_addresses;
    upstream.port = silent.port;
    standby.postgres.conf().write(&conf).await.unwrap();
    standby.postgres.data().set_standby_signal(true).unwrap();
    standby.start().await;
    let (held, _) = timeout(Duration::from_secs(20), listener.accept())
        .await
        .expect("no receiver connects")
        .unwrap();
    let probe = standby.probed().await;
    assert_eq!(
        probe.wal_receiver, None,
        "PostgreSQL shows what is only connecting"
    );
    assert!(!receives_nothing(&standby).await);
    (standby, listener, held)
}

/// A probe that times out on a busy machine proves nothing.
async fn receives_nothing(standby: &Server) -> bool {
    matches!(standby.session.receives_nothing().await, Ok(true))
}

async fn remove_upstream(standby: &Server) {
    standby.configure(None).await;
    standby.session.reload().await.unwrap();
}

async fn is_over(mut held: TcpStream, listener: &TcpListener) {
    let mut sent = Vec::new();
    let end = timeout(Duration::from_secs(10), held.read_to_end(&mut sent)).await;
    assert!(
        end.is_ok(),
        "the connection is open although no receiver is reported"
    );
    // It would be tried again after 100 ms.
    let again = timeout(Duration::from_secs(1), listener.accept()).await;
    assert!(again.is_err(), "it connects again");
}

#[tokio::test]
async fn a_connecting_wal_receiver_exits_before_reception_is_reported_as_stopped() {
    let site = Site::new();
    let (standby, listener, held) = connecting(&site).await;
    remove_upstream(&standby).await;
    until("nothing receives", 20, async || receives_nothing(&standby).await).await;
    is_over(held, &listener).await;
}

#[tokio::test]
async fn a_frozen_wal_receiver_is_reported_as_running_until_it_exits() {
    let site = Site::new();
    let (standby, listener, held) = connecting(&site).await;
    let receiver = processes::of(standby.data_dir())
        .into_iter()
        .find(|process| process.title().contains("walreceiver"))
        .expect("it has a process");
    processes::freeze(receiver.pid);
    remove_upstream(&standby).await;
    until("the new configuration holds", 10, async || {
        standby
            .number("SELECT (current_setting('primary_conninfo') = '')::int::bigint")
            .await
            == 1
    })
    .await;
    for _ in 0..50 {
        let nothing = receives_nothing(&standby).await;
        assert!(!nothing, "a frozen receiver is taken for gone");
    }
    processes::thaw(receiver.pid);
    until("nothing receives", 20, async || receives_nothing(&standby).await).await;
    is_over(held, &listener).await;
}
