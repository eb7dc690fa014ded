//! The actions of the operator.

pub mod audit;
pub mod catalog;
pub mod definitions;
pub mod moves;
pub mod recovery;
pub mod sites;
