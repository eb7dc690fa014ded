//! The transport for Raft. This module is the client side, and `node::server` is the server side.
//!
//! The leader has two framed connections (`raftmq_proto::framed`) to each follower: one for
//! pipelined appends (Raft thesis §10.2.2), and one for heartbeats, which must not queue behind
//! bulk data. Entries are sent in the format of the segment files. Votes and snapshots use gRPC.
//!
//! Each request names its recipient (`TargetIdentity`), and connections follow address changes
//! (`AddressBook`). `probe` queries a node's status outside of Raft. The broker, not this module,
//! forwards client requests.

#![expect(clippy::result_large_err, reason = "openraft defines the error type of its requests")]

pub(crate) mod address_book;
mod appends;
mod framed;
mod health;
mod heartbeats;
pub(crate) mod probe;
mod target_identity;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::Fuse;
use futures::{Stream, StreamExt};
use openraft::alias::SnapshotOf;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, OptionalSend, RaftNetworkFactory};
use raftmq_proto::checksum::Checksummed;
use raftmq_proto::framed::{FramedStream, Purpose};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_client::PeerClient;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};
use tokio_stream::wrappers::WatchStream;
use tonic::service::interceptor::InterceptedService;

pub(crate) use self::address_book::AddressBook;
use self::appends::Pipeline;
pub(crate) use self::framed::HELLO_TIMEOUT;
pub use self::framed::{broken_connection, connect_for_forwarding};
pub(crate) use self::health::{LeaderHealth, quorum_latency};
use self::heartbeats::Heartbeats;
pub(crate) use self::target_identity::TargetIdentity;
use crate::clock::Clock;
use crate::commit_log::CommitLog;
use crate::snapshot::SnapshotFiles;
use crate::types::{self, LogId, Node, NodeId, TypeConfig, Vote};
use raftmq_env::net::{Channel, Endpoint};
use raftmq_env::{net, task};

/// The maximum size of a peer message. An append has about 1 MiB of frames, unless a single entry
/// is larger.
pub const PEER_MESSAGE_BYTES_MAX: usize = 80 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum delay of a request that carries only the commit index. Such a request costs as much
/// as a small entry, and the next entries carry the index too. A client that creates a topic
/// through a follower sees this delay.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(20);
/// The interval at which small appends advance a follower's commit index. The follower then applies
/// entries in batches, which uses less CPU.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
/// The size from which an append always carries the current commit index, to limit follower lag.
const LARGE_APPEND_BYTES: usize = 32 << 10;
/// The timeout of a term reservation: enough for a healthy disk, and short compared with the random
/// part of the election timeout.
const RESERVATION_TIMEOUT: Duration = Duration::from_millis(50);

/// The error of a request that a former leader does not send, because it would renew a lease.
const STEPPED_DOWN: &str = "this node has stepped down as leader";

/// The factory for connections to peers.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) log: CommitLog,
    pub(crate) address_book: AddressBook,
    pub(crate) health: Arc<LeaderHealth>,
    pub(crate) clock: Arc<Clock>,
    pub(crate) local_address: String,
    pub(crate) recovery_bytes_per_second: Arc<AtomicU64>,
    /// Reports corruption of the local state store. The value is empty until corruption is found.
    pub(crate) corruption: Arc<watch::Sender<String>>,
    /// The index of an entry that the leader could not read for a follower, or `u64::MAX`.
    pub(crate) unreadable_index: Arc<AtomicU64>,
    pub(crate) announcements: watch::Receiver<()>,
}

/// A peer client that names the intended recipient in each request.
pub(crate) type RaftClient = PeerClient<InterceptedService<Channel, TargetIdentity>>;

