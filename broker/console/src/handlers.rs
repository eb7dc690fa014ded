//! Implements the `Console` service, which the HTTP port offers in addition to the admin API.
//! `raftmq/v1/console.proto` documents its methods.

use std::net::SocketAddr;
use std::time::Duration;

use futures::TryFutureExt;
use raftmq_proto::raftmq::console_part_client::ConsolePartClient;
use raftmq_proto::raftmq::console_part_server::ConsolePart;
use raftmq_proto::{ClientKey, raftmq as wire};
use tonic::{Request, Response, Status};

use crate::error::to_status;
use crate::part::{LEADER_TIMEOUT, PartHandler};
use crate::{Console, merge, plot, stats};
use raftmq_core::admin::{run_blocking, validate_limit};
use raftmq_core::consume::Ack;
use raftmq_core::log::clock::now_ms;
use raftmq_core::node::Node;
use raftmq_core::request::{AuthContext, RequestContext, Resources};
use raftmq_core::service::admin_api;
use raftmq_core::service::admin_api::AdminResult;
use raftmq_core::service::admin_api::fan_out::{BrokerGroups, Part};
use raftmq_grpc as grpc;

/// The default number of items in a page.
pub(super) const COUNT_DEFAULT: u32 = 50;
pub(super) const COUNT_MAX: u32 = 100;
/// The maximum encoded size of another broker group's part of a response.
const PART_BYTES_MAX: usize = 64 << 20;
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
        PartHandler { console: self.console.clone(), caller: Some(self.request_context(timeout)) }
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

/// Calls `all` or `first` of `$broker_groups` with the method `$method` of `ConsolePart`.
macro_rules! fan_out {
    ($broker_groups:ident.$mode:ident, $local:ident.$method:ident($request:ident)) => {{
        let remote = |channel| -> Part<'static, _> {
            let client = ConsolePartClient::new(channel);
            let (mut client, request) =
                (client.max_decoding_message_size(PART_BYTES_MAX), $request.to_owned());
            Box::pin(async move { client.$method(request).await.map(Response::into_inner) })
        };
        let local = $local.$method(Request::new($request.to_owned())).map_ok(Response::into_inner);
        $broker_groups.$mode(Box::pin(local), &remote).await
    }};
}

#[tonic::async_trait]
impl wire::console_server::Console for ConsoleHandler {
    async fn get_overview(
        &self,
        request: Request<wire::GetOverviewRequest>,
    ) -> AdminResult<wire::Overview> {
        self.authorize(Resources::default())?;
        let (request, broker_groups) =
            (request.into_inner(), self.broker_groups("cluster_status").await);
        let local = self.local(LEADER_TIMEOUT);
        Ok(Response::new(merge::overview(fan_out!(
            broker_groups.all,
            local.get_overview(request)
        )?)))
    }

    async fn get_traffic_history(
        &self,
        request: Request<wire::GetTrafficHistoryRequest>,
    ) -> AdminResult<wire::TrafficHistory> {
        self.authorize(Resources::default())?;
        let (request, broker_groups) =
            (request.into_inner(), self.broker_groups("cluster_status").await);
        let local = self.local(REQUEST_TIMEOUT);
        let history =
            merge::traffic(fan_out!(broker_groups.all, local.get_traffic_history(request))?);
        let drawn = run_blocking(self.node(), move |_| {
            let samples = history.samples.iter();
            let sent = samples.clone().map(|sample| (sample.time_ms, sample.sent_per_second));
            let received = samples.map(|sample| (sample.time_ms, sample.received_per_second));
            let sent_svg = plot::draw(sent, &plot::COUNT, now_ms())?;
            let received_svg = plot::draw(received, &plot::COUNT, now_ms())?;
            Ok(wire::TrafficHistory { sent_svg, received_svg, ..history })
        });
        drawn.await.map(Response::new)
    }

    async fn page_topics(
        &self,
        request: Request<wire::PageRequest>,
    ) -> AdminResult<wire::PageTopicsResponse> {
        self.authorize(Resources::default())?;
        let (request, local) = (request.into_inner(), self.local(REQUEST_TIMEOUT));
        let (count, broker_groups) =
            (page_size(&request)?, self.broker_groups("list_topics").await);
        // The rows of a single broker group are paged in place, because there may be millions.
        let (snapshot, parts) = if broker_groups.is_local_only() {
            (Some(local.snapshot().await?), None)
        } else {
            (None, Some(fan_out!(broker_groups.all, local.page_topics(request))?))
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
        let (request, local) = (request.into_inner(), self.local(REQUEST_TIMEOUT));
        let (count, broker_groups) =
            (page_size(&request)?, self.broker_groups("list_groups").await);
        // The rows of a single broker group are paged in place, because there may be millions.
        let (snapshot, parts) = if broker_groups.is_local_only() {
            (Some(local.snapshot().await?), None)
        } else {
            (None, Some(fan_out!(broker_groups.all, local.page_groups(request))?))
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
        let (request, local) = (request.into_inner(), self.local(REQUEST_TIMEOUT));
        self.authorize(Resources::group(&request.group))?;
        let broker_groups = self.broker_groups("describe_group").await;
        let history = merge::lags(fan_out!(broker_groups.all, local.get_lag_history(request))?);
        let drawn = run_blocking(self.node(), move |_| {
            let samples = history.samples.iter();
            let counts = samples.clone().map(|sample| (sample.time_ms, sample.lag_count as f64));
            let ages = samples.map(|sample| (sample.time_ms, sample.lag_ms as f64));
            let count_svg = plot::draw(counts, &plot::COUNT, now_ms())?;
            let age_svg = plot::draw(ages, &plot::TIME, now_ms())?;
            Ok(wire::LagHistory { count_svg, age_svg, ..history })
        });
        drawn.await.map(Response::new)
    }

    async fn list_delayed(
        &self,
        request: Request<wire::ListDelayedRequest>,
    ) -> AdminResult<wire::ListDelayedResponse> {
        let (request, local) = (request.into_inner(), self.local(REQUEST_TIMEOUT));
        // An empty name selects all topics, so the caller needs permission for all topics.
        self.authorize(Resources::topic(&request.topic))?;
        let count = validate_limit("count", request.count, COUNT_DEFAULT, COUNT_MAX)? as usize;
        let broker_groups = self.broker_groups("list_transactions").await;
        let parts = fan_out!(broker_groups.all, local.list_delayed(request))?;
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
        let recalled = fan_out!(broker_groups.first, local.recall_delayed(request));
        self.audit(&admin_api::RequestJson::from_message(&request), &recalled);
        recalled.map(Response::new)
    }

    async fn send(&self, request: Request<wire::SendRequest>) -> AdminResult<wire::SendResponse> {
        self.check_local(&request.get_ref().topic).await?;
        let (service, context) = (&self.console.service, self.request_context(REQUEST_TIMEOUT));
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
        let (service, context) = (&self.console.service, self.request_context(REQUEST_TIMEOUT));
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
fn page_size(request: &wire::PageRequest) -> Result<u32, Status> {
    if !request.after.is_empty() && request.order() != wire::page_request::Order::Name {
        return Err(Status::invalid_argument(
            "`after` requires the order NAME; use `from` instead",
        ));
    }
    validate_limit("count", request.count, COUNT_DEFAULT, COUNT_MAX)
}
