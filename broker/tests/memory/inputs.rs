//! Reads the tables of requests, and generates hostile inputs.
//!
//! A row is `request type | first words of the outcome | fields as JSON | body`. The last two
//! columns are optional, an indented line continues a row, and these placeholders are expanded:
//!
//! | placeholder | expansion |
//! |---|---|
//! | `<3:x#>`, `<3,:x#>` | `x0x1x2`, `x0,x1,x2` |
//! | `$topic` | one row for each of [`TOPICS`] |
//! | `$offset` | the physical offset of the first message of that topic |
//! | `$zstd`, `$gzip` | a body that expands to 16 MiB, in Base64 |
//! | `$n` | the number of the row, if the request type ends with `*COUNT` to repeat it |
//! | `$receipt`, `$recall`, ... | a new valid handle at each occurrence; see `handles.rs` |
//!
//! An expected outcome such as `OK 100 KiB` also requires a response of at least that size, all of
//! which counts against the budgets.
//!
//! A body is text, `base64:DATA`, or `batch:COUNT:BYTES` for a remoting batch.

use std::io::Write;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, MethodDescriptor};
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::record::{BatchMessage, encode_batch};
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::handles;

/// The first topics that `setup.txt` creates. Each holds the messages that are the most expensive
/// to read in one respect.
pub const TOPICS: [&str; 4] = ["zstd", "gzip", "large", "dense"];
/// A size just below the limit of most requests.
const HUGE_BYTES: usize = 1_000_000;

/// A Zstandard frame with a window of 8 MiB and 128 run-length blocks of 128 KiB.
static ZSTD_BOMB: LazyLock<String> = LazyLock::new(|| {
    let blocks = [2, 0, 16, 0].repeat(127);
    STANDARD.encode([b"\x28\xb5\x2f\xfd\x00\x68", &blocks[..], &[3, 0, 16, 0]].concat())
});
static GZIP_BOMB: LazyLock<String> = LazyLock::new(|| {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(&vec![0; 16 << 20]).unwrap();
    STANDARD.encode(encoder.finish().unwrap())
});

pub struct Row {
    pub name: String,
    /// The request type, and the position of the row.
    pub label: String,
    pub expected: String,
    fields: String,
    body: String,
}

impl Row {
    /// Returns the remoting code with which the request type starts.
    pub fn code(&self) -> i32 {
        self.name.split(' ').next().unwrap().parse().expect(&self.label)
    }

    /// Returns the fields, with new handles from `cluster` in place of their placeholders.
    pub async fn fields(&self, cluster: &Cluster) -> Value {
        let text = handles::fill(cluster, expand(&format!("{{{}}}", self.fields))).await;
        serde_json::from_str(&text).expect(&self.label)
    }

    pub fn body(&self) -> Vec<u8> {
        let body = expand(&self.body);
        match body.splitn(3, ':').collect::<Vec<_>>()[..] {
            ["base64", data] => STANDARD.decode(data).unwrap(),
            ["batch", count, bytes] => {
                let body = vec![b'x'; bytes.parse().unwrap()].into();
                let message = BatchMessage { flag: 0, body, properties: String::new() };
                encode_batch(&[message]).repeat(count.parse().unwrap())
            }
            _ => body.into_bytes(),
        }
    }
}

pub fn rows(file: &str) -> Vec<Row> {
    let path = format!("{}/tests/memory/{file}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).unwrap().replace("\n ", "");
    let mut rows = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let topics = if line.contains("$topic") { &TOPICS[..] } else { &[""] };
        for (id, topic) in (1_u64..).zip(topics) {
            let line = line.replace("$topic", topic).replace("$offset", &(id << 44).to_string());
            let mut columns = line.split('|').map(|column| column.trim().to_owned());
            let [name, expected, fields, body] =
                [(); 4].map(|()| columns.next().unwrap_or_default());
            let (name, count) = name.split_once('*').unwrap_or((&name, "1"));
            rows.extend((0..count.parse().unwrap()).map(|number: usize| Row {
                name: name.to_owned(),
                label: format!("{name} {topic} ({file}: {fields:.30})"),
                expected: expected.clone(),
                fields: fields.replace("$n", &number.to_string()),
                body: body.clone(),
            }));
        }
    }
    rows
}

