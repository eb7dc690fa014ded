//! The operator's moves, drains and cancellations.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join;
use raftmq_env::{draw, trace};
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_proto::route::BROKER_GROUP_HEADER;
use tokio::time::{Instant, sleep};

use super::catalog::wait_for_convergence;
use crate::cluster::{Cluster, admin};
use crate::group::nodes::BrokerGroup;
use crate::load::producer::Producer;
use crate::load::topics::{ARCHIVE, COMPACTED, LITE, MAIN, SPREAD};
use crate::load::transacted::OUTPUT_TOPIC;
use crate::random::{pick, random_duration};
use crate::wait::{retry, wait_until_resolved};

/// The time for which a fault waits for its phase, which a cancelled move never reaches.
const PHASE_TIMEOUT: Duration = Duration::from_secs(3);
/// The name under which completed moves are counted.
const COMPLETED: &str = "action Move completed";
/// The name under which the requests are counted that may still take effect at any time.
const UNKNOWN: &str = "action Move with unknown outcome";

/// A move that the operator is about to start.
pub struct Move<'a> {
    cluster: &'a Arc<Cluster>,
    topic: &'static str,
    pub source: &'a Arc<BrokerGroup>,
    pub target: &'a Arc<BrokerGroup>,
}

impl<'a> Move<'a> {
    /// Waits until the cluster has converged, and chooses a random move.
    pub async fn choose(cluster: &'a Arc<Cluster>) -> Self {
        wait_for_convergence(cluster).await;
        let mut topics = vec![MAIN, MAIN, MAIN, SPREAD, LITE, LITE, COMPACTED, ARCHIVE];
        topics.extend([OUTPUT_TOPIC; 6]);
        topics.retain(|name| cluster.history.lock().topics.contains_key(*name));
        let topic = pick(topics).unwrap_or(MAIN);
        let placement = cluster.placement(topic);
        let source = &cluster.groups[pick(placement.iter().copied()).unwrap_or_default()];
        let targets = cluster.groups_except(source);
        Self {
            cluster,
            topic,
            source,
            target: pick(targets).expect("there are several broker groups"),
        }
    }

    /// Requests the move, without waiting for it.
    pub async fn start(&self) {
        self.request(wire::MoveTopicRequest {
            source: self.source.name.clone(),
            targets: vec![self.target.name.clone()],
            bytes_per_second: Some(self.choose_rate()),
            ..Default::default()
        })
        .await;
    }

    /// Runs the move, which is sometimes cancelled, and lets `fault` hit it. Waits until it has ended.
    pub async fn run(&self, fault: impl Future<Output = ()>) {
        let cluster = self.cluster;
        let queue_count = self.queue_count();
        let promotions = cluster.count("action Promote");
        let cancels = draw().one_in(5);
        let requests = async {
            self.start().await;
            if cancels {
                sleep(random_duration(0, 600)).await;
                self.request(wire::MoveTopicRequest { cancel: true, ..Default::default() }).await;
            }
        };
        join(self.disrupt(fault), requests).await;
        self.finish(queue_count).await;
        let placement = cluster.placement(self.topic);
        let may_be_abandoned =
            cancels || cluster.count(UNKNOWN) > 0 || cluster.count("action Promote") > promotions;
        if placement.contains(&self.target.index) && !placement.contains(&self.source.index) {
            cluster.record_coverage(COMPLETED);
        } else if !may_be_abandoned {
            trace::violation(format_args!("the move of {} was abandoned", self.topic));
        }
    }

    /// Drains the source for a random time, which may not suffice to empty it, while `fault` hits.
    pub async fn drain(&self, fault: impl Future<Output = ()>) {
        let queue_count = self.queue_count();
        let requests = async {
            let bytes_per_second = Some(self.choose_rate());
            let mut has_begun = false;
            for _ in 0..draw().between(1, 8) {
                has_begun |= self
                    .request_drain(wire::DrainBrokerGroupRequest {
                        has_begun,
                        bytes_per_second,
                        ..Default::default()
                    })
                    .await
                    .is_ok();
                sleep(Duration::from_millis(300)).await;
            }
        };
        join(self.disrupt(fault), requests).await;
        retry("cancel a drain", async || {
            self.request_drain(wire::DrainBrokerGroupRequest { cancel: true, ..Default::default() })
                .await
        })
        .await;
        self.finish(queue_count).await;
        self.cluster.record_coverage("action Drain");
    }

    async fn request(&self, request: wire::MoveTopicRequest) {
        let request =
            wire::MoveTopicRequest { name: self.topic.to_owned(), execute: true, ..request };
        if admin!(self.cluster.any_group(), move_topic, request).is_err() {
            self.cluster.record_coverage(UNKNOWN);
        }
    }

