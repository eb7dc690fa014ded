//! Proposing entries.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;

use super::RaftHandle;
use crate::commit_log::format::BODY_BYTES_MAX;
use crate::commit_log::format::FRAME_HEADER_BYTES;
use crate::types::Body;
use crate::types::Reply;
use crate::types::TypeConfig;

/// Why a proposal has no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead; nothing was appended. Try again at the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// Leadership was lost on the way: the entry may or may not come to be committed. Try again at
    /// the leader with something that recognizes a repetition.
    #[error("leadership was lost before the outcome was known")]
    Unknown,
    /// Nothing was appended, and trying again does not help.
    #[error("{bytes} bytes do not fit into a log entry, which holds at most {BODY_BYTES_MAX}")]
    TooLarge {
        /// What was proposed.
        bytes: usize,
    },
    /// Nothing was appended: some node could not read it.
    #[error(
        "this needs feature level {needed}, and the group has level {level}: upgrade all its nodes first \
         (`raftmq cluster status`)"
    )]
    NotYet {
        /// The level that brought what was proposed.
        needed: u32,
        /// That of the group.
        level: u32,
    },
    /// The node is ending.
    #[error("this node is stopping: {0}")]
    Stopped(String),
}

impl super::Member {
    /// Counts a proposed entry of `bytes`, and returns whether it fills the open segment.
    fn seals_after(&self, bytes: u64) -> bool {
        let seals =
            self.unsealed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.segment_bytes;
        if seals {
            self.unsealed_bytes.store(0, Ordering::Relaxed);
        }
        seals
    }
}

impl RaftHandle {
    /// Replicates `body` and applies it; returns what applying it answered.
    ///
    /// # Errors
    /// See [`ProposeError`].
    ///
    /// # Cancel safety
    /// A dropped future does not take the proposal back.
    pub async fn propose(&self, body: Bytes) -> Result<Reply, ProposeError> {
        self.submit(body).await?.await
    }

    /// Hands `body` to Raft; entries enter the log in the order of these calls. The returned future
    /// resolves when the entry was applied.
    ///
    /// # Errors
    /// The node is ending, or `body` is too large.
    pub async fn submit(
        &self,
        body: Bytes,
    ) -> Result<impl Future<Output = Result<Reply, ProposeError>> + Send + use<>, ProposeError>
    {
        // Raft cannot refuse what it has accepted: an entry that no frame can hold would end the node.
        if body.len() > BODY_BYTES_MAX {
            return Err(ProposeError::TooLarge { bytes: body.len() });
        }
        // Not told of the commit as well, which would wake a thread of the clients once more for each entry.
        let (responder, applied) = ProgressResponder::<TypeConfig, _>::complete_only();
        let submitted = raftmq_env::time::Instant::now();
        let raft = &self.member.raft;
        let seals = self.member.seals_after((FRAME_HEADER_BYTES + body.len()) as u64);
        raft.client_write_ff(Body::new(body).sealing(seals), Some(responder))
            .await
            .map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Ok(async move {
            match applied.await {
                Ok(Ok(response)) => {
                    let elapsed = submitted.elapsed().as_secs_f64();
                    metrics::histogram!("raftmq_replicate_seconds").record(elapsed);
                    Ok(response.data)
                }
                Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => Err(ProposeError::Unknown),
                Ok(Err(_)) => Err(ProposeError::NotLeader),
                Err(_) => Err(ProposeError::Stopped("raft has ended".to_owned())),
            }
        })
    }

    /// Refuses to write what came with the feature level `needed` before the group has that.
    ///
    /// # Errors
    /// [`ProposeError::NotYet`].
    pub fn require_feature_level(&self, needed: u32) -> Result<(), ProposeError> {
        // Every group has level 1, so most commands do not need to read the membership.
        if needed <= 1 {
            return Ok(());
        }
        let level = self.feature_level();
        if needed <= level { Ok(()) } else { Err(ProposeError::NotYet { needed, level }) }
    }
}
