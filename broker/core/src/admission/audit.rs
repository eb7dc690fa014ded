//! Per-user quotas for lines in the audit log.
//!
//! Lines about denied requests and logins are suppressed beyond the quota. Lines about changes are
//! never suppressed; the changes of a user are delayed instead.

use std::collections::HashMap;
use std::time::Duration;

use raftmq_env::sync::Mutex;

use crate::log::clock;

/// The maximum number of lines about denials and other events per second and user. Unauthenticated
/// clients count as one user.
const EVENTS_PER_SECOND_MAX: u64 = 20;
/// The maximum number of changes per second for each user that is not a super user.
const CHANGES_PER_SECOND_MAX: u64 = 100;
/// The maximum length of a value that a client controls, in bytes.
const VALUE_BYTES_MAX: usize = 4 << 10;

/// The lines that each user has caused in the current second.
#[derive(Default)]
pub(crate) struct AuditLimiter(Mutex<Window>);

#[derive(Default)]
struct Window {
    second: u64,
    /// The usage by user name, which is empty for unauthenticated clients.
    by_user: HashMap<String, Usage>,
}

#[derive(Default)]
struct Usage {
    events: u64,
    changes: u64,
}

impl AuditLimiter {
    /// Counts an event of `user` and returns whether it should be logged.
    pub(crate) fn admit_event(&self, user: Option<&str>) -> bool {
        self.count(user.unwrap_or_default(), |usage| &mut usage.events) <= EVENTS_PER_SECOND_MAX
    }

    /// Waits until `user` may make another change.
    pub(crate) async fn admit_change(&self, user: &str) {
        while self.count(user, |usage| &mut usage.changes) > CHANGES_PER_SECOND_MAX {
            tokio::time::sleep(Duration::from_millis(1000 - clock::now_ms() % 1000)).await;
        }
    }

    /// Increments a counter of `user` in the current second, and returns its new value.
    fn count(&self, user: &str, counter: fn(&mut Usage) -> &mut u64) -> u64 {
        let second = clock::now_ms() / 1000;
        let mut window = self.0.lock();
        if window.second != second {
            window.second = second;
            for (user, usage) in window.by_user.drain() {
                let count = usage.events.saturating_sub(EVENTS_PER_SECOND_MAX);
                if count > 0 {
                    tracing::warn!(target: "audit", user, count, "suppressed audit lines");
                }
            }
        }
        let count = counter(window.by_user.entry(user.to_owned()).or_default());
        *count += 1;
        *count
    }
}

/// Shortens a value that a client controls to the length that an audit line may have.
pub(crate) fn truncate(value: &str) -> &str {
    &value[..value.floor_char_boundary(VALUE_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_suppress_the_lines_of_another() {
        let limiter = AuditLimiter::default();
        while limiter.admit_event(Some("stranger")) {}
        assert!(limiter.admit_event(Some("shop")) && limiter.admit_event(None));
    }
}
