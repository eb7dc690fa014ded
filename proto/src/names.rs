//! Which names topics and consumer groups may have: RocketMQ's own rules, so that whatever can be
//! created here can be used by every official client, and the other way round.
//!
//! Not here: whether a topic or group exists.
//!
//! Source: RocketMQ `common/topic/TopicValidator.java`, `proxy/grpc/v2/common/GrpcValidator.java`.

use std::borrow::Cow;

use crate::v2::Resource;

/// Characters of an ordinary topic name. All allowed characters are one byte long.
pub const TOPIC_LEN_MAX: usize = 127;

/// Characters of a retry or dead-letter topic's name: the prefix stands before a group's name.
pub const RESERVED_TOPIC_LEN_MAX: usize = 255;

/// Characters of a consumer group's name.
pub const CONSUMER_GROUP_LEN_MAX: usize = 120;

/// Characters of a user's name.
pub const USER_LEN_MAX: usize = 64;

/// Begins the name of the topic that holds the dead letters of a group.
pub const DEAD_LETTER_PREFIX: &str = "%DLQ%";

/// Begins the name of the topic that holds the retries of a group (classic clients only).
pub const RETRY_PREFIX: &str = "%RETRY%";

/// Where classic clients send what they did with each message, if they are told to.
pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

/// Ends the name of the topic to which classic clients send answers to requests; a cluster's name stands before it.
pub const REPLY_TOPIC_SUFFIX: &str = "_REPLY_TOPIC";

/// The consumer group of RocketMQ's own tools.
pub const TOOLS_GROUP: &str = "TOOLS_CONSUMER";

/// The property that `raftmq migrate` and `raftmq mirror` give each copy: broker name, queue and offset of the original;
/// behind it, with blanks between them, the same of what that was copied from itself.
pub const COPY_OF: &str = "RAFTMQ_COPY_OF";

/// The property in which a copy has the creation time of its original, in milliseconds since 1970: a batch has only one for
/// all its messages. Brokers remove it.
pub const COPY_BORN_MS: &str = "RAFTMQ_BORN_MS";

/// Header of gRPC clients with their namespace. Some name it there alone.
pub const NAMESPACE_HEADER: &str = "x-mq-namespace";

/// Stands between a namespace and a name.
const NAMESPACE_END: &str = "%";

/// Begins names of topics that only the broker may create.
const RESERVED_PREFIXES: [&str; 3] = [RETRY_PREFIX, DEAD_LETTER_PREFIX, "%LMQ%"];

const SYSTEM_TOPIC_PREFIX: &str = "rmq_sys_";
const SYSTEM_GROUP_PREFIX: &str = "CID_RMQ_SYS_";

const SYSTEM_TOPICS: [&str; 9] = [
    "TBW102",
    "SCHEDULE_TOPIC_XXXX",
    "BenchmarkTest",
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "SELF_TEST_TOPIC",
    "OFFSET_MOVED_EVENT",
    "CHECKPOINT_TOPIC",
];

/// Which rule a name breaks. The text can be shown to the caller as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NameError {
    /// Empty, or nothing but white space.
    Blank {
        /// `topic`, `consumer group` or `user`.
        noun: &'static str,
    },
    /// More characters than allowed.
    TooLong {
        /// `topic`, `consumer group` or `user`.
        noun: &'static str,
        /// How many it has.
        len: usize,
        /// How many it may have.
        len_max: usize,
    },
    /// A character outside `%|a-zA-Z0-9_-`.
    Character {
        /// `topic`, `consumer group` or `user`.
        noun: &'static str,
        /// The first such character.
        found: char,
    },
    /// A name the system keeps for itself.
    System {
        /// `topic`, `consumer group` or `user`.
        noun: &'static str,
        /// The name.
        name: String,
    },
    /// A name that only the broker gives, such as that of a dead-letter topic.
    Reserved {
        /// What it begins with.
        prefix: &'static str,
    },
}

impl std::fmt::Display for NameError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            NameError::Blank { noun } => write!(f, "the {noun} name is blank"),
            NameError::TooLong { noun, len, len_max } => {
                write!(f, "the {noun} name has {len} characters, at most {len_max} are allowed")
            }
            NameError::Character { noun, found } => write!(
                f,
                "the {noun} name contains {found:?}, \
                 allowed are letters a-z A-Z, digits and % | - _"
            ),
            NameError::System { noun, name } => {
                write!(f, "the {noun} name {name} is kept for the system, choose another one")
            }
            NameError::Reserved { prefix } => write!(
                f,
                "topic names that begin with {prefix} are given by the broker, choose another one"
            ),
        }
    }
}

impl std::error::Error for NameError {}

/// Checks the name of a topic that a client reads, writes or asks the route of. Dead-letter and
/// retry topics are among them.
///
/// # Errors
/// The first rule that `name` breaks.
pub fn topic(name: &str) -> Result<(), NameError> {
    let noun = "topic";
    let len_max =
        if group_of_topic(name).is_some() { RESERVED_TOPIC_LEN_MAX } else { TOPIC_LEN_MAX };
    check(noun, name, len_max)?;
    if SYSTEM_TOPICS.contains(&name) || name.starts_with(SYSTEM_TOPIC_PREFIX) {
        return Err(NameError::System { noun, name: name.to_owned() });
    }
    Ok(())
}

