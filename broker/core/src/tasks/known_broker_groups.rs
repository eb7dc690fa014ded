//! Records the other broker groups of the cluster in the replicated state, so that admin requests
//! can name one that is down even after the name servers have restarted. Also reports in the
//! log and in the metrics which of them are down, and warns about one that has lost its data.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::Problem;
use raftmq_raft_store::outages::{Outage, OutageLog};
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::command::Command;

use crate::node::Node;
use crate::node::broker_groups::OtherBrokerGroup;

/// The interval at which the leader lists the broker groups.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of broker groups for which one more `POLL_INTERVAL` passes between two listings. It
/// keeps the load on the name servers linear in the size of the cluster.
const BROKER_GROUPS_PER_INTERVAL: usize = 20;
/// The maximum number of remembered broker groups: twice what a name server accepts.
const KNOWN_MAX: usize = 2000;

/// Keeps the remembered broker groups up to date while this node is the leader. Never returns.
pub(super) async fn run(node: &Node) {
    let mut outages = OutageLog::default();
    let mut warned = BTreeMap::<String, u64>::new();
    loop {
        let count = node.state.read().known_broker_groups.len();
        for _ in 0..=count / BROKER_GROUPS_PER_INTERVAL {
            sleep_aligned(POLL_INTERVAL).await;
        }
        if node.leading_term().is_none() {
            node.cluster_view.is_group_up.lock().clear();
            outages = OutageLog::default();
            for name in std::mem::take(&mut warned).into_keys() {
                node.raft.problems.clear(Problem::DataLoss(name));
            }
        } else if let Some(listed) = node.query_name_servers().await {
            // A broker group that the name servers have not accepted is not part of their cluster.
            if listed
                .broker_groups
                .iter()
                .all(|group| group.broker_group_id != node.raft.broker_group_id())
            {
                continue;
            }
            let others = node.with_remembered(listed);
            remember(node, &others).await;
            report(node, &others, &mut outages);
            report_data_loss(node, &others, &mut warned);
        }
    }
}

/// Logs which of `others` are down, and stores the same for `raftmq_broker_group_up`.
fn report(node: &Node, others: &[OtherBrokerGroup], outages: &mut OutageLog) {
    let is_up = others.iter().map(|other| (other.route.name.clone(), other.is_listed));
    *node.cluster_view.is_group_up.lock() = is_up.collect();
    outages
        .retain(|outage| !matches!(outage, Outage::BrokerGroup(name) if node.has_forgotten(name)));
    let down = others.iter().filter(|other| !other.is_listed).map(|other| {
        let cause = match other.route.leader_peer_address.as_str() {
            "" => "no name server lists a leader".to_owned(),
            address => format!("no name server lists a leader; the last one was at {address}"),
        };
        (Outage::BrokerGroup(other.route.name.clone()), cause)
    });
    outages.update(&down.collect());
}

/// Warns about those of `others` that have restarted without their data. `warned` has the current
/// ID of each one that has been logged.
fn report_data_loss(node: &Node, others: &[OtherBrokerGroup], warned: &mut BTreeMap<String, u64>) {
    for other in others.iter().filter(|other| other.is_listed) {
        let name = &other.route.name;
        let id = other.route.broker_group_id;
        let Some(lost_id) = node.lost_id_of(other) else {
            if warned.remove(name).is_some() {
                node.raft.problems.clear(Problem::DataLoss(name.clone()));
            }
            continue;
        };
        let old_id = format!("{lost_id:016x}");
        let new_id = format!("{id:016x}");
        let remedy = format!(
            "stop its nodes and run `raftmq backup restore LOCATION --broker-group {old_id} \
             --data-dir DIRECTORY` (docs/guides/backup.md#restore), or accept the loss with \
             `raftmq cluster drain-broker-group {} --forget`",
            shell_quote(name)
        );
        let text = format!(
            "broker group {name} restarted with empty data directories: its ID changed from \
             {old_id} to {new_id}, and its earlier data is gone; {remedy}"
        );
        node.raft.problems.set(Problem::DataLoss(name.clone()), text);
        if warned.insert(name.clone(), id) != Some(id) {
            tracing::warn!(
                broker_group = name.as_str(),
                old_id,
                new_id,
                remedy,
                "a broker group restarted with empty data directories; its earlier data is gone"
            );
        }
    }
}

/// Records those of `others` that are new or have changed. After a failure, the next poll tries
/// again.
async fn remember(node: &Node, others: &[OtherBrokerGroup]) {
    if !node.trusts_broker_groups() {
        return;
    }
    let mut room = KNOWN_MAX.saturating_sub(node.state.read().known_broker_groups.len());
    let mut broker_groups = Vec::new();
    for other in others {
        let route = &other.route;
        let current = wire::KnownBrokerGroup {
            name: route.name.clone(),
            // Keeping the old ID makes the warning last until the data is restored or given up.
            group_id: node.lost_id_of(other).unwrap_or(route.broker_group_id),
            leader_peer_address: route.leader_peer_address.clone(),
            is_forgotten: false,
        };
        let known = node.state.read().known_broker_groups.get(&route.name).cloned();
        let is_changed = match known {
            // Name servers still list a broker group for some seconds after it has stopped.
            Some(known) if known.is_forgotten => {
                !route.is_draining && node.connect_to(other).await.is_ok()
            }
            Some(known) => known != current && !current.leader_peer_address.is_empty(),
            // The drain may have ended before this broker group joined.
            None if route.is_draining || room == 0 => false,
            None => {
                room -= 1;
                true
            }
        };
        broker_groups.extend(is_changed.then_some(current));
    }
    if !broker_groups.is_empty() {
        let join = wire::JoinCluster { broker_groups, ..Default::default() };
        let _failed = node.proposer.propose(&Command::JoinCluster(join)).await;
    }
}
