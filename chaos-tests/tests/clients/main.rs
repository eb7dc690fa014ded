//! Compatibility tests that run the official gRPC and remoting clients, in every relevant version.
//!
//! A scenario is an async function that runs once for each client that supports it, as the test
//! `<client>_<scenario>`. It controls the client through a `Driver`, which is a child process that
//! executes JSON commands and reports each received message as an event.
//!
//! Scenarios run concurrently on a shared cluster of three brokers, and each uses separate topics
//! and groups. Most clients use one driver process for all scenarios.
//! `chaos-tests/clients/README.md` must have a table row for each scenario, which a test checks.
//!
//! If `MOVE_TOPICS` is set, the cluster has three broker groups, between which `moves` moves the
//! topics. The scenarios must pass with both kinds of cluster.
//!
//! The tests of AMQP clients, in `jms`, have their own clusters.

mod cross;
mod deliver;
mod failover;
mod jms;
mod lite;
mod members;
mod moves;
mod order;
mod produce;
mod queues;
mod reject;
mod tools;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use libtest_mimic::{Arguments, Trial};
use raftmq_chaos_tests::driver::{Client, Driver, EVENT_TIMEOUT, sorted_bodies};
use raftmq_proto::v2::{DeadLetterQueue, Message, MessageType};
use raftmq_proto::{names, raftmq as wire};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use crate::moves::Mover;

/// Broker flags that start transaction checks within seconds, and create consumer groups
/// automatically, as remoting clients expect. No node of the shared cluster fails, so its election
/// timeouts are long enough that a stall of the machine does not replace the leader.
const BROKER_OPTIONS: [&str; 5] = [
    "--transaction-timeout=5s",
    "--transaction-check-interval=1s",
    "--auto-create-groups=true",
    "--election-timeout-min=3s",
    "--election-timeout-max=4s",
];

/// The prefix of the topics that only load the classes of a client.
const WARM_UP_PREFIX: &str = "first-";
/// The default number of concurrent scenarios. Most scenarios spend most of their time waiting.
const CONCURRENT_SCENARIOS: usize = 8;
/// The time after which a scenario counts as hung. The longest one takes a minute, but some
/// scenario bodies take a lock of their own, and so also wait for their runs with other clients.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(600);

/// The scenarios that measure how long clients wait when a consumer or a broker joins or leaves.
/// They are ignored by default. The `client-waits` job of `make extended` runs them, one at a time.
const MEASURED: [&str; 5] = [
    "queues_are_rebalanced_within_a_second",
    "fifo_sends_survive_a_leader_kill",
    "fifo_sends_survive_a_follower_kill",
    "sends_and_consumers_survive_leader_kills",
    "dead_leaders_queues_are_read_after_a_route_refresh",
];

/// The scenarios that are skipped for a client, with the reason that
/// `chaos-tests/clients/README.md` shows.
const UNSUPPORTED: [(Client, &str, &[&str]); 21] = [
    (Client::Rust, "no push consumer", &["failed_messages_are_retried_then_dead_lettered"]),
    (Client::Rust, "no push consumer", &["dead_lettering_unblocks_a_message_group"]),
    (Client::Rust, "cannot change it", &["the_invisible_time_can_be_changed"]),
    (Client::Rust, "cannot recall", &["delayed_messages_can_be_recalled"]),
    (Client::Rust, "no priorities", &["higher_priorities_are_delivered_first"]),
    (Client::Rust, "no lite topics", &LITE),
    (Client::Python, "needs a load balancer", &["fifo_sends_survive_a_follower_kill"]),
    (Client::Node, "needs a load balancer", &["fifo_sends_survive_a_follower_kill"]),
    (Client::Rust, "needs a load balancer", &["fifo_sends_survive_a_follower_kill"]),
    (Client::Python, "cannot suspend", &["suspended_lite_topic_does_not_block_others"]),
    (Client::Go, "push consumer only", &[SIMPLE_LITE, WILDCARD_LITE]),
    (Client::Node, "push consumer only", &[SIMPLE_LITE, WILDCARD_LITE]),
    (
        Client::RemotingJava4,
        "Java 5 only",
        &["pop_consumers_share_one_queue", "delayed_messages_can_be_recalled"],
    ),
    (
        Client::RemotingGo,
        "Java only",
        &[
            "mqadmin_manages_topics_and_groups",
            "pop_consumers_share_one_queue",
            "delayed_messages_can_be_recalled",
        ],
    ),
    (Client::RemotingGo, "no TLS", &["messages_are_sent_and_received_over_tls"]),
    (Client::RemotingGo, "not tested", &["consumers_read_manually_assigned_queues"]),
    (Client::Go, "not tested", &[NAMESPACES]),
    (Client::Python, "not tested", &[NAMESPACES]),
    (Client::Node, "not tested", &[NAMESPACES]),
    (Client::Rust, "not tested", &[NAMESPACES]),
    (Client::RemotingGo, "not tested", &[NAMESPACES]),
];

