//! Unit tests of the route table.

use prost::Message;
use raftmq_proto::raftmq::RouteMember;

use raftmq_proto::route::Shape;
use raftmq_proto::v2::{MessageType, Permission};

use raftmq_proto::raftmq::CatalogVersion;

use super::*;

const TTL: Duration = Duration::from_secs(10);

/// Returns the route of a three-node broker group with one topic, `demo`, that has four queues.
/// `revision` is the version of the group's topic list.
fn group(name: &str, term: u64, leader_id: u64, revision: u64) -> GroupRoute {
    let member = |node_id: u64| RouteMember {
        node_id,
        broker_name: format!("{name}-{node_id}"),
        client_address: format!("127.0.0.1:{}", 8081 + 100 * node_id),
        is_unavailable: false,
        remoting_port: 0,
        listeners: Vec::new(),
    };
    GroupRoute {
        cluster: "DefaultCluster".to_owned(),
        broker_group: name.to_owned(),
        term,
        leader_id,
        members: (1..=3).map(member).collect(),
        topics: vec![topic("demo")],
        revision,
        ..GroupRoute::default()
    }
}

/// Returns the heartbeat without topics that the leader of group `a` sends every 2 s.
fn heartbeat(term: u64, leader_id: u64, revision: u64) -> GroupRoute {
    GroupRoute {
        topics: vec![],
        base_revision: Some(revision),
        ..group("a", term, leader_id, revision)
    }
}

fn topic(name: &str) -> RouteTopic {
    RouteTopic { queue_count: 4, ..route::auto_created_topic(name) }
}

fn demo() -> Resource {
    Resource { name: "demo".to_owned(), ..Resource::default() }
}

fn first_broker(table: &RouteTable, now: Instant) -> Option<String> {
    let queues = table.message_queues(&demo(), Shape::OneAddress, None, now).ok()?;
    Some(queues.first()?.broker.as_ref()?.name.clone())
}

#[test]
fn higher_term_wins_and_deposed_leader_is_rejected() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    assert_eq!(table.register(group("a", 3, 1, 50), TTL, now), Ok(Accepted::Changed));
    assert_eq!(table.register(group("a", 4, 2, 10), TTL, now), Ok(Accepted::Changed));
    let error = table.register(group("a", 3, 1, 99), TTL, now).unwrap_err();
    assert_eq!(error.to_string(), "term 3 is older than term 4, led by node 2");
    assert_eq!(first_broker(&table, now).as_deref(), Some("a-2"));
}

#[test]
fn one_term_has_one_leader() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 3, 1, 1), TTL, now).unwrap();
    let error = table.register(group("a", 3, 2, 9), TTL, now).unwrap_err();
    assert_eq!(error, RegisterError::OtherLeader { term: 3, leader_id: 1 });
}

#[test]
fn expired_group_is_listed_as_unreachable_unless_draining() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 3, 1, 1), TTL, now).unwrap();
    table.register(GroupRoute { is_draining: true, ..group("b", 3, 1, 1) }, TTL, now).unwrap();
    assert!(table.unreachable_groups(now).is_empty());
    table.expire(now + TTL);
    assert_eq!(table.unreachable_groups(now + TTL), ["a"]);
    assert!(table.unreachable_groups(now + UNREACHABLE_GROUP_TTL).is_empty());
}

#[test]
fn stale_heartbeat_changes_nothing() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let mut newer = group("a", 3, 1, 7);
    newer.topics.push(topic("later"));
    table.register(group("a", 3, 1, 6), TTL, now).unwrap();
    assert_eq!(table.register(newer, TTL, now), Ok(Accepted::NewTopics));
    let error = table.register(group("a", 3, 1, 6), TTL, now + TTL / 2).unwrap_err();
    assert_eq!(error, RegisterError::OlderRevision { revision: 6, registered: 7 });
    assert_eq!(table.size(), (1, 2));
    // The stale heartbeat does not renew the route either, so a leader whose revision went
    // backwards is accepted again after one TTL.
    assert_eq!(table.register(group("a", 3, 1, 6), TTL, now + TTL), Ok(Accepted::Changed));
}

