//! Records changes, sensitive reads and denials in the node's log and in the replicated audit trail.
//!
//! The trail is a topic with one queue for each kind of event. The node that receives a request appends its
//! event before it executes the request, so that no crash leaves a change unrecorded. While no leader stores
//! events, they wait in memory (`admission::trail`), and requests go on. A cluster without access control has
//! no trail, because it knows no users.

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

use super::{BrokerGroupId, placement};
use crate::admission::audit::{RequestJson, truncate};
use crate::admission::trail::{HOURLY_BYTES_MAX, OverQuota, Pending};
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
/// The maximum time for which a request waits for its event.
const WAIT_MAX: Duration = Duration::from_secs(1);
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);
const BATCH_MAX: usize = 128;
/// The interval at which the repetitions of an event are summed up.
const SUM_INTERVAL: Duration = Duration::from_secs(60);

impl Node {
    /// Records a change or a sensitive read that is about to be executed. A user other than a super user first
    /// waits for its turn to make a change.
    ///
    /// # Errors
    /// Fails if the user has exhausted its quota of the audit trail.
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
            RequestError::Unavailable(format!(
                "{} has added its limit of {} MiB to the audit trail in this hour; retry later, or \
                 ask a super user to make the request",
                account.as_deref().unwrap_or_default(),
                HOURLY_BYTES_MAX >> 20
            ))
        })?;
        let has_leader = *self.leadership.borrow() != Leadership::None;
        if has_leader && tokio::time::timeout(WAIT_MAX, stored).await.is_err() {
            self.trail.set_failing(true);
        }
        Ok(())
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
            let (user, person) = (user.as_deref(), person.as_deref());
            tracing::warn!(target: "audit", user, person, %from, %request, reason, "refused");
        }
        let account = self.audit_account(access).unwrap_or_default();
        let asked = RequestJson::default();
        let _always = self.add_event(access, Kind::Denial, &asked, reason, Some(&account));
    }

    fn log_event(&self, access: &AuthContext, asked: &RequestJson, text: &str) {
        if self.audit_limiter.admit_event(access.user.as_deref()) {
            let AuthContext { user, person, from, request, .. } = access;
            let (user, person, asked) = (user.as_deref(), person.as_deref(), asked.as_str());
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

    fn add_event(
        &self,
        access: &AuthContext,
        kind: Kind,
        asked: &RequestJson,
        error: &str,
        account: Option<&str>,
    ) -> Result<oneshot::Receiver<()>, OverQuota> {
        if access.user.is_none() && !self.settings().require_auth() || !self.has_teams() {
            return Ok(oneshot::channel().1);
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
        self.trail.add(event, account)
    }
}

/// Writes the outcome of a change to the node's log. Such a line is never suppressed.
pub fn log_outcome(access: &AuthContext, asked: &RequestJson, error: Option<&str>) {
    let AuthContext { user, person, from, request, .. } = access;
    let (user, person) = (user.as_deref().unwrap_or("nobody"), person.as_deref());
    let (asked, reason) = (asked.as_str(), error.map(truncate));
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
            node.trail.set_failing(error.is_some());
            let Some(error) = error else { break };
            tracing::debug!(%error, "failed to append to the audit trail; retrying");
            tokio::time::sleep(WAIT_MAX).await;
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
