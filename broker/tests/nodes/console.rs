//! Tests of the HTTP JSON API: its operations, and its access control with and without
//! authentication.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmq_proto::signature::Credentials;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::{Cluster, TEST_TIMEOUT};

/// The status code, headers and JSON body of an HTTP response.
struct HttpResponse(u16, String, Value);

/// Sends a request such as `GET /v1/topics`. Each line of `headers` must end with CRLF.
async fn http(
    cluster: &Cluster,
    node: usize,
    request: &str,
    headers: &str,
    body: &str,
) -> HttpResponse {
    let mut stream = TcpStream::connect(cluster.http_address(node)).await.unwrap();
    let length = body.len();
    let request = format!("{request} HTTP/1.0\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (headers, body) = response.split_once("\r\n\r\n").unwrap();
    let status = headers.split(' ').nth(1).unwrap().parse().unwrap();
    HttpResponse(status, headers.to_owned(), serde_json::from_str(body).unwrap_or_default())
}

/// Sends a request with a JSON body, asserts status 200, and returns the response body.
async fn http_ok(cluster: &Cluster, node: usize, request: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let HttpResponse(status, _, response) = http(cluster, node, request, "", &body).await;
    assert_eq!(status, 200, "{request}: {response}");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_serves_the_whole_json_api() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = (leader + 1) % 3;
    http_ok(&cluster, node, "POST /v1/topics", &json!({ "name": "orders", "queue_count": 1 }))
        .await;
    http_ok(&cluster, node, "POST /v1/groups", &json!({ "name": "billing" })).await;
    let send = "POST /v1/topics/orders/messages?tag=new&keys=17&properties.color=red";
    let HttpResponse(status, _, sent) = http(&cluster, node, send, "", "h\u{e9}llo").await;
    assert_eq!((status, &sent["offset"]), (200, &json!(0)), "{sent}");

    let find = "GET /v1/topics/orders/messages/find?key=17";
    let found = http_ok(&cluster, node, find, &Value::Null).await;
    let message = &found["messages"][0]["message"];
    assert_eq!(message["body"], STANDARD.encode("h\u{e9}llo"));
    assert_eq!(message["system_properties"]["tag"], "new");
    assert_eq!(message["user_properties"]["color"], "red");
    let find = "GET /v1/topics/orders/messages/find?stored.from_ms=0";
    let found = http_ok(&cluster, node, find, &Value::Null).await;
    assert!(found["messages"][0].is_object(), "{found}");

    let receive = "POST /v1/groups/billing/topics/orders/receive?wait_ms=5000";
    let received = http_ok(&cluster, node, receive, &Value::Null).await;
    let handle = &received["messages"][0]["system_properties"]["receipt_handle"];
    let ack = json!({ "receipt_handles": [handle] });
    http_ok(&cluster, node, "POST /v1/groups/billing/topics/orders/ack", &ack).await;

    let overview = http_ok(&cluster, node, "GET /v1/overview", &Value::Null).await;
    assert_eq!(overview["cluster"]["members"].as_array().unwrap().len(), 3);
    assert!(overview["send_ms"].is_number() && overview["leader_since_ms"] != 0, "{overview}");
    // Topic listings may be up to 2 s stale.
    let started = Instant::now();
    let page = loop {
        let page = http_ok(&cluster, node, "GET /v1/topics?search=ORD", &Value::Null).await;
        if page["total_count"] == 1 && page["topics"][0]["group_count"] == 1 {
            break page;
        }
        assert!(started.elapsed() < TEST_TIMEOUT, "{page}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(page["topics"][0]["message_types"], json!(["NORMAL"]));

    for (request, expected, code) in [
        ("GET /v1/topics/none", 404, "NOT_FOUND"),
        ("GET /v1/nothing", 404, "NOT_FOUND"),
        ("GET /v1/topics/%FF", 400, "INVALID_ARGUMENT"),
        ("PUT /v1/topics", 405, "UNIMPLEMENTED"),
    ] {
        let HttpResponse(status, _, rejected) = http(&cluster, node, request, "", "").await;
        assert_eq!((status, &rejected["error"]["code"]), (expected, &json!(code)), "{rejected}");
    }
    let invalid = "GET /v1/topics/orders/messages?count=few";
    let HttpResponse(status, _, rejected) = http(&cluster, node, invalid, "", "").await;
    let text = rejected["error"]["message"].as_str().unwrap();
    assert!(status == 400 && text.contains("count"), "{rejected}");
    let HttpResponse(status, headers, _) = http(&cluster, node, "GET /", "", "").await;
    assert!(status == 200 && headers.contains("default-src 'none'"), "{headers}");

    let other = (0..3).find(|index| *index != node && *index != leader).unwrap();
    cluster.stop_node(other).await;
    let settings = format!("GET /v1/cluster/nodes/{}/settings", other + 1);
    let HttpResponse(status, _, rejected) = http(&cluster, node, &settings, "", "").await;
    let text = rejected["error"]["message"].as_str().unwrap();
    assert!(status == 503 && text.starts_with("the target node"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delayed_message_list_is_paginated() {
    let cluster = Cluster::start(1).await;
    let topic = json!({ "name": "t", "message_types": ["DELAY"] });
    http_ok(&cluster, 0, "POST /v1/topics", &topic).await;
    for _ in 0..2 {
        http_ok(&cluster, 0, "POST /v1/topics/t/messages?delay_ms=3600000", &json!("later")).await;
    }
    let first = http_ok(&cluster, 0, "GET /v1/delayed?topic=t&count=1", &Value::Null).await;
    assert_eq!(first["stopped_at_ms"], first["messages"][0]["due_ms"], "{first}");
    let all = http_ok(&cluster, 0, "GET /v1/delayed?topic=t", &Value::Null).await;
    assert!(all["messages"][1].is_object() && all["stopped_at_ms"].is_null(), "{all}");
    let next = format!("GET /v1/delayed?topic=t&after={}", first["next"].as_str().unwrap());
    let second = http_ok(&cluster, 0, &next, &Value::Null).await;
    assert_eq!((&second["messages"], &second["next"]), (&json!([all["messages"][1]]), &json!("")));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_auth_only_local_callers_can_write_or_read_messages() {
    let cluster = Cluster::start(1).await;
    let status = async |cluster: &Cluster, request: &str, headers: &str| {
        let body = if request.starts_with("POST") { r#"{ "name": "t" }"# } else { "" };
        http(cluster, 0, request, headers, body).await.0
    };
    let dns_rebinding = "Host: attacker.example\r\n";
    for request in ["POST /v1/topics", "GET /v1/topics", "GET /", "GET /metrics"] {
        let HttpResponse(status, _, rejected) = http(&cluster, 0, request, dns_rebinding, "").await;
        assert!(status == 403 && rejected.to_string().contains("localhost"), "{rejected}");
    }
    for proxy in ["Forwarded: for=192.0.2.7", "X-Forwarded-For: 192.0.2.7"] {
        let forwarded = format!("Host: localhost:8084\r\n{proxy}\r\n");
        assert_eq!(status(&cluster, "POST /v1/topics", &forwarded).await, 403, "{proxy}");
        assert_eq!(status(&cluster, "GET /v1/traffic", &forwarded).await, 200, "{proxy}");
    }
    let cross_origin = "Host: localhost:8084\r\nOrigin: http://attacker.example\r\n";
    assert_eq!(status(&cluster, "POST /v1/topics", cross_origin).await, 403);
    assert_eq!(status(&cluster, "POST /v1/topics", "Host: localhost:8084\r\n").await, 200);

    let open = Cluster::start_with(1, |config| {
        config.http_listen = "0.0.0.0:0".to_owned();
    });
    let open = open.await;
    assert_eq!(status(&open, "GET /v1/cluster", "").await, 200);
    assert_eq!(status(&open, "POST /v1/topics", "").await, 403);
    assert_eq!(status(&open, "GET /v1/topics/t/messages", "").await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_cookies_and_basic_auth_both_authenticate() {
    let keys = Credentials { access_key: "admin".into(), secret_key: "a secret:key".into() };
    let cluster = Cluster::start_with(1, |config| {
        config.require_auth = true;
        config.bootstrap_user = Some(keys.clone());
    });
    let cluster = cluster.await;
    let basic = format!("Authorization: Basic {}\r\n", STANDARD.encode("admin:a secret:key"));
    // Wait until the leader has created the first user.
    let started = Instant::now();
    while http(&cluster, 0, "GET /v1/users", &basic, "").await.0 != 200 {
        assert!(started.elapsed() < TEST_TIMEOUT, "the first user was not created");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(http(&cluster, 0, "GET /v1/topics", "", "").await.0, 401);
    let basic = basic.replace("Basic", "basic");
    assert_eq!(http(&cluster, 0, "GET /v1/topics", &basic, "").await.0, 200);
    let mut signature = tonic::metadata::MetadataMap::new();
    keys.sign(&mut signature);
    let header = |name| format!("{name}: {}\r\n", raftmq_proto::header(&signature, name));
    let signed = header("authorization") + &header("x-mq-date-time");
    assert_eq!(http(&cluster, 0, "GET /v1/topics", &signed, "").await.0, 401);
    let log_in = async |secret: &str| {
        let body = json!({ "access_key": "admin", "secret_key": secret }).to_string();
        http(&cluster, 0, "POST /v1/session", "", &body).await
    };
    assert_eq!(log_in("wrong key").await.0, 401);
    let HttpResponse(status, _, rejected) = log_in(&"long".repeat(1100)).await;
    assert_eq!((status, &rejected["error"]["code"]), (400, &json!("INVALID_ARGUMENT")));
    let HttpResponse(status, headers, _) = log_in("a secret:key").await;
    assert_eq!(status, 204, "{headers}");
    let cookie = headers.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    let cookie = format!("Cookie: other=1; {}\r\n", cookie.split(';').next().unwrap());
    let HttpResponse(status, _, session) = http(&cluster, 0, "GET /v1/session", &cookie, "").await;
    assert_eq!((status, &session["user"]), (200, &json!("admin")), "{session}");
    assert_eq!(http(&cluster, 0, "GET /v1/topics", &cookie, "").await.0, 200);
    let other = json!({ "name": "other", "secret": { "key": "secret-of-other" } }).to_string();
    assert_eq!(http(&cluster, 0, "POST /v1/users", &basic, &other).await.0, 200);
    let other = json!({ "access_key": "other", "secret_key": "secret-of-other" }).to_string();
    for _ in 0..1001 {
        assert_eq!(http(&cluster, 0, "POST /v1/session", "", &other).await.0, 204);
    }
    let status = http(&cluster, 0, "GET /v1/topics", &cookie, "").await.0;
    assert_eq!(status, 200, "the logins of another user must not end the session");
    http(&cluster, 0, "DELETE /v1/session", &cookie, "").await;
    assert_eq!(http(&cluster, 0, "GET /v1/topics", &cookie, "").await.0, 401);
}
