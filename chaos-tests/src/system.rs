//! A common interface to RaftMQ and Apache RocketMQ clusters, through which `crate::compare` runs
//! both under the same workload and faults.

use raftmq_test_cluster::cluster::{Cluster, StoredMessage};

/// A cluster into which process faults can be injected. Brokers are indexed from 0.
pub(crate) trait SystemUnderTest {
    /// Returns the endpoint for clients.
    fn endpoint(&self) -> String;
    /// Creates a topic and a consumer group with the same name.
    async fn create_topic_and_group(&self, topic: &str) -> anyhow::Result<()>;
    /// Waits for a leader and returns its index.
    async fn leader(&self) -> anyhow::Result<usize>;
    /// Fails unless every broker has caught up, or nearly caught up, with the leader. An
    /// implementation may first wait for that.
    async fn ensure_caught_up(&self) -> anyhow::Result<()>;
    /// Kills several brokers at once with SIGKILL.
    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()>;
    /// Sends SIGTERM to a broker and waits for it to exit.
    async fn stop(&mut self, broker: usize) -> anyhow::Result<()>;
    /// Starts a broker that is down, without waiting for it to be ready.
    fn restart(&mut self, broker: usize) -> anyhow::Result<()>;
    /// Sends a signal to a broker.
    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()>;
    /// Returns every message in a topic.
    async fn stored_messages(&self, topic: &str) -> anyhow::Result<Vec<StoredMessage>>;
}

impl SystemUnderTest for Cluster {
    fn endpoint(&self) -> String {
        Self::endpoint(self)
    }

    async fn create_topic_and_group(&self, topic: &str) -> anyhow::Result<()> {
        Self::create_topics_and_groups(self, &[topic.to_owned()], &[topic.to_owned()]).await
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        Self::wait_for_leader(self).await
    }

    async fn ensure_caught_up(&self) -> anyhow::Result<()> {
        self.wait_for_all_caught_up().await
    }

    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()> {
        self.kill_several(brokers)
    }

    async fn stop(&mut self, broker: usize) -> anyhow::Result<()> {
        Self::stop(self, broker).await
    }

    fn restart(&mut self, broker: usize) -> anyhow::Result<()> {
        Self::restart(self, broker)
    }

    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()> {
        Self::signal(self, broker, signal)
    }

    async fn stored_messages(&self, topic: &str) -> anyhow::Result<Vec<StoredMessage>> {
        self.wait_for_convergence().await?;
        Self::stored_messages(self, topic).await
    }
}
