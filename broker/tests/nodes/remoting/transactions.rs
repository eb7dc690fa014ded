//! Tests of transaction checks, and of the operator's commit and rollback.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::resolve_transaction_request::Resolution;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{codes, properties};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tonic::Code;

use super::{Client, request_frame};
use crate::cluster::{Cluster, wait_for_ok};

const HOUR: Duration = Duration::from_secs(3600);
/// The values of `commitOrRollback`.
const UNKNOWN: &str = "0";
const COMMIT: &str = "8";

/// Starts three nodes with a topic `t`. A half message expires after two checks.
async fn start(check_interval: Duration) -> Cluster {
    let cluster = Cluster::start_with(3, |config| {
        config.transaction_timeout = Duration::from_millis(500);
        config.transaction_check_interval = check_interval;
        config.transaction_check_max = 2;
        // Only the leader remembers missed checks, so a stall of the machine must not replace it.
        config.timing.election_min = Duration::from_secs(3);
        config.timing.election_max = Duration::from_secs(4);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    cluster
}

async fn connect_to_follower(cluster: &Cluster) -> Client {
    let leader = cluster.leader().await;
    let follower = (0..3).find(|node| *node != leader && cluster.nodes[*node].is_some()).unwrap();
    Client(TcpStream::connect(cluster.address(follower)).await.unwrap())
}

async fn join(client: &mut Client, producer_group: &str) {
    let producers = [json!({ "groupName": producer_group })];
    let heartbeat = json!({ "clientID": producer_group, "producerDataSet": producers });
    client.invoke_with_retry(codes::HEART_BEAT, &[], &heartbeat.to_string()).await;
}

/// Sends a half message of producer group `p`, with `id` as its transaction ID and its body.
async fn send_half(client: &mut Client, id: &str) {
    let half = properties::encode([("TRAN_MSG", "true"), ("PGROUP", "p"), ("UNIQ_KEY", id)]);
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("properties", half)];
    client.invoke_with_retry(codes::SEND_MESSAGE, &fields, id).await;
}

/// Starts a transaction for which no producer is connected.
async fn start_orphan(cluster: &Cluster, id: &str) {
    let mut client = connect_to_follower(cluster).await;
    join(&mut client, "other").await;
    send_half(&mut client, id).await;
}

/// Connects a producer of group `p`. Waiting for the heartbeat's response could skip a check.
async fn start_checker(cluster: &Cluster, client_id: &str) -> Client {
    let mut client = connect_to_follower(cluster).await;
    let heartbeat = json!({ "clientID": client_id, "producerDataSet": [{ "groupName": "p" }] });
    let heartbeat = request_frame(codes::HEART_BEAT, &[], heartbeat.to_string());
    client.0.write_all(&heartbeat.encode()).await.unwrap();
    client
}

/// Reads checks until it has those of `count` transactions, and returns their IDs.
async fn read_checks(checker: &mut Client, count: usize) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    while ids.len() < count {
        let check = checker.wait_for_frame(codes::CHECK_TRANSACTION_STATE).await;
        ids.insert(check.field("msgId").to_owned());
    }
    ids
}

async fn answer_checks(checker: &mut Client, count: usize, decision: &str) {
    for id in read_checks(checker, count).await {
        let fields = [
            ("topic", "t".into()),
            ("msgId", id),
            ("commitOrRollback", decision.into()),
            ("fromTransactionCheck", "true".into()),
        ];
        checker.invoke_with_retry(codes::END_TRANSACTION, &fields, "").await;
    }
}

/// Returns whether the first check has become due, if the check interval is an hour.
fn is_missed(pending: &wire::Transaction) -> bool {
    pending.next_check_ms > pending.stored_ms + 60_000
}

/// Waits until the pending transactions satisfy `condition`, and returns them.
async fn wait_for_pending(
    cluster: &Cluster,
    condition: impl Fn(&[wire::Transaction]) -> bool,
) -> Vec<wire::Transaction> {
    wait_for_ok("the expected transactions are pending", async || {
        let mut admin = cluster.admin(cluster.leader().await).await;
        let listed = admin.list_transactions(wire::ListTransactionsRequest::default()).await;
        match listed.map(|listed| listed.into_inner().transactions) {
            Ok(pending) if condition(&pending) => Ok(pending),
            other => Err(other),
        }
    })
    .await
}

