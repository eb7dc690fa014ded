//! Serves route and topic queries over the RocketMQ remoting protocol.
//!
//! The JSON encoding of routes is in `raftmq_proto::remoting::route`.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use raftmq_proto::names;
use raftmq_proto::remoting::requester::RouteRequester;
use raftmq_proto::remoting::route::RouteFormat;
use raftmq_proto::remoting::{Frame, codes, read_frame, route};
use raftmq_transport::Connection;
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::metrics;
use crate::route_table::{NoRoute, RouteSnapshot, RouteTable};
use crate::rpc::SharedTable;

/// The maximum size of a request, which contains only a few names.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// The idle timeout of a connection. Clients poll every 30 s and close idle connections after
/// 120 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for the first supported request, which clients send right after connecting.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that a client may take to read a response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves remoting connections until `stop` is cancelled.
pub(crate) async fn serve(
    table: SharedTable,
    mut connections: impl Stream<Item = Connection> + Unpin,
    stop: CancellationToken,
) {
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.next()).await {
        let (table, stop) = (table.clone(), stop.clone());
        tokio::spawn(async move {
            let address = connection.connection_info().address;
            let result = stop.run_until_cancelled(serve_connection(&table, connection)).await;
            if let Some(Err(error)) = result {
                debug!(%error, %address, "remoting connection closed with an error");
            }
        });
    }
}

async fn serve_connection(table: &SharedTable, connection: Connection) -> io::Result<()> {
    let mut connection = BufReader::new(connection);
    let mut read_timeout = FIRST_REQUEST_TIMEOUT;
    let address = connection.get_ref().connection_info().address;
    let mut requester = RouteRequester::default();
    loop {
        let mut bytes = 0;
        let is_small = |read| {
            bytes += read;
            bytes <= REQUEST_BYTES_MAX
        };
        let read = tokio::time::timeout(read_timeout, read_frame(&mut connection, is_small));
        let Some(request) = read.await?? else { return Ok(()) };
        let format = requester.observe(&request, Instant::now());
        let response = if lists_topics(&request) {
            let request = request.clone();
            table.list(move |groups| topics(&groups, &request)).await?
        } else {
            table.read(|table, now| handle(table, &request, format, now))
        };
        if response.code == codes::TOPIC_NOT_EXIST {
            table.record_missing_topic(request.field("topic"), Some(address));
        }
        if response.code != codes::REQUEST_CODE_NOT_SUPPORTED {
            // Protect the connection from eviction when the listener is at its connection limit.
            connection.get_ref().connection_info().protect_connection();
            read_timeout = IDLE_TIMEOUT;
        }
        metrics::remoting_query(request.code, response.code);
        if !request.is_one_way() {
            let response = response.encode();
            let Some(_permit) = table.responses.try_reserve(Some(address), response.len()) else {
                return Ok(());
            };
            let written = async {
                connection.write_all(&response).await?;
                connection.flush().await
            };
            tokio::time::timeout(WRITE_TIMEOUT, written).await??;
        }
    }
}

fn lists_topics(request: &Frame) -> bool {
    let is_known = matches!(
        request.code,
        codes::GET_ALL_TOPIC_LIST_FROM_NAMESERVER
            | codes::GET_TOPICS_BY_CLUSTER
            | codes::GET_SYSTEM_TOPIC_LIST_FROM_NS
    );
    is_known && request.unsupported_namespace_error().is_none()
}

/// Lists all topics, the topics of one cluster, or the system topics, depending on the request
/// code.
fn topics(groups: &[RouteSnapshot], request: &Frame) -> Frame {
    let is_wanted = |(cluster, topic): &(&str, &str)| match request.code {
        codes::GET_TOPICS_BY_CLUSTER => *cluster == request.field("cluster"),
        codes::GET_SYSTEM_TOPIC_LIST_FROM_NS => names::is_system_topic(topic),
        _ => true,
    };
    let all = groups.iter().flat_map(RouteSnapshot::topics).filter(is_wanted);
    let names: BTreeSet<&str> = all.map(|(_, topic)| topic).collect();
    request.response(codes::SUCCESS).with_body(json!({ "topicList": names }).to_string())
}

