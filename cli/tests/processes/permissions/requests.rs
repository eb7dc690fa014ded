//! Generates one request for each method, route and remoting code that a broker serves.

use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, MethodDescriptor};
use raftmq_proto::remoting::record::{BatchMessage, encode_batch};
use raftmq_proto::remoting::{Frame, codes, properties};
use serde_json::{Map, Value, json};

use super::amqp::Operation;
use super::transport::Request;

/// A node ID that no member has, so that authorized requests do not change the membership.
const UNKNOWN_NODE_ID: u64 = 99;

/// The resources that the generated requests refer to.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    pub topic: &'a str,
    pub group: &'a str,
    /// The broker group that receives the requests.
    pub broker_group: &'a str,
    /// The offset message ID of a message that the victim has stored in that broker group.
    pub offset_message_id: &'a str,
}

pub struct Generator {
    descriptors: DescriptorPool,
    openapi: Value,
    remoting_codes: Vec<i32>,
}

impl Generator {
    pub fn new(openapi: Value, remoting_codes: Vec<i32>) -> Self {
        let descriptors = DescriptorPool::decode(raftmq_proto::DESCRIPTORS).unwrap();
        Self { descriptors, openapi, remoting_codes }
    }

    /// Returns all requests. Each admin method also appears with `other_broker_group` as its
    /// target, and each read that has a `local` field appears with both values.
    pub fn all(&self, subject: Subject<'_>, other_broker_group: &str) -> Vec<Request> {
        let mut requests = Vec::new();
        for method in self.methods("apache.rocketmq.v2.MessagingService") {
            let fields = subject.fields(&method.input());
            requests.push(Request::Messaging { message: message(&method, &fields), method });
        }
        for method in self.methods("raftmq.v1.TransactionService") {
            for fields in subject.variants(&method.input()) {
                let message = message(&method, &fields);
                requests.push(Request::Messaging { method: method.clone(), message });
            }
        }
        for operation in Operation::ALL {
            requests.push(Request::Amqp { operation, topic: subject.topic.to_owned() });
        }
        for method in self.methods("raftmq.v1.Admin") {
            for fields in subject.variants(&method.input()) {
                for target in [None, Some(other_broker_group.to_owned())] {
                    let message = message(&method, &fields);
                    let method = method.clone();
                    requests.push(Request::Admin { method, message, target });
                }
            }
        }
        for (path, operations) in self.openapi["paths"].as_object().unwrap() {
            for (verb, operation) in operations.as_object().unwrap() {
                let method = self.method(operation["operationId"].as_str().unwrap());
                let variants = subject.variants(&method.input()).into_iter();
                requests.extend(variants.map(|fields| http_request(verb, path, fields)));
            }
        }
        let frames = self.remoting_codes.iter().map(|code| subject.frame(*code));
        requests.extend(frames.map(Request::Remoting));
        requests
    }

    /// Returns a gRPC receive and a remoting pull, which both wait for `seconds`. The pull
    /// commits and skips the first message, so both show in their group's progress while they wait.
    pub fn long_polls(&self, subjects: [Subject<'_>; 2], seconds: u64) -> [Request; 2] {
        let method = self.method("ReceiveMessage");
        let mut fields = subjects[0].fields(&method.input());
        fields.insert("long_polling_timeout".to_owned(), format!("{seconds}s").into());
        let pull = subjects[1].frame(codes::PULL_MESSAGE).with("queueOffset", 1);
        let pull = pull.with("sysFlag", 7).with("suspendTimeoutMillis", seconds * 1000);
        [Request::Messaging { message: message(&method, &fields), method }, Request::Remoting(pull)]
    }

    /// Returns a request of the admin method `name`.
    pub fn admin(&self, name: &str, fields: &Value) -> Request {
        let method = self.method(name);
        let message = message(&method, fields.as_object().unwrap());
        Request::Admin { method, message, target: None }
    }

    fn methods(&self, service: &str) -> Vec<MethodDescriptor> {
        self.descriptors.get_service_by_name(service).unwrap().methods().collect()
    }

    fn method(&self, name: &str) -> MethodDescriptor {
        let services =
            ["raftmq.v1.Admin", "raftmq.v1.Console", "apache.rocketmq.v2.MessagingService"];
        let mut methods = services.into_iter().flat_map(|service| self.methods(service));
        methods.find(|method| method.name() == name).unwrap()
    }
}

fn message(method: &MethodDescriptor, fields: &Map<String, Value>) -> DynamicMessage {
    let message = DynamicMessage::deserialize(method.input(), fields);
    message.unwrap_or_else(|error| panic!("invalid sample of {}: {error}", method.name()))
}

fn http_request(verb: &str, path: &str, mut fields: Map<String, Value>) -> Request {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut target = path.to_owned();
    for name in path.split(['{', '}']).skip(1).step_by(2) {
        target = target.replace(&format!("{{{name}}}"), &text(&fields.remove(name).unwrap()));
    }
    let mut body = String::new();
    if verb == "get" {
        let query = fields.iter().map(|(name, value)| format!("{name}={}", text(value)));
        target = format!("{target}?{}", query.collect::<Vec<_>>().join("&"));
    } else {
        body = Value::Object(fields).to_string();
    }
    Request::Http { line: format!("{} {target}", verb.to_uppercase()), body }
}

impl Subject<'_> {
    fn variants(self, input: &MessageDescriptor) -> Vec<Map<String, Value>> {
        if input.name() == "CommitTransactionRequest" {
            return self.transactions();
        }
        let mut variants = vec![self.fields(input)];
        if input.get_field_by_name("local").is_some() {
            variants.push(self.fields(input));
            variants[1].insert("local".to_owned(), true.into());
        }
        variants
    }

