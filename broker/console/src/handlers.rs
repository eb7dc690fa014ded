//! Implements the `Console` service, which the HTTP port offers in addition to the admin API.
//! `raftmq/v1/console.proto` documents its methods.

use std::net::SocketAddr;
use std::time::Duration;

use raftmq_proto::raftmq::get_series_request::Subject;
use raftmq_proto::{ClientKey, raftmq as wire};
use tonic::{Request, Response, Status};

use crate::error::to_status;
use crate::part::{LEADER_TIMEOUT, PartHandler};
use crate::series::{self, Kind, RANGE_MAX_MS, Resampled};
use crate::{Console, clients, health, merge, stats};
use raftmq_admin::handlers::{run_blocking, validate_limit};
use raftmq_admin::service as admin_api;
use raftmq_admin::service::AdminResult;
use raftmq_admin::service::fan_out::BrokerGroups;
use raftmq_core::consume::Ack;
use raftmq_core::log::clock::now_ms;
use raftmq_core::node::Node;
use raftmq_core::request::{AuthContext, RequestContext, RequestName, Resources};
use raftmq_grpc as grpc;

/// The default number of items in a page.
pub(super) const COUNT_DEFAULT: u32 = 50;
pub(super) const COUNT_MAX: u32 = 100;
/// The maximum number of consumer groups in the statistics of a topic.
const TOPIC_GROUPS_MAX: usize = 1000;
/// The default length of the time range of a history.
const RANGE_DEFAULT_MS: u64 = 900_000;
const RANGE_MIN_MS: u64 = 60_000;
/// The timeout for sending, receiving, acknowledging and recalling messages. It must exceed the 20
/// s for which a receive may long poll.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);

/// Returns the key under which the HTTP requests of a user from one address count as one client.
pub(super) fn client_key(access: &AuthContext) -> ClientKey {
    ClientKey::new(access.user.as_deref(), &format!("http@{}", access.from))
}

/// The `Console` service for one authenticated HTTP request.
pub(super) struct ConsoleHandler {
    console: Console,
    access: AuthContext,
    address: String,
    /// Whether the request comes from a browser rather than a program.
    is_from_browser: bool,
    /// The broker group that the request selects, or `None` for all.
    broker_group: Option<String>,
}

impl ConsoleHandler {
    pub(super) fn new(
        console: Console,
        access: AuthContext,
        address: Option<SocketAddr>,
        is_from_browser: bool,
        broker_group: Option<String>,
    ) -> Self {
        let address = address.map_or_else(String::new, |address| address.to_string());
        Self { console, access, address, is_from_browser, broker_group }
    }

    fn node(&self) -> &Node {
        &self.console.service.node
    }

    fn authorize(&self, resources: Resources<'_>) -> Result<(), Status> {
        self.node()
            .authorize(&self.access, resources)
            .map_err(|error| admin_api::auth_status(&error))
    }

    fn request_context(&self, timeout: Duration) -> RequestContext {
        let anonymous = RequestContext::new(
            self.node(),
            client_key(&self.access),
            self.address.clone(),
            timeout,
        );
        RequestContext { language: "OTHER".to_owned(), access: self.access.clone(), ..anonymous }
    }

    fn audit<T>(&self, details: &admin_api::RequestJson, result: &Result<T, Status>) {
        if self.node().may_audit(&self.access) {
            let reason = result.as_ref().err().map(Status::message);
            admin_api::audit_change(&self.access, details, reason);
        }
    }

    /// Returns the service of this node's broker group. `timeout` limits its wait for the leader.
    fn local(&self, timeout: Duration) -> PartHandler {
        let caller = (self.console.service.clone(), self.request_context(timeout));
        PartHandler::new(self.node().clone(), Some(caller))
    }

