use CatalogState::{Detached, Member, New};
use raftmq_core::remote::Protobuf;

use super::*;

const CLUSTER: u64 = 7;
/// The Raft group IDs of the members, of which `a` is the owner, and of a broker group that is none.
const A: u64 = 1;
const B: u64 = 2;
const C: u64 = 3;
const OUTSIDER: u64 = 9;

fn name(id: u64) -> String {
    ["a", "b", "c"].get(id as usize - 1).unwrap_or(&"outsider").to_string()
}

fn catalog(revision: u64, members: &[u64]) -> wire::CatalogHeader {
    let member = |id: &u64| wire::CatalogMember {
        member_id: *id,
        name: name(*id),
        broker_group_id: *id,
        ..Default::default()
    };
    wire::CatalogHeader {
        version: Some(wire::CatalogVersion {
            cluster_id: CLUSTER,
            epoch: 1,
            revision,
            timeline_id: 1,
        }),
        timelines: vec![wire::Timeline { id: 1, first_revision: 1 }],
        owner_member_id: A,
        members: members.iter().map(member).collect(),
        ..Default::default()
    }
}

fn at(revision: u64) -> wire::CatalogHeader {
    catalog(revision, &[A, B, C])
}

/// Returns the catalog after the promotion of `c`, which had `revision`.
fn promoted(revision: u64) -> wire::CatalogHeader {
    let mut header = at(revision + 1);
    header.version = Some(wire::CatalogVersion { epoch: 2, timeline_id: 2, ..header.version() });
    header.timelines.push(wire::Timeline { id: 2, first_revision: revision + 1 });
    wire::CatalogHeader { owner_member_id: C, ..header }
}

fn foreign(revision: u64) -> wire::CatalogHeader {
    let version = Some(wire::CatalogVersion { cluster_id: CLUSTER + 1, ..at(revision).version() });
    wire::CatalogHeader { version, ..at(revision) }
}

fn report(id: u64, state: CatalogState, copy: &wire::CatalogHeader) -> Report {
    Report {
        name: name(id),
        broker_group_id: id,
        state: state.into(),
        version: Protobuf(copy.version()),
        ..Default::default()
    }
}

fn listed(id: u64, copy: &wire::CatalogHeader) -> wire::BrokerGroup {
    wire::BrokerGroup {
        name: name(id),
        broker_group_id: id,
        catalog: copy.version,
        is_catalog_owner: copy.owner_member_id == id,
        ..Default::default()
    }
}

#[track_caller]
fn assert_outcome(outcome: &impl std::fmt::Debug, expected: &str) {
    assert!(format!("{outcome:?}").contains(expected), "{outcome:?} lacks {expected:?}");
}

#[test]
fn older_copy_follows_or_detaches() {
    let admitting = |mut header: wire::CatalogHeader, revision| {
        header.members[1].admitted_version = at(revision).version;
        header
    };
    for (case, state, is_partial, other, expected) in [
        ("older", Member, false, at(4), Step::Stay),
        ("older than the join", Member, false, catalog(2, &[A]), Step::Stay),
        ("equal", Member, false, at(5), Step::Stay),
        ("newer", Member, false, at(6), Step::Follow),
        ("forgotten", Member, false, catalog(6, &[A]), Step::Detach),
        ("promoted", Member, false, promoted(5), Step::Follow),
        ("promoted behind", Member, false, promoted(2), Step::Detach),
        ("other cluster", Member, false, foreign(6), Step::Stay),
        ("detached", Detached, false, at(6), Step::Stay),
        ("admitted", Detached, false, admitting(promoted(2), 5), Step::Replace),
        ("admitted elsewhere", Member, false, admitting(foreign(1), 5), Step::Replace),
        ("changed since admission", Member, false, admitting(foreign(1), 4), Step::Stay),
        ("interrupted fetch", Member, true, at(5), Step::Follow),
        ("interrupted admission", Detached, true, at(5), Step::Follow),
        ("interrupted join", New, true, at(6), Step::Follow),
    ] {
        let own = Report { is_partial, ..report(B, state, &at(5)) };
        assert_eq!(next_step(&own, &other), expected, "{case}");
    }
}

#[test]
fn member_fetches_from_the_newest_epoch_and_then_from_the_owner() {
    for (id, others, expected) in [
        (B, vec![], vec![A]),
        (B, vec![listed(C, &at(5))], vec![A]),
        (B, vec![listed(A, &at(6)), listed(C, &at(7))], vec![A, C]),
        (B, vec![listed(C, &promoted(2))], vec![C, A]),
        (B, vec![listed(C, &foreign(9))], vec![A]),
        (A, vec![listed(B, &at(5))], vec![]),
        (A, vec![listed(B, &at(6)), listed(C, &promoted(6))], vec![C, B]),
    ] {
        assert_eq!(sources(&report(id, Member, &at(5)), &at(5), &others), expected, "{others:?}");
    }
}

