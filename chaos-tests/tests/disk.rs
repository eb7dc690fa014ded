//! Tests the diagnostics and recovery of a broker whose disk fills up. Creating the volume (a
//! loop-mounted file system) needs root; without root, the test prints a notice and is skipped.

#![allow(missing_docs, clippy::unwrap_used)]

use std::io::Write;
use std::time::Duration;

use anyhow::ensure;
use raftmq_chaos_tests::disk::volume::{self, Volume};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Fills the disk down to its reserve (the free space at which the broker rejects sends) and then
/// completely, checks the diagnostics at each step, and frees the space.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_diagnosed_and_the_broker_resumes_once_space_is_freed() {
    if let Err(missing) = volume::supported() {
        // Write to stderr directly to bypass the output capture of the test harness.
        return writeln!(std::io::stderr(), "SKIPPED, nothing was tested: {missing}").unwrap();
    }
    let directory = paths::scratch("disk-full-broker").unwrap();
    let volume = Volume::create(&directory, "broker.disk", 512 << 20).unwrap();
    let site_for = |name: &str| {
        let mut site = ServerPlacement::loopback(&directory, name);
        if name.starts_with("broker") {
            site.data_directory = volume.path().join("data");
        }
        site
    };
    let size = ClusterSize { name_servers: 1, brokers: 1 };
    let cluster = Cluster::start_at(&directory, size, &[], site_for).await.unwrap();
    cluster.create_topics_and_groups(&["topic".to_owned()], &[]).await.unwrap();
    let admin = cluster.admin_addresses().join(",");
    let endpoint = cluster.endpoint();
    let raftmq = |arguments: &[&str]| {
        let mut command = paths::command().unwrap();
        let output =
            command.args(arguments).args(["--admin", &admin, "--endpoint", &endpoint]).output();
        String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
    };
    raftmq(&["group", "create", "abandoned"]);
    raftmq(&[
        "group",
        "reset-offset",
        "abandoned",
        "--topic",
        "topic",
        "--to",
        "earliest",
        "--execute",
    ]);
    let send = ["message", "send", "topic", "unread", "--endpoint", &endpoint];
    assert!(paths::command().unwrap().args(send).output().unwrap().status.success());
    // Leave 100 MiB free, which is below the reserve: a quarter of the capacity on a disk this
    // small.
    volume.fill(100 << 20).unwrap();
    eventually("the broker to reject messages", TEST_TIMEOUT, async || {
        let report = raftmq(&["doctor", "send", "topic"]);
        ensure!(report.starts_with("all sends are rejected: the disk of node 1"), "{report}");
        Ok(())
    })
    .await
    .unwrap();
    for arguments in [&["doctor"][..], &["cluster", "status"]] {
        eventually("the holders of the space to be named", TEST_TIMEOUT, async || {
            let report = raftmq(arguments);
            ensure!(report.contains("warning: disk_low (broker-a-1)"), "{report}");
            ensure!(report.contains("critical: disk_full (broker-a)"), "{report}");
            ensure!(report.contains("topic topic keeps"), "{report}");
            ensure!(report.contains("for consumer group abandoned"), "{report}");
            Ok(())
        })
        .await
        .unwrap();
    }

    let more_topics = async {
        // Keep writing to the log, because the broker notices the full disk only after it has used
        // up the space that the log has already allocated.
        for number in 0..1000 {
            let _rejected =
                cluster.create_topics_and_groups(&[format!("{number:0100}")], &[]).await;
        }
    };
    let stalled = eventually("the broker to wait for free space", TEST_TIMEOUT, async || {
        // Also fill the space that the broker frees by deleting its ballast file, which exists only
        // to be deleted when the disk is full.
        volume.fill(0)?;
        let not_ready = cluster.broker_status(0).await?.not_ready;
        ensure!(not_ready.contains("is full: this node stores nothing"), "{not_ready}");
        Ok(())
    });
    tokio::select! {
        () = more_topics => panic!("all topics were created although the disk is full"),
        result = stalled => result.unwrap(),
    }
    volume.release().unwrap();
    let mut attempts = 0;
    eventually("the broker to resume without a restart", TEST_TIMEOUT, async || {
        // Use a new name each time, because an attempt that timed out may still have created its
        // topic.
        attempts += 1;
        cluster.create_topics_and_groups(&[format!("another-{attempts}")], &[]).await
    })
    .await
    .unwrap();
}
