//! The cost of an operation must not grow with the number of consumer groups, clients or in-flight
//! messages. Most cases time an operation on a small and on a large state, and compare the two. The
//! others check that expensive requests do not starve sends.
//!
//! Run with `make bench SUITE=limits PARTS=complexity`.

#![allow(clippy::unwrap_used, reason = "tests should panic on failure")]
#![allow(missing_docs)]

#[path = "../tests/cluster/mod.rs"]
mod cluster;
#[path = "../state/tests/replica/mod.rs"]
mod replica;

use std::iter;
use std::time::{Duration, Instant};

use cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource};
use raftmq_env::time;
use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::{raftmq as wire, v2};
use raftmq_state::CommandReply;
use raftmq_state::command::{Command, NewMessage};
use replica::{Replica, commands};
use tokio::task::JoinSet;
use tonic::transport::Channel;

/// Applies one entry and returns the elapsed time. Panics if a command is rejected.
fn apply(replica: &mut Replica, commands: impl IntoIterator<Item = Command>) -> Duration {
    let commands = Vec::from_iter(commands);
    let begin = Instant::now();
    let replies = replica.apply(1, &commands);
    let elapsed = begin.elapsed();
    let rejected = replies.iter().find(|reply| matches!(reply, CommandReply::Rejected(_)));
    assert!(rejected.is_none(), "{rejected:?}");
    elapsed
}

/// Asserts that `operation` is less than five times slower on the large replica than on the small
/// one. The runs alternate, so that background load affects both, and repeat to filter out noise.
fn assert_constant_cost(mut replicas: [Replica; 2], operation: impl Fn(&mut Replica) -> Duration) {
    let mut fastest = [Duration::MAX; 2];
    for round in 1..=20 {
        for (replica, fastest) in replicas.iter_mut().zip(&mut fastest) {
            *fastest = operation(replica).min(*fastest);
        }
        let [few, many] = fastest;
        if round >= 3 && many < 5 * few {
            return;
        }
    }
    panic!("cost grows with the state; fastest times (small, large): {fastest:?}");
}

#[test]
fn trim_cost_is_independent_of_consumers_of_other_topics() {
    const QUEUES: u32 = 1000;
    const OTHER_TOPICS: u32 = 200;
    let replicas = [0, 250].map(|groups: u32| {
        let mut replica = Replica::new();
        let others = (0..OTHER_TOPICS).map(|number| commands::topic(&format!("t-{number}"), 1));
        apply(&mut replica, iter::once(commands::topic("t", QUEUES)).chain(others));
        for group_id in 1..=groups {
            let group = commands::group(&format!("g-{group_id}"), 1);
            let begin =
                |topic_id| Command::Pop(wire::Pop { group_id, topic_id, ..Default::default() });
            apply(&mut replica, iter::once(group).chain((2..2 + OTHER_TOPICS).map(begin)));
        }
        replica
    });
    assert_constant_cost(replicas, |replica| {
        let index = replica.next_index();
        let message = |queue_id| {
            let id = format!("{index}-{queue_id}");
            NewMessage { queue_id: QueueId(queue_id), ..commands::message(&id) }
        };
        apply(replica, [commands::send((0..QUEUES).map(message).collect())]);
        apply(replica, [commands::trim(index + 1)])
    });
}

/// Applies a command for each number from 1 to `count`.
fn apply_each(replica: &mut Replica, count: u32, command: impl Fn(u32) -> Command) {
    for numbers in (1..=count).collect::<Vec<_>>().chunks(1000) {
        apply(replica, numbers.iter().copied().map(&command));
    }
}

fn subscribe(group_id: u32, topic_id: u32) -> Command {
    let subscription = Some(wire::FilterExpression::default());
    Command::AddFilter(wire::AddFilter {
        group_id,
        topic_id,
        subscription,
        from_first: false,
        keeps_cursors: false,
    })
}

fn delete_topic(name: &str) -> Command {
    Command::DeleteTopic(wire::DeleteTopic { name: name.to_owned(), ..Default::default() })
}

fn delete_group(name: &str) -> Command {
    Command::DeleteGroup(wire::DeleteGroup { name: name.to_owned() })
}

