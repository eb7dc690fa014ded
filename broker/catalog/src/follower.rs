//! Keeps the local copy current. Every leader runs this, including that of the owner, which must
//! notice when it has been replaced.

use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::timer::sleep_aligned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::error::{CatalogError, Result};
use crate::monitor;
use crate::replication::fetch;
use crate::report::Report;
use crate::rules::{self, Entry};
use crate::shared::{POLL_INTERVAL, shared};
use crate::writer::Writer;
use crate::{effects, owner};

/// The time for which a change waits for the owner. It covers an election in that broker group.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a change waits for a new broker group to found or join a cluster. An outage is
/// reported after the same time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a round tries no further relay. A running fetch is not interrupted.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a cluster keeps its name after its last heartbeat (rule 3).
const CLUSTER_NAME_TTL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a new leader tries to fetch before retention follows the local copy (rule 6).
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until this leader has every change that the owner made before the call.
///
/// # Errors
/// Fails within seconds if the owner is unavailable, or if this broker group is not a member.
pub fn sync(node: &Node) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let catalog = node.catalog();
        if catalog.members.len() == 1 && node.owns_catalog() {
            return Ok(());
        }
        let deadline =
            Instant::now() + if catalog.members.is_empty() { JOIN_TIMEOUT } else { OWNER_TIMEOUT };
        let mut error = match catalog.owner() {
            Some(owner) => CatalogError::OwnerUnavailable {
                owner: owner.name.clone(),
                cause: "no response".to_owned(),
            },
            None => CatalogError::Unavailable(
                "this broker group has not joined a cluster yet".to_owned(),
            ),
        };
        while let Ok(outcome) = timeout_at(deadline, wait_for_round(node)).await {
            match outcome {
                Err(failure) if failure.is_transient() && node.leading_term().is_some() => {
                    error = failure
                }
                outcome => return outcome,
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(error)
    })
}

/// Returns the outcome of a round that starts after the call. Concurrent callers share it.
async fn wait_for_round(node: &Node) -> Result<()> {
    let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
    let shared = shared(node);
    let round = shared.request_round();
    let mut completed = shared.completed_round.subscribe();
    tokio::select! {
        biased;
        Ok(outcome) = completed.wait_for(|(served, _)| *served >= round) => outcome.1.clone().map_or(Ok(()), Err),
        () = node.wait_for_leadership_loss(term) => Err(ProposeError::NotLeader.into()),
    }
}

/// Runs rounds periodically and on request. Never returns.
pub(crate) async fn run(node: &Node, term: u64) {
    let first_fetch_timeout = async {
        sleep(FIRST_FETCH_TIMEOUT).await;
        node.start_retention(term);
    };
    tokio::join!(biased; run_rounds(node, term), first_fetch_timeout);
}

async fn run_rounds(node: &Node, term: u64) {
    let shared = shared(node);
    let mut requested = shared.requested_round.subscribe();
    let mut succeeded_at = Instant::now();
    let mut members_seen_at = None;

    resume_adding_queues(node).await;
    loop {
        let number = *requested.borrow_and_update();
        let rejection = apply_to_other_cluster(node).await;
        let error = round(node, &mut members_seen_at).await.err();
        if error.is_none() {
            succeeded_at = Instant::now();
            // Only a name server can tell an owner that a promotion has replaced it.
            if !node.owns_catalog() || node.other_members().is_empty() || node.listing().is_some() {
                node.start_retention(term);
            }
        }
        let is_lasting =
            |error: &CatalogError| !error.is_transient() || succeeded_at.elapsed() >= JOIN_TIMEOUT;
        let problem = error.clone().filter(is_lasting).or(rejection);
        let interval =
            if error.is_some() && problem.is_none() { RETRY_INTERVAL } else { POLL_INTERVAL };
        monitor::report_catalog_error(node, problem.as_ref());
        shared.completed_round.send_replace((number, error));
        tokio::select! {
            biased;
            _ = requested.changed() => (),
            () = sleep_aligned(interval) => (),
        }
    }
}

/// Adds the queues that a previous leader was still adding.
async fn resume_adding_queues(node: &Node) {
    let unfinished = node.spawn_blocking(|node| {
        let topics = node.state.filter_map_topics(|topic| Some(topic.record.clone()));
        node.state.flat_map_in_steps(&topics, |state, topic| {
            effects::next_queues(state, &topic.name).map(|_| topic.name.clone())
        })
    });
    let unfinished = unfinished.await.unwrap_or_default();
    // A failure means that this node has lost its leadership, so the next leader resumes.
    let _deposed = Writer::acquire(node).await.add_missing_queues(&unfinished).await;
}

