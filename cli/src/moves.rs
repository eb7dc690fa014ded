//! Previews topic moves, shows their progress, and waits for them. `topic move`,
//! `cluster rebalance` and `cluster drain-broker-group` share this module.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use raftmq_client::{Admin, AdminError};
use raftmq_ops::impact::missing_text;
pub use raftmq_ops::moves::*;
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq::{ListMovesRequest, ListTopicsRequest, MovePlan, TopicMove};
use raftmq_proto::rpc;

use crate::confirm::ConfirmArgs;
use crate::exit::Failure;
use crate::output::{OutputArgs, Table};
use crate::polling::tolerate_transient;
use crate::progress::Progress;
use crate::{logging, output, parse};

/// The interval between polls of the progress.
pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between polls of a single topic, which are cheap.
const TOPIC_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which the progress is printed if there is no progress bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which a copy of the catalog may still show the old placement after a move.
const CATALOG_LAG_MAX: Duration = Duration::from_secs(5);

/// The options of every command that starts moves.
#[derive(Args, Clone, Copy)]
pub struct MoveOptions {
    /// Rate limit of the copy, in bytes per second; 0 means no limit [default: 64MiB]
    #[arg(long, value_parser = parse::size, value_name = "SIZE")]
    pub rate: Option<u64>,
    /// Exit without waiting until the moves have ended
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
}

/// Formats the preview of a plan.
pub fn plan_text(plan: &MovePlan) -> String {
    let mut text = Table::new(&plan.moves)
        .column("TOPIC", |planned| &planned.topic)
        .column("FROM", |planned| match planned.source.as_str() {
            "" => "(new queues)",
            source => source,
        })
        .column("TO", |planned| &planned.target)
        .column(">SIZE", |planned| output::bytes(planned.bytes))
        .text_or("no move is planned (a rebalance skips pinned and spread topics)\n");
    text += &output::lines(omitted_text(plan.move_count, plan.moves.len()));
    if !plan.loads.is_empty() {
        let rate = |bytes: u64| format!("{}/s", output::bytes(bytes));
        let loads = Table::new(&plan.loads)
            .column("BROKER GROUP", |load| &load.broker_group)
            .column(">SIZE", |load| output::bytes(load.stored_bytes))
            .column(">SIZE AFTER", |load| output::bytes(load.planned_stored_bytes))
            .column(">TRAFFIC", |load| rate(load.bytes_per_second))
            .column(">TRAFFIC AFTER", |load| rate(load.planned_bytes_per_second));
        text += &format!("\n{loads}");
    }
    text += &output::lines(plan.hot_topics.iter().map(|topic| {
        format!(
            "note: topic {topic} exceeds one broker group's share of the traffic; if that broker \
             group is overloaded, spread the topic with `{}`",
            command_line("topic move", topic, "--to NAME,NAME")
        )
    }));
    text += &output::lines(plan.pulled_topics.iter().map(|topic| {
        format!(
            "note: topic {topic} stays, because a move can stop its pull consumers; to move it \
             anyway, run `{}`",
            command_line("topic move", topic, "--to NAME")
        )
    }));
    text += &output::lines(warnings(&plan.moves));
    text + &missing_text(&plan.missing_broker_groups)
}

/// Shows the progress of moves as a bar or, without a terminal, as occasional lines.
pub struct MoveProgress {
    bar: Progress,
    /// The largest number of bytes that were left to copy.
    total_bytes: u64,
    reported_at: Option<Instant>,
}

impl MoveProgress {
    const STEP_COUNT: u64 = 100;

    pub fn new(output: OutputArgs) -> Self {
        Self { bar: Progress::new(output, Self::STEP_COUNT), total_bytes: 0, reported_at: None }
    }

    /// Shows the first of the `unfinished` moves, preferring one that fails. If there is none, it
    /// shows `idle_text`.
    pub fn show(&mut self, unfinished: &[TopicMove], idle_text: &str) {
        let left_bytes: u64 =
            unfinished.iter().map(|listed| listed.bytes.saturating_sub(listed.copied_bytes)).sum();
        self.total_bytes = self.total_bytes.max(left_bytes);
        let done = (self.total_bytes - left_bytes) * Self::STEP_COUNT / self.total_bytes.max(1);
        let failing = unfinished.iter().find(|listed| !listed.error.is_empty());
        let shown = failing.or(unfinished.first());
        let mut text = shown.map_or_else(|| idle_text.to_owned(), progress_text);
        if let Some(omitted) = omitted_text(unfinished.len() as u64, 1) {
            text += &format!(" ({omitted})");
        }
        self.bar.show(done, &output::escape(&text));
        let is_due = self.reported_at.is_none_or(|at| at.elapsed() >= REPORT_INTERVAL);
        if self.bar.is_hidden() && is_due {
            logging::print(&output::lines([format!("waiting: {text}")]));
            self.reported_at = Some(Instant::now());
        }
    }
}

