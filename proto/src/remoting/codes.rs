//! Request and response codes of the remoting protocol.
//!
//! The two kinds of code overlap numerically. Each constant names its counterpart in RocketMQ's
//! `RequestCode`, `ResponseCode` or `RemotingSysResponseCode` class.

/// Sends a message (`RequestCode.SEND_MESSAGE`).
pub const SEND_MESSAGE: i32 = 10;
/// Pulls messages from a queue (`RequestCode.PULL_MESSAGE`).
pub const PULL_MESSAGE: i32 = 11;
/// Finds messages by key or ID (`RequestCode.QUERY_MESSAGE`).
pub const QUERY_MESSAGE: i32 = 12;
/// Returns a group's committed offset in a queue (`RequestCode.QUERY_CONSUMER_OFFSET`).
pub const QUERY_CONSUMER_OFFSET: i32 = 14;
/// Commits a group's offset in a queue (`RequestCode.UPDATE_CONSUMER_OFFSET`).
pub const UPDATE_CONSUMER_OFFSET: i32 = 15;
/// Returns the first offset stored at or after a timestamp
/// (`RequestCode.SEARCH_OFFSET_BY_TIMESTAMP`).
pub const SEARCH_OFFSET_BY_TIMESTAMP: i32 = 29;
/// Returns the end offset of a queue (`RequestCode.GET_MAX_OFFSET`).
pub const GET_MAX_OFFSET: i32 = 30;
/// Returns the start offset of a queue (`RequestCode.GET_MIN_OFFSET`).
pub const GET_MIN_OFFSET: i32 = 31;
/// Returns the store time of a queue's first message (`RequestCode.GET_EARLIEST_MSG_STORETIME`).
pub const GET_EARLIEST_MSG_STORETIME: i32 = 32;
/// Returns the message at a physical offset (`RequestCode.VIEW_MESSAGE_BY_ID`).
pub const VIEW_MESSAGE_BY_ID: i32 = 33;
/// Registers a client with its groups and subscriptions (`RequestCode.HEART_BEAT`).
pub const HEART_BEAT: i32 = 34;
/// Unregisters one producer or consumer of a client (`RequestCode.UNREGISTER_CLIENT`).
pub const UNREGISTER_CLIENT: i32 = 35;
/// Sends a failed message back for a retry (`RequestCode.CONSUMER_SEND_MSG_BACK`).
pub const CONSUMER_SEND_MSG_BACK: i32 = 36;
/// Commits or rolls back a transaction (`RequestCode.END_TRANSACTION`).
pub const END_TRANSACTION: i32 = 37;
/// Lists the client IDs of a consumer group (`RequestCode.GET_CONSUMER_LIST_BY_GROUP`).
pub const GET_CONSUMER_LIST_BY_GROUP: i32 = 38;
/// Locks queues for an orderly consumer (`RequestCode.LOCK_BATCH_MQ`).
pub const LOCK_BATCH_MQ: i32 = 41;
/// Releases queue locks (`RequestCode.UNLOCK_BATCH_MQ`).
pub const UNLOCK_BATCH_MQ: i32 = 42;
/// Validates a consumer's filter expression (`RequestCode.CHECK_CLIENT_CONFIG`).
pub const CHECK_CLIENT_CONFIG: i32 = 46;
/// The client's subscription is newer than the broker's copy
/// (`ResponseCode.SUBSCRIPTION_NOT_LATEST`).
pub const SUBSCRIPTION_NOT_LATEST: i32 = 25;
/// Returns the route of a topic (`RequestCode.GET_ROUTEINFO_BY_TOPIC`).
pub const GET_ROUTEINFO_BY_TOPIC: i32 = 105;
/// Lists all clusters and brokers (`RequestCode.GET_BROKER_CLUSTER_INFO`).
pub const GET_BROKER_CLUSTER_INFO: i32 = 106;
/// Sends a message, using one-letter field names (`RequestCode.SEND_MESSAGE_V2`).
pub const SEND_MESSAGE_V2: i32 = 310;
/// Sends a batch of messages (`RequestCode.SEND_BATCH_MESSAGE`).
pub const SEND_BATCH_MESSAGE: i32 = 320;
/// Stores the copies of `raftmq migrate`. Only RaftMQ has this request. Its body has the records of a pull, so
/// that each message keeps its compression, its creation time and its retry count.
pub const SEND_COPIES: i32 = 30_321;
/// Sends the reply in request-reply messaging (`RequestCode.SEND_REPLY_MESSAGE`).
pub const SEND_REPLY_MESSAGE: i32 = 324;
/// Sends a reply, using one-letter field names (`RequestCode.SEND_REPLY_MESSAGE_V2`).
pub const SEND_REPLY_MESSAGE_V2: i32 = 325;
/// Pulls messages for a lite pull consumer (`RequestCode.LITE_PULL_MESSAGE`).
pub const LITE_PULL_MESSAGE: i32 = 361;
/// Cancels a delayed message before its delivery (`RequestCode.RECALL_MESSAGE`).
pub const RECALL_MESSAGE: i32 = 370;
/// Queries a producer for the outcome of a transaction (`RequestCode.CHECK_TRANSACTION_STATE`).
pub const CHECK_TRANSACTION_STATE: i32 = 39;
/// Notifies a consumer that its group's membership changed
/// (`RequestCode.NOTIFY_CONSUMER_IDS_CHANGED`).
pub const NOTIFY_CONSUMER_IDS_CHANGED: i32 = 40;
/// Delivers a reply to the requesting client (`RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT`).
pub const PUSH_REPLY_MESSAGE_TO_CLIENT: i32 = 326;

