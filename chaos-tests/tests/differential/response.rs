//! Decodes, normalizes and compares responses.
//!
//! Normalization replaces only values that also differ between two RocketMQ brokers: times,
//! addresses, physical offsets, the order of sets, and the values that a request template declares
//! opaque. Remarks are not compared, because they are prose for people.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;

use raftmq_proto::remoting::record::{Record, offset_message_id};
use raftmq_proto::remoting::{Frame, properties};
use serde_json::{Map, Value, json};

use crate::BROKER_NAME;
use crate::intended::matches;
use crate::sequence::Request;

/// The start of every topic, group, client and user name that belongs to a sequence.
pub const NAME_PREFIX: &str = "sequence";
/// The distance from the current time within which a number counts as a timestamp.
const TIME_RANGE_MS: u64 = 86_400_000;
/// The number of characters of a value that a difference shows.
const SHOWN_CHARS_MAX: usize = 200;
/// The JSON pointers to an array item's name. The empty pointer selects the item itself.
const NAME_POINTERS: [&str; 5] =
    ["", "/brokerName", "/messageQueue/brokerName", "/clientId", "/resource"];

/// A normalized response.
pub struct Response {
    /// An object with `code`, `fields`, and either `body` or `messages`.
    pub value: Value,
    pub remark: String,
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.4000} {:.300}", self.value.to_string(), self.remark.replace('\n', " "))
    }
}

/// Converts a frame to an object with `code`, `fields`, and either `body` or `messages`.
pub fn decode(frame: &Frame) -> Value {
    let mut decoded = json!({ "code": frame.code, "fields": frame.fields.sorted() });
    if let Some(text) = frame.fields.get("properties") {
        decoded["fields"]["properties"] = json!(properties::parse(text));
    }
    if frame.body.is_empty() {
        return decoded;
    }
    match Record::decode_all(frame.body.clone()) {
        Some(records) => decoded["messages"] = records.iter().map(decode_message).collect(),
        None => decoded["body"] = decode_text(&String::from_utf8_lossy(&frame.body)),
    }
    decoded
}

/// Adds the values that clients derive from a decoded response and send in later requests.
pub fn with_derived_values(mut decoded: Value) -> Value {
    let field = |name: &str| decoded["fields"][name].as_str().unwrap_or_default();
    // The last 16 digits of an offset message ID are the physical offset.
    let digits = field("msgId").get(16..32);
    let physical_offset = digits.and_then(|digits| i64::from_str_radix(digits, 16).ok());
    // Unless the broker sets `POP_CK`, clients build it (`ExtraInfoUtil` in RocketMQ).
    let message = &decoded["messages"][0];
    let receipt =
        message["properties"]["POP_CK"].as_str().map(str::to_owned).unwrap_or_else(|| {
            let offset = &message["queueOffset"];
            let queue_id = &message["queueId"];
            let pop = ["popTime", "invisibleTime", "reviveQid"].map(field).join(" ");
            format!("{offset} {pop} 0 {BROKER_NAME} {queue_id} {offset}")
        });
    decoded["physicalOffset"] = json!(physical_offset);
    decoded["receipt"] = json!(receipt);
    decoded
}

fn decode_message(record: &Record) -> Value {
    json!({
        "body": String::from_utf8_lossy(&record.body),
        "bornHost": record.born_host.to_string(),
        "bornTimestamp": record.born_ms,
        "flag": record.flag,
        "physicalOffset": record.physical_offset,
        "preparedOffset": record.prepared_offset,
        "properties": properties::parse(&record.properties),
        "queueId": record.queue_id,
        "queueOffset": record.queue_offset,
        "reconsumeTimes": record.reconsume_times,
        "storeHost": record.store_host.to_string(),
        "storeTimestamp": record.stored_ms,
        "sysFlag": record.system_flag,
        "topic": record.topic,
    })
}

/// Decodes JSON or `key=value` lines. Any other text is returned as a string.
fn decode_text(text: &str) -> Value {
    let mut rest = text;
    if let Some(value) = parse_fastjson(&mut rest)
        && rest.trim().is_empty()
    {
        return value;
    }
    let settings: Option<Map<String, Value>> = text
        .lines()
        .map(|line| line.split_once('=').map(|(key, value)| (key.to_owned(), json!(value))))
        .collect();
    settings.map_or_else(|| json!(text), Value::Object)
}

/// Parses one value from the start of `rest`. Fastjson also writes numbers and objects as map keys;
/// such a key becomes a string in parentheses.
fn parse_fastjson(rest: &mut &str) -> Option<Value> {
    if skip(rest, '[') {
        let mut items = Vec::new();
        while !skip(rest, ']') {
            items.push(parse_fastjson(rest)?);
            skip(rest, ',');
        }
        return Some(Value::Array(items));
    }
    if skip(rest, '{') {
        let mut entries = Map::new();
        while !skip(rest, '}') {
            let key = match parse_fastjson(rest)? {
                Value::String(key) => key,
                key => format!("({})", key.to_string().replace(['"', '{', '}'], "")),
            };
            skip(rest, ':').then_some(())?;
            entries.insert(key, parse_fastjson(rest)?);
            skip(rest, ',');
        }
        return Some(Value::Object(entries));
    }
    let text = *rest;
    let mut scalars = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let scalar = scalars.next()?.ok()?;
    *rest = &text[scalars.byte_offset()..];
    Some(scalar)
}

/// Removes `token` from the start of `rest`, and returns whether it was there.
fn skip(rest: &mut &str, token: char) -> bool {
    let Some(after) = rest.trim_start().strip_prefix(token) else { return false };
    *rest = after;
    true
}

