//! Synchronizes metadata (topics, consumer groups and users) between the broker groups of a
//! cluster.
//!
//! The leader that makes a change pushes it to the other groups immediately. A group that missed
//! the push, or is new, detects that its metadata version differs from another group's and pulls
//! from that group. While all versions are equal, the groups exchange nothing.
//!
//! A leader syncs before it registers routes or accepts sends to shared topics, because a topic may
//! have been deleted and recreated while its group was offline. It syncs after each election and
//! after a process pause, usually with a single name server request. The wait is bounded by
//! `FAILOVER_SYNC_TIMEOUT` or `OUTAGE_SYNC_TIMEOUT`, and ends early if the requests fail. After an
//! outage, a group that has ever seen another group holds sends beyond that, until a sync succeeds
//! or a name server confirms that no other group is running (`complete_return`).
//!
//! The state machine resolves conflicts, and [`raftmq_state::metadata`] tracks the versions.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use prost::Message;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_raft_store::{Leadership, Problem, ProposeError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::log::clock;
use crate::node::Node;
use crate::node::cluster_view::ClusterError;
use crate::remote::{Destination, Protobuf};
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError, Resources};
use raftmq_state::CommandReply;
use raftmq_state::command::Command;
use raftmq_state::metadata::{AUTO_CREATED_VERSION, Kind, is_deleted, last_modified_ms};

/// The interval at which the leader checks whether other broker groups have newer metadata.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a request to another broker group.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of remote metadata versions to remember as merged.
const MERGED_VERSIONS_MAX: usize = 1000;
/// The soft size limit of a page. The last step of a scan may exceed it.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// The time without a leader, or the length of a leader pause, after which a broker group counts as
/// returning from an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(3);
/// The interval at which a node records that it is running and that its group has a leader.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time for which sends and route registration wait for the sync after a failover.
const FAILOVER_SYNC_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum time for which route registration waits for the sync after an outage.
const OUTAGE_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// The time within which every running broker group registers with a name server that has just
/// started. It spans two heartbeat intervals.
const DISCOVERY_TIME: Duration = Duration::from_secs(4);
/// The pause between two sync attempts of a group that returns from an outage.
const RETURN_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of distinct metadata versions that one sync pulls concurrently.
const CONCURRENT_PULLS_MAX: usize = 16;

/// Generates a random ID for a cluster, topic, consumer group or user. The upper bits are a
/// timestamp, so older IDs are smaller.
pub fn new_id() -> u64 {
    const RANDOM_BITS: u32 = 22;
    (clock::now_ms() << RANDOM_BITS) | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS))
}

/// Keeps the metadata in sync while this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let has_name_servers = !node.config.name_servers.is_empty();
        tokio::select! {
            () = stop.cancelled() => (),
            () = Box::pin(sync_periodically(&node)) => (),
            () = Box::pin(sync_when_elected(&node)), if has_name_servers => (),
            () = Box::pin(complete_returns(&node)) => (),
            () = Box::pin(super::known_broker_groups::run(&node)), if has_name_servers => (),
        }
    })
}

async fn sync_periodically(node: &Node) {
    let mut merged = MergedVersions::default();
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        let outcome = match node.leading_term() {
            Some(_) => merged.sync(node).await,
            None => Ok(()),
        };
        let description = outcome.err().map(|error| error.to_string());
        node.raft.problems.update(Problem::MetadataSync, description);
    }
}

/// Syncs whenever this node is a leader that has not synced, and keeps renewing [`Node::is_synced`]
/// while the process runs.
async fn sync_when_elected(node: &Node) {
    let mut leadership = node.leadership.clone();
    let mut had_leader_at: Option<Instant> = None;
    loop {
        let has_leader = *leadership.borrow_and_update() != Leadership::None;
        if let Some(term) = node.leading_term() {
            if !node.is_synced() {
                let is_failover = had_leader_at.is_some_and(|at| at.elapsed() < OUTAGE_THRESHOLD);
                let wait = if is_failover { FAILOVER_SYNC_TIMEOUT } else { OUTAGE_SYNC_TIMEOUT };
                if !is_failover && node.state.read().has_other_groups {
                    node.cluster_view.is_returning.send_replace(true);
                }
                sync_with_timeout(node, term, wait).await;
            }
            node.cluster_view.record_synced(term, OUTAGE_THRESHOLD);
        }
        // A restarted node reports its last known leader before any contact, so also require
        // readiness.
        if has_leader && node.raft.is_ready() {
            had_leader_at = Some(Instant::now());
        }
        tokio::select! {
            Ok(()) = leadership.changed() => (),
            () = sleep_aligned(LIVENESS_INTERVAL) => (),
        }
    }
}

