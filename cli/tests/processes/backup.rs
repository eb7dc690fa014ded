//! Tests that create a new broker group from a backup, or from the last surviving node of a group.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, eventually, spawn};
use crate::json::stored_parts;
use crate::recover::{check_recovered, copy, messages};

#[test]
fn backup_under_load_restores_every_message_and_offset() {
    let cluster = Cluster::start(3);
    let backup_dir = default_backup_dir(&cluster);
    cluster.ok("group create readers");
    for node in [0, 1, 2, 0] {
        cluster.send(node);
    }
    client("message receive t --group readers --count 2", &cluster.nodes[0].client());

    cluster.ok("topic create load");
    let back_up = || {
        eventually("the load is running", || {
            (messages(&cluster, "load").len() > 100).then_some(())
        });
        let before = messages(&cluster, "load");
        let status_field = |node: usize, field: &str| {
            eventually("the node responds", || cluster.status_of(node)?[field].as_u64())
        };
        // A backup contains only the entries that the follower serving it has applied.
        let applied = || (0..3).map(|node| status_field(node, "applied_index"));
        let index = applied().max();
        eventually("all nodes have caught up", || (applied().min() >= index).then_some(()));
        let term = status_field(0, "term");
        let created = cluster.ok(&format!("backup create {backup_dir}"));
        let leader = cluster.leader();
        let by_follower = created["node_id"] != cluster.nodes[leader].id;
        assert!(
            by_follower || status_field(leader, "term") != term,
            "a follower must serve the backup"
        );
        (before, created)
    };
    let (before, created) = std::thread::scope(|scope| {
        let backup = scope.spawn(back_up);
        while !backup.is_finished() {
            let report = cluster.load(0, 3).wait_with_output().unwrap().json();
            assert_eq!(report["errors"], 0, "{report}");
        }
        backup.join().unwrap()
    });

    let name = created["name"].as_str().unwrap();
    let mut restored = restore(&cluster, &format!("{backup_dir} --backup {name}"));
    let after = messages(&restored, "load");
    let all = messages(&cluster, "load");
    assert!(before.iter().all(|message| after.contains(message)), "a message is missing");
    assert!(after.iter().all(|message| all.contains(message)), "a message is unexpected");
    assert_eq!(messages(&restored, "t"), messages(&cluster, "t"));
    let lag =
        |cluster: &Cluster| cluster.ok("group describe readers")["total"]["lag_count"].clone();
    assert_eq!((lag(&restored), lag(&cluster)), (2.into(), 2.into()));

    // The restored group has a new id, so it cannot be mistaken for the original.
    assert_ne!(
        restored.group_status(0)["broker_group_id"],
        cluster.group_status(0)["broker_group_id"]
    );
    let has_backup = |cluster: &Cluster| {
        let metrics = cluster.nodes[0].http_get("/metrics");
        metrics.contains("\nraftmq_backup_age_seconds{")
    };
    eventually("the backup is recorded", || has_backup(&cluster).then_some(()));
    assert!(!has_backup(&restored));

    drop(cluster);
    check_recovered(&mut restored, &["t", "load"]);
}

