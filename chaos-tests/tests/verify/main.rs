//! Runs `raftmq verify` against clusters that work, that are down, and that have an injected bug.

mod sites;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(240);

struct Fixture {
    cluster: Cluster,
    directory: PathBuf,
}

impl Fixture {
    /// Starts a broker group. A binary with injected bugs enables the one that is called `name`.
    async fn start(name: &str) -> Result<Self> {
        let directory = paths::scratch(&format!("verify-{name}"))?;
        let site = |server: &str| ServerPlacement {
            environment: vec![("RAFTMQ_PLANTED_BUG".to_owned(), name.to_owned())],
            ..ServerPlacement::loopback(&directory, server)
        };
        let cluster = Cluster::start_at(&directory, ClusterSize::default(), &[], site).await?;
        cluster.wait_for_routes(1).await?;
        Ok(Self { cluster, directory })
    }

    /// Starts `raftmq verify`, and waits until it shows progress.
    async fn verify(&self, options: &str) -> Result<Process> {
        self.verify_as("report", options).await
    }

    /// Like [`Self::verify`], with the name of the report and of the logs.
    async fn verify_as(&self, name: &str, options: &str) -> Result<Process> {
        let mut command = paths::command()?;
        let endpoints = self.cluster.endpoints().join(",");
        command.args(["verify", "--output=json", "--report", name, "--endpoint", &endpoints]);
        command.args(options.split(' ')).current_dir(&self.directory);
        let process = Process::start(name, &self.directory, command)?;
        eventually("progress", TIMEOUT, async || {
            let log = process.log_tail();
            ensure!(log.contains("deliveries"), "{log}");
            Ok(())
        })
        .await?;
        Ok(process)
    }

    async fn kill_leader(&mut self) -> Result<()> {
        let leader = self.cluster.wait_for_leader().await?;
        self.cluster.kill(leader)?;
        self.cluster.wait_for_leader().await.map(drop)
    }
}

async fn wait_for_failed_send(verify: &Process) -> Result<()> {
    eventually("a failed send", TIMEOUT, async || {
        ensure!(!verify.log_tail().trim_end().ends_with(" 0 failed sends"));
        Ok(())
    })
    .await
}

/// Checks the exit code, and returns the totals of the report.
async fn totals(process: &mut Process, code: i32) -> Result<Value> {
    let status = process.wait_for_exit(TIMEOUT).await?;
    let stdout = process.stdout()?;
    ensure!(status.code() == Some(code), "{status}: {stdout}\n{}", process.log_tail());
    Ok(serde_json::from_str::<Value>(&stdout)?["totals"].take())
}

#[tokio::test]
async fn passes_while_the_leader_is_killed_and_deletes_only_its_topics() -> Result<()> {
    let mut fixture = Fixture::start("failover").await?;
    fixture.cluster.add_broker_group(&fixture.directory, "broker-b", 1, &[]).await?;
    let foreign = ["verify-orders".to_owned()];
    fixture.cluster.create_topics_and_groups(&foreign, &foreign).await?;
    let before = fixture.cluster.inventory().await?;
    let mut verify = fixture.verify("--duration 10m --rate 20").await?;
    let during = fixture.cluster.inventory().await?;
    assert_eq!(during.len(), before.len() + 2 * 8, "{during:?}");
    fixture.kill_leader().await?;
    wait_for_failed_send(&verify).await?;
    verify.signal("INT")?;
    let totals = totals(&mut verify, 0).await?;
    assert_eq!(totals["lost"], 0, "{totals}");
    assert!(totals["failed_sends"].as_u64() > Some(0), "{totals}");
    assert_eq!(fixture.cluster.inventory().await?, before);
    let page = std::fs::read_to_string(fixture.directory.join("report/report.html"))?;
    assert!(page.contains("broker-b node 1 leads"), "{page}");
    Ok(())
}

#[tokio::test]
async fn remoting_protocol_passes_while_the_leader_is_killed() -> Result<()> {
    let mut fixture = Fixture::start("remoting").await?;
    fixture.cluster.add_broker_group(&fixture.directory, "broker-b", 1, &[]).await?;
    let before = fixture.cluster.inventory().await?;
    let mut verify = fixture.verify("--remoting --duration 10m --rate 40").await?;
    fixture.kill_leader().await?;
    wait_for_failed_send(&verify).await?;
    verify.signal("INT")?;
    let totals = totals(&mut verify, 0).await?;
    assert_eq!(totals["lost"], 0, "{totals}");
    assert_eq!(fixture.cluster.inventory().await?, before);
    let history = std::fs::read_to_string(fixture.directory.join("report/history.jsonl"))?;
    for part in [r#""f":"pull""#, r#""f":"update_offset""#, r#""attempt":2"#] {
        assert!(history.contains(part), "the history lacks {part}");
    }
    Ok(())
}

#[tokio::test]
async fn topic_that_rejects_sends_until_the_end_is_no_pass() -> Result<()> {
    let fixture = Fixture::start("read-only").await?;
    let mut verify = fixture.verify("--duration 10m --rate 20 --recovery-timeout 15s").await?;
    let inventory = fixture.cluster.inventory().await?;
    let topic = inventory
        .iter()
        .filter_map(|line| line.strip_prefix("topic "))
        .find(|name| name.ends_with("-plain"));
    let mut update = paths::command()?;
    update.args(["topic", "update"]).args(topic).args([
        "--permission=read-only",
        "--endpoint",
        &fixture.cluster.endpoint(),
    ]);
    ensure!(update.output()?.status.success());
    wait_for_failed_send(&verify).await?;
    verify.signal("INT")?;
    let totals = totals(&mut verify, 4).await?;
    assert!(totals["unacknowledged"].as_u64() > Some(0), "{totals}");
    Ok(())
}

#[tokio::test]
async fn cluster_that_stays_down_is_no_violation() -> Result<()> {
    let mut fixture = Fixture::start("outage").await?;
    let mut verify = fixture.verify("--duration 10m --rate 20 --recovery-timeout 3s").await?;
    fixture.cluster.kill_several(&[0, 1, 2])?;
    verify.signal("INT")?;
    assert_eq!(totals(&mut verify, 4).await?["lost"], Value::Null);
    assert!(verify.log_tail().contains("raftmq topic delete verify-"), "{}", verify.log_tail());
    Ok(())
}

#[tokio::test]
#[ignore = "needs a binary with injected bugs: chaos-tests/planted-bugs.sh verify"]
async fn injected_loss_is_a_violation() -> Result<()> {
    let mut fixture = Fixture::start("timers-forgotten").await?;
    let mut verify = fixture.verify("--duration 15s").await?;
    fixture.kill_leader().await?;
    let totals = totals(&mut verify, 7).await?;
    assert!(totals["lost"].as_u64() > Some(0), "{totals}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs a binary with injected bugs: chaos-tests/planted-bugs.sh verify"]
async fn stranded_message_is_a_violation() -> Result<()> {
    let fixture = Fixture::start("invisible-forever").await?;
    let totals = totals(&mut fixture.verify("--duration 10s").await?, 7).await?;
    assert!(totals["lost"].as_u64() > Some(0), "{totals}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs a binary with injected bugs: chaos-tests/planted-bugs.sh verify"]
async fn injected_reordering_is_a_violation() -> Result<()> {
    let fixture = Fixture::start("fifo-group-ignored").await?;
    let totals = totals(&mut fixture.verify("--duration 20s").await?, 7).await?;
    assert!(totals["reordered"].as_u64() > Some(0), "{totals}");
    Ok(())
}
