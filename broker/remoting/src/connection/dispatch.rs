//! Authenticates and authorizes a request, and passes it to its handler.

use std::sync::Arc;

use raftmq_admin::problems::RejectedClients;
use raftmq_proto::names;
use raftmq_proto::remoting::Frame;
use raftmq_proto::signature::SignedRequest;
use tokio::time::Instant;

use crate::codes::RemotingError;
use crate::ordering::Ticket;
use crate::permissions::request_name;
use crate::request::ClientRequest;
use crate::session::Session;
use crate::{admin, codes, consume, members, pop, produce, route};
use raftmq_core::admission::memory::{ResponsePermit, parsed_json_bytes, response_budget_exceeded};
use raftmq_core::request::{AuthContext, RequestContext, RequestError, Resources};

use super::write::PendingResponse;

/// The maximum body size in bytes of any request other than a send.
const SMALL_REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum size in bytes of a small response. Small responses are sent even if the client has
/// exhausted its response budget, which limits the memory held by responses that it has not read.
const SMALL_RESPONSE_BYTES_MAX: usize = 4 << 10;
/// The number of bytes reserved for a response whose size is not known in advance.
const RESPONSE_RESERVATION_BYTES: usize = 4 << 20;

impl Session {
    /// Handles a request and returns its response, or `None` if no response must be sent.
    pub(super) async fn handle(
        &self,
        mut request: Frame,
        mut ticket: Ticket,
        deadline: Instant,
    ) -> Option<PendingResponse> {
        let started = std::time::Instant::now();
        let mut caller = self.context(deadline);
        ticket.wait().await;
        let mut admitted = self.authenticate(&mut caller, &request).await;
        if admitted.is_ok() {
            request = crate::namespace::qualify(&self.service, request);
            admitted = self.authorize_and_reserve(&caller, &request).await;
        }
        let mut result = match admitted {
            Ok(()) if produce::stores_messages(&request) => {
                produce::send(&ClientRequest { session: self, caller: &caller, frame: &request })
                    .await
            }
            Ok(()) => self.dispatch(&caller, &request).await,
            Err(error) => Err(error),
        };
        // A response that is usually small can be large, such as the member list of a big group. It
        // then needs response budget.
        if let Ok(response) = &result
            && has_small_response(request.code)
            && response.body.len() > SMALL_RESPONSE_BYTES_MAX
            && !caller.response_permit.has_capacity()
        {
            result = Err(response_budget_exceeded().into());
        }
        ticket.complete();
        self.respond(&request, result, caller.response_permit, started)
    }

    /// Records the outcome of a request in the metrics and builds its response. Returns `None` if
    /// no response must be sent.
    pub(super) fn respond(
        &self,
        request: &Frame,
        result: Result<Frame, RemotingError>,
        permit: Arc<ResponsePermit>,
        started: std::time::Instant,
    ) -> Option<PendingResponse> {
        let (outcome, frame) = match result {
            Ok(response) => (codes::outcome_label(response.code), response),
            Err(error) => (error.outcome, request.response_with_remark(error.code, error.remark)),
        };
        let name = codes::request_label(request.code);
        self.service.record_request("remoting", name, outcome, started.elapsed());
        if frame.code != codes::SUCCESS {
            tracing::debug!(
                code = request.code,
                response_code = frame.code,
                reason = frame.remark,
                "rejected a remoting request"
            );
        }
        self.track_rejections(request, &frame);
        permit.resize_unless_small(frame.body.len() + frame.fields.bytes());
        // The Go client 2.1.2 treats any response to a send-back as success and drops the message.
        // Without a response, it keeps the message.
        let would_lose = request.code == codes::CONSUMER_SEND_MSG_BACK
            && request.language == "GO"
            && frame.code != codes::SUCCESS;
        (!request.is_one_way() && !would_lose).then_some(PendingResponse {
            frame,
            permit,
            request_permit: None,
        })
    }

    /// Records the outcome of the requests whose errors many clients ignore. An unavailable broker
    /// is no fault of the client, and has its own problems in the status.
    fn track_rejections(&self, request: &Frame, response: &Frame) {
        let name = match request.code {
            codes::HEART_BEAT => "heartbeats",
            codes::CONSUMER_SEND_MSG_BACK => "send-backs",
            _ => return,
        };
        if response.code != codes::SERVICE_NOT_AVAILABLE {
            let reason = (response.code != codes::SUCCESS).then_some(response.remark.as_str());
            self.service.extension::<RejectedClients>().record(
                &self.peer_address_text,
                name,
                reason,
            );
        }
    }

