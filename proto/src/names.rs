//! Validation and construction of topic, consumer group and user names.
//!
//! The rules are RocketMQ's (`TopicValidator` and `GrpcValidator`), so RaftMQ and the official
//! clients accept the same names. Only a JMS destination, and the names that the broker derives from
//! it, can have other printable characters. This module does not check whether a topic or group exists.

use sha1::{Digest, Sha1};

use std::borrow::Cow;

use crate::v2::Resource;

/// The maximum length of an ordinary topic name in bytes of UTF-8.
pub const TOPIC_LEN_MAX: usize = 127;

/// The maximum length of a retry or dead-letter topic name, which is a prefix followed by a group
/// name.
pub const RESERVED_TOPIC_LEN_MAX: usize = 255;

/// The maximum length of a consumer group name in bytes of UTF-8.
pub const CONSUMER_GROUP_LEN_MAX: usize = 120;

/// The maximum length of a user name in characters.
pub const USER_LEN_MAX: usize = 64;

/// The name prefix of a consumer group's dead-letter topic.
pub const DEAD_LETTER_PREFIX: &str = "%DLQ%";

/// The name prefix of a consumer group's retry topic, which only remoting clients fill.
pub const RETRY_PREFIX: &str = "%RETRY%";
/// The name prefix of the topics and consumer groups that exist only while a client claims them.
pub const EPHEMERAL_PREFIX: &str = "%TMP%";
/// The name prefix of the consumer group that reads a topic as a queue.
pub const QUEUE_PREFIX: &str = "%QUEUE%";
/// The name prefix of the consumer group of a durable subscription.
pub const SUBSCRIPTION_PREFIX: &str = "%SUB%";

/// The prefix with which an AMQP address states that it names a JMS queue.
pub const QUEUE_SCHEME: &str = "queue://";
/// The prefix with which an AMQP address states that it names a JMS topic.
pub const TOPIC_SCHEME: &str = "topic://";

/// The topic to which remoting clients write message traces when tracing is enabled.
pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

/// The topic that holds the audit trail of a broker group. No request can name it.
pub const AUDIT_TOPIC: &str = "rmq_sys_audit";

/// The topic whose route a remoting producer uses for a topic that does not exist yet
/// (`TopicValidator.AUTO_CREATE_TOPIC_KEY_TOPIC` in RocketMQ). It has a route but stores nothing.
pub const TEMPLATE_TOPIC: &str = "TBW102";

/// The suffix that follows the cluster name in the reply topic of request-reply messaging.
pub const REPLY_TOPIC_SUFFIX: &str = "_REPLY_TOPIC";

/// The consumer group that the RocketMQ admin tools use.
pub const TOOLS_GROUP: &str = "TOOLS_CONSUMER";

/// The property in which `raftmq migrate` records the origin of a copied message.
///
/// The origin is `broker:queue:offset` of the original message. If the original
/// was itself a copy, its origins follow, separated by spaces.
pub const COPY_OF: &str = "RAFTMQ_COPY_OF";

/// The property that records which delay or transaction of a delivered message is over, as
/// `name=value` of the property that requested it.
///
/// Remoting clients keep all properties when they send a received message again. This property
/// lets the broker distinguish the old request from a new request.
pub const ALREADY_APPLIED: &str = "RAFTMQ_APPLIED";

/// The gRPC header that holds the client's namespace. Some clients send the namespace only in this
/// header.
pub const NAMESPACE_HEADER: &str = "x-mq-namespace";

/// The separator between a namespace and a name.
const NAMESPACE_SEPARATOR: &str = "%";

/// The name prefixes of topics that only the broker may create.
const RESERVED_PREFIXES: [&str; 6] = [
    RETRY_PREFIX,
    DEAD_LETTER_PREFIX,
    "%LMQ%",
    EPHEMERAL_PREFIX,
    QUEUE_PREFIX,
    SUBSCRIPTION_PREFIX,
];