/// Releases the sends that a leader holds after an outage, as soon as its metadata is current.
async fn complete_returns(node: &Node) {
    let is_returning = &node.cluster_view.is_returning;
    loop {
        // This cannot fail, because the sender lives as long as the node.
        let _ = is_returning.subscribe().wait_for(|value| *value).await;
        if node.wait_for_sync().await {
            complete_return(node).await;
        }
        is_returning.send_replace(false);
        node.raft.problems.clear(Problem::SendsHeld);
    }
}

/// Syncs until this leader has the metadata of the other broker groups, knows that none of them is
/// running, or loses its leadership.
async fn complete_return(node: &Node) {
    let started_at = Instant::now();
    let mut alone_since = None;
    while node.leading_term().is_some() {
        let outcome = sync(node).await;
        let is_alone = matches!(outcome, Ok(Discovery::NoOtherGroup));
        alone_since = is_alone.then(|| alone_since.unwrap_or_else(Instant::now));
        let cause = match outcome {
            Ok(Discovery::OtherGroups) => return,
            _ if alone_since.is_some_and(|since| since.elapsed() >= DISCOVERY_TIME) => return,
            Ok(Discovery::NoOtherGroup) => None,
            Ok(Discovery::NoNameServer) => Some("no name server responds; start one".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(cause) = cause.filter(|_| started_at.elapsed() >= OUTAGE_SYNC_TIMEOUT) {
            let text = format!(
                "the leader holds sends after an outage until it knows which topics other broker \
                 groups have deleted: {cause}"
            );
            node.raft.problems.set(Problem::SendsHeld, text);
        }
        tokio::time::sleep(RETURN_RETRY_INTERVAL).await;
    }
}

/// Syncs once. After `wait`, the leader counts as synced even if the sync is still running.
async fn sync_with_timeout(node: &Node, term: u64, wait: Duration) {
    tokio::select! {
        synced = sync(node) => {
            if let Err(error) = synced {
                // The periodic sync reports the error as a problem if it persists.
                tracing::info!(%error, "failed to sync metadata; registering routes anyway");
            }
        }
        () = node.wait_for_leadership_loss(term) => (),
        () = assume_synced_after(node, term, wait) => (),
    }
}

/// Treats this leader as synced once `wait` has elapsed. Never returns.
async fn assume_synced_after(node: &Node, term: u64, wait: Duration) {
    tokio::time::sleep(wait).await;
    let waited_ms = wait.as_millis();
    tracing::info!(waited_ms, "metadata sync is still in progress; registering routes anyway");
    loop {
        node.cluster_view.record_synced(term, OUTAGE_THRESHOLD);
        tokio::time::sleep(LIVENESS_INTERVAL).await;
    }
}

/// The hashes of remote metadata versions that have nothing new for the local version `local`.
#[derive(Default)]
struct MergedVersions {
    local: u64,
    remote: HashSet<u64>,
}

impl MergedVersions {
    async fn sync(&mut self, node: &Node) -> Result<(), ClusterError> {
        let local = node.state.read().catalog.version();
        if self.local != local.hash || self.remote.len() >= MERGED_VERSIONS_MAX {
            *self = Self { local: local.hash, remote: HashSet::new() };
        }
        // List only the broker groups that may have metadata that the local group lacks.
        let request =
            wire::ListClusterRequest { differing_from: Some(local), ..Default::default() };
        let others = node.other_broker_groups(request).await?;
        self.pull_changes(node, local.newest_ms, &others).await
    }

    /// Pulls the changes since `since_ms` from the first of `others` that has an unmerged version
    /// and responds. An unresponsive group does not block the rest.
    async fn pull_changes(
        &mut self,
        node: &Node,
        since_ms: u64,
        others: &[wire::BrokerGroup],
    ) -> Result<(), ClusterError> {
        let mut outcome = Ok(());
        for other in others {
            if other.definitions.is_none_or(|version| self.remote.contains(&version.hash)) {
                continue;
            }
            // An incremental pull is usually enough. Fall back to a full pull if the versions still
            // differ.
            let mut version = pull(node, other, since_ms).await;
            let local = node.state.read().catalog.version();
            if version.as_ref().is_ok_and(|version| version.hash != local.hash) {
                version = pull(node, other, 0).await;
            }
            match version {
                Ok(version) => {
                    self.remote.insert(version.hash);
                    break;
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

/// The name servers' knowledge of other broker groups at the time of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// No name server responded.
    NoNameServer,
    /// The name server knows no other group, possibly because it has just started.
    NoOtherGroup,
    /// The name server knows other groups, which are either running or known to be down.
    OtherGroups,
}

/// Pulls all metadata from the broker groups whose version differs from the local one. If this
/// group is not in a cluster yet, it then joins the cluster of its name servers.
///
/// # Errors
/// Returns an error if some groups differ and none of them responds, or if joining fails.
pub fn sync(node: &Node) -> BoxFuture<'_, Result<Discovery, ClusterError>> {
    Box::pin(async move {
        let Some(listed) = node.query_name_servers().await else {
            return Ok(Discovery::NoNameServer);
        };
        let is_other = |name: &String| *name != node.config.broker_group;
        let has_others = listed.broker_groups.iter().any(|group| is_other(&group.name));
        let knows_others = has_others || listed.unreachable_broker_groups.iter().any(is_other);
        let pulled = pull_all(node, listed.broker_groups).await;
        // A cluster without an ID has no topics yet, so a failed pull does not matter.
        if listed.cluster_id != 0 {
            pulled?;
        }
        join(node, listed.cluster_id, has_others).await?;
        Ok(if knows_others { Discovery::OtherGroups } else { Discovery::NoOtherGroup })
    })
}

/// Records in the log that the cluster has other broker groups. After a failure, the next exchange
/// of metadata tries again.
async fn record_other_groups(node: &Node) {
    if !node.state.read().has_other_groups {
        let join = wire::JoinCluster { has_other_groups: true, ..Default::default() };
        let _ = node.proposer.propose(&Command::JoinCluster(join)).await;
    }
}

/// Adopts the cluster ID `known_id`, or creates the cluster if `known_id` is 0.
///
/// A broker group without topics and consumer groups never creates a cluster, because the cluster
/// may exist with all its groups down. A non-empty group joins only if the cluster `has_others` to
/// pull from; otherwise its settings would overwrite theirs.
async fn join(node: &Node, known_id: u64, has_others: bool) -> Result<(), ClusterError> {
    let (local_id, is_empty) = {
        let state = node.state.read();
        (state.cluster_id, state.topics.is_empty() && state.groups.is_empty())
    };
    if local_id != 0 {
        return Ok(());
    }
    let cluster_id = match known_id {
        0 if !is_empty => node.propose_cluster_id(new_id()).await,
        known_id if is_empty || has_others => known_id,
        _ => 0,
    };
    if cluster_id != 0 {
        let command = Command::JoinCluster(wire::JoinCluster { cluster_id, ..Default::default() });
        node.proposer.propose(&command).await?;
        let cluster_id = format!("{cluster_id:016x}");
        tracing::info!(cluster_id, "broker group joined the cluster");
    }
    Ok(())
}

/// Pulls up to `CONCURRENT_PULLS_MAX` metadata versions that differ from the local one, each from
/// the first broker group with that version that responds. Fails only if all these pulls fail.
async fn pull_all(node: &Node, mut groups: Vec<wire::BrokerGroup>) -> Result<(), ClusterError> {
    // Do not wait for broker groups that this node cannot trust.
    groups.retain(|group| group.name != node.config.broker_group && node.trusts_broker_groups());
    let local = node.state.read().catalog.version();
    let mut by_version: BTreeMap<u64, Vec<wire::BrokerGroup>> = BTreeMap::new();
    for other in groups {
        if let Some(version) = other.definitions.filter(|version| version.hash != local.hash) {
            by_version.entry(version.hash).or_default().push(other);
        }
    }
    let versions = by_version.into_values().take(CONCURRENT_PULLS_MAX);
    let pulls = versions.map(|same_version| pull_any(node, same_version));
    join_all(pulls).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

async fn pull_any(node: &Node, groups: Vec<wire::BrokerGroup>) -> Result<(), ClusterError> {
    let mut failure = Ok(());
    for other in groups {
        match pull(node, &other, 0).await {
            Ok(_) => return Ok(()),
            Err(error) => failure = Err(error),
        }
    }
    failure
}

/// Returns whether broker groups share users. User records contain secret keys, so they are shared
/// only between nodes that authenticate with certificates.
pub fn shares_users(node: &Node) -> bool {
    node.config.authenticates_peers()
}

/// Pulls and merges another broker group's changes since `since_ms`, page by page. Returns the
/// version of the first page, because changes made during the pull may have been missed.
async fn pull(
    node: &Node,
    other: &wire::BrokerGroup,
    since_ms: u64,
) -> Result<wire::DefinitionsVersion, ClusterError> {
    let leader = leader(other)?;
    let mut request = wire::ListMetadataRequest { since_ms, ..Default::default() };
    let mut first_version = None;
    loop {
        let list = ListMetadata(Protobuf(request.clone()));
        let listed = node.call_peer(leader, &list, TIMEOUT).await;
        let Protobuf(mut page) = listed.map_err(|status| request_error(other, status.message()))?;
        record_other_groups(node).await;
        // The cluster's settings override any that a broker group had before it joined.
        let is_joining = node.state.read().cluster_id == 0 && other.cluster_id != 0;
        for version in
            page.definitions.iter_mut().filter_map(|definition| definition.version.as_mut())
        {
            version.overrides = is_joining;
        }
        let version = *first_version.get_or_insert(page.version.unwrap_or_default());
        let last = page.definitions.last().map(|last| (last.kind, last.name.clone()));
        merge_all(node, &page.definitions).await?;
        match last {
            Some((kind, name)) if !page.is_last => {
                request.after_kind = kind;
                request.after_name = name;
            }
            _ => return Ok(version),
        }
    }
}

/// Pushes the current state of a topic, consumer group or user to all broker groups that sync from
/// the local group. Returns the names of the groups that did not respond.
pub fn broadcast<'a>(node: &'a Node, kind: Kind, name: &'a str) -> BoxFuture<'a, Vec<String>> {
    Box::pin(async move {
        let definition = {
            let state = node.state.read();
            let is_shared =
                state.is_shared(kind, name) && (kind != Kind::User || shares_users(node));
            if !is_shared {
                return Vec::new();
            }
            state.export_metadata(kind, name)
        };
        let others = node.metadata_sync_targets().await.unwrap_or_default();
        let remembered = node.with_remembered(Default::default()).into_iter();
        let mut missing: Vec<_> = remembered.map(|other| other.route.name).collect();
        missing.retain(|name| others.iter().all(|other| other.name != *name));
        let pushes = others.into_iter().map(async |other| {
            let result = push(node, &other, definition.clone()).await;
            result.err().map(|error| {
                // The response names the broker group, which pulls the change when it is back.
                tracing::debug!(%error, "failed to push a metadata change to another broker group");
                other.name
            })
        });
        missing.extend(join_all(pushes).await.into_iter().flatten());
        missing.retain(|name| !node.has_forgotten(name));
        missing
    })
}

/// Pushes one topic, consumer group or user to another broker group.
///
/// # Errors
/// Returns an error if the group has no leader, fails to merge the item, or does not respond.
pub fn push<'a>(
    node: &'a Node,
    other: &'a wire::BrokerGroup,
    definition: wire::MetadataEntry,
) -> BoxFuture<'a, Result<(), ClusterError>> {
    Box::pin(async move {
        let result =
            node.call_peer(leader(other)?, &MergeMetadata(Protobuf(definition)), TIMEOUT).await;
        result.map_err(|status| request_error(other, status.message()))?;
        record_other_groups(node).await;
        Ok(())
    })
}

fn leader(other: &wire::BrokerGroup) -> Result<Destination<'_>, ClusterError> {
    if other.leader_peer_address.is_empty() {
        return Err(ClusterError::Leaderless(other.name.clone()));
    }
    Ok(Destination::leader_of(other))
}

fn request_error(other: &wire::BrokerGroup, reason: &str) -> ClusterError {
    ClusterError::Request {
        name: other.name.clone(),
        address: other.leader_peer_address.clone(),
        reason: reason.to_owned(),
    }
}

/// Merges the items that are newer than the local ones. Must run on the leader. Items of the same
/// kind are merged concurrently.
async fn merge_all(node: &Node, definitions: &[wire::MetadataEntry]) -> Result<(), ProposeError> {
    for same_kind in definitions.chunk_by(|left, right| left.kind == right.kind) {
        let results =
            join_all(same_kind.iter().map(|definition| merge_one(node, definition))).await;
        results.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Deletes the local record of a topic that moved to another broker group and was deleted there.
/// Otherwise the record could never be deleted, and would block the name.
async fn delete_moved(node: &Node, remote: &wire::MetadataEntry) -> Result<(), ProposeError> {
    let name = remote.name.clone();
    let has_moved = node.state.read().topic(&name).is_some_and(|topic| !topic.is_local());
    // An item without a version means that the topic is moving back to this group.
    if has_moved && remote.kind() == Kind::Topic && remote.version.is_some() {
        node.proposer.propose(&Command::DeleteTopic(wire::DeleteTopic { name })).await?;
    }
    Ok(())
}

async fn merge_one(node: &Node, definition: &wire::MetadataEntry) -> Result<(), ProposeError> {
    let kind = definition.kind();
    let name = definition.name.clone();
    if kind == Kind::User && !shares_users(node) {
        return Ok(());
    }
    let Some(remote) = &definition.version else { return adopt_topic(node, definition).await };
    let local = node.state.read().catalog.get(kind, &name);
    let is_outdated = is_deleted(&local, remote.id, remote.created_ms);
    if definition.topic.is_some() && !is_outdated {
        // The remote topic is shared by all groups and has not been deleted. So a moved topic with
        // this name was deleted, and this group missed the deletion while it was down.
        delete_moved(node, definition).await?;
    }
    for deletion in &remote.deletions {
        if !is_deleted(&local, deletion.id, deletion.deleted_ms) {
            audit_user_change(kind, &name, "delete");
            node.proposer.propose(&delete_command(kind, &name, deletion)).await?;
        }
    }
    if is_outdated {
        return Ok(());
    }
    let version = wire::MetadataVersion { deleted_ms: 0, deletions: Vec::new(), ..remote.clone() };
    if let Some(topic) = &definition.topic {
        restore(node, topic, &version).await?;
    }
    let (exists, local) = {
        let state = node.state.read();
        (state.contains(kind, &name), state.catalog.get(kind, &name))
    };
    if exists && version.id == local.id && version.changed_ms <= local.changed_ms {
        // A previous leader may have created the topic and failed before it initialized the
        // offsets.
        if kind == Kind::Topic && is_unused(node, &name) {
            init_consumer_offsets(node, definition).await?;
        }
        return Ok(());
    }
    let Some(put) = upsert_command(node, definition, exists) else { return Ok(()) };
    let put = Command::Versioned(Box::new(put), version);
    audit_user_change(kind, &name, if exists { "update" } else { "create" });
    let queue_count = definition.topic.as_ref().map_or(0, |topic| topic.queue_count);
    // One command adds a limited number of queues. A rejection means that a newer change won.
    while let CommandReply::Topic(topic) = node.proposer.propose(&put).await?
        && topic.queue_count < queue_count
    {}
    if exists { Ok(()) } else { init_consumer_offsets(node, definition).await }
}

/// Writes a change to a user that came from another broker group to the audit log. The line precedes
/// the proposal, whose outcome may stay unknown.
fn audit_user_change(kind: Kind, name: &str, change: &str) {
    if kind == Kind::User {
        tracing::info!(target: "audit", name, change, "synchronizing a user from another broker group");
    }
}

/// Mirrors another broker group's restore of a topic, if the topic exists locally as a deleted
/// topic or under its previous name.
async fn restore(
    node: &Node,
    remote: &wire::TopicRecord,
    version: &wire::MetadataVersion,
) -> Result<(), ProposeError> {
    let id = version.id;
    let created_ms = version.created_ms;
    let exists = node.state.read().topic(&remote.name).is_some();
    if exists || id == 0 {
        return Ok(());
    }
    if remote.was_renamed {
        let earlier = node
            .state
            .filter_map_topics(|topic| (topic.record.uid == id).then(|| topic.record.clone()));
        let deletion = wire::Deletion { id, deleted_ms: created_ms.saturating_sub(1).max(1) };
        for topic in earlier {
            node.proposer.propose(&delete_command(Kind::Topic, &topic.name, &deletion)).await?;
        }
    }
    let deleted = node.state.read().last_deleted(|topic| topic.uid == id);
    if let Some(deleted) = deleted {
        let undelete = wire::UndeleteTopic { topic_id: deleted.id, name: remote.name.clone() };
        // Mark the restored settings as older than the remote ones, which the caller applies next.
        let version = wire::MetadataVersion { id, created_ms, ..AUTO_CREATED_VERSION };
        let undelete = Box::new(Command::UndeleteTopic(undelete));
        node.proposer.propose(&Command::Versioned(undelete, version)).await?;
    }
    Ok(())
}

/// Builds the command that replays another broker group's deletion.
fn delete_command(kind: Kind, name: &str, deletion: &wire::Deletion) -> Command {
    let name = name.to_owned();
    let delete = match kind {
        Kind::User => Command::DeleteUser(wire::DeleteUser { name }),
        Kind::ConsumerGroup => Command::DeleteGroup(wire::DeleteGroup { name }),
        Kind::Topic => Command::DeleteTopic(wire::DeleteTopic { name }),
    };
    let wire::Deletion { id, deleted_ms } = *deletion;
    let version = wire::MetadataVersion { id, deleted_ms, ..Default::default() };
    Command::Versioned(Box::new(delete), version)
}

/// Returns whether the topic has never stored a message in this broker group.
fn is_unused(node: &Node, topic: &str) -> bool {
    let state = node.state.read();
    state
        .topic(topic)
        .is_some_and(|topic| topic.queues.iter().all(|queue| queue.max == QueueOffset(0)))
}

/// Builds the command that creates the item, or updates its mutable settings if it exists. Returns
/// `None` if the item is deleted.
fn upsert_command(node: &Node, definition: &wire::MetadataEntry, exists: bool) -> Option<Command> {
    let wire::MetadataEntry { user, consumer_group, topic, .. } = definition;
    if let Some(user) = user {
        let local = node.state.read().acl.user(&user.name).map_or(0, |local| local.revision);
        let put = wire::PutUser { user: Some(user.clone()), replaces: local };
        return Some(Command::PutUser(put));
    }
    if let Some(group) = consumer_group {
        let name = group.name.clone();
        let mut settings = group.settings().clone();
        return Some(if exists {
            // An absent backoff would keep the local one, but an empty one selects the default.
            settings.backoff.get_or_insert_default();
            Command::UpdateGroup(wire::UpdateGroup { name, settings: Some(settings) })
        } else {
            Command::CreateGroup(wire::CreateGroup { name, settings: Some(settings) })
        });
    }
    let topic = topic.as_ref()?;
    Some(if exists {
        Command::UpdateTopic(wire::UpdateTopic {
            name: topic.name.clone(),
            // A count below the current one is ignored.
            queue_count: Some(topic.queue_count),
            settings: topic.settings.clone(),
        })
    } else {
        create_topic(topic)
    })
}

fn create_topic(topic: &wire::TopicRecord) -> Command {
    Command::CreateTopic(wire::CreateTopic {
        name: topic.name.clone(),
        queue_count: topic.queue_count,
        settings: topic.settings.clone(),
    })
}

/// Takes over an ordered topic, so that this broker group stores its messages.
async fn adopt_topic(node: &Node, definition: &wire::MetadataEntry) -> Result<(), ProposeError> {
    let Some(topic) = &definition.topic else { return Ok(()) };
    let before = node.state.read().topic(&topic.name).map(|topic| (topic.id(), topic.moved_to));
    if before.is_none() {
        let version = wire::MetadataVersion { id: topic.uid, ..Default::default() };
        node.proposer.propose(&Command::Versioned(Box::new(create_topic(topic)), version)).await?;
    } else if let Some((topic_id, 1..)) = before {
        // The topic is moving back. Its queue count and settings may have changed since it left.
        let queue_count = topic.queue_count;
        let split =
            Command::SplitQueues(wire::SplitQueues { topic_id: topic_id.get(), queue_count });
        for command in std::iter::once(split).chain(upsert_command(node, definition, true)) {
            // One command adds a limited number of queues.
            while let CommandReply::Topic(changed) = node.proposer.propose(&command).await?
                && changed.queue_count < queue_count
            {}
        }
    }
    init_consumer_offsets(node, definition).await?;
    let (draining, local) = {
        let state = node.state.read();
        (state.is_draining, state.topic(&topic.name).map(|topic| (topic.id(), topic.moved_to)))
    };
    if let Some((topic_id, 1..)) = local {
        let back = wire::Drain { draining, topic_id: topic_id.get(), to_broker_group_id: 0 };
        node.proposer.propose(&Command::Drain(back)).await?;
    }
    Ok(())
}

/// Initializes the offsets of the consumer groups that read the topic in another broker group, so
/// that they receive every message stored here. This includes groups that start at the last
/// message, because that position applied when they first started.
async fn init_consumer_offsets(
    node: &Node,
    definition: &wire::MetadataEntry,
) -> Result<(), ProposeError> {
    let commands = {
        let state = node.state.read();
        let topic = state.topic(&definition.name).filter(|topic| !topic.is_lite());
        let Some(topic) = topic else { return Ok(()) };
        let topic_id = topic.id();
        let cursors =
            topic.queues.iter().zip(QueueId::all()).map(|(queue, queue_id)| wire::QueueOffset {
                queue_id: queue_id.get(),
                // A topic that moves back still has old messages, which were already consumed.
                offset: if topic.moved_to == 0 { 0 } else { queue.max.get() },
            });
        let queues = cursors.collect::<Vec<_>>();
        let consumers = definition.consumers.iter().filter_map(|name| state.group(name));
        let ids = consumers.map(|group| GroupTopic::new(group.id(), topic_id));
        let new = ids.filter(|ids| state.consumer_states.get(ids).is_none());
        let set_offsets = |ids: GroupTopic| wire::SetOffsets {
            group_id: ids.group.get(),
            topic_id: topic_id.get(),
            queues: queues.clone(),
            is_reset: false,
            reset_index: None,
        };
        new.map(set_offsets).map(Command::SetOffsets).collect::<Vec<_>>()
    };
    for command in &commands {
        node.proposer.propose(command).await?;
    }
    Ok(())
}

/// Lists one page of the metadata of the receiving broker group.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListMetadata(pub(super) Protobuf<wire::ListMetadataRequest>);

#[tonic::async_trait]
impl BrokerRequest for ListMetadata {
    const NAME: &'static str = "list-metadata";
    type Response = Protobuf<wire::ListMetadataResponse>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<Self::Response, HandleError> {
        record_other_groups(node).await;
        // The scan may be long, so keep it off the async worker threads.
        let Protobuf(request) = self.0.clone();
        let page = node.spawn_blocking(move |node| list_page(node, &request)).await;
        let stopping = || RequestError::Unavailable("this node is shutting down".to_owned());
        Ok(Protobuf(page.ok_or_else(stopping)?))
    }
}

/// Merges an item into the receiving broker group, which adopts it if it is newer than its own.
#[derive(Serialize, Deserialize)]
pub(crate) struct MergeMetadata(Protobuf<wire::MetadataEntry>);

#[tonic::async_trait]
impl BrokerRequest for MergeMetadata {
    const NAME: &'static str = "merge-metadata";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<Self::Response, HandleError> {
        let Protobuf(definition) = &self.0;
        record_other_groups(node).await;
        delete_moved(node, definition).await?;
        Ok(merge_one(node, definition).await?)
    }
}

fn list_page(node: &Node, request: &wire::ListMetadataRequest) -> wire::ListMetadataResponse {
    let mut definitions = Vec::new();
    let mut bytes = 0;
    let mut last = (request.after_kind(), request.after_name.clone());
    let version = Some(node.state.read().catalog.version());
    loop {
        let state = node.state.read();
        let from = last.clone();
        let is_last = state.step(state.catalog.after(&from), |(key, version)| {
            let is_shared = key.0 != Kind::User || shares_users(node);
            if is_shared && last_modified_ms(version) >= request.since_ms {
                let definition = state.export_metadata(key.0, &key.1);
                bytes += definition.encoded_len();
                definitions.push(definition);
            }
            last = key.clone();
        });
        if is_last || bytes >= PAGE_BYTES_MAX {
            return wire::ListMetadataResponse { definitions, is_last, version };
        }
    }
}

#[cfg(not(feature = "simulation"))]
#[cfg(test)]
mod tests {
    use raftmq_env::net::Listener;
    use raftmq_raft_store::RaftGroup;

    use super::*;
    use crate::node::test_util::single_node_fixture;
    use crate::service::{RequestRegistry, peer_routes};
    use raftmq_state::State;

    /// Replaces [`ListMetadata`] in a broker group whose metadata changes between its first and last page.
    #[derive(Serialize, Deserialize)]
    struct ListChanging(Protobuf<wire::ListMetadataRequest>);

    #[tonic::async_trait]
    impl BrokerRequest for ListChanging {
        const NAME: &'static str = ListMetadata::NAME;
        type Response = Protobuf<wire::ListMetadataResponse>;

        fn resources(&self) -> Resources<'_> {
            Resources::default()
        }

        async fn handle(
            &self,
            _: &Node,
            _: &RequestContext,
        ) -> Result<Self::Response, HandleError> {
            let is_last = !self.0.0.after_name.is_empty();
            let hash: u64 = if is_last { 2 } else { 1 };
            let definition = wire::MetadataEntry { name: hash.to_string(), ..Default::default() };
            Ok(Protobuf(wire::ListMetadataResponse {
                definitions: vec![definition],
                is_last,
                version: Some(wire::DefinitionsVersion { hash, ..Default::default() }),
            }))
        }
    }

    /// Serves [`ListChanging`] on the peer port of `node`, and returns its broker group record.
    fn start_changing_group(node: &Node, raft: &RaftGroup) -> wire::BrokerGroup {
        let listener = Listener::bind("127.0.0.1:0").expect("a free port");
        let leader_peer_address = listener.local_addr().expect("an address").to_string();
        let mut requests = RequestRegistry::empty();
        requests.register::<ListChanging>();
        raft.serve_peers(listener, 100, peer_routes(node, requests)).unwrap();
        let definitions = Some(wire::DefinitionsVersion { hash: 1, ..Default::default() });
        let broker_group_id = node.raft.broker_group_id();
        wire::BrokerGroup {
            leader_peer_address,
            broker_group_id,
            definitions,
            ..Default::default()
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pull_returns_the_version_of_the_first_page() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        assert_eq!(pull(&node, &start_changing_group(&node, &raft), 0).await.unwrap().hash, 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unreachable_group_does_not_block_other_groups() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let definitions = Some(wire::DefinitionsVersion { hash: 7, ..Default::default() });
        let leader_peer_address = "127.0.0.1:1".to_owned();
        let unreachable =
            wire::BrokerGroup { leader_peer_address, definitions, ..Default::default() };
        let mut merged = MergedVersions::default();
        let outcome =
            merged.pull_changes(&node, 0, &[unreachable, start_changing_group(&node, &raft)]).await;
        assert!(outcome.is_err(), "the failure must be reported");
        assert_eq!(merged.remote, HashSet::from([1]));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn topic_deleted_after_a_move_can_be_recreated() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let message_types = vec![wire::MessageType::Fifo.into()];
        let topic = wire::TopicRecord {
            name: "t".to_owned(),
            settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
            ..Default::default()
        };
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        for command in [create_topic(&topic), Command::Drain(moved)] {
            node.proposer.propose(&command).await.unwrap();
        }
        assert!(!node.state.read().topic("t").unwrap().is_local());
        // The other group pushes this item after it deletes the topic.
        let deleted = State::default().export_metadata(Kind::Topic, "t");
        MergeMetadata(Protobuf(deleted))
            .handle(&node, &RequestContext::for_test(&node))
            .await
            .unwrap();
        let created = node.proposer.propose(&create_topic(&topic)).await.unwrap();
        assert!(matches!(created, CommandReply::Topic(_)), "{created:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn shared_topic_replaces_a_moved_topic() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        let message_types = vec![wire::MessageType::Fifo.into()];
        let ordered = wire::TopicRecord {
            settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
            ..topic.clone()
        };
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        let delete = Command::DeleteTopic(wire::DeleteTopic { name: topic.name.clone() });
        let deleted = wire::MetadataVersion { deleted_ms: 5, ..Default::default() };
        let deleted = Command::Versioned(Box::new(delete), deleted);
        for command in [deleted, create_topic(&ordered), Command::Drain(moved)] {
            node.proposer.propose(&command).await.unwrap();
        }
        for (created_ms, is_newer) in [(1, false), (9, true)] {
            let listed = wire::MetadataEntry {
                kind: Kind::Topic.into(),
                name: topic.name.clone(),
                version: Some(wire::MetadataVersion {
                    created_ms,
                    changed_ms: created_ms,
                    ..AUTO_CREATED_VERSION
                }),
                topic: Some(topic.clone()),
                ..Default::default()
            };
            merge_one(&node, &listed).await.unwrap();
            assert_eq!(node.state.read().topic("t").unwrap().is_local(), is_newer);
        }
        raft.shutdown().await;
    }

    /// Otherwise a consumer group that starts at the last message misses messages stored before its
    /// first receive.
    #[tokio::test(flavor = "multi_thread")]
    async fn offsets_are_initialized_if_previous_leader_only_created_the_topic() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let version = Some(wire::MetadataVersion { created_ms: 1, ..AUTO_CREATED_VERSION });
        let group = wire::GroupRecord { name: "g".to_owned(), ..Default::default() };
        let group = wire::MetadataEntry {
            kind: Kind::ConsumerGroup.into(),
            name: group.name.clone(),
            version: version.clone(),
            consumer_group: Some(group),
            ..Default::default()
        };
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        let created = wire::MetadataEntry {
            kind: Kind::Topic.into(),
            name: topic.name.clone(),
            version,
            topic: Some(topic),
            ..Default::default()
        };
        let consumed = wire::MetadataEntry { consumers: vec!["g".to_owned()], ..created.clone() };
        for definition in [group, created, consumed] {
            merge_one(&node, &definition).await.unwrap();
        }
        let topic_id = node.topic_id("t").unwrap();
        assert_eq!(node.state.read().consumers(topic_id), ["g"]);
        raft.shutdown().await;
    }

    /// Merges all metadata of `from` into `to`.
    async fn copy(from: &Node, to: &Node) {
        let listed = list_page(from, &wire::ListMetadataRequest::default());
        merge_all(to, &listed.definitions).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn groups_that_create_the_same_name_agree_on_one_id_and_delete_it_together() {
        let (one, one_raft, _directory) = single_node_fixture().await;
        let (other, other_raft, _other_directory) = single_node_fixture().await;
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        for (node, id) in [(&one, 7), (&other, 9)] {
            node.wait_for_leadership().await;
            let version = wire::MetadataVersion { id, ..Default::default() };
            let create = Command::Versioned(Box::new(create_topic(&topic)), version);
            node.proposer.propose(&create).await.unwrap();
        }
        let version = |node: &Node| node.state.read().catalog.version().hash;
        copy(&one, &other).await;
        copy(&other, &one).await;
        assert_eq!(version(&one), version(&other));
        assert_eq!(other.state.read().topic("t").unwrap().record.uid, 7);

        let command = Command::DeleteTopic(wire::DeleteTopic { name: topic.name });
        other.proposer.propose(&command).await.unwrap();
        copy(&one, &other).await;
        copy(&other, &one).await;
        assert!(one.topic_id("t").is_err() && other.topic_id("t").is_err());
        assert_eq!(version(&one), version(&other));
        one_raft.shutdown().await;
        other_raft.shutdown().await;
    }
}
