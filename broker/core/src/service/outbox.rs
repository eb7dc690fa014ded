//! Forwards the outbox while this node is the leader. Each stream has its own task with one request in
//! flight, so a blocked topic delays only its own messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use raftmq_diagnostics::problem;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::catalog::Kind;
use raftmq_state::command::CHANGES_MAX;
use raftmq_state::outbox::{BYTES_MAX, Entry, STREAM_BYTES_MAX};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::standby;
use super::{BrokerGroupId, Placement, routing};
use crate::node::Node;
use crate::outbox::{Deliver, LastSplit, Wakeups};
use crate::remote::Protobuf;
use crate::request::{RequestContext, RequestError};

/// The size at which a batch takes no further record.
const BATCH_BYTES_MAX: u64 = 256 << 10;
/// The timeout of a request, to which each byte adds a microsecond.
const TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// The time for which a forwarded record stays if there is room. A backup that has copied the target just
/// before the record arrived then still finds it in the source.
const REMOVAL_DELAY: Duration = Duration::from_secs(30);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a stream must fail before the status reports it. It covers an election.
const REPORT_DELAY: Duration = Duration::from_secs(5);
/// The time for which the status reports a rejected transaction.
const SPLIT_REPORT_TIME: Duration = Duration::from_secs(120);

/// The problems of the outbox, for the leader's status.
#[derive(Default)]
struct Reports {
    /// The time of the first failure and the last error of each stream that is blocked.
    blocked: Mutex<BTreeMap<wire::OutboxStream, (Instant, String)>>,
}

/// Forwards the outbox whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        crate::produce::count_discarded(0);
        while let Some(term) = stop.run_until_cancelled(node.wait_for_leadership()).await {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = node.wait_for_leadership_loss(term) => (),
                () = supervise(&node) => (),
            }
            node.extension::<Reports>().blocked.lock().clear();
            node.raft.problems.clear(ProblemKind::OutboxBlocked);
            node.raft.problems.clear(ProblemKind::SplitTransaction);
        }
    })
}

/// Runs one task for each stream, and wakes it for new records. Never returns.
async fn supervise(node: &Node) {
    let mut tasks = BTreeMap::new();
    let mut maintenance = Box::pin(sleep_aligned(MAINTENANCE_INTERVAL));
    let all = || node.state.read().outbox.streams().keys().cloned().collect();
    let mut woken: BTreeSet<wire::OutboxStream> = all();
    let wakeups = node.extension::<Wakeups>();
    loop {
        for stream in woken {
            let (wake, _task) = tasks.entry(stream).or_insert_with_key(|stream| {
                let (wake, wakes) = watch::channel(());
                let forwarder = Forwarder {
                    node: node.clone(),
                    stream: stream.clone(),
                    forwarded: 0,
                    shipped: 0,
                    confirmations: VecDeque::new(),
                };
                (wake, AbortOnDropHandle::new(raftmq_env::task::spawn(forwarder.run(wakes))))
            });
            wake.send_replace(());
        }
        tokio::select! {
            biased;
            () = &mut maintenance => {
                maintenance.set(sleep_aligned(MAINTENANCE_INTERVAL));
                woken = all();
                tasks.retain(|stream, _| woken.contains(stream));
                report(node);
            }
            () = wakeups.notify.notified() => woken = std::mem::take(&mut *wakeups.streams.lock()),
        }
    }
}

fn report(node: &Node) {
    let reports = node.extension::<Reports>();
    if node
        .extension::<LastSplit>()
        .0
        .lock()
        .take_if(|at| at.elapsed() >= SPLIT_REPORT_TIME)
        .is_some()
    {
        node.raft.problems.clear(ProblemKind::SplitTransaction);
    }
    let blocked = reports.blocked.lock();
    let lasting = blocked.iter().filter(|(_, (since, _))| since.elapsed() >= REPORT_DELAY);
    let problems = lasting.map(|(wire::OutboxStream { topic, .. }, (_, error))| {
        let summary = format!(
            "the sends of committed transactions to topic {topic} wait in the outbox: {error}"
        );
        problem::new(ProblemKind::OutboxBlocked, topic, summary)
    });
    node.raft.problems.replace(ProblemKind::OutboxBlocked, problems);
}

struct Forwarder {
    node: Node,
    stream: wire::OutboxStream,
    /// The last sequence number that this leader has forwarded. A new leader starts again.
    forwarded: u64,
    /// The last sequence number that the target's standby has, too.
    shipped: u64,
    /// The forwarded batches that are still in the outbox, oldest first.
    confirmations: VecDeque<Confirmation>,
}

struct Confirmation {
    sequence: u64,
    count: usize,
    applied_index: u64,
    removable_at: Instant,
}

impl Forwarder {
    async fn run(mut self, mut wakes: watch::Receiver<()>) {
        let mut shipment = None;
        loop {
            self.track_shipment(&mut shipment);
            self.remove_forwarded().await;
            let batch = self.next_batch();
            if batch.is_empty() || !self.node.is_in_cluster() {
                tokio::select! {
                    biased;
                    woken = wakes.changed() => if woken.is_err() {
                        return;
                    },
                    Some(outcome) = OptionFuture::from(shipment.as_mut()) => {
                        self.shipped = outcome.unwrap_or(self.shipped);
                        shipment = None;
                    }
                }
            } else if let Err(error) = self.forward(batch).await {
                self.report_failure(error.to_string());
                sleep(RETRY_INTERVAL).await;
            } else {
                self.report_success();
            }
        }
    }