    /// Validates, authenticates and authorizes a request whose header has the full names.
    pub(super) async fn admit(
        &self,
        caller: &mut RequestContext,
        request: &Frame,
    ) -> Result<(), RemotingError> {
        self.authenticate(caller, request).await?;
        self.authorize_and_reserve(caller, request).await
    }

    /// Validates and authenticates a request.
    async fn authenticate(
        &self,
        caller: &mut RequestContext,
        request: &Frame,
    ) -> Result<(), RemotingError> {
        if let Some(error) = request.header_error() {
            return Err(codes::bad_request(error.to_string()));
        }
        if request.body.len() > SMALL_REQUEST_BYTES_MAX && !is_send(request.code) {
            return Err(codes::bad_request(format!(
                "the request has {} bytes; at most {SMALL_REQUEST_BYTES_MAX} are allowed",
                request.body.len()
            )));
        }
        let name = request_name(request.code);
        let signed = || SignedRequest::from_frame(request);
        caller.access =
            self.service.authenticate(name, self.connection_info.as_ref(), signed).await?;
        caller.assign_to_user();
        if is_served_without_leader(request.code) {
            self.service.confirm_users(&mut caller.access).await?;
        }
        Ok(())
    }

    /// Authorizes a request. If the response may be large, also waits to reserve memory for it, unless
    /// the handler does that itself.
    async fn authorize_and_reserve(
        &self,
        caller: &RequestContext,
        request: &Frame,
    ) -> Result<(), RemotingError> {
        // The handler of `END_TRANSACTION` looks up the topic of the half message, and authorizes it.
        if caller.access.user.is_some() && request.code != codes::END_TRANSACTION {
            self.authorize_fields(&caller.access, request)?;
        }
        if has_small_response(request.code) || reads_queue(request.code) {
            return Ok(());
        }
        let reservation = caller.response_permit.reserve(RESPONSE_RESERVATION_BYTES);
        tokio::time::timeout_at(caller.deadline, reservation)
            .await
            .map_err(|_| response_budget_exceeded().into())
    }

    /// Authorizes the request for every topic and consumer group in its header fields. The handlers
    /// authorize any names in the body.
    fn authorize_fields(&self, access: &AuthContext, request: &Frame) -> Result<(), RequestError> {
        let field = |name: &str| Some(request.field(name)).filter(|value| !value.is_empty());
        // Java clients before 5.1.1 request this route every 30 s, regardless of their topics.
        if request.code == codes::GET_ROUTEINFO_BY_TOPIC
            && field("topic") == Some(names::TEMPLATE_TOPIC)
        {
            return Ok(());
        }
        let subjects = [
            Resources { topic: field("topic"), group: field("consumerGroup") },
            // `b` is the topic field of `SendMessageRequestHeaderV2`.
            Resources { topic: field("b"), group: field("group") },
            Resources { topic: None, group: field("groupName") },
        ];
        subjects.into_iter().try_for_each(|subject| self.service.authorize(access, subject))
    }

    /// Executes any request that stores no messages.
    pub(super) async fn dispatch(
        &self,
        caller: &RequestContext,
        request: &Frame,
    ) -> Result<Frame, RemotingError> {
        let parsed_bytes = if is_send(request.code) { 0 } else { parsed_json_bytes(&request.body) };
        let _parsed = self.service.reserve_decoded(caller, parsed_bytes)?;
        let request = &ClientRequest { session: self, caller, frame: request };
        // Without boxing, the future of every send would be as large as the largest handler's future.
        Box::pin(dispatch_other(request)).await
    }

    /// Runs a long poll and cancels it if the client disconnects.
    ///
    /// The session closes only after its last request has ended. Without the cancellation, the
    /// client's queues would therefore be rebalanced only after the poll ends, and any messages
    /// that the poll pops would be stuck for their invisible time.
    pub(super) async fn while_connected<T>(
        &self,
        poll: impl Future<Output = Result<T, RemotingError>>,
    ) -> Result<T, RemotingError> {
        let result = self.disconnected.run_until_cancelled(poll).await;
        result.unwrap_or_else(|| {
            Err(RequestError::Unavailable("client disconnected".to_owned()).into())
        })
    }
}

