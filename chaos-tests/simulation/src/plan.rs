//! Derives the parameters of a simulation run from its seed: sizes, timings and enabled faults.
//!
//! This is swarm testing (Groce et al., ISSTA 2012). Each seed omits some features and fault kinds
//! and skews some parameters, because a fixed mix would hide bugs that appear only when a fault is
//! absent or rare.

mod directed;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use raftmq_broker::{Config, Timing};
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub use self::directed::{DIRECTED, DirectedPlan};
use crate::loss::Loss;

/// The only node in the preferred zone of the plan `zones`.
pub const PREFERRED_NODE: u64 = 3;
/// The `leader_return_delay` setting.
pub const RETURN_DELAY: Duration = Duration::from_secs(3);
/// The round trip between any two nodes in the plan `latency`.
pub const ROUND_TRIP_US: u64 = 10_000;
/// The capacity of each disk with [`Feature::SmallDisks`].
pub const SMALL_DISK_BYTES: u64 = 16 << 20;
/// The duration of a healthy flush in the plan `latency`. It is the resolution of the virtual clock.
const FLUSH_US: u64 = 1_000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed; its host keeps running.
    Kill,
    /// A host loses power between two arbitrary disk operations.
    PowerCut,
    /// All hosts lose power at once.
    PowerCutAll,
    /// A process stalls for a while.
    Pause,
    /// A process stalls for longer than the lease of its claims lasts.
    LongPause,
    /// A node is isolated from the others, in one or both directions.
    Isolate,
    /// The network is partitioned into two sets of nodes.
    Partition,
    /// Links drop and delay packets.
    BadLinks,
    /// A disk flushes slowly.
    SlowDisk,
    /// A disk completes no flush for a while.
    HungDisk,
    /// A flush fails.
    FailedFlush,
    /// The leader is requested to transfer leadership.
    Transfer,
    /// A wall clock jumps.
    Clock,
    /// A node is down for a long time.
    LongOutage,
    /// All nodes are down for one to three weeks.
    StopForWeeks,
    /// A bit flips on the disk of a stopped node.
    BitFlip,
    /// A node restarts with an empty disk.
    EmptyDisk,
    /// A node restarts with an empty disk, and its connections break during a slow snapshot
    /// installation.
    InterruptedInstall,
    /// A node restarts with an empty disk and crashes while it installs a snapshot.
    KilledInstall,
    /// A node restarts with an empty disk that is too small for two copies of the data.
    SmallDisk,
    /// A node restarts with an empty disk and catches up over a slow link while clients keep
    /// running.
    SlowJoin,
    /// A node restarts with an empty disk, and reads hang on the node that sends it the snapshot.
    HungSource,
    /// A disk loses data while its node is down.
    DataLoss(Loss),
    /// A node with a corrupt old entry becomes the leader, and another node needs that entry.
    CorruptSource,
    /// All nodes stop, and two restart long before the others. Each of the two has a corrupt log
    /// entry that it must fetch from the other.
    CorruptPair,
    /// All disks become slow for the rest of `Plan::fault_phase`, and the leader is killed.
    SlowDisks,
    /// Snapshots become so slow that retention times out waiting for the one that it needs before
    /// it can delete segments.
    SlowSnapshots,
    /// The leader builds a snapshot while it slowly reads the entries that a returning follower
    /// lacks.
    SlowReads,
    /// A second process claims a member's node id, with an empty disk and a different address.
    DuplicateNodeId,
    /// A node with a new id replaces a member, which may be dead.
    Replace,
    /// One entry is corrupt on all nodes, and an operator accepts the loss of its messages.
    LostEntry,
    /// A node's state diverges from the state of the other nodes.
    Diverge,
    /// The object store completes no write for a while.
    HungObjectStore,
    /// All nodes stop, and an operator recovers the group from some of their disks.
    Recover,
    /// All disks are lost, and an operator restores the last backup.
    Restore,
    /// A fault during which the group must stay available and keep the right time.
    Gray(GrayFault),
    /// Clients fill the write-back cache, and send entries that are large enough to be pipelined.
    Burst,
    /// A disk reads slowly, stutters, takes seconds for a snapshot, or has a hung state store.
    StalledDisk,
    /// All processes of a broker group are killed.
    KillBrokerGroup,
    /// A broker group is cut off from another one, from all others, or from the name servers.
    PartitionBrokerGroup,
    /// The links between a broker group and the others are slow, lossy or cut in one direction.
    BadLinksBetweenGroups,
    /// One or both name servers are down.
    KillNameServers,
    /// The ownership of the catalog is transferred.
    TransferCatalog,
    /// All nodes of a broker group restart at new addresses.
    ChangeAddresses,
    /// A restored and modified test copy of a broker group connects to the name servers.
    TestCopy,
    /// The catalog's owner is cut off, and the operator promotes another broker group.
    IsolatedOwner,
    /// The link between the sites of a broker group is slow or broken.
    SiteLink,
    /// The active site is lost. The operator promotes the standby, and makes the lost site rejoin.
    LoseSite,
}

