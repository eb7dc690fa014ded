//! The memory budget for requests, which are counted from their first byte until their response is
//! ready.
//!
//! Requests that exceed the budget are rejected. A tenant, which is a user or else an IP address,
//! may use at most as many bytes as remain free, so that it cannot starve others by opening many
//! connections. The connections of a tenant share its allowance; see [`MemoryUsage::is_fair`].
//! Small requests have an additional reserve, so that heartbeats and acknowledgements still pass
//! while large sends wait for a leader.
//!
//! Memory that a connection takes before it has authenticated is *provisional*. Different users can
//! share an IP address, so a new connection must not fail because others have used up the address's
//! share. It reclaims their provisional memory instead, oldest first; see [`Ledger::reclaim`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::connection_slots::{ConnectionInfo, ConnectionOwner};
use crate::quota::{BytesByOwner, Requester, Tenant, UserId};

/// The maximum size of a request that may use the reserve.
const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// A server's memory budget for in-flight requests.
#[derive(Debug)]
pub struct RequestBudget {
    bytes_max: usize,
    connection_bytes_max: usize,
    reserve_bytes: usize,
    ledger: Mutex<Ledger>,
}

/// The charges of a [`RequestBudget`].
#[derive(Debug, Default)]
struct Ledger {
    usage: MemoryUsage,
    /// The provisional charges, by IP address and then oldest first.
    provisional: BTreeMap<(IpAddr, u64), (Arc<Charge>, Arc<ConnectionOwner>)>,
    last_sequence: u64,
}

/// The bytes of one permit and their account. They change only under the lock of the [`Ledger`].
#[derive(Debug)]
struct Charge {
    requester: Mutex<Requester>,
    bytes: AtomicUsize,
    /// The sequence number in [`Ledger::provisional`], or 0 if the charge has not been listed.
    sequence: AtomicU64,
}

/// The charge of a permit. Only a provisional one is allocated, because the [`Ledger`] shares it.
#[derive(Debug)]
enum PermitCharge {
    Inline(Charge),
    Shared(Arc<Charge>),
}

impl Deref for PermitCharge {
    type Target = Charge;

    fn deref(&self) -> &Charge {
        match self {
            Self::Inline(charge) => charge,
            Self::Shared(charge) => charge,
        }
    }
}

/// The account of connections that have been evicted, until they have released their memory.
const EVICTED: Requester = Requester { connection: None, user: None };

impl Charge {
    fn requester(&self) -> Requester {
        *self.requester.lock()
    }
}

impl Ledger {
    /// Moves `charge` to the account of `to`.
    fn transfer(&mut self, charge: &Charge, to: Requester) {
        let from = std::mem::replace(&mut *charge.requester.lock(), to);
        let bytes = charge.bytes.load(Ordering::Relaxed);
        self.usage.update(from, bytes, 0);
        self.usage.update(to, 0, bytes);
    }

    /// Takes the oldest provisional charge of `ip` off the address's account, to make room for the
    /// connection `claimant`. Returns `false` if that charge is the claimant's own, or if too much
    /// evicted memory is still in use.
    ///
    /// If the connection has authenticated since, the charge moves to its user. If it has not, or if
    /// the user holds more than half of `bytes_max`, the connection is added to `evicted`.
    fn reclaim(
        &mut self,
        (ip, claimant): &(IpAddr, Arc<ConnectionOwner>),
        bytes_max: usize,
        evicted: &mut Vec<Arc<ConnectionOwner>>,
    ) -> bool {
        if self.usage.by_tenant.get(&EVICTED.tenant()) > bytes_max / 4 {
            return false;
        }
        let oldest = self.provisional.range((*ip, 0)..(*ip, u64::MAX)).next();
        let oldest = oldest.filter(|(_, (_, owner))| !Arc::ptr_eq(owner, claimant));
        let oldest = oldest.map(|(key, _)| *key);
        let Some((charge, owner)) = oldest.and_then(|key| self.provisional.remove(&key)) else {
            return false;
        };
        let requester = charge.requester();
        let may_keep = match owner.user() {
            _ if requester.user.is_some() => true,
            user @ Some(_) => {
                self.transfer(&charge, Requester { user, ..requester });
                // The memory of other tenants must not cost an authenticated client its connection.
                self.usage.by_tenant.get(&charge.requester().tenant()) <= bytes_max / 2
            }
            None => owner.is_protected(),
        };
        if !may_keep {
            self.transfer(&charge, EVICTED);
            evicted.push(owner);
        }
        true
    }
}

