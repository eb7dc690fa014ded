//! Injects 20 faults into real processes, and counts how many `raftmq doctor` and its subcommands
//! diagnose correctly.
//!
//! The faults of a scenario are injected one after another into one cluster. Scenarios run
//! concurrently. The test is ignored by default:
//!
//! ```text
//! cargo test --workspace --test processes -- --ignored at_least_18_of_20_faults_are_diagnosed
//! ```

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use raftmq_test_cluster::eventually_blocking;
use raftmq_test_cluster::process::Process;
use serde_json::Value;

use crate::cluster::{
    Cluster, Node, NodeExt, OutputExt, TEST_TIMEOUT, client, command, eventually,
};

const CORRECT_MIN: usize = 18;
/// The time limit for diagnosing a fault. The slowest case waits for a redelivery, which takes the
/// minimum invisible duration of 10 s.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `doctor` as on a client machine, which cannot reach any admin port.
const DOCTOR_WITHOUT_ADMIN: &str = "doctor --admin 127.0.0.1:1";
/// The placeholder for an empty list of findings.
const NO_FINDINGS: &str = "nothing is wrong";

struct Case {
    fault: &'static str,
    inject: fn(&mut Scenario),
    command: &'static str,
    /// A substring that every reported cause must contain.
    cause: &'static str,
}

/// The node count and the cases of each scenario.
const SCENARIOS: [(u64, &[Case]); 5] =
    [(1, CONSUMERS), (1, DELIVERIES), (1, PRODUCERS), (1, MACHINE), (3, REPLICAS)];

const CONSUMERS: &[Case] = &[
    Case {
        fault: "no consumer is running",
        inject: |scenario| {
            scenario.create("idle", "", "");
            scenario.client("message send idle x --count 2");
            scenario.client("message receive idle --group idle");
        },
        command: "doctor lag idle",
        cause: "no consumer of idle is running",
    },
    Case {
        fault: "a consumer hangs and holds its messages",
        inject: |scenario| {
            scenario.create("stalled", "", "");
            scenario.client("message send stalled x --count 3");
            scenario.consume("stalled", "--no-ack --invisible-duration 1h");
        },
        command: "doctor lag stalled",
        cause: "have 3 messages and acknowledge none",
    },
    Case {
        fault: "a FIFO message blocks its message group",
        inject: |scenario| {
            scenario.create("blocked", "--type fifo", "--fifo");
            scenario.client("message send blocked x --message-group k");
            scenario
                .client("message receive blocked --group blocked --no-ack --invisible-duration 1h");
            scenario.client("message send blocked x --message-group k --count 5");
            scenario.consume("blocked", "");
        },
        command: "doctor lag blocked",
        cause: "5 messages wait behind an earlier one",
    },
    Case {
        fault: "no broker registers with the name server",
        inject: |scenario| {
            scenario.cluster.name_server.clear();
            scenario.restart(0, &[]);
        },
        command: "doctor",
        cause: "knows no broker group",
    },
    Case {
        fault: "the name server is down",
        inject: |scenario| scenario.name_server.nodes[0].kill(),
        command: "doctor",
        cause: "no name server or broker is reachable at",
    },
];

const DELIVERIES: &[Case] = &[
    Case {
        fault: "a message fails repeatedly",
        inject: |scenario| {
            scenario.create("failing", "", "");
            scenario.client("message send failing x");
            scenario.consume("failing", "--no-ack --invisible-duration 10s");
        },
        command: "doctor lag failing",
        cause: "1 of 1 message in flight is a redelivery",
    },
    Case {
        fault: "the receive rate limit is reached",
        inject: |scenario| {
            scenario.create("limited", "", "--max-receive-rate 5");
            scenario.client("message send limited x --count 200");
            scenario.consume("limited", "");
        },
        command: "doctor lag limited",
        cause: "has reached its receive rate limit of 5 messages/s",
    },
    Case {
        fault: "consumers of a group have different filters",
        inject: |scenario| {
            scenario.create("filtered", "", "");
            scenario.client("message send filtered x --tag old");
            scenario.client("message receive filtered --group filtered --filter old");
            scenario.consume("filtered", "--filter new");
            scenario.client("message send filtered x --tag old --count 5");
        },
        command: "doctor lag filtered",
        cause: "5 messages wait for consumers with another filter",
    },
];

