//! Membership tests with real processes: nodes are added, removed, replaced, duplicated, moved to
//! new addresses, and killed during these changes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::{Duration, Instant};

use raftmq_client::{Route, probe};
use raftmq_proto::remoting::{Frame, codes};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Node, NodeExt, OutputExt, command, eventually, spawn};

#[test]
fn second_process_with_the_id_of_a_live_node_exits() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let stray = cluster.add_with_same_id(leader);
    cluster.run(stray);
    let exit = cluster.nodes[stray].wait_for_exit();
    assert_eq!(exit, Some(2));
    let log = cluster.nodes[stray].log();
    let address = cluster.nodes[leader].peer();
    let id = cluster.nodes[leader].id;
    assert!(log.contains(&format!("node id {id} is taken by the node at {address}")), "{log}");
    for node in 0..3 {
        cluster.send(node);
    }
    assert_eq!(cluster.voters(), [1, 2, 3]);
}

#[test]
fn second_process_with_a_copied_data_directory_exits() {
    assert_copy_exits(Cluster::start(3), &[1, 2, 3]);
}

#[test]
fn copy_of_the_only_node_exits() {
    assert_copy_exits(Cluster::start(1), &[1]);
}

/// Starts a copy of a follower, or of the only node, and asserts that the copy exits.
fn assert_copy_exits(mut cluster: Cluster, voters: &[u64]) {
    let victim = if voters.len() == 1 { 0 } else { cluster.follower() };
    let copy = cluster.add_with_same_id(victim);
    cluster.nodes[victim].stop();
    let copied = Command::new("cp")
        .args(["-r", "--"])
        .args([
            &cluster.nodes[victim].site.data_directory,
            &cluster.nodes[copy].site.data_directory,
        ])
        .status();
    assert!(copied.unwrap().success());
    cluster.run(victim);
    cluster.wait_for_voters(voters);
    cluster.run(copy);
    assert_eq!(cluster.nodes[copy].wait_for_exit(), Some(2));
    let id = cluster.nodes[victim].id;
    let member = cluster.status_of_member(cluster.leader(), id).unwrap();
    assert_eq!(member["peer_address"], cluster.nodes[victim].peer());
}

#[test]
fn paused_process_keeps_its_node_id() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.follower();
    cluster.nodes[victim].signal("STOP");
    let stray = cluster.add_with_same_id(victim);
    cluster.run(stray);
    eventually("the second process logs why it is waiting", || {
        cluster.nodes[stray].log().contains("accepts connections at").then_some(())
    });
    cluster.nodes[victim].signal("CONT");
    assert_eq!(cluster.nodes[stray].wait_for_exit(), Some(2));
    cluster.wait_for_voters(&[1, 2, 3]);
}

#[test]
fn lost_node_rejoins_automatically_with_a_new_disk_and_address() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.follower();
    cluster.send(0);
    cluster.nodes[victim].kill();
    let successor = cluster.add_with_same_id(victim);
    cluster.run(successor);
    cluster.wait_for_voters(&[1, 2, 3]);
    cluster.send(successor);
    assert!(cluster.nodes[successor].log().contains("to admit this node"));
    let address = format!("address={} ", cluster.nodes[successor].peer());
    eventually("the outage ends at the new address", || {
        let log = cluster.nodes[cluster.leader()].log();
        let ended = log.lines().rfind(|line| line.contains("peer is reachable again"))?;
        ended.contains(&address).then_some(())
    });
    // The successor votes: without it, there would be no quorum after this kill.
    let other = (0..3).find(|node| *node != victim && *node != cluster.leader()).unwrap();
    cluster.nodes[other].kill();
    cluster.send(successor);

    // The replaced node returns, and must not rejoin.
    cluster.run(victim);
    assert_eq!(cluster.nodes[victim].wait_for_exit(), Some(2));
}

