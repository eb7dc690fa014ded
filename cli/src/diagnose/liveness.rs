//! Detects broker groups that are entirely down. Only name servers remember such a group, so a
//! diagnosis based on the reachable brokers alone would miss it.

use raftmq_proto::raftmq::{ClusterStatusResponse, GroupRoute, MemberStatus, MissingTopic};

use super::{Finding, doctor_command};

/// The broker groups of a cluster, as name servers and admin ports report them.
#[derive(Debug, Default)]
pub struct Topology {
    pub endpoints: Vec<Endpoint>,
    /// The status of each broker group as its nodes report it. Empty if no admin port is reachable.
    pub broker_groups: Vec<ClusterStatusResponse>,
}

/// A bootstrap address from `--endpoint`, with the result of probing it.
#[derive(Debug)]
pub struct Endpoint {
    pub address: String,
    /// The routes that a name server knows, `None` if the server is a broker, or the error if it is
    /// unreachable.
    pub response: Result<Option<Vec<GroupRoute>>, String>,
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

    /// Returns the nodes of all broker groups that an admin port has reported.
    pub fn members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.broker_groups.iter().flat_map(|group| &group.members)
    }

    /// Returns each broker group that is down, once per endpoint that reports it. A group is alive
    /// if it sends heartbeats to at least one name server or responds on an admin port.
    pub fn down_groups(&self) -> impl Iterator<Item = (&str, &Endpoint)> {
        let expired = self.endpoints.iter().flat_map(|endpoint| {
            endpoint.expired_groups.iter().map(move |name| (name.as_str(), endpoint))
        });
        expired.filter(|(name, _)| {
            !self.routes().any(|route| route.group == *name)
                && !self.broker_groups.iter().any(|status| status.group == *name)
        })
    }
}

/// Builds the finding for a broker group that is down.
pub fn down_finding(name: &str, fix: &str) -> Finding {
    let problem =
        format!("broker group {name} has no leader: name servers no longer receive its heartbeats");
    Finding::new(problem, fix)
}

/// Reports a broker group that is down, with `found` (the diagnosis of the reachable broker groups)
/// as evidence. Returns `found` unchanged if no group is down.
pub fn diagnose(topology: &Topology, found: Finding) -> Finding {
    let Some((name, endpoint)) = topology.down_groups().next() else { return found };
    let mut evidence = found.evidence;
    evidence.insert(0, format!("in the other broker groups: {} ({})", found.problem, found.fix));
    Finding { evidence, ..down_finding(name, &doctor_command(&endpoint.address)) }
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
        assert!(found.problem.starts_with("broker group broker-b has no leader"), "{found:?}");
        assert_eq!(found.fix, "raftmq doctor --endpoint ns:8081");
        assert!(found.evidence[0].contains("readers is not behind"), "{found:?}");
        // Another name server still receives its heartbeats.
        let route = GroupRoute { group: "broker-b".to_owned(), ..GroupRoute::default() };
        topology.endpoints.push(name_server(vec![route], Vec::new()));
        assert_eq!(diagnose(&topology, healthy()), healthy());
    }
}
