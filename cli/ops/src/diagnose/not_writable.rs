//! Diagnoses why messages cannot be sent to a topic.

use std::time::Duration;

use raftmq_client::{AdminError, RpcError};
use raftmq_diagnostics::problem;
use raftmq_proto::names;
use raftmq_proto::raftmq::{ClusterStatusResponse, DescribeTopicResponse, User};
use raftmq_proto::v2::{Code, MessageType};

use super::{Finding, doctor_command, is_at_rate_limit, per_second};

/// Two samples of a topic, with the status of its broker group and routes.
#[derive(Debug)]
pub struct Observations {
    pub topic: String,
    pub broker_group: ClusterStatusResponse,
    pub before: TopicSample,
    pub after: TopicSample,
    pub interval: Duration,
    /// The result of a route query for the topic at each endpoint.
    pub routes: Vec<(String, Result<(), RpcError>)>,
    /// Whether `--endpoint` has its default value. Producers may use another address, so an
    /// unreachable default endpoint is not reported as the cause.
    pub is_default_endpoint: bool,
    /// The user from `--user`, or `None` if the flag is absent or authentication is disabled.
    pub sender: Option<Sender>,
}

impl Observations {
    /// Returns whether the broker group requires authentication.
    pub fn requires_auth(&self) -> bool {
        self.broker_group.catalog.as_ref().is_some_and(|catalog| catalog.requires_auth)
    }
}

/// The user that producers authenticate as.
#[derive(Debug)]
pub struct Sender {
    pub name: String,
    /// The user's record, or `None` if the user does not exist.
    pub user: Option<User>,
}

/// The result of a `DescribeTopic` request to the leader.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a diagnosis holds only two samples")]
pub enum TopicSample {
    Topic(DescribeTopicResponse),
    Missing,
    /// The request failed with this error.
    Unknown(String),
}

impl From<Result<DescribeTopicResponse, AdminError>> for TopicSample {
    fn from(response: Result<DescribeTopicResponse, AdminError>) -> Self {
        match response {
            Ok(topic) => Self::Topic(topic),
            Err(error) if error.is_not_found() => Self::Missing,
            Err(error) => Self::Unknown(error.to_string()),
        }
    }
}

impl TopicSample {
    /// Returns whether the topic's placement is unknown or includes `broker_group`.
    pub fn may_be_placed_in(&self, broker_group: &str) -> bool {
        let Self::Topic(DescribeTopicResponse { topic: Some(topic), .. }) = self else {
            return true;
        };
        let placement = &topic.broker_groups;
        placement.is_empty() || placement.iter().any(|name| name == broker_group)
    }

    fn message_count(&self) -> u64 {
        match self {
            Self::Topic(topic) => topic.queues.iter().map(|queue| queue.max_offset).sum(),
            Self::Missing | Self::Unknown(_) => 0,
        }
    }
}

pub fn diagnose(observations: &Observations) -> Finding {
    let stored =
        observations.after.message_count().saturating_sub(observations.before.message_count());
    let rate = per_second(stored, observations.interval);
    let routes = observations.routes.iter().map(|(endpoint, route)| match route {
        Ok(()) => format!("clients get a route to the topic at {endpoint}"),
        Err(error) => format!("clients get no route to the topic at {endpoint}: {error}"),
    });
    let leader = match observations.broker_group.leader() {
        Some(leader) => {
            format!("node {} of {} leads", leader.node_id, observations.broker_group.broker_group)
        }
        None => "no node leads".to_owned(),
    };
    let evidence = [leader, format!("{rate:.0} messages are stored per second")];
    let access = observations.requires_auth().then(|| match &observations.sender {
        Some(Sender { name, .. }) => {
            format!("not checked: the secret key of {name}, and the networks in its policies")
        }
        None => "not checked: whether producers may send; pass their user with --user".to_owned(),
    });
    let evidence = evidence.into_iter().chain(routes).chain(access).collect();
    Finding { evidence, ..find_cause(observations, rate) }
}

