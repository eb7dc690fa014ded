//! Builders for the commands of a topic move, as its source and its target apply them.

use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::raftmq::moved_consumer_row::Value;
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_proto::v2::MessageType;
use raftmq_state::State;
use raftmq_state::command::Command;

/// The `member_id` of the broker group under test.
pub const LOCAL: u64 = 1;
/// The `member_id` of the other broker group.
pub const REMOTE: u64 = 2;
/// The catalog ID of the topic.
const UID: u64 = 7;

pub const OUTBOUND: wire::PlannedMove = wire::PlannedMove {
    id: 11,
    source_member_id: LOCAL,
    target_member_id: REMOTE,
    bytes_per_second: 0,
    is_cancelled: false,
};
pub const INBOUND: wire::PlannedMove =
    wire::PlannedMove { id: 12, source_member_id: REMOTE, target_member_id: LOCAL, ..OUTBOUND };

/// The phases that a source records, in order.
pub const EXPORT_PHASES: [MovePhase; 4] =
    [MovePhase::Fenced, MovePhase::Writable, MovePhase::Readable, MovePhase::Complete];

/// The records of the moved messages, which have one byte each.
const RECORDS: &str = "uvwxyz";

fn settings() -> Option<wire::TopicSettings> {
    let types = [MessageType::Normal, MessageType::Delay, MessageType::Transaction];
    Some(wire::TopicSettings { message_types: types.map(i32::from).to_vec(), ..Default::default() })
}

/// Creates a topic without FIFO messages, so that a move can add queues to it.
pub fn topic(name: &str, queue_count: u32) -> Command {
    Command::CreateTopic(wire::CreateTopic {
        name: name.to_owned(),
        queue_count,
        settings: settings(),
        uid: UID,
        ..Default::default()
    })
}

pub fn entry(name: &str, member_id: u64, moves: &[wire::PlannedMove]) -> wire::CatalogEntry {
    let definition = wire::TopicDefinition {
        queue_count: 1,
        settings: settings(),
        moves: moves.to_vec(),
        ..Default::default()
    };
    wire::CatalogEntry {
        kind: Kind::Topic.into(),
        name: name.to_owned(),
        id: UID,
        revision: 1,
        placement: vec![member_id],
        definition: Some(Definition::Topic(definition)),
        ..Default::default()
    }
}

/// Stores `entry` in a catalog whose version is all zeros, and keeps that version.
pub fn put_entry(entry: wire::CatalogEntry) -> Command {
    put_entry_with_ids(entry, [LOCAL, REMOTE])
}

/// Like [`put_entry`], and lists the local and the other member with these Raft group IDs.
pub fn put_entry_with_ids(entry: wire::CatalogEntry, ids: [u64; 2]) -> Command {
    let member = |(member_id, broker_group_id)| wire::CatalogMember {
        member_id,
        broker_group_id,
        ..Default::default()
    };
    let members = [LOCAL, REMOTE].into_iter().zip(ids).map(member).collect();
    let header = Some(wire::CatalogHeader { members, ..Default::default() });
    Command::UpdateCatalog(Box::new(wire::UpdateCatalog {
        record: Some(wire::CatalogRecord { header, local_member_id: LOCAL, ..Default::default() }),
        entries: vec![entry],
        ..Default::default()
    }))
}

/// Lists a move in the catalog.
pub fn plan(name: &str, planned: wire::PlannedMove) -> Command {
    put_entry(entry(name, planned.source_member_id, &[planned]))
}

/// Removes the move from the catalog, and places the topic in `member_id`.
pub fn end(name: &str, member_id: u64) -> Command {
    put_entry(entry(name, member_id, &[]))
}

pub fn export(name: &str, phase: MovePhase) -> Command {
    Command::ExportTopic(wire::ExportTopic {
        topic: name.to_owned(),
        move_id: OUTBOUND.id,
        phase: phase.into(),
        target_member_id: REMOTE,
        uid: UID,
        ..Default::default()
    })
}

/// Returns the commands that start a move out of this broker group and fence the topic.
pub fn fence(name: &str) -> Vec<Command> {
    vec![plan(name, OUTBOUND), export(name, MovePhase::Fenced)]
}

