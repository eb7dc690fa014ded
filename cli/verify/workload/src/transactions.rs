//! The transaction workload.
//!
//! Half messages are committed, rolled back, resolved on the broker's transaction check, or never
//! resolved. Producers also repeat and contradict decisions, which must not change the outcome.
//! Each message body (its value) ends with the planned outcome, so that any producer can respond to
//! a check.
//!
//! The `transactions` checker verifies the history.

use std::sync::Arc;
use std::time::Duration;

use raftmq_client::AdminError;
use raftmq_client::wire::TransactionCheck;
use raftmq_history::{Action, Delivery, MessageKind};
use raftmq_proto::v2::MessageType;
use raftmq_proto::{raftmq as wire, rpc};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::member::Member;

use super::queue::receive;
use super::sender::Sender;
use super::{Behavior, Context, Pacer, Workload};
use crate::direct::Transaction;

/// The number of attempts after which an adversarial producer waits for the transaction check.
const END_ATTEMPTS: u32 = 4;
/// The timeout for all transactions to be resolved after sending stops. The producers stay
/// connected until then, because a half message expires only after they have had all its checks. On
/// a busy machine, each producer takes about a second per check, and hundreds may remain.
pub const RESOLUTION_TIMEOUT: Duration = Duration::from_secs(300);
const RESOLUTION_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before the first transaction check, which some messages request.
const RECOVERY_MS: u64 = 3_000;
/// The maximum delay before a decision is repeated or contradicted.
const REPEAT_DELAY_MS_MAX: u64 = 3_000;
/// The number of producer clients, each with a telemetry stream to every broker.
const PRODUCERS: usize = 3;

/// The maximum number of sends in flight.
const SENDERS: usize = 24;
/// The number of consumers in the group.
const MEMBERS: usize = 4;

/// A workload that sends, resolves and consumes transactional messages.
#[derive(Clone, Debug)]
pub struct Transactions {
    /// The name of both the topic and the consumer group.
    pub topic: String,
    /// The number of messages sent per second.
    pub rate_per_s: f64,
}

impl Default for Transactions {
    fn default() -> Self {
        Self { topic: "chaos-transactions".to_owned(), rate_per_s: 25.0 }
    }
}

impl Workload for Transactions {
    fn name(&self) -> &'static str {
        "transactions"
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic.clone()]
    }

    fn message_type(&self) -> MessageType {
        MessageType::Transaction
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        let sending = send_all(self.clone(), context.clone());
        tasks.spawn(context.sending.track_future(sending));
        for _ in 0..MEMBERS {
            if let Some(member) = Member::join(context, &self.topic, &self.topic) {
                tasks.spawn(receive(member, 0.0, ChaCha8Rng::seed_from_u64(context.seed)));
            }
        }
        tasks
    }
}

/// The planned outcome of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    Commit,
    RollBack,
    /// Commits only in response to a transaction check.
    CommitOnCheck,
    RollBackOnCheck,
    /// Never resolves the transaction.
    NeverResolve,
}

impl Plan {
    const ALL: [Self; 5] = [
        Self::Commit,
        Self::RollBack,
        Self::CommitOnCheck,
        Self::RollBackOnCheck,
        Self::NeverResolve,
    ];

    fn new(number: u64, behavior: Behavior) -> Self {
        match number % 10 {
            1 if behavior == Behavior::Cooperative => Self::RollBack,
            _ if behavior == Behavior::Cooperative => Self::Commit,
            0..4 => Self::Commit,
            4 | 5 => Self::RollBack,
            6 => Self::CommitOnCheck,
            7 => Self::RollBackOnCheck,
            8 if number.is_multiple_of(4) => Self::NeverResolve,
            _ => Self::Commit,
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Commit => "commit",
            Self::RollBack => "rollback",
            Self::CommitOnCheck => "asked_commit",
            Self::RollBackOnCheck => "asked_rollback",
            Self::NeverResolve => "silence",
        }
    }

    fn from_value(value: &str) -> Option<Self> {
        let (_, suffix) = value.rsplit_once('-')?;
        Self::ALL.into_iter().find(|plan| plan.as_str() == suffix)
    }

    /// Returns whether the producer commits right after the send, or `None` if it waits for a
    /// check.
    fn immediate_decision(self) -> Option<bool> {
        match self {
            Self::Commit => Some(true),
            Self::RollBack => Some(false),
            _ => None,
        }
    }

    /// Returns whether the producer commits on a transaction check, or `None` if it does not know
    /// the outcome.
    fn check_decision(self) -> Option<bool> {
        match self {
            Self::Commit | Self::CommitOnCheck => Some(true),
            Self::RollBack | Self::RollBackOnCheck => Some(false),
            Self::NeverResolve => None,
        }
    }
}

