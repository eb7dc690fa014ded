//! Authentication and authorization of requests.
//!
//! Each protocol calls [`Node::authenticate`] before it reads more of a request than necessary. The
//! handler then calls [`Node::authorize`] for the request's topic and consumer group. Every
//! `BrokerRequest` is authorized before it is routed to the leader, so a request that
//! arrives on the peer port has already been authorized by the forwarding node.
//!
//! `service::permissions` defines the required permissions, and [`raftmq_state::acl`] evaluates the
//! policies.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use raftmq_proto::signature::SignedRequest;
use raftmq_proto::{names, raftmq as wire};

use super::permissions::RequiredPermission;
use crate::clients::Profile;
use crate::node::Node;
use crate::request::{AuthContext, RequestError, RequestName, Resources};
use raftmq_state::acl::{Action, Resource, is_authorized};

impl Node {
    /// Verifies the signature of a request and returns the caller's identity, which is anonymous if
    /// access control is disabled.
    ///
    /// # Errors
    /// Fails if the request is unsigned, the signature is invalid or the user is disabled. A node
    /// that has not joined its broker group may not have replicated all users yet, so it reports an
    /// unknown user or a wrong key as [`RequestError::Unavailable`].
    pub fn authenticate<'a>(
        &self,
        request: RequestName,
        from: IpAddr,
        signed: impl FnOnce() -> Option<SignedRequest<'a>>,
    ) -> Result<AuthContext, RequestError> {
        let access = AuthContext { from: from.to_canonical(), request, ..AuthContext::default() };
        if !self.config.require_auth {
            return Ok(access);
        }
        let user = signed()
            .ok_or(RequestError::NotSigned)
            .and_then(|signed| self.verify_signature(&signed));
        let user = user.inspect_err(|error| self.audit_denial(&access, error))?;
        Ok(AuthContext { user: Some(user.name.as_str().into()), signed_by: Some(user), ..access })
    }

    /// Returns whether the user's secret key has changed, or the user was deleted, since
    /// authentication. Streams, long polls and sessions outlive their signature check.
    pub fn has_stale_key(&self, access: &AuthContext) -> bool {
        let Some(signer) = &access.signed_by else { return false };
        self.acl.borrow().user(&signer.name).is_none_or(|current| current.secret != signer.secret)
    }

    fn verify_signature(
        &self,
        signed: &SignedRequest<'_>,
    ) -> Result<Arc<wire::UserRecord>, RequestError> {
        let name = signed.access_key;
        let user = self.acl.borrow().user(name).cloned();
        // Verify unknown users against an empty key, which no user has, so that timing does not
        // reveal which users exist.
        let secret = user.as_ref().and_then(|user| user.secret.as_ref());
        let key = secret.map_or("", |secret| secret.key.as_str());
        let is_valid = signed.verify(key) && !key.is_empty();
        match user {
            Some(user) if is_valid && user.disabled => {
                Err(RequestError::UserDisabled(name.to_owned()))
            }
            Some(user) if is_valid => Ok(user),
            // This node may lack the user. Return a retryable error, because clients treat a wrong
            // key as final and would not try another node.
            _ if !self.raft.is_member() && self.leading_term().is_none() => {
                let text = "this node is not a member of its broker group and may not have all \
                            users; try another node";
                Err(RequestError::Unavailable(text.to_owned()))
            }
            _ => Err(RequestError::WrongSignature(name.to_owned())),
        }
    }

    /// Checks that the user is authorized to perform the request on the given resources. Denials
    /// are written to the audit log, subject to a rate limit.
    ///
    /// # Errors
    /// Fails if the user lacks the permission, is disabled, or is no longer validly authenticated.
    pub fn authorize(
        &self,
        access: &AuthContext,
        resources: Resources<'_>,
    ) -> Result<(), RequestError> {
        self.check_permission(access, resources)
            .inspect_err(|error| self.audit_denial(access, error))
    }

    /// Returns whether the user is authorized, without writing to the audit log. Use this to skip
    /// items instead of rejecting the request.
    pub fn is_authorized(&self, access: &AuthContext, resources: Resources<'_>) -> bool {
        self.check_permission(access, resources).is_ok()
    }

    /// Returns whether a client is authorized to end transactions in `topic`, and may therefore see
    /// its half messages.
    pub(crate) fn may_end_transactions(&self, client: &Profile, topic: &str) -> bool {
        let address = client.address.parse::<SocketAddr>();
        let access = AuthContext {
            user: client.user.as_deref().map(Arc::from),
            from: address.map_or(AuthContext::default().from, |address| address.ip()),
            request: RequestName::Method("end_transaction"),
            ..AuthContext::default()
        };
        self.is_authorized(&access, Resources::topic(topic))
    }

    fn check_permission(
        &self,
        access: &AuthContext,
        resources: Resources<'_>,
    ) -> Result<(), RequestError> {
        if !self.config.require_auth {
            return Ok(());
        }
        let name = access.user.as_deref().ok_or(RequestError::NotSigned)?;
        let user = self.acl.borrow().user(name).cloned();
        let user = user.filter(|_| !self.has_stale_key(access));
        let user = user.ok_or_else(|| RequestError::WrongSignature(name.to_owned()))?;
        if user.disabled {
            return Err(RequestError::UserDisabled(name.to_owned()));
        }
        let RequiredPermission { topic, group, cluster, super_user } =
            access.request.required_permission();
        if super_user && !user.is_super {
            return Err(RequestError::NotSuper(name.to_owned()));
        }
        let needed = [
            Some((Resource::Cluster(&self.config.cluster), cluster)),
            resources.topic.map(|name| topic_resource(name, topic)),
            resources.group.map(|name| (Resource::Group(name), group)),
        ];
        for (resource, actions) in needed.into_iter().flatten() {
            if !actions.is_empty() && !is_authorized(&user, actions, resource, access.from) {
                let names: Vec<_> = actions.iter().map(|action| action.name()).collect();
                return Err(RequestError::NotAllowed {
                    user: name.to_owned(),
                    actions: names.join(" or "),
                    resource: resource.to_string(),
                    from: access.from,
                });
            }
        }
        Ok(())
    }

    fn audit_denial(&self, access: &AuthContext, error: &RequestError) {
        if self.audit_limiter.record_denial() {
            let AuthContext { user, from, request, .. } = access;
            let (user, reason) = (user.as_deref(), error.to_string());
            tracing::warn!(target: "audit", user, %from, %request, reason, "refused");
        }
    }
}

/// Maps a topic to the ACL resource and actions to check. Retry and dead-letter topics are checked
/// as their consumer group. Remoting consumers publish failed messages to them, so publishing needs
/// only the `Sub` permission on the group.
fn topic_resource<'a>(
    name: &'a str,
    actions: &'static [Action],
) -> (Resource<'a>, &'static [Action]) {
    match names::group_of_topic(name) {
        Some(group) if actions == [Action::Pub] => (Resource::Group(group), &[Action::Sub]),
        Some(group) => (Resource::Group(group), actions),
        // In admin requests, an empty name means all topics.
        None if name.is_empty() => (Resource::AllTopics, actions),
        None => (Resource::Topic(name), actions),
    }
}
