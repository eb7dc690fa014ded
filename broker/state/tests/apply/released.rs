//! Compatibility with released versions (see `FORMATS.md`). This version must open
//! each archived data directory, and replaying its log must produce the same state. That must still hold
//! after this version has continued the log at its own feature level.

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
use raftmq_state::{Applier, Rules, SharedState};

use crate::determinism;
use crate::every_kind::Writer;
use crate::replica::commands as simple;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The archive whose log has entries of every released feature level.
const UPGRADED_ARCHIVE: &str = "0.3.0-to-0.5.0.tar.gz";

/// Returns the directory that holds the archives of the released versions.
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
        site: raftmq_proto::roles::DEFAULT_SITE.to_owned(),
        standby_feature_level: 0,
        settings: HashMap::new(),
        feature_level: Rules::CURRENT.level,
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

/// Checks that the node in `directory` opens with its stored state, and that its log produces that state.
async fn check_replay(directory: &Path) {
    let written = StateStore::open(&directory.join("state")).unwrap().applied();
    assert!(inspect(&directory.join("log"), |_| ()).unwrap().is_empty());
    // The second start has no state store or snapshot, so it replays the whole log.
    for is_replay in [false, true] {
        for derived in ["state", "snapshots"].into_iter().filter(|_| is_replay) {
            std::fs::remove_dir_all(directory.join(derived)).unwrap();
        }
        let (group, state) = start(directory).await;
        assert_eq!(group.handle().applied().state_hash, written.state_hash);
        assert!(state.read().topic("orders").is_some());
        group.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_opens_and_replays_to_same_state_hash() {
    for archive in std::fs::read_dir(archive_dir()).unwrap() {
        let archive = archive.unwrap().path();
        println!("{}", archive.display());
        let directory = tempfile::tempdir().unwrap();
        tar("--extract", &archive, directory.path(), &[]);
        check_replay(directory.path()).await;
        continue_log(directory.path()).await;
        check_replay(directory.path()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_of_this_version_opens_and_replays_to_same_state_hash() {
    let directory = tempfile::tempdir().unwrap();
    write_new_log(directory.path()).await;
    check_replay(directory.path()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "archives the data of this version; see deploy/README.md"]
async fn write_data_fixture_for_this_release() {
    let version = env!("CARGO_PKG_VERSION");
    let new = tempfile::tempdir().unwrap();
    write_new_log(new.path()).await;
    freeze(new.path(), version);
    let upgraded = tempfile::tempdir().unwrap();
    tar("--extract", &archive_dir().join(UPGRADED_ARCHIVE), upgraded.path(), &[]);
    continue_log(upgraded.path()).await;
    freeze(upgraded.path(), &format!("0.3.0-to-{version}"));
}

fn freeze(directory: &Path, name: &str) {
    let archive = archive_dir().join(format!("{name}.tar.gz"));
    assert!(!archive.exists(), "{archive:?} is released and must not change");
    // RocksDB's info log contains details of the local machine, and the ballast file has no data.
    tar("--create", &archive, directory, &["--exclude=LOG*", "--exclude=spare", "."]);
}

/// Writes commands of every kind to an empty data directory.
async fn write_new_log(directory: &Path) {
    let (group, state) = start(directory).await;
    let mut writer = Writer::new(group.handle(), &state);
    writer.write(&[simple::topic("orders", 2), simple::group("billing", 2)]).await;
    write_random_entries(&group, &mut writer).await;
    writer.write_remaining_kinds(&state).await;
    let missing = &writer.missing;
    assert!(missing.is_empty(), "add commands of the kinds {missing:?} to every_kind.rs");
    group.shutdown().await;
}

/// Appends random commands to the log of an existing data directory.
async fn continue_log(directory: &Path) {
    let (group, state) = start(directory).await;
    write_random_entries(&group, &mut Writer::new(group.handle(), &state)).await;
    group.shutdown().await;
}

async fn write_random_entries(group: &RaftGroup, writer: &mut Writer) {
    let mut runner = TestRunner::deterministic();
    let entries = prop::collection::vec(determinism::commands(), 1..8);
    for number in 1..300 {
        writer.write(&entries.new_tree(&mut runner).unwrap().current()).await;
        if number == 200 {
            group.handle().snapshot().await.unwrap();
        }
    }
}
