//! The phases of a move in its source and its target. `import` stores the data that it carries.

use std::sync::Arc;

use prost::Message as _;
use raftmq_proto::ids::{QueueId, TopicId, TopicQueue};
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;

use super::import::{Step, rejection};
use super::{ApplyContext, ApplyError, ApplyResult, CommandReply};
use crate::catalog::Kind;
use crate::command::Command;
use crate::keys::{self, table};
use crate::moves::{QUEUES_MAX, next_step_id};
use crate::{Queue, TimeScale, queue_index};

/// The number of earlier places whose receipt handles stay valid.
const ORIGINS_MAX: usize = 16;

impl ApplyContext<'_> {
    /// Rejects a command that would change what a move is copying. A send has its own check.
    pub(super) fn check_not_moving(&self, command: &Command) -> Result<(), ApplyError> {
        let is_held = |topic_id| self.state.move_role(TopicId(topic_id)).holds_consumers();
        let is_rejected = match command {
            Command::Ack(wire::Ack { receipt, .. })
            | Command::ChangeInvisible(wire::ChangeInvisible { receipt, .. })
            | Command::DeadLetter(wire::DeadLetter { receipt, .. }) => {
                is_held(receipt.unwrap_or_default().topic_id)
            }
            Command::Release(release) => release
                .unprocessed
                .iter()
                .chain(&release.failed)
                .any(|receipt| is_held(receipt.topic_id)),
            Command::Pop(wire::Pop { topic_id, .. })
            | Command::LoadRetries(wire::LoadRetries { topic_id, .. })
            | Command::SetOffsets(wire::SetOffsets { topic_id, .. })
            | Command::CommitOffsets(wire::CommitOffsets { topic_id, .. })
            | Command::AddFilter(wire::AddFilter { topic_id, .. })
            | Command::CreateSubscription(wire::CreateSubscription { topic_id, .. })
            | Command::DeleteSubscription(wire::DeleteSubscription { topic_id, .. })
            | Command::SubscribeLite(wire::SubscribeLite { topic_id, .. })
            | Command::Recall(wire::Recall { topic_id, .. })
            | Command::EndTransaction(wire::EndTransaction { topic_id, .. }) => is_held(*topic_id),
            Command::CreateLiteTopics(wire::CreateLiteTopics { topic_id, .. })
            | Command::AppendMoved(wire::AppendMoved { topic_id, .. }) => {
                self.state.move_role(TopicId(*topic_id)).is_fenced()
            }
            _ => false,
        };
        if is_rejected { Err(ApplyError::TopicMoved) } else { Ok(()) }
    }

    pub(super) fn export_topic(&mut self, command: wire::ExportTopic) -> ApplyResult {
        let name = &command.topic;
        let running = self.running_move(name, command.move_id)?;
        match self.state.moves.committed_phase(name, running.id) {
            Some(phase) if phase >= command.phase() => return Ok(CommandReply::Done),
            Some(_) => (),
            None if running.is_cancelled => return Err(rejection("the move was cancelled")),
            None if command.phase() != MovePhase::Fenced => {
                return Err(rejection("the source has not fenced the topic"));
            }
            None => (),
        }
        let topic_id = self.state.topic(name).ok_or(ApplyError::TopicNotFound)?.id();
        self.interrupt_consumers(topic_id);
        if command.phase() == MovePhase::Complete {
            self.record_handover(self.index.get() - 1);
            self.state.topic_ids.remove(name);
            self.state.hide_topic(topic_id);
            self.purge_topic(topic_id);
            self.resume_timers();
        }
        self.change_route(name);
        let export = wire::ExportTopic { topic_id: topic_id.get(), ..command };
        self.batch.put(&keys::name_key(table::EXPORT, &export.topic), &export.encode_to_vec());
        self.state.insert_export(export);
        Ok(CommandReply::Done)
    }

    fn running_move(&self, topic: &str, move_id: u64) -> Result<wire::PlannedMove, ApplyError> {
        let running = self.state.catalog.running_move(topic).filter(|found| found.id == move_id);
        running.ok_or_else(|| rejection("this copy of the catalog does not list the move"))
    }

    /// Wakes the waiting requests of a topic, and makes its dispatchers discard their selections.
    fn interrupt_consumers(&mut self, topic_id: TopicId) {
        for ids in self.state.consumer_states.ids_for_topic(topic_id).collect::<Vec<_>>() {
            self.state.consumer_state(ids).last_reset_index = self.index;
        }
        let count = self.state.topics.get(&topic_id).map_or(0, |topic| topic.queues.len());
        let queues = QueueId::all().take(count);
        self.queues_to_wake.extend(queues.map(|queue_id| TopicQueue::new(topic_id, queue_id)));
    }

    /// Returns whether a due timer must not fire, because the target would miss its effect.
    pub(super) fn is_timer_suspended(&self, value: &[u8]) -> bool {
        let catalog = &self.state.catalog;
        if catalog.moving_from(catalog.local_member_id, "").next().is_none() {
            return false;
        }
        let record: wire::TimerRecord = crate::decode(value);
        self.state.move_role(record.topic_id()).is_fenced()
            || record.newest.is_some() && self.state.is_moving_away(record.topic_id())
    }

    /// Makes the next scan of the timers revisit the suspended timers.
    pub(super) fn resume_timers(&mut self) {
        for scale in TimeScale::ALL {
            let first = wire::Timer { due_ms: scale.due_at(0), ..Default::default() };
            self.state.next_due.include(first);
        }
    }

    /// Ends the export and the import of a topic, unless its new catalog entry still needs them.
    pub(super) fn reconcile_moves(&mut self, entry: &wire::CatalogEntry) {
        let name = &entry.name;
        let member_id = self.state.catalog.local_member_id;
        // The records may stem from another member, whose backup this broker group has restored.
        let running = entry.moves().first();
        let outbound = running.filter(|first| first.source_member_id == member_id);
        let inbound = running.filter(|first| first.target_member_id == member_id);
        if self.state.catalog.running_move(name).is_some() {
            self.resume_timers();
        }
        if let Some(export) = self.state.moves.export(name) {
            let forwards = export.phase() == MovePhase::Complete
                && export.uid == entry.id
                && !entry.is_deleted()
                && !entry.is_placed_in(member_id);
            if !forwards && outbound.is_none_or(|planned| planned.id != export.move_id) {
                self.end_export(name);
            }
        }
        if let Some(import) = self.state.moves.import(name)
            && inbound.is_none_or(|planned| planned.id != import.move_id)
        {
            // A restored target may have lost the rest of a move that its source has completed.
            let is_restored =
                self.state.catalog.broker_group_id() != Some(import.target_broker_group_id);
            if self.has_incomplete_copy(name) && (is_restored || self.has_lost_source(name)) {
                self.keep_incomplete_copy(name);
            } else {
                self.end_import(name);
            }
        }
    }

    /// Returns whether the Raft group from which a topic was being imported is no longer a member. Its
    /// successor, if it has one, may lack the copied messages.
    fn has_lost_source(&self, name: &str) -> bool {
        let import = self.state.moves.import(name);
        let source = import.and_then(|import| import.source.as_ref()?.origins.first());
        source.is_some_and(|source| {
            self.state.catalog.header.find_member(source.broker_group_id).is_none()
        })
    }

    /// Returns whether an import has messages in queues that are not open yet.
    fn has_incomplete_copy(&self, name: &str) -> bool {
        let Some(import) = self.state.moves.import(name) else { return false };
        let Some(topic) = self.state.topics.get(&TopicId(import.topic_id)) else { return false };
        let bytes = match import.first_queue {
            0 => topic.stored_bytes(),
            _ => topic.incoming.iter().map(Queue::stored_bytes).sum(),
        };
        import.phase() == MovePhase::Copying && bytes > 0
    }

    /// Ends an import whose source may no longer have the copied messages, and quarantines them. The
    /// queues of a merge belong to a live topic, so they are opened instead.
    fn keep_incomplete_copy(&mut self, name: &str) {
        let Some(import) = self.state.remove_import(name) else { return };
        self.batch.delete(&keys::name_key(table::IMPORT, name));
        if import.first_queue > 0 {
            self.open_incoming(&import);
            self.admit_consumers(&import);
            return;
        }
        if !self.state.topics.contains_key(&TopicId(import.topic_id)) {
            return;
        }
        self.open_incoming(&import);
        let quarantine =
            wire::DeleteTopic { name: name.to_owned(), placement: Vec::new(), quarantines: true };
        self.delete_topic(&quarantine).expect("the copy has its name");
    }

    pub(super) fn end_export(&mut self, name: &str) {
        if let Some(export) = self.state.remove_export(name) {
            self.batch.delete(&keys::name_key(table::EXPORT, name));
            self.interrupt_consumers(TopicId(export.topic_id));
        }
    }

    /// Removes the record of an import, and its queues unless they are open.
    fn end_import(&mut self, name: &str) {
        let Some(import) = self.state.remove_import(name) else { return };
        self.batch.delete(&keys::name_key(table::IMPORT, name));
        let topic_id = TopicId(import.topic_id);
        match import.phase() {
            MovePhase::Copying if import.first_queue == 0 => {
                self.state.hide_topic(topic_id);
                self.purge_topic(topic_id);
            }
            MovePhase::Copying => self.discard_incoming(topic_id),
            MovePhase::Writable => {
                self.rewind_imported(&import);
                self.admit_consumers(&import);
            }
            _ => (),
        }
    }

    /// Discards the copies that started before `log_index`, because they are about to lose messages.
    /// Their sources start again.
    pub(super) fn discard_copies_before(&mut self, log_index: LogIndex) {
        let affected =
            self.state.moves.copies().filter(|import| import.first_index < log_index.get());
        for name in affected.map(|import| import.topic.clone()).collect::<Vec<_>>() {
            self.end_import(&name);
        }
    }

    /// Rewinds the imported cursors, which would skip the deliveries that a lost source has not sent.
    fn rewind_imported(&mut self, import: &wire::ImportRecord) {
        let topic_id = TopicId(import.topic_id);
        let mut cursors = Vec::new();
        for (ids, consumer) in self.state.consumer_states.for_topic(topic_id) {
            cursors.extend(
                consumer
                    .cursors_from(QueueId(import.first_queue))
                    .map(|(queue_id, _)| (ids, queue_id)),
            );
        }
        for (ids, queue_id) in cursors {
            let queue = self.state.queue(topic_id, queue_id).copied().unwrap_or_default();
            self.move_cursor(ids, queue_id, queue.min);
        }
    }

    fn discard_incoming(&mut self, topic_id: TopicId) {
        let Some(topic) = self.state.topics.get(&topic_id) else { return };
        for (queue_id, queue) in QueueId::all().skip(topic.queues.len()).zip(topic.incoming.clone())
        {
            let ids = TopicQueue::new(topic_id, queue_id);
            self.state.set_queue_head(topic_id, queue_id, None);
            self.batch.delete(&keys::key(table::QUEUE, ids));
            self.index_writes.discard(topic_id, Some(queue_id));
            let blocks = queue_index::block_keys(ids, queue.min..queue.max);
            self.delete_prefix(&keys::key(table::INDEX, ids), blocks);
        }
        if let Some(topic) = self.state.topics.get_mut(&topic_id) {
            topic.queued_bytes -= topic.incoming.iter().map(Queue::stored_bytes).sum::<u64>();
            topic.incoming.clear();
        }
        // Later queues reuse these IDs.
        self.store_foreign_redrives(topic_id);
        self.state.index_cache = Default::default();
    }

    pub(super) fn import_topic(&mut self, command: wire::ImportTopic) -> ApplyResult {
        self.running_move(&command.topic, command.move_id)?;
        let import = match &command.begin {
            Some(source) => wire::ImportRecord {
                step_id: self.nonce(),
                target_broker_group_id: self.state.catalog.broker_group_id().unwrap_or(0),
                ..self.begin_import(&command, source)?
            },
            None => self.continue_import(&command)?,
        };
        self.batch.put(&keys::name_key(table::IMPORT, &import.topic), &import.encode_to_vec());
        self.state.insert_import(import.clone());
        Ok(CommandReply::Imported(Box::new(import)))
    }

    fn begin_import(
        &mut self,
        command: &wire::ImportTopic,
        source: &wire::BeginImport,
    ) -> Result<wire::ImportRecord, ApplyError> {
        let name = &command.topic;
        if let Some(import) = self.state.moves.import(name)
            && (import.source.as_ref() == Some(source) || import.phase() != MovePhase::Copying)
        {
            return Ok(import.clone());
        }
        let local = self.state.topic(name);
        if local.is_some_and(|topic| {
            !topic.record.settings().can_be_spread() || topic.move_role.is_fenced()
        }) {
            return Err(rejection("the target has a conflicting copy of the topic"));
        }
        let keeps_copy = self.has_lost_source(name) && self.has_incomplete_copy(name);
        let kept_count =
            if keeps_copy { local.map_or(0, |topic| topic.incoming.len() as u32) } else { 0 };
        let first_queue = local.map_or(0, |topic| topic.record.queue_count) + kept_count;
        let queue_count = first_queue.saturating_add(source.queue_count);
        if source.queue_count == 0 || queue_count > QUEUES_MAX {
            return Err(rejection(&format!(
                "the topic would have {queue_count} queues in the target, and the limit is \
                 {QUEUES_MAX}; cancel the move, and choose a broker group without this topic"
            )));
        }
        let local_id = local.map(|topic| topic.record.id);
        let entry = self.state.catalog.get(Kind::Topic, name).ok_or(ApplyError::TopicNotFound)?;
        let without_queues = wire::TopicRecord {
            name: name.clone(),
            uid: entry.id,
            settings: entry.topic().and_then(|topic| topic.settings.clone()),
            message_group_queue_count: source.message_group_queue_count,
            split_offsets: source.split_offsets.clone(),
            ..Default::default()
        };
        if keeps_copy {
            self.keep_incomplete_copy(name);
        } else {
            self.end_import(name);
        }
        Ok(wire::ImportRecord {
            topic: name.clone(),
            move_id: command.move_id,
            source: Some(source.clone()),
            topic_id: local_id.unwrap_or_else(|| self.add_topic(without_queues).id),
            first_queue,
            first_index: self.index.get(),
            ..Default::default()
        })
    }

    fn continue_import(
        &mut self,
        command: &wire::ImportTopic,
    ) -> Result<wire::ImportRecord, ApplyError> {
        let import = self.state.moves.import(&command.topic);
        let import = import.filter(|import| import.step_id == command.previous_step_id);
        let mut import = import.ok_or_else(|| rejection("another attempt has taken over"))?.clone();
        let step = Step {
            topic_id: TopicId(import.topic_id),
            first_queue: import.first_queue,
            source_time: LogTime(command.source_time_ms),
            records_offset: command.records_offset,
        };
        self.state.topics.get(&step.topic_id).ok_or(ApplyError::TopicNotFound)?;
        if import.phase() == MovePhase::Copying {
            command.queues.iter().for_each(|queue| self.import_queue(step, queue));
        } else {
            command.consumer_rows.iter().for_each(|row| self.import_consumer_row(step, row));
            for message in &command.pending {
                if !self.has_arrived(step.topic_id, message) {
                    self.import_pending(step, message);
                }
            }
        }
        for sequence in &command.sequences {
            self.record_sequence(step.topic_id, sequence);
        }
        for lease in &command.leases {
            let _name_in_use = self.acquire_claim(lease.clone());
        }
        import.step_id = next_step_id(import.step_id);
        import.position = command.position.to_vec().into();
        self.advance_import(&mut import, command.phase());
        Ok(import)
    }

    /// Takes an import through all phases up to `phase`.
    pub(super) fn advance_import(&mut self, import: &mut wire::ImportRecord, phase: MovePhase) {
        if phase <= import.phase().max(MovePhase::Fenced) {
            return;
        }
        if import.phase() == MovePhase::Copying {
            self.open_incoming(import);
        }
        if import.phase() < MovePhase::Readable && phase >= MovePhase::Readable {
            self.admit_consumers(import);
        }
        import.set_phase(phase);
        self.change_route(&import.topic);
    }

    /// Adds the incoming queues to the queues that clients see.
    fn open_incoming(&mut self, import: &wire::ImportRecord) {
        let created_ms = self.creation_time_ms(Kind::Topic, &import.topic);
        let arrived_ms = self.now.get();
        let topic = self.state.topics.get_mut(&TopicId(import.topic_id));
        let topic = topic.expect("the caller has checked the topic");
        topic.queues.append(&mut topic.incoming);
        let record = Arc::make_mut(&mut topic.record);
        record.created_ms = record.created_ms.min(created_ms);
        record.queue_count = topic.queues.len() as u32;
        if record.message_group_queue_count == 0 {
            // The message groups of the older queues stay where they are.
            record.message_group_queue_count = import.first_queue;
        }
        let origins = import.source.iter().flat_map(|source| &source.origins);
        let origins = origins.map(|origin| wire::QueueOrigin {
            first_queue: origin.first_queue.saturating_add(import.first_queue),
            arrived_ms,
            ..*origin
        });
        record.origins.splice(..0, origins);
        record.origins.truncate(ORIGINS_MAX);
        self.state.topic_ids.insert(record.name.clone(), record.id());
        self.end_export(&import.topic);
        // This stores the record, with the settings that may have changed during the copy.
        let entry = self.state.catalog.get(Kind::Topic, &import.topic);
        let settings = entry.and_then(|entry| Some(entry.topic()?.settings().completed()));
        let update = wire::UpdateTopic { name: import.topic.clone(), settings, queue_count: None };
        self.update_topic(&update).expect("the topic has its name");
    }

    /// Ends the import of the consumers' state. After a merge, a consumer group that had read only
    /// from the source or only from the target gets all messages of the other queues.
    fn admit_consumers(&mut self, import: &wire::ImportRecord) {
        let topic_id = TopicId(import.topic_id);
        if import.first_queue > 0 {
            for ids in self.state.consumer_states.ids_for_topic(topic_id).collect::<Vec<_>>() {
                self.init_cursors(ids, true);
            }
        }
        self.interrupt_consumers(topic_id);
    }
}
