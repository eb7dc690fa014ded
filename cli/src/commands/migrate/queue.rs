//! Copies the messages of one queue, in order, into a queue of another cluster.
//!
//! Each copy records its source queue and offset in the `COPY_OF` property. The copier uses these
//! markers to resume after a restart and to translate consumer offsets.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::metadata;
use parking_lot::Mutex;
use raftmq_client::remoting;
use raftmq_client::remoting::Cluster;
use raftmq_client::remoting::Queue;
use raftmq_client::remoting::RemotingError;
use raftmq_proto::limits::PROPERTY_BYTES_MAX;
use raftmq_proto::names::COPY_BORN_MS;
use raftmq_proto::names::COPY_OF;
use raftmq_proto::names::TOOLS_GROUP;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::properties;
use raftmq_proto::remoting::record;
use raftmq_proto::remoting::record::BatchMessage;
use raftmq_proto::remoting::record::Record;

/// The maximum number of messages that servers return for one pull.
const PULL_MAX: i64 = 32;
const PULL_WAIT: Duration = Duration::from_secs(10);
/// RaftMQ's limit on messages per pull. Mirrors use it because one of the clusters may be far away.
const MIRROR_PULL_MAX: i64 = 256;
/// The maximum size of a batch send, in bytes. Brokers accept up to 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The maximum number of messages to scan backwards for the last copy, past messages that producers
/// have already sent to the target.
const RESUME_SCAN_MAX: i64 = 100_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bits of a pull's `sysFlag`: the request commits an offset, uses long polling, and carries its
/// filter.
const FLAG_COMMIT_OFFSET: i64 = 1;
const FLAG_SUSPEND: i64 = 2;
const FLAG_SUBSCRIPTION: i64 = 4;
/// The bits of a message's system flag that indicate compression and its algorithm.
const COMPRESSION_MASK: i32 = 0x701;
/// Properties that the source broker has already acted on. They are removed, because the copy would
/// otherwise be delayed or treated as a half message again.
const STRIPPED_PROPERTIES: [&str; 11] = [
    "CLUSTER",
    "DELAY",
    "TIMER_DELAY_SEC",
    "TIMER_DELAY_MS",
    "TIMER_DELIVER_MS",
    "TIMER_OUT_MS",
    "TRAN_MSG",
    "REAL_TOPIC",
    "REAL_QID",
    "MIN_OFFSET",
    "MAX_OFFSET",
];

#[derive(Default)]
struct Progress {
    copied: u64,
    /// The source offset of the next message to copy.
    next: i64,
    /// The end offset of the source queue, or `None` before the first pull.
    end: Option<i64>,
    /// The offset of a copy minus the offset of its original.
    shift: Option<i64>,
    /// The first source offset for which `shift` is exact. Earlier offsets may include gaps without
    /// a message.
    shift_from: i64,
    /// Whether the target was empty at the start; see [`QueueCopier::is_new`].
    is_new: bool,
    last_error: Option<String>,
}

/// Copies one source queue into one target queue.
pub struct QueueCopier {
    from: Arc<Cluster>,
    to: Arc<Cluster>,
    topic: String,
    pub source: Queue,
    pub target: Queue,
    /// The source identifier written into each copy's `COPY_OF` property.
    source_name: String,
    progress: Mutex<Progress>,
    /// The most recently copied offset of each consumer group.
    pub offsets: Mutex<BTreeMap<String, CopiedOffset>>,
}

/// A consumer group's offset in the source queue, and its translation in the target queue.
#[derive(Clone, Copy, Default)]
pub struct CopiedOffset {
    pub source: Option<i64>,
    pub target: Option<i64>,
}

impl QueueCopier {
    pub fn new(
        from: Arc<Cluster>,
        to: Arc<Cluster>,
        topic: String,
        source: Queue,
        target: Queue,
    ) -> Self {
        let (progress, offsets) = Default::default();
        let source_name = format!("{}:{}", source.broker, source.id);
        Self { from, to, topic, source, target, source_name, progress, offsets }
    }

    /// Adds the topic id to the source identifier, because other clusters may have a broker with
    /// the same name.
    pub fn with_id(mut self, topic_id: &str) -> Self {
        self.source_name = format!("{topic_id}/{}", self.source_name);
        self
    }

