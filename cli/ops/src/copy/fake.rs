//! A fake remoting server for the unit tests of `migrate`.

use raftmq_client::remoting::Cluster;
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
