//! A connection to one server, and the RPCs that a client makes on it.
//!
//! Every request has a deadline. A server that does not respond is marked as suspect, so that
//! callers temporarily prefer other servers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::pull_message_response::Content as PullContent;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::{
    self, AckMessageResultEntry, Code, Message, Resource, SendResultEntry, Settings,
};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::identity::Identity;
use super::message::resource;
use super::session::{Session, SessionTarget, TransactionCheck};
use super::{Route, RpcError};

/// The connect timeout. It is short because a dead host never responds, but allows for an
/// intercontinental connection (half a second). Waiting longer would not help with a lost SYN: the
/// kernel retransmits it only after one second, so a new attempt is just as fast.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval of HTTP/2 pings. A dead server is detected within this interval plus
/// `KEEPALIVE_TIMEOUT`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The HTTP/2 flow-control window of a stream, which is large enough for a full batch.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// The maximum size of a response or request. It must hold a message with a 4 MiB body, or a large
/// route.
pub(crate) const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The time for which a server is avoided after it failed to respond.
const SUSPECT_DURATION: Duration = Duration::from_secs(2);

type Client = MessagingServiceClient<Channel>;

/// A connection to one server. Clones are cheap and share the connection.
#[derive(Clone)]
pub struct Connection(Arc<Inner>);

struct Inner {
    address: String,
    identity: Identity,
    timeout: Duration,
    client: Client,
    session: Mutex<Option<Session>>,
    /// Held while a session is being opened, so that concurrent requests do not each open one.
    open_session_lock: tokio::sync::Mutex<()>,
    unreachable_since: Mutex<Option<Instant>>,
}

/// Creates a channel to `address` that connects on the first request.
pub(crate) fn channel(address: &str) -> Result<Channel, RpcError> {
    Ok(raftmq_transport::channel(&endpoint(address)?))
}

/// Creates a channel like [`channel`] that accepts only a broker's certificate. Admin requests can
/// contain secret keys, and their addresses can come from a name server.
pub(crate) fn broker_channel(address: &str) -> Result<Channel, RpcError> {
    Ok(raftmq_transport::broker_channel(&endpoint(address)?))
}

fn endpoint(address: &str) -> Result<Endpoint, RpcError> {
    let invalid = || RpcError::InvalidAddress { address: address.to_owned() };
    // Reject URLs, whose scheme would otherwise be resolved as the host name.
    let is_address =
        |(host, port): (&str, &str)| !host.contains('/') && port.parse::<u16>().is_ok();
    if !address.rsplit_once(':').is_some_and(is_address) {
        return Err(invalid());
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| invalid())?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok(endpoint)
}

impl Connection {
    /// Creates a connection to `address` (`host:port`) that connects on the first request.
    /// `timeout` limits each request, excluding any long-polling time.
    pub fn new(address: &str, identity: Identity, timeout: Duration) -> Result<Self, RpcError> {
        let client = Client::new(channel(address)?)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .max_encoding_message_size(RESPONSE_BYTES_MAX);
        Ok(Self(Arc::new(Inner {
            address: address.to_owned(),
            identity,
            timeout,
            client,
            session: Mutex::new(None),
            open_session_lock: tokio::sync::Mutex::new(()),
            unreachable_since: Mutex::new(None),
        })))
    }

    /// Returns the `host:port` of the server.
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// Returns whether a recent request failed because the server did not respond.
    pub(crate) fn is_suspect(&self) -> bool {
        self.0.unreachable_since.lock().is_some_and(|since| since.elapsed() < SUSPECT_DURATION)
    }

