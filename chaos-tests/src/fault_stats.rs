//! Per-fault statistics on the messages that an official RocketMQ client sent and received.

use std::collections::{BTreeMap, HashMap, HashSet};

use raftmq_history::{Action, Phase};
use raftmq_test_cluster::cluster::StoredMessage;
use raftmq_workload::ExternalOperation;

/// Operations that complete up to this long before a fault are attributed to it, because a recently
/// acknowledged message may not be durable yet.
const ATTRIBUTION_LEAD_NS: u64 = 3_000_000_000;

/// The impact of one type of fault, accumulated over all its occurrences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultStats {
    /// The longest time without an acknowledged send for each occurrence, in milliseconds.
    pub gaps_ms: Vec<u64>,
    /// The number of acknowledged sends.
    pub acknowledged: usize,
    /// The acknowledged messages that are not stored at the end or were never delivered.
    pub lost: Vec<String>,
    /// The number of sends that failed after the client's retries. Their messages may still be
    /// stored.
    pub failed: usize,
    /// The messages that are stored more than once.
    pub stored_twice: Vec<String>,
    /// The number of redeliveries.
    pub redelivered: usize,
}

/// Returns the statistics for each fault name.
///
/// `fault_starts` lists the name and start time of each fault in order. A fault's period lasts
/// until the next fault starts, and the last one until `end_ns`. All times are on the monotonic
/// clock. `received` holds the consumer's operations.
pub fn by_fault(
    fault_starts: &[(&'static str, u64)],
    end_ns: u64,
    sends: &[ExternalOperation],
    received: &[ExternalOperation],
    stored: &[StoredMessage],
) -> BTreeMap<&'static str, FaultStats> {
    let mut stats_by_fault: BTreeMap<&str, FaultStats> = BTreeMap::new();
    let acknowledged = sends.iter().filter(|send| send.phase == Phase::Ok);
    let mut acknowledged_ns: Vec<u64> = acknowledged.map(|send| send.end_ns).collect();
    acknowledged_ns.sort_unstable();
    let ends_ns = fault_starts.iter().skip(1).map(|(_, at_ns)| *at_ns).chain([end_ns]);
    for ((fault, begin_ns), end_ns) in fault_starts.iter().zip(ends_ns) {
        let within =
            acknowledged_ns.iter().copied().filter(|at_ns| (*begin_ns..end_ns).contains(at_ns));
        let times_ns: Vec<u64> = [*begin_ns].into_iter().chain(within).chain([end_ns]).collect();
        let gap_ns = times_ns.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0);
        stats_by_fault.entry(*fault).or_default().gaps_ms.push(gap_ns / 1_000_000);
    }
    let fault_at = |at_ns: u64| {
        let count =
            fault_starts.partition_point(|(_, begin_ns)| *begin_ns <= at_ns + ATTRIBUTION_LEAD_NS);
        fault_starts[count.saturating_sub(1)].0
    };
    let mut copies: HashMap<&str, usize> = HashMap::new();
    for message in stored {
        *copies.entry(&message.value).or_default() += 1;
    }
    let mut delivered = HashSet::new();
    for operation in received {
        let Action::Receive { deliveries, .. } = &operation.completion else { continue };
        for delivery in deliveries {
            if !delivered.insert(delivery.value.as_str()) {
                stats_by_fault.entry(fault_at(operation.end_ns)).or_default().redelivered += 1;
            }
        }
    }
    for send in sends {
        let Action::Send { value, .. } = &send.completion else { continue };
        let stats = stats_by_fault.entry(fault_at(send.end_ns)).or_default();
        let copies = copies.get(value.as_str()).copied().unwrap_or(0);
        if copies > 1 {
            stats.stored_twice.push(value.clone());
        }
        if send.phase != Phase::Ok {
            stats.failed += 1;
            continue;
        }
        stats.acknowledged += 1;
        if copies == 0 || !delivered.contains(value.as_str()) {
            stats.lost.push(value.clone());
        }
    }
    stats_by_fault
}

