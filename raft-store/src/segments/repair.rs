//! Background repair and scrubbing (periodic reads that detect corruption), which keep the local
//! segments consistent with the segment manifest (the replicated list of segments).
//!
//! One task rebuilds each missing, incomplete or corrupt file, whether the cause is a disk fault, a
//! deleted file or the gap left by installing a snapshot. Its sources are the local log, the peers
//! and the object store. An entry that no source has becomes a placeholder (an empty frame) and is
//! retried until it appears or an operator accepts the loss of its messages.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_env::{fs, task};
use raftmq_proto::raftmq::ProblemKind;
use tokio::sync::Notify;

use super::{CHUNK_BYTES, FetchError, Frames, Location, Segments, Sources, take_consecutive};
use crate::commit_log::format::FrameError;
use crate::commit_log::{ReadError, StagedSegment};
use crate::files::remove_if_exists;
use crate::state::manifest::State;

/// The initial backoff after a failed repair. It doubles up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of repairs that readers can queue. Later reads rediscover the rest.
const SCHEDULED_MAX: usize = 1024;
/// The bounds of the pause between scrub reads. The pause is computed once per segment from the
/// log's size, so without a maximum a small log that grows fast would be scrubbed far too slowly.
const SCRUB_PAUSE_MIN: Duration = Duration::from_millis(100);
const SCRUB_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The work queue of the repair task.
#[derive(Default)]
pub(crate) struct Repairs {
    /// Repairs, keyed by the index of an unreadable entry.
    pending: Mutex<BTreeMap<u64, Repair>>,
    /// The numbers of requested and completed comparisons of the files with the manifest.
    scans_requested: AtomicU64,
    scans_done: AtomicU64,
    /// Whether scans wait, because the manifest may be older than the files.
    is_replaying: AtomicBool,
    wake: Notify,
}

#[derive(Clone, Default)]
struct Repair {
    /// The time of the last failed attempt, and the backoff after it.
    failed: Option<(Instant, Duration)>,
    /// The error that aborted the last attempt, or empty if it finished.
    error: String,
    /// The entries that the last finished attempt could not fetch.
    missing: Vec<Missing>,
}

/// A range of entries that no source returned.
#[derive(Clone, Debug)]
struct Missing {
    entries: Range<u64>,
    /// Whether every source responded.
    is_confirmed: bool,
}

impl Repair {
    fn may_succeed(&self) -> bool {
        let is_below_max_backoff = self.failed.is_none_or(|(_, backoff)| backoff < BACKOFF_MAX);
        self.missing.is_empty()
            || is_below_max_backoff && self.missing.iter().any(|missing| !missing.is_confirmed)
    }
}

impl Repairs {
    /// Schedules a repair, which also determines whether any source has the entry at `index`.
    pub(crate) fn schedule(&self, index: u64) {
        let mut pending = self.pending.lock();
        let is_scheduled = pending.range(..=index).next_back().is_some_and(|(first, repair)| {
            *first == index
                || repair.missing.last().is_some_and(|missing| index < missing.entries.end)
        });
        if !is_scheduled && pending.len() < SCHEDULED_MAX {
            pending.insert(index, Repair::default());
            self.wake.notify_one();
        }
    }

    /// Returns the first repair that is due.
    fn next(&self) -> Option<(u64, Repair)> {
        let is_due =
            |repair: &Repair| repair.failed.is_none_or(|(at, backoff)| at.elapsed() >= backoff);
        let pending = self.pending.lock();
        let (index, repair) = pending.iter().find(|(_, repair)| is_due(repair))?;
        Some((*index, repair.clone()))
    }
}

impl Segments {
    /// Wakes the repair task to compare all files with the manifest and retry every repair.
    pub(crate) fn request_scan(&self) {
        self.repairs.scans_requested.fetch_add(1, Ordering::AcqRel);
        self.repairs.wake.notify_one();
    }

    /// Returns whether missing entries may still arrive. Membership changes wait for them, so
    /// an unreachable source counts only for about a minute, or a dead node could not be replaced.
    pub(crate) fn is_fetching(&self) -> bool {
        let Repairs { scans_requested, scans_done, pending, .. } = &self.repairs;
        scans_done.load(Ordering::Acquire) < scans_requested.load(Ordering::Acquire)
            || pending.lock().values().any(Repair::may_succeed)
    }

    /// Like [`Self::is_fetching`], but `false` before the replay, which cannot end without a leader.
    pub(crate) fn is_known_to_fetch(&self) -> bool {
        self.is_fetching() && !self.repairs.is_replaying.load(Ordering::Acquire)
    }

