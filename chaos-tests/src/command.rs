//! The verbs of `chaos`.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::{Parser, Subcommand};
use futures::{StreamExt as _, stream};
use raftmq_chaos_tests::check::{self, Finding, Verdict};
use raftmq_chaos_tests::drill::{self, Drill, Need, Options};
use raftmq_chaos_tests::report::Run;
use raftmq_chaos_tests::rocketmq::Cluster;
use raftmq_chaos_tests::rocketmq::config::Setting;
use raftmq_chaos_tests::rocketmq::single::RocketMq;
use raftmq_chaos_tests::{Shard, compare, history, probe, selftest};

/// Prints a line. A closed pipe, as in `chaos list | head`, is not an error.
macro_rules! say {
    ($($part:tt)*) => { drop(writeln!(std::io::stdout(), $($part)*)) };
}

const AFTER_HELP: &str = "\
Examples:
  chaos probe                         what this machine allows
  chaos drill kill-leader --seed 7    one drill; its report is chaos-runs/kill-leader-7/report.html
  chaos drill kill-all --load java    the same faults under another load
  chaos suite smoke                   the quick ones
  chaos suite ci --shard 1/4          a quarter of the drills, once each
  chaos suite messages --jobs 6       every fault under everything that messages can do
  chaos compare                       the same faults for Apache RocketMQ, side by side
  chaos selftest                      show that planted bugs are caught
  chaos check chaos-runs/kill-leader-7/history.jsonl

The brokers are processes of the raftmq binary beside this one, or of RAFTMQ_BIN.
A run's directory has report.html and summary.md for people, report.json for machines, history.jsonl
with every operation, and the servers' own logs.
Exit codes: 0 pass, 1 fail, 2 unknown: a fault had no effect, or the machine lacks something.
If a fault had no effect, a suite repeats the drill with the next seed.";

/// Failure drills: breaks a cluster of real processes under load, and judges what it promised.
#[derive(Parser)]
#[command(name = "chaos", version, after_help = AFTER_HELP, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    verb: Verb,

    /// Where runs leave their histories and reports
    #[arg(long, global = true, default_value = "chaos-runs", value_name = "DIRECTORY")]
    runs: PathBuf,

    /// Also enforce the latency limits of drills; needs an idle machine
    #[arg(long, global = true)]
    benchmark: bool,
}

#[derive(Subcommand)]
enum Verb {
    /// Show what this machine allows
    Probe,
    /// List the plans of faults, and the loads
    List,
    /// Run one drill
    Drill {
        /// A plan, as in `chaos list`, or LOAD-PLAN
        name: String,
        /// What applications do meanwhile, as in `chaos list`; without it, the plan's own load
        #[arg(long)]
        load: Option<String>,
        /// Seed of everything random
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run several drills
    Suite {
        /// smoke, ci or messages
        name: String,
        /// No further drill begins after this number of minutes
        #[arg(long, default_value_t = 60)]
        budget: u64,
        /// Run only every Nth drill, beginning with the Kth
        #[arg(long, default_value = "1/1", value_name = "K/N")]
        shard: Shard,
        /// Skip drills that this machine cannot run; otherwise they count as unknown
        #[arg(long)]
        allow_missing: bool,
        /// Seed of everything random
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Drills at the same time: each has its own processes, network and disks
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
        jobs: u8,
    },
    /// Run the checkers over the history of a run again
    Check {
        /// Its history.jsonl, beside its report.json
        history: PathBuf,
    },
    /// Show that planted bugs are caught (`chaos-tests/planted-bugs.sh chaos`)
    Selftest {
        /// Only these bugs
        bugs: Vec<String>,
        /// Check only every Nth bug, beginning with the Kth
        #[arg(long, default_value = "1/1", value_name = "K/N")]
        shard: Shard,
        /// Seed of everything random
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Bugs at the same time
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=16))]
        jobs: u8,
    },
    /// Compare RaftMQ with Apache RocketMQ under the same process faults
    ///
    /// Needs Java and Maven; RocketMQ's released servers are fetched. Writes compare.md. The exit code is RaftMQ's: what
    /// RocketMQ loses is a figure.
    Compare {
        /// Seed of the order of the faults
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Start Apache RocketMQ with a topic `bench`, and print where clients of gRPC connect (`make bench SUITE=peers`)
    ///
    /// It ends with this command. Needs Java and Maven.
    Rocketmq {
        /// Three brokers, which flush what they acknowledge, instead of one with Apache's defaults
        #[arg(long)]
        replicas: bool,
    },
}

