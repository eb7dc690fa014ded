//! The subcommands of `raftmq`, one module each, and the options that they share.
//!
//! Each command module defines its clap arguments and a `run` function, which `main` calls. Admin
//! commands connect to the admin port of a broker (`AdminArgs`). Commands that act as a producer or
//! consumer connect to a client port (`EndpointArgs`).

pub mod backup;
mod body;
pub mod broker;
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
pub mod topic;
pub mod transaction;
pub mod user;
pub mod why;

use clap::{Args, Subcommand};
use raftmq_client::{Admin, addresses};

use crate::output::{COMMON_OPTIONS, OutputArgs};

/// The options that select the brokers for an admin command.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    /// Admin addresses of brokers, tried in order
    #[arg(
        long,
        env = "RAFTMQ_ADMIN",
        value_name = "HOST:PORT,…",
        default_value = "127.0.0.1:8183,127.0.0.1:8283,127.0.0.1:8383,127.0.0.1:8083",
        global = true,
        help_heading = COMMON_OPTIONS
    )]
    pub admin: String,

    /// Restrict the command to this broker group
    #[arg(long, value_name = "NAME", global = true, help_heading = COMMON_OPTIONS)]
    pub broker_group: Option<String>,
}

impl AdminArgs {
    pub fn admin(&self) -> Admin {
        let admin = Admin::new(addresses(&self.admin));
        match &self.broker_group {
            Some(name) => admin.for_broker_group(name),
            None => admin,
        }
    }
}

/// A command such as `raftmq topic`, whose subcommands `C` send requests to an admin port and print
/// the response.
#[derive(Args)]
pub struct AdminCommand<C: Subcommand> {
    #[command(subcommand)]
    command: C,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// The consistency option of commands that read topics, consumer groups or messages.
#[derive(Args, Clone, Copy, Debug)]
pub struct ReadArgs {
    /// Read the local state of the contacted node, even if that node is cut off from its peers and
    /// the state is stale
    #[arg(long)]
    pub this_node: bool,
}

impl ReadArgs {
    /// Returns the admin client to read with. It queries all broker groups or, with `--this-node`,
    /// only the first node that responds.
    pub fn scoped_admin(self, admin: &Admin) -> Admin {
        if self.this_node { admin.for_local_group() } else { admin.clone() }
    }
}

/// The client port of `raftmq dev`.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:8081";

/// The option that selects the servers that a producer or consumer contacts first.
#[derive(Args, Clone, Debug)]
pub struct EndpointArgs {
    /// Client addresses of name servers or brokers, tried in order
    #[arg(
        long,
        env = "RAFTMQ_ENDPOINT",
        value_name = "HOST:PORT,…",
        default_value = DEFAULT_ENDPOINT,
        global = true,
        help_heading = COMMON_OPTIONS
    )]
    pub endpoint: String,
}

impl EndpointArgs {
    pub fn endpoints(&self) -> Vec<String> {
        addresses(&self.endpoint)
    }
}

/// Formats a queue as `broker_group:queue_id`, because queue ids repeat across broker groups.
fn queue_name(broker_group: &str, queue_id: u32) -> String {
    if broker_group.is_empty() {
        queue_id.to_string()
    } else {
        format!("{broker_group}:{queue_id}")
    }
}

/// Formats a rate limit for use inside a sentence. A `max` of 0 means unlimited.
fn messages_per_second(max: u32) -> String {
    match max {
        0 => "any number of messages".to_owned(),
        rate => format!("{rate} messages per second"),
    }
}
