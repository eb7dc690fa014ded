//! Lite topics: subscription, expiry and trimming, and a property test against a reference model.
//!
//! A lite topic is a named queue that is created on demand within a parent topic. A cursor is a
//! consumer group's next offset to deliver in a queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::lite_start::{Empty, From};
use raftmq_proto::time::LogTime;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::state_machine::Apply;
use raftmq_state::command::{Command, NewMessage, Visibility};
use raftmq_state::{
    Applier, ApplyError, CommandReply, EMPTY_LITE_TOPIC_TTL_MS, FIRST_LITE_QUEUE_ID, LiteView,
    Popped, command,
};

use crate::replica::{Replica, commands};
use crate::setup;
use crate::setup::consumer_state;

/// Returns a replica in which topic 1 allows three lite topics, which expire after 100 ms of idle
/// time, and consumer group 1 allows two lite subscriptions per client.
fn lite_replica(exclusive: bool) -> Replica {
    let mut replica = Replica::new();
    let group = Command::CreateGroup(wire::CreateGroup {
        name: "g".to_owned(),
        settings: Some(wire::GroupSettings {
            max_attempts: Some(2),
            lite_subscriptions_max: Some(2),
            lite_exclusive: Some(exclusive),
            ..Default::default()
        }),
    });
    replica.apply(1, &[commands::lite_parent("t", 3), group]);
    replica
}

fn create(names: &[&str]) -> Command {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    Command::CreateLiteTopics(wire::CreateLiteTopics { topic_id: 1, names })
}

fn subscribe(
    client_id: &str,
    complete: bool,
    added: &[&str],
    removed: &[&str],
) -> wire::SubscribeLite {
    let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    wire::SubscribeLite {
        group_id: 1,
        topic_id: 1,
        client_id: client_id.to_owned(),
        complete,
        added: owned(added),
        removed: owned(removed),
        start: None,
    }
}

fn subscribe_add(client_id: &str, names: &[&str]) -> Command {
    Command::SubscribeLite(subscribe(client_id, false, names, &[]))
}

fn subscribe_all(client_id: &str, names: &[&str]) -> Command {
    Command::SubscribeLite(subscribe(client_id, true, names, &[]))
}

fn lite_topics(replica: &Replica) -> Vec<LiteView> {
    replica.state.read().view(&replica.store).lite_topics(TopicId(1))
}

fn queue_id(replica: &Replica, name: &str) -> QueueId {
    lite_topics(replica).into_iter().find(|lite| lite.name == name).unwrap().queue_id
}

fn send(replica: &mut Replica, time_ms: u64, name: &str, ids: &[&str]) {
    let queue_id = queue_id(replica, name);
    let message =
        |id: &&str| NewMessage { queue_id, message_group_hash: 7, ..commands::message(id) };
    setup::expect_sent(setup::apply_one(
        replica,
        time_ms,
        commands::send(ids.iter().map(message).collect()),
    ));
}

fn cursor(replica: &Replica, name: &str) -> u64 {
    let queue_id = queue_id(replica, name);
    let (_, progress) =
        consumer_state(replica).lite.into_iter().find(|entry| entry.0 == queue_id).unwrap();
    progress.next_offset.get()
}

fn members(replica: &Replica) -> Vec<(String, Vec<String>)> {
    let lite = lite_topics(replica);
    let name = |id: QueueId| lite.iter().find(|lite| lite.queue_id == id).unwrap().name.clone();
    let members = consumer_state(replica).lite_members.into_iter();
    members
        .map(|(client_id, queue_ids)| (client_id, queue_ids.into_iter().map(name).collect()))
        .collect()
}

fn pop(replica: &mut Replica, time_ms: u64, name: &str, part: wire::QueuePop) -> Vec<Popped> {
    let queue_id = queue_id(replica, name);
    let taken_message_groups = vec![7; part.taken.len()];
    setup::pop(
        replica,
        time_ms,
        wire::QueuePop { queue_id: queue_id.get(), taken_message_groups, ..part },
    )
}

