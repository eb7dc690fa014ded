//! Reads the JSON output of admin commands, which has the form of the HTTP API's responses.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

/// Returns the body of a message in a response as text.
pub fn body(message: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(message["body"].as_str().unwrap()).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the bodies in the output of `message peek` or `dlq peek`.
pub fn peeked_bodies(peeked: &Value) -> Vec<String> {
    peeked["messages"].as_array().into_iter().flatten().map(body).collect()
}

/// Returns the parts of a message that do not depend on the node that serves it, with a text body.
pub fn stored_parts(message: &Value) -> Value {
    let system = &message["system_properties"];
    json!({
        "message_id": system["message_id"],
        "queue_id": system["queue_id"],
        "queue_offset": system["queue_offset"],
        "tag": system["tag"],
        "keys": system["keys"],
        "stored": system["store_timestamp"],
        "properties": message["user_properties"],
        "body": body(message),
    })
}

/// Returns the lag of `group` in the output of `group list`, which omits a lag of 0.
pub fn listed_lag(listed: &Value, group: &str) -> u64 {
    let lag = listed["lags"].as_array().unwrap().iter().find(|lag| lag["group"] == group);
    lag.map_or(0, |lag| lag["lag_count"].as_u64().unwrap())
}
