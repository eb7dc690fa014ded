//! Computes one broker group's part of the console's statistics, for this node or for a peer.
//! The parent module merges the parts.

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::StatisticsRows as Rows;
use raftmq_proto::raftmq::get_rows_request::View;
use raftmq_proto::raftmq::get_series_request::Subject as NamedSubject;
use raftmq_proto::raftmq::topic_stats::RetentionSource;
use raftmq_proto::time::{LogTime, WallTime};
use serde::{Deserialize, Serialize};
use tonic::{Code, Request, Status};

use super::activity::{Activity, GetActivity};
use super::load::{self, GetLoad};
use super::sampler::Subject;
use super::snapshot::{Stats, group_row};
use super::{listing, rows};
use crate::client_error::to_status;
use crate::handlers as admin;
use crate::handlers::run_blocking;
use crate::service::{AdminOrigin, AdminService, fan_out};
use raftmq_core::node::Node;
use raftmq_core::produce::Recall;
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{
    BrokerRequest, HandleError, HandlerFuture, Receiver, RequestContext, Resources, handle,
};
use raftmq_core::service::throughput::{GetSendLatency, GetThroughput};
use raftmq_core::service::{RequestRegistry, Service};
use raftmq_state as state;
use raftmq_state::TimeScale;

/// The maximum number of timers to scan for one page of delayed messages. Each delayed message has
/// a timer in the state store, but the scan also passes timers of other kinds and other topics.
const TIMERS_MAX: usize = 10_000;
/// The time for which a read waits for a leader. It exceeds the duration of an election.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum age of the log for a meaningful estimate of its growth rate.
const LOG_AGE_MIN_MS: u64 = 600_000;

/// The timeout of a request to another broker group.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(25);

/// One broker group's part of a response.
pub(super) trait Part: prost::Message + Default + 'static {
    /// The name of the request between nodes.
    const NAME: &'static str;
    type Request: prost::Message + Default + Clone + 'static;

    fn compute(handler: &PartHandler, request: Self::Request) -> fan_out::Part<'_, Self>;
}

/// Implements [`Part`] with a method of [`PartHandler`] for each row, and registers the requests.
macro_rules! parts {
    ($($name:literal: $method:ident($request:ident) -> $part:ident;)+) => {
        $(impl Part for wire::$part {
            const NAME: &'static str = concat!("statistics/", $name);
            type Request = wire::$request;

            fn compute(handler: &PartHandler, request: Self::Request) -> fan_out::Part<'_, Self> {
                Box::pin(handler.$method(request))
            }
        })+

        /// Registers the requests with which the consoles of other nodes read this node's statistics.
        pub fn register_requests(registry: &mut RequestRegistry) {
            registry.register::<GetActivity>();
            registry.register::<GetLoad>();
            $(registry.register::<GetPart<wire::$part>>();)+
        }
    };
}

parts! {
    "get_rows": get_rows(GetRowsRequest) -> StatisticsRows;
    "get_series": get_series(GetSeriesRequest) -> Series;
    "list_delayed": list_delayed(ListDelayedRequest) -> ListDelayedResponse;
    "recall_delayed": recall_delayed(RecallDelayedRequest) -> RecallDelayedResponse;
}

/// Requests a part from another broker group. The sending node has authorized the request.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
struct GetPart<P: Part>(Protobuf<P::Request>, Visibility);

impl<P: Part> BrokerRequest for GetPart<P> {
    const NAME: &'static str = P::NAME;
    // The overview is also useful without a leader.
    const RECEIVER: Receiver = Receiver::AnyNode;
    /// The part, or the code and the message of a gRPC status.
    type Response = Result<Protobuf<P>, (i32, String)>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            if !self.1.is_current(node) {
                let text = "the broker groups disagree about the requesting user; retry, or see \
                            `raftmq cluster status`";
                return Ok(Err((Code::Unavailable.into(), text.to_owned())));
            }
            let handler = PartHandler::new(node.clone(), self.1.clone(), None);
            let part = P::compute(&handler, self.0.0.clone()).await;
            Ok(part
                .map(Protobuf)
                .map_err(|error| (error.code().into(), error.message().to_owned())))
        })
    }
}

/// Computes the parts of this node's broker group, and fetches those of the others.
pub(super) struct PartHandler {
    node: Node,
    stats: Arc<Stats>,
    visibility: Visibility,
    /// The service and the context of the HTTP request, or `None` if another broker group has
    /// authorized it.
    caller: Option<(Service, RequestContext)>,
}

