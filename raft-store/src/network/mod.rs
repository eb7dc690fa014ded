//! Raft between nodes, over gRPC.
//!
//! Each follower has three connections: one for the pipelined stream of appends, one for heartbeats
//! (which must not wait behind bulk data), one for snapshots. Entries travel as the frames that lie
//! in the segment files.
//!
//! Not here: forwarding of client calls (`broker`).

mod addressee;
pub(crate) mod directory;
pub(crate) mod server;
mod snapshot;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::StreamExt;
use futures::stream::Fuse;
use openraft::EntryPayload;
use openraft::OptionalSend;
use openraft::RaftNetworkFactory;
use openraft::alias::SnapshotOf;
use openraft::base::BoxFuture;
use openraft::base::BoxStream;
use openraft::errors::NetworkError;
use openraft::errors::RPCError;
use openraft::errors::ReplicationClosed;
use openraft::errors::StreamingError;
use openraft::errors::Unreachable;
use openraft::network::RPCOption;
use openraft::network::v2::RaftNetworkV2;
use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendEntriesResponse;
use openraft::raft::SnapshotResponse;
use openraft::raft::StreamAppendError;
use openraft::raft::StreamAppendResult;
use openraft::raft::TransferLeaderRequest;
use openraft::raft::TransferLeaderResponse;
use openraft::raft::VoteRequest;
use openraft::raft::VoteResponse;
use raftmq_proto::checksum::Checksummed;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_client::PeerClient;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio::time::Sleep;
use tonic::service::interceptor::InterceptedService;

pub(crate) use self::addressee::Addressee;
pub(crate) use self::directory::Directory;
pub(crate) use self::snapshot::ChunkStream;
pub(crate) use self::snapshot::guarding;
pub(crate) use self::snapshot::produce;
use crate::commit_log::CommitLog;
use crate::snapshot::SnapshotFiles;
use crate::types;
use crate::types::LogId;
use crate::types::Node;
use crate::types::NodeId;
use crate::types::TypeConfig;
use crate::types::Vote;
use raftmq_env::net;
use raftmq_env::net::Channel;
use raftmq_env::net::Endpoint;

/// Largest message between peers: one append is at most 1 MiB of frames unless a single entry is
/// larger.
pub const PEER_MESSAGE_BYTES_MAX: usize = 80 << 20;
/// Longest wait for an answer to an append while one is outstanding: several flushes of a slow disk. While
/// it lasts, Raft purges nothing of what the follower is being sent.
const APPEND_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Wait after a failed connection. Short: a restarted follower is needed soon.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request that only carries the commit index may wait. The next entries carry it, too, and each request
/// costs as much as a small entry. A client that creates a topic at a follower waits as long.
const COMMIT_WAIT: Duration = Duration::from_millis(20);
/// How often small entries tell a follower the commit index. It then applies several entries at once, which takes less
/// processor time than one after each append.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
/// Bytes of commands from which on an append always tells it: the follower would fall behind in large steps.
const LARGE_APPEND_BYTES: usize = 32 << 10;
/// Enough for healthy disks, and short beside the random part of the election time-out.
const RESERVATION_WAIT: Duration = Duration::from_millis(50);

/// Makes connections to peers.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) log: CommitLog,
    pub(crate) directory: Directory,
    pub(crate) own_address: String,
    /// What is wrong with the tables of this node, once it has noticed that. Empty before.
    pub(crate) damage: Arc<watch::Sender<String>>,
    /// See [`crate::log_store::LogStore::unsent`].
    pub(crate) unsent: Arc<AtomicU64>,
}

/// Says with each call for whom it is.
pub(crate) type RaftClient = PeerClient<InterceptedService<Channel, Addressee>>;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Append,
    Heartbeat,
    Snapshot,
}

/// A connection to one peer. Follows it to another address or volume: openraft keeps a connection for
/// as long as the peer is a member.
pub(crate) struct Connection {
    network: Network,
    node_id: NodeId,
    /// Whom `client` connects to.
    node: Node,
    client: RaftClient,
    purpose: Purpose,
}

/// A client for the peer at `address` (`host:port`), for calls to any node there. Connects when
/// first used, resolving the name again each time.
pub fn peer_client(address: &str) -> Result<PeerClient<Channel>, tonic::transport::Error> {
    Ok(PeerClient::new(channel(address)?)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX))
}

