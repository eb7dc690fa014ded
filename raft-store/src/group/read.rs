//! Reads records (byte ranges of log entries) and the state store without blocking the threads that
//! serve clients.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::RaftHandle;
use crate::commit_log::ReadError;
use crate::commit_log::format::FRAME_HEADER_BYTES;
use crate::commit_log::format::Frame;
use crate::segments::Frames;
use crate::segments::Sources;
use crate::state::StateStore;

/// The timeout of an object store read. The request continues, so a retry can use its result.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a read from a peer. It is shorter than the clients' grace period after a long
/// poll, so a single slow record does not fail the whole batch.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent remote fetches per caller.
const OBTAINED_TOGETHER: usize = 8;
/// The maximum number of concurrent blocking reads, which leaves threads for other work.
const READS_MAX: usize = 64;

static READS: Semaphore = Semaphore::const_new(READS_MAX);

/// The location of a record in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPlace {
    /// The log index of the entry.
    pub index: u64,
    /// The byte offset within the entry's body.
    pub offset: u32,
    /// The length in bytes.
    pub length: u32,
}

impl RaftHandle {
    /// Reads the records at `places`, in order. Uncached records are read on a blocking thread, and
    /// records missing locally are fetched from the object store or a peer.
    ///
    /// # Errors
    /// Each record can fail as in [`Self::read_record`].
    pub async fn read_records(&self, places: Vec<RecordPlace>) -> Vec<Result<Bytes, ReadError>> {
        let bodies: Option<Vec<Bytes>> = places.iter().map(|it| self.in_memory(it.index)).collect();
        if let Some(bodies) = bodies {
            return places.iter().zip(bodies).map(|(place, body)| record(place, &body)).collect();
        }
        self.look_up_records(|_| ((), places)).await.1
    }

