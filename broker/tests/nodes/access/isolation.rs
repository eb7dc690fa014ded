//! Tests that one user cannot disturb another, and that a revoked user loses what it holds.

use raftmq_proto::remoting::{properties, record};
use raftmq_proto::v2::receive_message_response::Content;

use super::*;

/// A remoting connection that signs its requests.
struct Connection {
    stream: TcpStream,
    credentials: Credentials,
}

impl Connection {
    async fn open(cluster: &Cluster, node: usize, user: &str) -> Self {
        let stream = TcpStream::connect(cluster.address(node)).await.unwrap();
        Self { stream, credentials: credentials(user) }
    }

    /// Returns the response to `request`, and skips notifications. Repeats a request that times out.
    async fn call(&mut self, request: Frame) -> Frame {
        let request = self.credentials.sign_frame(request);
        cluster::invoke_with_retry(&mut self.stream, &request).await
    }

    async fn read(&mut self, is_wanted: impl Fn(&Frame) -> bool) -> Frame {
        cluster::read_frame_where(&mut self.stream, is_wanted).await
    }

    /// Repeats `request` until it succeeds, because a follower may not have a new policy yet.
    async fn succeed(&mut self, request: Frame) -> Frame {
        let mut response = Frame::request(0);
        wait_for("the request succeeds", async || {
            response = self.call(request.clone()).await;
            response.code == codes::SUCCESS
        })
        .await;
        response
    }

    async fn members(&mut self) -> Value {
        let list = Frame::request(codes::GET_CONSUMER_LIST_BY_GROUP).with("consumerGroup", "g");
        let body = serde_json::from_slice::<Value>(&self.call(list).await.body);
        body.unwrap_or_default()["consumerIdList"].clone()
    }

    async fn is_lock_granted(&mut self, client_id: &str) -> bool {
        String::from_utf8_lossy(&self.call(lock(client_id)).await.body).contains("queueId")
    }
}

fn heartbeat(client_id: &str, groups: &[&str]) -> Frame {
    let subscriptions = json!([{ "topic": "t", "subString": "*" }]);
    let consumer = |group| json!({ "groupName": group, "subscriptionDataSet": subscriptions });
    let consumers: Vec<_> = groups.iter().map(consumer).collect();
    let body = json!({ "clientID": client_id, "consumerDataSet": consumers });
    Frame::request(codes::HEART_BEAT).with_body(body.to_string())
}

fn lock(client_id: &str) -> Frame {
    let queue = json!({ "topic": "t", "brokerName": "broker-a", "queueId": 0 });
    let body = json!({ "consumerGroup": "g", "clientId": client_id, "mqSet": [queue] });
    Frame::request(codes::LOCK_BATCH_MQ).with_body(body.to_string())
}

async fn allow_consuming(cluster: &Cluster, user: &str) {
    allow(cluster, user, "Topic:t", Some("Sub")).await;
    allow(cluster, user, "Group:g", Some("Sub")).await;
}

/// Returns the indexes of the leader and of a follower.
async fn leader_and_follower(cluster: &Cluster) -> (usize, usize) {
    let query = signed_by("admin", wire::ClusterStatusRequest {});
    let status = cluster.admin(0).await.cluster_status(query).await.unwrap().into_inner();
    let mut nodes = status.members.into_iter().filter_map(|member| member.status);
    let leader = nodes.find(|node| node.is_leader()).unwrap().node_id as usize - 1;
    (leader, (leader + 1) % 3)
}

