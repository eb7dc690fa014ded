//! Tests of the catalog: its owner, its members and the cluster-wide settings.

use std::collections::BTreeSet;
use std::fs;
use std::process::Output;

use raftmq_proto::remoting::{Frame, codes};
use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually};
use crate::groups::{BrokerGroups, bodies, change_without_b, send, topics, wait_for_membership};
use crate::security::Certificates;
use crate::whole_cluster::printed;

/// Starts the broker groups `a`, which owns the catalog, and `b`. Each has one message of topic `t`.
fn start() -> BrokerGroups {
    let mut cluster = BrokerGroups::start();
    cluster.run_b();
    cluster.a.ok("topic create t --queues 1 --broker-groups a,b");
    send("t", "in-a", &cluster.a.nodes[0].client());
    send("t", "in-b", &cluster.b.nodes[0].client());
    cluster
}

fn assert_intact(cluster: &Cluster) {
    assert_eq!(bodies(cluster, "t"), BTreeSet::from(["in-a".to_owned(), "in-b".to_owned()]));
}

fn assert_fails(cluster: &Cluster, line: &str, code: i32, text: &str) {
    let output = cluster.cli(line);
    assert!(output.code() == code && output.err().contains(text), "{line}: {output:?}");
}

fn wait_for_topic(cluster: &Cluster, name: &str) {
    cluster.leader();
    eventually("the topic arrives", || topics(cluster).contains(name).then_some(()));
}

fn owner(cluster: &Cluster) -> Value {
    cluster.group_status(0)["catalog"]["owner"].clone()
}

fn is_member(cluster: &Cluster) -> bool {
    cluster.group_status(0)["catalog"]["is_member"] == true
}

/// Repeats a change until `is_done` accepts it. On a busy machine, a change may time out before or
/// after it takes effect.
fn change_until(cluster: &Cluster, line: &str, is_done: impl Fn(&Output) -> bool) {
    eventually(line, || is_done(&cluster.cli(line)).then_some(()));
}

/// Returns a stopped broker group without name servers.
fn standalone(name: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.options = vec![format!("--broker-group={name}"), "--founder=a".to_owned()];
    cluster
}

pub fn back_up(cluster: &Cluster) -> String {
    let location = cluster.dir.path().join("backups").display().to_string();
    cluster.ok(&format!("backup create {location}"));
    location
}

fn wipe(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    let _absent = fs::remove_dir_all(&cluster.nodes[0].site.data_directory);
}

/// Starts `target` on the backup of the broker group `name`.
pub fn restore(location: &str, name: &str, target: &mut Cluster) {
    wipe(target);
    let mut restore =
        command(&["backup", "restore", location, "--broker-group", name, "--data-dir"]);
    let output = restore.arg(&target.nodes[0].site.data_directory).output().unwrap();
    assert!(output.out().contains(&format!("catalog admit {name}")), "{output:?}");
    target.run(0);
    target.leader();
}

fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    cluster.run(0);
    cluster.leader();
}

/// Admits `applicant` under `name` through `member`, and waits until it has its routes.
pub fn admit(member: &Cluster, name: &str, applicant: &Cluster) {
    change_until(member, &format!("catalog admit {name} --execute"), |_| is_member(applicant));
    wait_for_membership(applicant);
}

#[test]
fn name_is_reused_only_after_every_broker_group_has_deleted_it() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    b.nodes[0].kill();
    change_without_b(a, "topic delete t --execute");
    assert_fails(a, "topic create t", 1, "broker group b has not confirmed its deletion");
    assert!(a.cli("topic create ordered --type fifo").err().contains("exists in broker group b"));

    restart(b);
    eventually("the name is free", || {
        a.cli("topic create t --broker-groups a,b").status.success().then_some(())
    });
    let sent = send("t", "new", &b.nodes[0].client());
    assert_eq!(bodies(a, "t"), BTreeSet::from([sent]));
    assert!(a.cli("topic undelete t").err().contains("--as NAME"));
}

#[test]
fn undelete_restores_the_last_deleted_topic_of_any_broker_group() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    let sent = ["a", "b"].map(|broker_group| {
        a.ok(&format!("topic create twice --broker-groups {broker_group}"));
        let sent = send("twice", broker_group, &b.nodes[0].client());
        a.ok("topic delete twice --execute");
        sent
    });
    for (name, sent) in ["newer", "older"].into_iter().zip(sent.into_iter().rev()) {
        a.ok(&format!("topic undelete twice --as {name}"));
        assert_eq!(bodies(a, name), BTreeSet::from([sent]));
    }
}

