//! `raftmq backup restore` and `verify`: fill an empty data directory from a backup.
//!
//! For a time between two backups, the state of the earlier one and the entries of the later one are put together.
//!
//! Entries that tiered storage had moved become ordinary segments. The tables still name the objects of the old group, so
//! a restore adds an entry that forgets them: the new group then moves these segments to objects of its own.

use std::path::Path;

use raftmq_broker::command;
use raftmq_broker::command::Command;
use raftmq_proto::raftmq::NoteRemote;
use raftmq_proto::raftmq::RemoteSegment;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::commit_log::format;
use raftmq_raft_store::commit_log::format::Frame;
use raftmq_raft_store::offline::Restoration;

use super::Meter;
use super::manifest;
use super::manifest::LogPart;
use super::manifest::Manifest;
use super::store::Store;
use crate::exit::Exit;
use crate::exit::Failure;
use crate::output;

/// What makes a group as it was at a time.
#[derive(Debug)]
pub struct Plan {
    /// The newest backup of which nothing is later. `None`: the log has everything from the first entry on.
    base: Option<Manifest>,
    log: Vec<LogPart>,
    /// Nothing that was written later belongs to it.
    until_ms: u64,
}

/// What was restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    pub last_index: u64,
    /// When the last command was written.
    pub last_written_ms: u64,
}

impl Plan {
    /// For the group of which these are the backups, the oldest first.
    pub fn new(backups: &[Manifest], until_ms: u64) -> Result<Self, Failure> {
        let is_early = |backup: &Manifest| backup.last().last_written_ms <= until_ms;
        let (early, late) = backups.split_at(backups.partition_point(is_early));
        let Some(next) = late.first() else {
            let base = early.last().cloned();
            let log = base.as_ref().map_or_else(Vec::new, |base| base.log.clone());
            return Ok(Self { base, log, until_ms });
        };
        // Not always after the last one: parts that were damaged are copied again, and two backups may have run at once.
        let joined = early.iter().rev().find_map(|base| {
            let place = next.log.iter().position(|part| *part == base.last())?;
            Some((Some(base.clone()), [&base.log[..], &next.log[place + 1..]].concat()))
        });
        let (base, log) = match (joined, early.last()) {
            (Some(joined), _) => joined,
            (None, Some(last)) if last.last().last_written_ms == until_ms => {
                (Some(last.clone()), last.log.clone())
            }
            _ if next.log.first().is_some_and(|part| part.first_index == 0) => {
                (None, next.log.clone())
            }
            (None, None) => {
                let earliest = output::time_ms(next.last().last_written_ms);
                let text =
                    format!("the oldest backup shows the broker group as it was at {earliest}");
                return Err(
                    Failure::new(Exit::NotFound, text).hint("give that time, or a later one")
                );
            }
            (None, Some(last)) => {
                let end = output::time_ms(last.last().last_written_ms);
                let text = format!("no backup has what was written after {end}");
                return Err(Failure::new(Exit::NotFound, text).hint("give that time"));
            }
        };
        Ok(Self { base, log, until_ms })
    }

    /// Bytes that are read.
    pub fn bytes(&self) -> u64 {
        let log: u64 = self.log.iter().map(|part| part.content.bytes).sum();
        let snapshot = self.base.iter().flat_map(|base| &base.snapshot);
        log + snapshot.map(|file| file.content.bytes).sum::<u64>()
    }

    /// Restores into `directory`, which must be empty or missing.
    pub async fn restore(
        &self,
        store: &Store,
        directory: &Path,
        meter: Meter,
    ) -> Result<Restored, Failure> {
        let unfinished = |failure: Failure| {
            failure.or_hint(format!("delete {}, and start over", directory.display()))
        };
        self.check_time(store).await?;
        let filled = self.fill(store, directory, meter).await;
        let (restoration, restored, notes) = filled.map_err(unfinished)?;
        // The restored log contains the tiered entries, so the group must forget their objects.
        if self.has_tiered() && !objects(&restoration, notes).map_err(unfinished)?.is_empty() {
            let forget = Command::NoteRemote(NoteRemote { segment: None, forget_before: u64::MAX });
            let body = command::encode_entry(restored.last_written_ms, &[command::encode(&forget)]);
            restoration.add_commands(&body).await.map_err(|error| unfinished(error.into()))?;
        }
        let names = self.base.iter().map(Manifest::name).collect::<Vec<_>>();
        let origin = format!(
            "restored from a backup ({}), up to entry {}, written at {}\n",
            names.join(" "),
            restored.last_index,
            output::time_ms(restored.last_written_ms)
        );
        let finished = restoration.finish(&origin).await;
        finished.map_err(|error| unfinished(error.into()))?;
        Ok(restored)
    }

