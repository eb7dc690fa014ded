//! Sends the kind of input that scanners, broken clients and misdirected nodes send to open ports.
//!
//! The test fails if a process crashes, its memory or the Raft term grows too much, or the set of
//! topics, consumer groups and routes changes.

mod http2;
mod input;
mod invalid_request;

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_test_cluster::cluster::Cluster;
use raftmq_test_cluster::must;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::input::{AfterWrite, Input};
use super::kernel::MemoryWatch;
use super::{Effect, Testbed};

/// The maximum allowed memory growth of a server.
const GROWTH_BYTES_MAX: u64 = 200 << 20;
/// The maximum allowed increase of the Raft term, which grows by one per election.
const TERM_INCREASE_MAX: u64 = 1000;
/// The number of concurrent senders.
const WORKERS: u64 = 12;
/// The pause between two inputs of a worker. The fault tests their content, not their rate.
const PAUSE: Duration = Duration::from_millis(4);
/// The timeout of one write or read.
const IO_TIMEOUT: Duration = Duration::from_millis(150);
/// The maximum number of connections that a worker keeps open with an incomplete request.
const IDLE_CONNECTIONS_MAX: usize = 50;

/// The kind of port that receives the malformed input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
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
    responded: AtomicU64,
    closed: AtomicU64,
    kept_open: AtomicU64,
    refused: AtomicU64,
}

impl Port {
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
    testbed: &mut Testbed,
    port: Port,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let addresses = port.addresses(&testbed.cluster);
    testbed.record_start_with(addresses.clone(), json!({}));
    let inventory = testbed.cluster.inventory().await?;
    let term = testbed.cluster.term().await?;
    let memory = MemoryWatch::start(testbed.cluster.pids());
    let tally = Arc::new(Tally::default());
    let stop = CancellationToken::new();
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let worker = Worker {
            port,
            addresses: addresses.clone(),
            random: ChaCha8Rng::seed_from_u64(testbed.random.random()),
            tally: tally.clone(),
            idle_connections: Vec::new(),
        };
        let stop = stop.clone();
        workers.spawn(async move {
            stop.run_until_cancelled_owned(worker.run()).await;
        });
    }
    tokio::time::sleep(duration).await;
    stop.cancel();
    while workers.join_next().await.is_some() {}

    let grown_bytes = memory.growth_bytes().await?;
    testbed.cluster.ensure_alive()?;
    let limit = GROWTH_BYTES_MAX >> 20;
    let grown = grown_bytes >> 20;
    must!(grown_bytes < GROWTH_BYTES_MAX, "server memory grew by {grown} MiB (limit {limit} MiB)");
    let after = testbed.cluster.inventory().await?;
    must!(inventory == after, "metadata changed from {inventory:?} to {after:?}");
    let new_term = testbed.cluster.term().await?;
    must!(
        new_term < term.saturating_add(TERM_INCREASE_MAX),
        "the term jumped from {term} to {new_term}"
    );

    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let Tally { sent, responded, closed, kept_open, refused } = &*tally;
    let responded = count(responded);
    let closed = count(closed);
    let evidence = format!(
        "{} inputs: {responded} connections got a response, {closed} were closed by the server, {} \
         kept open, {} refused; server memory grew by at most {grown} MiB",
        count(sent),
        count(kept_open),
        count(refused)
    );
    Ok(Effect { observed: responded + closed > 0, evidence })
}

/// Returns the start of a send request that declares `length` bytes but never completes.
pub(super) fn incomplete_send(length: u32) -> Vec<u8> {
    let path = "/apache.rocketmq.v2.MessagingService/SendMessage";
    let head = [http2::opening(), http2::request_headers(1, path, true)].concat();
    let partial_body = [&[0_u8][..], &length.to_be_bytes(), &[0; 1000]].concat();
    // Omit END_STREAM, which would let the server free its buffer immediately.
    [head, http2::frame(http2::DATA, 0, 1, &partial_body)].concat()
}

/// Sends random inputs to the servers, one at a time.
struct Worker {
    port: Port,
    addresses: Vec<String>,
    random: ChaCha8Rng,
    tally: Arc<Tally>,
    idle_connections: Vec<TcpStream>,
}

impl Worker {
    async fn run(mut self) {
        loop {
            let address = self.addresses[self.random.random_range(0..self.addresses.len())].clone();
            let input = Input::generate(self.port, &mut self.random);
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
        let written = tokio::time::timeout(IO_TIMEOUT, stream.write_all(&input.bytes)).await;
        match (written, input.after_write) {
            (Ok(Err(_)), _) => _ = add(&self.tally.closed),
            (_, AfterWrite::Close) => (),
            (_, AfterWrite::Reset) => stream.set_zero_linger()?,
            (_, AfterWrite::KeepOpen) => {
                if self.idle_connections.len() < IDLE_CONNECTIONS_MAX {
                    add(&self.tally.kept_open);
                    self.idle_connections.push(stream);
                }
            }
            (_, AfterWrite::Read) => self.read_response(stream).await,
        }
        Ok(())
    }

    /// Reads until the server closes the connection or a read times out.
    async fn read_response(&self, mut stream: TcpStream) {
        let mut bytes = [0; 4096];
        let mut responded = false;
        let closed = loop {
            match tokio::time::timeout(IO_TIMEOUT, stream.read(&mut bytes)).await {
                Ok(Ok(0)) => break true,
                Ok(Ok(_)) => responded = true,
                Ok(Err(error)) => break error.kind() != ErrorKind::Interrupted,
                Err(_) => break false,
            }
        };
        self.tally.responded.fetch_add(u64::from(responded), Ordering::Relaxed);
        self.tally.closed.fetch_add(u64::from(closed), Ordering::Relaxed);
    }
}
