//! Checks that a tenant sees its own resources, and no name of the victim.

use futures::future::join_all;
use serde_json::{Value, json};

use super::transport::{Outcome, Request, credentials, http};
use super::{GROUP, Matrix, TOPIC, Target, as_admin};
use crate::cluster::{Cluster, Node, TEST_TIMEOUT, command};
use crate::wait::wait_for;

/// Returns whether any user may make the request, because its response is filtered.
pub(super) fn is_list(request: &Request) -> bool {
    let paths = [
        "overview",
        "topics",
        "groups",
        "dead-letters",
        "deleted-topics",
        "clients",
        "cluster/moves",
        "subscriptions",
        "teams",
        "users",
    ];
    match request {
        Request::Admin { method, .. } => [
            "ListTopics",
            "ListGroups",
            "ListDeadLetters",
            "ListMoves",
            "ListSubscriptions",
            "ListClients",
            "ListDeletedTopics",
            "ListTeams",
            "ListUsers",
        ]
        .contains(&method.name()),
        Request::Http { line, .. } => {
            paths.iter().any(|path| line.starts_with(&format!("GET /v1/{path}?")))
        }
        Request::Messaging { .. } | Request::Remoting(_) | Request::Amqp { .. } => false,
    }
}

/// Lets the tenant and the victim consume each other's topic, and checks the tenant's view at all targets.
pub(super) async fn check(matrix: &Matrix<'_>, targets: [Target<'_>; 4]) {
    let node = targets[0].node;
    as_admin(node, "POST /v1/topics/own-topic/messages?message_id=shared", json!("x")).await;
    for (group, topic) in [(GROUP, "own-topic"), ("own-group", TOPIC), ("own-group", "own-topic")] {
        let line = format!("POST /v1/groups/{group}/topics/{topic}/receive");
        as_admin(node, &line, json!({ "wait_ms": 5000 })).await;
    }
    let delayed = json!({ "name": "victim-delayed", "settings": { "message_types": ["DELAY"] } });
    as_admin(node, "POST /v1/topics", delayed).await;
    as_admin(node, "POST /v1/topics/victim-delayed/messages?delay_ms=3600000", json!("x")).await;
    let checks = targets.map(async |target| {
        check_admin_port(matrix, target.node).await;
        check_names(target.node).await;
        check_counts(target.node).await;
    });
    join_all(checks).await;
}

/// Checks that `doctor` hides the missing topics that other clients requested from the name server.
pub(super) fn check_doctor(cluster: &Cluster) {
    let run = |user: &str, args: &[&str]| {
        let mut command = command(args);
        command.args(["--endpoint", &cluster.name_server]).envs(cluster.cli_env.clone());
        command.env("RAFTMQ_ACCESS_KEY", user);
        command.env("RAFTMQ_SECRET_KEY", credentials(user).secret_key);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    run("victim", &["message", "send", "victim-typo", "x"]);
    let complete = run("admin", &["doctor"]);
    assert!(complete.contains("victim-typo"), "{complete}");
    let filtered = run("tenant", &["doctor"]);
    assert!(!filtered.is_empty() && !filtered.contains("victim"), "{filtered}");
}

/// Returns the tenant's response, which must not name a resource of the victim.
async fn as_tenant(node: &Node, line: &str) -> Value {
    let response = wait_for(line, async || match http(node, "tenant", line, "", "").await {
        (200, response) => Ok(response),
        (status, response) => Err(format!("{status} {response}")),
    });
    let response = response.await;
    assert!(!response.contains("victim"), "{line}: {response}");
    serde_json::from_str(&response).unwrap()
}

async fn check_admin_port(matrix: &Matrix<'_>, node: &Node) {
    for method in ["ListTopics", "ListGroups"] {
        let request = matrix.generator.admin(method, &json!({}));
        let listed = wait_for(method, async || {
            match request.send(node, matrix.operator, "tenant", TEST_TIMEOUT).await {
                (Outcome::Succeeded, text) => Ok(text),
                (_, text) => Err(text),
            }
        });
        let text = listed.await;
        assert!(text.contains("own-") && !text.contains("victim"), "{method}: {text}");
    }
}

async fn check_names(node: &Node) {
    let find = "GET /v1/topics/own-topic/messages/find?message_id=shared";
    let found = as_tenant(node, find).await;
    let queue_id = &found["messages"][0]["queue_id"];
    let history =
        format!("GET /v1/topics/own-topic/messages/history?broker_group=a&queue_id={queue_id}");
    for line in [
        find,
        history.as_str(),
        "GET /v1/topics",
        "GET /v1/groups",
        "GET /v1/topics/own-topic",
        "GET /v1/topics/own-topic/stats",
        "GET /v1/groups/own-group",
        "DELETE /v1/topics/own-topic",
        "DELETE /v1/groups/own-group",
    ] {
        let complete = as_admin(node, line, Value::Null).await.to_string();
        assert!(complete.contains("victim"), "{line} has nothing to hide: {complete}");
        let filtered = as_tenant(node, line).await.to_string();
        assert!(filtered.contains("own-"), "{line}: {filtered}");
    }
    let delayed = as_admin(node, "GET /v1/delayed", Value::Null).await;
    assert_eq!(delayed["messages"][0]["topic"], "victim-delayed");
    assert_eq!(as_tenant(node, "GET /v1/delayed?count=1").await["next"], "");
}

async fn check_counts(node: &Node) {
    for (list, related) in [("topics", "group_count"), ("groups", "topic_count")] {
        let page = as_tenant(node, &format!("GET /v1/{list}?count=1&reverse=true")).await;
        assert_eq!(page["total_count"], 1, "{page}");
        assert_eq!(page[list][0][related], 1, "{page}");
        let searched = as_tenant(node, &format!("GET /v1/{list}?search=victim")).await;
        assert_eq!(searched["total_count"], 0, "{searched}");
    }
    // The overview may use an older snapshot.
    wait_for("the overview counts the tenant's resources", async || {
        let overview = as_tenant(node, "GET /v1/overview").await;
        assert!(overview["cluster"].is_null(), "{overview}");
        let is_counted = overview["topic_count"] == 1 && overview["group_count"] == 1;
        is_counted.then_some(()).ok_or_else(|| overview.to_string())
    })
    .await;
}
