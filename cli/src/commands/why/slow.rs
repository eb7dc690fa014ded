//! `raftmq why slow`: diagnoses high send latency.
//!
//! The leader acknowledges a message once it is on the leader's disk and on enough followers' disks
//! to form a quorum, and has been applied.

use std::time::Duration;

use raftmq_proto::names;
use raftmq_proto::raftmq::ClusterStatusResponse;
use raftmq_proto::raftmq::NodeStatusResponse;

use super::Cause;
use crate::commands::cluster;
use crate::commands::host;
use crate::output;

/// The disk wait at which a disk counts as slow. A good disk flushes in a few milliseconds.
const DISK_WAIT_MS: u64 = 50;
/// The round trip time at which a network counts as slow. Within one site it is 1 to 2 ms.
const ROUND_TRIP: Duration = Duration::from_millis(20);
/// The number of committed but unapplied entries at which the leader counts as overloaded. An entry
/// is normally applied within milliseconds.
const UNAPPLIED: u64 = 1_000;

/// The status and measured latencies of a broker group.
#[derive(Debug, Default)]
pub struct Figures {
    pub broker_group: ClusterStatusResponse,
    /// The round trip time from this machine to the leader, or `None` if the leader is unreachable.
    pub from_here: Option<Duration>,
    /// The round trip time from the leader to a quorum.
    pub majority: Duration,
}

pub fn judge(figures: &Figures) -> Cause {
    let (cause, next) = find(figures);
    let from_here = match figures.from_here {
        Some(time) => format!("the leader responds in {} from here", output::duration(time)),
        None => "the leader cannot be reached from here".to_owned(),
    };
    let majority = output::duration(figures.majority);
    let majority = format!("the leader reaches a quorum in {majority}");
    let disks = cluster::statuses(&figures.broker_group).map(|status| {
        let NodeStatusResponse { node_id, role, disk_wait_ms, .. } = status;
        let unapplied = status.commit_index.saturating_sub(status.applied_index);
        format!(
            "node {node_id} ({role}): waited {disk_wait_ms} ms for its disk, {unapplied} entries \
             to apply"
        )
    });
    Cause { cause, next, figures: [from_here, majority].into_iter().chain(disks).collect() }
}

