//! Connection slots: the connection limit of one or more ports, and the eviction policy at that
//! limit.
//!
//! A server cannot recognize a legitimate client before its first request. If a full port rejected
//! new connections, idle connections could lock out every client. The server therefore marks the
//! connections of legitimate clients as protected, and a new connection evicts the oldest
//! unprotected connection.
//!
//! If all connections are protected, the oldest idle one is evicted: it has finished a request and
//! has none in flight. Such a connection was probably leaked by its application, because an active
//! gRPC client always keeps a stream open.
//!
//! With access control, only a share of the slots is protected for each user ([`Quota`]). The
//! user's further connections work, but are evicted first.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tonic::body::Body;
use tonic::codegen::http;

use crate::limits::TRANSFER_TIMEOUT;
use crate::named_listener::NamedListener;
use crate::pings::{ArrivalWatch, WrittenResponses};
use crate::quota::{Quota, QuotaPermit, Requester, UserId};
use crate::response_body::hold_data_until_sent;
use crate::role::Role;

/// The limit for a connection's cancellation counter, which each cancelled request increments and
/// each completed request decrements. A client that exceeds it wastes server time and is
/// disconnected.
const CANCELLED_REQUESTS_MAX: usize = 4096;

/// The pool of connection slots of one port, or of several ports that share a limit.
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    /// The protected connections of users.
    by_user: Arc<Quota>,
    next_id: AtomicU64,
    open: Mutex<OpenConnections>,
}

/// All open connections, keyed by ID and thus oldest first. Dropping a sender closes its
/// connection.
#[derive(Default)]
struct OpenConnections {
    /// Connections that are not marked as protected, and are evicted first.
    unprotected: BTreeMap<u64, oneshot::Sender<()>>,
    protected: BTreeMap<u64, ProtectedConnection>,
}

struct ProtectedConnection {
    state: Arc<ConnectionState>,
    sender: oneshot::Sender<()>,
    _permit: Option<QuotaPermit>,
}

impl OpenConnections {
    /// Removes the next connection to evict, if any, and returns the sender that closes it.
    fn pop_evictable(&mut self) -> Option<oneshot::Sender<()>> {
        if let Some((_, oldest)) = self.unprotected.pop_first() {
            return Some(oldest);
        }
        let oldest = self.protected.iter().find(|(_, connection)| connection.state.is_idle());
        let oldest = oldest.map(|(id, _)| *id)?;
        self.protected.remove(&oldest).map(|connection| connection.sender)
    }
}

/// An occupied connection slot, which is released on drop.
pub(crate) struct ConnectionSlot {
    connection_info: ConnectionInfo,
    /// Resolves when the connection is evicted. `None` after the eviction has been observed.
    evicted: Option<oneshot::Receiver<()>>,
    _permit: OwnedSemaphorePermit,
}

/// The remote address and identity of a connection, attached to each of its requests as an
/// extension.
#[derive(Clone)]
pub struct ConnectionInfo {
    /// The remote address of the connection, or the original client's address if a proxy
    /// reported it or a name server forwarded the request.
    pub address: SocketAddr,
    /// The role that the remote side was granted, based on its certificate.
    pub role: Role,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the remote side presented the certificate of a broker or name server. `role` is not
    /// sufficient, because it is `Broker` for every connection if servers may connect without TLS.
    has_server_certificate: bool,
    owner: Arc<ConnectionOwner>,
    state: Arc<ConnectionState>,
    slots: Arc<ConnectionSlots>,
}

/// What the server knows about the client of a connection, and a handle that evicts the connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionOwner {
    id: u64,
    slots: Weak<ConnectionSlots>,
    is_protected: AtomicBool,
    is_closed: AtomicBool,
    /// The first user that authenticated on the connection.
    user: OnceLock<UserId>,
}

impl ConnectionOwner {
    pub(crate) fn user(&self) -> Option<UserId> {
        self.user.get().copied()
    }

    pub(crate) fn is_protected(&self) -> bool {
        self.is_protected.load(Ordering::Relaxed)
    }

    /// Closes the connection, unless it is already closed.
    pub(crate) fn evict(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        if let Some(slots) = self.slots.upgrade() {
            let OpenConnections { unprotected, protected } = &mut *slots.open.lock();
            unprotected.remove(&self.id);
            protected.remove(&self.id);
        }
    }
}

