//! The sends of one connection that wait at a rate limit. `connection::held_sends` releases them.

use std::collections::HashMap;
use std::sync::Arc;

use raftmq_core::admission::limits::MemoryLimits;
use raftmq_core::admission::memory::RequestPermit;
use raftmq_env::sync::Mutex;
use raftmq_proto::remoting::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;

/// The held sends of one connection.
pub(super) struct HeldSends {
    /// The channel to the task of each topic that has held sends. `bytes` bounds its content.
    pub(super) topics: Mutex<HashMap<String, mpsc::UnboundedSender<HeldSend>>>,
    /// One permit for each byte that the connection may still hold.
    pub(super) bytes: Arc<Semaphore>,
    /// The initial number of permits in `bytes`.
    pub(super) bytes_max: usize,
}

impl HeldSends {
    /// Allows the connection a quarter of the bytes that the node may hold.
    pub(super) fn new(limits: &MemoryLimits) -> Self {
        let bytes_max = limits.held_send_bytes / 4;
        Self { topics: Mutex::default(), bytes: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }
}

/// The memory reservations of a held send.
pub(super) type Reservations = (RequestPermit, OwnedSemaphorePermit, OwnedSemaphorePermit);

/// A send that waits until its rate limit admits it.
pub(super) struct HeldSend {
    pub(super) request: Frame,
    pub(super) deadline: Instant,
    pub(super) reservations: Reservations,
}
