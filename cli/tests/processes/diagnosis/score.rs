//! Injects 20 faults into real processes, and counts how many `raftmq doctor` and `raftmq why`
//! diagnose correctly.
//!
//! The faults of a scenario are injected one after another into one cluster. Scenarios run
//! concurrently.

use std::fs::File;
use std::io::Write;
use std::process::Child;
use std::process::Command;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

use raftmq_broker::command::TEST_FEATURE_LEVEL;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::cluster::Node;
use crate::cluster::Outcome;
use crate::cluster::PATIENCE;
use crate::cluster::client;
use crate::cluster::command;
use crate::cluster::wait_for;

const RIGHT_MIN: usize = 18;
/// The time limit for diagnosing a fault. The slowest diagnosis takes the minimum invisible
/// duration, which is 10 s.
const NAMED_WITHIN: Duration = Duration::from_secs(60);

/// Runs `doctor` as on a client machine, which cannot reach any admin port.
const DOCTOR_OUTSIDE: &str = "doctor --admin 127.0.0.1:1";
/// The placeholder for an empty list of findings.
const NOTHING: &str = "nothing is wrong";

struct Case {
    fault: &'static str,
    inject: fn(&mut Scene),
    command: &'static str,
    /// A substring that every reported cause must contain.
    cause: &'static str,
}

/// The node count and the cases of each scenario.
const SCENES: [(u64, &[Case]); 5] =
    [(1, CONSUMERS), (1, DELIVERIES), (1, PRODUCERS), (1, MACHINE), (3, REPLICAS)];

const CONSUMERS: &[Case] = &[
    Case {
        fault: "no consumer is running",
        inject: |scene| {
            scene.create("idle", "", "");
            scene.client("message send idle x --count 2");
            scene.client("message receive idle --group idle");
        },
        command: "why lag idle",
        cause: "no consumer of idle is running",
    },
    Case {
        fault: "a consumer hangs and holds its messages",
        inject: |scene| {
            scene.create("stalled", "", "");
            scene.client("message send stalled x --count 3");
            scene.consume("stalled", "--no-ack --invisible 1h");
        },
        command: "why lag stalled",
        cause: "have 3 messages and acknowledge none",
    },
    Case {
        fault: "a FIFO message blocks its message group",
        inject: |scene| {
            scene.create("blocked", "--type fifo", "--fifo");
            scene.client("message send blocked x --message-group k");
            scene.client("message receive blocked --group blocked --no-ack --invisible 1h");
            scene.client("message send blocked x --message-group k --count 5");
            scene.consume("blocked", "");
        },
        command: "why lag blocked",
        cause: "5 messages wait behind an earlier one",
    },
    Case {
        fault: "no broker registers with the name server",
        inject: |scene| {
            scene.cluster.name_server.clear();
            scene.restart(0, &[]);
        },
        command: "doctor",
        cause: "knows no broker group",
    },
    Case {
        fault: "the name server is down",
        inject: |scene| scene.name_server.nodes[0].kill(),
        command: "doctor",
        cause: "no name server or broker answers at",
    },
];

const DELIVERIES: &[Case] = &[
    Case {
        fault: "a message fails repeatedly",
        inject: |scene| {
            scene.create("failing", "", "");
            scene.client("message send failing x");
            scene.consume("failing", "--no-ack --invisible 10s");
        },
        command: "why lag failing",
        cause: "1 of 1 messages in flight were handed out before",
    },
    Case {
        fault: "the receive rate limit is reached",
        inject: |scene| {
            scene.create("limited", "", "--receive-rate 5");
            scene.client("message send limited x --count 200");
            scene.consume("limited", "");
        },
        command: "why lag limited",
        cause: "may receive 5 messages a second",
    },
    Case {
        fault: "consumers of a group have different filters",
        inject: |scene| {
            scene.create("filtered", "", "");
            scene.client("message send filtered x --tag old");
            scene.client("message receive filtered --group filtered --filter old");
            scene.consume("filtered", "--filter new");
            scene.client("message send filtered x --tag old --count 5");
        },
        command: "why lag filtered",
        cause: "5 messages wait for consumers with another filter",
    },
];

