//! Faults: what is broken, on purpose, while a cluster is under load.
//!
//! A fault is one function: it chooses nodes or links, says so with `Field::begins`, breaks them, waits, repairs them, and
//! returns what shows that it had an effect. All chance comes from the seed of the run. What it leaves broken when it fails,
//! [`Field::heal`] repairs.

mod amnesia;
mod clock;
mod counter;
mod disk;
mod field;
mod full_disks;
mod kernel;
mod late_leader;
mod name_server;
mod network;
mod overload;
mod peer;
mod poison;
mod process;
mod snapshot;
mod starve;
mod upgrade;
mod votes;

use std::time::Duration;

pub use self::clock::Clock;
pub use self::disk::{Loss, Sickness};
pub use self::field::Field;
pub use self::network::{Cut, Trouble};
pub use self::poison::Door;
pub use self::process::Target;
pub use self::snapshot::Interruption;

/// What a fault did.
struct Effect {
    /// If not, the run proves nothing about the fault.
    is_seen: bool,
    /// What shows it.
    evidence: String,
}

/// Every kind of fault.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// `kill -9`; at the end the processes are started again, in a random order.
    Kill(Target),
    /// SIGSTOP, and SIGCONT at the end.
    Pause(Target),
    /// Each broker is stopped as an operator does it (SIGTERM) and started again, one after the other.
    RollingRestart,
    /// The same, and each is away until routes are without it, as when a machine restarts. The next one goes
    /// when clients have had time to connect again.
    SlowRollingRestart,
    /// Each broker, then each name server, is restarted with the program of an earlier version.
    Downgrade,
    /// The same with the program of this version.
    Upgrade,
    /// Each broker is restarted with the highest feature level that its binary accepts, and the
    /// group must reach that level. In a debug build, this is the test-only level.
    RaiseLevel,
    /// A random broker is killed every half second to three seconds and started again at once.
    RestartStorm,
    /// A follower is away until the others' log does not reach back to what it has; then it must lead.
    Lag,
    /// All name servers are killed; at the end they start again, knowing nothing.
    KillNameServers,
    /// All name servers stall while another broker becomes leader, and wake up with the old route.
    StaleNameServers,
    /// Links carry nothing, in silence, as when a switch fails.
    Partition(Cut),
    /// All links between the brokers are bad.
    BadLinks(Trouble),
    /// What was not flushed is gone, then the process is; at the end it starts again on what is left.
    PowerCut(Target),
    /// The leader's disk is sick.
    SickDisk(Sickness),
    /// All brokers are killed while their flushes take long.
    KillWhileFlushing,
    /// A follower is killed, its files are damaged, and it is started again.
    Damage(Loss),
    /// The disks of all brokers fill up until messages are refused; at the end there is room again.
    FullDisks,
    /// The disks of all brokers fill up, and the brokers can free space automatically.
    TightDisks,
    /// One broker is behind, one loses its disk, and the leader, who alone has everything, is killed.
    Amnesia,
    /// A voter is asked by candidates that must not get its vote.
    FalseCandidates,
    /// A leader that does not know yet that its last entry counts.
    LateLeader,
    /// A follower needs a snapshot, whose transfer is interrupted several times.
    InterruptedSnapshot(Interruption),
    /// The leader's clock is wrong.
    WrongClock(Clock),
    /// Strangers send garbage to a port of every server.
    Poison(Door),
    /// Many times the usual rate of sends.
    Overload,
    /// All brokers run for a small part of the time only.
    StarvedProcessor,
    /// The leader may have little more memory than it has, and gets requests that need much.
    StarvedMemory,
    /// The leader may open no more files or connections than it has.
    StarvedDescriptors,
}

impl Fault {
    /// Its name in histories and reports: lower case with hyphens.
    pub fn name(self) -> String {
        let name = match self {
            Self::Kill(target) => return format!("kill-{}", target.name()),
            Self::Pause(target) => return format!("pause-{}", target.name()),
            Self::PowerCut(target) => return format!("power-cut-{}", target.name()),
            Self::RollingRestart | Self::SlowRollingRestart => "rolling-restart",
            Self::Downgrade | Self::Upgrade | Self::RaiseLevel => "rolling-restart",
            Self::RestartStorm => "restart-storm",
            Self::Lag => "lag",
            Self::KillNameServers => "kill-name-servers",
            Self::StaleNameServers => "stale-name-servers",
            Self::Partition(cut) => cut.name(),
            Self::BadLinks(trouble) => trouble.name(),
            Self::SickDisk(sickness) => sickness.name(),
            Self::KillWhileFlushing => "kill-while-flushing",
            Self::Damage(loss) => loss.name(),
            Self::FullDisks => "full-disks",
            Self::TightDisks => "tight-disks",
            Self::Amnesia => "amnesia",
            Self::FalseCandidates => "false-candidates",
            Self::LateLeader => "late-leader",
            Self::InterruptedSnapshot(interruption) => interruption.name(),
            Self::WrongClock(clock) => clock.name(),
            Self::Poison(door) => door.name(),
            Self::Overload => "overload",
            Self::StarvedProcessor => "starved-processor",
            Self::StarvedMemory => "starved-memory",
            Self::StarvedDescriptors => "starved-descriptors",
        };
        name.to_owned()
    }

    /// Makes it, and undoes it after `hold`.
    async fn make(self, field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
        match self {
            Self::Kill(target) => process::kill(field, target, hold).await,
            Self::Pause(target) => process::pause(field, target, hold).await,
            Self::RollingRestart => process::rolling_restart(field, Duration::ZERO, hold).await,
            Self::SlowRollingRestart => process::rolling_restart(field, process::AWAY, hold).await,
            Self::Downgrade => upgrade::down(field, hold).await,
            Self::Upgrade => upgrade::up(field, hold).await,
            Self::RaiseLevel => upgrade::raise_level(field, hold).await,
            Self::RestartStorm => process::restart_storm(field).await,
            Self::Lag => process::lag(field, hold).await,
            Self::KillNameServers => name_server::kill(field, hold).await,
            Self::StaleNameServers => name_server::stale(field, hold).await,
            Self::Partition(cut) => network::partition(field, cut, hold).await,
            Self::BadLinks(trouble) => network::bad_links(field, trouble, hold).await,
            Self::PowerCut(target) => disk::power_cut(field, target, hold).await,
            Self::SickDisk(sickness) => disk::sick(field, sickness, hold).await,
            Self::KillWhileFlushing => disk::kill_while_flushing(field, hold).await,
            Self::Damage(loss) => disk::damage(field, loss, hold).await,
            Self::FullDisks => full_disks::refusing(field, hold).await,
            Self::TightDisks => full_disks::making_room(field, hold).await,
            Self::Amnesia => amnesia::amnesia(field, hold).await,
            Self::FalseCandidates => votes::false_candidates(field, hold).await,
            Self::LateLeader => late_leader::late_leader(field, hold).await,
            Self::InterruptedSnapshot(interruption) => {
                snapshot::interrupted(field, interruption, hold).await
            }
            Self::WrongClock(clock) => clock::wrong(field, clock, hold).await,
            Self::Poison(door) => poison::poison(field, door, hold).await,
            Self::Overload => overload::overload(field, hold).await,
            Self::StarvedProcessor => starve::processor(field, hold).await,
            Self::StarvedMemory => starve::memory(field, hold).await,
            Self::StarvedDescriptors => starve::descriptors(field, hold).await,
        }
    }
}
