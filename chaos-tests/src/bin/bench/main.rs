//! `make bench`: how long writes are interrupted, and what a node and its proxy cost, on real PostgreSQL.
//!
//! Without options it measures the write pauses (`pauses.rs`). `make bench-all` runs all measurements.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a measurement that cannot be made ends with its message"
)]

mod backlog;
mod chart;
mod cpu_saturation;
mod growth;
mod heartbeats;
mod idle;
mod pauses;
mod peers;
mod proxy;
mod restore;
mod switchover;
mod upgrade;

use clap::Parser;
use matriarch_chaos::chaos::Error;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};

/// Measures the write pauses of switchovers and failovers on this machine, idle and under load, beside plain PostgreSQL.
#[derive(Parser)]
struct Arguments {
    /// Trials for each fault.
    #[arg(long, default_value_t = 10)]
    trials: usize,
    /// With `--idle` or `--calm`: length of a lease in seconds.
    #[arg(long, default_value_t = 2.0)]
    ttl: f64,
    /// `synchronous_mode`: off, on or quorum.
    #[arg(long, default_value = "off", value_parser = ["off", "on", "quorum"])]
    mode: String,
    /// Only the faults, or with `--peers` the systems, with `--calm` the loads, whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Also write the pauses to this file as an SVG chart.
    #[arg(long)]
    chart: Option<std::path::PathBuf>,
    /// Measure memory, CPU time and log entries of an idle cluster instead.
    #[arg(long)]
    idle: bool,
    /// Measure Patroni with etcd and HAProxy beside Matriarch instead, from packages that are fetched now.
    #[arg(long)]
    peers: bool,
    /// Measure partial failures on Patroni and on Matriarch instead. Requires root.
    #[arg(long)]
    partial: bool,
    /// Measure the slowest client at the virtual IP instead, with `--peers` also on Patroni. Requires root.
    #[arg(long)]
    slowest: bool,
    /// Measure what the built-in proxy costs instead, beside HAProxy and PgBouncer.
    #[arg(long)]
    proxy: bool,
    /// With `--proxy`: three minutes instead of ten. With `--upgrade`: no upgrade in place.
    #[arg(long)]
    quick: bool,
    /// With --proxy: clients and servers encrypt.
    #[arg(long)]
    tls: bool,
    /// With `--proxy`: the number of short sessions in the leak test.
    #[arg(long, default_value_t = 100_000)]
    visits: usize,
    /// With `--proxy`: only Matriarch and HAProxy, one right after the other for this many rounds.
    #[arg(long)]
    duel: Option<usize>,
    /// Measure planned switchovers under pgbench that comes through the proxies instead.
    #[arg(long)]
    switchover: bool,
    /// Connections of that pgbench.
    #[arg(long, default_value_t = 100)]
    clients: usize,
    /// Measure an upgrade to this major version of PostgreSQL, and its rollback, instead.
    #[arg(long, value_name = "VERSION")]
    upgrade: Option<u32>,
    /// With `--upgrade`: the number of databases.
    #[arg(long, default_value_t = 1)]
    databases: usize,
    /// With `--upgrade`: the number of tables in all databases, besides those of pgbench.
    #[arg(long, default_value_t = 300)]
    tables: usize,
    /// Measure switchovers and crashes of large or busy databases instead (60 GB of disk). The cold standby requires root.
    #[arg(long)]
    growth: bool,
    /// Measure a bulk load that outruns the standbys' replay instead. It uses all but 8 GB of the disk at most.
    #[arg(long)]
    backlog: bool,
    /// Measure the two methods of `reinit` instead.
    #[arg(long)]
    clone: bool,
    /// Measure restores instead.
    #[arg(long)]
    restore: bool,
    /// Size of pgbench's tables, in units of 15 MB. With 0, the pauses are not measured under load.
    #[arg(long, default_value_t = 65)]
    scale: u32,
    /// Measure what saturated CPUs do to a healthy cluster instead.
    #[arg(long)]
    calm: bool,
    /// With `--calm` or `--backlog`: how long each load lasts.
    #[arg(long, default_value_t = 300)]
    load_seconds: u64,
    /// How long an idle cluster is watched.
    #[arg(long, default_value_t = 30)]
    idle_seconds: u64,
}

