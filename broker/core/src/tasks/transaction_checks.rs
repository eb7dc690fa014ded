//! Sends due transaction checks to producers, and counts the checks that reach one.
//!
//! A check has reached a producer when a node has queued it for the connection of a client that
//! may end the transaction. Only then does the leader count it in the log, so neither an absent
//! producer nor a leader change uses up the checks of a transaction.
//!
//! The leader keeps a list of the transactions whose check reached no producer. It repeats one
//! check per second for their producers, and sends the other checks as soon as a producer is back.
//! A new leader finds these transactions again when their next check is due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::clients::notification::{Notification, Recipient};
use crate::log::Record;
use crate::node::Node;
use crate::produce::message::PRODUCER_GROUP;
use raftmq_state as state;
use raftmq_state::command::{CHANGES_MAX, Command};
use raftmq_state::{IndexEntry, TransactionCheck, key_index};

/// The maximum number of concurrent checks. A check may ask the other nodes for a producer, and
/// then waits for a timeout if one of them is unresponsive.
const CONCURRENT_CHECKS_MAX: usize = 32;
/// The pause between two attempts to reach absent producers.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the undelivered half messages of one attempt that extends the pause by another
/// `RETRY_INTERVAL`. Each of them is sent to every other node.
const RETRY_BYTES_PER_INTERVAL: usize = 256 << 10;
/// The maximum number of remembered transactions, at up to about 200 bytes each. Further ones are
/// checked only when their timers fire.
const WAITING_MAX: usize = 100_000;
/// The maximum number of `Producers` for which transactions are remembered.
const ABSENT_MAX: usize = 256;

/// The clients that can respond to the checks of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Producers {
    topic_id: TopicId,
    /// The producer group of a remoting client's half message. `None` stands for the gRPC producers
    /// of the topic.
    group: Option<String>,
}

/// A topic ID and a transaction ID.
type TransactionKey = (TopicId, Bytes);

/// The transactions whose latest check reached no producer.
#[derive(Default)]
struct Waiting {
    /// The IDs of the transactions, by their absent producers.
    by_producers: BTreeMap<Producers, Vec<Bytes>>,
    keys: BTreeSet<TransactionKey>,
    /// The producers that the previous attempt tried last. The next attempt continues after them.
    last_tried: Option<Producers>,
}

/// Sends the checks that arrive in `due` while this node is the leader.
pub(super) async fn run(node: &Node, mut due: mpsc::Receiver<TransactionCheck>) {
    loop {
        let term = node.wait_for_leadership().await;
        tokio::select! {
            () = node.wait_for_leadership_loss(term) => (),
            () = send_checks(node, &mut due) => return,
        }
    }
}

/// Sends due checks and repeats undelivered ones, until `due` is closed.
async fn send_checks(node: &Node, due: &mut mpsc::Receiver<TransactionCheck>) {
    let mut waiting = Waiting::default();
    let mut retry_at = Instant::now();
    loop {
        let mut checks = Vec::new();
        tokio::select! {
            count = due.recv_many(&mut checks, CHANGES_MAX) => if count == 0 { return },
            () = tokio::time::sleep_until(retry_at), if !waiting.keys.is_empty() => (),
        }
        if retry_at <= Instant::now() {
            let pause = waiting.retry(node).await;
            retry_at = Instant::now() + pause;
        }
        waiting.send_due(node, checks).await;
    }
}

impl Waiting {
    /// Sends checks whose timers have fired, and remembers those that reach no producer.
    async fn send_due(&mut self, node: &Node, mut checks: Vec<TransactionCheck>) {
        let due_count = checks.len();
        checks.retain(|check| !self.keys.contains(&(check.topic_id, check.transaction_id.clone())));
        let absent = &self.by_producers;
        let send = |check: TransactionCheck| async move {
            let (producers, message) = read(node, check.topic_id, &check.entry).await?;
            let is_delivered = !absent.contains_key(&producers)
                && notify(node, &producers, &check.transaction_id, message).await;
            Some((producers, check.transaction_id, is_delivered))
        };
        let sends: Vec<_> = checks.into_iter().map(send).collect();
        let sends = futures::stream::iter(sends).buffer_unordered(CONCURRENT_CHECKS_MAX);
        let outcomes: Vec<_> = sends.collect().await;
        let mut delivered = Vec::new();
        for (producers, transaction_id, is_delivered) in outcomes.into_iter().flatten() {
            if is_delivered {
                delivered.push((producers.topic_id, transaction_id));
            } else {
                self.add(producers, transaction_id);
            }
        }
        count_outcome("no_producer", due_count - delivered.len());
        count_delivered(node, &delivered).await;
    }

    fn add(&mut self, producers: Producers, transaction_id: Bytes) {
        let has_capacity = self.keys.len() < WAITING_MAX
            && (self.by_producers.len() < ABSENT_MAX || self.by_producers.contains_key(&producers));
        if has_capacity && self.keys.insert((producers.topic_id, transaction_id.clone())) {
            self.by_producers.entry(producers).or_default().push(transaction_id);
        }
    }

