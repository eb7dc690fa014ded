//! Reads a queue. A backlog is read with many pulls at once, because RocketMQ returns only 32 messages for each.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::try_join_all;
use raftmq_client::remoting::{Batch, PullRequest, RemoteQueue, RemotingError};
use raftmq_proto::names::TOOLS_GROUP;
use raftmq_proto::remoting::record::Record;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The number of messages, and their size, that RocketMQ returns for a pull by default.
pub const PULL_MAX: i64 = 32;
const PULL_BYTES_MAX: usize = 256 << 10;
/// The time for which a long poll waits.
const PULL_WAIT: Duration = Duration::from_secs(10);
/// The size and the number of pulls at which a window aims.
const WINDOW_BYTES: usize = 3 << 20;
const WINDOW_PULLS_MAX: usize = 64;
/// The size at which a window ends early, because its messages are larger than the previous ones.
const WINDOW_BYTES_MAX: usize = 4 * WINDOW_BYTES;

/// The permits for the windows of more than one pull, which bound the memory of all queues together.
static WIDE_WINDOWS: Semaphore = Semaphore::const_new(16);

/// Consecutive messages of a queue.
pub struct Window {
    pub batch: Batch,
    _permit: Option<SemaphorePermit<'static>>,
}

/// Reads one queue.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    pub queue: &'a RemoteQueue,
    /// Whether the messages of AMQP senders come in their stored form, which only RaftMQ accepts.
    pub wants_stored_form: bool,
}

impl Reader<'_> {
    /// Pulls once without waiting for new messages.
    pub async fn pull(self, offset: i64) -> Result<Batch, RemotingError> {
        self.queue.pull(self.request(offset)).await
    }

    /// Waits for the messages from `offset` on.
    pub async fn poll(self, offset: i64) -> Result<Window, RemotingError> {
        let batch = self.queue.pull(PullRequest { wait: PULL_WAIT, ..self.request(offset) });
        Ok(Window { batch: batch.await?, _permit: None })
    }

    /// Reads the messages that follow `previous`, or returns `None` if it has left no backlog.
    pub async fn read_after(self, previous: &Batch) -> Result<Option<Window>, RemotingError> {
        let start = previous.next_offset();
        let end = previous.end.unwrap_or(start);
        if previous.records.is_empty() || end <= start {
            return Ok(None);
        }
        let mean_bytes = (size(&previous.records) / previous.records.len()).max(1);
        let stride = (PULL_BYTES_MAX / mean_bytes).clamp(1, PULL_MAX as usize);
        let permit = WIDE_WINDOWS.try_acquire().ok();
        let count_max = if permit.is_some() { WINDOW_PULLS_MAX } else { 1 };
        let count = (WINDOW_BYTES / (stride * mean_bytes)).clamp(1, count_max);
        let starts = (start..end).step_by(stride).take(count);
        let ranges: Vec<_> = starts.map(|first| first..end.min(first + stride as i64)).collect();
        let bytes = AtomicUsize::new(0);
        let parts = ranges.iter().map(|range| self.read_range(range.clone(), &bytes));
        let mut batch = empty_batch(start);
        for part in try_join_all(parts).await? {
            let next = batch.next_offset();
            if next < part.offset {
                break;
            }
            // The last pull of a range can reach into the next one, across offsets without a message.
            batch.next = part.next.max(Some(next));
            batch.end = part.end.or(batch.end);
            batch
                .records
                .extend(part.records.into_iter().filter(|record| record.queue_offset >= next));
        }
        Ok(Some(Window { batch, _permit: permit }))
    }

    /// Reads `range`, or only its start if the window's `bytes` reach their limit.
    async fn read_range(
        self,
        range: Range<i64>,
        bytes: &AtomicUsize,
    ) -> Result<Batch, RemotingError> {
        let mut all = empty_batch(range.start);
        while let offset = all.next_offset()
            && offset < range.end
            && bytes.load(Ordering::Relaxed) < WINDOW_BYTES_MAX
        {
            let count_max = (range.end - offset) as u32;
            let batch = self.queue.pull(PullRequest { count_max, ..self.request(offset) }).await?;
            if batch.next_offset() <= offset {
                break;
            }
            bytes.fetch_add(size(&batch.records), Ordering::Relaxed);
            (all.next, all.end) = (batch.next, batch.end);
            all.records.extend(batch.records);
        }
        Ok(all)
    }

    fn request(self, offset: i64) -> PullRequest<'static> {
        PullRequest {
            group: TOOLS_GROUP,
            offset,
            count_max: PULL_MAX as u32,
            wants_stored_form: self.wants_stored_form,
            ..Default::default()
        }
    }
}

fn empty_batch(offset: i64) -> Batch {
    Batch { offset, next: None, end: None, is_out_of_range: false, records: Vec::new() }
}

/// Returns the size of `records` in a response, approximately.
pub fn size(records: &[Record]) -> usize {
    records.iter().map(|record| record.body.len() + record.properties.len() + 100).sum()
}

#[cfg(test)]
mod tests {
    use raftmq_proto::remoting::codes;

    use super::*;
    use crate::copy::fake;

    #[tokio::test]
    async fn windows_have_each_message_once_despite_gaps_and_short_responses() {
        let exists = |offset: &i64| offset % 7 != 3 && !(100..700).contains(offset);
        let queue = fake::queue(move |request| {
            let from = request.int_field("queueOffset").unwrap();
            let count = request.int_field("maxMsgNums").unwrap().min(8) as usize;
            let offsets: Vec<_> = (from..5000).filter(exists).take(count).collect();
            let mut body = Vec::new();
            offsets.iter().for_each(|offset| fake::record(*offset).encode(&mut body));
            let next = offsets.last().map_or(5000, |last| last + 1);
            let response = request.response(codes::SUCCESS).with_body(body);
            response.with("nextBeginOffset", next).with("maxOffset", 5000)
        });
        let reader = Reader { queue: &queue.await, wants_stored_form: false };
        let mut window = Some(reader.poll(0).await.unwrap());
        let mut windows = Vec::<Vec<_>>::new();
        while let Some(Window { batch, .. }) = window {
            windows.push(batch.records.iter().map(|record| record.queue_offset).collect());
            window = reader.read_after(&batch).await.unwrap();
        }
        assert_eq!(windows.concat(), Vec::from_iter((0..5000).filter(exists)));
        assert_eq!(windows.len(), 4);
    }
}
