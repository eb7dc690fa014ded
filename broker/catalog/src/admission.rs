//! Adds broker groups to the cluster: a new one by itself, and one with data on command.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::rules::{self, Step};
use crate::shared::{POLL_INTERVAL, shared};
use crate::writer::{Writer, read_after, read_all};
use crate::{owner, peer};

/// The maximum number of items that a preview lists.
const LISTED_MAX: usize = 1000;
/// The time in which a broker group must list all its items.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of delayed and half messages that a preview counts, so that it meets that timeout.
const TIMER_SCAN_MAX: usize = 1_000_000;

/// Stands for the `member_id` of a new member in a preview.
const NEW_MEMBER_ID: u64 = 0;

/// Adds a broker group that is not a member, if it needs no operator's confirmation.
pub(crate) async fn join(node: &Node, report: &Report) -> Result<()> {
    let writer = Writer::acquire_as_owner(node).await?;
    if rules::next_step(report, &writer.header) != Step::Stay {
        return Ok(());
    }
    rules::check_join(report, &Report::of(node), &writer.header)?;
    add_member(node, writer, report, Vec::new()).await
}

/// Adds or replaces a member, and places the topics `adopted` in it.
async fn add_member(
    node: &Node,
    mut writer: Writer<'_>,
    report: &Report,
    adopted: Vec<String>,
) -> Result<()> {
    let replaced = writer.header.member_named(&report.name).map(|member| member.member_id);
    let revision = writer.next_revision();
    let member_id = replaced.unwrap_or(revision);
    // The member comes last, so that it never sees a catalog that lacks some of its topics.
    for name in adopted {
        let entry = node.state.read().catalog.get(Kind::Topic, &name).cloned();
        let Some(mut entry) = entry.map(Arc::unwrap_or_clone) else { continue };
        entry.place_in(member_id);
        writer.revise(entry).await?;
    }
    writer.put_member(wire::CatalogMember {
        member_id,
        name: report.name.clone(),
        broker_group_id: report.broker_group_id,
        admitted_version: Some(report.version()),
        is_draining: false,
    });
    writer.commit().await?;
    tracing::info!(target: "audit", broker_group = report.name, revision, "added a broker group to the cluster");
    Ok(())
}

/// Asks the owner to preview or execute an admission.
#[derive(Serialize, Deserialize)]
pub(crate) struct Admit {
    pub(crate) sender: Report,
    pub(crate) request: Protobuf<wire::AdmitBrokerGroupRequest>,
}

impl BrokerRequest for Admit {
    const NAME: &'static str = "admit-broker-group";
    type Response = Result<Protobuf<wire::AdmitBrokerGroupResponse>>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.raft
                .confirm_leadership()
                .await
                .map_err(|_| raftmq_raft_store::ProposeError::NotLeader)?;
            Ok(self.execute(node).await.map(Protobuf))
        })
    }
}

impl Admit {
    pub(crate) async fn execute(&self, node: &Node) -> Result<wire::AdmitBrokerGroupResponse> {
        owner::check_sender(node, &self.sender)?;
        let Protobuf(request) = &self.request;
        let name = &request.name;
        let applicant = find_applicant(node, name).await?;
        let catalog = node.catalog();
        let member = catalog.member_named(name);
        let replaced = if applicant.member_in(&catalog).is_none() { member } else { None };
        if let Some(replaced) = replaced
            && (*name == node.config.broker_group
                || peer::describe(node, replaced.broker_group_id).await.is_some())
        {
            return Err(CatalogError::Rejected(format!(
                "the member {name} is running; stop it, or give the other broker group another name"
            )));
        }
        let leader = Destination {
            peer_address: &applicant.peer_address,
            broker_group_id: applicant.broker_group_id,
        };
        let listed = node.call_peer(leader, &ListItems, LIST_TIMEOUT).await;
        let Inventory { report, items } = listed.map_err(|status| {
            CatalogError::Unavailable(format!(
                "broker group {name} did not list its data: {}",
                status.message()
            ))
        })??;
        rules::check_admission(&report, &Report::of(node), &catalog)?;
        let mut entries = read_all(node).await?;
        let adopted = if member.is_none() { adopt(&items, &mut entries) } else { Vec::new() };
        let member_id = member.map_or(NEW_MEMBER_ID, |member| member.member_id);
        let mut preview = preview(&report, items, &entries, member_id, &node.settings());
        preview.replaces_member = replaced.is_some();

        if request.execute {
            let writer = Writer::acquire_as_owner(node).await?;
            if ![0, preview.fingerprint].contains(&request.fingerprint)
                || writer.header.members != catalog.members
            {
                return Err(CatalogError::Conflict);
            }
            add_member(node, writer, &report, adopted).await?;
            preview.executed = true;
            // The other broker groups find the new member once it has registered.
            let catch_up = peer::CatchUp(Protobuf(node.catalog().version()));
            let _late = node.call_peer(leader, &catch_up, peer::TIMEOUT).await;
        }
        Ok(preview)
    }
}