#[test]
fn queue_lock_survives_a_brief_pause_of_the_node_of_its_holder() {
    /// Returns the number of queues that were locked, or `None` if the request failed.
    fn read_locked(connection: &mut TcpStream) -> Option<usize> {
        let mut length = [0; 4];
        connection.read_exact(&mut length).unwrap();
        let mut bytes = vec![0; u32::from_be_bytes(length) as usize];
        connection.read_exact(&mut bytes).unwrap();
        let body: Value =
            serde_json::from_slice(&Frame::decode(bytes.into()).unwrap().body).ok()?;
        Some(body["lockOKMQSet"].as_array()?.len())
    }

    let cluster = Cluster::start(3);
    let mut attempt = 0;
    // The lock does move if a slow machine prolongs the pause until the node is unreachable.
    eventually("a second process with the same client ID does not get the lock", || {
        attempt += 1;
        cluster.ok(&format!("group create g{attempt}"));
        let queue = json!({ "topic": "t", "brokerName": "broker-a", "queueId": 0 });
        let lock =
            json!({ "consumerGroup": format!("g{attempt}"), "clientId": "id", "mqSet": [queue] });
        let request_lock = |node: &Node| {
            let mut connection = TcpStream::connect(node.client()).unwrap();
            let request = Frame::request(codes::LOCK_BATCH_MQ).with_body(lock.to_string());
            connection.write_all(&request.encode()).unwrap();
            connection
        };
        let leader = cluster.leader();
        let [leader, follower] = [leader, (leader + 1) % 3].map(|node| &cluster.nodes[node]);
        let mut holder = request_lock(follower);
        read_locked(&mut holder).filter(|locked| *locked == 1)?;
        follower.signal("STOP");
        let locked = read_locked(&mut request_lock(leader));
        follower.signal("CONT");
        (locked? == 0).then_some(())
    });
}

#[test]
fn a_group_grows_and_shrinks_under_load() {
    let mut cluster = Cluster::start(3);
    cluster.ok("topic create load");
    let load = cluster.load(0, 12);
    for id in [4, 5] {
        cluster.run_new(id);
    }
    cluster.wait_for_voters(&[1, 2, 3, 4, 5]);
    // Make node 2 the leader and remove it first, which forces a leadership transfer. The load is
    // sent to node 1, which stays.
    cluster.ok("cluster transfer-leader --to 2");
    cluster.ok("cluster remove-node 2 3 --execute");
    assert_eq!(cluster.voters(), [1, 4, 5]);
    let report: Value = serde_json::from_slice(&load.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(report["errors"], 0, "{report}");
    assert!(report["messages"].as_u64().unwrap() > 100, "{report}");

    // A removed node reports its removal, and still serves the clients that are connected to it.
    eventually("node 2 reports its removal", || {
        let status = cluster.status_of(1)?;
        let warns =
            status["problems"].to_string().contains("node 2 was removed from the broker group");
        (status["membership"] == "NONE" && warns).then_some(())
    });
    cluster.send(1);
    let term = || eventually("node 1 responds", || cluster.status_of(0))["term"].clone();
    let is_stable = |_| {
        let before = term();
        std::thread::sleep(Duration::from_secs(2));
        term() == before
    };
    // A stall of the machine can cause one election, but a removed node would keep causing them.
    assert!((0..3).any(is_stable), "removed nodes must not cause elections");

    // The removed node also forwards requests to the next leader.
    let changes = || cluster.nodes[1].counter("raftmq_leader_changes_total");
    let before = changes();
    let next = if cluster.nodes[cluster.leader()].id == 4 { 5 } else { 4 };
    cluster.ok(&format!("cluster transfer-leader --to {next}"));
    eventually("node 2 learns of the next leader", || (changes() > before).then_some(()));
}

#[test]
fn removal_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = Cluster::start(3);
    let victim = cluster.follower();
    let dead = cluster.nodes[victim].id;
    let leader = cluster.nodes[cluster.leader()].id;
    let other = 6 - dead - leader;
    cluster.nodes[victim].kill();
    let rejected = cluster.cli(&format!("cluster remove-node {other} --execute"));
    assert_eq!(rejected.code(), 1);
    let stderr = rejected.err();
    assert!(stderr.contains(&format!("node {dead} is unreachable")), "{stderr}");
    assert_eq!(cluster.voters(), [1, 2, 3]);
    cluster.ok(&format!("cluster remove-node {dead} --execute"));
    assert_eq!(cluster.ok(&format!("cluster remove-node {dead} --execute"))["executed"], false);
    assert_ne!(cluster.cli("cluster remove-node 9 --execute --broker-group other").code(), 0);

    // Shrink the group to one node, which must then work without the others.
    cluster.ok(&format!("cluster remove-node {other} --execute"));
    let last = cluster.cli(&format!("cluster remove-node {leader} --execute"));
    assert!(last.err().contains("it is the last voter"), "{}", last.err());
    cluster.nodes[..3].iter_mut().for_each(|node| node.kill());
    let leader = leader as usize - 1;
    cluster.run(leader);
    cluster.send(leader);

    // With a truncated log, the node must exit instead of waiting to fetch the missing entries from
    // the removed nodes, although its `members` setting still lists them.
    cluster.nodes[leader].kill();
    let segments =
        std::fs::read_dir(cluster.nodes[leader].site.data_directory.join("log")).unwrap();
    let segments = segments.map(|file| file.unwrap().path());
    let newest =
        segments.filter(|path| path.extension().is_some_and(|extension| extension == "log")).max();
    let bytes = std::fs::read(newest.as_ref().unwrap());
    let newest = newest.as_ref().unwrap();
    let bytes = bytes.unwrap();
    // Preallocated zeros follow the last entry.
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    std::fs::write(newest, &bytes[..end - 100]).unwrap();
    cluster.run(leader);
    assert_ne!(cluster.nodes[leader].wait_for_exit(), Some(0));
    std::fs::write(newest, &bytes).unwrap();
    cluster.run(leader);
    cluster.send(leader);
}

