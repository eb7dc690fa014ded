//! Sends a request of any protocol as a given user, and classifies the response.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper_util::rt::TokioIo;
use prost_reflect::{DynamicMessage, MethodDescriptor};
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::route::BROKER_GROUP_HEADER;
use raftmq_proto::signature::Credentials;
use raftmq_proto::{CODE_TRAILER, Codec, header, raftmq as wire, v2};
use raftmq_transport::{IssuedCertificate, NODE_NAME};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::amqp::Operation;
use crate::cluster::Node;

#[derive(Clone)]
pub enum Request {
    Messaging {
        method: MethodDescriptor,
        message: DynamicMessage,
    },
    Admin {
        method: MethodDescriptor,
        message: DynamicMessage,
        /// The broker group that the request addresses, if that is not the receiving node's.
        target: Option<String>,
    },
    Http {
        /// The HTTP method and the path with its query.
        line: String,
        body: String,
    },
    Remoting(Frame),
    Amqp {
        operation: Operation,
        topic: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Succeeded,
    /// Authentication or authorization failed.
    Denied,
    /// The node could not serve the request, or did not respond in time.
    Unavailable,
    /// The request failed for another reason, so it may have passed the permission check.
    Failed,
}

pub fn credentials(user: &str) -> Credentials {
    Credentials { access_key: user.to_owned(), secret_key: format!("secret-key-of-{user}") }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Messaging { method, message } => write!(f, "{} {message}", method.name()),
            Self::Admin { method, message, target } => {
                write!(f, "{} {message} to {target:?}", method.name())
            }
            Self::Amqp { operation, topic } => write!(f, "AMQP {operation:?} {topic}"),
            Self::Http { line, body } => write!(f, "{line} {body}"),
            Self::Remoting(frame) => {
                let body = String::from_utf8_lossy(&frame.body);
                write!(f, "remoting {} {:?} {body:?}", frame.code, frame.fields.sorted())
            }
        }
    }
}

impl Request {
    /// Sends the request on a new connection, and returns the outcome with the response's text.
    /// `operator` connects to the admin port.
    pub async fn send(
        &self,
        node: &Node,
        operator: &TlsConnector,
        user: &str,
        timeout: Duration,
    ) -> (Outcome, String) {
        let exchange = async {
            match self {
                Self::Messaging { method, message } => {
                    let channel = endpoint(&node.client()).connect_lazy();
                    let mut request = signed(user, message);
                    request.metadata_mut().insert("x-mq-client-id", "client".parse().unwrap());
                    request.set_timeout(timeout);
                    messaging_outcome(call(channel, method, request).await)
                }
                Self::Admin { method, message, target } => {
                    let mut request = signed(user, message);
                    if let Some(target) = target {
                        request.metadata_mut().insert(BROKER_GROUP_HEADER, target.parse().unwrap());
                    }
                    call_admin(tls_channel(node.admin(), operator), method, request).await
                }
                Self::Http { line, body } => {
                    let (status, body) = http(node, user, line, "", body).await;
                    let outcome = match status {
                        200 => Outcome::Succeeded,
                        401 | 403 => Outcome::Denied,
                        503 => Outcome::Unavailable,
                        _ => Outcome::Failed,
                    };
                    (outcome, body)
                }
                Self::Amqp { operation, topic } => operation.send(node, user, topic).await,
                Self::Remoting(frame) => {
                    let mut stream = TcpStream::connect(node.client()).await.unwrap();
                    let response = remoting(&mut stream, user, frame.clone()).await;
                    let outcome = match response.code {
                        codes::SUCCESS => Outcome::Succeeded,
                        codes::NO_PERMISSION => Outcome::Denied,
                        codes::SERVICE_NOT_AVAILABLE => Outcome::Unavailable,
                        _ => Outcome::Failed,
                    };
                    (outcome, format!("{} {}", response.code, response.remark))
                }
            }
        };
        let response = tokio::time::timeout(timeout, Box::pin(exchange)).await;
        response.unwrap_or((Outcome::Unavailable, "timed out".to_owned()))
    }

    /// Sends an admin request to the peer port of `node`, as a broker of the same group would.
    pub async fn send_as_peer(&self, node: &Node, broker: &TlsConnector, group_id: u64) -> Outcome {
        let Self::Admin { method, message, .. } = self else {
            panic!("{self} is no admin request")
        };
        let mut request = tonic::Request::new(message.clone());
        request.metadata_mut().insert("raftmq-group", format!("{group_id:016x}").parse().unwrap());
        request.metadata_mut().insert("x-raftmq-internal", 1.into());
        admin_outcome(call(tls_channel(node.peer(), broker), method, request).await).0
    }
}

fn signed(user: &str, message: &DynamicMessage) -> tonic::Request<DynamicMessage> {
    let mut request = tonic::Request::new(message.clone());
    credentials(user).sign(request.metadata_mut());
    request
}

