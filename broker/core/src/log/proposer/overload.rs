//! Rejects the queued sends that the broker group cannot commit before their deadlines.
//!
//! A queue that takes longer than its clients wait would spend all capacity on sends that have already failed,
//! and their retries would keep it full (`DESIGN.md#pipelining`).

use std::collections::HashMap;
use std::time::Duration;

use raftmq_raft_store::ProposeError;
use tokio::time::Instant;

use super::{FairQueue, Queued};

/// The time between two reviews of the queue while entries are in flight.
pub(super) const REVIEW_INTERVAL: Duration = Duration::from_millis(50);
/// The factor by which a commit may be slower than expected, and still meets its deadline.
const SAFETY_FACTOR: f64 = 1.25;

impl Queued {
    /// Returns whether the command is a send whose client has gone.
    pub(super) fn is_abandoned(&self) -> bool {
        self.deadline.is_some() && self.reply.is_closed()
    }
}

impl FairQueue {
    /// Drops the abandoned sends, and rejects those that would be late. `cost_ahead` is the cost in flight, and
    /// `rate` is the cost that the broker group commits per second, if it is known.
    pub(super) fn shed(&mut self, mut cost_ahead: usize, rate: Option<f64>, now: Instant) {
        self.schedule_received();
        cost_ahead += self.head.as_ref().map_or(0, |head| head.command.cost());
        let mut waits = Vec::new();
        let is_shed = |_: &_, (_, queued): &mut (u64, Queued)| {
            let cost = cost_ahead + queued.command.cost();
            let wait = rate.map(|rate| Duration::from_secs_f64(SAFETY_FACTOR * cost as f64 / rate));
            let is_late = wait.zip(queued.deadline).is_some_and(|(wait, at)| now + wait > at);
            let is_shed = is_late || queued.is_abandoned();
            if is_shed {
                waits.push(wait.unwrap_or_default());
            } else {
                cost_ahead = cost;
            }
            is_shed
        };
        let shed: Vec<_> = self.backlog.extract_if(.., is_shed).map(|(_, shed)| shed).collect();
        if shed.is_empty() {
            return;
        }
        // A flow does not pay for its rejected commands, or its retries would fall further and further behind.
        let mut finish_times = HashMap::new();
        for ((start, queued), wait) in shed.into_iter().zip(waits).rev() {
            finish_times.extend(queued.flow.map(|flow| (flow, start)));
            self.dropped_count += u64::from(queued.is_urgent);
            let left = queued.deadline.map_or(Duration::ZERO, |at| at - now);
            let _has_gone = queued.reply.send(Err(ProposeError::Overloaded { wait, left }));
        }
        for (start, queued) in self.backlog.values() {
            if let Some(finish) = queued.flow.and_then(|flow| finish_times.get_mut(&flow)) {
                *finish = start + queued.command.cost() as u64;
            }
        }
        self.finish_times.extend(finish_times);
    }
}
