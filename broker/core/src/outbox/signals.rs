//! The signals from a commit to the leader's forwarding task.

use std::collections::BTreeSet;

use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::node::Node;

/// The streams with new records. The maintenance finds the records of a commit whose request was cancelled.
#[derive(Default)]
pub(crate) struct Wakeups {
    pub(crate) streams: Mutex<BTreeSet<wire::OutboxStream>>,
    pub(crate) notify: Notify,
}

/// Makes the leader forward the records that a commit has just added to `streams`.
pub(crate) fn wake(node: &Node, streams: Vec<wire::OutboxStream>) {
    if !streams.is_empty() {
        let wakeups = node.extension::<Wakeups>();
        wakeups.streams.lock().extend(streams);
        wakeups.notify.notify_one();
    }
}

/// The time of the last transaction that has received from several broker groups.
#[derive(Default)]
pub(crate) struct LastSplit(pub(crate) Mutex<Option<Instant>>);

/// Shows in the status for two minutes that a transaction has received from several broker groups.
pub(crate) fn report_split_transaction(node: &Node, text: String) {
    *node.extension::<LastSplit>().0.lock() = Some(Instant::now());
    node.update_problem(ProblemKind::SplitTransaction, Some(text));
}
