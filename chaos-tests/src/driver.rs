//! Controls the official RocketMQ clients through driver processes.
//!
//! A driver wraps one client library and executes commands that it reads as JSON lines (see
//! `clients/README.md`). A reader thread per driver matches responses to commands by sequence
//! number and collects the other lines as events. A driver runs any number of clients (producers
//! and consumers), each under an ID that the test chooses.
//!
//! The workloads in `driver_workload` and the scenarios in `tests/clients` build on this module.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use raftmq_proto::v2::Code;
use raftmq_test_cluster::paths;
use raftmq_workload::monotonic_ns;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The timeout of a command, which allows for all client retries on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for messages to arrive, including redeliveries.
pub const EVENT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The invisible time of messages that a simple consumer receives.
const INVISIBLE_TIME: Duration = Duration::from_secs(30);
/// The maximum number of messages that a simple consumer requests per receive.
const RECEIVE_BATCH_SIZE: usize = 16;
/// The number of bodies or log lines that an error shows.
const ERROR_ITEMS_MAX: usize = 30;

/// An official RocketMQ client library, or the JMS client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Client {
    /// `rocketmq-client-java`.
    Java,
    /// `rocketmq-clients/golang`.
    Go,
    /// `rocketmq-python-client`.
    Python,
    /// `rocketmq-client-nodejs`.
    Node,
    /// The `rocketmq` crate.
    Rust,
    /// The Java remoting client `rocketmq-client`, version 5.
    RemotingJava,
    /// The Java remoting client `rocketmq-client`, version 4.
    RemotingJava4,
    /// The Go remoting client `rocketmq-client-go`.
    RemotingGo,
    /// Apache Qpid JMS, whose driver can only send to queues and consume from them.
    Jms,
}

impl Client {
    /// All clients that use the gRPC API.
    pub const GRPC: [Self; 5] = [Self::Java, Self::Go, Self::Python, Self::Node, Self::Rust];
    /// All clients that use the remoting protocol.
    pub const REMOTING: [Self; 3] = [Self::RemotingJava, Self::RemotingJava4, Self::RemotingGo];

    /// Returns the name used in tests, topics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Java => "java",
            Self::Go => "go",
            Self::Python => "python",
            Self::Node => "node",
            Self::Rust => "rust",
            Self::RemotingJava => "classic-java",
            Self::RemotingJava4 => "classic-java-4",
            Self::RemotingGo => "classic-go",
            Self::Jms => "jms",
        }
    }

    /// Returns whether the client uses the remoting protocol.
    pub fn is_remoting(self) -> bool {
        Self::REMOTING.contains(&self)
    }

    /// Returns the directory of the client's driver in `clients/`.
    fn folder(self) -> &'static str {
        match self {
            Self::RemotingJava4 => Self::RemotingJava.name(),
            _ => self.name(),
        }
    }

    /// Returns the library version if the driver is built against several versions.
    fn version(self) -> Option<&'static str> {
        match self {
            Self::RemotingJava => Some("5.5.1"),
            Self::RemotingJava4 => Some("4.9.8"),
            _ => None,
        }
    }

    /// Returns the `driver.sh` command that builds or runs the driver.
    fn script(self, action: &str) -> anyhow::Result<Command> {
        let mut command = program_command(action, self.folder())?;
        command.args(self.version());
        command.args((self == Self::Jms).then_some("--commands"));
        Ok(command)
    }

    /// Returns the consumer types that an application would use for normal messages, the most
    /// common type first.
    pub fn consumer_kinds(self) -> &'static [&'static str] {
        match self {
            Self::Rust => &["simple"],
            _ if self.is_remoting() => &["push", "orderly"],
            _ => &["push", "simple"],
        }
    }

    /// Builds the driver in the target directory. This is fast if the driver is up to date.
    pub fn build(self) -> anyhow::Result<()> {
        build_program(self.folder())
    }

    /// Checks that the tools to build and run the driver are installed. The error names a missing
    /// tool.
    pub fn supported(self) -> Result<(), String> {
        let tools: &[&str] = match self {
            Self::Java | Self::RemotingJava | Self::RemotingJava4 | Self::Jms => &["java", "mvn"],
            Self::Go | Self::RemotingGo => &["go"],
            Self::Python => &["python3"],
            Self::Node => &["node", "npm"],
            Self::Rust => &["cargo"],
        };
        // A driver that is already built needs only the first tool, which runs it.
        let needed = if self.is_built() { &tools[..1] } else { tools };
        match needed.iter().find(|tool| !is_in_path(tool)) {
            Some(tool) => Err(format!("{tool} is not installed")),
            None => Ok(()),
        }
    }

    /// Returns whether the driver is known to be built, so that the build tools are not needed.
    fn is_built(self) -> bool {
        let built = match self {
            Self::Java => "raftmq-java-driver.jar",
            Self::RemotingJava => "5.5.1/raftmq-classic-java-driver.jar",
            Self::Python => "venv/installed-requirements.txt",
            // The other builds are fast, or detect on their own that they are up to date.
            _ => return false,
        };
        paths::client_output(self.folder()).is_ok_and(|out| out.join(built).exists())
    }
}

