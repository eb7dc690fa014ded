//! The protocol-independent entry point for client requests.
//!
//! Each protocol decodes a request into a [`BrokerRequest`] and passes it to [`Service`]. Any node
//! accepts any request, and authorizes and validates it. The leader then executes the request, and
//! a follower forwards it to the leader over the peer port. `routing` selects the broker group.
//!
//! While there is no leader, a request waits until one is elected or its deadline is near. A
//! request with an unknown outcome is retried, so handlers must tolerate duplicates. Retries stop
//! once `LEADER_FAILURES_MAX` leaders have failed while handling the request, because the request
//! itself may be crashing them.
//!
//! A protocol has no access to the node itself. What it needs besides requests is in `authorization`,
//! `clients`, `budgets` and `lookup`.
//!
//! Admin requests have their own entry point, `raftmq-admin`. A protocol that instead serves an admin
//! read from this node's state calls [`Service::catch_up`] first.

pub(crate) mod access;
pub mod audit;
mod authorization;
mod budgets;
mod claims;
mod clients;
pub mod create;
mod deferred;
pub mod discovery;
mod follower_reads;
mod forward;
mod lookup;
pub mod members;
mod merge;
pub mod outbox;
mod peer_port;
mod placement;
mod pull;
mod read_index;
mod registry;
mod routing;
pub mod sessions;
mod spread;
pub mod standby;
pub mod throughput;

use std::borrow::Cow;
use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use futures::future::Either;
use raftmq_proto::names;
use raftmq_raft_store::{Leadership, ProposeError};
use raftmq_state::ApplyError;
use raftmq_transport::{Quota, QuotaPermit};
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::claims::ClaimGuard;
use self::follower_reads::FollowerReads;
use self::members::PendingRegistrations;
pub use self::peer_port::{core_requests, peer_routes, with_peer_service};
pub use self::registry::RequestRegistry;
use self::registry::{AnyRequest, AnyResponse};
use crate::admission::memory::response_budget_exceeded;
use crate::log::proposer;
use crate::node::Node;
use crate::node::moves::{Location, TopicAccess};
pub use crate::node::placement::{BrokerGroupId, Placement};
use crate::remote::ForwardError;
use crate::request::{
    AuthContext, AutoCreation, BrokerRequest, DEADLINE_MARGIN, HandleError, Limit, RequestContext,
    RequestError, Resources,
};

/// The time for which a stopping node keeps long polls open. Otherwise messages that the leader is
/// just delivering would be lost in transit and redelivered only after their invisible time.
const LONG_POLL_SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// The number of leaders whose connection breaks while handling a request, after which the request
/// is no longer retried.
const LEADER_FAILURES_MAX: usize = 2;
/// The initial retry backoff while the leader is unchanged. It doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_millis(30);
/// The maximum retry backoff.
const BACKOFF_MAX: Duration = Duration::from_millis(480);

/// Admits client requests and routes them to the leader. Cheap to clone.
#[derive(Clone)]
pub struct Service {
    /// The local node. It is private, so that a protocol depends only on the methods of this type.
    node: Node,
    request_permits: Arc<Quota>,
    /// Requests that carry messages have a separate limit, so that a peak cannot lock out consumers.
    send_permits: Arc<Quota>,
    /// Long polls have a separate limit, so that many idle consumers cannot lock out producers.
    long_poll_permits: Arc<Quota>,
    /// The clients whose connection or disconnection this node is currently reporting to the
    /// leader.
    pending_registrations: Arc<PendingRegistrations>,
    follower_reads: Arc<FollowerReads>,
    merger: Arc<raftmq_env::sync::Mutex<merge::Merger>>,
}

impl Service {
    /// Creates the service. Concurrency limits are shared only between clones, so a node should
    /// have one instance.
    pub fn new(node: Node) -> Self {
        Self {
            request_permits: Quota::new(node.memory.limits.requests),
            send_permits: Quota::new(node.memory.limits.requests),
            long_poll_permits: Quota::new(node.memory.limits.requests),
            node,
            pending_registrations: Arc::default(),
            follower_reads: Arc::default(),
            merger: Arc::default(),
        }
    }

