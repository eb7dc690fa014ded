//! The decisions about membership, as pure functions of copies and name server listings.

use std::cmp::Reverse;

use raftmq_core::config::Config;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::{self as wire, CatalogState};

use crate::error::{CatalogError, Result};
use crate::report::Report;

/// The maximum number of broker groups, which is what a name server accepts.
const MEMBERS_MAX: usize = 1000;
/// The number of timelines that the catalog keeps even if every member has confirmed them, because
/// requests in flight name older versions.
const TIMELINES_MIN: usize = 32;

/// What a broker group does with its copy after it has seen another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Stay,
    /// The other copy continues the history of the local one.
    Follow,
    /// The other copy has admitted the broker group, and replaces its history.
    Replace,
    Detach,
}

/// Compares the copy that `own` describes with `other` (rules 4 and 5).
pub(crate) fn next_step(own: &Report, other: &wire::CatalogHeader) -> Step {
    let version = own.version();
    let member = own.member_in(other);
    let continues = member.is_some() && other.descends_from(version);
    let is_newer = other.version().cluster_id == version.cluster_id && other.version() > version;
    if member.is_some_and(|member| member.admitted_version == Some(version)) {
        Step::Replace
    } else if own.is_partial && continues {
        Step::Follow
    } else if own.state() != CatalogState::Member || !is_newer {
        Step::Stay
    } else if continues {
        Step::Follow
    } else {
        Step::Detach
    }
}

/// Returns the Raft group IDs from which a member fetches, best first: the owner, and the listed broker
/// groups with a newer copy (rule 4). Listed versions lag, so the owner leads within its epoch.
pub(crate) fn sources(
    own: &Report,
    catalog: &wire::CatalogHeader,
    listed: &[wire::BrokerGroup],
) -> Vec<u64> {
    let version = own.version();
    let owner_id = catalog.owner().map(|owner| owner.broker_group_id);
    let mut relays: Vec<_> = listed
        .iter()
        .filter(|other| {
            let has_more =
                other.catalog() > version || own.is_partial && other.catalog() == version;
            has_more
                && other.catalog().cluster_id == version.cluster_id
                && Some(other.broker_group_id) != owner_id
        })
        .collect();
    relays.sort_by_key(|relay| Reverse(relay.catalog()));
    let position = relays.partition_point(|relay| relay.catalog().epoch > version.epoch);
    let mut ids: Vec<_> = relays.iter().map(|relay| relay.broker_group_id).collect();
    ids.splice(position..position, owner_id);
    ids.retain(|id| *id != own.broker_group_id);
    ids
}

/// Returns the owner of the cluster that the name servers list, unless that is the local broker group.
pub(crate) fn listed_owner<'a>(
    own: &Report,
    listed: &'a [wire::BrokerGroup],
) -> Option<&'a wire::BrokerGroup> {
    let owners = listed
        .iter()
        .filter(|other| other.is_catalog_owner && other.broker_group_id != own.broker_group_id);
    owners.max_by_key(|owner| owner.catalog())
}

/// The way in which a new or detached broker group tries to become a member.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Found,
    /// The broker group applies to the owner with this Raft group ID.
    Apply(u64),
}

/// Decides what a broker group does that is not a member (rules 2 and 5). `listing` is `None` if no name
/// server responds. `saw_members` is whether one has recently listed another broker group, which a
/// restarted name server has forgotten. The error states what the broker group waits for.
pub(crate) fn entry(
    config: &Config,
    own: &Report,
    catalog: &wire::CatalogHeader,
    listing: Option<&wire::ListClusterResponse>,
    saw_members: bool,
) -> Result<Entry> {
    let name = shell_quote(&own.name);
    let wait = |reason: String| {
        Err(CatalogError::Unavailable(format!(
            "broker group {name} has not joined a cluster yet, because {reason}"
        )))
    };
    let empty = wire::ListClusterResponse::default();
    let is_standalone = config.name_servers.is_empty();
    let Some(listing) = listing.or(is_standalone.then_some(&empty)) else {
        return wait(format!(
            "no name server responds at {}; start one, or correct `name_servers` and the TLS settings",
            config.name_servers.join(", ")
        ));
    };
    let running = &listing.broker_groups;
    if was_only_member(own, catalog, listing) {
        Ok(Entry::Found)
    } else if let Some(owner) = listed_owner(own, running) {
        Ok(Entry::Apply(owner.broker_group_id))
    } else if own.state() == CatalogState::Detached {
        Err(detached(own))
    } else if !running.is_empty() || saw_members || own.is_partial {
        wait("the catalog owner is not running; start it, or if it is lost, run `raftmq catalog promote` for a member".to_owned())
    } else if is_standalone || config.founder == own.name {
        Ok(Entry::Found)
    } else {
        wait(format!(
            "it waits for the founder, broker group {}; start that broker group, or if {name} is the \
             first of a new cluster, set `founder` to {name} on all nodes",
            config.founder
        ))
    }
}

/// Returns whether `catalog` was restored or recovered, and its cluster has had no other broker group.
fn was_only_member(
    own: &Report,
    catalog: &wire::CatalogHeader,
    listing: &wire::ListClusterResponse,
) -> bool {
    let [only] = &catalog.members[..] else { return false };
    let running = listing.broker_groups.iter().map(|other| &other.name);
    let has_grown = listing.cluster_id == own.version().cluster_id
        && running.chain(&listing.unreachable_broker_groups).any(|name| *name != only.name);
    only.broker_group_id != own.broker_group_id && !has_grown
}