#[test]
fn clients_work_without_the_owner_and_a_survivor_takes_over() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.ok("group create g");
    assert_fails(b, "catalog promote b --execute", 1, "raftmq catalog transfer b");
    a.nodes[0].kill();
    restart(b);
    send("t", "later", &b.nodes[0].client());
    assert_eq!(client("message receive t --group g --count 2", &b.nodes[0].client()).len(), 2);
    assert_fails(b, "topic create u", 4, "its owner, broker group a, is unavailable");

    assert_eq!(b.cli("catalog promote b").preview()["absent"], json!(["a"]));
    assert_eq!(owner(b), "a");
    b.ok("catalog promote b --execute");
    assert_fails(
        b,
        "topic create u --broker-groups a,b",
        4,
        "broker group a is missing: the change is stored",
    );
    a.run(0);
    wait_for_topic(a, "u");
    assert_eq!(owner(a), "b");
    a.ok("catalog transfer a");
    assert!(printed(b, "cluster status").contains("catalog: owner a, epoch"));
    b.ok("topic create v");
}

#[test]
fn restored_copy_changes_nothing_in_the_cluster() {
    let BrokerGroups { a, b: _b, name_servers: _name_servers } = &start();
    let mut test = standalone("test");
    restore(&back_up(a), "a", &mut test);
    assert_fails(&test, "topic delete t --execute", 4, "is detached");
    test.ok("catalog promote test --execute");
    test.ok("cluster drain-broker-group b --forget --execute");
    for line in ["topic delete t --execute", "user create intruder --super", "topic create own"] {
        test.ok(line);
    }
    send("own", "tried", &test.nodes[0].client());

    test.name_server.clone_from(&a.name_server);
    restart(&mut test);
    a.wait_for_problem(0, "rejects broker group test");
    assert_intact(a);
    let first = a.cli("catalog admit test").preview()["removed"][0].clone();
    assert_eq!(first, json!({  "kind": "TOPIC", "name": "own", "message_count": 1 }));
    assert!(topics(&test).contains("own"));

    a.ok("catalog admit test --execute");
    assert_eq!(topics(&test), BTreeSet::new(), "a new member gets no existing topic");
    assert_intact(a);
    assert_eq!(test.ok("user list")["users"], json!([]));
    a.ok("topic undelete own-quarantined --as own");
    assert_eq!(bodies(a, "own").len(), 1);
}

#[test]
fn restored_broker_group_keeps_the_retention_of_its_backup() {
    let mut a = standalone("a");
    a.options.push("--retention=30d".to_owned());
    restart(&mut a);
    a.ok("topic create t");
    let location = back_up(&a);

    *a.options.last_mut().unwrap() = "--delay-max=1h".to_owned();
    restore(&location, "a", &mut a);
    eventually("the cluster is founded", || is_member(&a).then_some(()));
    let settings = &a.ok("export")["settings"];
    assert_eq!(settings["retention"], "720h");
    assert_eq!(settings["delay_max"], "1h");

    // The loss of protection needs confirmation only while the cluster has a size limit.
    a.ok("topic create long --retention 20d");
    a.ok("topic update long --max-size 1MiB");
    a.ok("topic update long --max-size 0");
    a.ok("topic update long --max-size 1MiB");
    a.ok("config set retention_size 1GiB --execute");
    assert_eq!(
        a.cli("topic update long --max-size 0").preview()["impact"]["loses_protection"],
        true
    );
    // Neither of these two changes ends the protection alone.
    let file = a.dir.path().join("definitions.toml");
    fs::write(&file, "settings.retention = '40d'\ntopics.long.retention = '35d'").unwrap();
    let plan = a.cli(&format!("apply --file {}", file.display())).preview();
    assert_eq!(plan["changes"][1]["loss"]["loses_protection"], true);
    a.ok("topic update long --retention 40d");
    a.ok("config set retention 40d");
    assert_eq!(a.cli("config set retention 41d").preview()["exposed_topic_count"], 1);
}

