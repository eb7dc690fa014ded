//! The protocol-independent entry point for client requests.
//!
//! Each protocol decodes a request into a [`Call`] and passes it to [`Service`]. Any node accepts
//! any request, and authorizes and validates it. The leader then executes the request, and a
//! follower forwards it to the leader over the peer port.
//!
//! While there is no leader, a request waits until one is elected or its deadline is near. A
//! request with an unknown outcome is retried, so handlers must tolerate duplicates. Retries stop
//! once [`LEADERS_LOST_MAX`] leaders have failed while handling the request, because the request
//! itself may be crashing them.
//!
//! Admin requests follow different rules; see [`operator`].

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

/// The margin before its deadline at which a pending request fails, so that the client still gets
/// the error.
const ANSWER_BEFORE: Duration = Duration::from_millis(150);
/// The maximum number of concurrent requests, which bounds their memory usage.
const CALLS_MAX: usize = 20_000;
/// The maximum number of concurrent long polls. They have a separate limit, so that many idle
/// consumers cannot lock out producers.
const WAITING_MAX: usize = 20_000;
/// The time for which a stopping node keeps long polls open. Otherwise messages that the leader is
/// just delivering would be lost in transit and redelivered only after their invisible time.
const LAST_MESSAGES_WITHIN: Duration = Duration::from_secs(1);
/// The number of leaders whose connection breaks while handling a request, after which the request
/// is no longer retried.
const LEADERS_LOST_MAX: usize = 2;
/// The initial retry backoff while the leader is unchanged. It doubles with each retry.
const RETRY_AFTER: Duration = Duration::from_millis(30);
/// The maximum retry backoff.
const RETRY_AFTER_MAX: Duration = Duration::from_millis(480);

/// Admits client requests and routes them to the leader. Cheap to clone.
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

    /// Authorizes and validates a request, then executes it on the leader.
    ///
    /// # Errors
    /// Returns the error of the checks or the handler, or [`Refusal::Unavailable`] if no leader
    /// responds before the deadline.
    pub(crate) fn call<'a, C: Call>(
        &'a self,
        caller: &'a Caller,
        call: &'a C,
    ) -> BoxFuture<'a, Result<C::Answer, Refusal>> {
        // Boxing keeps this large future out of the type of every caller, where the compiler would
        // process it again each time.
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
        // The user's permissions may have changed during the long poll.
        self.node.allow(&caller.access, call.subject())?;
        Ok(answer)
    }

    /// Completes when long polls must end because the node is stopping. Otherwise they would delay
    /// shutdown and then fail.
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
                // A leader that has lost its quorum never completes the request, so apply the same
                // timeout as when there is no leader.
                Leadership::Local { .. } => {
                    let outcome =
                        tokio::time::timeout_at(give_up, carry_out(&self.node, caller, call));
                    match outcome.await {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(Failure::Refused(refusal))) => return Err(refusal),
                        Ok(Err(Failure::Elsewhere(error))) => {
                            tracing::debug!(%error, "retrying the request");
                        }
                        Err(_) => tracing::debug!("request timed out on the leader"),
                    }
                }
                // Also watch for a leader change: a stalled or partitioned leader never responds,
                // even after a new one is elected.
                Leadership::Remote { peer_address, .. } => tokio::select! {
                    biased;
                    answer = relay::ask(&self.node, peer_address, caller, call) => match answer {
                        Ok(Ok(answer)) => return Ok(answer),
                        Ok(Err(Failure::Refused(refusal))) => return Err(refusal),
                        Ok(Err(Failure::Elsewhere(error))) => {
                            tracing::debug!(%error, "peer did not execute the forwarded request");
                        }
                        Err(status) => {
                            tracing::debug!(%status, "failed to forward the request");
                            // Only transport errors have a source; a status from the leader has
                            // none.
                            if status.source().is_some() && !lost.contains(&known) {
                                lost.push(known.clone());
                            }
                            if lost.len() >= LEADERS_LOST_MAX {
                                return Err(leaders_lost());
                            }
                        }
                    },
                    () = until_changed(&mut leadership, &known) => {
                        tracing::debug!("leader changed during a forwarded request");
                        continue;
                    }
                },
                Leadership::None => (),
            }
            // Wait for a leader change, or back off briefly in case the failure was transient.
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

/// Executes a request if this node is the leader.
///
/// A leader whose process was paused may have been replaced and have stale state. It therefore
/// confirms its leadership before returning an error that depends on the state. For example, a
/// consumer resets its offset when that offset is rejected.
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
    // Wait for the metadata sync. Another broker group may have deleted the topic, and messages
    // stored now would be deleted with it.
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

/// Validates the topic and consumer group names of a request.
pub(crate) fn check_names(subject: Subject<'_>) -> Result<(), Refusal> {
    if let Some(topic) = subject.topic {
        names::topic(topic).map_err(|error| Refusal::topic_name(&error))?;
    }
    if let Some(group) = subject.group {
        names::consumer_group(group).map_err(|error| Refusal::group_name(&error))?;
    }
    Ok(())
}

/// Waits until the leadership differs from `known`. Never completes if Raft has stopped, because
/// the process then exits.
async fn until_changed(leadership: &mut watch::Receiver<Leadership>, known: &Leadership) {
    if leadership.wait_for(|now| now != known).await.is_err() {
        std::future::pending().await
    }
}

fn not_in_time(node: &Node, known: &Leadership) -> Refusal {
    let broker_group = &node.config.broker_group;
    Refusal::Unavailable(match known {
        Leadership::None => format!(
            "broker group {broker_group} has no leader (a quorum of its nodes must be running); \
             retry later"
        ),
        _ => format!("timed out waiting for the leader of broker group {broker_group}; retry"),
    })
}

fn leaders_lost() -> Refusal {
    Refusal::Unavailable(format!(
        "{LEADERS_LOST_MAX} leaders failed while handling this request; it will not be retried"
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

    /// Simulates leaders that crash when they receive a request. `next` returns the leadership
    /// after a given number of crashes.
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

    /// Sends a request that any leader would reject while remote leaders crash, and returns the
    /// error.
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
