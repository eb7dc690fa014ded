//! One simulated broker group, and the invariants of its replicated log.

mod checkpoints;
pub mod invariants;
pub mod nodes;
pub mod votes;
