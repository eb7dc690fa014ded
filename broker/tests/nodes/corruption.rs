//! Tests of recovery from corrupt or missing files, both from peers and on a single node.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::v2::Code;
use raftmq_raft_store::commit_log::inspect;
use raftmq_raft_store::offline::{Recovery, Survivor, Target};
use raftmq_state::Applier;

use crate::cluster;
use crate::cluster::has_problem;
use crate::cluster::{Cluster, code, message, wait_for};

const BODY_BYTES: usize = 10_000;

/// Defines one test for each way to corrupt the data directory of a stopped node.
macro_rules! corruption_tests {
    ($check:ident: $($name:ident => $damage:expr,)*) => {
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                $check($damage).await;
            }
        )*
    };
}

corruption_tests! { assert_recovers_from_peers:
    a_node_recovers_its_newest_segment => |data| remove(&segments(data).pop().unwrap()),
    a_node_recovers_a_missing_closed_segment => |data| remove(&segments(data)[3]),
    a_node_recovers_a_corrupt_closed_segment => |data| flip_bit(&segments(data)[2]),
    a_node_recovers_its_oldest_segments => |data| {
        segments(data)[..3].iter().for_each(|path| remove(path));
    },
    a_node_recovers_all_segments => |data| segments(data).iter().for_each(|path| remove(path)),
    a_node_recovers_its_log_directory => |data| remove(&data.join("log")),
    a_node_recovers_from_a_lost_vote => |data| remove(&data.join("log/meta")),
    a_node_recovers_its_state_store => |data| remove(&data.join("state")),
    a_node_recovers_half_of_its_state_store => |data| {
        let store_files = files(&files(&data.join("state")).pop().unwrap());
        store_files.iter().step_by(2).for_each(|path| remove(path));
    },
    a_node_recovers_its_state_store_and_snapshots => |data| {
        remove(&data.join("state"));
        remove(&data.join("snapshots"));
    },
}

corruption_tests! { assert_single_node_continues:
    a_single_node_continues_without_its_newest_segment => |data| {
        remove(&segments(data).pop().unwrap());
    },
    a_single_node_continues_with_a_corrupt_vote => |data| flip_bit(&data.join("log/meta")),
    a_single_node_continues_without_its_vote => |data| remove(&data.join("log/meta")),
}

fn remove(path: &Path) {
    if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.unwrap();
}

/// Flips a bit in the middle of a file.
pub(super) fn flip_bit(path: &Path) {
    flip_bit_at(path, 2);
}

