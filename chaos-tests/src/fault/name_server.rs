//! Name server faults: kills and pauses.

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_test_cluster::eventually;
use serde_json::json;

use super::{Effect, Testbed};

/// The timeout for a resumed name server to learn the new leader, which registers its route every 2
/// seconds.
const ROUTE_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

fn names(testbed: &Testbed) -> Vec<String> {
    (1..=testbed.cluster.name_server_count()).map(|number| format!("namesrv-{number}")).collect()
}

pub(super) async fn kill(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let servers = names(testbed);
    let count = servers.len();
    testbed.record_start_with(servers, json!({}));
    for number in 0..count {
        testbed.cluster.kill_name_server(number)?;
    }
    tokio::time::sleep(duration).await;
    for number in 0..count {
        testbed.cluster.restart_name_server(number)?;
    }
    Ok(Effect { observed: true, evidence: format!("{count} name servers were killed") })
}

/// Returns, for each name server, the highest Raft term among its routes, or 0 if it has none.
async fn terms(testbed: &Testbed) -> anyhow::Result<Vec<u64>> {
    let routes = testbed.cluster.routes().await?;
    let newest = |server_routes: &Vec<raftmq_proto::raftmq::GroupRoute>| {
        server_routes.iter().map(|route| route.term).max()
    };
    Ok(routes.iter().map(|server_routes| newest(server_routes).unwrap_or(0)).collect())
}

/// Pauses all name servers during a leader change, so that their routes become stale. After they
/// resume, each must learn a route from the new leader's term or a later one.
pub(super) async fn stale(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    let servers = names(testbed);
    let count = servers.len();
    let killed = testbed.cluster.name(leader).to_owned();
    testbed.record_start_with(servers.into_iter().chain([killed]).collect(), json!({}));
    let old = terms(testbed).await?.into_iter().max().context("no name servers")?;
    for number in 0..count {
        testbed.cluster.signal_name_server(number, "STOP")?;
    }
    testbed.cluster.kill(leader)?;
    testbed.cluster.wait_for_leader().await?;
    testbed.cluster.restart(leader)?;
    tokio::time::sleep(duration).await;

    for number in 0..count {
        testbed.cluster.signal_name_server(number, "CONT")?;
    }
    // These terms are only reported, not checked: a name server that has just resumed may have the
    // old route, the new one, or none if the old one has expired.
    let first = terms(testbed).await?;
    testbed.cluster.wait_for_leader().await?;
    let term = testbed.cluster.term().await?;
    eventually("name servers to learn the new leader", ROUTE_UPDATE_TIMEOUT, async || {
        let terms = terms(testbed).await?;
        ensure!(
            terms.iter().all(|known| *known >= term),
            "route terms are {terms:?}, expected {term}"
        );
        Ok(())
    })
    .await?;
    let evidence =
        format!("name servers paused in term {old}, reported {first:?} on resuming, then {term}");
    Ok(Effect { observed: term > old, evidence })
}
