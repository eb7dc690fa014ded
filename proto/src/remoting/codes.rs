//! The numbers of requests and answers.

/// Stores a message.
pub const SEND_MESSAGE: i32 = 10;
/// Reads a queue.
pub const PULL_MESSAGE: i32 = 11;
/// Finds messages by key or id.
pub const QUERY_MESSAGE: i32 = 12;
/// How far a group is in a queue.
pub const QUERY_CONSUMER_OFFSET: i32 = 14;
/// Notes that.
pub const UPDATE_CONSUMER_OFFSET: i32 = 15;
/// The first offset that was stored at a time or later.
pub const SEARCH_OFFSET_BY_TIMESTAMP: i32 = 29;
/// Where a queue ends.
pub const GET_MAX_OFFSET: i32 = 30;
/// Where a queue begins.
pub const GET_MIN_OFFSET: i32 = 31;
/// When the first message of a queue was stored.
pub const GET_EARLIEST_MSG_STORETIME: i32 = 32;
/// A message by its physical offset.
pub const VIEW_MESSAGE_BY_ID: i32 = 33;
/// A client says what it is.
pub const HEART_BEAT: i32 = 34;
/// It ends a producer or a consumer.
pub const UNREGISTER_CLIENT: i32 = 35;
/// A consumer gives a message back.
pub const CONSUMER_SEND_MSG_BACK: i32 = 36;
/// How a transaction ended.
pub const END_TRANSACTION: i32 = 37;
/// Who the members of a group are.
pub const GET_CONSUMER_LIST_BY_GROUP: i32 = 38;
/// A consumer wants queues for itself.
pub const LOCK_BATCH_MQ: i32 = 41;
/// It gives them back.
pub const UNLOCK_BATCH_MQ: i32 = 42;
/// Whether a filter can be used.
pub const CHECK_CLIENT_CONFIG: i32 = 46;
/// The client reads a topic with another filter than the broker knows.
pub const SUBSCRIPTION_NOT_LATEST: i32 = 25;
/// Where a topic is.
pub const GET_ROUTEINFO_BY_TOPIC: i32 = 105;
/// All brokers.
pub const GET_BROKER_CLUSTER_INFO: i32 = 106;
/// [`SEND_MESSAGE`] with short names of fields.
pub const SEND_MESSAGE_V2: i32 = 310;
/// Stores several messages.
pub const SEND_BATCH_MESSAGE: i32 = 320;
/// Answers a request that was sent as a message.
pub const SEND_REPLY_MESSAGE: i32 = 324;
/// [`SEND_REPLY_MESSAGE`] with short names of fields.
pub const SEND_REPLY_MESSAGE_V2: i32 = 325;
/// [`PULL_MESSAGE`] of a consumer that asks for messages.
pub const LITE_PULL_MESSAGE: i32 = 361;
/// Takes a delayed message back.
pub const RECALL_MESSAGE: i32 = 370;
/// A broker asks how a transaction ended.
pub const CHECK_TRANSACTION_STATE: i32 = 39;
/// A broker says that the members of a group have changed.
pub const NOTIFY_CONSUMER_IDS_CHANGED: i32 = 40;
/// A broker brings the answer to a request.
pub const PUSH_REPLY_MESSAGE_TO_CLIENT: i32 = 326;

