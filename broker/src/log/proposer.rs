//! Batches commands into Raft log entries.
//!
//! New commands accumulate while entries are in flight; when none is, a command is proposed
//! immediately. An entry costs far more CPU time on all nodes than an extra command in it, so only
//! one small entry is in flight at a time.
//!
//! When the backlog exceeds one entry, clients are served by fair queuing, and large commands wait
//! in a separate queue. A client that sends little therefore does not wait behind heavy senders.
//!
//! # Invariants
//!
//! - The small commands of one client enter the log in submission order, and so do all pops.
//! - An entry has at most `ENTRY_BYTES_MAX` bytes and makes at most `ENTRY_CHANGES_MAX` changes,
//!   unless a single command exceeds these limits.
//! - Entry timestamps never decrease within a term.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use futures::future::join_all;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::RaftHandle;
use raftmq_raft_store::Reply;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

use crate::log::clock;
use crate::state::CommandReply;
use crate::state::SharedState;
use crate::state::command;
use crate::state::command::COMMANDS_MAX;
use crate::state::command::Command;
use crate::state::command::Encoded;

/// The maximum total size of the commands in one entry.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The maximum number of messages, deliveries or names that one entry changes. Each takes up to 10
/// µs to apply, during which all other requests wait.
const ENTRY_CHANGES_MAX: usize = COMMANDS_MAX / 2;
/// The maximum number of large entries in flight. The disk does one flush at a time, so a higher
/// limit would only make the entries smaller.
const ENTRIES_UNDER_WAY: usize = 3;
/// The capacity of each queue, in commands. When it is full, callers wait in FIFO order. It exceeds
/// the number of client requests that can be in flight.
const QUEUE_LENGTH: usize = 65_536;
/// The capacity of each queue, in bytes. Commands submitted through a [`Slot`] are small and are
/// not counted.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// The cost at which a command counts as large. An entry counts as large at this size, or when it
/// has half the maximum number of changes.
const LARGE_BYTES: usize = 64 << 10;
/// The head start, in bytes, that each client gets over commands that are not assigned to a client.
const TURN_BYTES: u64 = 16 << 10;

/// The result of a proposal: the state machine's reply, or the reason why there is none.
pub type Outcome = Result<CommandReply, ProposeError>;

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

struct Proposal {
    /// The fair queuing key. Commands with `None` bypass fair queuing but keep their relative
    /// order.
    client: Option<u64>,
    command: Encoded,
    reply: oneshot::Sender<Outcome>,
    _place: OwnedSemaphorePermit,
    _room: Option<OwnedSemaphorePermit>,
}

/// A handle for proposing commands. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    small: Queue,
    large: Queue,
}

/// The sending side of a command queue, bounded by count and by size.
#[derive(Clone)]
struct Queue {
    proposals: mpsc::UnboundedSender<Proposal>,
    places: Arc<Semaphore>,
    /// One permit for each byte that may still be queued.
    room: Arc<Semaphore>,
    raft: RaftHandle,
}

impl Queue {
    fn new(raft: RaftHandle) -> (Self, Turns) {
        let (proposals, arriving) = mpsc::unbounded_channel();
        let [places, room] =
            [QUEUE_LENGTH, QUEUE_BYTES_MAX].map(|count| Arc::new(Semaphore::new(count)));
        (Self { proposals, places, room, raft }, Turns::new(arriving))
    }

    async fn slot(&self) -> Result<Slot, ProposeError> {
        match self.places.clone().acquire_owned().await {
            Ok(permit) => {
                let (proposals, raft) = (self.proposals.clone(), self.raft.clone());
                Ok(Slot { permit, proposals, raft })
            }
            Err(_) => Err(ProposeError::Stopped("the proposer has stopped".to_owned())),
        }
    }

    /// Waits until the queue has capacity for `bytes` more bytes, and reserves it.
    async fn take_room(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = bytes.min(QUEUE_BYTES_MAX) as u32;
        // Acquiring fails only if the semaphore is closed, which never happens.
        self.room.clone().acquire_many_owned(bytes).await.ok()
    }
}

/// Reserved capacity for one command. Submitting through a slot never waits, so it is safe while
/// holding a lock.
pub struct Slot {
    permit: OwnedSemaphorePermit,
    proposals: mpsc::UnboundedSender<Proposal>,
    raft: RaftHandle,
}

