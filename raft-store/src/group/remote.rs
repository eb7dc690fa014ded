//! The old part of the log, which lies in an object store: entries are copied there, read from there and deleted there.
//!
//! The tables tell which entries lie there, and in which object. An object holds their frames back to back. It is the
//! same whichever node writes it, since the entries are committed.
//!
//! All readers of an object share one fetch, and fetched objects stay in memory up to a limit in bytes. When a reader
//! moves from one object to the next, the objects after that are fetched ahead.
//!
//! Not here: when entries go there, and when they are deleted there (the broker decides, and has the group note it).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::executor::block_on;
use futures::future::BoxFuture;
use futures::future::Shared;
use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use tokio::sync::Semaphore;

use super::Member;
use super::RaftHandle;
use super::RecordPlace;
use super::read::on_reading_thread;
use super::read::record;
use crate::commit_log::ReadError;
use crate::commit_log::format;
use crate::commit_log::format::Frame;
use crate::network::keep_to_rate;
use crate::objects::Objects;
use crate::objects::folder_of;
use crate::objects::name_of;
use crate::state::StateStore;

/// Size of an object, unless one entry is larger. Reading one message fetches a whole object.
const OBJECT_BYTES: usize = 4 << 20;
/// Objects that are fetched before a reader comes to them, and at once for one request.
const AHEAD_MAX: usize = 8;
/// Requests to the store at a time. Each has a thread that may wait.
const REQUESTS_MAX: usize = 16;
/// Longest wait of a consumer or an operator. The fetch continues, and the next try finds it done.
const READ_WITHIN: Duration = Duration::from_secs(5);
/// Time from the beginning of a fetch that failed to the next one of the same object.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a failure counts as trouble when nobody asks the store for the same again.
const FAILURE_KEPT: Duration = Duration::from_secs(600);
const NOT_NAMED: &str = "old messages lie in an object store, and tier_to does not name it";

/// Frames of an object: entries that follow each other, each with its bytes.
type Frames = Arc<Vec<(Frame, Bytes)>>;
/// The outcome of a fetch, for all who wait for it.
type Fetch = Shared<BoxFuture<'static, Result<Frames, String>>>;

/// The object store, and what was fetched from it.
pub(crate) struct RemoteLog {
    /// `None`: the configuration names none.
    objects: Option<Arc<Objects>>,
    cache_bytes_max: u64,
    /// By first index.
    fetched: Mutex<LruCache<u64, Fetched>>,
    requests: Arc<Semaphore>,
    /// By operation: when and how its last request failed, if it did. A store that can be read may be full, or take nothing
    /// from this user.
    failures: Mutex<BTreeMap<&'static str, (Instant, String)>>,
}

/// An object that was written, and not read back yet.
pub struct WrittenObject {
    segment: wire::RemoteSegment,
    content: Vec<u8>,
}

impl WrittenObject {
    /// The index after its last entry.
    pub fn next_index(&self) -> u64 {
        self.segment.next_index
    }
}

/// An object that is in memory, or on its way.
struct Fetched {
    next_index: u64,
    bytes: u64,
    begun: Instant,
    /// A reader asked for it; otherwise it was only fetched ahead.
    is_read: bool,
    frames: Fetch,
}

impl Fetched {
    fn is_good(&self) -> bool {
        let has_failed = matches!(self.frames.peek(), Some(Err(_)));
        !has_failed || self.begun.elapsed() < RETRY_AFTER
    }
}

impl RemoteLog {
    /// Uses the store at `place`, see [`Objects::open`]. Asks it for nothing.
    pub(crate) fn new(place: Option<&str>, cache_bytes_max: u64) -> io::Result<Self> {
        Ok(Self {
            objects: place.map(Objects::open).transpose()?.map(Arc::new),
            cache_bytes_max,
            fetched: Mutex::new(LruCache::unbounded()),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            failures: Mutex::default(),
        })
    }