#[test]
fn backups_are_atomic_and_incremental_and_verify_detects_corruption() {
    let cluster = Cluster::start(1);
    let backup_dir = default_backup_dir(&cluster);
    cluster.ok("topic create load");
    assert!(cluster.load(0, 3).wait_with_output().unwrap().status.success());
    let create = format!("backup create {backup_dir}");
    let list = || cluster.ok(&format!("backup list {backup_dir}")).as_array().unwrap().len();

    let mut interrupted = spawn(cluster.command(&format!("{create} --bytes-per-second 20000")));
    eventually("the backup has started", || (bytes_in(&backup_dir) > 0).then_some(()));
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    assert_eq!(list(), 0);

    cluster.ok(&create);
    let first_bytes = bytes_in(&backup_dir);
    cluster.send(0);
    cluster.ok(&create);
    let more_bytes = bytes_in(&backup_dir) - first_bytes;
    assert!(more_bytes < first_bytes / 2, "{more_bytes} more than {first_bytes} bytes");
    assert_eq!(list(), 2);

    let verify = format!("backup verify {backup_dir}");
    cluster.ok(&verify);
    let scratch = cluster.dir.path().join("scratch");
    std::fs::create_dir(&scratch).unwrap();
    let copies = || std::fs::read_dir(&scratch).unwrap().count();
    let slow = format!("{verify} --bytes-per-second 20000 --scratch {}", scratch.display());
    let mut interrupted = spawn(cluster.command(&slow));
    eventually("the scratch copy exists", || (copies() > 0).then_some(()));
    assert!(Command::new("kill").arg(interrupted.id().to_string()).status().unwrap().success());
    assert_eq!(interrupted.wait().unwrap().code(), Some(4));
    assert_eq!(copies(), 0, "the scratch copy holds messages and secret keys, and must be removed");

    let largest = files(&backup_dir).into_iter().max_by_key(|file| file.metadata().unwrap().len());
    let largest = largest.unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    let corrupt = cluster.cli(&verify);
    assert_eq!(corrupt.code(), 1);
    let name = largest.file_name().unwrap().to_str().unwrap();
    let stderr = corrupt.err();
    assert!(stderr.contains(&format!("files/{name}")) && stderr.contains("is corrupt"), "{stderr}");
}

#[test]
fn prune_leaves_a_restorable_backup_and_yields_to_a_running_one() {
    let cluster = Cluster::start(1);
    let backup_dir = default_backup_dir(&cluster);
    let create = format!("backup create {backup_dir}");
    for _ in 0..2 {
        cluster.send(0);
        cluster.ok(&create);
    }
    assert!(cluster.group_status(0)["backup_begun_ms"].as_u64().unwrap() > 0);
    assert_eq!(cluster.cli(&format!("backup prune {backup_dir} --execute")).code(), 2);
    let prune = format!("backup prune {backup_dir} --keep-within 0s");
    let before = bytes_in(&backup_dir);
    let preview = cluster.cli(&prune).preview();
    assert_eq!(preview["deleted"].as_array().unwrap().len(), 1);
    assert_eq!(bytes_in(&backup_dir), before);
    let execute = format!("{prune} --execute");
    assert_eq!(cluster.ok(&execute)["deleted"], preview["deleted"]);
    assert_eq!(preview["freed_bytes"], before - bytes_in(&backup_dir));
    assert_eq!(messages(&restore(&cluster, &backup_dir), "t"), messages(&cluster, "t"));

    let mut running = spawn(cluster.command(&format!("{create} --bytes-per-second 10")));
    eventually("the backup holds its lock", || {
        let mut all = paths(Path::new(&backup_dir)).into_iter();
        all.find(|path| path.extension().is_some_and(|extension| extension == "lock"))
    });
    let rejected = cluster.cli(&execute);
    running.kill().unwrap();
    running.wait().unwrap();
    assert_eq!(rejected.code(), 4, "{}", rejected.err());
}

