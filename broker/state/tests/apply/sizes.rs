//! The stored bytes of a topic. In these tests, the record of a message is its ID.

use raftmq_proto::v2::TransactionResolution::{Commit, Rollback};

use crate::replica::{Replica, commands};
use crate::setup;

#[track_caller]
fn assert_size(replica: &mut Replica, expected: u64) {
    let size = |replica: &Replica| replica.state.read().topic("t").unwrap().stored_bytes();
    assert_eq!(size(replica), expected);
    replica.reload();
    assert_eq!(size(replica), expected, "after a restart");
}

#[test]
fn size_follows_sends_removals_and_trims() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "bb", "a"]);
    let second = replica.next_index();
    setup::send(&mut replica, 3, &["cccc", "dddddddd"]);
    assert_size(&mut replica, 15);
    replica.apply(4, &[commands::trim(second)]);
    assert_size(&mut replica, 12);
    replica.apply(5, &[commands::discard(1, &[3])]);
    assert_size(&mut replica, 4);
    let trim = commands::trim(replica.next_index());
    replica.apply(6, &[commands::send(vec![commands::message("eee")]), trim]);
    assert_size(&mut replica, 3);
    replica.apply(7, &[commands::trim(replica.next_index())]);
    assert_size(&mut replica, 0);
    setup::send(&mut replica, 8, &["f"]);
    assert_size(&mut replica, 1);
}

#[test]
fn pending_messages_count_once_until_they_are_removed() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let sent = setup::expect_sent(setup::apply_one(&mut replica, 2, commands::send_at("a", 50)));
    replica.apply(
        2,
        &[
            commands::send_at("bb", 50),
            commands::send_half("cccc", 50),
            commands::send_half("dddddddd", 50),
        ],
    );
    assert_size(&mut replica, 15);
    let recall = commands::recall(&sent[0].timer.unwrap());
    replica.apply(3, &[recall.clone(), recall]);
    replica.apply(60, &[commands::fire_timers(60), commands::end_transaction("cccc", Commit)]);
    assert_size(&mut replica, 14);
    replica.apply(61, &[commands::end_transaction("dddddddd", Rollback)]);
    assert_size(&mut replica, 6);
}
