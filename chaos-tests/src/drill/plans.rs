//! Plans of faults, each with a load of its own: a plain queue for most.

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
    about: "No fault at all: the baseline, and what the harness itself costs.",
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

/// The drill of the shard `upgrade`. In no suite, since it needs the path of an earlier version.
const UPGRADE: Drill = Drill {
    name: "upgrade",
    about: "Each server goes back to the version in RAFTMQ_OLD and up to this one, then the feature level \
            rises, under official clients of both protocols: no send fails.",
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
    // Message groups are judged while nothing is broken.
    load_after: Duration::from_secs(10),
    requires: &[Checker::FifoOrder],
    expect: unnoticed,
    ..NOTHING
};

/// Every plan, in the order of `chaos list`.
pub const PLANS: &[Drill] = &[
    NOTHING,
    Drill {
        name: "kill-leader",
        about: "kill -9 of the leader, again and again: nothing is lost, sends go on within a second.",
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 4.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-follower",
        about: "kill -9 of a follower: nobody notices.",
        plan: |_| vec![step(Fault::Kill(Target::Follower), 1.5, 3.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-majority",
        about: "kill -9 of the leader and another one: no writes until one is back, nothing lost.",
        plan: |_| vec![step(Fault::Kill(Target::Majority), 2.0, 4.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "kill-all",
        about: "kill -9 of all brokers at once: everything acknowledged is there afterwards.",
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Kill(Target::All), 0.5, 4.0); 4],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "kill-five",
        about: "Five brokers: kill -9 of majorities, of leaders, of all.",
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
        about: "Topics and groups are made and deleted while leaders die: each is one register.",
        workloads: queue_and_admin,
        keeps_load: true,
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 3.0); 4],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "churn",
        about: "Consumers come, go and vanish while leaders die: every message is consumed.",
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
        about: "The leader stands still for seconds and wakes up deposed: it serves nothing stale.",
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Pause(Target::Leader), 6.0, 3.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "pause-majority",
        about: "A majority stands still: no writes, and none is lost.",
        plan: |_| vec![step(Fault::Pause(Target::Majority), 2.5, 3.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "rolling-restart",
        about: "Each broker is restarted as in an upgrade: no send fails.",
        plan: |_| vec![step(Fault::RollingRestart, 0.0, 3.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-restart",
        about: "Each broker is restarted, and away for long enough to leave the routes: no send fails.",
        plan: |_| vec![step(Fault::SlowRollingRestart, 0.0, 3.0)],
        expect: unnoticed,
        ..NOTHING
    },
    UPGRADE,
    Drill {
        name: "restart-storm",
        about: "Random brokers are killed every second or two.",
        plan: |_| vec![step(Fault::RestartStorm, 0.0, 5.0)],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "name-servers",
        about: "All name servers are gone for a while, then start empty: clients with routes go on.",
        plan: |_| vec![step(Fault::KillNameServers, 6.0, 4.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "isolate-leader",
        about: "The leader is cut off from everybody: the others elect, it serves nothing stale.",
        needs: &[Need::Network],
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::Partition(Cut::Leader), 6.0, 4.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "partitions",
        about: "One partition after the other: peers, a follower, each direction alone, name servers.",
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
            // A leader that hears nothing is heard on, until the keep-alive of its connections gives up
            // after five seconds.
            let hold_s = |cut| if cut == Cut::LeaderOneWayIn { 9.0 } else { 6.0 };
            cuts.map(|cut| step(Fault::Partition(cut), hold_s(cut), 4.0)).into()
        },
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "bridge-and-ring",
        about: "Five brokers, of which none or one sees all others: a majority goes on.",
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
        about: "All brokers lose their power at once, and what was not flushed: nothing is lost.",
        needs: &[Need::Volumes],
        plan: |_| vec![step(Fault::PowerCut(Target::All), 0.3, 4.0); 4],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "power-cut-some",
        about: "Leader, follower and majority lose their power in turn.",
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
        about: "A follower's log is damaged while it is down: a torn write is cut off; with any other \
                damage it joins its group again as a new member.",
        plan: |_| {
            let losses = [Loss::TornWrite, Loss::FlippedBit, Loss::CutTail];
            losses.map(|loss| step(Fault::Damage(loss), 1.0, 3.0)).into()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "emptied-disk",
        about: "A follower comes back with an empty disk: a learner first, then a voter.",
        plan: |_| vec![step(Fault::Damage(Loss::Emptied), 1.0, 3.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "amnesia",
        about: "One broker is behind, one loses its disk, the leader dies: a majority is there, and \
                nobody leads until the one who has everything is back.",
        plan: |_| vec![step(Fault::Amnesia, 4.0, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "false-candidates",
        about: "A voter is asked by a candidate with a shorter log, gives its vote to another one, loses \
                its power at once, and is asked by a third: it votes once, for one that has everything.",
        needs: &[Need::Volumes],
        plan: |_| vec![step(Fault::FalseCandidates, 0.3, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "late-leader",
        about: "The last word of a leader does not get to its heir, who has a new topic in its log and does \
                not know yet that it counts: it answers once it does.",
        needs: &[Need::Network, Need::Shim],
        plan: |_| vec![step(Fault::LateLeader, 0.3, 4.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "lagging-node",
        about: "A follower is away for longer than the log reaches back, gets a snapshot, and leads.",
        broker_options: SHORT_LOG,
        workloads: || vec![Box::new(Queue { body_bytes: 2048, ..Queue::default() })],
        keeps_load: true,
        // It leads for longer than what was handed out before stays invisible: it needs the bodies.
        plan: |_| vec![step(Fault::Lag, 14.0, 12.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-disk",
        about: "Each flush of the leader takes 200 ms longer: writes go on.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Slow), 6.0, 4.0)],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-while-flushing",
        about: "All brokers are killed while flushes take long: nothing acknowledged was in memory.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::KillWhileFlushing, 0.5, 4.0); 3],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "hung-disk",
        about: "The leader's flushes do not return: it hands over.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Hung), 12.0, 5.0)],
        // Long before the disk is well again.
        expect: || Expectations { failover_max_ms: Some(8000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "flush-error",
        about: "The leader's flush fails: it ends before it acknowledges anything more.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::FlushError), 2.0, 4.0); 2],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "full-disk",
        about: "The leader's disk is full: it hands over and waits, and goes on by itself with space.",
        needs: &[Need::Shim],
        plan: |_| vec![step(Fault::SickDisk(Sickness::Full), 12.0, 5.0)],
        // Long before the disk has space again.
        expect: || Expectations { failover_max_ms: Some(8000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "full-disks",
        about: "The disks of all brokers fill up: messages are refused, consumers get everything that was \
                acknowledged, and with room messages are taken again.",
        needs: &[Need::Volumes],
        workloads: consumed_queue,
        keeps_load: true,
        plan: |_| vec![step(Fault::FullDisks, 5.0, 4.0)],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "tight-disks",
        about: "The disks have room for some seconds of messages: what was consumed goes before its time, \
                and none is refused.",
        needs: &[Need::Volumes],
        broker_options: &["--segment-bytes=1048576"],
        // More in 25 seconds than there is room for.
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
        about: "The leader's wall clock jumps by an hour, runs fast and slow: nothing comes early.",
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
        about: "Strangers send garbage, absurd requests and half ones to every port: nothing ends, \
                grows or is stored.",
        plan: |_| {
            let doors = [Door::Client, Door::Peer, Door::Admin, Door::Http, Door::NameServer];
            doors.map(|door| step(Fault::Poison(door), 4.0, 1.0)).into()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "slow-timers",
        about: "All clocks of the leader run at half speed, its leases with them: nothing stale.",
        needs: &[Need::Shim],
        workloads: queue_and_admin,
        plan: |_| vec![step(Fault::WrongClock(Clock::SlowTimers), 5.0, 3.0); 2],
        // At the end they jump to the right time, which no monotonic clock does: what was handed out
        // comes again too early by as much.
        expect: || Expectations { clock_slack_ms: 3000, ..available() },
        ..NOTHING
    },
    Drill {
        name: "stale-name-servers",
        about: "Name servers stand still while the leader changes: the highest term wins.",
        plan: |_| vec![step(Fault::StaleNameServers, 2.0, 4.0); 3],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "interrupted-snapshot",
        about: "A follower that needs a snapshot is killed while it arrives, three times: it gets there.",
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
        about: "The leader that sends a snapshot is killed, three times: the follower gets there.",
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
        about: "The link that a snapshot comes over is cut, three times: the follower gets there.",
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
        about: "Thirty times the usual rate for a while: refused or slow, nothing acknowledged is lost.",
        workloads: || vec![Box::new(Queue::default()), Box::new(Flood)],
        keeps_load: true,
        plan: |_| vec![step(Fault::Overload, 4.0, 8.0); 2],
        // All is as before soon after.
        expect: || Expectations { settling_max_ms: Some(6000), ..available() },
        ..NOTHING
    },
    Drill {
        name: "starved-processor",
        about: "Each broker gets a fiftieth of a processor: slow, but leaders do not come and go.",
        plan: |_| vec![step(Fault::StarvedProcessor, 7.0, 5.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "starved-memory",
        about: "A request needs more memory than the leader may have: it ends, the others go on.",
        plan: |_| vec![step(Fault::StarvedMemory, 2.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "starved-descriptors",
        about: "The leader may open nothing more: connected clients go on, then all ports answer.",
        plan: |_| vec![step(Fault::StarvedDescriptors, 5.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "starved-log",
        about: "The leader may open nothing more and needs a new segment: it ends, and says so.",
        broker_options: &["--segment-bytes=131072"],
        plan: |_| vec![step(Fault::StarvedDescriptors, 5.0, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "retried-sends",
        about: "Sends are repeated with their message id, at once, later, at the same time, while \
                leaders die and stand still: each is stored once and always answered the same.",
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
        about: "Consumers keep messages, give them back and ask for more time while leaders die: \
                none comes early, each comes again, and is counted.",
        workloads: || vec![Box::new(Redelivery)],
        keeps_load: true,
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 8.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "features",
        about: "Message groups, delays, transactions, pulling and dead letters all at once, while the \
                leader dies, then all brokers.",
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
        about: "Leaders, then all brokers, are killed.",
        // After the first there is time enough to see that nothing is held up.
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
        about: "The leader stands still and is cut off, all lose their power, and each is restarted.",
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
        about: "Forty leaders are killed, one as soon as the last one is back: for the write gap.",
        plan: |random| {
            let holds = (0..40).map(|_| random.random_range(0.3..0.8));
            holds.map(|hold_s| settled(Fault::Kill(Target::Leader), hold_s, 1.0)).collect()
        },
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "power-cuts",
        about: "All brokers lose their power, twenty-five times: nothing is lost.",
        needs: &[Need::Volumes],
        plan: |random| {
            let holds = (0..25).map(|_| random.random_range(0.1..0.5));
            holds.map(|hold_s| settled(Fault::PowerCut(Target::All), hold_s, 0.8)).collect()
        },
        expect: interrupted,
        ..NOTHING
    },
];
