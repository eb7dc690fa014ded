//! The only way in: every protocol turns what a client asks for into a call, and gets an answer or a refusal.
//!
//! Any node takes any call. It checks the call and whether its user may make it, the leader carries it out, and every other
//! node passes it on to the leader over the peer port.
//!
//! While there is no leader a call is held until one is known or its deadline is near. A call whose outcome got lost
//! on the way is repeated (see [`Call`]), but not once [`LEADERS_LOST_MAX`] leaders were lost with it: it may be what
//! ended them.
//!
//! The calls of operators have other rules: see [`operator`].

pub(crate) mod access;
pub(crate) mod create;
pub(crate) mod members;
pub(crate) mod operator;
mod permissions;
mod pull;
mod relay;
pub(crate) mod traffic;

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::names;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::ProposeError;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::watch;
use tokio::time::Instant;

use self::members::Telling;
use self::pull::Unreported;
pub(crate) use self::relay::RelayService;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use self::relay::fuzz;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Limit;
use crate::call::Refusal;
use crate::call::Subject;
use crate::log::proposer;
use crate::node::Node;
use crate::node::memory::too_many_answers;
use crate::state::definitions::Kind;

/// How long before its deadline a call that is held is answered.
const ANSWER_BEFORE: Duration = Duration::from_millis(150);
/// Calls that may be under way at once. Each costs some memory.
const CALLS_MAX: usize = 20_000;
/// The same for those that wait for messages, which are counted apart: many idle consumers must not
/// keep producers out.
const WAITING_MAX: usize = 20_000;
/// How long a node that stops still waits for messages. Those that the leader is just handing out would otherwise get lost on
/// the way, and come back only after their invisible time.
const LAST_MESSAGES_WITHIN: Duration = Duration::from_secs(1);
/// Leaders whose connection may break while they handle a call, before it is given up.
const LEADERS_LOST_MAX: usize = 2;
/// First pause before a call is tried again without news about the leader. Each further one is twice as long.
const RETRY_AFTER: Duration = Duration::from_millis(30);
/// Longest pause.
const RETRY_AFTER_MAX: Duration = Duration::from_millis(480);

/// Takes calls. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) node: Node,
    calls: Arc<Semaphore>,
    waiting: Arc<Semaphore>,
    telling: Arc<Telling>,
    unreported: Arc<Unreported>,
}

impl Service {
    pub(crate) fn new(node: Node) -> Self {
        let places = |count| Arc::new(Semaphore::new(count));
        let (calls, waiting) = (places(CALLS_MAX), places(WAITING_MAX));
        Self { node, calls, waiting, telling: Arc::default(), unreported: Arc::default() }
    }

