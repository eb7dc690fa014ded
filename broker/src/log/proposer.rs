//! Turns decisions into log entries: what waits together becomes one entry.
//!
//! While entries are on their way, new commands gather; there is no waiting when nothing is under way. An entry takes far
//! more processor time on all nodes than one more command in it, so small ones go one at a time.
//!
//! When more waits than one entry holds, clients take turns, and large commands wait apart: a client that sends little
//! does not wait behind all that others send.
//!
//! Invariants: small commands of one client enter the log in the order they were submitted, and so do all checkouts; an
//! entry has at most [`ENTRY_BYTES_MAX`] and makes at most [`ENTRY_CHANGES_MAX`] changes, unless one command alone has more;
//! the time in entries never goes back within a leadership.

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

/// Bytes of commands in one entry, before a further one is begun.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Messages, deliveries or names that one entry changes. Each takes up to 10 µs to apply, and all other requests wait.
const ENTRY_CHANGES_MAX: usize = COMMANDS_MAX / 2;
/// Large entries under way. More would only make them smaller: the disk takes one flush at a time.
const ENTRIES_UNDER_WAY: usize = 3;
/// Commands of each kind that may wait. More, and callers wait for a place, in the order in which they came: this is more
/// than clients have calls under way.
const QUEUE_LENGTH: usize = 65_536;
/// Bytes of these commands, but for those that are submitted to a [`Slot`] and small.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// Cost from which on a command is a large one. An entry is large with as many bytes, or when it is half full of changes.
const LARGE_BYTES: usize = 64 << 10;
/// How much each client may have in the log before what waits for no turn.
const TURN_BYTES: u64 = 16 << 10;

/// The outcome of a command.
pub type Outcome = Result<CommandReply, ProposeError>;

tokio::task_local! {
    /// The client for which a task submits commands.
    static CLIENT: u64;
}

/// Does `work` for the client at `address`: the commands that it submits take turns with those of other clients.
pub(crate) fn for_client<F: Future>(
    address: &str,
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    CLIENT.scope(xxhash_rust::xxh3::xxh3_64(address.as_bytes()), work)
}

struct Proposal {
    /// `None`: it waits for no turn, but keeps its order.
    client: Option<u64>,
    command: Encoded,
    reply: oneshot::Sender<Outcome>,
    _place: OwnedSemaphorePermit,
    _room: Option<OwnedSemaphorePermit>,
}

/// Where commands are submitted. Cheap to clone.
#[derive(Clone)]
pub struct Proposer {
    small: Queue,
    large: Queue,
}

/// Commands that wait.
#[derive(Clone)]
struct Queue {
    proposals: mpsc::UnboundedSender<Proposal>,
    places: Arc<Semaphore>,
    /// Bytes that may still be queued.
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
            Err(_) => Err(ProposeError::Stopped("the proposer ended".to_owned())),
        }
    }

    /// Waits until the queue has room for `bytes` more.
    async fn take_room(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = bytes.min(QUEUE_BYTES_MAX) as u32;
        // An error means that the semaphore was closed, which nobody does.
        self.room.clone().acquire_many_owned(bytes).await.ok()
    }
}

/// A place in the queue: submitting to it does not wait, so it can be done under a lock.
pub struct Slot {
    permit: OwnedSemaphorePermit,
    proposals: mpsc::UnboundedSender<Proposal>,
    raft: RaftHandle,
}

impl Slot {
    /// Submits `command`; the outcome comes later.
    pub fn submit(self, command: &Command) -> Submitted {
        let client = match command {
            // It depends on the checkouts before it, also on those of other clients.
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
                // An error drops the reply: its receiver is told that the proposer ended.
                let _ = self.proposals.send(Proposal { client, command, reply, _place, _room });
            }
            Err(error) => {
                // The receiver is still here.
                let _ = reply.send(Err(error));
            }
        }
        Submitted(outcome)
    }
}

/// For whom this task works. `None`: for the broker itself, or an operator.
fn client() -> Option<u64> {
    CLIENT.try_with(|client| *client).ok()
}

/// A command on its way.
pub struct Submitted(oneshot::Receiver<Outcome>);

impl Submitted {
    /// Waits for the outcome.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn outcome(self) -> Outcome {
        self.0.await.unwrap_or_else(|_| Err(ProposeError::Stopped("the proposer ended".to_owned())))
    }
}

impl Proposer {
    /// Begins proposing to `raft`. Ends when the last handle is dropped.
    pub fn start(raft: RaftHandle, state: Arc<SharedState>) -> Self {
        let (small, small_waiting) = Queue::new(raft.clone());
        let (large, large_waiting) = Queue::new(raft.clone());
        raftmq_env::task::spawn(run(raft, state, Waiting::new(small_waiting, large_waiting)));
        Self { small, large }
    }

