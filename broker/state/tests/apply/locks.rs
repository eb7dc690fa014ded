//! Queue locks, which give one member of a consumer group exclusive use of a queue for ordered
//! consumption. A lock request with a duration of 0 releases the lock.

use raftmq_proto::ids::QueueId;
use raftmq_proto::raftmq as wire;
use raftmq_state::CommandReply;
use raftmq_state::command::{Command, NewMessage};

use crate::replica::{Replica, commands};
use crate::setup;

fn lock(replica: &mut Replica, time_ms: u64, client_id: &str, duration_ms: u64) -> bool {
    lock_queue(replica, time_ms, 0, client_id, duration_ms)
}

fn lock_queue(
    replica: &mut Replica,
    time_ms: u64,
    queue_id: u32,
    client_id: &str,
    duration_ms: u64,
) -> bool {
    let queues = vec![wire::QueueId { topic_id: 1, queue_id }];
    let client_id = client_id.to_owned();
    let command = Command::LockQueues(wire::LockQueues {
        group_id: 1,
        client_id,
        queues,
        duration_ms,
        ..Default::default()
    });
    match setup::apply_one(replica, time_ms, command) {
        CommandReply::Locked(locked) => locked[0],
        other => panic!("{other:?}"),
    }
}

#[test]
fn lock_is_exclusive_until_it_expires_or_is_released() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    assert!(lock(&mut replica, 10, "a", 50));
    assert!(!lock(&mut replica, 11, "b", 50));
    assert!(lock(&mut replica, 40, "a", 50), "the owner can renew its lock");
    replica.reload();
    assert!(!lock(&mut replica, 89, "b", 50));
    assert!(lock(&mut replica, 90, "b", 50), "the lock of client a has expired");
    assert!(!lock(&mut replica, 91, "a", 0), "client a no longer owns the lock");
    assert!(lock(&mut replica, 92, "b", 0));
    assert!(lock(&mut replica, 93, "a", 50));
}

#[test]
fn lock_moves_to_another_connection_only_while_its_client_id_is_not_shared() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let mut lock = |time_ms, id, previous: &[u64], duration_ms| {
        let command = Command::LockQueues(wire::LockQueues {
            group_id: 1,
            client_id: "a".to_owned(),
            queues: vec![wire::QueueId { topic_id: 1, queue_id: 0 }],
            duration_ms,
            connection: Some(wire::LockConnection { id, ..Default::default() }),
            previous_connection_ids: previous.to_vec(),
        });
        let reply = setup::apply_one(&mut replica, time_ms, command);
        replica.reload();
        matches!(reply, CommandReply::Locked(locked) if locked[0])
    };
    assert!(lock(10, 1, &[], 50) && lock(11, 2, &[1], 50));
    assert!(!lock(12, 3, &[], 0), "another process cannot release the lock");
    assert!(!lock(13, 3, &[], 50) && lock(40, 2, &[], 50));
    assert!(!lock(41, 4, &[2], 50), "the new connection may belong to the other process");
    assert!(lock(80, 2, &[], 50));
    assert!(lock(91, 4, &[2], 50), "the other process has stopped asking");
}

#[test]
fn lock_does_not_create_cursor() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    lock(&mut replica, 10, "a", 50);
    assert!(setup::consumer_state(&replica).queues.is_empty());
}

#[test]
fn split_queue_is_lockable_only_after_earlier_messages_are_consumed() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    // Both messages have the same message group and are addressed to queue 0. The split (an
    // increase of the queue count) moves that message group to queue 3, so the state machine
    // redirects the second message there.
    let send =
        |id| commands::send(vec![NewMessage { message_group_hash: 3, ..commands::message(id) }]);
    let split = Command::SplitQueues(wire::SplitQueues { topic_id: 1, queue_count: 4 });
    let mut replies = replica.apply(10, &[send("first"), split, send("second")]);
    assert_eq!(setup::expect_sent(replies.remove(2))[0].queue_id, QueueId(3));
    replica.reload();
    assert!(!lock_queue(&mut replica, 11, 3, "a", 50), "the first message is still in queue 0");
    setup::apply_one(&mut replica, 12, commands::commit_offset(1));
    assert!(lock_queue(&mut replica, 13, 3, "a", 50));
}