/// Asserts that the CPU time of `delete` grows less than fourfold when `fill` adds ten times as
/// many items. The next log entry is timed too, because later entries continue the cleanup.
fn assert_constant_delete_cost(delete: &Command, fill: impl Fn(&mut Replica, u32)) {
    let measure = |count: u32| {
        let mut replica = Replica::new();
        fill(&mut replica, count);
        let begin = time::thread_cpu_time();
        apply(&mut replica, [delete.clone()]);
        apply(&mut replica, [Command::Renew(wire::Renew::default())]);
        time::thread_cpu_time().saturating_sub(begin)
    };
    // Short measurements are noisy, so allow several attempts.
    let mut times = Vec::new();
    let is_same = (0..5).any(|_| {
        let [few, many] = [1000, 10_000].map(measure);
        times.push((few, many));
        many < 4 * few
    });
    assert!(is_same, "cost grows with the state; times (small, large): {times:?}");
}

#[test]
fn deleting_a_topic_costs_the_same_with_many_groups() {
    assert_constant_delete_cost(&delete_topic("t"), |replica, count| {
        apply(replica, [commands::topic("t", 1)]);
        apply_each(replica, count, |id| commands::group(&format!("g-{id}"), 1));
        apply_each(replica, count, |id| subscribe(id, 1));
    });
}

#[test]
fn deleting_a_group_costs_the_same_with_many_topics() {
    assert_constant_delete_cost(&delete_group("g"), |replica, count| {
        apply(replica, [commands::group("g", 1)]);
        apply_each(replica, count, |id| commands::topic(&format!("t-{id}"), 1));
        apply_each(replica, count, |id| subscribe(1, id));
    });
}

#[test]
fn deleting_a_topic_costs_the_same_with_many_lite_topics_and_subscribers() {
    assert_constant_delete_cost(&delete_topic("t"), |replica, count| {
        apply(replica, [commands::lite_parent("t", 2 * count), commands::group("g", 1)]);
        apply_each(replica, 2 * count, |number| {
            Command::SubscribeLite(wire::SubscribeLite {
                group_id: 1,
                topic_id: 1,
                client_id: format!("c-{number}"),
                added: vec![number.to_string()],
                ..Default::default()
            })
        });
    });
}

/// Deleting consumer groups must not leave many range tombstones, because RocksDB sorts all of them
/// again on the first read after each range deletion.
#[test]
fn deleted_consumer_groups_do_not_slow_later_entries() {
    const TOPICS: u32 = 300;
    let replicas = [0, 20].map(|groups| {
        let mut replica = Replica::new();
        apply_each(&mut replica, TOPICS, |id| commands::topic(&format!("t-{id}"), 1));
        for group_id in 1..=groups {
            apply(&mut replica, [commands::group(&format!("g-{group_id}"), 1)]);
            apply_each(&mut replica, TOPICS, |topic_id| subscribe(group_id, topic_id));
        }
        for group_id in 1..=groups {
            apply(&mut replica, [delete_group(&format!("g-{group_id}"))]);
        }
        replica
    });
    assert_constant_cost(replicas, |replica| {
        let round = |_| {
            let message = commands::message(&replica.next_index().to_string());
            apply(replica, [commands::topic("gone", 1)])
                + apply(replica, [delete_topic("gone")])
                + apply(replica, [commands::send(vec![message])])
        };
        (0..30).map(round).sum()
    });
}

/// Returns a replica with `count` messages in one queue.
fn with_messages(count: u64) -> Replica {
    let mut replica = Replica::new();
    apply(&mut replica, [commands::topic("t", 1), commands::group("g", 1)]);
    apply(&mut replica, [commands::send_many(count)]);
    replica
}

/// Pops all messages. If `client_id` is not empty, the deliveries are tied to that client, and are
/// released when it exits.
fn pop_all(replica: &mut Replica, client_id: &str) {
    let count = replica.state.read().view(&replica.store).queues(TopicId(1))[0].max.get();
    let part = commands::new_messages(0, count, &(0..count).collect::<Vec<_>>());
    let renew_client_id = client_id.to_owned();
    let pop = wire::Pop { renew_client_id, ..commands::pop(1000, vec![part]) };
    apply(replica, [Command::Pop(pop)]);
}

/// Returns a replica with `count` messages in flight.
fn with_in_flight(count: u64, client_id: &str) -> Replica {
    let mut replica = with_messages(count);
    pop_all(&mut replica, client_id);
    replica
}

