//! The background tasks of a node. Each runs on the Tokio runtime until it is cancelled.
//!
//! - `cleaner`, which `retention` runs, copies the live records of the oldest segment and frees it.
//! - `clock`, which `timers` runs, writes the time to an idle log.
//! - `disk` monitors free disk space.
//! - `leader_zone` returns leadership to the preferred zone.
//! - `registrar` registers routes with the name servers.
//! - `retention` deletes old messages.
//! - `revocation` evicts the consumers whose user may no longer consume.
//! - `tiering` moves old segments to the object store.
//! - `timers` fires delayed messages and transaction checks.
//! - `transaction_checks`, which `timers` runs, sends those checks to producers.
//! - `redelivery` renews the invisible duration of in-flight messages, and redelivers or
//!   dead-letters them when it ends.
//!
//! The tasks run on every node, but only the leader makes decisions. They change the replicated
//! state only by proposing commands.

mod cleaner;
mod clock;
pub mod disk;
pub mod leader_zone;
pub mod leases;
pub mod redelivery;
pub mod registrar;
pub(crate) mod remote_consumers;
pub mod retention;
pub mod revocation;
pub mod tiering;
pub mod timers;
mod transaction_checks;