#[test]
fn node_is_drained_only_while_all_others_are_ready() {
    let mut cluster = Cluster::start(3);
    let first = cluster.leader();
    let first_id = cluster.nodes[first].id;
    cluster.ok(&format!("cluster drain-node {first_id} --wait-for-clients 0s"));
    let next = cluster.leader();
    assert_ne!(next, first);
    let second_id = 6 - first_id - cluster.nodes[next].id;
    let assert_rejected = |cluster: &Cluster, reason: &str| {
        let rejected = cluster.cli(&format!("cluster drain-node {second_id} --wait 1s"));
        assert_eq!(rejected.code(), 4);
        let stderr = rejected.err();
        assert!(stderr.contains(&format!("node {first_id} {reason}")), "{stderr}");
    };
    assert_rejected(&cluster, "is about to stop");
    cluster.nodes[first].kill();
    assert_rejected(&cluster, "is unreachable");

    // A node that restarts alone still remembers the last leader, but must not report ready.
    cluster.nodes[..3].iter_mut().for_each(|node| node.kill());
    cluster.run(first);
    eventually("the node responds", || cluster.status_of(first));
    eventually("the node reports that it is not ready", || {
        let response = cluster.nodes[first].http_get("/readyz");
        let has_no_leader = response.contains("no recent contact with a leader");
        (response.starts_with("HTTP/1.0 503") && has_no_leader).then_some(())
    });
}

#[test]
fn routes_exclude_a_node_while_it_is_drained() {
    let cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let drained = &cluster.nodes[cluster.leader()];
    let all_routes_include_node = |expected: bool| {
        let agrees = |node: &Node| {
            let route = runtime.block_on(probe::route(&node.client(), "t"));
            let includes_node = |route: Route| {
                route.brokers.iter().any(|broker| broker.address == drained.client())
            };
            route.is_ok_and(|route| includes_node(route) == expected)
        };
        cluster.nodes.iter().all(agrees).then_some(())
    };
    eventually("all routes include the node", || all_routes_include_node(true));

    let started = Instant::now();
    let line = format!("cluster drain-node {} --wait-for-clients 5s", drained.id);
    let drain = spawn(cluster.command(&line));
    eventually("no route includes the node", || all_routes_include_node(false));
    let output = drain.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", output.err());
    assert!(started.elapsed() >= Duration::from_secs(5));
    eventually("no route includes the node after the drain", || all_routes_include_node(false));
    eventually("routes include the node again, as it did not stop", || {
        all_routes_include_node(true)
    });
}

