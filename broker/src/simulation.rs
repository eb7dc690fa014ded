//! A node of a simulated group: everything of a broker but its real sockets.
//!
//! The same parts as in [`crate::Broker`], put together by the same function, over
//! simulated disks and links. Clients call the messaging service directly.
//!
//! Not here: most admin requests, TLS, metrics, name servers.

use std::convert::Infallible;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use futures::StreamExt;
use prost::Message;
use raftmq_env::net;
use raftmq_env::task;
use raftmq_proto::Codec;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_server::MessagingService as Messaging;
use raftmq_raft_store::RaftGroup;
use raftmq_raft_store::RaftHandle;
use raftmq_raft_store::apply::Apply;
use raftmq_raft_store::commit_log::FatalHandler;
use tokio_util::sync::CancellationToken;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;
use tonic::codec::Codec as _;

use crate::admin::losses;
use crate::background::retention;
use crate::background::tiering;
use crate::background::timers;
use crate::background::upkeep;
use crate::broker;
use crate::broker::StartError;
use crate::config::Config;
use crate::grpc::MessagingService;
use crate::log::proposer::Outcome;
use crate::node::Node;
use crate::service::Service;
use crate::state;
use crate::state::command::Command;

/// A running node. Lives in the process that started it.
pub struct SimulatedBroker {
    node: Node,
    service: MessagingService,
    raft: RaftGroup,
}

/// An answer that comes in parts.
type Parts<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The messaging service of a node, called without a connection.
#[derive(Clone)]
pub struct Client(MessagingService);

impl Client {
    /// See the client API.
    ///
    /// # Errors
    /// None so far: refusals are answers.
    pub async fn send_message(
        &self,
        request: Request<v2::SendMessageRequest>,
    ) -> Result<Response<v2::SendMessageResponse>, Status> {
        Messaging::send_message(&self.0, request).await
    }

    /// See the client API.
    ///
    /// # Errors
    /// See [`Self::send_message`].
    pub async fn receive_message(
        &self,
        request: Request<v2::ReceiveMessageRequest>,
    ) -> Result<Response<Parts<v2::ReceiveMessageResponse>>, Status> {
        Messaging::receive_message(&self.0, request).await
    }

    /// See the client API.
    ///
    /// # Errors
    /// See [`Self::send_message`].
    pub async fn ack_message(
        &self,
        request: Request<v2::AckMessageRequest>,
    ) -> Result<Response<v2::AckMessageResponse>, Status> {
        Messaging::ack_message(&self.0, request).await
    }

    /// See the client API.
    ///
    /// # Errors
    /// See [`Self::send_message`].
    pub async fn end_transaction(
        &self,
        request: Request<v2::EndTransactionRequest>,
    ) -> Result<Response<v2::EndTransactionResponse>, Status> {
        Messaging::end_transaction(&self.0, request).await
    }

    /// See the client API. The client says one thing, and keeps its stream open.
    ///
    /// # Errors
    /// See [`Self::send_message`].
    pub async fn telemetry(
        &self,
        request: Request<v2::TelemetryCommand>,
    ) -> Result<Response<Parts<v2::TelemetryCommand>>, Status> {
        let request = request.map(|command| {
            // Not compressed, and its length.
            let mut frame = vec![0];
            frame.extend_from_slice(&(command.encoded_len() as u32).to_be_bytes());
            frame.extend_from_slice(&command.encode_to_vec());
            let said = futures::stream::iter([Ok::<_, Infallible>(frame)]);
            let body = axum::body::Body::from_stream(said.chain(futures::stream::pending()));
            let decoder = Codec::<v2::TelemetryCommand, v2::TelemetryCommand>::default().decoder();
            Streaming::new_request(decoder, body, None, None)
        });
        Messaging::telemetry(&self.0, request).await
    }
}

/// A message as a node holds it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stored {
    /// The topic.
    pub topic: String,
    /// The queue.
    pub queue_id: u32,
    /// Its place there.
    pub offset: u64,
    /// The producer's id.
    pub message_id: String,
    /// Its body; why it cannot be read, where it cannot.
    pub body: Result<Vec<u8>, String>,
}

