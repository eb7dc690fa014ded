//! Maps each remoting request code to its entry in the permission table of `raftmq-core`.

use crate::codes;
use raftmq_core::request::RequestName;

/// Pairs a request code with the service method whose permission the request requires.
pub(super) fn request_name(code: i32) -> RequestName {
    let method = match code {
        codes::GET_ROUTEINFO_BY_TOPIC => "query_route",
        codes::GET_BROKER_CLUSTER_INFO => "list_broker_groups",
        codes::CHECK_CLIENT_CONFIG => "check_filter",
        codes::UNREGISTER_CLIENT => "notify_client_termination",
        codes::SEND_MESSAGE
        | codes::SEND_MESSAGE_V2
        | codes::SEND_BATCH_MESSAGE
        | codes::SEND_REPLY_MESSAGE
        | codes::SEND_REPLY_MESSAGE_V2 => "send_message",
        codes::SEND_STORED_MESSAGES => "send_stored_messages",
        codes::END_TRANSACTION => "end_transaction",
        codes::RECALL_MESSAGE => "recall_message",
        codes::HEART_BEAT => "heartbeat",
        codes::QUERY_ASSIGNMENT => "query_assignment",
        codes::PULL_MESSAGE
        | codes::LITE_PULL_MESSAGE
        | codes::LOCK_BATCH_MQ
        | codes::UNLOCK_BATCH_MQ => "pull_message",
        codes::POP_MESSAGE => "receive_message",
        codes::ACK_MESSAGE => "ack_message",
        codes::CHANGE_MESSAGE_INVISIBLETIME | codes::CONSUMER_SEND_MSG_BACK => {
            "change_invisible_duration"
        }
        codes::QUERY_CONSUMER_OFFSET | codes::GET_CONSUMER_LIST_BY_GROUP => "get_offset",
        codes::SEARCH_OFFSET_BY_TIMESTAMP
        | codes::GET_MAX_OFFSET
        | codes::GET_MIN_OFFSET
        | codes::GET_EARLIEST_MSG_STORETIME => "query_offset",
        codes::UPDATE_CONSUMER_OFFSET => "update_offset",
        codes::QUERY_MESSAGE | codes::VIEW_MESSAGE_BY_ID => "find_messages",
        codes::CONSUME_MESSAGE_DIRECTLY => "consume_directly",
        codes::UPDATE_AND_CREATE_TOPIC => "create_topic",
        codes::DELETE_TOPIC_IN_BROKER => "delete_topic",
        codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP => "create_group",
        codes::DELETE_SUBSCRIPTION_GROUP => "delete_group",
        codes::INVOKE_BROKER_TO_RESET_OFFSET | codes::CLONE_GROUP_OFFSET => "reset_offset",
        codes::GET_TOPIC_CONFIG
        | codes::GET_TOPIC_STATS_INFO
        | codes::QUERY_TOPIC_CONSUME_BY_WHO => "describe_topic",
        codes::GET_SUBSCRIPTION_GROUP_CONFIG
        | codes::GET_CONSUME_STATS
        | codes::QUERY_CONSUME_TIME_SPAN
        | codes::QUERY_SUBSCRIPTION_BY_CONSUMER
        | codes::QUERY_TOPICS_BY_CONSUMER
        | codes::GET_CONSUMER_CONNECTION_LIST => "describe_group",
        // The tools copy a broker's configuration with these lists, so they are never partial.
        codes::GET_ALL_TOPIC_CONFIG
        | codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER
        | codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG => "list_all_configs",
        codes::GET_PRODUCER_CONNECTION_LIST
        | codes::GET_ALL_PRODUCER_INFO
        | codes::GET_BROKER_RUNTIME_INFO
        | codes::VIEW_BROKER_STATS_DATA
        | codes::GET_BROKER_CONSUME_STATS => "cluster_status",
        // This request can query any client, so it requires a cluster-level permission.
        codes::GET_CONSUMER_RUNNING_INFO => "cluster_status",
        codes::GET_BROKER_CONFIG => "list_settings",
        codes::SET_MESSAGE_REQUEST_MODE => "change_setting",
        codes::AUTH_CREATE_USER..=codes::AUTH_LIST_ACL => "create_user",
        // The empty name matches no entry, which restricts the request to super users.
        _ => "",
    };
    RequestName::Code(code, method)
}