    /// Returns the number of messages that this process has copied.
    pub fn copied(&self) -> u64 {
        self.progress.lock().copied
    }

    /// Returns the number of messages still to be copied, or `None` if it is not known yet.
    pub fn remaining(&self) -> Option<u64> {
        let progress = self.progress.lock();
        progress.end.map(|end| (end - progress.next).max(0) as u64)
    }

    /// Returns whether the target queue was empty when this process started.
    pub fn is_new(&self) -> bool {
        self.progress.lock().is_new
    }

    pub fn last_error(&self) -> Option<String> {
        self.progress.lock().last_error.clone()
    }

    /// Translates a source offset into a target offset. Returns `None` if the copy has not reached
    /// `offset` yet.
    pub async fn translate(&self, offset: i64) -> Result<Option<i64>, RemotingError> {
        let (shift, shift_from) = {
            let progress = self.progress.lock();
            let known = progress.shift.filter(|_| offset <= progress.next);
            let Some(shift) = known else { return Ok(None) };
            (shift, progress.shift_from)
        };
        match offset >= shift_from {
            true => Ok(Some((offset + shift).max(0))),
            false => self.find_copy(offset, offset + shift, shift_from + shift).await.map(Some),
        }
    }

    /// Binary-searches the target below `end` for the copy of the first message at or after the
    /// source `offset`. The search starts at `guess`.
    async fn find_copy(&self, offset: i64, guess: i64, mut end: i64) -> Result<i64, RemotingError> {
        let mut begin =
            queue_bound(&self.to, &self.topic, &self.target, codes::GET_MIN_OFFSET).await?;
        let mut probe = guess.max(begin);
        while begin < end {
            let (_, records) = self.pull(&self.to, &self.target, probe, Duration::ZERO).await?;
            let copy =
                records.iter().find_map(|record| Some((record.queue_offset, self.origin(record)?)));
            match copy {
                Some((copy, original)) if original == offset => return Ok(copy),
                Some((copy, original)) if original < offset => begin = copy + 1,
                _ => end = probe,
            }
            probe = begin + (end - begin) / 2;
        }
        Ok(begin)
    }

    /// Copies messages until the future is dropped, starting at the position that [`Self::begin`]
    /// found.
    pub async fn run(self: Arc<Self>) {
        let mut result = self.copy().await;
        loop {
            let Err(error) = result;
            self.progress.lock().last_error = Some(error.to_string());
            tokio::time::sleep(RETRY_DELAY).await;
            // The send that was in flight may have been stored, so find the resume position again.
            result = match self.resume().await {
                Ok(()) => self.copy().await,
                Err(error) => Err(error),
            };
        }
    }

    async fn copy(&self) -> Result<Infallible, RemotingError> {
        loop {
            let next = self.progress.lock().next;
            let (response, records) = self.pull(&self.from, &self.source, next, PULL_WAIT).await?;
            self.send(&records).await?;
            let after = next_offset(&response, &records);
            let mut progress = self.progress.lock();
            progress.last_error = None;
            progress.copied += records.len() as u64;
            progress.next = after.unwrap_or(next);
            progress.end = response.int_field("maxOffset").or(progress.end);
            // Source offsets without a message have no copy, which changes the shift.
            let gap = progress.next - next - records.len() as i64;
            if gap != 0 {
                progress.shift = progress.shift.map(|shift| shift - gap);
                progress.shift_from = progress.next;
            }
        }
    }

