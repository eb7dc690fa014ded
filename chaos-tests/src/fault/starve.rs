//! Too little of what a process needs: processor, memory, descriptors.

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

/// The quota's period: what the kernel takes for control groups.
const PERIOD: Duration = Duration::from_millis(100);
/// The part of it in which a broker runs.
const SHARE: f64 = 0.02;

/// All brokers run for a part of each period only, as under a quota of the kernel.
///
/// Stopping and continuing them is what quotas do, too, and needs no rights on a control group.
pub(super) async fn processor(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let size = field.cluster.size() as u32;
    field.begins(0..field.cluster.size());
    let term = field.cluster.term().await?;
    let (began, before) = (Instant::now(), used(field)?);
    let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
    let runs = PERIOD.mul_f64(SHARE);
    for broker in 0..size {
        let pid = field.cluster.pid(broker as usize).context("a broker is down")?;
        let pid = Pid::from_raw(pid.cast_signed()).context("no process id")?;
        let stop = stop.clone();
        tasks.spawn(async move {
            // Not all at the same moment: that would be one slow clock for all.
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
    // Each ends in the part of its period in which its broker runs.
    while tasks.join_next().await.is_some() {}
    field.cluster.ensure_alive()?;
    let seconds = began.elapsed().as_secs_f64();
    let share = used(field)?.saturating_sub(before).as_secs_f64() / f64::from(size) / seconds;
    let terms = field.cluster.term().await?.saturating_sub(term);
    // An election that fails for lack of time causes the next one: this must not keep repeating.
    must!(terms as f64 <= seconds, "{terms} terms in {seconds:.1} s");
    let evidence =
        format!("each broker had {:.1} % of a processor; {terms} new terms", 100.0 * share);
    // Brokers that use less than their share do not lack processor time.
    Ok(Effect { is_seen: share > 0.5 * SHARE, evidence })
}

fn used(field: &Field) -> anyhow::Result<Duration> {
    let pids = (0..field.cluster.size()).filter_map(|broker| field.cluster.pid(broker));
    pids.map(processor_time).sum()
}

/// What the leader may have beyond what it has.
const SPARE_BYTES: u64 = 16 << 20;
/// What each request says that it has. Below the limit of a send: more is refused at once.
const REQUEST_BYTES: u32 = 16 << 20;
const REQUESTS: u32 = 64;
/// How long a process without memory may keep running.
const END_LIMIT: Duration = Duration::from_secs(5);

pub(super) async fn memory(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let leader = field.cluster.leader().await?;
    field.begins([leader]);
    let pid = field.cluster.pid(leader).context("it is down")?;
    // A limit ends with the process, and this process must end: nothing to lift.
    SoftLimit::set(pid, "as", status_bytes(pid, "VmSize")? + SPARE_BYTES).map(drop)?;
    let address = &field.cluster.client_addresses()[leader];
    let mut requests: Vec<TcpStream> = Vec::new();
    for _ in 0..REQUESTS {
        // The process may have ended by now.
        let Ok(mut request) = TcpStream::connect(address).await else { break };
        let sent = request.write_all(&beginning_of_send(REQUEST_BYTES)).await;
        requests.extend(sent.ok().map(|()| request));
    }
    tokio::time::sleep(hold).await;

    let ended = field.cluster.ended_within(leader, END_LIMIT).await?;
    drop(requests);
    let Some(status) = ended else {
        // It found all it needs in what it had.
        field.cluster.kill(leader)?;
        field.cluster.restart(leader)?;
        let evidence = "the process went on with what it had".to_owned();
        return Ok(Effect { is_seen: false, evidence });
    };
    must!(!status.success(), "it ended as if nothing had been");
    field.cluster.restart(leader)?;
    field.cluster.caught_up(leader).await?;
    let (request, spare) = (REQUEST_BYTES >> 20, SPARE_BYTES >> 20);
    let evidence = format!(
        "{REQUESTS} requests of {request} MiB and {spare} MiB of memory: it ended, {status}"
    );
    Ok(Effect { is_seen: true, evidence })
}

/// Connections that are tried at each port while there is no descriptor left.
const KNOCKS: usize = 20;
/// Failed accepts a second above which an accept loop spins. Three loops that wait between two of them,
/// 10 ms at first and then longer, have less, and one that spins has thousands, on a busy machine too.
const FAILURES_PER_S_MAX: f64 = 200.0;
const FAILURES: &str = "raftmq_accept_errors_total";
/// The exit code of a process that cannot continue (docs: exit codes).
const STORAGE_FAILED: i32 = 70;

pub(super) async fn descriptors(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let leader = field.cluster.leader().await?;
    field.begins([leader]);
    let name = field.cluster.name(leader).to_owned();
    let address = field.cluster.http_address(leader);
    let pid = field.cluster.pid(leader).context("it is down")?;
    let log_bytes = field.cluster.log_of(leader)?.len();
    let (began, before) = (Instant::now(), read_counter(&address, FAILURES).await?);
    let limit = SoftLimit::set(pid, "nofile", kernel::descriptors(pid)? as u64)?;
    let cluster = &field.cluster;
    let ports = [cluster.client_addresses(), cluster.peer_addresses(), cluster.admin_addresses()];
    let mut knocking = Vec::new();
    for port in ports.iter().map(|addresses| &addresses[leader]) {
        for _ in 0..KNOCKS {
            // The kernel takes it, the process cannot; or it has ended by now, which is judged
            // at the end.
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
            "{name} had no descriptors and ended with {status}"
        );
        field.cluster.restart(leader)?;
        let evidence = format!("it could not open a file of its log: {status}");
        return Ok(Effect { is_seen: true, evidence });
    }
    limit.lift()?;
    let elapsed = began.elapsed();
    let failures = read_counter(&address, FAILURES).await? - before;
    let rate = failures / elapsed.as_secs_f64();
    must!(rate < FAILURES_PER_S_MAX, "{name} spins: {rate:.0} failed accepts a second");
    drop(knocking);
    // All its ports must answer again, to others as well.
    field.cluster.caught_up(leader).await?;
    let evidence =
        format!("{complaints} accepts failed and were logged, {rate:.1} a second failed");
    Ok(Effect { is_seen: complaints > 0, evidence })
}