#[test]
fn drained_node_replaces_a_dead_node_in_routes() {
    let mut cluster = Cluster::start(3);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let leader = cluster.leader();
    let drained = (leader + 1) % 3;
    let dead = (leader + 2) % 3;
    let leader_address = cluster.nodes[leader].client();
    let dead_address = cluster.nodes[dead].client();
    let route = || runtime.block_on(probe::route(&leader_address, "t")).ok();
    eventually("the route has all nodes", || route().filter(|route| route.brokers.len() == 3));
    cluster.ok(&format!("cluster drain-node {} --wait-for-clients 0s", cluster.nodes[drained].id));

    cluster.nodes[dead].kill();
    eventually("the route excludes the dead node", || {
        let brokers = route()?.brokers;
        assert_eq!(brokers.len(), 2);
        brokers.iter().all(|broker| broker.address != dead_address).then_some(())
    });
}

#[test]
fn drain_node_retries_when_the_node_does_not_respond() {
    let mut cluster = Cluster::start(1);
    let drain = cluster.command("cluster drain-node 1");
    let admin = cluster.nodes[0].admin();
    cluster.nodes[0].kill();
    let unresponsive = std::net::TcpListener::bind(admin).unwrap();
    let drain = spawn(drain);
    drop(unresponsive.accept().unwrap());
    drop(unresponsive);
    cluster.run(0);
    let drained = drain.wait_with_output().unwrap();
    assert!(drained.status.success(), "{}", drained.err());
}

#[test]
fn replacement_of_the_only_node_receives_the_whole_log() {
    let mut cluster = Cluster::start(1);
    let bytes = |cluster: &Cluster, node: usize| {
        eventually("the node responds", || cluster.status_of(node)?["log_bytes"].as_u64())
    };
    while bytes(&cluster, 0) < 4 << 20 {
        cluster.fill(0);
    }
    let log_bytes = bytes(&cluster, 0);
    let successor = cluster.run_new(2);
    assert_eq!(cluster.ok("cluster replace-node 1 2 --execute")["executed"], true);
    assert!(bytes(&cluster, successor) >= log_bytes, "expected at least {log_bytes} bytes");
    assert_eq!(cluster.voters(), [2]);
    cluster.nodes[0].kill();
    cluster.send(successor);

    assert_eq!(cluster.ok("cluster replace-node 1 2 --execute")["executed"], false);
    assert_eq!(cluster.cli("cluster replace-node 2 2 --execute").code(), 2);
}

