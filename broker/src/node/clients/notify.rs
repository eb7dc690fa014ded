//! Delivery of notifications and admin queries to clients that are connected to this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::sync::oneshot;

use super::Clients;
use super::Profile;
use crate::node::memory::HeldAnswer;
use crate::node::notices::ClientAnswer;
use crate::node::notices::Notice;
use crate::node::notices::Question;
use crate::node::notices::Recipient;

/// The timeout for a client's response to a query. Admin tools time out after 5 s.
pub(crate) const ANSWERS_WITHIN: Duration = Duration::from_secs(4);

/// A queued notification and the permit for its memory.
pub(crate) type Waiting = (Notice, Arc<HeldAnswer>);

/// A notification target: client ID, client address and stream.
type Told = (String, String, mpsc::Sender<Waiting>);

/// The maximum number of producers of a topic or group that are tried for one notification.
const TRIED_MAX: usize = 16;
/// The modulus for round-robin selection among a remoting producer's streams. It is prime, so that
/// a fixed number of interleaved notifications never skips a stream.
const STREAMS_TRIED: usize = 31;

impl Clients {
    /// Queues a notification for a local recipient. Returns `false` if no connected recipient
    /// satisfies `may` and has capacity. Producers are selected round-robin.
    pub(crate) fn notify(
        &self,
        recipient: &Recipient,
        notice: &Notice,
        may: impl Fn(&Profile) -> bool,
    ) -> bool {
        let first = self.next.fetch_add(1, Ordering::Relaxed) as usize;
        let streams = self.streams(recipient, first, may);
        let mut streams = streams.iter();
        streams.any(|(id, address, stream)| self.tell(id, address, stream, notice.clone()))
    }

    /// Returns the candidate streams for a recipient. For a topic or producer group, returns up to
    /// `TRIED_MAX` producers, starting at position `first`.
    fn streams(
        &self,
        recipient: &Recipient,
        first: usize,
        may: impl Fn(&Profile) -> bool,
    ) -> Vec<Told> {
        let known = self.known.lock();
        let stream = |id: &String| {
            let client = known.by_id.peek(id)?;
            let (_, stream) = match recipient {
                // Rotate through the streams: they may lead to several processes, only one of which
                // runs the producer.
                Recipient::ProducerIn(_) => {
                    client.streams.iter().cycle().nth(first % STREAMS_TRIED)?
                }
                _ => client.streams.last()?,
            };
            let told = || (id.clone(), client.profile.address.clone(), stream.clone());
            may(&client.profile).then(told)
        };
        let ids = match recipient {
            Recipient::Client(id) => return stream(id).into_iter().collect(),
            Recipient::ProducerOf(topic) => known.of_topic.0.get(topic),
            Recipient::ProducerIn(producer_group) => known.of_producer_group.0.get(producer_group),
        };
        let Some(ids) = ids else { return Vec::new() };
        let from_there = ids.iter().cycle().skip(first % ids.len().max(1)).take(ids.len());
        from_there.filter_map(stream).take(TRIED_MAX).collect()
    }

    /// Sends a query to a remoting client. Returns `None` if the client is not connected to this
    /// node or does not respond in time.
    pub(crate) async fn ask(&self, id: &str, question: Question) -> Option<ClientAnswer> {
        let number = (self.next.fetch_add(1, Ordering::Relaxed) & i32::MAX as u64) as i32;
        let (sender, answer) = oneshot::channel();
        {
            let mut asked = self.asked.lock();
            // Remove queries that were cancelled or have timed out.
            asked.retain(|_, waiting| !waiting.is_closed());
            asked.insert((id.to_owned(), number), sender);
        }
        let notice = Notice::Question { number, question };
        if !self.notify(&Recipient::Client(id.to_owned()), &notice, |_| true) {
            return None;
        }
        tokio::time::timeout(ANSWERS_WITHIN, answer).await.ok()?.ok()
    }

