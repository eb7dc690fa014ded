//! Sends messages back as a remoting consumer does, and checks that their copies stay.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftmq_broker::simulation::SendBack;
use raftmq_env::{draw, trace};
use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::names;
use tokio::task::JoinHandle;
use tonic::Status;

use super::claims::context;
use super::client::back_off;
use super::topics::{self, ARCHIVE};
use crate::cluster::{self, Cluster, Stage};

/// The consumer group, which never consumes its retries and dead letters.
pub const GROUP: &str = "mailer";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Subscribes to [`ARCHIVE`], and starts the task that sends its messages back.
pub async fn start(cluster: &Arc<Cluster>) -> JoinHandle<u64> {
    topics::create_group(cluster, GROUP, false).await;
    topics::subscribe(cluster, GROUP, ARCHIVE).await;
    tokio::spawn(run(cluster.clone()))
}

/// Sends back each message in the first queue of [`ARCHIVE`] during the faults. Returns their number.
async fn run(cluster: Arc<Cluster>) -> u64 {
    let broker_group = &cluster.groups[0];
    let mut count = 0;
    while cluster.stage() == Stage::Faults {
        let request = SendBack {
            group: GROUP.to_owned(),
            topic: ARCHIVE.to_owned(),
            queue_id: QueueId(0),
            offset: QueueOffset(count),
            offset_bits: None,
            delay_level: if draw().one_in(3) { -1 } else { 1 },
            retries_max: None,
        };
        let sent_back = cluster::call(broker_group, TIMEOUT, async move |broker| {
            let service = broker.service();
            let result = service.call(&context(&service, GROUP), &request).await;
            result.map_err(|error| Status::unknown(error.to_string()))
        });
        if sent_back.await.is_ok() {
            cluster.record_coverage("messages sent back");
            count += 1;
        }
        back_off().await;
    }
    count
}

/// Checks that each node has a retry or a dead letter for each of the first `count` messages.
pub async fn check(cluster: &Cluster, count: u64) {
    for (process, broker) in cluster.groups[0].nodes() {
        let messages = process.run(async move { broker.contents() }).await;
        let copies =
            messages.iter().filter(|copy| names::group_of_topic(&copy.topic) == Some(GROUP));
        let copies: BTreeSet<_> = copies.map(|copy| &copy.message_id).collect();
        let lost = messages.iter().find(|message| {
            message.topic == ARCHIVE
                && message.queue_id == QueueId(0)
                && message.offset.get() < count
                && !copies.contains(&message.message_id)
        });
        if let Some(lost) = lost {
            let id = &lost.message_id;
            trace::violation(format_args!(
                "{process:?} has lost the copy of {id} that was sent back"
            ));
        }
    }
}
