//! The sizes of a node's budgets and caches, which are derived from the memory that it may use.
//!
//! `docs/reference/limits.md` explains how they add up.

/// The memory that does not depend on the limit: the program, RocksDB, the tail of the log, the
/// entry cache and the queues of the proposer and the log writer.
const FIXED_BYTES: u64 = 256 << 20;
/// The memory limit from which all budgets have their full size.
const FULL_BYTES: u64 = 4 << 30;
/// The memory limit below which the budgets shrink no further.
const LIMIT_BYTES_MIN: u64 = 512 << 20;
/// The memory limit up to which traffic alone can fill a node. The budgets for the replicated state
/// grow in proportion to the rest, also beyond [`FULL_BYTES`].
const TRAFFIC_BYTES: u64 = 768 << 20;
/// The memory limits between which the budgets for the replicated state grow.
const STATE_LIMIT_BYTES: (u64, u64) = (896 << 20, 1 << 40);
/// The smallest request budget whose half, the share of a tenant, holds the largest valid request.
const REQUEST_BYTES_MIN: usize = 72 << 20;
/// The smallest response budget that one tenant cannot exhaust. A tenant may use half of it, and
/// then overshoot by the largest response, which is a peek in JSON.
const RESPONSE_BYTES_MIN: usize = 72 << 20;
/// The full size of [`MemoryLimits::requests`].
pub(crate) const REQUESTS_MAX: usize = 20_000;

/// The size of every pool that clients can fill. The default is the full size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimits {
    /// The bytes of all requests that are being received, queued or handled.
    pub request_bytes: usize,
    /// The bytes by which small requests may exceed the request budgets.
    pub small_request_bytes: usize,
    /// The bytes of the remoting sends that wait at a rate limit. They also count as requests.
    pub held_send_bytes: usize,
    /// The bytes of all responses that are not fully sent. The budget is checked before a response
    /// is charged, so each admitted response can overshoot it by its own size.
    pub response_bytes: usize,
    /// The bytes of the unsent responses of one client.
    pub client_response_bytes: usize,
    /// A follower receives the first chunk of a large response from the leader, and requests the
    /// rest only while its client is within budget. This limits the bytes of the waiting chunks.
    pub waiting_response_bytes: usize,
    /// The bytes of open gRPC streams, apart from their messages, and of waiting remoting pulls.
    pub stream_bytes: usize,
    /// The number of connections on the client ports.
    pub connections: usize,
    /// The number of connections on each of the admin and HTTP ports.
    pub admin_connections: usize,
    /// Whether the kernel's receive buffers of these connections have a fixed size.
    pub has_fixed_receive_buffers: bool,
    /// The number of concurrent sends, of other requests, and of the long polls that wait at a leader.
    pub requests: usize,
    /// The bytes of the client registry, mostly the subscriptions that clients report.
    pub client_bytes: usize,
    /// The bytes of all long filter expressions, of which the leader stores several copies.
    pub filter_bytes: usize,
    /// The number of lite subscriptions. A client can invent any number of client IDs.
    pub lite_subscriptions: usize,
    /// The number of unacknowledged and deferred messages, at up to 800 bytes each.
    pub deliveries: usize,
    /// The estimated bytes of topics, consumer groups, lite topics, offsets, filters and locks.
    pub state_bytes: usize,
    /// The number of queues whose remoting consumers are tracked, at about 100 bytes each.
    pub tracked_queues: usize,
    /// The default size in bytes of the cache for tiered storage.
    pub tier_cache_bytes: usize,
}

impl MemoryLimits {
    /// Derives the budgets of a node that may use `limit_bytes`, or any amount if it is `None`.
    pub fn new(limit_bytes: Option<u64>) -> Self {
        let (min, max) = STATE_LIMIT_BYTES;
        let spare_mib = (limit_bytes.unwrap_or(max).clamp(min, max) - TRAFFIC_BYTES) >> 20;
        let scale_state =
            |full: u64| (full * spare_mib / ((FULL_BYTES - TRAFFIC_BYTES) >> 20)) as usize;
        let limit_bytes = limit_bytes.unwrap_or(FULL_BYTES).clamp(LIMIT_BYTES_MIN, FULL_BYTES);
        let scale =
            |full: u64| (full * (limit_bytes - FIXED_BYTES) / (FULL_BYTES - FIXED_BYTES)) as usize;
        Self {
            request_bytes: scale(256 << 20).max(REQUEST_BYTES_MIN),
            small_request_bytes: scale(64 << 20),
            held_send_bytes: scale(128 << 20),
            response_bytes: scale(256 << 20).max(RESPONSE_BYTES_MIN),
            client_response_bytes: scale(32 << 20),
            waiting_response_bytes: scale(32 << 20),
            stream_bytes: scale(1280 << 20),
            connections: scale(10_000),
            admin_connections: scale(1_000),
            has_fixed_receive_buffers: limit_bytes < FULL_BYTES,
            requests: scale(REQUESTS_MAX as u64),
            client_bytes: scale(256 << 20),
            filter_bytes: scale(64 << 20),
            lite_subscriptions: scale(1_000_000),
            deliveries: scale_state(2_000_000),
            state_bytes: scale_state(1536 << 20),
            tracked_queues: scale(1_000_000),
            tier_cache_bytes: scale(256 << 20),
        }
    }
}

impl Default for MemoryLimits {
    fn default() -> Self {
        Self::new(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_follow_the_memory_limit_within_bounds() {
        let limits = |bytes| MemoryLimits::new(Some(bytes));
        assert_eq!(limits(u64::MAX), MemoryLimits::default());
        assert_eq!((limits(4 << 30).connections, limits(1 << 30).connections), (10_000, 2_000));
        assert_eq!(limits(0), limits(LIMIT_BYTES_MIN));
        let deliveries = [1 << 30, 4 << 30, 8 << 30].map(|bytes| limits(bytes).deliveries);
        assert_eq!(deliveries, [153_846, 2_000_000, 4_461_538]);
        assert_eq!(limits(0).request_bytes, REQUEST_BYTES_MIN);
    }
}