    /// Restores into the empty `directory`, and reads everything there. Also returns the number of objects of tiered storage
    /// that the backup needs and does not contain, and looks for them in `tier`.
    pub async fn verify(
        &self,
        store: &Store,
        tier: Option<&Store>,
        directory: &Path,
        meter: Meter,
    ) -> Result<(Restored, usize), Failure> {
        if let Some(hole) = self.base.as_ref().and_then(Manifest::hole) {
            return Err(Failure::failed(format!("the backup is damaged: {hole}"))
                .hint("make a new one with `raftmq backup create`"));
        }
        let (restoration, restored, notes) = self.fill(store, directory, meter).await?;
        restoration.check().await.map_err(unreadable)?;
        if self.has_tiered() {
            return Ok((restored, 0));
        }
        let segments = objects(&restoration, notes)?;
        if let Some(tier) = tier {
            tier.check_tiered(&segments).await?;
        }
        Ok((restored, segments.len()))
    }

    /// Whether the log also has the entries that tiered storage had moved.
    fn has_tiered(&self) -> bool {
        self.base.as_ref().is_none_or(|base| base.with_tiered)
    }

    /// Refuses a time before the first entry, when the group had nothing yet.
    async fn check_time(&self, store: &Store) -> Result<(), Failure> {
        if self.base.is_some() {
            return Ok(());
        }
        for part in &self.log {
            let bytes = store.get(&part.content).await?;
            let frames = format::decode_frames(bytes.into()).map_err(Failure::failed)?;
            match frames.iter().find_map(|(frame, _)| manifest::written_ms(frame)) {
                Some(first_ms) if first_ms > self.until_ms => {
                    let earliest = output::time_ms(first_ms);
                    let text = format!("the broker group had nothing before {earliest}");
                    return Err(
                        Failure::new(Exit::NotFound, text).hint("give that time, or a later one")
                    );
                }
                Some(_) => break,
                None => (),
            }
        }
        Ok(())
    }

    /// Also returns what the entries after the snapshot say about objects of tiered storage.
    async fn fill(
        &self,
        store: &Store,
        directory: &Path,
        mut meter: Meter,
    ) -> Result<(Restoration, Restored, Vec<NoteRemote>), Failure> {
        meter.expect(self.bytes());
        let restoration = Restoration::begin(directory).map_err(|error| {
            Failure::failed(error).hint("give a new or an empty directory, on a disk with room")
        })?;
        let mut restored = Restored::default();
        if let Some(base) = &self.base {
            for file in &base.snapshot {
                let bytes = meter.watch(store, store.get(&file.content)).await?;
                meter.add(bytes.len()).await;
                restoration.add_snapshot_file(&base.snapshot_id, &file.name, &bytes)?;
            }
        }
        let snapshot_index = self.base.as_ref().and_then(Manifest::snapshot_index);
        let mut notes = Vec::new();
        let base_last = self.base.as_ref().map(|base| base.last().last_index);
        for part in &self.log {
            let bytes = meter.watch(store, store.get(&part.content)).await?;
            meter.add(bytes.len()).await;
            let mut frames = Vec::new();
            let mut is_over = false;
            for (frame, raw) in format::decode_frames(bytes.into()).map_err(Failure::failed)? {
                let written_ms = manifest::written_ms(&frame).unwrap_or(restored.last_written_ms);
                if Some(frame.index) > base_last && written_ms > self.until_ms {
                    is_over = true;
                    break;
                }
                if Some(frame.index) > snapshot_index {
                    notes.extend(remote_notes(&frame));
                }
                restored = Restored { last_index: frame.index, last_written_ms: written_ms };
                frames.push((LogPosition { term: frame.term, index: frame.index }, raw));
            }
            restoration.add_entries(frames).await?;
            if is_over {
                break;
            }
        }
        Ok((restoration, restored, notes))
    }
}

/// The objects of tiered storage that the tables name once a node has applied `notes`, which follow the snapshot.
fn objects(
    restoration: &Restoration,
    notes: Vec<NoteRemote>,
) -> Result<Vec<RemoteSegment>, Failure> {
    let mut segments = restoration.remote_segments().map_err(unreadable)?;
    for note in notes {
        segments.retain(|segment| segment.first_index >= note.forget_before);
        let end = segments.last().map_or(0, |last| last.next_index);
        segments.extend(note.segment.filter(|segment| segment.first_index >= end));
    }
    Ok(segments)
}

