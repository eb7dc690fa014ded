//! Tests of `raftmq dev`: its output, its demo, and its use in the container image.

use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

use raftmq_client::remoting;
use raftmq_proto::remoting::codes;
use raftmq_proto::route::endpoints;
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_test_cluster::launch::unique_host;
use raftmq_test_cluster::process::{Logs, Process};
use tonic::transport::Endpoint;

use crate::amqp_client::{Client, Reader, message};
use crate::binary::next_port;
use crate::cluster::{OutputExt, client, command, eventually};

const DOCKERFILE: &str = include_str!("../../../deploy/Dockerfile");
/// The address of a [`Container`] in its own network.
const CONTAINER_ADDRESS: &str = "192.0.2.2";

/// A `raftmq dev` process that has printed its banner.
struct Dev {
    process: Process,
    logs: Logs,
}

impl Dev {
    /// Runs `command` in `directory`. The error is the log of a process that has exited.
    fn start(directory: &Path, mut command: Command) -> Result<Self, String> {
        command.current_dir(directory).env_remove("RUST_LOG");
        let logs = Logs::named("dev", directory);
        for log in [&logs.stdout, &logs.stderr] {
            fs::write(log, "").unwrap();
        }
        let mut process = Process::start("dev", directory, command).unwrap();
        let is_ready =
            eventually("the banner is printed", || match process.exit_status().unwrap() {
                Some(_) => Some(false),
                None => process.stdout().unwrap().contains("Press Ctrl-C").then_some(true),
            });
        if is_ready { Ok(Self { process, logs }) } else { Err(process.log_tail()) }
    }

    /// Stops the process, and asserts that it has printed nothing but the banner.
    fn stop_quietly(mut self) {
        self.process.terminate().unwrap();
        assert_eq!(self.process.wait().unwrap().code(), Some(0));
        assert_eq!(fs::read_to_string(&self.logs.stderr).unwrap(), "");
        let out = self.process.stdout().unwrap();
        assert!(out.starts_with("RaftMQ is ready") && out.ends_with("data is kept.\n"), "{out}");
    }
}

/// Starts `raftmq dev` with `args` on free ports, and returns it with its base port.
fn start_on_free_ports(directory: &Path, args: &[&str]) -> (Dev, String) {
    eventually("the ports are free", || {
        let port = next_port().to_string();
        let mut dev = command(&["dev", "--port", &port, "--data-dir", &port]);
        dev.args(args);
        match Dev::start(directory, dev) {
            Ok(dev) => Some((dev, port)),
            Err(log) if log.contains("Address already in use") => None,
            Err(log) => panic!("{log}"),
        }
    })
}

#[test]
fn healthy_start_and_stop_print_only_the_banner() {
    let directory = tempfile::tempdir().unwrap();
    let (dev, port) = start_on_free_ports(directory.path(), &[]);
    client("message send t hello", &format!("127.0.0.1:{port}"));
    dev.stop_quietly();
    let restart = command(&["dev", "--port", &port, "--data-dir", &port]);
    Dev::start(directory.path(), restart).unwrap().stop_quietly();
}

#[test]
fn banner_lists_the_settings_that_an_earlier_run_has_left() {
    let directory = tempfile::tempdir().unwrap();
    let user = "--bootstrap-user=admin:a-long-secret-key-for-admin";
    let first = ["--require-auth", user, "--retention=1h", "--delay-max=2h"];
    let (dev, port) = start_on_free_ports(directory.path(), &first);
    let endpoint = format!("--endpoint=127.0.0.1:{port}");
    let mut pin = command(&["config", "set", "transaction_timeout", "7s", &endpoint]);
    pin.env("RAFTMQ_ACCESS_KEY", "admin").env("RAFTMQ_SECRET_KEY", "a-long-secret-key-for-admin");
    eventually("the setting is pinned", || (pin.output().unwrap().code() == 0).then_some(()));
    assert!(!dev.process.stdout().unwrap().contains("earlier run"));
    drop(dev);

    let mut second = command(&["dev", "--port", &port, "--data-dir", &port]);
    second.args(["--require-auth=false", "--delay-max=3h", "--transaction-timeout=8s"]);
    let banner = Dev::start(directory.path(), second).unwrap().process.stdout().unwrap();
    for part in
        ["RAFTMQ_ACCESS_KEY", "require_auth = true", "retention = 1h", "transaction_timeout = 7s"]
    {
        assert!(banner.contains(part), "{banner}");
    }
    assert!(!banner.contains("delay_max"), "{banner}");
}