    /// Finds the resume position: after the last copied message, or else at the start of the
    /// source.
    pub async fn resume(&self) -> Result<(), RemotingError> {
        // A dead-letter queue mixes copies from several source brokers with the target cluster's
        // own dead letters.
        let is_mixed = metadata::is_dead_letter_topic(&self.topic);
        if is_mixed {
            // A dead-letter topic is created by its first read.
            self.pull(&self.to, &self.target, 0, Duration::ZERO).await?;
        }
        let end = queue_bound(&self.to, &self.topic, &self.target, codes::GET_MAX_OFFSET).await?;
        let begin = queue_bound(&self.to, &self.topic, &self.target, codes::GET_MIN_OFFSET).await?;
        let mut from = end;
        while from > begin && (is_mixed || end - from < RESUME_SCAN_MAX) {
            let until = from;
            from = (from - PULL_MAX).max(begin);
            let (mut next, mut last) = (from, None);
            // A response contains fewer messages than requested if they are large.
            while next < until {
                let (response, records) =
                    self.pull(&self.to, &self.target, next, Duration::ZERO).await?;
                let copies = records.iter().rev();
                let found = copies
                    .filter_map(|record| Some((record.queue_offset, self.origin(record)?)))
                    .next();
                last = found.or(last);
                next = next_offset(&response, &records).unwrap_or(until).max(next + 1);
            }
            if let Some((copy, original)) = last {
                let mut progress = self.progress.lock();
                progress.next = original + 1;
                progress.shift = Some(copy - original);
                progress.shift_from = progress.next;
                return Ok(());
            }
        }
        if end > 0 && self.progress.lock().shift.is_some() {
            // Retention has deleted the copies, or producers have sent many messages since. Keep
            // the known position: the scan would have found a copy that was in flight when the
            // connection broke.
            return Ok(());
        }
        if end > 0 && !is_mixed {
            return Err(RemotingError::Permanent(format!(
                "queue {} of broker {} has messages, but none of the latest is a copy from this \
                 source. If its producers have already moved, the migration cannot be restarted; \
                 otherwise copy into an empty topic",
                self.target.id, self.target.broker
            )));
        }
        let first =
            queue_bound(&self.from, &self.topic, &self.source, codes::GET_MIN_OFFSET).await?;
        let mut progress = self.progress.lock();
        progress.next = first;
        progress.shift = Some(-first);
        progress.shift_from = first;
        progress.is_new = end == 0;
        Ok(())
    }

    /// Returns the source offset of `copy`, if it was copied from this source queue.
    pub fn origin(&self, copy: &Record) -> Option<i64> {
        let properties = properties::parse(&copy.properties);
        let mut originals = properties.get(COPY_OF)?.split(' ');
        originals.find_map(|marker| {
            marker.strip_prefix(&self.source_name)?.strip_prefix(':')?.parse().ok()
        })
    }

    /// Returns the source offset that follows the last copied message, if a copy is among the last
    /// messages of the offset range `target`.
    pub async fn copied_until(&self, target: &Range<i64>) -> Result<Option<i64>, RemotingError> {
        let from = (target.end - PULL_MAX).max(target.start);
        let (_, records) = self.pull(&self.to, &self.target, from, Duration::ZERO).await?;
        let mut last = records.iter().rev().filter(|record| record.queue_offset < target.end);
        Ok(last.find_map(|record| self.origin(record)).map(|last| last + 1))
    }

    pub async fn pull(
        &self,
        cluster: &Cluster,
        queue: &Queue,
        offset: i64,
        wait: Duration,
    ) -> Result<(Frame, Vec<Record>), RemotingError> {
        read(cluster, queue, self.pull_request(queue, offset, wait)).await
    }

    /// Long-polls the source from `offset`, and commits `offset` for `group`.
    pub async fn pull_for(
        &self,
        group: &str,
        offset: i64,
    ) -> Result<(Frame, Vec<Record>), RemotingError> {
        let pull = self
            .pull_request(&self.source, offset, PULL_WAIT)
            .with("consumerGroup", group)
            .with("maxMsgNums", MIRROR_PULL_MAX)
            .with("sysFlag", FLAG_COMMIT_OFFSET | FLAG_SUSPEND | FLAG_SUBSCRIPTION)
            .with("commitOffset", offset);
        read(&self.from, &self.source, pull).await
    }

    fn pull_request(&self, queue: &Queue, offset: i64, wait: Duration) -> Frame {
        let flags = FLAG_SUBSCRIPTION | if wait.is_zero() { 0 } else { FLAG_SUSPEND };
        Frame::request(codes::PULL_MESSAGE)
            .with("consumerGroup", TOOLS_GROUP)
            .with("topic", &self.topic)
            .with("queueId", queue.id)
            .with("queueOffset", offset)
            .with("maxMsgNums", PULL_MAX)
            .with("sysFlag", flags)
            .with("commitOffset", 0)
            .with("suspendTimeoutMillis", wait.as_millis())
            .with("subscription", "*")
            .with("subVersion", 0)
            .with("expressionType", "TAG")
    }

