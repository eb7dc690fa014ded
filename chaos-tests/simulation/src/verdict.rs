//! Ends a run: reads every replica, and passes the history to the checkers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftmq_broker::simulation::StoredMessage;
use raftmq_env::trace;
use raftmq_history::check::{self, Checker, Expectations, Verdict};
use raftmq_history::{Action, Deletion, Phase};
use raftmq_proto::names::{DEAD_LETTER_PREFIX, dead_letter_topic};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::Cluster;
use crate::group::invariants::Trimmed;
use crate::group::nodes::BrokerGroup;
use crate::history::{Events, History, Retention};
use crate::load::client::value_of;
use crate::load::send_backs;
use crate::load::topics::SUBSCRIBED;
use crate::plan::{Fault, Plan};
use crate::wait::eventually;

/// The time for the consumers and the replicas to catch up after all faults are healed.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(240);
/// The time for reading all messages of a node.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// The messages of one node.
struct Replica<'a> {
    group: &'a BrokerGroup,
    node_id: u64,
    messages: Vec<StoredMessage>,
}

/// Checks the run. A message that is missing or unreadable may still arrive until the timeout.
pub async fn check(cluster: &Cluster) {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    let mut pause = Duration::from_secs(10);
    while let Err(error) = try_check(cluster, deadline).await {
        if Instant::now() >= deadline {
            return trace::violation(format_args!("{error:#}"));
        }
        trace::record(format_args!("not converged yet: {error:#}"));
        sleep(pause).await;
        pause = pause * 3 / 2;
    }
}

/// Reports definite violations, and fails for those that more time may resolve.
async fn try_check(cluster: &Cluster, deadline: Instant) -> anyhow::Result<()> {
    let mut replicas = Vec::new();
    for group in &cluster.groups {
        let has_timers = || group.nodes().iter().any(|(_, broker)| broker.has_timers());
        let is_settled = || group.leader().is_some() && group.has_converged() && !has_timers();
        if !eventually((deadline - Instant::now()).max(Duration::from_secs(10)), is_settled).await {
            let progress = group.nodes().into_iter().map(|(_, broker)| {
                let status = broker.raft().status();
                (status.role(), status.membership(), status.applied_index, status.last_log_index)
            });
            bail!(
                "{} did not converge (timers: {}): {:?}",
                group.name,
                has_timers(),
                progress.collect::<Vec<_>>()
            );
        }
        group.checks.check_logs_match(group.ids());
        replicas.extend(read_replicas(group).await?);
    }
    let events = complete_history(cluster, &replicas);
    let mut result = Ok(());
    for finding in check::all(&events.0, &expectations(&cluster.plan)) {
        let text = finding.violations.first().map_or(&finding.note, |violation| &violation.text);
        if finding.checker == Checker::Lost.as_str() && finding.verdict != Verdict::Pass {
            result = Err(anyhow::anyhow!("lost: {text}"));
        } else if finding.verdict == Verdict::Fail {
            trace::violation(format_args!("{}: {text}", finding.checker));
        }
    }
    result
}

fn expectations(plan: &Plan) -> Expectations {
    let mut expect = Expectations {
        required: [Checker::Lost].into(),
        records_faults: false,
        transactions_expire: false,
        benchmark: false,
        ..Expectations::default()
    };
    if plan.faults.contains(&Fault::Clock) {
        // Two clocks differ by at most 4 s.
        expect.clock_slack_ms += 4000;
    }
    expect
}

async fn read_replicas(group: &BrokerGroup) -> anyhow::Result<Vec<Replica<'_>>> {
    let mut replicas: Vec<Replica<'_>> = Vec::new();
    let mut positions_by_hash = BTreeMap::new();
    for node_id in group.ids() {
        let (process, broker) = group.node(node_id).context("a node is down")?;
        let raft = broker.raft();
        let hash = raft.applied().state_hash;
        let messages = timeout(READ_TIMEOUT, process.run(async move { broker.contents() })).await;
        let messages =
            messages.with_context(|| format!("failed to read the messages of {process:?}"))?;
        // The node may still be fetching lost data from a peer.
        let unreadable = messages.iter().find(|message| message.body.is_err());
        ensure!(unreadable.is_none(), "{process:?} cannot read {unreadable:?}");
        // Retention keeps deleting messages, so only nodes with the same state are comparable.
        if hash == raft.applied().state_hash
            && let Some(position) = positions_by_hash.insert(hash, replicas.len())
            && replicas[position].messages != messages
        {
            trace::violation(format_args!(
                "{process:?} has the state hash of a peer, but other messages"
            ));
        }
        replicas.push(Replica { group, node_id, messages });
    }
    Ok(replicas)
}

