//! Workloads: the client operations that run during faults and are recorded in the history.
//!
//! Workloads use three kinds of client:
//!
//! - The client library's producer, which finds brokers through the name servers and fails over.
//! - The library's single-attempt clients, for all consumers and for ordered, delayed and half
//!   messages. Each attempt is an operation in the history, and the workload decides when to retry.
//! - Official RocketMQ clients in separate processes ([`Official`]).
//!
//! A [`Workload`] declares its topics and consumer groups and spawns its tasks. The tasks send
//! until `Context::stop` is cancelled and consume until `Context::end` is cancelled. The client's
//! request timeout bounds every operation.
//!
//! To add a workload, add a module here and a checker for its guarantees.

mod admin;
mod churn;
mod dead_letters;
mod delay;
mod fifo;
mod flood;
mod lite;
mod member;
mod observe;
mod official;
mod pull;
mod queue;
mod redelivery;
mod retried;
mod sender;
mod transactions;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::MessageType;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::admin::Admin;
pub use self::churn::Churn;
pub use self::dead_letters::DeadLetters;
pub use self::delay::Delay;
pub use self::fifo::Fifo;
pub use self::flood::{Flood, Surge, SurgeCounts};
pub use self::lite::Lite;
pub use self::observe::observe;
pub(crate) use self::observe::{is_not_found, record_stored_messages, record_undecided, status};
pub use self::official::Official;
pub use self::pull::Pull;
pub use self::queue::Queue;
pub use self::redelivery::Redelivery;
pub use self::retried::Retried;
pub(crate) use self::transactions::RESOLUTION_TIMEOUT;
pub use self::transactions::Transactions;
use crate::history;
use crate::history::{Action, Recorder, RequestError};

/// The shared context of all workload tasks in a run.
#[derive(Clone)]
pub struct Context {
    /// The recorder of the history.
    pub recorder: Recorder,
    /// The name server addresses, as `host:port`.
    pub endpoints: Vec<String>,
    /// The brokers' admin addresses, as `host:port`.
    pub admin: Vec<String>,
    /// The brokers' client addresses, as `host:port`.
    pub brokers: Vec<String>,
    /// The seed of the random generators.
    pub seed: u64,
    /// The switch that turns the [`Flood`] workload on and off.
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
    /// The failures of the client processes that workloads run.
    pub failures: Failures,
    /// The directory for the workloads' files.
    pub directory: PathBuf,
}

impl Context {
    /// Awaits `request` and records it in the history as an operation of the logical client
    /// `process`. `action` builds the invocation from `None`, and the completion from the result.
    async fn record<T, E: Into<RequestError>>(
        &self,
        process: u32,
        request: impl Future<Output = Result<T, E>>,
        action: impl Fn(Option<&Result<T, RequestError>>) -> Action,
    ) -> Result<T, RequestError> {
        history::record(&(&self.recorder, process), request, action, |_| None).await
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

/// Schedules operations at a fixed rate. The schedule does not shift when the server is slow, so
/// callers that have fallen behind continue without waiting until they catch up.
struct Pacer {
    start: Instant,
    rate_per_s: f64,
    next: std::sync::atomic::AtomicU64,
}

impl Pacer {
    fn new(rate_per_s: f64) -> Self {
        Self { start: Instant::now(), rate_per_s, next: 0.into() }
    }

    /// Waits until the next operation is due and returns its number, or `None` if `stop` is
    /// cancelled.
    async fn tick(&self, stop: &CancellationToken) -> Option<u64> {
        let number = self.next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let due = self.start + Duration::from_secs_f64(number as f64 / self.rate_per_s);
        tokio::select! {
            // A caller that is behind schedule finds both branches ready, and must still stop.
            biased;
            () = stop.cancelled() => None,
            () = tokio::time::sleep_until(due) => Some(number),
        }
    }
}
