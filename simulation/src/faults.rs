//! Makes faults happen, one after the other, and takes them back.

use std::sync::Arc;
use std::time::Duration;

use raftmq_broker::simulation::SimulatedBroker;
use raftmq_env::Disk;
use raftmq_env::Process;
use raftmq_env::disk::Faults;
use raftmq_env::draw;
use raftmq_env::net;
use raftmq_env::net::Quality;
use raftmq_env::trace;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::cluster::Death;
use crate::cluster::config;
use crate::loss::Loss;
use crate::operator::Operator;
use crate::plan::Fault;

/// How long a node that lost its disk may take to become a voter, while nothing else goes wrong.
pub const REJOIN: Duration = Duration::from_secs(90);
/// How long the log may take to grow until some of it is trimmed.
const TRIM: Duration = Duration::from_secs(60);
/// Host of a process that takes itself for a member.
const STRAY_HOST: u64 = 99;

/// Faults until the time of the plan is over; all are taken back at the end. Returns how many.
pub async fn torment(operator: &Operator) -> u64 {
    let cluster = &operator.cluster;
    let until = Instant::now() + cluster.plan.chaos;
    let mut count = 0;
    while Instant::now() < until {
        let (low, high) = cluster.plan.between_faults_ms;
        tokio::time::sleep(Duration::from_millis(draw().between(low, high))).await;
        let kinds = &cluster.plan.faults;
        let fault = kinds[draw().between(0, kinds.len() as u64 - 1) as usize];
        trace::note(format_args!("fault {fault:?}"));
        happen(operator, fault).await;
        count += 1;
    }
    for node_id in cluster.ids() {
        let plan = &cluster.plan;
        cluster.disk(node_id).set_faults(|faults| {
            *faults = Faults { flush_us: plan.flush_us, ..Faults::default() };
        });
        cluster.set_troubled(node_id, false);
        if let Some(process) = cluster.process(node_id) {
            process.set_clock_wrong_ms(0);
            process.resume();
        }
    }
    healthy_links(cluster);
    count
}

/// Every link as the plan has it.
pub fn healthy_links(cluster: &Cluster) {
    each_link(cluster, |from, to| {
        let delay_us = cluster.plan.delay_us;
        net::set_quality(from, to, Quality { delay_us, ..Quality::default() });
        net::set_cut(from, to, false);
    });
    cluster.ids().for_each(|node_id| cluster.set_troubled(node_id, false));
}

/// A KiB takes 10 ms on its way to a node.
fn slow_links_to(cluster: &Cluster, node_id: u64) {
    let quality = Quality { delay_us: cluster.plan.delay_us, kib_us: 10_000, lost_permille: 0 };
    let others = cluster.ids().filter(|other| *other != node_id);
    others.for_each(|other| net::set_quality(other, node_id, quality));
}

fn trouble_all(cluster: &Cluster) {
    cluster.ids().for_each(|node_id| cluster.set_troubled(node_id, true));
}

/// Cuts a node off from all others.
fn cut_off(cluster: &Cluster, node_id: u64, from: bool, to: bool) {
    cluster.set_troubled(node_id, true);
    for other in cluster.ids().filter(|other| *other != node_id) {
        net::set_cut(node_id, other, from);
        net::set_cut(other, node_id, to);
    }
}

fn each_link(cluster: &Cluster, change: impl Fn(u64, u64)) {
    for from in cluster.ids() {
        for to in cluster.ids().filter(|to| *to != from) {
            change(from, to);
        }
    }
}

/// Some node; the leader half of the time.
fn some_node(cluster: &Cluster) -> u64 {
    let any = cluster.any_id();
    let leader = cluster.leader();
    if draw().once_in(2) { leader.unwrap_or(any) } else { any }
}

async fn lasting(cluster: &Cluster) {
    let (low, high) = cluster.plan.fault_ms;
    tokio::time::sleep(Duration::from_millis(draw().between(low, high))).await;
}

fn down(low_ms: u64, high_ms: u64) -> Duration {
    Duration::from_millis(draw().between(low_ms, high_ms))
}

