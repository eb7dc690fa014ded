//! The promotion of a standby, in which a new group continues the log of a lost one in place.
//!
//! The new group has another id, so the two never exchange entries or votes. Each node takes its step
//! ([`Kind`]) by stopping Raft, recording the step in the file `succession`, and restarting. The start
//! performs the step, and can repeat it after a crash:
//!
//! ```text
//!   standby, on command ───────────► LEAD ────► only voter of the new group
//!   standby, sees the successor ───► FOLLOW ──► keeps its log, and joins
//!   other node, sees the successor ► STOP ── on command ─► DISCARD ─► REJOIN ─► joins empty
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use bytes::Bytes;
use openraft::EntryPayload;
use prost::Message;
use raftmq_env::fs;
use raftmq_proto::raftmq::succession_step::Kind;
use raftmq_proto::raftmq::{NodeStatusResponse, Succession, SuccessionStep};

use super::bootstrap::LEADER_CONTACT_TIMEOUT;
use super::{ChangeError, Member};
use crate::clock::Time;
use crate::commit_log::format::FrameKind;
use crate::commit_log::{CommitLog, Identity, VoteRecord};
use crate::config::RaftConfig;
use crate::group_id::new_group_id;
use crate::segments::Sources;
use crate::snapshot::SnapshotDirectory;
use crate::state::group_file;
use crate::types::{self, Body, Membership, Node};
use crate::{files, offline, sites};

const FILE_NAME: &str = "succession";

fn load(directory: &Path) -> io::Result<SuccessionStep> {
    let path = directory.join(FILE_NAME);
    let step = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SuccessionStep::default()),
        read => read.and_then(|bytes| Ok(SuccessionStep::decode(&bytes[..])?)),
    };
    step.map_err(|error| files::with_path(&path, error))
}

fn store(directory: &Path, step: &SuccessionStep) -> io::Result<()> {
    let part = directory.join(FILE_NAME).with_extension("part");
    files::write_durably(&part, &step.encode_to_vec())?;
    fs::rename(part, directory.join(FILE_NAME))?;
    fs::File::open(directory)?.sync_all()
}

/// Deletes the record of a step that is complete.
pub(super) fn finish(directory: &Path) -> io::Result<()> {
    files::remove_file_if_exists(&directory.join(FILE_NAME))?;
    fs::File::open(directory)?.sync_all()
}

/// Returns the recorded step, after performing the part that precedes the opening of the log.
pub(super) fn begin_start(directory: &Path) -> io::Result<SuccessionStep> {
    let mut step = load(directory)?;
    if step.kind() == Kind::Discard {
        for name in offline::REPLACED {
            files::remove_if_exists(&directory.join(name))?;
        }
        // The deletions must be durable before the step that ends them.
        fs::File::open(directory)?.sync_all()?;
        step.set_kind(Kind::Rejoin);
        store(directory, &step)?;
    }
    Ok(step)
}

/// Performs the part of `step` that changes the open log. Returns the step that remains.
pub(super) async fn complete_start(
    config: &RaftConfig,
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
    step: SuccessionStep,
) -> io::Result<SuccessionStep> {
    let succession = step.succession.clone().unwrap_or_default();
    let identity = log.identity();
    let is_involved =
        [succession.predecessor_id, succession.broker_group_id].contains(&identity.group_id);
    match step.kind() {
        Kind::Unspecified | Kind::Discard => return Ok(step),
        Kind::Stop if identity.group_id == succession.predecessor_id => return Ok(step),
        Kind::Rejoin if !identity.is_member => return Ok(step),
        Kind::Lead | Kind::Follow if is_involved => {
            let is_leader = step.kind() == Kind::Lead;
            // The inherited memberships list the old volume, and must not make the node a member.
            let volume_id = if is_leader { identity.volume_id } else { rand::random() };
            let identity = Identity {
                group_id: succession.broker_group_id,
                volume_id,
                is_member: is_leader,
                has_peers: !is_leader,
                // An empty last segment starts at the next index.
                inherited_before: log.next_index() + 1,
                ..identity
            };
            log.store_identity(identity).await?;
            // A snapshot would carry the old id to the nodes that install it.
            snapshots.remove_all()?;
            for state_dir in group_file::live_state_dirs(&config.directory.join("state")) {
                group_file::write(&state_dir, identity.group_id)?;
            }
            if is_leader {
                append_first_entries(config, log, succession, step.commands).await?;
            } else if let Some(vote) = log.vote() {
                // The new group may elect another leader in the same term.
                log.store_vote(VoteRecord { committed: false, ..vote }).await?;
            }
        }
        // The node has joined, or an operator has replaced its data.
        Kind::Lead | Kind::Follow | Kind::Stop | Kind::Rejoin => (),
    }
    finish(&config.directory)?;
    Ok(SuccessionStep::default())
}

