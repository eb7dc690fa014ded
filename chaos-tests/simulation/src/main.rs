//! Deterministic simulation testing of broker groups.
//!
//! The production broker code runs on simulated disks, networks and clocks, thousands of times with
//! different faults. Every run is reproducible from its seed, which determines its *plan*: the
//! one to three broker groups, the loads, the faults and the operator's actions. Each module uses only
//! those below it:
//!
//! ```text
//! suite     one process per seed
//! run       the stages of a run
//! verdict   the final read, and the checkers of `raftmq-history`
//! faults    the faults, and their schedule
//! operator  moves, catalog changes, backups, recoveries and sites
//! load      the clients, which write the history
//! cluster   the broker groups and name servers
//! group     the nodes of one broker group, and the invariants of its log
//! plan      the choices of the seed
//! ```
//!
//! Each seed runs in a separate process on a single-threaded Tokio runtime with virtual time. The
//! first invariant violation ends the run. The simulated environment is in `env/src/simulated`;
//! `chaos-tests` covers real processes, disks and clients.

mod cluster;
mod faults;
mod group;
mod history;
mod load;
mod log_file;
mod loss;
mod operator;
mod plan;
mod random;
mod run;
mod suite;
mod verdict;
mod wait;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand};

use crate::run::Report;
use crate::suite::Suite;

/// The number of seeds that `selftest` tries for each injected bug.
const SELFTEST_SEEDS: u64 = 100;

#[derive(Parser)]
#[command(name = "sim", about = "Deterministic simulation of broker groups")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Directory for trace files.
    #[arg(long, global = true, default_value = "target/sim-runs")]
    directory: PathBuf,
    /// Number of seeds to run in parallel.
    #[arg(long, global = true, default_value_t = 2)]
    jobs: usize,
    /// Number of broker groups; by default, the seed chooses it.
    #[arg(long, global = true, value_parser = clap::value_parser!(u8).range(1..=3))]
    broker_groups: Option<u8>,
    /// Output format: `text` or `json`.
    #[arg(long, global = true, default_value = "text")]
    output: String,
}

#[derive(Subcommand)]
enum Command {
    /// Run seeds and report the failures.
    Run {
        /// Seeds to run, such as `1..200` (inclusive), `7` or `1,5,9`.
        #[arg(long)]
        seeds: String,
        /// Directed plan to use, which targets one scenario; `sim plans` lists them.
        #[arg(long)]
        plan: Option<String>,
        /// Write the trace of every seed, not only of the first failing seed.
        #[arg(long)]
        trace: bool,
        /// Stop starting new seeds after the first failure.
        #[arg(long)]
        stop_at_first: bool,
        /// Stop starting new seeds after this many seconds.
        #[arg(long)]
        budget_s: Option<u64>,
    },
    /// Check determinism: run each seed twice and fail if the traces differ.
    Twice {
        /// Seeds to run, such as `1..200` (inclusive), `7` or `1,5,9`.
        #[arg(long)]
        seeds: String,
    },
    /// Find the first seed that detects each injected bug (chaos-tests/planted-bugs.md) that the
    /// simulation can reach.
    Selftest {
        /// Test only this bug.
        #[arg(long)]
        bug: Option<String>,
    },
    /// List the directed plans, the property that each checks, and whether it is a known failure.
    Plans,
    /// Run one seed in this process. The other commands spawn it.
    #[command(hide = true)]
    One {
        #[arg(long)]
        seed: u64,
        #[arg(long)]
        plan: Option<String>,
        #[arg(long)]
        trace: Option<PathBuf>,
    },
}

