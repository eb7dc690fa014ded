//! The differential test: plays the same remoting requests against RaftMQ and Apache RocketMQ, and
//! compares the responses.
//!
//! The requests and the intended differences are data files in `chaos-tests/differential`, whose
//! README describes their format. They are read at run time, so changing them needs no build.

mod intended;
mod player;
mod response;
mod sequence;

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use raftmq_chaos_tests::rocketmq::single::RocketMq;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::paths;
use raftmq_test_cluster::site::ServerPlacement;

use self::intended::IntendedDifferences;
use self::player::{Implementation, System};
use self::sequence::{Sequence, Server};

/// The broker name that receives all requests. `rocketmq.conf` gives it to RocketMQ's broker too.
const BROKER_NAME: &str = "broker-a";
/// The file whose sequences run on brokers that create missing topics.
const AUTO_CREATION_FILE: &str = "auto-creation";

#[tokio::test]
#[ignore = "needs Java and Maven; run it with `make extended JOB=interop`"]
async fn responses_differ_from_rocketmq_only_as_intended() -> anyhow::Result<()> {
    let intended = IntendedDifferences::load()?;
    let selection = std::env::var("SEQUENCES").unwrap_or_default();
    let mut sequences = sequence::load()?;
    sequences.retain(|sequence| sequence.name.contains(&selection));
    ensure!(!sequences.is_empty(), "no sequence name contains {selection:?}");

    let directory = paths::scratch("differential")?;
    let mut report = Report::default();
    for creates_topics in [false, true] {
        let mut selected: Vec<&Sequence> = sequences.iter().collect();
        selected.retain(|sequence| sequence.name.starts_with(AUTO_CREATION_FILE) == creates_topics);
        if !selected.is_empty() {
            let directory = directory.join(format!("auto-create-topics-{creates_topics}"));
            compare(&directory, creates_topics, &selected, &mut report).await?;
        }
    }
    fs::write(directory.join("responses.txt"), &report.transcript)?;
    fs::write(directory.join("differences.txt"), report.differences.join("\n"))?;

    let mut failures = report.broken_steps;
    let unlisted = intended.unlisted(&report.differences);
    failures.extend(unlisted.iter().map(|difference| format!("not listed: {difference}")));
    if selection.is_empty() {
        let obsolete = intended.obsolete(&report.differences);
        failures.extend(obsolete.iter().map(|pattern| format!("no longer occurs: {pattern}")));
    }
    let steps: usize = sequences.iter().map(|sequence| sequence.steps.len()).sum();
    println!("played {} sequences with {steps} steps", sequences.len());
    ensure!(
        failures.is_empty(),
        "the responses do not match differences.toml (RocketMQ -> RaftMQ); see {}:\n{}",
        directory.join("responses.txt").display(),
        failures.join("\n")
    );
    Ok(())
}

/// The results of all sequences.
#[derive(Default)]
struct Report {
    /// Every step with both responses.
    transcript: String,
    /// One line per value that differs, in the format that `covers` patterns match.
    differences: Vec<String>,
    /// The steps for which RocketMQ did not return the code that the sequence states. Two equal
    /// errors for a malformed request would otherwise count as agreement.
    broken_steps: Vec<String>,
}

/// Starts both systems with their files in `directory`, and plays the sequences against them.
async fn compare(
    directory: &Path,
    creates_topics: bool,
    sequences: &[&Sequence],
    report: &mut Report,
) -> anyhow::Result<()> {
    fs::create_dir_all(directory)?;
    let settings = read(&data_directory().join("rocketmq.conf"))?;
    let settings = format!("{settings}autoCreateTopicEnable={creates_topics}\n");
    let servers = RocketMq::start_with(directory, &settings)?;
    let option = format!("--auto-create-topics={creates_topics}");
    let site_for = |name: &str| ServerPlacement::loopback(directory, name);
    let mut cluster =
        Cluster::start_at(directory, ClusterSize::default(), &[&option], site_for).await?;
    let rocketmq = System::discover(Implementation::RocketMq, &servers.name_server).await?;
    let raftmq = System::discover(Implementation::RaftMq, &cluster.endpoint()).await?;

    for (number, sequence) in sequences.iter().enumerate() {
        let (expected, actual) =
            tokio::join!(rocketmq.play(sequence, number), raftmq.play(sequence, number));
        for ((step, expected), actual) in sequence.steps.iter().zip(expected).zip(actual) {
            let place = format!("{} | {}", sequence.name, step.text);
            writeln!(report.transcript, "{place}\n  RocketMQ {expected}\n  RaftMQ   {actual}")?;
            if expected.value["code"] != step.code {
                let code = step.code;
                report.broken_steps.push(format!("{place}: expected {code}, got {expected}"));
            }
            let differences = response::differences(&expected.value, &actual.value);
            report.differences.extend(differences.iter().map(|text| format!("{place} | {text}")));
        }
    }
    cluster.ensure_alive()
}

