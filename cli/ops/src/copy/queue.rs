//! Copies the messages of one queue, in order, into a queue of another cluster.
//!
//! Each copy records its source queue and offset in the `COPY_OF` property. These markers are used
//! to resume after a restart, and to translate consumer offsets.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use raftmq_client::remoting;
use raftmq_client::remoting::{Batch, PullRequest, RemoteQueue, RemotingError};
use raftmq_proto::limits::PROPERTY_BYTES_MAX;
use raftmq_proto::names::{ALREADY_APPLIED, COPY_BORN_MS, COPY_OF, TOOLS_GROUP};
use raftmq_proto::remoting::record::{BatchMessage, Record};
use raftmq_proto::remoting::{Frame, codes, properties, record};

/// The number of messages requested per pull. RocketMQ returns no more by default.
pub const PULL_MAX: i64 = 32;
const PULL_WAIT: Duration = Duration::from_secs(10);
/// The maximum size of a batch send, in bytes. Brokers accept up to 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The bits of a message's system flag that indicate compression and its algorithm.
const COMPRESSION_MASK: i32 = 0x701;
/// Properties that the source broker has already acted on. They are removed, because the copy would
/// otherwise be delayed or treated as a half message again.
const STRIPPED_PROPERTIES: [&str; 13] = [
    ALREADY_APPLIED,
    "CLUSTER",
    "MSG_REGION",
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

/// The way in which a pull waits for messages.
#[derive(Clone, Copy)]
pub enum PullMode {
    /// Returns at once, even if there are no messages.
    Immediate,
    LongPoll,
}

/// The progress of a copy, which [`QueueCopier::copy`] reads and advances.
pub trait Cursor {
    /// The result of a finished copy, or `Infallible` if the copy never finishes.
    type Output;

    /// Returns the source offset of the next message to copy.
    fn position(&self) -> i64;

    /// Moves past `batch`, whose records are now all in the target.
    async fn advance(&mut self, batch: &Batch) -> Result<ControlFlow<Self::Output>, RemotingError>;
}

/// Copies one source queue into one target queue.
pub struct QueueCopier {
    pub source: RemoteQueue,
    pub target: RemoteQueue,
    /// The source identifier written into each copy's `COPY_OF` property.
    source_name: String,
    /// Whether the messages of AMQP senders are copied in their stored form, which only RaftMQ accepts.
    keeps_extensions: bool,
}

impl QueueCopier {
    pub fn new(source: RemoteQueue, target: RemoteQueue) -> Self {
        let source_name = format!("{}:{}", source.queue.broker, source.queue.id);
        Self { source, target, source_name, keeps_extensions: false }
    }

    /// Sets whether copies keep the fields that RocketMQ lacks, such as the types of properties.
    pub fn keeping_extensions(self, keeps_extensions: bool) -> Self {
        Self { keeps_extensions, ..self }
    }

    /// Copies messages until `cursor` ends the copy or a request fails.
    pub(crate) async fn copy<C: Cursor>(
        &self,
        mode: PullMode,
        mut cursor: C,
    ) -> Result<C::Output, RemotingError> {
        loop {
            let batch = pull(&self.source, cursor.position(), mode, self.keeps_extensions).await?;
            self.send(&batch.records).await?;
            if let ControlFlow::Break(output) = cursor.advance(&batch).await? {
                return Ok(output);
            }
        }
    }

    /// Returns the source offset of `copy`, if it was copied from this source queue.
    pub fn origin(&self, copy: &Record) -> Option<i64> {
        let properties = properties::parse(&copy.properties);
        let mut originals = properties.get(COPY_OF)?.split(' ');
        originals.find_map(|marker| {
            let (name, offset) = marker.rsplit_once(':')?;
            offset.parse().ok().filter(|_| name == self.source_name)
        })
    }

    /// Reads the target queue from `offset` without waiting for new messages.
    pub(crate) async fn read_target(&self, offset: i64) -> Result<Batch, RemotingError> {
        pull(&self.target, offset, PullMode::Immediate, false).await
    }

    /// Sends copies of `records` in as few requests as possible, and returns their target offsets.
    async fn send(&self, records: &[Record]) -> Result<Vec<i64>, RemotingError> {
        let mut offsets = Vec::new();
        for run in records.chunk_by(|one, next| has_stored_form(one) == has_stored_form(next)) {
            offsets.extend(self.send_of_one_form(run).await?);
        }
        Ok(offsets)
    }

    /// Like [`Self::send`], if either all `records` or none have the stored form.
    ///
    /// Compressed and retried messages are sent individually, because a batch has one system flag
    /// and one retry count for all its messages. So are large messages, which the batch overhead
    /// could push over the broker's limit. The stored form is always sent in a batch.
    async fn send_of_one_form(&self, records: &[Record]) -> Result<Vec<i64>, RemotingError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut offsets = Vec::new();
        for record in records {
            let copy = self.copy_of(record);
            let size = copy.body.len() + copy.properties.len();
            let is_unbatched = !has_stored_form(record)
                && (record.system_flag & COMPRESSION_MASK != 0
                    || record.reconsume_times > 0
                    || size > BATCH_BYTES_MAX);
            if is_unbatched || bytes + size > BATCH_BYTES_MAX {
                offsets.extend(self.send_batch(&std::mem::take(&mut batch), record).await?);
                bytes = 0;
            }
            if is_unbatched {
                offsets.push(self.send_one(copy, record).await?)
            } else {
                bytes += size;
                batch.push(copy);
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
        // Add the markers only if they fit. A restart right after a message without them copies it twice.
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
        let code = if has_stored_form(record) {
            codes::SEND_STORED_MESSAGES
        } else {
            codes::SEND_BATCH_MESSAGE
        };
        let request = self.header(code, record, 0).with("h", 0).with("m", true);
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
                let topic = &self.source.topic;
                let offset = record.queue_offset;
                tracing::warn!(%error, topic, offset, "copied a message without decompressing it");
                Ok(stored)
            }
            stored => stored,
        }
    }

    fn header(&self, code: i32, record: &Record, system_flag: i32) -> Frame {
        remoting::send(code, TOOLS_GROUP, &self.target.topic, &self.target.queue)
            .with("f", system_flag)
            .with("g", record.born_ms)
    }

    /// Sends `request` to the target broker and returns the offset of the first stored message.
    async fn store(&self, request: Frame) -> Result<i64, RemotingError> {
        Ok(self.target.call(request).await?.int_field("queueOffset").unwrap_or(0))
    }
}