/// Injected bugs that the simulation must detect with the plans that the seeds pick.
const DETECTABLE_BUGS: &[&str] = &[
    "ack-before-fsync",
    "ack-before-write",
    "skip-vote-fsync",
    "vote-in-memory",
    "truncate-on-crc-error",
    "checksum-not-compared",
    "commit-without-majority",
    "follower-skips-entry",
    "snapshot-without-messages",
    "snapshot-forgets-inflight",
    "dedup-not-replicated",
    "queue-offset-reused",
    "timer-fires-early",
    "timers-forgotten",
    "fifo-group-ignored",
    "fifo-order-lost-on-failover",
    "half-message-visible",
    "commit-after-rollback",
    "transaction-ends-twice",
];

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    let suite = |bug: Option<String>, trace, stop_at_first| Suite {
        jobs: arguments.jobs.max(1),
        directory: arguments.directory.clone(),
        plan: None,
        broker_groups: arguments.broker_groups,
        bug,
        trace,
        stop_at_first,
    };
    match arguments.command {
        Command::One { seed, plan, trace } => {
            let plan =
                plan::Plan::new(seed, plan.as_deref(), arguments.broker_groups.map(usize::from))?;
            let report = run::run(seed, plan, trace.as_deref())?;
            println!("{}", serde_json::to_string(&report)?);
            Ok(ExitCode::SUCCESS)
        }
        Command::Plans => {
            for plan in plan::DIRECTED {
                println!("{:20} {}", plan.name, plan.property);
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Run { seeds, plan, trace, stop_at_first, budget_s } => {
            let mut seeds = parse_seeds(&seeds)?;
            let deadline = budget_s.map(|seconds| Instant::now() + Duration::from_secs(seconds));
            let mut summary = Summary::new(arguments.output == "json");
            let suite = Suite { plan, ..suite(None, trace, stop_at_first) };
            // Run the seeds in batches, so that the time budget is checked between batches.
            while !seeds.is_empty() && deadline.is_none_or(|deadline| Instant::now() < deadline) {
                let rest = seeds.split_off(seeds.len().min(suite.jobs * 8));
                suite.run(std::mem::replace(&mut seeds, rest), |report| summary.add(report))?;
                if stop_at_first && !summary.failures().is_empty() {
                    break;
                }
            }
            summary.print(&suite)
        }
        Command::Twice { seeds } => {
            check_determinism(&suite(None, false, false), &parse_seeds(&seeds)?)
        }
        Command::Selftest { bug } => selftest(bug.as_deref(), suite),
    }
}

fn parse_seeds(text: &str) -> anyhow::Result<Vec<u64>> {
    let mut seeds = Vec::new();
    for part in text.split(',') {
        match part.split_once("..") {
            Some((first, last)) => {
                seeds.extend(first.trim().parse::<u64>()?..=last.trim().parse()?)
            }
            None => seeds.push(part.trim().parse()?),
        }
    }
    Ok(seeds)
}

/// The aggregated results of all seeds.
struct Summary {
    json: bool,
    started: Instant,
    reports: Vec<Report>,
}

impl Summary {
    fn new(json: bool) -> Self {
        Self { json, started: Instant::now(), reports: Vec::new() }
    }

    fn add(&mut self, report: &Report) {
        if let Some(violation) = &report.violation
            && !self.json
        {
            println!("seed {} failed: {violation}", report.seed);
        }
        self.reports.push(report.clone());
    }

    /// Returns the violation of each failed seed.
    fn failures(&self) -> BTreeMap<u64, &str> {
        self.reports
            .iter()
            .filter_map(|report| Some((report.seed, report.violation.as_deref()?)))
            .collect()
    }

    fn total(&self, field: impl Fn(&Report) -> u64) -> u64 {
        self.reports.iter().map(field).sum()
    }

    fn coverage(&self) -> BTreeMap<&str, u64> {
        let mut totals = BTreeMap::new();
        for (kind, count) in self.reports.iter().flat_map(|report| &report.coverage) {
            *totals.entry(kind.as_str()).or_insert(0) += *count;
        }
        totals
    }

    /// Prints the highest median latency that any seed has measured for each kind of request.
    fn print_medians(&self) {
        let mut highest = BTreeMap::<&str, u64>::new();
        for (kind, median_us) in self.reports.iter().flat_map(|report| &report.medians_us) {
            let highest_us = highest.entry(kind.as_str()).or_default();
            *highest_us = (*highest_us).max(*median_us);
        }
        for (kind, median_us) in highest {
            println!("{:7.1} ms median {kind} (slowest seed)", median_us as f64 / 1e3);
        }
    }

    fn print(&self, suite: &Suite) -> anyhow::Result<ExitCode> {
        let failures = self.failures();
        let simulated_ms = self.total(|r| r.simulated_ms);
        let elapsed = self.started.elapsed();
        let ratio = simulated_ms as f64 / 1e3 / elapsed.as_secs_f64();
        let first = failures.first_key_value();
        let mut trace = None;
        if let Some((&seed, _)) = first {
            // Runs are deterministic, so rerun the seed to get its trace.
            let rerun = Suite {
                trace: true,
                directory: suite.directory.clone(),
                plan: suite.plan.clone(),
                bug: suite.bug.clone(),
                ..*suite
            };
            rerun.run([seed], |_| ())?;
            trace = Some(suite.trace_file(seed));
        }
        if self.json {
            let text = serde_json::json!({
                "seeds": self.reports.len(),
                "failed": failures.iter().map(|(seed, violation)| {
                    serde_json::json!({ "seed": seed, "violation": violation })
                }).collect::<Vec<_>>(),
                "simulated_s": simulated_ms / 1000,
                "took_s": elapsed.as_secs_f64(),
                "times_real_time": ratio,
                "trace": trace,
                "coverage": self.coverage(),
                "runs": self.reports,
            });
            println!("{text}");
        } else {
            println!(
                "{} seeds, {} failed; {} simulated seconds in {:.1} s: {:.0} times real time",
                self.reports.len(),
                failures.len(),
                simulated_ms / 1000,
                elapsed.as_secs_f64(),
                ratio
            );
            println!(
                "{} requests, {} with unknown outcome; {} sends acknowledged, {} messages consumed",
                self.total(|r| r.calls),
                self.total(|r| r.unknown),
                self.total(|r| r.acknowledged),
                self.total(|r| r.consumed)
            );
            println!(
                "{} faults, {} restarts, {} leaders, {} snapshots installed, {} entries, {} disk \
                 operations",
                self.total(|r| r.faults),
                self.total(|r| r.restarts),
                self.total(|r| r.leaders),
                self.total(|r| r.snapshots_installed),
                self.total(|r| r.entries),
                self.total(|r| r.disk_changes)
            );
            for (kind, count) in self.coverage() {
                println!("{count:7} {kind}");
            }
            self.print_medians();
            if let (Some((seed, violation)), Some(trace)) = (first, trace) {
                println!("first failing seed: {seed}: {violation}");
                let plan = suite.plan.iter().map(|plan| format!(" --plan {plan}"));
                println!(
                    "reproduce with: sim run --seeds {seed}{}; trace: {}",
                    plan.chain(
                        suite.broker_groups.map(|count| format!(" --broker-groups {count}"))
                    )
                    .collect::<String>(),
                    trace.display()
                );
            }
        }
        Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn check_determinism(suite: &Suite, seeds: &[u64]) -> anyhow::Result<ExitCode> {
    let mut runs: Vec<Report> = Vec::new();
    for _ in 0..2 {
        suite.run(seeds.iter().copied(), |report| runs.push(report.clone()))?;
    }
    runs.sort_by_key(|report| report.seed);
    let mut differ = 0;
    for pair in runs.chunks(2) {
        let [first, second] = pair else { continue };
        let same = (&first.trace_hash, first.events) == (&second.trace_hash, second.events);
        if !same || first.events == 0 {
            differ += 1;
            println!(
                "seed {}: {} events with hash {}, then {} with {}",
                first.seed, first.events, first.trace_hash, second.events, second.trace_hash
            );
        }
    }
    println!("{} seeds run twice, {differ} differ", seeds.len());
    Ok(if differ == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn selftest(
    only: Option<&str>,
    suite: impl Fn(Option<String>, bool, bool) -> Suite,
) -> anyhow::Result<ExitCode> {
    let mut missed = 0;
    let directed = plan::DIRECTED.iter().map(|plan| (plan.bugs, Some(plan.name)));
    let plans = directed.chain([(DETECTABLE_BUGS, None)]);
    let bugs = plans.flat_map(|(bugs, plan)| bugs.iter().map(move |bug| (*bug, plan)));
    for (bug, plan) in bugs.filter(|(bug, _)| only.is_none_or(|only| only == *bug)) {
        let started = Instant::now();
        // One broker group is faster, and suffices for the other plans.
        let broker_groups = match plan {
            Some("catalog" | "moves" | "outbox") => None,
            Some("sites") => Some(2),
            _ => Some(1),
        };
        let plan = plan.map(str::to_owned);
        let suite = Suite { plan, broker_groups, ..suite(Some(bug.to_owned()), false, true) };
        let mut failures = Vec::new();
        suite.run(1..=SELFTEST_SEEDS, |report| {
            if report.violation.is_some() {
                failures.push(report.clone());
            }
        })?;
        let elapsed_s = started.elapsed().as_secs_f64();
        // A timeout is no detection, because an overloaded machine causes one without any bug.
        match failures.into_iter().min_by_key(|report| (report.timed_out, report.seed)) {
            Some(Report { seed, timed_out: false, violation: Some(violation), .. }) => {
                println!("{bug}: seed {seed}, {elapsed_s:.1} s: {violation}");
                Suite { bug: None, ..suite }.run([seed], |control| {
                    if control.violation.is_some() {
                        missed += 1;
                        println!(
                            "{bug}: INCONCLUSIVE, because seed {seed} also fails without the bug"
                        );
                    }
                })?;
            }
            Some(Report { seed, .. }) => {
                missed += 1;
                println!("{bug}: INCONCLUSIVE, because seed {seed} timed out, {elapsed_s:.1} s");
            }
            None => {
                missed += 1;
                println!("{bug}: NOT FOUND in {SELFTEST_SEEDS} seeds, {elapsed_s:.1} s");
            }
        }
    }
    Ok(if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
