//! Merges concurrent sends of one small message into one request, whose overhead exceeds the cost of a message.
//!
//! The first send of a *batch* lets the other ready tasks run, and then executes the sends that have joined it.
//! No send waits for a timer. If the merged request fails or is cancelled, each send runs alone, and is
//! deduplicated like any repeated request.
//!
//! Clients stay apart for fair queuing: a client that already has a send in flight gets batches of its own. The
//! sends of the other clients, each of which would go first anyway, share theirs.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::future::poll_fn;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use foldhash::fast::RandomState;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::QueueId;
use raftmq_proto::limits::KEYS_MAX;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Service, rejection};
use crate::log::Record;
use crate::peers::request_stream::STREAMED_BYTES_MAX;
use crate::produce::{SendMessages, SendOptions, Stored};
use crate::request::{BrokerRequest, Limit, RequestContext, RequestError, RoutingKey};

/// The largest difference between the deadlines of a batch. It is less than the margin of a response.
const DEADLINE_SPREAD_MAX: Duration = Duration::from_millis(50);

/// The result of a batch for one of its sends, or `None` if that send must run alone.
type Outcome = Option<Result<Stored, RequestError>>;

/// The batch has ended without a result, and may still be stored.
struct Cancelled;

/// The properties that the sends of a batch share.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    topic: String,
    options: SendOptions,
    /// The metrics count a request under the type of its first message.
    message_type: i32,
    has_queue: bool,
    routing: RoutingKey,
    /// The user, the revision and the key of that user, and the source address, which the leader checks again.
    access: Option<(Arc<str>, u64, u64, IpAddr)>,
    /// The client, if it has other sends in flight.
    client: Option<u64>,
}

/// A send that has joined the first one of its batch.
struct Member {
    message: Record,
    queue_id: Option<QueueId>,
    /// Dropping the sender means [`Cancelled`].
    outcome: oneshot::Sender<Outcome>,
}

struct Batch {
    number: u64,
    deadline: Instant,
    bytes: usize,
    key_count: usize,
    members: Vec<Member>,
}

/// The batches of one node that have not started yet.
#[derive(Default)]
pub(super) struct Merger {
    /// The number of sends in flight, by the hash of the client's address.
    in_flight: HashMap<u64, usize, RandomState>,
    open: HashMap<Key, Batch, RandomState>,
    /// The members of the batches that a newer one has replaced, by their number.
    full: HashMap<u64, Vec<Member>, RandomState>,
    last_number: u64,
}

enum Role {
    /// No other send is in flight, so there is nothing to wait for.
    Alone,
    First(Key, u64),
    Member(oneshot::Receiver<Outcome>),
}

impl Merger {
    fn enter(&mut self, mut key: Key, client: u64, deadline: Instant, send: &SendMessages) -> Role {
        let is_alone = self.in_flight.is_empty();
        let count = self.in_flight.entry(client).or_default();
        key.client = (*count > 0).then_some(client);
        *count += 1;
        if is_alone {
            return Role::Alone;
        }
        let message = &send.messages[0];
        let bytes = send.payload_bytes();
        let key_count = message.keys.len();
        if let Some(batch) = self.open.get_mut(&key)
            // A follower sends only small requests on its shared stream to the leader.
            && batch.bytes + bytes <= STREAMED_BYTES_MAX
            && batch.key_count + key_count <= KEYS_MAX
            && batch.deadline.max(deadline) - batch.deadline.min(deadline) <= DEADLINE_SPREAD_MAX
        {
            let (outcome, received) = oneshot::channel();
            batch.bytes += bytes;
            batch.key_count += key_count;
            batch.members.push(Member {
                message: message.clone(),
                queue_id: send.queue_id,
                outcome,
            });
            return Role::Member(received);
        }
        self.last_number += 1;
        let number = self.last_number;
        let batch = Batch { number, deadline, bytes, key_count, members: Vec::new() };
        if let Some(replaced) = self.open.insert(key.clone(), batch) {
            self.full.insert(replaced.number, replaced.members);
        }
        Role::First(key, number)
    }

    /// Ends the time in which sends can join a batch, and returns its members.
    fn close(&mut self, key: &Key, number: u64) -> Vec<Member> {
        let members = self.full.remove(&number).or_else(|| Some(self.open.remove(key)?.members));
        members.expect("a batch stays until its first send closes it")
    }
}

