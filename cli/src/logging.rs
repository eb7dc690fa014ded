//! Logging to standard error, and the panic hook of servers.
//!
//! Servers log through two bounded queues with dedicated writer threads, so that a stalled log
//! collector does not block request handling. A full queue drops new lines. Audit and fatal lines have
//! their own queue, so that other lines cannot displace them. CLI commands that are not servers
//! write synchronously.

use std::io::{IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{io, thread};

use clap::ValueEnum;
use parking_lot::Mutex;
use raftmq_broker::CorruptStateStore;
use raftmq_ops::text::{escape_each_line, lines};
use raftmq_proto::raftmq::Setting;
use raftmq_proto::raftmq::setting::Source;
use raftmq_raft_store::state_machine::applying_index;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{Level, Metadata};
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON document per line.
    Json,
}

/// The default log filter of servers.
pub const SERVER_FILTER: &str = "info";
/// The directive that precedes every filter, so that openraft logs only if the filter names it.
///
/// openraft logs its internal state for every failed request. RaftMQ reports the same faults
/// itself: failed requests as outages (`raftmq_raft_store::outages`), storage errors as the reason
/// of a fatal exit, and other errors where openraft returns them.
const OPENRAFT_DIRECTIVE: &str = "openraft=off";
/// The directive that hides the warnings of h2 about the pings that `raftmq_transport` sends itself.
const PING_DIRECTIVE: &str = "h2::proto::ping_pong=off";
/// The default log filter of `raftmq dev`, and of commands that are not servers.
pub const COMMAND_FILTER: &str = "warn";

/// The name of the log level setting, which can be changed at run time.
pub const LOG_LEVEL: &str = "log_level";

/// The capacity of each log queue, in lines.
const QUEUE_CAPACITY: usize = 10_000;
/// The maximum time to wait for the log queues to drain when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The log targets of the priority queue: the audit log, fatal exits and panics.
const PRIORITY_TARGETS: [&str; 3] = ["audit", "raftmq_broker::fatal", module_path!()];

/// The log filter of this process, set by `init`.
static FILTER_STATE: OnceLock<FilterState> = OnceLock::new();

struct FilterState {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The filter at startup, and the source of its value.
    initial: Mutex<(String, Source)>,
}

/// The log queues of a server. Unset in other commands, which write synchronously.
static QUEUES: OnceLock<LogQueues> = OnceLock::new();

struct LogQueues {
    /// The queue for audit and fatal lines.
    priority: NonBlocking,
    /// The number of lines that each queue has dropped.
    dropped: [ErrorCounter; 2],
    /// The guards of the writer threads. Dropping them blocks until both queues are drained.
    guards: Mutex<Option<[WorkerGuard; 2]>>,
}

/// Returns a writer that queues lines for background threads, which write them to standard error. A
/// stalled log collector must not stall the server.
pub fn queued_stderr() -> BoxMakeWriter {
    let [(priority, priority_guard), (normal, normal_guard)] = [(); 2].map(|()| {
        let queue = NonBlockingBuilder::default().lossy(true).buffered_lines_limit(QUEUE_CAPACITY);
        queue.thread_name("log").finish(io::stderr())
    });
    let guards = Mutex::new(Some([normal_guard, priority_guard]));
    let dropped = [priority.error_counter(), normal.error_counter()];
    let _already_set = QUEUES.set(LogQueues { priority: priority.clone(), dropped, guards });
    raftmq_broker::set_fatal_exit_hook(flush);
    BoxMakeWriter::new(priority.with_filter(has_priority).or_else(normal))
}

/// Returns a writer that writes each line to standard error synchronously, for commands that are
/// not servers. It escapes control characters, because the lines quote servers and messages.
pub fn escaped_stderr() -> BoxMakeWriter {
    BoxMakeWriter::new(|| EscapedStderr)
}

struct EscapedStderr;

