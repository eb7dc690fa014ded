//! The verbs of the binary, one file each.

pub mod backup;
mod body;
pub mod broker;
pub mod chaos;
pub mod cluster;
pub mod config;
pub mod dev;
pub mod dlq;
pub mod doctor;
pub mod group;
pub mod init_security;
pub mod lite;
pub mod log;
pub mod message;
pub mod migrate;
pub mod mirror;
pub mod namesrv;
pub mod policy;
mod recovery;
pub mod topic;
pub mod transaction;
pub mod user;
pub mod why;

use clap::Args;
use raftmq_client::Admin;
use raftmq_client::addresses;

use crate::output::COMMON;

/// Where operator commands find a broker.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    /// Admin ports of brokers, tried in order
    #[arg(
        long,
        env = "RAFTMQ_ADMIN",
        value_name = "HOST:PORT,…",
        default_value = "127.0.0.1:8183,127.0.0.1:8283,127.0.0.1:8383,127.0.0.1:8083",
        global = true,
        help_heading = COMMON
    )]
    pub admin: String,

    /// Only this broker group of the cluster
    #[arg(long, value_name = "NAME", global = true, help_heading = COMMON)]
    pub broker_group: Option<String>,
}

impl AdminArgs {
    pub fn admin(&self) -> Admin {
        let admin = Admin::new(addresses(&self.admin));
        match &self.broker_group {
            Some(name) => admin.of_broker_group(name),
            None => admin,
        }
    }
}

/// How topics, groups and messages are read.
#[derive(Args, Clone, Copy, Debug)]
pub struct ReadArgs {
    /// Show what the asked node has applied, even if it is out of touch with the others
    #[arg(long)]
    pub this_node: bool,
}

impl ReadArgs {
    /// Who is asked: all broker groups, or the node that answers first.
    pub fn of(self, admin: &Admin) -> Admin {
        if self.this_node { admin.of_node() } else { admin.clone() }
    }
}

/// The client port of `raftmq dev`.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:8081";

/// Where client calls begin.
#[derive(Args, Clone, Debug)]
pub struct EndpointArgs {
    /// Client ports of name servers or brokers, tried in order
    #[arg(
        long,
        env = "RAFTMQ_ENDPOINT",
        value_name = "HOST:PORT,…",
        default_value = DEFAULT_ENDPOINT,
        global = true,
        help_heading = COMMON
    )]
    pub endpoint: String,
}

impl EndpointArgs {
    pub fn endpoints(&self) -> Vec<String> {
        addresses(&self.endpoint)
    }
}

/// Queues of several broker groups have the same numbers.
fn queue_name(broker_group: &str, queue_id: u32) -> String {
    if broker_group.is_empty() {
        queue_id.to_string()
    } else {
        format!("{broker_group}:{queue_id}")
    }
}

/// An address without its port.
fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// As part of a sentence; 0 is no limit.
fn messages_per_second(max: u32) -> String {
    match max {
        0 => "any number of messages".to_owned(),
        rate => format!("{rate} messages a second"),
    }
}
