//! The subcommands of `raftmq`, one module each, and the options that they share.
//!
//! Each command module defines its clap arguments and a `run` function, which `main` calls. All
//! commands start from one address (`EndpointArgs`), from which admin commands discover the admin
//! ports of the brokers (`AdminArgs`).

pub mod audit;
pub mod backup;
mod body;
pub mod broker;
pub mod catalog;
pub mod client;
pub mod cluster;
pub mod config;
pub mod debug;
pub mod definitions;
pub mod dev;
pub mod dlq;
pub mod doctor;
pub mod group;
pub mod init_security;
pub mod lite;
pub mod log;
pub mod manual;
pub mod message;
pub mod migrate;
pub mod namesrv;
pub mod policy;
pub mod profile;
mod recovery;
pub mod site;
pub mod subscription;
pub mod team;
pub mod topic;
pub mod transaction;
pub mod user;
pub mod verify;
pub mod version;

use clap::{Args, Subcommand};
use raftmq_client::{Admin, addresses};

use crate::exit::{self, Failure};
use crate::output::{COMMON_OPTIONS, OutputArgs};

/// The options that select the brokers for an admin command.
#[derive(Args, Clone, Debug)]
pub struct AdminArgs {
    #[command(flatten)]
    pub endpoint: EndpointArgs,

    /// Admin ports to use in this order, instead of those that --endpoint leads to [env:
    /// RAFTMQ_ADMIN]
    #[arg(long, value_name = "HOST:PORT,…", global = true, help_heading = COMMON_OPTIONS)]
    admin: Option<String>,

    /// Select one broker group; a change to a shared topic, consumer group or user still reaches all
    #[arg(long, value_name = "NAME", global = true, help_heading = COMMON_OPTIONS)]
    pub broker_group: Option<String>,
}

impl AdminArgs {
    pub fn admin(&self) -> Admin {
        // An --endpoint flag also overrides admin ports from a variable or a profile, which may
        // belong to another cluster.
        let default = match self.endpoint.endpoint {
            Some(_) => None,
            None => profile::addresses().admin.as_ref(),
        };
        let admin = match self.admin.as_ref().or(default) {
            Some(ports) => Admin::new(addresses(ports)),
            None => Admin::discover(self.endpoint.endpoints()),
        };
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

impl<C: Subcommand> AdminCommand<C> {
    /// Runs the subcommand with `run`, and then fails if a broker group has missed its changes.
    pub(crate) async fn run(
        self,
        run: impl AsyncFnOnce(C, Admin, OutputArgs) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let admin = self.admin.admin();
        Box::pin(run(self.command, admin.clone(), self.output)).await?;
        exit::check_published(&admin)
    }
}

/// The consistency option of commands that read topics, consumer groups or messages.
#[derive(Args, Clone, Copy, Debug)]
pub struct ReadArgs {
    /// Read the local state of the contacted node, even if that node is cut off from its peers and
    /// the state is stale
    #[arg(long)]
    pub local: bool,
}

impl ReadArgs {
    /// Returns the admin client to read with. It covers all broker groups or, with `--local`,
    /// one that must be unambiguous.
    pub(crate) async fn scoped_admin(self, admin: &Admin) -> Result<Admin, Failure> {
        if !self.local {
            return Ok(admin.clone());
        }
        let admin = admin.for_one_broker_group().await?;
        if let Some(name) = admin.broker_group() {
            let note = format!("reading the local state of a node of broker group {name}");
            crate::logging::print(&crate::output::lines([note]));
        }
        Ok(admin)
    }
}

/// The client port of `raftmq dev`.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:8081";

/// The option that selects the servers that a command contacts first.
#[derive(Args, Clone, Debug)]
pub struct EndpointArgs {
    /// Name servers, or client ports of brokers; one of them must be running [env: RAFTMQ_ENDPOINT]
    /// [default: 127.0.0.1:8081]
    #[arg(long, value_name = "HOST:PORT,…", global = true, help_heading = COMMON_OPTIONS)]
    pub endpoint: Option<String>,
}

impl EndpointArgs {
    pub fn endpoints(&self) -> Vec<String> {
        let list = self.endpoint.as_ref().or(profile::addresses().endpoint.as_ref());
        addresses(list.map_or(DEFAULT_ENDPOINT, String::as_str))
    }
}

/// Removes the empty value with which an option clears a list.
fn without_empty(mut values: Vec<String>) -> Vec<String> {
    values.retain(|value| !value.is_empty());
    values
}

/// The name under which a table lists the retry topic of a consumer group.
const RETRIES_LABEL: &str = "(retries)";

/// Formats the age of the oldest unconsumed message, which is 0 if there is none.
fn oldest_text(lag_ms: u64) -> String {
    if lag_ms == 0 { "-".to_owned() } else { crate::output::duration_ms(lag_ms) }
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
        0 => "messages without a rate limit".to_owned(),
        rate => format!("{} per second", crate::output::plural(rate, "message")),
    }
}