fn main() -> ExitCode {
    matriarch_chaos::fail_on_panic(run)
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn run() -> ExitCode {
    let arguments = Arguments::parse();
    let mut terminate = signal(SignalKind::terminate()).expect("a signal handler");
    // Dropping the measurement stops its servers.
    tokio::select! {
        () = measure(arguments) => return ExitCode::SUCCESS,
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
    eprintln!("bench: interrupted");
    ExitCode::FAILURE
}

async fn measure(arguments: Arguments) {
    if arguments.idle {
        println!("{}", idle::measure(arguments.ttl, arguments.idle_seconds).await);
        return;
    }
    if arguments.calm {
        let mode = if arguments.mode == "off" { "off" } else { "quorum" };
        println!(
            "{}",
            cpu_saturation::measure(mode, arguments.ttl, arguments.load_seconds, &arguments.only).await
        );
        return;
    }
    if arguments.slowest {
        return show(peers::clients::measure(
            arguments.trials,
            &arguments.only,
            arguments.peers,
        ));
    }
    if arguments.peers {
        return show(peers::measure(&arguments.mode, arguments.trials, &arguments.only).await);
    }
    if arguments.partial {
        return show(peers::partial::measure(arguments.trials));
    }
    if arguments.proxy {
        let extent = proxy::Extent {
            quick: arguments.quick,
            tls: arguments.tls,
            visits: arguments.visits,
            only: arguments.only,
            duel: arguments.duel,
        };
        return show(proxy::measure(&extent).await);
    }
    if let Some(to) = arguments.upgrade {
        println!("{}", upgrade::measure(&arguments, to).await);
        return;
    }
    if arguments.backlog {
        return println!("{}", backlog::measure(&arguments).await);
    }
    if arguments.clone {
        return println!(
            "{}",
            restore::measure_clones(arguments.trials, arguments.scale).await
        );
    }
    if arguments.growth {
        return println!("{}", growth::measure(&arguments).await);
    }
    if arguments.restore {
        return println!("{}", restore::measure(arguments.trials, arguments.scale).await);
    }
    if arguments.switchover {
        let table = switchover::measure(arguments.trials, arguments.clients, &arguments.mode).await;
        println!("{table}");
        return;
    }
    println!("{}", pauses::measure(&arguments).await);
}

fn show(table: Result<String, Error>) {
    match table {
        Ok(table) => println!("{table}"),
        Err(why) => {
            eprintln!("bench: {why}");
            std::process::exit(1);
        }
    }
}

/// The minimum, the median and the maximum.
fn summary(values: &[f64]) -> Option<[f64; 3]> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    Some([*sorted.first()?, middle(&sorted), *sorted.last()?])
}

/// Median and extremes of measurements in seconds; empty if there are none.
fn spread(values: &[f64]) -> String {
    summary(values).map_or_else(String::new, |[least, median, most]| {
        format!("{median:.2} ({least:.2}-{most:.2})")
    })
}

fn middle(sorted: &[f64]) -> f64 {
    let half = sorted.len() / 2;
    if sorted.len().is_multiple_of(2) {
        f64::midpoint(sorted[half - 1], sorted[half])
    } else {
        sorted[half]
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "a trial of months would lose a nanosecond"
)]
fn seconds(nanoseconds: u64) -> f64 {
    nanoseconds as f64 / 1e9
}

/// The same for counts.
fn spread_counts(values: &[usize]) -> String {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    match (sorted.first(), sorted.last()) {
        (Some(least), Some(most)) => format!("{} ({least}-{most})", sorted[sorted.len() / 2]),
        _ => "not measured".to_owned(),
    }
}