impl Write for EscapedStderr {
    /// The subscriber passes one complete line to each call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = lines([String::from_utf8_lossy(line).trim_end()]);
        io::stderr().write_all(text.as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Whether this process has received a shutdown signal.
static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Records a shutdown signal. From then on, a corrupt state store does not restart the process.
pub fn begin_shutdown() {
    IS_STOPPING.store(true, Ordering::Relaxed);
}

/// Returns whether a line uses the priority queue. Audit warnings (rejected requests) do not,
/// because unauthenticated clients can cause any number of them.
fn has_priority(line: &Metadata<'_>) -> bool {
    PRIORITY_TARGETS.contains(&line.target()) && *line.level() != Level::WARN
}

/// Returns the number of log lines dropped because a queue was full.
pub fn dropped_lines() -> u64 {
    QUEUES.get().map_or(0, |queues| {
        queues.dropped.iter().map(|dropped| dropped.dropped_lines() as u64).sum()
    })
}

/// Prints text that is not a log line to standard error.
pub fn print(text: &str) {
    let text = escape_each_line(text);
    match QUEUES.get() {
        // An error means that the process is already exiting.
        Some(queues) => drop(queues.priority.clone().write_all(text.as_bytes())),
        // Standard error may be closed, which must not change the exit code.
        None => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Drains the log queues and shuts logging down. Call it before the process exits. Waits at most
/// `FLUSH_TIMEOUT` if the reader of standard error has stalled.
pub fn flush() {
    let Some(queues) = QUEUES.get() else { return };
    // Hold the lock until the queues are drained, so that another exiting thread waits too.
    let mut guards = queues.guards.lock();
    let Some(worker_guards) = guards.take() else { return };
    let (writing, written) = mpsc::channel::<()>();
    // Drop the guards on a separate thread. A guard that times out prints to standard output, which
    // may be blocked by the same stalled reader.
    let _ = thread::Builder::new().spawn(move || drop((worker_guards, writing)));
    let _ = written.recv_timeout(FLUSH_TIMEOUT);
}

/// Installs the global subscriber, which writes to `stderr`. `RUST_LOG` overrides `filter`.
pub fn init(format: LogFormat, filter: &str, stderr: BoxMakeWriter) {
    let is_server = filter == SERVER_FILTER;
    let variable = std::env::var(EnvFilter::DEFAULT_ENV).ok();
    let (filter, source) = match variable.and_then(|text| parse_filter(&text).ok()) {
        Some(filter) => (filter, Source::Variable),
        None => (parse_filter(filter).unwrap_or_default(), Source::Default),
    };
    let filter = if is_server { with_audit(filter) } else { filter };
    let initial = Mutex::new((filter.to_string(), source));
    let (filter, handle) = reload::Layer::new(filter);
    let logs = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_writer(stderr);
    let has_colors = is_server && io::stderr().is_terminal();
    // An error means that a subscriber is already installed, which only happens in tests.
    let _started = match format {
        LogFormat::Text => logs.with(lines.with_ansi(has_colors)).try_init(),
        LogFormat::Json => logs.with(lines.json().flatten_event(true)).try_init(),
    };
    let _already_set = FILTER_STATE.set(FilterState { filter: handle, initial });
}

fn parse_filter(text: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::try_new(format!("{OPENRAFT_DIRECTIVE},{PING_DIRECTIVE},{text}"))
}

/// Enables the audit log, overriding any `audit` directive in `filter`. Servers write the audit log
/// regardless of the configured log level.
fn with_audit(filter: EnvFilter) -> EnvFilter {
    filter.add_directive("audit=info".parse().expect("the directive is valid"))
}

/// Returns the current log filter as the `log_level` setting, or `None` before `init`.
pub fn level() -> Option<Setting> {
    let FilterState { filter, initial } = FILTER_STATE.get()?;
    let (first, source) = initial.lock().clone();
    let value = filter.with_current(EnvFilter::to_string).ok()?;
    let changed_from = Some(first).filter(|initial| *initial != value);
    let source = changed_from.as_ref().map_or(source, |_| Source::RunTime);
    let key = LOG_LEVEL.to_owned();
    let source = source.into();
    let after_restart = changed_from;
    Some(Setting { key, value, source, after_restart, ..Setting::default() })
}

/// The reason why the log level was not changed.
#[derive(Debug, thiserror::Error)]
pub enum LevelError {
    #[error(
        "invalid log level {0:?}: expected error, warn, info, debug or trace, optionally \
         followed by per-target levels, such as info,raftmq_raft_store=debug"
    )]
    Invalid(String),
    #[error(transparent)]
    Directive(#[from] ParseError),
    #[error("logging is not initialized")]
    NotInitialized,
    #[error(transparent)]
    Reload(#[from] reload::Error),
}

/// Like [`set_level`], for the configured value that a restart would apply again.
pub fn set_initial_level(text: &str, source: Source) -> Result<(), LevelError> {
    set_level(text)?;
    if let Some((state, level)) = FILTER_STATE.get().zip(level()) {
        *state.initial.lock() = (level.value, source);
    }
    Ok(())
}

/// Replaces the log filter. `text` has exactly one default level and any number of `target=level`
/// directives, separated by commas.
pub fn set_level(text: &str) -> Result<(), LevelError> {
    let is_level = |text: &str| text.parse::<Level>().is_ok();
    let is_target_directive =
        |text: &str| text.split_once('=').is_some_and(|(_, level)| is_level(level));
    // A default level is required, because all unnamed targets would be disabled without one.
    let (levels, directives): (Vec<&str>, Vec<&str>) =
        text.split(',').partition(|text| is_level(text));
    // A directive with a field filter in brackets would override the level of the audit log.
    if levels.len() != 1 || !directives.into_iter().all(is_target_directive) || text.contains('[') {
        return Err(LevelError::Invalid(text.to_owned()));
    }
    let filter = parse_filter(text)?;
    let state = FILTER_STATE.get().ok_or(LevelError::NotInitialized)?;
    Ok(state.filter.reload(with_audit(filter))?)
}

/// Installs a panic hook that aborts the process on a panic in any task, because a restart is safer
/// than a server that has lost a task. If the panic reports a corrupt state store, the process
/// re-executes itself to rebuild the store.
///
/// Also disables core dumps, which would contain secret keys and messages.
pub fn abort_on_panic() {
    let maximum = getrlimit(Resource::Core).maximum;
    // Linux ignores a limit of 0 when it pipes core dumps to a program. A limit of 1 byte disables
    // piping, and is too small for a core file.
    let current = Some(maximum.unwrap_or(1).min(1));
    // This cannot fail, because the soft limit does not exceed the hard limit.
    let _ = setrlimit(Resource::Core, Rlimit { current, maximum });
    std::panic::set_hook(Box::new(|panic| {
        let corruption = panic.payload().downcast_ref::<CorruptStateStore>();
        if let Some(CorruptStateStore(reason)) = corruption
            && !IS_STOPPING.load(Ordering::Relaxed)
        {
            tracing::error!(reason, "state store is corrupt; restarting to rebuild it");
            flush();
            let error = restart();
            // Write directly, because `flush` has shut logging down.
            eprintln!("error: failed to restart: {error}");
        }
        let backtrace = std::backtrace::Backtrace::force_capture();
        tracing::error!(%panic, %backtrace, "panicked; aborting the process");
        if corruption.is_none()
            && let Some(entry_index) = applying_index()
        {
            tracing::error!(
                entry_index,
                remedy = "if every node panics at this entry, run `raftmq cluster recover --skip-entry INDEX`",
                "failed to apply a log entry"
            );
        }
        flush();
        std::process::abort();
    }));
}

/// Re-executes the binary with the same arguments. Returns only on failure.
fn restart() -> io::Error {
    match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}
