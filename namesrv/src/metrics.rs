//! Prometheus metrics of the name server.

use raftmq_proto::remoting::codes;
use raftmq_proto::v2::Code;

use crate::route_table::{Accepted, RegisterError};

const GROUPS: &str = "raftmq_namesrv_broker_groups";
const TOPICS: &str = "raftmq_namesrv_topics";
const QUERIES: &str = "raftmq_namesrv_queries_total";
const REGISTRATIONS: &str = "raftmq_namesrv_registrations_total";

pub(crate) fn table_size((groups, topics): (usize, usize)) {
    metrics::gauge!(GROUPS).set(groups as f64);
    metrics::gauge!(TOPICS).set(topics as f64);
}

pub(crate) fn query(rpc: &'static str, code: Code) {
    metrics::counter!(QUERIES, "rpc" => rpc, "code" => code.as_str_name()).increment(1);
}

/// Counts a remoting request, mapping its numeric request and response codes to label values.
pub(crate) fn remoting_query(request: i32, response: i32) {
    let rpc = match request {
        codes::GET_ROUTEINFO_BY_TOPIC => "remoting_topic_route",
        codes::GET_BROKER_CLUSTER_INFO => "remoting_clusters",
        codes::GET_ALL_TOPIC_LIST_FROM_NAMESERVER => "remoting_topics",
        _ => "remoting_other",
    };
    let code = match response {
        codes::SUCCESS => "OK",
        codes::TOPIC_NOT_EXIST => "TOPIC_NOT_FOUND",
        _ => "REFUSED",
    };
    metrics::counter!(QUERIES, "rpc" => rpc, "code" => code).increment(1);
}

/// Counts a registration that was rejected because the peer has no broker certificate.
pub(crate) fn unauthenticated_registration() {
    metrics::counter!(REGISTRATIONS, "result" => "rejected_unauthorized").increment(1);
}

pub(crate) fn registration(result: &Result<Accepted, RegisterError>) {
    let result = match result {
        Ok(Accepted::Changed | Accepted::NewTopics) => "changed",
        Ok(Accepted::Renewed) => "renewed",
        Err(RegisterError::OlderTerm { .. } | RegisterError::OtherLeader { .. }) => {
            "rejected_stale_term"
        }
        Err(RegisterError::OlderRevision { .. }) => "rejected_stale_revision",
        Err(
            RegisterError::NameTaken { .. }
            | RegisterError::DuplicateGroup { .. }
            | RegisterError::Replaced(_),
        ) => "rejected_name_taken",
        Err(RegisterError::OtherCluster { .. } | RegisterError::NotMember) => {
            "rejected_other_cluster"
        }
        Err(RegisterError::NeedsTopics) => "needs_topics",
        Err(RegisterError::TooMany(_) | RegisterError::Malformed(_)) => "rejected_invalid",
    };
    metrics::counter!(REGISTRATIONS, "result" => result).increment(1);
}
