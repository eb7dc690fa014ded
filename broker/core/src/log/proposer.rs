//! Batches commands into Raft log entries.
//!
//! Entries are pipelined: the next one starts when the leader's log writer is free, within the window of
//! `window`. Commands accumulate during a flush, so entries grow when the disk is the limit.
//!
//! An entry costs far more CPU time on all nodes than an extra command in it, which justifies two exceptions
//! (`DESIGN.md#pipelining`):
//!
//! - If the network is so fast that there is little latency to hide, the next entry waits for the commit of a small
//!   entry. If many synchronous clients are active, it also waits briefly until most have returned.
//! - Commands that only record the progress of consumers, such as acknowledgements, do not start an
//!   entry while sends are frequent. They wait briefly and join the entry of the next send.
//!
//! *Bulk* commands carry messages, and wait in their own queue. All others, such as those of consumers, are
//! *control* commands, which go first. When a backlog exceeds one entry, each queue serves its flows by fair
//! queuing. A flow is a client, or a client and a topic in the bulk queue, so a quiet topic does not wait behind
//! a peak. `overload` rejects the sends that would wait too long.
//!
//! # Invariants
//!
//! - All pops (commands that deliver messages to a consumer) enter the log in submission order, and
//!   so do the other commands that one client submits through a [`Slot`]. The pops that extend an entry
//!   ([`ExtendFn`]) are not submitted; they take only messages that are not applied yet.
//! - An entry has at most `ENTRY_BYTES_MAX` bytes and makes at most `ENTRY_CHANGES_MAX` changes,
//!   unless a single command exceeds these limits.
//! - Entry timestamps never decrease within a term.

mod overload;

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::OptionFuture;
use raftmq_env::task;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::{Flush, ProposeError, RaftHandle, Reply, TRIAL_BYTES_MAX};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use super::pipeline::Pipeline;
use super::window::ENTRY_BYTES_MAX;
use raftmq_state::command::{COMMANDS_MAX, Command, EncodedCommand, Time};
use raftmq_state::{ApplyError, CommandReply, Proposal, SharedState, command};

/// The maximum number of changes in one entry. A change is one message, delivery or name that a
/// command modifies. Each takes up to 10 µs to apply, during which all other requests wait.
const ENTRY_CHANGES_MAX: usize = COMMANDS_MAX / 2;
/// The maximum total cost of an entry that is extended and of the entries in flight before it, in bytes. It bounds
/// the time that the extension takes.
const EXTENDED_BYTES_MAX: usize = 256 << 10;
/// The round trip between nodes from which small entries are pipelined too.
const PIPELINED_ROUND_TRIP_MIN: Duration = Duration::from_millis(1);
/// The capacity of each queue, in commands. When it is full, callers wait in FIFO order. It exceeds
/// the number of client requests that can be in flight.
const QUEUE_LENGTH: usize = 65_536;
/// The capacity of each queue in bytes, for its small commands and again for the others. Commands submitted through
/// a [`Slot`] are not counted.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// The size in bytes up to which a command is small. It then does not wait for the capacity that a backlog of
/// batches occupies, and overtakes the larger commands whose turn has come too.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// The size at which an entry counts as large. So does one with half of `ENTRY_CHANGES_MAX` changes.
const LARGE_BYTES: usize = 64 << 10;
/// The time after an entry with sends for which progress commands wait for the next entry. They
/// wait only if such entries are on average less than half this time apart.
const PROGRESS_DELAY_MAX: Duration = Duration::from_millis(5);
/// The number of active commands from which the proposer waits for clients to return. With fewer,
/// the wait would add more latency than it saves.
const GATHER_COMMANDS_MIN: u64 = 6;
/// The time for which the proposer waits for them. Tokio adds up to 1 ms.
const GATHER_TIME_MAX: Duration = Duration::from_millis(1);

/// The result of a proposal: the state machine's reply, or the reason why there is none.
pub type ProposeResult = Result<CommandReply, ProposeError>;