#[test]
fn route_expires_unless_renewed() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    let later = now + TTL - Duration::from_millis(1);
    assert_eq!(table.register(group("a", 1, 1, 1), TTL, later), Ok(Accepted::Renewed));
    assert!(first_broker(&table, now + TTL).is_some());
    assert_eq!(
        table.message_queues(&demo(), Shape::OneAddress, None, later + TTL),
        Err(NoRoute::Leaderless)
    );
    assert!(table.list(later + TTL).is_empty());
    assert_eq!(table.expire(later + TTL), ["a"]);
    assert_eq!(table.size(), (0, 0));
}

#[test]
fn heartbeat_keeps_topics_of_same_term_and_revision() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let needs_topics = Err(RegisterError::NeedsTopics);
    assert_eq!(table.register(heartbeat(3, 1, 7), TTL, now), needs_topics);
    assert_eq!(table.size(), (0, 0));
    table.register(group("a", 3, 1, 7), TTL, now).unwrap();
    assert_eq!(table.register(heartbeat(3, 1, 7), TTL, now), Ok(Accepted::Renewed));

    // A heartbeat without topics can change the members.
    let mut smaller = heartbeat(3, 1, 7);
    smaller.members.pop();
    let members = smaller.members.clone();
    let later = now + TTL / 2;
    assert_eq!(table.register(smaller, TTL, later), Ok(Accepted::Changed));
    let expected = Some(GroupRoute { members, ..group("a", 3, 1, 7) });
    let listed = |table: &RouteTable, at| ListedRoute::from(table.list(at).remove(0)).route;
    assert_eq!(listed(&table, now + TTL), expected);

    assert_eq!(table.register(heartbeat(3, 1, 8), TTL, later), needs_topics);
    assert_eq!(table.register(heartbeat(4, 2, 7), TTL, later), needs_topics);
    let same_name = GroupRoute { broker_group_id: 9, ..heartbeat(3, 1, 7) };
    let error = table.register(same_name, TTL, later).unwrap_err();
    assert!(matches!(error, RegisterError::NameTaken { .. }), "{error}");
    let error = table.register(heartbeat(2, 2, 7), TTL, later).unwrap_err();
    assert_eq!(error, RegisterError::OlderTerm { term: 2, registered: 3, leader_id: 1 });
    assert_eq!(listed(&table, later), expected, "a rejected registration must change nothing");
    assert_eq!(table.register(heartbeat(3, 1, 7), TTL, later + TTL), needs_topics);
}

#[test]
fn topics_are_not_copied_while_the_table_is_locked() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 3, 1, 7), TTL, now).unwrap();
    let listed = table.list(now);
    table.register(heartbeat(3, 1, 7), TTL, now).unwrap();
    assert!(Arc::ptr_eq(&listed[0].topics, &table.list(now)[0].topics));
}

#[test]
fn lower_term_is_accepted_after_route_expires() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 9, 1, 1), TTL, now).unwrap();
    assert_eq!(table.register(group("a", 1, 2, 1), TTL, now + TTL), Ok(Accepted::Changed));
}

#[test]
fn time_to_live_is_bounded() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), Duration::ZERO, now).unwrap();
    table.register(group("b", 1, 1, 1), Duration::MAX, now).unwrap();
    let left: Vec<_> = table.list(now).iter().map(|listed| listed.expires_in_ms).collect();
    assert_eq!(left, [1_000, 60_000]);
}

#[test]
fn a_topic_is_merged_over_all_groups_that_have_it() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let mut without = group("c", 1, 1, 1);
    without.topics.clear();
    for route in [group("b", 1, 3, 1), group("a", 1, 2, 1), without] {
        table.register(route, TTL, now).unwrap();
    }
    let queues = table.message_queues(&demo(), Shape::OneAddress, None, now).unwrap();
    // Each of the two groups has four queues on its leader and one on each follower.
    assert_eq!(queues.len(), 12);
    assert!(queues.iter().all(|queue| queue.topic == Some(demo())));
    let assignments = table.assignments(&demo(), Shape::OneAddress, None, now).unwrap();
    let names: Vec<_> = assignments
        .into_iter()
        .filter_map(|assignment| Some(assignment.message_queue?.broker?.name))
        .collect();
    assert_eq!(names, ["a-1", "a-2", "a-3", "b-1", "b-2", "b-3"]);
}

