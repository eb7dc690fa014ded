//! The request types that a node accepts from other nodes.
//!
//! Each crate registers its own types, so `core` has no closed list. The registry and the service
//! handle a request as an [`AnyRequest`], so that admission, retries and forwarding are compiled
//! once instead of once per type.

use std::any::Any;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::Status;

use crate::node::Node;
#[cfg(feature = "test-util")]
use crate::remote::sample::Codec;
use crate::remote::{self, EncodedRequest, ForwardError, Outcome};
use crate::request::{
    AutoCreation, BrokerRequest, HandleError, Operation, Permission, Receiver, RequestContext,
    RequestError, Resources, RoutingKey,
};
use crate::request::{Forwarding, TopicAccess};

/// Maps the name of each request type to its decoder.
pub struct RequestRegistry {
    types: BTreeMap<&'static str, RequestType>,
}

type Decoder = fn(&[u8]) -> Result<Box<dyn AnyRequest>, Status>;

struct RequestType {
    decode: Decoder,
    #[cfg(feature = "fuzzing")]
    decode_outcome: fn(&[u8]),
    /// The codecs of the request and of its response.
    #[cfg(feature = "test-util")]
    codecs: (Codec, Codec),
}

impl RequestRegistry {
    pub(crate) fn empty() -> Self {
        Self { types: BTreeMap::new() }
    }

    /// Makes the node accept requests of type `C` from its peers.
    ///
    /// # Panics
    /// Panics if another type has the same [`BrokerRequest::NAME`].
    pub fn register<C: BrokerRequest>(&mut self) {
        let request_type = RequestType {
            decode: |bytes| Ok(Box::new(remote::decode::<C>(bytes)?)),
            #[cfg(feature = "fuzzing")]
            decode_outcome: |bytes| drop(remote::decode_outcome::<C::Response>(bytes)),
            #[cfg(feature = "test-util")]
            codecs: (Codec::of::<C>(), Codec::of::<C::Response>()),
        };
        let previous = self.types.insert(C::NAME, request_type);
        assert!(previous.is_none(), "two request types have the name {:?}", C::NAME);
    }

    /// Returns the decoder of the request type that has the given name.
    pub(super) fn decoder(&self, name: &str) -> Result<Decoder, RequestError> {
        let Some(request_type) = self.types.get(name) else {
            return Err(RequestError::Unavailable(format!(
                "a node runs raftmq {}, which does not support request {name:?}; finish the upgrade",
                env!("CARGO_PKG_VERSION")
            )));
        };
        Ok(request_type.decode)
    }

    /// Returns the codecs of all messages: `NAME/request`, `NAME/response` and `outcome`.
    #[cfg(feature = "test-util")]
    pub fn codecs(&self) -> BTreeMap<String, Codec> {
        let mut codecs = BTreeMap::from([("outcome".to_owned(), Codec::outcome())]);
        for (name, request_type) in &self.types {
            let (request, response) = request_type.codecs;
            codecs.insert(format!("{name}/request"), request);
            codecs.insert(format!("{name}/response"), response);
        }
        codecs
    }

    /// Decodes `bytes` as every registered request and response type.
    #[cfg(feature = "fuzzing")]
    pub fn fuzz(&self, bytes: &[u8]) {
        for request_type in self.types.values() {
            drop((request_type.decode)(bytes));
            (request_type.decode_outcome)(bytes);
        }
    }
}

/// The [`BrokerRequest::Response`] of an [`AnyRequest`].
pub(super) type AnyResponse = Box<dyn Any + Send>;

/// Returns the response to a request of type `C`.
pub(super) fn downcast<C: BrokerRequest>(response: AnyResponse) -> C::Response {
    match response.downcast() {
        Ok(response) => *response,
        Err(_) => unreachable!("a request has the response of another type"),
    }
}

/// A [`BrokerRequest`] whose type is erased. That trait documents the methods of the same names.
pub(super) trait AnyRequest: Send + Sync {
    fn receiver(&self) -> Receiver;
    fn auto_creation(&self) -> AutoCreation;
    fn resources(&self) -> Resources<'_>;
    fn permissions(&self, operation: &'static Operation) -> Vec<Permission<'_>>;
    fn topic_access(&self) -> Option<TopicAccess>;
    fn routing_key(&self) -> RoutingKey;
    fn validate(&self, node: &Node) -> Result<(), RequestError>;
    fn payload_bytes(&self) -> usize;
    fn decoded_bytes(&self) -> usize;
    fn is_long_poll(&self) -> bool;
    fn empty_response(&self) -> Option<AnyResponse>;
    fn without_wait(&self) -> Option<Box<dyn AnyRequest>>;
    fn is_empty(&self, response: &AnyResponse) -> bool;
    fn complete_response<'a>(
        &self,
        node: &'a Node,
        context: &'a RequestContext,
        response: &'a mut AnyResponse,
    ) -> Option<BoxFuture<'a, Result<(), HandleError>>>;
    fn handle<'a>(
        &'a self,
        node: &'a Node,
        context: &'a RequestContext,
    ) -> BoxFuture<'a, Result<AnyResponse, HandleError>>;
    fn encode(&self) -> Result<EncodedRequest, Status>;
    fn encode_for_other_broker_group(
        &self,
        forwarding: &Forwarding,
    ) -> Result<EncodedRequest, Status>;
    fn translate_response(&self, response: &mut AnyResponse, forwarding: &Forwarding);
    fn decode_outcome(&self, bytes: &[u8]) -> Result<AnyResponse, ForwardError>;
    /// Returns the encoded outcome, and the receipt handles of the messages that it delivers.
    fn encode_outcome(
        &self,
        result: Result<AnyResponse, HandleError>,
    ) -> Result<(Bytes, Vec<String>), Status>;
}

