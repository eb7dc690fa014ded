//! Adds and removes outbox records, and stores the records of other broker groups once.

use prost::Message as _;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyResult, CommandReply};
use crate::command;
use crate::keys::{self, sequence_key};

impl ApplyContext<'_> {
    pub(super) fn add_to_outbox(&mut self, records: &[wire::OutboxRecord]) {
        for (part, record) in (0..).zip(records) {
            let sequence = self.nonce();
            let entry = self.state.outbox.push(sequence, part, record);
            self.batch.put(&entry.key(), &record.encode_to_vec());
        }
    }

    /// Stores each send whose sequence number is new to its topic.
    pub(super) fn store_forwarded(
        &mut self,
        sends: Vec<command::Send>,
        sequences: &[wire::OutboxSequence],
    ) -> ApplyResult {
        sends.iter().try_for_each(|send| self.check_send(send))?;
        for (send, sequence) in sends.into_iter().zip(sequences) {
            if self.record_sequence(send.topic_id, sequence) {
                self.send(send).expect("a checked send must succeed");
            }
        }
        Ok(CommandReply::Done)
    }

    /// Records that a topic has a sequence number, and returns whether that number is new.
    pub(super) fn record_sequence(
        &mut self,
        topic_id: TopicId,
        sequence: &wire::OutboxSequence,
    ) -> bool {
        let is_new = !self.state.outbox.has_received(topic_id, sequence);
        if is_new {
            self.state.outbox.set_received(topic_id, sequence);
            self.batch.put(&sequence_key(topic_id, sequence), &sequence.encode_to_vec());
        }
        is_new
    }

    pub(super) fn purge_sequences(&mut self, topic_id: TopicId) {
        for sequence in self.state.outbox.received_by(topic_id) {
            self.state.outbox.remove_received(topic_id, &sequence);
            self.batch.delete(&sequence_key(topic_id, &sequence));
        }
    }

    pub(super) fn handover(&mut self, command: &wire::Handover) -> CommandReply {
        if let Some(stream) = &command.stream {
            while let Some(entry) = self.state.outbox.pop(stream, command.sequence) {
                self.batch.delete(&entry.key());
            }
        }
        self.record_handover(command.confirmed_index);
        CommandReply::Done
    }

    /// See [`crate::State::handover_index`].
    pub(super) fn record_handover(&mut self, confirmed_index: u64) {
        self.state.handover_index = self.state.handover_index.max(confirmed_index);
        self.batch.put(&keys::HANDOVER_INDEX, &self.state.handover_index.to_be_bytes());
    }
}
