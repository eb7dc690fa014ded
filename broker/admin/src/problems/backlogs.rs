//! Finds the consumer groups that keep disk space, and the filters whose messages become dead letters.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_core::config::duration_text;
use raftmq_core::node::Node;
use raftmq_diagnostics::problem::{self, SUBJECTS_MAX};
use raftmq_proto::ids::{GroupTopic, QueueId};
use raftmq_proto::names::{self, command_line, shell_option};
use raftmq_proto::raftmq::{Problem, ProblemKind};
use raftmq_state::Topic;

/// The maximum number of backlogs, and of filters, that the problem of one consumer group describes.
const DESCRIBED_MAX: usize = 5;
/// The maximum number of consumer groups that the last problem names.
const NAMED_MAX: usize = 500;
/// The number of characters to which a filter is shortened.
const FILTER_CHARS_MAX: usize = 100;

/// Messages that have outlived the cluster's retention for one consumer group.
struct Backlog {
    group: String,
    /// The messages, such as `unconsumed messages of topic orders`.
    content: String,
    age_ms: u64,
    /// The command that releases them.
    command: String,
}

/// Reports each consumer group that keeps messages beyond the cluster's retention. Blocks on the state store.
pub(super) fn old_backlogs(node: &Node) -> Vec<Problem> {
    let settings = node.settings();
    let retention_ms = settings.retention_ms();
    if retention_ms == 0 {
        return Vec::new();
    }
    let kept = node.state.filter_map_topics(|topic| {
        let own = topic.record.settings();
        (own.keeps_unconsumed(&settings) && !own.compacted() && topic.queued_bytes > 0)
            .then(|| (topic.id(), topic.is_dead_letter_topic().then(|| topic.clone())))
    });
    let mut by_group = BTreeMap::<String, Vec<Backlog>>::new();
    for (topic_id, dead_letters) in kept {
        let mut subscriptions = node.subscriptions(None, Some(topic_id));
        subscriptions.extend(node.state.read().dormant_subscriptions(topic_id));
        let backlogs = match dead_letters {
            Some(topic) => Vec::from_iter(of_dead_letters(node, &topic)),
            None => {
                subscriptions.into_iter().filter_map(|ids| of_subscription(node, ids)).collect()
            }
        };
        for backlog in backlogs.into_iter().filter(|backlog| backlog.age_ms > retention_ms) {
            let known = by_group.entry(backlog.group.clone()).or_default();
            // One command releases all dormant clients of a topic.
            match known.last_mut().filter(|last| last.command == backlog.command) {
                Some(last) => last.age_ms = last.age_ms.max(backlog.age_ms),
                None => known.push(backlog),
            }
        }
    }
    let mut groups = by_group.into_iter();
    let first = groups.by_ref().take(SUBJECTS_MAX);
    let mut problems: Vec<_> = first.map(|(group, backlogs)| describe(&group, &backlogs)).collect();
    let count = groups.len();
    if let Some(last) = problems.last_mut().filter(|_| count > 0) {
        let others: Vec<_> = groups.take(NAMED_MAX).map(|(group, _)| group).collect();
        last.summary +=
            &format!(". So do further consumer groups ({count}): {}", others.join(", "));
    }
    problems
}

fn of_subscription(node: &Node, ids: GroupTopic) -> Option<Backlog> {
    if !node.state.read().holds_messages(ids) {
        return None;
    }
    let found = node.progress(ids)?.subscription;
    let topic = shell_option("--topic", &found.topic);
    let is_dormant = node.state.read().is_dormant(ids.group);
    let command = if !found.client_id.is_empty() && !is_dormant {
        command_line("client disconnect", &found.client_id, "")
    } else if found.is_retry || names::is_derived_group(&found.group) {
        command_line("group reset-offset", &found.group, &format!("{topic} --to latest"))
    } else {
        command_line("subscription delete", &found.group, &topic)
    };
    let readers = if is_dormant { " that dormant clients have missed" } else { "" };
    let content = format!("unconsumed messages of topic {}{readers}", found.topic);
    Some(Backlog { group: found.group, content, age_ms: found.lag_ms, command })
}

fn of_dead_letters(node: &Node, topic: &Topic) -> Option<Backlog> {
    let queue = topic.queue(QueueId(0))?;
    let store = node.raft.store();
    let (_, oldest) =
        raftmq_state::first_index_entry(store, topic.id(), QueueId(0), queue.min, queue.max)?;
    let group = topic.record.dead_letters_of.clone();
    Some(Backlog {
        content: "dead letters".to_owned(),
        age_ms: node.age_ms(oldest.stored_at, node.log_time()),
        command: command_line("dlq purge", &group, ""),
        group,
    })
}

fn describe(group: &str, backlogs: &[Backlog]) -> Problem {
    let described = backlogs.iter().take(DESCRIBED_MAX);
    let parts = described.clone().map(|backlog| {
        let age = duration_text(Duration::from_mins(backlog.age_ms.div_ceil(60_000)));
        format!("{} (up to {age} old)", backlog.content)
    });
    let summary = format!(
        "consumer group {group} keeps disk space beyond the retention for {}",
        parts.collect::<Vec<_>>().join(", ")
    );
    let commands: Vec<_> = described.map(|backlog| format!("`{}`", backlog.command)).collect();
    let remedy = format!("process the messages, or give them up with {}", commands.join(" and "));
    problem::new(ProblemKind::OldBacklog, group, summary).with_remedy(remedy)
}

/// Reports each consumer group whose running members dead-letter the messages of an absent filter.
pub(super) fn absent_filters(node: &Node) -> Vec<Problem> {
    let mut problems = node.state.flat_map_in_steps(&node.state.consumer_state_ids(), |state, ids| {
        let consumer = state.consumer_states.get(ids)?;
        if consumer.absent_filters.is_empty() || consumer.subscriptions.is_empty() {
            return None;
        }
        let group = &state.groups.get(&ids.group)?.name;
        let topic = &state.topics.get(&ids.topic)?.record.name;
        let filters = consumer.absent_filters.iter().take(DESCRIBED_MAX);
        let filters: Vec<String> =
            filters.map(|filter| filter.expression.chars().take(FILTER_CHARS_MAX).collect()).collect();
        // The debug format escapes the control characters that a client may have sent.
        let summary = format!(
            "no member of consumer group {group} uses the filters {filters:?} for topic {topic} any \
             more, so the messages that only they match become dead letters"
        );
        let remedy = format!(
            "start a member with such a filter and redrive the dead letters, or run `{}`",
            command_line("subscription forget-filters", group, &shell_option("--topic", topic))
        );
        Some(problem::new(ProblemKind::FilterAbsent, group, summary).with_remedy(remedy))
    });
    problems.dedup_by(|next, kept| next.subject == kept.subject);
    problems
}
