//! The node-local state that the catalog's tasks and request handlers share.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::error::{CatalogError, Result};
use crate::report::Report;

/// The interval at which a leader fetches changes without a notification.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time after its last request for which another broker group counts as running.
pub(crate) const CALLER_TTL: Duration = Duration::from_secs(5);
const CALLERS_MAX: usize = 100;

/// Values that describe running broker groups. Each expires after [`CALLER_TTL`].
struct RecentCallers<T>(Mutex<Vec<(T, Instant)>>);

impl<T> Default for RecentCallers<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> RecentCallers<T> {
    /// Replaces the values of one caller with `value`, which is dropped if the list is full.
    fn replace(&self, is_same_caller: impl Fn(&T) -> bool, value: Option<T>) {
        let mut values = self.0.lock();
        values.retain(|(other, seen_at)| seen_at.elapsed() < CALLER_TTL && !is_same_caller(other));
        values.extend(value.map(|value| (value, Instant::now())));
        values.truncate(CALLERS_MAX);
    }

    fn to_vec(&self) -> Vec<T> {
        let values = self.0.lock();
        let recent = values.iter().filter(|(_, seen_at)| seen_at.elapsed() < CALLER_TTL);
        recent.map(|(value, _)| value.clone()).collect()
    }
}

/// A change to one item that waits for the owner's next command.
pub(crate) struct PendingChange {
    /// The revision of the item that the change replaces, or 0 if it creates the item.
    pub(crate) replaces: u64,
    pub(crate) entry: wire::CatalogEntry,
    pub(crate) reply: oneshot::Sender<Result<()>>,
}

/// A running broker group that the owner has rejected.
#[derive(Clone)]
pub(crate) struct Applicant {
    pub(crate) report: Report,
    pub(crate) rejection: CatalogError,
}

#[derive(Default)]
pub(crate) struct Shared {
    timeline_id: OnceLock<u64>,
    /// Allows one update in flight, because each is derived from the result of the previous one.
    /// Readers never wait for it.
    pub(crate) write_permit: Arc<tokio::sync::Mutex<()>>,
    pub(crate) pending: Mutex<VecDeque<PendingChange>>,
    /// The number of rounds of `follower` that have been requested.
    pub(crate) requested_round: watch::Sender<u64>,
    /// The last request that a round has served, and the error of that round.
    pub(crate) completed_round: watch::Sender<(u64, Option<CatalogError>)>,
    /// The broker groups that a name server has last listed.
    pub(crate) listed: Mutex<Vec<wire::BrokerGroup>>,
    /// The result of the last finished query of the name servers. It is empty if none responded.
    pub(crate) last_listing: Mutex<Option<wire::ListClusterResponse>>,
    /// The running members that no name server lists, without their addresses.
    pub(crate) probed: Mutex<Vec<wire::BrokerGroup>>,
    /// The broker groups whose requests have shown changes that the local copy lacks.
    callers: RecentCallers<Report>,
    /// The broker groups that were seen with changes that the local copy lacks. They may have stopped since.
    pub(crate) unsettled_copies: Mutex<Vec<wire::BrokerGroup>>,
    /// The time at which this process has first queried the name servers.
    pub(crate) first_listed_at: OnceLock<Instant>,
    /// The last report of each member that has fetched from this node, by name.
    pub(crate) followers: watch::Sender<BTreeMap<String, Report>>,
    applicants: RecentCallers<Applicant>,
}

pub(crate) fn shared(node: &Node) -> Arc<Shared> {
    node.extension()
}

/// Compares the address too, because a copy of the disks has the ID of its original.
fn is_same_leader(left: &wire::BrokerGroup, right: &wire::BrokerGroup) -> bool {
    left.broker_group_id == right.broker_group_id
        && left.leader_peer_address == right.leader_peer_address
}

impl Shared {
    /// Returns the random ID of the timeline on which this process writes.
    pub(crate) fn timeline_id(&self) -> u64 {
        *self.timeline_id.get_or_init(rand::random)
    }

    /// Makes `follower` start another round, and returns the number of this request.
    pub(crate) fn request_round(&self) -> u64 {
        self.requested_round.send_modify(|round| *round += 1);
        *self.requested_round.borrow()
    }

