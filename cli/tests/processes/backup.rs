//! Tests that create a new broker group from a backup, or from the last surviving node of a group.

use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::time::Instant;
use std::time::SystemTime;

use crate::cluster::Cluster;
use crate::cluster::Outcome;
use crate::cluster::client;
use crate::cluster::spawn;
use crate::cluster::wait_for;
use crate::recover::check_recovered;
use crate::recover::messages;

#[test]
fn a_group_is_backed_up_under_load_and_comes_back_with_every_message_and_offset() {
    let cluster = Cluster::start(3);
    let place = place(&cluster);
    cluster.ok("group create readers");
    for node in [0, 1, 2, 0] {
        cluster.send(node);
    }
    client("message receive t --group readers --count 2", &cluster.nodes[0].client());

    cluster.ok("topic create load");
    let back_up = || {
        wait_for("the load is running", || (messages(&cluster, "load").len() > 100).then_some(()));
        let before = messages(&cluster, "load");
        let of = |node: usize, field: &str| {
            wait_for("the node responds", || cluster.status_of(node)?[field].as_u64())
        };
        // A backup contains only the entries that the follower serving it has applied.
        let applied = || (0..3).map(|node| of(node, "applied_index"));
        let index = applied().max();
        wait_for("all nodes have caught up", || (applied().min() >= index).then_some(()));
        let term = of(0, "term");
        let made = cluster.ok(&format!("backup create {place}"));
        let leader = cluster.leader();
        let by_follower = made["node_id"] != cluster.nodes[leader].id;
        assert!(by_follower || of(leader, "term") != term, "a follower must serve the backup");
        (before, made)
    };
    let (before, made) = std::thread::scope(|scope| {
        let backup = scope.spawn(back_up);
        while !backup.is_finished() {
            let report = cluster.load(0, 3).wait_with_output().unwrap().json();
            assert_eq!(report["errors"], 0, "{report}");
        }
        backup.join().unwrap()
    });

    let name = made["name"].as_str().unwrap();
    let mut restored = restore(&cluster, &format!("{place} --backup {name}"));
    let (after, all) = (messages(&restored, "load"), messages(&cluster, "load"));
    assert!(before.iter().all(|message| after.contains(message)), "a message is missing");
    assert!(after.iter().all(|message| all.contains(message)), "a message is unexpected");
    assert_eq!(messages(&restored, "t"), messages(&cluster, "t"));
    let lag =
        |cluster: &Cluster| cluster.ok("group describe readers")["total"]["lag_count"].clone();
    assert_eq!((lag(&restored), lag(&cluster)), (2.into(), 2.into()));

    // The restored group has a new id, so it cannot be mistaken for the original.
    assert_ne!(restored.broker_group_of(0)["group_id"], cluster.broker_group_of(0)["group_id"]);
    let has_backup = |cluster: &Cluster| {
        let metrics = cluster.nodes[0].http_get("/metrics");
        metrics.contains("\nraftmq_backup_age_seconds{")
    };
    wait_for("the backup is recorded", || has_backup(&cluster).then_some(()));
    assert!(!has_backup(&restored));

    drop(cluster);
    check_recovered(&mut restored, &["t", "load"]);
}

#[test]
fn an_interrupted_backup_is_none_the_next_copies_what_is_new_and_damage_is_found() {
    let cluster = Cluster::start(1);
    let place = place(&cluster);
    cluster.ok("topic create load");
    assert!(cluster.load(0, 3).wait_with_output().unwrap().status.success());
    let create = format!("backup create {place}");
    let list = || cluster.ok(&format!("backup list {place}")).as_array().unwrap().len();

    let mut interrupted = spawn(cluster.command(&format!("{create} --bytes-per-second 20000")));
    wait_for("the backup has started", || (bytes_in(&place) > 0).then_some(()));
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    assert_eq!(list(), 0);

    cluster.ok(&create);
    let first_bytes = bytes_in(&place);
    cluster.send(0);
    cluster.ok(&create);
    let more_bytes = bytes_in(&place) - first_bytes;
    assert!(more_bytes < first_bytes / 2, "{more_bytes} more than {first_bytes} bytes");
    assert_eq!(list(), 2);

    let verify = format!("backup verify {place}");
    cluster.ok(&verify);
    let scratch = cluster.dir.path().join("scratch");
    std::fs::create_dir(&scratch).unwrap();
    let copies = || std::fs::read_dir(&scratch).unwrap().count();
    let slow = format!("{verify} --bytes-per-second 20000 --scratch {}", scratch.display());
    let mut interrupted = spawn(cluster.command(&slow));
    wait_for("the scratch copy exists", || (copies() > 0).then_some(()));
    assert!(Command::new("kill").arg(interrupted.id().to_string()).status().unwrap().success());
    assert_eq!(interrupted.wait().unwrap().code(), Some(4));
    assert_eq!(copies(), 0, "the scratch copy holds messages and secret keys, and must be removed");

    let largest = files(&place).into_iter().max_by_key(|file| file.metadata().unwrap().len());
    let largest = largest.unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&largest, bytes).unwrap();
    let damaged = cluster.cli(&verify);
    assert_eq!(damaged.code(), 1);
    let name = largest.file_name().unwrap().to_str().unwrap();
    let told = damaged.err();
    assert!(told.contains(&format!("files/{name}")) && told.contains("is damaged"), "{told}");
}

