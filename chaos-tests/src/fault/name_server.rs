//! Name server faults: kills and pauses.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{Effect, Field};
use crate::until;

/// The timeout for a resumed name server to learn the new leader, which sends a heartbeat every 2
/// s.
const AGREE_LIMIT: Duration = Duration::from_secs(10);

pub(super) fn names(field: &Field) -> Vec<String> {
    (1..=field.cluster.name_server_count()).map(|number| format!("namesrv-{number}")).collect()
}

pub(super) async fn kill(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let servers = names(field);
    let count = servers.len();
    field.begins_at(servers, json!({}));
    for number in 0..count {
        field.cluster.kill_name_server(number)?;
    }
    tokio::time::sleep(hold).await;
    for number in 0..count {
        field.cluster.restart_name_server(number)?;
    }
    Ok(Effect { is_seen: true, evidence: format!("{count} name servers were killed") })
}

/// Returns the highest term among the routes of each name server.
async fn terms(field: &Field) -> anyhow::Result<Vec<u64>> {
    let routes = field.cluster.routes().await?;
    let newest =
        |of: &Vec<raftmq_proto::raftmq::GroupRoute>| of.iter().map(|route| route.term).max();
    Ok(routes.iter().map(|of| newest(of).unwrap_or(0)).collect())
}

/// Pauses all name servers during a leader change. Afterwards the route with the highest term must
/// win, and clients that fetched a stale route must recover.
pub(super) async fn stale(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let (leader, servers) = (field.cluster.leader().await?, names(field));
    let count = servers.len();
    let killed = field.cluster.name(leader).to_owned();
    field.begins_at(servers.into_iter().chain([killed]).collect(), json!({}));
    let old = terms(field).await?.into_iter().max().context("no name servers")?;
    for number in 0..count {
        field.cluster.signal_name_server(number, "STOP")?;
    }
    field.cluster.kill(leader)?;
    field.cluster.leader().await?;
    field.cluster.restart(leader)?;
    tokio::time::sleep(hold).await;

    for number in 0..count {
        field.cluster.signal_name_server(number, "CONT")?;
    }
    // Any first response is acceptable, because routes also expire during the pause.
    let first = terms(field).await?;
    field.cluster.leader().await?;
    let term = field.cluster.term().await?;
    until("name servers to learn the new leader", AGREE_LIMIT, async || {
        let terms = terms(field).await?;
        ensure!(terms.iter().all(|known| *known >= term), "route terms are {terms:?}, expected {term}");
        Ok(())
    })
    .await?;
    let evidence =
        format!("name servers paused in term {old}, reported {first:?} on resuming, then {term}");
    Ok(Effect { is_seen: term > old, evidence })
}