async fn happen(operator: &Operator, fault: Fault) {
    let cluster = &*operator.cluster;
    let node_id = some_node(cluster);
    let disk = cluster.disk(node_id);
    match fault {
        Fault::Kill => {
            let death = Death { down: down(10, 2000), ..Death::default() };
            cluster.kill(node_id, death, "killed");
        }
        Fault::PowerCut => {
            let death = Death { power_lost: true, down: down(100, 3000), ..Death::default() };
            cluster.arrange(node_id, death);
            // Within the next changes; a disk that is idle dies at once.
            disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 40)));
            tokio::time::sleep(down(50, 1500)).await;
            if disk.faults().crash_at_change.is_some() {
                cluster.kill(node_id, death, "power cut");
            }
        }
        Fault::PowerCutAll => {
            for node_id in cluster.ids() {
                let death = Death { power_lost: true, down: down(100, 1500), ..Death::default() };
                cluster.kill(node_id, death, "power cut of all");
            }
        }
        Fault::Pause => {
            if let Some(process) = cluster.process(node_id) {
                pause(cluster, node_id, &process, lasting(cluster)).await;
            }
        }
        Fault::CutOff => {
            let ways = draw().between(0, 2);
            cut_off(cluster, node_id, ways != 1, ways != 2);
            lasting(cluster).await;
            healthy_links(cluster);
        }
        Fault::Split => {
            trouble_all(cluster);
            let side = Vec::from_iter(cluster.ids().filter(|_| draw().once_in(2)));
            each_link(cluster, |from, to| {
                net::set_cut(from, to, side.contains(&from) != side.contains(&to));
            });
            lasting(cluster).await;
            healthy_links(cluster);
        }
        Fault::BadLinks => {
            trouble_all(cluster);
            let high = draw().between(1_000, 80_000);
            let lost_permille = draw().between(0, 100);
            let delay_us = (cluster.plan.delay_us.0, high);
            let quality = Quality { delay_us, lost_permille, ..Quality::default() };
            each_link(cluster, |from, to| {
                if draw().once_in(2) {
                    net::set_quality(from, to, quality);
                }
            });
            lasting(cluster).await;
            healthy_links(cluster);
        }
        Fault::SlowDisk => {
            disk.set_faults(|faults| faults.flush_us = (10_000, 200_000));
            lasting(cluster).await;
            disk.set_faults(|faults| faults.flush_us = cluster.plan.flush_us);
        }
        Fault::HungDisk => {
            cluster.set_troubled(node_id, true);
            disk.set_faults(|faults| faults.hangs = true);
            lasting(cluster).await;
            disk.set_faults(|faults| faults.hangs = false);
            cluster.set_troubled(node_id, false);
        }
        Fault::FailedFlush => {
            // The process ends itself; its host keeps running, or loses power soon after.
            let power_lost = draw().once_in(2);
            let death = Death { power_lost, down: down(100, 1000), ..Death::default() };
            cluster.arrange(node_id, death);
            disk.set_faults(|faults| faults.fail_flush = Some(draw().between(1, 20)));
            lasting(cluster).await;
            disk.set_faults(|faults| faults.fail_flush = None);
        }
        Fault::Transfer => transfer(cluster, node_id, None).await,
        Fault::Clock => {
            if let Some(process) = cluster.process(node_id) {
                process.set_clock_wrong_ms(draw().between(0, 4000) as i64 - 2000);
            }
        }
        Fault::Away => {
            let death = Death { down: down(5_000, 15_000), ..Death::default() };
            cluster.kill(node_id, death, "away for long");
        }
        Fault::Damage => lose_disk(cluster, node_id, Loss::NewestEntry, rejoined(cluster)).await,
        Fault::EmptyDisk => lose_disk(cluster, node_id, Loss::Everything, rejoined(cluster)).await,
        Fault::Loses(loss) => lose_disk(cluster, node_id, loss, rejoined(cluster)).await,
        Fault::InterruptedInstall => {
            trimmed(cluster).await;
            let interrupt = interrupt_install(cluster, node_id);
            lose_disk(cluster, node_id, Loss::Everything, interrupt).await;
        }
        Fault::KilledInstall => {
            trimmed(cluster).await;
            let kill = kill_install(cluster, node_id);
            lose_disk(cluster, node_id, Loss::Everything, kill).await;
        }
        Fault::SmallDisk => {
            trimmed(cluster).await;
            // What is in use now and half of it once more, for what clients send meanwhile.
            let size_bytes = disk.used_bytes() * 3 / 2;
            let shrink = async {
                disk.set_faults(|faults| faults.size_bytes = Some(size_bytes));
                rejoined(cluster).await;
                disk.set_faults(|faults| faults.size_bytes = None);
            };
            lose_disk(cluster, node_id, Loss::Everything, shrink).await;
        }
        Fault::SlowJoin => {
            trimmed(cluster).await;
            let slow = async {
                slow_links_to(cluster, node_id);
                rejoined(cluster).await;
                healthy_links(cluster);
            };
            lose_disk(cluster, node_id, Loss::Everything, slow).await;
        }
        Fault::HungSource => {
            trimmed(cluster).await;
            lose_disk(cluster, node_id, Loss::Everything, hang_source(cluster, node_id)).await;
        }
        Fault::DamagedSource => damage_source(cluster, node_id).await,
        Fault::DamagedPair => damage_pair(cluster).await,
        Fault::SlowDisks => {
            for node_id in cluster.ids() {
                let slow = |faults: &mut Faults| faults.flush_us = (800_000, 1_500_000);
                cluster.disk(node_id).set_faults(slow);
            }
            tokio::time::sleep(Duration::from_secs(10)).await;
            if let Some(leader) = cluster.leader() {
                let death = Death { down: Duration::from_secs(40), ..Death::default() };
                cluster.kill(leader, death, "it led with a slow disk");
            }
            tokio::time::sleep(Duration::from_secs(50)).await;
        }
        Fault::SlowSnapshots => slow_snapshots(cluster).await,
        Fault::SlowReads => slow_reads(cluster, node_id).await,
        Fault::Stray => stray(cluster, node_id).await,
        Fault::Diverge => diverge(cluster, node_id).await,
        Fault::HungStore => {
            cluster.storage.disk().set_faults(|faults| faults.hangs = true);
            lasting(cluster).await;
            cluster.storage.disk().set_faults(|faults| faults.hangs = false);
        }
        Fault::Replace => operator.replace(node_id).await,
        Fault::LostEntry => operator.lose_entry().await,
        Fault::Recover => operator.recover().await,
        Fault::Restore => operator.restore().await,
    }
}

