//! What operators are told of a full disk. Needs root for a disk that can be filled, and says so where it is skipped.

#![allow(missing_docs, clippy::unwrap_used)]

use std::io::Write;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use raftmq_chaos_tests::cluster::{Cluster, Size};
use raftmq_chaos_tests::disk::volume::{self, Volume};
use raftmq_chaos_tests::place::ServerSite;
use raftmq_chaos_tests::{paths, until};

const PATIENCE: Duration = Duration::from_secs(20);

/// What operators are told when the disk of a broker is down to its reserve.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_why_a_topic_takes_no_messages() {
    if let Err(missing) = volume::supported() {
        // Past the capture of the test harness.
        return writeln!(std::io::stderr(), "SKIPPED, proves nothing: {missing}").unwrap();
    }
    let directory = paths::scratch("disk-full-broker").unwrap();
    let volume = Volume::create(&directory, "broker.disk", 512 << 20).unwrap();
    let place = |name: &str| {
        let mut place = ServerSite::loopback(&directory, name);
        if name.starts_with("broker") {
            place.data_directory = volume.path().join("data");
        }
        place
    };
    let size = Size { name_servers: 1, brokers: 1 };
    let cluster = Cluster::start_at(&directory, size, &[], place).await.unwrap();
    cluster.create(&["topic".to_owned()], &[]).await.unwrap();
    let (admin, endpoint) = (cluster.admin_addresses().join(","), cluster.endpoint());
    let raftmq = |arguments: &[&str]| {
        let mut command = Command::new(paths::binary().unwrap());
        let output =
            command.args(arguments).args(["--admin", &admin, "--endpoint", &endpoint]).output();
        String::from_utf8_lossy(&output.unwrap().stdout).into_owned()
    };
    // The reserve of so small a disk is a quarter of it.
    volume.fill(100 << 20).unwrap();
    until("the broker to refuse messages", PATIENCE, async || {
        let told = raftmq(&["why", "not-writable", "topic"]);
        ensure!(told.starts_with("no message is taken: the disk of node 1"), "{told}");
        Ok(())
    })
    .await
    .unwrap();
    let told = raftmq(&["doctor"]);
    assert!(told.contains("the disk of broker-a-1 (") && told.contains("is nearly full"), "{told}");

    let more_topics = async {
        // The first ones still fit into the last block of the log.
        for number in 0..1000 {
            let _refused = cluster.create(&[format!("{number:0100}")], &[]).await;
        }
    };
    let waits = until("the broker to wait for room", PATIENCE, async || {
        // Also what the broker has kept for this.
        volume.fill(0)?;
        let not_ready = cluster.status_of(0).await?.not_ready;
        ensure!(not_ready.contains("is full: this node stores nothing"), "{not_ready}");
        Ok(())
    });
    tokio::select! {
        () = more_topics => panic!("a full disk has room for all topics"),
        waits = waits => waits.unwrap(),
    }
    volume.release().unwrap();
    let mut attempts = 0;
    until("the broker to go on by itself", PATIENCE, async || {
        // A new name each time: the broker may have made the topic of an attempt that was given up.
        attempts += 1;
        cluster.create(&[format!("another-{attempts}")], &[]).await
    })
    .await
    .unwrap();
}
