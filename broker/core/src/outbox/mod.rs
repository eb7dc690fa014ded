//! Carries the sends of committed transactions to other broker groups
//! (`DESIGN.md#outbox`).
//!
//! `admission` decides which sends of a commit enter the outbox, `service::outbox` sends them on in order, and
//! `deliver` stores them once in their topic.

mod admission;
mod deliver;
mod signals;

pub(crate) use self::admission::{reserve, split};
pub(crate) use self::deliver::Deliver;
pub(crate) use self::signals::{LastSplit, Wakeups, report_split_transaction, wake};
