//! Tests of `raftmq export` and `raftmq apply`.

use std::fs::{self, File};
use std::process::Output;

use crate::cluster::{Cluster, NodeExt, OutputExt, command, eventually};
use crate::groups::BrokerGroups;

/// Runs a command with text output.
pub fn run(cluster: &Cluster, line: &str) -> Output {
    let mut command = command(&line.split_whitespace().collect::<Vec<_>>());
    command.args(["--admin", &cluster.nodes[0].admin()]).current_dir(cluster.dir.path());
    command.envs(cluster.cli_env.clone()).output().unwrap()
}

pub fn apply(cluster: &Cluster, text: &str, options: &str) -> Output {
    fs::write(cluster.dir.path().join("file.toml"), text).unwrap();
    run(cluster, &format!("apply --file file.toml {options}"))
}

pub fn credentials(user: &str, key: &str) -> Vec<(&'static str, String)> {
    vec![("RAFTMQ_ACCESS_KEY", user.to_owned()), ("RAFTMQ_SECRET_KEY", key.to_owned())]
}

pub fn export(cluster: &Cluster) -> String {
    assert_prints(&run(cluster, "export"), 0, "")
}

/// Asserts the exit code and a part of the output, and returns the output.
#[track_caller]
pub fn assert_prints(output: &Output, code: i32, part: &str) -> String {
    let text = output.out() + &output.err();
    assert!(output.code() == code && text.contains(part), "exit code {}: {text}", output.code());
    output.out()
}

const FILE: &str = r#"
topics.orders = { queues = 3, retention = "720m", max_send_rate = 9, permission = "read-only" }
topics.payments = { type = "fifo", queues = 2 }
topics.sessions = { type = "lite", max_lite_topics = 7, lite_expiration = "1d" }
topics."staging%prices" = { type = "compacted" }
groups.billing = { fifo = true, start = "latest", backoff = "1s,5s", broadcasting = false }
groups.readers = { start = "2021-01-01T08:00:00+08:00", backoff = "exponential", paused = true }

[users.root]
super = true
secret_key_env = "SECRET"

[users.app]
secret_key_env = "SECRET"
policies = [
    { resource = "topic:orders*", actions = ["pub"], source_ips = ["10.0.0.0/8"] },
    { resource = "Topic:orders*", actions = ["Sub"], decision = "deny" },
]
"#;

#[test]
fn export_of_two_broker_groups_round_trips() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let secret = ("SECRET", "a-long-secret-key".to_owned());
    broker_groups.a.cli_env.push(secret.clone());
    let a = &broker_groups.a;
    assert_prints(&apply(a, FILE, "--dry-run"), 0, "+ topic orders\n");
    assert!(!export(a).contains("orders"));
    assert_prints(&apply(a, FILE, ""), 0, "+ user app\n");
    assert_prints(&apply(a, FILE, ""), 0, "nothing changes");

    // A FIFO topic is exported and updated through a broker group that does not have it.
    broker_groups.b.ok("topic create far --type fifo --queues 1 --broker-groups b");
    a.ok("topic move far --unpin");
    assert_prints(&apply(a, "topics.far = { type = 'fifo', queues = 2 }", ""), 0, "~ topic far");
    let exported = export(a);
    assert_eq!(exported, export(&broker_groups.b));
    for part in ["[topics.far]\nqueues = 2\n", "queues = 3\nretention = \"12h\"\n", "\"deny\""] {
        assert!(exported.contains(part), "{part} is not in {exported}");
    }
    assert!(!exported.contains(&secret.1), "{exported}");
    let path = a.dir.path().join("exported.toml");
    fs::write(&path, &exported).unwrap();
    let piped = a.command("apply --file -").stdin(File::open(&path).unwrap()).output().unwrap();
    assert_eq!(piped.json()["changes"], serde_json::json!([]));

    let mut empty = Cluster::new(1);
    empty.run(0);
    empty.wait_for_voters(&[1]);
    empty.cli_env.push(secret);
    assert_prints(&apply(&empty, &exported, ""), 2, "user app: a new user needs secret_key_file");
    let with_secrets =
        ["[users.app]\n", "[users.root]\n"].iter().fold(exported.clone(), |text, user| {
            text.replace(user, &format!("{user}secret_key_env = 'SECRET'\n"))
        });
    assert_prints(&apply(&empty, &with_secrets, ""), 0, "applied 9 changes");
    assert_eq!(export(&empty), exported);

    // A user that exists in only one broker group needs no secret key either.
    a.ok("user create local --broker-group a");
    assert_prints(&apply(a, &export(a), ""), 0, "nothing changes");

    // Without the other broker group, its FIFO topic would look like a new topic.
    broker_groups.b.nodes[0].kill();
    let a = &broker_groups.a;
    assert_prints(&apply(a, "topics.far.type = 'fifo'", ""), 4, "");
    assert_prints(&run(a, "export --file exported.toml"), 4, "");
    assert_eq!(fs::read_to_string(&path).unwrap(), exported);
}

