//! Tracks which consumer and producer groups each source has reported for a remoting client ID. A
//! source is a connection to this node, or another node that forwards the client's heartbeats.
//!
//! Processes on one machine share a client ID if they have the same instance name, which is the
//! default for broadcasting consumers. Each lists only its own groups in its heartbeats, so a
//! heartbeat must not remove groups that only other sources have reported.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_env::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::profile::Profile;

/// The time for which a remoting client's heartbeat stays valid, whether it arrived directly or
/// through another node. Clients send a heartbeat every 30 s.
pub(super) const HEARTBEAT_TTL: Duration = Duration::from_secs(75);

/// The maximum number of sources tracked per client ID.
const SOURCES_MAX: usize = 32;

/// The origin of a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HeartbeatSource {
    /// A connection to this node, identified by the client's `ip:port`.
    Connection(String),
    /// Another node, which reports for all of the client's connections to that node.
    Node(u64),
}

/// The latest heartbeat of each source, oldest first, with its arrival time and the hashes of its
/// group names.
#[derive(Clone, Debug, Default)]
pub(super) struct HeartbeatSources(Vec<(HeartbeatSource, Instant, BTreeSet<u64>)>);

impl HeartbeatSources {
    /// Records the heartbeat `profile` from `source`, and adds to it those groups of the client's
    /// current profile (`registered`) that only other sources have reported. A group that `source`
    /// listed last time but omits now is dropped, even if other sources still list it.
    pub(super) fn merge(
        &mut self,
        source: HeartbeatSource,
        profile: &mut Profile,
        registered: Option<&Profile>,
    ) {
        let consumers = profile.groups.keys().map(|name| consumer_group_hash(name));
        let producers = profile.producer_groups.iter().map(|name| producer_group_hash(name));
        let group_hashes = consumers.chain(producers).collect();
        let previous = self.remove(&source);
        self.0.retain(|(_, received_at, _)| received_at.elapsed() < HEARTBEAT_TTL);
        let is_from_other_source = |hash| {
            !previous.contains(&hash) && self.0.iter().any(|(_, _, hashes)| hashes.contains(&hash))
        };
        if let Some(Profile { groups, producer_groups, .. }) = registered {
            for (name, member) in groups {
                if !profile.groups.contains_key(name)
                    && is_from_other_source(consumer_group_hash(name))
                {
                    profile.groups.insert(name.clone(), member.clone());
                }
            }
            let others = producer_groups
                .iter()
                .filter(|name| is_from_other_source(producer_group_hash(name)));
            profile.producer_groups.extend(others.cloned());
        }
        if self.0.len() >= SOURCES_MAX {
            self.0.remove(0);
        }
        self.0.push((source, Instant::now(), group_hashes));
    }

    /// Advances the arrival times after this process stalled for `pause`, but not beyond `now`.
    pub(super) fn compensate_stall(&mut self, pause: Duration, now: Instant) {
        for (_, received_at, _) in &mut self.0 {
            *received_at = now.min(*received_at + pause);
        }
    }

    /// Removes all sources that are other nodes. Nodes report changes only to the leader, so these
    /// entries go stale on a follower.
    pub(super) fn remove_nodes(&mut self) {
        self.0.retain(|(source, ..)| matches!(source, HeartbeatSource::Connection(_)));
    }

    /// Removes a source and returns the hashes of its groups. The next heartbeat drops the groups
    /// that no other source has reported.
    pub(super) fn remove(&mut self, source: &HeartbeatSource) -> BTreeSet<u64> {
        let found = self.0.iter().position(|(existing, ..)| existing == source);
        found.map(|position| self.0.remove(position).2).unwrap_or_default()
    }
}

fn consumer_group_hash(name: &str) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), 0)
}

fn producer_group_hash(name: &str) -> u64 {
    xxh3_64_with_seed(name.as_bytes(), 1)
}

#[cfg(test)]
mod tests {
    use super::super::{ClientRegistry, TestClient, test_profile};
    use super::*;

    #[test]
    fn processes_sharing_a_client_id_keep_their_groups() {
        let clients = ClientRegistry::new(Default::default());
        let heartbeat = |address: &str, via_node, groups: &[&str]| {
            let address = address.to_owned();
            let profile = Profile { address, ..test_profile(TestClient::Remoting, groups) };
            clients.heartbeat("id", profile, via_node).unwrap();
            clients.profile("id").unwrap().groups.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(heartbeat("host:1", None, &["a"]), ["a"]);
        assert_eq!(heartbeat("host:2", None, &["b"]), ["a", "b"]);
        assert_eq!(heartbeat("host:3", Some(2), &["b", "c"]), ["a", "b", "c"]);
        assert_eq!(heartbeat("host:1", None, &["a"]), ["a", "b", "c"]);
        assert_eq!(heartbeat("host:2", None, &[]), ["a", "c"], "leaving b overrides node 2");
        clients.connection_closed("id", "host:1");
        assert_eq!(heartbeat("host:2", None, &["d"]), ["c", "d"]);
        clients.clear_peer_sources("id");
        assert_eq!(heartbeat("host:2", None, &["d"]), ["d"]);
    }
}
