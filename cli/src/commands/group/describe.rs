//! `raftmq group describe`: shows a consumer group's settings, its lag per queue, and its clients.

use std::collections::BTreeMap;

use raftmq_client::Admin;
use raftmq_diagnostics::lag;
use raftmq_proto::names::{self, command_line};
use raftmq_proto::raftmq::{
    ConsumerLag, DescribeGroupRequest, DescribeGroupResponse, GroupClient, QueueProgress,
};
use raftmq_proto::rpc;

use super::settings::{backoff_text, binding_text, order_text, prefetch_text, start_text};
use crate::commands::{RETRIES_LABEL, ReadArgs, messages_per_second, oldest_text, queue_name};
use crate::exit::Failure;
use crate::output;
use crate::output::{OutputArgs, Table};

pub(crate) async fn run(
    name: String,
    read: ReadArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = DescribeGroupRequest { name, local: read.local };
    let admin = read.scoped_admin(admin).await?;
    let described = admin.call(request, rpc::DESCRIBE_GROUP).await?;
    output.print_response(&described, text)?;
    Failure::check_complete(&described.missing_broker_groups)
}

fn text(description: &DescribeGroupResponse) -> String {
    let group = description.group.clone().unwrap_or_default();
    let settings = group.settings();
    let mut text = format!(
        "consumer group {}\n  {}, starts at {}, max attempts {}, backoff {}, receives {}\n  \
         {}\n  created {}\n",
        group.name,
        order_text(settings),
        start_text(settings),
        settings.max_attempts(),
        backoff_text(settings.backoff.as_ref()),
        messages_per_second(settings.receive_rate_max()),
        prefetch_text(settings),
        output::time_ms(group.created_ms)
    );
    if let Some(binding) = &settings.binding {
        text += &binding_text(binding);
    }
    if settings.broadcasts() {
        text.push_str("  mode broadcasting: each gRPC consumer receives every message\n");
    }
    if settings.paused() {
        let resume = command_line("group update", &group.name, "--paused false");
        text += &format!("  paused; resume it with: {resume}\n");
    }
    if settings.broadcasting_disabled() {
        text.push_str("  broadcasting is disabled\n");
    }
    if settings.keep_locks() {
        text.push_str("  the queue locks of a disconnected consumer last until they expire\n");
    }
    if description.progress.is_empty() {
        text.push_str("\nthe group has not received any messages yet\n");
    } else {
        let total = lag::summary(&description.total.unwrap_or_default());
        text += &format!("  {total}\n\n{}", progress_table(&group.name, &description.progress));
    }
    if !description.clients.is_empty() {
        text.push_str(&format!("\n{}", client_table(&description.clients)));
    }
    for client in description.clients.iter().filter(|client| !client.process_addresses.is_empty()) {
        let warning = format!(
            "warning: {} processes use the client id {} ({}); give each its own instance name",
            client.process_addresses.len(),
            client.client_id,
            client.process_addresses.join(", ")
        );
        text += &output::lines(["", &warning]);
    }
    text
}

/// Formats the queue's name and its committed and maximum offsets. A row that aggregates lite
/// topics has none of these, and shows `-`.
fn positions(queue: &QueueProgress) -> [String; 3] {
    if queue.lite_topic_count > 0 {
        return ["-"; 3].map(str::to_owned);
    }
    let name = queue_name(&queue.broker_group, queue.queue_id);
    [name, queue.commit_offset.to_string(), queue.max_offset.to_string()]
}

/// Lists the queues of each topic. A topic with several queues also gets a row with their total.
fn progress_table(group: &str, progress: &[QueueProgress]) -> String {
    let mut topics = BTreeMap::<String, Vec<&QueueProgress>>::new();
    let retry_topic = names::retry_topic(group);
    for queue in progress {
        let label = match queue.client_id.as_str() {
            _ if queue.topic == retry_topic && ConsumerLag::from(queue).lag_count == 0 => continue,
            _ if queue.topic == retry_topic => RETRIES_LABEL.to_owned(),
            "" => queue.topic.clone(),
            member => format!("{} (member {member})", queue.topic),
        };
        topics.entry(label).or_default().push(queue);
    }
    let mut rows = Vec::new();
    for (topic, queues) in &topics {
        rows.extend(
            queues.iter().map(|queue| (topic, positions(queue), ConsumerLag::from(*queue))),
        );
        if queues.len() > 1 {
            rows.push((
                topic,
                ["all", "", ""].map(str::to_owned),
                ConsumerLag::total(queues.iter().copied()),
            ));
        }
    }
    Table::new(&rows)
        .column("TOPIC", |(topic, ..)| topic)
        .column(">QUEUE", |(_, [queue, ..], _)| queue)
        .column(">COMMITTED", |(_, [_, committed, _], _)| committed)
        .column(">MAX OFFSET", |(_, [.., max], _)| max)
        .column(">READY", |(.., lag)| lag.ready_count)
        .column(">IN FLIGHT", |(.., lag)| lag.inflight_count)
        .column(">RETRY", |(.., lag)| lag.retry_count)
        .column(">HELD", |(.., lag)| lag.held_count)
        .column(">LAG", |(.., lag)| lag.lag_count)
        .column(">OLDEST", |(.., lag)| oldest_text(lag.lag_ms))
        .to_string()
}

fn client_table(clients: &[GroupClient]) -> Table<'_, GroupClient> {
    Table::new(clients)
        .column("CLIENT", |client| &client.client_id)
        .column("LANGUAGE", |client| &client.language)
        .column("TYPE", |client| &client.client_type)
        .column(">IN FLIGHT", |client| client.kept_count)
        .column(">LAST SEEN", |client| {
            format!("{} ago", output::duration_ms(client.last_seen_ms_ago))
        })
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::ConsumerGroup;

    use super::*;

    fn queue(topic: &str, queue_id: u32, lag_ms: u64) -> QueueProgress {
        QueueProgress {
            topic: topic.to_owned(),
            queue_id,
            max_offset: 9,
            next_offset: 6,
            ready_count: 3,
            inflight_count: 2,
            retry_count: 1,
            held_count: 1,
            lag_ms,
            ..QueueProgress::default()
        }
    }

    #[test]
    fn lag_is_summed_per_topic_and_in_total() {
        let progress = vec![queue("a", 0, 500), queue("a", 1, 60_000), queue("b", 0, 7_000)];
        let total = ConsumerLag::total(&progress);
        assert_eq!((total.lag_count, total.lag_ms), (21, 60_000));
        let text = text(&DescribeGroupResponse {
            group: Some(ConsumerGroup::default()),
            progress,
            total: Some(total),
            ..DescribeGroupResponse::default()
        });
        assert!(
            text.contains("21 messages behind: 9 ready, 6 in flight (0 redelivered), 3 waiting"),
            "{text}"
        );
        // Only topic a has several queues, so only it gets a total row.
        let totals: Vec<_> = text.lines().filter(|line| line.contains(" all ")).collect();
        assert_eq!(totals.len(), 1, "{text}");
        assert!(totals[0].contains("   14    60.0 s"), "{text}");
    }
}
