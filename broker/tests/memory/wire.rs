//! Minimal clients that send a prebuilt request and keep only the start of the response, so that
//! they allocate next to nothing. Each returns an [`Outcome`].

use bytes::Bytes;
use prost::Message;
use prost_reflect::MethodDescriptor;
use raftmq_broker::Config;
use raftmq_proto::remoting::Frame;
use raftmq_proto::v2;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::{ADMIN_SERVICE, REQUEST_TIMEOUT};

/// The number of bytes that are kept of a response.
const HEAD_BYTES: usize = 8 << 10;

/// `OK`, `Ignored` for a success status on a request that had no effect, or the error code with its
/// message; and the size of the response in bytes.
pub type Outcome = (String, usize);

async fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

pub async fn grpc(config: &Config, method: &MethodDescriptor, id: &str, body: Bytes) -> Outcome {
    let is_admin = method.parent_service().full_name() == ADMIN_SERVICE;
    let address = if is_admin { &config.admin_listen } else { &config.client_listen };
    let (client, connection) = h2::client::handshake(connect(address).await).await.unwrap();
    tokio::spawn(connection);
    let uri = format!("http://{address}/{}/{}", method.parent_service().full_name(), method.name());
    let request = http::Request::post(uri).header("content-type", "application/grpc");
    let timeout = format!("{}S", REQUEST_TIMEOUT.as_secs());
    let request = request.header("x-mq-client-id", id).header("grpc-timeout", timeout);
    let mut client = client.ready().await.unwrap();
    let (response, mut stream) = client.send_request(request.body(()).unwrap(), false).unwrap();
    stream.send_data(body, true).unwrap();
    let (parts, mut body) = response.await.unwrap().into_parts();
    let mut head = Vec::new();
    let mut bytes = 0;
    while let Some(Ok(chunk)) = body.data().await {
        bytes += chunk.len();
        head.extend(chunk.iter().take(HEAD_BYTES - head.len()));
        body.flow_control().release_capacity(chunk.len()).unwrap();
        // This stream stays open for as long as the backup runs.
        if method.name() == "BeginBackup" {
            return ("OK".to_owned(), bytes);
        }
    }
    let trailers = body.trailers().await.ok().flatten().unwrap_or(parts.headers);
    let text = match tonic::Status::from_header_map(&trailers) {
        None => "reset".to_owned(),
        Some(status) if status.code() != tonic::Code::Ok => {
            format!("{:?} {}", status.code(), status.message())
        }
        Some(_) if is_admin => "OK".to_owned(),
        Some(_) => status_in_body(&head),
    };
    (text, bytes)
}

/// Returns the status in field 1 of the first message that starts with it. A stream without one in
/// its first bytes is delivering messages.
fn status_in_body(mut head: &[u8]) -> String {
    while let Some(([_, length @ ..], rest)) = head.split_first_chunk::<5>() {
        if let [0x0a, status @ ..] = rest {
            let status = v2::Status::decode_length_delimited(status).unwrap_or_default();
            if status.code() == v2::Code::Ok && !["", "OK"].contains(&status.message.as_str()) {
                return format!("Ignored {}", status.message);
            }
            return format!("{} {}", status.code().as_str_name(), status.message);
        }
        head = rest.get(u32::from_be_bytes(*length) as usize..).unwrap_or_default();
    }
    "OK".to_owned()
}

/// Returns the first bytes of `reader`, and the number of all its bytes.
async fn read_head(mut reader: impl AsyncRead + Unpin) -> (Vec<u8>, usize) {
    // A server that rejects a request before reading all of it may reset the connection.
    let mut head = Vec::new();
    let _ = (&mut reader).take(HEAD_BYTES as u64).read_to_end(&mut head).await;
    let rest = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await.unwrap_or(0);
    let bytes = head.len() + rest as usize;
    (head, bytes)
}

/// Returns errors in the format of [`grpc`], so that both protocols can share their rows.
pub async fn http(address: &str, request: &[u8]) -> Outcome {
    let mut stream = connect(address).await;
    let _ = stream.write_all(request).await;
    let (head, bytes) = read_head(stream).await;
    (http_status(&String::from_utf8_lossy(&head)), bytes)
}

fn http_status(response: &str) -> String {
    let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
    if response.starts_with("HTTP/1.1 2") {
        return "OK".to_owned();
    }
    let error = &serde_json::from_str::<serde_json::Value>(body).unwrap_or_default()["error"];
    let words = error["code"].as_str().unwrap_or_default().split_inclusive('_');
    let code: String =
        words.map(|word| word[..1].to_uppercase() + &word[1..].to_lowercase()).collect();
    format!("{} {}", code.replace('_', ""), error["message"])
}

pub async fn remoting(address: &str, request: &[u8]) -> Outcome {
    let mut stream = connect(address).await;
    let _ = stream.write_all(request).await;
    while let Ok(length) = stream.read_u32().await {
        let (head, bytes) = read_head((&mut stream).take(length.into())).await;
        match Frame::decode(head.into()) {
            Ok(frame) if !frame.is_response() => (),
            Ok(frame) if frame.code != 0 => {
                return (format!("{} {}", frame.code, frame.remark), bytes);
            }
            // Only the response to a large batch has a header that exceeds the head.
            _ => return ("OK".to_owned(), bytes),
        }
    }
    ("closed".to_owned(), 0)
}
