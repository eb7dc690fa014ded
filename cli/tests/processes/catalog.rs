//! Tests of the catalog: its owner, its members and the cluster-wide settings.

use std::collections::BTreeSet;
use std::fs;
use std::process::Output;

use raftmq_test_cluster::launch;
use serde_json::{Value, json};

use crate::cluster::{Cluster, NodeExt, OutputExt, PORT, client, command, eventually};
use crate::groups::{
    BrokerGroups, bodies, change_without_b, field_values, send, topics, wait_for_membership,
};
use crate::recover::copy;
use crate::security::Certificates;
use crate::whole_cluster::printed;

/// Starts the broker groups `a`, which owns the catalog, and `b`. Each has one message of topic `t`.
fn start() -> BrokerGroups {
    let mut cluster = BrokerGroups::start();
    cluster.run_b();
    cluster.a.ok("topic create t --queues 1");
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

fn wait_for_warning(cluster: &Cluster, text: &str) {
    eventually(text, || cluster.status_of(0)?["warnings"].as_str()?.contains(text).then_some(()));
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
    cluster.options = vec![format!("--broker-group={name}")];
    cluster
}

fn back_up(cluster: &Cluster) -> String {
    let location = cluster.dir.path().join("backups").display().to_string();
    cluster.ok(&format!("backup create {location}"));
    location
}

fn wipe(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    let _absent = fs::remove_dir_all(&cluster.nodes[0].site.data_directory);
}

/// Starts `target` on the backup of the broker group `name`.
fn restore(location: &str, name: &str, target: &mut Cluster) {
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

/// Replaces the data of a broker group with a copy of the data directory of `source`.
pub fn copy_data(source: &Cluster, target: &mut Cluster) {
    wipe(target);
    copy(&source.nodes[0].site.data_directory, &target.nodes[0].site.data_directory);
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
    eventually("the name is free", || a.cli("topic create t").status.success().then_some(()));
    let sent = send("t", "new", &b.nodes[0].client());
    assert_eq!(bodies(a, "t"), BTreeSet::from([sent]));
    assert!(a.cli("topic undelete t").err().contains("--as NAME"));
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
    assert_fails(b, "topic create u", 4, "broker group a is missing: the change is stored");
    a.run(0);
    wait_for_topic(a, "u");
    assert_eq!(owner(a), "b");
    a.ok("catalog transfer a");
    assert!(printed(b, "cluster status").contains("catalog: owner a, epoch"));
    b.ok("topic create v");
}

#[test]
fn promotion_outranks_the_transfers_that_it_has_missed() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.nodes[0].stop();
    let mut older = standalone("b");
    copy_data(b, &mut older);
    restart(b);
    a.ok("catalog transfer b");
    a.ok("catalog transfer a");

    a.nodes[0].kill();
    copy_data(&older, b);
    restart(b);
    b.ok("catalog promote b --execute");
    restart(a);
    wait_for_warning(a, "the cluster rejects broker group a");
    assert_eq!(owner(b), "b");
}

#[test]
fn restored_copy_changes_nothing_in_the_cluster() {
    let BrokerGroups { a, b: _b, name_servers: _name_servers } = &start();
    let mut test = standalone("test");
    restore(&back_up(a), "a", &mut test);
    assert_fails(&test, "topic delete t --execute", 1, "restored or copied data");
    test.ok("catalog promote test --execute");
    test.ok("cluster drain-broker-group b --forget --execute");
    for line in ["topic delete t --execute", "user create intruder --super", "topic create own"] {
        test.ok(line);
    }
    send("own", "tried", &test.nodes[0].client());

    test.name_server.clone_from(&a.name_server);
    restart(&mut test);
    wait_for_warning(a, "rejects broker group test");
    assert_intact(a);
    let first = a.cli("catalog admit test").preview()["differences"][0].clone();
    assert_eq!(
        first,
        json!({ "action": "DELETE", "kind": "TOPIC", "name": "own", "message_count": 1 })
    );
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

    *a.options.last_mut().unwrap() = "--retention-size=1MiB".to_owned();
    restore(&location, "a", &mut a);
    eventually("the cluster is founded", || is_member(&a).then_some(()));
    let settings = &a.ok("export")["settings"];
    assert_eq!(settings["retention"], "720h");
    assert_eq!(settings["retention_size"], 0);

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
fn copied_data_directory_is_not_a_member() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.nodes[0].stop();
    let mut twin = standalone("b");
    twin.name_server.clone_from(&a.name_server);
    copy_data(b, &mut twin);
    restart(&mut twin);
    assert_fails(&twin, "topic delete t --execute", 1, "it has data but is not a member");
    restart(b);
    assert_fails(a, "catalog admit b --execute", 1, "the member b is running");
    assert_intact(a);
}

#[test]
fn owner_on_older_data_catches_up_instead_of_undoing_changes() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.ok("user create root --super");
    a.ok("user create revoked");
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(a, &mut older);
    restart(a);
    a.ok("user delete revoked");
    a.ok("topic create newer");

    copy_data(&older, a);
    a.run(0);
    wait_for_topic(a, "newer");
    for cluster in [a, b] {
        assert_eq!(
            field_values(&cluster.ok("user list")["users"], "name"),
            ["root".to_owned()].into()
        );
    }
}