// `inline(never)` lets other crates reuse the code of the crate that registers a request type.
// Otherwise, rustc compiles these methods again in each crate that sends the request.
impl<C: BrokerRequest> AnyRequest for C {
    fn receiver(&self) -> Receiver {
        C::RECEIVER
    }

    fn auto_creation(&self) -> AutoCreation {
        C::AUTO_CREATE
    }

    fn resources(&self) -> Resources<'_> {
        BrokerRequest::resources(self)
    }

    fn permissions(&self, operation: &'static Operation) -> Vec<Permission<'_>> {
        BrokerRequest::permissions(self, operation)
    }

    fn routing_key(&self) -> RoutingKey {
        BrokerRequest::routing_key(self)
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        BrokerRequest::topic_access(self)
    }

    fn validate(&self, node: &Node) -> Result<(), RequestError> {
        BrokerRequest::validate(self, node)
    }

    fn payload_bytes(&self) -> usize {
        BrokerRequest::payload_bytes(self)
    }

    fn decoded_bytes(&self) -> usize {
        BrokerRequest::decoded_bytes(self)
    }

    fn is_long_poll(&self) -> bool {
        BrokerRequest::empty_response(self).is_some()
    }

    fn empty_response(&self) -> Option<AnyResponse> {
        BrokerRequest::empty_response(self).map(erase)
    }

    fn without_wait(&self) -> Option<Box<dyn AnyRequest>> {
        Some(Box::new(BrokerRequest::without_wait(self)?))
    }

    fn is_empty(&self, response: &AnyResponse) -> bool {
        response.downcast_ref().is_some_and(C::is_empty)
    }

    fn complete_response<'a>(
        &self,
        node: &'a Node,
        context: &'a RequestContext,
        response: &'a mut AnyResponse,
    ) -> Option<BoxFuture<'a, Result<(), HandleError>>> {
        C::complete_response(node, context, response.downcast_mut()?)
    }

    #[inline(never)]
    fn handle<'a>(
        &'a self,
        node: &'a Node,
        context: &'a RequestContext,
    ) -> BoxFuture<'a, Result<AnyResponse, HandleError>> {
        BrokerRequest::handle(self, node, context).map(|result| result.map(erase)).boxed()
    }

    #[inline(never)]
    fn encode(&self) -> Result<EncodedRequest, Status> {
        EncodedRequest::new(self)
    }

    #[inline(never)]
    fn encode_for_other_broker_group(
        &self,
        forwarding: &Forwarding,
    ) -> Result<EncodedRequest, Status> {
        EncodedRequest::new(self.for_other_broker_group(forwarding).as_ref().unwrap_or(self))
    }

    fn translate_response(&self, response: &mut AnyResponse, forwarding: &Forwarding) {
        let response = response.downcast_mut().expect("the response belongs to this request");
        <C as BrokerRequest>::translate_response(response, forwarding);
    }

    #[inline(never)]
    fn decode_outcome(&self, bytes: &[u8]) -> Result<AnyResponse, ForwardError> {
        remote::decode_outcome::<C::Response>(bytes).map(erase)
    }

    #[inline(never)]
    fn encode_outcome(
        &self,
        result: Result<AnyResponse, HandleError>,
    ) -> Result<(Bytes, Vec<String>), Status> {
        let (receipt_handles, outcome) = match result.map(downcast::<C>) {
            Ok(response) => (self.receipt_handles(&response), Outcome::Response(response)),
            Err(HandleError::Rejected(error)) => (Vec::new(), Outcome::Rejected(error)),
            Err(HandleError::RetryOnLeader(_)) => (Vec::new(), Outcome::NotLeader),
        };
        Ok((remote::encode(&outcome, 0)?, receipt_handles))
    }
}

fn erase<R: Any + Send>(response: R) -> AnyResponse {
    Box::new(response)
}
