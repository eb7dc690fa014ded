//! Deduplication by a message property (`docs/decisions/0008-message-id-window.md`).
//!
//! The message ID table lists a deduplication key from the moment at which its message is certain to
//! be delivered unless it is recalled. For a half message, that is the commit.

use raftmq_proto::ids::TopicId;

use super::{ApplyContext, ApplyError};
use crate::command::{NewMessage, Visibility};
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
        let original = self.find_duplicate(&key_index::message_id_name(topic_id, key))?;
        let may_be_recalled = original.timer.is_some_and(|timer| self.may_be_recalled(&timer));
        (!may_be_recalled).then(|| original.to_duplicate())
    }

    /// Starts the deduplication window of a key, unless it is empty.
    pub(super) fn record_deduplication_key(&mut self, topic_id: TopicId, key: &[u8], sent: &Sent) {
        if !key.is_empty() {
            self.record_message_id(topic_id, key, sent);
        }
    }
}
