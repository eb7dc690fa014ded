//! Connection metrics of a port, and rate limiting for the log lines about rejected connections.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::mem::{Discriminant, discriminant};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::handshake_error::{HandshakeError, ProxyError, TlsCause};
use crate::rejections;

/// The minimum interval between two log lines that a [`RejectionLogLimiter`] allows.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

const CONNECTIONS: &str = "raftmq_connections";
const REJECTED: &str = "raftmq_connections_rejected_total";
const ACCEPT_ERRORS: &str = "raftmq_accept_errors_total";

/// The reason why a port closed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RejectReason {
    /// The port reached `connections_max`, so the new connection was rejected or an older one was
    /// evicted.
    TooManyConnections,
    /// The protocol is unknown or not allowed on this port, or its PROXY header or TLS is invalid.
    Malformed,
    /// The handshake did not complete within the handshake timeout.
    Timeout,
}

impl RejectReason {
    fn label(self) -> &'static str {
        match self {
            RejectReason::TooManyConnections => "too_many_connections",
            RejectReason::Malformed => "malformed",
            RejectReason::Timeout => "timeout",
        }
    }
}

/// A rate limiter for log lines about connections rejected because of TLS or a certificate. It does
/// not affect metrics, which count every rejection.
///
/// Each `Cause` has its own limit, so that a frequent cause does not hide another. The type must
/// have only a few values.
pub struct RejectionLogLimiter<Cause = ()>(Mutex<HashMap<Cause, Instant>>);

impl<Cause> Default for RejectionLogLimiter<Cause> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Cause: Eq + Hash> RejectionLogLimiter<Cause> {
    /// Returns whether to log this rejection: the first with this `cause` is logged, and then at
    /// most one per minute.
    pub fn should_log(&self, cause: Cause) -> bool {
        let mut last_logged = self.0.lock();
        let should_log = last_logged.get(&cause).is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if should_log {
            last_logged.insert(cause, Instant::now());
        }
        should_log
    }
}

/// The metrics of one port.
pub(crate) struct PortMetrics {
    pub(crate) port: &'static str,
    tls_log: RejectionLogLimiter<TlsCause>,
    proxy_log: RejectionLogLimiter<Discriminant<ProxyError>>,
}

impl PortMetrics {
    pub(crate) fn new(port: &'static str) -> Self {
        Self { port, tls_log: Default::default(), proxy_log: Default::default() }
    }

    /// Returns whether `error` suggests wrong settings, and its cause was not logged recently.
    pub(crate) fn should_warn(&self, error: &HandshakeError) -> bool {
        match error {
            HandshakeError::Proxy(cause) => self.proxy_log.should_log(discriminant(cause)),
            _ => error.tls_cause().is_some_and(|cause| self.tls_log.should_log(cause)),
        }
    }

    pub(crate) fn record_rejection(&self, reason: RejectReason) {
        metrics::counter!(REJECTED, "port" => self.port, "reason" => reason.label()).increment(1);
        if reason == RejectReason::TooManyConnections {
            let error = format_args!("the {} port is at its connection limit", self.port);
            rejections::record(self.port, None, &error);
        }
    }

    pub(crate) fn record_accept_error(&self, cause: &io::Error) {
        metrics::counter!(ACCEPT_ERRORS, "port" => self.port).increment(1);
        let error = format_args!("the {} port cannot accept connections: {cause}", self.port);
        rejections::record("accept", None, &error);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(crate) fn track_open(&self, transport: &'static str) -> OpenGuard {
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