/// Returns the history so far, followed by the final read and the permitted deletions.
fn complete_history(cluster: &Cluster, replicas: &[Replica<'_>]) -> Events {
    let history = cluster.history.lock();
    let mut events = history.events.clone();
    events.observe(Action::Mark { what: "drained".to_owned() });
    // The queues of a spread topic get distinct IDs in the history.
    let mut queue_ids = BTreeMap::new();
    for Replica { group, node_id, messages } in replicas {
        let node = format!("host {}", group.host(*node_id));
        events.push(
            0,
            Phase::Info,
            Action::Replica { broker_group: group.name.clone() },
            Some(node.clone()),
        );
        let mut keys = BTreeSet::new();
        for message in messages {
            let sent = history.messages.get(&message.message_id);
            let (label, is_spread) = match history.topics.get(&message.topic) {
                // A late send to a deleted topic may have reached its successor.
                Some(topic)
                    if topic.is_temporary
                        && sent.is_some_and(|sent| {
                            !sent.is_acknowledged && sent.topic.label != topic.label
                        }) =>
                {
                    continue;
                }
                Some(topic) => (&topic.label, topic.is_spread),
                None if message.topic == dead_letter_topic(send_backs::GROUP) => continue,
                None if message.topic.starts_with(DEAD_LETTER_PREFIX) => (&message.topic, true),
                None => continue,
            };
            let mut queue_id = message.queue_id.0;
            if is_spread {
                let next = queue_ids.len() as u32;
                queue_id = *queue_ids.entry((group.index, queue_id)).or_insert(next);
            }
            if let Some(key) = sent.and_then(|sent| sent.key.as_ref())
                && !keys.insert(key)
            {
                trace::violation(format_args!("{node} has two messages with key {key}"));
            }
            let stored = Action::Stored {
                topic: label.clone(),
                queue_id,
                offset: message.offset.get(),
                value: value_of(message.body.as_deref().unwrap_or_default()),
                message_id: message.message_id.clone(),
            };
            events.push(0, Phase::Info, stored, Some(node.clone()));
        }
    }
    record_deletions(cluster, &history, replicas, &mut events);
    events.observe(Action::Mark { what: "end".to_owned() });
    events
}

/// Records the messages that the committed logs allow the brokers to delete.
fn record_deletions(
    cluster: &Cluster,
    history: &History,
    replicas: &[Replica<'_>],
    events: &mut Events,
) {
    let held: BTreeMap<&String, u64> = replicas
        .iter()
        .flat_map(|replica| &replica.messages)
        .map(|message| (&message.message_id, message.offset.get()))
        .collect();
    // For each key of the compacted topic, the highest offset of a message that is present or lost.
    let mut newest = BTreeMap::new();
    for (id, sent) in history.messages.iter().filter(|(_, sent)| sent.key.is_some()) {
        // A lost message that was never acknowledged may have had any offset.
        let lost_offset = sent.is_lost.then(|| sent.offset.unwrap_or(u64::MAX));
        let highest: &mut Option<u64> = newest.entry(&sent.key).or_default();
        *highest = held.get(id).copied().or(lost_offset).max(*highest);
    }
    let trims: Vec<_> =
        cluster.groups.iter().map(|group| (&group.checks, group.checks.trimmed())).collect();
    for (id, sent) in &history.messages {
        let is_before = |end: fn(&Trimmed) -> u64| {
            trims.iter().any(|(checks, trimmed)| {
                checks.stored_at(id).is_some_and(|index| index < end(trimmed))
            })
        };
        let is_trimmed = is_before(|trimmed| trimmed.consumed_before);
        let is_awaited = cluster.plan.keeps_backlogs() && SUBSCRIBED.contains(&&*sent.topic.label);
        let is_expired = !is_awaited && is_before(|trimmed| trimmed.unconsumed_before);
        let is_replaced = || {
            !held.contains_key(id)
                && newest.get(&sent.key).is_some_and(|newest| *newest > sent.offset)
        };
        let reason = match sent.topic.retention {
            _ if sent.is_lost => Deletion::Lost,
            Retention::Cluster if is_expired => Deletion::Expired,
            Retention::Cluster | Retention::UntilConsumed if is_trimmed => Deletion::Consumed,
            Retention::Compacted if is_replaced() => Deletion::Expired,
            _ => continue,
        };
        events.observe(Action::Deleted {
            topic: sent.topic.label.clone(),
            value: id.clone(),
            reason,
        });
    }
}