/// A client for `addressee`, at `address` (`host:port`).
pub(crate) fn client(addressee: Addressee, address: &str) -> RaftClient {
    let channel = match channel(address) {
        Ok(channel) => channel,
        // An address was checked when its node joined; what is no address is never reachable.
        Err(error) => {
            tracing::error!(address, %error, "not an address");
            net::connect_lazy(&Endpoint::from_static("http://0.0.0.0:1"))
        }
    };
    PeerClient::with_interceptor(channel, addressee)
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
        self.directory.note_peer(node_id);
        let node = self.directory.get(node_id).unwrap_or_else(|| node.clone());
        let client = self.client(node_id, &node);
        Connection { network: self.clone(), node_id, node, client, purpose }
    }

    fn client(&self, node_id: NodeId, node: &Node) -> RaftClient {
        let group_id = self.log.identity().group_id;
        client(Addressee::new(group_id, node_id, &node.volume_id), &node.peer_address)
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

    async fn new_snapshot_client(&mut self, node_id: NodeId, node: &Node) -> Connection {
        self.connect(node_id, node, Purpose::Snapshot)
    }
}

impl RaftNetworkV2<TypeConfig> for Connection {
    type SnapshotData = SnapshotFiles;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut request = tonic::Request::new(append_to_wire(rpc));
        request.set_timeout(option.hard_ttl());
        let response = self.client().append_one(request).await.map_err(rpc_error)?;
        Ok(match append_result(response.into_inner())? {
            Ok(_) => AppendEntriesResponse::Success,
            Err(StreamAppendError::Conflict(_)) => AppendEntriesResponse::Conflict,
            Err(StreamAppendError::HigherVote(vote)) => AppendEntriesResponse::HigherVote(vote),
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.purpose == Purpose::Heartbeat {
            return Box::pin(self.one_by_one(input, option));
        }
        Box::pin(self.pipelined(input))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFiles>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let send = self.offer(vote, snapshot);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            result = send => result,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = wire::TransferLeaderRequest {
            from_leader: Some(types::vote_to_wire(request.from_leader())),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(types::log_id_to_wire),
            crc32c: 0,
        };
        let mut message = tonic::Request::new(message.sealed());
        message.set_timeout(option.hard_ttl());
        let response =
            self.client().transfer_leader(message).await.map_err(rpc_error)?.into_inner();
        if response.refusal.is_empty() {
            Ok(Ok(()))
        } else {
            Err(RPCError::Network(NetworkError::from_string(response.refusal)))
        }
    }
}

type AppendStream<'s> = BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl Connection {
    /// Connects again if the peer has moved.
    fn client(&mut self) -> &mut RaftClient {
        if let Some(node) = self.network.directory.get(self.node_id)
            && !types::is_same_place(&node, &self.node)
        {
            self.client = self.network.client(self.node_id, &node);
            self.node = node;
        }
        &mut self.client
    }

    async fn ask_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = wire::VoteRequest {
            vote: Some(types::vote_to_wire(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(types::log_id_to_wire),
            leadership_transfer: rpc.leadership_transfer,
            pre_vote,
            crc32c: 0,
        };
        let mut request = tonic::Request::new(message.sealed());
        request.set_timeout(option.hard_ttl());
        let response = self.client().vote(request).await.map_err(rpc_error)?.into_inner();
        let mut response = verified(response)?;
        self.network.directory.note_answer(self.node_id);
        if pre_vote && response.granted {
            // The vote that follows needs this node's own vote, too.
            response.granted =
                is_term_reserved(&self.network.log, types::vote_to_wire(&rpc.vote).term).await;
        }
        let vote = types::vote_from_wire(response.vote.unwrap_or_default());
        let last_log_id = response.last_log_id.map(types::log_id_from_wire);
        Ok(VoteResponse::new(vote, last_log_id, response.granted))
    }

    /// Heartbeats: a call each, so that the next one does not wait for a lost one.
    async fn one_by_one<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> Result<AppendStream<'s>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let directory = self.network.directory.clone();
        let client = self.client().clone();
        let answers = input.then(move |rpc| {
            let mut client = client.clone();
            let mut request = tonic::Request::new(append_to_wire(rpc));
            request.set_timeout(option.hard_ttl());
            directory.tell_silent(request.metadata_mut());
            async move {
                match client.append_one(request).await {
                    Ok(response) => append_result(response.into_inner()),
                    Err(status) => Err(rpc_error(status)),
                }
            }
        });
        Ok(Box::pin(answers.inspect(self.note_answers())))
    }

