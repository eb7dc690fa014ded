//! The background tasks of a node. Each runs on the Tokio runtime until it is cancelled.
//!
//! - `metadata_sync` synchronizes topics, consumer groups and users between broker groups.
//! - `known_broker_groups`, which `metadata_sync` runs, remembers the other broker groups.
//! - `disk` monitors free disk space.
//! - `bootstrap_user` creates the initial super user.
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

pub mod bootstrap_user;
pub mod disk;
mod known_broker_groups;
pub mod metadata_sync;
pub mod redelivery;
pub mod registrar;
mod remote_consumers;
pub mod retention;
pub mod revocation;
pub mod tiering;
pub mod timers;
mod transaction_checks;
