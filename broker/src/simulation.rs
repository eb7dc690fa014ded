//! A broker node for the deterministic simulation.
//!
//! The node is assembled by the same function as [`crate::Broker`], but runs on simulated disks and
//! network links. Clients call the messaging and admin services directly. TLS and metrics are not
//! simulated.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::Arc;

use futures::StreamExt;
use prost::Message;
use raftmq_env::{net, task};
use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::{Codec, raftmq as wire, v2};
use raftmq_raft_store::commit_log::FatalHandler;
use raftmq_raft_store::state_machine::Apply;
use raftmq_raft_store::{RaftGroup, RaftHandle};
use tokio_util::sync::CancellationToken;
use tonic::codec::Codec as _;
use tonic::{Status, Streaming};

use crate::broker::StartError;
use crate::peers::peer_routes;
use crate::tasks::background_tasks;
use raftmq_admin::handlers::losses;
use raftmq_admin::service::AdminOrigin;
pub use raftmq_admin::service::AdminService;
use raftmq_core::config::Config;
use raftmq_core::node::{Node, assemble};
use raftmq_core::request::AuthContext;
use raftmq_core::service::Service;
use raftmq_grpc::MessagingService;
pub use raftmq_remoting::SendBack;
use raftmq_state as state;

/// The gRPC messaging service of a node, which simulated clients call without a connection.
pub type Client = MessagingService;

/// A running simulated node. It belongs to the simulated process that started it.
pub struct SimulatedBroker {
    node: Node,
    service: Service,
    client: Client,
    raft: RaftGroup,
}

/// Returns the request stream of a `Telemetry` call, which yields `command` and then stays open.
pub fn telemetry_stream(command: v2::TelemetryCommand) -> Streaming<v2::TelemetryCommand> {
    // A gRPC frame starts with the compression flag (0) and the message length.
    let mut frame = vec![0];
    frame.extend_from_slice(&(command.encoded_len() as u32).to_be_bytes());
    frame.extend_from_slice(&command.encode_to_vec());
    let frames = futures::stream::iter([Ok::<_, Infallible>(frame)]);
    let body = axum::body::Body::from_stream(frames.chain(futures::stream::pending()));
    let decoder = Codec::<v2::TelemetryCommand, v2::TelemetryCommand>::default().decoder();
    Streaming::new_request(decoder, body, None, None)
}

/// A message as stored on a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredMessage {
    /// The topic name.
    pub topic: String,
    /// The queue ID within the topic.
    pub queue_id: QueueId,
    /// The offset within the queue.
    pub offset: QueueOffset,
    /// The message ID that the producer assigned.
    pub message_id: String,
    /// The message body, or the error that occurred while reading it.
    pub body: Result<Vec<u8>, UnreadableBody>,
}

/// A failed read of a stored message. It keeps only the text of the log's error, because the
/// simulation clones and compares messages, which I/O errors do not support.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{0}")]
pub struct UnreadableBody(String);

impl SimulatedBroker {
    /// Starts the node. `state_machine` can wrap the state machine to observe the applied entries.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the Raft group fails to start or the peer port cannot be bound.
    pub async fn start(
        config: Config,
        on_fatal: FatalHandler,
        state_machine: impl FnOnce(Box<dyn Apply>) -> Box<dyn Apply>,
    ) -> Result<Self, StartError> {
        let stop = CancellationToken::new();
        let config = Arc::new(config);
        let state_machine = |applier| state_machine(Box::new(applier));
        let (node, raft) = assemble(
            config.clone(),
            on_fatal,
            state_machine,
            raftmq_catalog::auto_create,
            stop.clone(),
        )
        .await?;
        net::Listener::bind(&config.peer_listen)
            .and_then(|peers| raft.serve_peers(peers, usize::MAX, peer_routes(&node)))
            .map_err(raftmq_raft_store::StartError::from)?;
        for background in background_tasks(&node) {
            task::spawn(background);
        }
        let service = Service::new(node.clone());
        let client = MessagingService::new(service.clone());
        Ok(Self { node, service, client, raft })
    }

    /// Returns a client whose requests run in the simulated process of this node.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the service that the front ends of this node call.
    pub fn service(&self) -> Service {
        self.service.clone()
    }

    /// Returns the service of this node's admin port.
    pub fn admin(&self) -> AdminService {
        AdminService::new(self.node.clone(), AdminOrigin::AdminPort)
    }

    /// Returns the admin service for a signed-in `user` of the console.
    pub fn admin_as(&self, user: &str) -> AdminService {
        let access = AuthContext { user: Some(user.into()), ..AuthContext::default() };
        AdminService::new(self.node.clone(), AdminOrigin::Client(access))
    }

    /// Returns the replicated state of this node.
    pub fn state(&self) -> &state::SharedState {
        &self.node.state
    }

    /// Returns the Raft handle of this node.
    pub fn raft(&self) -> RaftHandle {
        self.raft.handle()
    }

    /// Returns the current term if this node is the leader and ready to serve.
    pub fn leading_term(&self) -> Option<u64> {
        self.node.leading_term()
    }

    /// Creates a consumer group with a reserved name, as the AMQP front end does.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or the catalog cannot be changed.
    pub async fn create_group(
        &self,
        name: &str,
        settings: wire::GroupSettings,
    ) -> Result<(), Status> {
        let definition = wire::catalog_entry::Definition::ConsumerGroup(settings.completed());
        let entry = raftmq_catalog::new_entry(&self.node, name, definition);
        raftmq_catalog::change(&self.node, entry.kind(), name, &|_| Ok(entry.clone()))
            .await
            .map(drop)
    }

    /// Accepts the loss of the given log entries and drops their messages, as
    /// `raftmq cluster accept-loss` does.
    ///
    /// # Errors
    /// Fails if this node is not the leader, or has not found that the entries lack an intact copy.
    pub async fn accept_loss(&self, entries: Range<u64>) -> Result<(), Status> {
        let ranges = vec![wire::IndexRange { first_index: entries.start, next_index: entries.end }];
        losses::accept(&self.node, wire::AcceptLossRequest { ranges, execute: true })
            .await
            .map(drop)
    }

    /// Returns whether any timer is pending, such as the delivery of a delayed message.
    pub fn has_timers(&self) -> bool {
        // This is only a lower bound, which a follower keeps after the last timer has been removed.
        let next_due = self.node.state.read().next_due;
        let mut has_timers = false;
        state::timers_from(self.node.raft.store(), next_due, |_, _, _| {
            has_timers = true;
            false
        });
        has_timers
    }

    /// Returns all messages in the queues of this node.
    pub fn contents(&self) -> Vec<StoredMessage> {
        let topics: Vec<_> = self.node.state.read().topics.values().cloned().collect();
        let store = self.node.raft.store();
        let mut contents = Vec::new();
        for topic in topics {
            for (queue_id, queue) in topic.queues_from(QueueId(0)) {
                let visit = |offset, entry: state::IndexEntry| {
                    let (message_id, body) = match self.node.read(&entry) {
                        Ok(message) => {
                            (message.view().message_id.to_owned(), Ok(message.view().body.to_vec()))
                        }
                        Err(error) => (String::new(), Err(UnreadableBody(error.to_string()))),
                    };
                    let topic = topic.record.name.clone();
                    contents.push(StoredMessage { topic, queue_id, offset, message_id, body });
                    true
                };
                state::index_entries(store, topic.id(), queue_id, queue.min, queue.max, visit);
            }
        }
        contents
    }
}
