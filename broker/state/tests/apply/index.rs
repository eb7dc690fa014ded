//! The blocks of the queue index, and the indexes that find messages by message ID and by key.

use std::ops::RangeInclusive;

use bytes::Bytes;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_state::command::{Command, IdRule, NewMessage};
use raftmq_state::key_index;

use crate::replica::{Replica, commands};
use crate::setup;

/// The state store table of index blocks.
const INDEX_TABLE: u8 = 3;
const HOUR_MS: u64 = 3_600_000;

fn replica() -> Replica {
    setup::replica_with_group(commands::group("g", 3))
}

/// Returns a command that sends one message for each number, with the number as its ID.
fn send_numbers(numbers: std::ops::Range<u64>) -> Command {
    commands::send(numbers.map(|number| commands::message(&number.to_string())).collect())
}

pub fn offsets_by_id(replica: &Replica, id: &str) -> Vec<u64> {
    let rows = key_index::by_message_id(&replica.state, &replica.store, TopicId(1), id.as_bytes());
    rows.map(|row| row.position.unwrap().1.get()).collect()
}

pub fn offsets_by_key(replica: &Replica, key_hash: u64, times_ms: RangeInclusive<u64>) -> Vec<u64> {
    let times = LogTime(*times_ms.start())..=LogTime(*times_ms.end());
    let rows = key_index::by_key(&replica.state, &replica.store, TopicId(1), key_hash, times);
    rows.map(|row| row.position.unwrap().1.get()).collect()
}

#[test]
fn message_takes_at_most_50_bytes_and_a_fraction_of_a_key() {
    const COUNT: usize = 2000;
    let mut replica = replica();
    for number in 0..COUNT {
        let message = commands::message(&format!("01ABCDEF{number:026X}"));
        replica.apply(1_800_000_000_000 + number as u64, &[commands::send(vec![message])]);
    }
    let mut keys = 0;
    let mut bytes = 0;
    replica.store.scan(&[1], &[u8::MAX], |key, value| {
        keys += 1;
        bytes += key.len() + value.len();
        true
    });
    assert!(keys < COUNT / 20 && bytes < 50 * COUNT, "{keys} keys, {bytes} bytes");
}

#[test]
fn removals_and_appends_share_blocks_in_any_grouping_into_log_entries() {
    for commands_per_entry in [1, 2, 5] {
        let mut replica = replica();
        replica.apply(2, &[send_numbers(0..70)]);
        let before = replica.next_index();
        replica.apply(3, &[send_numbers(70..200)]);
        let discarded: Vec<u64> = [3, 69, 71, 199, 201, 259].into_iter().chain(128..192).collect();
        let changes = [
            send_numbers(200..260),
            commands::discard(1, &discarded),
            commands::trim(before),
            commands::discard(1, &[5, 72]),
            send_numbers(260..262),
        ];
        for entry in changes.chunks(commands_per_entry) {
            replica.apply(4, entry);
        }
        let kept = (70..262).filter(|offset| *offset != 72 && !discarded.contains(offset));
        let kept: Vec<_> = kept.map(|offset| (offset, offset.to_string())).collect();
        for _ in 0..2 {
            assert_eq!(setup::readable(&replica, 1), kept);
            assert_eq!(setup::bounds(&replica, 1).1, 262);
            assert_eq!(replica.keys(INDEX_TABLE).len(), 3, "empty blocks must be deleted");
            replica.reload();
        }
        let first = |from| {
            let from = QueueOffset(from);
            let to = QueueOffset::MAX;
            raftmq_state::first_index_entry(&replica.store, TopicId(1), QueueId(0), from, to)
        };
        assert_eq!([0, 128].map(|from| first(from).unwrap().0.get()), [70, 192]);
        let delete =
            Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned(), ..Default::default() });
        let purge = Command::PurgeTopic(wire::PurgeTopic { topic_id: 1 });
        replica.apply(5, &[commands::discard(1, &[73]), send_numbers(262..400), delete, purge]);
        assert!(replica.keys(INDEX_TABLE).is_empty());
    }
}

