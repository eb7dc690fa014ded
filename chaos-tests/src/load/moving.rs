//! A FIFO topic with a backlog of 1 GiB, which Java clients of both protocols use while it moves.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::{join, join_all, try_join_all};
use raftmq_client::OutgoingMessage;
use raftmq_history::{Action, MessageKind};
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::MessageType;
use raftmq_workload::direct::DirectProducer;
use raftmq_workload::{Context, Workload, consume_all, monotonic_ns};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::driver::{Client, Driver};
use crate::driver_workload::delivery_operations;

/// The topic that moves.
pub const TOPIC: &str = "orders";
/// The clients, each with the kind of its consumer.
const CLIENTS: [(Client, &str); 2] = [(Client::Java, "simple"), (Client::RemotingJava, "orderly")];
// The backlog has 8 message groups of 256 messages of 512 KiB.
const BACKLOG_GROUPS: usize = 8;
const BACKLOG_GROUP_LENGTH: usize = 256;
const BACKLOG_BODY_BYTES: usize = 512 << 10;
/// The consumer group that reads all messages after the move.
const BACKLOG_READERS: &str = "backlog";
/// The tag and the value prefix by which the Java consumers skip the backlog, which does not fit in
/// their heaps.
const LIVE: &str = "live";
const SEND_INTERVAL: Duration = Duration::from_millis(50);
// The IDs of the clients in each driver.
const PRODUCER: &str = "producer";
const CONSUMER: &str = "consumer";

/// The workload of the drill `move`.
pub struct Moving;

impl Workload for Moving {
    fn name(&self) -> &'static str {
        "moving"
    }

    fn topics(&self) -> Vec<String> {
        vec![TOPIC.to_owned()]
    }

    fn groups(&self) -> Vec<String> {
        CLIENTS
            .iter()
            .map(|(client, _)| client.name())
            .chain([BACKLOG_READERS])
            .map(str::to_owned)
            .collect()
    }

    fn message_type(&self) -> MessageType {
        MessageType::Fifo
    }

    fn group_requests(&self) -> Vec<wire::CreateGroupRequest> {
        let request = |name| {
            let mut request = wire::CreateGroupRequest { name, ..Default::default() };
            request.settings_mut().fifo = Some(true);
            request
        };
        self.groups().into_iter().map(request).collect()
    }

    fn prepare(&self) -> Result<()> {
        CLIENTS.iter().try_for_each(|(client, _)| client.build())
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        context
            .recorder
            .observe(Action::Retries { topic: TOPIC.to_owned(), attempts_max: 3 }, None);
        let mut tasks = JoinSet::new();
        for (client, kind) in CLIENTS {
            let context = context.clone();
            let starting = context.starting.token();
            let sending = context.sending.token();
            tasks.spawn(async move {
                if let Err(error) = run_client(&context, client, kind, starting, sending).await {
                    context.failures.record(format!("{}: {error:#}", client.name()));
                }
            });
        }
        let starting = context.starting.token();
        let sending = context.sending.token();
        let context = context.clone();
        tasks.spawn(async move {
            if let Err(error) =
                try_join_all((0..BACKLOG_GROUPS).map(|number| send_backlog(&context, number))).await
            {
                context.failures.record(format!("backlog: {error:#}"));
            }
            drop(starting);
            context.stop.cancelled().await;
            // The drill sees the backlog of a consumer group only after its first delivery.
            let first_delivery = async {
                while context.recorder.counts().deliveries == 0 {
                    sleep(SEND_INTERVAL).await;
                }
                drop(sending);
            };
            join(consume_all(context.clone(), BACKLOG_READERS, TOPIC), first_delivery).await;
        });
        tasks
    }
}

async fn send_backlog(context: &Context, number: usize) -> Result<()> {
    let (producer, _checks) = DirectProducer::start(&context.brokers, TOPIC)?;
    let process = context.recorder.new_process();
    let message_group = format!("backlog-{number}");
    for position in 0..BACKLOG_GROUP_LENGTH {
        let value = format!("{message_group}-{position}");
        let mut message = OutgoingMessage::new(value.clone() + &" ".repeat(BACKLOG_BODY_BYTES));
        message.message_group = Some(message_group.clone());
        let kind = MessageKind::Fifo { message_group: message_group.clone() };
        let action = Action::send(TOPIC, &value, None, None, kind);
        while context.record(process, producer.send(&message), |_| action.clone()).await.is_err() {
            ensure!(!context.stop.is_cancelled(), "the send of {value} did not succeed");
            sleep(SEND_INTERVAL).await;
        }
    }
    Ok(())
}

/// Runs two senders and a consumer, and drops each token at the end of its phase.
async fn run_client(
    context: &Context,
    client: Client,
    kind: &str,
    starting: TaskTrackerToken,
    sending: TaskTrackerToken,
) -> Result<()> {
    let group = client.name();
    let started_ns = monotonic_ns();
    let driver =
        Driver::start(client, &context.endpoints.join(";"), &context.directory.join(group))?;
    driver.producer(PRODUCER, TOPIC, json!({})).await?;
    driver.consumer(CONSUMER, group, TOPIC, json!({ "kind": kind, "tags": LIVE })).await?;
    context
        .recorder
        .observe(Action::Filter { group: group.to_owned(), prefix: LIVE.to_owned() }, None);
    drop(starting);
    let send = async {
        join_all([0, 1].map(|number| send_live(context, &driver, number))).await;
        drop(sending);
    };
    let receive = async {
        while !context.end.is_cancelled() {
            if client.is_remoting() || driver.receive_and_ack(CONSUMER, 32).await.is_err() {
                sleep(SEND_INTERVAL).await;
            }
        }
    };
    join(send, receive).await;
    let mut events = driver.events(CONSUMER);
    if client.is_remoting() {
        // A pull consumer may repeat messages around a route change (docs/guides/scaling.md).
        let mut seen = HashSet::new();
        events.retain(|event| seen.insert(event["body"].to_string()));
    }
    let operations =
        events.iter().flat_map(|event| delivery_operations(TOPIC, group, started_ns, event));
    context.recorder.merge(operations.collect())?;
    driver.ensure_alive()
}

/// Sends the messages of one message group, one at a time.
async fn send_live(context: &Context, driver: &Driver, number: usize) {
    let key = format!("{LIVE}-{}-{number}", driver.client.name());
    let params = if driver.client.is_remoting() {
        json!({ "tag": LIVE, "how": "select", "key": key, "properties": { "__SHARDINGKEY": key } })
    } else {
        json!({ "tag": LIVE, "message_group": key })
    };
    let process = context.recorder.new_process();
    for position in 0_u64.. {
        if context.stop.is_cancelled() {
            return;
        }
        let value = format!("{key}-{position}");
        let action = Action::send(
            TOPIC,
            &value,
            None,
            None,
            MessageKind::Fifo { message_group: key.clone() },
        );
        let request = async { driver.send(PRODUCER, TOPIC, &[&value], params.clone()).await };
        let _recorded = context.record(process, request, |_| action.clone()).await;
        sleep(SEND_INTERVAL).await;
    }
}
