//! The input of a request handler.

use std::ops::Deref;

use raftmq_admin::replica::Replica;
use raftmq_core::request::{BrokerRequest, RequestContext, RequestError, Resources};
use raftmq_core::service::Service;
use raftmq_proto::remoting::Frame;
use raftmq_proto::route::{BROKER_NAME_COUNT, RemotingQueue};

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

    /// Returns the index of the broker name that the request addresses, among the broker names
    /// under which this broker group appears to remoting clients.
    pub(super) fn broker_index(&self) -> Result<u32, RemotingError> {
        self.session.resolve_broker_index(self.field("bname"))
    }

    /// Returns the queue that the request addresses.
    pub(super) fn queue(&self) -> Result<RemotingQueue, RemotingError> {
        let id = parse_queue_id(self.field("queueId"))?;
        Ok(RemotingQueue { broker_index: self.broker_index()?, id })
    }
}

/// Parses a queue ID within a broker name.
pub(super) fn parse_queue_id(text: &str) -> Result<u32, RemotingError> {
    // The topic-wide queue ID, which counts the queues of all broker names, must fit in 32 bits.
    let end = u32::MAX / BROKER_NAME_COUNT;
    let id = text.parse::<u32>().ok().filter(|id| *id < end);
    id.ok_or_else(|| {
        bad_request(format!("the queue ID must be a number from 0 to {}, not {text:?}", end - 1))
    })
}
