//! Restarts the pulls that a client has lost with its previous connection through a load balancer.
//!
//! A proxy closes the client's connection normally when a node dies. Java clients before 5.1.3 then
//! wait 30 s for the responses to their pending pulls. They commit their offsets every 5 s, so a commit for
//! a queue that was never pulled on its connection reveals such a pull. The broker then omits the client
//! from the member list for a moment, so that the client releases its queues and takes them again.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::readers::ReaderKey;
use crate::request::ClientRequest;

/// The protocol version of Java 5.1.3 (`MQVersion`), which fails the pending requests of a closed connection.
const FAILS_PENDING_VERSION: i32 = 439;
/// The time for which the member list omits the client.
const OMISSION: Duration = Duration::from_millis(500);
/// The interval between the rebalances in that time. Each one asks a random broker group of the topic.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of consumer groups whose pulls one connection restarts.
const GROUPS_MAX: usize = 256;

/// The end of the omission for each consumer group whose pulls a connection has restarted, by the hash of its
/// name. A connection does so once for each group.
#[derive(Default)]
pub(super) struct Restarts(Mutex<BTreeMap<u64, Instant>>);

impl Restarts {
    /// Returns whether the member list of `group` must omit this connection's client.
    pub(super) fn omits_client(&self, group: &str) -> bool {
        self.0.lock().get(&xxh3_64(group.as_bytes())).is_some_and(|end| Instant::now() < *end)
    }

    fn begin(&self, group: &str) -> bool {
        let mut ends = self.0.lock();
        let key = xxh3_64(group.as_bytes());
        let is_new = ends.len() < GROUPS_MAX && !ends.contains_key(&key);
        if is_new {
            ends.insert(key, Instant::now() + OMISSION);
        }
        is_new
    }
}

/// Restarts the client's pulls if its `commit` for the queue `key` shows that it has lost one.
pub(super) fn restart_if_lost(commit: &ClientRequest<'_>, key: ReaderKey<'_>) {
    let session = commit.session;
    let is_lost = commit.service().config().load_balancer.is_some()
        && commit.version < FAILS_PENDING_VERSION
        && commit.is_one_way()
        && !session.readers.has_pulled(key);
    if is_lost && session.pull_restarts.begin(key.group) {
        // The last rebalance follows the omission.
        let count = OMISSION.div_duration_f32(REBALANCE_INTERVAL) as u32 + 1;
        for number in 0..=count {
            session.rebalance_after(commit.caller, key.group, number * REBALANCE_INTERVAL, || ());
        }
    }
}
