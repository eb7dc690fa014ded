//! Users and their access policies. The model follows RocketMQ's ACL 2.0, except that a deny policy
//! overrides all allow policies.
//!
//! `raftmq-core` authenticates callers and determines which permissions a request requires.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;

/// The maximum number of users in a broker group.
const USERS_MAX: usize = 10_000;
/// The maximum total size of all user records, which every node keeps in memory.
const BYTES_MAX: usize = 16 << 20;

/// The wildcard that matches every action.
const ALL_ACTIONS: &str = "All";
const RESOURCE_TYPES: [&str; 3] = ["Cluster", "Topic", "Group"];

/// An operation on a resource. The names match RocketMQ's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send messages.
    Pub,
    /// Receive messages.
    Sub,
    /// Create the resource.
    Create,
    /// Change the resource's configuration or state.
    Update,
    /// Delete the resource.
    Delete,
    /// Read the resource's configuration or status.
    Get,
    /// List resources of this type.
    List,
}

impl Action {
    /// All actions.
    pub const VARIANTS: [Self; 7] = {
        use Action::*;
        [Pub, Sub, Create, Update, Delete, Get, List]
    };

    /// Returns the name that policies and error messages use for the action, such as `Pub`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pub => "Pub",
            Self::Sub => "Sub",
            Self::Create => "Create",
            Self::Update => "Update",
            Self::Delete => "Delete",
            Self::Get => "Get",
            Self::List => "List",
        }
    }
}

/// A resource that policies protect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource<'a> {
    /// The cluster with this name. It covers operations that concern no single topic or group.
    Cluster(&'a str),
    /// The topic with this name.
    Topic(&'a str),
    /// All topics at once. Access requires a policy that allows every topic, and no policy that
    /// denies any topic.
    AllTopics,
    /// The consumer group with this name.
    Group(&'a str),
}

impl<'a> Resource<'a> {
    /// Returns the two parts of the resource in policy syntax, such as `Topic:` and `orders`.
    fn parts(self) -> (&'static str, &'a str) {
        match self {
            Self::Cluster(name) => ("Cluster:", name),
            Self::Topic(name) => ("Topic:", name),
            Self::AllTopics => ("Topic:", "*"),
            Self::Group(name) => ("Group:", name),
        }
    }
}

/// Formats the resource in policy syntax, such as `Topic:orders`.
impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = self.parts();
        write!(f, "{kind}{name}")
    }
}

/// All users and their policies. Clones share the user records.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AccessControl {
    users: BTreeMap<Arc<str>, Arc<wire::UserRecord>>,
    bytes: usize,
}

impl AccessControl {
    /// Returns the user whose name (access key) is `name`, even if the user is disabled.
    pub fn user(&self, name: &str) -> Option<&Arc<wire::UserRecord>> {
        self.users.get(name)
    }

    /// Iterates over the users in name order.
    pub fn users(&self) -> impl Iterator<Item = &Arc<wire::UserRecord>> {
        self.users.values()
    }

    /// Returns whether an enabled super user exists, who can create users and policies.
    pub fn has_super_user(&self) -> bool {
        self.users().any(|user| user.is_super && !user.disabled)
    }

    /// Inserts or replaces a user. Returns `false` if that would exceed `USERS_MAX` or `BYTES_MAX`.
    pub fn put(&mut self, user: wire::UserRecord) -> bool {
        let previous_bytes = self.users.get(&*user.name).map_or(0, |user| user.encoded_len());
        let bytes = self.bytes - previous_bytes + user.encoded_len();
        if bytes > BYTES_MAX || previous_bytes == 0 && self.users.len() >= USERS_MAX {
            return false;
        }
        self.bytes = bytes;
        self.users.insert(user.name.as_str().into(), Arc::new(user));
        true
    }

    /// Removes a user and returns whether it existed.
    pub(super) fn remove(&mut self, name: &str) -> bool {
        let removed = self.users.remove(name);
        self.bytes -= removed.as_ref().map_or(0, |user| user.encoded_len());
        removed.is_some()
    }
}

