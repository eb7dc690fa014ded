//! The `MessagingService` of the gRPC client API (`GrpcMessagingApplication` in the RocketMQ
//! proxy). Each method translates its request for the `Service` and encodes the result.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use raftmq_proto::limits::LABEL_BYTES_MAX;
use raftmq_proto::raftmq::{GroupRoute, RouteTopic};
use raftmq_proto::time::WallTime;
use raftmq_proto::v2::{Code, QueryOffsetPolicy, TransactionResolution};
use raftmq_proto::{ClientKey, header, names, route, v2};
use raftmq_transport::ConnectionInfo;
use tokio::time::Instant;
use tonic::codegen::BoxStream;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::client_kind::ClientKind;
use crate::receive::qualified_name;
use crate::{codes, message, receive, subscribe_lite, telemetry};
use raftmq_core::admission::memory::{
    MESSAGE_OVERHEAD_BYTES, RequestPermit, ResponsePermit, request_budget_exceeded,
};
use raftmq_core::api_types::parse_enum;
use raftmq_core::clients::traffic::ClientConnection;
use raftmq_core::consume::{
    Ack, ChangeInvisible, ClientTermination, CommitOffset, ForwardToDeadLetter, GetOffset,
    Position, QueryOffset,
};
use raftmq_core::log::Record;
use raftmq_core::produce::{EndTransaction, Recall, Resolution, SendMessages, Stored};
use raftmq_core::request::{
    AuthContext, BrokerRequest, InvalidMessage, Operation, RequestContext, RequestError, Resources,
    operation,
};
use raftmq_core::service::Service;

/// The values of `x-mq-language` that clients send although they are not in the API's `Language`
/// enum.
const OTHER_LANGUAGES: &[&str] = &["DOTNET", "GO", "HTTP", "OTHER"];
/// The timeout of a request that has no `grpc-timeout` header.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The maximum timeout. Some streams set a deadline of decades, which would overflow the clock on
/// some systems.
const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// The implementation of the gRPC client API.
#[derive(Clone)]
pub struct MessagingService {
    pub(super) service: Service,
}

/// A response type with a status field, which can report an error instead of a result.
pub(super) trait StatusResponse: prost::Message + Default {
    fn with_status(self, status: v2::Status) -> Self;
}

macro_rules! impl_status_response {
    ($($answer:ident),* $(,)?) => {
        $(impl StatusResponse for v2::$answer {
            fn with_status(mut self, status: v2::Status) -> Self {
                self.status = Some(status);
                self
            }
        })*
    };
}

impl_status_response!(
    QueryRouteResponse,
    HeartbeatResponse,
    SendMessageResponse,
    QueryAssignmentResponse,
    AckMessageResponse,
    ForwardMessageToDeadLetterQueueResponse,
    UpdateOffsetResponse,
    GetOffsetResponse,
    QueryOffsetResponse,
    EndTransactionResponse,
    NotifyClientTerminationResponse,
    ChangeInvisibleDurationResponse,
    RecallMessageResponse,
    SyncLiteSubscriptionResponse,
);

impl MessagingService {
    /// Creates the gRPC front end of `service`. It does not authenticate requests; wrap it in
    /// [`AdmissionLayer`](crate::AdmissionLayer) for that.
    pub fn new(service: Service) -> Self {
        Self { service }
    }

    /// Builds the context for a request to `method`, and records that the client is alive.
    ///
    /// # Errors
    /// Returns an error if the client ID is missing or too long.
    pub(super) fn context<T>(
        &self,
        method: &'static Operation,
        request: &Request<T>,
    ) -> Result<RequestContext, RequestError> {
        let metadata = request.metadata();
        let client_id = header(metadata, "x-mq-client-id");
        if client_id.trim().is_empty() {
            return Err(RequestError::NoClientId);
        }
        if client_id.len() > LABEL_BYTES_MAX {
            return Err(RequestError::LongClientId(client_id.len()));
        }
        let access = request.extensions().get::<AuthContext>().cloned().unwrap_or_default();
        let client_key = ClientKey::new(access.user.as_deref(), client_id);
        self.service.touch_client(&client_key);
        let connection = request.extensions().get::<ConnectionInfo>();
        let address = connection.map(|info| info.address);
        Ok(RequestContext {
            language: language(metadata).to_owned(),
            namespace: header(metadata, names::NAMESPACE_HEADER).to_owned(),
            response_permit: self.service.response_permit(address, &client_key),
            client_key,
            address: address.map_or_else(String::new, |address| address.to_string()),
            connection: connection.map(|info| ClientConnection::new("grpc", info)),
            deadline: Instant::now() + timeout(metadata),
            access: AuthContext { request: method.request(), ..access },
            reads_own_log: false,
            consumes_in_place: false,
        })
    }

