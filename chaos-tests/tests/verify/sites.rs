//! Runs `raftmq verify` against a cluster in two sites, whose link is slow, breaks, and is lost.

use std::process::Output;

use raftmq_test_cluster::net::{Link, Proxy, preset};

use super::*;

const MAIN: [&str; 5] = ["namesrv-1", "broker-1", "broker-2", "broker-3", "broker-b-1"];
const WEST: [&str; 3] = ["namesrv-2", "broker-4", "broker-b-2"];

fn site_link() -> Vec<Link> {
    preset::partition(&[&MAIN, &WEST])
}

impl Fixture {
    /// Starts two broker groups with a standby node each, at a round trip of 30 ms.
    async fn start_sites(proxy: &Proxy) -> Result<Self> {
        let directory = paths::scratch("verify-sites")?;
        proxy.links().change(&site_link(), |quality| quality.delay_ms = 15)?;
        let place = |server: &str| {
            let site = if WEST.contains(&server) { "west" } else { "main" };
            ServerPlacement {
                environment: vec![("RAFTMQ_SITE".to_owned(), site.to_owned())],
                proxy: Some(proxy.host_proxy(server)),
                ..ServerPlacement::loopback(&directory, server)
            }
        };
        let size = ClusterSize { name_servers: 2, brokers: 4 };
        let mut cluster = Cluster::start_at(&directory, size, &[], place).await?;
        cluster.add_broker_group_at(&directory, "broker-b", 2, &[], place).await?;
        Ok(Self { cluster, directory })
    }

    fn run(&self, line: &str) -> Result<Output> {
        let mut command = paths::command()?;
        command.args(line.split(' ')).current_dir(&self.directory);
        command.args(["--output=json", "--endpoint", &self.cluster.endpoints().join(",")]);
        Ok(command.output()?)
    }

    fn json(&self, line: &str) -> Result<Value> {
        let output = self.run(line)?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Waits until `condition` holds for the standby of both broker groups.
    async fn wait_for_standby(&self, condition: impl Fn(&Value) -> bool) -> Result<()> {
        eventually("the status of the standby", TIMEOUT, async || {
            let status = self.json("site status")?;
            let rows = status["sites"].as_array().into_iter().flatten();
            ensure!(
                rows.filter(|row| row["role"] == "standby" && condition(row)).count() == 2,
                "{status}"
            );
            Ok(())
        })
        .await
    }
}

fn is_close(row: &Value) -> bool {
    row["is_down"] == false && row["lag_ms"].as_u64().is_some_and(|lag_ms| lag_ms < 500)
}

/// Waits until `verify` has reported its progress twice more.
async fn wait_for_progress(verify: &Process) -> Result<()> {
    for _ in 0..2 {
        let before = verify.log_tail();
        eventually("progress", TIMEOUT, async || {
            ensure!(verify.log_tail() != before);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn cluster_is_switched_there_and_back_and_then_promoted() -> Result<()> {
    let proxy = Proxy::start(&[&MAIN[..], &WEST].concat(), 1)?;
    let mut fixture = Fixture::start_sites(&proxy).await?;
    let mut verifiers = [
        fixture.verify_as("grpc", "--duration 10m --rate 20").await?,
        fixture.verify_as("remoting", "--remoting --duration 10m --rate 20").await?,
    ];
    proxy.links().cut(&site_link())?;
    fixture.wait_for_standby(|row| row["is_down"] == true).await?;
    assert!(!fixture.run("site switch west")?.status.success());
    proxy.links().restore(&site_link())?;
    for site in ["west", "main"] {
        fixture.wait_for_standby(is_close).await?;
        fixture.json(&format!("site switch {site}"))?;
        wait_for_progress(&verifiers[0]).await?;
    }
    verifiers.iter().try_for_each(|verify| verify.signal("INT"))?;
    for verify in &mut verifiers {
        let totals = totals(verify, 0).await?;
        assert_eq!(totals["lost"], 0, "{totals}");
    }

    fixture.json("topic create orders --queues 1 --broker-groups broker-a")?;
    fixture.json("message send orders shipped")?;
    for broker_group in fixture.cluster.broker_groups() {
        broker_group.wait_for_convergence().await?;
    }
    fixture.cluster.kill_name_server(0)?;
    fixture.cluster.kill_several(&[0, 1, 2])?;
    fixture.cluster.broker_group_mut(1).kill(0)?;
    proxy.links().cut(&site_link())?;
    fixture.json("site promote west --execute")?;
    fixture.json("message send orders new")?;
    let peeked = fixture.json("message peek orders")?;
    assert_eq!(peeked["messages"].as_array().map(Vec::len), Some(2), "{peeked}");
    let totals = totals(&mut fixture.verify("--duration 5s --rate 20").await?, 0).await?;
    assert_eq!(totals["lost"], 0, "{totals}");
    Ok(())
}