#[test]
fn emptied_or_restored_member_needs_an_admission() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    client("message send ordered x --message-group k", &b.nodes[0].client());
    let location = back_up(a);
    wipe(b);
    b.run(0);
    a.wait_for_problem(0, "it has empty data directories");
    change_without_b(a, "topic create newer --broker-groups a,b");

    restore(&location, "b", b);
    a.wait_for_problem(0, "it is detached");
    assert_eq!(a.ok("catalog admit b --execute")["kept_message_count"], 2);
    assert!(topics(b).contains("newer"));
    assert_intact(a);
    assert_eq!(bodies(a, "ordered").len(), 1);
}

#[test]
fn backup_that_is_admitted_as_another_member_gets_the_topics_of_that_member() {
    let mut cluster = BrokerGroups::start();
    cluster.run_b();
    let BrokerGroups { a, b, .. } = &mut cluster;
    change_until(a, "topic create of-a --broker-groups a", |_| topics(a).contains("of-a"));
    change_until(a, "topic create of-b --broker-groups b", |_| topics(b).contains("of-b"));
    send("of-a", "x", &a.nodes[0].client());

    restore(&back_up(a), "a", b);
    change_until(a, "catalog admit b --execute", |_| is_member(b));
    assert_eq!(topics(b), BTreeSet::from(["of-b".to_owned()]));
    b.wait_for_problem(0, "raftmq topic undelete of-a-quarantined");
}

#[test]
fn backup_from_before_the_second_broker_group_needs_an_admission() {
    let mut cluster = BrokerGroups::start();
    cluster.a.ok("topic create t");
    let location = back_up(&cluster.a);
    cluster.run_b();
    let BrokerGroups { a, b, .. } = &mut cluster;
    a.ok("topic create later --broker-groups a,b");
    restore(&location, "a", a);
    a.wait_for_problem(0, "raftmq catalog promote");
    b.ok("catalog promote b --execute");
    b.wait_for_problem(0, "raftmq catalog admit a");
    b.ok("catalog admit a --execute");
    wait_for_topic(a, "later");
}

#[test]
fn early_backup_founds_no_cluster_while_a_later_member_is_down() {
    let mut cluster = BrokerGroups::start();
    cluster.a.ok("topic create t");
    let location = back_up(&cluster.a);
    cluster.run_b();
    let BrokerGroups { a, b, .. } = &mut cluster;
    a.ok("topic create later");
    b.nodes[0].kill();
    eventually("the route expires", || {
        a.nodes[0].log().contains("no name server lists a leader").then_some(())
    });
    restore(&location, "a", a);
    // This problem appears once the route of the previous process has expired.
    a.wait_for_problem(0, "is detached");
    assert_fails(a, "topic delete t --execute", 4, "is detached");
    let remoting = raftmq_client::remoting::Cluster::new(a.nodes[0].client());
    let request = remoting.call_name_server(Frame::request(codes::GET_BROKER_CONFIG));
    let error = tokio::runtime::Runtime::new().unwrap().block_on(request).unwrap_err();
    assert!(error.to_string().contains("is detached"), "{error}");
}

#[test]
fn whole_cluster_is_restored_from_its_backups() {
    let BrokerGroups { a, b, name_servers } = &mut start();
    let location = back_up(a);
    wipe(b);
    restore(&location, "a", a);
    // The restart releases the name of the cluster at once.
    name_servers.run_name_server(0);
    restore(&location, "b", b);
    change_until(a, "catalog promote a --execute", |_| is_member(a));
    a.wait_for_problem(0, "raftmq catalog admit b");
    a.ok("catalog admit b --execute");
    wait_for_membership(b);
    assert_eq!(client("message receive t --group g --count 2", &a.name_server).len(), 2);
}

#[test]
fn forgotten_broker_group_is_rejected_when_it_returns() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    b.nodes[0].kill();
    assert_eq!(
        a.cli("cluster drain-broker-group b --forget").preview()["lost_topics"][0],
        "ordered"
    );
    a.ok("cluster drain-broker-group b --forget --execute");
    a.ok("topic create ordered --type fifo");
    b.run(0);
    b.wait_for_problem(0, "it is detached");
    assert_fails(b, "topic delete ordered --execute", 4, "is detached");
    assert_eq!(a.cli("catalog admit b").preview()["removed"][0]["name"], "ordered");
}