fn expire(replica: &mut Replica, time_ms: u64, name: &str) -> u64 {
    let queue_ids = vec![queue_id(replica, name).get()];
    let command = Command::ExpireLiteTopics(wire::ExpireLiteTopics { topic_id: 1, queue_ids });
    match setup::apply_one(replica, time_ms, command) {
        CommandReply::Processed { count } => count,
        other => panic!("{other:?}"),
    }
}

#[test]
fn new_subscription_uses_start_position_or_resumes_from_cursor() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, create(&["a", "b"]));
    send(&mut replica, 3, "a", &["1", "2", "3"]);
    setup::apply_one(&mut replica, 4, subscribe_add("c", &["a"]));
    assert_eq!(cursor(&replica, "a"), 0, "messages sent before the subscription are kept");
    assert_eq!(pop(&mut replica, 5, "a", commands::new_messages(0, 2, &[0, 1])).len(), 2);
    setup::apply_one(&mut replica, 6, Command::SubscribeLite(subscribe("c", false, &[], &["a"])));
    setup::apply_one(&mut replica, 7, subscribe_add("d", &["a"]));
    assert_eq!(cursor(&replica, "a"), 2);
    for (from, expected_offset) in [
        (From::First(Empty {}), 0),
        (From::End(Empty {}), 3),
        (From::LastCount(1), 2),
        (From::LastCount(9), 0),
        (From::Offset(1), 1),
        (From::TimestampMs(4), 3),
        (From::TimestampMs(3), 0),
    ] {
        setup::apply_one(&mut replica, 8, subscribe_all("c", &[]));
        let start = Some(wire::LiteStart { from: Some(from) });
        let command = wire::SubscribeLite { start, ..subscribe("c", false, &["a"], &[]) };
        // `again` is applied when the client is already subscribed, so it must not move the cursor.
        let again = wire::LiteStart { from: Some(From::Offset(2)) };
        let again = wire::SubscribeLite { start: Some(again), ..command.clone() };
        setup::apply_one(&mut replica, 8, Command::SubscribeLite(command));
        setup::apply_one(&mut replica, 8, Command::SubscribeLite(again));
        assert_eq!(cursor(&replica, "a"), expected_offset, "{from:?}");
    }
    replica.reload();
    assert_eq!(cursor(&replica, "a"), 0);
    assert_eq!(members(&replica).len(), 2);
}

#[test]
fn command_exceeding_quota_is_rejected_atomically() {
    let mut replica = lite_replica(false);
    let expect_rejected = |reply| match reply {
        CommandReply::Rejected(rejection) => rejection,
        other => panic!("{other:?}"),
    };
    let reply = setup::apply_one(&mut replica, 2, subscribe_add("c", &["a", "b", "x"]));
    assert_eq!(expect_rejected(reply), ApplyError::TooManyLiteSubscriptions { count: 3, quota: 2 });
    assert!(lite_topics(&replica).is_empty(), "a rejected subscription creates no lite topic");
    setup::apply_one(&mut replica, 3, subscribe_add("c", &["a", "b"]));
    let reply = setup::apply_one(&mut replica, 4, subscribe_add("c", &["x"]));
    assert_eq!(expect_rejected(reply), ApplyError::TooManyLiteSubscriptions { count: 3, quota: 2 });
    // Swapping one subscription for another stays within the quota.
    let swap = Command::SubscribeLite(subscribe("c", false, &["x"], &["a"]));
    assert!(matches!(setup::apply_one(&mut replica, 5, swap), CommandReply::SubscribedLite { .. }));
    assert_eq!(members(&replica), [("c".to_owned(), vec!["b".to_owned(), "x".to_owned()])]);
    let reply = setup::apply_one(&mut replica, 6, create(&["a", "y"]));
    assert!(matches!(expect_rejected(reply), ApplyError::TooManyLiteTopics { quota: 3, .. }));
    let reply = setup::apply_one(&mut replica, 7, subscribe_add("d", &["y"]));
    assert!(matches!(expect_rejected(reply), ApplyError::TooManyLiteTopics { quota: 3, .. }));
}

