//! `raftmq config`: shows the effective settings of running brokers, and changes some of them at
//! run time.

use std::collections::BTreeMap;

use clap::Subcommand;
use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::setting::Source;
use raftmq_proto::raftmq::{
    ChangeSettingRequest, ClusterStatusRequest, ListSettingsRequest, ListSettingsResponse,
    MemberStatus, Setting,
};
use serde::Serialize;

use super::AdminCommand;
use crate::exit::{Exit, Failure};
use crate::output;
use crate::output::Table;

pub const AFTER_HELP: &str = "\
Examples:
  raftmq config show                            show the settings of a broker group's nodes
  raftmq config set log_level debug --node 2    until node 2 restarts
  raftmq config set log_level info,raftmq_raft_store=debug
  raftmq config set recovery_bytes_per_second 10MiB

Topics and consumer groups have separate settings: see `raftmq topic update --help` and
`raftmq group update --help`. Servers reload changed certificates automatically.";

#[derive(Subcommand)]
pub enum ConfigCommand {
    /// Show the effective settings of each node, their sources, and what a restart would change
    ///
    /// Assumes that a restart uses the same flags and environment variables, and the current
    /// configuration file.
    Show {
        /// Show only this node
        #[arg(long, value_name = "NODE ID")]
        node: Option<u64>,
    },
    /// Change a setting at run time, until the node restarts
    Set {
        /// Setting to change: log_level or recovery_bytes_per_second
        key: String,
        /// New value; log_level takes error, warn, info, debug or trace, optionally followed by
        /// per-module levels such as ,raftmq_raft_store=debug
        value: String,
        /// Change the setting only on this node [default: all nodes]
        #[arg(long, value_name = "NODE ID")]
        node: Option<u64>,
    },
}

pub async fn run(args: AdminCommand<ConfigCommand>) -> Result<(), Failure> {
    let admin = args.admin.admin().for_one_broker_group().await?;
    let output = args.output;
    match args.command {
        ConfigCommand::Show { node } => {
            let members = members(&admin, node).await?;
            let nodes = join_all(members.iter().map(|member| settings(&admin, member))).await;
            output.print(&nodes[..], titled_text)
        }
        ConfigCommand::Set { key, value, node } => {
            let mut nodes = Vec::new();
            for MemberStatus { node_id, unreachable, .. } in members(&admin, node).await? {
                if !unreachable.is_empty() {
                    let text = format!("node {node_id} is unreachable: {unreachable}");
                    let failure = Failure::new(Exit::Unavailable, text);
                    return Err(if nodes.is_empty() {
                        failure
                    } else {
                        failure.hint(
                            "the reachable nodes have the new value; run the command again when \
                             all nodes are reachable",
                        )
                    });
                }
                let key = key.clone();
                let value = value.clone();
                let request = ChangeSettingRequest { node_id, key, value };
                let changed = admin.call(request, AdminClient::change_setting).await?;
                let broker_group = broker_group(&admin);
                let settings = vec![changed.into()];
                nodes.push(NodeView { broker_group, node_id, settings, problem: None });
            }
            output.print(&nodes[..], titled_text)
        }
    }
}

/// Returns the members of the broker group that `admin` connects to, or just the node `only`.
/// Unreachable members come last.
async fn members(admin: &Admin, only: Option<u64>) -> Result<Vec<MemberStatus>, Failure> {
    let status = admin.call(ClusterStatusRequest {}, AdminClient::cluster_status).await?;
    let mut members = status.members;
    members.retain(|member| only.is_none_or(|node_id| node_id == member.node_id));
    members.sort_by_key(|member| !member.unreachable.is_empty());
    if let (Some(node_id), []) = (only, &members[..]) {
        let text = format!("broker group {} has no node {node_id}", status.broker_group);
        return Err(Failure::new(Exit::NotFound, text));
    }
    Ok(members)
}

async fn settings(admin: &Admin, member: &MemberStatus) -> NodeView {
    let node_id = member.node_id;
    let response = if member.unreachable.is_empty() {
        let listed = admin.call(ListSettingsRequest { node_id }, AdminClient::list_settings).await;
        listed.map_err(|error| error.to_string())
    } else {
        Err(member.unreachable.clone())
    };
    let (settings, problem) = match response {
        Ok(ListSettingsResponse { settings, restart_problem }) => {
            let problem = format!("node {node_id} would fail to restart: {restart_problem}");
            (settings, Some(problem).filter(|_| !restart_problem.is_empty()))
        }
        Err(reason) => (Vec::new(), Some(format!("node {node_id} is unreachable: {reason}"))),
    };
    let settings = settings.into_iter().map(SettingView::from).collect();
    NodeView { broker_group: broker_group(admin), node_id, settings, problem }
}

fn broker_group(admin: &Admin) -> String {
    admin.broker_group().unwrap_or_default().to_owned()
}

#[derive(Serialize)]
struct NodeView {
    broker_group: String,
    node_id: u64,
    settings: Vec<SettingView>,
    /// The reason why the node is unreachable or would fail to restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct SettingView {
    key: String,
    value: String,
    /// One of `default`, `file`, `variable`, `flag` or `run time`.
    source: &'static str,
    /// The value after a restart, or `None` if it would not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    after_restart: Option<String>,
}

impl From<Setting> for SettingView {
    fn from(setting: Setting) -> Self {
        let source = match setting.source() {
            Source::Default => "default",
            Source::File => "file",
            Source::Variable => "variable",
            Source::Flag => "flag",
            Source::RunTime => "run time",
        };
        let Setting { key, value, after_restart, .. } = setting;
        Self { key, value, source, after_restart }
    }
}

fn titled_text(nodes: &[NodeView]) -> String {
    let title = nodes.first().map(|node| format!("broker group {}", node.broker_group));
    output::lines(title) + &list_text(nodes)
}

/// Formats the settings as a table in which nodes with the same value share a row.
fn list_text(nodes: &[NodeView]) -> String {
    let mut settings: BTreeMap<&SettingView, Vec<String>> = BTreeMap::new();
    for node in nodes {
        for setting in &node.settings {
            settings.entry(setting).or_default().push(node.node_id.to_string());
        }
    }
    let rows: Vec<_> = settings.into_iter().collect();
    let table = Table::new(&rows)
        .column("SETTING", |(setting, _)| &setting.key)
        .column("NODES", |(_, nodes)| nodes.join(","))
        .column("VALUE", |(setting, _)| &setting.value)
        .column("FROM", |(setting, _)| setting.source)
        .column("AFTER A RESTART", |(setting, _)| setting.after_restart.as_deref().unwrap_or(""));
    let problems = nodes.iter().filter_map(|node| node.problem.as_deref());
    match output::lines(problems) {
        problems if problems.is_empty() => table.to_string(),
        problems => format!("{table}\n{problems}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_equal_settings_are_printed_on_one_line() {
        let node = |node_id, flush: &str| {
            let setting = |key: &str, value: &str, after: Option<&str>| SettingView {
                key: key.to_owned(),
                value: value.to_owned(),
                source: "file",
                after_restart: after.map(str::to_owned),
            };
            let settings = vec![setting("group", "a", None), setting("flush", flush, Some("sync"))];
            NodeView { broker_group: String::new(), node_id, settings, problem: None }
        };
        let text = list_text(&[node(1, "async"), node(2, "sync"), node(3, "async")]);
        let expected = [
            "SETTING  NODES  VALUE  FROM  AFTER A RESTART",
            "flush    1,3    async  file  sync",
            "flush    2      sync   file  sync",
            "group    1,2,3  a      file",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
