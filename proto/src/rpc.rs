//! Unary gRPC calls whose message types are erased, and one constant for each unary admin method.
//!
//! tonic's generated clients and servers compile the whole call path once per method. The admin API
//! has many methods and is not on the path of a message, so its client and server share one path.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::Arc;

use prost::{Message, Name};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec as _, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::{Request, Response, Status};

use crate::raftmq as wire;

include!(concat!(env!("OUT_DIR"), "/admin_rpcs.rs"));

/// A protobuf message whose type is erased.
pub trait AnyMessage: Any + Send + Sync {
    /// Appends the encoded message to `buffer`.
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message + 'static> AnyMessage for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows as needed");
    }
}

/// A decoded message, or another result of a call, whose type is erased.
pub type AnyValue = Box<dyn Any + Send + Sync>;

/// Returns `value` as its own type.
///
/// # Panics
/// Panics if `value` is not a `T`.
pub fn downcast<T: Any>(value: AnyValue) -> T {
    *value.downcast().unwrap_or_else(|_| unreachable!("a call has the message of another method"))
}

/// A codec that encodes any message, and decodes one type with the checks of [`crate::Codec`].
#[derive(Clone, Copy)]
pub struct AnyCodec(fn(&mut DecodeBuf<'_>) -> Result<Option<AnyValue>, Status>);

impl AnyCodec {
    /// Returns the codec that decodes `M`.
    pub fn decoding<M: Message + Name + Default + 'static>() -> Self {
        Self(|buffer| {
            let message = crate::Codec::<M, M>::default().decoder().decode(buffer)?;
            Ok(message.map(|message| Box::new(message) as AnyValue))
        })
    }
}

impl tonic::codec::Codec for AnyCodec {
    type Encode = Arc<dyn AnyMessage>;
    type Decode = AnyValue;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = Arc<dyn AnyMessage>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = AnyValue;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<AnyValue>, Status> {
        self.0(buffer)
    }
}

/// A unary method with the request `R` and the response `A`.
pub struct Rpc<R, A> {
    /// The HTTP path, such as `/raftmq.v1.Admin/ListTopics`.
    pub path: &'static str,
    types: PhantomData<fn(R) -> A>,
}

impl<R, A> Clone for Rpc<R, A> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<R, A> Copy for Rpc<R, A> {}

impl<R, A: Message + Name + Default + 'static> Rpc<R, A> {
    /// Erases the types of the method.
    pub fn erase(self) -> AnyRpc {
        AnyRpc { path: self.path, codec: AnyCodec::decoding::<A>() }
    }
}

/// An [`Rpc`] whose types are erased.
#[derive(Clone, Copy)]
pub struct AnyRpc {
    path: &'static str,
    codec: AnyCodec,
}

impl AnyRpc {
    /// Calls the method on `channel`, and accepts a response of up to `response_bytes_max`.
    ///
    /// # Errors
    /// Returns the status of the server or of the transport.
    pub async fn call<C>(
        self,
        channel: C,
        request: Request<Arc<dyn AnyMessage>>,
        response_bytes_max: usize,
    ) -> Result<Response<AnyValue>, Status>
    where
        C: GrpcService<Body>,
        C::ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(response_bytes_max);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        grpc.unary(request, PathAndQuery::from_static(self.path), self.codec).await
    }
}
