//! Tests the permission matrix: every request of every protocol, by users who may not make it, at
//! every kind of node. Also tests what the audit log records about such users.

mod amqp;
mod keys;
mod requests;
mod transport;
mod visibility;

use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use futures::{StreamExt, stream};
use raftmq_proto::remoting::{Frame, codes};
use raftmq_test_cluster::launch;
use raftmq_test_cluster::shim::{Settings, Shim};
use raftmq_transport::{Authority, IssuedCertificate};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use self::requests::{Generator, Subject};
use self::transport::{Outcome, Request, connector, credentials, http, remoting};
use crate::cluster::{Cluster, Node, NodeExt, PORT, TEST_TIMEOUT, command, eventually};
use crate::wait::wait_for;

const BROKER_GROUPS: [&str; 2] = ["a", "b"];
const TOPIC: &str = "victim-topic";
const GROUP: &str = "victim-group";
/// An empty topic, on which receives can wait.
const POLLED_TOPIC: &str = "victim-polled";
/// The users who lose their rights after the follower has stopped applying the log: a consumer of
/// the victim's resources, and a super user.
const REVOKED_USERS: [&str; 2] = ["revoked", "deleted"];
/// The timeout of a request at the lagging follower, which fails many only at their deadline.
const LAGGING_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which requests are pending before the follower catches up. It is below all their timeouts.
const PENDING_TIME: Duration = Duration::from_secs(1);
const LONG_POLL_SECONDS: u64 = 20;

/// A node to which the matrix is sent.
#[derive(Clone, Copy)]
struct Target<'a> {
    name: &'static str,
    node: &'a Node,
    /// The index in [`BROKER_GROUPS`].
    broker_group: usize,
    is_lagging: bool,
}

/// A name server, a broker group with three nodes and one with a single node. They use mutual TLS,
/// without which broker groups do not share users.
struct Servers {
    groups: [Cluster; 2],
    _name_server: Cluster,
    /// The disk shim of each node of the first broker group.
    shims: Vec<Shim>,
    operator: TlsConnector,
    broker: TlsConnector,
}

impl Servers {
    fn start() -> Self {
        let mut name_server = Cluster::new(1);
        let authority = Authority::new().unwrap();
        let directory = name_server.dir.path().to_owned();
        let write = |name: &str, pem: &str| {
            std::fs::write(directory.join(name), pem).unwrap();
            directory.join(name).to_str().unwrap().to_owned()
        };
        let ca = authority.root_certificate().unwrap().certificate;
        let tls_env = |name: &str, issued: &IssuedCertificate| {
            vec![
                ("RAFTMQ_TLS_CA", write("ca.crt", &ca)),
                ("RAFTMQ_TLS_CERTIFICATE", write(&format!("{name}.crt"), &issued.certificate)),
                ("RAFTMQ_TLS_KEY", write(&format!("{name}.key"), &issued.key)),
            ]
        };
        let broker = authority.issue_broker(&[]).unwrap();
        let operator = authority.issue_operator("operator").unwrap();
        let bootstrap_user =
            ("RAFTMQ_BOOTSTRAP_USER", format!("admin:{}", credentials("admin").secret_key));
        let [broker_env, cli_env] = [tls_env("broker", &broker), tls_env("operator", &operator)]
            .map(|env| [env, vec![bootstrap_user.clone()]].concat());

        let mut start = command(&[]);
        start.args(launch::name_server_args(&name_server.nodes[0].host(), PORT));
        start.envs(tls_env("name-server", &authority.issue_name_server(&[]).unwrap()));
        name_server.nodes[0].spawn(start);
        let mut groups = [Cluster::new(3), Cluster::new(1)];
        for (group, name) in groups.iter_mut().zip(BROKER_GROUPS) {
            group.name_server = name_server.nodes[0].client();
            let options =
                ["--tls=files", "--require-auth=true", "--broker-group", name, "--founder=a"];
            group.options = options.map(str::to_owned).into();
            group.node_env = broker_env.clone();
            group.cli_env = cli_env.clone();
        }
        let shims: Vec<_> = (0..3).map(|_| Shim::create().unwrap()).collect();
        for (node, shim) in shims.iter().enumerate() {
            let [(_, library), (_, control)] = shim.environment();
            let shim_env = vec![("LD_PRELOAD", library), ("RAFTMQ_SHIM_CONTROL", control)];
            groups[0].node_env = [broker_env.clone(), shim_env].concat();
            groups[0].run(node);
        }
        groups[0].wait_for_voters(&[1, 2, 3]);
        for topic in [TOPIC, POLLED_TOPIC, "own-topic"] {
            groups[0].ok(&format!("topic create {topic}"));
        }
        groups[1].run(0);
        for topic in [TOPIC, POLLED_TOPIC, "own-topic"] {
            let line = format!("topic move {topic} --to a,b --execute");
            eventually(&line, || groups[0].cli(&line).status.success().then_some(()));
        }
        eventually("both broker groups have the topics", || {
            let described = groups[0].cli("topic describe own-topic --broker-group b");
            described.status.success().then_some(())
        });
        let operator = connector(&ca, &operator);
        let broker = connector(&ca, &broker);
        Self { groups, _name_server: name_server, shims, operator, broker }
    }
}