#[test]
fn backup_of_a_node_on_older_disks_does_not_continue_the_abandoned_log() {
    let mut cluster = Cluster::start(1);
    let backup_dir = default_backup_dir(&cluster);
    let create = format!("backup create {backup_dir}");
    let older_disk = cluster.dir.path().join("older");
    let status_field = |cluster: &Cluster, field: &str| {
        eventually("the node responds", || cluster.status_of(0)?[field].as_u64())
    };
    cluster.nodes[0].stop();
    copy(&cluster.nodes[0].site.data_directory, &older_disk);
    cluster.run(0);
    cluster.send(0);
    cluster.ok(&create);
    let abandoned_term = status_field(&cluster, "term");
    let abandoned_index = status_field(&cluster, "applied_index");

    destroy_node(&mut cluster, 0);
    copy(&older_disk, &cluster.nodes[0].site.data_directory);
    cluster.run(0);
    eventually("the log is longer than the abandoned one", || {
        cluster.send(0);
        (status_field(&cluster, "applied_index") > abandoned_index).then_some(())
    });
    assert_eq!(status_field(&cluster, "term"), abandoned_term);
    cluster.ok(&create);

    let pruned = cluster.ok(&format!("backup prune {backup_dir} --keep-within 0s --execute"));
    assert_eq!(pruned["kept"].as_array().unwrap().len(), 2, "{pruned}");
    assert_eq!(messages(&restore(&cluster, &backup_dir), "t"), messages(&cluster, "t"));
}

#[test]
fn tiered_messages_are_restored_without_the_tiered_storage() {
    let (mut cluster, tier) = start_tiered();
    let backup_dir = default_backup_dir(&cluster);
    let endpoint = cluster.nodes[0].client();
    cluster.ok("topic create prices --type compacted");
    cluster.send(0);
    for price in ["1.07", "1.08"] {
        client(&format!("message send prices {price} --key EUR"), &endpoint);
    }
    client(&format!("message send t {} --count 50", "x".repeat(50_000)), &endpoint);
    wait_for_tiering(&cluster);
    let all = |cluster: &Cluster| [messages(cluster, "t"), messages(cluster, "prices")];
    let sent = all(&cluster);
    assert_eq!((sent[0].len(), sent[1].len()), (51, 1));
    assert_eq!(sent[1][0]["body"], "1.08");

    // The first backup omits the tiered segments, so the second must fetch them although it is
    // incremental.
    cluster.ok(&format!("backup create {backup_dir} --skip-tiered"));
    cluster.ok(&format!("backup create {backup_dir}"));
    // Later backups reuse the fetched segments: the next one must succeed although the tiered
    // objects are deleted and a restart has emptied the node's cache of them.
    cluster.nodes[0].stop();
    std::fs::remove_dir_all(&tier).unwrap();
    cluster.run(0);
    let create = format!("backup create {backup_dir}");
    eventually("another backup succeeds", || (cluster.cli(&create).code() == 0).then_some(()));
    assert_eq!(cluster.ok(&format!("backup verify {backup_dir}"))["unchecked_objects"], 0);

    let mut restored = Cluster::new(1);
    restored.options = cluster.options.clone();
    cluster.ok(&format!(
        "backup restore {backup_dir} --data-dir {}",
        restored.nodes[0].site.data_directory.display()
    ));
    destroy_node(&mut cluster, 0);
    restored.run(0);
    restored.wait_for_voters(&[1]);
    assert!(all(&restored) == sent, "messages are missing");

    // The restored group uploads the segments again, under its new broker group id.
    let first_segment = restored.nodes[0].site.data_directory.join(format!("log/{:020}.log", 0));
    restored.ok("topic create more");
    let more = format!("message send more {} --count 25", "x".repeat(50_000));
    client(&more, &restored.nodes[0].client());
    eventually("the restored segment is tiered", || (!first_segment.exists()).then_some(()));
    let group_id = restored.group_id(0);
    assert_eq!(paths(&tier), [tier.join(group_id)]);
    assert!(all(&restored) == sent, "messages are missing in the new objects");
    check_recovered(&mut restored, &["t", "prices"]);
}

