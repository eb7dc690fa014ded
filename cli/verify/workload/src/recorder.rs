//! Records the Jepsen-style history of a test run in memory and in a file: the invocation and
//! completion of each client operation, and other events such as faults.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use parking_lot::Mutex;
use raftmq_history::report::{self, Run};
use raftmq_history::{Action, Event, Phase};
use rustix::time::{ClockId, clock_gettime};

use super::external::{self, ExternalOperation};

/// Records events from concurrent tasks, writing each to the history file and keeping it in memory
/// for the checkers. Clones share the same history.
#[derive(Clone)]
pub struct Recorder(Arc<Mutex<Inner>>);

struct Inner {
    begin: Instant,
    /// The instant `begin` as a `CLOCK_MONOTONIC` reading, which other processes can compare with.
    begin_monotonic_ns: u64,
    begin_wall_ms: u64,
    path: Option<PathBuf>,
    file: Box<dyn Write + Send>,
    counts: Counts,
    events: Vec<Event>,
    next_process: u32,
    write_error: Option<std::io::Error>,
}

/// The running totals of a history.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// The number of events.
    pub events: usize,
    /// The number of successful send requests.
    pub sends: usize,
    /// The number of send requests that failed or timed out.
    pub failed_sends: usize,
    /// The number of deliveries, including repeated ones.
    pub deliveries: usize,
    /// The number of receive requests that failed or timed out.
    pub failed_receives: usize,
}

impl Counts {
    fn add(&mut self, event: &Event) {
        self.events += 1;
        match (&event.action, event.phase) {
            (_, Phase::Invoke) => (),
            (Action::Send { .. }, Phase::Ok) => self.sends += 1,
            (Action::Send { .. }, _) => self.failed_sends += 1,
            (Action::Receive { deliveries, .. }, Phase::Ok) => self.deliveries += deliveries.len(),
            (Action::Receive { .. }, _) => self.failed_receives += 1,
            _ => (),
        }
    }
}

/// An invoked operation. If it is dropped without a completion, its outcome is unknown.
#[must_use]
pub struct PendingOperation {
    recorder: Recorder,
    process: u32,
}

impl Recorder {
    /// Creates a recorder that writes to `path`, which must not exist.
    pub fn create(path: &Path) -> anyhow::Result<Self> {
        let file = File::create_new(path).with_context(|| path.display().to_string())?;
        Ok(Self::new(Some(path.to_owned()), Box::new(BufWriter::new(file))))
    }

    /// Creates a recorder that writes no file.
    pub fn in_memory() -> Self {
        Self::new(None, Box::new(std::io::sink()))
    }

    fn new(path: Option<PathBuf>, file: Box<dyn Write + Send>) -> Self {
        let (begin, begin_monotonic_ns) = read_both_clocks();
        Self(Arc::new(Mutex::new(Inner {
            begin,
            begin_monotonic_ns,
            begin_wall_ms: now_ms(),
            path,
            file,
            events: Vec::new(),
            counts: Counts::default(),
            next_process: 1,
            write_error: None,
        })))
    }

    /// Returns the running totals, which exclude merged operations.
    pub fn counts(&self) -> Counts {
        self.0.lock().counts
    }

    /// Allocates the ID of a logical process, which must run one operation at a time.
    pub fn new_process(&self) -> u32 {
        let mut inner = self.0.lock();
        inner.next_process += 1;
        inner.next_process - 1
    }

    /// Records the invocation of an operation by `process`.
    pub fn invoke(&self, process: u32, action: Action, node: Option<String>) -> PendingOperation {
        self.write(process, Phase::Invoke, action, node, None);
        PendingOperation { recorder: self.clone(), process }
    }

    /// Records an event that is not a client operation, optionally about a specific `node`.
    pub fn observe(&self, action: Action, node: Option<String>) {
        self.write(0, Phase::Info, action, node, None);
    }

    /// Records a named marker for the start of a stage of the run, such as the warm-up.
    pub fn mark(&self, name: &str) {
        self.observe(Action::Mark { what: name.to_owned() }, None);
    }

    /// Merges operations that were timed outside the recorder, with `CLOCK_MONOTONIC`, into the
    /// history in time order, and rewrites the file.
    ///
    /// # Errors
    /// Returns an error if the new file cannot be written. The existing file is left intact.
    pub fn merge(&self, operations: Vec<ExternalOperation>) -> anyhow::Result<()> {
        let mut inner = self.0.lock();
        let mut new_events = external::to_events(operations, &mut inner.next_process);
        for event in &mut new_events {
            event.time_ns = event.time_ns.saturating_sub(inner.begin_monotonic_ns);
            event.wall_ms = inner.begin_wall_ms + event.time_ns / 1_000_000;
        }
        let mut events = inner.events.clone();
        events.extend(new_events);
        events.sort_by_key(|event| event.time_ns);
        for (index, event) in (0..).zip(&mut events) {
            event.index = index;
        }
        if let Some(target) = &inner.path {
            let path = target.with_extension("tmp");
            let mut file = BufWriter::new(File::create(&path)?);
            for event in &events {
                serde_json::to_writer(&mut file, event)?;
                file.write_all(b"\n")?;
            }
            file.flush()?;
            std::fs::rename(&path, target)?;
            inner.file = Box::new(file);
        }
        inner.events = events;
        Ok(())
    }

