//! The dispatcher, which assigns the messages of one topic to the members of one consumer group.
//!
//! A dispatcher selects messages from the in-memory replicated state and never reads from disk. It
//! proposes the selection to the Raft log as a pop command, and only the messages that the applied
//! command grants are delivered. The selected messages stay reserved until the outcome is known, so
//! concurrent receive requests select different messages and several pops can be pending.
//!
//! A dispatcher is valid for one leader term.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_filter::Filter;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::holder::Holder;
use super::index_cache::IndexCache;
use super::lite::{LiteSelector, LiteWaiter};
use super::queues::{QueueSelector, QueueWaiter};
use super::selection::{IndexEntries, PendingPop, SelectOutcome, SelectQuery};
use super::waiter::Waiter;
use crate::error::RequestError;
use crate::log::proposer::Slot;
use raftmq_state::{CommandReply, SharedState};

/// The number of entries of `Dispatcher::confirmed` that `prune` checks per batch. Batches are
/// small because receive requests need the lock on that map.
const CLEANUP_BATCH_SIZE: usize = 1024;

/// How far the response with a delivery is known to have travelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DeliveryProgress {
    /// The leader passed it to a follower, which may have failed before sending it on.
    Forwarded,
    /// The client's connection has confirmed its arrival.
    Confirmed,
}

/// The leader's dispatch state for one consumer group in one topic.
///
/// A topic uses only one of the two selectors. Both exist because a dispatcher is also created
/// where the topic's type is unknown, for example to confirm a delivery.
pub(crate) struct Dispatcher {
    pub(crate) queues: Arc<QueueSelector>,
    pub(super) lite: Arc<LiteSelector>,
    /// A single permit for reading queue index entries from disk. Other receive requests probably
    /// need the same entries, so they wait for the holder to finish its selection and then select
    /// again. The permit also serializes the requests that store a pull consumer group's initial
    /// offsets, and those that pop from a group's retry topic.
    pub(crate) index_read_permit: Semaphore,
    /// The nonce (unique receipt number) and progress of each delivery that left this node in this
    /// term, by (queue id, offset). The leader auto-renews a delivery's invisible time only if it
    /// knows that the delivery was sent to its client.
    confirmed: Mutex<BTreeMap<(QueueId, QueueOffset), (u64, DeliveryProgress)>>,
    /// A single permit for evaluating SQL92 filters, so that a consumer group with many requests
    /// cannot take all the CPU time available for filtering.
    pub(crate) filter_permit: Arc<Semaphore>,
    /// A single permit for importing the messages of the group's retry topic, if this is its
    /// dispatcher.
    pub(crate) import_permit: Arc<Semaphore>,
}