const NAMESPACES: &str = "namespaces_are_isolated";
const SIMPLE_LITE: &str = "inflight_lite_topic_does_not_block_others";
const WILDCARD_LITE: &str = "wildcard_group_receives_all_lite_topics";
const LITE: [&str; 10] = [
    WILDCARD_LITE,
    SIMPLE_LITE,
    "lite_subscribe_and_unsubscribe_control_delivery",
    "members_receive_individual_and_shared_lite_topics",
    "dead_lettering_unblocks_a_lite_topic",
    "suspended_lite_topic_does_not_block_others",
    "lite_topics_have_quotas",
    "latest_subscriber_owns_an_exclusive_lite_topic",
    "invalid_lite_topic_names_are_rejected",
    "lite_topics_of_a_dead_consumer_are_taken_over",
];

/// The resources that all scenarios share.
struct Fixture {
    runtime: Runtime,
    /// The lock that a `MEASURED` scenario holds while it runs.
    measurement_lock: Mutex<()>,
    directory: PathBuf,
    /// The shared cluster. The first scenario starts it, and it stops after the last one.
    cluster: OnceCell<Cluster>,
    mover: Mutex<Option<Mover>>,
    drivers: HashMap<Client, OnceCell<Driver>>,
}

/// The context of one scenario running with one client.
struct TestContext<'a> {
    cluster: &'a Cluster,
    driver: &'a Driver,
    client: Client,
    directory: &'a Path,
    scenario: &'static str,
}

/// Runs a scenario with one client.
type Scenario = fn(&Fixture, Client) -> anyhow::Result<()>;

macro_rules! scenarios {
    ($clients:expr => $($module:ident::$name:ident),* $(,)?) => {
        [$((
            stringify!($name),
            $clients.as_slice(),
            (|fixture, client| fixture.run(client, stringify!($name), $module::$name)) as Scenario,
        )),*]
    };
}

