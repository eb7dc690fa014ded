//! The routes of the admin port.

use raftmq_proto::raftmq::PortKind;
use raftmq_transport::{AdmissionError, BudgetedService};
use tonic::Status;
use tonic::service::Routes;

use crate::STREAM_BYTES;
use raftmq_admin::replica::Replica;
use raftmq_admin::service::{AdminGrpcServer, AdminOrigin};
use raftmq_core::admission::memory::request_budget_exceeded;
use raftmq_core::service::Service;

/// Returns the routes of the admin port.
pub fn routes(service: &Service) -> Routes {
    let server =
        AdminGrpcServer::new(Replica::new(service).into_admin_service(AdminOrigin::AdminPort));
    let discovery = budgeted(service.discovery_server(PortKind::Admin), service, STREAM_BYTES);
    Routes::new(budgeted(server, service, STREAM_BYTES)).add_service(discovery)
}

/// Wraps a server that reports errors as standard gRPC statuses. As in the client API, its requests
/// count against the memory budget and must arrive within a timeout. Each open stream counts
/// `stream_bytes`.
pub fn budgeted<S>(server: S, service: &Service, stream_bytes: usize) -> BudgetedService<S> {
    service.with_budgets(server, admission_error_status, stream_bytes)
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
    use tonic::codegen::{Service as _, http};
    use tonic::server::NamedService;

    use super::*;
    use raftmq_core::node::test_util::single_node_fixture;

    #[tokio::test]
    async fn request_counts_against_the_budget_from_its_first_byte() {
        let (node, _raft, _directory) = single_node_fixture().await;
        // This is the gRPC frame header and first byte of a 256-byte message.
        let first = Ok::<_, Status>(Bytes::from_static(&[0, 0, 0, 1, 0, 10]));
        let chunks = tokio_stream::iter([first]).chain(tokio_stream::pending());
        let body = Body::from_stream(chunks);
        let path = format!("/{}/CreateTopic", AdminGrpcServer::NAME);
        let request = http::Request::post(path).body(body).unwrap();
        let mut response = routes(&Service::new(node.clone())).call(request);
        assert!(tokio::time::timeout(Duration::from_millis(20), &mut response).await.is_err());
        assert_eq!(node.memory.request_bytes(), 6);
        drop(response);
        assert_eq!(node.memory.request_bytes(), 0);
    }
}
