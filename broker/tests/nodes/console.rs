//! Tests of the HTTP JSON API: its operations, and its access control with and without
//! authentication.

use std::time::Duration;
use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmq_proto::signature::Credentials;
use serde_json::Value;
use serde_json::json;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::cluster::PATIENCE;

/// The status code, headers and JSON body of an HTTP response.
struct Answer(u16, String, Value);

/// Sends a request such as `GET /v1/topics`. Each line of `headers` must end with CRLF.
async fn ask(cluster: &Cluster, number: usize, request: &str, headers: &str, body: &str) -> Answer {
    let mut stream = TcpStream::connect(cluster.http_address(number)).await.unwrap();
    let length = body.len();
    let request = format!("{request} HTTP/1.0\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (headers, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = headers.split(' ').nth(1).unwrap().parse().unwrap();
    Answer(status, headers.to_owned(), serde_json::from_str(body).unwrap_or_default())
}

/// Sends a request with a JSON body, asserts status 200, and returns the response body.
async fn done(cluster: &Cluster, number: usize, request: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let Answer(status, _, answer) = ask(cluster, number, request, "", &body).await;
    assert_eq!(status, 200, "{request}: {answer}");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_does_everything_with_plain_requests() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = (leader + 1) % 3;
    done(&cluster, node, "POST /v1/topics", &json!({ "name": "orders", "queue_count": 1 })).await;
    done(&cluster, node, "POST /v1/groups", &json!({ "name": "billing" })).await;
    let send = "POST /v1/topics/orders/messages?tag=new&keys=17&properties.color=red";
    let Answer(status, _, sent) = ask(&cluster, node, send, "", "h\u{e9}llo").await;
    assert_eq!((status, &sent["offset"]), (200, &json!(0)), "{sent}");

    let find = "GET /v1/topics/orders/messages/find?key=17";
    let found = done(&cluster, node, find, &Value::Null).await;
    let message = &found["messages"][0]["message"];
    assert_eq!(message["body"], STANDARD.encode("h\u{e9}llo"));
    assert_eq!(message["system_properties"]["tag"], "new");
    assert_eq!(message["user_properties"]["color"], "red");
    let find = "GET /v1/topics/orders/messages/find?stored.from_ms=0";
    let found = done(&cluster, node, find, &Value::Null).await;
    assert!(found["messages"][0].is_object(), "{found}");

    let receive = "POST /v1/groups/billing/topics/orders/receive?wait_ms=5000";
    let received = done(&cluster, node, receive, &Value::Null).await;
    let handle = &received["messages"][0]["system_properties"]["receipt_handle"];
    let ack = json!({ "receipt_handles": [handle] });
    let acked = done(&cluster, node, "POST /v1/groups/billing/topics/orders/ack", &ack).await;
    assert_eq!(acked["errors"], json!([""]));

    let overview = done(&cluster, node, "GET /v1/overview", &Value::Null).await;
    assert_eq!(overview["cluster"]["members"].as_array().unwrap().len(), 3);
    assert!(overview["send_ms"].is_number() && overview["leader_since_ms"] != 0, "{overview}");
    // Topic listings may be up to 2 s stale.
    let started = Instant::now();
    let page = loop {
        let page = done(&cluster, node, "GET /v1/topics?search=ORD", &Value::Null).await;
        if page["total_count"] == 1 && page["topics"][0]["group_count"] == 1 {
            break page;
        }
        assert!(started.elapsed() < PATIENCE, "{page}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(page["topics"][0]["message_types"], json!(["NORMAL"]));

    for (request, expected, code) in [
        ("GET /v1/topics/none", 404, "NOT_FOUND"),
        ("GET /v1/nothing", 404, "NOT_FOUND"),
        ("GET /v1/topics/%FF", 400, "INVALID_ARGUMENT"),
        ("PUT /v1/topics", 405, "UNIMPLEMENTED"),
    ] {
        let Answer(status, _, refused) = ask(&cluster, node, request, "", "").await;
        assert_eq!((status, &refused["error"]["code"]), (expected, &json!(code)), "{refused}");
    }
    let wrong = "GET /v1/topics/orders/messages?count=few";
    let Answer(status, _, refused) = ask(&cluster, node, wrong, "", "").await;
    let text = refused["error"]["message"].as_str().unwrap();
    assert!(status == 400 && text.contains("count"), "{refused}");
    let Answer(status, headers, _) = ask(&cluster, node, "GET /", "", "").await;
    assert!(status == 200 && headers.contains("default-src 'none'"), "{headers}");

    let other = (0..3).find(|it| *it != node && *it != leader).unwrap();
    cluster.stop_node(other).await;
    let settings = format!("GET /v1/cluster/nodes/{}/settings", other + 1);
    let Answer(status, _, refused) = ask(&cluster, node, &settings, "", "").await;
    let text = refused["error"]["message"].as_str().unwrap();
    assert!(status == 503 && text.starts_with("the responsible node"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_delayed_messages_says_where_it_ends() {
    let cluster = Cluster::start(1).await;
    let topic = json!({ "name": "t", "message_types": ["DELAY"] });
    done(&cluster, 0, "POST /v1/topics", &topic).await;
    for _ in 0..2 {
        done(&cluster, 0, "POST /v1/topics/t/messages?delay_ms=3600000", &json!("later")).await;
    }
    let first = done(&cluster, 0, "GET /v1/delayed?topic=t&count=1", &Value::Null).await;
    assert_eq!(first["stopped_at_ms"], first["messages"][0]["due_ms"], "{first}");
    let all = done(&cluster, 0, "GET /v1/delayed?topic=t", &Value::Null).await;
    assert!(all["messages"][1].is_object() && all["stopped_at_ms"].is_null(), "{all}");
    let next = format!("GET /v1/delayed?topic=t&after={}", first["next"].as_str().unwrap());
    let second = done(&cluster, 0, &next, &Value::Null).await;
    assert_eq!((&second["messages"], &second["next"]), (&json!([all["messages"][1]]), &json!("")));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_access_control_others_see_figures_only() {
    let cluster = Cluster::start(1).await;
    let status = async |cluster: &Cluster, request: &str, headers: &str| {
        let body = if request.starts_with("POST") { r#"{ "name": "t" }"# } else { "" };
        ask(cluster, 0, request, headers, body).await.0
    };
    let rebound = "Host: attacker.example\r\n";
    assert_eq!(status(&cluster, "POST /v1/topics", rebound).await, 403);
    let Answer(_, _, refused) = ask(&cluster, 0, "POST /v1/topics", rebound, "").await;
    assert!(refused.to_string().contains("open it as localhost"), "{refused}");
    for proxy in ["Forwarded: for=192.0.2.7", "X-Forwarded-For: 192.0.2.7"] {
        let forwarded = format!("Host: localhost:8084\r\n{proxy}\r\n");
        assert_eq!(status(&cluster, "POST /v1/topics", &forwarded).await, 403, "{proxy}");
        assert_eq!(status(&cluster, "GET /v1/traffic", &forwarded).await, 200, "{proxy}");
    }
    let elsewhere = "Host: localhost:8084\r\nOrigin: http://attacker.example\r\n";
    assert_eq!(status(&cluster, "POST /v1/topics", elsewhere).await, 403);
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
async fn browsers_sign_in_and_programs_send_their_keys() {
    let keys = Credentials { access_key: "admin".into(), secret_key: "a secret:key".into() };
    let cluster = Cluster::start_with(1, |config| {
        config.require_auth = true;
        config.first_user = Some(keys.clone());
    });
    let cluster = cluster.await;
    let basic = format!("Authorization: Basic {}\r\n", STANDARD.encode("admin:a secret:key"));
    // Wait until the leader has created the first user.
    let started = Instant::now();
    while ask(&cluster, 0, "GET /v1/users", &basic, "").await.0 != 200 {
        assert!(started.elapsed() < PATIENCE, "the first user was not created");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(ask(&cluster, 0, "GET /v1/topics", "", "").await.0, 401);
    let basic = basic.replace("Basic", "basic");
    assert_eq!(ask(&cluster, 0, "GET /v1/topics", &basic, "").await.0, 200);
    let sign_in = async |secret: &str| {
        let body = json!({ "access_key": "admin", "secret_key": secret }).to_string();
        ask(&cluster, 0, "POST /v1/session", "", &body).await
    };
    assert_eq!(sign_in("wrong key").await.0, 401);
    let Answer(status, _, refused) = sign_in(&"long".repeat(1100)).await;
    assert_eq!((status, &refused["error"]["code"]), (400, &json!("INVALID_ARGUMENT")));
    let Answer(status, headers, _) = sign_in("a secret:key").await;
    assert_eq!(status, 204, "{headers}");
    let cookie = headers.lines().find_map(|line| line.strip_prefix("set-cookie: ")).unwrap();
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    let cookie = format!("Cookie: other=1; {}\r\n", cookie.split(';').next().unwrap());
    let Answer(status, _, session) = ask(&cluster, 0, "GET /v1/session", &cookie, "").await;
    assert_eq!((status, &session["user"]), (200, &json!("admin")), "{session}");
    assert_eq!(ask(&cluster, 0, "GET /v1/topics", &cookie, "").await.0, 200);
    ask(&cluster, 0, "DELETE /v1/session", &cookie, "").await;
    assert_eq!(ask(&cluster, 0, "GET /v1/topics", &cookie, "").await.0, 401);
}