impl Slot {
    /// Queues `command` and returns a handle to its result.
    pub fn submit(self, command: &Command) -> Submitted {
        let client = match command {
            // A pop depends on all earlier pops, including other clients', so it must not be
            // reordered.
            Command::Checkout(_) => None,
            _ => client(),
        };
        self.send(client, command::encode(command), None)
    }

    fn send(
        self,
        client: Option<u64>,
        command: Encoded,
        room: Option<OwnedSemaphorePermit>,
    ) -> Submitted {
        let (reply, outcome) = oneshot::channel();
        match self.raft.require_feature_level(command.feature_level()) {
            Ok(()) => {
                let (_place, _room) = (self.permit, room);
                // A failed send drops `reply`, so the receiver reports that the proposer has
                // stopped.
                let _ = self.proposals.send(Proposal { client, command, reply, _place, _room });
            }
            Err(error) => {
                // This cannot fail, because the receiver is still in scope.
                let _ = reply.send(Err(error));
            }
        }
        Submitted(outcome)
    }
}

/// Returns the client that the current task works for, or `None` for internal and admin commands.
fn client() -> Option<u64> {
    CLIENT.try_with(|client| *client).ok()
}

/// A handle to the result of a submitted command.
pub struct Submitted(oneshot::Receiver<Outcome>);

impl Submitted {
    /// Waits until the command has been applied, and returns the reply.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn outcome(self) -> Outcome {
        self.0.await.unwrap_or_else(|_| Err(ProposeError::Stopped("the proposer has stopped".to_owned())))
    }
}

impl Proposer {
    /// Spawns the task that proposes to `raft`. The task exits when the last handle is dropped.
    pub fn start(raft: RaftHandle, state: Arc<SharedState>) -> Self {
        let (small, small_waiting) = Queue::new(raft.clone());
        let (large, large_waiting) = Queue::new(raft.clone());
        raftmq_env::task::spawn(run(raft, state, Waiting::new(small_waiting, large_waiting)));
        Self { small, large }
    }

    /// Returns the number of commands that are waiting to be added to an entry.
    pub(crate) fn waiting_count(&self) -> usize {
        let waiting = |queue: &Queue| QUEUE_LENGTH - queue.places.available_permits();
        waiting(&self.small) + waiting(&self.large)
    }

    /// Reserves a slot in the queue for small commands, waiting if the queue is full.
    ///
    /// # Errors
    /// Returns [`ProposeError::Stopped`] if the node is shutting down.
    pub async fn slot(&self) -> Result<Slot, ProposeError> {
        self.small.slot().await
    }

    /// Submits `command` once the queue has capacity, and waits until it has been applied.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: &Command) -> Outcome {
        let record_bytes = command.record_bytes();
        if record_bytes >= LARGE_BYTES {
            // Reserve capacity before encoding, which doubles the command's memory use.
            let room = self.large.take_room(record_bytes).await;
            let slot = self.large.slot().await?;
            return slot.send(client(), command::encode(command), room).outcome().await;
        }
        self.propose_encoded(command::encode(command)).await
    }

    /// Like [`Self::propose`], but for a command that is already encoded.
    pub(crate) async fn propose_encoded(&self, command: Encoded) -> Outcome {
        let queue = if command.cost() < LARGE_BYTES { &self.small } else { &self.large };
        let room = queue.take_room(command.size()).await;
        queue.slot().await?.send(client(), command, room).outcome().await
    }
}

async fn run(raft: RaftHandle, state: Arc<SharedState>, mut waiting: Waiting) {
    let mut under_way = Vec::new();
    let mut last_ms = 0;
    loop {
        let may_begin = under_way.len() < waiting.under_way_max;
        tokio::select! {
            biased;
            () = until_answered(&mut under_way), if !under_way.is_empty() => (),
            first = waiting.next(), if may_begin => {
                let Some(first) = first else { break };
                // A task that was just woken runs before all others (Tokio's LIFO slot). Yielding
                // lets other ready callers submit first, so that their commands share an entry. It
                // also wakes another thread, which is wasteful when commands arrive one by one.
                if waiting.is_shared {
                    tokio::task::yield_now().await;
                }
                let batch = waiting.gather(first);
                last_ms = clock::not_before(state.read().time_ms.max(last_ms));
                under_way.push(Box::pin(propose(&raft, last_ms, batch).await));
            }
        }
    }
    join_all(under_way).await;
}

