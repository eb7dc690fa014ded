//! Admission control for gRPC client requests.
//!
//! Before a request reaches the service, this layer authenticates it, limits its size and arrival
//! time, and counts it against the node's memory budget. The codec checks the sizes of individual
//! fields (see `raftmq_proto::limits`).

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;

use raftmq_listener::Caller as Connection;
use raftmq_listener::Counted;
use raftmq_listener::Hindrance;
use raftmq_listener::answered_at_end;
use raftmq_listener::hold_until_sent;
use raftmq_proto::limits::Refused;
use raftmq_proto::signature::Signed;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_server::MessagingServiceServer;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http;
use tonic::server::NamedService;

use super::codes;
use super::messaging::MessagingService;
use crate::call::Access;
use crate::call::Refusal;
use crate::call::RequestName;
use crate::node::Node;
use crate::node::memory::HeldAnswer;
use crate::node::memory::too_many_bytes;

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
pub(crate) struct Intake {
    /// The node, in an `Arc` because the HTTP router clones this service for each request.
    node: Arc<Node>,
    sends: Server,
    lite: Server,
    others: Server,
}

impl Intake {
    pub(crate) fn new(service: MessagingService) -> Counted<Self> {
        let node = Arc::new(service.service.node.clone());
        let memory = node.memory.clone();
        let begin = move |from: Option<&Connection>| memory.request(from.map(|it| it.address));
        let server = Server::new(service);
        let intake = Self {
            node,
            sends: server.clone().max_decoding_message_size(SEND_BYTES_MAX),
            lite: server.clone().max_decoding_message_size(LITE_BYTES_MAX),
            others: server.max_decoding_message_size(REQUEST_BYTES_MAX),
        };
        Counted::new(intake, begin, hindered)
    }
}

impl NamedService for Intake {
    const NAME: &'static str = Server::NAME;
}

impl Service<http::Request<Body>> for Intake {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next();
        let is_answered_in_parts =
            matches!(method, Some("Telemetry" | "ReceiveMessage" | "PullMessage"));
        let server = match method {
            Some("SendMessage") => &mut self.sends,
            Some("SyncLiteSubscription") => &mut self.lite,
            _ => &mut self.others,
        };
        let connection = request.extensions().get::<Connection>();
        // Authenticate before reading the body, so that requests without a valid signature are
        // cheap to reject.
        let signed = || Signed::of_headers(request.headers());
        let from = connection.map_or(Access::default().from, |it| it.address.ip());
        let access = match self.node.authenticate(RequestName::Method("gRPC call"), from, signed) {
            Ok(access) => access,
            Err(refusal) => {
                let answer = raftmq_proto::refusal_in_body(refused(&refusal).into_http());
                return Box::pin(std::future::ready(Ok(answer)));
            }
        };
        // When the port is full, the listener evicts only connections that are not marked as kept.
        if let Some(connection) = connection {
            connection.keep_connection();
        }
        let call = connection.map(Connection::begin_call);
        if access.user.is_some() {
            request.extensions_mut().insert(access);
        }
        let answer = server.call(request);
        Box::pin(async move {
            answer.await.map(|answer| {
                let answer = raftmq_proto::refusal_in_body(answer);
                // Small responses are not counted against the budget, because they take less memory
                // than their requests.
                let is_counted = answer.extensions().get::<Arc<HeldAnswer>>().is_some();
                let answer = hold_until_sent::<HeldAnswer>(answer);
                let Some(mut call) = call else { return answer };
                if !is_answered_in_parts {
                    call.answered();
                }
                match is_answered_in_parts || is_counted {
                    true => answered_at_end(answer, call),
                    false => answer,
                }
            })
        })
    }
}

fn refused(refusal: &Refusal) -> Status {
    Refused { code: codes::code(refusal), message: refusal.to_string() }.into()
}

fn hindered(hindrance: Hindrance) -> Status {
    match hindrance {
        Hindrance::TooManyBytes => refused(&too_many_bytes()),
        Hindrance::TooSlow(message) => Refused { code: Code::RequestTimeout, message }.into(),
    }
}