#[test]
fn invalid_or_unconfirmed_file_changes_nothing() {
    let cluster = Cluster::start(1);
    let before = export(&cluster);
    for (text, code, part) in [
        ("topics.z.queues = 5000", 2, "topic z: "),
        ("topics.z = { type = 'lite', retention = '30d' }", 2, "topic z: "),
        ("groups.z.backoff = '13h'", 2, "consumer group z: "),
        ("topics.t.queues = 4", 2, "queues cannot change from 8 to 4"),
        ("topics.t.type = 'fifo'", 2, "type cannot change"),
        ("topics.t.retention = '1h'", 6, "--execute"),
    ] {
        assert_prints(&apply(&cluster, &format!("topics.a = {{}}\n{text}"), ""), code, part);
        assert_eq!(export(&cluster), before, "{text}");
    }
    assert_prints(&apply(&cluster, "topics.t.retention = '1h'", "--execute"), 0, "applied 1");
    // A longer retention loses nothing.
    assert_prints(&apply(&cluster, "topics.t.retention = '2h'", ""), 0, "applied 1");
    assert_prints(&apply(&cluster, "topics.t = {}", ""), 0, "- retention = \"2h\"");
    assert_eq!(export(&cluster), before);
}

#[test]
fn apply_replaces_policies_and_the_secret_key_of_its_own_user() {
    let mut cluster = start_secured(1, &[]);
    fs::write(cluster.dir.path().join("key"), "the-second-secret\n").unwrap();
    let file = "users.admin = { super = true, secret_key_file = 'key' }\n\
                users.shop.secret_key_file = 'key'\n";
    let with_policy =
        format!("{file}users.shop.policies = [{{ resource = '*', actions = ['All'] }}]");
    let diff = assert_prints(&apply(&cluster, &with_policy, ""), 0, "+ secret_key = ");
    assert!(!diff.contains("the-second-secret"), "{diff}");
    assert_prints(&run(&cluster, "user list"), 1, "");

    cluster.cli_env = credentials("admin", "the-second-secret");
    assert_prints(&apply(&cluster, &with_policy, ""), 0, "nothing changes");
    assert_prints(&apply(&cluster, file, ""), 0, "- policy = \"allow All on *\"");
    assert_eq!(cluster.ok("policy list shop")["users"][0]["policies"], serde_json::json!([]));
}

#[test]
fn delivery_settings_of_a_group_are_exported_and_applied() {
    let cluster = Cluster::start(1);
    cluster.ok("group create g --concurrent --prefetch 3 --max-processing-time 5m");
    let exported = export(&cluster);
    let updated = cluster.ok("group update g --fifo --prefetch 7 --max-processing-time 1m");
    assert_eq!(updated["settings"]["prefetch"], 7, "{updated}");
    assert_eq!(updated["settings"]["processing_time_max_ms"], 60_000, "{updated}");
    assert_prints(&apply(&cluster, &exported, ""), 0, "applied 1");
    for part in ["concurrent, ", "prefetch 3, max processing time 5"] {
        assert_prints(&run(&cluster, "group describe g"), 0, part);
    }
}

const PLAIN_ACL: &str = "
accounts:
  - accessKey: shop
    secretKey: 12345678
    defaultTopicPerm: DENY
    topicPerms: [orders=PUB, wages=PUB]
  - accessKey: audit
    secretKey: 12345678
    defaultTopicPerm: SUB
    defaultGroupPerm: SUB
    topicPerms: [wages=DENY]
";

