//! The description of itself that a broker group sends with each request.

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

/// The identity of a broker group, the state of its copy, and the security settings of its leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) broker_group_id: u64,
    /// The leader's address. The owner needs it for an admission, because name servers list only members.
    pub(crate) peer_address: String,
    /// A [`wire::CatalogState`].
    pub(crate) state: i32,
    pub(crate) version: Protobuf<wire::CatalogVersion>,
    /// Whether the copy lacks some entries of its version.
    pub(crate) is_partial: bool,
    /// Whether a drain has emptied the broker group.
    pub(crate) is_vacated: bool,
    /// Whether the configuration requires authentication, whatever the catalog says.
    pub(crate) is_auth_configured: bool,
    /// Whether the peer port requires a certificate, without which `require_auth` can be bypassed.
    pub(crate) authenticates_peers: bool,
    /// The feature level of the broker group. Version 0.4.0 reports none.
    #[serde(default)]
    pub(crate) feature_level: u32,
}

impl Report {
    pub(crate) fn of(node: &Node) -> Self {
        let config = &node.config;
        let broker_group_id = node.raft.broker_group_id();
        let local = node.raft.members().into_iter().find(|member| member.node_id == config.node_id);
        let catalog = &node.state.read().catalog;
        Self {
            name: config.broker_group.clone(),
            broker_group_id,
            peer_address: local.map(|local| local.peer_address).unwrap_or_default(),
            state: catalog.published().state(broker_group_id).into(),
            version: Protobuf(catalog.header.version()),
            is_partial: catalog.is_partial,
            is_vacated: catalog.is_vacated(),
            is_auth_configured: config.require_auth,
            authenticates_peers: config.authenticates_peers(),
            feature_level: node.raft.feature_level(),
        }
    }

    pub(crate) fn state(&self) -> wire::CatalogState {
        self.state.try_into().unwrap_or_default()
    }

    pub(crate) fn version(&self) -> wire::CatalogVersion {
        self.version.0
    }

    /// Returns the member of `catalog` that this broker group is, if any (rule 1).
    pub(crate) fn member_in<'a>(
        &self,
        catalog: &'a wire::CatalogHeader,
    ) -> Option<&'a wire::CatalogMember> {
        catalog.find_member(self.broker_group_id)
    }

    /// Returns whether this broker group is a member whose copy is a version of `catalog`.
    pub(crate) fn follows(&self, catalog: &wire::CatalogHeader) -> bool {
        self.state() == wire::CatalogState::Member
            && self.member_in(catalog).is_some()
            && catalog.descends_from(self.version())
    }
}
