//! HTTP endpoints for metrics and health probes, served with or without TLS.

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use metrics_exporter_prometheus::PrometheusHandle;

/// Content type of the Prometheus text format.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Returns the router for `/metrics`, `/livez`, `/readyz` and `/startupz`.
///
/// All probes succeed as soon as the port is open. Readiness does not wait for a broker group:
/// brokers reach name servers through a service that routes only to ready instances, so waiting
/// would deadlock. A name server without groups still responds correctly.
pub fn router(metrics: PrometheusHandle) -> Router {
    Router::new()
        .route("/metrics", get(async move || ([(CONTENT_TYPE, PROMETHEUS_TEXT)], metrics.render())))
        .route("/livez", get("ok\n"))
        .route("/readyz", get("ok\n"))
        .route("/startupz", get("ok\n"))
}
