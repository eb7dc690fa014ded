//! Tests recovery from corrupt data, including `raftmq cluster accept-loss` and `raftmq cluster
//! recover`. Every successful recovery ends with [`check_recovered`].

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use raftmq_raft_store::commit_log::format::{self, FrameKind};
use raftmq_raft_store::commit_log::inspect::{InspectedEntry, inspect};
use raftmq_raft_store::state::StateStore;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, eventually};
use crate::json::stored_parts;

/// Broker options under which a few MiB of messages trigger retention.
pub const SMALL_LOG: [&str; 3] =
    ["--segment-size=1MiB", "--retention-check-interval=200ms", "--retention-size=4MiB"];

/// Checks that the recovered broker group works. It adds two nodes, makes each of them and the
/// first running node lead and serve the messages of `topics`, compares the state hashes, takes a
/// backup, and waits for retention to shrink the log.
pub fn check_recovered(cluster: &mut Cluster, topics: &[&str]) {
    let read =
        |cluster: &Cluster| topics.iter().map(|topic| messages(cluster, topic)).collect::<Vec<_>>();
    let expected = read(cluster);
    cluster.nodes.retain(|node| node.is_up());
    cluster.options.retain(|option| !SMALL_LOG.contains(&option.as_str()));
    let options = cluster.options.clone();
    let first_id = cluster.nodes[0].id;
    for id in [11, 12] {
        cluster.join(id);
    }
    for id in [11, 12, first_id] {
        cluster.make_leader(id);
        assert!(read(cluster) == expected, "node {id} has different messages");
    }
    wait_for_equal_states(cluster);
    let backup_dir = cluster.dir.path().join("last-backup");
    cluster.ok(&format!("backup create {}", backup_dir.display()));
    cluster.ok(&format!("backup verify {}", backup_dir.display()));

    cluster.ok("topic create filler");
    let applied = cluster.status_of(0).unwrap()["applied_index"].as_u64();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.options = [options, SMALL_LOG.map(str::to_owned).to_vec()].concat();
    let nodes = 0..cluster.nodes.len();
    nodes.clone().for_each(|node| cluster.run(node));
    eventually("the size limit is set", || {
        cluster.cli("config set retention_size 4MiB --execute").status.success().then_some(())
    });
    eventually("the log shrinks on every node", || {
        fill(cluster, "filler");
        let has_shrunk = |node| {
            cluster
                .status_of(node)
                .is_some_and(|status| status["message_first_index"].as_u64() > applied)
        };
        nodes.clone().all(has_shrunk).then_some(())
    });
}

/// Returns the first 100 messages of each queue, with their offsets.
pub fn messages(cluster: &Cluster, topic: &str) -> Vec<Value> {
    let peeked = cluster.ok(&format!("message peek {topic} --offset 0 --count 100"));
    peeked["messages"].as_array().unwrap().iter().map(stored_parts).collect()
}

fn bodies(messages: &[Value]) -> BTreeSet<&str> {
    messages.iter().map(|message| message["body"].as_str().unwrap()).collect()
}

pub fn wait_for_equal_states(cluster: &Cluster) {
    eventually("the state hashes are equal", || {
        let broker_group = cluster.group_status(cluster.leader());
        let members = broker_group["members"].as_array()?;
        let state = |member: &Value| {
            (member["status"]["applied_index"].clone(), member["status"]["state_hash"].clone())
        };
        members
            .iter()
            .all(|member| {
                !member["status"]["state_hash"].is_null() && state(member) == state(&members[0])
            })
            .then_some(())
    });
}

/// Sends enough data to fill a `SMALL_LOG` segment.
fn fill(cluster: &Cluster, topic: &str) {
    let endpoint = cluster.nodes[cluster.leader()].client();
    client(&format!("message send {topic} {} --count 12", "x".repeat(100_000)), &endpoint);
}

