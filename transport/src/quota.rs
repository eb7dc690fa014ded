//! Quotas, which keep a single user from exhausting a shared pool.

use std::hash::{BuildHasher, Hash};
use std::sync::{Arc, LazyLock};

use foldhash::quality::RandomState;
use parking_lot::Mutex;

use crate::requests::BytesByOwner;

/// The number of items that a user may hold for each item that remains free. A single user can thus
/// use 80 % of a pool.
const HELD_PER_FREE_MAX: usize = 4;

/// The account of an authenticated user in this process: a hash of the user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UserId(u64);

impl UserId {
    /// Returns the ID of the user with this name.
    pub fn new(name: &str) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);
        Self(HASHER.hash_one(name))
    }
}

/// A pool of a fixed number of items, such as connections or requests in flight. `K`
/// identifies a user, or another party that gets a share.
#[derive(Debug)]
pub struct Quota<K = UserId> {
    capacity: usize,
    held: Mutex<BytesByOwner<Option<K>>>,
}

/// One item of a [`Quota`], which is released on drop.
#[derive(Debug)]
pub struct QuotaPermit<K: Copy + Eq + Hash = UserId> {
    quota: Arc<Quota<K>>,
    user: Option<K>,
}

impl<K: Copy + Eq + Hash> Quota<K> {
    /// Creates a pool of `capacity` items.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { capacity, held: Mutex::default() })
    }

    /// Takes an item, or returns `None` if the pool is empty or `user` has used up its share.
    /// Without access control there is no user, and only the capacity applies.
    pub fn try_acquire(self: &Arc<Self>, user: Option<K>) -> Option<QuotaPermit<K>> {
        let mut held = self.held.lock();
        let free = self.capacity.checked_sub(held.bytes + 1)?;
        if user.is_some() && held.get(&user) >= free.saturating_mul(HELD_PER_FREE_MAX) {
            return None;
        }
        held.update(&user, 0, 1);
        Some(QuotaPermit { quota: self.clone(), user })
    }
}

impl<K: Copy + Eq + Hash> Drop for QuotaPermit<K> {
    fn drop(&mut self) {
        self.quota.held.lock().update(&self.user, 1, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_leaves_a_share_for_the_next() {
        let quota = Quota::new(100);
        let take_all = |user: Option<&str>| {
            std::iter::from_fn(|| quota.try_acquire(user.map(UserId::new))).collect::<Vec<_>>()
        };
        let held = [Some("a"), Some("b"), Some("c"), None].map(take_all);
        assert_eq!(held.each_ref().map(Vec::len), [80, 16, 3, 1]);
        drop(held);
        assert_eq!(take_all(None).len(), 100);
    }
}
