//! The access checks that a protocol runs itself: before it decodes a request, or for a request
//! that it serves without [`Service::call`]. The rules are in `access`.

use raftmq_proto::signature::SignedRequest;
use raftmq_state::acl::may_act_on_any;
use raftmq_transport::ConnectionInfo;

use super::Service;
use crate::remote::visibility::Visibility;
use crate::request::{
    AuthContext, BrokerRequest, Permission, RequestError, RequestName, Resources,
};

impl Service {
    /// Identifies the user of a request. `signed` is called only if a signature is needed.
    ///
    /// # Errors
    /// Fails if access control is enabled and the signature is missing or invalid.
    pub fn authenticate<'a>(
        &self,
        request: RequestName,
        connection: Option<&ConnectionInfo>,
        signed: impl FnOnce() -> Option<SignedRequest<'a>>,
    ) -> impl Future<Output = Result<AuthContext, RequestError>> {
        self.node.authenticate(request, connection, signed)
    }

    /// Like [`Self::authenticate`], for a request whose address and person a proxy has put in `access`.
    ///
    /// # Errors
    /// Fails if access control is enabled and the signature is missing or invalid.
    pub fn authenticate_as<'a>(
        &self,
        access: AuthContext,
        connection: Option<&ConnectionInfo>,
        signed: impl FnOnce() -> Option<SignedRequest<'a>>,
    ) -> impl Future<Output = Result<AuthContext, RequestError>> {
        self.node.authenticate_as(access, connection, signed)
    }

    /// Makes sure that this node's copy of the users is current, before it serves a request
    /// without the leader.
    ///
    /// # Errors
    /// Fails if the user can no longer be confirmed.
    pub async fn confirm_users(&self, access: &mut AuthContext) -> Result<(), RequestError> {
        self.node.confirm_users(access).await
    }

    /// Checks that a request may use `resources`, and audits a denial.
    ///
    /// # Errors
    /// Fails if the user lacks a permission.
    pub fn authorize(
        &self,
        access: &AuthContext,
        resources: Resources<'_>,
    ) -> Result<(), RequestError> {
        self.node.authorize(access, resources)
    }

    /// Checks the permissions that `request` lists, so that a front end can keep it out of a batch.
    ///
    /// # Errors
    /// Fails if the user lacks a permission.
    pub fn authorize_request(
        &self,
        access: &AuthContext,
        request: &impl BrokerRequest,
    ) -> Result<(), RequestError> {
        self.node.authorize_request(access, request)
    }

    /// Returns whether a request may use `resources`.
    pub fn is_authorized(&self, access: &AuthContext, resources: Resources<'_>) -> bool {
        self.has_permission(access, (access.request.operation, resources))
    }

    /// Returns whether the user has a permission.
    pub fn has_permission(&self, access: &AuthContext, permission: Permission<'_>) -> bool {
        self.node.has_permission(access, permission)
    }

    /// Like [`Self::has_permission`]. For a topic or consumer group that `resources` omits, the user needs the
    /// permission on any one.
    pub fn may_have_permission(&self, access: &AuthContext, permission: Permission<'_>) -> bool {
        let (operation, Resources { topic, group }) = permission;
        let user =
            access.user.as_deref().and_then(|name| self.node.acl.borrow().user(name).cloned());
        let may_act = |name: Option<&str>, prefix, actions: &[_]| {
            name.is_some()
                || actions.is_empty()
                || user.as_ref().is_none_or(|user| may_act_on_any(user, prefix, actions))
        };
        // Some operations need an action on a consumer group only if their topic belongs to one.
        let is_about_topic =
            operation.topic == operation.group && (topic.is_some() || group.is_some());
        self.has_permission(access, permission)
            && (is_about_topic
                || may_act(topic, "Topic:", operation.topic)
                    && may_act(group, "Group:", operation.group))
    }

    /// Returns what the caller of an authorized request sees.
    pub fn visibility(&self, access: &AuthContext) -> Visibility {
        self.node.visibility(access)
    }

    /// Checks that the user of a connection still exists and is enabled, and that its key is valid.
    ///
    /// # Errors
    /// Fails if the user is revoked, or if the cluster has enabled authentication since.
    pub fn check_user(&self, access: &AuthContext) -> Result<(), RequestError> {
        self.node.authorize(access, Resources::default())
    }

    /// Returns whether the user of `access` may send to at least one topic.
    pub fn may_publish(&self, access: &AuthContext) -> bool {
        let may_publish = |name| {
            self.node
                .acl
                .borrow()
                .user(name)
                .is_some_and(|user| raftmq_state::acl::may_publish(user))
        };
        access.user.as_deref().is_none_or(may_publish)
    }

    /// Returns whether a request may create `resources` automatically.
    pub fn may_auto_create(&self, access: &AuthContext, resources: Resources<'_>) -> bool {
        self.node.may_auto_create(access, resources)
    }

    /// Returns whether the secret key with which `access` was authenticated is no longer valid.
    pub fn has_stale_key(&self, access: &AuthContext) -> bool {
        self.node.has_stale_key(access)
    }
}
