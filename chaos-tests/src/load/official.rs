//! Runs an official RocketMQ client with its default settings. A producer sends unique values at a
//! fixed rate, and each kind of consumer, such as push or simple, consumes them in a separate
//! group.

use std::time::Duration;

use anyhow::Context as _;
use raftmq_history::{Action, Phase};
use raftmq_proto::raftmq::CreateGroupRequest;
use raftmq_workload::ExternalOperation;
use raftmq_workload::{Context, Workload};
use tokio::task::JoinSet;

use crate::driver::Client;
use crate::driver_workload::{Consumer, Producer, RemotingConsumers};

/// The interval at which the client processes are checked for an unexpected exit.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A workload that runs the producer and the consumers of an official client as processes.
#[derive(Clone, Copy, Debug)]
pub struct Official {
    /// The client to run.
    pub client: Client,
    /// The number of messages sent per second.
    pub rate_per_s: u32,
}

impl Official {
    /// Creates the workload with a rate that does not saturate a small machine.
    pub fn new(client: Client) -> Self {
        Self { client, rate_per_s: 50 }
    }

    fn topic(&self) -> String {
        format!("{}-queue", self.client.name())
    }

    fn group(&self, kind: &str) -> String {
        format!("{}-{kind}", self.client.name())
    }
}

impl Workload for Official {
    fn name(&self) -> &'static str {
        self.client.name()
    }

    fn topics(&self) -> Vec<String> {
        vec![self.topic()]
    }

    fn groups(&self) -> Vec<String> {
        self.client.consumer_kinds().iter().map(|kind| self.group(kind)).collect()
    }

    fn group_requests(&self) -> Vec<CreateGroupRequest> {
        let mut names = self.groups();
        if self.client.is_remoting() {
            names.extend(RemotingConsumers::groups(&self.topic()));
        }
        names.into_iter().map(|name| CreateGroupRequest { name, ..Default::default() }).collect()
    }

    fn prepare(&self) -> anyhow::Result<()> {
        self.client.build()
    }

    fn start(&self, context: &Context) -> JoinSet<()> {
        if self.client.is_remoting() {
            // The Java clients make three attempts by default, and the Go driver sets eight retries.
            let attempts_max = if self.client == Client::RemotingGo { 9 } else { 3 };
            context.recorder.observe(Action::Retries { topic: self.topic(), attempts_max }, None);
        }
        let official = *self;
        let context = context.clone();
        let mut tasks = JoinSet::new();
        // The test treats the workload as still starting, or still sending, while the respective
        // token exists. Take both before spawning, so that it cannot proceed too early.
        let starting = context.starting.token();
        let sending = context.sending.token();
        tasks.spawn(async move {
            let mut drivers = Drivers::new(official);
            let mut result = drivers.start(&context).await;
            drop(starting);
            if result.is_ok() {
                result = drivers.watch(&context).await;
            }
            let sent = drivers.stop_sending(&context).await;
            drop(sending);
            context.end.cancelled().await;
            let received = drivers.end(&context);
            for error in [result, sent, received].into_iter().filter_map(Result::err) {
                context.failures.record(format!("{}: {error:#}", official.name()));
            }
        });
        tasks
    }
}

/// The driver processes, which wrap one client library.
struct Drivers {
    official: Official,
    producer: Option<Producer>,
    consumers: Vec<Consumer>,
    readers: Option<RemotingConsumers>,
}

impl Drivers {
    fn new(official: Official) -> Self {
        Self { official, producer: None, consumers: Vec::new(), readers: None }
    }

    async fn start(&mut self, context: &Context) -> anyhow::Result<()> {
        let Official { client, rate_per_s } = self.official;
        let topic = self.official.topic();
        let directory = &context.directory;
        let endpoint = match client {
            Client::Java | Client::RemotingJava | Client::RemotingJava4 => {
                context.endpoints.join(";")
            }
            // The remaining clients get one endpoint. Given a list, the Python client would use all
            // of it as the HTTP/2 authority (`a:1,b:2`), which the servers reject as invalid.
            _ => context.endpoints.first().context("no endpoint")?.clone(),
        };
        for kind in client.consumer_kinds() {
            let group = self.official.group(kind);
            let consumer = Consumer::start(client, kind, directory, &endpoint, &topic, &group);
            self.consumers.push(consumer.await?);
        }
        if client.is_remoting() {
            self.readers = Some(RemotingConsumers::start(&self.consumers[0]).await?);
        }
        let producer = Producer::start(client, directory, &endpoint, &topic, rate_per_s);
        self.producer = Some(producer.await?);
        Ok(())
    }

    fn ensure_alive(&self) -> anyhow::Result<()> {
        self.consumers.iter().try_for_each(Consumer::ensure_alive)?;
        self.producer.iter().try_for_each(Producer::ensure_alive)
    }

    /// Monitors the processes until sending stops, and fails if one of them exits.
    async fn watch(&self, context: &Context) -> anyhow::Result<()> {
        loop {
            self.ensure_alive()?;
            tokio::select! {
                () = context.stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(WATCH_INTERVAL) => (),
            }
        }
    }

    async fn stop_sending(&mut self, context: &Context) -> anyhow::Result<()> {
        let Some(producer) = self.producer.take() else { return Ok(()) };
        let sends = producer.finish().await;
        let read = match self.readers.take() {
            Some(readers) => readers.verify(&sends).await,
            None => Ok(()),
        };
        let is_failed = |send: &&ExternalOperation| send.phase != Phase::Ok;
        // Ignore failures before the first success, while the client is still starting.
        let mut failed = sends.iter().skip_while(is_failed).filter(is_failed);
        if !context.sends_may_fail
            && let Some(first) = failed.next()
        {
            let name = self.official.name();
            let count = 1 + failed.count();
            let error = &first.error;
            context
                .failures
                .record(format!("{name}: {count} sends failed, the first with {error:?}"));
        }
        context.recorder.merge(sends)?;
        read
    }

    fn end(&mut self, context: &Context) -> anyhow::Result<()> {
        let alive = self.ensure_alive();
        for consumer in self.consumers.drain(..) {
            context.recorder.merge(consumer.operations())?;
        }
        alive
    }
}
