//! Reads records, which are parts of log entries, and the tables, without blocking threads that serve clients.
//!
//! Not here: files and checksums (`commit_log`), what a record is.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::RaftHandle;
use crate::commit_log::ReadError;
use crate::commit_log::format::FRAME_HEADER_BYTES;
use crate::state::StateStore;

/// Longest wait for the repair of a damaged entry. The repair continues afterwards.
const REPAIR_WAIT: Duration = Duration::from_secs(5);
/// Threads that may wait for the disk at once. The runtime needs its others for different work.
const READS_MAX: usize = 64;

static READS: Semaphore = Semaphore::const_new(READS_MAX);

/// Where a record lies in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPlace {
    /// Index of the entry.
    pub index: u64,
    /// Offset in the body of the entry, in bytes.
    pub offset: u32,
    /// Length in bytes.
    pub length: u32,
}

impl RaftHandle {
    /// Reads records, in the order of `places`. What is not in memory is read on a thread that may wait
    /// for the disk; what is damaged is repaired from another node first; what is old may come from the object store.
    ///
    /// # Errors
    /// See [`Self::read_record`], for each.
    pub async fn read_records(&self, places: Vec<RecordPlace>) -> Vec<Result<Bytes, ReadError>> {
        let bodies: Option<Vec<Bytes>> = places.iter().map(|it| self.in_memory(it.index)).collect();
        if let Some(bodies) = bodies {
            return places.iter().zip(bodies).map(|(place, body)| record(place, &body)).collect();
        }
        self.look_up_records(|_| ((), places)).await.1
    }

    /// [`Self::look_up`], and then [`Self::read_records`] for the places that it returns, on the same thread.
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
        // All at once: together they take no longer than one.
        let damaged = places.iter().zip(&mut records);
        let damaged = damaged.filter(|(_, it)| matches!(it, Err(ReadError::Corrupt { .. })));
        let repairs = damaged.map(|(place, record)| self.repair(place, record));
        futures::future::join_all(repairs).await;
        self.read_remote(&places, &mut records).await;
        (found, records)
    }

    /// Looks something up in the tables, on a thread that may wait for the disk.
    pub async fn look_up<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&StateStore) -> T + Send + 'static,
    ) -> T {
        let group = self.clone();
        on_reading_thread(move || look_up(group.store())).await
    }

    /// Reads a damaged `record` again after its repair, unless that takes long.
    async fn repair(&self, place: &RecordPlace, record: &mut Result<Bytes, ReadError>) {
        let damage = std::mem::replace(record, Err(ReadError::Absent { index: place.index }));
        let Err(damage) = damage else { return };
        let repairer = self.member.repairer.clone();
        let mut repairing = self.member.runtime.spawn(async move { repairer.repair(damage).await });
        match tokio::time::timeout(REPAIR_WAIT, &mut repairing).await {
            Ok(Ok(repaired)) => *record = repaired.and_then(|()| self.read_local(place)),
            // Only the wait ends.
            _ => repairing.abort(),
        }
    }

    /// Reads a record. May wait for the disk, and for the object store.
    ///
    /// # Errors
    /// [`ReadError`]; a place outside its entry is [`ReadError::Absent`].
    pub fn read_record(&self, place: &RecordPlace) -> Result<Bytes, ReadError> {
        match self.read_local(place) {
            Err(ReadError::Absent { .. }) => self.wait_for_remote(place),
            read => read,
        }
    }

    /// One read of a file covers many small entries. It keeps those that `places` needs.
    fn read_all_local(&self, places: &[RecordPlace]) -> Vec<Result<Bytes, ReadError>> {
        let mut indexes = Vec::from_iter(places.iter().map(|place| place.index));
        indexes.sort_unstable();
        indexes.dedup();
        // The file may still have older entries in place of the newest ones.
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

    /// The body of one of the newest entries, or of one that was read lately.
    fn in_memory(&self, index: u64) -> Option<Bytes> {
        let newest = self.member.log.read_newest(index);
        let body = newest.map(|frame| frame.slice(FRAME_HEADER_BYTES..));
        body.or_else(|| self.member.shared.recent.get(index))
    }
}

pub(super) async fn on_reading_thread<T: Send + 'static>(
    read: impl FnOnce() -> T + Send + 'static,
) -> T {
    // An error means that the semaphore was closed, which nobody does.
    let permit = READS.acquire().await;
    let reading = raftmq_env::task::spawn_blocking(move || {
        let _permit = permit;
        read()
    });
    match reading.await {
        Ok(found) => found,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is ending, and this task with it.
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
    // A slice keeps the whole entry in memory, for as long as a client takes to read an answer.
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
