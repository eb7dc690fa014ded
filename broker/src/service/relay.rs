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
use serde::Deserialize;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

use super::CALLS_MAX;
use super::carry_out;
use super::create::Create;
use super::members::AllIntroduced;
use super::members::Connected;
use super::members::GroupFilter;
use super::members::Introduce;
use super::members::Members;
use super::traffic::GetConsumed;
use super::traffic::GetSendTime;
use super::traffic::GetTraffic;
use crate::call::Access;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::consume;
use crate::consume::Ack;
use crate::consume::ChangeInvisible;
use crate::consume::CommitOffset;
use crate::consume::GetOffset;
use crate::consume::GiveBack;
use crate::consume::GiveUp;
use crate::consume::Leave;
use crate::consume::LockQueues;
use crate::consume::NotePull;
use crate::consume::Pull;
use crate::consume::QueryOffset;
use crate::consume::Receive;
use crate::consume::SubscribeLite;
use crate::node::Node;
use crate::node::call_stream::STREAMED_BYTES_MAX;
use crate::node::call_stream::STREAMED_WAITING_MAX;
use crate::node::memory::HeldAnswer;
use crate::node::memory::HeldRequest;
use crate::node::memory::too_many_answers;
use crate::node::notices::Notice;
use crate::node::notices::Recipient;
use crate::node::peers::Peer;
use crate::node::peers::in_time;
use crate::produce::EndTransaction;
use crate::produce::Recall;
use crate::produce::SendMessages;

/// The maximum size of a response chunk. The forwarding node always accepts the first chunk, and
/// reads the rest once its memory budget allows.
const PART_BYTES_MAX: usize = 256 << 10;

/// The leader's result for a forwarded request.
#[derive(Serialize, Deserialize)]
enum Outcome<A> {
    Answered(A),
    Refused(Refusal),
    /// The peer is not the leader, or the outcome is unknown.
    Elsewhere,
}

/// Forwards a request to the leader at `peer_address`.
///
/// # Errors
/// The outer error means that no valid response arrived. The inner error comes from the handler.
pub(super) async fn ask<C: Call>(
    node: &Node,
    peer_address: &str,
    caller: &Caller,
    call: &C,
) -> Result<Result<C::Answer, Failure>, Status> {
    let no_address = || Status::unavailable(format!("the address {peer_address:?} is invalid"));
    let encoded = Bytes::from(encode(call)?);
    if call.shares_stream() && encoded.len() <= STREAMED_BYTES_MAX {
        let stream = node.call_stream(peer_address).ok_or_else(no_address)?;
        let answer = stream.call(relayed::<C>(caller, encoded));
        let answer = tokio::time::timeout_at(caller.deadline, answer).await;
        return outcome::<C>(&answer.map_err(|_| too_late())??.part);
    }
    Box::pin(ask_at::<C>(node.peer(peer_address).ok_or_else(no_address)?, caller, encoded)).await
}

/// Forwards a request to the leader of another broker group.
///
/// # Errors
/// Returns the handler's error, or [`Failure::Elsewhere`] if no valid response arrived.
pub(super) async fn ask_broker_group<C: Call>(
    node: &Node,
    broker_group_id: u64,
    caller: &Caller,
    call: &C,
) -> Result<C::Answer, Failure> {
    let answer = async {
        let leader = node.leader_of(broker_group_id).await.map_err(Status::unavailable)?;
        ask_at::<C>(leader, caller, encode(call)?.into()).await
    };
    answer.await.unwrap_or_else(|status| {
        tracing::debug!(%status, "failed to forward the request to another broker group");
        Err(Failure::Elsewhere(ProposeError::Unknown))
    })
}

/// Forwards a request in a dedicated gRPC call and reassembles the chunked response.
async fn ask_at<C: Call>(
    mut peer: Peer,
    caller: &Caller,
    call: Bytes,
) -> Result<Result<C::Answer, Failure>, Status> {
    let message = relayed::<C>(caller, call);
    let mut parts = peer.call(in_time(caller.remaining(), message)).await?.into_inner();
    let mut answer = Vec::new();
    while let Some(wire::RelayedAnswer { part, .. }) = parts.message().await? {
        if answer.len() == PART_BYTES_MAX {
            // The leader buffers the remaining chunks until this node has capacity, but no longer
            // than the client's deadline.
            let held = caller.answer.until_relayed_held(answer.len());
            if !tokio::time::timeout_at(caller.deadline, held).await.unwrap_or(false) {
                return Ok(Err(too_many_answers().into()));
            }
        }
        answer.extend_from_slice(&part);
        caller.answer.hold(answer.len());
    }
    outcome::<C>(&answer)
}