/// A long, partial failure. Unless it says otherwise, it affects only the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrayFault {
    /// Links drop large packets in one direction.
    LargePacketLoss,
    OneWayPartition,
    /// The leader reaches too few followers, but still renews their leases.
    PartialPartition,
    /// Links delay packets by more than a heartbeat interval.
    DistantLeader,
    HungLog,
    StutteringDisk,
    HungStateStore,
    /// The process freezes repeatedly, each time for less than the election timeout.
    StutteringProcess,
    /// All disks are slow, which is no reason to replace the leader.
    EquallySlowDisks,
    /// One clock is wrong by up to 400 days.
    WrongClock,
    /// All clocks jump by up to 400 days, and are then corrected.
    ClockStep,
    /// A follower applies entries slowly, and the leader dies once that follower has a backlog.
    SlowApplier,
}

impl GrayFault {
    const ALL: [Self; 12] = [
        Self::LargePacketLoss,
        Self::OneWayPartition,
        Self::PartialPartition,
        Self::DistantLeader,
        Self::HungLog,
        Self::StutteringDisk,
        Self::HungStateStore,
        Self::StutteringProcess,
        Self::EquallySlowDisks,
        Self::WrongClock,
        Self::ClockStep,
        Self::SlowApplier,
    ];
}

/// A feature or an admin operation that a seed may enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    Tiering,
    ShortRetention,
    Compaction,
    DelayedMessages,
    HalfMessages,
    LiteTopics,
    Backups,
    NodeReplacement,
    BitFlips,
    /// Restores need [`Self::Backups`] too.
    RestoreOrRecover,
    GrayFailures,
    Bursts,
    PushConsumers,
    /// Topics keep their messages beyond the retention.
    KeptTopics,
    /// Transacted consumers run on the nodes.
    Transactions,
    /// The operator creates, changes and deletes topics, consumer groups and users.
    CatalogChanges,
    /// The operator moves topics and drains broker groups. This needs several broker groups.
    Moves,
    /// Two topics have queues in two broker groups, if there are several.
    SpreadTopics,
    /// The group prefers a zone for its leader. Only the plan `zones` enables this.
    Zones,
    /// The latency of sends and pulls is checked before any fault. Only the plan `latency` enables this.
    Latency,
    /// A backlog fills the disks before each fault. Only the plan `full-disk` enables this.
    SmallDisks,
    /// A consumer sends messages back. Only the plan `send-backs` enables this.
    SendBacks,
    /// A second consumer group is absent during the faults. Only the plan `absent-consumers` enables this.
    AbsentConsumers,
    /// A user makes changes, which the audit trail must record. Only the plan `audit` enables this.
    Audit,
}

impl Feature {
    const ALL: [Self; 15] = [
        Self::CatalogChanges,
        Self::SpreadTopics,
        Self::Tiering,
        Self::ShortRetention,
        Self::Compaction,
        Self::DelayedMessages,
        Self::HalfMessages,
        Self::LiteTopics,
        Self::Backups,
        Self::NodeReplacement,
        Self::BitFlips,
        Self::RestoreOrRecover,
        Self::GrayFailures,
        Self::Bursts,
        Self::PushConsumers,
    ];
}

