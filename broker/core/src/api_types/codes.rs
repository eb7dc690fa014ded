//! Maps broker errors to the status codes of RocketMQ's gRPC API.

use raftmq_proto::v2::Code;
use raftmq_state::ApplyError;

use crate::error::{InvalidMessage, RequestError};

/// Returns the RocketMQ status code for `error`. Its first three digits are an HTTP status code.
pub fn code(error: &RequestError) -> Code {
    match error {
        RequestError::TopicNotFound(_) => Code::TopicNotFound,
        RequestError::GroupNotFound(_) => Code::ConsumerGroupNotFound,
        RequestError::TopicName(_) => Code::IllegalTopic,
        RequestError::GroupName(_) => Code::IllegalConsumerGroup,
        RequestError::NoClientId => Code::ClientIdRequired,
        RequestError::LongClientId(_) => Code::RequestHeaderFieldsTooLarge,
        RequestError::UnknownClient(_) => Code::UnrecognizedClientType,
        // Clients expect `UNAUTHORIZED` for authorization failures as well as authentication
        // failures.
        RequestError::SignatureDate(_)
        | RequestError::NotSigned
        | RequestError::WrongSignature(_)
        | RequestError::UserDisabled(_)
        | RequestError::NotAllowed { .. }
        | RequestError::NotSuper(_) => Code::Unauthorized,
        RequestError::Message(invalid) => invalid_message_code(invalid),
        RequestError::MessageType { .. } => Code::MessagePropertyConflictWithType,
        RequestError::OffsetOutside { .. } | RequestError::LiteStart(_) => Code::IllegalOffset,
        RequestError::NoOffset { .. } => Code::OffsetNotFound,
        RequestError::Unreadable(_) => Code::InternalServerError,
        RequestError::ForeignReceipt => Code::InvalidReceiptHandle,
        RequestError::NoTransactionId | RequestError::TransactionEnded { .. } => {
            Code::InvalidTransactionId
        }
        RequestError::Filter(_) => Code::IllegalFilterExpression,
        RequestError::InvisibleDuration { .. } => Code::IllegalInvisibleTime,
        RequestError::PollingTime { .. } => Code::IllegalPollingTime,
        RequestError::NoQueue { .. }
        | RequestError::ForeignRecallHandle(_)
        | RequestError::OnlyLiteConsumers(_)
        | RequestError::MixedGroup(_)
        | RequestError::Misplaced(_)
        | RequestError::Invalid(_) => Code::BadRequest,
        RequestError::OverLimit(_) => Code::TooManyRequests,
        RequestError::DiskFull(_) | RequestError::Restricted(_) => Code::Forbidden,
        RequestError::TooLarge(_) => Code::PayloadTooLarge,
        RequestError::Unavailable(_) => Code::HaNotAvailable,
        RequestError::Rejected(apply_error) => apply_error_code(apply_error),
    }
}

fn invalid_message_code(error: &InvalidMessage) -> Code {
    match error {
        InvalidMessage::NoMessage
        | InvalidMessage::SeveralTopics
        | InvalidMessage::ManyKeys(_)
        | InvalidMessage::Compression(_) => Code::MessageCorrupted,
        InvalidMessage::NoBody => Code::MessageBodyEmpty,
        InvalidMessage::LargeBody(..) => Code::MessageBodyTooLarge,
        InvalidMessage::ReservedProperty(_) | InvalidMessage::Property => {
            Code::IllegalMessagePropertyKey
        }
        InvalidMessage::LargeProperties(_) | InvalidMessage::LongDeduplicationValue { .. } => {
            Code::MessagePropertiesTooLarge
        }
        InvalidMessage::Tag(_) => Code::IllegalMessageTag,
        InvalidMessage::Key | InvalidMessage::KeyCount { .. } => Code::IllegalMessageKey,
        InvalidMessage::NoId | InvalidMessage::LongId(_) => Code::IllegalMessageId,
        InvalidMessage::MessageGroup(_) => Code::IllegalMessageGroup,
        InvalidMessage::LiteTopic(_) => Code::IllegalLiteTopic,
        InvalidMessage::Priority
        | InvalidMessage::RecoveryDuration { .. }
        | InvalidMessage::CreationTime => Code::BadRequest,
        InvalidMessage::DeliveryTime(_) => Code::IllegalDeliveryTime,
        InvalidMessage::Conflict(..) => Code::MessagePropertyConflictWithType,
    }
}

fn apply_error_code(error: &ApplyError) -> Code {
    match error {
        ApplyError::TopicNotFound => Code::TopicNotFound,
        ApplyError::GroupNotFound => Code::ConsumerGroupNotFound,
        ApplyError::Exists(_) | ApplyError::NotLite(_) => Code::BadRequest,
        ApplyError::ReceiptExpired => Code::InvalidReceiptHandle,
        // A recall found no pending delayed message. The code is not `MESSAGE_NOT_FOUND`, because
        // the Python client would treat that as success.
        ApplyError::NotPending(_) => Code::NotFound,
        ApplyError::TransactionNotFound(_) => Code::InvalidTransactionId,
        ApplyError::TooManyFilters(_) => Code::IllegalFilterExpression,
        ApplyError::LiteTopicGone => Code::IllegalLiteTopic,
        // Clients retry on this code until they reach the broker group to which the topic has
        // moved.
        ApplyError::TopicMoved | ApplyError::MoveRejected(_) => Code::HaNotAvailable,
        ApplyError::TopicNotWritable => Code::Forbidden,
        ApplyError::Invalid(_) => Code::InternalError,
        ApplyError::TooManyLiteTopics { .. } => Code::LiteTopicQuotaExceeded,
        ApplyError::TooManyLiteSubscriptions { .. } => Code::LiteSubscriptionQuotaExceeded,
        // Only admin requests modify users, so clients never see these errors.
        ApplyError::UserNotFound(_)
        | ApplyError::InUse { .. }
        | ApplyError::LeaseExpired
        | ApplyError::CatalogChanged
        | ApplyError::TooManyUsers(_) => Code::BadRequest,
    }
}
