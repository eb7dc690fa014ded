//! The data of released nodes that did not stop cleanly, in `tests/interrupted`.

use std::path::{Path, PathBuf};

use raftmq_proto::raftmq::MovePhase;
use serde_json::Value;

use super::{archived_binary, create_archive, read_expected, tar};
use crate::cluster::{Cluster, NodeExt, client};
use crate::groups::{BrokerGroups, topics};
use crate::moves::{assert_delivers, fill, wait_for_move, wait_for_placement};
use crate::recover::{check_recovered, execute_command, messages};

fn archive(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/interrupted").join(name)
}

/// Returns stopped broker groups whose data directories are in `root`.
fn broker_groups_in(root: &Path) -> BrokerGroups {
    let mut broker_groups = BrokerGroups::stopped();
    for (name, broker_group) in [("a", &mut broker_groups.a), ("b", &mut broker_groups.b)] {
        broker_group.nodes[0].site.data_directory = root.join(name);
        broker_group.options.push("--retention=0".to_owned());
    }
    broker_groups
}

#[test]
#[ignore = "archives the data of this version; see deploy/README.md"]
fn write_data_fixture_of_an_interrupted_move() {
    let root = tempfile::tempdir().unwrap();
    let mut broker_groups = broker_groups_in(root.path());
    broker_groups.a.broker_binary = archived_binary();
    broker_groups.b.broker_binary = archived_binary();
    broker_groups.run_a();
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &mut broker_groups;
    a.ok("group create g");
    a.ok("topic create t --type fifo --broker-groups a");
    let mut ids = fill(a, "t", 60);
    client("message receive t --group g --count 5", &a.nodes[0].client());
    a.ok("topic move t --to b --rate 1MiB --no-wait --execute");
    let running = wait_for_move(a, |running| running.copied_bytes > 0);
    a.nodes[0].kill();
    b.nodes[0].kill();
    assert_eq!(running.phase(), MovePhase::Copying);
    std::fs::write(root.path().join("expected.json"), Value::from(ids.split_off(5)).to_string())
        .unwrap();
    let name = concat!("move-", env!("CARGO_PKG_VERSION"), ".tar.gz");
    create_archive(&archive(name), root.path(), &["a", "b", "expected.json"]);
}

#[test]
fn move_whose_nodes_were_killed_completes_with_every_unconsumed_message() {
    let files = std::fs::read_dir(archive("")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let names: Vec<_> = names.filter(|name| name.starts_with("move-")).collect();
    assert!(!names.is_empty());
    for name in names {
        let root = tempfile::tempdir().unwrap();
        tar("--extract", &archive(&name), root.path(), &[]);
        let ids: Vec<String> = serde_json::from_value(read_expected(root.path())).unwrap();
        let mut broker_groups = broker_groups_in(root.path());
        broker_groups.run_a();
        assert!(topics(&broker_groups.a).contains("t"), "the source must still have the topic");
        broker_groups.run_b();
        wait_for_placement(&broker_groups.a, "t", &["b"]);
        assert_delivers(&broker_groups.b, &ids);
    }
}

/// The archive has a single node of 0.3.0 with `flush = "async"`, whose topic `orders` got the messages
/// `order-0` to `order-9`. The state store has applied all of them, but the log ends after `order-5`.
#[test]
fn asynchronous_node_that_lost_power_is_recovered_with_every_flushed_message() {
    let mut cluster = Cluster::new(1);
    let data = cluster.dir.path().join("data");
    tar("--extract", &archive("power-loss-0.3.0.tar.gz"), cluster.dir.path(), &[]);
    cluster.nodes[0].site.data_directory.clone_from(&data);
    cluster.options = vec!["--retention=0".to_owned()];
    cluster.run(0);
    assert!(cluster.nodes[0].wait_for_exit().is_some_and(|code| code != 0));
    let log = cluster.nodes[0].log();
    assert!(
        log.contains("nothing was changed") && log.contains("`raftmq cluster recover`"),
        "{log}"
    );

    let recover = format!("cluster recover --data-dir {}", data.display());
    let report = cluster.ok(&recover);
    cluster.ok(&format!("{} --allow-data-loss", execute_command(&recover, &report)));
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let endpoint = cluster.nodes[0].client();
    client("message send orders recovered", &endpoint);
    let bodies = |messages: Vec<Value>| -> Vec<_> {
        messages.iter().map(|message| message["body"].as_str().unwrap().to_owned()).collect()
    };
    let mut expected: Vec<_> = (0..6).map(|number| format!("order-{number}")).collect();
    expected.push("recovered".to_owned());
    assert_eq!(bodies(messages(&cluster, "orders")), expected);
    // The consumer group had consumed the first two messages.
    let received = client("message receive orders --group billing --count 5", &endpoint);
    assert_eq!(bodies(received), expected[2..]);
    check_recovered(&mut cluster, &["orders"]);
}
