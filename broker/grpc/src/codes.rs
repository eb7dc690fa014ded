//! Builds the statuses of the gRPC client API.

use raftmq_proto::v2;
use raftmq_proto::v2::Code;

pub(super) use raftmq_core::api_types::code;
use raftmq_core::request::RequestError;

pub(super) fn ok() -> v2::Status {
    v2::Status { code: Code::Ok.into(), message: "OK".to_owned() }
}

pub(super) fn status(error: &RequestError) -> v2::Status {
    v2::Status { code: code(error).into(), message: error.to_string() }
}
