//! One node's part in its broker group: the handle the broker works with.
//!
//! Raft runs on a runtime of its own, so that heartbeats and votes do not queue behind client work.
//!
//! Not here: commands (opaque bytes), topics, routes.

mod backup;
mod bootstrap;
mod early_entries;
mod install;
mod leadership;
mod lost_mark;
mod membership;
mod propose;
mod read;
mod rebuild;
mod reclaim;
mod spare;
mod start;
mod status;
mod tiering;
mod watchdog;

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::Raft;
use openraft::ReadPolicy;
use openraft::SnapshotPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::metrics::RaftServerMetrics;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq::peer_server::PeerServer;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tonic::service::Routes;

pub(crate) use self::bootstrap::ask_status;
pub(crate) use self::bootstrap::new_group_id;
use self::early_entries::EarlyEntries;
pub use self::leadership::Leadership;
pub use self::membership::Added;
pub use self::membership::ChangeError;
pub(crate) use self::membership::connects;
pub use self::propose::ProposeError;
pub use self::read::RecordPlace;
pub(crate) use self::spare::has_room_for;
pub(crate) use self::start::lock;
pub use self::status::MemberInfo;
use crate::apply::Apply;
use crate::commit_log::CommitLog;
use crate::commit_log::FatalHandler;
use crate::commit_log::FlushMode;
use crate::commit_log::Identity;
use crate::commit_log::LogPosition;
use crate::commit_log::OpenError;
use crate::feature_level;
use crate::files;
use crate::log_store::LogStore;
use crate::network::Directory;
use crate::network::Network;
use crate::network::PEER_MESSAGE_BYTES_MAX;
use crate::network::server::PeerService;
use crate::segments;
use crate::segments::Segments;
use crate::snapshot::Incoming;
use crate::snapshot::SnapshotDirectory;
use crate::state::Applied;
use crate::state::StateStore;
use crate::state_machine::Replica;
use crate::state_machine::Shared;
use crate::state_machine::StateMachine;
use crate::types::Node;
use crate::types::NodeId;
use crate::types::TypeConfig;
use raftmq_env::task::Threads;

/// Threads of the Raft runtime: one may be in a slow read while the other answers heartbeats.
const RAFT_THREADS: usize = 2;
/// Requests that one connection of a peer may have under way: each of its clients may wait for messages.
const STREAMS_MAX: u32 = 16_384;

/// What a node of a group needs to know.
#[derive(Clone)]
pub struct RaftConfig {
    /// Name of the cluster.
    pub cluster: String,
    /// Name of the broker group.
    pub group: String,
    /// This node.
    pub node_id: NodeId,
    /// Directory for everything durable.
    pub directory: PathBuf,
    /// Founding members: node id and peer address (`host:port`), this node included.
    pub members: Vec<(NodeId, String)>,
    /// `host:port` at which this node listens for the others.
    pub peer_listen: String,
    /// `host:port` that clients (and forwarding nodes) dial.
    pub client_address: String,
    /// First port for classic clients; 0 without one.
    pub remoting_port: u32,
    /// When an append counts as done.
    pub flush: FlushMode,
    /// The size at which this node seals a segment when it leads.
    pub segment_bytes: u64,
    /// How often a leader shows that it is alive.
    pub heartbeat: Duration,
    /// Shortest and longest time from the end of a leader's lease until a follower stands for election. The
    /// longest one is also the length of the lease of a silent leader.
    pub election: (Duration, Duration),
    /// The limit for all bulk transfers of this node together: snapshots, segments, backups and the object store. 0 means
    /// no limit. A change takes effect at once.
    pub transfer_bytes_per_second: Arc<AtomicU64>,
    /// Time in which all closed segments are read once, to find damage.
    pub scrub_interval: Duration,
    /// Where old entries lie: a directory, or the URL of a bucket.
    pub tier_to: Option<String>,
    /// Most memory for entries that were fetched from there.
    pub tier_cache_bytes: u64,
    /// Settings that should be the same on all nodes of the group, for operators to compare.
    pub settings: HashMap<String, String>,
    /// The highest feature level that this node has. Nothing newer is written while any member has a lower one.
    pub feature_level: u32,
    /// What to do when the disk fails.
    pub on_fatal: FatalHandler,
}

