//! The HTTP/1 server for browsers, metrics and health probes, with or without TLS.

use std::pin::pin;
use std::time::Duration;

use axum::Router;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::rt::TokioTimer;
use hyper_util::service::TowerToHyperService;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::util::MapRequest;

use crate::accept::Listener;
use crate::connection::Connection;
use crate::handshake::Protocol;

/// Serves `router` until `stop` is cancelled, and then waits for in-flight requests to complete.
/// Each request has a [`crate::Caller`] extension.
///
/// A connection that sends no request for [`crate::Limits::silence_max`] is closed.
pub async fn serve_http(listener: Listener, router: Router, stop: CancellationToken) {
    let silence_max = listener.silence_max();
    let mut incoming = listener.accept(Protocol::Http1);
    let connections = TaskTracker::new();
    while let Some(Some(Ok(connection))) = stop.run_until_cancelled(incoming.next()).await {
        connections.spawn(answer(connection, router.clone(), silence_max, stop.clone()));
    }
    drop(incoming);
    connections.close();
    connections.wait().await;
}

async fn answer(
    connection: Connection,
    router: Router,
    silence_max: Duration,
    stop: CancellationToken,
) {
    let caller = connection.caller().clone();
    let service = MapRequest::new(router, move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(caller.clone());
        request
    });
    let answered = http1::Builder::new()
        .timer(TokioTimer::new())
        // The timeout also applies between two requests.
        .header_read_timeout(silence_max)
        .serve_connection(TokioIo::new(connection), TowerToHyperService::new(service));
    let mut answered = pin!(answered);
    // Errors are ignored, because they mean that the client disconnected or timed out.
    tokio::select! {
        _ = answered.as_mut() => return,
        () = stop.cancelled() => answered.as_mut().graceful_shutdown(),
    }
    let _ = answered.await;
}
