//! Official clients, each in a process that carries out commands (`clients/README.md`).
//!
//! Not here: what is done with them. [`driver_load`](crate::driver_load): under load; `tests/clients`: everything else.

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
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::history::monotonic_ns;
use crate::paths;

/// Timeout of a command, with all retries of the client, on a busy machine.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);
/// Timeout for messages to arrive, redeliveries included.
pub const EVENT_LIMIT: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(50);
/// Invisible time of messages that a simple consumer receives.
const INVISIBLE: Duration = Duration::from_secs(30);
/// Messages that a simple consumer asks for at once.
const BATCH: usize = 16;
/// The number of bodies or log lines that an error shows.
const SHOWN: usize = 30;

/// An official client.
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
    /// The crate `rocketmq`.
    Rust,
    /// `rocketmq-client` for Java 5.
    ClassicJava,
    /// `rocketmq-client` for Java 4.
    ClassicJava4,
    /// `rocketmq-client-go`.
    ClassicGo,
}

impl Client {
    /// Every client of the gRPC API.
    pub const GRPC: [Self; 5] = [Self::Java, Self::Go, Self::Python, Self::Node, Self::Rust];
    /// Every client for the remoting protocol.
    pub const CLASSIC: [Self; 3] = [Self::ClassicJava, Self::ClassicJava4, Self::ClassicGo];

    /// Its name in tests, topics and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Java => "java",
            Self::Go => "go",
            Self::Python => "python",
            Self::Node => "node",
            Self::Rust => "rust",
            Self::ClassicJava => "classic-java",
            Self::ClassicJava4 => "classic-java-4",
            Self::ClassicGo => "classic-go",
        }
    }

    /// Whether it speaks the remoting protocol.
    pub fn is_classic(self) -> bool {
        Self::CLASSIC.contains(&self)
    }

    /// Folder of its driver in `clients/`.
    fn folder(self) -> &'static str {
        match self {
            Self::ClassicJava4 => Self::ClassicJava.name(),
            _ => self.name(),
        }
    }

    /// Version of the client, where a driver is built with several.
    fn version(self) -> Option<&'static str> {
        match self {
            Self::ClassicJava => Some("5.3.3"),
            Self::ClassicJava4 => Some("4.9.8"),
            _ => None,
        }
    }

    /// A command that builds or runs its driver.
    fn script(self, verb: &str) -> anyhow::Result<Command> {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/driver.sh"));
        command.args([verb, self.folder()]).args(self.version());
        command.env("DRIVER_OUT", paths::client_output(self.folder())?);
        Ok(command)
    }

    /// The kinds of consumers that an application would use for ordinary messages, the usual one first.
    pub fn consumers(self) -> &'static [&'static str] {
        match self {
            Self::Rust => &["simple"],
            _ if self.is_classic() => &["push", "orderly"],
            _ => &["push", "simple"],
        }
    }

    /// Builds the driver, into the target directory. Quick when there is nothing to do.
    pub fn build(self) -> anyhow::Result<()> {
        let out = paths::client_output(self.folder())?;
        std::fs::create_dir_all(&out)?;
        // Tests of several processes may come here at once.
        let lock = File::create(out.with_extension("lock"))?;
        lock.lock()?;
        let built = self.script("build")?.output()?;
        ensure!(
            built.status.success(),
            "could not build the {} driver\n{}{}",
            self.name(),
            String::from_utf8_lossy(&built.stdout),
            String::from_utf8_lossy(&built.stderr),
        );
        Ok(())
    }

    /// Whether its driver was built before, or what is missing to build it.
    pub fn supported(self) -> Result<(), String> {
        let tools: &[&str] = match self {
            Self::Java | Self::ClassicJava | Self::ClassicJava4 => &["java", "mvn"],
            Self::Go | Self::ClassicGo => &["go"],
            Self::Python => &["python3"],
            Self::Node => &["node", "npm"],
            Self::Rust => &["cargo"],
        };
        // Only what runs it is needed once it is built.
        let needed = if self.is_built() { &tools[..1] } else { tools };
        match needed.iter().find(|tool| !is_in_path(tool)) {
            Some(tool) => Err(format!("no {tool}")),
            None => Ok(()),
        }
    }

    /// Whether its driver was built before, so that nothing is needed any more but to run it.
    fn is_built(self) -> bool {
        let built = match self {
            Self::Java => "raftmq-java-driver.jar",
            Self::ClassicJava => "5.3.3/raftmq-classic-java-driver.jar",
            Self::Python => "venv/installed-requirements.txt",
            // Their builds are quick, or find out themselves.
            _ => return false,
        };
        paths::client_output(self.folder()).is_ok_and(|out| out.join(built).exists())
    }
}

fn is_in_path(tool: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(tool).is_file())
}

/// A running driver. Its process is killed when this is dropped.
pub struct Driver {
    /// Whose client.
    pub client: Client,
    process: Child,
    commands: Mutex<ChildStdin>,
    output: Arc<Mutex<Output>>,
    next: AtomicU64,
    name_server: String,
    /// The file that receives the standard error of the process.
    error_log: PathBuf,
}

