//! Adapts the commands that follow a gap in the log.
//!
//! Offline recovery rebuilds a broker group from a backup or from the logs of stopped nodes. It
//! skips the entries that have no intact copy, which leaves a gap. Those entries may have assigned
//! offsets and topic IDs, so the numbers in later commands may now mean something else. A running
//! node never skips an entry.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};

use super::{ApplyContext, State};
use crate::claims::FIRST_EPHEMERAL_ID;
use crate::command::{self, Command, NewMessage, Visibility};

/// What recovery knows about the topics after it has skipped entries.
pub(super) struct Gaps {
    /// The first topic ID that was unassigned at the first gap. Lower IDs keep their meaning.
    first_uncertain_id: TopicId,
    /// Maps the ID that a topic has in the log to its ID in the recovered state. It is learned from
    /// sends, whose records (encoded messages) contain the topic name.
    current_ids: BTreeMap<TopicId, TopicId>,
    /// The topics that were closed at a gap, that is, soft-deleted or moved to another broker
    /// group. A skipped entry may have reopened them by undeleting them or moving them back.
    closed_topics: BTreeSet<TopicId>,
}

impl Gaps {
    pub(super) fn new(state: &State) -> Self {
        Self {
            first_uncertain_id: state.next_topic_id,
            current_ids: BTreeMap::new(),
            closed_topics: BTreeSet::new(),
        }
    }

    /// Records a gap after the entries that `state` has applied.
    pub(super) fn add(&mut self, state: &State) {
        let moved = state.topics.iter().filter(|(_, topic)| topic.move_role.is_fenced());
        self.closed_topics.extend(moved.chain(&state.deleted_topics).map(|(id, _)| *id));
    }

    /// Returns the current ID of the topic that has the ID `logged` in the log, if it is known.
    fn current_id(&self, logged: TopicId) -> Option<TopicId> {
        let unchanged = (logged < self.first_uncertain_id).then_some(logged);
        self.current_ids.get(&logged).copied().or(unchanged)
    }
}

fn decode_record(message: &NewMessage) -> wire::Message {
    wire::Message::decode(message.record.clone()).unwrap_or_default()
}