#[test]
fn settings_apply_to_all_broker_groups_and_survive_restarts() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("config set auto_create_topics true");
    let options = ["--allow-plaintext=all", "--retention-size=1MiB", "--amqp-plaintext-passwords"];
    b.options.extend(options.map(str::to_owned));
    restart(b);
    send("fresh", "x", &b.nodes[0].client());
    assert_eq!(bodies(a, "fresh").len(), 1);
    let shown = printed(b, "config show");
    for setting in [
        "auto_create_topics true config set",
        "retention_size 0 catalog",
        "node 1 configures amqp_plaintext_passwords = true, which is ignored",
    ] {
        assert!(shown.contains(setting), "{shown}");
    }
    let ignored = "ignores the configured retention_size = 1MiB";
    b.wait_for_problem(0, ignored);
    let doctor = printed(a, &format!("doctor --endpoint {}", a.name_server));
    assert!(doctor.contains(ignored), "{doctor}");
    a.wait_for_problem(0, "allow_plaintext differs between broker groups: all at b; default at a");

    assert_fails(a, "config set retention 1h", 6, "--execute");
    assert_fails(a, "config set retention_size 1GiB", 6, "--execute");
    assert_fails(a, "config set delay_max 0", 1, "must be between 1ms and");
    let file = a.dir.path().join("definitions.toml");
    fs::write(&file, "settings.retention = '30d'\ntopics.long.retention = '20d'").unwrap();
    a.ok(&format!("apply --file {}", file.display()));
    assert_eq!(b.ok("export")["settings"]["retention"], "720h");
    a.ok("config set retention_size 1GiB --execute");
    a.ok("topic create deleted --retention 40d --broker-groups b");
    a.ok("topic delete deleted --execute");
    assert_eq!(a.cli("config set retention 41d").preview()["exposed_topic_count"], 1);
    a.ok("user create root --super");
    assert_fails(a, "config set require_auth true", 1, "set tls_ca");
}

/// A name server with TLS, and the certificates for the broker groups that use it.
struct Secured {
    name_servers: Cluster,
    certificates: Certificates,
}

impl Secured {
    fn start() -> Self {
        let name_servers = Cluster::new(1);
        let certificates = Certificates::create(&name_servers);
        let mut secured = Self { name_servers, certificates };
        secured.restart_name_server();
        secured
    }

    fn restart_name_server(&mut self) {
        let node = &mut self.name_servers.nodes[0];
        let name_server = self.certificates.name_server("namesrv", &node.host());
        node.spawn(name_server);
    }

    fn run(&self, name: &str, options: &[&str]) -> Cluster {
        let mut cluster = standalone(name);
        cluster.name_server = self.name_servers.nodes[0].client();
        cluster.options.extend(self.certificates.options("node"));
        cluster.options.extend(options.iter().map(ToString::to_string));
        cluster.cli_env = self.certificates.env("operator");
        cluster.node_env = vec![("RAFTMQ_BOOTSTRAP_USER", "admin:key-of-admin".to_owned())];
        cluster.run(0);
        cluster
    }

    /// Starts the owner `a` and the member `b`, both with `option`.
    fn run_two(&self, option: &str) -> [Cluster; 2] {
        ["a", "b"].map(|name| {
            let mut cluster = self.run(name, &[option]);
            cluster.cli_env.extend(cluster.node_env.clone());
            eventually("the broker group is a member", || {
                cluster.cli(&format!("topic create of-{name}")).status.success().then_some(())
            });
            cluster
        })
    }
}