const PRODUCERS: &[Case] = &[
    Case {
        fault: "the topic was deleted",
        inject: |scene| {
            scene.cluster.ok("topic create gone");
            scene.cluster.ok("topic delete gone");
        },
        command: "why not-writable gone",
        cause: "topic gone does not exist",
    },
    Case {
        fault: "the send rate limit is reached",
        inject: |scene| {
            scene.cluster.ok("topic create narrow --send-rate 10");
            scene.produce("narrow");
        },
        command: "why not-writable narrow",
        cause: "takes 10 messages a second, and gets more",
    },
    Case {
        fault: "the user may not send",
        inject: |scene| {
            scene.cluster.variables = vec![("RAFTMQ_FIRST_USER", "admin:secret-key".to_owned())];
            scene.restart(0, &["--require-auth=true", "--first-user=admin:secret-key"]);
            scene.cluster.ok("user create shop");
            scene.cluster.ok("policy create shop --resources Topic:t --actions Sub");
        },
        command: "why not-writable t --user shop",
        cause: "user shop may not send to t",
    },
    Case {
        fault: "a node holds the feature level back",
        inject: |scene| {
            // A group's feature level never decreases, so this case needs a new group.
            *scene = Scene::new(2);
            scene.cluster.options = vec![format!("--feature-level={TEST_FEATURE_LEVEL}")];
            scene.cluster.run(0);
            scene.cluster.options.clear();
            scene.cluster.run(1);
        },
        command: "doctor",
        cause: "feature_level is not the same at all nodes of broker-a: 1 at node 2",
    },
];

const MACHINE: &[Case] = &[
    Case {
        fault: "a broker advertises a wrong address",
        inject: |scene| scene.restart(0, &["--client-advertise=127.0.0.1:1"]),
        command: DOCTOR_OUTSIDE,
        cause: "broker-a-1 sends clients to 127.0.0.1:1, where nobody answers",
    },
    Case {
        fault: "a broker advertises wrong remoting ports",
        inject: |scene| {
            let listen = format!("--remoting-listen={}", scene.cluster.nodes[0].address(28611));
            scene.restart(0, &[&listen, "--remoting-advertise-port=28631"]);
        },
        command: DOCTOR_OUTSIDE,
        cause: "broker-a-1 sends clients of RocketMQ 4 to",
    },
    Case {
        fault: "a certificate expires in ten days",
        inject: |scene| {
            // Certificates are valid for one year, so create this certificate 355 days in the past.
            let directory = scene.cluster.dir.path().join("security").display().to_string();
            let mut make = command(&["init-security", "node", "--directory", &directory]);
            let made = make.envs(scene.shim(-355 * 86_400, 0)).output().unwrap();
            assert!(made.status.success(), "{}", made.err());
            let certificate = format!("--tls-certificate={directory}/node.crt");
            scene.restart(0, &[&certificate, &format!("--tls-key={directory}/node.key")]);
        },
        command: DOCTOR_OUTSIDE,
        cause: "the certificate of the server at",
    },
    Case {
        fault: "a flush takes 300 ms",
        inject: |scene| {
            scene.cluster.node_variables = scene.shim(0, 0);
            scene.restart(0, &[]);
            scene.shim(0, 300);
            scene.produce("t");
        },
        command: "why slow",
        cause: "the disk of node 1, which leads, keeps sends waiting",
    },
    Case {
        fault: "a broker's clock is a minute ahead",
        inject: |scene| {
            scene.shim(60, 0);
        },
        command: DOCTOR_OUTSIDE,
        cause: "ahead of that of this machine",
    },
];

const REPLICAS: &[Case] = &[
    Case {
        fault: "a follower hangs (SIGSTOP)",
        inject: |scene| {
            wait_for("node 1 is the leader", || {
                scene.cluster.cli("cluster transfer-leader --to 1");
                (scene.cluster.leader() == 0).then_some(())
            });
            scene.cluster.nodes[2].signal("STOP");
        },
        command: "doctor",
        cause: "broker-a-3 does not answer the others",
    },
    Case {
        fault: "a node has different settings",
        inject: |scene| scene.restart(2, &["--retention-ms=3600000"]),
        command: "doctor",
        cause: "retention_ms is not the same at all nodes",
    },
    Case {
        fault: "the quorum is lost",
        inject: |scene| scene.cluster.nodes[1..].iter_mut().for_each(Node::kill),
        command: "why not-writable t",
        cause: "nodes 2, 3 do not answer, and a majority",
    },
];