/// Makes the local copy current. Succeeds only if the broker group is then a member.
async fn round(node: &Node, members_seen_at: &mut Option<Instant>) -> Result<()> {
    if node.is_duplicate() {
        let text = "a name server lists this broker group at other addresses; after an address \
                    change, wait a few seconds, and otherwise stop the unwanted copy";
        return Err(CatalogError::Unavailable(text.to_owned()));
    }
    let listing = node.refresh_listing().await;
    let own = Report::of(node);
    if own.state() == wire::CatalogState::Member {
        return follow(node, &own, listing).await;
    }
    if listing.iter().flat_map(|listing| &listing.broker_groups).any(|other| other.name != own.name)
    {
        *members_seen_at = Some(Instant::now());
    }
    let saw_members = members_seen_at.is_some_and(|at| at.elapsed() < CLUSTER_NAME_TTL);
    match rules::entry(&node.config, &own, &node.catalog(), listing.as_ref(), saw_members)? {
        Entry::Found => Writer::acquire_at(node, own.version()).await?.found_cluster().await,
        Entry::Apply(owner_id) => match fetch(node, owner_id).await {
            _ if node.is_in_cluster() => Ok(()),
            Err(error) if !error.is_transient() => Err(error),
            _ if own.state() == wire::CatalogState::Detached => Err(rules::detached(&own)),
            outcome => Err(CatalogError::Unavailable(format!(
                "broker group {} has not joined a cluster yet, because its request to the catalog owner \
                 has failed: {}",
                own.name,
                outcome.err().unwrap_or(CatalogError::Conflict)
            ))),
        },
    }
}

/// Catches up with the owner. If only a relay responds, the round still fails, because a relay may lag.
async fn follow(
    node: &Node,
    own: &Report,
    listing: Option<wire::ListClusterResponse>,
) -> Result<()> {
    let has_listing = listing.is_some();
    let listed = match listing {
        Some(listing) if node.trusts_broker_groups() => listing.broker_groups,
        _ => Vec::new(),
    };
    let deadline = Instant::now() + RELAY_TIMEOUT;
    let owner = || node.catalog().owner().expect("the catalog of a member has an owner").clone();
    let mut cause = None;
    for source_id in rules::sources(own, &node.catalog(), &listed) {
        match fetch(node, source_id).await {
            Ok(_) if !node.is_in_cluster() => return Err(CatalogError::Conflict),
            Ok(true) if node.owns_catalog() || owner().broker_group_id == source_id => {
                return Ok(());
            }
            Ok(true) => break,
            Ok(false) => (),
            Err(error) if !error.is_transient() => return Err(error),
            Err(error) => cause = cause.or(Some(error.to_string())),
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    Err(match cause {
        None if node.owns_catalog() => return owner::maintain(node).await,
        None => CatalogError::Unavailable(
            "the ownership of the catalog has just moved; retry".to_owned(),
        ),
        Some(cause) if node.owns_catalog() => CatalogError::Unavailable(format!(
            "the catalog cannot be changed, because broker group {} cannot fetch a newer copy that \
             a name server lists ({cause}); repair the network",
            own.name
        )),
        Some(cause) if has_listing => CatalogError::OwnerUnavailable { owner: owner().name, cause },
        Some(_) => CatalogError::Unavailable(format!(
            "the catalog cannot be changed, because broker group {} reaches neither its owner nor a \
             name server; start a name server, or correct `name_servers`",
            own.name
        )),
    })
}

/// Applies to the owner that the name servers list, if this broker group is a member of another cluster,
/// so that an operator can admit it. Returns that owner's rejection.
async fn apply_to_other_cluster(node: &Node) -> Option<CatalogError> {
    let own = Report::of(node);
    let listed = node.listing()?.broker_groups;
    let owner = rules::listed_owner(&own, &listed)?;
    if !node.is_in_cluster() || owner.catalog().cluster_id == own.version().cluster_id {
        return None;
    }
    fetch(node, owner.broker_group_id).await.err().filter(|error| !error.is_transient())
}
