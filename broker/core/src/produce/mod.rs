//! Request handlers for producers, independent of the wire protocol.
//!
//! - [`SendMessages`] validates messages, assigns them to queues and stores them in order.
//! - [`EndTransaction`] commits or rolls back a transactional (half) message.
//! - [`Recall`] cancels a delayed message before it is delivered.
//!
//! Each request type implements `BrokerRequest`. The node that receives a request validates it, and
//! the leader handles it by proposing commands to the Raft log. The response is sent only after the
//! commands are applied. A request may be retried after a leader change, so sends are deduplicated
//! and the other requests are idempotent.

pub(crate) mod check_queue;
pub mod message;
mod recall;
pub(crate) mod send;
pub(crate) mod transaction;

pub use self::recall::Recall;
pub use self::send::{
    CHECK_AFTER_MAX, SendMessages, SendOptions, Stored, choose_queue, count_discarded, priority_of,
};
pub use self::transaction::{EndTransaction, Resolution};