/// A connection to one peer. It follows changes of the peer's address or volume (data directory),
/// because openraft keeps a connection for as long as the peer is a member.
pub(crate) struct Connection {
    network: Network,
    node_id: NodeId,
    /// The record to which `client` and the framed connections belong.
    node: Node,
    client: RaftClient,
    /// The framed connection that `stream_append` uses.
    purpose: Purpose,
    /// The append connection between two pipelines, and the time at which the last one ended.
    idle_stream: Option<(FramedStream, Instant)>,
    heartbeats: Heartbeats,
}

/// Returns a client for status and join requests to any node at `address` (`host:port`). It
/// connects lazily.
pub fn peer_client(address: &str) -> Result<PeerClient<Channel>, tonic::transport::Error> {
    Ok(PeerClient::new(channel(address)?))
}

/// Returns a client for `target` at `address` (`host:port`).
pub(crate) fn client(target: TargetIdentity, address: &str) -> RaftClient {
    // Addresses are validated when a node joins. Treat an invalid address as unreachable.
    let channel = channel(address).unwrap_or_else(|error| {
        tracing::error!(address, %error, "invalid peer address");
        net::connect_lazy(&Endpoint::from_static("http://0.0.0.0:1"))
    });
    PeerClient::with_interceptor(channel, target)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

fn channel(address: &str) -> Result<Channel, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20);
    Ok(net::connect_lazy(&endpoint))
}

impl Network {
    fn connect(&self, node_id: NodeId, node: &Node, purpose: Purpose) -> Connection {
        let node = self.address_book.get(node_id).unwrap_or_else(|| node.clone());
        let client = self.client(node_id, &node);
        Connection {
            network: self.clone(),
            node_id,
            node,
            client,
            purpose,
            idle_stream: None,
            heartbeats: Heartbeats::default(),
        }
    }

    fn client(&self, node_id: NodeId, node: &Node) -> RaftClient {
        client(self.target(node_id, node), &node.peer_address)
    }

