//! Uploads log segments to the object store and deletes expired objects. The broker schedules both.
//! Each Raft group has its own folder; a recovered group also reads the objects of its predecessor.

use std::io;
use std::pin::pin;

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt as _, TryStreamExt as _};
use raftmq_proto::raftmq::StoredObject;

use super::Member;
use crate::segments::tiered::{DELETIONS_MAX, NOT_CONFIGURED, OBJECT_BYTES, Operation};
use crate::segments::{self, Sources};
use crate::state::manifest::{SegmentRecord, State};

impl Member {
    /// Returns the most recent object store failure, or an error message if remote segments exist
    /// but `tiered_storage_url` is not set.
    pub fn tier_failure(&self) -> Option<String> {
        if self.config.tiered_storage_url.is_none() && self.store().manifest().has_remote() {
            Some(NOT_CONFIGURED.to_owned())
        } else {
            self.segments.objects.failure(|_| true)
        }
    }

    /// Returns the most recent failure of an upload.
    pub fn tier_write_failure(&self) -> Option<String> {
        let is_upload =
            |operation| matches!(operation, Operation::Find | Operation::Write | Operation::Check);
        self.segments.objects.failure(is_upload)
    }

    /// Returns the most recent failure of a read from the object store.
    pub fn tier_read_failure(&self) -> Option<String> {
        self.segments.objects.failure(|operation| operation == Operation::Read)
    }

    /// Uploads `segment` to this group's folder in the object store, and verifies it by reading it
    /// back. Returns the objects for [`raftmq_proto::raftmq::UpdateManifest`]. Object boundaries
    /// are deterministic, so a retry by any leader overwrites an interrupted upload.
    ///
    /// # Errors
    /// Fails if an entry is unavailable or an object store request fails.
    pub async fn upload(&self, segment: &SegmentRecord) -> io::Result<Vec<StoredObject>> {
        let mut end = segment.first_index;
        // The previous segments are still local if they are corrupt.
        let previous = self.query_state(move |store| {
            while let Some(skipped) =
                end.checked_sub(1).and_then(|index| store.manifest().segment(index))
                && skipped.state() == State::Local
            {
                end = skipped.first_index;
            }
            end.saturating_sub(1)
        });
        self.check_mounted(previous.await).await?;
        self.write_objects(segment).await
    }

    /// Finds the objects that hold the entries from `index` on. A node that cannot replay its log needs that,
    /// because its manifest can be older than the deletion of a local file.
    ///
    /// # Errors
    /// Fails if the object store cannot be listed.
    pub async fn discover_objects(&self, index: u64) -> io::Result<()> {
        self.segments.objects.discover(self.broker_group_id(), index).await.map(drop)
    }

    /// Returns whether `segment` has an entry that the last repair could not get from any source.
    pub fn is_damaged(&self, segment: &SegmentRecord) -> bool {
        self.segments.is_damaged(segment.first_index..segment.next_index)
    }

    /// Uploads `segment` like [`Self::upload`], once the store is known to be mounted.
    async fn write_objects(&self, segment: &SegmentRecord) -> io::Result<Vec<StoredObject>> {
        let objects = &self.segments.objects;
        let end = segment.next_index;
        let mut next_index = segment.first_index;
        let mut built = Vec::new();
        let mut uploads = FuturesUnordered::new();
        while next_index < end || !uploads.is_empty() {
            if next_index == end || uploads.len() >= objects.upload_window() {
                uploads.try_next().await?;
                continue;
            }
            let mut build = pin!(self.build_object(next_index, end));
            let (object, content) = loop {
                tokio::select! {
                    biased;
                    Some(uploaded) = uploads.next() => uploaded?,
                    object = &mut build => break object?,
                }
            };
            next_index = object.next_index;
            built.push(object);
            uploads.push(objects.upload(object, content));
        }
        Ok(built)
    }

    /// Builds the object that starts at `first_index`, in a segment that ends before `end`.
    async fn build_object(&self, first_index: u64, end: u64) -> io::Result<(StoredObject, Bytes)> {
        let mut content = Vec::new();
        let mut next_index = first_index;
        while next_index < end && content.len() < OBJECT_BYTES {
            let budget = OBJECT_BYTES - content.len();
            let obtained = self.segments.fetch(next_index..end, budget, Sources::All).await;
            let mut frames = obtained.map_err(io::Error::other)?;
            assert!(!frames.is_empty(), "the log ends within the sealed segment at {next_index}");
            // Drop what a peer sent beyond the budget, to keep object boundaries deterministic.
            let mut bytes = 0;
            frames.retain(|(_, raw)| (bytes < budget, bytes += raw.len()).0);
            next_index += frames.len() as u64;
            content.extend(segments::concat(&frames));
        }
        let group_id = self.broker_group_id();
        let bytes = content.len() as u64;
        Ok((StoredObject { group_id, first_index, next_index, bytes }, content.into()))
    }

    /// Checks that the object store has the last object of the segment that holds `index`, if this
    /// group uploaded it and no loss was accepted in it. Returns whether there was such an object.
    /// This detects a directory-backed store that is not mounted, where writes and deletions would
    /// silently go to the local disk.
    async fn check_mounted(&self, index: u64) -> io::Result<bool> {
        let last = self.query_state(move |store| {
            let manifest = store.manifest();
            let segment =
                manifest.segment(index).filter(|segment| segment.state() == State::Remote)?;
            let last = *segment.objects.last()?;
            (!manifest.has_loss_in(last.first_index..last.next_index)).then_some(last)
        });
        let last = last.await.filter(|last| last.group_id == self.broker_group_id());
        let Some(last) = last else { return Ok(false) };
        let found = self.segments.objects.check_exists(last).await;
        // On failure, schedule a repair, which finds out whether any node still has the entries. If
        // none does, an operator can accept their loss, which drops their messages.
        found.inspect_err(|_| self.segments.repairs.schedule(last.first_index))?;
        Ok(true)
    }

    /// Checks that the object store has `segment` before its local file is deleted. If it is
    /// missing but the previous segment is there (so the store is mounted), uploads it again.
    pub(super) async fn check_uploaded(&self, segment: &SegmentRecord) -> io::Result<()> {
        let last = *segment.objects.last().expect("a remote segment has objects");
        let objects = &self.segments.objects;
        let Err(error) = objects.check_exists(last).await else { return Ok(()) };
        if !self.check_mounted(segment.first_index.saturating_sub(1)).await? {
            return Err(error);
        }
        self.write_objects(segment).await?;
        objects.check_exists(last).await
    }

    /// Deletes the objects of the `expired` segments, except for objects written by another group,
    /// which may still be running.
    pub async fn delete_objects(&self, expired: &[SegmentRecord]) -> io::Result<()> {
        self.check_mounted(self.query_state(|store| store.manifest().first_index()).await).await?;
        let mut own: Vec<_> = expired.iter().flat_map(|segment| segment.objects.clone()).collect();
        own.retain(|object| object.group_id == self.broker_group_id());
        let delete = |object| self.segments.objects.delete(object);
        stream::iter(own).map(Ok).try_for_each_concurrent(DELETIONS_MAX, delete).await
    }
}
