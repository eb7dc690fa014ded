//! Resource starvation faults: CPU, memory and file descriptors.

use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::counter::read_counter;
use super::kernel::{self, SoftLimit, processor_time, status_bytes};
use super::poison::beginning_of_send;
use super::{Effect, Field};
use crate::must;

/// The period of the simulated CPU quota, which is the kernel's default for cgroups.
const PERIOD: Duration = Duration::from_millis(100);
/// The fraction of each period in which a broker runs.
const SHARE: f64 = 0.02;

/// Throttles all brokers as a cgroup CPU quota would.
///
/// SIGSTOP and SIGCONT have the same effect as a quota, and need no cgroup privileges.
pub(super) async fn processor(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let size = field.cluster.size() as u32;
    field.begins(0..field.cluster.size());
    let term = field.cluster.term().await?;
    let (began, before) = (Instant::now(), used(field)?);
    let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
    let runs = PERIOD.mul_f64(SHARE);
    for broker in 0..size {
        let pid = field.cluster.pid(broker as usize).context("a broker is down")?;
        let pid = Pid::from_raw(pid.cast_signed()).context("invalid process id")?;
        let stop = stop.clone();
        tasks.spawn(async move {
            // Stagger the brokers. Pausing all at once would only simulate a uniformly slow clock.
            tokio::time::sleep(PERIOD * broker / size).await;
            while !stop.is_cancelled() && kill_process(pid, Signal::STOP).is_ok() {
                tokio::time::sleep(PERIOD - runs).await;
                kill_process(pid, Signal::CONT).ok();
                tokio::time::sleep(runs).await;
            }
        });
    }
    tokio::time::sleep(hold).await;
    stop.cancel();
    // Each task ends after a SIGCONT, so no broker stays stopped.
    while tasks.join_next().await.is_some() {}
    field.cluster.ensure_alive()?;
    let seconds = began.elapsed().as_secs_f64();
    let share = used(field)?.saturating_sub(before).as_secs_f64() / f64::from(size) / seconds;
    let terms = field.cluster.term().await?.saturating_sub(term);
    // An election that times out triggers the next one, which must not become a livelock.
    must!(terms as f64 <= seconds, "{terms} terms in {seconds:.1} s");
    let evidence =
        format!("each broker used {:.1} % of a CPU; {terms} new terms", 100.0 * share);
    // Brokers that use much less than their quota are not starved.
    Ok(Effect { is_seen: share > 0.5 * SHARE, evidence })
}

fn used(field: &Field) -> anyhow::Result<Duration> {
    let pids = (0..field.cluster.size()).filter_map(|broker| field.cluster.pid(broker));
    pids.map(processor_time).sum()
}

/// The address space that the leader may allocate beyond its current size.
const SPARE_BYTES: u64 = 16 << 20;
/// The declared length of each request. It is below the send size limit, because larger requests
/// are rejected immediately.
const REQUEST_BYTES: u32 = 16 << 20;
const REQUESTS: u32 = 64;
/// The timeout for a process to exit after it runs out of memory.
const END_LIMIT: Duration = Duration::from_secs(5);

pub(super) async fn memory(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let leader = field.cluster.leader().await?;
    field.begins([leader]);
    let pid = field.cluster.pid(leader).context("the leader is down")?;
    // The limit needs no restoring, because this process will exit or be killed.
    SoftLimit::set(pid, "as", status_bytes(pid, "VmSize")? + SPARE_BYTES).map(drop)?;
    let address = &field.cluster.client_addresses()[leader];
    let mut requests: Vec<TcpStream> = Vec::new();
    for _ in 0..REQUESTS {
        // The process may already have exited.
        let Ok(mut request) = TcpStream::connect(address).await else { break };
        let sent = request.write_all(&beginning_of_send(REQUEST_BYTES)).await;
        requests.extend(sent.ok().map(|()| request));
    }
    tokio::time::sleep(hold).await;

    let ended = field.cluster.ended_within(leader, END_LIMIT).await?;
    drop(requests);
    let Some(status) = ended else {
        // The process handled the requests within its existing address space.
        field.cluster.kill(leader)?;
        field.cluster.restart(leader)?;
        let evidence = "the process did not run out of memory".to_owned();
        return Ok(Effect { is_seen: false, evidence });
    };
    must!(!status.success(), "the broker exited with status 0 when out of memory");
    field.cluster.restart(leader)?;
    field.cluster.caught_up(leader).await?;
    let (request, spare) = (REQUEST_BYTES >> 20, SPARE_BYTES >> 20);
    let evidence = format!(
        "{REQUESTS} requests of {request} MiB with {spare} MiB of spare memory: the process exited \
         with {status}"
    );
    Ok(Effect { is_seen: true, evidence })
}

/// The number of connections opened to each port while the broker has no descriptors left.
const KNOCKS: usize = 20;
/// The rate of failed accepts that indicates a busy loop. Three accept loops with a backoff from 10
/// ms stay below it. A busy loop fails thousands of times per second, even on a loaded machine.
const FAILURES_PER_S_MAX: f64 = 200.0;
const FAILURES: &str = "raftmq_accept_errors_total";
/// The documented exit code of a broker that cannot continue.
const STORAGE_FAILED: i32 = 70;

pub(super) async fn descriptors(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let leader = field.cluster.leader().await?;
    field.begins([leader]);
    let name = field.cluster.name(leader).to_owned();
    let address = field.cluster.http_address(leader);
    let pid = field.cluster.pid(leader).context("the leader is down")?;
    let log_bytes = field.cluster.log_of(leader)?.len();
    let (began, before) = (Instant::now(), read_counter(&address, FAILURES).await?);
    let limit = SoftLimit::set(pid, "nofile", kernel::descriptors(pid)? as u64)?;
    let cluster = &field.cluster;
    let ports = [cluster.client_addresses(), cluster.peer_addresses(), cluster.admin_addresses()];
    let mut knocking = Vec::new();
    for port in ports.iter().map(|addresses| &addresses[leader]) {
        for _ in 0..KNOCKS {
            // The kernel completes the handshake, but the process cannot accept. An error means
            // that the process has exited, which is checked below.
            let Ok(connection) = TcpStream::connect(port).await else { break };
            knocking.push(connection);
        }
    }
    tokio::time::sleep(hold).await;

    let log = field.cluster.log_of(leader)?;
    let complaints = log[log_bytes..].matches("could not accept").count();
    if let Some(status) = field.cluster.ended(leader)? {
        must!(
            status.code() == Some(STORAGE_FAILED),
            "{name} ran out of file descriptors and exited with {status}"
        );
        field.cluster.restart(leader)?;
        let evidence = format!("the broker failed to open a log file: {status}");
        return Ok(Effect { is_seen: true, evidence });
    }
    limit.lift()?;
    let elapsed = began.elapsed();
    let failures = read_counter(&address, FAILURES).await? - before;
    let rate = failures / elapsed.as_secs_f64();
    must!(rate < FAILURES_PER_S_MAX, "{name} is busy-looping: {rate:.0} failed accepts/s");
    drop(knocking);
    // All ports must respond again, also to new connections.
    field.cluster.caught_up(leader).await?;
    let evidence =
        format!("{complaints} accept failures were logged; {rate:.1} accepts/s failed");
    Ok(Effect { is_seen: complaints > 0, evidence })
}