/// The name prefixes of the advisory topics and management addresses of ActiveMQ Classic and Artemis.
const MANAGEMENT_PREFIXES: [&str; 4] =
    ["ActiveMQ.Advisory.", "ActiveMQ.Statistics.", "activemq.management", "activemq.notifications"];

const SYSTEM_TOPIC_PREFIX: &str = "rmq_sys_";
const SYSTEM_GROUP_PREFIX: &str = "CID_RMQ_SYS_";

const SYSTEM_TOPICS: [&str; 9] = [
    TEMPLATE_TOPIC,
    "SCHEDULE_TOPIC_XXXX",
    "BenchmarkTest",
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "SELF_TEST_TOPIC",
    "OFFSET_MOVED_EVENT",
    "CHECKPOINT_TOPIC",
];

/// The error for an invalid name. Its message is suitable for showing to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty or contains only whitespace.
    #[error("the {kind} name is blank")]
    Blank {
        /// The kind of name: `topic`, `consumer group` or `user`.
        kind: &'static str,
    },
    /// The name is too long.
    #[error("the {kind} name has {len} bytes; at most {len_max} are allowed")]
    TooLong {
        /// The kind of name: `topic`, `consumer group` or `user`.
        kind: &'static str,
        /// The length of the name in bytes of UTF-8.
        len: usize,
        /// The maximum length in bytes.
        len_max: usize,
    },
    /// The name contains a character that its kind does not allow.
    #[error("the {kind} name contains {found:?}; {rule}")]
    Character {
        /// The kind of name: `topic`, `consumer group` or `user`.
        kind: &'static str,
        /// The first invalid character.
        found: char,
        /// The description of the allowed characters.
        rule: &'static str,
    },
    /// In ActiveMQ or Artemis, the name selects a feature that RaftMQ lacks.
    #[error("the name {name} selects {feature}, which RaftMQ does not support; {alternative}")]
    VendorFeature {
        /// The rejected name.
        name: String,
        /// The feature, such as `a wildcard`.
        feature: &'static str,
        /// The replacement for the feature.
        alternative: &'static str,
    },
    /// The name is reserved for a system topic or system group.
    #[error("the {kind} name {name} is reserved for the system; choose another name")]
    System {
        /// The kind of name: `topic`, `consumer group` or `user`.
        kind: &'static str,
        /// The rejected name.
        name: String,
    },
    /// The name has a prefix that only the broker may use, such as the dead-letter prefix.
    #[error("the topic name prefix {prefix} is reserved for the broker; choose another name")]
    Reserved {
        /// The reserved prefix.
        prefix: &'static str,
    },
}

/// Validates the name of a topic by RocketMQ's rules. Dead-letter and retry topics are accepted. An
/// existing JMS destination can have a name that only [`validate_stored_topic`] accepts.
///
/// # Errors
/// Returns [`NameError::Blank`], [`NameError::TooLong`], [`NameError::Character`] or
/// [`NameError::System`], checked in this order.
pub fn validate_topic(name: &str) -> Result<(), NameError> {
    check_topic(name, group_of_topic(name).map_or(Alphabet::RocketMq, Alphabet::of_group))
}

/// Like [`validate_topic`], but also accepts the names of JMS destinations.
///
/// # Errors
/// Returns the errors of [`validate_topic`].
pub fn validate_stored_topic(name: &str) -> Result<(), NameError> {
    check_topic(name, Alphabet::Printable)
}

fn check_topic(name: &str, alphabet: Alphabet) -> Result<(), NameError> {
    let kind = "topic";
    let len_max =
        if group_of_topic(name).is_some() { RESERVED_TOPIC_LEN_MAX } else { TOPIC_LEN_MAX };
    check(kind, name, len_max, alphabet)?;
    if SYSTEM_TOPICS.contains(&name) || name.starts_with(SYSTEM_TOPIC_PREFIX) {
        return Err(NameError::System { kind, name: name.to_owned() });
    }
    Ok(())
}

