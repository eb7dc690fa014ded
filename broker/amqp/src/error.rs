//! Maps the errors of requests to AMQP's error conditions.

use raftmq_core::request::{InvalidMessage, Limit, RequestError};
use raftmq_state::ApplyError;

use crate::protocol::{Condition, Error};

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self::new(classify(&error).0, error.to_string())
    }
}

/// Returns the condition of an error, and its label in the request metrics.
pub(crate) fn classify(error: &RequestError) -> (Condition, &'static str) {
    match error {
        RequestError::TopicNotFound(_)
        | RequestError::TopicName(_)
        | RequestError::GroupNotFound(_)
        | RequestError::Rejected(ApplyError::TopicNotFound | ApplyError::GroupNotFound) => {
            (Condition::NotFound, "not_found")
        }
        RequestError::NotSigned
        | RequestError::WrongSignature(_)
        | RequestError::UserDisabled(_)
        | RequestError::NotAllowed { .. } => (Condition::Unauthorized, "unauthorized_access"),
        RequestError::OverLimit(_) | RequestError::DiskFull(_) | RequestError::TooLarge(_) => {
            (Condition::ResourceLimit, "resource_limit_exceeded")
        }
        RequestError::Message(InvalidMessage::LargeBody(..)) => {
            (Condition::MessageSizeExceeded, "message_size_exceeded")
        }
        RequestError::Restricted(_) => (Condition::NotAllowed, "not_allowed"),
        RequestError::Rejected(ApplyError::InUse { .. } | ApplyError::Exists(_)) => {
            (Condition::ResourceLocked, "resource_locked")
        }
        RequestError::Unavailable(_) | RequestError::Rejected(ApplyError::LeaseExpired) => {
            (Condition::ConnectionForced, "unavailable")
        }
        RequestError::Unreadable(_) => (Condition::Internal, "internal_error"),
        _ => (Condition::InvalidField, "invalid_field"),
    }
}

/// Returns whether the node repeats a request itself, because AMQP clients do not retry.
pub(crate) fn is_transient(error: &RequestError) -> bool {
    match error {
        RequestError::OverLimit(limit) => {
            !matches!(limit, Limit::TopicSize { .. } | Limit::TeamSize { .. })
        }
        other => matches!(other, RequestError::Unavailable(_)),
    }
}