    /// Bulk: one stream, many requests under way, answers in order.
    async fn pipelined<'s, S>(
        &'s mut self,
        input: S,
    ) -> Result<AppendStream<'s>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let sent = Arc::new(AtomicU64::new(0));
        let counter = sent.clone();
        let input = WithoutSpareCommits::new(input);
        // Requests end with the answers. Otherwise this stream would continue and take requests meant for the next one.
        let (open, closed) = oneshot::channel::<()>();
        // Raft would retry an unreadable entry forever. After an error, it sends a snapshot if that entry can be purged.
        let (unsent, is_stuck) = (self.network.unsent.clone(), Arc::new(AtomicBool::new(false)));
        let stuck = is_stuck.clone();
        let requests = input.map(move |rpc| {
            counter.fetch_add(1, Ordering::Relaxed);
            let next = rpc.prev_log_id.map_or(0, |id| id.index + 1);
            if rpc.entries.is_empty()
                && unsent
                    .compare_exchange(next, u64::MAX, Ordering::Relaxed, Ordering::Relaxed)
                    .is_ok()
            {
                stuck.store(true, Ordering::Relaxed);
            }
            append_to_wire(rpc)
        });
        let requests = net::stream_of_this_node(requests.take_until(closed));
        let answers = match self.client().append(requests).await {
            Ok(response) => response.into_inner(),
            Err(status) => {
                // openraft waits between attempts only once it has sent something; a peer that
                // refuses connections would be asked thousands of times a second.
                tokio::time::sleep(RECONNECT_INTERVAL).await;
                return Err(rpc_error(status));
            }
        };
        let state = (answers, Some(open), sent, 0u64);
        let results =
            futures::stream::unfold(state, |(mut answers, open, sent, received)| async move {
                let open = open?;
                let item = loop {
                    match tokio::time::timeout(APPEND_ANSWER_TIMEOUT, answers.message()).await {
                        Ok(Ok(Some(answer))) => break append_result(answer),
                        Ok(Ok(None)) => return None,
                        Ok(Err(status)) => break Err(rpc_error(status)),
                        // Nothing is owed: silence is fine. Otherwise the answer is lost.
                        Err(_) if sent.load(Ordering::Relaxed) == received => (),
                        Err(_) => break Err(unreachable("no answer to an append in time")),
                    }
                };
                let open = item.is_ok().then_some(open);
                Some((item, (answers, open, sent, received + 1)))
            });
        let results = results.inspect(self.note_answers()).then(move |result| {
            let error = is_stuck
                .load(Ordering::Relaxed)
                .then(|| unreachable("the leader cannot read the next entry"));
            std::future::ready(error.map_or(result, Err))
        });
        Ok(Box::pin(results))
    }

    /// For the answers to appends: each one shows that the member is alive.
    fn note_answers(
        &self,
    ) -> impl Fn(&Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>) + use<> {
        let (directory, node_id) = (self.network.directory.clone(), self.node_id);
        move |answer| {
            if answer.is_ok() {
                directory.note_answer(node_id);
            }
        }
    }
}

/// Requests for a follower, without those that only carry the commit index if entries follow soon. Small entries carry a
/// new index every [`COMMIT_INTERVAL`]; when the last of them is committed, Raft makes a request that tells so.
struct WithoutSpareCommits<S> {
    input: Fuse<S>,
    /// The commit index that entries last carried, and since when. `None` before the first request, which is never held
    /// back: it may probe where the logs diverge.
    told: Option<(Option<LogId>, Instant)>,
    /// The newest that was held back, and until when.
    held: Option<(AppendEntriesRequest<TypeConfig>, Instant)>,
    /// Keeps running when entries arrive, and is reset only after it expires: that wakes a thread, and would be done for
    /// each entry.
    timer: Pin<Box<Sleep>>,
}

impl<S: Stream> WithoutSpareCommits<S> {
    fn new(input: S) -> Self {
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        Self { input: input.fuse(), told: None, held: None, timer }
    }
}

impl<S> Stream for WithoutSpareCommits<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let this = self.get_mut();
        loop {
            match this.input.poll_next_unpin(context) {
                Poll::Ready(Some(request)) if request.entries.is_empty() && this.told.is_some() => {
                    match &mut this.held {
                        Some((held, _)) => *held = request,
                        None => this.held = Some((request, Instant::now() + COMMIT_WAIT)),
                    }
                }
                Poll::Ready(Some(mut request)) => {
                    this.held = None;
                    match this.told {
                        Some((index, at))
                            if at.elapsed() < COMMIT_INTERVAL && is_small(&request) =>
                        {
                            request.leader_commit = index;
                        }
                        _ => this.told = Some((request.leader_commit, Instant::now())),
                    }
                    return Poll::Ready(Some(request));
                }
                Poll::Ready(None) => break,
                Poll::Pending => {
                    let Some((_, until)) = &this.held else { return Poll::Pending };
                    ready!(this.timer.as_mut().poll(context));
                    if Instant::now() >= *until {
                        break;
                    }
                    this.timer.as_mut().reset(*until);
                }
            }
        }
        Poll::Ready(this.held.take().map(|(held, _)| held))
    }
}