    /// Returns the state of type `T` that a front end keeps on this node. See [`Node::extension`].
    pub fn extension<T: std::any::Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.node.extension()
    }

    /// Authorizes and validates a request, then executes it on the leader of its topic's broker group.
    ///
    /// # Errors
    /// Returns the error of the checks or the handler, or [`RequestError::Unavailable`] if no
    /// leader responds before the deadline.
    pub fn call<'a, C: BrokerRequest>(
        &'a self,
        context: &'a RequestContext,
        request: &'a C,
    ) -> impl Future<Output = Result<C::Response, RequestError>> + Send + use<'a, C> {
        self.call_any(None, context, request)
            .map_ok(move |response| self.complete(context, request, response))
    }

    /// Restores the type of a response, and adds its messages to the rates of the client.
    fn complete<C: BrokerRequest>(
        &self,
        context: &RequestContext,
        request: &C,
        response: AnyResponse,
    ) -> C::Response {
        let response = registry::downcast::<C>(response);
        self.record_transfer(context, request.transfer(&response));
        response
    }

    fn call_any<'a>(
        &'a self,
        broker_group: Option<BrokerGroupId>,
        context: &'a RequestContext,
        request: &'a dyn AnyRequest,
    ) -> BoxFuture<'a, Result<AnyResponse, RequestError>> {
        match self.check(&context.access, request) {
            Ok(()) => self.call_any_checked(broker_group, context, request),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// Executes a request that has passed [`Self::check`], without adding it to the rates of the client.
    fn call_checked<'a, C: BrokerRequest>(
        &'a self,
        context: &'a RequestContext,
        request: &'a C,
    ) -> impl Future<Output = Result<C::Response, RequestError>> + Send + use<'a, C> {
        self.call_any_checked(None, context, request).map_ok(registry::downcast::<C>)
    }

    fn call_any_checked<'a>(
        &'a self,
        broker_group: Option<BrokerGroupId>,
        context: &'a RequestContext,
        request: &'a dyn AnyRequest,
    ) -> BoxFuture<'a, Result<AnyResponse, RequestError>> {
        Box::pin(self.admit_and_execute(broker_group, context, request).inspect_err(move |error| {
            if let RequestError::TopicNotFound(topic) = error {
                self.node.record_missing_topic(topic, &context.address);
            } else if let RequestError::GroupNotFound(group) = error {
                self.node.record_missing_consumer_group(group, &context.address);
            }
        }))
    }

    /// Validates the content of a request, so that a front end can keep an invalid one out of a batch.
    ///
    /// # Errors
    /// Returns the error of [`BrokerRequest::validate`].
    pub fn validate(&self, request: &impl BrokerRequest) -> Result<(), RequestError> {
        BrokerRequest::validate(request, &self.node)
    }

    /// Validates the topic and consumer group names of a request.
    ///
    /// # Errors
    /// Fails if RocketMQ would reject a name, unless it is the name of an existing JMS destination.
    pub fn validate_names(&self, resources: Resources<'_>) -> Result<(), RequestError> {
        if let Some(topic) = resources.topic
            && let Err(error) = names::validate_topic(topic)
            && !create::has_topic(&self.node.state.read(), topic)
        {
            return Err(RequestError::topic_name(&error));
        }
        let group = resources.group.map_or(Ok(()), names::validate_consumer_group);
        group.map_err(|error| RequestError::group_name(&error))
    }

    /// Authorizes and validates a request.
    fn check(&self, access: &AuthContext, request: &dyn AnyRequest) -> Result<(), RequestError> {
        self.node.check_site()?;
        let permissions = request.permissions(access.request.operation);
        self.node.authorize_all(access, &permissions)?;
        permissions.iter().try_for_each(|(_, resources)| self.validate_names(*resources))?;
        request.validate(&self.node)
    }

    async fn admit_and_execute(
        &self,
        broker_group: Option<BrokerGroupId>,
        context: &RequestContext,
        request: &dyn AnyRequest,
    ) -> Result<AnyResponse, RequestError> {
        let requester = context.response_permit.requester();
        let _memory_permit =
            self.node.memory.reserve_decoded(requester, request.decoded_bytes())?;
        let execute = |request| match broker_group {
            None if routing::applies(&self.node, context, request) => {
                Either::Right(self.execute_routed(context, request))
            }
            None => Either::Left(retry_on_leader(&self.node, context, request)),
            Some(id) => Either::Right(placement::execute_in(&self.node, id, context, request)),
        };
        let Some(empty_response) = request.empty_response() else {
            let _permit = self.acquire_permit(context, request.payload_bytes())?;
            return execute(request).await;
        };
        if !context.response_permit.has_capacity() {
            return Err(response_budget_exceeded());
        }
        let hurried;
        let Some(_permit) = self.try_acquire_long_poll(context) else {
            // The request still gets the messages that are available, so that no queue starves. Otherwise
            // the error makes its client back off, and it takes the place of a long poll that has ended.
            let _permit = self.acquire_permit(context, request.payload_bytes())?;
            hurried = request.without_wait();
            let response = Box::pin(execute(hurried.as_deref().unwrap_or(request))).await?;
            if hurried.is_some() && request.is_empty(&response) {
                let max = self.node.memory.limits.requests;
                return Err(RequestError::over_limit(Limit::Polls { max }));
            }
            return Ok(response);
        };
        tokio::select! {
            biased;
            result = execute(request) => result,
            () = self.wait_for_long_poll_shutdown() => Ok(empty_response),
        }
    }

    /// Completes when long polls must end because the node is stopping. Otherwise they would delay
    /// shutdown and then fail.
    async fn wait_for_long_poll_shutdown(&self) {
        self.node.stop.cancelled().await;
        tokio::time::sleep(LONG_POLL_SHUTDOWN_GRACE).await;
    }

    /// Admits a request that does not wait for messages, and that carries `payload_bytes` of messages.
    fn acquire_permit(
        &self,
        context: &RequestContext,
        payload_bytes: usize,
    ) -> Result<QuotaPermit, RequestError> {
        let quota = if payload_bytes > 0 { &self.send_permits } else { &self.request_permits };
        let max = self.node.memory.limits.requests;
        let permit = quota.try_acquire(context.response_permit.requester().user);
        permit.ok_or_else(|| RequestError::over_limit(Limit::Requests { max }))
    }

    fn try_acquire_long_poll(&self, context: &RequestContext) -> Option<QuotaPermit> {
        self.long_poll_permits.try_acquire(context.response_permit.requester().user)
    }
}