#[test]
fn only_the_founder_or_a_restored_only_member_founds_a_cluster() {
    let config = Config {
        founder: name(A),
        name_servers: vec!["namesrv:9876".to_owned()],
        ..Config::default()
    };
    let none = wire::CatalogHeader::default();
    let only = catalog(1, &[A]);
    let all = at(5);
    for (id, state, copy, running, expected) in [
        (A, New, &none, Some(vec![]), "Found"),
        (A, New, &none, None, "no name server responds"),
        (A, New, &none, Some(vec![B]), "owner is not running"),
        (B, New, &none, Some(vec![]), "set `founder` to b"),
        (B, New, &none, Some(vec![A]), "Apply(1)"),
        (OUTSIDER, Detached, &only, Some(vec![A]), "Found"),
        (OUTSIDER, Detached, &only, None, "no name server responds"),
        (OUTSIDER, Detached, &only, Some(vec![B]), "is detached"),
        (OUTSIDER, Detached, &all, Some(vec![]), "is detached"),
        (OUTSIDER, Detached, &all, Some(vec![A]), "Apply(1)"),
        (A, Detached, &only, Some(vec![]), "is detached"),
    ] {
        let listing = running.map(|ids| wire::ListClusterResponse {
            broker_groups: ids.iter().map(|id| listed(*id, &all)).collect(),
            cluster_id: CLUSTER,
            ..Default::default()
        });
        assert_outcome(
            &entry(&config, &report(id, state, copy), copy, listing.as_ref(), false),
            expected,
        );
    }
    let forgetful = entry(&config, &report(A, New, &none), &none, Some(&Default::default()), true);
    assert_outcome(&forgetful, "owner is not running");
    let without_name_servers =
        entry(&Config::default(), &report(B, New, &none), &none, None, false);
    assert_eq!(without_name_servers, Ok(Entry::Found));
}

#[test]
fn new_broker_group_joins_if_its_name_is_free_and_it_can_enforce_authentication() {
    let open = at(5);
    let base_settings =
        Some(wire::ClusterSettings { require_auth: Some(true), ..Default::default() });
    let secured = wire::CatalogHeader { base_settings, ..at(5) };
    let owner = Report { authenticates_peers: true, ..report(A, Member, &open) };
    let new = || report(OUTSIDER, New, &Default::default());
    for (applicant, catalog, expected) in [
        (new(), &open, "Ok"),
        (Report { name: name(B), ..new() }, &open, "its name belongs to another"),
        (report(OUTSIDER, Detached, &at(4)), &open, "it is detached"),
        (report(OUTSIDER, Member, &foreign(1)), &open, "belongs to another cluster"),
        (Report { is_auth_configured: true, ..new() }, &open, "sets require_auth"),
        (new(), &secured, "need tls_ca"),
        (Report { authenticates_peers: true, ..new() }, &secured, "Ok"),
    ] {
        assert_outcome(&check_join(&applicant, &owner, catalog), expected);
    }
}

#[test]
fn promotion_needs_the_newest_running_copy_and_a_stopped_owner() {
    for (id, state, running, expected) in [
        (B, Member, None, "Ok([])"),
        (B, Member, Some((C, at(4))), "Ok([\"c\"])"),
        (B, Member, Some((C, at(6))), "promote c instead"),
        (B, Member, Some((A, at(5))), "the owner, a, is running"),
        (B, Member, Some((C, promoted(2))), "the owner, c, is running"),
        (A, Member, None, "already owns"),
        (B, New, None, "has no copy"),
        (A, Detached, None, "Ok([])"),
        (A, Detached, Some((C, at(4))), "the member c is running"),
    ] {
        let running = Vec::from_iter(running.map(|(id, copy)| (name(id), copy)));
        assert_outcome(&check_promotion(&report(id, state, &at(5)), &at(5), &running), expected);
    }
}

#[test]
fn member_follows_after_any_number_of_owner_elections() {
    let mut header = at(1000);
    header.timelines = (1..=1000).map(|id| wire::Timeline { id, first_revision: id }).collect();
    header.confirmed_revision = 100;
    header.timelines.drain(..obsolete_timeline_count(&header));
    assert_eq!(header.timelines.len(), 900 + TIMELINES_MIN);
    assert!(header.descends_from(wire::CatalogVersion { timeline_id: 100, ..at(100).version() }));
}