/// 0 pass, 1 fail, 2 unknown.
pub fn exit_code(verdict: Verdict) -> u8 {
    match verdict {
        Verdict::Pass => 0,
        Verdict::Fail => 1,
        Verdict::Unknown => 2,
    }
}

pub async fn run(cli: Cli) -> anyhow::Result<Verdict> {
    let book = Book { runs: cli.runs, benchmark: cli.benchmark };
    match cli.verb {
        Verb::Probe => Ok(show_probe()),
        Verb::List => {
            list();
            Ok(Verdict::Pass)
        }
        Verb::Drill { name, load, seed } => {
            let mut drill = find(&name)?;
            if let Some(name) = load {
                let load = drill::loads().find(|load| load.name == name);
                drill = drill.under(
                    load.with_context(|| format!("there is no load {name}; see `chaos list`"))?,
                );
            }
            book.drill(&drill, seed).await
        }
        Verb::Suite { name, budget, shard, allow_missing, seed, jobs } => {
            let budget = Duration::from_secs(60 * budget);
            let suite = Suite { budget, shard, allow_missing, seed, jobs: jobs.into() };
            book.suite(&name, &suite).await
        }
        Verb::Check { history } => {
            let events = history::read(&history)?;
            let report = std::fs::read(history.with_file_name("report.json"))?;
            let report: serde_json::Value = serde_json::from_slice(&report)?;
            let drill = find(report["drill"].as_str().unwrap_or_default())?;
            let findings =
                check::all(&events, &Drill { benchmark: book.benchmark, ..drill }.expectations());
            show_findings(&findings);
            let passed = findings.iter().filter(|it| it.verdict == Verdict::Pass).count();
            say!("{passed} of {} checkers pass", findings.len());
            Ok(Verdict::worst(findings.iter().map(|finding| finding.verdict)))
        }
        Verb::Selftest { bugs, shard, seed, jobs } => {
            let results =
                selftest::run(&book.runs, &bugs, shard, ATTEMPTS_MAX, seed, jobs.into()).await?;
            ensure!(!results.is_empty(), "there is no such bug");
            let caught = results.iter().filter(|is_caught| **is_caught).count();
            say!("{caught} of {} planted bugs were caught", results.len());
            Ok(if caught == results.len() { Verdict::Pass } else { Verdict::Fail })
        }
        Verb::Compare { seed } => {
            let (verdict, table) = compare::compare(&book.runs, seed).await?;
            say!("{table}");
            Ok(verdict)
        }
        Verb::Rocketmq { replicas: false } => {
            let (_servers, endpoint) = RocketMq::with_proxy(&book.runs, "bench").await?;
            say!("{endpoint}");
            std::future::pending().await
        }
        Verb::Rocketmq { replicas: true } => {
            let cluster = Cluster::start(&book.runs, Setting::Strict).await?;
            cluster.create("bench").await?;
            say!("{}", cluster.endpoint());
            std::future::pending().await
        }
    }
}

fn find(name: &str) -> anyhow::Result<Drill> {
    drill::find(name)
        .with_context(|| format!("there is no drill {name}; `chaos list` shows those there are"))
}

/// Seeds that are tried for a drill of a suite whose verdict is unknown, and for a planted bug.
const ATTEMPTS_MAX: u64 = 3;

/// How a suite is run.
struct Suite {
    budget: Duration,
    shard: Shard,
    allow_missing: bool,
    seed: u64,
    jobs: usize,
}

/// Where runs are kept, and how they are made and shown.
struct Book {
    runs: PathBuf,
    benchmark: bool,
}

impl Book {
    /// Runs one drill and prints its result.
    ///
    /// # Errors
    /// The machine lacks something that the drill needs, or the harness itself failed.
    async fn drill(&self, drill: &Drill, seed: u64) -> anyhow::Result<Verdict> {
        let drill = &Drill { benchmark: self.benchmark, ..*drill };
        if let Some(missing) = probe::missing(drill.needs) {
            bail!("this machine lacks {missing}");
        }
        let prepared = *drill;
        tokio::task::spawn_blocking(move || drill::prepare(&prepared)).await??;
        let directory = drill::directory(&self.runs, drill.name, seed);
        let options = Options { seed, directory: directory.clone(), environment: Vec::new() };
        let run = drill::run(drill, &options).await?;
        show(&run, &directory);
        let harness_failed = run.findings.iter().any(|finding| finding.checker == "harness");
        ensure!(run.verdict == Verdict::Fail || !harness_failed, "the harness failed");
        Ok(run.verdict)
    }

