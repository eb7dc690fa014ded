//! The gRPC services of the client port. Each handler either uses the route table or forwards the
//! request to a broker.

mod forward;
mod messaging;
mod registry;

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::RwLock;
use tokio::sync::Semaphore;

use crate::metrics;
use crate::response_budget::ResponseBudget;
use crate::route_table::{RouteSnapshot, RouteTable};

pub(crate) use forward::Forwarder;
pub(crate) use messaging::Messaging;
pub(crate) use registry::Registry;

/// Allows only one listing of all topics at a time, to leave CPU and memory for other requests.
static LISTING: Semaphore = Semaphore::const_new(1);

/// The route table and the memory budget for responses that clients have not read yet, shared by
/// all services.
#[derive(Clone, Default)]
pub(crate) struct SharedTable {
    table: Arc<RwLock<RouteTable>>,
    pub(crate) responses: ResponseBudget,
}

impl SharedTable {
    pub(crate) fn read<T>(&self, query: impl FnOnce(&RouteTable, Instant) -> T) -> T {
        query(&self.table.read(), Instant::now())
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
        let result = change(&mut table, Instant::now());
        metrics::table_size(table.size());
        result
    }
}
