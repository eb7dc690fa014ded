//! Drains a broker group, and removes a drained or lost one from the cluster.
//!
//! A drain marks the broker group in the catalog, and plans a move for each of its topics. Both
//! continue without further requests, as does the transfer of the dead letters, retries and traces
//! that follows. A repeated request plans the moves of the topics that are still left.

use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::balance::{Cluster, LISTED_MAX};
use super::{moves, run_blocking};

pub async fn drain(
    node: &Node,
    request: wire::DrainBrokerGroupRequest,
) -> Result<wire::DrainBrokerGroupResponse, Status> {
    if !request.forget.is_empty() {
        if request.cancel {
            return Err(Status::invalid_argument("forget cannot be combined with cancel"));
        }
        return forget(node, request.forget, request.execute).await;
    }
    let member_id = node.state.read().catalog.local_member_id;
    let mut plan = wire::MovePlan::default();
    if request.cancel {
        cancel(node, member_id).await?;
    } else if let Some(quarantine) = raftmq_catalog::describe_quarantine(node) {
        return Err(Status::failed_precondition(format!(
            "the drain would lose messages, so cancel it if it has begun: {quarantine}"
        )));
    } else if needs_plan(node, member_id, request.has_begun)? {
        plan = start(node, member_id, &request).await?;
    }
    let topic_count = node.state.read().catalog.topic_count(member_id) as u64;
    let local_bytes = run_blocking(node, |node| Ok(raftmq_catalog::local_bytes(node))).await?;
    Ok(wire::DrainBrokerGroupResponse {
        plan: Some(plan),
        topic_count,
        local_bytes,
        is_empty: topic_count == 0 && local_bytes == 0,
        forwarded_count: node.forwarded_count(),
        ..Default::default()
    })
}

/// Returns whether a request must plan moves. A poll does so only when the earlier ones have ended.
fn needs_plan(node: &Node, member_id: u64, has_begun: bool) -> Result<bool, Status> {
    let state = node.state.read();
    let catalog = &state.catalog;
    if has_begun && !catalog.is_draining() {
        return Err(Status::aborted(
            "the drain of this broker group was cancelled with `--cancel`",
        ));
    }
    let is_idle = catalog.moving_from(member_id, "").next().is_none();
    Ok(!has_begun || is_idle && !catalog.is_vacated())
}

async fn start(
    node: &Node,
    member_id: u64,
    request: &wire::DrainBrokerGroupRequest,
) -> Result<wire::MovePlan, Status> {
    let mut cluster = Cluster::measure(node, None).await?;
    let Some(successor) = cluster.targets().into_iter().find(|target| *target != member_id) else {
        let text = "no other broker group is running that could take the data; add or start one, \
                    or cancel the drain of another broker group with `--cancel`";
        return Err(if request.has_begun {
            Status::unavailable(text)
        } else {
            Status::failed_precondition(text)
        });
    };
    let cluster = run_blocking(node, move |_| {
        cluster.plan_drain(member_id);
        Ok(cluster)
    })
    .await?;
    cluster.check_capacity()?;
    if request.execute {
        let catalog = node.catalog();
        if catalog.owner_member_id == member_id {
            raftmq_catalog::transfer(node, catalog.names(&[successor]).concat()).await?;
            raftmq_catalog::publish(node).await;
            raftmq_catalog::sync(node).await?;
        }
        if !request.has_begun {
            raftmq_catalog::set_draining(node, true).await?;
        }
        moves::start(node, &cluster, request.bytes_per_second).await?;
        raftmq_catalog::publish(node).await;
    }
    Ok(cluster.to_plan(request.execute))
}

async fn cancel(node: &Node, member_id: u64) -> Result<(), Status> {
    if !node.state.read().catalog.is_draining() {
        return Ok(());
    }
    raftmq_catalog::set_draining(node, false).await?;
    let is_own = |planned: &wire::PlannedMove| planned.source_member_id == member_id;
    let mut topics = raftmq_catalog::topics(node).await?;
    topics.retain(|entry| entry.moves().iter().any(is_own));
    moves::change_topics(
        node,
        topics.iter().map(|entry| entry.name.as_str()).collect(),
        &|entry| {
            moves::cancel(entry, is_own);
            Ok(())
        },
    )
    .await?;
    raftmq_catalog::publish(node).await;
    Ok(())
}

/// Removes the broker group `name`, which must be empty or down, from the cluster.
async fn forget(
    node: &Node,
    name: String,
    execute: bool,
) -> Result<wire::DrainBrokerGroupResponse, Status> {
    let member_id = moves::member_id(&node.catalog(), &name)?;
    if raftmq_catalog::is_drained(node, member_id).await == Some(false) {
        return Err(Status::failed_precondition(format!(
            "broker group {name} is running; drain it with `raftmq cluster drain-broker-group {name}`"
        )));
    }
    let mut topics = raftmq_catalog::topics(node).await?;
    topics.retain(|entry| entry.may_be_in(member_id));
    let lost_topics: Vec<_> =
        topics.iter().take(LISTED_MAX).map(|entry| entry.name.clone()).collect();
    if !execute {
        return Ok(wire::DrainBrokerGroupResponse { lost_topics, ..Default::default() });
    }
    raftmq_catalog::forget(node, name).await?;
    let missing = raftmq_catalog::publish(node).await.broker_groups.into_iter();
    let missing = missing.map(|name| wire::MissingBrokerGroup {
        name,
        reason: raftmq_proto::route::PENDING_REASON.to_owned(),
    });
    Ok(wire::DrainBrokerGroupResponse {
        lost_topics,
        missing_broker_groups: missing.collect(),
        ..Default::default()
    })
}
