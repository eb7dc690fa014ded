//! The remoting producers that a failure of the leader would leave without a working address.

use std::sync::Arc;

use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::{Problem, ProblemKind};

/// Counts the connections of such producers to this node.
#[derive(Default)]
pub struct StrandedProducers(Arc<()>);

/// One connection, which counts until this value is dropped.
pub struct StrandedProducer {
    _counted: Arc<()>,
}

impl StrandedProducers {
    /// Counts one more connection.
    pub fn register(&self) -> StrandedProducer {
        StrandedProducer { _counted: self.0.clone() }
    }

    /// Returns the problem of `broker_group`, if any such producer is connected.
    pub(super) fn problem(&self, broker_group: &str) -> Option<Problem> {
        let count = Arc::strong_count(&self.0) - 1;
        (count > 0).then(|| {
            let summary = format!(
                "remoting producers ({count}) know only the leader's address of broker group \
                 {broker_group}, so their sends fail for up to 30 s after that node stops"
            );
            problem::new(ProblemKind::NoFailoverAddress, broker_group, summary)
        })
    }
}