    /// Tries to reach the next absent producers. Returns the pause before the next attempt.
    async fn retry(&mut self, node: &Node) -> Duration {
        let last_tried = self.last_tried.take();
        let is_next = |producers: &&Producers| Some(*producers) > last_tried.as_ref();
        let next = self.by_producers.keys().filter(is_next).take(CONCURRENT_CHECKS_MAX);
        let next: Vec<Producers> = next.cloned().collect();
        if next.last() != self.by_producers.keys().next_back() {
            self.last_tried = next.last().cloned();
        }
        let mut attempts = Vec::new();
        for producers in next {
            let transaction_ids = self.by_producers.remove(&producers).unwrap_or_default();
            attempts.push(send_waiting(node, producers, transaction_ids));
        }
        let mut delivered = Vec::new();
        let mut undelivered_bytes = 0;
        for attempt in join_all(attempts).await {
            for key in attempt.delivered.iter().chain(&attempt.ended) {
                self.keys.remove(key);
            }
            delivered.extend(attempt.delivered);
            undelivered_bytes += attempt.undelivered_bytes;
            if !attempt.remaining.is_empty() {
                self.by_producers.insert(attempt.producers, attempt.remaining);
            }
        }
        count_delivered(node, &delivered).await;
        RETRY_INTERVAL * (1 + undelivered_bytes / RETRY_BYTES_PER_INTERVAL) as u32
    }
}

/// The result of sending the checks that wait for some producers.
struct Attempt {
    producers: Producers,
    delivered: Vec<TransactionKey>,
    /// The transactions that have ended, or whose half message is unreadable now.
    ended: Vec<TransactionKey>,
    /// The IDs of the transactions that still wait.
    remaining: Vec<Bytes>,
    /// The size of the half message that reached no producer, or 0.
    undelivered_bytes: usize,
}

/// Sends up to `CHANGES_MAX` checks, and stops at the first that reaches no producer.
async fn send_waiting(node: &Node, producers: Producers, mut remaining: Vec<Bytes>) -> Attempt {
    let topic_id = producers.topic_id;
    let mut delivered = Vec::new();
    let mut ended = Vec::new();
    let mut undelivered_bytes = 0;
    for transaction_id in remaining.iter().take(CHANGES_MAX) {
        let key = (topic_id, transaction_id.clone());
        let current = read_pending(node, key.clone()).await;
        // After a transaction has ended, other producers may have started one with the same ID.
        let Some((_, message)) = current.filter(|(current, _)| *current == producers) else {
            ended.push(key);
            continue;
        };
        let bytes = message.bytes().len();
        if !notify(node, &producers, transaction_id, message).await {
            undelivered_bytes = bytes;
            break;
        }
        delivered.push(key);
    }
    remaining.drain(..delivered.len() + ended.len());
    if !remaining.is_empty() {
        // Start with another transaction next time, so that ended ones are eventually removed.
        remaining.rotate_left(1);
    }
    Attempt { producers, delivered, ended, remaining, undelivered_bytes }
}

/// Like [`read`], but locates the half message first, because retention may have relocated it.
async fn read_pending(node: &Node, key: TransactionKey) -> Option<(Producers, Record)> {
    let (topic_id, transaction_id) = key;
    let find = move |store: &StateStore| {
        let half = key_index::half_message(store, topic_id, &transaction_id)?;
        state::timer(store, &half.timer?)
    };
    let (_, entry) = node.raft.query_state(find).await?;
    read(node, topic_id, &entry).await
}

/// Reads a half message and determines its producers. Returns `None` if it is unreadable or its
/// topic is deleted.
async fn read(node: &Node, topic_id: TopicId, entry: &IndexEntry) -> Option<(Producers, Record)> {
    if !node.state.read().topics.contains_key(&topic_id) {
        return None;
    }
    let message = node.read_one(entry).await;
    let message = message
        .inspect_err(|error| tracing::error!(%error, "failed to read a half message"))
        .ok()?;
    let group = message.properties.get(PRODUCER_GROUP).cloned();
    Some((Producers { topic_id, group }, message))
}

/// Sends one check to a producer on any node. Returns whether it reached one.
async fn notify(
    node: &Node,
    producers: &Producers,
    transaction_id: &[u8],
    message: Record,
) -> bool {
    let topic =
        node.state.read().topics.get(&producers.topic_id).map(|topic| topic.record.name.clone());
    let Some(topic) = topic else { return false };
    let recipient = match &producers.group {
        Some(group) => Recipient::ProducerIn(group.clone()),
        None => Recipient::ProducerOf(topic),
    };
    let topic_id = producers.topic_id;
    let id = transaction_id.to_vec();
    let find = move |store: &StateStore| key_index::half_message(store, topic_id, &id);
    let number = node.raft.query_state(find).await.map_or(0, |half| half.checks).saturating_add(1);
    let transaction_id = String::from_utf8_lossy(transaction_id).into_owned();
    let check =
        Notification::CheckTransaction { transaction_id, message: Box::new(message), number };
    node.notify(&recipient, &check).await
}

/// Counts delivered checks in the log. If that fails, the transactions get one more check.
async fn count_delivered(node: &Node, delivered: &[TransactionKey]) {
    count_outcome("asked", delivered.len());
    let check_interval_ms = node.settings().transaction_check_interval_ms();
    for batch in delivered.chunks(CHANGES_MAX) {
        let transactions = batch.iter().map(|(topic_id, transaction_id)| wire::TransactionId {
            topic_id: topic_id.get(),
            transaction_id: transaction_id.clone(),
        });
        let count = wire::CountChecks { transactions: transactions.collect(), check_interval_ms };
        if let Err(error) = node.proposer.propose(&Command::CountChecks(count)).await {
            tracing::debug!(%error, "failed to count transaction checks");
        }
    }
}

fn count_outcome(outcome: &'static str, count: usize) {
    if count > 0 {
        metrics::counter!("raftmq_transaction_checks_total", "outcome" => outcome)
            .increment(count as u64);
    }
}
