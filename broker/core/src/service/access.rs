//! Authentication and authorization of requests.
//!
//! Each protocol calls [`Node::authenticate`] before it reads more of a request than necessary. The
//! handler then calls [`Node::authorize`] for the request's topic and consumer group. Every
//! `BrokerRequest` lists its permissions, which are checked before it is routed to the leader.
//!
//! A follower's copy of the users may be stale. A forwarded request therefore carries the revision
//! of its user, which the leader compares with its own. Before a node serves a request without the
//! leader, it calls [`Node::confirm_users`].
//!
//! `request::operation` defines the required permissions, and [`raftmq_state::acl`] evaluates the
//! policies.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::signature::SignedRequest;
use raftmq_proto::{names, raftmq as wire};
use raftmq_transport::{ConnectionInfo, UserId};
use tokio::time::Instant;

use super::read_index;
use super::registry::AnyRequest;
use crate::clients::{Profile, has_key, key_hash};
use crate::node::Node;
use crate::request::{
    AuthContext, Operation, Permission, RequestContext, RequestError, RequestName, Resources,
    operation,
};
use raftmq_state::acl::{Action, Resource, is_authorized, may_consume};

/// The signed size from which verification counts as blocking work. Hashing this many bytes takes
/// at least 0.1 ms, which would delay other clients.
const LARGE_CONTENT_BYTES: usize = 64 << 10;
/// The number of characters of a resource that a denial quotes. No valid name is longer.
const NAME_CHARS_MAX: usize = 300;
/// The maximum wait in [`Node::confirm_users`]. It covers an election, and is below the 3 s after
/// which remoting clients time out.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2_400);
/// The time for which a request that reads only metadata waits for a response from the leader.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(650);
const NON_MEMBER: &str = "this node is not a member of its broker group and may not have all users; try \
                          another node, or see this node's log for the reason";

/// A user, and the [`key_hash`] of the key with which it has signed a request.
type Signer = (Arc<wire::UserRecord>, u64);

