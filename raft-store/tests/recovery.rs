//! Tests of commit log recovery after crashes and disk corruption.

#![allow(clippy::unwrap_used, reason = "tests may panic on failure")]

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use raftmq_raft_store::commit_log::format::FrameKind;
use raftmq_raft_store::commit_log::{
    CommitLog, Identity, LogConfig, LogPosition, OpenError, VoteRecord, format, inspect,
};

fn config(directory: &Path) -> LogConfig {
    LogConfig {
        directory: directory.to_owned(),
        node_id: 1,
        group_hash: 7,
        can_rejoin: false,
        on_fatal: Arc::new(|error| panic!("{error}")),
    }
}

fn body(index: u64) -> Vec<u8> {
    vec![index as u8; 200 + (index % 7) as usize * 100]
}

fn entry(index: u64) -> (LogPosition, Bytes) {
    // Sealing (ending) a segment at every 32nd entry gives segments of about 16 KiB.
    let frame = format::encode(1, index, FrameKind::Normal, index % 32 == 31, &[body(index)]);
    (LogPosition { term: 1, index }, frame)
}

/// Appends `range` and waits until it is durable.
async fn append(log: &CommitLog, range: std::ops::Range<u64>) {
    let (sender, flushed) = mpsc::channel();
    let frames = range.map(entry).collect();
    log.append(frames, move |result| sender.send(result).unwrap()).await.unwrap();
    tokio::task::spawn_blocking(move || flushed.recv().unwrap().unwrap()).await.unwrap();
}

fn assert_holds(log: &CommitLog, range: std::ops::Range<u64>) {
    assert_eq!(log.last().map(|last| last.index + 1), Some(range.end));
    for index in range {
        let frame = log.read(index).unwrap();
        assert_eq!(&frame[format::FRAME_HEADER_BYTES..], &body(index)[..], "entry {index}");
    }
}

fn segments(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> = std::fs::read_dir(directory)
        .unwrap()
        .map(|item| item.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    paths.sort();
    paths
}

/// Returns the header and the frames of an intact segment, without the space after them.
fn read_used(path: &Path) -> Vec<u8> {
    let mut bytes = std::fs::read(path).unwrap();
    let mut end = format::SEGMENT_HEADER_BYTES as usize;
    while let Ok(length) = format::frame_length(&bytes[end..]) {
        end += length;
    }
    bytes.truncate(end);
    bytes
}

/// Waits until the writer thread of a dropped log has closed its files.
fn wait_for_writer_exit(directory: &Path) {
    let directory = directory.canonicalize().unwrap();
    let is_in_directory = |file: std::io::Result<std::fs::DirEntry>| {
        // The descriptor may be closed concurrently.
        std::fs::read_link(file.unwrap().path()).is_ok_and(|path| path.starts_with(&directory))
    };
    while std::fs::read_dir("/proc/self/fd").unwrap().any(is_in_directory) {
        std::thread::sleep(Duration::from_millis(1));
    }
}

async fn write_log(directory: &Path, count: u64) {
    let log = CommitLog::open(config(directory)).unwrap();
    for start in (0..count).step_by(10) {
        append(&log, start..(start + 10).min(count)).await;
    }
    drop(log);
    wait_for_writer_exit(directory);
}

#[tokio::test]
async fn reopen_recovers_all_entries_across_segments() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 300).await;
    assert!(segments(directory.path()).len() > 5);
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..300);
    append(&log, 300..320).await;
    assert_holds(&log, 0..320);
}

#[tokio::test]
async fn unacknowledged_torn_tail_is_truncated() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    let path = segments(directory.path()).pop().unwrap();
    let mut bytes = read_used(&path);
    let torn = entry(20).1;
    bytes.extend_from_slice(&torn[..torn.len() / 2]);
    std::fs::write(&path, bytes).unwrap();
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..20);
    append(&log, 20..25).await;
    assert_holds(&log, 0..25);
}

