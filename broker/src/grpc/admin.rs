//! The `Admin` gRPC service, which serves admin tools on the admin port and other nodes on the peer
//! port.

use raftmq_listener::Caller;
use raftmq_listener::Counted;
use raftmq_listener::Hindrance;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_server::Admin;
use raftmq_proto::raftmq::admin_server::AdminServer;
use raftmq_proto::v2;
use tonic::Request;
use tonic::Status;
use tonic::service::Routes;

use super::message;
use super::receive::parse_filter;
use crate::admin::Shown;
use crate::admin::backups::Parts;
use crate::call::Refusal;
use crate::lanes::Filter;
use crate::node::Node;
use crate::node::memory::too_many_bytes;
use crate::service::operator::Answer;
use crate::service::operator::OperatorService;
use crate::service::operator::Source;
use crate::service::operator::operator_calls;

/// Implements the `Admin` trait by delegating each method to the inherent method of the same name.
macro_rules! methods {
    (
        $($call:ident($request:ident) -> $answer:ident $how:tt)*
        [$($read:ident($of:ident) -> $stream:ident($part:ident) $reader:tt)*]
    ) => {
        #[tonic::async_trait]
        impl Admin for OperatorService {
            $(async fn $call(&self, request: Request<wire::$request>) -> Answer<wire::$answer> {
                OperatorService::$call(self, request).await
            })*

            $(type $stream = Parts<wire::$part>;

            async fn $read(&self, request: Request<wire::$of>) -> Answer<Self::$stream> {
                OperatorService::$read(self, request).await
            })*
        }
    };
}

operator_calls!(methods);

// `admin.proto` reuses the message and filter types of the client API.
impl From<Shown<'_>> for v2::Message {
    fn from(shown: Shown<'_>) -> Self {
        match shown {
            Shown::InQueue { placed, topic } => message::placed(placed, &message::resource(topic)),
            Shown::Waiting { message, topic, stored_ms } => {
                message::waiting(message, topic, stored_ms)
            }
        }
    }
}

impl TryFrom<&v2::FilterExpression> for Filter {
    type Error = Refusal;

    fn try_from(expression: &v2::FilterExpression) -> Result<Self, Refusal> {
        parse_filter(expression)
    }
}

/// Returns the routes of the admin port. As on the client port, requests count against the memory
/// budget and must arrive within a timeout.
pub(crate) fn routes(node: Node) -> Routes {
    let memory = node.memory.clone();
    let begin = move |caller: Option<&Caller>| memory.request(caller.map(|it| it.address));
    let server = AdminServer::new(OperatorService::new(node, Source::AdminPort));
    Routes::new(Counted::new(server, begin, hindered))
}

fn hindered(hindrance: Hindrance) -> Status {
    match hindrance {
        Hindrance::TooManyBytes => Status::resource_exhausted(too_many_bytes().to_string()),
        Hindrance::TooSlow(text) => Status::deadline_exceeded(text),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use bytes::Bytes;
    use tokio_stream::StreamExt;
    use tonic::codegen::Service;
    use tonic::codegen::http;
    use tonic::server::NamedService;

    use super::*;
    use crate::broker::assemble_alone;

    #[tokio::test]
    async fn a_request_counts_from_its_first_byte_until_it_is_answered() {
        let (node, _raft, _directory) = assemble_alone().await;
        // This is the gRPC frame header and first byte of a 256-byte message.
        let first = Ok::<_, Status>(Bytes::from_static(&[0, 0, 0, 1, 0, 10]));
        let parts = tokio_stream::iter([first]).chain(tokio_stream::pending());
        let body = Body::from_stream(parts);
        let path = format!("/{}/CreateTopic", AdminServer::<OperatorService>::NAME);
        let request = http::Request::post(path).body(body).unwrap();
        let mut answer = routes(node.clone()).call(request);
        assert!(tokio::time::timeout(Duration::from_millis(20), &mut answer).await.is_err());
        assert_eq!(node.memory.request_bytes(), 6);
        drop(answer);
        assert_eq!(node.memory.request_bytes(), 0);
    }
}
