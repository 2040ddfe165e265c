//! `make bench-proxy`: the overhead of the built-in proxy, HAProxy and PgBouncer.
//!
//! All proxies are in front of one plain PostgreSQL. pgbench uses them in rotating order, so that noise affects all equally. Ratios are
//! relative to the direct connection of the same round. The benchmark configures the built-in proxy in place of a daemon.

mod connections;
mod load;
mod targets;

use crate::{middle, spread};
use load::{Load, Outcome};
use matriarch_chaos::chaos::Error;
use targets::{Site, Target};

/// The part without pgbench, by name.
const CONNECTIONS_PART: &str = "crowd";

/// Of one run of pgbench.
const SECONDS: usize = 1;

/// How much is measured.
pub(crate) struct Extent {
    /// Fewer rows and rounds: three minutes.
    pub(crate) quick: bool,
    /// The number of short sessions.
    pub(crate) visits: usize,
    /// Only the loads whose name contains this.
    pub(crate) only: String,
    /// Clients and servers encrypt.
    pub(crate) tls: bool,
    /// Only Matriarch and HAProxy, this many rounds: what differs by less than a machine's noise shows in pairs.
    pub(crate) duel: Option<usize>,
}

/// One load: for each target the outcomes of all rounds.
struct Row {
    load: Load,
    outcomes: Vec<Vec<Option<Outcome>>>,
}

/// Measures everything and returns the tables.
pub(crate) async fn measure(extent: &Extent) -> Result<String, Error> {
    matriarch_chaos::connections::raise_fd_limit();
    if let Some(rounds) = extent.duel {
        let site = Site::open(extent.tls)?;
        let find = |name| site.targets.iter().find(|target| target.name == name);
        let (ours, peer) = find("Matriarch")
            .zip(find("HAProxy"))
            .ok_or("HAProxy is not installed".to_owned())?;
        return duel(extent, Load::all(extent.quick), [ours, peer], rounds);
    }
    let mut text = String::new();
    if extent.only != CONNECTIONS_PART {
        text.push_str(&loads(extent)?);
    }
    if !extent.tls && (extent.only.is_empty() || extent.only == CONNECTIONS_PART) {
        text.push_str(&connections::measure(extent.visits).await?);
    }
    Ok(text)
}

/// Every load through every target in turn, in an order that rotates.
fn run(extent: &Extent, loads: Vec<Load>, targets: &[&Target], rounds: usize) -> Result<Vec<Row>, Error> {
    let mut rows = Vec::new();
    for load in loads {
        if load.name().contains(&extent.only) {
            let outcomes = targets.iter().map(|_| Vec::new()).collect();
            rows.push(Row { load, outcomes });
        }
    }
    for round in 0..rounds {
        for (place, row) in rows.iter_mut().enumerate() {
            for turn in 0..targets.len() {
                let target = (turn + round + place) % targets.len();
                let outcome = row.load.run(targets[target], SECONDS, extent.tls)?;
                row.outcomes[target].push(outcome);
            }
            eprintln!("round {}/{rounds}: {}", round + 1, row.load.name());
        }
    }
    Ok(rows)
}

/// Matriarch against one peer, as ratios within a round.
fn duel(extent: &Extent, loads: Vec<Load>, targets: [&Target; 2], rounds: usize) -> Result<String, Error> {
    let mut text = format!(
        "{rounds} rounds of {SECONDS} s; Matriarch as ratio to {} in the same round: median (middle half)\n\n\
         | load | transactions/s | processor time of a transaction |\n|---|---|---|\n",
        targets[1].name
    );
    for row in run(extent, loads, &targets, rounds)? {
        let ratios = |of: fn(&Outcome) -> f64| {
            let pairs = row.outcomes[0].iter().zip(&row.outcomes[1]);
            let ratio = |(ours, theirs): (&Option<Outcome>, &Option<Outcome>)| {
                Some(of(ours.as_ref()?) / of(theirs.as_ref()?))
            };
            middle_half(pairs.filter_map(ratio).collect())
        };
        text.push_str(&format!(
            "| {} | {} | {} |\n",
            row.load.name(),
            ratios(|outcome| outcome.tps),
            ratios(|outcome| outcome.cpu_ms_per_10k)
        ));
    }
    Ok(text)
}