/// What the process has written.
#[derive(Default)]
struct Output {
    /// Who waits for an answer, by the number of the command.
    awaited: HashMap<u64, oneshot::Sender<Value>>,
    /// By client.
    events: HashMap<String, Vec<Value>>,
    event_count: u64,
    /// Producers and consumers that run, and whether each has to be polled for messages.
    running: HashMap<String, bool>,
    has_ended: bool,
}

impl Output {
    /// Adds an event of the client `id`; returns its place among them.
    fn note(&mut self, id: &str, mut event: Value) -> usize {
        event["order"] = self.event_count.into();
        event["at_ns"] = monotonic_ns().into();
        self.event_count += 1;
        let events = self.events.entry(id.to_owned()).or_default();
        events.push(event);
        events.len() - 1
    }
}

impl Driver {
    /// Starts a process for clients that know `name_server`. Its logs go to `directory`.
    pub fn start(client: Client, name_server: &str, directory: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let error_log = directory.join("errors.log");
        let errors = File::create(&error_log)?;
        let mut process = client
            .script("run")?
            .current_dir(directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors)
            .spawn()?;
        let commands = process.stdin.take().context("no standard input")?;
        let written = process.stdout.take().context("no standard output")?;
        let output = Arc::<Mutex<Output>>::default();
        let told = output.clone();
        std::thread::spawn(move || listen(written, &told));
        let (name_server, next) = (name_server.to_owned(), AtomicU64::new(1));
        Ok(Self {
            client,
            process,
            commands: commands.into(),
            output,
            next,
            name_server,
            error_log,
        })
    }

    /// Carries out a command with the client `id`; returns the answer. The root cause of an error is the client's own.
    pub async fn ask(&self, what: &str, id: &str, more: Value) -> anyhow::Result<Value> {
        let (sender, answer) = oneshot::channel();
        self.tell(what, id, more, Some(sender))?;
        let answer = timeout(ANSWER_LIMIT, answer).await;
        let answer = answer.with_context(|| format!("no answer to {what} of {id}"))?;
        let answer = answer.with_context(|| format!("{what} of {id} ended the process"))?;
        match answer["error"].as_str() {
            Some(error) => {
                Err(anyhow::Error::msg(error.to_owned()).context(format!("{what} {id}")))
            }
            None => Ok(answer),
        }
    }

    fn tell(
        &self,
        what: &str,
        id: &str,
        more: Value,
        answer: Option<oneshot::Sender<Value>>,
    ) -> anyhow::Result<()> {
        self.ensure_alive()?;
        let seq = self.next.fetch_add(1, Ordering::Relaxed);
        let mut command = more;
        command["seq"] = seq.into();
        command["do"] = what.into();
        command["id"] = id.into();
        command["name_server"] = self.name_server.clone().into();
        if let Some(answer) = answer {
            self.output.lock().awaited.insert(seq, answer);
        }
        // One system call, not one for each piece of the line.
        Ok(self.commands.lock().write_all(format!("{command}\n").as_bytes())?)
    }

    /// Stops all clients whose ids begin so, and forgets their events. Does not wait: some take half a minute.
    pub fn stop_all(&self, beginning: &str) {
        let begins = |id: &String| id.starts_with(beginning);
        let ended: Vec<String> = {
            let mut output = self.output.lock();
            output.events.retain(|id, _| !begins(id));
            output.running.extract_if(|id, _| begins(id)).map(|(id, _)| id).collect()
        };
        for id in ended {
            // An error means that the process has ended.
            let _ = self.tell("stop", &id, json!({}), None);
        }
    }

    /// Fails if the process has exited. The error quotes the start of its standard error.
    pub fn ensure_alive(&self) -> anyhow::Result<()> {
        if !self.output.lock().has_ended {
            return Ok(());
        }
        let errors = std::fs::read_to_string(&self.error_log).unwrap_or_default();
        let start: Vec<&str> = errors.lines().take(SHOWN).collect();
        bail!("the {} driver has exited: {}", self.client.name(), start.join("\n"))
    }

    /// Starts a producer for a topic.
    pub async fn producer(&self, id: &str, topic: &str, more: Value) -> anyhow::Result<()> {
        let mut command = more;
        command["group"] = format!("{id}-producers").into();
        command["topic"] = topic.into();
        self.output.lock().running.insert(id.to_owned(), false);
        self.ask("producer", id, command).await.map(drop)
    }

    /// Starts a consumer of one topic: of the usual kind, if `more` names none.
    pub async fn consumer(
        &self,
        id: &str,
        group: &str,
        topic: &str,
        more: Value,
    ) -> anyhow::Result<()> {
        let mut command = more;
        if command["kind"].is_null() {
            command["kind"] = self.client.consumers()[0].into();
        }
        let asks = command["kind"].as_str().is_some_and(|kind| kind.ends_with("simple"));
        self.output.lock().running.insert(id.to_owned(), asks);
        command["group"] = group.into();
        command["topic"] = topic.into();
        self.ask("consumer", id, command).await.map(drop)
    }

