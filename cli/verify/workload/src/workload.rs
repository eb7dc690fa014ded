//! The interface of a workload, and the state that all workloads of a run share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_client::Admin;
use raftmq_history::Action;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::{Code, MessageType};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{Recorder, RequestError, Surge};

/// The shared context of all workload tasks in a run.
#[derive(Clone)]
pub struct Context {
    /// The recorder of the history.
    pub recorder: Recorder,
    /// The name server addresses, as `host:port`.
    pub endpoints: Vec<String>,
    /// The admin client of the cluster.
    pub admin: Admin,
    /// The admin addresses of the first broker group, as `host:port`.
    pub admin_addresses: Vec<String>,
    /// The client addresses that the workload uses, as `host:port`.
    pub brokers: Vec<String>,
    /// The client addresses of each broker group, from which [`crate::Placed`] selects.
    pub broker_groups: BTreeMap<String, Vec<String>>,
    /// Whether clients misbehave on purpose.
    pub behavior: Behavior,
    /// The seed of the random generators.
    pub seed: u64,
    /// The switch that turns the [`crate::Flood`] workload on and off.
    pub surge: Arc<Surge>,
    /// Cancelled when workloads must stop starting new work. Consumers continue.
    pub stop: CancellationToken,
    /// Cancelled when consumers must stop too.
    pub end: CancellationToken,
    /// Tracks the workloads that are not ready yet. The warm-up starts when it is empty.
    pub starting: TaskTracker,
    /// Tracks the tasks that may still send or have a send in flight. The backlog can be checked
    /// only when it is empty.
    pub sending: TaskTracker,
    /// Whether the faults may last long enough for a send of an official client to fail.
    pub sends_may_fail: bool,
    /// The failures that keep a client from running.
    pub failures: Failures,
    /// The directory for the workloads' files.
    pub directory: PathBuf,
}

/// The behaviour of the clients in the queue, FIFO, delay and transaction workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    /// Clients crash, abandon messages and transactions, create dead letters, and make up for a pause
    /// with a burst.
    Adversarial,
    /// Clients complete everything that they start within seconds, and keep to their rate. This suits
    /// a cluster in production.
    Cooperative,
}

impl Context {
    /// Creates the context of a cooperative run, which knows no server's address yet.
    pub fn new(recorder: Recorder, admin: Admin, seed: u64) -> Self {
        Self {
            recorder,
            endpoints: Vec::new(),
            admin,
            admin_addresses: Vec::new(),
            brokers: Vec::new(),
            broker_groups: BTreeMap::new(),
            behavior: Behavior::Cooperative,
            seed,
            surge: Arc::default(),
            stop: CancellationToken::new(),
            end: CancellationToken::new(),
            starting: TaskTracker::new(),
            sending: TaskTracker::new(),
            sends_may_fail: true,
            failures: Failures::default(),
            directory: PathBuf::new(),
        }
    }

    pub(crate) fn is_adversarial(&self) -> bool {
        self.behavior == Behavior::Adversarial
    }

    /// Returns the number of concurrent requests for a rate, at most `max`. Each retries during an
    /// outage, so cooperative clients use only as many as the rate needs.
    pub(crate) fn concurrency(&self, rate_per_s: f64, max: usize) -> usize {
        if self.is_adversarial() { max } else { ((rate_per_s / 2.0).ceil() as usize).min(max) }
    }

    /// Waits before a failed request is retried.
    pub(crate) async fn back_off(&self) {
        let delay_ms = if self.is_adversarial() { 50 } else { 500 };
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }

    /// Awaits `request` and records it in the history as an operation of the logical client
    /// `process`. `action` builds the invocation from `None`, and the completion from the result.
    pub async fn record<T, E: Into<RequestError>>(
        &self,
        process: u32,
        request: impl Future<Output = Result<T, E>>,
        action: impl Fn(Option<&Result<T, RequestError>>) -> Action,
    ) -> Result<T, RequestError> {
        let result = crate::record(&(&self.recorder, process), request, action, |_| None).await;
        if let Err(error) = &result
            && error.code == Some(Code::Unauthorized)
        {
            // No retry can succeed, so the run ends.
            self.failures.record(error.text.clone());
            self.end.cancel();
        }
        result
    }
}

/// A shared list of error messages about client processes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Failures(Arc<Mutex<Vec<String>>>);

impl Failures {
    /// Records a failure.
    pub fn record(&self, text: String) {
        self.0.lock().push(text);
    }

    /// Returns all recorded failures.
    pub fn all(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

/// A generator of client operations.
pub trait Workload: Send + Sync {
    /// Returns the workload's name, which is unique within a drill (chaos test).
    fn name(&self) -> &'static str;

    /// Returns the topics that the workload needs. Defaults to `chaos-<name>`.
    fn topics(&self) -> Vec<String> {
        vec![format!("chaos-{}", self.name())]
    }

    /// Returns the consumer groups that the workload needs. Defaults to one per topic, with the
    /// topic's name.
    fn groups(&self) -> Vec<String> {
        self.topics()
    }

    /// Returns the message type of the workload's topics.
    fn message_type(&self) -> MessageType {
        MessageType::Normal
    }

    /// Returns the requests that create the workload's topics.
    fn topic_requests(&self) -> Vec<wire::CreateTopicRequest> {
        let request = |name| wire::CreateTopicRequest {
            name,
            settings: Some(wire::TopicSettings {
                message_types: vec![self.message_type().into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        self.topics().into_iter().map(request).collect()
    }

    /// Returns the requests that create the consumer groups. Defaults to the broker's settings.
    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        let request = |name| wire::CreateGroupRequest { name, ..Default::default() };
        self.groups().into_iter().map(request).collect()
    }

    /// Builds any client driver (wrapper of an official client) that the workload needs, before the
    /// run's clock starts.
    ///
    /// # Errors
    /// Fails if the driver cannot be built on this machine.
    fn prepare(&self) -> anyhow::Result<()> {
        Ok(())
    }

    /// Spawns the workload's tasks, which must finish soon after `Context::end` is cancelled.
    fn start(&self, context: &Context) -> JoinSet<()>;
}

/// Schedules operations at a fixed rate. If adversarial clients have fallen behind, they continue
/// without waiting until they catch up.
pub(crate) struct Pacer {
    interval: Duration,
    catches_up: bool,
    /// The number and the due time of the next operation.
    next: Mutex<(u64, Instant)>,
}

impl Pacer {
    pub(crate) fn new(context: &Context, rate_per_s: f64) -> Self {
        Self {
            interval: Duration::from_secs_f64(1.0 / rate_per_s),
            catches_up: context.is_adversarial(),
            next: Mutex::new((0, Instant::now())),
        }
    }

    /// Waits until the next operation is due and returns its number, or `None` if `stop` is
    /// cancelled.
    pub(crate) async fn tick(&self, stop: &CancellationToken) -> Option<u64> {
        let (number, due) = {
            let mut next = self.next.lock();
            let (number, due) = *next;
            let due = if self.catches_up { due } else { due.max(Instant::now()) };
            *next = (number + 1, due + self.interval);
            (number, due)
        };
        tokio::select! {
            // A caller that is behind schedule finds both branches ready, and must still stop.
            biased;
            () = stop.cancelled() => None,
            () = tokio::time::sleep_until(due) => Some(number),
        }
    }
}