impl RaftConfig {
    /// This node as the group should have it on record.
    fn own_node(&self, identity: Identity) -> Node {
        Node {
            peer_address: self.own_peer_address(),
            client_address: self.client_address.clone(),
            remoting_port: self.remoting_port,
            volume_id: identity.volume(),
            epoch: identity.epoch,
            feature_level: self.feature_level,
            version: feature_level::VERSION.to_owned(),
            ..Node::default()
        }
    }

    fn own_peer_address(&self) -> String {
        let own = self.members.iter().find(|(id, _)| *id == self.node_id);
        own.map_or_else(String::new, |(_, address)| address.clone())
    }
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The commit log.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The tables, a snapshot or a socket.
    #[error("could not start node: {0}")]
    Io(#[from] io::Error),
    /// The data directory is being filled from a backup, or that was interrupted.
    #[error(
        "{} holds only a part of a backup. Nothing was changed. Wait until `raftmq backup restore` is done; if it \
         was interrupted, delete the directory and restore again",
        .0.display()
    )]
    Restoring(PathBuf),
    /// Another process uses the data directory.
    #[error("{} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// Nothing can be written.
    #[error("the disk of {} is full: make room there", .0.display())]
    DiskFull(PathBuf),
    /// The log is on another disk than the rest.
    #[error(
        "{} is a separate mount. Put the whole data directory on one: files from other nodes cannot be moved to the log, and \
         nobody would notice when its disk is full",
        .0.display()
    )]
    LogApart(PathBuf),
    /// The log lost entries that the tables have.
    #[error(
        "the commit log ends before index {next}, and the tables point to entries up to {applied}: \
         what was flushed is gone. Nothing was changed. This group has no other node that could supply \
         the entries: restore the data directory from a backup, or see what `raftmq cluster recover` can save"
    )]
    LogBehindTables {
        /// Index after the last entry of the log.
        next: u64,
        /// Last applied index.
        applied: u64,
    },
    /// An entry that must be applied cannot be read, and the node has no peer.
    #[error(
        "log entry {index} must be applied, and cannot be read ({why}). Nothing was changed. This group has no other node \
         that could supply it: restore the data directory from a backup, or see what `raftmq cluster recover` can save"
    )]
    EntryLost {
        /// The index of the entry.
        index: u64,
        /// What is wrong with it.
        why: String,
    },
    /// Log and tables are of different groups.
    #[error(
        "the log and the tables are of different groups ({0}). Nothing was deleted, since this group has no other node: \
         put the `log`, `state` and `snapshots` of one group into the data directory"
    )]
    Mixed(String),
    /// The tables cannot be read and cannot be made again.
    #[error(
        "neither the tables in {} nor a snapshot can be read ({why}), and the log does not reach back to its first \
         entry. The log is as it was. This group has no other node to copy from. If a newer version of raftmq wrote \
         them, start that one again; otherwise see what `raftmq cluster recover` can save, with a backup if you have one",
        directory.display()
    )]
    TablesLost {
        /// Where the tables are.
        directory: PathBuf,
        /// What is wrong with them.
        why: String,
    },
    /// The group uses what this version does not know.
    #[error("{0}")]
    TooOld(String),
    /// Raft refused its configuration or its stored state.
    #[error("raft could not start: {0}")]
    Raft(String),
}

impl StartError {
    /// Whether all would be well if the disk had room.
    fn is_full_disk(&self) -> bool {
        match self {
            Self::Io(error) | Self::Log(OpenError::Io(error)) => files::is_full(error),
            Self::DiskFull(_) => true,
            _ => false,
        }
    }
}

