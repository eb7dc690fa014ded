//! Safety invariants, checked whenever the relevant state changes.
//!
//! [`Checks`] observes the logs and the state machines of one broker group, which no client can see.
//! The first violation ends the run (see `trace::violation`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use raftmq_env::{Disk, Process, trace};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::Reply;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::offline::Recover;
use raftmq_raft_store::state::{Batch, StateStore};
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::command::Command;
use raftmq_state::{Applier, command};
use xxhash_rust::xxh3::xxh3_64;

use crate::log_file;
use crate::plan::{Fault, Feature, Plan};

/// The invariant checker, which merges the observations from all nodes into one model of the log
/// and the state.
#[derive(Default)]
pub struct Checks {
    model: Mutex<Model>,
}

#[derive(Default)]
struct Model {
    disks: Vec<Disk>,
    /// Every committed entry that contains commands, by index.
    committed: BTreeMap<u64, Committed>,
    /// The index of the first entry that contains each message, by message id.
    stored: BTreeMap<String, u64>,
    /// The ids of the messages whose records each entry contains, by index.
    records: BTreeMap<u64, Vec<String>>,
    /// The number of disks that must have a committed entry.
    quorum: usize,
    /// The minimum age of a message that retention deletes. 0 if it also deletes by size.
    retention_ms: u64,
    /// The highest index before which retention has ever deleted messages, even in entries that a
    /// recovery has since discarded.
    ever_trimmed_before: u64,
    /// Whether a full disk may end the retention of consumed messages early.
    has_small_disks: bool,
    /// The extent of each committed trim (retention command), by the index of the trim.
    trims: BTreeMap<u64, Trimmed>,
    /// The node that gets an injected state divergence, and whether it has been injected yet.
    diverging: Option<(u64, bool)>,
    /// The last index that a diverged node has applied.
    diverged_until: u64,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// Whether a quorum of the clocks is wrong, so that the wall time may be wrong too.
    is_wall_time_wrong: bool,
    /// The number of installed snapshots.
    installed: u64,
    /// The last status that each node has reported since its latest start.
    last_status: BTreeMap<u64, ObservedStatus>,
    /// The last reported volume id of each node, which identifies its data directory.
    volumes: BTreeMap<u64, String>,
}

/// The log indexes before which trims may delete the messages of topics with the cluster's retention.
#[derive(Clone, Copy, Default)]
pub struct Trimmed {
    pub consumed_before: u64,
    pub unconsumed_before: u64,
}

impl Trimmed {
    fn union(self, other: Self) -> Self {
        Self {
            consumed_before: self.consumed_before.max(other.consumed_before),
            unconsumed_before: self.unconsumed_before.max(other.unconsumed_before),
        }
    }
}

/// A committed entry. `body` is the hash of its body, and `state` is the state hash after it was
/// applied, or 0 if that is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Committed {
    term: u64,
    body: u64,
    state: u64,
    time_ms: u64,
}

