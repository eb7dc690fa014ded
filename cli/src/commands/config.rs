//! `raftmq config`: shows the effective settings of running brokers, and changes some of them at
//! run time.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use futures::future::join_all;
use raftmq_client::{Admin, AdminError};
use raftmq_ops::{ResponseJson, impact, settings};
use raftmq_proto::raftmq::setting::Source;
use raftmq_proto::raftmq::{
    ChangeSettingRequest, ClusterStatusRequest, ListSettingsRequest, ListSettingsResponse,
    MemberStatus, Setting, UpdateClusterSettingsRequest,
};
use raftmq_proto::rpc;

use crate::config::BrokerSettings;
use crate::confirm::ConfirmArgs;
use crate::exit::{Exit, Failure};
use crate::output;
use crate::output::{OutputArgs, Table};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq config show                            show the settings of a broker group's nodes
  raftmq config set auto_create_groups true     in the whole cluster, until it is unset
  raftmq config unset auto_create_groups        return to the founder's configuration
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
    /// Pin a cluster-wide setting, or change a node's setting until it restarts
    Set {
        /// Setting to change. Cluster-wide: require_auth, signature_age_max,
        /// amqp_plaintext_passwords, auto_create_topics, auto_create_groups, retention,
        /// expire_unconsumed, retention_size, transaction_timeout, transaction_check_interval,
        /// transaction_check_max, delay_max, delay_levels or message_size_max.
        /// Per node: log_level or recovery_bytes_per_second
        key: String,
        /// New value; log_level takes error, warn, info, debug or trace, optionally followed by
        /// per-module levels such as ,raftmq_raft_store=debug
        value: String,
        /// Change the setting only on this node [default: all nodes]
        #[arg(long, value_name = "NODE ID")]
        node: Option<u64>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Unpin a cluster-wide setting, which returns to the value that the founder has last configured
    Unset {
        /// Setting that `raftmq config set` has pinned
        key: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The reason why the settings of a node are unavailable.
#[derive(Debug, thiserror::Error)]
enum SettingsError {
    /// The status of the broker group lists the node as unreachable, with this cause.
    #[error("{0}")]
    Unreachable(String),
    #[error(transparent)]
    Request(AdminError),
}

/// A node's id with its settings, or with the reason why it is unreachable.
type NodeSettings = (u64, Result<ListSettingsResponse, SettingsError>);

pub(crate) async fn run(
    command: ConfigCommand,
    admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    let (key, value, node, confirm) = match command {
        ConfigCommand::Show { node } => {
            return show(&admin.for_one_broker_group().await?, node, output).await;
        }
        ConfigCommand::Set { key, value, node, .. }
            if !settings::keys().contains(&key.as_str()) =>
        {
            check_known(&key)?;
            return set_on_nodes(&admin.for_one_broker_group().await?, key, value, node, output)
                .await;
        }
        ConfigCommand::Set { key, value, node, confirm } => (key, Some(value), node, confirm),
        ConfigCommand::Unset { key, confirm } => (key, None, None, confirm),
    };
    if node.is_some() || admin.broker_group().is_some() {
        return Err(Failure::usage(format!(
            "{key} applies to the whole cluster; omit --node and --broker-group"
        )));
    }
    set_cluster_wide(&admin, &key, value.as_deref(), confirm, output).await
}

fn of_node(admin: &Admin, json: ResponseJson, node_id: u64) -> ResponseJson {
    json.with("broker_group", admin.broker_group().unwrap_or_default()).with("node_id", node_id)
}

async fn show(admin: &Admin, node: Option<u64>, output: OutputArgs) -> Result<(), Failure> {
    let members = members(admin, node).await?;
    let nodes = join_all(members.iter().map(|member| settings(admin, member))).await;
    let json = nodes.iter().map(|(node_id, listed)| match listed {
        Ok(listed) => of_node(admin, ResponseJson::new(listed), *node_id),
        Err(reason) => {
            of_node(admin, ResponseJson::new(&ListSettingsResponse::default()), *node_id)
                .with("unreachable", reason.to_string().as_str())
        }
    });
    output.print(&json.collect::<Vec<_>>(), |_| {
        titled_text(admin.broker_group().unwrap_or_default(), &nodes)
    })
}

/// Rejects a misspelled or removed key, before the command asks for the broker group of its nodes.
fn check_known(key: &str) -> Result<(), Failure> {
    if let Some(text) = crate::config::removed::message(key) {
        return Err(Failure::usage(text));
    }
    let flags = BrokerSettings::augment_args(clap::Command::new("broker"));
    let known: Vec<&str> = flags.get_arguments().map(|flag| flag.get_id().as_str()).collect();
    match crate::variables::suggestion(key, known.iter().copied()) {
        Some(similar) if !known.contains(&key) => {
            Err(Failure::usage(format!("unknown setting `{key}`"))
                .hint(format!("did you mean `{similar}`?")))
        }
        _ => Ok(()),
    }
}

async fn set_on_nodes(
    admin: &Admin,
    key: String,
    value: String,
    node: Option<u64>,
    output: OutputArgs,
) -> Result<(), Failure> {
    let mut nodes: Vec<NodeSettings> = Vec::new();
    let mut json = Vec::new();
    for MemberStatus { node_id, unreachable, .. } in members(admin, node).await? {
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
        let changed = admin.call(request, rpc::CHANGE_SETTING).await?;
        json.push(of_node(admin, ResponseJson::new(&changed), node_id));
        let listed = ListSettingsResponse { settings: vec![changed], ..Default::default() };
        nodes.push((node_id, Ok(listed)));
    }
    output.print(&json, |_| titled_text(admin.broker_group().unwrap_or_default(), &nodes))
}

/// Pins the setting `key` to `value`, or unpins it.
async fn set_cluster_wide(
    admin: &Admin,
    key: &str,
    value: Option<&str>,
    confirm: ConfirmArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let mut change = UpdateClusterSettingsRequest::default();
    match value {
        Some(value) => settings::set(change.settings.get_or_insert_default(), key, value)?,
        None if key == "require_auth" => {
            let failure = Failure::usage("require_auth is never pinned");
            return Err(failure.hint("disable it with `raftmq config set require_auth false`"));
        }
        None => change.unset.push(key.to_owned()),
    }
    let request = |execute| UpdateClusterSettingsRequest { execute, ..change.clone() };
    let preview = admin.call(request(false), rpc::UPDATE_CLUSTER_SETTINGS).await?;
    let next = preview.settings.clone().unwrap_or_default();
    let resulting = raftmq_broker::cluster_setting_text(&next, key).unwrap_or_default();
    let value = value.unwrap_or(&resulting);
    if next.shortens_retention(&preview.previous.clone().unwrap_or_default()) {
        let text = if key == "retention_size" {
            format!("the oldest messages would be deleted wherever a commit log exceeds {value}")
        } else {
            let age = raftmq_broker::cluster_setting_text(&next, "retention").unwrap_or_default();
            let which = if next.expire_unconsumed() {
                "all messages and dead letters"
            } else {
                "the consumed messages, and those of topics without a subscription,"
            };
            format!(
                "{which} that are older than {age} would be deleted, except in topics with a longer \
                 retention; until-consumed topics would keep only the unconsumed ones"
            )
        };
        confirm.confirm_response(output, &preview, text, "Shorten the retention?")?;
    } else if preview.exposed_topic_count > 0 {
        let risk = impact::exposure_text(&output::plural(preview.exposed_topic_count, "topic"));
        let text = format!(
            "{risk}; a topic's own retention protects it only if it is at least the cluster's"
        );
        confirm.confirm_response(output, &preview, text, "Change the retention?")?;
    }
    let updated = admin.call(request(true), rpc::UPDATE_CLUSTER_SETTINGS).await?;
    output.print_change(admin, &updated, |_| format!("{key} is {value} in the whole cluster"))
}

/// Returns the members of the broker group that `admin` connects to, or just the node `only`.
/// Unreachable members come last.
async fn members(admin: &Admin, only: Option<u64>) -> Result<Vec<MemberStatus>, Failure> {
    let status = admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await?;
    let mut members = status.members;
    members.retain(|member| only.is_none_or(|node_id| node_id == member.node_id));
    members.sort_by_key(|member| !member.unreachable.is_empty());
    if let (Some(node_id), []) = (only, &members[..]) {
        let text = format!("broker group {} has no node {node_id}", status.broker_group);
        return Err(Failure::new(Exit::NotFound, text));
    }
    Ok(members)
}

async fn settings(admin: &Admin, member: &MemberStatus) -> NodeSettings {
    let node_id = member.node_id;
    let response = if member.unreachable.is_empty() {
        let listed = admin.call(ListSettingsRequest { node_id }, rpc::LIST_SETTINGS).await;
        listed.map_err(SettingsError::Request)
    } else {
        Err(SettingsError::Unreachable(member.unreachable.clone()))
    };
    (node_id, response)
}

fn source_name(source: Source) -> &'static str {
    match source {
        Source::Default => "default",
        Source::File => "file",
        Source::Variable => "variable",
        Source::Flag => "flag",
        Source::RunTime => "run time",
        Source::Catalog => "catalog",
        Source::Pinned => "config set",
    }
}

fn titled_text(broker_group: &str, nodes: &[NodeSettings]) -> String {
    output::lines([format!("broker group {broker_group}")]) + &list_text(nodes)
}

/// Formats the settings as a table in which nodes with the same value share a row.
fn list_text(nodes: &[NodeSettings]) -> String {
    let mut rows: BTreeMap<_, (&Setting, Vec<String>)> = BTreeMap::new();
    let mut problems = Vec::new();
    for (node_id, listed) in nodes {
        let ListSettingsResponse { settings, restart_problem } = match listed {
            Ok(listed) => listed,
            Err(reason) => {
                problems.push(format!("node {node_id} is unreachable: {reason}"));
                continue;
            }
        };
        if !restart_problem.is_empty() {
            problems.push(format!("node {node_id} would fail to restart: {restart_problem}"));
        }
        for setting in settings {
            if let Some(value) = &setting.ignored_value {
                problems.push(format!(
                    "node {node_id} configures {} = {value}, which is ignored",
                    setting.key
                ));
            }
            let source = source_name(setting.source());
            let key = (&setting.key, &setting.value, source, &setting.after_restart);
            let (_, node_ids) = rows.entry(key).or_insert((setting, Vec::new()));
            node_ids.push(node_id.to_string());
        }
    }
    let rows: Vec<_> = rows.into_values().collect();
    let table = Table::new(&rows)
        .column("SETTING", |(setting, _)| &setting.key)
        .column("VALUE", |(setting, _)| &setting.value)
        .column("FROM", |(setting, _)| source_name(setting.source()))
        .column("NODES", |(_, nodes)| nodes.join(","))
        .column("AFTER A RESTART", |(setting, _)| setting.after_restart.as_deref().unwrap_or(""));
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
        let node = |node_id, flush: &str| -> NodeSettings {
            let setting = |key: &str, value: &str, after: Option<&str>| Setting {
                key: key.to_owned(),
                value: value.to_owned(),
                source: Source::File.into(),
                after_restart: after.map(str::to_owned),
                ..Setting::default()
            };
            let settings = vec![setting("group", "a", None), setting("flush", flush, Some("sync"))];
            (node_id, Ok(ListSettingsResponse { settings, ..Default::default() }))
        };
        let text = list_text(&[node(1, "async"), node(2, "sync"), node(3, "async")]);
        let expected = [
            "SETTING  VALUE  FROM  NODES  AFTER A RESTART",
            "flush    async  file  1,3    sync",
            "flush    sync   file  2      sync",
            "group    a      file  1,2,3",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
