//! The HTTP/1 server for browsers, metrics and health probes, with or without TLS.

use std::pin::pin;
use std::time::Duration;

use axum::Router;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::util::MapRequest;

use crate::accept::Listener;
use crate::connection::Connection;
use crate::handshake::Protocol;

/// The maximum size in bytes of a connection's buffers, and thus of a request's head. It holds the
/// longest possible URI, which has 64 KiB.
const BUFFER_BYTES_MAX: usize = 96 << 10;

/// Serves `router` until `stop` is cancelled, and then waits for in-flight requests to complete.
/// Each request has a [`crate::ConnectionInfo`] extension.
///
/// A connection that sends no request for [`crate::Limits::handshake_timeout`] is closed.
pub async fn serve_http(listener: Listener, router: Router, stop: CancellationToken) {
    let idle_timeout = listener.handshake_timeout();
    let mut incoming = listener.accept(Protocol::Http1);
    let connections = TaskTracker::new();
    while let Some(Some(Ok(connection))) = stop.run_until_cancelled(incoming.next()).await {
        connections.spawn(serve_connection(connection, router.clone(), idle_timeout, stop.clone()));
    }
    drop(incoming);
    connections.close();
    connections.wait().await;
}

async fn serve_connection(
    connection: Connection,
    router: Router,
    idle_timeout: Duration,
    stop: CancellationToken,
) {
    let connection_info = connection.connection_info().clone();
    let service = MapRequest::new(router, move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection_info.clone());
        request
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .max_buf_size(BUFFER_BYTES_MAX)
        // The timeout also applies between two requests.
        .header_read_timeout(idle_timeout)
        .serve_connection(TokioIo::new(connection), TowerToHyperService::new(service));
    let mut serving = pin!(serving);
    // Errors are ignored, because they mean that the client disconnected or timed out.
    tokio::select! {
        _ = serving.as_mut() => return,
        () = stop.cancelled() => serving.as_mut().graceful_shutdown(),
    }
    let _ = serving.await;
}