/// Starts a group with the one-queue topic `orders`, which holds `order-0` to `order-4`, each in
/// its own entry.
fn start(count: u64, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(count);
    cluster.options = options.iter().map(|option| option.to_string()).collect();
    (0..count as usize).for_each(|node| cluster.run(node));
    cluster.wait_for_voters(&(1..=count).collect::<Vec<_>>());
    cluster.ok("topic create orders --queues 1");
    cluster.ok("group create readers");
    for number in 0..5 {
        client(&format!("message send orders order-{number}"), &cluster.nodes[0].client());
    }
    wait_for_equal_states(&cluster);
    cluster
}

/// Returns the first log entry that holds `text`.
fn find_entry(data: &Path, text: &str) -> InspectedEntry {
    let mut found = None;
    inspect(&data.join("log"), |entry| {
        if entry.body.windows(text.len()).any(|window| window == text.as_bytes()) {
            found.get_or_insert(entry);
        }
    })
    .unwrap();
    found.unwrap()
}

/// Replaces the commands of the first log entry that holds `text` with bytes at which the state machine
/// panics. The entry keeps a valid checksum. Returns its log index.
fn poison(data: &Path, text: &str) -> u64 {
    /// The size of the header of an entry (`raft-store/FORMAT.md`).
    const HEADER_BYTES: usize = 32;
    let entry = find_entry(data, text);
    let mut body = entry.body.to_vec();
    body[HEADER_BYTES..].fill(0xff);
    let frame = format::encode_frame(entry.term, entry.index, entry.kind, &body);
    let file = std::fs::File::options().write(true).open(&entry.path).unwrap();
    file.write_all_at(&frame, entry.offset).unwrap();
    entry.index
}

/// Flips a bit in the length field of the first log entry that holds `text`, so that a reader must
/// search for the start of the next entry. Returns the log index of the corrupted entry.
pub fn corrupt(data: &Path, text: &str) -> u64 {
    let entry = find_entry(data, text);
    let mut bytes = std::fs::read(&entry.path).unwrap();
    bytes[entry.offset as usize + 9] ^= 1;
    std::fs::write(&entry.path, bytes).unwrap();
    entry.index
}

/// Makes the state of a stopped node diverge, by deleting the index entries of all queues.
pub fn diverge(data: &Path) {
    let store = StateStore::open(&data.join("state")).unwrap();
    let mut batch = store.batch(store.applied().state_hash);
    batch.delete_range(&[3], &[4]);
    store.write(batch, store.applied().position.unwrap()).unwrap();
    store.flush().unwrap();
}

/// Returns the command that executes the recovery of which `report` is the dry run.
pub fn execute_command(recover: &str, report: &Value) -> String {
    format!("{recover} --execute --broker-group-id {}", report["broker_group_id"].as_str().unwrap())
}

