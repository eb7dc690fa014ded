//! Consumer group membership. The leader tracks it, so that every node returns the same members.
//!
//! Each node reports the profiles and disconnects of its clients to the leader. After an election,
//! all nodes send their client lists to the new leader. Membership queries wait for these lists,
//! because a client that is missing from a response releases all its queues.
//!
//! Nodes also report the deliveries that recently reached their clients, because the previous
//! leader may have crashed before renewing them.
//!
//! `node::clients` stores the clients.

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::time::Duration;

use futures::StreamExt;
use raftmq_env::sync::Mutex;
use raftmq_raft_store::Leadership;
use serde::Deserialize;
use serde::Serialize;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Service;
use crate::call::Access;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::handle;
use crate::consume;
use crate::node::Node;
use crate::node::clients::ClientKind;
use crate::node::clients::Profile;
use crate::node::clients::TopicFilter;

/// The time that a stopping node waits for a new leader in order to send its client list. If the
/// node was the leader, its successor waits for that list.
const LAST_WORDS_WITHIN: Duration = Duration::from_millis(200);
/// The maximum number of concurrent client registrations sent to a new leader.
const INTRODUCTIONS_MAX: usize = 32;
/// The maximum age of the deliveries reported to a new leader. Older deliveries were renewed by the
/// previous leader, even if the election was slow.
const ARRIVED_WITHIN: Duration = Duration::from_secs(5);
/// The maximum number of deliveries reported to a new leader in one request.
const ARRIVED_MAX: usize = 1024;
/// The minimum interval between change notifications, which coalesces the joins and departures of
/// many clients.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(50);
/// The timeout for reporting a client update to the leader.
const TELL_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for sending the client list to a new leader, which responds only after it has
/// applied its backlog.
const SERVES_WITHIN: Duration = Duration::from_secs(60);

/// A client update: the client's request context and its profile, or `None` after a disconnect.
type Word = (Caller, Option<Profile>);

/// The clients with a registration in flight to the leader, by client ID, each with the next update
/// to send.
#[derive(Default)]
pub(super) struct Telling(Mutex<HashMap<String, Option<Word>>>);

impl Telling {
    fn next(&self, client_id: &str) -> Option<Word> {
        let mut telling = self.0.lock();
        let next = telling.get_mut(client_id).and_then(Option::take);
        if next.is_none() {
            telling.remove(client_id);
        }
        next
    }
}

impl Service {
    /// Registers the requesting client and reports it to the leader in the background.
    ///
    /// # Errors
    /// Fails if the client ID belongs to another user or the client registry is full.
    pub(crate) fn introduce(&self, caller: &Caller, profile: Profile) -> Result<(), Refusal> {
        let (clients, profile) = (&self.node.clients, of_user(caller, profile));
        self.introduced(caller, clients.introduce(&caller.client_id, profile, None)?);
        Ok(())
    }

    /// Registers a remoting client from a heartbeat, which lists the groups of one process.
    ///
    /// `open_stream` runs after the client is registered and before its groups are notified. A new
    /// member that missed the notification would wait 20 s for its queues.
    ///
    /// # Errors
    /// See [`Self::introduce`].
    pub(crate) fn heartbeat(
        &self,
        caller: &Caller,
        profile: Profile,
        open_stream: impl FnOnce(),
    ) -> Result<(), Refusal> {
        let (clients, profile) = (&self.node.clients, of_user(caller, profile));
        if self.node.leading_term().is_none() {
            clients.forget_other_nodes(&caller.client_id);
        }
        let changed = clients.heartbeat(&caller.client_id, profile, None)?;
        open_stream();
        self.introduced(caller, changed);
        Ok(())
    }

    fn introduced(&self, caller: &Caller, changed: BTreeSet<String>) {
        self.node.clients.note_changed(changed);
        // Report the stored profile, which includes the state merged from earlier updates.
        if let Some(profile) = self.node.clients.profile(&caller.client_id) {
            self.tell_leader(caller, Some(profile));
        }
    }

    /// Registers the requesting client and waits until the leader has registered it too, unless
    /// there is no leader.
    ///
    /// # Errors
    /// See [`Self::introduce`].
    pub(crate) async fn introduce_to_all(
        &self,
        caller: &Caller,
        profile: Profile,
    ) -> Result<(), Refusal> {
        let (clients, profile) = (&self.node.clients, of_user(caller, profile));
        clients.note_changed(clients.introduce(&caller.client_id, profile.clone(), None)?);
        let caller = Caller { deadline: Instant::now() + TELL_TIMEOUT, ..caller.clone() };
        self.introduce_to_leader(&caller, Some(profile)).await;
        Ok(())
    }

    /// Records that the client has disconnected from this node, and reports that to the leader.
    pub(crate) fn disconnected(&self, caller: &Caller) {
        let clients = &self.node.clients;
        clients.note_changed(clients.disconnected(&caller.client_id, None));
        self.tell_leader(caller, None);
    }