/// Returns the rejected broker group called `name`. Waits for its next request if necessary.
async fn find_applicant(node: &Node, name: &str) -> Result<Report> {
    let deadline = Instant::now() + 2 * POLL_INTERVAL;
    loop {
        let mut applicants = shared(node).applicants();
        applicants.retain(|applicant| applicant.report.name == name);
        let text = match &applicants[..] {
            [only] => return Ok(only.report.clone()),
            [] if Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL / 20).await;
                continue;
            }
            [] => format!(
                "no broker group {name} is waiting to be admitted; unless it is already a member, \
                 start it with this cluster's `cluster` and `name_servers` settings; after a restore \
                 of the whole cluster, wait 30 s for the name servers to accept the new owner"
            ),
            _ => format!("several broker groups are called {name}; stop all but one"),
        };
        return Err(CatalogError::Rejected(text));
    }
}

/// Adds a new member to the placement of each topic that it stores, as a forgotten broker group
/// does, if the topic can be spread. Returns the names of these topics.
fn adopt(items: &[Item], entries: &mut [Arc<wire::CatalogEntry>]) -> Vec<String> {
    let stored: BTreeMap<_, _> = items.iter().map(|item| (item.id, &item.name)).collect();
    let mut adopted = Vec::new();
    for entry in entries {
        if entry.can_be_spread() && stored.get(&entry.id) == Some(&&entry.name) {
            Arc::make_mut(entry).place_in(NEW_MEMBER_ID);
            adopted.push(entry.name.clone());
        }
    }
    adopted
}

/// Returns what the broker group with `items` loses if it follows `entries` as the member `member_id`.
fn preview(
    report: &Report,
    items: Vec<Item>,
    entries: &[Arc<wire::CatalogEntry>],
    member_id: u64,
    settings: &wire::ClusterSettings,
) -> wire::AdmitBrokerGroupResponse {
    let placed = entries.iter().filter(|entry| !entry.is_deleted() && entry.may_be_in(member_id));
    let placed: BTreeSet<_> = placed.map(|entry| entry.id).collect();
    let (kept, mut removed): (Vec<_>, Vec<_>) =
        items.into_iter().partition(|item| placed.contains(&item.id));
    let confirmed = removed
        .iter()
        .map(|item| item.id)
        .chain([settings.retention_ms(), settings.retention_bytes()]);
    let fingerprint = confirmed
        .fold(report.broker_group_id, |hash, value| xxh3_64_with_seed(&value.to_le_bytes(), hash));
    removed.sort_by_key(|item| std::cmp::Reverse(item.message_count));
    let to_wire =
        |Item { kind, name, message_count, .. }| wire::RemovedItem { kind, name, message_count };
    wire::AdmitBrokerGroupResponse {
        peer_address: report.peer_address.clone(),
        removed_count: removed.len() as u64,
        removed: removed.into_iter().take(LISTED_MAX).map(to_wire).collect(),
        kept_message_count: kept.iter().map(|item| item.message_count).sum(),
        fingerprint: (fingerprint as u32).max(1),
        settings: Some(settings.clone()),
        ..Default::default()
    }
}

