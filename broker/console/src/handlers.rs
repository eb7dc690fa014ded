//! Implements the `Console` service, which the HTTP port offers in addition to the admin API.
//! `raftmq/v1/console.proto` documents its methods.

use std::time::Duration;

use raftmq_diagnostics::lag::Samples;
use raftmq_proto::raftmq::audit_event;
use raftmq_proto::{ClientKey, raftmq as wire};
use raftmq_transport::ConnectionInfo;
use tonic::{Request, Response, Status};

use crate::{Console, health};
use raftmq_admin::client_error::to_status;
use raftmq_admin::replica::Replica;
use raftmq_admin::service as admin_api;
use raftmq_admin::service::AdminResult;
use raftmq_admin::statistics::Statistics;
use raftmq_core::admission::memory::request_budget_exceeded;
use raftmq_core::clients::traffic::ClientConnection;
use raftmq_core::consume::Ack;
use raftmq_core::request::{AuthContext, RequestContext, Resources};
use raftmq_core::service::Service;
use raftmq_grpc as grpc;

/// The maximum number of consumer groups in the statistics of a topic.
const TOPIC_GROUPS_MAX: usize = 1000;
/// The time for which the overview waits for the leader. It is short, because the overview is also
/// useful without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_millis(800);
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
    connection: Option<ClientConnection>,
    /// Whether the request comes from a browser rather than a program.
    is_from_browser: bool,
    /// The broker group that the request selects, or `None` for all.
    broker_group: Option<String>,
}

impl ConsoleHandler {
    pub(super) fn new(
        console: Console,
        access: AuthContext,
        connection: Option<&ConnectionInfo>,
        is_from_browser: bool,
        broker_group: Option<String>,
    ) -> Self {
        let address = connection.map_or_else(String::new, |info| info.address.to_string());
        let connection = connection.map(|info| ClientConnection::new("http", info));
        Self { console, access, address, connection, is_from_browser, broker_group }
    }

    fn service(&self) -> &Service {
        &self.console.service
    }

    fn authorize(&self, resources: Resources<'_>) -> Result<(), Status> {
        self.service()
            .authorize(&self.access, resources)
            .map_err(|error| admin_api::auth_status(&error))
    }

    fn request_context(&self, timeout: Duration) -> RequestContext {
        let anonymous =
            self.service().context(client_key(&self.access), self.address.clone(), timeout);
        RequestContext {
            language: "OTHER".to_owned(),
            access: self.access.clone(),
            connection: self.connection.clone(),
            ..anonymous
        }
    }

    /// Records a client request that has succeeded. A denial is recorded where it occurs.
    fn audit<T>(&self, details: &admin_api::RequestJson, result: &Result<T, Status>) {
        if result.is_ok() {
            self.service().audit_action(&self.access, audit_event::Kind::Change, details, "done");
        }
    }

    /// Returns the statistics of the selected broker groups. `timeout` limits the wait for the leader.
    fn statistics(&self, timeout: Duration) -> Statistics {
        Statistics::new(self.service(), self.request_context(timeout), self.broker_group.clone())
    }
}

#[tonic::async_trait]
impl wire::console_server::Console for ConsoleHandler {
    async fn get_overview(
        &self,
        _: Request<wire::GetOverviewRequest>,
    ) -> AdminResult<wire::Overview> {
        self.authorize(Resources::default())?;
        let visibility = self.service().visibility(&self.access);
        let statistics = self.statistics(LEADER_TIMEOUT);
        let replica = Replica::new(self.service());
        let (overview, name_servers) =
            tokio::join!(statistics.overview(), replica.name_server_statuses());
        let overview = health::complete(overview?, name_servers, replica.trusts_broker_groups());
        Ok(Response::new(if visibility.sees_cluster() {
            overview
        } else {
            health::without_cluster_details(overview)
        }))
    }

    async fn get_traffic_history(
        &self,
        request: Request<wire::GetTrafficHistoryRequest>,
    ) -> AdminResult<wire::TrafficHistory> {
        self.authorize(Resources::default())?;
        let range_ms = request.get_ref().range_ms;
        self.statistics(REQUEST_TIMEOUT).traffic_history(None, range_ms).await.map(Response::new)
    }

    async fn get_topic_traffic_history(
        &self,
        request: Request<wire::GetTopicTrafficHistoryRequest>,
    ) -> AdminResult<wire::TrafficHistory> {
        let wire::GetTopicTrafficHistoryRequest { topic, range_ms } = request.into_inner();
        self.authorize(Resources::topic(&topic))?;
        self.statistics(REQUEST_TIMEOUT)
            .traffic_history(Some(topic), range_ms)
            .await
            .map(Response::new)
    }

    async fn get_topic_stats(
        &self,
        request: Request<wire::GetTopicStatsRequest>,
    ) -> AdminResult<wire::TopicStats> {
        let request = request.into_inner();
        self.authorize(Resources::topic(&request.topic))?;
        let mut stats = self.statistics(REQUEST_TIMEOUT).topic(&request).await?;
        stats.groups.truncate(TOPIC_GROUPS_MAX);
        Ok(Response::new(stats))
    }

