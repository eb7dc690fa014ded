//! Tests of clusters with several broker groups: metadata changes propagate to all groups, and a
//! group can be drained (emptied for removal).

use std::collections::BTreeSet;
use std::fs::File;
use std::net::TcpStream;

use raftmq_proto::remoting::{Frame, codes};
use raftmq_test_cluster::process::Process;
use serde_json::Value;

use crate::binary::{read_frame, remoting_request};
use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually};
use crate::json::peeked_bodies;
use crate::moves::{move_topic, wait_for_placement};

/// A name server and two single-node broker groups that register with it. Initially only group `a`
/// is running.
pub struct BrokerGroups {
    pub name_servers: Cluster,
    pub a: Cluster,
    pub b: Cluster,
}

impl BrokerGroups {
    pub fn start() -> Self {
        let mut broker_groups = Self::stopped();
        broker_groups.run_a();
        broker_groups
    }

    /// Starts only the name server.
    pub fn stopped() -> Self {
        let mut name_servers = Cluster::new(1);
        name_servers.run_name_server(0);
        let broker_group = |name: &str| {
            let mut broker_group = Cluster::new(1);
            broker_group.name_server = name_servers.nodes[0].client();
            broker_group.options =
                ["--broker-group", name, "--founder=a"].map(str::to_owned).into();
            broker_group
        };
        Self { a: broker_group("a"), b: broker_group("b"), name_servers }
    }

    /// Starts group `a` and waits until it has founded the cluster.
    pub fn run_a(&mut self) {
        self.a.run(0);
        self.a.wait_for_voters(&[1]);
        wait_for_membership(&self.a);
    }

    /// Starts group `b` and waits until the name server has its routes.
    pub fn run_b(&mut self) {
        self.b.run(0);
        eventually("the group is in the cluster", || {
            let status =
                Some(self.a.cli("cluster status")).filter(|status| status.status.success())?;
            let status: Value = serde_json::from_slice(&status.stdout).ok()?;
            let names = field_values(&status["other_broker_groups"], "broker_group");
            names.contains("b").then_some(())
        });
        wait_for_membership(&self.b);
    }
}

/// Waits until a broker group is a member of a cluster, and has registered its route.
pub fn wait_for_membership(broker_group: &Cluster) {
    eventually("the broker group is a registered member", || {
        let status = broker_group.group_status(0);
        if status["catalog"]["is_member"] != true {
            return None;
        }
        let response = broker_group.nodes[0].http_get("/v1/name-servers");
        let listed: Value = serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()?;
        let mut registered = listed["name_servers"][0]["broker_groups"].as_array()?.iter();
        registered
            .any(|listed| listed["broker_group_id"] == status["broker_group_id"])
            .then_some(())
    });
}

/// Returns the values of `field` in a JSON array of objects.
pub fn field_values(list: &Value, field: &str) -> BTreeSet<String> {
    let entries = list.as_array().into_iter().flatten();
    entries.filter_map(|entry| Some(entry[field].as_str()?.to_owned())).collect()
}

/// Makes a change while broker group `b` is down, which the command must report.
pub fn change_without_b(cluster: &Cluster, line: &str) {
    let output = cluster.cli(line);
    let is_pending = output.err().contains("broker group b is missing: the change is stored");
    assert!(output.code() == 4 && is_pending, "{line}: {}", output.err());
}

pub fn topics(cluster: &Cluster) -> BTreeSet<String> {
    field_values(&cluster.ok("topic list --local")["topics"], "name")
}

