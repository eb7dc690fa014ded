//! Reports what uses the disks of a broker group.

use raftmq_core::node::Node;
use raftmq_core::node::storage::{DETAILED_TOPICS_MAX, TopicUsage};
use raftmq_proto::raftmq as wire;
use tonic::Status;

const HOLDERS_MAX: usize = 10;

pub(crate) async fn describe(
    node: &Node,
    _: wire::DescribeStorageRequest,
) -> Result<wire::DescribeStorageResponse, Status> {
    let storage = super::run_blocking(node, |node| Ok(measure(node))).await?;
    Ok(wire::DescribeStorageResponse { broker_groups: vec![storage], ..Default::default() })
}

fn measure(node: &Node) -> wire::BrokerGroupStorage {
    let topics = node.measure_storage(None);
    let (log_bytes, offloaded_bytes) = node.log_bytes();
    let needed_bytes = topics.iter().map(|topic| topic.live.log_bytes()).sum();
    let outbox_bytes = node.state.read().outbox.bytes();
    let sizes = node.raft.state_sizes();
    wire::BrokerGroupStorage {
        broker_group: node.config.broker_group.clone(),
        log_bytes,
        offloaded_bytes,
        // A dead letter counts in its own topic, even if it shares its record with the original.
        live_bytes: log_bytes.min(topics.iter().map(|topic| topic.live.bytes).sum()),
        reclaimable_bytes: log_bytes.saturating_sub(needed_bytes),
        outbox_bytes,
        state_store_bytes: sizes.store_bytes,
        snapshot_bytes: sizes.snapshot_bytes,
        retention_ms: node.settings().retention_ms(),
        block_reason: node.disk_budget.send_block_reason().unwrap_or_default(),
        topic_count: topics.len() as u64,
        topics: topics.into_iter().take(DETAILED_TOPICS_MAX).map(describe_topic).collect(),
    }
}

fn describe_topic(usage: TopicUsage) -> wire::TopicStorage {
    wire::TopicStorage {
        topic: usage.record.name.clone(),
        live_bytes: usage.live.bytes,
        reclaimable_bytes: usage.stored_bytes.saturating_sub(usage.live.bytes),
        holders: usage.holders.into_iter().take(HOLDERS_MAX).collect(),
    }
}
