//! Connection slots: the connection limit of one or more ports, and the eviction policy at that
//! limit.
//!
//! A server cannot recognize a legitimate client before its first request. If a full port rejected
//! new connections, idle connections could lock out every client. The server therefore marks the
//! connections of legitimate clients as protected, and a new connection evicts the oldest
//! unprotected connection.
//!
//! If all connections are protected, the oldest one without an in-flight request is evicted. Some
//! applications leak connections, whereas an active gRPC client always keeps a stream open.

use std::collections::BTreeMap;
use std::future::Future;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::oneshot;

use crate::requests::ARRIVAL_MAX;
use crate::tls::Role;

/// The maximum number of cancelled requests on a connection, less one for each request that
/// completes afterwards. A client that exceeds it wastes server time and is disconnected.
const TAKEN_BACK_MAX: usize = 4096;

/// The pool of connection slots of one port, or of several ports that share a limit.
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    next_id: AtomicU64,
    open: Mutex<Open>,
}

/// All open connections, keyed by ID and thus oldest first. Dropping a sender closes its
/// connection.
#[derive(Default)]
struct Open {
    /// Connections that are not marked as protected, and are evicted first.
    strangers: BTreeMap<u64, oneshot::Sender<()>>,
    kept: BTreeMap<u64, (Arc<State>, oneshot::Sender<()>)>,
}

impl Open {
    /// Removes the next connection to evict, if any, and returns the sender that closes it.
    fn replaced(&mut self) -> Option<oneshot::Sender<()>> {
        if let Some((_, oldest)) = self.strangers.pop_first() {
            return Some(oldest);
        }
        let oldest = self.kept.iter().find(|(_, (state, _))| state.is_unused());
        let oldest = oldest.map(|(id, _)| *id)?;
        self.kept.remove(&oldest).map(|(_, sender)| sender)
    }
}

/// An occupied connection slot, which is released on drop.
pub(crate) struct ConnectionSlot {
    caller: Caller,
    /// Resolves when the connection is evicted. `None` after the eviction has been observed.
    replaced: Option<oneshot::Receiver<()>>,
    _permit: OwnedSemaphorePermit,
}

/// The remote address and identity of a connection, attached to each of its requests as an
/// extension.
#[derive(Clone)]
pub struct Caller {
    /// The remote address of the connection, or the original client's address if a name server
    /// forwarded the request.
    pub address: SocketAddr,
    /// The role that the remote side was granted, based on its certificate.
    pub role: Role,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the remote side presented a node certificate. `role` is not sufficient, because it
    /// is `Node` for every connection when certificates are optional.
    has_node_certificate: bool,
    id: u64,
    state: Arc<State>,
    places: Arc<ConnectionSlots>,
}

/// The state that all requests of a connection share.
#[derive(Default)]
struct State {
    is_kept: AtomicBool,
    /// The number of requests started. The difference from `ended` is the number in flight.
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// The number of cancelled requests, which is limited by [`TAKEN_BACK_MAX`].
    taken_back: AtomicUsize,
    /// The time at which each response chunk that the client has not yet read became ready, oldest
    /// first.
    unread: Mutex<BTreeMap<u64, Instant>>,
}

impl State {
    /// Returns whether no request is in flight. Always returns `false` on ports that do not track
    /// requests.
    fn is_unused(&self) -> bool {
        let ended = self.ended.load(Ordering::Relaxed);
        ended > 0 && ended == self.begun.load(Ordering::Relaxed)
    }
}

/// A response chunk that is tracked in `unread` until it has been sent or discarded.
struct Unread {
    data: Bytes,
    state: Arc<State>,
    number: u64,
}

/// A guard for an in-flight request. Dropping it before the response is complete counts as a
/// cancellation by the client.
pub struct BegunCall {
    state: Arc<State>,
    is_answered: bool,
}

