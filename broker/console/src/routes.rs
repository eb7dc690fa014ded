//! The rows from which the router of the HTTP port is built, and the table that maps each route of
//! the JSON API to a gRPC method and a permission.

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::{MethodRouter, on};
use prost_reflect::{MessageDescriptor, MethodDescriptor};

/// A route of the HTTP port, whose handler needs the state `S`. Routers are built only from tables
/// of these, so that tests can enumerate everything that the port serves.
pub struct HttpRoute<S> {
    verb: &'static str,
    path: &'static str,
    handler: MethodRouter<S>,
}

impl<S: Clone + Send + Sync + 'static> HttpRoute<S> {
    /// Creates a route for the HTTP method `verb`.
    ///
    /// # Panics
    /// Panics if `verb` is not a standard HTTP method.
    pub fn new<T: 'static>(
        verb: &'static str,
        path: &'static str,
        handler: impl Handler<T, S>,
    ) -> Self {
        let filter = verb.parse::<Method>().ok().and_then(|verb| verb.try_into().ok());
        Self { verb, path, handler: on(filter.expect("the HTTP method is valid"), handler) }
    }

    /// Returns the HTTP method and the path, such as `GET /v1/topics/{name}`.
    pub fn name(&self) -> String {
        format!("{} {}", self.verb, self.path)
    }

    /// Builds the router that serves the routes of `table`.
    pub fn router(table: impl IntoIterator<Item = Self>) -> Router<S> {
        let add = |router: Router<S>, route: Self| router.route(route.path, route.handler);
        table.into_iter().fold(Router::new(), add)
    }
}

