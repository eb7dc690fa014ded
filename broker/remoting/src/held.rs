//! The sends of one connection that wait at a rate limit. `connection::held_sends` releases them.

use std::collections::HashMap;
use std::sync::Arc;

use raftmq_core::admission::memory::RequestPermit;
use raftmq_env::sync::Mutex;
use raftmq_proto::remoting::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};
use tokio::time::Instant;

/// The maximum size in bytes of the held sends of one connection, which is half of its request
/// memory budget.
pub(super) const CONNECTION_BYTES_MAX: usize = 32 << 20;

/// The held sends of one connection.
pub(super) struct HeldSends {
    /// The channel to the task of each topic that has held sends. `bytes` bounds its content.
    pub(super) topics: Mutex<HashMap<String, mpsc::UnboundedSender<HeldSend>>>,
    /// One permit for each byte that the connection may still hold.
    pub(super) bytes: Arc<Semaphore>,
}

impl Default for HeldSends {
    fn default() -> Self {
        Self { topics: Mutex::default(), bytes: Arc::new(Semaphore::new(CONNECTION_BYTES_MAX)) }
    }
}

/// The memory reservations of a held send.
pub(super) type Reservations = (RequestPermit, OwnedSemaphorePermit, SemaphorePermit<'static>);

/// A send that waits until its rate limit admits it.
pub(super) struct HeldSend {
    pub(super) request: Frame,
    pub(super) deadline: Instant,
    pub(super) reservations: Reservations,
}
