//! Admin operations: backups, node replacement, giving up on lost log entries, recovery and
//! restore.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::{Process, draw, time, trace};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::commit_log::format;
use raftmq_raft_store::objects::ObjectStore;
use raftmq_raft_store::offline::{Recover, Recovery, Report, Survivor, Target};
use raftmq_raft_store::{ChangeError, LogIndex, RaftHandle};
use raftmq_state::catalog::Kind;

use super::{catalog, definitions};
use crate::cluster::{Cluster, set_cut};
use crate::group::nodes::{
    BrokerGroup, Crash, NAME_SERVERS, REJOIN_TIMEOUT, heal_links, transfer, wait_for_healthy,
    wait_for_rejoin,
};
use crate::load::producer;
use crate::log_file;
use crate::plan::Feature;
use crate::wait::{eventually, retry, wait_until_resolved};

/// An offline command on node N's disk runs as a simulated process with this node id plus N.
const TOOL_HOST: u64 = 200;
/// The timeout of an admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(70);
/// The time for which an operation waits for a healthy group before it is skipped.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which a removed node that still runs asks to join again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(6);
/// The time within which retention or tiered storage must remove all sealed (closed) segments from
/// the disks.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(90);

/// Performs the admin operations on one broker group.
#[derive(Clone)]
pub struct Operator {
    pub group: Arc<BrokerGroup>,
    pub cluster: Arc<Cluster>,
    /// The last complete backup.
    backup: Arc<Mutex<Option<Backup>>>,
}

/// An in-memory backup: a snapshot and the log.
pub struct Backup {
    source: wire::BackupSource,
    /// The content of each of `source.files`.
    files: Vec<Vec<u8>>,
    entries: Range<u64>,
    frames: Vec<u8>,
    /// The node's applied index when the backup was requested.
    requested_at: u64,
    started_at: Duration,
}

impl Operator {
    /// Creates the operator and starts periodic backups if the plan enables them.
    pub fn start(group: Arc<BrokerGroup>, cluster: Arc<Cluster>) -> Self {
        let operator = Self { group, cluster, backup: Arc::default() };
        if operator.group.plan.has(Feature::Backups) {
            let operator = operator.clone();
            tokio::spawn(async move {
                loop {
                    tokio::time::sleep(draw().micros(1_000_000, 8_000_000)).await;
                    // Ignore errors, because a fault may interrupt the backup.
                    let _ = operator.back_up(operator.group.any_id()).await;
                }
            });
        }
        operator
    }

