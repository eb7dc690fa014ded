//! Forwarding between nodes: client requests go to the leader, and notifications go to the node
//! that their client is connected to.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use raftmq_env::task;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::relay_server::Relay;
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

use super::create::AutoCreate;
use super::members::{
    ClientListComplete, ConfirmDeliveries, GetGroupFilter, ListGroupClients, ListMembers,
    RegisterClient,
};
use super::read_index::GetReadIndex;
use super::throughput::{GetConsumed, GetSendLatency, GetThroughput};
use super::{REQUESTS_MAX, handle_as_leader};
use crate::admission::memory::{RequestPermit, ResponsePermit, response_budget_exceeded};
use crate::clients::notification::{Notification, Recipient};
use crate::consume;
use crate::consume::{
    Ack, ChangeInvisible, ClientTermination, CommitOffset, ForwardToDeadLetter, GetFirstStoreTime,
    GetOffset, GetSubscriptionTime, LockQueues, Pull, QueryOffset, Receive, ReleaseLocks,
    ReportPull, SendBack, SubscribeLite,
};
use crate::node::Node;
use crate::peers::request_stream::{STREAM_QUEUE_CAPACITY, STREAMED_BYTES_MAX};
use crate::peers::{Peer, request_with_timeout};
use crate::produce::{EndTransaction, Recall, ReserveSends, SendMessages};
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError};

/// The maximum size of a response chunk. The forwarding node always accepts the first chunk, and
/// reads the rest once its memory budget allows.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The delay before an abandoned request is failed. If the forwarding node is alive and has
/// responded itself, its response arrives first, and the client ignores the second one.
const ABANDON_DELAY: Duration = Duration::from_millis(200);

/// The leader's result for a forwarded request.
#[derive(Serialize, Deserialize)]
enum Outcome<A> {
    Answered(A),
    Refused(RequestError),
    /// The peer is not the leader, or the outcome is unknown.
    Elsewhere,
}

/// Forwards a request to the leader at `peer_address`.
///
/// # Errors
/// The outer error means that no valid response arrived. The inner error comes from the handler.
pub(super) async fn forward_to_leader<C: BrokerRequest>(
    node: &Node,
    peer_address: &str,
    context: &RequestContext,
    request: &C,
) -> Result<Result<C::Response, HandleError>, Status> {
    let invalid_address =
        || Status::unavailable(format!("the address {peer_address:?} is invalid"));
    let encoded = Bytes::from(encode(request)?);
    if request.is_multiplexed() && encoded.len() <= STREAMED_BYTES_MAX {
        let stream = node.peers.request_stream(peer_address).ok_or_else(invalid_address)?;
        let response = stream.call(envelope::<C>(context, encoded));
        let response = tokio::time::timeout_at(context.deadline, response).await;
        return decode_outcome::<C>(&response.map_err(|_| deadline_exceeded())??.part);
    }
    let peer = node.peers.peer(peer_address).ok_or_else(invalid_address)?;
    Box::pin(forward_dedicated::<C>(peer, context, encoded)).await
}

/// Forwards a request to the leader of another broker group.
///
/// # Errors
/// Returns the handler's error, or [`HandleError::RetryOnLeader`] if no valid response arrived.
pub(super) async fn forward_to_broker_group<C: BrokerRequest>(
    node: &Node,
    broker_group_id: u64,
    context: &RequestContext,
    request: &C,
) -> Result<C::Response, HandleError> {
    let response = async {
        let leader =
            node.broker_group_leader(broker_group_id).await.map_err(Status::unavailable)?;
        forward_dedicated::<C>(leader, context, encode(request)?.into()).await
    };
    response.await.unwrap_or_else(|status| {
        tracing::debug!(%status, "failed to forward the request to another broker group");
        Err(HandleError::RetryOnLeader(ProposeError::OutcomeUnknown))
    })
}

/// Forwards a request in a dedicated gRPC call and reassembles the chunked response.
async fn forward_dedicated<C: BrokerRequest>(
    mut peer: Peer,
    context: &RequestContext,
    request: Bytes,
) -> Result<Result<C::Response, HandleError>, Status> {
    let message = envelope::<C>(context, request);
    let mut chunks =
        peer.call(request_with_timeout(context.remaining(), message)).await?.into_inner();
    let mut response = Vec::new();
    while let Some(wire::ForwardedResponse { part, .. }) = chunks.message().await? {
        if response.len() == CHUNK_BYTES_MAX {
            // The leader buffers the remaining chunks until this node has capacity, but no longer
            // than the client's deadline.
            let reserved = context.response_permit.reserve_forwarded(response.len());
            if !tokio::time::timeout_at(context.deadline, reserved).await.unwrap_or(false) {
                return Ok(Err(response_budget_exceeded().into()));
            }
        }
        response.extend_from_slice(&part);
        context.response_permit.resize(response.len());
    }
    decode_outcome::<C>(&response)
}

