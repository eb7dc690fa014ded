//! A node's participation in its broker group (one Raft group).
//!
//! [`RaftGroup`] owns the node and its background tasks. It shares the [`Member`], to which the
//! submodules add methods, with those tasks and with the broker.
//!
//! Raft assumes that a node never forgets its votes and entries (Raft thesis §3.8), but disks can
//! be lost or copied. A node therefore stores entries only once the group has *admitted* its volume
//! (data directory). It votes only as a *member*, whose volume the group relies on, and once it is
//! *confirmed* as the only process that uses its node id.
//!
//! A node has three dedicated threads, so that none of this work queues behind client requests:
//!
//! - The *replica* thread runs openraft, the proposer, the sockets for appends and heartbeats, and
//!   `apply`. An entry therefore needs no other thread but the log writer. It must never block.
//! - The *peer* thread runs the gRPC server for votes and snapshots, and manages the leadership and
//!   the membership.
//! - The *maintenance* thread repairs, scrubs and rebuilds, and may block on the disk.

mod backup;
mod bootstrap;
mod free_space;
mod install;
mod leadership;
mod membership;
mod monitor;
mod progress;
mod propose;
mod read;
mod reclaim;
mod recovery;
mod server;
mod standby;
pub(crate) mod start;
mod status;
mod succession;
mod tiering;
mod timekeeping;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::metrics::RaftServerMetrics;
use openraft::{Raft, ReadPolicy, ServerState, SnapshotPolicy};
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq::peer_server::PeerServer;
use raftmq_proto::raftmq::{ProblemKind, SuccessionStep};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::service::Routes;

pub use self::leadership::Leadership;
pub use self::membership::ChangeError;
pub use self::progress::TRIAL_BYTES_MAX;
pub use self::propose::ProposeError;
pub use self::read::{RecordHint, RecordLocation};
pub use self::reclaim::StateSizes;
use self::recovery::startup_log_server::StartupLogServer;
use self::recovery::{rebuild, unverified_tail};
use self::server::PeerService;
pub use self::server::framed::ForwardingServer;
pub use self::status::MemberInfo;
use crate::clock::Clock;
use crate::commit_log::{CommitLog, LogPosition, OpenError};
use crate::config::RaftConfig;
use crate::error::MemberError;
use crate::log_store::LogStore;
use crate::network::{AddressBook, LeaderHealth, Network, PEER_MESSAGE_BYTES_MAX};
use crate::problems::Problems;
use crate::segments::{Segments, Throttle};
use crate::snapshot::{Incoming, SnapshotDirectory};
use crate::state::{Applied, StateStore};
use crate::state_machine::{Apply, Replica, SharedState, StateMachine};
use crate::types::{NodeId, TypeConfig, Vote};
use crate::{feature_level, files, segments, sites};
use raftmq_env::task::DedicatedRuntime;

