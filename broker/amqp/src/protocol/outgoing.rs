//! Deliveries to consumers, and their outcomes (sections 2.6.7 and 2.6.12).
//!
//! Sessions take turns by frame, and the links of a session take turns by message.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::performatives::Disposition;

use super::encode::{self, Items, SENDER, code};
use super::link::{Kind, Link, Queued};
use super::session::{Session, session_at};
use super::{
    Condition, Connection, Demand, Error, Event, IDLE_QUEUE_CAPACITY, LinkId, SessionId, decode,
};

/// An upper bound on the size of a transfer frame without its payload.
const TRANSFER_FRAME_BYTES: usize = 48;

impl Link {
    fn can_deliver(&self) -> bool {
        self.kind == Kind::Consumer && self.is_attached()
    }
}

impl Connection {
    /// Returns the demand of a consumer, which is empty unless its link is attached.
    pub(crate) fn demand(&self, link: LinkId) -> Demand {
        match self.links.get(&link) {
            Some(link) if link.can_deliver() && link.credit > 0 => {
                Demand { credit: link.credit, drain: link.drain }
            }
            _ => Demand::default(),
        }
    }

    /// Returns whether transfers are queued. [`Event::Demand`] follows when they are written.
    pub(crate) fn is_backlogged(&self, link: LinkId) -> bool {
        self.links.get(&link).is_some_and(|link| !link.queue.is_empty())
    }

    /// Queues a message and consumes one credit. The last credit finishes a drain.
    ///
    /// A transfer on an attached link without credit is a bug, and closes the connection.
    pub(crate) fn transfer(&mut self, id: LinkId, tag: u64, payload: Bytes) {
        let Some(link) = self.links.get_mut(&id).filter(|link| link.can_deliver()) else { return };
        let Some(session) = self.sessions.get_mut(&link.session) else { return };
        if link.credit == 0 {
            let description = "the broker tried to deliver a message without credit";
            return self.close(Error::new(Condition::Internal, description));
        }
        link.credit -= 1;
        link.delivery_count = link.delivery_count.wrapping_add(1);
        if link.queue.is_empty() {
            session.backlogged_links.push_back(id);
            session.schedule(&mut self.ready_sessions);
        }
        link.queue.push_back(Queued {
            tag,
            payload,
            written_bytes: 0,
            id: None,
            following_flow: None,
        });
        if link.credit == 0 && link.drain.is_some() {
            self.send_flow(id);
        }
    }

    /// Uses up the credit of the drain request `serial`, unless that request is no longer current.
    pub(crate) fn finish_drain(&mut self, id: LinkId, serial: u64) {
        if self.demand(id).drain == Some(serial)
            && let Some(link) = self.links.get_mut(&id)
        {
            link.delivery_count = link.delivery_count.wrapping_add(link.credit);
            link.credit = 0;
            self.send_flow(id);
        }
    }

