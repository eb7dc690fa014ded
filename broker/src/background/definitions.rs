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
//! [`FAILOVER_WAIT`] or [`RETURN_WAIT`], and ends early if the requests fail.
//!
//! `state::apply::definitions` resolves conflicts, and `state::definitions` tracks the versions.

use std::collections::BTreeMap;
use std::collections::HashSet;
use std::time::Duration;

use futures::future::join_all;
use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::definitions_client::DefinitionsClient;
use raftmq_proto::raftmq::definitions_server::Definitions;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::ProposeError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::Response;
use tonic::Status;

use crate::log::clock;
use crate::node::Node;
use crate::node::peers::ToBrokerGroup;
use crate::node::peers::in_time;
use crate::state::CommandReply;
use crate::state::command::Command;
use crate::state::definitions::DEFAULTS;
use crate::state::definitions::Kind;
use crate::state::definitions::is_deleted;
use crate::state::definitions::newest_ms;

/// The interval at which the leader checks whether other broker groups have newer metadata.
const INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a request to another broker group.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of remote metadata versions to remember as merged.
const COMPARED_MAX: usize = 1000;
/// The soft size limit of a page. The last step of a scan may exceed it.
const PAGE_BYTES_MAX: usize = 1 << 20;
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// The time without a leader, or the length of a leader pause, after which a broker group counts as
/// returning from an outage.
const ABSENCE: Duration = Duration::from_secs(3);
/// The interval at which a node records that it is running and that its group has a leader.
const PRESENCE_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum time for which sends and route registration wait for the sync after a failover.
const FAILOVER_WAIT: Duration = Duration::from_millis(100);
/// The maximum time for which sends and route registration wait for the sync after an outage.
const RETURN_WAIT: Duration = Duration::from_secs(3);
/// The maximum number of distinct metadata versions that one sync pulls concurrently.
const PULLED_MAX: usize = 16;

/// Generates a random ID for a cluster, topic, consumer group or user. The upper bits are a
/// timestamp, so older IDs are smaller.
pub(crate) fn new_id() -> u64 {
    const RANDOM_BITS: u32 = 22;
    (clock::now_ms() << RANDOM_BITS) | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS))
}

/// Keeps the metadata in sync while this node is the leader, until `stop` is cancelled.
pub(crate) async fn run(node: Node, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => (),
        () = Box::pin(compare_at_intervals(&node)) => (),
        () = Box::pin(sync_when_elected(&node)), if !node.config.name_servers.is_empty() => (),
    }
}

async fn compare_at_intervals(node: &Node) {
    let mut compared = Compared::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let outcome = match node.leading_term() {
            Some(_) => compared.compare(node).await,
            None => Ok(()),
        };
        node.raft.note_trouble("definitions", outcome.err().unwrap_or_default());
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
                let is_failover = had_leader_at.is_some_and(|at| at.elapsed() < ABSENCE);
                let wait = if is_failover { FAILOVER_WAIT } else { RETURN_WAIT };
                sync_within(node, term, wait).await;
            }
            node.neighbours.note_synced(term, ABSENCE);
        }
        // A restarted node reports its last known leader before any contact, so also require
        // readiness.
        if has_leader && node.raft.status().not_ready.is_empty() {
            had_leader_at = Some(Instant::now());
        }
        tokio::select! {
            Ok(()) = leadership.changed() => (),
            () = tokio::time::sleep(PRESENCE_INTERVAL) => (),
        }
    }
}

/// Syncs once. After `wait`, sends and route registration proceed even if the sync is still
/// running.
async fn sync_within(node: &Node, term: u64, wait: Duration) {
    tokio::select! {
        synced = sync(node) => {
            if let Err(error) = synced {
                tracing::warn!(%error, "failed to sync metadata; accepting sends anyway");
            }
        }
        () = node.until_not_leading(term) => (),
        () = admit_after(node, term, wait) => (),
    }
}