/// A topic is created, or changed.
pub const UPDATE_AND_CREATE_TOPIC: i32 = 17;
/// Settings of all topics.
pub const GET_ALL_TOPIC_CONFIG: i32 = 21;
/// Changes the configuration of a broker.
pub const UPDATE_BROKER_CONFIG: i32 = 25;
/// The configuration of a broker.
pub const GET_BROKER_CONFIG: i32 = 26;
/// Figures of a broker.
pub const GET_BROKER_RUNTIME_INFO: i32 = 28;
/// A consumer group is created, or changed.
pub const UPDATE_AND_CREATE_SUBSCRIPTION_GROUP: i32 = 200;
/// Settings of all consumer groups.
pub const GET_ALL_SUBSCRIPTION_GROUP_CONFIG: i32 = 201;
/// Offsets of a topic.
pub const GET_TOPIC_STATS_INFO: i32 = 202;
/// Who consumes in a group.
pub const GET_CONSUMER_CONNECTION_LIST: i32 = 203;
/// Who produces in a group.
pub const GET_PRODUCER_CONNECTION_LIST: i32 = 204;
/// Deletes a consumer group.
pub const DELETE_SUBSCRIPTION_GROUP: i32 = 207;
/// How far a group is.
pub const GET_CONSUME_STATS: i32 = 208;
/// Deletes a topic at a broker.
pub const DELETE_TOPIC_IN_BROKER: i32 = 215;
/// Name servers forget a topic.
pub const DELETE_TOPIC_IN_NAME_SERVER: i32 = 216;
/// A broker tells a consumer that its offsets were reset.
pub const RESET_CONSUMER_CLIENT_OFFSET: i32 = 220;
/// Resets the offsets of a group.
pub const INVOKE_BROKER_TO_RESET_OFFSET: i32 = 222;
/// Which groups consume a topic.
pub const QUERY_TOPIC_CONSUME_BY_WHO: i32 = 300;
/// What a consumer does right now.
pub const GET_CONSUMER_RUNNING_INFO: i32 = 307;
/// A consumer is to consume one message.
pub const CONSUME_MESSAGE_DIRECTLY: i32 = 309;
/// Messages of a minute, an hour and a day.
pub const VIEW_BROKER_STATS_DATA: i32 = 315;
/// All producers, by group.
pub const GET_ALL_PRODUCER_INFO: i32 = 328;
/// Which topics a group consumes.
pub const QUERY_TOPICS_BY_CONSUMER: i32 = 343;
/// Settings of one topic.
pub const GET_TOPIC_CONFIG: i32 = 351;
/// Settings of one consumer group.
pub const GET_SUBSCRIPTION_GROUP_CONFIG: i32 = 352;
/// A consumer asks which queues are its own.
pub const QUERY_ASSIGNMENT: i32 = 400;
/// Whether a group divides queues or is handed messages.
pub const SET_MESSAGE_REQUEST_MODE: i32 = 401;
/// Sets a value that name servers keep for tools.
pub const PUT_KV_CONFIG: i32 = 100;
/// A value that name servers keep for tools.
pub const GET_KV_CONFIG: i32 = 101;
/// Deletes a value that name servers keep for tools.
pub const DELETE_KV_CONFIG: i32 = 102;
/// All such values.
pub const GET_KV_LIST: i32 = 219;

/// Creates a user.
pub const AUTH_CREATE_USER: i32 = 3001;
/// Changes a user.
pub const AUTH_UPDATE_USER: i32 = 3002;
/// Deletes a user.
pub const AUTH_DELETE_USER: i32 = 3003;
/// One user.
pub const AUTH_GET_USER: i32 = 3004;
/// All users.
pub const AUTH_LIST_USER: i32 = 3005;
/// Adds policies of a user.
pub const AUTH_CREATE_ACL: i32 = 3006;
/// Changes policies of a user.
pub const AUTH_UPDATE_ACL: i32 = 3007;
/// Deletes policies of a user.
pub const AUTH_DELETE_ACL: i32 = 3008;
/// The policies of one user.
pub const AUTH_GET_ACL: i32 = 3009;
/// The policies of all users.
pub const AUTH_LIST_ACL: i32 = 3010;

/// A consumer wants to be handed messages.
pub const POP_MESSAGE: i32 = 200_050;
/// It has consumed one.
pub const ACK_MESSAGE: i32 = 200_051;
/// It wants one at another time.
pub const CHANGE_MESSAGE_INVISIBLETIME: i32 = 200_053;
/// Topics of one cluster.
pub const GET_TOPICS_BY_CLUSTER: i32 = 224;
/// Topics that the brokers made.
pub const GET_SYSTEM_TOPIC_LIST_FROM_NS: i32 = 304;
/// The same, as a broker has them.
pub const GET_SYSTEM_TOPIC_LIST_FROM_BROKER: i32 = 305;
/// How far all groups are.
pub const GET_BROKER_CONSUME_STATS: i32 = 317;
/// The configuration of a name server.
pub const GET_NAMESRV_CONFIG: i32 = 319;

