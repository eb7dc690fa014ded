//! Lists lite topics page by page, and resolves the queues that an admin request refers to. A lite
//! topic is a named queue within a topic of type LITE.

use raftmq_proto::ClientKey;
use raftmq_proto::ids::QueueId;
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::{find_topic, validate_limit};
use raftmq_core::node::Node;
use raftmq_core::node::progress::queue_row;
use raftmq_state::{LiteTopic, Queue, State, Topic};

const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1000;
/// The maximum number of subscribers listed for each consumer group and lite topic.
const CLIENTS_MAX: usize = 10;

pub async fn list(
    node: &Node,
    request: wire::ListLiteTopicsRequest,
) -> Result<wire::ListLiteTopicsResponse, Status> {
    let count = validate_limit("count", request.count, PAGE_DEFAULT, PAGE_MAX)? as usize;
    let mut lite_topics = Vec::new();
    let mut next_name = request.from_name.clone();
    loop {
        let state = node.state.read();
        let topic = find_topic(&state, &request.topic)?;
        if !topic.is_lite() {
            let text = format!("topic {} is not of type LITE", request.topic);
            return Err(Status::failed_precondition(text));
        }
        let mut found = topic.lite.iter_from_name(&next_name);
        let rest = found.by_ref().take(count - lite_topics.len());
        let is_done =
            state.step(rest, |(id, lite)| lite_topics.push(describe(&state, topic, id, lite)));
        next_name = found.next().map_or_else(String::new, |(_, next)| next.name.to_string());
        if is_done || next_name.is_empty() {
            let total_count = topic.lite.len() as u64;
            return Ok(wire::ListLiteTopicsResponse {
                lite_topics,
                next_name,
                total_count,
                ..Default::default()
            });
        }
    }
}

/// Returns the queues that a request selects: the queue of `lite_topic` for a LITE topic, and all
/// queues otherwise. `queue_id` narrows the result to one queue.
pub(super) fn select_queues(
    topic: &Topic,
    lite_topic: &str,
    queue_id: Option<QueueId>,
) -> Result<Vec<(QueueId, Queue)>, Status> {
    let name = &topic.record.name;
    let mut queues: Vec<(QueueId, Queue)> = match (topic.is_lite(), lite_topic) {
        (false, "") => Ok(QueueId::all().zip(topic.queues.iter().copied()).collect()),
        (false, _) => Err(Status::failed_precondition(format!("topic {name} is not of type LITE"))),
        (true, "") => Err(Status::invalid_argument(format!(
            "topic {name} is of type LITE; specify a lite topic with --lite-topic NAME"
        ))),
        (true, lite_topic) => {
            let found = topic.lite.id(lite_topic).and_then(|id| Some((id, *topic.queue(id)?)));
            found.map(|queue| vec![queue]).ok_or_else(|| {
                Status::not_found(format!(
                    "topic {name} has no lite topic {lite_topic}; list its lite topics with: {}",
                    command_line("lite-topic list", name, "")
                ))
            })
        }
    }?;
    if let Some(queue_id) = queue_id {
        queues.retain(|(found, _)| *found == queue_id);
        if queues.is_empty() {
            let last = topic.queues.len().saturating_sub(1);
            let text = format!("topic {name} has no queue {queue_id}; its queues are 0 to {last}");
            return Err(Status::not_found(text));
        }
    }
    Ok(queues)
}

fn describe(state: &State, topic: &Topic, queue_id: QueueId, lite: &LiteTopic) -> wire::LiteTopic {
    let consumer_states = state.consumer_states.for_topic(topic.id());
    let groups = consumer_states.filter_map(|(ids, consumer_state)| {
        let cursor = consumer_state.cursor(queue_id)?;
        let subscribers = consumer_state.lite.subscribers(queue_id);
        let row = queue_row(queue_id, lite.queue, cursor);
        Some(wire::LiteTopicGroup {
            group: state.groups.get(&ids.group)?.name.clone(),
            next_offset: row.next_offset,
            commit_offset: row.commit_offset,
            inflight_count: row.inflight_count,
            lag_count: wire::ConsumerLag::from(&row).lag_count,
            subscriber_count: consumer_state.lite.subscriber_count(queue_id) as u64,
            client_ids: subscribers
                .take(CLIENTS_MAX)
                .map(|key| {
                    if **key == *raftmq_state::WILDCARD_SUBSCRIBER {
                        "*"
                    } else {
                        ClientKey::id_of(key)
                    }
                })
                .map(str::to_owned)
                .collect(),
        })
    });
    wire::LiteTopic {
        name: lite.name.to_string(),
        queue_id: queue_id.get(),
        min_offset: lite.queue.min.get(),
        max_offset: lite.queue.max.get(),
        touched_ms: state.clock.to_wall(lite.touched_at).get(),
        groups: groups.collect(),
        ..Default::default()
    }
}