fn envelope<C: BrokerRequest>(context: &RequestContext, call: Bytes) -> wire::ForwardedRequest {
    wire::ForwardedRequest {
        name: C::NAME.to_owned(),
        client_id: context.client_id.clone(),
        language: context.language.clone(),
        client_address: context.address.clone(),
        timeout_ms: context.remaining().as_millis() as u64,
        call,
        user: context.access.user.as_deref().unwrap_or_default().to_owned(),
        number: 0,
        awaited_request_id: context.awaited_request_id,
    }
}

fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("no response before the request deadline")
}

fn decode_outcome<C: BrokerRequest>(
    bytes: &[u8],
) -> Result<Result<C::Response, HandleError>, Status> {
    Ok(match decode(bytes)? {
        Outcome::Answered(response) => Ok(response),
        Outcome::Refused(error) => Err(error.into()),
        Outcome::Elsewhere => Err(HandleError::RetryOnLeader(ProposeError::NotLeader)),
    })
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, Status> {
    // Encode field names, so that nodes of adjacent versions stay compatible.
    rmp_serde::to_vec_named(value).map_err(|error| Status::internal(error.to_string()))
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Status> {
    rmp_serde::from_slice(bytes).map_err(|error| {
        Status::invalid_argument(format!(
            "failed to decode a peer message (the peer may run a different version): {error}"
        ))
    })
}

/// The gRPC service that handles requests and notifications forwarded by other nodes.
pub struct ForwardService {
    node: Node,
    /// The runtime that serves clients. Forwarded requests arrive on the Raft runtime, which has
    /// few threads.
    runtime: task::Handle,
}

impl ForwardService {
    pub fn new(node: Node) -> Self {
        Self { node, runtime: task::Handle::current() }
    }
}

/// Fails a client's request through another of its connections if the forwarding node abandons the
/// request, as it does when it dies.
struct AbandonGuard<'a> {
    service: &'a ForwardService,
    /// The client ID and [`RequestContext::awaited_request_id`], while the request is pending.
    awaited: Option<(String, i32)>,
}

impl Drop for AbandonGuard<'_> {
    fn drop(&mut self) {
        let Some((client_id, request_id)) = self.awaited.take() else { return };
        let node = self.service.node.clone();
        self.service.runtime.spawn(async move {
            tokio::time::sleep(ABANDON_DELAY).await;
            // After a leader change, the forwarding node has moved the request to the new leader.
            if node.leading_term().is_some() {
                let notification = Notification::RequestAbandoned(request_id);
                node.notify(&Recipient::Client(client_id), &notification).await;
            }
        });
    }
}

#[tonic::async_trait]
impl Relay for ForwardService {
    type CallStream = Pin<Box<dyn Stream<Item = Result<wire::ForwardedResponse, Status>> + Send>>;