/// A handle that closes a connection. It does not keep the connection or its buffers alive.
#[derive(Clone, Debug)]
pub struct ConnectionHandle(Arc<ConnectionOwner>);

impl ConnectionHandle {
    /// Returns whether the connection has neither ended nor been closed through a handle.
    pub fn is_open(&self) -> bool {
        !self.0.is_closed.load(Ordering::Relaxed)
    }

    /// Makes the next read or write of the connection fail with
    /// [`io::ErrorKind::ConnectionAborted`], and wakes its task.
    pub fn close(&self) {
        self.0.evict();
    }
}

/// Two handles are equal if they refer to the same connection.
impl PartialEq for ConnectionHandle {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// The HTTP/2 streams of one connection.
#[derive(Default)]
pub(crate) struct ConnectionStreams {
    pub(crate) open: AtomicUsize,
    /// The highest value of `open`, which is the size of the connection's table of streams.
    pub(crate) slots: AtomicUsize,
    /// Charges one more slot of the table to the stream budget, and returns whether it fits.
    /// Dropping the function releases all charged slots.
    pub(crate) charge_slot: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Whether the table exceeds the budget. Only closing the connection frees it.
    pub(crate) is_over_budget: AtomicBool,
    /// The responses whose arrival is not confirmed yet. Only an HTTP/2 connection sets this.
    pub(crate) written: OnceLock<Arc<WrittenResponses>>,
}

/// The state that all requests of a connection share.
#[derive(Default)]
struct ConnectionState {
    /// The number of requests started. The difference from `ended` is the number in flight.
    started: AtomicUsize,
    ended: AtomicUsize,
    /// The number of cancelled requests, which is limited by [`CANCELLED_REQUESTS_MAX`].
    cancelled: AtomicUsize,
    /// The time at which each response chunk that the client has not yet read became ready, oldest
    /// first.
    unread: Mutex<BTreeMap<u64, Instant>>,
    streams: Arc<ConnectionStreams>,
    /// The named listener that accepted the connection.
    listener: OnceLock<Arc<NamedListener>>,
}

impl ConnectionState {
    /// Returns whether at least one request has ended and none is in flight. It therefore always
    /// returns `false` on ports whose server never calls `begin_request`.
    fn is_idle(&self) -> bool {
        let ended = self.ended.load(Ordering::Relaxed);
        ended > 0 && ended == self.started.load(Ordering::Relaxed)
    }
}

/// A guard that keeps a response chunk listed in `unread` until it has been sent or discarded.
struct UnreadChunk {
    state: Arc<ConnectionState>,
    sequence: u64,
}

/// A guard for an in-flight request. Dropping it before the response is complete counts as a
/// cancellation by the client.
pub struct RequestGuard {
    state: Arc<ConnectionState>,
    is_completed: bool,
}

impl ConnectionSlots {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            by_user: Quota::new(count),
            next_id: AtomicU64::new(0),
            open: Mutex::default(),
        })
    }

    pub(crate) fn free_count(&self) -> usize {
        self.free.available_permits()
    }

    /// Acquires a free slot, or returns `None` if all slots are occupied.
    pub(crate) fn try_acquire(self: &Arc<Self>, address: SocketAddr) -> Option<ConnectionSlot> {
        Some(self.register(address, self.free.clone().try_acquire_owned().ok()?))
    }

    /// Evicts a connection and acquires its slot, or returns `None` if no connection can be
    /// evicted.
    pub(crate) async fn acquire_by_eviction(
        self: &Arc<Self>,
        address: SocketAddr,
    ) -> Option<ConnectionSlot> {
        let oldest = self.open.lock().pop_evictable()?;
        // The evicted connection's task wakes up and releases its permit immediately. Join the
        // semaphore's queue before triggering the eviction, or another port that shares these slots
        // could take the permit.
        let permit = self.free.clone().acquire_owned();
        let (permit, ()) = tokio::join!(permit, async { drop(oldest) });
        Some(self.register(address, permit.ok()?))
    }

    fn register(
        self: &Arc<Self>,
        address: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) -> ConnectionSlot {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, evicted) = oneshot::channel();
        self.open.lock().unprotected.insert(id, sender);
        let connection_info = ConnectionInfo {
            address,
            role: Role::Anonymous,
            is_encrypted: false,
            has_server_certificate: false,
            owner: Arc::new(ConnectionOwner {
                id,
                slots: Arc::downgrade(self),
                ..Default::default()
            }),
            state: Arc::default(),
            slots: self.clone(),
        };
        ConnectionSlot { connection_info, evicted: Some(evicted), _permit: permit }
    }
}