/// Returns whether `user` may perform at least one of `actions` on `resource` from the given source
/// address.
pub fn is_authorized(
    user: &wire::UserRecord,
    actions: &[Action],
    resource: Resource<'_>,
    source_ip: IpAddr,
) -> bool {
    user.is_super || policies_allow(&user.policies, actions, resource, Some(source_ip))
}

/// Returns whether `user` is enabled and may consume in `group`, and from `topic` if that is given.
/// `source_ip` is `None` if the address is unknown.
pub fn may_consume(
    user: &wire::UserRecord,
    group: &str,
    topic: Option<&str>,
    source_ip: Option<IpAddr>,
) -> bool {
    let topic = topic
        .filter(|name| !names::is_ephemeral(name))
        .map(|name| names::group_of_topic(name).map_or(Resource::Topic(name), Resource::Group));
    let allows = |resource| policies_allow(&user.policies, &[Action::Sub], resource, source_ip);
    let allows_group = names::is_derived_group(group) || allows(Resource::Group(group));
    !user.disabled && (user.is_super || allows_group && topic.is_none_or(allows))
}

/// Returns whether any policy lets a user send messages, and thus use disk space.
pub fn may_publish(user: &wire::UserRecord) -> bool {
    let allowing = user.policies.iter().filter(|policy| {
        !policy.deny && (policy.resource == "*" || policy.resource.starts_with("Topic:"))
    });
    user.is_super
        || allowing
            .flat_map(|policy| &policy.actions)
            .any(|name| name == ALL_ACTIONS || name == Action::Pub.name())
}

/// Evaluates policies. If the source address is unknown, policies for certain networks are resolved
/// in the user's favor: allow policies apply and deny policies do not.
fn policies_allow(
    policies: &[wire::Policy],
    actions: &[Action],
    resource: Resource<'_>,
    source_ip: Option<IpAddr>,
) -> bool {
    let is_all_topics = resource == Resource::AllTopics;
    let is_allowed = |action: &Action| {
        let applies = |policy: &&wire::Policy| {
            let networks = &policy.source_ips;
            let denies_some = is_all_topics && policy.deny && policy.resource.starts_with("Topic:");
            (denies_some || pattern_matches(&policy.resource, resource))
                && policy.actions.iter().any(|name| name == ALL_ACTIONS || name == action.name())
                && (networks.is_empty()
                    || source_ip.map_or(!policy.deny, |source_ip| {
                        networks.iter().any(|network| network_contains(network, source_ip))
                    }))
        };
        let mut decisions = policies.iter().filter(applies).map(|policy| !policy.deny).peekable();
        decisions.peek().is_some() && decisions.all(|allows| allows)
    };
    actions.iter().any(is_allowed)
}

/// Describes each allow policy that can never apply, because deny policies cover all its actions.
pub fn policy_warnings(user: &str, policies: &[wire::Policy]) -> Vec<String> {
    let has = |policy: &wire::Policy, action: Action| {
        policy.actions.iter().any(|name| name == ALL_ACTIONS || name == action.name())
    };
    let warnings = policies.iter().filter(|policy| !policy.deny).filter_map(|allow| {
let denials: Vec<_> = policies.iter().filter(|deny| deny.deny && covers(deny, allow)).collect();
let mut overriding = None;
for action in Action::VARIANTS.into_iter().filter(|action| has(allow, *action)) {
overriding = Some(denials.iter().find(|deny| has(deny, action))?);
}
Some(format!("the policy of {user} that allows {} can never apply, because the denial of {} overrides \
             it; remove the denial, since access is denied by default", allow.resource, overriding?.resource))
});
    warnings.collect()
}

/// Returns whether `outer` applies to all resources and source addresses of `inner`.
fn covers(outer: &wire::Policy, inner: &wire::Policy) -> bool {
    let has_resources = match outer.resource.strip_suffix('*') {
        Some(prefix) => inner.resource.starts_with(prefix),
        None => inner.resource == outer.resource,
    };
    let has_network = |network: &String| {
        let Some((address, bits)) = parse_network(network) else { return false };
        outer.source_ips.iter().any(|wider| {
            network_contains(wider, address)
                && parse_network(wider).is_some_and(|(_, wider_bits)| wider_bits <= bits)
        })
    };
    has_resources
        && (outer.source_ips.is_empty()
            || !inner.source_ips.is_empty() && inner.source_ips.iter().all(has_network))
}