impl Model {
    /// Records an entry that is applied for the first time.
    fn add(&mut self, index: u64, entry: Committed, body: &Bytes) {
        self.committed.insert(index, entry);
        self.check_time(entry_time(body));
        let mut ids = Vec::new();
        for command in
            command::decode_entry(body).map_or_else(|_| Vec::new(), |(_, commands)| commands)
        {
            match command {
                Command::Send(send) => {
                    ids.extend(
                        send.messages.iter().map(|message| {
                            String::from_utf8_lossy(&message.message_id).into_owned()
                        }),
                    );
                }
                Command::Commit(commit) => {
                    let sent = commit.sends.iter().flat_map(|send| &send.messages);
                    let outbox = commit.header.outbox.iter().flat_map(|record| &record.messages);
                    let records = sent.map(|message| &message.record).chain(outbox);
                    let messages = records.filter_map(|own| wire::Message::decode(&own[..]).ok());
                    ids.extend(messages.map(|message| message.message_id));
                }
                Command::ImportTopic(import) => {
                    ids.extend(moved_ids(&import.queues, &import.pending, &import.records))
                }
                Command::AppendMoved(append) => {
                    ids.extend(moved_ids(&append.queues, &append.pending, &append.records))
                }
                Command::Relocate(relocate) => {
                    let records = relocate
                        .records
                        .into_iter()
                        .filter_map(|relocated| wire::Message::decode(relocated.record).ok());
                    ids.extend(records.map(|message| message.message_id));
                }
                Command::Trim(wire::Trim { before_log_index, policy, .. })
                | Command::TrimQueues(wire::TrimQueues { before_log_index, policy, .. }) => {
                    self.ever_trimmed_before = self.ever_trimmed_before.max(before_log_index);
                    let policy = policy.unwrap_or_default();
                    let expired_before = policy.expired_before.max(policy.evicted_before);
                    let aged_end = self.aged_end(entry.time_ms, policy.default_retention_ms);
                    let trimmed = Trimmed {
                        // Removing a requeued message also cuts the consumed ones before it in its queue.
                        consumed_before: if policy.frees_consumed {
                            index
                        } else {
                            before_log_index
                        },
                        unconsumed_before: expired_before.max(aged_end).min(before_log_index),
                    };
                    let known = self.trims.entry(index).or_default();
                    *known = known.union(trimmed);
                    let aged_before =
                        if self.has_small_disks { expired_before } else { before_log_index };
                    self.check_age(aged_before, entry.time_ms);
                }
                _ => (),
            }
        }
        for id in &ids {
            self.stored.entry(id.clone()).or_insert(index);
        }
        if !ids.is_empty() {
            self.records.insert(index, ids);
        }
    }

    /// Checks that a wrong clock has not moved the time of an entry. The other checks rely on it.
    fn check_time(&self, time: command::Time) {
        let true_ms = raftmq_env::time::true_wall_ms();
        // An entry may be committed after a stop of weeks.
        let min_ms = true_ms - TIME_BEHIND_MAX_MS - raftmq_env::time::skipped().as_millis() as u64;
        let is_wrong = |time_ms| !(min_ms..true_ms + TIME_AHEAD_MAX_MS).contains(&time_ms);
        // A single node cannot tell a wrong clock from a downtime.
        if is_wrong(time.log_ms.get() - time.downtime_ms)
            || is_wrong(time.wall_time().get()) && !self.is_wall_time_wrong
        {
            trace::violation(format_args!("an entry has {time:?} at the true time {true_ms}"));
        }
    }

    /// Returns the index after the last entry that has exceeded `retention_ms` at `now_ms`.
    fn aged_end(&self, now_ms: u64, retention_ms: u64) -> u64 {
        let is_aged =
            |entry: &Committed| retention_ms > 0 && entry.time_ms + retention_ms <= now_ms;
        let aged = self.committed.iter().take_while(|(_, entry)| is_aged(entry));
        aged.last().map_or(0, |(index, _)| index + 1)
    }

    /// Checks that at `now_ms` the entries before `index` are old enough to be deleted.
    fn check_age(&self, index: u64, now_ms: u64) {
        let Some((last, entry)) = self.committed.range(..index).next_back() else { return };
        let age_ms = now_ms.saturating_sub(entry.time_ms);
        if age_ms < self.retention_ms {
            trace::violation(format_args!(
                "retention deleted entry {last} after {age_ms} ms, but must keep it for {} ms",
                self.retention_ms
            ));
        }
    }

    /// Removes the entries from `index` onwards.
    fn truncate(&mut self, index: u64) {
        self.committed.split_off(&index);
        self.records.split_off(&index);
        self.trims.split_off(&index);
        self.stored.retain(|_, stored_at| *stored_at < index);
    }
}

