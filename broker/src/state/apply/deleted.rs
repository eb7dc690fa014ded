//! Incremental garbage collection of the consumer state of deleted topics and consumer groups.
//!
//! This state can be very large, so each log entry removes a part of it, and the leader keeps
//! proposing entries until none is left.
//!
//! Invariant: no command can observe the garbage, so neither replies nor the state hash depend on
//! when it is removed.

use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state::Consumption;

/// The number of keys after which an entry stops removing consumer states. Each state counts as at
/// least [`KEYS_MIN`] keys.
const KEYS_REMOVED_MAX: usize = 1000;
const KEYS_MIN: usize = 5;
/// A consumer state with more keys than this is removed with one range deletion per table. Smaller
/// states use point deletions, because there may be thousands of them and every range tombstone
/// slows later reads.
const KEYS_DELETED_SINGLY_MAX: usize = 2000;
/// The tables whose keys start with a group ID and a topic ID.
const CONSUMPTION_TABLES: [u8; 6] = [
    table::PROGRESS,
    table::INFLIGHT,
    table::BEHIND,
    table::SUBSCRIPTIONS,
    table::LITE_SUBSCRIPTION,
    table::LOCK,
];

impl Step<'_> {
    /// Removes a bounded number of consumer states of deleted topics and groups.
    pub(super) fn remove_deleted(&mut self, state: &mut State) {
        let mut count = 0;
        while count < KEYS_REMOVED_MAX {
            let Some((ids, consumption)) = state.consumptions.take_deleted() else { return };
            count += self.delete_keys_of(ids, &consumption).max(KEYS_MIN);
            state.gone.push(Box::new(consumption));
        }
    }

    /// Deletes a consumer state from the store without changing the state hash. Returns the number
    /// of keys that it enumerated.
    fn delete_keys_of(&mut self, ids: (u32, u32), consumption: &Consumption) -> usize {
        let prefix = |table| keys::key(table, &[ids.0, ids.1]);
        let of_queue = |table, queue_id| keys::key(table, &[ids.0, ids.1, queue_id]);
        let queues = || consumption.each_from(0);
        let cursors = queues().map(|(queue_id, _)| of_queue(table::PROGRESS, queue_id));
        let inflight = queues().flat_map(|(queue_id, progress)| {
            let key =
                move |offset| keys::offset_key(table::INFLIGHT, &[ids.0, ids.1, queue_id], offset);
            progress.inflight.keys().copied().map(key)
        });
        let lite = consumption.lite.members().flat_map(|(client_id, queue_ids)| {
            queue_ids.iter().map(move |id| keys::lite_subscription_key(ids, *id, client_id))
        });
        let locks = consumption.locks.keys().map(|queue_id| of_queue(table::LOCK, *queue_id));
        // List the cursors first, so that a state with very many cursors reaches the limit early.
        let all = cursors.chain(inflight).chain(lite).chain(locks);
        let mut found = vec![prefix(table::SUBSCRIPTIONS)];
        found.extend(all.take(KEYS_DELETED_SINGLY_MAX));
        if found.len() <= KEYS_DELETED_SINGLY_MAX && queues().any(|(_, it)| it.behind_count > 0) {
            let behind = prefix(table::BEHIND);
            self.scan(&behind, &keys::end_of(&behind), |key| {
                found.push(key.to_vec());
                found.len() <= KEYS_DELETED_SINGLY_MAX
            });
        }
        if found.len() <= KEYS_DELETED_SINGLY_MAX {
            found.iter().for_each(|key| self.batch.delete_unhashed(key));
        } else {
            for from in CONSUMPTION_TABLES.map(prefix) {
                self.batch.delete_range_unhashed(&from, &keys::end_of(&from));
            }
        }
        found.len()
    }
}

impl State {
    /// Returns whether later entries still have garbage to remove.
    pub(crate) fn has_forgotten(&self) -> bool {
        self.consumptions.has_forgotten() || !self.deleted_parents.is_empty()
    }

    /// Removes up to `count` lite topics of a purged topic from the retention index.
    pub(super) fn sweep_lite(&mut self, count: usize) {
        let Some((topic, from)) = self.deleted_parents.pop() else { return };
        let mut rest = topic.lite.each_from(from);
        for (queue_id, lite) in rest.by_ref().take(count) {
            self.oldest.remove(&(lite.queue.first.enqueued_index, topic.record.id, queue_id));
        }
        let next = rest.map(|(queue_id, _)| queue_id).next();
        match next {
            Some(next) => self.deleted_parents.push((topic, next)),
            None => self.gone.push(Box::new(topic)),
        }
    }

    /// Marks the consumer states of deleted topics and groups as garbage after loading, because the
    /// store may still contain them.
    pub(in crate::state) fn find_deleted(&mut self) {
        for (group_id, topic_id) in Vec::from_iter(self.consumptions.iter().map(|(ids, _)| ids)) {
            if !self.topics.contains_key(&topic_id) {
                self.consumptions.delete_of_topic(topic_id);
            }
            if !self.groups.contains_key(&group_id) {
                self.consumptions.delete_of_group(group_id);
            }
        }
    }
}