#[test]
fn metadata_propagates_to_every_broker_group() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.a.ok("topic create t");
    broker_groups.a.ok("group create readers --max-attempts 5");
    broker_groups.run_b();
    // A new group synchronizes the metadata before it appears in routes.
    assert_eq!(
        broker_groups.b.ok("group list --local")["groups"][0]["settings"]["max_attempts"],
        5
    );

    // A change has reached the other groups by the time the command returns.
    move_topic(&broker_groups.a, "t", "a,b");
    assert!(topics(&broker_groups.b).contains("t"));
    broker_groups.b.ok("topic create u --broker-groups a,b");
    assert!(topics(&broker_groups.a).contains("u"));
    broker_groups.a.ok("group update readers --max-attempts 6");
    assert_eq!(
        broker_groups.b.ok("group list --local")["groups"][0]["settings"]["max_attempts"],
        6
    );

    // A consumer receives the messages of all groups.
    let name_server = broker_groups.name_servers.nodes[0].client();
    client("message send t x --count 32", &name_server);
    let described = broker_groups.a.ok("topic describe t");
    let queues = described["queues"].as_array().unwrap();
    let has_messages = |queue: &&Value| queue["max_offset"] != 0;
    let with_messages: Value = queues.iter().filter(has_messages).cloned().collect();
    assert_eq!(field_values(&with_messages, "broker_group").len(), 2, "{described}");
    let peeked = broker_groups.a.ok("message peek t --count 32");
    assert_eq!(peeked_bodies(&peeked).len(), 32);
    let names = peeked["broker_groups"].as_array().unwrap().iter().map(Value::as_str);
    assert_eq!(names.collect::<BTreeSet<_>>().len(), 2, "{peeked}");
    let received = client("message receive t --group readers --count 32", &name_server);
    assert_eq!(received.len(), 32);
    assert_eq!(broker_groups.b.ok("group describe readers")["total"]["lag_count"], 0);

    // A group that was down during a deletion catches up.
    broker_groups.b.nodes[0].stop();
    change_without_b(&broker_groups.a, "topic delete u --execute");
    broker_groups.b.run(0);
    eventually("the deletion has propagated", || {
        let output = broker_groups.b.cli("topic list --local");
        let listed: Value = serde_json::from_slice(&output.stdout).ok()?;
        (field_values(&listed["topics"], "name") == BTreeSet::from(["t".to_owned()])).then_some(())
    });
    assert!(!topics(&broker_groups.a).contains("u"));
}

#[test]
fn every_broker_assigns_all_broker_groups_to_a_push_consumer() {
    use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
    use raftmq_proto::v2::{Code, QueryAssignmentRequest, Resource};

    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("topic create t --broker-groups a,b");
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let assigned_by = |cluster: &Cluster| -> Result<Vec<String>, Code> {
        let named = |name: &str| Some(Resource { name: name.to_owned(), ..Default::default() });
        let request =
            QueryAssignmentRequest { topic: named("t"), group: named("g"), endpoints: None };
        let mut request = tonic::Request::new(request);
        request.metadata_mut().insert("x-mq-client-id", "consumer".parse().unwrap());
        let response = runtime.block_on(async {
            let address = format!("http://{}", cluster.nodes[0].client());
            let channel = tonic::transport::Endpoint::from_shared(address).unwrap().connect_lazy();
            MessagingServiceClient::new(channel).query_assignment(request).await.unwrap()
        });
        let response = response.into_inner();
        let queues = response.assignments.into_iter().map(|one| one.message_queue.unwrap());
        match response.status.unwrap().code() {
            Code::Ok => Ok(queues.map(|queue| queue.broker.unwrap().name).collect()),
            code => Err(code),
        }
    };
    for cluster in [&broker_groups.a, &broker_groups.b] {
        eventually("both are assigned", || {
            (assigned_by(cluster).ok()? == ["a-1", "b-1"]).then_some(())
        });
    }
    broker_groups.name_servers.nodes[0].kill();
    // The Java client keeps its assignments after an error, but would adopt a partial list.
    assert_eq!(assigned_by(&broker_groups.b), Err(Code::HaNotAvailable));
}