#[test]
fn emptied_or_restored_member_needs_an_admission() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("topic create ordered --type fifo --broker-groups b");
    client("message send ordered x --message-group k", &b.nodes[0].client());
    let location = back_up(a);
    wipe(b);
    b.run(0);
    wait_for_warning(a, "it has empty data directories");
    change_without_b(a, "topic create newer");

    restore(&location, "b", b);
    wait_for_warning(a, "raftmq catalog admit b`, or correct");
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
    wait_for_warning(b, "raftmq topic undelete of-a-quarantined");
}

#[test]
fn backup_from_before_the_second_broker_group_needs_an_admission() {
    let mut cluster = BrokerGroups::start();
    cluster.a.ok("topic create t");
    let location = back_up(&cluster.a);
    cluster.run_b();
    let BrokerGroups { a, b, .. } = &mut cluster;
    a.ok("topic create later");
    restore(&location, "a", a);
    wait_for_warning(a, "raftmq catalog promote");
    b.ok("catalog promote b --execute");
    wait_for_warning(b, "raftmq catalog admit a");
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
    // This warning appears once the route of the previous process has expired.
    wait_for_warning(a, "restored or copied data");
    assert_fails(a, "topic delete t --execute", 1, "restored or copied data");
}

#[test]
fn whole_cluster_is_restored_from_its_backups() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    let location = back_up(a);
    wipe(b);
    restore(&location, "a", a);
    restore(&location, "b", b);
    a.ok("catalog promote a --execute");
    wait_for_warning(a, "raftmq catalog admit b");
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
    wait_for_warning(b, "it has data but is not a member");
    assert_fails(b, "topic delete ordered --execute", 1, "not a member");
    assert_eq!(a.cli("catalog admit b").preview()["differences"][0]["name"], "ordered");
}

