//! Who the members of a consumer group are: the leader knows it, and so every node answers the same.
//!
//! A node tells the leader what its clients say that they are, and when they go. After an election, all nodes tell the new
//! leader again; until every node has done so, questions for members wait: a client that misses itself in the answer gives
//! up all its queues. They also tell it which deliveries reached clients lately: the previous leader may have crashed before
//! it renewed them.
//!
//! Not here: what is kept of a client (`node::clients`).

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

/// How long a node that stops waits for another leader, to tell it of its clients: if it led until now, the next leader
/// waits for that.
const LAST_WORDS_WITHIN: Duration = Duration::from_millis(200);
/// Clients that are introduced to a new leader at the same time.
const INTRODUCTIONS_MAX: usize = 32;
/// What arrived at a client longer ago was renewed by the leader of that time, even if it took a while to elect another.
const ARRIVED_WITHIN: Duration = Duration::from_secs(5);
/// Most of these deliveries that one call tells a new leader.
const ARRIVED_MAX: usize = 1024;
/// Time between two announcements: many clients may come or go at once, and then their groups are told once.
const ANNOUNCE_PAUSE: Duration = Duration::from_millis(50);
/// How long a word to the leader may take.
const TELL_TIMEOUT: Duration = Duration::from_secs(3);
/// The same for a new leader that is told who is connected: it answers once it has applied what it lacks.
const SERVES_WITHIN: Duration = Duration::from_secs(60);

/// What a client is, `None` when it has gone, and who says so.
type Word = (Caller, Option<Profile>);

/// The clients of which the leader is being told something, by id, each with what it is to be told next.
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
    /// The caller says what it is.
    ///
    /// # Errors
    /// The client id belongs to another user, or this node knows as many clients as it can.
    pub(crate) fn introduce(&self, caller: &Caller, profile: Profile) -> Result<(), Refusal> {
        let (clients, profile) = (&self.node.clients, of_user(caller, profile));
        self.introduced(caller, clients.introduce(&caller.client_id, profile, None)?);
        Ok(())
    }

    /// The same with a heartbeat of a classic client, which names the groups of its own process. `open_stream` runs when
    /// the client is known and before its groups are told: a new member that missed the notice would wait 20 s for its queues.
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
        // With what is known of it since it came.
        if let Some(profile) = self.node.clients.profile(&caller.client_id) {
            self.tell_leader(caller, Some(profile));
        }
    }

    /// Like [`Self::introduce`]. The leader knows it when this returns, unless there is no leader.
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

    /// The caller is no longer connected to this node.
    pub(crate) fn disconnected(&self, caller: &Caller) {
        let clients = &self.node.clients;
        clients.note_changed(clients.disconnected(&caller.client_id, None));
        self.tell_leader(caller, None);
    }

    /// The leader decides by what it knows of clients, and they may be connected to this node only. Of each it is told
    /// one thing after the other: an old heartbeat that came last would bring back a member that has left.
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
        // Lost ones are followed by others.
        let answer = self.until_answered(caller, &introduce).await;
        if let (Err(Refusal::ForeignClient(_)), Some(profile)) = (answer, &introduce.profile) {
            // This node did not know the owner of the id, and must not keep it out.
            self.node.clients.remove_of(&caller.client_id, profile.user.as_deref());
        }
    }
}

/// The profile, with the user who signed it as its owner.
fn of_user(caller: &Caller, profile: Profile) -> Profile {
    Profile { user: caller.access.user.as_deref().map(str::to_owned), ..profile }
}

/// Tells members that their group has changed, and a new leader who is connected here; until `stop`, or a moment later if the
/// leader does not know it yet.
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
        // The leader does it, unless it died before it heard of the change. This node may be the next one.
        let _ = tokio::time::timeout(TELL_TIMEOUT, node.until_leading()).await;
        let groups = node.clients.take_changed();
        if node.leading_term().is_some() && !groups.is_empty() {
            node.notify_members(groups).await;
        }
        // Not before: a member reads the queues that a new one has taken over until it is told.
        tokio::time::sleep(ANNOUNCE_PAUSE).await;
    }
}

/// Ends when the leader has been told after `stop`.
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
            // First, so that no other leader hears "these were all" before it has heard of all.
            () = super::until_changed(&mut leadership, &known) => (),
            () = told, if matches!(known, Leadership::Remote { .. }) => return,
        }
    }
}

/// Tells the leader who is connected here.
async fn introduce_connected(service: &Service) {
    let node = &service.node;
    let of_client = |client_id: String| async move {
        // It went meanwhile: the leader hears of that without this.
        let Some(profile) = node.clients.profile(&client_id) else { return };
        let (caller, told) = (caller(node, &client_id, &profile), Some(profile));
        service.introduce_to_leader(&caller, told.clone()).await;
        let is_connected = node.clients.is_connected(&client_id);
        let now = node.clients.profile(&client_id).filter(|_| is_connected);
        if now != told {
            // It went meanwhile, or left a group, and the leader may have heard of that first.
            service.tell_leader(&caller, now);
        }
    };
    let clients = futures::stream::iter(node.clients.connected_classic());
    let introduced = clients.map(of_client).buffer_unordered(INTRODUCTIONS_MAX);
    introduced.collect::<()>().await;
    let arrived = node.lanes.arrived_within(ARRIVED_WITHIN);
    // The first has none: others wait for it.
    for part in std::iter::once(&arrived[..0]).chain(arrived.chunks(ARRIVED_MAX)) {
        let maker = node.raft.broker_group_id();
        let arrived = part.iter().map(|receipt| handle::encode(receipt, maker)).collect();
        let all = AllIntroduced { node_id: node.config.node_id, arrived };
        // Without it the leader continues after a while.
        if service.until_answered(&own_caller(node), &all).await.is_err() {
            break;
        }
    }
}

/// A client for which this node speaks.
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

/// What the caller is, as the node says to which it is connected.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Introduce {
    node_id: u64,
    /// `None`: it is no longer connected there.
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
            // It knows better.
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

/// A node has introduced all its clients.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AllIntroduced {
    node_id: u64,
    /// Receipt handles of deliveries that went to them lately.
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

/// Ids of the clients that share the queues of a group, in order.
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

/// The clients of a consumer group, or those with a producer in a group of producers, by id. Without a name: all classic
/// producers.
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

/// With which filter a consumer group reads a topic, as its members say.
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
            () = announce_changes(&node) => panic!("never"),
            told = tokio::time::timeout(TELL_TIMEOUT, next_leads) => told,
        };
        let (notice, _held) = told.expect("nobody was told").unwrap();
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
        assert!(running.as_mut().now_or_never().is_none(), "it does not know yet who leads now");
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
            // Otherwise it would answer without them, and they would give up their queues.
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
        // The first waits for a leader.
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