/// Replaces the values that are specific to one run with placeholders.
pub struct Normalizer<'a> {
    pub request: &'a Request,
    /// The prefix of the current sequence's names.
    pub own_prefix: String,
    pub broker: SocketAddr,
    /// The local addresses of the sequence's connections.
    pub clients: Vec<SocketAddr>,
    pub now_ms: u64,
}

impl Normalizer<'_> {
    /// Normalizes the value at `path`, which is empty for a whole response.
    pub fn normalize(&self, path: &str, value: &Value) -> Value {
        let is_opaque = self.request.opaque.iter().any(|pattern| matches(pattern, path));
        if is_opaque || path.ends_with(".physicalOffset") {
            return json!("<opaque>");
        }
        match value {
            Value::Object(entries) => {
                let mut normalized = Map::new();
                for (key, value) in entries {
                    let key = key.replace(&self.own_prefix, "~");
                    if !self.is_foreign(&key) {
                        let value = self.normalize(&join(path, &key), value);
                        normalized.insert(key, value);
                    }
                }
                Value::Object(normalized)
            }
            Value::Array(items) => {
                let is_foreign = |item: &&Value| {
                    self.is_foreign(&item.to_string().replace(&self.own_prefix, "~"))
                };
                let own = items.iter().filter(|item| !is_foreign(item));
                let mut items: Vec<Value> =
                    own.map(|item| self.normalize(&join(path, "0"), item)).collect();
                // Except for messages and retry delays, arrays are Java sets.
                if path != "messages" && !items.iter().any(Value::is_number) {
                    items.sort_by_key(Value::to_string);
                }
                Value::Array(items)
            }
            Value::String(text) => {
                let parts: Vec<String> = text.split(',').map(|part| self.text(part)).collect();
                json!(parts.join(","))
            }
            Value::Number(number) if self.is_time(&number.to_string()) => json!("<time>"),
            other => other.clone(),
        }
    }

    fn text(&self, text: &str) -> String {
        let broker_digits = &offset_message_id(self.broker, 0)[..16];
        let address = text.trim_start_matches('/');
        match address.parse::<SocketAddr>() {
            Ok(parsed) if parsed == self.broker => text.replace(address, "<broker>"),
            Ok(parsed) if self.clients.contains(&parsed) => text.replace(address, "<client>"),
            Ok(parsed) if parsed.ip().is_loopback() => text.replace(address, "<address>"),
            _ if text.len() == 32 && text.starts_with(broker_digits) => "<offset id>".to_owned(),
            _ if self.is_time(text) => "<time>".to_owned(),
            _ => text.replace(&self.own_prefix, "~"),
        }
    }

    fn is_time(&self, text: &str) -> bool {
        text.parse::<u64>().is_ok_and(|ms| ms.abs_diff(self.now_ms) < TIME_RANGE_MS)
    }

    /// Returns whether `text`, in which `~` has replaced the own prefix, names something of another
    /// sequence that the request is expected to list.
    fn is_foreign(&self, text: &str) -> bool {
        self.request.lists_all && text.contains(NAME_PREFIX)
    }
}

/// Returns one `path | expected -> actual` line for each value that differs. If the codes differ,
/// that is the only line.
pub fn differences(expected: &Value, actual: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("code", &expected["code"], &actual["code"], &mut lines);
    if lines.is_empty() {
        compare("", expected, actual, &mut lines);
    }
    lines
}

/// Appends the differences below `path`. As for clients, `null` is the same as an absent value.
fn compare(path: &str, expected: &Value, actual: &Value, lines: &mut Vec<String>) {
    match (expected, actual) {
        _ if expected == actual => (),
        (Value::Object(left), Value::Object(right)) => {
            for key in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                compare(&join(path, key), &expected[key], &actual[key], lines);
            }
        }
        (Value::Array(left), Value::Array(right)) => {
            let left = by_name(left);
            let right = by_name(right);
            for name in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                let [left, right] =
                    [&left, &right].map(|items| items.get(name).copied().unwrap_or(&Value::Null));
                compare(&format!("{path}[{name}]"), left, right, lines);
            }
        }
        _ => lines.push(format!("{path} | {} -> {}", show(expected), show(actual))),
    }
}

/// Names the items of an array, so that an additional item does not shift the others. An item that
/// has no name, or the name of an earlier item, is named by its index.
fn by_name(items: &[Value]) -> BTreeMap<String, &Value> {
    let mut named = BTreeMap::<String, &Value>::new();
    for (index, item) in items.iter().enumerate() {
        let field = NAME_POINTERS.iter().find_map(|pointer| item.pointer(pointer)?.as_str());
        let map = item.as_object().filter(|map| map.len() == 1);
        let name = field.or_else(|| map?.keys().next().map(String::as_str));
        let name = name.filter(|name| !named.contains_key(*name));
        named.insert(name.map_or_else(|| index.to_string(), str::to_owned), item);
    }
    named
}

fn show(value: &Value) -> String {
    match value {
        Value::Null => "absent".to_owned(),
        value => value.to_string().chars().take(SHOWN_CHARS_MAX).collect(),
    }
}

fn join(path: &str, key: &str) -> String {
    if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") }
}

#[test]
fn differences_name_each_value_of_a_fastjson_body() {
    let response = |body: &'static str| decode(&Frame::request(0).with_body(body));
    let expected = response(r#"{"table":{{"id":0}:{"max":2,"min":0}},"names":["a","b"]}"#);
    let actual = response(r#"{"table":{{"id":0}:{"max":3}},"names":["b"]}"#);
    assert_eq!(
        differences(&expected, &actual),
        [
            r#"body.names[a] | "a" -> absent"#,
            "body.table.(id:0).max | 2 -> 3",
            "body.table.(id:0).min | 0 -> absent",
        ]
    );
}