impl PartHandler {
    pub(super) fn new(
        node: Node,
        visibility: Visibility,
        caller: Option<(Service, RequestContext)>,
    ) -> Self {
        Self { stats: node.extension(), node, visibility, caller }
    }

    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    /// Returns the parts of all `broker_groups`.
    pub(super) async fn all<P: Part>(
        &self,
        broker_groups: &fan_out::BrokerGroups<'_>,
        request: &P::Request,
    ) -> Result<fan_out::Parts<P>, Status> {
        broker_groups
            .all(P::compute(self, request.clone()), &|other, _| self.fetch(other, request))
            .await
    }

    /// Returns the part of the first of `broker_groups` that has the requested resource.
    pub(super) async fn first<P: Part>(
        &self,
        broker_groups: &fan_out::BrokerGroups<'_>,
        request: &P::Request,
    ) -> Result<P, Status> {
        broker_groups
            .first(P::compute(self, request.clone()), &|other, _| self.fetch(other, request))
            .await
    }

    fn fetch<P: Part>(
        &self,
        other: &wire::BrokerGroup,
        request: &P::Request,
    ) -> fan_out::Part<'static, P> {
        let node = self.node.clone();
        let other = other.clone();
        let request = GetPart::<P>(Protobuf(request.clone()), self.visibility.clone());
        Box::pin(async move {
            match node.call_peer(Destination::leader_of(&other), &request, REMOTE_TIMEOUT).await? {
                Ok(Protobuf(part)) => Ok(part),
                Err((code, message)) => Err(Status::new(Code::from(code), message)),
            }
        })
    }

    /// Executes `request` on the leader. Other broker groups address the leader directly.
    async fn call<R: BrokerRequest>(&self, request: &R) -> Result<R::Response, Status> {
        if let Some((service, caller)) = &self.caller {
            let result = service.call(caller, request).await;
            return result.map_err(|error| to_status(&error));
        }
        let context = RequestContext::internal(self.node(), CATCH_UP_TIMEOUT);
        request.handle(self.node(), &context).await.map_err(|error| match error {
            HandleError::Rejected(error) => to_status(&error),
            HandleError::RetryOnLeader(error) => Status::unavailable(error.to_string()),
        })
    }

    /// Waits until this node has applied every write that has been acknowledged so far.
    async fn catch_up(&self) -> Result<(), Status> {
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
        self.node.catch_up(deadline).await.map_err(|error| to_status(&error))
    }

    /// Looks up a topic or consumer group in this node's state.
    fn find(&self, named: &NamedSubject) -> Result<Subject, Status> {
        let state = self.node().state.read();
        match named {
            NamedSubject::Topic(name) => Ok(Subject::Topic(local_topic(&state, name)?.id())),
            NamedSubject::Group(name) => {
                let group = state.group(name).ok_or_else(|| admin::group_not_found(name))?;
                Ok(Subject::Group(group.id()))
            }
        }
    }

    async fn get_rows(&self, request: wire::GetRowsRequest) -> Result<Rows, Status> {
        match request.view {
            Some(View::Overview(_)) => Box::pin(self.overview_rows()).await,
            Some(View::Topic(name)) => Box::pin(self.topic_rows(&name)).await,
            None => {
                self.catch_up().await?;
                let snapshot = self.stats.current_snapshot(self.node()).await;
                let snapshot = snapshot.ok_or_else(shutting_down)?;
                self.visible_rows(move |_| snapshot.rows.clone()).await
            }
        }
    }

    /// Runs `read` on a blocking thread, and returns the rows that the caller may see.
    async fn visible_rows(
        &self,
        read: impl FnOnce(&Node) -> Rows + Send + 'static,
    ) -> Result<Rows, Status> {
        let visibility = self.visibility.clone();
        let visible = run_blocking(self.node(), move |node| {
            let mut rows = read(node);
            rows::retain_visible(&mut rows, &visibility);
            Ok(rows)
        });
        visible.await
    }

    async fn overview_rows(&self) -> Result<Rows, Status> {
        let node = self.node();
        let admin_service = AdminService::new(node.clone(), AdminOrigin::ThisNode);
        let (cluster, traffic, latency, snapshot, mut loads) = tokio::join!(
            admin_service.cluster_status(Request::new(wire::ClusterStatusRequest {})),
            self.call(&GetThroughput),
            self.call(&GetSendLatency),
            self.stats.snapshot_or_stale(node),
            load::of_members(node),
        );
        let mut cluster = cluster?.into_inner();
        for member in &mut cluster.members {
            member.load = loads.remove(&member.node_id);
        }
        // Without a leader, this node's state can be arbitrarily old.
        if cluster.leader_id == 0 {
            let overview = wire::Overview { cluster: Some(cluster), ..Default::default() };
            return Ok(Rows { overviews: vec![overview], ..Default::default() });
        }
        let snapshot = snapshot.ok_or_else(shutting_down)?;
        if !self.visibility.sees_cluster() {
            let mut rows = self.visible_rows(move |_| snapshot.rows.clone()).await?;
            rows.overviews.push(restricted_overview(&rows, cluster));
            return Ok(rows);
        }
        let traffic = traffic.ok().map(|flows| flows.map(|flow| flow.per_second[0]));
        let (oldest, topic_count, group_count) = {
            let state = node.state.read();
            (state.oldest_message_at(), cluster_topic_count(&state), state.groups.len() as u64)
        };
        let log_age_ms =
            if oldest == LogTime(0) { 0 } else { node.age_ms(oldest, node.log_time()) };
        let local_bytes = node
            .config
            .tiered_storage_url
            .as_ref()
            .map_or(0, |_| node.config.local_retention_bytes);
        let size_limits = [node.settings().retention_bytes(), local_bytes];
        let size_limit = size_limits.into_iter().filter(|bytes| *bytes > 0).min();
        let retention = (node.settings().retention_ms(), size_limit.unwrap_or(0));
        let time_to_full = |member: &wire::MemberStatus| {
            let full_after_ms = disk_full_after_ms(member, log_age_ms, retention)?;
            Some((full_after_ms, member.node_id))
        };
        let first_full = cluster.members.iter().filter_map(time_to_full).min();
        let overview = wire::Overview {
            leader_since_ms: self.stats.leader_since_ms(),
            sent_per_second: traffic.map(|[sent, _]| sent),
            received_per_second: traffic.map(|[_, received]| received),
            send_latency: latency.ok().map(to_send_latency),
            topic_count,
            group_count,
            dead_letter_count: snapshot.recent_dead_letter_count,
            disk_full_after_ms: first_full.map(|(after_ms, _)| after_ms),
            disk_full_node_id: first_full.map_or(0, |(_, node_id)| node_id),
            cluster: Some(cluster),
            ..Default::default()
        };
        let lagging = self.visible_rows(move |_| rows::lagging(&snapshot.rows)).await?;
        Ok(Rows { overviews: vec![overview], ..lagging })
    }

    async fn get_series(&self, request: wire::GetSeriesRequest) -> Result<wire::Series, Status> {
        let wire::GetSeriesRequest { subject, from_ms } = request;
        // Only a name that this node does not know needs a quorum.
        if subject.as_ref().is_some_and(|named| self.find(named).is_err()) {
            self.catch_up().await?;
        }
        let subject = subject.map_or(Ok(Subject::BrokerGroup), |named| self.find(&named))?;
        let spans = self.stats.sampler.spans(subject, from_ms, &self.visibility);
        Ok(wire::Series { spans })
    }

    async fn topic_rows(&self, name: &str) -> Result<Rows, Status> {
        let node = self.node();
        self.catch_up().await?;
        let cluster = node.settings();
        let topic = local_topic(&node.state.read(), name)?.record.clone();
        let topic_id = topic.id();
        let settings = topic.settings();
        let (retention_ms, source) = match settings.retention_ms() {
            _ if settings.compacted() => (0, RetentionSource::Compacted),
            wire::TopicSettings::RETENTION_UNLIMITED_MS => (0, RetentionSource::Topic),
            own_ms @ 1.. => (own_ms, RetentionSource::Topic),
            0 if !settings.keeps_unconsumed(&cluster) => {
                (cluster.retention_ms(), RetentionSource::Broker)
            }
            0 if !topic.dead_letters_of.is_empty() && !settings.until_consumed() => {
                (0, RetentionSource::DeadLetters)
            }
            0 => (cluster.retention_ms(), RetentionSource::UntilConsumed),
        };
        let (activity, ()) = tokio::join!(Activity::fetch(node), node.refresh_remote_consumers());
        let read = move |node: &Node| topic_consumers(node, topic_id, activity.as_ref());
        let rows = self.visible_rows(read).await?;
        let rates = self.stats.sampler.rates(topic_id, &self.visibility);
        let stats = wire::TopicStats {
            sent_per_second: rates.map(|[sent, _]| sent),
            received_per_second: rates.map(|[_, received]| received),
            retention_ms,
            retention_source: source.into(),
            retention_bytes: if topic.settings().compacted() {
                0
            } else {
                node.settings().retention_bytes()
            },
            ..Default::default()
        };
        Ok(Rows { topic_stats: vec![stats], ..rows })
    }

    async fn list_delayed(
        &self,
        request: wire::ListDelayedRequest,
    ) -> Result<wire::ListDelayedResponse, Status> {
        let wire::ListDelayedRequest { topic, count, after } = request;
        self.catch_up().await?;
        let count = listing::page_size(count)? as usize;
        let (topic_id, next_due) = {
            let state = self.node().state.read();
            let topic_id = match topic.as_str() {
                "" => None,
                name => {
                    Some(state.topic(name).ok_or_else(|| admin::topic_not_found(name))?.record.id())
                }
            };
            (topic_id, state.next_due)
        };
        let after = decode_delayed_cursor(&after)?;
        let visibility = self.visibility.clone();
        let listed = run_blocking(self.node(), move |node| {
            let is_listed = |id: TopicId| {
                topic_id.is_none_or(|wanted| wanted == id)
                    && admin::shows_pending_messages(node, id, &visibility)
            };
            let pages = TimeScale::ALL
                .map(|scale| scan_delayed(node, &is_listed, (scale, next_due), after, count));
            Ok(super::merge::delayed_pages(pages, count))
        });
        listed.await
    }

    async fn recall_delayed(
        &self,
        request: wire::RecallDelayedRequest,
    ) -> Result<wire::RecallDelayedResponse, Status> {
        let wire::RecallDelayedRequest { topic, recall_handle } = request;
        let message_id = self.call(&Recall { topic, recall_handle }).await?;
        Ok(wire::RecallDelayedResponse { message_id })
    }
}