/// Sends an HTTP request as the first super user until it succeeds, and returns its response.
async fn as_admin(node: &Node, line: &str, body: Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response = wait_for(line, async || match http(node, "admin", line, "", &body).await {
        (200, response) => Ok(response),
        (status, response) => Err(format!("{status} {response}")),
    });
    serde_json::from_str(&response.await).unwrap()
}

async fn wait_for_audit_line(node: &Node, texts: &[&str]) {
    let matches =
        |line: &str| line.contains("audit") && texts.iter().all(|text| line.contains(text));
    let found = async || node.log().lines().any(matches).then_some(()).ok_or_else(|| node.log());
    wait_for(&format!("an audit line with {texts:?}"), found).await;
}

/// Creates a user who has all rights on the topics and consumer groups that start with `prefix`.
async fn create_user(node: &Node, name: &str, prefix: Option<&str>, is_super: bool) {
    let secret = json!({ "key": credentials(name).secret_key });
    let user = json!({ "name": name, "secret": secret, "is_super": is_super });
    as_admin(node, "POST /v1/users", user).await;
    if let Some(prefix) = prefix {
        let policy = |kind| json!({ "resource": format!("{kind}:{prefix}*"), "actions": ["All"] });
        let policies = json!({ "added": [policy("Topic"), policy("Group")] });
        as_admin(node, &format!("POST /v1/users/{name}/policies"), policies).await;
    }
}

/// Stores a message of the victim in the first queue of `topic`, and returns its offset message ID.
async fn send_as_victim(target: Target<'_>, topic: &str) -> String {
    let send = Frame::request(codes::SEND_MESSAGE).with("queueId", 0);
    let send = send.with("topic", topic).with_body("confidential");
    let mut stream = TcpStream::connect(target.node.client()).await.unwrap();
    wait_for("a send of the victim", async || {
        let sent = remoting(&mut stream, "victim", send.clone()).await;
        if sent.code == codes::SUCCESS { Ok(sent.field("msgId").into()) } else { Err(sent.remark) }
    })
    .await
}

/// Returns the request codes that the broker does not reject as unsupported.
async fn supported_remoting_codes(node: &Node) -> Vec<i32> {
    let mut stream = TcpStream::connect(node.client()).await.unwrap();
    let mut supported = Vec::new();
    for code in (0..1100).chain(3000..3100).chain(200_000..200_200) {
        let response = remoting(&mut stream, "admin", Frame::request(code)).await;
        if response.code != codes::REQUEST_CODE_NOT_SUPPORTED {
            supported.push(code);
        }
    }
    assert!((60..100).contains(&supported.len()), "{supported:?}");
    supported
}

/// Returns the users, the teams, and the settings, offsets and members of the victim's topic and group.
async fn victim_state(node: &Node) -> Vec<Value> {
    let mut state = Vec::new();
    for path in [
        "users".to_owned(),
        format!("topics/{TOPIC}"),
        format!("groups/{GROUP}"),
        "teams".to_owned(),
    ] {
        state.push(as_admin(node, &format!("GET /v1/{path}"), Value::Null).await);
    }
    for queue in state[2]["progress"].as_array_mut().unwrap() {
        queue["lag_ms"].take();
    }
    state[2]["total"]["lag_ms"].take();
    // The rates decay over time.
    state[1]["sent_bytes_per_second"].take();
    state[1]["received_bytes_per_second"].take();
    state
}

