//! Serves one connection of a remoting client from its first request until it closes.
//!
//! Requests are handled concurrently, and each response is written as soon as it is ready,
//! interleaved with the notifications that the broker sends to the client. RocketMQ implements this
//! layer in `NettyRemotingServer`.

mod dispatch;
mod held_sends;
mod light_sends;
mod pulls;
mod read;
mod write;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_transport::Connection;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::session::Session;
use raftmq_core::config::Config;
use raftmq_core::service::Service;

/// The maximum number of responses queued for writing.
const RESPONSES_MAX: usize = 1024;
/// The maximum number of queued notifications. Further ones are dropped, because clients also poll
/// periodically.
const NOTIFICATIONS_MAX: usize = 256;
/// The time for which the sends of a closed connection continue. An application that exits right after an
/// asynchronous send then loses it only to a backlog.
const DISCONNECT_LINGER: Duration = Duration::from_millis(100);
/// The last frame that a stopping node sends to a Java client.
///
/// The frame is empty, so the client fails to decode it and closes the connection, which
/// immediately fails all its pending requests. A TCP reset is less reliable: if another client
/// thread reconnects first, the pending requests wait until no time is left for a retry.
const CLOSE_REQUEST: [u8; 4] = [0; 4];
/// The maximum wait for the client to close the connection after `CLOSE_REQUEST`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves a connection until the client closes it or `stop` is cancelled. In-flight requests still
/// get their responses.
pub(super) async fn serve(service: Service, mut connection: Connection, stop: CancellationToken) {
    // Java clients before 5.1.3 fail their pending requests only on a TCP reset. After a normal
    // close, a send waits until no time is left for a retry, and a pull waits for 30 s.
    connection.reset_unless_shut_down();
    let connection_info = connection.connection_info().clone();
    let local_address = advertised_address(
        service.config(),
        connection_info.listener(),
        connection.local_address(),
    );
    let (mut reader, mut writer) = tokio::io::split(connection);
    let (notifications, notification_rx) = mpsc::channel(NOTIFICATIONS_MAX);
    let (responses, response_rx) = mpsc::channel(RESPONSES_MAX);
    let address = connection_info.address;
    let mut session = Session::new(service, [address, local_address], notifications);
    session.connection_info = Some(connection_info.clone());
    let session = Arc::new(session);
    let mut closed_at = Instant::now();
    let reading = async {
        let ended = session.clone().read(&mut reader, &connection_info, responses, &stop).await;
        session.end_of_requests();
        if session.disconnected.is_cancelled() {
            session.abandon_sends();
        }
        closed_at = Instant::now();
        match ended {
            // The listener is at its connection limit and has evicted this connection. A new one
            // waits for it to close, so abandon the in-flight requests.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Err(error),
            ended => Ok(ended),
        }
    };
    let writing = async { Ok(session.write(&mut writer, response_rx, notification_rx).await) };
    let ended = tokio::try_join!(reading, writing);
    if let Err(error) | Ok((Err(error), _) | (_, Err(error))) = &ended {
        tracing::debug!(%error, %address, "remoting connection closed with an error");
    }
    let last_caller = session.context(closed_at);
    session.close();
    if let Ok((read, written)) = &ended
        && !stop.is_cancelled()
        && is_closed_by_client(read)
        && is_closed_by_client(written)
    {
        session.release_locks_later(&last_caller, closed_at);
    }
    if stop.is_cancelled()
        && ended.is_ok_and(|(read, written)| read.and(written).is_ok())
        && session.is_java.load(Ordering::Relaxed)
    {
        // If the client does not close the connection, it is reset.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, request_close(reader, writer)).await;
    }
}

/// Returns whether the result of reading or writing is consistent with a client that has closed the
/// connection, as opposed to one that has timed out or violated the protocol.
fn is_closed_by_client(result: &io::Result<()>) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected, UnexpectedEof};
    result.as_ref().err().is_none_or(|error| {
        matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected | UnexpectedEof)
    })
}

/// Makes a Java client close the connection, and discards incoming data until it does.
async fn request_close(
    mut reader: ReadHalf<Connection>,
    mut writer: WriteHalf<Connection>,
) -> io::Result<u64> {
    writer.write_all(&CLOSE_REQUEST).await?;
    writer.flush().await?;
    tokio::io::copy(&mut reader, &mut tokio::io::sink()).await
}

/// Returns the address at which routes lead the clients of `listener` to this node.
///
/// The connection may have arrived on a different port, such as a forwarded port or the VIP channel
/// that the Dashboard uses. The admin tools connect to the address in a message ID.
fn advertised_address(
    config: &Config,
    listener: Option<&str>,
    local_address: SocketAddr,
) -> SocketAddr {
    let load_balancer = config.load_balancer.as_ref().filter(|_| listener.is_none());
    if let Some(address) = load_balancer.and_then(|address| raftmq_transport::remember(address)) {
        return address;
    }
    let address = config.advertised_on(listener).remoting_address();
    address.parse().unwrap_or_else(|_| {
        // A message ID cannot hold a host name, so use the connection's local IP address.
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        SocketAddr::new(local_address.ip(), port.unwrap_or(local_address.port()))
    })
}

impl Session {
    /// Ends the sends of a client that has disconnected, unless they complete soon.
    fn abandon_sends(&self) {
        let abandoned = self.abandoned.clone();
        tokio::spawn(async move {
            tokio::time::sleep(DISCONNECT_LINGER).await;
            abandoned.cancel();
        });
    }
}

#[cfg(test)]
mod tests;