/// Everything of a node that its services share.
pub(crate) struct Member {
    pub(crate) config: RaftConfig,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) log: CommitLog,
    pub(crate) shared: Arc<Shared>,
    pub(crate) incoming: Incoming,
    pub(crate) snapshots: SnapshotDirectory,
    pub(crate) segments: Arc<Segments>,
    replica: Arc<tokio::sync::Mutex<Replica>>,
    /// The size at which this node seals a segment when it leads.
    segment_bytes: u64,
    /// While this node leads, the bytes that it has proposed since the last seal.
    unsealed_bytes: AtomicU64,
    /// While this node leads, the matched index of each follower and when it last changed.
    followers: Mutex<BTreeMap<NodeId, (u64, raftmq_env::time::Instant)>>,
    /// The commit index when this node began to catch up as a learner.
    backlog_end: OnceLock<u64>,
    /// Whether this node's state is wrong, and is being rebuilt.
    is_quarantined: AtomicBool,
    /// The members whose state hash was equal to this node's in the last comparison.
    same_state_as: Mutex<Vec<NodeId>>,
    installation: Mutex<Option<install::Installation>>,
    pub(crate) runtime: raftmq_env::task::Handle,
    pub(crate) directory: Directory,
    /// Drawn at each start.
    run_id: u64,
    /// Another node has found this very process where the group expects it. A process with a copy of a
    /// volume must not vote.
    confirmed: AtomicBool,
    /// Another node may be creating a group: it must not count this one as free.
    joining: AtomicBool,
    /// The group has taken this node in, and its log comes.
    admitted: AtomicBool,
    /// One membership change at a time.
    changing: tokio::sync::Mutex<()>,
    /// One node at a time that comes back with another disk.
    replacing: tokio::sync::Mutex<()>,
    heard_leader: Mutex<Option<raftmq_env::time::Instant>>,
    /// Of the logs of all other voters, asked while this one may lack its own end.
    furthest_end: Mutex<Option<LogPosition>>,
    /// Who leads, as the others say, while this node does not belong to the group.
    told_leadership: Mutex<Leadership>,
    /// Wakes the task that publishes who leads when that was told: Raft's metrics of a removed node no longer change.
    was_told: tokio::sync::Notify,
    /// What operators should look at, by who found it.
    trouble: Mutex<BTreeMap<String, String>>,
    /// Why this node must not run.
    refused: Arc<OnceLock<String>>,
    /// Announces that this node is about to hand leadership over: see [`RaftHandle::hand_overs`].
    hand_overs: Mutex<Option<mpsc::Sender<oneshot::Sender<()>>>>,
    /// The node that is about to stop, and since when: this one has let it, as the leader, or it has handed leadership over.
    pub(crate) stopping: Mutex<Option<(NodeId, raftmq_env::time::Instant)>>,
}

type Metrics = openraft::RaftMetrics<TypeConfig>;

impl Member {
    /// What Raft says of itself now.
    fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The part of it that changes only with votes and members.
    fn server_metrics(&self) -> RaftServerMetrics<TypeConfig> {
        self.raft.server_metrics().borrow_watched().clone()
    }

    /// Whether the group counts on what this node's disk holds.
    pub(crate) fn is_member(&self) -> bool {
        self.log.identity().is_member
    }

    /// Whether entries of the group may be stored.
    pub(crate) fn is_admitted(&self) -> bool {
        self.is_member() || self.admitted.load(Ordering::Acquire)
    }

    /// Whether this node may vote.
    pub(crate) fn may_vote(&self) -> bool {
        self.is_member() && self.is_confirmed()
    }

    fn is_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Whether this node may stand for election.
    pub(crate) fn may_lead(&self) -> bool {
        self.may_vote() && !self.log.may_lack_end() && !self.is_quarantined()
    }

    fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::Acquire)
    }

    fn set_quarantined(&self, is_quarantined: bool) {
        self.is_quarantined.store(is_quarantined, Ordering::Release);
        self.raft.runtime_config().elect(self.may_lead());
        self.was_told.notify_one();
    }

    /// From now on this process takes part in elections, if it is a member.
    fn confirm(&self) {
        self.confirmed.store(true, Ordering::Release);
        self.raft.runtime_config().elect(self.may_lead());
    }

    /// Stops Raft and flushes everything, so that the next start applies nothing again.
    async fn stop(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
        // The log first, since the tables must not be ahead of it.
        if let Err(error) = self.log.flush().await {
            tracing::warn!(%error, "could not flush the log");
        } else if let Err(error) = self.shared.store.flush() {
            tracing::warn!(%error, "could not flush the tables");
        }
    }

    /// A leader has sent a sign of life.
    pub(crate) fn hear_leader(&self) {
        *self.heard_leader.lock() = Some(raftmq_env::time::Instant::now());
    }
}