    /// Flushes the file and returns all events recorded so far.
    ///
    /// # Errors
    /// Returns an error if a write has failed, in which case the file is incomplete.
    pub fn events(&self) -> anyhow::Result<Vec<Event>> {
        let mut inner = self.0.lock();
        if let Some(error) = inner.write_error.take() {
            return Err(error).context("failed to write the history");
        }
        inner.file.flush()?;
        Ok(inner.events.clone())
    }

    pub(super) fn write(
        &self,
        process: u32,
        phase: Phase,
        action: Action,
        node: Option<String>,
        error: Option<String>,
    ) {
        // Read the clock under the lock, so that the line order matches the timestamps.
        let mut inner = self.0.lock();
        let event = Event {
            index: inner.events.len() as u64,
            time_ns: u64::try_from(inner.begin.elapsed().as_nanos()).unwrap_or(u64::MAX),
            wall_ms: now_ms(),
            process,
            phase,
            action,
            node,
            error,
        };
        let written = serde_json::to_writer(&mut inner.file, &event)
            .map_err(std::io::Error::from)
            .and_then(|()| inner.file.write_all(b"\n"));
        // Flush at faults and marks, so that earlier events survive if a fault kills the harness.
        let written = match event.action {
            Action::Fault { .. } | Action::Mark { .. } => written.and_then(|()| inner.file.flush()),
            _ => written,
        };
        if let Err(error) = written {
            inner.write_error.get_or_insert(error);
        }
        inner.counts.add(&event);
        inner.events.push(event);
    }
}

/// Returns `CLOCK_MONOTONIC` in nanoseconds. Java's `System.nanoTime()` and Python's
/// `time.monotonic_ns()` read the same clock.
pub fn monotonic_ns() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Reads the clock both as an `Instant` and in nanoseconds, and retries if the thread was preempted
/// between the two readings.
fn read_both_clocks() -> (Instant, u64) {
    loop {
        let readings = (Instant::now(), monotonic_ns());
        if readings.0.elapsed() < Duration::from_micros(20) {
            return readings;
        }
    }
}

impl PendingOperation {
    /// Records that the operation took effect. `action` includes the fields from the response.
    pub fn ok(self, action: Action, node: Option<String>) {
        self.recorder.write(self.process, Phase::Ok, action, node, None);
    }

    /// Records that the operation definitely had no effect.
    pub fn fail(self, action: Action, error: String) {
        self.recorder.write(self.process, Phase::Fail, action, None, Some(error));
    }

    /// Records that the outcome of the operation is indeterminate.
    pub fn unknown(self, action: Action, error: String) {
        self.recorder.write(self.process, Phase::Unknown, action, None, Some(error));
    }
}

/// Returns the current Unix time in milliseconds.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Reads a history file, ignoring an incomplete last line left by a crash.
///
/// # Errors
/// Returns an error if the file cannot be read or a complete line is not a valid event.
pub fn read_history(path: &Path) -> anyhow::Result<Vec<Event>> {
    let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
    let complete_lines = text.rfind('\n').map_or("", |end| &text[..end]);
    let parse = |(number, line)| {
        serde_json::from_str(line)
            .with_context(|| format!("{} line {}: {line}", path.display(), number + 1))
    };
    complete_lines.lines().enumerate().map(parse).collect()
}

/// Writes `report.json`, `report.html` and `summary.md` into `directory`.
///
/// # Errors
/// Returns an error if a file cannot be written.
pub fn write_report(directory: &Path, run: &Run, events: &[Event]) -> anyhow::Result<()> {
    for (name, text) in report::render(run, events) {
        let path = directory.join(name);
        std::fs::write(&path, text).with_context(|| path.display().to_string())?;
    }
    Ok(())
}
#[cfg(test)]
mod tests {
    use raftmq_history::MessageKind;

    use super::*;

    fn send(value: &str) -> Action {
        Action::Send {
            topic: "t".to_owned(),
            value: value.to_owned(),
            message_id: None,
            offset: None,
            kind: MessageKind::Normal,
        }
    }

    #[test]
    fn merge_inserts_external_operations_in_time_order() {
        let directory = std::env::temp_dir().join(format!("recorder-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let path = directory.join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        recorder.mark("warm_up");
        let pause = || std::thread::sleep(Duration::from_millis(1));
        pause();
        let begin_ns = monotonic_ns();
        pause();
        let process = recorder.new_process();
        let operation = recorder.invoke(process, send("own"), None);
        pause();
        let end_ns = monotonic_ns();
        pause();
        operation.ok(send("own"), None);
        let invocation = send("other");
        let completion = send("other");
        let phase = Phase::Ok;
        recorder
            .merge(vec![ExternalOperation {
                begin_ns,
                end_ns,
                invocation,
                completion,
                phase,
                error: None,
            }])
            .unwrap();
        recorder.mark("end");
        let events = recorder.events().unwrap();
        let order: Vec<(u64, bool, Phase)> = events
            .iter()
            .map(|event| (event.index, event.process > process, event.phase))
            .collect();
        let expected = [
            (0, false, Phase::Info),
            (1, true, Phase::Invoke),
            (2, false, Phase::Invoke),
            (3, true, Phase::Ok),
            (4, false, Phase::Ok),
            (5, false, Phase::Info),
        ];
        assert_eq!(order, expected);
        assert!(events.is_sorted_by_key(|event| event.time_ns));
        assert!(events[1].wall_ms.abs_diff(events[0].wall_ms) < 1000);
        assert_eq!(read_history(&path).unwrap(), events);
        std::fs::remove_dir_all(&directory).unwrap();
    }
}