/// The control cases: no command may report a fault in a healthy three-node group.
const CONTROL: &[Case] = &[
    Case {
        fault: "none",
        inject: |scene| {
            scene.create("well", "", "");
            scene.client("message send well x");
            scene.consume("well", "");
        },
        command: "why lag well",
        cause: "well is not behind",
    },
    well("why not-writable well", "well takes messages of type normal"),
    well("doctor", NOTHING),
    well(DOCTOR_OUTSIDE, NOTHING),
    well("why slow", "disks, nodes and network answer quickly"),
];

const fn well(command: &'static str, cause: &'static str) -> Case {
    Case { fault: "none", inject: |_| (), command, cause }
}

#[test]
#[ignore = "starts many clusters at once: make extended SHARD=large"]
fn at_least_18_of_20_faults_are_named() {
    let (faults, control) = std::thread::scope(|scope| {
        let scenes =
            SCENES.map(|(nodes, cases)| scope.spawn(move || play(nodes, cases, NAMED_WITHIN)));
        // Use a longer timeout, because the test machine may really be slow for a while.
        let control = play(3, CONTROL, PATIENCE);
        (Vec::from_iter(scenes.into_iter().flat_map(|scene| scene.join().unwrap())), control)
    });
    let right = faults.iter().filter(|verdict| verdict.is_right).count();
    let mut table = "\n".to_owned();
    for Verdict { case, named, is_right } in faults.iter().chain(&control) {
        let mark = if *is_right { "correct" } else { "WRONG  " };
        table.push_str(&format!("{mark} | {:43} | {:30} | {named}\n", case.fault, case.command));
    }
    table.push_str(&format!("{right} of {} faults diagnosed correctly\n", faults.len()));
    // Write directly to bypass the test harness's output capture.
    std::io::stderr().write_all(table.as_bytes()).unwrap();
    assert_eq!(faults.len(), 20);
    assert!(
        control.iter().all(|verdict| verdict.is_right),
        "a fault was reported in a healthy cluster"
    );
    assert!(right >= RIGHT_MIN, "only {right} faults were diagnosed correctly");
}

struct Verdict {
    case: &'static Case,
    /// The causes that the command reported on its last run.
    named: String,
    is_right: bool,
}

/// Injects each fault and repeats its command until it reports only the expected cause, or until
/// `limit` has passed.
fn play(nodes: u64, cases: &'static [Case], limit: Duration) -> Vec<Verdict> {
    let mut scene = Scene::start(nodes);
    let mut verdicts = Vec::new();
    for case in cases {
        (case.inject)(&mut scene);
        let injected = Instant::now();
        verdicts.push(loop {
            let causes = scene.ask(case.command);
            let is_right = causes.iter().all(|cause| cause.contains(case.cause));
            if is_right || injected.elapsed() > limit {
                break Verdict { case, named: causes.join("; "), is_right };
            }
            std::thread::sleep(Duration::from_millis(300));
        });
        scene.clients.clear();
    }
    verdicts
}

/// A name server, a broker group with the topic `t`, and clients.
struct Scene {
    clients: Vec<Running>,
    cluster: Cluster,
    name_server: Cluster,
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        let _killed = self.0.kill();
        self.0.wait().unwrap();
    }
}

impl Scene {
    /// Creates a scenario and starts only its name server.
    fn new(nodes: u64) -> Self {
        let (mut cluster, mut name_server) = (Cluster::new(nodes), Cluster::new(1));
        name_server.run_name_server(0);
        cluster.name_server = name_server.nodes[0].client();
        Self { clients: Vec::new(), cluster, name_server }
    }

    fn start(nodes: u64) -> Self {
        let mut scene = Self::new(nodes);
        (0..nodes as usize).for_each(|node| scene.cluster.run(node));
        scene.wait_for_nodes();
        scene.cluster.ok("topic create t");
        scene
    }

    fn wait_for_nodes(&self) {
        self.cluster.wait_for_voters(&Vec::from_iter(self.cluster.nodes.iter().map(|it| it.id)));
    }

