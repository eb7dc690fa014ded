//! The server side of AMQP 1.0, as state machines without I/O or clocks.
//!
//! The connection task passes received bytes to [`Connection::next_event`], responds to the events, and
//! sends the bytes of [`Connection::write_output`]. Responses and output can cause events too, so the
//! task also polls for events when it has no new input. Section numbers refer to the OASIS standard.

pub(crate) mod check;
mod decode;
mod encode;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzzing;
mod handshake;
mod incoming;
mod link;
mod outgoing;
mod session;
mod terminus;
#[cfg(test)]
mod tests;
mod types;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use fe2o3_amqp_types::performatives::Performative;

use self::decode::Frame;
use self::encode::{AMQP_FRAME, Control, SASL_FRAME};
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use self::fuzzing::fuzz;
use self::link::Link;
use self::session::{NumberPool, Session};
pub(crate) use self::types::*;

const FRAME_BYTES_MAX: usize = 64 * 1024;
const UNAUTHENTICATED_FRAME_BYTES_MAX: usize = 4 * 1024;
/// Every peer must accept frames of this size (section 2.4.1).
const FRAME_BYTES_MIN: usize = 512;
const SESSIONS_MAX: u16 = 1024;
const LINKS_MAX: u32 = 4096;
const OUTPUT_BATCH_BYTES: usize = 128 * 1024;
const CONGESTION_BYTES: usize = 256 * 1024;
/// The estimated memory of a session or a link, including its share of the maps.
const ENDPOINT_BYTES: usize = 768;
/// The estimated memory of an unsettled outgoing delivery.
const UNSETTLED_BYTES: usize = 64;
/// The capacity that an empty queue keeps.
const IDLE_QUEUE_CAPACITY: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    ExpectingFirstHeader,
    ExpectingSaslInit,
    /// The connection task has not responded to [`Event::Authenticate`].
    Authenticating {
        uses_sasl: bool,
    },
    ExpectingAmqpHeader,
    ExpectingOpen,
    /// The connection task has not responded to [`Event::Open`].
    Opening,
    Open,
    /// The peer has sent `close`, and the connection task has not detached all links.
    Closing,
    Closed,
}

/// The protocol state of one connection. Its methods ignore unknown links.
pub(crate) struct Connection {
    options: Options,
    state: State,
    error: Option<Error>,
    peer_idle_timeout: Option<Duration>,
    events: VecDeque<Event>,
    control: Control,
    /// The values of this map and of `links` are boxed, because a map allocates several at once.
    sessions: BTreeMap<SessionId, Box<Session>>,
    links: BTreeMap<LinkId, Box<Link>>,
    peer_channels: BTreeMap<u16, SessionId>,
    channels: NumberPool,
    /// The sessions that can send a transfer now, in the order of their turns.
    ready_sessions: VecDeque<SessionId>,
    last_id: u64,
    usage: Usage,
}

/// Totals over the links of a connection.
#[derive(Default)]
struct Usage {
    incomplete_bytes: usize,
    unanswered_attach_bytes: usize,
    unsettled_deliveries: usize,
}