/// Appends the entries that follow the fork, as far as the log lacks them: `commands`, and a membership of
/// this node alone. Its election commits them together with every entry of the predecessor.
async fn append_first_entries(
    config: &RaftConfig,
    log: &CommitLog,
    succession: Succession,
    commands: Bytes,
) -> io::Result<()> {
    let fork = succession.fork.unwrap_or_default();
    let node_id = config.node_id;
    let term = log.vote().map_or(0, |vote| vote.term).max(fork.term) + 1;
    log.store_vote(VoteRecord { term, node_id, committed: false }).await?;
    let node = Node { succession: Some(succession), ..config.local_node(log.identity()) };
    let membership =
        Membership::new(vec![BTreeSet::from([node_id])], BTreeMap::from([(node_id, node)]));
    let payloads = [
        EntryPayload::Normal(Body::Proposal { parts: vec![commands], seals: false }),
        EntryPayload::Membership(membership.map_err(io::Error::other)?),
    ];
    for (index, payload) in (fork.index + 1..).zip(payloads) {
        if index == log.next_index() {
            let entry = types::Entry { log_id: types::log_id(fork.term, index), payload };
            log.append(vec![types::entry_to_frame(&entry)], |_| ()).await?;
        }
    }
    log.flush().await
}

impl Member {
    /// Returns the promotion that has created this group, if any.
    pub fn succession(&self) -> Option<Succession> {
        let metrics = self.server_metrics();
        sites::succession(metrics.membership_config.membership(), self.broker_group_id())
    }

    /// Returns the promotion that has replaced this group. The node then takes no part in any group.
    pub fn successor(&self) -> Option<&Succession> {
        self.step.succession.as_ref().filter(|_| self.step.kind() == Kind::Stop)
    }

    /// Returns the promotion whose group this node must join, because it has discarded its data.
    pub(super) fn awaited_successor(&self) -> Option<&Succession> {
        self.step.succession.as_ref().filter(|_| self.step.kind() == Kind::Rejoin)
    }

    /// Returns whether this node is known to be still copying data that a promotion needs.
    pub(super) fn lacks_data(&self) -> bool {
        self.is_installing() || self.segments.is_known_to_fetch() || self.is_quarantined()
    }

    /// Returns the time of the last entry in the log. A node that has restarted without a leader does not
    /// know which entries are committed, and has applied only the entries of its checkpoint.
    pub async fn last_entry_time(&self) -> Time {
        for index in (self.applied().index() + 1..self.log.next_index()).rev() {
            let frames = self.segments.fetch(index..index + 1, 0, Sources::NoPeers).await;
            let frame = frames.ok().and_then(|frames| frames.into_iter().next());
            if let Some((frame, _)) = frame.filter(|(frame, _)| frame.kind == FrameKind::Normal) {
                return self.replica.lock().await.machine.entry_time(&frame.body);
            }
        }
        self.replica.lock().await.machine.applied_time()
    }

