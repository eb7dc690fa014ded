//! Diagnoses high send latency.
//!
//! The leader acknowledges a message once it is on the leader's disk and on enough followers' disks
//! to form a quorum, and has been applied.

use std::time::Duration;

use raftmq_diagnostics::problem;
use raftmq_proto::names;
use raftmq_proto::raftmq::{ClusterStatusResponse, NodeStatusResponse};

use super::{Finding, host};
use crate::text;

/// A disk counts as slow if a recent log append waited this long for it. A good disk flushes in a
/// few milliseconds.
pub const SLOW_DISK_WAIT_MS: u64 = 50;
/// The round trip time at which a network counts as slow. Within one site it is 1 to 2 ms.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(20);
/// The number of committed but unapplied entries at which the leader counts as overloaded. An entry
/// is normally applied within milliseconds.
const APPLY_BACKLOG_THRESHOLD: u64 = 1_000;

/// The status and measured latencies of a broker group.
#[derive(Debug, Default)]
pub struct Observations {
    pub broker_group: ClusterStatusResponse,
    /// The round trip time from this machine to the leader, or `None` if the leader is unreachable.
    pub leader_round_trip: Option<Duration>,
    /// The round trip time from the leader to a quorum.
    pub quorum_round_trip: Duration,
}

pub fn diagnose(observations: &Observations) -> Finding {
    let leader_line = match observations.leader_round_trip {
        Some(time) => format!("the leader responds in {} from here", text::duration(time)),
        None => "the leader cannot be reached from here".to_owned(),
    };
    let quorum_time = text::duration(observations.quorum_round_trip);
    let quorum_line = format!("the leader reaches a quorum in {quorum_time}");
    let disks = observations.broker_group.statuses().map(|status| {
        let NodeStatusResponse { node_id, disk_wait_ms, .. } = status;
        let role = status.role();
        let unapplied = status.commit_index.saturating_sub(status.applied_index);
        format!(
            "node {node_id} ({role}): waited {disk_wait_ms} ms for its disk, {unapplied} entries \
             to apply"
        )
    });
    let evidence = [leader_line, quorum_line].into_iter().chain(disks).collect();
    Finding { evidence, ..find_cause(observations) }
}

