//! `raftmq cluster recover` with a damaged log.

use raftmq_raft_store::commit_log::inspect::inspect;

use crate::cluster::Cluster;
use crate::cluster::Outcome;

#[test]
fn entries_after_a_damaged_one_are_given_up_only_when_the_operator_accepts_it() {
    let mut cluster = Cluster::start(1);
    for _ in 0..3 {
        cluster.send(0);
    }
    cluster.nodes[0].stop();
    let data = &cluster.nodes[0].dir;
    let mut entries = Vec::new();
    inspect(&data.join("log"), |entry| entries.push(entry)).unwrap();
    let damaged = &entries[entries.len() - 3];
    let mut bytes = std::fs::read(&damaged.path).unwrap();
    // Its length: nothing tells where the next one begins.
    bytes[damaged.offset as usize + 10] ^= 1;
    std::fs::write(&damaged.path, bytes).unwrap();

    let recover = format!("cluster recover --data-dir {}", data.display());
    let seen = cluster.ok(&recover);
    assert_eq!(seen["nodes"][0]["last_index"], damaged.index - 1, "{seen}");
    let told = seen["nodes"][0]["damages"][0].as_str().unwrap();
    let lost = format!("3 entries, {} to {}", damaged.index, damaged.index + 2);
    assert!(told.contains(&lost), "{told}");
    assert!(told.contains(&format!("from offset {} ", damaged.offset)), "{told}");

    let execute = format!("{recover} --execute --group-id {}", seen["group_id"].as_str().unwrap());
    let refused = cluster.cli(&execute);
    assert_eq!(refused.code(), 1, "{}", refused.err());
    assert!(refused.err().contains(&lost), "{}", refused.err());
    assert!(!data.join("new-group").exists());
    cluster.ok(&format!("{execute} --accept-damage"));
    assert!(std::fs::read_to_string(data.join("new-group")).unwrap().contains(&lost));
}