/// Returns the ids of the messages whose records a step of a move contains.
fn moved_ids(
    queues: &[wire::MovedQueue],
    pending: &[wire::MovedMessage],
    records: &[u8],
) -> Vec<String> {
    let messages = queues.iter().flat_map(|queue| &queue.messages).chain(pending);
    let id = |moved: &wire::MovedMessage| {
        let record =
            records.get(moved.record_start as usize..)?.get(..moved.record_length as usize)?;
        Some(wire::Message::decode(record).ok()?.message_id)
    };
    messages.filter_map(id).collect()
}

fn entry_time(body: &[u8]) -> command::Time {
    command::Header::decode(body).map(|header| header.time).unwrap_or_default()
}

impl Committed {
    fn new(position: LogPosition, body: &Bytes, state: u64) -> Self {
        let time_ms = entry_time(body).log_ms.get();
        Self { term: position.term, body: xxh3_64(body), state, time_ms }
    }
}

#[derive(Clone, Copy, Default)]
struct ObservedStatus {
    incarnation: u64,
    term: u64,
    committed: u64,
    applied: u64,
    /// The number of consecutive status reports whose log indexes were out of order.
    out_of_order_count: u64,
}

/// The number of consecutive status reports that may have log indexes out of order. The expected
/// order is log start, first unpurged entry, applied entry, last entry.
const OUT_OF_ORDER_MAX: u64 = 40;
/// The bounds of the time of an entry. The small skews of `Fault::Clock` can add up, and a recovery
/// applies old entries.
const TIME_AHEAD_MAX_MS: u64 = 20_000;
const TIME_BEHIND_MAX_MS: u64 = 3_600_000;
/// A marker file that exists while a received snapshot is being installed. The state store is then
/// ahead of the log until the log has been reset to continue after the snapshot.
const INSTALL_MARKER: &str = "incoming/COMPLETE";

/// A state store key that the broker never uses, written to make one node's state diverge.
const DIVERGENCE_KEY: &[u8] = &[200];

impl Checks {
    /// Creates the checks for a group that runs `plan` on `disks`.
    pub fn new(disks: Vec<Disk>, plan: &Plan) -> Arc<Self> {
        let retention_ms = match plan.retention.as_millis() as u64 {
            _ if !plan.keeps_backlogs() => 0,
            0 => u64::MAX,
            // Two clocks differ by at most 4 s.
            ms if plan.faults.contains(&Fault::Clock) => ms - 4000,
            ms => ms,
        };
        let model = Model {
            disks,
            retention_ms,
            has_small_disks: plan.has(Feature::SmallDisks),
            ..Model::default()
        };
        Arc::new(Self { model: Mutex::new(model) })
    }

    /// Sets the number of disks that must have a committed entry.
    pub fn set_quorum(&self, quorum: usize) {
        self.model.lock().quorum = quorum;
    }

    /// Records whether a quorum of the clocks is wrong.
    pub fn set_wall_time_wrong(&self, is_wrong: bool) {
        self.model.lock().is_wall_time_wrong = is_wrong;
    }

    /// Returns a state machine for offline recovery, which builds a new broker group from a backup
    /// or from stopped nodes. The entries that it applies become the committed log.
    pub fn watch_recovery(self: &Arc<Self>) -> Box<dyn Recover> {
        let machine = Applier::for_recovery();
        Box::new(CheckedRecovery { checks: self.clone(), machine, has_skipped: false })
    }

    /// Resets the leaders and the quorum after a recovery or a promotion has created a new group from the old log.
    pub fn begin_group(&self) {
        let mut model = self.model.lock();
        model.leaders.clear();
        model.quorum = 1;
    }

    /// Removes the entries after `index`. Returns the id and the time of each message that only they contain.
    pub fn cut_after(&self, index: u64) -> Vec<(String, u64)> {
        let mut model = self.model.lock();
        let later = model.stored.iter().filter(|(_, stored_at)| **stored_at > index);
        let cut = later.map(|(id, at)| (id.clone(), model.committed[at].time_ms)).collect();
        model.truncate(index + 1);
        cut
    }