/// Makes the state of a node wrong, and waits until the node has noticed that and has rebuilt it.
async fn diverge(cluster: &Cluster, node_id: u64) {
    if !settled(cluster, Duration::from_secs(10)).await {
        return;
    }
    cluster.checks.diverge(Some(node_id));
    let is_rebuilt = || {
        let raft = |id| Some(cluster.node(id)?.1.raft());
        let same =
            cluster.ids().filter(|id| *id != node_id).filter_map(raft).map(|it| it.applied());
        let own = raft(node_id).filter(|it| !it.is_quarantined()).map(|it| it.applied());
        cluster.checks.has_diverged()
            && own.is_some_and(|own| {
                own.position.map_or(0, |it| it.index) >= cluster.checks.diverged_until()
                    && Vec::from_iter(same).iter().all(|it| it.state_hash == own.state_hash)
            })
    };
    if !eventually(REJOIN, is_rebuilt).await {
        trace::violation(format_args!("node {node_id} goes on with a wrong state"));
    }
    cluster.checks.diverge(None);
}

/// Asks a node to hand leadership over, if it leads.
pub async fn transfer(cluster: &Cluster, from: u64, to: Option<u64>) {
    if let Some((process, broker)) = cluster.node(from) {
        let group = broker.raft();
        let hand_over = process.run(async move { group.transfer_leader(to).await });
        // A refusal is an outcome like any other.
        let _ = tokio::time::timeout(Duration::from_secs(6), hand_over).await;
    }
}

async fn pause(
    cluster: &Cluster,
    node_id: u64,
    process: &Process,
    lasting: impl Future<Output = ()>,
) {
    cluster.set_troubled(node_id, true);
    process.pause();
    lasting.await;
    process.resume();
    cluster.set_troubled(node_id, false);
}

/// A disk may lose something only while all others are well: two at once are a loss that nobody
/// survives. `meanwhile` begins as the node starts again.
async fn lose_disk(
    cluster: &Cluster,
    node_id: u64,
    loss: Loss,
    meanwhile: impl Future<Output = ()>,
) {
    if !settled(cluster, Duration::from_secs(10)).await {
        return;
    }
    let death = Death { loss, down: down(10, 500), ..Death::default() };
    cluster.kill(node_id, death, "its disk loses something");
    tokio::time::sleep(Duration::from_secs(1)).await;
    meanwhile.await;
}

/// Waits until Raft has forgotten old entries on every node: an emptied one then needs a snapshot.
async fn trimmed(cluster: &Cluster) {
    forgotten(cluster, 1, TRIM).await;
}