/// An entry that is about to be proposed.
pub struct NewEntry<'a> {
    /// The commands of the earlier entries that are not applied yet, in log order.
    pub(crate) inflight: &'a [&'a EncodedCommand],
    pub(crate) commands: &'a [EncodedCommand],
    /// The log time of the entry.
    pub(crate) time: LogTime,
    /// The number of changes that still fit into the entry.
    pub(crate) changes_max: usize,
}

/// A command to append to a [`NewEntry`].
pub struct Extension {
    pub(crate) command: EncodedCommand,
    reply: oneshot::Sender<ProposeResult>,
}

impl Extension {
    /// Returns the extension, and the handle to its result.
    pub(crate) fn new(command: &Command) -> (Self, Submitted) {
        let (reply, result) = oneshot::channel();
        (Self { command: command::encode(command), reply }, Submitted(result))
    }
}

/// A callback that extends a small entry. It must not block.
pub type ExtendFn = Box<dyn Fn(&NewEntry<'_>) -> Vec<Extension> + Send + Sync>;

tokio::task_local! {
    /// The hash of the client address on whose behalf the current task submits commands.
    static CLIENT: u64;
}

/// Runs `work` on behalf of the client at `address`, so that its commands are queued fairly with
/// the commands of other clients.
pub(crate) fn for_client<F: Future>(
    address: &str,
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    CLIENT.scope(xxhash_rust::xxh3::xxh3_64(address.as_bytes()), work)
}

/// A command that waits to be added to an entry.
struct Queued {
    /// The fair queuing key. Commands with `None` keep their relative order.
    flow: Option<u64>,
    command: EncodedCommand,
    /// Whether the command starts an entry instead of waiting for the next send.
    is_urgent: bool,
    /// For a client's send, the time by which it must be applied. Such a command is dropped if its caller has gone.
    deadline: Option<Instant>,
    reply: oneshot::Sender<ProposeResult>,
    _slot_permit: OwnedSemaphorePermit,
    _bytes_permit: Option<OwnedSemaphorePermit>,
}

/// Counts the submitted urgent commands, so that the proposer can wait for several of them with
/// one wake-up.
#[derive(Default)]
struct Arrivals {
    count: AtomicU64,
    /// The count for which the proposer waits.
    awaited: AtomicU64,
    reached: Notify,
}

impl Arrivals {
    fn record(&self) {
        if self.count.fetch_add(1, Ordering::SeqCst) + 1 == self.awaited.load(Ordering::SeqCst) {
            self.reached.notify_waiters();
        }
    }

    /// Waits until the next entry would have three quarters of the active commands: the `completed`
    /// ones of the last entry, and those submitted after the first `proposed` ones.
    async fn gather(&self, proposed: u64, completed: u64) {
        let active = completed + self.count.load(Ordering::SeqCst).saturating_sub(proposed);
        if active < GATHER_COMMANDS_MIN {
            return;
        }
        let awaited = proposed + active * 3 / 4;
        let reached = self.reached.notified();
        self.awaited.store(awaited, Ordering::SeqCst);
        if self.count.load(Ordering::SeqCst) < awaited {
            let _ = tokio::time::timeout(GATHER_TIME_MAX, reached).await;
        }
    }
}

/// A handle for proposing commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    control: Queue,
    bulk: Queue,
}

/// The sending side of a command queue, bounded by count and by size.
#[derive(Clone)]
struct Queue {
    proposals: mpsc::UnboundedSender<Queued>,
    slots: Arc<Semaphore>,
    /// One permit for each byte that may still be queued, in small commands and in the others.
    byte_budgets: [Arc<Semaphore>; 2],
    arrivals: Arc<Arrivals>,
    raft: RaftHandle,
}

