//! Executes requests of the node itself at a later time, for example after a client has left.

use std::time::Duration;

use tokio::time::Instant;

use super::registry::AnyRequest;
use super::{Service, retry_on_leader};
use crate::request::{BrokerRequest, RequestContext};

impl Service {
    /// Executes `requests` on the leader at `due`, in order and within `timeout` in total. They are
    /// not authorized, and their outcomes are ignored.
    ///
    /// Until then they count as a long poll of `caller`. They are dropped if the caller has reached
    /// that limit, or if the node stops.
    pub fn call_later<C: BrokerRequest>(
        &self,
        caller: &RequestContext,
        due: Instant,
        timeout: Duration,
        requests: Vec<C>,
    ) {
        let erase = |request: C| -> Box<dyn AnyRequest> { Box::new(request) };
        self.call_any_later(caller, due, timeout, requests.into_iter().map(erase).collect());
    }

    fn call_any_later(
        &self,
        caller: &RequestContext,
        due: Instant,
        timeout: Duration,
        requests: Vec<Box<dyn AnyRequest>>,
    ) {
        let Some(permit) = self.try_acquire_long_poll(caller) else { return };
        let node = self.node.clone();
        let calls = async move {
            let _permit = permit;
            tokio::time::sleep_until(due).await;
            let context = RequestContext::internal(&node, timeout);
            for request in requests {
                if let Err(error) = Box::pin(retry_on_leader(&node, &context, &*request)).await {
                    let resources = request.resources();
                    tracing::debug!(%error, ?resources, "a deferred request failed");
                }
            }
        };
        let stop = self.node.stop.clone();
        raftmq_env::task::spawn(async move { stop.run_until_cancelled(calls).await });
    }
}
