//! Which messages a receive gets: the leader chooses them in the lane of the consumer group and topic.
//!
//! Not here: waiting for messages, reading and delivering them (`consume`).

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