fn main() -> anyhow::Result<()> {
    let mut arguments = Arguments::from_args();
    arguments.test_threads.get_or_insert(CONCURRENT_SCENARIOS);
    let grpc = Client::GRPC;
    let remoting = Client::REMOTING;
    let all = [grpc.as_slice(), &remoting].concat();
    let fixture = Arc::new(Fixture {
        runtime: Runtime::new()?,
        measurement_lock: Mutex::default(),
        directory: paths::scratch("clients")?,
        cluster: OnceCell::new(),
        mover: Mutex::default(),
        drivers: all.iter().map(|client| (*client, OnceCell::new())).collect(),
    });
    let grpc_scenarios = scenarios![grpc =>
        // Start the longest scenarios first.
        lite::latest_subscriber_owns_an_exclusive_lite_topic,
        lite::lite_topics_of_a_dead_consumer_are_taken_over,
        deliver::unacked_messages_are_redelivered_then_dead_lettered,
        order::inflight_message_group_does_not_block_others,
        lite::inflight_lite_topic_does_not_block_others,
        lite::wildcard_group_receives_all_lite_topics,
        deliver::the_invisible_time_can_be_changed,
        deliver::each_group_gets_all_messages_and_members_split_them,
        deliver::higher_priorities_are_delivered_first,
        reject::topics_accept_only_their_message_types,
        order::message_groups_keep_their_order,
        order::dead_lettering_unblocks_a_message_group,
        lite::lite_subscribe_and_unsubscribe_control_delivery,
        lite::members_receive_individual_and_shared_lite_topics,
        lite::dead_lettering_unblocks_a_lite_topic,
        lite::suspended_lite_topic_does_not_block_others,
        lite::lite_topics_have_quotas,
        lite::invalid_lite_topic_names_are_rejected,
        // The remaining entries measure delays, and are ignored by default.
        failover::fifo_sends_survive_a_leader_kill,
        failover::fifo_sends_survive_a_follower_kill,
    ];
    let common_scenarios = scenarios![all =>
        produce::every_send_mode_stores_exactly_once,
        produce::delayed_messages_are_delivered_when_due,
        produce::delayed_messages_can_be_recalled,
        produce::transactions_commit_or_roll_back_as_requested,
        deliver::tag_and_sql_filters_select_messages,
        deliver::namespaces_are_isolated,
        deliver::failed_messages_are_retried_then_dead_lettered,
        deliver::bulk_messages_are_delivered_exactly_once,
        produce::message_fields_arrive_unchanged,
        reject::invalid_requests_are_rejected,
    ];
    let remoting_scenarios = scenarios![remoting =>
        produce::request_reply_reaches_the_producer,
        produce::producers_and_consumers_write_traces,
        produce::messages_are_sent_and_received_over_tls,
        order::orderly_consumers_keep_queue_order,
        order::failing_ordered_messages_are_dead_lettered,
        queues::broadcasting_reaches_every_member,
        queues::lite_pull_consumer_polls_and_commits,
        queues::new_group_starts_at_the_requested_position,
        queues::consumers_read_manually_assigned_queues,
        queues::pop_consumers_share_one_queue,
        tools::mqadmin_manages_topics_and_groups,
        cross::messages_cross_protocols,
        cross::group_rejects_members_of_a_second_protocol,
        // The remaining entries measure delays, and are ignored by default.
        members::queues_are_rebalanced_within_a_second,
        failover::sends_and_consumers_survive_leader_kills,
        failover::dead_leaders_queues_are_read_after_a_route_refresh,
    ];
    let mut trials = Vec::new();
    // The page's columns are in the order of `all`.
    let columns =
        "Java | Go | Python | Node.js | Rust | Java 5 remoting | Java 4 remoting | Go remoting";
    let mut documented = vec![format!("| feature | {columns} |")];
    for (name, clients, scenario) in
        grpc_scenarios.into_iter().chain(common_scenarios).chain(remoting_scenarios)
    {
        let skip_reason = |client: Client| {
            let entry = UNSUPPORTED.iter().find(|(skipped_client, _, scenarios)| {
                *skipped_client == client && scenarios.contains(&name)
            });
            entry.map(|(_, reason, _)| *reason)
        };
        let cell = |client: &Client| match skip_reason(*client) {
            _ if !clients.contains(client) => "–".to_owned(),
            Some(reason) => format!("✗ {reason}"),
            None => "✓".to_owned(),
        };
        let cells: Vec<_> = all.iter().map(cell).collect();
        documented.push(format!("<!-- {name} --> | {} |", cells.join(" | ")));
        for client in clients.iter().copied().filter(|client| skip_reason(*client).is_none()) {
            let fixture = Arc::clone(&fixture);
            let test =
                move || scenario(&fixture, client).map_err(|error| format!("{error:#}").into());
            let trial = Trial::test(format!("{}_{name}", client.name()), test);
            trials.push(trial.with_ignored_flag(MEASURED.contains(&name)));
        }
    }
    trials.push(Trial::test("compatibility_page_has_a_row_for_each_scenario", move || {
        Ok(ensure_documented(&documented)?)
    }));
    trials.extend(jms::trials());
    let conclusion = libtest_mimic::run(&arguments, trials);
    let mover = fixture.mover.blocking_lock().take();
    if let Some(mover) = mover {
        fixture.runtime.block_on(mover.finish())?;
    }
    // The scenario threads have finished, so this is the last reference, and dropping it stops the
    // cluster.
    drop(Arc::into_inner(fixture));
    conclusion.exit()
}

/// Checks that `chaos-tests/clients/README.md` has a line ending with each of `row_suffixes`. Its
/// table has a column for each client, and gives the reason for every skipped scenario.
fn ensure_documented(row_suffixes: &[String]) -> anyhow::Result<()> {
    let page = include_str!("../../clients/README.md");
    for suffix in row_suffixes {
        ensure!(
            page.lines().any(|line| line.ends_with(suffix.as_str())),
            "no line ends with {suffix}"
        );
    }
    Ok(())
}

