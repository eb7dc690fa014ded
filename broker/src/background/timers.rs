//! The leader's clockwork: proposes that what is due happens, when it is due.
//!
//! Invariant: never early. What fires is decided by the time in the log, which this only waits for.
//!
//! Not here: what happens then (`state::apply`), asking producers (`transaction`).

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use tokio_util::sync::CancellationToken;

use crate::call::Failure;
use crate::log::clock;
use crate::node::Node;
use crate::produce::transaction;
use crate::state::CommandReply;
use crate::state::Fired;
use crate::state::command::CHANGES_MAX;
use crate::state::command::Command;

/// Longest time between two looks at the clock.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Timers of one command, as long as that is enough: it shares its entry with others.
const FIRE_FEW: u32 = 50;
/// Timers of one command when the last one left some: limits how long one entry blocks others.
const FIRE_MAX: u32 = CHANGES_MAX as u32;
/// Pause after a failure, as when leadership was lost on the way.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Runs until `stop`.
pub(crate) async fn run(node: Node, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => (),
        () = tick(&node) => (),
    }
}

async fn tick(node: &Node) {
    let mut next_due = node.next_due.clone();
    let mut fired_until_ms = 0;
    loop {
        let term = node.until_leading().await;
        let next_due_ms = *next_due.borrow_and_update();
        let now_ms = clock::not_before(node.state.read().time_ms);
        if next_due_ms > now_ms {
            tokio::select! {
                changed = next_due.changed() => if changed.is_err() { return },
                () = sleep_until_due(next_due_ms, now_ms) => (),
                () = node.until_not_leading(term) => (),
            }
            continue;
        }
        let count = if next_due_ms <= fired_until_ms { FIRE_MAX } else { FIRE_FEW };
        fired_until_ms = now_ms;
        match fire(node, now_ms, count).await {
            Ok(fired) => note(node, fired),
            Err(error) => {
                tracing::debug!(%error, "what is due will be tried again");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

async fn sleep_until_due(next_due_ms: u64, now_ms: u64) {
    tokio::time::sleep(pause(next_due_ms, now_ms)).await;
}

/// Time until the next look. It is short because `sleep` does not follow the leader's time: its clock pauses while the
/// machine is suspended, and ignores changes of the wall clock.
fn pause(next_due_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis(next_due_ms - now_ms).min(LOOK_INTERVAL)
}

async fn fire(node: &Node, until_ms: u64, count: u32) -> Result<Fired, Failure> {
    let config = &node.config;
    let command = Command::Fire(wire::Fire {
        until_ms,
        count,
        check_interval_ms: config.transaction_check_interval.as_millis() as u64,
        check_max: match config.transaction_check_max {
            0 => u32::MAX,
            check_max => check_max,
        },
    });
    match node.proposer.propose(&command).await? {
        CommandReply::Fired(fired) => Ok(fired),
        CommandReply::Rejected(rejection) => Err(rejection.into()),
        other => panic!("a fire was answered with {other:?}"),
    }
}

fn note(node: &Node, fired: Fired) {
    let lateness = metrics::histogram!("raftmq_delay_lateness_seconds", node.labels());
    for late_ms in fired.late_ms {
        lateness.record(late_ms as f64 / 1e3);
    }
    for topic_id in fired.given_up {
        transaction::count_given_up(node, topic_id);
    }
    if !fired.checks.is_empty() {
        raftmq_env::task::spawn(transaction::check_back(node.clone(), fired.checks));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::assemble_alone;
    use crate::state::command::NewMessage;
    use crate::state::command::Release;
    use crate::state::command::Send;

    #[test]
    fn what_is_due_in_days_does_not_trust_one_clock_for_days() {
        const DAY_MS: u64 = 86_400_000;
        assert_eq!(pause(DAY_MS + 5, DAY_MS), Duration::from_millis(5));
        assert_eq!(pause(10 * DAY_MS, DAY_MS), LOOK_INTERVAL);
        assert_eq!(pause(u64::MAX, DAY_MS), LOOK_INTERVAL);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn many_that_are_due_together_take_several_entries() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let topic = wire::CreateTopic { name: "t".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let release = Release::At(clock::now_ms() + 1000);
        let message = |number: u32| {
            let message_id = number.to_be_bytes().to_vec().into();
            NewMessage { message_id, release, ..Default::default() }
        };
        let send = Send { topic_id: 1, messages: (0..600).map(message).collect() };
        node.proposer.propose(&Command::Send(send)).await.unwrap();
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        let delivered = || node.state.read().topics[&1].queues[0].max;
        let until_delivered = async {
            while delivered() < 600 {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = tick(&node) => (),
            () = until_delivered => (),
        }
        assert!(applied() - before >= 2);
        raft.shutdown().await;
    }
}