fn find_cause(observations: &Observations) -> Finding {
    let Some(leader) = observations.broker_group.leader() else {
        let cause =
            format!("sends are blocked: {}", problem::no_leader_text(&observations.broker_group));
        return Finding::new(cause, "raftmq cluster status");
    };
    let leader_id = leader.node_id;
    let followers =
        observations.broker_group.statuses().filter(|status| status.node_id != leader_id);
    let mut followers: Vec<_> = followers.filter(|status| status.is_voter()).collect();
    followers.sort_by_key(|status| status.disk_wait_ms);
    let bench = |status: &NodeStatusResponse| {
        format!("raftmq bench disk --dir {}", names::shell_quote(&status.data_dir))
    };
    // Without `--broker-group`, the transfer would happen in whichever group responds first.
    let broker_group = names::shell_quote(&observations.broker_group.broker_group);
    let transfer = format!("raftmq cluster transfer-leader --broker-group {broker_group}");
    if leader.disk_wait_ms >= SLOW_DISK_WAIT_MS {
        let ms = leader.disk_wait_ms;
        let better = followers.first().filter(|follower| follower.disk_wait_ms * 2 < ms);
        return Finding::new(
            format!(
                "the disk of node {leader_id} (the leader) delays sends by up to {ms} ms{}",
                if better.is_none() { ". Measure it on that machine" } else { "" }
            ),
            better.map_or_else(
                || bench(leader),
                |follower| format!("{transfer} --to {}", follower.node_id),
            ),
        );
    }
    // A quorum needs the leader and this many followers. The fastest followers form it, so the
    // slowest among those determines the latency.
    let needed = (observations.broker_group.voter_count / 2) as usize;
    let needed = needed.checked_sub(1).and_then(|last| followers.get(last));
    if let Some(follower) = needed.filter(|follower| follower.disk_wait_ms >= SLOW_DISK_WAIT_MS) {
        let node_id = follower.node_id;
        let ms = follower.disk_wait_ms;
        return Finding::new(
            format!(
                "the disk of node {node_id} delays sends by up to {ms} ms, and the quorum needs \
                 this node. Measure it on that machine"
            ),
            bench(follower),
        );
    }
    if leader.commit_index.saturating_sub(leader.applied_index) >= APPLY_BACKLOG_THRESHOLD {
        return Finding::new(
            format!("node {leader_id} (the leader) lacks the CPU time to apply committed entries"),
            transfer,
        );
    }
    if observations.quorum_round_trip >= SLOW_ROUND_TRIP
        && let Some(follower) = followers.first()
    {
        let time = text::duration(observations.quorum_round_trip);
        return Finding::new(
            format!(
                "the network between the nodes is slow: reaching a quorum takes {time}. Measure it \
                 on the machine of node {leader_id}"
            ),
            format!("ping {}", host(&follower.peer_address)),
        );
    }
    if let Some(time) = observations.leader_round_trip.filter(|time| *time >= SLOW_ROUND_TRIP) {
        let time = text::duration(time);
        let host = host(&leader.client_address);
        return Finding::new(
            format!("the network from here to the leader is slow: a round trip takes {time}"),
            format!("ping {host}"),
        );
    }
    if observations.leader_round_trip.is_none() {
        let address = &leader.client_address;
        return Finding::new(
            format!("node {leader_id} (the leader) cannot be reached from here at {address}"),
            "raftmq doctor",
        );
    }
    let members = observations.broker_group.members.iter();
    let down = members.filter(|member| !member.unreachable.is_empty());
    let down: Vec<_> = down.map(|member| format!("node {}", member.node_id)).collect();
    if !down.is_empty() {
        return Finding::new(
            format!(
                "broker group {} cannot reach {}: sends that clients direct there fail or are \
                 retried until the clients refresh their routes",
                observations.broker_group.broker_group,
                down.join(" and ")
            ),
            "raftmq doctor",
        );
    }
    Finding::new(
        "disks, nodes and network respond quickly now; measure send latency directly",
        "raftmq topic create bench; raftmq bench send --rate 100 --seconds 10",
    )
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::MemberStatus;
    use raftmq_proto::raftmq::RaftRole;
    use raftmq_proto::raftmq::node_status_response::Membership;

    use super::*;

    /// Returns observations of three nodes in one site, with node 1 as the leader and the given
    /// disk waits.
    fn recorded(disk_wait_ms: [u64; 3]) -> Observations {
        let member = |(node_id, disk_wait_ms): (u64, u64)| {
            let status = NodeStatusResponse {
                node_id,
                role: if node_id == 1 { RaftRole::Leader } else { RaftRole::Follower }.into(),
                membership: Membership::Voter.into(),
                commit_index: 5_000,
                applied_index: 5_000,
                client_address: "broker-1:8081".to_owned(),
                peer_address: format!("broker-{node_id}:8082"),
                data_dir: "/data".to_owned(),
                disk_wait_ms,
                ..NodeStatusResponse::default()
            };
            MemberStatus { node_id, status: Some(status), ..MemberStatus::default() }
        };
        Observations {
            broker_group: ClusterStatusResponse {
                broker_group: "broker-b".to_owned(),
                members: (1..).zip(disk_wait_ms).map(member).collect(),
                voter_count: 3,
                ..ClusterStatusResponse::default()
            },
            leader_round_trip: Some(Duration::from_micros(300)),
            quorum_round_trip: Duration::from_micros(700),
        }
    }

    #[test]
    fn slow_disk_that_delays_sends_is_identified() {
        let found = diagnose(&recorded([180, 4, 6]));
        assert_eq!(found.fix, "raftmq cluster transfer-leader --broker-group broker-b --to 2");
        assert!(found.problem.contains("node 1 (the leader)"), "{found:?}");
        assert_eq!(diagnose(&recorded([180, 170, 160])).fix, "raftmq bench disk --dir /data");
        let found = diagnose(&recorded([3, 300, 200]));
        assert!(found.problem.starts_with("the disk of node 3 delays"), "{found:?}");
        // One slow follower does not matter, because the other two nodes form a quorum.
        assert!(diagnose(&recorded([3, 300, 4])).fix.contains("raftmq bench send"));
    }

    #[test]
    fn network_and_cpu_bottlenecks_are_distinguished() {
        let mut observations = recorded([3, 4, 5]);
        observations.leader_round_trip = Some(Duration::from_millis(40));
        assert_eq!(diagnose(&observations).fix, "ping broker-1");
        observations.quorum_round_trip = Duration::from_millis(30);
        assert_eq!(diagnose(&observations).fix, "ping broker-2");
        observations.broker_group.members[0].status.as_mut().unwrap().applied_index = 1_000;
        assert_eq!(
            diagnose(&observations).fix,
            "raftmq cluster transfer-leader --broker-group broker-b"
        );
    }

    #[test]
    fn unreachable_leader_is_not_reported_as_fast() {
        let found = diagnose(&Observations { leader_round_trip: None, ..recorded([3, 4, 5]) });
        assert!(
            found.problem.ends_with("cannot be reached from here at broker-1:8081"),
            "{found:?}"
        );
        assert_eq!(found.fix, "raftmq doctor");
    }

    #[test]
    fn unreachable_follower_is_named() {
        let mut observations = recorded([3, 4, 5]);
        let member = &mut observations.broker_group.members[2];
        member.status = None;
        member.unreachable = "timed out".to_owned();
        let found = diagnose(&observations);
        assert!(
            found.problem.starts_with("broker group broker-b cannot reach node 3"),
            "{found:?}"
        );
    }

    #[test]
    fn missing_leader_is_reported_as_the_cause() {
        let mut observations = recorded([3, 4, 5]);
        let member = &mut observations.broker_group.members[0];
        member.status = None;
        member.unreachable = "timed out".to_owned();
        let found = diagnose(&observations);
        assert!(found.problem.contains("has no leader: node 1 is unreachable"), "{found:?}");
    }
}
