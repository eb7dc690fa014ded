//! The faults that a drill injects into a cluster under load.
//!
//! Each [`Fault`] is implemented by one function. The function chooses nodes or links, records the
//! start with `Field::begins`, injects the fault, waits, undoes the fault, and returns evidence of
//! its effect. Faults run one at a time, and all their randomness derives from the run's seed.
//!
//! If a fault function fails midway, [`Field::heal`] undoes its remaining effects.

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

/// The observed effect of a fault.
struct Effect {
    /// Whether the fault had an effect. If not, the run proves nothing about this fault.
    is_seen: bool,
    /// A description of the observation, for the report.
    evidence: String,
}

/// A fault that a drill can inject.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Kills brokers with SIGKILL, and later restarts them in random order.
    Kill(Target),
    /// Pauses brokers with SIGSTOP, and later resumes them with SIGCONT.
    Pause(Target),
    /// Stops one broker at a time with SIGTERM and restarts it.
    RollingRestart,
    /// A rolling restart in which each broker stays down until it drops out of the routes, as in a
    /// reboot. The next broker stops after clients have had time to reconnect.
    SlowRollingRestart,
    /// Restarts each broker, then each name server, with the binary of an older version.
    Downgrade,
    /// Restarts each broker, then each name server, with the binary of the current version.
    Upgrade,
    /// Restarts each broker with the highest feature level that its binary accepts. The broker
    /// group must reach that level, which is the test-only level in a debug build.
    RaiseLevel,
    /// Kills and immediately restarts a random broker every 0.5 to 3 seconds.
    RestartStorm,
    /// Keeps a follower down until it needs a snapshot, then restarts it and makes it the leader.
    Lag,
    /// Kills all name servers, and later restarts them without routes.
    KillNameServers,
    /// Pauses all name servers during a leader change, so that they resume with a stale route.
    StaleNameServers,
    /// Cuts links without closing their connections, as a failed switch does.
    Partition(Cut),
    /// Degrades all links between brokers.
    BadLinks(Trouble),
    /// Discards the unflushed data of brokers, kills them, and later restarts them.
    PowerCut(Target),
    /// Injects a disk fault into the leader.
    SickDisk(Sickness),
    /// Kills all brokers while their flushes are slow.
    KillWhileFlushing,
    /// Kills a follower, corrupts its files, and restarts it.
    Damage(Loss),
    /// Fills the disks of all brokers until sends are rejected, and later frees the space.
    FullDisks,
    /// Nearly fills the disks of all brokers, which must free space automatically.
    TightDisks,
    /// Lets one broker lag, wipes another, and kills the leader, which has the only complete log.
    Amnesia,
    /// Sends forged vote requests to a voter, and cuts its power right after it votes.
    FalseCandidates,
    /// Elects a leader that has not yet learned that its last entry is committed.
    LateLeader,
    /// Repeatedly interrupts the transfer of a snapshot to a follower.
    InterruptedSnapshot(Interruption),
    /// Skews the leader's clock.
    WrongClock(Clock),
    /// Sends malformed and invalid input to one kind of port on every server.
    Poison(Door),
    /// Sends messages at many times the normal rate.
    Overload,
    /// Limits all brokers to a small share of a CPU.
    StarvedProcessor,
    /// Limits the leader's memory to slightly above its current usage, and sends large requests.
    StarvedMemory,
    /// Prevents the leader from opening any more files or connections.
    StarvedDescriptors,
}

impl Fault {
    /// Returns the kebab-case name that is used in histories and reports.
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

    /// Injects the fault, and undoes it after `hold`.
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
