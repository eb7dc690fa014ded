//! The configuration of one Raft node.

use crate::commit_log::{FatalHandler, Identity};
use crate::types::{Node, NodeId};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

/// The configuration of one node of a broker group.
#[derive(Clone)]
pub struct RaftConfig {
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the broker group.
    pub group: String,
    /// The id of this node.
    pub node_id: NodeId,
    /// The availability zone of this node, which its status reports.
    pub zone: Option<String>,
    /// The site of this node. It votes only while that site is active.
    pub site: String,
    /// The feature level from which the group accepts a standby node, which an older version would promote.
    pub standby_feature_level: u32,
    /// The data directory.
    pub directory: PathBuf,
    /// The node ids and peer addresses (`host:port`) of the initial members, including this node.
    pub members: Vec<(NodeId, String)>,
    /// The `host:port` on which this node listens for peers.
    pub peer_listen: String,
    /// The `host:port` to which clients and forwarding nodes connect.
    pub client_address: String,
    /// The first port for remoting clients, or 0 if remoting is disabled.
    pub remoting_port: u32,
    /// The addresses of this node's named listeners.
    pub listeners: Vec<raftmq_proto::raftmq::ListenerAddresses>,
    /// The size at which this node, as leader, ends a log segment so that a new one starts.
    pub segment_bytes: u64,
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum and maximum election timeout (Raft thesis §3.4), counted from the expiry of the
    /// leader lease. The maximum is also the lease duration.
    pub election: (Duration, Duration),
    /// The combined rate limit for transfers of snapshots, segments, backups and tiered data, or 0
    /// for no limit. Changes take effect immediately.
    pub recovery_bytes_per_second: Arc<AtomicU64>,
    /// The period of the background scan that reads all completed log segments to find corruption.
    pub scrub_interval: Duration,
    /// The directory or bucket URL for tiered storage.
    pub tiered_storage_url: Option<String>,
    /// The capacity of the memory cache for entries read from tiered storage.
    pub tier_cache_bytes: u64,
    /// The settings that should be equal on all nodes, reported so that operators can compare them.
    pub settings: HashMap<String, String>,
    /// The highest feature level (format version) that this node supports. The group uses its
    /// members' minimum.
    pub feature_level: u32,
    /// The handler that is called when the disk fails.
    pub on_fatal: FatalHandler,
}

impl RaftConfig {
    /// Returns the entry that the Raft membership should contain for this node.
    pub(crate) fn local_node(&self, identity: Identity) -> Node {
        Node {
            peer_address: self.local_peer_address(),
            client_address: self.client_address.clone(),
            remoting_port: self.remoting_port,
            listeners: self.listeners.clone(),
            volume_id: identity.volume(),
            epoch: identity.epoch,
            feature_level: self.feature_level,
            version: crate::VERSION.to_owned(),
            site: self.site.clone(),
            ..Node::default()
        }
    }

    pub(crate) fn local_peer_address(&self) -> String {
        let own = self.members.iter().find(|(id, _)| *id == self.node_id);
        own.map_or_else(String::new, |(_, address)| address.clone())
    }
}
