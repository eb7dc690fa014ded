//! The events that wait to be appended to the audit trail, and the quotas that bound them.
//!
//! A repeated read or denial is only counted, and the count becomes one event after a minute. A denial beyond
//! the quota loses its details, and is then such a repetition. Other requests beyond the quota are rejected.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use prost::Message;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq::AuditEvent;
use raftmq_proto::raftmq::audit_event::Kind;
use tokio::sync::{Notify, oneshot, watch};

/// The bytes of changes and reads that one user or team may add in an hour. It also bounds all denials together.
pub(crate) const HOURLY_BYTES_MAX: usize = 4 << 20;
/// The bytes of denials that one user or team may add in an hour.
const HOURLY_DENIAL_BYTES_MAX: usize = 512 << 10;
const HOUR: Duration = Duration::from_secs(3600);
/// The maximum number of waiting events. Denials may take a fifth.
const PENDING_MAX: usize = 10_000;

/// An event that is not stored yet.
pub(crate) struct Pending {
    pub(crate) event: AuditEvent,
    pub(crate) message_id: u128,
    /// Wakes whoever waits for the event to be stored.
    pub(crate) stored: oneshot::Sender<()>,
}

/// The result of the last attempt to store events.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Attempt {
    #[default]
    Stored,
    /// No leader has responded in time.
    Unanswered,
    /// The leader has rejected the events, for example because its disk is full.
    Rejected,
}

/// The quota of the user or team is exhausted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct OverQuota;

/// The part of the audit trail that is still in the memory of this node.
#[derive(Default)]
pub(crate) struct Trail {
    inner: Mutex<Inner>,
    pub(crate) added: Notify,
    pub(crate) last_attempt: watch::Sender<Attempt>,
}

#[derive(Default)]
struct Inner {
    pending: VecDeque<Pending>,
    /// The recent reads and denials by their encoding, each with the count and the last time of its repetitions.
    repeated: BTreeMap<Vec<u8>, AuditEvent>,
    hour_start: Option<Instant>,
    /// The bytes of this hour by account, and by whether they are denials. All denials also count for `None`.
    usage: BTreeMap<(Option<String>, bool), usize>,
}

impl Trail {
    /// Adds an event of the user or team `account`, or without a quota if that is `None`. The result resolves
    /// when the event is stored, and fails if it was only counted or dropped.
    pub(crate) fn add(
        &self,
        mut event: AuditEvent,
        account: Option<&str>,
    ) -> Result<oneshot::Receiver<()>, OverQuota> {
        let mut inner = self.inner.lock();
        if inner.count_repetition(&event) {
            return Ok(oneshot::channel().1);
        }
        if !account.is_none_or(|account| inner.charge(account, &event)) {
            if event.kind() != Kind::Denial {
                return Err(OverQuota);
            }
            let error = "the denials beyond the hourly quota are only counted".to_owned();
            let AuditEvent { time_ms, kind, user, node, count, .. } = event;
            event = AuditEvent { time_ms, kind, user, node, count, error, ..Default::default() };
            if inner.count_repetition(&event) {
                return Ok(oneshot::channel().1);
            }
        }
        if event.kind() != Kind::Change {
            inner.repeated.insert(identity(&event), AuditEvent { count: 0, ..event.clone() });
        }
        let count_max = if event.kind() == Kind::Denial { PENDING_MAX / 5 } else { PENDING_MAX };
        let stored = inner.push(event, count_max);
        self.added.notify_one();
        Ok(stored)
    }

    /// Turns the counted repetitions into events, and forgets what was not repeated.
    pub(crate) fn sum_up(&self) {
        let mut inner = self.inner.lock();
        for event in std::mem::take(&mut inner.repeated).into_values() {
            if event.count > 0 {
                inner.push(event, PENDING_MAX);
            }
        }
    }

    /// Removes and returns the oldest events.
    pub(crate) fn take(&self, count: usize) -> Vec<Pending> {
        let pending = &mut self.inner.lock().pending;
        pending.drain(..count.min(pending.len())).collect()
    }
}

fn identity(event: &AuditEvent) -> Vec<u8> {
    AuditEvent { time_ms: 0, ..event.clone() }.encode_to_vec()
}

impl Inner {
    fn count_repetition(&mut self, event: &AuditEvent) -> bool {
        let Some(repeated) = self.repeated.get_mut(&identity(event)) else { return false };
        repeated.count += 1;
        repeated.time_ms = event.time_ms;
        true
    }

    fn charge(&mut self, account: &str, event: &AuditEvent) -> bool {
        if self.hour_start.is_none_or(|start| start.elapsed() >= HOUR) {
            self.hour_start = Some(Instant::now());
            self.usage.clear();
        }
        let mut charge = |key, bytes_max| {
            let used = self.usage.entry(key).or_default();
            *used += event.encoded_len();
            *used <= bytes_max
        };
        let account = Some(account.to_owned());
        if event.kind() == Kind::Denial {
            charge((account, true), HOURLY_DENIAL_BYTES_MAX)
                && charge((None, true), HOURLY_BYTES_MAX)
        } else {
            charge((account, false), HOURLY_BYTES_MAX)
        }
    }

    fn push(&mut self, event: AuditEvent, count_max: usize) -> oneshot::Receiver<()> {
        let (stored, receiver) = oneshot::channel();
        if self.pending.len() < count_max {
            self.pending.push_back(Pending { event, message_id: rand::random(), stored });
        } else {
            metrics::counter!("raftmq_dropped_audit_events_total").increment(event.count);
        }
        receiver
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: Kind, user: &str, number: usize) -> AuditEvent {
        let request = format!("{number:0500}");
        AuditEvent { kind: kind.into(), user: user.into(), request, count: 1, ..Default::default() }
    }

    #[test]
    fn flood_of_denials_is_bounded_and_counted_and_takes_no_quota_of_others() {
        let trail = Trail::default();
        let mut stored = Vec::new();
        for number in 0..50_000 {
            trail.add(event(Kind::Denial, "flood", number / 2), Some("flood")).unwrap();
            stored.extend(trail.take(usize::MAX));
        }
        assert!(stored.len() < 1100, "{} events", stored.len());
        trail.add(event(Kind::Denial, "other", 1), Some("other")).unwrap();
        trail.add(event(Kind::Change, "flood", 2), Some("flood")).unwrap();
        let others = trail.take(usize::MAX);
        assert!(others.len() == 2 && others.iter().all(|other| !other.event.request.is_empty()));
        trail.sum_up();
        stored.extend(trail.take(usize::MAX));
        assert_eq!(stored.iter().map(|pending| pending.event.count).sum::<u64>(), 50_000);
    }

    #[test]
    fn change_beyond_the_quota_is_rejected() {
        let trail = Trail::default();
        let add = |account| trail.add(event(Kind::Change, "u", 0), account).is_ok();
        let accepted = (0..10_000).take_while(|_| add(Some("u"))).count();
        assert_eq!(accepted, HOURLY_BYTES_MAX / event(Kind::Change, "u", 0).encoded_len());
        assert!(add(None));
    }
}
