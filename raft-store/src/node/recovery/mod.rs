//! Online recovery of a node whose log or state may be incomplete or wrong.
//!
//! - `rebuild` detects a diverged or corrupt state store and replaces it with a peer's snapshot.
//! - `startup_log_server` serves the local log to peers while this node's startup waits for them.
//! - `unverified_tail` restricts elections while acknowledged entries may be missing.

pub(super) mod rebuild;
pub(super) mod startup_log_server;
pub(super) mod unverified_tail;
