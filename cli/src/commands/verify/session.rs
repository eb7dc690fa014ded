//! Runs the workloads of `raftmq verify`, and decides when a missing message counts as lost.

use std::time::Duration;

use raftmq_client::Admin;
use raftmq_history::check::{self, Expectations, HistoryView, Verdict};
use raftmq_history::{Action, Event, Phase};
use raftmq_proto::v2::MessageType;
use raftmq_proto::{raftmq as wire, rpc};
use raftmq_workload::{Context, Counts, Placed, Recorder, Workload, record_undecided};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::exit::Failure;
use crate::{logging, output};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which an available cluster must deliver nothing before a missing message counts
/// as lost. It exceeds the longest delay and the invisible time of the workloads.
const QUIET_TIME: Duration = Duration::from_secs(15);
/// The size of the history at which the load ends. Retries add events during an outage.
const EVENTS_MAX: usize = 2_000_000;

/// The state of all consumers. While it stays the same, the cluster is available and delivers nothing.
#[derive(PartialEq, Eq)]
struct Progress {
    lag: u64,
    deliveries: usize,
    failed_receives: usize,
}

pub struct Session<'a> {
    pub context: &'a Context,
    pub workloads: &'a [Placed],
    pub expect: &'a Expectations,
}

impl Session<'_> {
    /// Sends for `duration`, and consumes the backlog. The error states why the run is inconclusive.
    pub(super) async fn run(
        &self,
        duration: Duration,
        recovery_timeout: Duration,
    ) -> Result<(), Failure> {
        let context = self.context;
        let mut observers = JoinSet::new();
        observers.spawn(show_progress(context.clone(), duration));
        for name in context.broker_groups.keys() {
            observers.spawn(record_roles(
                context.admin.for_broker_group(name),
                context.recorder.clone(),
            ));
        }
        let mut tasks: Vec<_> =
            self.workloads.iter().map(|workload| workload.start(context)).collect();
        tasks.push(observers);

        let mut obstacle = Failure::failed("the cluster did not respond");
        let load = async {
            let _interrupted =
                timeout(duration, context.stop.run_until_cancelled(self.fill_history())).await;
            context.recorder.mark("stop");
            context.stop.cancel();
            timeout(recovery_timeout, self.drain(&mut obstacle)).await.ok()
        };
        let drained = context.end.run_until_cancelled(load).await.flatten();
        context.end.cancel();
        for mut tasks in tasks {
            tasks.shutdown().await;
        }
        if drained.is_none() {
            context.recorder.mark("given_up");
            return Err(
                obstacle.about(&format!("{} after the load", output::duration(recovery_timeout)))
            );
        }
        context.recorder.mark("end");
        Ok(())
    }

    /// Waits until the history is full.
    async fn fill_history(&self) {
        while self.context.recorder.counts().events <= EVENTS_MAX {
            sleep(POLL_INTERVAL).await;
        }
        logging::print(&format!(
            "the load ends early, because the history has {EVENTS_MAX} events\n"
        ));
    }

    /// Waits until every message is consumed, or the cluster delivers no more. Stores each failure in `obstacle`.
    async fn drain(&self, obstacle: &mut Failure) {
        while let Err(failure) = self.try_finish().await {
            *obstacle = failure;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn try_finish(&self) -> Result<(), Failure> {
        let recorder = &self.context.recorder;
        let is_sending = !self.context.sending.is_empty();
        let before = self.progress().await?;
        if is_sending {
            return Err(Failure::failed(
                "sends, delayed messages or transactions are still pending",
            ));
        }
        if before.lag > 0 || self.has_missing_messages()? {
            let deadline = Instant::now() + QUIET_TIME;
            while Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                let now = self.progress().await?;
                if now.failed_receives > before.failed_receives {
                    return Err(Failure::failed("messages are missing, and receive requests fail"));
                }
                if now != before {
                    let text = format!("the consumers still have a lag of {}", before.lag);
                    return Err(Failure::failed(text));
                }
            }
        }
        recorder.mark("drained");
        for topic in self.workloads.iter().flat_map(Workload::topic_requests) {
            if topic.settings().message_types().any(|kind| kind == MessageType::Transaction) {
                record_undecided(self.context, &topic.name).await?;
            }
        }
        Ok(())
    }

    /// Fails if a broker group is unavailable.
    async fn progress(&self) -> Result<Progress, Failure> {
        let mut lag = 0;
        for name in self.workloads.iter().flat_map(Workload::groups) {
            let request = wire::DescribeGroupRequest { name: name.clone(), local: false };
            let group = self.context.admin.call(request, rpc::DESCRIBE_GROUP).await?;
            // The topic has one broker group. If it reports progress, the others do not matter.
            if group.progress.is_empty() {
                Failure::check_complete(&group.missing_broker_groups)?;
            }
            for queue in &group.progress {
                lag += queue.max_offset.saturating_sub(queue.commit_offset);
            }
        }
        let Counts { deliveries, failed_receives, .. } = self.context.recorder.counts();
        Ok(Progress { lag, deliveries, failed_receives })
    }

    /// Returns whether the checker would report a loss if the run ended now.
    fn has_missing_messages(&self) -> Result<bool, Failure> {
        let mut events = self.events()?;
        for what in ["drained", "end"] {
            let last = events.last().expect("the history has the mark `stop`").clone();
            let action = Action::Mark { what: what.to_owned() };
            events.push(Event {
                index: last.index + 1,
                time_ns: u64::MAX,
                phase: Phase::Info,
                action,
                ..last
            });
        }
        Ok(check::lost::check(&HistoryView::new(&events), self.expect).verdict == Verdict::Fail)
    }

    fn events(&self) -> Result<Vec<Event>, Failure> {
        self.context.recorder.events().map_err(Failure::failed)
    }
}

/// Prints the running totals to standard error.
async fn show_progress(context: Context, duration: Duration) {
    logging::print(&format!("sending for {}; inject faults now\n", output::duration(duration)));
    let begin = Instant::now();
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let Counts { sends, failed_sends, deliveries, .. } = context.recorder.counts();
        let phase = if context.stop.is_cancelled() { "draining" } else { "sending" };
        let seconds = begin.elapsed().as_secs();
        logging::print(&format!(
            "{seconds:>5} s  {phase:<8}  {sends} sends, {deliveries} deliveries, {failed_sends} failed sends\n"
        ));
    }
}

/// Records the roles of a broker group's nodes, for the timeline.
async fn record_roles(admin: Admin, recorder: Recorder) {
    loop {
        if let Ok(response) = admin.call(wire::ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await {
            for status in response.members.iter().filter_map(|member| member.status.as_ref()) {
                recorder.observe(
                    status.into(),
                    Some(format!("{} node {}", response.broker_group, status.node_id)),
                );
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