fn expand(template: &str) -> String {
    // The template is much shorter to search than its expansion.
    let mut text = template.replace("$zstd", &ZSTD_BOMB).replace("$gzip", &GZIP_BOMB);
    // The last repetition contains no other.
    while let Some(start) = text.rfind('<') {
        let end = start + text[start..].find('>').unwrap();
        let (count, item) = text[start + 1..end].split_once(':').unwrap();
        let separator = if count.ends_with(',') { "," } else { "" };
        let count: usize = count.trim_end_matches(',').parse().unwrap();
        let repeated = if item.contains('#') {
            let parts: Vec<_> = item.split('#').collect();
            (0..count).map(|number| parts.join(number.to_string().as_str()) + separator).collect()
        } else {
            format!("{item}{separator}").repeat(count)
        };
        let repeated = &repeated[..repeated.len() - separator.len()];
        // Without optimization, `replace_range` would copy one byte at a time.
        text = [&text[..start], repeated, &text[end + 1..]].concat();
    }
    text
}

pub fn methods(services: &[&str]) -> Vec<MethodDescriptor> {
    let pool = raftmq_proto::json::descriptors();
    let services = services.iter().map(|name| pool.get_service_by_name(name).unwrap());
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

pub fn protobuf(message: MessageDescriptor, fields: &Value) -> Vec<u8> {
    let name = message.name().to_owned();
    DynamicMessage::deserialize(message, fields).expect(&name).encode_to_vec()
}

/// Returns one encoded message for each list and string at any depth of `message`, with its path.
/// The list has very many empty entries, or the string is very long.
pub fn oversized_fields(message: &MessageDescriptor) -> Vec<(String, Vec<u8>)> {
    let mut messages = Vec::new();
    for field in message.fields() {
        let name = field.name();
        let encode = |value: &[u8]| {
            let mut bytes = Vec::new();
            prost::encode_length_delimiter((field.number() as usize) << 3 | 2, &mut bytes).unwrap();
            prost::encode_length_delimiter(value.len(), &mut bytes).unwrap();
            [&bytes, value].concat()
        };
        match field.kind() {
            _ if field.is_packed() => messages.push((name.into(), encode(&vec![0; HUGE_BYTES]))),
            _ if field.is_list() || field.is_map() => {
                let entry = encode(&[]);
                messages.push((name.into(), entry.repeat(HUGE_BYTES / entry.len())));
            }
            // Error messages and logs escape control characters, which multiplies their size.
            Kind::String | Kind::Bytes => {
                messages.push((name.into(), encode(&vec![1; HUGE_BYTES])))
            }
            _ => (),
        }
        if let Kind::Message(inner) = field.kind() {
            let inner = oversized_fields(&inner).into_iter();
            messages.extend(inner.map(|(path, bytes)| (format!("{name}.{path}"), encode(&bytes))));
        }
    }
    messages
}

/// Returns JSON bodies whose trees are as large or deep as their text allows, with a description.
pub fn json_trees() -> [(&'static str, Vec<u8>); 4] {
    let tree = |value| expand(&format!(r#"{{"groupName":"tree","x":[{value}]}}"#)).into_bytes();
    [
        ("many numbers", tree("<250000,:0>")),
        ("many objects", tree(r#"<50000,:{"":0}>"#)),
        ("many nested lists", tree("<2000,:<100:[>0<100:]>>")),
        ("deep JSON", tree("<200000:[>")),
    ]
}

/// Returns the method with the URI, and the body, of a request to `route` with `fields`.
pub fn http_request(route: &str, fields: Value) -> (String, Vec<u8>) {
    let Value::Object(mut fields) = fields else { unreachable!() };
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut target = route.to_owned();
    for name in route.split(['{', '}']).skip(1).step_by(2) {
        target = target.replace(&format!("{{{name}}}"), &text(&fields.remove(name).expect(route)));
    }
    if fields.is_empty() {
        return (target, Vec::new());
    }
    let Some(body) = fields.remove("body") else {
        return (target, Value::Object(fields).to_string().into_bytes());
    };
    // The body is the message, so the other fields must be in the query.
    target.push('?');
    for (name, value) in &fields {
        match value {
            Value::Array(list) => {
                target.extend(list.iter().map(|item| format!("{name}={}&", text(item))))
            }
            Value::Object(map) => {
                target
                    .extend(map.iter().map(|(key, item)| format!("{name}.{key}={}&", text(item))));
            }
            value => target += &format!("{name}={}&", text(value)),
        }
    }
    (target, text(&body).into_bytes())
}

/// Encodes a request with `fields`, and with defaults for the fields that most requests need.
pub fn remoting_frame(code: i32, fields: &Value, body: &[u8]) -> Vec<u8> {
    let defaults = json!({
        "topic": "wide", "b": "wide", "consumerGroup": "g", "group": "g", "queueId": 0,
    });
    let mut frame = Frame::request(code).with_body(body.to_vec());
    for (name, value) in [&defaults, fields].into_iter().filter_map(Value::as_object).flatten() {
        frame = match value.as_str() {
            Some(text) => frame.with(name, text),
            None => frame.with(name, value),
        };
    }
    frame.encode().to_vec()
}