/// Validates the name of a topic that a user wants to create, unless it is a JMS destination.
///
/// # Errors
/// Returns the errors of [`validate_topic`], [`NameError::System`] for the trace topic, and
/// [`NameError::Reserved`] for a prefix that only the broker may use.
pub fn validate_new_topic(name: &str) -> Result<(), NameError> {
    validate_topic(name)?;
    check_unreserved(name)
}

/// Validates the name of a JMS queue or JMS topic that a user wants to create.
///
/// # Errors
/// Returns the errors of [`check_vendor_features`] and of [`validate_new_topic`].
pub fn validate_new_destination(name: &str) -> Result<(), NameError> {
    check_vendor_features(name)?;
    validate_stored_topic(name)?;
    if is_system_topic(name) {
        return Err(NameError::System { kind: "topic", name: name.to_owned() });
    }
    if let Some(prefix) =
        [QUEUE_SCHEME, TOPIC_SCHEME].into_iter().find(|scheme| name.starts_with(scheme))
    {
        return Err(NameError::Reserved { prefix });
    }
    check_unreserved(name)
}

/// Returns whether users can create a topic with this name, so that the catalog defines it.
pub fn is_user_topic(name: &str) -> bool {
    validate_stored_topic(name).is_ok() && check_unreserved(name).is_ok()
}

fn check_unreserved(name: &str) -> Result<(), NameError> {
    if name == TRACE_TOPIC {
        return Err(NameError::System { kind: "topic", name: name.to_owned() });
    }
    match RESERVED_PREFIXES.into_iter().find(|prefix| name.starts_with(prefix)) {
        Some(prefix) => Err(NameError::Reserved { prefix }),
        None => Ok(()),
    }
}

/// Rejects a destination name that has a special meaning in ActiveMQ Classic or Artemis. As a plain
/// name, it would silently give an application other messages than it expects.
///
/// # Errors
/// Returns [`NameError::VendorFeature`].
pub fn check_vendor_features(name: &str) -> Result<(), NameError> {
    const SHARED: &str = "call createSharedDurableConsumer on the topic instead";
    let is_wildcard = |word| matches!(word, ">" | "#");
    let (feature, alternative) = if name.contains('*') || name.split('.').any(is_wildcard) {
        ("a wildcard", "send to one topic, and receive with a selector")
    } else if name.contains(',') {
        ("a composite destination", "send to each destination in one transaction")
    } else if name.starts_with("Consumer.") && name.contains(".VirtualTopic.") {
        ("the queue of a virtual topic", SHARED)
    } else if name.contains("::") {
        ("a fully qualified queue", SHARED)
    } else if name.split_once('?').is_some_and(|(_, options)| options.contains('=')) {
        (
            "destination options",
            "set the prefetch in the connection URI, and for an exclusive consumer, give all \
             messages one JMSXGroupID",
        )
    } else if name == "ActiveMQ.DLQ" || name == "DLQ" {
        ("the shared dead-letter queue", "receive from the queue %DLQ%%QUEUE%NAME of each queue")
    } else if name == "ExpiryQueue" {
        ("the expiry queue", "put the deadline in a property, and check it in the consumer")
    } else if MANAGEMENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        ("advisories or management messages", "use the metrics or the HTTP API")
    } else {
        return Ok(());
    };
    Err(NameError::VendorFeature { name: name.escape_debug().to_string(), feature, alternative })
}

/// Validates the name of a consumer group.
///
/// # Errors
/// Returns [`NameError::Blank`], [`NameError::TooLong`], [`NameError::Character`] or
/// [`NameError::System`], checked in this order.
pub fn validate_consumer_group(name: &str) -> Result<(), NameError> {
    let kind = "consumer group";
    check(kind, name, CONSUMER_GROUP_LEN_MAX, Alphabet::of_group(name))?;
    if name.starts_with(SYSTEM_GROUP_PREFIX) {
        return Err(NameError::System { kind, name: name.to_owned() });
    }
    Ok(())
}