#[test]
fn every_served_request_has_a_sequence() -> anyhow::Result<()> {
    let sequences = sequence::load()?;
    let steps = sequences.iter().flat_map(|sequence| &sequence.steps);
    let played: BTreeSet<_> = steps.map(|step| (step.request.server, step.request.code)).collect();
    let mut codes = request_codes()?;
    // RocketMQ has no such request to compare with.
    codes.retain(|(name, _)| name != "SEND_COPIES");
    let mut missing = Vec::new();
    for (server, path) in
        [(Server::Broker, "broker/remoting/src"), (Server::NameServer, "namesrv/src")]
    {
        let source = product_source(&root().join(path))?;
        let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let used: BTreeSet<&str> =
            source.split("codes::").filter_map(|rest| rest.split(is_end).next()).collect();
        let served: Vec<_> = codes.iter().filter(|(name, _)| used.contains(&**name)).collect();
        ensure!(served.len() >= 10, "{path} names only {} request codes", served.len());
        let unplayed = served.iter().filter(|(_, code)| !played.contains(&(server, *code)));
        missing.extend(unplayed.map(|(name, code)| format!("{name} ({code}) in {path}")));
    }
    ensure!(
        missing.is_empty(),
        "add sequences to chaos-tests/differential for these requests:\n{}",
        missing.join("\n")
    );
    Ok(())
}

#[test]
fn documentation_lists_the_intended_differences() -> anyhow::Result<()> {
    const BEGIN: &str = "Edit that file instead of this list. -->\n\n";
    const END: &str = "\n<!-- End of the generated list. -->";
    let path = root().join("docs/reference/compatibility.md");
    let page = read(&path)?;
    let (before, rest) = page.split_once(BEGIN).context("the list has no start marker")?;
    let (_, after) = rest.split_once(END).context("the list has no end marker")?;
    let list = IntendedDifferences::load()?.markdown();
    let generated = format!("{before}{BEGIN}{list}{END}{after}");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        return Ok(fs::write(path, generated)?);
    }
    ensure!(
        page == generated,
        "the section \"What differs\" of docs/reference/compatibility.md is stale; regenerate it \
         with: UPDATE_DOCS=1 cargo test --workspace --test differential"
    );
    Ok(())
}

/// Returns the name and value of each constant in `raftmq_proto::remoting::codes` that is not
/// documented as a response code.
fn request_codes() -> anyhow::Result<Vec<(String, i32)>> {
    let source = read(&root().join("proto/src/remoting/codes.rs"))?;
    let mut codes = Vec::new();
    let mut is_response = false;
    for line in source.lines() {
        is_response |= line.starts_with("///") && line.contains("ResponseCode.");
        let constant = line.strip_prefix("pub const ").and_then(|rest| rest.split_once(": i32 = "));
        if let Some((name, value)) = constant
            && !std::mem::take(&mut is_response)
        {
            codes.push((name.to_owned(), value.replace(['_', ';'], "").parse()?));
        }
    }
    Ok(codes)
}

/// Concatenates the files below `path`, without their test modules.
fn product_source(path: &Path) -> anyhow::Result<String> {
    if path.is_dir() {
        return fs::read_dir(path)?.map(|entry| product_source(&entry?.path())).collect();
    }
    Ok(read(path)?.split("#[cfg(test)]\nmod tests").next().unwrap_or_default().to_owned())
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))
}

fn data_directory() -> PathBuf {
    root().join("chaos-tests/differential")
}

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    let package = std::env::var_os("CARGO_MANIFEST_DIR");
    package.map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from).join("..")
}