/// The maximum concurrent requests per gRPC connection from a peer.
const STREAMS_MAX: u32 = 16_384;

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum StartError {
    /// The commit log could not be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// An operation on the state store, a snapshot or a socket failed.
    #[error("failed to start the node: {0}")]
    Io(#[from] io::Error),
    /// A restore into the data directory is in progress or was interrupted.
    #[error(
        "{} contains a partially restored backup and was not changed; wait for `raftmq backup \
         restore` to finish or, if it was interrupted, delete the directory and restore again",
        .0.display()
    )]
    Restoring(PathBuf),
    /// Another process has locked the data directory.
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// The log directory is on a different mount than the data directory.
    #[error(
        "{} is a separate mount; put the whole data directory on one mount, because files from \
         peers cannot be moved into the log otherwise and its free space is not monitored",
        .0.display()
    )]
    LogOnSeparateMount(PathBuf),
    /// The log has lost entries that the state store has applied, and the node has no peer.
    #[error(
        "flushed entries are missing: the commit log ends before index {next}, but the state store \
         has applied up to {applied}; nothing was changed, and no other node can supply the \
         entries; restore the data directory from a backup, or run `raftmq cluster recover`"
    )]
    LogBehindState { next: u64, applied: u64 },
    /// An entry that must be applied cannot be read, and the node has no peer.
    #[error(
        "log entry {index} must be applied but cannot be read ({reason}); nothing was changed, and no \
         other node can supply it; restore the data directory from a backup, or run \
         `raftmq cluster recover`"
    )]
    EntryLost { index: u64, reason: String },
    /// The log was written under another cluster name or broker group name.
    #[error(
        "{} holds the log of {recorded}, but this node is configured for {configured}; nothing was \
         changed. Correct the name in the configuration, or use another data_dir",
        directory.display()
    )]
    NameMismatch { directory: PathBuf, recorded: String, configured: String },
    /// The log and the state store belong to different groups.
    #[error(
        "the log and the state store belong to different broker groups ({0}); nothing was \
         deleted, because this broker group has no other node; put the `log`, `state` and \
         `snapshots` of one broker group into the data directory"
    )]
    GroupMismatch(String),
    /// The state store is unreadable and cannot be rebuilt.
    #[error(
        "cannot read the state store in {} or a snapshot ({reason}), and cannot rebuild it, \
         because the log no longer starts at its first entry and this broker group has no other \
         node; the log was not changed; if a newer raftmq version wrote the data, start that \
         version again; otherwise run `raftmq cluster recover`, with a backup if you have one",
        directory.display()
    )]
    StateLost { directory: PathBuf, reason: String },
    /// The group's feature level (format version) is higher than this node's.
    #[error("{0}")]
    TooOld(String),
    /// The node is configured for another site than its group records.
    #[error("{0}")]
    OtherSite(String),
    /// Raft rejected its configuration or its stored state.
    #[error("failed to start raft: {0}")]
    Raft(String),
}

impl StartError {
    fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io(error) | Self::Log(OpenError::Io(error)) if files::is_disk_full(error))
    }
}