impl Fault {
    /// The faults that need several broker groups.
    const BETWEEN_GROUPS: &[Self] = &[
        Self::KillBrokerGroup,
        Self::PartitionBrokerGroup,
        Self::BadLinksBetweenGroups,
        Self::KillNameServers,
        Self::ChangeAddresses,
        Self::TransferCatalog,
    ];

    /// Returns whether the fault can also hit a broker group of one node.
    pub fn suits_single_node(self) -> bool {
        use Fault::*;
        Self::BETWEEN_GROUPS.contains(&self)
            || self.replaces_broker_group()
            || [
                Kill,
                PowerCut,
                PowerCutAll,
                Pause,
                LongPause,
                SlowDisk,
                HungDisk,
                StalledDisk,
                FailedFlush,
                LongOutage,
                HungObjectStore,
                Burst,
                SiteLink,
            ]
            .contains(&self)
    }

    /// Returns whether the fault waits until every node has its role, which a site switch changes.
    pub fn needs_healthy_group(self) -> bool {
        matches!(self, Self::BitFlip | Self::EmptyDisk)
    }

    /// Returns whether the fault may need a promotion, which discards concurrent catalog changes.
    pub fn replaces_broker_group(self) -> bool {
        matches!(self, Self::Recover | Self::Restore | Self::TestCopy | Self::IsolatedOwner)
    }

    /// The basic faults, from which every seed picks a subset.
    pub const BASIC: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::Pause,
        Self::Isolate,
        Self::Partition,
        Self::BadLinks,
        Self::SlowDisk,
        Self::HungDisk,
        Self::FailedFlush,
        Self::Transfer,
        Self::Clock,
        Self::LongOutage,
        Self::BitFlip,
        Self::EmptyDisk,
    ];
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    seed: u64,
    /// The enabled features.
    pub features: Vec<Feature>,
    /// The age at which retention deletes messages. Zero means no limit.
    pub retention: Duration,
    /// The age at which a segment moves to the object store, with [`Feature::Tiering`].
    pub tier_after: Duration,
    /// The number of nodes of each broker group. At least one broker group is replicated.
    pub group_sizes: Vec<u64>,
    /// The number of further nodes in a second site, up to the size of each broker group.
    pub standby_size: u64,
    /// The duration of the part of the run in which faults are injected.
    pub fault_phase: Duration,
    /// The enabled faults. A fault that is listed more than once is chosen more often.
    pub faults: Vec<Fault>,
    /// The minimum and maximum pause between two faults, in milliseconds.
    pub between_faults_ms: (u64, u64),
    /// The minimum and maximum duration of a fault, in milliseconds.
    pub fault_ms: (u64, u64),
    /// The Raft heartbeat interval and election timeouts.
    pub timing: Timing,
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// The log size that retention keeps. 0 means no limit.
    pub retention_bytes: u64,
    /// The interval at which retention looks for messages to delete.
    pub retention_interval: Duration,
    /// The minimum and maximum latency of a healthy link, in microseconds.
    pub delay_us: (u64, u64),
    /// The minimum and maximum latency of a healthy flush, in microseconds.
    pub flush_us: (u64, u64),
    /// The number of producers.
    pub producers: u64,
    /// The number of consumers.
    pub consumers: u64,
    /// The minimum and maximum pause of a producer between two sends, in milliseconds.
    pub think_ms: (u64, u64),
    /// The maximum size of a message body.
    pub body_bytes_max: usize,
    /// The maximum number of messages per send.
    pub messages_max: usize,
    /// The number of queues per topic.
    pub queue_count: u32,
    /// Whether the consumer group receives each message group in order.
    pub fifo: bool,
    /// The maximum number of files and connections that a process may have open.
    pub open_files_max: u64,
    /// Whether each message body embeds a validly encoded log entry (frame), which crash recovery
    /// must not mistake for a real one.
    pub frames_in_bodies: bool,
}