/// Returns all commands of a move out of this broker group.
pub fn outbound(name: &str) -> Vec<Command> {
    let mut commands = vec![plan(name, OUTBOUND)];
    commands.extend(EXPORT_PHASES.map(|phase| export(name, phase)));
    commands.push(end(name, REMOTE));
    commands
}

/// Returns all commands of a move into this broker group. Each must pass through [`rebased`].
pub fn inbound(name: &str) -> Vec<Command> {
    let mut commands = vec![plan(name, INBOUND)];
    commands.extend(import_steps(name));
    commands.push(end(name, LOCAL));
    commands
}

/// Returns the message whose record is byte `number` of [`RECORDS`].
fn message(number: u32) -> wire::MovedMessage {
    wire::MovedMessage {
        record_start: number,
        record_length: 1,
        offset: number.into(),
        message_id: format!("moved-{number}").into(),
        ..Default::default()
    }
}

/// Returns the steps that import one queue:
///
/// 1. The first step begins the import.
/// 2. The second copies `v` and `w` to the offsets 1 and 2. The source has trimmed offset 0.
/// 3. The third copies `x` to offset 3, and opens the queue for producers.
/// 4. The fourth stores the half message `y`, and a cursor at offset 3 with a delivery of offset 2
///    for the consumer group `g`. It opens the queue for consumers.
/// 5. The fifth stores the delayed message `z`, and completes the import.
pub fn import_steps(name: &str) -> [Command; 5] {
    let step = |phase: MovePhase| wire::ImportTopic {
        topic: name.to_owned(),
        move_id: INBOUND.id,
        phase: phase.into(),
        records: RECORDS.into(),
        ..Default::default()
    };
    let queues = |from: u32, to: u32| {
        let messages = (from..to).map(message).collect();
        vec![wire::MovedQueue { messages, end_offset: to.into(), ..Default::default() }]
    };
    let row = |offset, value| wire::MovedConsumerRow {
        consumer_group: "g".to_owned(),
        queue_id: 0,
        offset,
        value: Some(value),
    };
    let begin = Some(wire::BeginImport {
        origins: vec![wire::QueueOrigin { broker_group_id: REMOTE, ..Default::default() }],
        queue_count: 1,
        ..Default::default()
    });
    let delivery =
        wire::InflightRecord { attempt: 1, nonce: 5, visible_at_ms: 100, ..Default::default() };
    let consumer_rows = vec![row(3, Value::Cursor(false)), row(2, Value::Delivery(delivery))];
    let half = wire::MovedMessage { due_ms: 50, is_transactional: true, ..message(4) };
    let delayed = wire::MovedMessage { due_ms: 50, ..message(5) };
    let steps = [
        wire::ImportTopic { begin, ..step(MovePhase::Copying) },
        wire::ImportTopic { queues: queues(1, 3), ..step(MovePhase::Copying) },
        wire::ImportTopic { queues: queues(3, 4), ..step(MovePhase::Writable) },
        wire::ImportTopic { consumer_rows, pending: vec![half], ..step(MovePhase::Readable) },
        wire::ImportTopic { pending: vec![delayed], ..step(MovePhase::Complete) },
    ];
    steps.map(|step| Command::ImportTopic(Box::new(step)))
}

/// Appends a message to queue 0. Commands with the same `number`, which is below 6, are duplicates.
pub fn append(topic_id: u32, number: u32) -> Command {
    let source_id = format!("source-{number}");
    let messages = vec![wire::MovedMessage { source_id, ..message(number) }];
    Command::AppendMoved(wire::AppendMoved {
        topic_id,
        queues: vec![wire::MovedQueue { messages, ..Default::default() }],
        records: RECORDS.into(),
        ..Default::default()
    })
}

/// Makes a catalog update or an import step follow the last one that `state` has applied.
pub fn rebased(state: &State, mut command: Command) -> Command {
    match &mut command {
        Command::UpdateCatalog(update) => update.replaces = state.catalog.header.version,
        Command::ImportTopic(step) => {
            let import = state.moves.import(&step.topic);
            step.previous_step_id = import.map_or(0, |import| import.step_id);
        }
        _ => (),
    }
    command
}