async fn send_all(Transactions { topic, rate_per_s }: Transactions, context: Context) {
    let mut producers = Vec::new();
    let mut responders = JoinSet::new();
    for _ in 0..PRODUCERS {
        let Some((producer, checks)) = Sender::start(&context, &topic) else { return };
        responders.spawn(respond_to_checks(producer.fork(), checks));
        producers.push(producer);
    }
    let pace = Arc::new(Pacer::new(&context, rate_per_s));
    let mut senders = JoinSet::new();
    for number in 0..context.concurrency(rate_per_s, SENDERS) {
        let random = ChaCha8Rng::seed_from_u64(context.seed ^ ((number as u64) << 8) ^ 9);
        senders.spawn(send(producers[number % PRODUCERS].fork(), random, pace.clone()));
    }
    while senders.join_next().await.is_some() {}
    // Wait for all transactions, so that none is pending when the chaos test checks the backlog.
    let start = Instant::now();
    loop {
        let unresolved = record_undecided(&context, &topic).await;
        if matches!(unresolved, Ok(0)) || start.elapsed() > RESOLUTION_TIMEOUT {
            break;
        }
        tokio::time::sleep(RESOLUTION_POLL_INTERVAL).await;
    }
    responders.shutdown().await;
}

async fn send(sender: Sender, mut random: ChaCha8Rng, pace: Arc<Pacer>) {
    let mut repeats = JoinSet::new();
    while let Some(number) = pace.tick(&sender.context.stop).await {
        let plan = Plan::new(number, sender.context.behavior);
        let value = format!("{}-{number}-{}", sender.topic, plan.as_str());
        // Only transactions that wait for a check request a custom check delay. Zero selects the
        // broker's default.
        let recovery_ms =
            if plan.immediate_decision().is_none() && number % 2 == 0 { RECOVERY_MS } else { 0 };
        let sent = sender.send(&value, &MessageKind::Half { recovery_ms }).await;
        let Some((message_id, sent)) = sent else { continue };
        let transaction = Transaction { message_id, id: sent.transaction_id };
        let Some(commit) = plan.immediate_decision() else { continue };
        sender.end(&value, &transaction, commit, false).await;
        if !sender.context.is_adversarial() {
            continue;
        }
        let contradicted = !commit && random.random_bool(0.5);
        if contradicted || random.random_bool(0.1) {
            let after = Duration::from_millis(random.random_range(0..REPEAT_DELAY_MS_MAX));
            let repeater = sender.fork();
            repeats.spawn(async move {
                tokio::time::sleep(after).await;
                repeater.end(&value, &transaction, commit || contradicted, false).await;
            });
        }
        while repeats.try_join_next().is_some() {}
    }
    while repeats.join_next().await.is_some() {}
}

/// Responds to transaction checks with the planned outcomes.
async fn respond_to_checks(sender: Sender, mut checks: mpsc::Receiver<TransactionCheck>) {
    while let Some(check) = checks.recv().await {
        let Some(message) = &check.message else { continue };
        let Delivery { value, message_id, .. } = Delivery::from(message);
        let action = Action::Check { topic: sender.topic.clone(), value: value.clone() };
        sender.context.recorder.observe(action, None);
        let transaction = Transaction { message_id, id: check.transaction_id };
        if let Some(commit) = Plan::from_value(&value).and_then(Plan::check_decision) {
            sender.end(&value, &transaction, commit, true).await;
        } else {
            // A silent producer would get a second for each check, so expiry would take minutes.
            // If this request fails, the check counts after that time.
            let _result = sender.client.report_unknown(&transaction).await;
        }
    }
}

impl Sender {
    /// Ends a transaction, and retries until a broker accepts or rejects the request.
    async fn end(&self, value: &str, transaction: &Transaction, commit: bool, checked: bool) {
        let attempts = if self.context.is_adversarial() { END_ATTEMPTS } else { u32::MAX };
        for _ in 0..attempts {
            let request = self.client.end_transaction(transaction, commit, checked);
            let recorded =
                self.context.record(self.process, request, |result| Action::EndTransaction {
                    topic: self.topic.clone(),
                    value: value.to_owned(),
                    commit,
                    checked,
                    refused: matches!(result, Some(Err(error)) if error.is_rejection()),
                });
            let result = recorded.await;
            if result.is_ok() || result.is_err_and(|error| error.is_rejection()) {
                return;
            }
            self.context.back_off().await;
        }
    }
}

/// Records and returns the number of unresolved half messages of a topic.
///
/// # Errors
/// Fails if no node responds.
pub async fn record_undecided(context: &Context, topic: &str) -> Result<u64, AdminError> {
    let request = wire::ListTransactionsRequest { topic: topic.to_owned(), count: 1000 };
    let listed = context.admin.call(request, rpc::LIST_TRANSACTIONS).await?;
    // An expired half message gets no further checks, and is kept only for operators.
    let expired = listed.transactions.iter().filter(|transaction| transaction.is_expired).count();
    let count = listed.total_count - expired as u64;
    context.recorder.observe(Action::Undecided { topic: topic.to_owned(), count }, None);
    Ok(count)
}
