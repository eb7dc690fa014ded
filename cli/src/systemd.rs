//! Startup notification for systemd units with `Type=notify`.

use std::os::unix::net::UnixDatagram;

/// Tells systemd that the server's ports are open, so that `systemctl start` returns. Does nothing
/// if no service manager has asked for the notification.
///
/// A broker does not wait for a leader first, because the nodes of a new broker group are started
/// one after another.
pub fn notify_listening() {
    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = UnixDatagram::unbound().and_then(|socket| socket.send_to(b"READY=1", &path));
    if let Err(error) = sent {
        tracing::warn!(socket = %path.display(), %error, "failed to notify systemd of the startup");
    }
}