/// Checks the name of a topic that is to be created by request.
///
/// # Errors
/// As [`topic`], and [`NameError::Reserved`] for names that only the broker gives.
pub fn new_topic(name: &str) -> Result<(), NameError> {
    topic(name)?;
    if name == TRACE_TOPIC {
        return Err(NameError::System { noun: "topic", name: name.to_owned() });
    }
    match RESERVED_PREFIXES.into_iter().find(|prefix| name.starts_with(prefix)) {
        Some(prefix) => Err(NameError::Reserved { prefix }),
        None => Ok(()),
    }
}

/// Checks the name of a consumer group.
///
/// # Errors
/// The first rule that `name` breaks.
pub fn consumer_group(name: &str) -> Result<(), NameError> {
    let noun = "consumer group";
    check(noun, name, CONSUMER_GROUP_LEN_MAX)?;
    if name.starts_with(SYSTEM_GROUP_PREFIX) {
        return Err(NameError::System { noun, name: name.to_owned() });
    }
    Ok(())
}

/// Checks the name of a consumer group that is to be created.
///
/// # Errors
/// As [`consumer_group`], and [`NameError::System`] for names that begin like those of such topics.
pub fn new_consumer_group(name: &str) -> Result<(), NameError> {
    consumer_group(name)?;
    match RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        true => Err(NameError::System { noun: "consumer group", name: name.to_owned() }),
        false => Ok(()),
    }
}

/// Checks the name of a user, which is its access key: clients send it in a header that has characters of its own.
///
/// # Errors
/// The first rule that `name` breaks.
pub fn user(name: &str) -> Result<(), NameError> {
    check("user", name, USER_LEN_MAX)
}

/// The whole name of a topic or consumer group that a client calls `name`, as classic clients make it themselves: that of
/// `orders` in the namespace `staging` is `staging%orders`.
pub fn in_namespace(namespace: &str, name: &str) -> String {
    if namespace.is_empty() || name.is_empty() {
        return name.to_owned();
    }
    let prefixes = [RETRY_PREFIX, DEAD_LETTER_PREFIX];
    let prefix = prefixes.into_iter().find(|prefix| name.starts_with(prefix)).unwrap_or("");
    let rest = &name[prefix.len()..];
    let begin = format!("{namespace}{NAMESPACE_END}");
    match rest.starts_with(&begin) {
        true => name.to_owned(),
        false => format!("{prefix}{begin}{rest}"),
    }
}

/// The whole name of what a gRPC client names.
pub fn of(resource: &Resource) -> String {
    in_namespace(&resource.resource_namespace, &resource.name)
}

/// What a client of a namespace calls the topic or consumer group with this whole name.
pub fn without_namespace<'a>(namespace: &str, name: &'a str) -> &'a str {
    let rest = name.strip_prefix(namespace).and_then(|rest| rest.strip_prefix(NAMESPACE_END));
    rest.filter(|_| !namespace.is_empty()).unwrap_or(name)
}

/// The name of the topic from which classic members of `consumer_group` read what they could not process.
pub fn retry_topic(consumer_group: &str) -> String {
    format!("{RETRY_PREFIX}{consumer_group}")
}

/// Whether RocketMQ's tools are to show this topic as one of the system. They know retries and dead letters by their names.
pub fn is_system_topic(name: &str) -> bool {
    name == TRACE_TOPIC || name.ends_with(REPLY_TOPIC_SUFFIX)
}

/// Whether the broker creates this topic automatically when a classic client needs it, whatever the configuration says.
pub fn is_own_topic(name: &str) -> bool {
    is_system_topic(name) || group_of_topic(name).is_some_and(|group| consumer_group(group).is_ok())
}

/// Whether classic clients need a route of this topic before it exists. They need none for dead letters, and RocketMQ's
/// Dashboard takes the lack of one for an empty list: with a route it would ask brokers that have no such topic.
pub fn is_routed_early(name: &str) -> bool {
    is_own_topic(name) && !name.starts_with(DEAD_LETTER_PREFIX)
}

/// The name of the topic that holds the dead letters of `consumer_group`.
pub fn dead_letter_topic(consumer_group: &str) -> String {
    format!("{DEAD_LETTER_PREFIX}{consumer_group}")
}

/// The consumer group whose retries or dead letters this topic holds. `None`: it is another kind of topic.
pub fn group_of_topic(name: &str) -> Option<&str> {
    name.strip_prefix(RETRY_PREFIX).or_else(|| name.strip_prefix(DEAD_LETTER_PREFIX))
}

/// Says that there is no such topic, and what creates it.
pub fn no_topic(name: &str) -> String {
    match group_of_topic(name) {
        Some(group) => format!(
            "topic {name} does not exist: the broker creates it when consumer group {group} needs it; create the group \
             with: raftmq group create {}",
            quoted(group)
        ),
        None => format!(
            "topic {name} does not exist; create it with: raftmq topic create {}",
            quoted(name)
        ),
    }
}

