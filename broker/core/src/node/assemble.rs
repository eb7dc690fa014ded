//! Builds a [`Node`] and its Raft group from a configuration.

use std::sync::Arc;

use raftmq_env::task;
use raftmq_raft_store::commit_log::FatalHandler;
use raftmq_raft_store::state_machine::Apply;
use raftmq_raft_store::{RaftConfig, RaftGroup, StartError};
use raftmq_state::{Applier, SharedState, WakeFn};
use tokio_util::sync::CancellationToken;

use super::{AutoCreateFn, Components, Node};
use crate::admission::limits::MemoryLimits;
use crate::admission::memory::MemoryBudget;
use crate::clients::ClientRegistry;
use crate::config::Config;
use crate::dispatch::Dispatchers;
use crate::dispatch::pulls::WaitingPulls;
use crate::log::proposer::{ExtendFn, Proposer};
use crate::peers::PeerPool;

/// Builds a node without binding any port. The node participates in Raft once the caller serves the
/// peer port, to which the other nodes connect.
///
/// # Errors
/// Returns a [`StartError`] if the data directory cannot be opened or Raft fails to start.
pub async fn assemble(
    config: Arc<Config>,
    on_fatal: FatalHandler,
    state_machine: impl FnOnce(Applier) -> Box<dyn Apply>,
    auto_create: AutoCreateFn,
    stop: CancellationToken,
) -> Result<(Node, RaftGroup), StartError> {
    let limits = MemoryLimits::new(config.memory_limit_bytes);
    let state = Arc::new(SharedState::default());
    let dispatchers = Arc::new(Dispatchers::default());
    let pulls = Arc::new(WaitingPulls::default());
    let applier =
        Applier::new(state.clone(), waker(state.clone(), dispatchers.clone(), pulls.clone()));
    let metadata = applier.metadata();
    let next_due = applier.next_due();
    let acl = applier.acl();
    let published_catalog = applier.catalog();
    let raft_config = raft_config(&config, &limits, on_fatal);
    let raft = RaftGroup::start(raft_config, state_machine(applier)).await?;
    pulls.attach(&raft.handle());
    let extend = extender(state.clone(), dispatchers.clone());
    let proposer = Proposer::start(raft.handle(), state.clone(), extend);
    let memory = Arc::new(MemoryBudget::new(limits));
    let components = Components {
        configured_settings: Arc::new(config.cluster_settings()),
        insists_on_auth: config.require_auth || config.anonymous_access().is_some(),
        config,
        raft: raft.handle(),
        leadership: raft.leadership(),
        state,
        proposer,
        read_rounds: Default::default(),
        metadata,
        next_due,
        acl,
        published_catalog,
        clients: Arc::new(ClientRegistry::new(memory.clone())),
        dispatchers,
        pulls,
        pull_commits: Default::default(),
        unnoticed_resets: Default::default(),
        last_slow_read: Default::default(),
        rate_limiter: Default::default(),
        disk_budget: Default::default(),
        memory,
        workers: Default::default(),
        audit_limiter: Default::default(),
        trail: Default::default(),
        team_sizes: Default::default(),
        failed_authentications: Default::default(),
        peers: PeerPool::new(raft.handle()),
        cluster_view: Default::default(),
        name_servers: Default::default(),
        auto_create,
        throughput: Default::default(),
        counters: Default::default(),
        request_latencies: Default::default(),
        retention_rounds: Default::default(),
        missing_topics: Default::default(),
        missing_consumer_groups: Default::default(),
        metrics_renderer: Default::default(),
        extensions: Default::default(),
        stop,
    };
    Ok((Node(Arc::new(components)), raft))
}

/// Returns the callback that adds the pops of waiting receives to a log entry with sends.
fn extender(state: Arc<SharedState>, dispatchers: Arc<Dispatchers>) -> ExtendFn {
    Box::new(move |entry| dispatchers.extend_entry(&state, entry))
}

/// Returns the callback that wakes long-polling receives and pulls when messages are stored.
fn waker(
    state: Arc<SharedState>,
    dispatchers: Arc<Dispatchers>,
    pulls: Arc<WaitingPulls>,
) -> WakeFn {
    let runtime = task::Handle::current();
    Box::new(move |stored, lite_topics| {
        if !stored.is_empty() {
            dispatchers.wake(stored);
            pulls.wake(stored);
        }
        if !lite_topics.is_empty() {
            // Use a separate task, so that applying the log does not wait for the search for subscribers.
            let state = state.clone();
            let dispatchers = dispatchers.clone();
            let lite_topics = lite_topics.to_vec();
            runtime.spawn(async move { dispatchers.wake_lite(&state, &lite_topics) });
        }
    })
}

fn raft_config(config: &Config, limits: &MemoryLimits, on_fatal: FatalHandler) -> RaftConfig {
    let members =
        config.members.iter().map(|member| (member.node_id, member.peer_address.clone())).collect();
    let settings = config.group_wide_settings().into_iter();
    RaftConfig {
        cluster: config.cluster.clone(),
        group: config.broker_group.clone(),
        node_id: config.node_id,
        zone: config.zone.clone(),
        site: config.site.clone(),
        standby_feature_level: raftmq_state::Rules::CURRENT.level,
        directory: config.data_dir.clone(),
        members,
        peer_listen: config.peer_listen.clone(),
        client_address: config.client_advertise.clone(),
        remoting_port: config.advertised_remoting_port().into(),
        listeners: config.advertised_listeners(),
        segment_bytes: config.segment_bytes,
        heartbeat: config.timing.heartbeat,
        election: (config.timing.election_min, config.timing.election_max),
        recovery_bytes_per_second: config.recovery_bytes_per_second.clone(),
        scrub_interval: config.scrub_interval,
        feature_level: config.feature_level,
        tiered_storage_url: config.tiered_storage_url.clone(),
        tier_cache_bytes: config.tier_cache_bytes.unwrap_or(limits.tier_cache_bytes as u64),
        settings: settings.map(|(key, value)| (key.to_owned(), value)).collect(),
        on_fatal,
    }
}