/// Validates the name of a consumer group that a user wants to create.
///
/// # Errors
/// Returns the errors of [`validate_consumer_group`], and [`NameError::System`] if the name starts
/// with a reserved topic prefix.
pub fn validate_new_consumer_group(name: &str) -> Result<(), NameError> {
    validate_consumer_group(name)?;
    if RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        Err(NameError::System { kind: "consumer group", name: name.to_owned() })
    } else {
        Ok(())
    }
}

/// Validates a user name. The name is also the access key, so it must not contain the delimiters of
/// the `authorization` header.
///
/// # Errors
/// Returns [`NameError::Blank`], [`NameError::TooLong`] or [`NameError::Character`], checked in
/// this order.
pub fn validate_user(name: &str) -> Result<(), NameError> {
    check("user", name, USER_LEN_MAX, Alphabet::User)
}

/// Validates the name or the prefix of a team, which have the characters of a user name.
///
/// # Errors
/// Returns the errors of [`validate_user`].
pub fn validate_team(kind: &'static str, name: &str) -> Result<(), NameError> {
    check(kind, name, USER_LEN_MAX, Alphabet::User)
}

/// Qualifies a topic or consumer group name with a namespace, as remoting clients do
/// (`NamespaceUtil` in RocketMQ).
///
/// For example, `orders` in the namespace `staging` becomes `staging%orders`. A name that is
/// already qualified is returned unchanged.
pub fn in_namespace(namespace: &str, name: &str) -> String {
    if namespace.is_empty() || name.is_empty() {
        return name.to_owned();
    }
    let prefixes = [RETRY_PREFIX, DEAD_LETTER_PREFIX];
    let prefix = prefixes.into_iter().find(|prefix| name.starts_with(prefix)).unwrap_or("");
    let rest = &name[prefix.len()..];
    let qualifier = format!("{namespace}{NAMESPACE_SEPARATOR}");
    if rest.starts_with(&qualifier) {
        name.to_owned()
    } else {
        format!("{prefix}{qualifier}{rest}")
    }
}

/// Returns the namespace in the full name of a consumer group or producer group, if it has one.
pub fn namespace_of_group(group: &str) -> Option<&str> {
    let (namespace, _) = group.split_once(NAMESPACE_SEPARATOR)?;
    (!namespace.is_empty()).then_some(namespace)
}

/// Returns the namespace-qualified name of a gRPC resource.
pub fn qualified_name(resource: &Resource) -> String {
    in_namespace(&resource.resource_namespace, &resource.name)
}

/// Strips `namespace` from a qualified topic or consumer group name. Other names, including those
/// of retry and dead-letter topics, are returned unchanged.
pub fn without_namespace<'a>(namespace: &str, name: &'a str) -> &'a str {
    if namespace.is_empty() {
        return name;
    }
    let rest = name.strip_prefix(namespace).and_then(|rest| rest.strip_prefix(NAMESPACE_SEPARATOR));
    rest.unwrap_or(name)
}

/// Returns the name of the retry topic, from which the group's remoting consumers read the messages
/// that they failed to process.
pub fn retry_topic(consumer_group: &str) -> String {
    format!("{RETRY_PREFIX}{consumer_group}")
}

/// Returns whether `name` is the retry topic of a consumer group.
pub fn is_retry_topic(name: &str) -> bool {
    name.starts_with(RETRY_PREFIX)
}

/// Returns whether the RocketMQ tools should list the topic as a system topic. Retry and
/// dead-letter topics are excluded, because the tools recognize them by their prefixes.
pub fn is_system_topic(name: &str) -> bool {
    name == TRACE_TOPIC || name.ends_with(REPLY_TOPIC_SUFFIX)
}

/// Returns whether the broker creates the topic on demand for remoting clients, even if automatic
/// topic creation is disabled.
pub fn is_broker_managed_topic(name: &str) -> bool {
    is_system_topic(name)
        || group_of_topic(name).is_some_and(|group| validate_consumer_group(group).is_ok())
}