/// Returns an overview whose metrics cover only the `visible` rows. The console derives the state of
/// the broker group from `cluster`, and then removes it.
fn restricted_overview(visible: &Rows, cluster: wire::ClusterStatusResponse) -> wire::Overview {
    let topics = visible.topics.iter().filter(|topic| !listing::is_internal_topic(&topic.name));
    let groups = visible.groups.iter();
    wire::Overview {
        sent_per_second: Some(topics.fold(0.0, |sum, topic| sum + topic.sent_per_second)),
        received_per_second: Some(groups.fold(0.0, |sum, group| sum + group.received_per_second)),
        group_count: visible.groups.len() as u64,
        cluster: Some(cluster),
        ..Default::default()
    }
}

/// Returns the topic `name`, unless it has moved to another broker group.
fn local_topic<'a>(state: &'a state::State, name: &str) -> Result<&'a state::Topic, Status> {
    state.topic(name).filter(|topic| topic.is_local()).ok_or_else(|| admin::topic_not_found(name))
}

/// Returns the subscriptions to a topic, and their consumer groups. Blocks on the state store.
fn topic_consumers(node: &Node, topic_id: TopicId, activity: Option<&Activity>) -> Rows {
    let all = node.subscriptions(None, Some(topic_id)).into_iter();
    let subscriptions: Vec<_> =
        all.filter_map(|ids| Some(node.progress(ids)?.subscription)).collect();
    let groups = node.state.flat_map_in_steps(&subscriptions, |state, row| {
        state.group(&row.group).map(|group| group_row(group, activity))
    });
    Rows { groups, subscriptions, ..Rows::default() }
}

