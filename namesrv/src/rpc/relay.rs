//! Passes calls on to brokers.
//!
//! Invariants: bounded calls under way, of which no address gets all; nothing is kept between two calls.
//!
//! Not here: which brokers (`super::messaging`).

use std::error::Error as _;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use raftmq_listener::ByOwner;
use raftmq_listener::Caller;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::Status;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use tokio_stream::Stream;
use tokio_stream::StreamExt;
use tonic::Request;
use tonic::Response;
use tonic::Streaming;
use tonic::metadata::KeyRef;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::transport::Endpoint;

use crate::answers::Answers;
use crate::answers::Held;
use crate::answers::TOO_MANY;
use crate::answers::hold_next;
use crate::route_table::NoRoute;

/// Calls under way at once: each is a connection of its own.
const CALLS_MAX: usize = 256;
const CONNECT_LIMIT: Duration = Duration::from_millis(500);
/// What clients wait for an answer.
const CALL_LIMIT: Duration = Duration::from_secs(3);
/// Brokers that may take a call and not answer, before it is given up: it may be what ends them.
const BROKERS_LOST_MAX: usize = 2;

/// A part of an answer: a message with a body of 4 MiB, and its properties.
const PART_BYTES_MAX: usize = 5 << 20;
/// Answers in parts under way at once: receives, pulls and telemetry, which wait.
const STREAMS_MAX: usize = 1024;
/// Bytes that come from a broker before anybody reads them. It keeps the rest until the client takes it.
const WINDOW_BYTES: u32 = 64 << 10;

/// An address gets no more places once it has this many times as many as are free: alone, four fifths of all.
const OWN_PER_FREE_MAX: usize = 4;

/// How long the client waits.
const TIMEOUT: &str = "grpc-timeout";

pub(crate) struct Relay {
    places: Arc<Places>,
    streams: Arc<Places>,
}

/// Places for calls under way, and which addresses have them.
struct Places {
    max: usize,
    taken: Mutex<ByOwner<Option<IpAddr>>>,
}

/// Dropping it makes room.
struct Place {
    places: Arc<Places>,
    address: Option<IpAddr>,
}

impl Places {
    fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, taken: Mutex::default() })
    }

    /// `None`: all are taken, or the rest is for other addresses.
    fn take(self: &Arc<Self>, address: Option<IpAddr>) -> Option<Place> {
        let mut taken = self.taken.lock();
        if taken.of(&address) >= OWN_PER_FREE_MAX * (self.max - taken.bytes) {
            return None;
        }
        taken.change(&address, 0, 1);
        Some(Place { places: self.clone(), address })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.taken.lock().change(&self.address, 1, 0);
    }
}

/// An answer in parts.
type Parts<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

impl Default for Relay {
    fn default() -> Self {
        Self { places: Places::new(CALLS_MAX), streams: Places::new(STREAMS_MAX) }
    }
}

impl Relay {
    /// Asks one broker after the other until one says yes; else returns what the last one said.
    ///
    /// # Errors
    /// No leader answers, or too many calls are under way; the text says which.
    pub(crate) async fn ask<Req, Res, F, Fut>(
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
        let address = request.extensions().get::<Caller>().map(|caller| caller.address.ip());
        let Some(_place) = self.places.take(address) else {
            let text = format!(
                "too many relayed calls: the limit is {CALLS_MAX}, and less for one address"
            );
            return Err((Code::TooManyRequests, text));
        };
        request.set_timeout(CALL_LIMIT);
        ask_in_turn(brokers, request, call, Some(status)).await
    }

    /// Passes a call on whose answer comes in parts, to the first broker that takes it. The parts take room in `answers`.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub(crate) async fn stream<Req, Res, F, Fut>(
        &self,
        answers: &Answers,
        brokers: Vec<String>,
        request: Request<Req>,
        call: F,
    ) -> Result<Response<Parts<Res>>, (Code, String)>
    where
        Req: Clone,
        Res: Message + 'static,
        F: Fn(MessagingServiceClient<Channel>, Request<Req>) -> Fut,
        Fut: Future<Output = Result<Response<Streaming<Res>>, tonic::Status>>,
    {
        let connection = request.extensions().get::<Caller>().map(|caller| caller.address);
        let Some(place) = self.streams.take(connection.map(|it| it.ip())) else {
            let text = format!(
                "too many relayed receives, pulls and sessions: the limit is {STREAMS_MAX}, and less for one address"
            );
            return Err((Code::TooManyRequests, text));
        };
        let answer = ask_in_turn(brokers, request, call, None).await?;
        let parts = answer.map(move |part| {
            let _held_until_the_end = &place;
            part
        });
        let held = Arc::new(answers.begin(connection));
        let mut response = Response::new(counted(parts, held.clone()));
        response.extensions_mut().insert(held);
        Ok(response)
    }
}

