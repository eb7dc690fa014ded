//! Admission control: limits the memory held by requests. Any client can connect, and some requests
//! that are forwarded to brokers are large.

use raftmq_listener::Caller;
use raftmq_listener::HeldRequest;
use raftmq_listener::Hindrance;
use raftmq_listener::Requests;
use raftmq_listener::Role;
use raftmq_proto::limits::Refused;
use raftmq_proto::v2::Code;
use tonic::Status;

/// The total bytes of requests that are being received or forwarded. Brokers and other peers each
/// have a separate budget of this size.
const BYTES_MAX: usize = 48 << 20;
/// The request bytes allowed per connection: one maximum-size registration plus some headroom.
const CONNECTION_BYTES_MAX: usize = 20 << 20;
/// Extra bytes above the total and per-connection limits, reserved for small requests.
const SMALL_BYTES_MAX: usize = 16 << 20;

/// Creates the request budgets and returns a function that issues a permit for each request.
pub(crate) fn room() -> impl Fn(Option<&Caller>) -> HeldRequest + Clone + Send + Sync + 'static {
    let requests = || Requests::new(BYTES_MAX, CONNECTION_BYTES_MAX, SMALL_BYTES_MAX);
    let (brokers, others) = (requests(), requests());
    move |caller: Option<&Caller>| {
        let is_broker = caller.is_some_and(|caller| caller.role == Role::Node);
        let requests = if is_broker { &brokers } else { &others };
        requests.begin(caller.map(|caller| caller.address))
    }
}

/// Converts an admission failure to the gRPC status that rejects the request.
pub(crate) fn hindered(hindrance: Hindrance) -> Status {
    let (code, message) = match hindrance {
        Hindrance::TooManyBytes => {
            metrics::counter!("raftmq_requests_refused_total", "cause" => "request_bytes")
                .increment(1);
            let text = "name server memory limit for requests reached; retry with backoff";
            (Code::TooManyRequests, text.to_owned())
        }
        Hindrance::TooSlow(text) => (Code::RequestTimeout, text),
    };
    Refused { code, message }.into()
}