/// Calls a method of any kind, and returns its responses decoded as `R`.
async fn call<R: prost::Message + prost::Name + Default + 'static>(
    channel: Channel,
    method: &MethodDescriptor,
    request: tonic::Request<DynamicMessage>,
) -> Result<Vec<R>, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let codec = Codec::<DynamicMessage, R>::default();
    let response = client.server_streaming(request, path.parse().unwrap(), codec).await?;
    let mut stream = response.into_inner();
    let mut responses = Vec::new();
    while let Some(response) = stream.message().await? {
        responses.push(response);
        // A backup stays open for as long as the client reads it.
        if method.name() == "BeginBackup" {
            break;
        }
    }
    Ok(responses)
}

/// Every messaging response has its status in the same field as a heartbeat response.
fn messaging_outcome(result: Result<Vec<v2::HeartbeatResponse>, Status>) -> (Outcome, String) {
    let status = match result {
        Ok(responses) => responses.into_iter().find_map(|response| response.status).unwrap(),
        Err(status) => match header(status.metadata(), CODE_TRAILER).parse() {
            Ok(code) => v2::Status { code, message: status.message().to_owned() },
            Err(_) => return admin_outcome(Err(status)),
        },
    };
    let outcome = match status.code() {
        v2::Code::Ok => Outcome::Succeeded,
        v2::Code::Unauthorized => Outcome::Denied,
        v2::Code::HaNotAvailable => Outcome::Unavailable,
        _ => Outcome::Failed,
    };
    (outcome, status.message)
}

/// Calls an admin method. The text contains the response if that is a filtered list.
async fn call_admin(
    channel: Channel,
    method: &MethodDescriptor,
    request: tonic::Request<DynamicMessage>,
) -> (Outcome, String) {
    match method.name() {
        "ListTopics" => {
            list_outcome::<wire::ListTopicsResponse>(call(channel, method, request).await)
        }
        "ListGroups" => {
            list_outcome::<wire::ListGroupsResponse>(call(channel, method, request).await)
        }
        "ListSubscriptions" => {
            list_outcome::<wire::ListSubscriptionsResponse>(call(channel, method, request).await)
        }
        "ListDeadLetters" => {
            list_outcome::<wire::ListDeadLettersResponse>(call(channel, method, request).await)
        }
        "ListMoves" => {
            list_outcome::<wire::ListMovesResponse>(call(channel, method, request).await)
        }
        _ => admin_outcome(call(channel, method, request).await),
    }
}

fn list_outcome<R: fmt::Debug>(result: Result<Vec<R>, Status>) -> (Outcome, String) {
    match result {
        Ok(responses) => (Outcome::Succeeded, format!("{responses:?}")),
        Err(status) => admin_outcome(Err(status)),
    }
}

/// Any admin response can be decoded as one that has no fields.
fn admin_outcome(result: Result<Vec<wire::RecordBackupResponse>, Status>) -> (Outcome, String) {
    let Err(status) = result else { return (Outcome::Succeeded, String::new()) };
    let outcome = match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => Outcome::Denied,
        Code::Unavailable | Code::Cancelled | Code::DeadlineExceeded => Outcome::Unavailable,
        _ => Outcome::Failed,
    };
    (outcome, status.to_string())
}

/// Sends a signed remoting request and returns its response.
pub async fn remoting(stream: &mut TcpStream, user: &str, request: Frame) -> Frame {
    stream.write_all(&credentials(user).sign_frame(request).encode()).await.unwrap();
    loop {
        let frame = read_frame(stream, |_| true).await.unwrap().unwrap();
        if frame.is_response() {
            return frame;
        }
    }
}

/// Sends an HTTP request with basic authentication, and returns the status and the body. Each of
/// the additional `headers` ends with CRLF.
pub async fn http(node: &Node, user: &str, line: &str, headers: &str, body: &str) -> (u16, String) {
    let keys = STANDARD.encode(format!("{user}:{}", credentials(user).secret_key));
    let request = format!(
        "{line} HTTP/1.0\r\nAuthorization: Basic {keys}\r\n{headers}\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(node.http()).await.unwrap();
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Returns a TLS client that presents `identity`. The TLS configuration of `raftmq_transport` is
/// process-wide, so it would affect the other tests in this binary.
pub fn connector(ca: &str, identity: &IssuedCertificate) -> TlsConnector {
    let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate(ca)).unwrap();
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes()).unwrap();
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, but aws-lc builds slowly"
    )]
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config =
        config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![certificate(&identity.certificate)], key);
    TlsConnector::from(Arc::new(config.unwrap()))
}

fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).unwrap()
}

fn tls_channel(address: String, connector: &TlsConnector) -> Channel {
    let connector = connector.clone();
    endpoint(&address).connect_with_connector_lazy(tower::service_fn(move |_| {
        let address = address.clone();
        let connector = connector.clone();
        async move {
            let tcp = TcpStream::connect(address).await?;
            connector.connect(NODE_NAME.try_into().unwrap(), tcp).await.map(TokioIo::new)
        }
    }))
}
