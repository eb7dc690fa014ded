//! The accounts to which resources are charged, and quotas, which keep a single user from
//! exhausting a shared pool.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};

use foldhash::quality::RandomState;
use parking_lot::Mutex;

/// The number of items that a user may hold for each item that remains free. A single user can thus
/// use 80 % of a pool.
const HELD_PER_FREE_MAX: usize = 4;

/// Returns whether a user may hold `held` units of a pool in which `free` units then remain.
pub fn is_fair_share(held: usize, free: usize) -> bool {
    held <= free.saturating_mul(HELD_PER_FREE_MAX)
}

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

/// The connection and the user to which memory is charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Requester {
    /// The client's address, or `None` for a request of the server itself.
    pub connection: Option<SocketAddr>,
    /// The user, or `None` if the client has not authenticated.
    pub user: Option<UserId>,
}

/// Converts the connection of a client that has not authenticated.
impl From<Option<SocketAddr>> for Requester {
    fn from(connection: Option<SocketAddr>) -> Self {
        Self { connection, user: None }
    }
}

impl Requester {
    /// Returns the party with which the requester shares its allowance.
    pub fn tenant(&self) -> Tenant {
        let address = || Tenant::Address(self.connection.map(|address| address.ip()));
        self.user.map_or_else(address, Tenant::User)
    }
}

/// A party that gets a fair share of a server's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Tenant {
    /// All clients of one user.
    User(UserId),
    /// The unauthenticated clients of one IP address, or the server itself.
    Address(Option<IpAddr>),
}

/// Byte counts per owner, and their total.
#[derive(Debug)]
pub struct BytesByOwner<K> {
    /// The total number of bytes of all owners.
    pub bytes: usize,
    pub(crate) per_owner: HashMap<K, usize, foldhash::fast::RandomState>,
}

impl<K> Default for BytesByOwner<K> {
    fn default() -> Self {
        Self { bytes: 0, per_owner: HashMap::default() }
    }
}

impl<K: Clone + Eq + Hash> BytesByOwner<K> {
    /// Returns the number of bytes that `owner` holds.
    pub fn get(&self, owner: &K) -> usize {
        self.per_owner.get(owner).copied().unwrap_or(0)
    }

    /// Records that an allocation of `owner` changed from `before` to `after` bytes.
    pub fn update(&mut self, owner: &K, before: usize, after: usize) {
        self.bytes = self.bytes + after - before;
        if let Some(owner_bytes) = self.per_owner.get_mut(owner) {
            *owner_bytes = *owner_bytes + after - before;
            if *owner_bytes == 0 {
                self.per_owner.remove(owner);
            }
        } else if after > 0 {
            self.per_owner.insert(owner.clone(), after);
        }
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
        if user.is_some() && !is_fair_share(held.get(&user) + 1, free) {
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
