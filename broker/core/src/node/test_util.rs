//! Fixtures for the unit tests of this crate and of the protocol crates.

#![allow(clippy::unwrap_used, reason = "a fixture panics where it fails")]

use std::sync::Arc;

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::Definition;
use raftmq_raft_store::RaftGroup;
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::catalog::Published;
use raftmq_state::command::Command;
use tokio_util::sync::CancellationToken;

use super::{Node, assemble};
use crate::config::Config;
use crate::error::HandleError;

/// Builds a single-node broker group without listeners, for tests. The node becomes the leader
/// shortly afterwards.
pub async fn single_node_fixture() -> (Node, RaftGroup, tempfile::TempDir) {
    single_node_fixture_with(|_| ()).await
}

/// Builds a single-node broker group for tests, after applying `configure` to the default
/// configuration.
pub async fn single_node_fixture_with(
    configure: impl FnOnce(&mut Config),
) -> (Node, RaftGroup, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config::single(directory.path().to_owned());
    configure(&mut config);
    let state_machine = |applier| Box::new(applier) as Box<dyn Apply>;
    let stop = CancellationToken::new();
    let assembled =
        assemble(Arc::new(config), Arc::new(|_| ()), state_machine, create_locally, stop).await;
    let (mut node, raft) = assembled.unwrap();
    // This crate does not maintain the catalog, so the node counts as a member from the start.
    let member = Published { stored_state: wire::CatalogState::Member, ..Default::default() };
    Arc::get_mut(&mut node.0).unwrap().published_catalog = tokio::sync::watch::channel(member).1;
    node.start_retention(u64::MAX);
    (node, raft, directory)
}

impl Node {
    /// Replaces the node's view of the leadership. The node must not have been cloned.
    pub fn with_leadership(
        mut self,
        leadership: tokio::sync::watch::Receiver<raftmq_raft_store::Leadership>,
    ) -> Self {
        Arc::get_mut(&mut self.0).unwrap().leadership = leadership;
        self
    }
}

/// Runs a test on a runtime with one blocking thread, which [`occupy_blocking_thread`] can occupy.
pub fn with_one_blocking_thread(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().unwrap();
    runtime.block_on(test);
}

/// Occupies the runtime's only blocking thread until the returned guard is released.
pub fn occupy_blocking_thread() -> BusyThread {
    let (sender, receiver) = std::sync::mpsc::channel();
    BusyThread { sender, task: tokio::task::spawn_blocking(move || receiver.recv()) }
}

/// A guard that keeps a blocking thread occupied.
pub struct BusyThread {
    sender: std::sync::mpsc::Sender<()>,
    task: tokio::task::JoinHandle<Result<(), std::sync::mpsc::RecvError>>,
}

impl BusyThread {
    /// Frees the thread and waits until it is available again.
    pub async fn release(self) {
        drop(self.sender);
        assert!(self.task.await.unwrap().is_err());
    }
}

/// Creates a topic or consumer group without a catalog, which this crate does not maintain.
pub fn create_locally<'a>(
    node: &'a Node,
    name: &'a str,
    definition: Definition,
) -> BoxFuture<'a, Result<(), HandleError>> {
    let name = name.to_owned();
    let command = match definition {
        Definition::Topic(wire::TopicDefinition { queue_count, settings, .. }) => {
            Command::CreateTopic(wire::CreateTopic {
                name,
                queue_count,
                settings,
                ..Default::default()
            })
        }
        Definition::ConsumerGroup(settings) => {
            Command::CreateGroup(wire::CreateGroup { name, settings: Some(settings) })
        }
        Definition::User(_) | Definition::Team(_) => {
            unreachable!("users and teams are not created automatically")
        }
    };
    Box::pin(async move { Ok(node.proposer.propose(&command).await.map(drop)?) })
}