    /// Returns a revision of `catalog` that `member` is known to have applied.
    pub(crate) fn confirmed_by(
        &self,
        catalog: &wire::CatalogHeader,
        member: &wire::CatalogMember,
    ) -> u64 {
        if member.member_id == catalog.owner_member_id {
            return catalog.version().revision;
        }
        let followers = self.followers.borrow();
        let report = followers.get(&member.name).filter(|report| {
            report.broker_group_id == member.broker_group_id
                && !report.is_partial
                && catalog.descends_from(report.version())
        });
        report.map_or(0, |report| report.version().revision).max(catalog.confirmed_revision)
    }

    /// Returns a member that may have a newer copy, because it has not fetched from this process in the
    /// current epoch. That includes a member that a restored cluster has not admitted yet.
    pub(crate) fn silent_member(&self, catalog: &wire::CatalogHeader) -> Option<String> {
        let followers = self.followers.borrow();
        let silent = catalog.members.iter().find(|member| {
            let epoch = followers.get(&member.name).map(|report| report.version().epoch);
            member.member_id != catalog.owner_member_id && epoch != Some(catalog.version().epoch)
        });
        silent.map(|member| member.name.clone())
    }

    /// Returns a broker group that the name servers list in this cluster, but `catalog` lacks.
    pub(crate) fn unknown_member(&self, catalog: &wire::CatalogHeader) -> Option<String> {
        let cluster_id = catalog.version().cluster_id;
        let guard = self.last_listing.lock();
        let listing = guard.as_ref().filter(|listing| listing.cluster_id == cluster_id)?;
        let running =
            listing.broker_groups.iter().filter(|other| other.catalog().cluster_id == cluster_id);
        let mut names = running.map(|other| &other.name).chain(&listing.unreachable_broker_groups);
        names.find(|name| catalog.member_named(name).is_none()).cloned()
    }

    /// Returns the listed and the probed broker groups, and the recent callers that are neither.
    pub(crate) fn known_broker_groups(&self) -> Vec<wire::BrokerGroup> {
        self.known_with(&self.callers())
    }

    /// Like [`Self::known_broker_groups`], but omits two kinds of callers. A restored or copied one serves
    /// no fetches, and a forgotten one must not take over the cluster after its own promotion.
    pub(crate) fn known_sources(&self, catalog: &wire::CatalogHeader) -> Vec<wire::BrokerGroup> {
        let mut callers = self.callers();
        callers.retain(|caller| {
            caller.is_in_catalog
                && (caller.member_in(catalog).is_some()
                    || caller.version().epoch <= catalog.version().epoch)
        });
        self.known_with(&callers)
    }

    pub(crate) fn callers(&self) -> Vec<Report> {
        self.callers.to_vec()
    }

    fn known_with(&self, callers: &[Report]) -> Vec<wire::BrokerGroup> {
        let mut known = self.listed.lock().clone();
        known.extend_from_slice(&self.probed.lock());
        for caller in callers.iter().map(Report::to_broker_group) {
            if !known.iter().any(|other| is_same_leader(other, &caller)) {
                known.push(caller);
            }
        }
        known
    }

    /// Records a caller if it has changes that `catalog` lacks. Neither that copy nor the name servers
    /// may know the caller. A caller from another cluster counts only if it `lists_receiver` as a member.
    pub(crate) fn record_caller(
        &self,
        catalog: &wire::CatalogHeader,
        report: &Report,
        lists_receiver: bool,
    ) {
        let has_changes = !catalog.members.is_empty()
            && (lists_receiver || report.version().cluster_id == catalog.version().cluster_id)
            && !catalog.descends_from(report.version());
        let caller = report.to_broker_group();
        let value = has_changes.then(|| report.clone());
        self.callers.replace(|other| is_same_leader(&other.to_broker_group(), &caller), value);
    }

    /// Records whether the owner has rejected the last request of a broker group.
    pub(crate) fn record_verdict(&self, report: &Report, rejection: Option<CatalogError>) {
        // Any shared address identifies the applicant, because its voters may have changed, and a
        // node that was restored or emptied keeps its address, but has a new ID.
        let is_reported = |address: &String| report.peer_addresses.contains(address);
        self.applicants.replace(
            |other| other.report.peer_addresses.iter().any(is_reported),
            rejection.map(|rejection| Applicant { report: report.clone(), rejection }),
        );
    }

    /// Returns the running broker groups that the owner rejects, in the order of their IDs.
    pub(crate) fn applicants(&self) -> Vec<Applicant> {
        let mut applicants = self.applicants.to_vec();
        applicants.sort_by_key(|applicant| applicant.report.broker_group_id);
        applicants
    }
}