    /// Sends messages: several as a batch, if `more` says so.
    pub async fn send(
        &self,
        producer: &str,
        topic: &str,
        bodies: &[&str],
        more: Value,
    ) -> anyhow::Result<Value> {
        let mut command = more;
        command["topic"] = topic.into();
        command["bodies"] = json!(bodies);
        self.ask("send", producer, command).await
    }

    /// Asks a simple consumer for messages, once.
    pub async fn receive(
        &self,
        id: &str,
        count: usize,
        invisible: Duration,
    ) -> anyhow::Result<Vec<Value>> {
        let how = json!({ "count": count, "invisible_ms": invisible.as_millis() as u64 });
        let mut answer = self.ask("receive", id, how).await?;
        let Value::Array(messages) = answer["messages"].take() else { bail!("{answer}") };
        Ok(messages)
    }

    /// The same, and acknowledges the messages, each of which becomes an event of the consumer.
    pub async fn take(&self, id: &str, count: usize) -> anyhow::Result<()> {
        let begin_ns = monotonic_ns();
        let messages = self.receive(id, count, INVISIBLE).await?;
        let acks = messages.into_iter().map(|mut message| {
            message["begin_ns"] = begin_ns.into();
            message["invisible_ms"] = (INVISIBLE.as_millis() as u64).into();
            message["acked"] = false.into();
            self.ack(id, message)
        });
        // One that fails does not stop the others.
        join_all(acks).await.into_iter().collect()
    }

    async fn ack(&self, id: &str, message: Value) -> anyhow::Result<()> {
        let handle = message["handle"].clone();
        let place = self.output.lock().note(id, message);
        let (begin, begin_ns) = (Instant::now(), monotonic_ns());
        let acked = loop {
            let acked = self.ask("ack", id, json!({ "handle": handle })).await;
            // The answer may have been lost, not the request: retried while the receipt handle can be valid.
            let is_final = match &acked {
                Ok(_) => true,
                Err(error) => is_code(error, Code::InvalidReceiptHandle),
            };
            if is_final || begin.elapsed() > INVISIBLE || self.ensure_alive().is_err() {
                break acked;
            }
            tokio::time::sleep(PAUSE).await;
        };
        let mut output = self.output.lock();
        if let Some(event) = output.events.get_mut(id).and_then(|events| events.get_mut(place)) {
            event["acked"] = acked.is_ok().into();
            event["ack_begin_ns"] = begin_ns.into();
            event["ack_end_ns"] = monotonic_ns().into();
            event["error"] = acked.as_ref().err().map(|error| format!("{error:#}")).into();
        }
        acked.map(drop)
    }

    /// Events of the client `id` so far: what its driver reported, and what a simple consumer took.
    pub fn events(&self, id: &str) -> Vec<Value> {
        self.output.lock().events.get(id).cloned().unwrap_or_default()
    }

    /// Waits until there are `count` events. A simple consumer asks for them.
    pub async fn until_events(&self, id: &str, count: usize) -> anyhow::Result<Vec<Value>> {
        let begin = Instant::now();
        loop {
            let (seen, asks) = {
                let output = self.output.lock();
                let asks = output.running.get(id).is_some_and(|asks| *asks);
                (output.events.get(id).map_or(0, Vec::len), asks)
            };
            if seen >= count {
                return Ok(self.events(id));
            }
            if begin.elapsed() > EVENT_LIMIT {
                let events = self.events(id);
                let some = bodies(&events[..events.len().min(SHOWN)]);
                bail!("{seen} of {count} events of {id} in {EVENT_LIMIT:?}: {some:?}");
            }
            if asks {
                self.take(id, BATCH).await?;
            } else {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

impl Drop for Driver {
    /// As `kill -9` does.
    fn drop(&mut self) {
        // An error means that it has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn listen(written: ChildStdout, output: &Mutex<Output>) {
    for line in BufReader::new(written).lines().map_while(Result::ok) {
        // Libraries print to standard output, too.
        let Ok(line) = serde_json::from_str::<Value>(&line) else { continue };
        let mut output = output.lock();
        if let Some(seq) = line["seq"].as_u64() {
            if let Some(sender) = output.awaited.remove(&seq) {
                // An error means that nobody waits any more.
                let _ = sender.send(line);
            }
        } else if let Some(id) = line["id"].as_str().map(str::to_owned) {
            output.note(&id, line);
        }
    }
    let mut output = output.lock();
    output.has_ended = true;
    output.awaited.clear();
}

/// The bodies of messages, sorted.
pub fn bodies(messages: &[Value]) -> Vec<&str> {
    let mut bodies = in_turn(messages);
    bodies.sort_unstable();
    bodies
}

/// The bodies of messages as they came.
pub fn in_turn(messages: &[Value]) -> Vec<&str> {
    messages.iter().filter_map(|message| message["body"].as_str()).collect()
}

/// Whether a server refused something with this code. Some clients tell its number, others its name.
pub fn is_code(error: &anyhow::Error, code: Code) -> bool {
    let text = error.root_cause().to_string();
    text.contains(code.as_str_name()) || text.contains(&(code as i32).to_string())
}