#[test]
fn settings_apply_to_all_broker_groups_and_survive_restarts() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.ok("config set auto_create_topics true");
    let options = ["--flush=async", "--retention-size=1MiB", "--amqp-plaintext-passwords"];
    b.options.extend(options.map(str::to_owned));
    restart(b);
    send("fresh", "x", &b.nodes[0].client());
    wait_for_topic(a, "fresh");
    let shown = printed(b, "config show");
    for setting in
        ["auto_create_topics 1 true", "retention_size 1 0", "amqp_plaintext_passwords 1 false"]
    {
        assert!(shown.contains(&format!("{setting} catalog")), "{shown}");
    }
    let doctor = printed(a, &format!("doctor --endpoint {}", a.name_server));
    assert!(
        doctor.contains("flush differs between broker groups: async in b; sync in a"),
        "{doctor}"
    );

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

    /// Starts the owner `a` and the members `b` and `c`, all with `option`.
    fn run_three(&self, option: &str) -> [Cluster; 3] {
        ["a", "b", "c"].map(|name| {
            let mut cluster = self.run(name, &[option]);
            cluster.cli_env.extend(cluster.node_env.clone());
            eventually("the broker group is a member", || is_member(&cluster).then_some(()));
            cluster
        })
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
fn member_that_starts_to_accept_plaintext_is_rejected() {
    let secured = Secured::start();
    let [a, mut b] = secured.run_two("--allow-plaintext=none");
    b.options.pop();
    restart(&mut b);
    for cluster in [&a, &b] {
        wait_for_warning(cluster, "the cluster rejects broker group b");
    }
}

/// Rolls the owner back to the time before `lost_commands` and a revocation.
fn assert_rolled_back_owner_is_fenced(lost_commands: &[&str]) {
    let secured = Secured::start();
    let [mut a, mut b] = secured.run_two("--require-auth=true");
    a.ok("topic create t");
    a.ok("user create revoked");
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(&a, &mut older);
    restart(&mut a);
    for line in lost_commands {
        a.ok(line);
    }
    a.ok("user delete revoked");

    b.nodes[0].stop();
    copy_data(&older, &mut a);
    restart(&mut a);
    eventually("the owner diverges", || {
        a.cli("topic create diverged");
        topics(&a).contains("diverged").then_some(())
    });
    restart(&mut b);
    let send = |cluster: &Cluster| {
        let mut send =
            command(&["message", "send", "t", "x", "--endpoint", &cluster.nodes[0].client()]);
        send.envs(cluster.cli_env.clone()).output().unwrap()
    };
    eventually("the owner is fenced", || {
        send(&a).err().contains("does not follow the catalog").then_some(())
    });
    assert_eq!(send(&b).code(), 0);

    b.nodes[0].kill();
    restart(&mut a);
    assert!(a.cli("user list").err().contains("does not follow the catalog"));
    a.cli("catalog promote a --execute");
    assert_eq!(send(&a).code(), 0);
}

#[test]
fn owner_that_has_lost_a_revocation_serves_no_client() {
    assert_rolled_back_owner_is_fenced(&[]);
}

#[test]
fn owner_that_has_lost_whole_epochs_serves_no_client() {
    assert_rolled_back_owner_is_fenced(&["catalog transfer b", "catalog transfer a"]);
}

fn forget_b(owner: &Cluster) {
    change_until(owner, "cluster drain-broker-group b --forget --execute", |output| {
        output.status.success() || output.err().contains("has no broker group b")
    });
}

#[test]
fn rolled_back_owner_cannot_hide_a_revocation_by_forgetting_a_member_and_transferring() {
    let list_as_eve = |cluster: &Cluster| {
        cluster
            .command("user list")
            .env("RAFTMQ_BOOTSTRAP_USER", "eve:key-of-eve")
            .output()
            .unwrap()
    };
    let is_revoked = |cluster: &Cluster| list_as_eve(cluster).err().contains("unknown user");
    let mut secured = Secured::start();
    let [mut a, mut b, mut c] = secured.run_three("--require-auth=true");
    change_until(&a, "user create eve --super --secret-key key-of-eve", |_| {
        list_as_eve(&b).status.success()
    });
    c.nodes[0].kill();
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(&a, &mut older);
    restart(&mut a);
    change_until(&a, "user delete eve", |_| is_revoked(&b));

    b.nodes[0].kill();
    copy_data(&older, &mut a);
    secured.restart_name_server();
    restart(&mut a);
    restart(&mut c);
    forget_b(&a);
    change_until(&a, "catalog transfer c", |_| owner(&c) == "c");
    eventually("the user is back", || list_as_eve(&c).status.success().then_some(()));

    restart(&mut b);
    for cluster in [&c, &a] {
        eventually("the copy without the revocation is fenced", || {
            list_as_eve(cluster).err().contains("does not follow the catalog").then_some(())
        });
    }
    eventually("the revocation is kept", || is_revoked(&b).then_some(()));
}

#[test]
fn revocation_on_the_shorter_fork_fences_only_the_longer_one() {
    let has_eve =
        |cluster: &Cluster| field_values(&cluster.ok("user list")["users"], "name").contains("eve");
    let mut secured = Secured::start();
    let [mut a, mut b, mut c] = secured.run_three("--require-auth=true");
    change_until(&a, "user create eve", |_| has_eve(&b));
    c.nodes[0].kill();
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(&a, &mut older);
    restart(&mut a);
    change_until(&a, "user delete eve", |_| !has_eve(&b));

    b.nodes[0].kill();
    copy_data(&older, &mut a);
    secured.restart_name_server();
    restart(&mut a);
    restart(&mut c);
    for name in ["t", "u"] {
        let line = format!("topic create {name} --broker-groups c");
        change_until(&a, &line, |_| topics(&c).contains(name));
    }
    a.nodes[0].kill();
    restart(&mut b);
    wait_for_warning(&c, "a change to users or require_auth that broker group b has");
    assert!(c.cli("user list").err().contains("does not follow the catalog"));
    assert!(!has_eve(&b));
}

#[test]
fn forgotten_member_requires_authentication_while_the_owner_is_down() {
    let rejects_anonymous = |cluster: &Cluster| {
        let output = cluster.command("user list").env_remove("RAFTMQ_BOOTSTRAP_USER").output();
        output.unwrap().err().contains("authentication required")
    };
    let secured = Secured::start();
    let [a, mut b, mut c] = secured.run_three("--require-auth=false");
    b.nodes[0].kill();
    forget_b(&a);
    change_until(&a, "config set require_auth true", |_| rejects_anonymous(&c));
    // The only witness is the broker group that `b` still takes for the owner.
    change_until(&a, "catalog transfer c", |_| owner(&c) == "c");

    c.nodes[0].kill();
    b.run(0);
    eventually("authentication is required", || rejects_anonymous(&b).then_some(()));
}

#[test]
fn member_that_has_missed_require_auth_cannot_withdraw_it() {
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

    change_until(&b, "catalog promote b --execute", |_| owner(&b) == "b");
    restart(&mut a);
    change_until(&b, "catalog admit a --execute", |output| {
        output.err().contains("its setting require_auth is true")
    });
}

#[test]
fn replaced_owner_is_fenced_by_a_successor_of_the_same_name() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    let location = back_up(a);
    a.nodes[0].kill();
    change_until(b, "catalog promote b --execute", |_| owner(b) == "b");
    let mut successor = standalone("a");
    successor.name_server.clone_from(&a.name_server);
    restore(&location, "a", &mut successor);
    change_until(b, "catalog admit a --execute", |_| is_member(&successor));
    change_until(b, "catalog transfer a", |_| owner(&successor) == "a");

    b.nodes[0].kill();
    restart(a);
    eventually("the replaced owner is fenced", || (!is_member(a)).then_some(()));
}

