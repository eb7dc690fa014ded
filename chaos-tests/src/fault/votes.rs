//! Tests Raft's voting rules with forged vote requests.
//!
//! Voting bugs surface only when two elections overlap at exactly the wrong moment, which rarely
//! happens in a real cluster. The harness therefore acts as the candidate and sends requests that
//! the voter cannot distinguish from a real member's.

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_test_cluster::{eventually, must};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;

use super::peer::{peer, status};
use super::process::Target;
use super::{Effect, Testbed};
use crate::disk::volume;

/// The timeout for a voter to become willing to vote after its leader dies.
const VOTE_TIMEOUT: Duration = Duration::from_secs(10);
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Kills all brokers but one, and requests the survivor's vote. The voter must reject a candidate
/// with a shorter log. It then votes for an up-to-date candidate and immediately loses power. After
/// the restart, its term must be at least the term of that vote.
pub(super) async fn false_candidates(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    // Only two brokers are killed, so in a larger group the survivors could elect a leader.
    ensure!(testbed.cluster.size() == 3, "the false-candidates fault requires 3 brokers");
    let voter = Target::Follower.choose(testbed).await?[0];
    let candidates = [(voter + 1) % 3, (voter + 2) % 3];
    testbed.record_start([voter, candidates[0], candidates[1]]);
    testbed.cluster.kill_several(&candidates)?;
    let term = Voter::new(testbed, voter).await?.obtain_vote(candidates[0] as u64 + 1).await?;
    // Cut the power immediately, because any later flush could persist the vote as a side effect.
    let pid = testbed.cluster.pid(voter).context("the voter is down")?;
    volume::power_cut(&[&testbed.volumes[voter]], &[pid])?;
    testbed.cluster.kill(voter)?;
    tokio::time::sleep(duration).await;

    testbed.volumes[voter].remount()?;
    testbed.cluster.restart(voter)?;
    // Without peers the voter cannot vote again, so its term is exactly what it persisted.
    let Voter { name, term: persisted_term, .. } = Voter::new(testbed, voter).await?;
    must!(
        persisted_term >= term,
        "{name} voted in term {term}, but restarted in term {persisted_term} after a power cut"
    );
    for broker in candidates {
        testbed.cluster.restart(broker)?;
    }
    let evidence = format!("{name} kept its vote in term {term} across a power cut");
    Ok(Effect { observed: true, evidence })
}

/// A peer client for the broker whose vote is requested.
struct Voter {
    name: String,
    client: PeerClient<Channel>,
    target_identity: MetadataValue<Ascii>,
    /// The broker's term when this client was created.
    term: u64,
}

impl Voter {
    async fn new(testbed: &Testbed, broker: usize) -> anyhow::Result<Self> {
        let name = testbed.cluster.name(broker).to_owned();
        let mut client = peer(testbed, broker)?;
        let description = format!("{name} to respond");
        let status =
            eventually(&description, START_TIMEOUT, async || status(&mut client).await).await?;
        let group_id = status.broker_group_id;
        let node_id = status.node_id;
        let target_identity = format!("{group_id:016x}/{node_id}/{}", status.volume_id).parse()?;
        Ok(Self { name, client, target_identity, term: status.term })
    }

    /// Waits until the voter is willing to vote, checks that it rejects a shorter log, and obtains
    /// its vote for `candidate`. Returns the term of the vote.
    async fn obtain_vote(&mut self, candidate: u64) -> anyhow::Result<u64> {
        let name = self.name.clone();
        let ready = format!("{name} to be ready to vote");
        let willing = eventually(&ready, VOTE_TIMEOUT, async || {
            let state = self.request_vote(candidate, 0, None, true).await?;
            let log = state.last_log_id.context("the voter's log is empty")?;
            let term = state.vote.context("the voter has no stored vote")?.term + 1;
            let pre_vote = self.request_vote(candidate, term, Some(log), true).await?;
            ensure!(pre_vote.granted, "the voter still follows a leader");
            Ok((term, log))
        });
        let (term, log) = willing.await?;
        let shorter = wire::LogId { index: log.index.saturating_sub(1), ..log };
        let response = self.request_vote(candidate, term, Some(shorter), false).await?;
        must!(
            !response.granted,
            "{name} voted in term {term} for a candidate whose last log index {} is below the \
             voter's {}",
            shorter.index,
            log.index
        );
        let response = self.request_vote(candidate, term, Some(log), false).await?;
        ensure!(response.granted, "{name} rejected an up-to-date candidate in term {term}");
        Ok(term)
    }

    async fn request_vote(
        &mut self,
        candidate: u64,
        term: u64,
        last_log_id: Option<wire::LogId>,
        pre_vote: bool,
    ) -> anyhow::Result<wire::VoteResponse> {
        let message = wire::VoteRequest {
            vote: Some(wire::Vote { term, node_id: candidate, committed: false }),
            last_log_id,
            leadership_transfer_from: None,
            pre_vote,
            ..Default::default()
        };
        let mut request = tonic::Request::new(message.with_checksum());
        request.metadata_mut().insert("raftmq-to", self.target_identity.clone());
        Ok(self.client.vote(request).await?.into_inner())
    }
}