impl SimulatedBroker {
    /// Starts the node; `machine` may watch what is applied.
    ///
    /// # Errors
    /// As for [`crate::Broker::start`].
    pub async fn start(
        config: Config,
        on_fatal: FatalHandler,
        machine: impl FnOnce(Box<dyn Apply>) -> Box<dyn Apply>,
    ) -> Result<Self, StartError> {
        let stop = CancellationToken::new();
        let config = Arc::new(config);
        let machine = |applier| machine(Box::new(applier));
        let (node, raft) =
            broker::assemble(config.clone(), on_fatal, machine, stop.clone()).await?;
        net::Listener::bind(&config.peer_listen)
            .and_then(|peers| raft.serve_peers(peers, usize::MAX, broker::for_peers(&node)))
            .map_err(raftmq_raft_store::StartError::from)?;
        task::spawn(upkeep::run(node.clone(), stop.clone()));
        task::spawn(retention::run(node.clone(), stop.clone()));
        task::spawn(tiering::run(node.clone(), stop.clone()));
        task::spawn(timers::run(node.clone(), stop));
        let service = MessagingService::new(Service::new(node.clone()));
        Ok(Self { node, service, raft })
    }

    /// What clients call, each call in the process of this node.
    pub fn client(&self) -> Client {
        Client(self.service.clone())
    }

    /// The node's part in its group.
    pub fn raft(&self) -> RaftHandle {
        self.raft.handle()
    }

    /// The term in which it leads and serves, if it does.
    pub fn leading_term(&self) -> Option<u64> {
        self.node.leading_term()
    }

    /// Creates a topic, if this node leads.
    pub async fn create_topic(&self, topic: wire::CreateTopic) -> Outcome {
        self.node.proposer.propose(&Command::CreateTopic(topic)).await
    }

    /// Accepts the loss of these log entries, as `raftmq cluster accept-loss` does.
    ///
    /// # Errors
    /// This node does not lead, or does not list them as unavailable.
    pub async fn accept_loss(&self, entries: Range<u64>) -> Result<(), Status> {
        let ranges = vec![wire::IndexRange { first_index: entries.start, next_index: entries.end }];
        losses::accept(&self.node, wire::AcceptLossRequest { ranges }).await.map(drop)
    }

    /// Makes a consumer group, if this node leads. With `fifo` it gets the messages of a message group in order.
    pub async fn create_group(&self, name: &str, max_attempts: u32, fifo: bool) -> Outcome {
        let command = Command::CreateGroup(wire::CreateGroup {
            name: name.to_owned(),
            max_attempts,
            fifo,
            ..Default::default()
        });
        self.node.proposer.propose(&command).await
    }

    /// Retention has deleted everything before this log index.
    pub fn trimmed_before(&self) -> u64 {
        self.node.state.read().trimmed_before
    }

    /// Whether something is still to happen at its time, such as the delivery of a delayed message.
    pub fn has_timers(&self) -> bool {
        self.node.state.read().next_due_ms != u64::MAX
    }

    /// Every message that can be read here.
    pub fn contents(&self) -> Vec<Stored> {
        let topics: Vec<_> = self.node.state.read().topics.values().cloned().collect();
        let store = self.node.raft.store();
        let mut contents = Vec::new();
        for topic in topics {
            for (queue_id, queue) in topic.queues_from(0) {
                let visit = |offset, entry: state::IndexEntry| {
                    let (message_id, body) = match self.node.read(&entry) {
                        Ok(message) => (message.message_id.clone(), Ok(message.body.to_vec())),
                        Err(error) => (String::new(), Err(error.to_string())),
                    };
                    let topic = topic.record.name.clone();
                    contents.push(Stored { topic, queue_id, offset, message_id, body });
                    true
                };
                state::index_entries(store, topic.record.id, queue_id, queue.min, queue.max, visit);
            }
        }
        contents
    }
}
