//! Requests with which a client finds out which protocol a port expects.
//!
//! A port rejects most probes, which is no sign of a misconfigured client. Each probe therefore
//! contains a marker, and the server does not log its rejection.

/// The bytes that identify a probe.
pub(crate) const MARKER: &[u8] = b"raftmq-probe";

/// The HTTP/2 connection preface, an empty `SETTINGS` frame, and a frame of an unknown type, which
/// servers ignore (RFC 9113, section 4.1).
pub const HTTP2: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x0c\xff\0\0\0\0\0raftmq-probe";
/// An HTTP/1 request.
pub const HTTP1: &[u8] = b"HEAD / HTTP/1.0\r\nUser-Agent: raftmq-probe\r\n\r\n";
/// A malformed `ClientHello`, to which a TLS server responds with an alert.
pub const TLS: &[u8] = b"\x16\x03\x01\0\x10\x01\0\0\x0craftmq-probe";
/// A remoting request with an unassigned code and a binary header without fields.
pub const REMOTING: &[u8] =
    b"\0\0\0\x25\x01\0\0\x15\x7f\xff\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0raftmq-probe";

/// Returns whether a connection that starts with `received` is a probe.
pub(crate) fn is_probe(received: &[u8]) -> bool {
    received.windows(MARKER.len()).any(|bytes| bytes == MARKER)
}
