//! The gRPC middleware that charges requests and their streams to the memory budgets of a server.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use hyper::{Request, Response};
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::connection_slots::ConnectionInfo;
use crate::limits::TRANSFER_TIMEOUT;
use crate::requests::RequestPermit;
use crate::streams::{StreamBudget, read_ahead};

/// The reason why a request was rejected while its body was being received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionError {
    /// The server, the connection or its tenant exceeded its memory limit.
    TooManyBytes,
    /// The request did not arrive within [`TRANSFER_TIMEOUT`]. Contains the error message.
    Timeout(String),
}

/// A callback that creates the permit for a new request.
type BeginRequest = dyn Fn(Option<&ConnectionInfo>) -> RequestPermit + Send + Sync;

/// A gRPC middleware that charges each request to a memory budget from its first byte until its
/// response is ready. It adds the [`RequestPermit`] to the request's extensions.
#[derive(Clone)]
pub struct BudgetedService<S> {
    service: S,
    begin: Arc<BeginRequest>,
    reject: fn(AdmissionError) -> Status,
    /// The budget for open streams, and the bytes that each stream of this service counts.
    streams: Option<(Arc<StreamBudget>, usize)>,
}

impl<S> BudgetedService<S> {
    /// Wraps `service`. `begin` creates the permit for each request, and `reject` converts an
    /// [`AdmissionError`] into the server's gRPC status.
    pub fn new(
        service: S,
        begin: impl Fn(Option<&ConnectionInfo>) -> RequestPermit + Send + Sync + 'static,
        reject: fn(AdmissionError) -> Status,
    ) -> Self {
        Self { service, begin: Arc::new(begin), reject, streams: None }
    }

    /// Also charges `bytes` to `budget` for each stream until its response has been sent. A stream
    /// that exceeds the budget fails with `RESOURCE_EXHAUSTED`.
    pub fn with_stream_budget(self, budget: Arc<StreamBudget>, bytes: usize) -> Self {
        Self { streams: Some((budget, bytes)), ..self }
    }
}

impl<S: NamedService> NamedService for BudgetedService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for BudgetedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // If a node forwarded the request, substitute the original client's address first, so that
        // limits, ACL policies and logs all see it.
        ConnectionInfo::apply_forwarded_address(&mut request);
        let connection = request.extensions().get::<ConnectionInfo>();
        let stream = self.streams.as_ref().zip(connection);
        let stream = stream.map(|((budget, bytes), connection)| {
            budget.open(connection, request.headers(), *bytes)
        });
        if matches!(stream, Some(None)) {
            // This response has no body, so a client cannot make it wait for flow control.
            let text = "the memory budget for open calls is exhausted; retry with backoff";
            return Box::pin(std::future::ready(Ok(Status::resource_exhausted(text).into_http())));
        }
        let permit = Arc::new((self.begin)(connection));
        // Only these two RPCs have a stream as their request. Only the first may be idle.
        let is_streaming = request.uri().path().ends_with("/Telemetry");
        let is_read_lazily =
            is_streaming || request.uri().path().ends_with("/ServerReflectionInfo");
        let reject = self.reject;
        let mut request = request.map(|body| {
            let body = if is_read_lazily { read_ahead(body, &permit) } else { body };
            let permit = permit.clone();
            Body::new(BudgetedBody { body, permit, reject, is_streaming, timer: None })
        });
        request.extensions_mut().insert(permit.clone());
        let response = self.service.call(request);
        Box::pin(async move {
            let response = response.await;
            drop(permit);
            match stream.flatten() {
                Some(stream) => response.map(|response| stream.hold_until_sent(response)),
                None => response,
            }
        })
    }
}

/// A request body that charges its bytes to a permit as they arrive, and enforces the transfer
/// timeout.
struct BudgetedBody {
    body: Body,
    permit: Arc<RequestPermit>,
    reject: fn(AdmissionError) -> Status,
    /// Whether the body is a stream of messages, between which the client may be idle indefinitely.
    is_streaming: bool,
    /// The timer that runs while a message is incomplete.
    timer: Option<Pin<Box<Sleep>>>,
}

impl hyper::body::Body for BudgetedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        match &frame {
            Poll::Ready(Some(Ok(frame))) => {
                if !self.permit.add(frame.data_ref().map_or(0, Bytes::len)) {
                    return Poll::Ready(Some(Err((self.reject)(AdmissionError::TooManyBytes))));
                }
            }
            Poll::Pending if self.is_streaming && self.permit.is_empty() => self.timer = None,
            Poll::Pending => {
                let reject = self.reject;
                let timer = self
                    .timer
                    .get_or_insert_with(|| Box::pin(tokio::time::sleep(TRANSFER_TIMEOUT)));
                let expired = timer.as_mut().poll(context);
                return expired.map(|()| {
                    let limit_s = TRANSFER_TIMEOUT.as_secs();
                    let text = format!("the request did not arrive within {limit_s} s");
                    Some(Err(reject(AdmissionError::Timeout(text))))
                });
            }
            Poll::Ready(_) => (),
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use http_body_util::StreamBody;

    use super::*;
    use crate::requests::RequestBudget;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn only_streaming_requests_may_be_idle_indefinitely() {
        for is_streaming in [false, true] {
            let idle_stream = tokio_stream::pending::<Result<Frame<Bytes>, Status>>();
            let permit = Arc::new(RequestBudget::new(MIB, MIB, 0).begin(None));
            let body = Body::new(StreamBody::new(idle_stream));
            let mut budgeted = BudgetedBody {
                body,
                permit,
                reject: |_| Status::cancelled(""),
                is_streaming,
                timer: None,
            };
            let is_pending = poll_fn(|context| {
                let frame = hyper::body::Body::poll_frame(Pin::new(&mut budgeted), context);
                Poll::Ready(frame.is_pending())
            });
            assert!(is_pending.await);
            assert_eq!(budgeted.timer.is_none(), is_streaming);
        }
    }
}
