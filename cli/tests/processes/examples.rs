//! Executes the examples in all `--help` texts, and the commands in the runbooks,
//! against a real cluster.
//!
//! An example must succeed unless `OUTCOMES` says otherwise. The examples of a page run in order,
//! through a shell, and share the cluster. `Fixture::prepare` creates what an example assumes, and
//! `Fixture::substitute` replaces its placeholders, hosts and paths.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use raftmq_client::{OutgoingMessage, ReceiveOptions};
use raftmq_proto::v2::ClientType;
use raftmq_test_cluster::process::{Logs, Process};
use raftmq_workload::direct::{DirectConsumer, DirectProducer};

use self::Outcome::{Exits, Runs, Skipped};
use crate::binary::{Server, start_dev};
use crate::client_rates::connect_producer;
use crate::cluster::{Cluster, OutputExt, command, eventually};
use crate::groups::wait_for_membership;

#[derive(Clone, Copy)]
enum Outcome {
    /// The example exits with this code, and its output contains the text.
    Exits(i32, &'static str),
    /// The example prints the text, and runs until it is stopped.
    Runs(&'static str),
    /// The example is not executed, for this reason.
    Skipped(&'static str),
}

/// The outcomes other than plain success. A trailing `*` matches any rest, and the first row that
/// matches applies.
const OUTCOMES: &[(&str, Outcome)] = &[
    ("raftmq dev", Skipped("it listens on fixed ports; other tests run it with --port")),
    ("raftmq dev --port 18081", Skipped("it listens on fixed ports")),
    ("raftmq backup create s3:*", Skipped("it needs a bucket and the object-store feature")),
    ("raftmq config set", Skipped("the text names the command without its arguments")),
    ("raftmq message receive demo --group readers --follow", Runs("hello")),
    ("raftmq message find demo --follow", Runs("hello")),
    ("raftmq migrate --from raftmq:*", Exits(0, "")),
    ("raftmq migrate --acl *", Exits(0, "converted 1 user")),
    ("raftmq migrate --broker-conf *", Exits(0, "broker_group = \"broker-a\"")),
    ("raftmq migrate *", Runs("orders")),
    ("raftmq verify --duration 5m *", Skipped("it takes minutes; chaos-tests runs --report")),
    ("raftmq cluster drain-broker-group NAME --forget", Exits(1, "broker-a is running")),
    // The cluster is healthy. `catalog.rs` tests these commands after failures.
    ("raftmq catalog promote broker-b", Exits(3, "has no broker group broker-b")),
    ("raftmq catalog admit broker-c", Exits(1, "no broker group broker-c is waiting")),
    // The cluster has no standby. `sites.rs` tests these commands with one.
    ("raftmq site switch west", Exits(3, "has a node in site west")),
    ("raftmq site promote west", Exits(3, "is in site west")),
    ("raftmq site rejoin *", Exits(3, "has been replaced")),
    // Without a terminal, a destructive command stops after its preview.
    ("raftmq topic update orders --queues 32 --retention 12h", Exits(6, "--execute")),
    ("raftmq cluster remove-node 4", Exits(6, "--execute")),
    ("raftmq client disconnect *", Exits(6, "--execute")),
    ("raftmq group delete GROUP", Exits(6, "--execute")),
    ("raftmq group reset-offset *", Exits(6, "--execute")),
    ("raftmq dlq redrive GROUP", Exits(6, "--execute")),
    ("raftmq dlq redrive readers", Exits(6, "--execute")),
    ("raftmq dlq redrive readers --offset 3,7", Exits(6, "--execute")),
];

/// The options that are appended to the examples of a command.
const ADDED_OPTIONS: &[(&str, &str)] = &[
    // Servers only load their configuration, because the examples listen on public addresses.
    ("raftmq broker ", "--print-config"),
    ("raftmq namesrv", "--print-config"),
    // A drain would wait 35 s for clients to refresh their routes.
    ("raftmq cluster drain-node", "--wait-for-clients 0s"),
    ("raftmq cluster drain-broker-group broker-c", "--no-wait --execute"),
];

/// The pages whose commands are executed.
const RUNBOOKS: [&str; 2] = ["docs/runbooks/problems.md", "docs/runbooks/trends.md"];

/// The resources that examples use without creating them.
const DEFINITIONS: &str = "
topics = { demo = {}, orders = {}, t = {}, half.type = 'transaction', later.type = 'delay', \
           reminders.type = 'delay' }
groups = { readers = {}, auditors = {}, g = {} }
users = { root = { super = true, secret_key_file = 'secret.txt' }, app.secret_key_file = 'secret.txt' }
";

#[test]
fn examples_in_help_texts_and_runbooks_work() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let pages = RUNBOOKS.map(|page| fs::read_to_string(root.join(page)).unwrap());
    let mut examples = runbook_commands(&pages.concat());
    let runbook_count = examples.len();
    help_examples(&[], &mut examples);
    assert!(runbook_count > 30 && examples.len() > 120, "has the notation changed? {examples:?}");

    // Examples that change the nodes or broker groups of the cluster come last, in this order.
    let last = ["replace-node", "remove-node", "drain-broker-group broker-c"];
    examples.sort_by_key(|example| last.iter().position(|part| example.contains(part)));

    let mut fixture = Fixture::start();
    let mut unused: BTreeSet<_> = OUTCOMES.iter().map(|(pattern, _)| *pattern).collect();
    let mut failures = Vec::new();
    for example in &examples {
        let row = OUTCOMES.iter().find(|(pattern, _)| match pattern.strip_suffix('*') {
            Some(prefix) => example.starts_with(prefix) && !example.contains("--execute"),
            None => example == pattern,
        });
        let (pattern, outcome) = row.copied().unwrap_or(("", Exits(0, "")));
        unused.remove(pattern);
        failures
            .extend(fixture.check(example, outcome).err().map(|text| format!("{example}\n{text}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(unused.is_empty(), "no example matches {unused:?}");
}

/// Returns the distinct commands in the code blocks and code spans of a page.
fn runbook_commands(page: &str) -> Vec<String> {
    let spans = page.split('`').skip(1).step_by(2).filter(|span| span.starts_with("raftmq "));
    let spans = spans.map(|span| span.replace('\n', " "));
    let mut seen = BTreeSet::new();
    let blocks = page.split("```sh").skip(1).filter_map(|rest| rest.split("```").next());
    let lines = blocks.flat_map(|block| indented_commands(&block.replace('\n', "\n  ")));
    let commands = lines.chain(spans);
    commands.filter(|command| seen.insert(command.clone())).collect()
}

/// Returns the indented lines that run `raftmq`, without the comments that follow them.
fn indented_commands(text: &str) -> Vec<String> {
    let words = text.split("\\\n").enumerate();
    let text: String =
        words.map(|(index, part)| if index > 0 { part.trim_start() } else { part }).collect();
    let lines = text.lines().filter(|line| line.starts_with("  "));
    let commands = lines.filter_map(|line| line.trim().split("  ").next()?.split(" # ").next());
    let is_command = |line: &&str| {
        ["raftmq ", "RAFTMQ_", "echo "].iter().any(|start| line.starts_with(start))
            && line.contains("raftmq ")
    };
    commands.filter(is_command).map(str::to_owned).collect()
}

/// Appends the examples of the command `path` and of all its subcommands.
fn help_examples(path: &[&str], examples: &mut Vec<String>) {
    let help = command(path).arg("--help").output().unwrap().out();
    examples.extend(indented_commands(&help));
    // The top-level help has several sections of commands, and its options follow them.
    let (first, end) = if path.is_empty() { ("Servers:", "Options:") } else { ("Commands:", "") };
    let list = help.lines().skip_while(|line| *line != first).take_while(|line| *line != end);
    let entries = list.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names = entries.filter_map(|line| line.split_whitespace().next());
    for name in names.filter(|name| *name != "help") {
        help_examples(&[path, &[name]].concat(), examples);
    }
}

/// A name server and a broker group of three nodes, and a working directory for the examples.
struct Fixture {
    cluster: Cluster,
    name_server: Cluster,
    /// Further servers that single examples need.
    broker_groups: Vec<Cluster>,
    dev_clusters: Vec<Server>,
    /// The connection of the client that an example disconnects.
    producer: Option<TcpStream>,
    dir: PathBuf,
    /// The values of placeholders that are only known at run time.
    values: BTreeMap<&'static str, String>,
}

impl Fixture {
    fn start() -> Self {
        let mut name_server = Cluster::new(1);
        let mut cluster = Cluster::new(3);
        name_server.run_name_server(0);
        cluster.name_server = name_server.nodes[0].client();
        (0..3).for_each(|node| cluster.run(node));
        let dir = cluster.dir.path().join("work");
        // The data directory of a stopped node.
        start_dev(&dir.join("data"), &[]).0.terminate();
        for (name, text) in [
            ("fixture.toml", DEFINITIONS),
            ("secret.txt", "a-long-secret-key"),
            ("file", "a body"),
            ("broker.toml", ""),
            ("plain_acl.yml", "accounts: [{ accessKey: shop, secretKey: a-long-secret-key }]"),
            ("broker.conf", "brokerName = broker-a"),
        ] {
            fs::write(dir.join(name), text).unwrap();
        }
        cluster.wait_for_voters(&[1, 2, 3]);
        let fixture = Self {
            cluster,
            name_server,
            broker_groups: Default::default(),
            dev_clusters: Default::default(),
            producer: None,
            dir,
            values: Default::default(),
        };
        fixture.setup("raftmq apply --file fixture.toml");
        fixture.setup("raftmq policy create app --resources Topic:t --actions Pub");
        for (topic, group) in [("t", "g"), ("orders", "readers")] {
            fixture.setup(&format!("raftmq message send {topic} hello --count 4"));
            fixture.setup(&format!("raftmq message receive {topic} --group {group}"));
        }
        fixture
    }

    fn shell(&self, line: &str) -> Command {
        let bin = Path::new(env!("CARGO_BIN_EXE_raftmq")).parent().unwrap();
        let mut shell = Command::new("bash");
        shell.args(["-o", "pipefail", "-c", line]).current_dir(&self.dir);
        for (name, _) in command(&[]).get_envs() {
            shell.env_remove(name);
        }
        shell.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));
        shell.env("XDG_CONFIG_HOME", &self.dir).env("RAFTMQ_ENDPOINT", &self.cluster.name_server);
        shell
    }

    fn run(&self, line: &str) -> Output {
        self.shell(line).output().unwrap()
    }

    /// Repeats `line` until it succeeds, because routes follow a change only after a moment.
    fn setup(&self, line: &str) -> Output {
        let attempt = || match self.run(line) {
            output if output.status.success() => Ok(output),
            output => Err(output.err()),
        };
        raftmq_test_cluster::eventually_blocking(line, crate::cluster::TEST_TIMEOUT / 4, attempt)
            .unwrap()
    }

    fn check(&mut self, example: &str, outcome: Outcome) -> Result<(), String> {
        if let Skipped(reason) = outcome {
            println!("skipped `{example}`: {reason}");
            return Ok(());
        }
        self.prepare(example);
        let line = self.substitute(example);
        println!("{line}");
        let is_check =
            ["raftmq doctor", "raftmq cluster status"].iter().any(|start| line.starts_with(start));
        match outcome {
            // These commands have no effect, and report a stall of the test machine as a problem.
            Exits(0, "") if is_check => {
                self.setup(&line);
                Ok(())
            }
            Exits(code, part) => {
                let output = self.run(&line);
                let text = output.out() + &output.err();
                let is_expected = output.code() == code && text.contains(part);
                is_expected.then_some(()).ok_or(format!("exit code {}: {text}", output.code()))
            }
            Runs(part) => self.check_running(&line, part),
            Skipped(_) => Ok(()),
        }
    }

    fn check_running(&self, line: &str, part: &str) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("output");
        let logs = Logs { stdout: log.clone(), stderr: log.clone() };
        let mut process =
            Process::with_logs(line, logs, self.shell(&format!("exec {line}"))).unwrap();
        eventually(line, || {
            let text = fs::read_to_string(&log).unwrap();
            match process.exit_status().unwrap() {
                Some(status) => Some(Err(format!("{status}: {text}"))),
                None => text.contains(part).then_some(Ok(())),
            }
        })
    }

    /// Creates the state that `example` assumes.
    fn prepare(&mut self, example: &str) {
        let words: Vec<_> = example.split(' ').skip(1).collect();
        match words[..] {
            [kind @ ("topic" | "group"), "create", name, ..] => {
                self.run(&format!("raftmq {kind} delete {name} --execute"));
            }
            ["subscription", "create", group, "--topic", topic, ..] => {
                self.run(&format!("raftmq subscription delete {group} --topic {topic} --execute"));
            }
            ["subscription", "delete", group, "--topic", topic, ..] => {
                self.run(&format!("raftmq subscription create {group} --topic {topic}"));
            }
            ["topic", "undelete", name, ..] => {
                self.setup(&format!("raftmq topic update {name} --permission read-write"));
                self.setup(&format!("raftmq topic delete {name} --execute"));
            }
            ["topic", "delete", name, ..] => drop(self.run(&format!("raftmq topic create {name}"))),
            ["group", "delete", name, ..] if name != "GROUP" => {
                self.run(&format!("raftmq group create {name}"));
            }
            ["group", "reset-offset", _, "--topic", "orders", ..] => {
                self.setup("raftmq group update readers --paused false");
                self.setup("raftmq message send orders hello --count 2");
                self.setup("raftmq message receive orders --group readers");
            }
            ["message", "receive" | "find", topic, ..] => {
                let sent = self.setup(&self.substitute(&format!(
                    "raftmq message send {topic} hello --count 10 --tag greeting --key order-17 \
                     --property region=eu --property size=5 -o json | tail -n 1"
                )));
                self.values.insert("ID", sent.json()["message_id"].as_str().unwrap().to_owned());
            }
            ["message", "import", file, ..] => {
                self.setup("raftmq topic update orders --permission read-write");
                self.setup(&format!("raftmq message export t > {file}"));
            }
            ["message", "recall", topic, ..] => {
                let sent = self.setup(&format!("raftmq message send {topic} x --delay 1h -o json"));
                self.values.insert("HANDLE", sent.json()["recall_handle"].as_str().unwrap().into());
            }
            ["client", "disconnect", client_id, ..] => {
                let broker = self.cluster.nodes[0].client();
                self.producer = Some(connect_producer(&broker, client_id));
            }
            ["dlq", "peek" | "redrive" | "purge", group, ..] => self.add_dead_letter(group),
            ["transaction", "commit" | "rollback", ..] => self.open_transaction(),
            ["backup", "list", ..] => {
                drop(self.setup(&self.substitute("raftmq backup create LOCATION")))
            }
            ["backup", "restore", ..] => drop(fs::remove_dir_all(self.dir.join("restored"))),
            ["migrate", ..] if self.dev_clusters.is_empty() => self.start_two_clusters(),
            ["migrate", .., "--once"] => {
                // A migration needs a target without messages of its own.
                let target = &self.values["rocketmq:9876"];
                for topic in ["orders", "payments"] {
                    self.setup(&format!(
                        "raftmq topic delete {topic} --execute --endpoint {target}"
                    ));
                }
            }
            ["cluster", "replace-node", ..] => {
                self.cluster.run_new(4);
            }
            ["debug", "bundle", "--file", file] => drop(fs::remove_file(self.dir.join(file))),
            ["cluster", "drain-broker-group", _, "--forget"] => (),
            ["cluster", "drain-broker-group", name, ..] => {
                let mut other = Cluster::new(1);
                other.name_server = self.cluster.name_server.clone();
                other.options = vec!["--broker-group".to_owned(), name.to_owned()];
                other.run(0);
                wait_for_membership(&other);
                self.broker_groups.push(other);
            }
            _ => (),
        }
    }

    fn add_dead_letter(&self, group: &str) {
        let (topic, group) = if group == "GROUP" { ("t", "g") } else { ("orders", group) };
        self.setup(&format!("raftmq message send {topic} x --tag stale"));
        let broker = [self.cluster.nodes[0].client()];
        let kind = ClientType::SimpleConsumer;
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let consumer = DirectConsumer::start(&broker, topic, group, kind).unwrap();
            for message in consumer.receive(ReceiveOptions::default(), "").await.unwrap() {
                consumer.dead_letter(&message.system_properties.unwrap()).await.unwrap();
            }
        });
    }

    fn open_transaction(&mut self) {
        let sent = tokio::runtime::Runtime::new().unwrap().block_on(async {
            let broker = [self.cluster.nodes[0].client()];
            let (producer, _checks) = DirectProducer::start(&broker, "half").unwrap();
            producer.send_half(&OutgoingMessage::new("x"), None).await.unwrap()
        });
        self.values.insert("TRANSACTION", sent.transaction_id);
    }

    fn start_two_clusters(&mut self) {
        for hosts in [["rocketmq:9876", "east:9876"], ["raftmq:9876", "west:9876"]] {
            let (server, port) = start_dev(&self.dir.join(hosts[1].replace(':', "-")), &[]);
            self.values.extend(hosts.map(|host| (host, format!("127.0.0.1:{port}"))));
            self.dev_clusters.push(server);
        }
        for topic in ["orders", "payments"] {
            let east = &self.values["east:9876"];
            self.setup(&format!("raftmq topic create {topic} --queues 1 --endpoint {east}"));
            self.setup(&format!("raftmq message send {topic} x --endpoint {east}"));
        }
    }

    /// Returns the shell command to run for `example`.
    fn substitute(&self, example: &str) -> String {
        let is_transaction = example.starts_with("raftmq transaction");
        let name_server = self.name_server.nodes[0].client();
        let node = &self.cluster.nodes[0];
        let value = |word: &str| match word {
            "TOPIC" | "orders" if is_transaction => "half".to_owned(),
            "7F0000010A2B" => self.values["TRANSACTION"].clone(),
            "TOPIC" => "t".to_owned(),
            "GROUP" => "g".to_owned(),
            "USER" => "app".to_owned(),
            "NAME" => "broker-a".to_owned(),
            "TIME" => "10m".to_owned(),
            "2026-01-31T10:00:00Z" if example.contains("--until") => "0s".to_owned(),
            "2026-01-31T10:00:00Z" => "10m".to_owned(),
            "2026-01-31T10:05:00Z" => "0s".to_owned(),
            "LOCATION" | "/backups" => "./backups".to_owned(),
            "/var/lib/raftmq" => "./data/node-1".to_owned(),
            "NAME-SERVER" | "127.0.0.1:8081" | "namesrv-1:8081" | "namesrv-2:8081" => {
                name_server.clone()
            }
            "broker-1:8081" => node.client(),
            "HOST:8083" | "127.0.0.1:8283" | "broker-1:8083" | "broker-2:8083" => node.admin(),
            _ => self.values.get(word).map_or(word, String::as_str).to_owned(),
        };
        let words =
            example.split(' ').map(|word| word.split(',').map(value).collect::<Vec<_>>().join(","));
        let mut words: Vec<_> = words.collect();
        let mut set = |option: &str, value: &str| match words.iter().position(|word| word == option)
        {
            Some(index) => value.clone_into(&mut words[index + 1]),
            None => words.extend([option.to_owned(), value.to_owned()]),
        };
        if example.starts_with("raftmq message pull") {
            set("--offset", "1");
        }
        if example.starts_with("raftmq bench") {
            // A short and light run shows that the options are valid.
            set("--seconds", "0.2");
            if example.contains("bench send") || example.contains("bench end-to-end") {
                set("--warmup-seconds", "0");
                set("--concurrency", "4");
            }
            if example.contains("--rate") {
                set("--rate", "50");
            }
        }
        let line = words.join(" ");
        // jq may not be installed.
        let line = line.split(" | jq ").next().unwrap();
        let added = ADDED_OPTIONS.iter().find(|(command, _)| line.contains(command));
        format!("{line} {}", added.map_or("", |(_, options)| options))
    }
}
