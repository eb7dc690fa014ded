//! Serves the competing consumers of one connection in round-robin order, as JMS applications expect.
//!
//! Only the consumer that has waited longest for a message polls the leader. It keeps its rank when a drain
//! ends its poll, which happens whenever a `receive` times out.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_core::service::BrokerGroupId;
use raftmq_env::sync::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::protocol::LinkId;

/// The broker group, the consumer group and the filter hash that competing consumers share.
type Key = (BrokerGroupId, String, u64);
/// The time since which a link has waited, and that link.
type Rank = (Instant, LinkId);

/// The consumers of a connection that wait for messages.
#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<Key, watch::Sender<BTreeSet<Rank>>>>);

/// The position of a consumer among its competitors, until it is dropped.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    key: &'a Key,
    rank: Rank,
    waiting: watch::Sender<BTreeSet<Rank>>,
}

impl Turns {
    pub(crate) fn join<'a>(&'a self, key: &'a Key, rank: Rank) -> Turn<'a> {
        let mut all = self.0.lock();
        let waiting = all.entry(key.clone()).or_default().clone();
        waiting.send_if_modified(|waiting| waiting.insert(rank) && waiting.first() == Some(&rank));
        Turn { turns: self, key, rank, waiting }
    }
}

impl Turn<'_> {
    pub(crate) fn is_first(&self) -> bool {
        self.waiting.borrow().first() == Some(&self.rank)
    }

    /// Waits until [`Self::is_first`] has the given value.
    pub(crate) async fn wait_until(&self, is_first: bool) {
        let is_reached =
            |waiting: &BTreeSet<Rank>| (waiting.first() == Some(&self.rank)) == is_first;
        self.waiting.subscribe().wait_for(is_reached).await.expect("the turn holds the sender");
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut all = self.turns.0.lock();
        self.waiting.send_if_modified(|waiting| waiting.remove(&self.rank));
        if self.waiting.borrow().is_empty() {
            all.remove(self.key);
        }
    }
}
