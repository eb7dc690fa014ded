//! Follower reads for pulls: a follower serves a backlog from its local log instead of fetching it
//! from the leader.
//!
//! The leader grants each reader a short lease, after which the follower reports how much was read.

use std::collections::HashMap;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use tokio::time::Instant;

use super::Service;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Refusal;
use crate::consume::NotePull;
use crate::consume::Pull;
use crate::consume::Pulled;

/// The duration of a read lease. Checking with the leader on every pull would cost a catching-up
/// consumer a third of its time. Offsets carried by pulls under a lease are not committed, because
/// the next pull carries a later offset.
const ALLOWED_FOR: Duration = Duration::from_millis(100);
/// The timeout for the report at the end of a lease. If the report is lost, the metrics undercount.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// The key of a lease: the client's address and [`NotePull::read_by`].
type Reader = (String, (String, u32, i64));

/// The readers that hold a lease, with the sizes of the messages that they have read but not yet
/// reported.
pub(super) type Unreported = Mutex<HashMap<Reader, Vec<u64>>>;

impl Service {
    /// Serves a pull from this follower's log if possible, and otherwise through [`Self::call`].
    ///
    /// # Errors
    /// See [`Self::call`].
    pub(crate) async fn pull(&self, caller: &Caller, pull: &Pull) -> Result<Pulled, Refusal> {
        // Authorize here, because the local read happens before any request to the leader, and a
        // reader with a lease makes no such request.
        self.node.allow(&caller.access, pull.subject())?;
        if let Some((pulled, note)) = Box::pin(pull.read_at_follower(&self.node, caller)).await
            && self.is_allowed(caller, note).await
        {
            return Ok(pulled);
        }
        caller.answer.hold(0);
        self.call(caller, pull).await
    }

    /// Returns whether the locally read messages may be delivered. Requests a lease from the leader
    /// unless the reader holds one.
    async fn is_allowed(&self, caller: &Caller, note: NotePull) -> bool {
        let reader = (caller.address.clone(), note.read_by());
        if let Some(sizes) = self.unreported.lock().get_mut(&reader) {
            sizes.extend(note.sizes);
            return true;
        }
        if self.call(caller, &note).await != Ok(true) {
            return false;
        }
        self.unreported.lock().entry(reader.clone()).or_default();
        let service = self.clone();
        // Use a new permit, so that the report does not keep the pull's response charged.
        let answer = self.node.memory.answer(&caller.client_id, &caller.address);
        let deadline = Instant::now() + ALLOWED_FOR + REPORTED_WITHIN;
        let caller = Caller { answer, deadline, ..caller.clone() };
        raftmq_env::task::spawn(async move {
            tokio::time::sleep(ALLOWED_FOR).await;
            let sizes = service.unreported.lock().remove(&reader).unwrap_or_default();
            if !sizes.is_empty() {
                // The consumer already has the messages, so the result does not matter.
                let _ = service.call(&caller, &note.with_further(sizes)).await;
            }
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use raftmq_raft_store::Leadership;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::consume::fill;
    use crate::consume::make_anew;
    use crate::node::Node;
    use crate::state::command::NewMessage;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_leader_counts_all_that_a_follower_read_and_can_stop_it() {
        let (node, raft, _directory) = assemble_alone().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..Default::default() };
        fill(&node, false, (0..33).map(message).collect()).await;
        let known = Leadership::Remote { term: 1, node_id: 2, peer_address: String::new() };
        let (_leaders, leadership) = tokio::sync::watch::channel(known);
        let (follower, caller) = (Node { leadership, ..node.clone() }, Caller::for_test(&node));
        let read = async |offset| {
            let pull = Pull::for_test(offset, Duration::ZERO);
            let (pulled, note) = pull.read_at_follower(&follower, &caller).await?;
            assert_eq!((pulled.messages.len(), pulled.next_offset), (32, 32));
            Some(note)
        };
        assert!(read(1).await.is_none(), "only the leader can confirm the end of the queue");
        let (service, late) = (Service::new(node.clone()), read(0).await.unwrap());
        for _ in 0..3 {
            assert!(service.is_allowed(&caller, read(0).await.unwrap()).await);
        }
        let reported = async {
            while node.traffic.given() < 96 || !service.unreported.lock().is_empty() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), reported).await.unwrap();
        assert_eq!(node.traffic.given(), 96);
        make_anew(&node, vec![NewMessage::default()]).await;
        assert!(!service.is_allowed(&caller, late).await);
        raft.shutdown().await;
    }
}
