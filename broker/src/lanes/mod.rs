//! Message dispatch: decides which messages each receive request gets.
//!
//! The leader keeps one dispatcher ([`Lane`]) per consumer group and topic, and discards them when
//! a later term begins. A dispatcher selects messages for a receive request, reserves them, and
//! proposes a pop command. Only the messages that the applied command grants are delivered.
//!
//! - [`Lanes`] holds all dispatchers and the budgets that they share.
//! - [`Request`] describes a selection, and [`Choice`] is its outcome.
//! - [`Filter`] is a consumer's tag or SQL92 filter.
//! - [`Known`] and [`Judged`] cache index entries and filter results for one receive request.
//!
//! Selection is synchronous and runs under the dispatcher's lock, so it never reads from disk or
//! evaluates a SQL92 condition. If it needs either, it returns the missing work to the caller,
//! which runs it on a blocking thread and selects again. A selection may be based on stale state,
//! because the state machine validates every pop.
//!
//! The `consume` module implements long polling, reads the message bodies and delivers them.

mod filter;
mod judge;
mod known;
mod lane;
mod lite;
mod select;

pub(crate) use self::filter::Filter;
pub(crate) use self::judge::Judged;
pub(crate) use self::judge::Unjudged;
pub(crate) use self::judge::is_quick;
pub(crate) use self::judge::judge_all;
pub(crate) use self::known::Known;
pub(crate) use self::known::Unread;
pub(crate) use self::lane::Choice;
pub(crate) use self::lane::Lane;
pub(crate) use self::lane::Lanes;
pub(crate) use self::lane::PendingCheckout;
pub(crate) use self::lane::long_bytes;
pub(crate) use self::select::IndexEntries;
pub(crate) use self::select::Request;
