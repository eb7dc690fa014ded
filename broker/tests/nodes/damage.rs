//! Tests of recovery from corrupt or missing files, both from peers and on a single node.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use raftmq_broker::Applier;
use raftmq_broker::FlushMode;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::v2::Code;
use raftmq_raft_store::commit_log::inspect;
use raftmq_raft_store::offline::Recovery;
use raftmq_raft_store::offline::Survivor;
use raftmq_raft_store::offline::Target;

use crate::cluster;
use crate::cluster::Cluster;
use crate::cluster::code;
use crate::cluster::message;

const BODY_BYTES: usize = 10_000;

/// Defines one test for each way to corrupt the data directory of a stopped node.
macro_rules! damage_tests {
    ($check:ident: $($name:ident => $damage:expr,)*) => {
        $(
            #[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                $check($damage).await;
            }
        )*
    };
}

damage_tests! { assert_recovers_from_peers:
    a_node_recovers_its_newest_segment => |data| remove(&segments(data).pop().unwrap()),
    a_node_recovers_a_missing_closed_segment => |data| remove(&segments(data)[3]),
    a_node_recovers_a_corrupt_closed_segment => |data| flip(&segments(data)[2]),
    a_node_recovers_its_oldest_segments => |data| {
        segments(data)[..3].iter().for_each(|path| remove(path));
    },
    a_node_recovers_all_segments => |data| segments(data).iter().for_each(|path| remove(path)),
    a_node_recovers_its_log_directory => |data| remove(&data.join("log")),
    a_node_recovers_from_a_lost_vote => |data| remove(&data.join("log/meta")),
    a_node_recovers_its_state_store => |data| remove(&data.join("state")),
    a_node_recovers_half_of_its_state_store => |data| {
        let tables = files(&files(&data.join("state")).pop().unwrap());
        tables.iter().step_by(2).for_each(|path| remove(path));
    },
    a_node_recovers_its_state_store_and_snapshots => |data| {
        remove(&data.join("state"));
        remove(&data.join("snapshots"));
    },
}

damage_tests! { assert_single_node_continues:
    a_single_node_continues_without_its_newest_segment => |data| {
        remove(&segments(data).pop().unwrap());
    },
    a_single_node_continues_with_a_corrupt_vote => |data| flip(&data.join("log/meta")),
    a_single_node_continues_without_its_vote => |data| remove(&data.join("log/meta")),
}

fn remove(path: &Path) {
    if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) }.unwrap();
}

/// Flips a bit in the middle of a file.
fn flip(path: &Path) {
    flip_after(path, 2);
}