#[test]
fn unknown_topic_is_distinguished_from_empty_table() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let other = Resource { name: "other".to_owned(), ..Resource::default() };
    assert_eq!(table.message_queues(&other, Shape::OneAddress, None, now), Err(NoRoute::NoGroup));
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    assert_eq!(
        table.message_queues(&other, Shape::OneAddress, None, now),
        Err(NoRoute::UnknownTopic)
    );
    assert_eq!(table.assignments(&other, Shape::OneAddress, None, now), Err(NoRoute::UnknownTopic));
    let staged = Resource { resource_namespace: "staging".to_owned(), ..demo() };
    assert_eq!(
        table.message_queues(&staged, Shape::OneAddress, None, now),
        Err(NoRoute::UnknownTopic)
    );
}

#[test]
fn unknown_topic_routes_to_group_that_would_create_it() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    for name in ["b", "c"] {
        let route = GroupRoute { auto_create_topics: true, ..group(name, 1, 2, 1) };
        table.register(route, TTL, now).unwrap();
    }
    let size = table.size();
    let resource = |name: &str| Resource { name: name.to_owned(), ..Resource::default() };
    let queues = table.message_queues(&resource("new"), Shape::OneAddress, None, now).unwrap();
    let on_leader = queues.iter().filter(|queue| queue.broker.as_ref().unwrap().name == "b-2");
    assert_eq!((queues.len(), on_leader.count()), (10, 8));
    assert!(queues.iter().all(|queue| queue.accept_message_types == [1]));
    assert_eq!(table.assignments(&resource("new"), Shape::OneAddress, None, now).unwrap().len(), 3);
    assert_eq!(table.size(), size, "a query must not modify the table");

    // The groups that auto-create topics add no queues to an existing topic. A missing dead-letter
    // topic has no route, because clients cannot auto-create it.
    let demo = table.message_queues(&demo(), Shape::OneAddress, None, now).unwrap();
    assert_eq!(demo.len(), 3 * 6);
    let dead_letters = table.message_queues(&resource("%DLQ%g"), Shape::OneAddress, None, now);
    assert_eq!(dead_letters, Err(NoRoute::UnknownTopic));
    assert_eq!(table.placements("%DLQ%g", now), Err(NoRoute::UnknownTopic));
    // Retry topics always have a route, because consumers send failed messages to them.
    assert_eq!(table.placements("%RETRY%g", now).unwrap().len(), 3);
    let later = now + TTL;
    table.register(group("a", 1, 1, 1), TTL, later).unwrap();
    let gone = table.message_queues(&resource("new"), Shape::OneAddress, None, later);
    assert_eq!(gone, Err(NoRoute::UnknownTopic));
}

#[test]
fn an_ordered_topic_is_not_created_elsewhere_while_its_group_has_no_leader() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let orders = RouteTopic { message_types: vec![MessageType::Fifo.into()], ..topic("orders") };
    let first = GroupRoute { topics: vec![orders], ..group("a", 1, 1, 1) };
    table.register(first.clone(), TTL, now).unwrap();
    let later = now + TTL;
    let creates = GroupRoute { auto_create_topics: true, ..group("b", 1, 1, 1) };
    table.register(creates, TTL, later).unwrap();
    let resource = Resource { name: "orders".to_owned(), ..Resource::default() };
    let query =
        |table: &RouteTable| table.message_queues(&resource, Shape::OneAddress, None, later);
    assert_eq!(query(&table), Err(NoRoute::Leaderless));
    assert_eq!(table.expire(later), ["a"]);
    assert_eq!(query(&table), Err(NoRoute::Leaderless));
    table.register(first, TTL, later).unwrap();
    assert!(query(&table).is_ok());
}