impl Queue {
    fn new(raft: RaftHandle, arrivals: Arc<Arrivals>) -> (Self, FairQueue) {
        let (proposals, receiver) = mpsc::unbounded_channel();
        let slots = Arc::new(Semaphore::new(QUEUE_LENGTH));
        let byte_budgets = [(); 2].map(|()| Arc::new(Semaphore::new(QUEUE_BYTES_MAX)));
        (Self { proposals, slots, byte_budgets, arrivals, raft }, FairQueue::new(receiver))
    }

    async fn slot(&self) -> Result<Slot, ProposeError> {
        let permit = self.slots.clone().acquire_owned().await.map_err(|_| stopped())?;
        Ok(self.slot_with(permit))
    }

    fn slot_with(&self, permit: OwnedSemaphorePermit) -> Slot {
        Slot {
            permit,
            is_urgent: false,
            deadline: None,
            proposals: self.proposals.clone(),
            arrivals: self.arrivals.clone(),
            raft: self.raft.clone(),
        }
    }

    /// Waits until the queue has capacity for `bytes` more bytes, and reserves it.
    async fn reserve_bytes(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let budget = self.byte_budgets[usize::from(bytes > SMALL_BYTES_MAX)].clone();
        // Acquiring fails only if the semaphore is closed, which never happens.
        budget.acquire_many_owned(bytes.min(QUEUE_BYTES_MAX) as u32).await.ok()
    }
}

/// Reserved capacity for one command. Submitting through a slot never waits, so it is safe while
/// holding a lock.
pub struct Slot {
    permit: OwnedSemaphorePermit,
    is_urgent: bool,
    deadline: Option<Instant>,
    proposals: mpsc::UnboundedSender<Queued>,
    arrivals: Arc<Arrivals>,
    raft: RaftHandle,
}

impl Slot {
    /// Queues `command` and returns a handle to its result. A command that only records the
    /// progress of consumers may wait a few milliseconds for the next entry.
    pub fn submit(self, command: &Command) -> Submitted {
        let flow = match command {
            // A pop continues at the queue offsets where earlier pops ended, including those of
            // other clients, so fair queuing must not reorder pops.
            Command::Pop(_) => None,
            _ => current_client(),
        };
        self.send(flow, command::encode(command), None)
    }

    /// Like [`Self::submit`], for a progress command that must not wait for the next entry.
    pub(crate) fn submit_urgent(self, command: &Command) -> Submitted {
        Self { is_urgent: true, ..self }.submit(command)
    }

    fn send(
        self,
        flow: Option<u64>,
        command: EncodedCommand,
        bytes_permit: Option<OwnedSemaphorePermit>,
    ) -> Submitted {
        let is_urgent = self.is_urgent || !command.is_progress();
        let (reply, receiver) = oneshot::channel();
        match self.raft.require_feature_level(command.feature_level()) {
            Ok(()) => {
                let _slot_permit = self.permit;
                let _bytes_permit = bytes_permit;
                let deadline = self.deadline;
                let proposal = Queued {
                    flow,
                    command,
                    is_urgent,
                    deadline,
                    reply,
                    _slot_permit,
                    _bytes_permit,
                };
                // A failed send drops `reply`, so the receiver reports that the proposer has
                // stopped.
                let _ = self.proposals.send(proposal);
                if is_urgent {
                    self.arrivals.record();
                }
            }
            Err(error) => {
                // This cannot fail, because the receiver is still in scope.
                let _ = reply.send(Err(error));
            }
        }
        Submitted(receiver)
    }
}

/// Returns the error for a command whose reply channel was dropped.
pub(crate) fn stopped() -> ProposeError {
    ProposeError::Stopped("the proposer has stopped".to_owned())
}

/// Returns the client that the current task works for, or `None` for internal and admin commands.
fn current_client() -> Option<u64> {
    CLIENT.try_with(|client| *client).ok()
}

/// A handle to the result of a submitted command.
pub struct Submitted(oneshot::Receiver<ProposeResult>);

