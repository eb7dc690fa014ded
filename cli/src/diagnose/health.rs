//! Checks the health of a whole cluster, as clients on this machine see it.
//!
//! [`raftmq_admin::health`] finds the problems in the statuses of the nodes. This module adds their
//! remedies, and the problems that only probes and further queries reveal.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use raftmq_admin::health::{self, CERTIFICATE_NOTICE_MS, NodeProblem, Problem};
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, FilterConflict, ListMovesResponse, MemberStatus, MissingTopic,
    NodeStatusResponse, SharedClientId, TopicMove, Transaction, UnorderedConsumer,
};
use raftmq_proto::route::broker_group_of;
use raftmq_transport::is_loopback;
use serde::Serialize;

use super::liveness::{self, Endpoint, Topology, down_finding};
use super::{Finding, backups, host, listeners};
use crate::{exit, output, status};

/// The largest acceptable clock skew. Clocks synchronized with NTP differ by far less.
const CLOCK_TOLERANCE_MS: u64 = 2_000;
/// Transactions that have been pending for longer are reported. Matches the
/// `RaftmqHalfMessagesStuck` alert.
const TRANSACTION_WARNING_MS: u64 = 300_000;
/// The maximum number of missing topics that are reported. A client may generate topic names.
const MISSING_TOPICS_MAX: usize = 10;

/// The state of a cluster as observed from this machine.
#[derive(Debug, Default)]
pub struct Observations {
    pub topology: Topology,
    /// The named listener of the endpoint, whose addresses `advertised` contains.
    pub listener: Option<String>,
    pub advertised: Vec<AdvertisedAddress>,
    /// Descriptions of the nodes that would fail to restart.
    pub restart_problems: Vec<String>,
    /// The oldest pending transaction of each broker group.
    pub oldest_transactions: Vec<Transaction>,
    /// The unfinished moves and the draining broker groups.
    pub moves: ListMovesResponse,
    /// The topics for which the remoting members of a consumer group have different filters.
    pub filter_conflicts: Vec<FilterConflict>,
    /// The client IDs that several processes of a consumer group use.
    pub shared_client_ids: Vec<SharedClientId>,
    /// The consumer groups that consume a FIFO topic without order.
    pub unordered: Vec<UnorderedConsumer>,
    /// The missing topics that clients recently requested from brokers, each with the broker name.
    pub missing_topics: Vec<(String, MissingTopic)>,
    /// The missing consumer groups for which brokers recently rejected consumers, each with the
    /// broker name.
    pub missing_consumer_groups: Vec<(String, MissingTopic)>,
    /// The error with which the running nodes declined to report their status, as they do until a
    /// broker group with access control has formed.
    pub status_error: Option<String>,
    /// Data read from the client ports of servers for which no admin port reported a status.
    pub servers: Vec<ServerInfo>,
    /// The local time just before the servers' clocks were queried, as Unix time in milliseconds.
    pub requested_ms: u64,
    /// The local time just after the servers' clocks were queried, as Unix time in milliseconds.
    pub responded_ms: u64,
    pub unchecked: Vec<SkippedCheck>,
}

/// An address that a broker advertises to clients.
#[derive(Debug)]
pub struct AdvertisedAddress {
    pub broker: String,
    pub address: String,
    /// Whether the address serves remoting (RocketMQ 4) clients.
    pub is_remoting: bool,
    /// The probe error, or `None` if the address is reachable.
    pub error: Option<String>,
}

/// Information that a client port reveals without authentication.
#[derive(Debug)]
pub struct ServerInfo {
    pub address: String,
    /// The certificate's expiry as Unix time in milliseconds, or `None` if the port does not use
    /// TLS.
    pub certificate_expiry_ms: Option<u64>,
    /// The server's clock as Unix time in milliseconds, accurate to half a second.
    pub clock_ms: Option<u64>,
}

/// A check that could not run from this machine (`what`), and the steps that enable it (`how`).
#[derive(Debug, Serialize)]
pub struct SkippedCheck {
    pub what: String,
    pub how: String,
}