#[test]
fn draining_group_stays_writable() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let drained = GroupRoute { is_draining: true, ..group("a", 1, 1, 1) };
    table.register(drained, TTL, now).unwrap();
    let writable = |table: &RouteTable| {
        let queues = table.message_queues(&demo(), Shape::OneAddress, None, now).unwrap();
        let all = queues.len();
        let writable = queues.iter().filter(|queue| queue.permission() == Permission::ReadWrite);
        (writable.count(), all)
    };
    assert_eq!(writable(&table), (6, 6));
    table.register(group("b", 1, 1, 1), TTL, now).unwrap();
    assert_eq!(writable(&table), (12, 12));
    assert_eq!(table.assignments(&demo(), Shape::OneAddress, None, now).unwrap().len(), 6);
}

/// Returns the route of group `id` whose catalog has `revision` and lists the groups 1 and 2.
fn member(id: u64, revision: u64, demo: RouteTopic) -> GroupRoute {
    GroupRoute {
        broker_group_id: id,
        catalog: Some(CatalogVersion { cluster_id: 7, revision, ..Default::default() }),
        catalog_members: vec![1, 2],
        topics: vec![demo],
        ..group(&format!("g{id}"), 1, 1, revision)
    }
}

#[test]
fn lagging_group_gets_no_route_for_a_deleted_or_replaced_topic() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let old = RouteTopic { id: 5, ..topic("demo") };
    let mut routed_after = |route| {
        table.register(route, TTL, now).unwrap();
        let placements = table.placements("demo", now).unwrap_or_default();
        placements.iter().map(|placement| placement.route.broker_group_id).collect::<Vec<_>>()
    };
    assert_eq!(routed_after(member(1, 1, old.clone())), [1]);
    assert_eq!(routed_after(member(2, 2, old.clone())), [1, 2]);
    assert!(routed_after(member(2, 3, RouteTopic { is_deleted: true, ..old })).is_empty());
    assert_eq!(routed_after(member(2, 4, RouteTopic { id: 6, ..topic("demo") })), [2]);
}

#[test]
fn group_that_a_newer_catalog_does_not_list_loses_its_routes() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let forgotten = member(3, 1, topic("demo"));
    table.register(forgotten.clone(), TTL, now).unwrap();
    table.register(member(1, 2, topic("demo")), TTL, now).unwrap();
    assert_eq!(table.list(now).len(), 1);
    assert_eq!(table.register(forgotten, TTL, now), Err(RegisterError::NotMember));
}

#[test]
fn changes_apply_only_to_the_topics_that_they_are_based_on() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 5), TTL, now).unwrap();
    let changes = |base| GroupRoute {
        base_revision: Some(base),
        topics: vec![topic("new")],
        removed_topics: vec!["demo".to_owned()],
        ..group("a", 1, 1, 9)
    };
    assert_eq!(table.register(changes(6), TTL, now), Err(RegisterError::NeedsTopics));
    assert_eq!(table.register(changes(5), TTL, now), Ok(Accepted::NewTopics));
    assert!(table.has_topic("new", now) && !table.has_topic("demo", now));
}

#[test]
fn copy_gets_no_routes_under_another_name_or_during_a_restart() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table
        .register(GroupRoute { original_cluster_id: 5, ..group_in_cluster("a", 5) }, TTL, now)
        .unwrap();
    let renamed = GroupRoute {
        cluster: "test".to_owned(),
        original_cluster_id: 5,
        ..group_in_cluster("copy", 7)
    };
    let same_name = GroupRoute { catalog: renamed.catalog, ..conflicting_group(1) };
    let outage = now + NAME_TTL / 2;
    for (copy, at) in [(renamed.clone(), now), (renamed, outage), (same_name, outage)] {
        assert!(matches!(table.register(copy, TTL, at), Err(RegisterError::OtherCluster { .. })));
    }
}

/// Returns a group that is also named `a` but runs at other addresses. Its group id is higher,
/// which means that it was created later.
fn conflicting_group(term: u64) -> GroupRoute {
    let mut route = GroupRoute { broker_group_id: 9, ..group("a", term, 1, 1) };
    for member in &mut route.members {
        member.client_address = format!("other-{}:8081", member.node_id);
    }
    route
}