/// Treats this leader as synced once `wait` has elapsed. Never returns.
async fn admit_after(node: &Node, term: u64, wait: Duration) {
    tokio::time::sleep(wait).await;
    tracing::info!(?wait, "metadata sync is still in progress; accepting sends anyway");
    loop {
        node.neighbours.note_synced(term, ABSENCE);
        tokio::time::sleep(PRESENCE_INTERVAL).await;
    }
}

/// The hashes of remote metadata versions that have nothing new for the local version `own`.
#[derive(Default)]
struct Compared {
    own: u64,
    others: HashSet<u64>,
}

impl Compared {
    async fn compare(&mut self, node: &Node) -> Result<(), String> {
        let own = node.state.read().definitions.version();
        if self.own != own.hash || self.others.len() >= COMPARED_MAX {
            *self = Self { own: own.hash, others: HashSet::new() };
        }
        let others = unlike(node).await?;
        self.follow(node, own.newest_ms, &others).await
    }

    /// Pulls the changes since `since_ms` from the first of `others` that has an unmerged version
    /// and responds. An unresponsive group does not block the rest.
    async fn follow(
        &mut self,
        node: &Node,
        since_ms: u64,
        others: &[wire::BrokerGroup],
    ) -> Result<(), String> {
        let mut outcome = Ok(());
        for other in others {
            if other.definitions.is_none_or(|it| self.others.contains(&it.hash)) {
                continue;
            }
            // An incremental pull is usually enough. Fall back to a full pull if the versions still
            // differ.
            let mut version = pull(node, other, since_ms).await;
            let own = node.state.read().definitions.version();
            if version.as_ref().is_ok_and(|version| version.hash != own.hash) {
                version = pull(node, other, 0).await;
            }
            match version {
                Ok(version) => {
                    self.others.insert(version.hash);
                    break;
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }
}

/// Pulls all metadata from the broker groups whose version differs from the local one. If this
/// group is not in a cluster yet, it then joins the cluster of its name servers.
///
/// # Errors
/// Returns an error if some groups differ and none of them responds, or if joining fails.
pub(crate) async fn sync(node: &Node) -> Result<(), String> {
    let Some(listed) = node.survey().await else { return Ok(()) };
    let has_others = listed.groups.iter().any(|it| it.name != node.config.broker_group);
    let pulled = pull_all(node, listed.groups).await;
    // A cluster without an ID has no topics yet, so a failed pull does not matter.
    if listed.cluster_id != 0 {
        pulled?;
    }
    join(node, listed.cluster_id, has_others).await
}

/// Adopts the cluster ID `known_id`, or creates the cluster if `known_id` is 0.
///
/// A broker group without topics and consumer groups never creates a cluster, because the cluster
/// may exist with all its groups down. A non-empty group joins only if the cluster `has_others` to
/// pull from; otherwise its settings would overwrite theirs.
async fn join(node: &Node, known_id: u64, has_others: bool) -> Result<(), String> {
    let (own_id, is_empty) = {
        let state = node.state.read();
        (state.cluster_id, state.topics.is_empty() && state.groups.is_empty())
    };
    if own_id != 0 {
        return Ok(());
    }
    let cluster_id = match known_id {
        0 if !is_empty => node.propose_cluster_id(new_id()).await,
        known_id if is_empty || has_others => known_id,
        _ => 0,
    };
    if cluster_id != 0 {
        let command = Command::JoinCluster(wire::JoinCluster { cluster_id });
        node.proposer.propose(&command).await.map_err(|error| error.to_string())?;
        let cluster_id = format!("{cluster_id:016x}");
        tracing::info!(cluster_id, "broker group joined the cluster");
    }
    Ok(())
}

/// Pulls each metadata version that differs from the local one, from the first broker group with
/// that version that responds. Succeeds if any pull succeeds.
async fn pull_all(node: &Node, mut groups: Vec<wire::BrokerGroup>) -> Result<(), String> {
    // Do not wait for broker groups that this node cannot trust.
    groups.retain(|it| it.name != node.config.broker_group && node.trusts_broker_groups());
    let own = node.state.read().definitions.version();
    let mut by_version: BTreeMap<u64, Vec<wire::BrokerGroup>> = BTreeMap::new();
    for other in groups {
        if let Some(version) = other.definitions.filter(|it| it.hash != own.hash) {
            by_version.entry(version.hash).or_default().push(other);
        }
    }
    let mut pulls = Vec::new();
    for alike in by_version.into_values().take(PULLED_MAX) {
        pulls.push(pull_any(node, alike));
    }
    join_all(pulls).await.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

async fn pull_any(node: &Node, alike: Vec<wire::BrokerGroup>) -> Result<(), String> {
    let mut failure = Ok(());
    for other in alike {
        match pull(node, &other, 0).await {
            Ok(_) => return Ok(()),
            Err(error) => failure = Err(error),
        }
    }
    failure
}

/// Returns the broker groups that may have metadata that the local group lacks.
async fn unlike(node: &Node) -> Result<Vec<wire::BrokerGroup>, String> {
    let own = node.state.read().definitions.version();
    node.other_broker_groups(wire::ListClusterRequest { unlike: Some(own), ..Default::default() })
        .await
}

/// Returns whether broker groups share users. User records contain secret keys, so they are shared
/// only between nodes that authenticate with certificates.
fn shares_users(node: &Node) -> bool {
    node.config.knows_nodes()
}

/// Pulls and merges another broker group's changes since `since_ms`, page by page. Returns the
/// version of the first page, because changes made during the pull may have been missed.
async fn pull(
    node: &Node,
    other: &wire::BrokerGroup,
    since_ms: u64,
) -> Result<wire::DefinitionsVersion, String> {
    let mut leader = connect(node, other)?;
    let mut asked = wire::ListDefinitionsRequest { since_ms, ..Default::default() };
    let mut first_version = None;
    loop {
        let listed = leader.list(in_time(TIMEOUT, asked.clone())).await;
        let mut page = listed.map_err(|status| untold(other, status.message()))?.into_inner();
        // The cluster's settings override any that a broker group had before it joined.
        let is_joining = node.state.read().cluster_id == 0 && other.cluster_id != 0;
        for times in page.definitions.iter_mut().filter_map(|it| it.times.as_mut()) {
            times.overrides = is_joining;
        }
        let version = *first_version.get_or_insert(page.version.unwrap_or_default());
        let last = page.definitions.last().map(|last| (last.kind, last.name.clone()));
        take(node, &page.definitions).await.map_err(|error| error.to_string())?;
        match last {
            Some((kind, name)) if !page.is_last => {
                (asked.after_kind, asked.after_name) = (kind, name);
            }
            _ => return Ok(version),
        }
    }
}

/// Pushes the current state of a topic, consumer group or user to all broker groups that sync from
/// the local group. Returns the names of the groups that did not respond.
pub(crate) async fn spread(node: &Node, kind: Kind, name: &str) -> Vec<String> {
    let definition = {
        let state = node.state.read();
        let is_shared = state.is_shared(kind, name) && (kind != Kind::User || shares_users(node));
        if !is_shared {
            return Vec::new();
        }
        state.definition(kind, name)
    };
    let others = node.following_broker_groups().await.unwrap_or_default();
    let told = others.into_iter().map(async |other| {
        let told = tell(node, &other, definition.clone()).await;
        told.err().map(|error| {
            tracing::warn!(%error, "failed to push a metadata change to another broker group");
            other.name
        })
    });
    join_all(told).await.into_iter().flatten().collect()
}

/// Pushes one topic, consumer group or user to another broker group.
///
/// # Errors
/// Returns an error if the group has no leader, fails to merge the item, or does not respond.
pub(crate) async fn tell(
    node: &Node,
    other: &wire::BrokerGroup,
    definition: wire::Definition,
) -> Result<(), String> {
    let request = wire::TakeDefinitionsRequest { definitions: vec![definition] };
    let taken = connect(node, other)?.take(in_time(TIMEOUT, request)).await;
    taken.map(drop).map_err(|status| untold(other, status.message()))
}

fn connect(
    node: &Node,
    other: &wire::BrokerGroup,
) -> Result<DefinitionsClient<ToBrokerGroup>, String> {
    let no_leader = || format!("broker group {} has no leader; start its nodes", other.name);
    let leader = node.to_leader(other).ok_or_else(no_leader)?;
    Ok(DefinitionsClient::new(leader).max_decoding_message_size(ANSWER_BYTES_MAX))
}

fn untold(other: &wire::BrokerGroup, why: &str) -> String {
    let wire::BrokerGroup { name, leader_peer_address, .. } = other;
    format!("request to broker group {name} (leader at {leader_peer_address}) failed: {why}")
}

/// Merges the items that are newer than the local ones. Must run on the leader. Items of the same
/// kind are merged concurrently.
async fn take(node: &Node, definitions: &[wire::Definition]) -> Result<(), ProposeError> {
    for same_kind in definitions.chunk_by(|one, other| one.kind == other.kind) {
        let taken = join_all(same_kind.iter().map(|definition| take_one(node, definition))).await;
        taken.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Deletes the local record of a topic that moved to another broker group and was deleted there.
/// Otherwise the record could never be deleted, and would block the name.
async fn delete_moved(node: &Node, told: &wire::Definition) -> Result<(), ProposeError> {
    let name = told.name.clone();
    let has_moved = node.state.read().topic(&name).is_some_and(|topic| !topic.is_here());
    // An item without a version means that the topic is moving back to this group.
    if has_moved && told.kind() == Kind::Topic && told.times.is_some() {
        node.proposer.propose(&Command::DeleteTopic(wire::DeleteTopic { name })).await?;
    }
    Ok(())
}

async fn take_one(node: &Node, definition: &wire::Definition) -> Result<(), ProposeError> {
    let (kind, name) = (definition.kind(), definition.name.clone());
    if kind == Kind::User && !shares_users(node) {
        return Ok(());
    }
    let Some(told) = &definition.times else { return host(node, definition).await };
    let known = node.state.read().definitions.times(kind, &name);
    let is_outdated = is_deleted(&known, told.id, told.created_ms);
    if definition.topic.is_some() && !is_outdated {
        // The remote topic is shared by all groups and has not been deleted. So a moved topic with
        // this name was deleted, and this group missed the deletion while it was down.
        delete_moved(node, definition).await?;
    }
    for deletion in &told.deletions {
        if !is_deleted(&known, deletion.id, deletion.deleted_ms) {
            node.proposer.propose(&delete(kind, &name, deletion)).await?;
        }
    }
    if is_outdated {
        return Ok(());
    }
    let times = wire::Times { deleted_ms: 0, deletions: Vec::new(), ..told.clone() };
    if let Some(topic) = &definition.topic {
        restore(node, topic, &times).await?;
    }
    let (is_here, known) = {
        let state = node.state.read();
        (state.has(kind, &name), state.definitions.times(kind, &name))
    };
    if is_here && times.id == known.id && times.changed_ms <= known.changed_ms {
        // A previous leader may have created the topic and failed before it initialized the
        // offsets.
        return match kind == Kind::Topic && is_unused(node, &name) {
            true => begin(node, definition).await,
            false => Ok(()),
        };
    }
    let Some(put) = put(node, definition, is_here) else { return Ok(()) };
    let put = Command::At(Box::new(put), times);
    let queue_count = definition.topic.as_ref().map_or(0, |topic| topic.queue_count);
    // One command adds a limited number of queues. A rejection means that a newer change won.
    while let CommandReply::Topic(topic) = node.proposer.propose(&put).await?
        && topic.queue_count < queue_count
    {}
    match is_here {
        true => Ok(()),
        false => begin(node, definition).await,
    }
}

/// Mirrors another broker group's restore of a topic, if the topic exists locally as a deleted
/// topic or under its previous name.
async fn restore(
    node: &Node,
    told: &wire::TopicRecord,
    times: &wire::Times,
) -> Result<(), ProposeError> {
    let (id, created_ms) = (times.id, times.created_ms);
    let is_here = node.state.read().topic(&told.name).is_some();
    if is_here || id == 0 {
        return Ok(());
    }
    if told.was_renamed {
        let earlier = node.state.in_topics(|it| (it.record.uid == id).then(|| it.record.clone()));
        let deletion = wire::Deletion { id, deleted_ms: created_ms.saturating_sub(1).max(1) };
        for topic in earlier {
            node.proposer.propose(&delete(Kind::Topic, &topic.name, &deletion)).await?;
        }
    }
    let deleted = node.state.read().last_deleted(|topic| topic.uid == id);
    if let Some(deleted) = deleted {
        let undelete = wire::UndeleteTopic { topic_id: deleted.id, name: told.name.clone() };
        // Mark the restored settings as older than the remote ones, which the caller applies next.
        let times = wire::Times { id, created_ms, ..DEFAULTS };
        node.proposer
            .propose(&Command::At(Box::new(Command::UndeleteTopic(undelete)), times))
            .await?;
    }
    Ok(())
}

/// Builds the command that replays another broker group's deletion.
fn delete(kind: Kind, name: &str, deletion: &wire::Deletion) -> Command {
    let name = name.to_owned();
    let delete = match kind {
        Kind::User => Command::DeleteUser(wire::DeleteUser { name }),
        Kind::ConsumerGroup => Command::DeleteGroup(wire::DeleteGroup { name }),
        Kind::Topic => Command::DeleteTopic(wire::DeleteTopic { name }),
    };
    let (id, deleted_ms) = (deletion.id, deletion.deleted_ms);
    Command::At(Box::new(delete), wire::Times { id, deleted_ms, ..Default::default() })
}

/// Returns whether the topic has never stored a message in this broker group.
fn is_unused(node: &Node, topic: &str) -> bool {
    let state = node.state.read();
    state.topic(topic).is_some_and(|topic| topic.queues.iter().all(|queue| queue.max == 0))
}

/// Builds the command that creates the item, or updates its mutable settings if it exists. Returns
/// `None` if the item is deleted.
fn put(node: &Node, definition: &wire::Definition, is_here: bool) -> Option<Command> {
    let wire::Definition { user, consumer_group, topic, .. } = definition;
    if let Some(user) = user {
        let known = node.state.read().rules.user(&user.name).map_or(0, |known| known.revision);
        let put = wire::PutUser { user: Some(user.clone()), replaces: known };
        return Some(Command::PutUser(put));
    }
    if let Some(group) = consumer_group {
        let group = group.clone();
        return Some(match is_here {
            true => Command::UpdateGroup(wire::UpdateGroup {
                name: group.name,
                receive_rate_max: Some(group.receive_rate_max),
                max_attempts: Some(group.max_attempts),
                // An empty backoff selects the default.
                backoff: Some(group.backoff.unwrap_or_default()),
                lite_subscriptions_max: Some(group.lite_subscriptions_max),
            }),
            false => Command::CreateGroup(wire::CreateGroup {
                name: group.name,
                max_attempts: group.max_attempts,
                fifo: group.fifo,
                start: group.start,
                backoff: group.backoff,
                receive_rate_max: group.receive_rate_max,
                lite_subscriptions_max: group.lite_subscriptions_max,
                lite_exclusive: group.lite_exclusive,
            }),
        });
    }
    let topic = topic.as_ref()?;
    Some(match is_here {
        true => Command::UpdateTopic(wire::UpdateTopic {
            name: topic.name.clone(),
            send_rate_max: Some(topic.send_rate_max),
            // A count below the current one is ignored.
            queue_count: Some(topic.queue_count),
            retention_ms: Some(topic.retention_ms),
            lite_topics_max: Some(topic.lite_topics_max),
            lite_expiration_ms: Some(topic.lite_expiration_ms),
        }),
        false => create_topic(topic),
    })
}

fn create_topic(topic: &wire::TopicRecord) -> Command {
    let topic = topic.clone();
    Command::CreateTopic(wire::CreateTopic {
        name: topic.name,
        queue_count: topic.queue_count,
        message_types: topic.message_types,
        retention_ms: topic.retention_ms,
        send_rate_max: topic.send_rate_max,
        lite_topics_max: topic.lite_topics_max,
        lite_expiration_ms: topic.lite_expiration_ms,
        compacted: topic.compacted,
    })
}

/// Takes over an ordered topic, so that this broker group stores its messages.
async fn host(node: &Node, definition: &wire::Definition) -> Result<(), ProposeError> {
    let Some(topic) = &definition.topic else { return Ok(()) };
    let before = node.state.read().topic(&topic.name).map(|it| (it.record.id, it.moved_to));
    if before.is_none() {
        let times = wire::Times { id: topic.uid, ..Default::default() };
        node.proposer.propose(&Command::At(Box::new(create_topic(topic)), times)).await?;
    } else if let Some((topic_id, 1..)) = before {
        // The topic is moving back. Its queue count and settings may have changed since it left.
        let queue_count = topic.queue_count;
        let split = Command::SplitQueues(wire::SplitQueues { topic_id, queue_count });
        for command in std::iter::once(split).chain(put(node, definition, true)) {
            // One command adds a limited number of queues.
            while let CommandReply::Topic(changed) = node.proposer.propose(&command).await?
                && changed.queue_count < queue_count
            {}
        }
    }
    begin(node, definition).await?;
    let (draining, known) = {
        let state = node.state.read();
        (state.is_draining, state.topic(&topic.name).map(|it| (it.record.id, it.moved_to)))
    };
    if let Some((topic_id, 1..)) = known {
        let back = wire::Drain { draining, topic_id, to_broker_group_id: 0 };
        node.proposer.propose(&Command::Drain(back)).await?;
    }
    Ok(())
}

/// Initializes the offsets of the consumer groups that read the topic in another broker group, so
/// that they receive every message stored here. This includes groups that start at the last
/// message, because that position applied when they first started.
async fn begin(node: &Node, definition: &wire::Definition) -> Result<(), ProposeError> {
    let commands = {
        let state = node.state.read();
        let topic = state.topic(&definition.name).filter(|topic| !topic.is_lite());
        let Some(topic) = topic else { return Ok(()) };
        let topic_id = topic.record.id;
        let cursors = topic.queues.iter().zip(0..).map(|(queue, queue_id)| wire::QueueOffset {
            queue_id,
            // A topic that moves back still has old messages, which were already consumed.
            offset: if topic.moved_to == 0 { 0 } else { queue.max },
        });
        let queues = Vec::from_iter(cursors);
        let consumers = definition.consumers.iter().filter_map(|name| state.group(name));
        let ids = consumers.map(|group| group.id);
        let new = ids.filter(|id| state.consumptions.get(&(*id, topic_id)).is_none());
        let begin = |group_id| wire::SetOffsets { group_id, topic_id, queues: queues.clone() };
        Vec::from_iter(new.map(begin).map(Command::SetOffsets))
    };
    for command in &commands {
        node.proposer.propose(command).await?;
    }
    Ok(())
}

/// The gRPC service through which the leaders of other broker groups pull and push metadata.
pub(crate) struct DefinitionsService(pub(crate) Node);

impl DefinitionsService {
    fn check_leads(&self) -> Result<(), Status> {
        match self.0.leading_term() {
            Some(_) => Ok(()),
            None => Err(Status::unavailable("this node is not the leader of its broker group")),
        }
    }
}

#[tonic::async_trait]
impl Definitions for DefinitionsService {
    async fn list(
        &self,
        request: Request<wire::ListDefinitionsRequest>,
    ) -> Result<Response<wire::ListDefinitionsResponse>, Status> {
        self.check_leads()?;
        // The scan may be long, so keep it off the async worker threads.
        let asked = request.into_inner();
        let page = self.0.reading(move |node| page(node, &asked)).await;
        page.map(Response::new).ok_or_else(|| Status::unavailable("this node is shutting down"))
    }

    async fn take(
        &self,
        request: Request<wire::TakeDefinitionsRequest>,
    ) -> Result<Response<wire::TakeDefinitionsResponse>, Status> {
        self.check_leads()?;
        let definitions = &request.get_ref().definitions;
        let taken = async {
            for definition in definitions {
                delete_moved(&self.0, definition).await?;
            }
            take(&self.0, definitions).await
        };
        taken.await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(wire::TakeDefinitionsResponse {}))
    }
}

fn page(node: &Node, asked: &wire::ListDefinitionsRequest) -> wire::ListDefinitionsResponse {
    let (mut definitions, mut bytes) = (Vec::new(), 0);
    let mut last = (asked.after_kind(), asked.after_name.clone());
    let version = Some(node.state.read().definitions.version());
    loop {
        let state = node.state.read();
        let from = last.clone();
        let is_last = state.step(state.definitions.after(&from), |(key, times)| {
            let is_told = key.0 != Kind::User || shares_users(node);
            if is_told && newest_ms(times) >= asked.since_ms {
                let definition = state.definition(key.0, &key.1);
                bytes += definition.encoded_len();
                definitions.push(definition);
            }
            last = key.clone();
        });
        if is_last || bytes >= PAGE_BYTES_MAX {
            return wire::ListDefinitionsResponse { definitions, is_last, version };
        }
    }
}

#[cfg(not(feature = "simulation"))]
#[cfg(test)]
mod tests {
    use raftmq_listener::Listener;
    use raftmq_proto::raftmq::definitions_server::DefinitionsServer;
    use tonic::transport::Server;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::state::State;

    /// A mock broker group whose metadata changes between its first and last page.
    struct Changing;

    #[tonic::async_trait]
    impl Definitions for Changing {
        async fn list(
            &self,
            request: Request<wire::ListDefinitionsRequest>,
        ) -> Result<Response<wire::ListDefinitionsResponse>, Status> {
            let is_last = !request.get_ref().after_name.is_empty();
            let hash: u64 = if is_last { 2 } else { 1 };
            let definition = wire::Definition { name: hash.to_string(), ..Default::default() };
            Ok(Response::new(wire::ListDefinitionsResponse {
                definitions: vec![definition],
                is_last,
                version: Some(wire::DefinitionsVersion { hash, ..Default::default() }),
            }))
        }

        async fn take(
            &self,
            _: Request<wire::TakeDefinitionsRequest>,
        ) -> Result<Response<wire::TakeDefinitionsResponse>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    /// Starts a [`Changing`] server and returns its broker group record.
    async fn changing() -> wire::BrokerGroup {
        let listener = Listener::bind("127.0.0.1:0", None).await.expect("a free port");
        let leader_peer_address = listener.local_addr().expect("an address").to_string();
        let server = Server::builder().add_service(DefinitionsServer::new(Changing));
        tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
        let definitions = Some(wire::DefinitionsVersion { hash: 1, ..Default::default() });
        wire::BrokerGroup { leader_peer_address, definitions, ..Default::default() }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_changes_behind_the_page_that_is_read_is_asked_for_again() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        assert_eq!(pull(&node, &changing().await, 0).await.unwrap().hash, 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_does_not_answer_holds_up_no_others() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let definitions = Some(wire::DefinitionsVersion { hash: 7, ..Default::default() });
        let leader_peer_address = "127.0.0.1:1".to_owned();
        let silent = wire::BrokerGroup { leader_peer_address, definitions, ..Default::default() };
        let mut compared = Compared::default();
        let outcome = compared.follow(&node, 0, &[silent, changing().await]).await;
        assert!(outcome.is_err(), "the failure must be reported");
        assert_eq!(compared.others, HashSet::from([1]));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_topic_that_moved_away_and_was_deleted_there_can_be_created_again() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let message_types = vec![wire::MessageType::Fifo.into()];
        let topic = wire::TopicRecord { name: "t".to_owned(), message_types, ..Default::default() };
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        for command in [create_topic(&topic), Command::Drain(moved)] {
            node.proposer.propose(&command).await.unwrap();
        }
        assert!(!node.state.read().topic("t").unwrap().is_here());
        // The other group pushes this item after it deletes the topic.
        let deleted = State::default().definition(Kind::Topic, "t");
        let told = wire::TakeDefinitionsRequest { definitions: vec![deleted] };
        DefinitionsService(node.clone()).take(Request::new(told)).await.unwrap();
        let created = node.proposer.propose(&create_topic(&topic)).await.unwrap();
        assert!(matches!(created, CommandReply::Topic(_)), "{created:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_topic_of_all_groups_replaces_one_that_had_moved_away() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        let message_types = vec![wire::MessageType::Fifo.into()];
        let ordered = wire::TopicRecord { message_types, ..topic.clone() };
        let moved = wire::Drain { topic_id: 1, to_broker_group_id: 7, ..Default::default() };
        let delete = Command::DeleteTopic(wire::DeleteTopic { name: topic.name.clone() });
        let deleted = wire::Times { deleted_ms: 5, ..Default::default() };
        let deleted = Command::At(Box::new(delete), deleted);
        for command in [deleted, create_topic(&ordered), Command::Drain(moved)] {
            node.proposer.propose(&command).await.unwrap();
        }
        for (created_ms, is_newer) in [(1, false), (9, true)] {
            let listed = wire::Definition {
                kind: Kind::Topic.into(),
                name: topic.name.clone(),
                times: Some(wire::Times { created_ms, changed_ms: created_ms, ..DEFAULTS }),
                topic: Some(topic.clone()),
                ..Default::default()
            };
            take_one(&node, &listed).await.unwrap();
            assert_eq!(node.state.read().topic("t").unwrap().is_here(), is_newer);
        }
        raft.shutdown().await;
    }

    /// Otherwise a consumer group that starts at the last message misses messages stored before its
    /// first receive.
    #[tokio::test(flavor = "multi_thread")]
    async fn consumers_begin_in_a_topic_that_an_earlier_leader_only_created() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let times = Some(wire::Times { created_ms: 1, ..DEFAULTS });
        let group = wire::GroupRecord { name: "g".to_owned(), ..Default::default() };
        let group = wire::Definition {
            kind: Kind::ConsumerGroup.into(),
            name: group.name.clone(),
            times: times.clone(),
            consumer_group: Some(group),
            ..Default::default()
        };
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        let created = wire::Definition {
            kind: Kind::Topic.into(),
            name: topic.name.clone(),
            times,
            topic: Some(topic),
            ..Default::default()
        };
        let consumed = wire::Definition { consumers: vec!["g".to_owned()], ..created.clone() };
        for definition in [group, created, consumed] {
            take_one(&node, &definition).await.unwrap();
        }
        let topic_id = node.topic_id("t").unwrap();
        assert_eq!(node.state.read().consumers(topic_id), ["g"]);
        raft.shutdown().await;
    }

    /// Merges all metadata of `from` into `to`.
    async fn copy(from: &Node, to: &Node) {
        let listed = page(from, &wire::ListDefinitionsRequest::default());
        take(to, &listed.definitions).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn groups_that_create_the_same_name_agree_on_one_id_and_delete_it_together() {
        let (one, one_raft, _directory) = assemble_alone().await;
        let (other, other_raft, _other_directory) = assemble_alone().await;
        let topic = wire::TopicRecord { name: "t".to_owned(), ..Default::default() };
        for (node, id) in [(&one, 7), (&other, 9)] {
            node.until_leading().await;
            let times = wire::Times { id, ..Default::default() };
            let create = Command::At(Box::new(create_topic(&topic)), times);
            node.proposer.propose(&create).await.unwrap();
        }
        let version = |node: &Node| node.state.read().definitions.version().hash;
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