/// The routes, as (HTTP method, path, gRPC method in `raftmq.v1`, permission key). The key is the
/// name of an RPC in the permission table of `raftmq-core`; a caller of the route needs the same
/// permission as a caller of that RPC.
pub(super) const ROUTES: &[(&str, &str, &str, &str)] = &[
    ("GET", "/v1/overview", "Console/GetOverview", "get_overview"),
    ("GET", "/v1/traffic", "Console/GetTrafficHistory", "cluster_status"),
    ("GET", "/v1/clients", "Admin/ListClients", "list_clients"),
    ("POST", "/v1/clients/disconnect", "Admin/DisconnectClient", "disconnect_client"),
    ("GET", "/v1/name-servers", "Console/ListNameServers", "cluster_status"),
    ("GET", "/v1/cluster", "Admin/ClusterStatus", "cluster_status"),
    ("POST", "/v1/cluster/leader", "Admin/TransferLeader", "transfer_leader"),
    ("POST", "/v1/cluster/nodes/{node_id}/readmit", "Admin/ReadmitNode", "readmit_node"),
    ("DELETE", "/v1/cluster/nodes/{node_id}", "Admin/RemoveNode", "remove_node"),
    ("GET", "/v1/cluster/nodes/{node_id}/settings", "Admin/ListSettings", "list_settings"),
    ("PATCH", "/v1/cluster/nodes/{node_id}/settings", "Admin/ChangeSetting", "change_setting"),
    ("GET", "/v1/cluster/nodes/{node_id}/metrics", "Admin/GetMetrics", "get_metrics"),
    ("GET", "/v1/cluster/broker-groups", "Admin/ListBrokerGroups", "list_broker_groups"),
    ("GET", "/v1/cluster/settings", "Admin/GetClusterSettings", "get_cluster_settings"),
    ("PATCH", "/v1/cluster/settings", "Admin/UpdateClusterSettings", "update_cluster_settings"),
    ("POST", "/v1/catalog/transfer", "Admin/TransferCatalog", "transfer_catalog"),
    ("POST", "/v1/catalog/promote", "Admin/PromoteCatalog", "promote_catalog"),
    ("POST", "/v1/catalog/admit", "Admin/AdmitBrokerGroup", "admit_broker_group"),
    ("GET", "/v1/cluster/moves", "Admin/ListMoves", "list_moves"),
    ("POST", "/v1/cluster/rebalance", "Admin/RebalanceCluster", "rebalance_cluster"),
    ("POST", "/v1/cluster/drain", "Admin/DrainBrokerGroup", "drain_broker_group"),
    ("POST", "/v1/cluster/accept-clock-jump", "Admin/AcceptClockJump", "accept_clock_jump"),
    ("POST", "/v1/cluster/snapshot", "Admin/TriggerSnapshot", "trigger_snapshot"),
    ("GET", "/v1/cluster/storage", "Admin/DescribeStorage", "describe_storage"),
    ("GET", "/v1/cluster/losses", "Admin/ListLosses", "list_losses"),
    ("POST", "/v1/cluster/losses", "Admin/AcceptLoss", "accept_loss"),
    ("GET", "/v1/topics", "Console/PageTopics", "list_topics"),
    ("POST", "/v1/topics", "Admin/CreateTopic", "create_topic"),
    ("GET", "/v1/topics/{name}", "Admin/DescribeTopic", "describe_topic"),
    ("PATCH", "/v1/topics/{name}", "Admin/UpdateTopic", "update_topic"),
    ("DELETE", "/v1/topics/{name}", "Admin/DeleteTopic", "delete_topic"),
    ("POST", "/v1/topics/{name}/move", "Admin/MoveTopic", "move_topic"),
    ("POST", "/v1/topics/{name}/undelete", "Admin/UndeleteTopic", "undelete_topic"),
    ("POST", "/v1/topics/{topic}/purge", "Admin/PurgeMessages", "purge_messages"),
    ("GET", "/v1/topics/{topic}/stats", "Console/GetTopicStats", "describe_topic"),
    ("GET", "/v1/topics/{topic}/traffic", "Console/GetTopicTrafficHistory", "describe_topic"),
    ("GET", "/v1/topics/{topic}/lite-topics", "Admin/ListLiteTopics", "list_lite_topics"),
    ("POST", "/v1/topics/{topic}/messages", "Console/Send", "send_message"),
    ("GET", "/v1/topics/{topic}/messages", "Admin/PeekMessages", "peek_messages"),
    ("GET", "/v1/topics/{topic}/messages/find", "Admin/FindMessages", "find_messages"),
    ("GET", "/v1/topics/{topic}/messages/history", "Admin/MessageHistory", "message_history"),
    ("POST", "/v1/topics/{topic}/messages/recall", "Console/RecallDelayed", "recall_message"),
    ("GET", "/v1/delayed", "Console/ListDelayed", "list_transactions"),
    ("GET", "/v1/transactions", "Admin/ListTransactions", "list_transactions"),
    ("POST", "/v1/topics/{topic}/transactions", "Admin/ResolveTransaction", "resolve_transaction"),
    ("GET", "/v1/groups", "Console/PageGroups", "list_groups"),
    ("POST", "/v1/groups", "Admin/CreateGroup", "create_group"),
    ("GET", "/v1/groups/{name}", "Admin/DescribeGroup", "describe_group"),
    ("PATCH", "/v1/groups/{name}", "Admin/UpdateGroup", "update_group"),
    ("DELETE", "/v1/groups/{name}", "Admin/DeleteGroup", "delete_group"),
    ("GET", "/v1/groups/{group}/lag", "Console/GetLagHistory", "describe_group"),
    ("GET", "/v1/groups/{group}/diagnosis", "Console/DiagnoseLag", "describe_group"),
    ("POST", "/v1/groups/{group}/offsets", "Admin/ResetOffset", "reset_offset"),
    ("GET", "/v1/subscriptions", "Admin/ListSubscriptions", "list_subscriptions"),
    (
        "POST",
        "/v1/groups/{group}/topics/{topic}",
        "Admin/CreateSubscription",
        "create_subscription",
    ),
    (
        "DELETE",
        "/v1/groups/{group}/topics/{topic}",
        "Admin/DeleteSubscription",
        "delete_subscription",
    ),
    (
        "POST",
        "/v1/groups/{group}/topics/{topic}/dead-letter",
        "Admin/DeadLetterMessage",
        "dead_letter_message",
    ),
    ("POST", "/v1/groups/{group}/topics/{topic}/receive", "Console/Receive", "receive_message"),
    ("POST", "/v1/groups/{group}/topics/{topic}/ack", "Console/Acknowledge", "ack_message"),
    ("POST", "/v1/transactions/commit", "Console/CommitTransaction", "commit_transaction"),
    ("GET", "/v1/dead-letters", "Admin/ListDeadLetters", "list_dead_letters"),
    (
        "POST",
        "/v1/dead-letters/{group}/redrive",
        "Admin/RedriveDeadLetters",
        "redrive_dead_letters",
    ),
    ("POST", "/v1/dead-letters/{group}/purge", "Admin/PurgeDeadLetters", "purge_dead_letters"),
    ("GET", "/v1/users", "Admin/ListUsers", "list_users"),
    ("POST", "/v1/users", "Admin/CreateUser", "create_user"),
    ("PATCH", "/v1/users/{name}", "Admin/UpdateUser", "update_user"),
    ("DELETE", "/v1/users/{name}", "Admin/DeleteUser", "delete_user"),
    ("POST", "/v1/users/{user}/policies", "Admin/UpdatePolicies", "update_policies"),
];

/// The query parameter that restricts any request to one broker group.
pub(super) const BROKER_GROUP_PARAMETER: &str = "broker_group";

/// Returns the descriptor of a method such as `Admin/ListUsers`. Panics if it does not exist.
pub(super) fn method(name: &str) -> MethodDescriptor {
    let (service, method) = name.split_once('/').expect("the name has the form Service/Method");
    let service =
        raftmq_proto::json::descriptors().get_service_by_name(&format!("raftmq.v1.{service}"));
    let found = service.and_then(|service| service.methods().find(|found| found.name() == method));
    found.expect("every route refers to an existing method")
}

/// Returns whether the request type `input` has a `body` field. If so, the HTTP body is not parsed
/// as JSON, but is copied into that field as the payload of the message to send.
pub(super) fn has_raw_body(input: &MessageDescriptor) -> bool {
    input.get_field_by_name("body").is_some()
}