#[test]
fn follow_receives_from_every_broker_group_and_outlasts_a_frozen_one() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("topic create t --broker-groups a,b");
    let name_server = broker_groups.name_servers.nodes[0].client();
    let node = broker_groups.a.nodes[0].client();
    client("message send t abandoned", &node);
    client("message receive t --group g --no-ack --invisible-duration 10s", &node);
    let mut follow = command(&["message", "receive", "t", "--follow", "--group", "g"]);
    follow.args(["--invisible-duration", "10s"]);
    let path = broker_groups.a.dir.path().join("follow.out");
    let file = File::create(&path).unwrap();
    follow.args(["--endpoint", &name_server]).stdout(file.try_clone().unwrap()).stderr(file);
    let _process = Process::spawn("follow", &mut follow).unwrap();
    let send = |cluster: &Cluster, body: &str| {
        client(&format!("message send t {body}"), &cluster.nodes[0].client());
    };
    let wait_for_any = |bodies: &[&str]| {
        eventually(&format!("one of {bodies:?} is printed"), || {
            let text = std::fs::read_to_string(&path).unwrap();
            bodies.iter().any(|body| text.contains(body)).then_some(text)
        })
    };
    let BrokerGroups { a, b, .. } = &broker_groups;
    send(a, "first");
    wait_for_any(&["first"]);
    send(b, "second");
    wait_for_any(&["second"]);
    b.nodes[0].signal("STOP");
    // The frozen node may have forwarded a receive, which takes one message for its invisible time.
    send(a, "third");
    send(a, "fourth");
    // The other message must arrive before the long poll of the frozen broker group times out.
    let printed = wait_for_any(&["third", "fourth"]);
    assert!(!printed.contains("failed to receive"), "{printed}");
    wait_for_any(&["third"]);
    wait_for_any(&["fourth"]);
    wait_for_any(&["abandoned"]);
    b.nodes[0].signal("CONT");
    send(b, "fifth");
    wait_for_any(&["fifth"]);
}

#[test]
fn fault_in_one_group_is_diagnosed_through_another_group() {
    let mut broker_groups = BrokerGroups::start();
    let other = broker_groups.b.add(2);
    broker_groups.b.run(other);
    broker_groups.run_b();
    broker_groups.b.wait_for_voters(&[1, 2]);
    let follower = broker_groups.b.follower();
    broker_groups.b.nodes[follower].kill();
    // Name servers keep listing a leaderless group for several seconds.
    let output = broker_groups.a.cli("doctor latency");
    assert_eq!(output.code(), 4);
    assert!(output.out().contains("broker group b has no leader"), "{}", output.out());

    broker_groups.b.nodes.iter_mut().filter(|node| node.is_up()).for_each(|node| node.kill());
    for line in ["cluster status", "doctor", "doctor latency"] {
        let output = broker_groups.a.cli(line);
        let text = output.out() + &output.err();
        assert!(output.code() != 0 && text.contains("broker group b is "), "{line}: {text}");
    }
}

#[test]
fn broker_with_a_duplicate_group_name_cannot_delete_topics() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("topic create t --broker-groups a,b");
    // An operator starts an experimental broker with a group name that is already in use.
    let mut stray = Cluster::new(1);
    stray.name_server = broker_groups.a.name_server.clone();
    stray.options = broker_groups.a.options.clone();
    stray.run(0);
    eventually("the name conflict is reported", || {
        let status = stray.status_of(0)?;
        status["problems"].to_string().contains("belongs to another broker group").then_some(())
    });
    assert_ne!(stray.cli("topic create t").code(), 0);
    assert_ne!(stray.cli("topic delete t --execute").code(), 0);
    assert!(topics(&broker_groups.a).contains("t") && topics(&broker_groups.b).contains("t"));
}

