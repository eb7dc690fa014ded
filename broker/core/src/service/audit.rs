//! Records changes, sensitive reads and denials in the node's log and in the replicated audit trail.
//!
//! The trail is a topic with one queue for each kind of event. The node that receives a request appends its
//! event before it executes the request, so that no crash leaves a change unrecorded. Events wait in memory
//! (`admission::trail`) until a leader stores them. Reads, and the changes that repair a cluster, go on meanwhile.
//! A cluster without access control has no trail, because it knows no users.

use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message;
use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::names::AUDIT_TOPIC;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::audit_event::Kind;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::timer::sleep_aligned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::{BrokerGroupId, Service, placement};
use crate::admission::audit::{RequestJson, truncate};
use crate::admission::trail::{Attempt, HOURLY_BYTES_MAX, OverQuota, Pending};
use crate::error::Limit;
use crate::log::Record;
use crate::node::Node;
use crate::produce::SendMessages;
use crate::request::store::store;
use crate::request::{
    AuthContext, BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError, Resources,
};

/// The time for which the trail keeps an event.
const RETENTION: Duration = Duration::from_secs(400 * 24 * 3600);
/// The size from which each kind loses its oldest events, in the order of [`Kind`].
const QUEUE_BYTES_MAX: [u64; 3] = [1 << 30, 256 << 20, 64 << 20];
/// The time after which a read or a repair goes on without its event.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The time after which any other change fails without its event. It covers an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
const BATCH_MAX: usize = 128;
/// The interval at which the repetitions of an event are summed up.
const SUM_INTERVAL: Duration = Duration::from_secs(60);

impl Node {
    /// Records a change or a sensitive read that is about to be executed. A user other than a super user first
    /// waits for its turn to make a change.
    ///
    /// # Errors
    /// Fails if the user has exhausted its quota of the audit trail, or no leader stores the event of a change.
    pub async fn audit_request(
        &self,
        access: &AuthContext,
        kind: Kind,
        asked: &RequestJson,
    ) -> Result<(), RequestError> {
        let account = self.audit_account(access);
        if kind == Kind::Read {
            self.log_event(access, asked, "reading");
        } else if let Some(user) = access.user.as_deref().filter(|_| account.is_some()) {
            self.audit_limiter.admit_change(user).await;
        }
        let stored = self.add_event(access, kind, asked, "", account.as_deref()).map_err(|_| {
            let account = account.unwrap_or_default();
            RequestError::over_limit(Limit::AuditQuota { account, max_mib: HOURLY_BYTES_MAX >> 20 })
        })?;
        let Some(stored) = stored else { return Ok(()) };
        let operation = access.request.operation;
        let is_repair = !operation.cluster.is_empty() || operation.is_allowed_while_detached;
        if kind == Kind::Change && !is_repair {
            let recorded = self.wait_until_recorded(stored).await;
            return recorded
                .inspect_err(|error| self.audit_outcome(access, asked, Some(&error.to_string())));
        }
        let is_worth_waiting = *self.leadership.borrow() != Leadership::None
            && *self.trail.last_attempt.borrow() == Attempt::Stored;
        if is_worth_waiting {
            let _goes_on = tokio::time::timeout(WAIT_MAX, stored).await;
        }
        Ok(())
    }

    /// Waits until the event of a change is stored. If the leader rejects it, the change goes on, because it
    /// may be the one that frees the disk.
    async fn wait_until_recorded(&self, stored: oneshot::Receiver<()>) -> Result<(), RequestError> {
        let mut attempts = self.trail.last_attempt.subscribe();
        tokio::select! {
            biased;
            Ok(()) = stored => Ok(()),
            _ = attempts.wait_for(|attempt| *attempt == Attempt::Rejected) => Ok(()),
            () = tokio::time::sleep(CHANGE_TIMEOUT) => Err(RequestError::Unavailable(format!(
                "the change was not made, because no leader has recorded it in the audit trail \
                 within {} s; check `raftmq cluster status`, and retry",
                CHANGE_TIMEOUT.as_secs()
            ))),
        }
    }

