//! Checks consumer groups, transactions and moves on the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_core::config::duration_text;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_diagnostics::problem;
use raftmq_env::time::Instant;
use raftmq_proto::ClientKey;
use raftmq_proto::ids::TopicId;
use raftmq_proto::names::{self, command_line};
use raftmq_proto::raftmq::{self as wire, Problem, ProblemKind};
use raftmq_proto::time::LogTime;
use raftmq_raft_store::timer::sleep_aligned;

use super::{backlogs, report};
use crate::handlers::moves;
use crate::shared_ids::{SharedClientId, shared_client_ids};

const INTERVAL: Duration = Duration::from_secs(4);
/// The pause after a scan, as a multiple of the time that it took. It limits the checks to 1% of a CPU
/// core, however many consumer groups and transactions there are.
const PAUSE_FACTOR: u32 = 100;
/// The time after which a pending transaction is reported.
const TRANSACTION_AGE_MAX_MS: u64 = 300_000;

const KINDS: [ProblemKind; 7] = [
    ProblemKind::OldBacklog,
    ProblemKind::FilterAbsent,
    ProblemKind::FilterConflict,
    ProblemKind::UnorderedConsumer,
    ProblemKind::TransactionPending,
    ProblemKind::SharedClientId,
    ProblemKind::MoveFailed,
];

/// Runs the checks whenever this node is the leader. Never returns.
pub(super) async fn run(node: &Node) {
    loop {
        let term = node.wait_for_leadership().await;
        tokio::select! {
            () = node.wait_for_leadership_loss(term) => report(node, &KINDS, &[]),
            () = check_periodically(node) => (),
        }
    }
}

async fn check_periodically(node: &Node) {
    loop {
        sleep_aligned(INTERVAL).await;
        let (mut found, duration) = node.spawn_blocking(scan).await.unwrap_or_default();
        let mut shared_ids = shared_client_ids(node, None).await;
        // Clients may report consumer groups that do not exist, which must not become label values.
        shared_ids.retain(|shared| node.state.read().group(&shared.group).is_some());
        found.extend(shared_ids.iter().map(shared_id_problem));
        let listed = moves::list(node, Default::default(), Visibility::unrestricted()).await;
        found.extend(listed.unwrap_or_default().moves.iter().filter_map(check_move));
        report(node, &KINDS, &found);
        tokio::time::sleep((duration * PAUSE_FACTOR).saturating_sub(INTERVAL)).await;
    }
}

/// Returns the problems of consumer groups and transactions, and the time that it took to find them.
fn scan(node: &Node) -> (Vec<Problem>, Duration) {
    let started_at = Instant::now();
    let mut found = raftmq_core::compat::filter_conflicts(node);
    let groups = node.state.map_groups(|group| group.name.clone());
    let configured = groups.iter().filter(|group| !names::is_derived_group(group));
    found.extend(configured.filter_map(|group| check_order(node, group)));
    found.extend(old_transactions(node));
    found.extend(backlogs::old_backlogs(node));
    found.extend(backlogs::absent_filters(node));
    (found, started_at.elapsed())
}

/// Reports a consumer group that consumes a FIFO topic without order.
fn check_order(node: &Node, group: &str) -> Option<Problem> {
    let clients = node.clients.clients_in_group(group);
    let members = clients
        .iter()
        .filter(|(_, client)| client.is_alive())
        .filter_map(|(_, client)| client.profile.groups.get(group));
    let pullers: Vec<_> =
        members.filter(|member| member.pushes && !member.receives && !member.broadcasts).collect();
    let state = node.state.read();
    let mut consumed = state.consumer_states.ids_for_group(state.group(group)?.id());
    consumed.find_map(|ids| {
        let topic = &state.topics.get(&ids.topic)?.record;
        let is_pulled = pullers.iter().any(|member| member.filters.contains_key(&topic.name));
        // A push consumer that pulls keeps the order only with an orderly listener, which locks its queues.
        let is_unordered = if is_pulled {
            state.consumer_states.get(&ids)?.locks.is_empty()
        } else {
            !state.keeps_order(ids)
        };
        if !topic.settings().is_fifo() || !is_unordered {
            return None;
        }
        let summary = format!(
            "consumer group {group} is concurrent, so it may process the FIFO topic {} out of order",
            topic.name
        );
        let problem = problem::new(ProblemKind::UnorderedConsumer, group, summary);
        if is_pulled {
            return Some(problem);
        }
        Some(problem.with_remedy(format!("run `{}`", command_line("group update", group, "--fifo auto"))))
    })
}

/// Reports each topic with transactions that are old or have expired. Blocks on the state store.
fn old_transactions(node: &Node) -> Vec<Problem> {
    let now = node.log_time();
    // The number of such transactions in each topic, and the age of the oldest.
    let mut topics = BTreeMap::<TopicId, (u64, u64)>::new();
    raftmq_state::half_messages(node.raft.store(), None, |topic_id, _, half| {
        let age_ms = node.age_ms(LogTime(half.stored_ms), now);
        if half.is_expired || age_ms > TRANSACTION_AGE_MAX_MS {
            let (count, oldest_ms) = topics.entry(topic_id).or_default();
            *count += 1;
            *oldest_ms = age_ms.max(*oldest_ms);
        }
        true
    });
    let problems = topics.into_iter().filter_map(|(topic_id, (count, oldest_ms))| {
        // A deleted topic keeps its half messages in case it is restored.
        let topic = node.state.read().topics.get(&topic_id)?.record.name.clone();
        let age = duration_text(Duration::from_mins(oldest_ms.div_ceil(60_000)));
        let summary =
            format!("a transaction of topic {topic} has been pending for {age} (overdue: {count})");
        Some(problem::new(ProblemKind::TransactionPending, topic, summary))
    });
    problems.collect()
}

fn shared_id_problem(SharedClientId { group, client_id, addresses }: &SharedClientId) -> Problem {
    let summary = format!(
        "{} processes of consumer group {group} use the client id {} ({}); they claim the same queues, \
         and only one of them gets each queue lock",
        addresses.len(),
        ClientKey::id_of(client_id),
        addresses.join(", ")
    );
    problem::new(ProblemKind::SharedClientId, group, summary)
}

/// Reports a move whose last attempt has failed.
pub(super) fn check_move(unfinished: &wire::TopicMove) -> Option<Problem> {
    let wire::TopicMove { topic, source, target, error, .. } = unfinished;
    if error.is_empty() {
        return None;
    }
    let summary = format!("the move of topic {topic} from {source} to {target} fails: {error}");
    let problem = problem::new(ProblemKind::MoveFailed, topic, summary);
    let remedy = format!(
        "{}. While the move is copying, `{}` cancels it",
        problem.remedy,
        command_line("topic move", topic, "--cancel")
    );
    Some(problem.with_remedy(remedy))
}
