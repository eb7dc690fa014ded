//! Accepts connections of the framed protocol (`raftmq_proto::framed`), and serves the leader's
//! appends and heartbeats.
//!
//! A connection moves to the runtime that handles its messages, so that none of them has to cross
//! threads: appends and heartbeats to Raft's runtime, and forwarded requests to the broker's.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use raftmq_env::{net, task};
use raftmq_proto::framed::{FramedStream, PREAMBLE_BYTES, Purpose};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::append_response::Result as Outcome;
use raftmq_proto::time::LogTime;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::{PeerService, internal, validate_vote};
use crate::clock::Time;
use crate::commit_log::format;
use crate::network::{HELLO_TIMEOUT, PEER_MESSAGE_BYTES_MAX};
use crate::node::Member;
use crate::types::{self, TypeConfig};

/// The received appends that may wait for Raft. Beyond them, the socket is not read.
const QUEUED_APPENDS_MAX: usize = 16;

/// A function that serves the forwarded requests of a connection until the connection fails.
type ServeForwarded =
    dyn Fn(Purpose, FramedStream) -> BoxFuture<'static, io::Result<Infallible>> + Send + Sync;

/// The application's server for the client requests that other nodes forward.
#[derive(Clone)]
pub struct ForwardingServer {
    /// The runtime that polls the connections.
    pub runtime: task::Handle,
    /// Serves a connection that is addressed to this broker group.
    pub serve: Arc<ServeForwarded>,
}

impl PeerService {
    /// Serves `connections` until the current runtime shuts down, which closes all of them.
    pub(in crate::node) async fn accept_framed(
        self,
        mut connections: mpsc::Receiver<net::Accepted>,
        forwarding: ForwardingServer,
    ) {
        // The listener's connection limit bounds the number of these tasks.
        while let Some(connection) = connections.recv().await {
            let service = self.clone();
            let forwarding = forwarding.clone();
            task::spawn(async move {
                let Err(error) = service.dispatch(connection, forwarding).await;
                tracing::debug!(%error, "a peer connection closed");
            });
        }
    }

    /// Reads the preamble, and serves the connection on the runtime for its purpose.
    async fn dispatch(
        self,
        mut connection: net::Accepted,
        forwarding: ForwardingServer,
    ) -> io::Result<Infallible> {
        let mut preamble = [0; PREAMBLE_BYTES];
        timeout(HELLO_TIMEOUT, connection.read_exact(&mut preamble)).await??;
        let purpose = Purpose::from_preamble(preamble)
            .ok_or_else(|| io::Error::other(format!("unknown preamble {preamble:02x?}")))?;
        let runtime = if is_raft(purpose) { &self.member.runtime } else { &forwarding.runtime };
        let serve = self.clone().serve(connection, purpose, forwarding.serve.clone());
        AbortOnDropHandle::new(runtime.spawn(serve)).await?
    }

    async fn serve(
        self,
        mut connection: net::Accepted,
        purpose: Purpose,
        serve_forwarded: Arc<ServeForwarded>,
    ) -> io::Result<Infallible> {
        net::move_to_current_runtime(&mut connection)?;
        let protect = net::protector(&connection);
        let mut stream = FramedStream::new(connection);
        let (wire::Hello { target }, _) = timeout(HELLO_TIMEOUT, stream.receive()).await??;
        let checked = if is_raft(purpose) {
            self.check_target(&target)
        } else {
            self.member.target_identity().check_group_name(&target)
        };
        if let Err(status) = checked {
            stream.queue().push(&wire::HelloResponse { rejection: status.message().to_owned() });
            stream.flush().await?;
            return Err(io::Error::other(status));
        }
        if purpose != Purpose::OtherBrokerGroup {
            protect();
        }
        stream.queue().push(&wire::HelloResponse::default());
        if !is_raft(purpose) {
            return serve_forwarded(purpose, stream).await;
        }
        stream.set_frame_bytes_max(PEER_MESSAGE_BYTES_MAX);
        if purpose == Purpose::Heartbeat {
            self.serve_heartbeats(stream, &target).await
        } else {
            self.serve_appends(stream, &target).await
        }
    }

    /// Checks that `target` names this node and that the node is admitted.
    fn check_target(&self, target: &str) -> Result<(), Status> {
        self.member.target_identity().check_name(target)?;
        self.check_is_admitted()
    }

    /// Serves an append connection, and reports its end because the leader may have died.
    async fn serve_appends(
        &self,
        mut stream: FramedStream,
        target: &str,
    ) -> io::Result<Infallible> {
        if self.member.is_standby() {
            // The entries that a standby has missed since its last connection are a new backlog.
            *self.member.backlog_end.lock() = None;
        }
        let mut leader = None;
        let error = loop {
            if let Err(error) = self.append_until_mismatch(&mut stream, target, &mut leader).await {
                break error;
            }
        };
        // A leader that has been replaced closes its connections, too.
        let term = self.member.log.vote().map_or(0, |vote| vote.term);
        if let Some(leader) = leader.filter(|leader| leader.term >= term) {
            self.member.on_leader_disconnected(leader.node_id);
        }
        Err(error)
    }