    /// Returns a transaction that only sends, and one that only acknowledges.
    fn transactions(self) -> Vec<Map<String, Value>> {
        let Self { topic, group, .. } = self;
        let send = json!({ "topic": topic, "body": "eA==" });
        let ack = json!({ "topic": topic, "group": group, "receipt_handles": ["forged"] });
        let transactions = [
            json!({ "transaction_id": "sends", "messages": [send] }),
            json!({ "transaction_id": "acknowledges", "acknowledgements": [ack] }),
        ];
        transactions.iter().filter_map(Value::as_object).cloned().collect()
    }

    /// Returns the fields of a request in the protobuf JSON mapping. They are chosen by name, and
    /// are valid enough for the request to reach the permission check.
    fn fields(self, input: &MessageDescriptor) -> Map<String, Value> {
        let Self { topic, group, .. } = self;
        let sample = |name: &str, kind: Kind| {
            Some(match (name, kind) {
                ("topic", Kind::String) => json!(topic),
                ("topic", _) => json!({ "name": topic }),
                ("group", Kind::String) => json!(group),
                ("group", _) => json!({ "name": group }),
                ("name", _) if input.name().contains("Topic") => json!(topic),
                ("name", _) if input.name().contains("Group") => json!(group),
                ("name" | "user", _) => json!("victim"),
                ("message_queue", _) => json!({ "topic": { "name": topic } }),
                ("messages", _) if input.name().starts_with("Import") => {
                    json!([{ "body": "eA==" }])
                }
                ("prefix", _) => json!("victim-"),
                ("administrators", _) => json!(["tenant"]),
                ("messages", _) => json!([{
                    "topic": { "name": topic },
                    "system_properties": { "message_id": "forged" },
                    "body": "eA==",
                }]),
                ("settings", _) if input.name().contains("Topic") => json!({ "send_rate_max": 9 }),
                ("settings", _) if input.name().contains("Group") => {
                    json!({ "receive_rate_max": 9 })
                }
                ("settings", _) if input.name().contains("Cluster") => {
                    json!({ "transaction_check_max": 9 })
                }
                ("settings", _) => json!({ "subscription": { "group": { "name": group } } }),
                ("entries", _) => json!([{ "receipt_handle": "forged" }]),
                ("receipt_handles", _) => json!(["forged"]),
                ("message_id" | "transaction_id" | "receipt_handle" | "recall_handle", _) => {
                    json!("forged")
                }
                ("client_type", _) => json!("SIMPLE_CONSUMER"),
                ("resolution", _) => json!("COMMIT"),
                ("batch_size", _) => json!(9),
                ("invisible_duration", _) => json!("60s"),
                ("long_polling_timeout", _) => json!("1s"),
                ("offset", _) => json!(0),
                ("secret", _) => json!({ "key": "a-forged-secret-key" }),
                ("added", _) => json!([{ "resource": "*", "actions": ["All"] }]),
                ("node_id" | "to_node_id", _) => json!(UNKNOWN_NODE_ID),
                ("cancel" | "execute", _) => json!(true),
                _ => return None,
            })
        };
        let fields = input.fields();
        fields
            .filter_map(|field| Some((field.name().into(), sample(field.name(), field.kind())?)))
            .collect()
    }