impl Submitted {
    /// Waits until the command has been applied, and returns the reply.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn outcome(self) -> ProposeResult {
        self.0.await.unwrap_or_else(|_| Err(stopped()))
    }
}

impl Proposer {
    /// Spawns the task that proposes to `raft` on the replica thread. The task exits when the last
    /// handle is dropped. Replies are delivered on the current runtime.
    pub fn start(raft: RaftHandle, state: Arc<SharedState>, extend: ExtendFn) -> Self {
        let arrivals = Arc::new(Arrivals::default());
        let (control, control_backlog) = Queue::new(raft.clone(), arrivals.clone());
        let (bulk, bulk_backlog) = Queue::new(raft.clone(), arrivals.clone());
        let batcher = Batcher::new(control_backlog, bulk_backlog);
        let task = run(raft.clone(), state, extend, batcher, arrivals, task::Handle::current());
        raft.spawn_on_replica_thread(task);
        Self { control, bulk }
    }

    /// Returns the number of commands that are waiting to be added to an entry.
    pub(crate) fn waiting_count(&self) -> usize {
        let waiting = |queue: &Queue| QUEUE_LENGTH - queue.slots.available_permits();
        waiting(&self.control) + waiting(&self.bulk)
    }

    /// Reserves a slot in the queue for control commands, waiting if the queue is full.
    ///
    /// # Errors
    /// Fails only if the semaphore of the queue is closed, which never happens. If the proposer has
    /// stopped, [`Submitted::outcome`] reports that.
    pub async fn slot(&self) -> Result<Slot, ProposeError> {
        self.control.slot().await
    }

    /// Like [`Self::slot`], but returns `None` instead of waiting.
    pub(crate) fn try_slot(&self) -> Option<Slot> {
        Some(self.control.slot_with(self.control.slots.clone().try_acquire_owned().ok()?))
    }

    /// Proposes a command and returns its typed reply, or the reason why the state machine rejected
    /// it.
    ///
    /// # Errors
    /// The outer error means that the command was not applied, or that its outcome is unknown.
    pub async fn execute<P: Proposal>(
        &self,
        proposal: P,
    ) -> Result<Result<P::Reply, ApplyError>, ProposeError> {
        let command = proposal.into_command();
        self.propose(&command).await.map(CommandReply::of::<P>)
    }

    /// Submits `command` once the queue has capacity, and waits until it has been applied. A
    /// caller that needs the result of the command uses [`Self::execute`].
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: &Command) -> ProposeResult {
        self.propose_by(command, None).await
    }

    /// Like [`Self::propose`]. With a `deadline`, a command with messages fails with
    /// [`ProposeError::Overloaded`] if it would be late, and leaves the queue if this future is dropped.
    pub(crate) async fn propose_by(
        &self,
        command: &Command,
        deadline: Option<Instant>,
    ) -> ProposeResult {
        let record_bytes = command.record_bytes();
        if record_bytes == 0 {
            return self.propose_encoded(command::encode(command)).await;
        }
        let topic = command.sends().first().map_or(0, |send| send.topic_id.get());
        let flow = current_client().map(|client| client ^ u64::from(topic));
        // Reserve capacity before encoding, which copies the small records.
        let bytes_permit = self.bulk.reserve_bytes(record_bytes).await;
        let slot = Slot { deadline, ..self.bulk.slot().await? };
        let encoded = command::encode_for(command, raftmq_state::Rules::of_group(&slot.raft));
        slot.send(flow, encoded, bytes_permit).outcome().await
    }

    /// Like [`Self::propose`], but for a control command that is already encoded.
    pub(crate) async fn propose_encoded(&self, command: EncodedCommand) -> ProposeResult {
        let bytes_permit = self.control.reserve_bytes(command.size()).await;
        self.slot().await?.send(current_client(), command, bytes_permit).outcome().await
    }
}

/// The event of an entry after which the next entry may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pacing {
    Immediate,
    AfterFlush,
    /// The entry is applied, and most of the clients of its `urgent_count` commands have returned.
    AfterCommit {
        urgent_count: u64,
    },
}