/// Waits until at least one in-flight entry completes, and removes the completed ones.
/// `FuturesOrdered` would wake this task again after each full poll, and Tokio wakes another thread
/// for a task that is woken while it runs.
async fn until_answered<F: Future<Output = ()>>(under_way: &mut Vec<Pin<Box<F>>>) {
    let count = under_way.len();
    poll_fn(|context| {
        under_way.retain_mut(|entry| entry.as_mut().poll(context).is_pending());
        if under_way.len() < count { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// The receiving side of a command queue. Under a backlog, it orders commands by start-time fair
/// queuing.
struct Turns {
    arriving: mpsc::UnboundedReceiver<Proposal>,
    /// The backlog, ordered by (virtual start time, sequence number). A client's command starts
    /// where its previous command ends, so clients that have used less go first.
    left: BTreeMap<(u64, u64), Proposal>,
    /// The virtual start time of the most recently dequeued command.
    position: u64,
    /// The virtual start time of the next command of each client that is ahead of `position`.
    next_starts: HashMap<u64, u64>,
    next_number: u64,
}

impl Turns {
    fn new(arriving: mpsc::UnboundedReceiver<Proposal>) -> Self {
        let (left, next_starts) = Default::default();
        Self { arriving, left, position: 0, next_starts, next_number: 0 }
    }

    /// Waits for the next command. Returns `None` once all senders have been dropped.
    async fn next(&mut self) -> Option<Proposal> {
        match self.take() {
            Some(next) => Some(next),
            None => self.arriving.recv().await,
        }
    }

    /// Returns the next command without waiting.
    fn take(&mut self) -> Option<Proposal> {
        let Some(((start, _), next)) = self.left.pop_first() else {
            return self.arriving.try_recv().ok();
        };
        self.position = start;
        Some(next)
    }

    /// Assigns a virtual start time to each newly received command and moves it to the backlog.
    fn sort(&mut self) {
        self.next_starts.retain(|_, start| *start > self.position);
        while let Ok(proposal) = self.arriving.try_recv() {
            let start = match proposal.client {
                Some(client) => {
                    let next = self.next_starts.entry(client).or_insert(self.position);
                    let start = *next;
                    *next += proposal.command.cost() as u64;
                    start
                }
                None => self.position + TURN_BYTES,
            };
            self.left.insert((start, self.next_number), proposal);
            self.next_number += 1;
        }
    }
}

/// Forms entries from the queues of small and large commands.
struct Waiting {
    small: Turns,
    large: Turns,
    /// A command that did not fit into the previous entry.
    held: Option<Proposal>,
    /// Whether a large command goes next if both queues have commands.
    large_first: bool,
    /// Whether the previous entry was full, which enables fair queuing.
    is_behind: bool,
    /// Whether the previous entry had several commands.
    is_shared: bool,
    /// The current limit on entries in flight, based on the size of the previous entry.
    under_way_max: usize,
}

impl Waiting {
    fn new(small: Turns, large: Turns) -> Self {
        let (held, large_first, is_behind, is_shared) = Default::default();
        Self { small, large, held, large_first, is_behind, is_shared, under_way_max: 1 }
    }

    /// Waits for the first command of the next entry. Returns `None` once all senders have been
    /// dropped.
    async fn next(&mut self) -> Option<Proposal> {
        // Let a large command overtake a small leftover. Otherwise large commands would starve for
        // as long as every entry leaves a small command behind.
        let is_small = |held: &Proposal| held.command.cost() < LARGE_BYTES;
        let may_overtake = self.large_first && self.held.as_ref().is_some_and(is_small);
        let large = if may_overtake { self.large.take() } else { None };
        let next = match large.or_else(|| self.held.take()) {
            Some(next) => Some(next),
            None if self.large_first => tokio::select! {
                biased;
                Some(large) = self.large.next() => Some(large),
                small = self.small.next() => small,
            },
            None => tokio::select! {
                biased;
                Some(small) = self.small.next() => Some(small),
                large = self.large.next() => large,
            },
        };
        self.large_first = next.as_ref().is_some_and(is_small);
        next
    }

    /// Returns `first` and all queued commands that fit into the same entry. The first command that
    /// does not fit is kept for the next entry.
    fn gather(&mut self, first: Proposal) -> Vec<Proposal> {
        if self.is_behind {
            self.small.sort();
            self.large.sort();
        }
        let (mut bytes, mut changes) = (first.command.cost(), first.command.changes.max(1));
        let mut batch = vec![first];
        while changes < ENTRY_CHANGES_MAX && bytes < ENTRY_BYTES_MAX {
            let small = self.held.take().or_else(|| self.small.take());
            let Some(proposal) = small.or_else(|| self.large.take()) else { break };
            bytes += proposal.command.cost();
            changes += proposal.command.changes.max(1);
            if bytes > ENTRY_BYTES_MAX || changes > ENTRY_CHANGES_MAX {
                self.held = Some(proposal);
                break;
            }
            batch.push(proposal);
        }
        self.is_behind = changes >= ENTRY_CHANGES_MAX || bytes >= ENTRY_BYTES_MAX;
        self.is_shared = batch.len() > 1;
        let size: usize = batch.iter().map(|proposal| proposal.command.size()).sum();
        let is_large = size >= LARGE_BYTES || changes >= ENTRY_CHANGES_MAX / 2;
        self.under_way_max = if is_large { ENTRIES_UNDER_WAY } else { 1 };
        batch
    }
}

/// Submits one entry to Raft. The returned future waits for it to be applied and sends the replies.
async fn propose(
    raft: &RaftHandle,
    time_ms: u64,
    batch: Vec<Proposal>,
) -> impl Future<Output = ()> + Send + use<> {
    metrics::histogram!("raftmq_commands_per_entry").record(batch.len() as f64);
    let (commands, replies): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|Proposal { command, reply, .. }| (command, reply)).unzip();
    // Submit before the next batch is formed, so that the log preserves the order.
    let entry = raft.submit(command::encode_entry(time_ms, &commands)).await;
    async move {
        let outcome = match entry {
            Ok(applied) => applied.await,
            Err(error) => Err(error),
        };
        match outcome.map(|reply| replies_of(reply, replies.len())) {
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
}

fn replies_of(reply: Reply, count: usize) -> Vec<CommandReply> {
    let replies = reply.0.and_then(|reply| reply.downcast::<Vec<CommandReply>>().ok());
    match replies {
        Some(replies) if replies.len() == count => *replies,
        _ => panic!("unexpected reply to an entry of {count} commands"),
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::broker::assemble_alone_with;
    use crate::state::command::FEATURE_LEVEL;
    use crate::state::command::TEST_FEATURE_LEVEL;

    #[tokio::test]
    async fn a_command_that_fits_into_no_entry_is_refused() {
        let (node, _raft, _directory) = assemble_alone().await;
        let command = |bytes| {
            Command::EndTransaction(wire::EndTransaction {
                transaction_id: vec![0; bytes].into(),
                ..Default::default()
            })
        };
        let refused = node.proposer.propose(&command(64 << 20)).await;
        assert!(matches!(refused, Err(ProposeError::TooLarge { .. })), "{refused:?}");
        let next = node.proposer.propose(&command(1)).await;
        let is_handled = matches!(next, Ok(_) | Err(ProposeError::NotLeader));
        assert!(is_handled, "{next:?}");
    }

    #[tokio::test]
    async fn a_command_is_not_written_before_the_group_has_its_feature_level() {
        let (node, _raft, _directory) = assemble_alone().await;
        // Use a command kind that only a later version supports.
        let later = Encoded { kind: u8::MAX, body: Default::default(), changes: 1 };
        let refused = node.proposer.slot().await.unwrap().send(None, later, None).outcome().await;
        assert!(matches!(refused, Err(ProposeError::NotYet { .. })), "{refused:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_feature_is_rejected_below_its_level_and_accepted_at_it() {
        for level in [FEATURE_LEVEL, TEST_FEATURE_LEVEL] {
            let (node, raft, _directory) =
                assemble_alone_with(|config| config.feature_level = level).await;
            node.until_leading().await;
            let required = node.raft.require_feature_level(TEST_FEATURE_LEVEL);
            if level == TEST_FEATURE_LEVEL {
                required.unwrap();
            } else {
                let error = required.unwrap_err().to_string();
                let expected = format!(
                    "this needs feature level {TEST_FEATURE_LEVEL}, and the group has level {level}"
                );
                assert!(error.starts_with(&expected), "{error}");
            }
            raft.shutdown().await;
        }
    }

    /// Submits a 512-byte command that is identified by `number`.
    fn submit(proposals: &mpsc::UnboundedSender<Proposal>, client: Option<u64>, number: u8) {
        submit_changing(proposals, client, number, 1);
    }

    fn submit_changing(
        proposals: &mpsc::UnboundedSender<Proposal>,
        client: Option<u64>,
        number: u8,
        changes: usize,
    ) {
        let command = Encoded { kind: number, body: vec![0; 504].into(), changes };
        let (reply, _) = oneshot::channel();
        let _place = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        proposals.send(Proposal { client, command, reply, _place, _room: None }).unwrap();
    }

    /// Returns the client and the number of each command in the next entry.
    async fn next_entry(waiting: &mut Waiting) -> Vec<(Option<u64>, u8)> {
        let first = waiting.next().await.unwrap();
        let batch = waiting.gather(first);
        batch.iter().map(|proposal| (proposal.client, proposal.command.kind)).collect()
    }

    #[tokio::test]
    async fn a_client_with_one_command_does_not_wait_behind_those_with_thousands() {
        let (proposals, arriving) = mpsc::unbounded_channel();
        let (_large, large_arriving) = mpsc::unbounded_channel();
        let mut waiting = Waiting::new(Turns::new(arriving), Turns::new(large_arriving));
        for number in 0..8 * ENTRY_CHANGES_MAX {
            submit(&proposals, Some(number as u64 % 2), (number / 2 % 256) as u8);
        }
        assert_eq!(next_entry(&mut waiting).await.len(), ENTRY_CHANGES_MAX);
        submit(&proposals, None, 1);
        submit(&proposals, Some(2), 1);
        submit(&proposals, None, 2);
        submit(&proposals, Some(2), 2);
        let entry = next_entry(&mut waiting).await;
        let numbers_of = |client: Option<u64>| {
            let own = entry.iter().filter(move |(other, _)| *other == client);
            Vec::from_iter(own.map(|(_, number)| *number))
        };
        // Each client's commands stay in submission order.
        assert_eq!((numbers_of(None), numbers_of(Some(2))), (vec![1, 2], vec![1, 2]));
        let of_first = numbers_of(Some(0));
        assert!(of_first.windows(2).all(|pair| pair[1] == pair[0].wrapping_add(1)));
        assert!(of_first.len().abs_diff(numbers_of(Some(1)).len()) <= 1);
        for _ in 2..8 {
            assert_eq!(next_entry(&mut waiting).await.len(), ENTRY_CHANGES_MAX);
        }
        assert_eq!(next_entry(&mut waiting).await.len(), 4);
        assert!(waiting.small.left.is_empty());
    }

    #[tokio::test]
    async fn a_large_command_does_not_wait_for_a_backlog_of_small_ones() {
        let (small, small_arriving) = mpsc::unbounded_channel();
        let (large, large_arriving) = mpsc::unbounded_channel();
        let mut waiting = Waiting::new(Turns::new(small_arriving), Turns::new(large_arriving));
        // These commands do not fill an entry exactly, so each entry leaves one behind.
        (0..200).for_each(|number| submit_changing(&small, Some(1), number, 10));
        let mut commands = next_entry(&mut waiting).await;
        submit_changing(&large, Some(2), 0, ENTRY_CHANGES_MAX);
        assert_eq!(next_entry(&mut waiting).await, [(Some(2), 0)]);
        commands.extend(next_entry(&mut waiting).await);
        assert!((0..).zip(commands).all(|(number, command)| command == (Some(1), number)));
    }

    #[tokio::test]
    async fn small_entries_go_one_at_a_time_and_large_ones_do_not() {
        let (proposals, arriving) = mpsc::unbounded_channel();
        let (_large, large_arriving) = mpsc::unbounded_channel();
        let mut waiting = Waiting::new(Turns::new(arriving), Turns::new(large_arriving));
        for (count, under_way_max) in [(127, 1), (128, ENTRIES_UNDER_WAY), (1, 1)] {
            for _ in 0..count {
                submit(&proposals, None, 0);
            }
            assert_eq!(next_entry(&mut waiting).await.len(), count);
            assert_eq!(waiting.under_way_max, under_way_max);
        }
    }

    #[tokio::test]
    async fn clients_that_leave_together_with_many_messages_share_no_large_entry() {
        let (_small, small_arriving) = mpsc::unbounded_channel();
        let (proposals, arriving) = mpsc::unbounded_channel();
        let mut waiting = Waiting::new(Turns::new(small_arriving), Turns::new(arriving));
        for client in 0..20 {
            submit_changing(&proposals, Some(client), 0, 250);
        }
        for _ in 0..10 {
            assert_eq!(next_entry(&mut waiting).await.len(), 2);
        }
    }
}