    /// Returns the time of the first committed entry that contains the message.
    pub fn stored_ms(&self, message_id: &str) -> Option<u64> {
        let model = self.model.lock();
        model.stored.get(message_id).map(|index| model.committed[index].time_ms)
    }

    /// Returns the ids of the messages whose records are in `entries`, by index.
    pub fn records_in(&self, entries: Range<u64>) -> BTreeMap<u64, Vec<String>> {
        let model = self.model.lock();
        model.records.range(entries).map(|(index, ids)| (*index, ids.clone())).collect()
    }

    /// Returns the index of the last committed entry that is intact on `disk`.
    pub fn last_committed_on(&self, disk: &Disk) -> u64 {
        let model = self.model.lock();
        let is_committed = |(index, term): &(u64, u64)| {
            !log_file::was_flipped(*index)
                && model.committed.get(index).is_some_and(|entry| entry.term == *term)
        };
        log_file::entries(disk).into_iter().rfind(is_committed).map_or(0, |(index, _)| index)
    }

    /// Returns the highest index before which retention has ever deleted messages.
    pub fn ever_trimmed_before(&self) -> u64 {
        self.model.lock().ever_trimmed_before
    }

    /// Returns the indexes before which the committed log allows messages to be deleted. This
    /// includes a trim that has so far reached only some of the queues.
    pub fn trimmed(&self) -> Trimmed {
        self.model.lock().trims.values().copied().fold(Trimmed::default(), Trimmed::union)
    }

    /// Makes the next entry that `host` applies write a spurious key. `None` clears the fault.
    pub fn diverge(&self, host: Option<u64>) {
        self.model.lock().diverging = host.map(|host| (host, false));
    }

    /// Returns whether the spurious key of [`Self::diverge`] has been written.
    pub fn has_diverged(&self) -> bool {
        self.model.lock().diverging.is_some_and(|(_, has_happened)| has_happened)
    }

    /// Returns the last index at which a node may have had a diverged state.
    pub fn diverged_until(&self) -> u64 {
        self.model.lock().diverged_until
    }

    /// Wraps `machine` so that every entry that it applies is checked.
    pub fn watch(self: &Arc<Self>, process: &Process, machine: Box<dyn Apply>) -> Box<dyn Apply> {
        Box::new(CheckedMachine {
            checks: self.clone(),
            process: process.clone(),
            machine,
            loaded: false,
        })
    }

    /// Returns the index of the first committed entry that contains the message.
    pub fn stored_at(&self, message_id: &str) -> Option<u64> {
        self.model.lock().stored.get(message_id).copied()
    }

    /// Returns the number of committed entries that contain commands.
    pub fn committed_count(&self) -> usize {
        self.model.lock().committed.len()
    }

    /// Returns the number of terms that had a leader.
    pub fn leader_count(&self) -> usize {
        self.model.lock().leaders.len()
    }

    /// Returns the number of installed snapshots.
    pub fn installed(&self) -> u64 {
        self.model.lock().installed
    }

    /// Returns the last volume id that the node reported.
    pub fn volume_id(&self, host: u64) -> String {
        self.model.lock().volumes.get(&host).cloned().unwrap_or_default()
    }

    fn check_applied(&self, process: &Process, position: LogPosition, body: &Bytes, state: u64) {
        let mut model = self.model.lock();
        let entry = Committed::new(position, body, state);
        let index = position.index;
        trace::record(format_args!(
            "{process:?} applies {index} of term {} state {state:x}",
            position.term
        ));
        let has_diverged = model.diverging == Some((process.node_id(), true));
        if has_diverged {
            model.diverged_until = model.diverged_until.max(index);
        }
        // A state hash of 0 means that the hash is unknown.
        let entry = Committed { state: if has_diverged { 0 } else { state }, ..entry };
        if let Some(before) = model.committed.get(&index) {
            let state = if before.state == 0 || has_diverged { before.state } else { state };
            if *before != (Committed { state, ..entry }) {
                trace::violation(format_args!(
                    "node {} applied {entry:x?} at index {index}, which conflicts with {before:x?}",
                    process.node_id()
                ));
            }
            return;
        }
        let has_entry = |disk: &&Disk| log_file::is_durable(disk, position.term, index);
        let replicas = model.disks.iter().filter(has_entry).count();
        if replicas < model.quorum {
            trace::violation(format_args!(
                "entry {index} of term {} is committed but durable on only {replicas} disks; the \
                 quorum is {}",
                position.term, model.quorum
            ));
        }
        model.add(index, entry, body);
    }

