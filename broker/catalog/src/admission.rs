//! Adds broker groups to the cluster: an empty one by itself, and one with data on command.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::names::{dead_letter_topic, group_of_topic, retry_topic, shell_quote};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_difference::Action;
use raftmq_state::catalog::Kind;
use raftmq_state::retention::{LimitsChange, keeps_less};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::shared::{POLL_INTERVAL, shared};
use crate::writer::{Writer, read_after, read_all};
use crate::{founding, owner, peer};

/// The maximum number of broker groups, which is what a name server accepts.
const MEMBERS_MAX: usize = 1000;
/// The maximum number of differences that a preview lists.
const DIFFERENCES_MAX: usize = 1000;
/// The time in which a broker group must list all its items.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of delayed and half messages that a preview counts, so that it meets that timeout.
const TIMER_SCAN_MAX: usize = 1_000_000;

/// Stands for the `member_id` of a new member in a preview.
const NEW_MEMBER_ID: u64 = 0;

/// Adds a broker group that is not a member, if it needs no operator's confirmation.
pub(crate) async fn join(node: &Node, report: &Report) -> Result<()> {
    let writer = Writer::acquire_as_owner(node).await?;
    if report.member_in(&writer.header).is_some() {
        return Ok(());
    }
    report.check_security(node)?;
    report.check_durability(node)?;
    let name = shell_quote(&report.name);
    if !report.is_empty || report.version().cluster_id == writer.header.version().cluster_id {
        return Err(report.rejection(&format!(
            "it has data but is not a member; preview its admission with `raftmq catalog admit \
             {name}`, or correct its `name_servers`"
        )));
    }
    if writer.header.member_named(&report.name).is_some() {
        return Err(report.rejection(&format!(
            "it has empty data directories, and its name belongs to another broker group; rename \
             it, restore the lost data with `raftmq backup restore`, or accept the loss with \
             `raftmq catalog admit {name}`"
        )));
    }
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
    if replaced.is_none() && writer.header.members.len() >= MEMBERS_MAX {
        return Err(report.rejection(&format!(
            "the cluster has reached its limit of {MEMBERS_MAX} broker groups"
        )));
    }
    let revision = writer.next_revision();
    let member_id = replaced.unwrap_or(revision);
    // The member comes last, so that it never sees a catalog that lacks some of its topics.
    for name in adopted {
        let entry = node.state.read().catalog.get(Kind::Topic, &name).cloned();
        let Some(mut entry) = entry.map(Arc::unwrap_or_clone) else { continue };
        entry.place_in(member_id);
        writer.revise(entry).await?;
    }
    writer.put_member(report.to_member(member_id));
    writer.header.set_settings(node.settings().as_ref().clone());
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
        let replaced = member.filter(|_| applicant.member_in(&catalog).is_none());
        if let Some(replaced) = replaced
            && (*name == node.config.broker_group || peer::describe(node, replaced).await.is_some())
        {
            return Err(CatalogError::Rejected(format!(
                "the member {name} is running at {}; stop it, or give the other broker group another name",
                replaced.peer_addresses.join(",")
            )));
        }
        let listed = peer::call(node, &applicant.to_member(0), &ListItems, LIST_TIMEOUT).await;
        let Inventory { report, items, log_bytes } = listed.map_err(|status| {
            CatalogError::Unavailable(format!(
                "broker group {name} did not list its data: {}",
                status.message()
            ))
        })??;
        report.check_security(node)?;
        report.check_durability(node)?;
        // The request also reaches the original of a copied broker group, if that has just started.
        if report.peer_addresses != applicant.peer_addresses {
            return Err(CatalogError::Conflict);
        }
        let mut entries = read_all(node).await?;
        let adopted = if member.is_none() { adopt(&items, &mut entries) } else { Vec::new() };
        let mut preview = compare(
            &report,
            items,
            log_bytes,
            &entries,
            member.map_or(NEW_MEMBER_ID, |member| member.member_id),
            LimitsChange { previous: report.retention.0, next: node.settings().retention_limits() },
        );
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
                 start it with this cluster's `cluster` and `name_servers` settings"
            ),
            _ => format!("several broker groups are called {name}; stop all but one"),
        };
        return Err(CatalogError::Rejected(text));
    }
}

/// Adds a new member to the placement of each unordered topic that it stores, as a forgotten broker
/// group does. Returns the names of these topics.
fn adopt(items: &[Item], entries: &mut [Arc<wire::CatalogEntry>]) -> Vec<String> {
    let stored = items.iter().filter(|item| item.is_stored);
    let stored: BTreeMap<_, _> = stored.map(|item| (item.id, &item.name)).collect();
    let mut adopted = Vec::new();
    for entry in entries {
        if entry.topic().is_some_and(|topic| !topic.settings().is_ordered())
            && stored.get(&entry.id) == Some(&&entry.name)
        {
            Arc::make_mut(entry).place_in(NEW_MEMBER_ID);
            adopted.push(entry.name.clone());
        }
    }
    adopted
}