/// Returns the timer at which a page of delayed messages starts, with its due time as Unix time.
/// `after` encodes the last timer that the previous page scanned, and is empty for the first page.
fn decode_delayed_cursor(after: &str) -> Result<wire::Timer, Status> {
    if after.is_empty() {
        return Ok(wire::Timer::default());
    }
    let Some((_, last)) =
        handle::decode_recall(after).filter(|decoded| decoded.1.due_ms < u64::MAX)
    else {
        return Err(Status::invalid_argument("`after` must be the `next` of the previous page"));
    };
    Ok(wire::Timer { offset: last.offset.saturating_add(1), ..last })
}

/// Returns a page of the delayed messages on one time scale. Blocks on the state store.
fn scan_delayed(
    node: &Node,
    is_listed: &dyn Fn(TopicId) -> bool,
    (scale, next_due): (TimeScale, state::NextDue),
    cursor: wire::Timer,
    count: usize,
) -> wire::ListDelayedResponse {
    let clock = node.state.clock_history();
    let due_ms = scale.due_at(if scale == TimeScale::Log {
        clock.to_log(WallTime(cursor.due_ms)).get()
    } else {
        cursor.due_ms
    });
    let first = next_due.get(scale);
    let from = if due_ms < first.due_ms { first } else { wire::Timer { due_ms, ..cursor } };
    let mut found = Vec::new();
    let mut scanned = 0;
    let mut next = String::new();
    state::timers_starting_at(node.raft.store(), &from, |timer, record, entry| {
        // Skip the timers that are not for delayed messages: those that trigger transaction
        // checks, and those that track the newest message of a key in a compacted topic.
        let is_delayed = !record.check && record.newest.is_none();
        if is_delayed && is_listed(record.topic_id()) {
            found.push((timer, record, entry.stored_at));
        }
        scanned += 1;
        if found.len() >= count || scanned >= TIMERS_MAX {
            next = handle::encode_recall(
                TopicId(0),
                &wire::Timer { due_ms: clock.due_to_wall(timer.due_ms).get(), ..timer },
            );
        }
        next.is_empty()
    });
    let messages = node.state.flat_map_in_steps(&found, |state, (timer, record, stored_at)| {
        Some(wire::DelayedMessage {
            topic: state.topics.get(&record.topic_id())?.record.name.clone(),
            message_id: String::from_utf8_lossy(&record.message_id).into_owned(),
            stored_ms: clock.to_wall(*stored_at).get(),
            due_ms: clock.due_to_wall(timer.due_ms).get(),
            recall_handle: handle::encode_recall(record.topic_id(), timer),
            broker_group: String::new(),
        })
    });
    wire::ListDelayedResponse { messages, next, ..Default::default() }
}