#[test]
fn config_show_names_the_source_of_each_setting() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("dev.toml"), "recovery_bytes_per_second = \"5MiB\"").unwrap();
    let (dev, port) = start_on_free_ports(directory.path(), &["--nodes=1", "--config=dev.toml"]);
    let endpoint = format!("127.0.0.1:{port}");
    let shown = command(&["config", "show", "--endpoint", &endpoint]).output().unwrap();
    let shown = String::from_utf8(shown.stdout).unwrap();
    let row = shown.lines().find(|row| row.starts_with("recovery_bytes_per_second"));
    assert!(row.is_some_and(|row| row.contains(" file")), "{shown}");
    dev.stop_quietly();
}

#[test]
fn demo_has_several_topic_types_a_lagging_group_and_dead_letters() {
    let directory = tempfile::tempdir().unwrap();
    let (dev, port) = start_on_free_ports(directory.path(), &["--demo", "--nodes", "1"]);
    let endpoint = format!("127.0.0.1:{port}");
    let admin = |args: &[&str]| {
        command(args).args(["--endpoint", &endpoint, "--output", "json"]).output().unwrap().json()
    };
    let lag = |group| admin(&["group", "describe", group])["total"]["lag_count"].as_u64();
    eventually("billing has a dead letter", || {
        let queue = &admin(&["dlq", "list"])["queues"][0];
        (queue["group"] == "billing" && queue["count"].as_u64() > Some(0)).then_some(())
    });
    eventually("only analytics lags", || {
        (lag("analytics") > Some(15) && lag("billing") < Some(5)).then_some(())
    });
    let topics = admin(&["topic", "list"]).to_string();
    assert!(["NORMAL", "FIFO", "DELAY"].iter().all(|kind| topics.contains(kind)), "{topics}");
    assert_ne!(crate::json::peeked_bodies(&admin(&["message", "peek", "payments"])).len(), 0);
    dev.stop_quietly();

    let restart = command(&["dev", "--port", &port, "--data-dir", &port, "--demo", "--nodes", "1"]);
    Dev::start(directory.path(), restart).unwrap().stop_quietly();
}

/// The binary with the environment and the default command of the image, in a network namespace.
/// As with a container, nothing reaches it except through a published port.
struct Container {
    dev: Dev,
    _directory: tempfile::TempDir,
}

impl Container {
    /// Appends `args` to the default command.
    fn start(args: &[&str]) -> Self {
        let instructions =
            |name| DOCKERFILE.lines().filter_map(move |line| line.strip_prefix(name));
        let variables = instructions("ENV ").flat_map(str::split_whitespace);
        let default_args = instructions("CMD ").next().unwrap();
        let default_args: Vec<String> = serde_json::from_str(default_args).unwrap();
        let script = format!(
            "ip link set lo up && ip address add {CONTAINER_ADDRESS} dev lo && exec env -i \"$@\""
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--net", "sh", "-c", &script, "sh"]).args(variables);
        unshare.arg(env!("CARGO_BIN_EXE_raftmq")).args(default_args).args(args);
        let directory = tempfile::tempdir().unwrap();
        Self { dev: Dev::start(directory.path(), unshare).unwrap(), _directory: directory }
    }

    /// Forwards the connections of `listener` to `port` of the container.
    fn forward(&self, listener: TcpListener, port: u16) {
        let pid = self.dev.process.pid().to_string();
        let script =
            format!("exec 3<>/dev/tcp/{CONTAINER_ADDRESS}/{port}; cat <&3 & cat >&3; kill $!");
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let socket = OwnedFd::from(stream.unwrap());
                let mut relay = Command::new("nsenter");
                relay.args(["--target", &pid, "--user", "--net", "--preserve-credentials"]);
                relay.args(["bash", "-c", &script]);
                relay.stdin(socket.try_clone().unwrap()).stdout(socket);
                std::thread::spawn(move || relay.output());
            }
        });
    }

    /// Publishes `port` on a random port, and returns that address.
    fn publish(&self, port: u16) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        self.forward(listener, port);
        address
    }
}

