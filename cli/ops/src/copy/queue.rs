//! Stores copies of the messages of one queue, in order, in a queue of another cluster.
//!
//! Each copy records its source queue and offset in the `COPY_OF` property. These markers are used
//! to resume after a restart, and to translate consumer offsets.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmq_client::remoting;
use raftmq_client::remoting::{RemoteQueue, RemotingError};
use raftmq_proto::limits::PROPERTY_BYTES_MAX;
use raftmq_proto::names::{self, ALREADY_APPLIED, COPY_OF, TOOLS_GROUP};
use raftmq_proto::remoting::record::{BatchMessage, COMPRESSION_MASK, Record, STORED_FORM};
use raftmq_proto::remoting::{Frame, codes, properties, record};

use super::read::{self, Reader};

/// The maximum size of a batch send, in bytes. Brokers accept up to 4 MiB.
const BATCH_BYTES_MAX: usize = 3 << 20;
/// The property in which a copy in RocketMQ keeps the creation time of its original. A batch has only one.
const BORN_MS: &str = "RAFTMQ_BORN_MS";
/// Properties that the source broker has already acted on. They are removed, because the copy would
/// otherwise be delayed or treated as a half message again.
const STRIPPED_PROPERTIES: [&str; 15] = [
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
    "INNER_NUM",
    "INNER_BASE",
];

/// What all copies of a migration have in common.
#[derive(Default)]
pub struct CopyOptions {
    /// Whether the target is a RaftMQ cluster.
    pub is_to_raftmq: bool,
    /// The messages to leave out, each as `TOPIC:BROKER:QUEUE:OFFSET`.
    pub skipped: BTreeSet<String>,
}

/// The offsets of a message in the source queue and in the target queue.
pub type Copied = (i64, i64);

/// Copies one source queue into one target queue.
pub struct QueueCopier {
    pub source: RemoteQueue,
    pub target: RemoteQueue,
    pub options: Arc<CopyOptions>,
    /// The source identifier written into each copy's `COPY_OF` property.
    source_name: String,
}

impl QueueCopier {
    pub fn new(source: RemoteQueue, target: RemoteQueue, options: &Arc<CopyOptions>) -> Self {
        let source_name = format!("{}:{}", source.queue.broker, source.queue.id);
        Self { source, target, options: options.clone(), source_name }
    }