async fn run(
    raft: RaftHandle,
    state: Arc<SharedState>,
    extend: ExtendFn,
    mut batcher: Batcher,
    arrivals: Arc<Arrivals>,
    clients: task::Handle,
) {
    let mut pipeline = Pipeline::new();
    let mut pacing = Pacing::Immediate;
    // The number of urgent commands that have left the queues so far.
    let mut proposed = 0;
    // The measurement of the current backlog's progress, and the cost that has been proposed during it.
    let mut backlog = None;
    let mut review = pin!(tokio::time::sleep(overload::REVIEW_INTERVAL));
    loop {
        proposed += std::mem::take(&mut batcher.bulk.dropped_count);
        backlog.take_if(|_| !batcher.is_backlogged);
        let is_network_fast = raft.round_trip() < PIPELINED_ROUND_TRIP_MIN;
        let mut flush = pipeline.awaited_flush();
        let awaits_commit = matches!(pacing, Pacing::AfterCommit { .. }) && !pipeline.is_empty();
        let can_propose = pipeline.has_capacity() && flush.is_none() && !awaits_commit;
        let can_propose_minor = can_propose && (pipeline.is_empty() || !is_network_fast);
        let is_holding = can_propose_minor && !batcher.batch.proposals.is_empty();
        let hold_until = batcher.hold_until();
        tokio::select! {
            biased;
            () = &mut review, if !pipeline.is_empty() => {
                let now = Instant::now();
                review.as_mut().reset(now + overload::REVIEW_INTERVAL);
                batcher.bulk.shed(pipeline.cost(), pipeline.rate.get(now), now);
                batcher.is_backlogged &= !(batcher.control.is_empty() && batcher.bulk.is_empty());
                continue;
            }
            () = pipeline.wait_for_completion(), if !pipeline.is_empty() => {
                if let Pacing::AfterCommit { urgent_count } = pacing && pipeline.is_empty() {
                    arrivals.gather(proposed, urgent_count).await;
                }
                continue;
            }
            Some(()) = OptionFuture::from(flush.as_mut().map(Flush::wait)) => continue,
            is_open = batcher.wait_for_command(), if can_propose => {
                if !is_open {
                    break;
                }
                batcher.fill(pipeline.entry_bytes());
                if batcher.batch.is_minor() && !batcher.is_backlogged {
                    continue;
                }
            }
            () = wait_until(hold_until), if is_holding => (),
        }
        pacing = batcher.pacing(is_network_fast);
        let batch = batcher.next_batch(Instant::now());
        assert!(!batch.proposals.is_empty(), "an entry must have a command");
        proposed += batch.urgent_count;
        backlog.take_if(|(_, cost)| !batcher.is_backlogged || *cost >= TRIAL_BYTES_MAX);
        if batcher.is_backlogged {
            backlog.get_or_insert_with(|| (raft.track_backlog(), 0)).1 += batch.cost;
        }
        let flush = (pacing == Pacing::AfterFlush).then(|| raft.next_flush());
        let now = raft.clock().now();
        let time = Time { log_ms: now.log_ms.max(state.log_time()), ..now };
        propose(&raft, &mut pipeline, time, batch, flush, &extend, clients.clone()).await;
    }
    while !pipeline.is_empty() {
        pipeline.wait_for_completion().await;
    }
}

/// Waits until `deadline`, if there is one. Tokio rounds even a past deadline up to the next
/// millisecond.
async fn wait_until(deadline: Option<Instant>) {
    if let Some(deadline) = deadline.filter(|deadline| Instant::now() < *deadline) {
        tokio::time::sleep_until(deadline).await;
    }
}