#[test]
fn a_reset_costs_the_same_with_many_messages_in_flight() {
    // The deliveries that a reset discards are freed incrementally, a limited number per log entry.
    // Both sizes reach that limit, so both replicas free equally many.
    let replicas = [1000, 20_000].map(with_messages);
    assert_constant_cost(replicas, |replica| {
        pop_all(replica, "stays");
        apply(replica, [commands::reset_offset(0)])
    });
}

#[test]
fn changing_max_attempts_costs_the_same_with_many_messages_in_flight() {
    assert_constant_cost([1, 20_000].map(|count| with_in_flight(count, "")), |replica| {
        let update = |number: u32| {
            let name = "g".to_owned();
            let max_attempts = Some(1 + number % 2);
            Command::UpdateGroup(wire::UpdateGroup {
                name,
                settings: Some(wire::GroupSettings { max_attempts, ..Default::default() }),
            })
        };
        apply(replica, (0..1000).map(update))
    });
}

#[test]
fn client_exit_costs_the_same_with_many_messages_in_flight() {
    assert_constant_cost([1, 20_000].map(|count| with_in_flight(count, "stays")), |replica| {
        let leave = |number: u32| commands::release_client(&format!("leaves-{number}"), 1);
        apply(replica, (0..1000).map(leave))
    });
}

#[test]
fn client_exit_after_a_reset_costs_the_same_with_many_deliveries() {
    // The deliveries that a reset discards are freed incrementally, a limited number per log entry.
    // Both sizes exceed that limit, so some remain when the client exits.
    assert_constant_cost([2000, 20_000].map(with_messages), |replica| {
        pop_all(replica, "leaves");
        apply(replica, [commands::reset_offset(0)]);
        let leave = |_: u32| commands::release_client("leaves", 1);
        apply(replica, (0..1000).map(leave))
    });
}

#[test]
fn startup_cost_is_independent_of_deleted_messages() {
    let replicas = [1, 64].map(|count| {
        let mut replica = Replica::new();
        apply(&mut replica, [commands::topic("t", 1)]);
        for _ in 0..500 {
            let index = replica.next_index();
            let message = |number: u64| commands::message(&format!("{index}-{number}"));
            apply(&mut replica, [commands::send((0..count).map(message).collect())]);
            apply(&mut replica, [commands::trim(index + 1)]);
        }
        replica
    });
    assert_constant_cost(replicas, |replica| {
        let begin = Instant::now();
        replica.reload();
        begin.elapsed()
    });
}

/// Sends messages to topic `t` sequentially.
struct Sender {
    client: MessagingServiceClient<Channel>,
    sent: u64,
}

impl Sender {
    async fn new(cluster: &Cluster) -> Self {
        cluster.create_topic_and_group("t", "g").await;
        Self { client: cluster.client(0).await, sent: 0 }
    }

    /// Sends for one second and returns the number of messages sent.
    async fn rate(&mut self) -> u64 {
        let begin = Instant::now();
        let before = self.sent;
        while begin.elapsed() < Duration::from_secs(1) {
            let messages = vec![message("t", &self.sent.to_string(), "body")];
            let response = cluster::send(&mut self.client, messages).await;
            assert_eq!(code(&response.status), Code::Ok);
            self.sent += 1;
        }
        self.sent - before
    }

    /// Asserts that the send rate reaches a fifth of the idle rate `baseline` within 10 s.
    async fn assert_keeps_up(&mut self, baseline: u64) {
        let mut best = 0;
        for _ in 0..10 {
            best = self.rate().await.max(best);
            if 5 * best >= baseline {
                return;
            }
        }
        panic!("send rate fell to {best} messages/s from a baseline of {baseline}");
    }
}

/// Scrapes the metrics endpoint. Returns the number of (consumer group, topic) pairs reported.
async fn scrape(cluster: &Cluster) -> usize {
    let page = cluster.http_get(0, "/metrics").await;
    page.lines().filter(|line| line.starts_with("rocketmq_consumer_ready_messages{")).count()
}