#[test]
fn promotion_and_admission_need_an_operator_certificate() {
    let secured = Secured::start();
    let [mut a, mut b] = secured.run_two("--require-auth=false");
    b.nodes[0].kill();
    change_without_b(&a, "config set require_auth true");
    a.nodes[0].kill();
    restart(&mut b);
    for request in ["POST /v1/catalog/promote", "POST /v1/catalog/admit"] {
        let response = b.nodes[0].http_request(request, r#"{"name":"b","execute":true}"#);
        assert!(response.contains("needs an operator certificate"), "{response}");
    }
}

#[test]
fn member_with_an_open_peer_port_exits_although_it_has_missed_require_auth() {
    let secured = Secured::start();
    let [a, mut b] = secured.run_two("--require-auth=false");
    b.nodes[0].stop();
    change_without_b(&a, "config set require_auth true");
    b.options.push("--allow-plaintext=all".to_owned());
    b.run(0);
    eventually("the node exits", || {
        b.nodes[0].log().contains("accept peers without a certificate").then_some(())
    });
    b.options.pop();
    restart(&mut b);
    eventually("the node serves again", || b.cli("user list").status.success().then_some(()));
}

#[test]
fn diverged_member_detaches_and_its_admission_deletes_nothing() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    let group = |cluster: &Cluster| cluster.ok("group list --local")["groups"][0].clone();
    let has_retention = |cluster: &Cluster| {
        group(cluster)["settings"]["dead_letter_retention"]["retention_ms"] == 3_600_000
    };
    change_until(a, "group create g", |_| !group(b).is_null());
    b.nodes[0].kill();
    change_until(a, "topic create diverged --broker-groups a", |_| topics(a).contains("diverged"));
    a.nodes[0].kill();
    restart(b);
    change_until(b, "catalog promote b --execute", |_| owner(b) == "b");
    // The deletion stays incomplete, because `a` cannot confirm it before its admission.
    change_until(b, "topic delete t --execute", |_| !topics(b).contains("t"));
    change_until(b, "topic update %DLQ%g --retention 1h --execute", |_| has_retention(b));

    restart(a);
    b.wait_for_problem(0, "raftmq catalog admit a");
    assert_eq!(a.group_status(0)["catalog"]["state"], "CATALOG_STATE_DETACHED");
    let rejected = command(&["message", "send", "t", "x", "--endpoint", &a.nodes[0].client()])
        .output()
        .unwrap();
    assert!(rejected.err().contains("is detached"), "{rejected:?}");
    change_until(b, "catalog admit a --execute", |_| owner(a) == "b");
    a.wait_for_problem(0, "raftmq topic undelete t-quarantined");
    eventually("the retention arrives", || has_retention(a).then_some(()));
}

#[test]
fn authentication_is_enabled_at_run_time_and_reaches_a_new_broker_group() {
    let secured = Secured::start();
    let mut a = secured.run("a", &[]);
    wait_for_membership(&a);
    let b = secured.run("b", &[]);
    wait_for_membership(&b);
    b.ok("config set require_auth true");
    for cluster in [&a, &b] {
        assert_fails(cluster, "topic create t", 1, "authentication required");
    }
    a.cli_env.extend(a.node_env.clone());
    a.ok("topic create t");

    let mut open = secured.run("open", &[]);
    change_until(&open, "user list", |output| output.err().contains("authentication required"));
    assert_fails(&open, "user create stranger --super", 1, "authentication required");
    open.cli_env.clone_from(&a.cli_env);
    eventually("the broker group is a member", || {
        a.cli("topic move t --to a,b,open --execute").status.success().then_some(())
    });
    wait_for_topic(&open, "t");
}

#[test]
fn size_limit_and_retention_apply_to_each_broker_group() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    let file = a.dir.path().join("definitions.toml");
    fs::write(&file, "topics.t = { queues = 1, retention = 'until-consumed', max_size = '10B' }")
        .unwrap();
    b.ok(&format!("apply --file {}", file.display()));
    let exported = &a.ok("export")["topics"]["t"];
    assert_eq!([&exported["retention"], &exported["max_size"]], ["until-consumed", "10B"]);

    let size = |option: &str| {
        a.ok(&format!("topic describe t {option}"))["topic"]["stored_bytes"].as_u64().unwrap()
    };
    assert_eq!(
        a.ok("topic describe t")["unconsumed_bytes"],
        size("--broker-group a") + size("--broker-group b")
    );
    let rejected = command(&["message", "send", "t", "x", "--endpoint", &b.nodes[0].client()])
        .output()
        .unwrap();
    assert!(rejected.err().contains("topic t is full"), "{rejected:?}");
    let doctor = printed(a, &format!("doctor send t --endpoint {}", a.name_server));
    assert!(doctor.contains("has reached its limit of 10 B"), "{doctor}");
    a.ok("topic update t --max-size 0");
    send("t", "later", &b.nodes[0].client());
}

