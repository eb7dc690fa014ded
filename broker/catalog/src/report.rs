//! The description of itself that a broker group sends with each request.

use raftmq_core::config::{FlushMode, Plaintext};
use raftmq_core::node::Node;
use raftmq_core::node::cluster_view::CloneStatus;
use raftmq_core::remote::Protobuf;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::TlsLevel;
use serde::{Deserialize, Serialize};

use crate::error::{CatalogError, Result};

/// The part of a [`Report`] by which a catalog recognizes a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    name: String,
    broker_group_id: u64,
    peer_addresses: Vec<String>,
}

impl Identity {
    pub(crate) fn of(node: &Node) -> Self {
        Self {
            name: node.config.broker_group.clone(),
            broker_group_id: node.raft.broker_group_id(),
            peer_addresses: node.peer_addresses(),
        }
    }

    pub(crate) fn member_in<'a>(
        &self,
        catalog: &'a wire::CatalogHeader,
    ) -> Option<&'a wire::CatalogMember> {
        catalog.find_member(&self.name, self.broker_group_id, &self.peer_addresses)
    }
}

/// The identity, the catalog version and the security settings of a broker group's leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    pub(crate) name: String,
    pub(crate) broker_group_id: u64,
    pub(crate) peer_addresses: Vec<String>,
    leader_peer_address: String,
    version: Protobuf<wire::CatalogVersion>,
    /// The member for which the entries of the copy were applied.
    pub(crate) local_member_id: u64,
    /// Whether the copy lacks some entries of its version.
    pub(crate) is_partial: bool,
    /// Whether the copy has no data, so that it may be replaced without an operator.
    pub(crate) is_empty: bool,
    /// Whether the copy lists the broker group itself.
    pub(crate) is_in_catalog: bool,
    /// Whether the leader may be a clone, which must not speak for its original; see `clone`.
    pub(crate) may_be_clone: bool,
    /// Whether authentication is in effect.
    pub(crate) requires_auth: bool,
    /// Whether the configuration requires authentication, whatever the catalog says.
    pub(crate) is_auth_configured: bool,
    tls: i32,
    /// The retention that is in effect.
    pub(crate) retention: Protobuf<wire::RetentionLimits>,
    /// Whether messages are acknowledged only once they are on disk.
    has_sync_flush: bool,
    /// Whether `tiered_storage_url` is set.
    pub(crate) has_tiered_storage: bool,
    /// See [`Node::is_tiered`].
    pub(crate) is_tiered: bool,
}

impl Report {
    pub(crate) fn of(node: &Node) -> Self {
        let config = &node.config;
        let tls = match config.plaintext {
            _ if !config.authenticates_peers() => TlsLevel::None,
            Some(Plaintext::None) => TlsLevel::ServersAndClients,
            _ => TlsLevel::Servers,
        };
        let state = node.state.read();
        let version = Protobuf(state.catalog.header.version());
        let local_member_id = state.catalog.local_member_id;
        let is_partial = state.catalog.is_partial;
        drop(state);
        let is_empty = node.is_catalog_empty();

        let leader =
            node.raft.members().into_iter().find(|member| member.node_id == config.node_id);
        Self {
            name: config.broker_group.clone(),
            broker_group_id: node.raft.broker_group_id(),
            peer_addresses: node.peer_addresses(),
            leader_peer_address: leader.map(|leader| leader.peer_address).unwrap_or_default(),
            version,
            local_member_id,
            is_partial,
            is_empty,
            is_in_catalog: node.is_in_catalog(),
            may_be_clone: node.clone_status() != CloneStatus::Original,
            requires_auth: node.settings().require_auth(),
            is_auth_configured: config.require_auth,
            tls: tls.into(),
            retention: Protobuf(node.settings().retention_limits()),
            has_sync_flush: matches!(config.flush, FlushMode::Sync),
            has_tiered_storage: config.tiered_storage_url.is_some(),
            is_tiered: node.is_tiered(),
        }
    }

    pub(crate) fn version(&self) -> wire::CatalogVersion {
        self.version.0
    }

    pub(crate) fn tls(&self) -> TlsLevel {
        self.tls.try_into().unwrap_or_default()
    }