/// Builds a finding for an unreachable address. If `cause` is a certificate error, advice on
/// certificates replaces `fix`.
fn unreachable_finding(problem: &str, cause: &str, fix: &str) -> Finding {
    Finding::new(format!("{problem}: {cause}"), exit::certificate_hint_or(cause, fix))
}

/// Returns every problem that the observations reveal.
pub fn diagnose(observations: &Observations) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(error) = &observations.status_error {
        findings.push(Finding::new(error, status::NOT_SERVING_HINT));
    }
    for broker_group in &observations.topology.broker_groups {
        let problems = health::problems(broker_group).into_iter();
        findings.extend(problems.filter_map(|problem| explain(broker_group, problem)));
        let absent = status::absent_node_warnings(broker_group).into_iter();
        findings.extend(absent.map(|(problem, fix)| Finding::new(problem, fix)));
        findings.extend(check_uniformity(broker_group));
        findings.extend(check_zone_majority(broker_group));
        findings.extend(check_leader_zone(broker_group));
    }
    findings.extend(check_client_port_certificates(observations));
    findings.extend(check_group_versions(&observations.topology.broker_groups));
    let restarts = observations.restart_problems.iter();
    findings
        .extend(restarts.map(|problem| Finding::new(problem, "fix this before the node restarts")));
    findings.extend(observations.oldest_transactions.iter().filter_map(check_transaction));
    findings.extend(observations.filter_conflicts.iter().map(filter_conflict_finding));
    findings.extend(observations.shared_client_ids.iter().map(shared_client_id_finding));
    findings.extend(observations.unordered.iter().map(unordered_finding));
    findings.extend(observations.moves.moves.iter().filter_map(check_move));
    findings
        .extend(backups::check(&observations.topology.broker_groups, observations.responded_ms));
    findings.extend(check_clocks(observations));
    findings.extend(check_endpoints(observations));
    findings.extend(check_settings_across(&observations.topology.broker_groups));
    findings.extend(check_shared_name_servers(&observations.topology));
    findings.extend(check_addresses(observations));
    findings.extend(listeners::check(&observations.topology, observations.listener.as_deref()));
    findings.extend(check_missing_topics(observations));
    findings.extend(check_missing_consumer_groups(observations));
    findings
}

/// Reports a zone that has a majority of the voters of a replicated broker group.
fn check_zone_majority(broker_group: &ClusterStatusResponse) -> Option<Finding> {
    let ClusterStatusResponse { broker_group: name, voter_count, .. } = broker_group;
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for own in status::statuses(broker_group).filter(|own| own.is_voter() && !own.zone.is_empty()) {
        *counts.entry(&own.zone).or_default() += 1;
    }
    let (zone, count) =
        counts.into_iter().find(|&(_, count)| count > 1 && count > voter_count / 2)?;
    Some(Finding::new(
        format!(
            "zone {zone} has {count} of the {voter_count} voters of {name}, so its failure stops \
             the broker group and can lose messages"
        ),
        "spread the nodes over three zones (docs/guides/nodes.md#zones)",
    ))
}

/// Reports a preferred zone that has no node. An unreachable node may be in any zone.
fn check_leader_zone(broker_group: &ClusterStatusResponse) -> Option<Finding> {
    let name = &broker_group.broker_group;
    let zone = status::leader(broker_group)?.leader_zone()?;
    let is_elsewhere =
        |member: &MemberStatus| member.status.as_ref().is_some_and(|own| own.zone != zone);
    broker_group.members.iter().all(is_elsewhere).then(|| {
        Finding::new(
            format!("leader_zone of {name} is {zone}, but none of its nodes is in that zone"),
            "correct leader_zone, or set zone on each node (docs/guides/nodes.md#zones)",
        )
    })
}

/// Reports a move whose last attempt has failed.
fn check_move(unfinished: &TopicMove) -> Option<Finding> {
    let TopicMove { topic, source, target, error, .. } = unfinished;
    if error.is_empty() {
        return None;
    }
    let problem = format!("the move of topic {topic} from {source} to {target} fails: {error}");
    let fix = format!(
        "broker group {source} keeps retrying; make sure that broker group {target} and the \
         catalog owner have a leader and free disk space. While the move is copying, `raftmq topic \
         move {} --cancel` cancels it",
        names::shell_quote(topic)
    );
    Some(Finding::new(problem, fix))
}

