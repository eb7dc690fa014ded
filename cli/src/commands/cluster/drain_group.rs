//! `raftmq cluster drain-broker-group`: directs producers away from a broker group and waits until it is
//! empty.

use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::{Backlog, DrainBrokerGroupRequest, DrainBrokerGroupResponse};
use raftmq_proto::rpc;

use super::tolerate_transient;
use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::progress::Progress;
use crate::response::ResponseJson;
use crate::{logging, output};

/// The interval between polls of the remaining backlog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the cause of the wait is printed if there is no progress bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The time without new messages after which an empty broker group counts as drained. It exceeds
/// the 30 s interval at which clients refresh their routes and so learn of the drain.
const QUIET_PERIOD: Duration = Duration::from_secs(35);

#[derive(Args)]
pub struct DrainGroupArgs {
    /// Broker group to drain
    name: String,

    /// Cancel the drain, so that producers send to the broker group again
    #[arg(long)]
    cancel: bool,

    /// Start the drain, print the remaining backlog, and exit without waiting
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,

    /// Do not drain, but remove a broker group that is permanently lost from the cluster, together
    /// with its FIFO and compacted topics
    #[arg(long, conflicts_with_all = ["cancel", "no_wait"])]
    forget: bool,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn run(args: DrainGroupArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    if args.forget {
        let mut forgotten = forget(admin, &args.name, false).await?;
        if !forgotten.lost_topics.is_empty() {
            let heading = format!(
                "only broker group {} stores these topics, which would be deleted:",
                args.name
            );
            let topics = forgotten.lost_topics.iter().map(|topic| format!("  {topic}"));
            let text = output::lines(std::iter::once(heading).chain(topics));
            let question = format!("Forget broker group {}?", args.name);
            args.confirm.confirm_response(output, &forgotten, text, &question)?;
            forgotten = forget(admin, &args.name, true).await?;
        }
        output.print_response(&forgotten, |_| {
            format!("broker group {} is no longer a member of the cluster", args.name)
        })?;
        return Failure::check_complete(&forgotten.missing_broker_groups);
    }
    let broker_group = admin.for_broker_group(&args.name);
    let mut request = DrainBrokerGroupRequest { cancel: args.cancel, ..Default::default() };
    let mut progress = Progress::new(output, 1);
    let mut last_response_at = None;
    let mut reported_at: Option<Instant> = None;
    // The number of messages ever sent to the broker group, and the time at which it last changed.
    let mut last_send = (0, Instant::now());
    loop {
        let remaining = match broker_group.call(request.clone(), rpc::DRAIN_BROKER_GROUP).await {
            Ok(remaining) => remaining,
            Err(error) => {
                tolerate_transient(error, &mut last_response_at)?;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        last_response_at = Some(Instant::now());
        request.has_begun = true;
        if args.cancel {
            let text =
                format!("drain canceled; producers send to broker group {} again", args.name);
            return output.print_response(&remaining, |_| text);
        }
        if remaining.sent_count != last_send.0 {
            last_send = (remaining.sent_count, Instant::now());
        }
        let is_empty = remaining.unconsumed_count == 0
            && remaining.fifo_topic_count == 0
            && remaining.compacted_topics.is_empty()
            && remaining.next_due_ms == 0;
        let can_be_removed = is_empty && last_send.1.elapsed() >= QUIET_PERIOD;
        let print = || {
            let json = ResponseJson::new(&remaining).with("can_be_removed", can_be_removed);
            output.print(&json, |_| text(&args.name, &remaining, can_be_removed))
        };
        if can_be_removed {
            let forgotten = forget(admin, &args.name, true).await?;
            print()?;
            return Failure::check_complete(&forgotten.missing_broker_groups);
        }
        if args.no_wait {
            return print();
        }
        let blocker = blocker_text(&remaining);
        progress.show(0, &blocker);
        if progress.is_hidden() && reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            logging::print(&output::lines([format!("waiting: {blocker}")]));
            reported_at = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes the broker group `name` from the cluster. If that deletes topics, it needs `execute`.
async fn forget(
    admin: &Admin,
    name: &str,
    execute: bool,
) -> Result<DrainBrokerGroupResponse, Failure> {
    let request =
        DrainBrokerGroupRequest { forget: name.to_owned(), execute, ..Default::default() };
    let admin = admin.for_all_broker_groups();
    let mut forgotten = admin.call(request, rpc::DRAIN_BROKER_GROUP).await?;
    forgotten.missing_broker_groups.retain(|missing| missing.name != name);
    Ok(forgotten)
}

fn blocker_text(remaining: &DrainBrokerGroupResponse) -> String {
    let next_due = (remaining.next_due_ms > 0).then(|| output::time_ms(remaining.next_due_ms));
    if let Some(Backlog { consumer_group, topic, count }) = remaining.backlogs.first() {
        if consumer_group.is_empty() {
            return format!(
                "no consumer group reads the {} of topic {topic}: consume the topic, or delete it \
                 from the whole cluster with `raftmq topic delete {}`",
                output::plural(count, "message"),
                names::shell_quote(topic)
            );
        }
        return format!(
            "{} not consumed, including {count} by consumer group {consumer_group} in topic {topic}",
            output::counted(remaining.unconsumed_count, "message is", "messages are")
        );
    }
    if remaining.fifo_topic_count > 0 {
        let detail = next_due.map_or_else(String::new, |time| {
            format!(
                ": topics with delayed messages or open transactions wait for them; the next is \
                 due at {time}"
            )
        });
        let topics =
            output::counted(remaining.fifo_topic_count, "FIFO topic is", "FIFO topics are");
        return format!("{topics} moving{detail}");
    }
    if let Some(topic) = remaining.compacted_topics.first() {
        return format!(
            "topic {topic} is compacted and cannot be moved: copy its messages to a topic in \
             another broker group, then delete it"
        );
    }
    match next_due {
        Some(time) => format!(
            "a delayed message or a transaction check is due at {time}. A transaction without a \
             producer waits until you end it with `raftmq transaction`"
        ),
        None => format!(
            "clients may not have fetched the new routes yet. If this takes longer than {} s, \
             pause the producers that still send to this broker group, as the gRPC clients for Go, \
             Rust and C++ do",
            2 * QUIET_PERIOD.as_secs()
        ),
    }
}

fn text(name: &str, remaining: &DrainBrokerGroupResponse, can_be_removed: bool) -> String {
    let mut text = if can_be_removed {
        format!("broker group {name} is empty: stop its nodes")
    } else {
        format!("broker group {name} is not empty yet: {}", blocker_text(remaining))
    };
    if remaining.dead_letter_count > 0 {
        text.push_str(&format!(
            "\n{} will be lost with the broker group unless you redrive them first: \
             raftmq dlq list --broker-group {}",
            crate::output::plural(remaining.dead_letter_count, "dead letter"),
            names::shell_quote(name)
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_without_consumers_suggests_a_remedy() {
        let blocker = |consumer_group: &str| {
            let consumer_group = consumer_group.to_owned();
            let topic = "logs".to_owned();
            let backlogs = vec![Backlog { consumer_group, topic, count: 7 }];
            let remaining =
                DrainBrokerGroupResponse { backlogs, ..DrainBrokerGroupResponse::default() };
            blocker_text(&remaining)
        };
        assert!(blocker("").ends_with("`raftmq topic delete logs`"));
        assert!(blocker("readers").ends_with("by consumer group readers in topic logs"));
    }
}
