//! What a seed stands for: sizes, timings and which faults may happen.
//!
//! Swarm testing (Groce et al., ISSTA 2012): each seed leaves out some features and kinds of faults, and stretches some parameters, so that no
//! fixed mixture hides what only shows without a certain fault, or with few of them.

use std::time::Duration;

use raftmq_broker::FlushMode;
use raftmq_broker::Timing;
use rand::Rng;
use rand::SeedableRng;
use rand::seq::IteratorRandom;
use rand_chacha::ChaCha8Rng;

use crate::loss::Loss;

/// One kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A process is killed; its host keeps running.
    Kill,
    /// A host loses power, between any two changes of its disk.
    PowerCut,
    /// All hosts lose power at once.
    PowerCutAll,
    /// A process stalls for a while.
    Pause,
    /// A node is cut off from the others, in both directions or one.
    CutOff,
    /// Two groups of nodes cannot reach each other.
    Split,
    /// Links lose packets and are slow.
    BadLinks,
    /// Flushes of a disk take long.
    SlowDisk,
    /// A disk does not flush at all for a while.
    HungDisk,
    /// A flush fails.
    FailedFlush,
    /// The leader is asked to hand over.
    Transfer,
    /// A wall clock jumps.
    Clock,
    /// A node is away for long.
    Away,
    /// A bit on the disk of a stopped node flips.
    Damage,
    /// A node comes back with an empty disk.
    EmptyDisk,
    /// The same, and its connections break while it installs a snapshot, which takes long.
    InterruptedInstall,
    /// The same, and its process dies while it installs a snapshot.
    KilledInstall,
    /// The same, and the disk has room for the data, but not twice.
    SmallDisk,
    /// The same over a slow link, while clients keep running.
    SlowJoin,
    /// The same, and the disk from which its snapshot comes reads nothing more.
    HungSource,
    /// A disk loses something while its node is down.
    Loses(Loss),
    /// An old entry of a node is damaged, it leads, and another node needs the entry.
    DamagedSource,
    /// All nodes stop, and only two start again, each of which needs entries that the other one has.
    DamagedPair,
    /// All disks are slow from here on, and leaders die.
    SlowDisks,
    /// Snapshots take longer than a round of retention waits for them.
    SlowSnapshots,
    /// The leader reads slowly what a follower lacks that was away, and builds a snapshot.
    SlowReads,
    /// A second process takes itself for a member, with an empty disk and another address.
    Stray,
    /// A node with a new id replaces a member, which may be dead.
    Replace,
    /// The same entry is corrupt on all nodes, and an operator accepts its loss.
    LostEntry,
    /// A node's state becomes different from that of the others.
    Diverge,
    /// The object store completes no write for a while.
    HungStore,
    /// All nodes stop, and an operator recovers the group from some of their disks.
    Recover,
    /// All disks are lost, and an operator restores the last backup.
    Restore,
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
}

impl Feature {
    const ALL: [Self; 10] = [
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
    ];
}

impl Fault {
    /// What every seed chooses from.
    pub const ALL: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::PowerCutAll,
        Self::Pause,
        Self::CutOff,
        Self::Split,
        Self::BadLinks,
        Self::SlowDisk,
        Self::HungDisk,
        Self::FailedFlush,
        Self::Transfer,
        Self::Clock,
        Self::Away,
        Self::Damage,
        Self::EmptyDisk,
    ];
}

/// A run.
#[derive(Clone, Debug)]
pub struct Plan {
    seed: u64,
    /// The enabled features.
    pub features: Vec<Feature>,
    /// The age at which retention deletes messages. Zero means no limit.
    pub retention: Duration,
    /// The age at which a segment moves to the object store, with [`Feature::Tiering`].
    pub tier_after: Duration,
    /// Nodes of the group.
    pub node_count: u64,
    /// How long the fault phase lasts.
    pub chaos: Duration,
    /// Which happen; some more often than others.
    pub faults: Vec<Fault>,
    /// Pause between two faults, milliseconds: shortest, longest.
    pub between_faults_ms: (u64, u64),
    /// How long a fault lasts, milliseconds: shortest, longest.
    pub fault_ms: (u64, u64),
    /// Raft's timing.
    pub timing: Timing,
    /// Size of a segment.
    pub segment_bytes: u64,
    /// What retention keeps; 0: everything.
    pub retention_bytes: u64,
    /// How often it looks.
    pub retention_interval: Duration,
    /// Time on healthy links, microseconds: shortest, longest.
    pub delay_us: (u64, u64),
    /// Time of a healthy flush, microseconds: shortest, longest.
    pub flush_us: (u64, u64),
    /// Clients that send.
    pub producers: u64,
    /// Clients that receive.
    pub consumers: u64,
    /// Pause of a producer between two sends, milliseconds: shortest, longest.
    pub think_ms: (u64, u64),
    /// Longest body.
    pub body_bytes_max: usize,
    /// Messages of one send, at most.
    pub messages_max: usize,
    /// Queues of the topic.
    pub queue_count: u32,
    /// The consumer group gets the messages of a message group in order.
    pub fifo: bool,
    /// When a send is acknowledged.
    pub flush: FlushMode,
    /// Files and connections that a process may have open.
    pub open_files_max: u64,
    /// Bodies contain entries as the log holds them.
    pub frames_in_bodies: bool,
}

