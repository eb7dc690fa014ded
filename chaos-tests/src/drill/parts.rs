//! Building blocks for drills (chaos tests): broker options, plan steps, workloads and
//! expectations.

use std::time::Duration;

use raftmq_history::check::Expectations;
use raftmq_workload::{Queue, Workload};

use crate::fault::{Fault, Step};
use crate::load::Admin;

/// Broker options that keep the log so short that a follower needs a snapshot after several seconds
/// of downtime. Retention does not trim a message that is in flight, so the downtime must exceed
/// the invisible duration that consumers request.
pub(super) const SHORT_LOG: &[&str] =
    &["--segment-size=256KiB", "--retention-size=1MiB", "--retention-check-interval=500ms"];

/// Broker options that start transaction checks early and end them within seconds.
pub(super) const SHORT_TRANSACTIONS: &[&str] =
    &["--transaction-timeout=1s", "--transaction-check-interval=1s", "--transaction-check-max=15"];

pub(super) fn step(fault: Fault, duration_s: f64, cooldown_s: f64) -> Step {
    let duration = Duration::from_secs_f64(duration_s);
    let cooldown = Duration::from_secs_f64(cooldown_s);
    Step { fault, duration, cooldown, wait_for_catch_up: false }
}

/// Returns a step that ends only when all brokers have caught up. In a rapid series of faults, this
/// ensures that the broker group can tolerate the next failure.
pub(super) fn step_with_catch_up(fault: Fault, duration_s: f64, cooldown_s: f64) -> Step {
    Step { wait_for_catch_up: true, ..step(fault, duration_s, cooldown_s) }
}

/// Returns a workload that acknowledges every delivery, because retention cannot trim an
/// unacknowledged message while it is invisible.
pub(super) fn consumed_queue() -> Vec<Box<dyn Workload>> {
    vec![Box::new(Queue { body_bytes: 4096, abandon_probability: 0.0, ..Queue::default() })]
}

pub(super) fn queue_and_admin() -> Vec<Box<dyn Workload>> {
    vec![Box::new(Queue::default()), Box::new(Admin)]
}

/// Returns the expectations for a drill without faults.
pub(super) fn fault_free() -> Expectations {
    Expectations { faults_min: 0, write_gap_max_ms: Some(5000), ..Expectations::default() }
}

/// Returns the expectations for faults that keep a quorum up, and in which a dead leader is
/// detected immediately.
pub(super) fn available() -> Expectations {
    Expectations {
        faults_min: 1,
        ok_sends_per_fault_min: 5,
        // The gap between acknowledged sends is usually 200 ms, but is longer on a busy machine.
        write_gap_max_ms: Some(5000),
        ..Expectations::default()
    }
}

/// Extends [`available`]: no send of an official client fails, because the client retries on
/// another broker.
pub(super) fn no_failed_sends() -> Expectations {
    Expectations { sends_may_fail: false, ..available() }
}

/// Returns the expectations for faults that keep a quorum up, but in which the leader's failure is
/// detected only by a timeout.
pub(super) fn silent_failure() -> Expectations {
    Expectations { write_gap_max_ms: Some(10_000), ..available() }
}

/// Extends [`silent_failure`]: no send of a remoting client fails. A node without a leader rejects
/// a send after 2.5 s, which leaves only 0.5 s of the client's 3 s timeout for the retry. The
/// requirement therefore applies only to benchmark runs, which have an idle machine.
pub(super) fn no_failed_remoting_sends() -> Expectations {
    Expectations { benchmark_requires_all_sends: true, ..silent_failure() }
}

/// Returns the expectations for faults during which possibly no send is acknowledged.
pub(super) fn outage_allowed() -> Expectations {
    Expectations { faults_min: 1, ok_sends_per_fault_min: 0, ..Expectations::default() }
}
