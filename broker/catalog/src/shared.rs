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
/// The time after its last request for which an applicant counts as running.
const APPLICANT_TTL: Duration = Duration::from_secs(5);
const APPLICANTS_MAX: usize = 100;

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
    seen_at: Instant,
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
    /// The last report of each member that has fetched from this node, by name.
    pub(crate) followers: watch::Sender<BTreeMap<String, Report>>,
    applicants: Mutex<Vec<Applicant>>,
}

pub(crate) fn shared(node: &Node) -> Arc<Shared> {
    node.extension()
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
        let report = followers
            .get(&member.name)
            .filter(|report| report.follows(catalog) && !report.is_partial);
        report.map_or(0, |report| report.version().revision).max(catalog.confirmed_revision)
    }

    /// Records whether the owner has rejected the last request of a broker group.
    pub(crate) fn record_verdict(&self, report: &Report, rejection: Option<CatalogError>) {
        let mut applicants = self.applicants.lock();
        // A node that was restored or emptied keeps its address, but has a new ID.
        applicants.retain(|other| {
            other.seen_at.elapsed() < APPLICANT_TTL
                && other.report.broker_group_id != report.broker_group_id
                && other.report.peer_address != report.peer_address
        });
        let seen_at = Instant::now();
        applicants.extend(rejection.map(|rejection| Applicant {
            report: report.clone(),
            rejection,
            seen_at,
        }));
        applicants.truncate(APPLICANTS_MAX);
    }

    /// Returns the running broker groups that the owner rejects, in the order of their IDs.
    pub(crate) fn applicants(&self) -> Vec<Applicant> {
        let mut applicants = self.applicants.lock().clone();
        applicants.retain(|applicant| applicant.seen_at.elapsed() < APPLICANT_TTL);
        applicants.sort_by_key(|applicant| applicant.report.broker_group_id);
        applicants
    }
}