impl Node {
    /// Verifies the signature of a request and returns the caller's identity, which is anonymous if
    /// access control is disabled. After repeated failures from the connection's address, it first
    /// waits (`admission::authentication`).
    ///
    /// # Errors
    /// Fails if the request is unsigned, the signature is invalid or the user is disabled. A node
    /// that has not joined its broker group may not have replicated all users yet, so it reports an
    /// unknown user or a wrong key as [`RequestError::Unavailable`].
    pub fn authenticate<'a>(
        &self,
        request: RequestName,
        connection: Option<&ConnectionInfo>,
        signed: impl FnOnce() -> Option<SignedRequest<'a>>,
    ) -> impl Future<Output = Result<AuthContext, RequestError>> {
        let mut access = AuthContext { request, ..AuthContext::default() };
        if let Some(connection) = connection {
            access.from = connection.address.ip().to_canonical();
        }
        self.authenticate_as(access, connection, signed)
    }

    /// Like [`Self::authenticate`], and adds the user to `access`.
    pub(super) async fn authenticate_as<'a>(
        &self,
        access: AuthContext,
        connection: Option<&ConnectionInfo>,
        signed: impl FnOnce() -> Option<SignedRequest<'a>>,
    ) -> Result<AuthContext, RequestError> {
        if self.is_detached_for(access.request) {
            Box::pin(self.wait_for_membership()).await?;
        }
        if !self.settings().require_auth() {
            return Ok(access);
        }
        let user = match signed() {
            Some(signed) => match self.verify_throttled(&signed, connection).await {
                // `cluster status` also asks the nodes that wait to be added. That is no denial.
                Err(error @ RequestError::Unavailable(_)) if self.cannot_verify(&signed) => {
                    return Err(error);
                }
                verified => verified,
            },
            None => Err(RequestError::NotSigned),
        };
        let (user, key_hash) = user.inspect_err(|error| self.audit_denial(&access, error))?;
        let revision = user.revision;
        Ok(AuthContext { user: Some(user.name.as_str().into()), revision, key_hash, ..access })
    }

    async fn verify_throttled(
        &self,
        signed: &SignedRequest<'_>,
        connection: Option<&ConnectionInfo>,
    ) -> Result<Signer, RequestError> {
        let failures = &self.failed_authentications;
        let user_id = UserId::new(signed.access_key);
        let unverified = connection.filter(|connection| connection.user() != Some(user_id));
        let verify = async {
            let verified = if signed.content_bytes() < LARGE_CONTENT_BYTES {
                self.verify_signature(signed)
            } else {
                // The user that the request names is not verified yet, so it must not be charged.
                let requester = connection.map(ConnectionInfo::requester).unwrap_or_default();
                let _turn = Box::pin(self.workers.turn(requester)).await;
                tokio::task::block_in_place(|| self.verify_signature(signed))
            };
            let is_wrong_key = match &verified {
                Err(RequestError::WrongSignature(_)) => true,
                // The text of this error reveals whether the first user's key was guessed.
                Err(RequestError::Unavailable(_)) => {
                    self.verify_bootstrap_user(signed) == Some(false)
                }
                _ => false,
            };
            if is_wrong_key && let Some(connection) = connection {
                failures.record(connection.address, user_id);
            }
            verified
        };
        let user =
            match unverified.and_then(|connection| failures.gate(connection.address, user_id)) {
                Some(gate) => Box::pin(gate.pass(verify)).await?,
                None => verify.await?,
            };
        let age_max = Duration::from_millis(self.settings().signature_age_max_ms());
        signed
            .check_date(self.wall_time().get(), age_max)
            .map_err(|error| RequestError::SignatureDate(error.to_string()))?;
        if let Some(connection) = unverified {
            connection.record_user(user_id);
        }
        // At its connection limit, a port evicts unprotected connections first.
        if let Some(connection) = connection {
            connection.protect_connection();
        }
        Ok(user)
    }

    /// Returns whether the secret key was revoked, or the user was deleted, since
    /// authentication. Streams, long polls and sessions outlive their signature check.
    pub fn has_stale_key(&self, access: &AuthContext) -> bool {
        let Some(name) = &access.user else { return false };
        self.acl.borrow().user(name).is_none_or(|user| !has_current_key(access, user))
    }

    /// Returns the revision of the request's user on this node. It is 0 if the request has no user
    /// or the user does not exist.
    pub fn user_revision(&self, access: &AuthContext) -> u64 {
        access.user.as_deref().and_then(|name| self.revision_of_user(name)).unwrap_or(0)
    }

    /// Returns the revision of the user `name` on this node, if the user exists.
    pub(crate) fn revision_of_user(&self, name: &str) -> Option<u64> {
        self.acl.borrow().user(name).map(|user| user.revision)
    }

    /// Returns whether the request was authorized against another revision of its user than this
    /// node has.
    pub fn has_stale_revision(&self, access: &AuthContext) -> bool {
        access.revision != 0 && access.revision != self.user_revision(access)
    }

    /// Waits until the user of a long poll may no longer consume `resources`, or its key is
    /// revoked. Other changes must not end the poll, because it may be about to deliver messages.
    pub(super) async fn wait_for_revocation(
        &self,
        caller: &RequestContext,
        resources: Resources<'_>,
    ) {
        let name = caller.access.user.as_deref().unwrap_or_default();
        let mut acl = self.acl.clone();
        let authorized = acl.borrow().user(name).cloned();
        let Some(authorized) = authorized.filter(|user| user.revision == caller.access.revision)
        else {
            return;
        };
        let is_revoked = |user: &Arc<wire::UserRecord>| {
            let from = || caller.address.parse::<SocketAddr>().ok().map(|address| address.ip());
            let group = resources.group.unwrap_or_default();
            user.revision != authorized.revision
                && (!has_current_key(&caller.access, user)
                    || !may_consume(user, group, resources.topic, from()))
        };
        // An error means that Raft has stopped, which also ends the poll.
        let _ = acl.wait_for(|acl| acl.user(name).is_none_or(is_revoked)).await;
    }

    /// Waits until this node has applied every acknowledged change to users, and updates the
    /// revision in `access`. The caller must authorize the request afterwards.
    ///
    /// If no leader responds or sends heartbeats, requests that read only metadata pass, so that
    /// operators can diagnose the outage. So do those that replace a lost site.
    ///
    /// # Errors
    /// Returns [`RequestError::Unavailable`] if this node does not catch up with a leader in time.
    pub async fn confirm_users(&self, access: &mut AuthContext) -> Result<(), RequestError> {
        if access.user.is_none() {
            return Ok(());
        }
        let unconfirmed = |error| {
            if !self.raft.is_member() {
                return RequestError::Unavailable(NON_MEMBER.to_owned());
            }
            let text = format!("failed to confirm that the user is still authorized: {error}");
            RequestError::Unavailable(text)
        };
        // A leader that is only slow, which a client can cause, must not count as an outage.
        let operation = access.request.operation;
        let may_pass = operation.reads_metadata_only() || operation.works_without_leader;
        let is_diagnosis = || may_pass && !self.raft.receives_heartbeats();
        let started = Instant::now();
        let timeout = if is_diagnosis() { DIAGNOSIS_TIMEOUT } else { CONFIRM_TIMEOUT };
        match Box::pin(read_index::request(self, started + timeout)).await {
            Ok(index) => {
                let applied =
                    read_index::wait_until_applied(self, index, started + CONFIRM_TIMEOUT);
                Box::pin(applied).await.map_err(unconfirmed)?;
            }
            Err(_) if is_diagnosis() => (),
            Err(error) => return Err(unconfirmed(error)),
        }
        access.revision = self.user_revision(access);
        Ok(())
    }

    fn verify_signature(&self, signed: &SignedRequest<'_>) -> Result<Signer, RequestError> {
        let name = signed.access_key;
        let user = self.acl.borrow().user(name).cloned();
        // An absent key is verified as an empty key, which no user has, so that the duration of a
        // failure does not reveal which users exist.
        let secrets = user
            .as_ref()
            .map_or([None, None], |user| [user.secret.as_ref(), user.previous_secret.as_ref()]);
        let keys = secrets.map(|secret| secret.map_or("", |secret| secret.key.as_str()));
        let hash = keys.into_iter().find(|key| signed.verify(key) && !key.is_empty()).map(key_hash);
        match user.zip(hash) {
            Some((user, _)) if user.disabled => Err(RequestError::UserDisabled(name.to_owned())),
            Some(signer) => Ok(signer),
            // This node may lack the user. Return a retryable error, because clients treat a wrong
            // key as final and would not try another node.
            _ if !self.raft.is_member() && self.leading_term().is_none() => {
                Err(RequestError::Unavailable(self.non_member_text(signed)))
            }
            _ if self.catalog_state() == wire::CatalogState::New => {
                Err(RequestError::Unavailable(self.new_broker_group_text(signed)))
            }
            _ => Err(RequestError::WrongSignature(name.to_owned())),
        }
    }

    /// Returns whether a request that names the configured first user has that user's signature, or
    /// `None` if it names another user or is too large to be an admin request.
    fn verify_bootstrap_user(&self, signed: &SignedRequest<'_>) -> Option<bool> {
        let first = self.config.bootstrap_user.as_ref()?;
        (first.access_key == signed.access_key && signed.content_bytes() < LARGE_CONTENT_BYTES)
            .then(|| signed.verify(&first.secret_key))
    }

    /// Returns whether this node has not joined its broker group or a cluster, and has no key that shows the
    /// signature to be wrong.
    fn cannot_verify(&self, signed: &SignedRequest<'_>) -> bool {
        (!self.raft.is_member() || self.catalog_state() == wire::CatalogState::New)
            && self.acl.borrow().user(signed.access_key).is_none()
            && self.verify_bootstrap_user(signed) != Some(false)
    }

    /// Explains why a node that is not a member cannot authenticate a request. A new broker group
    /// has no users, so the key of the configured first user unlocks the reason, and nothing else.
    fn non_member_text(&self, signed: &SignedRequest<'_>) -> String {
        let is_bootstrap_user = self.verify_bootstrap_user(signed) == Some(true);
        let status = is_bootstrap_user.then(|| self.raft.status());
        match status.as_ref().and_then(|own| own.problem_summary(wire::ProblemKind::NodeNotMember))
        {
            Some(reason) => format!("this node is not a member of its broker group: {reason}"),
            None => NON_MEMBER.to_owned(),
        }
    }

    /// Like [`Self::non_member_text`], for a broker group that has not joined a cluster.
    fn new_broker_group_text(&self, signed: &SignedRequest<'_>) -> String {
        let is_bootstrap_user = self.verify_bootstrap_user(signed) == Some(true);
        let status = is_bootstrap_user.then(|| self.raft.status());
        let reason = status
            .as_ref()
            .and_then(|own| own.problem_summary(wire::ProblemKind::CatalogUnavailable))
            .unwrap_or("check its `founder` and `name_servers`, and the log of its leader");
        format!("this broker group has no users until it joins a cluster: {reason}")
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
        self.authorize_all(access, &[(access.request.operation, resources)])
    }

    /// Like [`Self::authorize`], for each of `permissions` and for [`AuthContext::for_topic`].
    ///
    /// # Errors
    /// Returns the first denial.
    pub fn authorize_all(
        &self,
        access: &AuthContext,
        permissions: &[Permission<'_>],
    ) -> Result<(), RequestError> {
        let topic = access.for_topic.as_deref().map(Resources::topic);
        let implied = topic.map(|resources| (access.request.operation, resources));
        let mut all = permissions.iter().copied().chain(implied);
        all.try_for_each(|permission| self.check_permission(access, permission))
            .inspect_err(|error| self.audit_denial(access, error))
    }

    /// Checks the permissions that a request lists. Its first attempt and each retry use this function.
    pub(super) fn authorize_request(
        &self,
        access: &AuthContext,
        request: &dyn AnyRequest,
    ) -> Result<(), RequestError> {
        self.authorize_all(access, &request.permissions(access.request.operation))
    }

    /// Returns whether the user has a permission, without writing to the audit log. Use this to skip
    /// items instead of rejecting the request.
    pub fn has_permission(&self, access: &AuthContext, permission: Permission<'_>) -> bool {
        self.check_permission(access, permission).is_ok()
    }

    /// Returns whether the user may send to or consume from `resources`, and may therefore have them
    /// created automatically. Other users can only read them.
    pub fn may_auto_create(&self, access: &AuthContext, resources: Resources<'_>) -> bool {
        let allows = |operation| self.has_permission(access, (operation, resources));
        allows(operation::RECEIVE_MESSAGE)
            || resources.group.is_none() && allows(operation::SEND_MESSAGE)
    }

    /// Returns whether a client is authorized to end transactions in `topic`, and may therefore see
    /// its half messages.
    pub(crate) fn may_end_transactions(&self, client: &Profile, topic: &str) -> bool {
        let access = AuthContext {
            user: client.user.as_deref().map(Arc::from),
            from: client.ip().unwrap_or(AuthContext::default().from),
            key_hash: client.key_hash,
            ..AuthContext::default()
        };
        self.has_permission(&access, (operation::END_TRANSACTION, Resources::topic(topic)))
    }

    /// Returns whether this broker group is detached, and `request` does not help to recover it. Only the
    /// leader checks for a new broker group, because a node that is catching up looks new too.
    fn is_detached_for(&self, request: RequestName) -> bool {
        // Remoting requests share the operations of the admin API, but no recovery uses them.
        let helps = request.operation.is_allowed_while_detached && request.code.is_none();
        !helps
            && (self.catalog_state() == wire::CatalogState::Detached
                || self.raft.successor().is_some())
    }

    fn check_permission(
        &self,
        access: &AuthContext,
        (operation, resources): Permission<'_>,
    ) -> Result<(), RequestError> {
        if self.is_detached_for(RequestName { operation, ..access.request }) {
            self.check_membership()?;
        }
        if resources.topic == Some(names::AUDIT_TOPIC) {
            let text = "no request can name the topic of the audit trail; use `raftmq audit`";
            return Err(RequestError::TopicName(text.to_owned()));
        }
        if !self.settings().require_auth() {
            return Ok(());
        }
        let name = access.user.as_deref().ok_or(RequestError::NotSigned)?;
        let user = self.acl.borrow().user(name).cloned();
        let user = user.filter(|user| has_current_key(access, user));
        let user = user.ok_or_else(|| RequestError::WrongSignature(name.to_owned()))?;
        if user.disabled {
            return Err(RequestError::UserDisabled(name.to_owned()));
        }
        let Operation { topic, group, cluster, .. } = *operation;
        // The handlers of remoting requests know no teams.
        let administers = operation.allows_team_administrators
            && access.request.code.is_none()
            && !user.team_prefixes.is_empty();
        if operation.needs_super_user && !user.is_super && !administers {
            return Err(RequestError::NotSuper(name.to_owned()));
        }
        // The name of an ephemeral topic is a secret, and its front end lets only the creator consume it.
        let is_open = |name: &str| {
            names::is_ephemeral(name) && (topic == [Action::Pub] || operation.has_derived_group)
        };
        let needed = [
            Some((Resource::Cluster(&self.config.cluster), cluster)),
            resources.topic.filter(|name| !is_open(name)).map(|name| topic_resource(name, topic)),
            resources.group.map(|name| (Resource::Group(name), group)),
        ];
        for (resource, actions) in needed.into_iter().flatten() {
            if !actions.is_empty() && !is_authorized(&user, actions, resource, access.from) {
                let names: Vec<_> = actions.iter().map(|action| action.name()).collect();
                return Err(RequestError::NotAllowed {
                    user: name.to_owned(),
                    actions: names.join(" or "),
                    resource: format!("{:.NAME_CHARS_MAX$}", resource.to_string()),
                    from: access.from,
                });
            }
        }
        Ok(())
    }
}

fn has_current_key(access: &AuthContext, user: &wire::UserRecord) -> bool {
    access.key_hash == 0 || has_key(user, access.key_hash)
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
