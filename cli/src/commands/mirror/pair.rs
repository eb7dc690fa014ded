//! Mirrors one queue between two clusters. A message sent to either side is copied to the other
//! side, and never copied back.
//!
//! Each direction stores its progress in its source cluster, as the offset of a dedicated consumer
//! group, so the clusters' lag metrics show how far the mirror is behind. A pair is initialized
//! when that group has an offset in both clusters, even if it is 0. The mirror commits both offsets
//! before it copies the first message.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftmq_client::remoting::CallError;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::Queue;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::record::Record;
use serde::Serialize;
use serde_json::json;

use super::stretches::Stretches;
use crate::commands::migrate::offsets;
use crate::commands::migrate::queue::QueueCopy;
use crate::commands::migrate::queue::bound;
use crate::commands::migrate::queue::next_offset;
use crate::commands::migrate::settings;
use crate::commands::migrate::settings::TopicIds;
use crate::quantity;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The progress of one mirroring direction.
#[derive(Serialize)]
pub struct Lag {
    /// The number of messages copied since this command started.
    pub copied: u64,
    /// The number of messages still to be copied, or `None` if unknown.
    pub lag_messages: Option<u64>,
    /// The age of the oldest message that is still to be copied.
    pub lag_seconds: u64,
    /// The number of messages that were deleted before they could be copied.
    pub missed: u64,
}

/// The state of the copy from one cluster to the other.
#[derive(Default)]
struct Way {
    copied: u64,
    missed: u64,
    /// The source offset below which every message also exists in the other cluster.
    next: i64,
    /// The end offset of the source queue at the last pull, or `None` if unknown.
    end: Option<i64>,
    /// The store time of the oldest message still to be copied, as Unix time in milliseconds.
    oldest_ms: Option<i64>,
    /// The offset, in the other cluster, that follows the last message mirrored from there.
    returned: i64,
    stretches: Stretches,
}

/// One queue in both clusters. The arrays are indexed by side (0 or 1), and direction `n` copies
/// from cluster `n`.
pub struct Pair {
    clusters: [Arc<Cluster>; 2],
    topic: String,
    pub queues: [Queue; 2],
    ways: [Mutex<Way>; 2],
    trouble: Mutex<Option<String>>,
}

impl Pair {
    pub fn new(clusters: [Arc<Cluster>; 2], topic: String, queues: [Queue; 2]) -> Self {
        let (ways, trouble) = Default::default();
        Self { clusters, topic, queues, ways, trouble }
    }

    pub fn trouble(&self) -> Option<String> {
        self.trouble.lock().clone()
    }

    pub fn lag(&self, way: usize) -> Lag {
        let way = self.ways[way].lock();
        let age_ms =
            way.oldest_ms.map_or(0, |oldest| quantity::now_ms().saturating_sub(oldest as u64));
        Lag {
            copied: way.copied,
            lag_messages: way.end.map(|end| (end - way.next).max(0) as u64),
            lag_seconds: age_ms / 1000,
            missed: way.missed,
        }
    }

    /// Returns whether every message below `offset` in cluster `way` also exists in the other
    /// cluster.
    pub fn is_copied(&self, way: usize, offset: i64) -> bool {
        let way = self.ways[way].lock();
        way.end.is_some() && offset <= way.next
    }