#[tokio::test]
async fn truncation_is_durable_and_appends_continue() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 200).await;
    let log = CommitLog::open(config(directory.path())).unwrap();
    log.truncate_after(Some(49)).await.unwrap();
    drop(log);
    wait_for_writer_exit(directory.path());
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..50);
    append(&log, 50..60).await;
    assert_holds(&log, 0..60);
}

#[tokio::test]
async fn restart_does_not_allow_a_second_vote_in_a_term() {
    const OWN_ID: u64 = 1;
    let directory = tempfile::tempdir().unwrap();
    let vote = |term, node_id| VoteRecord { term, node_id, committed: false };
    let reopen = || {
        wait_for_writer_exit(directory.path());
        CommitLog::open(config(directory.path())).unwrap()
    };

    let log = reopen();
    log.store_vote(vote(4, 2)).await.unwrap();
    drop(log);
    let log = reopen();
    assert_eq!(log.vote(), Some(vote(4, 2)));

    // Reserving a term persists a vote for this node in it. A later vote in that term stays in
    // memory, so a restart recovers the self-vote.
    log.reserve_term(5).await.unwrap();
    log.store_vote(vote(5, 2)).await.unwrap();
    assert_eq!(log.vote(), Some(vote(5, 2)));
    drop(log);
    let log = reopen();
    assert_eq!(log.vote(), Some(vote(5, OWN_ID)));

    // Reserving a term does not overwrite a persisted vote of the same or a later term.
    log.store_vote(vote(6, 3)).await.unwrap();
    log.reserve_term(5).await.unwrap();
    log.reserve_term(6).await.unwrap();
    drop(log);
    assert_eq!(reopen().vote(), Some(vote(6, 3)));
}

#[tokio::test]
async fn segment_of_another_node_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 5).await;
    let other = LogConfig { node_id: 2, ..config(directory.path()) };
    assert!(matches!(CommitLog::open(other), Err(OpenError::Foreign { node_id: 1, .. })));
}

/// In production, a file usually fails to open because another user owns it. Here, a directory with
/// the file's name causes the failure.
#[tokio::test]
async fn open_error_includes_the_file_path() {
    for name in ["synced", "meta", "00000000000000000000.log"] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        std::fs::create_dir(&path).unwrap();
        let error = CommitLog::open(config(directory.path())).err().unwrap().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }
}

#[tokio::test]
async fn lost_acknowledged_frames_at_the_end_are_corruption_not_a_torn_tail() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 5).await;
    let path = segments(directory.path()).pop().unwrap();
    let length = read_used(&path).len() as u64;
    let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(length - 10).unwrap();
    assert!(matches!(CommitLog::open(config(directory.path())), Err(OpenError::Lost(_))));
    assert_eq!(std::fs::metadata(&path).unwrap().len(), length - 10, "the file must not change");
}

