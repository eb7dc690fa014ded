//! Keeps the local copy current. Every leader runs this, including that of the owner, which must
//! notice when it has been replaced or rolled back.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{BoxFuture, select_ok};
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_raft_store::{Problem, ProposeError};
use raftmq_state::catalog::Kind;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::shared::{POLL_INTERVAL, shared};
use crate::source::{Changes, Fetch};
use crate::successor::{self, Evidence};
use crate::writer::{Writer, is_owner, read_all};
use crate::{clone, effects, fence, founding, monitor, owner, peer, source};

/// The time for which a change waits for the owner. It covers an election in that broker group.
const OWNER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a change waits for a new broker group to found or join a cluster. An outage is
/// reported after the same time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which a round tries no further relay. A running fetch is not interrupted.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The time for which a round waits for a name server before it uses the previous listing.
const LISTING_TIMEOUT: Duration = Duration::from_millis(200);
/// The time that a fetch gets for each revision that the local copy lacks.
const FETCH_TIME_PER_REVISION: Duration = Duration::from_micros(200);
const FETCH_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Waits until this leader has every change that the owner made before the call.
///
/// # Errors
/// Fails within seconds if the owner is unavailable, or if this broker group is not a member.
pub fn sync(node: &Node) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let catalog = node.catalog();
        if catalog.members.len() == 1 && is_owner(node) {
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
pub(crate) async fn run(node: &Node) {
    let shared = shared(node);
    let mut requested = shared.requested_round.subscribe();
    let mut succeeded_at = Instant::now();
    let mut findings = fence::Findings::default();
    resume_adding_queues(node).await;
    loop {
        let number = *requested.borrow_and_update();
        // A failure means that this node has lost its leadership, which the round reports.
        let _deposed = record_tiered_storage(node).await;
        let version = node.catalog().version();
        let (outcome, rejection) = round(node).await;
        if let Some(holder) = findings.pending_holder(node) {
            // The round may have used another source. If this fetch fails too, the update sets the fence.
            let _failed = fetch(node, holder).await;
        }
        let updated = fence::update(node, version, &outcome, &mut findings).await;
        let error = clone::check(node).and(updated).and(outcome).err();
        if error.is_none() {
            succeeded_at = Instant::now();
            if source::is_confirmed_owner(node) {
                node.confirm_catalog();
            }
        }
        let is_lasting =
            |error: &CatalogError| !error.is_transient() || succeeded_at.elapsed() >= JOIN_TIMEOUT;
        let problem = error.clone().filter(is_lasting).or(rejection);
        let interval =
            if error.is_some() && problem.is_none() { RETRY_INTERVAL } else { POLL_INTERVAL };
        node.raft.problems.update(Problem::Catalog, problem.map(|error| error.to_string()));
        shared.completed_round.send_replace((number, error));
        tokio::select! {
            biased;
            _ = requested.changed() => (),
            () = sleep_aligned(interval) => (),
        }
    }
}

/// Sets `is_tiered` in the local copy, so that the flag depends on no other server.
/// It uses no revision, with which an outdated owner would diverge.
async fn record_tiered_storage(node: &Node) -> Result<()> {
    if node.config.tiered_storage_url.is_none() {
        return Ok(());
    }
    let mut writer = Writer::acquire(node).await;
    if writer.mark_tiered(writer.local_member_id) { writer.commit().await } else { Ok(()) }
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

/// Returns the outcome for this broker group's own cluster, and the rejection by another cluster
/// that the name servers list in its place. [`fence::update`] acts on the former, so the round of a member
/// succeeds only if the owner has accepted its copy.
async fn round(node: &Node) -> (Result<()>, Option<CatalogError>) {
    clone::probe(node).await;
    if let Err(error @ CatalogError::NotMember(_)) = clone::check(node) {
        return (Err(error), None);
    }
    // A restored broker group must not mistake a slow name server for the absence of other members.
    let listing_timeout = if node.is_in_catalog() || node.catalog().members.is_empty() {
        LISTING_TIMEOUT
    } else {
        JOIN_TIMEOUT
    };
    let listing = timeout(listing_timeout, monitor::refresh_listing(node)).await.ok().flatten();
    let listed = shared(node).listed.lock().clone();
    let own = Report::of(node);
    let owners = listed.iter().filter(|other| other.is_catalog_owner);
    let listed_owner = owners.max_by_key(|other| other.catalog());
    if !own.is_in_catalog {
        let outcome = attach(node, listing, listed_owner).await;
        let lacks_owner = matches!(
            outcome,
            Err(CatalogError::OwnerUnavailable { .. } | CatalogError::Rejected(_))
        );
        if lacks_owner && successor::find(node).await != Evidence::None {
            return (Err(successor::rejection(node)), None);
        }
        return (outcome, None);
    }
    let cluster_id = own.version().cluster_id;
    // If both clusters are empty, the newer one joins the older. Name servers apply the same rule.
    let foreign_owner = listed_owner.filter(|other| {
        let gives_way =
            other.is_catalog_empty && (!own.is_empty || cluster_id < other.catalog().cluster_id);
        other.catalog().cluster_id != cluster_id && !gives_way
    });
    let mut rejection = None;
    if let Some(other) = foreign_owner {
        rejection = fetch(node, &peer::listed_member(other))
            .await
            .err()
            .filter(|error| !error.is_transient());
    }
    (follow_unless_replaced(node, listing.is_some()).await, rejection)
}

/// Runs [`follow`], unless another cluster or another owner has taken over.
async fn follow_unless_replaced(node: &Node, has_listing: bool) -> Result<()> {
    let evidence = successor::find(node).await;
    if evidence == Evidence::Conclusive {
        return Err(successor::rejection(node));
    }
    if !has_listing && is_owner(node) {
        confirm_ownership(node).await?;
    }
    let outcome = follow(node).await;
    let lacks_owner =
        matches!(outcome, Err(CatalogError::OwnerUnavailable { .. })) && !is_owner(node);
    if lacks_owner && evidence == Evidence::Weak {
        return Err(successor::rejection(node));
    }
    outcome
}

/// Checks with a member or a slow name server that no other broker group has a newer copy. An
/// isolated owner would otherwise create topics whose acknowledged messages an admission deletes.
async fn confirm_ownership(node: &Node) -> Result<()> {
    let mut members = node.other_members();
    members.retain(|member| !member.peer_addresses.is_empty());
    if members.is_empty() {
        return Ok(());
    }
    let is_superseded_by = move |other: wire::CatalogVersion| {
        let own = node.catalog().version();
        other.cluster_id == own.cluster_id && other > own
    };
    // Each witness returns a broker group with a newer copy, if it knows one.
    let mut witnesses: Vec<BoxFuture<'_, Result<Option<wire::CatalogMember>, ()>>> =
        vec![Box::pin(async {
            let listed = monitor::refresh_listing(node).await.ok_or(())?.broker_groups;
            Ok(listed
                .iter()
                .find(|other| is_superseded_by(other.catalog()))
                .map(peer::listed_member))
        })];
    for member in members {
        witnesses.push(Box::pin(async move {
            let copy = peer::describe(node, &member).await.ok_or(())?;
            Ok(is_superseded_by(copy.version()).then_some(member))
        }));
    }
    match timeout(peer::TIMEOUT, select_ok(witnesses)).await {
        Ok(Ok((None, _))) => Ok(()),
        Ok(Ok((Some(newer), _))) => fetch(node, &newer).await,
        _ => Err(CatalogError::Unavailable(format!(
            "the catalog cannot be changed, because its owner, broker group {}, reaches no name \
             server and no other broker group; start one, or repair the network",
            node.config.broker_group
        ))),
    }
}

/// Joins or founds a cluster, for a broker group that is new, restored or copied.
async fn attach(
    node: &Node,
    listing: Option<wire::ListClusterResponse>,
    listed_owner: Option<&wire::BrokerGroup>,
) -> Result<()> {
    let catalog = node.catalog();
    if listing.is_none() && !node.config.name_servers.is_empty() && catalog.members.len() == 1 {
        let text = "this restored broker group waits for a name server, which shows whether its \
                    cluster has other members";
        return Err(CatalogError::Unavailable(text.to_owned()));
    }
    let listing = listing.unwrap_or_default();
    let is_member =
        |other: &wire::BrokerGroup| other.catalog().cluster_id == catalog.version().cluster_id;
    // An empty cluster gives way to this one, so its broker groups do not count.
    let running =
        listing.broker_groups.iter().filter(|other| is_member(other) || !other.is_catalog_empty);
    let mut known = running.map(|other| &other.name).chain(&listing.unreachable_broker_groups);
    let has_grown = known.any(|name| catalog.member_named(name).is_none());
    let has_members =
        !catalog.members.is_empty() && (has_grown || listing.broker_groups.iter().any(is_member));
    match (catalog.members.len(), listed_owner) {
        // The only broker group needs no promotion, unless others have joined since its backup.
        (1, _) if !has_grown && node.fence() == wire::Fence::None => (),
        (_, Some(owner)) => {
            return match fetch_from_owner(node, &peer::listed_member(owner)).await {
                Err(error @ CatalogError::OwnerUnavailable { .. }) if has_members => {
                    Err(Report::of(node).rejection(&format!("it is not admitted yet, and {error}")))
                }
                outcome => outcome,
            };
        }
        (0, None) => founding::acquire_lease(node).await?,
        (_, None) => {
            let name = &node.config.broker_group;
            let text = format!(
                "broker group {name} runs on restored or copied data, and finds no catalog owner; \
                 run `raftmq catalog promote` for a surviving broker group, or for a restored one \
                 if there is none, and then `raftmq catalog admit` for the others"
            );
            if has_members {
                return Err(CatalogError::NotMember(text));
            }
            // Nothing shows that the cluster still exists, so this may be its newest copy.
            return Err(CatalogError::Rejected(text));
        }
    }
    let writer = Writer::acquire(node).await;
    if writer.header.version != catalog.version {
        return Err(CatalogError::Conflict);
    }
    founding::found(node, writer).await
}

/// Catches up with the owner, or at least with the member that has the newest copy.
async fn follow(node: &Node) -> Result<()> {
    let known = shared(node).known_sources(&node.catalog());
    let own = Report::of(node);
    let version = own.version();
    let catalog = node.catalog();
    let owner = catalog.owner().expect("a catalog with members has an owner");
    let is_own = |member: &wire::CatalogMember| member.name == own.name;
    let sources = known.iter().filter(|other| {
        let is_newer = other.catalog() > version || own.is_partial && other.catalog() == version;
        is_newer
            && other.catalog().cluster_id == version.cluster_id
            && !peer::is_local(node, other)
            && node.trusts_broker_groups()
    });
    let newest = sources
        .clone()
        .max_by_key(|other| (other.catalog().epoch, other.is_catalog_owner, other.catalog()));
    let source = match newest {
        Some(newest) if is_own(owner) || newest.catalog().epoch > version.epoch => {
            peer::known_member(&catalog, newest)
        }
        _ if is_own(owner) && node.fence() == wire::Fence::Rejected => {
            return Err(own.rejection(
                "it has been replaced as the owner; admit it to the newer catalog, or if that is \
                 lost, stop the other members and run `raftmq catalog promote`",
            ));
        }
        _ if is_own(owner) => {
            source::update_member(node, &own).await?;
            return owner::maintain(node).await;
        }
        _ => owner.clone(),
    };
    let relays: Vec<_> = sources.filter(|other| !peer::is_same(other, &source)).collect();
    let outcome = fetch_from_owner(node, &source).await;
    if matches!(
        outcome,
        Err(CatalogError::OwnerUnavailable { .. }
            | CatalogError::RolledBack { shares_history: false, .. })
    ) {
        // The round reports the owner's outage even if a relay responds.
        fetch_from_relays(node, relays).await;
    }
    outcome
}

/// Fetches from the newest of `relays` that serves its copy. A fenced or incomplete one refuses.
async fn fetch_from_relays(node: &Node, mut relays: Vec<&wire::BrokerGroup>) {
    relays.sort_by_key(|relay| std::cmp::Reverse(relay.catalog()));
    let deadline = Instant::now() + RELAY_TIMEOUT;
    for relay in relays {
        let member = peer::known_member(&node.catalog(), relay);
        if fetch(node, &member).await.is_ok() || Instant::now() >= deadline {
            return;
        }
    }
}

/// Like [`fetch`], but then fails unless `source` or this broker group is the owner. Another member
/// may lack changes, and may not know of a rejection.
async fn fetch_from_owner(node: &Node, source: &wire::CatalogMember) -> Result<()> {
    fetch(node, source).await?;
    if is_owner(node) || node.catalog().owner().is_some_and(|owner| owner.name == source.name) {
        return Ok(());
    }
    Err(CatalogError::Unavailable("the ownership of the catalog has just moved; retry".to_owned()))
}

/// Fetches the changes that the local copy lacks from `source`, and applies them.
async fn fetch(node: &Node, source: &wire::CatalogMember) -> Result<()> {
    let request = Fetch(Report::of(node));
    let Fetch(own) = &request;
    let unavailable = |cause: &str| CatalogError::OwnerUnavailable {
        owner: source.name.clone(),
        cause: cause.to_owned(),
    };
    let changes = match peer::call(node, source, &request, fetch_timeout(node, own)).await {
        Ok(Err(CatalogError::Unavailable(cause))) => return Err(unavailable(&cause)),
        Ok(changes) => changes?,
        Err(status) => return Err(unavailable(status.message())),
    };
    own.check_certificates(own)?;
    let header = &changes.header.0;
    if own.insists_on_auth(header) && !header.requires_auth() {
        return Err(CatalogError::Rejected(format!(
            "broker group {} sets require_auth, and does not follow a catalog that anyone may \
             change; run `raftmq config set require_auth true` in broker group {}, or remove the \
             setting",
            own.name, source.name
        )));
    }
    // A fenced copy adopts `require_auth` without a revision, so a descendant may still lack it.
    let is_relayed = header.owner().is_none_or(|owner| owner.name != source.name);
    if is_relayed
        && node.fence() != wire::Fence::None
        && own.requires_auth
        && !header.requires_auth()
    {
        return Err(unavailable("its copy does not require authentication"));
    }
    let oldest_deletion = node.state.read().catalog.deletions().next().map(|position| position.0);
    let has_complete_deletion =
        oldest_deletion.is_some_and(|revision| revision <= header.confirmed_revision);
    let is_confirmed = changes.is_confirmed;
    let has_new_flag = header.has_tiered_owner() && !node.catalog().has_tiered_owner();
    if changes.is_whole
        || header.version() != own.version()
        || has_complete_deletion
        || has_new_flag
    {
        apply(node, own, changes).await?;
        // The next fetch confirms the new version to the owner.
        shared(node).request_round();
    }
    if is_confirmed {
        node.confirm_catalog();
    }
    Ok(())
}

/// Returns a timeout that grows with the expected size of the response.
fn fetch_timeout(node: &Node, own: &Report) -> Duration {
    let newest =
        shared(node).listed.lock().iter().map(wire::BrokerGroup::catalog).max().unwrap_or_default();
    // Any lag may require the whole catalog, which has at most one entry per revision.
    let is_current = own.version() == newest && !own.is_partial;
    let has_failed = shared(node).completed_round.borrow().1.is_some();
    let count = if has_failed && !is_current {
        u32::try_from(newest.revision).unwrap_or(u32::MAX)
    } else {
        0
    };
    FETCH_TIMEOUT_MAX.min(peer::TIMEOUT + FETCH_TIME_PER_REVISION * count)
}

/// Replaces the copy that `own` describes. If that takes several commands, the copy is marked as
/// partial until the last one, so that the next leader fetches the whole catalog after a crash.
async fn apply(node: &Node, own: &Report, changes: Changes) -> Result<()> {
    let mut writer = Writer::acquire(node).await;
    if writer.header.version() != own.version() {
        return Err(CatalogError::Conflict);
    }
    let member = own.member_in(&changes.header.0).ok_or(CatalogError::Conflict)?;
    writer.local_member_id = member.member_id;
    let mut first = classify(own, &changes, deletions(node, &changes).await?);
    let loses_tiered_owner =
        writer.header.has_tiered_owner() && !changes.header.0.has_tiered_owner();
    writer.header = changes.header.0;
    // The source may lack a flag that suspends the size limit here. Only removing the limit clears it.
    let has_size_limit =
        writer.header.settings.as_ref().is_some_and(|settings| settings.retention_bytes() > 0);
    if (own.is_tiered || loses_tiered_owner) && has_size_limit {
        writer.mark_tiered(writer.local_member_id);
    }
    writer.is_partial = true;
    // The deletions are committed first, because they free names and make topics restorable.
    let mut has_deletions = !first.is_empty();
    // Revocations share the first command with the header, so that a crash cannot separate them.
    let (updated_users, rest): (Vec<_>, Vec<_>) =
        changes.entries.into_iter().partition(|(Protobuf(entry), _)| updates_user(node, entry));
    let position = first.partition_point(|(entry, _)| entry.kind() == Kind::User);
    let updates = updated_users.into_iter().map(|(entry, _)| (entry.0, effects::Deletion::Trusted));
    first.splice(position..position, updates);
    for (entry, deletion) in first {
        writer.deletion = deletion;
        if writer.is_full() {
            writer.commit().await?;
        }
        audit(&entry);
        writer.put(entry, &[]);
    }
    for (Protobuf(entry), consumers) in rest {
        if entry.is_deleted() {
            continue;
        }
        if std::mem::take(&mut has_deletions) || writer.is_full() {
            writer.commit().await?;
        }
        audit(&entry);
        writer.put(entry, &consumers);
    }
    writer.is_partial = false;
    writer.commit().await?;
    let cluster_id = writer.header.version().cluster_id;
    if !own.is_in_catalog || cluster_id != own.version().cluster_id {
        tracing::info!(
            cluster_id = format!("{cluster_id:016x}"),
            "broker group joined the cluster"
        );
    }
    Ok(())
}

/// Returns whether `entry` defines a user that the local copy already has.
fn updates_user(node: &Node, entry: &wire::CatalogEntry) -> bool {
    entry.user().is_some()
        && node
            .state
            .read()
            .catalog
            .get(Kind::User, &entry.name)
            .is_some_and(|local| local.id == entry.id)
}

/// Returns whether `header` continues the history of the copy that `own` describes.
fn continues_copy(header: &wire::CatalogHeader, own: &Report) -> bool {
    let version = own.version();
    own.is_in_catalog
        && own.member_in(header).is_some_and(|member| member.member_id == own.local_member_id)
        && header.descends_from(version)
        && version.revision >= header.confirmed_revision
}

/// Pairs each deletion with its meaning for the copy that `own` describes.
fn classify(
    own: &Report,
    changes: &Changes,
    deletions: Vec<wire::CatalogEntry>,
) -> Vec<(wire::CatalogEntry, effects::Deletion)> {
    let header = &changes.header.0;
    let version = own.version();
    let is_continuous = continues_copy(header, own);
    let topic_ids: BTreeSet<_> = changes
        .entries
        .iter()
        .filter_map(|(Protobuf(entry), _)| entry.topic().map(|_| entry.id))
        .collect();
    let pairs = deletions.into_iter().map(|entry| {
        // An earlier deletion may be left over from an interrupted admission.
        let deletion = if is_continuous && entry.revision > version.revision {
            effects::Deletion::Trusted
        } else if topic_ids.contains(&entry.id) {
            effects::Deletion::Undone
        } else {
            effects::Deletion::Untrusted
        };
        (entry, deletion)
    });
    pairs.collect()
}

/// Returns the deletions in `changes`, and those that it implies because they are already complete.
/// The latter have no revision, so `effects` quarantines their messages, unless they are undone.
async fn deletions(node: &Node, changes: &Changes) -> Result<Vec<wire::CatalogEntry>> {
    let complete = |local: &wire::CatalogEntry| wire::CatalogEntry {
        revision: 0,
        placement: Vec::new(),
        ..local.deleted()
    };
    let mut deletions =
        node.state.flat_map_in_steps(&changes.entries, |state, (Protobuf(entry), _)| {
            if entry.is_deleted() {
                return Some(entry.clone());
            }
            let local = state.catalog.get(entry.kind(), &entry.name)?;
            (local.id != entry.id).then(|| complete(local))
        });
    if changes.is_whole {
        let names: BTreeSet<_> =
            changes.entries.iter().map(|(Protobuf(entry), _)| (entry.kind, &entry.name)).collect();
        for local in read_all(node).await? {
            if !names.contains(&(local.kind, &local.name)) {
                deletions.push(complete(&local));
            }
        }
    }
    // A topic that was deleted under several names must end with the settings of its last deletion.
    deletions.sort_by_key(|entry| (entry.kind, entry.revision));
    Ok(deletions)
}

/// Logs a deletion or a change to a user. The line precedes the command, whose outcome may stay unknown.
fn audit(entry: &wire::CatalogEntry) {
    if entry.is_deleted() || entry.kind() == Kind::User {
        let kind = entry.kind().noun();
        let change = if entry.is_deleted() { "delete" } else { "put" };
        tracing::info!(target: "audit", kind, name = entry.name, change, "applying a change of the catalog");
    }
}
