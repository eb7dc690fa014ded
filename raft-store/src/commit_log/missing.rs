//! Entries that the log lacks although this node may have acknowledged them, and a log that continues without them until
//! they are fetched.

use std::io;
use std::ops::Range;

use super::CommitLog;
use super::LogPosition;
use super::format;
use super::format::FrameKind;
use super::writer::Change;

impl CommitLog {
    /// Entries that this log lacks although it should have them: files are gone, or the log had to begin
    /// again after them.
    pub(crate) fn missing(&self) -> Option<Range<u64>> {
        self.all_missing().next()
    }

    /// Whether Raft needs entries that are missing, and not only readers of old messages.
    pub(crate) fn lacks_raft_entries(&self) -> bool {
        let raft_first = self.raft_first();
        self.all_missing().any(|range| range.end > raft_first)
    }

    fn all_missing(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let view = self.shared.view.read();
        let oldest = view.meta.segments.map(|(oldest, _)| oldest);
        let at_front = oldest.zip(view.first_segment()).filter(|(oldest, first)| oldest < first);
        [at_front, view.meta.missing].into_iter().flatten().map(|(first, next)| first..next)
    }

    /// What `missing` told is there now, or exists nowhere any more.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn note_complete(&self, missing: Range<u64>) -> io::Result<()> {
        {
            let mut view = self.shared.view.write();
            if view.meta.segments.is_some_and(|(oldest, _)| missing.contains(&oldest)) {
                view.forget_oldest();
            }
            let is_left =
                |(first, next): &(u64, u64)| *first < missing.start || missing.end < *next;
            view.meta.missing = view.meta.missing.filter(is_left);
        }
        self.perform(Change::StoreMeta).await
    }

    /// From this index on, the log has every entry.
    pub(crate) fn complete_from(&self) -> u64 {
        self.all_missing().map(|missing| missing.end).fold(self.message_first(), u64::max)
    }

    /// Lets Raft's part of the log begin after `position`, where the tables are, even if it began later before.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn begin_after(&self, position: Option<LogPosition>) -> io::Result<()> {
        self.change_meta(|meta| meta.purged = position).await
    }

    /// For a log that has lost entries which this node had acknowledged: takes a new identity, under which the
    /// node has to join its group again.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn give_up_identity(&self) -> io::Result<()> {
        self.change_meta(|meta| {
            meta.identity.volume_id = rand::random();
            meta.identity.is_member = false;
        })
        .await
    }

    /// Notes that the entries from the end of this log to `applied` are missing. [`Self::go_on_after`] follows.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn expect(&self, applied: LogPosition) -> io::Result<()> {
        let next = self.shared.files_end()?;
        self.change_meta(|meta| {
            let first = meta.missing.map_or(next, |(first, _)| first.min(next));
            meta.missing = Some((first, applied.index + 1));
        })
        .await
    }

    /// Whether [`Self::expect`] has noted this.
    pub(crate) fn expects(&self, applied: LogPosition) -> bool {
        let missing = self.shared.view.read().meta.missing;
        missing.is_some_and(|(_, next)| next == applied.index + 1)
    }

    /// Puts empty entries in the place of those that are lost up to `applied`, for a group that continues without them.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn fill_up_to(&self, applied: LogPosition) -> io::Result<()> {
        let term = applied.term;
        for index in self.next_index()..=applied.index {
            let frame = format::encode_frame(term, index, FrameKind::Blank, &[]);
            self.append(vec![(LogPosition { term, index }, frame)], |_| ()).await?;
        }
        self.flush().await
    }

    /// Lets the log continue after `applied`, where the tables are. [`Self::missing`] tells what is to be fetched.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn go_on_after(&self, applied: LogPosition) -> io::Result<()> {
        let next = self.shared.files_end()?;
        self.restart_after(applied, 0..next, None).await
    }
}