/// Creates or updates a topic (`RequestCode.UPDATE_AND_CREATE_TOPIC`).
pub const UPDATE_AND_CREATE_TOPIC: i32 = 17;
/// Creates or updates several topics (`RequestCode.UPDATE_AND_CREATE_TOPIC_LIST`).
pub const UPDATE_AND_CREATE_TOPIC_LIST: i32 = 18;
/// Returns the configuration of all topics (`RequestCode.GET_ALL_TOPIC_CONFIG`).
pub const GET_ALL_TOPIC_CONFIG: i32 = 21;
/// Updates a broker's configuration (`RequestCode.UPDATE_BROKER_CONFIG`).
pub const UPDATE_BROKER_CONFIG: i32 = 25;
/// Returns a broker's configuration (`RequestCode.GET_BROKER_CONFIG`).
pub const GET_BROKER_CONFIG: i32 = 26;
/// Returns a broker's runtime statistics (`RequestCode.GET_BROKER_RUNTIME_INFO`).
pub const GET_BROKER_RUNTIME_INFO: i32 = 28;
/// Creates or updates a consumer group (`RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP`).
pub const UPDATE_AND_CREATE_SUBSCRIPTION_GROUP: i32 = 200;
/// Creates or updates several consumer groups (`RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST`).
pub const UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST: i32 = 225;
/// Returns the configuration of all consumer groups
/// (`RequestCode.GET_ALL_SUBSCRIPTIONGROUP_CONFIG`).
pub const GET_ALL_SUBSCRIPTION_GROUP_CONFIG: i32 = 201;
/// Returns the offset range of each queue of a topic (`RequestCode.GET_TOPIC_STATS_INFO`).
pub const GET_TOPIC_STATS_INFO: i32 = 202;
/// Lists the connected consumers of a group (`RequestCode.GET_CONSUMER_CONNECTION_LIST`).
pub const GET_CONSUMER_CONNECTION_LIST: i32 = 203;
/// Lists the connected producers of a group (`RequestCode.GET_PRODUCER_CONNECTION_LIST`).
pub const GET_PRODUCER_CONNECTION_LIST: i32 = 204;
/// Deletes a consumer group (`RequestCode.DELETE_SUBSCRIPTIONGROUP`).
pub const DELETE_SUBSCRIPTION_GROUP: i32 = 207;
/// Returns a consumer group's offsets and consume rate (`RequestCode.GET_CONSUME_STATS`).
pub const GET_CONSUME_STATS: i32 = 208;
/// Deletes a topic from a broker (`RequestCode.DELETE_TOPIC_IN_BROKER`).
pub const DELETE_TOPIC_IN_BROKER: i32 = 215;
/// Deletes a topic's route from a name server (`RequestCode.DELETE_TOPIC_IN_NAMESRV`).
pub const DELETE_TOPIC_IN_NAME_SERVER: i32 = 216;
/// Notifies a consumer that its offsets were reset (`RequestCode.RESET_CONSUMER_CLIENT_OFFSET`).
pub const RESET_CONSUMER_CLIENT_OFFSET: i32 = 220;
/// Resets a consumer group's offsets (`RequestCode.INVOKE_BROKER_TO_RESET_OFFSET`).
pub const INVOKE_BROKER_TO_RESET_OFFSET: i32 = 222;
/// Lists the groups that consume a topic (`RequestCode.QUERY_TOPIC_CONSUME_BY_WHO`).
pub const QUERY_TOPIC_CONSUME_BY_WHO: i32 = 300;
/// Returns the store times of the oldest, newest and last consumed message of each queue
/// (`RequestCode.QUERY_CONSUME_TIME_SPAN`).
pub const QUERY_CONSUME_TIME_SPAN: i32 = 303;
/// Returns the runtime state of a consumer (`RequestCode.GET_CONSUMER_RUNNING_INFO`).
pub const GET_CONSUMER_RUNNING_INFO: i32 = 307;
/// Makes a consumer process one specific message (`RequestCode.CONSUME_MESSAGE_DIRECTLY`).
pub const CONSUME_MESSAGE_DIRECTLY: i32 = 309;
/// Copies the offsets of one consumer group to another (`RequestCode.CLONE_GROUP_OFFSET`).
pub const CLONE_GROUP_OFFSET: i32 = 314;
/// Returns throughput over the last minute, hour and day (`RequestCode.VIEW_BROKER_STATS_DATA`).
pub const VIEW_BROKER_STATS_DATA: i32 = 315;
/// Lists all producers by producer group (`RequestCode.GET_ALL_PRODUCER_INFO`).
pub const GET_ALL_PRODUCER_INFO: i32 = 328;
/// Lists the topics that a group consumes (`RequestCode.QUERY_TOPICS_BY_CONSUMER`).
pub const QUERY_TOPICS_BY_CONSUMER: i32 = 343;
/// Returns a group's subscription to one topic (`RequestCode.QUERY_SUBSCRIPTION_BY_CONSUMER`).
pub const QUERY_SUBSCRIPTION_BY_CONSUMER: i32 = 345;
/// Returns the configuration of one topic (`RequestCode.GET_TOPIC_CONFIG`).
pub const GET_TOPIC_CONFIG: i32 = 351;
/// Returns the configuration of one consumer group (`RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG`).
pub const GET_SUBSCRIPTION_GROUP_CONFIG: i32 = 352;
/// Returns the queues that the broker assigns to a consumer (`RequestCode.QUERY_ASSIGNMENT`).
pub const QUERY_ASSIGNMENT: i32 = 400;
/// Selects pull or pop mode for a consumer group (`RequestCode.SET_MESSAGE_REQUEST_MODE`).
pub const SET_MESSAGE_REQUEST_MODE: i32 = 401;
/// Sets a value in a name server's key-value store (`RequestCode.PUT_KV_CONFIG`).
pub const PUT_KV_CONFIG: i32 = 100;
/// Returns a value from a name server's key-value store (`RequestCode.GET_KV_CONFIG`).
pub const GET_KV_CONFIG: i32 = 101;
/// Deletes a value from a name server's key-value store (`RequestCode.DELETE_KV_CONFIG`).
pub const DELETE_KV_CONFIG: i32 = 102;
/// Lists one namespace of a name server's key-value store (`RequestCode.GET_KVLIST_BY_NAMESPACE`).
pub const GET_KV_LIST: i32 = 219;