    /// Checks a call, and brings it to the leader.
    ///
    /// # Errors
    /// See the call; and when no leader was found in time.
    pub(crate) fn call<'a, C: Call>(
        &'a self,
        caller: &'a Caller,
        call: &'a C,
    ) -> BoxFuture<'a, Result<C::Answer, Refusal>> {
        // Boxed, so that all that a call may wait for is no part of the type of each function that makes one: the compiler
        // would go through it again for each of them.
        Box::pin(self.check_and_bring(caller, call))
    }

    async fn check_and_bring<C: Call>(
        &self,
        caller: &Caller,
        call: &C,
    ) -> Result<C::Answer, Refusal> {
        self.node.allow(&caller.access, call.subject())?;
        check_names(call.subject())?;
        call.check(&self.node)?;
        let _held = self.node.memory.hold_decoded(&caller.address, call.decoded_bytes())?;
        let Some(nothing) = call.nothing() else {
            let _place = self.place(false)?;
            return self.until_answered(caller, call).await;
        };
        if !caller.answer.has_room() {
            return Err(too_many_answers());
        }
        let _place = self.place(true)?;
        let answer = tokio::select! {
            biased;
            answer = self.until_answered(caller, call) => answer?,
            () = self.until_waits_end() => nothing,
        };
        // What the user may do can have changed meanwhile.
        self.node.allow(&caller.access, call.subject())?;
        Ok(answer)
    }

    /// Resolves when this node stops and nobody is to wait for messages here any more: that would delay shutdown, and end
    /// with an error.
    async fn until_waits_end(&self) {
        self.node.stop.cancelled().await;
        tokio::time::sleep(LAST_MESSAGES_WITHIN).await;
    }

    fn place(&self, waits: bool) -> Result<OwnedSemaphorePermit, Refusal> {
        let (places, limit) = match waits {
            true => (&self.waiting, Limit::Polls { max: WAITING_MAX }),
            false => (&self.calls, Limit::Requests { max: CALLS_MAX }),
        };
        places.clone().try_acquire_owned().map_err(|_| Refusal::over_limit(limit))
    }

    async fn until_answered<C: Call>(
        &self,
        caller: &Caller,
        call: &C,
    ) -> Result<C::Answer, Refusal> {
        let give_up = caller.deadline.checked_sub(ANSWER_BEFORE).unwrap_or(caller.deadline);
        let mut leadership = self.node.leadership.clone();
        let mut lost = Vec::new();
        let mut retry_after = RETRY_AFTER;
        loop {
            let known = leadership.borrow_and_update().clone();
            match &known {
                // A leader that lost its majority gets no answer: then the call is held like any other.
                Leadership::Local { .. } => {
                    let outcome =
                        tokio::time::timeout_at(give_up, carry_out(&self.node, caller, call));
                    match outcome.await {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(Failure::Refused(refusal))) => return Err(refusal),
                        Ok(Err(Failure::Elsewhere(error))) => {
                            tracing::debug!(%error, "trying again");
                        }
                        Err(_) => tracing::debug!("no outcome in time"),
                    }
                }
                // A stalled or partitioned leader never answers, even after the others have elected a new one.
                Leadership::Remote { peer_address, .. } => tokio::select! {
                    biased;
                    answer = relay::ask(&self.node, peer_address, caller, call) => match answer {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(Failure::Refused(refusal))) => return Err(refusal),
                        Ok(Err(Failure::Elsewhere(error))) => {
                            tracing::debug!(%error, "the asked node did not carry out a call");
                        }
                        Err(status) => {
                            tracing::debug!(%status, "a relayed call failed");
                            // What the leader itself answers has no source.
                            if status.source().is_some() && !lost.contains(&known) {
                                lost.push(known.clone());
                            }
                            if lost.len() >= LEADERS_LOST_MAX {
                                return Err(leaders_lost());
                            }
                        }
                    },
                    () = until_changed(&mut leadership, &known) => {
                        tracing::debug!("the leader changed while a call was with it");
                        continue;
                    }
                },
                Leadership::None => (),
            }
            // Held until there is news, or for a moment when the failure was only passing.
            let until = give_up.min(Instant::now() + retry_after);
            tokio::select! {
                () = until_changed(&mut leadership, &known) => retry_after = RETRY_AFTER,
                () = tokio::time::sleep_until(until) => {
                    retry_after = RETRY_AFTER_MAX.min(retry_after * 2);
                }
            }
            if Instant::now() >= give_up {
                metrics::counter!("raftmq_requests_without_leader_total").increment(1);
                return Err(not_in_time(&self.node, &known));
            }
        }
    }
}

/// Carries out a call at this node, if it leads.
///
/// A leader whose process was paused may not know yet that another node took over, nor what was stored since. So it confirms
/// that it still leads before it refuses a call because of its state: a consumer resets an offset that is refused.
async fn carry_out<C: Call>(node: &Node, caller: &Caller, call: &C) -> Result<C::Answer, Failure> {
    let not_leading = || Failure::Elsewhere(ProposeError::NotLeader);
    let term = node.leading_term().ok_or_else(not_leading)?;
    let outcome = carry_out_by_state(node, caller, call).await;
    let is_to_be_confirmed =
        matches!(&outcome, Err(Failure::Refused(refusal)) if refusal.depends_on_state());
    if is_to_be_confirmed
        && (Box::pin(node.raft.confirm_leadership()).await.is_err()
            || node.leading_term() != Some(term))
    {
        return Err(not_leading());
    }
    outcome
}

async fn carry_out_by_state<C: Call>(
    node: &Node,
    caller: &Caller,
    call: &C,
) -> Result<C::Answer, Failure> {
    // Another broker group may have deleted the topic, and messages that are stored in it now would go with it.
    if let Some(topic) = call.stores_in()
        && !node.is_synced()
    {
        let is_shared = node.state.read().is_shared(Kind::Topic, topic);
        if is_shared && !Box::pin(node.until_synced()).await {
            return Err(Failure::Elsewhere(ProposeError::NotLeader));
        }
    }
    if let Some(topic) = call.stores_in()
        && let Some(broker_group_id) = node.moved_to(topic).await
    {
        return Box::pin(relay::ask_broker_group(node, broker_group_id, caller, call)).await;
    }
    if C::CREATES {
        let Subject { topic, group } = call.subject();
        if let Some(topic) = topic {
            create::topic(node, topic).await?;
        }
        if let Some(group) = group {
            create::group(node, group).await?;
        }
    }
    proposer::for_client(&caller.address, call.carry_out(node, caller)).await
}

/// Checks the names of what a call is about.
pub(crate) fn check_names(subject: Subject<'_>) -> Result<(), Refusal> {
    if let Some(topic) = subject.topic {
        names::topic(topic).map_err(|error| Refusal::topic_name(&error))?;
    }
    if let Some(group) = subject.group {
        names::consumer_group(group).map_err(|error| Refusal::group_name(&error))?;
    }
    Ok(())
}

/// Waits until another node leads than `known`. Forever when Raft has ended: the process will, too.
async fn until_changed(leadership: &mut watch::Receiver<Leadership>, known: &Leadership) {
    if leadership.wait_for(|now| now != known).await.is_err() {
        std::future::pending().await
    }
}