/// Flips a bit at `quarters` quarters of the file's length.
fn flip_after(path: &Path, quarters: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    let place = bytes.len() / 4 * quarters;
    bytes[place] ^= 1;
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

/// Transfers leadership to node `number`, and asserts that it serves every retained message.
async fn holds_every_message(cluster: &Cluster, number: usize, group: &str) {
    wait_for("the node is the leader", async || {
        let leader = cluster.leader().await;
        let request =
            wire::TransferLeaderCommand { to_node_id: number as u64 + 1, ..Default::default() };
        // The transfer is rejected until the leader has made the node a voter again.
        let _ = cluster.admin(leader).await.transfer_leader(request).await;
        leader == number
    })
    .await;
    let group_request = wire::CreateGroupRequest { name: group.into(), ..Default::default() };
    cluster.admin(number).await.create_group(group_request).await.unwrap();
    let kept = cluster.kept(number, "t").await;
    assert!(kept > 30, "only {kept} messages are retained");
    let (mut client, mut read) = (cluster.client(number).await, 0);
    wait_for("every retained message is read", async || {
        let messages = cluster::receive(&mut client, "t", group, Duration::ZERO).await;
        assert!(messages.iter().all(|message| message.body.len() == BODY_BYTES));
        read += messages.len() as u64;
        // Retention may delete more messages during the test.
        read >= cluster.kept(number, "t").await
    })
    .await;
}

/// Returns whether `condition` holds for the status that node `number` reports for itself.
async fn status(
    cluster: &Cluster,
    number: usize,
    condition: impl Fn(&wire::NodeStatusResponse) -> bool,
) -> bool {
    let statuses = cluster.status(number).await;
    statuses.iter().any(|status| status.node_id == number as u64 + 1 && condition(status))
}

async fn wait_for(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = std::time::Instant::now();
    while !condition().await {
        assert!(started.elapsed() < cluster::PATIENCE, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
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
    cluster.create("t", "g").await;
    cluster
}

async fn send_80(cluster: &Cluster, round: usize) {
    let mut client = cluster.client(cluster.leader().await).await;
    for number in 0..80 {
        let sent = vec![message("t", &format!("id-{round}-{number}"), &"x".repeat(BODY_BYTES))];
        let answer = cluster::send(&mut client, sent).await;
        assert_eq!(code(&answer.status), Code::Ok, "{answer:?}");
    }
}

/// Corrupts a follower, and asserts that it becomes a voter again and can serve every message.
async fn assert_recovers_from_peers(damage: fn(&Path)) {
    let mut cluster = start_trimming(3).await;
    let victim = (cluster.leader().await + 1) % 3;
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status(&cluster, victim, |status| status.message_first_index > 10).await
    })
    .await;
    cluster.stop_node(victim).await;
    damage(cluster.data(victim));
    cluster.start_node(victim).await;
    wait_for("the node is a voter", async || {
        status(&cluster, victim, |status| status.membership == "voter").await
    })
    .await;
    cluster.agree().await;
    holds_every_message(&cluster, victim, "reader").await;
    // The recovered node has the same segment boundaries as the leader.
    let files = segments(cluster.data(victim));
    let sizes = Vec::from_iter(files.iter().filter_map(|it| Some(it.metadata().ok()?.len())));
    assert!(sizes.iter().all(|bytes| *bytes < 128 << 10), "{sizes:?}");
}

/// Simulates a wrong mount or copy. The foreign state is ahead of the log, which the node must not
/// mistake for lost log entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_does_not_use_the_tables_or_snapshots_of_another_group() {
    let mut cluster = start_trimming(3).await;
    for (round, names) in [&["state", "snapshots"][..], &["snapshots"]].into_iter().enumerate() {
        send_80(&cluster, round).await;
        let victim = (cluster.leader().await + 1) % 3;
        wait_for("old segments are deleted", async || {
            status(&cluster, victim, |status| status.message_first_index > 10).await
        })
        .await;
        let mut statuses = cluster.status(victim).await.into_iter();
        let before = statuses.find(|status| status.node_id == victim as u64 + 1).unwrap();
        cluster.stop_node(victim).await;

        let mut other = Cluster::start(1).await;
        while status(&other, 0, |status| status.term <= before.term).await {
            other.stop_node(0).await;
            other.start_node(0).await;
            other.ready().await;
        }
        other.create("other", "g").await;
        other.admin(0).await.trigger_snapshot(wire::TriggerSnapshotRequest {}).await.unwrap();
        other.stop_all().await;
        for name in names {
            let own = cluster.data(victim).join(name);
            remove(&own);
            std::fs::rename(other.data(0).join(name), own).unwrap();
        }

        cluster.start_node(victim).await;
        wait_for("the node has its previous volume ID", async || {
            status(&cluster, victim, |status| status.volume_id == before.volume_id).await
        })
        .await;
        cluster.agree().await;
        holds_every_message(&cluster, victim, &format!("g-{round}")).await;
    }
}