    /// Makes this standby node the only voter of a new group, whose first entry has the body `commands`.
    /// That takes effect with the restart that [`Self::failed`] requests.
    ///
    /// # Errors
    /// Fails unless this node is a complete standby of the group `group_id`, and has no leader.
    pub async fn promote(&self, group_id: u64, commands: Bytes) -> Result<Succession, ChangeError> {
        // The site may have been lost a moment ago.
        let last_contact = *self.last_leader_contact.lock();
        if let Some(contact) = last_contact {
            tokio::time::sleep(LEADER_CONTACT_TIMEOUT.saturating_sub(contact.elapsed())).await;
        }
        let config = &self.config;
        let metrics = self.server_metrics();
        let obstacle = if group_id != self.broker_group_id() || !self.is_member() {
            Some("is not a member of that broker group")
        } else if !sites::may_succeed(metrics.membership_config.membership(), &config.site) {
            Some(
                "is in the active site; after the loss of a quorum there, run `raftmq cluster recover`",
            )
        } else if self.has_leader_contact() {
            Some("still has a leader; run `raftmq site switch`, which loses nothing")
        } else if self.lacks_data() {
            Some(
                "has not copied all data; stop it, and run `raftmq cluster recover` on what it has",
            )
        } else {
            None
        };
        if let Some(obstacle) = obstacle {
            let text = format!("node {} of {} {obstacle}", config.node_id, config.group);
            return Err(ChangeError::Rejected(text));
        }
        let step = || SuccessionStep {
            kind: Kind::Lead.into(),
            succession: Some(Succession {
                // The larger id marks the newer group, whatever the clocks say.
                broker_group_id: new_group_id().max((group_id | 1).saturating_add(1)),
                predecessor_id: group_id,
                fork: self.log.last(),
                committed_index: self.applied().index(),
                site: config.site.clone(),
                peer_address: config.local_peer_address(),
            }),
            commands,
        };
        self.restart_with(step).await
    }

    /// Deletes the data of the replaced group `group_id` with the restart that [`Self::failed`] requests. The
    /// node then joins the successor.
    ///
    /// # Errors
    /// Fails unless this node has stopped because that group was replaced.
    pub async fn rejoin_successor(&self, group_id: u64) -> Result<Succession, ChangeError> {
        if self.successor().is_none_or(|successor| successor.predecessor_id != group_id) {
            return Err(ChangeError::Rejected(format!(
                "node {} of {} knows no successor of broker group {group_id:016x}, and keeps its data",
                self.config.node_id, self.config.group
            )));
        }
        self.restart_with(|| SuccessionStep { kind: Kind::Discard.into(), ..self.step.clone() })
            .await
    }

    /// Returns the successor of this group, if one of `statuses` names it.
    pub(super) fn find_successor<'a>(
        &self,
        statuses: impl Iterator<Item = &'a NodeStatusResponse>,
    ) -> Option<Succession> {
        let mut known =
            statuses.flat_map(|status| status.succession.iter().chain(&status.successor));
        known.find(|known| known.predecessor_id == self.broker_group_id()).cloned()
    }

    /// Leaves this group, which `successor` has replaced, with the restart that [`Self::failed`] requests.
    pub async fn obey_successor(&self, successor: Succession) {
        if successor.predecessor_id != self.broker_group_id() || self.successor().is_some() {
            return;
        }
        let metrics = self.server_metrics();
        let membership = metrics.membership_config.membership();
        let step = || {
            let is_active = membership.voter_ids().next().is_some()
                && !sites::may_succeed(membership, &self.config.site);
            let kind = if is_active || self.log.last() > successor.fork {
                Kind::Stop
            } else if self.is_installing() || self.log.last().is_none() {
                Kind::Discard
            } else {
                Kind::Follow
            };
            SuccessionStep { kind: kind.into(), succession: Some(successor), ..Default::default() }
        };
        if let Err(error) = self.restart_with(step).await {
            tracing::debug!(%error, "did not record the successor");
        }
    }

    /// Stops Raft, records the step that its final log leads to, and requests a restart.
    async fn restart_with(
        &self,
        step: impl FnOnce() -> SuccessionStep,
    ) -> Result<Succession, ChangeError> {
        let mut is_restarting = self.is_restarting.lock().await;
        if *is_restarting {
            return Err(ChangeError::Busy);
        }
        self.stop().await;
        let step = step();
        store(&self.config.directory, &step)
            .map_err(|error| ChangeError::Raft(error.to_string()))?;
        *is_restarting = true;
        let kind = step.kind().as_str_name();
        let succession = step.succession.unwrap_or_default();
        tracing::warn!(
            target: "audit",
            step = kind,
            site = succession.site,
            broker_group_id = format!("{:016x}", succession.broker_group_id),
            fork_index = succession.fork.unwrap_or_default().index,
            "a promotion replaces this broker group; restarting the node"
        );
        Ok(succession)
    }
}
