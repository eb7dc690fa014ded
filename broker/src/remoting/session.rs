//! One connection of a remoting client.
//!
//! The session handles requests concurrently and writes each response as soon as it is ready,
//! interleaved with the notifications that the broker sends to the client. RocketMQ implements this
//! layer in `NettyRemotingServer`.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_listener::ARRIVAL_MAX;
use raftmq_listener::Connection;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::read_frame;
use raftmq_proto::remoting::route::address_at;
use raftmq_proto::signature::Signed;
use tokio::io::AsyncBufReadExt;
use tokio::io::AsyncWriteExt;
use tokio::io::BufReader;
use tokio::io::BufWriter;
use tokio::io::ReadHalf;
use tokio::io::WriteHalf;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64;

use super::admin;
use super::codes;
use super::codes::Refused;
use super::consume;
use super::members;
use super::permissions::request_name;
use super::pop;
use super::produce;
use super::route;
use super::turns::Turn;
use super::turns::Turns;
use crate::call::Access;
use crate::call::Caller;
use crate::call::Refusal;
use crate::call::Subject;
use crate::config::Config;
use crate::node::call_stream::STREAMED_BYTES_MAX;
use crate::node::clients::Waiting;
use crate::node::memory::HeldAnswer;
use crate::node::memory::HeldRequest;
use crate::node::memory::too_many_answers;
use crate::node::notices::ClientAnswer;
use crate::service::Service;

/// The maximum number of in-flight requests per connection, excluding sends. Further requests wait
/// in the socket buffers.
const REQUESTS_MAX: usize = 4096;
/// The maximum number of in-flight sends per connection. It keeps a single client from filling the
/// proposal queue.
const SENDS_MAX: usize = 512;
/// An upper bound on the bytes that a message gains when it is forwarded to the leader: addresses,
/// an ID and length prefixes.
const MESSAGE_OVERHEAD_BYTES: usize = 192;
/// The maximum number of responses queued for writing.
const ANSWERS_MAX: usize = 1024;
/// The maximum number of queued notifications. Further ones are dropped, because clients also poll
/// periodically.
const NOTICES_MAX: usize = 256;
/// The maximum number of consumer groups tracked per connection. For any further group, a late
/// offset commit is treated as coming from an admin tool.
const JOINED_MAX: usize = 256;
/// The idle timeout of a connection. Clients send a heartbeat every 30 s and use the same idle
/// timeout.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// The timeout for the first recognized request, which clients send immediately after connecting.
const FIRST_WITHIN: Duration = Duration::from_secs(10);
/// The timeout for a write that makes no progress. The responses of a client that has stopped
/// reading hold memory that other clients need.
const STALLED_MAX: Duration = Duration::from_secs(30);
/// The delay before a stopping node resets a connection, because the reset discards responses that
/// are still in transit.
const LAST_ANSWERS_ARRIVE_WITHIN: Duration = Duration::from_millis(100);
/// The maximum time that a stopping node waits for a moment without in-flight sends.
const LAST_SENDS_WITHIN: Duration = Duration::from_secs(1);
const LAST_SENDS_INTERVAL: Duration = Duration::from_millis(1);
/// The last frame that a stopping node sends to a Java client.
///
/// The frame is empty, so the client fails to decode it and closes the connection, which
/// immediately fails all its pending requests. A TCP reset is less reliable: if another client
/// thread reconnects first, the pending requests wait until no time is left for a retry.
const CLOSE_REQUEST: [u8; 4] = [0; 4];
/// The maximum wait for the client to close the connection after `CLOSE_REQUEST`.
const CLOSES_WITHIN: Duration = Duration::from_secs(1);
/// The timeout of most requests.
///
/// It outlasts an election that starts after 1.5 s without a leader, and leaves the client time to
/// retry. After 3 s, clients time out and close the connection, which fails all other requests on
/// it.
const ANSWER_WITHIN: Duration = Duration::from_millis(2_450);
/// The timeout of a queue lock request, for which clients wait only 1 s.
const LOCKED_WITHIN: Duration = Duration::from_millis(850);
/// The maximum body size in bytes of any request other than a send.
const SMALL_REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum body size in bytes of a response from a client, which can contain the stack traces
/// of many threads.
const CLIENT_ANSWER_BYTES_MAX: usize = 2 << 20;
/// The body size from which signature verification counts as blocking work. Hashing this many bytes
/// takes at least 0.1 ms, which would delay other clients.
const LARGE_BODY_BYTES: usize = 64 << 10;
/// The maximum size in bytes of a small response. Small responses are sent even if the client has
/// exhausted its budget with unread responses.
const SMALL_ANSWER_BYTES_MAX: usize = 4 << 10;
/// The number of bytes reserved for a response whose size is not known in advance.
const UNKNOWN_ANSWER_BYTES: usize = 4 << 20;

/// RocketMQ's template topic for automatic topic creation, which does not exist in RaftMQ. Java
/// clients before 5.1.1 request its route every 30 s, regardless of the topics that they use.
const NO_TOPIC: &str = "TBW102";

/// Limits the hashing of large bodies to one at a time, which leaves CPU cores for other work.
static HASHING: Semaphore = Semaphore::const_new(1);

