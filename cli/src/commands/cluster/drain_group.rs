//! `raftmq cluster drain-broker-group`: directs producers away from a broker group and waits until it is
//! empty.

use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{
    Backlog, DrainBrokerGroupRequest, DrainBrokerGroupResponse, MissingBrokerGroup,
};
use serde::Serialize;

use super::tolerate_transient;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::progress::Progress;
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

    /// Do not drain, but stop reporting a broker group that is gone for good as missing, or
    /// dismiss the warning that it has restarted without its data
    #[arg(long, conflicts_with_all = ["cancel", "no_wait"])]
    forget: bool,
}

#[derive(Serialize)]
struct DrainView {
    broker_group: String,
    /// Whether the broker group is empty and has received no message for `QUIET_PERIOD`.
    can_be_removed: bool,
    unconsumed_count: u64,
    /// The largest backlogs that make up `unconsumed_count`.
    backlogs: Vec<BacklogView>,
    /// The number of FIFO topics that have not moved to another broker group yet.
    fifo_topic_count: u64,
    /// Up to ten compacted topics that still have messages.
    compacted_topics: Vec<String>,
    /// The time at which the next delayed message or transaction check is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_due: Option<String>,
    dead_letter_count: u64,
}

#[derive(Serialize)]
struct BacklogView {
    /// The consumer group, or empty if the topic has never been consumed.
    consumer_group: String,
    topic: String,
    count: u64,
}

pub async fn run(args: DrainGroupArgs, admin: &Admin, output: OutputArgs) -> Result<(), Failure> {
    if args.forget {
        let missing = forget(admin, &args.name).await?;
        output.print(&serde_json::json!({ "forgotten": args.name }), |_| {
            format!("broker group {} is no longer reported as missing or emptied", args.name)
        })?;
        return Failure::check_complete(&missing);
    }
    let broker_group = admin.for_broker_group(&args.name);
    let mut request = DrainBrokerGroupRequest { cancel: args.cancel, ..Default::default() };
    let mut progress = Progress::new(output, 1);
    let mut last_response_at = None;
    let mut reported_at: Option<Instant> = None;
    // The number of messages ever sent to the broker group, and the time at which it last changed.
    let mut last_send = (0, Instant::now());
    loop {
        let remaining =
            match broker_group.call(request.clone(), AdminClient::drain_broker_group).await {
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
            return output.print(&DrainView::new(args.name, remaining, false), |_| text);
        }
        if remaining.sent_count != last_send.0 {
            last_send = (remaining.sent_count, Instant::now());
        }
        let is_empty = remaining.unconsumed_count == 0
            && remaining.fifo_topic_count == 0
            && remaining.compacted_topics.is_empty()
            && remaining.next_due_ms == 0;
        let can_be_removed = is_empty && last_send.1.elapsed() >= QUIET_PERIOD;
        let view = DrainView::new(args.name.clone(), remaining, can_be_removed);
        if view.can_be_removed {
            let missing = forget(admin, &args.name).await?;
            output.print(&view, text)?;
            return Failure::check_complete(&missing);
        }
        if args.no_wait {
            return output.print(&view, text);
        }
        let blocker = blocker_text(&view);
        progress.show(0, &blocker);
        if progress.is_hidden() && reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            logging::print(&output::lines([format!("waiting: {blocker}")]));
            reported_at = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Makes the other broker groups forget the broker group `name`. Returns those that failed.
async fn forget(admin: &Admin, name: &str) -> Result<Vec<MissingBrokerGroup>, Failure> {
    let request = DrainBrokerGroupRequest { forget: name.to_owned(), ..Default::default() };
    let admin = admin.for_all_broker_groups();
    let mut missing =
        admin.call(request, AdminClient::drain_broker_group).await?.missing_broker_groups;
    missing.retain(|missing| missing.name != name);
    Ok(missing)
}

impl DrainView {
    fn new(
        broker_group: String,
        remaining: DrainBrokerGroupResponse,
        can_be_removed: bool,
    ) -> Self {
        let backlog = |backlog: Backlog| BacklogView {
            consumer_group: backlog.consumer_group,
            topic: backlog.topic,
            count: backlog.count,
        };
        Self {
            broker_group,
            can_be_removed,
            unconsumed_count: remaining.unconsumed_count,
            backlogs: remaining.backlogs.into_iter().map(backlog).collect(),
            fifo_topic_count: remaining.fifo_topic_count,
            compacted_topics: remaining.compacted_topics,
            next_due: (remaining.next_due_ms > 0).then(|| output::time_ms(remaining.next_due_ms)),
            dead_letter_count: remaining.dead_letter_count,
        }
    }
}

fn blocker_text(view: &DrainView) -> String {
    if let Some(BacklogView { consumer_group, topic, count }) = view.backlogs.first() {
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
            output::counted(view.unconsumed_count, "message is", "messages are")
        );
    }
    if view.fifo_topic_count > 0 {
        let detail = view.next_due.as_ref().map_or_else(String::new, |time| {
            format!(
                ": topics with delayed messages or open transactions wait for them; the next is \
                 due at {time}"
            )
        });
        let topics = output::counted(view.fifo_topic_count, "FIFO topic is", "FIFO topics are");
        return format!("{topics} moving{detail}");
    }
    if let Some(topic) = view.compacted_topics.first() {
        return format!(
            "topic {topic} is compacted and cannot be moved: copy its messages to a topic in \
             another broker group, then delete it"
        );
    }
    match &view.next_due {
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

fn text(view: &DrainView) -> String {
    let name = &view.broker_group;
    let mut text = if view.can_be_removed {
        format!("broker group {name} is empty: stop its nodes")
    } else {
        format!("broker group {name} is not empty yet: {}", blocker_text(view))
    };
    if view.dead_letter_count > 0 {
        text.push_str(&format!(
            "\n{} will be lost with the broker group unless you redrive them first: \
             raftmq dlq list --broker-group {}",
            crate::output::plural(view.dead_letter_count, "dead letter"),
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
            blocker_text(&DrainView::new("broker-b".to_owned(), remaining, false))
        };
        assert!(blocker("").ends_with("`raftmq topic delete logs`"));
        assert!(blocker("readers").ends_with("by consumer group readers in topic logs"));
    }
}
