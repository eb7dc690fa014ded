//! Sends the lines of a file in batches, one after another, so that their order is kept.

use std::collections::VecDeque;
use std::io::{BufRead, Read};

use prost::Message as _;
use raftmq_client::{Admin, AdminError};
use raftmq_proto::limits::{BODY_BYTES_MAX, KEYS_MAX, MESSAGES_MAX};
use raftmq_proto::raftmq::{ImportMessagesRequest, ImportedMessage, Message};
use raftmq_proto::{names, rpc};
use tonic::Code;

use super::SavedMessage;
use crate::{Failure, parse};

/// The maximum length of a line. JSON takes up to six bytes for one byte of a body.
const LINE_BYTES_MAX: u64 = 7 * BODY_BYTES_MAX as u64;
/// The size of the bodies, and that of the other fields, from which a batch takes no more messages.
const BATCH_BYTES: (usize, usize) = (1 << 20, 160 << 10);

/// How the lines of a file become messages.
#[derive(Clone, Copy)]
pub struct Options<'a> {
    /// The name of the file in errors.
    pub source: &'a str,
    /// The topic that replaces those in the file.
    pub topic: Option<&'a str>,
    /// Whether messages keep their IDs.
    pub keep_ids: bool,
    /// The number of the first line to send, from 1.
    pub from_line: u64,
}

impl Options<'_> {
    /// Returns the number of messages in `input`, and reports it to `progress` meanwhile.
    ///
    /// # Errors
    /// Fails at the first invalid line.
    pub fn check(self, input: impl BufRead, mut progress: impl FnMut(u64)) -> Result<u64, Failure> {
        let mut lines = Lines::new(self, input);
        let mut count = 0;
        while lines.next().map_err(|failure| failure.hint("nothing was sent"))?.is_some() {
            count += 1;
            if count % 10_000 == 0 {
                progress(count);
            }
        }
        Ok(count)
    }
}

struct Lines<'a, R> {
    options: Options<'a>,
    input: R,
    buffer: Vec<u8>,
    number: u64,
    /// The start of the new message IDs, which end with the line number.
    id_prefix: u64,
}

/// A message that is ready to be sent.
struct Line {
    number: u64,
    topic: String,
    message: ImportedMessage,
    key_count: usize,
    is_expired: bool,
}

impl<'a, R: BufRead> Lines<'a, R> {
    fn new(options: Options<'a>, input: R) -> Self {
        Self { options, input, buffer: Vec::new(), number: 0, id_prefix: rand::random() }
    }

    fn next(&mut self) -> Result<Option<Line>, Failure> {
        loop {
            self.buffer.clear();
            self.number += 1;
            let read = (&mut self.input).take(LINE_BYTES_MAX).read_until(b'\n', &mut self.buffer);
            let line = match read.map(|bytes| bytes as u64) {
                Ok(0) if self.number < self.options.from_line => Err(format!(
                    "the input ends before line {}; check --from-line",
                    self.options.from_line
                )),
                Ok(0) => return Ok(None),
                Ok(LINE_BYTES_MAX) => Err(format!("the line exceeds {LINE_BYTES_MAX} bytes")),
                Ok(_) if self.number < self.options.from_line => continue,
                Ok(_) if self.buffer.trim_ascii().is_empty() => continue,
                Ok(_) => self.parse(),
                Err(error) => Err(error.to_string()),
            };
            let invalid = |text| {
                Failure::usage(format!("{}, line {}: {text}", self.options.source, self.number))
            };
            return line.map(Some).map_err(invalid);
        }
    }