    async fn request_drain(&self, drain: wire::DrainBrokerGroupRequest) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.source.is_reachable.load(Ordering::Relaxed),
            "the source is unreachable"
        );
        let mut request =
            tonic::Request::new(wire::DrainBrokerGroupRequest { execute: true, ..drain });
        request.metadata_mut().insert(BROKER_GROUP_HEADER, self.source.name.parse()?);
        admin!(self.source, drain_broker_group, request)
            .inspect_err(|_| self.cluster.record_coverage(UNKNOWN))?;
        Ok(())
    }

    /// Returns a rate limit at which the copy takes up to about a second, or sometimes no limit.
    fn choose_rate(&self) -> u64 {
        let stored_bytes = self.source.leader_node().and_then(|(_, leader)| {
            leader.state().read().topic(self.topic).map(|topic| topic.stored_bytes())
        });
        let plan = &self.cluster.plan;
        // The copy must be faster than the producers.
        let produced =
            plan.producers * (plan.messages_max * (plan.body_bytes_max + 200)) as u64 * 1000
                / plan.think_ms.1;
        draw().between(0, 3) * (produced + stored_bytes.unwrap_or(0)).max(24 << 10)
    }

    /// Returns the ID and the phase of the last move of the topic out of the source.
    fn export(&self) -> Option<(u64, MovePhase)> {
        let (_, leader) = self.source.leader_node()?;
        let state = leader.state().read();
        state.moves.export(self.topic).map(|export| (export.move_id, export.phase()))
    }

    /// Runs `fault` in a random phase of the move that is about to start, mostly just after its fence.
    async fn disrupt(&self, fault: impl Future<Output = ()>) {
        use MovePhase::*;
        let previous_id = self.export().map(|(move_id, _)| move_id);
        let deadline = Instant::now() + PHASE_TIMEOUT;
        let wait_for = async |awaited: MovePhase| {
            let has_reached = |(move_id, phase)| Some(move_id) != previous_id && phase >= awaited;
            while Instant::now() < deadline && !self.export().is_some_and(has_reached) {
                sleep(Duration::from_millis(1)).await;
            }
        };
        if draw().one_in(4) {
            sleep(random_duration(0, 500)).await;
        } else {
            let phase =
                pick([Copying, Fenced, Fenced, Writable, Readable, Complete]).unwrap_or(Fenced);
            wait_for(phase.min(Fenced)).await;
            // The other producers rarely hit a short phase. Only transactions send outputs.
            if self.topic != OUTPUT_TOPIC {
                let mut producer = Producer::new(self.cluster, self.topic);
                producer.client.via = self.source.index;
                tokio::spawn(async move {
                    for _ in 0..4 {
                        producer.send().await;
                    }
                });
            }
            wait_for(phase).await;
            sleep(random_duration(0, 5)).await;
        }
        fault.await;
    }

    /// Returns the number of queues of the topic, if all its broker groups have a leader.
    fn queue_count(&self) -> Option<usize> {
        let count = |index: usize| {
            self.cluster.groups[index]
                .leader_node()?
                .1
                .state()
                .read()
                .topic(self.topic)
                .map(|topic| topic.queues.len())
        };
        self.cluster.placement(self.topic).into_iter().map(count).sum()
    }

    async fn finish(&self, queue_count: Option<usize>) {
        wait_for_convergence(self.cluster).await;
        wait_until_resolved(|| self.misplaced_data(queue_count)).await;
    }

    /// Describes data outside the topic's placement, or a change of its total number of queues.
    fn misplaced_data(&self, queue_count: Option<usize>) -> Option<String> {
        let name = self.topic;
        let placement = self.cluster.placement(name);
        for group in &self.cluster.groups {
            let Some((_, leader)) = group.leader_node() else {
                return Some(format!("{} has no leader", group.name));
            };
            let state = leader.state().read();
            if !placement.contains(&group.index)
                && state.topic(name).is_some_and(|topic| topic.stored_bytes() > 0)
            {
                return Some(format!("{} still has data of topic {name}", group.name));
            }
        }
        let actual = self.queue_count();
        (actual != queue_count)
            .then(|| format!("topic {name} has {actual:?} queues instead of {queue_count:?}"))
    }
}

/// Moves topics without faults until one move of the run has completed.
pub async fn ensure_completed_move(cluster: &Arc<Cluster>) {
    retry("complete a move", async || {
        if cluster.count(COMPLETED) == 0 {
            Box::pin(Move::choose(cluster).await.run(async {})).await;
        }
        anyhow::ensure!(cluster.count(COMPLETED) > 0, "the move was abandoned");
        Ok(())
    })
    .await;
}