#[test]
fn latest_subscriber_takes_over_exclusive_lite_topic() {
    let mut replica = lite_replica(true);
    setup::apply_one(&mut replica, 2, subscribe_add("c", &["a", "b"]));
    let reply = setup::apply_one(&mut replica, 3, subscribe_add("d", &["a"]));
    let displaced = vec![("c".into(), "a".to_owned())];
    assert_eq!(reply, CommandReply::SubscribedLite { displaced });
    let member = |client: &str, names: &[&str]| {
        (client.to_owned(), names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
    };
    assert_eq!(members(&replica), [member("c", &["b"]), member("d", &["a"])]);
    // Client `c` has not been notified of the takeover yet, so it resends its full subscription
    // list.
    setup::apply_one(&mut replica, 4, subscribe_all("c", &["a", "b"]));
    assert_eq!(members(&replica), [member("c", &["b"]), member("d", &["a"])]);
    setup::apply_one(&mut replica, 5, commands::release_client("d", 5));
    setup::apply_one(&mut replica, 6, subscribe_all("c", &["a", "b"]));
    assert_eq!(members(&replica), [member("c", &["a", "b"])]);
}

#[test]
fn client_with_many_subscriptions_is_released_in_batches() {
    const MANY: u32 = 2_500;
    let mut replica = Replica::new();
    let group = Command::CreateGroup(wire::CreateGroup {
        name: "g".to_owned(),
        settings: Some(wire::GroupSettings {
            lite_subscriptions_max: Some(MANY),
            ..Default::default()
        }),
    });
    replica.apply(1, &[commands::lite_parent("t", MANY), group]);
    let names: Vec<_> = (0..MANY).map(|number| number.to_string()).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    setup::apply_one(&mut replica, 2, subscribe_add("c", &names));
    for count in [1000, 1000, 500, 0] {
        let reply = setup::apply_one(&mut replica, 3, commands::release_client("c", 3));
        assert_eq!(reply, CommandReply::Processed { count });
    }
    assert!(members(&replica).is_empty());
}

#[test]
fn idle_lite_topic_expires_with_its_messages_and_cursors() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, subscribe_add("c", &["a", "b"]));
    send(&mut replica, 10, "a", &["1"]);
    pop(&mut replica, 11, "a", commands::new_messages(0, 1, &[0]));
    assert_eq!(expire(&mut replica, 1_000, "a"), 0, "the lite topic has a subscriber");
    setup::apply_one(&mut replica, 1_001, subscribe_all("c", &[]));
    send(&mut replica, 1_050, "a", &["2"]);
    assert_eq!(expire(&mut replica, 1_149, "a"), 0, "a send resets the idle time");
    replica.reload();
    assert_eq!(expire(&mut replica, 1_149, "a"), 0, "the idle time survives a restart");
    assert_eq!(expire(&mut replica, 1_150, "a"), 1);
    setup::apply_one(&mut replica, 1_151, subscribe_add("c", &["a"]));
    assert_eq!(cursor(&replica, "a"), 0);
    let lite = lite_topics(&replica);
    assert_eq!(lite.iter().map(|view| &*view.name).collect::<Vec<_>>(), ["b", "a"]);
    assert_eq!(lite[1].queue.max, QueueOffset(0), "the recreated lite topic must be empty");
    assert!(consumer_state(&replica).due.is_empty());
}

#[test]
fn commit_to_an_expired_lite_topic_is_rejected_and_keeps_the_timer() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, create(&["a"]));
    let half = NewMessage {
        queue_id: queue_id(&replica, "a"),
        visibility: Visibility::OnCommit(5_000),
        ..commands::message("x")
    };
    setup::expect_sent(setup::apply_one(&mut replica, 3, commands::send(vec![half])));
    assert_eq!(expire(&mut replica, 1_000, "a"), 1);

    let commit = commands::end_transaction("x", raftmq_proto::v2::TransactionResolution::Commit);
    let reply = setup::apply_one(&mut replica, 1_001, commit);
    assert!(matches!(reply, CommandReply::Rejected(ApplyError::LiteTopicGone)), "{reply:?}");
    let fired = setup::apply_one(&mut replica, 5_000, commands::fire_timers(5_000));
    assert_eq!(setup::expect_fired(fired).checks.len(), 1, "the transaction is still checked");
}