#[tokio::test]
async fn write_failure_fails_appends_and_calls_the_fatal_handler() {
    let directory = tempfile::tempdir().unwrap();
    let (sender, fatal) = mpsc::channel();
    let sender = std::sync::Mutex::new(sender);
    let log = CommitLog::open(LogConfig {
        on_fatal: Arc::new(move |error| sender.lock().unwrap().send(error.to_string()).unwrap()),
        ..config(directory.path())
    })
    .unwrap();
    append(&log, 0..5).await;
    // A directory with the next segment's name makes creating that segment fail.
    let big = vec![0; 20 << 10];
    let frame = |index| {
        let bytes = format::encode(1, index, FrameKind::Normal, true, &[&big]);
        vec![(LogPosition { term: 1, index }, bytes)]
    };
    std::fs::create_dir(directory.path().join("00000000000000000006.log")).unwrap();
    log.append(frame(5), |_| ()).await.unwrap();
    let (sender, outcome) = mpsc::channel();
    log.append(frame(6), move |result| sender.send(result.is_err()).unwrap()).await.unwrap();
    let results =
        tokio::task::spawn_blocking(move || (outcome.recv().unwrap(), fatal.recv().unwrap()));
    let (failed, reason) = results.await.unwrap();
    assert!(failed && reason.contains(directory.path().to_str().unwrap()), "{reason}");
    // The writer exits shortly after it calls the fatal handler.
    let mut next = 7;
    while log.append(vec![entry(next)], |_| ()).await.is_ok() {
        next += 1;
        assert!(next < 4000, "appends are still accepted after the failure");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// A flipped bit is detected at startup or on read, or is in unused bytes. A corrupt body is
    /// never served, and no acknowledged entry disappears silently.
    #[test]
    fn a_flipped_bit_is_never_served(
        segment_choice in any::<prop::sample::Index>(),
        bit_choice in any::<prop::sample::Index>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let directory = tempfile::tempdir().unwrap();
        runtime.block_on(write_log(directory.path(), 100));
        let paths = segments(directory.path());
        let path = &paths[segment_choice.index(paths.len())];
        let mut bytes = std::fs::read(path).unwrap();
        let bit = bit_choice.index(bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(path, bytes).unwrap();
        if let Ok(log) = CommitLog::open(config(directory.path())) {
            prop_assert_eq!(log.last().map(|last| last.index), Some(99));
            for index in 0..100 {
                if let Ok(frame) = log.read(index) {
                    prop_assert_eq!(&frame[format::FRAME_HEADER_BYTES..], &body(index)[..]);
                }
            }
        }
    }
}

/// A reader of retained entries must not report corruption while the rest of the same segment is
/// truncated and rewritten.
#[tokio::test(flavor = "multi_thread")]
async fn truncation_does_not_affect_readers_of_retained_entries() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    // Reopen the log, so that nothing is read from memory.
    let log = CommitLog::open(config(directory.path())).unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let read = {
        let log = log.clone();
        let stop = stop.clone();
        move || {
            while !stop.load(Ordering::Relaxed) {
                assert_eq!(log.read_range(5, 10, 1 << 20).unwrap().len(), 5);
                log.read(9).unwrap();
            }
        }
    };
    let readers: Vec<_> = (0..3).map(|_| std::thread::spawn(read.clone())).collect();
    for _ in 0..100 {
        log.truncate_after(Some(10)).await.unwrap();
        append(&log, 11..20).await;
    }
    stop.store(true, Ordering::Relaxed);
    for reader in readers {
        reader.join().unwrap();
    }
}

/// A power failure or a failed flush during segment creation can leave a zeroed header.
#[tokio::test]
async fn a_segment_without_a_header_and_entries_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 10).await;
    let empty = directory.path().join(format!("{:020}.log", 10));
    std::fs::write(&empty, [0; 64]).unwrap();
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..10);
    assert!(!empty.exists());
}

#[tokio::test]
async fn corrupt_headers_and_footers_are_rebuilt() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 300).await;
    let paths = segments(directory.path());
    let mut last = std::fs::read(paths.last().unwrap()).unwrap();
    last[..64].fill(0);
    std::fs::write(paths.last().unwrap(), last).unwrap();
    let closed = &paths[..paths.len() - 1];
    let written: Vec<_> = closed.iter().map(|path| std::fs::read(path).unwrap()).collect();
    for (path, written) in closed.iter().zip(&written) {
        let mut corrupt = written.clone();
        let footer = corrupt.len() - 20;
        corrupt[footer] ^= 1;
        std::fs::write(path, corrupt).unwrap();
    }
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..300);
    append(&log, 300..301).await;
    let has_footer =
        |(path, written): (&PathBuf, &Vec<u8>)| std::fs::read(path).unwrap() == *written;
    let started = std::time::Instant::now();
    while !closed.iter().zip(&written).all(has_footer) {
        assert!(started.elapsed().as_secs() < 60, "a footer was not rebuilt");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Inspection continues after an unreadable segment, because the log may be the Raft group's only
/// remaining copy.
#[tokio::test]
async fn a_segment_that_cannot_be_read_does_not_hide_the_others() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 300).await;
    let unreadable = &segments(directory.path())[1];
    std::fs::remove_file(unreadable).unwrap();
    // Reading a directory fails, as reading a bad sector does. The files in the directory give it a
    // non-zero size on all file systems.
    std::fs::create_dir(unreadable).unwrap();
    (0..100).for_each(|number| {
        std::fs::write(unreadable.join(number.to_string()), []).unwrap();
    });
    let mut last = 0;
    let corruptions = inspect::inspect(directory.path(), |entry| last = entry.index).unwrap();
    assert_eq!((last, corruptions.len()), (299, 1), "{corruptions:?}");
    assert_eq!(corruptions[0].path, *unreadable);
}