    /// Reports a client update to the leader in the background, because the client may be connected
    /// only to this node. Updates for one client are sent sequentially: a stale heartbeat that
    /// arrived last would resurrect a departed member.
    fn tell_leader(&self, caller: &Caller, profile: Option<Profile>) {
        if let Leadership::Local { .. } = *self.node.leadership.borrow() {
            return;
        }
        let mut telling = self.telling.0.lock();
        if let Some(next) = telling.get_mut(&caller.client_id) {
            *next = Some((caller.clone(), profile));
            return;
        }
        let Ok(place) = self.place(false) else { return };
        telling.insert(caller.client_id.clone(), None);
        let (service, mut word) = (self.clone(), Some((caller.clone(), profile)));
        raftmq_env::task::spawn(async move {
            let _place = place;
            while let Some((caller, profile)) = word {
                let client_id = caller.client_id.clone();
                let caller = Caller { deadline: Instant::now() + TELL_TIMEOUT, ..caller };
                service.introduce_to_leader(&caller, profile).await;
                word = service.telling.next(&client_id);
            }
        });
    }

    async fn introduce_to_leader(&self, caller: &Caller, profile: Option<Profile>) {
        let introduce = Introduce { node_id: self.node.config.node_id, profile };
        // A lost update is not resent, because later updates supersede it.
        let answer = self.until_answered(caller, &introduce).await;
        if let (Err(Refusal::ForeignClient(_)), Some(profile)) = (answer, &introduce.profile) {
            // The leader knows that another user owns the ID. Drop the local registration, so that
            // it does not lock out the owner.
            self.node.clients.remove_of(&caller.client_id, profile.user.as_deref());
        }
    }
}

/// Returns `profile` with the authenticated user as its owner.
fn of_user(caller: &Caller, profile: Profile) -> Profile {
    Profile { user: caller.access.user.as_deref().map(str::to_owned), ..profile }
}

/// Runs the membership task, which notifies members of group changes and sends the client list to
/// each new leader. Returns on `stop`, or shortly afterwards if the leader does not have the list
/// yet.
pub(crate) async fn run(service: Service, stop: CancellationToken) {
    let stopped = async {
        stop.cancelled().await;
        tokio::time::sleep(LAST_WORDS_WITHIN).await;
    };
    tokio::select! {
        () = stopped => (),
        () = announce_changes(&service.node) => (),
        () = introduce_all(&service, &stop) => (),
    }
}

async fn announce_changes(node: &Node) {
    loop {
        node.clients.changed().await;
        // The leader sends the notifications, unless it crashed before it learned of the change.
        // Wait briefly in case this node becomes its successor.
        let _ = tokio::time::timeout(TELL_TIMEOUT, node.until_leading()).await;
        let groups = node.clients.take_changed();
        if node.leading_term().is_some() && !groups.is_empty() {
            node.notify_members(groups).await;
        }
        // Pause after notifying, not before: until a member is notified, it keeps reading queues
        // that a new member has taken over.
        tokio::time::sleep(ANNOUNCE_PAUSE).await;
    }
}

/// Sends the client list to each new leader. Returns once `stop` is cancelled and the current
/// leader has the list.
async fn introduce_all(service: &Service, stop: &CancellationToken) {
    let mut leadership = service.node.leadership.clone();
    loop {
        let known = leadership.borrow_and_update().clone();
        let told = async {
            Box::pin(introduce_connected(service)).await;
            stop.cancelled().await;
        };
        tokio::select! {
            biased;
            // Check for a leader change first, so that a new leader never receives the completion
            // marker for a partial list.
            () = super::until_changed(&mut leadership, &known) => (),
            () = told, if matches!(known, Leadership::Remote { .. }) => return,
        }
    }
}

/// Sends the locally connected remoting clients and their recent deliveries to the leader.
async fn introduce_connected(service: &Service) {
    let node = &service.node;
    let of_client = |client_id: String| async move {
        // If the client has disconnected since, the leader is notified separately.
        let Some(profile) = node.clients.profile(&client_id) else { return };
        let (caller, told) = (caller(node, &client_id, &profile), Some(profile));
        service.introduce_to_leader(&caller, told.clone()).await;
        let is_connected = node.clients.is_connected(&client_id);
        let now = node.clients.profile(&client_id).filter(|_| is_connected);
        if now != told {
            // The client has since disconnected or left a group, and that update may have reached
            // the leader first. Send the current state again.
            service.tell_leader(&caller, now);
        }
    };
    let clients = futures::stream::iter(node.clients.connected_classic());
    let introduced = clients.map(of_client).buffer_unordered(INTRODUCTIONS_MAX);
    introduced.collect::<()>().await;
    let arrived = node.lanes.arrived_within(ARRIVED_WITHIN);
    // Send an empty batch first, because membership queries are waiting for the completion marker.
    for part in std::iter::once(&arrived[..0]).chain(arrived.chunks(ARRIVED_MAX)) {
        let maker = node.raft.broker_group_id();
        let arrived = part.iter().map(|receipt| handle::encode(receipt, maker)).collect();
        let all = AllIntroduced { node_id: node.config.node_id, arrived };
        // If the marker is lost, the leader proceeds after a timeout.
        if service.until_answered(&own_caller(node), &all).await.is_err() {
            break;
        }
    }
}