fn is_small(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(body) => body.commands.len(),
        // Elections and changes of the members are not delayed.
        EntryPayload::Blank | EntryPayload::Membership(_) => LARGE_APPEND_BYTES,
    });
    bytes.sum::<usize>() < LARGE_APPEND_BYTES
}

/// Reserves `term` on this node's disk, and returns whether that is done already.
///
/// Raft gives up on a vote that takes longer than its time-outs and tries again with the next term, so
/// votes must not wait for slow disks. A question whether a node would vote is repeated with the same
/// term: the answer is yes once the disk is ready. An answer that waited for the disk would reach all
/// candidates at the same moment, and split their votes.
async fn is_term_reserved(log: &CommitLog, term: u64) -> bool {
    matches!(tokio::time::timeout(RESERVATION_WAIT, log.reserve_term(term)).await, Ok(Ok(())))
}

pub(crate) fn append_to_wire(rpc: AppendEntriesRequest<TypeConfig>) -> wire::AppendRequest {
    let frames: Vec<_> = rpc.entries.iter().map(|entry| types::entry_frame(entry).1).collect();
    let frames = match &frames[..] {
        [only] => only.clone(),
        several => Bytes::from(several.concat::<u8>()),
    };
    wire::AppendRequest {
        vote: Some(types::vote_to_wire(&rpc.vote)),
        prev_log_id: rpc.prev_log_id.as_ref().map(types::log_id_to_wire),
        leader_commit: rpc.leader_commit.as_ref().map(types::log_id_to_wire),
        frames,
        crc32c: 0,
    }
    .sealed()
}

/// A damaged answer counts as no answer.
#[expect(clippy::result_large_err, reason = "openraft's error holds the record of a node")]
fn verified<M: Checksummed>(answer: M) -> Result<M, RPCError<TypeConfig>> {
    answer.verified().map_err(|damaged| unreachable(&damaged.to_string()))
}

#[expect(clippy::result_large_err, reason = "openraft's error holds the record of a node")]
fn append_result(
    response: wire::AppendResponse,
) -> Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>> {
    use wire::append_response::Result as Answer;
    Ok(match verified(response)?.result {
        Some(Answer::Flushed(flushed)) => Ok(flushed.log_id.map(types::log_id_from_wire)),
        Some(Answer::Conflict(id)) => Err(StreamAppendError::Conflict(types::log_id_from_wire(id))),
        Some(Answer::HigherVote(vote)) => {
            Err(StreamAppendError::HigherVote(types::vote_from_wire(vote)))
        }
        None => return Err(unreachable("an empty answer to an append")),
    })
}

/// Makes openraft wait before it tries again; an error that lets it retry at once would spin.
fn rpc_error(status: tonic::Status) -> RPCError<TypeConfig> {
    unreachable(&format!("{:?}: {}", status.code(), status.message()))
}

fn unreachable(text: &str) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(text))
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;
    use crate::commit_log::VoteRecord;

    #[tokio::test(start_paused = true)]
    async fn a_commit_index_travels_with_entries_or_soon_alone() {
        let vote = types::vote_from_wire(VoteRecord { term: 1, node_id: 1, committed: true });
        let (sender, input) = futures::channel::mpsc::unbounded();
        let send = |committed, entries| {
            let leader_commit = Some(types::log_id(1, committed));
            let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit, entries };
            sender.unbounded_send(request).unwrap();
        };
        let entry = types::Entry { log_id: types::log_id(1, 9), payload: EntryPayload::Blank };
        let with_bytes = |bytes| {
            let payload = EntryPayload::Normal(types::Body::new(vec![0; bytes].into()));
            vec![types::Entry { log_id: types::log_id(1, 9), payload }]
        };
        let mut sent = WithoutSpareCommits::new(input);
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
            assert!(started.elapsed() >= COMMIT_WAIT);
        }
        for (committed, bytes, told) in [(7, 100, 7), (8, 100, 7), (9, LARGE_APPEND_BYTES, 9)] {
            send(committed, with_bytes(bytes));
            assert_eq!(next().await, told);
        }
    }
}