/// Receives one message for an hour, or with automatic renewal, and returns its delivery attempt.
async fn receive(cluster: &Cluster, node: usize, user: &str, auto_renew: bool) -> Option<i32> {
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        batch_size: 1,
        invisible_duration: seconds(3600),
        long_polling_timeout: seconds(1),
        auto_renew,
        ..Default::default()
    };
    let parts = cluster.client(node).await.receive_message(signed_by(user, receive)).await;
    let mut parts = parts.unwrap().into_inner();
    let mut attempt = None;
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(Content::Message(message)) = part.content {
            attempt = message.system_properties.unwrap().delivery_attempt;
        }
    }
    attempt
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_a_revoked_consumer_are_released_without_using_an_attempt() {
    let cluster = start().await;
    let (leader, follower) = leader_and_follower(&cluster).await;
    allow_consuming(&cluster, "other").await;
    for (id, auto_renew, revoked) in [("1", false, "Topic:t"), ("2", true, "Group:g")] {
        allow_consuming(&cluster, "app").await;
        let send = v2::SendMessageRequest { messages: vec![message("t", id, "x")] };
        cluster.client(leader).await.send_message(signed_by("admin", send)).await.unwrap();
        wait_for("the user receives the message", async || {
            receive(&cluster, follower, "app", auto_renew).await.is_some()
        })
        .await;
        // A change that leaves the user authorized releases nothing.
        allow(&cluster, "app", "Topic:unrelated", Some("Pub")).await;
        assert_eq!(receive(&cluster, leader, "other", false).await, None);

        allow(&cluster, "app", revoked, None).await;
        let revoked_at = Instant::now();
        let mut attempt = None;
        wait_for("the other user receives the message", async || {
            attempt = receive(&cluster, leader, "other", false).await;
            attempt.is_some()
        })
        .await;
        cluster::report_latency("revocation", revoked_at.elapsed());
        assert_eq!(attempt, Some(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn narrower_network_or_new_key_releases_messages() {
    let cluster = start_with(1, |_| ()).await;
    let mut admin = cluster.admin(0).await;
    allow_consuming(&cluster, "other").await;
    for (id, auto_renew, narrows_network) in
        [("1", true, true), ("2", false, true), ("3", false, false)]
    {
        allow_consuming(&cluster, "app").await;
        let mut client = cluster.client(0).await;
        let send = v2::SendMessageRequest { messages: vec![message("t", id, "x")] };
        client.send_message(signed_by("admin", send)).await.unwrap();
        let client_type = v2::ClientType::PushConsumer.into();
        let heartbeat = v2::HeartbeatRequest { group: Some(resource("g")), client_type };
        client.heartbeat(signed_by("app", heartbeat)).await.unwrap();
        assert_eq!(receive(&cluster, 0, "app", auto_renew).await, Some(1));
        if narrows_network {
            let policy = wire::Policy {
                resource: "Topic:t".to_owned(),
                actions: vec!["Sub".to_owned()],
                source_ips: vec!["192.0.2.0/24".to_owned()],
                deny: false,
                is_default: false,
            };
            let update = wire::UpdatePoliciesRequest {
                user: "app".into(),
                removed: vec![],
                added: vec![policy],
            };
            admin.update_policies(signed_by("admin", update)).await.unwrap();
        } else {
            let secret = Some(wire::Secret { key: "another-secret".to_owned() });
            let update =
                wire::UpdateUserRequest { name: "app".into(), secret, ..Default::default() };
            admin.update_user(signed_by("admin", update)).await.unwrap();
        }
        // An expired delivery would return with its second attempt.
        wait_for("the other user gets the first attempt", async || {
            receive(&cluster, 0, "other", false).await == Some(1)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_member_loses_its_queues_and_locks_until_it_is_authorized_again() {
    let cluster = start().await;
    let (leader, follower) = leader_and_follower(&cluster).await;
    let mut revoked = Connection::open(&cluster, follower, "app").await;
    let mut staying = Connection::open(&cluster, leader, "other").await;
    for (user, connection) in [("app", &mut revoked), ("other", &mut staying)] {
        allow_consuming(&cluster, user).await;
        connection.succeed(heartbeat(user, &["g"])).await;
    }
    wait_for("both members are listed", async || {
        staying.members().await == json!(["app", "other"])
    })
    .await;
    assert!(revoked.is_lock_granted("app").await);
    assert!(!staying.is_lock_granted("app").await, "a lock belongs to the user too");

    allow(&cluster, "app", "Topic:t", None).await;
    let revoked_at = Instant::now();
    wait_for("the revoked member has left", async || {
        // This request needs no permission, and must not keep the client in the group.
        revoked.call(Frame::request(codes::UNREGISTER_CLIENT).with("clientID", "app")).await;
        staying.members().await == json!(["other"]) && staying.is_lock_granted("other").await
    })
    .await;
    // After 40 s, the lock would have expired anyway.
    assert!(revoked_at.elapsed() < Duration::from_secs(30));
    wait_for("the heartbeat is denied", async || {
        revoked.call(heartbeat("app", &["g"])).await.code == codes::NO_PERMISSION
    })
    .await;
    allow(&cluster, "app", "Topic:t", Some("Sub")).await;
    revoked.succeed(heartbeat("app", &["g"])).await;
    wait_for("both members are listed again", async || {
        staying.members().await == json!(["app", "other"])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_users_with_one_client_id_are_separate_clients() {
    let cluster = start().await;
    let (leader, follower) = leader_and_follower(&cluster).await;
    allow_consuming(&cluster, "app").await;
    for node in [leader, follower] {
        let mut stranger = Connection::open(&cluster, node, "other").await;
        let mut owner = Connection::open(&cluster, node, "app").await;
        stranger.succeed(heartbeat("shared", &[])).await;
        owner.succeed(heartbeat("shared", &["g"])).await;
        wait_for("the owner is listed", async || owner.members().await == json!(["shared"])).await;
        let unregister = Frame::request(codes::UNREGISTER_CLIENT).with("clientID", "shared");
        stranger.succeed(unregister.with("consumerGroup", "g")).await;
        assert_eq!(owner.members().await, json!(["shared"]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_needs_permission_for_the_topic() {
    let cluster = start_with(1, |_| ()).await;
    allow(&cluster, "app", "Group:g", Some("Sub")).await;
    let denied = invoke(&cluster, "app", lock("c")).await;
    assert!(denied.remark.contains("Sub on Topic:t"), "{denied:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_needs_the_reply_topic_and_reaches_only_the_requesting_user() {
    let cluster = start_with(1, |_| ()).await;
    let with_properties = |code, topic: &str, requester: &str| {
        let properties = properties::encode([("REPLY_TO_CLIENT", requester)]);
        Frame::request(code).with("topic", topic).with("properties", properties).with_body("x")
    };
    // The stranger sorts first, and reports the requester's client ID.
    let mut stranger = Connection::open(&cluster, 0, "app").await;
    stranger.succeed(heartbeat("requester", &[])).await;
    allow(&cluster, "other", "Topic:t", Some("Pub")).await;
    let mut requester = Connection::open(&cluster, 0, "other").await;
    requester.succeed(with_properties(codes::SEND_MESSAGE, "t", "requester")).await;

    let mut responder = Connection::open(&cluster, 0, "admin").await;
    let pull = Frame::request(codes::PULL_MESSAGE).with("topic", "t").with("consumerGroup", "g");
    let pull = pull.with("queueId", 0).with("sysFlag", 4).with("subscription", "*");
    let pulled = record::Record::decode_all(responder.succeed(pull).await.body).unwrap();
    let reply_to = &properties::parse(&pulled[0].properties)["REPLY_TO_CLIENT"];
    let reply = with_properties(codes::SEND_REPLY_MESSAGE, "t", reply_to);

    let denied = requester.call(reply.clone()).await;
    assert!(denied.remark.contains("_REPLY_TOPIC"), "{denied:?}");
    let oversized = responder.call(reply.clone().with_body(vec![0; 5 << 20])).await;
    assert_eq!(oversized.code, codes::MESSAGE_ILLEGAL);
    responder.succeed(reply).await;
    requester.read(|frame| frame.code == codes::PUSH_REPLY_MESSAGE_TO_CLIENT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_requests_create_nothing() {
    let cluster = start_with(1, |config| config.auto_create_topics = true).await;
    allow(&cluster, "app", "*", Some("Get")).await;
    let mut client = cluster.client(0).await;
    let route = v2::QueryRouteRequest { topic: Some(resource("new")), ..Default::default() };
    let route = client.query_route(signed_by("app", route)).await.unwrap().into_inner();
    assert_eq!(code(&route.status), Code::TopicNotFound);
    for topic in ["t", "new", "%RETRY%g"] {
        let queue = v2::MessageQueue { topic: Some(resource(topic)), ..Default::default() };
        let get = v2::GetOffsetRequest { group: Some(resource("new")), message_queue: Some(queue) };
        client.get_offset(signed_by("admin", get)).await.unwrap();
        let query = Frame::request(codes::QUERY_CONSUMER_OFFSET);
        let query = query.with("topic", topic).with("consumerGroup", "new").with("queueId", 0);
        assert_ne!(invoke(&cluster, "app", query).await.code, codes::NO_PERMISSION);
    }
    let mut admin = cluster.admin(0).await;
    let topics = admin.list_topics(signed_by("admin", wire::ListTopicsRequest::default())).await;
    let groups = admin.list_groups(signed_by("admin", wire::ListGroupsRequest::default())).await;
    let counts = (topics.unwrap().get_ref().topics.len(), groups.unwrap().get_ref().groups.len());
    assert_eq!(counts, (1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn denial_does_not_reveal_the_name_behind_a_topic_id() {
    let cluster = start_with(1, |_| ()).await;
    let send = Frame::request(codes::SEND_MESSAGE).with("topic", "t").with_body("x");
    let sent = Connection::open(&cluster, 0, "admin").await.succeed(send).await;
    let id = sent.field("msgId");
    let physical_offset = i64::from_str_radix(&id[id.len() - 16..], 16).unwrap();
    let end = Frame::request(codes::END_TRANSACTION).with("commitOrRollback", 8);
    let denied = invoke(&cluster, "app", end.with("commitLogOffset", physical_offset)).await;
    assert!(denied.code != codes::SUCCESS && !denied.remark.contains("Topic:t"), "{denied:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn old_grpc_signature_is_rejected() {
    let cluster = start_with(1, |_| ()).await;
    // A valid signature of `admin`, made in 1970.
    let authorization =
        "MQv2-HMAC-SHA1 Credential=admin, Signature=84b9bb78dedde6c553194feb8c21b8d1f93ff483";
    let mut request = cluster::request(v2::QueryRouteRequest::default(), TEST_TIMEOUT);
    request.metadata_mut().insert("authorization", authorization.parse().unwrap());
    request.metadata_mut().insert("x-mq-date-time", "19700101T000000Z".parse().unwrap());
    let response = cluster.client(0).await.query_route(request).await.unwrap().into_inner();
    let status = response.status.unwrap();
    assert!(
        status.code() == Code::Unauthorized && status.message.contains("in the past"),
        "{status:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn guessing_is_throttled_without_locking_out_the_user() {
    let cluster = start_with(1, |_| ()).await;
    let probe = || Frame::request(codes::GET_BROKER_CLUSTER_INFO);
    let mut guesser = Connection::open(&cluster, 0, "app").await;
    guesser.credentials.secret_key = "a wrong secret key".to_owned();
    let guess = guesser.credentials.sign_frame(probe()).encode();
    guesser.stream.write_all(&guess.repeat(200)).await.unwrap();
    let mut verified = 0;
    for _ in 0..200 {
        verified += usize::from(guesser.read(|_| true).await.code == codes::NO_PERMISSION);
    }
    assert!(verified < 100, "{verified} of 200 guesses were verified");
    assert_eq!(invoke(&cluster, "app", probe()).await.code, codes::SUCCESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_frames_do_not_block_new_connections_from_their_address() {
    let cluster = start_with(1, |config| config.memory_limit_bytes = Some(1 << 30)).await;
    allow(&cluster, "app", "Topic:t", Some("Pub")).await;
    let mut held = Vec::new();
    for bytes in [[1_u32 << 20; 60], [128 << 10; 60]].concat() {
        let mut stream = TcpStream::connect(cluster.address(0)).await.unwrap();
        let mut frame = vec![0; bytes as usize];
        frame[..4].copy_from_slice(&bytes.to_be_bytes());
        // The broker closes some of these connections.
        let _ = stream.write_all(&frame).await;
        held.push(stream);
    }
    let memory = cluster.nodes[0].as_ref().unwrap().memory();
    wait_for("the broker has read its socket buffers", async || {
        let before = memory.request_bytes();
        tokio::time::sleep(Duration::from_millis(500)).await;
        before > memory.limits.request_bytes / 3 && memory.request_bytes() == before
    })
    .await;
    let send = Frame::request(codes::SEND_MESSAGE_V2).with("a", "p").with("b", "t").with("e", 0);
    let response = invoke(&cluster, "app", send.with_body(vec![0; 3 << 20])).await;
    assert_eq!(response.code, codes::SUCCESS, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unsigned_streams_do_not_block_new_connections_from_their_address() {
    let cluster = start_with(1, |config| config.memory_limit_bytes = Some(1 << 29)).await;
    // The admin port authenticates a request after its body has arrived, which these never do.
    let socket =
        TcpStream::connect(cluster.nodes[0].as_ref().unwrap().admin_address()).await.unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let mut responses = futures::stream::FuturesUnordered::new();
    let mut bodies = Vec::new();
    for _ in 0..4000 {
        client = client.ready().await.unwrap();
        let request = http::Request::post("http://broker/raftmq.v1.Admin/ListTopics");
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, body) = client.send_request(request, false).unwrap();
        responses.push(response);
        bodies.push(body);
    }
    let rejection = futures::StreamExt::next(&mut responses).await.unwrap().unwrap();
    let status = tonic::Status::from_header_map(rejection.headers()).unwrap();
    assert_eq!(status.code(), Grpc::ResourceExhausted);
    let list = signed_by("admin", wire::ListUsersRequest::default());
    cluster.admin(0).await.list_users(list).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn one_user_cannot_fill_the_client_port() {
    // With so few file descriptors, a port accepts only 16 connections.
    let cluster = start_with(1, |config| config.descriptors = 1).await;
    let mut connections = Vec::new();
    for user in [["other"; 16].as_slice(), &["app"]].concat() {
        let mut connection = Connection::open(&cluster, 0, user).await;
        connection.succeed(Frame::request(codes::GET_BROKER_CLUSTER_INFO)).await;
        connections.push(connection);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_leader_serves_only_diagnosis() {
    let mut cluster = start().await;
    let mut admin = cluster.admin(0).await;
    cluster.stop_node(1).await;
    cluster.stop_node(2).await;
    let list = || signed_by("admin", wire::ListUsersRequest { local: true });
    let error = admin.list_users(list()).await.unwrap_err();
    assert_eq!(error.code(), Grpc::Unavailable, "{error}");
    admin.cluster_status(signed_by("admin", wire::ClusterStatusRequest {})).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn retiring_a_key_releases_only_the_messages_of_its_clients() {
    let cluster = start_with(1, |_| ()).await;
    allow_consuming(&cluster, "app").await;
    allow_consuming(&cluster, "other").await;
    let mut client = cluster.client(0).await;
    let send = v2::SendMessageRequest { messages: vec![message("t", "1", "x")] };
    client.send_message(signed_by("admin", send)).await.unwrap();
    let client_type = v2::ClientType::PushConsumer.into();
    let heartbeat = v2::HeartbeatRequest { group: Some(resource("g")), client_type };
    client.heartbeat(signed_by("app", heartbeat)).await.unwrap();
    assert_eq!(receive(&cluster, 0, "app", false).await, Some(1));
    let update = async |key: &str, keeps_previous: bool| {
        let update = wire::UpdateUserRequest {
            name: "app".into(),
            secret: Some(wire::Secret { key: key.to_owned() }),
            keep_previous_key: Some(keeps_previous),
            ..Default::default()
        };
        cluster.admin(0).await.update_user(signed_by("admin", update)).await.unwrap();
    };

    // The first rotation is undone, which retires the key that the client does not use.
    let used_key = credentials("app").secret_key;
    update("an-unused-secret", true).await;
    assert_eq!(receive(&cluster, 0, "other", false).await, None);
    update(&used_key, false).await;
    assert_eq!(receive(&cluster, 0, "other", false).await, None);

    update("an-unused-secret", true).await;
    update("an-unused-secret", false).await;
    wait_for("the other user gets the first attempt", async || {
        receive(&cluster, 0, "other", false).await == Some(1)
    })
    .await;
}
