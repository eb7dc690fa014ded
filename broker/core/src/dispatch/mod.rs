//! Message dispatch: decides which messages each receive request gets.
//!
//! The leader keeps one dispatcher ([`Dispatcher`]) per consumer group and topic, and discards them when
//! a later term begins. A dispatcher selects messages for a receive request, reserves them, and
//! proposes a pop command. Only the messages that the applied command grants are delivered.
//!
//! - [`Dispatchers`] holds all dispatchers and the budgets that they share.
//! - [`SelectQuery`] describes a selection, and [`SelectOutcome`] is its outcome.
//! - [`Filter`] is a consumer's tag or SQL92 filter.
//! - [`IndexCache`] and [`FilterResults`] cache index entries and filter results for one receive request.
//!
//! Selection is synchronous and runs under the dispatcher's lock, so it never reads from disk or
//! evaluates a SQL92 condition. If it needs either, it returns the missing work to the caller,
//! which runs it on a blocking thread and selects again. A selection may be based on stale state,
//! because the state machine validates every pop.
//!
//! The `consume` module implements long polling, reads the message bodies and delivers them.

mod dispatcher;
mod filter_eval;
mod index_cache;
mod lite;
pub mod pulls;
mod select;

pub(crate) use self::dispatcher::Dispatcher;
pub use self::dispatcher::Dispatchers;
pub(crate) use self::dispatcher::PendingPop;
pub(crate) use self::dispatcher::SelectOutcome;
pub(crate) use self::dispatcher::long_filter_bytes;
pub(crate) use self::filter_eval::FilterResults;
pub(crate) use self::filter_eval::PendingFilter;
pub(crate) use self::filter_eval::evaluate_all;
pub(crate) use self::filter_eval::is_quick;
pub(crate) use self::index_cache::CacheMiss;
pub(crate) use self::index_cache::IndexCache;
pub(crate) use self::select::IndexEntries;
pub(crate) use self::select::SelectQuery;