impl Plan {
    /// Returns the plan for `seed`, modified by the directed plan called `name`. Without a name, two
    /// of three seeds use "swarm". Without a `group_count`, the seed chooses one.
    ///
    /// # Errors
    /// Fails if no directed plan is called `name`.
    pub fn new(seed: u64, name: Option<&str>, group_count: Option<usize>) -> anyhow::Result<Self> {
        let mut rng = ChaCha8Rng::seed_from_u64(!seed);
        let name = name.or(rng.random_ratio(2, 3).then_some("swarm"));
        let is_candidate = |directed: &&DirectedPlan| match name {
            Some(name) => directed.name == name,
            None => group_count.is_none_or(|count| directed.group_counts.contains(&count)),
        };
        let directed = DIRECTED.iter().filter(is_candidate).choose(&mut rng);
        let directed = directed.with_context(|| format!("unknown plan: {name:?}"))?;
        let counts = directed.group_counts;
        let group_count = group_count.unwrap_or(counts[rng.random_range(0..counts.len())]);
        let mut plan = Self::from_seed(seed);
        if group_count > 1 {
            // Most broker groups have one node, which keeps a run short.
            plan.group_sizes =
                (0..group_count).map(|_| if rng.random_ratio(1, 4) { 3 } else { 1 }).collect();
            plan.group_sizes[rng.random_range(0..group_count)] = 3;
        }
        (directed.apply)(&mut plan);
        plan.resolve_conflicts();
        Ok(plan)
    }

    pub fn has_several_groups(&self) -> bool {
        self.group_sizes.len() > 1
    }

    /// Returns whether no size limit deletes the messages that a subscription has not consumed.
    pub fn keeps_backlogs(&self) -> bool {
        self.retention_bytes == 0 || self.has(Feature::Tiering)
    }

    /// Returns whether a recovery or a restore may go back in time. It would undo committed
    /// transactions, and the import of a topic that its source has already deleted.
    pub fn allows_rollback(&self) -> bool {
        !self.has(Feature::Moves) && !self.has(Feature::Transactions)
    }

    /// Turns off the combinations that cannot work.
    fn resolve_conflicts(&mut self) {
        if !self.has_several_groups() {
            self.features.retain(|feature| *feature != Feature::Moves);
            self.faults.retain(|fault| {
                !Fault::BETWEEN_GROUPS.contains(fault)
                    && !matches!(fault, Fault::TestCopy | Fault::IsolatedOwner)
            });
        }
        if self.has(Feature::KeptTopics) || self.has(Feature::Transactions) {
            self.retention = self.retention.max(Duration::from_secs(10));
        }
        if self.has(Feature::Transactions) {
            // An accepted loss removes the outputs of committed transactions.
            self.faults.retain(|fault| *fault != Fault::LostEntry);
            self.faults.extend([Fault::Kill, Fault::LongPause]);
        }
        if self.has(Feature::Transactions) && self.has(Feature::Moves) && !self.keeps_backlogs() {
            // The inputs never expire, and a broker group that they fill accepts no move.
            self.retention_bytes = 0;
        }
    }

