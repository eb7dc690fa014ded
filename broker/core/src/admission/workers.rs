//! Runs the CPU-heavy steps of requests off the serving threads, fairly between tenants.
//!
//! These steps decompress or transcode bodies, parse long filters, encode large JSON responses and
//! hash large requests. A step passes three FIFO queues: that of its connection, that of its tenant
//! and that of the node. Each queue lets one step at a time into the next, so tenants take turns,
//! and so do the connections of a tenant, however many steps they have waiting.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use raftmq_env::sync::Mutex;
use raftmq_filter::{Filter, SHORT_BYTES_MAX};
use raftmq_proto::raftmq::FilterType;
use raftmq_transport::{Requester, Tenant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::RequestError;

/// The number of steps that run at once. A tenant runs only one, so it cannot delay another tenant
/// on its own. The number also bounds the memory of decoders.
const CONCURRENCY: usize = 2;

/// The scheduler of a node's CPU-heavy steps.
pub struct Workers {
    connections: Queues<Requester>,
    tenants: Queues<Tenant>,
    node: Arc<Semaphore>,
}

/// The permission to run one step, which is passed on when it is dropped.
pub(crate) struct Turn {
    _permits: [Option<OwnedSemaphorePermit>; 3],
}

/// One FIFO queue for each key that has a running or waiting step.
struct Queues<K>(Mutex<HashMap<K, Weak<Semaphore>>>);

impl<K: Eq + Hash> Queues<K> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    fn get(&self, key: K) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&key).and_then(Weak::upgrade) {
            return queue;
        }
        // Remove unused queues whenever the map is full, and leave room to amortize that.
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let used = queues.len();
            queues.reserve(used);
        }
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}

impl Default for Workers {
    fn default() -> Self {
        let node = Arc::new(Semaphore::new(CONCURRENCY));
        Self { connections: Queues::new(), tenants: Queues::new(), node }
    }
}

impl Workers {
    /// Waits for the turn of `requester`.
    pub(crate) async fn turn(&self, requester: Requester) -> Turn {
        // The semaphores are never closed, so acquiring cannot fail.
        let connection = self.connections.get(requester).acquire_owned().await.ok();
        let tenant = self.tenants.get(requester.tenant()).acquire_owned().await.ok();
        let node = self.node.clone().acquire_owned().await.ok();
        Turn { _permits: [node, tenant, connection] }
    }

    /// Waits for the turn of `requester`, and runs `work` on a blocking thread. `work` must not wait
    /// for I/O.
    ///
    /// # Errors
    /// Returns [`RequestError::Unavailable`] if the node is stopping.
    pub async fn run<T: Send + 'static>(
        &self,
        requester: Requester,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.turn(requester).await.run(work).await
    }

    /// Parses a filter expression. A short one is parsed immediately.
    ///
    /// # Errors
    /// Returns an error if the expression is invalid or the node is stopping.
    pub async fn parse_filter(
        &self,
        requester: Requester,
        filter_type: FilterType,
        expression: &str,
    ) -> Result<Filter, RequestError> {
        if expression.len() <= SHORT_BYTES_MAX {
            return Ok(Filter::parse(filter_type, expression)?);
        }
        let turn = Box::pin(self.turn(requester)).await;
        let expression = expression.to_owned();
        Ok(turn.run(move || Filter::parse(filter_type, &expression)).await??)
    }
}

impl Turn {
    /// Runs `work` on a blocking thread. The turn lasts until `work` has finished, even if the
    /// request is cancelled. Otherwise a client could saturate all CPUs by cancelling requests.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let task = raftmq_env::task::spawn_blocking(move || {
            let _turn = self;
            work()
        });
        task.await.map_err(|_| RequestError::Unavailable("this node is shutting down".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};
    use raftmq_transport::UserId;

    use super::*;
    use crate::node::test_util::{occupy_blocking_thread, with_one_blocking_thread};

    fn requester(user: &str, port: u16) -> Requester {
        let connection = Some(SocketAddr::from(([10, 0, 0, 1], port)));
        Requester { connection, user: Some(UserId::new(user)) }
    }

    #[tokio::test]
    async fn tenants_and_their_connections_take_turns() {
        let workers = &Workers::default();
        let many_connections = (10..30).flat_map(|port| [("a", port), ("b", port)]);
        let steps = many_connections.chain([("c", 1); 20]).chain([("c", 2), ("d", 3)]);
        let mut waiting: FuturesUnordered<_> = steps
            .map(|step| async move {
                let _turn = workers.turn(requester(step.0, step.1)).await;
                tokio::task::yield_now().await;
                step
            })
            .collect();
        let mut order = Vec::new();
        while let Some(step) = waiting.next().await {
            order.push(step);
        }
        assert!(order[..6].contains(&("d", 3)), "{order:?}");
        assert!(order[..12].contains(&("c", 2)), "{order:?}");
    }

    #[tokio::test]
    async fn only_long_filters_wait_for_a_turn() {
        let workers = Workers::default();
        let requester = requester("a", 1);
        let _turn = workers.turn(requester).await;
        let long = "a".repeat(SHORT_BYTES_MAX + 1);
        let parse = |text| workers.parse_filter(requester, FilterType::Tag, text);
        assert!(parse(&long[1..]).now_or_never().is_some());
        assert!(parse(&long).now_or_never().is_none());
    }

    #[test]
    fn cancelled_step_keeps_its_turn_until_it_finishes() {
        with_one_blocking_thread(async {
            let workers = Workers::default();
            let requester = requester("a", 1);
            let busy = occupy_blocking_thread();
            assert!(workers.run(requester, || ()).now_or_never().is_none());
            let is_kept = workers.turn(requester).now_or_never().is_none();
            busy.release().await;
            assert!(is_kept);
            workers.turn(requester).await;
        });
    }
}