/// Returns a request context for acting on behalf of a client.
fn caller(node: &Node, client_id: &str, profile: &Profile) -> Caller {
    Caller {
        answer: node.memory.answer(client_id, &profile.address),
        client_id: client_id.to_owned(),
        language: profile.language.clone(),
        namespace: String::new(),
        address: profile.address.clone(),
        deadline: Instant::now() + SERVES_WITHIN,
        access: Access::default(),
    }
}

fn own_caller(node: &Node) -> Caller {
    let client_id = node.config.broker_name();
    let answer = node.memory.answer(&client_id, "");
    let [language, namespace, address] = Default::default();
    let (deadline, access) = (Instant::now() + SERVES_WITHIN, Access::default());
    Caller { client_id, language, namespace, address, deadline, answer, access }
}

/// A request that reports a client's profile from the node that the client is connected to.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Introduce {
    node_id: u64,
    /// The client's profile, or `None` if it has disconnected from the node.
    profile: Option<Profile>,
}

impl Call for Introduce {
    const NAME: &'static str = "introduce";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<(), Failure> {
        if self.node_id == node.config.node_id {
            // The local registry is already up to date for this node's clients.
            return Ok(());
        }
        let (id, elsewhere) = (&caller.client_id, Some(self.node_id));
        if let Some(term) = node.leading_term() {
            node.clients.told_since(term);
        }
        let changed = match &self.profile {
            Some(profile) if profile.kind == ClientKind::Classic => {
                node.clients.heartbeat(id, profile.clone(), elsewhere)?
            }
            Some(profile) => node.clients.introduce(id, profile.clone(), elsewhere)?,
            None => node.clients.disconnected(id, elsewhere),
        };
        node.clients.note_changed(changed);
        Ok(())
    }
}

/// A request that marks a node's client list as complete.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AllIntroduced {
    node_id: u64,
    /// The receipt handles of deliveries that recently reached the node's clients.
    arrived: Vec<String>,
}

impl Call for AllIntroduced {
    const NAME: &'static str = "all-introduced";
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<(), Failure> {
        if let Some(term) = node.leading_term() {
            node.clients.note_changed(node.clients.all_introduced(term, self.node_id));
        }
        consume::confirm(node, &self.arrived);
        Ok(())
    }
}

/// A request for the sorted IDs of the clients that share the queues of a consumer group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Members {
    pub(crate) group: String,
}

impl Call for Members {
    const NAME: &'static str = "members";
    type Answer = Vec<String>;

    fn subject(&self) -> Subject<'_> {
        Subject::group(&self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<Vec<String>, Failure> {
        node.until_introduced().await?;
        if node.clients.is_handed_out(&self.group) {
            return Err(Refusal::MixedGroup(self.group.clone()).into());
        }
        Ok(node.clients.members(&self.group))
    }
}

/// A request for the IDs and profiles of the clients in a consumer group or, with `producers`, in a
/// producer group. An empty producer group name selects all remoting producers.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Connected {
    pub(crate) group: String,
    pub(crate) producers: bool,
}

impl Call for Connected {
    const NAME: &'static str = "connected";
    type Answer = Vec<(String, Profile)>;

    fn subject(&self) -> Subject<'_> {
        Subject::default()
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<Self::Answer, Failure> {
        node.until_introduced().await?;
        if self.producers {
            return Ok(node.clients.producers(&self.group));
        }
        Ok(node.clients.consumers(&self.group))
    }
}

/// A request for the filter that the members of a consumer group have registered for a topic.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GroupFilter {
    pub(crate) topic: String,
    pub(crate) group: String,
}

