//! Shows that the harness catches bugs: each planted bug of the product must fail its drill.
//!
//! A checker that passes everything fails here. Needs a `raftmq` that was built with planted bugs
//! (`chaos-tests/planted-bugs.sh chaos`); the table in `docs/planted-bugs.md` names the drill that should catch each, and the checkers
//! that count: others may fail on a busy machine without the bug.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::check::{Finding, Verdict};
use crate::drill::{self, Drill, Options};
use crate::{Shard, probe};

/// Tells a process of the product which bug it has.
const VARIABLE: &str = "RAFTMQ_PLANTED_BUG";

const TABLE: &str = include_str!("../../docs/planted-bugs.md");

/// A row of the table.
struct Bug {
    name: &'static str,
    drill: &'static str,
    /// Any of these catches it.
    checkers: Vec<&'static str>,
}

/// Runs the drill of each bug until it fails, with at most `attempts` seeds, `jobs` bugs at a time, and prints what came
/// of it. Returns for each bug whether it was caught, in the order of completion.
pub async fn run(
    runs: &Path,
    only: &[String],
    shard: Shard,
    attempts: u64,
    seed: u64,
    jobs: usize,
) -> anyhow::Result<Vec<bool>> {
    ensure!(
        drill::subject()?.contains("planted bugs"),
        "this raftmq has no planted bugs; `chaos-tests/planted-bugs.sh chaos` builds one that has"
    );
    let wanted = |bug: &Bug| only.is_empty() || only.iter().any(|name| name == bug.name);
    stream::iter(shard.select(bugs().filter(wanted)))
        .map(async |bug| {
            let begin = Instant::now();
            let caught = catch(runs, &bug, attempts, seed).await?;
            let verdict = if caught.is_ok() { "caught" } else { "NOT CAUGHT" };
            let (Bug { name, drill, .. }, seconds) = (bug, begin.elapsed().as_secs());
            let (Ok(note) | Err(note)) = &caught;
            eprintln!("{name:<32} {drill:<20} {verdict} after {seconds} s: {note}");
            Ok(caught.is_ok())
        })
        .buffer_unordered(jobs)
        .try_collect()
        .await
}

/// Rows are `name`, what is wrong, what it breaks, `drill`, checkers.
fn bugs() -> impl Iterator<Item = Bug> {
    TABLE.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("| `")?.split_once('`')?;
        let (rest, checkers) = rest.strip_suffix(" |")?.rsplit_once("` | ")?;
        let drill = rest.rsplit('`').next()?;
        Some(Bug { name, drill, checkers: checkers.split(", ").collect() })
    })
}

/// What caught a bug, or why nothing did.
async fn catch(
    runs: &Path,
    bug: &Bug,
    attempts: u64,
    seed: u64,
) -> anyhow::Result<Result<String, String>> {
    let drill = drill::find(bug.drill)
        .with_context(|| format!("bug {} names the drill {}", bug.name, bug.drill))?;
    // Some bugs only make the group unavailable for a while, which the latency limits detect.
    let drill = Drill { benchmark: true, ..drill };
    if let Some(missing) = probe::missing(drill.needs) {
        return Ok(Err(format!("this machine lacks {missing}")));
    }
    let mut note = String::new();
    for seed in seed..seed + attempts {
        let options = Options {
            seed,
            directory: drill::directory(runs, &format!("selftest-{}", bug.name), seed),
            environment: vec![(VARIABLE.to_owned(), bug.name.to_owned())],
        };
        note = match drill::run(&drill, &options).await {
            Ok(run) => {
                let failed = run.findings.iter().filter(|it| it.verdict == Verdict::Fail);
                let (counted, others): (Vec<_>, Vec<_>) =
                    failed.partition(|it| bug.checkers.contains(&&*it.checker));
                if let Some(Finding { checker, violations, .. }) = counted.first() {
                    let text = violations.first().map_or("", |violation| violation.text.as_str());
                    return Ok(Ok(format!("{checker}: {text}")));
                }
                let others: Vec<&str> = others.iter().map(|it| it.checker.as_str()).collect();
                format!("the drill's verdict was {:?}, failed are {others:?}", run.verdict)
            }
            // A cluster that does not even start has been caught too, but by nothing that counts.
            Err(error) => format!("the drill could not be run: {error:#}"),
        };
    }
    Ok(Err(note))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Checker;

    #[test]
    fn each_bug_names_a_drill_and_checkers_that_there_are() {
        let checkers = Checker::ALL.map(Checker::as_str);
        let known =
            |name: &&str| checkers.contains(name) || ["assertion", "liveness"].contains(name);
        for Bug { name, drill, checkers } in bugs() {
            assert!(drill::find(drill).is_some(), "{name}: {drill}");
            assert!(checkers.iter().all(known), "{name}: {checkers:?}");
        }
        assert_eq!(bugs().count(), TABLE.matches("\n| `").count());
    }
}