/// Returns the number of topics in all broker groups. The catalog has no internal topics.
fn cluster_topic_count(state: &state::State) -> u64 {
    let topic = wire::catalog_entry::Kind::Topic;
    let deleted_count = state.catalog.deletions().filter(|(_, kind, _)| *kind == topic).count();
    (state.catalog.count(topic) - deleted_count) as u64
}

fn to_send_latency([p50_ms, p99_ms, p999_ms]: [f64; 3]) -> wire::SendLatency {
    wire::SendLatency { p50_ms, p99_ms, p999_ms }
}

fn shutting_down() -> Status {
    Status::unavailable("this node is shutting down")
}

/// Estimates the time until a node's disk is full, assuming that the log keeps growing at its
/// average rate. Returns `None` if retention limits the log first, or if the log is empty or too
/// young for an estimate. A retention limit of 0 means unlimited.
fn disk_full_after_ms(
    member: &wire::MemberStatus,
    log_age_ms: u64,
    (retention_ms, retention_bytes): (u64, u64),
) -> Option<u64> {
    let status = member.status.as_ref().filter(|status| status.log_bytes > 0)?;
    let log_bytes = status.log_bytes as f64;
    let age_ms = log_age_ms as f64;
    let bound = |limit: u64, bytes: f64| if limit > 0 { bytes } else { f64::INFINITY };
    let max_log_bytes = bound(retention_ms, log_bytes * retention_ms as f64 / age_ms)
        .min(bound(retention_bytes, retention_bytes as f64));
    let free_bytes = status.disk_free_bytes.saturating_sub(member.disk_reserve_bytes) as f64;
    let is_filling = log_age_ms >= LOG_AGE_MIN_MS && max_log_bytes - log_bytes > free_bytes;
    is_filling.then(|| (free_bytes * age_ms / log_bytes) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_predicted_to_fill_unless_retention_limits_the_log() {
        const HOUR_MS: u64 = 3_600_000;
        let status =
            wire::NodeStatusResponse { log_bytes: 100, disk_free_bytes: 250, ..Default::default() };
        let member = wire::MemberStatus {
            status: Some(status),
            disk_reserve_bytes: 50,
            ..Default::default()
        };
        let after_ms = |retention_ms, retention_bytes| {
            disk_full_after_ms(&member, HOUR_MS, (retention_ms, retention_bytes))
        };
        assert_eq!(after_ms(0, 0), Some(2 * HOUR_MS));
        assert_eq!(after_ms(4 * HOUR_MS, 0), Some(2 * HOUR_MS));
        assert_eq!(after_ms(3 * HOUR_MS, 0), None);
        assert_eq!(after_ms(0, 300), None);
        assert_eq!(disk_full_after_ms(&member, 0, (0, 0)), None);
    }
}