const PRODUCERS: &[Case] = &[
    Case {
        fault: "the topic was deleted",
        inject: |scenario| {
            scenario.cluster.ok("topic create gone");
            scenario.cluster.ok("topic delete gone --execute");
        },
        command: "doctor send gone",
        cause: "topic gone does not exist",
    },
    Case {
        fault: "the send rate limit is reached",
        inject: |scenario| {
            scenario.cluster.ok("topic create narrow --max-send-rate 10");
            scenario.produce("narrow");
        },
        command: "doctor send narrow",
        cause: "has reached its send rate limit of 10 messages/s",
    },
    Case {
        fault: "the user may not send",
        inject: |scenario| {
            scenario.cluster.cli_env =
                vec![("RAFTMQ_BOOTSTRAP_USER", "admin:long-secret-key".to_owned())];
            scenario.restart(0, &["--require-auth=true", "--bootstrap-user=admin:long-secret-key"]);
            scenario.cluster.ok("user create shop");
            scenario.cluster.ok("policy create shop --resources Topic:t --actions Sub");
        },
        command: "doctor send t --user shop",
        cause: "user shop may not send to t",
    },
    Case {
        fault: "all nodes are in one zone",
        inject: |scenario| {
            *scenario = Scenario::new(2);
            scenario.cluster.options = vec!["--zone=x".to_owned()];
            scenario.cluster.run(0);
            scenario.cluster.run(1);
        },
        command: "doctor",
        cause: "zone x has 2 of the 2 voters of broker-a",
    },
];

const MACHINE: &[Case] = &[
    Case {
        fault: "a broker advertises a wrong address",
        inject: |scenario| scenario.restart(0, &["--client-advertise=127.0.0.1:1"]),
        command: DOCTOR_WITHOUT_ADMIN,
        cause: "broker-a-1 directs clients to 127.0.0.1:1, which is unreachable",
    },
    Case {
        fault: "a broker advertises wrong remoting ports",
        inject: |scenario| {
            let listen = format!("--remoting-listen={}", scenario.cluster.nodes[0].address(28611));
            scenario.restart(0, &[&listen, "--remoting-advertise-port=28631"]);
        },
        command: DOCTOR_WITHOUT_ADMIN,
        cause: "broker-a-1 directs RocketMQ 4 clients to",
    },
    Case {
        fault: "a certificate expires in ten days",
        inject: |scenario| {
            // Certificates are valid for one year, so create this certificate 355 days in the past.
            let directory = scenario.cluster.dir.path().join("security").display().to_string();
            let mut init_security = command(&["init-security", "node", "--directory", &directory]);
            let output =
                init_security.envs(scenario.cluster.shim(-355 * 86_400, 0)).output().unwrap();
            assert!(output.status.success(), "{}", output.err());
            let certificate = format!("--tls-certificate={directory}/node.crt");
            scenario.restart(0, &[&certificate, &format!("--tls-key={directory}/node.key")]);
        },
        command: DOCTOR_WITHOUT_ADMIN,
        cause: "the certificate of the server at",
    },
    Case {
        fault: "a flush takes 300 ms",
        inject: |scenario| {
            scenario.cluster.node_env = scenario.cluster.shim(0, 0);
            scenario.restart(0, &[]);
            scenario.cluster.shim(0, 300);
            scenario.produce("t");
        },
        command: "doctor latency",
        cause: "the disk of node 1 (the leader) delays sends",
    },
    Case {
        fault: "a broker's clock is a minute ahead",
        inject: |scenario| {
            scenario.cluster.shim(60, 0);
        },
        command: DOCTOR_WITHOUT_ADMIN,
        cause: "ahead of this machine's clock",
    },
];

const REPLICAS: &[Case] = &[
    Case {
        fault: "a follower hangs (SIGSTOP)",
        inject: |scenario| {
            eventually("node 1 is the leader", || {
                scenario.cluster.cli("cluster transfer-leader --to 1");
                (scenario.cluster.leader() == 0).then_some(())
            });
            scenario.cluster.nodes[2].signal("STOP");
        },
        command: "doctor",
        cause: "broker-a-3 is unreachable from its peers",
    },
    Case {
        fault: "a node has different settings",
        inject: |scenario| scenario.restart(2, &["--retention=1h"]),
        command: "doctor",
        cause: "the cluster ignores the configured retention = 1h",
    },
    Case {
        fault: "the quorum is lost",
        inject: |scenario| scenario.cluster.nodes[1..].iter_mut().for_each(Node::kill),
        command: "doctor send t",
        cause: "nodes 2, 3 are unreachable, and a majority",
    },
];

/// The control cases: no command may report a fault in a healthy three-node broker group.
const CONTROL: &[Case] = &[
    Case {
        fault: "none",
        inject: |scenario| {
            scenario.create("well", "", "");
            scenario.client("message send well x");
            scenario.consume("well", "");
        },
        command: "doctor lag well",
        cause: "well is not behind",
    },
    healthy_case("doctor send well", "found nothing wrong: well accepts messages of type normal"),
    healthy_case("doctor", NO_FINDINGS),
    healthy_case(DOCTOR_WITHOUT_ADMIN, NO_FINDINGS),
    healthy_case("doctor latency", "disks, nodes and network respond quickly"),
];

const fn healthy_case(command: &'static str, cause: &'static str) -> Case {
    Case { fault: "none", inject: |_| (), command, cause }
}

