//! The gRPC protocol of RocketMQ 5, `apache.rocketmq.v2`: decode a request, call the service, encode the answer.
//!
//! Almost every error is a gRPC success with a status in its body, as clients expect. Operators have a service of their own: `admin`.

pub(crate) mod admin;
mod codes;
pub(crate) mod console;
mod intake;
mod message;
mod messaging;
mod receive;
mod subscribe_lite;
mod telemetry;

pub(crate) use self::codes::code;
pub(crate) use self::intake::Intake;
pub(crate) use self::messaging::MessagingService;
