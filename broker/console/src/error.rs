//! Converts broker errors to gRPC statuses, and gRPC statuses to JSON error responses.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use raftmq_admin::service as admin_api;
use raftmq_core::request::RequestError;
use raftmq_proto::v2;
use serde_json::json;
use tonic::{Code, Status};

/// The metadata key under which a status keeps the client API code of its error.
const CLIENT_CODE_KEY: &str = "raftmq-client-code";

/// Converts a client API error into an admin API status.
pub(super) fn to_status(error: &RequestError) -> Status {
    let text = error.to_string();
    // The first three digits of a client API code are an HTTP status code.
    let code = i32::from(raftmq_grpc::code(error));
    let mut status = match code / 100 {
        401 => admin_api::auth_status(error),
        404 => Status::not_found(text),
        403 if matches!(error, RequestError::Restricted(_)) => Status::failed_precondition(text),
        403 | 429 => Status::resource_exhausted(text),
        400..500 => Status::invalid_argument(text),
        _ => Status::unavailable(text),
    };
    status.metadata_mut().insert(CLIENT_CODE_KEY, code.into());
    status
}

/// Returns the code with which the gRPC client API reports the same error.
pub(super) fn client_code(status: &Status) -> v2::Code {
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

/// Converts a gRPC status into a JSON error response.
pub(super) fn error_response(status: &Status) -> Response {
    let (code, name) = match status.code() {
        Code::InvalidArgument => (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"),
        Code::OutOfRange => (StatusCode::BAD_REQUEST, "OUT_OF_RANGE"),
        Code::Unauthenticated => (StatusCode::UNAUTHORIZED, "UNAUTHENTICATED"),
        Code::PermissionDenied => (StatusCode::FORBIDDEN, "PERMISSION_DENIED"),
        Code::NotFound => (StatusCode::NOT_FOUND, "NOT_FOUND"),
        Code::AlreadyExists => (StatusCode::CONFLICT, "ALREADY_EXISTS"),
        Code::FailedPrecondition => (StatusCode::CONFLICT, "FAILED_PRECONDITION"),
        Code::Aborted => (StatusCode::CONFLICT, "ABORTED"),
        Code::ResourceExhausted => (StatusCode::TOO_MANY_REQUESTS, "RESOURCE_EXHAUSTED"),
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        Code::Unimplemented => (StatusCode::METHOD_NOT_ALLOWED, "UNIMPLEMENTED"),
        Code::DeadlineExceeded => (StatusCode::REQUEST_TIMEOUT, "DEADLINE_EXCEEDED"),
        // The request may or may not have taken effect.
        Code::Unknown => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL"),
    };
    let body = json!({ "error": { "code": name, "message": status.message() } });
    (code, [(header::CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}
