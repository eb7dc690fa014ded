//! Fills small disks with a backlog, and checks that consuming a part of it lets sends resume.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures::future::{join, join_all};
use raftmq_env::trace;
use raftmq_proto::v2::{self, Code};
use tokio::time::timeout;

use super::client::{Client, back_off};
use super::topics::{ARCHIVE, BACKLOG, GROUP};
use crate::cluster::Cluster;
use crate::plan::SMALL_DISK_BYTES;
use crate::wait::retry;

const MESSAGE_BYTES: usize = 32 << 10;
/// The number of messages that one episode consumes. They take a sixth of a full log: enough for sends
/// to resume, but less than the garbage for which the cleaner waits while there is space.
const CONSUMED_COUNT: usize = SMALL_DISK_BYTES as usize / 8 / MESSAGE_BYTES;
/// The time for filling the disks, and for consuming during a fault.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// Fills the disks, consumes a part of the backlog during `fault`, and waits for sends to resume.
pub async fn fill_and_drain(cluster: &Arc<Cluster>, fault: impl Future<Output = ()>) {
    let client = Client::new(cluster, "backlog", BACKLOG);
    if timeout(STEP_TIMEOUT, fill(&client)).await.is_err() {
        return trace::violation(format_args!("the backlog did not fill the disks"));
    }
    cluster.record_coverage("full disks");
    if join(timeout(STEP_TIMEOUT, consume(&client)), fault).await.0.is_err() {
        return trace::violation(format_args!("a consumer could not drain the full disks"));
    }
    retry("send after the consumer has freed a sixth of the log", async || {
        let message = client.message(&v2::SystemProperties::default(), 0);
        ensure!(client.send_once(&[message]).await, "the disks are still full");
        Ok(())
    })
    .await;
}

/// Sends until the leader rejects a message, with a message of [`ARCHIVE`] in every segment.
async fn fill(client: &Client) {
    let archive = Client::new(&client.cluster, "archive", ARCHIVE);
    let group = &client.cluster.groups[client.via];
    let properties = v2::SystemProperties::default();
    // Sends resume only when five sixteenths of the disk are free.
    let is_full = |node_id| group.disk(node_id).used_bytes() > SMALL_DISK_BYTES / 3 * 2;
    loop {
        archive.send_once(&[archive.message(&properties, 0)]).await;
        let batch = [(); 4].map(|()| client.message(&properties, MESSAGE_BYTES));
        if !client.send(&batch).await && group.leader().is_some_and(is_full) {
            return;
        }
    }
}

async fn consume(client: &Client) {
    let mut remaining = CONSUMED_COUNT;
    while remaining > 0 {
        let deliveries = client.receive(GROUP, 16, false).await;
        let codes = join_all(deliveries.iter().map(|delivery| client.ack(GROUP, delivery))).await;
        let consumed = codes.iter().filter(|code| **code == Some(Code::Ok)).count();
        remaining = remaining.saturating_sub(consumed);
        back_off().await;
    }
}