    async fn call(
        &self,
        request: Request<wire::ForwardedRequest>,
    ) -> Result<Response<Self::CallStream>, Status> {
        let request = request.into_inner();
        let _permit = reserve_memory(&self.node, &request)?;
        let node = self.node.clone();
        let awaited = request.awaited_request_id.map(|id| (request.client_id.clone(), id));
        let mut guard = AbandonGuard { service: self, awaited };
        let task = self.runtime.spawn(async move { handle_forwarded(&node, request).await });
        let joined = AbortOnDropHandle::new(task).await;
        guard.awaited = None;
        let response = joined.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(Box::pin(response.into_chunks(self.node.clone()))))
    }

    type CallsStream = Self::CallStream;

    async fn calls(
        &self,
        request: Request<Streaming<wire::ForwardedRequest>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let (sender, mut receiver) = mpsc::channel(STREAM_QUEUE_CAPACITY);
        let task = serve_stream(self.node.clone(), request.into_inner(), sender);
        let task = AbortOnDropHandle::new(self.runtime.spawn(task));
        Ok(Response::new(Box::pin(futures::stream::poll_fn(move |context| {
            let _ = &task;
            receiver.poll_recv(context).map(|response| response.map(Ok))
        }))))
    }

    async fn notify(
        &self,
        request: Request<wire::ForwardedNotification>,
    ) -> Result<Response<wire::NotifyResponse>, Status> {
        let (recipient, notification): (Recipient, Notification) =
            decode(&request.get_ref().notice)?;
        let clients = &self.node.clients;
        let response = match (&recipient, notification) {
            (Recipient::Client(id), Notification::Question { question, .. }) => {
                let reply = clients.query(id, question).await;
                let encoded = reply.as_ref().map(encode).transpose()?;
                wire::NotifyResponse {
                    told: reply.is_some(),
                    answer: encoded.unwrap_or_default().into(),
                }
            }
            (recipient, notification) if request.get_ref().whole_group => wire::NotifyResponse {
                told: self.node.notify(recipient, &notification).await,
                ..Default::default()
            },
            (recipient, notification) => wire::NotifyResponse {
                told: self.node.notify_local(recipient, &notification),
                ..Default::default()
            },
        };
        Ok(Response::new(response))
    }

    async fn notify_members(
        &self,
        request: Request<wire::ChangedGroups>,
    ) -> Result<Response<wire::NotifyMembersResponse>, Status> {
        self.node.clients.notify_members(&request.into_inner().groups.into_iter().collect());
        Ok(Response::new(wire::NotifyMembersResponse {}))
    }

    async fn query_connections(
        &self,
        request: Request<wire::ConnectionQuery>,
    ) -> Result<Response<wire::ConnectionReport>, Status> {
        let query = decode(&request.get_ref().query)?;
        let report = self.node.report_connections(&query).await;
        Ok(Response::new(wire::ConnectionReport { report: encode(&report)?.into() }))
    }
}

/// Charges a forwarded request to the memory budget. The budget is accounted per connection, and
/// all forwarded requests count as coming from the same one.
fn reserve_memory(node: &Node, request: &wire::ForwardedRequest) -> Result<RequestPermit, Status> {
    let permit = node.memory.request_permit(None);
    let text = "request memory limit reached for this node; retry with backoff";
    if permit.add(request.call.len()) { Ok(permit) } else { Err(Status::resource_exhausted(text)) }
}

/// Handles the requests of a multiplexed stream concurrently, each until its deadline.
async fn serve_stream(
    node: Node,
    mut requests: Streaming<wire::ForwardedRequest>,
    responses: mpsc::Sender<wire::ForwardedResponse>,
) {
    let node = Arc::new(node);
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    while let Ok(Some(request)) = requests.message().await {
        // This cannot fail, because the semaphore is never closed.
        let Ok(permit) = permits.clone().acquire_owned().await else { return };
        let (node, responses) = (node.clone(), responses.clone());
        task::spawn(async move {
            let (number, timeout) = (request.number, Duration::from_millis(request.timeout_ms));
            let handling = async {
                let _memory_permit = reserve_memory(&node, &request)?;
                tokio::time::timeout(timeout, handle_forwarded(&node, request))
                    .await
                    .map_err(|_| deadline_exceeded())?
            };
            let (part, error) = match handling.await {
                Ok(response) => (response.bytes, String::new()),
                Err(status) => (Bytes::new(), status.to_string()),
            };
            // An error means that the forwarding node has disconnected.
            let _ = responses.send(wire::ForwardedResponse { part, number, error }).await;
            drop(permit);
        });
    }
}

/// An encoded response, with the receipt handles of the messages that it delivers.
struct EncodedResponse {
    bytes: Bytes,
    receipt_handles: Vec<String>,
    permit: Arc<ResponsePermit>,
}

impl EncodedResponse {
    fn into_chunks(
        self,
        node: Node,
    ) -> impl Stream<Item = Result<wire::ForwardedResponse, Status>> {
        let Self { mut bytes, receipt_handles, permit } = self;
        futures::stream::iter(std::iter::from_fn(move || {
            if bytes.is_empty() {
                // The whole response has been passed to the transport. That does not confirm the
                // deliveries, because the follower may be frozen or about to crash.
                consume::record_forwarded_deliveries(&node, &receipt_handles);
                permit.resize(0);
                return None;
            }
            let part = bytes.split_to(bytes.len().min(CHUNK_BYTES_MAX));
            Some(Ok(wire::ForwardedResponse { part, ..Default::default() }))
        }))
    }
}