/// The state of one connection, shared by the tasks that handle its requests.
pub(super) struct Session {
    pub(super) service: Service,
    /// The index of the broker name whose port accepted the connection, or `None` for the shared
    /// gRPC port.
    pub(super) name: Option<u32>,
    /// The client's address.
    pub(super) address: SocketAddr,
    /// This node's address as routes advertise it.
    pub(super) local_address: SocketAddr,
    /// The client's and this node's address as `host:port`, formatted once because every message
    /// records them.
    pub(super) address_texts: [String; 2],
    /// The client's identity, set by its first heartbeat.
    client: Mutex<Option<Known>>,
    /// The hashes of all consumer groups that heartbeats on this connection have listed.
    joined: Mutex<BTreeSet<u64>>,
    notices: mpsc::Sender<Waiting>,
    /// Whether the client's requests report the language `JAVA`.
    is_java: AtomicBool,
    /// A token that is cancelled when the client disconnects.
    gone: CancellationToken,
}

/// The identity that a client has reported.
#[derive(Clone, Debug)]
struct Known {
    id: String,
    language: String,
    /// The ID of the client's notification stream.
    stream: Option<u64>,
    /// The authenticated user of the request that reported this identity.
    access: Access,
}

/// A response with the memory reservation that it holds until it is written.
struct Answer {
    frame: Frame,
    held: Arc<HeldAnswer>,
}

/// The resources that a request holds until it completes: a concurrency permit of its connection
/// and a memory reservation.
type Held = (OwnedSemaphorePermit, HeldRequest);

/// Single-message sends that arrived together and can be merged into one request to the leader,
/// whose overhead exceeds the cost of a small message.
///
/// The sends are dispatched as soon as reading another request would block, or when this value is
/// dropped.
struct ReadySends<'a> {
    session: &'a Arc<Session>,
    answers: &'a mpsc::Sender<Answer>,
    requests: Vec<Frame>,
    held: Vec<Held>,
    bytes: usize,
}

impl<'a> ReadySends<'a> {
    fn new(session: &'a Arc<Session>, answers: &'a mpsc::Sender<Answer>) -> Self {
        Self { session, answers, requests: Vec::new(), held: Vec::new(), bytes: 0 }
    }

    fn add(&mut self, request: Frame, held: Held) {
        let bytes = request.body.len() + request.fields.bytes() + MESSAGE_OVERHEAD_BYTES;
        // Keep the merged request small, so that it does not queue behind large requests to the
        // leader.
        let fits = self.bytes + bytes <= STREAMED_BYTES_MAX;
        if !fits || self.requests.first().is_some_and(|it| !produce::are_alike(it, &request)) {
            self.start();
        }
        self.requests.push(request);
        self.held.push(held);
        self.bytes += bytes;
    }

    fn start(&mut self) {
        let (requests, held) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.held));
        self.bytes = 0;
        let Some(first) = requests.first() else { return };
        let can_merge = requests.len() > 1 && produce::can_merge(self.session, first);
        let (session, answers) = (self.session.clone(), self.answers.clone());
        let deadline = Instant::now() + ANSWER_WITHIN;
        if !can_merge {
            return session.start_each(requests, held, deadline, &answers);
        }
        tokio::spawn(async move {
            let Some(merged) = session.answer_merged(&requests, deadline).await else {
                return session.start_each(requests, held, deadline, &answers);
            };
            for answer in merged.into_iter().flatten() {
                // The send fails only if the client has disconnected.
                let _ = answers.send(answer).await;
            }
        });
    }
}

impl Drop for ReadySends<'_> {
    fn drop(&mut self) {
        self.start();
    }
}

/// Serves a connection until the client closes it or `stop` is cancelled. In-flight requests still
/// get their responses.
pub(super) async fn serve(
    service: Service,
    mut connection: Connection,
    name: Option<u32>,
    stop: CancellationToken,
) {
    // Java clients before 5.1.3 fail their pending requests only on a TCP reset. After a normal
    // close, a send waits until no time is left for a retry, and a pull waits for 30 s.
    connection.reset_unless_shut_down();
    let connected = connection.caller().clone();
    let local_address =
        address_in_routes(&service.node.config, name.unwrap_or(0), connection.local_address());
    let (mut reader, mut writer) = tokio::io::split(connection);
    let (notices, told) = mpsc::channel(NOTICES_MAX);
    let (answers, answered) = mpsc::channel(ANSWERS_MAX);
    let address = connected.address;
    let session = Arc::new(Session::new(service, name, [address, local_address], notices));
    let reading = async {
        match session.clone().read(&mut reader, &connected, answers, &stop).await {
            // The connection was evicted for a new one, which waits for it to close. Abandon the
            // in-flight requests.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Err(error),
            ended => Ok(ended),
        }
    };
    let writing = async { Ok(session.write(&mut writer, answered, told).await) };
    let ended = tokio::try_join!(reading, writing);
    if let Err(error) | Ok((Err(error), _) | (_, Err(error))) = &ended {
        tracing::debug!(%error, %address, "remoting connection closed with an error");
    }
    let known = session.client.lock().take();
    session.left(known);
    if stop.is_cancelled()
        && ended.is_ok_and(|(read, written)| read.and(written).is_ok())
        && session.is_java.load(Ordering::Relaxed)
    {
        // If the client does not close the connection, it is reset.
        let _ = tokio::time::timeout(CLOSES_WITHIN, ask_to_close(reader, writer)).await;
    }
}

