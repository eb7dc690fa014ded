//! Marks the end of a restore or a recovery, after which queue offsets can belong to other messages than before.

use raftmq_proto::ids::QueueId;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use super::{ApplyContext, keys};

/// The last restore or recovery of a broker group. No command reads it, so it is not part of the state hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restore {
    /// The index of the entry that has ended it.
    pub index: LogIndex,
    /// The log time up to which it has restored the data.
    pub time: LogTime,
    /// The log time of the first send since, if there was one.
    pub resumed_at: Option<LogTime>,
}

impl Restore {
    pub(crate) fn load(store: &StateStore) -> Option<Self> {
        let value = store.get(&keys::RESTORE)?;
        Some(Self {
            index: keys::log_index_at(&value, 0),
            time: LogTime(keys::u64_at(&value, 8)),
            resumed_at: (value.len() > 16).then(|| LogTime(keys::u64_at(&value, 16))),
        })
    }
}

impl ApplyContext<'_> {
    /// Resets each cursor to its committed offset, so that running remoting consumers move there.
    pub(super) fn end_recovery(&mut self) {
        let mut positions = Vec::new();
        for (ids, consumer) in self.state.consumer_states.iter() {
            let cursors = consumer.cursors_from(QueueId(0)).filter(|(id, _)| !crate::is_lite(*id));
            positions
                .extend(cursors.map(|(queue_id, cursor)| (ids, queue_id, cursor.commit_offset())));
        }
        for (ids, queue_id, offset) in positions {
            self.begin_reset(ids, queue_id, offset);
            self.put_cursor(ids, queue_id);
        }
        self.put_restore(Restore { index: self.index, time: self.now, resumed_at: None });
    }

    /// Records a send, if it is the first since a restore.
    pub(super) fn resume_after_restore(&mut self) {
        if let Some(restore @ Restore { resumed_at: None, .. }) = self.state.restore {
            self.put_restore(Restore { resumed_at: Some(self.now), ..restore });
        }
    }

    fn put_restore(&mut self, restore: Restore) {
        let numbers = [restore.index.get(), restore.time.get()];
        let numbers = numbers.into_iter().chain(restore.resumed_at.map(LogTime::get));
        let value: Vec<u8> = numbers.flat_map(u64::to_be_bytes).collect();
        self.batch.put_unhashed(&keys::RESTORE, &value);
        self.state.restore = Some(restore);
    }
}