/// Returns the acknowledged messages that are not among the received `values`.
pub fn undelivered<'a>(sends: &'a [ExternalOperation], values: &[String]) -> Vec<&'a str> {
    let delivered: HashSet<&str> = values.iter().map(String::as_str).collect();
    let acknowledged = sends.iter().filter(|send| send.phase == Phase::Ok);
    let sent = acknowledged.filter_map(|send| match &send.completion {
        Action::Send { value, .. } => Some(value.as_str()),
        _ => None,
    });
    sent.filter(|value| !delivered.contains(value)).collect()
}

/// Returns the times at which each acknowledged message was acknowledged and first delivered, on
/// the monotonic clock. `received` holds the consumer's operations. Messages that were never
/// delivered are omitted.
pub fn delivery_times_ns(
    sends: &[ExternalOperation],
    received: &[ExternalOperation],
) -> Vec<(u64, u64)> {
    let mut first_ns: HashMap<&str, u64> = HashMap::new();
    for operation in received {
        let Action::Receive { deliveries, .. } = &operation.completion else { continue };
        for delivery in deliveries {
            first_ns.entry(&delivery.value).or_insert(operation.end_ns);
        }
    }
    let acknowledged = sends.iter().filter(|send| send.phase == Phase::Ok);
    let times = acknowledged.filter_map(|send| match &send.completion {
        Action::Send { value, .. } => Some((send.end_ns, *first_ns.get(value.as_str())?)),
        _ => None,
    });
    times.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftmq_history::{Delivery, MessageKind};

    fn operation(end_ms: u64, phase: Phase, action: Action) -> ExternalOperation {
        let end_ns = end_ms * 1_000_000;
        ExternalOperation {
            begin_ns: 0,
            end_ns,
            invocation: action.clone(),
            completion: action,
            phase,
            error: None,
        }
    }

    fn send(end_ms: u64, value: &str, phase: Phase) -> ExternalOperation {
        let topic = "t".to_owned();
        let value = value.to_owned();
        let action = Action::Send {
            topic,
            value,
            message_id: None,
            offset: None,
            kind: MessageKind::Normal,
        };
        operation(end_ms, phase, action)
    }

    fn receive(end_ms: u64, value: &str) -> ExternalOperation {
        let delivery = Delivery {
            value: value.to_owned(),
            message_id: String::new(),
            attempt: 1,
            queue_id: None,
            offset: None,
        };
        let action = Action::Receive {
            group: "g".to_owned(),
            topic: "t".to_owned(),
            deliveries: vec![delivery],
            invisible_ms: 0,
            batch_size: None,
            attempt_id: None,
        };
        operation(end_ms, Phase::Ok, action)
    }

    #[test]
    fn delivery_times_ignore_redeliveries_and_failed_sends() {
        let sends =
            [send(1, "a", Phase::Ok), send(2, "b", Phase::Unknown), send(3, "c", Phase::Ok)];
        let received = [receive(5, "a"), receive(6, "b"), receive(9, "a")];
        assert_eq!(delivery_times_ns(&sends, &received), [(1_000_000, 5_000_000)]);
    }

    #[test]
    fn operations_near_a_fault_are_attributed_to_it() {
        let second = 1_000_000_000;
        let fault_starts = [("none", 0), ("kill", 20 * second), ("kill", 40 * second)];
        // "b" is acknowledged just before the first kill, and is then lost.
        let sends = [
            send(1_000, "a", Phase::Ok),
            send(18_000, "b", Phase::Ok),
            send(28_000, "c", Phase::Ok),
            send(29_000, "d", Phase::Unknown),
            send(43_000, "e", Phase::Ok),
        ];
        let received = ["a", "c", "e", "c"].map(|value| receive(44_000, value));
        let stored = ["a", "c", "c", "e"]
            .map(|value| StoredMessage { id: String::new(), value: value.to_owned() });
        let before = FaultStats { gaps_ms: vec![17_000], acknowledged: 1, ..FaultStats::default() };
        let killed = FaultStats {
            gaps_ms: vec![12_000, 7_000],
            acknowledged: 3,
            lost: vec!["b".to_owned()],
            failed: 1,
            stored_twice: vec!["c".to_owned()],
            redelivered: 1,
        };
        let stats = by_fault(&fault_starts, 50 * second, &sends, &received, &stored);
        assert_eq!(stats, BTreeMap::from([("none", before), ("kill", killed)]));
        assert_eq!(undelivered(&sends, &["a".to_owned(), "e".to_owned()]), ["b", "c"]);
    }
}