/// Words a problem of a broker group and adds its remedy. Returns `None` if another finding covers
/// the problem.
fn explain(broker_group: &ClusterStatusResponse, problem: Problem<'_>) -> Option<Finding> {
    let no_leader = |fix: &str| Some(Finding::new(status::no_leader_text(broker_group), fix));
    let has_formed = status::has_formed(broker_group);
    match problem {
        Problem::NoQuorum { .. } | Problem::NoLeader { .. } if !has_formed => {
            no_leader(status::NOT_SERVING_HINT)
        }
        Problem::NoQuorum { .. } => no_leader(
            "start the unreachable nodes, or repair the network between the nodes; if a majority \
             is permanently lost, stop the others and run `raftmq cluster recover` \
             (docs/guides/backup.md#recover-from-quorum-loss)",
        ),
        Problem::NoLeader { .. } => {
            no_leader("start the unreachable nodes, or repair the network between the nodes")
        }
        // The finding about the leader quotes the only node that is listed.
        Problem::Unreachable(_) | Problem::Node(_, _, NodeProblem::Warning) if !has_formed => None,
        Problem::Unreachable(member) => Some(explain_unreachable(broker_group, member)),
        Problem::Node(member, status, problem) => {
            explain_node(broker_group, member, status, problem)
        }
        // `status::absent_node_warnings` words this, because `raftmq cluster status` prints it too.
        Problem::Absent(_) => None,
    }
}

fn explain_unreachable(broker_group: &ClusterStatusResponse, member: &MemberStatus) -> Finding {
    let MemberStatus { node_id, broker_name, peer_address, unreachable, .. } = member;
    // Without a quorum, a node can neither rejoin with an empty disk nor be replaced.
    let fix = if health::has_quorum(broker_group) {
        format!(
            "start the node; if its machine or disk is lost, start it on any machine with \
             node_id {node_id} and an empty data directory \
             (docs/guides/nodes.md#replace-a-lost-machine)"
        )
    } else {
        "start the node with its data directory".to_owned()
    };
    let problem = format!("{broker_name} is unreachable from its peers at {peer_address}");
    unreachable_finding(&problem, unreachable, &fix)
}

fn explain_node(
    broker_group: &ClusterStatusResponse,
    member: &MemberStatus,
    status: &NodeStatusResponse,
    problem: NodeProblem,
) -> Option<Finding> {
    let name = &member.broker_name;
    Some(match problem {
        // A learner is expected to lag, and a warning already explains why a node is not ready.
        NodeProblem::NotReady if !status.is_voter() || !status.warnings.is_empty() => {
            return None;
        }
        NodeProblem::NotReady => Finding::new(
            format!("{name} is falling behind: {}", status.not_ready),
            "if this persists, the node's disk or CPU is too slow (`raftmq doctor latency`), or a \
             firewall blocks the leader from its peer port",
        ),
        // `check_clocks` is more precise, because it knows when the clocks were read.
        NodeProblem::ClockSkew { .. } => return None,
        NodeProblem::Warning => Finding::new(
            format!("{name} reports: {}", status.warnings),
            "see the node's log for details; `raftmq cluster status` shows when it recovers",
        ),
        NodeProblem::DiskLow => Finding::new(
            format!(
                "the disk of {name} ({}) is nearly full: {} free, and sends are rejected below {}",
                status.data_dir,
                output::bytes(status.disk_free_bytes),
                output::bytes(member.disk_reserve_bytes)
            ),
            "let consumers catch up, delete unused topics and groups, or enlarge the disk",
        ),
        NodeProblem::CertificateExpiring { .. } => Finding::new(
            format!(
                "the certificate in {} of node {} of {} expires at {}",
                status.certificate,
                status.node_id,
                broker_group.broker_group,
                output::time_ms(status.certificate_ends_ms)
            ),
            "replace the certificate and its key; the node reloads them within a minute \
             (docs/guides/tls.md)",
        ),
    })
}