#[test]
fn group_name_belongs_to_the_first_group_that_registers_it() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    let error = table.register(conflicting_group(5), TTL, now).unwrap_err().to_string();
    assert!(error.contains("node 1 at 127.0.0.1:8181, cluster DefaultCluster"), "{error}");
    assert_eq!(table.list(now)[0].name_conflict, "node 1 at other-1:8081, cluster DefaultCluster");
    let after_grace = now + STARTUP_GRACE_PERIOD;
    table.register(group("a", 1, 1, 1), TTL, after_grace).unwrap();
    assert_eq!(
        table.list(after_grace)[0].name_conflict,
        "",
        "the conflict must no longer be listed"
    );
    // The owner keeps the name after its route expires, because it may only be leaderless.
    let later = after_grace + TTL;
    table.expire(later);
    assert!(table.register(conflicting_group(5), TTL, later).is_err());
    assert_eq!(table.register(group("a", 1, 1, 1), TTL, later), Ok(Accepted::Changed));
}

#[test]
fn copy_of_a_group_is_rejected_while_the_original_is_alive() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    let copy = GroupRoute { broker_group_id: 0, ..conflicting_group(5) };
    let error = table.register(copy.clone(), TTL, now).unwrap_err().to_string();
    assert!(error.contains("led by node 1 at 127.0.0.1:8181"), "{error}");
    let mut moved = group("a", 2, 1, 1);
    moved.members[0].client_address = "other-1:8081".to_owned();
    assert_eq!(table.register(moved, TTL, now), Ok(Accepted::Changed));
    assert_eq!(table.register(copy, TTL, now + TTL), Ok(Accepted::Changed), "all nodes moved");
}

#[test]
fn group_name_is_released_after_its_owner_expires() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    assert!(
        table.register(conflicting_group(5), TTL, now + TTL).is_err(),
        "the owner may be restarting"
    );
    table.keep_name(&group("a", 0, 0, 1), now + TTL);
    assert!(
        table.register(conflicting_group(5), TTL, now + NAME_TTL).is_err(),
        "the owner still reports"
    );
    // `keep_name` lets a leaderless group keep its name, but ignores a caller with another group
    // id.
    table.keep_name(&conflicting_group(0), now + NAME_TTL);
    assert_eq!(
        table.register(conflicting_group(5), TTL, now + TTL + NAME_TTL),
        Ok(Accepted::Changed)
    );
}

#[test]
fn group_restored_at_old_address_gets_name_after_route_expires() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 5, 1, 1), TTL, now).unwrap();
    let mut restored = GroupRoute { broker_group_id: 9, ..group("a", 1, 1, 1) };
    restored.members.truncate(1);
    assert!(table.register(restored.clone(), TTL, now).is_err());
    assert_eq!(table.register(restored, TTL, now + TTL), Ok(Accepted::Changed));
}

#[test]
fn older_group_wins_name_after_restart_in_any_order() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(conflicting_group(5), TTL, now).unwrap();
    assert_eq!(table.register(group("a", 1, 1, 1), TTL, now), Ok(Accepted::Changed));
    assert!(table.register(conflicting_group(5), TTL, now).is_err());

    // An empty table stands for a restarted name server. A group that was rejected before the
    // restart cannot claim the name until the startup grace period ends, so that the owner can
    // register first.
    let mut table = RouteTable::default();
    let rejected = GroupRoute { was_rejected: true, ..conflicting_group(5) };
    assert!(table.register(rejected.clone(), TTL, now).is_err());
    assert_eq!(
        table.register(rejected, TTL, now + STARTUP_GRACE_PERIOD),
        Ok(Accepted::Changed),
        "no conflict"
    );

    let mut table = RouteTable::default();
    table.register(conflicting_group(5), TTL, now).unwrap();
    let late = table.register(group("a", 1, 1, 1), TTL, now + STARTUP_GRACE_PERIOD);
    assert!(matches!(late, Err(RegisterError::NameTaken { .. })), "{late:?}");
}

fn group_in_cluster(name: &str, cluster_id: u64) -> GroupRoute {
    GroupRoute {
        catalog: Some(CatalogVersion { cluster_id, ..Default::default() }),
        ..group(name, 1, 1, 1)
    }
}

