//! Tracks the migration of one queue: its resume position, its backlog and its offset mapping.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::Mutex;
use raftmq_client::remoting::{Batch, RemotingError};
use raftmq_proto::remoting::record::Record;

use crate::copy::offset_sync::OffsetSync;
use crate::copy::queue::{Copied, QueueCopier};
use crate::copy::read::PULL_MAX;
use crate::copy::{RETRY_DELAY, metadata};

/// The maximum number of messages to scan backwards for the last copy, past messages that producers
/// have already sent to the target.
const RESUME_SCAN_MAX: i64 = 100_000;

#[derive(Default)]
struct Progress {
    copied: u64,
    /// The mapping of the messages copied since the last resume or gap in the offsets. It
    /// ends at the next message to copy. `None` before the first resume.
    sync: Option<OffsetSync>,
    /// Whether the target was empty at the start; see [`MigratedQueue::is_new`].
    is_new: bool,
    last_error: Option<String>,
}

impl Progress {
    fn next(&self) -> i64 {
        self.sync.map_or(0, |sync| sync.source_end())
    }

    /// Moves past `batch`. A new mapping starts after each source offset without a copy, and after each
    /// message that a producer has sent to the target.
    fn advance(&mut self, batch: &Batch, copied: &[Copied]) {
        self.last_error = None;
        self.copied += copied.len() as u64;
        let Some(sync) = &mut self.sync else { return };
        for &(source, target) in copied {
            if (source, target) != (sync.source_end(), sync.target_end()) {
                *sync = OffsetSync::new(source, target);
            }
            sync.count += 1;
        }
        if sync.source_end() != batch.next_offset() {
            *sync = OffsetSync::new(batch.next_offset(), sync.target_end());
        }
    }
}

/// A queue that is being migrated.
pub struct MigratedQueue {
    pub copier: QueueCopier,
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

impl MigratedQueue {
    pub fn new(copier: QueueCopier) -> Self {
        Self { copier, progress: Mutex::default(), offsets: Mutex::default() }
    }

    /// Returns the number of messages that this process has copied.
    pub fn copied(&self) -> u64 {
        self.progress.lock().copied
    }

    /// Asks the source for the number of messages that are still to be copied.
    pub async fn remaining(&self) -> Result<u64, RemotingError> {
        let end = self.copier.source.end_offset().await?;
        Ok((end - self.progress.lock().next()).max(0) as u64)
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
    pub(crate) async fn translate(&self, offset: i64) -> Result<Option<i64>, RemotingError> {
        let sync = self.progress.lock().sync.filter(|sync| offset <= sync.source_end());
        let Some(sync) = sync else { return Ok(None) };
        match sync.translate(offset) {
            Some(translated) => Ok(Some(translated)),
            None => self.find_copy(offset, sync).await.map(Some),
        }
    }

    /// Binary-searches the target, before `sync`, for the copy of the first message at or after the
    /// source `offset`.
    async fn find_copy(&self, offset: i64, sync: OffsetSync) -> Result<i64, RemotingError> {
        let copier = &self.copier;
        let mut begin = copier.target.start_offset().await?;
        let mut end = sync.target;
        // The first probe is exact unless the source offsets in between have gaps.
        let mut probe = (sync.target - (sync.source - offset)).max(begin);
        while begin < end {
            let records = copier.target_reader().pull(probe).await?.records;
            match records.iter().find_map(|record| self.copy_and_origin(record)) {
                Some((copy, original)) if original == offset => return Ok(copy),
                Some((copy, original)) if original < offset => begin = copy + 1,
                _ => end = probe,
            }
            probe = begin + (end - begin) / 2;
        }
        Ok(begin)
    }

    /// Returns the target and source offsets of `record`, if it is a copy from the source queue.
    fn copy_and_origin(&self, record: &Record) -> Option<(i64, i64)> {
        Some((record.queue_offset, self.copier.origin(record)?))
    }

    /// Copies messages until the future is dropped, starting at the position that [`Self::resume`]
    /// found.
    pub(crate) async fn run(self: Arc<Self>) {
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

    /// Copies messages until a request fails. It reads the next messages while it sends.
    async fn copy(&self) -> Result<Infallible, RemotingError> {
        let reader = self.copier.source_reader();
        let mut read_ahead = None;
        loop {
            let next = self.progress.lock().next();
            let window = match read_ahead {
                Some(window) => window,
                None => reader.poll(next).await?,
            };
            let batch = &window.batch;
            let (copied, following) =
                tokio::join!(self.copier.send(&batch.records), reader.read_after(batch));
            self.progress.lock().advance(batch, &copied?);
            read_ahead = following?;
        }
    }

    /// Finds the resume position: after the last copied message, or else at the start of the
    /// source.
    pub(crate) async fn resume(&self) -> Result<(), RemotingError> {
        let copier = &self.copier;
        // A dead-letter queue mixes copies from several source brokers with the target cluster's
        // own dead letters.
        let is_mixed = metadata::is_dead_letter_topic(&copier.source.topic);
        if is_mixed {
            // A dead-letter topic is created by its first read.
            copier.target_reader().pull(0).await?;
        }
        let end = copier.target.end_offset().await?;
        let begin = copier.target.start_offset().await?;
        let mut from = end;
        while from > begin && (is_mixed || end - from < RESUME_SCAN_MAX) {
            let until = from;
            from = (from - PULL_MAX).max(begin);
            let mut next = from;
            let mut last = None;
            // A response contains fewer messages than requested if they are large.
            while next < until {
                let batch = copier.target_reader().pull(next).await?;
                let found =
                    batch.records.iter().rev().find_map(|record| self.copy_and_origin(record));
                last = found.or(last);
                next = batch.next.unwrap_or(until).max(next + 1);
            }
            if let Some((copy, original)) = last {
                self.progress.lock().sync = Some(OffsetSync::new(original + 1, copy + 1));
                return Ok(());
            }
        }
        if end > 0 && self.progress.lock().sync.is_some() {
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
                copier.target.queue.id, copier.target.queue.broker
            )));
        }
        let first = copier.source.start_offset().await?;
        let mut progress = self.progress.lock();
        progress.sync = Some(OffsetSync::new(first, 0));
        progress.is_new = end == 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftmq_client::remoting::Queue;
    use raftmq_proto::remoting::codes;

    use super::*;
    use crate::copy::fake::cluster;
    use raftmq_client::remoting::RemoteQueue;

    #[tokio::test]
    async fn resume_keeps_its_position_when_the_last_copy_is_not_found() {
        for min_offset in [7, 0] {
            // The queue ends at offset 7 and contains no copies.
            let cluster = cluster(move |request| {
                let offset = if request.code == codes::GET_MIN_OFFSET { min_offset } else { 7 };
                request.response(codes::SUCCESS).with("offset", offset)
            });
            let cluster = Arc::new(cluster.await);
            let queue = RemoteQueue::new(&cluster, "t", Queue { broker: "b".to_owned(), id: 0 });
            let copier = QueueCopier::new(queue.clone(), queue, &Default::default());
            let queue = MigratedQueue::new(copier);
            queue.progress.lock().sync = Some(OffsetSync::new(5, 7));
            queue.resume().await.unwrap();
            assert_eq!(queue.progress.lock().next(), 5);
        }
    }
}
