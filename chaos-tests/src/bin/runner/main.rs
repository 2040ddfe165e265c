//! Runs the tests of several programs, each in a process and a directory of its own, and prints one summary. `.ci/test` calls it.
//!
//! `cargo test` runs one program after the other, with one test for each CPU, although a cluster test mostly waits. This runner starts
//! another test whenever CPU time is unused. It retries a test only after an outage (`outcome.rs`), which no general runner can tell
//! from a violated guarantee.
#![allow(clippy::disallowed_methods, reason = "it measures wall time")]

mod job;
mod outcome;
mod schedule;

use clap::Parser;
use job::{Job, Test};
use outcome::Outcome;
use schedule::{CpuUse, Group};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// The interval at which running tests are checked.
const POLL: Duration = Duration::from_millis(10);
/// More failures than this are no accident, and none is retried.
const MAX_RETRIES: usize = 5;
/// A test that passes faster is only counted.
const SHOWN: Duration = Duration::from_secs(1);

/// Runs the test programs that `cargo --message-format json` lists on standard input.
#[derive(Parser)]
struct Arguments {
    /// Run only the tests whose name, `program/module::test`, contains one of these.
    only: Vec<String>,
    /// Run a test that has timed out or found a server down once more, alone, and list it as flaky if it passes then.
    #[arg(long)]
    retry_timeouts: bool,
    /// Run the slow tests last, and start none of them after this time, in seconds since 1970. They are then listed as not run.
    #[arg(long)]
    slow_until: Option<u64>,
    /// The directory for `times.tsv`, `skips` and the output of failed and flaky tests.
    #[arg(long)]
    reports: PathBuf,
}

/// A test that has ended.
struct Finished {
    test: Test,
    outcome: Outcome,
    time: Duration,
    output: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> io::Result<ExitCode> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    // Dropping the jobs ends their processes.
    tokio::select! {
        code = run(Arguments::parse()) => code,
        _ = hangup.recv() => Ok(ExitCode::from(129)),
        _ = interrupt.recv() => Ok(ExitCode::from(130)),
        _ = terminate.recv() => Ok(ExitCode::from(143)),
    }
}

async fn run(arguments: Arguments) -> io::Result<ExitCode> {
    let started = Instant::now();
    let mut tests = job::list(&io::read_to_string(io::stdin())?)?;
    tests
        .retain(|test| arguments.only.is_empty() || arguments.only.iter().any(|part| test.id.contains(part)));
    if tests.is_empty() {
        eprintln!("No test matches {:?}.", arguments.only);
        return Ok(ExitCode::FAILURE);
    }
    println!(
        "Running {} tests; those that take less than a second are not listed.",
        tests.len()
    );
    let mut results = run_all(tests, arguments.slow_until).await?;
    let failures = results
        .iter()
        .filter(|result| result.outcome.is_failure())
        .count();
    if arguments.retry_timeouts && failures <= MAX_RETRIES {
        for first in results
            .iter_mut()
            .filter(|result| result.outcome == Outcome::Unavailable)
        {
            for second in run_all(vec![first.test.clone()], None).await? {
                if !second.outcome.is_failure() {
                    first.outcome = Outcome::Flaky;
                }
                first.output += &second.output;
            }
        }
    }
    report(&results, &arguments, started.elapsed())?;
    Ok(ExitCode::from(u8::from(
        results.iter().any(|result| result.outcome.is_failure()),
    )))
}

async fn run_all(mut waiting: Vec<Test>, slow_until: Option<u64>) -> io::Result<Vec<Finished>> {
    let is_optional = |test: &Test| slow_until.is_some() && schedule::is_slow(&test.id);
    waiting.sort_by_key(|test| (is_optional(test), test.group));
    let total = waiting.len();
    let cpus = std::thread::available_parallelism()?.get();
    let mut cpu = CpuUse::default();
    // The first timed test runs alone, and shows how many fit.
    let (since_start, mut timed) = (CpuUse::default(), None);
    let mut running: Vec<Job> = Vec::new();
    let mut results = Vec::new();
    while results.len() < total {
        if slow_until.is_some_and(|until| matriarch_base::clock::wall_ms() / 1_000 >= until) {
            results.extend(
                waiting
                    .extract_if(.., |test| is_optional(test))
                    .map(|test| Finished {
                        test,
                        outcome: Outcome::NotRun,
                        time: Duration::ZERO,
                        output: String::new(),
                    }),
            );
        }
        let groups: Vec<Group> = running.iter().map(|job| job.test.group).collect();
        let has_spare_time = cpu.has_spare_time();
        if let Some(next) = waiting.iter().position(|test| {
            test.group
                .may_start(&groups, cpus, timed.unwrap_or(1), has_spare_time)
        }) {
            running.push(Job::start(waiting.remove(next))?);
            cpu = CpuUse::default();
            continue;
        }
        tokio::time::sleep(POLL).await;
        for job in running.extract_if(.., Job::has_ended) {
            let result = job.finish()?;
            timed.get_or_insert_with(|| since_start.capacity(cpus));
            if result.outcome.is_failure() {
                println!("{}", result.output);
            }
            if result.outcome != Outcome::Passed || result.time >= SHOWN {
                let label = result.outcome.label();
                let seconds = result.time.as_secs();
                println!(
                    "[{:3}/{total}] {label:9} {seconds:3} s  {}",
                    results.len() + 1,
                    result.test.id
                );
            }
            results.push(result);
        }
    }
    Ok(results)
}

fn report(results: &[Finished], arguments: &Arguments, time: Duration) -> io::Result<()> {
    let dir = &arguments.reports;
    std::fs::create_dir_all(dir)?;
    let times = results.iter().map(|one| {
        format!(
            "{:.1}\t{}\t{}\n",
            one.time.as_secs_f64(),
            one.outcome.label(),
            one.test.id
        )
    });
    std::fs::write(dir.join("times.tsv"), times.collect::<String>())?;
    let skips: BTreeSet<_> = results
        .iter()
        .flat_map(|one| outcome::skips(&one.output))
        .collect();
    let skips: String = skips.iter().map(|why| format!("SKIPPED {why}\n")).collect();
    std::fs::write(dir.join("skips"), &skips)?;
    print!("\n{skips}");
    for one in results.iter().filter(|one| one.outcome == Outcome::NotRun) {
        println!("{} {}", one.outcome.label(), one.test.id);
    }
    for one in results
        .iter()
        .filter(|one| one.outcome.is_failure() || one.outcome == Outcome::Flaky)
    {
        let log = dir.join(one.test.id.replace(['/', ':'], "-") + ".log");
        std::fs::write(&log, &one.output)?;
        println!("{} {} ({})", one.outcome.label(), one.test.id, log.display());
        for why in outcome::retries(&one.output).take(4) {
            println!("    retried: {why:.300}");
        }
        for line in one
            .output
            .lines()
            .skip_while(|line| !line.contains(outcome::PANIC))
            .take(4)
        {
            println!("    {line:.300}");
        }
    }
    let count = |outcome| results.iter().filter(|one| one.outcome == outcome).count();
    println!(
        "{} tests in {} s: {} passed, {} failed, {} flaky, {} skipped wholly or in part, {} not run for lack of time",
        results.len(),
        time.as_secs(),
        count(Outcome::Passed),
        count(Outcome::Failed) + count(Outcome::Unavailable),
        count(Outcome::Flaky),
        count(Outcome::Skipped),
        count(Outcome::NotRun),
    );
    Ok(())
}
