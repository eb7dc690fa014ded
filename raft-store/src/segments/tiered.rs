//! Access to tiered storage, with an LRU cache of downloaded objects.
//!
//! An object holds consecutive frames (encoded log entries) of one log segment. Concurrent readers
//! of an object share one request, and sequential reads trigger prefetching.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq::StoredObject;
use tokio::sync::Semaphore;

use super::{Frames, Throttle};
use crate::commit_log::format;
use crate::objects::{ObjectStore, object_name};
use crate::state::manifest::Manifest;
use crate::state_machine::shared::SharedState;

/// The size at which an object ends, after the current entry. Any read downloads a whole object.
pub(crate) const OBJECT_BYTES: usize = 4 << 20;
/// The maximum number of objects to prefetch.
const PREFETCH_MAX: usize = 8;
/// The maximum number of concurrent requests to the store. Each occupies a thread.
const REQUESTS_MAX: usize = 64;
/// The maximum number of objects of one segment that are uploaded at once. Two segments at a time, and the
/// deletions, leave a quarter of the requests to readers.
const UPLOADS_MAX: usize = 16;
/// The maximum number of objects that are deleted at once.
pub(crate) const DELETIONS_MAX: usize = 16;
/// The duration of an upload from which fewer run at once. On a slow link, all of them could time out.
const SLOW_UPLOAD: Duration = Duration::from_secs(10);
/// The timeout for checking that an object exists.
const FIND_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum time from the start of a failed download to its retry.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The time for which a failure is reported, unless a request of the same type succeeds first.
const FAILURE_TTL: Duration = Duration::from_secs(600);
pub(crate) const NOT_CONFIGURED: &str =
    "older messages are in an object store, but tiered_storage_url is not set";

/// A shared download that yields the intact frames of an object.
type Fetch = futures::future::Shared<BoxFuture<'static, Result<Arc<Frames>, ReadFailure>>>;

/// An error reading an entry from its object.
#[derive(Clone, Debug)]
pub(crate) enum ReadFailure {
    /// The entries from the requested one up to `until` (exclusive) are missing or corrupt.
    Missing { until: u64, text: String },
    /// The store returned an error or timed out.
    Unreachable(String),
}

/// A request type. Failures are tracked per type, because a readable store may be full or
/// read-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Read,
    Write,
    /// Reading an object back to verify a write.
    Check,
    Find,
    Delete,
}

impl Operation {
    fn participle(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "written",
            Self::Check => "checked",
            Self::Find => "found",
            Self::Delete => "deleted",
        }
    }
}

/// The tiered storage client, with its cache and request limits.
pub(crate) struct TieredStorage {
    /// `None` if no object store is configured.
    objects: Option<Arc<ObjectStore>>,
    pub(super) throttle: Arc<Throttle>,
    cache_bytes_max: u64,
    /// Downloads, keyed by broker group id and first index.
    cache: Mutex<LruCache<(u64, u64), CacheEntry>>,
    /// Objects found by listing the store, keyed by the index after their last entry. A node with
    /// an outdated state store replays entries from them, because its segment manifest (the
    /// replicated list of segments and their objects) may not include them yet.
    discovered: Mutex<BTreeMap<u64, StoredObject>>,
    requests: Arc<Semaphore>,
    /// The number of concurrent uploads that the link has recently allowed.
    upload_window: AtomicUsize,
    /// The time and error of the last request of each type, if it failed.
    failures: Mutex<BTreeMap<Operation, (Instant, String)>>,
}

/// A cached or in-flight download.
struct CacheEntry {
    object: StoredObject,
    started: Instant,
    /// Whether a reader has requested the object, as opposed to only prefetching it.
    is_read: bool,
    frames: Fetch,
}

impl CacheEntry {
    fn is_usable(&self) -> bool {
        let count = (self.object.next_index - self.object.first_index) as usize;
        let is_complete =
            |read: &Result<Arc<Frames>, _>| read.as_ref().is_ok_and(|frames| frames.len() == count);
        self.frames.peek().is_none_or(is_complete) || self.started.elapsed() < RETRY_AFTER
    }
}

impl TieredStorage {
    /// Creates a client for the store at `url` without sending a request; see
    /// [`ObjectStore::open`].
    pub(crate) fn new(
        url: Option<&str>,
        cache_bytes_max: u64,
        throttle: Throttle,
    ) -> io::Result<Self> {
        Ok(Self {
            objects: url.map(ObjectStore::open).transpose()?.map(Arc::new),
            throttle: Arc::new(throttle),
            cache_bytes_max,
            cache: Mutex::new(LruCache::unbounded()),
            discovered: Mutex::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            upload_window: AtomicUsize::new(UPLOADS_MAX),
            failures: Mutex::default(),
        })
    }