/// A name or path as a shell takes it for one word, for commands that are printed to be copied: names may have a `|`.
pub fn quoted(word: &str) -> Cow<'_, str> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"%-_./:@".contains(&byte);
    match !word.is_empty() && word.bytes().all(is_plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")).into(),
    }
}

fn check(noun: &'static str, name: &str, len_max: usize) -> Result<(), NameError> {
    if name.trim().is_empty() {
        return Err(NameError::Blank { noun });
    }
    let len = name.chars().count();
    if len > len_max {
        return Err(NameError::TooLong { noun, len, len_max });
    }
    match name.chars().find(|&found| !is_allowed(found)) {
        Some(found) => Err(NameError::Character { noun, found }),
        None => Ok(()),
    }
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '%' | '|' | '-' | '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_names_pass() {
        for name in ["demo", "Orders_2026-q1", "a|b", "namespace%demo", &"t".repeat(127)] {
            assert_eq!(topic(name), Ok(()), "{name}");
            assert_eq!(new_topic(name), Ok(()), "{name}");
        }
        assert_eq!(consumer_group(&"g".repeat(120)), Ok(()));
    }

    #[test]
    fn a_missing_topic_is_created_with_a_command_that_can_create_it() {
        assert!(no_topic("a|b").ends_with(": raftmq topic create 'a|b'"));
        for name in ["%RETRY%readers", "%DLQ%readers"] {
            assert!(new_topic(name).is_err());
            assert!(no_topic(name).ends_with(": raftmq group create readers"), "{name}");
        }
    }

    #[test]
    fn a_namespace_is_part_of_a_name() {
        for (name, whole) in [
            ("orders", "staging%orders"),
            ("%DLQ%readers", "%DLQ%staging%readers"),
            ("%RETRY%readers", "%RETRY%staging%readers"),
            // Some clients send back what they were told.
            ("staging%orders", "staging%orders"),
            ("", ""),
        ] {
            assert_eq!(in_namespace("staging", name), whole);
            assert_eq!(in_namespace("", name), name);
        }
        assert_eq!(without_namespace("staging", "staging%orders"), "orders");
        assert_eq!(without_namespace("staging", "prod%orders"), "prod%orders");
        assert_eq!(without_namespace("", "%DLQ%readers"), "%DLQ%readers");
    }

    #[test]
    fn limits_are_inclusive_and_named() {
        let error = topic(&"t".repeat(128)).unwrap_err();
        assert_eq!(error.to_string(), "the topic name has 128 characters, at most 127 are allowed");
        let error = consumer_group(&"g".repeat(121)).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the consumer group name has 121 characters, at most 120 are allowed"
        );
    }

    #[test]
    fn dead_letter_and_retry_topics_can_be_read_but_not_created() {
        let group = "g".repeat(CONSUMER_GROUP_LEN_MAX);
        for name in [dead_letter_topic(&group), format!("%RETRY%{group}_{}", "t".repeat(100))] {
            assert_eq!(topic(&name), Ok(()), "{name}");
            assert!(matches!(new_topic(&name), Err(NameError::Reserved { .. })), "{name}");
        }
        let too_long = format!("%DLQ%{}", "g".repeat(251));
        assert!(matches!(topic(&too_long), Err(NameError::TooLong { len_max: 255, .. })));
    }

    #[test]
    fn a_shell_runs_nothing_of_a_name() {
        for (word, printed) in [
            ("staging%orders", "staging%orders"),
            ("x|date", "'x|date'"),
            ("/data/it's here", r"'/data/it'\''s here'"),
            ("", "''"),
        ] {
            assert_eq!(quoted(word), printed);
        }
    }

    #[test]
    fn blank_names_are_refused() {
        for name in ["", " ", "\t\n"] {
            assert_eq!(topic(name), Err(NameError::Blank { noun: "topic" }));
            assert_eq!(consumer_group(name), Err(NameError::Blank { noun: "consumer group" }));
        }
    }

    #[test]
    fn other_characters_are_named() {
        for (name, found) in [("a b", ' '), ("a.b", '.'), ("ä", 'ä'), ("a\0", '\0'), ("a/b", '/')]
        {
            assert_eq!(topic(name), Err(NameError::Character { noun: "topic", found }));
        }
    }

    #[test]
    fn system_names_are_refused() {
        for name in ["TBW102", "rmq_sys_wheel_timer", "RMQ_SYS_TRANS_HALF_TOPIC"] {
            assert!(matches!(topic(name), Err(NameError::System { .. })), "{name}");
        }
        assert!(matches!(consumer_group("CID_RMQ_SYS_TRANS"), Err(NameError::System { .. })));
        for name in ["%DLQ%readers", "%RETRY%readers"] {
            assert_eq!(consumer_group(name), Ok(()));
            assert!(matches!(new_consumer_group(name), Err(NameError::System { .. })), "{name}");
        }
        assert_eq!(new_consumer_group("staging%readers"), Ok(()));
    }
}