/// Returns what `entries` would change in the broker group that has `items`, and what they may remove
/// from other broker groups although `items` would keep it.
fn compare(
    report: &Report,
    items: Vec<Item>,
    log_bytes: u64,
    entries: &[Arc<wire::CatalogEntry>],
    member_id: u64,
    limits: LimitsChange,
) -> wire::AdmitBrokerGroupResponse {
    let placed = entries.iter().filter(|entry| !entry.is_deleted() && entry.may_be_in(member_id));
    let mut placed: BTreeMap<_, _> =
        placed.map(|entry| ((entry.kind, entry.name.clone()), entry)).collect();
    let mut enforced = limits.previous;
    // A log that exceeds its limit shows that the limit has been suspended.
    if !report.is_tiered && log_bytes > enforced.size_bytes {
        enforced.size_bytes = 0;
    }
    let stricter = limits.next.stricter_than(enforced);
    let mut preview = wire::AdmitBrokerGroupResponse {
        peer_addresses: report.peer_addresses.clone(),
        shorter_retention_ms: stricter.time_ms,
        smaller_retention_bytes: stricter.size_bytes,
        ..Default::default()
    };
    let mut fingerprint = report.broker_group_id;
    for limit in [stricter.time_ms, stricter.size_bytes] {
        fingerprint = xxh3_64_with_seed(&limit.to_le_bytes(), fingerprint);
    }
    let groups: BTreeMap<_, _> = entries
        .iter()
        .filter_map(|entry| Some((entry.name.as_str(), entry.consumer_group()?)))
        .collect();
    let topics: BTreeMap<_, _> =
        entries.iter().filter_map(|entry| entry.topic().map(|_| (entry.id, entry))).collect();
    let mut record = |action: Action, kind: i32, name: String, id: u64, message_count: u64| {
        if action <= Action::Shorten {
            fingerprint = xxh3_64_with_seed(&id.to_le_bytes(), fingerprint);
        }
        preview.differences.push(wire::CatalogDifference {
            action: action.into(),
            kind,
            name,
            message_count,
        });
    };
    for item in items {
        let key = (item.kind, item.name.clone());
        let entry = if item.is_stored { placed.remove(&key).map(Arc::as_ref) } else { None };
        let actions = classify(&item, entry, &groups, &topics, limits);
        if entry.is_some() && matches!(actions, [] | [Action::Update]) {
            preview.kept_message_count += item.message_count;
        }
        for (index, action) in actions.iter().enumerate() {
            let message_count = if index + 1 == actions.len() { item.message_count } else { 0 };
            record(*action, item.kind, item.name.clone(), item.id, message_count);
        }
    }
    for ((kind, name), entry) in placed {
        record(Action::Create, kind, name, entry.id, 0);
    }
    preview
        .differences
        .sort_by_key(|difference| (difference.action, std::cmp::Reverse(difference.message_count)));
    preview.difference_count = preview.differences.len() as u64;
    preview.differences.truncate(DIFFERENCES_MAX);
    preview.fingerprint = (fingerprint as u32).max(1);
    preview
}

/// Returns what an admission does to `item`. Only the last action applies to the item's messages.
/// `placed` is the entry of the same name that the admitted broker group will store.
fn classify(
    item: &Item,
    placed: Option<&wire::CatalogEntry>,
    groups: &BTreeMap<&str, &wire::GroupSettings>,
    topics: &BTreeMap<u64, &Arc<wire::CatalogEntry>>,
    limits: LimitsChange,
) -> &'static [Action] {
    let Protobuf(previous) = &item.topic_settings;
    match placed {
        Some(entry) if entry.id != item.id => &[Action::Replace],
        Some(entry) if is_shorter(entry, previous, limits) => &[Action::Shorten],
        Some(entry) if max_attempts_of(entry) < item.max_attempts => &[Action::Shorten],
        Some(entry) if hash_definition(entry) != item.definition_hash => &[Action::Update],
        Some(_) => &[],
        None if item.kind == i32::from(Kind::Topic) && group_of_topic(&item.name).is_some() => {
            let shortens = inherits_shorter(groups, &item.name, previous, limits);
            if shortens { &[Action::Shorten] } else { &[] }
        }
        // The admission lets retention and purges resume in the broker groups that store the topic.
        None => match topics.get(&item.id).map(|entry| is_shorter(entry, previous, limits)) {
            Some(true) if item.is_stored => &[Action::Shorten, Action::Delete],
            Some(true) => &[Action::Shorten],
            Some(false) if !item.is_stored => &[],
            _ => &[Action::Delete],
        },
    }
}