    /// Returns a remoting request. It names the resources only where the request's handler reads
    /// them, because the broker also authorizes header fields that the handler ignores.
    pub fn frame(self, code: i32) -> Frame {
        let Self { topic, group, broker_group, offset_message_id: id } = self;
        let mut frame = Frame::request(code).with("bname", broker_group).with("queueId", 0);
        // Java, Go and C++ clients get a failed offset query as a success without an offset.
        frame.language = "RUST".to_owned();
        let with_json = |body: Value| frame.clone().with_body(body.to_string());
        let physical_offset = i64::from_str_radix(&id[id.len() - 16..], 16).unwrap();
        let properties = properties::encode([("REPLY_TO_CLIENT", "client")]);
        match code {
            codes::SEND_MESSAGE => frame.with("topic", topic).with_body("x"),
            codes::SEND_REPLY_MESSAGE => {
                frame.with("topic", topic).with("properties", properties).with_body("x")
            }
            codes::SEND_MESSAGE_V2 | codes::SEND_REPLY_MESSAGE_V2 => {
                frame.with("b", topic).with("e", 0).with("i", properties).with_body("x")
            }
            codes::SEND_BATCH_MESSAGE => {
                let message = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
                let frame = frame.with("b", topic).with("e", 0).with("m", true);
                frame.with_body(encode_batch(&[message]))
            }
            codes::END_TRANSACTION => {
                let frame = frame.with("topic", topic).with("commitLogOffset", physical_offset);
                frame.with("commitOrRollback", 8).with("transactionId", "forged")
            }
            codes::VIEW_MESSAGE_BY_ID => frame.with("topic", topic).with("offset", physical_offset),
            codes::RECALL_MESSAGE
            | codes::GET_ROUTEINFO_BY_TOPIC
            | codes::SEARCH_OFFSET_BY_TIMESTAMP
            | codes::GET_MAX_OFFSET
            | codes::GET_MIN_OFFSET
            | codes::GET_EARLIEST_MSG_STORETIME
            | codes::QUERY_MESSAGE
            | codes::UPDATE_AND_CREATE_TOPIC
            | codes::DELETE_TOPIC_IN_BROKER
            | codes::GET_TOPIC_CONFIG
            | codes::GET_TOPIC_STATS_INFO
            | codes::QUERY_TOPIC_CONSUME_BY_WHO => {
                let frame = frame.with("topic", topic).with("recallHandle", "forged");
                frame.with("timestamp", 0).with("key", "k").with("perm", 6)
            }
            codes::GET_CONSUMER_LIST_BY_GROUP | codes::GET_CONSUMER_CONNECTION_LIST => {
                frame.with("consumerGroup", group)
            }
            codes::GET_SUBSCRIPTION_GROUP_CONFIG | codes::QUERY_TOPICS_BY_CONSUMER => {
                frame.with("group", group)
            }
            codes::DELETE_SUBSCRIPTION_GROUP => frame.with("groupName", group),
            codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP => {
                with_json(json!({ "groupName": group, "consumeEnable": true, "retryMaxTimes": 1 }))
            }
            codes::UPDATE_AND_CREATE_TOPIC_LIST => with_json(json!({
                "topicConfigList": [{ "topicName": topic, "readQueueNums": 8, "writeQueueNums": 8, "perm": 6 }],
            })),
            codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST => with_json(
                json!({ "groupConfigList": [{ "groupName": group, "retryMaxTimes": 1 }] }),
            ),
            codes::CONSUMER_SEND_MSG_BACK => frame
                .with("group", group)
                .with("originTopic", topic)
                .with("offset", physical_offset),
            codes::CLONE_GROUP_OFFSET => {
                frame.with("srcGroup", group).with("destGroup", group).with("topic", topic)
            }
            codes::INVOKE_BROKER_TO_RESET_OFFSET
            | codes::QUERY_CONSUME_TIME_SPAN
            | codes::QUERY_SUBSCRIPTION_BY_CONSUMER => {
                frame.with("group", group).with("topic", topic).with("timestamp", 0)
            }
            codes::HEART_BEAT => with_json(json!({
                "clientID": "client",
                "consumerDataSet": [
                    { "groupName": group, "subscriptionDataSet": [{ "topic": topic }] },
                ],
            })),
            codes::LOCK_BATCH_MQ | codes::UNLOCK_BATCH_MQ => with_json(json!({
                "consumerGroup": group,
                "clientId": "client",
                "mqSet": [{ "topic": topic, "brokerName": broker_group, "queueId": 0 }],
            })),
            codes::QUERY_ASSIGNMENT | codes::SET_MESSAGE_REQUEST_MODE => with_json(json!({
                "topic": topic, "consumerGroup": group, "clientId": "client", "mode": "POP",
            })),
            codes::AUTH_CREATE_USER..=codes::AUTH_LIST_ACL => {
                let user = json!({ "username": "victim", "password": "a-forged-secret-key" });
                with_json(user).with("username", "victim").with("subject", "User:victim")
            }
            _ => {
                let frame = frame.with("topic", topic).with("consumerGroup", group);
                let frame = frame.with("queueOffset", 0).with("commitOffset", 1);
                let frame = frame.with("sysFlag", 4).with("subscription", "*");
                frame.with("maxMsgNums", 1).with("invisibleTime", 60_000).with("clientId", "client")
            }
        }
    }
}