/// Dispatches any request other than a send.
async fn dispatch_other(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    if request.code == codes::UPDATE_CONSUMER_OFFSET {
        consume::record_anonymous_read(request);
    }
    match request.code {
        codes::SEND_REPLY_MESSAGE | codes::SEND_REPLY_MESSAGE_V2 => produce::reply(request).await,
        codes::END_TRANSACTION => produce::end_transaction(request).await,
        codes::RECALL_MESSAGE => produce::recall(request).await,
        codes::QUERY_ASSIGNMENT => pop::query_assignment(request).await,
        codes::POP_MESSAGE => {
            request.session.while_connected(Box::pin(pop::receive(request))).await
        }
        codes::ACK_MESSAGE => pop::ack(request).await,
        codes::CHANGE_MESSAGE_INVISIBLETIME => pop::change_invisible(request).await,
        codes::CONSUMER_SEND_MSG_BACK => consume::send_back(request).await,
        codes::QUERY_CONSUMER_OFFSET => consume::query_consumer_offset(request).await,
        codes::UPDATE_CONSUMER_OFFSET => consume::commit(request).await,
        codes::SEARCH_OFFSET_BY_TIMESTAMP | codes::GET_MAX_OFFSET | codes::GET_MIN_OFFSET => {
            consume::query_offset(request).await
        }
        codes::LOCK_BATCH_MQ | codes::UNLOCK_BATCH_MQ => consume::lock(request).await,
        codes::HEART_BEAT => members::heartbeat(request).await,
        codes::UNREGISTER_CLIENT => members::unregister(request).await,
        codes::CHECK_CLIENT_CONFIG => members::check_config(request).await,
        codes::GET_CONSUMER_LIST_BY_GROUP => members::list(request).await,
        codes::GET_ROUTEINFO_BY_TOPIC => {
            request.session.service.try_catch_up().await;
            route::topic_route(request)
        }
        codes::GET_BROKER_CLUSTER_INFO => route::cluster_info(request),
        _ => Box::pin(admin::dispatch(request)).await,
    }
}

pub(super) fn is_send(code: i32) -> bool {
    matches!(
        code,
        codes::SEND_MESSAGE
            | codes::SEND_MESSAGE_V2
            | codes::SEND_BATCH_MESSAGE
            | codes::SEND_COPIES
            | codes::SEND_REPLY_MESSAGE
            | codes::SEND_REPLY_MESSAGE_V2
    )
}

/// Returns whether a node may complete the request without the leader, which would check the user.
/// That applies to replies and admin requests. Routes are public, and the leader checks the
/// registration that follows a heartbeat.
fn is_served_without_leader(code: i32) -> bool {
    match code {
        codes::SEND_REPLY_MESSAGE
        | codes::SEND_REPLY_MESSAGE_V2
        | codes::GET_EARLIEST_MSG_STORETIME => true,
        _ => !has_small_response(code) && !reads_queue(code),
    }
}

/// Returns whether the request reads messages from a queue. These requests reserve their response
/// memory themselves.
fn reads_queue(code: i32) -> bool {
    matches!(code, codes::PULL_MESSAGE | codes::LITE_PULL_MESSAGE | codes::POP_MESSAGE)
}

/// Returns whether the response is usually too small to need a memory reservation in advance.
fn has_small_response(code: i32) -> bool {
    is_send(code)
        || matches!(
            code,
            codes::ACK_MESSAGE
                | codes::CHANGE_MESSAGE_INVISIBLETIME
                | codes::END_TRANSACTION
                | codes::RECALL_MESSAGE
                | codes::CONSUMER_SEND_MSG_BACK
                | codes::QUERY_CONSUMER_OFFSET
                | codes::UPDATE_CONSUMER_OFFSET
                | codes::SEARCH_OFFSET_BY_TIMESTAMP
                | codes::GET_MAX_OFFSET
                | codes::GET_MIN_OFFSET
                | codes::GET_EARLIEST_MSG_STORETIME
                | codes::HEART_BEAT
                | codes::UNREGISTER_CLIENT
                | codes::CHECK_CLIENT_CONFIG
                | codes::LOCK_BATCH_MQ
                | codes::UNLOCK_BATCH_MQ
                | codes::GET_CONSUMER_LIST_BY_GROUP
                | codes::QUERY_ASSIGNMENT
                | codes::GET_ROUTEINFO_BY_TOPIC
                | codes::GET_BROKER_CLUSTER_INFO
        )
}