/// Flips a bit at `quarters` quarters of the file's length.
fn flip_bit_at(path: &Path, quarters: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    let position = bytes.len() / 4 * quarters;
    bytes[position] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let items = std::fs::read_dir(directory).unwrap();
    let mut paths: Vec<PathBuf> = items.map(|item| item.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Returns the paths of the log segments, oldest first.
pub(super) fn segments(data: &Path) -> Vec<PathBuf> {
    let mut paths = files(&data.join("log"));
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    paths
}

/// Transfers leadership to node `index`, and asserts that it serves every retained message.
async fn assert_serves_all_messages(cluster: &Cluster, index: usize, group: &str) {
    cluster.make_leader(index).await;
    let group_request = wire::CreateGroupRequest { name: group.into(), ..Default::default() };
    cluster.admin(index).await.create_group(group_request).await.unwrap();
    let retained = cluster.retained_messages(index, "t").await;
    assert!(retained > 30, "only {retained} messages are retained");
    let mut client = cluster.client(index).await;
    let mut read = 0;
    wait_for("every retained message is read", async || {
        let messages = cluster::receive(&mut client, "t", group, Duration::ZERO).await;
        assert!(messages.iter().all(|message| message.body.len() == BODY_BYTES));
        read += messages.len() as u64;
        // Retention may delete more messages during the test.
        read >= cluster.retained_messages(index, "t").await
    })
    .await;
}

/// Returns whether `condition` holds for the status that node `index` reports for itself.
async fn status_matches(
    cluster: &Cluster,
    index: usize,
    condition: impl Fn(&wire::NodeStatusResponse) -> bool,
) -> bool {
    let statuses = cluster.status(index).await;
    statuses.iter().any(|status| status.node_id == index as u64 + 1 && condition(status))
}

/// Starts a broker group whose retention soon deletes the start of the log, so that no node can
/// rebuild its state store from the log alone.
async fn start_trimming(nodes: u64) -> Cluster {
    let cluster = Cluster::start_with(nodes, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 512 << 10;
        config.retention_interval = Duration::from_millis(300);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    cluster
}

async fn send_80(cluster: &Cluster, round: usize) {
    let mut client = cluster.client(cluster.leader().await).await;
    for number in 0..80 {
        let sent = vec![message("t", &format!("id-{round}-{number}"), &"x".repeat(BODY_BYTES))];
        let response = cluster::send(&mut client, sent).await;
        assert_eq!(code(&response.status), Code::Ok, "{response:?}");
    }
}

/// Corrupts a follower, and asserts that it becomes a voter again and can serve every message.
async fn assert_recovers_from_peers(corrupt: fn(&Path)) {
    let mut cluster = start_trimming(3).await;
    let victim = (cluster.leader().await + 1) % 3;
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status_matches(&cluster, victim, |status| status.message_first_index > 10).await
    })
    .await;
    cluster.stop_node(victim).await;
    corrupt(cluster.data_dir(victim));
    cluster.start_node(victim).await;
    wait_for("the node is a voter", async || {
        status_matches(&cluster, victim, |status| status.is_voter()).await
    })
    .await;
    cluster.wait_for_convergence().await;
    assert_serves_all_messages(&cluster, victim, "reader").await;
    // The recovered node keeps the log split into segments of about the configured size.
    let files = segments(cluster.data_dir(victim));
    let sizes: Vec<_> = files.iter().filter_map(|path| Some(path.metadata().ok()?.len())).collect();
    assert!(sizes.iter().all(|bytes| *bytes < 128 << 10), "{sizes:?}");
}

/// Simulates a wrong mount or copy. The other group's state has a higher term than the node's log,
/// which the node must not mistake for lost log entries. It would then take a new volume ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_ignores_the_state_store_and_snapshots_of_another_group() {
    let mut cluster = start_trimming(3).await;
    for (round, names) in [&["state", "snapshots"][..], &["snapshots"]].into_iter().enumerate() {
        send_80(&cluster, round).await;
        let victim = (cluster.leader().await + 1) % 3;
        wait_for("old segments are deleted", async || {
            status_matches(&cluster, victim, |status| status.message_first_index > 10).await
        })
        .await;
        let mut statuses = cluster.status(victim).await.into_iter();
        let before = statuses.find(|status| status.node_id == victim as u64 + 1).unwrap();
        cluster.stop_node(victim).await;

        let mut other = Cluster::start(1).await;
        while status_matches(&other, 0, |status| status.term <= before.term).await {
            other.stop_node(0).await;
            other.start_node(0).await;
            other.wait_until_ready().await;
        }
        other.create_topic_and_group("other", "g").await;
        other.admin(0).await.trigger_snapshot(wire::TriggerSnapshotRequest {}).await.unwrap();
        other.stop_all().await;
        for name in names {
            let own = cluster.data_dir(victim).join(name);
            remove(&own);
            std::fs::rename(other.data_dir(0).join(name), own).unwrap();
        }

        cluster.start_node(victim).await;
        wait_for("the node has its previous volume ID", async || {
            status_matches(&cluster, victim, |status| status.volume_id == before.volume_id).await
        })
        .await;
        cluster.wait_for_convergence().await;
        assert_serves_all_messages(&cluster, victim, &format!("g-{round}")).await;
    }
}