    /// Returns the broker groups that the request covers. `method` is its permission key.
    async fn broker_groups(&self, method: &'static str) -> BrokerGroups<'_> {
        BrokerGroups::select(self.node(), method, self.broker_group.as_deref()).await
    }

    /// Rejects a request of a producer or consumer that this node's broker group cannot serve.
    async fn check_local(&self, topic: &str) -> Result<(), Status> {
        let node = self.node();
        let is_other = |name: &String| !name.is_empty() && *name != node.config.broker_group;
        let mut other = self.broker_group.clone().filter(is_other);
        let is_unknown = other.is_none() && node.state.read().topic(topic).is_none();
        if is_unknown && node.is_authorized(&self.access, Resources::topic(topic)) {
            other = node.ordered_topic_owner(topic).await;
        }
        other.map_or(Ok(()), |name| {
            Err(Status::failed_precondition(format!(
                "send this request for topic {topic} to a node of broker group {name}"
            )))
        })
    }
}

/// The merged series of all broker groups that have responded.
struct History {
    from_ms: u64,
    to_ms: u64,
    resampled: Resampled,
    missing_broker_groups: Vec<wire::MissingBrokerGroup>,
}

impl History {
    fn into_traffic(self) -> wire::TrafficHistory {
        let Self { from_ms, to_ms, resampled, missing_broker_groups } = self;
        let sample = |(time_ms, rates): (u64, Option<[f64; 2]>)| wire::TrafficSample {
            time_ms,
            sent_per_second: rates.map(|[sent, _]| sent),
            received_per_second: rates.map(|[_, received]| received),
        };
        let samples = resampled.steps.into_iter().map(sample).collect();
        let step_ms = resampled.step_ms;
        wire::TrafficHistory { samples, from_ms, to_ms, step_ms, missing_broker_groups }
    }

    fn into_lag(self) -> wire::LagHistory {
        let Self { from_ms, to_ms, resampled, missing_broker_groups } = self;
        let sample = |(time_ms, lag): (u64, Option<[f64; 2]>)| wire::LagSample {
            time_ms,
            lag_count: lag.map(|[count, _]| count as u64),
            lag_ms: lag.map(|[_, age_ms]| age_ms as u64),
        };
        let samples = resampled.steps.into_iter().map(sample).collect();
        let step_ms = resampled.step_ms;
        wire::LagHistory { samples, from_ms, to_ms, step_ms, missing_broker_groups }
    }
}

impl ConsoleHandler {
    /// Authorizes a request for the last `range_ms` of a series, and merges the broker groups.
    async fn history(&self, subject: Option<Subject>, range_ms: u64) -> Result<History, Status> {
        let (method, resources, kind) = match &subject {
            None => ("cluster_status", Resources::default(), Kind::Rates),
            Some(Subject::Topic(name)) => ("describe_topic", Resources::topic(name), Kind::Rates),
            Some(Subject::Group(name)) => ("describe_group", Resources::group(name), Kind::Lag),
        };
        self.authorize(resources)?;
        let range_ms = if range_ms == 0 { RANGE_DEFAULT_MS } else { range_ms };
        if !(RANGE_MIN_MS..=RANGE_MAX_MS).contains(&range_ms) {
            return Err(Status::invalid_argument(format!(
                "range_ms {range_ms} must be between {RANGE_MIN_MS} (1 minute) and {RANGE_MAX_MS} \
                 (24 hours)"
            )));
        }
        let broker_groups = self.broker_groups(method).await;
        let local = self.local(REQUEST_TIMEOUT);
        let to_ms = now_ms();
        let from_ms = to_ms.saturating_sub(range_ms);
        let request = wire::GetSeriesRequest { subject, from_ms };
        let parts = local.all::<wire::Series>(&broker_groups, &request).await?;
        let spans: Vec<_> = parts.found.iter().map(|(_, part)| part.spans.as_slice()).collect();
        let resampled = series::resample(&spans, from_ms, to_ms, kind);
        Ok(History { from_ms, to_ms, resampled, missing_broker_groups: parts.missing })
    }
}

#[tonic::async_trait]
impl wire::console_server::Console for ConsoleHandler {
    async fn get_overview(
        &self,
        request: Request<wire::GetOverviewRequest>,
    ) -> AdminResult<wire::Overview> {
        self.authorize(Resources::default())?;
        let request = request.into_inner();
        let local = self.local(LEADER_TIMEOUT);
        let parts = async {
            let broker_groups = self.broker_groups("cluster_status").await;
            local.all::<wire::OverviewPart>(&broker_groups, &request).await
        };
        let (parts, name_servers) = tokio::join!(parts, self.node().name_server_statuses());
        let overview = merge::overview(parts?);
        Ok(Response::new(health::assess(
            overview,
            name_servers,
            self.node().trusts_broker_groups(),
        )))
    }

    async fn get_traffic_history(
        &self,
        request: Request<wire::GetTrafficHistoryRequest>,
    ) -> AdminResult<wire::TrafficHistory> {
        Ok(Response::new(self.history(None, request.get_ref().range_ms).await?.into_traffic()))
    }

    async fn get_topic_traffic_history(
        &self,
        request: Request<wire::GetTopicTrafficHistoryRequest>,
    ) -> AdminResult<wire::TrafficHistory> {
        let wire::GetTopicTrafficHistoryRequest { topic, range_ms } = request.into_inner();
        let history = self.history(Some(Subject::Topic(topic)), range_ms).await?;
        Ok(Response::new(history.into_traffic()))
    }

