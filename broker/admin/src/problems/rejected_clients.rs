//! Tracks the clients whose heartbeats or send-backs keep being rejected.
//!
//! Many remoting clients ignore the response to these requests. A consumer whose heartbeats are
//! rejected receives nothing, and one whose send-backs are rejected may drop the messages.

use std::time::Duration;

use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;

/// The maximum number of tracked connections. At the limit, the least recently rejected is evicted.
const CONNECTIONS_MAX: usize = 1000;
/// The number of consecutive rejections from which a client is reported.
const REJECTIONS_MIN: u64 = 3;
/// The time for which a client is reported after its last rejection. It spans four heartbeats.
const REPORT_TTL: Duration = Duration::from_secs(120);
/// The maximum number of clients that a summary names.
const LISTED_MAX: usize = 3;

/// The extension of a node in which a front end records the outcomes of such requests. The keys are
/// the `ip:port` of a connection and the name of a request.
pub struct RejectedClients(Mutex<LruCache<(String, &'static str), Rejections>>);

/// The consecutive rejections of one kind of request on one connection.
struct Rejections {
    count: u64,
    last_at: Instant,
    last_reason: String,
}

impl Default for RejectedClients {
    fn default() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }
}

impl RejectedClients {
    /// Records that the `request` of the client at `address` was rejected for `reason`, or that it
    /// succeeded if `reason` is `None`.
    pub fn record(&self, address: &str, request: &'static str, reason: Option<&str>) {
        let key = (address.to_owned(), request);
        let mut connections = self.0.lock();
        let previous = connections.pop(&key);
        let Some(reason) = reason else { return };
        let count = previous.map_or(0, |previous| previous.count) + 1;
        // The reason may quote the client's input.
        let last_reason = format!("{reason:.200}").replace(char::is_control, " ");
        connections.put(key, Rejections { count, last_at: Instant::now(), last_reason });
        if connections.len() > CONNECTIONS_MAX {
            connections.pop_lru();
        }
    }

    /// Describes the most recently rejected clients, or returns `None` if there are none.
    pub(super) fn summary(&self) -> Option<String> {
        let connections = self.0.lock();
        let lasting = connections.iter().filter(|(_, rejections)| {
            rejections.count >= REJECTIONS_MIN && rejections.last_at.elapsed() < REPORT_TTL
        });
        let texts = lasting.take(LISTED_MAX).map(|((address, request), rejections)| {
            let Rejections { count, last_reason, .. } = rejections;
            format!("the last {count} {request} of client {address} were rejected: {last_reason}")
        });
        let texts: Vec<_> = texts.collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_is_reported_from_its_third_consecutive_rejection_until_a_success() {
        let clients = RejectedClients::default();
        for reason in [Some("a"), None, Some("b"), Some("c")] {
            clients.record("h:1", "heartbeats", reason);
        }
        clients.record("h:2", "heartbeats", Some("other connection"));
        clients.record("h:1", "send-backs", None);
        assert_eq!(clients.summary(), None);
        clients.record("h:1", "heartbeats", Some("d\ne"));
        let expected = "the last 3 heartbeats of client h:1 were rejected: d e";
        assert_eq!(clients.summary().as_deref(), Some(expected));
        clients.record("h:1", "heartbeats", None);
        assert_eq!(clients.summary(), None);
    }
}