/// A node of a broker group.
pub struct RaftGroup {
    member: Arc<Member>,
    leadership: watch::Receiver<Leadership>,
    threads: Threads,
    /// Of the data directory.
    _lock: raftmq_env::fs::File,
}

impl RaftGroup {
    /// Opens the node's data and takes part in the group as soon as peers are served: a new group is
    /// formed once all founding members are there, an emptied node asks to be taken in again.
    ///
    /// Returns when the local part is up; [`Self::leadership`] tells when there is a leader.
    ///
    /// # Errors
    /// See [`StartError`]. Nothing was changed on disk when the log is corrupt.
    pub fn start(
        config: RaftConfig,
        machine: Box<dyn Apply>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxed, so that openraft is compiled into this crate and not again into each that awaits it.
        Box::pin(Self::open(config, machine))
    }

    async fn open(config: RaftConfig, machine: Box<dyn Apply>) -> Result<Self, StartError> {
        let start::Opened { lock, log, incoming, snapshots, shared, segments, segment_bytes } =
            start::open(&config).await?;
        let own = config.own_node(log.identity());
        // Before anything reads the tables: they may hold what this version does not know.
        let membership = shared.store.membership()?;
        feature_level::check(membership.membership(), config.node_id, &own)
            .map_err(StartError::TooOld)?;
        let refused = Arc::new(OnceLock::new());
        let state_machine = StateMachine::new(shared.clone(), machine, snapshots.clone())?
            .apply_after_flush(log.clone())
            .for_node(config.node_id, own, refused.clone());
        let replica = state_machine.replica.clone();
        let log_store =
            LogStore::new(log.clone(), Some(incoming.clone())).backed_by(segments.clone());

        let threads = Threads::new("raft", RAFT_THREADS)?;
        let runtime = threads.handle().clone();
        let openraft_config = Arc::new(openraft_config(&config)?);
        let directory = Directory::default();
        let network = Network {
            log: log.clone(),
            directory: directory.clone(),
            own_address: config.own_peer_address(),
            damage: Arc::default(),
            unsent: log_store.unsent.clone(),
        };
        let damage = network.damage.subscribe();
        let node_id = config.node_id;
        let starting = runtime.spawn(async move {
            Raft::new(node_id, openraft_config, network, log_store, state_machine).await
        });
        // Raft reads entries at its start, and waits for a peer that has the corrupt ones.
        let raft = EarlyEntries::new(&config, &segments, shared.applied().next_index())
            .serve_during(starting)
            .await
            .map_err(|error| StartError::Raft(error.to_string()))?
            .map_err(|error| StartError::Raft(error.to_string()))?;

        let member = Arc::new(Member {
            config,
            raft,
            log,
            shared,
            incoming,
            snapshots,
            segments,
            replica,
            segment_bytes,
            unsealed_bytes: AtomicU64::new(0),
            followers: Mutex::default(),
            backlog_end: OnceLock::new(),
            is_quarantined: AtomicBool::new(false),
            same_state_as: Mutex::default(),
            installation: Mutex::new(None),
            runtime: runtime.clone(),
            directory,
            run_id: rand::random(),
            confirmed: AtomicBool::new(false),
            joining: AtomicBool::new(false),
            admitted: AtomicBool::new(false),
            changing: tokio::sync::Mutex::default(),
            replacing: tokio::sync::Mutex::default(),
            heard_leader: Mutex::default(),
            furthest_end: Mutex::default(),
            told_leadership: Mutex::default(),
            was_told: tokio::sync::Notify::new(),
            trouble: Mutex::default(),
            refused,
            hand_overs: Mutex::default(),
            stopping: Mutex::default(),
        });
        let leadership = leadership::watch(member.clone());
        runtime.spawn(bootstrap::belong(member.clone()));
        runtime.spawn(lost_mark::settle(member.clone()));
        runtime.spawn(membership::reconcile(member.clone()));
        member.segments.request_survey();
        runtime.spawn(segments::repair_forever(member.segments.clone()));
        runtime
            .spawn(segments::scrub_forever(member.segments.clone(), member.config.scrub_interval));
        runtime.spawn(watchdog::watch_disk(member.clone()));
        runtime.spawn(spare::watch(member.clone()));
        runtime.spawn(install::tidy(member.clone()));
        runtime.spawn(rebuild::verify_forever(member.clone(), damage));
        Ok(Self { member, leadership, threads, _lock: lock })
    }

