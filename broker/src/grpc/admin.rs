//! The `Admin` gRPC service, which serves admin tools on the admin port and other nodes on the peer
//! port.

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_server::Admin;
use raftmq_proto::raftmq::admin_server::AdminServer;
use raftmq_proto::v2;
use raftmq_transport::AdmissionError;
use raftmq_transport::BudgetedService;
use raftmq_transport::ConnectionInfo;
use tonic::Request;
use tonic::Status;
use tonic::service::Routes;

use super::message;
use super::receive::parse_filter;
use crate::admin::AdminMessage;
use crate::admin::backups::ResponseStream;
use crate::dispatch::Filter;
use crate::node::Node;
use crate::node::memory::request_budget_exceeded;
use crate::request::RequestError;
use crate::service::admin_api::AdminOrigin;
use crate::service::admin_api::AdminResult;
use crate::service::admin_api::AdminService;
use crate::service::admin_api::admin_methods;

/// Implements the `Admin` trait by delegating each method to the inherent method of the same name.
macro_rules! methods {
    (
        $($call:ident($request:ident) -> $answer:ident $how:tt)*
        [$($read:ident($of:ident) -> $stream:ident($part:ident) $reader:tt)*]
    ) => {
        #[tonic::async_trait]
        impl Admin for AdminService {
            $(async fn $call(&self, request: Request<wire::$request>) -> AdminResult<wire::$answer> {
                AdminService::$call(self, request).await
            })*

            $(type $stream = ResponseStream<wire::$part>;

            async fn $read(&self, request: Request<wire::$of>) -> AdminResult<Self::$stream> {
                AdminService::$read(self, request).await
            })*
        }
    };
}

admin_methods!(methods);

// `admin.proto` reuses the message and filter types of the client API.
impl From<AdminMessage<'_>> for v2::Message {
    fn from(view: AdminMessage<'_>) -> Self {
        match view {
            AdminMessage::InQueue { queued: placed, topic } => {
                message::queued(placed, &message::resource(topic))
            }
            AdminMessage::Pending { message, topic, stored_ms } => {
                message::pending(message, topic, stored_ms)
            }
        }
    }
}

impl TryFrom<&v2::FilterExpression> for Filter {
    type Error = RequestError;

    fn try_from(expression: &v2::FilterExpression) -> Result<Self, RequestError> {
        parse_filter(expression)
    }
}

/// Returns the routes of the admin port. As on the client port, requests count against the memory
/// budget and must arrive within a timeout.
pub(crate) fn routes(node: Node) -> Routes {
    let memory = node.memory.clone();
    let reserve = move |connection: Option<&ConnectionInfo>| {
        memory.request_permit(connection.map(|connection| connection.address))
    };
    let server = AdminServer::new(AdminService::new(node, AdminOrigin::AdminPort));
    Routes::new(BudgetedService::new(server, reserve, admission_error_status))
}

fn admission_error_status(error: AdmissionError) -> Status {
    match error {
        AdmissionError::TooManyBytes => {
            Status::resource_exhausted(request_budget_exceeded().to_string())
        }
        AdmissionError::Timeout(text) => Status::deadline_exceeded(text),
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
    use crate::broker::single_node_fixture;

    #[tokio::test]
    async fn request_counts_against_the_budget_from_its_first_byte() {
        let (node, _raft, _directory) = single_node_fixture().await;
        // This is the gRPC frame header and first byte of a 256-byte message.
        let first = Ok::<_, Status>(Bytes::from_static(&[0, 0, 0, 1, 0, 10]));
        let chunks = tokio_stream::iter([first]).chain(tokio_stream::pending());
        let body = Body::from_stream(chunks);
        let path = format!("/{}/CreateTopic", AdminServer::<AdminService>::NAME);
        let request = http::Request::post(path).body(body).unwrap();
        let mut response = routes(node.clone()).call(request);
        assert!(tokio::time::timeout(Duration::from_millis(20), &mut response).await.is_err());
        assert_eq!(node.memory.request_bytes(), 6);
        drop(response);
        assert_eq!(node.memory.request_bytes(), 0);
    }
}