#[test]
fn a_group_with_the_data_of_another_cluster_gets_no_routes() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group_in_cluster("a", 7), TTL, now).unwrap();
    // The cluster keeps its id while its groups are down.
    for at in [now, now + NAME_TTL / 2] {
        let error = table.register(group_in_cluster("b", 5), TTL, at).unwrap_err();
        assert!(error.to_string().contains("belongs to another cluster"), "{error}");
        assert_eq!(table.cluster_id("DefaultCluster", at), 7);
    }
    let elsewhere = GroupRoute { cluster: "other".to_owned(), ..group_in_cluster("b", 5) };
    table.register(elsewhere, TTL, now).unwrap();
}

#[test]
fn cluster_name_is_released_after_the_last_heartbeat() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group_in_cluster("b", 9), TTL, now).unwrap();
    let later = now + NAME_TTL;
    assert_eq!(table.register(group_in_cluster("a", 7), TTL, later), Ok(Accepted::Changed));
    assert!(table.unreachable_groups(later).is_empty());
    assert!(table.register(group_in_cluster("b", 9), TTL, later).is_err());
}

#[test]
fn invalid_routes_are_rejected() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let mut reject = |change: fn(&mut GroupRoute)| {
        let mut route = group("a", 1, 1, 1);
        change(&mut route);
        table.register(route, TTL, now).unwrap_err().to_string()
    };
    assert_eq!(
        reject(|route| route.broker_group.clear()),
        "the broker group or cluster name is empty"
    );
    assert_eq!(reject(|route| route.leader_id = 9), "the leader, node 9, is not among the members");
    assert_eq!(
        reject(|route| route.members[1].client_address = "nowhere".to_owned()),
        "the client address \"nowhere\" of node 2 is not host:port"
    );
    assert_eq!(
        reject(|route| route.topics[0].name = "a".repeat(300)),
        "the topic name has 300 bytes; at most 127 are allowed"
    );
    assert_eq!(
        reject(|route| route.topics[0].queue_count = 1_025),
        "1025 queues in topic demo exceed the limit of 1024"
    );
    assert_eq!(
        reject(|route| route.members = vec![RouteMember::default(); 16]),
        "the broker group has 16 members; the limit is 15"
    );
    assert_eq!(table.size(), (0, 0));
}

fn with_topics(name: &str, count: usize) -> GroupRoute {
    let topics = (0..count).map(|number| topic(&format!("t{number}"))).collect();
    GroupRoute { topics, ..group(name, 1, 1, 1) }
}

#[test]
fn limits_evict_newest_group_and_guarantee_a_minimum() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(with_topics("first", 1), TTL, now).unwrap();
    let later = now + Duration::from_secs(1);
    table.register(with_topics("greedy", TOPICS_MAX + TOPICS_GUARANTEED), TTL, later).unwrap();
    let later = later + Duration::from_secs(1);
    table.register(with_topics("small", TOPICS_GUARANTEED), TTL, later).unwrap();
    let error = table.register(with_topics("late", TOPICS_GUARANTEED + 1), TTL, later).unwrap_err();
    let expected = "topic limit exceeded: cannot add 201 topics to the 600000 of broker groups that \
                    registered earlier";
    assert_eq!(error.to_string(), expected);
    let grown = GroupRoute { revision: 2, ..with_topics("first", TOPICS_GUARANTEED + 1) };
    assert_eq!(table.register(grown, TTL, later), Ok(Accepted::NewTopics));
    assert_eq!(table.size(), (2, 2 * TOPICS_GUARANTEED + 1), "the greedy group must be evicted");
    assert_eq!(indexed(&table, "t0"), ["first", "small"]);

    let mut table = RouteTable::default();
    for number in 0..GROUPS_MAX {
        table.register(group(&format!("g{number}"), 1, 1, 1), TTL, now).unwrap();
    }
    let error = table.register(group("one-more", 1, 1, 1), TTL, now).unwrap_err();
    assert_eq!(error.to_string(), "broker group limit reached (1000 broker groups)");
    assert_eq!(table.register(group("g7", 2, 1, 1), TTL, now), Ok(Accepted::Changed));
}