    pub(crate) async fn query_route(&self, topic: &str) -> Result<Route, RpcError> {
        const RPC: &str = "QueryRoute";
        let request = v2::QueryRouteRequest {
            topic: Some(resource(topic)),
            endpoints: raftmq_proto::route::endpoints(&self.0.address),
        };
        let mut client = self.0.client.clone();
        // Bypass `call`, which would clear the suspect mark: a broker that serves routes may still
        // hang on sends.
        let pending = client.query_route(self.request(request));
        let response = await_response(&self.0.address, RPC, self.0.timeout, pending).await?;
        RpcError::check(&self.0.address, RPC, response.status)?;
        let route = Route::from_wire(response.message_queues);
        if route.queues.is_empty() {
            return Err(self.malformed(RPC, "the route has no usable queue".to_owned()));
        }
        Ok(route)
    }

    /// Opens a telemetry session and exchanges settings, unless a session is already alive.
    pub(crate) async fn ensure_session(&self, settings: &Settings) -> Result<(), RpcError> {
        if self.has_session() {
            return Ok(());
        }
        let _guard = self.0.open_session_lock.lock().await;
        if self.has_session() {
            return Ok(());
        }
        let session = self.open_session(settings, None).await;
        self.record_reachability(&session);
        *self.0.session.lock() = Some(session?);
        Ok(())
    }

    /// Opens a telemetry session that the caller owns. It passes transaction checks to `checks`.
    pub async fn open_session(
        &self,
        settings: &Settings,
        checks: Option<mpsc::Sender<TransactionCheck>>,
    ) -> Result<Session, RpcError> {
        let target = SessionTarget {
            address: self.0.address.clone(),
            identity: self.0.identity.clone(),
            client: self.0.client.clone(),
            timeout: self.0.timeout,
            checks,
        };
        target.open(settings.clone()).await
    }

    /// Returns the settings that the server sent, or `None` if there is no session.
    pub(crate) fn server_settings(&self) -> Option<Settings> {
        self.0.session.lock().as_ref().map(|session| session.server_settings().clone())
    }

    /// Sends messages of one topic, and returns one result per message, in the same order.
    pub async fn send(&self, messages: Vec<Message>) -> Result<Vec<SendResultEntry>, RpcError> {
        const RPC: &str = "SendMessage";
        let count = messages.len();
        let response =
            self.call(RPC, Client::send_message, v2::SendMessageRequest { messages }).await?;
        for entry in &response.entries {
            RpcError::check(&self.0.address, RPC, entry.status.clone())?;
        }
        RpcError::check(&self.0.address, RPC, response.status)?;
        if response.entries.len() != count {
            let problem = format!("{} results for {count} messages", response.entries.len());
            return Err(self.malformed(RPC, problem));
        }
        Ok(response.entries)
    }

    /// Long-polls for messages for up to `wait`. An empty result is not an error.
    pub async fn receive(
        &self,
        request: v2::ReceiveMessageRequest,
        wait: Duration,
    ) -> Result<Vec<Message>, RpcError> {
        const RPC: &str = "ReceiveMessage";
        let timeout = wait + self.0.timeout;
        let request = self.0.identity.request(request, Some(timeout));
        let mut client = self.0.client.clone();
        let collected = async {
            let mut frames = client.receive_message(request).await?.into_inner();
            let mut status = None;
            let mut messages = Vec::new();
            // Read the response stream to its end, as the official clients do.
            while let Some(frame) = frames.message().await? {
                match frame.content {
                    Some(Content::Status(received)) => status = Some(received),
                    Some(Content::Message(message)) => messages.push(*message),
                    Some(Content::DeliveryTimestamp(_)) | None => {}
                }
            }
            Ok(Response::new((status, messages)))
        };
        let (status, messages) = self.await_and_record(RPC, timeout, collected).await?;
        if status.as_ref().is_some_and(|status| status.code() == Code::MessageNotFound) {
            return Ok(Vec::new());
        }
        RpcError::check(&self.0.address, RPC, status)?;
        Ok(messages)
    }

