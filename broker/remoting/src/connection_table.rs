//! The open remoting connections of a node.
//!
//! The client registry knows clients by their IDs, which several processes may share. A process sends
//! heartbeats on at most one connection to each node, so connections tell such processes apart. The
//! leader queries this table (`connection_queries`) before it moves or releases a queue lock.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::QueueId;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use raftmq_core::clients::QueuedNotification;

/// The time after which the queue locks of a process that has closed its connections are released.
/// It exceeds `ANONYMOUS_READ_TTL`, so that the last requests of a dead process do not count.
pub(super) const LOCK_RELEASE_DELAY: Duration = Duration::from_millis(5_500);
/// The time for which a request on a connection without a heartbeat counts as a sign of life even if
/// that connection has closed. Consumers repeat a failed pull after 3 s, and by default commit
/// their offsets every 5 s.
const ANONYMOUS_READ_TTL: Duration = Duration::from_millis(5_300);
/// The maximum number of queues for which such a request is remembered.
const ANONYMOUS_READS_MAX: usize = 100_000;
/// The maximum number of consumer groups recorded per connection.
const GROUPS_MAX: usize = 256;
/// The maximum number of connections that are compared per client ID.
const PROCESSES_MAX: usize = 16;

/// The ID of a connection. IDs start at a random value, so that they are unique across nodes and
/// restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(super) struct ConnectionId(pub(super) u64);

/// A hash that identifies a queue as consumed by one consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct QueueKey(u64);

impl QueueKey {
    /// Returns the key of a queue of `topic` for the consumer group `group`.
    pub(super) fn new(group: &str, topic: &str, queue_id: QueueId) -> Self {
        let seed = xxh3_64_with_seed(group.as_bytes(), queue_id.get().into());
        Self(xxh3_64_with_seed(topic.as_bytes(), seed))
    }
}

/// The means to send a request to the client behind a connection.
#[derive(Clone)]
pub(super) struct Outlet {
    /// The client's `ip:port`.
    pub(super) address: String,
    /// The connection's queue of notifications.
    pub(super) notifications: mpsc::Sender<QueuedNotification>,
}

/// The identity in the latest heartbeat on a connection.
struct Identity {
    client_id: String,
    /// The hashes of the names of the consumer groups.
    groups: BTreeSet<u64>,
}

/// An open connection.
struct Entry {
    outlet: Outlet,
    /// `None` until the connection has sent a heartbeat.
    identity: Option<Identity>,
}

#[derive(Default)]
struct Open {
    by_id: HashMap<ConnectionId, Entry>,
    by_client_id: HashMap<String, BTreeSet<ConnectionId>>,
    /// The keys of `by_client_id` that have several connections.
    shared: BTreeSet<String>,
}

impl Open {
    /// Removes a connection, and returns its outlet if it was open.
    fn remove(&mut self, id: ConnectionId) -> Option<Outlet> {
        let Entry { outlet, identity } = self.by_id.remove(&id)?;
        if let Some(Identity { client_id, .. }) = identity
            && let Some(ids) = self.by_client_id.get_mut(&client_id)
        {
            ids.remove(&id);
            if ids.len() < 2 {
                self.shared.remove(&client_id);
            }
            if ids.is_empty() {
                self.by_client_id.remove(&client_id);
            }
        }
        Some(outlet)
    }
}

/// The remoting connections of this node.
pub(super) struct ConnectionTable {
    next_id: AtomicU64,
    open: Mutex<Open>,
    /// The connection and time of the last pull or offset commit for each queue that arrived
    /// without a heartbeat.
    anonymous_reads: Mutex<LruCache<QueueKey, (ConnectionId, Instant)>>,
}

impl Default for ConnectionTable {
    fn default() -> Self {
        Self {
            next_id: AtomicU64::new(rand::random()),
            open: Mutex::default(),
            anonymous_reads: Mutex::new(LruCache::unbounded()),
        }
    }
}

impl ConnectionTable {
    /// Adds a new connection and returns its ID.
    pub(super) fn open(&self, outlet: Outlet) -> ConnectionId {
        let id = ConnectionId(self.next_id.fetch_add(1, Ordering::Relaxed));
        self.open.lock().by_id.insert(id, Entry { outlet, identity: None });
        id
    }

