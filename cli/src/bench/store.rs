//! `raftmq bench store`: benchmarks the replicated log without client networking or topics.
//!
//! A single node runs in this process. Entries pass through Raft, the commit log, `fdatasync` and a
//! no-op state machine. The difference from `raftmq bench send` is the cost of the rest of the
//! broker.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_raft_store::commit_log::format::BODY_BYTES_MAX;
use raftmq_raft_store::state::{Batch, StateStore};
use raftmq_raft_store::state_machine::Apply;
use raftmq_raft_store::{FlushMode, Leadership, RaftConfig, RaftGroup, Reply};
use serde::Serialize;

use super::load::LoadPlan;
use super::random_body;
use super::report::{Percentiles, Throughput};
use crate::exit::Failure;
use crate::output::OutputArgs;

/// The timeout for startup, for the election and for the proposals that are pending when the
/// measurement ends. Without it, the benchmark would wait indefinitely for a full disk to get free
/// space.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args, Serialize)]
pub struct StoreArgs {
    /// Directory on the disk to measure; the log is written to a temporary subdirectory and then
    /// removed
    #[arg(long, default_value = ".")]
    #[serde(skip)]
    dir: PathBuf,

    /// Size of each message body
    #[arg(long, default_value_t = 1024, value_name = "BYTES",
          value_parser = clap::value_parser!(u32).range(1..=4 << 20))]
    body_bytes: u32,

    /// Number of messages per log entry, to model how a broker batches concurrent sends
    #[arg(long, default_value_t = 85, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=1_024))]
    messages_per_entry: u32,

    /// Number of log entries in flight
    #[arg(long, default_value_t = 3, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    concurrency: u32,

    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10.0)]
    #[serde(skip)]
    seconds: f64,
}

#[derive(Serialize)]
struct Report<'a> {
    bench: &'static str,
    #[serde(flatten)]
    args: &'a StoreArgs,
    #[serde(flatten)]
    throughput: Throughput,
    /// The latency of an entry from proposal to apply.
    #[serde(flatten)]
    latency: Percentiles,
}

/// A state machine that discards the entries that it applies.
struct NoopStateMachine;

impl Apply for NoopStateMachine {
    fn apply(
        &mut self,
        _: LogPosition,
        _: &Bytes,
        _: &StateStore,
        batch: Batch,
        write: &mut dyn FnMut(Batch),
    ) -> Reply {
        write(batch);
        Reply(None)
    }

    fn load(&mut self, _: &StateStore) {}
}

pub async fn run(args: StoreArgs, output: OutputArgs) -> Result<(), Failure> {
    let entry_bytes = u64::from(args.body_bytes) * u64::from(args.messages_per_entry);
    if entry_bytes > BODY_BYTES_MAX as u64 {
        let text = format!(
            "entry size of {entry_bytes} bytes exceeds the limit of {BODY_BYTES_MAX}; lower \
             --messages-per-entry"
        );
        return Err(Failure::usage(text));
    }
    let directory = args.dir.join(format!("raftmq-bench-store-{}", std::process::id()));
    let measured = measure(&args, directory.clone()).await;
    // Remove the directory even if the measurement failed.
    let removed = std::fs::remove_dir_all(&directory);
    let report = measured?;
    removed?;
    output.print(&report, |report| {
        format!("{}  entry: {}", report.throughput.text(), report.latency.text())
    })
}

async fn measure(args: &StoreArgs, directory: PathBuf) -> Result<Report<'_>, Failure> {
    let plan = LoadPlan::new(args.concurrency, 0.0, 1.0, args.seconds)?;
    let config = RaftConfig {
        cluster: "bench".to_owned(),
        group: "store".to_owned(),
        node_id: 1,
        directory,
        members: vec![(1, "nobody-asks:0".to_owned())],
        peer_listen: String::new(),
        client_address: String::new(),
        remoting_port: 0,
        flush: FlushMode::Sync,
        segment_bytes: 1 << 30,
        heartbeat: Duration::from_millis(150),
        election: (Duration::from_millis(450), Duration::from_millis(750)),
        recovery_bytes_per_second: Arc::default(),
        scrub_interval: Duration::from_secs(86_400),
        tiered_storage_url: None,
        tier_cache_bytes: 0,
        settings: HashMap::new(),
        feature_level: raftmq_state::command::FEATURE_LEVEL,
        on_fatal: Arc::new(|error| {
            raftmq_broker::fatal_exit(&format!("failed to write the commit log: {error}"));
        }),
    };
    let stuck =
        |_| Failure::failed(format!("the disk of {} is full or stalled", args.dir.display()));
    let starting = RaftGroup::start(config, Box::new(NoopStateMachine));
    let started = tokio::time::timeout(STALL_TIMEOUT, starting).await.map_err(stuck)?;
    let raft = started.map_err(Failure::failed)?;
    let mut leadership = raft.leadership();
    let elected = leadership.wait_for(|state| matches!(state, Leadership::Local { .. }));
    if !matches!(tokio::time::timeout(STALL_TIMEOUT, elected).await, Ok(Ok(_))) {
        return Err(Failure::failed("the only node did not become leader"));
    }

    let entry = random_body(args.body_bytes * args.messages_per_entry);
    let handle = raft.handle();
    let count = u64::from(args.messages_per_entry);
    let measuring = plan.run(move |_| {
        let handle = handle.clone();
        let entry = entry.clone();
        async move {
            let applied = handle.submit(entry).await.map_err(|_| "propose")?;
            applied.await.map(|_| count).map_err(|_| "propose")
        }
    });
    let timeout = Duration::from_secs_f64(args.seconds) + STALL_TIMEOUT;
    let measured = tokio::time::timeout(timeout, measuring).await;
    raft.shutdown().await;
    let measured = measured.map_err(stuck)?;
    Ok(Report {
        bench: "store",
        args,
        throughput: Throughput::new(&measured, measured.messages * u64::from(args.body_bytes)),
        latency: Percentiles::from(&measured.latencies),
    })
}
