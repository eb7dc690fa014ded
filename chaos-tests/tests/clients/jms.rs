//! Tests with AMQP 1.0 clients, and with the Python remoting client. The scenarios and their assertions are in the programs that
//! `clients/README.md` lists. Each test starts a cluster, runs one program against it, and kills
//! and restarts nodes when the program requests it.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use libtest_mimic::Trial;
use raftmq_chaos_tests::driver;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::paths;
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_transport::Authority;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::BROKER_OPTIONS;
use crate::moves::{self, Mover};

const PROGRAM_TIMEOUT: Duration = Duration::from_secs(600);
const AUTO_CREATE: &str = "--auto-create-topics=true";
const ADMIN_SECRET: &str = "long-secret-key";
const ONE_NODE: ClusterSize = ClusterSize { name_servers: 1, brokers: 1 };

/// The cluster that a test needs.
#[derive(Clone, Copy)]
enum Setup {
    OneNode,
    ThreeNodes,
    /// Three nodes with the default election timeouts.
    Failover,
    TwoBrokerGroups,
    /// One node that requires authentication and has a certificate.
    Secure,
}

/// Returns the tests. The job `jms` of `make extended` runs the ignored ones.
pub fn trials() -> Vec<Trial> {
    vec![
        trial("scenarios", Setup::ThreeNodes, "jms", None),
        trial("failover", Setup::Failover, "jms", Some("Failover.")),
        trial("broker_groups", Setup::TwoBrokerGroups, "jms", Some("BrokerGroups.")),
        trial("security", Setup::Secure, "jms", Some("Security.")),
        trial("python", Setup::OneNode, "amqp-python", None),
        trial("go", Setup::OneNode, "amqp-go", None),
        Trial::test("classic-python_pulls_and_retries", || {
            let result = run("classic-python", Setup::ThreeNodes, "classic-python", None);
            result.map_err(|error| format!("{error:#}").into())
        })
        // The package has a library only for this architecture.
        .with_ignored_flag(!cfg!(target_arch = "x86_64")),
        Trial::test("classic-node_retries_exactly_the_failed_messages", || {
            let result = run("classic-node", Setup::ThreeNodes, "classic-node", None);
            result.map_err(|error| format!("{error:#}").into())
        })
        // The program counts deliveries, which a move may repeat.
        .with_ignored_flag(moves::is_enabled()),
        trial("joram", Setup::ThreeNodes, "joram", None).with_ignored_flag(true),
        trial("drill", Setup::Failover, "jms", Some("Drill.")).with_ignored_flag(true),
    ]
}

fn trial(
    name: &'static str,
    setup: Setup,
    program: &'static str,
    filter: Option<&'static str>,
) -> Trial {
    Trial::test(format!("jms::{name}"), move || {
        run(name, setup, program, filter).map_err(|error| format!("{error:#}").into())
    })
}

#[tokio::main(flavor = "current_thread")]
async fn run(name: &str, setup: Setup, program: &str, filter: Option<&str>) -> Result<()> {
    driver::build_program(program)?;
    let directory = paths::scratch(&format!("jms-{name}"))?;
    let mut command = driver::program_command("run", program)?;
    let (mut cluster, mover) = Box::pin(start_cluster(setup, &directory, &mut command)).await?;
    // The failover scenarios kill the nodes to which they connect, which must be replicas.
    let addresses = if mover.is_some() && !matches!(setup, Setup::Failover) {
        cluster.broker_groups().map(|nodes| nodes.client_addresses().swap_remove(0)).collect()
    } else {
        cluster.client_addresses()
    };
    let control = TcpListener::bind("127.0.0.1:0").await?;
    command
        .args(filter)
        .current_dir(&directory)
        .env("AMQP_ADDRESSES", addresses.join(","))
        .env("CONTROL_PORT", control.local_addr()?.port().to_string())
        .env("SERVER_BINARY", paths::binary()?)
        .env("RAFTMQ_ENDPOINT", cluster.endpoint())
        // The user's profiles may refer to another cluster.
        .env("XDG_CONFIG_HOME", "/nonexistent")
        .env_remove("RAFTMQ_PROFILE");
    let mut process = Process::start(program, &directory, command)?;
    let exit = tokio::select! {
        exit = process.wait_for_exit(PROGRAM_TIMEOUT) => exit,
        Err(error) = Box::pin(serve_control(&control, &mut cluster)) => Err(error),
    };
    let output = process.stdout()?;
    print!("{output}");
    for index in 0..cluster.broker_group_count() {
        cluster.broker_group_mut(index).ensure_alive()?;
    }
    let failures: Vec<_> = output.lines().filter(|line| line.starts_with("FAIL")).collect();
    ensure!(exit?.success(), "{}\n{}", failures.join("\n"), process.log_tail());
    if let Some(mover) = mover {
        Box::pin(mover.finish()).await?;
    }
    if cluster.size() > 1 {
        cluster.wait_for_convergence().await?;
    }
    Ok(())
}