    /// Passes appends to Raft and sends its responses, until Raft ends its pipeline because of a
    /// conflict or a higher vote. The appends that follow in that pipeline get no response, so the
    /// leader reuses the connection only if it has sent none.
    ///
    /// `leader` is set to the vote of the last append, or to `None` if this node rejected it.
    async fn append_until_mismatch(
        &self,
        stream: &mut FramedStream,
        target: &str,
        leader: &mut Option<wire::Vote>,
    ) -> io::Result<()> {
        let (mut sender, requests) = futures::channel::mpsc::channel(QUEUED_APPENDS_MAX);
        let member = self.member.clone();
        let requests = requests.then(move |request: AppendEntriesRequest<TypeConfig>| {
            let member = member.clone();
            async move {
                member.admit_backlog(&request).await;
                request
            }
        });
        let mut results = pin!(self.member.raft.stream_append(requests));
        let mut checked_identity = None;
        poll_fn(|context| {
            while matches!(sender.poll_ready(context), Poll::Ready(Ok(())))
                && let Poll::Ready((message, entries)) =
                    stream.poll_receive::<wire::AppendRequest>(context)?
            {
                // This node can get a new volume id or lose its admission while it is connected.
                let identity = self.member.log.identity();
                let checked = if checked_identity.replace(identity) == Some(identity) {
                    self.check_is_admitted()
                } else {
                    self.check_target(target)
                };
                match checked.and_then(|()| append_from_wire(&self.member, message, entries)) {
                    Ok(request) => {
                        *leader = message.vote;
                        // If Raft has stopped, `results` reports it.
                        let _ = sender.start_send(request);
                    }
                    Err(status) => {
                        tracing::warn!(error = status.message(), "rejected an append");
                        *leader = None;
                        return Poll::Ready(Err(io::Error::other(status)));
                    }
                }
            }
            let mut outcome = Poll::Pending;
            stream.write_from(context, |queue, context| {
                match results.poll_next_unpin(context) {
                    Poll::Ready(Some(Ok(result))) => {
                        queue.push(&append_response(&result));
                        if result.is_ok() {
                            return true;
                        }
                        outcome = Poll::Ready(Ok(()));
                    }
                    Poll::Ready(_) => {
                        *leader = None;
                        outcome = Poll::Ready(Err(io::Error::other("raft has stopped")));
                    }
                    Poll::Pending => (),
                }
                false
            })?;
            outcome
        })
        .await
    }

    /// Serves a heartbeat connection. The next heartbeat cancels an unanswered one, for which the
    /// leader no longer waits. The leader still gets the report, so a slow disk does not hide a node.
    async fn serve_heartbeats(
        &self,
        mut stream: FramedStream,
        target: &str,
    ) -> io::Result<Infallible> {
        let mut received = stream.receive::<wire::Heartbeat>().await?;
        loop {
            let (heartbeat, entries) = received;
            let mut response =
                wire::HeartbeatResponse { number: heartbeat.number, ..Default::default() };
            let mut next = None;
            tokio::select! {
                biased;
                result = self.handle_heartbeat(target, &heartbeat, entries) => match result {
                    Ok(result) => response.append = Some(append_response(&result)),
                    Err(status) => status.message().clone_into(&mut response.rejection),
                },
                received = stream.receive() => next = Some(received?),
            }
            if response.rejection.is_empty() {
                response.report = Some(self.member.report_to_leader(&heartbeat));
            }
            if stream.queue().is_full() {
                stream.flush().await?;
            }
            stream.queue().push(&response);
            received = match next {
                Some(next) => next,
                None => stream.receive().await?,
            };
        }
    }

    async fn handle_heartbeat(
        &self,
        target: &str,
        heartbeat: &wire::Heartbeat,
        entries: Bytes,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        self.check_target(target)?;
        let request =
            append_from_wire(&self.member, heartbeat.append.unwrap_or_default(), entries)?;
        *self.member.last_leader_contact.lock() = Some(raftmq_env::time::Instant::now());
        self.member.address_book.read_heartbeat(heartbeat);
        let term = self.member.log.vote().map_or(0, |vote| vote.term);
        if heartbeat.log_time_ms > 0 && request.vote.leader_id.term >= term {
            self.member.clock.follow(Time {
                log_ms: LogTime(heartbeat.log_time_ms),
                offset_ms: heartbeat.wall_offset_ms,
                downtime_ms: heartbeat.downtime_ms,
            });
        }
        let rate = heartbeat.recovery_bytes_per_second;
        self.member.backlog_throttle.bytes_per_second.store(rate, Ordering::Relaxed);
        self.member.raft.append_entries(request).await.map_err(internal)
    }
}

fn is_raft(purpose: Purpose) -> bool {
    matches!(purpose, Purpose::Append | Purpose::Heartbeat)
}

fn append_from_wire(
    member: &Member,
    message: wire::AppendRequest,
    entries: Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let entries = decode_entries(entries)?;
    let previous = message.prev_log_id.map(types::from_position);
    let sent = previous.into_iter().chain(entries.iter().map(|entry| entry.log_id));
    member.check_history(sent.map(|id| types::position(&id)))?;
    Ok(AppendEntriesRequest {
        vote: validate_vote(member, message.vote)?,
        prev_log_id: previous,
        leader_commit: message.leader_commit.map(types::from_position),
        entries,
    })
}

fn decode_entries(frames: Bytes) -> Result<Vec<types::Entry>, Status> {
    let frames =
        format::decode_frames(frames).map_err(|error| Status::data_loss(error.to_string()))?;
    frames.into_iter().map(|frame| types::entry_from_frame(frame).map_err(internal)).collect()
}

fn append_response(result: &AppendResult<TypeConfig>) -> wire::AppendResponse {
    let outcome = match result {
        Ok(id) => Outcome::Flushed(wire::Flushed { log_id: id.as_ref().map(types::position) }),
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            Outcome::Conflict(types::position(log_id))
        }
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(types::vote_to_wire(vote)),
    };
    wire::AppendResponse { result: Some(outcome) }
}
