//! Commands that acquire and release claims, with their ephemeral topics and consumer groups.

use prost::Message;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, TopicId, TopicQueue};
use raftmq_proto::{destination, names, raftmq as wire};

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, RELEASE_BATCH_MAX};
use crate::Delivery;
use crate::claims::{FIRST_EPHEMERAL_ID, Field, MessageGroup};
use crate::keys::{self, assignment_key, claim_key};

impl ApplyContext<'_> {
    pub(super) fn acquire_claim(&mut self, command: wire::AcquireClaim) -> ApplyResult {
        let mut claim = command.claim.unwrap_or_default();
        if !self.state.rules.keeps_unconsumed {
            claim.dormant_since_ms = 0;
        }
        let id = claim.id.unwrap_or_default();
        if id.number != 0 && self.state.claims.lease(id.lease_id).is_none() {
            return Err(ApplyError::LeaseExpired);
        }
        if self.state.claims.get(id).is_some() {
            if claim.dormant_since_ms == 0 {
                self.set_dormant_since(id, 0);
            }
            return Ok(CommandReply::Done);
        }
        if let Some(other) = self.state.claims.conflict(&claim) {
            return Err(ApplyError::InUse { lease_id: other.lease_id });
        }
        if let Some(settings) = command.group_settings {
            self.bind_group(&claim.group, settings)?;
        }
        if names::is_ephemeral(&claim.topic) {
            let is_destination =
                command.topic_settings.as_ref().is_some_and(wire::TopicSettings::is_destination);
            let create = wire::CreateTopic {
                name: claim.topic.clone(),
                queue_count: if is_destination { destination::QUEUE_COUNT } else { 1 },
                settings: command.topic_settings,
                ..Default::default()
            };
            let _exists = self.create_topic(create);
        }
        self.start_bound_group(&claim.group);
        self.batch.put(&claim_key(id), &claim.encode_to_vec());
        self.state.claims.insert(claim);
        Ok(CommandReply::Done)
    }

    fn set_dormant_since(&mut self, id: wire::ClaimId, dormant_since_ms: u64) {
        let stored = self.state.claims.get(id);
        if let Some(stored) = stored.filter(|stored| stored.dormant_since_ms != dormant_since_ms) {
            let claim = wire::Claim { dormant_since_ms, ..stored.clone() };
            self.batch.put(&claim_key(id), &claim.encode_to_vec());
            self.state.claims.insert(claim);
        }
    }

    /// Starts the consumer group of a queue or subscription, which must get every later message.
    pub(super) fn start_bound_group(&mut self, name: &str) {
        if let Some(group) = self.state.group(name)
            && let Some(binding) = &group.settings().binding
            && let Some(topic) = self.state.topic(&binding.topic)
            && !topic.move_role.holds_consumers()
        {
            self.init_cursors(GroupTopic::new(group.id(), topic.id()), false);
        }
    }

    /// Checks that a consumer group has the binding in `settings`, or creates it if it is ephemeral.
    fn bind_group(&mut self, name: &str, settings: wire::GroupSettings) -> ApplyResult {
        match self.state.group(name) {
            Some(group) if group.settings().binding == settings.binding => Ok(CommandReply::Done),
            Some(_) => Err(ApplyError::Exists(
                "a subscription of this name with another topic or selector".to_owned(),
            )),
            None if names::is_ephemeral(name) => self.create_group(wire::CreateGroup {
                name: name.to_owned(),
                settings: Some(settings),
            }),
            None => Err(ApplyError::GroupNotFound),
        }
    }

    pub(super) fn release_claim(&mut self, command: &wire::ReleaseClaim) -> ApplyResult {
        let Some(id) = command.id else { return self.release_moved(command) };
        if self.state.claims.get(id).is_none() {
            return Ok(CommandReply::Done);
        }
        if command.makes_dormant && self.state.rules.keeps_unconsumed {
            self.set_dormant_since(id, self.now.get().max(1));
            return Ok(CommandReply::Done);
        }
        let delivery_count = self.return_deliveries(command);
        let room = RELEASE_BATCH_MAX + 1 - delivery_count;
        let message_groups: Vec<_> = self.state.claims.message_groups(id).take(room).collect();
        for message_group in &message_groups {
            self.unassign_message_group(*message_group);
        }
        let count = delivery_count + message_groups.len();
        if count > RELEASE_BATCH_MAX {
            return Ok(CommandReply::Processed { count: count as u64 });
        }

        let claim = self.state.claims.remove(id).expect("the claim was found above");
        self.batch.delete(&claim_key(id));
        if self.is_abandoned(Field::Group, &claim.group) {
            let _missing = self.delete_group(&wire::DeleteGroup { name: claim.group });
        }
        if self.is_abandoned(Field::Topic, &claim.topic) {
            let _missing =
                self.delete_topic(&wire::DeleteTopic { name: claim.topic, ..Default::default() });
        }
        Ok(CommandReply::Done)
    }

    /// Returns the deliveries that a move has carried here for a claim of another broker group.
    fn release_moved(&mut self, command: &wire::ReleaseClaim) -> ApplyResult {
        let is_held = |ids: GroupTopic| self.state.move_role(ids.topic).holds_consumers();
        if self.state.consumer_states.ids_for_client(&command.owner).any(is_held) {
            return Err(ApplyError::TopicMoved);
        }
        Ok(match self.return_deliveries(command) {
            ..=RELEASE_BATCH_MAX => CommandReply::Done,
            count => CommandReply::Processed { count: count as u64 },
        })
    }

    /// Returns an owner's deliveries to their queues, and returns their number. More may remain if that
    /// number exceeds [`RELEASE_BATCH_MAX`].
    fn return_deliveries(&mut self, command: &wire::ReleaseClaim) -> usize {
        let all = &self.state.consumer_states;
        let owned = all.ids_for_client(&command.owner).flat_map(|ids| {
            let positions =
                all.get(&ids).into_iter().flat_map(|consumer| consumer.owned_by(&command.owner));
            positions.map(move |(queue_id, offset)| wire::Receipt::new(ids, queue_id, offset, 0))
        });
        let is_owned = |receipt: &wire::Receipt| {
            let owner = self.state.delivery(receipt).and_then(|delivery| delivery.client_id());
            owner.is_some_and(|owner| **owner == command.owner)
        };
        let owned: Vec<_> = owned.filter(is_owned).take(RELEASE_BATCH_MAX + 1).collect();
        for receipt in &owned {
            self.return_to_queue(receipt, |delivery| delivery.release_claim(command));
        }
        owned.len()
    }

    /// Assigns a message group to the claim of `owner`, which has just received a message of it. It does
    /// nothing if the message group is assigned, or if its subscription cannot have several consumers.
    pub(super) fn assign_message_group(&mut self, message_group: MessageGroup, owner: &str) {
        let (ids, message_group_hash) = message_group;
        let Some(id) = self.state.claims.first(Field::Owner, owner) else { return };
        let group = self.state.groups.get(&ids.group);
        let binding = group.and_then(|group| group.settings().binding.as_ref());
        let is_shared = binding.is_some_and(|binding| binding.keeps_unmatched || binding.is_shared);
        if !is_shared || self.state.claims.assignee(ids, message_group_hash).is_some() {
            return;
        }
        if let Some(evicted) = self.state.claims.evicted_message_group(id) {
            self.unassign_message_group(evicted);
        }
        let nonce = self.nonce();
        self.state.claims.assign(message_group, id, nonce);
        let value = [id.lease_id, id.number, nonce].map(u64::to_be_bytes).concat();
        self.batch.put(&assignment_key(message_group), &value);
    }

    /// Acknowledges an expired message, which any selector pops. If its pop has assigned the message group
    /// and delivered nothing else of it, the assignment ends.
    pub(super) fn ack_expired(&mut self, receipt: &wire::Receipt) -> ApplyResult {
        let ids = receipt.ids();
        let hash = self.state.delivery(receipt).map_or(0, Delivery::message_group_hash);
        let reply = self.ack(receipt)?;
        let is_delivered = self.state.cursor(ids, receipt.queue_id()).is_some_and(|cursor| {
            let first = cursor.message_groups.get(&hash).and_then(|offsets| offsets.first());
            first.is_some_and(|offset| !cursor.inflight[offset].is_deferred())
        });
        if !is_delivered && self.state.claims.assignment_nonce((ids, hash)) == Some(receipt.nonce) {
            self.unassign_message_group((ids, hash));
        }
        Ok(reply)
    }

    fn unassign_message_group(&mut self, message_group: MessageGroup) {
        let (ids, message_group_hash) = message_group;
        self.state.claims.unassign(message_group);
        self.batch.delete(&assignment_key(message_group));
        if let Some(consumer_state) = self.state.consumer_states.get_mut(&ids) {
            consumer_state.offer_again(message_group_hash);
            // Any queue wakes all receive requests for its topic.
            self.queues_to_wake.push(TopicQueue::new(ids.topic, QueueId(0)));
        }
    }

    fn is_abandoned(&self, field: Field, name: &str) -> bool {
        names::is_ephemeral(name) && self.state.claims.first(field, name).is_none()
    }

    /// Assigns the next ID that no ephemeral topic or consumer group has.
    pub(super) fn next_ephemeral_id(&mut self) -> u32 {
        let mut id = self.state.claims.last_ephemeral_id;
        loop {
            // The highest ID serves as the end of key ranges.
            id = ((id + 1) % u32::MAX).max(FIRST_EPHEMERAL_ID);
            if !self.state.topics.contains_key(&TopicId(id))
                && !self.state.groups.contains_key(&GroupId(id))
            {
                break;
            }
        }
        self.state.claims.last_ephemeral_id = id;
        self.batch.put(&keys::LAST_EPHEMERAL_ID, &id.to_be_bytes());
        id
    }
}
