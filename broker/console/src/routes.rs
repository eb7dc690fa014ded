//! The rows from which the router of the HTTP port is built, and the routes of the JSON API that
//! are not admin methods.

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{MethodRouter, on};
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use raftmq_admin::service::{ROUTES, Route, operations as admin};
use raftmq_core::request::operation;

/// A route of the HTTP port, whose handler needs the state `S`. Routers are built only from tables
/// of these, so that tests can enumerate everything that the port serves.
pub struct HttpRoute<S> {
    verb: &'static str,
    path: String,
    handler: MethodRouter<S>,
}

impl<S: Clone + Send + Sync + 'static> HttpRoute<S> {
    /// Creates a route for the HTTP method `verb`.
    ///
    /// # Panics
    /// Panics if `verb` is not a standard HTTP method.
    pub fn new<T: 'static>(verb: &'static str, path: &str, handler: impl Handler<T, S>) -> Self {
        let filter = verb.parse::<Method>().ok().and_then(|verb| verb.try_into().ok());
        let handler = on(filter.expect("the HTTP method is valid"), handler);
        Self { verb, path: path.to_owned(), handler }
    }

    /// Returns the HTTP method and the path, such as `GET /v1/topics/{name}`.
    pub fn name(&self) -> String {
        format!("{} {}", self.verb, self.path)
    }

    /// Builds the router that serves the routes of `table`.
    pub fn router(table: impl IntoIterator<Item = Self>) -> Router<S> {
        let add = |router: Router<S>, route: Self| router.route(&route.path, route.handler);
        table.into_iter().fold(Router::new(), add)
    }
}

raftmq_core::operations! {
    /// Its response contains only what the caller sees.
    GET_OVERVIEW = get_overview { is_allowed_while_detached: true }
}

/// Returns a [`Route`] for each row: its HTTP method and path, its method of the `Console` service, and its operation.
macro_rules! routes {
    ($($verb:ident $path:literal => $method:ident, $operation:path;)+) => {
        &[$(Route {
            verb: stringify!($verb),
            path: $path,
            grpc_path: concat!("/raftmq.v1.Console/", stringify!($method)),
            operation: $operation,
        }),+]
    };
}

const STATISTICS: &[Route] = routes! {
    GET "/v1/overview" => GetOverview, GET_OVERVIEW;
    GET "/v1/traffic" => GetTrafficHistory, admin::CLUSTER_STATUS;
    GET "/v1/name-servers" => ListNameServers, admin::CLUSTER_STATUS;
    GET "/v1/topics" => PageTopics, admin::LIST_TOPICS;
    GET "/v1/topics/{topic}/stats" => GetTopicStats, admin::DESCRIBE_TOPIC;
    GET "/v1/topics/{topic}/traffic" => GetTopicTrafficHistory, admin::DESCRIBE_TOPIC;
    GET "/v1/delayed" => ListDelayed, admin::LIST_TRANSACTIONS;
    GET "/v1/groups" => PageGroups, admin::LIST_GROUPS;
    GET "/v1/groups/{group}/lag" => GetLagHistory, admin::DESCRIBE_GROUP;
    GET "/v1/groups/{group}/diagnosis" => DiagnoseLag, admin::DESCRIBE_GROUP;
};

const MESSAGING: &[Route] = routes! {
    POST "/v1/topics/{topic}/messages" => Send, operation::SEND_MESSAGE;
    POST "/v1/topics/{topic}/messages/recall" => RecallDelayed, operation::RECALL_MESSAGE;
    POST "/v1/groups/{group}/topics/{topic}/receive" => Receive, operation::RECEIVE_MESSAGE;
    POST "/v1/groups/{group}/topics/{topic}/ack" => Acknowledge, operation::ACK_MESSAGE;
    POST "/v1/transactions/commit" => CommitTransaction, operation::COMMIT_TRANSACTION;
};

/// The kinds of routes of the JSON API.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A method of the admin API, whose request table defines the route.
    Admin,
    Statistics,
    /// A request of a producer or consumer, which counts in the request metrics.
    Messaging,
}

/// Returns the routes of the JSON API, sorted by path.
pub(super) fn all() -> Vec<(Kind, Route)> {
    let tables =
        [(Kind::Admin, ROUTES), (Kind::Statistics, STATISTICS), (Kind::Messaging, MESSAGING)];
    let routes = tables.map(|(kind, table)| table.iter().map(move |route| (kind, *route)));
    let mut routes: Vec<_> = routes.into_iter().flatten().collect();
    routes.sort_by_key(|(_, route)| {
        route.path.split('/').filter(|part| !part.starts_with('{')).collect::<Vec<_>>()
    });
    routes
}

/// The query parameter that restricts any request to one broker group.
pub(super) const BROKER_GROUP_PARAMETER: &str = "broker_group";

/// Returns the descriptor of the method at a path such as `/raftmq.v1.Admin/ListUsers`. Panics if it does not exist.
pub(super) fn method(grpc_path: &str) -> MethodDescriptor {
    let (service, method) = grpc_path[1..].split_once('/').expect("the path names a method");
    let service = raftmq_proto::json::descriptors().get_service_by_name(service);
    let found = service.and_then(|service| service.methods().find(|found| found.name() == method));
    found.expect("every route refers to an existing method")
}

/// Returns whether the request type `input` has a `body` field. If so, the HTTP body is not parsed
/// as JSON, but is copied into that field as the payload of the message to send.
pub(super) fn has_raw_body(input: &MessageDescriptor) -> bool {
    input.get_field_by_name("body").is_some()
}
