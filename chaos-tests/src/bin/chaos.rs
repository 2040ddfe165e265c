//! `make chaos`: injects random faults into three real nodes in an isolated network, and writes a verdict and an HTML report.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    reason = "a test program that cannot continue exits with its message"
)]

use clap::{Parser, ValueEnum};
use matriarch_chaos::Options;
use matriarch_chaos::chaos::Error;
use matriarch_chaos::chaos::fault::Fault;
use matriarch_chaos::chaos::production::operator::Action;
use matriarch_chaos::chaos::production::site_switches;
use matriarch_chaos::chaos::run::{self, Plan, Run};
use matriarch_chaos::chaos::testbed::{Profile, Testbed};
use matriarch_chaos::chaos::verdict::Mode;
use matriarch_chaos::chaos::{report, soak, upgrade};
use matriarch_core::config::VipRole;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Seconds of one lease.
const TTL_S: f64 = 2.0;

/// What kind of cluster is tested.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ProfileName {
    /// Made by `matriarch init`, with proxy, virtual IP, pgBackRest, a subscriber and an operator; ends with the audit.
    Production,
    /// Three nodes and nothing else.
    Bare,
}

/// Injects random faults into a real cluster. Exits with 0 if no guarantee was violated.
#[derive(Parser)]
struct Arguments {
    /// For how many minutes faults are injected.
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Seed of the schedule; the same seed makes the same schedule.
    #[arg(long)]
    seed: Option<u64>,
    /// How commits are acknowledged: async, on or quorum.
    #[arg(long, default_value = "quorum")]
    mode: String,
    /// The kind of cluster. PG_BIN and PGBACKREST in the environment choose the binaries.
    #[arg(long, value_enum, default_value = "production")]
    profile: ProfileName,
    /// Give the virtual IP of the production profile to the primary, instead of a proxy.
    #[arg(long)]
    vip_at_primary: bool,
    /// 2 adds a standby cluster to the production profile.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    sites: u8,
    /// Use two data sites with two nodes each and a witness at a third, with this round-trip time between them in milliseconds.
    #[arg(long, conflicts_with = "sites")]
    round_trip: Option<u64>,
    /// Instead of the schedule of faults, make this many switches between two clusters, each with a fault.
    #[arg(long, conflicts_with_all = ["round_trip", "upgrade", "profile"])]
    site_switches: Option<usize>,
    /// Let Matriarch take the backups, and add the operator commands for backups and restores.
    #[arg(long, conflicts_with = "profile")]
    backups: bool,
    /// Make a soak run: see chaos-tests/src/chaos/soak.rs. A chart of the resources is written beside the page.
    #[arg(long, requires = "backups", conflicts_with_all = ["sites", "round_trip", "site_switches"])]
    soak: bool,
    /// Only these faults and operator commands, separated by commas.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// All but these faults and operator commands, separated by commas.
    #[arg(long, value_delimiter = ',')]
    except: Vec<String>,
    /// Where the page is written; default: chaos-SEED.html in the temporary directory.
    #[arg(long)]
    report: Option<PathBuf>,
    /// Directory to which the nodes' logs are copied; default: beside the page.
    #[arg(long)]
    logs: Option<PathBuf>,
    /// Meanwhile upgrade to this major version of PostgreSQL (bare profile: and go back and forth); faults come a third as often.
    #[arg(long)]
    upgrade: Option<u32>,
    /// List the faults and operator commands, and exit.
    #[arg(long)]
    list: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for name in names() {
            println!("{name}");
        }
        return ExitCode::SUCCESS;
    }
    matriarch_chaos::fail_on_panic(|| match check(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("chaos: {why}");
            ExitCode::from(2)
        }
    })
}