#[test]
fn implausible_term_jump_is_rejected() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 3, 1, 1), TTL, now).unwrap();
    let error = table.register(group("a", u64::MAX, 2, 1), TTL, now).unwrap_err();
    assert_eq!(error.to_string(), format!("term {} is implausibly far ahead of term 3", u64::MAX));
    assert_eq!(table.register(group("a", 4, 1, 1), TTL, now), Ok(Accepted::Changed));
}

#[test]
fn route_response_includes_every_group_and_fits_client_limit() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    for number in 0..900 {
        let mut route = group(&format!("g{number}"), 1, 1, 1);
        route.topics[0].queue_count = QUEUES_MAX;
        table.register(route, TTL, now).unwrap();
    }
    let queues = table.message_queues(&demo(), Shape::OneAddress, None, now).unwrap();
    let bytes: usize = queues.iter().map(|queue| queue.encoded_len() + 4).sum();
    assert!(bytes < 4 << 20, "{bytes}");
    let brokers = queues.iter().filter_map(|queue| Some(queue.broker.as_ref()?.name.clone()));
    assert!(brokers.collect::<std::collections::BTreeSet<_>>().len() >= 900);
}

/// Returns the name of each group in a remoting route, and whether the group is unreachable.
fn placed(table: &RouteTable, topic: &str, now: Instant) -> Result<Vec<(String, bool)>, NoRoute> {
    let placements = table.placements(topic, now)?.into_iter();
    Ok(placements
        .map(|placed| (placed.route.broker_group.clone(), placed.is_unreachable))
        .collect())
}

#[test]
fn remoting_clients_get_routes_for_the_template_and_the_cluster_but_not_for_missing_topics() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group("a", 1, 1, 1), TTL, now).unwrap();
    assert_eq!(placed(&table, "TBW102", now), Err(NoRoute::UnknownTopic));
    let creates = GroupRoute { auto_create_topics: true, ..group("b", 1, 1, 1) };
    table.register(creates, TTL, now).unwrap();
    assert_eq!(placed(&table, "new", now), Err(NoRoute::UnknownTopic));
    assert_eq!(placed(&table, "other_REPLY_TOPIC", now), Err(NoRoute::UnknownTopic));
    assert_eq!(placed(&table, "TBW102", now), Ok(vec![("b".to_owned(), false)]));
    assert_eq!(placed(&table, "DefaultCluster", now).unwrap().len(), 2);
}

#[test]
fn remoting_route_keeps_the_queues_of_an_unreachable_group() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let topics = vec![topic("demo"), topic("deleted")];
    table.register(GroupRoute { topics, ..group("a", 1, 1, 1) }, TTL, now).unwrap();
    table.register(GroupRoute { is_draining: true, ..group("c", 1, 1, 1) }, TTL, now).unwrap();
    let later = now + TTL;
    let topics = vec![topic("demo"), RouteTopic { is_deleted: true, ..topic("deleted") }];
    table.register(GroupRoute { topics, ..group("b", 1, 1, 1) }, TTL, later).unwrap();
    // The draining group has stopped before its queues have moved.
    let outage = Ok(vec![("a".to_owned(), true), ("b".to_owned(), false), ("c".to_owned(), true)]);
    assert_eq!(placed(&table, "demo", later), outage);
    table.expire(later);
    assert_eq!(placed(&table, "demo", later), outage);
    assert_eq!(placed(&table, "deleted", later), Err(NoRoute::UnknownTopic));
    assert_eq!(placed(&table, "%RETRY%g", later), Ok(vec![("b".to_owned(), false)]));
}

#[test]
fn rejected_registration_evicts_no_group() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    table.register(group_in_cluster("b", 9), TTL, now).unwrap();
    let older = GroupRoute { leader_id: 99, ..group_in_cluster("a", 7) };
    assert!(matches!(table.register(older, TTL, now + NAME_TTL), Err(RegisterError::Malformed(_))));
    assert_eq!(table.list(now).len(), 1);

    let mut table = RouteTable::default();
    table.register(with_topics("first", 1), TTL, now).unwrap();
    let later = now + Duration::from_secs(1);
    table.register(with_topics("second", TOPICS_GUARANTEED + 1), TTL, later).unwrap();
    let too_many = with_topics("first", TOPICS_MAX + TOPICS_GUARANTEED + 1);
    assert!(matches!(table.register(too_many, TTL, later), Err(RegisterError::TooMany(_))));
    assert_eq!(table.list(later).len(), 2);
}

