//! Runs the same Spring JMS scenarios against Artemis and against RaftMQ with two broker groups, and
//! compares their observations. `chaos-tests/jms-differential/README.md` describes the scenarios.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::paths;
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use serde::Deserialize;

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/jms-differential");
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);
const BROKER_OPTIONS: [&str; 1] = ["--auto-create-topics=true"];

/// The observations of one broker, by the name of the scenario.
type Observations = BTreeMap<String, String>;

/// The two observations of a scenario in `differences.toml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Difference {
    artemis: String,
    raftmq: String,
}

#[tokio::test]
async fn raftmq_differs_from_artemis_only_as_intended() -> Result<()> {
    let list = std::fs::read_to_string(Path::new(PROJECT).join("differences.toml"))?;
    let mut intended: BTreeMap<String, Difference> =
        toml::from_str(&list).context("failed to parse differences.toml")?;
    // The program applies the same filter.
    let filter = std::env::var("SCENARIOS").unwrap_or_default();
    intended.retain(|scenario, _| scenario.contains(&filter));

    let directory = paths::scratch("jms-differential")?;
    build(&directory)?;
    let mut cluster = Box::pin(start_cluster(&directory)).await?;
    let addresses: Vec<_> = cluster.broker_groups().flat_map(Cluster::client_addresses).collect();
    let ((artemis, artemis_failures), (raftmq, raftmq_failures)) = tokio::try_join!(
        observe("artemis", &[], &directory),
        observe("raftmq", &addresses, &directory)
    )?;
    for index in 0..cluster.broker_group_count() {
        cluster.broker_group_mut(index).ensure_alive()?;
    }

    let problems =
        [artemis_failures, raftmq_failures, compare(&artemis, &raftmq, &intended)].concat();
    ensure!(
        problems.is_empty(),
        "{}\nThe logs are in {}",
        problems.join("\n"),
        directory.display()
    );
    ensure!(!raftmq.is_empty(), "no scenario matches {filter:?}");
    println!(
        "{} scenarios passed, and {} of them differ as intended",
        raftmq.len(),
        intended.len()
    );
    Ok(())
}

/// Builds a copy of the project, so that the checkout stays clean.
fn build(directory: &Path) -> Result<()> {
    let copy = directory.join("project");
    let copied = Command::new("cp").args(["-r", PROJECT]).arg(&copy).status()?;
    ensure!(copied.success(), "failed to copy {PROJECT}");
    let mut maven = Command::new("mvn");
    let built = maven.args(["--batch-mode", "--quiet", "compile"]).current_dir(&copy).status();
    ensure!(built.context("failed to run mvn")?.success(), "failed to build the scenarios");
    Ok(())
}

/// Starts two broker groups of one node each. The first is the home broker group.
async fn start_cluster(directory: &Path) -> Result<Cluster> {
    let size = ClusterSize { name_servers: 1, brokers: 1 };
    let site_for = |name: &str| ServerPlacement::loopback(directory, name);
    let mut cluster = Cluster::start_at(directory, size, &BROKER_OPTIONS, site_for).await?;
    cluster.wait_for_routes(1).await?;
    cluster.add_broker_group(directory, "broker-b", 1, &BROKER_OPTIONS).await?;
    Ok(cluster)
}

/// Runs the scenarios against one broker. Returns its observations, and a line for each failure.
async fn observe(
    broker: &str,
    addresses: &[String],
    directory: &Path,
) -> Result<(Observations, Vec<String>)> {
    let mut java = Command::new("java");
    java.args(["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"])
        .args(["-Dfile.encoding=UTF-8", "-Dstdout.encoding=UTF-8"])
        .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")
        .args(["-cp", "project/target/classes:project/target/lib/*", "raftmq.differential.Main"])
        .args(addresses)
        .current_dir(directory);
    let mut process = Process::start(broker, directory, java)?;
    let exit = process.wait_for_exit(PROGRAM_TIMEOUT).await?;
    let mut observations = Observations::new();
    let mut failures = Vec::new();
    for line in process.stdout()?.lines() {
        match line.split_once(": ") {
            Some((scenario, observation)) if !line.starts_with("FAIL ") => {
                observations.insert(scenario.to_owned(), observation.to_owned());
            }
            _ => failures.push(format!("{broker}: {line}")),
        }
    }
    ensure!(exit.success() || !failures.is_empty(), "{broker}: {exit}\n{}", process.log_tail());
    Ok((observations, failures))
}

/// Describes each scenario whose observations are neither equal nor as `intended` lists them.
fn compare(
    artemis: &Observations,
    raftmq: &Observations,
    intended: &BTreeMap<String, Difference>,
) -> Vec<String> {
    let scenarios: BTreeSet<_> =
        artemis.keys().chain(raftmq.keys()).chain(intended.keys()).collect();
    let check = |scenario: &String| {
        let (Some(artemis), Some(raftmq)) = (artemis.get(scenario), raftmq.get(scenario)) else {
            return Some(format!("{scenario} lacks an observation"));
        };
        let problem = match intended.get(scenario) {
            None if artemis == raftmq => return None,
            None => "differs",
            Some(_) if artemis == raftmq => "no longer differs",
            Some(listed) if listed.artemis == *artemis && listed.raftmq == *raftmq => return None,
            Some(_) => "does not differ as differences.toml states",
        };
        Some(format!("{scenario} {problem}\n  artemis = {artemis:?}\n  raftmq = {raftmq:?}"))
    };
    scenarios.into_iter().filter_map(check).collect()
}

#[test]
fn unlisted_changed_obsolete_and_missing_differences_are_reported() {
    let observations = |text: &str| toml::from_str::<Observations>(text).unwrap();
    let artemis = observations("equal='a'\nlisted='a'\nunlisted='a'\nchanged='a'\nobsolete='a'");
    let raftmq = observations("equal='a'\nlisted='b'\nunlisted='b'\nchanged='c'\nobsolete='a'");
    let difference = || Difference { artemis: "a".to_owned(), raftmq: "b".to_owned() };
    let intended =
        ["listed", "changed", "obsolete", "missing"].map(|name| (name.to_owned(), difference()));
    let problems = compare(&artemis, &raftmq, &intended.into());
    let reported: Vec<_> = problems.iter().filter_map(|text| text.split(' ').next()).collect();
    assert_eq!(reported, ["changed", "missing", "obsolete", "unlisted"]);
}
