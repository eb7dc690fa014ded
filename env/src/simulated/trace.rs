//! The event trace of a simulation run, kept as a running hash and optionally written to a file.
//! The module also stores the run's first invariant violation.

use std::fmt;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, Write as _};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

static TRACE: Mutex<Trace> =
    Mutex::new(Trace { hash: 0, events: 0, line: String::new(), file: None, violation: None });

struct Trace {
    hash: u64,
    events: u64,
    line: String,
    file: Option<BufWriter<File>>,
    violation: Option<String>,
}

/// Writes every subsequent event to `file`, in addition to hashing it.
pub fn to_file(file: File) {
    TRACE.lock().file = Some(BufWriter::new(file));
}

/// Records an event with the current virtual time.
pub fn record(event: fmt::Arguments<'_>) {
    let mut trace = TRACE.lock();
    let trace = &mut *trace;
    trace.line.clear();
    let now_us = super::clock::elapsed().as_micros();
    // Writing to a `String` cannot fail.
    let _ = write!(trace.line, "{now_us} {event}");
    trace.hash = xxh3_64_with_seed(trace.line.as_bytes(), trace.hash);
    trace.events += 1;
    if let Some(file) = &mut trace.file {
        let _ = writeln!(file, "{}", trace.line);
    }
}

/// Records an invariant violation. The simulator polls `first_violation` and ends the run.
pub fn violation(description: fmt::Arguments<'_>) {
    record(format_args!("VIOLATION {description}"));
    TRACE.lock().violation.get_or_insert_with(|| description.to_string());
}

/// Returns the first invariant violation, if any.
pub fn first_violation() -> Option<String> {
    TRACE.lock().violation.clone()
}

/// Flushes the trace file, and returns the hash and the number of all events so far.
pub fn finish() -> (u64, u64) {
    let mut trace = TRACE.lock();
    if let Some(file) = &mut trace.file {
        let _ = file.flush();
    }
    (trace.hash, trace.events)
}