    /// Logs the outcome of a change that has passed [`Self::audit_request`]. The trail gets only a failure, after
    /// which the change may still have been applied.
    pub fn audit_outcome(&self, access: &AuthContext, asked: &RequestJson, error: Option<&str>) {
        log_outcome(access, asked, error);
        if let Some(error) = error {
            let _unlimited = self.add_event(access, Kind::Change, asked, error, None);
        }
    }

    pub(super) fn audit_action(
        &self,
        access: &AuthContext,
        kind: Kind,
        asked: &RequestJson,
        text: &str,
    ) {
        self.log_event(access, asked, text);
        let account = self.audit_account(access);
        let _over_quota = self.add_event(access, kind, asked, "", account.as_deref());
    }

    /// Records that authentication or authorization has failed.
    pub fn audit_denial(&self, access: &AuthContext, reason: &dyn std::fmt::Display) {
        metrics::counter!("raftmq_requests_rejected_total", "cause" => "access").increment(1);
        let reason = reason.to_string();
        let reason = truncate(&reason);
        if self.audit_limiter.admit_event(access.user.as_deref()) {
            let AuthContext { user, person, from, request, .. } = access;
            let user = user.as_deref();
            tracing::warn!(target: "audit", user, person = person.as_deref(), %from, %request, reason, "refused");
        }
        let account = self.audit_account(access).unwrap_or_default();
        let asked = RequestJson::default();
        let _always = self.add_event(access, Kind::Denial, &asked, reason, Some(&account));
    }

    fn log_event(&self, access: &AuthContext, asked: &RequestJson, text: &str) {
        if self.audit_limiter.admit_event(access.user.as_deref()) {
            let AuthContext { user, person, from, request, .. } = access;
            let user = user.as_deref();
            let person = person.as_deref();
            let asked = asked.as_str();
            tracing::info!(target: "audit", user, person, %from, %request, %asked, "{text}");
        }
    }

    /// Returns whose quota the events of a user take, or `None` for a super user. A team has one quota, because
    /// it can create users.
    fn audit_account(&self, access: &AuthContext) -> Option<String> {
        let name = access.user.as_deref()?;
        let acl = self.acl.borrow();
        let team = acl.team_of(name).map(|team| format!("team {}", team.name));
        let is_super = acl.user(name).is_some_and(|user| user.is_super);
        (!is_super).then(|| team.unwrap_or_else(|| format!("user {name}")))
    }

    /// Returns `None` if the cluster has no trail.
    fn add_event(
        &self,
        access: &AuthContext,
        kind: Kind,
        asked: &RequestJson,
        error: &str,
        account: Option<&str>,
    ) -> Result<Option<oneshot::Receiver<()>>, OverQuota> {
        if access.user.is_none() && !self.settings().require_auth() || !self.has_teams() {
            return Ok(None);
        }
        let event = wire::AuditEvent {
            time_ms: self.wall_time().get(),
            kind: kind.into(),
            user: access.user.as_deref().unwrap_or_default().to_owned(),
            person: access.person.as_deref().unwrap_or_default().to_owned(),
            address: access.from.to_string(),
            node: self.config.node_name(self.config.node_id),
            operation: access.request.operation.name.to_owned(),
            request: asked.as_str().to_owned(),
            error: truncate(error).to_owned(),
            count: 1,
        };
        self.trail.add(event, account).map(Some)
    }
}

impl Service {
    /// See [`Node::audit_request`].
    ///
    /// # Errors
    /// Fails like that method.
    pub async fn audit_request(
        &self,
        access: &AuthContext,
        kind: Kind,
        asked: &RequestJson,
    ) -> Result<(), RequestError> {
        self.node.audit_request(access, kind, asked).await
    }

    /// See [`Node::audit_outcome`].
    pub fn audit_outcome(&self, access: &AuthContext, asked: &RequestJson, error: Option<&str>) {
        self.node.audit_outcome(access, asked, error);
    }

    /// Records an action of a client that is not an admin request, within the quota of its user.
    pub fn audit_action(&self, access: &AuthContext, kind: Kind, asked: &RequestJson, text: &str) {
        self.node.audit_action(access, kind, asked, text);
    }
}

