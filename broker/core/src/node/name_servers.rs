//! The resolved addresses of the name servers, and the progress of the registration with each.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;

use super::Node;

/// The timeout for a request to a name server.
pub(crate) const NAME_SERVER_TIMEOUT: Duration = Duration::from_secs(1);

/// The last attempt to register with each name server, by `host:port`. `tasks::registrar` writes it.
pub(crate) type NameServers = watch::Sender<BTreeMap<String, Attempt>>;

/// The outcome of an attempt to register the route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// The name server has the route of this revision (`State::revision`).
    Accepted(u64),
    /// The name server is down or has rejected the route of this revision.
    Failed(u64),
    /// The name server does not respond, so changes do not wait for it.
    TimedOut,
    /// The name server has the route of a broker group with the same ID at other addresses.
    Duplicate,
}

impl Node {
    /// Returns the sorted `host:port` of each name server. The list is empty until the configured
    /// host names have been resolved.
    pub fn name_servers(&self) -> Vec<String> {
        self.name_servers.borrow().keys().cloned().collect()
    }

    /// Returns whether a name server has rejected this leader because its broker group is also
    /// running elsewhere. It must then call no other broker group.
    pub fn is_duplicate(&self) -> bool {
        self.name_servers.borrow().values().any(|attempt| *attempt == Attempt::Duplicate)
    }

    /// Waits for at most `timeout` until the reachable name servers have this leader's current
    /// route. Returns the addresses of those that lack it.
    pub fn wait_for_registration(&self, timeout: Duration) -> BoxFuture<'_, Vec<String>> {
        let current = self.state.read().revision;
        Box::pin(async move {
            let is_settled = |attempt: &Attempt| match *attempt {
                Attempt::Accepted(revision) | Attempt::Failed(revision) => revision >= current,
                Attempt::TimedOut | Attempt::Duplicate => true,
            };
            let mut attempts = self.name_servers.subscribe();
            let settled = attempts.wait_for(|attempts| attempts.values().all(is_settled));
            drop(tokio::time::timeout(timeout, settled).await);
            let mut missing = attempts.borrow().clone();
            missing.retain(|_, attempt| !matches!(*attempt, Attempt::Accepted(revision) if revision >= current));
            missing.into_keys().collect()
        })
    }
}