/// Snapshots share files with the state store, so the leader could offer the same corrupt snapshot
/// forever.
#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_node_comes_back_although_the_tables_of_the_leader_are_damaged() {
    let mut cluster = start_trimming(3).await;
    send_80(&cluster, 0).await;
    let leader = cluster.leader().await;
    wait_for("old segments are deleted", async || {
        status(&cluster, leader, |status| status.message_first_index > 10).await
    })
    .await;
    let victim = (leader + 1) % 3;
    cluster.stop_node(victim).await;
    remove(cluster.data(victim));
    let snapshot = wire::TriggerSnapshotRequest {};
    cluster.admin(leader).await.trigger_snapshot(snapshot).await.unwrap();
    let mut tables = files(&files(&cluster.data(leader).join("state")).pop().unwrap());
    tables.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    tables.sort_by_key(|path| path.metadata().unwrap().len());
    // Modify the file in place, so that its hard links in snapshots are corrupt too.
    let table = std::fs::OpenOptions::new().read(true).write(true).open(tables.pop().unwrap());
    let (table, mut byte) = (table.unwrap(), [0]);
    let middle = table.metadata().unwrap().len() / 2;
    table.read_exact_at(&mut byte, middle).unwrap();
    table.write_all_at(&[byte[0] ^ 1], middle).unwrap();

    cluster.start_node(victim).await;
    wait_for("the node is a voter again", async || {
        status(&cluster, victim, |status| status.membership == "voter").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_makes_damaged_tables_again() {
    let mut cluster = start_trimming(1).await;
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status(&cluster, 0, |status| status.message_first_index > 10).await
    })
    .await;
    cluster.stop_node(0).await;
    let mut tables = files(&files(&cluster.data(0).join("state")).pop().unwrap());
    tables.retain(|path| path.extension().is_some_and(|extension| extension == "sst"));
    // Modify the files in place, so that their hard links in snapshots are corrupt too.
    for path in &tables {
        std::fs::OpenOptions::new().write(true).open(path).unwrap().set_len(100).unwrap();
    }
    cluster.start_node(0).await;
    cluster.ready().await;
    holds_every_message(&cluster, 0, "g-0").await;
}

/// The state store is the only description of the contents of the correct log.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_keeps_its_tables_beside_the_log_of_another_group() {
    let (mut cluster, mut other) = (start_trimming(1).await, Cluster::start(1).await);
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status(&cluster, 0, |status| status.message_first_index > 10).await
    })
    .await;
    cluster.stop_node(0).await;
    other.stop_node(0).await;
    let (log, kept) = (cluster.data(0).join("log"), cluster.data(0).join("kept"));
    std::fs::rename(&log, &kept).unwrap();
    std::fs::rename(other.data(0).join("log"), &log).unwrap();
    assert!(cluster.try_to_start(0).await.is_err());
    remove(&log);
    std::fs::rename(&kept, &log).unwrap();
    cluster.start_node(0).await;
    cluster.ready().await;
    holds_every_message(&cluster, 0, "g-0").await;
}

/// The log disk may not be mounted, for example. The node must not replace its broker group with an
/// empty one.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_does_not_start_without_its_log() {
    for flush in [FlushMode::Sync, FlushMode::Async] {
        let mut cluster = Cluster::start_with(1, |config| config.flush = flush).await;
        cluster.create("t", "g").await;
        let sent = cluster::send(&mut cluster.client(0).await, vec![message("t", "id", "x")]).await;
        assert_eq!(code(&sent.status), Code::Ok);
        cluster.stop_node(0).await;
        let (log, kept) = (cluster.data(0).join("log"), cluster.data(0).join("kept"));
        std::fs::rename(&log, &kept).unwrap();
        for _ in 0..2 {
            assert!(cluster.try_to_start(0).await.is_err(), "{flush:?}");
        }
        remove(&log);
        std::fs::rename(&kept, &log).unwrap();
        cluster.start_node(0).await;
        cluster.ready().await;
        assert_eq!(cluster.kept(0, "t").await, 1, "{flush:?}");
    }
}

