//! Resource starvation faults: CPU, memory and file descriptors.

use std::time::{Duration, Instant};

use anyhow::Context;
use raftmq_test_cluster::must;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::counter::read_counter;
use super::kernel::{self, SoftLimit, cpu_time, status_bytes};
use super::poison::incomplete_send;
use super::{Effect, Testbed};

/// The period of the simulated CPU quota, which is the kernel's default for cgroups.
const PERIOD: Duration = Duration::from_millis(100);
/// The fraction of each period in which a broker runs.
const SHARE: f64 = 0.02;

/// Throttles all brokers as a cgroup CPU quota would.
///
/// SIGSTOP and SIGCONT have the same effect as a quota, and need no cgroup privileges.
pub(super) async fn cpu(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let size = testbed.cluster.size() as u32;
    testbed.record_start(0..testbed.cluster.size());
    let term = testbed.cluster.term().await?;
    let start = Instant::now();
    let before = total_cpu_time(testbed)?;
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let run_time = PERIOD.mul_f64(SHARE);
    for broker in 0..size {
        let pid = testbed.cluster.pid(broker as usize).context("a broker is down")?;
        let pid = Pid::from_raw(pid.cast_signed()).context("invalid process id")?;
        let stop = stop.clone();
        tasks.spawn(async move {
            // Stagger the brokers. Pausing all at once would only simulate a uniformly slow clock.
            tokio::time::sleep(PERIOD * broker / size).await;
            while !stop.is_cancelled() && kill_process(pid, Signal::STOP).is_ok() {
                tokio::time::sleep(PERIOD - run_time).await;
                kill_process(pid, Signal::CONT).ok();
                tokio::time::sleep(run_time).await;
            }
        });
    }
    tokio::time::sleep(duration).await;
    stop.cancel();
    // Each task ends after a SIGCONT, so no broker stays stopped.
    while tasks.join_next().await.is_some() {}
    testbed.cluster.ensure_alive()?;
    let seconds = start.elapsed().as_secs_f64();
    let share =
        total_cpu_time(testbed)?.saturating_sub(before).as_secs_f64() / f64::from(size) / seconds;
    let terms = testbed.cluster.term().await?.saturating_sub(term);
    // An election that times out triggers the next one, which must not become a livelock.
    must!(terms as f64 <= seconds, "{terms} terms in {seconds:.1} s");
    let evidence = format!("each broker used {:.1} % of a CPU; {terms} new terms", 100.0 * share);
    // Brokers that use much less than their quota are not starved.
    Ok(Effect { observed: share > 0.5 * SHARE, evidence })
}

fn total_cpu_time(testbed: &Testbed) -> anyhow::Result<Duration> {
    let pids = (0..testbed.cluster.size()).filter_map(|broker| testbed.cluster.pid(broker));
    pids.map(cpu_time).sum()
}

/// The address space that the leader may allocate beyond its current size.
const SPARE_BYTES: u64 = 16 << 20;
/// The length that each incomplete send request declares. It is below the broker's size limit,
/// because larger requests are rejected before any memory is allocated for them.
const REQUEST_BYTES: u32 = 16 << 20;
const REQUESTS: u32 = 64;
/// The timeout for a process to exit after it runs out of memory.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits the leader's address space, and opens large send requests that never complete, so that
/// the leader runs out of memory.
pub(super) async fn memory(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    testbed.record_start([leader]);
    let pid = testbed.cluster.pid(leader).context("the leader is down")?;
    // The limit needs no restoring, because this process will exit or be killed.
    SoftLimit::set(pid, "as", status_bytes(pid, "VmSize")? + SPARE_BYTES).map(drop)?;
    let address = &testbed.cluster.client_addresses()[leader];
    let mut requests: Vec<TcpStream> = Vec::new();
    for _ in 0..REQUESTS {
        // The process may already have exited.
        let Ok(mut request) = TcpStream::connect(address).await else { break };
        let sent = request.write_all(&incomplete_send(REQUEST_BYTES)).await;
        requests.extend(sent.ok().map(|()| request));
    }
    tokio::time::sleep(duration).await;

    let exit_status = testbed.cluster.wait_for_exit(leader, EXIT_TIMEOUT).await;
    drop(requests);
    let Some(status) = exit_status else {
        // The process handled the requests within its existing address space.
        testbed.cluster.kill(leader)?;
        testbed.cluster.restart(leader)?;
        let evidence = "the process did not run out of memory".to_owned();
        return Ok(Effect { observed: false, evidence });
    };
    must!(!status.success(), "the broker exited with status 0 when out of memory");
    testbed.cluster.restart(leader)?;
    testbed.cluster.wait_for_catch_up(leader).await?;
    let request = REQUEST_BYTES >> 20;
    let spare = SPARE_BYTES >> 20;
    let evidence = format!(
        "{REQUESTS} requests of {request} MiB with {spare} MiB of spare memory: the process exited \
         with {status}"
    );
    Ok(Effect { observed: true, evidence })
}

