//! Access policies, which mean what they mean in RocketMQ's ACL 2.0: the most specific one decides.
//!
//! `raftmq-core` authenticates callers and determines which permissions a request requires.

mod users;

use std::fmt;
use std::net::IpAddr;

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;

pub use self::users::{AccessControl, GROUP_PREFIX, PERSON_PREFIX, validate_person};
use crate::teams;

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
    /// All topics at once. Access requires that every topic is allowed.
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

/// The address from which a request comes, for the policies that apply only to certain networks.
#[derive(Clone, Copy)]
enum Source {
    Known(IpAddr),
    /// Such policies allow, but do not deny.
    Best,
    /// Such policies deny, but do not allow.
    Worst,
}

/// Returns whether `user` may perform at least one of `actions` on `resource` from the given source
/// address.
pub fn is_authorized(
    user: &wire::UserRecord,
    actions: &[Action],
    resource: Resource<'_>,
    source_ip: IpAddr,
) -> bool {
    user.is_super || policies_allow(user, actions, resource, Source::Known(source_ip))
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
    let source = source_ip.map_or(Source::Best, Source::Known);
    let allows = |resource| policies_allow(user, &[Action::Sub], resource, source);
    let allows_group = names::is_derived_group(group) || allows(Resource::Group(group));
    !user.disabled && (user.is_super || allows_group && topic.is_none_or(allows))
}

/// Returns whether any policy lets a user send messages, and thus use disk space.
pub fn may_publish(user: &wire::UserRecord) -> bool {
    may_act_on_any(user, "Topic:", &[Action::Pub])
}

/// Returns whether any policy gives a user one of `actions` on a resource of the type `prefix`, such as `Topic:`.
pub fn may_act_on_any(user: &wire::UserRecord, prefix: &str, actions: &[Action]) -> bool {
    let mut allowing = user.policies.iter().filter(|policy| {
        !policy.deny && (policy.resource == "*" || policy.resource.starts_with(prefix))
    });
    user.is_super
        || !user.team_prefixes.is_empty()
        || allowing.any(|policy| actions.iter().any(|action| has_action(policy, *action)))
}

fn has_action(policy: &wire::Policy, action: Action) -> bool {
    policy.actions.iter().any(|name| name == ALL_ACTIONS || name == action.name())
}

/// Returns how specific a pattern is. A name outranks every prefix, and a longer prefix a shorter one.
fn specificity(pattern: &str) -> usize {
    pattern.strip_suffix('*').map_or(usize::MAX, str::len)
}

/// Evaluates the policies of `user` for each action. An administrator also has a policy that allows
/// everything within the prefix of its team.
fn policies_allow(
    user: &wire::UserRecord,
    actions: &[Action],
    resource: Resource<'_>,
    source: Source,
) -> bool {
    let (kind, name) = resource.parts();
    let is_named = matches!(resource, Resource::Topic(_) | Resource::Group(_));
    let owned = user.team_prefixes.iter().find(|prefix| is_named && teams::covers(prefix, name));
    let implied = owned.map(|prefix| ((true, kind.len() + prefix.len()), false));
    actions.iter().any(|action| {
        let applying = user.policies.iter().filter(|policy| {
            let networks = &policy.source_ips;
            let denies_some =
                resource == Resource::AllTopics && policy.deny && policy.resource.starts_with(kind);
            (denies_some || pattern_matches(&policy.resource, resource))
                && has_action(policy, *action)
                && (networks.is_empty()
                    || match source {
                        Source::Known(ip) => networks.iter().any(|net| network_contains(net, ip)),
                        Source::Best => !policy.deny,
                        Source::Worst => policy.deny,
                    })
        });
        let ranked = applying
            .map(|policy| ((!policy.is_default, specificity(&policy.resource)), policy.deny));
        // STORED BY 0.4.0: Its policies all have one rank, so that any denial wins.
        let decisions = ranked
            .chain(implied)
            .map(|(rank, deny)| (user.has_ranked_policies.then_some(rank), deny));
        decisions.max().is_some_and(|(_, deny)| !deny)
    })
}

