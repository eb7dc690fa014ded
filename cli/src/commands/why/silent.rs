//! Broker groups that are down. The others do not know them, so all their figures may look well.

use std::collections::BTreeSet;

use raftmq_proto::names;

use super::Cause;

/// What name servers say of broker groups.
#[derive(Debug, Default)]
pub struct Figures {
    /// Broker groups, each with a name server that no longer hears from it.
    pub silent: Vec<(String, String)>,
    /// Those that some name server hears from, or that answer at an admin port.
    pub heard: BTreeSet<String>,
}

/// A broker group that is down comes before what was `found` in the others.
pub fn judge(figures: &Figures, found: Cause) -> Cause {
    let down = figures.silent.iter().find(|(name, _)| !figures.heard.contains(name));
    let Some((name, endpoint)) = down else { return found };
    let mut told = vec![format!("in the other broker groups: {} ({})", found.cause, found.next)];
    told.extend(found.figures);
    Cause {
        cause: format!("broker group {name} has no leader: name servers no longer hear from it"),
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
        // Another name server hears from it.
        figures.heard.insert("broker-b".to_owned());
        assert_eq!(judge(&figures, well()).cause, "readers is not behind");
    }
}