/// Waits until Raft has forgotten the entry at `index` on every node.
async fn forgotten(cluster: &Cluster, index: u64, patience: Duration) {
    let until = Instant::now() + patience;
    while Instant::now() < until {
        let first = |node_id| {
            let (_, broker) = cluster.node(node_id)?;
            Some(broker.raft().status().raft_first_index)
        };
        if cluster.ids().all(|node_id| first(node_id) > Some(index)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    trace::violation(format_args!(
        "after {} s retention has not deleted entry {index}",
        patience.as_secs()
    ));
}

/// Waits until every node is a voter again.
pub async fn rejoined(cluster: &Cluster) {
    if !settled(cluster, REJOIN).await {
        let state = |node_id| {
            let status = cluster.node(node_id)?.1.raft().status();
            Some((status.membership, status.applied_index, status.trouble))
        };
        let states: Vec<_> = cluster.ids().map(state).collect();
        trace::violation(format_args!(
            "nobody else is in trouble, and after {} s a node is no voter again: {states:?}",
            REJOIN.as_secs()
        ));
    }
}

/// Breaks the connections of a node that joins, again and again, while its disk is slow.
async fn interrupt_install(cluster: &Cluster, node_id: u64) {
    let disk = cluster.disk(node_id);
    disk.set_faults(|faults| (faults.name_us, faults.read_us) = ((50_000, 400_000), 50));
    for _ in 0..4 {
        if until_receiving(&disk, Duration::from_secs(15)).await {
            tokio::time::sleep(down(0, 4000)).await;
        }
        // Longer than it takes to notice that a peer is silent.
        let silence = tokio::time::sleep(down(5_500, 9_000));
        match cluster.process(node_id) {
            Some(process) if draw().once_in(2) => pause(cluster, node_id, &process, silence).await,
            _ => {
                cut_off(cluster, node_id, true, true);
                silence.await;
                healthy_links(cluster);
            }
        }
    }
    disk.set_faults(|faults| (faults.name_us, faults.read_us) = ((0, 0), 0));
    rejoined(cluster).await;
}

/// Kills a node that joins at some change of its disk after a snapshot began to arrive.
async fn kill_install(cluster: &Cluster, node_id: u64) {
    let disk = cluster.disk(node_id);
    for _ in 0..4 {
        if until_receiving(&disk, Duration::from_secs(15)).await {
            disk.set_faults(|faults| faults.crash_at_change = Some(draw().between(1, 250)));
        }
        tokio::time::sleep(down(500, 2_000)).await;
    }
    disk.set_faults(|faults| faults.crash_at_change = None);
    rejoined(cluster).await;
}

/// The leader reads nothing more from its disk while a node that joins fetches a snapshot from it, and another one
/// leads.
async fn hang_source(cluster: &Cluster, node_id: u64) {
    slow_links_to(cluster, node_id);
    let is_receiving = until_receiving(&cluster.disk(node_id), Duration::from_secs(15)).await;
    if let Some(source) = cluster.leader().filter(|_| is_receiving) {
        cluster.disk(source).set_faults(|faults| faults.read_us = 1_000_000_000);
        let successor = cluster.ids().find(|other| ![source, node_id].contains(other));
        for _ in 0..10 {
            transfer(cluster, source, successor).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        healthy_links(cluster);
        // The node waits for a minute until it asks another one.
        settled(cluster, REJOIN).await;
        cluster.disk(source).set_faults(|faults| faults.read_us = 0);
    }
    healthy_links(cluster);
    rejoined(cluster).await;
}

/// Waits until a snapshot arrives at a disk. `false`: none did.
async fn until_receiving(disk: &Disk, patience: Duration) -> bool {
    let until = Instant::now() + patience;
    while Instant::now() < until {
        if disk.files().iter().any(|path| path.starts_with("incoming")) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    false
}

/// Damages an old entry of a node, lets that node lead, and empties another one.
async fn damage_source(cluster: &Cluster, node_id: u64) {
    lose_disk(cluster, node_id, Loss::OldEntry, rejoined(cluster)).await;
    if let Some(leader) = cluster.leader().filter(|leader| *leader != node_id) {
        transfer(cluster, leader, Some(node_id)).await;
    }
    let other = node_id % cluster.plan.node_count + 1;
    let needs_it = async { tokio::time::sleep(Duration::from_secs(20)).await };
    lose_disk(cluster, other, Loss::Everything, needs_it).await;
    // What an operator does with a node whose log is damaged.
    lose_disk(cluster, node_id, Loss::Everything, rejoined(cluster)).await;
}

/// Two nodes lose their tables and an entry each, and the third one stays down for a minute.
async fn damage_pair(cluster: &Cluster) {
    // Until there are some segments.
    tokio::time::sleep(Duration::from_secs(5)).await;
    if !settled(cluster, Duration::from_secs(10)).await {
        return;
    }
    for node_id in cluster.ids() {
        let (seconds, loss) = match node_id {
            1 | 2 => (1, Loss::TablesAndEntry(node_id as usize)),
            _ => (60, Loss::Nothing),
        };
        let death = Death { down: Duration::from_secs(seconds), loss, ..Death::default() };
        cluster.kill(node_id, death, "the whole group stops");
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    let until = Instant::now() + Duration::from_secs(40);
    while cluster.leader().is_none() {
        if Instant::now() >= until {
            trace::violation(format_args!(
                "two nodes that need entries of each other do not start"
            ));
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    rejoined(cluster).await;
}

/// Makes all snapshots slow, until everything that is in the log now has been deleted.
async fn slow_snapshots(cluster: &Cluster) {
    trimmed(cluster).await;
    let slow = |checkpoint_us| {
        for node_id in cluster.ids() {
            cluster.disk(node_id).set_faults(|faults| faults.checkpoint_us = checkpoint_us);
        }
    };
    slow(11_000_000);
    let nodes = cluster.ids().filter_map(|node_id| cluster.node(node_id));
    let newest = nodes.map(|(_, broker)| broker.raft().status().last_log_index).max();
    forgotten(cluster, newest.unwrap_or(0), 4 * TRIM).await;
    slow(0);
}

/// Lets a follower return that was away for long. The leader has restarted meanwhile, so that it reads from its disk
/// what the follower lacks.
async fn slow_reads(cluster: &Cluster, follower: u64) {
    if !settled(cluster, Duration::from_secs(10)).await {
        return;
    }
    let away = Death { down: Duration::from_secs(20), ..Death::default() };
    cluster.kill(follower, away, "away for long");
    tokio::time::sleep(Duration::from_secs(8)).await;
    for other in cluster.ids().filter(|other| *other != follower) {
        cluster.kill(other, Death::default(), "what it has in memory is to go");
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    let leading = || {
        let node_id = cluster.leader()?;
        Some((node_id, cluster.node(node_id)?.1.leading_term()?))
    };
    let before = leading();
    let Some((process, broker)) = before.and_then(|(leader, _)| cluster.node(leader)) else {
        return;
    };
    let slow = |read_us, checkpoint_us| {
        let change = |faults: &mut Faults| {
            (faults.read_us, faults.checkpoint_us) = (read_us, checkpoint_us);
        };
        process.disk().set_faults(change);
    };
    slow(50_000, 3_000_000);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let group = broker.raft();
    tokio::spawn(process.run(async move { group.snapshot().await }));
    tokio::time::sleep(Duration::from_secs(15)).await;
    slow(0, 0);
    let after = leading();
    if after != before {
        trace::violation(format_args!(
            "a leader that reads slowly was deposed: {before:?} became {after:?}"
        ));
    }
    rejoined(cluster).await;
}

/// A process with the number of a member, an empty disk and an address of its own.
async fn stray(cluster: &Cluster, node_id: u64) {
    if !settled(cluster, Duration::from_secs(10)).await {
        return;
    }
    let process = Process::start(STRAY_HOST, draw().between(0, u64::MAX), Disk::default());
    let config = config(cluster, &process, node_id);
    tokio::spawn(process.run(async move {
        let on_fatal = Arc::new(|_: &std::io::Error| ());
        let broker = SimulatedBroker::start(config, on_fatal, |machine| machine).await;
        std::future::pending::<()>().await;
        drop(broker);
    }));
    tokio::time::sleep(Duration::from_secs(15)).await;
    process.kill("it was started by mistake");
    rejoined(cluster).await;
}

/// Waits until every node is a voter and has all its segments. Returns `false` after `patience`.
pub async fn settled(cluster: &Cluster, patience: Duration) -> bool {
    let has_all = |id| cluster.node(id).is_some_and(|(_, it)| !it.raft().status().is_fetching);
    eventually(patience, || cluster.count_voters() && cluster.ids().all(has_all)).await
}

/// Waits until `holds`. Returns `false` after `patience`.
pub async fn eventually(patience: Duration, holds: impl Fn() -> bool) -> bool {
    let until = Instant::now() + patience;
    while !holds() {
        if Instant::now() >= until {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    true
}
