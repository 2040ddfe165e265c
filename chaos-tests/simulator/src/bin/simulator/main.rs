//! `make chaos-sim`: runs of the simulator, in order of their seeds; a single seed prints its trace.
#![allow(
    clippy::disallowed_methods,
    reason = "it measures how fast it simulates; nothing simulated asks this clock"
)]

mod invariants;
mod mutations;

use clap::Parser;
use matriarch_simulator::{self as simulator, Mutation, Scenario, Simulation};
use std::time::Instant;

/// Runs the real decision logic against simulated clusters.
#[derive(Parser)]
struct Arguments {
    /// Run the fixed set of simulations and mutations that is part of `make test-full`.
    #[arg(long, exclusive = true)]
    check: bool,
    /// How many runs.
    #[arg(long, default_value_t = 1_000)]
    runs: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// One seed only, with its run.
    #[arg(long)]
    seed: Option<u64>,
    /// Leave this protection out (`no` is none, `all` tries each).
    #[arg(long, default_value = "no")]
    mutation: String,
    /// Only this scenario (`mix`, `ordersmix`, `scheduledcalm`, ...), whatever the seed would choose.
    #[arg(long)]
    scenario: Option<String>,
}

fn main() {
    let arguments = Arguments::parse();
    if arguments.check {
        std::thread::scope(|scope| {
            for check in invariants::CHECKS {
                scope.spawn(check);
            }
            for (mutation, promises) in mutations::EXPECTED {
                scope.spawn(|| mutations::breaks(*mutation, promises));
            }
        });
        println!(
            "{} checks passed, and {} mutations were detected",
            invariants::CHECKS.len(),
            mutations::EXPECTED.len()
        );
        return;
    }
    if arguments.mutation == "all" {
        for mutation in Mutation::ALL {
            tried(mutation, arguments.first, arguments.runs);
        }
        return;
    }
    let named = |mutation: &&Mutation| format!("{mutation:?}").eq_ignore_ascii_case(&arguments.mutation);
    let mutation = match Mutation::ALL.iter().find(named) {
        Some(mutation) => *mutation,
        None if arguments.mutation == "no" => Mutation::No,
        None => {
            let names: Vec<String> = Mutation::ALL
                .iter()
                .map(|mutation| format!("{mutation:?}"))
                .collect();
            eprintln!(
                "--mutation {}: no such protection; there are no, all, {}",
                arguments.mutation,
                names.join(", ")
            );
            std::process::exit(2);
        }
    };
    let scenario = arguments
        .scenario
        .as_deref()
        .map(|name| match Scenario::named(name) {
            Some(scenario) if mutation == Mutation::No => scenario,
            _ => {
                eprintln!(
                    "--scenario {name}: no such scenario, or together with --mutation; there are {}",
                    Scenario::names()
                );
                std::process::exit(2);
            }
        });
    let simulation = |seed, trace| match scenario {
        Some(scenario) => simulator::run_scenario(seed, scenario, trace),
        None => simulator::run(seed, mutation, trace),
    };
    if let Some(seed) = arguments.seed {
        println!("{:#?}", simulation(seed, true));
        return;
    }
    if !runs(|seed| simulation(seed, false), arguments.first, arguments.runs) {
        std::process::exit(1);
    }
}

/// How many runs a mutation needs.
fn tried(mutation: Mutation, first: u64, runs: u64) {
    let begun = Instant::now();
    let found =
        (first..first + runs).find_map(|seed| Some((seed, simulator::run(seed, mutation, false).broken?)));
    let took = begun.elapsed().as_secs_f64();
    match found {
        Some((seed, broken)) => println!("{mutation:?}: seed {seed}, {took:.1} s: {broken}"),
        None => println!("{mutation:?}: NOT FOUND in {runs} runs, {took:.1} s"),
    }
}

fn runs(simulate: impl Fn(u64) -> Simulation, first: u64, runs: u64) -> bool {
    let begun = Instant::now();
    let mut simulated = 0;
    let mut acknowledged = 0;
    let mut events = 0;
    let mut gates = 0;
    let mut broken = 0;
    let mut upgrades = 0;
    for seed in first..first + runs {
        let simulation = simulate(seed);
        upgrades += simulation.upgrades;
        simulated += simulation.simulated_us;
        acknowledged += simulation.acknowledged;
        events += simulation.events;
        gates += simulation.gates;
        if let Some(what) = simulation.broken {
            broken += 1;
            println!("seed {seed}: {what}\n  {}", simulation.description);
        }
    }
    let took = begun.elapsed().as_secs_f64();
    let hours = simulated as f64 / 3.6e9;
    println!(
        "{runs} runs in {took:.1} s: {:.0} runs/s, {hours:.1} simulated hours, {:.2} per second; \
         {events} events, {acknowledged} commits, {gates} gates opened, {upgrades} changes of version, \
         {broken} broken",
        runs as f64 / took,
        hours / took
    );
    broken == 0
}
