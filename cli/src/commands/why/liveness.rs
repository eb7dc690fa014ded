//! Detects broker groups that are entirely down. Other broker groups do not know about them, so
//! every other observation may appear healthy.

use std::collections::BTreeSet;

use raftmq_proto::names;

use super::Diagnosis;

/// The liveness of broker groups, as reported by name servers.
#[derive(Debug, Default)]
pub struct Observations {
    /// Pairs of a broker group and a name server that no longer receives its heartbeats.
    pub expired: Vec<(String, String)>,
    /// Broker groups that send heartbeats to at least one name server, or respond on an admin port.
    pub alive: BTreeSet<String>,
}

/// Reports a broker group that is down, if there is one. Otherwise returns `found`, the diagnosis
/// for the other groups.
pub fn diagnose(observations: &Observations, found: Diagnosis) -> Diagnosis {
    let down = observations.expired.iter().find(|(name, _)| !observations.alive.contains(name));
    let Some((name, endpoint)) = down else { return found };
    let mut evidence =
        vec![format!("in the other broker groups: {} ({})", found.cause, found.next)];
    evidence.extend(found.figures);
    Diagnosis {
        cause: format!(
            "broker group {name} has no leader: name servers no longer receive its heartbeats"
        ),
        next: format!("raftmq doctor --endpoint {}", names::shell_quote(endpoint)),
        figures: evidence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy() -> Diagnosis {
        Diagnosis {
            cause: "readers is not behind".to_owned(),
            next: "raftmq group describe readers".to_owned(),
            figures: Vec::new(),
        }
    }

    #[test]
    fn broker_group_without_heartbeats_is_the_cause() {
        let expired = vec![("broker-b".to_owned(), "ns:8081".to_owned())];
        let mut observations = Observations { expired, alive: BTreeSet::new() };
        let found = diagnose(&observations, healthy());
        assert!(found.cause.starts_with("broker group broker-b has no leader"), "{found:?}");
        assert_eq!(found.next, "raftmq doctor --endpoint ns:8081");
        assert!(found.figures[0].contains("readers is not behind"), "{found:?}");
        // Another name server still receives its heartbeats.
        observations.alive.insert("broker-b".to_owned());
        assert_eq!(diagnose(&observations, healthy()).cause, "readers is not behind");
    }
}