/// Makes a Java client close the connection, and discards incoming data until it does.
async fn ask_to_close(
    mut reader: ReadHalf<Connection>,
    mut writer: WriteHalf<Connection>,
) -> io::Result<u64> {
    writer.write_all(&CLOSE_REQUEST).await?;
    writer.flush().await?;
    tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
}

/// Returns the address that routes advertise for a broker name on this node.
///
/// The connection may have arrived on a different port, such as a forwarded port or the VIP channel
/// that the Dashboard uses. The admin tools connect to the address in a message ID, and report a
/// message as consumed only if that address matches its queue's address in the route.
fn address_in_routes(config: &Config, name: u32, connected: SocketAddr) -> SocketAddr {
    let member = RouteMember {
        client_address: config.client_advertise.clone(),
        remoting_port: config.remoting_advertised().into(),
        ..Default::default()
    };
    let address = address_at(&member, name);
    address.parse().unwrap_or_else(|_| {
        // A message ID cannot hold a host name, so use the connection's local IP address.
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        SocketAddr::new(connected.ip(), port.unwrap_or(connected.port()))
    })
}

impl Session {
    fn new(
        service: Service,
        name: Option<u32>,
        addresses: [SocketAddr; 2],
        notices: mpsc::Sender<Waiting>,
    ) -> Self {
        let [address, local_address] = addresses;
        let address_texts = addresses.map(|address| address.to_string());
        let (client, joined, is_java, gone) = Default::default();
        Self {
            service,
            name,
            address,
            local_address,
            address_texts,
            client,
            joined,
            notices,
            is_java,
            gone,
        }
    }

    async fn read(
        self: Arc<Self>,
        reader: &mut ReadHalf<Connection>,
        connected: &raftmq_listener::Caller,
        answers: mpsc::Sender<Answer>,
        stop: &CancellationToken,
    ) -> io::Result<()> {
        // The buffer is small because there can be many connections. Large frames bypass the read
        // and write buffers.
        let mut reader = BufReader::new(reader);
        let requests = Arc::new(Semaphore::new(REQUESTS_MAX));
        let sends = Arc::new(Semaphore::new(SENDS_MAX));
        let mut turns = Turns::default();
        let mut begins_within = FIRST_WITHIN;
        // Cancel pending long polls when this function returns. On shutdown the guard is disarmed,
        // so that they return an empty result instead.
        let ends_waits = self.gone.clone().drop_guard();
        let mut stopped = pin!(until_drained(stop, &requests, &sends));
        let mut closed = pin!(answers.closed());
        let mut ready = ReadySends::new(&self, &answers);
        loop {
            let held = self.service.node.memory.request(Some(self.address));
            let next = async {
                let mut reading = pin!(async {
                    if reader.buffer().is_empty() {
                        tokio::time::timeout(begins_within, reader.fill_buf()).await??;
                    }
                    let frame = read_frame(&mut reader, |bytes| held.add(bytes));
                    tokio::time::timeout(ARRIVAL_MAX, frame).await?
                });
                if !ready.requests.is_empty() {
                    match futures::poll!(&mut reading) {
                        Poll::Ready(frame) => return frame,
                        Poll::Pending => ready.start(),
                    }
                }
                reading.await
            };
            let frame = tokio::select! {
                frame = next => frame?,
                () = &mut closed => return Ok(()),
                () = &mut stopped => {
                    ends_waits.disarm();
                    return Ok(());
                }
            };
            let Some(frame) = frame else { return Ok(()) };
            if !frame.is_response() && request_name(frame.code).row().is_some() {
                // When the port is full, the listener evicts only connections that are not marked
                // as kept. With access control, the client must first identify itself in a signed
                // request.
                if !self.service.node.config.require_auth || self.is_identified() {
                    connected.keep_connection();
                }
                begins_within = IDLE_MAX;
                self.is_java.store(frame.language == "JAVA", Ordering::Relaxed);
            }
            if is_send(frame.code) && !held.add(produce::overhead_bytes(&frame)) {
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            if frame.is_response() {
                self.answered(&frame);
                continue;
            }
            if stop.is_cancelled() && !is_send(frame.code) {
                // The node is stopping. The client retries the request after the connection is
                // reset.
                continue;
            }
            let is_single_send = produce::is_single(&frame);
            if !is_single_send || sends.available_permits() == 0 {
                ready.start();
            }
            let places = if is_send(frame.code) { &sends } else { &requests };
            // The semaphore is never closed, so acquiring cannot fail.
            let Ok(place) = places.clone().acquire_owned().await else { return Ok(()) };
            if is_single_send {
                ready.add(frame, (place, held));
                continue;
            }
            let (turn, deadline) = (turns.next(&frame), Instant::now() + answer_within(frame.code));
            self.start(frame, turn, (place, held), deadline, &answers);
        }
    }

    /// Spawns a task that handles the request and queues its response.
    fn start(
        self: &Arc<Self>,
        request: Frame,
        turn: Turn,
        held: Held,
        deadline: Instant,
        answers: &mpsc::Sender<Answer>,
    ) {
        let (session, answers) = (self.clone(), answers.clone());
        tokio::spawn(async move {
            if let Some(answer) = session.answer(request, turn, deadline).await {
                // The send fails only if the client has disconnected.
                let _ = answers.send(answer).await;
            }
            drop(held);
        });
    }

    /// Spawns a separate task for each send that is not merged.
    fn start_each(
        self: &Arc<Self>,
        sends: Vec<Frame>,
        held: Vec<Held>,
        deadline: Instant,
        answers: &mpsc::Sender<Answer>,
    ) {
        for (send, held) in sends.into_iter().zip(held) {
            self.start(send, Turn::default(), held, deadline, answers);
        }
    }

    /// Writes responses and notifications until the response channel closes.
    async fn write(
        &self,
        writer: &mut WriteHalf<Connection>,
        mut answers: mpsc::Receiver<Answer>,
        mut notices: mpsc::Receiver<Waiting>,
    ) -> io::Result<()> {
        let mut writer = BufWriter::new(writer);
        loop {
            let (frame, held) = tokio::select! {
                answer = answers.recv() => match answer {
                    Some(Answer { frame, held }) => (frame, held),
                    None => break,
                },
                Some((notice, held)) = notices.recv() => match members::notice(self, notice) {
                    Some(frame) => (frame, held),
                    None => continue,
                },
            };
            // A task that was just woken runs before all others (tokio's LIFO slot). Yielding lets
            // other ready requests finish first, so that their responses share one write.
            if writer.buffer().is_empty() {
                tokio::task::yield_now().await;
            }
            let bytes = frame.encode();
            held.hold_unless_small(bytes.len());
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let taken = tokio::time::timeout(STALLED_MAX, writer.write(rest)).await??;
                rest = &rest[taken..];
            }
            if answers.is_empty() && notices.is_empty() {
                tokio::time::timeout(STALLED_MAX, writer.flush()).await??;
            }
        }
        if !self.service.node.stop.is_cancelled() {
            return writer.shutdown().await;
        }
        // The node is stopping and may have ignored some requests. Skip the graceful shutdown, so
        // that the connection is reset.
        tokio::time::timeout(STALLED_MAX, writer.flush()).await?
    }

