//! Writes the log that is archived for each release, so that later versions can test replaying it.
//! The caller first writes random commands. This module adds the command kinds that those omit or
//! that rarely take effect by chance.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_proto::v2::{MessageType, TransactionResolution};
use raftmq_raft_store::RaftHandle;
use raftmq_state::command::{
    Command, NewMessage, Reference, Relocate, RelocatedRecord, Visibility,
};
use raftmq_state::{CommandReply, IndexEntry, SharedState, command};

use crate::replica::commands as simple;
use crate::{move_steps, setup};

/// The byte offset of the first command's kind in a log entry (see `broker/state/FORMAT.md`).
const KIND_OFFSET: usize = 32;
/// A time later than the timestamp of every log entry.
const FAR_FUTURE_MS: u64 = 9_000_000;

fn entry(time_ms: u64, commands: &[Command]) -> Bytes {
    command::encode_entry(
        command::Time::unstepped(LogTime(time_ms)),
        &commands.iter().map(command::encode).collect::<Vec<_>>(),
    )
}

/// Returns the command kinds that this version can decode.
fn known_kinds() -> BTreeSet<u8> {
    let is_known = |kind: &u8| {
        let mut body = entry(0, &[Command::DeleteUser(wire::DeleteUser::default())]).to_vec();
        body[KIND_OFFSET] = *kind;
        let error = command::decode_entry(&Bytes::from(body)).err();
        error.is_none_or(|error| !error.to_string().contains("is not known to"))
    };
    (0..=u8::MAX).filter(is_known).collect()
}

/// Proposes commands to a node and tracks which command kinds it has not written yet.
pub struct Writer {
    node: RaftHandle,
    time_ms: u64,
    /// The command kinds that have not been written yet.
    pub missing: BTreeSet<u8>,
    /// The written commands, each with its log time.
    pub written: Vec<(u64, Command)>,
}

impl Writer {
    /// Creates a writer that continues the log of `node`, whose state is `state`.
    pub fn new(node: RaftHandle, state: &SharedState) -> Self {
        let time_ms = state.read().log_time.get().max(1_000_000);
        Self { node, time_ms, missing: known_kinds(), written: Vec::new() }
    }

    /// Proposes `commands` as one log entry of the current feature level, then advances the clock by 10 ms.
    pub async fn write(&mut self, commands: &[Command]) -> Vec<CommandReply> {
        for single in commands.chunks(1) {
            self.missing.remove(&entry(0, single)[KIND_OFFSET]);
            self.written.push((self.time_ms, single[0].clone()));
        }
        let applied = self.node.submit(vec![entry(self.time_ms, commands)]).await.unwrap();
        let reply = applied.await.unwrap();
        self.time_ms += 10;
        *reply.0.unwrap().downcast().unwrap()
    }

    /// Proposes one command and asserts that it takes effect.
    async fn write_one(&mut self, command: Command) -> CommandReply {
        let commands = [command];
        let reply = self.write(&commands).await.remove(0);
        let is_noop =
            matches!(reply, CommandReply::Rejected(_) | CommandReply::Processed { count: 0 });
        assert!(!is_noop, "{commands:?}: {reply:?}");
        reply
    }

    /// Proposes a create command and returns the ID of the new topic or consumer group.
    async fn create(&mut self, command: Command) -> u32 {
        match self.write_one(command).await {
            CommandReply::Topic(topic) => topic.id,
            CommandReply::Group(group) => group.id,
            other => panic!("{other:?}"),
        }
    }

    /// Writes the remaining command kinds, using dedicated topics and a dedicated consumer group.
    /// `state` must belong to the writer's node.
    pub async fn write_remaining_kinds(&mut self, state: &SharedState) {
        let group_id = self.create(simple::group("rest", 3)).await;
        let topic_id = self.create(simple::topic("rest", 2)).await;
        self.write_deliveries(group_id, topic_id).await;
        self.write_queue_commands(group_id, topic_id).await;
        self.write_timers(topic_id).await;
        self.write_compacted().await;
        self.write_early_pop(group_id).await;
        self.write_loaded_retry(group_id).await;
        self.write_claims(group_id).await;
        self.write_lite_topics(group_id, state).await;
        self.write_relocation(state).await;
        self.write_metadata().await;
        self.write_moves(state).await;
    }

    /// Appends a moved message to a topic, moves the topic away, and moves it back.
    async fn write_moves(&mut self, state: &SharedState) {
        self.create(simple::group("g", 3)).await;
        let topic_id = self.create(move_steps::topic("moved", 1)).await;
        self.write_one(move_steps::append(topic_id, 0)).await;
        for step in [move_steps::outbound("moved"), move_steps::inbound("moved")].concat() {
            let step = move_steps::rebased(&state.read(), step);
            self.write_one(step).await;
        }
    }

