//! The format of a definitions file. A key that is omitted has its default value.

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};

use raftmq_proto::limits::{POLICIES_MAX, SECRET_KEY_BYTES_MAX, SECRET_KEY_BYTES_MIN};
use raftmq_proto::raftmq::{
    Backoff, ConsumerGroup, CreateGroupRequest, CreateTopicRequest, DestinationKind, GroupSettings,
    Policy, Secret, Start, Topic, TopicPermission, TopicRecord, TopicSettings, User,
};
use raftmq_proto::route::QUEUES_DEFAULT;
use raftmq_proto::v2::MessageType;
use raftmq_proto::{destination, names};
use raftmq_state::LITE_SUBSCRIPTIONS_DEFAULT;
use raftmq_state::acl::{validate_person, validate_policy};
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::jms::{BoundGroup, BoundGroupDefinition, DurableSubscriptionDefinition};
use super::team::TeamDefinition;
use super::value::{Millis, Size, Text, Types, check_positive};
use crate::topic::{Retention, TopicType, validate_new_name};
use crate::{Failure, parse};

/// The keys that are exported even with their default value. TOML would omit the header of a user
/// that has only policies, which is where its secret key must be added.
const ALWAYS_EXPORTED: [&str; 3] = ["type", "queues", "super"];

/// The topics, consumer groups and users of a file or a cluster, by name.
#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Definitions {
    /// The cluster-wide settings. Unlike other keys, one that is omitted is left unchanged.
    pub(super) settings: BTreeMap<String, Value>,
    /// The topology. It belongs to one installation, so it is never exported.
    pub(super) broker_groups: BTreeMap<String, BrokerGroupDefinition>,
    pub(super) topics: BTreeMap<String, TopicDefinition>,
    pub(super) groups: BTreeMap<String, GroupDefinition>,
    pub(super) users: BTreeMap<String, UserDefinition>,
    pub(super) teams: BTreeMap<String, TeamDefinition>,
    /// The consumer groups of a cluster's JMS queues and durable subscriptions. A file lists them
    /// under their topics instead.
    #[serde(skip)]
    pub(super) bound_groups: BTreeMap<String, BoundGroup>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as [broker_groups.broker-a]")]