    /// Serves peers on `listener`: Raft's own messages, and `extra_services`, which the nodes of the
    /// application ask of each other. Of at most `connections_max` connections, those that carry Raft's
    /// messages are the last to go.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub fn serve_peers(
        &self,
        listener: raftmq_env::net::Listener,
        connections_max: usize,
        extra_services: Routes,
    ) -> io::Result<()> {
        let service = PeerServer::new(PeerService::new(self.member.clone()))
            .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let _inside = self.member.runtime.enter();
        let incoming = raftmq_env::net::incoming(listener, connections_max)?;
        self.member.runtime.spawn(async move {
            let served = tonic::transport::Server::builder()
                // Each call that waits for messages at another node is one.
                .max_concurrent_streams(Some(STREAMS_MAX))
                .http2_max_pending_accept_reset_streams(Some(STREAMS_MAX as usize))
                .initial_stream_window_size(8 << 20)
                .initial_connection_window_size(16 << 20)
                .http2_keepalive_interval(Some(Duration::from_secs(2)))
                .http2_keepalive_timeout(Some(Duration::from_secs(3)))
                .add_routes(extra_services)
                .add_service(raftmq_env::net::of_this_node(service))
                .serve_with_incoming(incoming)
                .await;
            if let Err(error) = served {
                tracing::error!(%error, "peers are no longer served");
            }
        });
        Ok(())
    }

    /// Who leads, as this node knows it.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// A clonable handle for everything but ending the node.
    pub fn handle(&self) -> RaftHandle {
        RaftHandle { member: self.member.clone() }
    }

    /// Ends the node: stops Raft and closes the tables. Leadership was handed over before.
    pub async fn shutdown(self) {
        let Self { member, threads, .. } = self;
        let until_full = async {
            while member.full_disk().is_none() {
                tokio::time::sleep(files::FULL_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            // Raft and the log would wait for room.
            () = until_full => tracing::warn!("the disk is full: stopping without a last flush"),
            () = member.stop() => (),
        }
        // The background tasks read the tables.
        drop(threads);
        // RocksDB must not be closed by a thread that lives on while the process exits.
        member.shared.store.close();
    }
}

/// What the broker does with its group. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    member: Arc<Member>,
}

impl RaftHandle {
    /// The tables.
    pub fn store(&self) -> &StateStore {
        &self.member.shared.store
    }

    /// How far this replica is.
    pub fn applied(&self) -> Applied {
        self.member.shared.applied()
    }

    /// Memory that caches and tables use: component, bytes.
    pub fn memory(&self) -> [(&'static str, u64); 4] {
        let Member { log, shared, segments, .. } = &*self.member;
        [
            ("newest_entries", log.tail_bytes() as u64),
            ("read_entries", shared.recent.bytes() as u64),
            ("old_entries", segments.objects.cached_bytes()),
            ("tables", shared.store.memory_bytes()),
        ]
    }

    /// The commit log, for retention.
    pub fn log(&self) -> &CommitLog {
        &self.member.log
    }

    /// Asks the most up-to-date follower, or `to`, to lead, and waits until this node does not lead.
    /// Does nothing on a node that does not lead.
    ///
    /// # Errors
    /// Nobody can take over, or the hand-over did not happen in time.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<(), String> {
        leadership::transfer(&self.member, to).await
    }

    /// Receives a sender each time before this node hands leadership over, whatever the reason. The hand-over waits a short
    /// time for that sender to be dropped, so that what only this leader knows can be written to the log. For one receiver.
    pub fn hand_overs(&self) -> mpsc::Receiver<oneshot::Sender<()>> {
        let (sender, receiver) = mpsc::channel(1);
        *self.member.hand_overs.lock() = Some(sender);
        receiver
    }

