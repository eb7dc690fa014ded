//! Tests that one address or a profile is enough for every command, and that commands on one node
//! never guess its broker group.

use std::os::unix::fs::PermissionsExt;
use std::process::Output;

use crate::cluster::{Cluster, NodeExt, OutputExt, command, eventually};
use crate::groups::BrokerGroups;

fn run(line: &str) -> Output {
    command(&line.split_whitespace().collect::<Vec<_>>()).output().unwrap()
}

/// Repeats a command until it succeeds, and returns its standard output.
fn succeeds(line: &str) -> String {
    eventually(line, || Some(run(line)).filter(|output| output.status.success())).out()
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, text: &str) {
    assert!(output.code() == code && output.err().contains(text), "{output:?}");
}

#[test]
fn name_server_address_reaches_every_broker_group() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &mut broker_groups;
    // The first name server is down.
    let endpoint = format!("--endpoint 127.0.0.1:1,{}", a.name_server);
    succeeds(&format!("cluster losses --broker-group a {endpoint}"));
    let built = succeeds(&format!("cluster snapshot --broker-group b {endpoint}"));
    assert!(built.starts_with("broker group b: node 1 built"), "{built}");
    eventually("the status shows both broker groups", || {
        let status = run(&format!("cluster status {endpoint}")).out();
        (status.contains("broker group a") && status.contains("broker group b")).then_some(())
    });
    for line in [
        "cluster drain-node 1",
        "cluster transfer-leader",
        "cluster readmit-node 2",
        "cluster remove-node 1",
        "config show",
        "topic list --local",
    ] {
        assert_fails(&run(&format!("{line} {endpoint}")), 2, "several broker groups (a, b)");
    }
    assert_eq!(b.ok("config show")[0]["broker_group"], "b");

    // The admin port of one broker group is enough to back up both.
    let backups = a.dir.path().join("backups").display().to_string();
    succeeds(&format!("backup create {backups} --admin {}", a.nodes[0].admin()));
    assert_eq!(run(&format!("backup verify {backups}")).out().matches("is intact").count(), 2);
    let restore = format!("backup restore {backups} --data-dir {backups}-restored");
    assert_fails(&run(&restore), 2, "more than one broker group");
    let restored = run(&format!("{restore} --broker-group b"));
    assert!(restored.out().contains("contains broker group b"), "{restored:?}");

    b.nodes[0].kill();
    let partial = run(&format!("backup create {backups} {endpoint}"));
    assert_fails(&partial, 4, "broker group b is missing");
    assert!(partial.out().contains("backed up broker group a"), "{partial:?}");
    // The later backup of `a` does not replace its part of the set.
    succeeds(&format!("backup prune {backups} --keep-last 1 --execute"));
    let restored = run(&format!("{restore}-a --broker-group a"));
    assert!(restored.out().contains("has the newest catalog"), "{restored:?}");
}

#[test]
fn name_server_leads_to_a_broker_group_without_a_route() {
    let mut name_servers = Cluster::new(1);
    name_servers.run_name_server(0);
    let mut cluster = Cluster::new(3);
    cluster.name_server = name_servers.nodes[0].client();
    cluster.run(0);
    eventually("the status names a node that has not started", || {
        let status = run(&format!("cluster status --endpoint {}", cluster.name_server));
        (status.out() + &status.err()).contains(&cluster.nodes[1].peer()).then_some(())
    });
}

#[test]
fn client_port_is_an_endpoint_and_wrong_ports_are_named() {
    let mut cluster = Cluster::start(1);
    let waiting = cluster.join(2);
    cluster.remove_and_empty(waiting);
    let node = &cluster.nodes[0];
    let waiting = &cluster.nodes[waiting];
    for address in [
        format!("--endpoint {}", node.client()),
        format!("--admin {},{}", waiting.admin(), node.admin()),
    ] {
        let listed = run(&format!("topic list --local --output json {address}"));
        assert_eq!(listed.json()["topics"][0]["name"], "t");
    }
    for (line, text) in [
        (format!("topic list --admin {}", node.peer()), "this is a peer port"),
        (format!("topic list --admin {}", node.client()), "this is a client port"),
        (format!("topic list --endpoint {}", node.http()), "this is an HTTP port"),
        (format!("message send t x --endpoint {}", node.admin()), "this is an admin port"),
    ] {
        assert_fails(&run(&line), 4, text);
    }
}