#[tokio::test]
async fn torn_write_with_an_embedded_frame_is_not_corruption() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    let path = segments(directory.path()).pop().unwrap();
    let mut bytes = read_used(&path);
    let inner = [entry(20).1, entry(21).1, vec![0; 5000].into()].concat();
    let torn = format::encode_frame(1, 20, FrameKind::Normal, &inner);
    bytes.extend_from_slice(&torn[..torn.len() / 2]);
    std::fs::write(&path, bytes).unwrap();
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_holds(&log, 0..20);
}

/// The pages of one flush reach the disk in any order, so a power failure can leave a zeroed page
/// before a written one. A page with other wrong contents is corruption.
#[tokio::test]
async fn unwritten_page_after_power_failure_is_not_corruption() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    let path = segments(directory.path()).pop().unwrap();
    let mut whole = read_used(&path);
    let begin = whole.len();
    whole.extend_from_slice(&format::encode_frame(1, 20, FrameKind::Normal, &[7; 10_000]));
    whole.extend_from_slice(&entry(21).1);
    let page = begin.next_multiple_of(4096);
    for (lost, byte, is_corruption) in
        [(page..page + 4096, 1, true), (page..page + 4096, 0, false), (begin..page, 0, false)]
    {
        let mut bytes = whole.clone();
        bytes[lost].fill(byte);
        std::fs::write(&path, &bytes).unwrap();
        let opened = CommitLog::open(config(directory.path()));
        if is_corruption {
            assert!(matches!(opened, Err(OpenError::Lost(_))));
        } else {
            assert_holds(&opened.unwrap(), 0..20);
            wait_for_writer_exit(directory.path());
        }
    }
}

/// Writes entries 0 to 39 with one flush each. Returns the file length after each flush.
async fn file_lengths(config: LogConfig, body_bytes: usize) -> Vec<u64> {
    let log = CommitLog::open(config.clone()).unwrap();
    let mut lengths = Vec::new();
    for index in 0..40 {
        let frame =
            format::encode(1, index, FrameKind::Normal, index == 39, &[vec![7; body_bytes]]);
        log.append(vec![(LogPosition { term: 1, index }, frame)], |_| ()).await.unwrap();
        log.flush().await.unwrap();
        lengths.push(segments(&config.directory)[0].metadata().unwrap().len());
    }
    append(&log, 40..41).await;
    lengths
}

#[tokio::test]
async fn only_small_flushes_use_preallocated_space() {
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [small, large] = directories.each_ref().map(|directory| config(directory.path()));
    let used = |body_bytes: usize, count: u64| {
        format::SEGMENT_HEADER_BYTES + count * (format::FRAME_HEADER_BYTES + body_bytes) as u64
    };
    let expected: Vec<u64> = (1..=40).map(|count| used(40_000, count)).collect();
    assert_eq!(file_lengths(large, 40_000).await, expected);
    let mut lengths = file_lengths(small, 1000).await;
    lengths.dedup();
    assert!(lengths.len() < 10, "most flushes must not extend the file: {lengths:?}");
    assert_eq!(lengths[0], 4096, "a new log must stay small");
    let footer_bytes = |number: usize, body_bytes| {
        segments(directories[number].path())[0].metadata().unwrap().len() - used(body_bytes, 40)
    };
    assert!(footer_bytes(0, 1000) <= footer_bytes(1, 40_000), "a closed segment keeps no zeros");
}

