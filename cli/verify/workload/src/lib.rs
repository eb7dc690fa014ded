//! Workloads: the client operations that run during faults and are recorded in the history.
//!
//! Workloads use three kinds of client:
//!
//! - The client library's producer, which finds brokers through the name servers and fails over.
//! - The library's single-attempt clients, for all consumers and for ordered, delayed and half
//!   messages. Each attempt is an operation in the history, and the workload decides when to retry.
//! - Official RocketMQ clients in separate processes (only in the drills).
//!
//! A [`Workload`] declares its topics and consumer groups and spawns its tasks. The tasks send
//! until `Context::stop` is cancelled and consume until `Context::end` is cancelled. The client's
//! request timeout bounds every operation.
//!
//! To add a workload, add a module here and a checker for its guarantees.

mod churn;
mod dead_letters;
mod delay;
pub mod direct;
mod external;
mod fifo;
mod flood;
mod lite;
mod member;
mod placed;
mod pull;
mod queue;
mod recorder;
mod redelivery;
mod remoting;
mod request;
mod retried;
mod sender;
mod transactions;
mod workload;

pub use self::churn::Churn;
pub use self::dead_letters::DeadLetters;
pub use self::delay::Delay;
pub use self::external::ExternalOperation;
pub use self::fifo::Fifo;
pub use self::flood::{Flood, Surge, SurgeCounts};
pub use self::lite::Lite;
pub use self::placed::Placed;
pub use self::pull::Pull;
pub use self::queue::{Queue, consume_all};
pub use self::recorder::{
    Counts, PendingOperation, Recorder, monotonic_ns, now_ms, read_history, write_report,
};
pub use self::redelivery::Redelivery;
pub use self::remoting::Remoting;
pub use self::request::{RequestError, Sink, record};
pub use self::retried::Retried;
pub use self::transactions::{RESOLUTION_TIMEOUT, Transactions, record_undecided};
use self::workload::Pacer;
pub use self::workload::{Behavior, Context, Failures, Workload};
