//! Creates a backup: copies the snapshot files and log entries that no earlier backup contains,
//! preferably from a follower. The node serves entries in tiered storage like local ones.

use std::cmp::Ordering;
use std::time::{Duration, Instant};

use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{
    BackupPosition, BackupSource, BeginBackupRequest, GetBackupPositionRequest, ReadLogRequest,
    ReadSnapshotFileRequest,
};
use raftmq_proto::rpc;
use raftmq_raft_store::commit_log::format;
use raftmq_raft_store::commit_log::format::{Frame, FrameKind};
use raftmq_state::Rules;
use tonic::{Status, Streaming};

use super::manifest;
use super::manifest::{LogPart, Manifest, SnapshotFile, aborted};
use super::meter::TransferMeter;
use super::store::BackupStore;
use crate::{Exit, Failure, parse};

/// The target size of one log part, which is buffered in memory.
const PART_BYTES: usize = 64 << 20;
/// The request timeout. It exceeds the one minute that a node allows for building a snapshot.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);
/// The time for which a backup waits until a follower has applied what its leader has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the position of the broker group that `admin` selects from its leader.
pub(super) async fn position(admin: &Admin) -> Result<BackupPosition, Failure> {
    let request = GetBackupPositionRequest { feature_level_max: Rules::CURRENT.level };
    Ok(admin.call(request, rpc::GET_BACKUP_POSITION).await?)
}

/// The copy of one broker group, whose manifest is not written yet.
pub(super) struct Part {
    pub(super) manifest: Manifest,
    node: Admin,
    /// The node retains the snapshot and the log after it while this stream is open.
    _guard: Streaming<BackupSource>,
}

impl Part {
    /// Adds the writes that were acknowledged since the last copy, which needs only their log entries.
    ///
    /// # Errors
    /// Fails without a change if the node cannot continue the copied log.
    pub(super) async fn extend(
        &mut self,
        store: &BackupStore,
        meter: TransferMeter,
    ) -> Result<(), Failure> {
        let earlier = &self.manifest;
        let node = self.node.clone();
        let mut transfer =
            Transfer { node, store, meter, earlier_end: Some(earlier.last()), has_diverged: false };
        let (log, end) = transfer.log(earlier.log.clone(), earlier.last().last_index).await?;
        let is_same_group = format!("{:016x}", end.broker_group_id) == earlier.broker_group_id;
        if transfer.has_diverged || !is_same_group || !log.starts_with(&earlier.log) {
            return Err(interrupted("the node's log does not continue the copied entries"));
        }
        self.manifest.set_log(log, &end)
    }
}

/// Copies one broker group, with all writes that were acknowledged before the call. The caller must hold
/// the location's lock.
pub(super) async fn copy(
    admin: &Admin,
    broker_group: &str,
    store: &BackupStore,
    skip_tiered: bool,
    mut meter: TransferMeter,
    previous_pass: Option<&Manifest>,
) -> Result<Part, Failure> {
    let begun_ms = parse::now_ms();
    let (node, mut guard) = begin(admin, broker_group).await?;
    let source = guard.message().await.map_err(stream_error)?;
    let source = source.ok_or_else(|| interrupted("the node offered no snapshot"))?;
    let snapshot_bytes: u64 = source.files.iter().map(|file| file.size_bytes).sum();
    let needed = (!skip_tiered).then_some(source.needed_first_index);
    let first_index = source.message_first_index.min(needed.unwrap_or(u64::MAX));
    let tiered_bytes = if skip_tiered { 0 } else { source.tiered_bytes };
    meter.set_total(snapshot_bytes + source.log_bytes + tiered_bytes);
    let mut transfer = Transfer { node, store, meter, earlier_end: None, has_diverged: false };
    let broker_group_id = format!("{:016x}", source.broker_group_id);
    let previous_pass = previous_pass.filter(|part| part.broker_group_id == broker_group_id);
    let earlier = match previous_pass {
        Some(part) => Some(part.clone()),
        None => manifest::newest_for_group(store, &broker_group_id).await?,
    };
    let same_node = earlier.as_ref().filter(|earlier| earlier.node_id == source.node_id);
    let snapshot =
        transfer.snapshot(&source, same_node.map_or(&[], |earlier| &earlier.snapshot)).await?;
    transfer.earlier_end = earlier.as_ref().map(Manifest::last);
    let mut timeline = earlier.as_ref().map_or(0, |earlier| earlier.timeline);
    let mut log = earlier.map_or_else(Vec::new, |earlier| earlier.log);
    // Drop the parts whose entries retention has deleted.
    log.retain(|part| part.last_index >= first_index);
    if log.first().zip(needed).is_some_and(|(part, needed)| part.first_index > needed) {
        tracing::warn!("the previous backup lacks old messages; copying the whole log again");
        log.clear();
    }
    let mut intact_count = 0;
    // A repeated pass must be short, so it does not check the files again.
    while intact_count < log.len()
        && (previous_pass.is_some() || store.has(&log[intact_count].content).await?)
    {
        transfer.meter.advance(log[intact_count].content.bytes);
        intact_count += 1;
    }
    if intact_count < log.len() {
        tracing::warn!(
            "a file of the previous backup is missing or corrupt; copying the log again from there"
        );
        log.truncate(intact_count);
    }
    let (log, end) = transfer.log(log, first_index).await?;
    if transfer.has_diverged {
        tracing::warn!("the log does not continue the previous backup, which pruning will keep");
        timeline += 1;
    }
    let mut manifest = Manifest {
        cluster: source.cluster,
        broker_group: source.broker_group,
        broker_group_id,
        node_id: source.node_id,
        begun_ms,
        with_tiered: needed.is_some(),
        timeline,
        snapshot_id: source.snapshot_id,
        snapshot,
        ..Manifest::new()
    };
    manifest.set_log(log, &end)?;
    Ok(Part { manifest, node: transfer.node, _guard: guard })
}

