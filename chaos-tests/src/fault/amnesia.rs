//! The amnesia fault: the only scenario in which a node that lost its disk could decide an
//! election.

use std::time::Duration;

use anyhow::ensure;
use serde_json::json;

use super::process::Target;
use super::{Effect, Field};
use crate::disk::damage;
use crate::must;

/// The time during which two of the three brokers accept writes that the third one misses.
const AHEAD: Duration = Duration::from_secs(2);
/// The time allowed for the wiped broker to start, so that an incorrect vote would be observed.
const SETTLE: Duration = Duration::from_secs(1);

/// Lets one of three brokers fall behind, wipes the second, and kills the leader, which then has
/// the only complete log. The other two form a majority, but neither may become leader until the
/// old leader restarts.
pub(super) async fn amnesia(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let size = field.cluster.size();
    ensure!(size == 3, "the amnesia fault requires 3 brokers, not {size}");
    let leader = field.cluster.leader().await?;
    let behind = Target::Follower.choose(field).await?[0];
    let emptied = 3 - leader - behind;
    let names = field.cluster.names();
    field.begins_at(names.clone(), json!({ "emptied": [names[emptied]] }));

    let index = field.cluster.status_of(leader).await?.commit_index;
    field.cluster.kill(behind)?;
    tokio::time::sleep(AHEAD).await;
    let newest = field.cluster.status_of(leader).await?;

    field.cluster.kill(emptied)?;
    damage::empty(field.cluster.data_directory(emptied))?;
    field.cluster.restart(emptied)?;
    tokio::time::sleep(SETTLE).await;

    field.cluster.kill(leader)?;
    field.cluster.restart(behind)?;
    tokio::time::sleep(hold).await;

    let statuses = field.cluster.status().await.unwrap_or_default();
    let usurper = statuses.iter().find(|it| it.role == "leader" && it.term > newest.term);
    let usurper = usurper.map_or(0, |it| it.node_id);
    must!(usurper == 0, "broker-{usurper} leads without entries that only {} has", names[leader]);
    field.cluster.restart(leader)?;
    field.cluster.all_caught_up().await?;
    let entries = newest.commit_index.saturating_sub(index);
    let evidence = format!(
        "{} was {entries} entries behind and {} was wiped: no leader was elected until {} \
         restarted",
        names[behind], names[emptied], names[leader]
    );
    Ok(Effect { is_seen: entries > 0, evidence })
}