/// A plan that goes for one kind of fault, whatever the seed says of it.
pub struct Directed {
    /// For the command line.
    pub name: &'static str,
    /// What is to hold.
    pub holds: &'static str,
    /// The product has this fault: only runs that ask for the plan have it. Otherwise seeds choose it.
    pub open: bool,
    change: fn(&mut Plan),
}

/// All directed plans.
pub const DIRECTED: &[Directed] = &[
    Directed {
        name: "swarm",
        holds: "any combination of features, admin operations and faults keeps every acknowledged message",
        open: false,
        change: Plan::swarm,
    },
    Directed {
        name: "interrupted-install",
        holds: "a snapshot whose transfer breaks while it is installed brings all messages",
        open: false,
        change: |plan| {
            plan.only(&[Fault::InterruptedInstall]);
            plan.trims();
        },
    },
    Directed {
        name: "killed-install",
        holds: "a node that dies while it installs a snapshot starts again",
        open: false,
        change: |plan| {
            plan.only(&[Fault::KilledInstall]);
            plan.trims();
        },
    },
    Directed {
        name: "small-disk",
        holds: "an emptied node needs no room for a second copy",
        open: false,
        change: |plan| {
            plan.only(&[Fault::SmallDisk]);
            plan.trims();
        },
    },
    Directed {
        name: "slow-join",
        holds: "an emptied node is taken in again while clients go on",
        open: false,
        change: |plan| {
            plan.only(&[Fault::SlowJoin]);
            plan.trims();
        },
    },
    Directed {
        name: "hung-source",
        holds: "an emptied node gives up a source whose disk hangs, and takes another one",
        open: false,
        change: |plan| {
            plan.only(&[Fault::HungSource]);
            plan.trims();
        },
    },
    Directed {
        name: "lost-log",
        holds: "a node that lost what it promised does not go on as a voter",
        open: false,
        change: |plan| {
            let losses = [Loss::NewestSegment, Loss::Log, Loss::LogAndTables, Loss::Vote];
            plan.only(&losses.map(Fault::Loses));
        },
    },
    Directed {
        name: "lost-old-segments",
        holds: "a node that lost old messages gets them again",
        open: false,
        change: |plan| {
            plan.only(&[Fault::Loses(Loss::OldSegments)]);
            plan.keeps_all();
        },
    },
    Directed {
        name: "lost-tables",
        holds: "a node makes its tables again when they are lost, in part or whole, or copies others",
        open: false,
        change: |plan| {
            let losses = [Loss::Tables, Loss::SomeTables, Loss::TablesAndSnapshots];
            plan.only(&losses.map(Fault::Loses));
            plan.trims();
        },
    },
    Directed {
        name: "lost-mark",
        holds: "a node that lost nothing but the mark of its log goes on",
        open: false,
        change: |plan| plan.only(&[Fault::Loses(Loss::Mark)]),
    },
    Directed {
        name: "damaged-footer",
        holds: "a node starts when only a footer is damaged",
        open: false,
        change: |plan| {
            plan.only(&[Fault::Loses(Loss::Footer)]);
            plan.keeps_all();
        },
    },
    Directed {
        name: "frame-in-body",
        holds: "a node starts after a power cut, whatever is in the messages",
        open: false,
        change: |plan| {
            plan.only(&[Fault::PowerCut]);
            plan.frames_in_bodies = true;
            plan.body_bytes_max = 2500;
        },
    },
    Directed {
        name: "async-flush",
        holds: "a node that acknowledges before it flushes starts after a power cut",
        // One seed in 300: Raft trips over the loss (in debug builds only) before the node notices it.
        open: true,
        change: |plan| {
            plan.only(&[Fault::PowerCut]);
            plan.trims();
            plan.flush = FlushMode::Async;
        },
    },
    Directed {
        name: "few-descriptors",
        holds: "open files do not grow with the log",
        open: false,
        change: |plan| {
            plan.only(&[Fault::Kill]);
            plan.keeps_all();
            // A segment for each message or two.
            plan.segment_bytes = 1 << 10;
            plan.open_files_max = 160;
        },
    },
    Directed {
        name: "slow-disks",
        holds: "a group whose disks are all slow still elects",
        open: false,
        change: |plan| {
            plan.only(&[Fault::SlowDisks]);
            // A new segment costs several flushes, and real ones take more than a second to fill.
            plan.segment_bytes = 128 << 10;
        },
    },
    Directed {
        name: "slow-snapshots",
        holds: "retention goes on when a snapshot takes longer than one of its rounds",
        open: false,
        change: |plan| {
            plan.only(&[Fault::SlowSnapshots]);
            plan.trims();
        },
    },
    Directed {
        name: "slow-reads",
        holds: "a leader that reads slowly and builds a snapshot goes on leading while a follower returns",
        open: false,
        change: |plan| {
            plan.only(&[Fault::SlowReads]);
            plan.keeps_all();
            // A segment is read at once, and takes longer than a leader may be silent.
            plan.segment_bytes = 128 << 10;
        },
    },
    Directed {
        name: "damaged-source",
        holds: "an entry that a leader can no longer read does not end it",
        open: false,
        change: |plan| {
            plan.only(&[Fault::DamagedSource]);
            plan.keeps_all();
        },
    },
    Directed {
        name: "damaged-pair",
        holds: "two nodes that need entries of each other start without the third",
        open: false,
        change: |plan| {
            plan.only(&[Fault::DamagedPair]);
            plan.keeps_all();
            plan.node_count = 3;
        },
    },
    Directed {
        name: "stray-process",
        holds: "a second process with the number of a living member changes nothing",
        open: false,
        change: |plan| plan.only(&[Fault::Stray]),
    },
];