    /// Writes one transfer frame of a session that has just been taken from the ready sessions.
    pub(super) fn write_transfer(&mut self, session: SessionId, out: &mut BytesMut) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        session.is_ready = false;
        let Some(id) = session.backlogged_links.pop_front() else { return };
        let Some(link) = self.links.get_mut(&id) else { return };
        let unsettled_before = link.unsettled.len();
        let has_more = write_frame(session, id, link, self.control.frame_bytes_max, out);
        self.usage.unsettled_deliveries += link.unsettled.len() - unsettled_before;
        if has_more {
            session.backlogged_links.push_front(id);
        } else if link.queue.is_empty() {
            link.queue.shrink_to(IDLE_QUEUE_CAPACITY);
            self.events.push_back(Event::Demand { link: id });
        } else {
            session.backlogged_links.push_back(id);
        }
        session.schedule(&mut self.ready_sessions);
    }

    pub(super) fn on_disposition(
        &mut self,
        channel: u16,
        disposition: &Disposition,
    ) -> Result<(), Error> {
        let session = session_at(&mut self.sessions, &self.peer_channels, channel)?;
        let outcome = disposition.state.as_ref().and_then(decode::state_outcome);
        let transaction = disposition.state.as_ref().and_then(decode::state_transaction);
        if disposition.role == Role::Sender || (outcome.is_none() && !disposition.settled) {
            return Ok(());
        }
        let (first, last) = delivery_range(disposition)?;
        let mut tags_by_link = BTreeMap::<LinkId, Vec<u64>>::new();
        while let Some((delivery, (id, tag))) = take_first(&mut session.unsettled, first, last) {
            if self.links.get_mut(&id).is_some_and(|link| link.unsettled.remove(&delivery)) {
                self.usage.unsettled_deliveries -= 1;
                tags_by_link.entry(id).or_default().push(tag);
            }
        }
        for (id, tags) in tags_by_link {
            if let Some(outcome) = outcome.or_else(|| Some(self.links.get(&id)?.default_outcome)) {
                self.events.push_back(Event::Settle { link: id, tags, outcome, transaction });
            }
        }
        if !disposition.settled
            && let Some(outcome) = outcome
        {
            self.control.push(session.channel, code::DISPOSITION, &|fields| {
                fields.boolean(SENDER);
                fields.uint(first);
                fields.uint(last);
                fields.boolean(true);
                fields.state(transaction, &|state| state.outcome(outcome));
            });
        }
        Ok(())
    }
}

/// Writes the next frame of the link's first delivery, and returns whether that has more frames.
fn write_frame(
    session: &mut Session,
    id: LinkId,
    link: &mut Link,
    frame_bytes_max: usize,
    out: &mut BytesMut,
) -> bool {
    let Some(queued) = link.queue.front_mut() else { return false };
    let delivery = *queued.id.get_or_insert_with(|| {
        let delivery = session.next_delivery_id;
        session.next_delivery_id = delivery.wrapping_add(1);
        if !link.is_presettled {
            session.unsettled.insert(delivery, (id, queued.tag));
            link.unsettled.insert(delivery);
        }
        delivery
    });
    let start = queued.written_bytes;
    let end = queued.payload.len().min(start + frame_bytes_max - TRANSFER_FRAME_BYTES);
    let has_more = end < queued.payload.len();
    let fields: Items<'_> = &|fields| {
        fields.uint(link.handle);
        fields.uint(delivery);
        fields.binary(&queued.tag.to_be_bytes());
        // The standard message format is 0.
        fields.uint(0);
        fields.boolean(link.is_presettled);
        fields.boolean(has_more);
    };
    encode::performative(out, session.channel, code::TRANSFER, fields, &queued.payload[start..end]);
    queued.written_bytes = end;
    session.next_outgoing_id = session.next_outgoing_id.wrapping_add(1);
    session.peer_window -= 1;
    if !has_more && let Some(flow) = link.queue.pop_front().and_then(|sent| sent.following_flow) {
        session.write_flow(out, Some(flow));
    }
    has_more
}

/// Returns the first and the last delivery ID, which are serial numbers (RFC 1982).
fn delivery_range(disposition: &Disposition) -> Result<(u32, u32), Error> {
    let first = disposition.first;
    let last = disposition.last.unwrap_or(first);
    if last < first && last.wrapping_sub(first) > u32::MAX / 2 {
        let description = format!("a disposition ends at {last}, before its start at {first}");
        return Err(Error::new(Condition::InvalidField, description));
    }
    Ok((first, last))
}

/// Removes the first entry in a range of serial numbers, which can wrap around.
fn take_first<T>(map: &mut BTreeMap<u32, T>, first: u32, last: u32) -> Option<(u32, T)> {
    let (&key, _) = map.range(first..).next().or_else(|| map.first_key_value())?;
    if key.wrapping_sub(first) > last.wrapping_sub(first) {
        return None;
    }
    map.remove_entry(&key)
}
