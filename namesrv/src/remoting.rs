//! Serves route and topic queries over the RocketMQ remoting protocol.
//!
//! The JSON encoding of routes is in `raftmq_proto::remoting::route`.

use std::collections::BTreeSet;
use std::io;
use std::time::{Duration, Instant};

use raftmq_proto::listener::MissingListener;
use raftmq_proto::names;
use raftmq_proto::remoting::requester::RouteRequester;
use raftmq_proto::remoting::route::{Placement, RouteFormat};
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
/// The key-value namespace that lists the queues of each ordered topic.
const ORDER_NAMESPACE: &str = "ORDER_TOPIC_CONFIG";
/// The time for which a change in that namespace waits for brokers to register the topic change
/// that preceded it.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves remoting connections until `stop` is cancelled.
pub(crate) async fn serve(
    table: SharedTable,
    mut connections: impl Stream<Item = Connection> + Unpin,
    stop: CancellationToken,
) {
    while let Some(Some(connection)) = stop.run_until_cancelled(connections.next()).await {
        let table = table.clone();
        let stop = stop.clone();
        tokio::spawn(async move {
            let address = connection.connection_info().address;
            let serving = serve_connection(&table, connection);
            let result = stop.run_until_cancelled(serving).await;
            if let Some(Err(error)) = result {
                debug!(%error, %address, "remoting connection closed with an error");
            }
        });
    }
}

