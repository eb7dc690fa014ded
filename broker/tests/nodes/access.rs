//! Tests of authentication and authorization, and of how fast policy changes reach every node.

mod isolation;

use std::time::{Duration, Instant};

use raftmq_broker::Config;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::signature::Credentials;
use raftmq_proto::v2::Code;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::{raftmq as wire, v2};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code as Grpc, Request};

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, resource, wait_for};

fn credentials(name: &str) -> Credentials {
    Credentials { access_key: name.to_owned(), secret_key: format!("secret-of-{name}") }
}

/// Returns a request that user `name` has signed, with a client ID that belongs to this user.
fn signed_by<T>(name: &str, message: T) -> Request<T> {
    let mut request = cluster::request(message, TEST_TIMEOUT);
    let client_id = format!("{name}@1").parse().unwrap();
    request.metadata_mut().insert("x-mq-client-id", client_id);
    credentials(name).sign(request.metadata_mut());
    request
}

fn user(name: &str, is_super: bool) -> wire::CreateUserRequest {
    let secret = Some(wire::Secret { key: credentials(name).secret_key });
    wire::CreateUserRequest { name: name.to_owned(), secret, is_super, disabled: false }
}

/// Starts three nodes with a topic `t`, a consumer group `g`, and the users `app` and `other`, who
/// have no policies.
async fn start() -> Cluster {
    start_with(3, |_| ()).await
}

