//! A name server without ports, which the deterministic simulation serves on its own network.

use raftmq_proto::raftmq::name_server_server::{NameServer, NameServerServer};

use crate::rpc::{Registry, SharedTable};

/// The route table of one simulated name server process.
#[derive(Clone, Default)]
pub struct SimulatedNameServer(SharedTable);

impl SimulatedNameServer {
    /// Returns the gRPC service that brokers call.
    pub fn service(&self) -> NameServerServer<impl NameServer + use<>> {
        NameServerServer::new(Registry::new(self.0.clone(), 0))
    }

    /// Returns the names of the running broker groups in the route of `topic`.
    pub fn route(&self, topic: &str) -> Vec<String> {
        self.0.read(|table, now| {
            let placements = table.placements(topic, now).unwrap_or_default().into_iter();
            let running = placements.filter(|placement| !placement.is_unreachable);
            running.map(|placement| placement.route.broker_group.clone()).collect()
        })
    }
}
