//! The wait of a long-polling receive request between two polls. The request is meanwhile
//! registered for an early pop, which delivers messages in the log entry that stores them (see
//! `dispatch::early_pops`).

use futures::future::OptionFuture;
use raftmq_state::{IndexEntry, Popped};

use super::{Delivered, PopAttempt, record_prefetched};
use crate::dispatch::{Demand, EarlyRequest, FilterResults, IndexEntries, Registration, Waiter};
use crate::log::proposer::ProposeResult;
use crate::request::HandleError;

/// The event that ends a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wakeup {
    /// Messages may be available.
    Notified,
    /// The next poll is due.
    Timer,
    LeadershipLost,
}

impl PopAttempt<'_> {
    /// Waits in the request's line for `event` or an early pop. Returns the messages of that pop, if any.
    pub(super) async fn wait(
        &self,
        waiter: &Waiter,
        event: impl Future<Output = Wakeup>,
    ) -> Result<(Wakeup, Vec<Delivered>), HandleError> {
        let owner = self.receive.holder.owner();
        let has_message_groups =
            owner.is_some_and(|owner| self.node.state.read().claims.has_message_groups(owner));
        waiter.begin_wait(has_message_groups);
        let mut permit = self.acquire_window(true);
        let count = permit.as_ref().map_or(self.receive.count, |permit| permit.count);
        let mut registration = match waiter.place() {
            Some(place) if count > 0 => self.register(Demand::Waiting(place), count, 0),
            _ => None,
        };
        if registration.is_none() {
            permit = None;
        }
        let outcome = OptionFuture::from(registration.as_mut().map(Registration::outcome));
        let (wakeup, mut outcome) = tokio::select! {
            biased;
            Some(outcome) = outcome => (Wakeup::Notified, Some(outcome)),
            wakeup = event => (wakeup, None),
        };
        if let Some(mut registration) = registration
            && outcome.is_none()
            && !registration.withdraw()
        {
            // A wakeup may concern messages that the early pop does not take.
            waiter.end_wait();
            outcome = Some(registration.outcome().await);
        }
        let Some(outcome) = outcome else { return Ok((wakeup, Vec::new())) };
        waiter.end_wait();
        let mut entries = IndexEntries::default();
        let popped = self.complete_early_pop(outcome, &mut entries).await?;
        let messages = self.deliver(&popped, &entries, &FilterResults::default()).await?;
        record_prefetched(permit, &messages);
        Ok((wakeup, messages))
    }

    /// Registers the request for an early pop of up to `count` messages, in addition to messages of
    /// `taken_bytes`. Returns `None` if only the regular selection can serve the request.
    pub(super) fn register(
        &self,
        demand: Demand,
        count: usize,
        taken_bytes: usize,
    ) -> Option<Registration<'_>> {
        let Self { node, caller, receive, target, .. } = *self;
        let is_retry_topic = target.retry_ids == Some(target.ids);
        if target.is_lite || is_retry_topic || receive.filter.needs_properties() {
            return None;
        }
        let request = EarlyRequest {
            filter: receive.filter.clone(),
            count,
            taken_bytes,
            invisible_ms: receive.invisible.as_millis() as u64,
            client_id: caller.client_key.to_string(),
            holder: receive.holder.clone(),
            attempt_hash: receive.attempt_hash,
            one_per_message_group: receive.one_per_message_group,
            delivery_capacity: node.memory.state.delivery_capacity(),
            response_permit: caller.response_permit.clone(),
            selector: self.dispatcher.queues.clone(),
        };
        Some(node.dispatchers.early_pops.register(target.ids, demand, request))
    }

    /// Returns the messages that an early pop has granted. Adds their index entries to `entries`,
    /// and charges all of `entries` to the response's memory budget.
    pub(super) async fn complete_early_pop(
        &self,
        outcome: ProposeResult,
        entries: &mut IndexEntries,
    ) -> Result<Vec<Popped>, HandleError> {
        let popped = self.granted(outcome)?;
        for grant in &popped {
            let entry = self.node.index_entry(self.target.ids.topic, grant.queue_id, grant.offset);
            entries.extend(entry.await.map(|entry| ((grant.queue_id, grant.offset), entry)));
        }
        let bytes = entries.values().map(IndexEntry::decoded_bytes).sum();
        self.caller.response_permit.resize(bytes);
        Ok(popped)
    }
}
