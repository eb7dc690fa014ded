//! `raftmq bench disk`: the lower bound that a disk sets on the latency of a group commit.
//!
//! A broker appends to a file and calls `fdatasync`, so it cannot be faster than this benchmark.
//! The file grows like a log, so the result includes the file system's metadata updates.

use std::fs::File;
use std::io;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use hdrhistogram::Histogram;
use serde::Serialize;

use super::load::{duration_from_seconds, histogram, record};
use super::random_body;
use super::report::Percentiles;
use crate::exit::Failure;
use crate::output::OutputArgs;

const APPEND_BYTES: u32 = 4 << 10;
const BLOCK_BYTES: u32 = 1 << 20;
/// Enough blocks to exceed the write cache of a small disk.
const SEQUENTIAL_BLOCKS: u32 = 512;
const FILE: &str = "raftmq-bench-disk.tmp";
/// The p99 flush latency up to which a disk is fast. `raftmq doctor latency` uses the same threshold.
const FAST_P99: Duration = Duration::from_millis(raftmq_ops::diagnose::SLOW_DISK_WAIT_MS);

#[derive(Args)]
pub struct DiskArgs {
    /// Directory on the disk to measure, which is created if necessary; up to 1 GiB is written
    /// there and then removed
    #[arg(long, default_value = ".")]
    dir: PathBuf,

    /// Duration of the append and fdatasync measurement, in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

#[derive(Serialize)]
struct Report {
    bench: &'static str,
    append_bytes: u32,
    /// The number of appends, each followed by an `fdatasync`.
    syncs: u64,
    syncs_per_s: f64,
    /// The latency of one append and its `fdatasync`.
    #[serde(flatten)]
    latency: Percentiles,
    /// The throughput of 1 MiB appends with a single `fdatasync` at the end.
    sequential_mb_per_s: f64,
    /// Whether the p99 latency is below [`FAST_P99`].
    is_fast_enough: bool,
}

pub(crate) async fn run(args: DiskArgs, output: OutputArgs) -> Result<(), Failure> {
    let duration = duration_from_seconds("--seconds", args.seconds)?;
    let task = tokio::task::spawn_blocking(move || measure(&args.dir, duration));
    let measured = task.await.map_err(Failure::failed)?;
    let report = measured?;
    output.print(&report, |report| {
        let limit = crate::output::duration(FAST_P99);
        let verdict = if report.is_fast_enough {
            format!("fast enough: 99% of the flushes take less than {limit}")
        } else {
            format!(
                "too slow: over 1% of the flushes take {limit} or more, and every send waits for \
                 one; use a dedicated SSD"
            )
        };
        format!(
            "append of 4 KiB and fdatasync: {:.0}/s\n  {}\nsequential: {:.0} MB/s\n{verdict}",
            report.syncs_per_s,
            report.latency.text(),
            report.sequential_mb_per_s
        )
    })
}

fn measure(dir: &Path, duration: Duration) -> Result<Report, Failure> {
    std::fs::create_dir_all(dir)
        .map_err(|error| Failure::failed(format!("failed to create {}: {error}", dir.display())))?;
    let path = dir.join(FILE);
    let io_failure =
        |error: io::Error| Failure::failed(format!("I/O error on {}: {error}", path.display()));
    let appends = measure_appends(&path, duration);
    let sequential = appends.and_then(|appends| Ok((appends, measure_sequential(&path)?)));
    // Remove the file even if the measurement failed.
    let removed = std::fs::remove_file(&path);
    let ((latencies, elapsed), sequential_mb_per_s) = sequential.map_err(io_failure)?;
    removed.map_err(io_failure)?;
    Ok(Report {
        bench: "disk",
        append_bytes: APPEND_BYTES,
        syncs: latencies.len(),
        syncs_per_s: (latencies.len() as f64 / elapsed.as_secs_f64()).round(),
        latency: Percentiles::from(&latencies),
        sequential_mb_per_s: sequential_mb_per_s.round(),
        is_fast_enough: Duration::from_micros(latencies.value_at_quantile(0.99)) < FAST_P99,
    })
}

fn measure_appends(path: &Path, duration: Duration) -> io::Result<(Histogram<u64>, Duration)> {
    let mut file = File::create(path)?;
    let body = random_body(APPEND_BYTES);
    let mut latencies = histogram();
    let started = Instant::now();
    while started.elapsed() < duration || latencies.is_empty() {
        let append = Instant::now();
        file.write_all(&body)?;
        file.sync_data()?;
        record(&mut latencies, append.elapsed());
    }
    Ok((latencies, started.elapsed()))
}

/// Returns the sequential write throughput in megabytes (10^6 bytes) per second.
fn measure_sequential(path: &Path) -> io::Result<f64> {
    let mut file = File::create(path)?;
    let block = random_body(BLOCK_BYTES);
    let started = Instant::now();
    for _ in 0..SEQUENTIAL_BLOCKS {
        file.write_all(&block)?;
    }
    file.sync_data()?;
    let bytes = f64::from(SEQUENTIAL_BLOCKS) * f64::from(BLOCK_BYTES);
    Ok(bytes / 1e6 / started.elapsed().as_secs_f64())
}