impl ConnectionSlot {
    pub(crate) fn connection_info(&self) -> &ConnectionInfo {
        &self.connection_info
    }

    /// Records the client's address, which differs from the socket's behind a proxy, and its listener.
    pub(crate) fn record_origin(
        &mut self,
        source: SocketAddr,
        listener: Option<&Arc<NamedListener>>,
    ) {
        self.connection_info.address = source;
        if let Some(listener) = listener {
            self.connection_info.state.listener.get_or_init(|| listener.clone());
        }
    }

    /// Records the result of the handshake. `certified_role` is the role that the certificate
    /// proves, or `None` if the connection does not use TLS.
    pub(crate) fn record_handshake(&mut self, role: Role, certified_role: Option<Role>) {
        self.connection_info.role = role;
        self.connection_info.is_encrypted = certified_role.is_some();
        self.connection_info.has_server_certificate =
            matches!(certified_role, Some(Role::Broker | Role::NameServer));
    }

    /// Returns an error if the connection must be closed: it was evicted, cancelled too many
    /// requests, or does not read its responses. Registers the task to be woken on eviction.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let ConnectionState { cancelled, unread, streams, .. } = &*self.connection_info.state;
        if streams.is_over_budget.load(Ordering::Relaxed) {
            let text = "the memory budget for streams is exhausted";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, text));
        }
        if cancelled.load(Ordering::Relaxed) > CANCELLED_REQUESTS_MAX {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the client cancelled too many requests",
            ));
        }
        let oldest = unread.lock().first_key_value().map(|(_, ready_at)| *ready_at);
        if oldest.is_some_and(|ready_at| ready_at.elapsed() > TRANSFER_TIMEOUT) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading"));
        }
        let evicted = self.evicted.as_mut();
        if evicted.is_some_and(|evicted| Pin::new(evicted).poll(context).is_pending()) {
            return Ok(());
        }
        self.evicted = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the server evicted the connection"))
    }

    /// Resolves when `check` fails. Only an eviction wakes the waiting task.
    pub(crate) async fn wait_for_eviction(&mut self) {
        poll_fn(|context| match self.check(context) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        })
        .await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.connection_info.owner.evict();
    }
}

