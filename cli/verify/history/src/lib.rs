//! The history of a test run, and the checkers that search it for violated guarantees.
//!
//! The simulation, the drills, the soak test and `raftmq verify` all record [`Event`]s, and pass them
//! to [`check::all`]. [`report`] renders the result. This crate performs no I/O and reads no clock.

pub mod check;
mod event;
pub mod report;

pub use self::event::{
    ALL_CLOCKS_AHEAD, Action, Deletion, Delivery, Event, FaultStage, MessageKind, Phase, RaftRole,
    value_of,
};