    /// Bytes of the objects in memory, with those on their way.
    pub(super) fn bytes(&self) -> u64 {
        self.fetched.lock().iter().map(|(_, object)| object.bytes).sum()
    }

    /// The last failure of these operations.
    fn failure(&self, is_meant: impl Fn(&str) -> bool) -> Option<String> {
        let failures = self.failures.lock();
        let meant = failures.iter().filter(|(operation, _)| is_meant(operation));
        let recent =
            meant.map(|(_, failure)| failure).filter(|(at, _)| at.elapsed() < FAILURE_KEPT);
        recent.max_by_key(|(at, _)| *at).map(|(_, text)| text.clone())
    }

    /// The last failure; or that entries lie in a store that the configuration does not name.
    fn trouble(&self, store: &StateStore) -> Option<String> {
        match self.objects.is_none() && store.remote_end() > 0 {
            true => Some(NOT_NAMED.to_owned()),
            false => self.failure(|_| true),
        }
    }

    /// Begins to fetch the object with the entry at `index`, unless that was done. `None`: the entry lies in none.
    fn fetch(self: &Arc<Self>, store: &StateStore, index: u64) -> Option<Fetch> {
        let segment = store.remote_segment(index)?;
        let (frames, goes_on) = self.begin(segment, true);
        if goes_on {
            let mut ahead = Vec::with_capacity(AHEAD_MAX);
            store.remote_segments(segment.next_index, |next| {
                let is_wanted = ahead.len() < AHEAD_MAX;
                if is_wanted {
                    ahead.push(next);
                }
                is_wanted
            });
            for next in ahead {
                if !self.has_room_ahead(next.bytes) {
                    break;
                }
                drop(self.begin(next, false));
            }
        }
        Some(frames)
    }

    /// Whether objects that nobody has read yet leave half of the room, also with one more of this size. Otherwise readers
    /// in different places would drive out what others are about to read, and each object would be fetched many times.
    fn has_room_ahead(&self, bytes: u64) -> bool {
        let fetched = self.fetched.lock();
        let unread = fetched.iter().filter(|(_, object)| !object.is_read);
        unread.map(|(_, object)| object.bytes).sum::<u64>() + bytes <= self.cache_bytes_max / 2
    }

    /// The object of `segment`, and whether a reader has just come to it from the one before it.
    fn begin(self: &Arc<Self>, segment: wire::RemoteSegment, is_read: bool) -> (Fetch, bool) {
        let wire::RemoteSegment { first_index, next_index, bytes, .. } = segment;
        let mut fetched = self.fetched.lock();
        let known = fetched.get_mut(&first_index).filter(|known| known.is_good());
        let (frames, is_first) = match known {
            Some(known) => {
                let is_first = is_read && !known.is_read;
                known.is_read |= is_read;
                (known.frames.clone(), is_first)
            }
            None => {
                let frames = self.clone().load(segment).boxed().shared();
                // The fetch continues even if no reader is waiting.
                task::spawn(frames.clone());
                let begun = Instant::now();
                let object = Fetched { next_index, bytes, begun, is_read, frames: frames.clone() };
                fetched.put(first_index, object);
                let mut sum: u64 = fetched.iter().map(|(_, object)| object.bytes).sum();
                while sum > self.cache_bytes_max && fetched.len() > 1 {
                    sum -= fetched.pop_lru().map_or(sum, |(_, oldest)| oldest.bytes);
                }
                (frames, is_read)
            }
        };
        let before = |object: &Fetched| object.is_read && object.next_index == first_index;
        (frames, is_first && fetched.iter().any(|(_, object)| before(object)))
    }