#[test]
fn parent_topic_cursor_survives_lite_topic_expiry() {
    let mut replica = lite_replica(false);
    replica.apply(
        2,
        &[commands::reset_offset(0), subscribe_add("c", &["a"]), subscribe_all("c", &[])],
    );
    assert_eq!(expire(&mut replica, 1_000, "a"), 1);
    let before = consumer_state(&replica);
    replica.reload();
    assert_eq!(consumer_state(&replica), before);
}

#[test]
fn empty_lite_topic_expires_after_default_ttl() {
    let mut replica = Replica::new();
    let topic = Command::CreateTopic(wire::CreateTopic {
        name: "t".to_owned(),
        settings: Some(wire::TopicSettings { message_types: vec![5], ..Default::default() }),
        ..Default::default()
    });
    replica.apply(1, &[topic, create(&["a", "b"])]);
    send(&mut replica, 2, "b", &["1"]);
    assert_eq!(expire(&mut replica, EMPTY_LITE_TOPIC_TTL_MS, "a"), 0);
    assert_eq!(expire(&mut replica, EMPTY_LITE_TOPIC_TTL_MS + 1, "a"), 1);
    assert_eq!(expire(&mut replica, u64::MAX / 2, "b"), 0, "lite topic b is not empty");
}

#[test]
fn trim_removes_only_old_messages_from_lite_topics() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, create(&["a", "b"]));
    send(&mut replica, 3, "a", &["1"]);
    send(&mut replica, 4, "b", &["2"]);
    send(&mut replica, 5, "a", &["3"]);
    let last = replica.applied.position.unwrap().index;
    // The trim removes the messages stored before log index `last`. It keeps message 3, and message
    // 4, which is in the same log entry as the trim.
    let fresh = NewMessage { queue_id: queue_id(&replica, "b"), ..commands::message("4") };
    replica.apply(6, &[commands::send(vec![fresh]), commands::trim(last)]);
    let bounds = |replica: &Replica| {
        let lite = lite_topics(replica).into_iter();
        lite.map(|view| (view.queue.min.get(), view.queue.max.get(), view.queue.messages.len()))
            .collect::<Vec<_>>()
    };
    assert_eq!(bounds(&replica), [(1, 2, 1), (1, 2, 1)]);
    replica.apply(7, &[commands::trim(last + 2)]);
    assert_eq!(bounds(&replica), [(2, 2, 0), (2, 2, 0)]);
    let before = lite_topics(&replica);
    replica.reload();
    assert_eq!(lite_topics(&replica), before, "last send times must also survive");
}

#[test]
fn message_without_subscriber_is_never_due_for_redelivery() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, subscribe_add("c", &["a"]));
    send(&mut replica, 3, "a", &["1"]);
    pop(&mut replica, 4, "a", commands::new_messages(0, 1, &[0]));
    assert_eq!(consumer_state(&replica).due.len(), 1);
    setup::apply_one(&mut replica, 5, subscribe_all("c", &[]));
    assert!(consumer_state(&replica).due.is_empty());
    replica.reload();
    assert!(consumer_state(&replica).due.is_empty());
    setup::apply_one(&mut replica, 6, subscribe_add("d", &["a"]));
    assert_eq!(consumer_state(&replica).due.len(), 1);
}

/// A delivery is abandoned when the client that held it is gone. Without the wakeup, subscribers
/// would find the message only at the leader's next periodic scan, up to 10 s later.
#[test]
fn abandoned_or_released_message_wakes_subscribers() {
    assert_wakes_subscribers(|popped| {
        let abandoned = vec![commands::receipt(&popped[0])];
        Command::Renew(wire::Renew { abandoned, ..Default::default() })
    });
    assert_wakes_subscribers(|popped| commands::release(popped, &[]));
}