/// STORED BY 0.4.0: Converts a user whose denials override all other policies, so that no decision changes.
pub fn with_ranked_policies(user: wire::UserRecord) -> wire::UserRecord {
    if user.has_ranked_policies {
        return user;
    }
    let mut policies = Vec::new();
    for policy in &user.policies {
        let overriding = user.policies.iter().filter(|denial| {
            let covers = |prefix| policy.resource.starts_with(prefix);
            denial.deny
                && !policy.deny
                && specificity(&denial.resource) < specificity(&policy.resource)
                && denial.resource.strip_suffix('*').is_some_and(covers)
        });
        let mut kept = policy.clone();
        for denial in overriding {
            let allowed = Action::VARIANTS.into_iter().filter(|action| has_action(&kept, *action));
            let (denied, others): (Vec<_>, Vec<_>) =
                allowed.partition(|action| has_action(denial, *action));
            let texts =
                |actions: Vec<Action>| actions.iter().map(|one| one.name().into()).collect();
            if denied.is_empty() {
                continue;
            }
            if denial.source_ips.is_empty() {
                kept.actions = texts(others);
            } else {
                let resource = policy.resource.clone();
                policies.push(wire::Policy { resource, actions: texts(denied), ..denial.clone() });
            }
        }
        policies.extend(Some(kept).filter(|kept| !kept.actions.is_empty()));
    }
    wire::UserRecord { policies, has_ranked_policies: true, ..user }
}

/// Returns a permission that `user` has from some address, and that `grantor` lacks from some address, such as
/// `Pub on Topic:orders`. Neither is a super user.
pub fn excess_permission(user: &wire::UserRecord, grantor: &wire::UserRecord) -> Option<String> {
    // No name contains `*`, so a pattern stands for the names that no more specific one matches.
    let patterns = user.policies.iter().chain(&grantor.policies).map(|policy| &policy.resource);
    let mut resources = vec![Resource::Cluster("*"), Resource::Topic("*"), Resource::Group("*")];
    resources.extend(patterns.filter_map(|pattern| match pattern.split_once(':')? {
        ("Cluster", name) => Some(Resource::Cluster(name)),
        ("Topic", name) => Some(Resource::Topic(name)),
        (_, name) => Some(Resource::Group(name)),
    }));
    let owned: Vec<_> = user.team_prefixes.iter().map(|prefix| format!("{prefix}*")).collect();
    resources.extend(owned.iter().flat_map(|name| [Resource::Topic(name), Resource::Group(name)]));
    resources.into_iter().find_map(|resource| {
        let action = Action::VARIANTS.into_iter().find(|action| {
            policies_allow(user, &[*action], resource, Source::Best)
                && !policies_allow(grantor, &[*action], resource, Source::Worst)
        })?;
        Some(format!("{} on {resource}", action.name()))
    })
}

