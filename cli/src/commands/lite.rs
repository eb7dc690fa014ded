//! `raftmq lite-topic`: lists lite topics, the named queues within a topic of type lite.

use clap::Subcommand;
use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    ListLiteTopicsRequest, ListLiteTopicsResponse, LiteTopic, LiteTopicGroup,
};
use raftmq_proto::rpc;

use super::ReadArgs;
use crate::exit::Failure;
use crate::output;
use crate::output::{OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq topic create sessions --type lite
  raftmq lite-topic list sessions                    show lag and subscribers
  raftmq lite-topic list sessions --from user-42 --limit 1";

#[derive(Subcommand)]
pub enum LiteCommand {
    /// List lite topics in name order, with the lag and the subscribers of each consumer group
    List {
        /// Parent topic, of type lite
        topic: String,
        /// Start at this name, or at the next name if it does not exist
        #[arg(long, default_value = "", value_name = "NAME", hide_default_value = true)]
        from: String,
        /// Maximum number of lite topics to list, 1 to 1000
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000), value_name = "COUNT")]
        limit: u32,
        #[command(flatten)]
        read: ReadArgs,
    },
}

pub(crate) async fn run(
    command: LiteCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let LiteCommand::List { topic, from, limit, read } = command;
    let request = ListLiteTopicsRequest {
        topic: topic.clone(),
        from_name: from,
        count: limit,
        local: read.local,
    };
    let admin = read.scoped_admin(&admin).await?;
    let listed = admin.call(request, rpc::LIST_LITE_TOPICS).await?;
    let is_empty = listed.lite_topics.is_empty();
    let missing = &listed.missing_broker_groups;
    output.print_list(&listed, is_empty, missing, |page| text(&topic, page))
}

fn subscribers_text(group: &LiteTopicGroup) -> String {
    match &*group.client_ids {
        [] => "none".to_owned(),
        [one] if group.subscriber_count == 1 => one.clone(),
        [one, ..] => format!("{one} and {} more", group.subscriber_count - 1),
    }
}

fn cell_or(value: Option<impl ToString>, placeholder: &str) -> String {
    value.map_or_else(|| placeholder.to_owned(), |value| value.to_string())
}

fn text(topic: &str, page: &ListLiteTopicsResponse) -> String {
    if page.lite_topics.is_empty() {
        return format!(
            "no lite topics in this range; topic {topic} has {} in total",
            page.total_count
        );
    }
    // Each consumer group has a row. Only the first row of a lite topic describes the lite topic.
    let mut rows = Vec::new();
    for lite in &page.lite_topics {
        rows.push((Some(lite), lite.groups.first()));
        rows.extend(lite.groups.iter().skip(1).map(|group| (None, Some(group))));
    }
    let message_count = |lite: &LiteTopic| lite.max_offset.saturating_sub(lite.min_offset);
    let name = |lite: &LiteTopic| match lite.broker_group.as_str() {
        "" => lite.name.clone(),
        broker_group => format!("{broker_group}:{}", lite.name),
    };
    let table = Table::new(&rows)
        .column("LITE TOPIC", |(lite, _)| cell_or(lite.map(name), ""))
        .column(">MESSAGES", |(lite, _)| cell_or(lite.map(message_count), ""))
        .column("LAST USED", |(lite, _)| {
            cell_or(lite.map(|lite| output::time_ms(lite.touched_ms)), "")
        })
        .column("GROUP", |(_, group)| cell_or(group.map(|group| &group.group), "-"))
        .column(">IN FLIGHT", |(_, group)| cell_or(group.map(|group| group.inflight_count), "-"))
        .column(">LAG", |(_, group)| cell_or(group.map(|group| group.lag_count), "-"))
        .column("SUBSCRIBED BY", |(_, group)| cell_or(group.map(subscribers_text), "-"));
    let more = if page.next_name.is_empty() {
        String::new()
    } else {
        format!("\ncontinue with --from {}", output::escape(&names::shell_quote(&page.next_name)))
    };
    format!(
        "{table}\n{} of {} of topic {topic}{more}",
        page.lite_topics.len(),
        output::plural(page.total_count, "lite topic"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_has_a_row_and_the_name_appears_once() {
        let group = |name: &str, next_offset, subscriber_count| LiteTopicGroup {
            group: name.to_owned(),
            next_offset,
            inflight_count: 1,
            subscriber_count,
            client_ids: (0..subscriber_count.min(1)).map(|_| "c1".to_owned()).collect(),
            ..LiteTopicGroup::default()
        };
        let lite = LiteTopic {
            broker_group: String::new(),
            name: "s1".to_owned(),
            max_offset: 5,
            groups: vec![group("g", 3, 2), group("h", 5, 0)],
            ..LiteTopic::default()
        };
        let listed = ListLiteTopicsResponse {
            missing_broker_groups: Vec::new(),
            lite_topics: vec![lite],
            next_name: "s 2".to_owned(),
            total_count: 9,
        };
        let text = text("sessions", &listed);
        assert_eq!(text.matches("s1").count(), 1, "{text}");
        assert!(text.contains("c1 and 1 more") && text.contains("none"), "{text}");
        assert!(
            text.ends_with("1 of 9 lite topics of topic sessions\ncontinue with --from 's 2'"),
            "{text}"
        );
    }
}
