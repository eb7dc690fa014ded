//! A minimal AMQP 1.0 client with one session. It encodes frames by hand, so that tests
//! can also send invalid ones, and it returns each error as the text of the frame that reports it.

#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const OPEN: u8 = 0x10;
const BEGIN: u8 = 0x11;
const ATTACH: u8 = 0x12;
const FLOW: u8 = 0x13;
const TRANSFER: u8 = 0x14;
const DISPOSITION: u8 = 0x15;
const DETACH: u8 = 0x16;
const CLOSE: u8 = 0x18;
const ACCEPTED: u8 = 0x24;
const RELEASED: u8 = 0x26;
const MODIFIED: u8 = 0x27;
const SOURCE: u8 = 0x28;
const TARGET: u8 = 0x29;
const COORDINATOR: u8 = 0x30;
const DECLARE: u8 = 0x31;
const DISCHARGE: u8 = 0x32;
const TRANSACTIONAL_STATE: u8 = 0x34;
const SASL_INIT: u8 = 0x41;
const SASL_OUTCOME: u8 = 0x44;
const HEADER: u8 = 0x70;
const PROPERTIES: u8 = 0x73;
const APPLICATION_PROPERTIES: u8 = 0x74;
const DATA: u8 = 0x75;
const VALUE: u8 = 0x77;

const NULL: &[u8] = &[0x40];
const TRUE: &[u8] = &[0x41];
const FALSE: &[u8] = &[0x42];
const ZERO: &[u8] = &[0x43];
const EMPTY_LIST: &[u8] = &[0x45];

const AMQP_FRAME: u8 = 0;
const SASL_FRAME: u8 = 1;
/// The payload of one transfer in bytes, which fits in the broker's frames of 64 KiB.
const CHUNK_BYTES: usize = 60_000;
/// The session window in frames, which no test exhausts.
const WINDOW: u32 = 1 << 30;

/// The error for wrong credentials.
pub const SASL_REJECTED: &str = "SASL rejected the credentials";
/// The error for any other failure of the authentication.
pub const SASL_FAILED: &str = "SASL failed in the broker";

static NEXT_CONTAINER: AtomicU32 = AtomicU32::new(0);