    /// Removes a connection.
    pub(super) fn close(&self, id: ConnectionId) {
        self.open.lock().remove(id);
    }

    /// Returns `None` if the connection is closed.
    pub(super) fn outlet(&self, id: ConnectionId) -> Option<Outlet> {
        self.open.lock().by_id.get(&id).map(|entry| entry.outlet.clone())
    }

    pub(super) fn is_open(&self, id: ConnectionId) -> bool {
        self.open.lock().by_id.contains_key(&id)
    }

    /// Records the client ID and the consumer groups that a heartbeat reported on a connection.
    pub(super) fn identify<'a>(
        &self,
        id: ConnectionId,
        client_id: &str,
        groups: impl Iterator<Item = &'a String>,
    ) {
        let groups = groups.take(GROUPS_MAX).map(|group| xxh3_64(group.as_bytes())).collect();
        let client_id = client_id.to_owned();
        let mut open = self.open.lock();
        let Some(outlet) = open.remove(id) else { return };
        let ids = open.by_client_id.entry(client_id.clone()).or_default();
        ids.insert(id);
        if ids.len() > 1 {
            open.shared.insert(client_id.clone());
        }
        open.by_id.insert(id, Entry { outlet, identity: Some(Identity { client_id, groups }) });
    }

    /// Returns up to `count_max` client IDs that have several connections.
    pub(super) fn shared_client_ids(&self, count_max: usize) -> Vec<String> {
        self.open.lock().shared.iter().take(count_max).cloned().collect()
    }

    /// Returns the address of each connection with this client ID whose heartbeat lists
    /// `group`.
    pub(super) fn process_addresses(&self, client_id: &str, group: &str) -> Vec<String> {
        let open = self.open.lock();
        let group = xxh3_64(group.as_bytes());
        let ids = open.by_client_id.get(client_id).into_iter().flatten().take(PROCESSES_MAX);
        let address_of_member = |id: &ConnectionId| {
            let Entry { outlet, identity } = open.by_id.get(id)?;
            identity.as_ref()?.groups.contains(&group).then(|| outlet.address.clone())
        };
        ids.filter_map(address_of_member).collect()
    }

    /// Records a pull or offset commit on a connection that has not sent a heartbeat. These
    /// requests contain no client ID, and a client that has reconnected may send its next heartbeat
    /// only 30 s later.
    pub(super) fn record_anonymous_read(&self, id: ConnectionId, queue: QueueKey) {
        let mut reads = self.anonymous_reads.lock();
        reads.put(queue, (id, Instant::now()));
        if reads.len() > ANONYMOUS_READS_MAX {
            reads.pop_lru();
        }
    }

    /// Returns whether an unidentified client has consumed from one of the queues, either recently
    /// or on a connection that is still open. Its next request may be a long poll away.
    pub(super) fn has_anonymous_reader(&self, queues: &[QueueKey]) -> bool {
        let reads: Vec<(ConnectionId, Instant)> = {
            let reads = self.anonymous_reads.lock();
            queues.iter().filter_map(|queue| reads.peek(queue).copied()).collect()
        };
        let open = self.open.lock();
        reads.iter().any(|(id, read_at)| {
            read_at.elapsed() < ANONYMOUS_READ_TTL
                || open.by_id.get(id).is_some_and(|entry| entry.identity.is_none())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_is_shared_only_by_open_connections() {
        let table = ConnectionTable::default();
        let connect = |address: &str, group: &str| {
            let notifications = mpsc::channel(1).0;
            let id = table.open(Outlet { address: address.to_owned(), notifications });
            table.identify(id, "c", [group.to_owned()].iter());
            id
        };
        let first = connect("a:1", "g");
        assert!(table.shared_client_ids(9).is_empty());
        let second = connect("b:1", "g");
        let other_group = connect("c:1", "h");
        let shared = table.shared_client_ids(9);
        assert_eq!(table.process_addresses(&shared[0], "g"), ["a:1", "b:1"]);
        table.close(second);
        table.close(other_group);
        // A heartbeat may still be in progress when its connection closes.
        table.identify(second, "c", ["g".to_owned()].iter());
        assert!(table.shared_client_ids(9).is_empty());
        assert!(table.is_open(first) && !table.is_open(second));
    }
}