async fn handle_forwarded(
    node: &Node,
    request: wire::ForwardedRequest,
) -> Result<EncodedResponse, Status> {
    let user = Some(request.user).filter(|user| !user.is_empty());
    // Check that the client ID does not belong to another user. The forwarding node cannot tell if
    // the client is not registered there.
    let owner_check = node.clients.touch(&request.client_id, user.as_deref());
    let timeout = Duration::from_millis(request.timeout_ms);
    // The context needs no namespace, because topic and group names are already qualified.
    let mut context = RequestContext::new(node, request.client_id, request.client_address, timeout);
    context.language = request.language;
    context.access.user = user.map(Arc::from);
    if let Err(error) = owner_check {
        let bytes = encode(&Outcome::<()>::Refused(error))?.into();
        let permit = context.response_permit;
        return Ok(EncodedResponse { bytes, receipt_handles: Vec::new(), permit });
    }
    handle_by_name(node, context, &request.name, &request.call).await
}

/// Generates the dispatcher and the fuzzing entry point from one list of request types, so that
/// every request that a peer can send is also fuzzed.
macro_rules! forwarded_requests {
    ($($request:ident),+ $(,)?) => {
        /// Handles `call` as the request type that has the given name.
        async fn handle_by_name(
            node: &Node,
            context: RequestContext,
            name: &str,
            call: &Bytes,
        ) -> Result<EncodedResponse, Status> {
            match name {
                $($request::NAME => handle_as::<$request>(node, context, call).await,)+
                _ => Err(Status::unimplemented(format!(
                    "raftmq {} on this node does not support request {name:?}; finish the upgrade",
                    env!("CARGO_PKG_VERSION")
                ))),
            }
        }

        /// Decodes `bytes` as a notification and as every forwarded request and response type.
        #[cfg(feature = "fuzzing")]
        pub fn fuzz(bytes: &[u8]) {
            let _ = decode::<(Recipient, Notification)>(bytes);
            let _ = decode::<crate::node::connections::ConnectionQuery>(bytes);
            $(
                let _ = decode::<$request>(bytes);
                let _ = decode::<Outcome<<$request as BrokerRequest>::Response>>(bytes);
            )+
        }
    };
}

forwarded_requests! {
    SendMessages, EndTransaction, Recall, AutoCreate,
    Receive, Ack, ChangeInvisible, ForwardToDeadLetter, SubscribeLite, ClientTermination,
    Pull, ReportPull, GetOffset, CommitOffset, QueryOffset, SendBack, LockQueues,
    RegisterClient, ClientListComplete, ListMembers, GetGroupFilter, ListGroupClients,
    ConfirmDeliveries,
    GetFirstStoreTime, GetSubscriptionTime,
    GetConsumed, GetThroughput, GetSendLatency, GetReadIndex,
    ReserveSends, ReleaseLocks,
}

