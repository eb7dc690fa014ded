//! Forwarding over the peer port: client requests to the leader, and notifications to the node that
//! a client is connected to.

use std::collections::VecDeque;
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
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

use super::create::AutoCreate;
use super::members::{
    ClientListComplete, GetGroupFilter, ListGroupClients, ListMembers, RegisterClient,
};
use super::throughput::{GetConsumed, GetSendLatency, GetThroughput};
use super::{REQUESTS_MAX, handle_as_leader};
use crate::admission::memory::{RequestPermit, ResponsePermit, response_budget_exceeded};
use crate::clients::notification::{Notification, Recipient};
use crate::consume;
use crate::consume::{
    Ack, ChangeInvisible, ClientTermination, CommitOffset, ForwardToDeadLetter, GetOffset,
    LockQueues, Pull, QueryOffset, Receive, ReportPull, SendBack, SubscribeLite,
};
use crate::node::Node;
use crate::peers::request_stream::{STREAM_QUEUE_CAPACITY, STREAMED_BYTES_MAX};
use crate::peers::{Peer, request_with_timeout};
use crate::produce::{EndTransaction, Recall, SendMessages};
use crate::request::{AuthContext, BrokerRequest, HandleError, RequestContext, RequestError};

/// The maximum size of a response chunk. The forwarding node always accepts the first chunk, and
/// reads the rest once its memory budget allows.
const CHUNK_BYTES_MAX: usize = 256 << 10;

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
    Box::pin(forward_dedicated::<C>(
        node.peers.peer(peer_address).ok_or_else(invalid_address)?,
        context,
        encoded,
    ))
    .await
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
        let task = self.runtime.spawn(async move { handle_forwarded(&node, request).await });
        let joined = AbortOnDropHandle::new(task).await;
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
}

/// Charges a forwarded request to the memory budget. All peers together count as one connection.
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

/// An encoded response, with the receipt handles to confirm once it is sent.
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
        let Self { mut bytes, receipt_handles, permit: held } = self;
        let mut chunks = VecDeque::new();
        while !bytes.is_empty() {
            chunks.push_back(bytes.split_to(bytes.len().min(CHUNK_BYTES_MAX)));
        }
        futures::stream::poll_fn(move |_| {
            let part = chunks.pop_front();
            if part.is_none() {
                // The whole response has been passed to the transport.
                consume::confirm_deliveries(&node, &receipt_handles);
                held.resize(0);
            }
            std::task::Poll::Ready(
                part.map(|part| Ok(wire::ForwardedResponse { part, ..Default::default() })),
            )
        })
    }
}

async fn handle_forwarded(
    node: &Node,
    request: wire::ForwardedRequest,
) -> Result<EncodedResponse, Status> {
    let wire::ForwardedRequest {
        name,
        client_id,
        language,
        client_address,
        timeout_ms,
        call,
        user,
        ..
    } = request;
    let user = Some(user).filter(|user| !user.is_empty());
    // Check the owner of the client ID again, because the forwarding node may not have the client
    // registered.
    let owner_check = node.clients.touch(&client_id, user.as_deref());
    let context = RequestContext {
        response_permit: node.memory.response_permit(&client_id, &client_address),
        client_id,
        language,
        // Topic and group names are already qualified with the namespace.
        namespace: String::new(),
        address: client_address,
        deadline: Instant::now() + Duration::from_millis(timeout_ms),
        access: AuthContext { user: user.map(Arc::from), ..AuthContext::default() },
    };
    if let Err(error) = owner_check {
        let bytes = encode(&Outcome::<()>::Refused(error))?.into();
        return Ok(EncodedResponse {
            bytes,
            receipt_handles: Vec::new(),
            permit: context.response_permit,
        });
    }
    // Keep this list in sync with `fuzz`.
    match name.as_str() {
        SendMessages::NAME => handle_as::<SendMessages>(node, context, &call).await,
        Receive::NAME => handle_as::<Receive>(node, context, &call).await,
        Ack::NAME => handle_as::<Ack>(node, context, &call).await,
        ChangeInvisible::NAME => handle_as::<ChangeInvisible>(node, context, &call).await,
        ForwardToDeadLetter::NAME => handle_as::<ForwardToDeadLetter>(node, context, &call).await,
        Pull::NAME => handle_as::<Pull>(node, context, &call).await,
        ReportPull::NAME => handle_as::<ReportPull>(node, context, &call).await,
        GetOffset::NAME => handle_as::<GetOffset>(node, context, &call).await,
        CommitOffset::NAME => handle_as::<CommitOffset>(node, context, &call).await,
        QueryOffset::NAME => handle_as::<QueryOffset>(node, context, &call).await,
        EndTransaction::NAME => handle_as::<EndTransaction>(node, context, &call).await,
        Recall::NAME => handle_as::<Recall>(node, context, &call).await,
        SubscribeLite::NAME => handle_as::<SubscribeLite>(node, context, &call).await,
        ClientTermination::NAME => handle_as::<ClientTermination>(node, context, &call).await,
        RegisterClient::NAME => handle_as::<RegisterClient>(node, context, &call).await,
        ClientListComplete::NAME => handle_as::<ClientListComplete>(node, context, &call).await,
        ListMembers::NAME => handle_as::<ListMembers>(node, context, &call).await,
        GetGroupFilter::NAME => handle_as::<GetGroupFilter>(node, context, &call).await,
        ListGroupClients::NAME => handle_as::<ListGroupClients>(node, context, &call).await,
        GetConsumed::NAME => handle_as::<GetConsumed>(node, context, &call).await,
        GetThroughput::NAME => handle_as::<GetThroughput>(node, context, &call).await,
        GetSendLatency::NAME => handle_as::<GetSendLatency>(node, context, &call).await,
        SendBack::NAME => handle_as::<SendBack>(node, context, &call).await,
        LockQueues::NAME => handle_as::<LockQueues>(node, context, &call).await,
        AutoCreate::NAME => handle_as::<AutoCreate>(node, context, &call).await,
        _ => Err(Status::unimplemented(format!(
            "raftmq {} on this node does not support request {name:?}; finish the upgrade",
            env!("CARGO_PKG_VERSION")
        ))),
    }
}