#[test]
fn owner_on_disks_from_before_a_member_learns_from_its_fetch() {
    let mut secured = Secured::start();
    let mut a = secured.run("a", &[]);
    change_until(&a, "topic create early", |output| output.status.success());
    // On disks without the first user, the owner would create it again, and so fork the catalog.
    eventually("the first user exists", || {
        a.nodes[0].log().contains("created the first user").then_some(())
    });
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(&a, &mut older);
    restart(&mut a);
    let b = secured.run("b", &[]);
    change_until(&b, "topic create late", |output| output.status.success());

    secured.name_servers.nodes[0].kill();
    copy_data(&older, &mut a);
    restart(&mut a);
    wait_for_topic(&a, "late");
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
    eventually("the fence ends", || b.cli("user list").status.success().then_some(()));
}

#[test]
fn diverged_member_quarantines_an_incomplete_deletion_and_adopts_the_dead_letter_retention() {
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
    wait_for_warning(b, "raftmq catalog admit a");
    change_until(b, "catalog admit a --execute", |_| owner(a) == "b");
    wait_for_warning(a, "raftmq topic undelete t-quarantined");
    eventually("the retention arrives", || has_retention(a).then_some(()));
}

#[test]
fn admission_previews_a_shorter_retention_as_a_loss() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    b.nodes[0].kill();
    a.ok("cluster drain-broker-group b --forget --execute");
    a.ok("config set retention_size 1GiB --execute");
    a.ok("topic update t --retention 1h --execute");
    b.run(0);
    wait_for_warning(a, "raftmq catalog admit b");
    let preview = a.cli("catalog admit b").preview();
    assert_eq!(preview["differences"][0]["action"], "SHORTEN");
    assert_eq!(preview["kept_message_count"], 0);
    assert_eq!(preview["smaller_retention_bytes"], 1 << 30);

    b.options.push("--flush=async".to_owned());
    restart(b);
    change_until(a, "catalog admit b", |output| output.err().contains("flush is async"));
}