/// Returns whether the body of `record` is a whole stored message.
pub fn has_stored_form(record: &Record) -> bool {
    record.system_flag & record::STORED_FORM != 0
}

async fn pull(
    remote: &RemoteQueue,
    offset: i64,
    mode: PullMode,
    wants_stored_form: bool,
) -> Result<Batch, RemotingError> {
    let count_max = PULL_MAX as u32;
    let immediate = PullRequest {
        group: TOOLS_GROUP,
        offset,
        count_max,
        wants_stored_form,
        ..Default::default()
    };
    let request = match mode {
        PullMode::Immediate => immediate,
        PullMode::LongPoll => PullRequest { wait: PULL_WAIT, ..immediate },
    };
    remote.pull(request).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftmq_client::remoting::Queue;

    use super::*;
    use crate::copy::fake::cluster;

    #[tokio::test]
    async fn large_and_undecompressable_bodies_are_copied() {
        // The broker rejects batches and compressed messages, and has an unavailable replica.
        let cluster = cluster(move |request| match (request.code, request.field("f")) {
            (codes::SEND_MESSAGE_V2, "0") => {
                request.response(codes::SLAVE_NOT_AVAILABLE).with("queueOffset", 7)
            }
            _ => request.response_with_remark(codes::MESSAGE_ILLEGAL, String::new()),
        });
        let cluster = Arc::new(cluster.await);
        let queue = RemoteQueue::new(&cluster, "t", Queue { broker: "b".to_owned(), id: 0 });
        let copy = QueueCopier::new(queue.clone(), queue);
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
        let records = [corrupt.clone(), large];
        assert_eq!(copy.send(&records).await.unwrap(), [7, 7]);
    }
}