#[tokio::test(flavor = "multi_thread")]
async fn scrapes_with_many_subscriptions_do_not_stop_sends() {
    /// The number of topics, and of consumer groups that each consume all topics.
    const MANY: usize = 44;
    let cluster = Cluster::start(1).await;
    let mut sender = Sender::new(&cluster).await;
    for number in 0..MANY {
        cluster.create_topic_and_group(&format!("t-{number}"), &format!("g-{number}")).await;
    }
    for number in 0..MANY {
        let topic = format!("t-{number}");
        let receives = (0..MANY).map(|number| {
            let mut client = sender.client.clone();
            let topic = topic.clone();
            let group = format!("g-{number}");
            async move { cluster::receive(&mut client, &topic, &group, Duration::ZERO).await }
        });
        futures::future::join_all(receives).await;
        // Give every consumer group a backlog.
        let messages = (0..8).map(|id| message(&topic, &id.to_string(), "body")).collect();
        cluster::send(&mut sender.client, messages).await;
    }
    let baseline = sender.rate().await;
    let scrapes = async { while scrape(&cluster).await == MANY * MANY {} };
    tokio::select! {
        () = sender.assert_keeps_up(baseline) => (),
        () = scrapes => panic!("the scrape is missing consumer metrics"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_pulls_of_one_group_wait_and_do_not_slow_sends() {
    let cluster = Cluster::start(1).await;
    let mut sender = Sender::new(&cluster).await;
    let baseline = sender.rate().await;
    let client = cluster.client(0).await;
    let mut waiting = JoinSet::new();
    cluster.create_topic_and_group("quiet", "readers").await;
    // A group may have any number of broadcasting consumers, and each long polls every queue.
    for _ in 0..2000 {
        let pull = v2::PullMessageRequest {
            group: Some(resource("readers")),
            message_queue: Some(v2::MessageQueue {
                topic: Some(resource("quiet")),
                ..Default::default()
            }),
            batch_size: 32,
            long_polling_timeout: prost_types::Duration::try_from(TEST_TIMEOUT).ok(),
            ..Default::default()
        };
        let mut client = client.clone();
        let pull = request(pull, TEST_TIMEOUT);
        waiting.spawn(async move { client.pull_message(pull).await.is_ok() });
    }
    // Wait for all pulls to reach the broker.
    tokio::time::sleep(Duration::from_secs(2)).await;
    sender.assert_keeps_up(baseline).await;
    assert!(waiting.try_join_next().is_none(), "a pull did not wait");
}

#[tokio::test(flavor = "multi_thread")]
async fn expensive_sql_filters_do_not_stop_sends() {
    let cluster = Cluster::start(1).await;
    let mut sender = Sender::new(&cluster).await;
    let baseline = sender.rate().await;
    cluster.create_topic_and_group("long", "g-long").await;
    for part in 0..16 {
        let long = |number: u32| v2::Message {
            user_properties: [("p".to_owned(), "a".repeat(30_000))].into(),
            ..message("long", &format!("{part}-{number}"), "body")
        };
        let response = cluster::send(&mut sender.client, (0..25).map(long).collect()).await;
        assert_eq!(code(&response.status), Code::Ok);
    }
    // This filter never matches, and takes milliseconds to evaluate for each message.
    let expression = ["p CONTAINS 'aab'"; 700].join(" OR ");
    let mut waiting = JoinSet::new();
    for number in 0..4 {
        let group = format!("g-{number}");
        cluster.create_topic_and_group(&format!("t-{number}"), &group).await;
        let receive = v2::ReceiveMessageRequest {
            group: Some(resource(&group)),
            message_queue: Some(v2::MessageQueue {
                topic: Some(resource("long")),
                ..Default::default()
            }),
            filter_expression: Some(v2::FilterExpression {
                r#type: v2::FilterType::Sql.into(),
                expression: expression.clone(),
            }),
            batch_size: 32,
            auto_renew: true,
            long_polling_timeout: prost_types::Duration::try_from(TEST_TIMEOUT).ok(),
            ..Default::default()
        };
        let mut client = sender.client.clone();
        let receive = request(receive, TEST_TIMEOUT);
        waiting.spawn(async move {
            let mut parts = client.receive_message(receive).await.unwrap().into_inner();
            while parts.message().await.unwrap().is_some() {}
        });
    }
    sender.assert_keeps_up(baseline).await;
    assert!(waiting.try_join_next().is_none(), "a receive ended before scanning all messages");
}
