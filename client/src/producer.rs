//! A producer that sends messages to one topic and fails over between brokers.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use raftmq_proto::v2::ClientType;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::Publishing;
use raftmq_proto::v2::SendResultEntry;
use raftmq_proto::v2::settings::PubSub;

use super::CallError;
use super::MessageId;
use super::Outcome;
use super::OutgoingMessage;
use super::REQUEST_TIMEOUT;
use super::Route;
use super::link::Link;
use super::links::Links;
use super::links::first_answer;
use super::message::resource;

/// The maximum number of attempts if the server's settings do not specify one.
const ATTEMPTS_DEFAULT: usize = 3;
/// The initial backoff before a send retries a broker that already failed. It doubles with each
/// round.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// The configuration of a [`Producer`].
#[derive(Clone, Debug)]
pub struct ProducerOptions {
    /// The servers to query for the route, as `host:port`. They are tried in order.
    pub endpoints: Vec<String>,
    /// The topic to send to.
    pub topic: String,
    /// The timeout of one attempt.
    pub request_timeout: Duration,
}

impl ProducerOptions {
    /// Creates options with the default timeout of the official clients.
    pub fn new(endpoints: Vec<String>, topic: impl Into<String>) -> Self {
        Self { endpoints, topic: topic.into(), request_timeout: REQUEST_TIMEOUT }
    }
}

/// A producer for one topic. It can be shared by reference between any number of tasks.
pub struct Producer {
    topic: String,
    links: Links,
    next_queue: AtomicUsize,
}

/// The result of a successful send.
#[derive(Clone, Debug)]
pub struct Sent {
    /// The ID with which the message was sent, as echoed by the server.
    pub message_id: String,
    /// The zero-based offset of the message in its queue. The protocol does not report which queue.
    pub queue_offset: i64,
    /// The handle for [`Producer::recall`]. It is empty unless the message is delayed.
    pub recall_handle: String,
    /// The name of the broker that accepted the message.
    pub broker_name: String,
    /// The address of the broker that accepted the message.
    pub address: String,
    /// The attempts that failed before the send succeeded, oldest first.
    pub failed_attempts: Vec<Attempt>,
    /// The time from the start of the first attempt to the response.
    pub elapsed: Duration,
}

/// A failed send attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The name of the broker that was tried.
    pub broker_name: String,
    /// The duration of the attempt.
    pub elapsed: Duration,
    /// The error with which the attempt failed.
    pub error: CallError,
}

/// The error returned when all attempts of a send failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to send message {message_id} in {} attempts: {last}", attempts.len())]
pub struct SendError {
    /// The ID of the message, or of the first message of a batch.
    pub message_id: MessageId,
    /// All attempts, oldest first.
    pub attempts: Vec<Attempt>,
    /// The error of the last attempt.
    pub last: CallError,
}

impl SendError {
    fn new(messages: &[OutgoingMessage], attempts: Vec<Attempt>, last: CallError) -> Self {
        Self { message_id: messages[0].id, attempts, last }
    }

    /// Returns [`Outcome::NotDone`] only if no attempt can have taken effect.
    pub fn outcome(&self) -> Outcome {
        let unknown =
            self.attempts.iter().any(|attempt| attempt.error.outcome() == Outcome::Unknown);
        if unknown { Outcome::Unknown } else { Outcome::NotDone }
    }
}

impl Producer {
    /// Queries the route, and opens a session with the first broker that responds.
    ///
    /// # Errors
    /// Returns a [`CallError`] if no endpoint has a route for the topic, or no broker responds.
    pub async fn start(options: ProducerOptions) -> Result<Self, CallError> {
        let ProducerOptions { endpoints, topic, request_timeout } = options;
        let publishing = Publishing { topics: vec![resource(&topic)], ..Publishing::default() };
        let publishing = PubSub::Publishing(publishing);
        let links =
            Links::start(&endpoints, &topic, request_timeout, ClientType::Producer, publishing)
                .await?;
        Ok(Self { topic, links, next_queue: AtomicUsize::new(0) })
    }

    /// Returns the client ID by which brokers identify this producer.
    pub fn client_id(&self) -> &str {
        self.links.client_id()
    }

    /// Returns the currently cached route.
    pub fn route(&self) -> std::sync::Arc<Route> {
        self.links.route.current()
    }

    /// Sends one message and returns once the server has acknowledged it.
    ///
    /// # Errors
    /// Returns a [`SendError`] after the last attempt, or immediately if the error is not
    /// retryable.
    ///
    /// # Cancel safety
    /// If the future is dropped, the message may or may not be stored.
    pub async fn send(&self, message: &OutgoingMessage) -> Result<Sent, SendError> {
        let mut sent = self.send_batch(std::slice::from_ref(message)).await?;
        // The connection verified that the response has one result per message.
        Ok(sent.swap_remove(0))
    }