/// Creates a user (`RequestCode.AUTH_CREATE_USER`).
pub const AUTH_CREATE_USER: i32 = 3001;
/// Updates a user (`RequestCode.AUTH_UPDATE_USER`).
pub const AUTH_UPDATE_USER: i32 = 3002;
/// Deletes a user (`RequestCode.AUTH_DELETE_USER`).
pub const AUTH_DELETE_USER: i32 = 3003;
/// Returns one user (`RequestCode.AUTH_GET_USER`).
pub const AUTH_GET_USER: i32 = 3004;
/// Lists all users (`RequestCode.AUTH_LIST_USER`).
pub const AUTH_LIST_USER: i32 = 3005;
/// Adds ACL policies to a user (`RequestCode.AUTH_CREATE_ACL`).
pub const AUTH_CREATE_ACL: i32 = 3006;
/// Updates a user's ACL policies (`RequestCode.AUTH_UPDATE_ACL`).
pub const AUTH_UPDATE_ACL: i32 = 3007;
/// Deletes a user's ACL policies (`RequestCode.AUTH_DELETE_ACL`).
pub const AUTH_DELETE_ACL: i32 = 3008;
/// Returns a user's ACL policies (`RequestCode.AUTH_GET_ACL`).
pub const AUTH_GET_ACL: i32 = 3009;
/// Lists the ACL policies of all users (`RequestCode.AUTH_LIST_ACL`).
pub const AUTH_LIST_ACL: i32 = 3010;