/// Returns whether a user's policies allow sending to `topic` from an unknown address. Sending to a
/// retry or dead-letter topic requires `Sub` on its consumer group.
pub fn may_send(user: &wire::User, topic: &str) -> bool {
    let (action, resource) = match raftmq_proto::names::group_of_topic(topic) {
        Some(group) => (Action::Sub, Resource::Group(group)),
        None => (Action::Pub, Resource::Topic(topic)),
    };
    user.is_super || policies_allow(&user.policies, &[action], resource, None)
}

/// Returns the hash under which deliveries record the encoded key of their client. It only has to
/// tell the clients of one user apart.
pub fn client_hash(key: &str) -> u32 {
    xxhash_rust::xxh3::xxh3_64(key.as_bytes()) as u32
}

/// Returns the nonzero hash under which deliveries record their user.
pub fn user_hash(name: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(name.as_bytes()).max(1)
}

/// Returns the [`user_hash`] of the user in an encoded client key, or 0 for an anonymous client.
pub fn user_hash_of_client(client_key: &str) -> u64 {
    raftmq_proto::ClientKey::user_of(client_key).map_or(0, user_hash)
}

/// Returns whether `resource` matches `pattern`, which may end in the wildcard `*`.
fn pattern_matches(pattern: &str, resource: Resource<'_>) -> bool {
    let (kind, name) = resource.parts();
    match pattern.strip_suffix('*') {
        Some(prefix) => match prefix.strip_prefix(kind) {
            Some(name_prefix) => name.starts_with(name_prefix),
            None => kind.starts_with(prefix),
        },
        None => pattern.strip_prefix(kind) == Some(name),
    }
}

/// Returns whether `address` is in `network`, which is a CIDR block or a single address.
fn network_contains(network: &str, address: IpAddr) -> bool {
    let Some((base, bits)) = parse_network(network) else { return false };
    match (base, address.to_canonical()) {
        (IpAddr::V4(base), IpAddr::V4(address)) => {
            let diff = u32::from(base) ^ u32::from(address);
            diff.checked_shr(32 - bits).unwrap_or(0) == 0
        }
        (IpAddr::V6(base), IpAddr::V6(address)) => {
            let diff = u128::from(base) ^ u128::from(address);
            diff.checked_shr(128 - bits).unwrap_or(0) == 0
        }
        _ => false,
    }
}

/// Parses a CIDR block or a single address into the address and the prefix length in bits.
fn parse_network(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) =
        text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let address: IpAddr = address.parse().ok()?;
    // Reject IPv4-mapped IPv6 addresses. They would never match, so a deny policy would have no
    // effect.
    if address.to_canonical() != address {
        return None;
    }
    let width = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Some(width), |bits| bits.parse().ok())?;
    (bits <= width).then_some((address, bits))
}

/// The reason why a policy is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// The list of actions is empty.
    #[error("a policy must have at least one action")]
    NoActions,
    /// This action is unknown.
    #[error("invalid action {0:?}: expected All, Pub, Sub, Create, Update, Delete, Get or List")]
    Action(String),
    /// This resource pattern is malformed.
    #[error(
        "invalid resource {0:?}: expected Topic:NAME, Group:NAME, Cluster:NAME or *; \
         end NAME with * to match a prefix"
    )]
    Resource(String),
    /// The resource is a retry or dead-letter topic.
    #[error(
        "retry and dead-letter topics are authorized through their consumer group; \
         use Group:{group} instead of {resource}"
    )]
    GroupTopic {
        /// The consumer group to which the topic belongs.
        group: String,
        /// The resource pattern of the policy.
        resource: String,
    },
    /// This source address is malformed.
    #[error(
        "invalid source address {0:?}: expected an IP address or a CIDR block, \
         such as 10.1.2.3 or 10.0.0.0/8"
    )]
    SourceAddress(String),
}

