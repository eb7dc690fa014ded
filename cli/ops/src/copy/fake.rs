//! A fake remoting server for the unit tests of `migrate`.

use raftmq_client::remoting::{Cluster, Queue, RemoteQueue};
use raftmq_proto::remoting::record::{Record, parse_host};
use raftmq_proto::remoting::{Frame, codes, read_frame};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

/// Starts one server that acts as the name server and as the brokers `a` and `b`, and returns a
/// client for it. The server accepts a single connection. It answers `GET_BROKER_CLUSTER_INFO`
/// itself, and `respond` computes the response to every other request.
pub(crate) async fn cluster(respond: impl Fn(&Frame) -> Frame + Send + 'static) -> Cluster {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let [a, b] =
        ["a", "b"].map(|name| json!({ "brokerName": name, "brokerAddrs": { "0": address } }));
    let clusters = json!({ "brokerAddrTable": { "a": a, "b": b }, "clusterAddrTable": {} });
    tokio::spawn(async move {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        while let Ok(Some(request)) = read_frame(&mut stream, |_| true).await {
            let response = match request.code {
                codes::GET_BROKER_CLUSTER_INFO => {
                    request.response(codes::SUCCESS).with_body(clusters.to_string())
                }
                _ => respond(&request),
            };
            stream.write_all(&response.encode()).await.unwrap();
        }
    });
    Cluster::new(address)
}

/// Returns queue 0 of the topic `t` at the broker `b` of a new [`cluster`].
pub(crate) async fn queue(respond: impl Fn(&Frame) -> Frame + Send + 'static) -> RemoteQueue {
    RemoteQueue::new(&cluster(respond).await.into(), "t", Queue { broker: "b".to_owned(), id: 0 })
}

/// Returns a message whose ID is `id-OFFSET`.
pub(crate) fn record(queue_offset: i64) -> Record {
    Record {
        queue_id: 0,
        flag: 0,
        queue_offset,
        physical_offset: 0,
        system_flag: 0,
        born_ms: 0,
        born_host: parse_host(""),
        stored_ms: 0,
        store_host: parse_host(""),
        reconsume_times: 0,
        prepared_offset: 0,
        body: "x".into(),
        topic: "t".into(),
        properties: format!("UNIQ_KEY\u{1}id-{queue_offset}\u{2}"),
    }
}