    /// Long-polls a queue for up to `wait`, and returns the messages and the offset to resume from.
    pub async fn pull(
        &self,
        request: v2::PullMessageRequest,
        wait: Duration,
    ) -> Result<(Vec<Message>, Option<u64>), RpcError> {
        const RPC: &str = "PullMessage";
        let offset = request.offset;
        let timeout = wait + self.0.timeout;
        let request = self.0.identity.request(request, Some(timeout));
        let mut client = self.0.client.clone();
        let collected = async {
            let mut frames = client.pull_message(request).await?.into_inner();
            let mut status = None;
            let mut messages = Vec::new();
            let mut next_offset = None;
            while let Some(frame) = frames.message().await? {
                match frame.content {
                    Some(PullContent::Status(received)) => status = Some(received),
                    Some(PullContent::Message(message)) => messages.push(message),
                    Some(PullContent::NextOffset(offset)) => next_offset = Some(offset),
                    None => {}
                }
            }
            Ok(Response::new((status, messages, next_offset)))
        };
        let (status, messages, next_offset) =
            self.await_and_record(RPC, timeout, collected).await?;
        if status.as_ref().is_some_and(|status| status.code() == Code::MessageNotFound) {
            // A server that found no messages may omit the next offset.
            return Ok((Vec::new(), next_offset.unwrap_or(offset).try_into().ok()));
        }
        RpcError::check(&self.0.address, RPC, status)?;
        Ok((messages, next_offset.and_then(|offset| offset.try_into().ok())))
    }

    /// Acknowledges deliveries of one topic. The results are in the order that the server chose.
    pub async fn ack(
        &self,
        request: v2::AckMessageRequest,
    ) -> Result<Vec<AckMessageResultEntry>, RpcError> {
        const RPC: &str = "AckMessage";
        let response = self.call(RPC, Client::ack_message, request).await?;
        // Each entry has a separate status. Without entries, the overall status applies.
        if response.entries.is_empty() {
            RpcError::check(&self.0.address, RPC, response.status)?;
        }
        Ok(response.entries)
    }

    /// Sends this client's lite topic subscriptions to the server.
    pub async fn subscribe_lite(
        &self,
        request: v2::SyncLiteSubscriptionRequest,
    ) -> Result<(), RpcError> {
        const RPC: &str = "SyncLiteSubscription";
        let response = self.call(RPC, Client::sync_lite_subscription, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)
    }

    /// Recalls a delayed message and returns its message ID.
    pub async fn recall(&self, topic: &str, handle: &str) -> Result<String, RpcError> {
        const RPC: &str = "RecallMessage";
        let topic = Some(resource(topic));
        let recall_handle = handle.to_owned();
        let request = v2::RecallMessageRequest { topic, recall_handle };
        let response = self.call(RPC, Client::recall_message, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)?;
        Ok(response.message_id)
    }

    /// Changes the invisible duration of a delivery, and returns its new receipt handle.
    pub async fn change_invisible(
        &self,
        request: v2::ChangeInvisibleDurationRequest,
    ) -> Result<String, RpcError> {
        const RPC: &str = "ChangeInvisibleDuration";
        let response = self.call(RPC, Client::change_invisible_duration, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)?;
        Ok(response.receipt_handle)
    }

    /// Dead-letters a delivery. Fails with `InvalidReceiptHandle` if the delivery has expired.
    pub async fn dead_letter(
        &self,
        request: v2::ForwardMessageToDeadLetterQueueRequest,
    ) -> Result<(), RpcError> {
        const RPC: &str = "ForwardMessageToDeadLetterQueue";
        let response =
            self.call(RPC, Client::forward_message_to_dead_letter_queue, request).await?;
        let mut status = response.status;
        // For an expired delivery, RaftMQ returns the code OK with a status text other than "OK",
        // because push consumers would retry an error forever.
        if let Some(status) = &mut status
            && status.code() == Code::Ok
            && status.message != "OK"
        {
            status.set_code(Code::InvalidReceiptHandle);
        }
        RpcError::check(&self.0.address, RPC, status)
    }

    /// Commits or rolls back a half message.
    pub async fn end_transaction(
        &self,
        request: v2::EndTransactionRequest,
    ) -> Result<(), RpcError> {
        const RPC: &str = "EndTransaction";
        let response = self.call(RPC, Client::end_transaction, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)
    }

