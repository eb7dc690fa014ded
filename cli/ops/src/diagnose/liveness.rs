//! Detects broker groups that are entirely down, which a diagnosis of the reachable ones would miss.
//! Brokers and name servers both remember them, and a user may have access to only one of the two.

use raftmq_client::{ConnectError, RpcError};
use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::{
    ClusterStatusResponse, GroupRoute, MemberStatus, MissingBrokerGroup, MissingTopic,
};
use raftmq_proto::route::broker_group_of;

use super::{Finding, doctor_command};

/// The broker groups of a cluster, as name servers and admin ports report them.
#[derive(Debug, Default)]
pub struct Topology {
    pub endpoints: Vec<Endpoint>,
    /// The status of each broker group as its nodes report it. Empty if no admin port is reachable.
    pub broker_groups: Vec<ClusterStatusResponse>,
    /// The broker groups that the reachable nodes know, but whose status is unavailable.
    pub missing: Vec<MissingBrokerGroup>,
}

/// A bootstrap address from `--endpoint`, with the result of probing it.
#[derive(Debug)]
pub struct Endpoint {
    pub address: String,
    /// The routes that a name server knows, `None` if the server is a broker, or the error if it is
    /// unreachable.
    pub response: Result<Option<Vec<GroupRoute>>, RpcError>,
    /// The broker groups whose heartbeats this name server no longer receives.
    pub expired_groups: Vec<String>,
    /// The topics that clients recently asked this name server for and that do not exist.
    pub missing_topics: Vec<MissingTopic>,
}

impl Topology {
    /// Returns the routes of all reachable name servers.
    pub fn routes(&self) -> impl Iterator<Item = &GroupRoute> {
        self.endpoints.iter().flat_map(|endpoint| endpoint.response.iter().flatten().flatten())
    }

    /// Returns whether findings may contain topic names from name servers, which do not filter
    /// them. Reading the status of a broker group proves the `Get` permission on the cluster.
    pub fn may_name_topics(&self) -> bool {
        !self.broker_groups.is_empty()
    }

    /// Returns the nodes of all broker groups that an admin port has reported.
    pub fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.broker_groups.iter().flat_map(|group| &group.members)
    }

    /// Returns the broker groups whose status is unavailable, and those that send no heartbeats to
    /// any name server and do not respond on an admin port.
    pub fn down_groups(&self) -> Vec<MissingBrokerGroup> {
        let mut down = self.missing.clone();
        for name in self.endpoints.iter().flat_map(|endpoint| &endpoint.expired_groups) {
            if !self.routes().any(|route| route.broker_group == *name)
                && !self.broker_groups.iter().any(|status| status.broker_group == *name)
            {
                let reason = "name servers no longer receive its heartbeats".to_owned();
                down.retain(|known| known.name != *name);
                down.push(MissingBrokerGroup { name: name.clone(), reason });
            }
        }
        down
    }

    /// Returns whether the broker with this name is no longer a member, according to a broker group
    /// that has a leader. Routes list a removed node until the leader's next registration.
    pub fn has_removed(&self, broker: &str) -> bool {
        self.broker_groups.iter().any(|broker_group| {
            broker_group.broker_group == broker_group_of(broker)
                && broker_group.leader().is_some()
                && !broker_group.members.iter().any(|member| member.broker_name == broker)
        })
    }
}

/// Returns the cause of `error`. A connection error omits the address, because the callers store it separately.
pub fn cause(error: &RpcError) -> ConnectError {
    match error {
        RpcError::Connect { cause, .. } => cause.clone(),
        error => ConnectError::Unreachable(error.to_string()),
    }
}

/// Reports a broker group that is down, with `found` (the diagnosis of the reachable broker groups)
/// as evidence. Returns `found` unchanged if no broker group is down.
pub fn diagnose(topology: &Topology, found: Finding) -> Finding {
    let Some(down) = topology.down_groups().into_iter().next() else { return found };
    let mut evidence = found.evidence;
    evidence.insert(0, format!("in the other broker groups: {} ({})", found.problem, found.fix));
    let endpoint = topology.endpoints.iter().find(|endpoint| endpoint.response.is_ok());
    let fix = endpoint.map_or("raftmq doctor".to_owned(), |found| doctor_command(&found.address));
    let problem = problem::broker_group_down(&down.name, &down.reason).summary;
    Finding { evidence, ..Finding::new(problem, fix) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_group_without_heartbeats_is_the_cause() {
        let healthy = || Finding::new("readers is not behind", "raftmq group describe readers");
        let name_server = |routes, expired_groups| Endpoint {
            address: "ns:8081".to_owned(),
            response: Ok(Some(routes)),
            expired_groups,
            missing_topics: Vec::new(),
        };
        let mut topology = Topology::default();
        topology.endpoints.push(name_server(Vec::new(), vec!["broker-b".to_owned()]));
        let found = diagnose(&topology, healthy());
        assert!(found.problem.starts_with("broker group broker-b is unavailable"), "{found:?}");
        assert_eq!(found.fix, "raftmq doctor --endpoint ns:8081");
        assert!(found.evidence[0].contains("readers is not behind"), "{found:?}");
        // Another name server still receives its heartbeats.
        let route = GroupRoute { broker_group: "broker-b".to_owned(), ..GroupRoute::default() };
        topology.endpoints.push(name_server(vec![route], Vec::new()));
        assert_eq!(diagnose(&topology, healthy()), healthy());
    }
}