#[test]
fn verify_checks_tiered_objects_or_reports_them_as_unchecked() {
    let (cluster, tier) = start_tiered();
    let backup_dir = default_backup_dir(&cluster);
    let tiered_storage_url = format!("--tiered-storage-url={}", tier.display());
    while !tier.exists() {
        cluster.fill(0);
    }
    wait_for_tiering(&cluster);
    cluster.ok(&format!("backup create {backup_dir} --skip-tiered"));

    let unchecked = cluster.ok(&format!("backup verify {backup_dir}"))["unchecked_objects"].clone();
    assert!(unchecked.as_u64().unwrap() > 0);
    let verify = format!("backup verify {backup_dir} {tiered_storage_url}");
    let checked = cluster.ok(&verify);
    assert_eq!(checked["tiered_objects"], unchecked);
    assert_eq!(checked["unchecked_objects"], 0);
    let first = paths(&paths(&tier)[0]).into_iter().min().unwrap();
    std::fs::remove_file(&first).unwrap();
    let missing_object = cluster.cli(&verify);
    assert_eq!(missing_object.code(), 1);
    let name = first.file_name().unwrap().to_str().unwrap();
    assert!(missing_object.err().contains(name), "{}", missing_object.err());
}

#[test]
fn group_is_restored_to_a_point_in_time() {
    let cluster = Cluster::start(1);
    let backup_dir = default_backup_dir(&cluster);
    let now = || {
        let pause = || std::thread::sleep(Duration::from_millis(300));
        pause();
        let now = prost_types::Timestamp::from(SystemTime::now()).to_string();
        pause();
        now
    };
    let back_up = || cluster.ok(&format!("backup create {backup_dir}"));

    cluster.send(0);
    let before_the_first = now();
    cluster.send(0);
    back_up();
    cluster.send(0);
    let between = now();
    cluster.send(0);
    back_up();
    for (until, count) in [
        (format!("--until {before_the_first}"), 1),
        (format!("--until {between}"), 3),
        (String::new(), 4),
    ] {
        let mut restored = restore(&cluster, &format!("{backup_dir} {until}"));
        assert_eq!(messages(&restored, "t").len(), count, "{until}");
        check_recovered(&mut restored, &["t"]);
    }
    let too_early =
        format!("{backup_dir} --until 2020-01-01T00:00:00Z --data-dir {backup_dir}-early");
    assert_eq!(cluster.cli(&format!("backup restore {too_early}")).code(), 3);
}

/// Exercises the recovery procedure for a permanently lost quorum.
#[test]
fn last_surviving_node_starts_a_new_group_and_others_join() {
    let mut cluster = Cluster::start(3);
    for node in 0..3 {
        cluster.send(node);
    }
    let sent = messages(&cluster, "t");
    eventually("the last node has caught up", || {
        let own = cluster.status_of(2)?;
        let leader = cluster.status_of(cluster.leader())?;
        (own["applied_index"] == leader["applied_index"]).then_some(())
    });
    let old_id = cluster.group_id(2);
    destroy_node(&mut cluster, 0);
    let data = cluster.nodes[2].site.data_directory.to_str().unwrap().to_owned();
    let recover = format!("cluster recover --data-dir {data}");
    assert_eq!(cluster.cli(&recover).code(), 4, "the node is still running");
    cluster.nodes[2].kill();
    let dry_run = cluster.ok(&recover);
    assert_eq!(
        (&dry_run["broker_group_id"], &dry_run["executed"]),
        (&old_id.clone().into(), &false.into())
    );
    assert_eq!(dry_run["nodes"][0]["node_id"], 3, "{dry_run}");

    let execute = |id: &str| format!("{recover} --execute --broker-group-id {id}");
    assert_eq!(cluster.cli(&execute("123")).code(), 2);
    let rejected = cluster.cli(&execute(&old_id));
    assert_eq!(rejected.code(), 4);
    assert!(rejected.err().contains("node 2 at"), "{}", rejected.err());
    destroy_node(&mut cluster, 1);
    assert_eq!(cluster.ok(&execute(&old_id))["executed"], true);

    cluster.run(2);
    cluster.wait_for_voters(&[3]);
    assert_eq!(messages(&cluster, "t"), sent);
    let new_id = cluster.group_id(2);
    assert_ne!(new_id, old_id);
    let origin = std::fs::read_to_string(Path::new(&data).join(format!("group-{new_id}")));
    assert!(origin.unwrap().contains(&old_id));
    eventually("the recovery is in the audit log", || {
        let words = ["audit", "raftmq cluster recover", old_id.as_str(), new_id.as_str()];
        let log = cluster.nodes[2].log();
        log.lines().any(|line| words.iter().all(|word| line.contains(*word))).then_some(())
    });
    check_recovered(&mut cluster, &["t"]);
}