/// Makes a call at one broker after the other until one does what is asked, as `status` tells; without `status`, until one
/// answers. Returns what the last one said.
async fn ask_in_turn<Req, Res, F, Fut>(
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
    let metadata = passed_on(&metadata, extensions.get::<Caller>().map(|caller| caller.address));
    let mut last = Err((Code::HaNotAvailable, NoRoute::NoGroup.text("")));
    let mut lost = 0;
    for address in brokers {
        let Some(broker) = client(&address) else { continue };
        let mut request = Request::new(message.clone());
        *request.metadata_mut() = metadata.clone();
        last = match call(broker, request).await {
            Ok(answer) => Ok(answer.into_inner()),
            Err(error) => {
                lost += usize::from(is_lost(&error));
                let text = format!("{address} does not answer: {}", error.message());
                Err((Code::HaNotAvailable, text))
            }
        };
        let done =
            |answer: &Res| status.is_none_or(|status| status(answer).as_ref().is_some_and(is_done));
        if lost >= BROKERS_LOST_MAX || last.as_ref().is_ok_and(done) {
            break;
        }
    }
    last
}

/// Parts of an answer, each of which counts until its client takes the next one.
fn counted<Res: Message + 'static>(
    parts: impl Stream<Item = Result<Res, tonic::Status>> + Send + 'static,
    held: Arc<Held>,
) -> Parts<Res> {
    Box::pin(parts.map(move |part| {
        let part = part?;
        match hold_next(&held, &part) {
            true => Ok(part),
            false => Err(tonic::Status::resource_exhausted(TOO_MANY)),
        }
    }))
}

fn client(address: &str) -> Option<MessagingServiceClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_LIMIT)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let channel = raftmq_listener::channel(&endpoint);
    Some(MessagingServiceClient::new(channel).max_decoding_message_size(PART_BYTES_MAX))
}

/// Whether a broker took a call and did not answer. An error that a broker sends has no source, and a broker that cannot be
/// reached has not seen the call.
fn is_lost(error: &tonic::Status) -> bool {
    let mut sources = std::iter::successors(error.source(), |&error| error.source());
    let is_unreachable = error.code() == tonic::Code::Unavailable
        || sources.any(|error| {
            let error = error.downcast_ref::<io::Error>();
            error.is_some_and(|error| error.kind() == io::ErrorKind::TimedOut)
        });
    error.source().is_some() && !is_unreachable
}

/// Whether a broker did what was asked, or some of it: no other has the rest.
fn is_done(status: &Status) -> bool {
    match status.code() {
        // With another text it only stops the client: the message that is to be a dead letter is not there.
        Code::Ok => status.message == "OK",
        code => code == Code::MultipleResults,
    }
}

/// The headers that say who asks, from which address, and how long the client waits.
fn passed_on(metadata: &MetadataMap, client: Option<SocketAddr>) -> MetadataMap {
    let mut kept = MetadataMap::new();
    for key in metadata.keys() {
        if let KeyRef::Ascii(key) = key
            && (key.as_str().starts_with("x-mq-")
                || ["authorization", TIMEOUT].contains(&key.as_str()))
            && let Some(value) = metadata.get(key)
        {
            kept.insert(key, value.clone());
        }
    }
    if let Some(Ok(address)) = client.map(|address| address.to_string().parse()) {
        kept.insert(Caller::ADDRESS_HEADER, address);
    }
    kept
}

#[cfg(test)]
mod tests {
    use raftmq_proto::v2;
    use raftmq_proto::v2::pull_message_response::Content;

    use super::*;

    #[tokio::test]
    async fn relayed_answers_that_nobody_reads_are_limited_in_bytes() {
        let answers = Answers::default();
        let pull = |host| {
            let message = v2::Message { body: vec![7; 1 << 20].into(), ..Default::default() };
            let part = v2::PullMessageResponse { content: Some(Content::Message(message)) };
            let held = Arc::new(answers.begin(Some(SocketAddr::from(([10, 0, 0, host], 1)))));
            counted(tokio_stream::iter([Ok(part)]), held)
        };
        let mut unread = Vec::from_iter((0..100).map(|_| pull(1)));
        let mut taken = 0;
        for parts in &mut unread {
            taken += usize::from(parts.next().await.unwrap().is_ok());
        }
        assert!((16..64).contains(&taken), "{taken} of 100 MiB were taken");
        assert!(pull(2).next().await.unwrap().is_ok());
        drop(unread);
        assert!(pull(1).next().await.unwrap().is_ok());
    }

    #[test]
    fn one_address_leaves_places_for_others() {
        let places = Places::new(100);
        let take = |host: u8| places.take(Some(IpAddr::from([10, 0, 0, host])));
        let greedy = Vec::from_iter(std::iter::from_fn(|| take(1)));
        let others = Vec::from_iter((2..50).filter_map(take));
        assert_eq!((greedy.len(), others.len()), (80, 20));
        drop(greedy);
        assert!(take(1).is_some());
    }

    #[test]
    fn a_broker_that_did_nothing_is_not_the_last_to_be_asked() {
        let ok = |message: &str| Status { code: Code::Ok.into(), message: message.to_owned() };
        assert!(is_done(&ok("OK")));
        assert!(!is_done(&ok("the receipt handle does not belong to this group and topic")));
    }
}
