//! The commit command, which acknowledges deliveries and stores messages atomically.

use raftmq_proto::ids::{QueueId, TopicId};

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, Sent};
use crate::{NO_OFFSET, command, key_index};

/// The topic under which the deduplication window lists the IDs of commits. No topic has this ID.
const COMMITS: TopicId = TopicId(0);
/// The row of a transaction stores its outcome as the queue ID.
const COMMITTED: QueueId = QueueId(0);
const ABORTED: QueueId = QueueId(1);

impl ApplyContext<'_> {
    pub(super) fn commit(&mut self, command: command::Commit) -> ApplyResult {
        let command::Commit { header, sends } = command;
        if !header.sequences.is_empty() {
            return self.store_forwarded(sends, &header.sequences);
        }
        // STORED BY 0.3.0: That version identified a commit without its topics. Look up that name too, so
        // that a commit that is retried across an upgrade is not applied twice.
        let short_name = key_index::message_id_name(COMMITS, &header.id);
        let mut name = short_name.clone();
        if self.state.rules.identifies_commits_by_topics {
            let id = [&header.id[..], &[0], &header.topics_hash.to_be_bytes()].concat();
            name = key_index::message_id_name(COMMITS, &id);
        }
        if let Some(ended) =
            self.find_idempotency_key(&name).or_else(|| self.find_idempotency_key(&short_name))
        {
            return Ok(if ended.to_duplicate().queue_id == ABORTED {
                CommandReply::Aborted
            } else {
                CommandReply::Done
            });
        }
        if header.aborts {
            self.record_commit(&name, ABORTED);
            return Ok(CommandReply::Aborted);
        }
        sends.iter().try_for_each(|send| self.check_send(send))?;
        for receipt in &header.receipts {
            if self.state.move_role(receipt.topic_id()).holds_consumers() {
                return Err(ApplyError::TopicMoved);
            }
            // Another consumer may have committed its own output for a message that is already consumed.
            if !self.check_receipt(receipt)? {
                return Err(ApplyError::ReceiptExpired);
            }
        }

        for receipt in &header.receipts {
            self.consume(receipt);
        }
        for send in sends {
            self.send(send).expect("a checked send must succeed");
        }
        self.add_to_outbox(&header.outbox);
        self.record_commit(&name, COMMITTED);
        Ok(CommandReply::Done)
    }

    fn record_commit(&mut self, name: &[u8], outcome: QueueId) {
        let row = Sent { queue_id: outcome, offset: NO_OFFSET, is_duplicate: false, timer: None };
        self.record_idempotency_key(name, &row);
    }
}
