//! Maps broker errors to remoting response codes, and request and response codes to metric labels.

pub(super) use raftmq_proto::remoting::codes::*;

use raftmq_core::request::RequestError;
use raftmq_state::ApplyError;

/// The response code and remark of a rejected request (compare `MQBrokerException` in RocketMQ).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RemotingError {
    pub(super) code: i32,
    pub(super) remark: String,
    /// The outcome label in the request metrics.
    pub(super) outcome: &'static str,
}

impl RemotingError {
    pub(super) fn new(code: i32, remark: String) -> Self {
        Self { code, remark, outcome: outcome_label(code) }
    }
}

impl From<RequestError> for RemotingError {
    fn from(error: RequestError) -> Self {
        let converted = Self::new(response_code(&error), error.to_string());
        // `SERVICE_NOT_AVAILABLE` and `SYSTEM_ERROR` suggest a broker failure. Where the client
        // exceeded a limit or sent an invalid request, the metrics record that outcome instead.
        match error {
            RequestError::OverLimit(_) => Self { outcome: "too_many_requests", ..converted },
            RequestError::Unreadable(_) | RequestError::Rejected(ApplyError::TopicMoved) => {
                converted
            }
            _ if converted.code == SYSTEM_ERROR => Self { outcome: "bad_request", ..converted },
            _ => converted,
        }
    }
}

/// Returns the error for an invalid request. Clients see `SYSTEM_ERROR`, and the metrics count
/// `bad_request`.
pub(super) fn bad_request(remark: impl Into<String>) -> RemotingError {
    RemotingError { outcome: "bad_request", ..RemotingError::new(SYSTEM_ERROR, remark.into()) }
}

fn response_code(error: &RequestError) -> i32 {
    match error {
        RequestError::TopicNotFound(_) | RequestError::Rejected(ApplyError::TopicNotFound) => {
            TOPIC_NOT_EXIST
        }
        RequestError::GroupNotFound(_) | RequestError::Rejected(ApplyError::GroupNotFound) => {
            SUBSCRIPTION_GROUP_NOT_EXIST
        }
        RequestError::Message(_)
        | RequestError::TooLarge(_)
        | RequestError::TopicName(_)
        | RequestError::MessageType { .. } => MESSAGE_ILLEGAL,
        RequestError::SignatureDate(_)
        | RequestError::NotSigned
        | RequestError::WrongSignature(_)
        | RequestError::UserDisabled(_)
        | RequestError::NotAllowed { .. }
        | RequestError::NotSuper(_)
        | RequestError::Restricted(_) => NO_PERMISSION,
        RequestError::Filter(_) => SUBSCRIPTION_PARSE_FAILED,
        RequestError::NoOffset { .. } => QUERY_NOT_FOUND,
        RequestError::OffsetOutside { .. } => PULL_OFFSET_MOVED,
        RequestError::OverLimit(_) | RequestError::DiskFull(_) | RequestError::Unavailable(_) => {
            SERVICE_NOT_AVAILABLE
        }
        _ => SYSTEM_ERROR,
    }
}

/// Returns the metric label for a request code.
pub(super) fn request_label(code: i32) -> &'static str {
    match code {
        SEND_MESSAGE | SEND_MESSAGE_V2 => "send_message",
        SEND_BATCH_MESSAGE => "send_batch_message",
        SEND_COPIES => "send_copies",
        SEND_REPLY_MESSAGE | SEND_REPLY_MESSAGE_V2 => "send_reply_message",
        END_TRANSACTION => "end_transaction",
        RECALL_MESSAGE => "recall_message",
        PULL_MESSAGE | LITE_PULL_MESSAGE => "pull_message",
        POP_MESSAGE => "pop_message",
        ACK_MESSAGE => "ack_message",
        CHANGE_MESSAGE_INVISIBLETIME => "change_message_invisibletime",
        QUERY_ASSIGNMENT => "query_assignment",
        CONSUMER_SEND_MSG_BACK => "consumer_send_msg_back",
        QUERY_CONSUMER_OFFSET => "query_consumer_offset",
        UPDATE_CONSUMER_OFFSET => "update_consumer_offset",
        SEARCH_OFFSET_BY_TIMESTAMP | GET_MAX_OFFSET | GET_MIN_OFFSET => "query_offset",
        VIEW_MESSAGE_BY_ID => "view_message_by_id",
        LOCK_BATCH_MQ => "lock_batch_mq",
        UNLOCK_BATCH_MQ => "unlock_batch_mq",
        HEART_BEAT => "heart_beat",
        UNREGISTER_CLIENT => "unregister_client",
        CHECK_CLIENT_CONFIG => "check_client_config",
        GET_CONSUMER_LIST_BY_GROUP => "get_consumer_list_by_group",
        GET_ROUTEINFO_BY_TOPIC | GET_BROKER_CLUSTER_INFO => "route",
        _ => "other",
    }
}

/// Returns the metric label for a response code.
pub(super) fn outcome_label(code: i32) -> &'static str {
    match code {
        SUCCESS => "success",
        PULL_NOT_FOUND | PULL_RETRY_IMMEDIATELY | PULL_OFFSET_MOVED => "pull_not_found",
        POLLING_TIMEOUT => "polling_timeout",
        QUERY_NOT_FOUND => "query_not_found",
        MESSAGE_ILLEGAL => "message_illegal",
        NO_PERMISSION => "no_permission",
        SERVICE_NOT_AVAILABLE => "service_not_available",
        TOPIC_NOT_EXIST => "topic_not_exist",
        REQUEST_CODE_NOT_SUPPORTED => "request_code_not_supported",
        _ => "error",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftmq_core::request::Limit;
    use raftmq_proto::ids::QueueOffset;

    #[test]
    fn client_errors_and_limits_are_not_counted_as_broker_failures() {
        let code_and_outcome = |error: RequestError| {
            let converted = RemotingError::from(error);
            (converted.code, converted.outcome)
        };
        let over_limit = code_and_outcome(RequestError::OverLimit(Limit::ResponseBytes));
        assert_eq!(over_limit, (SERVICE_NOT_AVAILABLE, "too_many_requests"));
        let disk_full = code_and_outcome(RequestError::DiskFull(String::new()));
        assert_eq!(disk_full, (SERVICE_NOT_AVAILABLE, "service_not_available"));
        assert_eq!(
            code_and_outcome(RequestError::Unreadable(QueueOffset(7))),
            (SYSTEM_ERROR, "error")
        );
        let invalid = code_and_outcome(RequestError::Invalid(String::new()));
        assert_eq!(invalid, (SYSTEM_ERROR, "bad_request"));
        assert_eq!(bad_request("a namespace").outcome, "bad_request");
    }
}