fn not_in_time(node: &Node, known: &Leadership) -> Refusal {
    let broker_group = &node.config.broker_group;
    Refusal::Unavailable(match known {
        Leadership::None => format!(
            "broker group {broker_group} has no leader at the moment (a majority of its nodes must be up); try again"
        ),
        _ => format!("the leader of broker group {broker_group} did not answer in time; try again"),
    })
}

fn leaders_lost() -> Refusal {
    Refusal::Unavailable(format!(
        "{LEADERS_LOST_MAX} leaders were lost while they handled this request; it is not tried again"
    ))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::consume::Pull;
    use crate::consume::Receive;
    use crate::lanes::Filter;
    use crate::produce::Recall;

    /// Leaders that die of what they are sent. `next` tells who leads after a given number of them have died.
    async fn lose_leaders(
        listener: TcpListener,
        leaders: watch::Sender<Leadership>,
        next: impl Fn(u64) -> Leadership,
    ) {
        for count in 1.. {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut bytes = [0; 64];
            connection.read_exact(&mut bytes).await.unwrap();
            drop(connection);
            leaders.send_replace(next(count));
        }
    }

    /// What a call is answered that ends with a refusal where it is carried out.
    async fn call(next: impl Fn(u64, Leadership) -> Leadership) -> Refusal {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_address = listener.local_addr().unwrap().to_string();
        let remote = |term| {
            let peer_address = peer_address.clone();
            Leadership::Remote { term, node_id: term, peer_address }
        };
        let (leaders, leadership) = watch::channel(remote(0));
        let (node, _raft, _directory) = assemble_alone().await;
        let caller = Caller::for_test(&node);
        let service = Service::new(Node { leadership, ..node });
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        tokio::select! {
            answer = service.call(&caller, &recall) => answer.unwrap_err(),
            () = lose_leaders(listener, leaders, |count| next(count, remote(count))) => panic!("never"),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_call_outlives_a_leader_that_dies() {
        let here = call(|_, _| Leadership::Local { term: 1 }).await;
        assert_eq!(here, Refusal::TopicNotFound("t".to_owned()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_may_lead_no_more_refuses_nothing_because_of_its_state() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = node.until_leading().await;
        let caller = Caller::for_test(&node);
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        let outcome = carry_out(&node, &caller, &recall).await;
        assert!(matches!(outcome, Err(Failure::Refused(Refusal::TopicNotFound(_)))));
        let (_leaders, leadership) = watch::channel(Leadership::Local { term });
        let node = Node { leadership, ..node };
        raft.shutdown().await;
        let outcome = carry_out(&node, &caller, &recall).await;
        assert!(matches!(outcome, Err(Failure::Elsewhere(_))));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_waits_for_messages_is_answered_when_the_node_stops() {
        let (node, raft, _directory) = assemble_alone().await;
        let (caller, stop) = (Caller::for_test(&node), node.stop.clone());
        let (_leaders, leadership) = watch::channel(Leadership::None);
        let service = Service::new(Node { leadership, ..node });
        let wait = Duration::from_secs(9);
        let receive = Receive {
            topic: "t".to_owned(),
            group: "g".to_owned(),
            filter: Filter::All,
            count: 1,
            wait,
            invisible: Duration::from_secs(30),
            renew: false,
            attempt_hash: 0,
            one_per_message_group: false,
        };
        let pull = Pull::for_test(7, wait);
        stop.cancel();
        let (received, pulled) =
            tokio::join!(service.call(&caller, &receive), service.call(&caller, &pull));
        assert!(received.unwrap().is_empty());
        assert_eq!(pulled.unwrap().next_offset, 7);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_a_call_takes_when_it_is_decoded_is_counted() {
        use raftmq_proto::raftmq as wire;

        use crate::log::Record;
        use crate::produce::SendMessages;
        let (node, raft, _directory) = assemble_alone().await;
        let (caller, service) = (Caller::for_test(&node), Service::new(node.clone()));
        let others = node.memory.request(None);
        others.add(64 << 20);
        let tags = Vec::from_iter((0..2500).map(|tag| tag.to_string()));
        let filter = Filter::parse(wire::FilterType::Tag, &tags.join("||")).unwrap();
        let pull = Pull { filter, ..Pull::for_test(0, Duration::ZERO) };
        let (topic, message_id) = ("t".to_owned(), "id".to_owned());
        let message =
            wire::Message { topic, message_id, keys: tags, body: "x".into(), ..Default::default() };
        let send = SendMessages::new("t".to_owned(), vec![Record::new(message)], Some(0));
        let no_room = Some(Refusal::OverLimit(Limit::RequestBytes));
        assert_eq!(service.call(&caller, &pull).await.err(), no_room);
        assert_eq!(service.call(&caller, &send).await.err(), no_room);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_call_that_ends_each_leader_is_given_up() {
        assert_eq!(call(|_, next| next).await, leaders_lost());
    }
}