/// Asserts that the command which `give_up` returns for a delivery wakes its lite topic.
fn assert_wakes_subscribers(give_up: impl FnOnce(&[Popped]) -> Command) {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, subscribe_add("c", &["a"]));
    send(&mut replica, 3, "a", &["1"]);
    let queue_id = queue_id(&replica, "a");
    let part = wire::QueuePop {
        queue_id: queue_id.get(),
        taken_message_groups: vec![7],
        ..commands::new_messages(0, 1, &[0])
    };
    let pop_command =
        wire::Pop { renew_client_id: "gone".to_owned(), ..commands::pop(1_000, vec![part]) };
    let popped = setup::expect_popped(setup::apply_one(&mut replica, 4, Command::Pop(pop_command)));

    let (wake, woken) = mpsc::channel();
    let wake = move |_: &[TopicQueue], lite: &[TopicQueue]| wake.send(lite.to_vec()).unwrap();
    let mut applier = Applier::new(replica.state.clone(), Box::new(wake));
    let commands = [command::encode(&give_up(&popped))];
    let body = command::encode_entry(command::Time::unstepped(LogTime(5_000)), &commands);
    let position = LogPosition { term: 1, index: replica.next_index() };
    let batch = replica.store.batch(replica.applied.state_hash);
    let mut write = |batch| {
        replica.store.write(batch, position).unwrap();
    };
    applier.apply(position, &body, &replica.store, batch, &mut write);
    applier.on_batch_applied();
    assert_eq!(woken.recv().unwrap(), [TopicQueue::new(TopicId(1), queue_id)]);
}

#[test]
fn suspended_delivery_does_not_count_as_attempt() {
    let mut replica = lite_replica(false);
    setup::apply_one(&mut replica, 2, subscribe_add("c", &["a"]));
    send(&mut replica, 3, "a", &["1"]);
    let mut popped = pop(&mut replica, 4, "a", commands::new_messages(0, 1, &[0]));
    for (time_ms, suspended, attempt) in [(10, true, 1), (20, true, 1), (30, false, 2)] {
        let receipt = Some(commands::receipt(&popped[0]));
        let change = wire::ChangeInvisible {
            receipt,
            visible_at_ms: time_ms,
            suspended,
            undelivered: false,
        };
        setup::apply_one(&mut replica, time_ms, Command::ChangeInvisible(change));
        popped = pop(&mut replica, time_ms + 1, "a", commands::redeliveries(&[0]));
        assert_eq!(popped[0].attempt, attempt);
    }
}

#[test]
fn lite_commands_on_non_lite_topic_are_rejected() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    for command in [create(&["a"]), subscribe_add("c", &["a"])] {
        let reply = setup::apply_one(&mut replica, 2, command);
        assert_eq!(reply, CommandReply::Rejected(ApplyError::NotLite("t".to_owned())));
    }
    let message = NewMessage { queue_id: FIRST_LITE_QUEUE_ID, ..commands::message("1") };
    let reply = setup::apply_one(&mut replica, 3, commands::send(vec![message]));
    assert_eq!(reply, CommandReply::Rejected(ApplyError::LiteTopicGone));
}

/// One step of the property test.
#[derive(Clone, Debug)]
enum Action {
    Send(usize),
    Subscribe {
        client: usize,
        names: Vec<usize>,
        complete: bool,
        remove: Vec<usize>,
    },
    /// Pops, in order, every message that is deliverable to a client.
    Pop(usize),
    Ack(usize),
    /// Advances the clock. The invisible time is 50 ms, and idle lite topics expire after 100 ms.
    Wait(u64),
    Expire(usize),
    Trim,
    Leave(usize),
    Restart,
}

fn actions() -> impl Strategy<Value = Action> {
    let names = || prop::collection::vec(0..4usize, 0..3);
    prop_oneof![
        6 => (0..4usize).prop_map(Action::Send),
        3 => (0..2usize, names(), any::<bool>(), names()).prop_map(
            |(client, names, complete, remove)| Action::Subscribe { client, names, complete, remove }),
        6 => (0..2usize).prop_map(Action::Pop),
        5 => (0..6usize).prop_map(Action::Ack),
        2 => (0..80u64).prop_map(Action::Wait),
        1 => (0..4usize).prop_map(Action::Expire),
        1 => Just(Action::Trim),
        1 => (0..2usize).prop_map(Action::Leave),
        2 => Just(Action::Restart),
    ]
}