/// Snapshots hard-link the files of the state store, so a new snapshot is corrupt too. The leader
/// must not keep offering corrupt snapshots forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_rejoins_although_the_leaders_state_store_is_corrupt() {
    let mut cluster = start_trimming(3).await;
    send_80(&cluster, 0).await;
    let leader = cluster.leader().await;
    wait_for("old segments are deleted", async || {
        status_matches(&cluster, leader, |status| status.message_first_index > 10).await
    })
    .await;
    let victim = (leader + 1) % 3;
    cluster.stop_node(victim).await;
    remove(cluster.data_dir(victim));
    let snapshot = wire::TriggerSnapshotRequest {};
    cluster.admin(leader).await.trigger_snapshot(snapshot).await.unwrap();
    let mut store_files = files(&files(&cluster.data_dir(leader).join("state")).pop().unwrap());
    store_files.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    store_files.sort_by_key(|path| path.metadata().unwrap().len());
    // Modify the file in place, so that its hard links in snapshots are corrupt too.
    let table = std::fs::OpenOptions::new().read(true).write(true).open(store_files.pop().unwrap());
    let table = table.unwrap();
    let mut byte = [0];
    let middle = table.metadata().unwrap().len() / 2;
    table.read_exact_at(&mut byte, middle).unwrap();
    table.write_all_at(&[byte[0] ^ 1], middle).unwrap();

    cluster.start_node(victim).await;
    wait_for("the node is a voter again", async || {
        status_matches(&cluster, victim, |status| status.is_voter()).await
    })
    .await;
}

/// Starts a single node, and waits until retention has deleted its first segments.
async fn start_trimmed_node() -> Cluster {
    let cluster = start_trimming(1).await;
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status_matches(&cluster, 0, |status| status.message_first_index > 10).await
    })
    .await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_rebuilds_a_corrupt_state_store() {
    let mut cluster = start_trimmed_node().await;
    cluster.stop_node(0).await;
    let mut store_files = files(&files(&cluster.data_dir(0).join("state")).pop().unwrap());
    store_files.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    // Modify the files in place, so that their hard links in snapshots are corrupt too.
    for path in &store_files {
        std::fs::OpenOptions::new().write(true).open(path).unwrap().set_len(100).unwrap();
    }
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    assert_serves_all_messages(&cluster, 0, "g-0").await;
}

/// The start of the log is deleted, so a discarded state store could not be rebuilt once the
/// correct log is back.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_keeps_its_state_store_when_given_a_foreign_log() {
    let mut cluster = start_trimmed_node().await;
    let mut other = Cluster::start(1).await;
    cluster.stop_node(0).await;
    other.stop_node(0).await;
    let log = cluster.data_dir(0).join("log");
    let saved = cluster.data_dir(0).join("kept");
    std::fs::rename(&log, &saved).unwrap();
    std::fs::rename(other.data_dir(0).join("log"), &log).unwrap();
    assert!(cluster.try_start_node(0).await.is_err());
    remove(&log);
    std::fs::rename(&saved, &log).unwrap();
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    assert_serves_all_messages(&cluster, 0, "g-0").await;
}

/// The log disk may not be mounted, for example. The node must not replace its broker group with an
/// empty one.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_does_not_start_without_its_log() {
    let mut cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let sent = cluster::send(&mut cluster.client(0).await, vec![message("t", "id", "x")]).await;
    assert_eq!(code(&sent.status), Code::Ok);
    cluster.stop_node(0).await;
    let log = cluster.data_dir(0).join("log");
    let saved = cluster.data_dir(0).join("kept");
    std::fs::rename(&log, &saved).unwrap();
    for _ in 0..2 {
        assert!(cluster.try_start_node(0).await.is_err());
    }
    remove(&log);
    std::fs::rename(&saved, &log).unwrap();
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    assert_eq!(cluster.retained_messages(0, "t").await, 1);
}