/// Checks that `sender` may send to `topic`.
fn check_sender(sender: &Sender, topic: &str) -> Option<Finding> {
    let name = &sender.name;
    match &sender.user {
        None => Some(Finding::new(format!("user {name} does not exist"), "raftmq user list")),
        Some(user) if user.disabled => Some(Finding::new(
            format!("user {name} is disabled"),
            names::command_line("user update", name, "--disabled false"),
        )),
        Some(user) if raftmq_state::acl::may_send(user, topic) => None,
        Some(_) => Some(Finding::new(
            format!("user {name} may not send to {topic}: no policy allows it, or one denies it"),
            names::command_line("policy list", name, ""),
        )),
    }
}

fn find_cause(observations: &Observations, rate: f64) -> Finding {
    let status = "raftmq cluster status";
    if observations.broker_group.leader().is_none() {
        return Finding::new(problem::no_leader_text(&observations.broker_group), status);
    }
    let name = &observations.topic;
    let update = |options: &str| names::command_line("topic update", name, options);
    let described = match &observations.after {
        TopicSample::Topic(described) => described,
        TopicSample::Missing => {
            // The topic may be an ordered topic whose only broker group is down. The sampled group
            // then lacks it, but name servers remember it and return `HaNotAvailable`.
            let leaderless = observations.routes.iter().find_map(|(endpoint, route)| match route {
                Err(RpcError::Rejected { code: Code::HaNotAvailable, message, .. }) => {
                    Some(Finding::new(message, doctor_command(endpoint)))
                }
                _ => None,
            });
            let create = names::command_line("topic create", name, "");
            return leaderless
                .unwrap_or_else(|| Finding::new(format!("topic {name} does not exist"), create));
        }
        TopicSample::Unknown(text) => {
            return Finding::new(format!("the leader does not respond: {text}"), status);
        }
    };
    let topic = described.topic.clone().unwrap_or_default();
    if !topic.settings().permission().is_writable() {
        return Finding::new(
            format!(
                "the permission of {name} is {}: sends are rejected",
                topic.settings().permission().name()
            ),
            update("--permission read-write"),
        );
    }
    if !described.block_reason.is_empty() {
        return Finding::new(format!("all sends are rejected: {}", described.block_reason), status);
    }
    if described.is_full {
        let max = crate::text::bytes(topic.settings().unconsumed_bytes_max());
        return Finding::new(
            format!("{name} has reached its limit of {max} of unconsumed messages"),
            format!("let its consumers catch up, or run: {}", update("--max-size SIZE")),
        );
    }
    if let Some(found) = observations.sender.as_ref().and_then(|sender| check_sender(sender, name))
    {
        return found;
    }
    let rejected = observations.routes.iter().find_map(|(endpoint, route)| match route {
        // An authentication failure concerns this command's credentials, not other clients.
        Err(RpcError::Rejected { code: Code::Unauthorized, .. }) => None,
        Err(RpcError::Rejected { message, .. }) => Some((endpoint, message)),
        _ => None,
    });
    if let Some((endpoint, text)) = rejected {
        return Finding::new(
            format!("clients that connect to {endpoint} cannot find the topic: {text}"),
            doctor_command(endpoint),
        );
    }
    let limit = topic.settings().send_rate_max();
    if is_at_rate_limit(rate, limit) {
        return Finding::new(
            format!("{name} has reached its send rate limit of {limit} messages/s"),
            update(&format!("--max-send-rate {}", limit.saturating_mul(2))),
        );
    }
    let count = topic.lite_topic_count;
    let max = topic.settings().lite_topics_max();
    if max > 0 && count >= u64::from(max) {
        return Finding::new(
            format!(
                "{name} has reached its limit with {count} lite topics: messages for new lite \
                 topics are rejected"
            ),
            update(&format!("--max-lite-topics {}", max.saturating_mul(2))),
        );
    }
    if let Some(endpoints) = unreachable_endpoints(observations) {
        return Finding::new(
            format!("no name server or broker is reachable from this machine at {endpoints}"),
            doctor_command(&endpoints),
        );
    }
    let types = topic.settings().message_types().map(|kind| kind.as_str_name().to_lowercase());
    let types = types.collect::<Vec<_>>().join(", ");
    let restriction = match topic.settings().message_types().eq([MessageType::Normal]) {
        _ if topic.settings().compacted() => "each message needs exactly one key",
        true => "messages with a message group, a delay, a priority or a transaction are rejected",
        false => "other types are rejected",
    };
    // Mention the rate limit, because it may have been reached just before the samples.
    let rate = match limit {
        0 => String::new(),
        limit => format!(", at most {limit} messages/s"),
    };
    let text = format!(
        "found nothing wrong: {name} accepts messages of type {types}{rate}; {restriction}"
    );
    Finding {
        is_healthy: true,
        ..Finding::new(text, names::command_line("topic describe", name, ""))
    }
}

