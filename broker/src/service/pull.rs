//! Pulls that a follower answers from its own log, so that a backlog does not travel from the leader to a node that has it.
//!
//! The leader allows that for a moment at a time, and is told afterwards how much was read.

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

/// How long a consumer may keep reading a queue after the leader has allowed it. To ask for each pull takes a third of the
/// time of a consumer that catches up. Offsets that come with these pulls are not committed: the next one has a later offset.
const ALLOWED_FOR: Duration = Duration::from_millis(100);
/// Time limit for the report afterwards. If it is lost, metrics lack these messages.
const REPORTED_WITHIN: Duration = Duration::from_secs(3);

/// A client's address, and [`NotePull::read_by`].
type Reader = (String, (String, u32, i64));

/// The readers that may continue, and the bytes of each message that they have read since.
pub(super) type Unreported = Mutex<HashMap<Reader, Vec<u64>>>;

impl Service {
    /// Like [`Self::call`], but this node answers if it can.
    ///
    /// # Errors
    /// See [`Self::call`].
    pub(crate) async fn pull(&self, caller: &Caller, pull: &Pull) -> Result<Pulled, Refusal> {
        // Not left to `call`: this node reads before it makes one, and makes none for a reader that may continue.
        self.node.allow(&caller.access, pull.subject())?;
        if let Some((pulled, note)) = Box::pin(pull.read_at_follower(&self.node, caller)).await
            && self.is_allowed(caller, note).await
        {
            return Ok(pulled);
        }
        caller.answer.hold(0);
        self.call(caller, pull).await
    }

    /// Whether the consumer may have what this node has read. Asks the leader, unless it has just said so.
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
        // The pull's own answer is not to stay counted.
        let answer = self.node.memory.answer(&caller.client_id, &caller.address);
        let deadline = Instant::now() + ALLOWED_FOR + REPORTED_WITHIN;
        let caller = Caller { answer, deadline, ..caller.clone() };
        raftmq_env::task::spawn(async move {
            tokio::time::sleep(ALLOWED_FOR).await;
            let sizes = service.unreported.lock().remove(&reader).unwrap_or_default();
            if !sizes.is_empty() {
                // The consumer has the messages, whatever the leader says.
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
        assert!(read(1).await.is_none(), "only the leader knows that there is no more");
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