/// Returns the groups that the index lists for `topic`.
fn indexed(table: &RouteTable, topic: &str) -> Vec<String> {
    table.index.get(topic).iter().map(|listing| listing.group.to_string()).collect()
}

#[test]
fn index_shares_equal_entries_and_follows_the_stored_routes() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    for id in 1..=3 {
        table.register(member(id, 1, topic("demo")), TTL, now).unwrap();
    }
    let listings = table.index.get("demo");
    assert!(Arc::ptr_eq(&listings[0].topic, &listings[2].topic));
    let later = now + TTL;
    table.expire(later);
    assert_eq!(indexed(&table, "demo"), ["g1", "g2", "g3"]);
    // The first group returns without the topic, and its catalog no longer lists the third group.
    table.register(member(1, 2, topic("other")), TTL, later).unwrap();
    assert_eq!(indexed(&table, "demo"), ["g2"]);
    assert_eq!(indexed(&table, "other"), ["g1"]);
}

#[test]
fn topic_whose_groups_are_all_unreachable_is_not_created_elsewhere() {
    for is_draining in [false, true] {
        let mut table = RouteTable::default();
        let now = Instant::now();
        table.register(GroupRoute { is_draining, ..group("a", 1, 1, 1) }, TTL, now).unwrap();
        let later = now + TTL;
        let creates = GroupRoute { auto_create_topics: true, ..with_topics("b", 0) };
        table.register(creates, TTL, later).unwrap();
        table.expire(later);
        let queues = table.message_queues(&demo(), Shape::OneAddress, None, later);
        assert_eq!(queues, Err(NoRoute::Leaderless));
        assert_eq!(placed(&table, "demo", later), Err(NoRoute::Leaderless));
    }
}

#[test]
fn moving_ordered_topic_is_routed_only_to_its_target() {
    let with_fifo = |name: &str, term: u64| {
        let fifo = RouteTopic { message_types: vec![MessageType::Fifo.into()], ..topic("demo") };
        GroupRoute { topics: vec![fifo], ..group(name, term, 1, 1) }
    };
    for (source, target) in [("a", "b"), ("b", "a")] {
        let mut table = RouteTable::default();
        let now = Instant::now();
        table.register(with_fifo(source, 1), TTL, now).unwrap();
        table.register(with_fifo(target, 1), 2 * TTL, now).unwrap();
        table.register(with_fifo(source, 2), TTL, now).unwrap();
        assert_eq!(table.leaders(&demo(), now).unwrap().len(), 2);
        // The source's route expires while it still lists the topic.
        for at in [now, now + TTL] {
            table.expire(at);
            assert_eq!(placed(&table, "demo", at), Ok(vec![(target.to_owned(), false)]));
            assert_eq!(first_broker(&table, at), Some(format!("{target}-2")));
            assert_eq!(table.assignments(&demo(), Shape::OneAddress, None, at).unwrap().len(), 3);
            assert_eq!(table.ordered_placement("demo", at).unwrap().route.broker_group, target);
        }
    }
}

#[test]
fn promoted_standby_takes_the_name_at_once_and_keeps_it() {
    let mut table = RouteTable::default();
    let now = Instant::now();
    let old = GroupRoute { broker_group_id: 10, ..group("a", 7, 1, 1) };
    table.register(old.clone(), TTL, now).unwrap();
    let stranger = GroupRoute { broker_group_id: 12, ..group("a", 3, 2, 1) };
    assert!(table.register(stranger.clone(), TTL, now).is_err());
    let site = "west".to_owned();
    let succession =
        Succession { broker_group_id: 12, predecessor_id: 10, site, ..Default::default() };
    table.register(GroupRoute { succession: Some(succession), ..stranger }, TTL, now).unwrap();
    assert_eq!(first_broker(&table, now).as_deref(), Some("a-2"));
    assert_eq!(table.register(old, TTL, now), Err(RegisterError::Replaced("west".to_owned())));
}
