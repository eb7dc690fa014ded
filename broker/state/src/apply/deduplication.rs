//! Deduplication by a message property (`DESIGN.md#deduplication`).
//!
//! The table of idempotency keys lists a deduplication key from the moment at which its message is certain to
//! be delivered unless it is recalled. For a half message, that is the commit.

use raftmq_proto::ids::TopicId;

use super::{ApplyContext, ApplyError};
use crate::command::{NewMessage, Visibility};
use crate::key_index::DedupEntry;
use crate::{Sent, key_index};

impl ApplyContext<'_> {
    /// Like [`Self::send_message`], but first deduplicates the message by its deduplication key.
    pub(super) fn send_once(
        &mut self,
        topic_id: TopicId,
        message: NewMessage,
    ) -> Result<Option<Sent>, ApplyError> {
        let is_half = matches!(message.visibility, Visibility::OnCommit(_));
        if message.deduplication_key.is_empty() || is_half {
            return self.send_message(topic_id, message);
        }
        let key = message.deduplication_key.clone();
        if let Some(original) = self.find_by_deduplication_key(topic_id, &key) {
            return Ok(Some(original));
        }
        let sent = self.send_message(topic_id, message)?;
        if let Some(sent) = sent.as_ref().filter(|sent| !sent.is_duplicate) {
            self.record_deduplication_key(topic_id, &key, sent);
        }
        Ok(sent)
    }

    /// Returns the result for a duplicate if the deduplication window has a message with this key. A
    /// recalled message does not count, so that its producer can schedule it again.
    pub(super) fn find_by_deduplication_key(&self, topic_id: TopicId, key: &[u8]) -> Option<Sent> {
        if key.is_empty() {
            return None;
        }
        let original = self.find_idempotency_key(&key_index::message_id_name(topic_id, key))?;
        let may_be_recalled = original.timer.is_some_and(|timer| self.may_be_recalled(&timer));
        (!may_be_recalled).then(|| original.to_duplicate())
    }

    /// Starts the deduplication window of a key, unless it is empty.
    pub(super) fn record_deduplication_key(&mut self, topic_id: TopicId, key: &[u8], sent: &Sent) {
        if !key.is_empty() {
            self.record_idempotency_key(&key_index::message_id_name(topic_id, key), sent);
        }
    }

    /// Like [`Self::find_duplicate`], for a name whose window no number of messages can shorten.
    pub(super) fn find_idempotency_key(&self, name: &[u8]) -> Option<DedupEntry> {
        // The message ID table has the newest row of a half message.
        // STORED BY 0.3.0: It also has all idempotency keys of that version.
        let tables = [&self.state.idempotency_keys, &self.state.message_id_index];
        let rows = tables.into_iter().filter_map(|table| self.find_in_window(table, name));
        rows.max_by_key(|row| row.written_at)
    }

    /// Starts the window of a name for [`Self::find_idempotency_key`].
    pub(super) fn record_idempotency_key(&mut self, name: &[u8], sent: &Sent) {
        if !self.state.rules.has_idempotency_table {
            return self.add_message_id_row(name, sent, None);
        }
        self.state.idempotency_keys.add(self.batch, self.now, name, sent, None);
    }
}