    fn parse(&self) -> Result<Line, String> {
        let text = str::from_utf8(&self.buffer).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or("the line is not UTF-8 text; save the file as UTF-8")?;
        let saved: SavedMessage = serde_json::from_str(text.trim_end()).map_err(|error| {
            let text = error.to_string().replace(" at line 1 column ", " at column ");
            if error.is_data() { text } else { text + "; each line must be one JSON object" }
        })?;
        let mut message = saved.into_message()?;
        let topic = std::mem::take(&mut message.topic);
        let topic = self.options.topic.map_or(topic, str::to_owned);
        names::validate_stored_topic(&topic)
            .map_err(|error| format!("{error}; set topic, or pass --topic"))?;
        if !self.options.keep_ids || message.message_id.is_empty() {
            message.message_id = format!("{:016X}{:016X}", self.id_prefix, self.number);
        }
        let expires_at_ms =
            message.extension.as_ref().map_or(0, |extension| extension.expires_at_ms);
        let key_count = message.keys.len();
        let body = std::mem::take(&mut message.body);
        Ok(Line {
            number: self.number,
            topic,
            message: ImportedMessage { head: Message::encode_to_vec(&message).into(), body },
            key_count,
            is_expired: expires_at_ms > 0 && expires_at_ms <= parse::now_ms(),
        })
    }
}

/// A running import.
pub struct Import<'a, R> {
    admin: Admin,
    lines: Lines<'a, R>,
    /// The lines that were read, but not sent.
    waiting: VecDeque<Line>,
    /// The error that follows the waiting lines.
    failure: Option<Failure>,
    /// The number of messages that were sent.
    pub count: u64,
    /// The number of those whose time to live had ended.
    pub expired_count: u64,
}

impl<'a, R: BufRead> Import<'a, R> {
    /// Prepares to send the lines of `input`.
    pub fn new(admin: Admin, options: Options<'a>, input: R) -> Self {
        let lines = Lines::new(options, input);
        Self { admin, lines, waiting: VecDeque::new(), failure: None, count: 0, expired_count: 0 }
    }

    /// Sends the next messages, and returns whether there were any.
    ///
    /// # Errors
    /// Names the first line that was not sent. All earlier ones were.
    pub async fn send_batch(&mut self) -> Result<bool, Failure> {
        let mut count = self.fill_batch();
        if count == 0 {
            let failure = self.failure.take();
            return failure
                .map_or(Ok(false), |failure| Err(self.stopped_at(self.lines.number, failure)));
        }
        loop {
            let messages = self.waiting.range(..count).map(|line| line.message.clone()).collect();
            let request = ImportMessagesRequest { topic: self.waiting[0].topic.clone(), messages };
            match super::persist(|| self.admin.call(request.clone(), rpc::IMPORT_MESSAGES)).await {
                Ok(_) => break,
                // A rejected batch is not stored, so halving it finds the line.
                Err(AdminError::Rejected { code: Code::InvalidArgument, .. }) if count > 1 => {
                    count /= 2
                }
                Err(error) => {
                    let number = self.waiting[0].number;
                    let place = format!("{}, line {number}", self.lines.options.source);
                    return Err(self.stopped_at(number, Failure::from(error).about(&place)));
                }
            }
        }
        self.count += count as u64;
        self.expired_count +=
            self.waiting.drain(..count).filter(|line| line.is_expired).count() as u64;
        Ok(true)
    }

    /// Reads lines until a batch is complete, and returns how many of the waiting ones it has.
    fn fill_batch(&mut self) -> usize {
        let mut body_bytes = 0;
        let mut head_bytes = 0;
        let mut key_count = 0;
        for count in 0..MESSAGES_MAX {
            if count == self.waiting.len() && self.failure.is_none() {
                match self.lines.next() {
                    Ok(line) => self.waiting.extend(line),
                    Err(failure) => self.failure = Some(failure),
                }
            }
            let Some(line) = self.waiting.get(count) else { return count };
            body_bytes += line.message.body.len();
            head_bytes += line.message.head.len();
            key_count += line.key_count;
            let fits =
                body_bytes <= BATCH_BYTES.0 && head_bytes <= BATCH_BYTES.1 && key_count <= KEYS_MAX;
            if count > 0 && (!fits || line.topic != self.waiting[0].topic) {
                return count;
            }
        }
        MESSAGES_MAX
    }

    fn stopped_at(&self, number: u64, failure: Failure) -> Failure {
        failure.details([format!(
            "  messages sent before that line: {}; continue with --from-line {number}",
            self.count
        )])
    }
}