    /// Sends an admin request to a node.
    async fn request<T: Send + 'static, F>(
        &self,
        node_id: Option<u64>,
        request: impl FnOnce(Arc<SimulatedBroker>) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let node = node_id.and_then(|node_id| self.group.node(node_id));
        let (process, broker) = node.context("the node is down or there is no leader")?;
        tokio::select! {
            biased;
            _ = process.wait_for_exit() => anyhow::bail!("the node died"),
            response = tokio::time::timeout(REQUEST_TIMEOUT, process.run(request(broker))) => response?,
        }
    }

    /// Returns the leader's handle once the group is healthy, or `None` after [`HEALTHY_TIMEOUT`].
    async fn healthy_leader(&self) -> Option<RaftHandle> {
        wait_for_healthy(&self.group, HEALTHY_TIMEOUT).await.then_some(())?;
        self.group.leader_node().map(|(_, broker)| broker.raft())
    }

    async fn back_up(&self, node_id: u64) -> anyhow::Result<()> {
        let backup = self.request(Some(node_id), |broker| read_backup(broker.raft())).await?;
        trace::record(format_args!("backed up {:?} from node {node_id}", backup.entries));
        let mut last = self.backup.lock();
        // A slow backup must not replace a newer one.
        if last.as_ref().is_none_or(|last| last.started_at <= backup.started_at) {
            *last = Some(backup);
        }
        Ok(())
    }

    /// Waits until a new node has joined the group by itself and is a voter.
    async fn wait_for_voter(&self, node_id: u64) {
        retry("find a new node among the voters", async || {
            self.request(self.group.leader(), move |broker| async move {
                let members = broker.raft().members();
                let is_voter =
                    members.iter().any(|member| member.node_id == node_id && member.voter);
                anyhow::ensure!(is_voter, "node {node_id} is not a voter");
                Ok(())
            })
            .await
        })
        .await;
    }

    /// Removes a node and waits until it is no longer a member.
    async fn remove_node(&self, node_id: u64) {
        retry("remove a node", async || {
            self.request(self.group.leader(), move |broker| remove_member(broker, node_id)).await
        })
        .await;
    }

    /// Replaces the member `old` with a new node. The leader may be killed during the replacement.
    pub async fn replace(&self, old: u64) {
        let group = &self.group;
        if !wait_for_healthy(group, HEALTHY_TIMEOUT).await {
            return;
        }
        let Some(new) = group.start_spare() else { return };
        heal_links(group);
        self.cluster.heal_links();
        if draw().one_in(2) {
            group.retire(old);
        }
        let kill_leader = async {
            tokio::time::sleep(draw().micros(0, 5_000_000)).await;
            if let Some(leader) = group.leader()
                && draw().one_in(2)
            {
                group.kill(leader, Crash::default(), "killed during a replacement");
            }
        };
        let replace = async {
            self.wait_for_voter(new).await;
            self.remove_node(old).await;
        };
        tokio::join!(replace, kill_leader);
        // The old node counts towards the quorum until the last membership change is committed, so
        // wait for a quorum to confirm the leader before killing that node for good.
        let commit = |broker: Arc<SimulatedBroker>| async move {
            broker.raft().confirm_leadership().await.map_err(anyhow::Error::new)
        };
        retry("reach the leader", async || self.request(group.leader(), commit).await).await;
        let has_returned = || {
            group.leader_node().is_some_and(|(_, broker)| {
                broker
                    .raft()
                    .members()
                    .iter()
                    .any(|member| member.node_id == old && !member.leaving)
            })
        };
        if group.node(old).is_some() && eventually(RETURN_TIMEOUT, has_returned).await {
            trace::violation(format_args!("the removed node {old} has joined again"));
        }
        group.retire(old);
    }

    /// Corrupts every copy of one entry on the disks, and declares it lost if no other copy exists.
    pub async fn lose_entry(&self) {
        let group = &self.group;
        let Some(raft) = self.healthy_leader().await else { return };
        let sealed = raft.log().closed_segments();
        let entries =
            raft.log().log_start_index()..sealed.last().map_or(0, |segment| segment.start);
        // Few old entries still have a timer, so a uniform choice would almost never lose one.
        let with_timer = last_entry_with_timer(&raft, entries.clone())
            .filter(|index| entries.contains(index) && draw().one_in(2));
        let Some(index) = with_timer.or_else(|| self.pick_entry(entries)) else { return };
        // Take a snapshot beyond the entry on every node, so that none has to replay it after the
        // restart. If all had to, only `raftmq cluster recover` could help.
        for node_id in group.ids() {
            let snapshot = self.request(Some(node_id), |broker| async move {
                broker.raft().snapshot().await.map_err(anyhow::Error::new)
            });
            if !snapshot.await.is_ok_and(|last| last > index) {
                return;
            }
        }
        let flip =
            async { group.ids().for_each(|id| log_file::corrupt_entry(&group.disk(id), index)) };
        group.while_stopped(flip).await;
        retry("accept a loss", async || self.accept_losses(index).await).await;
    }

    /// Returns the index of a random entry in `entries` that contains messages.
    fn pick_entry(&self, entries: Range<u64>) -> Option<u64> {
        let records = self.group.checks.records_in(entries.start.min(entries.end)..entries.end);
        records.keys().nth(draw().between(1, records.len() as u64) as usize - 1).copied()
    }

    /// Accepts the loss of all entries that the leader lists as unavailable. Succeeds once the
    /// entry at `index` is readable, expired or recorded as lost.
    async fn accept_losses(&self, index: u64) -> anyhow::Result<()> {
        let operator = self.clone();
        self.request(self.group.leader(), move |broker| async move {
            let raft = broker.raft();
            let read = raft.read_entries(index..index + 1, 0);
            for entries in raft.unavailable_entries().await {
                operator.allow_loss(entries.clone());
                broker.accept_loss(entries).await?;
            }
            let manifest = raft.store().manifest();
            let is_lost = manifest.next_lost(index).is_some_and(|lost| lost.contains(&index));
            if !is_lost && index >= manifest.first_index() {
                read?;
            }
            if is_lost && last_entry_with_timer(&raft, index..index + 1).is_some() {
                trace::violation(format_args!("the lost entry {index} still has a timer"));
            }
            Ok(())
        })
        .await
    }

    /// Records that the messages in `entries` may be lost. Reports a violation unless every entry
    /// is corrupt or expired.
    fn allow_loss(&self, entries: Range<u64>) {
        let checks = &self.group.checks;
        trace::record(format_args!("the operator accepts the loss of {entries:?}"));
        let is_intact =
            |index: &u64| !log_file::was_flipped(*index) && *index >= checks.ever_trimmed_before();
        if let Some(index) = entries.clone().find(is_intact) {
            trace::violation(format_args!(
                "entry {index} of {entries:?} is reported as lost but is intact"
            ));
        }
        let mut history = self.cluster.history.lock();
        for id in checks.records_in(entries).into_values().flatten() {
            if let Some(message) = history.messages.get_mut(&id) {
                message.is_lost = true;
            }
        }
    }

    /// Returns the ID of the broker group if the whole cluster is healthy enough to replace it.
    async fn prepare_replacement(&self) -> Option<u64> {
        for other in self.cluster.groups_except(&self.group) {
            wait_for_healthy(other, HEALTHY_TIMEOUT).await.then_some(())?;
        }
        self.healthy_leader().await.map(|raft| raft.broker_group_id())
    }

    /// Returns whether the broker group moves a topic to one that already has it. If its ID changed now, the
    /// target would serve the incomplete copy too, and the checkers cannot tell those duplicates from others.
    fn is_merging(&self) -> bool {
        self.group.ids().filter_map(|node_id| self.group.node(node_id)).any(|(_, broker)| {
            let catalog = &broker.state().read().catalog;
            catalog.moving_from(catalog.local_member_id, "").any(|topic| {
                let entry = catalog.get(Kind::Topic, topic).zip(catalog.running_move(topic));
                entry.is_some_and(|(entry, planned)| entry.is_placed_in(planned.target_member_id))
            })
        })
    }

    /// Lets the other broker groups continue without this broker group, which has stopped.
    async fn leave_cluster(&self) {
        let cluster = &self.cluster;
        if !cluster.plan.has_several_groups() {
            return;
        }
        // The new broker group has no routes until it is admitted.
        self.group.is_reachable.store(false, Ordering::Relaxed);
        if catalog::owner(cluster).is_some_and(|owner| owner.index == self.group.index) {
            catalog::replace_owner(cluster, &self.group).await;
        }
        if cluster.plan.has(Feature::CatalogChanges) {
            definitions::make_changes(cluster, cluster.groups_except(&self.group)).await;
        }
    }

    fn reconnect(&self) {
        self.cluster.heal_links();
        self.group.is_reachable.store(true, Ordering::Relaxed);
    }

    /// Cuts the broker group off, so that it acknowledges nothing that the next backup lacks.
    async fn back_up_in_isolation(&self) {
        let group = &self.group;
        group.is_reachable.store(false, Ordering::Relaxed);
        set_cut(
            &group.hosts(),
            &[&self.cluster.hosts_except(group), &NAME_SERVERS[..]].concat(),
            true,
        );
        // The restart ends the requests and the sessions that are still running.
        group.while_stopped(async {}).await;
        wait_for_rejoin(group).await;
        wait_until_resolved(|| (!group.has_converged()).then(|| "the nodes differ".to_owned()))
            .await;
        retry("take a backup", async || self.back_up(group.any_id()).await).await;
    }

    /// Records that whatever only the destroyed disks held is lost.
    fn record_rollback(&self) {
        let mut history = self.cluster.history.lock();
        for (id, message) in &mut history.messages {
            let is_stored =
                self.cluster.groups.iter().any(|group| group.checks.stored_at(id).is_some());
            message.is_lost |= message.is_acknowledged && !is_stored;
        }
        if !self.cluster.plan.has_several_groups() {
            for name in history.temporary_topics() {
                history.forget_topic(&name);
            }
        }
        history.record_rollback();
    }

    /// Stops the group and recovers a new group from some of its disks and the object store.
    pub async fn recover(&self) {
        let group = &self.group;
        let Some(old_group) = self.prepare_replacement().await.filter(|_| !self.is_merging())
        else {
            return;
        };
        let first = group.any_id();
        let may_lose = group.plan.allows_rollback();
        let others = group.ids().filter(|id| *id != first && (!may_lose || draw().one_in(3)));
        let survivors: Vec<_> = [first].into_iter().chain(others).collect();
        let recovery = group.while_stopped(async {
            self.leave_cluster().await;
            for disk in survivors.iter().map(|id| group.disk(*id)) {
                let last = log_file::last_index(&disk).unwrap_or(0);
                let corrupt = self.pick_entry(last.saturating_sub(draw().between(5, 200))..last);
                if let Some(index) = corrupt
                    && may_lose
                    && group.plan.has(Feature::BitFlips)
                {
                    log_file::corrupt_entry(&disk, index);
                }
            }
            let expected =
                survivors.iter().map(|id| group.checks.last_committed_on(&group.disk(*id))).max();
            if draw().one_in(3) {
                // Crash the command midway. It must leave its sources usable.
                let disk = group.disk(first);
                disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 100)));
                let _ = self.run_recover_command(&survivors, false).await;
                disk.crash(draw().one_in(2));
            }
            let report = self.run_recover_command(&survivors, true).await;
            self.begin_group(first, report, expected.unwrap_or(0))
        });
        if recovery.await {
            self.complete_group(first, old_group).await;
        }
    }

    /// Runs `raftmq cluster recover` in the directory of the first of `survivors`. Unless `commits`
    /// is set, it stops before the final step, which makes the result permanent.
    async fn run_recover_command(&self, survivors: &[u64], commits: bool) -> io::Result<Report> {
        let tools: Vec<_> = survivors.iter().map(|id| self.tool(*id)).collect();
        let tool = tools[0].clone();
        let machine = self.group.checks.watch_recovery();
        let tiered_storage_url = self.group.tiered_storage_url();
        let merge = recover_survivors(tools, tiered_storage_url, machine, commits);
        tokio::select! {
            biased;
            reason = tool.wait_for_exit() => Err(io::Error::other(reason)),
            report = tool.run(merge) => report,
        }
    }

    /// Starts a process for an offline command on the disk of a node.
    fn tool(&self, node_id: u64) -> Process {
        let disk = self.group.disk(node_id);
        Process::start(TOOL_HOST + self.group.host(node_id), draw().between(0, u64::MAX), disk)
    }

    /// Wipes all disks and restores the last backup. Does nothing if there is no usable backup.
    pub async fn restore(&self) {
        let group = &self.group;
        let Some(old_group) = self.prepare_replacement().await else {
            return;
        };
        if !group.plan.allows_rollback() {
            self.back_up_in_isolation().await;
        }
        // The simulation can make a node's state diverge from the other replicas. A backup that was
        // requested before the divergence was repaired may contain that state, so it is not used.
        let is_usable = |backup: &Backup| {
            backup.source.broker_group_id == old_group
                && backup.requested_at > group.checks.diverged_until()
                && !self.is_merging()
        };
        let Some(backup) = self.backup.lock().take().filter(is_usable) else {
            return self.reconnect();
        };
        let first = group.any_id();
        let restore = group.while_stopped(async {
            self.leave_cluster().await;
            group.disk(first).wipe();
            let tool = self.tool(first);
            let expected = backup.requested_at;
            let directory = tool.directory();
            let machine = group.checks.watch_recovery();
            let location = group
                .storage
                .directory()
                .join(format!("backup-{}", group.index))
                .display()
                .to_string();
            let report = tool.run(restore_backup(backup, directory, location, machine));
            self.begin_group(first, report.await, expected)
        });
        if restore.await {
            self.complete_group(first, old_group).await;
        }
    }

    /// Checks that the recovery on node `first` reached the entry `expected`, and wipes the other
    /// nodes. Returns whether the run can continue.
    fn begin_group(&self, first: u64, report: io::Result<Report>, expected: u64) -> bool {
        let group = &self.group;
        let checks = &self.group.checks;
        trace::record(format_args!("node {first} starts a new group: {report:?}"));
        let report = match report {
            Ok(report) if report.last_index >= expected => report,
            other => {
                trace::violation(format_args!(
                    "recovery did not reach entry {expected}: {other:?}"
                ));
                return false;
            }
        };
        report
            .missing
            .iter()
            .chain(&report.unapplied)
            .for_each(|entries| self.allow_loss(entries.clone()));
        if group.plan.allows_rollback() {
            self.record_rollback();
        }
        checks.begin_group();
        for node_id in group.ids() {
            group.forget(node_id);
            if node_id != first {
                group.disk(node_id).wipe();
            }
        }
        true
    }

    /// Waits for the others to join the group of node `first`. With tiered storage, deletes the old
    /// group's objects once the leader's status no longer reports that it is copying them.
    async fn complete_group(&self, first: u64, old_group: u64) {
        let group = &self.group;
        if draw().one_in(2) {
            group
                .disk(first)
                .set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 60)));
        }
        for node_id in group.ids().filter(|id| *id != first) {
            self.wait_for_voter(node_id).await;
        }
        wait_for_rejoin(group).await;
        group.checks.set_quorum(group.ids().len() / 2 + 1);
        if group.plan.has_several_groups() {
            self.cluster.heal_links();
            catalog::admit(&self.cluster, group).await;
        }
        self.reconnect();
        self.cluster.record_coverage("action Recover or Restore");
        if group.tiered_storage_url().is_some() {
            tokio::time::sleep(2 * group.plan.retention_interval).await;
            let is_copied = || {
                group.leader_node().is_some_and(|(_, broker)| {
                    broker
                        .raft()
                        .status()
                        .problem_summary(raftmq_proto::raftmq::ProblemKind::SegmentsInherited)
                        .is_none()
                })
            };
            if !eventually(REJOIN_TIMEOUT, is_copied).await {
                trace::violation(format_args!(
                    "the new group did not copy the objects of the old group"
                ));
            }
            // The old group may have uploaded nothing.
            let _ = group
                .storage
                .disk()
                .lose(&Path::new(&group.tier_folder()).join(format!("{old_group:016x}")));
        }
    }

    /// Checks, after the last fault, that each voter can lead, that a backup succeeds, and, with
    /// tiered storage or short retention, that the log shrinks.
    pub async fn check_group_works(&self) {
        let group = &self.group;
        wait_for_rejoin(group).await;
        let sealed = group
            .leader_node()
            .map_or(0, |(_, broker)| broker.raft().applied().open_segment.first_index);
        for node_id in group.active_ids() {
            retry("transfer leadership", async || {
                transfer(group, group.leader().context("no leader")?, Some(node_id)).await;
                let is_leader =
                    eventually(Duration::from_secs(2), || group.leader() == Some(node_id));
                anyhow::ensure!(is_leader.await, "node {node_id} did not become the leader");
                Ok(())
            })
            .await;
        }
        retry("take a backup", async || self.back_up(group.any_id()).await).await;
        let log_starts = || {
            group
                .ids()
                .map(|id| group.node(id).map(|(_, broker)| broker.raft().log().log_start_index()))
        };
        let shrinks = group.plan.has(Feature::Tiering) || group.plan.has(Feature::ShortRetention);
        if group.plan.has(Feature::ShortRetention) && group.plan.has(Feature::KeptTopics) {
            // The cleaner copies old messages only if that frees several times their size.
            producer::burst(self.cluster.clone(), group.index).await;
        }
        if shrinks
            && !eventually(SHRINK_TIMEOUT, || log_starts().all(|first| first >= Some(sealed))).await
        {
            let log_starts: Vec<_> = log_starts().collect();
            trace::violation(format_args!(
                "the logs did not shrink to entry {sealed}: they start at {log_starts:?}"
            ));
        }
    }
}

