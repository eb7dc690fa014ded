//! The workloads that only drills use. [`raftmq_workload`] has the others.

mod admin;
mod definitions;
pub mod moving;
mod observe;
mod official;

pub use self::admin::Admin;
pub use self::definitions::Definitions;
pub use self::observe::observe;
pub(crate) use self::observe::{is_not_found, record_stored_messages, status};
pub use self::official::Official;
