//! Selects the messages for a receive request and commits their pop, which is the Raft command that
//! marks them as in flight.
//!
//! Selection never blocks. When it needs index entries or SQL92 filter results, the request obtains
//! them on a blocking thread and selects again. All requests of one consumer group for one topic
//! share a dispatcher, whose permits let one of them at a time read the index or evaluate filters.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;

use super::{Delivered, PopAttempt};
use crate::admission::state::may_add_deliveries;
use crate::consume::{is_expired, long_poll_timeout, map_rejection};
use crate::dispatch::{
    Demand, FilterResults, IndexCache, PendingFilter, PendingPop, SelectOutcome, SelectQuery,
    is_quick,
};
use crate::log::proposer::ProposeResult;
use crate::node::Components;
use crate::request::HandleError;
use raftmq_state::{IndexEntry, Popped};

/// The pause of a request after an inconclusive selection.
const RESELECT_DELAY: Duration = Duration::from_millis(1);
/// The number of index entries or filter results above which a request discards them between two
/// selections.
const CACHED_MAX: usize = 8192;

impl PopAttempt<'_> {
    /// Pops up to `count` messages that are available now, without waiting for new ones.
    pub(super) async fn try_pop(
        &self,
        count: usize,
        filter_results: &mut FilterResults,
    ) -> Result<Vec<Delivered>, HandleError> {
        let Self { receive, target, .. } = *self;
        // A lite topic counts as one message group, so a request for at most one message per
        // message group is limited to a single message.
        let count = if target.is_lite && receive.one_per_message_group { 1 } else { count };
        while let Some(pending) = self.select(count, filter_results).await? {
            let messages = self.complete_pop(pending, count, filter_results).await?;
            if !messages.is_empty() || !receive.is_exhaustive() {
                return Ok(messages);
            }
        }
        Ok(Vec::new())
    }

    /// Waits until a pop is applied, and reads its messages.
    async fn complete_pop(
        &self,
        pending: PendingPop,
        count: usize,
        filter_results: &FilterResults,
    ) -> Result<Vec<Delivered>, HandleError> {
        let Self { caller, selector, .. } = *self;
        let bytes = pending.entries.values().map(IndexEntry::decoded_bytes).sum();
        caller.response_permit.resize(bytes);
        let PendingPop { has_more, fifo, priority_levels, .. } = pending;
        // A response that has room also takes the messages that are sent in the entry of its pop.
        let room = count.saturating_sub(pending.entries.len());
        let may_extend = room > 0 && !has_more && !fifo;
        let first = if may_extend { pending.entries.keys().min() } else { None };
        let demand = first.map(|(queue_id, offset)| Demand::AfterPop(*queue_id, *offset));
        let registration = demand.and_then(|demand| self.register(demand, room, bytes));
        let pending_deliveries = self.node.memory.state.add_pending(pending.new_count);
        let (mut entries, outcome) = selector.wait_for_outcome(pending).await;
        drop(pending_deliveries);
        let mut popped = self.granted(outcome)?;
        if let Some(mut registration) = registration
            && !registration.withdraw()
        {
            let outcome = registration.outcome().await;
            popped.extend(self.complete_early_pop(outcome, &mut entries).await?);
        }
        if has_more || fifo {
            selector.wake_next(&caller.client_key);
        }
        if let Some(levels) = priority_levels {
            popped.sort_by_key(|grant| std::cmp::Reverse(grant.queue_id.index() % levels));
        }
        Ok(self.deliver(&popped, &entries, filter_results).await?)
    }

    /// Returns the messages that a pop has granted.
    pub(super) fn granted(&self, outcome: ProposeResult) -> Result<Vec<Popped>, HandleError> {
        outcome?.of::<wire::Pop>().map_err(|rejection| {
            map_rejection(rejection, &self.receive.topic, &self.receive.group).into()
        })
    }

    /// Selects up to `count` messages and submits their pop. Returns `None` if no message is
    /// available, the memory budget for responses is exhausted, or the consumer group was deleted.
    async fn select(
        &self,
        count: usize,
        filter_results: &mut FilterResults,
    ) -> Result<Option<PendingPop>, HandleError> {
        let Self { node, caller, receive, dispatcher, selector, .. } = *self;
        let mut slot = node.proposer.slot().await?;
        let filter_hash = receive.filter.hash();
        let mut index_cache = IndexCache::default();
        let mut read_permit = None;
        loop {
            if !caller.response_permit.has_capacity() {
                // Other requests exhausted the memory budget while this request was waiting.
                selector.forward_wakeup(&caller.client_key);
                return Ok(None);
            }
            let selected = match self.query(count, filter_hash, filter_results, &index_cache) {
                Some(query) => selector.select_and_pop(&node.state, &query, slot),
                None => return Ok(None),
            };
            match selected {
                SelectOutcome::Submitted(pending) => {
                    selector.store_read_ahead(index_cache, &node.dispatchers.read_ahead_budget);
                    // Release the permit only now, so that the next request finds the index entries
                    // that were just stored and does not read them again.
                    drop(read_permit);
                    return Ok(Some(pending));
                }
                SelectOutcome::Empty => return Ok(None),
                SelectOutcome::Inconclusive => {
                    read_permit = None;
                    if !self.prepare_reselection(&mut index_cache, filter_results).await {
                        return Ok(None);
                    }
                }
                SelectOutcome::NeedsFilterResults(unused_slot, pending_filter) => {
                    // Filter evaluation is slow, so release the slot in the proposal queue and the
                    // index read permit for other requests.
                    drop((unused_slot, read_permit.take()));
                    self.evaluate_filters(filter_results, pending_filter).await;
                }
                SelectOutcome::NeedsIndexEntries(unused_slot, misses) => {
                    drop(unused_slot);
                    read_permit =
                        read_permit.or_else(|| dispatcher.index_read_permit.try_acquire().ok());
                    if read_permit.is_some() {
                        let ids = self.target.ids;
                        let filter = receive.filter.clone();
                        // The read size grows with the number of entries already cached. It is at
                        // least `count + 1`, so that the cache also holds the entry at which the
                        // next selection resumes.
                        let matches_max = index_cache.count().max(count + 1);
                        let read = move |store: &StateStore| {
                            IndexCache::read(store, ids, misses, &filter, count, matches_max)
                        };
                        index_cache.extend(node.raft.query_state(read).await);
                    } else {
                        // Another request is reading, possibly the same entries. Wait for it and
                        // select again. Acquiring fails only if the semaphore is closed, which
                        // never happens.
                        read_permit = dispatcher.index_read_permit.acquire().await.ok();
                    }
                }
            }
            slot = node.proposer.slot().await?;
        }
    }

    /// Pauses after an inconclusive selection. Returns `false` if the request has no time left, in which
    /// case the claim's next request continues the scan.
    async fn prepare_reselection(
        &self,
        index_cache: &mut IndexCache,
        filter_results: &mut FilterResults,
    ) -> bool {
        let Self { caller, receive, .. } = *self;
        if !receive.is_exhaustive() && long_poll_timeout(caller, receive.wait).is_zero() {
            return false;
        }
        // The scan has passed these messages, and the backlog may be much larger.
        if index_cache.count().max(filter_results.count()) > CACHED_MAX {
            *index_cache = IndexCache::default();
            *filter_results = FilterResults::default();
        }
        tokio::time::sleep(RESELECT_DELAY).await;
        true
    }

    /// Builds the query for one selection from the current state. Returns `None` if the consumer
    /// group was deleted.
    fn query<'a>(
        &'a self,
        count: usize,
        filter_hash: u64,
        filter_results: &'a FilterResults,
        index_cache: &'a IndexCache,
    ) -> Option<SelectQuery<'a>> {
        let Self { node, caller, receive, target, .. } = *self;
        let state = node.state.read();
        let now = node.log_time();
        let group = state.groups.get(&target.ids.group)?;
        let capacity = node.memory.state.delivery_capacity();
        Some(SelectQuery {
            ids: target.ids,
            filter: &receive.filter,
            filter_hash,
            count,
            now,
            visible_at: now + receive.invisible.as_millis() as u64,
            client_id: &caller.client_key,
            holder: &receive.holder,
            is_fallback: target.is_fallback,
            competitor_count: self.turn.competitor_count,
            share: usize::MAX,
            max_attempts: group.settings().max_attempts(),
            fifo: state.keeps_order(target.ids),
            is_claimed: state.claims.has_owner(&caller.client_key),
            is_exhaustive: receive.is_exhaustive(),
            attempt_hash: receive.attempt_hash,
            priority_levels: state.priority_levels(target.ids.topic),
            one_lite_topic: target.one_lite_topic,
            one_per_message_group: receive.one_per_message_group,
            may_add_deliveries: may_add_deliveries(
                &state,
                capacity,
                group.id(),
                &caller.client_key,
            ),
            filter_results,
            index_cache,
        })
    }

    /// Reads the messages listed in `pending_filter`, evaluates the filters on a blocking thread,
    /// and adds the results to `filter_results`. Does nothing if the messages exceed the memory
    /// budget.
    async fn evaluate_filters(
        &self,
        filter_results: &mut FilterResults,
        pending_filter: PendingFilter,
    ) {
        let Components { config, raft, dispatchers, .. } = &**self.node;
        let bytes = pending_filter.entries.iter().map(|(_, entry)| entry.length as usize).sum();
        if !self.caller.response_permit.try_reserve(bytes) {
            // Other requests exhausted the memory budget during the selection.
            return;
        }
        let is_remote = |entry: &IndexEntry| entry.log_index < raft.log_start_index();
        let reads_remote = config.tiered_storage_url.is_some()
            && pending_filter.entries.iter().any(|(_, entry)| is_remote(entry));
        // Hold this dispatcher's filter permit during a disk read, so that its other requests wait
        // and then find the messages in memory. The node-wide filter permit is acquired only after
        // the read, so that other dispatchers keep running. Hold neither during an object store
        // read.
        let dispatcher_permit = if reads_remote {
            None
        } else {
            self.dispatcher.filter_permit.clone().acquire_owned().await.ok()
        };
        let read = self.node.read_all(pending_filter.entries.iter().map(|(_, entry)| entry)).await;
        let messages: Vec<_> = read.into_iter().map(Result::ok).collect();
        let filters = pending_filter.other_filters.iter().chain(&pending_filter.absent_filters);
        let filters = filters.chain([&self.receive.filter]);
        let is_quick = is_quick(filters, messages.iter().flatten());
        let permits =
            dispatchers.acquire_filter_permits(self.dispatcher, dispatcher_permit, is_quick).await;
        let is_expired = |entry, message: &Option<_>| {
            message.as_ref().is_some_and(|message| is_expired(self.node, message, entry))
        };
        let read = pending_filter.entries.iter().zip(&messages);
        let expired: Vec<_> = read
            .filter_map(|((position, entry), message)| {
                is_expired(entry, message).then_some(*position)
            })
            .collect();
        let filter = self.receive.filter.clone();
        let mut results = std::mem::take(filter_results);
        let task = raftmq_env::task::spawn_blocking(move || {
            let _permits = permits;
            results.evaluate(&filter, pending_filter, &messages);
            results.take_expired(expired);
            results
        });
        // Joining fails if the node is shutting down.
        *filter_results = task.await.unwrap_or_default();
    }
}