#[test]
fn draining_a_group_moves_its_topics_without_a_failed_send() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.a.ok("topic create orders --type fifo");
    broker_groups.a.ok("topic create t");
    broker_groups.a.ok("group create readers --fifo");
    broker_groups.run_b();
    assert!(!topics(&broker_groups.b).contains("orders"), "a FIFO topic stays in one group");
    let name_server = broker_groups.name_servers.nodes[0].client();
    let diagnosis = broker_groups.b.ok(&format!("doctor send orders --endpoint {name_server}"));
    assert_eq!(diagnosis["next"], "raftmq topic describe orders", "{diagnosis}");
    let broker = broker_groups.a.nodes[0].client();
    let send = "message send orders 1 --message-group k";
    client(send, &broker);
    client("message receive orders --group readers", &broker);
    // Group `b` has no consumer offsets for the topic, which must not count as lag.
    assert_eq!(broker_groups.a.ok("doctor lag readers")["cause"], "readers is not behind");
    broker_groups.a.ok("cluster drain-broker-group a --no-wait --execute");
    wait_for_placement(&broker_groups.a, "orders", &["b"]);
    wait_for_placement(&broker_groups.a, "t", &["b"]);

    // A producer with a stale route is not rejected.
    client(send, &broker);
    assert!(topics(&broker_groups.b).contains("orders"));
    eventually("producers send to the other group", || {
        let sent = client("message send t x", &name_server);
        (sent[0]["broker_name"] == "b-1").then_some(())
    });
    let received = client("message receive orders --group readers", &name_server);
    assert_eq!(received[0]["broker_name"], "b-1");

    // The topic moves back with the settings that were changed in group `b`.
    broker_groups.b.ok("topic update orders --queues 32 --max-send-rate 500");
    broker_groups.a.ok("cluster drain-broker-group a --cancel");
    broker_groups.b.ok("cluster drain-broker-group b --no-wait --execute");
    wait_for_placement(&broker_groups.a, "orders", &["a"]);
    let listed = broker_groups.a.ok("topic list --local");
    let orders = listed["topics"]
        .as_array()
        .unwrap()
        .iter()
        .find(|topic| topic["name"] == "orders")
        .unwrap();
    assert!(
        orders["total_queue_count"] == 32 && orders["settings"]["send_rate_max"] == 500,
        "{orders}"
    );
}

/// Sends a message through a broker or name server, and returns its body once it is acknowledged.
pub fn send(topic: &str, body: &str, endpoint: &str) -> String {
    let arguments = ["message", "send", topic, body, "--endpoint", endpoint];
    eventually("the send is acknowledged", || {
        command(&arguments).output().unwrap().status.success().then(|| body.to_owned())
    })
}

/// The bodies of the messages of a topic in all broker groups.
pub fn bodies(cluster: &Cluster, topic: &str) -> BTreeSet<String> {
    peeked_bodies(&cluster.ok(&format!("message peek {topic} --count 100"))).into_iter().collect()
}

#[test]
fn acknowledged_messages_survive_topic_deletions_and_group_outages() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let name_server = broker_groups.name_servers.nodes[0].client();
    let brokers = [broker_groups.a.nodes[0].client(), broker_groups.b.nodes[0].client()];
    let send_to_both = |name: &str| -> BTreeSet<String> {
        let numbered = brokers.iter().enumerate();
        numbered.map(|(index, broker)| send("orders", &format!("{name}-{index}"), broker)).collect()
    };
    broker_groups.a.ok("topic create orders --broker-groups a,b");
    broker_groups.a.ok("topic create chats --type lite --broker-groups b");
    broker_groups.a.ok("group create readers");
    let mut first = send_to_both("first");
    client("message send chats x --lite-topic session", &brokers[1]);

    // An accidental deletion is undone in both groups.
    broker_groups.a.ok("topic delete orders --execute");
    assert!(!topics(&broker_groups.b).contains("orders"));
    broker_groups.b.ok("topic undelete orders");
    first.extend(send_to_both("restored"));
    assert_eq!(bodies(&broker_groups.a, "orders"), first);

    // Group `b` is down while the topic is deleted and restored under another name.
    broker_groups.b.nodes[0].kill();
    change_without_b(&broker_groups.a, "topic delete orders --execute");
    change_without_b(&broker_groups.a, "topic undelete orders --as archive");
    broker_groups.run_b();
    eventually("the name is free", || {
        broker_groups
            .a
            .cli("topic create orders --broker-groups a,b")
            .status
            .success()
            .then_some(())
    });
    let mut second = send_to_both("second");

    // Group `b` accepts sends while group `a` is down.
    broker_groups.a.nodes[0].kill();
    second.insert(send("orders", "alone", &brokers[1]));
    broker_groups.a.run(0);
    second.extend(send_to_both("third"));

    // A drain continues after a crash of the draining group.
    eventually("the drain has started", || {
        let output = broker_groups.a.cli("cluster drain-broker-group b --no-wait --execute");
        output.status.success().then_some(())
    });
    broker_groups.b.nodes[0].kill();
    broker_groups.b.run(0);
    for topic in ["archive", "orders", "chats"] {
        wait_for_placement(&broker_groups.a, topic, &["a"]);
    }
    for (topic, sent) in [("archive", first), ("orders", second)] {
        let receive =
            format!("message receive {topic} --group readers --wait 30s --count {}", sent.len());
        assert_eq!(field_values(&Value::Array(client(&receive, &name_server)), "body"), sent);
    }
    let receive = "message receive chats --group readers --lite-topic session";
    assert_eq!(client(receive, &brokers[0])[0]["body"], "x");
}

