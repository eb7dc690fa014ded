//! Message dispatch: decides which messages each receive request gets.
//!
//! The leader keeps one dispatcher per consumer group and topic, and discards them when a later
//! term begins. A dispatcher selects messages for a receive request, reserves them so that no other
//! request selects them, and proposes a pop, the Raft command that marks them as in flight. Only
//! the messages that the state machine accepts when it applies the pop are delivered.
//!
//! - [`Dispatchers`] holds every `Dispatcher` and the budgets that they share.
//! - `Selector` is a receive request's interface to its dispatcher. It hides whether messages come
//!   from regular queues (module `queues`) or from lite topics (module `lite`).
//! - `Waiter` registers a receive request, so that the requests get messages in turn.
//! - `SelectQuery` describes a selection, and `SelectOutcome` is its outcome.
//! - `IndexCache` and `FilterResults` cache index entries and filter results for one request.
//! - `EarlyPops` delivers messages in the log entry that stores them, without a selection.
//!
//! Selection is synchronous and runs under the dispatcher's lock, so it never reads from disk or
//! evaluates a SQL92 condition. If it needs either, it returns the missing work to the caller,
//! which runs it on a blocking thread and selects again. A selection may be based on stale state,
//! because the state machine validates every pop.
//!
//! The `consume` module implements long polling, reads the message bodies and delivers them.

mod dispatcher;
mod early_pops;
mod filter_eval;
mod holder;
mod index_cache;
mod lite;
mod prefetch;
pub mod pulls;
mod queues;
mod registry;
mod selection;
mod waiter;

pub(crate) use self::dispatcher::{DeliveryProgress, Dispatcher, Selector};
pub(crate) use self::early_pops::{Demand, EarlyRequest, Registration};
pub(crate) use self::filter_eval::{FilterResults, PendingFilter, evaluate_all, is_quick};
pub use self::holder::Holder;
pub(crate) use self::index_cache::IndexCache;
pub(crate) use self::prefetch::{Window, WindowPermit, WindowRequest};
pub(crate) use self::queues::Turn;
#[cfg(test)]
pub(crate) use self::queues::tests::{new_pop, take_new};
pub use self::registry::Dispatchers;
pub(crate) use self::selection::{IndexEntries, PendingPop, SelectOutcome, SelectQuery};
pub(crate) use self::waiter::Waiter;