/// Counts a send as in flight, and closes its batch if it is cancelled.
struct InFlight<'a> {
    merger: &'a Mutex<Merger>,
    client: u64,
    batch: Option<(Key, u64)>,
}

impl InFlight<'_> {
    fn close(&mut self) -> Vec<Member> {
        let close = |(key, number)| self.merger.lock().close(&key, number);
        self.batch.take().map(close).unwrap_or_default()
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.close();
        match self.merger.lock().in_flight.entry(self.client) {
            Entry::Occupied(count) if *count.get() == 1 => _ = count.remove(),
            count => *count.or_default() -= 1,
        }
    }
}

/// Lets the tasks run that are ready now. Tokio's `yield_now` would also wait for those that become ready later,
/// so that no command is proposed until all requests are read.
async fn run_ready_tasks() {
    let mut has_waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns whether a send is small enough to share a request with another one.
pub(super) fn applies(send: &SendMessages) -> bool {
    send.messages.len() == 1 && 2 * send.payload_bytes() <= STREAMED_BYTES_MAX
}

impl Service {
    /// Like [`Self::call`], for a send to which merging [`applies`].
    pub(super) async fn send_merged(
        &self,
        context: &RequestContext,
        send: &SendMessages,
    ) -> Result<Vec<Stored>, RequestError> {
        self.check(&context.access, send)?;
        let access = &context.access;
        let has_choice = self.node.published_catalog.borrow().has_other_members;
        let key = Key {
            topic: send.topic.clone(),
            options: send.options,
            message_type: send.messages[0].message_type,
            has_queue: send.queue_id.is_some(),
            routing: if has_choice { send.routing_key() } else { RoutingKey::Any },
            access: access
                .user
                .clone()
                .map(|user| (user, access.revision, access.key_hash, access.from)),
            client: None,
        };
        let client = xxhash_rust::xxh3::xxh3_64(context.address.as_bytes());
        let role = self.merger.lock().enter(key, client, context.deadline, send);
        let mut in_flight = InFlight { merger: &self.merger, client, batch: None };
        let merged = match role {
            Role::Alone => Ok(None),
            Role::Member(outcome) => outcome.await.map_err(|_| Cancelled),
            Role::First(key, number) => {
                in_flight.batch = Some((key, number));
                run_ready_tasks().await;
                self.send_batch(context, send, in_flight.close()).await
            }
        };
        let stored = match merged {
            Ok(Some(result)) => vec![result?],
            Ok(None) | Err(Cancelled) => {
                let is_retry = merged.is_err();
                let result = self.call_checked(context, send).await;
                result.map_err(|error| rejection(error, send, is_retry))?
            }
        };
        self.record_transfer(context, send.transfer(&stored));
        Ok(stored)
    }

    /// Executes `first` together with `members`. Returns its outcome.
    async fn send_batch(
        &self,
        context: &RequestContext,
        first: &SendMessages,
        mut members: Vec<Member>,
    ) -> Result<Outcome, Cancelled> {
        if members.is_empty() {
            return Ok(None);
        }
        let messages = first.messages.iter().chain(members.iter().map(|member| &member.message));
        let mut merged = first.with_messages(messages.cloned().collect());
        merged.queue_ids.extend(first.queue_id);
        merged.queue_ids.extend(members.iter().filter_map(|member| member.queue_id));
        // The send of a client that has gone must leave the queue.
        let one_has_gone = poll_fn(|context| {
            let has_gone =
                members.iter_mut().any(|member| member.outcome.poll_closed(context).is_ready());
            if has_gone { Poll::Ready(()) } else { Poll::Pending }
        });
        let result = tokio::select! {
            biased;
            result = self.call_checked(context, &merged) => result,
            () = one_has_gone => return Err(Cancelled),
        };
        let results: Vec<_> = match result {
            Ok(stored) => stored.into_iter().map(Ok).collect(),
            // These errors do not depend on the messages, and leave no time for another attempt.
            Err(error @ RequestError::Unavailable(_)) => vec![Err(error); merged.messages.len()],
            Err(RequestError::OverLimit(limit @ Limit::Backlog { .. })) => {
                limit.count_rejections(members.len());
                vec![Err(RequestError::OverLimit(limit)); merged.messages.len()]
            }
            Err(_) => Vec::new(),
        };
        let mut results = results.into_iter();
        let own = results.next();
        for member in members {
            let _has_gone = member.outcome.send(results.next());
        }
        Ok(own)
    }
}

#[cfg(test)]
mod tests;
