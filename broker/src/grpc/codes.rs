//! Maps broker errors to the status codes of the gRPC client API.

use raftmq_proto::v2;
use raftmq_proto::v2::Code;

use crate::call::Fault;
use crate::call::Refusal;
use crate::state::Rejection;

pub(super) fn ok() -> v2::Status {
    v2::Status { code: Code::Ok.into(), message: "OK".to_owned() }
}

pub(super) fn status(refusal: &Refusal) -> v2::Status {
    v2::Status { code: code(refusal).into(), message: refusal.to_string() }
}

pub(crate) fn code(refusal: &Refusal) -> Code {
    match refusal {
        Refusal::TopicNotFound(_) => Code::TopicNotFound,
        Refusal::GroupNotFound(_) => Code::ConsumerGroupNotFound,
        Refusal::TopicName(_) => Code::IllegalTopic,
        Refusal::GroupName(_) => Code::IllegalConsumerGroup,
        Refusal::NoClientId => Code::ClientIdRequired,
        Refusal::LongClientId(_) => Code::RequestHeaderFieldsTooLarge,
        Refusal::UnknownClient(_) => Code::UnrecognizedClientType,
        // Clients expect `UNAUTHORIZED` for authorization failures as well as authentication
        // failures.
        Refusal::ForeignClient(_)
        | Refusal::NotSigned
        | Refusal::WrongSignature(_)
        | Refusal::UserDisabled(_)
        | Refusal::NotAllowed { .. }
        | Refusal::NotSuper(_) => Code::Unauthorized,
        Refusal::Message(fault) => code_of_fault(fault),
        Refusal::MessageType { .. } => Code::MessagePropertyConflictWithType,
        Refusal::OffsetOutside { .. } | Refusal::LiteStart(_) => Code::IllegalOffset,
        Refusal::NoOffset { .. } => Code::OffsetNotFound,
        Refusal::Unreadable(_) => Code::InternalServerError,
        Refusal::ForeignReceipt => Code::InvalidReceiptHandle,
        Refusal::NoTransactionId | Refusal::TransactionEnded { .. } => Code::InvalidTransactionId,
        Refusal::Filter(_) => Code::IllegalFilterExpression,
        Refusal::InvisibleDuration { .. } => Code::IllegalInvisibleTime,
        Refusal::PollingTime { .. } => Code::IllegalPollingTime,
        Refusal::NoQueue { .. }
        | Refusal::ForeignRecallHandle(_)
        | Refusal::OnlyLiteConsumers(_)
        | Refusal::MixedGroup(_)
        | Refusal::Invalid(_) => Code::BadRequest,
        Refusal::OverLimit(_) => Code::TooManyRequests,
        Refusal::DiskFull(_) => Code::Forbidden,
        Refusal::TooLarge(_) => Code::PayloadTooLarge,
        Refusal::Unavailable(_) => Code::HaNotAvailable,
        Refusal::Rejected(rejection) => code_of_rejection(rejection),
    }
}

fn code_of_fault(fault: &Fault) -> Code {
    match fault {
        Fault::NoMessage | Fault::SeveralTopics | Fault::ManyKeys(_) | Fault::Compression(_) => {
            Code::MessageCorrupted
        }
        Fault::NoBody => Code::MessageBodyEmpty,
        Fault::LargeBody(_) => Code::MessageBodyTooLarge,
        Fault::ReservedProperty(_) | Fault::Property => Code::IllegalMessagePropertyKey,
        Fault::LargeProperties(_) => Code::MessagePropertiesTooLarge,
        Fault::Tag(_) => Code::IllegalMessageTag,
        Fault::Key | Fault::KeyCount { .. } => Code::IllegalMessageKey,
        Fault::NoId | Fault::LongId(_) => Code::IllegalMessageId,
        Fault::MessageGroup(_) => Code::IllegalMessageGroup,
        Fault::LiteTopic(_) => Code::IllegalLiteTopic,
        Fault::Priority | Fault::RecoveryDuration { .. } | Fault::CreationTime => Code::BadRequest,
        Fault::DeliveryTime(_) => Code::IllegalDeliveryTime,
        Fault::Conflict(..) => Code::MessagePropertyConflictWithType,
    }
}

fn code_of_rejection(rejection: &Rejection) -> Code {
    match rejection {
        Rejection::TopicNotFound => Code::TopicNotFound,
        Rejection::GroupNotFound => Code::ConsumerGroupNotFound,
        Rejection::Exists(_) | Rejection::NotLite(_) => Code::BadRequest,
        Rejection::ReceiptExpired => Code::InvalidReceiptHandle,
        // The Python client would treat `MESSAGE_NOT_FOUND` as success.
        Rejection::NotPending(_) => Code::NotFound,
        Rejection::TransactionNotFound(_) => Code::InvalidTransactionId,
        Rejection::TooManyFilters(_) => Code::IllegalFilterExpression,
        Rejection::LiteTopicGone => Code::IllegalLiteTopic,
        // The client retries until the topic is available in the other broker group.
        Rejection::TopicMoved => Code::HaNotAvailable,
        Rejection::TooManyLiteTopics { .. } => Code::LiteTopicQuotaExceeded,
        Rejection::TooManyLiteSubscriptions { .. } => Code::LiteSubscriptionQuotaExceeded,
        // Only admin requests modify users, so clients never see these errors.
        Rejection::UserNotFound(_) | Rejection::UserChanged(_) | Rejection::TooManyUsers(_) => {
            Code::BadRequest
        }
    }
}
