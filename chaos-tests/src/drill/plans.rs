//! The fault plans and their default workloads. Most plans use the `Queue` workload.

use std::time::Duration;

use rand::Rng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;

use super::messages::{OF_MESSAGES, messages};
use super::parts::{
    SHORT_LOG, SHORT_TRANSACTIONS, available, calm, consumed_queue, interrupted, queue_and_admin,
    settled, silent_failure, step, unnoticed,
};
use super::{Drill, Need};
use crate::check::{Checker, Expectations};
use crate::cluster::Size;
use crate::driver::Client;
use crate::fault::{Clock, Cut, Door, Fault, Interruption, Loss, Sickness, Target, Trouble};
use crate::load::{Churn, Fifo, Flood, Official, Queue, Redelivery, Retried};

const THREE: Size = Size { name_servers: 2, brokers: 3 };
const FIVE: Size = Size { name_servers: 2, brokers: 5 };

const NOTHING: Drill = Drill {
    name: "nothing",
    about: "No faults: measures the baseline and the overhead of the harness.",
    size: THREE,
    needs: &[],
    broker_options: &[],
    workloads: || vec![Box::new(Queue::default())],
    keeps_load: false,
    further_workloads: Vec::new,
    plan: |_| Vec::new(),
    load_after: Duration::from_secs(3),
    requires: &[],
    expect: calm,
    is_ordered: true,
    benchmark: false,
};

/// The drill of the `upgrade` shard. It is in no suite, because it needs an older binary.
const UPGRADE: Drill = Drill {
    name: "upgrade",
    about: "Downgrades each server to RAFTMQ_OLD, upgrades it again, then raises the feature \
            level: no send of an official gRPC or remoting client fails.",
    needs: &[
        Need::Client(Client::Java),
        Need::Client(Client::ClassicJava),
        Need::Client(Client::ClassicGo),
        Need::Older,
    ],
    workloads: || {
        let official = |client| Official { rate_per_s: 20, ..Official::new(client) };
        vec![
            Box::new(Fifo::default()),
            Box::new(official(Client::Java)),
            Box::new(official(Client::ClassicJava)),
            Box::new(official(Client::ClassicGo)),
        ]
    },
    plan: |_| {
        let faults = [Fault::Downgrade, Fault::Upgrade, Fault::RaiseLevel];
        faults.map(|fault| step(fault, 3.0, 5.0)).into()
    },
    // The FIFO checker needs a fault-free period.
    load_after: Duration::from_secs(10),
    requires: &[Checker::FifoOrder],
    expect: unnoticed,
    ..NOTHING
};