    /// Handles a request and returns its response, or `None` if no response must be sent.
    async fn answer(&self, request: Frame, mut turn: Turn, deadline: Instant) -> Option<Answer> {
        let started = std::time::Instant::now();
        let mut caller = self.caller(deadline);
        turn.come().await;
        let mut answered = match self.prepare(&mut caller, &request).await {
            Ok(()) => self.carry_out(&caller, &request).await,
            Err(refused) => Err(refused),
        };
        // A response that is usually small can be large, such as the member list of a big group. It
        // then needs response budget.
        if let Ok(response) = &answered
            && has_small_answer(request.code)
            && response.body.len() > SMALL_ANSWER_BYTES_MAX
            && !caller.answer.has_room()
        {
            answered = Err(too_many_answers().into());
        }
        turn.end();
        self.respond(&request, answered, caller.answer, started)
    }

    /// Handles mergeable single-message sends with one request to the leader. Returns `None` if
    /// they must be handled separately.
    async fn answer_merged(
        &self,
        requests: &[Frame],
        deadline: Instant,
    ) -> Option<Vec<Option<Answer>>> {
        let started = std::time::Instant::now();
        let mut caller = self.caller(deadline);
        for request in requests {
            self.prepare(&mut caller, request).await.ok()?;
        }
        let answered = produce::send_merged(self, &caller, requests).await?;
        let answers = requests.iter().zip(answered).map(|(request, answered)| {
            self.respond(request, answered, caller.answer.clone(), started)
        });
        Some(answers.collect())
    }

    /// Records the outcome of a request in the metrics and builds its response. Returns `None` if
    /// no response must be sent.
    fn respond(
        &self,
        request: &Frame,
        answered: Result<Frame, Refused>,
        held: Arc<HeldAnswer>,
        started: std::time::Instant,
    ) -> Option<Answer> {
        let (outcome, frame) = match answered {
            Ok(response) => (codes::outcome(response.code), response),
            Err(refused) => (refused.outcome, request.refusal(refused.code, refused.text)),
        };
        let name = codes::name(request.code);
        self.service.node.record_request("remoting", name, outcome, started.elapsed());
        if frame.code != codes::SUCCESS {
            tracing::debug!(
                code = request.code,
                response_code = frame.code,
                reason = frame.remark,
                "rejected a remoting request"
            );
        }
        held.hold_unless_small(frame.body.len() + frame.fields.bytes());
        // The Go client 2.1.2 treats any response to a send-back as success and drops the message.
        // Without a response, it keeps the message.
        let would_lose = request.code == codes::CONSUMER_SEND_MSG_BACK
            && request.language == "GO"
            && frame.code != codes::SUCCESS;
        (!request.is_one_way() && !would_lose).then_some(Answer { frame, held })
    }