impl ConnectionSlots {
    pub(crate) fn new(count: usize) -> Arc<Self> {
        Arc::new(Self {
            free: Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS))),
            next_id: AtomicU64::new(0),
            open: Mutex::default(),
        })
    }

    /// Acquires a free slot, or returns `None` if all slots are occupied.
    pub(crate) fn take(self: &Arc<Self>, address: SocketAddr) -> Option<ConnectionSlot> {
        Some(self.place(address, self.free.clone().try_acquire_owned().ok()?))
    }

    /// Evicts a connection and acquires its slot, or returns `None` if no connection can be
    /// evicted.
    pub(crate) async fn take_over(self: &Arc<Self>, address: SocketAddr) -> Option<ConnectionSlot> {
        let oldest = self.open.lock().replaced()?;
        // The evicted connection's task wakes up and releases its permit immediately. Join the
        // semaphore's queue before triggering the eviction, or another port that shares these slots
        // could take the permit.
        let permit = self.free.clone().acquire_owned();
        let (permit, ()) = tokio::join!(permit, async { drop(oldest) });
        Some(self.place(address, permit.ok()?))
    }

    fn place(
        self: &Arc<Self>,
        address: SocketAddr,
        permit: OwnedSemaphorePermit,
    ) -> ConnectionSlot {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, replaced) = oneshot::channel();
        self.open.lock().strangers.insert(id, sender);
        let caller = Caller {
            address,
            role: Role::Stranger,
            is_encrypted: false,
            has_node_certificate: false,
            id,
            state: Arc::default(),
            places: self.clone(),
        };
        ConnectionSlot { caller, replaced: Some(replaced), _permit: permit }
    }
}

impl ConnectionSlot {
    pub(crate) fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Records the result of the handshake. `certified` is the role that the certificate proves, or
    /// `None` if the connection does not use TLS.
    pub(crate) fn note_handshake(&mut self, role: Role, certified: Option<Role>) {
        self.caller.role = role;
        self.caller.is_encrypted = certified.is_some();
        self.caller.has_node_certificate = certified == Some(Role::Node);
    }

    /// Returns an error if the connection must be closed: it was evicted, cancelled too many
    /// requests, or does not read its responses. Registers the task to be woken on eviction.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let State { taken_back, unread, .. } = &*self.caller.state;
        if taken_back.load(Ordering::Relaxed) > TAKEN_BACK_MAX {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the client cancelled too many requests",
            ));
        }
        let oldest = unread.lock().first_key_value().map(|(_, ready)| *ready);
        if oldest.is_some_and(|ready| ready.elapsed() > ARRIVAL_MAX) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the client stopped reading"));
        }
        let replaced = self.replaced.as_mut();
        if replaced.is_some_and(|replaced| Pin::new(replaced).poll(context).is_pending()) {
            return Ok(());
        }
        self.replaced = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "evicted by a newer connection"))
    }

    /// Resolves when the connection is evicted or must be closed for another reason.
    pub(crate) async fn replaced(&mut self) {
        poll_fn(|context| match self.check(context) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        })
        .await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let Caller { id, places, .. } = &self.caller;
        let Open { strangers, kept } = &mut *places.open.lock();
        strangers.remove(id);
        kept.remove(id);
    }
}

impl Caller {
    /// The header in which a name server forwards its client's address as `host:port`. It must not
    /// start with `x-mq-`, because name servers forward such headers from clients unchanged.
    pub const ADDRESS_HEADER: &'static str = "x-raftmq-client-address";

    /// Replaces the remote address of a forwarded `request` with the original client's address.
    /// Ignores the header unless the connection presented a node certificate.
    pub(crate) fn use_relayed_address<T>(request: &mut hyper::Request<T>) {
        let claimed = request.headers().get(Self::ADDRESS_HEADER);
        if let Some(address) = claimed.and_then(|it| it.to_str().ok()?.parse::<SocketAddr>().ok())
            && let Some(caller) = request.extensions_mut().get_mut::<Self>()
            && caller.has_node_certificate
        {
            caller.address = address;
        }
    }

    /// Marks the connection on which `request` arrived as protected, so that it is not evicted
    /// while a request is in flight.
    pub fn keep<T>(request: &tonic::Request<T>) {
        if let Some(caller) = request.extensions().get::<Self>() {
            caller.keep_connection();
        }
    }

    /// Marks this connection as protected, so that it is not evicted while a request is in flight.
    pub fn keep_connection(&self) {
        if self.state.is_kept.load(Ordering::Relaxed) {
            return;
        }
        self.state.is_kept.store(true, Ordering::Relaxed);
        let Open { strangers, kept } = &mut *self.places.open.lock();
        // A connection without a sender is already being closed.
        if let Some(sender) = strangers.remove(&self.id) {
            kept.insert(self.id, (self.state.clone(), sender));
        }
    }

