//! Connection metrics of a port, and rate limiting for the log lines about rejected connections.

use std::time::Duration;
use std::time::Instant;

use parking_lot::Mutex;

/// The minimum interval between two log lines that a [`RefusalLog`] allows.
const LOGGED_EVERY: Duration = Duration::from_secs(60);

const CONNECTIONS: &str = "raftmq_connections";
const REFUSED: &str = "raftmq_connections_refused_total";
const ACCEPT_ERRORS: &str = "raftmq_accept_errors_total";

/// The reason why a port closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The port reached `connections_max`, so the new connection was rejected or an older one was
    /// evicted.
    TooManyConnections,
    /// The protocol is unknown or not allowed on this port, or the TLS handshake failed.
    Malformed,
    /// The handshake did not complete within the handshake timeout.
    Timeout,
}

impl Refusal {
    fn label(self) -> &'static str {
        match self {
            Refusal::TooManyConnections => "too_many_connections",
            Refusal::Malformed => "malformed",
            Refusal::Timeout => "timeout",
        }
    }
}

/// A rate limiter for log lines about connections rejected because of TLS or a certificate. It does
/// not affect metrics, which count every rejection.
#[derive(Default)]
pub struct RefusalLog(Mutex<Option<Instant>>);

impl RefusalLog {
    /// Returns whether to log this rejection: the first is logged, and then at most one per minute.
    pub fn is_due(&self) -> bool {
        let mut logged = self.0.lock();
        let is_due = logged.is_none_or(|at| at.elapsed() >= LOGGED_EVERY);
        if is_due {
            *logged = Some(Instant::now());
        }
        is_due
    }
}

/// The metrics of one port.
pub(crate) struct PortMetrics {
    pub(crate) port: &'static str,
    pub(crate) refusal_log: RefusalLog,
}

impl PortMetrics {
    pub(crate) fn new(port: &'static str) -> Self {
        metrics::describe_gauge!(CONNECTIONS, "Open connections, by port and transport.");
        metrics::describe_counter!(
            REFUSED,
            "Connections rejected or evicted because of a limit, a timeout or a failed handshake."
        );
        metrics::describe_counter!(
            ACCEPT_ERRORS,
            "Failures to accept a connection, for example because no file descriptor is left."
        );
        Self { port, refusal_log: RefusalLog::default() }
    }

    pub(crate) fn refused(&self, refusal: Refusal) {
        metrics::counter!(REFUSED, "port" => self.port, "reason" => refusal.label()).increment(1);
    }

    pub(crate) fn accept_failed(&self) {
        metrics::counter!(ACCEPT_ERRORS, "port" => self.port).increment(1);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(crate) fn open(&self, transport: &'static str) -> OpenGuard {
        let gauge = metrics::gauge!(CONNECTIONS, "port" => self.port, "transport" => transport);
        gauge.increment(1.0);
        OpenGuard(gauge)
    }
}

/// Decrements the gauge of open connections on drop.
pub(crate) struct OpenGuard(metrics::Gauge);

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}
