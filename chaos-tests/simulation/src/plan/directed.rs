//! The directed plans, each of which aims the faults of a seed at one mechanism.

use std::time::Duration;

use super::*;

/// A named plan that overrides parts of a seed's plan to target one scenario.
pub struct DirectedPlan {
    /// The name used on the command line.
    pub name: &'static str,
    /// The property that the plan checks.
    pub property: &'static str,
    /// The injected bugs that this plan must detect in `sim selftest`.
    pub bugs: &'static [&'static str],
    /// The numbers of broker groups from which a seed chooses.
    pub(super) group_counts: &'static [usize],
    pub(super) apply: fn(&mut Plan),
}

/// All directed plans, each of which targets one scenario.
pub const DIRECTED: &[DirectedPlan] = &[
    DirectedPlan {
        name: "swarm",
        property: "no mix of features, admin operations and faults loses acknowledged messages",
        group_counts: &[1, 1, 2, 3],
        bugs: &[
            "segment-dated-early",
            "corrupt-entry-skipped",
            "recovery-stops-at-damage",
            "old-folder-not-copied",
            "backup-guard-leaks",
            "wrong-state-ignored",
            "frozen-layer-not-read",
            "zeros-overwrite-frames",
            "journal-not-loaded",
            "early-pop-never-expires",
            "payload-overtakes-header",
            "retries-lost-on-restart",
            "retries-never-loaded",
            "prefetch-window-leaks",
        ],
        apply: Plan::swarm,
    },
    DirectedPlan {
        name: "catalog",
        property: "broker groups agree on their definitions, and lose no message or revocation",
        group_counts: &[2, 3, 3],
        bugs: &[
            "name-reused-early",
            "deletion-not-fetched",
            "stale-change-accepted",
            "copy-keeps-cluster-id",
            "founder-ignored",
            "any-owner-configures",
            "transfer-detaches",
            "directory-keeps-addresses",
        ],
        apply: |plan| {
            plan.features.extend([Feature::CatalogChanges, Feature::Backups]);
            plan.restrict_faults(Fault::BETWEEN_GROUPS);
            plan.faults.extend([Fault::Kill, Fault::PartitionBrokerGroup, Fault::Restore]);
            plan.faults.extend([Fault::TestCopy, Fault::IsolatedOwner]);
            plan.fault_ms = (1000, 8000);
            plan.retention_bytes = 0;
        },
    },
    DirectedPlan {
        name: "moves",
        property: "a topic that moves keeps its messages, their order and its consumers' progress",
        group_counts: &[2, 3],
        bugs: &[
            "move-without-fence",
            "move-drops-deliveries",
            "move-skips-cursors",
            "cancelled-copy-quarantined",
        ],
        apply: |plan| {
            plan.swarm();
            plan.features.extend([Feature::Moves, Feature::SpreadTopics, Feature::LiteTopics]);
            plan.faults.push(Fault::DuplicateNodeId);
            let losses = [
                Loss::Footer,
                Loss::NewestSegment,
                Loss::OldSegments,
                Loss::Log,
                Loss::LogAndState,
                Loss::Vote,
                Loss::State,
                Loss::PartialState,
                Loss::FlushCheckpoint,
            ];
            plan.faults.push(Fault::DataLoss(losses[plan.seed as usize % losses.len()]));
            if plan.has(Feature::Tiering) {
                plan.faults.extend([Fault::InterruptedInstall, Fault::KilledInstall]);
                plan.faults.extend([Fault::SlowJoin, Fault::HungSource]);
            } else {
                plan.faults.push(Fault::CorruptSource);
            }
        },
    },
    DirectedPlan {
        name: "gray",
        property: "sends resume within 10 s of a gray failure, and no single clock moves the time",
        group_counts: &[1, 1, 2, 3],
        bugs: &[
            "stalled-disk-ignored",
            "quorum-not-checked",
            "trial-not-compared",
            "slow-pings-ignored",
            "own-clock-trusted",
            "backlog-ignored",
        ],
        apply: |plan| plan.restrict_faults(&GrayFault::ALL.map(Fault::Gray)),
    },
    DirectedPlan {
        name: "kept-topics",
        property: "long-retention and until-consumed topics lose nothing when segments are deleted",
        group_counts: &[1, 1, 2, 3],
        bugs: &["relocated-messages-trimmed"],
        apply: |plan| {
            plan.swarm();
            plan.features.push(Feature::KeptTopics);
        },
    },
    DirectedPlan {
        name: "send-backs",
        property: "retries and dead letters outlast the cluster's retention and its size limit",
        group_counts: &[1],
        bugs: &["copies-lose-retention"],
        apply: |plan| {
            plan.restrict_faults(&[
                Fault::Kill,
                Fault::PowerCut,
                Fault::Partition,
                Fault::Transfer,
            ]);
            plan.features.extend([Feature::KeptTopics, Feature::SendBacks]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "absent-consumers",
        property: "with default settings, a message is consumed, dead-lettered or stored after weeks",
        group_counts: &[1, 1, 2],
        bugs: &["backlog-expires", "dead-letters-expire"],
        apply: |plan| {
            use Fault::*;
            plan.features.extend([Feature::AbsentConsumers, Feature::SpreadTopics]);
            // Bursts leave the garbage that makes the cleaner copy the backlog.
            plan.restrict_faults(&[StopForWeeks, StopForWeeks, Burst, Burst, Kill, Partition]);
            // A single node does not count its downtime.
            plan.group_sizes.fill(3);
            plan.segment_bytes = 16 << 10;
            plan.retention = Config::single(PathBuf::new()).retention;
            plan.retention_bytes = 0;
            plan.fault_phase = Duration::from_secs(90);
            plan.between_faults_ms = (2000, 6000);
            plan.producers = 2;
        },
    },
    DirectedPlan {
        name: "audit",
        property: "every change that was made is in the audit trail, exactly once",
        group_counts: &[1, 1, 2],
        bugs: &["audit-event-not-retried"],
        apply: |plan| {
            use Fault::*;
            plan.features.push(Feature::Audit);
            plan.restrict_faults(&[Kill, Kill, PowerCut, PowerCutAll, Pause, Isolate, Partition]);
            plan.group_sizes.fill(3);
            plan.retention_bytes = 0;
            plan.producers = 1;
        },
    },
    DirectedPlan {
        name: "full-disk",
        property: "sends resume when consumers have freed a part of a full disk with mixed retentions",
        group_counts: &[1],
        bugs: &["no-copies-on-full-disk", "full-disk-awaits-garbage"],
        apply: |plan| {
            plan.swarm();
            // These features need faults or checks that send while the disks are full.
            plan.features.retain(|feature| {
                use Feature::*;
                !matches!(feature, Tiering | ShortRetention | CatalogChanges | Transactions)
            });
            plan.faults.retain(|fault| Fault::BASIC.contains(fault));
            plan.features.extend([Feature::SmallDisks, Feature::KeptTopics]);
            plan.group_sizes.fill(3);
            plan.segment_bytes = SMALL_DISK_BYTES / 64;
            plan.retention_bytes = 0;
            plan.fault_phase = Duration::from_secs(15);
            plan.producers = 2;
            plan.think_ms = (200, 1000);
        },
    },
    DirectedPlan {
        name: "interrupted-install",
        property: "a node gets all messages even if its snapshot transfer is interrupted",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::InterruptedInstall]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "killed-install",
        property: "a node that crashes while installing a snapshot can restart",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::KilledInstall]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "small-disk",
        property: "a wiped node does not need disk space for a second copy of the data",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::SmallDisk]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "slow-join",
        property: "a wiped node rejoins over a slow link while clients keep running",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::SlowJoin]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "hung-source",
        property: "a wiped node switches to another snapshot source if the source's disk hangs",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::HungSource]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "lost-log",
        property: "a node that lost log entries or its vote does not remain a voter",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            let losses = [Loss::NewestSegment, Loss::Log, Loss::LogAndState, Loss::Vote];
            plan.restrict_faults(&losses.map(Fault::DataLoss));
        },
    },
    DirectedPlan {
        name: "lost-old-segments",
        property: "a node that lost old segments fetches them again",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::DataLoss(Loss::OldSegments)]);
            plan.disable_trimming();
        },
    },
    DirectedPlan {
        name: "lost-tables",
        property: "a node rebuilds or copies its state store after losing part or all of it",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            let losses = [Loss::State, Loss::PartialState, Loss::StateAndSnapshots];
            plan.restrict_faults(&losses.map(Fault::DataLoss));
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "lost-mark",
        property: "a node that lost only its flush checkpoint keeps working",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| plan.restrict_faults(&[Fault::DataLoss(Loss::FlushCheckpoint)]),
    },
    DirectedPlan {
        name: "damaged-footer",
        property: "a node starts if only a segment footer is corrupt",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::DataLoss(Loss::Footer)]);
            plan.disable_trimming();
        },
    },
    DirectedPlan {
        name: "frame-in-body",
        property: "a node restarts after a power loss, whatever the message bodies contain",
        group_counts: &[1],
        bugs: &["vote-for-shorter-log"],
        apply: |plan| {
            plan.restrict_faults(&[Fault::PowerCut]);
            plan.frames_in_bodies = true;
            plan.body_bytes_max = 2500;
        },
    },
    DirectedPlan {
        name: "few-descriptors",
        property: "the number of open files does not grow with the log",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::Kill]);
            plan.disable_trimming();
            // Each segment holds only one or two messages.
            plan.segment_bytes = 1 << 10;
            plan.open_files_max = 160;
        },
    },
    DirectedPlan {
        name: "slow-disks",
        property: "a group elects a leader even if all its disks are slow",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::SlowDisks]);
            // Use large segments: creating one costs several slow flushes, and tiny segments would
            // be created far more often than in production.
            plan.segment_bytes = 128 << 10;
        },
    },
    DirectedPlan {
        name: "slow-snapshots",
        property: "retention makes progress when a snapshot takes longer than a retention round",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::SlowSnapshots]);
            plan.enable_trimming();
        },
    },
    DirectedPlan {
        name: "slow-reads",
        property: "a leader with slow reads keeps leading during a snapshot and a follower's catch-up",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::SlowReads]);
            plan.disable_trimming();
            // Use large segments: one is read in a single operation, which on the slowed disk then
            // takes longer than the election timeout.
            plan.segment_bytes = 128 << 10;
        },
    },
    DirectedPlan {
        name: "damaged-source",
        property: "a leader survives an entry that it can no longer read",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::CorruptSource]);
            plan.disable_trimming();
        },
    },
    DirectedPlan {
        name: "damaged-pair",
        property: "two nodes that need entries from each other start without the third node",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| {
            plan.restrict_faults(&[Fault::CorruptPair]);
            plan.disable_trimming();
            plan.group_sizes.fill(3);
        },
    },
    DirectedPlan {
        name: "lost-entry",
        property: "reads, timers and backups continue after the loss of an entry is accepted",
        group_counts: &[1],
        bugs: &["lost-entry-blocks-copies", "lost-timer-kept", "lost-message-stays-indexed"],
        apply: |plan| {
            plan.features.push(Feature::Backups);
            plan.restrict_faults(&[Fault::LostEntry]);
            plan.disable_trimming();
        },
    },
    DirectedPlan {
        name: "failed-flush",
        property: "a failed flush does not count towards a quorum",
        group_counts: &[1],
        bugs: &["flush-error-ignored"],
        apply: |plan| plan.restrict_faults(&[Fault::FailedFlush, Fault::Isolate]),
    },
    DirectedPlan {
        name: "stray-process",
        property: "a second process with the node id of a live member has no effect",
        group_counts: &[1],
        bugs: &[],
        apply: |plan| plan.restrict_faults(&[Fault::DuplicateNodeId]),
    },
    DirectedPlan {
        name: "transactions",
        property: "each input of a transacted consumer has one output, and claims end with nodes",
        group_counts: &[1, 1, 2, 3],
        bugs: &[
            "commit-accepts-stale-receipt",
            "commit-not-deduplicated",
            "lease-never-expires",
            "assignment-outlives-claim",
            "share-never-expires",
            "skipped-not-loaded",
            "cursor-passes-page",
            "merge-ignores-topic",
        ],
        apply: |plan| {
            plan.swarm();
            plan.features.push(Feature::Transactions);
        },
    },
    DirectedPlan {
        name: "outbox",
        property: "each input has one output in another broker group, in order, while that topic moves",
        group_counts: &[2, 2, 3],
        bugs: &["outbox-skips-failed-batch", "outbox-reverses-batch"],
        apply: |plan| {
            plan.features.extend([Feature::Transactions, Feature::Moves]);
            // The other clients only add a light load, which keeps a run short.
            plan.fault_phase = Duration::from_secs(30);
            plan.producers = 1;
            plan.consumers = 1;
            plan.think_ms = (500, 2000);
            plan.faults.extend(Fault::BETWEEN_GROUPS);
        },
    },
    DirectedPlan {
        name: "sites",
        property: "a site switch loses nothing, and a promotion only what the lost site still has",
        group_counts: &[1, 2, 2],
        bugs: &[
            "move-ignores-standby",
            "fence-not-shipped",
            "standby-becomes-voter",
            "preview-shows-now",
            "successor-ignored",
            "unshipped-entry-skipped",
            "objects-expire-before-standby",
        ],
        apply: |plan| {
            use Feature::*;
            let mut rng = ChaCha8Rng::seed_from_u64(plan.seed.rotate_left(32));
            let optional = [Tiering, Compaction, LiteTopics, SpreadTopics, Transactions];
            plan.features.extend(optional.into_iter().filter(|_| rng.random_bool(0.4)));
            plan.features.push(Moves);
            plan.group_sizes.iter_mut().for_each(|size| *size = 3.min(*size));
            plan.standby_size = if rng.random_bool(0.5) { 1 } else { 3 };
            // A sole voter cannot lose its disk, and the preview's time is compared with the true one.
            let has_sole_voter = plan.standby_size == 1;
            plan.faults.retain(|fault| {
                *fault != Fault::Clock && !(has_sole_voter && fault.needs_healthy_group())
            });
            let basic_count = plan.faults.len().div_ceil(3).max(1);
            plan.faults.extend([Fault::Kill, Fault::SiteLink]);
            plan.faults.extend([Fault::SiteLink, Fault::LoseSite].repeat(basic_count));
            plan.segment_bytes = plan.segment_bytes.min(16 << 10);
            // The lost site must still have its unshipped messages.
            plan.retention_bytes = if plan.has(Tiering) { 8 * plan.segment_bytes } else { 0 };
            plan.producers = 2;
        },
    },
    DirectedPlan {
        name: "zones",
        property: "leadership returns to a healthy node of the preferred zone, and does not flap",
        group_counts: &[1],
        bugs: &["return-without-backoff", "return-during-drain"],
        apply: |plan| plan.features.push(Feature::Zones),
    },
    DirectedPlan {
        name: "latency",
        property: "a send takes one round trip at the leader, and two through a follower",
        group_counts: &[1],
        bugs: &[
            "stop-and-wait",
            "checkpoint-before-flush",
            "commit-not-announced",
            "read-lease-never-expires",
        ],
        apply: |plan| {
            plan.features.push(Feature::Latency);
            plan.queue_count = 1;
            plan.group_sizes.fill(3);
            plan.delay_us = (ROUND_TRIP_US / 2, ROUND_TRIP_US / 2);
            plan.flush_us = (FLUSH_US, FLUSH_US);
            // The last entry of a segment waits for the leader's flush, so segments are large.
            plan.segment_bytes = 128 << 10;
            plan.retention_bytes = 0;
            plan.fault_phase = Duration::from_secs(3);
        },
    },
];
