//! Delivery of notifications and admin queries to clients that are connected to this node. A stream
//! is the channel that queues notifications for one connection of a client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_proto::time::WallTime;
use raftmq_transport::ConnectionHandle;
use tokio::sync::{mpsc, oneshot};

use super::{ClientRegistry, Profile};
use crate::admission::memory::ResponsePermit;
use crate::clients::notification::{ClientQuery, ClientQueryResponse, Notification, Recipient};
use raftmq_raft_store::clock;

/// The timeout for a client's response to a query. Admin tools time out after 5 s.
pub(crate) const CLIENT_QUERY_TIMEOUT: Duration = Duration::from_secs(4);

/// A queued notification and the permit for its memory.
pub type QueuedNotification = (Notification, Arc<ResponsePermit>);

/// An open notification stream of a client.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    id: u64,
    sender: mpsc::Sender<QueuedNotification>,
    /// The connection that carries the stream, or `None` in tests.
    pub(super) connection: Option<ConnectionHandle>,
}

/// A notification target: client ID, client address and stream.
type Target = (String, String, mpsc::Sender<QueuedNotification>);

/// A query that awaits the client's response.
pub(super) struct PendingQuery {
    /// The stream on which the query was sent. Only its connection may respond.
    stream: mpsc::Sender<QueuedNotification>,
    response: oneshot::Sender<ClientQueryResponse>,
}

/// The maximum number of producers of a topic or group that are tried for one notification.
const CANDIDATES_MAX: usize = 16;
/// The modulus for round-robin selection among a remoting producer's streams. The counter is
/// shared, so it may advance by a fixed step between two notifications to one producer. With a
/// prime modulus, every step that is not a multiple of it still reaches all streams.
const STREAM_ROTATION: usize = 31;

impl ClientRegistry {
    /// Queues a notification for a local recipient. Returns its client ID, or `None` if no connected
    /// recipient satisfies `is_eligible` and has capacity. Producers are selected round-robin.
    pub fn notify(
        &self,
        recipient: &Recipient,
        notification: &Notification,
        is_eligible: impl Fn(&str, &Profile) -> bool,
    ) -> Option<String> {
        let first = self.next_id.fetch_add(1, Ordering::Relaxed) as usize;
        let streams = self.streams(recipient, first, is_eligible);
        streams
            .into_iter()
            .find(|target| self.try_enqueue(target, notification.clone()))
            .map(|(id, ..)| id)
    }

    /// Returns the candidate streams for a recipient. For a topic or producer group, returns up to
    /// `CANDIDATES_MAX` producers, starting at position `first`.
    fn streams(
        &self,
        recipient: &Recipient,
        first: usize,
        is_eligible: impl Fn(&str, &Profile) -> bool,
    ) -> Vec<Target> {
        let index = self.index.lock();
        let stream = |id: &String| {
            let client = index.by_id.peek(id)?;
            let stream = match recipient {
                // Rotate through the streams: several processes may share a client ID, and perhaps
                // only one of them runs the producer.
                Recipient::ProducerIn(_) => {
                    client.streams.iter().cycle().nth(first % STREAM_ROTATION)?
                }
                _ => client.streams.last()?,
            };
            let target = || (id.clone(), client.profile.address.clone(), stream.sender.clone());
            is_eligible(id, &client.profile).then(target)
        };
        let ids = match recipient {
            Recipient::Client(id) => return stream(id).into_iter().collect(),
            Recipient::WithId { id, group } => {
                let is_member = |key: &&String| {
                    let groups = index.by_id.peek(*key).map(|client| &client.profile.groups);
                    group
                        .as_ref()
                        .is_none_or(|group| groups.is_some_and(|all| all.contains_key(group)))
                };
                let of_users =
                    index.by_reported_id.0.get(id).into_iter().flatten().filter(is_member);
                return of_users.chain([id]).find_map(stream).into_iter().collect();
            }
            Recipient::ProducerOf(topic) => index.by_topic.0.get(topic),
            Recipient::ProducerIn(producer_group) => index.by_producer_group.0.get(producer_group),
        };
        let Some(ids) = ids else { return Vec::new() };
        let rotated = ids.iter().cycle().skip(first % ids.len().max(1)).take(ids.len());
        rotated.filter_map(stream).take(CANDIDATES_MAX).collect()
    }

    /// Sends a query to a remoting client. Returns `None` if the client is not connected to this
    /// node or does not respond in time.
    pub async fn query(
        &self,
        recipient: &Recipient,
        question: ClientQuery,
    ) -> Option<ClientQueryResponse> {
        let target = self.streams(recipient, 0, |_, _| true).pop()?;
        self.send_query(target, question).await
    }

    /// Like [`Self::query`], but uses the stream of the connection from `address`, which need not
    /// belong to a registered client.
    pub async fn query_stream(
        &self,
        address: String,
        stream: mpsc::Sender<QueuedNotification>,
        question: ClientQuery,
    ) -> Option<ClientQueryResponse> {
        self.send_query((address.clone(), address, stream), question).await
    }

