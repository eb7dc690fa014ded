//! Forwards client requests to brokers.
//!
//! The number of in-flight requests is bounded, and no single user or IP address can use all of
//! them. No connection or state is kept between requests. `super::messaging` selects the
//! brokers.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftmq_proto::signature::SignedRequest;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::{Code, Status};
use raftmq_transport::{ConnectionInfo, Quota, Requester, Tenant, UserId};
use tokio_stream::{Stream, StreamExt};
use tonic::codegen::BoxStream;
use tonic::metadata::{KeyRef, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Streaming};

use crate::response_budget::{BUDGET_EXHAUSTED, ResponseBudget, ResponsePermit, reserve_next};
use crate::route_table::NoRoute;

/// The maximum number of in-flight unary requests. Each opens a separate connection.
const REQUESTS_MAX: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout of a forwarded unary request, equal to the clients' request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Forwarding stops once this many brokers have accepted a request without responding, because the
/// request itself may be what crashes them.
const LOST_RESPONSES_MAX: usize = 2;

/// The maximum size of one response or stream item: a 4 MiB message body plus its properties.
const ITEM_BYTES_MAX: usize = 5 << 20;
/// The maximum number of in-flight streams (receive, pull and telemetry), which are long-lived.
const STREAMS_MAX: usize = 1024;
/// The HTTP/2 flow control window towards a broker. The broker buffers anything beyond it until the
/// client reads.
const WINDOW_BYTES: u32 = 64 << 10;

/// The gRPC header that contains the client's timeout.
const TIMEOUT_HEADER: &str = "grpc-timeout";

pub(crate) struct Forwarder {
    requests: Arc<Quota<Tenant>>,
    streams: Arc<Quota<Tenant>>,
}

/// Returns the user that a request names, or else its IP address. The name server cannot verify the
/// user, but a broker with access control rejects a false claim at once, which frees the permit.
fn tenant<T>(request: &Request<T>) -> Tenant {
    let connection = request.extensions().get::<ConnectionInfo>().map(|caller| caller.address);
    let signed = SignedRequest::from_headers(request.metadata().as_ref());
    Requester { connection, user: signed.map(|signed| UserId::new(signed.access_key)) }.tenant()
}

impl Default for Forwarder {
    fn default() -> Self {
        Self { requests: Quota::new(REQUESTS_MAX), streams: Quota::new(STREAMS_MAX) }
    }
}

impl Forwarder {
    /// Forwards a unary request to each broker in order until one succeeds. Otherwise returns the
    /// last broker's response.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if too many requests are in flight, and `HaNotAvailable` if the
    /// last broker tried does not respond.
    pub(crate) async fn unary<Req, Res, F, Fut>(
        &self,
        brokers: Vec<String>,
        mut request: Request<Req>,
        call: F,
        status: fn(&Res) -> &Option<Status>,
    ) -> Result<Res, (Code, String)>
    where
        Req: Clone,
        F: Fn(MessagingServiceClient<Channel>, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Res>, tonic::Status>>,
    {
        let Some(_permit) = self.requests.try_acquire(Some(tenant(&request))) else {
            let text = format!(
                "too many forwarded requests (limit {REQUESTS_MAX} in total, lower per user or IP address)"
            );
            return Err((Code::TooManyRequests, text));
        };
        request.set_timeout(REQUEST_TIMEOUT);
        try_brokers(brokers, request, call, Some(status)).await
    }

    /// Forwards a streaming request to the first broker that accepts it. Stream items that the
    /// client has not read yet count against the memory budget `budget`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::unary`].
    pub(crate) async fn stream<Req, Res, F, Fut>(
        &self,
        budget: &ResponseBudget,
        brokers: Vec<String>,
        request: Request<Req>,
        call: F,
    ) -> Result<Response<BoxStream<Res>>, (Code, String)>
    where
        Req: Clone,
        Res: Message + 'static,
        F: Fn(MessagingServiceClient<Channel>, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Streaming<Res>>, tonic::Status>>,
    {
        let connection = request.extensions().get::<ConnectionInfo>().map(|caller| caller.address);
        let Some(permit) = self.streams.try_acquire(Some(tenant(&request))) else {
            let text = format!(
                "too many forwarded receive, pull and telemetry streams (limit {STREAMS_MAX} in \
                 total, lower per user or IP address)"
            );
            return Err((Code::TooManyRequests, text));
        };
        let stream = try_brokers(brokers, request, call, None).await?;
        let items = stream.map(move |item| {
            let _permit = &permit;
            item
        });
        let response_permit = Arc::new(budget.stream_permit(connection));
        let mut response = Response::new(with_budget(items, response_permit.clone()));
        response.extensions_mut().insert(response_permit);
        Ok(response)
    }
}

/// Tries each broker in order until one succeeds according to `status` or, without `status`, until
/// one responds. Gives up after `LOST_RESPONSES_MAX` lost responses. Returns the result of the last
/// attempt.
async fn try_brokers<Req, Res, F, Fut>(
    brokers: Vec<String>,
    request: Request<Req>,
    call: F,
    status: Option<fn(&Res) -> &Option<Status>>,
) -> Result<Res, (Code, String)>
where
    Req: Clone,
    F: Fn(MessagingServiceClient<Channel>, Request<Req>) -> Fut,
    Fut: Future<Output = Result<Response<Res>, tonic::Status>>,
{
    let (metadata, extensions, message) = request.into_parts();
    let caller = extensions.get::<ConnectionInfo>().map(|caller| caller.address);
    let metadata = forwarded_metadata(&metadata, caller);
    let mut last = Err((Code::HaNotAvailable, NoRoute::NoGroup.text("")));
    let mut lost = 0;
    for address in brokers {
        let Some(broker) = client(&address) else { continue };
        let request = Request::from_parts(metadata.clone(), Default::default(), message.clone());
        last = match call(broker, request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(error) => {
                lost += usize::from(is_response_lost(&error));
                let text = format!("{address} did not respond: {}", error.message());
                Err((Code::HaNotAvailable, text))
            }
        };
        let done = |response: &Res| {
            status.is_none_or(|status| status(response).as_ref().is_some_and(is_done))
        };
        if lost >= LOST_RESPONSES_MAX || last.as_ref().is_ok_and(done) {
            break;
        }
    }
    last
}

/// Wraps a stream so that each item counts against the budget until the client reads the next.
fn with_budget<Res: Message + 'static>(
    items: impl Stream<Item = Result<Res, tonic::Status>> + Send + 'static,
    permit: Arc<ResponsePermit>,
) -> BoxStream<Res> {
    Box::pin(items.map(move |item| match item {
        Ok(item) if !reserve_next(&permit, &item) => {
            Err(tonic::Status::resource_exhausted(BUDGET_EXHAUSTED))
        }
        item => item,
    }))
}

fn client(address: &str) -> Option<MessagingServiceClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let channel = raftmq_transport::broker_channel(&endpoint);
    Some(MessagingServiceClient::new(channel).max_decoding_message_size(ITEM_BYTES_MAX))
}