/// Executes an authorized request on the leader, and retries it until its deadline.
async fn execute_with_retry<C: BrokerRequest>(
    node: &Node,
    context: &RequestContext,
    request: &C,
) -> Result<C::Response, RequestError> {
    Box::pin(retry_on_leader(node, context, request)).await.map(registry::downcast::<C>)
}

/// Returns the error to report for a rejected attempt. The limit that rejects the retry of a send would tell
/// the client that nothing was stored, although an earlier attempt may have been.
fn rejection(error: RequestError, request: &dyn AnyRequest, is_retry: bool) -> RequestError {
    match error {
        RequestError::OverLimit(_) if is_retry && request.payload_bytes() > 0 => {
            RequestError::Unavailable(error.to_string())
        }
        other => other,
    }
}

/// Authorizes a request again if its user has changed, because the leader would reject it otherwise.
fn reauthorize(
    node: &Node,
    context: &mut Cow<'_, RequestContext>,
    request: &dyn AnyRequest,
) -> Result<(), RequestError> {
    let revision = node.user_revision(&context.access);
    if revision != context.access.revision {
        node.authorize_request(&context.access, request)?;
        context.to_mut().access.revision = revision;
    }
    Ok(())
}

async fn retry_on_leader(
    node: &Node,
    context: &RequestContext,
    request: &dyn AnyRequest,
) -> Result<AnyResponse, RequestError> {
    let deadline = context.deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(context.deadline);
    let mut leadership = node.leadership.clone();
    let mut failed_leaders = Vec::new();
    let mut backoff = BACKOFF_MIN;
    let mut context = Cow::Borrowed(context);
    let mut is_retry = false;
    loop {
        reauthorize(node, &mut context, request)?;
        let context = &*context;
        let leader = leadership.borrow_and_update().clone();
        let rejection = move |error| rejection(error, request, is_retry);
        is_retry |= leader != Leadership::None;
        match &leader {
            // A leader that has lost its quorum never completes the request, so apply the same
            // timeout as when there is no leader.
            Leadership::Local { .. } => {
                let outcome = handle_as_leader(node, context, request);
                match tokio::time::timeout_at(deadline, outcome).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(HandleError::Rejected(error))) => return Err(rejection(error)),
                    Ok(Err(HandleError::RetryOnLeader(error))) => {
                        tracing::debug!(%error, "retrying the request");
                    }
                    Err(_) => tracing::debug!("request timed out on the leader"),
                }
            }
            // Also watch for a leader change: a stalled or partitioned leader never responds,
            // even after a new one is elected.
            Leadership::Remote { peer_address, .. } => tokio::select! {
                biased;
                result = forward::forward_to_leader(node, peer_address, context, request) => match result {
                    Ok(response) => return Ok(response),
                    Err(ForwardError::Request(HandleError::Rejected(error))) => return Err(rejection(error)),
                    Err(ForwardError::Request(HandleError::RetryOnLeader(error))) => {
                        tracing::debug!(%error, "peer did not execute the forwarded request");
                    }
                    Err(ForwardError::NoResponse(status)) => {
                        tracing::debug!(%status, "failed to forward the request");
                        // Count only broken connections. Their status wraps a transport error,
                        // whereas a status that the leader sent has no `Error::source`.
                        if status.source().is_some() && !failed_leaders.contains(&leader) {
                            failed_leaders.push(leader.clone());
                        }
                        if failed_leaders.len() >= LEADER_FAILURES_MAX {
                            return Err(leader_failures_error());
                        }
                    }
                },
                () = wait_for_leader_change(&mut leadership, &leader) => {
                    tracing::debug!("leader changed during a forwarded request");
                    continue;
                }
            },
            Leadership::None => (),
        }
        // Wait for a leader change, or back off briefly in case the failure was transient.
        let retry_at = deadline.min(Instant::now() + backoff);
        tokio::select! {
            () = wait_for_leader_change(&mut leadership, &leader) => backoff = BACKOFF_MIN,
            () = tokio::time::sleep_until(retry_at) => {
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
        }
        if Instant::now() >= deadline {
            metrics::counter!("raftmq_requests_without_leader_total").increment(1);
            return Err(timeout_error(node, &leader));
        }
    }
}

