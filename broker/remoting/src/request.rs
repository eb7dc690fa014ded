//! The input of a request handler.

use std::ops::Deref;

use raftmq_admin::replica::Replica;
use raftmq_core::request::{BrokerRequest, RequestContext, RequestError, Resources};
use raftmq_core::service::Service;
use raftmq_proto::ids::QueueId;
use raftmq_proto::remoting::Frame;

use crate::codes::{RemotingError, bad_request};
use crate::session::Session;

/// An authenticated request and the connection on which it arrived. It dereferences to its frame.
pub(super) struct ClientRequest<'a> {
    pub(super) session: &'a Session,
    pub(super) caller: &'a RequestContext,
    pub(super) frame: &'a Frame,
}

impl Deref for ClientRequest<'_> {
    type Target = Frame;

    fn deref(&self) -> &Frame {
        self.frame
    }
}

impl ClientRequest<'_> {
    pub(super) fn service(&self) -> &Service {
        &self.session.service
    }

    /// Returns read access to this node's state and messages, for the requests of admin tools.
    pub(super) fn replica(&self) -> Replica {
        Replica::new(self.service())
    }

    /// Returns whether the request is authorized for `topic`. Use it for a name that the broker has
    /// looked up, which an error message must not reveal.
    pub(super) fn may_access(&self, topic: &str) -> bool {
        self.service().is_authorized(&self.caller.access, Resources::topic(topic))
    }

    /// Executes a protocol-independent request with the client's permissions and deadline.
    pub(super) fn call<'a, C: BrokerRequest>(
        &'a self,
        request: &'a C,
    ) -> impl Future<Output = Result<C::Response, RequestError>> {
        self.session.service.call(self.caller, request)
    }

    /// Returns the ID of the queue that the request addresses.
    pub(super) fn queue_id(&self) -> Result<QueueId, RemotingError> {
        parse_queue_id(self.field("queueId"))
    }
}

/// Parses a queue ID, which is a Java `int` that is not negative.
pub(super) fn parse_queue_id(text: &str) -> Result<QueueId, RemotingError> {
    let id = text.parse::<i32>().ok().and_then(|id| id.try_into().ok());
    id.map(QueueId).ok_or_else(|| {
        bad_request(format!("the queue ID must be a number from 0 to {}, not {text:?}", i32::MAX))
    })
}