    /// Sends copies of `records` in as few requests as possible, and returns their target offsets.
    ///
    /// Compressed and retried messages are sent individually, because a batch has one system flag
    /// and one retry count for all its messages. So are large messages, which the batch overhead
    /// could push over the broker's limit.
    pub async fn send(&self, records: &[Record]) -> Result<Vec<i64>, RemotingError> {
        let (mut batch, mut bytes, mut offsets) = (Vec::new(), 0, Vec::new());
        for record in records {
            let copy = self.copy_of(record);
            let size = copy.body.len() + copy.properties.len();
            let is_unbatched = record.system_flag & COMPRESSION_MASK != 0
                || record.reconsume_times > 0
                || size > BATCH_BYTES_MAX;
            if is_unbatched || bytes + size > BATCH_BYTES_MAX {
                offsets.extend(self.send_batch(&std::mem::take(&mut batch), record).await?);
                bytes = 0;
            }
            match is_unbatched {
                true => offsets.push(self.send_one(copy, record).await?),
                false => {
                    bytes += size;
                    batch.push(copy);
                }
            }
        }
        if let Some(last) = records.last() {
            offsets.extend(self.send_batch(&batch, last).await?);
        }
        Ok(offsets)
    }

    fn copy_of(&self, record: &Record) -> BatchMessage {
        let mut properties: BTreeMap<_, _> = properties::parse(&record.properties);
        let earlier =
            properties.remove(COPY_OF).map_or(String::new(), |markers| format!(" {markers}"));
        // Keep the original creation time if the record is itself a copy stored in RocketMQ.
        let born_ms = properties.remove(COPY_BORN_MS).unwrap_or_else(|| record.born_ms.to_string());
        properties.retain(|name, _| !STRIPPED_PROPERTIES.contains(&name.as_str()));
        let kept = properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut text = properties::encode(kept);
        let origin = format!("{}:{}{earlier}", self.source_name, record.queue_offset);
        let origin = properties::encode([(COPY_OF, origin.as_str())]);
        // Add the markers only if they fit. Without `COPY_OF`, a restart right after this message
        // copies it twice.
        for added in [origin, properties::encode([(COPY_BORN_MS, born_ms.as_str())])] {
            if text.len() + added.len() <= PROPERTY_BYTES_MAX {
                text += &added;
            }
        }
        BatchMessage { flag: record.flag, body: record.body.clone(), properties: text }
    }

    async fn send_batch(
        &self,
        batch: &[BatchMessage],
        record: &Record,
    ) -> Result<Range<i64>, RemotingError> {
        if batch.is_empty() {
            return Ok(0..0);
        }
        let request =
            self.header(codes::SEND_BATCH_MESSAGE, record, 0).with("h", 0).with("m", true);
        let first = self.store(request.with_body(record::encode_batch(batch))).await?;
        Ok(first..first + batch.len() as i64)
    }

    async fn send_one(&self, copy: BatchMessage, record: &Record) -> Result<i64, RemotingError> {
        let request = self
            .header(codes::SEND_MESSAGE_V2, record, record.system_flag & COMPRESSION_MASK)
            .with("j", record.reconsume_times)
            // Keep a retry message from being dead-lettered: its consumers may allow more attempts
            // than the group's setting.
            .with("l", i32::MAX);
        let BatchMessage { flag, body, properties } = copy;
        let request =
            request.with("h", flag).with("i", properties).with("m", false).with_body(body);
        match self.store(request.clone()).await {
            // RaftMQ rejects a body that consumers cannot decompress. Send the same bytes without
            // the compression flag, so that the copy continues.
            Err(error)
                if error.has_code(codes::MESSAGE_ILLEGAL)
                    && record.system_flag & COMPRESSION_MASK != 0 =>
            {
                let stored = self.store(request.with("f", 0)).await?;
                let (topic, offset) = (&self.topic, record.queue_offset);
                tracing::warn!(%error, topic, offset, "copied a message without decompressing it");
                Ok(stored)
            }
            stored => stored,
        }
    }