fn handle(table: &RouteTable, request: &Frame, format: RouteFormat, now: Instant) -> Frame {
    if let Some(reason) = request.unsupported_namespace_error() {
        return request.response_with_remark(codes::SYSTEM_ERROR, reason);
    }
    let success = |body: Vec<u8>| request.response(codes::SUCCESS).with_body(body);
    match request.code {
        codes::GET_ROUTEINFO_BY_TOPIC => {
            let topic = request.field("topic");
            match table.placements(topic, now) {
                Ok(placements) => success(route::topic_route_data(&placements, format)),
                Err(reason) => {
                    let code = match reason {
                        NoRoute::UnknownTopic => codes::TOPIC_NOT_EXIST,
                        // Clients keep using their current route.
                        NoRoute::NoGroup | NoRoute::Leaderless => codes::SYSTEM_ERROR,
                    };
                    request.response_with_remark(code, reason.text(topic))
                }
            }
        }
        codes::GET_BROKER_CLUSTER_INFO => {
            success(route::cluster_info(&table.all_groups(now), format.standard_json))
        }
        // The body consists of `key=value` lines. There are no settings that the admin tools could
        // change.
        codes::GET_NAMESRV_CONFIG => {
            success(format!("version=RaftMQ {}\n", env!("CARGO_PKG_VERSION")).into())
        }
        // No action is needed: a topic disappears once no broker registers it.
        codes::DELETE_TOPIC_IN_NAME_SERVER => request.response(codes::SUCCESS),
        // The value is not stored, but the requests must succeed: `mqadmin updateTopic -o true`
        // sets it after it has created the topic, and `deleteSubGroup` deletes it before it handles
        // the dead-letter topic. RocketMQ's routes ignore it too, unless `orderMessageEnable` is set.
        codes::PUT_KV_CONFIG | codes::DELETE_KV_CONFIG
            if request.field("namespace") == "ORDER_TOPIC_CONFIG" =>
        {
            request.response(codes::SUCCESS)
        }
        codes::GET_KV_CONFIG | codes::GET_KV_LIST => request.response_with_remark(
            codes::QUERY_NOT_FOUND,
            "KV configuration is not supported".to_owned(),
        ),
        code => request.response_with_remark(
            codes::REQUEST_CODE_NOT_SUPPORTED,
            codes::unsupported_request_message(code),
        ),
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::{GroupRoute, RouteMember};
    use raftmq_proto::route::auto_created_topic;

    use super::*;

    /// The RocketMQ Dashboard renames system topics for display. If retry and dead-letter topics
    /// were among them, it would query them by the wrong name and find nothing.
    #[test]
    fn retry_and_dead_letter_topics_are_not_system_topics() {
        let (mut table, now) = (RouteTable::default(), Instant::now());
        let client_address = "127.0.0.1:8081".to_owned();
        let all = ["%DLQ%g", "%RETRY%g", "RMQ_SYS_TRACE_TOPIC", "t"];
        let route = GroupRoute {
            cluster: "c".to_owned(),
            group: "a".to_owned(),
            leader_id: 1,
            members: vec![RouteMember { node_id: 1, client_address, ..Default::default() }],
            topics: all.map(auto_created_topic).to_vec(),
            ..Default::default()
        };
        table.register(route, Duration::from_secs(10), now).unwrap();
        let request = Frame::request(codes::GET_SYSTEM_TOPIC_LIST_FROM_NS);
        let listed = topics(&table.list(now), &request).body;
        assert_eq!(&listed[..], br#"{"topicList":["RMQ_SYS_TRACE_TOPIC"]}"#);
    }

    #[test]
    fn deleting_absent_order_topic_config_succeeds() {
        let request = Frame::request(codes::DELETE_KV_CONFIG);
        let request = request.with("namespace", "ORDER_TOPIC_CONFIG").with("key", "%RETRY%g");
        let deleted =
            handle(&RouteTable::default(), &request, RouteFormat::default(), Instant::now());
        assert_eq!(deleted.code, codes::SUCCESS);
    }
}
