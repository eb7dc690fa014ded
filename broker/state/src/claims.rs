//! The claims of clients on names and deliveries (`DESIGN.md#claims`).
//!
//! Each claim belongs to a *lease*, which a node renews at the leader. The claim with the number 0
//! stands for the lease itself.
//!
//! # Invariants
//!
//! - A name with an exclusive claim has no other claim.
//! - An ephemeral topic or consumer group exists only while it has a claim.
//! - A message group is assigned only to a stored claim.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};
use raftmq_proto::raftmq::{Claim, ClaimId, GroupRecord};

use crate::State;
use crate::command::key_hash;
use crate::consumer_state::remove_from_index;

/// The lowest ID of an ephemeral topic or consumer group. These IDs wrap around.
pub const FIRST_EPHEMERAL_ID: u32 = 1 << 31;
/// The owner in a claim is the key of its client, this separator and a unique suffix.
pub const OWNER_SEPARATOR: &str = "#claim-";

/// The number of assigned message groups at which a new assignment replaces the claim's oldest one.
const ASSIGNMENTS_MAX: usize = 200_000;
/// The number of message groups that a claim keeps even at that limit.
const ASSIGNMENTS_PER_CLAIM_MIN: usize = 16;

/// A message group in a subscription: the consumer group, the topic and the hash of the message group.
pub(crate) type MessageGroup = (GroupTopic, u64);

/// The field of a claim that holds a name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Field {
    Client,
    Topic,
    Group,
    Owner,
}

impl Field {
    const ALL: [Self; 4] = [Self::Client, Self::Topic, Self::Group, Self::Owner];

    fn of(self, claim: &Claim) -> &str {
        match self {
            Self::Client => &claim.client_key,
            Self::Topic => &claim.topic,
            Self::Group => &claim.group,
            Self::Owner => &claim.owner,
        }
    }
}

/// All claims of a broker group.
#[derive(Debug, Default)]
pub struct Claims {
    by_id: BTreeMap<ClaimId, Claim>,
    /// The claims on each name, indexed by [`Field`].
    by_name: [BTreeMap<String, BTreeSet<ClaimId>>; 4],
    /// The claim that gets the messages of each message group, and the nonce of the pop that assigned it.
    assignees: BTreeMap<MessageGroup, (ClaimId, u64)>,
    /// The message groups of each claim, with those nonces.
    assignments: BTreeMap<ClaimId, BTreeSet<(u64, MessageGroup)>>,
    /// The ID that was last assigned to an ephemeral topic or consumer group.
    pub(crate) last_ephemeral_id: u32,
}

impl Claims {
    /// Returns the number of claims, including the leases.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the claim with this ID.
    pub fn get(&self, id: ClaimId) -> Option<&Claim> {
        self.by_id.get(&id)
    }

    /// Returns the claim that stands for a lease, unless the lease has expired.
    pub fn lease(&self, lease_id: u64) -> Option<&Claim> {
        self.get(ClaimId { lease_id, number: 0 })
    }

    /// Iterates over the claims of a lease, starting with the lease itself.
    pub fn of_lease(&self, lease_id: u64) -> impl Iterator<Item = &Claim> {
        let id = |number| ClaimId { lease_id, number };
        self.by_id.range(id(0)..=id(u64::MAX)).map(|(_, claim)| claim)
    }

    /// Iterates over the leases that have a claim, even if they have expired.
    pub fn lease_ids(&self) -> impl Iterator<Item = u64> {
        let first_from =
            |lease_id| Some(self.by_id.range(ClaimId { lease_id, number: 0 }..).next()?.0.lease_id);
        std::iter::successors(first_from(0), move |last| first_from(last.checked_add(1)?))
    }

    /// Returns whether a claim keeps the deliveries of `owner` in flight.
    pub fn has_owner(&self, owner: &str) -> bool {
        self.first(Field::Owner, owner).is_some()
    }

    /// Returns the owner of the claim to which a message group is assigned.
    pub fn assignee(&self, ids: GroupTopic, message_group_hash: u64) -> Option<&str> {
        let (id, _) = self.assignees.get(&(ids, message_group_hash))?;
        Some(&self.by_id.get(id)?.owner)
    }

    /// Returns whether any message group is assigned to the claim of `owner`.
    pub fn has_message_groups(&self, owner: &str) -> bool {
        self.first(Field::Owner, owner).is_some_and(|id| self.assignments.contains_key(&id))
    }