    /// Returns whether no local segment is known to be missing or corrupt.
    pub(crate) fn is_complete(&self) -> bool {
        !self.is_fetching() && self.repairs.pending.lock().is_empty()
    }

    /// Returns the entries that every peer and the object store lacked at the last attempt.
    pub(crate) fn unavailable(&self) -> Vec<Range<u64>> {
        let pending = self.repairs.pending.lock();
        let missing = pending.values().flat_map(|repair| &repair.missing);
        let confirmed = missing.filter(|missing| missing.is_confirmed);
        confirmed.map(|missing| missing.entries.clone()).collect()
    }

    /// Returns the index after the last entry that no reachable source had.
    pub(crate) fn missing_end(&self) -> u64 {
        let pending = self.repairs.pending.lock();
        let last_ranges = pending.values().filter_map(|repair| repair.missing.last());
        last_ranges.map(|missing| missing.entries.end).max().unwrap_or(0)
    }

    /// Returns whether the last repair has left any of `entries` unreadable.
    pub(crate) fn is_damaged(&self, entries: Range<u64>) -> bool {
        let pending = self.repairs.pending.lock();
        pending.range(entries).any(|(_, repair)| repair.failed.is_some())
    }

    /// Requests the first scan once the log has been replayed. After a crash, the manifest in the last
    /// checkpoint still lists segments that have since expired, and that no node has any longer.
    pub(crate) fn scan_after_replay(self: Arc<Self>) -> impl Future<Output = ()> + use<> {
        self.repairs.is_replaying.store(true, Ordering::Release);
        self.request_scan();
        let end = self.log.next_index();
        async move {
            while self.applied_next() < end.min(self.log.next_index()) {
                tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
            }
            self.repairs.is_replaying.store(false, Ordering::Release);
            self.repairs.wake.notify_one();
        }
    }

    /// Describes failed repairs for the node status.
    pub(crate) fn failure_summary(&self) -> Option<(ProblemKind, String)> {
        let unavailable = self.unavailable();
        if let Some(first) = unavailable.first() {
            let count: u64 = unavailable.iter().map(|range| range.end - range.start).sum();
            let summary = format!(
                "{count} log entries, the first at index {}, are corrupt or missing on every node \
                 and in the object store",
                first.start
            );
            return Some((ProblemKind::EntriesLost, summary));
        }
        let pending = self.repairs.pending.lock();
        let (index, repair) = pending.iter().find(|(_, repair)| repair.failed.is_some())?;
        let error =
            if repair.error.is_empty() { "no reachable node has it" } else { &repair.error };
        let summary = format!(
            "log entry {index} is corrupt or missing on this node and not repaired yet: {error}"
        );
        Some((ProblemKind::LogCorrupt, summary))
    }

    /// Schedules a repair for each local segment that the files do not cover.
    async fn scan(&self) {
        let log = self.log.clone();
        let gaps = self.with_store(move |store| {
            let applied = store.applied();
            let mut wanted = Vec::new();
            let open = applied.open_segment;
            store.manifest().scan(0, |segment| {
                if segment.state() == State::Local {
                    wanted.push((segment.first_index..segment.next_index, segment.bytes));
                }
                true
            });
            // The leader may have applied entries that it has not written yet.
            wanted
                .push((open.first_index..applied.next_index().min(log.flushed_next()), open.bytes));
            let gap = |(entries, bytes)| {
                log.repair_starts(entries).into_iter().map(move |index| (index, bytes))
            };
            wanted.into_iter().flat_map(gap).collect::<Vec<_>>()
        });
        let gaps: Vec<(u64, u64)> = gaps.await.unwrap_or_default();
        self.peers.progress.begin(gaps.iter().map(|(_, bytes)| bytes).sum());
        let mut pending = self.repairs.pending.lock();
        pending.values_mut().for_each(|repair| repair.failed = None);
        for (index, _) in gaps {
            pending.entry(index).or_default();
        }
    }