async fn start_with(count: u64, configure: impl Fn(&mut Config)) -> Cluster {
    let cluster = Cluster::start_with(count, |config| {
        config.require_auth = true;
        config.bootstrap_user = Some(credentials("admin"));
        configure(config);
    })
    .await;
    let mut admin = cluster.admin(0).await;
    let list = || signed_by("admin", wire::ListUsersRequest::default());
    wait_for("the first user exists", async || admin.list_users(list()).await.is_ok()).await;
    let topic = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    admin.create_topic(signed_by("admin", topic)).await.unwrap();
    let group = wire::CreateGroupRequest { name: "g".into(), ..Default::default() };
    admin.create_group(signed_by("admin", group)).await.unwrap();
    for name in ["app", "other"] {
        admin.create_user(signed_by("admin", user(name, false))).await.unwrap();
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
    cluster.admin(0).await.update_policies(signed_by("admin", update)).await.unwrap();
}

/// Sends a remoting request signed by user `name`, and returns the response.
async fn invoke(cluster: &Cluster, name: &str, request: Frame) -> Frame {
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    let request = credentials(name).sign_frame(request);
    connection.write_all(&request.encode()).await.unwrap();
    read_frame(&mut connection, |_| true).await.unwrap().unwrap()
}

async fn send(client: &mut MessagingServiceClient<Channel>) -> Code {
    let send = v2::SendMessageRequest { messages: vec![message("t", "1", "x")] };
    code(&client.send_message(signed_by("app", send)).await.unwrap().into_inner().status)
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_changes_take_effect_on_every_node() {
    let cluster = start().await;
    let mut clients = [cluster.client(0).await, cluster.client(1).await, cluster.client(2).await];
    let mut fastest = TEST_TIMEOUT;
    for action in [Some("Pub"), None, Some("Pub"), None] {
        allow(&cluster, "app", "Topic:t", action).await;
        let changed = Instant::now();
        let expected = if action.is_some() { Code::Ok } else { Code::Unauthorized };
        for client in &mut clients {
            wait_for("the node applies the policy", async || send(client).await == expected).await;
        }
        fastest = fastest.min(changed.elapsed());
    }
    cluster::report_latency("policy_propagation", fastest);
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_a_transaction_as_an_operator_needs_the_update_permission() {
    let cluster = start_with(1, |_| ()).await;
    let request = wire::ResolveTransactionRequest {
        topic: "t".into(),
        transaction_id: "unknown".into(),
        resolution: wire::resolve_transaction_request::Resolution::Commit.into(),
    };
    let mut admin = cluster.admin(0).await;
    for (action, expected) in [("Pub", Grpc::PermissionDenied), ("Update", Grpc::NotFound)] {
        allow(&cluster, "app", "Topic:t", Some(action)).await;
        wait_for("the resolution gets the expected error", async || {
            let resolved = admin.resolve_transaction(signed_by("app", request.clone())).await;
            resolved.is_err_and(|status| status.code() == expected)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_impersonate_a_peer() {
    fn as_peer<T>(mut request: Request<T>, broker_group_id: u64) -> Request<T> {
        let headers = request.metadata_mut();
        headers.insert("x-raftmq-relayed", "1".parse().unwrap());
        headers.insert("raftmq-group", format!("{broker_group_id:016x}").parse().unwrap());
        request
    }
    let cluster = start_with(1, |_| ()).await;
    let query = signed_by("admin", wire::ClusterStatusRequest {});
    let status = cluster.admin(0).await.cluster_status(query).await.unwrap().into_inner();
    let broker_group_id = status.members[0].status.as_ref().unwrap().broker_group_id;

    let mut client = cluster.client(0).await;
    let send = || v2::SendMessageRequest { messages: vec![message("t", "1", "x")] };
    for request in [cluster::request(send(), TEST_TIMEOUT), signed_by("app", send())] {
        let response = client.send_message(as_peer(request, broker_group_id)).await.unwrap();
        assert_eq!(code(&response.get_ref().status), Code::Unauthorized);
    }

    // The service that trusts the forwarded identity of a caller is available only on the peer
    // port. Even there, it rejects a request without an identity, which a stale node may forward.
    let config = &cluster.configs[0];
    for (address, expected) in
        [(&config.client_listen, Grpc::Unimplemented), (&config.peer_listen, Grpc::Unavailable)]
    {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        let mut admin = AdminClient::new(endpoint.connect().await.unwrap());
        let request = as_peer(signed_by("app", wire::ClusterStatusRequest {}), broker_group_id);
        let response = admin.cluster_status(request).await;
        assert_eq!(response.err().map_or(Grpc::Ok, |status| status.code()), expected, "{address}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_without_policies_is_denied_in_every_protocol() {
    /// The requests that every user may send: get the broker addresses, unregister a client, and
    /// validate a filter.
    const UNRESTRICTED: [i32; 3] =
        [codes::GET_BROKER_CLUSTER_INFO, codes::UNREGISTER_CLIENT, codes::CHECK_CLIENT_CONFIG];
    let cluster = start().await;
    let route = v2::QueryRouteRequest { topic: Some(resource("t")), ..Default::default() };
    let list = wire::ListTopicsRequest::default();
    let mut client = cluster.client(0).await;
    let mut admin = cluster.admin(0).await;
    let response = client.query_route(cluster::request(route.clone(), TEST_TIMEOUT)).await.unwrap();
    assert_eq!(code(&response.into_inner().status), Code::Unauthorized);
    let response = client.query_route(signed_by("app", route)).await.unwrap();
    assert_eq!(code(&response.into_inner().status), Code::Unauthorized);
    assert_eq!(admin.list_topics(list).await.unwrap_err().code(), Grpc::Unauthenticated);
    wait_for("the listing is filtered", async || {
        let listed = admin.list_topics(signed_by("app", list)).await;
        listed.inspect(|listed| assert_eq!(listed.get_ref().topics, [])).is_ok()
    })
    .await;

    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    for code in (1..400).chain(3001..3011).chain(200_050..200_060) {
        let request = Frame::request(code).with("topic", "t");
        let request = request.with("consumerGroup", "g").with("group", "g").with("groupName", "g");
        // Request a commit, because leaving a transaction undecided needs no topic permission.
        let request = request.with("commitOrRollback", "8");
        // The body is large enough that the broker hashes it separately from other requests.
        let request = request.with_body(vec![0; 64 << 10]);
        let signed = credentials("app").sign_frame(request.clone());
        for (request, is_allowed) in [(request, false), (signed, UNRESTRICTED.contains(&code))] {
            connection.write_all(&request.encode()).await.unwrap();
            let response = read_frame(&mut connection, |_| true).await.unwrap().unwrap();
            assert!(is_allowed || response.code == codes::NO_PERMISSION, "{code}: {response:?}");
        }
    }
    // Older Java clients poll this route constantly. Denying it would flood the audit log.
    let route = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", "TBW102");
    assert_eq!(invoke(&cluster, "app", route).await.code, codes::TOPIC_NOT_EXIST);
}

/// `mqadmin` sends the request to each broker name of a broker group.
#[tokio::test(flavor = "multi_thread")]
async fn repeating_a_group_creation_needs_no_update_permission() {
    let cluster = start_with(1, |_| ()).await;
    allow(&cluster, "app", "Group:new", Some("Create")).await;
    let create = || {
        let body = json!({ "groupName": "new" }).to_string();
        Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP).with_body(body)
    };
    wait_for("the creation is allowed", async || {
        invoke(&cluster, "app", create()).await.code == codes::SUCCESS
    })
    .await;
    let repeated = invoke(&cluster, "app", create()).await;
    assert_eq!(repeated.code, codes::SUCCESS, "{}", repeated.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn cloning_offsets_needs_permission_to_see_the_source_group() {
    let cluster = start_with(1, |_| ()).await;
    let commit = Frame::request(codes::UPDATE_CONSUMER_OFFSET);
    let commit = commit.with("topic", "t").with("consumerGroup", "g").with("queueId", 0);
    assert_eq!(
        invoke(&cluster, "admin", commit.with("commitOffset", 0)).await.code,
        codes::SUCCESS
    );
    let group = wire::CreateGroupRequest { name: "copy".into(), ..Default::default() };
    cluster.admin(0).await.create_group(signed_by("admin", group)).await.unwrap();
    allow(&cluster, "app", "Topic:t", Some("Update")).await;
    allow(&cluster, "app", "Group:copy", Some("Update")).await;
    let clone = || {
        Frame::request(codes::CLONE_GROUP_OFFSET).with("srcGroup", "g").with("destGroup", "copy")
    };
    wait_for("only the group is denied", async || {
        invoke(&cluster, "app", clone()).await.remark.contains("Get on Group:g")
    })
    .await;
    allow(&cluster, "app", "Group:g", Some("Get")).await;
    wait_for("the clone is allowed", async || {
        invoke(&cluster, "app", clone()).await.code == codes::SUCCESS
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn remoting_tools_can_create_disabled_users_and_edit_fetched_records() {
    let cluster = start_with(1, |_| ()).await;
    let as_admin = async |code, body: Value| {
        let request = Frame::request(code).with("username", "new").with("subject", "User:app");
        let response = invoke(&cluster, "admin", request.with_body(body.to_string())).await;
        assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
        response.body
    };
    let user = json!({ "password": credentials("new").secret_key, "userStatus": "disable" });
    as_admin(codes::AUTH_CREATE_USER, user).await;
    let fetched = as_admin(codes::AUTH_GET_USER, Value::Null).await;
    let fetched: Value = serde_json::from_slice(&fetched).unwrap();
    assert_eq!(fetched["userStatus"], "disable", "{fetched}");
    let enabled = json!({ "password": "", "userStatus": "enable" });
    as_admin(codes::AUTH_UPDATE_USER, enabled).await;
    let probe = || Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    wait_for("the new user is accepted", async || {
        invoke(&cluster, "new", probe()).await.code == codes::SUCCESS
    })
    .await;

    allow(&cluster, "app", "Topic:t", Some("Pub")).await;
    let acl = as_admin(codes::AUTH_GET_ACL, Value::Null).await;
    let acl: Value = serde_json::from_slice(&acl).unwrap();
    assert_eq!(acl["policies"][0]["entries"][0]["sourceIps"], json!([]), "{acl}");
}

/// Permission to send to `t` in a namespace does not cover `t` outside of it, and vice versa.
#[tokio::test(flavor = "multi_thread")]
async fn policies_match_topics_including_their_namespace() {
    let cluster = start().await;
    let topic = wire::CreateTopicRequest { name: "staging%t".into(), ..Default::default() };
    cluster.admin(0).await.create_topic(signed_by("admin", topic)).await.unwrap();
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
            wait_for("the send gets the expected code", async || {
                let send = v2::SendMessageRequest { messages: vec![message.clone()] };
                let sent = client.send_message(signed_by("app", send)).await.unwrap().into_inner();
                code(&sent.status) == expected
            })
            .await;
        }
    }
}

/// A redrive moves a dead letter to the topic that the message names, so that name must be
/// authorized.
#[tokio::test(flavor = "multi_thread")]
async fn sending_a_retry_requires_read_access_to_its_original_topic() {
    let cluster = start().await;
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    let mut retry = async |properties: &str| {
        let request = Frame::request(codes::SEND_MESSAGE);
        let request = request.with("topic", "%RETRY%g").with("properties", properties);
        let request = credentials("app").sign_frame(request.with_body("x"));
        connection.write_all(&request.encode()).await.unwrap();
        read_frame(&mut connection, |_| true).await.unwrap().unwrap().code
    };
    allow(&cluster, "app", "Group:g", Some("Sub")).await;
    wait_for("the retry is allowed", async || retry("").await == codes::SUCCESS).await;
    let from_t = "RETRY_TOPIC\u{1}t\u{2}";
    assert_eq!(retry(from_t).await, codes::NO_PERMISSION);
    allow(&cluster, "app", "Topic:t", Some("Sub")).await;
    wait_for("the retry from t is allowed", async || retry(from_t).await == codes::SUCCESS).await;
}

/// Java consumers remove the namespace from the topic of a message before they send it back or
/// acknowledge it.
#[tokio::test(flavor = "multi_thread")]
async fn topic_without_its_namespace_is_authorized_under_its_full_name() {
    let cluster = start().await;
    let create = wire::CreateTopicRequest { name: "uat%t".to_owned(), ..Default::default() };
    cluster.admin(0).await.create_topic(signed_by("admin", create)).await.unwrap();
    let create = wire::CreateGroupRequest { name: "uat%g".to_owned(), ..Default::default() };
    cluster.admin(0).await.create_group(signed_by("admin", create)).await.unwrap();
    let mut connection = TcpStream::connect(cluster.address(0)).await.unwrap();
    let mut call = async |request: Frame| {
        let request = credentials("app").sign_frame(request);
        connection.write_all(&request.encode()).await.unwrap();
        read_frame(&mut connection, |_| true).await.unwrap().unwrap().code
    };
    let retry = || {
        let request = Frame::request(codes::SEND_MESSAGE).with("topic", "%RETRY%uat%g");
        request.with("properties", "RETRY_TOPIC\u{1}t\u{2}").with_body("x")
    };
    allow(&cluster, "app", "Group:uat%*", Some("Sub")).await;
    allow(&cluster, "app", "Topic:uat%*", Some("Sub")).await;
    wait_for("the retry is allowed", async || call(retry()).await == codes::SUCCESS).await;
    for code in [codes::ACK_MESSAGE, codes::CHANGE_MESSAGE_INVISIBLETIME] {
        let request = Frame::request(code).with("consumerGroup", "uat%g").with("topic", "t");
        assert_ne!(call(request).await, codes::NO_PERMISSION, "request {code}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deny_on_one_topic_hides_its_transactions() {
    let cluster = start_with(1, |_| ()).await;
    let list = async |topic: &str| {
        let list = wire::ListTransactionsRequest { topic: topic.to_owned(), count: 0 };
        let response = cluster.admin(0).await.list_transactions(signed_by("app", list)).await;
        response.err().map_or(Grpc::Ok, |status| status.code())
    };
    allow(&cluster, "app", "Topic:*", Some("Get")).await;
    let message_types = vec![v2::MessageType::Transaction.into()];
    let settings = Some(wire::TopicSettings { message_types, ..Default::default() });
    let topic = wire::CreateTopicRequest { name: "secret".into(), settings, ..Default::default() };
    cluster.admin(0).await.create_topic(signed_by("admin", topic)).await.unwrap();
    let mut half = message("secret", "1", "x");
    half.system_properties.as_mut().unwrap().set_message_type(v2::MessageType::Transaction);
    let request = v2::SendMessageRequest { messages: vec![half] };
    cluster.client(0).await.send_message(signed_by("admin", request)).await.unwrap();
    let counts = async || {
        let request = signed_by("app", wire::ListTransactionsRequest::default());
        let listed = cluster.admin(0).await.list_transactions(request).await.unwrap().into_inner();
        (listed.transactions.len(), listed.total_count)
    };
    wait_for("the transaction is listed", async || counts().await == (1, 1)).await;
    let deny = wire::Policy {
        resource: "Topic:secret".to_owned(),
        actions: vec!["Get".to_owned()],
        deny: true,
        ..Default::default()
    };
    let update =
        wire::UpdatePoliciesRequest { user: "app".into(), removed: Vec::new(), added: vec![deny] };
    cluster.admin(0).await.update_policies(signed_by("admin", update)).await.unwrap();
    wait_for("the topic is denied", async || list("secret").await == Grpc::PermissionDenied).await;
    assert_eq!(counts().await, (0, 0));
    assert_eq!(list("t").await, Grpc::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_needs_permission_only_on_its_consumer_group() {
    let cluster = start_with(1, |_| ()).await;
    let redrive = async |topic: &str| {
        let group = "g".to_owned();
        let topic = topic.to_owned();
        let redrive =
            wire::DeadLettersRequest { group, topic, execute: true, ..Default::default() };
        let response = cluster.admin(0).await.redrive_dead_letters(signed_by("app", redrive)).await;
        response.err().map_or(Grpc::Ok, |status| status.code())
    };
    allow(&cluster, "app", "Topic:*", Some("Pub")).await;
    assert_eq!(redrive("t").await, Grpc::PermissionDenied);
    allow(&cluster, "app", "Topic:*", None).await;
    allow(&cluster, "app", "Group:g", Some("Update")).await;
    wait_for("the redrive of t is allowed", async || redrive("t").await == Grpc::Ok).await;
    assert_eq!(redrive("").await, Grpc::Ok);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_terminate_the_client_of_another_user() {
    let cluster = start().await;
    let mut client = cluster.client(0).await;
    let heartbeat = v2::HeartbeatRequest {
        group: Some(resource("g")),
        client_type: v2::ClientType::PushConsumer.into(),
    };
    for name in ["app", "other"] {
        allow(&cluster, name, "Group:g", Some("Sub")).await;
        wait_for("the heartbeat is accepted", async || {
            let response = client.heartbeat(signed_by(name, heartbeat.clone())).await.unwrap();
            code(&response.into_inner().status) == Code::Ok
        })
        .await;
    }
    let terminate = v2::NotifyClientTerminationRequest { group: Some(resource("g")) };
    let mut foreign = signed_by("app", terminate.clone());
    credentials("other").sign(foreign.metadata_mut());
    for (request, expected) in
        [(foreign, Code::UnrecognizedClientType), (signed_by("app", terminate), Code::Ok)]
    {
        let response = client.notify_client_termination(request).await.unwrap();
        assert_eq!(code(&response.into_inner().status), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_super_user_can_be_created_locally_without_credentials() {
    let cluster = Cluster::start_with(1, |config| config.require_auth = true).await;
    let mut admin = cluster.admin(0).await;
    let error = admin.create_user(user("app", false)).await.unwrap_err();
    assert_eq!(error.code(), Grpc::FailedPrecondition, "{error}");
    admin.create_user(user("admin", true)).await.unwrap();
    let error = admin.create_user(user("second", true)).await.unwrap_err();
    assert_eq!(error.code(), Grpc::Unauthenticated, "{error}");
    wait_for("the user is created", async || {
        admin.create_user(signed_by("admin", user("app", false))).await.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_super_user_cannot_be_disabled_or_deleted() {
    let cluster = start_with(1, |_| ()).await;
    let mut admin = cluster.admin(0).await;
    let disable = || {
        let name = "admin".to_owned();
        signed_by(
            "admin",
            wire::UpdateUserRequest { name, disabled: Some(true), ..Default::default() },
        )
    };
    let error = admin.update_user(disable()).await.unwrap_err();
    assert_eq!(error.code(), Grpc::FailedPrecondition, "{error}");
    admin.create_user(signed_by("admin", user("second", true))).await.unwrap();
    admin.update_user(disable()).await.unwrap();
    // The configured first user still exists, so it would not be recreated and would stay disabled.
    let delete = || signed_by("second", wire::DeleteUserRequest { name: "second".into() });
    wait_for("the deletion is rejected", async || {
        let error = admin.delete_user(delete()).await.unwrap_err();
        error.code() == Grpc::FailedPrecondition
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_configured_super_user_is_created_and_cannot_be_reset_by_a_deletion() {
    let cluster = Cluster::start_with(1, |config| {
        config.require_auth = true;
        config.bootstrap_user = Some(credentials("admin"));
    })
    .await;
    let mut admin = cluster.admin(0).await;
    let list = || signed_by("admin", wire::ListUsersRequest::default());
    wait_for("the user is created", async || admin.list_users(list()).await.is_ok()).await;
    let delete = signed_by("admin", wire::DeleteUserRequest { name: "admin".into() });
    assert_eq!(
        admin.delete_user(delete).await.unwrap_err().code(),
        tonic::Code::FailedPrecondition
    );
}

/// Returns a connection on which super user `name` is long polling the first queue of `topic`.
async fn start_long_poll(cluster: &Cluster, name: &str, topic: &str) -> TcpStream {
    let pull = Frame::request(codes::PULL_MESSAGE).with("queueId", 0);
    let pull = pull.with("topic", topic).with("consumerGroup", "g").with("subscription", "*");
    // The flags enable long polling and mark the request as containing a subscription.
    let pull = pull.with("sysFlag", 6).with("suspendTimeoutMillis", 20_000);
    let probe = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    let mut waiting = TcpStream::connect(cluster.address(0)).await.unwrap();
    for request in [pull, probe] {
        let request = credentials(name).sign_frame(request);
        waiting.write_all(&request.encode()).await.unwrap();
    }
    let response = read_frame(&mut waiting, |_| true).await.unwrap().unwrap();
    assert!(response.code == codes::SUCCESS && !response.body.is_empty(), "{response:?}");
    waiting
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_is_denied_after_its_users_key_changes() {
    let cluster = start_with(1, |_| ()).await;
    let mut admin = cluster.admin(0).await;
    let topic =
        wire::CreateTopicRequest { name: "one".into(), queue_count: 1, ..Default::default() };
    admin.create_topic(signed_by("admin", topic)).await.unwrap();
    admin.create_user(signed_by("admin", user("second", true))).await.unwrap();
    let probe = async || {
        invoke(&cluster, "second", Frame::request(codes::GET_BROKER_CLUSTER_INFO)).await.code
    };
    wait_for("the probe is allowed", async || probe().await == codes::SUCCESS).await;
    let mut waiting = start_long_poll(&cluster, "second", "one").await;

    let secret = Some(wire::Secret { key: "another-secret".to_owned() });
    let change = wire::UpdateUserRequest { name: "second".into(), secret, ..Default::default() };
    admin.update_user(signed_by("admin", change)).await.unwrap();
    wait_for("the probe is denied", async || probe().await == codes::NO_PERMISSION).await;
    let send = v2::SendMessageRequest { messages: vec![message("one", "1", "x")] };
    cluster.client(0).await.send_message(signed_by("admin", send)).await.unwrap();
    let response = read_frame(&mut waiting, |_| true).await.unwrap().unwrap();
    assert_eq!(response.code, codes::NO_PERMISSION, "{}", response.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_poll_does_not_keep_new_clients_out_of_a_full_port() {
    // With so few file descriptors, a port accepts only 16 connections.
    let cluster = start_with(1, |config| config.descriptors = 1).await;
    let _waiting = start_long_poll(&cluster, "admin", "t").await;

    let mut newcomers = Vec::new();
    for _ in 0..16 {
        newcomers.push(TcpStream::connect(cluster.address(0)).await.unwrap());
    }
    let last = newcomers.last_mut().unwrap();
    last.write_all(&Frame::request(codes::GET_BROKER_CLUSTER_INFO).encode()).await.unwrap();
    let response = tokio::time::timeout(Duration::from_secs(15), read_frame(last, |_| true)).await;
    let response = response.expect("the long poll blocks a new connection").unwrap().unwrap();
    assert_eq!(response.code, codes::NO_PERMISSION);
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_require_auth_prevents_a_start_with_an_open_peer_port() {
    let mut cluster = start_with(1, |_| ()).await;
    let settings = Some(wire::ClusterSettings { require_auth: Some(true), ..Default::default() });
    let update = wire::UpdateClusterSettingsRequest { settings, unset: Vec::new(), execute: true };
    cluster.admin(0).await.update_cluster_settings(signed_by("admin", update)).await.unwrap();
    cluster.stop_node(0).await;
    cluster.configs[0].require_auth = false;
    cluster.configs[0].peer_listen = "0.0.0.0:0".to_owned();
    let error = cluster.try_start_node(0).await.err();
    assert!(matches!(error, Some(raftmq_broker::StartError::AuthBypass(_))), "{error:?}");
}