/// All is well.
pub const SUCCESS: i32 = 0;
/// Anything that has no number of its own.
pub const SYSTEM_ERROR: i32 = 1;
/// There is no such request.
pub const REQUEST_CODE_NOT_SUPPORTED: i32 = 3;
/// The user may not do that, or is not known.
pub const NO_PERMISSION: i32 = 16;
/// A RocketMQ has stored the message, and did not write it to its disk in time.
pub const FLUSH_DISK_TIMEOUT: i32 = 10;
/// The same, and no replica is there.
pub const SLAVE_NOT_AVAILABLE: i32 = 11;
/// The same, and no replica had it in time.
pub const FLUSH_SLAVE_TIMEOUT: i32 = 12;
/// The message cannot be taken.
pub const MESSAGE_ILLEGAL: i32 = 13;
/// Clients of every version try again at another broker. The code for a busy one goes to the users of older ones.
pub const SERVICE_NOT_AVAILABLE: i32 = 14;
/// There is no such topic.
pub const TOPIC_NOT_EXIST: i32 = 17;
/// No message arrived in time.
pub const PULL_NOT_FOUND: i32 = 19;
/// Nothing passed the filter: continue at another offset.
pub const PULL_RETRY_IMMEDIATELY: i32 = 20;
/// The queue does not have the offset.
pub const PULL_OFFSET_MOVED: i32 = 21;
/// Nothing is known.
pub const QUERY_NOT_FOUND: i32 = 22;
/// The filter cannot be used.
pub const SUBSCRIPTION_PARSE_FAILED: i32 = 23;
/// The filter is not known.
pub const SUBSCRIPTION_NOT_EXIST: i32 = 24;
/// No message came while a consumer waited to be handed some.
pub const POLLING_TIMEOUT: i32 = 210;
/// No member of the group is connected.
pub const CONSUMER_NOT_ONLINE: i32 = 206;
/// There is no such consumer group.
pub const SUBSCRIPTION_GROUP_NOT_EXIST: i32 = 26;
/// All topics.
pub const GET_ALL_TOPIC_LIST_FROM_NAMESERVER: i32 = 206;

/// Why a request is refused that no server of RaftMQ answers, with what to do instead.
pub fn not_served(code: i32) -> String {
    let instead = match code {
        // updateTopicList, updateSubGroupList
        18 | 225 => "make them one by one: raftmq topic create, raftmq group create",
        UPDATE_BROKER_CONFIG | 318 => {
            "a server reads its configuration when it starts: change it there, and restart one after the other"
        }
        // deleteExpiredCommitLog, cleanExpiredCQ, cleanUnusedTopic
        27 | 306 | 316 | 329 => {
            "brokers delete old messages by themselves; how long a topic keeps them: raftmq topic update --retention"
        }
        // The access control of RocketMQ 4.
        50..=54 | 353 => "say who may do what with: raftmq user create, raftmq policy create",
        PUT_KV_CONFIG | DELETE_KV_CONFIG => "its name servers keep no values",
        // wipeWritePerm, addWritePerm
        205 | 327 => "before you stop a node: raftmq cluster drain-node",
        // getConsumerStatus, exportPopRecord
        223 | 303 | 345 | 200_056 => "see how far a group is with: raftmq group describe",
        // cloneGroupOffset
        314 => "set the offsets of the other group with: raftmq group reset-offset",
        // checkRocksdbCqWriteProgress, rocksDBConfigToJson
        354 | 355 => "see whether all nodes are well with: raftmq doctor",
        // updateStaticTopic, remappingStaticTopic
        513 => "add queues to a topic with: raftmq topic update --queues",
        // queryCq
        321 => "see what is in a queue with: raftmq message peek",
        // resumeCheckHalfMessage
        323 => "see transactions that are not decided with: raftmq transaction list",
        // What is about RocketMQ's own replication.
        900..=1100 => "nodes replicate with Raft; see how they are with: raftmq cluster status",
        // Those about consumers that read old messages.
        2001..=2004 => "limit how fast a group reads with: raftmq group update --receive-rate",
        _ => {
            return format!(
                "request code {code} is not supported; some are for name servers only, and others for brokers: check the \
                 address"
            );
        }
    };
    format!("RaftMQ does not have this request; {instead}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_served_is_refused_with_the_command_that_does_the_same() {
        // getConsumerStatus, wipeWritePerm, cloneGroupOffset, rocksDBConfigToJson, updateStaticTopic; then one of
        // RocketMQ's replication and one of its controller
        for code in [223, 205, 314, 355, 513, 907, 1002] {
            assert!(not_served(code).contains("raftmq "), "{}", not_served(code));
        }
        // topicList -n BROKER, brokerStatus -b NAME_SERVER
        for code in [GET_ALL_TOPIC_LIST_FROM_NAMESERVER, GET_BROKER_RUNTIME_INFO] {
            assert!(not_served(code).contains("address"), "{}", not_served(code));
        }
    }
}