#[tokio::test]
async fn zeros_are_unused_space_unless_they_replace_flushed_entries() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    let path = segments(directory.path()).pop().unwrap();
    let intact = std::fs::read(&path).unwrap();
    let end = read_used(&path).len();
    assert!(intact.len() > end, "the segment has no preallocated space");
    let corruptions = || inspect::inspect(directory.path(), |_| ()).unwrap();
    assert_eq!(corruptions(), []);

    let mut bytes = intact.clone();
    bytes[end / 2] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(corruptions().len(), 1, "the unused space after a corrupt entry is intact");

    let mut bytes = intact.clone();
    bytes[end - entry(19).1.len()..].fill(0);
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(corruptions().len(), 1);
    assert!(matches!(CommitLog::open(config(directory.path())), Err(OpenError::Lost(_))));
    assert!(std::fs::read(&path).unwrap() == bytes, "the file must not change");

    std::fs::write(&path, intact).unwrap();
    assert_holds(&CommitLog::open(config(directory.path())).unwrap(), 0..20);
}

/// The flush checkpoint is not synced, so it can lag behind after a power failure.
#[tokio::test]
async fn corruption_between_the_checkpoint_and_unused_space_is_detected() {
    let directory = tempfile::tempdir().unwrap();
    let log = CommitLog::open(config(directory.path())).unwrap();
    append(&log, 0..10).await;
    let checkpoint = std::fs::read(directory.path().join("synced")).unwrap();
    append(&log, 10..20).await;
    drop(log);
    wait_for_writer_exit(directory.path());
    std::fs::write(directory.path().join("synced"), checkpoint).unwrap();
    let path = segments(directory.path()).pop().unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[read_used(&path).len() - entry(19).1.len() - 1] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    assert!(matches!(CommitLog::open(config(directory.path())), Err(OpenError::Lost(_))));
}

/// A new leader replaces a suffix of the log, and the power fails during a later flush, whose first
/// body holds forged frames. Every subset of that flush's sectors must recover to a prefix of it.
#[tokio::test]
async fn any_subset_of_unflushed_sectors_recovers_without_old_or_forged_entries() {
    const SECTOR_BYTES: usize = 512;
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 30).await;
    let log = CommitLog::open(config(directory.path())).unwrap();
    let identity = Identity { is_member: true, has_peers: true, ..log.identity() };
    log.store_identity(identity).await.unwrap();
    log.truncate_after(Some(18)).await.unwrap();
    append(&log, 19..20).await;
    log.flush().await.unwrap();
    let path = segments(directory.path()).remove(0);
    let synced = directory.path().join("synced");
    let before = std::fs::read(&path).unwrap();
    let checkpoint = std::fs::read(&synced).unwrap();
    let start = read_used(&path).len();

    let frame = |index, body: &[u8]| format::encode_frame(2, index, FrameKind::Normal, body);
    let forged = [frame(20, b"forged"), frame(21, b"forged")].concat().repeat(16);
    let frames = [frame(20, &forged), frame(21, &[7; 600]), frame(22, &[7; 300])];
    let positions = (20..).map(|index| LogPosition { term: 2, index });
    log.append(positions.zip(frames.clone()).collect(), |_| ()).await.unwrap();
    drop(log);
    wait_for_writer_exit(directory.path());
    let after = std::fs::read(&path).unwrap();
    let end = read_used(&path).len();
    assert!(end <= before.len(), "the flush must overwrite preallocated space");

    let sectors = start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES);
    for subset in 0..1_u32 << sectors.len() {
        let mut bytes = before.clone();
        for (_, sector) in sectors.clone().enumerate().filter(|(bit, _)| subset & (1 << bit) != 0) {
            let range = sector * SECTOR_BYTES..(sector + 1) * SECTOR_BYTES;
            bytes[range.clone()].copy_from_slice(&after[range]);
        }
        std::fs::write(&path, &bytes).unwrap();
        std::fs::write(&synced, &checkpoint).unwrap();
        let mut offset = start;
        let complete = frames.iter().take_while(|frame| {
            offset += frame.len();
            bytes[..offset] == after[..offset]
        });
        let expected: Vec<_> = complete.cloned().collect();
        let log = CommitLog::open(config(directory.path())).unwrap();
        let recovered = log.read_range(0, u64::MAX, usize::MAX).unwrap();
        let unflushed: Vec<_> = recovered[20..].iter().map(|(_, raw)| raw.clone()).collect();
        assert_eq!((unflushed, log.identity()), (expected, identity), "sectors {subset:b}");
        drop(log);
        wait_for_writer_exit(directory.path());
        assert_eq!(inspect::inspect(directory.path(), |_| ()).unwrap(), [], "sectors {subset:b}");
    }
}