async fn resolve(cluster: &Cluster, id: &str, resolution: Resolution) -> Code {
    let request = wire::ResolveTransactionRequest {
        topic: "t".into(),
        transaction_id: id.into(),
        resolution: resolution.into(),
    };
    let running = cluster.nodes.iter().position(Option::is_some).unwrap();
    let resolved = cluster.admin(running).await.resolve_transaction(request).await;
    resolved.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_half_message_expires_only_after_checks_reach_a_producer_and_can_still_be_committed() {
    let mut cluster = start(Duration::from_millis(100)).await;
    start_orphan(&cluster, "a").await;
    let mut due_ms = 0;
    for round in 0..8 {
        if round == 4 {
            cluster.stop_node(cluster.leader().await).await;
        }
        let is_later = |pending: &[wire::Transaction]| pending[0].next_check_ms > due_ms;
        let pending = wait_for_pending(&cluster, is_later).await;
        assert_eq!(pending[0].checks, 0);
        due_ms = pending[0].next_check_ms;
    }
    // The producer gets the checks but never responds.
    let mut producer = connect_to_follower(&cluster).await;
    join(&mut producer, "p").await;
    let expired = wait_for_pending(&cluster, |pending| pending[0].is_expired).await;
    assert_eq!(expired[0].checks, 2);
    assert_eq!(resolve(&cluster, "a", Resolution::Commit).await, Code::Ok);
    assert_eq!(cluster.retained_messages(cluster.leader().await, "t").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_gets_checks_before_its_first_heartbeat() {
    let cluster = start(HOUR).await;
    let mut producer = connect_to_follower(&cluster).await;
    send_half(&mut producer, "a").await;
    let check = producer.wait_for_frame(codes::CHECK_TRANSACTION_STATE).await;
    // Clients find the producer by this property.
    let half = Record::decode_all(check.body).unwrap().remove(0);
    assert_eq!((half.system_flag, &*properties::parse(&half.properties)["PGROUP"]), (0, "p"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_producer_gets_missed_checks_before_the_next_interval() {
    let cluster = start(HOUR).await;
    for id in ["a", "b"] {
        start_orphan(&cluster, id).await;
    }
    wait_for_pending(&cluster, |pending| pending.iter().all(is_missed)).await;
    let mut checker = start_checker(&cluster, "returning").await;
    answer_checks(&mut checker, 2, UNKNOWN).await;
    wait_for_pending(&cluster, |pending| pending.iter().all(|each| each.checks == 1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_can_end_a_transaction_once() {
    let cluster = start(HOUR).await;
    for id in ["a", "b"] {
        start_orphan(&cluster, id).await;
    }
    for (id, resolution, expected) in [
        ("a", Resolution::Unspecified, Code::InvalidArgument),
        ("a", Resolution::Rollback, Code::Ok),
        ("a", Resolution::Commit, Code::FailedPrecondition),
        ("b", Resolution::Commit, Code::Ok),
        ("b", Resolution::Commit, Code::Ok),
        ("c", Resolution::Commit, Code::NotFound),
    ] {
        assert_eq!(resolve(&cluster, id, resolution).await, expected, "{id} {resolution:?}");
    }
    assert_eq!(Client::new(&cluster).await.bodies("t").await, ["b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_producer_has_at_most_32_outstanding_checks_which_do_not_count_yet() {
    let cluster = start(HOUR).await;
    for number in 0..40 {
        start_orphan(&cluster, &number.to_string()).await;
    }
    wait_for_pending(&cluster, |pending| pending.iter().all(is_missed)).await;
    let mut busy = start_checker(&cluster, "busy").await;
    let outstanding = read_checks(&mut busy, 32).await;
    // No check is repeated within the hour, so the first producer cannot have received these.
    let mut added = start_checker(&cluster, "added").await;
    assert!(read_checks(&mut added, 8).await.is_disjoint(&outstanding));
    let pending = wait_for_pending(&cluster, |pending| !pending.is_empty()).await;
    assert!(pending.iter().all(|each| each.checks == 0), "{pending:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_transaction_checker_loses_nothing() {
    let cluster = start(Duration::from_millis(25)).await;
    for number in 0..40 {
        start_orphan(&cluster, &number.to_string()).await;
    }
    let mut checker = start_checker(&cluster, "slow").await;
    // The producer stalls for longer than all checks of a transaction take.
    wait_for_pending(&cluster, |pending| pending.iter().any(|each| each.is_expired)).await;
    answer_checks(&mut checker, 40, COMMIT).await;
    assert_eq!(cluster.retained_messages(0, "t").await, 40);
}
