//! Pairs the invocation and completion events of a history into operations.

use std::collections::HashMap;
use std::mem::discriminant;

use crate::event::{Action, Event, Phase};

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ok,
    Fail,
    /// The operation completed as `unknown` or never completed. It may take effect at any time
    /// after its invocation, or never.
    Unknown,
}

/// An invocation and its completion, if any.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation<'a> {
    pub invoke: &'a Event,
    pub end: Option<&'a Event>,
}

impl<'a> Operation<'a> {
    pub(crate) fn outcome(&self) -> Outcome {
        match self.end.map(|end| end.phase) {
            Some(Phase::Ok) => Outcome::Ok,
            Some(Phase::Fail) => Outcome::Fail,
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn invoke_ns(&self) -> u64 {
        self.invoke.time_ns
    }

    /// Returns the completion time if the operation definitely took effect.
    pub(crate) fn ok_ns(&self) -> Option<u64> {
        self.end.filter(|end| end.phase == Phase::Ok).map(|end| end.time_ns)
    }

    /// Returns the action of the completion, which includes the response, or else of the
    /// invocation.
    pub(super) fn action(&self) -> &'a Action {
        &self.end.unwrap_or(self.invoke).action
    }

    /// Returns the indexes of the invocation and completion events.
    pub(super) fn event_indexes(&self) -> impl Iterator<Item = u64> + use<> {
        [Some(self.invoke.index), self.end.map(|end| end.index)].into_iter().flatten()
    }
}

/// Returns all operations in invocation order, and the indexes of completions that match no
/// invocation.
///
/// A process is a logical client that runs one operation at a time. If it invokes an operation
/// while another is pending, the outcome of the earlier one is unknown.
pub(super) fn pair_events(events: &[Event]) -> (Vec<Operation<'_>>, Vec<u64>) {
    let mut operations = Vec::<Operation<'_>>::new();
    let mut unmatched_ends = Vec::new();
    let mut pending: HashMap<u32, usize> = HashMap::new();
    for event in events {
        match event.phase {
            Phase::Info => (),
            Phase::Invoke => {
                pending.insert(event.process, operations.len());
                operations.push(Operation { invoke: event, end: None });
            }
            Phase::Ok | Phase::Fail | Phase::Unknown => {
                let operation =
                    pending.remove(&event.process).and_then(|index| operations.get_mut(index));
                match operation {
                    Some(operation) if is_completion_of(operation.invoke, event) => {
                        operation.end = Some(event)
                    }
                    _ => unmatched_ends.push(event.index),
                }
            }
        }
    }
    (operations, unmatched_ends)
}

fn is_completion_of(invoke: &Event, end: &Event) -> bool {
    discriminant(&invoke.action) == discriminant(&end.action) && end.time_ns >= invoke.time_ns
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn invocations_and_completions_are_paired_per_process() {
        let mut history = History::new();
        history.send_begins(1, "a").send_begins(2, "b");
        history.send_ok(2, "b", 0).send_fails(1, "a").send_begins(1, "c").send_begins(1, "d");
        let (operations, unmatched_ends) = pair_events(&history.events);
        let seen: Vec<_> = operations
            .iter()
            .map(|operation| (operation.outcome(), operation.event_indexes().count()))
            .collect();
        let open = (Outcome::Unknown, 1);
        let none = Vec::<u64>::new();
        assert_eq!(seen, [(Outcome::Fail, 2), (Outcome::Ok, 2), open, open]);
        assert_eq!(unmatched_ends, none);
    }

    #[test]
    fn completion_without_invocation_is_unmatched() {
        let mut history = History::new();
        history.send_ok(1, "a", 0);
        history.send_begins(2, "b").ack_ends(2, Phase::Ok, "g", "b", 1).send_ok(2, "b", 0);
        let (operations, unmatched_ends) = pair_events(&history.events);
        assert_eq!(unmatched_ends, [0, 2, 3]);
        assert_eq!(operations[0].outcome(), Outcome::Unknown);
    }
}