    /// Returns the size of the cached objects, including downloads in flight.
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cache.lock().iter().map(|(_, cached)| cached.object.bytes).sum()
    }

    /// Returns the most recent failure among the operations that match `predicate`.
    pub(crate) fn failure(&self, predicate: impl Fn(Operation) -> bool) -> Option<String> {
        let failures = self.failures.lock();
        let matching = failures.iter().filter(|(operation, _)| predicate(**operation));
        let recent =
            matching.map(|(_, failure)| failure).filter(|(at, _)| at.elapsed() < FAILURE_TTL);
        recent.max_by_key(|(at, _)| *at).map(|(_, text)| text.clone())
    }

    /// Returns the intact frames of `object`, or an error if `index` is not among them. The
    /// manifest in `shared` determines which objects to prefetch.
    pub(super) async fn read(
        self: &Arc<Self>,
        object: StoredObject,
        index: u64,
        shared: Option<Arc<SharedState>>,
    ) -> Result<Arc<Frames>, ReadFailure> {
        let (fetch, is_sequential) = self.fetch(object, true);
        if let Some(shared) = shared
            && is_sequential
        {
            let ahead =
                task::spawn_blocking(move || objects_after(shared.store.manifest(), object));
            self.prefetch(ahead.await.unwrap_or_default());
        }
        let frames = fetch.await?;
        let next = frames.get(frames.partition_point(|(frame, _)| frame.index < index));
        let until = next.map_or(object.next_index, |(frame, _)| frame.index);
        if until == index {
            return Ok(frames);
        }
        let name = object_name(&object);
        let text = format!("log entry {index} is corrupt in {name} in {}", self.url());
        Err(ReadFailure::Missing { until, text })
    }

    /// Prefetches while unread objects fill at most half of the cache, so that readers at different
    /// positions do not evict each other's prefetched objects.
    fn prefetch(self: &Arc<Self>, objects: Vec<StoredObject>) {
        for object in objects {
            let unread = |cached: &CacheEntry| if cached.is_read { 0 } else { cached.object.bytes };
            let unread: u64 = self.cache.lock().iter().map(|(_, cached)| unread(cached)).sum();
            if unread + object.bytes > self.cache_bytes_max / 2 {
                return;
            }
            drop(self.fetch(object, false));
        }
    }

    /// Starts downloading `object` unless it is cached. Also returns whether the access is
    /// sequential: the first read of an object whose predecessor was read.
    fn fetch(self: &Arc<Self>, object: StoredObject, is_read: bool) -> (Fetch, bool) {
        let mut cache = self.cache.lock();
        let key = (object.group_id, object.first_index);
        let (frames, is_first) = match cache.get_mut(&key) {
            Some(cached) if cached.object == object && cached.is_usable() => {
                let is_first = is_read && !cached.is_read;
                cached.is_read |= is_read;
                (cached.frames.clone(), is_first)
            }
            _ => {
                let frames = self.clone().download(object).boxed().shared();
                // Spawn the download so that it progresses even if no reader awaits it.
                task::spawn(frames.clone());
                let started = Instant::now();
                cache.put(key, CacheEntry { object, started, is_read, frames: frames.clone() });
                let mut sum: u64 = cache.iter().map(|(_, cached)| cached.object.bytes).sum();
                while sum > self.cache_bytes_max && cache.len() > 1 {
                    sum -= cache.pop_lru().map_or(sum, |(_, oldest)| oldest.object.bytes);
                }
                (frames, is_read)
            }
        };
        let precedes =
            |cached: &CacheEntry| cached.is_read && cached.object.next_index == object.first_index;
        (frames, is_first && cache.iter().any(|(_, cached)| precedes(cached)))
    }

    async fn download(self: Arc<Self>, object: StoredObject) -> Result<Arc<Frames>, ReadFailure> {
        let name = object_name(&object);
        let read = move |objects: Arc<ObjectStore>| async move {
            // Include the name, which an operator needs to restore the object.
            let add_name =
                |error: io::Error| io::Error::new(error.kind(), format!("{name}: {error}"));
            let bytes = objects.read(&name).await.map_err(add_name)?;
            Ok((bytes.len() as u64, format::salvage(&bytes.into(), object.first_index)))
        };
        let (bytes, mut frames) =
            self.request(Operation::Read, read).await.map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => {
                    ReadFailure::Missing { until: object.next_index, text: error.to_string() }
                }
                _ => ReadFailure::Unreachable(error.to_string()),
            })?;
        frames.retain(|(frame, _)| !frame.is_placeholder() && frame.index < object.next_index);
        metrics::counter!("raftmq_tier_read_bytes_total").increment(bytes);
        self.throttle.acquire(bytes).await;
        Ok(Arc::new(frames))
    }

    /// Returns the number of objects of one segment that may be uploaded at once. Each takes twice its size, so
    /// two segments together take as much memory as the cache.
    pub(crate) fn upload_window(&self) -> usize {
        let affordable = (self.cache_bytes_max / (4 * OBJECT_BYTES as u64)).max(2) as usize;
        self.upload_window.load(Ordering::Relaxed).min(affordable)
    }

    /// Writes `content` as `object`, and verifies it.
    pub(crate) async fn upload(&self, object: StoredObject, content: Bytes) -> io::Result<()> {
        self.throttle.acquire(object.bytes).await;
        let started = Instant::now();
        let upload = async {
            self.write(object, content.clone()).await?;
            self.verify(object, content).await
        };
        let uploaded = upload.await;
        self.upload_window.update(Ordering::Relaxed, Ordering::Relaxed, |window| {
            match (started.elapsed() < SLOW_UPLOAD, uploaded.is_ok()) {
                (true, _) => (window + 1).min(UPLOADS_MAX),
                (false, true) => window.div_ceil(2),
                (false, false) => 1,
            }
        });
        uploaded
    }

    /// Uploads `content` as `object`.
    ///
    /// # Errors
    /// Fails if the object exists with other entries, which another copy of the broker group needs.
    async fn write(&self, object: StoredObject, content: Bytes) -> io::Result<()> {
        let name = object_name(&object);
        let write = move |objects: Arc<ObjectStore>| async move {
            if let Some(stored) = objects.read_if_exists(&name).await?
                && let Some(index) = first_conflict(&stored.into(), &content, object.first_index)
            {
                return Err(io::Error::other(format!(
                    "{name} already holds a different log entry {index}, so this broker group \
                     runs on an older copy of its disks; start it on the newest disks, or give it \
                     its own folder with `raftmq cluster recover`"
                )));
            }
            objects.write(&name, &content).await
        };
        self.request(Operation::Write, write).await
    }

    /// Reads `object` back and compares it with `content`, because it will become the only copy.
    async fn verify(&self, object: StoredObject, content: Bytes) -> io::Result<()> {
        let name = object_name(&object);
        let check = move |objects: Arc<ObjectStore>| async move {
            if objects.read(&name).await? == content {
                Ok(())
            } else {
                Err(io::Error::other(format!("{name} differs from the uploaded data")))
            }
        };
        self.request(Operation::Check, check).await?;
        metrics::counter!("raftmq_tier_written_bytes_total").increment(object.bytes);
        Ok(())
    }

    /// Deletes `object`, if it exists.
    pub(crate) async fn delete(&self, object: StoredObject) -> io::Result<()> {
        let delete = move |objects: Arc<ObjectStore>| async move {
            objects.delete(&object_name(&object)).await
        };
        self.request(Operation::Delete, delete).await
    }

    /// Checks that `object` is visible to this node and has the expected size.
    pub(crate) async fn check_exists(&self, object: StoredObject) -> io::Result<()> {
        let name = object_name(&object);
        let bytes = object.bytes;
        let find = move |objects: Arc<ObjectStore>| async move {
            if objects.exists_with_size(&name, bytes).await? {
                Ok(())
            } else {
                Err(io::Error::other(format!(
                    "this node does not see {name} with {bytes} bytes; mount the object store or \
                     restore the object (docs/guides/tiered-storage.md)"
                )))
            }
        };
        let found = tokio::time::timeout(FIND_TIMEOUT, self.request(Operation::Find, find)).await;
        found.unwrap_or_else(|_| {
            self.record(Operation::Find, Err(io::Error::other(self.timeout_message())))
        })
    }

    /// Lists the objects of a broker group, without their sizes. Failures are not reported in the
    /// node status, because tiering works without the list permission.
    pub(crate) async fn list(&self, group_id: u64) -> io::Result<Vec<StoredObject>> {
        let Some(objects) = self.objects.clone() else { return Ok(Vec::new()) };
        let listed = objects.clone();
        self.run(&objects, async move { listed.list(group_id).await }).await
    }

    /// Lists a broker group's objects and adds those that hold consecutive entries from `index` on
    /// to `discovered`. Returns the first index from there that no object holds.
    pub(crate) async fn discover(&self, group_id: u64, mut index: u64) -> io::Result<u64> {
        for object in self.list(group_id).await? {
            if (object.first_index..object.next_index).contains(&index) {
                index = object.next_index;
                let object = StoredObject { bytes: OBJECT_BYTES as u64, ..object };
                self.discovered.lock().insert(index, object);
            }
        }
        Ok(index)
    }

    /// Returns the discovered object that holds the entry at `index`.
    pub(super) fn discovered(&self, index: u64) -> Option<StoredObject> {
        let object = *self.discovered.lock().range(index + 1..).next()?.1;
        (object.first_index <= index).then_some(object)
    }

    /// Runs `work` against the store, and records whether it succeeded.
    async fn request<T, F>(
        &self,
        operation: Operation,
        work: impl FnOnce(Arc<ObjectStore>) -> F,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send + 'static,
    {
        let result = match self.objects.clone() {
            Some(objects) => self.run(&objects, work(objects.clone())).await.map_err(|error| {
                let url = self.url();
                let done = operation.participle();
                let text =
                    format!("older messages could not be {done} in object store {url}: {error}");
                io::Error::new(error.kind(), text)
            }),
            None => Err(io::Error::other(NOT_CONFIGURED)),
        };
        self.record(operation, result)
    }

    fn record<T>(&self, operation: Operation, result: io::Result<T>) -> io::Result<T> {
        let mut failures = self.failures.lock();
        match &result {
            Ok(_) => drop(failures.remove(&operation)),
            Err(error) => {
                failures.insert(operation, (Instant::now(), error.to_string()));
                metrics::counter!("raftmq_tier_failures_total", "operation" => operation.participle()).increment(1);
            }
        }
        result
    }

    /// Clears the read failure after an operator has accepted the loss of the unreadable entries.
    pub(crate) fn clear_read_failure(&self) {
        self.failures.lock().remove(&Operation::Read);
    }

    /// Runs `work` on a low-priority thread, within `REQUESTS_MAX`. Fails if all transfers stall.
    async fn run<T: Send + 'static>(
        &self,
        objects: &ObjectStore,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let requests = self.requests.clone();
        let running = async move {
            let permit = requests.acquire_owned().await.map_err(io::Error::other)?;
            let work = async move {
                // Hold the permit until the thread is free, even if the caller has cancelled.
                let _permit = permit;
                work.await
            };
            task::spawn_transfer(work).await.map_err(io::Error::other)?
        };
        objects.with_progress_timeout(running).await?
    }

    pub(crate) fn timeout_message(&self) -> String {
        format!("older messages are in {}, which is slow to respond", self.url())
    }

    fn url(&self) -> &str {
        self.objects.as_ref().map_or("an object store", |objects| objects.location())
    }
}

