//! Decides what a user sees in lists, searches and statistics.
//!
//! A [`Visibility`] accompanies a read to the node that has the data. That node filters before it
//! searches, counts or pages, so totals and cursors do not depend on hidden resources.

use std::net::IpAddr;

use raftmq_proto::{names, raftmq as wire};
use raftmq_state::acl::{Action, Resource, is_authorized};
use serde::{Deserialize, Serialize};

use super::Protobuf;
use crate::node::Node;
use crate::request::{AuthContext, Operation};

/// The topics, consumer groups and clients that a response may reveal to one caller. Whatever no
/// policy allows is hidden.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Visibility {
    /// The user's name, revision and permissions, without its keys.
    user: Protobuf<wire::UserRecord>,
    from: IpAddr,
    sees_all_names: bool,
    sees_cluster: bool,
}

impl Visibility {
    /// Returns the visibility of a node itself, and of any caller without access control.
    pub fn unrestricted() -> Self {
        let user = wire::UserRecord { is_super: true, ..Default::default() };
        Self::new(&user, "", AuthContext::default().from)
    }

    fn new(user: &wire::UserRecord, cluster: &str, from: IpAddr) -> Self {
        let allows = |action| is_authorized(user, &[action], Resource::Cluster(cluster), from);
        let sees_cluster = allows(Action::Get);
        let sees_all_names = sees_cluster || allows(Action::List);
        let user = wire::UserRecord {
            name: user.name.clone(),
            revision: user.revision,
            is_super: user.is_super,
            policies: user.policies.clone(),
            has_ranked_policies: user.has_ranked_policies,
            team_prefixes: user.team_prefixes.clone(),
            ..Default::default()
        };
        Self { user: Protobuf(user), from, sees_all_names, sees_cluster }
    }

    /// Returns whether `node` has the same revision of the caller's user, or needs no authentication.
    /// Unlike [`Node::has_stale_revision`], this check also rejects a caller without a user.
    pub fn is_current(&self, node: &Node) -> bool {
        let Protobuf(user) = &self.user;
        node.revision_of_user(&user.name) == Some(user.revision) || !node.settings().require_auth()
    }

    /// Returns the caller's user, without its keys. A caller that needs none is a super user without a name.
    pub fn user(&self) -> &wire::UserRecord {
        &self.user.0
    }

    /// Returns the identity with which a handler makes a client request for the caller.
    pub fn access(&self, operation: &'static Operation) -> AuthContext {
        let Protobuf(user) = &self.user;
        AuthContext {
            user: Some(user.name.as_str()).filter(|name| !name.is_empty()).map(Into::into),
            revision: user.revision,
            from: self.from,
            request: operation.request(),
            ..AuthContext::default()
        }
    }

    /// Returns whether the caller sees a team, which its administrators and its users do.
    pub fn sees_team(&self, team: &wire::Team) -> bool {
        let Protobuf(user) = &self.user;
        self.sees_all_names
            || user.name.starts_with(&team.prefix)
            || user.team_prefixes.contains(&team.prefix)
    }

    /// Returns whether the caller may see a user, and manage it within its own permissions.
    pub fn sees_user(&self, name: &str) -> bool {
        let Protobuf(user) = &self.user;
        user.is_super || user.team_prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Returns whether the caller sees nodes, cluster-wide metrics and the clients of all users.
    pub fn sees_cluster(&self) -> bool {
        self.sees_cluster
    }

    /// Returns whether the caller sees all topics and consumer groups.
    pub fn sees_all_names(&self) -> bool {
        self.sees_all_names
    }

    /// Returns whether the caller sees a topic. A retry or dead-letter topic belongs to its consumer group.
    pub fn sees_topic(&self, name: &str) -> bool {
        self.sees(name, topic_resource(name))
    }

    /// Returns whether the caller sees a consumer group.
    pub fn sees_group(&self, name: &str) -> bool {
        self.sees(name, Resource::Group(name))
    }

    /// Returns whether the caller sees the delayed messages and the transactions of a topic.
    pub fn sees_pending_messages(&self, topic: &str) -> bool {
        is_authorized(&self.user.0, &[Action::Get], topic_resource(topic), self.from)
    }

    /// Returns the user whose clients the caller sees, or `None` if it sees all clients.
    pub(super) fn client_owner(&self) -> Option<String> {
        (!self.sees_cluster).then(|| self.user.0.name.clone())
    }

    fn sees(&self, name: &str, resource: Resource<'_>) -> bool {
        // Any user that knows the name of an ephemeral topic may send to it, so no pattern reveals one.
        self.sees_all_names
            || !names::is_ephemeral(name)
                && is_authorized(&self.user.0, &Action::VARIANTS, resource, self.from)
    }
}

fn topic_resource(name: &str) -> Resource<'_> {
    names::group_of_topic(name).map_or(Resource::Topic(name), Resource::Group)
}

impl Node {
    /// Returns what the caller of an authorized request sees. An unknown or disabled user sees nothing.
    pub fn visibility(&self, access: &AuthContext) -> Visibility {
        if access.user.is_none() && !self.settings().require_auth() {
            return Visibility::unrestricted();
        }
        let user = access.user.as_deref().and_then(|name| self.acl.borrow().user(name).cloned());
        let user = user.filter(|user| !user.disabled).unwrap_or_default();
        Visibility::new(&user, &self.config.cluster, access.from)
    }
}