/// Backs up `BACKUP_GB` GiB of messages (default: 10), and needs four times that in free space.
#[test]
#[ignore = "takes minutes: make extended JOB=cli"]
fn large_group_is_restored_completely() {
    let bytes = std::env::var("BACKUP_GB").map_or(10, |text| text.parse::<u64>().unwrap()) << 30;
    let cluster = Cluster::start(1);
    while cluster.status_of(0).unwrap()["log_bytes"].as_u64().unwrap() < bytes {
        cluster.fill(0);
    }
    let backup_dir = default_backup_dir(&cluster);
    let timed = |line: &str| {
        let started = Instant::now();
        cluster.ok(line);
        println!("{line}: {} s", started.elapsed().as_secs());
    };
    timed(&format!("backup create {backup_dir}"));
    timed(&format!("backup verify {backup_dir} --scratch {}", cluster.dir.path().display()));
    let restored = restore(&cluster, &backup_dir);
    let describe = |cluster: &Cluster| {
        let mut description = cluster.ok("topic describe t");
        // The send rate is a measurement of the running node, so a backup does not contain it.
        description["sent_bytes_per_second"] = 0.into();
        description
    };
    assert_eq!(describe(&restored), describe(&cluster));
    let newest = |cluster: &Cluster| -> Vec<_> {
        let peeked = cluster.ok("message peek t --count 1");
        peeked["messages"].as_array().unwrap().iter().map(stored_parts).collect()
    };
    assert_eq!(newest(&restored), newest(&cluster));
}

pub fn default_backup_dir(cluster: &Cluster) -> String {
    cluster.dir.path().join("backups").to_str().unwrap().to_owned()
}

/// Starts a single-node group with topic `t` that moves each closed segment to tiered storage
/// immediately. Also returns the tiered storage directory.
pub fn start_tiered() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(1);
    let tier = cluster.dir.path().join("tier");
    let options =
        ["--segment-size=1MiB", "--retention-check-interval=200ms", "--local-retention=0"];
    cluster.options = options.map(str::to_owned).to_vec();
    cluster.options.push(format!("--tiered-storage-url={}", tier.display()));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    (cluster, tier)
}

pub fn wait_for_tiering(cluster: &Cluster) {
    eventually("all closed segments are only in tiered storage", || {
        let mut segments = paths(&cluster.nodes[0].site.data_directory.join("log"));
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        (segments.len() == 1).then_some(())
    });
}

fn paths(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).unwrap().map(|item| item.unwrap().path()).collect()
}

/// Restores a backup into a new single-node group and starts it.
pub fn restore(from: &Cluster, backup: &str) -> Cluster {
    let mut restored = Cluster::new(1);
    let data = restored.nodes[0].site.data_directory.to_str().unwrap().to_owned();
    from.ok(&format!("backup restore {backup} --data-dir {data}"));
    restored.run(0);
    restored.wait_for_voters(&[1]);
    restored
}

/// Kills a node and deletes its data directory.
fn destroy_node(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].kill();
    std::fs::remove_dir_all(&cluster.nodes[node].site.data_directory).unwrap();
}

fn files(backup_dir: &str) -> Vec<PathBuf> {
    let items = std::fs::read_dir(Path::new(backup_dir).join("files"));
    items.into_iter().flatten().map(|item| item.unwrap().path()).collect()
}

fn bytes_in(backup_dir: &str) -> u64 {
    files(backup_dir).iter().map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}