    /// Returns the memory permit for the response. A request without a valid context gets an
    /// anonymous permit, because its error response is tiny.
    fn response_permit(
        &self,
        caller: &Result<RequestContext, RequestError>,
    ) -> Arc<ResponsePermit> {
        let anonymous = |_: &RequestError| self.service.response_permit(None, "");
        caller.as_ref().map_or_else(anonymous, |caller| caller.response_permit.clone())
    }

    /// Runs the handler of a unary method and records its metrics under the name `method`. An error
    /// becomes a status in the response body.
    pub(super) async fn handle_unary<Q, A, F>(
        &self,
        method: &'static Operation,
        request: Request<Q>,
        handler: impl FnOnce(RequestContext, Q) -> F,
    ) -> Result<Response<A>, Status>
    where
        A: StatusResponse,
        F: Future<Output = Result<A, RequestError>>,
    {
        let started = std::time::Instant::now();
        let caller = self.context(method, &request);
        let permit = self.response_permit(&caller);
        let result = match caller {
            Ok(caller) => handler(caller, request.into_inner()).await,
            Err(error) => Err(error),
        };
        record_outcome(&self.service, method.name, started, result.as_ref().err());
        let response =
            result.unwrap_or_else(|error| A::default().with_status(codes::status(&error)));
        Ok(match permit.reserve_unless_small(response.encoded_len()).await {
            Some(permit) => permit.into_response(response),
            None => Response::new(response),
        })
    }

    /// Stores the messages of a request, and returns each with its position.
    pub(super) async fn store(
        &self,
        caller: &RequestContext,
        request: v2::SendMessageRequest,
    ) -> Result<impl Iterator<Item = (Record, Stored)> + use<>, RequestError> {
        let mut messages = Vec::with_capacity(request.messages.len());
        for sent in request.messages {
            let topic = qualified_name(caller, sent.topic.as_ref());
            let store_host = &self.service.config().client_advertise;
            messages.push(message::from_client(sent, topic, &caller.address, store_host)?);
        }
        let topic = messages.first().ok_or(InvalidMessage::NoMessage)?.topic.clone();
        // Register the producer for the topic, so that it can receive transaction checks. A check
        // contains the half message, so first verify that the producer may send to the topic.
        if messages.iter().any(is_half) {
            self.service.authorize(&caller.access, Resources::topic(&topic))?;
            self.service.record_published_topics(&caller.client_key, vec![topic.clone()]);
        }
        let messages = self.service.encode_messages(caller, &topic, messages).await?;
        let options = message::send_options();
        let send = SendMessages { options, ..SendMessages::new(topic, messages, None) };
        let stored = self.service.send(caller, &send).await?;
        Ok(send.messages.into_iter().zip(stored))
    }

    async fn send(
        &self,
        caller: &RequestContext,
        request: v2::SendMessageRequest,
    ) -> Result<v2::SendMessageResponse, RequestError> {
        let entry = |(message, stored): (Record, Stored)| v2::SendResultEntry {
            status: Some(codes::ok()),
            message_id: message.message_id.clone(),
            transaction_id: if is_half(&message) {
                message.message_id.clone()
            } else {
                String::new()
            },
            // A delayed or half message is not in a queue yet, and gets offset -1.
            offset: stored.offset.get() as i64,
            recall_handle: stored.recall_handle,
        };
        let entries = self.store(caller, request).await?.map(entry).collect();
        Ok(v2::SendMessageResponse { status: Some(codes::ok()), entries })
    }