#[test]
fn restrictions_and_copied_offsets_reach_every_broker_group() {
    let mut broker_groups = BrokerGroups::start();
    for create in ["topic create t --queues 1", "group create readers", "group create copy"] {
        broker_groups.a.ok(create);
    }
    broker_groups.a.ok("topic update t --permission read-only");
    broker_groups.a.ok("group update readers --paused true");
    broker_groups.run_b();
    move_topic(&broker_groups.a, "t", "a,b");
    let BrokerGroups { a, b, name_servers } = &broker_groups;
    let settings = |cluster: &Cluster| {
        let topic = cluster.ok("topic describe t --local");
        let group = cluster.ok("group describe readers --local");
        (
            topic["topic"]["settings"]["permission"].clone(),
            group["group"]["settings"]["paused"].clone(),
        )
    };
    assert_eq!(settings(b), ("READ_ONLY".into(), true.into()));
    let endpoint = name_servers.nodes[0].client();
    let report = a.cli(&format!("doctor --endpoint {endpoint}")).out();
    for note in ["topic t has permission read-only", "consumer group readers is paused"] {
        assert!(report.contains(note), "{report}");
    }
    let finding = a.ok(&format!("doctor send t --endpoint {endpoint}"));
    assert_eq!(finding["next"], "raftmq topic update t --permission read-write");
    b.ok("topic update t --permission read-write");
    b.ok("group update readers --paused false");
    assert_eq!(settings(a), ("READ_WRITE".into(), false.into()));

    for broker_group in [a, b] {
        client("message send t hello", &broker_group.nodes[0].client());
    }
    a.ok("group reset-offset readers --topic t --to latest --execute");
    a.ok("group reset-offset copy --topic t --to group:readers --execute");
    let progress = a.ok("group describe copy")["progress"].clone();
    assert_eq!(
        [&progress[0]["commit_offset"], &progress[1]["commit_offset"]],
        [1, 1],
        "{progress}"
    );
}

#[test]
fn a_reset_fails_if_it_could_miss_a_broker_group() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups.a.ok("topic create t --broker-groups a,b");
    broker_groups.a.ok("group create readers");
    let reset = "group reset-offset readers --topic t --to latest --execute";
    broker_groups.b.nodes[0].kill();
    eventually("the route of the dead group expires", || {
        let output = broker_groups.a.cli(reset);
        assert_eq!(output.code(), 4, "{}", output.out());
        output.err().contains("broker group b is missing: it has no reachable leader").then_some(())
    });
    broker_groups.name_servers.nodes[0].kill();
    let rejected = broker_groups.a.cli(reset);
    assert!(rejected.err().contains("broker group b is missing"), "{}", rejected.err());
    broker_groups.a.ok(&format!("{reset} --broker-group a"));
}