fn shared_client_id_finding(shared: &SharedClientId) -> Finding {
    let SharedClientId { group, client_id, process_addresses } = shared;
    Finding::new(
        format!(
            "{} processes of consumer group {group} use the client id {client_id} ({}); they claim \
             the same queues, and only one of them gets each queue lock",
            process_addresses.len(),
            process_addresses.join(", ")
        ),
        "give each process its own instance name (`setInstanceName` in Java, `WithInstance` in Go)",
    )
}

fn filter_conflict_finding(conflict: &FilterConflict) -> Finding {
    let FilterConflict { group, topic, expressions } = conflict;
    // The debug format escapes the control characters that a client may have sent.
    let filters: Vec<String> = expressions.iter().map(|filter| format!("{filter:?}")).collect();
    Finding::new(
        format!(
            "the members of consumer group {group} have different filters for topic {topic}: {}; \
             a queue stops at the first message that only another member wants",
            filters.join(", ")
        ),
        "finish the rollout, or use a separate consumer group for each filter",
    )
}

fn check_transaction(transaction: &Transaction) -> Option<Finding> {
    let Transaction { topic, transaction_id, pending_ms, checks, .. } = transaction;
    if transaction.is_expired {
        let problem = format!(
            "transaction {transaction_id} of topic {topic} has expired after {checks} checks, and will \
             be rolled back at {}",
            output::time_ms(transaction.next_check_ms)
        );
        let fix = "end the expired transactions that `raftmq transaction list` shows with `raftmq \
                   transaction commit` or `rollback`";
        return Some(Finding::new(problem, fix));
    }
    let problem = format!(
        "transaction {transaction_id} of topic {topic} has been pending for {}; {checks} checks \
         have reached a producer",
        output::duration_ms(*pending_ms)
    );
    let fix = "start a producer that responds to transaction checks, or end the transactions \
               that `raftmq transaction list` shows with `raftmq transaction commit` or `rollback`";
    (*pending_ms > TRANSACTION_WARNING_MS).then(|| Finding::new(problem, fix))
}

fn unordered_finding(consumer: &UnorderedConsumer) -> Finding {
    let UnorderedConsumer { group, topic, has_concurrent_listener } = consumer;
    let problem = format!(
        "consumer group {group} is concurrent, so it may process the FIFO topic {topic} out of order"
    );
    if *has_concurrent_listener {
        return Finding::new(problem, "register a MessageListenerOrderly in its consumers");
    }
    Finding::new(
        problem,
        format!("raftmq group update {} --fifo auto", raftmq_proto::names::shell_quote(group)),
    )
}

/// Reports versions, feature levels (format versions) and settings that differ between the nodes of
/// a broker group.
fn check_uniformity(broker_group: &ClusterStatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let versions = status::statuses(broker_group).map(|status| (status.node_id, &*status.version));
    if let Some(versions) = by_value(versions) {
        let problem =
            format!("nodes of {} have different versions: {versions}", broker_group.broker_group);
        let fix = "finish the rolling upgrade, or roll it back";
        findings.push(Finding::new(problem, fix));
    }
    let levels =
        status::statuses(broker_group).map(|status| (status.node_id, status.feature_level));
    // A version mismatch already explains different feature levels.
    if let Some(levels) = by_value(levels).filter(|_| findings.is_empty()) {
        findings.push(Finding::new(
            format!(
                "feature_level differs between the nodes of {}: {levels}",
                broker_group.broker_group
            ),
            "once you no longer need to roll back, remove feature_level from the node's \
             configuration and restart it (docs/guides/upgrade.md)",
        ));
    }
    let keys: BTreeSet<&String> =
        status::statuses(broker_group).flat_map(|status| status.settings.keys()).collect();
    for key in keys {
        // During an upgrade, some nodes may not have this setting.
        let values = status::statuses(broker_group)
            .filter_map(|status| Some((status.node_id, status.settings.get(key)?.as_str())));
        if let Some(values) = by_value(values) {
            findings.push(Finding::new(
                format!(
                    "{key} differs between the nodes of {}: {values}",
                    broker_group.broker_group
                ),
                format!("set {key} to the same value on all nodes, and restart them one at a time"),
            ));
        }
    }
    findings
}

