//! The admin API of a RaftMQ broker node, which the admin port, the HTTP API and `mqadmin` share.
//!
//! - [`service`] authorizes a request, routes it to the responsible node or to several broker
//!   groups, and writes the audit log.
//! - [`handlers`] executes it, with one module for each kind of resource.

pub mod handlers;
#[cfg(test)]
mod scale_test;
pub mod service;