/// Corrupts the only node of a broker group, and asserts that it serves the remaining messages
/// after an offline recovery, which builds a new group from the stopped node's data.
async fn assert_single_node_continues(corrupt: fn(&Path)) {
    let mut cluster = Cluster::start_with(1, |config| config.segment_bytes = 64 << 10).await;
    cluster.create_topic_and_group("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    corrupt(cluster.data_dir(0));
    let error = cluster.try_start_node(0).await.err().unwrap().to_string();
    assert!(error.contains("`raftmq cluster recover`"), "{error}");
    let survivor = Survivor::read(cluster.data_dir(0), |_| ()).unwrap();
    assert!(survivor.group_id > 0 && !survivor.corruptions.is_empty());
    let target = Target::replacing(&survivor).unwrap();
    let mut recovery = Recovery::default();
    recovery.add_survivor(&survivor).unwrap();
    let report = Box::pin(recovery.run(&target, Applier::for_recovery())).await.unwrap();
    target.commit(&report, "of a test").unwrap();
    drop(survivor);
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    send_80(&cluster, 1).await;
    let mut client = cluster.client(0).await;
    let mut ids = BTreeSet::new();
    wait_for("the remaining messages are received", async || {
        let messages = cluster::receive(&mut client, "t", "g", Duration::from_secs(1)).await;
        ids.extend(
            messages.into_iter().map(|message| message.system_properties.unwrap().message_id),
        );
        ids.len() > 140
    })
    .await;
    // The admin API also works after the recovery: a peek with `count` 1 returns one message for
    // each queue that has any, and a search by time finds a message.
    let mut admin = cluster.admin(0).await;
    let mut peek = wire::PeekMessagesRequest {
        topic: "t".into(),
        offset: Some(0),
        count: 100,
        ..Default::default()
    };
    let all = admin.peek_messages(peek.clone()).await.unwrap().into_inner().messages;
    let queue_ids = all.into_iter().map(|message| message.system_properties.unwrap().queue_id);
    peek.count = 1;
    let first = admin.peek_messages(peek).await.unwrap().into_inner().messages;
    assert_eq!(first.len(), queue_ids.collect::<BTreeSet<_>>().len());
    let find = wire::FindMessagesRequest {
        topic: "t".into(),
        by: Some(By::Scan(wire::Scan { oldest_first: true, ..Default::default() })),
        count: 1,
        ..Default::default()
    };
    let found = admin.find_messages(find).await.unwrap().into_inner().messages;
    assert_eq!(found.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_continues_after_accepting_the_loss_of_a_segment() {
    let mut cluster = Cluster::start_with(1, |config| config.segment_bytes = 64 << 10).await;
    cluster.create_topic_and_group("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    remove(&segments(cluster.data_dir(0))[0]);
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    let lost = accept_losses(&cluster).await as usize;
    assert!((1..20).contains(&lost), "{lost}");
    let mut client = cluster.client(0).await;
    let mut count = 0;
    wait_for("all other messages are received", async || {
        count += cluster::receive(&mut client, "t", "g", Duration::from_secs(1)).await.len();
        count + lost == 80
    })
    .await;
}

/// Waits until node 0 lists log entries of which it finds no intact copy, and accepts their loss,
/// which drops their messages. Returns the number of lost messages.
pub(super) async fn accept_losses(cluster: &Cluster) -> u64 {
    let mut admin = cluster.admin(0).await;
    let mut ranges = Vec::new();
    wait_for("the entries are listed as unavailable", async || {
        ranges =
            admin.list_losses(wire::ListLossesRequest {}).await.unwrap().into_inner().unavailable;
        !ranges.is_empty()
    })
    .await;
    admin
        .accept_loss(wire::AcceptLossRequest { ranges, execute: true })
        .await
        .unwrap()
        .into_inner()
        .losses
        .unwrap()
        .lost_messages
}

/// Raft reads an entry from the oldest segment on startup, which must not prevent the start if that
/// entry is missing.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_starts_although_its_oldest_segment_is_empty() {
    let mut cluster = start_trimmed_node().await;
    cluster.stop_node(0).await;
    std::fs::write(&segments(cluster.data_dir(0))[0], "").unwrap();
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    send_80(&cluster, 1).await;
}

/// No node has an intact copy to repair the corrupt message, but it must not prevent the
/// replication of the other messages.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_join_a_single_node_that_has_a_corrupt_message() {
    let mut cluster = Cluster::start_with(2, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_interval = Duration::from_millis(200);
        // Each node forms a single-node broker group. The second one starts over below.
        config.members = vec![config.members[config.node_id as usize - 1].clone()];
    })
    .await;
    cluster.stop_node(1).await;
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.create_topic_and_group("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    flip_bit(&segments(cluster.data_dir(0))[3]);
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    let first = cluster.configs[0].members[0].clone();
    cluster.configs[1].members.push(first);
    cluster.start_node(1).await;
    wait_for("the new node is a voter", async || {
        status_matches(&cluster, 1, |status| status.is_voter()).await
    })
    .await;
    wait_for("the new node reports the corruption", async || {
        status_matches(&cluster, 1, |status| has_problem(status, "corrupt")).await
    })
    .await;
    cluster.wait_for_convergence().await;
    cluster.stop_all().await;
    let log = cluster.data_dir(1).join("log");
    let mut entries = Vec::new();
    let corruptions = inspect::inspect(&log, |entry| entries.push(entry.index)).unwrap();
    assert_eq!(corruptions.len(), 1, "{corruptions:?}");
    assert_eq!(
        entries.len() as u64,
        *entries.last().unwrap(),
        "the new node lacks more than one entry"
    );
}

/// Simulates an admin who deletes all state stores, assuming that they can be rebuilt. The logs
/// must stay untouched, and one old snapshot is enough to recover.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_lost_every_state_store_keeps_its_messages() {
    let mut cluster = start_trimming(3).await;
    send_80(&cluster, 0).await;
    // Let retention run until nothing is left to delete.
    cluster.wait_for_retention_rounds(4).await;
    wait_for("every snapshot connects to every log", async || {
        let statuses = cluster.status(0).await;
        let first = statuses.iter().map(|status| status.message_first_index);
        let snapshot = statuses.iter().map(|status| status.snapshot_index).min();
        first.clone().min() > Some(10) && first.max() <= snapshot.map(|index| index + 1)
    })
    .await;
    cluster.stop_all().await;
    let data = cluster.data_dir(0).to_owned();
    std::fs::rename(data.join("snapshots"), data.join("kept")).unwrap();
    [1, 2].iter().for_each(|index| remove(&cluster.data_dir(*index).join("snapshots")));
    (0..3).for_each(|index| remove(&cluster.data_dir(index).join("state")));
    let logs = || (0..3).map(|index| segments(cluster.data_dir(index))).collect::<Vec<_>>();

    let before = logs();
    let starts = (0..3).map(|index| cluster.try_start_node(index));
    let starts = starts.map(|start| tokio::time::timeout(Duration::from_secs(3), start));
    let started = futures::future::join_all(starts).await;
    assert!(started.iter().all(Result::is_err), "the nodes must wait for each other");
    assert_eq!(logs(), before);

    remove(&data.join("snapshots"));
    std::fs::rename(data.join("kept"), data.join("snapshots")).unwrap();
    for index in 0..3 {
        cluster.start_node(index).await;
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_convergence().await;
    assert_serves_all_messages(&cluster, 1, "g-all").await;
}

/// Without a state store, Raft reads all entries on startup. The two nodes have different corrupt
/// entries, so each must serve an entry to the other while it is still starting.
#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_repair_each_other_on_startup_without_the_third() {
    let mut cluster = Cluster::start_with(3, |config| config.segment_bytes = 64 << 10).await;
    cluster.create_topic_and_group("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.wait_for_convergence().await;
    cluster.stop_all().await;
    for (index, segment) in [(0, 3), (1, 7)] {
        let data = cluster.data_dir(index);
        remove(&data.join("state"));
        remove(&data.join("snapshots"));
        flip_bit(&segments(data)[segment]);
    }
    let starts = [0, 1].map(|index| cluster.try_start_node(index));
    let started =
        tokio::time::timeout(cluster::TEST_TIMEOUT, futures::future::join_all(starts)).await;
    for (index, node) in started.expect("the nodes deadlocked on startup").into_iter().enumerate() {
        cluster.nodes[index] = Some(node.unwrap());
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_convergence().await;
}

/// The only node with data has no quorum, so the wiped nodes can never rejoin on their own.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_with_one_disk_left_reports_the_recovery_command() {
    for nodes in [2, 3] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.stop_all().await;
        let lost = 1..nodes as usize;
        lost.clone().for_each(|index| remove(cluster.data_dir(index)));
        for index in 0..nodes as usize {
            cluster.start_node(index).await;
        }
        for index in lost {
            wait_for("the status names the recovery command", async || {
                status_matches(&cluster, index, |node| has_problem(node, "raftmq cluster recover"))
                    .await
            })
            .await;
        }
    }
}

/// Starts three nodes whose messages are on disk but not cached in memory.
async fn start_with_cold_cache(scrub_interval: Duration) -> Cluster {
    let mut cluster = Cluster::start_with(3, |config| {
        config.segment_bytes = 64 << 10;
        config.scrub_interval = scrub_interval;
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = cluster.client(0).await;
    for number in 0..60 {
        let sent = vec![message("t", &format!("id-{number}"), &"x".repeat(BODY_BYTES))];
        assert_eq!(code(&cluster::send(&mut client, sent).await.status), Code::Ok);
    }
    cluster.wait_for_convergence().await;
    // Restart the nodes to clear their entry caches.
    cluster.stop_all().await;
    let starts = futures::future::join_all((0..3).map(|index| cluster.try_start_node(index))).await;
    cluster.nodes = starts.into_iter().map(Result::ok).collect();
    cluster.wait_until_ready().await;
    cluster
}

/// The backup reads the corrupt entry from a peer, and the file is repaired without waiting for the
/// next scrub (background check of all segments), which can take a week.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_found_by_a_backup_is_repaired() {
    let cluster = start_with_cold_cache(Duration::from_secs(7 * 86_400)).await;
    flip_bit(&segments(cluster.data_dir(1))[3]);
    let read = async || {
        let request =
            wire::ReadLogRequest { first_index: 0, next_index: u64::MAX, ..Default::default() };
        let log = cluster.admin(1).await.read_backup_log(request).await.unwrap();
        let mut chunks = log.into_inner();
        loop {
            match chunks.message().await {
                Ok(Some(_)) => (),
                end => return end.is_ok(),
            }
        }
    };
    assert!(read().await, "the node obtains the entry from a peer");
    let log = cluster.data_dir(1).join("log");
    wait_for("the file is repaired", async || inspect::inspect(&log, |_| ()).unwrap().is_empty())
        .await;
}

/// No client reads the corrupt entries and no node restarts, so only scrubbing (a background check
/// of all segments) can find them. One segment has the same corruption on all replicas, which must
/// not delay the repair of the others. The first segment is also corrupt on all replicas, but at a
/// different position on each.
#[tokio::test(flavor = "multi_thread")]
async fn scrubbing_finds_and_repairs_corruption_before_it_is_read() {
    let cluster = start_with_cold_cache(Duration::from_secs(1)).await;
    let log = cluster.data_dir(1).join("log");
    let corruption_count = || inspect::inspect(&log, |_| ()).unwrap().len();
    let closed = segments(cluster.data_dir(1)).len() - 1;
    for other in [0, 2] {
        flip_bit(&segments(cluster.data_dir(other))[closed / 2]);
        flip_bit_at(&segments(cluster.data_dir(other))[0], other + 1);
    }
    segments(cluster.data_dir(1))[..closed].iter().for_each(|path| flip_bit(path));
    assert!(corruption_count() > 1);
    wait_for("all segments but one are repaired", async || corruption_count() == 1).await;
}
