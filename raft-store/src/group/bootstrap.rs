//! How a node comes to its group, and makes sure that it still belongs to it.
//!
//! A node with an empty disk must not vote before it knows that nobody counts on what it has forgotten.
//! It asks the other nodes of its configuration. If a group exists, it asks that group to take it in. If
//! all of them are empty, too, the one with the lowest id creates a group. Each step can be repeated:
//!
//! 1. The creator begins when no founder is a member or about to become one. It stores the id of the new
//!    group, then its first entry, which names every founder with its volume. From then on it is a member.
//!    Until another node has heard of the group, its creator can be lost without a trace, and the others
//!    begin again.
//! 2. Every other founder gets id and first entry from any member, and stores both before it votes. The
//!    group then no longer depends on its creator, and a founder that comes later finds it.
//!
//! A founder belongs to one group, and a group needs a majority of its founders: there is no second one.
//!
//! Not here: whom a group takes in (`membership`).

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::UNIX_EPOCH;

use openraft::Instant as _;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::join_response::Reason;

use super::Leadership;
use super::Member;
use super::Metrics;
use super::RaftConfig;
use super::membership::CAUGHT_UP_ENTRIES;
use super::membership::JoinError;
use super::start;
use crate::commit_log::CommitLog;
use crate::commit_log::FlushMode;
use crate::commit_log::Identity;
use crate::commit_log::LogPosition;
use crate::network::Addressee;
use crate::network::peer_client;
use crate::start_clock::StartClock;
use crate::types;
use crate::types::Node;
use crate::types::NodeId;
use raftmq_env::time::Instant;
use tonic::Status;

/// Between two questions of a node that has just started.
const ASK_INTERVAL: Duration = Duration::from_millis(150);
/// How long that lasts. A removed node must not keep its peers busy.
const EAGER: Duration = Duration::from_secs(10);
/// By when another founder has heard of a new group.
const FIRST_JOIN: Duration = Duration::from_millis(500);
/// The same later, and between two looks of a member whether all is as it should be.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A member that hears nothing from a leader for this long asks whether it is still one.
const SILENCE: Duration = Duration::from_secs(3);
/// Longest wait for the status of another node.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// Size limit of a status: the node that answers may not belong to the group.
const STATUS_BYTES_MAX: usize = 64 << 10;
/// How often a running node raises the epoch of its volume. A copy that was taken while the node ran is recognized
/// once it is older than this.
const EPOCH_INTERVAL: Duration = Duration::from_secs(3600);
/// Whose trouble this is, in the status of the node.
const SOURCE: &str = "membership";
/// The leader first makes sure that the previous owner of a node id is gone, then commits two changes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Asks the peer at `address` for its status.
pub(crate) async fn ask_status(address: &str) -> Result<wire::NodeStatusResponse, String> {
    let status = try_status(address, ASK_TIMEOUT).await;
    status.map_err(|refusal| format!("{:?}: {}", refusal.code(), refusal.message()))
}

/// The same, with the whole refusal: it may name the volume of the node, see [`volume_of`](super::early_entries::volume_of).
pub(super) async fn try_status(
    address: &str,
    timeout: Duration,
) -> Result<wire::NodeStatusResponse, Status> {
    let client = peer_client(address);
    let client = client.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut client = client.max_decoding_message_size(STATUS_BYTES_MAX);
    let mut request = tonic::Request::new(wire::NodeStatusRequest {});
    request.set_timeout(timeout);
    match tokio::time::timeout(timeout, client.node_status(request)).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => {
            let text = format!("no answer within {} ms", timeout.as_millis());
            Err(Status::deadline_exceeded(text))
        }
    }
}

/// Asks the peers at `addresses` for their status, all at once. Returns the answers by address.
pub(super) async fn ask_all(
    addresses: &BTreeSet<String>,
) -> BTreeMap<String, wire::NodeStatusResponse> {
    let asked = addresses.iter().map(async |address| (address, ask_status(address).await));
    let answers = futures::future::join_all(asked).await.into_iter();
    answers.filter_map(|(address, answer)| Some((address.clone(), answer.ok()?))).collect()
}

