//! What drills are made of: steps of a plan, loads, and expectations.

use std::time::Duration;

use super::Step;
use crate::check::Expectations;
use crate::fault::Fault;
use crate::load::{Admin, Queue, Workload};

/// A follower that was away for some seconds needs a snapshot: for longer than messages are invisible
/// that it had handed out, since these keep the log.
pub(super) const SHORT_LOG: &[&str] =
    &["--segment-bytes=262144", "--retention-bytes=1048576", "--retention-interval-ms=500"];

/// A producer is asked soon, and not for minutes.
pub(super) const SHORT_TRANSACTIONS: &[&str] = &[
    "--transaction-timeout-ms=1000",
    "--transaction-check-interval-ms=1000",
    "--transaction-check-max=15",
];

pub(super) fn step(fault: Fault, hold_s: f64, rest_s: f64) -> Step {
    let (hold, rest) = (Duration::from_secs_f64(hold_s), Duration::from_secs_f64(rest_s));
    Step { fault, hold, rest, settles: false }
}

/// For many faults, one as soon as possible after the other, of which none may meet a group that the one before has left
/// without a spare node.
pub(super) fn settled(fault: Fault, hold_s: f64, rest_s: f64) -> Step {
    Step { settles: true, ..step(fault, hold_s, rest_s) }
}

/// What is received is acknowledged: otherwise the log keeps it until it has come again.
pub(super) fn consumed_queue() -> Vec<Box<dyn Workload>> {
    vec![Box::new(Queue { body_bytes: 4096, abandon: 0.0, ..Queue::default() })]
}

pub(super) fn queue_and_admin() -> Vec<Box<dyn Workload>> {
    vec![Box::new(Queue::default()), Box::new(Admin)]
}

/// Nothing is broken.
pub(super) fn calm() -> Expectations {
    Expectations { faults_min: 0, write_gap_max_ms: Some(5000), ..Expectations::default() }
}

/// A majority is up all the time, and a dead leader is noticed at once.
pub(super) fn available() -> Expectations {
    Expectations {
        faults_min: 1,
        ok_sends_per_fault_min: 5,
        // Usually a fifth of a second; a machine with other work needs more.
        write_gap_max_ms: Some(5000),
        ..Expectations::default()
    }
}

/// The same, and official clients find another broker for each send.
pub(super) fn unnoticed() -> Expectations {
    Expectations { sends_may_fail: false, ..available() }
}

/// A majority is up all the time, but the leader's silence must be waited for.
pub(super) fn silent_failure() -> Expectations {
    Expectations { write_gap_max_ms: Some(10_000), ..available() }
}

/// The same, and no send of a classic client fails. A node without a leader refuses it after 2.5 s, which leaves 0.5 s for
/// the next attempt: that is a limit of speed.
pub(super) fn refused_in_time() -> Expectations {
    Expectations { benchmark_requires_all_sends: true, ..silent_failure() }
}

/// For a while nothing can be acknowledged.
pub(super) fn interrupted() -> Expectations {
    Expectations { faults_min: 1, ok_sends_per_fault_min: 0, ..Expectations::default() }
}
