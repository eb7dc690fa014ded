//! The admin workload: creates, deletes and reads topics and consumer groups through random nodes.
//! Each name must behave as a linearizable register across leader changes.

use std::time::Duration;

use raftmq_history::Action;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_test_cluster::cluster::channel;
use raftmq_workload::{Context, Workload};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;
use tonic::{Code, Status};

const TIMEOUT: Duration = Duration::from_secs(4);
const NAMES: usize = 4;
/// The pause between a client's operations. It limits the concurrent operations per name, which
/// determine the running time of the linearizability checker.
const PAUSE: Duration = Duration::from_millis(40);

/// The number of concurrent admin clients.
const ADMIN_CLIENTS: u64 = 4;

/// A workload that creates, deletes and reads topics and consumer groups.
#[derive(Clone, Copy, Debug)]
pub struct Admin;

impl Workload for Admin {
    fn name(&self) -> &'static str {
        "admin"
    }

    fn topics(&self) -> Vec<String> {
        Vec::new()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for number in 0..ADMIN_CLIENTS {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 3);
            tasks.spawn(run_client(context.clone(), random));
        }
        tasks
    }
}

async fn run_client(context: Context, mut random: ChaCha8Rng) {
    let mut process = context.recorder.new_process();
    while !context.stop.is_cancelled() {
        let kind = if random.random_bool(0.5) { "topic" } else { "group" };
        let verb = ["create", "delete", "read", "read"][random.random_range(0..4)];
        let name = format!("register-{}", random.random_range(0..NAMES));
        let Some(address) = context.admin_addresses.choose(&mut random).cloned() else { return };
        let action = |existed| Action::Admin {
            kind: kind.to_owned(),
            name: name.clone(),
            verb: verb.to_owned(),
            existed,
        };
        let operation = context.recorder.invoke(process, action(None), Some(address.clone()));
        let result = tokio::time::timeout(TIMEOUT, execute(&address, kind, verb, &name)).await;
        match result.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out"))) {
            Ok(()) => operation.ok(action(Some(verb != "create")), Some(address)),
            Err(status) => match (status.code(), verb) {
                (Code::AlreadyExists, "create") => {
                    operation.ok(action(Some(true)), Some(address));
                }
                (Code::NotFound, "delete" | "read") => {
                    operation.ok(action(Some(false)), Some(address));
                }
                (_, "read") => operation.fail(action(None), status.to_string()),
                _ => {
                    operation.unknown(action(None), status.to_string());
                    // The operation may still be pending, and a process (a logical client in the
                    // recorded history) runs only one at a time.
                    process = context.recorder.new_process();
                }
            },
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn execute(address: &str, kind: &str, verb: &str, name: &str) -> Result<(), Status> {
    let channel = channel(address, TIMEOUT).map_err(|error| Status::internal(error.to_string()))?;
    let mut node = AdminClient::new(channel);
    let name = name.to_owned();
    match (kind, verb) {
        ("topic", "create") => {
            let request = wire::CreateTopicRequest { name, queue_count: 1, ..Default::default() };
            node.create_topic(request).await.map(drop)
        }
        ("topic", "delete") => {
            node.delete_topic(wire::DeleteTopicRequest { name, execute: true }).await.map(drop)
        }
        ("topic", _) => {
            let request = wire::DescribeTopicRequest { name, local: false };
            node.describe_topic(request).await.map(drop)
        }
        ("group", "create") => {
            let request = wire::CreateGroupRequest { name, ..Default::default() };
            node.create_group(request).await.map(drop)
        }
        ("group", "delete") => {
            node.delete_group(wire::DeleteGroupRequest { name, execute: true }).await.map(drop)
        }
        _ => {
            let request = wire::DescribeGroupRequest { name, local: false };
            node.describe_group(request).await.map(drop)
        }
    }
}