/// The memory that requests or responses use, per connection and per tenant.
#[derive(Debug, Default)]
pub struct MemoryUsage {
    by_connection: BytesByOwner<Requester>,
    by_tenant: BytesByOwner<Tenant>,
    peak_bytes: usize,
}

impl MemoryUsage {
    /// Records that an allocation of `requester` changed from `before` to `after` bytes.
    pub fn update(&mut self, requester: Requester, before: usize, after: usize) {
        self.by_connection.update(&requester, before, after);
        self.by_tenant.update(&requester.tenant(), before, after);
        self.peak_bytes = self.peak_bytes.max(self.by_tenant.bytes);
    }

    /// Returns the highest total in bytes since the previous call.
    pub fn take_peak_bytes(&mut self) -> usize {
        std::mem::replace(&mut self.peak_bytes, self.by_tenant.bytes)
    }

    /// Returns whether `requester` is within its fair share of `bytes_max`.
    ///
    /// A tenant may use at most as many bytes as remain free, so at most half of `bytes_max`.
    /// A connection may use at most `bytes_max * (free / bytes_max)²`, where `free` is what the
    /// other connections leave, with those of the same tenant counted twice. As memory fills up,
    /// large requests are thus rejected first, which leaves room for small ones.
    pub fn is_fair(&self, requester: Requester, bytes_max: usize) -> bool {
        let tenant_bytes = self.by_tenant.get(&requester.tenant());
        let used = self.by_tenant.bytes + tenant_bytes;
        let connection_bytes = self.by_connection.get(&requester);
        // Exclude the connection's own bytes, which `used` counts twice.
        let free = (bytes_max + 2 * connection_bytes).saturating_sub(used);
        used <= bytes_max && connection_bytes.saturating_mul(bytes_max) <= free.saturating_mul(free)
    }
}

impl RequestBudget {
    /// Creates a budget of `bytes_max` in total and `connection_bytes_max` per connection. Requests
    /// of up to 16 KiB may exceed both limits by `reserve_bytes`.
    pub fn new(bytes_max: usize, connection_bytes_max: usize, reserve_bytes: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, connection_bytes_max, reserve_bytes, ledger: Mutex::default() })
    }

    /// Returns the total size in bytes of the requests that are being received, queued or handled.
    pub fn bytes(&self) -> usize {
        self.ledger.lock().usage.by_connection.bytes
    }

    /// Returns the highest value of [`Self::bytes`] since the previous call.
    pub fn take_peak_bytes(&self) -> usize {
        self.ledger.lock().usage.take_peak_bytes()
    }

    /// Starts accounting for a request of `requester`.
    pub fn begin(self: &Arc<Self>, requester: impl Into<Requester>) -> RequestPermit {
        self.permit(requester.into(), None)
    }

    /// Starts accounting for a request that arrives on `connection`. The charge is provisional if
    /// the connection has not authenticated yet.
    pub fn begin_on(self: &Arc<Self>, connection: Option<&ConnectionInfo>) -> RequestPermit {
        let requester = connection.map(ConnectionInfo::requester).unwrap_or_default();
        let is_new = |connection: &&ConnectionInfo| {
            !connection.owner().is_protected() && connection.user().is_none()
        };
        let provisional = connection
            .filter(is_new)
            .map(|connection| (connection.address.ip(), connection.owner().clone()));
        self.permit(requester, provisional)
    }

    fn permit(
        self: &Arc<Self>,
        requester: Requester,
        provisional: Option<(IpAddr, Arc<ConnectionOwner>)>,
    ) -> RequestPermit {
        let charge =
            Charge { requester: Mutex::new(requester), bytes: 0.into(), sequence: 0.into() };
        let charge = match provisional {
            Some(_) => PermitCharge::Shared(Arc::new(charge)),
            None => PermitCharge::Inline(charge),
        };
        RequestPermit { budget: self.clone(), charge, provisional }
    }
}

/// A request's share of the memory budget, held from its first byte until its response is ready.
#[derive(Debug)]
pub struct RequestPermit {
    budget: Arc<RequestBudget>,
    charge: PermitCharge,
    /// The connection, if it had not authenticated when the request began.
    provisional: Option<(IpAddr, Arc<ConnectionOwner>)>,
}

impl RequestPermit {
    /// Returns the permit attached to `request`, or `None` if the request did not arrive over a
    /// connection.
    pub fn from_request<T>(request: &tonic::Request<T>) -> Option<Arc<Self>> {
        request.extensions().get::<Arc<Self>>().cloned()
    }