#[test]
fn authentication_is_enabled_at_run_time_and_weaker_broker_groups_are_rejected() {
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
    let reason = "its setting require_auth is false";
    wait_for_warning(&a, reason);
    eventually("the reason is logged", || open.nodes[0].log().contains(reason).then_some(()));
    assert_fails(&open, "user create stranger --super", 1, reason);
    assert_fails(&a, "catalog admit open --execute", 1, reason);
    open.options.push("--require-auth=true".to_owned());
    open.cli_env.clone_from(&a.cli_env);
    restart(&mut open);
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
    client("message receive t --group g --count 1", &b.nodes[0].client());
    client("message receive t --group h --count 1", &a.nodes[0].client());
    b.options.push("--retention-check-interval=1s".to_owned());
    restart(b);
    wait_for_membership(b);
    eventually("the message that h has not read counts as unconsumed", || {
        let topic = b.ok("topic describe t --broker-group b");
        topic["unconsumed_bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
}

#[test]
fn stale_member_does_not_apply_an_outdated_retention() {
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
    // The warning takes 5 s, which covers several rounds of retention.
    wait_for_warning(b, "its owner, broker group a, is unavailable");
    assert_eq!(b.ok("topic describe t --broker-group b")["queues"][0]["message_count"], 1);
}

#[test]
fn replaced_owner_finds_its_successor_despite_a_wrong_name_server() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    a.nodes[0].kill();
    b.ok("catalog promote b --execute");
    let mut other = Cluster::new(1);
    other.run_name_server(0);
    a.name_server = other.nodes[0].client();
    restart(a);
    eventually("the former owner follows", || (owner(a) == "b").then_some(()));
}

#[test]
fn owner_on_older_disks_suspends_retention_until_every_member_has_fetched() {
    let BrokerGroups { a, b, name_servers } = &mut start();
    a.options.push("--retention-check-interval=1h".to_owned());
    restart(a);
    wait_for_membership(a);
    a.ok("topic update t --retention 1s --execute");
    a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(a, &mut older);
    restart(a);
    a.ok("topic update t --retention 30d --execute");

    b.nodes[0].kill();
    copy_data(&older, a);
    name_servers.nodes[0].kill();
    name_servers.run_name_server(0);
    *a.options.last_mut().unwrap() = "--retention-check-interval=1s".to_owned();
    restart(a);
    // The warning takes at least 4 s, which covers several rounds of retention.
    wait_for_warning(a, "broker group b may have a newer catalog");
    let count = || a.ok("topic describe t --broker-group a")["queues"][0]["message_count"].clone();
    assert_eq!(count(), 1);

    restart(b);
    wait_for_membership(b);
    eventually("the owner catches up", || {
        let revision = |cluster: &Cluster| cluster.group_status(0)["catalog"]["revision"].clone();
        (revision(a) == revision(b)).then_some(())
    });
    assert_eq!(count(), 1);
    a.ok("topic update t --retention 1s --execute");
    eventually("retention resumes", || (count() == 0).then_some(()));
}

#[test]
fn repeated_admission_quarantines_the_messages_that_it_has_not_previewed() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &mut start();
    restore(&back_up(a), "b", b);
    b.nodes[0].stop();
    let mut older = standalone("b");
    copy_data(b, &mut older);
    restart(b);
    wait_for_warning(a, "raftmq catalog admit b");
    a.ok("catalog admit b --execute");
    wait_for_membership(b);
    a.ok("topic delete t --execute");
    eventually("the name is free", || a.cli("topic create t").status.success().then_some(()));

    a.nodes[0].kill();
    copy_data(&older, b);
    restart(b);
    let sent = send("t", "late", &b.nodes[0].client());
    restart(a);
    wait_for_warning(b, "is quarantined");
    wait_for_membership(b);
    b.ok("topic undelete t-quarantined --as found");
    assert!(bodies(b, "found").contains(&sent));
}

#[test]
fn clone_of_a_running_node_rejects_changes() {
    let BrokerGroups { a, name_servers: _name_servers, .. } = &mut BrokerGroups::start();
    a.nodes[0].stop();
    let mut clone = Cluster::new(1);
    copy_data(a, &mut clone);
    restart(a);

    // `Cluster::run` would list the clone's own address in `members`.
    let node = &mut clone.nodes[0];
    let members = [(node.id, a.nodes[0].peer())];
    let args = launch::broker_args(
        node.id,
        &node.site.data_directory,
        &node.host(),
        PORT,
        &members,
        &a.name_server,
    );
    let mut broker = command(&[]);
    broker.args(args).args(&a.options).arg("--tls=off");
    node.spawn(broker);

    wait_for_warning(&clone, "is a clone");
    for line in ["topic create of-clone", "catalog promote a --execute"] {
        assert_fails(&clone, line, 1, "is a clone");
    }
    change_until(a, "topic create of-a", |output| output.status.success());
    assert_eq!(topics(a), BTreeSet::from(["of-a".to_owned()]));
}

#[test]
fn retention_waits_after_the_owner_has_seen_a_newer_restored_catalog() {
    let mut cluster = BrokerGroups::start();
    cluster.a.ok("topic create t");
    cluster.a.nodes[0].stop();
    let mut older = standalone("a");
    copy_data(&cluster.a, &mut older);
    restart(&mut cluster.a);
    cluster.run_b();
    let BrokerGroups { a, b, name_servers } = &mut cluster;
    change_until(a, "config set retention 30d", |output| output.status.success());
    let location = back_up(a);

    b.nodes[0].kill();
    copy_data(&older, a);
    // The restart makes the name server forget `b`.
    name_servers.run_name_server(0);
    restart(a);
    wait_for_membership(a);
    restore(&location, "b", b);
    let rejection = "rejects broker group b";
    wait_for_warning(a, rejection);
    wait_for_warning(a, "retention waits");

    // The rejection disappears once the last call from `b` has expired.
    b.nodes[0].stop();
    eventually("retention still waits without the broker group", || {
        let status = a.status_of(0)?;
        let warnings = status["warnings"].as_str()?;
        (!warnings.contains(rejection) && warnings.contains("retention waits")).then_some(())
    });
}