/// Validates a policy and normalizes its resource type and actions to RocketMQ's spelling.
///
/// # Errors
/// Fails if the policy has no actions, has an invalid action, resource or network, or names a
/// retry or dead-letter topic.
pub fn validate_policy(policy: wire::Policy) -> Result<wire::Policy, PolicyError> {
    let action = |text: String| {
        let mut names = Action::VARIANTS.iter().map(|action| action.name()).chain([ALL_ACTIONS]);
        let known = names.find(|name| name.eq_ignore_ascii_case(&text));
        known.map(str::to_owned).ok_or(PolicyError::Action(text))
    };
    if policy.actions.is_empty() {
        return Err(PolicyError::NoActions);
    }
    let resource = validate_resource(&policy.resource)?;
    let prefixes = ["Topic:%RETRY%", "Topic:%DLQ%"];
    if let Some(group) = prefixes.iter().find_map(|prefix| resource.strip_prefix(prefix)) {
        return Err(PolicyError::GroupTopic {
            group: group.to_owned(),
            resource: resource.clone(),
        });
    }
    if let Some(invalid) = policy.source_ips.iter().find(|network| parse_network(network).is_none())
    {
        return Err(PolicyError::SourceAddress(invalid.clone()));
    }
    Ok(wire::Policy {
        resource,
        actions: policy.actions.into_iter().map(action).collect::<Result<_, _>>()?,
        ..policy
    })
}