#[test]
fn joining_node_reports_progress_and_resumes_after_a_crash() {
    let mut cluster = Cluster::new(1);
    // At this transfer rate, sending the retained log would take about 15 s.
    let options = [
        "--segment-size=1MiB",
        "--retention-size=4MiB",
        "--retention-check-interval=200ms",
        "--recovery-bytes-per-second=262144",
    ];
    cluster.options = options.map(str::to_owned).to_vec();
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    let first = || {
        eventually("the node responds", || cluster.status_of(0)?["message_first_index"].as_u64())
    };
    while first() <= 1 {
        cluster.fill(0);
    }
    eventually("retention has deleted the oldest messages", || {
        (cluster.status_of(0)?["log_bytes"].as_u64()? < 6 << 20).then_some(())
    });
    cluster.ok("cluster snapshot");

    let node = cluster.run_new(2);
    let status = eventually("the new node is fetching the log", || {
        let status = cluster.status_of_member(0, 2)?;
        let fetched = &status["fetched_bytes"];
        let total = &status["fetch_total_bytes"];
        (0 < fetched.as_u64()? && fetched.as_u64() < total.as_u64() && total.as_u64()? > 2 << 20)
            .then_some(status)
    });
    let problem = status["not_ready"].as_str().unwrap();
    assert!(problem.contains("fetching missing data: "), "{problem}");
    let response = cluster.nodes[node].http_get("/startupz");
    assert!(response.starts_with("HTTP/1.0 503"), "{response}");
    assert!(response.contains("fetching missing data: "), "{response}");

    let staged = cluster.nodes[node].site.data_directory.join("log");
    let kept_bytes = eventually("a whole segment has arrived", || {
        let sizes = std::fs::read_dir(&staged)
            .ok()?
            .filter_map(|item| Some(item.ok()?.metadata().ok()?.len()));
        sizes.max().filter(|bytes| *bytes >= 1 << 20)
    });
    let fetched_bytes = "raftmq_fetched_bytes_total";
    assert!(cluster.nodes[node].counter(fetched_bytes) > kept_bytes / 2);

    cluster.nodes[node].kill();
    cluster.run(node);
    eventually("the node responds again", || cluster.status_of(node));
    let changed = cluster.ok("config set recovery_bytes_per_second 0 --node 1");
    assert_eq!(changed[0]["after_restart"], "256KiB", "{changed}");
    cluster.wait_for_voters(&[1, 2]);
    let response = cluster.nodes[node].http_get("/startupz");
    assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    // The transfer resumed without fetching the complete segment again.
    let total = status["fetch_total_bytes"].as_u64().unwrap();
    let fetched = cluster.nodes[node].counter(fetched_bytes);
    assert!(
        fetched + kept_bytes / 2 < total,
        "fetched {fetched} of {total} bytes, although {kept_bytes} were already present"
    );

    eventually("the initial member reports that its configuration is out of date", || {
        let status = cluster.status_of(0)?;
        status["problems"].to_string().contains("`members` names only this node").then_some(())
    });
}

#[test]
fn membership_change_completes_when_the_leader_crashes() {
    let mut cluster = Cluster::start(5);
    let dead = cluster.follower();
    let dead_id = cluster.nodes[dead].id;
    cluster.nodes[dead].kill();
    cluster.run_new(6);
    let replace = cluster.command(&format!("cluster replace-node {dead_id} 6 --execute"));
    let replace = spawn(replace);
    eventually("the new member is recorded", || cluster.has_member(6).then_some(()));
    let leader = cluster.leader();
    cluster.nodes[leader].kill();
    let replaced = replace.wait_with_output().unwrap();
    assert_eq!(replaced.code(), 0, "{}", replaced.err());
    let mut expected: Vec<u64> = (1..=6).filter(|id| *id != dead_id).collect();
    assert!(!cluster.has_member(dead_id));
    eventually("the new node is a voter", || (cluster.voters() == expected).then_some(()));

    // A removal also completes when the leader crashes.
    cluster.run(leader);
    cluster.wait_for_voters(&expected);
    let leader = cluster.leader();
    let gone = cluster.nodes[cluster.follower()].id;
    let remove = spawn(cluster.command(&format!("cluster remove-node {gone} --execute")));
    eventually("the removal is recorded", || {
        let broker_group = cluster.group_status(leader);
        let member =
            broker_group["members"].as_array()?.iter().find(|member| member["node_id"] == gone);
        member.is_none_or(|member| member["leaving"] == true).then_some(())
    });
    cluster.nodes[leader].kill();
    let removed = remove.wait_with_output().unwrap();
    assert_eq!(removed.code(), 0, "{}", removed.err());
    expected.retain(|id| *id != gone);
    assert!(!cluster.has_member(gone));
    eventually("the remaining nodes are the voters", || {
        (cluster.voters() == expected).then_some(())
    });

    // The new membership survives a crash of all nodes.
    for node in &mut cluster.nodes {
        node.kill();
    }
    let members = |node: &usize| expected.contains(&cluster.nodes[*node].id);
    for node in (0..6).filter(members).collect::<Vec<_>>() {
        cluster.run(node);
    }
    cluster.wait_for_voters(&expected);
}