    fn header(&self, code: i32, record: &Record, system_flag: i32) -> Frame {
        remoting::send(code, TOOLS_GROUP, &self.topic, &self.target)
            .with("f", system_flag)
            .with("g", record.born_ms)
    }

    /// Sends `request` to the target broker and returns the offset of the first stored message.
    async fn store(&self, request: Frame) -> Result<i64, RemotingError> {
        let response = self.to.call_broker(&self.target.broker, request).await?;
        Ok(response.int_field("queueOffset").unwrap_or(0))
    }
}

async fn read(
    cluster: &Cluster,
    queue: &Queue,
    pull: Frame,
) -> Result<(Frame, Vec<Record>), RemotingError> {
    let mut response = cluster.call_broker(&queue.broker, pull).await?;
    let body = std::mem::take(&mut response.body);
    let records = match response.code {
        codes::SUCCESS => Record::decode_all(body),
        _ => Some(Vec::new()),
    };
    let records = records.ok_or_else(|| RemotingError::Malformed(queue.broker.clone()))?;
    Ok((response, records))
}

/// Returns the start or the end offset of a queue, for `code` `GET_MIN_OFFSET` or `GET_MAX_OFFSET`.
pub async fn queue_bound(
    cluster: &Cluster,
    topic: &str,
    queue: &Queue,
    code: i32,
) -> Result<i64, RemotingError> {
    let request = Frame::request(code).with("topic", topic).with("queueId", queue.id);
    let response = cluster.call_broker(&queue.broker, request).await?;
    response.int_field("offset").ok_or_else(|| RemotingError::Malformed(queue.broker.clone()))
}

/// Returns the offset at which to continue after a pull. An empty response supplies it, skipping
/// offsets that were deleted or have no message.
pub fn next_offset(response: &Frame, records: &[Record]) -> Option<i64> {
    let after_last = records.last().map(|last| last.queue_offset + 1);
    after_last.or(response.int_field("nextBeginOffset"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::migrate::fake::cluster;

    /// Returns a copier whose broker rejects batches and compressed messages and has an unavailable
    /// replica. The queue ends at offset 7 and contains no copies.
    async fn copy(min_offset: i64) -> QueueCopier {
        let cluster = cluster(move |request| match (request.code, request.field("f")) {
            (codes::SEND_MESSAGE_V2, "0") => {
                request.response(codes::SLAVE_NOT_AVAILABLE).with("queueOffset", 7)
            }
            (codes::GET_MIN_OFFSET, _) => {
                request.response(codes::SUCCESS).with("offset", min_offset)
            }
            (codes::GET_MAX_OFFSET, _) => request.response(codes::SUCCESS).with("offset", 7),
            (codes::PULL_MESSAGE, _) => request.response(codes::SUCCESS),
            _ => request.response_with_remark(codes::MESSAGE_ILLEGAL, String::new()),
        });
        let cluster = Arc::new(cluster.await);
        let queue = Queue { broker: "b".to_owned(), id: 0 };
        QueueCopier::new(cluster.clone(), cluster, "t".to_owned(), queue.clone(), queue)
    }

    #[tokio::test]
    async fn resume_keeps_its_position_when_the_last_copy_is_not_found() {
        for min_offset in [7, 0] {
            let copy = copy(min_offset).await;
            *copy.progress.lock() = Progress { next: 5, shift: Some(2), ..Progress::default() };
            copy.resume().await.unwrap();
            assert_eq!(copy.progress.lock().next, 5);
        }
    }

    #[tokio::test]
    async fn large_and_undecompressable_bodies_are_copied() {
        let copy = copy(7).await;
        let corrupt = Record {
            queue_id: 0,
            flag: 0,
            queue_offset: 3,
            physical_offset: 0,
            system_flag: 1,
            born_ms: 0,
            born_host: record::parse_host(""),
            stored_ms: 0,
            store_host: record::parse_host(""),
            reconsume_times: 0,
            prepared_offset: 0,
            body: "x".into(),
            topic: "t".into(),
            properties: String::new(),
        };
        let body = vec![0_u8; BATCH_BYTES_MAX + 1].into();
        let large = Record { system_flag: 0, body, ..corrupt.clone() };
        let records = [corrupt, large];
        assert_eq!(copy.send(&records).await.unwrap(), [7, 7]);
    }
}