    async fn list_name_servers(
        &self,
        _: Request<wire::ListNameServersRequest>,
    ) -> AdminResult<wire::ListNameServersResponse> {
        self.authorize(Resources::default())?;
        let name_servers = Replica::new(self.service()).name_server_statuses().await;
        Ok(Response::new(wire::ListNameServersResponse { name_servers }))
    }

    async fn page_topics(
        &self,
        request: Request<wire::PageRequest>,
    ) -> AdminResult<wire::PageTopicsResponse> {
        self.authorize(Resources::default())?;
        self.statistics(REQUEST_TIMEOUT).topics(request.into_inner()).await.map(Response::new)
    }

    async fn page_groups(
        &self,
        request: Request<wire::PageRequest>,
    ) -> AdminResult<wire::PageGroupsResponse> {
        self.authorize(Resources::default())?;
        self.statistics(REQUEST_TIMEOUT).groups(request.into_inner()).await.map(Response::new)
    }

    async fn get_lag_history(
        &self,
        request: Request<wire::GetLagHistoryRequest>,
    ) -> AdminResult<wire::LagHistory> {
        let wire::GetLagHistoryRequest { group, range_ms } = request.into_inner();
        self.authorize(Resources::group(&group))?;
        self.statistics(REQUEST_TIMEOUT).lag_history(group, range_ms).await.map(Response::new)
    }

    async fn diagnose_lag(
        &self,
        request: Request<wire::DiagnoseLagRequest>,
    ) -> AdminResult<wire::LagDiagnosis> {
        let origin = admin_api::AdminOrigin::Client(self.access.clone());
        let admin = Replica::new(self.service()).into_admin_service(origin).cluster_wide();
        let (metadata, extensions, wire::DiagnoseLagRequest { group }) = request.into_parts();
        let describe = || {
            let message = wire::DescribeGroupRequest { name: group.clone(), local: false };
            admin.describe_group(Request::from_parts(metadata.clone(), extensions.clone(), message))
        };
        // The response holds the memory permit of the first sample.
        let (_, before, _permits) = describe().await?.into_parts();
        let started_at = tokio::time::Instant::now();
        tokio::time::sleep(Samples::interval_after(&before)).await;
        let after = describe().await?.into_inner();
        Ok(Response::new(Samples { before, after, interval: started_at.elapsed() }.diagnose()))
    }

    async fn list_delayed(
        &self,
        request: Request<wire::ListDelayedRequest>,
    ) -> AdminResult<wire::ListDelayedResponse> {
        let request = request.into_inner();
        self.authorize(Resources::listed_topic(&request.topic))?;
        self.statistics(REQUEST_TIMEOUT).delayed_messages(&request).await.map(Response::new)
    }

    async fn recall_delayed(
        &self,
        request: Request<wire::RecallDelayedRequest>,
    ) -> AdminResult<wire::RecallDelayedResponse> {
        let request = request.into_inner();
        self.authorize(Resources::topic(&request.topic))?;
        let recalled = self.statistics(REQUEST_TIMEOUT).recall(&request).await;
        self.audit(&admin_api::RequestJson::from_message(&request), &recalled);
        recalled.map(Response::new)
    }

    async fn send(&self, request: Request<wire::SendRequest>) -> AdminResult<wire::SendResponse> {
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
        let service = &self.console.service;
        let context = self.request_context(REQUEST_TIMEOUT);
        if self.is_from_browser || self.access.person.is_some() {
            let asked = admin_api::RequestJson::from_message(request.get_ref());
            let recorded =
                service.audit_request(&self.access, audit_event::Kind::Read, &asked).await;
            recorded.map_err(|error| to_status(&error))?;
        }
        let received = grpc::json_api::receive(service, &context, request.into_inner()).await;
        received.map(Response::new).map_err(|error| to_status(&error))
    }

    async fn commit_transaction(
        &self,
        request: Request<wire::CommitTransactionRequest>,
    ) -> AdminResult<wire::CommitTransactionResponse> {
        let request = request.into_inner();
        let context = self.request_context(REQUEST_TIMEOUT);
        let permit = self.service().request_permit_for(&context.response_permit);
        if !permit.add(grpc::json_api::commit_overhead_bytes(&request)) {
            return Err(to_status(&request_budget_exceeded()));
        }
        let id = format!("{:.127}", request.transaction_id);
        let committed = grpc::json_api::commit(self.service(), &context, request).await;
        let committed = committed.map_err(|error| to_status(&error));
        if self.is_from_browser {
            let fields = serde_json::json!({ "transaction_id": id });
            self.audit(&admin_api::RequestJson::from_fields(&fields), &committed);
        }
        committed.map(Response::new)
    }

    async fn acknowledge(
        &self,
        request: Request<wire::AcknowledgeRequest>,
    ) -> AdminResult<wire::AcknowledgeResponse> {
        let wire::AcknowledgeRequest { topic, group, receipt_handles } = request.into_inner();
        let ack = Ack { topic, group, receipt_handles };
        let outcomes = self.console.service.ack(&self.request_context(REQUEST_TIMEOUT), &ack).await;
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
