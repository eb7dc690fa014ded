//! Signal handling for graceful shutdown (SIGTERM, SIGINT) and certificate reloads (SIGHUP).

use std::io;

use tokio::signal::unix::{SignalKind, signal};
use tracing::info;

use crate::logging;

/// Installs the signal handlers. Call it before starting anything that needs a graceful shutdown.
///
/// The returned future resolves on the first SIGTERM or SIGINT. A second signal exits the process
/// immediately. SIGHUP reloads the TLS certificates.
pub fn requested() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let (shutdown_tx, shutdown_rx) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        let mut shutdown_tx = Some(shutdown_tx);
        loop {
            tokio::select! {
                _ = terminate.recv() => info!("received SIGTERM; shutting down"),
                _ = interrupt.recv() => info!("received SIGINT; shutting down (repeat to force)"),
                _ = hangup.recv() => {
                    raftmq_transport::reload();
                    continue;
                }
            }
            logging::begin_shutdown();
            match shutdown_tx.take() {
                // An error means that the command has already finished.
                Some(shutdown_tx) => drop(shutdown_tx.send(())),
                // The exit code is 128 + SIGINT, following the shell convention.
                None => raftmq_broker::exit_immediately(130),
            }
        }
    });
    Ok(async move {
        // The sender is never dropped without sending.
        let _signaled = shutdown_rx.await;
    })
}