    async fn write_deliveries(&mut self, group_id: u32, topic_id: u32) {
        let messages = ["a", "b", "c", "d", "e"].map(simple::message).to_vec();
        self.write_one(Command::Send(command::Send { topic_id: TopicId(topic_id), messages }))
            .await;
        let renew_client_id = "member".to_owned();
        let pop = simple::pop(FAR_FUTURE_MS, vec![simple::new_messages(0, 5, &[0, 1, 2, 3, 4])]);
        let pop = wire::Pop { group_id, topic_id, renew_client_id, ..pop };
        let popped = setup::expect_popped(self.write_one(Command::Pop(pop)).await);
        let receipt_at =
            |index: usize| wire::Receipt { group_id, topic_id, ..simple::receipt(&popped[index]) };
        let visible_at_ms = FAR_FUTURE_MS + 1;
        let change = wire::ChangeInvisible {
            receipt: Some(receipt_at(1)),
            visible_at_ms,
            suspended: true,
            undelivered: false,
        };
        let renew =
            wire::Renew { receipts: vec![receipt_at(2)], visible_at_ms, ..Default::default() };
        let dead_letter = |index: usize, exhausted: bool| {
            Command::DeadLetter(wire::DeadLetter { receipt: Some(receipt_at(index)), exhausted })
        };
        // The first dead letter creates the dead-letter topic, which gets the next topic ID.
        let dead_letter_topic_id = topic_id + 1;
        let messages = vec![wire::RedrivenMessage { to_topic_id: topic_id, ..Default::default() }];
        for command in [
            Command::Ack(wire::Ack {
                receipt: Some(receipt_at(0)),
                filtered: false,
                expired: false,
            }),
            Command::ChangeInvisible(change),
            Command::Renew(renew),
            dead_letter(3, false),
            dead_letter(4, true),
            simple::release_client("member", FAR_FUTURE_MS),
            Command::Redrive(wire::Redrive { topic_id: dead_letter_topic_id, messages, group_id }),
            simple::discard(dead_letter_topic_id, &[1]),
        ] {
            self.write_one(command).await;
        }
    }

    /// Receives three messages under a claim, and ends their deliveries with a commit, a release and
    /// the end of the claim.
    async fn write_claims(&mut self, group_id: u32) {
        let topic_id = self.create(simple::topic("claimed", 1)).await;
        let claim = wire::Claim {
            topic: "%TMP%1-rest".to_owned(),
            owner: "link".to_owned(),
            ..simple::claim(7, 1)
        };
        self.write_one(simple::acquire_claim(&simple::claim(7, 0))).await;
        self.write_one(simple::acquire_claim(&claim)).await;
        self.write_one(simple::commit(
            "inputs",
            Vec::new(),
            &["a", "b", "c"].map(|id| (topic_id, id)),
        ))
        .await;
        let pop = simple::pop(FAR_FUTURE_MS, vec![simple::new_messages(0, 3, &[0, 1, 2])]);
        let pop = wire::Pop { group_id, topic_id, renew_client_id: claim.owner.clone(), ..pop };
        let popped = setup::expect_popped(self.write_one(Command::Pop(pop)).await);
        let receipt_at =
            |index: usize| wire::Receipt { group_id, topic_id, ..simple::receipt(&popped[index]) };
        for command in [
            simple::commit("output", vec![receipt_at(0)], &[(topic_id, "d")]),
            Command::Release(wire::Release {
                unprocessed: vec![receipt_at(1)],
                failed: Vec::new(),
            }),
            simple::release_claim(&claim, true),
        ] {
            self.write_one(command).await;
        }
    }

    /// Postpones a delivery for so long that it leaves the memory, and loads it when it is due.
    async fn write_loaded_retry(&mut self, group_id: u32) {
        let topic_id = self.create(simple::topic("retried", 1)).await;
        let messages = vec![simple::message("a")];
        self.write_one(Command::Send(command::Send { topic_id: TopicId(topic_id), messages }))
            .await;
        let pop = simple::pop(FAR_FUTURE_MS, vec![simple::new_messages(0, 1, &[0])]);
        let pop = Command::Pop(wire::Pop { group_id, topic_id, ..pop });
        let popped = setup::expect_popped(self.write_one(pop).await);
        let receipt = Some(wire::Receipt { group_id, topic_id, ..simple::receipt(&popped[0]) });
        let visible_at_ms = self.time_ms + raftmq_state::RETRY_DELAY_MIN_MS;
        let change =
            wire::ChangeInvisible { receipt, visible_at_ms, suspended: false, undelivered: false };
        self.write_one(Command::ChangeInvisible(change)).await;
        self.time_ms = visible_at_ms;
        self.write_one(Command::LoadRetries(wire::LoadRetries { group_id, topic_id, count: 1 }))
            .await;
    }