impl Call for GroupFilter {
    const NAME: &'static str = "group-filter";
    type Answer = Option<TopicFilter>;

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    async fn carry_out(&self, node: &Node, _: &Caller) -> Result<Option<TopicFilter>, Failure> {
        node.until_introduced().await?;
        Ok(node.clients.filter(&self.group, &self.topic))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use raftmq_proto::raftmq as wire;
    use tokio::net::TcpListener;
    use tokio::sync::mpsc;
    use tokio::sync::watch;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::node::INTRODUCED_WITHIN;
    use crate::node::clients::ClientKind;
    use crate::node::clients::profile;
    use crate::node::notices::Notice;

    #[tokio::test(flavor = "multi_thread")]
    async fn members_hear_from_the_next_leader_of_a_member_that_came_before() {
        let (node, raft, _directory) = assemble_alone().await;
        let (leaders, leadership) = watch::channel(Leadership::None);
        let node = Node { leadership, ..node };
        let profile = profile(ClientKind::Classic, &["g"]);
        let changed = node.clients.introduce("c", profile, None).unwrap();
        let (stream, mut told) = mpsc::channel(1);
        node.clients.stream_opened("c", stream);
        node.clients.note_changed(changed);
        let next_leads = async {
            tokio::time::sleep(3 * ANNOUNCE_PAUSE).await;
            leaders.send_replace(Leadership::Local { term: 1 });
            told.recv().await
        };
        let told = tokio::select! {
            () = announce_changes(&node) => panic!("the notification loop ended"),
            told = tokio::time::timeout(TELL_TIMEOUT, next_leads) => told,
        };
        let (notice, _held) = told.expect("the member should be notified").unwrap();
        assert!(matches!(notice, Notice::MembersChanged(group) if group == "g"));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn members_are_told_at_once_that_their_group_has_changed() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let profile = profile(ClientKind::Classic, &["g"]);
        let changed = node.clients.introduce("c", profile, None).unwrap();
        let (stream, mut told) = mpsc::channel(1);
        node.clients.stream_opened("c", stream);
        node.clients.note_changed(changed);
        assert!(announce_changes(&node).now_or_never().is_none());
        assert!(told.try_recv().is_ok());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_that_stops_tells_the_next_one_of_its_clients() {
        let (node, raft, _directory) = assemble_alone().await;
        let next = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_address = next.local_addr().unwrap().to_string();
        let (leaders, leadership) = watch::channel(Leadership::Local { term: 1 });
        let stop = CancellationToken::new();
        stop.cancel();
        let mut running = Box::pin(run(Service::new(Node { leadership, ..node }), stop));
        assert!(running.as_mut().now_or_never().is_none(), "the task must wait for a new leader");
        leaders.send_replace(Leadership::Remote { term: 2, node_id: 2, peer_address });
        let told = async { tokio::join!(next.accept(), running).0 };
        tokio::time::timeout(Duration::from_secs(30), told).await.unwrap().unwrap();
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_leader_that_has_to_catch_up_first_is_told_of_all_clients() {
        let (node, raft, _directory) = assemble_alone().await;
        let profile = profile(ClientKind::Classic, &["g"]);
        for caller in [caller(&node, "c", &profile), own_caller(&node)] {
            // With a short timeout the leader would omit these clients, and they would release
            // their queues.
            assert!(caller.remaining() > 10 * TELL_TIMEOUT);
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_leads_next_is_not_told_that_all_are_known_whom_the_leader_before_it_heard_of() {
        let (node, raft, _directory) = assemble_alone().await;
        let peer_address = "127.0.0.1:1".to_owned();
        let before = Leadership::Remote { term: 1, node_id: 2, peer_address };
        let (leaders, leadership) = watch::channel(before);
        let (service, stop) =
            (Service::new(Node { leadership, ..node.clone() }), CancellationToken::new());
        let mut introducing = Box::pin(introduce_all(&service, &stop));
        assert!(introducing.as_mut().now_or_never().is_none());
        leaders.send_replace(Leadership::Local { term: 2 });
        assert!(introducing.as_mut().now_or_never().is_none());
        let own = [node.config.node_id];
        let told = node.clients.until_introduced(2, &own, INTRODUCED_WITHIN);
        assert!(told.now_or_never().is_none());
        drop(introducing);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_leader_hears_last_what_a_client_did_last() {
        let (node, raft, _directory) = assemble_alone().await;
        let (_leaders, leadership) = watch::channel(Leadership::None);
        let service = Service::new(Node { leadership, ..node });
        let caller = own_caller(&service.node);
        let profile = profile(ClientKind::Classic, &[]);
        // The first update stays in flight, because there is no leader.
        for word in [Some(profile.clone()), Some(profile), None] {
            service.tell_leader(&caller, word);
        }
        let next = service.telling.next(&caller.client_id);
        assert!(next.is_some_and(|(_, profile)| profile.is_none()));
        assert!(service.telling.next(&caller.client_id).is_none());

        let receipt = wire::Receipt { group_id: 1, topic_id: 2, queue_id: 3, offset: 4, nonce: 5 };
        let arrived = vec![handle::encode(&receipt, 0)];
        AllIntroduced { node_id: 2, arrived }.carry_out(&service.node, &caller).await.unwrap();
        assert_eq!(service.node.lanes.arrived_within(ARRIVED_WITHIN), [receipt]);
        raft.shutdown().await;
    }
}
