//! Maps broker errors to remoting response codes, and request and response codes to metric labels.

pub(super) use raftmq_proto::remoting::codes::*;

use crate::call::Refusal;
use crate::state::Rejection;

/// The response code and remark of a rejected request (compare `MQBrokerException` in RocketMQ).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refused {
    pub(super) code: i32,
    pub(super) text: String,
    /// The outcome label in the request metrics.
    pub(super) outcome: &'static str,
}

impl Refused {
    pub(super) fn new(code: i32, text: String) -> Self {
        Self { code, text, outcome: outcome(code) }
    }
}

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Self {
        let refused = Self::new(code(&refusal), refusal.to_string());
        // These response codes suggest a broker failure, but most of the errors are not the
        // broker's fault, so the metrics use a different outcome.
        match refusal {
            Refusal::OverLimit(_) => Self { outcome: "too_many_requests", ..refused },
            Refusal::Unreadable(_) | Refusal::Rejected(Rejection::TopicMoved) => refused,
            _ if refused.code == SYSTEM_ERROR => Self { outcome: "bad_request", ..refused },
            _ => refused,
        }
    }
}

/// Returns the error for an invalid request. Clients see `SYSTEM_ERROR`, and the metrics count
/// `bad_request`.
pub(super) fn malformed(text: impl Into<String>) -> Refused {
    Refused { outcome: "bad_request", ..Refused::new(SYSTEM_ERROR, text.into()) }
}

fn code(refusal: &Refusal) -> i32 {
    match refusal {
        Refusal::TopicNotFound(_) | Refusal::Rejected(Rejection::TopicNotFound) => TOPIC_NOT_EXIST,
        Refusal::GroupNotFound(_) | Refusal::Rejected(Rejection::GroupNotFound) => {
            SUBSCRIPTION_GROUP_NOT_EXIST
        }
        Refusal::Message(_)
        | Refusal::TooLarge(_)
        | Refusal::TopicName(_)
        | Refusal::MessageType { .. } => MESSAGE_ILLEGAL,
        Refusal::ForeignClient(_)
        | Refusal::NotSigned
        | Refusal::WrongSignature(_)
        | Refusal::UserDisabled(_)
        | Refusal::NotAllowed { .. }
        | Refusal::NotSuper(_) => NO_PERMISSION,
        Refusal::Filter(_) => SUBSCRIPTION_PARSE_FAILED,
        Refusal::NoOffset { .. } => QUERY_NOT_FOUND,
        Refusal::OffsetOutside { .. } => PULL_OFFSET_MOVED,
        Refusal::OverLimit(_) | Refusal::DiskFull(_) | Refusal::Unavailable(_) => {
            SERVICE_NOT_AVAILABLE
        }
        _ => SYSTEM_ERROR,
    }
}

/// Returns the metric label for a request code.
pub(super) fn name(code: i32) -> &'static str {
    match code {
        SEND_MESSAGE | SEND_MESSAGE_V2 => "send_message",
        SEND_BATCH_MESSAGE => "send_batch_message",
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
pub(super) fn outcome(code: i32) -> &'static str {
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
    use crate::call::Limit;

    #[test]
    fn limits_and_faults_of_clients_do_not_count_as_failures_of_the_broker() {
        let refused = |refusal: Refusal| {
            let refused = Refused::from(refusal);
            (refused.code, refused.outcome)
        };
        let over_limit = refused(Refusal::OverLimit(Limit::Answers));
        assert_eq!(over_limit, (SERVICE_NOT_AVAILABLE, "too_many_requests"));
        let disk_full = refused(Refusal::DiskFull(String::new()));
        assert_eq!(disk_full, (SERVICE_NOT_AVAILABLE, "service_not_available"));
        assert_eq!(refused(Refusal::Unreadable(7)), (SYSTEM_ERROR, "error"));
        let invalid = refused(Refusal::Invalid(String::new()));
        assert_eq!(invalid, (SYSTEM_ERROR, "bad_request"));
        assert_eq!(malformed("a namespace").outcome, "bad_request");
    }
}