#[test]
fn one_or_all_nodes_can_change_their_addresses() {
    let mut cluster = Cluster::start(3);
    cluster.send(0);
    let mover = cluster.follower();
    cluster.nodes[mover].stop();
    cluster.relocate(mover);
    cluster.run(mover);
    eventually("the leader reports the new address", || {
        let member = cluster.status_of_member(cluster.leader(), cluster.nodes[mover].id)?;
        (member["peer_address"] == cluster.nodes[mover].peer()).then_some(())
    });
    let id = cluster.nodes[mover].id;
    cluster.ok(&format!("cluster transfer-leader --to {id}"));
    for node in 0..3 {
        cluster.send(node);
    }

    for node in 0..3 {
        cluster.nodes[node].stop();
        cluster.relocate(node);
    }
    for node in 0..3 {
        cluster.run(node);
    }
    for node in 0..3 {
        cluster.send(node);
    }
    cluster.wait_for_voters(&[1, 2, 3]);
    eventually("all new addresses are recorded", || {
        (0..3)
            .all(|node| {
                let member = cluster.status_of_member(0, cluster.nodes[node].id);
                member.is_some_and(|member| member["peer_address"] == cluster.nodes[node].peer())
            })
            .then_some(())
    });
}

#[test]
fn initial_members_that_crash_during_bootstrap_form_one_group() {
    std::thread::scope(|scope| {
        for delay_ms in [0, 200, 400, 600] {
            scope.spawn(move || bootstrap_with_crashes(delay_ms));
        }
    });
}

/// Bootstraps a group, and crashes two nodes `delay_ms` milliseconds after all initial members have
/// started.
fn bootstrap_with_crashes(delay_ms: u64) {
    let mut cluster = Cluster::new(3);
    for node in 0..3 {
        cluster.run(node);
    }
    eventually("all initial members have started", || {
        (0..3).all(|node| cluster.group_status(node).is_object()).then_some(())
    });
    std::thread::sleep(Duration::from_millis(delay_ms));
    // The node that creates the group loses its disk, and a second node crashes.
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].site.data_directory).unwrap();
    cluster.run(0);
    cluster.nodes[1].kill();
    cluster.run(1);
    cluster.wait_for_voters(&[1, 2, 3]);
    let broker_groups = [0, 1, 2].map(|node| cluster.group_status(node)["broker_group_id"].clone());
    assert!(
        broker_groups.iter().all(|group_id| *group_id == broker_groups[0]),
        "{broker_groups:?}"
    );
}

#[test]
fn group_name_stays_with_the_first_group_that_registered_it() {
    let mut real = Cluster::new(1);
    let mut stray = Cluster::new(1);
    let mut servers = Cluster::new(1);
    servers.run_name_server(0);
    let address = servers.nodes[0].client();
    real.name_server = address.clone();
    let route = || {
        let send = ["message", "send", "t", "x", "--output", "json", "--endpoint", &address];
        let sent = command(&send).output().unwrap();
        let sent: Value = serde_json::from_slice(&sent.stdout).unwrap_or_default();
        sent["address"].as_str().map(str::to_owned)
    };
    let create = |cluster: &mut Cluster| {
        cluster.run(0);
        cluster.wait_for_voters(&[1]);
        cluster.ok("topic create t");
    };
    create(&mut real);
    assert_eq!(eventually("there is a route", route), real.nodes[0].client());

    create(&mut stray);
    // The stray group has the same name as the real one. A restart raises its term, which must not
    // help it to take over the name.
    stray.nodes[0].stop();
    stray.name_server = address.clone();
    stray.run(0);
    let warns =
        |text: &str| stray.status_of(0)?["problems"].to_string().contains(text).then_some(());
    eventually("the second group is rejected", || warns("belongs to another cluster"));
    assert_eq!(route(), Some(real.nodes[0].client()));

    servers.nodes[0].kill();
    servers.run_name_server(0);
    eventually("the first group has its route", || {
        route().filter(|at| *at == real.nodes[0].client())
    });

    eventually("the second group is still rejected", || warns("belongs to another cluster"));

    // The real group is recreated at the same address.
    stray.nodes[0].stop();
    real.nodes[0].kill();
    std::fs::remove_dir_all(&real.nodes[0].site.data_directory).unwrap();
    real.run(0);
    eventually("a new cluster is founded", || {
        (real.cli("topic create t").code() == 0).then_some(())
    });
    assert_eq!(eventually("there is a route", route), real.nodes[0].client());
}

