//! The amnesia fault, which checks that a broker that has lost its disk does not help to elect a
//! leader that lacks committed entries.

use std::time::Duration;

use anyhow::ensure;
use raftmq_test_cluster::must;
use serde_json::json;

use super::process::Target;
use super::{Effect, Testbed};
use crate::disk::corruption;

/// The time during which two of the three brokers accept writes that the third one misses.
const LAG_DURATION: Duration = Duration::from_secs(2);
/// The time for the wiped broker to start before the leader is killed, so that it is running during
/// the election.
const STARTUP_DELAY: Duration = Duration::from_secs(1);

/// Lets one follower fall behind, wipes the disk of the other, and kills the leader for `duration`.
/// The two followers form a majority, but neither may become leader, because the wiped one has
/// forgotten the entries that it acknowledged and the other never received them.
pub(super) async fn amnesia(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let size = testbed.cluster.size();
    ensure!(size == 3, "the amnesia fault requires 3 brokers, not {size}");
    let leader = testbed.cluster.wait_for_leader().await?;
    let behind = Target::Follower.choose(testbed).await?[0];
    let wiped = 3 - leader - behind;
    let names = testbed.cluster.names();
    testbed.record_start_with(names.clone(), json!({ "emptied": [names[wiped]] }));

    let index = testbed.cluster.broker_status(leader).await?.commit_index;
    testbed.cluster.kill(behind)?;
    tokio::time::sleep(LAG_DURATION).await;
    let newest = testbed.cluster.broker_status(leader).await?;

    testbed.cluster.kill(wiped)?;
    corruption::wipe(testbed.cluster.data_directory(wiped))?;
    testbed.cluster.restart(wiped)?;
    tokio::time::sleep(STARTUP_DELAY).await;

    testbed.cluster.kill(leader)?;
    testbed.cluster.restart(behind)?;
    tokio::time::sleep(duration).await;

    let statuses = testbed.cluster.status().await.unwrap_or_default();
    let illegal_leader =
        statuses.iter().find(|status| status.is_leader() && status.term > newest.term);
    let illegal_leader = illegal_leader.map_or(0, |status| status.node_id);
    must!(
        illegal_leader == 0,
        "broker-{illegal_leader} leads without entries that only {} has",
        names[leader]
    );
    testbed.cluster.restart(leader)?;
    testbed.cluster.wait_for_all_caught_up().await?;
    let entries = newest.commit_index.saturating_sub(index);
    let evidence = format!(
        "{} was {entries} entries behind and {} was wiped: no leader was elected until {} \
         restarted",
        names[behind], names[wiped], names[leader]
    );
    Ok(Effect { observed: entries > 0, evidence })
}