#[test]
fn old_messages_come_back_without_the_objects_of_tiered_storage() {
    let (mut cluster, tier) = start_tiered();
    let (place, endpoint) = (place(&cluster), cluster.nodes[0].client());
    cluster.ok("topic create prices --type compacted");
    cluster.send(0);
    for price in ["1.07", "1.08"] {
        client(&format!("message send prices {price} --key EUR"), &endpoint);
    }
    client(&format!("message send t {} --count 50", "x".repeat(50_000)), &endpoint);
    wait_until_tiered(&cluster);
    let all = |cluster: &Cluster| [messages(cluster, "t"), messages(cluster, "prices")];
    let sent = all(&cluster);
    assert_eq!((sent[0].len(), sent[1].len()), (51, 1));
    assert_eq!(sent[1][0]["body"], "1.08");

    // The second backup must not treat the `--skip-tiered` backup as complete.
    cluster.ok(&format!("backup create {place} --skip-tiered"));
    cluster.ok(&format!("backup create {place}"));
    // Tiered segments are fetched only once: the next backup must succeed although the cache is
    // empty and the objects are gone.
    cluster.nodes[0].stop();
    std::fs::remove_dir_all(&tier).unwrap();
    cluster.run(0);
    let create = format!("backup create {place}");
    wait_for("another backup succeeds", || (cluster.cli(&create).code() == 0).then_some(()));
    assert_eq!(cluster.ok(&format!("backup verify {place}"))["unchecked_objects"], 0);

    let mut restored = Cluster::new(1);
    restored.options = cluster.options.clone();
    cluster.ok(&format!("backup restore {place} --data-dir {}", restored.nodes[0].dir.display()));
    lose(&mut cluster, 0);
    restored.run(0);
    restored.wait_for_voters(&[1]);
    assert!(all(&restored) == sent, "messages are missing");

    // The restored group uploads the segments again, under its new group id.
    let first_segment = restored.nodes[0].dir.join(format!("log/{:020}.log", 0));
    restored.ok("topic create more");
    let more = format!("message send more {} --count 25", "x".repeat(50_000));
    client(&more, &restored.nodes[0].client());
    wait_for("the restored segment is tiered", || (!first_segment.exists()).then_some(()));
    let group_id = restored.broker_group_of(0)["group_id"].clone();
    assert_eq!(paths(&tier), [tier.join(group_id.as_str().unwrap())]);
    assert!(all(&restored) == sent, "messages are missing in the new objects");
    check_recovered(&mut restored, &["t", "prices"]);
}

#[test]
fn verify_looks_for_old_messages_in_tiered_storage_or_says_that_it_did_not() {
    let (cluster, tier) = start_tiered();
    let (place, tier_to) = (place(&cluster), format!("--tier-to={}", tier.display()));
    while !tier.exists() {
        cluster.fill(0);
    }
    wait_until_tiered(&cluster);
    cluster.ok(&format!("backup create {place} --skip-tiered"));

    let unchecked = cluster.ok(&format!("backup verify {place}"))["unchecked_objects"].clone();
    assert!(unchecked.as_u64().unwrap() > 0);
    let verify = format!("backup verify {place} {tier_to}");
    let checked = cluster.ok(&verify);
    assert_eq!(checked["tiered_objects"], unchecked);
    assert_eq!(checked["unchecked_objects"], 0);
    let first = paths(&paths(&tier)[0]).into_iter().min().unwrap();
    std::fs::remove_file(&first).unwrap();
    let lacking = cluster.cli(&verify);
    assert_eq!(lacking.code(), 1);
    let name = first.file_name().unwrap().to_str().unwrap();
    assert!(lacking.err().contains(name), "{}", lacking.err());
}

#[test]
fn a_group_comes_back_as_it_was_at_a_time() {
    let cluster = Cluster::start(1);
    let place = place(&cluster);
    let now = || {
        let pause = || std::thread::sleep(Duration::from_millis(300));
        pause();
        let now = prost_types::Timestamp::from(SystemTime::now()).to_string();
        pause();
        now
    };
    let back_up = || cluster.ok(&format!("backup create {place}"));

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
        let mut restored = restore(&cluster, &format!("{place} {until}"));
        assert_eq!(messages(&restored, "t").len(), count, "{until}");
        check_recovered(&mut restored, &["t"]);
    }
    let too_early = format!("{place} --until 2020-01-01T00:00:00Z --data-dir {place}-early");
    assert_eq!(cluster.cli(&format!("backup restore {too_early}")).code(), 3);
}

