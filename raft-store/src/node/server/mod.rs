//! Handles requests from the other nodes of the group: appends and heartbeats in `framed`, and all
//! others in the gRPC service of this module.
//!
//! A node rejects Raft messages until the group has admitted its volume (data directory), and votes
//! only after it is confirmed as the process at its member address. It always rejects Raft messages
//! for another node, volume or group, or with an implausibly high term.

pub(super) mod framed;
pub(super) mod snapshot;

use std::sync::Arc;

use openraft::raft::{TransferLeaderRequest, VoteRequest};
use raftmq_proto::checksum::Checksummed;
use raftmq_proto::limits::TERM_STEP_MAX;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_server::Peer;
use tonic::{Request, Response, Status};

use self::snapshot::ChunkStream;
use crate::network::is_term_reserved;
use crate::node::Member;
use crate::types::{self, TypeConfig};
use raftmq_env::net;

pub(super) type RpcResult<T> = Result<Response<T>, Status>;

/// The peer service of a running node.
#[derive(Clone)]
pub struct PeerService {
    pub(super) member: Arc<Member>,
}

impl PeerService {
    /// Checks that a Raft message is addressed to this node and that the node is admitted.
    fn check_admitted<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.member.target_identity().check(request.metadata())?;
        self.check_may_read(request)
    }

    /// Checks that a request is addressed to this group and that this node is admitted.
    fn check_may_read<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.member.target_identity().check_group(request.metadata())?;
        net::protect_connection(request);
        self.check_is_admitted()
    }

    fn check_is_admitted(&self) -> Result<(), Status> {
        if self.member.is_admitted() {
            return Ok(());
        }
        Err(self.unavailable("is not admitted to the broker group with its current volume"))
    }

    /// Checks that an election message is addressed to this node and that the node may vote.
    fn check_may_vote<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check_admitted(request)?;
        if self.member.may_vote() {
            return Ok(());
        }
        Err(self.unavailable("cannot vote until the broker group has confirmed its identity"))
    }

    fn unavailable(&self, reason: &str) -> Status {
        Status::unavailable(format!("node {} {reason}", self.member.config.node_id))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn vote(&self, request: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        self.member.check_candidate(request.get_ref().last_log_id)?;
        self.check_may_vote(&request)?;
        let message = verified(request.into_inner())?;
        let vote = validate_vote(&self.member, message.vote)?;
        let last_log_id = message.last_log_id.map(types::from_position);
        let mut request = VoteRequest::<TypeConfig>::new(vote, last_log_id);
        request.leadership_transfer_from =
            message.leadership_transfer_from.map(types::vote_from_wire);
        let response = if message.pre_vote {
            let mut response = self.member.raft.pre_vote(request).await.map_err(internal)?;
            if response.vote_granted {
                let term = types::vote_to_wire(&vote).term;
                response.vote_granted = is_term_reserved(&self.member.log, term).await;
            }
            response
        } else {
            self.member.raft.vote(request).await.map_err(internal)?
        };
        let wire_response = wire::VoteResponse {
            vote: Some(types::vote_to_wire(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(types::position),
            ..Default::default()
        };
        Ok(Response::new(wire_response.with_checksum()))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        self.check_may_vote(&request)?;
        if !self.member.may_lead() {
            return Err(Status::unavailable(
                "this node cannot lead: its log tail may be lost, or its state has diverged",
            ));
        }
        let message = verified(request.into_inner())?;
        let vote = validate_vote(&self.member, message.from_leader)?;
        // The old leader is probably about to stop. To keep a quorum, let no other node stop now.
        let leader = types::vote_to_wire(&vote).node_id;
        *self.member.stopping.lock() = Some((leader, raftmq_env::time::Instant::now()));
        let last_log_id = message.last_log_id.map(types::from_position);
        let request = TransferLeaderRequest::new(vote, message.to_node_id, last_log_id);
        let result = self.member.raft.handle_transfer_leader(request).await.map_err(internal)?;
        let rejection = result.err().map_or_else(String::new, |error| error.to_string());
        Ok(Response::new(wire::TransferLeaderResponse { rejection }))
    }

    async fn install_snapshot(
        &self,
        request: Request<wire::SnapshotOffer>,
    ) -> RpcResult<wire::SnapshotResponse> {
        self.check_admitted(&request)?;
        let offer = verified(request.into_inner())?;
        let vote = validate_vote(&self.member, offer.vote)?;
        self.member.check_history(self.member.incoming.describe(&offer).last().into_iter())?;
        let own = self.member.log.vote().map(types::vote_from_wire);
        let vote = match own.filter(|own| *own > vote) {
            Some(higher) => types::vote_to_wire(&higher),
            None => self.member.install(vote, offer).await?,
        };
        Ok(Response::new(wire::SnapshotResponse { vote: Some(vote) }))
    }

    type OfferSnapshotStream = ChunkStream<wire::SnapshotOffer>;

    async fn offer_snapshot(
        &self,
        request: Request<wire::OfferSnapshotRequest>,
    ) -> RpcResult<Self::OfferSnapshotStream> {
        self.check_may_read(&request)?;
        self.member.offer_snapshot(request.into_inner().min_index).await.map(Response::new)
    }

    type ReadSnapshotFileStream = ChunkStream<wire::SnapshotFileChunk>;

    async fn read_snapshot_file(
        &self,
        request: Request<wire::ReadSnapshotFileRequest>,
    ) -> RpcResult<Self::ReadSnapshotFileStream> {
        self.check_may_read(&request)?;
        self.member.read_snapshot_file(&request.into_inner()).map(Response::new)
    }

    async fn read_log(&self, request: Request<wire::ReadLogRequest>) -> RpcResult<wire::LogChunk> {
        self.check_may_read(&request)?;
        // While a snapshot is being installed, the applied index can be ahead of the log.
        if self.member.is_installing() {
            return Err(Status::unavailable("this node is installing a snapshot"));
        }
        let applied_next = self.member.applied().next_index();
        let chunk = self.member.segments.serve(request.into_inner(), applied_next).await;
        chunk.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn join(&self, request: Request<wire::JoinRequest>) -> RpcResult<wire::JoinResponse> {
        let join = request.get_ref();
        let config = &self.member.config;
        // Prevent eviction of the connection, because a node with a new volume waits for its reply.
        if (&join.cluster, &join.broker_group) == (&config.cluster, &config.group) {
            net::protect_connection(&request);
        }
        Ok(Response::new(self.member.handle_join(request.into_inner()).await))
    }

    async fn ping(&self, request: Request<wire::PingRequest>) -> RpcResult<wire::PingResponse> {
        self.check_admitted(&request)?;
        Ok(Response::new(self.member.respond_to_ping().await))
    }

    async fn node_status(
        &self,
        _: Request<wire::NodeStatusRequest>,
    ) -> RpcResult<wire::NodeStatusResponse> {
        Ok(Response::new(self.member.status()))
    }
}

/// Decodes the vote of a message, and rejects a term that is implausibly far ahead.
fn validate_vote(member: &Member, vote: Option<wire::Vote>) -> Result<types::Vote, Status> {
    let vote = vote.unwrap_or_default();
    let local_term = member.log.vote().map_or(0, |vote| vote.term);
    if vote.term > local_term.saturating_add(TERM_STEP_MAX) {
        let text =
            format!("term {} is implausibly far ahead of the local term {local_term}", vote.term);
        tracing::warn!(sender = vote.node_id, error = %text, "rejected a Raft message");
        return Err(Status::invalid_argument(text));
    }
    Ok(types::vote_from_wire(vote))
}

fn verified<M: Checksummed>(message: M) -> Result<M, Status> {
    message.verified().map_err(|error| Status::data_loss(error.to_string()))
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}