impl Plan {
    /// The run of `seed`, directed by the plan called `name`, if there is one.
    ///
    /// # Errors
    /// No plan is called so.
    pub fn new(seed: u64, name: Option<&str>) -> anyhow::Result<Self> {
        let mut plan = Self::of(seed);
        let directed = match name {
            Some(name) => DIRECTED.iter().find(|directed| directed.name == name),
            None => {
                let closed = DIRECTED.iter().filter(|directed| !directed.open);
                // As many seeds have one of them as have none.
                let choices = closed.map(Some).flat_map(|directed| [directed, None]);
                choices.choose(&mut ChaCha8Rng::seed_from_u64(!seed)).flatten()
            }
        };
        anyhow::ensure!(name.is_none() || directed.is_some(), "there is no such plan: {name:?}");
        directed.map_or(Self::swarm as fn(&mut Self), |directed| directed.change)(&mut plan);
        Ok(plan)
    }

    /// Returns whether `feature` is enabled.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Enables each feature with a probability of one half, and adds the faults that belong to it.
    fn swarm(&mut self) {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed.rotate_left(32));
        self.features = Feature::ALL.into_iter().filter(|_| rng.random_bool(0.5)).collect();
        self.tier_after = Duration::from_secs(rng.random_range(0..8));
        if self.has(Feature::ShortRetention) {
            self.retention = Duration::from_secs(rng.random_range(8..20));
            // The age of a deleted message can only be checked without a size limit.
            self.retention_bytes = 0;
        }
        self.segment_bytes = self.segment_bytes.min(16 << 10);
        self.retention_bytes = self.retention_bytes.min(8 * self.segment_bytes);
        let mut faults = Vec::new();
        for feature in &self.features {
            faults.extend_from_slice(match feature {
                Feature::Tiering => &[Fault::HungStore],
                Feature::NodeReplacement => {
                    &[Fault::Replace, Fault::Loses(Loss::TablesAndSnapshots)]
                }
                Feature::BitFlips => {
                    &[Fault::Loses(Loss::OldEntry), Fault::LostEntry, Fault::Diverge]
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

    fn only(&mut self, faults: &[Fault]) {
        self.faults = faults.to_vec();
    }

    /// With a log that is trimmed, so that an emptied node needs a snapshot.
    fn trims(&mut self) {
        self.some_load();
        self.segment_bytes = 16 << 10;
        self.retention_bytes = 6 * self.segment_bytes;
    }

    /// With a log that is never trimmed and has many segments.
    fn keeps_all(&mut self) {
        self.some_load();
        self.segment_bytes = 4 << 10;
        self.retention_bytes = 0;
    }

    /// About 20 KB a second.
    fn some_load(&mut self) {
        self.chaos = Duration::from_secs(30);
        self.producers = 2;
        self.think_ms = (50, 200);
        self.messages_max = 1;
        self.body_bytes_max = 2500;
    }

    fn of(seed: u64) -> Self {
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
        // Each kind is in with one chance in two; a run without any would be for nothing.
        let mut faults: Vec<Fault> =
            Fault::ALL.iter().copied().filter(|_| rng.random_bool(0.5)).collect();
        if faults.is_empty() {
            faults.push(Fault::Kill);
        }
        Self {
            seed,
            features: vec![Feature::DelayedMessages, Feature::HalfMessages],
            retention: Duration::ZERO,
            tier_after: Duration::ZERO,
            node_count,
            chaos,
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
            flush: FlushMode::Sync,
            open_files_max: u64::MAX,
            frames_in_bodies: false,
        }
    }
}
