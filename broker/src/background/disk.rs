//! Monitors free disk space in the broker group and updates the disk budget (`node::room`). A
//! leader whose disk is filling up transfers leadership to a follower with free space.

use std::cmp::Reverse;
use std::time::Duration;

use raftmq_raft_store::MemberInfo;
use tokio_util::sync::CancellationToken;

use crate::node::Node;
use crate::node::room::Disk;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of a status request. A slower follower is either not needed for the quorum, or the
/// group has no quorum anyway.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// Checks the disks periodically until `stop` is cancelled.
pub(crate) async fn watch(node: Node, stop: CancellationToken) {
    loop {
        look(&node).await;
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOOK_INTERVAL) => (),
        }
    }
}

/// Returns whether the free space on the local disk is less than twice the reserve.
pub(super) fn is_short(node: &Node) -> bool {
    let own = Disk::of(node.raft.status());
    own.spare_bytes() < own.reserve_bytes()
}

async fn look(node: &Node) {
    // Read this first, so that concurrent writes are counted twice instead of being missed.
    let ended_bytes = node.room.ended_bytes();
    let own = Disk::of(node.raft.status());
    if node.leading_term().is_none() {
        return node.room.note(own, ended_bytes);
    }
    let (followers, needed) = followers(node).await;
    let heir = heir(&own, &followers, needed);
    let scarcest = scarcest_needed(own, followers, needed);
    if let Some(heir) = heir {
        tracing::warn!(heir, "disk is filling up; transferring leadership to a follower");
        if !node.room.lend(&scarcest, ended_bytes) {
            node.room.note(scarcest.clone(), ended_bytes);
        }
        match node.raft.transfer_leader(Some(heir)).await {
            // The next check updates the budget. Until then, sends that still arrive are accepted.
            Ok(()) => return,
            Err(error) => tracing::warn!(error, "failed to transfer leadership"),
        }
    }
    node.room.note(scarcest, ended_bytes);
}

/// Returns the disk usage of the other reachable voters, and the number of followers that form a
/// quorum with this node.
async fn followers(node: &Node) -> (Vec<Disk>, usize) {
    let voters: Vec<MemberInfo> =
        node.raft.members().into_iter().filter(|member| member.voter).collect();
    let needed = voters.len() / 2;
    let others = voters.iter().filter(|member| member.node_id != node.config.node_id);
    let asked = others.map(|member| node.peer_status(&member.peer_address, ASK_TIMEOUT));
    let answers = futures::future::join_all(asked).await;
    (answers.into_iter().flatten().map(Disk::of).collect(), needed)
}

/// Returns the fullest disk in the best quorum: the leader and the `needed` followers with the most
/// free space.
fn scarcest_needed(own: Disk, mut followers: Vec<Disk>, needed: usize) -> Disk {
    followers.sort_by_key(|disk| Reverse(disk.spare_bytes()));
    followers.truncate(needed);
    followers.push(own);
    followers.into_iter().min_by_key(Disk::spare_bytes).unwrap_or_default()
}

/// Returns the follower with the most free space, if the leader is about to reject sends and the
/// followers with free space form a quorum without it.
fn heir(own: &Disk, followers: &[Disk], needed: usize) -> Option<u64> {
    let has_room = |disk: &&Disk| disk.spare_bytes() > disk.reserve_bytes() / 2;
    let able: Vec<&Disk> = followers.iter().filter(has_room).collect();
    let must_go = own.spare_bytes() < own.reserve_bytes() / 4 && able.len() > needed;
    able.into_iter().filter(|_| must_go).max_by_key(|disk| disk.spare_bytes()).map(|it| it.node_id)
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::broker::assemble_alone;

    const GIB: u64 = 1 << 30;

    fn disk(node_id: u64, disk_free_bytes: u64) -> Disk {
        let disk_total_bytes = 10 * GIB;
        Disk::of(wire::NodeStatusResponse {
            node_id,
            disk_free_bytes,
            disk_total_bytes,
            ..Default::default()
        })
    }

    #[test]
    fn a_follower_counts_when_there_is_no_majority_without_it() {
        let scarcest = |followers: &[u64]| {
            let followers = (2..).zip(followers).map(|(id, free)| disk(id, *free)).collect();
            scarcest_needed(disk(1, 5 * GIB), followers, 1).node_id
        };
        assert_eq!(scarcest(&[0, 6 * GIB]), 1, "two nodes have free space");
        assert_eq!(scarcest(&[0, 4 * GIB]), 3, "the follower with more free space counts");
        assert_eq!(scarcest(&[0]), 2, "node 3 is unreachable");
    }

    #[test]
    fn a_leader_whose_disk_fills_up_gives_way_when_the_others_have_room() {
        let heir = |own, followers: [u64; 2]| {
            heir(&disk(1, own), &[disk(2, followers[0]), disk(3, followers[1])], 1)
        };
        assert_eq!(heir(GIB, [5 * GIB, 6 * GIB]), Some(3));
        assert_eq!(heir(2 * GIB, [5 * GIB, 6 * GIB]), None);
        assert_eq!(heir(GIB, [GIB, 6 * GIB]), None, "two of three would be full");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_stops_although_its_disk_fills_up_meanwhile() {
        let (node, raft, directory) = assemble_alone().await;
        node.until_leading().await;
        // Every write to this file fails with ENOSPC.
        let file = directory.path().join("log/meta.new");
        while std::os::unix::fs::symlink("/dev/full", &file).is_err() {
            tokio::task::yield_now().await;
        }
        let log = node.raft.log().clone();
        tokio::spawn(async move { log.reserve_term(1_000).await });
        let stopped = tokio::time::timeout(Duration::from_secs(30), raft.shutdown()).await;
        stopped.expect("shutdown should not wait for free disk space");
    }
}
