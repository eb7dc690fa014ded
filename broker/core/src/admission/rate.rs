//! Token bucket rate limits for topics, consumer groups and teams, enforced by the leader.
//!
//! A limit is replicated as part of its topic or group, but the buckets exist only on the leader. A
//! new leader starts with full buckets, which may allow one extra burst.
//!
//! Each bucket refills at the configured rate and holds one second's worth of tokens. A batch is
//! stored atomically and may exceed that capacity, so an oversized batch is admitted when the
//! bucket is full and leaves the bucket in debt.
//!
//! A throttled gRPC send is rejected, because gRPC clients retry with a backoff. Remoting clients
//! retry without one, so their sends take tokens in advance and wait until the debt is refilled. A
//! throttled receive is delayed.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupId, TopicId};

/// The minimum bucket count that triggers a sweep, which evicts the full buckets. This loses
/// nothing, because a full bucket is equivalent to a new one.
const SWEEP_THRESHOLD_MIN: usize = 1024;

/// The token buckets for sends, by topic ID, for receives, by consumer group ID, and for the bytes of teams.
#[derive(Debug, Default)]
pub struct RateLimiter {
    sends: Mutex<Buckets<TopicId>>,
    receives: Mutex<Buckets<GroupId>>,
    teams: Mutex<Buckets<u64>>,
}

#[derive(Debug, Default)]
struct Buckets<Id> {
    by_id: HashMap<Id, Bucket>,
    /// The bucket count that triggers the next sweep. It is twice the count after the last sweep,
    /// so that not every insertion scans all buckets.
    sweep_threshold: usize,
}

/// The token bucket of one topic or consumer group.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    /// The refill rate in messages or bytes per second, which is also the capacity.
    rate_max: u32,
    /// The available tokens. Negative after an oversized batch or while sends are waiting.
    tokens: f64,
    refilled_at: Instant,
}

impl RateLimiter {
    /// Takes `count` tokens for a send to a topic and returns whether the send is allowed. A
    /// `rate_max` of 0 means unlimited.
    pub(crate) fn try_acquire_send(&self, topic_id: TopicId, rate_max: u32, count: usize) -> bool {
        rate_max == 0 || {
            let mut sends = self.sends.lock();
            let now = Instant::now();
            sends.bucket(topic_id, rate_max, now).try_take_exact(count)
        }
    }

    /// Like [`Self::try_acquire_send`], for the bytes that the topics of a team accept.
    pub(crate) fn try_acquire_team_bytes(&self, team_id: u64, rate_max: u32, bytes: usize) -> bool {
        rate_max == 0
            || self.teams.lock().bucket(team_id, rate_max, Instant::now()).try_take_exact(bytes)
    }

    /// Takes `count` tokens for a send to a topic, and returns the time for which the send must
    /// wait. Takes none and returns `None` if that time would exceed `wait_max`.
    pub(crate) fn reserve_send(
        &self,
        topic_id: TopicId,
        rate_max: u32,
        count: usize,
        wait_max: Duration,
    ) -> Option<Duration> {
        if rate_max == 0 {
            return Some(Duration::ZERO);
        }
        let mut sends = self.sends.lock();
        let now = Instant::now();
        sends.bucket(topic_id, rate_max, now).reserve(count, wait_max)
    }

    /// Takes up to `count` tokens for a receive and returns the number taken. Use
    /// [`Self::refund_receive`] to refund unused tokens.
    ///
    /// # Errors
    /// Returns the time until the next token is available if the bucket is empty.
    pub(crate) fn try_acquire_receive(
        &self,
        group_id: GroupId,
        rate_max: u32,
        count: usize,
    ) -> Result<usize, Duration> {
        if rate_max == 0 {
            return Ok(count);
        }
        let mut receives = self.receives.lock();
        let now = Instant::now();
        receives.bucket(group_id, rate_max, now).take_up_to(count)
    }

    /// Refunds the unused tokens of a receive that was granted `allowed` messages and delivered
    /// `count`.
    pub(crate) fn refund_receive(
        &self,
        group_id: GroupId,
        rate_max: u32,
        allowed: usize,
        count: usize,
    ) {
        if rate_max != 0 && allowed != count {
            let mut receives = self.receives.lock();
            let now = Instant::now();
            receives.bucket(group_id, rate_max, now).tokens += allowed as f64 - count as f64;
        }
    }
}

impl<Id: Eq + Hash> Buckets<Id> {
    /// Returns the bucket for `id`, refilled up to `now`.
    fn bucket(&mut self, id: Id, rate_max: u32, now: Instant) -> &mut Bucket {
        let sweep_threshold = self.sweep_threshold.max(SWEEP_THRESHOLD_MIN);
        if self.by_id.len() >= sweep_threshold && !self.by_id.contains_key(&id) {
            self.by_id.retain(|_, bucket| {
                bucket.refill(now);
                bucket.tokens < f64::from(bucket.rate_max)
            });
            self.sweep_threshold = 2 * self.by_id.len();
        }
        let full = Bucket { rate_max, tokens: f64::from(rate_max), refilled_at: now };
        let bucket = self.by_id.entry(id).or_insert(full);
        if bucket.rate_max != rate_max {
            *bucket = full;
        }
        bucket.refill(now);
        bucket
    }
}

impl Bucket {
    fn refill(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        let rate = f64::from(self.rate_max);
        self.tokens = (self.tokens + elapsed.as_secs_f64() * rate).min(rate);
        self.refilled_at = now;
    }

    fn try_take_exact(&mut self, count: usize) -> bool {
        self.reserve(count, Duration::ZERO).is_some()
    }