pub struct BrokerGroupDefinition {
    /// The number of nodes, whose ids are 1 to this number.
    pub nodes: NonZeroU8,
    /// Whether the broker group is to be drained and removed from the catalog.
    #[serde(default)]
    pub retire: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as [topics.orders]")]
pub struct TopicDefinition {
    #[serde(rename = "type")]
    pub types: Text<Types>,
    /// The number of queues in each broker group. After validation, only a JMS destination has none.
    #[serde(default)]
    pub queues: Option<u32>,
    /// The pinned placement, sorted. If a file omits it, an existing topic keeps its placement.
    pub broker_groups: Vec<String>,
    /// The retention. After validation, only a JMS destination has none.
    #[serde(default)]
    pub retention: Option<Text<Retention>>,
    pub max_size: Text<Size>,
    pub max_send_rate: u32,
    pub permission: Text<TopicPermission>,
    pub max_lite_topics: u32,
    pub lite_expiration: Text<Millis>,
    pub deduplicate_by: String,
    /// The consumer group that reads the topic as a JMS queue. If a file omits it, it is left unchanged.
    pub consumer_group: Option<BoundGroupDefinition>,
    /// If a file omits this key, `--prune` keeps all durable subscriptions of the topic.
    pub durable_subscriptions: Option<Vec<DurableSubscriptionDefinition>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as [groups.billing]")]
pub struct GroupDefinition {
    pub fifo: bool,
    pub concurrent: bool,
    pub prefetch: u32,
    pub max_processing_time: Text<Millis>,
    pub fallback_filter: String,
    pub start: Text<Start>,
    pub max_attempts: u32,
    pub backoff: Text<Backoff>,
    pub max_receive_rate: u32,
    pub max_lite_subscriptions: u32,
    pub lite_exclusive: bool,
    pub lite_wildcard: bool,
    pub keep_locks: bool,
    pub broadcasting: bool,
    pub mode: GroupMode,
    pub paused: bool,
    /// The subscriptions, by topic. If a file omits the key, `--prune` keeps all subscriptions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscriptions: Option<BTreeMap<String, SubscriptionDefinition>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table such as [groups.billing.subscriptions.orders]"
)]
pub struct SubscriptionDefinition {
    /// The start position of a new subscription. The default is that of the consumer group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<Text<Start>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as [users.shop]")]
pub struct UserDefinition {
    #[serde(rename = "super")]
    pub is_super: bool,
    pub disabled: bool,
    /// Whether a replaced secret key stays valid.
    pub keep_previous_key: bool,
    #[serde(skip_serializing)]
    secret_key_file: Option<PathBuf>,
    #[serde(skip_serializing)]
    secret_key_env: Option<String>,
    /// The secret key that was read from the file or the variable.
    #[serde(skip)]
    pub secret: Option<Secret>,
    /// Who acts as the user behind the sign-in proxy.
    pub people: Vec<String>,
    /// The policies, sorted.
    pub policies: Vec<PolicyDefinition>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyDefinition {
    pub resource: String,
    #[serde(default)]
    decision: Decision,
    actions: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<String>,
    #[serde(default, rename = "default", skip_serializing_if = "std::ops::Not::not")]
    is_default: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", try_from = "String")]
enum Decision {
    #[default]
    Allow,
    Deny,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", try_from = "String")]
pub enum GroupMode {
    Clustering,
    Broadcasting,
}

impl TryFrom<String> for Decision {
    type Error = Failure;

    fn try_from(text: String) -> Result<Self, Failure> {
        parse::keyword(&text, &[("allow", Self::Allow), ("deny", Self::Deny)])
    }
}

impl TryFrom<String> for GroupMode {
    type Error = Failure;

    fn try_from(text: String) -> Result<Self, Failure> {
        let modes = [("clustering", Self::Clustering), ("broadcasting", Self::Broadcasting)];
        parse::keyword(&text, &modes)
    }
}

impl GroupMode {
    fn of(settings: &GroupSettings) -> Self {
        if settings.broadcasts() { Self::Broadcasting } else { Self::Clustering }
    }

    pub fn broadcasts(self) -> bool {
        self == Self::Broadcasting
    }
}

impl Definitions {
    /// Returns whether the file declares broker groups.
    pub fn has_topology(&self) -> bool {
        !self.broker_groups.is_empty()
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the number of consumer groups.
    pub fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// Returns the number of users.
    pub fn user_count(&self) -> usize {
        self.users.len()
    }

    /// Returns whether the file defines nothing but broker groups.
    pub(super) fn is_only_topology(&self) -> bool {
        *self == Self { broker_groups: self.broker_groups.clone(), ..Self::default() }
    }

    /// Parses and validates the text of the file `source`, and reads the secret keys that it refers
    /// to. Relative paths start at `directory`.
    pub fn parse(text: &str, source: &str, directory: &Path) -> Result<Self, Failure> {
        let mut file: Self =
            toml::from_str(text).map_err(|error| syntax_failure(&error, text, source))?;
        let mut errors = Vec::new();
        let mut check = |kind: &str, name: &str, result: Result<(), Failure>| {
            if let Err(error) = result {
                errors.push(format!("  {kind} {name}: {error}"));
            }
        };
        for (name, topic) in &mut file.topics {
            topic.broker_groups.sort_unstable();
            topic.broker_groups.dedup();
            check("topic", name, topic.validate(name));
            let retires = |group: &&String| {
                file.broker_groups.get(*group).is_some_and(|declared| declared.retire)
            };
            if let Some(retiring) = topic.broker_groups.iter().find(retires) {
                let text = format!(
                    "broker group {retiring} retires; remove it from the topic's broker_groups"
                );
                check("topic", name, Err(Failure::usage(text)));
            }
        }
        let mut bound_names = BTreeSet::new();
        for (name, topic) in &file.topics {
            for group in topic.bound_groups(name) {
                check("topic", name, group.validate(topic.types.0.destination_kind));
                if !bound_names.insert(group.binding.durable_group()) {
                    let text = format!(
                        "the durable subscription {} is listed twice for its user and client_id; remove one",
                        group.binding.name
                    );
                    check("topic", name, Err(Failure::usage(text)));
                }
            }
        }
        for (name, group) in &file.groups {
            check("consumer group", name, group.validate(name));
        }
        for (name, team) in &mut file.teams {
            check("team", name, team.validate(name));
        }
        for (name, user) in &mut file.users {
            check("user", name, names::validate_user(name).map_err(Failure::usage));
            check("user", name, user.normalize_policies());
            let invalid = user.people.iter().find_map(|person| validate_person(person).err());
            check("user", name, invalid.map_or(Ok(()), |text| Err(Failure::usage(text))));
            check("user", name, user.read_secret(directory));
        }
        if errors.is_empty() {
            Ok(file)
        } else {
            Err(Failure::usage(format!("{source} is invalid:")).details(errors))
        }
    }

    /// Returns the content of the file, without the keys that have their default value.
    pub fn to_table(&self) -> Table {
        fn section<T: Serialize + Default>(resources: &BTreeMap<String, T>) -> Table {
            let defaults = settings(&T::default());
            let entry = |(name, resource): (&String, &T)| {
                let mut table = settings(resource);
                remove_defaults(&mut table, &defaults);
                (name.clone(), Value::Table(table))
            };
            resources.iter().map(entry).collect()
        }
        let sections = [
            ("settings", self.settings.clone().into_iter().collect()),
            ("teams", section(&self.teams)),
            ("topics", section(&self.topics)),
            ("groups", section(&self.groups)),
            ("users", section(&self.users)),
        ];
        let sections = sections.into_iter().filter(|(_, section)| !section.is_empty());
        sections.map(|(name, section)| (name.to_owned(), Value::Table(section))).collect()
    }
}

/// Removes the keys that have their default value from `table` and from its JMS consumer groups.
fn remove_defaults(table: &mut Table, defaults: &Table) {
    table.retain(|key, value| ALWAYS_EXPORTED.contains(&key) || defaults.get(key) != Some(value));
    if let Some(Value::Table(group)) = table.get_mut("consumer_group") {
        remove_defaults(group, &settings(&BoundGroupDefinition::default()));
    }
    if let Some(Value::Array(subscriptions)) = table.get_mut("durable_subscriptions") {
        let defaults = settings(&DurableSubscriptionDefinition::default());
        for subscription in subscriptions.iter_mut().filter_map(Value::as_table_mut) {
            remove_defaults(subscription, &defaults);
        }
    }
}

/// Returns all keys of a resource with their values.
pub fn settings(resource: &impl Serialize) -> Table {
    // The conversion fails only for types that TOML cannot represent, which no resource has.
    Table::try_from(resource).unwrap_or_default()
}

/// Describes a TOML error by its line number. The line itself may contain a secret key.
fn syntax_failure(error: &toml::de::Error, text: &str, source: &str) -> Failure {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    let message = error.message();
    let failure = Failure::usage(format!("{source}, line {line}: {message}"));
    if !message.starts_with("unknown ") {
        return failure;
    }
    // serde's message quotes the unknown name, and then the known names.
    let mut quoted = message.split('`').skip(1).step_by(2);
    match quoted.next() {
        Some("secret_key") => failure.hint("use secret_key_file or secret_key_env"),
        Some(name) => match names::suggestion(name, quoted) {
            Some(known) => failure.hint(format!("did you mean {known}?")),
            None => failure,
        },
        None => failure,
    }
}

impl Default for TopicDefinition {
    fn default() -> Self {
        Self {
            types: Text(TopicType::NORMAL.into()),
            queues: Some(QUEUES_DEFAULT),
            broker_groups: Vec::new(),
            retention: Some(Text(Retention::Default)),
            max_size: Text::default(),
            max_send_rate: 0,
            permission: Text(TopicPermission::ReadWrite),
            max_lite_topics: raftmq_state::lite_topics_max(&TopicRecord::default()),
            lite_expiration: Text::default(),
            deduplicate_by: String::new(),
            consumer_group: None,
            durable_subscriptions: None,
        }
    }
}

impl From<Topic> for TopicDefinition {
    fn from(topic: Topic) -> Self {
        let message_types = topic.settings().message_types().collect();
        let is_ordinary = !topic.settings().is_destination();
        Self {
            types: Text(Types {
                message_types,
                compacted: topic.settings().compacted(),
                destination_kind: topic.settings().destination_kind(),
            }),
            queues: is_ordinary.then_some(topic.queue_count),
            broker_groups: if topic.is_pinned { topic.broker_groups.clone() } else { Vec::new() },
            retention: is_ordinary.then(|| Text(Retention::of(topic.settings()))),
            max_size: Text(Size(topic.settings().unconsumed_bytes_max())),
            max_send_rate: topic.settings().send_rate_max(),
            permission: Text(topic.settings().permission()),
            max_lite_topics: match topic.settings().lite_topics_max() {
                0 => Self::default().max_lite_topics,
                count => count,
            },
            lite_expiration: Text(Millis(topic.settings().lite_expiration_ms())),
            deduplicate_by: topic.settings().deduplication_property().to_owned(),
            consumer_group: None,
            durable_subscriptions: None,
        }
    }
}

impl TopicDefinition {
    /// Validates the topic, and completes or removes the keys whose defaults depend on its type.
    fn validate(&mut self, name: &str) -> Result<(), Failure> {
        validate_new_name(name, self.types.0.destination_kind)?;
        if self.types.0.destination_kind == DestinationKind::Unspecified {
            self.queues = self.queues.or(Self::default().queues);
            self.retention = self.retention.take().or(Self::default().retention);
        } else if self.queues.take().is_some_and(|count| count != destination::QUEUE_COUNT)
            || self.retention.take().is_some_and(|kept| kept.0 != Retention::UntilConsumed)
        {
            return Err(Failure::usage(
                "a JMS destination has one queue for each priority, and keeps each message until it \
                 is consumed; remove queues and retention",
            ));
        }
        if names::is_system_topic(name) {
            return Err(Failure::usage("the broker manages this topic; remove it from the file"));
        }
        let settings = self.create_request(name, true).settings.unwrap_or_default();
        if self.broker_groups.len() > 1 && !settings.can_be_spread() {
            return Err(Failure::usage(
                "a FIFO, lite or compacted topic, a topic with deduplicate_by and a JMS \
                 destination are stored in one broker group; name only one in broker_groups",
            ));
        }
        check_positive([("queues", self.queue_count()), ("max_lite_topics", self.max_lite_topics)])
    }

    pub fn queue_count(&self) -> u32 {
        self.queues.unwrap_or(destination::QUEUE_COUNT)
    }

    pub fn retention(&self) -> Retention {
        self.retention.as_ref().map_or(Retention::UntilConsumed, |retention| retention.0)
    }

    /// Returns the topic's own settings. The consumer groups of JMS clients are separate resources.
    pub fn without_bound_groups(&self) -> Self {
        Self { consumer_group: None, durable_subscriptions: None, ..self.clone() }
    }

    /// Returns the listed consumer groups of the topic `name`.
    pub fn bound_groups(&self, name: &str) -> Vec<BoundGroup> {
        let queue =
            self.consumer_group.iter().map(|settings| BoundGroup::of_queue(name, settings.clone()));
        let subscriptions = self.durable_subscriptions.iter().flatten();
        queue.chain(subscriptions.map(|subscription| subscription.bound_to(name))).collect()
    }

    /// Lists a consumer group, unless it is left over from a deleted topic of the other kind.
    pub fn add_bound_group(&mut self, group: BoundGroup) {
        match (self.types.0.destination_kind, group.binding.keeps_unmatched) {
            (DestinationKind::Topic, true) | (DestinationKind::Queue, false) => (),
            (_, true) => self.consumer_group = Some(group.settings),
            (_, false) => self.durable_subscriptions.get_or_insert_default().push(group.into()),
        }
    }

    /// Returns whether the topic's consumers subscribe to lite topics instead of to the whole topic.
    pub fn is_lite(&self) -> bool {
        self.types.0.message_types.contains(&MessageType::Lite)
    }

    pub fn create_request(&self, name: &str, validate_only: bool) -> CreateTopicRequest {
        let Types { message_types, compacted, destination_kind } = &self.types.0;
        let has_lite_limit = message_types.contains(&MessageType::Lite)
            || self.max_lite_topics != Self::default().max_lite_topics;
        CreateTopicRequest {
            name: name.to_owned(),
            queue_count: self.queue_count(),
            broker_groups: self.broker_groups.clone(),
            validate_only,
            per_broker_group: false,
            settings: Some(TopicSettings {
                message_types: message_types.iter().copied().map(i32::from).collect(),
                unconsumed_bytes_max: Some(self.max_size.0.0),
                send_rate_max: Some(self.max_send_rate),
                lite_topics_max: Some(if has_lite_limit { self.max_lite_topics } else { 0 }),
                lite_expiration_ms: Some(self.lite_expiration.0.0),
                deduplication_property: Some(self.deduplicate_by.clone()),
                compacted: Some(*compacted),
                destination_kind: Some((*destination_kind).into()),
                permission: Some(self.permission.0.into()),
                ..self.retention().settings()
            }),
        }
    }
}

impl Default for GroupDefinition {
    fn default() -> Self {
        Self::from(ConsumerGroup {
            settings: Some(GroupSettings {
                max_attempts: Some(GroupSettings::ATTEMPTS_DEFAULT),
                ..Default::default()
            }),
            ..ConsumerGroup::default()
        })
    }
}

impl From<ConsumerGroup> for GroupDefinition {
    fn from(group: ConsumerGroup) -> Self {
        Self {
            fifo: group.settings().fifo(),
            concurrent: group.settings().concurrent(),
            prefetch: group.settings().prefetch(),
            max_processing_time: Text(Millis(group.settings().processing_time_max_ms())),
            fallback_filter: group.settings().fallback_filter().to_owned(),
            start: Text(group.settings().start.unwrap_or_default()),
            max_attempts: group.settings().max_attempts(),
            backoff: Text(group.settings().backoff.clone().unwrap_or_default()),
            max_receive_rate: group.settings().receive_rate_max(),
            max_lite_subscriptions: match group.settings().lite_subscriptions_max() {
                0 => LITE_SUBSCRIPTIONS_DEFAULT,
                count => count,
            },
            lite_exclusive: group.settings().lite_exclusive(),
            lite_wildcard: group.settings().lite_wildcard(),
            keep_locks: group.settings().keep_locks(),
            broadcasting: !group.settings().broadcasting_disabled(),
            mode: GroupMode::of(group.settings()),
            paused: group.settings().paused(),
            subscriptions: None,
        }
    }
}

impl GroupDefinition {
    fn validate(&self, name: &str) -> Result<(), Failure> {
        names::validate_new_consumer_group(name).map_err(Failure::usage)?;
        if name == names::TOOLS_GROUP {
            return Err(Failure::usage("the broker manages this group; remove it from the file"));
        }
        if self.mode.broadcasts() && self.subscriptions.iter().flatten().next().is_some() {
            return Err(Failure::usage(
                "each member of a broadcasting group subscribes itself; remove the subscriptions",
            ));
        }
        check_positive([
            ("max_attempts", self.max_attempts),
            ("max_lite_subscriptions", self.max_lite_subscriptions),
        ])
    }

    /// Returns the group's own settings. Its subscriptions are separate resources.
    pub fn without_subscriptions(&self) -> Self {
        Self { subscriptions: None, ..self.clone() }
    }

    pub fn create_request(&self, name: &str, validate_only: bool) -> CreateGroupRequest {
        CreateGroupRequest {
            name: name.to_owned(),
            validate_only,
            settings: Some(GroupSettings {
                max_attempts: Some(self.max_attempts),
                fifo: Some(self.fifo),
                concurrent: Some(self.concurrent),
                prefetch: Some(self.prefetch),
                fallback_filter: Some(self.fallback_filter.clone()),
                processing_time_max_ms: Some(self.max_processing_time.0.0),
                start: Some(self.start.0),
                backoff: Some(self.backoff.0.clone())
                    .filter(|backoff| *backoff != Backoff::default()),
                receive_rate_max: Some(self.max_receive_rate),
                lite_subscriptions_max: Some(self.max_lite_subscriptions),
                lite_exclusive: Some(self.lite_exclusive),
                lite_wildcard: self.lite_wildcard.then_some(true),
                paused: Some(self.paused),
                keep_locks: Some(self.keep_locks),
                broadcasts: Some(self.mode.broadcasts()),
                broadcasting_disabled: Some(!self.broadcasting),
                ..Default::default()
            }),
        }
    }
}

impl From<User> for UserDefinition {
    fn from(user: User) -> Self {
        let mut policies: Vec<_> = user.policies.into_iter().map(PolicyDefinition::from).collect();
        policies.sort();
        Self {
            is_super: user.is_super,
            disabled: user.disabled,
            keep_previous_key: user.has_previous_key,
            people: user.people,
            policies,
            ..Self::default()
        }
    }
}

impl UserDefinition {
    /// Validates the policies, and brings them into the form in which a broker stores them.
    fn normalize_policies(&mut self) -> Result<(), Failure> {
        if self.policies.len() > POLICIES_MAX {
            let count = self.policies.len();
            return Err(Failure::usage(format!(
                "{count} policies exceed the maximum {POLICIES_MAX}"
            )));
        }
        for policy in &mut self.policies {
            *policy = validate_policy(policy.to_wire()).map_err(Failure::usage)?.into();
        }
        self.policies.sort();
        self.policies.dedup();
        Ok(())
    }

    fn read_secret(&mut self, directory: &Path) -> Result<(), Failure> {
        let key = match (&self.secret_key_file, &self.secret_key_env) {
            (None, None) => return Ok(()),
            (Some(_), Some(_)) => {
                return Err(Failure::usage(
                    "set either secret_key_file or secret_key_env, not both",
                ));
            }
            (Some(path), None) => {
                raftmq_text::read_secret(directory.join(path)).map_err(Failure::usage)?
            }
            (None, Some(name)) => env::var(name).map_err(|_| {
                Failure::usage(format!("the variable {name} is not set, or is not valid UTF-8"))
            })?,
        };
        let key = key.trim_end().to_owned();
        if !(SECRET_KEY_BYTES_MIN..=SECRET_KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Failure::usage(format!(
                "the secret key has {} bytes; it must have {SECRET_KEY_BYTES_MIN} to \
                 {SECRET_KEY_BYTES_MAX}",
                key.len()
            )));
        }
        self.secret = Some(Secret { key });
        Ok(())
    }

    pub fn is_enabled_super_user(&self) -> bool {
        self.is_super && !self.disabled
    }
}

impl From<Policy> for PolicyDefinition {
    fn from(policy: Policy) -> Self {
        let Policy { resource, actions, source_ips, deny, is_default } = policy;
        let decision = if deny { Decision::Deny } else { Decision::Allow };
        Self { resource, decision, actions, source_ips, is_default }
    }
}

impl PolicyDefinition {
    pub fn to_wire(&self) -> Policy {
        let Self { resource, decision, actions, source_ips, is_default } = self.clone();
        Policy { resource, actions, source_ips, deny: decision == Decision::Deny, is_default }
    }

    /// Describes the policy on one line, such as `allow Pub on Topic:orders`.
    pub fn summary(&self) -> String {
        let decision = if self.decision == Decision::Deny { "deny" } else { "allow" };
        let from = if self.source_ips.is_empty() { "" } else { " from " };
        let actions = self.actions.join(",");
        let source_ips = self.source_ips.join(",");
        let kind = if self.is_default { " by default" } else { "" };
        format!("{decision} {actions} on {}{from}{source_ips}{kind}", self.resource)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Definitions, String> {
        Definitions::parse(text, "f.toml", Path::new("")).map_err(|failure| failure.to_string())
    }

    #[test]
    fn topic_cannot_be_placed_in_a_retiring_broker_group() {
        let file = "broker_groups.b = { nodes = 1, retire = true }\ntopics.t.broker_groups = ['b']";
        assert!(parse(file).unwrap_err().contains("topic t: broker group b retires"));
        assert!(parse(&file.replace("true", "false")).is_ok());
    }

    #[test]
    fn equal_definitions_have_one_spelling() {
        let file = parse(
            "topics.t = { type = 'Delay, normal', retention = '5400s', max_send_rate = 0 }\n\
             groups.g = { start = 2021-01-01T08:00:00+08:00, backoff = 'exponential:max=120m' }\n\
             groups.h.subscriptions = { t = { start = 'latest' }, u = {} }\n\
             users.u.policies = [{ resource = 'topic:b', actions = ['pub'] }]",
        );
        let text = file.as_ref().unwrap().to_table().to_string();
        for value in [
            "normal,delay",
            "90m",
            "2021-01-01T00:00:00Z",
            "exponential:initial=1s,max=2h,multiplier=2",
            "Topic:b",
        ] {
            assert!(text.contains(&format!("= \"{value}\"\n")), "{value} is not in {text}");
        }
        assert!(!text.contains("max_send_rate"), "{text}");
        assert_eq!(parse(&text), file);
    }

    #[test]
    fn errors_name_the_place_and_the_remedy() {
        for (text, expected) in [
            ("[topics.t]\nretension = '1h'", "did you mean retention?"),
            ("[topic.t]", "did you mean topics?"),
            ("[topics.t]\nretention = 72", "line 2: invalid duration \"72\""),
            ("[topics.t]\nqueues = 0", "topic t: queues is 0"),
            ("[topics.'a/b']", "unless the type is jms-queue or jms-topic"),
            ("topics.q = { type = 'jms-queue', queues = 8 }", "remove queues and retention"),
            ("topics.q = { type = 'jms-queue,fifo' }", "cannot be combined"),
            ("topics.t = { type = 'jms-topic', consumer_group = {} }", "remove consumer_group"),
            (
                "topics.t.durable_subscriptions = [{ name = 's' }]",
                "set client_id, or shared = true",
            ),
            ("[topics.'%DLQ%g']", "topic %DLQ%g: "),
            ("[groups.g]\nstart = '10m'", "a time with a zone"),
            ("[users.u]\nsecret_key = 'do-not-print'", "use secret_key_file"),
            ("[users.u]\nsecret_key_file = 'no-such-file'", "failed to read no-such-file"),
            ("[[users.u.policies]]\nresource = '*'\nactions = ['Send']", "invalid action"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected) && !error.contains("do-not-print"), "{error}");
        }
    }
}