#[test]
fn reply_reaches_a_requester_that_is_connected_to_another_broker_group() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let [requester, responder] = [&broker_groups.a, &broker_groups.b]
        .map(|group| TcpStream::connect(group.nodes[0].client()).unwrap());
    let heartbeat = Frame::request(codes::HEART_BEAT).with_body(r#"{"clientID":"requester"}"#);
    assert_eq!(remoting_request(&requester, &heartbeat).code, codes::SUCCESS);
    let reply = Frame::request(codes::SEND_REPLY_MESSAGE)
        .with("topic", "DefaultCluster_REPLY_TOPIC")
        .with("properties", "REPLY_TO_CLIENT\u{1}requester\u{2}")
        .with_body("answer");
    let sent = remoting_request(&responder, &reply);
    assert_eq!(sent.code, codes::SUCCESS, "{}", sent.remark);
    let pushed = read_frame(&requester);
    assert_eq!(
        (pushed.code, &pushed.body[..]),
        (codes::PUSH_REPLY_MESSAGE_TO_CLIENT, &b"answer"[..])
    );
}

/// A FIFO topic exists in one broker group, but `mqadmin` may send its changes to any group.
#[test]
fn bench_pulls_every_message_that_it_has_sent_over_remoting() {
    let BrokerGroups { a, name_servers, .. } = &BrokerGroups::start();
    a.ok("topic create bench");
    a.ok("group create bench");
    let name_server = name_servers.nodes[0].client();
    let bench = |arguments: &str| {
        let mut bench = command(&["bench", "--output=json", "--endpoint", &name_server]);
        let output = bench.args(arguments.split(' ')).arg("--remoting").output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["errors"], 0, "{report}");
        report["messages"].as_u64().unwrap()
    };
    let send = "send --tag-and-key --concurrency=4 --seconds=0.2 --warmup-seconds=0";
    let sent = bench(send) + bench(&format!("{send} --messages-per-request=8"));
    assert!(sent > 0);
    assert_eq!(bench("receive --seconds=60"), sent);
}

#[test]
fn remoting_producer_is_slowed_instead_of_disconnected_when_it_exceeds_the_memory_budget() {
    let BrokerGroups { a, name_servers, .. } = &BrokerGroups::start();
    a.ok("topic create bench");
    for load in [
        // The sends in flight have twice the budget of a connection.
        "--connections=1 --concurrency=500 --body-bytes=256000",
        // The first requests of the connections exceed the share of their address.
        "--connections=48 --concurrency=48 --body-bytes=4000000",
    ] {
        let mut bench = command(&["bench", "send", "--remoting", "--output=json", "--seconds=0.2"]);
        bench.args(["--endpoint", &name_servers.nodes[0].client(), "--warmup-seconds=0"]);
        let output = bench.args(load.split(' ')).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(report["messages"].as_u64() > Some(0), "{report}");
        assert_eq!(report["errors_by_cause"]["broken"], Value::Null, "{report}");
    }
}

#[test]
fn remoting_changes_of_a_fifo_topic_reach_the_group_that_has_it() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.a.ok("topic create ordered --type fifo --queues 3");
    broker_groups.run_b();
    let invoke_b = |request: Frame| {
        let connection = TcpStream::connect(broker_groups.b.nodes[0].client()).unwrap();
        let response = remoting_request(&connection, &request.with("topic", "ordered"));
        assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
    };
    invoke_b(
        Frame::request(codes::UPDATE_AND_CREATE_TOPIC).with("writeQueueNums", 3).with("perm", 4),
    );
    let topic = &broker_groups.a.ok("topic describe ordered --local")["topic"];
    assert_eq!(
        (&topic["settings"]["permission"], &topic["total_queue_count"]),
        (&"READ_ONLY".into(), &3.into())
    );
    invoke_b(Frame::request(codes::DELETE_TOPIC_IN_BROKER));
    assert!(!topics(&broker_groups.a).contains("ordered"));
}