    /// Validates, authenticates and authorizes a request, and then waits to reserve memory for its
    /// response.
    async fn prepare(&self, caller: &mut Caller, request: &Frame) -> Result<(), Refused> {
        if let Some(refusal) = request.foreign_namespace() {
            return Err(codes::malformed(refusal));
        }
        if request.body.len() > SMALL_REQUEST_BYTES_MAX && !is_send(request.code) {
            return Err(codes::malformed(format!(
                "the request has {} bytes; at most {SMALL_REQUEST_BYTES_MAX} are allowed",
                request.body.len()
            )));
        }
        caller.access = self.authenticate(request).await?;
        // `END_TRANSACTION` may name its topic without the namespace, so the half message's topic
        // is authorized later instead.
        if caller.access.user.is_some() && request.code != codes::END_TRANSACTION {
            self.check_fields(&caller.access, request)?;
        }
        if has_small_answer(request.code) || reads_queue(request.code) {
            return Ok(());
        }
        let held = caller.answer.until_held(UNKNOWN_ANSWER_BYTES);
        tokio::time::timeout_at(caller.deadline, held).await.map_err(|_| too_many_answers().into())
    }

    async fn authenticate(&self, request: &Frame) -> Result<Access, Refusal> {
        let (node, name) = (&self.service.node, request_name(request.code));
        let signed = || Signed::of_frame(request);
        let authenticate = || node.authenticate(name, self.address.ip(), signed);
        if !node.config.require_auth || request.body.len() < LARGE_BODY_BYTES {
            return authenticate();
        }
        // The semaphore is never closed, so acquiring cannot fail.
        let _turn = HASHING.acquire().await;
        tokio::task::block_in_place(authenticate)
    }

    /// Authorizes the request for every topic and consumer group in its header fields. The handlers
    /// authorize any names in the body.
    fn check_fields(&self, access: &Access, request: &Frame) -> Result<(), Refusal> {
        let field = |name: &str| Some(request.text(name)).filter(|value| !value.is_empty());
        if request.code == codes::GET_ROUTEINFO_BY_TOPIC && field("topic") == Some(NO_TOPIC) {
            return Ok(());
        }
        let subjects = [
            Subject { topic: field("topic"), group: field("consumerGroup") },
            // `b` is the topic field of `SendMessageRequestHeaderV2`.
            Subject { topic: field("b"), group: field("group") },
            Subject { topic: None, group: field("groupName") },
        ];
        subjects.into_iter().try_for_each(|subject| self.service.node.allow(access, subject))
    }

    async fn carry_out(&self, caller: &Caller, request: &Frame) -> Result<Frame, Refused> {
        match request.code {
            codes::SEND_MESSAGE | codes::SEND_MESSAGE_V2 | codes::SEND_BATCH_MESSAGE => {
                produce::send(self, caller, request).await
            }
            // Without boxing, the future of every send would be as large as the largest handler's
            // future.
            _ => Box::pin(self.carry_out_other(caller, request)).await,
        }
    }

    async fn carry_out_other(&self, caller: &Caller, request: &Frame) -> Result<Frame, Refused> {
        match request.code {
            codes::SEND_REPLY_MESSAGE | codes::SEND_REPLY_MESSAGE_V2 => {
                produce::reply(self, caller, request).await
            }
            codes::END_TRANSACTION => produce::end_transaction(self, caller, request).await,
            codes::RECALL_MESSAGE => produce::recall(self, caller, request).await,
            codes::PULL_MESSAGE | codes::LITE_PULL_MESSAGE => {
                self.while_connected(Box::pin(consume::pull(self, caller, request))).await
            }
            codes::QUERY_ASSIGNMENT => pop::assign(self, caller, request).await,
            codes::POP_MESSAGE => {
                self.while_connected(Box::pin(pop::receive(self, caller, request))).await
            }
            codes::ACK_MESSAGE => pop::ack(self, caller, request).await,
            codes::CHANGE_MESSAGE_INVISIBLETIME => {
                pop::change_invisible(self, caller, request).await
            }
            codes::CONSUMER_SEND_MSG_BACK => consume::give_back(self, caller, request).await,
            codes::QUERY_CONSUMER_OFFSET => consume::offset(self, caller, request).await,
            codes::UPDATE_CONSUMER_OFFSET => consume::commit(self, caller, request).await,
            codes::SEARCH_OFFSET_BY_TIMESTAMP | codes::GET_MAX_OFFSET | codes::GET_MIN_OFFSET => {
                consume::query_offset(self, caller, request).await
            }
            codes::VIEW_MESSAGE_BY_ID => consume::view(self, caller, request).await,
            codes::QUERY_MESSAGE => admin::find::messages(self, caller, request).await,
            codes::GET_EARLIEST_MSG_STORETIME => admin::find::earliest(self, request).await,
            codes::LOCK_BATCH_MQ | codes::UNLOCK_BATCH_MQ => {
                consume::lock(self, caller, request).await
            }
            codes::HEART_BEAT => members::heartbeat(self, caller, request).await,
            codes::UNREGISTER_CLIENT => members::unregister(self, caller, request).await,
            codes::CHECK_CLIENT_CONFIG => members::check_config(request).await,
            codes::GET_CONSUMER_LIST_BY_GROUP => members::list(self, caller, request).await,
            codes::GET_ROUTEINFO_BY_TOPIC => route::of_topic(self, request),
            codes::GET_BROKER_CLUSTER_INFO => route::clusters(self, request),
            _ => admin::answer(self, caller, request).await,
        }
    }