    async fn suite(&self, name: &str, suite: &Suite) -> anyhow::Result<Verdict> {
        let drills = drill::suite(name).context("suites are smoke, ci and messages")?;
        let begin = Instant::now();
        let verdicts = stream::iter(suite.shard.select(&drills))
            .map(async |drill| {
                if let Some(missing) = probe::missing(drill.needs).filter(|_| suite.allow_missing) {
                    say!("{:<42} SKIPPED  this machine lacks {missing}", drill.name);
                    return Verdict::Pass;
                }
                // A random fault that had no effect may have one with the next seed. Failures and
                // errors of the harness are never retried.
                for seed in suite.seed..suite.seed + ATTEMPTS_MAX {
                    if begin.elapsed() > suite.budget {
                        show_not_run(drill, seed, "no time left");
                        break;
                    }
                    match self.drill(drill, seed).await {
                        Ok(Verdict::Unknown) => (),
                        Ok(verdict) => return verdict,
                        Err(error) => {
                            show_not_run(drill, seed, &format!("{error:#}"));
                            break;
                        }
                    }
                }
                Verdict::Unknown
            })
            .buffer_unordered(suite.jobs)
            .collect::<Vec<Verdict>>()
            .await;
        let worst = Verdict::worst(verdicts);
        let word = format!("{worst:?}").to_uppercase();
        say!("suite {name}: {word} after {} s", begin.elapsed().as_secs());
        Ok(worst)
    }
}

/// Prints rows as a table; the first row is the head.
fn print_table(title: &str, rows: &[Vec<String>]) {
    say!("\n{title}");
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    for row in rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}"));
        say!("  {}", cells.collect::<Vec<_>>().join("  ").trim_end());
    }
}

fn show_not_run(drill: &Drill, seed: u64, reason: &str) {
    say!("{:<30} seed {seed:<6} UNKNOWN  {reason}", drill.name);
}

fn show(run: &Run, directory: &Path) {
    let verdict = format!("{:?}", run.verdict).to_uppercase();
    let bit = run.faults.iter().filter(|fault| fault.bit).count();
    say!(
        "{:<30} seed {:<6} {verdict:<8} {:>4} s, {bit} of {} faults had an effect; {}",
        run.drill,
        run.seed,
        run.duration_ms / 1000,
        run.faults.len(),
        directory.join("report.html").display()
    );
    if run.verdict != Verdict::Pass {
        show_findings(&run.findings);
    }
}

fn show_probe() -> Verdict {
    let probed = probe::probe();
    let missing = probed.iter().any(|probed| probed.missing.is_some());
    let mut rows = vec![["what", "here", "for"].map(str::to_owned).to_vec()];
    for probed in probed {
        let missing = probed.missing.map(|missing| format!("no: {missing}"));
        let here = missing.unwrap_or_else(|| "yes".to_owned());
        rows.push(vec![probed.name.to_owned(), here, probed.about.to_owned()]);
    }
    print_table("this machine", &rows);
    if missing { Verdict::Unknown } else { Verdict::Pass }
}

fn list() {
    let mut rows = vec![["plan", "brokers", "needs", "what"].map(str::to_owned).to_vec()];
    let names = |needs: &[Need]| Vec::from_iter(needs.iter().map(|need| need.name())).join(" ");
    for plan in drill::PLANS {
        let brokers = plan.size.brokers.to_string();
        rows.push(vec![plan.name.to_owned(), brokers, names(plan.needs), plan.about.to_owned()]);
    }
    print_table("plans: chaos drill PLAN", &rows);
    let mut rows = vec![["load", "needs", "what"].map(str::to_owned).to_vec()];
    for load in drill::loads() {
        rows.push(vec![load.name.to_owned(), names(load.needs), load.about.to_owned()]);
    }
    print_table("loads: chaos drill PLAN --load LOAD", &rows);
}

fn show_findings(findings: &[Finding]) {
    for finding in findings.iter().filter(|finding| finding.verdict != Verdict::Pass) {
        let verdict = format!("{:?}", finding.verdict).to_uppercase();
        say!("  {} {verdict}: {}", finding.checker, finding.note);
        for violation in finding.violations.iter().take(5) {
            say!("    {}", violation.text);
        }
    }
}