/// Corrupts the only node of a broker group, and asserts that it serves the remaining messages
/// after an offline recovery.
async fn assert_single_node_continues(lose: fn(&Path)) {
    let mut cluster = Cluster::start_with(1, |config| config.segment_bytes = 64 << 10).await;
    cluster.create("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    lose(cluster.data(0));
    let refused = cluster.try_to_start(0).await.err().unwrap().to_string();
    assert!(refused.contains("`raftmq cluster recover`"), "{refused}");
    let survivor = Survivor::read(cluster.data(0), |_| ()).unwrap();
    assert!(survivor.group_id > 0 && !survivor.damages.is_empty());
    let (target, mut recovery) = (Target::replacing(&survivor).unwrap(), Recovery::default());
    recovery.add_survivor(&survivor).unwrap();
    let report = Box::pin(recovery.run(&target, Applier::for_recovery())).await.unwrap();
    target.commit(&report, "of a test").unwrap();
    drop(survivor);
    cluster.start_node(0).await;
    cluster.ready().await;
    send_80(&cluster, 1).await;
    let (mut client, mut ids) = (cluster.client(0).await, BTreeSet::new());
    wait_for("the remaining messages are received", async || {
        let messages = cluster::receive(&mut client, "t", "g", Duration::from_secs(1)).await;
        ids.extend(messages.into_iter().map(|it| it.system_properties.unwrap().message_id));
        ids.len() > 140
    })
    .await;
    // The admin API also returns the remaining messages, even if the first requested ones are lost.
    let mut admin = cluster.admin(0).await;
    let mut peek = wire::PeekMessagesRequest {
        topic: "t".into(),
        offset: Some(0),
        count: 100,
        ..Default::default()
    };
    let all = admin.peek_messages(peek.clone()).await.unwrap().into_inner().messages;
    let queue_ids = all.into_iter().map(|it| it.system_properties.unwrap().queue_id);
    peek.count = 1;
    let first = admin.peek_messages(peek).await.unwrap().into_inner().messages;
    assert_eq!(first.len(), BTreeSet::from_iter(queue_ids).len());
    let find = wire::FindMessagesRequest {
        topic: "t".into(),
        by: Some(By::Stored(wire::TimeRange { from_ms: 0, to_ms: u64::MAX })),
        count: 1,
        ..Default::default()
    };
    let found = admin.find_messages(find).await.unwrap().into_inner().messages;
    assert_eq!(found.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_continues_without_its_oldest_segment_once_the_loss_is_accepted() {
    let mut cluster = Cluster::start_with(1, |config| config.segment_bytes = 64 << 10).await;
    cluster.create("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    remove(&segments(cluster.data(0))[0]);
    cluster.start_node(0).await;
    cluster.ready().await;
    let lost = accept_losses(&cluster).await as usize;
    assert!((1..20).contains(&lost), "{lost}");
    let (mut client, mut count) = (cluster.client(0).await, 0);
    wait_for("all other messages are received", async || {
        count += cluster::receive(&mut client, "t", "g", Duration::from_secs(1)).await.len();
        count + lost == 80
    })
    .await;
}

/// Waits until node 0 lists unavailable entries, and accepts their loss. Returns the number of lost
/// messages.
pub(super) async fn accept_losses(cluster: &Cluster) -> u64 {
    let (mut admin, mut ranges) = (cluster.admin(0).await, Vec::new());
    wait_for("the entries are listed as unavailable", async || {
        ranges =
            admin.list_losses(wire::ListLossesRequest {}).await.unwrap().into_inner().unavailable;
        !ranges.is_empty()
    })
    .await;
    admin.accept_loss(wire::AcceptLossRequest { ranges }).await.unwrap().into_inner().lost_messages
}

/// Raft reads an entry from the oldest segment on startup.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_alone_starts_although_its_oldest_segment_is_empty() {
    let mut cluster = start_trimming(1).await;
    send_80(&cluster, 0).await;
    wait_for("old segments are deleted", async || {
        status(&cluster, 0, |status| status.message_first_index > 10).await
    })
    .await;
    cluster.stop_node(0).await;
    std::fs::write(&segments(cluster.data(0))[0], "").unwrap();
    cluster.start_node(0).await;
    cluster.ready().await;
    send_80(&cluster, 1).await;
}

/// No node can repair the corrupt message, but it must not prevent the replication of the other
/// messages.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_be_added_to_one_that_has_a_damaged_message() {
    let mut cluster = Cluster::start_with(2, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_interval = Duration::from_millis(200);
        // The first node forms a single-node broker group.
        config.members.truncate(config.node_id as usize);
    })
    .await;
    cluster.create("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.stop_node(0).await;
    flip(&segments(cluster.data(0))[3]);
    cluster.start_node(0).await;
    cluster.ready().await;
    let peer_address = cluster.configs[1].peer_listen.clone();
    let request = wire::AddNodeRequest { peer_address, ..Default::default() };
    wait_for("the new node is a voter", async || {
        let added = cluster.admin(0).await.add_node(request.clone()).await;
        added.is_ok_and(|added| added.get_ref().done)
    })
    .await;
    wait_for("the new node reports the corruption", async || {
        status(&cluster, 1, |status| status.trouble.contains("damaged")).await
    })
    .await;
    cluster.agree().await;
    cluster.stop_all().await;
    let (log, mut entries) = (cluster.data(1).join("log"), Vec::new());
    let damages = inspect::inspect(&log, |entry| entries.push(entry.index)).unwrap();
    assert_eq!(damages.len(), 1, "{damages:?}");
    assert_eq!(entries.len() as u64, *entries.last().unwrap(), "the new node lacks more than one entry");
}

/// Simulates an admin who deletes all state stores, assuming that they can be rebuilt. The logs
/// must stay untouched, and one old snapshot is enough to recover.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_without_any_tables_keeps_its_messages() {
    let mut cluster = start_trimming(3).await;
    send_80(&cluster, 0).await;
    // Let retention run until nothing is left to delete.
    tokio::time::sleep(Duration::from_secs(1)).await;
    wait_for("every snapshot connects to every log", async || {
        let statuses = cluster.status(0).await;
        let first = statuses.iter().map(|status| status.message_first_index);
        let snapshot = statuses.iter().map(|status| status.snapshot_index).min();
        first.clone().min() > Some(10) && first.max() <= snapshot.map(|index| index + 1)
    })
    .await;
    cluster.stop_all().await;
    let data = cluster.data(0).to_owned();
    std::fs::rename(data.join("snapshots"), data.join("kept")).unwrap();
    [1, 2].iter().for_each(|number| remove(&cluster.data(*number).join("snapshots")));
    (0..3).for_each(|number| remove(&cluster.data(number).join("state")));
    let logs = || (0..3).map(|number| segments(cluster.data(number))).collect::<Vec<_>>();

    let before = logs();
    let starts = (0..3).map(|number| cluster.try_to_start(number));
    let starts = starts.map(|start| tokio::time::timeout(Duration::from_secs(3), start));
    let started = futures::future::join_all(starts).await;
    assert!(started.iter().all(Result::is_err), "the nodes must wait for each other");
    assert_eq!(logs(), before);

    remove(&data.join("snapshots"));
    std::fs::rename(data.join("kept"), data.join("snapshots")).unwrap();
    for number in 0..3 {
        cluster.start_node(number).await;
    }
    cluster.ready().await;
    cluster.agree().await;
    holds_every_message(&cluster, 1, "g-all").await;
}

/// Without a state store, Raft reads all entries on startup, so each node needs an entry from the
/// other.
#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_that_need_entries_of_each_other_start_without_the_third() {
    let mut cluster = Cluster::start_with(3, |config| config.segment_bytes = 64 << 10).await;
    cluster.create("t", "g").await;
    send_80(&cluster, 0).await;
    cluster.agree().await;
    cluster.stop_all().await;
    for (number, damaged) in [(0, 3), (1, 7)] {
        let data = cluster.data(number);
        remove(&data.join("state"));
        remove(&data.join("snapshots"));
        flip(&segments(data)[damaged]);
    }
    let starts = [0, 1].map(|number| cluster.try_to_start(number));
    let started = tokio::time::timeout(cluster::PATIENCE, futures::future::join_all(starts)).await;
    for (number, node) in started.expect("the nodes deadlocked on startup").into_iter().enumerate() {
        cluster.nodes[number] = Some(node.unwrap());
    }
    cluster.ready().await;
    cluster.agree().await;
}