    /// Runs a long poll and cancels it if the client disconnects.
    ///
    /// Otherwise other consumers would get the client's queues only after the poll ends, and
    /// messages popped by the poll only after their invisible time.
    async fn while_connected(
        &self,
        waiting: impl Future<Output = Result<Frame, Refused>>,
    ) -> Result<Frame, Refused> {
        let answer = self.gone.run_until_cancelled(waiting).await;
        answer.unwrap_or_else(|| Err(Refusal::Unavailable("client disconnected".to_owned()).into()))
    }

    /// Creates the context for a request on this connection that must complete by `deadline`.
    pub(super) fn caller(&self, deadline: Instant) -> Caller {
        let address = self.address_texts[0].clone();
        let (client_id, language) = match &*self.client.lock() {
            Some(known) => (known.id.clone(), known.language.clone()),
            None => (address.clone(), "unknown".to_owned()),
        };
        let answer = self.service.node.memory.answer(&client_id, &address);
        let (namespace, access) = Default::default();
        Caller { client_id, language, namespace, address, deadline, answer, access }
    }

    /// Returns a copy of the request context with the client ID and language that the request
    /// itself reports.
    pub(super) fn caller_called(&self, caller: &Caller, id: &str, language: &str) -> Caller {
        let answer = self.service.node.memory.answer(id, &caller.address);
        let (client_id, language) = (id.to_owned(), language.to_owned());
        Caller { client_id, language, answer, ..caller.clone() }
    }

    /// Returns whether the client may send to `topic`, and therefore may see the topic's half
    /// messages.
    pub(super) fn may_send(&self, topic: &str) -> bool {
        let access = self.client.lock().as_ref().map(|known| known.access.clone());
        let access = access.unwrap_or_default();
        let access = Access { request: request_name(codes::END_TRANSACTION), ..access };
        self.service.node.may(&access, Subject::topic(topic))
    }

    /// Passes a response from the client to the task that waits for it.
    fn answered(&self, frame: &Frame) {
        let client = self.client.lock().as_ref().map(|known| known.id.clone());
        if let Some(id) = client.filter(|_| frame.body.len() <= CLIENT_ANSWER_BYTES_MAX) {
            let body = String::from_utf8_lossy(&frame.body).into_owned();
            let answer = ClientAnswer { code: frame.code, remark: frame.remark.clone(), body };
            self.service.node.clients.answered(id, frame.opaque, answer);
        }
    }

    /// Returns whether the client is the C++ client or a binding of it. These clients expect a
    /// different format for some JSON bodies.
    pub(super) fn is_cpp(&self) -> bool {
        self.client.lock().as_ref().is_some_and(|known| known.language == "CPP")
    }

    pub(super) fn is_identified(&self) -> bool {
        self.client.lock().is_some()
    }

    /// Returns whether the client is or was a member of the consumer group.
    pub(super) fn has_joined(&self, group: &str) -> bool {
        self.joined.lock().contains(&xxh3_64(group.as_bytes()))
    }

    /// Records that the client is a member of the consumer group.
    pub(super) fn note_joined(&self, group: &str) {
        let mut joined = self.joined.lock();
        if joined.len() < JOINED_MAX {
            joined.insert(xxh3_64(group.as_bytes()));
        }
    }

    /// Returns whether the connection belongs to a client with an ID other than `id`.
    pub(super) fn is_of_another(&self, id: &str) -> bool {
        self.client.lock().as_ref().is_some_and(|known| known.id != id)
    }

    /// Binds the connection to the requesting client, so that the broker can send it notifications.
    pub(super) fn identify(&self, caller: &Caller) {
        let Caller { client_id: id, language, access, .. } = caller;
        let mut client = self.client.lock();
        let has_stream = client.as_ref().is_some_and(|it| it.id == *id && it.stream.is_some());
        // The node may have removed the client and its stream since the stream was opened.
        if has_stream && self.service.node.clients.is_connected(id) {
            return;
        }
        let stream = self.service.node.clients.stream_opened(id, self.notices.clone());
        let (id, language, access) = (id.clone(), language.clone(), access.clone());
        let before = client.replace(Known { id, language, stream, access });
        drop(client);
        self.left(before.filter(|before| before.id != caller.client_id));
    }

    /// Detaches a client from this connection, after a disconnect or a change of the client ID.
    fn left(&self, known: Option<Known>) {
        let Some(Known { id, stream, .. }) = known else { return };
        let clients = &self.service.node.clients;
        clients.connection_closed(&id, &self.address_texts[0]);
        if stream.is_some_and(|stream| clients.stream_closed(&id, stream)) {
            let caller = Caller { client_id: id, ..self.caller(Instant::now() + ANSWER_WITHIN) };
            self.service.disconnected(&caller);
        }
    }
}

