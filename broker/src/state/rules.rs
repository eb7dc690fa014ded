//! Users and their access policies. The model follows RocketMQ's ACL 2.0, except that a deny policy
//! overrides all allow policies.
//!
//! `service::access` authenticates callers and determines which permissions a request requires.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use prost::Message;
use raftmq_proto::raftmq as wire;

/// The maximum number of users in a broker group.
const USERS_MAX: usize = 10_000;
/// The maximum total size of all user records, which every node keeps in memory.
const BYTES_MAX: usize = 16 << 20;

/// The wildcard that matches every action.
const ALL: &str = "All";
const TYPES: [&str; 3] = ["Cluster", "Topic", "Group"];

/// An operation on a resource. The names match RocketMQ's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send messages.
    Pub,
    /// Receive messages.
    Sub,
    Create,
    Update,
    Delete,
    Get,
    List,
}

impl Action {
    const EACH: [Self; 7] = {
        use Action::*;
        [Pub, Sub, Create, Update, Delete, Get, List]
    };

    pub(crate) fn name(self) -> &'static str {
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
pub(crate) enum Resource<'a> {
    Cluster(&'a str),
    Topic(&'a str),
    /// All topics at once. Access requires a policy that allows every topic, and no policy that
    /// denies any topic.
    AllTopics,
    Group(&'a str),
}

/// Formats the resource in policy syntax, such as `Topic:orders`.
impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster(name) => write!(f, "Cluster:{name}"),
            Self::Topic(name) => write!(f, "Topic:{name}"),
            Self::AllTopics => f.write_str("Topic:*"),
            Self::Group(name) => write!(f, "Group:{name}"),
        }
    }
}

/// All users and their policies. Requests are authorized against an immutable snapshot.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Rules {
    users: BTreeMap<Arc<str>, Arc<wire::UserRecord>>,
    bytes: usize,
}

impl Rules {
    pub(crate) fn user(&self, name: &str) -> Option<&Arc<wire::UserRecord>> {
        self.users.get(name)
    }

    /// Iterates over the users in name order.
    pub(crate) fn users(&self) -> impl Iterator<Item = &Arc<wire::UserRecord>> {
        self.users.values()
    }

    /// Returns whether an enabled super user exists, who can create users and policies.
    pub(crate) fn has_super_user(&self) -> bool {
        self.users().any(|user| user.is_super && !user.disabled)
    }