/// Returns whether a topic's entry deletes messages earlier than the settings `previous` do.
fn is_shorter(
    entry: &wire::CatalogEntry,
    previous: &wire::TopicSettings,
    limits: LimitsChange,
) -> bool {
    entry.topic().map(wire::TopicDefinition::settings).is_some_and(|settings| {
        keeps_less(settings, previous, limits) || settings.shortens_lite_expiration(previous)
    })
}

/// Like [`is_shorter`], for a retry or dead-letter topic, whose consumer group defines its retention.
fn inherits_shorter(
    groups: &BTreeMap<&str, &wire::GroupSettings>,
    topic: &str,
    previous: &wire::TopicSettings,
    limits: LimitsChange,
) -> bool {
    group_of_topic(topic)
        .and_then(|group| groups.get(group))
        .map(|group| inherited_settings(group, topic))
        .is_some_and(|settings| keeps_less(&settings, previous, limits))
}

/// Returns the retention that `group` gives to its retry or dead-letter topic `topic`.
fn inherited_settings(group: &wire::GroupSettings, topic: &str) -> wire::TopicSettings {
    group.retention_of(topic).unwrap_or_default().into()
}

fn max_attempts_of(entry: &wire::CatalogEntry) -> Option<u32> {
    entry.consumer_group().map(|group| group.completed().max_attempts())
}

fn hash_definition(entry: &wire::CatalogEntry) -> u64 {
    xxh3_64(
        &wire::CatalogEntry { revision: 0, placement: Vec::new(), ..entry.clone() }.encode_to_vec(),
    )
}

/// A user, consumer group or topic that a broker group knows.
#[derive(Serialize, Deserialize)]
pub(crate) struct Item {
    kind: i32,
    name: String,
    id: u64,
    /// Whether the broker group may store the item. Otherwise, it is a topic that is placed elsewhere.
    is_stored: bool,
    definition_hash: u64,
    topic_settings: Protobuf<wire::TopicSettings>,
    max_attempts: Option<u32>,
    message_count: u64,
}

/// The data of a broker group that waits for its admission.
#[derive(Serialize, Deserialize)]
pub(crate) struct Inventory {
    report: Report,
    items: Vec<Item>,
    /// The size of the leader's local log.
    log_bytes: u64,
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
            let list = |node: &Node| -> Result<Inventory> {
                founding::check_objects_are_exclusive(node)?;
                Ok(Inventory {
                    report: Report::of(node),
                    items: list_items(node),
                    log_bytes: node.raft.log().disk_bytes(),
                })
            };
            Ok(node.spawn_blocking(list).await.unwrap_or_else(|| Err(CatalogError::stopping())))
        })
    }
}

fn list_items(node: &Node) -> Vec<Item> {
    let (record, entries) = read_after(node, 0);
    let known = entries.iter().filter(|entry| !entry.is_deleted());
    let pending = pending_counts(node);
    let items = known.map(|entry| Item {
        kind: entry.kind,
        name: entry.name.clone(),
        id: entry.id,
        is_stored: entry.may_be_in(record.local_member_id),
        definition_hash: hash_definition(entry),
        topic_settings: Protobuf(
            entry.topic().and_then(|topic| topic.settings.clone()).unwrap_or_default(),
        ),
        max_attempts: max_attempts_of(entry),
        message_count: if entry.kind() == Kind::Topic {
            message_count(node, &entry.name, &pending)
        } else {
            0
        },
    });
    let of_groups = group_topics(node, &entries).into_iter().map(|(name, settings)| Item {
        kind: Kind::Topic.into(),
        id: xxh3_64(name.as_bytes()),
        is_stored: true,
        definition_hash: 0,
        topic_settings: Protobuf(settings),
        max_attempts: None,
        message_count: message_count(node, &name, &pending),
        name,
    });
    items.chain(of_groups).collect()
}

/// Returns the settings of the retry and dead-letter topics, including topics that only other broker
/// groups may have created.
fn group_topics(
    node: &Node,
    entries: &[Arc<wire::CatalogEntry>],
) -> BTreeMap<String, wire::TopicSettings> {
    let local = node.state.filter_map_topics(|topic| {
        group_of_topic(&topic.record.name).map(|_| topic.record.clone())
    });
    let mut topics: BTreeMap<_, _> =
        local.into_iter().map(|topic| (topic.name.clone(), topic.settings().clone())).collect();
    for entry in entries {
        let Some(group) = entry.consumer_group() else { continue };
        for name in [retry_topic(&entry.name), dead_letter_topic(&entry.name)] {
            topics.entry(name).or_insert_with_key(|name| inherited_settings(group, name));
        }
    }
    topics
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
