//! Tests of authentication and authorization, and of how fast policy changes reach every node.

use std::time::Duration;
use std::time::Instant;

use raftmq_broker::Config;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::relay_client::RelayClient;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::read_frame;
use raftmq_proto::signature::Credentials;
use raftmq_proto::v2;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use serde_json::Value;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Code as Grpc;
use tonic::Request;
use tonic::transport::Channel;
use tonic::transport::Endpoint;

use crate::cluster;
use crate::cluster::Cluster;
use crate::cluster::PATIENCE;
use crate::cluster::code;
use crate::cluster::message;
use crate::cluster::resource;

fn credentials(name: &str) -> Credentials {
    Credentials { access_key: name.to_owned(), secret_key: format!("secret-of-{name}") }
}

/// Returns a request that user `name` has signed, with a client ID that belongs to this user.
fn by<T>(name: &str, message: T) -> Request<T> {
    let mut request = cluster::request(message, PATIENCE);
    let client_id = format!("{name}@1").parse().unwrap();
    request.metadata_mut().insert("x-mq-client-id", client_id);
    credentials(name).sign(request.metadata_mut());
    request
}

fn user(name: &str, is_super: bool) -> wire::CreateUserRequest {
    let secret = Some(wire::Secret { key: credentials(name).secret_key });
    wire::CreateUserRequest { name: name.to_owned(), secret, is_super, disabled: false }
}

