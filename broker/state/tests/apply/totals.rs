//! Daily message totals are part of the replicated state.

use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_state::command::Command;

use crate::replica::commands;
use crate::setup;

const DAY_MS: u64 = 24 * 3_600_000;

#[test]
fn daily_totals_survive_restart() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 10, &["a", "b"]);
    // The second `b` is a duplicate and is not counted.
    setup::send(&mut replica, 11, &["b", "c"]);
    let count = wire::Renew { messages_out: 2, ..Default::default() };
    setup::apply_one(&mut replica, DAY_MS, Command::Renew(count));
    replica.reload();
    setup::send(&mut replica, 2 * DAY_MS, &["d"]);
    let totals = replica.state.read().totals(LogTime(2 * DAY_MS));
    // The totals are for sent and for delivered messages. Each has its current value, and its
    // values at the start of yesterday and of today.
    assert_eq!(totals.map(|total| (total.current, total.at_day_start)), [(4, [3, 3]), (2, [0, 2])]);
}