    /// Restarts `node` with `options` replacing its previous options. Also restarts the name
    /// server, which would otherwise serve the old route for several seconds.
    fn restart(&mut self, node: usize, options: &[&str]) {
        self.cluster.nodes[node].kill();
        self.name_server.nodes[0].kill();
        self.name_server.run_name_server(0);
        self.cluster.options = options.iter().map(|option| (*option).to_owned()).collect();
        self.cluster.run(node);
        self.wait_for_nodes();
    }

    /// Creates a topic and a consumer group, both called `name`.
    fn create(&self, name: &str, topic_options: &str, group_options: &str) {
        self.cluster.ok(&format!("topic create {name} {topic_options}"));
        self.cluster.ok(&format!("group create {name} {group_options}"));
    }

    /// Returns the leader's client address, because followers may not have applied a recent
    /// creation yet.
    fn endpoint(&self) -> String {
        self.cluster.nodes[self.cluster.leader()].client()
    }

    fn client(&self, line: &str) {
        client(line, &self.endpoint());
    }

    /// Starts a consumer for the topic and group `name`.
    fn consume(&mut self, name: &str, options: &str) {
        self.keep(&format!(
            "message receive {name} --group {name} --count 1000 --wait 3m {options}"
        ));
    }

    /// Starts a producer that sends 50 messages per second.
    fn produce(&mut self, topic: &str) {
        let load = "--rate 50 --concurrency 4 --connections 1 --seconds 120 --warmup-seconds 0";
        self.keep(&format!("bench send --topic {topic} {load}"));
    }

    /// Starts a client command that runs until the current case has a verdict.
    fn keep(&mut self, line: &str) {
        let mut process = command(&Vec::from_iter(line.split_whitespace()));
        process.args(["--endpoint", &self.endpoint()]).stdout(Stdio::null()).stderr(Stdio::null());
        self.clients.push(Running(process.spawn().unwrap()));
    }

    /// Sets the clock offset and flush delay of the fault injection shim. Returns the environment
    /// variables that load the shim; processes that already have them are affected too.
    ///
    /// `chaos-tests/src/disk/shim.rs` defines the layout of the control file. A process exits if
    /// the layout does not match.
    fn shim(&self, clock_ahead_seconds: i64, flush_delay_ms: u64) -> Vec<(&'static str, String)> {
        let [library, control] = ["shim.so", "shim"].map(|name| self.cluster.dir.path().join(name));
        if !library.exists() {
            let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/shim/shim.c");
            let mut compile = Command::new("cc");
            compile.arg("-o").arg(&library).args([source, "-fPIC", "-shared", "-pthread", "-ldl"]);
            assert!(compile.status().unwrap().success());
        }
        let mut bytes = vec![0_u8; 8192];
        bytes[..8].copy_from_slice(b"RMQSHIM4");
        bytes[16..24].copy_from_slice(&(clock_ahead_seconds * 1_000_000_000).to_le_bytes());
        bytes[56..64].copy_from_slice(&flush_delay_ms.to_le_bytes());
        // Overwrite without truncating, because running processes have the file memory-mapped.
        let file = File::options().create(true).truncate(false).write(true).open(&control);
        file.unwrap().write_all(&bytes).unwrap();
        let variables = [("LD_PRELOAD", library), ("RAFTMQ_SHIM_CONTROL", control)];
        variables.map(|(name, path)| (name, path.display().to_string())).into()
    }

    /// Runs a diagnostic command and returns the reported causes, or its error output. The result
    /// is never empty.
    fn ask(&self, line: &str) -> Vec<String> {
        let admins = Vec::from_iter(self.cluster.nodes.iter().map(Node::admin));
        let output = command(&Vec::from_iter(line.split_whitespace()))
            .args(["--output", "json", "--endpoint", &self.name_server.nodes[0].client()])
            .env("RAFTMQ_ADMIN", admins.join(","))
            .envs(self.cluster.variables.clone())
            .output()
            .unwrap();
        let Ok(said) = serde_json::from_slice::<Value>(&output.stdout) else {
            return vec![output.err().replace('\n', " ")];
        };
        if let Some(cause) = said["cause"].as_str() {
            return vec![cause.to_owned()];
        }
        let wrong = super::findings(&said);
        if wrong.is_empty() { vec![NOTHING.to_owned()] } else { wrong }
    }
}