/// Returns whether remoting clients need a route for the topic before it exists.
///
/// Dead-letter topics are excluded. Clients need no route for them, and the RocketMQ Dashboard
/// treats a missing route as an empty list of dead letters, whereas with a route it would query
/// brokers that lack the topic.
pub fn is_routable_before_creation(name: &str) -> bool {
    is_broker_managed_topic(name) && !name.starts_with(DEAD_LETTER_PREFIX)
}

/// Returns the name of the dead-letter topic of `consumer_group`.
pub fn dead_letter_topic(consumer_group: &str) -> String {
    format!("{DEAD_LETTER_PREFIX}{consumer_group}")
}

/// Returns the consumer group that owns a retry or dead-letter topic, or `None` for any other
/// topic.
pub fn group_of_topic(name: &str) -> Option<&str> {
    name.strip_prefix(RETRY_PREFIX).or_else(|| name.strip_prefix(DEAD_LETTER_PREFIX))
}

/// Returns whether a topic or consumer group exists only while a client claims it.
pub fn is_ephemeral(name: &str) -> bool {
    name.starts_with(EPHEMERAL_PREFIX)
}

/// Returns whether a framework has named the consumer group as a throwaway reader of `topic`. Spring Cloud Stream
/// does that for a binding without a group (`RocketMQUtils.anonymousGroup` in Spring Cloud Alibaba).
pub fn is_throwaway_group(group: &str, topic: &str) -> bool {
    let namespace = namespace_of_group(group).unwrap_or_default();
    let read = without_namespace(namespace, group).strip_prefix("anonymous_");
    read.is_some_and(|read| read == topic || read == without_namespace(namespace, topic))
}

/// Returns whether the broker has derived a consumer group from a queue, a subscription or a client.
pub fn is_derived_group(name: &str) -> bool {
    [EPHEMERAL_PREFIX, QUEUE_PREFIX, SUBSCRIPTION_PREFIX]
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

/// Returns the name of the consumer group that reads `topic` as a queue.
pub fn queue_group(topic: &str) -> String {
    if is_ephemeral(topic) {
        return topic.to_owned();
    }
    // Only a hashed name has the maximum length, so the two forms cannot collide.
    if QUEUE_PREFIX.len() + topic.len() < CONSUMER_GROUP_LEN_MAX {
        return format!("{QUEUE_PREFIX}{topic}");
    }
    derived_group(QUEUE_PREFIX, topic, &[])
}

/// Returns a valid consumer group name that shows `label`, and is unique to `label` and `scope`. The hash
/// is cryptographic, so that no user can derive the name of another user's subscription.
pub fn derived_group(prefix: &str, label: &str, scope: &[&str]) -> String {
    let mut hasher = Sha1::new();
    for part in scope.iter().chain([&label]) {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let hash = hex::encode(&hasher.finalize()[..10]);
    // One character for each byte keeps the length of the label.
    let bytes = label.bytes().map(char::from);
    let readable = bytes.map(|found| if is_allowed(found) || found == '.' { found } else { '_' });
    let readable: String =
        readable.take(CONSUMER_GROUP_LEN_MAX - prefix.len() - hash.len() - 1).collect();
    format!("{prefix}{readable}-{hash}")
}

/// Returns the name of an ephemeral topic. It includes the broker group, since no catalog lists the topic.
pub fn ephemeral_topic(broker_group_id: u64, secret: u128) -> String {
    format!("{EPHEMERAL_PREFIX}{broker_group_id:x}-{secret:032x}")
}

/// Returns the ID of the broker group in the name of an ephemeral topic.
pub fn broker_group_of_ephemeral(topic: &str) -> Option<u64> {
    let (id, _) = topic.strip_prefix(EPHEMERAL_PREFIX)?.split_once('-')?;
    u64::from_str_radix(id, 16).ok()
}

/// Returns the error message for a missing topic, including the command that fixes it.
pub fn topic_not_found_message(name: &str) -> String {
    if let Err(error) = validate_stored_topic(name) {
        return error.to_string();
    }
    match group_of_topic(name) {
        Some(group) if validate_new_consumer_group(group).is_err() => format!(
            "topic {name} does not exist: the broker creates it when consumer group {group} needs it"
        ),
        Some(group) => format!(
            "topic {name} does not exist: the broker creates it when consumer group {group} needs \
             it; create the group with: {}",
            command_line("group create", group, "")
        ),
        None => format!(
            "topic {name} does not exist; create it with: {}",
            command_line("topic create", name, "")
        ),
    }
}

/// Returns a `raftmq` command that users may copy. `options` must be quoted already. An `operand` that starts
/// with `-` comes last, after `--`.
pub fn command_line(subcommand: &str, operand: &str, options: &str) -> String {
    command_with(subcommand, &[operand], options)
}

/// Like [`command_line`], with several operands.
pub fn command_with(subcommand: &str, operands: &[&str], options: &str) -> String {
    let quoted = operands.iter().map(|operand| shell_quote(operand)).collect::<Vec<_>>().join(" ");
    let mut words = if operands.iter().any(|operand| operand.starts_with('-')) {
        vec!["raftmq", subcommand, options, "--", &quoted]
    } else {
        vec!["raftmq", subcommand, &quoted, options]
    };
    words.retain(|word| !word.is_empty());
    words.join(" ")
}

/// Returns `flag` with its quoted `value`, which could otherwise be taken for another flag.
pub fn shell_option(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", shell_quote(value))
}

/// Quotes a name or path as one shell word, for printed commands that users may copy. Names can
/// contain `|`.
pub fn shell_quote(word: &str) -> Cow<'_, str> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"%-_./:@".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', r"'\''")).into()
    }
}