/// Starts a cluster, and sets the variables of `program` that only this setup has.
async fn start_cluster(
    setup: Setup,
    directory: &Path,
    program: &mut Command,
) -> Result<(Cluster, Option<Mover>)> {
    let stable = [BROKER_OPTIONS.as_slice(), &[AUTO_CREATE]].concat();
    let (size, options) = match setup {
        Setup::Secure => return Ok((start_secure(directory, program).await?, None)),
        Setup::OneNode | Setup::TwoBrokerGroups => (ONE_NODE, stable),
        Setup::ThreeNodes => (ClusterSize::default(), stable),
        Setup::Failover => (ClusterSize::default(), vec![AUTO_CREATE]),
    };
    let site_for = |name: &str| ServerPlacement::loopback(directory, name);
    let mut cluster = Cluster::start_at(directory, size, &options, site_for).await?;
    // After this change, the first broker group has founded the cluster and registered its route.
    cluster.create_topics_and_groups(&["first".to_owned()], &[]).await?;
    let mut mover = None;
    if matches!(setup, Setup::TwoBrokerGroups) {
        cluster.add_broker_group(directory, "broker-b", 1, &options).await?;
        program.env("AMQP_SECOND_GROUP", &cluster.broker_group(1).client_addresses()[0]);
    } else if moves::is_enabled() {
        mover = Some(Mover::start(&mut cluster, directory, &options).await?);
    }
    Ok((cluster, mover))
}

async fn start_secure(directory: &Path, program: &mut Command) -> Result<Cluster> {
    let broker = ServerPlacement::loopback(directory, "broker-1");
    let authority = Authority::new()?;
    let issued = authority.issue_broker(&[broker.host.to_string()])?;
    std::fs::write(directory.join("ca.crt"), authority.root_certificate()?.certificate)?;
    std::fs::write(directory.join("broker.crt"), issued.certificate)?;
    std::fs::write(directory.join("broker.key"), issued.key)?;
    let certificate = format!("--tls-certificate={}/broker.crt", directory.display());
    let key = format!("--tls-key={}/broker.key", directory.display());
    let user = format!("--bootstrap-user=admin:{ADMIN_SECRET}");
    let options = ["--require-auth=true", &user, &certificate, &key];
    let site_for = |name: &str| match name {
        "broker-1" => broker.clone(),
        _ => ServerPlacement::loopback(directory, name),
    };
    let cluster = Cluster::start_at(directory, ONE_NODE, &options, site_for).await?;
    program
        .env("AMQP_CA", directory.join("ca.crt"))
        .env("RAFTMQ_ADMIN", cluster.admin_addresses().join(","))
        .env("RAFTMQ_ACCESS_KEY", "admin")
        .env("RAFTMQ_SECRET_KEY", ADMIN_SECRET);
    Ok(cluster)
}

/// Executes one request of the program per connection, until a request fails.
async fn serve_control(listener: &TcpListener, cluster: &mut Cluster) -> Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        let mut request = String::new();
        stream.read_to_string(&mut request).await?;
        let response = execute(&request, cluster).await?;
        stream.write_all(response.as_bytes()).await?;
    }
}

async fn execute(request: &str, cluster: &mut Cluster) -> Result<String> {
    match request.split_once(' ').unwrap_or((request, "")) {
        ("leader", _) => return Ok(cluster.wait_for_leader().await?.to_string()),
        ("unconsumed", group) => return Ok(cluster.unconsumed(group).await?.to_string()),
        ("kill", node) => {
            // A restart must not hide that the node has crashed.
            cluster.ensure_alive()?;
            cluster.kill(node.parse()?)?;
        }
        ("restart", node) => {
            cluster.restart(node.parse()?)?;
            cluster.wait_for_all_caught_up().await?;
        }
        _ => bail!("unknown control request {request:?}"),
    }
    Ok(String::new())
}
