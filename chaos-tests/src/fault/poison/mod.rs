//! Sends the kind of input that scanners, broken clients and misdirected nodes send to open ports.
//!
//! No input may crash a process, exhaust its memory, be stored, or disrupt the broker group.

mod http2;
mod input;
mod stranger;

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::input::{Input, Manner};
use super::kernel::MemoryWatch;
use super::{Effect, Field};
use crate::cluster::Cluster;
use crate::must;

/// The maximum allowed memory growth of a server.
const GROWTH_BYTES_MAX: u64 = 200 << 20;
/// The maximum allowed increase of the Raft term, which grows by one per election.
const TERMS_MAX: u64 = 1000;
/// The number of concurrent senders.
const WORKERS: u64 = 12;
/// The pause between two inputs of a worker. The fault tests their content, not their rate.
const PAUSE: Duration = Duration::from_millis(4);
/// The timeout of one write or read.
const ANSWER_LIMIT: Duration = Duration::from_millis(150);
/// The maximum number of connections that a worker keeps open with an incomplete request.
const HELD_MAX: usize = 50;

/// The kind of port that receives the malformed input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    /// The client port of every broker.
    Client,
    /// The peer port of every broker.
    Peer,
    /// The admin port of every broker.
    Admin,
    /// The metrics and health probe port of every broker and name server.
    Http,
    /// The client port of every name server.
    NameServer,
}

/// Counts of the inputs sent and of their outcomes.
#[derive(Default)]
struct Tally {
    sent: AtomicU64,
    answered: AtomicU64,
    closed: AtomicU64,
    held: AtomicU64,
    refused: AtomicU64,
}

impl Door {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Client => "poison-client-port",
            Self::Peer => "poison-peer-port",
            Self::Admin => "poison-admin-port",
            Self::Http => "poison-http-port",
            Self::NameServer => "poison-name-server",
        }
    }

    fn addresses(self, cluster: &Cluster) -> Vec<String> {
        match self {
            Self::Client => cluster.client_addresses(),
            Self::Peer => cluster.peer_addresses(),
            Self::Admin => cluster.admin_addresses(),
            Self::Http => cluster.http_addresses(),
            Self::NameServer => cluster.endpoints(),
        }
    }
}

pub(super) async fn poison(
    field: &mut Field,
    door: Door,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let addresses = door.addresses(&field.cluster);
    field.begins_at(addresses.clone(), json!({}));
    let (inventory, term) = (field.cluster.inventory().await?, field.cluster.term().await?);
    let memory = MemoryWatch::start(field.cluster.pids());
    let (tally, stop) = (Arc::new(Tally::default()), CancellationToken::new());
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let worker = Worker {
            door,
            addresses: addresses.clone(),
            random: ChaCha8Rng::seed_from_u64(field.random.random()),
            tally: tally.clone(),
            held: Vec::new(),
        };
        let stop = stop.clone();
        workers.spawn(async move {
            stop.run_until_cancelled_owned(worker.run()).await;
        });
    }
    tokio::time::sleep(hold).await;
    stop.cancel();
    while workers.join_next().await.is_some() {}

    let grown_bytes = memory.growth_bytes().await?;
    field.cluster.ensure_alive()?;
    let (limit, grown) = (GROWTH_BYTES_MAX >> 20, grown_bytes >> 20);
    must!(grown_bytes < GROWTH_BYTES_MAX, "server memory grew by {grown} MiB (limit {limit} MiB)");
    let after = field.cluster.inventory().await?;
    must!(inventory == after, "metadata changed from {inventory:?} to {after:?}");
    let now = field.cluster.term().await?;
    must!(now < term.saturating_add(TERMS_MAX), "the term jumped from {term} to {now}");

    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let Tally { sent, answered, closed, held, refused } = &*tally;
    let (answered, closed) = (count(answered), count(closed));
    let evidence = format!(
        "{} inputs: {answered} connections got a response, {closed} were closed by the server, {} \
         kept open, {} refused; server memory grew by at most {grown} MiB",
        count(sent),
        count(held),
        count(refused)
    );
    Ok(Effect { is_seen: answered + closed > 0, evidence })
}

/// Returns the start of a send request that declares `length` bytes but never completes.
pub(super) fn beginning_of_send(length: u32) -> Vec<u8> {
    let path = "/apache.rocketmq.v2.MessagingService/SendMessage";
    let head = [http2::opening(), http2::call_head(1, path, true)].concat();
    let begun = [&[0_u8][..], &length.to_be_bytes(), &[0; 1000]].concat();
    // Omit END_STREAM, which would let the server free its buffer immediately.
    [head, http2::frame(http2::DATA, 0, 1, &begun)].concat()
}

/// Sends random inputs to the servers, one at a time.
struct Worker {
    door: Door,
    addresses: Vec<String>,
    random: ChaCha8Rng,
    tally: Arc<Tally>,
    held: Vec<TcpStream>,
}

impl Worker {
    async fn run(mut self) {
        loop {
            let address = self.addresses[self.random.random_range(0..self.addresses.len())].clone();
            let input = Input::draw(self.door, &mut self.random);
            for _ in 0..input.times {
                // The server may close the connection at any point, which is the desired behaviour.
                self.send(&address, &input).await.ok();
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn send(&mut self, address: &str, input: &Input) -> std::io::Result<()> {
        let add = |counter: &AtomicU64| counter.fetch_add(1, Ordering::Relaxed);
        let mut stream = TcpStream::connect(address).await.inspect_err(|_| {
            add(&self.tally.refused);
        })?;
        add(&self.tally.sent);
        // A server that has stopped reading must not block the inputs for other servers.
        let written = tokio::time::timeout(ANSWER_LIMIT, stream.write_all(&input.bytes)).await;
        match (written, input.manner) {
            (Ok(Err(_)), _) => _ = add(&self.tally.closed),
            (_, Manner::Leave) => (),
            (_, Manner::Reset) => stream.set_zero_linger()?,
            (_, Manner::Hold) => {
                if self.held.len() < HELD_MAX {
                    add(&self.tally.held);
                    self.held.push(stream);
                }
            }
            (_, Manner::Listen) => self.listen(stream).await,
        }
        Ok(())
    }

    /// Reads until the server closes the connection or a read times out.
    async fn listen(&self, mut stream: TcpStream) {
        let (mut bytes, mut answered) = ([0; 4096], false);
        let closed = loop {
            match tokio::time::timeout(ANSWER_LIMIT, stream.read(&mut bytes)).await {
                Ok(Ok(0)) => break true,
                Ok(Ok(_)) => answered = true,
                Ok(Err(error)) => break error.kind() != ErrorKind::Interrupted,
                Err(_) => break false,
            }
        };
        self.tally.answered.fetch_add(u64::from(answered), Ordering::Relaxed);
        self.tally.closed.fetch_add(u64::from(closed), Ordering::Relaxed);
    }
}
