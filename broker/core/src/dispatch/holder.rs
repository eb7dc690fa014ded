//! The kinds of consumer for which the leader pops messages.

use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

/// Determines who holds the deliveries of a receive request, and when they end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    /// A simple consumer. Each delivery ends with its invisible time.
    Simple,
    /// A remoting push consumer. Each delivery ends with its invisible time, or when the client shuts down.
    Prefetching,
    /// A gRPC push consumer. The leader renews each delivery while the client is alive.
    Renewed,
    /// The claim with this owner, which is an AMQP link. The leader renews each delivery until the claim
    /// ends. The request can be interrupted. Without a wait, its response is empty only if the whole backlog
    /// has no message for it.
    Claim(String),
}

impl Holder {
    /// Returns whether the leader renews the invisible time of the deliveries.
    pub fn is_renewed(&self) -> bool {
        matches!(self, Self::Renewed | Self::Claim(_))
    }

    /// Returns whether a prefetch window bounds the deliveries. A claim's credit already does that.
    pub(crate) fn has_window(&self) -> bool {
        matches!(self, Self::Prefetching | Self::Renewed)
    }

    /// Returns the owner of the claim, if a claim holds the deliveries.
    pub(crate) fn owner(&self) -> Option<&str> {
        match self {
            Self::Claim(owner) => Some(owner),
            Self::Simple | Self::Prefetching | Self::Renewed => None,
        }
    }

    /// Returns a pop command for `client_id` in which only the fields that describe the holder are set.
    pub(crate) fn new_pop(&self, client_id: &str) -> wire::Pop {
        let renew_client_id = if self.is_renewed() { client_id } else { "" };
        wire::Pop {
            client_id: client_id.to_owned(),
            renew_client_id: renew_client_id.to_owned(),
            prefetches: self.has_window(),
            ..Default::default()
        }
    }
}
