//! Logs on standard error, and what a panic does.

use std::io;
use std::io::IsTerminal;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use clap::ValueEnum;
use parking_lot::Mutex;
use raftmq_broker::DamagedTables;
use raftmq_proto::raftmq::Setting;
use raftmq_proto::raftmq::setting::Source;
use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::getrlimit;
use rustix::process::setrlimit;
use tracing::Level;
use tracing::Metadata;
use tracing_appender::non_blocking::ErrorCounter;
use tracing_appender::non_blocking::NonBlocking;
use tracing_appender::non_blocking::NonBlockingBuilder;
use tracing_appender::non_blocking::WorkerGuard;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::Registry;
use tracing_subscriber::fmt;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::fmt::writer::MakeWriterExt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use crate::stop;

/// How log lines look.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON document a line.
    Json,
}

/// What servers log: all that an operator wants to know. openraft tells of each message it handles
/// at the same level, which only its developers can read.
pub const SERVER: &str = "info,openraft=warn";
/// What other commands log: only what is odd.
pub const COMMAND: &str = "warn";

/// The key of the setting that operators can change while a server runs.
pub const LOG_LEVEL: &str = "log_level";

/// How many log lines of a server wait for a slow reader. Further ones are dropped. Lines that must not be lost have a
/// queue of the same length; when it is full, threads that log them wait.
const WAITING_MAX: usize = 10_000;
/// Longest wait for the reader when the process ends.
const LAST_LINES_MAX: Duration = Duration::from_secs(3);

/// Targets of the log lines that must not be lost: what operators changed, and why the process ends.
const KEPT: [&str; 3] = ["audit", "raftmq_broker::end", module_path!()];

/// Targets of warnings that openraft repeats many times a second while a node is down. The leader logs that once itself.
const REPEATED: [&str; 2] =
    ["openraft::core::heartbeat::worker", "openraft::engine::handler::replication_handler"];
/// Target of the errors with which openraft answers each call after it has stopped: other nodes keep calling.
const STOPPED: &str = "openraft::raft::raft_inner";

/// What this process logs.
static LOGGED: OnceLock<Logged> = OnceLock::new();

struct Logged {
    filter: reload::Handle<EnvFilter, Registry>,
    /// As it was when the process started.
    first: String,
    source: Source,
}

/// The log lines of a server that wait. Other commands write theirs at once.
static QUEUES: OnceLock<Queues> = OnceLock::new();

struct Queues {
    /// Lines that must not be lost.
    kept: NonBlocking,
    /// Counts the others that were dropped.
    dropped: ErrorCounter,
    /// To drop them is to wait until everything is written.
    guards: Mutex<Option<[WorkerGuard; 2]>>,
}

/// Standard error, written by threads of its own: a log collector that is stuck must not stop a server.
pub fn queued_stderr() -> BoxMakeWriter {
    let queue = |is_lossy| {
        let queue = NonBlockingBuilder::default().lossy(is_lossy).buffered_lines_limit(WAITING_MAX);
        queue.thread_name("log").finish(io::stderr())
    };
    let (others, others_guard) = queue(true);
    let (kept, kept_guard) = queue(false);
    let guards = Mutex::new(Some([others_guard, kept_guard]));
    let dropped = others.error_counter();
    let _first = QUEUES.set(Queues { kept: kept.clone(), dropped, guards });
    raftmq_broker::flush_log_at_end(flush);
    let is_told = |line: &Metadata<'_>| is_new(line, stop::is_requested());
    BoxMakeWriter::new(kept.with_filter(is_kept).or_else(others.with_filter(is_told)))
}

fn is_new(line: &Metadata<'_>, is_stopping: bool) -> bool {
    let is_repeated = REPEATED.contains(&line.target()) && *line.level() == Level::WARN;
    let is_late = is_stopping && line.target() == STOPPED;
    !(is_repeated || is_late)
}

/// Whether a line must not be lost. Refused requests, the warnings of the audit log, may be: strangers can cause many.
fn is_kept(line: &Metadata<'_>) -> bool {
    KEPT.contains(&line.target()) && *line.level() != Level::WARN
}

/// How many log lines were dropped because too many waited.
pub fn dropped_lines() -> u64 {
    QUEUES.get().map_or(0, |queues| queues.dropped.dropped_lines() as u64)
}