    /// Returns the member of `catalog` that this broker group is, if any.
    pub(crate) fn member_in<'a>(
        &self,
        catalog: &'a wire::CatalogHeader,
    ) -> Option<&'a wire::CatalogMember> {
        catalog.find_member(&self.name, self.broker_group_id, &self.peer_addresses)
    }

    pub(crate) fn to_member(&self, member_id: u64) -> wire::CatalogMember {
        wire::CatalogMember {
            member_id,
            name: self.name.clone(),
            broker_group_id: self.broker_group_id,
            peer_addresses: self.peer_addresses.clone(),
            admitted_version: Some(self.version()),
            tls_level: self.tls,
            is_draining: false,
            is_tiered: self.is_tiered,
        }
    }

    /// Returns this broker group as a name server would list it, if it is not the owner.
    pub(crate) fn to_broker_group(&self) -> wire::BrokerGroup {
        wire::BrokerGroup {
            name: self.name.clone(),
            broker_group_id: self.broker_group_id,
            leader_peer_address: self.leader_peer_address.clone(),
            catalog: Some(self.version()),
            ..Default::default()
        }
    }

    /// Returns the error with which the cluster rejects this broker group.
    pub(crate) fn rejection(&self, reason: &str) -> CatalogError {
        CatalogError::NotMember(format!(
            "the cluster rejects broker group {} at {}: {reason}",
            self.name,
            self.peer_addresses.join(",")
        ))
    }

    /// Checks that this broker group may exchange users with `other`. Without certificates, anyone
    /// who reaches a name server could pose as a broker group.
    pub(crate) fn check_certificates(&self, other: &Self) -> Result<()> {
        if other.requires_auth && self.tls().min(other.tls()) == TlsLevel::None {
            return Err(self.rejection("with require_auth, all broker groups need tls_ca, and must not set allow_plaintext=all"));
        }
        Ok(())
    }

    /// Returns whether this broker group follows `catalog` only if that requires authentication.
    /// Only a descendant of its copy can have withdrawn `require_auth`. Any other may have missed it.
    pub(crate) fn insists_on_auth(&self, catalog: &wire::CatalogHeader) -> bool {
        self.is_auth_configured || self.requires_auth && !catalog.descends_from(self.version())
    }

    /// Checks that this broker group may join the cluster that `node` owns.
    pub(crate) fn check_security(&self, node: &Node) -> Result<()> {
        let owner = Self::of(node);
        let is_mismatch = if owner.requires_auth {
            !self.requires_auth
        } else {
            self.insists_on_auth(&node.catalog())
        };
        if is_mismatch {
            return Err(self.rejection(&format!(
                "its setting require_auth is {}, but the cluster's is {}; correct the setting and \
                 restart it, or change the cluster's with `raftmq config set require_auth`",
                self.requires_auth, owner.requires_auth
            )));
        }
        self.check_plaintext(owner.tls(), &owner.name)?;
        self.check_certificates(&owner)
    }

    /// Checks that this broker group would keep the messages that the owner `node` keeps.
    pub(crate) fn check_durability(&self, node: &Node) -> Result<()> {
        self.durability_problem(node).map_or(Ok(()), |reason| Err(self.rejection(reason)))
    }

    /// Returns why this broker group would lose messages that the owner `node` keeps, and the remedy.
    pub(crate) fn durability_problem(&self, node: &Node) -> Option<&'static str> {
        if node.settings().retention_bytes() > 0 && node.is_tiered() && !self.has_tiered_storage {
            return Some(
                "it lacks the owner's tiered storage, so retention_size cannot offload its messages; \
                 set its tiered_storage_url, or run `raftmq config set retention_size 0`",
            );
        }
        (matches!(node.config.flush, FlushMode::Sync) && !self.has_sync_flush).then_some(
            "its setting flush is async, but the owner's is sync; correct the setting and \
             restart it",
        )
    }

    /// Checks that this broker group uses TLS as `required`. `model` names a broker group that does.
    pub(crate) fn check_plaintext(&self, required: TlsLevel, model: &str) -> Result<()> {
        if self.tls() < required {
            return Err(self.rejection(&format!(
                "it accepts plaintext connections that the cluster does not; give it the settings \
                 tls_ca and allow_plaintext of broker group {model}"
            )));
        }
        Ok(())
    }
}
