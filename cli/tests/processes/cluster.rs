//! A test harness that runs brokers and name servers as child processes and queries them with the
//! CLI.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use prost::{Message, Name};
use raftmq_client::Admin;
use raftmq_proto::raftmq::{ClusterStatusRequest, ClusterStatusResponse};
use raftmq_proto::{json, rpc};
use raftmq_test_cluster::node::start_broker;
pub use raftmq_test_cluster::node::{Node, PORT};
use raftmq_test_cluster::shim::{Clocks, Settings, Shim};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually_blocking, launch};
use serde_json::Value;

pub const BINARY: &str = env!("CARGO_BIN_EXE_raftmq");
/// The timeout for `eventually`. A node at a new address can take over a node id only after the old
/// address has been unreachable for 10 s, and a busy machine is several times slower than usual.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A set of server processes. Each has an address in 127.0.0.0/8 that no other test uses.
pub struct Cluster {
    /// The binary that runs the brokers.
    pub broker_binary: PathBuf,
    pub name_server: String,
    /// Extra command-line arguments for each node.
    pub options: Vec<String>,
    /// Environment variables for CLI commands.
    pub cli_env: Vec<(&'static str, String)>,
    /// Environment variables for each node.
    pub node_env: Vec<(&'static str, String)>,
    pub nodes: Vec<Node>,
    /// Numbers the directories of the nodes, which remain when a test removes a node from `nodes`.
    added_count: usize,
    shim: Option<Shim>,
    pub dir: tempfile::TempDir,
}

/// Requests and signals to a server, which panic on failure.
pub trait NodeExt {
    /// Returns the value of the counter `name` in the node's metrics, or 0 if it is not exported
    /// yet.
    fn counter(&self, name: &str) -> u64;
    fn http_get(&self, path: &str) -> String;
    /// Sends an HTTP request such as `POST /v1/topics`, and returns the response including its
    /// headers.
    fn http_request(&self, request: &str, body: &str) -> String;
    fn pid(&self) -> u32;
    fn spawn(&mut self, command: Command);
    fn signal(&self, name: &str);
    /// Sends SIGKILL and waits for the process to exit, if it is running.
    fn kill(&mut self);
    /// Sends SIGTERM and waits for the process to exit.
    fn stop(&mut self);
    fn wait_for_exit(&mut self) -> Option<i32>;
}

impl NodeExt for Node {
    fn counter(&self, name: &str) -> u64 {
        let value = |line: &str| {
            let (series, value) = line.rsplit_once(' ')?;
            value.parse::<u64>().ok().filter(|_| series.split('{').next() == Some(name))
        };
        self.http_get("/metrics").lines().filter_map(value).sum()
    }

    fn http_get(&self, path: &str) -> String {
        self.http_request(&format!("GET {path}"), "")
    }

    fn http_request(&self, request: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.http()).unwrap();
        let length = body.len();
        write!(stream, "{request} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn pid(&self) -> u32 {
        self.server.pid().unwrap()
    }

    fn spawn(&mut self, command: Command) {
        self.kill();
        self.start(command).unwrap();
    }

    fn signal(&self, name: &str) {
        self.server.signal(name).unwrap();
    }

    fn kill(&mut self) {
        if self.is_up() {
            self.server.kill().unwrap();
        }
    }

    fn stop(&mut self) {
        self.server.stop_blocking().unwrap();
    }

    fn wait_for_exit(&mut self) -> Option<i32> {
        eventually("the process exits", || self.server.try_reap().unwrap()).code()
    }
}

impl Cluster {
    /// Creates `count` initial members without starting them.
    pub fn new(count: u64) -> Self {
        let name_server = String::new();
        let dir = tempfile::tempdir().unwrap();
        let options = vec![];
        let variables = vec![];
        let node_variables = vec![];
        let mut cluster = Self {
            broker_binary: BINARY.into(),
            name_server,
            options,
            cli_env: variables,
            node_env: node_variables,
            nodes: vec![],
            added_count: 0,
            shim: None,
            dir,
        };
        for id in 1..=count {
            cluster.add(id);
        }
        cluster
    }

    pub fn start(count: u64) -> Self {
        let mut cluster = Self::new(count);
        for node in 0..count as usize {
            cluster.run(node);
        }
        cluster.wait_for_voters(&(1..=count).collect::<Vec<_>>());
        cluster.ok("topic create t");
        cluster
    }

    /// Adds a stopped node with an empty data directory and a new address. Returns its index in
    /// `nodes`.
    pub fn add(&mut self, id: u64) -> usize {
        self.added_count += 1;
        let name = format!("node-{}", self.added_count);
        let site = ServerPlacement::loopback(self.dir.path(), &name);
        self.nodes.push(Node::new(id, &name, self.dir.path(), site).unwrap());
        self.nodes.len() - 1
    }

    /// Adds and starts a node with a new id, and waits until it responds. Returns its index.
    pub fn run_new(&mut self, id: u64) -> usize {
        let node = self.add(id);
        self.run(node);
        eventually("the new node responds", || self.status_of(node));
        node
    }

    /// Starts a node with a new id, and waits until it is a ready voter. Returns its index.
    pub fn join(&mut self, id: u64) -> usize {
        let node = self.run_new(id);
        eventually("the new node is a ready voter", || {
            self.nodes[node].http_get("/readyz").starts_with("HTTP/1.0 200").then_some(())
        });
        node
    }

    /// Removes a node, and restarts it with an empty data directory, so that it waits to be added.
    pub fn remove_and_empty(&mut self, node: usize) {
        self.ok(&format!("cluster remove-node {} --execute", self.nodes[node].id));
        self.nodes[node].kill();
        std::fs::remove_dir_all(&self.nodes[node].site.data_directory).unwrap();
        self.run(node);
        self.wait_for_problem(node, "was removed from the broker group");
    }

    pub fn wait_for_problem(&self, node: usize, text: &str) {
        eventually(text, || {
            self.status_of(node)?["problems"].to_string().contains(text).then_some(())
        });
    }

    /// Adds a stopped node that has the same node id as `node`. Returns its index.
    pub fn add_with_same_id(&mut self, node: usize) -> usize {
        self.add(self.nodes[node].id)
    }

    /// Gives a stopped node a new address.
    pub fn relocate(&mut self, node: usize) {
        self.nodes[node].site.host = launch::unique_host();
    }

    /// Starts the broker process of `node` unless it is already running.
    pub fn run(&mut self, node: usize) {
        if self.nodes[node].is_up() {
            return;
        }
        let mut options = self.options.clone();
        // The default timeout is too short for a busy machine.
        if !self.options.iter().any(|option| option.starts_with("--remoting-request-timeout")) {
            options.push("--remoting-request-timeout=20s".to_owned());
        }
        if !self.options.iter().any(|option| option.starts_with("--tls")) {
            options.push("--tls=off".to_owned());
        }
        let mut command = command_of(&self.broker_binary, &[]);
        command.envs(self.node_env.clone());
        start_broker(&mut self.nodes, node, command, &self.name_server, &options).unwrap();
    }

    pub fn run_name_server(&mut self, node: usize) {
        self.nodes[node].kill();
        self.nodes[node].start_name_server(command(&[]), &["--tls=off"]).unwrap();
    }

    /// Returns an admin command with JSON output.
    pub fn command(&self, line: &str) -> Command {
        let mut command = self.text_command(line);
        command.args(["--output", "json"]);
        command
    }

    /// Returns an admin command with text output.
    pub fn text_command(&self, line: &str) -> Command {
        let admins: Vec<_> =
            self.nodes.iter().filter(|node| node.is_up()).map(Node::admin).collect();
        let mut command = command(&line.split_whitespace().collect::<Vec<_>>());
        command.args(["--admin", &admins.join(",")]);
        command.envs(self.cli_env.clone());
        command
    }

    pub fn cli(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    /// Runs an admin command, asserts that it succeeds, and returns its JSON output.
    pub fn ok(&self, line: &str) -> Value {
        let output = self.cli(line);
        assert_eq!(output.code(), 0, "{line}: {}", output.err());
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Returns the status of the broker group as reported by `node`, or null if the request fails.
    pub fn group_status(&self, node: usize) -> Value {
        let admin = self.nodes[node].admin();
        if self.cli_env.is_empty() {
            return request_status(admin).unwrap_or_default();
        }
        // The TLS settings of the client library apply to a whole process, which tests may share.
        let mut status = command(&["cluster", "status", "--output", "json", "--admin", &admin]);
        let output = status.envs(self.cli_env.clone()).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Returns the id of the broker group in hexadecimal, as file names and recoveries use it.
    pub fn group_id(&self, node: usize) -> String {
        format!("{:016x}", self.group_status(node)["broker_group_id"].as_u64().unwrap())
    }

    /// Returns one object with the fields of a member and, if it is reachable, those of its `status`.
    pub fn status_of_member(&self, queried_node: usize, id: u64) -> Option<Value> {
        let broker_group = self.group_status(queried_node);
        let member =
            broker_group["members"].as_array()?.iter().find(|member| member["node_id"] == id)?;
        let mut fields = member["status"].as_object().cloned().unwrap_or_default();
        fields.extend(member.as_object()?.clone());
        Some(fields.into())
    }

    pub fn status_of(&self, node: usize) -> Option<Value> {
        self.status_of_member(node, self.nodes[node].id)
    }

    /// Waits for a leader and returns its index in `nodes`.
    pub fn leader(&self) -> usize {
        eventually("there is a leader", || {
            self.nodes.iter().enumerate().filter(|(_, node)| node.is_up()).find_map(|(index, _)| {
                (self.status_of(index)?["role"] == "LEADER").then_some(index)
            })
        })
    }

    /// Transfers leadership until the node with `id` is the leader.
    pub fn make_leader(&self, id: u64) {
        let transfer = format!("cluster transfer-leader --to {id}");
        eventually("the node is the leader", || {
            let is_leader = self.nodes[self.leader()].id == id;
            if !is_leader {
                self.cli(&transfer);
            }
            is_leader.then_some(())
        });
    }

    /// Returns the index of a running node that is not the leader.
    pub fn follower(&self) -> usize {
        let leader = self.leader();
        (0..self.nodes.len()).find(|node| *node != leader && self.nodes[*node].is_up()).unwrap()
    }

    /// Returns the ids of the voters as reported by the leader.
    pub fn voters(&self) -> Vec<u64> {
        let members = self.group_status(self.leader())["members"].as_array().cloned();
        let voters = members.unwrap_or_default().into_iter().filter(|member| {
            // An unreachable member reports no membership, so assume that it is a voter.
            member["status"]["membership"] == "VOTER" || member["status"].is_null()
        });
        voters.map(|member| member["node_id"].as_u64().unwrap()).collect()
    }

    pub fn wait_for_voters(&self, expected: &[u64]) {
        eventually("the voters are as expected", || {
            let broker_group = self.group_status(self.leader());
            let up = broker_group["members"]
                .as_array()?
                .iter()
                .all(|member| member["status"]["membership"] == "VOTER");
            // A member reports its role from its own log, which can be older than the leader's.
            let is_confirmed = broker_group["voter_count"] == expected.len();
            (up && is_confirmed && self.voters() == expected).then_some(())
        });
    }

    pub fn has_member(&self, id: u64) -> bool {
        self.status_of_member(self.leader(), id).is_some()
    }

    /// Sets the clock offset and flush delay of the shim, a library that injects faults through
    /// `LD_PRELOAD`. Returns the environment variables that load it. The new values also affect
    /// running processes that have loaded it.
    pub fn shim(
        &mut self,
        clock_ahead_seconds: i64,
        flush_delay_ms: u64,
    ) -> Vec<(&'static str, String)> {
        let shim = self.shim.get_or_insert_with(|| Shim::create().unwrap());
        let clocks =
            Clocks { realtime_offset_ns: clock_ahead_seconds * 1_000_000_000, ..Clocks::default() };
        shim.set(&Settings { clocks, sync_delay_ms: flush_delay_ms, ..Settings::default() })
            .unwrap();
        shim.environment().map(|(name, value)| (&*name.leak(), value)).into()
    }

    /// Sends a message to topic `t` through `node`, retrying until the send succeeds.
    pub fn send(&self, node: usize) {
        let client = self.nodes[node].client();
        let sent = eventually("a message is sent", || {
            let sent = command(&["message", "send", "t", "x", "--endpoint", &client]).output();
            Some(sent.unwrap()).filter(|sent| sent.status.success())
        });
        assert!(sent.status.success());
    }

    /// Sends 100 kB messages to topic `t` through `node` for one second.
    pub fn fill(&self, node: usize) {
        let client = self.nodes[node].client();
        let mut load = command(&["bench", "send", "--topic", "t", "--endpoint", &client]);
        load.args(["--seconds", "1", "--warmup-seconds", "0", "--body-bytes", "100000"]);
        load.args(["--concurrency", "8"]);
        assert!(load.output().unwrap().status.success());
    }

    /// Starts a process that sends to topic `load` through `node` for `seconds`.
    pub fn load(&self, node: usize, seconds: u32) -> Child {
        let client = self.nodes[node].client();
        let seconds = seconds.to_string();
        let mut load = command(&["bench", "send", "--topic", "load", "--endpoint", &client]);
        load.args(["--seconds", &seconds, "--warmup-seconds", "0", "--rate", "100"]);
        load.args(["--concurrency", "8", "--output", "json"]);
        spawn(load)
    }
}

/// Prints the last warnings and errors of each node if the test fails, because the logs are deleted
/// with the directory.
impl Drop for Cluster {
    fn drop(&mut self) {
        const LINES_MAX: usize = 5;
        if !std::thread::panicking() {
            return;
        }
        for node in &self.nodes {
            let log = node.log();
            let is_problem =
                |line: &&str| ["WARN", "ERROR", "panicked"].iter().any(|word| line.contains(word));
            let problems: Vec<_> = log.lines().filter(is_problem).collect();
            for line in &problems[problems.len().saturating_sub(LINES_MAX)..] {
                eprintln!("node {} at {}: {line}", node.id, node.host());
            }
        }
    }
}

/// Requests the status of one broker group from the admin port at `address`, in the JSON form of
/// `raftmq cluster status`. Most waits poll the status, and running that command for each poll would
/// take more CPU time than the nodes do.
fn request_status(address: String) -> Option<Value> {
    let request = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let admin = Admin::new(vec![address]).for_broker_group("");
        runtime.block_on(admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS)).ok()
    };
    // The thread of an asynchronous test cannot run a second runtime.
    let status = std::thread::spawn(request).join().unwrap()?;
    let name = ClusterStatusResponse::full_name();
    let descriptor = json::descriptors().get_message_by_name(&name).unwrap();
    let text = json::from_response(descriptor, status.encode_to_vec().into(), &[], &[]).unwrap();
    Some(serde_json::from_slice(&text).unwrap())
}

/// Returns a `raftmq` command without the inherited `RAFTMQ_*` variables and the user's profiles,
/// which may refer to another cluster.
pub fn command(args: &[&str]) -> Command {
    command_of(Path::new(BINARY), args)
}

/// Like [`command`], for another `raftmq` binary.
pub fn command_of(binary: &Path, args: &[&str]) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RAFTMQ_")) {
        command.env_remove(name);
    }
    command.env("XDG_CONFIG_HOME", "/nonexistent").args(args);
    command
}

/// Runs a client command, asserts that it succeeds, and returns its JSON lines.
pub fn client(line: &str, endpoint: &str) -> Vec<Value> {
    let mut args: Vec<_> = line.split_whitespace().collect();
    args.extend(["--output", "json", "--endpoint", endpoint]);
    let output = command(&args).output().unwrap();
    assert!(output.status.success(), "{line}: {}", output.err());
    output.out().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub fn spawn(mut command: Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Accessors for the exit code and output of a finished command.
pub trait OutputExt {
    fn code(&self) -> i32;
    fn out(&self) -> String;
    fn err(&self) -> String;
    /// Asserts that the command succeeded, and parses its output as JSON.
    fn json(&self) -> Value;
    /// Asserts that the command was not confirmed, and parses its preview as JSON.
    fn preview(&self) -> Value;
}

impl OutputExt for Output {
    fn code(&self) -> i32 {
        self.status.code().unwrap()
    }

    fn out(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    fn err(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }

    fn preview(&self) -> Value {
        assert_eq!(self.code(), 6, "{}", self.err());
        serde_json::from_str(&self.out()).unwrap()
    }

    fn json(&self) -> Value {
        assert_eq!(self.code(), 0, "{}", self.err());
        serde_json::from_str(&self.out()).unwrap()
    }
}

/// Polls `condition` until it returns a value. Panics after [`TEST_TIMEOUT`].
pub fn eventually<T>(description: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let description = format!("the condition {description:?}");
    eventually_blocking(&description, TEST_TIMEOUT, || condition().ok_or("it is false")).unwrap()
}