/// Polls `ask` until it returns true.
async fn until(mut ask: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !ask().await {
        assert!(started.elapsed() < PATIENCE, "timed out waiting for the condition");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts three nodes with a topic `t`, a consumer group `g`, and the users `app` and `other`, who
/// have no policies.
async fn start() -> Cluster {
    start_with(3, |_| ()).await
}

async fn start_with(count: u64, change: impl Fn(&mut Config)) -> Cluster {
    let cluster = Cluster::start_with(count, |config| {
        config.require_auth = true;
        config.first_user = Some(credentials("admin"));
        change(config);
    })
    .await;
    let mut admin = cluster.admin(0).await;
    let list = || by("admin", wire::ListUsersRequest::default());
    until(async || admin.list_users(list()).await.is_ok()).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    admin.create_topic(by("admin", topic)).await.unwrap();
    let group = wire::CreateGroupRequest { name: "g".into(), ..Default::default() };
    admin.create_group(by("admin", group)).await.unwrap();
    for name in ["app", "other"] {
        admin.create_user(by("admin", user(name, false))).await.unwrap();
    }
    cluster
}

/// Replaces the user's policies for `resource` with one that allows `action`, or removes them if
/// `action` is `None`.
async fn allow(cluster: &Cluster, user: &str, resource: &str, action: Option<&str>) {
    let policy = |action: &str| wire::Policy {
        resource: resource.to_owned(),
        actions: vec![action.to_owned()],
        ..Default::default()
    };
    let update = wire::UpdatePoliciesRequest {
        user: user.to_owned(),
        removed: vec![resource.to_owned()],
        added: action.map(policy).into_iter().collect(),
    };
    cluster.admin(0).await.update_policies(by("admin", update)).await.unwrap();
}

/// Sends a remoting request signed by user `name`, and returns the response.
async fn ask(cluster: &Cluster, name: &str, request: Frame) -> Frame {
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    let request = credentials(name).sign_frame(request);
    connection.write_all(&request.encode()).await.unwrap();
    read_frame(&mut connection, |_| true).await.unwrap().unwrap()
}

async fn send(client: &mut MessagingServiceClient<Channel>) -> Code {
    let send = v2::SendMessageRequest { messages: vec![message("t", "1", "x")] };
    code(&client.send_message(by("app", send)).await.unwrap().into_inner().status)
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_count_on_every_node_within_a_second() {
    let cluster = start().await;
    let mut clients = [cluster.client(0).await, cluster.client(1).await, cluster.client(2).await];
    let mut fastest = PATIENCE;
    for action in [Some("Pub"), None, Some("Pub"), None] {
        allow(&cluster, "app", "Topic:t", action).await;
        let changed = Instant::now();
        let expected = if action.is_some() { Code::Ok } else { Code::Unauthorized };
        for client in &mut clients {
            until(async || send(client).await == expected).await;
        }
        fastest = fastest.min(changed.elapsed());
    }
    cluster::report_latency("policy_propagation", fastest);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_not_taken_for_a_peer() {
    fn as_peer<T>(mut request: Request<T>, broker_group_id: u64) -> Request<T> {
        let headers = request.metadata_mut();
        headers.insert("x-raftmq-relayed", "1".parse().unwrap());
        headers.insert("raftmq-group", format!("{broker_group_id:016x}").parse().unwrap());
        request
    }
    let cluster = start_with(1, |_| ()).await;
    let ask = by("admin", wire::ClusterStatusRequest {});
    let status = cluster.admin(0).await.cluster_status(ask).await.unwrap().into_inner();
    let broker_group_id = status.members[0].status.as_ref().unwrap().group_id;

    let mut client = cluster.client(0).await;
    let send = || v2::SendMessageRequest { messages: vec![message("t", "1", "x")] };
    for request in [cluster::request(send(), PATIENCE), by("app", send())] {
        let answer = client.send_message(as_peer(request, broker_group_id)).await.unwrap();
        assert_eq!(code(&answer.get_ref().status), Code::Unauthorized);
    }

    // The service that trusts the forwarded identity of a caller is available only on the peer
    // port.
    let config = &cluster.configs[0];
    for (address, expected) in
        [(&config.client_listen, Grpc::Unimplemented), (&config.peer_listen, Grpc::Ok)]
    {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut relay = RelayClient::new(endpoint.connect().await.unwrap());
        let request = as_peer(by("app", wire::ChangedGroups::default()), broker_group_id);
        let answer = relay.notify_members(request).await;
        assert_eq!(answer.err().map_or(Grpc::Ok, |status| status.code()), expected, "{address}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_no_policy_gets_nowhere_in_any_protocol() {
    /// The requests that every user may send: get the broker addresses, unregister a client, and
    /// validate a filter.
    const OPEN: [i32; 3] =
        [codes::GET_BROKER_CLUSTER_INFO, codes::UNREGISTER_CLIENT, codes::CHECK_CLIENT_CONFIG];
    let cluster = start().await;
    let route = v2::QueryRouteRequest { topic: Some(resource("t")), ..Default::default() };
    let list = wire::ListTopicsRequest::default();
    let (mut client, mut admin) = (cluster.client(0).await, cluster.admin(0).await);
    let answer = client.query_route(cluster::request(route.clone(), PATIENCE)).await.unwrap();
    assert_eq!(code(&answer.into_inner().status), Code::Unauthorized);
    let answer = client.query_route(by("app", route)).await.unwrap();
    assert_eq!(code(&answer.into_inner().status), Code::Unauthorized);
    assert_eq!(admin.list_topics(list).await.unwrap_err().code(), Grpc::Unauthenticated);
    until(async || {
        let refused = admin.list_topics(by("app", list)).await.unwrap_err();
        refused.code() == Grpc::PermissionDenied
    })
    .await;

    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    for code in (1..400).chain(3001..3011).chain(200_050..200_060) {
        let request = Frame::request(code).with("bname", "broker-a.0").with("topic", "t");
        let request = request.with("consumerGroup", "g").with("group", "g").with("groupName", "g");
        // Request a commit, because leaving a transaction undecided needs no topic permission.
        let request = request.with("commitOrRollback", "8");
        // The body is large enough that the broker hashes it separately from other requests.
        let request = request.with_body(vec![0; 64 << 10]);
        let signed = credentials("app").sign_frame(request.clone());
        for (request, is_open) in [(request, false), (signed, OPEN.contains(&code))] {
            connection.write_all(&request.encode()).await.unwrap();
            let answer = read_frame(&mut connection, |_| true).await.unwrap().unwrap();
            assert!(is_open || answer.code == codes::NO_PERMISSION, "{code}: {answer:?}");
        }
    }
    // Older Java clients poll this route constantly. Denying it would flood the audit log.
    let route = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", "TBW102");
    assert_eq!(ask(&cluster, "app", route).await.code, codes::TOPIC_NOT_EXIST);
}

/// `mqadmin` sends the request to each of the three broker names of a broker group.
#[tokio::test(flavor = "multi_thread")]
async fn who_creates_a_group_at_each_broker_name_need_not_be_allowed_to_change_it() {
    let cluster = start_with(1, |_| ()).await;
    allow(&cluster, "app", "Group:new", Some("Create")).await;
    let create = || {
        let body = json!({ "groupName": "new" }).to_string();
        Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP).with_body(body)
    };
    until(async || ask(&cluster, "app", create()).await.code == codes::SUCCESS).await;
    let again = ask(&cluster, "app", create()).await;
    assert_eq!(again.code, codes::SUCCESS, "{}", again.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_tools_create_disabled_users_and_edit_what_they_were_shown() {
    let cluster = start_with(1, |_| ()).await;
    let by_admin = async |code, body: Value| {
        let request = Frame::request(code).with("username", "new").with("subject", "User:app");
        let answer = ask(&cluster, "admin", request.with_body(body.to_string())).await;
        assert_eq!(answer.code, codes::SUCCESS, "{}", answer.remark);
        answer.body
    };
    let user = json!({ "password": credentials("new").secret_key, "userStatus": "disable" });
    by_admin(codes::AUTH_CREATE_USER, user).await;
    let shown = by_admin(codes::AUTH_GET_USER, Value::Null).await;
    let shown: Value = serde_json::from_slice(&shown).unwrap();
    assert_eq!(shown["userStatus"], "disable", "{shown}");
    let enabled = json!({ "password": "", "userStatus": "enable" });
    by_admin(codes::AUTH_UPDATE_USER, enabled).await;
    let look = || Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    until(async || ask(&cluster, "new", look()).await.code == codes::SUCCESS).await;

    allow(&cluster, "app", "Topic:t", Some("Pub")).await;
    let acl = by_admin(codes::AUTH_GET_ACL, Value::Null).await;
    let acl: Value = serde_json::from_slice(&acl).unwrap();
    assert_eq!(acl["policies"][0]["entries"][0]["sourceIps"], json!([]), "{acl}");
}

/// Permission to send to `t` in a namespace does not cover `t` outside of it, and vice versa.
#[tokio::test(flavor = "multi_thread")]
async fn a_policy_names_topics_with_their_namespace() {
    let cluster = start().await;
    let topic = wire::CreateTopicRequest { name: "staging%t".into(), ..Default::default() };
    cluster.admin(0).await.create_topic(by("admin", topic)).await.unwrap();
    let mut client = cluster.client(0).await;
    allow(&cluster, "app", "Topic:t", Some("Pub")).await;
    for (allowed, forbidden) in [("staging", ""), ("", "staging")] {
        let resource = |namespace| match namespace {
            "" => "Topic:t",
            _ => "Topic:staging%t",
        };
        allow(&cluster, "app", resource(forbidden), None).await;
        allow(&cluster, "app", resource(allowed), Some("Pub")).await;
        for (namespace, expected) in [(allowed, Code::Ok), (forbidden, Code::Unauthorized)] {
            let mut message = message("t", "1", "x");
            message.topic.as_mut().unwrap().resource_namespace = namespace.to_owned();
            until(async || {
                let send = v2::SendMessageRequest { messages: vec![message.clone()] };
                let sent = client.send_message(by("app", send)).await.unwrap().into_inner();
                code(&sent.status) == expected
            })
            .await;
        }
    }
}

/// A redrive moves a dead letter to the topic that the message names, so that name must be
/// authorized.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_comes_from_a_topic_that_its_consumer_may_read() {
    let cluster = start().await;
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    let mut retry = async |properties: &str| {
        let request = Frame::request(codes::SEND_MESSAGE).with("bname", "broker-a.0");
        let request = request.with("topic", "%RETRY%g").with("properties", properties);
        let request = credentials("app").sign_frame(request.with_body("x"));
        connection.write_all(&request.encode()).await.unwrap();
        read_frame(&mut connection, |_| true).await.unwrap().unwrap().code
    };
    allow(&cluster, "app", "Group:g", Some("Sub")).await;
    until(async || retry("").await == codes::SUCCESS).await;
    let from_t = "RETRY_TOPIC\u{1}t\u{2}";
    assert_eq!(retry(from_t).await, codes::NO_PERMISSION);
    allow(&cluster, "app", "Topic:t", Some("Sub")).await;
    until(async || retry(from_t).await == codes::SUCCESS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_denied_one_topic_cannot_list_the_transactions_of_all() {
    let cluster = start_with(1, |_| ()).await;
    let list = async |topic: &str| {
        let list = wire::ListTransactionsRequest { topic: topic.to_owned(), count: 0 };
        let answer = cluster.admin(0).await.list_transactions(by("app", list)).await;
        answer.err().map_or(Grpc::Ok, |status| status.code())
    };
    allow(&cluster, "app", "Topic:*", Some("Get")).await;
    until(async || list("").await == Grpc::Ok).await;
    let deny = wire::Policy {
        resource: "Topic:secret".to_owned(),
        actions: vec!["Get".to_owned()],
        deny: true,
        ..Default::default()
    };
    let update =
        wire::UpdatePoliciesRequest { user: "app".into(), removed: Vec::new(), added: vec![deny] };
    cluster.admin(0).await.update_policies(by("admin", update)).await.unwrap();
    until(async || list("secret").await == Grpc::PermissionDenied).await;
    assert_eq!(list("").await, Grpc::PermissionDenied);
    assert_eq!(list("t").await, Grpc::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_redrives_dead_letters_must_be_allowed_to_send_to_their_topics() {
    let cluster = start_with(1, |_| ()).await;
    let redrive = async |topic: &str| {
        let (group, topic) = ("g".to_owned(), topic.to_owned());
        let redrive = wire::DeadLettersRequest { group, topic, ..Default::default() };
        let answer = cluster.admin(0).await.redrive_dead_letters(by("app", redrive)).await;
        answer.err().map_or(Grpc::Ok, |status| status.code())
    };
    allow(&cluster, "app", "Group:g", Some("Update")).await;
    allow(&cluster, "app", "Topic:t", Some("Pub")).await;
    until(async || redrive("t").await == Grpc::Ok).await;
    assert_eq!(redrive("another").await, Grpc::PermissionDenied);
    assert_eq!(redrive("").await, Grpc::PermissionDenied);
    allow(&cluster, "app", "Topic:*", Some("Pub")).await;
    until(async || redrive("").await == Grpc::Ok).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_ends_the_client_of_another_user() {
    let cluster = start().await;
    let mut client = cluster.client(0).await;
    let heartbeat = v2::HeartbeatRequest {
        group: Some(resource("g")),
        client_type: v2::ClientType::PushConsumer.into(),
    };
    for name in ["app", "other"] {
        allow(&cluster, name, "Group:g", Some("Sub")).await;
        until(async || {
            let answer = client.heartbeat(by(name, heartbeat.clone())).await.unwrap();
            code(&answer.into_inner().status) == Code::Ok
        })
        .await;
    }
    let end = v2::NotifyClientTerminationRequest { group: Some(resource("g")) };
    let mut foreign = by("app", end.clone());
    credentials("other").sign(foreign.metadata_mut());
    for (request, expected) in [(foreign, Code::Unauthorized), (by("app", end), Code::Ok)] {
        let answer = client.notify_client_termination(request).await.unwrap();
        assert_eq!(code(&answer.into_inner().status), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_gives_a_client_id_back_when_the_leader_knows_its_owner() {
    let cluster = start().await;
    let is_taken = async |number: usize, name: &str| {
        let client_type = v2::ClientType::Producer.into();
        let mut request = by("app", v2::HeartbeatRequest { group: None, client_type });
        credentials(name).sign(request.metadata_mut());
        let answer = cluster.client(number).await.heartbeat(request).await.unwrap();
        code(&answer.into_inner().status) == Code::Ok
    };
    let ask = by("admin", wire::ClusterStatusRequest {});
    let status = cluster.admin(0).await.cluster_status(ask).await.unwrap().into_inner();
    let mut nodes = status.members.into_iter().filter_map(|member| member.status);
    let leader = nodes.find(|node| node.role == "leader").unwrap().node_id as usize - 1;
    let follower = (leader + 1) % 3;
    until(async || is_taken(leader, "app").await).await;
    until(async || is_taken(follower, "other").await).await;
    let taken = Instant::now();
    until(async || is_taken(follower, "app").await).await;
    // After 25 s without a heartbeat, the ID would be released anyway.
    assert!(taken.elapsed() < Duration::from_secs(20));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_super_user_is_created_on_the_machine_of_a_node() {
    let cluster = Cluster::start_with(1, |config| config.require_auth = true).await;
    let mut admin = cluster.admin(0).await;
    let refused = admin.create_user(user("app", false)).await.unwrap_err();
    assert_eq!(refused.code(), Grpc::FailedPrecondition, "{refused}");
    admin.create_user(user("admin", true)).await.unwrap();
    let refused = admin.create_user(user("second", true)).await.unwrap_err();
    assert_eq!(refused.code(), Grpc::Unauthenticated, "{refused}");
    until(async || admin.create_user(by("admin", user("app", false))).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_super_user_cannot_be_taken_away() {
    let cluster = start_with(1, |_| ()).await;
    let mut admin = cluster.admin(0).await;
    let disable = || {
        let name = "admin".to_owned();
        by("admin", wire::UpdateUserRequest { name, disabled: Some(true), ..Default::default() })
    };
    let refused = admin.update_user(disable()).await.unwrap_err();
    assert_eq!(refused.code(), Grpc::FailedPrecondition, "{refused}");
    admin.create_user(by("admin", user("second", true))).await.unwrap();
    admin.update_user(disable()).await.unwrap();
    // The configured first user still exists, so it would not be recreated and would stay disabled.
    let delete = || by("second", wire::DeleteUserRequest { name: "second".into() });
    until(async || {
        let refused = admin.delete_user(delete()).await.unwrap_err();
        refused.code() == Grpc::FailedPrecondition
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configured_super_user_is_created_whenever_there_is_none() {
    let cluster = Cluster::start_with(1, |config| {
        config.require_auth = true;
        config.first_user = Some(credentials("admin"));
    })
    .await;
    let mut admin = cluster.admin(0).await;
    for _ in 0..2 {
        let delete = || by("admin", wire::DeleteUserRequest { name: "admin".into() });
        until(async || admin.delete_user(delete()).await.is_ok()).await;
    }
}

/// Returns a connection on which super user `name` is long polling the first queue of `topic`.
async fn waiting_pull(cluster: &Cluster, name: &str, topic: &str) -> TcpStream {
    let pull = Frame::request(codes::PULL_MESSAGE).with("bname", "broker-a.0").with("queueId", 0);
    let pull = pull.with("topic", topic).with("consumerGroup", "g").with("subscription", "*");
    // The flags enable long polling and mark the request as containing a subscription.
    let pull = pull.with("sysFlag", 6).with("suspendTimeoutMillis", 20_000);
    let look = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    let mut waiting = TcpStream::connect(cluster.address(0)).await.unwrap();
    for request in [pull, look] {
        let request = credentials(name).sign_frame(request);
        waiting.write_all(&request.encode()).await.unwrap();
    }
    let answer = read_frame(&mut waiting, |_| true).await.unwrap().unwrap();
    assert!(answer.code == codes::SUCCESS && !answer.body.is_empty(), "{answer:?}");
    waiting
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_that_waits_gets_no_messages_once_its_user_has_another_key() {
    let cluster = start_with(1, |_| ()).await;
    let mut admin = cluster.admin(0).await;
    let topic =
        wire::CreateTopicRequest { name: "one".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(by("admin", topic)).await.unwrap();
    admin.create_user(by("admin", user("second", true))).await.unwrap();
    let look =
        async || ask(&cluster, "second", Frame::request(codes::GET_BROKER_CLUSTER_INFO)).await.code;
    until(async || look().await == codes::SUCCESS).await;
    let mut waiting = waiting_pull(&cluster, "second", "one").await;

    let secret = Some(wire::Secret { key: "another-secret".to_owned() });
    let change = wire::UpdateUserRequest { name: "second".into(), secret, ..Default::default() };
    admin.update_user(by("admin", change)).await.unwrap();
    until(async || look().await == codes::NO_PERMISSION).await;
    let send = v2::SendMessageRequest { messages: vec![message("one", "1", "x")] };
    cluster.client(0).await.send_message(by("admin", send)).await.unwrap();
    let answer = read_frame(&mut waiting, |_| true).await.unwrap().unwrap();
    assert_eq!(answer.code, codes::NO_PERMISSION, "{}", answer.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_that_waits_keeps_nobody_out_of_a_full_port() {
    // With so few file descriptors, a port accepts only 16 connections.
    let cluster = start_with(1, |config| config.descriptors = 1).await;
    let _waiting = waiting_pull(&cluster, "admin", "t").await;

    let mut newcomers = Vec::new();
    for _ in 0..16 {
        newcomers.push(TcpStream::connect(cluster.address(0)).await.unwrap());
    }
    let last = newcomers.last_mut().unwrap();
    last.write_all(&Frame::request(codes::GET_BROKER_CLUSTER_INFO).encode()).await.unwrap();
    let answer = tokio::time::timeout(Duration::from_secs(15), read_frame(last, |_| true)).await;
    let answer = answer.expect("the long poll blocks a new connection").unwrap().unwrap();
    assert_eq!(answer.code, codes::NO_PERMISSION);
}