    /// Commits a consumer group's offset in a queue.
    pub async fn update_offset(&self, request: v2::UpdateOffsetRequest) -> Result<(), RpcError> {
        const RPC: &str = "UpdateOffset";
        let response = self.call(RPC, Client::update_offset, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)
    }

    /// Returns a consumer group's committed offset, or `None` if it has never committed one.
    pub async fn get_offset(&self, request: v2::GetOffsetRequest) -> Result<Option<u64>, RpcError> {
        const RPC: &str = "GetOffset";
        let response = self.call(RPC, Client::get_offset, request).await?;
        if response.status.as_ref().is_some_and(|status| status.code() == Code::OffsetNotFound) {
            return Ok(None);
        }
        RpcError::check(&self.0.address, RPC, response.status)?;
        Ok(u64::try_from(response.offset).ok())
    }

    /// Returns the queue offset that matches the policy of the request.
    pub async fn query_offset(&self, request: v2::QueryOffsetRequest) -> Result<u64, RpcError> {
        const RPC: &str = "QueryOffset";
        let response = self.call(RPC, Client::query_offset, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)?;
        u64::try_from(response.offset)
            .map_err(|_| self.malformed(RPC, "negative offset".to_owned()))
    }

    /// Notifies the server that the client is terminating.
    pub async fn terminate(&self, group: Option<Resource>) -> Result<(), RpcError> {
        const RPC: &str = "NotifyClientTermination";
        let request = v2::NotifyClientTerminationRequest { group };
        let response = self.call(RPC, Client::notify_client_termination, request).await?;
        RpcError::check(&self.0.address, RPC, response.status)
    }

    /// Calls [`Self::terminate`] and closes the session, if one is alive. Errors are ignored.
    pub(crate) async fn close_session(&self, group: Option<Resource>) {
        if self.has_session() {
            let _result = self.terminate(group).await;
            *self.0.session.lock() = None;
        }
    }

    fn has_session(&self) -> bool {
        self.0.session.lock().as_ref().is_some_and(Session::is_alive)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        self.0.identity.request(message, Some(self.0.timeout))
    }

    fn malformed(&self, rpc: &'static str, problem: String) -> RpcError {
        RpcError::Malformed { address: self.0.address.clone(), rpc, problem }
    }

    /// Makes the unary RPC `method`, such as `Client::send_message`, whose name is `rpc`.
    async fn call<Req, Res>(
        &self,
        rpc: &'static str,
        method: impl AsyncFnOnce(&mut Client, Request<Req>) -> Result<Response<Res>, Status>,
        message: Req,
    ) -> Result<Res, RpcError> {
        let mut client = self.0.client.clone();
        self.await_and_record(rpc, self.0.timeout, method(&mut client, self.request(message))).await
    }

    /// Awaits a response for up to `timeout`, and records whether the server was reachable.
    async fn await_and_record<T>(
        &self,
        rpc: &'static str,
        timeout: Duration,
        pending: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, RpcError> {
        let result = await_response(&self.0.address, rpc, timeout, pending).await;
        self.record_reachability(&result);
        result
    }

    /// Marks the server as suspect if it did not respond, and clears the mark otherwise.
    fn record_reachability<T>(&self, result: &Result<T, RpcError>) {
        let is_unreachable = matches!(result, Err(error) if error.is_unreachable());
        *self.0.unreachable_since.lock() = is_unreachable.then(Instant::now);
    }
}

/// Awaits a response for up to `timeout`, and converts any error.
pub(crate) async fn await_response<T>(
    address: &str,
    rpc: &'static str,
    timeout: Duration,
    pending: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, RpcError> {
    match tokio::time::timeout(timeout, pending).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(RpcError::from_grpc(address, rpc, timeout, &status)),
        Err(_) => Err(RpcError::Timeout { address: address.to_owned(), rpc, timeout }),
    }
}