/// All fault plans, in the order of `chaos list`.
pub const PLANS: &[Drill] = &[
    NOTHING,
    Drill {
        name: "kill-leader",
        about: "Repeated kill -9 of the leader: nothing is lost, and sends resume within a second.",
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 4.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-follower",
        about: "kill -9 of a follower: clients are not affected.",
        plan: |_| vec![step(Fault::Kill(Target::Follower), 1.5, 3.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-majority",
        about: "kill -9 of the leader and a follower: writes stop until one restarts, and nothing \
                is lost.",
        plan: |_| vec![step(Fault::Kill(Target::Majority), 2.0, 4.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "kill-all",
        about: "kill -9 of all brokers at once: every acknowledged message survives.",
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Kill(Target::All), 0.5, 4.0); 4],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "kill-five",
        about: "Five brokers: kill -9 of the leader, a follower, a majority or all, at random.",
        size: FIVE,
        plan: |random| {
            let targets = [Target::Leader, Target::Majority, Target::All, Target::Follower];
            let draw = |random: &mut ChaCha8Rng| *targets.choose(random).unwrap_or(&Target::All);
            (0..5).map(|_| step(Fault::Kill(draw(random)), 1.5, 4.0)).collect()
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "administration",
        about: "Creates and deletes topics and groups while leaders are killed: each behaves as a \
                linearizable register.",
        workloads: queue_and_admin,
        keeps_load: true,
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 3.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "churn",
        about: "Consumers join, leave and crash while leaders are killed: every message is \
                consumed.",
        workloads: || {
            let queue = Queue::default();
            let churn = Churn { topic: queue.topic.clone() };
            vec![Box::new(queue), Box::new(churn)]
        },
        keeps_load: true,
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "pause-leader",
        about: "Pauses the leader until it is deposed: it serves no stale data after it resumes.",
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Pause(Target::Leader), 6.0, 3.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "pause-majority",
        about: "Pauses a majority: writes stop, and none is lost.",
        plan: |_| vec![step(Fault::Pause(Target::Majority), 2.5, 3.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "rolling-restart",
        about: "Restarts one broker at a time, as in an upgrade: no send fails.",
        plan: |_| vec![step(Fault::RollingRestart, 0.0, 3.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-restart",
        about: "Restarts one broker at a time, slowly enough that it drops out of the routes: no \
                send fails.",
        plan: |_| vec![step(Fault::SlowRollingRestart, 0.0, 3.0)],
        expect: unnoticed,
        ..NOTHING
    },
    UPGRADE,
    Drill {
        name: "restart-storm",
        about: "Kills and restarts a random broker every 0.5 to 3 seconds.",
        plan: |_| vec![step(Fault::RestartStorm, 0.0, 5.0)],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "name-servers",
        about: "Kills all name servers and later restarts them empty: clients with cached routes \
                keep working.",
        plan: |_| vec![step(Fault::KillNameServers, 6.0, 4.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "isolate-leader",
        about: "Isolates the leader from all hosts: a new leader is elected, and the old one \
                serves no stale data.",
        needs: &[Need::Network],
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Partition(Cut::Leader), 6.0, 4.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "partitions",
        about: "Partitions the leader from its peers, then a follower, then each direction alone, \
                then the name servers.",
        needs: &[Need::Network],
        workloads: queue_and_admin,
        plan: |_| {
            let cuts = [
                Cut::LeaderFromPeers,
                Cut::Follower,
                Cut::LeaderOneWayOut,
                Cut::LeaderOneWayIn,
                Cut::NameServers,
            ];
            // Followers still receive the leader's messages until the keep-alive of its connections
            // times out after five seconds.
            let hold_s = |cut| if cut == Cut::LeaderOneWayIn { 9.0 } else { 6.0 };
            cuts.map(|cut| step(Fault::Partition(cut), hold_s(cut), 4.0)).into()
        },
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "bridge-and-ring",
        about: "Five brokers in bridge and ring partitions: a majority keeps making progress.",
        size: FIVE,
        needs: &[Need::Network],
        plan: |_| {
            let cuts = [Cut::Bridge, Cut::Ring, Cut::Bridge, Cut::Ring];
            cuts.map(|cut| step(Fault::Partition(cut), 5.0, 4.0)).into()
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "bad-links",
        about: "Links between brokers lose, delay and corrupt data.",
        needs: &[Need::Network],
        plan: |_| {
            let troubles = [Trouble::Lossy, Trouble::Slow, Trouble::Corrupt];
            troubles.map(|trouble| step(Fault::BadLinks(trouble), 6.0, 4.0)).into()
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "power-cut-all",
        about: "All brokers lose power and unflushed data at once: no acknowledged message is \
                lost.",
        needs: &[Need::Volumes],
        plan: |_| vec![step(Fault::PowerCut(Target::All), 0.3, 4.0); 4],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "power-cut-some",
        about: "The leader, a follower and a majority lose power, one after another.",
        needs: &[Need::Volumes],
        plan: |_| {
            let targets = [Target::Leader, Target::Follower, Target::Majority, Target::Leader];
            targets.map(|target| step(Fault::PowerCut(target), 1.0, 4.0)).into()
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "damaged-log",
        about: "Corrupts a stopped follower's log: it truncates a torn write, and rejoins as a new \
                member after any other corruption.",
        plan: |_| {
            let losses = [Loss::TornWrite, Loss::FlippedBit, Loss::CutTail];
            losses.map(|loss| step(Fault::Damage(loss), 1.0, 3.0)).into()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "emptied-disk",
        about: "A follower restarts with an empty disk: it rejoins as a learner, then votes again.",
        plan: |_| vec![step(Fault::Damage(Loss::Emptied), 1.0, 3.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "amnesia",
        about: "One broker lags, one loses its disk, and the leader is killed: the remaining \
                majority elects no leader until the broker with the full log restarts.",
        plan: |_| vec![step(Fault::Amnesia, 4.0, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "false-candidates",
        about: "A voter rejects a candidate with a shorter log, votes for an up-to-date one, and \
                loses power immediately: it remembers the term of its vote.",
        needs: &[Need::Volumes],
        plan: |_| vec![step(Fault::FalseCandidates, 0.3, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "late-leader",
        about: "A new leader has a topic in its log but has not learned that the entry is \
                committed: it responds only after it has.",
        needs: &[Need::Network, Need::Shim],
        plan: |_| vec![step(Fault::LateLeader, 0.3, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "lagging-node",
        about: "A follower falls behind the start of the log, installs a snapshot, and leads.",
        broker_options: SHORT_LOG,
        workloads: || vec![Box::new(Queue { body_bytes: 2048, ..Queue::default() })],
        keeps_load: true,
        // The node leads for longer than the invisible duration, so it must redeliver in-flight
        // messages, which requires their bodies.
        plan: |_| vec![step(Fault::Lag, 14.0, 12.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-disk",
        about: "Each flush of the leader takes 200 ms longer: writes continue.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Slow), 6.0, 4.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-while-flushing",
        about: "Kills all brokers during slow flushes: no acknowledged message was only in memory.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::KillWhileFlushing, 0.5, 4.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "hung-disk",
        about: "The leader's flushes hang: it transfers leadership.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Hung), 12.0, 5.0)],
        // Failover must complete long before the disk recovers.
        expect: || Expectations { failover_max_ms: Some(8000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "flush-error",
        about: "The leader's flush fails: it exits without acknowledging anything else.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::FlushError), 2.0, 4.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "full-disk",
        about: "The leader's disk is full: it transfers leadership and recovers when space is \
                freed.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Full), 12.0, 5.0)],
        // Failover must complete long before space is freed.
        expect: || Expectations { failover_max_ms: Some(8000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "full-disks",
        about: "All disks fill up: sends are rejected, consumers receive every acknowledged \
                message, and sends resume when space is freed.",
        needs: &[Need::Volumes],
        workloads: consumed_queue,
        keeps_load: true,
        plan: |_| vec![step(Fault::FullDisks, 5.0, 4.0)],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "tight-disks",
        about: "The disks hold only seconds of messages: consumed messages are deleted early, and \
                no send is rejected.",
        needs: &[Need::Volumes],
        broker_options: &["--segment-bytes=1048576"],
        // In 25 seconds, this writes more than the free space.
        workloads: || {
            vec![Box::new(Queue { body_bytes: 16 << 10, abandon: 0.0, ..Queue::default() })]
        },
        keeps_load: true,
        plan: |_| vec![step(Fault::TightDisks, 25.0, 2.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "clock-jump",
        about: "The leader's wall clock jumps by an hour, then runs fast and slow: nothing is \
                delivered early.",
        needs: &[Need::Shim],
        plan: |_| {
            let clocks = [Clock::JumpAhead, Clock::JumpBack, Clock::Fast, Clock::Slow];
            clocks.map(|clock| step(Fault::WrongClock(clock), 5.0, 2.0)).into()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "poison",
        about: "Sends garbage, invalid and truncated requests to every port: no server exits, \
                leaks memory or stores them.",
        plan: |_| {
            let doors = [Door::Client, Door::Peer, Door::Admin, Door::Http, Door::NameServer];
            doors.map(|door| step(Fault::Poison(door), 4.0, 1.0)).into()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-timers",
        about: "The leader's clocks and leases run at half speed: it serves no stale data.",
        needs: &[Need::Shim],
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::WrongClock(Clock::SlowTimers), 5.0, 3.0); 2],
        // When the fault ends, the wall clock jumps forward to the real time, which a monotonic
        // clock never does. In-flight messages can be redelivered early by the size of the jump.
        expect: || Expectations { clock_slack_ms: 3000, ..available() },
        ..NOTHING
    },
    Drill {
        name: "stale-name-servers",
        about: "Pauses the name servers during a leader change: the route with the highest term \
                wins.",
        plan: |_| vec![step(Fault::StaleNameServers, 2.0, 4.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "interrupted-snapshot",
        about: "Kills a follower three times while it receives a snapshot: it still catches up.",
        needs: &[Need::Network],
        broker_options: SHORT_LOG,
        workloads: consumed_queue,
        keeps_load: true,
        plan: |_| vec![step(Fault::InterruptedSnapshot(Interruption::Receiver), 13.0, 4.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "interrupted-sender",
        about: "Kills the leader three times while it sends a snapshot: the follower still catches \
                up.",
        needs: &[Need::Network],
        broker_options: SHORT_LOG,
        workloads: consumed_queue,
        keeps_load: true,
        plan: |_| vec![step(Fault::InterruptedSnapshot(Interruption::Sender), 13.0, 4.0)],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "interrupted-link",
        about: "Cuts the link three times during a snapshot transfer: the follower still catches \
                up.",
        needs: &[Need::Network],
        broker_options: SHORT_LOG,
        workloads: consumed_queue,
        keeps_load: true,
        plan: |_| vec![step(Fault::InterruptedSnapshot(Interruption::Link), 13.0, 4.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "overload",
        about: "Sends at 30 times the normal rate: sends are rejected or slow, and no acknowledged \
                message is lost.",
        workloads: || vec![Box::new(Queue::default()), Box::new(Flood)],
        keeps_load: true,
        plan: |_| vec![step(Fault::Overload, 4.0, 8.0); 2],
        // Latency must return to normal soon after the overload.
        expect: || Expectations { settling_max_ms: Some(6000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "starved-processor",
        about: "Limits each broker to 2 % of a CPU: the cluster is slow, but leadership does not \
                flap.",
        plan: |_| vec![step(Fault::StarvedProcessor, 7.0, 5.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "starved-memory",
        about: "Requests exceed the leader's memory limit: it exits, and the other brokers \
                continue.",
        plan: |_| vec![step(Fault::StarvedMemory, 2.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "starved-descriptors",
        about: "The leader runs out of file descriptors: connected clients continue, and all ports \
                respond afterwards.",
        plan: |_| vec![step(Fault::StarvedDescriptors, 5.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "starved-log",
        about: "The leader runs out of file descriptors and needs a new segment: it exits with a \
                storage error.",
        broker_options: &["--segment-bytes=131072"],
        plan: |_| vec![step(Fault::StarvedDescriptors, 5.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "retried-sends",
        about: "Retries sends with the same message id immediately, later and concurrently, while \
                leaders are killed and paused: each is stored once and always gets the same \
                response.",
        workloads: || vec![Box::new(Retried)],
        keeps_load: true,
        plan: |_| {
            let mut plan = vec![step(Fault::Kill(Target::Leader), 1.5, 4.0); 3];
            plan.push(step(Fault::Pause(Target::Leader), 6.0, 3.0));
            plan
        },
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "redelivery",
        about: "Consumers abandon, return and extend deliveries while leaders are killed: each \
                message is redelivered, never early, and its attempts are counted.",
        workloads: || vec![Box::new(Redelivery)],
        keeps_load: true,
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 8.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "features",
        about: "Runs FIFO, delayed and transactional messages, pulls and dead letters at once, and \
                kills the leader, then all brokers.",
        broker_options: SHORT_TRANSACTIONS,
        workloads: messages,
        plan: |_| {
            vec![
                step(Fault::Kill(Target::Leader), 1.5, 14.0),
                step(Fault::Kill(Target::All), 0.5, 5.0),
            ]
        },
        requires: OF_MESSAGES,
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "kills",
        about: "Kills the leader, then all brokers, then the leader again.",
        // The long pause after the first fault lets the checkers verify that no delivery is
        // blocked.
        plan: |_| {
            vec![
                step(Fault::Kill(Target::Leader), 1.5, 15.0),
                step(Fault::Kill(Target::All), 0.5, 5.0),
                step(Fault::Kill(Target::Leader), 1.5, 4.0),
            ]
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "faults",
        about: "Pauses the leader, partitions it, cuts the power of all brokers, and restarts \
                each.",
        needs: &[Need::Network, Need::Volumes],
        plan: |_| {
            vec![
                step(Fault::Pause(Target::Leader), 6.0, 15.0),
                step(Fault::Partition(Cut::LeaderFromPeers), 6.0, 4.0),
                step(Fault::PowerCut(Target::All), 0.3, 5.0),
                step(Fault::RollingRestart, 0.0, 3.0),
            ]
        },
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "leader-kills",
        about: "Kills the leader 40 times, each time as soon as all brokers have caught up: \
                measures the write gap.",
        plan: |random| {
            let holds = (0..40).map(|_| random.random_range(0.3..0.8));
            holds.map(|hold_s| settled(Fault::Kill(Target::Leader), hold_s, 1.0)).collect()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "power-cuts",
        about: "All brokers lose power 25 times: nothing is lost.",
        needs: &[Need::Volumes],
        plan: |random| {
            let holds = (0..25).map(|_| random.random_range(0.1..0.5));
            holds.map(|hold_s| settled(Fault::PowerCut(Target::All), hold_s, 0.8)).collect()
        },
        expect: interrupted,
        ..NOTHING
    },
];