    pub fn source_reader(&self) -> Reader<'_> {
        Reader { queue: &self.source, wants_stored_form: self.options.is_to_raftmq }
    }

    pub fn target_reader(&self) -> Reader<'_> {
        Reader { queue: &self.target, wants_stored_form: false }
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

    /// Sends copies of `records` in as few requests as possible.
    ///
    /// # Errors
    /// Stops at the first message that consumers could not get from the target, and names it.
    pub async fn send(&self, records: &[Record]) -> Result<Vec<Copied>, RemotingError> {
        let skipped = &self.options.skipped;
        let is_kept =
            |record: &&Record| skipped.is_empty() || !skipped.contains(&self.position(record));
        let copies: Vec<_> =
            records.iter().filter(is_kept).map(|record| self.copy_of(record)).collect();
        let mut batches: Vec<_> = copies.chunk_by(|a, b| self.share_a_batch(a, b)).collect();
        batches.reverse();
        let mut copied = Vec::new();
        while let Some(batch) = batches.pop() {
            if let [only] = batch {
                copied.push((only.queue_offset, self.send_alone(only).await?));
                continue;
            }
            if read::size(batch) <= BATCH_BYTES_MAX {
                match self.store(batch).await {
                    Ok(first) => {
                        copied.extend(batch.iter().map(|copy| copy.queue_offset).zip(first..));
                        continue;
                    }
                    // RaftMQ may have had too little time, and recognizes the copies that it has stored.
                    Err(error)
                        if error.has_code(codes::MESSAGE_ILLEGAL)
                            || self.options.is_to_raftmq
                                && error.has_code(codes::SERVICE_NOT_AVAILABLE) => {}
                    Err(error) => return Err(error),
                }
            }
            let (front, back) = batch.split_at(batch.len() / 2);
            batches.extend([back, front]);
        }
        Ok(copied)
    }

    /// Returns whether two copies can be in one request. A batch of RocketMQ has one system flag and no retries.
    fn share_a_batch(&self, one: &Record, next: &Record) -> bool {
        let is_plain = |copy: &Record| copy.reconsume_times == 0;
        let fits_rocketmq = one.system_flag == next.system_flag
            && is_plain(one)
            && is_plain(next)
            && !names::is_retry_topic(&self.target.topic);
        !one.is_packed() && !next.is_packed() && (self.options.is_to_raftmq || fits_rocketmq)
    }

    async fn send_alone(&self, copy: &Record) -> Result<i64, RemotingError> {
        let reason = if copy.is_packed() {
            "it is a stored batch that is compressed or malformed".to_owned()
        } else {
            match self.store(std::slice::from_ref(copy)).await {
                Err(error) if error.has_code(codes::MESSAGE_ILLEGAL) => error.to_string(),
                stored => return stored,
            }
        };
        let id = properties::parse(&copy.properties).remove("UNIQ_KEY").unwrap_or_default();
        let skip = names::shell_option("--skip", &self.position(copy));
        Err(RemotingError::Permanent(format!(
            "the message {id:?} cannot be copied: {reason}; if a limit of the target rejects it, raise \
             that limit, or leave the message out with {skip}"
        )))
    }

    fn position(&self, record: &Record) -> String {
        format!("{}:{}:{}", self.source.topic, self.source_name, record.queue_offset)
    }

    fn copy_of(&self, record: &Record) -> Record {
        let mut properties = properties::parse(&record.properties);
        let earlier =
            properties.remove(COPY_OF).map_or(String::new(), |markers| format!(" {markers}"));
        let born_ms = properties.remove(BORN_MS).and_then(|text| text.parse().ok());
        let born_ms = born_ms.unwrap_or(record.born_ms);
        properties.retain(|name, _| !STRIPPED_PROPERTIES.contains(&name.as_str()));
        let kept = properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let mut text = properties::encode(kept);
        let origin = format!("{}:{}{earlier}", self.source_name, record.queue_offset);
        let born = (!self.options.is_to_raftmq).then(|| (BORN_MS, born_ms.to_string()));
        // Add the markers only if they fit. A restart right after a message without them copies it twice.
        for (name, value) in [(COPY_OF, origin)].into_iter().chain(born) {
            let added = properties::encode([(name, value.as_str())]);
            if text.len() + added.len() <= PROPERTY_BYTES_MAX {
                text += &added;
            }
        }
        let system_flag = record.system_flag & (COMPRESSION_MASK | STORED_FORM | record::PACKED);
        Record { system_flag, born_ms, topic: String::new(), properties: text, ..record.clone() }
    }

    /// Sends `copies` in one request, and returns the offset of the first one.
    async fn store(&self, copies: &[Record]) -> Result<i64, RemotingError> {
        let request = match copies {
            _ if self.options.is_to_raftmq => {
                let mut body = Vec::with_capacity(read::size(copies));
                copies.iter().for_each(|copy| copy.encode(&mut body));
                self.header(codes::SEND_COPIES, &copies[0]).with_body(body)
            }
            [only] => (self.header(codes::SEND_MESSAGE_V2, only).with("m", false))
                .with("h", only.flag)
                .with("i", &only.properties)
                .with("j", only.reconsume_times)
                // Keep a retry message from being dead-lettered: its consumers may allow more attempts
                // than the group's setting.
                .with("l", i32::MAX)
                .with_body(only.body.clone()),
            _ => {
                let batch =
                    copies.iter().cloned().map(|Record { flag, body, properties, .. }| {
                        BatchMessage { flag, body, properties }
                    });
                let header = self.header(codes::SEND_BATCH_MESSAGE, &copies[0]).with("m", true);
                header.with("h", 0).with_body(record::encode_batch(&Vec::from_iter(batch)))
            }
        };
        Ok(self.target.call(request).await?.int_field("queueOffset").unwrap_or(0))
    }

    fn header(&self, code: i32, first: &Record) -> Frame {
        remoting::send(code, TOOLS_GROUP, &self.target.topic, &self.target.queue)
            .with("f", first.system_flag)
            .with("g", first.born_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copy::fake;

    #[tokio::test]
    async fn a_rejected_message_stops_the_copy_until_it_is_skipped() {
        let queue = fake::queue(move |request| {
            let copies = Record::decode_all(request.body.clone()).unwrap();
            if copies.iter().any(|copy| copy.queue_offset == 5) {
                return request
                    .response_with_remark(codes::MESSAGE_ILLEGAL, "too large".to_owned());
            }
            request.response(codes::SUCCESS).with("queueOffset", 100)
        });
        let queue = queue.await;
        let records: Vec<_> = (3..8).map(fake::record).collect();
        let send = async |skipped: &[&str]| {
            let skipped = skipped.iter().map(|position| (*position).to_owned()).collect();
            let options = Arc::new(CopyOptions { is_to_raftmq: true, skipped });
            QueueCopier::new(queue.clone(), queue.clone(), &options).send(&records).await
        };
        let error = send(&[]).await.unwrap_err().to_string();
        for part in ["the message \"id-5\"", "too large", "--skip t:b:0:5"] {
            assert!(error.contains(part), "{error}");
        }
        assert_eq!(send(&["t:b:0:5"]).await.unwrap(), [(3, 100), (4, 101), (6, 102), (7, 103)]);
    }
}
