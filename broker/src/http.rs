//! HTTP endpoints for Prometheus metrics and health probes. The console shares this port.
//!
//! - `/livez` fails when the process should be restarted.
//! - `/readyz` fails when clients should not be routed to this node and no other node should be
//!   stopped.
//! - `/startupz` fails until the node has joined its broker group.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::response::Response;
use axum::routing::get;
use metrics_exporter_prometheus::PrometheusHandle;
use raftmq_listener::Caller;
use raftmq_listener::hold_data_until_sent;
use raftmq_raft_store::Leadership;
use tokio::sync::Mutex;

use crate::gauges;
use crate::gauges::TimerCache;
use crate::node::Node;

#[derive(Clone)]
struct Sources {
    node: Node,
    metrics: PrometheusHandle,
    /// The lock serializes scrapes, because concurrent scrapes would only take CPU time from
    /// clients.
    timers: Arc<Mutex<TimerCache>>,
}

/// Returns the router for the metrics and probe endpoints of `node`.
pub(crate) fn router(node: Node, metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/metrics", get(render))
        .route("/livez", get(alive))
        .route("/readyz", get(ready))
        .route("/startupz", get(started))
        .with_state(Sources { node, metrics, timers: Arc::default() })
}

async fn render(State(sources): State<Sources>, request: Request) -> Result<Response, StatusCode> {
    let Sources { node, metrics, timers } = sources;
    let caller = request.extensions().get::<Caller>();
    let address = caller.map_or_else(String::new, |caller| caller.address.to_string());
    // The blocking task owns the guard, so the lock stays held even if the client disconnects.
    let mut timers = timers.lock_owned().await;
    let text = node.reading(move |node| {
        let of_names = gauges::collect(node, &mut timers);
        metrics.render() + &of_names
    });
    let text = text.await.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    let held = node.memory.answer(&address, &address);
    if !held.try_hold(text.len()) {
        return Err(StatusCode::SERVICE_UNAVAILABLE);
    }
    // With many topics the page is several MiB, and an unauthenticated client can request it
    // without ever reading it. Charge it to the memory budget until it is sent.
    let page = hold_data_until_sent(text.into(), held);
    Ok(([(CONTENT_TYPE, "text/plain; charset=utf-8")], page).into_response())
}

async fn alive(State(sources): State<Sources>) -> (StatusCode, String) {
    let trouble = sources.node.raft.status();
    if trouble.role == "stopped" {
        return (StatusCode::SERVICE_UNAVAILABLE, trouble.trouble);
    }
    (StatusCode::OK, "alive".to_owned())
}

async fn ready(State(sources): State<Sources>) -> (StatusCode, String) {
    let not_ready = sources.node.raft.status().not_ready;
    if !not_ready.is_empty() {
        return (StatusCode::SERVICE_UNAVAILABLE, not_ready);
    }
    match &*sources.node.leadership.borrow() {
        Leadership::None => {
            (StatusCode::SERVICE_UNAVAILABLE, "the broker group has no leader".to_owned())
        }
        Leadership::Local { term } => (StatusCode::OK, format!("leading in term {term}")),
        Leadership::Remote { node_id, term, .. } => {
            (StatusCode::OK, format!("following node {node_id} in term {term}"))
        }
    }
}

async fn started(State(sources): State<Sources>) -> (StatusCode, String) {
    let status = sources.node.raft.status();
    let is_copying = status.membership == "learner" && status.is_fetching;
    if status.term > 0 && status.membership != "none" && !is_copying {
        (StatusCode::OK, format!("a {} of the broker group", status.membership))
    } else {
        let text = format!("not a member of the broker group yet: {}", status.trouble);
        (StatusCode::SERVICE_UNAVAILABLE, text)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tonic::codegen::Service;

    use super::*;
    use crate::broker::assemble_alone;

    #[tokio::test]
    async fn metrics_that_nobody_reads_are_limited_in_bytes() {
        let (node, _raft, _directory) = assemble_alone().await;
        let mut pages = router(node.clone(), PrometheusBuilder::new().build_recorder().handle());
        let request = || axum::http::Request::get("/metrics").body(Body::empty()).unwrap();
        let unread = pages.call(request()).await.unwrap();
        assert_eq!(unread.status(), StatusCode::OK);
        assert!(node.memory.answer_bytes() > 0);
        drop(unread);
        assert_eq!(node.memory.answer_bytes(), 0);

        let lazy = node.memory.answer("", "");
        lazy.hold(1 << 30);
        let refused = pages.call(request()).await.unwrap();
        assert_eq!(refused.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}
