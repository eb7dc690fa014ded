//! `raftmq cluster drain-broker-group`: moves all data out of a broker group, and removes the broker
//! group from the cluster.

use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::{Admin, AdminError};
use raftmq_ops::ResponseJson;
use raftmq_proto::raftmq::{DrainBrokerGroupRequest, DrainBrokerGroupResponse, ListMovesRequest};
use raftmq_proto::rpc;
use tonic::Code;

use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::moves::{self, MoveOptions, MoveProgress, POLL_INTERVAL};
use crate::output::OutputArgs;
use crate::polling::{UNAVAILABLE_TIMEOUT, tolerate_transient};
use crate::{output, parse};

/// The default of `--quiet-period`.
const QUIET_PERIOD: &str = "35s";

#[derive(Args)]
pub struct DrainGroupArgs {
    /// Broker group to drain
    name: String,

    /// Cancel the drain and its moves; topics that have moved are not moved back
    #[arg(long, conflicts_with_all = ["no_wait", "rate"])]
    cancel: bool,

    /// Do not drain, but remove a broker group that is permanently lost from the cluster, together
    /// with the topics that only it stores
    #[arg(long, conflicts_with_all = ["cancel", "no_wait", "rate"])]
    forget: bool,

    /// Time without client requests after which the empty broker group is removed; clients refresh
    /// their routes every 30 s
    #[arg(long, default_value = QUIET_PERIOD, value_parser = parse::duration, value_name = "DURATION")]
    quiet_period: Duration,

    #[command(flatten)]
    options: MoveOptions,
}

pub(crate) async fn run(
    args: DrainGroupArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    if args.forget {
        return run_forget(&args, admin, output).await;
    }
    let name = &args.name;
    let broker_group = moves::tolerant_admin(admin).for_broker_group(name);
    let request =
        DrainBrokerGroupRequest { cancel: args.cancel, execute: args.cancel, ..Default::default() };
    let response = broker_group.call(request, rpc::DRAIN_BROKER_GROUP).await?;
    if args.cancel {
        let text = format!(
            "the drain of broker group {name} is cancelled; moves that are switching over complete"
        );
        return output.print_response(&response, |_| text);
    }
    let preview = moves::plan_text(&response.plan.clone().unwrap_or_default());
    let question = format!("Drain broker group {name}?");
    args.options.confirm.confirm_response(output, &response, preview, &question)?;
    let remaining = drain(&args, admin, output).await?;
    let text = if args.options.no_wait {
        format!(
            "broker group {name} is draining: {}\nrun the command without --no-wait to complete \
             the drain",
            blocker_text(&remaining, args.quiet_period)
        )
    } else {
        format!("broker group {name} is empty: stop its nodes")
    };
    let json = ResponseJson::new(&remaining).with("can_be_removed", !args.options.no_wait);
    output.print(&json, |_| text)?;
    Failure::check_complete(&remaining.missing_broker_groups)
}

/// Drains the broker group `name` with the default options, and removes it from the cluster.
pub(crate) async fn retire(admin: &Admin, name: &str, output: OutputArgs) -> Result<(), Failure> {
    let args = DrainGroupArgs {
        name: name.to_owned(),
        cancel: false,
        forget: false,
        quiet_period: parse::duration(QUIET_PERIOD).expect("the default is a duration"),
        options: MoveOptions { rate: None, no_wait: false, confirm: ConfirmArgs { execute: true } },
    };
    drain(&args, admin, output).await.map(drop)
}