/// Returns the status code for an HTTP request such as `GET /`, with `host` in the `Host` header.
fn http(address: &str, host: &str, request: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let length = body.len();
    write!(stream, "{request} HTTP/1.0\r\nHost: {host}\r\nContent-Length: {length}\r\n\r\n{body}")
        .unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).unwrap();
    String::from_utf8_lossy(&status[9..]).into_owned()
}

async fn assert_grpc_works(endpoint: &str) {
    client("message send t hello", endpoint);
    let received = client("message receive t --group g", endpoint);
    assert_eq!(received[0]["body"], "hello");

    let resource = |name: &str| Some(v2::Resource { name: name.to_owned(), ..Default::default() });
    let mut request = tonic::Request::new(v2::QueryAssignmentRequest {
        topic: resource("t"),
        group: resource("g"),
        endpoints: endpoints(endpoint),
    });
    request.metadata_mut().insert("x-mq-client-id", "test@1".parse().unwrap());
    let channel = Endpoint::from_shared(format!("http://{endpoint}")).unwrap().connect_lazy();
    let mut client = MessagingServiceClient::new(channel);
    let assignments = client.query_assignment(request).await.unwrap().into_inner().assignments;
    let assigned = assignments.into_iter().map(|one| one.message_queue?.broker?.endpoints);
    assert_eq!(assigned.collect::<Vec<_>>(), [endpoints(endpoint)]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs network namespaces: make extended JOB=cli"]
async fn image_serves_grpc_amqp_and_the_console_on_any_published_port() {
    let container = Container::start(&[]);
    assert_grpc_works(&container.publish(8081)).await;

    // Applications that were written for another broker often send a password.
    for (port, keys) in [(5672, Some(("guest", "guest"))), (8081, None)] {
        let queue = format!("queue-{port}");
        let mut amqp = Client::connect(&container.publish(port), keys).await.unwrap();
        amqp.send(Some(&queue), &message(&queue, 0, b"over AMQP")).await.unwrap();
        amqp.attach_reader(&queue, Reader::Consumer).await.unwrap();
        assert!(amqp.receive(1).await.unwrap().ends_with(b"over AMQP"));
        amqp.close().await;
    }

    let console = container.publish(8184);
    for host in [console.as_str(), "172.17.0.1:49153"] {
        assert_eq!(http(&console, host, "GET /", ""), "200");
        assert_eq!(http(&console, host, "POST /v1/topics/t/messages", "x"), "200");
        assert_eq!(http(&console, host, "GET /v1/topics/t/messages", ""), "200");
    }
    assert_eq!(http(&console, &console, "POST /v1/topics", r#"{"name": "new"}"#), "200");
    // A web page that uses DNS rebinding sends its own host name.
    for request in ["GET /v1/topics", "GET /v1/topics/t/messages", "POST /v1/topics/t/messages"] {
        assert_eq!(http(&console, "attacker.example:49153", request, ""), "403");
    }
    assert_eq!(http(&console, "raftmq:8184", "GET /readyz", ""), "200");
    container.dev.stop_quietly();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs network namespaces: make extended JOB=cli"]
async fn image_serves_remoting_at_the_advertised_address() {
    const MAPPED_PORT: u16 = 7911;
    let host = unique_host();
    let container =
        Container::start(&["--advertise", &format!("{host}:{MAPPED_PORT}"), "--nodes=3"]);
    container.forward(TcpListener::bind((host, MAPPED_PORT)).unwrap(), 10_911);
    // This also creates the topic.
    assert_grpc_works(&container.publish(8081)).await;

    let cluster = remoting::Cluster::new(container.publish(9876));
    let queues = crate::wait::wait_for("the name server has the topic", async || {
        cluster.queues("t").await.unwrap().ok_or_else(|| "it has no route".to_owned())
    });
    let queues = queues.await;
    assert_eq!(queues.len(), 8);
    for queue in queues {
        let send = remoting::send(codes::SEND_MESSAGE_V2, "producers", "t", &queue);
        let send = send.with("f", 0).with("g", 0).with("h", 0).with_body(b"hello".to_vec());
        cluster.call_broker(&queue.broker, send).await.unwrap();
    }
    container.dev.stop_quietly();
}