/// Returns whether a user's policies allow sending to `topic` from an unknown address. Sending to a
/// retry or dead-letter topic requires `Sub` on its consumer group.
pub fn may_send(user: &wire::User, topic: &str) -> bool {
    let (action, resource) = match raftmq_proto::names::group_of_topic(topic) {
        Some(group) => (Action::Sub, Resource::Group(group)),
        None => (Action::Pub, Resource::Topic(topic)),
    };
    let policies = user.policies.clone();
    let record = wire::UserRecord { policies, has_ranked_policies: true, ..Default::default() };
    user.is_super || policies_allow(&record, &[action], resource, Source::Best)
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
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;

    fn policy(resource: &str, actions: &[&str], source_ips: &[&str], deny: bool) -> wire::Policy {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let policy = wire::Policy {
            resource: resource.to_owned(),
            actions: texts(actions),
            source_ips: texts(source_ips),
            deny,
            is_default: false,
        };
        validate_policy(policy).unwrap()
    }

    fn ranked(policies: &[wire::Policy]) -> wire::UserRecord {
        let policies = policies.to_vec();
        wire::UserRecord { policies, has_ranked_policies: true, ..Default::default() }
    }

    fn allows_from(
        policies: &[wire::Policy],
        action: Action,
        topic: &str,
        source_ip: &str,
    ) -> bool {
        is_authorized(
            &ranked(policies),
            &[action],
            Resource::Topic(topic),
            source_ip.parse().unwrap(),
        )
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
    fn most_specific_policy_decides_and_default_policies_come_last() {
        let policies = [
            policy("*", &["All"], &[], false),
            policy("Topic:secret-*", &["Pub"], &[], true),
            policy("Topic:secret-1", &["All"], &[], false),
            policy("Topic:secret-2", &["All"], &[], false),
            policy("Topic:secret-2", &["Pub"], &[], true),
            wire::Policy { is_default: true, ..policy("Topic:other", &["All"], &[], true) },
        ];
        let topics = ["secret-1", "secret-2", "secret-3", "other"];
        let decisions = topics.map(|topic| allows(&policies, Action::Pub, topic));
        assert_eq!(decisions, [true, false, false, true]);
        assert!(allows(&policies, Action::Sub, "secret-3"));
        assert!(!allows(&policies[5..], Action::Sub, "other"));
    }

    const NAMES: [&str; 6] = ["a", "ab", "abc", "abd", "ac", "b"];
    const ADDRESSES: [&str; 3] = ["10.0.0.1", "10.1.0.1", "11.0.0.1"];

    fn policies() -> impl Strategy<Value = Vec<wire::Policy>> {
        let patterns =
            ["*", "Topic:*", "Topic:a*", "Topic:ab*", "Topic:ab", "Topic:abc", "Group:a*"];
        let actions = subsequence(vec!["All", "Pub", "Sub", "Get"], 1..=2);
        let networks = select(vec![vec![], vec![], vec!["10.0.0.0/8"], vec!["10.1.0.0/16"]]);
        let one = (select(patterns.to_vec()), actions, networks, any::<bool>()).prop_map(
            |(pattern, actions, networks, deny)| policy(pattern, &actions, &networks, deny),
        );
        prop::collection::vec(one, 0..7)
    }

    /// Returns every kind of request that the generated policies tell apart.
    fn requests() -> Vec<(Action, Resource<'static>, IpAddr)> {
        let named = NAMES.iter().flat_map(|name| [Resource::Topic(name), Resource::Group(name)]);
        let mut requests = Vec::new();
        for resource in named.chain([Resource::AllTopics, Resource::Cluster("c")]) {
            for action in Action::VARIANTS {
                requests.extend(ADDRESSES.map(|from| (action, resource, from.parse().unwrap())));
            }
        }
        requests
    }

    proptest! {
        #[test]
        fn conversion_changes_no_decision(policies in policies()) {
            let stored = wire::UserRecord { policies: policies.clone(), ..Default::default() };
            let converted = with_ranked_policies(stored.clone());
            for (action, resource, from) in requests() {
                // This is the rule of 0.4.0.
                let applying: Vec<_> = policies.iter().filter(|policy| {
                    let networks = &policy.source_ips;
                    let denies_some =
                        resource == Resource::AllTopics && policy.deny && policy.resource.starts_with("Topic:");
                    (denies_some || pattern_matches(&policy.resource, resource))
                        && has_action(policy, action)
                        && (networks.is_empty() || networks.iter().any(|net| network_contains(net, from)))
                }).collect();
                let expected = !applying.is_empty() && applying.iter().all(|policy| !policy.deny);
                for user in [&stored, &converted] {
                    let decision = is_authorized(user, &[action], resource, from);
                    prop_assert_eq!(decision, expected, "{:?} {} {}", action, resource, from);
                }
            }
        }

        #[test]
        fn no_grant_exceeds_the_permissions_of_its_grantor(granted in policies(), own in policies()) {
            let grantor = wire::UserRecord { team_prefixes: vec!["a".to_owned()], ..ranked(&own) };
            let user = ranked(&granted);
            let has_excess = requests().into_iter().any(|(action, resource, from)| {
                resource != Resource::AllTopics
                    && is_authorized(&user, &[action], resource, from)
                    && !is_authorized(&grantor, &[action], resource, from)
            });
            let is_reported = excess_permission(&user, &grantor).is_some();
            let has_networks = granted.iter().chain(&own).any(|policy| !policy.source_ips.is_empty());
            prop_assert!(is_reported == has_excess || is_reported && has_networks);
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
            validate_policy(wire::Policy { resource, actions, source_ips, ..Default::default() })
                .is_err()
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
}