/// Requests that the leader remove a node, and succeeds if the node is no longer a member.
async fn remove_member(leader: Arc<SimulatedBroker>, node_id: u64) -> anyhow::Result<()> {
    let result = leader.raft().remove_node(node_id).await;
    let has_left = result == Err(ChangeError::Unknown(node_id));
    anyhow::ensure!(has_left, "node {node_id} has not left: {result:?}");
    Ok(())
}

/// Merges the disks of `tools` and the object store into a new group on the first disk. The result
/// is permanent only if `commits` is set.
async fn recover_survivors(
    tools: Vec<Process>,
    tiered_storage_url: Option<String>,
    machine: Box<dyn Recover>,
    commits: bool,
) -> io::Result<Report> {
    let read = tools.iter().map(|tool| Survivor::read(&tool.directory(), |_| ()));
    let survivors = read.collect::<io::Result<Vec<_>>>()?;
    let mut recovery = Recovery::default();
    survivors.iter().try_for_each(|survivor| recovery.add_survivor(survivor))?;
    if let Some(location) = tiered_storage_url {
        recovery.add_object_store(ObjectStore::open(&location)?.into(), survivors[0].group_id);
    }
    let target = Target::replacing(&survivors[0])?;
    let report = recovery.run(&target, machine).await?;
    if commits {
        target.commit(&report, "recovered")?;
    }
    Ok(report)
}