/// Returns whether a broker accepted the request but did not respond. Only transport errors have an
/// `Error::source`. Of these, `Unavailable` and a connect timeout mean that the broker never saw
/// the request.
fn is_response_lost(error: &tonic::Status) -> bool {
    let mut sources = std::iter::successors(error.source(), |&error| error.source());
    let is_unreachable = error.code() == tonic::Code::Unavailable
        || sources.any(|error| {
            let error = error.downcast_ref::<io::Error>();
            error.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
        });
    error.source().is_some() && !is_unreachable
}

/// Returns whether a broker executed the request, fully or in part. After a partial success, no
/// other broker could execute the rest.
fn is_done(status: &Status) -> bool {
    match status.code() {
        // A broker that does not have the message of a dead-letter request still returns `Ok`, so
        // that the client stops retrying, but with a status text other than "OK".
        Code::Ok => status.message == "OK",
        code => code == Code::MultipleResults,
    }
}

/// Returns the headers to forward: the client's identity, its address and its timeout.
fn forwarded_metadata(metadata: &MetadataMap, client: Option<SocketAddr>) -> MetadataMap {
    let mut kept = MetadataMap::new();
    for key in metadata.keys() {
        if let KeyRef::Ascii(key) = key
            && (key.as_str().starts_with("x-mq-")
                || ["authorization", TIMEOUT_HEADER].contains(&key.as_str()))
            && let Some(value) = metadata.get(key)
        {
            kept.insert(key, value.clone());
        }
    }
    if let Some(Ok(address)) = client.map(|address| address.to_string().parse()) {
        kept.insert(ConnectionInfo::ADDRESS_HEADER, address);
    }
    kept
}

#[cfg(test)]
mod tests {
    use raftmq_proto::v2;
    use raftmq_proto::v2::pull_message_response::Content;

    use super::*;

    #[tokio::test]
    async fn unread_forwarded_responses_are_limited_in_bytes() {
        let budget = ResponseBudget::default();
        let pull = |host| {
            let message = v2::Message { body: vec![7; 1 << 20].into(), ..Default::default() };
            let item = v2::PullMessageResponse { content: Some(Content::Message(message)) };
            let permit =
                Arc::new(budget.stream_permit(Some(SocketAddr::from(([10, 0, 0, host], 1)))));
            with_budget(tokio_stream::iter([Ok(item)]), permit)
        };
        let mut unread: Vec<_> = (0..100).map(|_| pull(1)).collect();
        let mut admitted = 0;
        for stream in &mut unread {
            admitted += usize::from(stream.next().await.unwrap().is_ok());
        }
        assert!((16..64).contains(&admitted), "{admitted} of 100 MiB were admitted");
        assert!(pull(2).next().await.unwrap().is_ok());
        drop(unread);
        assert!(pull(1).next().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn acknowledgement_passes_the_brokers_that_reject_its_handle() {
        let codes = [Code::InvalidReceiptHandle, Code::Ok, Code::InvalidReceiptHandle];
        let attempts = std::cell::Cell::new(0_usize);
        let call = |_: MessagingServiceClient<Channel>, _: Request<()>| {
            let code = codes[attempts.get()];
            attempts.set(attempts.get() + 1);
            let status = Some(Status { code: code.into(), message: code.as_str_name().to_owned() });
            std::future::ready(Ok::<_, tonic::Status>(Response::new(status)))
        };
        let brokers = vec!["127.0.0.1:1".to_owned(); codes.len()];
        let forwarder = Forwarder::default();
        let status = forwarder.unary(brokers, Request::new(()), call, |status| status).await;
        assert_eq!(status.unwrap().unwrap().code(), Code::Ok);
        assert_eq!(attempts.get(), 2);
    }

    #[test]
    fn no_op_success_does_not_stop_forwarding() {
        let ok = |message: &str| Status { code: Code::Ok.into(), message: message.to_owned() };
        assert!(is_done(&ok("OK")));
        assert!(!is_done(&ok("the receipt handle does not belong to this group and topic")));
    }
}
