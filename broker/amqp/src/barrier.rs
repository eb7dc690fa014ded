//! Tracks the unfinished operations of a connection, so that a response can wait for earlier operations.

use std::collections::BTreeSet;

use tokio::sync::watch;

/// The memory of an operation besides its payload.
const OPERATION_BYTES: usize = 512;

#[derive(Default)]
struct Pending {
    numbers: BTreeSet<u64>,
    next_number: u64,
    bytes: usize,
}

#[derive(Clone, Default)]
pub(crate) struct Barrier(watch::Sender<Pending>);

/// Marks an operation as unfinished until it is dropped.
pub(crate) struct Ticket {
    barrier: Barrier,
    number: u64,
    bytes: usize,
}

impl Barrier {
    /// Starts an operation with a payload of this size.
    pub(crate) fn begin(&self, payload_bytes: usize) -> Ticket {
        let mut ticket =
            Ticket { barrier: self.clone(), number: 0, bytes: payload_bytes + OPERATION_BYTES };
        self.0.send_if_modified(|pending| {
            ticket.number = pending.next_number;
            pending.next_number += 1;
            pending.numbers.insert(ticket.number);
            pending.bytes += ticket.bytes;
            false
        });
        ticket
    }

    /// Returns the memory of the unfinished operations.
    pub(crate) fn bytes(&self) -> usize {
        self.0.borrow().bytes
    }

    /// Waits until the operations that have started so far are finished.
    pub(crate) async fn wait(&self) {
        let next_number = self.0.borrow().next_number;
        self.wait_for_numbers_below(next_number).await;
    }

    async fn wait_for_numbers_below(&self, number: u64) {
        let is_done =
            |pending: &Pending| pending.numbers.first().is_none_or(|first| *first >= number);
        self.0.subscribe().wait_for(is_done).await.expect("the barrier holds the sender");
    }
}

impl Ticket {
    pub(crate) async fn wait_for_predecessors(&self) {
        self.barrier.wait_for_numbers_below(self.number).await;
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.barrier.0.send_modify(|pending| {
            pending.numbers.remove(&self.number);
            pending.bytes -= self.bytes;
        });
    }
}