    /// Writes an entry that sends a message and pops it at its predicted offset.
    async fn write_early_pop(&mut self, group_id: u32) {
        let topic_id = self.create(simple::topic("early", 1)).await;
        let messages = vec![NewMessage { tag_hash: 7, ..simple::message("a") }];
        let send = Command::Send(command::Send { topic_id: TopicId(topic_id), messages });
        let part = wire::QueuePop { predicted_tags: vec![7], ..simple::new_messages(0, 1, &[0]) };
        let pop = wire::Pop { group_id, topic_id, ..simple::pop(FAR_FUTURE_MS, vec![part]) };
        let reply = self.write(&[send, Command::Pop(pop)]).await.remove(1);
        assert_eq!(setup::expect_popped(reply).len(), 1);
    }

    /// Writes the subscription commands, and the lock, offset and trim commands for queue 1.
    async fn write_queue_commands(&mut self, group_id: u32, topic_id: u32) {
        let message = |id: &str| NewMessage { queue_id: QueueId(1), ..simple::message(id) };
        let mut messages = ["f", "g", "h", "h"].map(message).to_vec();
        messages[2].id_rule = command::IdRule::MustBeNew;
        messages[3].id_rule = command::IdRule::Reused(7);
        let filter = |tag: &str| wire::FilterExpression {
            filter_type: wire::FilterType::Tag.into(),
            expression: tag.to_owned(),
        };
        let subscribe = |tag: &str| {
            let subscription = Some(filter(tag));
            let from_first = true;
            Command::AddFilter(wire::AddFilter {
                group_id,
                topic_id,
                subscription,
                from_first,
                keeps_cursors: false,
            })
        };
        let subscription = Some(filter("gone"));
        let queue_offsets = |offset: u64| vec![wire::QueueOffset { queue_id: 1, offset }];
        let queues = vec![wire::QueueId { topic_id, queue_id: 1 }];
        let client_id = "member".to_owned();
        let lock = wire::LockQueues {
            group_id,
            client_id,
            queues,
            duration_ms: 60_000,
            connection: Some(wire::LockConnection { node_id: 1, id: 2, ..Default::default() }),
            previous_connection_ids: vec![1],
        };
        for command in [
            Command::Send(command::Send { topic_id: TopicId(topic_id), messages }),
            subscribe("kept"),
            subscribe("gone"),
            Command::RemoveFilter(wire::RemoveFilter {
                group_id,
                topic_id,
                subscription,
                makes_absent: false,
            }),
            Command::LockQueues(lock),
            Command::CommitOffsets(wire::CommitOffsets {
                is_start: false,
                group_id,
                topic_id,
                queues: queue_offsets(2),
                reset_index: 0,
            }),
            Command::SetOffsets(wire::SetOffsets {
                group_id,
                topic_id,
                queues: queue_offsets(1),
                is_reset: true,
                reset_index: None,
            }),
            Command::TrimThrough(wire::TrimThrough { topic_id, messages: queue_offsets(0) }),
        ] {
            self.write_one(command).await;
        }
        let before_log_index = self.node.applied().position.unwrap().index;
        self.write_one(simple::trim_queue(
            simple::trim_held_since(before_log_index, 0),
            topic_id,
            1,
        ))
        .await;
        let messages = vec![NewMessage { expires_at: WallTime(1), ..simple::message("expired") }];
        self.write_one(Command::Send(command::Send { topic_id: TopicId(topic_id), messages }))
            .await;
        self.write_one(Command::ExpireMessages(wire::ExpireMessages {})).await;
    }

    async fn write_timers(&mut self, topic_id: u32) {
        let messages = [
            ("recalled", Visibility::Delayed(FAR_FUTURE_MS)),
            ("waiting", Visibility::Delayed(FAR_FUTURE_MS)),
            ("due", Visibility::Delayed(self.time_ms + 1)),
            ("committed", Visibility::OnCommit(FAR_FUTURE_MS)),
            ("rolled-back", Visibility::OnCommit(FAR_FUTURE_MS)),
            ("undecided", Visibility::OnCommit(FAR_FUTURE_MS)),
        ];
        let messages =
            messages.map(|(id, release)| NewMessage { visibility: release, ..simple::message(id) });
        let send = Command::Send(command::Send {
            topic_id: TopicId(topic_id),
            messages: messages.to_vec(),
        });
        let timer = setup::expect_sent(self.write_one(send).await)[0].timer;
        let end = |id: &str, resolution: TransactionResolution| {
            Command::EndTransaction(wire::EndTransaction {
                topic_id,
                transaction_id: id.to_owned().into(),
                resolution: resolution.into(),
            })
        };
        for command in [
            Command::Recall(wire::Recall { topic_id, timer }),
            end("committed", TransactionResolution::Commit),
            end("rolled-back", TransactionResolution::Rollback),
            simple::fire_timers(FAR_FUTURE_MS),
            simple::count_check(topic_id, "undecided"),
        ] {
            self.write_one(command).await;
        }
    }