    fn target(&self, node_id: NodeId, node: &Node) -> TargetIdentity {
        TargetIdentity::new(self.log.identity().group_id, node_id, &node.volume_id)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Connection;

    async fn new_client(&mut self, node_id: NodeId, node: &Node) -> Connection {
        self.connect(node_id, node, Purpose::Append)
    }

    async fn new_heartbeat_client(&mut self, node_id: NodeId, node: &Node) -> Connection {
        self.connect(node_id, node, Purpose::Heartbeat)
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotFiles;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        if self.network.health.has_stepped_down(&rpc.vote) {
            return Err(unreachable(STEPPED_DOWN));
        }
        // openraft sends no further heartbeat until this one has ended, and does not time it out.
        let response = tokio::time::timeout(option.hard_ttl(), self.send_heartbeat(rpc)).await;
        response.map_err(|_| unreachable("heartbeat response timed out"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<AppendStream<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let input = CoalesceCommits::new(input, self.network.announcements.clone());
            let pipeline = Pipeline::start(self, input).await?;
            Ok(Box::pin(pipeline) as AppendStream<'s>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFiles>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        if self.network.health.has_stepped_down(&vote) {
            return Err(unreachable(STEPPED_DOWN).into());
        }
        let send = self.offer(vote, snapshot.snapshot);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = send => result,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let message = wire::TransferLeaderRequest {
            from_leader: Some(types::vote_to_wire(request.from_leader())),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(types::position),
            crc32c: 0,
        };
        let mut message = tonic::Request::new(message.with_checksum());
        message.set_timeout(option.hard_ttl());
        let response =
            self.client().transfer_leader(message).await.map_err(rpc_error)?.into_inner();
        if !response.rejection.is_empty() {
            return Err(RPCError::Network(NetworkError::from_string(response.rejection)));
        }
        Ok(Ok(()))
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type AppendStream<'s> = BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>;

impl Connection {
    /// Closes all connections if the peer's address or volume has changed.
    fn follow_address_change(&mut self) {
        if let Some(node) = self.network.address_book.get(self.node_id)
            && !types::is_same_endpoint(&node, &self.node)
        {
            *self = self.network.connect(self.node_id, &node, self.purpose);
        }
    }

    /// Records a failed heartbeat, append or snapshot for the log, and returns its error.
    fn failure(&self, text: &str) -> RPCError<TypeConfig> {
        self.network.address_book.record_error(self.node_id, text);
        unreachable(text)
    }

    /// Returns the gRPC client for the peer's current address and volume.
    fn client(&mut self) -> &mut RaftClient {
        self.follow_address_change();
        &mut self.client
    }

    /// Returns a future that opens a framed connection to the peer.
    fn connect(
        &self,
        purpose: Purpose,
    ) -> impl Future<Output = Result<FramedStream, tonic::Status>> + Send + use<> {
        let target = self.network.target(self.node_id, &self.node);
        framed::connect(self.node.peer_address.clone(), purpose, target)
    }

    async fn request_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let message = wire::VoteRequest {
            vote: Some(types::vote_to_wire(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(types::position),
            leadership_transfer_from: rpc
                .leadership_transfer_from
                .as_ref()
                .map(types::vote_to_wire),
            pre_vote,
            crc32c: 0,
        };
        let mut request = tonic::Request::new(message.with_checksum());
        request.set_timeout(option.hard_ttl());
        let response = self.client().vote(request).await.map_err(rpc_error)?.into_inner();
        let mut response = verified(response)?;
        self.network.address_book.record_response(self.node_id);
        if pre_vote && response.granted {
            // The election that follows also needs this node's vote, so reserve the term locally.
            response.granted =
                is_term_reserved(&self.network.log, types::vote_to_wire(&rpc.vote).term).await;
        }
        let vote = types::vote_from_wire(response.vote.unwrap_or_default());
        let last_log_id = response.last_log_id.map(types::from_position);
        Ok(VoteResponse::new(vote, last_log_id, response.granted))
    }

    /// Offers a snapshot, and waits until the follower has fetched and installed it. The snapshot is
    /// protected against deletion until then.
    async fn offer(
        &mut self,
        vote: Vote,
        files: SnapshotFiles,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let vote = Some(types::vote_to_wire(&vote));
        let offer = wire::SnapshotOffer { vote, ..files.offer(self.network.local_address.clone()) };
        // Raft keeps retrying while the peer is down.
        if !self.network.address_book.unreachable().contains(&self.node_id) {
            let node_id = self.node_id;
            let snapshot = &offer.snapshot_id;
            tracing::info!(node_id, snapshot, "offering a snapshot");
        }
        let status = match self.client().install_snapshot(offer.with_checksum()).await {
            Ok(response) => {
                self.network.address_book.record_replication(self.node_id);
                let vote = response.into_inner().vote.unwrap_or_default();
                return Ok(SnapshotResponse::new(types::vote_from_wire(vote)));
            }
            Err(status) => status,
        };
        if status.code() == tonic::Code::DataLoss {
            let node_id = self.node_id;
            let error = status.message();
            tracing::error!(node_id, error, "a follower rejected the snapshot as corrupt");
            // If the local snapshot is corrupt, so is the state store, because they share files.
            if let Ok(Err(error)) = task::spawn_blocking(move || files.check()).await {
                self.network.corruption.send_replace(error.to_string());
            }
        }
        Err(self.failure(status_text(&status)).into())
    }
}

/// An append stream that drops commit-only requests if entries follow soon. Small appends advance
/// the commit index once per [`COMMIT_INTERVAL`]; Raft sends a commit-only request after the last
/// of them commits. After [`crate::Member::announce_commit`], the next request is not delayed.
struct CoalesceCommits<S> {
    input: Fuse<S>,
    announcements: Fuse<WatchStream<()>>,
    /// Whether no request has carried the current commit index since the last announcement.
    is_announcing: bool,
    /// The commit index last sent with entries, and its time. It is `None` before the first
    /// request, which is never delayed because it may probe where the logs diverge.
    last_sent: Option<(Option<LogId>, Instant)>,
    /// The newest deferred commit-only request and its deadline.
    deferred: Option<(AppendEntriesRequest<TypeConfig>, Instant)>,
    /// The timer for `deferred`. It is reset only after it expires, because a reset for each entry
    /// would wake a thread each time.
    timer: Pin<Box<Sleep>>,
}

impl<S: Stream> CoalesceCommits<S> {
    fn new(input: S, announcements: watch::Receiver<()>) -> Self {
        Self {
            input: input.fuse(),
            announcements: WatchStream::from_changes(announcements).fuse(),
            is_announcing: false,
            last_sent: None,
            deferred: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }
}

impl<S> Stream for CoalesceCommits<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(())) = this.announcements.poll_next_unpin(context) {
            this.is_announcing = true;
        }
        loop {
            match this.input.poll_next_unpin(context) {
                Poll::Ready(Some(request))
                    if request.entries.is_empty() && this.last_sent.is_some() =>
                {
                    match &mut this.deferred {
                        Some((deferred, _)) => *deferred = request,
                        None => this.deferred = Some((request, Instant::now() + COMMIT_DELAY_MAX)),
                    }
                }
                Poll::Ready(Some(mut request)) => {
                    this.deferred = None;
                    let may_withhold = !std::mem::take(&mut this.is_announcing);
                    match this.last_sent {
                        Some((index, at))
                            if may_withhold
                                && at.elapsed() < COMMIT_INTERVAL
                                && is_small(&request) =>
                        {
                            request.leader_commit = index;
                        }
                        _ => this.last_sent = Some((request.leader_commit, Instant::now())),
                    }
                    return Poll::Ready(Some(request));
                }
                Poll::Ready(None) => break,
                Poll::Pending => {
                    let Some((_, deadline)) = &this.deferred else { return Poll::Pending };
                    if std::mem::take(&mut this.is_announcing) {
                        break;
                    }
                    ready!(this.timer.as_mut().poll(context));
                    if Instant::now() >= *deadline {
                        break;
                    }
                    this.timer.as_mut().reset(*deadline);
                }
            }
        }
        Poll::Ready(this.deferred.take().map(|(deferred, _)| deferred))
    }
}

fn is_small(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(body) => body.command_bytes(),
        // Count these entries as large, so that their append carries the current commit index.
        EntryPayload::Blank | EntryPayload::Membership(_) => LARGE_APPEND_BYTES,
    });
    bytes.sum::<usize>() < LARGE_APPEND_BYTES
}

/// Reserves `term` on disk, and returns whether the reservation completed in time.
///
/// A vote must be persisted before it is granted (Raft thesis §3.8), but a slow vote makes Raft
/// time out and retry with the next term. A pre-vote (§9.6) is retried with the same term, so it is
/// rejected until the reservation is durable; the vote then needs no flush. Without the timeout,
/// this node would respond to all candidates at the same moment and split the vote.
pub async fn is_term_reserved(log: &CommitLog, term: u64) -> bool {
    matches!(tokio::time::timeout(RESERVATION_TIMEOUT, log.reserve_term(term)).await, Ok(Ok(())))
}

/// Returns the message of an append, and its entries in their on-disk format.
fn append_to_wire(rpc: &AppendEntriesRequest<TypeConfig>) -> (wire::AppendRequest, Vec<Bytes>) {
    let request = wire::AppendRequest {
        vote: Some(types::vote_to_wire(&rpc.vote)),
        prev_log_id: rpc.prev_log_id.as_ref().map(types::position),
        leader_commit: rpc.leader_commit.as_ref().map(types::position),
    };
    (request, rpc.entries.iter().map(|entry| types::entry_to_frame(entry).1).collect())
}

/// Verifies the checksum, and treats a corrupt response like a lost response.
#[expect(clippy::result_large_err, reason = "openraft's error type contains a `Node`")]
fn verified<M: Checksummed>(response: M) -> RpcResult<M> {
    response.verified().map_err(|error| unreachable(&error.to_string()))
}

#[expect(clippy::result_large_err, reason = "openraft's error type contains a `Node`")]
fn append_result(response: wire::AppendResponse) -> RpcResult<AppendResult<TypeConfig>> {
    use wire::append_response::Result as Outcome;
    Ok(match response.result {
        Some(Outcome::Flushed(flushed)) => Ok(flushed.log_id.map(types::from_position)),
        Some(Outcome::Conflict(id)) => {
            // Without a hint, the leader finds the last matching entry by binary search.
            Err(AppendError::Conflict { log_id: types::from_position(id), hint: None })
        }
        Some(Outcome::HigherVote(vote)) => {
            Err(AppendError::HigherVote(types::vote_from_wire(vote)))
        }
        None => return Err(unreachable("empty append response")),
    })
}

/// Returns whether a request failed because the peer's host refused the connection.
pub fn is_refused(status: &tonic::Status) -> bool {
    let sources = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    let mut io_errors = sources.filter_map(|error| error.downcast_ref::<std::io::Error>());
    io_errors.any(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

/// Maps every status to `Unreachable`, so that openraft backs off instead of retrying in a loop.
fn rpc_error(status: tonic::Status) -> RPCError<TypeConfig> {
    unreachable(status_text(&status))
}

/// Describes a failed request to a peer by its message or, if it has none, by its code.
pub fn status_text(status: &tonic::Status) -> &str {
    if status.message().is_empty() { status.code().description() } else { status.message() }
}

fn unreachable(text: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(text))
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;
    use crate::commit_log::VoteRecord;

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_piggybacked_or_sent_after_a_delay() {
        let vote = types::vote_from_wire(VoteRecord { term: 1, node_id: 1, committed: true });
        let (sender, input) = futures::channel::mpsc::unbounded();
        let send = |committed, entries| {
            let leader_commit = Some(types::log_id(1, committed));
            let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit, entries };
            sender.unbounded_send(request).unwrap();
        };
        let entry = types::Entry { log_id: types::log_id(1, 9), payload: EntryPayload::Blank };
        let with_bytes = |bytes| {
            let body = types::Body::Proposal { parts: vec![vec![0; bytes].into()], seals: false };
            let payload = EntryPayload::Normal(body);
            vec![types::Entry { log_id: types::log_id(1, 9), payload }]
        };
        let (_announcer, announcements) = watch::channel(());
        let mut sent = CoalesceCommits::new(input, announcements);
        let mut next = async || sent.next().await.unwrap().leader_commit.unwrap().index;
        send(1, vec![]);
        assert_eq!(next().await, 1);
        send(2, vec![]);
        send(3, vec![entry]);
        assert_eq!(next().await, 3);
        for committed in 4..7 {
            let started = Instant::now();
            send(committed, vec![]);
            assert_eq!(next().await, committed);
            assert!(started.elapsed() >= COMMIT_DELAY_MAX);
        }
        for (committed, bytes, expected) in [(7, 100, 7), (8, 100, 7), (9, LARGE_APPEND_BYTES, 9)] {
            send(committed, with_bytes(bytes));
            assert_eq!(next().await, expected);
        }
    }

    #[tokio::test]
    async fn refused_connection_is_distinguished_from_a_timeout() {
        let mut closed = peer_client("127.0.0.1:4").unwrap();
        let status = closed.vote(wire::VoteRequest::default()).await.unwrap_err();
        assert!(is_refused(&status), "{status:?}");
        let framed = connect_for_forwarding("127.0.0.1:4".to_owned(), Purpose::ForwardSmall, 1);
        assert!(framed.await.is_err_and(|status| is_refused(&status)));
        assert!(!is_refused(&tonic::Status::deadline_exceeded("")));
    }
}
