//! `raftmq topic move`: changes the placement of a topic, and waits until its data has moved.

use std::collections::BTreeSet;

use clap::Args;
use raftmq_client::Admin;
use raftmq_ops::ResponseJson;
use raftmq_proto::raftmq::{
    DescribeTopicRequest, ListMovesRequest, MovePhase, MoveTopicRequest, TopicMove,
};
use raftmq_proto::rpc;

use crate::exit::Failure;
use crate::moves::{self, MoveOptions};
use crate::output::OutputArgs;

#[derive(Args)]
pub struct MoveArgs {
    /// Topic to move
    name: String,
    /// Broker groups that store the topic afterwards; with --from, the one that gets its queues
    #[arg(long, value_name = "NAME,…", value_delimiter = ',',
          required_unless_present_any = ["cancel", "pin", "unpin"])]
    to: Vec<String>,
    /// Move only the queues of this broker group
    #[arg(long, value_name = "NAME", requires = "to")]
    from: Option<String>,
    /// Prevent a rebalance from moving the topic
    #[arg(long, conflicts_with = "unpin")]
    pin: bool,
    /// Allow a rebalance to move the topic
    #[arg(long)]
    unpin: bool,
    /// Cancel the topic's moves; fails if a move is already switching over, which still completes
    #[arg(long, conflicts_with_all = ["to", "from", "pin", "unpin", "rate"])]
    cancel: bool,
    #[command(flatten)]
    options: MoveOptions,
}

pub(crate) async fn run(args: MoveArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    let admin = moves::tolerant_admin(admin);
    let name = args.name;
    let mut request = MoveTopicRequest {
        name: name.clone(),
        targets: args.to,
        source: args.from.unwrap_or_default(),
        bytes_per_second: args.options.rate,
        is_pinned: (args.pin || args.unpin).then_some(args.pin),
        cancel: args.cancel,
        execute: false,
    };
    if !args.cancel {
        if request.targets.is_empty() {
            let describe = DescribeTopicRequest { name: name.clone(), local: false };
            let described = admin.call(describe, rpc::DESCRIBE_TOPIC).await?;
            request.targets = described.topic.unwrap_or_default().broker_groups;
        }
        let preview = admin.call(request.clone(), rpc::MOVE_TOPIC).await?;
        if !preview.moves.is_empty() {
            let text = moves::plan_text(&preview);
            let question = format!("Move topic {name}?");
            args.options.confirm.confirm_response(output, &preview, text, &question)?;
        }
    }
    request.execute = true;
    let plan = admin.call(request, rpc::MOVE_TOPIC).await?;
    if args.cancel {
        let listed = admin.call(ListMovesRequest { topic: name.clone() }, rpc::LIST_MOVES).await?;
        check_cancelled(&listed.moves, |listed| listed.phase() != MovePhase::Copying)?;
    }
    if args.options.no_wait {
        let text = if args.cancel && plan.moves.is_empty() {
            format!("topic {name} is not moving, so there is nothing to cancel")
        } else if args.cancel {
            format!("the moves of topic {name} are being cancelled, unless they switch over first")
        } else {
            moves::started_text(&plan)
        };
        return output.print_response(&plan, |_| text);
    }
    let expected = if args.cancel { Vec::new() } else { plan.moves.clone() };
    let topics = BTreeSet::from([name.clone()]);
    let mut placements = moves::wait(&admin, output, &topics, &expected).await?;
    let broker_groups = placements.remove(&name).unwrap_or_default();
    if args.cancel {
        check_cancelled(&plan.moves, |planned| !broker_groups.contains(&planned.source))?;
    }
    let text = format!("topic {name} is stored in {}", broker_groups.join(", "));
    output.print(&ResponseJson::new(&plan).with("broker_groups", broker_groups), |_| text)
}

/// Fails if one of `moves` has started to switch over before its source learned of the cancellation.
fn check_cancelled(
    moves: &[TopicMove],
    has_switched: impl Fn(&TopicMove) -> bool,
) -> Result<(), Failure> {
    let Some(late) = moves.iter().find(|listed| has_switched(listed)) else { return Ok(()) };
    let TopicMove { topic, source, target, .. } = late;
    let text = format!(
        "the move of topic {topic} from {source} to {target} cannot be cancelled, because it has \
         started to switch over"
    );
    Err(Failure::failed(text).hint("move the topic back once the move has ended"))
}
