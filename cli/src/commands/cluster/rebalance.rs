//! `raftmq cluster rebalance`: moves topics so that the broker groups have similar loads.

use std::collections::BTreeSet;

use raftmq_client::Admin;
use raftmq_proto::raftmq::RebalanceClusterRequest;
use raftmq_proto::rpc;

use crate::exit::Failure;
use crate::moves::{self, MoveOptions};
use crate::output::{OutputArgs, plural};

pub(crate) async fn run(
    options: MoveOptions,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let admin = moves::tolerant_admin(admin);
    let preview = admin.call(RebalanceClusterRequest::default(), rpc::REBALANCE_CLUSTER).await?;
    let text = moves::plan_text(&preview);
    if preview.moves.is_empty() {
        return output.print_response(&preview, |_| text);
    }
    options.confirm.confirm_response(output, &preview, text, "Start these moves?")?;
    let is_truncated = preview.move_count > preview.moves.len() as u64;
    let request = RebalanceClusterRequest {
        execute: true,
        moves: preview.moves,
        bytes_per_second: options.rate,
    };
    let plan = admin.call(request, rpc::REBALANCE_CLUSTER).await?;
    let mut text = if options.no_wait {
        moves::started_text(&plan)
    } else {
        let topics: BTreeSet<_> = plan.moves.iter().map(|planned| planned.topic.clone()).collect();
        moves::wait(&admin, output, &topics, &plan.moves).await?;
        format!("completed {}", plural(plan.move_count, "move"))
    };
    if is_truncated {
        text += "\nthe plan has further moves; run the command again to start them";
    }
    output.print_response(&plan, |_| text)
}