    /// Writes to a compacted topic, overwriting one key and deleting another.
    async fn write_compacted(&mut self) {
        let topic = wire::CreateTopic {
            name: "compacted".to_owned(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                message_types: vec![MessageType::Normal.into()],
                compacted: Some(true),
                ..Default::default()
            }),
            ..Default::default()
        };
        let topic_id = self.create(Command::CreateTopic(topic)).await;
        let message = |id: &str| NewMessage {
            message_group_hash: setup::message_group_hash(id),
            visibility: Visibility::Compacted { key_hash: 7, is_tombstone: id.ends_with('-') },
            ..simple::message(id)
        };
        for ids in [["a1", "b1"], ["a2", "b-"]] {
            let messages = ids.map(message).to_vec();
            self.write_one(Command::Send(command::Send { topic_id: TopicId(topic_id), messages }))
                .await;
        }
    }

    /// Creates two lite topics (named queues in a parent topic), subscribes to one and expires the
    /// other.
    async fn write_lite_topics(&mut self, group_id: u32, state: &SharedState) {
        let topic_id = self.create(simple::lite_parent("lite", 3)).await;
        let names = vec!["kept".to_owned(), "idle".to_owned()];
        self.write_one(Command::CreateLiteTopics(wire::CreateLiteTopics { topic_id, names })).await;
        let client_id = "member".to_owned();
        let added = vec!["kept".to_owned()];
        let subscribe =
            wire::SubscribeLite { group_id, topic_id, client_id, added, ..Default::default() };
        self.write_one(Command::SubscribeLite(subscribe)).await;
        self.time_ms += 1_000;
        let lite = state.read().view(self.node.store()).lite_topics(TopicId(topic_id));
        let queue_ids = lite.iter().map(|lite_topic| lite_topic.queue_id.get()).collect();
        self.write_one(Command::ExpireLiteTopics(wire::ExpireLiteTopics { topic_id, queue_ids }))
            .await;
    }

    /// Relocates (copies to the tail of the log) the records of delayed messages, half messages and
    /// compacted messages.
    async fn write_relocation(&mut self, state: &SharedState) {
        let timers = state.read().view(self.node.store()).timers();
        let relocated =
            |(timer, _, entry): &(wire::Timer, wire::TimerRecord, IndexEntry)| RelocatedRecord {
                reference: Reference::Timer(*timer),
                record: vec![b'c'; entry.length as usize].into(),
                record_offset: 0,
            };
        self.write_one(Command::Relocate(Relocate {
            records: timers.iter().map(relocated).collect(),
        }))
        .await;
    }

    async fn write_metadata(&mut self) {
        let topic = wire::UpdateTopic {
            name: "rest".to_owned(),
            queue_count: Some(3),
            settings: Some(wire::TopicSettings {
                send_rate_max: Some(100),
                retention_ms: Some(3_600_000),
                permission: Some(wire::TopicPermission::WriteOnly.into()),
                ..Default::default()
            }),
        };
        let group = wire::UpdateGroup {
            name: "rest".to_owned(),
            settings: Some(wire::GroupSettings {
                receive_rate_max: Some(100),
                max_attempts: Some(5),
                backoff: Some(wire::Backoff { delays_ms: vec![10, 20], ..Default::default() }),
                lite_subscriptions_max: Some(10),
                keep_locks: Some(true),
                broadcasting_disabled: Some(true),
                paused: Some(true),
                ..Default::default()
            }),
        };
        for update in [Command::UpdateTopic(topic), Command::UpdateGroup(group)] {
            self.write_one(update).await;
        }
        let backup = wire::RecordBackup { broker_group_id: 7, begun_ms: self.time_ms };
        self.write_one(Command::RecordBackup(backup)).await;
        self.write_one(Command::Tick(wire::Tick { accepted_until_ms: self.time_ms })).await;
        let topic_id = self.create(simple::restorable_topic("gone", 7)).await;
        let group_id = self.create(simple::group("subscriber", 3)).await;
        let start = Some(wire::Start::at(self.time_ms));
        let name = || "gone".to_owned();
        let undelete = Command::UndeleteTopic(wire::UndeleteTopic { topic_id, name: name() });
        for command in [
            Command::CreateSubscription(wire::CreateSubscription { group_id, topic_id, start }),
            Command::DeleteSubscription(wire::DeleteSubscription { group_id, topic_id }),
            Command::DeleteTopic(wire::DeleteTopic { name: name(), ..Default::default() }),
            undelete,
            Command::DeleteTopic(wire::DeleteTopic { name: name(), ..Default::default() }),
            Command::PurgeTopic(wire::PurgeTopic { topic_id }),
        ] {
            self.write_one(command).await;
        }
    }
}