    /// Attempts to repair the file that should hold `index`, or only verifies the segment if it is
    /// in the object store. Returns the range covered and the entries in it that no source had.
    async fn repair(&self, index: u64) -> io::Result<(Range<u64>, Vec<Missing>)> {
        let locate = move |store: &_| {
            (Location::lookup(store, index), store.manifest().segment_range(index))
        };
        let located = self.with_store(locate).await;
        let (location, segment) =
            located.ok_or_else(|| io::Error::other("the node is stopping"))?;
        match location {
            Location::Expired { before } => return Ok((0..before, Vec::new())),
            Location::Remote(object) => {
                let entries = object.first_index..object.next_index;
                let (_, missing) = self.copy(entries.clone(), &Vec::new(), None).await?;
                return Ok((entries, missing));
            }
            Location::Lost { .. } | Location::Local => (),
        }
        // The read that scheduled this repair may have raced with a truncation or another repair.
        let log = self.log.clone();
        let error = match task::spawn_blocking(move || log.read_file(index, index + 1, 0)).await? {
            Err(error) if index < self.log.next_index() => error,
            _ => return Ok((index..index + 1, Vec::new())),
        };
        let file = self.log.prepare_replacement(index).await?;
        let entries = file.start.max(segment.start)..file.end.min(segment.end);
        // Only committed entries match on all nodes. Raft fetches the others as it needs them.
        if !entries.contains(&index) || entries.end > self.applied_next() {
            return Err(io::Error::other("the segment has entries that are not applied yet"));
        }
        let missing = self.replace(entries.clone(), segment.end).await;
        // Free the disk space of leftover staging files, which new entries may need.
        let staging = self.staging.clone();
        task::spawn_blocking(move || remove_if_exists(&staging)).await??;
        let is_corrupt = match error {
            ReadError::Corrupt { error, .. } => !matches!(error, FrameError::Missing(_)),
            _ => false,
        };
        if is_corrupt && missing.as_ref().is_ok_and(Vec::is_empty) {
            metrics::counter!("raftmq_log_corrupt_segments_total").increment(1);
            metrics::counter!("raftmq_log_repaired_segments_total").increment(1);
        }
        Ok((entries, missing?))
    }

    /// Rebuilds the file for `entries`, and installs it if it is complete or gained entries.
    async fn replace(&self, entries: Range<u64>, segment_end: u64) -> io::Result<Vec<Missing>> {
        let log = self.log.clone();
        let staging = self.staging.clone();
        let first_index = entries.start;
        let (salvaged, staged) = task::spawn_blocking(move || {
            fs::create_dir_all(&staging)?;
            io::Result::Ok((log.salvage(first_index), Arc::new(log.stage(&staging, first_index)?)))
        })
        .await??;
        let (count, missing) =
            self.copy(entries.clone(), &salvaged, Some((&staged, segment_end))).await?;
        if missing.is_empty() || count > salvaged.len() {
            let staged = Arc::into_inner(staged).expect("all staged writes have finished");
            let first_missing = missing.first().map(|missing| missing.entries.start);
            let finish = move || {
                staged.fill_placeholders(entries.end, segment_end)?;
                first_missing.map(|index| staged.mark_incomplete(index)).transpose()?;
                staged.finish()
            };
            self.log.insert(task::spawn_blocking(finish).await??).await?;
        }
        Ok(missing)
    }

    /// Fetches `entries` and appends them to `target`, a staged file and the end index of its
    /// segment. Returns the number of available entries and the missing ranges. `salvaged` holds
    /// intact local frames that normal reads cannot reach because a corrupt header precedes them.
    async fn copy(
        &self,
        entries: Range<u64>,
        salvaged: &Frames,
        target: Option<(&Arc<StagedSegment>, u64)>,
    ) -> io::Result<(usize, Vec<Missing>)> {
        let mut next = entries.start;
        let mut count = 0;
        let mut missing = Vec::<Missing>::new();
        while next < entries.end {
            let frames = match self.fetch(next..entries.end, CHUNK_BYTES, Sources::All).await {
                Ok(frames) if frames.is_empty() => {
                    return Err(io::Error::other("the log was truncated"));
                }
                Ok(frames) => frames,
                Err(FetchError::Missing { until, is_confirmed, .. }) => {
                    let later = salvaged.partition_point(|(frame, _)| frame.index < next);
                    let until =
                        salvaged.get(later).map_or(until, |(frame, _)| frame.index.min(until));
                    match missing.last_mut() {
                        _ if until == next => (),
                        Some(last)
                            if (last.entries.end, last.is_confirmed) == (next, is_confirmed) =>
                        {
                            last.entries.end = until;
                        }
                        _ => missing.push(Missing { entries: next..until, is_confirmed }),
                    }
                    next = until;
                    take_consecutive(salvaged, next..entries.end, CHUNK_BYTES)
                }
                // If retention deleted the entries, a later attempt sees that in the manifest.
                Err(error) => return Err(io::Error::other(error)),
            };
            next += frames.len() as u64;
            count += frames.iter().filter(|(frame, _)| !frame.is_placeholder()).count();
            if let Some((staged, segment_end)) = target
                && !frames.is_empty()
            {
                self.peers.reserve(frames.iter().map(|(_, raw)| raw.len()).sum())?;
                let staged = staged.clone();
                let append = move || {
                    staged.fill_placeholders(frames[0].0.index, segment_end)?;
                    staged.append(&frames)
                };
                task::spawn_blocking(append).await??;
            }
        }
        Ok((count, missing))
    }
}