fn unreadable(error: std::io::Error) -> Failure {
    Failure::failed(format!("the state cannot be read: {error}"))
}

/// What an entry says about objects of tiered storage.
fn remote_notes(frame: &Frame) -> Vec<NoteRemote> {
    let decoded = manifest::written_ms(frame).and_then(|_| command::decode_entry(&frame.body).ok());
    let commands = decoded.into_iter().flat_map(|(_, commands)| commands);
    let notes = commands.filter_map(|command| match command {
        Command::NoteRemote(note) => Some(note),
        _ => None,
    });
    notes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A backup whose parts of the log end with these entries, each written at ten times its index.
    fn backup(first_index: u64, ends: &[u64]) -> Manifest {
        let mut manifest = Manifest::new();
        let mut first_index = first_index;
        for &last_index in ends {
            let last_written_ms = last_index * 10;
            manifest.log.push(LogPart {
                first_index,
                last_index,
                last_written_ms,
                ..LogPart::default()
            });
            first_index = last_index + 1;
        }
        manifest
    }

    fn parts(plan: &Plan) -> Vec<u64> {
        plan.log.iter().map(|part| part.last_index).collect()
    }

    #[test]
    fn the_newest_backup_is_restored_whole() {
        let plan = Plan::new(&[backup(3, &[5]), backup(3, &[5, 9])], u64::MAX).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![5, 9], 9));
    }

    #[test]
    fn a_time_between_two_backups_takes_both() {
        // Retention has deleted entries 3 and 4 before the second one.
        let backups = [backup(3, &[4, 6]), backup(5, &[6, 9])];
        let plan = Plan::new(&backups, 75).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![4, 6, 9], 6));
    }

    #[test]
    fn a_time_before_the_first_backup_needs_the_whole_log() {
        let plan = Plan::new(&[backup(0, &[5])], 30).unwrap();
        assert!(plan.base.is_none() && parts(&plan) == [5]);
        assert!(Plan::new(&[backup(1, &[5])], 30).is_err());
    }

    #[test]
    fn what_no_backup_has_is_not_made_up() {
        let backups = [backup(0, &[5]), backup(7, &[9])];
        assert!(Plan::new(&backups, 75).is_err());
        assert!(Plan::new(&backups, 50).is_ok_and(|plan| parts(&plan) == [5]));
    }

    #[test]
    fn what_was_copied_twice_in_other_parts_is_found_all_the_same() {
        let backups = [backup(3, &[5]), backup(3, &[5, 8]), backup(3, &[5, 7, 12])];
        let plan = Plan::new(&backups, 95).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![5, 7, 12], 5));
        let plan = Plan::new(&[backup(0, &[5]), backup(0, &[4, 9])], 75).unwrap();
        assert!(plan.base.is_none() && parts(&plan) == [4, 9]);
    }

    #[tokio::test]
    async fn a_time_before_the_first_entry_is_refused_with_the_earliest_there_is() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path().join("backups").to_str().unwrap()).unwrap();
        let entry = command::encode_entry(40, &[]);
        let entry = format::encode_frame(1, 0, format::FrameKind::Normal, &entry);
        let mut backup = backup(0, &[5]);
        backup.log[0].content = store.put(&entry).await.unwrap();
        let plan = Plan::new(&[backup], 30).unwrap();
        let meter = Meter::new(output::OutputArgs { output: output::Format::Json }, 0);
        let data = scratch.path().join("data");
        let failure = plan.restore(&store, &data, meter).await.unwrap_err().to_string();
        assert!(failure.contains(&output::time_ms(40)), "{failure}");
        assert!(!data.exists());
    }

    #[tokio::test]
    async fn whoever_has_half_a_restored_group_is_told_what_to_do() {
        let scratch = tempfile::tempdir().unwrap();
        let store = Store::open(scratch.path().join("backups").to_str().unwrap()).unwrap();
        let plan = Plan::new(&[backup(0, &[5])], u64::MAX).unwrap();
        let meter = Meter::new(output::OutputArgs { output: output::Format::Json }, 0);
        let data = scratch.path().join("data");
        let failure = plan.restore(&store, &data, meter).await.unwrap_err().to_string();
        assert!(failure.contains(&format!("delete {}", data.display())), "{failure}");
    }
}