/// Validates a resource pattern and normalizes the spelling of its type; see [`validate_policy`].
pub fn validate_resource(text: &str) -> Result<String, PolicyError> {
    let (resource_type, name) = text.split_once(':').unwrap_or((text, ""));
    let known = RESOURCE_TYPES.iter().find(|name| name.eq_ignore_ascii_case(resource_type));
    match known {
        _ if text == "*" => Ok(text.to_owned()),
        Some(resource_type)
            if !name.is_empty() && !name.strip_suffix('*').unwrap_or(name).contains('*') =>
        {
            Ok(format!("{resource_type}:{name}"))
        }
        _ => Err(PolicyError::Resource(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(resource: &str, actions: &[&str], source_ips: &[&str], deny: bool) -> wire::Policy {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let policy = wire::Policy {
            resource: resource.to_owned(),
            actions: texts(actions),
            source_ips: texts(source_ips),
            deny,
        };
        validate_policy(policy).unwrap()
    }

    fn allows_from(
        policies: &[wire::Policy],
        action: Action,
        topic: &str,
        source_ip: &str,
    ) -> bool {
        let user = wire::UserRecord { policies: policies.to_vec(), ..Default::default() };
        is_authorized(&user, &[action], Resource::Topic(topic), source_ip.parse().unwrap())
    }

    fn allows(policies: &[wire::Policy], action: Action, topic: &str) -> bool {
        allows_from(policies, action, topic, "10.1.2.3")
    }

    #[test]
    fn access_is_denied_by_default() {
        assert!(!allows(&[], Action::Pub, "a"));
        let one = [policy("topic:a", &["pub"], &[], false)];
        assert!(allows(&one, Action::Pub, "a"));
        assert!(!allows(&one, Action::Sub, "a") && !allows(&one, Action::Pub, "ab"));
        let group = [policy("Group:a", &["All"], &[], false)];
        assert!(!allows(&group, Action::Pub, "a"));
    }

    #[test]
    fn a_pattern_is_a_name_a_prefix_or_everything() {
        for pattern in ["Topic:orders-*", "Topic:*", "*"] {
            let policies = [policy(pattern, &["All"], &[], false)];
            assert!(allows(&policies, Action::Delete, "orders-1"), "{pattern}");
        }
        let policies = [policy("Topic:orders-*", &["All"], &[], false)];
        assert!(!allows(&policies, Action::Delete, "orders"));
    }

    #[test]
    fn deny_overrides_allow() {
        let general = policy("*", &["All"], &[], false);
        let exact = policy("Topic:secret-1", &["All"], &[], false);
        let deny = policy("Topic:secret-*", &["Pub"], &[], true);
        for policies in [[general.clone(), exact.clone(), deny.clone()], [deny, exact, general]] {
            assert!(!allows(&policies, Action::Pub, "secret-1"));
            assert!(allows(&policies, Action::Sub, "secret-1"));
            assert!(allows(&policies, Action::Pub, "other"));
        }
    }

    #[test]
    fn one_of_several_actions_is_enough_and_super_users_need_none() {
        let deny = policy("*", &["Pub"], &[], true);
        let policies = vec![policy("*", &["Sub"], &[], false), deny];
        let mut user = wire::UserRecord { policies, ..Default::default() };
        let from = "::1".parse().unwrap();
        assert!(is_authorized(&user, &[Action::Pub, Action::Sub], Resource::Group("g"), from));
        assert!(!is_authorized(&user, &[Action::Pub], Resource::Group("g"), from));
        user.is_super = true;
        assert!(is_authorized(&user, &[Action::Pub], Resource::Group("g"), from));
    }

    #[test]
    fn policy_applies_only_to_its_source_networks() {
        let networks = ["10.0.0.0/8", "192.168.1.7", "2001:db8::/32"];
        let policies = [policy("*", &["All"], &networks, false)];
        let from = |address| allows_from(&policies, Action::Get, "a", address);
        assert!(from("10.255.0.1") && from("192.168.1.7") && from("2001:db8::1"));
        assert!(from("::ffff:10.0.0.1"), "IPv4 clients of a dual-stack listener must match");
        assert!(!from("11.0.0.1") && !from("192.168.1.8") && !from("2001:db9::1") && !from("::1"));
        for everywhere in ["0.0.0.0/0", "::/0"] {
            let policies = [policy("*", &["All"], &[everywhere], false)];
            let from = |address| allows_from(&policies, Action::Get, "a", address);
            assert!(from("1.2.3.4") != from("::1"), "{everywhere}");
        }
    }

    #[test]
    fn invalid_policies_are_rejected() {
        let is_invalid = |resource: &str, action: &str, network: &str| {
            let actions = vec![action.to_owned()];
            let source_ips = vec![network.to_owned()];
            let resource = resource.to_owned();
            validate_policy(wire::Policy { resource, actions, source_ips, deny: false }).is_err()
        };
        assert!(!is_invalid("Topic:a", "Pub", "::1"));
        for resource in
            ["", "a", "Topic:", "Topic:a*b", "Namespace:a", "**", "Topic:é*é", "topic:%DLQ%a"]
        {
            assert!(is_invalid(resource, "Pub", "::1"), "{resource}");
        }
        assert!(is_invalid("*", "Any", "::1") && is_invalid("*", "Pub", "10.0.0.0/33"));
        assert!(is_invalid("*", "Pub", "10.0.0") && is_invalid("*", "Pub", ""));
        assert!(is_invalid("*", "Pub", "::ffff:10.0.0.0/104"));
        assert!(
            validate_policy(wire::Policy { resource: "*".to_owned(), ..Default::default() })
                .is_err()
        );
    }

    #[test]
    fn total_size_of_users_is_limited() {
        let user = |name: &str, bytes| wire::UserRecord {
            name: name.to_owned(),
            policies: vec![policy(&format!("Topic:{}", "x".repeat(bytes)), &["All"], &[], false)],
            ..Default::default()
        };
        let mut acl = AccessControl::default();
        assert!(acl.put(user("a", BYTES_MAX / 2)) && acl.put(user("a", BYTES_MAX / 2)));
        assert!(!acl.put(user("b", BYTES_MAX / 2)) && acl.put(user("b", 1)));
        assert!(acl.remove("a") && !acl.remove("a") && acl.put(user("b", BYTES_MAX / 2)));
        assert!(acl.remove("b"));
        assert_eq!(acl, AccessControl::default());
    }
}