/// Prints text that is not a log line to standard error.
pub fn print(text: &str) {
    match QUEUES.get() {
        // An error means that the process is ending already.
        Some(queues) => drop(queues.kept.clone().write_all(text.as_bytes())),
        // Nobody may read it, which must not change the exit code.
        None => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Writes the log lines that wait, and ends the log: to be called before the process ends. Gives up after some seconds if
/// nobody reads them.
pub fn flush() {
    let Some(queues) = QUEUES.get() else { return };
    // Locked until they are written: another thread that ends the process has to wait, too.
    let mut guards = queues.guards.lock();
    let Some(last) = guards.take() else { return };
    let (writing, written) = mpsc::channel::<()>();
    // On a thread of its own: a guard that gives up says so on standard output, which may have the same reader.
    let _ = thread::Builder::new().spawn(move || drop((last, writing)));
    let _ = written.recv_timeout(LAST_LINES_MAX);
}

/// Starts logging what `filter` lets through to `stderr`, unless RUST_LOG says otherwise.
pub fn init(format: LogFormat, filter: &str, stderr: BoxMakeWriter) {
    let is_server = filter == SERVER;
    let (filter, source) = match EnvFilter::try_from_default_env() {
        Ok(filter) => (filter, Source::Variable),
        Err(_) => (EnvFilter::new(filter), Source::Default),
    };
    let filter = if is_server { with_audit(filter) } else { filter };
    let first = filter.to_string();
    let (filter, handle) = reload::Layer::new(filter);
    let logs = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_writer(stderr);
    // An error means that a logger is set already, which only tests can do.
    let _started = match format {
        LogFormat::Text => logs.with(lines.with_ansi(std::io::stderr().is_terminal())).try_init(),
        LogFormat::Json => logs.with(lines.json().flatten_event(true)).try_init(),
    };
    let _first = LOGGED.set(Logged { filter: handle, first, source });
}

/// Servers write the audit log at every level. This replaces what `filter` says about it.
fn with_audit(filter: EnvFilter) -> EnvFilter {
    filter.add_directive("audit=info".parse().expect("a directive"))
}

/// What this process logs, as a setting of a server.
pub fn level() -> Option<Setting> {
    let Logged { filter, first, source } = LOGGED.get()?;
    let value = filter.with_current(EnvFilter::to_string).ok()?;
    let changed_from = Some(first.clone()).filter(|first| *first != value);
    let source = changed_from.as_ref().map_or(*source, |_| Source::RunTime);
    let key = LOG_LEVEL.to_owned();
    Some(Setting { key, value, source: source.into(), after_restart: changed_from })
}

/// Changes what this process logs: `text` is a level, and others for parts of the program.
pub fn set_level(text: &str) -> Result<(), String> {
    let is_level = |text: &str| text.parse::<Level>().is_ok();
    let of_part = |text: &str| text.split_once('=').is_some_and(|(_, level)| is_level(level));
    // Without a level for all, everything else would be silent.
    let (levels, parts): (Vec<&str>, Vec<&str>) = text.split(',').partition(|text| is_level(text));
    // A level for lines with certain fields, in brackets, would override that of the audit log.
    if levels.len() != 1 || !parts.into_iter().all(of_part) || text.contains('[') {
        return Err(format!(
            "{text:?} is not a log level: write error, warn, info, debug or trace, and others for parts of the \
             program after it, such as info,raftmq_raft_store=debug"
        ));
    }
    // The level of openraft changes only when it is named.
    let filter =
        EnvFilter::try_new(format!("openraft=warn,{text}")).map_err(|it| it.to_string())?;
    let logged = LOGGED.get().ok_or("this process does not log")?;
    logged.filter.reload(with_audit(filter)).map_err(|error| error.to_string())
}

/// Makes a panic end the process, whichever task it happens in: a server of which a part has
/// vanished is worse than one that is restarted. If only tables are damaged, the process restarts itself.
///
/// No crash leaves a core dump, which would hold secret keys and messages.
pub fn abort_on_panic() {
    let maximum = getrlimit(Resource::Core).maximum;
    // Linux ignores a limit of 0 if it pipes core dumps to a program. 1 byte prevents that, and is too small for a file.
    let current = Some(maximum.unwrap_or(1).min(1));
    // An error is impossible below the maximum.
    let _ = setrlimit(Resource::Core, Rlimit { current, maximum });
    std::panic::set_hook(Box::new(|panic| {
        let damaged = panic.payload().downcast_ref::<DamagedTables>();
        if let Some(DamagedTables(why)) = damaged.filter(|_| !stop::is_requested()) {
            tracing::error!(why, "tables are damaged: restarting to rebuild them");
            flush();
            let error = restart();
            // Not a log line: the log has ended.
            eprintln!("error: could not restart: {error}");
        }
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(%panic, %backtrace, "panicked, the process ends");
        flush();
        std::process::abort();
    }));
}

/// Replaces this process with a new run of the program, with the same arguments. Returns only if that fails.
fn restart() -> io::Error {
    match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_logs_no_errors_of_calls_that_come_too_late() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // Each begins at the start of the file: a line of the second one would take the place of the first.
        for is_stopping in [false, true] {
            let log = file.reopen().unwrap();
            let log = log.with_filter(move |line| is_new(line, is_stopping));
            let lines = fmt::Subscriber::builder().with_writer(log).finish();
            tracing::subscriber::with_default(lines, || {
                tracing::error!(target: STOPPED, "stopping: {is_stopping}");
            });
        }
        let told = std::fs::read_to_string(file.path()).unwrap();
        assert!(told.contains("stopping: false") && !told.contains("stopping: true"), "{told}");
    }
}