#[test]
fn profile_connects_to_a_secured_cluster() {
    let mut cluster = Cluster::new(1);
    let host = cluster.nodes[0].host();
    let endpoint = cluster.nodes[0].client();
    let directory = cluster.dir.path().display().to_string();
    assert_eq!(run(&format!("init-security {host} --directory {directory}")).code(), 0);
    cluster.options = vec![
        format!("--tls-certificate={directory}/{host}.crt"),
        format!("--tls-key={directory}/{host}.key"),
        format!("--tls-ca={directory}/ca.crt"),
        format!("--bootstrap-user=@{directory}/bootstrap-user"),
        "--require-auth=true".to_owned(),
    ];
    cluster.run(0);
    let with = |variables: &[(&str, &str)], line: &str| {
        let mut command = command(&line.split_whitespace().collect::<Vec<_>>());
        // Only `create` runs in the directory that its relative paths refer to.
        command.current_dir(if line.starts_with("profile create") { &directory } else { "/" });
        command.env("XDG_CONFIG_HOME", &directory).envs(variables.to_vec()).output().unwrap()
    };
    let created = with(
        &[],
        &format!(
            "profile create main --use --endpoint {endpoint} --tls-ca ca.crt --tls-certificate \
         operator.crt --tls-key operator.key --credentials @bootstrap-user"
        ),
    );
    assert_eq!(created.code(), 0, "{created:?}");
    eventually("the profile works", || with(&[], "user list").status.success().then_some(()));
    let file = std::fs::metadata(format!("{directory}/raftmq/profiles.toml")).unwrap();
    assert_eq!(file.permissions().mode() & 0o777, 0o600);
    let bootstrap_user = std::fs::read_to_string(format!("{directory}/bootstrap-user")).unwrap();
    let secret_key = bootstrap_user.trim().split_once(':').unwrap().1;
    for line in ["profile list --output json", "profile show", "profile show --output json"] {
        let shown = with(&[], line).out();
        assert!(shown.contains(&endpoint) && !shown.contains(secret_key), "{shown}");
    }

    let elsewhere = [("RAFTMQ_ENDPOINT", "127.0.0.1:1"), ("RAFTMQ_ADMIN", "127.0.0.1:1")];
    assert_fails(&with(&elsewhere, "user list"), 4, "127.0.0.1:1");
    assert_eq!(with(&elsewhere, "user list --profile main").code(), 0);
    assert_eq!(with(&elsewhere, &format!("user list --endpoint {endpoint}")).code(), 0);
    assert_fails(&with(&[("RAFTMQ_PROFILE", "mian")], "user list"), 3, "did you mean main?");

    // Half of an identity must not fall back to the profile's administrator.
    for name in ["ACCESS_KEY", "SECRET_KEY", "TLS_CERTIFICATE", "TLS_KEY"] {
        let name = format!("RAFTMQ_{name}");
        assert_fails(&with(&[(&name, "x")], "user list"), 2, &format!("{name} is set, but"));
    }

    assert_eq!(with(&[], "profile delete main").code(), 0);
    let list = format!("user list --endpoint {endpoint}");
    assert_fails(&with(&[], &list), 2, "this port requires TLS");
    let ca = format!("{directory}/ca.crt");
    assert_fails(&with(&[("RAFTMQ_TLS_CA", &ca)], &list), 2, "with a client certificate");
    assert_fails(
        &with(&[("RAFTMQ_TLS_CA", &ca)], &list),
        2,
        "error: the TLS settings do not match",
    );
    assert_eq!(run(&format!("init-security other --directory {directory}/other")).code(), 0);
    let other_ca = format!("{directory}/other/ca.crt");
    for line in [list, format!("message send t x --endpoint {endpoint}")] {
        assert_fails(
            &with(&[("RAFTMQ_TLS_CA", &other_ca)], &line),
            4,
            "hint: renew the certificate",
        );
    }

    let added = run(&format!("init-security new --directory {directory}")).out();
    assert!(added.contains("kept the CA") && added.contains("1 server certificate:"), "{added}");
    assert!(!added.contains("profile create"), "{added}");
}