/// Reports broker groups that run different versions, as after an incomplete upgrade.
fn check_group_versions(broker_groups: &[ClusterStatusResponse]) -> Option<Finding> {
    let mut names: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for broker_group in broker_groups {
        let versions: BTreeSet<&str> =
            status::statuses(broker_group).map(|status| status.version.as_str()).collect();
        // Mixed versions within one broker group are reported by `check_uniformity`.
        if let (1, Some(&version)) = (versions.len(), versions.first()) {
            names.entry(version).or_default().push(broker_group.broker_group.as_str());
        }
    }
    let texts: Vec<String> =
        names.iter().map(|(version, names)| format!("{version} in {}", names.join(", "))).collect();
    (texts.len() > 1).then(|| {
        Finding::new(
            format!("broker groups have different versions: {}", texts.join("; ")),
            "finish the upgrade in every broker group, or roll it back",
        )
    })
}

/// Groups nodes by value, as in `a at node 1, 2; b at node 3`. Returns `None` if all values are
/// equal.
fn by_value(values: impl Iterator<Item = (u64, impl ToString)>) -> Option<String> {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (node_id, value) in values {
        nodes.entry(value.to_string()).or_default().push(node_id.to_string());
    }
    let texts = nodes.iter().map(|(value, nodes)| {
        let value = if value.is_empty() { "nothing" } else { value.as_str() };
        format!("{value} at node {}", nodes.join(", "))
    });
    (nodes.len() > 1).then(|| texts.collect::<Vec<_>>().join("; "))
}

/// Returns each server's name and clock reading. Readings from client ports are less precise, so
/// they are used only if no admin port is reachable.
fn clock_readings(observations: &Observations) -> Vec<(String, u64)> {
    if observations.topology.broker_groups.is_empty() {
        let reading = |server: &ServerInfo| {
            Some((format!("the server at {}", server.address), server.clock_ms?))
        };
        return observations.servers.iter().filter_map(reading).collect();
    }
    let mut readings = Vec::new();
    for broker_group in &observations.topology.broker_groups {
        for status in status::statuses(broker_group) {
            let name = format!("node {} of {}", status.node_id, broker_group.broker_group);
            readings.push((name, status.clock_ms));
        }
    }
    readings
}

/// Reports clock skew. Each server read its clock between `requested_ms` and `responded_ms`.
fn check_clocks(observations: &Observations) -> Vec<Finding> {
    let requested_ms = observations.requested_ms;
    let responded_ms = observations.responded_ms;
    let clocks = clock_readings(observations);
    let ahead_ms = |clock_ms: u64| clock_ms.saturating_sub(responded_ms);
    let behind_ms = |clock_ms: u64| requested_ms.saturating_sub(clock_ms);
    let is_skewed = |ms: u64| ms > CLOCK_TOLERANCE_MS;
    let first = clocks.first().map_or(0, |(_, ms)| *ms);
    let tolerance_ms = CLOCK_TOLERANCE_MS + responded_ms.saturating_sub(requested_ms);
    let agree = clocks.iter().all(|(_, ms)| ms.abs_diff(first) <= tolerance_ms);
    if clocks.len() > 1 && agree {
        let off_ms = clocks.iter().map(|(_, ms)| ahead_ms(*ms).max(behind_ms(*ms))).min();
        let local_finding = |ms| {
            Finding::new(
                format!(
                    "the clock of this machine is {} off; all nodes agree with each other",
                    output::duration_ms(ms)
                ),
                "synchronize it with NTP (`timedatectl`); delayed messages are delivered by the \
                 brokers' clocks",
            )
        };
        return off_ms.filter(|ms| is_skewed(*ms)).map(local_finding).into_iter().collect();
    }
    let check_node = |(name, clock_ms): &(String, u64)| {
        let off = match (ahead_ms(*clock_ms), behind_ms(*clock_ms)) {
            (ms, _) if is_skewed(ms) => format!("{} ahead of", output::duration_ms(ms)),
            (_, ms) if is_skewed(ms) => format!("{} behind", output::duration_ms(ms)),
            _ => return None,
        };
        Some(Finding::new(
            format!("the clock of {name} is {off} this machine's clock"),
            "synchronize the incorrect clock with NTP (`timedatectl`), and restart the node if it \
             was off by minutes",
        ))
    };
    clocks.iter().filter_map(check_node).collect()
}