fn find(figures: &Figures) -> (String, String) {
    let Some(leader) = cluster::leader(&figures.broker_group) else {
        let cause = format!("sends are blocked: {}", cluster::without_leader(&figures.broker_group));
        return (cause, "raftmq cluster status".to_owned());
    };
    let leader_id = leader.node_id;
    let followers =
        cluster::statuses(&figures.broker_group).filter(|status| status.node_id != leader_id);
    let mut followers: Vec<_> = followers.filter(|status| status.membership == "voter").collect();
    followers.sort_by_key(|status| status.disk_wait_ms);
    let bench = |status: &NodeStatusResponse| {
        format!("raftmq bench disk --dir {}", names::quoted(&status.data_dir))
    };
    // Without `--broker-group`, the transfer would happen in whichever group responds first.
    let broker_group = names::quoted(&figures.broker_group.group);
    let transfer = format!("raftmq cluster transfer-leader --broker-group {broker_group}");
    if leader.disk_wait_ms >= DISK_WAIT_MS {
        let ms = leader.disk_wait_ms;
        let better = followers.first().filter(|follower| follower.disk_wait_ms * 2 < ms);
        return (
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
    // A quorum needs this many followers, so the slowest of them determines the latency.
    let needed = (figures.broker_group.voter_count / 2) as usize;
    let needed = needed.checked_sub(1).and_then(|last| followers.get(last));
    if let Some(follower) = needed.filter(|follower| follower.disk_wait_ms >= DISK_WAIT_MS) {
        let (node_id, ms) = (follower.node_id, follower.disk_wait_ms);
        return (
            format!(
                "the disk of node {node_id} delays sends by up to {ms} ms, and the quorum needs \
                 this node. Measure it on that machine"
            ),
            bench(follower),
        );
    }
    if leader.commit_index.saturating_sub(leader.applied_index) >= UNAPPLIED {
        return (
            format!(
                "node {leader_id} (the leader) lacks the CPU time to apply committed entries"
            ),
            transfer,
        );
    }
    if let Some(follower) = followers.first().filter(|_| figures.majority >= ROUND_TRIP) {
        let time = output::duration(figures.majority);
        return (
            format!(
                "the network between the nodes is slow: reaching a quorum takes {time}. Measure it \
                 on the machine of node {leader_id}"
            ),
            format!("ping {}", host(&follower.peer_address)),
        );
    }
    if let Some(time) = figures.from_here.filter(|time| *time >= ROUND_TRIP) {
        let (time, host) = (output::duration(time), host(&leader.client_address));
        return (
            format!("the network from here to the leader is slow: a round trip takes {time}"),
            format!("ping {host}"),
        );
    }
    if figures.from_here.is_none() {
        let address = &leader.client_address;
        return (
            format!("node {leader_id} (the leader) cannot be reached from here at {address}"),
            "raftmq doctor".to_owned(),
        );
    }
    (
        "disks, nodes and network respond quickly now; measure send latency directly".to_owned(),
        "raftmq bench send --rate 100 --seconds 10".to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::MemberStatus;

    use super::*;

    /// Returns observations of three nodes in one site, with node 1 as the leader and the given
    /// disk waits.
    fn recorded(disk_wait_ms: [u64; 3]) -> Figures {
        let member = |(node_id, disk_wait_ms): (u64, u64)| {
            let status = NodeStatusResponse {
                node_id,
                role: if node_id == 1 { "leader" } else { "follower" }.to_owned(),
                membership: "voter".to_owned(),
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
        Figures {
            broker_group: ClusterStatusResponse {
                group: "broker-b".to_owned(),
                members: (1..).zip(disk_wait_ms).map(member).collect(),
                voter_count: 3,
                ..ClusterStatusResponse::default()
            },
            from_here: Some(Duration::from_micros(300)),
            majority: Duration::from_micros(700),
        }
    }

    #[test]
    fn the_disk_that_sends_wait_for_is_named() {
        let found = judge(&recorded([180, 4, 6]));
        assert_eq!(found.next, "raftmq cluster transfer-leader --broker-group broker-b --to 2");
        assert!(found.cause.contains("node 1 (the leader)"), "{found:?}");
        assert_eq!(judge(&recorded([180, 170, 160])).next, "raftmq bench disk --dir /data");
        let found = judge(&recorded([3, 300, 200]));
        assert!(found.cause.starts_with("the disk of node 3 delays"), "{found:?}");
        // One slow follower does not matter, because the other two nodes form a quorum.
        assert!(judge(&recorded([3, 300, 4])).next.starts_with("raftmq bench send"));
    }

    #[test]
    fn networks_and_processors_are_told_apart() {
        let mut figures = recorded([3, 4, 5]);
        figures.from_here = Some(Duration::from_millis(40));
        assert_eq!(judge(&figures).next, "ping broker-1");
        figures.majority = Duration::from_millis(30);
        assert_eq!(judge(&figures).next, "ping broker-2");
        figures.broker_group.members[0].status.as_mut().unwrap().applied_index = 1_000;
        assert_eq!(judge(&figures).next, "raftmq cluster transfer-leader --broker-group broker-b");
    }

    #[test]
    fn a_leader_that_cannot_be_reached_is_not_called_quick() {
        let found = judge(&Figures { from_here: None, ..recorded([3, 4, 5]) });
        assert!(found.cause.ends_with("cannot be reached from here at broker-1:8081"), "{found:?}");
        assert_eq!(found.next, "raftmq doctor");
    }

    #[test]
    fn without_a_leader_sends_wait_for_one() {
        let mut figures = recorded([3, 4, 5]);
        let member = &mut figures.broker_group.members[0];
        (member.status, member.unreachable) = (None, "timed out".to_owned());
        let found = judge(&figures);
        assert!(found.cause.contains("has no leader: node 1 is unreachable"), "{found:?}");
    }
}
