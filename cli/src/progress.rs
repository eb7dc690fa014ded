//! A single-line progress bar for long-running commands.
//!
//! The bar is drawn on standard error, so it does not mix with the command's output. It is hidden
//! unless standard error is a terminal.

use std::io;
use std::io::IsTerminal;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;

use raftmq_raft_store::commit_log::inspect::InspectedEntry;

use crate::output::Format;
use crate::output::OutputArgs;

const BAR_WIDTH: u64 = 30;

/// A progress bar that erases its line when dropped.
pub struct Progress {
    total: u64,
    visible: bool,
}

impl Progress {
    /// Creates a bar for `total` steps. The bar is hidden with `--output json`.
    pub fn new(output: OutputArgs, total: u64) -> Self {
        let visible = output.output == Format::Text && io::stderr().is_terminal();
        Self { total, visible }
    }

    /// Redraws the bar with `done` steps completed, followed by `text`.
    pub fn show(&mut self, done: u64, text: &str) {
        if self.visible {
            write(&format!("\r{}\x1b[K", line(done, self.total, text)));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.visible {
            write("\r\x1b[K");
        }
    }
}

/// A progress bar for scanning the commit log of a stopped node, with one step per file.
pub struct LogProgress {
    progress: Progress,
    file_count: u64,
    file: PathBuf,
}

impl LogProgress {
    /// Creates a bar for the commit log in the data directory `data_dir`.
    pub fn new(output: OutputArgs, data_dir: &Path) -> Self {
        let files = std::fs::read_dir(data_dir.join("log"));
        let total = files.map_or(0, |files| files.count() as u64);
        Self { progress: Progress::new(output, total), file_count: 0, file: PathBuf::new() }
    }

    /// Advances the bar if `entry` is in a different file than the previous entry.
    pub fn show(&mut self, entry: &InspectedEntry) {
        if entry.path != self.file {
            self.progress.show(self.file_count, &entry.path.display().to_string());
            self.file_count += 1;
            self.file.clone_from(&entry.path);
        }
    }
}

fn write(text: &str) {
    let mut err = io::stderr().lock();
    // Progress output is best effort.
    let _written = err.write_all(text.as_bytes()).and_then(|()| err.flush());
}

fn line(done: u64, total: u64, text: &str) -> String {
    let total = total.max(1);
    let done = u128::from(done.min(total));
    let scaled = |scale: u64| (done * u128::from(scale) / u128::from(total)) as usize;
    let bar = "#".repeat(scaled(BAR_WIDTH));
    format!("[{bar:.<width$}] {:>3} %  {text}", scaled(100), width = BAR_WIDTH as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_length_is_proportional_to_progress() {
        assert_eq!(line(0, 10, "x"), format!("[{}]   0 %  x", ".".repeat(30)));
        assert_eq!(line(5, 10, "x"), format!("[{}{}]  50 %  x", "#".repeat(15), ".".repeat(15)));
        assert_eq!(line(11, 10, "x"), format!("[{}] 100 %  x", "#".repeat(30)));
        assert_eq!(line(0, 0, ""), format!("[{}]   0 %  ", ".".repeat(30)));
        assert!(line(u64::MAX, u64::MAX, "").contains("100 %"));
    }
}