fn check_client_port_certificates(observations: &Observations) -> Vec<Finding> {
    let check_server = |server: &ServerInfo| {
        let expiry_ms = server.certificate_expiry_ms?;
        let verb = if expiry_ms < observations.responded_ms { "expired" } else { "expires" };
        (expiry_ms < observations.responded_ms + CERTIFICATE_NOTICE_MS).then(|| {
            Finding::new(
                format!(
                    "the certificate of the server at {} {verb} at {}",
                    server.address,
                    output::time_ms(expiry_ms)
                ),
                "replace the certificate and its key; the server reloads them within a minute \
                 (docs/guides/tls.md)",
            )
        })
    };
    observations.servers.iter().filter_map(check_server).collect()
}

fn check_endpoints(observations: &Observations) -> Vec<Finding> {
    let topology = &observations.topology;
    // A leaderless broker group is expected to be absent from routes.
    let with_leader = topology.broker_groups.iter().filter(|group| status::leader(group).is_some());
    let mut known: BTreeSet<&str> = with_leader.map(|group| &*group.broker_group).collect();
    known.extend(topology.routes().map(|route| &*route.broker_group));
    let down = topology.down_groups();
    let findings =
        down.iter().map(|missing| down_finding(missing, &status::down_remedy(&missing.name)));
    let mut findings: Vec<_> = findings.collect();
    // Only leaders register, so without one, an empty name server is not misconfigured.
    let has_other_cause = known.is_empty()
        && (observations.status_error.is_some()
            || !topology.broker_groups.is_empty()
            || !down.is_empty());
    for Endpoint { address, response, .. } in &topology.endpoints {
        match response {
            Err(error) => findings.push(unreachable_finding(
                &format!("no name server or broker is reachable at {address}"),
                &liveness::cause(error),
                "start it, or give clients a different endpoint; if it requires TLS, set \
                 RAFTMQ_TLS_CA",
            )),
            Ok(None) => {}
            Ok(Some(_)) if has_other_cause => {}
            Ok(Some(routes)) => {
                let lacks = |broker_group: &&str| {
                    !routes.iter().any(|route| route.broker_group == **broker_group)
                };
                let missing: Vec<&str> = known.iter().copied().filter(lacks).collect();
                let problem = match (routes.is_empty(), missing.is_empty()) {
                    (true, _) => format!("name server {address} knows no broker group"),
                    (false, true) => continue,
                    (false, false) => {
                        format!("name server {address} does not know {}", missing.join(", "))
                    }
                };
                let fix = if known.is_empty() {
                    "start the brokers, and list it in their `name_servers`. A new broker group \
                     registers once all its `members` run; `raftmq cluster status --admin` with a \
                     broker's admin port names those that it waits for"
                } else {
                    "add it to `name_servers` on every broker, and make sure they can reach it"
                };
                findings.push(Finding::new(problem, fix));
            }
        }
    }
    findings
}

/// Reports the configured settings in which broker groups differ.
fn check_settings_across(broker_groups: &[ClusterStatusResponse]) -> Vec<Finding> {
    // These settings only determine where a broker group stores its messages and has its leader.
    const INDIVIDUAL: [&str; 5] = [
        "segment_size",
        "local_retention",
        "local_retention_size",
        "tiered_storage_url",
        "leader_zone",
    ];
    let mut names: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for broker_group in broker_groups {
        // `check_uniformity` compares the nodes of one broker group.
        for (key, value) in
            status::leader(broker_group).into_iter().flat_map(|leader| &leader.settings)
        {
            if !INDIVIDUAL.contains(&key.as_str()) {
                names
                    .entry(key)
                    .or_default()
                    .entry(value)
                    .or_default()
                    .push(&broker_group.broker_group);
            }
        }
    }
    let differing = names.into_iter().filter(|(_, values)| values.len() > 1);
    let findings = differing.map(|(key, values)| {
        let texts: Vec<_> = values
            .iter()
            .map(|(value, names)| format!("{value} in {}", names.join(", ")))
            .collect();
        Finding::new(
            format!("{key} differs between broker groups: {}", texts.join("; ")),
            format!("set {key} to the same value on all nodes, and restart them one at a time"),
        )
    });
    findings.collect()
}