#[tokio::test]
async fn body_that_ends_with_a_forged_footer_is_not_truncated() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 20).await;
    let path = segments(directory.path()).pop().unwrap();
    let mut bytes = read_used(&path);
    // A forged footer: an empty sparse index, the last log index and the footer offset.
    let end = (bytes.len() + format::FRAME_HEADER_BYTES + 100) as u64;
    let mut footer = [0, 5, end - 32].map(u64::to_le_bytes).concat();
    let checksum = crc32c::crc32c(&footer).to_le_bytes();
    footer.extend_from_slice(&checksum);
    footer.extend_from_slice(b"RMFT");
    let body = [vec![7; 100 - footer.len()], footer].concat();
    let frame = format::encode_frame(1, 20, FrameKind::Normal, &body);
    bytes.extend_from_slice(&frame);
    std::fs::write(&path, bytes).unwrap();
    let log = CommitLog::open(config(directory.path())).unwrap();
    assert_eq!(log.last().map(|last| last.index), Some(20));
    assert_eq!(log.read(20).unwrap(), frame);
}

#[tokio::test]
async fn newer_format_version_is_not_reported_as_corruption() {
    let newer_segment = |bytes: &mut Vec<u8>| {
        bytes[7] = 9;
        let checksum = crc32c::crc32c(&bytes[..60]).to_le_bytes();
        bytes[60..64].copy_from_slice(&checksum);
    };
    let newer_entry = |bytes: &mut Vec<u8>| {
        let mut frame = format::encode_frame(1, 5, FrameKind::Normal, b"newer").to_vec();
        frame[6] = 9;
        let checksum = crc32c::crc32c(&frame[4..]).to_le_bytes();
        frame[..4].copy_from_slice(&checksum);
        bytes.extend(frame);
    };
    let changes: [fn(&mut Vec<u8>); 2] = [newer_segment, newer_entry];
    for change in changes {
        let directory = tempfile::tempdir().unwrap();
        write_log(directory.path(), 5).await;
        let path = segments(directory.path()).pop().unwrap();
        let mut bytes = read_used(&path);
        change(&mut bytes);
        std::fs::write(&path, &bytes).unwrap();
        for can_rejoin in [false, true] {
            let result = CommitLog::open(LogConfig { can_rejoin, ..config(directory.path()) });
            assert!(matches!(result, Err(OpenError::UnsupportedVersion { version: 9, .. })));
            assert!(std::fs::read(&path).unwrap() == bytes, "the file must not change");
        }
        let error = inspect::inspect(directory.path(), |_| ()).unwrap_err().to_string();
        assert!(error.contains("format version 9"), "{error}");
    }

    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 5).await;
    let path = directory.path().join("meta");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[7] = 9;
    let checksum = crc32c::crc32c(&bytes[..100]).to_le_bytes();
    bytes[100..].copy_from_slice(&checksum);
    std::fs::write(&path, bytes).unwrap();
    let error = inspect::inspect(directory.path(), |_| ()).unwrap_err().to_string();
    assert!(error.contains("format version 9"), "{error}");
}

