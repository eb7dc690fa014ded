//! The gRPC services of the client port. Each handler either uses the route table or forwards the
//! request to a broker.

mod messaging;
mod registry;
mod relay;

use std::io;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::RwLock;
use tokio::sync::Semaphore;

use crate::answers::Answers;
use crate::metrics;
use crate::route_table::Listed;
use crate::route_table::RouteTable;

pub(crate) use messaging::Messaging;
pub(crate) use registry::Registry;
pub(crate) use relay::Relay;

/// Allows only one listing of all topics at a time, to leave CPU and memory for other requests.
static LISTING: Semaphore = Semaphore::const_new(1);

/// The route table and the response budget, shared by all services.
#[derive(Clone, Default)]
pub(crate) struct SharedTable {
    table: Arc<RwLock<RouteTable>>,
    pub(crate) answers: Answers,
}

impl SharedTable {
    pub(crate) fn read<T>(&self, question: impl FnOnce(&RouteTable, Instant) -> T) -> T {
        question(&self.table.read(), Instant::now())
    }

    /// Builds a response from all groups and their topics on a blocking thread, without holding the
    /// table lock.
    ///
    /// # Errors
    /// Fails if `make` panics or the runtime is shutting down.
    pub(crate) async fn list<T: Send + 'static>(
        &self,
        make: impl FnOnce(Vec<Listed>) -> T + Send + 'static,
    ) -> io::Result<T> {
        // Acquiring fails only if the semaphore is closed, which never happens.
        let turn = LISTING.acquire().await;
        let groups = self.read(RouteTable::list);
        let making = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            make(groups)
        });
        Ok(making.await?)
    }

    /// Runs `change` under the write lock and updates the table size gauges.
    pub(crate) fn write<T>(&self, change: impl FnOnce(&mut RouteTable, Instant) -> T) -> T {
        let mut table = self.table.write();
        let result = change(&mut table, Instant::now());
        metrics::table_size(table.size());
        result
    }
}
