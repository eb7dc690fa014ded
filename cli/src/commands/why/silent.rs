//! Detects broker groups that are entirely down. Other broker groups do not know about them, so
//! every other observation may appear healthy.

use std::collections::BTreeSet;

use raftmq_proto::names;

use super::Cause;

/// The liveness of broker groups, as reported by name servers.
#[derive(Debug, Default)]
pub struct Figures {
    /// Pairs of a broker group and a name server that no longer receives its heartbeats.
    pub silent: Vec<(String, String)>,
    /// Broker groups that send heartbeats to at least one name server, or respond on an admin port.
    pub heard: BTreeSet<String>,
}

/// Reports a broker group that is down, if there is one. Otherwise returns `found`, the diagnosis
/// for the other groups.
pub fn judge(figures: &Figures, found: Cause) -> Cause {
    let down = figures.silent.iter().find(|(name, _)| !figures.heard.contains(name));
    let Some((name, endpoint)) = down else { return found };
    let mut told = vec![format!("in the other broker groups: {} ({})", found.cause, found.next)];
    told.extend(found.figures);
    Cause {
        cause: format!(
            "broker group {name} has no leader: name servers no longer receive its heartbeats"
        ),
        next: format!("raftmq doctor --endpoint {}", names::quoted(endpoint)),
        figures: told,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn well() -> Cause {
        Cause {
            cause: "readers is not behind".to_owned(),
            next: "raftmq group describe readers".to_owned(),
            figures: Vec::new(),
        }
    }

    #[test]
    fn a_broker_group_that_nobody_hears_from_is_the_cause() {
        let silent = vec![("broker-b".to_owned(), "ns:8081".to_owned())];
        let mut figures = Figures { silent, heard: BTreeSet::new() };
        let found = judge(&figures, well());
        assert!(found.cause.starts_with("broker group broker-b has no leader"), "{found:?}");
        assert_eq!(found.next, "raftmq doctor --endpoint ns:8081");
        assert!(found.figures[0].contains("readers is not behind"), "{found:?}");
        // Another name server still receives its heartbeats.
        figures.heard.insert("broker-b".to_owned());
        assert_eq!(judge(&figures, well()).cause, "readers is not behind");
    }
}
