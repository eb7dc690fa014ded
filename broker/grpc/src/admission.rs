//! Admission control for gRPC client requests.
//!
//! Before a request reaches the service, this layer authenticates it, limits its size and arrival
//! time, and counts it against the node's memory budget. The codec checks the sizes of individual
//! fields (see `raftmq_proto::limits`).

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use raftmq_proto::limits::RejectedRequest;
use raftmq_proto::signature::SignedRequest;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_server::MessagingServiceServer;
use raftmq_transport::{
    AdmissionError, BudgetedService, ConnectionInfo, hold_until_sent, track_response,
};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use crate::codes;
use crate::messaging::MessagingService;
use raftmq_core::admission::memory::{ResponsePermit, request_budget_exceeded};
use raftmq_core::node::Node;
use raftmq_core::request::{RequestError, RequestName};

/// The maximum size of a send request in bytes: 16 MiB of messages plus encoding overhead.
const SEND_BYTES_MAX: usize = 17 << 20;
/// The maximum size of a lite subscription request in bytes, which is enough for 100,000 names of
/// 64 bytes.
const LITE_BYTES_MAX: usize = 8 << 20;
/// The maximum size of any other request in bytes.
const REQUEST_BYTES_MAX: usize = 1 << 20;

type Server = MessagingServiceServer<MessagingService>;

/// The client API service, wrapped with authentication and per-method size limits.
#[derive(Clone)]
pub struct AdmissionLayer {
    /// The node, in an `Arc` because the HTTP router clones this service for each request.
    node: Arc<Node>,
    sends: Server,
    lite: Server,
    others: Server,
}

impl AdmissionLayer {
    /// Wraps `service` with authentication, size limits and the node's request memory budget.
    pub fn new(service: MessagingService) -> BudgetedService<Self> {
        let node = Arc::new(service.service.node.clone());
        let memory = node.memory.clone();
        let reserve = move |connection: Option<&ConnectionInfo>| {
            memory.request_permit(connection.map(ConnectionInfo::requester).unwrap_or_default())
        };
        let server = Server::new(service);
        let layer = Self {
            node,
            sends: server.clone().max_decoding_message_size(SEND_BYTES_MAX),
            lite: server.clone().max_decoding_message_size(LITE_BYTES_MAX),
            others: server.max_decoding_message_size(REQUEST_BYTES_MAX),
        };
        BudgetedService::new(layer, reserve, admission_error_status)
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

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next();
        let is_streaming = matches!(method, Some("Telemetry" | "ReceiveMessage" | "PullMessage"));
        let mut server = match method {
            Some("SendMessage") => self.sends.clone(),
            Some("SyncLiteSubscription") => self.lite.clone(),
            _ => self.others.clone(),
        };
        let node = self.node.clone();
        Box::pin(async move {
            let (headers, connection) =
                (request.headers(), request.extensions().get::<ConnectionInfo>());
            // Authenticate before reading the body, so that requests without a valid signature are
            // cheap to reject.
            let signed = || SignedRequest::from_headers(headers);
            let access = match node
                .authenticate(RequestName::Method("gRPC call"), connection, signed)
                .await
            {
                Ok(access) => access,
                Err(error) => {
                    return Ok(raftmq_proto::move_error_to_body(error_status(&error).into_http()));
                }
            };
            // The client is authenticated. At the connection limit, the listener evicts unprotected
            // connections first.
            if let Some(connection) = connection {
                connection.protect_connection();
            }
            let call = connection.map(ConnectionInfo::begin_request);
            if access.user.is_some() {
                request.extensions_mut().insert(access);
            }
            server.call(request).await.map(|response| {
                let response = raftmq_proto::move_error_to_body(response);
                // Only responses that may be large carry a permit that charges them to the memory
                // budget. The others take less memory than their requests.
                let is_counted = response.extensions().get::<Arc<ResponsePermit>>().is_some();
                let response = hold_until_sent::<ResponsePermit>(response);
                let Some(mut call) = call else { return response };
                if !is_streaming {
                    call.complete();
                }
                if is_streaming || is_counted { track_response(response, call) } else { response }
            })
        })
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