/// The number of connections opened to each port while the broker has no descriptors left.
const CONNECTIONS_PER_PORT: usize = 20;
/// The rate of failed accepts that indicates a busy loop. The accept loops of the three ports stay
/// below it, because they back off exponentially. A busy loop fails thousands of times per second,
/// even on a loaded machine.
const FAILURES_PER_S_MAX: f64 = 200.0;
const ACCEPT_ERRORS_METRIC: &str = "raftmq_accept_errors_total";
/// The exit code of a broker whose storage fails, for example because it cannot open a log file.
const STORAGE_FAILED: i32 = 70;

pub(super) async fn descriptors(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    testbed.record_start([leader]);
    let name = testbed.cluster.name(leader).to_owned();
    let address = testbed.cluster.http_address(leader);
    let pid = testbed.cluster.pid(leader).context("the leader is down")?;
    let log_bytes = testbed.cluster.broker_log(leader)?.len();
    let start = Instant::now();
    let before = read_counter(&address, ACCEPT_ERRORS_METRIC).await?;
    let limit = SoftLimit::set(pid, "nofile", kernel::descriptors(pid)? as u64)?;
    let cluster = &testbed.cluster;
    let ports = [cluster.client_addresses(), cluster.peer_addresses(), cluster.admin_addresses()];
    let mut connections = Vec::new();
    for port in ports.iter().map(|addresses| &addresses[leader]) {
        for _ in 0..CONNECTIONS_PER_PORT {
            // The kernel completes the handshake, but the process cannot accept. An error means
            // that the process has exited, which is checked below.
            let Ok(connection) = TcpStream::connect(port).await else { break };
            connections.push(connection);
        }
    }
    tokio::time::sleep(duration).await;

    let log = testbed.cluster.broker_log(leader)?;
    let logged_failures = log[log_bytes..].matches("failed to accept connections").count();
    if let Some(status) = testbed.cluster.try_reap(leader)? {
        must!(
            status.code() == Some(STORAGE_FAILED),
            "{name} ran out of file descriptors and exited with {status}"
        );
        testbed.cluster.restart(leader)?;
        let evidence = format!("the broker failed to open a log file: {status}");
        return Ok(Effect { observed: true, evidence });
    }
    limit.restore()?;
    let elapsed = start.elapsed();
    let failures = read_counter(&address, ACCEPT_ERRORS_METRIC).await? - before;
    let rate = failures / elapsed.as_secs_f64();
    must!(rate < FAILURES_PER_S_MAX, "{name} is busy-looping: {rate:.0} failed accepts/s");
    drop(connections);
    // The broker must catch up with the leader and report that it is ready again.
    testbed.cluster.wait_for_catch_up(leader).await?;
    let evidence =
        format!("{logged_failures} accept failures were logged; {rate:.1} accepts/s failed");
    Ok(Effect { observed: logged_failures > 0, evidence })
}
