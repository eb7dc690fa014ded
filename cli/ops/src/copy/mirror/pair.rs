//! Mirrors one queue between two clusters. A message sent to either side is copied to the other
//! side, and never copied back. Each copy carries a *marker*, a property that names the topic ID,
//! queue and offset of its original.
//!
//! Each direction stores its progress in its source cluster, as the offset of a dedicated consumer
//! group, so the clusters' lag metrics show how far the mirror is behind. A pair is initialized
//! when that group has an offset in both clusters, even if it is 0. The mirror commits both offsets
//! before it copies the first message.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use parking_lot::Mutex;
use raftmq_client::remoting::{Batch, Cluster, Queue, RemoteQueue, RemotingError};
use raftmq_proto::limits::PROPERTY_BYTES_MAX;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes, properties};
use serde::Serialize;
use serde_json::json;

use crate::copy::metadata::TopicIds;
use crate::copy::offset_sync::OffsetSyncs;
use crate::copy::queue::{Cursor, PullMode, QueueCopier, has_stored_form};
use crate::copy::{RETRY_DELAY, metadata};
use crate::parse;

/// The size of properties above which a copy may lack its marker.
const LARGE_PROPERTY_BYTES: usize = PROPERTY_BYTES_MAX - 1024;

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
struct Direction {
    copied: u64,
    missed: u64,
    /// The next source offset to process. Every message below it also exists in the other cluster,
    /// unless it was deleted before it could be copied.
    next: i64,
    /// The end offset of the source queue at the last pull, or `None` if unknown.
    end: Option<i64>,
    /// The store time of the oldest message still to be copied, as Unix time in milliseconds.
    oldest_ms: Option<i64>,
    /// The offset, in the other cluster, that follows the original of the last copy that this
    /// direction has passed in its source queue.
    next_origin_offset: i64,
    /// The [`fingerprint`] of each copy that may arrive in the source queue without a marker, by
    /// the offset of its original. An entry is removed when this direction has passed the copy.
    unmarked: BTreeMap<i64, u64>,
    offset_syncs: OffsetSyncs,
    /// The source offset that [`QueuePair::advance_group_offset`] has last handled, by consumer group.
    advanced_offsets: BTreeMap<String, i64>,
}

impl Direction {
    /// Returns the offset of the original if `record` is an expected copy without a marker.
    fn unmarked_origin(&self, record: &Record) -> Option<i64> {
        let mut expected = self.unmarked.range(self.next_origin_offset..).peekable();
        let found = expected.peek().map(|_| fingerprint(record))?;
        expected.find(|(_, hash)| **hash == found).map(|(origin, _)| *origin)
    }
}

/// Hashes the message ID and the body, which a copy shares with its original, unless the body is the
/// stored form.
fn fingerprint(record: &Record) -> u64 {
    let mut hasher = DefaultHasher::new();
    let body = (!has_stored_form(record)).then_some(&record.body);
    (properties::parse(&record.properties).get("UNIQ_KEY"), body).hash(&mut hasher);
    hasher.finish()
}

/// One queue in both clusters. The arrays are indexed by side (0 or 1), and direction `n` copies
/// from cluster `n`.
pub struct QueuePair {
    pub sides: [RemoteQueue; 2],
    directions: [Mutex<Direction>; 2],
    last_error: Mutex<Option<String>>,
}

impl QueuePair {
    pub fn new(clusters: &[Arc<Cluster>; 2], topic: &str, queues: [Queue; 2]) -> Self {
        let sides =
            [0, 1].map(|side| RemoteQueue::new(&clusters[side], topic, queues[side].clone()));
        Self { sides, directions: Default::default(), last_error: Mutex::default() }
    }

    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    pub fn lag(&self, side: usize) -> Lag {
        let direction = self.directions[side].lock();
        let age_ms =
            direction.oldest_ms.map_or(0, |oldest| parse::now_ms().saturating_sub(oldest as u64));
        Lag {
            copied: direction.copied,
            lag_messages: direction.end.map(|end| (end - direction.next).max(0) as u64),
            lag_seconds: age_ms / 1000,
            missed: direction.missed,
        }
    }