    async fn load(self: Arc<Self>, segment: wire::RemoteSegment) -> Result<Frames, String> {
        let name = name_of(&segment);
        let read = move |objects: Arc<Objects>| async move {
            // Only an operator can bring it back, who needs its name.
            let named = |error: &dyn Display| io::Error::other(format!("{name}: {error}"));
            let bytes = objects.read(&name).await.map_err(|error| named(&error))?;
            let frames = format::decode_frames(bytes.into());
            let frames = frames.map_err(|error| named(&error))?;
            let indexes = frames.iter().map(|(frame, _)| frame.index);
            match indexes.eq(segment.first_index..segment.next_index) {
                true => Ok(frames),
                false => Err(named(&"it holds other entries")),
            }
        };
        let frames = self.ask("read", read).await?;
        metrics::counter!("raftmq_tier_read_bytes_total").increment(segment.bytes);
        Ok(Arc::new(frames))
    }

    /// Checks that this place has the object that the group wrote last. A directory that is not mounted has not: what is
    /// written there is out of reach when it is mounted again.
    async fn check_place(&self, store: &StateStore) -> Result<(), String> {
        let last = store.remote_end().checked_sub(1).and_then(|last| store.remote_segment(last));
        match last {
            Some(last) => self.find(&last).await,
            None => Ok(()),
        }
    }

    /// Deletes the objects of `segments`. Can be repeated.
    async fn delete(
        &self,
        store: &StateStore,
        segments: &[wire::RemoteSegment],
    ) -> Result<(), String> {
        // A directory that is not mounted would keep them forever. If the last object is to go, too, it may be gone since an
        // earlier attempt, and tells nothing.
        if segments.last().is_some_and(|last| last.next_index < store.remote_end()) {
            self.check_place(store).await?;
        }
        for segment in segments {
            let name = name_of(segment);
            let delete = move |objects: Arc<Objects>| async move { objects.delete(&name).await };
            self.ask("deleted", delete).await?;
        }
        Ok(())
    }

    /// Deletes the objects of this group that [`is_orphan`] means. `noted` are those that the group knows.
    async fn delete_orphans(&self, group_id: u64, noted: Vec<(u64, u64)>) -> Result<(), String> {
        let Some(objects) = self.objects.clone() else { return Ok(()) };
        let (folder, searched) = (folder_of(group_id), objects.clone());
        let find = async move { searched.find(&folder, &|name| is_orphan(&noted, name)).await };
        // Not as trouble: messages come and go without the permission to list objects.
        let found = self.run(&objects, find).await;
        for name in found.map_err(|error| format!("could not list {}: {error}", self.place()))? {
            let name = format!("{}/{name}", folder_of(group_id));
            tracing::info!(name, "deleting an object that the group does not use");
            let delete = move |objects: Arc<Objects>| async move { objects.delete(&name).await };
            self.ask("deleted", delete).await?;
        }
        Ok(())
    }

    /// Checks that this node finds the object of `segment`.
    async fn find(&self, segment: &wire::RemoteSegment) -> Result<(), String> {
        let (name, bytes) = (name_of(segment), segment.bytes);
        let find = move |objects: Arc<Objects>| async move {
            match objects.has(&name, bytes).await? {
                true => Ok(()),
                false => {
                    let text = format!(
                        "this node does not see {name} with {bytes} bytes: mount the place, or bring the object back \
                         (docs/tiered-storage.md)"
                    );
                    Err(io::Error::other(text))
                }
            }
        };
        let found = tokio::time::timeout(READ_WITHIN, self.ask("found", find)).await;
        found.unwrap_or_else(|_| {
            let late = Err(self.takes_long());
            self.note("found", &late);
            late
        })
    }

