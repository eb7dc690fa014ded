//! Admission control for gRPC client requests.
//!
//! Before a request reaches the service, this layer authenticates it, limits its size and arrival
//! time, and counts it against the node's memory budget. The codec checks the sizes of individual
//! fields (see `raftmq_proto::limits`).

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use raftmq_proto::limits::RejectedRequest;
use raftmq_proto::raftmq::transaction_service_server::TransactionServiceServer;
use raftmq_proto::signature::SignedRequest;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_server::MessagingServiceServer;
use raftmq_transport::{
    AdmissionError, BudgetedService, ConnectionInfo, UserId, confirm_arrival, hold_until_sent,
    read_ahead, track_response,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use crate::codes;
use crate::messaging::MessagingService;
use raftmq_core::admission::memory::{RequestPermit, ResponsePermit, request_budget_exceeded};
use raftmq_core::request::{Operation, RequestError, operation};
use raftmq_core::service::Service as BrokerService;

/// The operation under which a failed authentication is logged. The method sets its own afterwards.
const GRPC_CALL: &Operation = &Operation { name: "gRPC call", ..*operation::UNKNOWN };

/// The maximum size of a send request in bytes: 16 MiB of messages plus encoding overhead.
const SEND_BYTES_MAX: usize = 17 << 20;
/// The maximum size of a lite subscription request in bytes, which is enough for 100,000 names of
/// 64 bytes.
const LITE_BYTES_MAX: usize = 8 << 20;
/// The maximum size of any other request in bytes.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The memory of an open stream in bytes: its task, its handler and the initial codec buffers.
pub const STREAM_BYTES: usize = 16 << 10;

type Server = MessagingServiceServer<MessagingService>;
type CommitServer = TransactionServiceServer<MessagingService>;

/// The client API service, wrapped with authentication and per-method size limits.
#[derive(Clone)]
pub struct AdmissionLayer {
    /// The broker, in an `Arc` because the HTTP router clones this service for each request.
    broker: Arc<BrokerService>,
    sends: Server,
    lite: Server,
    others: Server,
    commits: CommitServer,
}

impl AdmissionLayer {
    /// Wraps `service` with authentication, size limits and the node's request memory budget.
    pub fn new(service: MessagingService) -> BudgetedService<Self> {
        let broker = service.service.clone();
        broker.with_budgets(Self::without_budgets(service), admission_error_status, STREAM_BYTES)
    }

    fn without_budgets(service: MessagingService) -> Self {
        let server = Server::new(service.clone());
        Self {
            broker: Arc::new(service.service.clone()),
            commits: CommitServer::new(service).max_decoding_message_size(SEND_BYTES_MAX),
            sends: server.clone().max_decoding_message_size(SEND_BYTES_MAX),
            lite: server.clone().max_decoding_message_size(LITE_BYTES_MAX),
            others: server.max_decoding_message_size(REQUEST_BYTES_MAX),
        }
    }
}

impl NamedService for AdmissionLayer {
    const NAME: &'static str = Server::NAME;
}

impl Service<http::Request<Body>> for AdmissionLayer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next();
        let is_streaming = matches!(method, Some("Telemetry" | "ReceiveMessage" | "PullMessage"));
        let mut server = match method {
            Some("SendMessage") => self.sends.clone(),
            Some("SyncLiteSubscription") => self.lite.clone(),
            _ => self.others.clone(),
        };
        let commits = (method == Some("CommitTransaction")).then(|| self.commits.clone());
        let broker = self.broker.clone();
        Box::pin(async move {
            let (mut head, mut body) = request.into_parts();
            let headers = &head.headers;
            let connection = head.extensions.get::<ConnectionInfo>();
            // Authenticate before reading the body, so that requests without a valid signature are
            // cheap to reject.
            let signed = || SignedRequest::from_headers(headers);
            let access = {
                let mut access = pin!(broker.authenticate(GRPC_CALL.request(), connection, signed));
                match futures::poll!(&mut access) {
                    Poll::Ready(access) => access,
                    // Authentication is throttled, and the body keeps arriving in the meantime.
                    Poll::Pending => {
                        if let Some(permit) = head.extensions.get::<Arc<RequestPermit>>() {
                            body = read_ahead(body, permit);
                        }
                        access.await
                    }
                }
            };
            let access = match access {
                Ok(access) => access,
                Err(error) => {
                    return Ok(raftmq_proto::move_error_to_body(error_status(&error).into_http()));
                }
            };
            // With access control, authentication has protected the connection from eviction.
            if access.user.is_none()
                && let Some(connection) = connection
            {
                connection.protect_connection();
            }
            let call = connection.map(ConnectionInfo::begin_request);
            if let Some(user) = &access.user {
                if let Some(permit) = head.extensions.get::<Arc<RequestPermit>>() {
                    permit.charge_to(UserId::new(user));
                }
                head.extensions.insert(access);
            }
            let request = http::Request::from_parts(head, body);
            let response = match commits {
                Some(mut commits) => commits.call(request),
                None => server.call(request),
            };
            response.await.map(|response| {
                let response = raftmq_proto::move_error_to_body(response);
                // Only responses that may be large carry a permit that charges them to the memory
                // budget. The others take less memory than their requests.
                let is_counted = response.extensions().get::<Arc<ResponsePermit>>().is_some();
                let response = hold_until_sent::<ResponsePermit>(response);
                let response = confirm_arrival(response);
                let Some(mut call) = call else { return response };
                if !is_streaming {
                    call.complete();
                }
                if is_streaming || is_counted { track_response(response, call) } else { response }
            })
        })
    }
}

/// An [`AdmissionLayer`] to which the router sends the requests of `raftmq.v1.TransactionService`.
#[derive(Clone)]
pub struct TransactionLayer(AdmissionLayer);

impl TransactionLayer {
    /// Wraps `service` as [`AdmissionLayer::new`] does.
    pub fn new(service: MessagingService) -> BudgetedService<Self> {
        let broker = service.service.clone();
        let layer = Self(AdmissionLayer::without_budgets(service));
        broker.with_budgets(layer, admission_error_status, STREAM_BYTES)
    }
}

impl NamedService for TransactionLayer {
    const NAME: &'static str = CommitServer::NAME;
}

impl Service<http::Request<Body>> for TransactionLayer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = <AdmissionLayer as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.call(request)
    }
}

fn error_status(error: &RequestError) -> Status {
    RejectedRequest { code: codes::code(error), message: error.to_string() }.into()
}

fn admission_error_status(error: AdmissionError) -> Status {
    match error {
        AdmissionError::TooManyBytes => error_status(&request_budget_exceeded()),
        AdmissionError::Timeout(message) => {
            RejectedRequest { code: Code::RequestTimeout, message }.into()
        }
    }
}
