//! `raftmq config`: shows the effective settings of running brokers, and changes some of them at
//! run time.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::setting::Source;
use raftmq_proto::raftmq::{
    ChangeSettingRequest, ClusterStatusRequest, ListSettingsRequest, ListSettingsResponse,
    MemberStatus, Setting,
};
use serde::Serialize;

use super::AdminArgs;
use crate::exit::{Exit, Failure};
use crate::output::{OutputArgs, Table};

const AFTER_HELP: &str = "\
Examples:
  raftmq config show                            show every broker's settings and their sources
  raftmq config set log_level debug --node 2    until node 2 restarts
  raftmq config set log_level info,raftmq_raft_store=debug
  raftmq config set transfer_bytes_per_second 10000000

Topics and consumer groups have separate settings: see `raftmq topic update --help` and
`raftmq group update --help`. Servers reload changed certificates automatically.";

/// Show the settings of running brokers, and change some of them until the next restart.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum ConfigCommand {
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
        /// Setting to change: log_level or transfer_bytes_per_second
        key: String,
        /// New value; log_level takes error, warn, info, debug or trace, optionally followed by
        /// per-module levels such as ,raftmq_raft_store=debug
        value: String,
        /// Change the setting only on this node [default: all nodes]
        #[arg(long, value_name = "NODE ID")]
        node: Option<u64>,
    },
}

pub async fn run(args: ConfigArgs) -> Result<(), Failure> {
    let (admin, output) = (args.admin.admin(), args.output);
    match args.command {
        ConfigCommand::Show { node } => {
            let members = members(&admin, node).await?;
            let nodes = join_all(members.iter().map(|member| settings(&admin, member))).await;
            output.print(&nodes, |nodes| list_text(nodes))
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
                let (key, value) = (key.clone(), value.clone());
                let request = ChangeSettingRequest { node_id, key, value };
                let changed = admin.call(request, AdminClient::change_setting).await?;
                nodes.push(NodeView { node_id, settings: vec![changed.into()], problem: None });
            }
            output.print(&nodes, |nodes| list_text(nodes))
        }
    }
}

/// Returns the members of the responding broker group, or just the node `only`. Unreachable members
/// come last.
async fn members(admin: &Admin, only: Option<u64>) -> Result<Vec<MemberStatus>, Failure> {
    let request = ClusterStatusRequest {};
    let status = admin.call(request, AdminClient::cluster_status).await?;
    let mut members = status.members;
    members.retain(|member| only.is_none_or(|node_id| node_id == member.node_id));
    members.sort_by_key(|member| !member.unreachable.is_empty());
    match only.filter(|_| members.is_empty()) {
        Some(node_id) => {
            let text = format!("broker group {} has no node {node_id}", status.group);
            Err(Failure::new(Exit::NotFound, text))
        }
        None => Ok(members),
    }
}

async fn settings(admin: &Admin, member: &MemberStatus) -> NodeView {
    let node_id = member.node_id;
    let unreachable_text = |reason: String| format!("node {node_id} is unreachable: {reason}");
    let response = if member.unreachable.is_empty() {
        let request = ListSettingsRequest { node_id };
        let response = admin.call(request, AdminClient::list_settings).await;
        response.map_err(|error| unreachable_text(error.to_string()))
    } else {
        Err(unreachable_text(member.unreachable.clone()))
    };
    let (settings, problem) = match response {
        Ok(ListSettingsResponse { settings, restart_problem }) => {
            let problem = format!("node {node_id} would fail to restart: {restart_problem}");
            (settings, Some(problem).filter(|_| !restart_problem.is_empty()))
        }
        Err(problem) => (Vec::new(), Some(problem)),
    };
    let settings = settings.into_iter().map(SettingView::from).collect();
    NodeView { node_id, settings, problem }
}

#[derive(Serialize)]
struct NodeView {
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

/// Formats the settings as a table in which nodes with the same value share a row.
fn list_text(nodes: &[NodeView]) -> String {
    let mut settings: BTreeMap<&SettingView, Vec<String>> = BTreeMap::new();
    for node in nodes {
        for setting in &node.settings {
            settings.entry(setting).or_default().push(node.node_id.to_string());
        }
    }
    let mut table = Table::new(["SETTING", "NODES", "VALUE", "FROM", "AFTER A RESTART"]);
    for (setting, nodes) in settings {
        table.row([
            setting.key.clone(),
            nodes.join(","),
            setting.value.clone(),
            setting.source.to_owned(),
            setting.after_restart.clone().unwrap_or_default(),
        ]);
    }
    let problems = nodes.iter().filter_map(|node| node.problem.as_deref());
    std::iter::once(table.to_string().as_str()).chain(problems).collect::<Vec<_>>().join("\n")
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
            NodeView { node_id, settings, problem: None }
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