/// One node cannot elect a leader or commit anything.
#[tokio::test(flavor = "multi_thread")]
async fn the_trouble_of_a_group_with_one_disk_left_says_what_to_do() {
    for nodes in [2, 3] {
        let mut cluster = Cluster::start(nodes).await;
        cluster.stop_all().await;
        let lost = 1..nodes as usize;
        lost.clone().for_each(|number| remove(cluster.data(number)));
        for number in 0..nodes as usize {
            cluster.start_node(number).await;
        }
        for number in lost {
            wait_for("the status names the recovery command", async || {
                status(&cluster, number, |it| it.trouble.contains("raftmq cluster recover")).await
            })
            .await;
        }
    }
}

/// Starts three nodes whose messages are on disk but not cached in memory.
async fn start_unread(scrub_interval: Duration) -> Cluster {
    let mut cluster = Cluster::start_with(3, |config| {
        config.segment_bytes = 64 << 10;
        config.scrub_interval = scrub_interval;
    })
    .await;
    cluster.create("t", "g").await;
    let mut client = cluster.client(0).await;
    for number in 0..60 {
        let sent = vec![message("t", &format!("id-{number}"), &"x".repeat(BODY_BYTES))];
        assert_eq!(code(&cluster::send(&mut client, sent).await.status), Code::Ok);
    }
    cluster.agree().await;
    // Restart the nodes to clear their entry caches.
    cluster.stop_all().await;
    let starts = futures::future::join_all((0..3).map(|number| cluster.try_to_start(number))).await;
    cluster.nodes = starts.into_iter().map(Result::ok).collect();
    cluster.ready().await;
    cluster
}

