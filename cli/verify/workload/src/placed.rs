//! Confines a workload to one broker group.

use raftmq_proto::raftmq as wire;
use tokio::task::JoinSet;

use super::{Context, Delay, Fifo, Queue, Transactions, Workload};

/// A workload whose topics are created in one broker group, and whose clients connect to its nodes.
pub struct Placed {
    broker_group: String,
    workload: Box<dyn Workload>,
}

impl Placed {
    /// Places `workload` in a broker group, which [`Context::broker_groups`] must list.
    pub fn new(broker_group: &str, workload: impl Workload + 'static) -> Self {
        Self { broker_group: broker_group.to_owned(), workload: Box::new(workload) }
    }

    /// Returns the workloads of `raftmq verify`: plain, FIFO, delayed and transactional messages, at
    /// `rate_per_s` in total. The names of their topics and consumer groups start with `prefix`.
    pub fn all_message_types(broker_group: &str, prefix: &str, rate_per_s: f64) -> [Self; 4] {
        let rate_per_s = rate_per_s / 4.0;
        let topic = |suffix| format!("{prefix}-{suffix}");
        let queue = Queue {
            topic: topic("plain"),
            rate_per_s,
            abandon_probability: 0.0,
            ..Queue::default()
        };
        [
            Self::new(broker_group, queue),
            Self::new(
                broker_group,
                Fifo { topic: topic("fifo"), rate_per_s, reads_dead_letters: false },
            ),
            Self::new(broker_group, Delay { topic: topic("delayed"), rate_per_s }),
            Self::new(broker_group, Transactions { topic: topic("transactional"), rate_per_s }),
        ]
    }
}

impl Workload for Placed {
    fn name(&self) -> &'static str {
        self.workload.name()
    }

    fn topics(&self) -> Vec<String> {
        self.workload.topics()
    }

    fn groups(&self) -> Vec<String> {
        self.workload.groups()
    }

    fn topic_requests(&self) -> Vec<wire::CreateTopicRequest> {
        let mut requests = self.workload.topic_requests();
        for request in &mut requests {
            request.broker_groups = vec![self.broker_group.clone()];
        }
        requests
    }

    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        self.workload.group_requests()
    }

    fn prepare(&self) -> anyhow::Result<()> {
        self.workload.prepare()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        let brokers = context.broker_groups[&self.broker_group].clone();
        self.workload.start(&Context { brokers, ..context.clone() })
    }
}