    /// Adds received bytes to the permit. Returns `false` if the server, the connection or its
    /// tenant is now over its limit; the bytes are counted in either case.
    pub fn add(&self, bytes: usize) -> bool {
        let RequestBudget { bytes_max, connection_bytes_max, reserve_bytes, .. } = *self.budget;
        let mut ledger = self.budget.ledger.lock();
        let claimant = self.list_if_provisional(&mut ledger);
        let requester = self.charge.requester();
        let charge = &self.charge;
        let before = charge.bytes.fetch_add(bytes, Ordering::Relaxed);
        ledger.usage.update(requester, before, before + bytes);
        let reserve = if before + bytes > SMALL_REQUEST_BYTES { 0 } else { reserve_bytes };
        if ledger.usage.by_connection.get(&requester) > connection_bytes_max + reserve {
            return false;
        }
        let mut evicted = Vec::new();
        let fits = loop {
            if ledger.usage.is_fair(requester, bytes_max + reserve) {
                break true;
            }
            if !claimant.is_some_and(|claimant| ledger.reclaim(claimant, bytes_max, &mut evicted)) {
                break false;
            }
        };
        drop(ledger);
        evicted.iter().for_each(|connection| connection.evict());
        fits
    }

    /// Returns whether the requester uses more than half of its share. A server that can apply backpressure then
    /// does so, before [`Self::add`] fails.
    pub fn is_half_used(&self) -> bool {
        let requester = self.charge.requester();
        let usage = &self.budget.ledger.lock().usage;
        !usage.is_fair(requester, self.budget.bytes_max / 2)
            || usage.by_connection.get(&requester) > self.budget.connection_bytes_max / 2
    }

    /// If the connection has still not authenticated, lists the charge in [`Ledger::provisional`] and
    /// returns the connection. Otherwise moves the charge to the connection's user.
    fn list_if_provisional(&self, ledger: &mut Ledger) -> Option<&(IpAddr, Arc<ConnectionOwner>)> {
        let (ip, owner) = self.provisional.as_ref()?;
        let PermitCharge::Shared(shared) = &self.charge else { return None };
        let requester = self.charge.requester();
        if requester.user.is_some() || requester == EVICTED {
            return None;
        }
        if let user @ Some(_) = owner.user() {
            ledger.transfer(&self.charge, Requester { user, ..requester });
            return None;
        }
        if self.charge.sequence.load(Ordering::Relaxed) == 0 {
            ledger.last_sequence += 1;
            self.charge.sequence.store(ledger.last_sequence, Ordering::Relaxed);
            let entry = (shared.clone(), owner.clone());
            ledger.provisional.insert((*ip, ledger.last_sequence), entry);
        }
        self.provisional.as_ref()
    }

    /// Releases the bytes counted so far, for example after a message of a stream has been handled.
    pub fn clear(&self) {
        let mut ledger = self.budget.ledger.lock();
        let before = self.charge.bytes.swap(0, Ordering::Relaxed);
        ledger.usage.update(self.charge.requester(), before, 0);
        if let Some((ip, _)) = &self.provisional {
            ledger.provisional.remove(&(*ip, self.charge.sequence.swap(0, Ordering::Relaxed)));
        }
    }

    /// Charges the request to `user`, who has signed it. A connection can carry the requests of
    /// several users.
    pub fn charge_to(&self, user: UserId) {
        if self.charge.requester().user != Some(user) {
            let mut ledger = self.budget.ledger.lock();
            let requester = Requester { user: Some(user), ..self.charge.requester() };
            ledger.transfer(&self.charge, requester);
        }
    }

    /// Returns the bytes counted so far.
    pub fn bytes(&self) -> usize {
        self.charge.bytes.load(Ordering::Relaxed)
    }