/// The receiving side of a command queue. Under a backlog, it orders commands by start-time fair queuing.
struct FairQueue {
    receiver: mpsc::UnboundedReceiver<Queued>,
    /// The next command, if it has already left the backlog or the receiver.
    head: Option<Queued>,
    /// The commands with their virtual start times, ordered by (rank, sequence number). A command starts where the
    /// previous one of its flow finishes, so flows that have used less go first. Its rank adds up to
    /// `SMALL_BYTES_MAX` of its cost.
    backlog: BTreeMap<(u64, u64), (u64, Queued)>,
    /// The latest virtual start time of a dequeued command. It never decreases, which would reorder pops.
    virtual_time: u64,
    /// The virtual finish time of the last command of each flow that is ahead of `virtual_time`.
    finish_times: HashMap<u64, u64>,
    next_sequence: u64,
    /// The number of urgent commands that have left the queue without an entry.
    dropped_count: u64,
}

impl FairQueue {
    fn new(receiver: mpsc::UnboundedReceiver<Queued>) -> Self {
        Self {
            receiver,
            head: None,
            backlog: Default::default(),
            virtual_time: 0,
            finish_times: Default::default(),
            next_sequence: 0,
            dropped_count: 0,
        }
    }

    fn is_empty(&self) -> bool {
        self.head.is_none() && self.backlog.is_empty() && self.receiver.is_empty()
    }

    /// Returns whether the last [`Self::move_to`] stopped at a command that did not fit.
    fn has_overflowed(&self) -> bool {
        self.head.is_some()
    }

    /// Waits until there is a command. Returns `None` once all senders have been dropped.
    async fn wait_for_command(&mut self) -> Option<()> {
        if self.is_empty() {
            self.head = Some(self.receiver.recv().await?);
        }
        Some(())
    }

    /// Returns the next command without waiting.
    fn try_next(&mut self) -> Option<Queued> {
        if self.head.is_some() {
            return self.head.take();
        }
        let Some((_, (start, next))) = self.backlog.pop_first() else {
            return self.receiver.try_recv().ok();
        };
        self.virtual_time = self.virtual_time.max(start);
        Some(next)
    }

    /// Moves commands to `batch` until their cost reaches `cost`, or one does not fit. Returns whether it has left
    /// any behind for one of these reasons.
    fn move_to(&mut self, batch: &mut Batch, cost: usize) -> bool {
        let end = batch.cost + cost;
        while batch.cost < end {
            let Some(next) = self.try_next() else { return false };
            if next.is_abandoned() {
                self.dropped_count += u64::from(next.is_urgent);
                continue;
            }
            if !batch.fits(&next.command) {
                self.head = Some(next);
                break;
            }
            batch.push(next);
        }
        !self.is_empty()
    }

    /// Assigns a virtual start time to each newly received command and moves it to the backlog.
    fn schedule_received(&mut self) {
        self.finish_times.retain(|_, finish| *finish > self.virtual_time);
        while let Ok(proposal) = self.receiver.try_recv() {
            let (start, rank) = match proposal.flow {
                Some(flow) => {
                    let cost = proposal.command.cost();
                    let finish = self.finish_times.entry(flow).or_insert(self.virtual_time);
                    let start = std::mem::replace(finish, *finish + cost as u64);
                    (start, start + cost.min(SMALL_BYTES_MAX) as u64)
                }
                // Pops and admin commands follow the small commands of each light client.
                None => {
                    let start = self.virtual_time + SMALL_BYTES_MAX as u64;
                    (start, start)
                }
            };
            self.backlog.insert((rank, self.next_sequence), (start, proposal));
            self.next_sequence += 1;
        }
    }
}

/// The commands of one entry.
#[derive(Default)]
struct Batch {
    proposals: Vec<Queued>,
    cost: usize,
    size: usize,
    changes: usize,
    has_sends: bool,
    /// Whether any command does more than record the progress of consumers.
    has_other_than_progress: bool,
    urgent_count: u64,
    /// Whether commands were left behind in the queues.
    is_backlogged: bool,
}

