//! Checks the commits of transacted consumers, which acknowledge inputs and send outputs atomically.
//!
//! The `lost` checker verifies that the outputs of a successful commit are stored, and the `phantom`
//! checker that the outputs of a rolled-back commit are not.

use std::collections::{HashMap, HashSet};

use super::finding_builder::FindingBuilder;
use super::view::HistoryView;
use super::{Checker, Finding};
use crate::event::{Action, MessageKind};

/// Checks that each commit has stored all its outputs or none, and that each acknowledged input has
/// exactly one output, in the order of its message group.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Commits);
    if view.drained().is_none() {
        report.unknown("the final read is incomplete");
        return report.finish(String::new());
    }
    let mut input_topics = HashSet::new();
    // The position of each input's output.
    let mut results = HashMap::new();
    for event in view.events {
        let Action::Commit { input_topic, inputs, output_topic, outputs } = &event.action else {
            continue;
        };
        input_topics.insert(input_topic.as_str());
        let mut stored = 0;
        for (input, output) in inputs.iter().zip(outputs) {
            let Some((position, _)) =
                view.positions().get(&(output_topic.as_str(), output.as_str()))
            else {
                continue;
            };
            stored += 1;
            if results.insert((input_topic.as_str(), input.as_str()), *position).is_some() {
                report.violation(format!("input {input} has two outputs"), [event.index]);
            }
        }
        if stored != 0 && stored != outputs.len() {
            report.violation(
                format!("a commit stored {stored} of its {} outputs", outputs.len()),
                [event.index],
            );
        }
    }
    let mut previous = HashMap::new();
    for send in &view.sends {
        if !input_topics.contains(send.topic) || send.operation.ok_ns().is_none() {
            continue;
        }
        let input = send.value;
        let events = send.operation.event_indexes();
        let Some(position) = results.get(&(send.topic, input)) else {
            report.violation(format!("input {input} has no output"), events);
            continue;
        };
        if let MessageKind::Fifo { message_group } = send.kind
            && let Some((earlier, earlier_position)) =
                previous.insert((send.topic, message_group), (input, position))
            && earlier_position > position
        {
            report.violation(format!("input {input} has overtaken {earlier}"), events);
        }
    }
    if results.is_empty() {
        report.unknown("no transaction was committed");
    }
    report.finish(format!("{} inputs with an output", results.len()))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn each_input_needs_one_output_in_order() {
        let check = |stored| {
            History::with_commits(&[("ab", "xy"), ("b", "z")], stored)
                .violation_texts(Checker::Commits)
        };
        assert_eq!(check("xy"), [""; 0]);
        assert_eq!(check("xyz"), ["input b has two outputs"]);
        assert_eq!(check("xz"), ["a commit stored 1 of its 2 outputs"]);
        assert_eq!(check("z"), ["input a has no output"]);
        assert_eq!(check("yx"), ["input b has overtaken a"]);
    }
}