impl Connection {
    /// Creates a connection that expects the protocol header.
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            state: State::ExpectingFirstHeader,
            error: None,
            peer_idle_timeout: None,
            events: VecDeque::new(),
            control: Control { bytes: BytesMut::new(), frame_bytes_max: FRAME_BYTES_MIN },
            sessions: BTreeMap::new(),
            links: BTreeMap::new(),
            peer_channels: BTreeMap::new(),
            channels: NumberPool::new(0),
            ready_sessions: VecDeque::new(),
            last_id: 0,
            usage: Usage::default(),
        }
    }

    /// Consumes frames from `input` until there is an event. A violation closes the connection.
    ///
    /// It consumes nothing while [`Event::Authenticate`] or [`Event::Open`] is unanswered.
    pub(crate) fn next_event(&mut self, input: &mut BytesMut) -> Option<Event> {
        loop {
            while let Some(event) = self.events.pop_front() {
                if event.link().is_none_or(|link| self.is_in_use(link)) {
                    return Some(event);
                }
            }
            match self.read(input) {
                Ok(0) => break,
                Ok(length) => input.advance(length),
                Err(error) => self.close(error),
            }
        }
        self.events.shrink_to(IDLE_QUEUE_CAPACITY);
        None
    }

    /// Appends up to about 128 KiB of output to `out`.
    pub(crate) fn write_output(&mut self, out: &mut BytesMut) {
        let end = out.len() + OUTPUT_BATCH_BYTES;
        // A queued `flow` states the next transfer ID, so no transfer may overtake it. Control
        // frames remain only if they have filled the batch.
        self.control.move_to(out, OUTPUT_BATCH_BYTES);
        while out.len() < end
            && let Some(session) = self.ready_sessions.pop_front()
        {
            self.write_transfer(session, out);
        }
    }

    /// Returns whether [`Self::write_output`] would append anything.
    pub(crate) fn has_output(&self) -> bool {
        !self.control.bytes.is_empty() || !self.ready_sessions.is_empty()
    }

    /// Returns whether so many responses are queued that the connection task must stop reading.
    pub(crate) fn is_congested(&self) -> bool {
        self.control.bytes.len() > CONGESTION_BYTES
    }

    /// Estimates the memory of incomplete transfers, sessions, links and unsettled deliveries.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.usage.incomplete_bytes
            + self.usage.unanswered_attach_bytes
            + self.usage.unsettled_deliveries * UNSETTLED_BYTES
            + (self.sessions.len() + self.links.len()) * ENDPOINT_BYTES
    }

    /// Returns whether the last output has been queued. No event follows.
    pub(crate) fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    /// Returns the error with which the broker closed the connection.
    pub(crate) fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    /// Returns the longest silence that the peer tolerates.
    pub(crate) fn peer_idle_timeout(&self) -> Option<Duration> {
        self.peer_idle_timeout
    }

    /// Queues an empty frame if the connection is open and has no other output.
    pub(crate) fn send_heartbeat(&mut self) {
        if matches!(self.state, State::Open | State::Closing) && !self.has_output() {
            encode::frame(&mut self.control.bytes, AMQP_FRAME, 0, |_| {});
        }
    }

    /// Handles at most one header or frame, and returns the number of bytes that it consumed.
    fn read(&mut self, input: &[u8]) -> Result<usize, Error> {
        let (frame_type, bytes_max) = match self.state {
            State::ExpectingFirstHeader | State::ExpectingAmqpHeader => {
                return self.read_header(input);
            }
            State::Authenticating { .. } | State::Opening => return Ok(0),
            State::Closing | State::Closed => return Ok(input.len()),
            State::ExpectingSaslInit => (SASL_FRAME, UNAUTHENTICATED_FRAME_BYTES_MAX),
            State::ExpectingOpen | State::Open => (AMQP_FRAME, FRAME_BYTES_MAX),
        };
        let Some(frame) = decode::frame(input, frame_type, bytes_max)? else { return Ok(0) };
        if frame_type == SASL_FRAME {
            self.on_sasl_init(decode::value(frame.body)?.0)?;
        } else if !frame.body.is_empty() {
            self.on_frame(&frame)?;
        }
        Ok(frame.length)
    }

    fn on_frame(&mut self, frame: &Frame<'_>) -> Result<(), Error> {
        let (performative, payload) = decode::value(frame.body)?;
        if matches!(performative, Performative::Open(_)) != (self.state == State::ExpectingOpen) {
            let description = "a connection must send open exactly once, as its first frame";
            return Err(Error::new(Condition::IllegalState, description));
        }
        let channel = frame.channel;
        match performative {
            Performative::Open(open) => self.on_open(open)?,
            Performative::Begin(begin) => self.on_begin(channel, &begin)?,
            Performative::Attach(attach) => self.on_attach(channel, &attach)?,
            Performative::Flow(flow) => self.on_flow(channel, &flow)?,
            Performative::Transfer(transfer) => self.on_transfer(channel, &transfer, payload)?,
            Performative::Disposition(disposition) => self.on_disposition(channel, &disposition)?,
            Performative::Detach(detach) => self.on_detach(channel, &detach)?,
            Performative::End(end) => self.on_end(channel, end.error.is_some())?,
            Performative::Close(close) => self.on_close(close.error.is_some()),
        }
        Ok(())
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