    /// Runs a query like [`Self::look_up`], then reads the records at the returned locations like
    /// [`Self::read_records`], on the same blocking thread.
    pub async fn look_up_records<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&StateStore) -> (T, Vec<RecordPlace>) + Send + 'static,
    ) -> (T, Vec<Result<Bytes, ReadError>>) {
        let handle = self.clone();
        let read = move || {
            let (found, places) = look_up(handle.store());
            let records = handle.read_all_local(&places);
            (found, places, records)
        };
        let (found, places, mut records) = on_reading_thread(read).await;
        if records.iter().any(Result::is_err) {
            Box::pin(self.obtain_records(&places, &mut records)).await;
        }
        (found, records)
    }

    /// Runs a query against the state store on a blocking thread.
    pub async fn look_up<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&StateStore) -> T + Send + 'static,
    ) -> T {
        let group = self.clone();
        on_reading_thread(move || look_up(group.store())).await
    }

    /// Retries the failed reads in `records` from remote sources, with one shared deadline.
    async fn obtain_records(
        &self,
        places: &[RecordPlace],
        records: &mut [Result<Bytes, ReadError>],
    ) {
        let begun = tokio::time::Instant::now();
        let mut failed = BTreeMap::<u64, Vec<usize>>::new();
        for at in (0..places.len()).filter(|at| records[*at].is_err()) {
            failed.entry(places[at].index).or_default().push(at);
        }
        let indexes = Vec::from_iter(failed.keys().copied());
        for together in indexes.chunks(OBTAINED_TOGETHER) {
            let mut reads = Vec::new();
            for &index in together {
                reads.push(self.obtain(index..index + 1, 0, begun));
            }
            for (index, obtained) in together.iter().zip(futures::future::join_all(reads).await) {
                for &at in &failed[index] {
                    let body = obtained
                        .as_ref()
                        .map(|frames| &frames[0].0.body)
                        .map_err(ReadError::duplicate);
                    let record = body.and_then(|body| record(&places[at], body));
                    // A slice would keep a whole object in memory.
                    records[at] = record.map(|it| Bytes::copy_from_slice(&it));
                }
            }
        }
    }

    /// Obtains at least the first of `entries`. The timeout counts from `begun`.
    async fn obtain(
        &self,
        entries: Range<u64>,
        bytes_max: usize,
        begun: tokio::time::Instant,
    ) -> Result<Frames, ReadError> {
        let (segments, index) = (&self.member.segments, entries.start);
        let (timeout, slow) = match self.member.config.tier_to.is_some()
            && index < segments.log.message_first()
        {
            true => (OBJECT_TIMEOUT, segments.objects.slow()),
            false => {
                (PEER_TIMEOUT, format!("timed out reading log entry {index} from peers"))
            }
        };
        let obtained = segments.obtain(entries, bytes_max, Sources::All);
        match tokio::time::timeout_at(begun + timeout, obtained).await {
            Ok(Ok(frames)) if frames.is_empty() => Err(ReadError::Absent { index }),
            Ok(obtained) => obtained.map_err(|error| error.into_read_error(index)),
            Err(_) => Err(ReadError::Remote(slow)),
        }
    }

    /// Reads a record, blocking the thread on the disk, the object store or a peer.
    ///
    /// # Errors
    /// See [`ReadError`]. A location outside its entry yields [`ReadError::Absent`].
    pub fn read_record(&self, place: &RecordPlace) -> Result<Bytes, ReadError> {
        self.read_local(place).or_else(|_| {
            let frames = self.read_entries(place.index..place.index + 1, 0)?;
            let (frame, _) = frames.first().ok_or(ReadError::Absent { index: place.index })?;
            record(place, &frame.body).map(|record| Bytes::copy_from_slice(&record))
        })
    }

    /// Returns about `bytes_max` of consecutive entries from the start of `entries`. Blocks the
    /// thread like [`Self::read_record`].
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_entries(
        &self,
        entries: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let (local, group) =
            (self.member.log.read_range(entries.start, entries.end, bytes_max), self.clone());
        let index = entries.start;
        if local.is_ok() {
            return local;
        }
        // Use a task, because a timer on this thread would panic during runtime shutdown.
        let obtain =
            async move { group.obtain(entries, bytes_max, tokio::time::Instant::now()).await };
        raftmq_env::task::block_on(self.member.runtime.spawn(obtain)).unwrap_or_else(|_| {
            Err(ReadError::Remote(format!("log entry {index} is not on this disk")))
        })
    }

    /// Reads `places` locally. One file read covers many small entries; the needed ones are cached.
    fn read_all_local(&self, places: &[RecordPlace]) -> Vec<Result<Bytes, ReadError>> {
        let mut indexes = Vec::from_iter(places.iter().map(|place| place.index));
        indexes.sort_unstable();
        indexes.dedup();
        // Prefer memory: the file may still hold stale entries at the newest indexes.
        indexes.retain(|index| self.in_memory(*index).is_none());
        let read = |place: &RecordPlace| {
            let onwards = &indexes[indexes.partition_point(|index| *index < place.index)..];
            if onwards.len() > 1 && self.in_memory(place.index).is_none() {
                for (index, frame) in onwards.iter().zip(self.member.log.read_neighbours(onwards)) {
                    self.member.shared.recent.add(*index, frame.slice(FRAME_HEADER_BYTES..));
                }
            }
            self.read_local(place)
        };
        places.iter().map(read).collect()
    }

    fn read_local(&self, place: &RecordPlace) -> Result<Bytes, ReadError> {
        if let Some(body) = self.in_memory(place.index) {
            return record(place, &body);
        }
        let body = self.member.log.read(place.index)?.slice(FRAME_HEADER_BYTES..);
        self.member.shared.recent.add(place.index, body.clone());
        record(place, &body)
    }

    /// Returns the body of an entry from the in-memory log tail or the entry cache.
    fn in_memory(&self, index: u64) -> Option<Bytes> {
        let newest = self.member.log.read_newest(index);
        let body = newest.map(|frame| frame.slice(FRAME_HEADER_BYTES..));
        body.or_else(|| self.member.shared.recent.get(index))
    }
}

pub(super) async fn on_reading_thread<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> T {
    // Acquiring cannot fail, because the semaphore is never closed.
    let permit = READS.acquire().await;
    let reading = raftmq_env::task::spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    match reading.await {
        Ok(found) => found,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        },
    }
}

pub(super) fn record(place: &RecordPlace, body: &Bytes) -> Result<Bytes, ReadError> {
    let start = place.offset as usize;
    let end = start + place.length as usize;
    if end > body.len() {
        return Err(ReadError::Absent { index: place.index });
    }
    let record = body.slice(start..end);
    // A slice would keep the whole entry in memory until the client has read the response.
    let is_small = record.len() < body.len() / 2;
    Ok(if is_small { Bytes::copy_from_slice(&record) } else { record })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_record_does_not_keep_its_entry_in_memory() {
        let body = Bytes::from(vec![7; 1000]);
        let read = |offset, length| record(&RecordPlace { index: 3, offset, length }, &body);
        let (small, large) = (read(990, 10).unwrap(), read(0, 900).unwrap());
        assert_eq!((small.len(), large.len()), (10, 900));
        assert!(!body.as_ptr_range().contains(&small.as_ptr()));
        assert!(body.as_ptr_range().contains(&large.as_ptr()));
        assert!(matches!(read(990, 11), Err(ReadError::Absent { index: 3 })));
    }
}
