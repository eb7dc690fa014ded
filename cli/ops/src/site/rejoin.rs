//! Saves the messages that a replaced site has not shipped, and makes its nodes the standby.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use raftmq_client::Admin;
use raftmq_proto::raftmq::{ListUnshippedRequest, RejoinSuccessorRequest, UnshippedMessage};
use raftmq_proto::rpc;
use serde::Serialize;

use super::{Responder, check_promotion_ended, persist, responders};
use crate::message_file::SavedMessage;
use crate::{Exit, Failure};

/// What a rejoin will delete.
#[derive(Default, Serialize)]
pub struct Plan {
    /// The names of the nodes that lose their data.
    pub nodes: Vec<String>,
    /// The other nodes of their sites, which keep their data because they do not respond.
    pub absent_nodes: Vec<String>,
    /// The unshipped messages of each topic.
    pub topics: BTreeMap<String, Unshipped>,
    /// The running nodes of each replaced broker group, the one with the longest log first.
    #[serde(skip)]
    broker_groups: Vec<Vec<Responder>>,
}

/// The unshipped messages of one topic.
#[derive(Serialize)]
pub struct Unshipped {
    /// Their number.
    pub message_count: u64,
    /// The Unix time in milliseconds at which the first one was stored.
    pub first_ms: u64,
    /// The same for the last one.
    pub last_ms: u64,
}

/// Finds the replaced nodes of `site`, and counts their unshipped messages.
///
/// # Errors
/// Fails if there is no such node, if its successor has no leader, or if its log cannot be read.
pub async fn plan(admin: &Admin, site: &str) -> Result<Plan, Failure> {
    let mut plan = Plan::default();
    for (name, nodes) in responders(admin).await? {
        if admin.broker_group().is_some_and(|selected| selected != name) {
            continue;
        }
        let is_replaced = |node: &&Responder| node.own.site == site && node.own.successor.is_some();
        plan.absent_nodes.extend(
            nodes.iter().find(is_replaced).into_iter().flat_map(|node| node.absent_peers(&nodes)),
        );
        let is_led = nodes.iter().any(|node| node.own.is_member && node.status.leader().is_some());
        if !is_led && nodes.iter().any(|node| is_replaced(&node)) {
            let text = format!(
                "nothing was changed, because the site that has taken over broker group {name} has no \
                 leader, so site {site} may have the only copy of its messages"
            );
            let hint = "start that site; if it is lost too, stop these nodes and run `raftmq cluster recover`";
            return Err(Failure::new(Exit::Unavailable, text).hint(hint));
        }
        nodes.iter().try_for_each(|node| check_promotion_ended(&node.status))?;
        let mut by_id = BTreeMap::<_, Vec<_>>::new();
        for node in nodes.into_iter().filter(|node| is_replaced(&node)) {
            plan.nodes.push(format!("{name}-{}", node.own.node_id));
            by_id.entry(node.own.broker_group_id).or_default().push(node);
        }
        plan.broker_groups.extend(by_id.into_values());
    }
    if plan.nodes.is_empty() {
        let text = format!("no running node of site {site} has been replaced by a promotion");
        let hint = "check the name with `raftmq site status`, or start the nodes with their data";
        return Err(Failure::new(Exit::NotFound, text).hint(hint));
    }
    plan.nodes.sort();
    for nodes in &mut plan.broker_groups {
        nodes.sort_by_key(|node| std::cmp::Reverse(node.log_end()));
    }
    let mut topics = BTreeMap::new();
    plan.visit(|UnshippedMessage { message, stored_ms }| {
        let first = Unshipped { message_count: 0, first_ms: stored_ms, last_ms: stored_ms };
        let topic = topics.entry(message.unwrap_or_default().topic).or_insert(first);
        topic.message_count += 1;
        topic.first_ms = topic.first_ms.min(stored_ms);
        topic.last_ms = topic.last_ms.max(stored_ms);
        Ok(())
    })
    .await
    .map_err(|failure| {
        failure.hint(
            "to give up the unshipped messages, start these nodes with empty data directories",
        )
    })?;
    Ok(Plan { topics, ..plan })
}

impl Plan {
    /// Returns the number of unshipped messages.
    pub fn message_count(&self) -> u64 {
        self.topics.values().map(|topic| topic.message_count).sum()
    }

    async fn visit(
        &self,
        mut visit: impl FnMut(UnshippedMessage) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        for longest in self.broker_groups.iter().filter_map(|nodes| nodes.first()) {
            let mut next_index = Some(0);
            while let Some(from_index) = next_index {
                let request = ListUnshippedRequest { from_index };
                let page = longest.admin.call(request, rpc::LIST_UNSHIPPED).await?;
                page.messages.into_iter().try_for_each(&mut visit)?;
                next_index = page.next_index;
            }
        }
        Ok(())
    }

    /// Writes the unshipped messages durably to a new file.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be written, or if a log cannot be read.
    pub async fn save(&self, path: &Path) -> Result<(), Failure> {
        let failure = |error: std::io::Error| {
            let text = format!("failed to save the messages in {}: {error}", path.display());
            Failure::failed(text).hint("the nodes have kept them; pass a new file in --save")
        };
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let mut file = BufWriter::new(file.map_err(failure)?);
        self.visit(|UnshippedMessage { message, stored_ms }| {
            let saved =
                SavedMessage::new(message.unwrap_or_default(), stored_ms).map_err(failure)?;
            serde_json::to_writer(&mut file, &saved).map_err(|error| failure(error.into()))?;
            file.write_all(b"\n").map_err(failure)
        })
        .await?;
        let sync = || {
            file.into_inner()?.sync_all()?;
            std::path::absolute(path)?
                .parent()
                .map_or(Ok(()), |folder| File::open(folder)?.sync_all())
        };
        sync().map_err(failure)
    }

    /// Deletes the data of the nodes, and waits until the active site has accepted each of them. They then
    /// copy the log in the background.
    ///
    /// # Errors
    /// Fails if a node does not respond, or does not join in time.
    pub async fn execute(&self) -> Result<(), Failure> {
        // The longest log goes last, so that a repeated command still finds every message.
        let nodes = || self.broker_groups.iter().flat_map(|nodes| nodes.iter().rev());
        for Responder { admin, own, .. } in nodes() {
            let request = RejoinSuccessorRequest { broker_group_id: own.broker_group_id };
            admin.call(request, rpc::REJOIN_SUCCESSOR).await?;
        }
        for node in nodes() {
            persist(async || {
                let Responder { own, .. } = Responder::query(node.admin.clone()).await?;
                if own.successor.is_none() && own.has_leader_contact {
                    return Ok(());
                }
                let (id, name) = (own.node_id, own.broker_group);
                Err(Failure::new(
                    Exit::Unavailable,
                    format!("node {id} of {name} has no leader yet"),
                ))
            })
            .await
            .map_err(|failure| {
                failure.hint("the node keeps trying; `raftmq cluster status` shows why")
            })?;
        }
        Ok(())
    }
}