pub fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn one_corrupt_entry_loses_one_message_and_the_sources_stay_unchanged() {
    let mut cluster = start(1, &[]);
    cluster.nodes[0].stop();
    let data = cluster.nodes[0].site.data_directory.clone();
    let original = cluster.dir.path().join("original");
    let index = corrupt(&data, "order-2");
    copy(&data, &original);

    let recover = format!("cluster recover --data-dir {}", data.display());
    let report = cluster.ok(&recover);
    assert_eq!(report["missing_entries"], json!([{"first_index": index, "last_index": index}]));
    let lost = json!([{"topic": "orders", "lite_topic": null, "queue_id": 0, "first_offset": 2, "count": 1}]);
    assert_eq!(report["lost_messages"], lost);
    let rejected = cluster.cli(&execute_command(&recover, &report));
    assert!(
        rejected.code() == 1 && rejected.err().contains("--allow-data-loss"),
        "{}",
        rejected.err()
    );
    let done = cluster.ok(&format!("{} --allow-data-loss", execute_command(&recover, &report)));
    for name in ["log", "state"] {
        let kept = Path::new(done["replaced"].as_str().unwrap()).join(name);
        assert!(
            Command::new("diff")
                .arg("-r")
                .args([kept, original.join(name)])
                .status()
                .unwrap()
                .success()
        );
    }

    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let mut accepted = cluster.ok("cluster losses")["accepted"].take();
    accepted[0]["accepted_ms"].take();
    let record = json!({"topic": "orders", "lite_topic": "", "queue_id": 0, "first_offset": 2, "count": 1, "accepted_ms": null});
    assert_eq!(accepted, json!([record]));
    let metrics = cluster.nodes[0].http_get("/metrics");
    assert!(
        metrics
            .lines()
            .any(|line| line.starts_with("raftmq_lost_messages_total{") && line.ends_with(" 1"))
    );
    let received =
        client("message receive orders --group readers --count 4", &cluster.nodes[0].client());
    assert_eq!(bodies(&received), ["order-0", "order-1", "order-3", "order-4"].into());
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn recovery_keeps_the_entries_after_a_corrupt_unapplied_entry() {
    let mut cluster = start(1, &[]);
    // Kill the node, so that its state store is not flushed and the messages exist only in the log.
    cluster.nodes[0].kill();
    let index = corrupt(&cluster.nodes[0].site.data_directory, "order-2");
    let recover =
        format!("cluster recover --data-dir {}", cluster.nodes[0].site.data_directory.display());
    let report = cluster.ok(&recover);
    assert_eq!(report["unknown_entries"], json!([{"first_index": index, "last_index": index}]));
    cluster.ok(&format!("{} --allow-data-loss", execute_command(&recover, &report)));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    assert_eq!(
        bodies(&messages(&cluster, "orders")),
        ["order-0", "order-1", "order-3", "order-4"].into()
    );
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn recovery_skips_exactly_the_entry_at_which_all_nodes_panic() {
    let mut cluster = start(3, &[]);
    // Kill the nodes, so that their state stores are not flushed and they apply the entries again.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let directories: Vec<_> =
        cluster.nodes.iter().map(|node| node.site.data_directory.clone()).collect();
    let indexes: BTreeSet<_> = directories.iter().map(|data| poison(data, "order-2")).collect();
    let index = *indexes.first().unwrap();
    (0..3).for_each(|node| cluster.run(node));
    let named = format!("entry_index={index}");
    eventually("a log names the entry", || {
        cluster.nodes.iter().any(|node| node.log().contains(&named)).then_some(())
    });
    cluster.nodes.iter_mut().for_each(|node| node.kill());

    let options = directories.iter().map(|data| format!(" --data-dir {}", data.display()));
    let recover = format!("cluster recover{}", options.collect::<String>());
    let failed = cluster.cli(&recover);
    assert!(failed.err().contains(&format!("--skip-entry {index}")), "{}", failed.err());
    let beyond = cluster.cli(&format!("{recover} --skip-entry {index} --skip-entry 1000"));
    assert!(beyond.err().contains("entry 1000 cannot be skipped"), "{}", beyond.err());

    let recover = format!("{recover} --skip-entry {index}");
    let report = cluster.ok(&recover);
    assert_eq!(report["skipped_entries"], json!([index]));
    let done = cluster.ok(&execute_command(&recover, &report));
    let recovered = Path::new(done["data_dir"].as_str().unwrap());
    let node = directories.iter().position(|data| data == recovered).unwrap();
    cluster.run(node);
    cluster.wait_for_voters(&[cluster.nodes[node].id]);
    assert_eq!(
        bodies(&messages(&cluster, "orders")),
        ["order-0", "order-1", "order-3", "order-4"].into()
    );
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn corrupt_first_entry_does_not_prevent_a_recovery_without_a_state_store() {
    let mut cluster = start(1, &[]);
    cluster.nodes[0].kill();
    let data = cluster.nodes[0].site.data_directory.clone();
    assert_eq!(corrupt(&data, &cluster.nodes[0].peer()), 0, "the first entry lists the members");
    std::fs::remove_dir_all(data.join("state")).unwrap();
    let recover = format!("cluster recover --data-dir {}", data.display());
    cluster.ok(&format!("{} --allow-data-loss", execute_command(&recover, &cluster.ok(&recover))));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    assert_eq!(messages(&cluster, "orders").len(), 5);
}

#[test]
fn trimmed_log_without_a_state_store_needs_a_backup() {
    let mut cluster = start(1, &SMALL_LOG);
    eventually("the log shrinks", || {
        fill(&cluster, "orders");
        (cluster.status_of(0)?["message_first_index"].as_u64() > Some(0)).then_some(())
    });
    cluster.nodes[0].stop();
    let data = &cluster.nodes[0].site.data_directory;
    for name in ["state", "snapshots"] {
        std::fs::remove_dir_all(data.join(name)).unwrap();
    }
    let rejected = cluster.cli(&format!("cluster recover --data-dir {}", data.display()));
    assert!(rejected.code() == 1 && rejected.err().contains("add a backup"), "{}", rejected.err());
    assert!(rejected.err().contains("readable state store or snapshot"), "{}", rejected.err());
}

#[test]
fn recovered_group_asks_for_the_old_folder_before_its_first_tiering_round() {
    let tier = tempfile::tempdir().unwrap();
    let tiered_storage_url = format!("--tiered-storage-url={}", tier.path().display());
    let mut cluster =
        start(1, &[SMALL_LOG[0], SMALL_LOG[1], &tiered_storage_url, "--local-retention=0"]);
    fill(&cluster, "orders");
    fill(&cluster, "orders");
    eventually("a segment is offloaded", || {
        (cluster.status_of(0)?["message_first_index"].as_u64() > Some(0)).then_some(())
    });
    cluster.nodes[0].stop();
    let recover =
        format!("cluster recover --data-dir {}", cluster.nodes[0].site.data_directory.display());
    cluster.ok(&execute_command(&recover, &cluster.ok(&recover)));
    cluster.options = vec![tiered_storage_url, "--retention-check-interval=1h".to_owned()];
    cluster.run(0);
    eventually("the status has the reminder", || {
        cluster.status_of(0)?["problems"].to_string().contains("keep that folder").then_some(())
    });
}

#[test]
fn recovery_merges_intact_entries_from_corrupt_sources() {
    let mut cluster = start(3, &[]);
    let sent = messages(&cluster, "orders");
    let backup_dir = cluster.dir.path().join("backups");
    cluster.ok(&format!("backup create {}", backup_dir.display()));
    for body in ["order-5", "order-6", "order-7"] {
        client(&format!("message send orders {body}"), &cluster.nodes[0].client());
    }
    wait_for_equal_states(&cluster);
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let mut recover = format!("cluster recover --backup {}", backup_dir.display());
    for (node, body) in [(0, "order-5"), (1, "order-6")] {
        let data = &cluster.nodes[node].site.data_directory;
        corrupt(data, body);
        corrupt(data, "order-1");
        std::fs::remove_dir_all(data.join("state")).unwrap();
        recover += &format!(" --data-dir {}", data.display());
    }
    let node = cluster.add(4);
    recover += &format!(" --into {}", cluster.nodes[node].site.data_directory.display());
    let report = cluster.ok(&recover);
    assert_eq!(report["is_damaged"], false, "{report}");
    cluster.ok(&execute_command(&recover, &report));
    cluster.run(node);
    cluster.wait_for_voters(&[4]);
    let recovered = messages(&cluster, "orders");
    assert!(recovered.starts_with(&sent) && recovered.len() == 8, "{recovered:?}");
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn an_accepted_loss_removes_messages_and_timers_and_the_group_continues() {
    let mut cluster = start(1, &SMALL_LOG[..2]);
    cluster.ok("topic create prices --type compacted --queues 1");
    client("message send prices price-1 --key EUR", &cluster.nodes[0].client());
    cluster.ok("topic create large");
    fill(&cluster, "large");
    cluster.nodes[0].stop();
    let indexes =
        ["order-2", "price-1"].map(|body| corrupt(&cluster.nodes[0].site.data_directory, body));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);

    let failed =
        cluster.cli(&format!("backup create {}", cluster.dir.path().join("backups").display()));
    assert!(failed.err().contains("raftmq cluster losses"), "{}", failed.err());
    let listed = json!(indexes.map(|index| json!({"first_index": index, "next_index": index + 1})));
    eventually("both entries are listed", || {
        (cluster.ok("cluster losses")["unavailable"] == listed).then_some(())
    });
    let intact = cluster.cli(&format!("cluster accept-loss {} --execute", indexes[0] + 1));
    assert!(intact.err().contains("a copy may exist"), "{}", intact.err());
    let accepted =
        cluster.ok(&format!("cluster accept-loss {} {} --execute", indexes[0], indexes[1]));
    assert_eq!(
        (&accepted["losses"]["lost_messages"], &accepted["losses"]["unavailable"]),
        (&json!(2), &json!([]))
    );

    assert_eq!(
        bodies(&messages(&cluster, "orders")),
        ["order-0", "order-1", "order-3", "order-4"].into()
    );
    assert!(messages(&cluster, "prices").is_empty());
    check_recovered(&mut cluster, &["orders", "prices"]);
}

#[test]
fn node_with_a_diverged_state_store_rebuilds_it() {
    let mut cluster = start(3, &[]);
    let sent = messages(&cluster, "orders");
    let diverged = cluster.follower();
    cluster.nodes[diverged].stop();
    diverge(&cluster.nodes[diverged].site.data_directory);
    cluster.run(diverged);
    eventually("the node has started", || cluster.status_of(diverged));
    wait_for_equal_states(&cluster);
    assert_eq!(cluster.nodes[diverged].counter("raftmq_state_rebuilds_total"), 1);
    cluster.make_leader(cluster.nodes[diverged].id);
    assert_eq!(messages(&cluster, "orders"), sent);
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn an_older_copy_of_a_data_directory_rejoins_as_a_learner() {
    let mut cluster = start(3, &[]);
    let node = cluster.follower();
    let older = cluster.dir.path().join("older");
    let data = cluster.nodes[node].site.data_directory.clone();
    cluster.nodes[node].stop();
    copy(&data, &older);
    let memberships = |cluster: &Cluster| {
        let mut count = 0;
        let log = cluster.nodes[cluster.leader()].site.data_directory.join("log");
        inspect(&log, |entry| count += u32::from(entry.kind == FrameKind::Membership)).unwrap();
        count
    };
    let count = memberships(&cluster);
    cluster.run(node);
    eventually("the group has recorded the start", || {
        (memberships(&cluster) > count).then_some(())
    });
    client("message send orders order-5", &cluster.nodes[cluster.leader()].client());

    cluster.nodes[node].kill();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&older, &data).unwrap();
    cluster.run(node);
    eventually("the older copy is rejected", || {
        cluster.nodes[node].log().contains("is an older copy").then_some(())
    });
    let is_replaced =
        || cluster.nodes.iter().any(|node| node.log().contains("came back with another disk"));
    eventually("the node has a new identity", || is_replaced().then_some(()));
    cluster.wait_for_voters(&[1, 2, 3]);
    assert!(bodies(&messages(&cluster, "orders")).contains("order-5"));
    check_recovered(&mut cluster, &["orders"]);
}

#[test]
fn copy_from_before_the_group_grew_does_not_lead_alone() {
    let mut cluster = start(1, &[]);
    let data = cluster.nodes[0].site.data_directory.clone();
    let older = cluster.dir.path().join("older");
    cluster.nodes[0].stop();
    copy(&data, &older);
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    for id in [2, 3] {
        cluster.join(id);
    }
    client("message send orders order-5", &cluster.nodes[0].client());
    wait_for_equal_states(&cluster);

    cluster.nodes[0].kill();
    // A peer that does not respond delays the copy's first join request.
    cluster.nodes[1].signal("STOP");
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&older, &data).unwrap();
    cluster.run(0);
    let log = eventually("the older copy is rejected", || {
        Some(cluster.nodes[0].log()).filter(|log| log.contains("is an older copy"))
    });
    cluster.nodes[1].signal("CONT");
    let last_run = log.rsplit("starting the broker").next().unwrap();
    assert!(!last_run.contains("node is the leader"), "{last_run}");
    let is_replaced =
        || cluster.nodes.iter().any(|node| node.log().contains("came back with another disk"));
    eventually("the node has a new identity", || is_replaced().then_some(()));
    cluster.wait_for_voters(&[1, 2, 3]);
    assert!(bodies(&messages(&cluster, "orders")).contains("order-5"));
}