    /// Returns whether every message below `offset` in cluster `side` also exists in the other
    /// cluster.
    pub fn is_copied(&self, side: usize, offset: i64) -> bool {
        let direction = self.directions[side].lock();
        direction.end.is_some() && offset <= direction.next
    }

    /// Returns whether a mirror has stored progress for this pair in either cluster.
    pub(crate) async fn has_progress(&self) -> Result<bool, RemotingError> {
        let [first, second] = &self.sides;
        let (one, other) =
            tokio::try_join!(metadata::topic_ids(first), metadata::topic_ids(second))?;
        let group = group_name(&one, &other)?;
        for queue in &self.sides {
            // Querying an offset would create the consumer group.
            let config = Frame::request(codes::GET_SUBSCRIPTION_GROUP_CONFIG).with("group", &group);
            match queue.call(config).await {
                Err(error) if error.has_code(codes::SUBSCRIPTION_GROUP_NOT_EXIST) => continue,
                response => response?,
            };
            if queue.committed_offset(&group).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Copies in both directions until the future is dropped or the topic is deleted in either
    /// cluster.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let Err(error) = self.copy_both().await;
            // Producers may still send, so the number of messages left is unknown.
            for direction in &self.directions {
                direction.lock().end = None;
            }
            *self.last_error.lock() = Some(error.to_string());
            if let RemotingError::NotFound(_) = error {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn copy_both(&self) -> Result<Infallible, RemotingError> {
        let (group, copies) = self.resume().await?;
        let copy = |side: usize| {
            let cursor = MirrorCursor { pair: self, side, back: &copies[1 - side] };
            copies[side].copy(PullMode::Commit(&group), cursor)
        };
        tokio::select! {
            failed = copy(0) => failed,
            failed = copy(1) => failed,
        }
    }

    /// Finds the resume position of both directions. Returns the consumer group that stores the
    /// progress, and the copier of each direction.
    async fn resume(&self) -> Result<(String, [QueueCopier; 2]), RemotingError> {
        let [first, second] = &self.sides;
        let (one, other) =
            tokio::try_join!(metadata::topic_ids(first), metadata::topic_ids(second))?;
        let group = group_name(&one, &other)?;
        let copies = [self.copy_from(0, &one.topic), self.copy_from(1, &other.topic)];
        let (one, other) = tokio::try_join!(self.range(0), self.range(1))?;
        let ranges = [one, other];
        let (one, other) =
            tokio::try_join!(self.committed_offset(0, &group), self.committed_offset(1, &group))?;
        let order = if one.is_some() { [0_usize, 1] } else { [1, 0] };
        // Ignore stored offsets if either queue has never had a message: it was recreated, or
        // nothing has been copied yet.
        let committed = match (one, other) {
            (Some(one), Some(other)) if ranges.iter().all(|range| range.end > 0) => {
                Some([one, other])
            }
            _ => None,
        };
        let is_new = committed.is_none() && ranges.iter().any(Range::is_empty);
        let (one, other) = tokio::try_join!(
            copies[0].copied_until(&ranges[1]),
            copies[1].copied_until(&ranges[0])
        )?;
        let copied = [one, other];
        for side in [0, 1] {
            let Range { start, end } = ranges[side];
            // Both queues have messages, but neither a stored offset nor a recent copy in the other
            // queue shows where to resume. Starting from the beginning could copy messages a second
            // time, so do that only if this queue starts with a copy from the other one.
            if committed.is_none()
                && !is_new
                && copied[side].is_none()
                && copies[1 - side].copied_until(&(start..start + 1)).await?.is_none()
            {
                return Err(RemotingError::Permanent(format!(
                    "queue {} of broker {} has messages in both clusters, and the mirror has no \
                     record of which are copies. Each cluster may have the only copy of some. Stop \
                     the producers of topic {} in one cluster and let its consumers read it to the \
                     end there; only then delete it there, and the mirror refills it",
                    first.queue.id, first.queue.broker, first.topic
                )));
            }
            let next =
                committed.map_or(start, |offsets| offsets[side]).max(copied[side].unwrap_or(0));
            let next = next.min(end);
            let next_origin_offset =
                copies[1 - side].copied_until(&(start..next)).await?.unwrap_or(0);
            let mut direction = self.directions[side].lock();
            direction.next = next;
            direction.end = Some(end);
            direction.next_origin_offset = next_origin_offset;
            if committed.is_none() {
                direction.offset_syncs = OffsetSyncs::default();
            }
            if is_new {
                direction.offset_syncs.checkpoint(start, ranges[1 - side].start);
            }
        }
        if committed.is_none() {
            // If one cluster has a stale offset, commit there first. Otherwise a crash between the
            // two commits would leave that offset in a pair that appears initialized.
            for side in order {
                let next = self.directions[side].lock().next;
                self.sides[side].commit_offset(&group, next.max(ranges[side].start)).await?;
            }
        }
        Ok((group, copies))
    }

    fn copy_from(&self, side: usize, topic_id: &str) -> QueueCopier {
        QueueCopier::new(self.sides[side].clone(), self.sides[1 - side].clone())
            .with_id(topic_id)
            .keeping_extensions(true)
    }

    async fn range(&self, side: usize) -> Result<Range<i64>, RemotingError> {
        Ok(self.sides[side].start_offset().await?..self.sides[side].end_offset().await?)
    }

    /// Returns the mirror's committed offset in cluster `side`, if any. Creates the consumer group
    /// if it is missing.
    async fn committed_offset(
        &self,
        side: usize,
        group: &str,
    ) -> Result<Option<i64>, RemotingError> {
        let queue = &self.sides[side];
        match queue.committed_offset(group).await {
            Err(error) if error.has_code(codes::SUBSCRIPTION_GROUP_NOT_EXIST) => {
                metadata::create_group(&queue.cluster, &json!({ "groupName": group })).await?;
                Ok(None)
            }
            result => result,
        }
    }

    /// Records that `messages` were copied to the offsets `target_offsets` in the other cluster.
    fn record_sent(&self, side: usize, messages: &[Record], target_offsets: &[i64]) {
        self.directions[side].lock().copied += messages.len() as u64;
        let mut back = self.directions[1 - side].lock();
        for (message, target_offset) in messages.iter().zip(target_offsets) {
            // Advance the reverse direction, which then does not need to read the copy.
            if back.next == *target_offset {
                back.next += 1;
                back.next_origin_offset = message.queue_offset + 1;
                back.offset_syncs.add(*target_offset, message.queue_offset);
            }
        }
    }

    /// Extends the mappings that translate consumer offsets between the clusters, if they lag
    /// behind the copied messages. That happens when producers send to both queues, because the
    /// queues then hold the messages in different orders.
    pub(crate) async fn refresh_offset_syncs(&self) {
        for side in [0, 1] {
            // Every message of the other queue below `mirrored_end` is in this queue, below its
            // current end.
            let mirrored_end = self.directions[1 - side].lock().next;
            if self.directions[side].lock().offset_syncs.covers(mirrored_end) {
                continue;
            }
            // Ignore errors here, because the copy task reports them.
            if let Ok(end) = self.sides[side].end_offset().await {
                self.directions[side].lock().offset_syncs.checkpoint(end, mirrored_end);
            }
        }
    }

    /// Translates a group's `offset` in cluster `side` and commits it in the other cluster, where
    /// the group's current offset is `current`.
    pub(crate) async fn sync_group_offset(
        &self,
        side: usize,
        group: &str,
        offset: i64,
        current: Option<i64>,
    ) -> Result<(), RemotingError> {
        let translated = self.directions[side].lock().offset_syncs.translate(offset);
        let to = match (translated, current) {
            (Some(to), _) => to,
            (None, None) => 0,
            // The offset precedes all known mappings, so leave the target's offset unchanged.
            (None, Some(_)) => return Ok(()),
        };
        if current == Some(to) {
            return Ok(());
        }
        let target = &self.sides[1 - side];
        // Clamp the offset, because retention may have deleted older messages in the target.
        let to = to.max(target.start_offset().await?);
        if current == Some(to) { Ok(()) } else { target.commit_offset(group, to).await }
    }

    /// Like [`Self::sync_group_offset`], but never moves the group backwards. Each source offset is
    /// applied only once, so that it does not undo an operator's reset in the other cluster.
    pub(crate) async fn advance_group_offset(
        &self,
        side: usize,
        group: &str,
        offset: i64,
        current: i64,
    ) -> Result<(), RemotingError> {
        let translated = {
            let direction = self.directions[side].lock();
            let is_new = direction.advanced_offsets.get(group) != Some(&offset);
            if is_new { direction.offset_syncs.translate(offset) } else { None }
        };
        let Some(to) = translated else { return Ok(()) };
        if to > current {
            self.sync_group_offset(side, group, offset, Some(current)).await?;
        }
        self.directions[side].lock().advanced_offsets.insert(group.to_owned(), offset);
        Ok(())
    }
}

/// The progress of the copy from cluster `side` to the other cluster.
struct MirrorCursor<'a> {
    pair: &'a QueuePair,
    side: usize,
    /// The copier of the reverse direction, which recognizes the copies that it has made.
    back: &'a QueueCopier,
}

impl Cursor for MirrorCursor<'_> {
    type Output = Infallible;

    fn position(&self) -> i64 {
        self.pair.directions[self.side].lock().next
    }

    /// Removes the messages below this direction's `next` offset from `batch`. For each remaining
    /// message, returns the offset of its original if it is a copy from the other cluster.
    fn find_existing(&mut self, batch: &mut Batch) -> Result<Vec<Option<i64>>, RemotingError> {
        if batch.next_offset() < batch.offset {
            let text = format!("a queue of topic {} has been truncated", self.pair.sides[0].topic);
            return Err(RemotingError::Permanent(text));
        }
        let mut direction = self.pair.directions[self.side].lock();
        batch.records.retain(|record| record.queue_offset >= direction.next);
        direction.end = batch.end.or(direction.end);
        direction.oldest_ms =
            batch.records.first().map(|oldest| oldest.stored_ms).or(direction.oldest_ms);
        let origins = batch.records.iter().map(|record| {
            // Copies arrive in the order of their originals. A marker with an older offset means
            // that an application resent the message with all its properties, so it is a new
            // message.
            let origin = self.back.origin(record);
            let origin = origin.filter(|origin| *origin >= direction.next_origin_offset);
            let origin = origin.or_else(|| direction.unmarked_origin(record))?;
            direction.next_origin_offset = origin + 1;
            Some(origin)
        });
        let origins: Vec<Option<i64>> = origins.collect();
        drop(direction);
        // The reverse direction can read a copy before its send returns, so announce it first.
        let mut back = self.pair.directions[1 - self.side].lock();
        let passed = back.next_origin_offset;
        back.unmarked.retain(|origin, _| *origin >= passed);
        for (record, origin) in batch.records.iter().zip(&origins) {
            if origin.is_none() && record.properties.len() > LARGE_PROPERTY_BYTES {
                back.unmarked.insert(record.queue_offset, fingerprint(record));
            }
        }
        Ok(origins)
    }

    fn record_offsets(&mut self, records: &[Record], offsets: &[i64], were_sent: bool) {
        if were_sent {
            self.pair.record_sent(self.side, records, offsets);
        }
        let mut direction = self.pair.directions[self.side].lock();
        for (record, offset) in records.iter().zip(offsets) {
            direction.offset_syncs.add(record.queue_offset, *offset);
        }
    }

    async fn advance(&mut self, batch: &Batch) -> Result<ControlFlow<Infallible>, RemotingError> {
        *self.pair.last_error.lock() = None;
        let mut direction = self.pair.directions[self.side].lock();
        direction.next = direction.next.max(batch.next_offset());
        if batch.is_out_of_range {
            direction.missed += (batch.next_offset() - batch.offset).max(0) as u64;
        }
        if direction.end.is_none_or(|end| end <= direction.next) {
            direction.oldest_ms = None;
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// Returns the name of the consumer group that stores the mirror's progress between two broker
/// groups.
///
/// The name is built from the two `site` ids, which identify the broker groups. Unlike topic ids,
/// they do not change when a broker group is recovered after losing data. The consumer group's
/// offsets there roll back together with the queues, so the mirror resumes from them. It ignores
/// markers with the earlier topic id, because their offsets may have been reused for new messages.
fn group_name(one: &TopicIds, other: &TopicIds) -> Result<String, RemotingError> {
    if one.topic.split('.').next() == other.topic.split('.').next() {
        return Err(RemotingError::Permanent("both addresses lead to the same cluster".to_owned()));
    }
    let mut sites = [one.site.as_str(), other.site.as_str()];
    sites.sort_unstable();
    Ok(format!("{}{}", raftmq_proto::names::MIRROR_GROUP_PREFIX, sites.join("_")))
}

#[cfg(test)]
mod tests {
    use raftmq_proto::remoting::record::parse_host;

    use super::*;
    use crate::copy::fake::cluster;

    /// A lag that is wrongly reported as 0 would make operators switch clusters too early and lose
    /// messages.
    #[tokio::test]
    async fn the_lag_is_unknown_while_a_queue_cannot_be_copied() {
        let busy =
            |request: &Frame| request.response_with_remark(codes::SYSTEM_ERROR, String::new());
        let clusters = [Arc::new(cluster(busy).await), Arc::new(cluster(busy).await)];
        let queue = Queue { broker: "a".to_owned(), id: 0 };
        let pair = Arc::new(QueuePair::new(&clusters, "t", [queue.clone(), queue]));
        pair.directions[0].lock().end = Some(0);
        assert_eq!(pair.lag(0).lag_messages, Some(0));
        let copying = tokio::spawn(pair.clone().run());
        while pair.last_error().is_none() {
            tokio::task::yield_now().await;
        }
        copying.abort();
        assert_eq!(pair.lag(0).lag_messages, None);
    }

    #[test]
    fn copy_without_room_for_a_marker_is_not_copied_back() {
        let clusters = ["a:1", "b:1"].map(|address| Arc::new(Cluster::new(address.to_owned())));
        let queue = Queue { broker: "a".to_owned(), id: 0 };
        let pair = QueuePair::new(&clusters, "t", [queue.clone(), queue]);
        let origin = |side: usize, queue_offset: i64, id: &str| {
            let value = "v".repeat(PROPERTY_BYTES_MAX - 20);
            let record = Record {
                queue_id: 0,
                flag: 0,
                queue_offset,
                physical_offset: 0,
                system_flag: 0,
                born_ms: 0,
                born_host: parse_host(""),
                stored_ms: 0,
                store_host: parse_host(""),
                reconsume_times: 0,
                prepared_offset: 0,
                body: "x".into(),
                topic: "t".into(),
                properties: properties::encode([("UNIQ_KEY", id), ("k", value.as_str())]),
            };
            let records = vec![record];
            let mut batch =
                Batch { offset: 0, next: None, end: None, is_out_of_range: false, records };
            let back = pair.copy_from(1 - side, "id");
            MirrorCursor { pair: &pair, side, back: &back }.find_existing(&mut batch).unwrap()[0]
        };
        assert_eq!(origin(0, 7, "1"), None);
        assert_eq!(origin(1, 0, "2"), None, "this message has another ID");
        assert_eq!(origin(1, 1, "1"), Some(7));
        assert_eq!(origin(1, 2, "1"), None, "an application has sent the message again");
    }

    #[test]
    fn mirror_consumer_group_name_survives_a_cluster_recovery() {
        let ids = |topic: &str, site: &str| TopicIds { topic: topic.into(), site: site.into() };
        let west = ids("b.1", "west");
        let before = group_name(&ids("a.1", "east"), &west).ok();
        assert!(before.is_some());
        assert_eq!(group_name(&west, &ids("c.1", "east")).ok(), before);
        assert!(group_name(&west, &west).is_err());
    }
}
