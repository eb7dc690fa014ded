//! The gRPC services of the client port. Each handler either uses the route table or forwards the
//! request to a broker.

mod forward;
mod messaging;
mod registry;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use raftmq_proto::missing_topics::MissingTopics;
use raftmq_proto::raftmq::MissingTopic;
use tokio::sync::Semaphore;

use crate::metrics;
use crate::response_budget::ResponseBudget;
use crate::route_table::{RouteSnapshot, RouteTable};

pub(crate) use forward::Forwarder;
pub(crate) use messaging::Messaging;
pub(crate) use registry::Registry;

/// Allows only one listing of all topics at a time, to leave CPU and memory for other requests.
static LISTING: Semaphore = Semaphore::const_new(1);
/// The origin of the clock for [`MissingTopics`].
static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The route table and the memory budget for responses that clients have not read yet, shared by
/// all services.
#[derive(Clone, Default)]
pub(crate) struct SharedTable {
    table: Arc<RwLock<RouteTable>>,
    pub(crate) responses: ResponseBudget,
    missing_topics: Arc<Mutex<MissingTopics>>,
}

impl SharedTable {
    pub(crate) fn read<T>(&self, query: impl FnOnce(&RouteTable, Instant) -> T) -> T {
        query(&self.table.read(), now())
    }

    /// Records that the client at `from` requested a topic that does not exist, and logs the request
    /// subject to a rate limit.
    pub(crate) fn record_missing_topic(&self, topic: &str, from: Option<SocketAddr>) {
        let should_log =
            self.missing_topics.lock().record(topic, STARTED.elapsed().as_millis() as u64);
        if should_log {
            let from = from.map(tracing::field::display);
            tracing::warn!(topic, from, "a client requested a topic that does not exist");
        }
    }

    /// Returns the topics that clients recently requested and that still do not exist.
    pub(crate) fn missing_topics(&self) -> Vec<MissingTopic> {
        let mut topics = self.missing_topics.lock().recent(STARTED.elapsed().as_millis() as u64);
        self.read(|table, now| topics.retain(|topic| !table.has_topic(&topic.name, now)));
        topics
    }

    /// Builds a response from all broker groups and their topics on a blocking thread, without
    /// holding the table lock.
    ///
    /// # Errors
    /// Fails if `build` panics or the runtime is shutting down.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        build: impl FnOnce(Vec<RouteSnapshot>) -> T + Send + 'static,
    ) -> io::Result<T> {
        // Acquiring fails only if the semaphore is closed, which never happens.
        let permit = LISTING.acquire().await;
        let groups = self.read(RouteTable::list);
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            build(groups)
        });
        Ok(task.await?)
    }

    /// Runs `change` under the write lock and updates the table size gauges.
    pub(crate) fn write<T>(&self, change: impl FnOnce(&mut RouteTable, Instant) -> T) -> T {
        let mut table = self.table.write();
        let result = change(&mut table, now());
        metrics::table_size(table.size());
        result
    }
}

/// Returns the time of the Tokio runtime, which the simulation controls.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}
