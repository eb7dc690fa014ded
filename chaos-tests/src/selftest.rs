//! Verifies that the harness detects bugs: each bug injected into the server must fail its drill
//! (chaos test).
//!
//! This would expose a checker that never fails. It requires a `raftmq` binary built with the
//! injected bugs (`chaos-tests/planted-bugs.sh chaos`). The table in
//! `chaos-tests/planted-bugs.md` lists the drill and the checkers that should detect each bug.
//! Failures of other checkers do not count, because they can occur on a busy machine without the
//! bug.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use raftmq_history::check::{Finding, Verdict};

use crate::drill::{self, Drill, Options};
use crate::{Shard, probe};

/// The environment variable that selects the injected bug in a server process.
const INJECTED_BUG_ENV: &str = "RAFTMQ_PLANTED_BUG";

const BUG_TABLE: &str = include_str!("../planted-bugs.md");

/// An injected bug, parsed from a row of the table.
struct Bug {
    name: &'static str,
    drill: &'static str,
    /// The checkers whose failure counts as detecting the bug.
    checkers: Vec<&'static str>,
}

/// Runs the drill of each selected bug with up to `attempts` seeds until the bug is detected, and
/// prints the result. Up to `jobs` bugs are tested concurrently.
///
/// Returns whether each bug was detected, in completion order.
pub async fn run(
    runs: &Path,
    only: &[String],
    shard: Shard,
    attempts: u64,
    seed: u64,
    jobs: usize,
) -> anyhow::Result<Vec<bool>> {
    ensure!(
        drill::binary_version()?.contains("planted bugs"),
        "this raftmq binary has no injected bugs; use `chaos-tests/planted-bugs.sh chaos`"
    );
    let wanted = |bug: &Bug| only.is_empty() || only.iter().any(|name| name == bug.name);
    stream::iter(shard.select(bugs().filter(wanted)))
        .map(async |bug| {
            let begin = Instant::now();
            let caught = try_to_detect(runs, &bug, attempts, seed).await?;
            let verdict = if caught.is_ok() { "caught" } else { "NOT CAUGHT" };
            let Bug { name, drill, .. } = bug;
            let seconds = begin.elapsed().as_secs();
            let (Ok(note) | Err(note)) = &caught;
            eprintln!("{name:<32} {drill:<20} {verdict} after {seconds} s: {note}");
            Ok(caught.is_ok())
        })
        .buffer_unordered(jobs)
        .try_collect()
        .await
}

/// Parses the table, whose columns are the name, the defect, the drill and the checkers.
fn bugs() -> impl Iterator<Item = Bug> {
    BUG_TABLE.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("| `")?.split_once('`')?;
        let (rest, checkers) = rest.strip_suffix(" |")?.rsplit_once("` | ")?;
        let drill = rest.rsplit('`').next()?;
        Some(Bug { name, drill, checkers: checkers.split(", ").collect() })
    })
}

/// Runs the drill of one bug. The inner result is the violation that detected the bug, or the
/// reason why it went undetected.
async fn try_to_detect(
    runs: &Path,
    bug: &Bug,
    attempts: u64,
    seed: u64,
) -> anyhow::Result<Result<String, String>> {
    let drill = drill::find(bug.drill)
        .with_context(|| format!("bug {} refers to unknown drill {}", bug.name, bug.drill))?;
    // `benchmark` enables the drill's latency limits, which detect the bugs that only make the
    // brokers unavailable for a while.
    let drill = Drill { benchmark: true, ..drill };
    if let Some(missing) = probe::missing(drill.needs) {
        return Ok(Err(format!("unmet requirement: {missing}")));
    }
    let mut note = String::new();
    for seed in seed..seed + attempts {
        let options = Options {
            seed,
            directory: drill::directory(runs, &format!("selftest-{}", bug.name), seed),
            environment: vec![(INJECTED_BUG_ENV.to_owned(), bug.name.to_owned())],
        };
        note = match drill::run(&drill, &options).await {
            Ok(run) => {
                let failed = run.findings.iter().filter(|finding| finding.verdict == Verdict::Fail);
                let (counted, others): (Vec<_>, Vec<_>) =
                    failed.partition(|finding| bug.checkers.contains(&&*finding.checker));
                if let Some(Finding { checker, violations, .. }) = counted.first() {
                    let text = violations.first().map_or("", |violation| violation.text.as_str());
                    return Ok(Ok(format!("{checker}: {text}")));
                }
                let others: Vec<&str> =
                    others.iter().map(|finding| finding.checker.as_str()).collect();
                format!("the verdict was {:?}; other failed checkers: {others:?}", run.verdict)
            }
            // A cluster that fails to start does not count, because no listed checker detected the
            // bug.
            Err(error) => format!("failed to run the drill: {error:#}"),
        };
    }
    Ok(Err(note))
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftmq_history::check::Checker;

    #[test]
    fn each_bug_refers_to_an_existing_drill_and_checkers() {
        let checkers = Checker::ALL.map(Checker::as_str);
        let known =
            |name: &&str| checkers.contains(name) || ["assertion", "liveness"].contains(name);
        for Bug { name, drill, checkers } in bugs() {
            assert!(drill::find(drill).is_some(), "{name}: {drill}");
            assert!(checkers.iter().all(known), "{name}: {checkers:?}");
        }
        assert_eq!(bugs().count(), BUG_TABLE.matches("\n| `").count());
    }
}
