//! Searches the audit trail, whose events `raftmq-core` stores as messages.

use std::sync::Arc;

use prost::Message;
use raftmq_core::admission::memory::ResponsePermit;
use raftmq_core::node::Node;
use raftmq_proto::ids::QueueId;
use raftmq_proto::names::AUDIT_TOPIC;
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::transfer::read_page;
use super::{check_time_range, data_loss, validate_limit};

pub async fn search(
    node: &Node,
    request: wire::SearchAuditRequest,
    permit: Arc<ResponsePermit>,
) -> Result<wire::SearchAuditResponse, Status> {
    let wire::SearchAuditRequest {
        from_ms,
        to_ms,
        kind,
        actor,
        search,
        oldest_first,
        cursor,
        count,
    } = request;
    check_time_range(from_ms, to_ms)?;
    let count = validate_limit("count", count, 100, 1000)? as usize;
    if node.topic_id(AUDIT_TOPIC).is_err() {
        return Ok(wire::SearchAuditResponse::default());
    }
    let body_contains = if search.is_empty() { actor.clone() } else { search };
    // An event can be stored long after its time, so the scan has no upper bound.
    let scan = wire::Scan { from_ms, body_contains, oldest_first, cursor, ..Default::default() };
    let queue_id = kind.map(|kind| QueueId(kind as u32));
    let page = read_page(node, (AUDIT_TOPIC, "", queue_id), scan, count, &permit).await?;
    let mut events = Vec::new();
    for (queued, ..) in &page.matches {
        let event = wire::AuditEvent::decode(queued.message.body()).map_err(data_loss)?;
        let is_in_range = event.time_ms >= from_ms && (to_ms == 0 || event.time_ms < to_ms);
        if is_in_range && (actor.is_empty() || actor == event.user || actor == event.person) {
            events.push(event);
        }
    }
    let wire::ScanProgress { cursor, remaining_count, .. } = page.progress;
    Ok(wire::SearchAuditResponse {
        events,
        cursor,
        has_more: remaining_count > 0,
        ..Default::default()
    })
}