    async fn get_topic_stats(
        &self,
        request: Request<wire::GetTopicStatsRequest>,
    ) -> AdminResult<wire::TopicStats> {
        let request = request.into_inner();
        let local = self.local(REQUEST_TIMEOUT);
        self.authorize(Resources::topic(&request.topic))?;
        let broker_groups = self.broker_groups("describe_topic").await;
        let mut stats =
            merge::topic_stats(local.all::<wire::TopicStats>(&broker_groups, &request).await?);
        let access =
            AuthContext { request: RequestName::Method("describe_group"), ..self.access.clone() };
        stats
            .groups
            .retain(|group| self.node().is_authorized(&access, Resources::group(&group.name)));
        stats.groups.truncate(TOPIC_GROUPS_MAX);
        Ok(Response::new(stats))
    }

    async fn list_clients(
        &self,
        request: Request<wire::ListClientsRequest>,
    ) -> AdminResult<wire::ListClientsResponse> {
        self.authorize(Resources::default())?;
        let request = request.into_inner();
        let local = self.local(REQUEST_TIMEOUT);
        let filter = clients::filter(&request)?;
        let broker_groups = self.broker_groups("cluster_status").await;
        let parts = local.all::<wire::ListClientsResponse>(&broker_groups, &request).await?;
        Ok(Response::new(clients::merge(parts, &filter)))
    }

    async fn list_name_servers(
        &self,
        _: Request<wire::ListNameServersRequest>,
    ) -> AdminResult<wire::ListNameServersResponse> {
        self.authorize(Resources::default())?;
        let name_servers = self.node().name_server_statuses().await;
        Ok(Response::new(wire::ListNameServersResponse { name_servers }))
    }

    async fn page_topics(
        &self,
        request: Request<wire::PageRequest>,
    ) -> AdminResult<wire::PageTopicsResponse> {
        self.authorize(Resources::default())?;
        let request = request.into_inner();
        let local = self.local(REQUEST_TIMEOUT);
        let count = page_size(&request, stats::topic_key)?;
        let broker_groups = self.broker_groups("list_topics").await;
        // The rows of a single broker group are paged in place, because there may be millions.
        let (snapshot, parts) = if broker_groups.is_local_only() {
            (Some(local.snapshot().await?), None)
        } else {
            (None, Some(local.all::<wire::PageTopicsResponse>(&broker_groups, &request).await?))
        };
        let page = run_blocking(self.node(), move |_| {
            let merged = parts.map(merge::topics).unwrap_or_default();
            let rows = snapshot.iter().flat_map(|snapshot| &snapshot.topics);
            let all = rows.map(|row| &row.stats).chain(&merged.topics);
            let (topics, total_count) = stats::page(all, &request, count, stats::topic_key);
            Ok(wire::PageTopicsResponse { topics, total_count, ..merged })
        });
        page.await.map(Response::new)
    }

    async fn page_groups(
        &self,
        request: Request<wire::PageRequest>,
    ) -> AdminResult<wire::PageGroupsResponse> {
        self.authorize(Resources::default())?;
        let request = request.into_inner();
        let local = self.local(REQUEST_TIMEOUT);
        let count = page_size(&request, stats::group_key)?;
        let broker_groups = self.broker_groups("list_groups").await;
        // The rows of a single broker group are paged in place, because there may be millions.
        let (snapshot, parts) = if broker_groups.is_local_only() {
            (Some(local.snapshot().await?), None)
        } else {
            (None, Some(local.all::<wire::PageGroupsResponse>(&broker_groups, &request).await?))
        };
        let page = run_blocking(self.node(), move |_| {
            let merged = parts.map(merge::groups).unwrap_or_default();
            let rows = snapshot.iter().flat_map(|snapshot| &snapshot.groups);
            let all = rows.map(|row| &row.stats).chain(&merged.groups);
            let (groups, total_count) = stats::page(all, &request, count, stats::group_key);
            Ok(wire::PageGroupsResponse { groups, total_count, ..merged })
        });
        page.await.map(Response::new)
    }

    async fn get_lag_history(
        &self,
        request: Request<wire::GetLagHistoryRequest>,
    ) -> AdminResult<wire::LagHistory> {
        let wire::GetLagHistoryRequest { group, range_ms } = request.into_inner();
        Ok(Response::new(self.history(Some(Subject::Group(group)), range_ms).await?.into_lag()))
    }