/// Resolves when the node is stopping and the connection can be closed, preferably at a moment
/// without in-flight sends.
///
/// Sends are served until then, because the Go client does not notice a reset and lets each pending
/// send time out.
async fn until_drained(stop: &CancellationToken, requests: &Semaphore, sends: &Semaphore) {
    stop.cancelled().await;
    // Acquire all permits, so that no further request starts. The semaphore is never closed, so
    // this cannot fail.
    let _all = requests.acquire_many(REQUESTS_MAX as u32).await;
    tokio::time::sleep(LAST_ANSWERS_ARRIVE_WITHIN).await;
    let give_up = Instant::now() + LAST_SENDS_WITHIN;
    while sends.available_permits() < SENDS_MAX && Instant::now() < give_up {
        tokio::time::sleep(LAST_SENDS_INTERVAL).await;
    }
}

fn answer_within(code: i32) -> Duration {
    if code == codes::LOCK_BATCH_MQ { LOCKED_WITHIN } else { ANSWER_WITHIN }
}

fn is_send(code: i32) -> bool {
    matches!(
        code,
        codes::SEND_MESSAGE
            | codes::SEND_MESSAGE_V2
            | codes::SEND_BATCH_MESSAGE
            | codes::SEND_REPLY_MESSAGE
            | codes::SEND_REPLY_MESSAGE_V2
    )
}

/// Returns whether the request reads messages from a queue. These requests reserve their response
/// memory themselves.
fn reads_queue(code: i32) -> bool {
    matches!(code, codes::PULL_MESSAGE | codes::LITE_PULL_MESSAGE | codes::POP_MESSAGE)
}