/// Reports clusters that share a name server and a topic name. Clients cannot distinguish such
/// topics.
fn check_shared_name_servers(topology: &Topology) -> Vec<Finding> {
    let mut findings = Vec::new();
    for Endpoint { address, response, .. } in &topology.endpoints {
        let mut clusters: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for route in response.iter().flatten().flatten() {
            let topics = route.topics.iter().filter(|topic| names::is_user_topic(&topic.name));
            for topic in topics {
                clusters.entry(&topic.name).or_default().insert(&route.cluster);
            }
        }
        clusters.retain(|_, clusters| clusters.len() > 1);
        // Report only the first topic, because there may be many.
        if let Some((topic, clusters)) = clusters.first_key_value() {
            let topic = if topology.may_name_topics() { topic } else { "with the same name" };
            let clusters = clusters.iter().copied().collect::<Vec<_>>().join(" and ");
            findings.push(Finding::new(
                format!(
                    "name server {address} serves the clusters {clusters}, and each has a topic \
                     {topic}: clients send to all of them"
                ),
                "use separate name servers or distinct topic names for each cluster",
            ));
        }
    }
    findings
}

/// Reports the most requested topics that clients recently asked for although they do not exist.
fn check_missing_topics(observations: &Observations) -> Vec<Finding> {
    if !observations.topology.may_name_topics() {
        return Vec::new();
    }
    let at_name_servers = observations.topology.endpoints.iter().flat_map(|endpoint| {
        endpoint.missing_topics.iter().map(|topic| (endpoint.address.as_str(), topic))
    });
    let at_brokers = observations.missing_topics.iter().map(|(broker, topic)| (&**broker, topic));
    let mut topics: BTreeMap<&str, (u64, Vec<&str>)> = BTreeMap::new();
    for (server, topic) in at_name_servers.chain(at_brokers) {
        let (requests, servers) = topics.entry(&topic.name).or_default();
        *requests += topic.requests;
        servers.push(server);
    }
    // A broker also counts a topic as missing if only another broker group has it.
    for topic in observations.topology.routes().flat_map(|route| &route.topics) {
        topics.remove(topic.name.as_str());
    }
    // A reply to a temporary queue whose client has left is no configuration error.
    topics.retain(|name, _| !names::is_ephemeral(name));
    let mut topics = Vec::from_iter(topics);
    topics.sort_by_key(|(_, (requests, _))| Reverse(*requests));
    let findings = topics.into_iter().take(MISSING_TOPICS_MAX).map(|(name, (requests, servers))| {
        let servers = servers.join(", ");
        Finding::new(
            format!(
                "clients request topic {name}, which does not exist (requests: {requests}, at \
                 {servers})"
            ),
            format!(
                "create it with `raftmq topic create {}`, or correct the name in the client; the \
                 server's log names the client's address",
                names::shell_quote(name)
            ),
        )
    });
    findings.collect()
}

/// Reports the consumer groups that do not exist and for which the most consumers were rejected.
fn check_missing_consumer_groups(observations: &Observations) -> Vec<Finding> {
    let mut groups: BTreeMap<&str, (u64, Vec<&str>)> = BTreeMap::new();
    for (broker, group) in &observations.missing_consumer_groups {
        let (requests, brokers) = groups.entry(&group.name).or_default();
        *requests += group.requests;
        brokers.push(broker);
    }
    // An operator cannot create the groups of queues and subscriptions.
    groups.retain(|name, _| !names::is_derived_group(name));
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (requests, _))| Reverse(*requests));
    let findings = groups.into_iter().take(MISSING_TOPICS_MAX).map(|(name, (requests, brokers))| {
        Finding::new(
            format!(
                "consumers are rejected because consumer group {name} does not exist (requests: \
                 {requests}, at {})",
                brokers.join(", ")
            ),
            format!(
                "create it with `raftmq group create {}`, or correct the name in the client; the \
                 broker's log names the client's address",
                names::shell_quote(name)
            ),
        )
    });
    findings.collect()
}

