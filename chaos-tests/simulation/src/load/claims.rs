//! Checks that a claim lasts exactly as long as its client and its node.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftmq_core::request::{RequestContext, RequestError};
use raftmq_core::service::{ClaimGuard, Service};
use raftmq_env::draw;
use raftmq_proto::{ClientKey, names, raftmq as wire};
use raftmq_state::ApplyError;
use tokio::time::{Instant, sleep};

use crate::group::nodes::{BrokerGroup, Crash, wait_for_rejoin};
use crate::random::pick;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The time within which the claim of a dead node must be available. It includes an election.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Claims a client ID exclusively, together with a new ephemeral topic and its consumer group.
pub async fn claim_client_id(
    service: &Service,
    client_id: &str,
) -> Result<ClaimGuard, RequestError> {
    let broker_group = service.local_broker_group();
    let topic = names::ephemeral_topic(broker_group.0, draw().between(0, u64::MAX).into());
    let claim = wire::Claim {
        client_key: client_id.to_owned(),
        topic: topic.clone(),
        group: names::queue_group(&topic),
        is_exclusive: true,
        ..Default::default()
    };
    let command = wire::AcquireClaim {
        claim: Some(claim),
        topic_settings: Some(topic_settings()),
        group_settings: Some(queue_settings(&topic)),
    };
    service.claim(broker_group, &context(service, client_id), command).await
}

async fn claim_on(group: &BrokerGroup, node_id: u64) -> Result<ClaimGuard, RequestError> {
    let node = group.node(node_id);
    let (process, broker) =
        node.ok_or_else(|| RequestError::Unavailable("the node is down".to_owned()))?;
    process.run(async move { claim_client_id(&broker.service(), "contested").await }).await
}

/// Checks that a second node gets an exclusive claim after the first node has died, and not before.
pub async fn check_takeover(group: &BrokerGroup) -> anyhow::Result<()> {
    let voters = group.active_ids();
    let first = pick(voters.iter().copied()).context("the group has no voter")?;
    let Some(second) = voters.into_iter().find(|id| *id != first) else { return Ok(()) };
    let claim = claim_on(group, first).await.context("a healthy group rejected a claim")?;
    // A killed process runs no destructors.
    std::mem::forget(claim);
    let outcome = claim_on(group, second).await.map(drop);
    let is_in_use = matches!(outcome, Err(RequestError::Rejected(ApplyError::InUse { .. })));
    ensure!(is_in_use, "contesting the claim of the running node {first} returned {outcome:?}");

    let crash = Crash { power_lost: draw().one_in(2), ..Crash::default() };
    group.kill(first, crash, "killed with an exclusive claim");
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    while let Err(error) = claim_on(group, second).await {
        if Instant::now() >= deadline {
            bail!(
                "the claim of the dead node {first} was not taken over within {TAKEOVER_TIMEOUT:?}: {error}"
            );
        }
        sleep(RETRY_INTERVAL).await;
    }
    wait_for_rejoin(group).await;
    Ok(())
}

/// Describes a node that is down, or that has a claim or an ephemeral topic or consumer group.
pub fn leftover(group: &BrokerGroup) -> Option<String> {
    group.ids().find_map(|node_id| {
        let Some((_, broker)) = group.node(node_id) else {
            return Some(format!("node {node_id} is down"));
        };
        let state = broker.state().read();
        let topics = state.topics.values().map(|topic| &topic.record.name);
        let groups = state.groups.values().map(|group| &group.name);
        let ephemeral: Vec<_> =
            topics.chain(groups).filter(|name| names::is_ephemeral(name)).collect();
        let count = state.claims.count();
        (count > 0 || !ephemeral.is_empty()).then(|| {
            format!("node {node_id} has {count} claims and the ephemeral objects {ephemeral:?}")
        })
    })
}

pub fn context(service: &Service, client_id: &str) -> RequestContext {
    service.context(ClientKey::new(None, client_id), String::new(), REQUEST_TIMEOUT)
}

/// Returns the settings of a consumer group that reads `topic` as a queue.
pub fn queue_settings(topic: &str) -> wire::GroupSettings {
    let binding =
        wire::Binding { topic: topic.to_owned(), keeps_unmatched: true, ..Default::default() };
    wire::GroupSettings {
        max_attempts: Some(1000),
        fifo: Some(true),
        binding: Some(Box::new(binding)),
        ..Default::default()
    }
}

/// Returns the settings of a topic that keeps its messages for longer than any run.
fn topic_settings() -> wire::TopicSettings {
    wire::TopicSettings {
        message_types: vec![wire::MessageType::Fifo.into()],
        retention_ms: Some(u64::MAX / 2),
        ..Default::default()
    }
}