#[test]
fn pop_delivers_a_message_of_its_own_log_entry_from_a_queue_with_holes() {
    let mut replica = replica();
    replica.apply(2, &[send_numbers(0..1)]);
    replica.apply(3, &[commands::discard(1, &[0])]);
    let pop = Command::Pop(commands::pop(1000, vec![commands::new_messages(0, 2, &[0, 1])]));
    let popped = setup::expect_popped(replica.apply(4, &[send_numbers(1..2), pop]).remove(1));
    assert_eq!(setup::offsets(&popped), [1]);
}

#[test]
fn similar_message_ids_are_distinct_and_known_across_hours_and_restarts() {
    let ids: [&[u8]; 7] = [b"AB", b"ab", b"\xAB", b"AB0", b"AB00", b"0AB", &[b'F'; 1024]];
    let message =
        |id: &[u8]| NewMessage { message_id: Bytes::copy_from_slice(id), ..commands::message("") };
    let send = commands::send(ids.map(message).to_vec());
    let mut replica = replica();
    for (round, time_ms) in [HOUR_MS - 2, HOUR_MS - 1, HOUR_MS, HOUR_MS + 1].into_iter().enumerate()
    {
        let sent = setup::expect_sent(setup::apply_one(&mut replica, time_ms, send.clone()));
        assert!(sent.iter().all(|sent| sent.is_duplicate == (round > 0)), "{sent:?}");
        assert!(sent.iter().map(|sent| sent.offset.get()).eq(0..7), "{sent:?}");
        replica.reload();
    }
}

#[test]
fn spilled_ids_deduplicate_after_a_restart() {
    let mut replica = replica();
    let first = send_numbers(0..100);
    replica.apply(HOUR_MS - 1, &[send_numbers(0..100)]);
    // The end of the hour turns the rows into pages.
    replica.apply(HOUR_MS, &[send_numbers(100..101)]);
    replica.reload();
    let sent = setup::expect_sent(setup::apply_one(&mut replica, HOUR_MS, first));
    assert!(sent.iter().all(|sent| sent.is_duplicate), "{sent:?}");
}

#[test]
fn lookups_find_each_message_once_until_retention_drops_its_hour() {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::restorable_topic("t", 7)]);
    let keyed = |id: &str| NewMessage { key_hashes: vec![7], ..commands::message(id) };
    let reused = |send_id| NewMessage { id_rule: IdRule::Reused(send_id), ..keyed("a") };
    replica.apply(HOUR_MS - 1, &[commands::send(vec![keyed("a"), reused(1)])]);
    replica.apply(HOUR_MS, &[commands::send((2..6).map(reused).collect())]);
    let row = key_index::find_duplicate(
        &replica.state,
        &replica.store,
        TopicId(1),
        b"a",
        LogTime(HOUR_MS),
    );
    assert_eq!(row.unwrap().latest_send_id, Some(5));
    replica.apply(3 * HOUR_MS, &[commands::send(vec![keyed("a")])]);
    for _ in 0..2 {
        assert_eq!(offsets_by_id(&replica, "a"), [6, 0]);
        assert_eq!(offsets_by_key(&replica, 7, 0..=u64::MAX), [6, 5, 4, 3, 2, 1, 0]);
        assert_eq!(offsets_by_key(&replica, 7, 0..=HOUR_MS - 1), [1, 0]);
        assert_eq!(offsets_by_key(&replica, 7, HOUR_MS + 1..=3 * HOUR_MS), [6]);
        assert!(offsets_by_key(&replica, 8, 0..=u64::MAX).is_empty());
        replica.reload();
    }
    let trim = wire::Trim { stored_before_ms: 3 * HOUR_MS, ..Default::default() };
    replica.apply(3 * HOUR_MS, &[Command::Trim(trim)]);
    assert_eq!(
        (offsets_by_id(&replica, "a"), offsets_by_key(&replica, 7, 0..=u64::MAX)),
        (vec![6], vec![6])
    );
}
