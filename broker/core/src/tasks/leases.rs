//! Releases the claims of the leases that are no longer renewed. The lease of a broadcasting client only becomes
//! dormant, because the broker cannot distinguish a pause from a crash.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::State;
use raftmq_state::command::CHANGES_MAX;
use tokio_util::sync::CancellationToken;

use crate::error::HandleError;
use crate::node::Node;
use crate::node::leases::TICK;

/// The interval between checks while there is no lease.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of dormant clients per broadcasting group. A further one replaces the oldest.
const DORMANT_MEMBERS_MAX: usize = 1000;

/// Expires leases whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        while let Some(term) = stop.run_until_cancelled(node.wait_for_leadership()).await {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = node.wait_for_leadership_loss(term) => node.reset_leases(),
                () = expire_leases(&node) => (),
            }
        }
    })
}

async fn expire_leases(node: &Node) {
    loop {
        let (lease_ids, obsolete) = active_and_obsolete(&node.state.read());
        // After a failure, the next tick finds the lease again.
        for lease_id in node.age_leases(&lease_ids) {
            let _failed = expire(node, lease_id).await;
        }
        for id in obsolete {
            let release = wire::ReleaseClaim { id: Some(id), ..Default::default() };
            let _failed = node.release_claim(release).await;
        }
        sleep_aligned(if lease_ids.is_empty() { IDLE_INTERVAL } else { TICK }).await;
    }
}

/// Returns the leases that are not dormant, and the dormant ones that have lost their consumer group or exceed
/// its limit.
fn active_and_obsolete(state: &State) -> (Vec<u64>, Vec<wire::ClaimId>) {
    let mut active = Vec::new();
    let mut dormant = BTreeMap::<&str, Vec<&wire::Claim>>::new();
    for lease_id in state.claims.lease_ids() {
        match state.claims.lease(lease_id).filter(|lease| lease.dormant_since_ms > 0) {
            Some(lease) => dormant.entry(&lease.member_of).or_default().push(lease),
            None => active.push(lease_id),
        }
    }
    let mut obsolete = Vec::new();
    for (group, mut leases) in dormant {
        let broadcasts = state.group(group).is_some_and(|group| group.settings().broadcasts());
        let kept = if broadcasts { DORMANT_MEMBERS_MAX } else { 0 };
        if leases.len() > kept {
            leases.sort_by_key(|lease| Reverse(lease.dormant_since_ms));
            obsolete.extend(leases[kept..].iter().filter_map(|lease| lease.id));
        }
    }
    (active, obsolete)
}

/// Releases the lease itself first, so that it gets no further claims.
async fn expire(node: &Node, lease_id: u64) -> Result<(), HandleError> {
    let claims = node.state.read().claims.of_lease(lease_id).skip(1).count();
    if claims > 0 {
        tracing::info!(claims, "releasing the claims of a node that has not renewed its lease");
    }
    let release = |claim: &wire::Claim| wire::ReleaseClaim {
        id: claim.id,
        is_abrupt: true,
        owner: claim.owner.clone(),
        makes_dormant: !claim.member_of.is_empty(),
    };
    let member = node.state.read().claims.lease(lease_id).map(release);
    if let Some(command) = member.filter(|command| command.makes_dormant) {
        return node.release_claim(command).await;
    }
    loop {
        let commands: Vec<_> =
            node.state.read().claims.of_lease(lease_id).take(CHANGES_MAX).map(release).collect();
        if commands.is_empty() {
            return Ok(());
        }
        try_join_all(commands.into_iter().map(|command| node.release_claim(command))).await?;
    }
}
