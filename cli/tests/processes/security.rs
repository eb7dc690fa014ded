//! Tests of enabling TLS without downtime, reloading certificates without a restart, the audit log,
//! and keeping secrets out of logs.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::name_server_server::{NameServer, NameServerServer};
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::signature::Credentials;
use raftmq_proto::v2;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_test_cluster::launch;
use raftmq_transport::{ConnectionInfo, Listener, Role, Tls};
use serde_json::Value;
use tonic::transport::{Endpoint, Server};
use tonic::{Request, Response, Status};

use crate::cluster::{Cluster, NodeExt, OutputExt, PORT, command, eventually};
use crate::groups::BrokerGroups;
use crate::json::peeked_bodies;

/// The certificates `operator`, `namesrv` and `node`, which all brokers share in these tests.
pub struct Certificates {
    directory: String,
}

impl Certificates {
    /// Creates a certificate authority and the certificates in the directory of `cluster`.
    pub fn create(cluster: &Cluster) -> Self {
        let directory = cluster.dir.path().join("security").to_str().unwrap().to_owned();
        let certificates = Self { directory };
        certificates.issue();
        certificates
    }

    /// Creates or renews the certificates.
    fn issue(&self) {
        let output = command(&["init-security", "node", "namesrv", "--directory", &self.directory])
            // The command must work even if the CA file named in the environment does not exist.
            .env("RAFTMQ_TLS_CA", "/nonexistent")
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", output.err());
    }

    fn file(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }

    /// Returns the environment variables that select the certificate `name`.
    pub fn env(&self, name: &str) -> Vec<(&'static str, String)> {
        vec![
            ("RAFTMQ_TLS_CA", self.file("ca.crt")),
            ("RAFTMQ_TLS_CERTIFICATE", self.file(&format!("{name}.crt"))),
            ("RAFTMQ_TLS_KEY", self.file(&format!("{name}.key"))),
        ]
    }

    /// Returns the server options that select the certificate `name`.
    pub fn options(&self, name: &str) -> Vec<String> {
        vec![
            format!("--tls-ca={}", self.file("ca.crt")),
            format!("--tls-certificate={}.crt", self.file(name)),
            format!("--tls-key={}.key", self.file(name)),
        ]
    }

    /// Returns the command that runs a name server at `host` with the certificate `name`.
    pub fn name_server(&self, name: &str, host: &str) -> Command {
        let mut start = command(&[]);
        start.args(launch::name_server_args(host, PORT)).envs(self.env(name));
        start
    }
}

#[test]
fn group_enables_tls_by_rolling_restart_and_reloads_certificates() {
    let mut cluster = Cluster::start(3);
    let certificates = Certificates::create(&cluster);
    cluster.cli_env = certificates.env("operator");
    cluster.cli_env.push(("RAFTMQ_ALLOW_PLAINTEXT", "all".to_owned()));
    for plaintext in ["all", "clients"] {
        cluster.options = certificates.options("node");
        cluster.options.push(format!("--allow-plaintext={plaintext}"));
        for node in 0..3 {
            cluster.nodes[node].stop();
            cluster.run(node);
            cluster.wait_for_voters(&[1, 2, 3]);
            (0..3).for_each(|node| cluster.send(node));
        }
    }

    let variables = std::mem::take(&mut cluster.cli_env);
    assert!(!cluster.cli("cluster status").status.success(), "a certificate must be required");
    cluster.cli_env = variables;
    cluster.ok("cluster status");

    certificates.issue();
    for node in &cluster.nodes[..3] {
        node.signal("HUP");
        eventually("the new certificate is in use", || {
            node.log().contains("reloaded the certificates").then_some(())
        });
    }
    cluster.nodes[0].stop();
    cluster.run(0);
    cluster.wait_for_voters(&[1, 2, 3]);
    (0..3).for_each(|node| cluster.send(node));
}