    /// Inserts or replaces a user. Returns `false` if that would exceed `USERS_MAX` or `BYTES_MAX`.
    pub(super) fn put(&mut self, user: wire::UserRecord) -> bool {
        let before = self.users.get(&*user.name).map_or(0, |user| user.encoded_len());
        let bytes = self.bytes - before + user.encoded_len();
        if bytes > BYTES_MAX || before == 0 && self.users.len() >= USERS_MAX {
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
pub(crate) fn may(
    user: &wire::UserRecord,
    actions: &[Action],
    resource: Resource<'_>,
    from: IpAddr,
) -> bool {
    if user.is_super {
        return true;
    }
    let is_all_topics = resource == Resource::AllTopics;
    let resource = resource.to_string();
    let may = |action: &Action| {
        let counts = |policy: &&wire::Policy| {
            let networks = &policy.source_ips;
            let denies_some = is_all_topics && policy.deny && policy.resource.starts_with("Topic:");
            (denies_some || covers(&policy.resource, &resource))
                && policy.actions.iter().any(|it| it == ALL || it == action.name())
                && (networks.is_empty() || networks.iter().any(|it| has(it, from)))
        };
        let mut decisions =
            user.policies.iter().filter(counts).map(|policy| !policy.deny).peekable();
        decisions.peek().is_some() && decisions.all(|allows| allows)
    };
    actions.iter().any(may)
}

/// Returns whether a user's policies allow sending to `topic`. The source address is unknown, so
/// policies restricted to certain networks are resolved in the user's favor: allow policies apply
/// and deny policies do not.
pub fn may_send(user: &wire::User, topic: &str) -> bool {
    let counted = user.policies.iter().filter(|it| !it.deny || it.source_ips.is_empty());
    let policies = counted.map(|it| wire::Policy { source_ips: Vec::new(), ..it.clone() });
    let user = wire::UserRecord {
        is_super: user.is_super,
        policies: policies.collect(),
        ..wire::UserRecord::default()
    };
    let (action, resource) = match raftmq_proto::names::group_of_topic(topic) {
        Some(group) => (Action::Sub, Resource::Group(group)),
        None => (Action::Pub, Resource::Topic(topic)),
    };
    may(&user, &[action], resource, IpAddr::from([0_u8; 4]))
}

/// Returns whether `resource` matches `pattern`, which may end in the wildcard `*`.
fn covers(pattern: &str, resource: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => resource.starts_with(prefix),
        None => resource == pattern,
    }
}

/// Returns whether `address` is in `network`, which is a CIDR block or a single address.
fn has(network: &str, address: IpAddr) -> bool {
    let Some((first, bits)) = parse_network(network) else { return false };
    match (first, address.to_canonical()) {
        (IpAddr::V4(first), IpAddr::V4(address)) => {
            let differ = u32::from(first) ^ u32::from(address);
            differ.checked_shr(32 - bits).unwrap_or(0) == 0
        }
        (IpAddr::V6(first), IpAddr::V6(address)) => {
            let differ = u128::from(first) ^ u128::from(address);
            differ.checked_shr(128 - bits).unwrap_or(0) == 0
        }
        _ => false,
    }
}

/// Parses a CIDR block or a single address into the address and the prefix length in bits.
fn parse_network(text: &str) -> Option<(IpAddr, u32)> {
    let (address, bits) = text.split_once('/').map_or((text, None), |(it, bits)| (it, Some(bits)));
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

/// Validates a policy and normalizes its resource type and actions to RocketMQ's spelling.
///
/// # Errors
/// Returns a message for the user if the policy has no actions, has an invalid action, resource or
/// network, or names a retry or dead-letter topic.
pub(crate) fn checked(policy: wire::Policy) -> Result<wire::Policy, String> {
    let action = |text: String| {
        let mut names = Action::EACH.iter().map(|it| it.name()).chain([ALL]);
        let known = names.find(|name| name.eq_ignore_ascii_case(&text));
        let known = known.ok_or_else(|| {
            format!(
                "invalid action {text:?}: expected All, Pub, Sub, Create, Update, Delete, Get \
                 or List"
            )
        });
        known.map(str::to_owned)
    };
    if policy.actions.is_empty() {
        return Err("a policy must have at least one action".to_owned());
    }
    let resource = checked_resource(&policy.resource)?;
    let prefixes = ["Topic:%RETRY%", "Topic:%DLQ%"];
    if let Some(group) = prefixes.iter().find_map(|prefix| resource.strip_prefix(prefix)) {
        return Err(format!(
            "retry and dead-letter topics are authorized through their consumer group; \
             use Group:{group} instead of {resource}"
        ));
    }
    if let Some(wrong) = policy.source_ips.iter().find(|it| parse_network(it).is_none()) {
        return Err(format!(
            "invalid source address {wrong:?}: expected an IP address or a CIDR block, \
             such as 10.1.2.3 or 10.0.0.0/8"
        ));
    }
    Ok(wire::Policy {
        resource,
        actions: policy.actions.into_iter().map(action).collect::<Result<_, _>>()?,
        ..policy
    })
}

/// Validates a resource pattern and normalizes the spelling of its type; see [`checked`].
pub(crate) fn checked_resource(text: &str) -> Result<String, String> {
    let (of_type, name) = text.split_once(':').unwrap_or((text, ""));
    let known = TYPES.iter().find(|it| it.eq_ignore_ascii_case(of_type));
    match known {
        _ if text == "*" => Ok(text.to_owned()),
        Some(of_type)
            if !name.is_empty() && !name.strip_suffix('*').unwrap_or(name).contains('*') =>
        {
            Ok(format!("{of_type}:{name}"))
        }
        _ => Err(format!(
            "invalid resource {text:?}: expected Topic:NAME, Group:NAME, Cluster:NAME or *; \
             end NAME with * to match a prefix"
        )),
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
        checked(policy).unwrap()
    }

    fn may_from(policies: &[wire::Policy], action: Action, topic: &str, from: &str) -> bool {
        let user = wire::UserRecord { policies: policies.to_vec(), ..Default::default() };
        may(&user, &[action], Resource::Topic(topic), from.parse().unwrap())
    }

    fn may_do(policies: &[wire::Policy], action: Action, topic: &str) -> bool {
        may_from(policies, action, topic, "10.1.2.3")
    }

    #[test]
    fn what_is_not_allowed_is_refused() {
        assert!(!may_do(&[], Action::Pub, "a"));
        let one = [policy("topic:a", &["pub"], &[], false)];
        assert!(may_do(&one, Action::Pub, "a"));
        assert!(!may_do(&one, Action::Sub, "a") && !may_do(&one, Action::Pub, "ab"));
        let group = [policy("Group:a", &["All"], &[], false)];
        assert!(!may_do(&group, Action::Pub, "a"));
    }

    #[test]
    fn a_pattern_is_a_name_a_prefix_or_everything() {
        for pattern in ["Topic:orders-*", "Topic:*", "*"] {
            let policies = [policy(pattern, &["All"], &[], false)];
            assert!(may_do(&policies, Action::Delete, "orders-1"), "{pattern}");
        }
        let policies = [policy("Topic:orders-*", &["All"], &[], false)];
        assert!(!may_do(&policies, Action::Delete, "orders"));
    }

    #[test]
    fn who_denies_wins() {
        let general = policy("*", &["All"], &[], false);
        let exact = policy("Topic:secret-1", &["All"], &[], false);
        let deny = policy("Topic:secret-*", &["Pub"], &[], true);
        for policies in [[general.clone(), exact.clone(), deny.clone()], [deny, exact, general]] {
            assert!(!may_do(&policies, Action::Pub, "secret-1"));
            assert!(may_do(&policies, Action::Sub, "secret-1"));
            assert!(may_do(&policies, Action::Pub, "other"));
        }
    }

    #[test]
    fn one_of_several_actions_is_enough_and_super_users_need_none() {
        let deny = policy("*", &["Pub"], &[], true);
        let policies = vec![policy("*", &["Sub"], &[], false), deny];
        let mut user = wire::UserRecord { policies, ..Default::default() };
        let from = "::1".parse().unwrap();
        assert!(may(&user, &[Action::Pub, Action::Sub], Resource::Group("g"), from));
        assert!(!may(&user, &[Action::Pub], Resource::Group("g"), from));
        user.is_super = true;
        assert!(may(&user, &[Action::Pub], Resource::Group("g"), from));
    }

    #[test]
    fn networks_limit_from_where_a_policy_counts() {
        let networks = ["10.0.0.0/8", "192.168.1.7", "2001:db8::/32"];
        let policies = [policy("*", &["All"], &networks, false)];
        let from = |address| may_from(&policies, Action::Get, "a", address);
        assert!(from("10.255.0.1") && from("192.168.1.7") && from("2001:db8::1"));
        assert!(from("::ffff:10.0.0.1"), "IPv4 clients of a dual-stack listener must match");
        assert!(!from("11.0.0.1") && !from("192.168.1.8") && !from("2001:db9::1") && !from("::1"));
        for everywhere in ["0.0.0.0/0", "::/0"] {
            let policies = [policy("*", &["All"], &[everywhere], false)];
            let from = |address| may_from(&policies, Action::Get, "a", address);
            assert!(from("1.2.3.4") != from("::1"), "{everywhere}");
        }
    }

    #[test]
    fn nonsense_is_refused() {
        let wrong = |resource: &str, action: &str, network: &str| {
            let (actions, source_ips) = (vec![action.to_owned()], vec![network.to_owned()]);
            let resource = resource.to_owned();
            checked(wire::Policy { resource, actions, source_ips, deny: false }).is_err()
        };
        assert!(!wrong("Topic:a", "Pub", "::1"));
        for resource in
            ["", "a", "Topic:", "Topic:a*b", "Namespace:a", "**", "Topic:é*é", "topic:%DLQ%a"]
        {
            assert!(wrong(resource, "Pub", "::1"), "{resource}");
        }
        assert!(wrong("*", "Any", "::1") && wrong("*", "Pub", "10.0.0.0/33"));
        assert!(wrong("*", "Pub", "10.0.0") && wrong("*", "Pub", ""));
        assert!(wrong("*", "Pub", "::ffff:10.0.0.0/104"));
        assert!(checked(wire::Policy { resource: "*".to_owned(), ..Default::default() }).is_err());
    }

    #[test]
    fn users_have_limits() {
        let user = |name: &str, bytes| wire::UserRecord {
            name: name.to_owned(),
            policies: vec![policy(&format!("Topic:{}", "x".repeat(bytes)), &["All"], &[], false)],
            ..Default::default()
        };
        let mut rules = Rules::default();
        assert!(rules.put(user("a", BYTES_MAX / 2)) && rules.put(user("a", BYTES_MAX / 2)));
        assert!(!rules.put(user("b", BYTES_MAX / 2)) && rules.put(user("b", 1)));
        assert!(rules.remove("a") && !rules.remove("a") && rules.put(user("b", BYTES_MAX / 2)));
        assert!(rules.remove("b"));
        assert_eq!(rules, Rules::default());
    }
}