impl Fixture {
    fn run(
        &self,
        client: Client,
        scenario: &'static str,
        body: impl AsyncFnOnce(&TestContext<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.runtime.block_on(async {
            let _guard = if MEASURED.contains(&scenario) {
                Some(self.measurement_lock.lock().await)
            } else {
                None
            };
            let cluster = self.cluster.get_or_try_init(|| self.start()).await?;
            let driver = self.drivers[&client].get_or_try_init(async || {
                client.build()?;
                let driver = start_driver(client, cluster, &self.directory.join(client.name()))?;
                warm_up(cluster, &driver, format!("{WARM_UP_PREFIX}{}", client.name())).await?;
                anyhow::Ok(driver)
            });
            let shared = driver.await?;
            let directory = self.directory.as_path();
            // In `rocketmq-client-go` 2.1.2, `Shutdown` closes a channel that `putMessage` may be
            // about to send on, and the panic ends the process. Each of its scenarios therefore
            // has its own process, which is killed instead of shut down.
            let dedicated = (client == Client::RemotingGo)
                .then(|| {
                    start_driver(client, cluster, &directory.join(client.name()).join(scenario))
                })
                .transpose()?;
            let driver = dedicated.as_ref().unwrap_or(shared);
            let ctx = TestContext { cluster, driver, client, directory, scenario };
            let outcome = timeout(SCENARIO_TIMEOUT, body(&ctx)).await;
            let outcome =
                outcome.unwrap_or_else(|_| Err(anyhow::anyhow!("the scenario timed out")));
            shared.stop_all(&ctx.name(""));
            let outcome = outcome.or_else(|error| driver.ensure_alive().and(Err(error)));
            outcome.map_err(|error| error.context(format!("logs: {}", directory.display())))
        })
    }

    async fn start(&self) -> anyhow::Result<Cluster> {
        let directory = &self.directory;
        let site_for = |name: &str| ServerPlacement::loopback(directory, name);
        let mut cluster =
            Cluster::start_at(directory, ClusterSize::default(), &BROKER_OPTIONS, site_for).await?;
        if moves::is_enabled() {
            let mover = Mover::start(&mut cluster, directory, &BROKER_OPTIONS).await?;
            *self.mover.lock().await = Some(mover);
        }
        Ok(cluster)
    }
}

/// Starts a driver process for `client`, which must already be built.
fn start_driver(client: Client, cluster: &Cluster, directory: &Path) -> anyhow::Result<Driver> {
    let endpoint = match client {
        // The Rust client keeps a connection open only to its endpoint, and a broker needs an open
        // connection to send it transaction checks. Its endpoint must therefore be a broker.
        Client::Rust => cluster.client_addresses().swap_remove(0),
        _ => cluster.endpoint(),
    };
    let driver = Driver::start(client, &endpoint, directory)?;
    if moves::is_enabled() {
        driver.ignore_route_duplicates();
    }
    Ok(driver)
}

/// Retries a send until one message is stored. On a busy machine, a Java client takes longer to
/// load its classes than its request timeout allows.
async fn warm_up(cluster: &Cluster, driver: &Driver, topic: String) -> anyhow::Result<()> {
    cluster.create_topics_and_groups(std::slice::from_ref(&topic), &[]).await?;
    let mut attempt = 0;
    eventually("a first message", EVENT_TIMEOUT, async || {
        attempt += 1;
        let producer = format!("{topic}-{attempt}");
        driver.producer(&producer, &topic, json!({})).await?;
        driver.send(&producer, &topic, &["first"], json!({})).await
    })
    .await?;
    Ok(())
}

impl TestContext<'_> {
    /// Returns a name that is unique to this scenario and client.
    fn name(&self, suffix: &str) -> String {
        format!("{}-{}-{suffix}", self.scenario, self.client.name())
    }

    /// Creates a topic for normal messages with `queue_count` queues.
    async fn topic(&self, queue_count: u32) -> anyhow::Result<String> {
        self.create_topic("topic", wire::CreateTopicRequest { queue_count, ..Default::default() })
            .await
    }

    /// Creates a topic that accepts the given message types.
    async fn topic_with_types(
        &self,
        suffix: &str,
        types: &[MessageType],
    ) -> anyhow::Result<String> {
        let message_types = types.iter().copied().map(Into::into).collect();
        let topic = wire::CreateTopicRequest {
            settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
            ..Default::default()
        };
        self.create_topic(suffix, topic).await
    }

    async fn create_topic(
        &self,
        suffix: &str,
        settings: wire::CreateTopicRequest,
    ) -> anyhow::Result<String> {
        let topic = wire::CreateTopicRequest { name: self.name(suffix), ..settings };
        self.cluster.create_with(std::slice::from_ref(&topic), &[]).await?;
        Ok(topic.name)
    }

    /// Creates a consumer group with the given settings. Groups with default settings are created
    /// automatically.
    async fn group(
        &self,
        suffix: &str,
        settings: wire::CreateGroupRequest,
    ) -> anyhow::Result<String> {
        let group = wire::CreateGroupRequest { name: self.name(suffix), ..settings };
        self.cluster.create_with(&[], std::slice::from_ref(&group)).await?;
        Ok(group.name)
    }

