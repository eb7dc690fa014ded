//! A minimal HTTP/2 encoder for building malformed input (RFC 9113, RFC 7541).

/// The client connection preface.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

// Frame types.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PING: u8 = 6;
pub(super) const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The largest frame payload that every server must accept.
const FRAME_BYTES_MAX: usize = 16_384;

/// Encodes a frame with the correct length.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = frame_header(payload.len() as u32, kind, flags, stream);
    frame.extend_from_slice(payload);
    frame
}

/// Encodes a frame header that declares `length`.
pub(super) fn frame_header(length: u32, kind: u8, flags: u8, stream: u32) -> Vec<u8> {
    let mut header = length.to_be_bytes()[1..].to_vec();
    header.extend_from_slice(&[kind, flags]);
    header.extend_from_slice(&stream.to_be_bytes());
    header
}

/// Encodes the connection preface followed by an empty SETTINGS frame.
pub(super) fn opening() -> Vec<u8> {
    [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat()
}

/// Encodes the HEADERS frame of a gRPC request. `end_headers` sets the `END_HEADERS` flag.
pub(super) fn request_headers(stream: u32, path: &str, end_headers: bool) -> Vec<u8> {
    let fields = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        ("x-mq-client-id", "poison"),
    ];
    let mut block = Vec::new();
    for (name, value) in fields {
        block.extend_from_slice(&field(name, value));
    }
    frame(HEADERS, if end_headers { END_HEADERS } else { 0 }, stream, &block)
}

/// Encodes a header field as an HPACK literal without indexing.
pub(super) fn field(name: &str, value: &str) -> Vec<u8> {
    [&[0], &integer(name.len())[..], name.as_bytes(), &integer(value.len()), value.as_bytes()]
        .concat()
}

/// Encodes an HPACK integer with a 7-bit prefix.
fn integer(mut value: usize) -> Vec<u8> {
    if value < 127 {
        return vec![value as u8];
    }
    let mut bytes = vec![127];
    value -= 127;
    while value >= 128 {
        bytes.push((value % 128) as u8 | 128);
        value /= 128;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes `message` as DATA frames, with a gRPC prefix that declares `length`.
pub(super) fn message(stream: u32, length: u32, message: &[u8]) -> Vec<u8> {
    let mut body = vec![0];
    body.extend_from_slice(&length.to_be_bytes());
    body.extend_from_slice(message);
    let chunks: Vec<&[u8]> = body.chunks(FRAME_BYTES_MAX).collect();
    let mut frames = Vec::new();
    for (number, chunk) in chunks.iter().enumerate() {
        let flags = if number + 1 == chunks.len() { END_STREAM } else { 0 };
        frames.extend_from_slice(&frame(DATA, flags, stream, chunk));
    }
    frames
}

/// Encodes a complete gRPC request for a new connection. Only `body` can be malformed.
pub(super) fn request(path: &str, body: &[u8]) -> Vec<u8> {
    [opening(), request_headers(1, path, true), message(1, body.len() as u32, body)].concat()
}