    async fn send_query(
        &self,
        target: Target,
        question: ClientQuery,
    ) -> Option<ClientQueryResponse> {
        let number = (self.next_id.fetch_add(1, Ordering::Relaxed) & i32::MAX as u64) as i32;
        let (sender, receiver) = oneshot::channel();
        {
            let mut pending = self.pending_queries.lock();
            // Remove queries that were cancelled or have timed out.
            pending.retain(|_, query| !query.response.is_closed());
            pending.insert(number, PendingQuery { stream: target.2.clone(), response: sender });
        }
        if !self.try_enqueue(&target, Notification::Question { number, question }) {
            return None;
        }
        tokio::time::timeout(CLIENT_QUERY_TIMEOUT, receiver).await.ok()?.ok()
    }

    /// Completes the pending query `number` if it was sent on `stream`.
    pub fn complete_query(
        &self,
        stream: &mpsc::Sender<QueuedNotification>,
        number: i32,
        response: ClientQueryResponse,
    ) {
        let mut pending = self.pending_queries.lock();
        if pending.get(&number).is_some_and(|query| query.stream.same_channel(stream))
            && let Some(query) = pending.remove(&number)
        {
            // An error means that the query was cancelled or has timed out.
            let _ = query.response.send(response);
        }
    }

    /// Notifies the locally connected remoting members of `groups` that their group has changed.
    pub fn notify_members(&self, groups: &BTreeSet<String>) {
        let mut targets = Vec::new();
        {
            let index = self.index.lock();
            for group in groups {
                for (id, client) in index.subscribing_members(group) {
                    for Stream { sender, .. } in &client.streams {
                        let target = (id.clone(), client.profile.address.clone(), sender.clone());
                        targets.push((group, target));
                    }
                }
            }
        }
        for (group, target) in targets {
            // If the stream is full, the client's periodic rebalance catches up within 20 s.
            self.try_enqueue(&target, Notification::MembersChanged(group.clone()));
        }
    }

    fn try_enqueue(&self, (id, address, stream): &Target, notification: Notification) -> bool {
        let permit = self.memory.response_permit(id, address);
        let has_capacity = permit.has_capacity();
        permit.resize(notification.bytes());
        has_capacity && stream.try_send((notification, permit)).is_ok()
    }

    /// Attaches a notification stream to a client. Returns the stream ID, or `None` if the client
    /// is not registered.
    pub fn stream_opened(
        &self,
        id: &str,
        sender: mpsc::Sender<QueuedNotification>,
        connection: Option<ConnectionHandle>,
    ) -> Option<u64> {
        let number = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut index = self.index.lock();
        let client = index.by_id.get_mut(id)?;
        if client.streams.is_empty() {
            client.connected_at = WallTime(clock::system_ms());
        }
        client.streams.push(Stream { id: number, sender, connection });
        Some(number)
    }

    /// Detaches a stream and returns whether the client has no streams left on this node.
    pub fn stream_closed(&self, id: &str, number: u64) -> bool {
        self.index.lock().by_id.get_mut(id).is_none_or(|client| {
            client.streams.retain(|stream| stream.id != number);
            client.streams.is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::TestClient;
    use super::super::profile::test_profile;
    use super::*;

    #[test]
    fn producer_candidates_are_limited_and_rotate() {
        let clients = ClientRegistry::new(Arc::default());
        let (stream, _receiver) = mpsc::channel(1);
        for id in 10..50 {
            let id = format!("p{id}");
            clients.register(&id, test_profile(TestClient::Producer, &[]), None).unwrap();
            clients.record_published_topics(&id, ["t".to_owned()]);
            clients.stream_opened(&id, stream.clone(), None);
        }
        let producers = Recipient::ProducerOf("t".to_owned());
        let tried = |first| {
            let streams = clients.streams(&producers, first, |_, _| true).into_iter();
            streams.map(|(id, ..)| id).collect::<Vec<_>>()
        };
        assert_eq!(tried(0).len(), CANDIDATES_MAX);
        assert_eq!((tried(0)[0].as_str(), tried(79)[..2].join(" ")), ("p10", "p49 p10".to_owned()));
    }

    #[test]
    fn remoting_producer_is_reachable_by_group_without_sending() {
        let clients = ClientRegistry::new(Arc::default());
        let mut producer = test_profile(TestClient::Remoting, &[]);
        producer.producer_groups.insert("g".to_owned());
        clients.register("p", producer.clone(), None).unwrap();
        let (stream, mut receiver) = mpsc::channel(1);
        clients.stream_opened("p", stream, None);
        let notification = Notification::LiteTopicTaken("l".to_owned());
        let notify = |producer_group: &str| {
            clients
                .notify(&Recipient::ProducerIn(producer_group.to_owned()), &notification, |_, _| {
                    true
                })
                .is_some()
        };
        assert!(!notify("h") && notify("g") && receiver.try_recv().is_ok());
        producer.producer_groups.clear();
        clients.register("p", producer, None).unwrap();
        assert!(!notify("g") && clients.index.lock().by_producer_group.0.is_empty());
    }
}