/// The characters that a name may have.
#[derive(Clone, Copy)]
enum Alphabet {
    User,
    /// RocketMQ's characters, and inner dots, which RocketMQ's clients reject themselves.
    RocketMq,
    /// The characters of a JMS destination. Policies use `*` as their wildcard, and lists use commas.
    Printable,
}

impl Alphabet {
    /// Returns the alphabet of a consumer group. The group of a JMS queue has the queue's name.
    fn of_group(name: &str) -> Self {
        if name.starts_with(QUEUE_PREFIX) { Self::Printable } else { Self::RocketMq }
    }

    fn allows(self, character: char, is_inner: bool) -> bool {
        match (self, character) {
            (Self::RocketMq | Self::Printable, '.') | (Self::Printable, ' ') => is_inner,
            (Self::User | Self::RocketMq, _) => is_allowed(character),
            // The ranges contain the characters that change the direction of the text after them.
            (Self::Printable, '*' | ',' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') => {
                false
            }
            (Self::Printable, _) => !character.is_control() && !character.is_whitespace(),
        }
    }

    fn rule(self) -> &'static str {
        match self {
            Self::User => "only a-z, A-Z, 0-9 and % | - _ are allowed",
            Self::RocketMq => "only a-z, A-Z, 0-9, inner dots and % | - _ are allowed",
            Self::Printable => {
                "only printable characters other than * and the comma are allowed, and no dot or \
                 space at either end"
            }
        }
    }
}

fn check(
    kind: &'static str,
    name: &str,
    len_max: usize,
    alphabet: Alphabet,
) -> Result<(), NameError> {
    if name.trim().is_empty() {
        return Err(NameError::Blank { kind });
    }
    let len = name.len();
    if len > len_max {
        return Err(NameError::TooLong { kind, len, len_max });
    }
    let is_valid = |&(index, found): &(usize, char)| {
        alphabet.allows(found, index > 0 && index + found.len_utf8() < len)
    };
    match name.char_indices().find(|character| !is_valid(character)) {
        Some((_, found)) => Err(NameError::Character { kind, found, rule: alphabet.rule() }),
        None => Ok(()),
    }
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '%' | '|' | '-' | '_')
}