    /// Returns the kind of consumer to use for plain reading: simple, or push for remoting clients,
    /// which have no simple consumer.
    fn simple_or_push(&self) -> &'static str {
        if self.client.is_remoting() { "push" } else { "simple" }
    }

    /// Starts another driver process for the same client.
    async fn another_driver(&self, name: &str) -> anyhow::Result<Driver> {
        let name = self.name(name);
        let driver = start_driver(self.client, self.cluster, &self.directory.join(&name))?;
        warm_up(self.cluster, &driver, format!("{WARM_UP_PREFIX}{name}")).await?;
        Ok(driver)
    }

    /// Starts a producer, and sends `bodies` one at a time.
    async fn send_each(&self, topic: &str, bodies: &[impl AsRef<str>]) -> anyhow::Result<()> {
        let producer = self.name("producer");
        self.driver.producer(&producer, topic, json!({})).await?;
        for body in bodies {
            self.driver.send(&producer, topic, &[body.as_ref()], json!({})).await?;
        }
        Ok(())
    }

    /// Waits until `group` has acknowledged every message, after which nothing is redelivered.
    async fn wait_until_consumed(&self, group: &str) -> anyhow::Result<()> {
        eventually("all messages to be acknowledged", EVENT_TIMEOUT, async || {
            let unacked = self.cluster.unconsumed(group).await?;
            ensure!(unacked == 0, "{unacked} messages are left");
            Ok(())
        })
        .await
    }

    /// Waits until `topic` has exactly `count` messages, and returns them. A single read can overlap
    /// a move.
    async fn wait_for_stored(&self, topic: &str, count: usize) -> anyhow::Result<Vec<Message>> {
        eventually("each message to be stored once", EVENT_TIMEOUT, async || {
            let stored = self.cluster.messages(topic).await?;
            ensure!(stored.len() == count, "{topic} has {} messages, not {count}", stored.len());
            Ok(stored)
        })
        .await
    }

    /// Waits until the message of `topic` with this `body` is the only dead letter of `group`, and
    /// reads it as an application would.
    async fn wait_for_dead_letter(
        &self,
        group: &str,
        topic: &str,
        body: &str,
    ) -> anyhow::Result<()> {
        let reader = self.name("dead");
        let dead_letter_topic = names::dead_letter_topic(group);
        eventually("the dead-letter topic", EVENT_TIMEOUT, async || {
            for server in self.cluster.routes().await? {
                let mut topics = server.iter().flat_map(|route| &route.topics);
                ensure!(
                    topics.any(|topic| topic.name == dead_letter_topic),
                    "{dead_letter_topic} has no route"
                );
            }
            Ok(())
        })
        .await?;
        let kind = json!({ "kind": self.simple_or_push() });
        self.driver.consumer(&reader, &format!("{reader}-group"), &dead_letter_topic, kind).await?;
        let events = self.driver.wait_for_events(&reader, 1).await?;
        ensure!(sorted_bodies(&events) == [body], "{events:?}");
        if self.client.is_remoting() {
            return Ok(());
        }
        // Clients do not expose the original topic and message ID of a dead letter, so read them
        // from the broker.
        let stored = self.wait_for_stored(&dead_letter_topic, 1).await?;
        let origins: Vec<_> = stored
            .into_iter()
            .filter_map(|message| message.system_properties)
            .map(|properties| (properties.message_id, properties.dead_letter_queue))
            .collect();
        let message_id = events[0]["message_id"].as_str().context("no message id")?.to_owned();
        let origin = DeadLetterQueue { topic: topic.to_owned(), message_id: message_id.clone() };
        ensure!(origins == [(message_id, Some(origin))], "{origins:?}");
        Ok(())
    }
}

/// Returns the events of several producers or consumers of one driver, given by their IDs in
/// `clients`, in chronological order.
fn merged_events(driver: &Driver, clients: &[&str]) -> Vec<Value> {
    let mut events: Vec<Value> = clients.iter().flat_map(|id| driver.events(id)).collect();
    events.sort_by_key(|event| event["order"].as_u64());
    events
}

/// Receives `count` messages with a simple consumer, without acknowledging them.
async fn receive(
    driver: &Driver,
    consumer: &str,
    count: usize,
    invisible: Duration,
) -> anyhow::Result<Vec<Value>> {
    let mut messages = Vec::new();
    let receiving = async {
        while messages.len() < count {
            messages.extend(driver.receive(consumer, count - messages.len(), invisible).await?);
        }
        anyhow::Ok(())
    };
    let result = timeout(EVENT_TIMEOUT, receiving).await;
    result.with_context(|| format!("timed out waiting for {count} messages"))??;
    Ok(messages)
}