async fn serve_connection(table: &SharedTable, connection: Connection) -> io::Result<()> {
    let mut requester = RouteRequester::default();
    let mut connection = BufReader::new(connection);
    let mut read_timeout = FIRST_REQUEST_TIMEOUT;
    let address = connection.get_ref().connection_info().address;
    let listener = connection.get_ref().connection_info().listener().map(str::to_owned);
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
            respond(table, &request, format, listener.as_deref()).await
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
    is_known && request.header_error().is_none()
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

/// Handles a request, and repeats a rejected change to [`ORDER_NAMESPACE`] for a short time.
async fn respond(
    table: &SharedTable,
    request: &Frame,
    format: RouteFormat,
    listener: Option<&str>,
) -> Frame {
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    loop {
        let response = table.read(|table, now| handle(table, request, format, listener, now));
        if response.code != codes::SYSTEM_ERROR
            || request.field("namespace") != ORDER_NAMESPACE
            || Instant::now() >= deadline
        {
            return response;
        }
        tokio::time::sleep(REGISTRATION_POLL_INTERVAL).await;
    }
}

/// Handles a request for a value in [`ORDER_NAMESPACE`], which is derived from the route of a FIFO
/// or compacted topic. A change succeeds only if the route already agrees with it, as it does when
/// the admin tools have just created or deleted the topic.
fn order_config(table: &RouteTable, request: &Frame, now: Instant) -> Frame {
    let topic = request.field("key");
    let Some(placement) = table.ordered_placement(topic, now) else {
        let code = match request.code {
            codes::DELETE_KV_CONFIG => return request.response(codes::SUCCESS),
            codes::GET_KV_CONFIG => codes::QUERY_NOT_FOUND,
            _ => codes::SYSTEM_ERROR,
        };
        let text = format!(
            "there is no FIFO or compacted topic {topic:.200}; create one with: mqadmin \
             updateTopic -o true"
        );
        return request.response_with_remark(code, text);
    };
    let value = format!("{}:{}", placement.route.broker_group, placement.queue_count);
    // The tools list every broker name of the cluster, although only one broker group has the topic.
    let is_listed = request.field("value").split(';').any(|item| item == value);
    match request.code {
        codes::GET_KV_CONFIG => request.response(codes::SUCCESS).with("value", value),
        codes::PUT_KV_CONFIG if is_listed => request.response(codes::SUCCESS),
        _ => {
            let text = format!(
                "the order configuration of topic {topic} always lists its queues, which are \
                 {value}; update or delete the topic instead"
            );
            request.response_with_remark(codes::SYSTEM_ERROR, text)
        }
    }
}

/// Encodes the route of `topic` with the addresses of `listener`.
fn topic_route(
    table: &RouteTable,
    topic: &str,
    format: RouteFormat,
    listener: Option<&str>,
    now: Instant,
) -> Result<Vec<u8>, NoRoute> {
    let mut routes = Vec::new();
    let mut missing = None;
    for placement in table.placements(topic, now)? {
        // A route lists no address of an unreachable group.
        let listener = if placement.is_unreachable { None } else { listener };
        match placement.route.on_listener(listener) {
            Ok(route) => routes.push((route, placement)),
            Err(error) => missing = Some(error),
        }
    }
    // Every group reports the clients' internal topics, even one that these clients never use.
    let may_omit = !routes.is_empty() && names::is_routable_before_creation(topic);
    if !may_omit && let Some(error) = missing {
        return Err(NoRoute::Listener(error));
    }
    let placements: Vec<_> =
        routes.iter().map(|(route, placement)| Placement { route, ..*placement }).collect();
    Ok(route::topic_route_data(topic, &placements, format))
}

/// Encodes all live groups with the addresses of `listener`.
fn cluster_info(
    table: &RouteTable,
    format: RouteFormat,
    listener: Option<&str>,
    now: Instant,
) -> Result<Vec<u8>, MissingListener> {
    let routes = table.all_groups(now).into_iter().map(|route| route.on_listener(listener));
    let routes = routes.collect::<Result<Vec<_>, _>>()?;
    let routes: Vec<_> = routes.iter().map(|route| &**route).collect();
    Ok(route::cluster_info(&routes, format.standard_json))
}

fn handle(
    table: &RouteTable,
    request: &Frame,
    format: RouteFormat,
    listener: Option<&str>,
    now: Instant,
) -> Frame {
    if let Some(error) = request.header_error() {
        return request.response_with_remark(codes::SYSTEM_ERROR, error.to_string());
    }
    let success = |body: Vec<u8>| request.response(codes::SUCCESS).with_body(body);
    match request.code {
        codes::GET_ROUTEINFO_BY_TOPIC => {
            let topic = request.field("topic");
            match topic_route(table, topic, format, listener, now) {
                Ok(body) => success(body),
                Err(reason) => {
                    let code = match reason {
                        NoRoute::UnknownTopic => codes::TOPIC_NOT_EXIST,
                        // Clients keep using their current route.
                        NoRoute::NoGroup | NoRoute::Leaderless | NoRoute::Listener(_) => {
                            codes::SYSTEM_ERROR
                        }
                    };
                    request.response_with_remark(code, reason.text(topic))
                }
            }
        }
        codes::GET_BROKER_CLUSTER_INFO => match cluster_info(table, format, listener, now) {
            Ok(body) => success(body),
            Err(error) => request.response_with_remark(codes::SYSTEM_ERROR, error.to_string()),
        },
        // The body consists of `key=value` lines. There are no settings that the admin tools could
        // change.
        codes::GET_NAMESRV_CONFIG => {
            success(format!("version=RaftMQ {}\n", env!("CARGO_PKG_VERSION")).into())
        }
        // No action is needed: a topic disappears once no broker registers it.
        codes::DELETE_TOPIC_IN_NAME_SERVER => request.response(codes::SUCCESS),
        codes::PUT_KV_CONFIG | codes::GET_KV_CONFIG | codes::DELETE_KV_CONFIG
            if request.field("namespace") == ORDER_NAMESPACE =>
        {
            order_config(table, request, now)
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
    use raftmq_proto::raftmq::{GroupRoute, MessageType, RouteMember, RouteTopic};
    use raftmq_proto::route::auto_created_topic;

    use super::*;

    /// Returns a table in which broker group `a` has the topics.
    fn table_with(topics: Vec<RouteTopic>, now: Instant) -> RouteTable {
        let client_address = "127.0.0.1:8081".to_owned();
        let route = GroupRoute {
            cluster: "c".to_owned(),
            broker_group: "a".to_owned(),
            leader_id: 1,
            members: vec![RouteMember { node_id: 1, client_address, ..Default::default() }],
            topics,
            ..Default::default()
        };
        let mut table = RouteTable::default();
        table.register(route, Duration::from_secs(10), now).unwrap();
        table
    }

    /// The RocketMQ Dashboard renames system topics for display. If retry and dead-letter topics
    /// were among them, it would query them by the wrong name and find nothing.
    #[test]
    fn retry_and_dead_letter_topics_are_not_system_topics() {
        let all = ["%DLQ%g", "%RETRY%g", "RMQ_SYS_TRACE_TOPIC", "t"];
        let now = Instant::now();
        let table = table_with(all.map(auto_created_topic).to_vec(), now);
        let request = Frame::request(codes::GET_SYSTEM_TOPIC_LIST_FROM_NS);
        let listed = topics(&table.list(now), &request).body;
        assert_eq!(&listed[..], br#"{"topicList":["RMQ_SYS_TRACE_TOPIC"]}"#);
    }

    #[test]
    fn order_config_changes_succeed_only_if_the_route_agrees() {
        let mut fifo = auto_created_topic("fifo");
        fifo.message_types = vec![MessageType::Fifo.into()];
        let now = Instant::now();
        let table = table_with(vec![fifo, auto_created_topic("mixed")], now);
        let ask = |code, key: &str, value: &str| {
            let request = Frame::request(code).with("namespace", ORDER_NAMESPACE).with("key", key);
            handle(&table, &request.with("value", value), RouteFormat::default(), None, now)
        };
        let queues = "a:8";
        assert_eq!(ask(codes::GET_KV_CONFIG, "fifo", "").field("value"), queues);
        for (code, key, value, expected) in [
            (codes::GET_KV_CONFIG, "mixed", "", codes::QUERY_NOT_FOUND),
            (codes::PUT_KV_CONFIG, "fifo", "b:8;a:8;a.spare-1:8", codes::SUCCESS),
            (codes::PUT_KV_CONFIG, "fifo", "a:3", codes::SYSTEM_ERROR),
            (codes::PUT_KV_CONFIG, "mixed", queues, codes::SYSTEM_ERROR),
            (codes::DELETE_KV_CONFIG, "fifo", "", codes::SYSTEM_ERROR),
            (codes::DELETE_KV_CONFIG, "%RETRY%g", "", codes::SUCCESS),
        ] {
            assert_eq!(ask(code, key, value).code, expected, "{code} {key} {value}");
        }
    }
}