/// Receives messages in pop mode (`RequestCode.POP_MESSAGE`).
pub const POP_MESSAGE: i32 = 200_050;
/// Acknowledges a popped message (`RequestCode.ACK_MESSAGE`).
pub const ACK_MESSAGE: i32 = 200_051;
/// Changes the invisible time of a popped message (`RequestCode.CHANGE_MESSAGE_INVISIBLETIME`).
pub const CHANGE_MESSAGE_INVISIBLETIME: i32 = 200_053;
/// Lists the topics of one cluster (`RequestCode.GET_TOPICS_BY_CLUSTER`).
pub const GET_TOPICS_BY_CLUSTER: i32 = 224;
/// Lists the system topics known to a name server (`RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS`).
pub const GET_SYSTEM_TOPIC_LIST_FROM_NS: i32 = 304;
/// Lists the system topics of a broker (`RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_BROKER`).
pub const GET_SYSTEM_TOPIC_LIST_FROM_BROKER: i32 = 305;
/// Returns the offsets of all consumer groups (`RequestCode.GET_BROKER_CONSUME_STATS`).
pub const GET_BROKER_CONSUME_STATS: i32 = 317;
/// Returns a name server's configuration (`RequestCode.GET_NAMESRV_CONFIG`).
pub const GET_NAMESRV_CONFIG: i32 = 319;

/// The request succeeded (`RemotingSysResponseCode.SUCCESS`).
pub const SUCCESS: i32 = 0;
/// An error that has no specific code (`RemotingSysResponseCode.SYSTEM_ERROR`).
pub const SYSTEM_ERROR: i32 = 1;
/// The request code is not supported (`RemotingSysResponseCode.REQUEST_CODE_NOT_SUPPORTED`).
pub const REQUEST_CODE_NOT_SUPPORTED: i32 = 3;
/// Authentication or authorization failed (`ResponseCode.NO_PERMISSION`).
pub const NO_PERMISSION: i32 = 16;
/// A RocketMQ broker stored the message, but its disk flush timed out
/// (`ResponseCode.FLUSH_DISK_TIMEOUT`).
pub const FLUSH_DISK_TIMEOUT: i32 = 10;
/// A RocketMQ broker stored the message, but no replica is available
/// (`ResponseCode.SLAVE_NOT_AVAILABLE`).
pub const SLAVE_NOT_AVAILABLE: i32 = 11;
/// A RocketMQ broker stored the message, but replication timed out
/// (`ResponseCode.FLUSH_SLAVE_TIMEOUT`).
pub const FLUSH_SLAVE_TIMEOUT: i32 = 12;
/// The message is invalid (`ResponseCode.MESSAGE_ILLEGAL`).
pub const MESSAGE_ILLEGAL: i32 = 13;
/// The broker is temporarily unavailable (`ResponseCode.SERVICE_NOT_AVAILABLE`).
///
/// Clients of every version retry on another broker. RaftMQ avoids `SYSTEM_BUSY`, which older
/// clients pass to the application.
pub const SERVICE_NOT_AVAILABLE: i32 = 14;
/// The topic does not exist (`ResponseCode.TOPIC_NOT_EXIST`).
pub const TOPIC_NOT_EXIST: i32 = 17;
/// No message arrived before the pull timed out (`ResponseCode.PULL_NOT_FOUND`).
pub const PULL_NOT_FOUND: i32 = 19;
/// No message matched the filter, and the client should pull again at the returned offset
/// (`ResponseCode.PULL_RETRY_IMMEDIATELY`).
pub const PULL_RETRY_IMMEDIATELY: i32 = 20;
/// The requested offset is outside the queue's range (`ResponseCode.PULL_OFFSET_MOVED`).
pub const PULL_OFFSET_MOVED: i32 = 21;
/// The query has no result (`ResponseCode.QUERY_NOT_FOUND`).
pub const QUERY_NOT_FOUND: i32 = 22;
/// The filter expression is invalid (`ResponseCode.SUBSCRIPTION_PARSE_FAILED`).
pub const SUBSCRIPTION_PARSE_FAILED: i32 = 23;
/// The broker has no subscription for the group and topic (`ResponseCode.SUBSCRIPTION_NOT_EXIST`).
pub const SUBSCRIPTION_NOT_EXIST: i32 = 24;
/// No message arrived before the pop timed out (`ResponseCode.POLLING_TIMEOUT`).
pub const POLLING_TIMEOUT: i32 = 210;
/// No member of the consumer group is connected (`ResponseCode.CONSUMER_NOT_ONLINE`).
pub const CONSUMER_NOT_ONLINE: i32 = 206;
/// The consumer group does not exist (`ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST`).
pub const SUBSCRIPTION_GROUP_NOT_EXIST: i32 = 26;
/// Lists all topics known to a name server (`RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER`).
pub const GET_ALL_TOPIC_LIST_FROM_NAMESERVER: i32 = 206;