/// Executes a request if this node is the leader.
///
/// A leader whose process was paused may have been replaced and have stale state. It therefore
/// confirms its leadership before returning an error that depends on the state. Such an error can
/// do harm: a consumer that is wrongly told that its offset is out of range resets that offset.
async fn handle_as_leader(
    node: &Node,
    context: &RequestContext,
    request: &dyn AnyRequest,
) -> Result<AnyResponse, HandleError> {
    let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
    let outcome = handle_while_authorized(node, context, request).await;
    // The applier enforces this limit, and it runs on every node.
    if let Err(HandleError::Rejected(RequestError::Rejected(error))) = &outcome
        && let raftmq_state::ApplyError::TooManyLiteTopics { topic, .. } = error
    {
        raftmq_transport::rejections::record("lite_topics", Some(topic), error);
    }
    let needs_confirmation =
        matches!(&outcome, Err(HandleError::Rejected(error)) if error.depends_on_state());
    if needs_confirmation
        && (Box::pin(node.raft.confirm_leadership()).await.is_err()
            || node.leading_term() != Some(term))
    {
        return Err(ProposeError::NotLeader.into());
    }
    outcome
}

/// Executes a request unless it was authorized against a stale revision of its user. A long poll
/// ends as soon as its user is revoked. The receiving node then authorizes the request again.
async fn handle_while_authorized(
    node: &Node,
    context: &RequestContext,
    request: &dyn AnyRequest,
) -> Result<AnyResponse, HandleError> {
    let stale = HandleError::RetryOnLeader(ProposeError::NotLeader);
    if node.has_stale_revision(&context.access) {
        return Err(stale);
    }
    if is_from_client(context) && !node.is_in_cluster() {
        Box::pin(node.wait_for_membership()).await?;
    }
    check_anonymous(node, context)?;
    let may_outlive_revision = context.access.revision != 0 && request.is_long_poll();
    let revoked = async { Box::pin(node.wait_for_revocation(context, request.resources())).await };
    let outcome = tokio::select! {
        biased;
        () = revoked, if may_outlive_revision => Err(stale),
        outcome = handle_unconfirmed(node, context, request) => outcome,
    };
    // Authentication may have been enabled during the wait.
    if request.is_long_poll() {
        check_anonymous(node, context)?;
    }
    outcome
}

/// The requests of a node itself have no client address.
fn is_from_client(context: &RequestContext) -> bool {
    !context.address.is_empty()
}

/// Rejects a client's request without a user if the catalog requires authentication.
fn check_anonymous(node: &Node, context: &RequestContext) -> Result<(), HandleError> {
    if context.access.user.is_none() && is_from_client(context) && node.catalog_requires_auth() {
        let text = "the node that received the request had not enabled authentication yet; retry";
        return Err(RequestError::Unavailable(text.to_owned()).into());
    }
    Ok(())
}

