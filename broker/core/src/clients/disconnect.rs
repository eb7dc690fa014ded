//! Closes the connections of a client to this node, for operators.

use std::collections::BTreeSet;

use raftmq_proto::ClientKey;
use raftmq_transport::ConnectionHandle;
use serde::{Deserialize, Serialize};

use super::ClientRegistry;

/// Selects the client to disconnect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Disconnect {
    /// The ID that the client reports.
    pub client_id: String,
    /// The user to which the client must belong, or `None` for any user.
    pub user: Option<String>,
    /// Whether to close the connections. Otherwise they are only counted.
    pub execute: bool,
}

impl Disconnect {
    fn selects(&self, key: &str) -> bool {
        ClientKey::id_of(key) == self.client_id
            && self.user.as_deref().is_none_or(|user| ClientKey::user_of(key) == Some(user))
    }
}

/// The connections of one client to one node that were closed, or that a preview would close.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClosedConnections {
    /// The user of the client, or `None` without access control.
    pub user: Option<String>,
    /// The number of connections, at least one.
    pub count: u32,
}

impl ClientRegistry {
    /// Closes the connections of the selected clients. Their front ends then detach them, as after
    /// any broken connection.
    pub(crate) fn disconnect(&self, request: &Disconnect) -> Vec<ClosedConnections> {
        let mut keys = BTreeSet::from_iter(self.traffic.keys(|key| request.selects(key)));
        {
            let index = self.index.lock();
            let registered = index.by_id.iter().map(|(key, _)| key);
            keys.extend(registered.filter(|key| request.selects(key)).cloned());
        }
        let mut closed = Vec::new();
        for key in keys {
            let connections = self.open_connections(&key);
            if connections.is_empty() {
                continue;
            }
            if request.execute {
                for connection in &connections {
                    connection.close();
                }
                // The next listing shows only the traffic after the client has reconnected.
                self.traffic.remove(&key);
            }
            let user = ClientKey::user_of(&key).map(str::to_owned);
            closed.push(ClosedConnections { user, count: connections.len() as u32 });
        }
        closed
    }

    /// Returns each open connection on which a client has registered or transferred messages.
    fn open_connections(&self, key: &str) -> Vec<ConnectionHandle> {
        let observed = self.traffic.client(key);
        let mut all: Vec<_> =
            observed.iter().flat_map(|client| client.open_connections()).cloned().collect();
        let index = self.index.lock();
        let streams = index.by_id.peek(key).into_iter().flat_map(|client| &client.streams);
        for connection in streams.filter_map(|stream| stream.connection.as_ref()) {
            if connection.is_open() && !all.contains(connection) {
                all.push(connection.clone());
            }
        }
        all
    }
}