/// Returns the error of a detached broker group that reaches no owner.
pub(crate) fn detached(own: &Report) -> CatalogError {
    CatalogError::Rejected(format!(
        "broker group {0} is detached, and reaches no catalog owner; start the owner, or run `raftmq \
         catalog promote` for a member, and then `raftmq catalog admit {0}`; if no member is left, \
         promote the detached broker group with the newest copy",
        shell_quote(&own.name)
    ))
}

/// Checks that `applicant` may join without an operator (rule 2).
pub(crate) fn check_join(
    applicant: &Report,
    owner: &Report,
    catalog: &wire::CatalogHeader,
) -> Result<()> {
    let name = shell_quote(&applicant.name);
    check_admission(applicant, owner, catalog)?;
    let reason = match applicant.state() {
        CatalogState::New if catalog.member_named(&applicant.name).is_none() => return Ok(()),
        CatalogState::New => format!(
            "it has empty data directories, and its name belongs to another broker group; rename \
             it, restore the lost data with `raftmq backup restore`, or accept the loss with \
             `raftmq catalog admit {name}`"
        ),
        _ if applicant.version().cluster_id == catalog.version().cluster_id => format!(
            "it is detached, because it was restored, recovered or forgotten, or has changes that a \
             promotion has discarded; preview its admission with `raftmq catalog admit {name}`, or \
             stop its nodes if it was drained"
        ),
        _ => format!(
            "its data belongs to another cluster; preview its admission with `raftmq catalog admit \
             {name}`, or correct its `name_servers`; stop it instead if it is a test copy, and stop \
             the other cluster if that is the unwanted one"
        ),
    };
    Err(rejection(applicant, &reason))
}

/// Checks the conditions of a membership that an operator cannot waive.
pub(crate) fn check_admission(
    applicant: &Report,
    owner: &Report,
    catalog: &wire::CatalogHeader,
) -> Result<()> {
    check_auth(applicant, catalog)?;
    if catalog.requires_auth() && !(applicant.authenticates_peers && owner.authenticates_peers) {
        return Err(rejection(applicant, NEEDS_CERTIFICATES));
    }
    if applicant.feature_level < catalog.feature_level {
        let reason = format!(
            "the cluster has reached feature level {}; upgrade all nodes of the broker group, and \
             remove their `feature_level`",
            catalog.feature_level
        );
        return Err(rejection(applicant, &reason));
    }
    if catalog.member_named(&applicant.name).is_none() && catalog.members.len() >= MEMBERS_MAX {
        return Err(rejection(
            applicant,
            &format!("the cluster has reached its limit of {MEMBERS_MAX} broker groups"),
        ));
    }
    Ok(())
}

/// Without certificates, anyone who reaches a name server could pose as a broker group.
pub(crate) const NEEDS_CERTIFICATES: &str =
    "with require_auth, all broker groups need tls_ca, and must not set allow_plaintext=all";

/// Rejects a catalog that anyone may change, if the configuration of `own` requires authentication.
pub(crate) fn check_auth(own: &Report, catalog: &wire::CatalogHeader) -> Result<()> {
    if own.is_auth_configured && !catalog.requires_auth() {
        return Err(CatalogError::Rejected(format!(
            "broker group {} sets require_auth, and does not follow a catalog that anyone may \
             change; run `raftmq config set require_auth true` at the catalog owner, or remove the \
             setting",
            own.name
        )));
    }
    Ok(())
}

fn rejection(applicant: &Report, reason: &str) -> CatalogError {
    let Report { name, peer_address, .. } = applicant;
    CatalogError::Rejected(format!(
        "the cluster rejects broker group {name} at {peer_address}: {reason}"
    ))
}

/// Checks that `own` may be promoted (rule 5), given the name and the copy of each other running member
/// of its cluster. Returns the names of the members that will follow it.
pub(crate) fn check_promotion(
    own: &Report,
    catalog: &wire::CatalogHeader,
    running: &[(String, wire::CatalogHeader)],
) -> Result<Vec<String>> {
    let name = shell_quote(&own.name);
    let is_owner = |name: &str, copy: &wire::CatalogHeader| {
        copy.owner().is_some_and(|owner| owner.name == name)
    };
    let owner = running.iter().find(|(other, copy)| is_owner(other, copy));
    let newest = running.iter().max_by_key(|(_, copy)| copy.version());
    let reason = match (own.state(), owner, newest) {
        (CatalogState::New, ..) => "it has no copy of the catalog".to_owned(),
        (CatalogState::Detached, _, Some((member, _))) => format!(
            "it is detached, and the member {member} is running; promote a member if the owner is \
             lost, and then run `raftmq catalog admit {name}`; to keep this copy instead, stop all \
             members first"
        ),
        (CatalogState::Member, ..) if is_owner(&own.name, catalog) && !own.is_partial => {
            "it already owns the catalog".to_owned()
        }
        (_, Some((owner, _)), _) => {
            format!("the owner, {owner}, is running; use `raftmq catalog transfer {name}`")
        }
        (.., Some((other, copy))) if copy.version() > own.version() => {
            format!("broker group {other} has a newer copy; promote {} instead", shell_quote(other))
        }
        _ => {
            let followers = running
                .iter()
                .filter(|(_, copy)| catalog.descends_from(copy.version()) && !own.is_partial);
            return Ok(followers.map(|(name, _)| name.clone()).collect());
        }
    };
    Err(CatalogError::Rejected(format!("broker group {name} cannot be promoted, because {reason}")))
}

/// Returns how many of the oldest timelines no member needs, however long it has been down.
pub(crate) fn obsolete_timeline_count(catalog: &wire::CatalogHeader) -> usize {
    let timelines = &catalog.timelines;
    let begun =
        timelines.partition_point(|timeline| timeline.first_revision <= catalog.confirmed_revision);
    begun.saturating_sub(TIMELINES_MIN)
}

#[cfg(test)]
mod tests;