fn check(arguments: &Arguments) -> Result<bool, Error> {
    let mode = Mode::from_name(&arguments.mode).ok_or("--mode is async, on or quorum")?;
    let (kinds, actions) = selection(arguments)?;
    let profile = match (arguments.profile, arguments.sites, arguments.upgrade) {
        (ProfileName::Bare, 1, _) => Profile::Bare,
        (ProfileName::Production, sites @ 1, _) | (ProfileName::Production, sites, None) => {
            Profile::Production {
                has_standby_site: sites == 2 || arguments.site_switches.is_some(),
            }
        }
        _ => return Err("--sites 2 requires the production profile, and excludes --upgrade".into()),
    };
    let seed = arguments
        .seed
        .unwrap_or_else(|| matriarch_base::clock::wall_ms() % 100_000);
    let options = Options {
        ttl: TTL_S,
        takes_backups: arguments.backups,
        vip_role: if arguments.vip_at_primary {
            VipRole::Primary
        } else {
            VipRole::Proxy
        },
        synchronous_mode: mode.setting(),
        dcs: vec!["primary_hang_cooldown: 0".to_owned()],
        ..Options::default()
    };
    let options = if arguments.upgrade.is_some() {
        upgrade::options(options)
    } else {
        options
    };
    let options = match arguments.round_trip {
        Some(ms) => options.at_sites(&["a", "a", "b", "b", "w"], ms),
        None => options,
    };
    // As with the files of `init`. The bare profile's two data sites are `remote_only`, which would block without either.
    let options = match arguments.round_trip {
        None if mode.setting().is_some() => options.with("synchronous_mode_strict: true"),
        _ => options,
    };
    // This moves the thread into the clients' network namespace, which its runtime inherits.
    let wanted: Vec<_> = kinds.iter().filter_map(|fault| fault.needs()).collect();
    let mut testbed = Testbed::enter(profile, options, &wanted)?;
    testbed.slack = 1;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    let plan = Plan {
        seed,
        length: Duration::from_secs_f64(arguments.minutes * 60.0),
        mode,
        kinds,
        actions,
        ttl_ms: matriarch_core::decide::lease::ttl_for_distance(arguments.round_trip.unwrap_or(0) * 5 / 4)
            .max(2_000),
        verbose: true,
        upgrade: arguments.upgrade,
        is_soak: arguments.soak,
    };
    eprintln!(
        "chaos of seed {seed}, mode {mode:?}, PostgreSQL {}, {} minutes, {}",
        matriarch_chaos::plain::major(),
        arguments.minutes,
        testbed.cluster.dir().display()
    );
    let page = arguments
        .report
        .clone()
        .unwrap_or_else(|| std::env::temp_dir().join(format!("chaos-{seed}.html")));
    if let Some(count) = arguments.site_switches {
        let violations = runtime.block_on(async {
            let mut term = signal(SignalKind::terminate())?;
            tokio::select! {
                found = site_switches::run(&mut testbed, count, seed) => found,
                _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
                _ = term.recv() => Err("interrupted".into()),
            }
        });
        keep_logs(&testbed, arguments, &page);
        let violations = violations?;
        violations
            .iter()
            .for_each(|violation| println!("VIOLATION: {violation}"));
        println!(
            "seed {seed}, {count} site switches, {} violations",
            violations.len()
        );
        return Ok(violations.is_empty());
    }
    let over = Arc::new(AtomicBool::new(false));
    let outcome = runtime.block_on(async {
        let wanted = Arc::clone(&over);
        tokio::spawn(async move {
            let Ok(mut term) = signal(SignalKind::terminate()) else {
                return;
            };
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = term.recv() => {}
            }
            eprintln!("ending early: undoing every fault");
            wanted.store(true, Ordering::SeqCst);
        });
        run::run(&mut testbed, &plan, || over.load(Ordering::SeqCst)).await
    });
    keep_logs(&testbed, arguments, &page);
    let outcome = outcome?;
    std::fs::write(&page, report::page(&outcome)).map_err(|error| format!("{}: {error}", page.display()))?;
    if arguments.soak {
        let chart = soak::chart(
            &outcome.resources,
            &outcome.acknowledged,
            (outcome.started, outcome.ended),
        );
        std::fs::write(page.with_extension("svg"), chart)?;
    }
    print_result(&outcome, &page);
    Ok(outcome.has_passed())
}

fn names() -> impl Iterator<Item = &'static str> {
    let faults = Fault::ALL.iter().map(|fault| fault.name());
    faults.chain(
        Action::ALL
            .iter()
            .chain(Action::WITH_BACKUPS)
            .map(|action| action.name()),
    )
}

/// The faults and operator commands that `--only` and `--except` leave.
fn selection(arguments: &Arguments) -> Result<(Vec<Fault>, Vec<Action>), Error> {
    let Arguments { only, except, .. } = arguments;
    if let Some(unknown) = only
        .iter()
        .chain(except)
        .find(|given| names().all(|name| name != *given))
    {
        return Err(format!("unknown fault or command \"{unknown}\"; --list shows all").into());
    }
    let is_selected = |name: &str| {
        (only.is_empty() || only.iter().any(|given| given == name))
            && except.iter().all(|given| given != name)
    };
    let faults = Fault::ALL
        .iter()
        .copied()
        .filter(|fault| is_selected(fault.name()));
    let mut actions = Action::ALL.to_vec();
    if arguments.backups {
        actions.extend(Action::WITH_BACKUPS);
    }
    let actions = actions.into_iter().filter(|action| is_selected(action.name()));
    Ok((faults.collect(), actions.collect()))
}

fn keep_logs(testbed: &Testbed, arguments: &Arguments, page: &std::path::Path) {
    let dir = arguments
        .logs
        .clone()
        .unwrap_or_else(|| page.with_extension("logs"));
    let _ = std::fs::create_dir_all(&dir);
    for node in &testbed.cluster.nodes {
        let _ = std::fs::write(dir.join(format!("{}.log", node.name)), node.log());
    }
    let standby_site = testbed
        .production
        .iter()
        .flat_map(|production| &production.standby_site);
    for node in standby_site.flat_map(|site| &site.cluster.nodes) {
        let _ = std::fs::write(dir.join(format!("site2-{}.log", node.name)), node.log());
    }
    // Only the production profile has these.
    for (from, to) in [
        ("subscriber.log", "subscriber.log"),
        ("restore/data.log", "restore.log"),
    ] {
        let _ = std::fs::copy(testbed.cluster.dir().join(from), dir.join(to));
    }
    eprintln!("logs: {}", dir.display());
}

fn print_result(outcome: &Run, page: &std::path::Path) {
    for skipped in &outcome.skipped {
        println!("skipped: {skipped}");
    }
    for missed in &outcome.missed {
        println!("aimed at nothing: {missed}");
    }
    for limit in &outcome.verdict.known_limits {
        println!("known limit: {limit}");
    }
    for (what, value) in &outcome.verdict.counts {
        println!("{what}: {value}");
    }
    for violation in &outcome.verdict.violations {
        println!("VIOLATION: {violation}");
    }
    println!("{}\npage: {}", outcome.summary(), page.display());
}