    /// Sends several messages in one request. RaftMQ stores or rejects the batch atomically; other
    /// servers may store part of it before they fail.
    ///
    /// # Errors
    /// Fails like [`Producer::send`]. Results are returned for all messages or for none.
    ///
    /// # Panics
    /// Panics if `messages` is empty.
    pub async fn send_batch(&self, messages: &[OutgoingMessage]) -> Result<Vec<Sent>, SendError> {
        assert!(!messages.is_empty(), "a batch must contain at least one message");
        let started = Instant::now();
        let turn = self.next_queue.fetch_add(1, Ordering::Relaxed);
        let mut failed = Vec::new();
        loop {
            let attempt_started = Instant::now();
            let route = self.links.route.current();
            let target = match self.target(&route, turn, failed.len()) {
                Ok(target) => target,
                Err(error) => return Err(SendError::new(messages, failed, error)),
            };
            let error = match self.attempt(&target, messages).await {
                Ok(entries) => return Ok(sent(entries, &target, failed, started.elapsed())),
                Err(error) => error,
            };
            self.links.route.refresh_soon();
            failed.push(Attempt {
                broker_name: target.broker_name,
                elapsed: attempt_started.elapsed(),
                error: error.clone(),
            });
            if !error.is_worth_retrying() || failed.len() >= attempts_max(&target.link) {
                return Err(SendError::new(messages, failed, error));
            }
            if let Some(pause) = pause(failed.len(), route.brokers.len(), &error) {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Recalls a delayed message before it is delivered, and returns its message ID.
    ///
    /// # Errors
    /// Returns a [`CallError`] if no broker responds, or if the message was already delivered or is
    /// unknown; the server's message states which. It is safe to retry.
    pub async fn recall(&self, recall_handle: &str) -> Result<String, CallError> {
        let recall = |link: Link| async move {
            link.greet(&self.links.settings).await?;
            link.recall(resource(&self.topic), recall_handle.to_owned()).await
        };
        let mut failure = CallError::NoAddress;
        // Only the broker group that stored the message recognizes the handle.
        for broker_group in self.links.route.current().by_broker_group() {
            match first_answer(self.links.to_all(&broker_group)?, recall).await {
                Ok(message_id) => return Ok(message_id),
                // Keep an earlier retryable error, because the broker group that failed may have
                // the message.
                Err(_) if failure.is_worth_retrying() => (),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Notifies all brokers that this producer is terminating.
    pub async fn close(self) {
        self.links.leave(None).await;
    }

    /// Selects the target of an attempt. Sends use the queues round-robin, and each retry moves to
    /// the next broker.
    fn target(&self, route: &Route, turn: usize, failed_count: usize) -> Result<Target, CallError> {
        let writable = Vec::from_iter(route.queues.iter().filter(|queue| queue.is_writable()));
        // If no queue is writable, send anyway, so that the server reports the reason.
        let queue = match writable.len() {
            0 => &route.queues[turn % route.queues.len()],
            count => writable[turn % count],
        };
        let (position, link) = self.links.pick(route, queue.broker + failed_count)?;
        let queue_id = if position == queue.broker { queue.id } else { 0 };
        Ok(Target { queue_id, link, broker_name: route.brokers[position].name.clone() })
    }

    async fn attempt(
        &self,
        target: &Target,
        messages: &[OutgoingMessage],
    ) -> Result<Vec<SendResultEntry>, CallError> {
        target.link.greet(&self.links.settings).await?;
        let to_wire = |message: &OutgoingMessage| message.to_wire(&self.topic, target.queue_id);
        target.link.send(messages.iter().map(to_wire).collect()).await
    }
}

/// Returns the maximum number of attempts from the server's retry policy, or the default.
fn attempts_max(link: &Link) -> usize {
    let policy = link.granted().and_then(|settings| settings.backoff_policy);
    let max = policy.and_then(|policy| usize::try_from(policy.max_attempts).ok());
    max.filter(|max| *max > 0).unwrap_or(ATTEMPTS_DEFAULT)
}

/// The broker and queue of one attempt.
struct Target {
    queue_id: i32,
    link: Link,
    broker_name: String,
}

fn sent(
    entries: Vec<SendResultEntry>,
    target: &Target,
    failed_attempts: Vec<Attempt>,
    elapsed: Duration,
) -> Vec<Sent> {
    let sent = |entry: SendResultEntry| Sent {
        message_id: entry.message_id,
        queue_offset: entry.offset,
        recall_handle: entry.recall_handle,
        broker_name: target.broker_name.clone(),
        address: target.link.address().to_owned(),
        failed_attempts: failed_attempts.clone(),
        elapsed,
    };
    entries.into_iter().map(sent).collect()
}

/// Returns the backoff before the next attempt. There is none until every broker has been tried,
/// unless the request was throttled.
fn pause(failed_count: usize, broker_count: usize, error: &CallError) -> Option<Duration> {
    let busy = error.code() == Some(Code::TooManyRequests);
    let rounds = if busy { failed_count } else { failed_count / broker_count.max(1) };
    let doublings = u32::try_from(rounds.checked_sub(1)?).unwrap_or(u32::MAX);
    Some(RETRY_PAUSE.saturating_mul(2_u32.saturating_pow(doublings)).min(RETRY_PAUSE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: Code) -> CallError {
        let (address, message) = ("a:1".to_owned(), String::new());
        CallError::Refused { address, rpc: "SendMessage", code, message }
    }

    #[test]
    fn other_brokers_are_tried_before_any_pause() {
        let error = refused(Code::HaNotAvailable);
        let pauses: Vec<_> = (1..=9).map(|failed| pause(failed, 3, &error)).collect();
        let ms = |ms| Some(Duration::from_millis(ms));
        assert_eq!(pauses, [None, None, ms(10), ms(10), ms(10), ms(20), ms(20), ms(20), ms(40)]);
    }

    #[test]
    fn a_busy_broker_gets_a_pause_which_is_bounded() {
        let error = refused(Code::TooManyRequests);
        assert_eq!(pause(1, 3, &error), Some(RETRY_PAUSE));
        assert_eq!(pause(60, 3, &error), Some(RETRY_PAUSE_MAX));
    }
}