impl ConnectionInfo {
    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        self.is_encrypted
    }

    /// Returns whether the client is on this host.
    pub fn is_local(&self) -> bool {
        self.address.ip().to_canonical().is_loopback()
    }

    /// Returns whether the network cannot read the connection, so that it may carry a secret key.
    pub fn is_private(&self) -> bool {
        self.is_tls() || self.is_local()
    }

    /// Returns the name of the listener that accepted the connection, or `None` for the default one.
    pub fn listener(&self) -> Option<&str> {
        self.state.listener.get().map(|listener| listener.name.as_str())
    }

    /// Returns [`Self::listener`] for the connection on which `request` arrived.
    pub fn listener_of<T>(request: &tonic::Request<T>) -> Option<&str> {
        request.extensions().get::<Self>()?.listener()
    }

    /// Returns a watch for one response, or `None` unless the connection uses HTTP/2.
    pub fn watch_arrival(&self) -> Option<ArrivalWatch> {
        let streams = self.streams();
        let is_only_stream = streams.open.load(Ordering::Relaxed) <= 1;
        Some(ArrivalWatch::new(streams.written.get()?.clone(), is_only_stream))
    }

    /// The header in which a name server forwards its client's address as `host:port`. It must not
    /// start with `x-mq-`, because name servers forward such headers from clients unchanged.
    pub const ADDRESS_HEADER: &'static str = "x-raftmq-client-address";

    /// Replaces the remote address of a forwarded `request` with the original client's address.
    /// Ignores the header unless the connection presented the certificate of a server.
    pub(crate) fn apply_forwarded_address<T>(request: &mut hyper::Request<T>) {
        let claimed = request.headers().get(Self::ADDRESS_HEADER);
        if let Some(address) =
            claimed.and_then(|value| value.to_str().ok()?.parse::<SocketAddr>().ok())
            && let Some(connection_info) = request.extensions_mut().get_mut::<Self>()
            && connection_info.has_server_certificate
        {
            connection_info.address = address;
        }
    }

    /// Marks the connection on which `request` arrived as protected, so that it is not evicted
    /// while a request is in flight.
    pub fn protect<T>(request: &tonic::Request<T>) {
        if let Some(connection_info) = request.extensions().get::<Self>() {
            connection_info.protect_connection();
        }
    }

    /// Marks this connection as protected, so that it is not evicted while a request is in flight.
    /// Has no effect while the connection's user exceeds its quota.
    pub fn protect_connection(&self) {
        if self.owner.is_protected() {
            return;
        }
        let permit = self.user().map(|user| self.slots.by_user.try_acquire(Some(user)));
        if matches!(permit, Some(None)) {
            return;
        }
        self.owner.is_protected.store(true, Ordering::Relaxed);
        let OpenConnections { unprotected, protected } = &mut *self.slots.open.lock();
        // A connection without a sender is already being closed.
        if let Some(sender) = unprotected.remove(&self.owner.id) {
            let state = self.state.clone();
            let _permit = permit.flatten();
            protected.insert(self.owner.id, ProtectedConnection { state, sender, _permit });
        }
    }

    /// Records that `user` has authenticated. The connection counts against the quotas of its first
    /// user, unless it belongs to a server that forwards the requests of many users.
    pub fn record_user(&self, user: UserId) {
        if !self.has_server_certificate {
            self.owner.user.get_or_init(|| user);
        }
    }

    /// Returns the user that [`Self::record_user`] has recorded.
    pub fn user(&self) -> Option<UserId> {
        self.owner.user()
    }

    /// Returns a handle that closes this connection.
    pub fn handle(&self) -> ConnectionHandle {
        ConnectionHandle(self.owner.clone())
    }

    pub(crate) fn owner(&self) -> &Arc<ConnectionOwner> {
        &self.owner
    }

    pub(crate) fn streams(&self) -> &Arc<ConnectionStreams> {
        &self.state.streams
    }

    /// Returns the account to which the requests of this connection are charged.
    pub fn requester(&self) -> Requester {
        Requester { connection: Some(self.address), user: self.user() }
    }

    /// Records the start of a request. Hold the returned guard until the response is complete.
    pub fn begin_request(&self) -> RequestGuard {
        self.state.started.fetch_add(1, Ordering::Relaxed);
        RequestGuard { state: self.state.clone(), is_completed: false }
    }
}

impl RequestGuard {
    /// Marks the response as complete, so that dropping the guard does not count as a cancellation.
    pub fn complete(&mut self) {
        self.is_completed = true;
    }

    /// Tracks a response chunk. The client is disconnected unless it reads the chunk within
    /// [`TRANSFER_TIMEOUT`].
    pub(crate) fn track_chunk(&self, data: Bytes) -> Bytes {
        let mut unread = self.state.unread.lock();
        let sequence = unread.last_key_value().map_or(0, |(last, _)| last + 1);
        unread.insert(sequence, Instant::now());
        hold_data_until_sent(data, UnreadChunk { state: self.state.clone(), sequence })
    }
}

impl Drop for UnreadChunk {
    fn drop(&mut self) {
        self.state.unread.lock().remove(&self.sequence);
    }
}