    async fn list_delayed(
        &self,
        request: Request<wire::ListDelayedRequest>,
    ) -> AdminResult<wire::ListDelayedResponse> {
        let request = request.into_inner();
        let local = self.local(REQUEST_TIMEOUT);
        // An empty name selects all topics, so the caller needs permission for all topics.
        self.authorize(Resources::topic(&request.topic))?;
        let count = validate_limit("count", request.count, COUNT_DEFAULT, COUNT_MAX)? as usize;
        let broker_groups = self.broker_groups("list_transactions").await;
        let parts = local.all::<wire::ListDelayedResponse>(&broker_groups, &request).await?;
        Ok(Response::new(merge::delayed(parts, count)))
    }

    async fn recall_delayed(
        &self,
        request: Request<wire::RecallDelayedRequest>,
    ) -> AdminResult<wire::RecallDelayedResponse> {
        let request = request.into_inner();
        self.authorize(Resources::topic(&request.topic))?;
        let broker_groups = self.broker_groups("recall_message").await;
        let local = self.local(REQUEST_TIMEOUT);
        let recalled = local.first::<wire::RecallDelayedResponse>(&broker_groups, &request).await;
        self.audit(&admin_api::RequestJson::from_message(&request), &recalled);
        recalled.map(Response::new)
    }

    async fn send(&self, request: Request<wire::SendRequest>) -> AdminResult<wire::SendResponse> {
        self.check_local(&request.get_ref().topic).await?;
        let service = &self.console.service;
        let context = self.request_context(REQUEST_TIMEOUT);
        let topic = request.get_ref().topic.clone();
        let sent = grpc::json_api::send(service, &context, request.into_inner()).await;
        let sent = sent.map_err(|error| to_status(&error));
        // Sends are audited only if they come from a browser, because programs would flood the
        // audit log.
        if self.is_from_browser {
            let id = sent.as_ref().map_or("", |sent| sent.message_id.as_str());
            let fields = serde_json::json!({ "topic": format!("{topic:.127}"), "message_id": id });
            self.audit(&admin_api::RequestJson::from_fields(&fields), &sent);
        }
        sent.map(Response::new)
    }

    async fn receive(
        &self,
        request: Request<wire::ReceiveRequest>,
    ) -> AdminResult<wire::ReceiveResponse> {
        self.check_local(&request.get_ref().topic).await?;
        let service = &self.console.service;
        let context = self.request_context(REQUEST_TIMEOUT);
        let received = grpc::json_api::receive(service, &context, request.into_inner()).await;
        received.map(Response::new).map_err(|error| to_status(&error))
    }

    async fn acknowledge(
        &self,
        request: Request<wire::AcknowledgeRequest>,
    ) -> AdminResult<wire::AcknowledgeResponse> {
        self.check_local(&request.get_ref().topic).await?;
        let wire::AcknowledgeRequest { topic, group, receipt_handles } = request.into_inner();
        let ack = Ack { topic, group, receipt_handles };
        let outcomes =
            self.console.service.call(&self.request_context(REQUEST_TIMEOUT), &ack).await;
        let outcomes = outcomes.map_err(|error| to_status(&error))?;
        let Some(first) = outcomes.iter().find_map(|outcome| outcome.as_ref().err()) else {
            return Ok(Response::new(wire::AcknowledgeResponse {}));
        };
        let rejected = outcomes.iter().enumerate().filter(|(_, outcome)| outcome.is_err());
        let indexes: Vec<_> = rejected.map(|(index, _)| index.to_string()).collect();
        let text = match outcomes.len() {
            1 => first.to_string(),
            count => format!(
                "{} of {count} messages were acknowledged; receipt_handles[{}] failed: {first}",
                count - indexes.len(),
                indexes.join(", ")
            ),
        };
        Err(Status::new(to_status(first).code(), text))
    }
}

/// Validates a request for a page of topics or consumer groups, and returns the size of the page.
fn page_size<T: Default>(request: &wire::PageRequest, key: stats::Key<T>) -> Result<u32, Status> {
    let order = request.order();
    if key(&T::default(), order).1.is_none() {
        let text = format!("this list has no order {}; see /v1/openapi.json", order.as_str_name());
        return Err(Status::invalid_argument(text));
    }
    if !request.after.is_empty() && (order != wire::page_request::Order::Name || request.reverse) {
        return Err(Status::invalid_argument(
            "`after` requires the order NAME without `reverse`; use `from` instead",
        ));
    }
    validate_limit("count", request.count, COUNT_DEFAULT, COUNT_MAX)
}