fn relayed<C: Call>(caller: &Caller, call: Bytes) -> wire::RelayedCall {
    wire::RelayedCall {
        name: C::NAME.to_owned(),
        client_id: caller.client_id.clone(),
        language: caller.language.clone(),
        client_address: caller.address.clone(),
        timeout_ms: caller.remaining().as_millis() as u64,
        call,
        user: caller.access.user.as_deref().unwrap_or_default().to_owned(),
        number: 0,
    }
}

fn too_late() -> Status {
    Status::deadline_exceeded("no response before the request deadline")
}

fn outcome<C: Call>(answer: &[u8]) -> Result<Result<C::Answer, Failure>, Status> {
    Ok(match decode(answer)? {
        Outcome::Answered(answer) => Ok(answer),
        Outcome::Refused(refusal) => Err(refusal.into()),
        Outcome::Elsewhere => Err(Failure::Elsewhere(ProposeError::NotLeader)),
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
pub(crate) struct RelayService {
    node: Node,
    /// The runtime that serves clients. Forwarded requests arrive on the Raft runtime, which has
    /// few threads.
    threads: task::Handle,
}

impl RelayService {
    pub(crate) fn new(node: Node) -> Self {
        Self { node, threads: task::Handle::current() }
    }
}

#[tonic::async_trait]
impl Relay for RelayService {
    type CallStream = Pin<Box<dyn Stream<Item = Result<wire::RelayedAnswer, Status>> + Send>>;

    async fn call(
        &self,
        request: Request<wire::RelayedCall>,
    ) -> Result<Response<Self::CallStream>, Status> {
        let request = request.into_inner();
        let _held = hold(&self.node, &request)?;
        let node = self.node.clone();
        let answering = self.threads.spawn(async move { answer(&node, request).await });
        let ended = AbortOnDropHandle::new(answering).await;
        let answer = ended.map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(Box::pin(answer.into_parts(self.node.clone()))))
    }

    type CallsStream = Self::CallStream;

    async fn calls(
        &self,
        request: Request<Streaming<wire::RelayedCall>>,
    ) -> Result<Response<Self::CallsStream>, Status> {
        let (answers, mut answered) = mpsc::channel(STREAMED_WAITING_MAX);
        let answering = answer_all(self.node.clone(), request.into_inner(), answers);
        let answering = AbortOnDropHandle::new(self.threads.spawn(answering));
        Ok(Response::new(Box::pin(futures::stream::poll_fn(move |context| {
            let _ = &answering;
            answered.poll_recv(context).map(|answer| answer.map(Ok))
        }))))
    }

    async fn notify(
        &self,
        request: Request<wire::RelayedNotice>,
    ) -> Result<Response<wire::NotifyResponse>, Status> {
        let (recipient, notice): (Recipient, Notice) = decode(&request.get_ref().notice)?;
        let clients = &self.node.clients;
        let response = match (&recipient, notice) {
            (Recipient::Client(id), Notice::Question { question, .. }) => {
                let answer = clients.ask(id, question).await;
                let encoded = answer.as_ref().map(encode).transpose()?;
                wire::NotifyResponse {
                    told: answer.is_some(),
                    answer: encoded.unwrap_or_default().into(),
                }
            }
            (recipient, notice) => wire::NotifyResponse {
                told: self.node.notify_here(recipient, &notice),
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
fn hold(node: &Node, call: &wire::RelayedCall) -> Result<HeldRequest, Status> {
    let held = node.memory.request(None);
    let text = "request memory limit reached for this node; retry with backoff";
    if held.add(call.call.len()) { Ok(held) } else { Err(Status::resource_exhausted(text)) }
}

/// Handles the requests of a multiplexed stream concurrently, each until its deadline.
async fn answer_all(
    node: Node,
    mut calls: Streaming<wire::RelayedCall>,
    answers: mpsc::Sender<wire::RelayedAnswer>,
) {
    let node = Arc::new(node);
    let places = Arc::new(Semaphore::new(CALLS_MAX));
    while let Ok(Some(call)) = calls.message().await {
        // This cannot fail, because the semaphore is never closed.
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let (node, answers) = (node.clone(), answers.clone());
        task::spawn(async move {
            let (number, timeout) = (call.number, Duration::from_millis(call.timeout_ms));
            let answering = async {
                let _held = hold(&node, &call)?;
                tokio::time::timeout(timeout, answer(&node, call)).await.map_err(|_| too_late())?
            };
            let (part, error) = match answering.await {
                Ok(answer) => (answer.bytes, String::new()),
                Err(status) => (Bytes::new(), status.to_string()),
            };
            // An error means that the forwarding node has disconnected.
            let _ = answers.send(wire::RelayedAnswer { part, number, error }).await;
            drop(place);
        });
    }
}

/// An encoded response, with the receipt handles to confirm once it is sent.
struct Answer {
    bytes: Bytes,
    receipt_handles: Vec<String>,
    held: Arc<HeldAnswer>,
}

impl Answer {
    fn into_parts(self, node: Node) -> impl Stream<Item = Result<wire::RelayedAnswer, Status>> {
        let Self { mut bytes, receipt_handles, held } = self;
        let mut parts = VecDeque::new();
        while !bytes.is_empty() {
            parts.push_back(bytes.split_to(bytes.len().min(PART_BYTES_MAX)));
        }
        futures::stream::poll_fn(move |_| {
            let part = parts.pop_front();
            if part.is_none() {
                // The whole response has been passed to the transport.
                consume::confirm(&node, &receipt_handles);
                held.hold(0);
            }
            std::task::Poll::Ready(
                part.map(|part| Ok(wire::RelayedAnswer { part, ..Default::default() })),
            )
        })
    }
}

async fn answer(node: &Node, request: wire::RelayedCall) -> Result<Answer, Status> {
    let wire::RelayedCall {
        name, client_id, language, client_address, timeout_ms, call, user, ..
    } = request;
    let user = Some(user).filter(|user| !user.is_empty());
    // Check the owner of the client ID again, because the forwarding node may not have the client
    // registered.
    let seen = node.clients.seen(&client_id, user.as_deref());
    let caller = Caller {
        answer: node.memory.answer(&client_id, &client_address),
        client_id,
        language,
        // Topic and group names are already qualified with the namespace.
        namespace: String::new(),
        address: client_address,
        deadline: Instant::now() + Duration::from_millis(timeout_ms),
        access: Access { user: user.map(Arc::from), ..Access::default() },
    };
    if let Err(refusal) = seen {
        let bytes = encode(&Outcome::<()>::Refused(refusal))?.into();
        return Ok(Answer { bytes, receipt_handles: Vec::new(), held: caller.answer });
    }
    // Keep this list in sync with `fuzz`.
    match name.as_str() {
        SendMessages::NAME => carry_out_as::<SendMessages>(node, caller, &call).await,
        Receive::NAME => carry_out_as::<Receive>(node, caller, &call).await,
        Ack::NAME => carry_out_as::<Ack>(node, caller, &call).await,
        ChangeInvisible::NAME => carry_out_as::<ChangeInvisible>(node, caller, &call).await,
        GiveUp::NAME => carry_out_as::<GiveUp>(node, caller, &call).await,
        Pull::NAME => carry_out_as::<Pull>(node, caller, &call).await,
        NotePull::NAME => carry_out_as::<NotePull>(node, caller, &call).await,
        GetOffset::NAME => carry_out_as::<GetOffset>(node, caller, &call).await,
        CommitOffset::NAME => carry_out_as::<CommitOffset>(node, caller, &call).await,
        QueryOffset::NAME => carry_out_as::<QueryOffset>(node, caller, &call).await,
        EndTransaction::NAME => carry_out_as::<EndTransaction>(node, caller, &call).await,
        Recall::NAME => carry_out_as::<Recall>(node, caller, &call).await,
        SubscribeLite::NAME => carry_out_as::<SubscribeLite>(node, caller, &call).await,
        Leave::NAME => carry_out_as::<Leave>(node, caller, &call).await,
        Introduce::NAME => carry_out_as::<Introduce>(node, caller, &call).await,
        AllIntroduced::NAME => carry_out_as::<AllIntroduced>(node, caller, &call).await,
        Members::NAME => carry_out_as::<Members>(node, caller, &call).await,
        GroupFilter::NAME => carry_out_as::<GroupFilter>(node, caller, &call).await,
        Connected::NAME => carry_out_as::<Connected>(node, caller, &call).await,
        GetConsumed::NAME => carry_out_as::<GetConsumed>(node, caller, &call).await,
        GetTraffic::NAME => carry_out_as::<GetTraffic>(node, caller, &call).await,
        GetSendTime::NAME => carry_out_as::<GetSendTime>(node, caller, &call).await,
        GiveBack::NAME => carry_out_as::<GiveBack>(node, caller, &call).await,
        LockQueues::NAME => carry_out_as::<LockQueues>(node, caller, &call).await,
        Create::NAME => carry_out_as::<Create>(node, caller, &call).await,
        _ => Err(Status::unimplemented(format!(
            "raftmq {} on this node does not support request {name:?}; finish the upgrade",
            env!("CARGO_PKG_VERSION")
        ))),
    }
}

/// Handles an encoded request of type `C`. The future is boxed to reduce compile time, as in
/// [`super::Service::call`].
fn carry_out_as<'a, C: Call>(
    node: &'a Node,
    caller: Caller,
    call: &'a Bytes,
) -> BoxFuture<'a, Result<Answer, Status>> {
    Box::pin(decode_and_carry_out::<C>(node, caller, call))
}

async fn decode_and_carry_out<C: Call>(
    node: &Node,
    caller: Caller,
    call: &Bytes,
) -> Result<Answer, Status> {
    let call: C = decode(call)?;
    let outcome = match carry_out(node, &caller, &call).await {
        Ok(answer) => Outcome::Answered(answer),
        Err(Failure::Refused(refusal)) => Outcome::Refused(refusal),
        Err(Failure::Elsewhere(_)) => Outcome::Elsewhere,
    };
    let receipt_handles = match &outcome {
        Outcome::Answered(answer) => call.receipt_handles(answer),
        Outcome::Refused(_) | Outcome::Elsewhere => Vec::new(),
    };
    let bytes = Bytes::from(encode(&outcome)?);
    caller.answer.hold_unless_small(bytes.len());
    Ok(Answer { bytes, receipt_handles, held: caller.answer })
}

/// Decodes `bytes` as every message type that peers exchange. See [`crate::fuzzing::relayed`].
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn fuzz(bytes: &[u8]) {
    fn call_and_answer<C: Call>(bytes: &[u8]) {
        let _ = decode::<C>(bytes);
        let _ = decode::<Outcome<C::Answer>>(bytes);
    }
    let _ = decode::<(Recipient, Notice)>(bytes);
    call_and_answer::<SendMessages>(bytes);
    call_and_answer::<Receive>(bytes);
    call_and_answer::<Ack>(bytes);
    call_and_answer::<ChangeInvisible>(bytes);
    call_and_answer::<GiveUp>(bytes);
    call_and_answer::<Pull>(bytes);
    call_and_answer::<NotePull>(bytes);
    call_and_answer::<GetOffset>(bytes);
    call_and_answer::<CommitOffset>(bytes);
    call_and_answer::<QueryOffset>(bytes);
    call_and_answer::<EndTransaction>(bytes);
    call_and_answer::<Recall>(bytes);
    call_and_answer::<SubscribeLite>(bytes);
    call_and_answer::<Leave>(bytes);
    call_and_answer::<Introduce>(bytes);
    call_and_answer::<AllIntroduced>(bytes);
    call_and_answer::<Members>(bytes);
    call_and_answer::<GroupFilter>(bytes);
    call_and_answer::<Connected>(bytes);
    call_and_answer::<GetConsumed>(bytes);
    call_and_answer::<GetTraffic>(bytes);
    call_and_answer::<GetSendTime>(bytes);
    call_and_answer::<GiveBack>(bytes);
    call_and_answer::<LockQueues>(bytes);
    call_and_answer::<Create>(bytes);
}

#[cfg(test)]
mod tests {
    use raftmq_listener::Listener;
    use raftmq_proto::raftmq::Message;
    use raftmq_proto::raftmq::relay_server::RelayServer;
    use tonic::Code;
    use tonic::transport::Server;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::lanes::Filter;
    use crate::log::Record;
    use crate::node::clients::ClientKind;
    use crate::node::clients::Profile;
    use crate::node::clients::profile;
    use crate::state::Rejection;

    fn sent<T: Serialize + for<'a> Deserialize<'a>>(value: &T) -> T {
        decode(&encode(value).unwrap()).unwrap()
    }

    #[tokio::test]
    async fn large_calls_stay_with_the_asking_node_while_this_one_has_no_memory() {
        let (node, _raft, _directory) = assemble_alone().await;
        let relay = RelayService::new(node.clone());
        let call = async |bytes| {
            let call = Bytes::from(vec![0_u8; bytes]);
            let call = wire::RelayedCall { name: "none".into(), call, ..Default::default() };
            relay.call(Request::new(call)).await.err().unwrap().code()
        };
        let others = node.memory.request(None);
        others.add(64 << 20);
        assert_eq!(call(1 << 20).await, Code::ResourceExhausted);
        assert_eq!(call(1 << 10).await, Code::Unimplemented, "small requests have a reserve");
        drop(others);
        assert_eq!(call(1 << 20).await, Code::Unimplemented);
        assert_eq!(node.memory.request_bytes(), 0);
    }

    /// Starts a server for `relay` and returns its address.
    async fn serve(relay: impl Relay) -> String {
        let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Server::builder().add_service(RelayServer::new(relay));
        tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
        address
    }

    /// Returns a request that uses the shared stream and fails with an error that contains `name`.
    fn ack(name: &str) -> Ack {
        Ack { topic: name.to_owned(), group: name.to_owned(), receipt_handles: Vec::new() }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn calls_that_share_a_stream_get_their_own_answers() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let leader = serve(RelayService::new(node.clone())).await;
        let (caller, stream) = (Caller::for_test(&node), node.call_stream(&leader).unwrap());
        let unknown = wire::RelayedCall { timeout_ms: 10_000, ..Default::default() };
        assert!(stream.call(unknown).await.is_err(), "an unknown request must fail");
        let calls = (0..3 * STREAMED_WAITING_MAX).map(async |number| {
            let name = format!("n{number}n");
            let call = relayed::<Ack>(&caller, encode(&ack(&name)).unwrap().into());
            let answer = stream.call(call).await.unwrap();
            let refused = outcome::<Ack>(&answer.part).unwrap().unwrap_err();
            assert!(format!("{refused:?}").contains(&name), "{name}: {refused:?}");
        });
        futures::future::join_all(calls).await;
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn calls_of_a_stream_that_breaks_fail_and_the_next_one_opens_another() {
        let (node, _raft, _directory) = assemble_alone().await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let leader = listener.local_addr().unwrap().to_string();
        let (caller, call) = (Caller::for_test(&node), ack("t"));
        for _ in 0..2 {
            let calls = (0..2 * STREAMED_WAITING_MAX).map(|_| ask(&node, &leader, &caller, &call));
            let dies = async {
                loop {
                    drop(listener.accept().await);
                }
            };
            let before = node.call_stream(&leader).unwrap();
            let outcomes = tokio::select! {
                outcomes = futures::future::join_all(calls) => outcomes,
                outcomes = dies => outcomes,
            };
            // The service recognizes a failed leader by the presence of an error source.
            for status in outcomes.into_iter().map(Result::unwrap_err) {
                assert!(std::error::Error::source(&status).is_some(), "{status}");
            }
            assert!(!Arc::ptr_eq(&before, &node.call_stream(&leader).unwrap()));
        }
    }

    /// A byte that is never a valid MessagePack marker.
    const NO_ANSWER: u8 = 0xc1;

    /// A mock leader that returns large responses.
    struct Large;

    #[tonic::async_trait]
    impl Relay for Large {
        type CallStream = Pin<Box<dyn Stream<Item = Result<wire::RelayedAnswer, Status>> + Send>>;

        async fn call(
            &self,
            _: Request<wire::RelayedCall>,
        ) -> Result<Response<Self::CallStream>, Status> {
            let part = Bytes::from(vec![NO_ANSWER; PART_BYTES_MAX]);
            let parts = (0..4)
                .map(move |_| Ok(wire::RelayedAnswer { part: part.clone(), ..Default::default() }));
            Ok(Response::new(Box::pin(futures::stream::iter(parts))))
        }

        type CallsStream = Self::CallStream;

        async fn calls(
            &self,
            _: Request<Streaming<wire::RelayedCall>>,
        ) -> Result<Response<Self::CallsStream>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn notify(
            &self,
            _: Request<wire::RelayedNotice>,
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
    async fn clients_that_read_no_answers_leave_the_connections_to_the_leader_to_others() {
        let (node, _raft, _directory) = assemble_alone().await;
        let leader = serve(Large).await;

        let unread = node.memory.answer("lazy", "10.0.0.1:1");
        unread.hold(32 << 20);
        let answer = node.memory.answer("lazy", "10.0.0.1:1");
        let (lazy, other) = (Caller { answer, ..Caller::for_test(&node) }, Caller::for_test(&node));
        let hasty = Caller { deadline: Instant::now() + Duration::from_secs(1), ..lazy.clone() };
        let recall = Recall { topic: "t".to_owned(), recall_handle: String::new() };
        let ask_for = |caller| Box::pin(ask(&node, &leader, caller, &recall));
        let patience = Duration::from_secs(20);
        let outcome = tokio::time::timeout(patience, ask_for(&hasty)).await;
        assert!(outcome.is_ok(), "the request outlived its deadline");
        let mut asked = Vec::from_iter((0..100).map(|_| ask_for(&lazy)));
        for _ in 0..30 {
            let next = tokio::time::timeout(patience, futures::future::select_all(asked)).await;
            let (outcome, _, others) = next.expect("excess requests should be rejected");
            let is_refused = matches!(outcome, Ok(Err(Failure::Refused(Refusal::OverLimit(_)))));
            assert!(is_refused, "{outcome:?}");
            asked = others;
        }
        let outcome = tokio::time::timeout(patience, ask_for(&other)).await;
        let status = outcome.expect("unread responses should not block other clients").unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    }

    #[test]
    fn what_is_sent_arrives() {
        let message =
            Message { topic: "t".into(), body: vec![7; 100].into(), ..Default::default() };
        let messages = vec![Record::new(message)];
        let send = SendMessages::new("t".into(), messages, Some(1));
        assert_eq!(sent(&send).messages, send.messages);
        let filter = Filter::parse(wire::FilterType::Sql, "a > 1").unwrap();
        assert_eq!(sent(&filter), filter);
        let refusal = Refusal::Rejected(Rejection::NotPending("gone".into()));
        assert_eq!(sent(&refusal), refusal);
    }

    #[tokio::test]
    async fn nobody_speaks_for_the_client_of_another_user_through_another_node() {
        let (node, _raft, _directory) = assemble_alone().await;
        let user = Some("owner".to_owned());
        let profile = Profile { user, ..profile(ClientKind::LitePushConsumer, &[]) };
        node.clients.introduce("c", profile, None).unwrap();
        let subscribe = SubscribeLite {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            complete: true,
            added: Vec::new(),
            removed: Vec::new(),
            start: None,
        };
        let relayed = wire::RelayedCall {
            name: SubscribeLite::NAME.to_owned(),
            client_id: "c".to_owned(),
            user: "other".to_owned(),
            call: encode(&subscribe).unwrap().into(),
            ..Default::default()
        };
        let answer = answer(&node, relayed).await.unwrap();
        let outcome: Outcome<()> = decode(&answer.bytes).unwrap();
        let refusal = Refusal::ForeignClient("c".to_owned());
        assert!(matches!(outcome, Outcome::Refused(refused) if refused == refusal));
    }
}