/// Marks a gRPC request as complete when its response body is empty or yields its trailers. A
/// client that does not read a chunk within the transfer timeout is disconnected.
pub fn track_response(
    response: http::Response<Body>,
    mut request_guard: RequestGuard,
) -> http::Response<Body> {
    response.map(|body| {
        if hyper::body::Body::is_end_stream(&body) {
            request_guard.complete();
        }
        Body::new(body.map_frame(move |frame| {
            if frame.is_trailers() {
                request_guard.complete();
            }
            frame.map_data(|data| request_guard.track_chunk(data))
        }))
    })
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.state.ended.fetch_add(1, Ordering::Relaxed);
        let cancelled = &self.state.cancelled;
        if !self.is_completed {
            cancelled.fetch_add(1, Ordering::Relaxed);
            return;
        }
        // The decrement is not atomic, so a concurrent update may be lost.
        let count = cancelled.load(Ordering::Relaxed);
        if count > 0 {
            cancelled.store(count - 1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oldest_unprotected_connection_is_evicted() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let slots = ConnectionSlots::new(3);
        let [protected, mut older, mut newer] =
            [(); 3].map(|()| slots.try_acquire(address).unwrap());
        protected.connection_info.protect_connection();
        assert!(slots.try_acquire(address).is_none());

        let (newest, ()) = tokio::join!(slots.acquire_by_eviction(address), async {
            older.wait_for_eviction().await;
            drop(older);
        });
        let newest = newest.unwrap();
        assert!(poll_fn(|context| Poll::Ready(newer.check(context))).await.is_ok());

        newer.connection_info.protect_connection();
        newest.connection_info.protect_connection();
        assert!(slots.acquire_by_eviction(address).await.is_none());
        drop(protected);
        assert!(slots.try_acquire(address).is_some());
    }

    #[tokio::test]
    async fn one_user_cannot_protect_every_slot() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let slots = ConnectionSlots::new(10);
        let mut greedy = [(); 10].map(|()| slots.try_acquire(address).unwrap());
        for slot in &greedy {
            slot.connection_info.record_user(UserId::new("greedy"));
            slot.connection_info.protect_connection();
        }
        drop(slots.open.lock().pop_evictable().unwrap());
        greedy[8].wait_for_eviction().await;
        assert_eq!(slots.open.lock().protected.len(), 8);
    }

    #[tokio::test]
    async fn idle_connection_is_evicted_when_all_are_protected() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let slots = ConnectionSlots::new(2);
        let [busy, mut idle] = [(); 2].map(|()| slots.try_acquire(address).unwrap());
        let requests = [&busy, &idle].map(|slot| {
            slot.connection_info.protect_connection();
            slot.connection_info.begin_request()
        });
        assert!(slots.acquire_by_eviction(address).await.is_none());
        let [_in_flight, mut ended] = requests;
        ended.complete();
        drop(ended);
        let (newcomer, ()) = tokio::join!(slots.acquire_by_eviction(address), async {
            idle.wait_for_eviction().await;
            drop(idle);
        });
        newcomer.unwrap().connection_info.protect_connection();
        assert!(slots.acquire_by_eviction(address).await.is_none());
    }

    #[tokio::test]
    async fn client_that_cancels_too_many_requests_is_disconnected() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut slot = ConnectionSlots::new(1).try_acquire(address).unwrap();
        let connection_info = slot.connection_info().clone();
        connection_info.protect_connection();
        connection_info.begin_request().complete();
        (0..=CANCELLED_REQUESTS_MAX).for_each(|_| drop(connection_info.begin_request()));
        assert!(poll_fn(|context| Poll::Ready(slot.check(context))).await.is_err());
        connection_info.begin_request().complete();
        assert!(poll_fn(|context| Poll::Ready(slot.check(context))).await.is_ok());
    }

    #[tokio::test]
    async fn client_that_does_not_read_responses_is_disconnected() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut slot = ConnectionSlots::new(1).try_acquire(address).unwrap();
        let request = slot.connection_info().begin_request();
        let read = request.track_chunk(Bytes::from_static(b"read"));
        let unread = request.track_chunk(Bytes::from_static(b"unread"));
        drop(read);
        assert!(poll_fn(|context| Poll::Ready(slot.check(context))).await.is_ok());
        for ready_at in slot.connection_info().state.unread.lock().values_mut() {
            *ready_at = ready_at.checked_sub(2 * TRANSFER_TIMEOUT).unwrap();
        }
        assert!(poll_fn(|context| Poll::Ready(slot.check(context))).await.is_err());
        drop(unread);
        assert!(poll_fn(|context| Poll::Ready(slot.check(context))).await.is_ok());
    }
}
