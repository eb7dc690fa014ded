//! The registration through which a dispatcher wakes a receive request.

use tokio::sync::futures::Notified;

use super::lite::LiteWaiter;
use super::queues::{Place, QueueWaiter, Turn};

/// A receive request's registration with its selector. The request alternates between polling and
/// waiting. If it ends or is cancelled, the selector passes its unanswered wakeups to other requests.
pub(crate) enum Waiter {
    Queues(QueueWaiter),
    Lite(LiteWaiter),
}

impl Waiter {
    /// Starts a poll. `is_periodic` is whether only a timer has ended the request's wait.
    pub(crate) fn begin_poll(&mut self, is_periodic: bool) -> Turn {
        match self {
            Self::Queues(waiter) => waiter.begin_poll(is_periodic),
            Self::Lite(waiter) => {
                waiter.set_waiting(false);
                Turn { should_poll: true, competitor_count: 0 }
            }
        }
    }

    /// Wakes the requests that have waited longer, and returns whether there are any.
    pub(crate) fn give_way(&self) -> bool {
        matches!(self, Self::Queues(waiter) if waiter.give_way())
    }

    /// Declares that the request can take messages. `has_message_groups` is whether any message group
    /// is assigned to its claim.
    pub(crate) fn begin_wait(&self, has_message_groups: bool) {
        match self {
            Self::Queues(waiter) => waiter.begin_wait(has_message_groups),
            Self::Lite(waiter) => waiter.set_waiting(true),
        }
    }

    /// Ends the wait without a poll, because an early pop serves the request.
    pub(crate) fn end_wait(&self) {
        match self {
            Self::Queues(waiter) => waiter.end_wait(),
            Self::Lite(waiter) => waiter.set_waiting(false),
        }
    }

    /// Records that the request has got messages.
    pub(crate) fn end_turn(&self) {
        if let Self::Queues(waiter) = self {
            waiter.end_turn();
        }
    }

    /// Resolves when there may be messages for the request.
    pub(crate) fn woken(&self) -> Notified<'_> {
        match self {
            Self::Queues(waiter) => waiter.notifier.notified(),
            Self::Lite(waiter) => waiter.notifier.notified(),
        }
    }

    /// Returns the request's place in its line. The subscribers of lite topics form no line.
    pub(crate) fn place(&self) -> Option<Place> {
        match self {
            Self::Queues(waiter) => Some(waiter.place),
            Self::Lite(_) => None,
        }
    }
}