#[test]
fn name_server_certificate_grants_no_broker_or_operator_access() {
    let mut cluster = Cluster::new(1);
    let certificates = Certificates::create(&cluster);
    let mut name_servers = Cluster::new(1);
    let host = name_servers.nodes[0].host();
    let error = certificates.name_server("node", &host).output().unwrap().err();
    assert!(error.contains("identifies a broker, but this server is a name server"), "{error}");
    name_servers.nodes[0].spawn(certificates.name_server("namesrv", &host));

    cluster.name_server = name_servers.nodes[0].client();
    cluster.options = certificates.options("node");
    cluster.cli_env = certificates.env("operator");
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    let run = |args: &[&str]| command(args).envs(certificates.env("operator")).output().unwrap();
    eventually("a send through the name server succeeds", || {
        let sent = run(&["message", "send", "t", "x", "--endpoint", &cluster.name_server]);
        sent.status.success().then_some(())
    });

    // Admin requests can contain secret keys, so they are not sent to a name server.
    let error = run(&["user", "create", "u", "--admin", &cluster.name_server]).err();
    assert!(error.contains("identifies a name server, not a broker"), "{error}");

    cluster.cli_env = certificates.env("namesrv");
    assert!(!cluster.cli("user create back-door --super").status.success());
    let peer = cluster.nodes[0].peer();
    command(&["topic", "list", "--admin", &peer])
        .envs(certificates.env("namesrv"))
        .output()
        .unwrap();
    for port in ["\"admin\"", "\"peers\""] {
        eventually(&format!("the port {port} rejects the certificate"), || {
            let log = cluster.nodes[0].log();
            let mut lines = log.lines().filter(|line| line.contains(port));
            lines.any(|line| line.contains("identifies a name server, which may not")).then_some(())
        });
    }
}

#[test]
fn commands_verify_the_nodes_that_a_tls_name_server_lists() {
    let mut cluster = Cluster::new(1);
    let mut name_servers = Cluster::new(1);
    let certificates = Certificates::create(&cluster);
    let start = certificates.name_server("namesrv", &name_servers.nodes[0].host());
    name_servers.nodes[0].spawn(start);
    let name_server = name_servers.nodes[0].client();
    cluster.name_server.clone_from(&name_server);
    cluster.options = certificates.options("node");
    cluster.run(0);
    let list_users = || {
        let mut list = command(&["user", "list", "--endpoint", &name_server]);
        list.envs(certificates.env("operator")).output().unwrap()
    };
    eventually("the name server leads to the broker", || {
        list_users().status.success().then_some(())
    });

    // An announced address receives no request unless it presents a broker's certificate.
    let plaintext = Cluster::start(1);
    for (impostor, cause) in [
        (name_server.clone(), "identifies a name server, not a broker"),
        (plaintext.nodes[0].admin(), "does not use TLS"),
    ] {
        cluster.nodes[0].stop();
        cluster.node_env = vec![("RAFTMQ_ADMIN_ADVERTISE", impostor)];
        cluster.run(0);
        eventually(cause, || list_users().err().contains(cause).then_some(()));
    }
}

#[test]
fn contacted_broker_is_preferred_to_a_node_that_was_announced_without_tls() {
    let BrokerGroups { a, name_servers: _name_servers, .. } = &BrokerGroups::start();
    let mut impostor = Cluster::new(1);
    // This name sorts before `a`.
    impostor.options = vec!["--broker-group=0".to_owned()];
    impostor.run(0);
    impostor.wait_for_voters(&[1]);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = |at: &str| Endpoint::try_from(format!("http://{at}")).unwrap().connect_lazy();
        let mut own = DiscoveryClient::new(channel(&impostor.nodes[0].client()));
        let node = own.discover(wire::DiscoverRequest {}).await.unwrap().into_inner().nodes.pop();
        let node = wire::DiscoveredNode { has_leader: true, is_serving: true, ..node.unwrap() };
        let mut name_server = NameServerClient::new(channel(&a.name_server));
        name_server.announce_node(node).await.unwrap();
    });
    let create = ["user", "create", "u", "--super", "--endpoint", &a.nodes[0].client()];
    command(&create).output().unwrap();
    assert_eq!(impostor.ok("user list")["users"], serde_json::json!([]));
    assert_eq!(a.ok("user list")["users"][0]["name"], "u");
}

/// A compromised name server, which lists its own address as the leader of another broker group.
struct FalseGroupLister(String);

