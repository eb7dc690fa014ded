//! Authentication and authorization of requests.
//!
//! Each protocol calls [`Node::authenticate`] before it reads more of a request than necessary. The
//! handler then calls [`Node::allow`] for the request's topic and consumer group. Every
//! [`Call`](crate::call::Call) is authorized before it is routed to the leader, so a request that
//! arrives on the peer port has already been authorized by the forwarding node.
//!
//! `service::permissions` defines the required permissions, and `state::rules` evaluates the
//! policies.

use std::net::IpAddr;
use std::net::SocketAddr;
use std::sync::Arc;

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::signature::Signed;

use super::permissions::Need;
use crate::call::Access;
use crate::call::Refusal;
use crate::call::RequestName;
use crate::call::Subject;
use crate::node::Node;
use crate::node::clients::Profile;
use crate::state::rules::Action;
use crate::state::rules::Resource;
use crate::state::rules::may;

impl Node {
    /// Verifies the signature of a request and returns the caller's identity, which is anonymous if
    /// access control is disabled.
    ///
    /// # Errors
    /// Fails if the request is unsigned, the signature is invalid or the user is disabled.
    pub(crate) fn authenticate<'a>(
        &self,
        request: RequestName,
        from: IpAddr,
        signed: impl FnOnce() -> Option<Signed<'a>>,
    ) -> Result<Access, Refusal> {
        let access = Access { from: from.to_canonical(), request, ..Access::default() };
        if !self.config.require_auth {
            return Ok(access);
        }
        let user = signed().ok_or(Refusal::NotSigned).and_then(|signed| self.user(&signed));
        let user = user.inspect_err(|refusal| self.note_refusal(&access, refusal))?;
        Ok(Access { user: Some(user.name.as_str().into()), signed_by: Some(user), ..access })
    }

    /// Returns whether the user's secret key has changed, or the user was deleted, since
    /// authentication. Streams, long polls and sessions outlive their signature check.
    pub(crate) fn has_old_key(&self, access: &Access) -> bool {
        let Some(then) = &access.signed_by else { return false };
        self.rules.borrow().user(&then.name).is_none_or(|now| now.secret != then.secret)
    }

    fn user(&self, signed: &Signed<'_>) -> Result<Arc<wire::UserRecord>, Refusal> {
        let name = signed.access_key;
        let user = self.rules.borrow().user(name).cloned();
        // Verify unknown users against an empty key, which no user has, so that timing does not
        // reveal which users exist.
        let secret = user.as_ref().and_then(|user| user.secret.as_ref());
        let key = secret.map_or("", |secret| secret.key.as_str());
        let is_right = signed.is_by(key) && !key.is_empty();
        match user {
            Some(user) if is_right && user.disabled => Err(Refusal::UserDisabled(name.to_owned())),
            Some(user) if is_right => Ok(user),
            // This node may lack the user. Return a retryable error, because clients treat a wrong
            // key as final and would not try another node.
            _ if !self.raft.is_member() && self.leading_term().is_none() => {
                let text = "this node is not a member of its broker group and may not have all \
                            users; try another node";
                Err(Refusal::Unavailable(text.to_owned()))
            }
            _ => Err(Refusal::WrongSignature(name.to_owned())),
        }
    }

    /// Checks that the user is authorized to perform the request on the given resources. A denial
    /// is written to the audit log.
    ///
    /// # Errors
    /// Fails if the user lacks the permission, is disabled, or is no longer validly authenticated.
    pub(crate) fn allow(&self, access: &Access, subject: Subject<'_>) -> Result<(), Refusal> {
        self.check(access, subject).inspect_err(|refusal| self.note_refusal(access, refusal))
    }

    /// Returns whether the user is authorized, without writing to the audit log. Use this to skip
    /// items instead of rejecting the request.
    pub(crate) fn may(&self, access: &Access, subject: Subject<'_>) -> bool {
        self.check(access, subject).is_ok()
    }

    /// Returns whether a client is authorized to end transactions in `topic`, and may therefore see
    /// its half messages.
    pub(crate) fn may_end_transactions(&self, client: &Profile, topic: &str) -> bool {
        let address = client.address.parse::<SocketAddr>();
        let access = Access {
            user: client.user.as_deref().map(Arc::from),
            from: address.map_or(Access::default().from, |address| address.ip()),
            request: RequestName::Method("end_transaction"),
            ..Access::default()
        };
        self.may(&access, Subject::topic(topic))
    }

    fn check(&self, access: &Access, subject: Subject<'_>) -> Result<(), Refusal> {
        if !self.config.require_auth {
            return Ok(());
        }
        let name = access.user.as_deref().ok_or(Refusal::NotSigned)?;
        let user = self.rules.borrow().user(name).cloned();
        let user = user.filter(|_| !self.has_old_key(access));
        let user = user.ok_or_else(|| Refusal::WrongSignature(name.to_owned()))?;
        if user.disabled {
            return Err(Refusal::UserDisabled(name.to_owned()));
        }
        let Need { topic, group, cluster, super_user } = access.request.need();
        if super_user && !user.is_super {
            return Err(Refusal::NotSuper(name.to_owned()));
        }
        let needed = [
            Some((Resource::Cluster(&self.config.cluster), cluster)),
            subject.topic.map(|name| of_topic(name, topic)),
            subject.group.map(|name| (Resource::Group(name), group)),
        ];
        for (resource, actions) in needed.into_iter().flatten() {
            if !actions.is_empty() && !may(&user, actions, resource, access.from) {
                let names = Vec::from_iter(actions.iter().map(|action| action.name()));
                return Err(Refusal::NotAllowed {
                    user: name.to_owned(),
                    actions: names.join(" or "),
                    resource: resource.to_string(),
                    from: access.from,
                });
            }
        }
        Ok(())
    }

    fn note_refusal(&self, access: &Access, refusal: &Refusal) {
        if self.refusals.count() {
            let Access { user, from, request, .. } = access;
            let (user, reason) = (user.as_deref(), refusal.to_string());
            tracing::warn!(target: "audit", user, %from, %request, reason, "refused");
        }
    }
}

/// Maps a topic to the ACL resource and actions to check. Retry and dead-letter topics belong to
/// their consumer group: its members read them, and remoting members also publish to them.
fn of_topic<'a>(name: &'a str, actions: &'static [Action]) -> (Resource<'a>, &'static [Action]) {
    match names::group_of_topic(name) {
        Some(group) if actions == [Action::Pub] => (Resource::Group(group), &[Action::Sub]),
        Some(group) => (Resource::Group(group), actions),
        // In admin requests, an empty name means all topics.
        None if name.is_empty() => (Resource::AllTopics, actions),
        None => (Resource::Topic(name), actions),
    }
}
