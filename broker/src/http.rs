//! HTTP endpoints for Prometheus metrics and health probes. The console shares this port.
//!
//! - `/livez` fails when the process should be restarted.
//! - `/readyz` fails when this node is not ready to serve clients. While it fails, a rolling
//!   restart must not stop another node.
//! - `/startupz` fails until the node has joined its broker group.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use metrics_exporter_prometheus::PrometheusHandle;
use raftmq_console::{Console, HttpRoute};
use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{ProblemKind, RaftRole};
use raftmq_proto::signature::Token;
use raftmq_raft_store::Leadership;
use raftmq_transport::{ConnectionInfo, hold_data_until_sent};
use tokio::sync::Mutex;

use raftmq_core::gauges;
use raftmq_core::gauges::TimerCache;
use raftmq_core::node::Node;

/// The labels whose values no user chooses, apart from the names of the servers.
const PUBLIC_LABELS: &[&str] = &[
    "broker_group",
    "by",
    "cause",
    "cluster",
    "code",
    "component",
    "file",
    "follower",
    "kind",
    "language",
    "le",
    "metric",
    "node",
    "node_id",
    "node_type",
    "operation",
    "outcome",
    "port",
    "processor",
    "protocol_type",
    "proxy_mode",
    "quantile",
    "reason",
    "request_code",
    "response_code",
    "result",
    "rpc",
    "storage_medium",
    "storage_type",
    "transport",
    "version",
];

#[derive(Clone)]
struct HttpState {
    node: Node,
}

fn routes() -> [HttpRoute<HttpState>; 4] {
    [
        HttpRoute::new("GET", "/metrics", render_metrics),
        HttpRoute::new("GET", "/livez", liveness),
        HttpRoute::new("GET", "/readyz", readiness),
        HttpRoute::new("GET", "/startupz", startup),
    ]
}

/// Returns the HTTP method and the path of every route of the HTTP port, such as `GET /metrics`.
pub fn http_routes() -> Vec<String> {
    let public = routes();
    let console = Console::routes();
    public.iter().map(HttpRoute::name).chain(console.iter().map(HttpRoute::name)).collect()
}

/// Returns the router for the metrics and probe endpoints of `node`. Also installs the renderer of
/// the metrics, which the admin service shares with `/metrics`.
pub(crate) fn router(node: Node, metrics: PrometheusHandle) -> Router {
    // The cached counts of pending timers, which are expensive to compute. The lock also serializes
    // scrapes, so that they take little CPU time from client requests.
    let timers = Arc::new(Mutex::new(TimerCache::default()));
    node.metrics_renderer.get_or_init(|| {
        Box::new(move |node| Box::pin(metrics_text(node, metrics.clone(), timers.clone())))
    });
    HttpRoute::router(routes()).with_state(HttpState { node })
}

async fn metrics_text(
    node: Node,
    metrics: PrometheusHandle,
    timers: Arc<Mutex<TimerCache>>,
) -> Option<String> {
    // This can wait for a peer, so it must precede the lock.
    let status = raftmq_admin::problems::broker_group_status(&node).await;
    // The blocking task owns the guard, so the lock stays held even if the client disconnects.
    let mut timers = timers.lock_owned().await;
    let text = node.spawn_blocking(move |node| {
        let gauge_text = gauges::collect(node, &status, &mut timers);
        metrics.render() + &gauge_text
    });
    text.await
}

