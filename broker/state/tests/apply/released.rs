//! Compatibility with released versions (see `docs/internals/releasing.md`). This version must open
//! each archived data directory, and replaying its log must produce the same state. The same check runs
//! on an archive that this version writes.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use raftmq_raft_store::commit_log::inspect::inspect;
use raftmq_raft_store::state::StateStore;
use raftmq_raft_store::{Leadership, RaftConfig, RaftGroup};
use raftmq_state::command::FEATURE_LEVEL;
use raftmq_state::{Applier, SharedState};

use crate::determinism;
use crate::every_kind::Writer;
use crate::replica::commands as simple;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the directory that holds one archive per released version.
fn archive_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released")
}

fn tar(action: &str, archive: &Path, directory: &Path, extra_args: &[&str]) {
    let mut tar = Command::new("tar");
    tar.args([action, "--gzip", "--file"]).arg(archive).arg("--directory").arg(directory);
    assert!(tar.args(extra_args).status().unwrap().success(), "{tar:?}");
}

/// Starts a single-node broker group and waits until the node is the leader.
pub async fn start(directory: &Path) -> (RaftGroup, Arc<SharedState>) {
    let config = RaftConfig {
        cluster: "DefaultCluster".to_owned(),
        group: "broker-a".to_owned(),
        node_id: 1,
        directory: directory.to_owned(),
        members: vec![(1, "127.0.0.1:8082".to_owned())],
        peer_listen: "127.0.0.1:8082".to_owned(),
        client_address: "127.0.0.1:8081".to_owned(),
        remoting_port: 0,
        listeners: Vec::new(),
        // Small segments, so that even a small archive contains several.
        segment_bytes: 16 << 10,
        heartbeat: Duration::from_millis(150),
        election: (Duration::from_millis(450), Duration::from_millis(750)),
        recovery_bytes_per_second: Arc::default(),
        scrub_interval: Duration::from_secs(86_400),
        tiered_storage_url: None,
        tier_cache_bytes: 0,
        zone: None,
        settings: HashMap::new(),
        feature_level: FEATURE_LEVEL,
        on_fatal: Arc::new(|error| panic!("{error}")),
    };
    let state = Arc::new(SharedState::default());
    let applier = Applier::new(state.clone(), Box::new(|_, _| ()));
    let group = RaftGroup::start(config, Box::new(applier)).await.unwrap();
    let mut leadership = group.leadership();
    let elected = leadership.wait_for(|current| matches!(current, Leadership::Local { .. }));
    tokio::time::timeout(TEST_TIMEOUT, elected)
        .await
        .expect("the node did not become leader")
        .unwrap();
    (group, state)
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_opens_and_replays_to_same_state_hash() {
    let files = std::fs::read_dir(archive_dir()).into_iter().flatten();
    let mut archives: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    let current = tempfile::NamedTempFile::new().unwrap();
    write_archive(current.path()).await;
    archives.push(current.path().to_owned());
    for archive in archives {
        println!("{}", archive.display());
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        tar("--extract", &archive, directory, &[]);
        let written = StateStore::open(&directory.join("state")).unwrap().applied();
        assert!(inspect(&directory.join("log"), |_| ()).unwrap().is_empty());
        // The second start has no state store or snapshot, so it replays the whole log.
        for _ in 0..2 {
            let (group, state) = start(directory).await;
            assert_eq!(group.handle().applied().state_hash, written.state_hash);
            assert!(state.read().topic("orders").is_some());
            group.shutdown().await;
            for derived in ["state", "snapshots"] {
                std::fs::remove_dir_all(directory.join(derived)).unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "archives the data of this version; see docs/internals/releasing.md"]
async fn write_data_fixture_for_this_release() {
    std::fs::create_dir_all(archive_dir()).unwrap();
    let archive = archive_dir().join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz"));
    write_archive(&archive).await;
}

/// Archives the data of a node of this version.
async fn write_archive(archive: &Path) {
    let directory = tempfile::tempdir().unwrap();
    let (group, state) = start(directory.path()).await;
    let node = group.handle();
    let mut writer = Writer::new(group.handle());
    let mut runner = TestRunner::deterministic();
    let entries = prop::collection::vec(determinism::commands(), 1..8);
    for number in 0..300 {
        let commands = match number {
            0 => vec![simple::topic("orders", 2), simple::group("billing", 2)],
            _ => entries.new_tree(&mut runner).unwrap().current(),
        };
        writer.write(&commands).await;
        if number == 200 {
            node.snapshot().await.unwrap();
        }
    }
    writer.write_remaining_kinds(&state).await;
    let missing = &writer.missing;
    assert!(missing.is_empty(), "add commands of the kinds {missing:?} to every_kind.rs");
    group.shutdown().await;
    // RocksDB's info log contains details of the local machine, and the ballast file has no data.
    tar("--create", archive, directory.path(), &["--exclude=LOG*", "--exclude=spare", "."]);
}
