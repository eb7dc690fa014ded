//! Moves a topic while leaders fail.

use std::time::Duration;

use anyhow::{Result, ensure};
use raftmq_client::Admin;
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_proto::rpc;
use raftmq_test_cluster::{eventually, must};
use serde_json::json;

use super::{Effect, Testbed};

const TIMEOUT: Duration = Duration::from_secs(180);
/// A rate at which the copy outlasts the three failovers.
const COPY_BYTES_PER_SECOND: u64 = 32 << 20;

pub(super) async fn move_topic(testbed: &mut Testbed, topic: &str, target: &str) -> Result<Effect> {
    let nodes = testbed.cluster.broker_groups().flat_map(|nodes| nodes.names()).collect();
    testbed.record_start_with(nodes, json!({ "topic": topic, "target": target }));
    let admin = Admin::new(testbed.cluster.admin_addresses());
    let request = wire::MoveTopicRequest {
        name: topic.to_owned(),
        targets: vec![target.to_owned()],
        bytes_per_second: Some(COPY_BYTES_PER_SECOND),
        execute: true,
        ..Default::default()
    };
    admin.call(request, rpc::MOVE_TOPIC).await?;
    wait_for_progress(&admin).await?;
    let count = testbed.cluster.broker_group_count();
    for index in (0..count).rev() {
        let nodes = testbed.cluster.broker_group_mut(index);
        let leader = nodes.wait_for_leader().await?;
        nodes.kill(leader)?;
        nodes.wait_for_leader().await?;
        wait_for_progress(&admin).await?;
    }
    eventually("the end of the move", TIMEOUT, async || {
        let running = current_move(&admin).await?;
        ensure!(running.is_none(), "the move is still running: {running:?}");
        Ok(())
    })
    .await?;
    let topics = admin.call(wire::ListTopicsRequest::default(), rpc::LIST_TOPICS).await?.topics;
    let has_moved =
        topics.iter().any(|listed| listed.name == topic && listed.broker_groups == [target]);
    must!(has_moved, "topic {topic} is not in broker group {target} after its move");
    Ok(Effect { observed: true, evidence: format!("{count} leaders were killed during the copy") })
}

async fn current_move(admin: &Admin) -> Result<Option<wire::TopicMove>> {
    Ok(admin.call(wire::ListMovesRequest::default(), rpc::LIST_MOVES).await?.moves.pop())
}

/// Waits until the copy advances, and fails if the move has left the copying phase.
async fn wait_for_progress(admin: &Admin) -> Result<()> {
    let mut previous_bytes = u64::MAX;
    let is_copying = eventually("progress of the copy", TIMEOUT, async || {
        let running = current_move(admin).await?;
        let Some(running) = running.filter(|running| running.phase() == MovePhase::Copying) else {
            return Ok(false);
        };
        ensure!(running.copied_bytes > 0, "the source reports no progress: {running:?}");
        let before = std::mem::replace(&mut previous_bytes, running.copied_bytes);
        ensure!(running.copied_bytes > before, "the copy has stalled: {running:?}");
        Ok(true)
    })
    .await?;
    ensure!(is_copying, "the copy ended before all leaders were replaced");
    Ok(())
}