    /// Has the store do `work`, and notes whether it did.
    async fn ask<T, F>(
        &self,
        operation: &'static str,
        work: impl FnOnce(Arc<Objects>) -> F,
    ) -> Result<T, String>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let answer = match self.objects.clone() {
            Some(objects) => self.run(&objects, work(objects.clone())).await.map_err(|error| {
                let place = self.place();
                format!("old messages lie in {place}, and could not be {operation} there: {error}")
            }),
            None => Err(NOT_NAMED.to_owned()),
        };
        self.note(operation, &answer);
        answer
    }

    /// Notes whether the last request of this kind failed.
    fn note<T>(&self, operation: &'static str, answer: &Result<T, String>) {
        let mut failures = self.failures.lock();
        match answer {
            Ok(_) => drop(failures.remove(operation)),
            Err(text) => {
                failures.insert(operation, (Instant::now(), text.clone()));
                metrics::counter!("raftmq_tier_failures_total", "operation" => operation)
                    .increment(1);
            }
        }
    }

    /// Runs `work` on a thread that serves no clients: as long as there is progress, and as one of a limited number.
    async fn run<T: Send + 'static>(
        &self,
        objects: &Objects,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let requests = self.requests.clone();
        let running = async move {
            let permit = requests.acquire_owned().await.map_err(io::Error::other)?;
            let work = async move {
                // Until the thread is free, and not only until nobody waits for it.
                let _permit = permit;
                work.await
            };
            task::spawn_transfer(work).await.map_err(io::Error::other)?
        };
        objects.while_moving(running).await?
    }

    /// Blocks this thread until `fetch` is done, for at most [`READ_WITHIN`].
    fn wait_for(&self, fetch: Fetch) -> Result<Frames, ReadError> {
        let fetched = fetch.peek().cloned().or_else(|| {
            // In a task: on this thread, a timer would panic when the runtime ends.
            let waiting = async move { tokio::time::timeout(READ_WITHIN, fetch).await };
            block_on(task::spawn(waiting)).ok()?.ok()
        });
        fetched.unwrap_or_else(|| Err(self.takes_long())).map_err(ReadError::Remote)
    }

    fn takes_long(&self) -> String {
        format!("old messages lie in {}, which takes long to answer", self.place())
    }

    fn place(&self) -> &str {
        self.objects.as_ref().map_or("an object store", |objects| objects.place())
    }
}

/// Whether the group has not noted the object `name`, but others with all its entries: a leader wrote it, and was deposed.
/// `noted` are the entries of those, in order.
///
/// The group never notes it later, and neither a lagging node nor a backup knows more objects than the leader, except
/// deleted ones. What lies after the last noted entry may be the work of a newer leader.
fn is_orphan(noted: &[(u64, u64)], name: &str) -> bool {
    let parse = |(first, next): (&str, &str)| -> Option<(u64, u64)> {
        Some((first.parse().ok()?, next.parse().ok()?))
    };
    let Some((first, next)) = name.split_once('-').and_then(parse) else { return false };
    let mut covered = first;
    for &(noted_first, noted_next) in &noted[noted.partition_point(|(_, next)| *next <= first)..] {
        if noted_first > covered || (noted_first, noted_next) == (first, next) {
            return false;
        }
        covered = noted_next;
        if covered >= next {
            return true;
        }
    }
    false
}

/// The record at `place`, of which `frames` holds the entry.
fn record_in(frames: &Frames, place: &RecordPlace) -> Result<Bytes, ReadError> {
    let first_index = frames.first().map_or(0, |(frame, _)| frame.index);
    let found = frames.get(place.index.saturating_sub(first_index) as usize);
    let (frame, _) = found.ok_or(ReadError::Absent { index: place.index })?;
    // A slice would keep the whole object in memory.
    record(place, &frame.body).map(|record| Bytes::copy_from_slice(&record))
}

impl RaftHandle {
    /// What went wrong at the object store, if the last request of some kind failed, and not long ago; or that `tier_to`
    /// does not name it.
    pub fn tier_failure(&self) -> Option<String> {
        self.member.remote.trouble(self.store())
    }

    /// The same for copying entries there.
    pub fn tier_write_failure(&self) -> Option<String> {
        self.member.remote.failure(|operation| matches!(operation, "found" | "written" | "checked"))
    }

    /// The same for reading entries there.
    pub fn tier_read_failure(&self) -> Option<String> {
        self.member.remote.failure(|operation| operation == "read")
    }