/// The local member of a broker group: its Raft instance, log and state store.
pub struct Member {
    pub(crate) config: RaftConfig,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    /// Signals each change of the role, the vote, the leader or the membership. It closes when Raft stops.
    role_changes: watch::Receiver<()>,
    /// Signals the replication streams that the followers need the commit index now.
    announcer: watch::Sender<()>,
    pub(crate) log: CommitLog,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) incoming: Incoming,
    pub(crate) snapshots: SnapshotDirectory,
    pub(crate) segments: Arc<Segments>,
    replica: Arc<tokio::sync::Mutex<Replica>>,
    /// The size at which this node, as leader, seals (ends) a segment.
    segment_bytes: u64,
    /// On the leader, the bytes proposed since the last segment was sealed.
    unsealed_bytes: AtomicU64,
    /// The end of the last segment whose file was deleted while an older, corrupt one remains.
    tiered_end: AtomicU64,
    /// On the leader, each follower's match index and the time of its last change.
    followers: Mutex<BTreeMap<NodeId, (u64, raftmq_env::time::Instant)>>,
    /// The commit index when this learner began to catch up. Entries up to it are rate-limited.
    backlog_end: Mutex<Option<u64>>,
    /// Limits those entries to the leader's rate, or to this node's until the first heartbeat.
    backlog_throttle: Throttle,
    /// Whether this node's state is corrupt or has diverged, and is being rebuilt.
    is_quarantined: AtomicBool,
    /// The members whose state hash was equal to this node's in the last comparison.
    matching_peers: Mutex<Vec<NodeId>>,
    installation: Mutex<Option<install::Installation>>,
    /// The runtime of the replica thread.
    pub(crate) runtime: raftmq_env::task::Handle,
    /// The runtime of the peer thread.
    peer_runtime: raftmq_env::task::Handle,
    /// The runtime that has started this node, and serves its clients.
    request_runtime: raftmq_env::task::Handle,
    pub(crate) address_book: AddressBook,
    /// A random id of this process, which distinguishes processes with copies of one volume.
    run_id: u64,
    /// Whether this process is known to be the one at the member's address, normally through a
    /// peer's check. A second process that runs on a copied volume must not vote.
    confirmed: AtomicBool,
    /// Whether this node is joining an existing group, so that no peer includes it in a new one.
    joining: AtomicBool,
    /// Whether the group has admitted this node and replicates the log to it.
    admitted: AtomicBool,
    /// Serializes membership changes.
    membership_lock: tokio::sync::Mutex<()>,
    /// Serializes the readmission of members that return with a new volume.
    replacement_lock: tokio::sync::Mutex<()>,
    last_leader_contact: Mutex<Option<raftmq_env::time::Instant>>,
    /// The other voters' highest log position, tracked while this log may have lost its tail.
    max_peer_position: Mutex<Option<LogPosition>>,
    /// The leader according to peers, used while this node is outside the group.
    reported_leadership: Mutex<Leadership>,
    /// Wakes the task that publishes leadership on changes that Raft's metrics do not show. The
    /// metrics of a removed node, for example, no longer change.
    leadership_notify: tokio::sync::Notify,
    /// Wakes the task that looks for the successor of a slow leader.
    slow_leader_notify: tokio::sync::Notify,
    health: Arc<LeaderHealth>,
    follower: progress::follower::FollowerHealth,
    clock: Arc<Clock>,
    /// The problems shown in the node status.
    pub problems: Problems,
    /// The reason why the group rejected this node, which must then exit.
    exit_reason: Arc<OnceLock<String>>,
    /// Announces an imminent leadership transfer; see [`Member::subscribe_to_transfers`].
    transfer_subscriber: Mutex<Option<mpsc::Sender<oneshot::Sender<()>>>>,
    /// The node that is about to stop, and when this node approved the stop or received that node's
    /// leadership transfer. No other stop is approved for a while, to preserve the quorum.
    pub(crate) stopping: Mutex<Option<(NodeId, raftmq_env::time::Instant)>>,
    /// Whether this node has begun its graceful shutdown.
    is_shutting_down: AtomicBool,
    /// The term of the last call of [`Member::pin_leader`], or 0.
    pinned_term: AtomicU64,
    standby: standby::Standby,
    /// The part that this node has had in a promotion since its start.
    step: SuccessionStep,
    /// Whether the node has recorded its next step. The lock is held from before Raft stops for that.
    is_restarting: tokio::sync::Mutex<bool>,
}

type Metrics = openraft::RaftMetrics<TypeConfig>;

/// Returns the highest index known to be replicated on a node (Raft's `matchIndex`).
fn match_index(metrics: &Metrics, node_id: NodeId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&node_id)?.as_ref().map(|id| id.index)
}