/// Returns the first log index for which two versions of an object have different intact entries.
fn first_conflict(stored: &Bytes, new: &Bytes, first_index: u64) -> Option<u64> {
    let entries = |content| -> BTreeMap<u64, Bytes> {
        let frames = format::salvage(content, first_index).into_iter();
        let intact = frames.filter(|(frame, _)| !frame.is_placeholder());
        intact.map(|(frame, encoded)| (frame.index, encoded)).collect()
    };
    let stored = entries(stored);
    let differs = |(index, new): &(u64, Bytes)| stored.get(index).is_some_and(|old| old != new);
    entries(new).into_iter().find(differs).map(|(index, _)| index)
}

/// Returns the objects to prefetch for a reader of `object`.
fn objects_after(manifest: Manifest<'_>, object: StoredObject) -> Vec<StoredObject> {
    let mut ahead = Vec::new();
    manifest.scan(object.next_index, |segment| {
        let continues = !segment.objects.is_empty();
        let objects = segment.objects.into_iter();
        ahead.extend(objects.filter(|later| later.first_index >= object.next_index));
        continues && ahead.len() < PREFETCH_MAX
    });
    ahead.truncate(PREFETCH_MAX);
    ahead
}

#[cfg(not(feature = "simulation"))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_log::LogPosition;
    use crate::commit_log::format::FrameKind;
    use crate::state::manifest::{Change, SegmentRecord};

    const OBJECTS: u64 = 20;

    fn open(directory: &std::path::Path, cache_bytes_max: u64) -> Arc<TieredStorage> {
        let throttle = Throttle::new(Arc::default());
        Arc::new(TieredStorage::new(directory.to_str(), cache_bytes_max, throttle).unwrap())
    }

    /// Returns the object that holds `index`. Every test object has two entries.
    fn object(index: u64) -> StoredObject {
        let first_index = index / 2 * 2;
        StoredObject {
            group_id: 1,
            first_index,
            next_index: first_index + 2,
            bytes: OBJECT_BYTES as u64,
        }
    }

    fn content(first_index: u64) -> Vec<u8> {
        let frame = |index| format::encode_frame(1, index, FrameKind::Normal, b"entry");
        [&frame(first_index)[..], &frame(first_index + 1)[..]].concat()
    }

    #[tokio::test]
    async fn sequential_reads_prefetch_up_to_half_of_the_cache() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory.path().join("objects"), 12 * OBJECT_BYTES as u64);
        let shared = Arc::new(SharedState::open(&directory.path().join("state")).unwrap());
        let objects: Vec<_> = (0..OBJECTS).map(|number| object(number * 2)).collect();
        for object in &objects {
            store.write(*object, content(object.first_index).into()).await.unwrap();
        }
        let mut batch = shared.store.batch(0);
        let segment = SegmentRecord { next_index: OBJECTS * 2, objects, ..Default::default() };
        batch.manifest_changes.push(Change::Put(segment));
        shared.store.write(batch, LogPosition { term: 1, index: 100 }).unwrap();

        let read =
            async |index| store.read(object(index), index, Some(shared.clone())).await.unwrap();
        let count = || store.cache.lock().len();
        read(10).await;
        assert_eq!(count(), 1, "no reader is sequential yet");
        assert_eq!(read(13).await.len(), 2);
        assert_eq!(count(), 2 + 6, "prefetching fills half of the cache");
        read(30).await;
        read(32).await;
        assert_eq!(count(), 8 + 2, "a second reader must not evict prefetched objects");
        for index in 0..OBJECTS * 2 {
            read(index).await;
        }
        assert_eq!(count(), 12);
    }

    #[tokio::test]
    async fn a_corrupt_entry_does_not_hide_the_rest_of_its_object() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), 0);
        let mut bytes = content(0);
        bytes[9] ^= 1;
        store.write(object(0), bytes.into()).await.unwrap();
        let read = async |index| store.read(object(index), index, None).await;
        assert!(matches!(read(0).await, Err(ReadFailure::Missing { until: 1, .. })));
        assert_eq!(read(1).await.unwrap()[0].0.index, 1);
        let Err(ReadFailure::Missing { until: 4, text }) = read(2).await else {
            panic!("the object must be missing")
        };
        assert!(text.contains(&object_name(&object(2))), "{text}");
    }

    #[tokio::test]
    async fn an_upload_replaces_a_corrupt_object_but_not_another_history() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), 0);
        let mut corrupt = content(0);
        corrupt[9] ^= 1;
        store.write(object(0), corrupt.into()).await.unwrap();
        store.write(object(0), content(0).into()).await.unwrap();

        let other = format::encode_frame(1, 0, FrameKind::Normal, b"other");
        let error = store.write(object(0), other.to_vec().into()).await.unwrap_err();
        assert!(error.to_string().contains("a different log entry 0"), "{error}");
        store.verify(object(0), content(0).into()).await.unwrap();
    }

    /// Retention must see that uploads fail, or it keeps waiting for them to free a full disk.
    #[tokio::test]
    async fn a_successful_read_does_not_hide_a_failed_write() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), 0);
        let full = |_| async { Err::<(), _>(io::Error::other("full")) };
        let error = store.request(Operation::Write, full).await.unwrap_err();
        store.request(Operation::Read, |_| async { Ok(()) }).await.unwrap();
        assert_eq!(
            store.failure(|operation| operation == Operation::Write),
            Some(error.to_string())
        );
        store.request(Operation::Write, |_| async { Ok(()) }).await.unwrap();
        assert_eq!(store.failure(|_| true), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_does_not_respond_counts_as_failed() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), 0);
        let _all = store.requests.acquire_many(REQUESTS_MAX as u32).await.unwrap();
        let error = store.check_exists(object(0)).await.unwrap_err();
        assert_eq!(
            store.failure(|operation| operation == Operation::Find),
            Some(error.to_string())
        );
    }
}