    /// Copies entries to the object store, the first of `entries` and as many as one object holds. `closed_at` is when their
    /// segment was closed. [`Self::check_in_store`] comes next.
    ///
    /// # Errors
    /// This node lacks a part of the log, or the store's.
    pub async fn copy_to_store(
        &self,
        entries: Range<u64>,
        closed_at: SystemTime,
    ) -> Result<WrittenObject, String> {
        let Member { log, remote, config, .. } = &*self.member;
        if log.missing().is_some() {
            return Err("this node does not have the whole log".to_owned());
        }
        remote.check_place(self.store()).await?;
        let begun = Instant::now();
        let frames = loop {
            match log.fetch_range(entries.start, entries.end, OBJECT_BYTES).await {
                Ok(frames) => break frames,
                Err(damage) => {
                    let repairer = self.member.repairer.clone();
                    let repair = async move { repairer.repair(damage).await };
                    let repaired = self.member.runtime.spawn(repair).await;
                    repaired
                        .map_err(|error| error.to_string())?
                        .map_err(|error| error.to_string())?;
                }
            }
        };
        let first_index = frames.first().map(|(frame, _)| frame.index);
        let Some((last, _)) = frames.last().filter(|_| first_index == Some(entries.start)) else {
            return Err(format!("entry {} was deleted meanwhile", entries.start));
        };
        let segment = wire::RemoteSegment {
            group_id: self.broker_group_id(),
            first_index: entries.start,
            next_index: last.index + 1,
            bytes: frames.iter().map(|(_, raw)| raw.len() as u64).sum(),
            closed_ms: closed_at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64,
        };
        let name = name_of(&segment);
        let write = move |objects: Arc<Objects>| async move {
            let content = Vec::from_iter(frames.iter().map(|(_, raw)| &raw[..])).concat();
            drop(frames);
            objects.write(&name, &content).await?;
            Ok::<_, io::Error>(content)
        };
        let content = remote.ask("written", write).await?;
        keep_to_rate(begun, segment.bytes, &config.transfer_bytes_per_second).await;
        Ok(WrittenObject { segment, content })
    }

    /// Reads an object back, since there will be no other copy. Once the group has noted the result, every node may delete
    /// its own.
    ///
    /// # Errors
    /// It is not as it was written, or the store's.
    pub async fn check_in_store(
        &self,
        written: WrittenObject,
    ) -> Result<wire::RemoteSegment, String> {
        let WrittenObject { segment, content } = written;
        let name = name_of(&segment);
        let check = move |objects: Arc<Objects>| async move {
            match objects.read(&name).await? == content {
                true => Ok(()),
                false => Err(io::Error::other(format!("{name} is not as it was written"))),
            }
        };
        // Not as "written": the next write, which runs meanwhile, would hide the failure.
        self.member.remote.ask("checked", check).await?;
        metrics::counter!("raftmq_tier_written_bytes_total").increment(segment.bytes);
        Ok(segment)
    }

    /// Deletes the objects of `segments`, the oldest ones, from the object store. Leaves those that another group wrote.
    ///
    /// # Errors
    /// The store's.
    pub async fn delete_from_store(&self, segments: &[wire::RemoteSegment]) -> Result<(), String> {
        let own = segments.iter().filter(|segment| segment.group_id == self.broker_group_id());
        self.member.remote.delete(self.store(), &Vec::from_iter(own.copied())).await
    }

    /// Deletes objects that the group never noted, because the leader that wrote them was deposed first. Lists all objects of
    /// the group.
    ///
    /// # Errors
    /// The store's.
    pub async fn delete_orphans(&self) -> Result<(), String> {
        let (group, group_id) = (self.clone(), self.broker_group_id());
        let noted = on_reading_thread(move || {
            let mut noted = Vec::new();
            group.store().remote_segments(0, |segment| {
                if segment.group_id == group_id {
                    noted.push((segment.first_index, segment.next_index));
                }
                true
            });
            noted
        });
        self.member.remote.delete_orphans(group_id, noted.await).await
    }