/// Returns whether the response is usually too small to need a memory reservation in advance.
fn has_small_answer(code: i32) -> bool {
    is_send(code)
        || matches!(
            code,
            codes::ACK_MESSAGE
                | codes::CHANGE_MESSAGE_INVISIBLETIME
                | codes::END_TRANSACTION
                | codes::RECALL_MESSAGE
                | codes::CONSUMER_SEND_MSG_BACK
                | codes::QUERY_CONSUMER_OFFSET
                | codes::UPDATE_CONSUMER_OFFSET
                | codes::SEARCH_OFFSET_BY_TIMESTAMP
                | codes::GET_MAX_OFFSET
                | codes::GET_MIN_OFFSET
                | codes::GET_EARLIEST_MSG_STORETIME
                | codes::HEART_BEAT
                | codes::UNREGISTER_CLIENT
                | codes::CHECK_CLIENT_CONFIG
                | codes::LOCK_BATCH_MQ
                | codes::UNLOCK_BATCH_MQ
                | codes::GET_CONSUMER_LIST_BY_GROUP
                | codes::QUERY_ASSIGNMENT
                | codes::GET_ROUTEINFO_BY_TOPIC
                | codes::GET_BROKER_CLUSTER_INFO
        )
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;
    use raftmq_proto::remoting::properties;
    use raftmq_proto::remoting::record::Batched;
    use raftmq_proto::remoting::record::Record;
    use raftmq_proto::remoting::record::encode_batch;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::broker::assemble_alone_with;
    use crate::node::Node;
    use crate::node::clients::ClientKind;
    use crate::node::clients::profile;
    use crate::node::notices::Notice;

    fn session(node: &Node) -> Session {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        Session::new(Service::new(node.clone()), Some(0), [address; 2], mpsc::channel(1).0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stops_ends_a_connection_between_two_sends() {
        let (requests, sends) = (Semaphore::new(REQUESTS_MAX), Semaphore::new(SENDS_MAX));
        let stop = CancellationToken::new();
        stop.cancel();
        for (send_ms, ends_ms) in [(0, 100), (300, 300), (5_000, 1_100)] {
            let (begin, send) = (Instant::now(), sends.acquire().await);
            let sending = async {
                tokio::time::sleep(Duration::from_millis(send_ms)).await;
                drop(send);
            };
            let draining = async {
                until_drained(&stop, &requests, &sends).await;
                begin.elapsed().as_millis()
            };
            let ((), took_ms) = tokio::join!(sending, draining);
            assert!((ends_ms..ends_ms + 5).contains(&took_ms), "{took_ms}");
        }
    }

    #[test]
    fn a_lock_is_answered_before_clients_close_the_connection() {
        assert!(answer_within(codes::LOCK_BATCH_MQ) < Duration::from_secs(1));
    }

    #[test]
    fn a_send_outlasts_an_election_and_leaves_its_client_time_to_try_again() {
        let within_ms = answer_within(codes::SEND_MESSAGE_V2).as_millis();
        assert!((2_400..2_500).contains(&within_ms), "{within_ms}");
    }

    #[test]
    fn a_message_is_at_the_address_that_routes_name() {
        let vip_port = SocketAddr::from(([10, 0, 0, 2], 10912));
        let at = |client_advertise: &str, remoting_advertise_port| {
            let config = Config {
                client_advertise: client_advertise.to_owned(),
                remoting_listen: Some("0.0.0.0:10911".to_owned()),
                remoting_advertise_port,
                ..Config::single("unused".into())
            };
            address_in_routes(&config, 1, vip_port).to_string()
        };
        assert_eq!(at("10.0.0.2:8081", None), "10.0.0.2:10914");
        assert_eq!(at("192.0.2.1:8081", Some(30111)), "192.0.2.1:30114");
        assert_eq!(at("broker-1.example:8081", None), "10.0.0.2:10914");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn every_request_that_is_answered_has_a_permission() {
        let (node, raft, _directory) = assemble_alone().await;
        let session = session(&node);
        let caller = session.caller(Instant::now() + ANSWER_WITHIN);
        let all = (0..1200).chain(3000..3100).chain(200_000..200_200);
        for code in all.filter(|code| request_name(*code).row().is_none()) {
            let answer = session.carry_out(&caller, &Frame::request(code)).await;
            let refused = answer.err().map(|refused| refused.code);
            assert_eq!(
                refused,
                Some(codes::REQUEST_CODE_NOT_SUPPORTED),
                "request code {code} has no entry in the permission table"
            );
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_go_client_that_cannot_give_a_message_back_gets_no_answer() {
        let (node, raft, _directory) = assemble_alone().await;
        for (language, is_answered) in [("JAVA", true), ("GO", false)] {
            let mut request = Frame::request(codes::CONSUMER_SEND_MSG_BACK).with("group", "g");
            request.language = language.to_owned();
            let answer = session(&node)
                .answer(request, Turn::default(), Instant::now() + ANSWER_WITHIN)
                .await;
            assert_eq!(answer.is_some(), is_answered, "{language}");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_check_of_a_transaction_in_a_reused_message_object_has_its_own_id() {
        let (node, raft, _directory) = assemble_alone().await;
        let half = wire::Message {
            topic: "t".to_owned(),
            message_id: "one".to_owned(),
            properties: [("__transactionId__".to_owned(), "one".to_owned())].into(),
            ..Default::default()
        };
        let (transaction_id, message) =
            ("one-2".to_owned(), Box::new(crate::log::Record::new(half)));
        let check =
            members::notice(&session(&node), Notice::CheckTransaction { transaction_id, message });
        let half = Record::decode_all(check.unwrap().body).unwrap();
        assert_eq!(properties::parse(&half[0].properties)["__transactionId__"], "one-2");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sends_share_a_call_unless_one_is_refused_or_the_topic_has_a_rate_limit() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        for (name, send_rate_max) in [("limited", 1), ("t", 0)] {
            let (name, queue_count) = (name.to_owned(), 1);
            let topic =
                wire::CreateTopic { name, queue_count, send_rate_max, ..Default::default() };
            let create = crate::state::command::Command::CreateTopic(topic);
            node.proposer.propose(&create).await.unwrap();
        }
        let session = session(&node);
        let send = |topic: &str, body: &'static str| {
            Frame::request(codes::SEND_MESSAGE_V2).with("b", topic).with_body(body)
        };
        assert!(produce::can_merge(&session, &send("t", "a")));
        assert!(!produce::can_merge(&session, &send("limited", "a")));
        let deadline = Instant::now() + ANSWER_WITHIN;
        assert!(session.answer_merged(&[send("t", "a"), send("t", "b")], deadline).await.is_some());
        assert!(session.answer_merged(&[send("t", "c"), send("t", "")], deadline).await.is_none());
        let signed = send("t", "a").with("AccessKey", "other");
        for other in [signed, send("limited", "a")] {
            assert!(!produce::are_alike(&send("t", "a"), &other));
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_ids_in_unread_answers_to_large_batches_are_counted() {
        let (node, raft, _directory) =
            assemble_alone_with(|config| config.auto_create_topics = true).await;
        node.until_leading().await;
        let session = session(&node);
        let sent = Batched { flag: 0, body: "x".into(), properties: String::new() };
        let batch = Frame::request(codes::SEND_BATCH_MESSAGE).with("b", "t");
        let batch = batch.with_body(encode_batch(&vec![sent; 200]));
        let unread = session
            .answer(batch.clone(), Turn::default(), Instant::now() + ANSWER_WITHIN)
            .await
            .unwrap();
        assert_eq!(unread.frame.code, codes::SUCCESS, "{}", unread.frame.remark);
        assert!(node.memory.answer_bytes() > 200 * 32);
        unread.held.hold(32 << 20);
        let refused =
            session.answer(batch, Turn::default(), Instant::now() + ANSWER_WITHIN).await.unwrap();
        assert_eq!(refused.frame.code, codes::SERVICE_NOT_AVAILABLE);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_reads_no_answers_gets_no_more_lists_of_members() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let (notices, _told) = mpsc::channel(1);
        for number in 0..100 {
            let id = format!("{number:0100}");
            node.clients.introduce(&id, profile(ClientKind::Classic, &["g"]), None).unwrap();
            node.clients.stream_opened(&id, notices.clone());
        }
        let session = session(&node);
        let ask = async || {
            let request = Frame::request(codes::GET_CONSUMER_LIST_BY_GROUP);
            let request = request.with("consumerGroup", "g");
            session.answer(request, Turn::default(), Instant::now() + ANSWER_WITHIN).await.unwrap()
        };
        let unread = ask().await;
        assert_eq!(unread.frame.code, codes::SUCCESS, "{}", unread.frame.remark);
        unread.held.hold(32 << 20);
        assert_eq!(ask().await.frame.code, codes::SERVICE_NOT_AVAILABLE);
        raft.shutdown().await;
    }
}
