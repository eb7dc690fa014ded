//! A network with one namespace per server, in which the kernel drops packets.
//!
//! Unlike the proxied network, it exercises TCP's own retransmissions and backoff. A child process
//! holds each namespace and exits with the harness, so nothing outlives a run.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};

use crate::site::enter_namespace;

/// The start of 198.18.0.0/15, which RFC 2544 reserves for tests.
const FIRST_ADDRESS: u32 = u32::from_be_bytes([198, 18, 0, 0]);
const SUBNET_SIZE: u32 = 16;
const SUBNET_COUNT: u32 = 8192;

/// A network namespace.
struct Namespace(Child);

impl Namespace {
    fn create() -> anyhow::Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo && exec cat"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut namespace = Self(command.spawn().context("failed to run unshare (util-linux)")?);
        let stdout = namespace.0.stdout.as_mut().expect("stdout is piped");
        stdout.read_exact(&mut [0]).context("only root can create a network namespace")?;
        Ok(namespace)
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        shell(enter_namespace(self.0.id()).arg("sh"), script)
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        // Waiting closes the standard input, which ends the process.
        let _ = self.0.wait();
    }
}

fn shell(sh: &mut Command, script: &str) -> anyhow::Result<String> {
    let output = sh.args(["-ec", script]).output()?;
    ensure!(
        output.status.success(),
        "`{script}` failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The namespaces of the servers, and a bridge that connects them to each other and to the harness.
pub struct Namespaces {
    hosts: BTreeMap<String, (Namespace, Ipv4Addr)>,
    _bridge: Namespace,
}

impl Namespaces {
    /// Creates a namespace for each of at most 13 `hosts`.
    ///
    /// # Errors
    /// Fails without root, `ip` or `nft`.
    pub fn create(hosts: &[String]) -> anyhow::Result<Self> {
        let bridge = Namespace::create()?;
        let pid = bridge.0.id();
        let address =
            |number| Ipv4Addr::from(FIRST_ADDRESS + pid % SUBNET_COUNT * SUBNET_SIZE + number);
        let connect = |number| {
            format!(
                "ip link add chaos{pid} type veth peer name port{number} netns {pid}; \
                 ip address add {}/28 dev chaos{pid}; ip link set chaos{pid} up; \
                 nsenter --net --target={pid} ip link set port{number} master switch up",
                address(number)
            )
        };
        bridge.run("nft list tables; ip link add switch up type bridge")?;
        shell(&mut Command::new("sh"), &connect(1))?;
        let mut created = BTreeMap::new();
        for (number, host) in (2..).zip(hosts) {
            let namespace = Namespace::create()?;
            namespace.run(&format!("ip link set lo up; {}", connect(number)))?;
            created.insert(host.clone(), (namespace, address(number)));
        }
        Ok(Self { hosts: created, _bridge: bridge })
    }

    /// Returns the process that holds the namespace of `host`, and the address of that host.
    pub fn locate(&self, host: &str) -> (u32, Ipv4Addr) {
        let (namespace, address) = &self.hosts[host];
        (namespace.0.id(), *address)
    }

    /// Silently drops the packets from one host to another that match an nftables `condition`.
    pub fn drop_packets(&self, from: &str, to: &str, condition: &str) -> anyhow::Result<()> {
        let rule = format!("ip saddr {} {condition} counter drop", self.locate(from).1);
        let table = format!(
            "table ip chaos {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}"
        );
        self.hosts[to].0.run(&format!("nft '{table}'")).map(drop)
    }

    /// Removes all rules, and returns the number of packets that they have dropped.
    pub fn heal(&self) -> anyhow::Result<u64> {
        let mut count = 0;
        for (namespace, _) in self.hosts.values() {
            let rules = namespace.run("nft list ruleset; nft flush ruleset")?;
            for counter in rules.split("counter packets ").skip(1) {
                count += counter.split(' ').next().unwrap_or_default().parse::<u64>()?;
            }
        }
        Ok(count)
    }
}