impl Batch {
    fn fits(&self, command: &EncodedCommand) -> bool {
        self.proposals.is_empty()
            || self.cost + command.cost() <= ENTRY_BYTES_MAX
                && self.changes + command.changes.max(1) <= ENTRY_CHANGES_MAX
    }

    fn push(&mut self, proposal: Queued) {
        let command = &proposal.command;
        self.cost += command.cost();
        self.size += command.size();
        self.changes += command.changes.max(1);
        self.has_sends |= matches!(command.kind, command::SEND | command::COMMIT);
        self.has_other_than_progress |= !command.is_progress();
        self.urgent_count += u64::from(proposal.is_urgent);
        self.proposals.push(proposal);
        assert!(
            self.proposals.len() == 1
                || self.size <= ENTRY_BYTES_MAX && self.changes <= ENTRY_CHANGES_MAX,
            "only a single command may exceed the limits of an entry: {} bytes, {} changes",
            self.size,
            self.changes
        );
    }

    fn is_large(&self) -> bool {
        self.size >= LARGE_BYTES || self.changes >= ENTRY_CHANGES_MAX / 2
    }

    /// Returns whether the batch is small and has only progress commands.
    fn is_minor(&self) -> bool {
        !self.has_other_than_progress && !self.is_large()
    }
}

/// Forms entries from the queues of control and bulk commands.
struct Batcher {
    control: FairQueue,
    bulk: FairQueue,
    /// The commands of the next entry. Between entries, it holds waiting progress commands.
    batch: Batch,
    /// Whether the next entry starts with bulk commands, because one did not fit behind control commands.
    is_bulk_first: bool,
    /// Whether the previous entry left commands behind, which enables fair queuing.
    is_backlogged: bool,
    /// The time of the last entry with sends.
    last_send: Option<Instant>,
    /// The moving average of the interval between entries with sends.
    send_interval: Duration,
}

impl Batcher {
    fn new(control: FairQueue, bulk: FairQueue) -> Self {
        Self {
            control,
            bulk,
            batch: Batch::default(),
            is_bulk_first: false,
            is_backlogged: false,
            last_send: None,
            send_interval: PROGRESS_DELAY_MAX,
        }
    }

    /// Waits until a queue has a command. Returns `false` once all senders have been dropped.
    async fn wait_for_command(&mut self) -> bool {
        tokio::select! {
            biased;
            Some(()) = self.control.wait_for_command() => true,
            Some(()) = self.bulk.wait_for_command() => true,
            else => false,
        }
    }

    /// Adds queued commands with a total cost of about `cost` to the batch. Control commands go first, but cannot
    /// starve the producers, who get a quarter of `cost` in addition, in at least every second entry.
    fn fill(&mut self, cost: usize) {
        let Self { control, bulk, batch, .. } = self;
        if self.is_backlogged {
            control.schedule_received();
            bulk.schedule_received();
        }
        if self.is_bulk_first {
            bulk.move_to(batch, cost / 4);
        }
        let has_control = control.move_to(batch, cost);
        let has_bulk = bulk.move_to(batch, cost.saturating_sub(batch.cost).max(cost / 4));
        self.is_bulk_first = !self.is_bulk_first && bulk.has_overflowed();
        self.is_backlogged = has_control || has_bulk;
    }

    /// Returns the time until which a minor batch waits for a send, or `None` if it does not wait.
    /// Only sends predict a further entry: the pops of a consumer may be waiting for its
    /// acknowledgements.
    fn hold_until(&self) -> Option<Instant> {
        let may_wait = self.batch.urgent_count == 0 && self.send_interval < PROGRESS_DELAY_MAX / 2;
        if may_wait { Some(self.last_send? + PROGRESS_DELAY_MAX) } else { None }
    }