#[test]
fn learner_copies_the_log_at_the_rate_of_the_leader() {
    let mut cluster = Cluster::start(1);
    cluster.fill(0);
    // At its own rate, the new node would never catch up.
    cluster.options.push("--recovery-bytes-per-second=1".to_owned());
    cluster.run_new(2);
    cluster.wait_for_voters(&[1, 2]);
}

#[test]
fn new_nodes_wait_for_a_stopped_member_instead_of_creating_a_group() {
    // The new nodes are a majority of `members`, and one of them has the lowest id.
    let mut cluster = Cluster::new(0);
    let old = cluster.join(3);
    cluster.ok("topic create t");
    let group_id = cluster.group_id(old);
    cluster.nodes[old].kill();
    let added = [1, 2].map(|id| cluster.add(id));
    for node in added {
        cluster.run(node);
    }
    for node in added {
        cluster.wait_for_problem(node, &format!("waiting for {}:", cluster.nodes[old].peer()));
    }
    cluster.run(old);
    cluster.wait_for_voters(&[1, 2, 3]);
    for node in added {
        assert_eq!(cluster.group_id(node), group_id);
        cluster.send(node);
    }
}

#[test]
fn new_nodes_join_once_a_quorum_of_the_members_runs() {
    let mut cluster = Cluster::start(3);
    cluster.make_leader(1);
    cluster.nodes[1].kill();
    cluster.nodes[0].kill();
    for id in [4, 5] {
        let node = cluster.run_new(id);
        cluster.wait_for_problem(node, "has no leader");
    }
    cluster.run(0);
    eventually("both nodes are voters", || (cluster.voters() == [1, 2, 3, 4, 5]).then_some(()));
    cluster.run(1);
    cluster.wait_for_voters(&[1, 2, 3, 4, 5]);
}

#[test]
fn new_node_joins_neither_of_two_groups_with_its_name() {
    let mut cluster = Cluster::start(1);
    let mut stray = Cluster::new(0);
    stray.join(2);
    cluster.nodes.append(&mut stray.nodes);
    let node = cluster.run_new(3);
    cluster.wait_for_problem(node, "belong to different broker groups");
    cluster.nodes[1].kill();
    cluster.wait_for_voters(&[1, 3]);
}

#[test]
fn removed_nodes_join_only_after_they_are_readmitted() {
    let mut cluster = Cluster::start(3);
    cluster.remove_and_empty(2);

    // The record of the removal outlives the nodes that made it, and a restart.
    let successor = cluster.join(4);
    cluster.ok("cluster remove-node 1 2 --execute");
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.run(successor);
    for node in 0..3 {
        cluster.run(node);
        cluster.wait_for_problem(node, "was removed from the broker group");
        let remedy = format!(
            "delete its data, or let it join again with `raftmq cluster readmit-node {} ",
            cluster.nodes[node].id
        );
        cluster.wait_for_problem(node, &remedy);
    }
    cluster.wait_for_voters(&[4]);

    // Node 2 has its old data, and node 3 has none.
    cluster.ok("cluster readmit-node 2 3");
    cluster.wait_for_voters(&[2, 3, 4]);
    cluster.send(1);
}