/// Reads a backup from a node, as `raftmq backup create` does.
pub async fn read_backup(raft: RaftHandle) -> anyhow::Result<Backup> {
    let started_at = time::elapsed();
    let requested_at = raft.status().applied_index;
    let mut guard = raft.begin_backup().await?;
    let source = guard.next().await.context("the node offered no snapshot")??;
    let mut files = Vec::new();
    for file in &source.files {
        let request = wire::ReadSnapshotFileRequest {
            snapshot_id: source.snapshot_id.clone(),
            name: file.name.clone(),
        };
        let chunks = raft.read_snapshot_file(&request)?.map_ok(|chunk| chunk.data.to_vec());
        files.push(chunks.try_concat().await?);
        // Read slowly, so that the snapshot stays in use while retention runs.
        tokio::time::sleep(draw().micros(0, 300_000)).await;
    }
    let mut first_index = source.needed_first_index;
    loop {
        let request =
            wire::ReadLogRequest { first_index, next_index: u64::MAX, ..Default::default() };
        let chunks: Vec<wire::LogChunk> = raft.read_backup_log(request)?.try_collect().await?;
        if let Some(expired) = chunks.last().filter(|chunk| chunk.expired) {
            first_index = expired.first_index;
            continue;
        }
        let frames = chunks.iter().map(|chunk| &chunk.frames[..]).collect::<Vec<_>>().concat();
        let count = format::decode_frames(frames.clone().into())?.len() as u64;
        return Ok(Backup {
            source,
            files,
            entries: first_index..first_index + count,
            frames,
            requested_at,
            started_at,
        });
    }
}