/// Returns whether any authenticated user may make the request, because it concerns no resource.
fn needs_no_permission(request: &Request) -> bool {
    match request {
        Request::Messaging { method, .. } => method.name() == "NotifyClientTermination",
        Request::Amqp { .. } => false,
        Request::Admin { method, .. } => method.name() == "ListBrokerGroups",
        Request::Http { line, .. } => line.starts_with("GET /v1/cluster/broker-groups"),
        Request::Remoting(frame) => matches!(
            frame.code,
            codes::GET_BROKER_CLUSTER_INFO | codes::UNREGISTER_CLIENT | codes::CHECK_CLIENT_CONFIG
        ),
    }
}

/// Returns whether the request asks for a route or is a heartbeat. A node serves these with the
/// users that it knows, even if it lags.
fn is_served_while_lagging(request: &Request) -> bool {
    match request {
        Request::Messaging { method, .. } => {
            ["QueryRoute", "QueryAssignment", "Heartbeat", "Telemetry"].contains(&method.name())
        }
        Request::Remoting(frame) => {
            matches!(
                frame.code,
                codes::GET_ROUTEINFO_BY_TOPIC | codes::QUERY_ASSIGNMENT | codes::HEART_BEAT
            )
        }
        Request::Admin { .. } | Request::Http { .. } | Request::Amqp { .. } => false,
    }
}

/// Returns whether the receiving node rejects the request's forged receipt handle itself.
fn has_malformed_receipt(request: &Request) -> bool {
    let codes = [codes::ACK_MESSAGE, codes::CHANGE_MESSAGE_INVISIBLETIME];
    matches!(request, Request::Remoting(frame) if codes.contains(&frame.code))
}

/// Sends the requests of the matrix.
struct Matrix<'a> {
    generator: Generator,
    operator: &'a TlsConnector,
    /// The offset message ID of the victim's message in each broker group.
    message_ids: [String; 2],
}

impl Matrix<'_> {
    fn subject<'a>(&'a self, target: Target<'_>, topic: &'a str, group: &'a str) -> Subject<'a> {
        let broker_group = BROKER_GROUPS[target.broker_group];
        Subject {
            topic,
            group,
            broker_group,
            offset_message_id: &self.message_ids[target.broker_group],
        }
    }

    fn requests(&self, target: Target<'_>, topic: &str, group: &str) -> Vec<Request> {
        let other_broker_group = BROKER_GROUPS[1 - target.broker_group];
        self.generator.all(self.subject(target, topic, group), other_broker_group)
    }

    /// Returns the requests that combine a resource of the tenant with one of the victim.
    fn mixed_requests(&self, target: Target<'_>) -> Vec<Request> {
        let mut requests = self.requests(target, "own-topic", GROUP);
        // These use the topic only to select among the dead letters of the tenant's own group.
        let is_selection = |request: &Request| {
            let text = request.to_string().to_lowercase();
            text.contains("purge") || text.contains("redrive")
        };
        let own_group = self.requests(target, TOPIC, "own-group").into_iter();
        requests.extend(own_group.filter(|request| !is_selection(request)));
        requests.retain(|request| {
            let text = request.to_string();
            text.contains("own-") && text.contains("victim-")
        });
        requests
    }

    async fn send_all(
        &self,
        target: Target<'_>,
        user: &str,
        requests: Vec<Request>,
    ) -> Vec<(Request, Outcome, String)> {
        let (timeout, concurrency) =
            if target.is_lagging { (LAGGING_TIMEOUT, 300) } else { (TEST_TIMEOUT, 32) };
        let exchanges = stream::iter(requests).map(async |request| {
            let (outcome, text) = request.send(target.node, self.operator, user, timeout).await;
            (request, outcome, text)
        });
        exchanges.buffer_unordered(concurrency).collect().await
    }

    /// Sends every request as every unauthorized user, and describes those that were not refused.
    async fn violations(&self, target: Target<'_>) -> Vec<String> {
        let mut violations = Vec::new();
        for user in ["stranger", "tenant"].into_iter().chain(REVOKED_USERS) {
            let is_stale = target.is_lagging && REVOKED_USERS.contains(&user);
            let mut requests = self.requests(target, TOPIC, GROUP);
            if user == "tenant" {
                requests.extend(self.mixed_requests(target));
            }
            for (request, mut outcome, mut text) in self.send_all(target, user, requests).await {
                // Some lists cannot select another broker group, regardless of the user.
                if visibility::is_list(&request) && text.contains("connect to a node of") {
                    outcome = Outcome::Succeeded;
                }
                // A healthy node cannot confirm the user during an election.
                if outcome == Outcome::Unavailable
                    && !target.is_lagging
                    && !needs_no_permission(&request)
                {
                    (outcome, text) =
                        wait_for("the node confirms the user", async || {
                            match request.send(target.node, self.operator, user, TEST_TIMEOUT).await
                            {
                                (Outcome::Unavailable, text) => {
                                    Err(format!("{}: {text}", target.name))
                                }
                                response => Ok(response),
                            }
                        })
                        .await;
                }
                let is_filtered = outcome == Outcome::Succeeded
                    && visibility::is_list(&request)
                    && !text.contains("victim");
                let is_expected = outcome == Outcome::Denied
                    || is_filtered && !is_stale && user != "deleted"
                    || target.is_lagging && outcome == Outcome::Unavailable
                    || needs_no_permission(&request) && (is_stale || user != "deleted")
                    || is_served_while_lagging(&request) && is_stale
                    || has_malformed_receipt(&request) && is_stale && outcome == Outcome::Failed;
                if !is_expected {
                    let name = target.name;
                    violations
                        .push(format!("{user} at the {name}: {request}: {outcome:?} {text:.200}"));
                }
            }
        }
        violations
    }

    /// Checks that a super user is denied none of the selected requests, and counts the successes.
    async fn check_control(
        &self,
        target: Target<'_>,
        is_selected: impl Fn(&Request) -> bool,
    ) -> usize {
        let mut requests = self.requests(target, TOPIC, GROUP);
        requests.retain(is_selected);
        let mut succeeded = 0;
        for (request, outcome, text) in self.send_all(target, "admin", requests).await {
            assert_ne!(outcome, Outcome::Denied, "at the {}: {request}: {text}", target.name);
            succeeded += usize::from(outcome == Outcome::Succeeded);
        }
        succeeded
    }
}