    /// Iterates over the message groups of a claim, starting with the oldest assignment.
    pub(crate) fn message_groups(&self, id: ClaimId) -> impl Iterator<Item = MessageGroup> {
        self.assignments.get(&id).into_iter().flatten().map(|(_, message_group)| *message_group)
    }

    /// Returns the message group that a claim must give up for a new one, if there is no room.
    pub(crate) fn evicted_message_group(&self, id: ClaimId) -> Option<MessageGroup> {
        let is_full = self.assignees.len() >= ASSIGNMENTS_MAX
            && self.assignments.get(&id)?.len() >= ASSIGNMENTS_PER_CLAIM_MIN;
        if is_full { self.message_groups(id).next() } else { None }
    }

    /// Returns the nonce of the pop that has assigned a message group.
    pub(crate) fn assignment_nonce(&self, message_group: MessageGroup) -> Option<u64> {
        self.assignees.get(&message_group).map(|(_, nonce)| *nonce)
    }

    pub(crate) fn assign(&mut self, message_group: MessageGroup, id: ClaimId, nonce: u64) {
        self.assignees.insert(message_group, (id, nonce));
        self.assignments.entry(id).or_default().insert((nonce, message_group));
    }

    pub(crate) fn unassign(&mut self, message_group: MessageGroup) {
        if let Some((id, nonce)) = self.assignees.remove(&message_group) {
            remove_from_index(&mut self.assignments, &id, &(nonce, message_group));
        }
    }

    pub(crate) fn first(&self, field: Field, name: &str) -> Option<ClaimId> {
        self.by_name[field as usize].get(name)?.first().copied()
    }

    /// Returns a stored claim that excludes `claim`.
    pub(crate) fn conflict(&self, claim: &Claim) -> Option<ClaimId> {
        let mut others =
            Field::ALL.into_iter().filter_map(|field| self.first(field, field.of(claim)));
        others.find(|other| claim.is_exclusive || self.by_id[other].is_exclusive)
    }

    pub(crate) fn insert(&mut self, claim: Claim) {
        assert_eq!(
            self.conflict(&claim),
            None,
            "an exclusive claim must be the only claim on its names"
        );
        let id = claim.id.unwrap_or_default();
        for field in Field::ALL.into_iter().filter(|field| !field.of(&claim).is_empty()) {
            self.by_name[field as usize].entry(field.of(&claim).to_owned()).or_default().insert(id);
        }
        self.by_id.insert(id, claim);
    }

    pub(crate) fn remove(&mut self, id: ClaimId) -> Option<Claim> {
        let claim = self.by_id.remove(&id)?;
        for field in Field::ALL {
            let index = &mut self.by_name[field as usize];
            let Some(ids) = index.get_mut(field.of(&claim)) else { continue };
            ids.remove(&id);
            if ids.is_empty() {
                index.remove(field.of(&claim));
            }
        }
        Some(claim)
    }
}

impl State {
    /// Returns the lease of the broadcasting client that receives through an ephemeral consumer group.
    pub fn member_lease(&self, group_id: GroupId) -> Option<&Claim> {
        if group_id.get() < FIRST_EPHEMERAL_ID {
            return None;
        }
        let lease = self.claims.lease(key_hash(&self.groups.get(&group_id)?.name))?;
        (!lease.member_of.is_empty()).then_some(lease)
    }

    /// Returns whether a consumer group belongs to a broadcasting client that has fallen silent.
    pub fn is_dormant(&self, group_id: GroupId) -> bool {
        self.member_lease(group_id).is_some_and(|lease| lease.dormant_since_ms > 0)
    }

    /// Returns the subscriptions of the dormant broadcasting clients to a topic.
    pub fn dormant_subscriptions(&self, topic_id: TopicId) -> impl Iterator<Item = GroupTopic> {
        self.consumer_states.ids_for_topic(topic_id).filter(|ids| self.is_dormant(ids.group))
    }

    /// Returns the consumer group that owns the dead letters of `group_id`. For a broadcasting client, that is
    /// the group of which it is a member.
    pub fn dead_letter_owner(&self, group_id: GroupId) -> GroupId {
        let shared = self.member_lease(group_id).and_then(|lease| self.group(&lease.member_of));
        shared.map_or(group_id, GroupRecord::id)
    }
}