/// The placements of topics, by topic name.
type Placements = BTreeMap<String, Vec<String>>;

/// Waits until `topics` have no unfinished move, and returns their placements.
///
/// # Errors
/// Fails if the placements do not reflect all `expected` moves, or if the cluster stays unavailable.
pub(crate) async fn wait(
    admin: &Admin,
    output: OutputArgs,
    topics: &BTreeSet<String>,
    expected: &[TopicMove],
) -> Result<Placements, Failure> {
    let mut progress = MoveProgress::new(output);
    let mut last_response_at = Some(Instant::now());
    let mut moving_at = Instant::now();
    let interval = if topics.len() == 1 { TOPIC_POLL_INTERVAL } else { POLL_INTERVAL };
    loop {
        match poll(admin, topics, &mut progress).await {
            Ok(None) => {
                last_response_at = Some(Instant::now());
                moving_at = Instant::now();
            }
            Ok(Some(placements)) => {
                let unmoved = unmoved_topics(expected, &placements);
                if unmoved.is_empty() {
                    return Ok(placements);
                }
                if moving_at.elapsed() >= CATALOG_LAG_MAX {
                    let names = Vec::from_iter(unmoved).join(", ");
                    let text = format!("the moves of these topics were cancelled: {names}");
                    return Err(Failure::failed(text).hint("`raftmq topic list` shows placements"));
                }
            }
            Err(error) => {
                moving_at = Instant::now();
                tolerate_transient(error, &mut last_response_at).map_err(|failure| {
                    failure.hint("the moves continue; `raftmq cluster status` shows their progress")
                })?;
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Returns the placements of `topics` if their moves have ended, and otherwise shows the progress.
async fn poll(
    admin: &Admin,
    topics: &BTreeSet<String>,
    progress: &mut MoveProgress,
) -> Result<Option<Placements>, AdminError> {
    let topic = match topics.first() {
        Some(only) if topics.len() == 1 => only.clone(),
        _ => String::new(),
    };
    let mut listed = admin.call(ListMovesRequest { topic }, rpc::LIST_MOVES).await?;
    let is_truncated = listed.move_count > listed.moves.len() as u64;
    listed.moves.retain(|unfinished| topics.contains(&unfinished.topic));
    if is_truncated || !listed.moves.is_empty() {
        progress.show(&listed.moves, "other topics are moving");
        return Ok(None);
    }
    let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await?;
    let found = listed.topics.into_iter().filter(|topic| topics.contains(&topic.name));
    let placements: Placements = found.map(|topic| (topic.name, topic.broker_groups)).collect();
    if placements.len() < topics.len()
        && let Some(missing) = listed.missing_broker_groups.first()
    {
        progress.show(&[], &format!("broker group {} does not respond", missing.name));
        return Ok(None);
    }
    Ok(Some(placements))
}

/// Returns the topics whose placement is not the result of the `expected` moves.
fn unmoved_topics<'a>(expected: &'a [TopicMove], placements: &Placements) -> BTreeSet<&'a str> {
    // The last move that involves a broker group decides whether it stores the topic.
    let mut results = BTreeMap::new();
    for planned in expected {
        results.insert((planned.topic.as_str(), &planned.source), false);
        results.insert((planned.topic.as_str(), &planned.target), true);
    }
    let mut unmoved = BTreeSet::new();
    for ((topic, broker_group), is_placed) in results {
        if placements.get(topic).is_some_and(|names| names.contains(broker_group)) != is_placed {
            unmoved.insert(topic);
        }
    }
    unmoved
}

/// Describes a plan that the command has started, but does not wait for.
pub fn started_text(plan: &MovePlan) -> String {
    let count = output::plural(plan.move_count, "move");
    format!("started {count}; `raftmq cluster status` shows the progress")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn planned(topic: &str, source: &str, target: &str) -> TopicMove {
        TopicMove {
            topic: topic.to_owned(),
            source: source.to_owned(),
            target: target.to_owned(),
            ..TopicMove::default()
        }
    }

    #[test]
    fn preview_names_only_the_topics_that_may_be_reordered() {
        let reordered = TopicMove { may_reorder: true, ..planned("orders", "a", "b") };
        let moves = vec![planned("logs", "a", "b"), reordered];
        let text = plan_text(&MovePlan { moves, move_count: 3, ..MovePlan::default() });
        for part in ["in these topics: orders\n", "and 1 more move\n", "note: broadcasting"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn cancelled_merge_is_detected_although_the_target_has_the_topic() {
        let placements = Placements::from([("t".to_owned(), vec!["a".to_owned(), "b".to_owned()])]);
        assert!(unmoved_topics(&[planned("t", "a", "b")], &placements).contains("t"));
        let completed = [planned("t", "c", "d"), planned("t", "d", "b"), planned("t", "", "a")];
        assert!(unmoved_topics(&completed, &placements).is_empty());
    }
}