    /// Returns an empty permit for the same budget and requester.
    pub(crate) fn sibling(&self) -> Self {
        self.budget.permit(self.charge.requester(), self.provisional.clone())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes() == 0
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if !self.is_empty() || self.provisional.is_some() {
            self.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::task::Context;

    use super::*;
    use crate::connection_slots::ConnectionSlots;

    const MIB: usize = 1 << 20;

    fn connection(port: u16) -> Option<SocketAddr> {
        Some(SocketAddr::from(([127, 0, 0, 1], port)))
    }

    #[test]
    fn small_requests_use_the_reserve_when_the_budget_is_full() {
        let budget = RequestBudget::new(4 * MIB, MIB, MIB);
        let large: Vec<_> = (0..2).map(|port| budget.begin(connection(port))).collect();
        assert!(large.iter().all(|request| request.add(MIB)));
        let other = budget.begin(connection(5));
        assert!(other.add(SMALL_REQUEST_BYTES));
        assert!(!other.add(1), "the request is too large for the reserve");
        drop((other, large));
        assert_eq!(budget.bytes(), 0);
        let usage = &budget.ledger.lock().usage;
        assert!(usage.by_connection.per_owner.is_empty() && usage.by_tenant.per_owner.is_empty());
    }

    #[test]
    fn user_has_one_share_across_all_its_addresses() {
        let budget = RequestBudget::new(16 * MIB, 16 * MIB, 0);
        let begin = |user, host| {
            let connection = Some(SocketAddr::from(([10, 0, 0, host], 1)));
            budget.begin(Requester { connection, user: Some(UserId::new(user)) })
        };
        let mut greedy: Vec<_> = (0..16).map(|host| begin("greedy", host)).collect();
        greedy.retain(|permit| permit.add(MIB));
        assert!(greedy.len() <= 8, "{}", greedy.len());
        assert!(begin("other", 0).add(MIB));
    }

    #[test]
    fn one_address_with_many_connections_cannot_starve_others() {
        let budget = RequestBudget::new(4 * MIB, MIB, 0);
        let greedy: Vec<_> = (0..9).map(|port| budget.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        let admitted: Vec<_> = greedy.into_iter().filter(|request| request.add(MIB)).collect();
        assert_eq!(admitted.len(), 2);
        assert!(budget.begin(Some(SocketAddr::from(([127, 0, 0, 2], 1)))).add(MIB));
    }

    /// Fills the share of an address, lets `authenticate` change the connections, and makes a large
    /// request on a new one. Returns whether each of the earlier connections is still open.
    fn reclaim(
        authenticate: impl Fn(&Arc<RequestBudget>, &[&ConnectionInfo]) -> Vec<RequestPermit>,
    ) -> Vec<bool> {
        let budget = RequestBudget::new(64 * MIB, 64 * MIB, 0);
        let slots = ConnectionSlots::new(99);
        let begin = |port| {
            let slot = slots.try_acquire(connection(port).unwrap()).unwrap();
            (budget.begin_on(Some(slot.connection_info())), slot)
        };
        let mut old: Vec<_> = (0..24).map(&begin).collect();
        assert!(old.iter().all(|(permit, _)| permit.add(MIB)));
        let connections: Vec<_> = old.iter().map(|(_, slot)| slot.connection_info()).collect();
        let others = authenticate(&budget, &connections);
        let new = begin(99);
        assert_eq!(new.0.add(9 * MIB), others.is_empty());
        let context = &mut Context::from_waker(std::task::Waker::noop());
        let open = old.iter_mut().map(|(_, slot)| slot.check(context).is_ok()).collect();
        drop((old, new, others));
        assert_eq!((budget.bytes(), budget.ledger.lock().provisional.len()), (0, 0));
        open
    }

    #[test]
    fn new_connection_evicts_the_oldest_unauthenticated_connections_of_its_address() {
        let open = reclaim(|_, _| Vec::new());
        assert!(!open[0] && open[23] && open.is_sorted(), "{open:?}");
    }

    #[test]
    fn authenticated_connection_is_evicted_only_for_the_memory_of_its_own_user() {
        for (holder, survives) in [("other", true), ("user", false)] {
            let open = reclaim(|budget, connections| {
                connections.iter().for_each(|it| it.record_user(UserId::new("user")));
                let held =
                    budget.begin(Requester { connection: None, user: Some(UserId::new(holder)) });
                held.add(48 * MIB);
                vec![held]
            });
            assert_eq!(open[0], survives, "{holder}");
        }
    }

    #[test]
    fn large_requests_do_not_starve_connections_of_the_same_address() {
        let budget = RequestBudget::new(256 * MIB, 64 * MIB, 0);
        let mut large: Vec<_> = (0..50).map(|port| budget.begin(connection(port))).collect();
        // Rejected requests are dropped, which releases their bytes.
        large.retain(|request| (0..64).all(|_| request.add(MIB / 16)));
        assert!(large.len() > 25, "{}", large.len());
        assert!(budget.begin(connection(99)).add(MIB / 16));
    }

    #[test]
    fn one_connection_cannot_exhaust_the_budget() {
        let budget = RequestBudget::new(4 * MIB, MIB, MIB);
        let greedy = budget.begin(connection(1));
        assert!(greedy.add(MIB));
        assert!(!budget.begin(connection(1)).add(SMALL_REQUEST_BYTES + 1));
        assert!(
            budget.begin(connection(1)).add(SMALL_REQUEST_BYTES),
            "small requests use the reserve"
        );
        assert!(budget.begin(connection(2)).add(SMALL_REQUEST_BYTES + 1));
    }
}
