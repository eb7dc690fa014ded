//! Tests the official clients and `mqadmin` with access control enabled: requests are signed, and
//! policies are enforced.

#![allow(missing_docs)]

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use futures::future::{join_all, try_join_all};
use raftmq_chaos_tests::driver::{Client, Driver, EVENT_TIMEOUT};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};
use raftmq_transport::{Authority, IssuedCertificate};
use serde_json::{Value, json};

const SECRET: &str = "long-secret-key";

/// Most gRPC clients sign their local time as if it were UTC, so the two runs use the time zones
/// that are farthest from it. The `Etc` zones have an inverted sign.
const FAR_WEST: &str = "Etc/GMT+12";
const FAR_EAST: &str = "Etc/GMT-14";

#[tokio::test(flavor = "multi_thread")]
async fn every_official_client_authenticates_without_tls_far_west_of_utc() -> anyhow::Result<()> {
    let servers = Servers::start("sign-in", Transport::Plaintext).await?;
    let clients = Client::GRPC.into_iter().chain(Client::REMOTING);
    check_clients(&servers, clients, FAR_WEST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_official_client_authenticates_with_tls_far_east_of_utc() -> anyhow::Result<()> {
    let servers = Servers::start("sign-in-tls", Transport::Tls).await?;
    // The Go remoting client does not support TLS.
    let clients = Client::GRPC.into_iter().chain([Client::RemotingJava, Client::RemotingJava4]);
    check_clients(&servers, clients, FAR_EAST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_reaches_a_requester_who_is_another_user() -> anyhow::Result<()> {
    let servers = Servers::start("sign-in-replies", Transport::Plaintext).await?;
    servers.create_user("requester", &["--resources Topic:orders* --actions Pub"]).await?;
    let responder_policies = [
        "--resources Topic:orders*,Group:app* --actions Sub",
        "--resources Topic:DefaultCluster_REPLY_TOPIC --actions Pub",
    ];
    servers.create_user("responder", &responder_policies).await?;
    let checks = Client::REMOTING.map(|client| check_request_reply(client, &servers));
    try_join_all(checks).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn mqadmin_manages_users_and_policies() -> anyhow::Result<()> {
    let servers = Servers::start("mqadmin-users", Transport::Plaintext).await?;
    let driver = servers.driver(Client::RemotingJava, "UTC")?;
    // Followers apply a change shortly after the leader, so the checks poll.
    let wait_for_listing = async |line: &str, text: &str, expected: bool| {
        eventually(line, EVENT_TIMEOUT, async || {
            let printed = mqadmin(&driver, "admin", line).await?;
            ensure!(printed.contains(text) == expected, "{printed}");
            Ok(())
        })
        .await
    };
    let wait_for_send_outcome = async |expected: bool| {
        eventually("the policy to take effect", EVENT_TIMEOUT, async || {
            let sent = driver.send("producer", "orders", &["signed"], json!({})).await;
            ensure!(sent.is_ok() == expected, "{sent:?}");
            Ok(())
        })
        .await
    };

    wait_for_listing("listUser", "\nadmin ", true).await?;
    mqadmin(&driver, "admin", &format!("createUser -u app -p {SECRET}")).await?;
    wait_for_listing("listUser", "\napp ", true).await?;
    let grant = "createAcl -s User:app -r Topic:orders -a Pub -d Allow";
    ensure!(mqadmin(&driver, "app", grant).await.is_err(), "a user granted itself a policy");
    mqadmin(&driver, "admin", grant).await?;
    wait_for_listing("getAcl -s User:app", "Topic:orders", true).await?;
    driver.producer("producer", "orders", servers.user("app", SECRET)).await?;
    wait_for_send_outcome(true).await?;

    servers.raftmq("policy create app --resources Topic:other --actions Pub").await?;
    servers
        .raftmq("policy create app --resources Topic:orders --actions Sub --decision deny")
        .await?;
    wait_for_listing("getAcl -s User:app", "Deny", true).await?;
    mqadmin(&driver, "admin", "deleteAcl -s User:app").await?;
    wait_for_listing("getAcl -s User:app", "Topic:", false).await?;
    wait_for_send_outcome(false).await?;
    let one_change = r#""removed":["Topic:orders","Topic:other"]"#;
    let logs: Vec<_> =
        (0..3).map(|node| servers.cluster.broker_log(node)).collect::<Result<_, _>>()?;
    ensure!(logs.concat().contains(one_change), "no node has logged {one_change}");
    mqadmin(&driver, "admin", "deleteUser -u app").await?;
    wait_for_listing("listUser", "\napp ", false).await
}

/// Runs an `mqadmin` command against the whole cluster, and returns its output.
async fn mqadmin(driver: &Driver, user: &str, line: &str) -> anyhow::Result<String> {
    let args: Vec<_> = line.split(' ').chain(["-c", "DefaultCluster"]).collect();
    let command = json!({ "args": args, "access_key": user, "secret_key": SECRET });
    let response = driver.request("mqadmin", "mqadmin", command).await?;
    response["printed"].as_str().map(str::to_owned).context("mqadmin printed nothing")
}

async fn check_clients(
    servers: &Servers,
    clients: impl Iterator<Item = Client>,
    time_zone: &str,
) -> anyhow::Result<()> {
    servers.create_user("app", &["--resources Topic:orders,Group:app* --actions Pub,Sub"]).await?;
    let checks = clients.map(async |client| {
        let error = check_authentication(client, servers, time_zone).await.err()?;
        Some(format!("{}: {error:#}", client.name()))
    });
    let errors: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Checks that `client` can send and receive with valid credentials, and cannot send with a wrong
/// secret key.
async fn check_authentication(
    client: Client,
    servers: &Servers,
    time_zone: &str,
) -> anyhow::Result<()> {
    // All members of a consumer group must use the same protocol.
    let group = format!("app-{}", client.name());
    servers.raftmq(&format!("group create {group}")).await?;
    let driver = servers.driver(client, time_zone)?;
    let user = servers.user("app", SECRET);
    let mut attempt = 0;
    // Retry, because on a busy machine a Java client takes longer to load its classes than its
    // request timeout allows.
    eventually("a first message", EVENT_TIMEOUT, async || {
        attempt += 1;
        send(&driver, &format!("producer-{attempt}"), &user).await
    })
    .await?;
    driver.consumer("consumer", &group, "orders", user.clone()).await?;
    driver.wait_for_events("consumer", 1).await?;

    let guessed = send(&driver, "stranger", &servers.user("app", "a guess")).await;
    ensure!(guessed.is_err(), "the client sent with a wrong secret key");
    Ok(())
}

async fn check_request_reply(client: Client, servers: &Servers) -> anyhow::Result<()> {
    let topic = format!("orders-{}", client.name());
    let group = format!("app-{}", client.name());
    servers.raftmq(&format!("topic create {topic}")).await?;
    servers.raftmq(&format!("group create {group}")).await?;
    let driver = servers.driver(client, "UTC")?;
    let mut responder = servers.user("responder", SECRET);
    responder["replies"] = true.into();
    driver.consumer("responder", &group, &topic, responder).await.context(client.name())?;
    driver.producer("requester", &topic, servers.user("requester", SECRET)).await?;
    // A request times out if the responder has not been assigned its queues yet.
    let response = eventually(client.name(), EVENT_TIMEOUT, async || {
        driver.send("requester", &topic, &["question"], json!({ "how": "request" })).await
    })
    .await?;
    ensure!(response["reply"] == "answer to question", "{}: {response}", client.name());
    Ok(())
}

async fn send(driver: &Driver, producer: &str, user: &Value) -> anyhow::Result<()> {
    driver.producer(producer, "orders", user.clone()).await?;
    driver.send(producer, "orders", &["signed"], json!({})).await.map(drop)
}

/// The only kind of connection that the servers accept.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Plaintext,
    Tls,
}

/// A cluster with access control, the super user `admin` and the topic `orders`.
struct Servers {
    cluster: Cluster,
    directory: PathBuf,
    transport: Transport,
    /// The TLS settings of admin commands.
    cli_environment: Vec<(String, String)>,
}

impl Servers {
    async fn start(name: &str, transport: Transport) -> anyhow::Result<Self> {
        let directory = paths::scratch(name)?;
        let authority = Authority::new()?;
        std::fs::write(directory.join("ca.crt"), authority.root_certificate()?.certificate)?;
        let environment = |name: &str, issued: IssuedCertificate| {
            let certificate = format!("{name}.crt");
            let key = format!("{name}.key");
            std::fs::write(directory.join(&certificate), issued.certificate)?;
            std::fs::write(directory.join(&key), issued.key)?;
            let path = |file: &str| directory.join(file).display().to_string();
            let variables = match transport {
                Transport::Plaintext => vec![("RAFTMQ_TLS", "off".to_owned())],
                Transport::Tls => vec![
                    ("RAFTMQ_TLS_CA", path("ca.crt")),
                    ("RAFTMQ_TLS_CERTIFICATE", path(&certificate)),
                    ("RAFTMQ_TLS_KEY", path(&key)),
                    ("RAFTMQ_ALLOW_PLAINTEXT", "none".to_owned()),
                ],
            };
            let variables = variables.into_iter().map(|(name, text)| (name.to_owned(), text));
            anyhow::Ok(variables.collect::<Vec<_>>())
        };
        let mut sites = HashMap::new();
        for name in ["namesrv-1", "broker-1", "broker-2", "broker-3"] {
            let site = ServerPlacement::loopback(&directory, name);
            let hosts = [site.host.to_string()];
            let issued = match name {
                "namesrv-1" => authority.issue_name_server(&hosts)?,
                _ => authority.issue_broker(&hosts)?,
            };
            sites.insert(name, ServerPlacement { environment: environment(name, issued)?, ..site });
        }
        let cli_environment = environment("operator", authority.issue_operator("operator")?)?;
        let bootstrap_user = format!("--bootstrap-user=admin:{SECRET}");
        // A stall of the machine must not replace the leader.
        let min = "--election-timeout-min=3s";
        let max = "--election-timeout-max=4s";
        let options = ["--require-auth=true", &bootstrap_user, min, max];
        let site_for = |name: &str| sites[name].clone();
        let cluster =
            Cluster::start_at(&directory, ClusterSize::default(), &options, site_for).await?;
        let servers = Self { cluster, directory, transport, cli_environment };
        servers.raftmq("topic create orders").await?;
        Ok(servers)
    }

    async fn create_user(&self, name: &str, policies: &[&str]) -> anyhow::Result<()> {
        self.raftmq(&format!("user create {name} --secret-key {SECRET}")).await?;
        for policy in policies {
            self.raftmq(&format!("policy create {name} {policy}")).await?;
        }
        Ok(())
    }

    /// Runs an admin command until it succeeds, because a node learns about the first user shortly
    /// after it becomes ready.
    async fn raftmq(&self, command: &str) -> anyhow::Result<()> {
        eventually(command, EVENT_TIMEOUT, async || {
            let output = paths::command()?
                .args(command.split(' '))
                .envs(self.cli_environment.iter().cloned())
                .env("RAFTMQ_ADMIN", self.cluster.admin_addresses().join(","))
                .env("RAFTMQ_ACCESS_KEY", "admin")
                .env("RAFTMQ_SECRET_KEY", SECRET)
                .output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        })
        .await
    }

    /// Builds and starts a driver that trusts the cluster's CA.
    fn driver(&self, client: Client, time_zone: &str) -> anyhow::Result<Driver> {
        client.build()?;
        let ca = self.directory.join("ca.crt").display().to_string();
        let environment =
            [("TZ", time_zone), ("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", &ca), ("SSL_CERT_FILE", &ca)];
        let directory = self.directory.join(client.name());
        Driver::start_with(client, &self.cluster.endpoint(), &directory, &environment)
    }

    /// Returns the driver parameters of a producer or consumer.
    fn user(&self, access_key: &str, secret_key: &str) -> Value {
        let tls = self.transport == Transport::Tls;
        json!({ "access_key": access_key, "secret_key": secret_key, "tls": tls })
    }
}