/// Returns the error message for an unsupported request code, including the RaftMQ alternative if
/// there is one.
pub fn unsupported_request_message(code: i32) -> String {
    let alternative = match code {
        // Code 318 is UPDATE_NAMESRV_CONFIG.
        UPDATE_BROKER_CONFIG | 318 => {
            "servers read their configuration at startup: edit it and perform a rolling restart"
        }
        // TRIGGER_DELETE_FILES, CLEAN_EXPIRED_CONSUMEQUEUE, CLEAN_UNUSED_TOPIC,
        // DELETE_EXPIRED_COMMITLOG
        27 | 306 | 316 | 329 => {
            "brokers delete expired messages automatically; set the retention period with: \
             raftmq topic update --retention"
        }
        // The ACL requests of RocketMQ 4, and UPDATE_AND_GET_GROUP_FORBIDDEN
        50..=54 | 353 => "manage access control with: raftmq user create, raftmq policy create",
        PUT_KV_CONFIG | DELETE_KV_CONFIG => "its name servers have no key-value store",
        // WIPE_WRITE_PERM_OF_BROKER, ADD_WRITE_PERM_OF_BROKER
        205 | 327 => "drain a node before stopping it with: raftmq cluster drain-node",
        // INVOKE_BROKER_TO_GET_CONSUMER_STATUS, POP_ROLLBACK
        223 | 200_056 => "show a consumer group's progress with: raftmq group describe",
        // GET_BROKER_LITE_INFO, GET_PARENT_TOPIC_INFO
        200_074 | 200_075 => {
            "show the topics of type LITE with: raftmq topic list, raftmq topic describe"
        }
        // GET_LITE_TOPIC_INFO, GET_LITE_CLIENT_INFO
        200_076 | 200_077 => "list lite topics and their subscribers with: raftmq lite-topic list",
        // GET_LITE_GROUP_INFO
        200_078 => {
            "show a group's lag in lite topics with: raftmq group describe, raftmq lite-topic list"
        }
        // TRIGGER_LITE_DISPATCH
        200_079 => {
            "brokers dispatch lite topics automatically; diagnose a backlog with: raftmq doctor lag"
        }
        // SWITCH_TIMER_ENGINE
        5001 => {
            "brokers have only one timer engine; show a delayed message with: raftmq message find"
        }
        // CHECK_ROCKSDB_CQ_WRITE_PROGRESS, EXPORT_ROCKSDB_CONFIG_TO_JSON
        354 | 355 => "check the health of all nodes with: raftmq doctor",
        // UPDATE_AND_CREATE_STATIC_TOPIC
        513 => "add queues to a topic with: raftmq topic update --queues",
        // QUERY_CONSUME_QUEUE
        321 => "inspect the messages of a queue with: raftmq message peek",
        // RESUME_CHECK_HALF_MESSAGE
        323 => "end a pending transaction with: raftmq transaction commit, or rollback",
        // The replication (HA) and controller requests of RocketMQ
        900..=1100 => "nodes replicate with Raft; show their status with: raftmq cluster status",
        // Flow control for consumers that read cold data
        2001..=2004 => "limit a group's receive rate with: raftmq group update --max-receive-rate",
        _ => {
            return format!(
                "request code {code} is not supported; brokers and name servers handle different \
                 requests, so check the address"
            );
        }
    };
    format!("RaftMQ does not support this request; {alternative}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_requests_suggest_the_equivalent_command() {
        // The `mqadmin` commands getConsumerStatus, wipeWritePerm, rocksDBConfigToJson,
        // updateStaticTopic and switchTimerEngine, followed by an HA request, a controller request
        // and the requests about lite topics.
        for code in [223, 205, 355, 513, 5001, 907, 1002].into_iter().chain(200_074..=200_079) {
            assert!(
                unsupported_request_message(code).contains("raftmq "),
                "{}",
                unsupported_request_message(code)
            );
        }
        // Requests sent to the wrong kind of server: `topicList -n BROKER` and
        // `brokerStatus -b NAME_SERVER`.
        for code in [GET_ALL_TOPIC_LIST_FROM_NAMESERVER, GET_BROKER_RUNTIME_INFO] {
            assert!(
                unsupported_request_message(code).contains("address"),
                "{}",
                unsupported_request_message(code)
            );
        }
    }
}
