//! Tests of the HTTP JSON API: its operations, and its access control with and without
//! authentication.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::signature::Credentials;
use raftmq_proto::v2;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_stream::StreamExt;

use crate::cluster::{Cluster, TEST_TIMEOUT, request, resource, wait_for, wait_for_ok};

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

/// Repeats `GET /v1/{path}` until the response satisfies `is_expected`, and returns it.
async fn get_until(
    cluster: &Cluster,
    node: usize,
    path: &str,
    is_expected: impl Fn(&Value) -> bool,
) -> Value {
    wait_for_ok(&format!("{path} has the expected content"), async || {
        let HttpResponse(.., body) = http(cluster, node, &format!("GET /v1/{path}"), "", "").await;
        if is_expected(&body) { Ok(body) } else { Err(body) }
    })
    .await
}

/// Returns the samples of a history, or none if the response is an error.
fn samples(history: &Value) -> &[Value] {
    history["samples"].as_array().map_or(&[], Vec::as_slice)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_records_traffic_and_lag_across_a_leader_change() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let node = (leader + 1) % 3;
    let topic = json!({ "name": "t", "queue_count": 1, "settings": { "retention_ms": 7_200_000 } });
    http_ok(&cluster, node, "POST /v1/topics", &topic).await;
    http_ok(&cluster, node, "POST /v1/groups", &json!({ "name": "g" })).await;
    let receive = "POST /v1/groups/g/topics/t/receive?wait_ms=5000&invisible_ms=600000";
    let traffic = async |cluster: &Cluster| {
        for _ in 0..2 {
            http_ok(cluster, node, "POST /v1/topics/t/messages", &json!("x")).await;
        }
        http_ok(cluster, node, receive, &Value::Null).await;
    };
    let wait_for_lag = async |cluster: &Cluster, count: u64| {
        let is_current =
            |lag: &Value| samples(lag).last().is_some_and(|last| last["lag_count"] == count);
        get_until(cluster, node, "groups/g/lag?range_ms=86400000", is_current).await
    };
    traffic(&cluster).await;
    let before = wait_for_lag(&cluster, 2).await;
    traffic(&cluster).await;
    for path in ["traffic", "topics/t/traffic"] {
        let has = |history: &Value, rate| {
            samples(history).iter().any(|sample: &Value| sample[rate].as_f64() > Some(0.0))
        };
        let has_both = |history: &Value| {
            has(history, "sent_per_second") && has(history, "received_per_second")
        };
        get_until(&cluster, node, path, has_both).await;
    }

    cluster.stop_node(leader).await;
    traffic(&cluster).await;
    let after = wait_for_lag(&cluster, 6).await;
    assert_eq!(after["samples"][0]["time_ms"], before["samples"][0]["time_ms"], "{after}");
    assert_eq!(after["step_ms"], 2000);
    let stats = http_ok(&cluster, node, "GET /v1/topics/t/stats", &Value::Null).await;
    let group = &stats["groups"][0];
    assert_eq!(
        json!([stats["retention_ms"], stats["retention_source"], group["name"]]),
        json!([7_200_000, "TOPIC", "g"])
    );
    assert_eq!(json!([group["lag_count"], group["inflight_count"]]), json!([6, 3]));
    let is_degraded = |overview: &Value| overview["broker_groups"][0]["state"] == "DEGRADED";
    let overview = get_until(&cluster, node, "overview", is_degraded).await;
    assert_eq!(json!([overview["up_node_count"], overview["node_count"]]), json!([2, 3]));
    for (request, expected) in [
        ("GET /v1/traffic?range_ms=86400001", 400),
        ("GET /v1/topics/none/traffic", 404),
        ("GET /v1/topics?order=AGE", 400),
    ] {
        assert_eq!(http(&cluster, node, request, "", "").await.0, expected, "{request}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_all_nodes_and_both_protocols_are_listed() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let publishing = v2::Publishing { topics: vec![resource("t")], ..Default::default() };
    let settings = v2::Settings {
        pub_sub: Some(v2::settings::PubSub::Publishing(publishing)),
        user_agent: Some(v2::Ua { version: "5.0.7".into(), ..Default::default() }),
        ..Default::default()
    };
    let command = Some(v2::telemetry_command::Command::Settings(settings));
    let commands = tokio_stream::iter([v2::TelemetryCommand { status: None, command }]);
    let commands = request(commands.chain(tokio_stream::pending()), TEST_TIMEOUT);
    let _producer = cluster.client(2).await.telemetry(commands).await.unwrap();
    let consumer = json!({ "groupName": "g", "subscriptionDataSet": [{ "topic": "t" }] });
    let body = json!({ "clientID": "consumer", "consumerDataSet": [consumer] }).to_string();
    let heartbeat = Frame::request(codes::HEART_BEAT).with_body(body.into_bytes()).encode();
    let mut connections = Vec::new();
    for node in [0, 1] {
        let mut connection = TcpStream::connect(cluster.address(node)).await.unwrap();
        connection.write_all(&heartbeat).await.unwrap();
        connections.push(connection);
    }

    let is_complete = |page: &Value| {
        page["clients"][0]["connections"][1].is_object() && page["next"] == "consumer"
    };
    let first = get_until(&cluster, 0, "clients?count=1", is_complete).await;
    let consumer = &first["clients"][0];
    assert_eq!(
        json!([consumer["protocol"], consumer["groups"], consumer["subscribed_topics"]]),
        json!(["remoting", ["g"], ["t"]])
    );
    let connection = &consumer["connections"][1];
    assert_eq!(connection["address"], connections[1].local_addr().unwrap().to_string());
    assert!(connection["node"] == "broker-a-2" && connection["connected_ms"] != 0, "{connection}");
    for path in ["clients?count=1&after=consumer", "clients?role=PRODUCER", "clients?search=TEST@"]
    {
        let has_topics = |page: &Value| page["clients"][0]["published_topics"] == json!(["t"]);
        let page = get_until(&cluster, 1, path, has_topics).await;
        let producer = &page["clients"][0];
        assert_eq!(
            json!([producer["protocol"], producer["version"], page["clients"][1], page["next"]]),
            json!(["grpc", "5.0.7", null, ""])
        );
    }
    cluster.stop_node(1).await;
    let page = http_ok(&cluster, 0, "GET /v1/clients?role=CONSUMER", &Value::Null).await;
    let counts = [0, 1, 2].map(|node| &page["nodes"][node]["client_count"]);
    assert_eq!(json!(counts), json!([1, null, 0]), "{page}");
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
    let find = "GET /v1/topics/orders/messages/find?scan.properties.color=red";
    let found = http_ok(&cluster, node, find, &Value::Null).await;
    assert!(found["messages"][0].is_object(), "{found}");

    let receive = "POST /v1/groups/billing/topics/orders/receive?wait_ms=5000";
    let received = http_ok(&cluster, node, receive, &Value::Null).await;
    let handle = &received["messages"][0]["system_properties"]["receipt_handle"];
    let ack = json!({ "receipt_handles": [handle] });
    http_ok(&cluster, node, "POST /v1/groups/billing/topics/orders/ack", &ack).await;

    let overview = http_ok(&cluster, node, "GET /v1/overview", &Value::Null).await;
    assert_eq!(overview["cluster"]["members"].as_array().unwrap().len(), 3);
    assert!(overview["send_latency"]["p99_ms"].is_number(), "{overview}");
    assert!(overview["leader_since_ms"] != 0, "{overview}");
    get_until(&cluster, node, "overview", |overview| {
        let members = overview["cluster"]["members"].as_array().unwrap();
        members.iter().all(|member| member["load"]["memory_bytes"].as_u64() > Some(0))
    })
    .await;
    get_until(&cluster, node, "topics?order=BYTE_RATE", |page| {
        page["topics"][0]["sent_bytes_per_second"].as_u64() > Some(0)
    })
    .await;
    // Topic listings may be up to 2 s stale.
    let page = get_until(&cluster, node, "topics?search=ORD", |page| {
        page["total_count"] == 1 && page["topics"][0]["group_count"] == 1
    })
    .await;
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
    let topic = json!({ "name": "t", "settings": { "message_types": ["DELAY"] } });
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
        config.allow_anonymous = true;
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
    wait_for("the first user is created", async || {
        http(&cluster, 0, "GET /v1/users", &basic, "").await.0 == 200
    })
    .await;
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
    // The permission for a topic reveals neither clients nor the lag of other users' groups.
    for (request, body) in [
        ("POST /v1/topics", json!({ "name": "t" })),
        ("POST /v1/groups", json!({ "name": "g" })),
        ("POST /v1/groups/g/offsets?topic=t&offset=0&execute=true", json!({})),
        (
            "POST /v1/users/other/policies",
            json!({ "added": [{ "resource": "Topic:t", "actions": ["Get"] }] }),
        ),
    ] {
        let HttpResponse(status, _, body) =
            http(&cluster, 0, request, &basic, &body.to_string()).await;
        assert_eq!(status, 200, "{request}: {body}");
    }
    let as_other = format!("Authorization: Basic {}\r\n", STANDARD.encode("other:secret-of-other"));
    let HttpResponse(.., listed) = http(&cluster, 0, "GET /v1/clients", &as_other, "").await;
    assert_eq!(listed["clients"], json!([]), "{listed}");
    for (user, expected) in [(&basic, 1), (&as_other, 0)] {
        let HttpResponse(.., stats) = http(&cluster, 0, "GET /v1/topics/t/stats", user, "").await;
        assert_eq!(stats["groups"].as_array().map(Vec::len), Some(expected), "{stats}");
    }
    let other = json!({ "access_key": "other", "secret_key": "secret-of-other" }).to_string();
    for _ in 0..1001 {
        assert_eq!(http(&cluster, 0, "POST /v1/session", "", &other).await.0, 204);
    }
    let status = http(&cluster, 0, "GET /v1/topics", &cookie, "").await.0;
    assert_eq!(status, 200, "the logins of another user must not end the session");
    http(&cluster, 0, "DELETE /v1/session", &cookie, "").await;
    assert_eq!(http(&cluster, 0, "GET /v1/topics", &cookie, "").await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_stores_all_of_its_messages_once_or_none() {
    const COMMIT: &str = "POST /v1/transactions/commit";
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let message = json!({ "topic": "t", "body": "eA==" });
    let invalid = json!({ "transaction_id": "a", "messages": [message, { "topic": "t" }] });
    let HttpResponse(status, _, error) = http(&cluster, 0, COMMIT, "", &invalid.to_string()).await;
    assert_eq!(status, 400, "{error}");
    let valid = json!({ "transaction_id": "b", "messages": [message, message] });
    for _ in 0..2 {
        http_ok(&cluster, 0, COMMIT, &valid).await;
        assert_eq!(cluster.retained_messages(0, "t").await, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn printable_name_works_in_urls_and_metrics() {
    const NAME: &str = r#"/a b+?#%2F"\ö"#;
    const ENCODED: &str = "%2Fa%20b%2B%3F%23%252F%22%5C%C3%B6";
    let cluster = Cluster::start(1).await;
    let call = async |request: String| http_ok(&cluster, 0, &request, &Value::Null).await;
    // A second decoding of the path would select the other queue.
    for name in [NAME, &NAME.replace("%2F", "/")] {
        let queue =
            json!({ "name": name, "settings": { "destination_kind": "DESTINATION_KIND_QUEUE" } });
        http_ok(&cluster, 0, "POST /v1/topics", &queue).await;
    }
    assert_eq!(call(format!("GET /v1/topics/{ENCODED}")).await["topic"]["name"], NAME);
    let is_only_match =
        |page: &Value| page["total_count"] == 1 && page["topics"][0]["name"] == NAME;
    get_until(&cluster, 0, &format!("topics?search={ENCODED}"), is_only_match).await;

    http_ok(&cluster, 0, &format!("POST /v1/topics/{ENCODED}/messages"), &json!("x")).await;
    let subscription = format!("/v1/groups/%25QUEUE%25{ENCODED}/topics/{ENCODED}");
    let received = call(format!("POST {subscription}/receive?wait_ms=5000")).await;
    let handle = &received["messages"][0]["system_properties"]["receipt_handle"];
    let ack = json!({ "receipt_handles": [handle] });
    http_ok(&cluster, 0, &format!("POST {subscription}/ack"), &ack).await;

    let labels = r#"topic="/a b+?#%2F\"\\ö",consumer_group="%QUEUE%/a b+?#%2F\"\\ö""#;
    get_until(&cluster, 0, "cluster/nodes/1/metrics", |metrics| {
        let mut lines = metrics["text"].as_str().unwrap_or_default().lines();
        lines.any(|line| line.starts_with("rocketmq_messages_out_total{") && line.contains(labels))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_key_that_has_crossed_the_network_in_plaintext_is_rejected() {
    let keys = Credentials { access_key: "admin".into(), secret_key: "a secret key".into() };
    let cluster = Cluster::start_with(1, |config| {
        config.require_auth = true;
        config.bootstrap_user = Some(keys.clone());
    });
    let cluster = cluster.await;
    let basic = format!("Authorization: Basic {}\r\n", STANDARD.encode("admin:a secret key"));
    let status = async |proxy: &str| {
        http(&cluster, 0, "GET /v1/users", &format!("{basic}{proxy}"), "").await.0
    };
    wait_for("the first user is created", async || status("").await == 200).await;
    let forwarded = "X-Forwarded-For: 192.0.2.7\r\n";
    assert_eq!(status(forwarded).await, 403);
    assert_eq!(status(&format!("{forwarded}X-Forwarded-Proto: http\r\n")).await, 403);
    assert_eq!(status(&format!("{forwarded}X-Forwarded-Proto: https\r\n")).await, 200);
}
