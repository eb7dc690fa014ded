//! The faults, and the schedule that combines them with the operator's actions.

mod between_groups;
mod gray;
mod inject;
pub mod replicas;
pub mod schedule;
pub mod zones;