    fn reserve(&mut self, count: usize, wait_max: Duration) -> Option<Duration> {
        let count = count as f64;
        let rate = f64::from(self.rate_max);
        let wait_s = (count.min(rate) - self.tokens).max(0.0) / rate;
        (wait_s <= wait_max.as_secs_f64()).then(|| {
            self.tokens -= count;
            Duration::from_secs_f64(wait_s)
        })
    }

    fn take_up_to(&mut self, count: usize) -> Result<usize, Duration> {
        if self.tokens < 1.0 {
            return Err(Duration::from_secs_f64((1.0 - self.tokens) / f64::from(self.rate_max)));
        }
        let granted = count.min(self.tokens as usize);
        self.tokens -= granted as f64;
        Ok(granted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: u32 = 7;

    #[test]
    fn burst_is_limited_to_one_second_of_tokens() {
        let mut buckets = Buckets::default();
        let start = Instant::now();
        let mut taken = 0;
        // Send as fast as the limit allows for five seconds.
        for ms in 0..5000 {
            let now = start + Duration::from_millis(ms);
            while buckets.bucket(ID, 100, now).try_take_exact(1) {
                taken += 1;
            }
        }
        assert!((590..=600).contains(&taken), "expected a burst of 100 plus 5 s at 100/s: {taken}");
        let later = start + Duration::from_secs(3600);
        assert_eq!(buckets.bucket(ID, 100, later).take_up_to(1000), Ok(100), "the burst is capped");
    }

    #[test]
    fn oversized_batch_is_admitted_and_leaves_a_debt() {
        let mut buckets = Buckets::default();
        let start = Instant::now();
        assert!(buckets.bucket(ID, 10, start).try_take_exact(35));
        let at = |s: f64| start + Duration::from_secs_f64(s);
        assert!(!buckets.bucket(ID, 10, at(2.4)).try_take_exact(1));
        assert!(buckets.bucket(ID, 10, at(2.7)).try_take_exact(1));
        assert!(
            !buckets.bucket(ID, 10, at(3.0)).try_take_exact(11),
            "the bucket must be full first"
        );
    }

    #[test]
    fn reservations_wait_in_turn_up_to_the_maximum() {
        let mut buckets = Buckets::default();
        let start = Instant::now();
        let mut reserve = |count| {
            let wait = buckets.bucket(ID, 4, start).reserve(count, Duration::from_secs(1));
            wait.map(|wait| wait.as_millis())
        };
        let waits = [4, 1, 2, 2, 1].map(&mut reserve);
        assert_eq!(waits, [Some(0), Some(250), Some(750), None, Some(1000)]);
    }

    #[test]
    fn receive_gets_the_remaining_tokens_or_a_wait_time() {
        let mut buckets = Buckets::default();
        let start = Instant::now();
        assert_eq!(buckets.bucket(ID, 10, start).take_up_to(8), Ok(8));
        assert_eq!(buckets.bucket(ID, 10, start).take_up_to(8), Ok(2));
        let wait = buckets.bucket(ID, 10, start).take_up_to(8).unwrap_err();
        assert_eq!(wait, Duration::from_millis(100));
        assert_eq!(buckets.bucket(ID, 10, start + wait).take_up_to(8), Ok(1));
    }

    #[test]
    fn unused_receive_tokens_are_refunded() {
        let limiter = RateLimiter::default();
        assert_eq!(limiter.try_acquire_receive(GroupId(ID), 10, 32), Ok(10));
        limiter.refund_receive(GroupId(ID), 10, 10, 0);
        assert_eq!(limiter.try_acquire_receive(GroupId(ID), 10, 32), Ok(10));
        assert!(limiter.try_acquire_receive(GroupId(ID), 10, 32).is_err());
    }

    #[test]
    fn changed_limit_applies_immediately_and_zero_is_unlimited() {
        let limiter = RateLimiter::default();
        assert!(limiter.try_acquire_send(TopicId(ID), 1, 1));
        assert!(!limiter.try_acquire_send(TopicId(ID), 1, 1));
        assert!(limiter.try_acquire_send(TopicId(ID), 5, 5));
        assert!(!limiter.try_acquire_send(TopicId(ID), 5, 1));
        assert!(limiter.try_acquire_send(TopicId(ID), 0, 1_000_000));
    }

    #[test]
    fn full_buckets_are_dropped() {
        let mut buckets = Buckets::default();
        let start = Instant::now();
        for id in 0..SWEEP_THRESHOLD_MIN as u32 {
            buckets.bucket(id, 10, start).try_take_exact(1);
        }
        buckets.bucket(u32::MAX, 10, start + Duration::from_secs(1));
        assert_eq!(buckets.by_id.len(), 1);
    }

    #[test]
    fn many_buckets_in_use_are_not_swept_for_each_new_one() {
        const COUNT: u32 = SWEEP_THRESHOLD_MIN as u32;
        let mut buckets = Buckets::default();
        let start = Instant::now();
        for id in 0..=COUNT {
            buckets.bucket(id, 10, start).try_take_exact(1);
        }
        // All buckets are full again by now, so a sweep would evict them.
        let later = start + Duration::from_secs(1);
        buckets.bucket(u32::MAX, 10, later);
        assert_eq!(buckets.by_id.len(), SWEEP_THRESHOLD_MIN + 2);
        for id in COUNT..=2 * COUNT {
            buckets.bucket(id, 10, later);
        }
        assert!(buckets.by_id.len() < SWEEP_THRESHOLD_MIN);
    }
}