fn sized(constructor: u8, content: &[u8]) -> Vec<u8> {
    [&[constructor][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

fn compound(constructor: u8, count: usize, items: &[u8]) -> Vec<u8> {
    sized(constructor, &[&(count as u32).to_be_bytes()[..], items].concat())
}

fn uint(value: u32) -> Vec<u8> {
    [&[0x70][..], &value.to_be_bytes()].concat()
}

fn binary(bytes: &[u8]) -> Vec<u8> {
    sized(0xb0, bytes)
}

fn string(text: &str) -> Vec<u8> {
    sized(0xb1, text.as_bytes())
}

fn symbol(text: &str) -> Vec<u8> {
    sized(0xb3, text.as_bytes())
}

fn described(code: u8, value: &[u8]) -> Vec<u8> {
    [&[0, 0x53, code][..], value].concat()
}

fn composite(code: u8, fields: &[&[u8]]) -> Vec<u8> {
    described(code, &compound(0xd0, fields.len(), &fields.concat()))
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes()[..], &[2, kind, 0, 0], body].concat()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace(|letter: char| !letter.is_ascii_graphic(), " ")
}

/// Encodes a message for the address `to`. Its `int` properties are named `p0`, `p1` and so on.
pub fn message(to: &str, property_count: usize, body: &[u8]) -> Vec<u8> {
    let property = |number: usize| [string(&format!("p{number}")), vec![0x54, 7]].concat();
    let properties: Vec<u8> = (0..property_count).flat_map(property).collect();
    let sections = [
        composite(PROPERTIES, &[NULL, NULL, &string(to)]),
        described(APPLICATION_PROPERTIES, &compound(0xd1, 2 * property_count, &properties)),
        described(DATA, &binary(body)),
    ];
    sections.concat()
}

/// Encodes a message of a message group.
pub fn grouped_message(message_group: &str, body: &str) -> Vec<u8> {
    let group_id = string(message_group);
    let mut fields = vec![NULL; 10];
    fields.push(&group_id);
    [composite(PROPERTIES, &fields), described(DATA, &binary(body.as_bytes()))].concat()
}

/// Encodes a message with a priority, and optionally with a message group.
pub fn prioritized_message(priority: u8, message_group: Option<&str>, body: &str) -> Vec<u8> {
    let header = composite(HEADER, &[TRUE, &[0x50, priority]]);
    let plain = || described(DATA, &binary(body.as_bytes()));
    [header, message_group.map_or_else(plain, |name| grouped_message(name, body))].concat()
}

fn check_accepted(disposition: &[u8]) -> Result<(), String> {
    let is_accepted = disposition.windows(3).any(|bytes| bytes == [0, 0x53, ACCEPTED]);
    if is_accepted { Ok(()) } else { Err(text(disposition)) }
}

/// Returns maps that would crash or exhaust a decoder without limits, each with a description.
fn hostile_maps() -> [(&'static str, Vec<u8>); 4] {
    let map = |value: &[u8]| compound(0xd1, 2, &[&symbol("key")[..], value].concat());
    let nulls = compound(0xf0, 65_536, NULL);
    [
        ("deep nesting", map(&[&b"\x00\x44".repeat(10_000)[..], NULL].concat())),
        ("a string of 4 GiB", map(b"\xb1\xff\xff\xff\xff")),
        ("arrays of nulls", map(&compound(0xd0, 200, &nulls.repeat(200)))),
        ("a list of size 0", map(b"\xc0\x00\x01")),
    ]
}

/// Returns invalid frames for an open connection, each with a description.
pub fn hostile_frames() -> Vec<(&'static str, Vec<u8>)> {
    let mut frames = vec![
        ("a frame of 4 GiB", b"\xff\xff\xff\xff\x02\x00\x00\x00".to_vec()),
        ("a frame shorter than its header", b"\x00\x00\x00\x04\x02\x00\x00\x00".to_vec()),
        ("a body beyond its frame", b"\x00\x00\x00\x08\xff\x00\x00\x00".to_vec()),
    ];
    for (name, map) in hostile_maps() {
        let flow =
            composite(FLOW, &[ZERO, ZERO, ZERO, ZERO, NULL, NULL, NULL, NULL, NULL, NULL, &map]);
        frames.push((name, frame(AMQP_FRAME, &flow)));
    }
    frames
}

/// Returns messages with invalid properties, each with a description.
pub fn hostile_messages() -> [(&'static str, Vec<u8>); 4] {
    hostile_maps().map(|(name, map)| {
        (name, [described(APPLICATION_PROPERTIES, &map), described(DATA, &binary(b"x"))].concat())
    })
}

/// The ways in which a link reads a topic.
#[derive(Clone, Copy, Debug)]
pub enum Reader {
    Consumer,
    Browser,
    Subscriber,
    /// A link that states neither a queue nor a topic.
    Unspecified,
}

pub struct Client {
    stream: TcpStream,
    next_handle: u32,
    /// The handle of the newest receiving link.
    reader: u32,
    next_delivery_id: u32,
}

impl Client {
    /// Authenticates with an access key and a secret key, or anonymously, and begins a session.
    pub async fn connect(address: &str, keys: Option<(&str, &str)>) -> Result<Self, String> {
        let id = format!("container-{}", NEXT_CONTAINER.fetch_add(1, Ordering::Relaxed));
        Self::open(address, keys, &id, NULL).await
    }

    /// Connects anonymously with a client ID that no other connection may have.
    pub async fn connect_as(address: &str, client_id: &str) -> Result<Self, String> {
        Self::connect_with(address, None, client_id).await
    }

    /// Connects with optional keys, and a client ID that no other connection of the user may have.
    pub async fn connect_with(
        address: &str,
        keys: Option<(&str, &str)>,
        client_id: &str,
    ) -> Result<Self, String> {
        let desired = compound(0xf0, 1, &symbol("sole-connection-for-container"));
        Self::open(address, keys, client_id, &desired).await
    }

    async fn open(
        address: &str,
        keys: Option<(&str, &str)>,
        id: &str,
        capabilities: &[u8],
    ) -> Result<Self, String> {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut client = Self { stream, next_handle: 0, reader: 0, next_delivery_id: 0 };
        client.authenticate(keys).await?;
        client.write(b"AMQP\x00\x01\x00\x00").await;
        let open = composite(
            OPEN,
            &[&string(id), NULL, &uint(64 << 10), NULL, NULL, NULL, NULL, NULL, capabilities],
        );
        client.perform(open).await;
        client.read(8).await?;
        client.wait_for(OPEN).await?;
        client.perform(composite(BEGIN, &[NULL, ZERO, &uint(WINDOW), &uint(WINDOW)])).await;
        client.wait_for(BEGIN).await?;
        Ok(client)
    }

    async fn authenticate(&mut self, keys: Option<(&str, &str)>) -> Result<(), String> {
        self.write(b"AMQP\x03\x01\x00\x00").await;
        self.read(8).await?;
        let (mechanism, response) = match keys {
            Some((user, secret)) => ("PLAIN", format!("\0{user}\0{secret}")),
            None => ("ANONYMOUS", String::new()),
        };
        let init = composite(SASL_INIT, &[&symbol(mechanism), &binary(response.as_bytes())]);
        self.write(&frame(SASL_FRAME, &init)).await;
        let outcome = self.wait_for(SASL_OUTCOME).await?;
        // The code is the first field of a list whose size and count have one or four bytes each.
        let code_at = if outcome[3] == 0xc0 { 7 } else { 13 };
        match outcome[code_at] {
            0 => Ok(()),
            1 => Err(SASL_REJECTED.to_owned()),
            _ => Err(SASL_FAILED.to_owned()),
        }
    }

    /// Attaches a link to `queue`, or to the anonymous relay, and waits until `message` is accepted.
    pub async fn send(&mut self, queue: Option<&str>, message: &[u8]) -> Result<(), String> {
        let address = queue.map_or_else(|| NULL.to_vec(), string);
        let link = self.attach_sender(composite(TARGET, &[&address])).await?;
        check_accepted(&self.transfer(link, NULL, message).await?)
    }

    /// Sends `messages` to `queue` in one transaction, and commits it.
    pub async fn commit(&mut self, queue: &str, messages: &[Vec<u8>]) -> Result<(), String> {
        self.accept_and_commit(&[], queue, messages).await
    }

    /// Like `commit`, and also accepts deliveries, which the session numbers from 0.
    pub async fn accept_and_commit(
        &mut self,
        deliveries: &[u32],
        queue: &str,
        messages: &[Vec<u8>],
    ) -> Result<(), String> {
        let link = self.attach_sender(composite(TARGET, &[&string(queue)])).await?;
        let coordinator = self.attach_sender(composite(COORDINATOR, &[NULL])).await?;
        let declare = described(VALUE, &composite(DECLARE, &[NULL]));
        let declared = self.transfer(coordinator, NULL, &declare).await?;
        // The broker's transaction IDs have eight bytes, and end the frame.
        let id = binary(&declared[declared.len() - 8..]);
        let state = composite(TRANSACTIONAL_STATE, &[&id]);
        for message in messages {
            check_accepted(&self.transfer(link, &state, message).await?)?;
        }
        let accepted = composite(TRANSACTIONAL_STATE, &[&id, &described(ACCEPTED, EMPTY_LIST)]);
        for delivery in deliveries {
            self.perform(composite(DISPOSITION, &[TRUE, &uint(*delivery), NULL, TRUE, &accepted]))
                .await;
        }
        let discharge = described(VALUE, &composite(DISCHARGE, &[&id, FALSE]));
        check_accepted(&self.transfer(coordinator, NULL, &discharge).await?)
    }

    /// Creates a temporary queue that lasts as long as the connection.
    pub async fn create_temporary(&mut self) -> Result<(), String> {
        self.attach_sender(composite(TARGET, &[NULL, NULL, NULL, NULL, TRUE])).await.map(drop)
    }

    /// Returns the first message that the session has received to its queue.
    pub async fn release_first(&mut self) {
        let released = described(RELEASED, EMPTY_LIST);
        self.perform(composite(DISPOSITION, &[TRUE, ZERO, NULL, TRUE, &released])).await;
    }

    /// Accepts or fails a delivery, which the session numbers from 0.
    pub async fn settle(&mut self, delivery: u32, is_accepted: bool) {
        let outcome = if is_accepted {
            described(ACCEPTED, EMPTY_LIST)
        } else {
            composite(MODIFIED, &[TRUE])
        };
        self.perform(composite(DISPOSITION, &[TRUE, &uint(delivery), NULL, TRUE, &outcome])).await;
    }

    /// Attaches a sending link, waits for its credit, and returns its handle.
    async fn attach_sender(&mut self, target: Vec<u8>) -> Result<u32, String> {
        self.attach(FALSE, composite(SOURCE, &[NULL]), target).await?;
        self.wait_for(FLOW).await?;
        Ok(self.next_handle - 1)
    }

    /// Transfers a message with a delivery state, and returns the broker's disposition.
    async fn transfer(
        &mut self,
        link: u32,
        state: &[u8],
        message: &[u8],
    ) -> Result<Vec<u8>, String> {
        let id = uint(self.next_delivery_id);
        self.next_delivery_id += 1;
        for (index, chunk) in message.chunks(CHUNK_BYTES).enumerate() {
            let more = if (index + 1) * CHUNK_BYTES < message.len() { TRUE } else { FALSE };
            let mut transfer = composite(
                TRANSFER,
                &[&uint(link), &id, &binary(&id), ZERO, FALSE, more, NULL, state],
            );
            transfer.extend_from_slice(chunk);
            self.perform(transfer).await;
        }
        self.wait_for(DISPOSITION).await
    }

    /// Attaches a receiving link without credit.
    pub async fn attach_reader(&mut self, topic: &str, reader: Reader) -> Result<(), String> {
        let (mode, capability) = match reader {
            Reader::Consumer => ("move", "queue"),
            Reader::Browser => ("copy", "queue"),
            Reader::Subscriber => ("copy", "topic"),
            Reader::Unspecified => ("move", "none"),
        };
        let address = string(topic);
        let mode = symbol(mode);
        let capabilities = compound(0xf0, 1, &symbol(capability));
        let source = composite(
            SOURCE,
            &[&address, NULL, NULL, NULL, NULL, NULL, &mode, NULL, NULL, NULL, &capabilities],
        );
        self.reader = self.next_handle;
        let attached = self.attach(TRUE, source, composite(TARGET, &[NULL])).await?;
        // A refused link has no source, and its error follows in a detach.
        if text(&attached).contains(&text(topic.as_bytes())) {
            Ok(())
        } else {
            Err(self.error().await)
        }
    }

    /// Raises the total credit of the newest reader to `credit`, and returns the next transfer with its payload.
    pub async fn receive(&mut self, credit: u32) -> Result<Vec<u8>, String> {
        self.grant(credit).await;
        self.wait_for(TRANSFER).await
    }

    /// Raises the total credit of the newest reader to `credit`.
    pub async fn grant(&mut self, credit: u32) {
        let window = uint(WINDOW);
        let link = uint(self.reader);
        self.perform(composite(FLOW, &[ZERO, &window, ZERO, &window, &link, ZERO, &uint(credit)]))
            .await;
    }

    /// Closes the newest reader, and drops the connection after the broker's confirmation.
    pub async fn close(mut self) {
        self.perform(composite(DETACH, &[&uint(self.reader), TRUE])).await;
        self.wait_for(DETACH).await.unwrap();
    }

    /// Waits until the broker ends the link, the session or the connection, and returns the reason.
    pub async fn error(&mut self) -> String {
        self.wait_for(CLOSE).await.map_or_else(|error| error, |close| text(&close))
    }

    /// Writes raw bytes. If the broker has closed the connection, the next read reports that.
    pub async fn write(&mut self, bytes: &[u8]) {
        let _closed = self.stream.write_all(bytes).await;
    }

    async fn attach(
        &mut self,
        role: &[u8],
        source: Vec<u8>,
        target: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let name = string(&format!("link-{}", self.next_handle));
        let handle = uint(self.next_handle);
        self.next_handle += 1;
        let attach = composite(
            ATTACH,
            &[&name, &handle, role, NULL, NULL, &source, &target, NULL, NULL, ZERO],
        );
        self.perform(attach).await;
        self.wait_for(ATTACH).await
    }

    async fn perform(&mut self, body: Vec<u8>) {
        self.write(&frame(AMQP_FRAME, &body)).await;
    }

    async fn read(&mut self, len: usize) -> Result<Vec<u8>, String> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes).await.map_err(|error| format!("closed: {error}"))?;
        Ok(bytes)
    }

    /// Returns the body of the next frame of the `wanted` kind. A detach, end or close is an error.
    async fn wait_for(&mut self, wanted: u8) -> Result<Vec<u8>, String> {
        loop {
            let header = self.read(8).await?;
            let size = u32::from_be_bytes(header[..4].try_into().unwrap());
            let body = self.read(size as usize - header.len()).await?;
            match body.get(2).copied() {
                Some(code) if code == wanted => return Ok(body),
                Some(DETACH..=CLOSE) => return Err(text(&body)),
                _ => (),
            }
        }
    }
}