/// Repeats the drain request until the cluster has forgotten the broker group, and returns the last
/// response. With `--no-wait`, it returns the first one.
async fn drain(
    args: &DrainGroupArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<DrainBrokerGroupResponse, Failure> {
    let broker_group = moves::tolerant_admin(admin).for_broker_group(&args.name);
    let mut request = DrainBrokerGroupRequest {
        execute: true,
        bytes_per_second: args.options.rate,
        ..Default::default()
    };
    let mut progress = MoveProgress::new(output);
    let mut last_response_at = Some(Instant::now());
    let mut forwarded_count = None;
    let mut quiet_since = Instant::now();
    loop {
        let mut remaining = match broker_group.call(request.clone(), rpc::DRAIN_BROKER_GROUP).await
        {
            Ok(remaining) => remaining,
            Err(error) => {
                tolerate_transient(error, &mut last_response_at)?;
                forwarded_count = None;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        if args.options.no_wait {
            return Ok(remaining);
        }
        last_response_at = Some(Instant::now());
        request.has_begun = true;
        if !remaining.is_empty || forwarded_count != Some(remaining.forwarded_count) {
            forwarded_count = Some(remaining.forwarded_count);
            quiet_since = Instant::now();
        }
        if remaining.is_empty && quiet_since.elapsed() >= args.quiet_period {
            match forget(admin, &args.name, true).await {
                Ok(forgotten) => {
                    remaining.missing_broker_groups = forgotten.missing_broker_groups;
                    return Ok(remaining);
                }
                // The broker group may have stored new data, which restarts the quiet period. A
                // rejection that persists while it is empty has another cause.
                Err(
                    AdminError::Rejected { code: Code::FailedPrecondition, .. }
                    | AdminError::Unavailable(_),
                ) if quiet_since.elapsed() < args.quiet_period + UNAVAILABLE_TIMEOUT => (),
                Err(error) => return Err(error.into()),
            }
        }
        // The moves are only displayed, so an error does not end the drain.
        let listed = broker_group.call(ListMovesRequest::default(), rpc::LIST_MOVES).await;
        let mut unfinished = listed.unwrap_or_default().moves;
        unfinished.retain(|listed| listed.source == args.name || listed.target == args.name);
        progress.show(&unfinished, &blocker_text(&remaining, args.quiet_period));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn run_forget(
    args: &DrainGroupArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let name = &args.name;
    let preview = forget(admin, name, false).await?;
    let mut lines = vec![format!("any dead letters and outbox messages in {name} are lost")];
    if !preview.lost_topics.is_empty() {
        lines.push(format!(
            "these topics lose their messages in {name}, and are deleted if they are nowhere else:"
        ));
        lines.extend(preview.lost_topics.iter().map(|topic| format!("  {topic}")));
    }
    let question = format!("Forget broker group {name}?");
    args.options.confirm.confirm_response(output, &preview, output::lines(lines), &question)?;
    let forgotten = forget(admin, name, true).await?;
    output.print_response(&forgotten, |_| {
        format!("broker group {name} is no longer a member of the cluster")
    })?;
    Failure::check_complete(&forgotten.missing_broker_groups)
}

/// Removes the broker group `name` from the cluster. Without `execute`, it only lists the lost topics.
async fn forget(
    admin: &Admin,
    name: &str,
    execute: bool,
) -> Result<DrainBrokerGroupResponse, AdminError> {
    let request =
        DrainBrokerGroupRequest { forget: name.to_owned(), execute, ..Default::default() };
    let admin = admin.for_all_broker_groups();
    let mut forgotten = admin.call(request, rpc::DRAIN_BROKER_GROUP).await?;
    forgotten.missing_broker_groups.retain(|missing| missing.name != name);
    Ok(forgotten)
}

/// Describes what the drain is waiting for.
fn blocker_text(remaining: &DrainBrokerGroupResponse, quiet_period: Duration) -> String {
    if remaining.topic_count > 0 {
        let topics = output::counted(remaining.topic_count, "topic has", "topics have");
        return format!("{topics} not moved yet");
    }
    if !remaining.is_empty {
        let size = output::bytes(remaining.local_bytes);
        return format!(
            "{size} of retries, dead letters, traces and outbox messages have not moved yet"
        );
    }
    format!(
        "all data has moved, and clients must not use the broker group for {} (forwarded requests: \
         {}). If this number keeps growing, restart the clients that do not refresh their routes",
        output::duration(quiet_period),
        remaining.forwarded_count
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_of_a_drain_names_what_it_waits_for() {
        for (topic_count, is_empty, expected) in
            [(2, false, "2 topics"), (0, false, "dead letters"), (0, true, "restart the clients")]
        {
            let remaining =
                DrainBrokerGroupResponse { topic_count, is_empty, ..Default::default() };
            let text = blocker_text(&remaining, Duration::ZERO);
            assert!(text.contains(expected), "{text}");
        }
    }
}