    /// Up to where this node may delete its log, if it may up to `index`: also what it finds in the object store. Where
    /// `tier_to` is a directory that was not mounted, there is no other copy.
    pub(super) async fn deletable_before(&self, index: u64) -> u64 {
        let (mut end, is_inheriting) = (index, self.is_inheriting());
        for (range, _) in self.member.log.closed_segments() {
            if range.end <= end {
                continue;
            }
            // Another leader may have written the rest, and each object would take a request.
            for entry in [range.end - 1, range.start.max(end)] {
                let Some(segment) = self.store().remote_segment(entry) else { return end };
                let is_unsure = is_inheriting && segment.group_id != self.broker_group_id();
                if is_unsure || self.member.remote.find(&segment).await.is_err() {
                    return end;
                }
            }
            end = range.end;
        }
        end
    }

    /// Entries from the first of `entries` on, as [`crate::commit_log::CommitLog::read_range`] gives them, also those
    /// that lie in the object store. May wait for it, and for the disk.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_entries(
        &self,
        entries: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let log = &self.member.log;
        if entries.start < log.message_first()
            && let Some(fetch) = self.fetch(entries.start)
        {
            let frames = self.member.remote.wait_for(fetch)?;
            let wanted = frames.iter().filter(|(frame, _)| entries.contains(&frame.index));
            return Ok(wanted.cloned().collect());
        }
        log.read_range(entries.start, entries.end, bytes_max)
    }

    /// The record at `place`, which is not in the log here. May wait for the object store.
    pub(super) fn wait_for_remote(&self, place: &RecordPlace) -> Result<Bytes, ReadError> {
        let fetch = self.fetch(place.index).ok_or(ReadError::Absent { index: place.index })?;
        record_in(&self.member.remote.wait_for(fetch)?, place)
    }

    /// Reads those of `records` from the object store that are not in the log here.
    pub(super) async fn read_remote(
        &self,
        places: &[RecordPlace],
        records: &mut [Result<Bytes, ReadError>],
    ) {
        let until = tokio::time::Instant::now() + READ_WITHIN;
        let absent = places
            .iter()
            .zip(records)
            .filter(|(_, record)| matches!(record, Err(ReadError::Absent { .. })));
        for some in Vec::from_iter(absent).chunks_mut(AHEAD_MAX) {
            let indexes = Vec::from_iter(some.iter().map(|(place, _)| place.index));
            let group = self.clone();
            let fetch = move || Vec::from_iter(indexes.into_iter().map(|index| group.fetch(index)));
            for ((place, record), fetch) in some.iter_mut().zip(on_reading_thread(fetch).await) {
                let Some(fetch) = fetch else { continue };
                **record = match tokio::time::timeout_at(until, fetch).await {
                    Ok(Ok(frames)) => record_in(&frames, place),
                    Ok(Err(text)) => Err(ReadError::Remote(text)),
                    Err(_) => Err(ReadError::Remote(self.member.remote.takes_long())),
                };
            }
        }
    }

    /// May wait for the disk, where the tables lie.
    pub(super) fn fetch(&self, index: u64) -> Option<Fetch> {
        self.member.remote.fetch(&self.member.shared.store, index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_log::LogPosition;
    use crate::commit_log::format::FrameKind;

    const OBJECTS: u64 = 20;

    #[tokio::test]
    async fn who_reads_on_finds_the_next_objects_fetched_up_to_a_limit() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("objects");
        let remote = RemoteLog::new(place.to_str(), 12 * OBJECT_BYTES as u64).unwrap();
        let remote = Arc::new(remote);
        let store = StateStore::open(&directory.path().join("state")).unwrap();
        let mut batch = store.batch(0);
        for first_index in (0..OBJECTS).map(|number| number * 2) {
            let (next_index, bytes) = (first_index + 2, OBJECT_BYTES as u64);
            let segment =
                wire::RemoteSegment { first_index, next_index, bytes, ..Default::default() };
            let frame = |index| format::encode_frame(1, index, FrameKind::Normal, b"entry");
            let content = [&frame(first_index)[..], &frame(first_index + 1)[..]].concat();
            let objects = remote.objects.as_ref().unwrap();
            objects.write(&name_of(&segment), &content).await.unwrap();
            batch.put_remote(&segment);
        }
        store.write(batch, LogPosition { term: 1, index: 100 }).unwrap();

        let count = || remote.fetched.lock().len();
        remote.fetch(&store, 10).unwrap().await.unwrap();
        assert_eq!(count(), 1, "nobody has read on yet");
        let frames = remote.fetch(&store, 13).unwrap().await.unwrap();
        assert_eq!((frames[0].0.index, frames.len()), (12, 2));
        assert_eq!(count(), 2 + 6, "half of the limit is fetched ahead");
        for index in [30, 32] {
            remote.fetch(&store, index).unwrap().await.unwrap();
        }
        assert_eq!(count(), 8 + 2, "another reader leaves what the first one is about to read");
        for index in 0..OBJECTS * 2 {
            remote.fetch(&store, index).unwrap().await.unwrap();
        }
        assert_eq!(count(), 12);
        assert!(remote.fetch(&store, OBJECTS * 2).is_none());

        std::fs::remove_dir_all(&place).unwrap();
        let error = remote.fetch(&store, 0).unwrap().await.unwrap_err();
        assert!(error.contains("old messages lie in") && error.contains("/objects"), "{error}");
        assert!(error.contains(&format!("{:020}-{:020}: ", 0, 2)), "{error}");
        assert_eq!(remote.failure(|_| true), Some(error));
    }

    /// A group that was restored without it would look healthy until somebody reads old messages.
    #[test]
    fn a_store_that_is_not_named_is_missed_before_anybody_reads() {
        let directory = tempfile::tempdir().unwrap();
        let remote = RemoteLog::new(None, 0).unwrap();
        let store = StateStore::open(&directory.path().join("state")).unwrap();
        assert_eq!(remote.trouble(&store), None);
        let mut batch = store.batch(0);
        batch.put_remote(&wire::RemoteSegment { next_index: 2, ..Default::default() });
        store.write(batch, LogPosition { term: 1, index: 1 }).unwrap();
        assert_eq!(remote.trouble(&store).as_deref(), Some(NOT_NAMED));
    }

    /// Otherwise messages would wait for it on a full disk, and sends be refused.
    #[tokio::test]
    async fn a_store_that_is_read_may_still_take_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let remote = RemoteLog::new(directory.path().to_str(), 0).unwrap();
        let written = remote.ask("written", |_| async { Err::<(), _>(io::Error::other("full")) });
        let error = written.await.unwrap_err();
        remote.ask("read", |_| async { Ok(()) }).await.unwrap();
        assert_eq!(remote.failure(|operation| operation == "written"), Some(error));
        assert_eq!(remote.failure(|operation| operation == "read"), None);
        remote.ask("written", |_| async { Ok(()) }).await.unwrap();
        assert_eq!(remote.failure(|_| true), None);
    }

    /// Otherwise nobody would learn it, and a full disk would wait for it.
    #[tokio::test]
    async fn a_store_that_does_not_answer_counts_as_failed() {
        let directory = tempfile::tempdir().unwrap();
        let remote = RemoteLog::new(directory.path().to_str(), 0).unwrap();
        let _all = remote.requests.acquire_many(REQUESTS_MAX as u32).await.unwrap();
        let error = remote.find(&wire::RemoteSegment::default()).await.unwrap_err();
        assert_eq!(remote.failure(|operation| operation == "found"), Some(error));
    }

    #[tokio::test]
    async fn a_directory_that_is_not_mounted_is_not_the_place_for_more() {
        let directory = tempfile::tempdir().unwrap();
        let (place, away) = (directory.path().join("objects"), directory.path().join("away"));
        let remote = RemoteLog::new(place.to_str(), 0).unwrap();
        let store = StateStore::open(&directory.path().join("state")).unwrap();
        remote.check_place(&store).await.unwrap();

        let segment = wire::RemoteSegment { next_index: 2, bytes: 5, ..Default::default() };
        remote.objects.as_ref().unwrap().write(&name_of(&segment), b"entry").await.unwrap();
        let mut batch = store.batch(0);
        batch.put_remote(&segment);
        store.write(batch, LogPosition { term: 1, index: 100 }).unwrap();
        remote.check_place(&store).await.unwrap();

        std::fs::rename(&place, &away).unwrap();
        // Where it is mounted.
        std::fs::create_dir(&place).unwrap();
        let error = remote.check_place(&store).await.unwrap_err();
        assert!(error.contains("this node does not see"), "{error}");
        std::fs::rename(&away, &place).unwrap();
        remote.check_place(&store).await.unwrap();
    }

    #[tokio::test]
    async fn only_objects_whose_entries_lie_in_noted_ones_are_orphans() {
        let directory = tempfile::tempdir().unwrap();
        let remote = RemoteLog::new(directory.path().to_str(), 0).unwrap();
        remote.delete_orphans(1, vec![(0, 10)]).await.unwrap();
        let noted = [(10, 20), (20, 30), (40, 50)];
        let orphans = [(10, 15), (15, 25), (10, 30), (45, 50)];
        // Expired; unknown in part; and what a newer leader may be about to note.
        let others = [(0, 10), (5, 15), (25, 45), (45, 60), (50, 60)];
        let name = |group_id, (first_index, next_index)| {
            name_of(&wire::RemoteSegment {
                group_id,
                first_index,
                next_index,
                ..Default::default()
            })
        };
        let kept = noted.iter().chain(&others).map(|entries| name(1, *entries));
        let kept =
            Vec::from_iter(kept.chain([name(2, orphans[0]), format!("{}/notes", folder_of(1))]));
        let gone = orphans.map(|entries| name(1, entries));
        for name in kept.iter().chain(&gone) {
            remote.objects.as_ref().unwrap().write(name, b"entry").await.unwrap();
        }
        remote.delete_orphans(1, noted.to_vec()).await.unwrap();
        let is_there = |name: &String| directory.path().join(name).exists();
        assert!(kept.iter().all(is_there));
        assert!(!gone.iter().any(is_there));
    }

    #[tokio::test]
    async fn what_expires_while_a_directory_is_not_mounted_is_deleted_later() {
        let directory = tempfile::tempdir().unwrap();
        let (place, away) = (directory.path().join("objects"), directory.path().join("away"));
        let remote = RemoteLog::new(place.to_str(), 0).unwrap();
        let store = StateStore::open(&directory.path().join("state")).unwrap();
        let segments = [0, 2].map(|first_index| wire::RemoteSegment {
            first_index,
            next_index: first_index + 2,
            bytes: 5,
            ..Default::default()
        });
        let mut batch = store.batch(0);
        for segment in &segments {
            remote.objects.as_ref().unwrap().write(&name_of(segment), b"entry").await.unwrap();
            batch.put_remote(segment);
        }
        store.write(batch, LogPosition { term: 1, index: 100 }).unwrap();

        std::fs::rename(&place, &away).unwrap();
        remote.delete(&store, &segments[..1]).await.unwrap_err();
        std::fs::rename(&away, &place).unwrap();
        remote.delete(&store, &segments[..1]).await.unwrap();
        let is_there = segments.each_ref().map(|it| place.join(name_of(it)).exists());
        assert_eq!(is_there, [false, true]);
        // The leader may end before the group has noted it.
        for _ in 0..2 {
            remote.delete(&store, &segments).await.unwrap();
        }
    }
}