    /// Completes a pending query with the client's response.
    pub(crate) fn answered(&self, id: String, number: i32, answer: ClientAnswer) {
        if let Some(waiting) = self.asked.lock().remove(&(id, number)) {
            // An error means that the query was cancelled or has timed out.
            let _ = waiting.send(answer);
        }
    }

    /// Notifies the locally connected remoting members of `groups` that their group has changed.
    pub(crate) fn notify_members(&self, groups: &BTreeSet<String>) {
        let mut streams = Vec::new();
        {
            let known = self.known.lock();
            for group in groups {
                for (id, client) in known.classic(group) {
                    let address = &client.profile.address;
                    let streams_of = client.streams.iter();
                    streams.extend(
                        streams_of.map(|(_, it)| (group, id.clone(), address.clone(), it.clone())),
                    );
                }
            }
        }
        for (group, id, address, stream) in streams {
            // If the stream is full, the client's periodic rebalance catches up within 20 s.
            self.tell(&id, &address, &stream, Notice::MembersChanged(group.clone()));
        }
    }

    fn tell(
        &self,
        id: &str,
        address: &str,
        stream: &mpsc::Sender<Waiting>,
        notice: Notice,
    ) -> bool {
        let held = self.memory.answer(id, address);
        let has_room = held.has_room();
        held.hold(notice.bytes());
        has_room && stream.try_send((notice, held)).is_ok()
    }

    /// Attaches a notification stream to a client. Returns the stream ID, or `None` if the client
    /// is not registered.
    pub(crate) fn stream_opened(&self, id: &str, stream: mpsc::Sender<Waiting>) -> Option<u64> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        self.known.lock().by_id.get_mut(id)?.streams.push((number, stream));
        Some(number)
    }

    /// Detaches a stream and returns whether the client has no streams left on this node.
    pub(crate) fn stream_closed(&self, id: &str, number: u64) -> bool {
        let mut known = self.known.lock();
        known.by_id.get_mut(id).is_none_or(|client| {
            client.streams.retain(|(open, _)| *open != number);
            client.streams.is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::ClientKind;
    use super::super::profile::profile;
    use super::*;

    #[test]
    fn of_many_producers_some_are_tried_and_others_the_next_time() {
        let clients = Clients::new(Arc::default());
        let (stream, _told) = mpsc::channel(1);
        for id in 10..50 {
            let id = format!("p{id}");
            clients.introduce(&id, profile(ClientKind::Producer, &[]), None).unwrap();
            clients.publishes(&id, ["t".to_owned()]);
            clients.stream_opened(&id, stream.clone());
        }
        let producers = Recipient::ProducerOf("t".to_owned());
        let tried = |first| {
            let streams = clients.streams(&producers, first, |_| true).into_iter();
            Vec::from_iter(streams.map(|(id, ..)| id))
        };
        assert_eq!(tried(0).len(), TRIED_MAX);
        assert_eq!((tried(0)[0].as_str(), tried(79)[..2].join(" ")), ("p10", "p49 p10".to_owned()));
    }

    #[test]
    fn a_classic_producer_is_asked_for_its_group_whether_it_sent_or_not() {
        let clients = Clients::new(Arc::default());
        let mut producer = profile(ClientKind::Classic, &[]);
        producer.producer_groups.insert("g".to_owned());
        clients.introduce("p", producer.clone(), None).unwrap();
        let (stream, mut told) = mpsc::channel(1);
        clients.stream_opened("p", stream);
        let notice = Notice::LiteTopicTaken("l".to_owned());
        let notify = |producer_group: &str| {
            clients.notify(&Recipient::ProducerIn(producer_group.to_owned()), &notice, |_| true)
        };
        assert!(!notify("h") && notify("g") && told.try_recv().is_ok());
        producer.producer_groups.clear();
        clients.introduce("p", producer, None).unwrap();
        assert!(!notify("g") && clients.known.lock().of_producer_group.0.is_empty());
    }
}
