//! Measures the CPU usage, the memory and the message rates of each node, on demand.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_core::node::Node;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{BrokerRequest, HandlerFuture, Receiver, RequestContext, Resources};
use raftmq_core::service::throughput::GetThroughput;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

/// The time after which the overview omits the load of a node.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum time between two readings. The kernel reports CPU time in coarse ticks.
const WINDOW_MIN: Duration = Duration::from_secs(2);
/// The age beyond which a reading no longer reflects the current CPU usage.
const WINDOW_MAX: Duration = Duration::from_secs(120);

/// The resource usage of this process. A value is `None` if it is unknown.
#[derive(Clone, Copy)]
struct Reading {
    taken_at: Instant,
    cpu_seconds: Option<f64>,
    /// The average number of busy cores since the previous reading.
    cpu_cores: Option<f64>,
    memory_bytes: Option<u64>,
}

#[derive(Default)]
struct LastReading(Mutex<Option<Reading>>);

/// Returns a reading that is at most [`WINDOW_MIN`] old. Blocks on the operating system.
fn read_process(node: &Node) -> Reading {
    let shared = node.extension::<LastReading>();
    let last = *shared.0.lock();
    if let Some(recent) = last.filter(|last| last.taken_at.elapsed() < WINDOW_MIN) {
        return recent;
    }
    let process = metrics_process::collector::collect();
    let cpu_seconds = process.cpu_seconds_total;
    let cpu_cores = last.and_then(|last| {
        let window = last.taken_at.elapsed();
        let used_seconds = cpu_seconds? - last.cpu_seconds?;
        (window <= WINDOW_MAX).then_some(used_seconds / window.as_secs_f64())
    });
    let memory_bytes = process.resident_memory_bytes;
    let reading = Reading { taken_at: Instant::now(), cpu_seconds, cpu_cores, memory_bytes };
    *shared.0.lock() = Some(reading);
    reading
}

/// A request for the load of the receiving node.
#[derive(Serialize, Deserialize)]
pub(super) struct GetLoad;

impl BrokerRequest for GetLoad {
    const NAME: &'static str = "statistics/get_load";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = Protobuf<wire::NodeLoad>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        context: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let reading = node.spawn_blocking(read_process).await;
            let [sent, received] = GetThroughput.handle(node, context).await?;
            Ok(Protobuf(wire::NodeLoad {
                cpu_cores: reading.and_then(|reading| reading.cpu_cores),
                memory_bytes: reading.and_then(|reading| reading.memory_bytes),
                sent_per_second: sent.per_second[0],
                received_per_second: received.per_second[0],
                http_address: node.config.advertised_http_address(),
            }))
        })
    }
}

/// Returns the load of each member of the broker group that responds in time, by node ID.
pub(super) fn of_members(node: &Node) -> BoxFuture<'_, BTreeMap<u64, wire::NodeLoad>> {
    Box::pin(async move {
        let loads = node.raft.members().into_iter().map(|member| async move {
            let Protobuf(load) = if member.node_id == node.config.node_id {
                let context = RequestContext::internal(node, TIMEOUT);
                tokio::time::timeout(TIMEOUT, GetLoad.handle(node, &context)).await.ok()?.ok()?
            } else {
                let destination = Destination::member(node, &member.peer_address);
                node.call_peer(destination, &GetLoad, TIMEOUT).await.ok()?
            };
            Some((member.node_id, load))
        });
        join_all(loads).await.into_iter().flatten().collect()
    })
}