async fn handle_unconfirmed(
    node: &Node,
    context: &RequestContext,
    request: &dyn AnyRequest,
) -> Result<AnyResponse, HandleError> {
    let topic = request.resources().topic.unwrap_or_default();
    if let Some(access) = request.topic_access() {
        let location = node.locate_topic(&node.state.read(), topic, access);
        let location = match location {
            Some(location) => location,
            None => Box::pin(wait_for_move(node, topic, access)).await?,
        };
        if let Location::Remote(forwarding) = location {
            node.cluster_view.forwarded_count.fetch_add(1, Ordering::Relaxed);
            return Box::pin(forward::forward_to_broker_group(node, forwarding, context, request))
                .await;
        }
    }
    if request.auto_creation() != AutoCreation::Nothing {
        let missing = create::missing_resources(node, request.resources());
        if let Some(topic) =
            missing.topic.filter(|topic| !request.auto_creation().includes_topic(topic))
        {
            return Err(RequestError::TopicNotFound(topic.to_owned()).into());
        }
        if missing.topic.is_some() || missing.group.is_some() {
            // The future is boxed, so that it does not enlarge the future of every request.
            Box::pin(create::create_missing(node, context, missing, None)).await?;
        }
    }
    let outcome = proposer::for_client(&context.address, request.handle(node, context)).await;
    let has_moved = match &outcome {
        Err(HandleError::Rejected(RequestError::Rejected(ApplyError::TopicMoved))) => true,
        Err(HandleError::Rejected(
            RequestError::TopicNotFound(_) | RequestError::Rejected(ApplyError::TopicNotFound),
        )) => request.topic_access().is_some() && node.state.read().moves.export(topic).is_some(),
        _ => false,
    };
    if has_moved { Err(HandleError::RetryOnLeader(ProposeError::OutcomeUnknown)) } else { outcome }
}

/// Waits until a move has transferred the data that a request needs.
async fn wait_for_move(
    node: &Node,
    topic: &str,
    access: TopicAccess,
) -> Result<Location, ProposeError> {
    let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
    tokio::select! {
        biased;
        location = node.wait_for_applied(|state| node.locate_topic(state, topic, access)) => Ok(location),
        () = node.wait_for_leadership_loss(term) => Err(ProposeError::NotLeader),
    }
}

/// Waits until the leadership differs from `previous`. Never completes if Raft has stopped, because
/// the process then exits.
async fn wait_for_leader_change(
    leadership: &mut watch::Receiver<Leadership>,
    previous: &Leadership,
) {
    if leadership.wait_for(|current| current != previous).await.is_err() {
        std::future::pending().await
    }
}

fn timeout_error(node: &Node, leader: &Leadership) -> RequestError {
    let broker_group = &node.config.broker_group;
    RequestError::Unavailable(match leader {
        Leadership::None => format!(
            "broker group {broker_group} has no leader (a quorum of its nodes must be running); \
             retry later"
        ),
        _ => format!("timed out waiting for the leader of broker group {broker_group}; retry"),
    })
}