/// Otherwise every backup would fail until the next scrub, which can take a week.
#[tokio::test(flavor = "multi_thread")]
async fn damage_that_a_backup_finds_is_repaired() {
    let cluster = start_unread(Duration::from_secs(7 * 86_400)).await;
    flip(&segments(cluster.data(1))[3]);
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
    let log = cluster.data(1).join("log");
    wait_for("the file is repaired", async || inspect::inspect(&log, |_| ()).unwrap().is_empty())
        .await;
}

/// No client reads the corrupt entries, and no node restarts. One segment has the same corruption
/// on all replicas, which must not delay the repair of the others. The first segment is also
/// corrupt on all replicas, but at a different position on each.
#[tokio::test(flavor = "multi_thread")]
async fn damage_is_found_and_repaired_before_somebody_needs_the_entries() {
    let cluster = start_unread(Duration::from_secs(1)).await;
    let log = cluster.data(1).join("log");
    let damages = || inspect::inspect(&log, |_| ()).unwrap().len();
    let closed = segments(cluster.data(1)).len() - 1;
    for other in [0, 2] {
        flip(&segments(cluster.data(other))[closed / 2]);
        flip_after(&segments(cluster.data(other))[0], other + 1);
    }
    segments(cluster.data(1))[..closed].iter().for_each(|path| flip(path));
    assert!(damages() > 1);
    wait_for("all segments but one are repaired", async || damages() == 1).await;
}
