//! `raftmq group describe`: shows a consumer group's settings, its lag per queue, and its clients.

use std::collections::BTreeMap;

use raftmq_client::Admin;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{
    DescribeGroupRequest, DescribeGroupResponse, GroupClient, QueueProgress,
};
use serde::Serialize;

use super::GroupView;
use crate::commands::{ReadArgs, messages_per_second, queue_name};
use crate::exit::Failure;
use crate::output;
use crate::output::{OutputArgs, Table};
use crate::status::LagView;

pub async fn run(
    name: String,
    read: ReadArgs,
    admin: &Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let request = DescribeGroupRequest { name, local: read.local };
    let admin = read.scoped_admin(admin).await?;
    let mut described = admin.call(request, AdminClient::describe_group).await?;
    let missing = std::mem::take(&mut described.missing_broker_groups);
    output.print(&DescriptionView::from(described), text)?;
    Failure::check_complete(&missing)
}

#[derive(Serialize)]
struct DescriptionView {
    #[serde(flatten)]
    group: GroupView,
    total: LagView,
    topics: Vec<TopicView>,
    progress: Vec<ProgressView>,
    clients: Vec<ClientView>,
}

#[derive(Serialize)]
struct TopicView {
    topic: String,
    #[serde(flatten)]
    lag: LagView,
}

#[derive(Serialize)]
struct ProgressView {
    topic: String,
    /// The number of lite topics (named queues that are created on first use) that this row
    /// aggregates, or `None` for an ordinary queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    lite_topic_count: Option<u64>,
    /// The broker group (Raft group) that stores the queue, or empty if the cluster has only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    broker_group: String,
    queue_id: u32,
    min_offset: u64,
    max_offset: u64,
    next_offset: u64,
    commit_offset: u64,
    #[serde(flatten)]
    lag: LagView,
}

#[derive(Serialize)]
struct ClientView {
    client_id: String,
    language: String,
    client_type: String,
    last_seen_ms_ago: u64,
    alive: bool,
    /// The number of messages that a push consumer has received but not acknowledged.
    kept_count: u64,
    /// The address of each process that uses this client ID, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    process_addresses: Vec<String>,
}

impl ProgressView {
    fn new(queue: QueueProgress) -> Self {
        Self {
            lag: LagView::from(&queue),
            broker_group: queue.broker_group,
            topic: queue.topic,
            lite_topic_count: (queue.lite_topic_count > 0).then_some(queue.lite_topic_count),
            queue_id: queue.queue_id,
            min_offset: queue.min_offset,
            max_offset: queue.max_offset,
            next_offset: queue.next_offset,
            commit_offset: queue.commit_offset,
        }
    }

    /// Formats the queue's name and its committed and maximum offsets. A row that aggregates
    /// lite topics has none of these, and shows `-`.
    fn positions(&self) -> [String; 3] {
        if self.lite_topic_count.is_some() {
            return ["-"; 3].map(str::to_owned);
        }
        let queue = queue_name(&self.broker_group, self.queue_id);
        [queue, self.commit_offset.to_string(), self.max_offset.to_string()]
    }
}

impl From<GroupClient> for ClientView {
    fn from(client: GroupClient) -> Self {
        Self {
            client_id: client.client_id,
            language: client.language,
            client_type: client.client_type,
            last_seen_ms_ago: client.last_seen_ms_ago,
            alive: client.alive,
            kept_count: client.kept_count,
            process_addresses: client.process_addresses,
        }
    }
}

impl From<DescribeGroupResponse> for DescriptionView {
    fn from(described: DescribeGroupResponse) -> Self {
        let mut topics = BTreeMap::<String, LagView>::new();
        for queue in &described.progress {
            let lag = topics.entry(queue.topic.clone()).or_default();
            *lag = lag.combine(LagView::from(queue));
        }
        Self {
            group: described.group.unwrap_or_default().into(),
            total: topics.values().copied().fold(LagView::default(), LagView::combine),
            topics: topics.into_iter().map(|(topic, lag)| TopicView { topic, lag }).collect(),
            progress: described.progress.into_iter().map(ProgressView::new).collect(),
            clients: described.clients.into_iter().map(ClientView::from).collect(),
        }
    }
}

fn text(description: &DescriptionView) -> String {
    let group = &description.group;
    let mut text = format!(
        "consumer group {}\n  {}, starts at {}, max attempts {}, backoff {}, receives {}\n  \
         created {}\n",
        group.name,
        group.order(),
        group.start,
        group.max_attempts,
        group.backoff(),
        messages_per_second(group.receive_rate_max),
        group.created
    );
    if group.paused {
        let name = shell_quote(&group.name);
        text += &format!("  paused; resume it with: raftmq group update {name} --paused false\n");
    }
    if !group.broadcasting {
        text.push_str("  broadcasting is disabled\n");
    }
    if group.keep_locks {
        text.push_str("  the queue locks of a disconnected consumer last until they expire\n");
    }
    if description.progress.is_empty() {
        text.push_str("\nthe group has not received any messages yet\n");
    } else {
        text += &format!("  {}\n\n{}", description.total.text(), progress_table(description));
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

/// Lists the queues of each topic. A topic with several queues also gets a row with their total.
fn progress_table(description: &DescriptionView) -> String {
    let mut rows = Vec::new();
    for topic in &description.topics {
        let queues = description.progress.iter().filter(|queue| queue.topic == topic.topic);
        rows.extend(queues.clone().map(|queue| (&topic.topic, queue.positions(), queue.lag)));
        if queues.count() > 1 {
            rows.push((&topic.topic, ["all", "", ""].map(str::to_owned), topic.lag));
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
        .column(">OLDEST", |(.., lag)| lag.age())
        .to_string()
}

fn client_table(clients: &[ClientView]) -> Table<'_, ClientView> {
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
        let described = DescribeGroupResponse {
            group: Some(ConsumerGroup::default()),
            progress: vec![queue("a", 0, 500), queue("a", 1, 60_000), queue("b", 0, 7_000)],
            ..DescribeGroupResponse::default()
        };
        let view = DescriptionView::from(described);
        assert_eq!((view.total.lag_count, view.total.lag_ms), (18, 60_000));
        let topics: Vec<_> =
            view.topics.iter().map(|topic| (&*topic.topic, topic.lag.lag_count)).collect();
        assert_eq!(topics, [("a", 12), ("b", 6)]);
        let text = text(&view);
        assert!(
            text.contains("18 messages behind: 9 ready, 6 in flight (3 redelivered)"),
            "{text}"
        );
        // Only topic a has several queues, so only it gets a total row.
        let totals: Vec<_> = text.lines().filter(|line| line.contains(" all ")).collect();
        assert_eq!(totals.len(), 1, "{text}");
        assert!(totals[0].contains("   12    60.0 s"), "{text}");
    }
}