/// Runs for as long as the node: makes it a member of its group, and tells the group when it has moved.
pub(super) async fn belong(member: Arc<Member>) {
    let mut clock = StartClock::read();
    let started = Instant::now();
    // A restarted member raises its epoch as soon as the leader has compared it with the recorded one.
    let mut epoch_due = started + if member.is_member() { Duration::ZERO } else { EPOCH_INTERVAL };
    loop {
        if member.is_only_voter() && (member.is_confirmed() || is_no_copy(&member).await) {
            member.confirm();
        }
        if !member.is_member() && member.is_logged_as_member() {
            member.become_member(member.log.identity().group_id).await;
        }
        let pause = if member.is_settled() {
            // One of several nodes may have refused it a moment ago, when this process did not answer yet.
            member.note_trouble(SOURCE, String::new());
            if Instant::now() >= epoch_due && !member.is_only_voter() {
                epoch_due = Instant::now() + EPOCH_INTERVAL;
                // A log that cannot be written ends the process.
                let _ = member.log.raise_epoch().await;
                continue;
            }
            if !clock.is_compared {
                compare_clocks(&member, &mut clock, &ask_others(&member).await);
            }
            LOOK_INTERVAL
        } else if !member.is_member() && member.is_admitted() && member.is_in_touch() {
            // It copies the log.
            ASK_INTERVAL
        } else {
            let leadership = ask_peers(&member, &mut clock).await;
            *member.told_leadership.lock() = leadership;
            member.was_told.notify_one();
            if started.elapsed() < EAGER { ASK_INTERVAL } else { LOOK_INTERVAL }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Whether this node, the only voter, is not the copy of one that still runs.
async fn is_no_copy(member: &Member) -> bool {
    let Err(JoinError(reason, why)) = member.check_moved(&join_request(member)).await else {
        member.note_trouble(SOURCE, String::new());
        return true;
    };
    match reason {
        Reason::MustEnd => member.give_up(why).await,
        Reason::NotNow | Reason::NotAMember => member.note_trouble(SOURCE, why),
    }
    false
}

/// For a node that has lost the file with the id of its group, and not the entries of that group.
pub(super) async fn learn_group(config: &RaftConfig, log: &CommitLog) {
    for (_, address) in &config.members {
        if let Ok(status) = ask_status(address).await
            && status.is_member
            && (&status.cluster, &status.group) == (&config.cluster, &config.group)
        {
            let identity = Identity { group_id: status.group_id, ..log.identity() };
            // A log that cannot be written ends the process.
            let _ = log.store_identity(identity).await;
            return;
        }
    }
}

/// Asks all other nodes that this one knows of.
async fn ask_others(member: &Member) -> BTreeMap<String, wire::NodeStatusResponse> {
    let config = &member.config;
    let recorded = member.directory.nodes();
    let recorded = recorded.iter().map(|(node_id, node)| (node_id, &node.peer_address));
    let configured = config.members.iter().map(|(node_id, address)| (node_id, address));
    let others = configured.chain(recorded).filter(|(node_id, _)| **node_id != config.node_id);
    ask_all(&others.map(|(_, address)| address.clone()).collect()).await
}

/// One round of questions to all nodes that this one knows of. Returns who leads, as they say.
async fn ask_peers(member: &Member, clock: &mut StartClock) -> Leadership {
    let answers = ask_others(member).await;
    compare_clocks(member, clock, &answers);
    let own_group = member.bound_to();
    let is_contact = |status: &wire::NodeStatusResponse| {
        status.is_member && (own_group == 0 || own_group == status.group_id)
    };
    let contacts = answers.iter().filter(|(_, status)| is_contact(status));
    // The leader has the last word.
    let (leaders, others): (Vec<_>, Vec<_>) =
        contacts.partition(|(_, status)| status.role == "leader");
    let contacts: VecDeque<String> =
        others.into_iter().chain(leaders).map(|(address, _)| address.clone()).collect();
    if !contacts.is_empty() {
        member.joining.store(true, Ordering::Release);
        let leadership = join(member, contacts).await;
        member.joining.store(false, Ordering::Release);
        return leadership;
    }
    if !member.is_member() {
        create_if_all_are_blank(member, &answers).await;
    }
    Leadership::None
}

/// Before this node can lead, if enough others answer by then: its time would go into the log.
fn compare_clocks(
    member: &Member,
    clock: &mut StartClock,
    answers: &BTreeMap<String, wire::NodeStatusResponse>,
) {
    let (config, own_group) = (&member.config, member.bound_to());
    let others = answers
        .values()
        .filter(|it| it.node_id != config.node_id && has_clock_of_voter(it, own_group));
    // One may have answered at two addresses.
    let clocks: BTreeMap<NodeId, u64> = others.map(|it| (it.node_id, it.clock_ms)).collect();
    let metrics = member.server_metrics();
    let voters = match metrics.membership_config.voter_ids().count() {
        // Without a log, this node knows only the founders.
        0 => config.members.len(),
        voters => voters,
    };
    if let Some(ahead_ms) = clock.compare(clocks.into_values().collect(), voters) {
        let text = format!(
            "when this node started, its clock was {} s ahead of those of the others, and it goes by theirs: set the \
             clock of its machine right and restart it",
            ahead_ms / 1000
        );
        member.note_trouble("clock", text);
    }
}

/// Whether the clock of a node counts: it is a voter of the group with this id. With no id yet (0), it is a voter of any
/// group, or will be one.
fn has_clock_of_voter(status: &wire::NodeStatusResponse, group_id: u64) -> bool {
    let is_voter = status.is_member && status.membership == "voter";
    let counts = match group_id {
        0 => is_voter || is_blank(status),
        _ => is_voter && status.group_id == group_id,
    };
    counts && status.clock_ms > 0
}

/// Creates a group if every founder is there, none has ever promised anything, and it is this node's turn.
async fn create_if_all_are_blank(
    member: &Member,
    answers: &BTreeMap<String, wire::NodeStatusResponse>,
) {
    let config = &member.config;
    let mut nodes = BTreeMap::from([(config.node_id, member.own_node())]);
    let mut missing = Vec::new();
    for (node_id, address) in config.members.iter().filter(|(id, _)| *id != config.node_id) {
        match answers.get(address) {
            Some(status)
                if is_blank(status)
                    && !status.is_joining
                    && status.node_id == *node_id
                    && (&status.cluster, &status.group) == (&config.cluster, &config.group) =>
            {
                let node = Node { peer_address: address.clone(), ..described_by(status) };
                nodes.insert(*node_id, node);
            }
            _ => missing.push(address.clone()),
        }
    }
    if !missing.is_empty() {
        member.note_trouble(
            SOURCE,
            format!(
                "waiting for {}: a group is created when all its founders are there and empty",
                missing.join(", ")
            ),
        );
    } else if !is_blank(&member.status()) {
        member.note_trouble(
            SOURCE,
            "this node has lost a part of its log, and no node of its group is left to ask"
                .to_owned(),
        );
    } else if nodes.keys().next() == Some(&config.node_id) {
        create_group(member, nodes).await;
    }
}

/// The node that has this status, as a group would have it on record.
pub(super) fn described_by(status: &wire::NodeStatusResponse) -> Node {
    Node {
        peer_address: status.peer_address.clone(),
        client_address: status.client_address.clone(),
        remoting_port: status.remoting_port,
        volume_id: status.volume_id.clone(),
        feature_level: status.feature_level,
        version: status.version.clone(),
        ..Node::default()
    }
}

/// Whether a node has never promised anything.
pub(super) fn is_blank(status: &wire::NodeStatusResponse) -> bool {
    !status.is_member && status.term == 0 && status.last_log_index == 0
}

async fn create_group(member: &Member, nodes: BTreeMap<NodeId, Node>) {
    let group_id = new_group_id();
    let is_alone = nodes.len() == 1;
    tracing::info!(founders = ?nodes.keys().collect::<Vec<_>>(), "creating a group");
    store_first_entry(member, group_id, nodes).await;
    if !is_alone {
        // The first one that joins is elected with this node's vote. Nobody could vote for this one yet.
        member.raft.runtime_config().elect(false);
        tokio::time::sleep(FIRST_JOIN).await;
        member.raft.runtime_config().elect(true);
    }
}

/// Makes this node a founder of the group whose first entry names `nodes`.
async fn store_first_entry(member: &Member, group_id: u64, nodes: BTreeMap<NodeId, Node>) {
    // In this order, so that the entry is never there without the id of its group.
    let identity = Identity { group_id, ..member.log.identity() };
    if member.log.store_identity(identity).await.is_err() {
        // The process is about to end.
        return;
    }
    match member.raft.initialize(nodes).await {
        Ok(()) => {
            member.become_member(group_id).await;
            member.confirm();
        }
        Err(error) => tracing::warn!(%error, "could not store the first entry of the group"),
    }
}

/// Bits of a group id that are random. Those before them are the time since 1970: 32 for seconds, and 10 for a part of one.
const RANDOM_BITS: u32 = 22;

/// Of two groups the older one has the smaller id, which lets a name server that knows neither tell which had its name first.
pub(crate) fn new_group_id() -> u64 {
    let age = raftmq_env::time::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    group_id(age, rand::random())
}

fn group_id(age: Duration, random: u32) -> u64 {
    let part = (u64::from(age.subsec_nanos()) << 32) / 1_000_000_000;
    let time = age.as_secs() << 32 | part;
    // A group has an id that is not 0.
    time >> RANDOM_BITS << RANDOM_BITS | u64::from(random >> (32 - RANDOM_BITS)).max(1)
}

/// Tells each of `contacts`, and the leader they name, who this node is and where.
async fn join(member: &Member, mut contacts: VecDeque<String>) -> Leadership {
    let mut asked = BTreeSet::new();
    let mut leadership = Leadership::None;
    let mut trouble = String::new();
    while let Some(contact) = contacts.pop_front() {
        if !asked.insert(contact.clone()) {
            continue;
        }
        match ask_to_join(member, &contact).await {
            Ok(response) => {
                if !response.leader_peer_address.is_empty() {
                    contacts.push_back(response.leader_peer_address.clone());
                    leadership = Leadership::Remote {
                        term: response.leader_term,
                        node_id: response.leader_id,
                        peer_address: response.leader_peer_address.clone(),
                    };
                }
                trouble = response.refusal.clone();
                heed(member, response).await;
            }
            Err(error) => tracing::debug!(contact, error, "no answer to a request to join"),
        }
    }
    member.note_trouble(SOURCE, trouble);
    leadership
}

/// Who this node is and where.
fn join_request(member: &Member) -> wire::JoinRequest {
    let own = member.own_node();
    wire::JoinRequest {
        cluster: member.config.cluster.clone(),
        group: member.config.group.clone(),
        node_id: member.config.node_id,
        volume_id: own.volume_id,
        peer_address: own.peer_address,
        client_address: own.client_address,
        remoting_port: own.remoting_port,
        group_id: member.bound_to(),
        run_id: member.run_id,
        feature_level: own.feature_level,
        version: own.version,
        epoch: own.epoch,
    }
}

async fn ask_to_join(member: &Member, contact: &str) -> Result<wire::JoinResponse, String> {
    let mut client = peer_client(contact).map_err(|error| error.to_string())?;
    match tokio::time::timeout(JOIN_TIMEOUT, client.join(join_request(member))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err("no answer in time".to_owned()),
    }
}

/// Does what the group says.
async fn heed(member: &Member, response: wire::JoinResponse) {
    if member.is_member() && response.epoch > member.log.identity().epoch {
        return member.rejoin_after_rollback(response.epoch).await;
    }
    if !response.refusal.is_empty() {
        return match response.reason() {
            Reason::NotNow => (),
            Reason::NotAMember => member.cease_to_be_member().await,
            Reason::MustEnd => member.give_up(response.refusal).await,
        };
    }
    member.confirm();
    if member.is_member() {
        return;
    }
    let group_id = response.group_id;
    if let Some(nodes) = founders(&response.founding_membership)
        && member.log.last().is_none()
    {
        return store_first_entry(member, group_id, nodes).await;
    }
    if response.is_voter {
        return member.become_member(group_id).await;
    }
    let identity = Identity { group_id, ..member.log.identity() };
    if member.log.store_identity(identity).await.is_ok() {
        member.admitted.store(true, Ordering::Release);
    }
}

/// The founders that the first entry of a group names.
fn founders(membership: &[u8]) -> Option<BTreeMap<NodeId, Node>> {
    if membership.is_empty() {
        return None;
    }
    let membership = wire::Membership::decode(membership).map_err(io::Error::other);
    match membership.and_then(types::membership_from_wire) {
        Ok(membership) => {
            Some(membership.nodes().map(|(node_id, node)| (*node_id, node.clone())).collect())
        }
        Err(error) => {
            tracing::warn!(%error, "the first entry of the group cannot be read");
            None
        }
    }
}

impl Member {
    /// Whether the group counts on what this node's disk holds, and has its addresses and feature level right.
    fn is_settled(&self) -> bool {
        let metrics = self.server_metrics();
        let recorded = metrics.membership_config.membership().get_node(&self.config.node_id);
        let is_recorded = recorded.is_some_and(|node| types::is_up_to_date(node, &self.own_node()));
        self.may_vote() && is_recorded && self.is_in_touch()
    }

    /// Whether no other node counts: there may be none that could recognize this one.
    fn is_only_voter(&self) -> bool {
        let metrics = self.server_metrics();
        metrics.membership_config.voter_ids().eq([self.config.node_id])
    }

    /// Whether this node leads, or has heard from a leader lately.
    pub(super) fn is_in_touch(&self) -> bool {
        self.server_metrics().state == ServerState::Leader
            || self.heard_leader.lock().is_some_and(|heard| heard.elapsed() < SILENCE)
    }

    /// Why clients should not be sent to this node, and no other one be stopped now. Empty: it is ready.
    pub(super) fn not_ready(&self, metrics: &Metrics) -> String {
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == self.config.node_id);
        let is_followed = self.is_only_voter()
            || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() < SILENCE);
        // As the last heartbeat said. Without one, this node does not know how far the others are.
        let committed = metrics.cluster_committed.map(|id| id.index);
        let applied = self.shared.applied().index();
        let lag = committed.unwrap_or(0).saturating_sub(applied);
        if let Some(full) = self.full_disk() {
            full
        } else if self.is_quarantined() {
            "this node is rebuilding its state".to_owned()
        } else if self.segments.peers.progress.total_bytes.load(Ordering::Relaxed) > 0 {
            "this node is fetching segments".to_owned()
        } else if !is_voter || !self.is_member() {
            "this node is not a voter of its group".to_owned()
        } else if metrics.state == ServerState::Leader && !is_followed {
            "this node leads, and no majority has answered it lately".to_owned()
        } else if committed.is_none() || !self.is_in_touch() {
            "this node has not heard from a leader lately".to_owned()
        } else if lag > CAUGHT_UP_ENTRIES {
            format!("this node has yet to apply {lag} log entries")
        } else {
            String::new()
        }
    }

    /// Whether this node's own log says that the group has taken it in with the volume that it has. It
    /// then holds everything from before, and will not take itself for a predecessor.
    fn is_logged_as_member(&self) -> bool {
        // A node that was removed has such an entry as well.
        let is_founder = self.log.last().is_some_and(|last| last.index == 0);
        if !is_founder && !self.is_admitted() {
            return false;
        }
        let metrics = self.metrics();
        let stored = &metrics.membership_config;
        let is_committed = match stored.log_id() {
            // The first entry of a group needs no majority.
            Some(id) => id.index == 0 || Some(*id) <= metrics.local_committed,
            None => false,
        };
        let recorded = stored.membership().get_node(&self.config.node_id);
        is_committed && recorded.is_some_and(|node| node.volume_id == self.log.identity().volume())
    }

    /// From here on the group counts on what this volume holds, also after a restart.
    async fn become_member(&self, group_id: u64) {
        let has_others = !self.is_only_voter();
        let identity = Identity { group_id, is_member: true, has_others, ..self.log.identity() };
        // A log that cannot be written ends the process.
        if self.log.store_identity(identity).await.is_ok() {
            tracing::info!(group_id = format!("{group_id:016x}"), "a member of the group");
            self.note_trouble(SOURCE, String::new());
            self.raft.runtime_config().elect(self.may_lead());
        }
    }

    /// Gives up this node's identity, because its data directory is an older copy. It may have forgotten entries
    /// that it acknowledged and votes that it cast, so it must not vote before it has caught up as a learner.
    async fn rejoin_after_rollback(&self, recorded_epoch: u64) {
        let epoch = self.log.identity().epoch;
        tracing::error!(
            epoch,
            recorded_epoch,
            "the data directory is an older copy: this node rejoins as a learner"
        );
        self.confirmed.store(false, Ordering::Release);
        self.admitted.store(false, Ordering::Release);
        self.raft.runtime_config().elect(false);
        // A log that cannot be written ends the process.
        let _ = self.log.give_up_identity().await;
    }

    /// The group does without this node, which must not disturb it.
    async fn cease_to_be_member(&self) {
        self.raft.runtime_config().elect(false);
        self.admitted.store(false, Ordering::Release);
        let identity = Identity { is_member: false, ..self.log.identity() };
        if self.is_member() && self.log.store_identity(identity).await.is_ok() {
            tracing::warn!("this node was removed from its group");
        }
    }

    /// Makes sure that the leader's log continues what was committed here; `sent` are positions in that log.
    ///
    /// With `flush = async`, a majority that loses its power can lose what it had acknowledged. The group continues
    /// without it, and so must this node: it starts again without its tables.
    pub(crate) fn check_history(
        &self,
        mut sent: impl Iterator<Item = LogPosition>,
    ) -> Result<(), Status> {
        let committed = self.raft.metrics().borrow_watched().local_committed;
        // Raft's metrics follow a moment later than the tables.
        let committed = committed.as_ref().map(types::position).max(self.shared.applied().position);
        let Some(committed) = committed else { return Ok(()) };
        // Terms never fall from one entry to the next.
        if !sent.any(|sent| sent.index <= committed.index && sent.term > committed.term) {
            return Ok(());
        }
        let index = committed.index;
        let mut text = format!("the group has lost entries that were committed, up to {index}");
        if self.config.flush == FlushMode::Async {
            let error = start::start_over(&self.config.directory).err();
            text = format!("{text}: after a restart, this node follows the group's log");
            (self.config.on_fatal)(&error.unwrap_or_else(|| io::Error::other(text.clone())));
        } else {
            self.note_trouble(
                "history",
                format!("{text}. Delete the data of the node that is wrong"),
            );
        }
        Err(Status::failed_precondition(text))
    }

    /// Ends this node for good.
    async fn give_up(&self, why: String) {
        tracing::error!(why, "this node must not run");
        // Only the first reason counts.
        let _ = self.refused.set(why);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    /// The id of the group to which this node has promised anything. 0: none. It may have heard of one that
    /// died with its creator.
    fn bound_to(&self) -> u64 {
        if is_blank(&self.status()) { 0 } else { self.log.identity().group_id }
    }

    /// This node as the group should have it on record.
    pub(super) fn own_node(&self) -> Node {
        self.config.own_node(self.log.identity())
    }

    /// For whom messages to this node are.
    pub(crate) fn addressee(&self) -> Addressee {
        let identity = self.log.identity();
        Addressee::new(identity.group_id, self.config.node_id, &identity.volume())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first leader writes its time into the log at once.
    #[test]
    fn founders_compare_their_clocks_before_there_is_a_group() {
        let founder = wire::NodeStatusResponse { clock_ms: 1, ..Default::default() };
        assert!(has_clock_of_voter(&founder, 0));
        assert!(!has_clock_of_voter(&founder, 7), "it has no vote in a group that is there");
        let (membership, group_id, term) = ("voter".to_owned(), 7, 1);
        let voter =
            wire::NodeStatusResponse { membership, group_id, term, is_member: true, ..founder };
        assert!(has_clock_of_voter(&voter, 0) && has_clock_of_voter(&voter, 7));
        assert!(!has_clock_of_voter(&voter, 8));
        let learner = wire::NodeStatusResponse { membership: "learner".to_owned(), ..voter };
        assert!(!has_clock_of_voter(&learner, 7));
    }

    #[test]
    fn groups_of_one_second_have_ids_in_their_order() {
        let id = |ms, random| group_id(Duration::from_millis(ms), random);
        assert!(id(5_000, u32::MAX) < id(5_002, 0) && id(5_998, u32::MAX) < id(6_000, 0));
        assert_ne!(id(5_000, 1 << 31), id(5_000, 0));
    }
}
