//! Restarts the pulls that a client has lost with its previous connection through a load balancer.
//!
//! A proxy closes the client's connection normally when a node dies. Java clients before 5.1.3 then
//! wait 30 s for the responses to their pending pulls. They commit their offsets every 5 s, so a commit for
//! a queue that was never pulled on its connection reveals such a pull. The broker then omits the client
//! from the member list for a moment, so that the client releases its queues and takes them again.
//!
//! An orderly consumer cannot release a queue while its listener runs. If it got that queue back meanwhile, it
//! would not read it for two minutes, so the omission lasts until a rebalance no longer waits for a listener.

use std::collections::btree_map::Entry;
use std::time::Duration;

use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::readers::ReaderKey;
use crate::request::ClientRequest;
use crate::session::PullRestart;

/// The protocol version of Java 5.1.3 (`MQVersion`), which fails the pending requests of a closed connection.
const FAILS_PENDING_VERSION: i32 = 439;
/// The time for which the member list omits the client.
const OMISSION: Duration = Duration::from_millis(500);
/// The interval between the rebalances in that time. Each one queries a random broker group of the topic.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which each rebalance waits for a running listener (`RebalancePushImpl`).
const LISTENER_WAIT: Duration = Duration::from_secs(1);
/// The time after which the client releases a stalled queue by itself (`ProcessQueue.isPullExpired`).
const RESTART_TIME_MAX: Duration = Duration::from_secs(120);
/// The maximum number of consumer groups whose pulls one connection restarts.
const GROUPS_MAX: usize = 256;

/// Restarts the client's pulls if its `commit` for the queue `key` shows that it has lost one.
pub(super) fn restart_if_lost(commit: &ClientRequest<'_>, key: ReaderKey<'_>) {
    let is_lost = commit.service().config().load_balancer.is_some()
        && commit.version < FAILS_PENDING_VERSION
        && commit.is_one_way()
        && !commit.session.readers.has_pulled(key);
    if !is_lost {
        return;
    }
    let mut restarts = commit.session.pull_restarts.lock();
    if restarts.len() < GROUPS_MAX
        && let Entry::Vacant(slot) = restarts.entry(xxh3_64(key.group.as_bytes()))
    {
        let now = Instant::now();
        slot.insert(Some(PullRestart { begun_at: now, omitted_at: now, listed_at: now }));
        schedule_rebalances(commit, key.group);
    }
}

/// Records a `request` for the member list of `group`, and returns whether the list must omit the client.
pub(super) fn omits_client(request: &ClientRequest<'_>, group: &str) -> bool {
    let mut restarts = request.session.pull_restarts.lock();
    let Some(slot) = restarts.get_mut(&xxh3_64(group.as_bytes())) else { return false };
    let Some(restart) = slot else { return false };
    let now = Instant::now();
    let has_waited = now - std::mem::replace(&mut restart.listed_at, now) >= LISTENER_WAIT;
    if has_waited && now - restart.begun_at < RESTART_TIME_MAX {
        restart.omitted_at = now;
        schedule_rebalances(request, group);
    }
    slot.take_if(|restart| now - restart.omitted_at >= OMISSION);
    slot.is_some()
}

/// Makes the client rebalance throughout an omission that starts now, and once after it.
fn schedule_rebalances(request: &ClientRequest<'_>, group: &str) {
    let now = Instant::now();
    let numbers = 0..=OMISSION.div_duration_f32(REBALANCE_INTERVAL) as u32 + 1;
    let times = numbers.map(|number| now + number * REBALANCE_INTERVAL);
    request.session.rebalance_at(request.caller, group, times.collect());
}
