//! Access control: who makes a request (authentication), and whether that user may (authorization).
//!
//! Each protocol calls [`Node::authenticate`] before it reads more of a request than it must. The code that carries the
//! request out calls [`Node::allow`] for its topic and consumer group; every [`Call`](crate::call::Call) is checked on
//! its way to the leader. What arrives over the peer port was checked by the node that passes it on.
//!
//! Not here: which permission a request needs (`permissions`), and what policies mean (`state::rules`).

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
    /// Who signed a request; nobody where access control is off.
    ///
    /// # Errors
    /// It is not signed, or by no user who can sign in.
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

    /// Whether the user has another key by now. Streams, waiting calls and sessions continue long after they were signed.
    pub(crate) fn has_old_key(&self, access: &Access) -> bool {
        let Some(then) = &access.signed_by else { return false };
        self.rules.borrow().user(&then.name).is_none_or(|now| now.secret != then.secret)
    }

    fn user(&self, signed: &Signed<'_>) -> Result<Arc<wire::UserRecord>, Refusal> {
        let name = signed.access_key;
        let user = self.rules.borrow().user(name).cloned();
        // Unknown users are compared with an empty key, which nobody has: the time does not tell which users exist.
        let secret = user.as_ref().and_then(|user| user.secret.as_ref());
        let key = secret.map_or("", |secret| secret.key.as_str());
        let is_right = signed.is_by(key) && !key.is_empty();
        match user {
            Some(user) if is_right && user.disabled => Err(Refusal::UserDisabled(name.to_owned())),
            Some(user) if is_right => Ok(user),
            // Clients take a wrong key as final, and would try no other node.
            _ if !self.raft.is_member() && self.leading_term().is_none() => {
                let text = "this node is not a member of its broker group, and may lack users; try another one";
                Err(Refusal::Unavailable(text.to_owned()))
            }
            _ => Err(Refusal::WrongSignature(name.to_owned())),
        }
    }

    /// Checks whether the user may do with the subject of a request what the request does.
    ///
    /// # Errors
    /// It may not.
    pub(crate) fn allow(&self, access: &Access, subject: Subject<'_>) -> Result<(), Refusal> {
        self.check(access, subject).inspect_err(|refusal| self.note_refusal(access, refusal))
    }

    /// The same for what is skipped, not refused: the audit log says nothing about it.
    pub(crate) fn may(&self, access: &Access, subject: Subject<'_>) -> bool {
        self.check(access, subject).is_ok()
    }

    /// Whether a client could end transactions in a topic, and so may see its half messages.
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

/// Retries and dead letters belong to their consumer group: its members read them, and classic ones send them, too.
fn of_topic<'a>(name: &'a str, actions: &'static [Action]) -> (Resource<'a>, &'static [Action]) {
    match names::group_of_topic(name) {
        Some(group) if actions == [Action::Pub] => (Resource::Group(group), &[Action::Sub]),
        Some(group) => (Resource::Group(group), actions),
        // Operators leave the name out to mean all.
        None if name.is_empty() => (Resource::AllTopics, actions),
        None => (Resource::Topic(name), actions),
    }
}