/// Writes the outcome of a change to the node's log. Such a line is never suppressed.
pub fn log_outcome(access: &AuthContext, asked: &RequestJson, error: Option<&str>) {
    let AuthContext { user, person, from, request, .. } = access;
    let user = user.as_deref().unwrap_or("nobody");
    let person = person.as_deref();
    let asked = asked.as_str();
    let reason = error.map(truncate);
    let text = if error.is_some() { "failed" } else { "done" };
    tracing::info!(target: "audit", user, person, %from, %request, reason, %asked, "{text}");
}

/// Appends the events of this node to the trail, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let sum_up = async {
            loop {
                sleep_aligned(SUM_INTERVAL).await;
                node.trail.sum_up();
                node.trail.added.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => (),
            () = append_events(&node) => (),
            () = sum_up => (),
        }
    })
}

async fn append_events(node: &Node) {
    loop {
        let batch = node.trail.take(BATCH_MAX);
        if batch.is_empty() {
            node.trail.added.notified().await;
            continue;
        }
        let request = AppendAudit(batch.iter().map(to_record).collect());
        loop {
            // A drain moves the trail, and would never end if its own requests kept adding to it.
            let is_draining = node.state.read().catalog.is_draining();
            let home = node.catalog().home().map(|home| BrokerGroupId(home.broker_group_id));
            let target = home.filter(|_| is_draining).unwrap_or_else(|| BrokerGroupId::of(node));
            let context = RequestContext::internal(node, APPEND_TIMEOUT);
            let error = placement::execute_in(node, target, &context, &request).await.err();
            node.trail.last_attempt.send_replace(match error {
                None => Attempt::Stored,
                Some(RequestError::Unavailable(_)) => Attempt::Unanswered,
                Some(_) => Attempt::Rejected,
            });
            let Some(error) = error else { break };
            tracing::debug!(%error, "failed to append to the audit trail; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        for pending in batch {
            let _may_have_left = pending.stored.send(());
        }
    }
}

fn to_record(pending: &Pending) -> (QueueId, Record) {
    let message = wire::Message {
        topic: AUDIT_TOPIC.to_owned(),
        message_id: format!("{:032X}", pending.message_id),
        message_type: wire::MessageType::Normal.into(),
        body: pending.event.encode_to_vec().into(),
        ..Default::default()
    };
    (QueueId(pending.event.kind as u32), Record::new(message))
}

/// Stores events, each in the queue of its kind. A retry is deduplicated by their message IDs.
#[derive(Serialize, Deserialize)]
pub(super) struct AppendAudit(Vec<(QueueId, Record)>);

impl BrokerRequest for AppendAudit {
    const NAME: &'static str = "append-audit";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            if node.topic_id(AUDIT_TOPIC).is_err() {
                let settings = wire::TopicSettings {
                    message_types: vec![wire::MessageType::Normal.into()],
                    retention_ms: Some(RETENTION.as_millis() as u64),
                    ..Default::default()
                };
                let create = wire::CreateTopic {
                    name: AUDIT_TOPIC.to_owned(),
                    queue_count: QUEUE_BYTES_MAX.len() as u32,
                    settings: Some(settings),
                    ..Default::default()
                };
                let _exists = node.proposer.execute(create).await?;
            }
            let (queue_ids, messages) = self.0.iter().cloned().unzip();
            let send = SendMessages::new(AUDIT_TOPIC.to_owned(), messages, None);
            let send = SendMessages { queue_ids, ..send };
            let (command, _permits) = send.admit(node, caller, &send.sizes()).await?;
            store(node, command.topic_id, command.messages, None).await?;
            trim(node, command.topic_id).await
        })
    }
}

/// Deletes the oldest tenth of each queue that exceeds its size.
async fn trim(node: &Node, topic_id: TopicId) -> Result<(), HandleError> {
    let queues = node.state.read().topics.get(&topic_id).map(|topic| topic.queues.clone());
    let queues = QueueId::all().zip(queues.unwrap_or_default()).zip(QUEUE_BYTES_MAX);
    let messages: Vec<_> = queues
        .filter(|((_, queue), bytes_max)| queue.stored_bytes() > *bytes_max)
        .map(|((id, queue), _)| {
            wire::QueueOffset::new(id, queue.min + (queue.max - queue.min) / 10)
        })
        .collect();
    if !messages.is_empty() {
        node.proposer.execute(wire::TrimThrough { topic_id: topic_id.get(), messages }).await??;
    }
    Ok(())
}