/// Returns the candidate that `name` is probably a misspelling of, ignoring case. It differs by at
/// most one edit for every four characters, or by one edit if the name is shorter.
pub fn suggestion<'a>(
    name: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let lowercase = name.to_lowercase();
    let edits_max = (name.len() / 4).clamp(1, 3);
    let similar = candidates.into_iter().filter(|candidate| {
        *candidate != name && candidate.len().abs_diff(name.len()) <= edits_max
    });
    let edits = |candidate: &str| strsim::osa_distance(&lowercase, &candidate.to_lowercase());
    let closest = similar.map(|candidate| (edits(candidate), candidate)).min();
    closest.filter(|(edits, _)| *edits <= edits_max).map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        let suggest = |name| suggestion(name, ["billing", "orders", "orders-eu"]);
        assert_eq!([suggest("biling"), suggest("Odrers")], [Some("billing"), Some("orders")]);
        assert_eq!([suggest("shipping"), suggest("orders")], [None, None]);
    }

    #[test]
    fn ordinary_names_are_accepted() {
        for name in ["demo", "Orders_2026-q1", "a|b", "namespace%demo", &"t".repeat(127)] {
            assert_eq!(validate_topic(name), Ok(()), "{name}");
            assert_eq!(validate_new_topic(name), Ok(()), "{name}");
        }
        assert_eq!(validate_consumer_group(&"g".repeat(120)), Ok(()));
    }

    #[test]
    fn topic_not_found_message_suggests_a_working_command() {
        assert!(topic_not_found_message("a|b").ends_with(": raftmq topic create 'a|b'"));
        for name in ["%RETRY%readers", "%DLQ%readers"] {
            assert!(validate_new_topic(name).is_err());
            assert!(
                topic_not_found_message(name).ends_with(": raftmq group create readers"),
                "{name}"
            );
        }
    }

    #[test]
    fn names_are_qualified_with_their_namespace() {
        for (name, qualified) in [
            ("orders", "staging%orders"),
            ("%DLQ%readers", "%DLQ%staging%readers"),
            ("%RETRY%readers", "%RETRY%staging%readers"),
            // Some clients send back the qualified name that they received.
            ("staging%orders", "staging%orders"),
            ("", ""),
        ] {
            assert_eq!(in_namespace("staging", name), qualified);
            assert_eq!(in_namespace("", name), name);
        }
        assert_eq!(namespace_of_group("staging%readers"), Some("staging"));
        assert_eq!(["readers", "%TMP%readers"].map(namespace_of_group), [None, None]);
        assert_eq!(without_namespace("staging", "staging%orders"), "orders");
        assert_eq!(without_namespace("staging", "prod%orders"), "prod%orders");
        assert_eq!(without_namespace("", "%DLQ%readers"), "%DLQ%readers");
    }

    #[test]
    fn too_long_error_reports_the_length_and_the_limit() {
        let error = validate_topic(&"t".repeat(128)).unwrap_err();
        assert_eq!(error.to_string(), "the topic name has 128 bytes; at most 127 are allowed");
        let error = validate_consumer_group(&"g".repeat(121)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the consumer group name has 121 bytes; at most 120 are allowed"
        );
    }

    #[test]
    fn dead_letter_and_retry_topics_can_be_read_but_not_created() {
        let group = "g".repeat(CONSUMER_GROUP_LEN_MAX);
        for name in [dead_letter_topic(&group), format!("%RETRY%{group}_{}", "t".repeat(100))] {
            assert_eq!(validate_topic(&name), Ok(()), "{name}");
            assert!(matches!(validate_new_topic(&name), Err(NameError::Reserved { .. })), "{name}");
        }
        let too_long = format!("%DLQ%{}", "g".repeat(251));
        assert!(matches!(validate_topic(&too_long), Err(NameError::TooLong { len_max: 255, .. })));
    }

    #[test]
    fn shell_metacharacters_are_quoted() {
        for (word, printed) in [
            ("staging%orders", "staging%orders"),
            ("x|date", "'x|date'"),
            ("/data/it's here", r"'/data/it'\''s here'"),
            ("", "''"),
        ] {
            assert_eq!(shell_quote(word), printed);
        }
    }

    #[test]
    fn name_that_starts_with_a_dash_is_not_printed_as_a_flag() {
        let reset = |group, topic| command_line("group x", group, &shell_option("--topic", topic));
        assert_eq!(reset("g", "t"), "raftmq group x g --topic t");
        assert_eq!(reset("-g", "-t"), "raftmq group x --topic=-t -- -g");
        assert!(topic_not_found_message("-nope").ends_with("raftmq topic create -- -nope"));
    }

    #[test]
    fn invalid_name_of_a_missing_topic_is_not_repeated_raw() {
        let text = topic_not_found_message("a\u{1b}[2J\nb");
        assert!(!text.contains(char::is_control), "{text:?}");
    }

    #[test]
    fn blank_names_are_rejected() {
        for name in ["", " ", "\t\n"] {
            assert_eq!(validate_topic(name), Err(NameError::Blank { kind: "topic" }));
            assert_eq!(
                validate_consumer_group(name),
                Err(NameError::Blank { kind: "consumer group" })
            );
        }
    }

    #[test]
    fn error_reports_the_invalid_character() {
        for (name, found) in [("a b", ' '), (".ab", '.'), ("ä", 'ä'), ("a\0", '\0'), ("a/b", '/')]
        {
            let rule = Alphabet::RocketMq.rule();
            assert_eq!(
                validate_topic(name),
                Err(NameError::Character { kind: "topic", found, rule })
            );
        }
    }

    #[test]
    fn destination_and_its_derived_names_may_be_printable() {
        for name in ["/queue/a", "shop:orders", "Bestellungen (Köln)", "$a@b#1?", &"订".repeat(42)]
        {
            assert_eq!(validate_new_destination(name), Ok(()), "{name}");
            assert!(validate_new_topic(name).is_err() && is_user_topic(name), "{name}");
            let group = queue_group(name);
            assert_eq!(validate_consumer_group(&group), Ok(()), "{name}");
            assert!(is_broker_managed_topic(&dead_letter_topic(&group)), "{name}");
            assert_eq!(validate_topic(&dead_letter_topic(&group)), Ok(()), "{name}");
        }
        assert_eq!(queue_group(&"订".repeat(42)).len(), CONSUMER_GROUP_LEN_MAX);
        for name in ["..", " a", "a\n", "a\u{a0}b", "a\u{202e}b", "topic://a", &"订".repeat(43)] {
            assert!(validate_new_destination(name).is_err(), "{name}");
        }
    }

    #[test]
    fn vendor_features_are_rejected_with_their_alternative() {
        for (name, alternative) in [
            ("prices.*", "selector"),
            ("prices.>", "selector"),
            ("#", "selector"),
            ("a,b", "transaction"),
            ("Consumer.A.VirtualTopic.Orders", "createSharedDurableConsumer"),
            ("prices::billing", "createSharedDurableConsumer"),
            ("orders?consumer.exclusive=true", "JMSXGroupID"),
            ("ActiveMQ.DLQ", "%DLQ%"),
            ("ExpiryQueue", "deadline"),
            ("ActiveMQ.Advisory.Connection", "metrics"),
        ] {
            let error = validate_new_destination(name).unwrap_err().to_string();
            assert!(error.contains(alternative), "{error}");
        }
        assert_eq!(validate_new_destination("VirtualTopic.Orders"), Ok(()));
    }

    #[test]
    fn system_names_are_rejected() {
        for name in ["TBW102", "rmq_sys_wheel_timer", "RMQ_SYS_TRANS_HALF_TOPIC"] {
            assert!(matches!(validate_topic(name), Err(NameError::System { .. })), "{name}");
        }
        assert!(matches!(
            validate_consumer_group("CID_RMQ_SYS_TRANS"),
            Err(NameError::System { .. })
        ));
        for name in ["%DLQ%readers", "%RETRY%readers"] {
            assert_eq!(validate_consumer_group(name), Ok(()));
            assert!(
                matches!(validate_new_consumer_group(name), Err(NameError::System { .. })),
                "{name}"
            );
        }
        assert_eq!(validate_new_consumer_group("staging%readers"), Ok(()));
    }
}
