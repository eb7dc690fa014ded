//! The churn workload: short-lived consumers that leave cleanly or crash with messages in flight.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::member::Member;
use super::queue::receive;
use super::{Context, Workload};

/// The number of concurrent consumers.
const MEMBERS: u64 = 4;

/// A workload that adds short-lived consumers to the consumer group of another workload.
#[derive(Clone, Debug)]
pub struct Churn {
    /// The name of both the topic and the consumer group.
    pub topic: String,
}

impl Workload for Churn {
    fn name(&self) -> &'static str {
        "churn"
    }

    fn topics(&self) -> Vec<String> {
        Vec::new()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for number in 0..MEMBERS {
            let random = ChaCha8Rng::seed_from_u64(context.seed ^ (number << 8) ^ 2);
            tasks.spawn(run_consumers(self.topic.clone(), context.clone(), random));
        }
        tasks
    }
}

async fn run_consumers(topic: String, context: Context, mut random: ChaCha8Rng) {
    while !context.stop.is_cancelled() {
        let Some(member) = Member::join(&context, &topic, &topic) else { return };
        let leaving = member.fork();
        let lifetime = Duration::from_millis(random.random_range(500..4000));
        let receiving = receive(member, 0.1, ChaCha8Rng::seed_from_u64(random.random()));
        // The timeout cancels the consumer in the middle of any operation.
        let timed_out = tokio::time::timeout(lifetime, receiving).await.is_err();
        if timed_out && random.random_bool(0.5) {
            leaving.leave().await;
        }
    }
}