/// Polls `is_done` until it returns `true` or `timeout` has passed.
async fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) {
    let done = async move {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let _ = tokio::time::timeout(timeout, done).await;
}

/// The services that the application offers on the peer port.
pub struct PeerRoutes {
    /// The gRPC services.
    pub grpc: Routes,
    /// The server for forwarded client requests.
    pub forwarding: ForwardingServer,
}

/// A running node of a broker group.
pub struct RaftGroup {
    member: Arc<Member>,
    leadership: watch::Receiver<Leadership>,
    /// The maintenance, peer and replica threads, in the order in which they stop.
    threads: [DedicatedRuntime; 3],
    /// The lock on the data directory.
    _lock: raftmq_env::fs::File,
}

impl RaftGroup {
    /// Opens the data directory and starts Raft. The node takes part in the group after
    /// [`Self::serve_peers`] is called: a new group forms once all initial members are up, and a
    /// node with an empty disk requests readmission.
    ///
    /// Returns without waiting for a leader; use [`Self::leadership`] for that.
    ///
    /// # Errors
    /// See [`StartError`]. A start that fails because the log is corrupt leaves the log unchanged.
    pub fn start(
        config: RaftConfig,
        machine: Box<dyn Apply>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxing compiles openraft once in this crate, instead of in every crate that awaits this.
        Box::pin(Self::open(config, machine))
    }

    async fn open(config: RaftConfig, machine: Box<dyn Apply>) -> Result<Self, StartError> {
        let start::Opened { lock, log, incoming, snapshots, shared, segments, segment_bytes, step } =
            start::open(&config).await?;
        let local_node = config.local_node(log.identity());
        // Check before loading the state, which may contain data that this version cannot read.
        let membership = shared.store.level_membership()?;
        feature_level::check(membership.membership(), config.node_id, &local_node)
            .map_err(|error| StartError::TooOld(error.to_string()))?;
        sites::check(membership.membership(), config.node_id, &local_node)
            .map_err(|error| StartError::OtherSite(error.to_string()))?;
        let exit_reason = Arc::new(OnceLock::new());
        let mut state_machine = StateMachine::new(shared.clone(), machine, snapshots.clone());
        state_machine.local_node = Some((config.node_id, local_node, exit_reason.clone()));
        let replica = state_machine.replica.clone();
        let mut log_store = LogStore::new(log.clone(), Some(incoming.clone()));
        log_store.segments = Some(segments.clone());
        state_machine.log_store = Some(log_store.clone());

        let [maintenance, peer, replica_thread] =
            ["maintenance", "peer", "replica"].map(DedicatedRuntime::new);
        let threads = [maintenance?, peer?, replica_thread?];
        let [maintenance, peer, runtime] = threads.each_ref().map(|thread| thread.handle().clone());
        let openraft_config = Arc::new(openraft_config(&config)?);
        let address_book = AddressBook::default();
        let health = Arc::<LeaderHealth>::default();
        let clock = Arc::<Clock>::default();
        clock.resume(replica.lock().await.machine.applied_time());
        let (announcer, announcements) = watch::channel(());
        let network = Network {
            announcements,
            health: health.clone(),
            clock: clock.clone(),
            log: log.clone(),
            address_book: address_book.clone(),
            local_address: config.local_peer_address(),
            recovery_bytes_per_second: config.recovery_bytes_per_second.clone(),
            corruption: Arc::default(),
            unreadable_index: log_store.unreadable_index.clone(),
        };
        let corruption = network.corruption.subscribe();
        let node_id = config.node_id;
        let starting = runtime.spawn(async move {
            Raft::new(node_id, openraft_config, network, log_store, state_machine).await
        });
        // Raft reads entries at startup, and waits for a peer to supply any corrupt entry.
        let raft = StartupLogServer::new(&config, &segments, shared.applied().next_index())
            .serve_during(starting)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?
            .map_err(|error| StartError::Raft(error.to_string()))?;

        let rate = config.recovery_bytes_per_second.load(Ordering::Relaxed);
        let (role_sender, role_changes) = watch::channel(());
        runtime.spawn(signal_role_changes(raft.server_metrics(), role_sender));
        let problems = Problems::new(format!("{}-{}", config.group, config.node_id));
        let member = Arc::new(Member {
            config,
            raft,
            role_changes,
            announcer,
            log,
            shared,
            incoming,
            snapshots,
            segments: segments.clone(),
            replica,
            segment_bytes,
            unsealed_bytes: AtomicU64::new(0),
            tiered_end: AtomicU64::new(0),
            followers: Mutex::default(),
            backlog_end: Mutex::default(),
            backlog_throttle: Throttle::new(Arc::new(AtomicU64::new(rate))),
            is_quarantined: AtomicBool::new(false),
            matching_peers: Mutex::default(),
            installation: Mutex::new(None),
            runtime,
            peer_runtime: peer.clone(),
            request_runtime: raftmq_env::task::Handle::current(),
            address_book,
            run_id: rand::random(),
            confirmed: AtomicBool::new(false),
            joining: AtomicBool::new(false),
            admitted: AtomicBool::new(false),
            membership_lock: tokio::sync::Mutex::default(),
            replacement_lock: tokio::sync::Mutex::default(),
            last_leader_contact: Mutex::default(),
            max_peer_position: Mutex::default(),
            reported_leadership: Mutex::default(),
            leadership_notify: tokio::sync::Notify::new(),
            slow_leader_notify: tokio::sync::Notify::new(),
            health,
            follower: Default::default(),
            clock,
            problems,
            exit_reason,
            transfer_subscriber: Mutex::default(),
            stopping: Mutex::default(),
            is_shutting_down: AtomicBool::new(false),
            pinned_term: AtomicU64::new(0),
            standby: Default::default(),
            step,
            is_restarting: Default::default(),
        });
        member.update_site_roles(membership.membership());
        if let Some(successor) = member.successor() {
            let text =
                format!("site {} has taken over, so this node serves no client", successor.site);
            member.problems.set(ProblemKind::SiteReplaced, text);
        }
        let leadership = leadership::watch(member.clone());
        peer.spawn(bootstrap::maintain_membership(member.clone()).boxed());
        peer.spawn(unverified_tail::verify_tail(member.clone()).boxed());
        peer.spawn(membership::reconcile(member.clone()).boxed());
        peer.spawn(monitor::log_outages(member.clone()));
        peer.spawn(standby::watch(member.clone()).boxed());
        maintenance.spawn(segments.clone().scan_after_replay().boxed());
        maintenance.spawn(segments::repair_forever(segments.clone()).boxed());
        maintenance.spawn(segments::scrub_forever(segments, member.config.scrub_interval).boxed());
        member.runtime.spawn(progress::check_leader(member.clone(), leadership.clone()).boxed());
        for runtime in [&peer, &member.runtime] {
            runtime.spawn(progress::replace_slow_leader(member.clone()).boxed());
        }
        peer.spawn(progress::follower::run_trials(member.clone()).boxed());
        peer.spawn(progress::follower::ping_leader(member.clone()).boxed());
        peer.spawn(timekeeping::run(member.clone(), leadership.clone()).boxed());
        maintenance.spawn(free_space::watch_free_space(member.clone()).boxed());
        maintenance.spawn(install::remove_obsolete_snapshots(member.clone()).boxed());
        maintenance.spawn(rebuild::verify_forever(member.clone(), corruption).boxed());
        Ok(Self { member, leadership, threads, _lock: lock })
    }

    /// Serves Raft's messages and the application's `routes` on `listener`. At the limit of
    /// `connections_max`, connections that carry Raft messages are evicted last.
    pub fn serve_peers(
        &self,
        listener: raftmq_env::net::Listener,
        connections_max: usize,
        routes: PeerRoutes,
    ) -> io::Result<()> {
        let PeerRoutes { grpc, forwarding } = routes;
        let peer_service = PeerService { member: self.member.clone() };
        let service = PeerServer::new(peer_service.clone())
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        // This runtime runs the listener, the TLS handshakes and the gRPC server. Each framed
        // connection moves to the runtime that handles its messages.
        let runtime = &self.member.peer_runtime;
        let _runtime_guard = runtime.enter();
        let (incoming, framed) = raftmq_env::net::incoming(listener, connections_max)?;
        runtime.spawn(peer_service.accept_framed(framed, forwarding));
        runtime.spawn(async move {
            let served = tonic::transport::Server::builder()
                .max_concurrent_streams(Some(STREAMS_MAX))
                .http2_max_pending_accept_reset_streams(Some(STREAMS_MAX as usize))
                .initial_stream_window_size(8 << 20)
                .initial_connection_window_size(16 << 20)
                // The server pings idle connections too, and only to free the resources of a peer
                // that has vanished. A caller detects a dead server with its own, faster pings.
                .http2_keepalive_interval(Some(Duration::from_secs(15)))
                .http2_keepalive_timeout(Some(Duration::from_secs(3)))
                .add_routes(grpc)
                .add_service(raftmq_env::net::bind_service_to_node(service))
                .serve_with_incoming(incoming)
                .await;
            if let Err(error) = served {
                tracing::error!(%error, "peer server failed");
            }
        });
        Ok(())
    }

    /// Returns a receiver for this node's view of the current leader.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns a cloneable handle for all operations except shutdown.
    pub fn handle(&self) -> RaftHandle {
        self.member.clone()
    }

    /// Stops Raft and closes the state store. The caller should transfer leadership first.
    pub fn shutdown(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Self { member, threads, .. } = self;
            let wait_for_disk_full = async {
                while member.disk_full_message().is_none() {
                    tokio::time::sleep(files::DISK_FULL_RETRY_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                // On a full disk, Raft and the log would wait for free space indefinitely.
                () = wait_for_disk_full => tracing::warn!("disk full; stopping without a final flush"),
                () = member.stop() => (),
            }
            // Stop the background tasks first, because they read the state store.
            drop(threads);
            // Close RocksDB here, not on a thread that may still be running during process exit.
            member.shared.store.close();
        })
    }
}

/// The broker's shared handle to the local member of its Raft group.
pub type RaftHandle = Arc<Member>;

impl Member {
    fn metrics(&self) -> Metrics {
        let mut metrics = self.raft.metrics().borrow_watched().clone();
        self.correct_role(&metrics.vote, &mut metrics.state, &mut metrics.current_leader);
        metrics
    }

    /// Returns the subset of Raft's metrics that describes the role, the vote and the membership.
    fn server_metrics(&self) -> RaftServerMetrics<TypeConfig> {
        let mut metrics = self.raft.server_metrics().borrow_watched().clone();
        self.correct_role(&metrics.vote, &mut metrics.state, &mut metrics.current_leader);
        metrics
    }

    /// Hides the leader role after a step-down, because openraft keeps it until the next election.
    fn correct_role(&self, vote: &Vote, state: &mut ServerState, leader: &mut Option<NodeId>) {
        if *state == ServerState::Leader && self.health.has_stepped_down(vote) {
            *state = ServerState::Candidate;
            *leader = None;
        }
    }

    /// Returns whether the group relies on the data on this node's volume. Until it does, the node
    /// may lack any data, for example after a disk loss.
    pub fn is_member(&self) -> bool {
        self.log.identity().is_member && self.successor().is_none()
    }

    /// Returns whether this node may store the group's entries.
    pub(crate) fn is_admitted(&self) -> bool {
        self.is_member() || self.admitted.load(Ordering::Acquire)
    }

    pub(crate) fn may_vote(&self) -> bool {
        self.is_member() && self.is_confirmed()
    }

    fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Returns whether this node may start an election.
    pub(crate) fn may_lead(&self) -> bool {
        self.may_vote() && !self.log.has_unverified_tail() && !self.is_quarantined()
    }

    /// Returns whether this node's state has diverged from the group's and is being rebuilt. The
    /// node must not serve requests from its local state during that time.
    pub fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::Acquire)
    }

    fn set_quarantined(&self, is_quarantined: bool) {
        self.is_quarantined.store(is_quarantined, Ordering::Release);
        self.update_election_timer();
        self.leadership_notify.notify_one();
    }

    /// Marks this process as confirmed, which lets a member take part in elections.
    fn confirm(&self) {
        self.confirmed.store(true, Ordering::Release);
        self.update_election_timer();
    }

    /// Stops Raft and flushes everything, so that the next start replays no entries.
    async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        // Flush the log first, because the state store must not be ahead of it.
        if let Err(error) = self.log.flush().await {
            tracing::warn!(%error, "failed to flush the log");
        } else if let Err(error) = self.shared.store.flush() {
            tracing::warn!(%error, "failed to flush the state store");
        }
    }

    /// Runs `task` on the replica thread, which it must not block, until the node stops.
    pub fn spawn_on_replica_thread(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }

    /// Returns the state store.
    pub fn store(&self) -> &StateStore {
        &self.shared.store
    }

    /// Returns the last applied position and the state hash.
    pub fn applied(&self) -> Applied {
        self.shared.applied()
    }

    /// Returns the memory usage of the caches and the state store, as `(component, bytes)`.
    pub fn memory_usage(&self) -> [(&'static str, u64); 4] {
        let Member { log, shared, segments, .. } = self;
        [
            ("newest_entries", log.tail_bytes() as u64),
            ("read_entries", shared.entry_cache.bytes() as u64),
            ("old_entries", segments.objects.cached_bytes()),
            ("tables", shared.store.memory_bytes()),
        ]
    }

    /// Returns the commit log, for use by retention.
    pub fn log(&self) -> &CommitLog {
        &self.log
    }

    /// Subscribes to leadership transfers, replacing any previous subscriber. Before each transfer,
    /// the receiver gets a sender. The transfer waits briefly for it to be dropped, so that the
    /// subscriber can write leader-only state to the log.
    pub fn subscribe_to_transfers(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        let (sender, receiver) = mpsc::channel(1);
        *self.transfer_subscriber.lock() = Some(sender);
        receiver
    }

    /// Returns the entry ranges that the last fetch could obtain from neither a peer nor the object
    /// store, excluding entries that have expired or that an operator has given up as lost.
    pub fn unavailable_entries(&self) -> BoxFuture<'_, Vec<std::ops::Range<u64>>> {
        Box::pin(async move {
            let mut unavailable = self.segments.unavailable();
            if unavailable.is_empty() {
                return unavailable;
            }
            self.query_state(move |store| {
                let manifest = store.manifest();
                unavailable.retain(|range| {
                    let is_accepted = manifest
                        .next_lost(range.start)
                        .is_some_and(|lost| lost.start <= range.start && range.end <= lost.end);
                    !is_accepted && range.end > manifest.first_index()
                });
                unavailable
            })
            .await
        })
    }

    /// Returns the id of the group, or 0 if this node does not belong to one yet.
    pub fn broker_group_id(&self) -> u64 {
        self.log.identity().group_id
    }

    /// Waits until a quorum confirms this node's leadership and all previously committed entries
    /// are applied, which makes a following read linearizable (ReadIndex, Raft thesis §6.4).
    ///
    /// # Errors
    /// Fails if this node is not the leader, cannot reach a quorum, or Raft has stopped.
    pub fn confirm_leadership(&self) -> BoxFuture<'_, Result<(), MemberError>> {
        Box::pin(async move {
            let confirmed = self.raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
            confirmed.map(drop).map_err(|error| match error {
                // The message of openraft's error lists every field of every member.
                RaftError::APIError(_) => MemberError::NotConfirmed,
                RaftError::Fatal(fatal) => MemberError::raft(fatal),
            })
        })
    }

    /// Waits until this node has applied the entry at `index`.
    ///
    /// # Errors
    /// Fails if Raft stops first.
    pub async fn wait_for_index(&self, index: u64) -> Result<(), MemberError> {
        // Raft's metrics would also wake the caller for every heartbeat.
        let mut progress = self.raft.watch_apply_progress();
        let applied = progress.wait_until(move |last| last.is_some_and(|id| id.index >= index));
        applied.await.map(drop).map_err(|_| MemberError::Stopped)
    }

    /// Records that an operator has chosen the current leader. The choice overrides the preferred
    /// zone until the leader changes or this node stops.
    pub fn pin_leader(&self) {
        self.pinned_term.store(self.metrics().current_term, Ordering::Relaxed);
    }

    /// Prepares the shutdown: transfers leadership if this node is the leader and there is another
    /// voter, and reports this node as unfit to lead from now on. Logs a failure.
    pub fn try_transfer_leader(&self) -> BoxFuture<'_, ()> {
        self.is_shutting_down.store(true, Ordering::Relaxed);
        Box::pin(async move {
            if self.members().iter().filter(|member| member.voter).count() > 1
                && let Err(error) = self.transfer_leader(None).await
            {
                // This is normal when all nodes of the broker group stop together.
                tracing::info!(reason = %error, "stopping without a leadership transfer");
            }
        })
    }

    /// Waits until Raft stops, and returns the reason.
    pub async fn failed(&self) -> FatalError {
        let mut changes = self.role_changes.clone();
        while changes.changed().await.is_ok() {}
        if *self.is_restarting.lock().await {
            return FatalError::Restart;
        }
        if let Some(reason) = self.exit_reason.get() {
            return FatalError::Rejected(reason.clone());
        }
        let fatal = self.metrics().running_state.err().map(|fatal| fatal.to_string());
        FatalError::Failed(fatal.unwrap_or_else(|| MemberError::Stopped.to_string()))
    }

    /// Runs `work`, and cancels it when Raft stops. A future on a blocking thread needs this: a
    /// stopping runtime waits for that thread, but no longer polls its sockets and timers.
    async fn until_stopped<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        tokio::select! {
            biased;
            reason = self.failed() => Err(io::Error::other(reason)),
            result = work => result,
        }
    }
}