impl Dispatcher {
    pub(super) fn new() -> Self {
        Self {
            queues: Arc::default(),
            lite: Arc::default(),
            index_read_permit: Semaphore::new(1),
            confirmed: Mutex::default(),
            filter_permit: Arc::new(Semaphore::new(1)),
            import_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns the topic's selector. `is_lite` is whether the topic is a parent of lite topics.
    pub(crate) fn selector(&self, is_lite: bool) -> Selector {
        if is_lite {
            Selector::Lite(self.lite.clone())
        } else {
            Selector::Queues(self.queues.clone())
        }
    }

    pub(crate) fn confirm(&self, receipt: &wire::Receipt) {
        self.record_progress(receipt, DeliveryProgress::Confirmed);
    }

    /// Records the progress of a delivery. A repeated response does not undo a confirmation.
    pub(crate) fn record_progress(&self, receipt: &wire::Receipt, progress: DeliveryProgress) {
        let mut confirmed = self.confirmed.lock();
        let new = (receipt.nonce, progress);
        let known = confirmed.entry((receipt.queue_id(), receipt.offset())).or_insert(new);
        *known = if known.0 == receipt.nonce { new.max(*known) } else { new };
    }

    /// Returns the progress of a delivery, or `None` if it has not left this node in this term.
    pub(crate) fn progress(&self, receipt: &wire::Receipt) -> Option<DeliveryProgress> {
        let (nonce, progress) =
            *self.confirmed.lock().get(&(receipt.queue_id(), receipt.offset()))?;
        (nonce == receipt.nonce).then_some(progress)
    }

    /// Frees memory: the nonces of deliveries that are no longer in flight, the filters of removed
    /// subscriptions, lite topic clients without subscriptions, and cached index entries.
    pub(crate) fn prune(&self, state: &SharedState, ids: GroupTopic) {
        self.queues.prune(state, ids);
        self.lite.remove_inactive(state, ids);
        let mut from = (QueueId(0), QueueOffset(0));
        loop {
            let confirmed = self.confirmed.lock();
            let next = confirmed.range(from..).take(CLEANUP_BATCH_SIZE);
            let batch = next.map(|(position, (nonce, _))| (*position, *nonce)).collect::<Vec<_>>();
            drop(confirmed);
            let completed = state.flat_map_in_steps(&batch, |state, (position, nonce)| {
                let consumer = state.consumer_states.get(&ids);
                let record = consumer
                    .and_then(|consumer| consumer.delivery(position.0, position.1)?.inflight());
                record.is_none_or(|record| record.nonce != *nonce).then_some((*position, *nonce))
            });
            let mut confirmed = self.confirmed.lock();
            for (position, nonce) in completed {
                // A newer delivery may have been confirmed while the lock was released.
                if confirmed.get(&position).is_some_and(|(known, _)| *known == nonce) {
                    confirmed.remove(&position);
                }
            }
            let Some(((queue_id, offset), _)) = batch.get(CLEANUP_BATCH_SIZE - 1) else { return };
            from = (*queue_id, *offset + 1);
        }
    }
}

/// The part of a dispatcher that selects messages and wakes waiting receive requests.
#[derive(Clone)]
pub(crate) enum Selector {
    /// A regular topic. Requests with the same subscription compete for the same messages.
    Queues(Arc<QueueSelector>),
    /// A parent of lite topics. Each client receives only from the lite topics that it subscribes
    /// to.
    Lite(Arc<LiteSelector>),
}

impl Selector {
    /// Registers a receive request.
    pub(crate) fn register(&self, client_id: &str, holder: &Holder, filter: &Filter) -> Waiter {
        match self {
            Self::Queues(queues) => {
                let waiter =
                    QueueWaiter::register(queues.clone(), client_id, holder, filter.hash());
                Waiter::Queues(waiter)
            }
            Self::Lite(lite) => Waiter::Lite(LiteWaiter::register(lite.clone(), client_id)),
        }
    }

    /// Acquires the permit that a receive request holds while it long-polls. Returns `None` for
    /// lite topics, which have no limit because each client waits for different messages.
    ///
    /// # Errors
    /// Returns `Limit::WaitingReceives` if too many requests are already waiting.
    pub(crate) fn acquire_waiter_permit(
        &self,
        group: &str,
        topic: &str,
    ) -> Result<Option<OwnedSemaphorePermit>, RequestError> {
        let Self::Queues(queues) = self else { return Ok(None) };
        queues.acquire_waiter_permit(group, topic).map(Some)
    }

    /// Selects up to `request.count` messages and proposes their pop through `slot`, which is
    /// reserved capacity for one Raft command.
    pub(crate) fn select_and_pop(
        &self,
        state: &SharedState,
        request: &SelectQuery<'_>,
        slot: Slot,
    ) -> SelectOutcome {
        match self {
            Self::Queues(queues) => queues.select_and_pop(state, request, slot),
            Self::Lite(lite) => lite.select_and_pop(state, request, slot),
        }
    }

    /// Keeps the index entries of undelivered messages that one receive request read from disk, so
    /// that later requests need not read them again. Each entry takes one permit from `budget`.
    /// Does nothing for lite topics.
    pub(crate) fn store_read_ahead(&self, cache: IndexCache, budget: &Arc<Semaphore>) {
        if let Self::Queues(queues) = self {
            queues.store_read_ahead(cache, budget);
        }
    }

    /// Waits for the outcome of a pop and releases its reservation. It must run to completion, which
    /// `consume::receive::finish` ensures.
    pub(crate) async fn wait_for_outcome(
        &self,
        pending: PendingPop,
    ) -> (IndexEntries, Result<CommandReply, ProposeError>) {
        let PendingPop { submitted, entries, reservation, .. } = pending;
        let outcome = submitted.outcome().await;
        let matched = matches!(
            &outcome,
            Ok(CommandReply::Popped(granted)) if granted.len() == entries.len()
        );
        match self {
            Self::Queues(queues) => queues.complete_pop(&reservation, matched),
            Self::Lite(lite) => lite.complete_pop(&reservation.queue_ids),
        }
        (entries, outcome)
    }

    /// Wakes a waiting request after this client's pop has completed, because more messages may be
    /// available. For lite topics, the request is one of the same client.
    pub(crate) fn wake_next(&self, client_id: &str) {
        match self {
            Self::Queues(queues) => queues.wake(),
            Self::Lite(lite) => lite.wake(client_id),
        }
    }

    /// Wakes other requests when one cannot select, so that the messages it was woken for do not wait.
    pub(crate) fn forward_wakeup(&self, client_id: &str) {
        match self {
            Self::Queues(queues) => queues.wake(),
            Self::Lite(lite) => lite.forward_wakeups(client_id),
        }
    }
}