    /// Returns when the entry after the current batch may start. If this one is full, waiting would not enlarge it.
    fn pacing(&self, is_network_fast: bool) -> Pacing {
        let is_full = self.control.has_overflowed() || self.bulk.has_overflowed();
        if is_full || is_network_fast && self.batch.is_minor() {
            Pacing::Immediate
        } else if is_network_fast && !self.batch.is_large() {
            Pacing::AfterCommit { urgent_count: self.batch.urgent_count }
        } else {
            Pacing::AfterFlush
        }
    }

    /// Returns the batch for an entry that is proposed at `now`.
    fn next_batch(&mut self, now: Instant) -> Batch {
        let batch = Batch { is_backlogged: self.is_backlogged, ..std::mem::take(&mut self.batch) };
        if batch.has_sends
            && let Some(last_send) = self.last_send.replace(now)
        {
            // The cap lets the average recover from a long pause within a few entries.
            let interval = (now - last_send).min(2 * PROGRESS_DELAY_MAX);
            self.send_interval = (7 * self.send_interval + interval) / 8;
        }
        batch
    }
}

/// Submits one entry to Raft, and adds it to `pipeline`. Its replies are sent from the runtime `clients`.
async fn propose(
    raft: &RaftHandle,
    pipeline: &mut Pipeline,
    time: Time,
    batch: Batch,
    flush: Option<Flush>,
    extend: &ExtendFn,
    clients: task::Handle,
) {
    let is_extensible = !batch.is_large() && pipeline.cost() + batch.cost <= EXTENDED_BYTES_MAX;
    let proposals = batch.proposals.into_iter();
    let (mut commands, mut replies): (Vec<_>, Vec<_>) =
        proposals.map(|Queued { command, reply, .. }| (command, reply)).unzip();
    if is_extensible {
        let inflight: Vec<_> = pipeline.commands().collect();
        let changes_max = ENTRY_CHANGES_MAX - batch.changes;
        let extensions = extend(&NewEntry {
            inflight: &inflight,
            commands: &commands,
            time: time.log_ms,
            changes_max,
        });
        let changes: usize = extensions.iter().map(|extension| extension.command.changes).sum();
        assert!(
            changes <= changes_max,
            "an entry with capacity for {changes_max} changes cannot take {changes}"
        );
        for Extension { command, reply } in extensions {
            commands.push(command);
            replies.push(reply);
        }
    }
    metrics::histogram!("raftmq_commands_per_entry").record(commands.len() as f64);
    // Submit before the next batch is formed, so that the log preserves the order.
    let body = command::encode_entry_parts(time, raftmq_state::Rules::of_group(raft), &commands);
    let entry = raft.submit(body).await;
    let completion = async move {
        let outcome = match entry {
            Ok(applied) => applied.await,
            Err(error) => Err(error),
        };
        let is_applied = outcome.is_ok();
        if replies.len() == 1 {
            send_replies(replies, outcome);
        } else {
            // One task wakes all callers, so that the replies cross threads once.
            clients.spawn(async move { send_replies(replies, outcome) });
        }
        is_applied
    };
    pipeline.push(commands, batch.is_backlogged, flush, Box::pin(completion));
}

fn send_replies(
    replies: Vec<oneshot::Sender<ProposeResult>>,
    outcome: Result<Reply, ProposeError>,
) {
    match outcome.map(|reply| downcast_replies(reply, replies.len())) {
        Ok(outcomes) => {
            for (reply, outcome) in replies.into_iter().zip(outcomes) {
                // The caller may have been dropped.
                let _ = reply.send(Ok(outcome));
            }
        }
        Err(error) => {
            for reply in replies {
                let _ = reply.send(Err(error.clone()));
            }
        }
    }
}

fn downcast_replies(reply: Reply, count: usize) -> Vec<CommandReply> {
    let replies = reply.0.and_then(|reply| reply.downcast::<Vec<CommandReply>>().ok());
    match replies {
        Some(replies) if replies.len() == count => *replies,
        _ => panic!("the state machine must return one reply for each of {count} commands"),
    }
}

#[cfg(test)]
mod tests;
