//! The leader's view of which leases are alive (`DESIGN.md#claims`).
//!
//! Renewals are not replicated. The leader counts the ticks of its own timer since each renewal, so neither
//! an election nor a pause of the leader counts against a lease.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_state::{ApplyError, Completion};
use tokio::sync::watch;

use super::Node;
use crate::admission::state::{CLAIM_BYTES, GROUP_BYTES, Item};
use crate::error::HandleError;

pub(crate) const TICK: Duration = Duration::from_millis(250);
/// The time after which the lease of a silent node expires.
pub(crate) const NODE_TTL: Duration = Duration::from_secs(10);
/// That time if a client waits for one of the node's claims, as a client does after a failover.
const CONTESTED_TTL: Duration = Duration::from_secs(2);
/// The time after which the lease of a single client expires. It exceeds the longest poll.
const CLIENT_TTL: Duration = Duration::from_secs(30);

/// The time since the last renewal of a lease.
#[derive(Default)]
struct Silence {
    duration: Duration,
    /// Has a receiver for each request that waits for a renewal or the expiry, either of which drops it.
    contenders: watch::Sender<()>,
}

#[derive(Default)]
struct Silences(Mutex<BTreeMap<u64, Silence>>);

impl Node {
    /// Renews a lease, and returns whether it exists.
    pub(crate) fn renew_lease(&self, lease_id: u64) -> bool {
        let exists = self.state.read().claims.lease(lease_id).is_some();
        if exists {
            self.extension::<Silences>().0.lock().remove(&lease_id);
        }
        exists
    }

    /// Gives all leases their full time, at the end of a term as leader.
    pub(crate) fn reset_leases(&self) {
        self.extension::<Silences>().0.lock().clear();
    }

    /// Counts one tick against the leases, which are sorted, and returns the expired leases.
    pub(crate) fn age_leases(&self, lease_ids: &[u64]) -> Vec<u64> {
        let silences = self.extension::<Silences>();
        silences.0.lock().retain(|lease_id, _| lease_ids.binary_search(lease_id).is_ok());
        // A receive that waits for a move cannot renew the lease of its client.
        let is_switching_over = self.state.read().moves.is_switching_over();
        let is_expired = |lease_id: &u64| {
            let client =
                self.state.read().claims.lease(*lease_id).map(|lease| lease.renewed_by.clone());
            let Some(client) = client else { return true };
            let mut silences = silences.0.lock();
            let silence = silences.entry(*lease_id).or_default();
            silence.duration += TICK;
            if !client.is_empty() {
                if is_switching_over {
                    silence.duration = Duration::ZERO;
                }
                return silence.duration > CLIENT_TTL && !self.clients.is_alive(&client);
            }
            silence.duration > if silence.contenders.is_closed() { NODE_TTL } else { CONTESTED_TTL }
        };
        lease_ids.iter().copied().filter(is_expired).collect()
    }

    /// Stores a claim. If a claim of another lease excludes it, this waits until that lease is renewed or
    /// has expired.
    pub(crate) async fn acquire_claim(
        &self,
        client_key: &str,
        command: &wire::AcquireClaim,
    ) -> Result<(), HandleError> {
        let term = self.leading_term().ok_or(ProposeError::NotLeader)?;
        self.memory.state.reserve(
            &self.state.read(),
            client_key,
            Item::Metadata,
            CLAIM_BYTES + GROUP_BYTES,
        )?;
        let own = command.claim.as_ref().and_then(|claim| claim.id).unwrap_or_default();
        let lease_id = match self.proposer.execute(command.clone()).await? {
            Err(ApplyError::InUse { lease_id }) if lease_id != own.lease_id => lease_id,
            outcome => return Ok(outcome?),
        };
        let mut silence = self
            .extension::<Silences>()
            .0
            .lock()
            .entry(lease_id)
            .or_default()
            .contenders
            .subscribe();
        tokio::select! {
            biased;
            () = self.wait_for_leadership_loss(term) => return Err(ProposeError::NotLeader.into()),
            _ended = silence.changed() => (),
        }
        Ok(self.proposer.execute(command.clone()).await??)
    }

    /// Removes a claim, and returns its deliveries to their queues.
    pub(crate) async fn release_claim(
        &self,
        command: wire::ReleaseClaim,
    ) -> Result<(), HandleError> {
        while self.proposer.execute(command.clone()).await?? == Completion::Partial {}
        Ok(())
    }
}
