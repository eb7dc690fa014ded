//! Tests the replicated audit trail.

use serde_json::Value;

use crate::cluster::{Cluster, NodeExt, OutputExt, eventually};
use crate::definitions::start_secured;
use crate::teams::{KEY, run_as};

/// Returns the events that `raftmq audit` finds with `options`.
pub fn events(cluster: &Cluster, options: &str) -> Vec<Value> {
    let found = cluster.cli(&format!("audit --all {options}")).out();
    found.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn trail_has_changes_reads_and_denials_after_the_loss_of_their_node() {
    let mut cluster = start_secured(3, &["--auto-create-topics=true"]);
    cluster.ok("topic create orders --queues 1");
    cluster.ok(&format!("user create ann --secret-key {KEY}"));
    cluster.ok("policy create ann --resources Topic:orders* --actions Pub,Get");
    eventually("ann sends", || {
        run_as(&cluster, "ann", "message send orders x").status.success().then_some(())
    });
    assert_eq!(run_as(&cluster, "ann", "message peek orders").code(), 0);
    assert_eq!(run_as(&cluster, "ann", "message send orders-new x").code(), 0);
    eventually("the creation is stored", || events(&cluster, "--kind change --user ann").pop());
    assert_ne!(run_as(&cluster, "ann", "topic delete orders --execute").code(), 0);
    eventually("the denial is stored", || events(&cluster, "--kind denial --user ann").pop());

    cluster.nodes[0].kill();
    for (options, user, operation) in [
        ("--kind change --contains orders", "admin", "create_topic"),
        ("--kind change --contains ann", "admin", "create_user"),
        ("--kind change --contains orders-new", "ann", "auto_create"),
        ("--kind read --contains orders", "ann", "peek_messages"),
        ("--kind denial --user ann", "ann", "delete_topic"),
    ] {
        let is_wanted = |event: &Value| event["user"] == user && event["operation"] == operation;
        let event = eventually(operation, || events(&cluster, options).into_iter().find(is_wanted));
        assert!(event["address"].as_str().unwrap().starts_with("127."), "{event}");
    }
    assert!(
        events(&cluster, &format!("--contains {KEY}"))
            .iter()
            .all(|event| event["operation"] == "search_audit")
    );
    for line in [
        "topic delete rmq_sys_audit --execute",
        "topic update rmq_sys_audit --retention 1s --execute",
    ] {
        assert_ne!(cluster.cli(line).code(), 0, "{line}");
    }
}
