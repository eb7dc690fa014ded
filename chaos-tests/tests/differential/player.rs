//! Plays a sequence against one system.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use raftmq_proto::remoting::record::{BatchMessage, encode_batch};
use raftmq_proto::remoting::{Frame, codes, properties, read_frame};
use raftmq_test_cluster::eventually;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::BROKER_NAME;
use crate::response::{self, NAME_PREFIX, Normalizer, Response};
use crate::sequence::{Exchange, Sequence, Server, Step};

/// Generous, because a JVM starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout of a step, including its retries.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const REPEAT_INTERVAL: Duration = Duration::from_millis(50);
/// The pause before each step, which gives every message a distinct store time.
const STEP_INTERVAL: Duration = Duration::from_millis(3);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Implementation {
    RocketMq,
    RaftMq,
}

/// The addresses of a running system.
pub struct System {
    implementation: Implementation,
    name_server: SocketAddr,
    broker: SocketAddr,
}

impl System {
    /// Waits until the broker has registered with the name server.
    pub async fn discover(
        implementation: Implementation,
        name_server: &str,
    ) -> anyhow::Result<Self> {
        let name_server: SocketAddr = name_server.parse()?;
        let broker = eventually("the broker to register", START_TIMEOUT, async || {
            let request = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
            let cluster = Connection::open(name_server).await?.call(request).await?;
            let cluster = response::decode(&cluster);
            let addresses = cluster["body"]["brokerAddrTable"][BROKER_NAME]["brokerAddrs"].clone();
            let address = addresses.as_object().and_then(|all| all.values().next()?.as_str());
            Ok(address.context("the name server does not list the broker")?.parse()?)
        })
        .await?;
        Ok(Self { implementation, name_server, broker })
    }

    /// Returns one normalized response per step. `number` makes the names of the sequence unique.
    ///
    /// A step that fails, for example with a timeout, has the error in place of its response code,
    /// so that one run reports all differences.
    pub async fn play(&self, sequence: &Sequence, number: usize) -> Vec<Response> {
        let mut player = Player {
            system: self,
            number,
            position: 0,
            connections: BTreeMap::new(),
            labeled: json!({}),
        };
        let mut responses = Vec::new();
        for step in &sequence.steps {
            player.position += 1;
            responses.push(player.play(step).await.unwrap_or_else(|error| Response {
                value: json!({ "code": format!("{error:#}") }),
                remark: String::new(),
            }));
        }
        responses
    }
}

/// The state of one sequence on one system.
struct Player<'a> {
    system: &'a System,
    number: usize,
    /// The number of the current step, from 1.
    position: usize,
    /// The open connections, by server and by the `@connection` argument.
    connections: BTreeMap<(Server, String), Connection>,
    /// The responses of the labeled steps, before normalization.
    labeled: Value,
}