#[tokio::test]
async fn an_inspection_finds_a_segment_of_another_node() {
    let directory = tempfile::tempdir().unwrap();
    write_log(directory.path(), 100).await;
    let path = segments(directory.path()).remove(0);
    let mut bytes = std::fs::read(&path).unwrap();
    // Change the node id in the header.
    bytes[8] = 2;
    let checksum = crc32c::crc32c(&bytes[..60]).to_le_bytes();
    bytes[60..64].copy_from_slice(&checksum);
    std::fs::write(&path, bytes).unwrap();
    let corruptions = inspect::inspect(directory.path(), |_| ()).unwrap();
    assert_eq!(
        corruptions.into_iter().map(|corruption| corruption.path).collect::<Vec<_>>(),
        [path]
    );
}

/// A node that lost acknowledged entries or its vote opens with a new identity and the remaining
/// entries (Raft thesis, section 3.8). Without peers, it fails to open.
#[tokio::test]
async fn node_resets_its_identity_after_losing_entries_or_its_vote() {
    type InjectFault = fn(&Path);
    fn newest(directory: &Path) -> PathBuf {
        segments(directory).pop().unwrap()
    }
    fn truncate_newest(directory: &Path) {
        let file = std::fs::OpenOptions::new().write(true).open(newest(directory)).unwrap();
        file.set_len(read_used(&newest(directory)).len() as u64 - 10).unwrap();
    }
    let faults: [(&str, InjectFault); 8] = [
        ("the newest segment is gone", |directory| {
            std::fs::remove_file(newest(directory)).unwrap();
        }),
        ("all segments are gone", |directory| {
            segments(directory).iter().for_each(|path| std::fs::remove_file(path).unwrap());
        }),
        ("the newest segment and the checkpoint are gone", |directory| {
            std::fs::remove_file(newest(directory)).unwrap();
            std::fs::remove_file(directory.join("synced")).unwrap();
        }),
        ("the end of the newest segment is gone", truncate_newest),
        ("the newest segment is empty", |directory| std::fs::write(newest(directory), []).unwrap()),
        ("the newest segment is empty and the checkpoint is gone", |directory| {
            std::fs::write(newest(directory), []).unwrap();
            std::fs::remove_file(directory.join("synced")).unwrap();
        }),
        ("the vote is gone", |directory| std::fs::remove_file(directory.join("meta")).unwrap()),
        ("the vote is corrupt", |directory| {
            std::fs::write(directory.join("meta"), [1; 96]).unwrap();
        }),
    ];
    for ((description, inject), has_peers) in
        faults.iter().flat_map(|fault| [(fault, false), (fault, true)])
    {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(config(directory.path())).unwrap();
        let identity = Identity { is_member: true, has_peers, ..log.identity() };
        log.store_identity(identity).await.unwrap();
        let before = log.identity().volume_id;
        for start in (0..300).step_by(10) {
            append(&log, start..start + 10).await;
        }
        drop(log);
        wait_for_writer_exit(directory.path());
        inject(directory.path());
        // The stored `has_peers` overrides the configured `can_rejoin`, so configure the opposite.
        // If the `meta` file, which holds it and the vote, is lost, the configuration decides.
        let is_known = !description.starts_with("the vote");
        let can_rejoin = if is_known { !has_peers } else { has_peers };
        let config = LogConfig { can_rejoin, ..config(directory.path()) };
        if !has_peers {
            assert!(CommitLog::open(config).is_err(), "{description}");
            continue;
        }
        for _ in 0..2 {
            let log = CommitLog::open(config.clone()).unwrap();
            assert!(!log.identity().is_member, "{description}");
            assert_ne!(log.identity().volume_id, before, "{description}");
            if let Some(last) = log.last() {
                assert_holds(&log, 0..last.index + 1);
            }
            drop(log);
            wait_for_writer_exit(directory.path());
        }
    }
}