    /// Whether the group has taken this node in. Until then it may lack anything, as after the loss of its disk.
    pub fn is_member(&self) -> bool {
        self.member.is_member()
    }

    /// Returns whether this node's state differs from that of its group, and is being rebuilt. The node must then
    /// serve nothing from its own state.
    pub fn is_quarantined(&self) -> bool {
        self.member.is_quarantined()
    }

    /// Returns the entries that this node could obtain from no member and no object at its last attempt, and whose
    /// loss has not been accepted.
    pub async fn unavailable_entries(&self) -> Vec<std::ops::Range<u64>> {
        let mut unavailable = self.member.segments.unavailable();
        if unavailable.is_empty() {
            return unavailable;
        }
        self.look_up(move |store| {
            let manifest = store.manifest();
            unavailable.retain(|it| {
                let is_accepted = manifest
                    .next_lost(it.start)
                    .is_some_and(|lost| lost.start <= it.start && it.end <= lost.end);
                !is_accepted && it.end > manifest.first_index()
            });
            unavailable
        })
        .await
    }

    /// The id of the group; 0 while this node belongs to none.
    pub fn broker_group_id(&self) -> u64 {
        self.member.log.identity().group_id
    }

    /// Waits until a majority has confirmed that this node still leads and everything committed before
    /// this call is applied here: a read that follows is not stale.
    ///
    /// # Errors
    /// Why it could not be confirmed.
    pub async fn confirm_leadership(&self) -> Result<(), String> {
        let confirmed = self.member.raft.ensure_linearizable(ReadPolicy::ReadIndex).await;
        confirmed.map(drop).map_err(|error| match error {
            // Its text lists every field of every member.
            RaftError::APIError(_) => "no majority of its nodes confirms that it leads".to_owned(),
            RaftError::Fatal(fatal) => fatal.to_string(),
        })
    }

    /// Hands leadership over if this node has it and somebody can take it.
    pub async fn hand_over(&self) {
        if self.members().iter().filter(|member| member.voter).count() > 1
            && let Err(error) = self.transfer_leader(None).await
        {
            tracing::warn!(error, "leadership was not handed over; the others will elect");
        }
    }

    /// Resolves when Raft has stopped on its own, with the reason.
    pub async fn failed(&self) -> RaftEnd {
        // The full metrics change with each entry and tick; these only with votes and members.
        let mut metrics = self.member.raft.server_metrics();
        while WatchReceiver::changed(&mut metrics).await.is_ok() {}
        if let Some(why) = self.member.refused.get() {
            return RaftEnd::Refused(why.clone());
        }
        let fatal = self.member.metrics().running_state.err().map(|fatal| fatal.to_string());
        RaftEnd::Failed(fatal.unwrap_or_else(|| "raft has ended".to_owned()))
    }
}

/// Why a node takes no part in its group any more. Its process must end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftEnd {
    /// The group cannot have it: another process has its node id, or its version is too old.
    #[error("{0}")]
    Refused(String),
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
        enable_pre_vote: Some(true),
        // Entries are batches of up to 1 MiB; the reader bounds an append in bytes.
        max_payload_entries: 256,
        // Whoever lets Raft forget entries asks for a snapshot first (`reclaim`).
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Not before `Member::confirm`.
        enable_elect: false,
        // A leader that restarts asks for votes: its state may be behind what it had acknowledged.
        enable_leader_restore: Some(false),
        backoff: "50ms 100ms 200ms ...1s".to_owned(),
        // A member that comes back with another disk keeps its node id. It is a learner then, and messages
        // name the disk for which they are. An older copy of a disk takes a new id when it finds that its epoch is
        // behind the recorded one (`bootstrap`).
        allow_log_reversion: Some(true),
        ..Default::default()
    }
    .validate()
    .map_err(|error| StartError::Raft(error.to_string()))
}

/// Tells the files of groups with different names apart.
pub(crate) fn group_hash(cluster: &str, group: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(format!("{cluster}/{group}").as_bytes())
}