/// Returns the index of the last of `entries` that stores a delayed, half or compacted message whose
/// timer still exists. For a relocated message, this is the index of its original entry.
fn last_entry_with_timer(raft: &RaftHandle, entries: Range<u64>) -> Option<u64> {
    let entries = LogIndex(entries.start.min(entries.end))..LogIndex(entries.end);
    let mut last = None;
    raftmq_state::timers_in_log(raft.store(), entries, |timer| {
        last = Some(timer.log_index);
        true
    });
    last
}

/// Restores `backup` into `directory`. Its log passes through the object store at `location`.
pub async fn restore_backup(
    backup: Backup,
    directory: PathBuf,
    location: String,
    machine: Box<dyn Recover>,
) -> io::Result<Report> {
    let target = Target::empty(&directory)?;
    let mut recovery = Recovery::default();
    for (file, bytes) in backup.source.files.iter().zip(&backup.files) {
        target.add_snapshot_file(&backup.source.snapshot_id, &file.name, bytes)?;
    }
    let store = Arc::new(ObjectStore::open(&location)?);
    store.write("log", &backup.frames).await?;
    recovery.add_backup(&store, vec![(backup.entries, "log".to_owned())]);
    recovery.is_self_contained = true;
    recovery.retention_start_ms =
        time::wall().duration_since(UNIX_EPOCH).ok().map(|now| now.as_millis() as u64);
    let report = recovery.run(&target, machine).await?;
    if !report.is_complete() {
        return Err(io::Error::other(format!("the backup lacks entries: {report:?}")));
    }
    target.commit(&report, "restored").map(|_| report)
}