fn middle_half(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    let quarter = values.len() / 4;
    spread(&values[quarter..values.len() - quarter])
}

/// Runs the pgbench workloads.
fn loads(extent: &Extent) -> Result<String, Error> {
    let site = Site::open(extent.tls)?;
    let targets: Vec<&Target> = site.targets.iter().collect();
    let rounds = if extent.quick { 4 } else { 7 };
    let rows = run(extent, Load::all(extent.quick), &targets, rounds)?;
    let mut text = format!(
        "`make bench-proxy{}{}` ({rounds} rounds of {SECONDS} s, interleaved; direct in transactions/s, the others as ratio to \
         it in the same round): median (min-max)\n\n{}\n\
         Processor time of the program in between, ms per 10,000 transactions: median\n\n{}\n",
        if extent.quick { " QUICK=1" } else { "" },
        if extent.tls { " TLS=1" } else { "" },
        throughput(&targets, &rows),
        cpu_usage(&targets, &rows)
    );
    if let Some(table) = latency(&targets, &rows) {
        text.push_str(&format!(
            "Added latency, one client, µs (direct: absolute): median of the rounds\n\n{table}\n"
        ));
    }
    Ok(text)
}

fn head(first: &str, targets: &[&Target]) -> String {
    let names: Vec<&str> = targets.iter().map(|target| target.name).collect();
    format!(
        "| {first} | {} |\n|---{}|\n",
        names.join(" | "),
        "|---".repeat(targets.len())
    )
}

fn throughput(targets: &[&Target], rows: &[Row]) -> String {
    let mut text = head("load", targets);
    for row in rows {
        text.push_str(&format!("| {} ", row.load.name()));
        for (target, outcomes) in row.outcomes.iter().enumerate() {
            let cell = if target == 0 {
                let tps: Vec<f64> = outcomes.iter().flatten().map(|outcome| outcome.tps).collect();
                let (least, most) = ends(&tps);
                format!("{:.0} ({least:.0}-{most:.0})", median(&tps))
            } else {
                let pairs = outcomes.iter().zip(&row.outcomes[0]);
                let ratios: Vec<f64> = pairs
                    .filter_map(|(outcome, direct)| Some(outcome.as_ref()?.tps / direct.as_ref()?.tps))
                    .collect();
                if ratios.is_empty() {
                    "-".to_owned()
                } else {
                    spread(&ratios)
                }
            };
            text.push_str(&format!("| {cell} "));
        }
        text.push_str("|\n");
    }
    text
}

fn cpu_usage(targets: &[&Target], rows: &[Row]) -> String {
    let mut text = head("load", &targets[1..]);
    for row in rows {
        text.push_str(&format!("| {} ", row.load.name()));
        for outcomes in &row.outcomes[1..] {
            let costs: Vec<f64> = outcomes
                .iter()
                .flatten()
                .map(|outcome| outcome.cpu_ms_per_10k)
                .collect();
            let cell = if costs.is_empty() {
                "-".to_owned()
            } else {
                format!("{:.0}", median(&costs))
            };
            text.push_str(&format!("| {cell} "));
        }
        text.push_str("|\n");
    }
    text
}

/// Of the first load with one client.
fn latency(targets: &[&Target], rows: &[Row]) -> Option<String> {
    let row = rows.iter().find(|row| row.load.clients == 1)?;
    let mut text = head(&row.load.name(), targets);
    let quantile = |of: fn(&Outcome) -> f64| -> Vec<f64> {
        let values = row
            .outcomes
            .iter()
            .map(|rounds| rounds.iter().flatten().map(of).collect::<Vec<f64>>());
        values.map(|values| median(&values)).collect()
    };
    for (name, values) in [
        ("p50", quantile(|outcome| outcome.p50_us)),
        ("p99", quantile(|outcome| outcome.p99_us)),
    ] {
        text.push_str(&format!("| {name} | {:.0} ", values[0]));
        for value in &values[1..] {
            text.push_str(&format!("| {:+.0} ", value - values[0]));
        }
        text.push_str("|\n");
    }
    Some(text)
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    if sorted.is_empty() {
        f64::NAN
    } else {
        middle(&sorted)
    }
}

fn ends(values: &[f64]) -> (f64, f64) {
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(0.0, f64::max);
    (least, most)
}
