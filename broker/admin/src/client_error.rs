//! Converts the errors of client requests to statuses of the admin API, and back to client codes.

use raftmq_core::api_types;
use raftmq_core::request::RequestError;
use raftmq_proto::v2;
use tonic::{Code, Status};

use crate::handlers::{group_not_found, topic_not_found};
use crate::service::auth_status;

/// The metadata key under which a status keeps the client API code of its error.
const CLIENT_CODE_KEY: &str = "raftmq-client-code";

/// Converts a client API error into an admin API status.
pub fn to_status(error: &RequestError) -> Status {
    let text = error.to_string();
    // The first three digits of a client API code are an HTTP status code.
    let code = i32::from(api_types::code(error));
    let mut status = match code / 100 {
        401 => auth_status(error),
        404 => match error {
            RequestError::TopicNotFound(name) => topic_not_found(name),
            RequestError::GroupNotFound(name) => group_not_found(name),
            _ => Status::not_found(text),
        },
        403 if matches!(error, RequestError::Restricted(_)) => Status::failed_precondition(text),
        403 | 429 => Status::resource_exhausted(text),
        400..500 => Status::invalid_argument(text),
        _ => Status::unavailable(text),
    };
    status.metadata_mut().insert(CLIENT_CODE_KEY, code.into());
    status
}

/// Returns the code with which the gRPC client API reports the same error.
pub fn client_code(status: &Status) -> v2::Code {
    let code = raftmq_proto::header(status.metadata(), CLIENT_CODE_KEY).parse::<i32>().ok();
    code.and_then(|code| v2::Code::try_from(code).ok()).unwrap_or(match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => v2::Code::Unauthorized,
        Code::ResourceExhausted => v2::Code::TooManyRequests,
        Code::DeadlineExceeded => v2::Code::RequestTimeout,
        Code::Unavailable => v2::Code::HaNotAvailable,
        Code::Internal | Code::Unknown => v2::Code::InternalError,
        _ => v2::Code::BadRequest,
    })
}