#[test]
#[ignore = "starts many clusters at once: make extended JOB=cli"]
fn at_least_18_of_20_faults_are_diagnosed() {
    let (faults, control) = std::thread::scope(|scope| {
        let scenarios = SCENARIOS.map(|(nodes, cases)| {
            scope.spawn(move || run_scenario(nodes, cases, DIAGNOSIS_TIMEOUT))
        });
        // Use a longer timeout, because the test machine may really be slow for a while.
        let control = run_scenario(3, CONTROL, TEST_TIMEOUT);
        (
            scenarios.into_iter().flat_map(|scenario| scenario.join().unwrap()).collect::<Vec<_>>(),
            control,
        )
    });
    let correct = faults.iter().filter(|verdict| verdict.is_correct).count();
    let mut table = "\n".to_owned();
    for Verdict { case, reported: named, is_correct: is_right } in faults.iter().chain(&control) {
        let mark = if *is_right { "correct" } else { "WRONG  " };
        table.push_str(&format!("{mark} | {:43} | {:30} | {named}\n", case.fault, case.command));
    }
    table.push_str(&format!("{correct} of {} faults diagnosed correctly\n", faults.len()));
    // Write directly to bypass the test harness's output capture.
    std::io::stderr().write_all(table.as_bytes()).unwrap();
    assert_eq!(faults.len(), 20);
    assert!(
        control.iter().all(|verdict| verdict.is_correct),
        "a fault was reported in a healthy cluster"
    );
    assert!(correct >= CORRECT_MIN, "only {correct} faults were diagnosed correctly");
}

struct Verdict {
    case: &'static Case,
    /// The causes that the command reported on its last run.
    reported: String,
    is_correct: bool,
}

/// Injects each fault and repeats its command until it reports only the expected cause, or until
/// `timeout` has passed.
fn run_scenario(nodes: u64, cases: &'static [Case], timeout: Duration) -> Vec<Verdict> {
    let mut scenario = Scenario::start(nodes);
    let mut verdicts = Vec::new();
    for case in cases {
        (case.inject)(&mut scenario);
        let mut reported = String::new();
        let diagnosed = eventually_blocking("the correct diagnosis", timeout, || {
            let causes = scenario.diagnose(case.command);
            reported = causes.join("; ");
            causes.iter().all(|cause| cause.contains(case.cause)).then_some(()).ok_or("it is wrong")
        });
        verdicts.push(Verdict { case, reported, is_correct: diagnosed.is_ok() });
        scenario.clients.clear();
    }
    verdicts
}

/// A name server, a broker group with the topic `t`, and clients.
struct Scenario {
    clients: Vec<Process>,
    cluster: Cluster,
    name_server: Cluster,
}

impl Scenario {
    /// Creates a scenario and starts only its name server.
    fn new(nodes: u64) -> Self {
        let mut cluster = Cluster::new(nodes);
        let mut name_server = Cluster::new(1);
        name_server.run_name_server(0);
        cluster.name_server = name_server.nodes[0].client();
        Self { clients: Vec::new(), cluster, name_server }
    }

    fn start(nodes: u64) -> Self {
        let mut scenario = Self::new(nodes);
        (0..nodes as usize).for_each(|node| scenario.cluster.run(node));
        scenario.wait_for_nodes();
        scenario.cluster.ok("topic create t");
        scenario
    }

    fn wait_for_nodes(&self) {
        self.cluster
            .wait_for_voters(&self.cluster.nodes.iter().map(|node| node.id).collect::<Vec<_>>());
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
        self.spawn_client(&format!(
            "message receive {name} --group {name} --count 1000 --wait 3m {options}"
        ));
    }

    /// Starts a producer that sends 50 messages per second.
    fn produce(&mut self, topic: &str) {
        let load = "--rate 50 --concurrency 4 --connections 1 --seconds 120 --warmup-seconds 0";
        self.spawn_client(&format!("bench send --topic {topic} {load}"));
    }

    /// Starts a client command that runs until the current case has a verdict.
    fn spawn_client(&mut self, line: &str) {
        let mut process = command(&line.split_whitespace().collect::<Vec<_>>());
        process.args(["--endpoint", &self.endpoint()]).stdout(Stdio::null()).stderr(Stdio::null());
        self.clients.push(Process::spawn(line, &mut process).unwrap());
    }

    /// Runs a diagnostic command and returns the reported causes, or its error output. The result
    /// is never empty.
    fn diagnose(&self, line: &str) -> Vec<String> {
        let admins: Vec<_> = self.cluster.nodes.iter().map(Node::admin).collect();
        let output = command(&line.split_whitespace().collect::<Vec<_>>())
            .args(["--output", "json", "--endpoint", &self.name_server.nodes[0].client()])
            .env("RAFTMQ_ADMIN", admins.join(","))
            .envs(self.cluster.cli_env.clone())
            .output()
            .unwrap();
        let Ok(report) = serde_json::from_slice::<Value>(&output.stdout) else {
            return vec![output.err().replace('\n', " ")];
        };
        if let Some(cause) = report["cause"].as_str() {
            return vec![cause.to_owned()];
        }
        let problems = super::findings(&report);
        if problems.is_empty() { vec![NO_FINDINGS.to_owned()] } else { problems }
    }
}