fn check_addresses(observations: &Observations) -> Vec<Finding> {
    let down = unreachable_brokers(&observations.topology);
    let down_groups = observations.topology.down_groups();
    let loopback = loopback_brokers(&observations.topology);
    let setting = match &observations.listener {
        Some(name) => format!("advertise (listener {name})"),
        None => "client_advertise".to_owned(),
    };
    let mut findings = Vec::new();
    let mut brokers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for advertised in &observations.advertised {
        let AdvertisedAddress { broker, address, is_remoting, error } = advertised;
        brokers.entry(address).or_default().push(broker);
        if loopback.contains(&**broker) {
            if !is_remoting {
                findings.push(Finding::new(
                    format!("{broker} advertises the loopback address {address} to clients"),
                    format!("set {setting} on that node to an address that clients can reach"),
                ));
            }
            continue;
        }
        if let Some(cause) = error
            && !down.contains(&**broker)
            && !down_groups.iter().any(|down| down.name == broker_group_of(broker))
            && !observations.topology.has_removed(broker)
            && !(*is_remoting && has_unreachable_client_port(observations, broker))
        {
            let (clients, key) = if *is_remoting {
                ("RocketMQ 4 clients", format!("{setting} and remoting_advertise_port"))
            } else {
                ("clients", setting.clone())
            };
            let fix = format!(
                "start that node; if it is running, set its {key} to an address that clients can \
                 reach, or open the port"
            );
            let problem = format!("{broker} directs {clients} to {address}, which is unreachable");
            findings.push(unreachable_finding(&problem, cause, &fix));
        }
    }
    brokers.retain(|address, brokers| {
        brokers.len() > 1 && !is_load_balancer(observations, address, brokers)
    });
    for (address, brokers) in brokers {
        findings.push(Finding::new(
            format!("{} advertise the same address to clients, {address}", brokers.join(" and ")),
            format!("set {setting} to a distinct address on each node"),
        ));
    }
    findings
}

/// Returns whether the gRPC port of `broker` is unreachable, which explains its other ports too.
fn has_unreachable_client_port(observations: &Observations, broker: &str) -> bool {
    let mut all = observations.advertised.iter();
    all.any(|other| other.broker == broker && !other.is_remoting && other.error.is_some())
}

/// Returns whether `address` appears to be a load balancer: exactly the nodes of one broker group
/// advertise it, and its host is not one of those nodes.
fn is_load_balancer(observations: &Observations, address: &str, brokers: &[&str]) -> bool {
    let broker_group = brokers.first().map(|broker| broker_group_of(broker));
    let is_in_broker_group = |broker: &str| Some(broker_group_of(broker)) == broker_group;
    let mut all = observations.advertised.iter().map(|advertised| &*advertised.broker);
    all.all(|broker| is_in_broker_group(broker) == brokers.contains(&broker))
        && !observations.topology.members().any(|member| {
            is_in_broker_group(&member.broker_name) && host(&member.peer_address) == host(address)
        })
}

/// Returns the brokers that their peers cannot reach. A separate finding reports them.
fn unreachable_brokers(topology: &Topology) -> BTreeSet<&str> {
    let members = topology.members().filter(|member| !member.unreachable.is_empty());
    members.map(|member| &*member.broker_name).collect()
}

/// Returns the brokers that advertise a loopback address to clients although their peer address is
/// not a loopback address.
fn loopback_brokers(topology: &Topology) -> BTreeSet<&str> {
    let misconfigured = topology.members().filter(|member| {
        let client = member.status.as_ref().map_or("", |status| &status.client_address);
        is_loopback(client) && !is_loopback(&member.peer_address)
    });
    misconfigured.map(|member| &*member.broker_name).collect()
}

#[cfg(test)]
mod tests;