#[test]
fn converted_plain_acl_grants_the_same_access() {
    let cluster = start_secured(1, &[]);
    let resources = "topics = { orders = {}, wages = {}, other = {} }\ngroups.g = {}";
    assert_prints(&apply(&cluster, resources, ""), 0, "applied 4");

    fs::write(cluster.dir.path().join("acl.yml"), PLAIN_ACL).unwrap();
    let converted =
        command(&["migrate", "--acl", "acl.yml"]).current_dir(cluster.dir.path()).output().unwrap();
    let report = assert_prints(&converted, 0, "the secret key of shop has fewer than 12 bytes");
    let (_, suggested) = report.split_once("then run: raftmq ").unwrap();
    assert_prints(&run(&cluster, suggested), 0, "applied 2");
    for (user, line, is_allowed) in [
        ("shop", "send orders x", true),
        ("shop", "send wages x", true),
        ("shop", "send other x", false),
        ("audit", "send orders x", false),
        ("audit", "receive orders --group g", true),
        ("audit", "receive wages --group g", false),
    ] {
        let mut client = command(&["message"]);
        client.args(line.split(' ')).args(["--endpoint", &cluster.nodes[0].client()]);
        let output = client.envs(credentials(user, "12345678")).output().unwrap();
        assert_eq!(output.status.success(), is_allowed, "{user}, {line}: {}", output.err());
    }
}

/// The secret key of the super user `admin` in a cluster of [`start_secured`].
pub const ADMIN_KEY: &str = "the-first-secret";

/// Starts a broker group with access control, whose commands run as `admin`.
pub fn start_secured(node_count: u64, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(node_count);
    let bootstrap = format!("--bootstrap-user=admin:{ADMIN_KEY}");
    let options = options.iter().copied().chain(["--require-auth", &bootstrap]);
    cluster.options = options.map(str::to_owned).collect();
    cluster.cli_env = credentials("admin", ADMIN_KEY);
    (0..cluster.nodes.len()).for_each(|node| cluster.run(node));
    eventually("the first user exists", || cluster.cli("user list").status.success().then_some(()));
    cluster.wait_for_voters(&Vec::from_iter(1..=node_count));
    cluster
}

#[test]
fn apply_rotates_and_retires_a_key() {
    let cluster = start_secured(1, &[]);
    fs::write(cluster.dir.path().join("key"), "the-second-secret").unwrap();
    let retired = "[users.admin]\nsuper = true\nsecret_key_file = 'key'\n";
    let rotating = format!("{retired}keep_previous_key = true");
    assert_prints(&apply(&cluster, &rotating, ""), 0, "+ keep_previous_key = true");
    assert_prints(&apply(&cluster, &rotating, ""), 0, "nothing changes");
    assert_prints(&apply(&cluster, &export(&cluster), ""), 0, "nothing changes");
    assert_prints(&apply(&cluster, retired, ""), 0, "+ keep_previous_key = false");
    assert_prints(&run(&cluster, "user list"), 1, "");
}

#[test]
fn prune_deletes_only_unlisted_resources_that_the_caller_may_delete() {
    let mut cluster = start_secured(1, &[]);
    let resources = "topics = { own-a = {}, own-b = {}, shared = {}, payroll = {} }\n\
                     groups = { old = {} }";
    assert_prints(&apply(&cluster, resources, ""), 0, "applied 5");
    cluster.ok("user create team --secret-key the-team-secret");
    cluster.ok("policy create team --resources Topic:own-* --actions All");
    cluster.ok("policy create team --resources Topic:shared --actions Sub");
    let file = "topics.own-a = {}";
    let before = export(&cluster);
    assert_prints(&apply(&cluster, file, "--prune"), 6, "- topic payroll");
    assert_prints(&apply(&cluster, file, "--prune --dry-run"), 0, "- user team");
    assert_prints(&apply(&cluster, "", "--prune --execute"), 2, "would delete everything");
    let demotion = "users = { admin.super = false, team.super = true }";
    assert_prints(&apply(&cluster, demotion, "--prune --execute"), 2, "demotes admin");
    assert_eq!(export(&cluster), before);

    cluster.cli_env = credentials("team", "the-team-secret");
    let diff = assert_prints(&apply(&cluster, file, "--prune --execute"), 0, "applied 1");
    assert!(diff.contains("- topic own-b") && !diff.contains("payroll"), "{diff}");

    cluster.cli_env = credentials("admin", "the-first-secret");
    assert_prints(&apply(&cluster, file, "--prune --execute"), 0, "applied 4");
    assert_prints(&apply(&cluster, file, "--prune"), 0, "nothing changes");
    for kept in ["topics.own-a", "users.admin"] {
        assert!(export(&cluster).contains(kept), "{kept}");
    }
}