/// Handles an encoded request of type `C`. The future is boxed to reduce compile time, as in
/// [`super::Service::call`].
fn handle_as<'a, C: BrokerRequest>(
    node: &'a Node,
    context: RequestContext,
    request: &'a Bytes,
) -> BoxFuture<'a, Result<EncodedResponse, Status>> {
    Box::pin(decode_and_handle::<C>(node, context, request))
}

async fn decode_and_handle<C: BrokerRequest>(
    node: &Node,
    context: RequestContext,
    request: &Bytes,
) -> Result<EncodedResponse, Status> {
    let request: C = decode(request)?;
    let outcome = match handle_as_leader(node, &context, &request).await {
        Ok(response) => Outcome::Answered(response),
        Err(HandleError::Rejected(error)) => Outcome::Refused(error),
        Err(HandleError::RetryOnLeader(_)) => Outcome::Elsewhere,
    };
    let receipt_handles = match &outcome {
        Outcome::Answered(response) => request.receipt_handles(response),
        Outcome::Refused(_) | Outcome::Elsewhere => Vec::new(),
    };
    let bytes = Bytes::from(encode(&outcome)?);
    context.response_permit.resize_unless_small(bytes.len());
    Ok(EncodedResponse { bytes, receipt_handles, permit: context.response_permit })
}

/// Decodes `bytes` as every message type that peers exchange. See
/// `raftmq_broker::fuzzing::relayed`.
#[cfg(feature = "fuzzing")]
pub fn fuzz(bytes: &[u8]) {
    fn request_and_response<C: BrokerRequest>(bytes: &[u8]) {
        let _ = decode::<C>(bytes);
        let _ = decode::<Outcome<C::Response>>(bytes);
    }
    let _ = decode::<(Recipient, Notification)>(bytes);
    request_and_response::<SendMessages>(bytes);
    request_and_response::<Receive>(bytes);
    request_and_response::<Ack>(bytes);
    request_and_response::<ChangeInvisible>(bytes);
    request_and_response::<ForwardToDeadLetter>(bytes);
    request_and_response::<Pull>(bytes);
    request_and_response::<ReportPull>(bytes);
    request_and_response::<GetOffset>(bytes);
    request_and_response::<CommitOffset>(bytes);
    request_and_response::<QueryOffset>(bytes);
    request_and_response::<EndTransaction>(bytes);
    request_and_response::<Recall>(bytes);
    request_and_response::<SubscribeLite>(bytes);
    request_and_response::<ClientTermination>(bytes);
    request_and_response::<RegisterClient>(bytes);
    request_and_response::<ClientListComplete>(bytes);
    request_and_response::<ListMembers>(bytes);
    request_and_response::<GetGroupFilter>(bytes);
    request_and_response::<ListGroupClients>(bytes);
    request_and_response::<GetConsumed>(bytes);
    request_and_response::<GetThroughput>(bytes);
    request_and_response::<GetSendLatency>(bytes);
    request_and_response::<SendBack>(bytes);
    request_and_response::<LockQueues>(bytes);
    request_and_response::<AutoCreate>(bytes);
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

    /// Returns a request that uses the shared stream and fails with an error that contains `name`.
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
            // The service recognizes a failed leader by the presence of an error source.
            for status in outcomes.into_iter().map(Result::unwrap_err) {
                assert!(std::error::Error::source(&status).is_some(), "{status}");
            }
            assert!(!Arc::ptr_eq(&before, &node.peers.request_stream(&leader).unwrap()));
        }
    }

    /// A byte that is never a valid MessagePack marker.
    const INVALID_MARKER: u8 = 0xc1;

    /// A mock leader that returns large responses.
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
}