/// Returns the `driver.sh` command that builds or runs the program in `clients/<folder>`.
pub fn program_command(action: &str, folder: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/driver.sh"));
    command.args([action, folder]);
    command.env("DRIVER_OUT", paths::client_output(folder)?);
    Ok(command)
}

/// Builds the program in `clients/<folder>`. The error contains the output of a failed build.
pub fn build_program(folder: &str) -> anyhow::Result<()> {
    let out = paths::client_output(folder)?;
    std::fs::create_dir_all(&out)?;
    // Several test processes may build the same driver concurrently.
    let lock = File::create(out.with_extension("lock"))?;
    lock.lock()?;
    let built = program_command("build", folder)?.output()?;
    ensure!(
        built.status.success(),
        "failed to build the {folder} driver\n{}{}",
        String::from_utf8_lossy(&built.stdout),
        String::from_utf8_lossy(&built.stderr),
    );
    Ok(())
}

fn is_in_path(tool: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(tool).is_file())
}

/// A running driver process, which is killed on drop.
pub struct Driver {
    /// The client library that the driver wraps.
    pub client: Client,
    process: Child,
    commands: Mutex<ChildStdin>,
    output: Arc<Mutex<Output>>,
    next_seq: AtomicU64,
    name_server: String,
    /// The file that receives the standard error of the process.
    error_log: PathBuf,
}

/// The state shared with the thread that reads the driver's standard output.
#[derive(Default)]
struct Output {
    /// The response channels of pending commands, keyed by sequence number.
    pending: HashMap<u64, oneshot::Sender<Value>>,
    /// The events, keyed by producer or consumer ID.
    events: HashMap<String, Vec<Value>>,
    event_count: u64,
    /// The running producers and consumers, and whether each must be polled for messages.
    running: HashMap<String, bool>,
    has_exited: bool,
    /// If present, the duplicates that it finds are not recorded.
    route_duplicates: Option<RouteDuplicates>,
}

/// Finds the deliveries that remoting consumers repeat because a queue has moved. A repetition
/// under the broker group of the first delivery is not among them.
#[derive(Default)]
pub struct RouteDuplicates {
    first_broker_groups: HashMap<String, String>,
}

impl RouteDuplicates {
    /// Returns whether the first event with the same `fields` came from another broker group.
    pub fn is_duplicate(&mut self, event: &Value, fields: &[&str]) -> bool {
        let Some((broker_group, _)) = split_queue(&event["queue"]) else { return false };
        let key: Value = fields.iter().map(|field| event[*field].clone()).collect();
        let first = self.first_broker_groups.entry(key.to_string());
        first.or_insert_with(|| broker_group.to_owned()).as_str() != broker_group
    }
}