/// Returns the configured endpoints if all of them are unreachable. The default endpoint is exempt.
fn unreachable_endpoints(observations: &Observations) -> Option<String> {
    let mut routes = observations.routes.iter();
    let any_reachable =
        routes.any(|(_, route)| matches!(route, Ok(()) | Err(RpcError::Rejected { .. })));
    let endpoints: Vec<&str> =
        observations.routes.iter().map(|(endpoint, _)| endpoint.as_str()).collect();
    let endpoints = endpoints.join(",");
    (!any_reachable && !endpoints.is_empty() && !observations.is_default_endpoint)
        .then_some(endpoints)
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::RaftRole;
    use raftmq_proto::raftmq::node_status_response::Membership;
    use raftmq_proto::raftmq::{
        MemberStatus, NodeStatusResponse, Policy, QueueRange, Topic, TopicSettings,
    };

    use super::*;

    fn described(max_offset: u64) -> DescribeTopicResponse {
        let message_types = vec![MessageType::Normal.into()];
        DescribeTopicResponse {
            topic: Some(Topic {
                settings: Some(TopicSettings {
                    message_types,
                    send_rate_max: Some(100),
                    ..Default::default()
                }),
                ..Topic::default()
            }),
            queues: vec![QueueRange { max_offset, ..QueueRange::default() }],
            ..DescribeTopicResponse::default()
        }
    }

    /// Returns the observations of a topic that receives 30 messages/s and has a limit of 100.
    fn recorded() -> Observations {
        let status = NodeStatusResponse {
            role: RaftRole::Leader.into(),
            membership: Membership::Voter.into(),
            ..NodeStatusResponse::default()
        };
        let member = MemberStatus { status: Some(status), ..MemberStatus::default() };
        Observations {
            topic: "orders".to_owned(),
            broker_group: ClusterStatusResponse {
                members: vec![member],
                ..ClusterStatusResponse::default()
            },
            before: TopicSample::Topic(described(500)),
            after: TopicSample::Topic(described(560)),
            interval: Duration::from_secs(2),
            routes: vec![("ns:8081".to_owned(), Ok(()))],
            is_default_endpoint: false,
            sender: None,
        }
    }

    /// Returns the command suggested after applying `change` to the recorded samples.
    fn next_command_after(change: impl Fn(&mut Observations)) -> String {
        let mut observations = recorded();
        change(&mut observations);
        diagnose(&observations).fix
    }

    #[test]
    fn each_cause_suggests_a_matching_command() {
        assert_eq!(next_command_after(|_| ()), "raftmq topic describe orders");
        assert!(diagnose(&recorded()).is_healthy);
        assert!(diagnose(&recorded()).problem.starts_with("found nothing wrong: orders accepts"));
        assert_eq!(
            next_command_after(|observed| observed.after = TopicSample::Missing),
            "raftmq topic create orders"
        );
        let no_route = |code| RpcError::Rejected {
            address: "ns:8081".to_owned(),
            rpc: "QueryRoute",
            code,
            message: "no such topic".to_owned(),
        };
        let in_unreachable_broker_group = |observed: &mut Observations| {
            observed.after = TopicSample::Missing;
            observed.routes[0].1 = Err(no_route(Code::HaNotAvailable));
        };
        assert_eq!(
            next_command_after(in_unreachable_broker_group),
            "raftmq doctor --endpoint ns:8081"
        );
        assert_eq!(
            next_command_after(|observed| observed.topic = "x|date".to_owned()),
            "raftmq topic describe 'x|date'"
        );
        let unknown = || TopicSample::Unknown("no answer".to_owned());
        assert_eq!(
            next_command_after(|observed| observed.after = unknown()),
            "raftmq cluster status"
        );
        assert_eq!(
            next_command_after(|observed| observed.broker_group.members.clear()),
            "raftmq cluster status"
        );
        let fast = || TopicSample::Topic(described(700));
        assert_eq!(
            next_command_after(|observed| observed.after = fast()),
            "raftmq topic update orders --max-send-rate 200"
        );
        let full = || {
            let mut full = described(560);
            full.topic = Some(Topic {
                lite_topic_count: 9,
                settings: Some(TopicSettings { lite_topics_max: Some(9), ..Default::default() }),
                ..Topic::default()
            });
            TopicSample::Topic(full)
        };
        assert_eq!(
            next_command_after(|observed| observed.after = full()),
            "raftmq topic update orders --max-lite-topics 18"
        );
        assert_eq!(
            next_command_after(|observed| observed.routes[0].1 = Err(no_route(Code::TopicNotFound))),
            "raftmq doctor --endpoint ns:8081"
        );
        assert_eq!(
            next_command_after(|observed| observed.routes[0].1 = Err(no_route(Code::Unauthorized))),
            "raftmq topic describe orders"
        );
    }

    #[test]
    fn missing_send_permission_is_diagnosed() {
        let next = |user: Option<User>| {
            next_command_after(|observed| {
                observed.sender = Some(Sender { name: "shop".to_owned(), user: user.clone() })
            })
        };
        let policy = |deny: bool, networks: &[&str]| Policy {
            resource: "Topic:ord*".to_owned(),
            actions: vec!["Pub".to_owned()],
            source_ips: networks.iter().map(|network| (*network).to_owned()).collect(),
            deny,
            is_default: false,
        };
        let with = |policies: Vec<Policy>| next(Some(User { policies, ..User::default() }));
        assert_eq!(next(None), "raftmq user list");
        let disabled = User { disabled: true, ..User::default() };
        assert_eq!(next(Some(disabled)), "raftmq user update shop --disabled false");
        assert_eq!(with(Vec::new()), "raftmq policy list shop");
        assert_eq!(with(vec![policy(false, &[]), policy(true, &[])]), "raftmq policy list shop");
        // The outcome depends on the producer's address, which is unknown here.
        let by_network = vec![policy(false, &["10.0.0.0/8"]), policy(true, &["10.1.0.0/16"])];
        assert_eq!(with(by_network), "raftmq topic describe orders");
    }

    #[test]
    fn explicit_endpoints_must_be_reachable() {
        let failed_route = |endpoint: &str| -> (String, Result<(), RpcError>) {
            let cause = raftmq_client::ConnectError::Unreachable(String::new());
            let error = RpcError::Connect { address: endpoint.to_owned(), cause };
            (endpoint.to_owned(), Err(error))
        };
        assert_eq!(
            next_command_after(
                |observed| observed.routes = vec![failed_route("a:1"), failed_route("b:1")]
            ),
            "raftmq doctor --endpoint 'a:1,b:1'"
        );
        // One unreachable endpoint is harmless, because clients try the next.
        assert_eq!(
            next_command_after(|observed| observed.routes.push(failed_route("a:1"))),
            "raftmq topic describe orders"
        );
        assert_eq!(
            next_command_after(|observed| {
                observed.routes = vec![failed_route("a:1")];
                observed.is_default_endpoint = true;
            }),
            "raftmq topic describe orders"
        );
    }

    #[test]
    fn full_disk_diagnosis_quotes_the_broker() {
        let mut observations = recorded();
        let block_reason = "the disk of node 1 (/data) is nearly full".to_owned();
        observations.after =
            TopicSample::Topic(DescribeTopicResponse { block_reason, ..described(560) });
        let found = diagnose(&observations);
        assert!(found.problem.ends_with("the disk of node 1 (/data) is nearly full"), "{found:?}");
    }
}