fn leader_failures_error() -> RequestError {
    RequestError::Unavailable(format!(
        "{LEADER_FAILURES_MAX} leaders failed while handling this request; it will not be retried"
    ))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::{QueueId, QueueOffset};
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::consume::{Pull, Receive};
    use crate::node::test_util::single_node_fixture;
    use crate::produce::Recall;
    use raftmq_filter::Filter;

    /// Simulates leaders that crash when they receive a request. `next` returns the leadership
    /// after a given number of crashes.
    async fn crash_leaders(
        listener: TcpListener,
        leaders: watch::Sender<Leadership>,
        next: impl Fn(u64) -> Leadership,
    ) {
        for count in 1..u64::MAX {
            let (mut connection, _) = listener.accept().await.unwrap();
            let mut bytes = [0; 16];
            connection.read_exact(&mut bytes).await.unwrap();
            drop(connection);
            leaders.send_replace(next(count));
        }
    }

    /// Sends a request for an unknown topic and returns its error. Every remote leader crashes on
    /// the request. `next` gets the crash count and a new remote leader, and returns the leadership
    /// that follows.
    async fn call_with_crashing_leaders(
        next: impl Fn(u64, Leadership) -> Leadership,
    ) -> RequestError {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_address = listener.local_addr().unwrap().to_string();
        let remote = |term| {
            let peer_address = peer_address.clone();
            Leadership::Remote { term, node_id: term, peer_address }
        };
        let (leaders, leadership) = watch::channel(remote(0));
        let (node, _raft, _directory) = single_node_fixture().await;
        let context = RequestContext::for_test(&node);
        let service = Service::new(node.with_leadership(leadership));
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        tokio::select! {
            result = service.call(&context, &recall) => result.unwrap_err(),
            () = crash_leaders(listener, leaders, |count| next(count, remote(count))) => panic!("never"),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn request_is_retried_after_a_leader_crash() {
        let error = call_with_crashing_leaders(|_, _| Leadership::Local { term: 1 }).await;
        assert_eq!(error, RequestError::TopicNotFound("t".to_owned()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unconfirmed_leader_returns_no_state_dependent_error() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = node.wait_for_leadership().await;
        let context = RequestContext::for_test(&node);
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        let outcome = handle_as_leader(&node, &context, &recall).await;
        assert!(matches!(outcome, Err(HandleError::Rejected(RequestError::TopicNotFound(_)))));
        let (_leaders, leadership) = watch::channel(Leadership::Local { term });
        let node = node.with_leadership(leadership);
        raft.shutdown().await;
        let outcome = handle_as_leader(&node, &context, &recall).await;
        assert!(matches!(outcome, Err(HandleError::RetryOnLeader(_))));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn long_polls_return_empty_when_the_node_stops() {
        let (node, raft, _directory) = single_node_fixture().await;
        let context = RequestContext::for_test(&node);
        let stop = node.stop.clone();
        let (_leaders, leadership) = watch::channel(Leadership::None);
        let service = Service::new(node.with_leadership(leadership));
        let wait = Duration::from_secs(9);
        let receive = Receive {
            topic: "t".to_owned(),
            group: "g".to_owned(),
            filter: Filter::All,
            count: 1,
            wait,
            invisible: Duration::from_secs(30),
            holder: crate::consume::Holder::Simple,
            attempt_hash: 0,
            one_per_message_group: false,
            client_filters_tags: false,
            credit: 0,
            poll_id: 0,
            message_bytes_max: None,
        };
        let pull = Pull::for_test(7, wait);
        stop.cancel();
        let (received, pulled) =
            tokio::join!(service.call(&context, &receive), service.call(&context, &pull));
        assert!(received.unwrap().is_empty());
        assert_eq!(pulled.unwrap().next_offset, QueueOffset(7));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn decoded_request_size_counts_against_the_memory_budget() {
        use raftmq_proto::raftmq as wire;

        use crate::log::Record;
        use crate::produce::SendMessages;
        let (node, raft, _directory) = single_node_fixture().await;
        let context = RequestContext::for_test(&node);
        let service = Service::new(node.clone());
        let other_requests = node.memory.request_permit(None);
        other_requests.add(64 << 20);
        let tags: Vec<_> = (0..2500).map(|tag| tag.to_string()).collect();
        let filter = Filter::parse(wire::FilterType::Tag, &tags.join("||")).unwrap();
        let pull = Pull { filter, ..Pull::for_test(0, Duration::ZERO) };
        let topic = "t".to_owned();
        let message_id = "id".to_owned();
        let message =
            wire::Message { topic, message_id, keys: tags, body: "x".into(), ..Default::default() };
        let send = SendMessages::new("t".to_owned(), vec![Record::new(message)], Some(QueueId(0)));
        let over_budget = Some(RequestError::OverLimit(Limit::RequestBytes));
        assert_eq!(service.call(&context, &pull).await.err(), over_budget);
        assert_eq!(service.call(&context, &send).await.err(), over_budget);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn long_poll_beyond_the_limit_gets_available_messages_but_does_not_wait() {
        let (node, raft, _directory) = single_node_fixture().await;
        crate::consume::fill(&node, false, vec![Default::default()]).await;
        let context = RequestContext::for_test(&node);
        let service = Service { long_poll_permits: Quota::new(0), ..Service::new(node) };
        let call = async |offset, wait_s| {
            let pull = Pull::for_test(offset, Duration::from_secs(wait_s));
            service.call(&context, &pull).await.map(|pulled| pulled.messages.len())
        };
        assert_eq!(call(0, 20).await, Ok(1));
        assert!(matches!(call(1, 20).await, Err(RequestError::OverLimit(Limit::Polls { .. }))));
        assert_eq!(call(1, 0).await, Ok(0));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn request_that_crashes_every_leader_is_not_retried() {
        assert_eq!(call_with_crashing_leaders(|_, next| next).await, leader_failures_error());
    }
}
