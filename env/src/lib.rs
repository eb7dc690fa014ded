//! The environment abstraction: files, key-value store, network, threads, locks and clocks, similar
//! to RocksDB's `Env`.
//!
//! The replicated log and the broker access these resources only through this crate. The
//! implementation is selected at compile time:
//!
//! - By default, the items are re-exports of, or thin wrappers around, the standard library, tokio
//!   and RocksDB.
//! - With the cargo feature `simulation`, they are deterministic simulations that run on one thread
//!   in virtual time. Disks lose unflushed data, and network links stall and break (see
//!   `DESIGN.md#simulation`).
//!
//! Both implementations provide the items that other crates use under the same names and with
//! compatible signatures. Keep product logic out of this crate, because the simulation does not
//! test code that exists once per implementation.

#[cfg(not(feature = "simulation"))]
mod real;
#[cfg(feature = "simulation")]
#[allow(missing_docs, reason = "the same items are documented in `real`")]
pub mod simulated;

#[cfg(not(feature = "simulation"))]
pub use self::real::*;
#[cfg(feature = "simulation")]
pub use self::simulated::*;

/// The panic payload that terminates a process whose state store is corrupt. It contains the cause.
/// The state store is rebuilt on the next start.
#[derive(Debug)]
pub struct CorruptStateStore(pub String);

/// Returns the size of a buffer. The simulation shrinks it, so that its light load fills the buffer.
pub const fn buffer_bytes(bytes: usize) -> usize {
    if cfg!(feature = "simulation") { bytes / 256 } else { bytes }
}
