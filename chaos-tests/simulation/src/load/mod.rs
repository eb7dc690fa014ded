//! The clients. Each request that concerns a message is an operation in the history.

mod claims;
pub mod client;
pub mod consumer;
pub mod latency;
pub mod producer;
pub mod topics;
pub mod transacted;
pub mod transactions;