    /// Records the start of a request. Hold the returned guard until the response is complete.
    pub fn begin_call(&self) -> BegunCall {
        self.state.begun.fetch_add(1, Ordering::Relaxed);
        BegunCall { state: self.state.clone(), is_answered: false }
    }
}

impl BegunCall {
    /// Marks the response as complete, so that dropping the guard does not count as a cancellation.
    pub fn answered(&mut self) {
        self.is_answered = true;
    }

    /// Tracks a response chunk. The client is disconnected unless it reads the chunk within
    /// [`ARRIVAL_MAX`].
    pub(crate) fn part(&self, data: Bytes) -> Bytes {
        let mut unread = self.state.unread.lock();
        let number = unread.last_key_value().map_or(0, |(last, _)| last + 1);
        unread.insert(number, Instant::now());
        Bytes::from_owner(Unread { data, state: self.state.clone(), number })
    }
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.state.unread.lock().remove(&self.number);
    }
}

impl Drop for BegunCall {
    fn drop(&mut self) {
        self.state.ended.fetch_add(1, Ordering::Relaxed);
        let taken_back = &self.state.taken_back;
        if !self.is_answered {
            taken_back.fetch_add(1, Ordering::Relaxed);
            return;
        }
        // The decrement is not atomic, so a concurrent update may be lost.
        let count = taken_back.load(Ordering::Relaxed);
        if count > 0 {
            taken_back.store(count - 1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_that_is_not_kept_makes_room() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let places = ConnectionSlots::new(3);
        let [kept, mut older, mut newer] = [(); 3].map(|()| places.take(address).unwrap());
        kept.caller.keep_connection();
        assert!(places.take(address).is_none());

        let (newest, ()) = tokio::join!(places.take_over(address), async {
            older.replaced().await;
            drop(older);
        });
        let newest = newest.unwrap();
        assert!(poll_fn(|context| Poll::Ready(newer.check(context))).await.is_ok());

        newer.caller.keep_connection();
        newest.caller.keep_connection();
        assert!(places.take_over(address).await.is_none());
        drop(kept);
        assert!(places.take(address).is_some());
    }

    #[tokio::test]
    async fn a_client_without_calls_makes_room_when_all_are_kept() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let places = ConnectionSlots::new(2);
        let [used, mut unused] = [(); 2].map(|()| places.take(address).unwrap());
        let calls = [&used, &unused].map(|place| {
            place.caller.keep_connection();
            place.caller.begin_call()
        });
        assert!(places.take_over(address).await.is_none());
        let [_under_way, mut ended] = calls;
        ended.answered();
        drop(ended);
        let (newcomer, ()) = tokio::join!(places.take_over(address), async {
            unused.replaced().await;
            drop(unused);
        });
        newcomer.unwrap().caller.keep_connection();
        assert!(places.take_over(address).await.is_none());
    }

    #[tokio::test]
    async fn who_takes_back_more_calls_than_it_lets_be_answered_is_cut_off() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut place = ConnectionSlots::new(1).take(address).unwrap();
        let caller = place.caller().clone();
        caller.keep_connection();
        caller.begin_call().answered();
        (0..=TAKEN_BACK_MAX).for_each(|_| drop(caller.begin_call()));
        assert!(poll_fn(|context| Poll::Ready(place.check(context))).await.is_err());
        caller.begin_call().answered();
        assert!(poll_fn(|context| Poll::Ready(place.check(context))).await.is_ok());
    }

    #[tokio::test]
    async fn who_does_not_read_its_answers_is_cut_off() {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut place = ConnectionSlots::new(1).take(address).unwrap();
        let call = place.caller().begin_call();
        let read = call.part(Bytes::from_static(b"read"));
        let unread = call.part(Bytes::from_static(b"unread"));
        drop(read);
        assert!(poll_fn(|context| Poll::Ready(place.check(context))).await.is_ok());
        for ready in place.caller().state.unread.lock().values_mut() {
            *ready = ready.checked_sub(2 * ARRIVAL_MAX).unwrap();
        }
        assert!(poll_fn(|context| Poll::Ready(place.check(context))).await.is_err());
        drop(unread);
        assert!(poll_fn(|context| Poll::Ready(place.check(context))).await.is_ok());
    }
}