    /// Checks a node's status report: one leader per term, monotonic progress, ordered log indexes.
    pub fn check_status(
        &self,
        process: &Process,
        status: &raftmq_proto::raftmq::NodeStatusResponse,
    ) {
        let mut model = self.model.lock();
        let node_id = process.node_id();
        model.volumes.insert(node_id, status.volume_id.clone());
        if status.is_leader() {
            let leader = *model.leaders.entry(status.term).or_insert(node_id);
            if leader != node_id {
                trace::violation(format_args!(
                    "nodes {leader} and {node_id} are both leader in term {}",
                    status.term
                ));
            }
        }
        let last = model.last_status.entry(node_id).or_default();
        if last.incarnation != process.incarnation() {
            *last =
                ObservedStatus { incarnation: process.incarnation(), ..ObservedStatus::default() };
        }
        let now = ObservedStatus {
            incarnation: process.incarnation(),
            term: status.term,
            committed: status.commit_index,
            applied: status.applied_index,
            out_of_order_count: last.out_of_order_count,
        };
        // A node that rebuilds its state goes back to a peer's snapshot and reapplies the later
        // entries, so its indexes may decrease.
        let problem = status.problem_summary(raftmq_proto::raftmq::ProblemKind::StateDiffers);
        let is_rebuilding = problem.is_some_and(|summary| summary.contains("rebuilding its state"));
        let has_regressed = now.committed < last.committed || now.applied < last.applied;
        if now.term < last.term || has_regressed && !is_rebuilding {
            trace::violation(format_args!(
                "node {node_id} regressed: term {} to {}, committed {} to {}, applied {} to {}",
                last.term, now.term, last.committed, now.committed, last.applied, now.applied
            ));
        }
        *last = now;
        let ordered = status.message_first_index <= status.raft_first_index
            && status.raft_first_index <= status.applied_index + 1
            && status.applied_index <= status.last_log_index;
        let is_valid = ordered || status.last_log_index == 0 || is_installing(process);
        last.out_of_order_count = if is_valid { 0 } else { last.out_of_order_count + 1 };
        if last.out_of_order_count > OUT_OF_ORDER_MAX {
            trace::violation(format_args!(
                "node {node_id} has log indexes out of order: log start {}, first unpurged {}, \
                 applied {}, last {}",
                status.message_first_index,
                status.raft_first_index,
                status.applied_index,
                status.last_log_index
            ));
        }
    }

    /// Checks, at the end of a run, that the log on each disk matches the applied entries.
    pub fn check_logs_match(&self, node_ids: impl Iterator<Item = u64>) {
        let model = self.model.lock();
        for number in node_ids {
            let disk = &model.disks[number as usize - 1];
            for (index, term) in log_file::entries(disk) {
                if let Some(entry) = model.committed.get(&index)
                    && entry.term != term
                {
                    trace::violation(format_args!(
                        "disk {number} has term {term} at index {index}, but term {} was committed",
                        entry.term
                    ));
                }
            }
        }
    }
}

/// Returns whether a node is installing a received snapshot.
pub fn is_installing(process: &Process) -> bool {
    process.disk().files().iter().any(|path| path.ends_with(INSTALL_MARKER))
}

/// Wraps `write` so that it stores the state hash of each batch in `state`.
fn capture_hash(state: &mut u64, mut write: impl FnMut(Batch)) -> impl FnMut(Batch) {
    move |batch| {
        *state = batch.state_hash();
        write(batch);
    }
}