impl Player<'_> {
    async fn play(&mut self, step: &Step) -> anyhow::Result<Response> {
        tokio::time::sleep(STEP_INTERVAL).await;
        if self.system.implementation == Implementation::RocketMq {
            self.wait_for_dispatch().await?;
        }
        let name = step.arguments.get("@connection").map_or("", String::as_str);
        let begin = Instant::now();
        let frame = loop {
            let request = self.request(step)?;
            let connection = self.connection(step.request.server, name).await?;
            let frame = match step.request.exchange {
                Exchange::Call => connection.call(request).await?,
                Exchange::OneWay => {
                    let response = request.response(codes::SUCCESS);
                    connection.write(&request.one_way()).await?;
                    response
                }
                Exchange::FromServer => {
                    let mut received = connection.receive(request.code).await?;
                    received.code = codes::SUCCESS;
                    received
                }
            };
            if !step.repeats || frame.code == step.code || begin.elapsed() > STEP_TIMEOUT {
                break frame;
            }
            tokio::time::sleep(REPEAT_INTERVAL).await;
        };
        let decoded = response::decode(&frame);
        if let Some(label) = &step.label {
            self.labeled[label] = response::with_derived_values(decoded.clone());
        }
        let normalizer = Normalizer {
            request: &step.request,
            own_prefix: self.prefix(),
            broker: self.system.broker,
            clients: self.connections.values().map(|connection| connection.local).collect(),
            now_ms: now_ms(),
        };
        Ok(Response { value: normalizer.normalize("", &decoded), remark: frame.remark })
    }

    /// Waits until RocketMQ has added all stored messages to their queues and indexes, which it
    /// does after it has responded to the send.
    async fn wait_for_dispatch(&mut self) -> anyhow::Result<()> {
        let connection = self.connection(Server::Broker, "dispatch").await?;
        eventually("RocketMQ to dispatch its messages", STEP_TIMEOUT, async || {
            let status = connection.call(Frame::request(codes::GET_BROKER_RUNTIME_INFO)).await?;
            let status = response::decode(&status);
            let behind = &status["body"]["table"]["dispatchBehindBytes"];
            ensure!(behind == "0", "dispatchBehindBytes is {behind}");
            Ok(())
        })
        .await
    }

    async fn connection(&mut self, server: Server, name: &str) -> anyhow::Result<&mut Connection> {
        let key = (server, name.to_owned());
        let address = match server {
            Server::Broker => self.system.broker,
            Server::NameServer => self.system.name_server,
        };
        let connection = match self.connections.remove(&key) {
            Some(connection) => connection,
            None => Connection::open(address).await?,
        };
        Ok(self.connections.entry(key).or_insert(connection))
    }

    /// Builds the request of a step.
    fn request(&self, step: &Step) -> anyhow::Result<Frame> {
        let template = &step.request;
        let mut frame = Frame::request(template.code);
        frame.language = "JAVA".to_owned();
        let mut message_properties = Vec::new();
        for (name, value) in &step.arguments {
            let value = self.expand(value, step)?;
            match name.as_str() {
                _ if value.is_empty() || template.parameters.contains(name) => (),
                "@connection" => (),
                "@language" => frame.language = value,
                "@version" => frame.version = value.parse()?,
                _ => match name.strip_prefix('+') {
                    Some(property) => message_properties.push((property, value)),
                    None => frame.fields.set(name, value),
                },
            }
        }
        let encoded = properties::encode(
            message_properties.iter().map(|(name, value)| (*name, value.as_str())),
        );
        if let Some(field) = &template.properties_field {
            frame.fields.set(field, encoded);
        }
        let body = self.expand(&template.body, step)?;
        if !template.is_batch {
            return Ok(frame.with_body(body));
        }
        let messages = (1..).zip(body.split_whitespace()).map(|(index, word)| BatchMessage {
            flag: 0,
            body: word.to_owned().into(),
            properties: properties::encode([("UNIQ_KEY", self.message_id(index).as_str())]),
        });
        Ok(frame.with_body(encode_batch(&messages.collect::<Vec<_>>())))
    }

    /// Replaces each `~` with the sequence's prefix, and each `${…}` with its value.
    fn expand(&self, text: &str, step: &Step) -> anyhow::Result<String> {
        let text = text.replace('~', &self.prefix());
        let mut parts = text.split("${");
        let mut expanded = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (expression, rest) = part.split_once('}').context("a `${` is not closed")?;
            expanded += &self.evaluate(expression, step)?;
            expanded += rest;
        }
        Ok(expanded)
    }

    fn evaluate(&self, expression: &str, step: &Step) -> anyhow::Result<String> {
        if let Some(sign) = expression.find(['+', '-']) {
            let (name, addend) = expression.split_at(sign);
            let sum = self.evaluate(name, step)?.parse::<i64>()? + addend.parse::<i64>()?;
            return Ok(sum.to_string());
        }
        if let Some(count) = expression.strip_prefix("bytes:") {
            return Ok("x".repeat(count.parse()?));
        }
        if let Some(argument) = step.arguments.get(expression) {
            return self.expand(argument, step);
        }
        Ok(match expression {
            "now" => now_ms().to_string(),
            "id" => self.message_id(0),
            path => match self.labeled.pointer(&format!("/{}", path.replace('.', "/"))) {
                Some(Value::String(text)) => text.clone(),
                other => other.with_context(|| format!("{path} has no value"))?.to_string(),
            },
        })
    }

    fn prefix(&self) -> String {
        format!("{NAME_PREFIX}{:03}_", self.number)
    }

    /// Returns a unique message ID that is the same on both systems.
    fn message_id(&self, index: usize) -> String {
        format!("AA{:010X}{:010X}{index:010X}", self.number, self.position)
    }
}

/// A client's connection to a server.
struct Connection {
    stream: TcpStream,
    local: SocketAddr,
    last_opaque: i32,
    /// The requests from the server that no step has taken yet.
    received: Vec<Frame>,
}

impl Connection {
    async fn open(address: SocketAddr) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self { local: stream.local_addr()?, stream, last_opaque: 0, received: Vec::new() })
    }

    async fn call(&mut self, mut request: Frame) -> anyhow::Result<Frame> {
        self.last_opaque += 1;
        request.opaque = self.last_opaque;
        self.write(&request).await?;
        loop {
            if let Some(response) = self.read().await?
                && response.opaque == request.opaque
            {
                return Ok(response);
            }
        }
    }

    /// Returns the server's oldest request with the given code, waiting for one if necessary.
    async fn receive(&mut self, code: i32) -> anyhow::Result<Frame> {
        loop {
            if let Some(index) = self.received.iter().position(|request| request.code == code) {
                return Ok(self.received.remove(index));
            }
            self.read().await?;
        }
    }

    /// Reads one frame, and returns it if it is a response. A request gets a response and is kept.
    async fn read(&mut self) -> anyhow::Result<Option<Frame>> {
        let read = tokio::time::timeout(STEP_TIMEOUT, read_frame(&mut self.stream, |_| true));
        let frame = read.await.context("timeout")??.context("the server closed the connection")?;
        if frame.is_response() {
            return Ok(Some(frame));
        }
        if !frame.is_one_way() {
            self.write(&frame.response(codes::SUCCESS).with_body(r#"{"from":"client"}"#)).await?;
        }
        self.received.push(frame);
        Ok(None)
    }

    async fn write(&mut self, frame: &Frame) -> anyhow::Result<()> {
        Ok(self.stream.write_all(&frame.encode()).await?)
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