    async fn ack(
        &self,
        caller: RequestContext,
        request: v2::AckMessageRequest,
    ) -> Result<v2::AckMessageResponse, RequestError> {
        let handle = |entry: &v2::AckMessageEntry| entry.receipt_handle.clone();
        let ack = Ack {
            topic: qualified_name(&caller, request.topic.as_ref()),
            group: qualified_name(&caller, request.group.as_ref()),
            receipt_handles: request.entries.iter().map(handle).collect(),
        };
        let outcomes = self.service.ack(&caller, &ack).await.map_err(map_delivery_error)?;
        let entry = |(entry, outcome): (v2::AckMessageEntry, Result<(), RequestError>)| {
            let status = outcome.map_or_else(|error| codes::status(&error), |()| codes::ok());
            v2::AckMessageResultEntry {
                message_id: entry.message_id,
                receipt_handle: entry.receipt_handle,
                status: Some(status),
            }
        };
        let entries: Vec<_> = request.entries.into_iter().zip(outcomes).map(entry).collect();
        Ok(v2::AckMessageResponse { status: Some(overall_status(&entries)), entries })
    }

    /// Returns the routes of the broker group and the topic, creating the topic first if automatic
    /// creation applies.
    async fn route(
        &self,
        caller: &RequestContext,
        topic: &v2::Resource,
        listener: Option<&str>,
    ) -> Result<(GroupRoute, RouteTopic), RequestError> {
        let topic = qualified_name(caller, Some(topic));
        let resources = Resources::topic(&topic);
        self.service.authorize(&caller.access, resources)?;
        self.service.validate_names(resources)?;
        if self.service.may_auto_create(&caller.access, resources) {
            self.service.ensure_exists(caller, resources).await?;
        }
        self.service.try_catch_up().await;
        let group = self.service.route_on(listener)?;
        let found = self.service.any_topic_route(&topic);
        Ok((group, found.ok_or(RequestError::TopicNotFound(topic))?))
    }

    /// Directs the client to the endpoints that it has `used`, if its listener echoes them. Only the
    /// first address is repeated, because the response has a copy of it for every queue.
    fn echo_endpoints<'a>(
        &self,
        listener: Option<&str>,
        used: Option<v2::Endpoints>,
        queues: impl Iterator<Item = &'a mut v2::MessageQueue>,
    ) {
        let mut used = used.unwrap_or_default();
        used.addresses.truncate(1);
        let is_valid = used.addresses.iter().any(|address| address.host.len() <= LABEL_BYTES_MAX);
        if is_valid && self.service.config().echoes_endpoints(listener) {
            for broker in queues.filter_map(|queue| queue.broker.as_mut()) {
                broker.endpoints = Some(used.clone());
            }
        }
    }

    async fn heartbeat(
        &self,
        caller: RequestContext,
        request: v2::HeartbeatRequest,
    ) -> Result<v2::HeartbeatResponse, RequestError> {
        let group = qualified_name(&caller, request.group.as_ref());
        if !group.is_empty() {
            self.service.authorize(&caller.access, Resources::group(&group))?;
        }
        let kind = ClientKind::from_wire(request.client_type());
        // Some clients do not resend their settings after a node restart. The heartbeat contains
        // enough to register them as alive.
        let registered = self.service.client_profile(&caller.client_key);
        let reported = || kind.map(|kind| telemetry::profile(&caller, kind, &group));
        let profile = registered.or_else(reported);
        let mut profile = profile.ok_or_else(|| unknown_client(&caller))?;
        let is_producer = profile.options.is_producer;
        if !is_producer && !group.is_empty() && profile.groups.is_empty() {
            // The client was evicted from its group, and is now authorized again.
            profile.groups.entry(group.clone()).or_default();
        }
        self.service.register_client(&caller, profile)?;
        // Without authentication, only a host recorded for the client may terminate it. Record this
        // one, because a heartbeat that a name server forwards comes from another host than the
        // client's settings did.
        self.service.record_client_host(&caller);
        if !is_producer {
            match self.service.ensure_exists(&caller, Resources::group(&group)).await {
                Ok(()) => self.service.join_broadcast(&caller, &group).await,
                // A missing group is reported when the client receives.
                Err(RequestError::GroupNotFound(_)) => (),
                Err(error) => return Err(error),
            }
        }
        Ok(v2::HeartbeatResponse { status: Some(codes::ok()) })
    }
}