/// A user, consumer group or topic that a broker group stores.
#[derive(Serialize, Deserialize)]
pub(crate) struct Item {
    kind: i32,
    name: String,
    id: u64,
    message_count: u64,
}

/// The data of a broker group that waits for its admission.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    report: Report,
    items: Vec<Item>,
}

/// Lists the items of the receiving broker group, for the preview of its admission.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListItems;

impl BrokerRequest for ListItems {
    const NAME: &'static str = "list-catalog-items";
    type Response = Result<Inventory>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let list =
                |node: &Node| Inventory { report: Report::of(node), items: list_items(node) };
            Ok(node.spawn_blocking(list).await.ok_or_else(CatalogError::stopping))
        })
    }
}

fn list_items(node: &Node) -> Vec<Item> {
    let (record, entries) = read_after(node, 0);
    let stored = entries
        .iter()
        .filter(|entry| !entry.is_deleted() && entry.may_be_in(record.local_member_id));
    let pending = pending_counts(node);
    let items = stored.map(|entry| Item {
        kind: entry.kind,
        name: entry.name.clone(),
        id: entry.id,
        message_count: if entry.kind() == Kind::Topic {
            message_count(node, &entry.name, &pending)
        } else {
            0
        },
    });
    items.collect()
}

/// Counts the delayed and half messages of each topic.
fn pending_counts(node: &Node) -> BTreeMap<TopicId, u64> {
    let next_due = node.state.read().next_due;
    let mut counts = BTreeMap::new();
    let mut scanned = 0;
    raftmq_state::timers_from(node.raft.store(), next_due, |_, timer, _| {
        *counts.entry(timer.topic_id()).or_default() += u64::from(timer.newest.is_none());
        scanned += 1;
        scanned < TIMER_SCAN_MAX
    });
    counts
}

/// Counts the messages of a topic in steps, because it may have millions of lite topics.
fn message_count(node: &Node, name: &str, pending: &BTreeMap<TopicId, u64>) -> u64 {
    let mut count = 0;
    let mut from = QueueId(0);
    loop {
        let state = node.state.read();
        // The incomplete copy of a move has no name yet.
        let copy = state.moves.import(name).map(|import| TopicId(import.topic_id));
        let topic_id = state.topic(name).map(|topic| topic.record.id()).or(copy);
        let Some(topic) = topic_id.and_then(|id| state.topics.get(&id)) else { return count };
        let is_done = state.step(topic.queues_from(from), |(queue_id, queue)| {
            from = queue_id.next();
            count += queue.count_from(queue.min);
        });
        if is_done {
            return count + pending.get(&topic.id()).unwrap_or(&0);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::catalog_entry::Definition;

    use super::*;

    #[test]
    fn admission_removes_what_the_catalog_does_not_place_in_the_member() {
        let kind = Kind::Topic.into();
        let topic = |id, member_id| wire::CatalogEntry {
            kind,
            name: "t".to_owned(),
            id,
            placement: vec![member_id],
            definition: Some(Definition::Topic(Default::default())),
            ..Default::default()
        };
        for (case, entry, is_kept) in [
            ("placed", Some(topic(5, 1)), true),
            ("moved away", Some(topic(5, 2)), false),
            ("created again", Some(topic(6, 1)), false),
            ("deleted", Some(topic(5, 1).deleted()), false),
            ("unknown", None, false),
        ] {
            let items = vec![Item { kind, name: "t".to_owned(), id: 5, message_count: 3 }];
            let entries = Vec::from_iter(entry.map(Arc::new));
            let preview = preview(&Report::default(), items, &entries, 1, &Default::default());
            let expected = if is_kept { (3, 0) } else { (0, 1) };
            assert_eq!((preview.kept_message_count, preview.removed_count), expected, "{case}");
        }
    }
}
