//! The cost of many connections to a stub server: while they are idle, and after they are closed.

use super::targets::{self, Target};
use matriarch_base::clock::boot_ns;
use matriarch_chaos::addresses::{Addresses, POSTGRES_PORT};
use matriarch_chaos::chaos::Error;
use matriarch_chaos::connections;
use matriarch_chaos::processes;
use matriarch_chaos::standalone_proxy::{ProxySetup, StandaloneProxy};
use matriarch_chaos::stub_server::{self, StubServer};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

const PORT: u16 = 5_000;
/// The number of idle clients, and of invalid ones, if the file descriptor limit allows.
const CLIENTS: usize = 10_000;
/// The proxy reports its counters twice a second.
const STATUS_DELAY: Duration = Duration::from_millis(1_200);
/// Time limit for releasing closed connections.
const CLEANUP_S: u64 = 10;

/// Runs all measurements of this module, and returns Markdown.
pub(super) async fn measure(visits: usize) -> Result<String, Error> {
    let dir = targets::directory()?;
    let addresses = Addresses::take(1);
    let at = addresses.ip(0);
    let _sink = StubServer::open(at, POSTGRES_PORT).await;
    let targets = targets::start_proxies(dir.path(), at, (at, POSTGRES_PORT), None, false)?;
    let mut text = idle(&targets, connections::max_clients(CLIENTS)).await?;
    drop(targets);
    let place = dir.path().join("proxy");
    std::fs::create_dir(&place).map_err(|error| error.to_string())?;
    let setup = ProxySetup::new(at, PORT, (at, POSTGRES_PORT));
    let proxy = StandaloneProxy::start(&place, &setup);
    text.push_str(
        &churn(&proxy, at, visits)
            .await
            .map_err(|error| format!("visits: {error}"))?,
    );
    text.push_str(
        &garbage(&proxy, at, connections::max_clients(CLIENTS))
            .await
            .map_err(|error| format!("invalid connections: {error}"))?,
    );
    Ok(text)
}

fn resident_mib(pid: i32) -> f64 {
    processes::usage(pid).resident_kib as f64 / 1024.0
}

/// Resident memory of each proxy with `count` idle sessions.
async fn idle(targets: &[Target], count: usize) -> Result<String, Error> {
    let mut text = format!(
        "Resident memory with {count} clients that rest (a server that does nothing)\n\n\
         | | without clients, MiB | with them, MiB | for 1,000, MiB |\n|---|---|---|---|\n"
    );
    for target in targets {
        let resident = || target.pid.map_or(0.0, resident_mib);
        let before = resident();
        let streams = connections::open_idle(target.at, target.port, count).await;
        let streams = streams.map_err(|error| format!("{}: {error}", target.name))?;
        let after = resident();
        drop(streams);
        let each = (after - before) * 1_000.0 / count as f64;
        text.push_str(&format!(
            "| {} | {before:.1} | {after:.1} | {each:.2} |\n",
            target.name
        ));
        eprintln!("{count} idle clients: {}", target.name);
    }
    text.push('\n');
    Ok(text)
}

/// Measures what short sessions with one query each leak.
async fn churn(proxy: &StandaloneProxy, at: Ipv4Addr, visits: usize) -> io::Result<String> {
    let mut text = "Sessions that come, ask one thing and go\n\n| so far | descriptors | resident, MiB |\n|---|---|---|\n".to_owned();
    let started = boot_ns();
    let mut done = 0;
    for _ in 0..4 {
        done += connections::churn(at, PORT, visits / 4).await?;
        let descriptors = proxy.descriptors();
        let resident = resident_mib(proxy.pid);
        text.push_str(&format!("| {done} | {descriptors} | {resident:.1} |\n"));
        eprintln!("sessions that came and went: {done}");
    }
    let seconds = (boot_ns() - started) as f64 / 1e9;
    text.push_str(&format!(
        "\n{:.0} of them in a second.\n\n",
        done as f64 / seconds
    ));
    Ok(text)
}

/// Measures the effect of stalled handshakes and garbage on an active client.
async fn garbage(proxy: &StandaloneProxy, at: Ipv4Addr, count: usize) -> io::Result<String> {
    let mut client = stub_server::log_in(at, PORT).await?;
    tokio::time::sleep(STATUS_DELAY).await;
    let counted = proxy.counter("garbage");
    let descriptors = proxy.descriptors();
    let before = resident_mib(proxy.pid);
    let baseline = connections::median_latency_us(&mut client).await?;
    let streams = connections::open_invalid(at, PORT, count).await?;
    let during = resident_mib(proxy.pid);
    let loaded = connections::median_latency_us(&mut client).await?;
    drop(streams);
    proxy.await_descriptors(descriptors, CLEANUP_S).await;
    tokio::time::sleep(STATUS_DELAY).await;
    Ok(format!(
        "{count} connections that are no clients (half of them garbage, half begin to shake hands and stay): resident \
         {before:.1} MiB before, {during:.1} with them, {:.1} after; a client's query took {baseline} µs before, {loaded} with \
         them; no descriptor is left; counted: {}.\n",
        resident_mib(proxy.pid),
        proxy.counter("garbage") - counted
    ))
}