#[test]
fn new_leader_keeps_messages_for_the_consumers_of_other_broker_groups() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.ok("topic update t --retention until-consumed --execute");
    a.ok("group create g");
    a.ok("group create h");
    a.ok("group reset-offset g --topic t --to latest --broker-group b --execute");
    a.ok("group reset-offset h --topic t --to latest --broker-group a --execute");
    b.options.push("--retention-check-interval=1s".to_owned());
    restart(b);
    wait_for_membership(b);
    eventually("the message that h has not read counts as unconsumed", || {
        let topic = b.ok("topic describe t --broker-group b");
        topic["unconsumed_bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
}

#[test]
fn new_leader_waits_for_a_fetch_before_it_applies_its_retention() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.options.push("--retention-check-interval=1h".to_owned());
    restart(b);
    wait_for_membership(b);
    b.ok("topic update t --retention 1s --execute");
    b.nodes[0].kill();
    change_without_b(a, "topic update t --retention 30d --execute");
    a.nodes[0].kill();
    *b.options.last_mut().unwrap() = "--retention-check-interval=1s".to_owned();
    restart(b);
    // The problem takes 5 s, which covers several rounds of retention.
    b.wait_for_problem(0, "its owner, broker group a, is unavailable");
    assert_eq!(b.ok("topic describe t --broker-group b")["queues"][0]["message_count"], 1);
}

#[test]
fn broker_group_waits_for_the_founder_and_names_the_remedy() {
    let mut name_servers = Cluster::new(1);
    name_servers.run_name_server(0);
    let [mut a, mut b] = ["a", "b"].map(standalone);
    a.name_server = name_servers.nodes[0].client();
    b.name_server = name_servers.nodes[0].client();
    b.run(0);
    let remedy = "set `founder` to b";
    b.wait_for_problem(0, remedy);
    let secured = Secured::start();
    let mut without_users = secured.run("b", &["--require-auth"]);
    without_users.cli_env.extend(without_users.node_env.clone());
    change_until(&without_users, "cluster status", |output| output.err().contains(remedy));
    eventually("the remedy is logged", || b.nodes[0].log().contains(remedy).then_some(()));
    a.run(0);
    wait_for_membership(&b);
    assert_eq!(owner(&b), "a");
}

#[test]
fn edited_configuration_of_the_founder_applies_unless_the_setting_is_pinned() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    let shows = |cluster: &Cluster, row: &str| {
        eventually(row, || printed(cluster, "config show").contains(row).then_some(()));
    };
    a.options.push("--retention=2h".to_owned());
    restart(a);
    shows(a, " retention 2h flag");
    shows(b, " retention 2h catalog");
    b.ok("config set retention 5h");
    a.wait_for_problem(0, "raftmq config unset retention");
    assert_fails(b, "config unset retention", 6, "--execute");
    b.ok("config unset retention --execute");
    shows(a, " retention 2h flag");
}

#[test]
fn broker_groups_stay_members_at_new_addresses() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    for cluster in [&mut *a, &mut *b] {
        cluster.nodes[0].stop();
        cluster.relocate(0);
        cluster.run(0);
    }
    change_until(b, "topic update t --queues 2", |output| output.status.success());
    assert_intact(a);
}

#[test]
fn outage_holds_only_the_until_consumed_topics_that_the_missing_broker_group_shares() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.ok("topic update t --retention until-consumed --execute");
    a.ok("topic create own --queues 1 --retention until-consumed --broker-groups a");
    a.ok("topic create filler --broker-groups a");
    let endpoint = a.nodes[0].client();
    send("own", "x", &endpoint);
    for (topic, count) in [("t", 2), ("own", 1)] {
        client(&format!("message receive {topic} --group g --count {count}"), &endpoint);
    }
    a.nodes[0].stop();
    b.nodes[0].kill();
    let options = ["--retention=1s", "--segment-size=4KiB", "--retention-check-interval=200ms"];
    a.options.extend(options.map(str::to_owned));
    restart(a);
    a.wait_for_problem(0, "that broker group b stores too, such as t");
    let first_offset = |topic: &str| {
        send("filler", &"x".repeat(2000), &endpoint);
        a.ok(&format!("topic describe {topic} --broker-group a"))["queues"][0]["min_offset"].clone()
    };
    eventually("the first segment is deleted", || {
        let segment = a.nodes[0].site.data_directory.join("log/00000000000000000000.log");
        (first_offset("own") == 1 && !segment.exists()).then_some(())
    });
    assert_eq!(first_offset("t"), 0);
    b.run(0);
    eventually("the hold ends", || (first_offset("t") == 1).then_some(()));
}