impl ApplyContext<'_> {
    /// Returns `command` with current topic IDs, or `None` if it must be ignored.
    pub(super) fn adapt_after_gap(
        &mut self,
        gaps: &mut Gaps,
        mut command: Command,
    ) -> Option<Command> {
        match &mut command {
Command::UpdateCatalog(update) => self.adapt_catalog_update(gaps, update),
            Command::ImportTopic(step) => self.adapt_import(step),
            // Ephemeral topics do not survive a recovery.
            Command::Send(send) if send.topic_id.get() >= FIRST_EPHEMERAL_ID => return None,
            Command::Commit(commit) => {
            commit.header.receipts.clear();
            commit.sends.retain(|send| send.topic_id.get() < FIRST_EPHEMERAL_ID);
            for send in &mut commit.sends {
                self.resolve_topic(gaps, send);
                self.resolve_lite_topics(send);
            }
            }
            Command::Send(send) => {
                self.resolve_topic(gaps, send);
                self.resolve_lite_topics(send);
            }
            Command::EndTransaction(wire::EndTransaction { topic_id, .. })
            | Command::Recall(wire::Recall { topic_id, .. })
            | Command::SplitQueues(wire::SplitQueues { topic_id, .. })
            | Command::CreateLiteTopics(wire::CreateLiteTopics { topic_id, .. })
            | Command::UndeleteTopic(wire::UndeleteTopic { topic_id, .. })
            | Command::PurgeTopic(wire::PurgeTopic { topic_id })
            | Command::AppendMoved(wire::AppendMoved { topic_id, .. }) => {
                if let Some(id) = gaps.current_id(TopicId(*topic_id)) {
                    *topic_id = id.get();
                } else {
                    // No send has revealed which topic this ID means, so that topic has no messages
                    // yet. Ignoring the command or applying it to another empty topic therefore
                    // loses none. The command may have reopened a topic, so it counts as a gap. It
                    // is applied unchanged only if no topic is known to have a different ID than in
                    // the log.
                    gaps.add(self.state);
                    if gaps.current_ids.iter().any(|(logged, current)| logged != current) {
                        return None;
                    }
                }
            }
            // These commands refer to offsets, which may have shifted. Ignoring them can cause
            // redeliveries but never skips a message.
            Command::Pop(_)
            | Command::Ack(_)
            | Command::Release(_)
            | Command::ChangeInvisible(_)
            | Command::DeadLetter(_)
            | Command::Renew(_)
            | Command::LoadRetries(_)
            | Command::SetOffsets(_)
            | Command::CreateSubscription(_)
            | Command::DeleteSubscription(_)
            | Command::CommitOffsets(_)
            | Command::Redrive(_)
            | Command::Discard(_)
            | Command::TrimThrough(_)
            // Ignoring a count only makes the broker check the transaction once more.
            | Command::CountChecks(_)
            // The recovered broker group reevaluates retention itself.
            | Command::Trim(_)
            | Command::TrimQueues(_)
            | Command::ExpireMessages(_)
            | Command::ExpireLiteTopics(_) => return None,
            _ => (),
        }
        Some(command)
    }

    /// Directs `send` to the topic that its records name. Creates or reopens that topic if the
    /// command that did so was skipped.
    fn resolve_topic(&mut self, gaps: &mut Gaps, send: &mut command::Send) {
        let Some(first) = send.messages.first() else { return };
        let record = decode_record(first);
        let logged_id = send.topic_id;
        let known_id = gaps.current_id(logged_id);
        let candidate_id = known_id.unwrap_or(logged_id);
        // A record that a consumer sent back to a retry or dead-letter topic (whose names start
        // with `%`) still names its original topic, so such a send is directed by ID.
        let may_be_retry = known_id.is_some() || record.retries > 0;
        let name = self.state.topic_including_deleted(candidate_id).map(|topic| &topic.record.name);
        if record.topic.is_empty() || may_be_retry && name.is_some_and(|name| name.starts_with('%'))
        {
            send.topic_id = candidate_id;
            return;
        }
        let is_target = name == Some(&record.topic);
        if (is_target || known_id.is_some()) && gaps.closed_topics.remove(&candidate_id) {
            self.reopen_after_gap(candidate_id, &record.topic);
        } else if is_target {
            // The ID and the name agree, so the topic is not recreated even if it is deleted. It
            // was then deleted after the gap, and the original broker group rejected this send too.
            gaps.current_ids.insert(logged_id, candidate_id);
            send.topic_id = candidate_id;
            return;
        }
        if self.state.topic(&record.topic).is_none() {
            self.recreate_topic(&record, first);
        }
        send.topic_id = self.state.topic(&record.topic).map_or(logged_id, |topic| topic.id());
        if record.retries == 0 {
            gaps.current_ids.insert(logged_id, send.topic_id);
        }
    }

    /// Restores a deleted topic under `name`, or moves a topic back to this broker group.
    fn reopen_after_gap(&mut self, id: TopicId, name: &str) {
        tracing::warn!(topic = name, "reopening a topic that a missing log entry had reopened");
        let undelete = wire::UndeleteTopic { topic_id: id.get(), name: name.to_owned() };
        // If the name is taken, the messages go to the topic that has it.
        let _ = self.undelete_topic(undelete);
        self.end_export(name);
        self.add_to_catalog(name);
    }

    /// Writes the catalog entry of a topic that a skipped entry had created or reopened.
    fn add_to_catalog(&mut self, name: &str) {
        let Some(topic) = self.state.topic(name).filter(|topic| topic.record.uid != 0) else {
            return;
        };
        let catalog = &self.state.catalog;
        let definition = wire::TopicDefinition {
            queue_count: topic.record.queue_count,
            settings: topic.record.settings.clone(),
            ..Default::default()
        };
        let entry = wire::CatalogEntry {
            kind: Kind::Topic.into(),
            name: name.to_owned(),
            id: topic.record.uid,
            revision: catalog.header.version().revision.max(1),
            placement: vec![catalog.local_member_id],
            definition: Some(Definition::Topic(definition)),
            final_settings: None,
            created_ms: self.state.clock.to_wall(LogTime(topic.record.created_ms)).get(),
        };
        self.put_catalog_entry(entry);
    }

    /// Makes a step of a move apply although its predecessor may have been skipped. Without all its
    /// rows, a cursor would skip messages, so it is rewound.
    fn adapt_import(&mut self, step: &mut wire::ImportTopic) {
        if !(step.consumer_rows.is_empty() && step.pending.is_empty())
            && let Some(mut import) = self.state.moves.import(&step.topic).cloned()
        {
            self.advance_import(&mut import, wire::MovePhase::Writable);
            self.state.insert_import(import);
        }
        step.previous_step_id =
            self.state.moves.import(&step.topic).map_or(0, |import| import.step_id);
        step.consumer_rows
            .retain(|row| matches!(row.value, Some(wire::moved_consumer_row::Value::Cursor(_))));
        step.consumer_rows.iter_mut().for_each(|row| row.offset = 0);
    }

    /// Makes an update apply although its predecessor may have been skipped.
    fn adapt_catalog_update(&mut self, gaps: &mut Gaps, update: &mut wire::UpdateCatalog) {
        update.replaces = self.state.catalog.header.version;
        for effect in update.effects.drain(..).filter_map(Command::from_effect) {
            if let Some(effect) = self.adapt_after_gap(gaps, effect) {
                let _rejected = self.apply_command(effect);
            }
        }
    }

    /// Creates the topic that `record` names, with one queue and the type of `message`.
    fn recreate_topic(&mut self, record: &wire::Message, message: &NewMessage) {
        let is_local = !names::is_user_topic(&record.topic);
        let created = self.create_topic(wire::CreateTopic {
            name: record.topic.clone(),
            queue_count: 1,
            uid: if is_local { 0 } else { command::key_hash(&record.topic) | 1 },
            consumers: Vec::new(),
            settings: Some(wire::TopicSettings {
                message_types: vec![record.message_type],
                compacted: Some(matches!(message.visibility, Visibility::Compacted { .. })),
                ..Default::default()
            }),
        });
        self.add_to_catalog(&record.topic);
        tracing::warn!(
            topic = record.topic,
            is_created = created.is_ok(),
            "recreating a topic that a missing log entry had created"
        );
    }

    /// Directs each message to the lite topic that its record names, which is created if necessary.
    fn resolve_lite_topics(&mut self, send: &mut command::Send) {
        for message in send.messages.iter_mut().filter(|message| crate::is_lite(message.queue_id)) {
            let Some(name) = decode_record(message).lite_topic else { continue };
            let create =
                wire::CreateLiteTopics { topic_id: send.topic_id.get(), names: vec![name.clone()] };
            if self.create_lite(&create).is_ok()
                && let Some(topic) = self.state.topics.get(&send.topic_id)
            {
                message.queue_id = topic.lite.id(&name).unwrap_or(message.queue_id);
            }
        }
    }
}
