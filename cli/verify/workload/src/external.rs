//! Operations of the official RocketMQ clients, which run in separate OS processes. They are timed
//! with the machine's monotonic clock and merged into the history (the test's event log) later.

use std::collections::BTreeSet;

use raftmq_history::{Action, Event, Phase};

/// A completed operation with its own timestamps, which is not in the history yet.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalOperation {
    /// The invocation time, in nanoseconds on the machine's monotonic clock.
    pub begin_ns: u64,
    /// The completion time, in nanoseconds on the machine's monotonic clock.
    pub end_ns: u64,
    /// The description of the request, without the fields from the response.
    pub invocation: Action,
    /// The description of the request, including the fields from the response.
    pub completion: Action,
    /// The outcome: `ok`, `fail` or `unknown`.
    pub phase: Phase,
    /// The error of a `fail` or `unknown` outcome.
    pub error: Option<String>,
}

/// Converts each operation into an invocation event and a completion event, keeping the timestamps.
///
/// A process in the history is a logical client, as in Jepsen. It runs one operation at a time, so
/// each operation reuses an idle process or allocates a new one from `next_process`.
pub(super) fn to_events(
    mut operations: Vec<ExternalOperation>,
    next_process: &mut u32,
) -> Vec<Event> {
    operations.sort_by_key(|operation| operation.begin_ns);
    // Processes, ordered by the time at which they become idle.
    let mut processes = BTreeSet::new();
    let mut events = Vec::with_capacity(2 * operations.len());
    for operation in operations {
        let ExternalOperation { begin_ns, invocation, completion, phase, error, .. } = operation;
        let end_ns = operation.end_ns.max(begin_ns);
        // The comparison is strict, because events with equal timestamps have no defined order.
        let free = processes.first().copied().filter(|(free_ns, _)| *free_ns < begin_ns);
        let process = match free {
            Some((free_ns, process)) => {
                processes.remove(&(free_ns, process));
                process
            }
            None => {
                *next_process += 1;
                *next_process - 1
            }
        };
        processes.insert((end_ns, process));
        let event = |time_ns, phase, action, error| Event {
            index: 0,
            time_ns,
            wall_ms: 0,
            process,
            phase,
            action,
            node: None,
            error,
        };
        events.push(event(begin_ns, Phase::Invoke, invocation, None));
        events.push(event(end_ns, phase, completion, error));
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(begin_ns: u64, end_ns: u64) -> ExternalOperation {
        let action = Action::Mark { what: format!("{begin_ns}") };
        let invocation = action.clone();
        let completion = action;
        ExternalOperation {
            begin_ns,
            end_ns,
            invocation,
            completion,
            phase: Phase::Ok,
            error: None,
        }
    }

    #[test]
    fn process_has_at_most_one_pending_operation() {
        let mut next_process = 7;
        let events = to_events(
            vec![operation(30, 40), operation(0, 20), operation(10, 30)],
            &mut next_process,
        );
        let invocations: Vec<(u64, u32)> = events
            .iter()
            .filter(|event| event.phase == Phase::Invoke)
            .map(|event| (event.time_ns, event.process))
            .collect();
        // At time 30, process 8 is only just completing its operation, so process 7 is reused.
        assert_eq!(invocations, [(0, 7), (10, 8), (30, 7)]);
        assert_eq!(next_process, 9);
    }
}
