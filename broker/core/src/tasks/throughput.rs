//! Samples the message rates of this node, and replicates the leader's count of delivered messages.

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::command::Command;
use tokio_util::sync::CancellationToken;

use super::{SWEEP_INTERVAL, until_cancelled};
use crate::node::Node;

/// Samples the rates periodically, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { sample(&node).await })
}

async fn sample(node: &Node) {
    let mut reported = 0;
    loop {
        sleep_aligned(SWEEP_INTERVAL).await;
        node.throughput.sample();
        if node.leading_term().is_some() {
            report_messages_out(node, &mut reported).await;
        }
    }
}

/// Adds the messages that this node has delivered since the last report to the replicated total.
/// `reported` is the number already reported. A leader crash loses the count of its last seconds.
async fn report_messages_out(node: &Node, reported: &mut u64) {
    let delivered = node.throughput.delivered();
    let messages_out = delivered - *reported;
    let command = Command::Renew(wire::Renew { messages_out, ..Default::default() });
    if messages_out > 0 && node.proposer.propose(&command).await.is_ok() {
        *reported = delivered;
    }
}
