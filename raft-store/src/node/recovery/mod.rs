//! Online recovery of a node whose log or state may be incomplete or wrong.

pub(super) mod rebuild;
pub(super) mod startup_log_server;
pub(super) mod unverified_tail;