/// Splits the name of a remoting queue, such as `broker-a-0`, into its broker group and its ID.
pub fn split_queue(name: &Value) -> Option<(&str, &str)> {
    name.as_str()?.rsplit_once('-')
}

impl Output {
    /// Records an event of the client `id`, and returns its index among that client's events.
    fn record_event(&mut self, id: &str, mut event: Value) -> usize {
        event["order"] = self.event_count.into();
        event["at_ns"] = monotonic_ns().into();
        self.event_count += 1;
        let events = self.events.entry(id.to_owned()).or_default();
        events.push(event);
        events.len() - 1
    }
}

impl Driver {
    /// Starts a driver whose clients connect to `name_server`. Its logs are written to `directory`.
    pub fn start(client: Client, name_server: &str, directory: &Path) -> anyhow::Result<Self> {
        Self::start_with(client, name_server, directory, &[])
    }

    /// Starts a driver like [`Self::start`], with additional environment variables.
    pub fn start_with(
        client: Client,
        name_server: &str,
        directory: &Path,
        environment: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let error_log = directory.join("errors.log");
        let errors = File::create(&error_log)?;
        let mut process = client
            .script("run")?
            .current_dir(directory)
            .envs(environment.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .spawn()?;
        let commands = process.stdin.take().context("no standard input")?;
        let stdout = process.stdout.take().context("no standard output")?;
        let output = Arc::<Mutex<Output>>::default();
        let reader_output = output.clone();
        std::thread::spawn(move || read_output(stdout, &reader_output));
        let name_server = name_server.to_owned();
        let next_seq = AtomicU64::new(1);
        Ok(Self {
            client,
            process,
            commands: commands.into(),
            output,
            next_seq,
            name_server,
            error_log,
        })
    }

    /// Omits the events that a remoting consumer repeats after a route change.
    pub fn ignore_route_duplicates(&self) {
        self.output.lock().route_duplicates =
            self.client.is_remoting().then(RouteDuplicates::default);
    }

    /// Executes a command on the client `id` and returns the response. `params` holds the command's
    /// parameters.
    ///
    /// # Errors
    /// Returns an error if the command times out, the driver exits, or the client reports an error.
    /// The client's error is the root cause.
    pub async fn request(&self, operation: &str, id: &str, params: Value) -> anyhow::Result<Value> {
        let (sender, response) = oneshot::channel();
        self.write_command(operation, id, params, Some(sender))?;
        let response = timeout(RESPONSE_TIMEOUT, response).await;
        let response =
            response.with_context(|| format!("command {operation} of {id} timed out"))?;
        let response =
            response.with_context(|| format!("the driver exited during {operation} of {id}"))?;
        match response["error"].as_str() {
            Some(error) => {
                Err(anyhow::Error::msg(error.to_owned()).context(format!("{operation} {id}")))
            }
            None => Ok(response),
        }
    }

    fn write_command(
        &self,
        operation: &str,
        id: &str,
        params: Value,
        response: Option<oneshot::Sender<Value>>,
    ) -> anyhow::Result<()> {
        self.ensure_alive()?;
        let seq = self.next_seq.fetch_add(1, Ordering::Relaxed);
        let mut command = params;
        command["seq"] = seq.into();
        command["do"] = operation.into();
        command["id"] = id.into();
        command["name_server"] = self.name_server.clone().into();
        if let Some(response) = response {
            self.output.lock().pending.insert(seq, response);
        }
        // Format the line first, so that it is written with a single system call.
        Ok(self.commands.lock().write_all(format!("{command}\n").as_bytes())?)
    }

    /// Stops all clients whose IDs start with `prefix`, and discards their events. Does not
    /// wait, because some clients take 30 s to stop.
    pub fn stop_all(&self, prefix: &str) {
        let has_prefix = |id: &String| id.starts_with(prefix);
        let stopped: Vec<String> = {
            let mut output = self.output.lock();
            output.events.retain(|id, _| !has_prefix(id));
            output.running.extract_if(|id, _| has_prefix(id)).map(|(id, _)| id).collect()
        };
        for id in stopped {
            // An error means that the driver has already exited.
            let _ = self.write_command("stop", &id, json!({}), None);
        }
    }

    /// Fails if the process has exited. The error quotes the start of its standard error.
    pub fn ensure_alive(&self) -> anyhow::Result<()> {
        if !self.output.lock().has_exited {
            return Ok(());
        }
        let errors = std::fs::read_to_string(&self.error_log).unwrap_or_default();
        let start: Vec<&str> = errors.lines().take(ERROR_ITEMS_MAX).collect();
        bail!("the {} driver has exited: {}", self.client.name(), start.join("\n"))
    }

    /// Starts a producer for a topic.
    pub async fn producer(&self, id: &str, topic: &str, params: Value) -> anyhow::Result<()> {
        let mut command = params;
        command["group"] = format!("{id}-producers").into();
        command["topic"] = topic.into();
        self.output.lock().running.insert(id.to_owned(), false);
        self.request("producer", id, command).await.map(drop)
    }

    /// Starts a consumer of one topic. The consumer has the client's most common type unless
    /// `params` sets `kind`.
    pub async fn consumer(
        &self,
        id: &str,
        group: &str,
        topic: &str,
        params: Value,
    ) -> anyhow::Result<()> {
        let mut command = params;
        if command["kind"].is_null() {
            command["kind"] = self.client.consumer_kinds()[0].into();
        }
        let needs_polling = command["kind"].as_str().is_some_and(|kind| kind.ends_with("simple"));
        self.output.lock().running.insert(id.to_owned(), needs_polling);
        command["group"] = group.into();
        command["topic"] = topic.into();
        self.request("consumer", id, command).await.map(drop)
    }

    /// Sends messages. Several bodies are sent as a batch if `params` requests it.
    pub async fn send(
        &self,
        producer: &str,
        topic: &str,
        bodies: &[&str],
        params: Value,
    ) -> anyhow::Result<Value> {
        let mut command = params;
        command["topic"] = topic.into();
        command["bodies"] = json!(bodies);
        self.request("send", producer, command).await
    }

    /// Performs one receive with a simple consumer and returns the messages.
    pub async fn receive(
        &self,
        id: &str,
        count: usize,
        invisible: Duration,
    ) -> anyhow::Result<Vec<Value>> {
        let params = json!({ "count": count, "invisible_ms": invisible.as_millis() as u64 });
        let mut response = self.request("receive", id, params).await?;
        let Value::Array(messages) = response["messages"].take() else { bail!("{response}") };
        Ok(messages)
    }

    /// Performs one receive with a simple consumer, records each message as an event, and
    /// acknowledges it.
    pub async fn receive_and_ack(&self, id: &str, count: usize) -> anyhow::Result<()> {
        let begin_ns = monotonic_ns();
        let messages = self.receive(id, count, INVISIBLE_TIME).await?;
        let acks = messages.into_iter().map(|mut message| {
            message["begin_ns"] = begin_ns.into();
            message["invisible_ms"] = (INVISIBLE_TIME.as_millis() as u64).into();
            message["acked"] = false.into();
            self.ack(id, message)
        });
        // A failed acknowledgement does not cancel the others.
        join_all(acks).await.into_iter().collect()
    }

    async fn ack(&self, id: &str, message: Value) -> anyhow::Result<()> {
        let handle = message["handle"].clone();
        let event_index = self.output.lock().record_event(id, message);
        let begin = Instant::now();
        let begin_ns = monotonic_ns();
        let acked = loop {
            let acked = self.request("ack", id, json!({ "handle": handle })).await;
            // The request or its response may have been lost, so retry while the receipt handle can
            // still be valid.
            let is_final = match &acked {
                Ok(_) => true,
                Err(error) => is_code(error, Code::InvalidReceiptHandle),
            };
            if is_final || begin.elapsed() > INVISIBLE_TIME || self.ensure_alive().is_err() {
                break acked;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut output = self.output.lock();
        if let Some(event) =
            output.events.get_mut(id).and_then(|events| events.get_mut(event_index))
        {
            event["acked"] = acked.is_ok().into();
            event["ack_begin_ns"] = begin_ns.into();
            event["ack_end_ns"] = monotonic_ns().into();
            event["error"] = acked.as_ref().err().map(|error| format!("{error:#}")).into();
        }
        acked.map(drop)
    }

    /// Returns the events of the client `id` so far: the lines that the driver reported, and the
    /// messages that a simple consumer received.
    pub fn events(&self, id: &str) -> Vec<Value> {
        self.output.lock().events.get(id).cloned().unwrap_or_default()
    }

    /// Removes and returns the events of all clients, keyed by client ID.
    pub(crate) fn take_events(&self) -> HashMap<String, Vec<Value>> {
        std::mem::take(&mut self.output.lock().events)
    }

    /// Waits until the client `id` has at least `count` events, and returns them. A simple consumer
    /// is polled while waiting.
    pub async fn wait_for_events(&self, id: &str, count: usize) -> anyhow::Result<Vec<Value>> {
        let begin = Instant::now();
        loop {
            let (seen, needs_polling) = {
                let output = self.output.lock();
                let needs_polling =
                    output.running.get(id).is_some_and(|needs_polling| *needs_polling);
                (output.events.get(id).map_or(0, Vec::len), needs_polling)
            };
            if seen >= count {
                return Ok(self.events(id));
            }
            if begin.elapsed() > EVENT_TIMEOUT {
                let events = self.events(id);
                let sample = sorted_bodies(&events[..events.len().min(ERROR_ITEMS_MAX)]);
                bail!(
                    "got only {seen} of {count} events from {id} in {EVENT_TIMEOUT:?}: {sample:?}"
                );
            }
            if needs_polling {
                self.receive_and_ack(id, RECEIVE_BATCH_SIZE).await?;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }
}

impl Drop for Driver {
    /// Kills the driver with SIGKILL.
    fn drop(&mut self) {
        // An error means that the driver has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn read_output(stdout: ChildStdout, output: &Mutex<Output>) {
    for line in BufReader::new(stdout).lines().map_while(Result::ok) {
        // Skip lines that are not JSON, because client libraries also print to standard output.
        let Ok(line) = serde_json::from_str::<Value>(&line) else { continue };
        let mut output = output.lock();
        if let Some(seq) = line["seq"].as_u64() {
            if let Some(sender) = output.pending.remove(&seq) {
                // An error means that the caller is no longer waiting.
                let _ = sender.send(line);
            }
        } else if let Some(id) = line["id"].as_str().map(str::to_owned) {
            let fields = ["id", "message_id", "offset", "attempt"];
            let duplicates = output.route_duplicates.as_mut();
            if duplicates.is_some_and(|duplicates| duplicates.is_duplicate(&line, &fields)) {
                continue;
            }
            output.record_event(&id, line);
        }
    }
    let mut output = output.lock();
    output.has_exited = true;
    output.pending.clear();
}

/// Returns the message bodies, sorted.
pub fn sorted_bodies(messages: &[Value]) -> Vec<&str> {
    let mut bodies = bodies_in_order(messages);
    bodies.sort_unstable();
    bodies
}

/// Returns the message bodies in arrival order.
pub fn bodies_in_order(messages: &[Value]) -> Vec<&str> {
    messages.iter().filter_map(|message| message["body"].as_str()).collect()
}

/// Returns whether a server rejected the request with `code`. Some clients report the numeric code
/// and others its name.
pub fn is_code(error: &anyhow::Error, code: Code) -> bool {
    let text = error.root_cause().to_string();
    text.contains(code.as_str_name()) || text.contains(&(code as i32).to_string())
}