/// Returns the memory of a message in addition to its encoded size. Its keys and properties count
/// from the start, because the request may wait or be rejected before `Service` charges for them.
fn overhead_bytes(message: &v2::Message) -> usize {
    let keys = message.system_properties.as_ref().map_or(0, |system| system.keys.len());
    MESSAGE_OVERHEAD_BYTES + (keys + message.user_properties.len()) * size_of::<String>()
}

fn is_half(message: &raftmq_proto::raftmq::Message) -> bool {
    message.message_type() == raftmq_proto::raftmq::MessageType::Transaction
}

fn unknown_client(caller: &RequestContext) -> RequestError {
    RequestError::UnknownClient(caller.client_key.id().to_owned())
}

/// Maps the error of a request about a delivery. A deleted topic or consumer group is reported as
/// an invalid receipt handle, because push consumers retry every other error forever.
fn map_delivery_error(error: RequestError) -> RequestError {
    match error {
        RequestError::TopicNotFound(_) | RequestError::GroupNotFound(_) => {
            RequestError::ForeignReceipt
        }
        other => other,
    }
}

/// Returns the status that all entries share, or `MULTIPLE_RESULTS` if their codes differ.
fn overall_status(entries: &[v2::AckMessageResultEntry]) -> v2::Status {
    let mut statuses = entries.iter().filter_map(|entry| entry.status.clone());
    let Some(first) = statuses.next() else {
        let text = "an acknowledgement request must have at least one entry".to_owned();
        return codes::status(&RequestError::Invalid(text));
    };
    if statuses.all(|status| status.code == first.code) {
        first
    } else {
        let text = "the entries have different results";
        v2::Status { code: Code::MultipleResults.into(), message: text.to_owned() }
    }
}

/// Returns the client's language, or `unknown` for an unrecognized value. This bounds the
/// cardinality of the metric label.
fn language(metadata: &MetadataMap) -> &str {
    let language = header(metadata, "x-mq-language");
    let is_known =
        OTHER_LANGUAGES.contains(&language) || v2::Language::from_str_name(language).is_some();
    if is_known { language } else { "unknown" }
}

/// Returns how long the client waits for the response.
fn timeout(metadata: &MetadataMap) -> Duration {
    parse_timeout(header(metadata, "grpc-timeout")).unwrap_or(TIMEOUT_DEFAULT).min(TIMEOUT_MAX)
}

/// Parses the value of a `grpc-timeout` header, which consists of up to 8 digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let value: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(value.checked_mul(3600)?),
        "M" => Duration::from_secs(value.checked_mul(60)?),
        "S" => Duration::from_secs(value),
        "m" => Duration::from_millis(value),
        "u" => Duration::from_micros(value),
        "n" => Duration::from_nanos(value),
        _ => return None,
    })
}

fn record_outcome(
    service: &Service,
    method: &'static str,
    started: std::time::Instant,
    error: Option<&RequestError>,
) {
    let code = error.map_or("ok", |error| codes::code(error).as_str_name());
    service.record_request("grpc", method, code, started.elapsed());
    if let Some(error) = error {
        tracing::debug!(method = method, code, reason = %error, "rejected a gRPC request");
    }
}

/// Returns the layout of queues and broker addresses that suits the requesting client.
fn shape<T>(request: &Request<T>) -> route::Shape {
    route::Shape::for_client(request.metadata(), SystemTime::now())
}

type GrpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl v2::messaging_service_server::MessagingService for MessagingService {
    async fn query_route(
        &self,
        request: Request<v2::QueryRouteRequest>,
    ) -> GrpcResult<v2::QueryRouteResponse> {
        let shape = shape(&request);
        let listener = ConnectionInfo::listener_of(&request).map(str::to_owned);
        let metadata = request.metadata().clone();
        self.handle_unary(operation::QUERY_ROUTE, request, async |caller, request| {
            let topic = request.topic.clone().unwrap_or_default();
            let (group, found) = self.route(&caller, &topic, listener.as_deref()).await?;
            // A client sends heartbeats only along its routes, and the topic's broker groups need them.
            let name = qualified_name(&caller, Some(&topic));
            let used = request.endpoints.clone();
            let request = v2::QueryRouteRequest { endpoints: None, ..request };
            let request = Request::from_parts(metadata, Default::default(), request);
            let mut message_queues =
                self.service.cluster_queues(&name, &request, listener.as_deref()).await?;
            message_queues.iter_mut().for_each(|queue| queue.topic = Some(topic.clone()));
            if message_queues.is_empty() {
                let queues = route::message_queues(&group, &found, &topic, shape).collect();
                message_queues = route::prefer_leaders(queues, shape);
            }
            self.echo_endpoints(listener.as_deref(), used, message_queues.iter_mut());
            Ok(v2::QueryRouteResponse { status: Some(codes::ok()), message_queues })
        })
        .await
    }

    async fn query_assignment(
        &self,
        request: Request<v2::QueryAssignmentRequest>,
    ) -> GrpcResult<v2::QueryAssignmentResponse> {
        let shape = shape(&request);
        let listener = ConnectionInfo::listener_of(&request).map(str::to_owned);
        let metadata = request.metadata().clone();
        self.handle_unary(operation::QUERY_ASSIGNMENT, request, async |caller, request| {
            let names = [&request.topic, &request.group]
                .map(|resource| qualified_name(&caller, resource.as_ref()));
            let subject = Resources::topic_and_group(&names[0], &names[1]);
            self.service.authorize(&caller.access, subject)?;
            self.service.validate_names(subject)?;
            let topic = request.topic.clone().unwrap_or_default();
            let (group, found) = self.route(&caller, &topic, listener.as_deref()).await?;
            // A push consumer asks the brokers of its route in turn, and receives only from those
            // in the latest response. Every broker must therefore list all broker groups.
            let used = request.endpoints.clone();
            let request = v2::QueryAssignmentRequest { endpoints: None, ..request };
            let request = Request::from_parts(metadata, Default::default(), request);
            let mut assignments =
                self.service.cluster_assignments(&request, listener.as_deref()).await?;
            let mut lists_own_group = false;
            for queue in assignments.iter_mut().filter_map(|one| one.message_queue.as_mut()) {
                queue.topic = Some(topic.clone());
                let broker = queue.broker.as_ref().map_or("", |broker| &broker.name);
                lists_own_group |= route::broker_group_of(broker) == group.broker_group;
            }
            if !lists_own_group && (assignments.is_empty() || self.service.stores_topic(&names[0]))
            {
                assignments.extend(route::assignments(&group, &found, &topic, shape));
            }
            let queues = assignments.iter_mut().filter_map(|one| one.message_queue.as_mut());
            self.echo_endpoints(listener.as_deref(), used, queues);
            Ok(v2::QueryAssignmentResponse { status: Some(codes::ok()), assignments })
        })
        .await
    }

    async fn heartbeat(
        &self,
        request: Request<v2::HeartbeatRequest>,
    ) -> GrpcResult<v2::HeartbeatResponse> {
        self.handle_unary(operation::HEARTBEAT, request, |caller, request| {
            self.heartbeat(caller, request)
        })
        .await
    }

    async fn send_message(
        &self,
        request: Request<v2::SendMessageRequest>,
    ) -> GrpcResult<v2::SendMessageResponse> {
        let reservation = RequestPermit::from_request(&request);
        self.handle_unary(operation::SEND_MESSAGE, request, async |caller, request| {
            let bytes = request.messages.iter().map(overhead_bytes).sum();
            if reservation.as_ref().is_some_and(|reservation| !reservation.add(bytes)) {
                return Err(request_budget_exceeded());
            }
            self.send(&caller, request).await
        })
        .await
    }

    type ReceiveMessageStream = BoxStream<receive::ReceiveItem>;

    async fn receive_message(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> GrpcResult<Self::ReceiveMessageStream> {
        let caller = self.context(operation::RECEIVE_MESSAGE, &request);
        let permit = self.response_permit(&caller);
        let reservation = RequestPermit::from_request(&request);
        let service = self.service.clone();
        let connection = request.extensions().get::<raftmq_transport::ConnectionInfo>();
        let watch = match connection {
            Some(connection) if request.get_ref().auto_renew => {
                connection.watch_arrival().map(Arc::new)
            }
            _ => None,
        };
        let body_watch = watch.clone();
        let empty_code = receive::empty_code(language(request.metadata()), request.get_ref());
        let request = request.into_inner();
        let responses = async move {
            let started = std::time::Instant::now();
            let mut delivered = None;
            let received = async {
                let mut caller = caller?;
                let receive = receive::parse_receive(&service, &request, &caller).await?;
                if request.long_polling_timeout.is_none() {
                    caller.deadline -= receive::deadline_margin(caller.remaining(), receive.wait);
                }
                let messages = service.receive(&caller, &receive).await?;
                delivered = Some((receive.receipt_handles(&messages), caller.deadline));
                let queue = request.message_queue.as_ref();
                let topic = queue.and_then(|queue| queue.topic.clone()).unwrap_or_default();
                receive::convert(&service, &caller, messages, topic, receive.invisible, |message| {
                    message.to_response()
                })
                .await
            };
            let received = received.await;
            drop(reservation);
            record_outcome(&service, "receive_message", started, received.as_ref().err());
            if received.is_err() {
                delivered = None;
            }
            let responses = receive::receive_responses(received, empty_code);
            // The broker extends the invisible time only of messages that the client has received.
            // After its deadline, the client discards the response, for example because this node was frozen.
            let mut delivered = delivered.filter(|(handles, _)| !handles.is_empty());
            let sent = std::iter::from_fn(move || {
                let (handles, _) = delivered
                    .take()
                    .filter(|(_, deadline)| tokio::time::Instant::now() < *deadline)?;
                let service = service.clone();
                let confirm = move || service.confirm_deliveries(&handles);
                match &body_watch {
                    Some(watch) => watch.on_arrival(confirm),
                    None => confirm(),
                }
                None
            });
            futures::stream::iter(responses.map(Ok).chain(sent))
        };
        // Return the stream before long polling starts, because clients wait for the response
        // headers.
        let mut response = permit
            .into_response(Box::pin(responses.flatten_stream()) as Self::ReceiveMessageStream);
        if let Some(watch) = watch {
            response.extensions_mut().insert(watch);
        }
        Ok(response)
    }

    async fn ack_message(
        &self,
        request: Request<v2::AckMessageRequest>,
    ) -> GrpcResult<v2::AckMessageResponse> {
        self.handle_unary(operation::ACK_MESSAGE, request, |caller, request| {
            self.ack(caller, request)
        })
        .await
    }

    async fn change_invisible_duration(
        &self,
        request: Request<v2::ChangeInvisibleDurationRequest>,
    ) -> GrpcResult<v2::ChangeInvisibleDurationResponse> {
        // Some clients adopt the response's receipt handle even on error, so the old handle is
        // echoed in that case.
        let receipt_handle = request.get_ref().receipt_handle.clone();
        let response = self.handle_unary(
            operation::CHANGE_INVISIBLE_DURATION,
            request,
            async |caller, request| {
                let invisible =
                    receive::invisible_duration(request.invisible_duration, Duration::ZERO)?;
                let change = ChangeInvisible {
                    topic: qualified_name(&caller, request.topic.as_ref()),
                    group: qualified_name(&caller, request.group.as_ref()),
                    invisible,
                    suspend: request.suspend(),
                    receipt_handle: request.receipt_handle,
                };
                let changed = self.service.call(&caller, &change).await;
                let receipt_handle = changed.map_err(map_delivery_error)?;
                let status = Some(codes::ok());
                Ok(v2::ChangeInvisibleDurationResponse { status, receipt_handle })
            },
        );
        let mut response = response.await?;
        if response.get_ref().receipt_handle.is_empty() {
            response.get_mut().receipt_handle = receipt_handle;
        }
        Ok(response)
    }

    async fn forward_message_to_dead_letter_queue(
        &self,
        request: Request<v2::ForwardMessageToDeadLetterQueueRequest>,
    ) -> GrpcResult<v2::ForwardMessageToDeadLetterQueueResponse> {
        let method = operation::FORWARD_MESSAGE_TO_DEAD_LETTER_QUEUE;
        self.handle_unary(method, request, async |caller, request| {
            let forward = ForwardToDeadLetter {
                topic: qualified_name(&caller, request.topic.as_ref()),
                group: qualified_name(&caller, request.group.as_ref()),
                receipt_handle: request.receipt_handle,
            };
            let forwarded = self.service.call(&caller, &forward).await;
            let status = match forwarded.map_err(map_delivery_error) {
                Ok(()) => codes::ok(),
                // Report an invalid receipt handle as success: clients retry this request until it
                // succeeds, and some block the rest of the received batch until then. If the
                // message still exists, it is redelivered automatically.
                Err(error) if codes::code(&error) == Code::InvalidReceiptHandle => {
                    v2::Status { message: error.to_string(), ..codes::ok() }
                }
                Err(error) => return Err(error),
            };
            Ok(v2::ForwardMessageToDeadLetterQueueResponse { status: Some(status) })
        })
        .await
    }

    type PullMessageStream = BoxStream<receive::PullItem>;

    async fn pull_message(
        &self,
        request: Request<v2::PullMessageRequest>,
    ) -> GrpcResult<Self::PullMessageStream> {
        let started = std::time::Instant::now();
        let caller = self.context(operation::PULL_MESSAGE, &request);
        let permit = self.response_permit(&caller);
        let request = request.into_inner();
        let pulled = async {
            let caller = caller?;
            let pull = receive::parse_pull(&self.service, &request, &caller).await?;
            let pulled = self.service.pull(&caller, &pull).await?;
            let topic = request.message_queue.and_then(|queue| queue.topic).unwrap_or_default();
            receive::convert_pulled(&self.service, &caller, pulled, topic).await
        };
        let pulled = pulled.await;
        record_outcome(&self.service, "pull_message", started, pulled.as_ref().err());
        let responses = receive::pull_responses(pulled);
        Ok(permit.into_response(Box::pin(futures::stream::iter(responses.map(Ok)))))
    }

    async fn update_offset(
        &self,
        request: Request<v2::UpdateOffsetRequest>,
    ) -> GrpcResult<v2::UpdateOffsetResponse> {
        self.handle_unary(operation::UPDATE_OFFSET, request, async |caller, request| {
            let queue = request.message_queue.unwrap_or_default();
            let commit = CommitOffset {
                topic: qualified_name(&caller, queue.topic.as_ref()),
                group: qualified_name(&caller, request.group.as_ref()),
                queue_id: queue.id.into(),
                offset: request.offset,
                has_joined: false,
                reader: None,
                may_predate_restore: true,
            };
            self.service.call(&caller, &commit).await?;
            Ok(v2::UpdateOffsetResponse { status: Some(codes::ok()) })
        })
        .await
    }

    async fn get_offset(
        &self,
        request: Request<v2::GetOffsetRequest>,
    ) -> GrpcResult<v2::GetOffsetResponse> {
        self.handle_unary(operation::GET_OFFSET, request, async |caller, request| {
            let queue = request.message_queue.unwrap_or_default();
            let get = GetOffset {
                topic: qualified_name(&caller, queue.topic.as_ref()),
                group: qualified_name(&caller, request.group.as_ref()),
                queue_id: queue.id.into(),
                may_start_at_first: false,
                start: None,
            };
            let offset = self.service.call(&caller, &get).await?.get() as i64;
            Ok(v2::GetOffsetResponse { status: Some(codes::ok()), offset })
        })
        .await
    }

    async fn query_offset(
        &self,
        request: Request<v2::QueryOffsetRequest>,
    ) -> GrpcResult<v2::QueryOffsetResponse> {
        self.handle_unary(operation::QUERY_OFFSET, request, async |caller, request| {
            let policy =
                parse_enum::<QueryOffsetPolicy>("offset policy", request.query_offset_policy)?;
            let position = match (policy, request.timestamp) {
                (QueryOffsetPolicy::Beginning, _) => Position::Begin,
                (QueryOffsetPolicy::End, _) => Position::End,
                (QueryOffsetPolicy::Timestamp, Some(time)) => {
                    Position::Time(WallTime(message::to_ms_floor(time)))
                }
                (QueryOffsetPolicy::Timestamp, None) => {
                    let text = "the TIMESTAMP offset policy requires a timestamp";
                    return Err(RequestError::Invalid(text.to_owned()));
                }
            };
            let queue = request.message_queue.unwrap_or_default();
            let topic = qualified_name(&caller, queue.topic.as_ref());
            let queue_id = queue.id.into();
            let query = QueryOffset { topic, queue_id, position };
            let offset = self.service.call(&caller, &query).await?.get() as i64;
            Ok(v2::QueryOffsetResponse { status: Some(codes::ok()), offset })
        })
        .await
    }

    async fn end_transaction(
        &self,
        request: Request<v2::EndTransactionRequest>,
    ) -> GrpcResult<v2::EndTransactionResponse> {
        self.handle_unary(operation::END_TRANSACTION, request, async |caller, request| {
            let resolution = parse_enum::<TransactionResolution>("resolution", request.resolution)?;
            let end = EndTransaction {
                topic: qualified_name(&caller, request.topic.as_ref()),
                is_check_response: request.source() == v2::TransactionSource::SourceServerCheck,
                transaction_id: request.transaction_id,
                resolution: match resolution {
                    TransactionResolution::Commit => Resolution::Commit,
                    TransactionResolution::Rollback => Resolution::Rollback,
                    TransactionResolution::Unspecified => Resolution::Unknown,
                },
            };
            if end.has_effect() {
                self.service.call(&caller, &end).await?;
            }
            Ok(v2::EndTransactionResponse { status: Some(codes::ok()) })
        })
        .await
    }

    type TelemetryStream = BoxStream<v2::TelemetryCommand>;

    async fn telemetry(
        &self,
        request: Request<Streaming<v2::TelemetryCommand>>,
    ) -> GrpcResult<Self::TelemetryStream> {
        Ok(Response::new(match self.context(operation::TELEMETRY, &request) {
            Ok(caller) => telemetry::serve(self.service.clone(), caller, request),
            Err(error) => telemetry::error_stream(&error),
        }))
    }

    /// Unregisters a client that is shutting down, and makes the messages that the broker kept
    /// invisible for it visible again.
    async fn notify_client_termination(
        &self,
        request: Request<v2::NotifyClientTerminationRequest>,
    ) -> GrpcResult<v2::NotifyClientTerminationResponse> {
        self.handle_unary(operation::NOTIFY_CLIENT_TERMINATION, request, async |caller, _| {
            let id = &caller.client_key;
            if !self.service.is_client_owned_by(id, &caller.address)
                || !self.service.remove_client(id)
            {
                return Err(unknown_client(&caller));
            }
            self.service.call(&caller, &ClientTermination { group: None }).await?;
            Ok(v2::NotifyClientTerminationResponse { status: Some(codes::ok()) })
        })
        .await
    }

    async fn recall_message(
        &self,
        request: Request<v2::RecallMessageRequest>,
    ) -> GrpcResult<v2::RecallMessageResponse> {
        self.handle_unary(operation::RECALL_MESSAGE, request, async |caller, request| {
            let topic = qualified_name(&caller, request.topic.as_ref());
            let recall = Recall { topic, recall_handle: request.recall_handle };
            let message_id = self.service.recall(&caller, &recall).await?;
            Ok(v2::RecallMessageResponse { status: Some(codes::ok()), message_id })
        })
        .await
    }

    async fn sync_lite_subscription(
        &self,
        request: Request<v2::SyncLiteSubscriptionRequest>,
    ) -> GrpcResult<v2::SyncLiteSubscriptionResponse> {
        self.handle_unary(operation::SYNC_LITE_SUBSCRIPTION, request, async |caller, request| {
            let names = [&request.topic, &request.group]
                .map(|resource| qualified_name(&caller, resource.as_ref()));
            let subscribe = subscribe_lite::from_client(request, names)?;
            self.service.call(&caller, &subscribe).await?;
            Ok(v2::SyncLiteSubscriptionResponse { status: Some(codes::ok()) })
        })
        .await
    }
}

#[cfg(test)]
mod tests;