    /// Copies in both directions until the future is dropped or the topic is deleted in either
    /// cluster.
    pub async fn run(self: Arc<Self>) {
        loop {
            let Err(error) = self.copy_both().await;
            // Producers may still send, so the number of messages left is unknown.
            for way in &self.ways {
                way.lock().end = None;
            }
            *self.trouble.lock() = Some(error.to_string());
            if let CallError::NotFound(_) = error {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn copy_both(&self) -> Result<Infallible, CallError> {
        let (group, copies) = self.begin().await?;
        tokio::select! {
            failed = self.copy(0, &group, &copies) => failed,
            failed = self.copy(1, &group, &copies) => failed,
        }
    }

    /// Finds the resume position of both directions. Returns the consumer group that stores the
    /// progress, and the copier of each direction.
    async fn begin(&self) -> Result<(String, [QueueCopy; 2]), CallError> {
        let id = |at: usize| {
            settings::topic_ids(&self.clusters[at], &self.topic, &self.queues[at].broker)
        };
        let (one, other) = tokio::try_join!(id(0), id(1))?;
        let group = group_name(&one, &other)?;
        let copies = [self.copy_from(0, &one.topic), self.copy_from(1, &other.topic)];
        let (one, other) = tokio::try_join!(self.range(0), self.range(1))?;
        let ranges = [one, other];
        let (one, other) = tokio::try_join!(self.noted(0, &group), self.noted(1, &group))?;
        let order = if one.is_some() { [0_usize, 1] } else { [1, 0] };
        // Ignore stored offsets if either queue has never had a message: it was recreated, or
        // nothing has been copied yet.
        let noted = one.zip(other).map(|(one, other)| [one, other]);
        let noted = noted.filter(|_| ranges.iter().all(|range| range.end > 0));
        let is_new = noted.is_none() && ranges.iter().any(Range::is_empty);
        let (one, other) = tokio::try_join!(
            copies[0].copied_until(&ranges[1]),
            copies[1].copied_until(&ranges[0])
        )?;
        let copied = [one, other];
        for way in [0, 1] {
            let Range { start, end } = ranges[way];
            // Unless the queue starts with copies, all its messages would be copied, possibly for a
            // second time.
            if noted.is_none()
                && !is_new
                && copied[way].is_none()
                && copies[1 - way].copied_until(&(start..start + 1)).await?.is_none()
            {
                return Err(CallError::Impossible(format!(
                    "queue {} of broker {} has messages in both clusters, and the mirror has no \
                     record of which are copies. Each cluster may have the only copy of some. Stop \
                     the producers of topic {} in one cluster and let its consumers read it to the \
                     end there; only then delete it there, and the mirror refills it",
                    self.queues[0].id, self.queues[0].broker, self.topic
                )));
            }
            let next = noted.map_or(start, |noted| noted[way]).max(copied[way].unwrap_or(0));
            let next = next.min(end);
            let returned = copies[1 - way].copied_until(&(start..next)).await?.unwrap_or(0);
            let mut known = self.ways[way].lock();
            (known.next, known.end, known.returned) = (next, Some(end), returned);
            if noted.is_none() {
                known.stretches = Stretches::default();
            }
            if is_new {
                known.stretches.begin(start, ranges[1 - way].start);
            }
        }
        if noted.is_none() {
            // Overwrite a stale offset first. Otherwise a crash between the two commits would leave
            // it in a pair that appears initialized.
            for way in order {
                let next = self.ways[way].lock().next;
                let (cluster, queue) = (&self.clusters[way], &self.queues[way]);
                offsets::set(cluster, &self.topic, &group, queue, next.max(ranges[way].start))
                    .await?;
            }
        }
        Ok((group, copies))
    }

    fn copy_from(&self, at: usize, topic_id: &str) -> QueueCopy {
        let [from, to] =
            [at, 1 - at].map(|at| (self.clusters[at].clone(), self.queues[at].clone()));
        QueueCopy::new(from.0, to.0, self.topic.clone(), from.1, to.1).with_id(topic_id)
    }

    async fn range(&self, at: usize) -> Result<Range<i64>, CallError> {
        let (cluster, queue) = (&self.clusters[at], &self.queues[at]);
        let start = bound(cluster, &self.topic, queue, codes::GET_MIN_OFFSET).await?;
        Ok(start..bound(cluster, &self.topic, queue, codes::GET_MAX_OFFSET).await?)
    }

    /// Returns the mirror's committed offset in cluster `at`, if any. Creates the consumer group if
    /// it is missing.
    async fn noted(&self, at: usize, group: &str) -> Result<Option<i64>, CallError> {
        let cluster = &self.clusters[at];
        match offsets::committed(cluster, &self.topic, group, &self.queues[at]).await {
            Err(error) if error.is(codes::SUBSCRIPTION_GROUP_NOT_EXIST) => {
                settings::create_group(cluster, &json!({ "groupName": group })).await?;
                Ok(None)
            }
            noted => noted,
        }
    }

    async fn copy(
        &self,
        way: usize,
        group: &str,
        copies: &[QueueCopy; 2],
    ) -> Result<Infallible, CallError> {
        let (copy, back) = (&copies[way], &copies[1 - way]);
        loop {
            let from = self.ways[way].lock().next;
            let (answer, mut records) = copy.pull_for(group, from).await?;
            let after = next_offset(&answer, &records).unwrap_or(from);
            if after < from {
                let text = format!("a queue of topic {} has been truncated", self.topic);
                return Err(CallError::Impossible(text));
            }
            let missed = if answer.code == codes::PULL_OFFSET_MOVED { after - from } else { 0 };
            let returned = self.read(way, back, &answer, &mut records);
            let mut rest = &records[..];
            for part in returned.chunk_by(|one, next| one.is_some() == next.is_some()) {
                let (messages, later) = rest.split_at(part.len());
                rest = later;
                // Messages that came from the other cluster already exist there, so only the rest
                // are sent.
                let places = match part.iter().copied().collect::<Option<Vec<_>>>() {
                    Some(places) => places,
                    None => {
                        let places = copy.send(messages).await?;
                        self.sent(way, messages, &places);
                        places
                    }
                };
                let mut known = self.ways[way].lock();
                for (message, place) in messages.iter().zip(places) {
                    known.stretches.add(message.queue_offset, place);
                }
            }
            *self.trouble.lock() = None;
            let mut known = self.ways[way].lock();
            known.next = known.next.max(after);
            known.missed += missed as u64;
            if known.end.is_none_or(|end| end <= known.next) {
                known.oldest_ms = None;
            }
        }
    }

    /// Removes already mirrored messages from `records`. For each remaining message, returns its
    /// offset in the other cluster if it came from there.
    fn read(
        &self,
        way: usize,
        back: &QueueCopy,
        answer: &Frame,
        records: &mut Vec<Record>,
    ) -> Vec<Option<i64>> {
        let mut known = self.ways[way].lock();
        records.retain(|record| record.queue_offset >= known.next);
        known.end = answer.number("maxOffset").or(known.end);
        known.oldest_ms = records.first().map(|oldest| oldest.stored_ms).or(known.oldest_ms);
        let returned = records.iter().map(|record| {
            // Copies arrive in the order of their originals. A marker with an older offset means
            // that an application resent the message with all its properties, so it is a new
            // message.
            let place = back.origin(record).filter(|place| *place >= known.returned)?;
            known.returned = place + 1;
            Some(place)
        });
        returned.collect()
    }

    /// Records that `messages` were copied to the offsets `places` in the other cluster.
    fn sent(&self, way: usize, messages: &[Record], places: &[i64]) {
        self.ways[way].lock().copied += messages.len() as u64;
        let mut back = self.ways[1 - way].lock();
        for (message, place) in messages.iter().zip(places) {
            // Advance the reverse direction, which then does not need to read the copy.
            if back.next == *place {
                back.next += 1;
                back.returned = message.queue_offset + 1;
                back.stretches.add(*place, message.queue_offset);
            }
        }
    }

    /// Adds a new offset mapping if producers have sent to both queues and the mappings no longer
    /// reach the copied position.
    pub async fn compare(&self) {
        for way in [0, 1] {
            // Every message of the other queue below `known` is in this queue, below its current
            // end.
            let known = self.ways[1 - way].lock().next;
            if self.ways[way].lock().stretches.reach(known) {
                continue;
            }
            let (cluster, queue) = (&self.clusters[way], &self.queues[way]);
            let end = bound(cluster, &self.topic, queue, codes::GET_MAX_OFFSET).await;
            // Ignore errors here, because the copy task reports them.
            if let Ok(end) = end {
                self.ways[way].lock().stretches.begin(end, known);
            }
        }
    }

    /// Translates a group's `offset` in cluster `way` and commits it in the other cluster, where
    /// the group's current offset is `now`.
    pub async fn bring(
        &self,
        way: usize,
        group: &str,
        offset: i64,
        now: Option<i64>,
    ) -> Result<(), CallError> {
        let translated = self.ways[way].lock().stretches.translate(offset);
        let to = match (translated, now) {
            (Some(to), _) => to,
            (None, None) => 0,
            // The offset predates this run's mappings, so keep the offset that was copied earlier.
            (None, Some(_)) => return Ok(()),
        };
        if now == Some(to) {
            return Ok(());
        }
        let (cluster, queue) = (&self.clusters[1 - way], &self.queues[1 - way]);
        // Clamp the offset, because retention may have deleted older messages in the target.
        let to = to.max(bound(cluster, &self.topic, queue, codes::GET_MIN_OFFSET).await?);
        match now == Some(to) {
            true => Ok(()),
            false => offsets::set(cluster, &self.topic, group, queue, to).await,
        }
    }
}

/// Returns the name of the consumer group that stores the mirror's progress between two broker
/// groups.
///
/// The name survives the recovery of a site, and the group's offsets there roll back together with
/// the queues, so the mirror resumes from them. It does not trust the markers of older copies,
/// because the recovered site may have reused their offsets for new messages.
fn group_name(one: &TopicIds, other: &TopicIds) -> Result<String, CallError> {
    if one.topic.split('.').next() == other.topic.split('.').next() {
        return Err(CallError::Impossible("both addresses lead to the same cluster".to_owned()));
    }
    let mut sites = [one.site.as_str(), other.site.as_str()];
    sites.sort_unstable();
    Ok(format!("{}{}", settings::MIRROR_PREFIX, sites.join("_")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::migrate::fake::cluster;

    /// A false `0 left` would make operators switch clusters too early and lose messages.
    #[tokio::test]
    async fn the_lag_is_unknown_while_a_queue_cannot_be_copied() {
        let busy = |request: &Frame| request.refusal(codes::SYSTEM_ERROR, String::new());
        let clusters = [Arc::new(cluster(busy).await), Arc::new(cluster(busy).await)];
        let queue = Queue { broker: "a".to_owned(), id: 0 };
        let pair = Arc::new(Pair::new(clusters, "t".to_owned(), [queue.clone(), queue]));
        pair.ways[0].lock().end = Some(0);
        assert_eq!(pair.lag(0).lag_messages, Some(0));
        let copying = tokio::spawn(pair.clone().run());
        while pair.trouble().is_none() {
            tokio::task::yield_now().await;
        }
        copying.abort();
        assert_eq!(pair.lag(0).lag_messages, None);
    }

    #[test]
    fn a_recovered_site_keeps_the_consumer_group_of_the_mirror() {
        let ids = |topic: &str, site: &str| TopicIds { topic: topic.into(), site: site.into() };
        let west = ids("b.1", "west");
        let before = group_name(&ids("a.1", "east"), &west).ok();
        assert!(before.is_some());
        assert_eq!(group_name(&west, &ids("c.1", "east")).ok(), before);
        assert!(group_name(&west, &west).is_err());
    }
}
