//! Lists and describes topic moves.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, ListMovesRequest, ListMovesResponse, MovePhase, TopicMove,
};
use raftmq_proto::rpc;

use crate::text;

/// The time for which a diagnostic command waits for the moves of one broker group.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of moves that a status lists.
const STATUS_MOVES_MAX: usize = 20;

/// Returns a client that covers the cluster, and for which a missing broker group does not fail the
/// command. A move outlasts the failure of a leader.
pub fn tolerant_admin(admin: &Admin) -> Admin {
    admin.for_all_broker_groups().ignoring_missing()
}

/// Lists the moves and drains for a diagnostic command, with failing and running moves first. It
/// asks only the broker groups that have a leader, so that an outage does not delay the diagnosis,
/// and ignores errors.
pub async fn observe(admin: &Admin, broker_groups: &[ClusterStatusResponse]) -> ListMovesResponse {
    let admin = tolerant_admin(admin).with_timeout(OBSERVE_TIMEOUT);
    let mut requests = Vec::new();
    for broker_group in broker_groups {
        if broker_group.leader().is_some() {
            let admin = admin.for_broker_group(broker_group.broker_group.as_str());
            requests.push(async move {
                admin.call(ListMovesRequest::default(), rpc::LIST_MOVES).await.unwrap_or_default()
            });
        }
    }
    let mut all = ListMovesResponse::default();
    for part in join_all(requests).await {
        all.moves.extend(part.moves);
        all.move_count = all.move_count.max(part.move_count);
        all.draining_broker_groups.extend(part.draining_broker_groups);
    }
    // Only the source knows the progress of a move, so its entry sorts before the duplicates.
    all.moves.sort_by_key(|listed| (listed.error.is_empty(), listed.phase.is_none()));
    let mut seen = BTreeSet::new();
    all.moves.retain(|listed| seen.insert((listed.topic.clone(), listed.source.clone())));
    all.move_count = all.move_count.max(all.moves.len() as u64);
    all.draining_broker_groups.sort_unstable();
    all.draining_broker_groups.dedup();
    all
}

/// Returns one line for each drain, and for each of the first moves.
pub fn status_lines(listed: &ListMovesResponse) -> Vec<String> {
    let draining = listed.draining_broker_groups.iter();
    let mut lines: Vec<_> =
        draining.map(|name| format!("broker group {name} is draining")).collect();
    lines.extend(listed.moves.iter().take(STATUS_MOVES_MAX).map(progress_text));
    lines.extend(omitted_text(listed.move_count, STATUS_MOVES_MAX));
    lines
}

/// Describes an unfinished move on one line.
pub fn progress_text(unfinished: &TopicMove) -> String {
    let TopicMove { topic, source, target, error, .. } = unfinished;
    let state = if unfinished.phase() != MovePhase::Copying {
        "switching over".to_owned()
    } else if unfinished.is_cancelled {
        "cancelling".to_owned()
    } else if unfinished.phase.is_none() {
        "waiting".to_owned()
    } else {
        let copied = text::bytes(unfinished.copied_bytes);
        format!("copied {copied} of {}", text::bytes(unfinished.bytes))
    };
    let retry = if error.is_empty() { "" } else { "; retrying after an error: " };
    format!("topic {topic} is moving from {source} to {target}: {state}{retry}{error}")
}

/// Counts the moves that a list of `shown` moves omits, if it omits any.
pub fn omitted_text(move_count: u64, shown: usize) -> Option<String> {
    let omitted = move_count.saturating_sub(shown as u64);
    (omitted > 0).then(|| format!("and {}", text::plural(omitted, "more move")))
}

/// Returns one line for each effect of `moves` that applications can notice.
pub fn warnings(moves: &[TopicMove]) -> Vec<String> {
    let mut lines = Vec::new();
    let reordering = moves.iter().filter(|planned| planned.may_reorder);
    let topics: BTreeSet<_> = reordering.map(|planned| planned.topic.as_str()).collect();
    if !topics.is_empty() {
        lines.push(format!(
            "warning: the list of queues changes, which can reorder messages that a queue selector \
             or a message group outside a FIFO topic keeps in order, in these topics: {}",
            Vec::from_iter(topics).join(", ")
        ));
    }
    let pulled = moves.iter().filter(|planned| !planned.pulling_groups.is_empty());
    let pulled: BTreeSet<_> =
        pulled.map(|planned| (&planned.topic, &planned.pulling_groups)).collect();
    lines.extend(pulled.into_iter().map(|(topic, groups)| {
        format!(
            "warning: a pull consumer that keeps its first list of queues, as Flink's source does, \
             gets no message from the new queues of topic {topic} until you restart it; check these \
             consumer groups: {}",
            groups.join(", ")
        )
    }));
    if moves.iter().any(|planned| !planned.source.is_empty()) {
        let note = "note: broadcasting remoting consumers have no offsets for moved queues; for 24 \
                    hours, they start at the oldest message and receive duplicates, and later they \
                    can skip their backlog";
        lines.push(note.to_owned());
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_includes_the_error() {
        let failing = TopicMove { error: "the disk is full".to_owned(), ..TopicMove::default() };
        assert!(progress_text(&failing).ends_with("after an error: the disk is full"));
    }
}