async fn render_metrics(
    State(state): State<HttpState>,
    request: Request,
) -> Result<Response, StatusCode> {
    let node = state.node;
    let caller = request.extensions().get::<ConnectionInfo>();
    let address = caller.map_or_else(String::new, |caller| caller.address.to_string());
    let shows_names = may_see_names(&node, caller, request.headers())?;
    let render = node.metrics_renderer.get().ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let mut text = render(node.clone()).await.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    if !shows_names {
        text = without_names(&text);
    }
    text += &gauges::anonymity(&node, !shows_names);
    let permit = node.memory.response_permit(&address, &address);
    if !permit.try_reserve(text.len()) {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    // With many topics the page is several MiB, and an unauthenticated client can request it
    // without ever reading it. Charge it to the memory budget until it is sent.
    let page = hold_data_until_sent(text.into(), permit);
    Ok(([(CONTENT_TYPE, "text/plain; charset=utf-8")], page).into_response())
}

/// Returns whether a caller gets the series that name topics, consumer groups and clients. Fails if it
/// presents a wrong token.
fn may_see_names(
    node: &Node,
    caller: Option<&ConnectionInfo>,
    headers: &HeaderMap,
) -> Result<bool, StatusCode> {
    if !node.settings().require_auth() || raftmq_console::is_local(caller, headers) {
        return Ok(true);
    }
    let value = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    match value.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
        None => Ok(false),
        Some((_, token)) if Some(Token::new(token.trim())) == node.config.metrics_token => Ok(true),
        Some(_) => Err(StatusCode::UNAUTHORIZED),
    }
}

/// Removes the series that may name something from a metrics page. A problem only loses its subject, so that its
/// alert still fires.
fn without_names(page: &str) -> String {
    let mut public = String::new();
    let mut problems = BTreeSet::new();
    for line in page.split_inclusive('\n') {
        match line.split_once(",subject=\"").filter(|_| line.starts_with("raftmq_problem{")) {
            Some((series, _)) if problems.insert(series) => public.extend([series, "} 1\n"]),
            None if has_only_public_labels(line) => public += line,
            _ => (),
        }
    }
    public
}

/// Returns whether a line of the metrics page has only [`PUBLIC_LABELS`]. Label values escape their quotes.
fn has_only_public_labels(line: &str) -> bool {
    let mut labels =
        line.match_indices("=\"").filter_map(|(at, _)| line[..at].rsplit(['{', ',']).next());
    labels.all(|label| PUBLIC_LABELS.contains(&label))
}

async fn liveness(State(state): State<HttpState>) -> (StatusCode, String) {
    let status = state.node.raft.status();
    if status.role() == RaftRole::Stopped {
        return (StatusCode::SERVICE_UNAVAILABLE, "Raft has stopped".to_owned());
    }
    (StatusCode::OK, "alive".to_owned())
}

async fn readiness(State(state): State<HttpState>) -> (StatusCode, String) {
    let not_ready = state.node.raft.status().not_ready;
    if !not_ready.is_empty() {
        return (StatusCode::SERVICE_UNAVAILABLE, not_ready);
    }
    match &*state.node.leadership.borrow() {
        Leadership::None => {
            (StatusCode::SERVICE_UNAVAILABLE, "the broker group has no leader".to_owned())
        }
        Leadership::Local { term } => (StatusCode::OK, format!("leading in term {term}")),
        Leadership::Remote { node_id, term, .. } => {
            (StatusCode::OK, format!("following node {node_id} in term {term}"))
        }
    }
}

async fn startup(State(state): State<HttpState>) -> (StatusCode, String) {
    let status = state.node.raft.status();
    let is_catching_up = status.membership() == Membership::Learner && status.is_fetching;
    if status.term > 0 && status.membership() != Membership::None && !is_catching_up {
        (StatusCode::OK, format!("a {} of the broker group", status.membership()))
    } else {
        let reason =
            status.problem_summary(ProblemKind::NodeNotMember).unwrap_or(&status.not_ready);
        let text = format!("not a member of the broker group yet: {reason}");
        (StatusCode::SERVICE_UNAVAILABLE, text)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tonic::codegen::Service;

    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;

    #[tokio::test]
    async fn unread_metrics_responses_count_against_the_memory_budget() {
        let (node, _raft, _directory) = single_node_fixture().await;
        let mut app = router(node.clone(), PrometheusBuilder::new().build_recorder().handle());
        let request = || axum::http::Request::get("/metrics").body(Body::empty()).unwrap();
        let unread = app.call(request()).await.unwrap();
        assert_eq!(unread.status(), StatusCode::OK);
        assert!(node.memory.response_bytes() > 0);
        drop(unread);
        assert_eq!(node.memory.response_bytes(), 0);

        let stalled = node.memory.response_permit("", "");
        stalled.resize(1 << 30);
        let rejected = app.call(request()).await.unwrap();
        assert_eq!(rejected.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}
