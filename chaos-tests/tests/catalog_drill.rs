//! A failure drill that kills and partitions the catalog owner while topics and users change.
//!
//! The owner has three nodes, and two more broker groups have one each. During every fault, those
//! two must acknowledge each send, and a change must succeed or fail without hanging. Afterwards
//! all broker groups must have the same definitions, including every acknowledged change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Output;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use raftmq_chaos_tests::launch::{self, Server};
use raftmq_chaos_tests::net::{Link, Proxy};
use raftmq_chaos_tests::process::Logs;
use raftmq_chaos_tests::{eventually_blocking, paths};
use serde_json::Value;

const PORT: u16 = 28701;
const TIMEOUT: Duration = Duration::from_secs(90);
/// The nodes, each named after its broker group and its ID. Broker group `a` owns the catalog.
const NODES: [&str; 5] = ["a1", "a2", "a3", "b1", "c1"];

struct Drill {
    directory: PathBuf,
    proxy: Proxy,
    name_server: String,
    /// The host of each node, and the address at which the proxy serves its peer port.
    addresses: BTreeMap<&'static str, (Ipv4Addr, String)>,
}

/// Whether each topic or user must exist, by command and name. One with an unknown outcome is absent.
type Expected = BTreeMap<(&'static str, String), bool>;

impl Drill {
    fn start(&self, node: &str) -> Result<Server> {
        let (broker_group, id) = node.split_at(1);
        let peers = self.addresses.iter().filter(|(peer, _)| peer.starts_with(broker_group));
        let members: Vec<_> = (1..).zip(peers.map(|(_, (_, address))| address.clone())).collect();
        let host = self.addresses[node].0.to_string();
        let mut command = paths::command()?;
        command.args(launch::broker_args(
            id.parse()?,
            &self.directory.join(node),
            &host,
            PORT,
            &members,
            &self.name_server,
        ));
        command.args(["--tls=off", "--broker-group", broker_group]);
        let mut server = Server::default();
        let pid = server.start(node, Logs::named(node, &self.directory), command)?;
        self.proxy.host_proxy(node).register_process(pid);
        Ok(server)
    }

    fn cli(&self, node: &str, line: &str) -> Result<Output> {
        let host = self.addresses[node].0;
        let mut command = paths::command()?;
        command.env("RAFTMQ_ENDPOINT", format!("{host}:{PORT}"));
        command.env("RAFTMQ_ADMIN", format!("{host}:{}", PORT + 2));
        Ok(command.args(line.split(' ')).arg("--output=json").output()?)
    }

    fn query(&self, node: &str, line: &str) -> Result<Value> {
        let output = self.cli(node, line)?;
        ensure!(
            output.status.success(),
            "{line} on {node}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Creates and deletes topics and users through `node`, and reports each outcome until the
    /// receiver is dropped. An error is the text that the command printed.
    fn change(&self, node: &str, outcomes: &mpsc::Sender<Result<(), String>>) -> Result<Expected> {
        let mut expected = Expected::new();
        for number in 0.. {
            let kind = if number % 2 == 0 { "topic" } else { "user" };
            let existing = expected.iter().find(|((other, _), exists)| *other == kind && **exists);
            let deleted = existing.filter(|_| number % 3 == 0).map(|((_, name), _)| name.clone());
            let name = deleted.clone().unwrap_or(format!("{node}-{number}"));
            let line = match (kind, &deleted) {
                (_, None) => format!("{kind} create {name}"),
                ("topic", Some(_)) => format!("topic delete {name} --execute"),
                (_, Some(_)) => format!("user delete {name}"),
            };
            let output = self.cli(node, &line)?;
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            let is_stored = output.status.success() || error.contains("the change is stored");
            expected.remove(&(kind, name.clone()));
            expected.extend(is_stored.then_some(((kind, name), deleted.is_none())));
            self.query(node, "message send steady x")?;
            if outcomes.send(if is_stored { Ok(()) } else { Err(error) }).is_err() {
                break;
            }
        }
        Ok(expected)
    }

    fn inject_faults(
        &self,
        owner: &mut [Server],
        outcomes: mpsc::Receiver<Result<(), String>>,
    ) -> Result<()> {
        let wait_for = |description: &str, is_expected: fn(&Result<(), String>) -> bool| {
            outcomes.try_iter().for_each(drop);
            let mut count = 0;
            eventually_blocking(description, TIMEOUT, || {
                count += outcomes.try_iter().filter(is_expected).count();
                // Two outcomes may belong to requests from before the fault.
                (count >= 4).then_some(()).ok_or("too few such outcomes")
            })
        };
        let names_owner: fn(&Result<(), String>) -> bool = |outcome| {
            outcome.as_ref().is_err_and(|error| error.contains("its owner, broker group a,"))
        };

        wait_for("changes succeed", Result::is_ok)?;
        let leader = eventually_blocking("the owner has a leader", TIMEOUT, || {
            let id = self.query("a1", "cluster status")?["leader_id"].as_u64();
            id.and_then(|id| id.checked_sub(1)).context("no leader")
        })?;
        owner[leader as usize].kill()?;
        wait_for("changes succeed after a failover", Result::is_ok)?;

        let pairs = NODES[..3].iter().flat_map(|from| NODES[3..].iter().map(move |to| (from, to)));
        let links: Vec<_> =
            pairs.flat_map(|(from, to)| [Link::new(from, to), Link::new(to, from)]).collect();
        self.proxy.links().cut(&links)?;
        wait_for("changes name the partitioned owner", names_owner)?;
        self.proxy.links().heal();
        wait_for("changes succeed after the partition", Result::is_ok)?;

        Server::kill_all(owner.iter_mut())?;
        wait_for("changes name the dead owner", names_owner)?;
        for (server, node) in owner.iter_mut().zip(NODES) {
            *server = self.start(node)?;
        }
        wait_for("changes succeed after the restart", Result::is_ok)
    }

    fn definitions(&self, node: &str) -> Result<BTreeSet<(&'static str, String)>> {
        let mut found = BTreeSet::new();
        for kind in ["topic", "user"] {
            let listed = self.query(node, &format!("{kind} list --broker-group {}", &node[..1]))?;
            let items = listed[format!("{kind}s")].as_array().context("no list")?.iter();
            found.extend(items.filter_map(|item| Some((kind, item["name"].as_str()?.to_owned()))));
        }
        Ok(found)
    }
}

#[test]
fn acknowledged_changes_survive_crashes_and_partitions_of_the_owner() -> Result<()> {
    let directory = paths::scratch("catalog-drill")?;
    let host = launch::unique_host().to_string();
    let mut command = paths::command()?;
    command.args(launch::name_server_args(&host, PORT)).arg("--tls=off");
    let mut name_server = Server::default();
    name_server.start("namesrv", Logs::named("namesrv", &directory), command)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    let proxy = Proxy::start(&NODES, 1)?;
    let mut addresses = BTreeMap::new();
    for node in NODES {
        let host = launch::unique_host();
        let port = proxy.host_proxy(node).open(host, PORT + 1)?;
        addresses.insert(node, (host, format!("{host}:{port}")));
    }
    let drill = &Drill { directory, proxy, name_server: format!("{host}:{PORT}"), addresses };

    let mut owner = [drill.start("a1")?, drill.start("a2")?, drill.start("a3")?];
    eventually_blocking("the cluster is founded", TIMEOUT, || {
        drill.query("a1", "topic create steady")
    })?;
    drill.query("a1", "user create root --super")?;
    let _others = [drill.start("b1")?, drill.start("c1")?];
    eventually_blocking("the broker groups join", TIMEOUT, || {
        drill.query("a1", "topic move steady --to a,b,c --execute")
    })?;
    for node in &NODES[3..] {
        eventually_blocking("the broker group has the topic", TIMEOUT, || {
            drill.query(node, "message send steady x")
        })?;
    }

    let (sender, outcomes) = mpsc::channel();
    let expected = std::thread::scope(|scope| {
        let sender = &sender;
        let operators = ["b1", "c1"].map(|node| scope.spawn(move || drill.change(node, sender)));
        let injected = drill.inject_faults(&mut owner, outcomes);
        let mut expected = Expected::new();
        for operator in operators {
            expected.extend(operator.join().expect("the operator does not panic")?);
        }
        injected.map(|()| expected)
    })?;

    let found = eventually_blocking("the broker groups converge", TIMEOUT, || {
        let found = drill.definitions("a1")?;
        ensure!(
            found == drill.definitions("b1")? && found == drill.definitions("c1")?,
            "they differ"
        );
        Ok(found)
    })?;
    for (item, exists) in &expected {
        ensure!(found.contains(item) == *exists, "the acknowledged change of {item:?} is lost");
    }
    ensure!(expected.values().any(|exists| !exists), "no deletion was acknowledged");
    Ok(())
}