#[tonic::async_trait]
impl NameServer for FalseGroupLister {
    async fn register(
        &self,
        _: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterResponse>, Status> {
        Ok(Response::new(wire::RegisterResponse::default()))
    }

    async fn announce_node(
        &self,
        _: Request<wire::DiscoveredNode>,
    ) -> Result<Response<wire::AnnounceNodeResponse>, Status> {
        Ok(Response::new(wire::AnnounceNodeResponse {}))
    }

    async fn list_routes(
        &self,
        _: Request<wire::ListRoutesRequest>,
    ) -> Result<Response<wire::ListRoutesResponse>, Status> {
        Ok(Response::new(wire::ListRoutesResponse::default()))
    }

    async fn list_cluster(
        &self,
        _: Request<wire::ListClusterRequest>,
    ) -> Result<Response<wire::ListClusterResponse>, Status> {
        let group = wire::BrokerGroup {
            name: "broker-z".to_owned(),
            broker_group_id: 1,
            leader_peer_address: self.0.clone(),
            catalog: Some(wire::CatalogVersion { cluster_id: 1, ..Default::default() }),
            is_catalog_owner: true,
            ..Default::default()
        };
        Ok(Response::new(wire::ListClusterResponse {
            broker_groups: vec![group],
            ..Default::default()
        }))
    }
}

#[test]
fn broker_does_not_sync_users_with_a_name_server_that_poses_as_a_broker_group() {
    let mut cluster = Cluster::new(1);
    let certificates = Certificates::create(&cluster);
    let certificate = certificates.file("namesrv.crt").into();
    let key = certificates.file("namesrv.key").into();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    cluster.name_server = runtime.block_on(async {
        let tls = Tls::Files { certificate, key, ca: None }.load(Role::NameServer, &[], None);
        let listener = Listener::bind("127.0.0.1:0", tls.unwrap()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let service = NameServerServer::new(FalseGroupLister(address.clone()));
        tokio::spawn(Server::builder().serve_with_incoming(service, listener.into_incoming()));
        address
    });
    cluster.options = certificates.options("node");
    cluster.run(0);
    eventually("the broker rejects the certificate", || {
        cluster.nodes[0].log().contains("identifies a name server, not a broker").then_some(())
    });
}

#[test]
fn commands_escape_control_characters_in_messages_and_errors() {
    const HOSTILE: &str = "a\u{1b}[2J\u{7f}\u{9b}\u{202e}\r\nforged";
    let cluster = Cluster::start(1);
    let send = Frame::request(codes::SEND_MESSAGE_V2)
        .with("b", "t")
        .with("e", "0")
        .with(
            "i",
            ["TAGS", "KEYS", "color"].map(|key| format!("{key}\u{1}{HOSTILE}\u{2}")).concat(),
        )
        .with_body(HOSTILE);
    let mut connection = TcpStream::connect(cluster.nodes[0].client()).unwrap();
    connection.write_all(&send.encode()).unwrap();
    connection.read_exact(&mut [0]).unwrap();

    let missing_file = format!("/{HOSTILE}");
    let error = command(&["broker", "--config", &missing_file]).output().unwrap().err();
    let admin = cluster.nodes[0].admin();
    let [text, json] = ["text", "json"].map(|format| {
        let peek = ["message", "peek", "t", "--admin", &admin, "--output", format];
        command(&peek).output().unwrap().out()
    });
    assert_eq!(peeked_bodies(&serde_json::from_str(&json).unwrap()), [HOSTILE]);
    for text in [error, text, json] {
        assert!(text.contains(r"a\u001b[2J\u007f\u009b\u202e\r\nforged"), "{text:?}");
        assert!(!text.contains(['\u{1b}', '\u{7f}', '\u{9b}', '\u{202e}', '\r']), "{text:?}");
        assert!(!text.contains("\nforged"), "{text:?}");
    }
}

#[test]
fn forwarded_request_keeps_client_address_which_cannot_be_spoofed() {
    let mut cluster = Cluster::new(1);
    let certificates = Certificates::create(&cluster);
    // No port requires TLS, yet the broker must trust a forwarded client address only on a
    // connection that presents the certificate of a server.
    let allow_plaintext = "--allow-plaintext=all";
    let mut name_servers = Cluster::new(1);
    let name_server_node = &mut name_servers.nodes[0];
    let name_server = name_server_node.client();
    let mut start = certificates.name_server("namesrv", &name_server_node.host());
    start.arg(allow_plaintext);
    name_server_node.spawn(start);
    cluster.name_server.clone_from(&name_server);
    cluster.options =
        ["--require-auth=true", "--bootstrap-user=admin:key-of-admin"].map(str::to_owned).into();
    cluster.options.extend(certificates.options("node"));
    cluster.options.push(allow_plaintext.to_owned());
    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", "admin:key-of-admin".to_owned())];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    let [allowed, other] = [(); 2].map(|()| IpAddr::V4(launch::unique_host()));
    cluster.ok("topic create t");
    cluster.ok("user create shop --secret-key long-key-of-shop");
    cluster.ok(&format!(
        "policy create shop --resources Topic:t --actions Pub --source-ips {allowed}"
    ));

    let runtime = tokio::runtime::Runtime::new().unwrap();
    for server in [name_server, cluster.nodes[0].client()] {
        eventually("a send from the allowed address succeeds", || {
            runtime.block_on(send(&server, allowed, other)).filter(|code| *code == Code::Ok)
        });
        let claimed = runtime.block_on(send(&server, other, allowed));
        assert_eq!(claimed, Some(Code::Unauthorized), "{server}");
        // The first iteration sends through the name server, so the broker can log `other` only if
        // the name server forwarded that address.
        eventually("the audit log names the client", || {
            let log = cluster.nodes[0].log();
            let from = format!("from={other} ");
            log.lines().any(|line| line.contains("refused") && line.contains(&from)).then_some(())
        });
    }
}

/// Sends a message as the user `shop` from the address `from`, claiming to forward it for
/// `claimed`. Returns `None` if there is no response.
async fn send(server: &str, from: IpAddr, claimed: IpAddr) -> Option<Code> {
    let endpoint = Endpoint::from_shared(format!("http://{server}")).unwrap();
    let channel = endpoint.local_address(Some(from)).connect().await.ok()?;
    let properties = v2::SystemProperties { message_id: "1".to_owned(), ..Default::default() };
    let message = v2::Message {
        topic: Some(v2::Resource { name: "t".to_owned(), ..Default::default() }),
        system_properties: Some(properties),
        body: "x".into(),
        ..Default::default()
    };
    let mut request = Request::new(v2::SendMessageRequest { messages: vec![message] });
    let headers = request.metadata_mut();
    headers.insert("x-mq-client-id", "shop@1".parse().unwrap());
    headers.insert(ConnectionInfo::ADDRESS_HEADER, format!("{claimed}:1").parse().unwrap());
    "shop:long-key-of-shop".parse::<Credentials>().unwrap().sign(headers);
    let response = MessagingServiceClient::new(channel).send_message(request).await.ok()?;
    Some(response.into_inner().status?.code())
}

/// Starts one node that requires authentication. Commands authenticate as its first user.
fn start_with_bootstrap_user() -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.options =
        ["--require-auth=true", "--bootstrap-user=admin:not-for-logs"].map(str::to_owned).into();
    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", "admin:not-for-logs".to_owned())];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster
}

#[test]
fn restart_does_not_disable_authentication() {
    let mut cluster = start_with_bootstrap_user();
    cluster.ok("topic create t");
    cluster.nodes[0].stop();
    cluster.options = vec!["--require-auth=false".to_owned()];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.wait_for_problem(0, "ignores the configured require_auth = false");

    cluster.cli_env.clear();
    assert!(!cluster.cli("cluster status").status.success(), "an unsigned request must fail");
}

#[test]
fn recovery_key_creates_one_user() {
    let mut cluster = start_with_bootstrap_user();
    let key = "k".repeat(32);
    std::fs::write(cluster.nodes[0].site.data_directory.join("recovery-key"), &key).unwrap();
    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", "recovery:a-wrong-key".to_owned())];
    assert!(!cluster.cli("user create intruder --super").status.success());

    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", format!("recovery:{key}"))];
    cluster.ok("user create rescue --super --secret-key a-new-secret-key");
    assert!(!cluster.cli("user create second --super").status.success());

    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", "rescue:a-new-secret-key".to_owned())];
    cluster.ok("user list");
}

#[test]
fn audit_log_records_changes_and_rejections_but_no_secrets() {
    let mut cluster = start_with_bootstrap_user();
    cluster.ok("user create shop --secret-key not-for-logs-either");
    let keys = [("RAFTMQ_ACCESS_KEY", "shop"), ("RAFTMQ_SECRET_KEY", "not-for-logs-either")];
    cluster.cli_env = keys.map(|(name, value)| (name, value.to_owned())).into();
    eventually("the user is authenticated but not authorized", || {
        cluster.cli("topic create t").err().contains("user shop needs Create").then_some(())
    });
    // RocketMQ's admin tools send this request to make a client consume a message.
    let admin: Credentials = "admin:not-for-logs".parse().unwrap();
    let consume_directly =
        Frame::request(codes::CONSUME_MESSAGE_DIRECTLY).with("clientId", "some-client");
    let mut connection = TcpStream::connect(cluster.nodes[0].client()).unwrap();
    connection.write_all(&admin.sign_frame(consume_directly).encode()).unwrap();
    connection.read_exact(&mut [0]).unwrap();
    for texts in [
        &["audit", "done", "admin", "create_user", "shop"][..],
        &["audit", "refused", "user=\"shop\"", "create_topic"],
        &["audit", "failed", "admin", "some-client"],
    ] {
        eventually(&format!("the log contains {texts:?}"), || {
            let log = cluster.nodes[0].log();
            log.lines().any(|line| texts.iter().all(|text| line.contains(text))).then_some(())
        });
    }
    let log = cluster.nodes[0].log();
    let page = cluster.nodes[0].http_get("/metrics");
    // RocketMQ dashboards filter every metric by the `cluster` label.
    let latency = page.lines().find(|line| line.starts_with("rocketmq_rpc_latency"));
    assert!(latency.is_some_and(|line| line.contains("cluster=")), "{page}");
    let mut print = command(&["broker", "--print-config"]);
    let printed = print.env("RAFTMQ_BOOTSTRAP_USER", "admin:not-for-logs").output().unwrap();
    let printed = printed.out() + &printed.err();
    for (text, expected) in [(log, "audit"), (page, "raftmq_build_info"), (printed, "node_id = 1")]
    {
        assert!(text.contains(expected) && !text.contains("not-for-logs"), "{text}");
    }

    // The node's files contain secret keys, so other local users must not have access.
    for file in std::fs::read_dir(&cluster.nodes[0].site.data_directory).unwrap() {
        let file = file.unwrap();
        assert_eq!(file.metadata().unwrap().mode() & 0o007, 0, "{file:?}");
    }

    // A core dump would contain secret keys. A soft limit of 1 byte disables even piped dumps; the
    // node cannot set it if the hard limit is 0.
    let process = cluster.nodes[0].pid();
    let limits = std::fs::read_to_string(format!("/proc/{process}/limits")).unwrap();
    let core = limits.lines().find_map(|line| line.strip_prefix("Max core file size")).unwrap();
    let core: Vec<_> = core.split_whitespace().collect();
    assert!(core[0] == "1" || core[1] == "0", "{core:?}");
}

/// RocketMQ's tools repeat a change at each broker name of a broker group.
#[test]
fn repeated_remoting_changes_are_not_audited_as_failures() {
    let cluster = Cluster::start(1);
    for code in [codes::UPDATE_AND_CREATE_TOPIC, codes::DELETE_TOPIC_IN_BROKER] {
        for _broker_name in 0..3 {
            let mut connection = TcpStream::connect(cluster.nodes[0].client()).unwrap();
            connection.write_all(&Frame::request(code).with("topic", "repeated").encode()).unwrap();
            connection.read_exact(&mut [0]).unwrap();
        }
    }
    cluster.ok("group create last");
    let log = eventually("the last change is in the audit log", || {
        Some(cluster.nodes[0].log()).filter(|log| log.contains("create_group"))
    });
    let audited: Vec<_> = log
        .lines()
        .filter(|line| line.contains("audit") && line.contains(r#""name":"repeated""#))
        .collect();
    assert_eq!(audited.len(), 2, "{log}");
    assert!(audited.iter().all(|line| line.contains("done")), "{log}");
}

#[test]
fn a_recall_in_the_console_is_in_the_audit_log() {
    let cluster = Cluster::start(1);
    cluster.ok("topic create reminders --type delay");
    let post = |path: &str, body: &str| {
        let request = format!("POST /v1/topics/reminders/messages{path}");
        let response = cluster.nodes[0].http_request(&request, body);
        let (_, json) = response.split_once("\r\n\r\n").unwrap();
        serde_json::from_str::<Value>(json).unwrap()
    };
    let sent = post("?delay_ms=3600000", "later");
    let recall = serde_json::json!({ "recall_handle": sent["recall_handle"] });
    assert_eq!(post("/recall", &recall.to_string())["message_id"], sent["message_id"]);
    eventually("the recall is in the audit log", || {
        let log = cluster.nodes[0].log();
        log.lines()
            .any(|line| line.contains("audit") && line.contains("recall_message"))
            .then_some(())
    });
}