struct CheckedMachine {
    checks: Arc<Checks>,
    process: Process,
    machine: Box<dyn Apply>,
    loaded: bool,
}

impl Apply for CheckedMachine {
    fn apply(
        &mut self,
        position: LogPosition,
        body: &Bytes,
        store: &StateStore,
        mut batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        self.process.disk().wait_for_apply();
        if let Some((node_id, has_happened @ false)) = &mut self.checks.model.lock().diverging
            && *node_id == self.process.node_id()
        {
            batch.put(DIVERGENCE_KEY, b"");
            *has_happened = true;
        }
        let mut state = 0;
        let reply =
            self.machine.apply(position, body, store, batch, &mut capture_hash(&mut state, write));
        if !self.process.is_dead() {
            self.checks.check_applied(&self.process, position, body, state);
        }
        reply
    }

    fn load(&mut self, store: &StateStore) {
        // The state store is loaded once at startup, and again whenever a snapshot replaces it.
        if std::mem::replace(&mut self.loaded, true) {
            self.checks.model.lock().installed += 1;
        }
        self.machine.load(store);
    }

    fn entry_time(&self, body: &Bytes) -> command::Time {
        self.machine.entry_time(body)
    }

    fn applied_time(&self) -> command::Time {
        self.machine.applied_time()
    }

    fn may_block(&self, body: &Bytes) -> bool {
        self.process.disk().faults().apply_us > 0 || self.machine.may_block(body)
    }

    fn on_batch_applied(&mut self) {
        self.machine.on_batch_applied();
    }
}

struct CheckedRecovery {
    checks: Arc<Checks>,
    machine: Box<dyn Recover>,
    /// Whether a missing entry was skipped. The state then differs from the old group's state.
    has_skipped: bool,
}

impl Apply for CheckedRecovery {
    fn apply(
        &mut self,
        position: LogPosition,
        body: &Bytes,
        store: &StateStore,
        batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        let mut state = 0;
        let reply =
            self.machine.apply(position, body, store, batch, &mut capture_hash(&mut state, write));
        let mut model = self.checks.model.lock();
        let index = position.index;
        let entry = Committed::new(position, body, state);
        trace::record(format_args!("a recovery applies {index} of term {}", entry.term));
        match model.committed.get_mut(&index) {
            Some(before) if (before.term, before.body) == (entry.term, entry.body) => {
                if self.has_skipped {
                    before.state = 0;
                } else if ![0, state].contains(&before.state) {
                    trace::violation(format_args!(
                        "recovery produced a different state at index {index}"
                    ));
                }
            }
            // The entry is new or replaces a committed one that the recovery did not find. The
            // model drops everything from this index on, and all entries of later terms.
            _ => {
                let newer =
                    model.committed.iter().find(|(_, committed)| committed.term > entry.term);
                let end = newer.map_or(index, |(newer, _)| index.min(*newer));
                model.truncate(end);
                // A recovery changes the state again after it applies its last entry, so the hash
                // is recorded as unknown.
                model.add(index, Committed { state: 0, ..entry }, body);
            }
        }
        reply
    }

    fn load(&mut self, store: &StateStore) {
        self.machine.load(store);
    }

    fn entry_time(&self, body: &Bytes) -> command::Time {
        self.machine.entry_time(body)
    }
}

impl Recover for CheckedRecovery {
    fn skip_entries(&mut self) {
        self.has_skipped = true;
        self.machine.skip_entries();
    }

    fn skip_next_commands(&mut self) {
        self.machine.skip_next_commands();
    }

    fn accept_loss(&self, entries: &[Range<u64>]) -> Bytes {
        self.machine.accept_loss(entries)
    }

    fn losses(&self, store: &StateStore, index: u64) -> Vec<wire::LossRecord> {
        self.machine.losses(store, index)
    }
}
