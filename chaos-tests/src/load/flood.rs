//! Far more sends than usual, while a surge lasts: an open loop, which does not slow down with the
//! server. Nobody consumes them; what was acknowledged must be stored all the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmq_client::{Outcome, OutgoingMessage};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::sender::Caller;
use super::{Context, Pace, Workload};

/// Connections to each broker: one connection may have some thousand calls under way.
const PRODUCERS: usize = 8;

/// When the flood comes, and what becomes of it. Shared by the workload and the fault.
#[derive(Debug, Default)]
pub struct Surge {
    on: watch::Sender<bool>,
    begun: AtomicU64,
    acknowledged: AtomicU64,
    refused: AtomicU64,
}

/// How many sends of a surge ended how.
#[derive(Clone, Copy, Debug, Default)]
pub struct SurgeCounts {
    /// All.
    pub begun: u64,
    /// Acknowledged.
    pub acknowledged: u64,
    /// Told that they had no effect.
    pub refused: u64,
}

impl Surge {
    /// Begins or ends it.
    pub fn set(&self, on: bool) {
        self.on.send_replace(on);
    }

    /// What became of it so far.
    pub fn counts(&self) -> SurgeCounts {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        SurgeCounts {
            begun: count(&self.begun),
            acknowledged: count(&self.acknowledged),
            refused: count(&self.refused),
        }
    }
}

const TOPIC: &str = "chaos-flood";
/// Sends a second.
const RATE_PER_S: f64 = 5000.0;
/// Sends that may be under way.
const SENDERS: usize = 4000;
const BODY_BYTES: usize = 1024;

/// The workload.
#[derive(Clone, Copy, Debug)]
pub struct Flood;

impl Workload for Flood {
    fn name(&self) -> &'static str {
        "flood"
    }

    fn groups(&self) -> Vec<String> {
        Vec::new()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(surges(context.clone()));
        tasks
    }
}

async fn surges(context: Context) {
    let mut producers = Vec::new();
    for _ in 0..PRODUCERS {
        let Some(producer) = Caller::start(&context, TOPIC).await else { return };
        producers.push(producer);
    }
    let first = Arc::new(AtomicU64::new(0));
    let mut on = context.surge.on.subscribe();
    loop {
        tokio::select! {
            () = context.stop.cancelled() => return,
            begins = becomes(&mut on, true) => if !begins { return },
        }
        let over = context.stop.child_token();
        let pace = Arc::new(Pace::new(RATE_PER_S));
        let mut senders = JoinSet::new();
        for number in 0..SENDERS {
            let sender =
                Sender { producer: producers[number % PRODUCERS].another(), next: first.clone() };
            senders.spawn(sender.run(pace.clone(), over.clone()));
        }
        tokio::select! {
            () = context.stop.cancelled() => (),
            _ = becomes(&mut on, false) => (),
        }
        over.cancel();
        while senders.join_next().await.is_some() {}
    }
}

/// Waits for a state. False: nobody can bring it about any more.
async fn becomes(on: &mut watch::Receiver<bool>, wanted: bool) -> bool {
    on.wait_for(|on| *on == wanted).await.is_ok()
}

struct Sender {
    producer: Caller,
    next: Arc<AtomicU64>,
}

impl Sender {
    async fn run(self, pace: Arc<Pace>, over: CancellationToken) {
        while pace.turn(&over).await.is_some() {
            self.send().await;
        }
    }

    async fn send(&self) {
        let surge = &self.producer.context.surge;
        let value = format!("{TOPIC}-{}", self.next.fetch_add(1, Ordering::Relaxed));
        let message = OutgoingMessage::new(format!("{value:<width$}", width = BODY_BYTES));
        surge.begun.fetch_add(1, Ordering::Relaxed);
        match self.producer.send(&message).await {
            Ok(()) => _ = surge.acknowledged.fetch_add(1, Ordering::Relaxed),
            Err(Outcome::NotDone) => _ = surge.refused.fetch_add(1, Ordering::Relaxed),
            Err(Outcome::Unknown) => (),
        }
    }
}