/// Handles an encoded request of type `C`. The future is boxed to reduce compile time.
fn handle_as<'a, C: BrokerRequest>(
    node: &'a Node,
    context: RequestContext,
    request: &'a Bytes,
) -> BoxFuture<'a, Result<EncodedResponse, Status>> {
    Box::pin(async move {
        let request: C = decode(request)?;
        let (receipt_handles, outcome) = match handle_as_leader(node, &context, &request).await {
            Ok(response) => (request.receipt_handles(&response), Outcome::Answered(response)),
            Err(HandleError::Rejected(error)) => (Vec::new(), Outcome::Refused(error)),
            Err(HandleError::RetryOnLeader(_)) => (Vec::new(), Outcome::Elsewhere),
        };
        let bytes = Bytes::from(encode(&outcome)?);
        context.response_permit.resize_unless_small(bytes.len());
        Ok(EncodedResponse { bytes, receipt_handles, permit: context.response_permit })
    })
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::QueueId;
    use raftmq_proto::raftmq::Message;
    use raftmq_proto::raftmq::relay_server::RelayServer;
    use raftmq_transport::Listener;
    use tonic::Code;
    use tonic::transport::Server;

    use super::*;
    use crate::clients::{ClientKind, Profile, test_profile};
    use crate::log::Record;
    use crate::node::test_util::single_node_fixture;
    use raftmq_filter::Filter;
    use raftmq_state::ApplyError;
    use tokio::time::Instant;

    fn round_trip<T: Serialize + for<'a> Deserialize<'a>>(value: &T) -> T {
        decode(&encode(value).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn large_forwarded_requests_are_rejected_when_over_budget() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let service = ForwardService::new(node.clone());
        let call = async |bytes| {
            let call = Bytes::from(vec![0_u8; bytes]);
            let call = wire::ForwardedRequest { name: "none".into(), call, ..Default::default() };
            service.call(Request::new(call)).await.err().unwrap().code()
        };
        let other_requests = node.memory.request_permit(None);
        other_requests.add(64 << 20);
        assert_eq!(call(1 << 20).await, Code::ResourceExhausted);
        assert_eq!(call(1 << 10).await, Code::Unimplemented, "small requests have a reserve");
        drop(other_requests);
        assert_eq!(call(1 << 20).await, Code::Unimplemented);
        assert_eq!(node.memory.request_bytes(), 0);
    }

    /// Starts a server for `service` and returns its address.
    async fn serve(service: impl Relay) -> String {
        let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Server::builder().add_service(RelayServer::new(service));
        tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
        address
    }

    /// Returns a request that uses the multiplexed stream and fails with an error containing
    /// `name`.
    fn ack(name: &str) -> Ack {
        Ack { topic: name.to_owned(), group: name.to_owned(), receipt_handles: Vec::new() }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn multiplexed_requests_receive_matching_responses() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let leader = serve(ForwardService::new(node.clone())).await;
        let (context, stream) =
            (RequestContext::for_test(&node), node.peers.request_stream(&leader).unwrap());
        let unknown = wire::ForwardedRequest { timeout_ms: 10_000, ..Default::default() };
        assert!(stream.call(unknown).await.is_err(), "an unknown request must fail");
        let requests = (0..3 * STREAM_QUEUE_CAPACITY).map(async |number| {
            let name = format!("n{number}n");
            let request = envelope::<Ack>(&context, encode(&ack(&name)).unwrap().into());
            let response = stream.call(request).await.unwrap();
            let error = decode_outcome::<Ack>(&response.part).unwrap().unwrap_err();
            assert!(format!("{error:?}").contains(&name), "{name}: {error:?}");
        });
        futures::future::join_all(requests).await;
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn broken_stream_fails_pending_requests_and_is_reopened() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let leader = listener.local_addr().unwrap().to_string();
        let (context, request) = (RequestContext::for_test(&node), ack("t"));
        for _ in 0..2 {
            let requests = (0..2 * STREAM_QUEUE_CAPACITY)
                .map(|_| forward_to_leader(&node, &leader, &context, &request));
            let drop_connections = async {
                loop {
                    drop(listener.accept().await);
                }
            };
            let before = node.peers.request_stream(&leader).unwrap();
            let outcomes = tokio::select! {
                outcomes = futures::future::join_all(requests) => outcomes,
                outcomes = drop_connections => outcomes,
            };
            // Callers of `forward_to_leader` recognize a broken connection by the status having an
            // `Error::source`.
            for status in outcomes.into_iter().map(Result::unwrap_err) {
                assert!(std::error::Error::source(&status).is_some(), "{status}");
            }
            assert!(!Arc::ptr_eq(&before, &node.peers.request_stream(&leader).unwrap()));
        }
    }

    /// A byte that is never a valid MessagePack marker.
    const INVALID_MARKER: u8 = 0xc1;

    /// A mock leader whose responses have four full chunks and cannot be decoded.
    struct LargeResponseLeader;

    #[tonic::async_trait]
    impl Relay for LargeResponseLeader {
        type CallStream =
            Pin<Box<dyn Stream<Item = Result<wire::ForwardedResponse, Status>> + Send>>;

        async fn call(
            &self,
            _: Request<wire::ForwardedRequest>,
        ) -> Result<Response<Self::CallStream>, Status> {
            let part = Bytes::from(vec![INVALID_MARKER; CHUNK_BYTES_MAX]);
            let parts = (0..4).map(move |_| {
                Ok(wire::ForwardedResponse { part: part.clone(), ..Default::default() })
            });
            Ok(Response::new(Box::pin(futures::stream::iter(parts))))
        }

        type CallsStream = Self::CallStream;

        async fn calls(
            &self,
            _: Request<Streaming<wire::ForwardedRequest>>,
        ) -> Result<Response<Self::CallsStream>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn notify(
            &self,
            _: Request<wire::ForwardedNotification>,
        ) -> Result<Response<wire::NotifyResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn notify_members(
            &self,
            _: Request<wire::ChangedGroups>,
        ) -> Result<Response<wire::NotifyMembersResponse>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn query_connections(
            &self,
            _: Request<wire::ConnectionQuery>,
        ) -> Result<Response<wire::ConnectionReport>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_clients_do_not_block_the_connections_to_the_leader() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let leader = serve(LargeResponseLeader).await;

        let unread = node.memory.response_permit("lazy", "10.0.0.1:1");
        unread.resize(32 << 20);
        let response_permit = node.memory.response_permit("lazy", "10.0.0.1:1");
        let (stalled, other) = (
            RequestContext { response_permit, ..RequestContext::for_test(&node) },
            RequestContext::for_test(&node),
        );
        let short_deadline =
            RequestContext { deadline: Instant::now() + Duration::from_secs(1), ..stalled.clone() };
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        let forward_for = |context| Box::pin(forward_to_leader(&node, &leader, context, &recall));
        let timeout = Duration::from_secs(20);
        let outcome = tokio::time::timeout(timeout, forward_for(&short_deadline)).await;
        assert!(outcome.is_ok(), "the request outlived its deadline");
        let mut pending: Vec<_> = (0..100).map(|_| forward_for(&stalled)).collect();
        for _ in 0..30 {
            let next = tokio::time::timeout(timeout, futures::future::select_all(pending)).await;
            let (outcome, _, others) = next.expect("excess requests should be rejected");
            let is_rejected =
                matches!(outcome, Ok(Err(HandleError::Rejected(RequestError::OverLimit(_)))));
            assert!(is_rejected, "{outcome:?}");
            pending = others;
        }
        let outcome = tokio::time::timeout(timeout, forward_for(&other)).await;
        let status = outcome.expect("unread responses should not block other clients").unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }

    #[test]
    fn peer_messages_round_trip() {
        let message =
            Message { topic: "t".into(), body: vec![7; 100].into(), ..Default::default() };
        let messages = vec![Record::new(message)];
        let send = SendMessages::new("t".into(), messages, Some(QueueId(1)));
        assert_eq!(round_trip(&send).messages, send.messages);
        let filter = Filter::parse(wire::FilterType::Sql, "a > 1").unwrap();
        assert_eq!(round_trip(&filter), filter);
        let error = RequestError::Rejected(ApplyError::NotPending("gone".into()));
        assert_eq!(round_trip(&error), error);
    }

    #[tokio::test]
    async fn forwarded_request_cannot_use_another_users_client_id() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let user = Some("owner".to_owned());
        let profile = Profile { user, ..test_profile(ClientKind::LitePushConsumer, &[]) };
        node.clients.register("c", profile, None).unwrap();
        let subscribe = SubscribeLite {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            complete: true,
            added: Vec::new(),
            removed: Vec::new(),
            start: None,
        };
        let request = wire::ForwardedRequest {
            name: SubscribeLite::NAME.to_owned(),
            client_id: "c".to_owned(),
            user: "other".to_owned(),
            call: encode(&subscribe).unwrap().into(),
            ..Default::default()
        };
        let response = handle_forwarded(&node, request).await.unwrap();
        let outcome: Outcome<()> = decode(&response.bytes).unwrap();
        let expected = RequestError::ForeignClient("c".to_owned());
        assert!(matches!(outcome, Outcome::Refused(error) if error == expected));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn abandoned_pull_is_failed_through_another_connection() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic { name: "t".into(), queue_count: 1, ..Default::default() };
        node.proposer.propose(&raftmq_state::command::Command::CreateTopic(topic)).await.unwrap();
        node.clients.register("c", test_profile(ClientKind::Classic, &["g"]), None).unwrap();
        let (stream, mut notifications) = mpsc::channel(1);
        node.clients.stream_opened("c", stream);
        let wait = Duration::from_secs(20);
        let context = RequestContext::new(&node, "c".to_owned(), String::new(), wait);
        let context = RequestContext { awaited_request_id: Some(7), ..context };
        let pull = envelope::<Pull>(&context, encode(&Pull::for_test(0, wait)).unwrap().into());
        let service = ForwardService::new(node.clone());
        let mut call = service.call(Request::new(pull));
        assert!(futures::poll!(&mut call).is_pending());
        drop(call);
        let received = tokio::time::timeout(wait, notifications.recv()).await;
        assert!(matches!(received, Ok(Some((Notification::RequestAbandoned(7), _)))));
        raft.shutdown().await;
    }
}