/// Signals the changes of Raft's server metrics, except for the time of the last contact with the
/// leader. That time changes with every append, which must not wake other threads, so this task
/// runs on Raft's thread.
async fn signal_role_changes(
    mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    changes: watch::Sender<()>,
) {
    let mut previous = None;
    loop {
        let mut current = WatchReceiver::borrow_and_update(&mut metrics).clone();
        current.last_leader_contact = None;
        if previous.as_ref() != Some(&current) {
            previous = Some(current);
            changes.send_replace(());
        }
        if WatchReceiver::changed(&mut metrics).await.is_err() {
            return;
        }
    }
}

/// The reason why a node no longer takes part in its group. The node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// A promotion has replaced the group. The node must start again, which may be in the same process.
    #[error("a promotion has replaced the broker group, so the node restarts")]
    Restart,
    /// The group rejected the node: another process uses its node id, or its version is too old.
    #[error("{0}")]
    Rejected(String),
    /// Raft has stopped.
    #[error("{0}")]
    Failed(String),
}

fn openraft_config(config: &RaftConfig) -> Result<openraft::Config, StartError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: format!("{}/{}", config.cluster, config.group),
        heartbeat_interval: ms(config.heartbeat),
        election_timeout_min: ms(config.election.0),
        election_timeout_max: ms(config.election.1),
        // Pre-vote keeps a rejoining node from disrupting the leader (Raft thesis §9.6).
        enable_pre_vote: Some(true),
        // Entries are batches of up to 1 MiB; the log reader limits the bytes per request.
        max_payload_entries: 256,
        // The `reclaim` module requests a snapshot before it purges entries.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // `Member::confirm` enables elections.
        enable_elect: false,
        // A restarted leader must be re-elected, because its state may be behind the writes that it
        // acknowledged.
        enable_leader_restore: Some(false),
        backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
        // A member that returns with a new volume, or an older copy of it, keeps its node id, so
        // its log can shrink. This is safe because it rejoins as a learner under a new volume id,
        // and rejects Raft messages that are addressed to the old volume id.
        allow_log_reversion: Some(true),
        ..Default::default()
    }
    .validate()
    .map_err(|error| StartError::Raft(error.to_string()))
}
