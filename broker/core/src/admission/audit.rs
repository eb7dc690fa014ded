//! The format of requests in the audit log, and per-user quotas for its lines.
//!
//! Lines about denied requests and logins are suppressed beyond the quota. Lines about changes are
//! never suppressed; the changes of a user are delayed instead.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Duration;

use prost::{Message, Name};
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use prost_types::FileDescriptorSet;
use raftmq_env::sync::Mutex;

use raftmq_raft_store::clock;

/// The maximum number of lines about denials and other events per second and user. Unauthenticated
/// clients count as one user.
const EVENTS_PER_SECOND_MAX: u64 = 20;
/// The maximum number of changes per second for each user that is not a super user.
const CHANGES_PER_SECOND_MAX: u64 = 100;
/// The maximum length of a value that a client controls, in bytes.
const VALUE_BYTES_MAX: usize = 4 << 10;
/// The number of bytes at the start of an encoded request that are converted to JSON.
const CONVERTED_BYTES_MAX: usize = 16 << 10;

/// The descriptors of all messages, except that `Secret` has no fields. Its key is therefore an
/// unknown field, which JSON omits, wherever a request contains a secret. So is a `cursor`, so that all pages of
/// one search look alike.
static REDACTED_DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut files = FileDescriptorSet::decode(raftmq_proto::DESCRIPTORS).unwrap_or_default();
    for file in &mut files.file {
        file.source_code_info = None;
        for message in &mut file.message_type {
            let is_secret = message.name() == raftmq_proto::raftmq::Secret::NAME;
            message.field.retain(|field| !is_secret && field.name() != "cursor");
        }
    }
    DescriptorPool::from_file_descriptor_set(files).expect("the embedded descriptors are valid")
});

/// A request as one line of JSON, without secrets and control characters.
#[derive(Default)]
pub struct RequestJson(String);

impl RequestJson {
    /// Converts a protobuf request. Fields with default values are omitted.
    pub fn from_message<R: Message + Name>(request: &R) -> Self {
        let mut json = serde_json::Serializer::new(Vec::new());
        if let Some(descriptor) = REDACTED_DESCRIPTORS.get_message_by_name(&R::full_name()) {
            let mut message = DynamicMessage::new(descriptor);
            let encoded = request.encode_to_vec();
            // Decoding a large request fails at the limit, and keeps the fields before it.
            let _ = message.merge(&encoded[..encoded.len().min(CONVERTED_BYTES_MAX)]);
            let options =
                SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
            // An invalid value, such as a timestamp that is out of range, also ends the output.
            let _ = message.serialize_with_options(&mut json, &options);
        }
        Self::new(&String::from_utf8_lossy(&json.into_inner()))
    }

    /// Converts the names and values of `fields`, which must not contain secrets.
    pub fn from_fields(fields: &impl serde::Serialize) -> Self {
        Self::new(&serde_json::to_string(fields).unwrap_or_default())
    }

    fn new(json: &str) -> Self {
        // JSON escapes only the ASCII control characters.
        let is_control = |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}');
        Self(truncate(json).replace(is_control, "\u{fffd}"))
    }

    /// Returns the JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The lines that each user has caused in the current second.
#[derive(Default)]
pub(crate) struct AuditLimiter(Mutex<Window>);

#[derive(Default)]
struct Window {
    second: u64,
    /// The usage by user name, which is empty for unauthenticated clients.
    by_user: HashMap<String, Usage>,
}

#[derive(Default)]
struct Usage {
    events: u64,
    changes: u64,
}

impl AuditLimiter {
    /// Counts an event of `user` and returns whether it should be logged.
    pub(crate) fn admit_event(&self, user: Option<&str>) -> bool {
        self.count(user.unwrap_or_default(), |usage| &mut usage.events) <= EVENTS_PER_SECOND_MAX
    }

    /// Waits until `user` may make another change.
    pub(crate) async fn admit_change(&self, user: &str) {
        while self.count(user, |usage| &mut usage.changes) > CHANGES_PER_SECOND_MAX {
            tokio::time::sleep(Duration::from_millis(1000 - clock::system_ms() % 1000)).await;
        }
    }

    /// Increments a counter of `user` in the current second, and returns its new value.
    fn count(&self, user: &str, counter: fn(&mut Usage) -> &mut u64) -> u64 {
        let second = clock::system_ms() / 1000;
        let mut window = self.0.lock();
        if window.second != second {
            window.second = second;
            for (user, usage) in window.by_user.drain() {
                let count = usage.events.saturating_sub(EVENTS_PER_SECOND_MAX);
                if count > 0 {
                    tracing::warn!(target: "audit", user, count, "suppressed audit lines");
                }
            }
        }
        let count = counter(window.by_user.entry(user.to_owned()).or_default());
        *count += 1;
        *count
    }
}

/// Shortens a value that a client controls to the length that an audit line may have.
pub fn truncate(value: &str) -> &str {
    &value[..value.floor_char_boundary(VALUE_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_json_without_secrets_and_control_characters() {
        use raftmq_proto::raftmq::{CreateUserRequest, Secret};

        let secret = Some(Secret { key: "hidden".to_owned() });
        let name = "a\n\u{9b}".to_owned();
        let request = CreateUserRequest { name, secret, ..Default::default() };
        let json = RequestJson::from_message(&request);
        assert_eq!(json.as_str(), "{\"name\":\"a\\n\u{fffd}\",\"secret\":{}}");
    }

    #[test]
    fn one_user_cannot_suppress_the_lines_of_another() {
        let limiter = AuditLimiter::default();
        while limiter.admit_event(Some("stranger")) {}
        assert!(limiter.admit_event(Some("shop")) && limiter.admit_event(None));
    }
}