    /// Commands that wait for a place in an entry.
    pub(crate) fn waiting_count(&self) -> usize {
        let waiting = |queue: &Queue| QUEUE_LENGTH - queue.places.available_permits();
        waiting(&self.small) + waiting(&self.large)
    }

    /// Waits for a place among the small commands.
    ///
    /// # Errors
    /// The node is ending.
    pub async fn slot(&self) -> Result<Slot, ProposeError> {
        self.small.slot().await
    }

    /// Submits `command`, when there is room for it, and waits for its outcome.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose(&self, command: &Command) -> Outcome {
        let record_bytes = command.record_bytes();
        if record_bytes >= LARGE_BYTES {
            // Before it is encoded, which takes as much memory again.
            let room = self.large.take_room(record_bytes).await;
            let slot = self.large.slot().await?;
            return slot.send(client(), command::encode(command), room).outcome().await;
        }
        self.propose_encoded(command::encode(command)).await
    }

    /// The same with an encoded command.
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
                // A task that was just woken runs before all others (tokio's LIFO slot). Yielding lets callers that
                // are ready submit their commands first, so that they share an entry. It also wakes another thread, in
                // vain where callers come one by one.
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

/// Waits until some of these entries are answered, and takes them out. `FuturesOrdered` would wake this task again each time
/// it has looked at all of them, and tokio wakes another thread for a task that is woken while it runs.
async fn until_answered<F: Future<Output = ()>>(under_way: &mut Vec<Pin<Box<F>>>) {
    let count = under_way.len();
    poll_fn(|context| {
        under_way.retain_mut(|entry| entry.as_mut().poll(context).is_pending());
        if under_way.len() < count { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Commands of one size that are not in an entry yet.
struct Turns {
    arriving: mpsc::UnboundedReceiver<Proposal>,
    /// What was left when an entry was full, by start and number. A command of a client starts where the one before it ends:
    /// who has had less comes first.
    left: BTreeMap<(u64, u64), Proposal>,
    /// Where the last command started that was taken, and where the next one of each client starts that is ahead of it.
    position: u64,
    next_starts: HashMap<u64, u64>,
    next_number: u64,
}

impl Turns {
    fn new(arriving: mpsc::UnboundedReceiver<Proposal>) -> Self {
        let (left, next_starts) = Default::default();
        Self { arriving, left, position: 0, next_starts, next_number: 0 }
    }

    /// Waits for the next command. `None`: nobody submits any more.
    async fn next(&mut self) -> Option<Proposal> {
        match self.take() {
            Some(next) => Some(next),
            None => self.arriving.recv().await,
        }
    }

    /// The next command, if one waits.
    fn take(&mut self) -> Option<Proposal> {
        let Some(((start, _), next)) = self.left.pop_first() else {
            return self.arriving.try_recv().ok();
        };
        self.position = start;
        Some(next)
    }

    /// Gives everything that has arrived its turn.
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

/// All commands that are not in an entry yet.
struct Waiting {
    small: Turns,
    large: Turns,
    /// One that did not fit into the last entry.
    held: Option<Proposal>,
    /// Whose turn it is, when both wait.
    large_first: bool,
    /// The last entry was full: clients take turns.
    is_behind: bool,
    /// The last entry had several commands.
    is_shared: bool,
    /// Entries that may be under way, by the size of the last one.
    under_way_max: usize,
}

impl Waiting {
    fn new(small: Turns, large: Turns) -> Self {
        let (held, large_first, is_behind, is_shared) = Default::default();
        Self { small, large, held, large_first, is_behind, is_shared, under_way_max: 1 }
    }

    /// The command with which an entry begins. `None`: nobody submits any more.
    async fn next(&mut self) -> Option<Proposal> {
        // Otherwise large commands would wait for as long as each entry leaves a small one behind.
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

    /// Everything that waits and fits in one entry with the first command; what does not is held for the next.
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

/// Hands one entry to Raft; the returned future answers its proposals.
async fn propose(
    raft: &RaftHandle,
    time_ms: u64,
    batch: Vec<Proposal>,
) -> impl Future<Output = ()> + Send + use<> {
    metrics::histogram!("raftmq_commands_per_entry").record(batch.len() as f64);
    let (commands, replies): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|Proposal { command, reply, .. }| (command, reply)).unzip();
    // Handed over before the next entry is gathered, so that the log keeps the order.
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
        _ => panic!("an entry of {count} commands was answered with something else"),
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
        // Of a kind that only a later version has.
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

    /// Submits a command of 512 bytes that is known by its number.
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

    /// The clients and numbers of the commands of the next entry.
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
        // Each in the order in which it was submitted.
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
        // They do not fill an entry exactly.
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