fn is_deletion(request: &Request) -> bool {
    match request {
        Request::Messaging { .. } | Request::Amqp { .. } => false,
        Request::Admin { method, .. } => method.name().starts_with("Delete"),
        Request::Http { line, .. } => line.starts_with("DELETE"),
        Request::Remoting(frame) => matches!(
            frame.code,
            codes::DELETE_TOPIC_IN_BROKER
                | codes::DELETE_SUBSCRIPTION_GROUP
                | codes::AUTH_DELETE_USER
        ),
    }
}

/// A long poll, which has its own consumer group.
struct LongPoll<'a> {
    target: Target<'a>,
    user: &'static str,
    group: String,
    request: Request,
}

async fn prepare_long_polls<'a>(
    matrix: &Matrix<'_>,
    targets: [Target<'a>; 4],
) -> Vec<LongPoll<'a>> {
    let mut polls = Vec::new();
    for target in targets {
        for user in REVOKED_USERS {
            let groups = [0, 1].map(|index| format!("victim-poll-{}", polls.len() + index));
            let subjects = [(POLLED_TOPIC, &groups[0]), (TOPIC, &groups[1])];
            let subjects = subjects.map(|(topic, group)| matrix.subject(target, topic, group));
            let requests = matrix.generator.long_polls(subjects, LONG_POLL_SECONDS);
            for (group, request) in groups.into_iter().zip(requests) {
                as_admin(target.node, "POST /v1/groups", json!({ "name": group })).await;
                polls.push(LongPoll { target, user, group, request });
            }
        }
    }
    polls
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_reaches_the_resources_of_another_user_at_any_node() {
    let Servers { groups: [a, b], _name_server, mut shims, operator, broker } = Servers::start();
    let leader_index = a.leader();
    let lagging_index = (leader_index + 1) % 3;
    let targets @ [leader, _, lagging, other] = [
        ("leader", &a.nodes[leader_index], 0, false),
        ("healthy follower", &a.nodes[(leader_index + 2) % 3], 0, false),
        ("lagging follower", &a.nodes[lagging_index], 0, true),
        ("other broker group", &b.nodes[0], 1, false),
    ]
    .map(|(name, node, broker_group, is_lagging)| Target { name, node, broker_group, is_lagging });
    for group in [GROUP, "own-group"] {
        as_admin(leader.node, "POST /v1/groups", json!({ "name": group })).await;
    }
    create_user(leader.node, "victim", Some("victim-"), false).await;
    create_user(leader.node, "stranger", None, false).await;
    // The tenant has its rights as the administrator of a team, and the victim as both that and by policies.
    create_user(leader.node, "tenant", None, false).await;
    for (name, administrator) in [("own", "tenant"), ("victim", "victim")] {
        let team = json!({ "name": name, "prefix": format!("{name}-"), "administrators": [administrator] });
        as_admin(leader.node, "POST /v1/teams", team).await;
    }
    create_user(leader.node, "revoked", Some("victim-"), false).await;
    create_user(leader.node, "deleted", None, true).await;
    let message_ids = [send_as_victim(leader, TOPIC).await, send_as_victim(other, TOPIC).await];
    let openapi = as_admin(leader.node, "GET /v1/openapi.json", Value::Null).await;
    let generator = Generator::new(openapi, supported_remoting_codes(other.node).await);
    let matrix = Matrix { generator, operator: &operator, message_ids };

    let polls = prepare_long_polls(&matrix, targets).await;
    let poll_as = async |poll: &LongPoll<'_>, user: &str| {
        poll.request.send(poll.target.node, &operator, user, TEST_TIMEOUT).await
    };
    let polling = join_all(polls.iter().map(|poll| poll_as(poll, poll.user)));
    let attack = async {
        for LongPoll { target, group, .. } in &polls {
            let line = format!("GET /v1/groups/{group}");
            wait_for("the long poll to wait", async || {
                let described = as_admin(target.node, &line, Value::Null).await;
                described["progress"].get(0).map(drop).ok_or_else(|| described.to_string())
            })
            .await;
        }
        let hang = Settings {
            path: lagging.node.site.data_directory.join("log"),
            sync_hang: true,
            ..Settings::default()
        };
        shims[lagging_index].set(&hang).unwrap();
        let removed = json!({ "removed": ["Topic:victim-*", "Group:victim-*"] });
        as_admin(leader.node, "POST /v1/users/revoked/policies", removed).await;
        as_admin(leader.node, "DELETE /v1/users/deleted", Value::Null).await;
        let route = matrix.subject(leader, TOPIC, GROUP).frame(codes::GET_ROUTEINFO_BY_TOPIC);
        let route = Request::Remoting(route);
        let check_lag = async |target: Target<'_>| {
            let expected = if target.is_lagging { Outcome::Succeeded } else { Outcome::Denied };
            for user in REVOKED_USERS {
                wait_for(&format!("{expected:?} at the {}", target.name), async || {
                    let (outcome, text) =
                        route.send(target.node, &operator, user, TEST_TIMEOUT).await;
                    (outcome == expected).then_some(()).ok_or(text)
                })
                .await;
            }
        };
        join_all(targets.map(check_lag)).await;
        for topic in [TOPIC, POLLED_TOPIC] {
            join_all([leader, other].map(|target| send_as_victim(target, topic))).await;
        }

        let before = [victim_state(leader.node).await, victim_state(other.node).await];
        let violations = join_all(targets.map(|target| matrix.violations(target))).await.concat();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        // The follower must have lagged throughout.
        check_lag(lagging).await;
        // A request that is still being retried when the follower catches up must be denied, too.
        let mut requests = matrix.requests(lagging, TOPIC, GROUP);
        requests
            .retain(|request| !needs_no_permission(request) && !is_served_while_lagging(request));
        let retried = requests.iter().map(async |request| {
            let (outcome, text) =
                request.send(lagging.node, &operator, "revoked", TEST_TIMEOUT).await;
            let is_filtered = visibility::is_list(request) && !text.contains("victim");
            // The broker retries an AMQP request without a limit. Any other can time out before the follower has caught up.
            let has_timed_out =
                outcome == Outcome::Unavailable && !matches!(request, Request::Amqp { .. });
            let is_rejected = outcome == Outcome::Denied
                || has_timed_out
                || has_malformed_receipt(request) && outcome == Outcome::Failed;
            (!is_rejected && !is_filtered).then(|| format!("{request}: {outcome:?} {text:.200}"))
        });
        let catch_up = async {
            // This request times out while the others are pending.
            let request =
                Request::Amqp { operation: amqp::Operation::Consume, topic: TOPIC.into() };
            let outcome = request.send(lagging.node, &operator, "revoked", PENDING_TIME).await.0;
            assert_eq!(outcome, Outcome::Unavailable);
            shims[lagging_index].reset().unwrap();
        };
        let violations: Vec<_> =
            join(join_all(retried), catch_up).await.0.into_iter().flatten().collect();
        assert!(violations.is_empty(), "{}", violations.join("\n"));
        check_lag(Target { is_lagging: false, ..lagging }).await;
        assert_eq!([victim_state(leader.node).await, victim_state(other.node).await], before);
    };
    for (poll, (outcome, text)) in polls.iter().zip(join(polling, Box::pin(attack)).await.0) {
        let LongPoll { target, user, request, .. } = poll;
        assert_ne!(outcome, Outcome::Succeeded, "{user} at the {}: {request}: {text}", target.name);
        // The same poll of an authorized user gets the message.
        let (outcome, text) = poll_as(poll, "victim").await;
        assert_eq!(outcome, Outcome::Succeeded, "at the {}: {request}: {text}", target.name);
    }

    wait_for_audit_line(
        other.node,
        &["applying a change of the catalog", "\"deleted\"", "\"delete\""],
    )
    .await;
    let status = as_admin(leader.node, "GET /v1/cluster", Value::Null).await;
    let user = json!({ "name": "back-door", "secret": { "key": "a-forged-secret-key" } });
    let create = matrix.generator.admin("CreateUser", &user);
    let group_id = &status["broker_group_id"];
    let leader_node = &a.nodes[a.leader()];
    let outcome = create.send_as_peer(leader_node, &broker, group_id.as_u64().unwrap()).await;
    assert_eq!(outcome, Outcome::Succeeded);
    wait_for_audit_line(leader_node, &["create_user", "back-door"]).await;

    let targets = targets.map(|target| Target { is_lagging: false, ..target });
    Box::pin(visibility::check(&matrix, targets)).await;
    visibility::check_doctor(&a);
    let keeps_resources = |request: &Request| !is_deletion(request);
    let controls = targets.map(|target| matrix.check_control(target, keeps_resources));
    let count = matrix.requests(leader, TOPIC, GROUP).len();
    for succeeded in join_all(controls).await {
        assert!(succeeded > count / 3, "only {succeeded} of {count} requests are valid");
    }
    join_all(targets.map(|target| matrix.check_control(target, is_deletion))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denials_logins_and_browser_sends_share_the_audit_quota_of_their_user() {
    const LINES_PER_SECOND: u64 = 20;
    const CONCURRENT_ROUNDS: u64 = 10;
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--require-auth=true".to_owned()];
    cluster.cli_env =
        vec![("RAFTMQ_BOOTSTRAP_USER", format!("admin:{}", credentials("admin").secret_key))];
    cluster.node_env = cluster.cli_env.clone();
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let node = &cluster.nodes[0];
    create_user(node, "stranger", None, false).await;
    let login =
        json!({ "access_key": "stranger", "secret_key": credentials("stranger").secret_key });
    let browser = "Origin: http://console\r\nSec-Fetch-Site: same-origin\r\n";
    let requests = [
        ("GET /v1/topics/t", "", String::new(), 403),
        ("POST /v1/session", "", login.to_string(), 204),
        ("POST /v1/topics/t/messages", browser, "x".to_owned(), 403),
    ];

    let started = Instant::now();
    // Continue until any one kind of request would exceed the quota if it were exempt.
    let mut rounds = 0;
    let mut lines_max = 0;
    while rounds <= lines_max || !node.log().contains("suppressed audit lines") {
        assert!(started.elapsed() < TEST_TIMEOUT, "{rounds} rounds did not exceed the quota");
        // The requests are concurrent, so that a busy machine still reaches the necessary rate.
        let send = async |(line, headers, body, expected): &(&str, &str, String, _)| {
            let (status, response) = http(node, "stranger", line, headers, body).await;
            assert_eq!(status, *expected, "{line}: {response}");
        };
        join_all((0..CONCURRENT_ROUNDS).flat_map(|_| requests.iter().map(send))).await;
        rounds += CONCURRENT_ROUNDS;
        // The flood touches a partial second at each end.
        lines_max = (started.elapsed().as_secs() + 2) * LINES_PER_SECOND;
    }
    // Another user still has its quota. Denials and changes are logged through separate queues.
    create_user(node, "last", None, false).await;
    assert_eq!(http(node, "last", "GET /v1/topics/t", "", "").await.0, 403);
    wait_for_audit_line(node, &["refused", "user=\"last\""]).await;
    wait_for_audit_line(node, &["create_user", "last"]).await;
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains("user=\"stranger\""));
    let count = lines.filter(|line| !line.contains("suppressed")).count() as u64;
    assert!((LINES_PER_SECOND..=lines_max).contains(&count), "{count} lines in {rounds} rounds");
}