/// Exercises the recovery procedure for a permanently lost quorum.
#[test]
fn the_node_that_is_left_begins_a_new_group_and_others_join_it() {
    let mut cluster = Cluster::start(3);
    for node in 0..3 {
        cluster.send(node);
    }
    let sent = messages(&cluster, "t");
    wait_for("the last node has caught up", || {
        let (own, leader) = (cluster.status_of(2)?, cluster.status_of(cluster.leader())?);
        (own["applied_index"] == leader["applied_index"]).then_some(())
    });
    let old_id = cluster.broker_group_of(2)["group_id"].as_str().unwrap().to_owned();
    lose(&mut cluster, 0);
    let data = cluster.nodes[2].dir.to_str().unwrap().to_owned();
    let recover = format!("cluster recover --data-dir {data}");
    assert_eq!(cluster.cli(&recover).code(), 4, "the node is still running");
    cluster.nodes[2].kill();
    let seen = cluster.ok(&recover);
    assert_eq!((&seen["group_id"], &seen["executed"]), (&old_id.clone().into(), &false.into()));
    assert_eq!(seen["nodes"][0]["node_id"], 3, "{seen}");

    let execute = |id: &str| format!("{recover} --execute --group-id {id}");
    assert_eq!(cluster.cli(&execute("123")).code(), 2);
    let refused = cluster.cli(&execute(&old_id));
    assert_eq!(refused.code(), 4);
    assert!(refused.err().contains("node 2 at"), "{}", refused.err());
    lose(&mut cluster, 1);
    assert_eq!(cluster.ok(&execute(&old_id))["executed"], true);

    cluster.run(2);
    cluster.wait_for_voters(&[3]);
    assert_eq!(messages(&cluster, "t"), sent);
    let new_id = cluster.broker_group_of(2)["group_id"].as_str().unwrap().to_owned();
    assert_ne!(new_id, old_id);
    let origin = std::fs::read_to_string(Path::new(&data).join(format!("group-{new_id}")));
    assert!(origin.unwrap().contains(&old_id));
    wait_for("the recovery is in the audit log", || {
        let words = ["audit", "raftmq cluster recover", old_id.as_str(), new_id.as_str()];
        let log = cluster.nodes[2].log();
        log.lines().any(|line| words.iter().all(|word| line.contains(*word))).then_some(())
    });
    check_recovered(&mut cluster, &["t"]);
}

/// Backs up `BACKUP_GB` GiB of messages (default: 10), and needs four times that in free space.
#[test]
#[ignore = "takes minutes: make extended SHARD=large"]
fn a_large_group_comes_back_whole() {
    let bytes = std::env::var("BACKUP_GB").map_or(10, |it| it.parse::<u64>().unwrap()) << 30;
    let cluster = Cluster::start(1);
    while cluster.status_of(0).unwrap()["log_bytes"].as_u64().unwrap() < bytes {
        cluster.fill(0);
    }
    let place = place(&cluster);
    let timed = |line: &str| {
        let begun = Instant::now();
        cluster.ok(line);
        println!("{line}: {} s", begun.elapsed().as_secs());
    };
    timed(&format!("backup create {place}"));
    timed(&format!("backup verify {place} --scratch {}", cluster.dir.path().display()));
    let restored = restore(&cluster, &place);
    for look in ["topic describe t", "message peek t --count 1"] {
        assert_eq!(restored.ok(look), cluster.ok(look), "{look}");
    }
}

fn place(cluster: &Cluster) -> String {
    cluster.dir.path().join("backups").to_str().unwrap().to_owned()
}

/// Starts a single-node group with topic `t` that moves each closed segment to tiered storage
/// immediately. Also returns the tiered storage directory.
fn start_tiered() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(1);
    let tier = cluster.dir.path().join("tier");
    let options = ["--segment-bytes=1048576", "--retention-interval-ms=200", "--tier-after-ms=0"];
    cluster.options = options.map(str::to_owned).to_vec();
    cluster.options.push(format!("--tier-to={}", tier.display()));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    (cluster, tier)
}

fn wait_until_tiered(cluster: &Cluster) {
    wait_for("all closed segments are only in tiered storage", || {
        let mut segments = paths(&cluster.nodes[0].dir.join("log"));
        segments.retain(|path| path.extension().is_some_and(|it| it == "log"));
        (segments.len() == 1).then_some(())
    });
}

fn paths(directory: &Path) -> Vec<PathBuf> {
    std::fs::read_dir(directory).unwrap().map(|item| item.unwrap().path()).collect()
}

/// Restores a backup into a new single-node group and starts it.
fn restore(from: &Cluster, backup: &str) -> Cluster {
    let mut restored = Cluster::new(1);
    let data = restored.nodes[0].dir.to_str().unwrap().to_owned();
    from.ok(&format!("backup restore {backup} --data-dir {data}"));
    restored.run(0);
    restored.wait_for_voters(&[1]);
    restored
}

/// Kills a node and deletes its data directory.
fn lose(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].kill();
    std::fs::remove_dir_all(&cluster.nodes[node].dir).unwrap();
}

fn files(place: &str) -> Vec<PathBuf> {
    let items = std::fs::read_dir(Path::new(place).join("files"));
    items.into_iter().flatten().map(|item| item.unwrap().path()).collect()
}

fn bytes_in(place: &str) -> u64 {
    files(place).iter().map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}
