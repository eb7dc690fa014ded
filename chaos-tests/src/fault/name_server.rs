//! Name server faults: kills and pauses.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{Effect, Testbed};
use crate::eventually;

/// The timeout for a resumed name server to learn the new leader, which sends a heartbeat every 2
/// s.
const ROUTE_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn names(testbed: &Testbed) -> Vec<String> {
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

/// Returns the highest term among the routes of each name server.
async fn terms(testbed: &Testbed) -> anyhow::Result<Vec<u64>> {
    let routes = testbed.cluster.routes().await?;
    let newest = |server_routes: &Vec<raftmq_proto::raftmq::GroupRoute>| {
        server_routes.iter().map(|route| route.term).max()
    };
    Ok(routes.iter().map(|server_routes| newest(server_routes).unwrap_or(0)).collect())
}

/// Pauses all name servers during a leader change. Afterwards the route with the highest term must
/// win, and clients that fetched a stale route must recover.
pub(super) async fn stale(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let (leader, servers) = (testbed.cluster.wait_for_leader().await?, names(testbed));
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
    // Any first response is acceptable, because routes also expire during the pause.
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