    /// Advances `shipped`. The wait for a standby runs in the task `shipment`, so that forwarding continues.
    fn track_shipment(&mut self, shipment: &mut Option<AbortOnDropHandle<u64>>) {
        if let Some(outcome) = shipment.as_mut().and_then(FutureExt::now_or_never) {
            self.shipped = outcome.unwrap_or(self.shipped);
            *shipment = None;
        }
        let forwarded = self.forwarded;
        if shipment.is_some() || self.shipped == forwarded {
            return;
        }
        let Some(target) = self.target().filter(|id| standby::may_lag(&self.node, *id)) else {
            self.shipped = forwarded;
            return;
        };
        let node = self.node.clone();
        let shipped = self.shipped;
        *shipment = Some(AbortOnDropHandle::new(raftmq_env::task::spawn(async move {
            if standby::wait_until_shipped(&node, target.0).await.is_ok() {
                return forwarded;
            }
            sleep(RETRY_INTERVAL).await;
            shipped
        })));
    }

    fn next_batch(&self) -> Vec<Entry> {
        let state = self.node.state.read();
        let Some(stream) = state.outbox.streams().get(&self.stream) else { return Vec::new() };
        let first = stream.entries.partition_point(|entry| entry.sequence <= self.forwarded);
        let mut bytes = 0;
        let fitting = stream.entries.range(first..).take_while(|entry| {
            bytes += entry.bytes;
            bytes == entry.bytes || bytes <= BATCH_BYTES_MAX
        });
        fitting.copied().collect()
    }

    /// Returns the broker group of the stream, or `None` if its topic is deleted.
    fn target(&self) -> Option<BrokerGroupId> {
        let wire::OutboxStream { topic, uid, slot } = &self.stream;
        let slots = Placement::of(&self.node, topic)?.slots;
        let current_uid =
            self.node.state.read().catalog.get(Kind::Topic, topic).map_or(0, |entry| entry.id);
        (current_uid == *uid).then(|| slots[*slot as usize % slots.len()])
    }

    async fn forward(&mut self, batch: Vec<Entry>) -> Result<(), RequestError> {
        let node = &self.node;
        let count = batch.len();
        let sequence = batch[count - 1].sequence;
        let bytes = batch.iter().map(|entry| entry.bytes).sum();
        let records = node.raft.query_state(move |store| {
            batch
                .iter()
                .filter_map(|entry| Some((entry.sequence, Protobuf(entry.read(store)?))))
                .collect()
        });
        let request = Deliver { stream: Protobuf(self.stream.clone()), records: records.await };
        let context = RequestContext::internal(node, TIMEOUT + Duration::from_micros(bytes));
        let target = self.target();
        let is_deleted = match target {
            None => true,
            Some(target) => match routing::call_in(node, target, &context, &request).await {
                // Only its broker group knows whether a topic outside the catalog exists.
                Err(RequestError::TopicNotFound(_)) if self.stream.uid == 0 => true,
                outcome => outcome.map(|()| false)?,
            },
        };
        if is_deleted {
            let messages: usize =
                request.records.iter().map(|(_, record)| record.0.messages.len()).sum();
            crate::produce::count_discarded(messages);
            tracing::info!(
                topic = self.stream.topic,
                messages,
                "discarded sends to a deleted topic"
            );
        }
        // A backup needs only the records that another broker group keeps permanently.
        let is_needed =
            !is_deleted && self.stream.uid != 0 && target != Some(BrokerGroupId::of(node));
        let (applied_index, delay) =
            if is_needed { (node.applied_index(), REMOVAL_DELAY) } else { (0, Duration::ZERO) };
        self.forwarded = sequence;
        self.confirmations.push_back(Confirmation {
            sequence,
            count,
            applied_index,
            removable_at: Instant::now() + delay,
        });
        Ok(())
    }

    /// Removes the shipped records whose delay has passed, or that hold up commits or a drain.
    async fn remove_forwarded(&mut self) {
        let shipped = self.shipped;
        let is_shipped = |batch: &&Confirmation| batch.sequence <= shipped;
        while self
            .confirmations
            .front()
            .filter(is_shipped)
            .is_some_and(|first| first.removable_at <= Instant::now() || self.needs_room())
        {
            let needs_room = self.needs_room();
            // Looking ahead saves a command for each batch.
            let horizon = Instant::now() + MAINTENANCE_INTERVAL;
            let mut command =
                wire::Handover { stream: Some(self.stream.clone()), ..Default::default() };
            let mut count = 0;
            while let Some(first) = self.confirmations.front().filter(is_shipped).filter(|first| {
                count < CHANGES_MAX && (needs_room || first.removable_at <= horizon)
            }) {
                command.sequence = first.sequence;
                command.confirmed_index = command.confirmed_index.max(first.applied_index);
                count += first.count;
                self.confirmations.pop_front();
            }
            while let Err(error) = self.node.proposer.execute(command.clone()).await {
                self.report_failure(format!("failed to remove forwarded records: {error}"));
                sleep(RETRY_INTERVAL).await;
            }
            self.report_success();
        }
    }

    fn report_failure(&self, error: String) {
        let reports = self.node.extension::<Reports>();
        let mut blocked = reports.blocked.lock();
        let since = blocked.get(&self.stream).map_or_else(Instant::now, |(since, _)| *since);
        blocked.insert(self.stream.clone(), (since, error));
    }

    fn report_success(&self) {
        self.node.extension::<Reports>().blocked.lock().remove(&self.stream);
    }

    fn needs_room(&self) -> bool {
        let state = self.node.state.read();
        let bytes = state.outbox.streams().get(&self.stream).map_or(0, |stream| stream.bytes);
        bytes > STREAM_BYTES_MAX / 2
            || state.outbox.bytes() > BYTES_MAX / 2
            || state.catalog.is_vacated()
    }
}