/// The reference model of one lite topic.
#[derive(Clone, Debug, Default)]
struct LiteTopicModel {
    /// Messages by offset.
    messages: BTreeMap<u64, String>,
    end: u64,
    next_offset: Option<u64>,
    /// The visibility deadline and attempt number of each in-flight message, by offset.
    inflight: BTreeMap<u64, (u64, u32)>,
    last_active_ms: u64,
}

const NAMES: [&str; 4] = ["l0", "l1", "l2", "l3"];
const CLIENTS: [&str; 2] = ["c", "d"];
const LITE_TOPICS_MAX: usize = 3;
const SUBSCRIPTIONS_MAX: usize = 2;

#[derive(Debug, Default)]
struct Model {
    lite: BTreeMap<&'static str, LiteTopicModel>,
    subscriptions: BTreeMap<&'static str, BTreeSet<&'static str>>,
    now: u64,
}

impl Model {
    fn subscribe(
        &mut self,
        client: &'static str,
        names: &[&'static str],
        complete: bool,
        remove: &[&'static str],
    ) {
        let subscribed = self.subscriptions.get(client).cloned().unwrap_or_default();
        let mut wanted = if complete { BTreeSet::new() } else { subscribed.clone() };
        wanted.retain(|name| !remove.contains(name));
        wanted.extend(names);
        let new = names.iter().copied().collect::<BTreeSet<_>>();
        let new = new.iter().filter(|name| !self.lite.contains_key(*name)).count();
        let too_many = wanted.len() > SUBSCRIPTIONS_MAX && wanted.len() > subscribed.len();
        if too_many || (new > 0 && self.lite.len() + new > LITE_TOPICS_MAX) {
            return;
        }
        for name in &wanted {
            let now = self.now;
            let lite = self.lite.entry(name).or_insert_with(|| LiteTopicModel {
                last_active_ms: now,
                ..LiteTopicModel::default()
            });
            let first = lite.messages.keys().next().copied().unwrap_or(lite.end);
            lite.next_offset.get_or_insert(first);
        }
        self.subscriptions.insert(client, wanted);
    }

    fn is_subscribed(&self, name: &str) -> bool {
        self.subscriptions.values().any(|subscribed| subscribed.contains(name))
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    /// Delivery order, cursors, quotas, subscription changes and expiry match the reference model,
    /// with restarts at arbitrary points.
    #[test]
    fn lite_topics_match_reference_model(actions in prop::collection::vec(actions(), 1..60)) {
        let mut replica = lite_replica(false);
        let mut model = Model { now: 10, ..Model::default() };
        let mut unacked: Vec<(&'static str, Popped)> = Vec::new();
        let mut sent = 0;
        for action in actions {
            model.now += 1;
            let now = model.now;
            match action {
                Action::Wait(ms) => model.now += ms,
                Action::Restart => replica.reload(),
                Action::Send(index) => {
                    let name = NAMES[index];
                    let has_capacity = model.lite.contains_key(name) || model.lite.len() < LITE_TOPICS_MAX;
                    setup::apply_one(&mut replica, now, create(&[name]));
                    if !has_capacity {
                        continue;
                    }
                    sent += 1;
                    let id = format!("m{sent}");
                    send(&mut replica, now, name, &[&id]);
                    let lite = model.lite.entry(name).or_default();
                    lite.messages.insert(lite.end, id);
                    lite.end += 1;
                    lite.last_active_ms = now;
                }
                Action::Subscribe { client, names, complete, remove } => {
                    let names: Vec<_> = names.into_iter().map(|index| NAMES[index]).collect();
                    let remove: Vec<_> = remove.into_iter().map(|index| NAMES[index]).collect();
                    let command = subscribe(CLIENTS[client], complete, &names, &remove);
                    setup::apply_one(&mut replica, now, Command::SubscribeLite(command));
                    model.subscribe(CLIENTS[client], &names, complete, &remove);
                }
                Action::Leave(client) => {
                    setup::apply_one(&mut replica, now, commands::release_client(CLIENTS[client], now));
                    model.subscriptions.remove(CLIENTS[client]);
                }
                Action::Pop(client) => {
                    for name in model.subscriptions.get(CLIENTS[client]).cloned().unwrap_or_default() {
                        let lite = model.lite.get_mut(name).unwrap();
                        let expired: Vec<u64> =
                            lite.inflight.iter().take_while(|(_, (visible_at_ms, _))| *visible_at_ms <= now).map(|entry| *entry.0).collect();
                        let next = lite.next_offset.unwrap();
                        let part = if lite.inflight.is_empty() {commands::new_messages(
                                next, lite.end, &lite.messages.range(next..).map(|entry| *entry.0).collect::<Vec<_>>())
} else {commands::redeliveries(&expired)
};
                        let queue_id = queue_id(&replica, name);
                        let taken_message_groups = vec![7; part.taken.len()];
                        let part = wire::QueuePop { queue_id: queue_id.get(), taken_message_groups, ..part };
                        let pop_command = Command::Pop(commands::pop(now + 50, vec![part]));
                        let popped = setup::expect_popped(setup::apply_one(&mut replica, now, pop_command));
                        let expected: Vec<(u64, u32)> = if lite.inflight.is_empty() {lite.messages.range(next..).map(|entry| (*entry.0, 1)).collect()
} else {expired.iter().map(|offset| (*offset, lite.inflight[offset].1 + 1)).collect()
};
                        let actual: Vec<_> = popped.iter().map(|message| (message.offset.get(), message.attempt)).collect();
                        prop_assert_eq!(&actual, &expected);
                        lite.next_offset = Some(if lite.inflight.is_empty() { lite.end } else { next });
                        lite.inflight.extend(expected.iter().map(|(offset, attempt)| (*offset, (now + 50, *attempt))));
                        unacked.extend(popped.into_iter().map(|message| (name, message)));
                    }
                }
                Action::Ack(index) if !unacked.is_empty() => {
                    let (name, popped) = unacked.swap_remove(index % unacked.len());
                    let reply = setup::apply_one(&mut replica, now, commands::ack(&popped));
                    let lite = model.lite.get_mut(name);
                    let inflight = lite.as_ref().and_then(|lite_topic| lite_topic.inflight.get(&popped.offset.get())).copied();
                    let is_current = matches!(inflight, Some((visible_at_ms, attempt)) if visible_at_ms > now && attempt == popped.attempt);
                    if let (true, Some(lite)) = (is_current, lite) {
                        lite.inflight.remove(&popped.offset.get());
                    }
                    // The ack also succeeds if the message is already consumed or its lite topic no
                    // longer exists.
                    prop_assert_eq!(reply == CommandReply::Done, is_current || inflight.is_none());
                }
                Action::Ack(_) => (),
                Action::Expire(index) => {
                    let name = NAMES[index];
                    let Some(lite) = model.lite.get(name) else { continue };
                    let idle = !model.is_subscribed(name) && now - lite.last_active_ms >= 100;
                    prop_assert_eq!(expire(&mut replica, now, name), u64::from(idle));
                    if idle {
                        model.lite.remove(name);
                        unacked.retain(|(lite_name, _)| *lite_name != name);
                    }
                }
                Action::Trim => {
                    let next = replica.next_index();
                    if model.lite.values().any(|lite| !lite.inflight.is_empty()) {
                        continue;
                    }
                    setup::apply_one(&mut replica, now, commands::trim(next));
                    for lite in model.lite.values_mut() {
                        lite.messages.clear();
                        lite.next_offset = lite.next_offset.map(|_| lite.end);
                    }
                }
            }
            let views = lite_topics(&replica);
            prop_assert_eq!(views.len(), model.lite.len());
            for view in views {
                let lite = &model.lite[&*view.name];
                let messages: Vec<_> = view.queue.messages.iter().map(|(offset, entry)| (offset.get(), replica.read(entry))).collect();
                prop_assert_eq!(messages, Vec::from_iter(lite.messages.clone()));
                prop_assert_eq!((view.queue.max.get(), view.touched_at.get()), (lite.end, lite.last_active_ms));
            }
        }
    }
}