    /// Returns whether `feature` is enabled.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Enables each feature with a probability of one half, and adds the faults that belong to it.
    fn swarm(&mut self) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed.rotate_left(32));
        self.features = Feature::ALL.into_iter().filter(|_| rng.random_bool(0.5)).collect();
        // These two features restrict the faults, so they are rarer.
        let rare = [Feature::KeptTopics, Feature::Transactions];
        self.features.extend(rare.into_iter().filter(|_| rng.random_bool(0.25)));
        if self.has_several_groups() {
            self.faults.extend(Fault::BETWEEN_GROUPS.iter().filter(|_| rng.random_bool(0.5)));
            if rng.random_bool(0.7) {
                self.features.push(Feature::Moves);
            }
        }
        self.tier_after = Duration::from_secs(rng.random_range(0..8));
        if self.has(Feature::ShortRetention) {
            self.retention = Duration::from_secs(rng.random_range(8..20));
            // A size limit may delete messages of any age, so with one the run could not check that
            // no message is deleted too early.
            self.retention_bytes = 0;
        }
        self.segment_bytes = self.segment_bytes.min(16 << 10);
        self.retention_bytes = self.retention_bytes.min(8 * self.segment_bytes);
        let gray = [(); 3]
            .map(|()| Fault::Gray(GrayFault::ALL[rng.random_range(0..GrayFault::ALL.len())]));
        let mut faults = Vec::new();
        for feature in &self.features {
            faults.extend_from_slice(match feature {
                Feature::GrayFailures => &gray[..],
                Feature::Bursts => &[Fault::Burst],
                Feature::Moves => &[Fault::StalledDisk],
                Feature::CatalogChanges => &[Fault::TestCopy, Fault::IsolatedOwner],
                Feature::Tiering => &[Fault::HungObjectStore],
                Feature::NodeReplacement => {
                    &[Fault::Replace, Fault::DataLoss(Loss::StateAndSnapshots)]
                }
                Feature::BitFlips => {
                    &[Fault::DataLoss(Loss::OldEntry), Fault::LostEntry, Fault::Diverge]
                }
                Feature::RestoreOrRecover if self.has(Feature::Backups) => {
                    &[Fault::Recover, Fault::Restore]
                }
                Feature::RestoreOrRecover => &[Fault::Recover],
                _ => &[],
            });
        }
        self.faults.extend(faults);
    }

    fn restrict_faults(&mut self, faults: &[Fault]) {
        self.faults = faults.to_vec();
    }

    /// Enables size-based retention, so that a wiped node needs a snapshot.
    fn enable_trimming(&mut self) {
        self.set_moderate_load();
        self.segment_bytes = 16 << 10;
        self.retention_bytes = 6 * self.segment_bytes;
    }

    /// Disables retention and uses small segments, so that the log has many of them.
    fn disable_trimming(&mut self) {
        self.set_moderate_load();
        self.segment_bytes = 4 << 10;
        self.retention_bytes = 0;
    }

    /// Configures a load of about 20 KB/s.
    fn set_moderate_load(&mut self) {
        self.fault_phase = Duration::from_secs(30);
        self.producers = 2;
        self.think_ms = (50, 200);
        self.messages_max = 1;
        self.body_bytes_max = 2500;
    }

    fn from_seed(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut pick = |choices: &[u64]| choices[rng.random_range(0..choices.len())];
        let node_count = pick(&[3, 3, 3, 5]);
        let chaos = Duration::from_secs(pick(&[30, 45, 60]));
        let between = pick(&[300, 1000, 3000]);
        let fault_ms = pick(&[200, 1500, 4000]);
        let election = pick(&[300, 450, 900]);
        let segment_bytes = pick(&[4 << 10, 16 << 10, 128 << 10]);
        let retention_bytes = segment_bytes * pick(&[0, 0, 3, 8]);
        let delay = pick(&[50, 300, 2000]);
        let flush = pick(&[100, 1000, 8000]);
        let producers = pick(&[2, 4, 6]);
        let consumers = pick(&[1, 2, 3]);
        let think = pick(&[150, 500, 1500]);
        let body_bytes_max = pick(&[20, 300, 2500]) as usize;
        let messages_max = pick(&[1, 1, 4]) as usize;
        let queue_count = pick(&[1, 2, 5]) as u32;
        // Enable each fault with a probability of one half, but always at least one fault.
        let mut faults: Vec<Fault> =
            Fault::BASIC.iter().copied().filter(|_| rng.random_bool(0.5)).collect();
        if faults.is_empty() {
            faults.push(Fault::Kill);
        }
        Self {
            seed,
            features: vec![Feature::DelayedMessages, Feature::HalfMessages],
            retention: Duration::ZERO,
            tier_after: Duration::ZERO,
            group_sizes: vec![node_count],
            standby_size: 0,
            fault_phase: chaos,
            faults,
            between_faults_ms: (between / 10, between),
            fault_ms: (fault_ms / 10, fault_ms),
            timing: Timing {
                heartbeat: Duration::from_millis(election / 3),
                election_min: Duration::from_millis(election),
                election_max: Duration::from_millis(election * 5 / 3),
            },
            segment_bytes,
            retention_bytes,
            retention_interval: Duration::from_secs(2),
            delay_us: (delay / 2, delay),
            flush_us: (flush / 4, flush),
            producers,
            consumers,
            think_ms: (think / 4, think),
            body_bytes_max,
            messages_max,
            queue_count,
            fifo: rng.random_bool(0.5),
            open_files_max: u64::MAX,
            frames_in_bodies: false,
        }
    }
}
