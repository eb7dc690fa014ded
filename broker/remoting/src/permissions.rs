//! Maps each remoting request code to the operation whose permission it needs.

use raftmq_admin::service::operations as admin;
use raftmq_core::request::{Operation, RequestName, operation};
use raftmq_state::acl::Action::{Get, List, Sub, Update};

use crate::codes;

raftmq_core::operations! {
    LIST_ALL_CONFIGS = list_all_configs { cluster: &[List, Get] }
    /// It delivers a message to any client that the request names.
    CONSUME_DIRECTLY = consume_directly { topic: &[Sub, Get], group: &[Sub, Get], cluster: &[Update] }
}

/// Returns the name of a request. One that is not supported is restricted to super users.
pub(super) fn request_name(code: i32) -> RequestName {
    RequestName { operation: operation_of(code).unwrap_or(operation::UNKNOWN), code: Some(code) }
}

/// Returns the operation of a request code, or `None` if the broker does not support it.
pub(super) fn operation_of(code: i32) -> Option<&'static Operation> {
    Some(match code {
        codes::GET_ROUTEINFO_BY_TOPIC => operation::QUERY_ROUTE,
        codes::GET_BROKER_CLUSTER_INFO => admin::LIST_BROKER_GROUPS,
        codes::CHECK_CLIENT_CONFIG => operation::CHECK_FILTER,
        codes::UNREGISTER_CLIENT => operation::NOTIFY_CLIENT_TERMINATION,
        codes::SEND_MESSAGE
        | codes::SEND_MESSAGE_V2
        | codes::SEND_BATCH_MESSAGE
        | codes::SEND_REPLY_MESSAGE
        | codes::SEND_REPLY_MESSAGE_V2 => operation::SEND_MESSAGE,
        codes::SEND_COPIES => operation::SEND_COPIES,
        codes::END_TRANSACTION => operation::END_TRANSACTION,
        codes::RECALL_MESSAGE => operation::RECALL_MESSAGE,
        codes::HEART_BEAT => operation::HEARTBEAT,
        codes::QUERY_ASSIGNMENT => operation::QUERY_ASSIGNMENT,
        codes::PULL_MESSAGE
        | codes::LITE_PULL_MESSAGE
        | codes::LOCK_BATCH_MQ
        | codes::UNLOCK_BATCH_MQ => operation::PULL_MESSAGE,
        codes::POP_MESSAGE => operation::RECEIVE_MESSAGE,
        codes::ACK_MESSAGE => operation::ACK_MESSAGE,
        codes::CHANGE_MESSAGE_INVISIBLETIME | codes::CONSUMER_SEND_MSG_BACK => {
            operation::CHANGE_INVISIBLE_DURATION
        }
        codes::QUERY_CONSUMER_OFFSET | codes::GET_CONSUMER_LIST_BY_GROUP => operation::GET_OFFSET,
        codes::SEARCH_OFFSET_BY_TIMESTAMP
        | codes::GET_MAX_OFFSET
        | codes::GET_MIN_OFFSET
        | codes::GET_EARLIEST_MSG_STORETIME => operation::QUERY_OFFSET,
        codes::UPDATE_CONSUMER_OFFSET => operation::UPDATE_OFFSET,
        codes::QUERY_MESSAGE | codes::VIEW_MESSAGE_BY_ID => admin::FIND_MESSAGES,
        codes::CONSUME_MESSAGE_DIRECTLY => CONSUME_DIRECTLY,
        codes::UPDATE_AND_CREATE_TOPIC | codes::UPDATE_AND_CREATE_TOPIC_LIST => admin::CREATE_TOPIC,
        codes::DELETE_TOPIC_IN_BROKER => admin::DELETE_TOPIC,
        codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        | codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST => admin::CREATE_GROUP,
        codes::DELETE_SUBSCRIPTION_GROUP => admin::DELETE_GROUP,
        codes::INVOKE_BROKER_TO_RESET_OFFSET | codes::CLONE_GROUP_OFFSET => admin::RESET_OFFSET,
        codes::GET_TOPIC_CONFIG
        | codes::GET_TOPIC_STATS_INFO
        | codes::QUERY_TOPIC_CONSUME_BY_WHO => admin::DESCRIBE_TOPIC,
        codes::GET_SUBSCRIPTION_GROUP_CONFIG
        | codes::GET_CONSUME_STATS
        | codes::QUERY_CONSUME_TIME_SPAN
        | codes::QUERY_SUBSCRIPTION_BY_CONSUMER
        | codes::QUERY_TOPICS_BY_CONSUMER
        | codes::GET_CONSUMER_CONNECTION_LIST => admin::DESCRIBE_GROUP,
        // The tools copy a broker's configuration with these lists, so they are never partial.
        codes::GET_ALL_TOPIC_CONFIG
        | codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER
        | codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG => LIST_ALL_CONFIGS,
        codes::GET_PRODUCER_CONNECTION_LIST
        | codes::GET_ALL_PRODUCER_INFO
        | codes::GET_BROKER_RUNTIME_INFO
        | codes::VIEW_BROKER_STATS_DATA
        | codes::GET_BROKER_CONSUME_STATS => admin::CLUSTER_STATUS,
        // This request can query any client, so it requires a cluster-level permission.
        codes::GET_CONSUMER_RUNNING_INFO => admin::CLUSTER_STATUS,
        codes::GET_BROKER_CONFIG => admin::LIST_SETTINGS,
        codes::SET_MESSAGE_REQUEST_MODE => admin::CHANGE_SETTING,
        codes::AUTH_CREATE_USER..=codes::AUTH_LIST_ACL => admin::CREATE_USER,
        _ => return None,
    })
}
