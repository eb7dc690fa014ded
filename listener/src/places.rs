//! The places of a port, or of several: how many connections it holds, and which one goes when another needs its place.
//!
//! Nobody can tell a client from a stranger before it has said something. If a full port refused
//! newcomers, strangers who say nothing would keep everybody out. So the server keeps the connections
//! of those whom it is there for, and the oldest of the others makes room. When all were kept, the oldest makes room on
//! which no call is under way: some programs open one connection after the other, and every client keeps a stream open.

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

/// Calls that a client may take back, not counting as many as it lets the server answer. With more, it costs others their
/// time for nothing, and loses its connection.
const TAKEN_BACK_MAX: usize = 4096;

/// The slots of one port, or of several that share them.
pub(crate) struct ConnectionSlots {
    free: Arc<Semaphore>,
    next_id: AtomicU64,
    open: Mutex<Open>,
}

/// All connections, oldest first. Dropping a sender closes its connection.
#[derive(Default)]
struct Open {
    /// Those that were not kept.
    strangers: BTreeMap<u64, oneshot::Sender<()>>,
    kept: BTreeMap<u64, (Arc<State>, oneshot::Sender<()>)>,
}

impl Open {
    /// Takes out the connection that has to make room, if there is one.
    fn replaced(&mut self) -> Option<oneshot::Sender<()>> {
        if let Some((_, oldest)) = self.strangers.pop_first() {
            return Some(oldest);
        }
        let oldest = self.kept.iter().find(|(_, (state, _))| state.is_unused());
        let oldest = oldest.map(|(id, _)| *id)?;
        self.kept.remove(&oldest).map(|(_, sender)| sender)
    }
}

/// A taken slot. Dropping it makes room.
pub(crate) struct ConnectionSlot {
    caller: Caller,
    /// `None`: it had to make room.
    replaced: Option<oneshot::Receiver<()>>,
    _permit: OwnedSemaphorePermit,
}

/// Who sent a request: an extension of each.
#[derive(Clone)]
pub struct Caller {
    /// The other side of the connection, or the client for which a name server relays the call.
    pub address: SocketAddr,
    /// By its certificate.
    pub role: Role,
    /// Whether the connection has TLS.
    pub is_encrypted: bool,
    /// Whether it showed the certificate of a node. `role` does not tell: it trusts everybody where nobody needs one.
    has_node_certificate: bool,
    id: u64,
    state: Arc<State>,
    places: Arc<ConnectionSlots>,
}

/// What all requests of a connection know of it.
#[derive(Default)]
struct State {
    is_kept: AtomicBool,
    /// Calls that were begun, and those of them that ended.
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// See [`TAKEN_BACK_MAX`].
    taken_back: AtomicUsize,
    /// When each part of an answer was ready that the client has not taken yet, oldest first.
    unread: Mutex<BTreeMap<u64, Instant>>,
}

impl State {
    /// Whether no call is under way. Never where calls are not counted.
    fn is_unused(&self) -> bool {
        let ended = self.ended.load(Ordering::Relaxed);
        ended > 0 && ended == self.begun.load(Ordering::Relaxed)
    }
}

/// A part of an answer, until the client takes it.
struct Unread {
    data: Bytes,
    state: Arc<State>,
    number: u64,
}

/// A call that was begun. If it is dropped before it is answered, its client took it back.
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

    /// A free place, if there is one.
    pub(crate) fn take(self: &Arc<Self>, address: SocketAddr) -> Option<ConnectionSlot> {
        Some(self.place(address, self.free.clone().try_acquire_owned().ok()?))
    }

    /// The place of a connection that has to make room, if there is one.
    pub(crate) async fn take_over(self: &Arc<Self>, address: SocketAddr) -> Option<ConnectionSlot> {
        let oldest = self.open.lock().replaced()?;
        // Its task notices at once and gives the place back. Who waits for it before that gets it: a port that shares
        // the places would take it otherwise.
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

    /// `certified` is the role that its certificate proves. `None`: it has no TLS.
    pub(crate) fn note_handshake(&mut self, role: Role, certified: Option<Role>) {
        self.caller.role = role;
        self.caller.is_encrypted = certified.is_some();
        self.caller.has_node_certificate = certified == Some(Role::Node);
    }

    /// An error when this connection has to make room, for which the task is woken, has taken back too many calls, or does
    /// not read its answers.
    pub(crate) fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let State { taken_back, unread, .. } = &*self.caller.state;
        if taken_back.load(Ordering::Relaxed) > TAKEN_BACK_MAX {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "took back too many calls",
            ));
        }
        let oldest = unread.lock().first_key_value().map(|(_, ready)| *ready);
        if oldest.is_some_and(|ready| ready.elapsed() > ARRIVAL_MAX) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "does not read its answers"));
        }
        let replaced = self.replaced.as_mut();
        if replaced.is_some_and(|replaced| Pin::new(replaced).poll(context).is_pending()) {
            return Ok(());
        }
        self.replaced = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "made room for a newer one"))
    }

    /// Resolves when this connection has to make room.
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
    /// The header in which a name server passes on the address of its client, `host:port`. It does not begin with `x-mq-`:
    /// name servers pass those on as clients send them.
    pub const ADDRESS_HEADER: &'static str = "x-raftmq-client-address";

    /// Makes the client of a relayed `request` its caller. Ignores the claim unless it comes with the certificate of a node.
    pub(crate) fn use_relayed_address<T>(request: &mut hyper::Request<T>) {
        let claimed = request.headers().get(Self::ADDRESS_HEADER);
        if let Some(address) = claimed.and_then(|it| it.to_str().ok()?.parse::<SocketAddr>().ok())
            && let Some(caller) = request.extensions_mut().get_mut::<Self>()
            && caller.has_node_certificate
        {
            caller.address = address;
        }
    }

    /// Keeps the connection on which `request` arrived: it makes room for nobody while a call is under way.
    pub fn keep<T>(request: &tonic::Request<T>) {
        if let Some(caller) = request.extensions().get::<Self>() {
            caller.keep_connection();
        }
    }

    /// Keeps the connection of this caller.
    pub fn keep_connection(&self) {
        if self.state.is_kept.load(Ordering::Relaxed) {
            return;
        }
        self.state.is_kept.store(true, Ordering::Relaxed);
        let Open { strangers, kept } = &mut *self.places.open.lock();
        // Without a sender it is being closed.
        if let Some(sender) = strangers.remove(&self.id) {
            kept.insert(self.id, (self.state.clone(), sender));
        }
    }

    /// Notes a call of this caller, which is to be kept until it is answered.
    pub fn begin_call(&self) -> BegunCall {
        self.state.begun.fetch_add(1, Ordering::Relaxed);
        BegunCall { state: self.state.clone(), is_answered: false }
    }
}

impl BegunCall {
    /// The call was answered.
    pub fn answered(&mut self) {
        self.is_answered = true;
    }

    /// A part of the answer, for which the client has [`ARRIVAL_MAX`]: then it loses its connection.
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
        // What another thread does meanwhile may not count.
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