/// Requests a snapshot from the first reachable follower, falling back to the leader.
async fn begin(
    admin: &Admin,
    broker_group: &str,
) -> Result<(Admin, Streaming<BackupSource>), Failure> {
    let nodes = admin.per_node_of(broker_group).await?;
    if nodes.is_empty() {
        return Err(Failure::new(Exit::Unavailable, "no running node of it was found")
            .hint("list the broker groups with `raftmq cluster status`"));
    }
    let mut causes = Vec::new();
    for at_leader in [false, true] {
        causes.clear();
        for node in &nodes {
            let node = node.clone().with_timeout(REQUEST_TIMEOUT);
            match node
                .open_stream(BeginBackupRequest { at_leader }, AdminClient::begin_backup)
                .await
            {
                Ok(source) => return Ok((node, source)),
                Err(AdminError::Unreachable(cause) | AdminError::Unavailable(cause)) => {
                    causes.extend(cause);
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    Err(AdminError::of_nodes(causes).into())
}

struct Transfer<'a> {
    node: Admin,
    store: &'a BackupStore,
    meter: TransferMeter,
    /// The last log part of the previous backup, even if this backup does not reuse it.
    earlier_end: Option<LogPart>,
    /// Whether this backup starts a new [`Manifest::timeline`].
    has_diverged: bool,
}

impl Transfer<'_> {
    /// Copies the snapshot, except for the files that are intact in `earlier`, a backup of the same node.
    async fn snapshot(
        &mut self,
        source: &BackupSource,
        earlier: &[SnapshotFile],
    ) -> Result<Vec<SnapshotFile>, Failure> {
        let mut files = Vec::new();
        for file in &source.files {
            let modified_ns = source.modified_ns.get(&file.name).copied();
            let unchanged = earlier.iter().find(|stored| {
                (&stored.name, stored.content.bytes, stored.modified_ns)
                    == (&file.name, file.size_bytes, modified_ns)
            });
            if let Some(stored) = unchanged.filter(|_| modified_ns.is_some())
                && self.store.has(&stored.content).await?
            {
                self.meter.advance(stored.content.bytes);
                files.push(stored.clone());
                continue;
            }
            let request = ReadSnapshotFileRequest {
                snapshot_id: source.snapshot_id.clone(),
                name: file.name.clone(),
            };
            let read = self.node.open_stream(request, AdminClient::read_backup_file);
            let mut chunks = read.await?;
            let mut bytes = Vec::new();
            while let Some(chunk) = chunks.message().await.map_err(stream_error)? {
                if chunk.crc32c != crc32c::crc32c(&chunk.data) {
                    return Err(interrupted("checksum mismatch in a snapshot chunk"));
                }
                self.meter.advance_throttled(chunk.data.len()).await;
                bytes.extend_from_slice(&chunk.data);
            }
            if bytes.len() as u64 != file.size_bytes {
                return Err(interrupted(&format!("{} is truncated", file.name)));
            }
            let content = self.meter.watch(self.store, self.store.put(&bytes)).await?;
            files.push(SnapshotFile { name: file.name.clone(), modified_ns, content });
        }
        Ok(files)
    }

    /// Copies the committed entries that follow `parts`, or that start at `first_index` if `parts`
    /// is empty. The copy ends at the leader's current position, which is also returned.
    async fn log(
        &mut self,
        mut parts: Vec<LogPart>,
        mut first_index: u64,
    ) -> Result<(Vec<LogPart>, BackupPosition), Failure> {
        let mut target = position(&self.node).await?;
        let mut waiting_since = None;
        loop {
            let last_index = target.applied_index;
            if let Some(restart_index) = self.copy_log(&mut parts, first_index, last_index).await? {
                parts.clear();
                first_index = restart_index;
                target = position(&self.node).await?;
                waiting_since = None;
            } else if parts.last().is_some_and(|part| part.last_index >= last_index) {
                break;
            } else if waiting_since.get_or_insert_with(Instant::now).elapsed() < CATCH_UP_TIMEOUT {
                tokio::time::sleep(CATCH_UP_INTERVAL).await;
            } else {
                return Err(interrupted(&format!("the node has not applied entry {last_index}")));
            }
        }
        let last = parts.last().ok_or_else(|| interrupted("the node has no log entries"))?;
        if self.earlier_end.as_ref().is_some_and(|end| last.last_index < end.last_index) {
            self.has_diverged = true;
        }
        Ok((parts, target))
    }

    /// Makes one attempt to copy the log. Returns `Some(index)` if the copy must restart from that
    /// index.
    async fn copy_log(
        &mut self,
        parts: &mut Vec<LogPart>,
        first_index: u64,
        last_index: u64,
    ) -> Result<Option<u64>, Failure> {
        let previous = parts.last().cloned();
        let mut next = previous.as_ref().map_or(first_index, |part| part.last_index);
        let request =
            ReadLogRequest { first_index: next, next_index: last_index + 1, ..Default::default() };
        let read = self.node.open_stream(request, AdminClient::read_backup_log);
        let mut chunks = read.await?;
        let mut is_behind = previous.is_some();
        let mut builder =
            LogPartBuilder { frames: Vec::new(), part: previous.clone().unwrap_or_default() };
        while let Some(chunk) = chunks.message().await.map_err(stream_error)? {
            is_behind = false;
            self.meter.advance_throttled(chunk.frames.len()).await;
            if chunk.first_index > next {
                // Retention has deleted entries during the backup, and the snapshot may still refer
                // to them. The command that trimmed them is committed by now, so the next attempt
                // copies it too.
                return Ok(Some(chunk.first_index));
            }
            for (frame, raw) in format::decode_frames(chunk.frames).map_err(Failure::failed)? {
                next = frame.index + 1;
                if self.earlier_end.as_ref().is_some_and(|end| contradicts(&frame, end)) {
                    self.has_diverged = true;
                }
                match previous.as_ref().filter(|part| part.last_index == frame.index) {
                    Some(part) if !contradicts(&frame, part) => (),
                    // The reused parts contain entries that the broker group has lost.
                    Some(_) => {
                        self.has_diverged = true;
                        return Ok(Some(first_index));
                    }
                    None => builder.add(&frame, &raw),
                }
                if builder.frames.len() >= PART_BYTES {
                    parts.push(self.meter.watch(self.store, builder.store(self.store)).await?);
                }
            }
        }
        if is_behind {
            let text = "the node lacks entries that the previous backup contains";
            return Err(Failure::new(Exit::Unavailable, text)
                .hint("retry once the node has caught up: `raftmq cluster status`"));
        }
        if !builder.frames.is_empty() {
            parts.push(self.meter.watch(self.store, builder.store(self.store)).await?);
        }
        Ok(None)
    }
}

/// Returns whether `frame` cannot belong to the same log as the last entry of `part`.
fn contradicts(frame: &Frame, part: &LogPart) -> bool {
    match frame.index.cmp(&part.last_index) {
        Ordering::Less => false,
        // A node on older disks can reach the same term again, with other entries.
        Ordering::Equal => {
            let checksum = crc32c::crc32c(&frame.body);
            frame.term != part.last_term || checksum != part.last_body_crc32c
        }
        // Terms never decrease within a log, but a placeholder has no term.
        Ordering::Greater => frame.kind != FrameKind::Placeholder && frame.term < part.last_term,
    }
}

/// Buffers the entries of the next log part.
struct LogPartBuilder {
    frames: Vec<u8>,
    part: LogPart,
}

impl LogPartBuilder {
    fn add(&mut self, frame: &Frame, raw: &[u8]) {
        if self.frames.is_empty() {
            self.part.first_index = frame.index;
        }
        self.frames.extend_from_slice(raw);
        self.part.last_index = frame.index;
        self.part.last_term = frame.term;
        self.part.last_body_crc32c = crc32c::crc32c(&frame.body);
        self.part.last_written_ms =
            manifest::written_ms(frame).unwrap_or(self.part.last_written_ms);
    }

    async fn store(&mut self, store: &BackupStore) -> Result<LogPart, Failure> {
        self.part.content = store.put(&self.frames).await?;
        self.frames.clear();
        Ok(self.part.clone())
    }
}

fn interrupted(cause: &str) -> Failure {
    aborted(format!("the backup was interrupted: {cause}"))
}

fn stream_error(status: Status) -> Failure {
    interrupted(status.message())
}