/// Runs the repairs of a node, one at a time, oldest entry first.
pub(crate) async fn repair_forever(segments: Arc<Segments>) {
    let repairs = &segments.repairs;
    loop {
        let requested = repairs.scans_requested.load(Ordering::Acquire);
        if repairs.scans_done.load(Ordering::Acquire) < requested
            && !repairs.is_replaying.load(Ordering::Acquire)
        {
            segments.scan().await;
            repairs.scans_done.store(requested, Ordering::Release);
        }
        let Some((index, last)) = repairs.next() else {
            segments.peers.progress.begin(0);
            let is_idle = repairs.pending.lock().is_empty();
            let wait = if is_idle { Duration::MAX } else { BACKOFF_MIN };
            let _ = tokio::time::timeout(wait, repairs.wake.notified()).await;
            continue;
        };
        let outcome = Box::pin(segments.repair(index)).await;
        let backoff = last.failed.map_or(BACKOFF_MIN, |(_, backoff)| BACKOFF_MAX.min(backoff * 2));
        let failed = Some((Instant::now(), backoff));
        let mut pending = repairs.pending.lock();
        match outcome {
            Ok((entries, missing)) => {
                pending.retain(|scheduled, _| !entries.contains(scheduled));
                let Some(first) = missing.first().map(|missing| missing.entries.start) else {
                    let first_index = entries.start;
                    let next_index = entries.end;
                    tracing::info!(first_index, next_index, "log repair finished");
                    continue;
                };
                let count: u64 =
                    missing.iter().map(|gap| gap.entries.end - gap.entries.start).sum();
                tracing::error!(
                    first_index = first,
                    count,
                    "log entries are missing from every reachable source"
                );
                if last.missing.is_empty() {
                    metrics::counter!("raftmq_log_corrupt_segments_total").increment(1);
                }
                pending.insert(first, Repair { failed, error: String::new(), missing });
            }
            Err(error) => {
                tracing::warn!(index, %error, "failed to repair the log; retrying");
                pending.insert(index, Repair { failed, error: error.to_string(), ..last });
            }
        }
    }
}

/// Reads all closed segments once per `interval`, and schedules a repair for each corrupt one.
pub(crate) async fn scrub_forever(segments: Arc<Segments>, interval: Duration) {
    // Start at a random index, so that a node that restarts often still covers the whole log.
    let mut next = rand::random_range(0..=segments.log.next_index());
    loop {
        let pause = scrub_pause(interval, segments.log.disk_bytes());
        let file = segments.log.closed_segments().into_iter().find(|range| range.start >= next);
        let Some(file) = file else {
            next = 0;
            tokio::time::sleep(pause).await;
            continue;
        };
        next = file.start;
        while next < file.end {
            let log = segments.log.clone();
            let end = file.end;
            let read = task::spawn_blocking(move || log.read_file(next, end, CHUNK_BYTES)).await;
            next = match read {
                Ok(Ok(frames)) => next + frames.len() as u64,
                _ => match segments.with_store(move |store| Location::lookup(store, next)).await {
                    Some(Location::Lost { until, .. }) => until,
                    Some(Location::Local) => {
                        segments.repairs.schedule(next);
                        end
                    }
                    _ => end,
                },
            };
            tokio::time::sleep(pause).await;
        }
        metrics::gauge!("raftmq_log_scrubbed_index").set(next as f64);
    }
}

/// Returns the pause after each chunk, so that reading `bytes` takes about `interval`.
fn scrub_pause(interval: Duration, bytes: u64) -> Duration {
    let steps = (bytes / CHUNK_BYTES as u64).max(1);
    interval.div_f64(steps as f64).clamp(SCRUB_PAUSE_MIN, SCRUB_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_pause_is_capped_for_a_small_log() {
        const MIB: u32 = 1 << 20;
        let week = Duration::from_secs(7 * 86_400);
        let time = |mib: u32| scrub_pause(week, u64::from(mib) * u64::from(MIB)) * mib;
        assert!(time(64) < week / 100, "{:?}", time(64));
        assert!(time(MIB) > week / 2 && time(MIB) < week * 2, "{:?}", time(MIB));
    }
}
