//! A single-line progress bar for long-running commands.
//!
//! The bar is drawn on standard error, so it does not mix with the command's output. It is hidden
//! unless standard error is a terminal.

use std::path::{Path, PathBuf};

use indicatif::{ProgressBar, ProgressStyle};
use raftmq_raft_store::commit_log::inspect::InspectedEntry;

use crate::output::{Format, OutputArgs};

const TEMPLATE: &str = "[{bar:30}] {percent:>3} %  {msg}";

/// A progress bar that erases its line when dropped.
pub struct Progress(ProgressBar);

impl Progress {
    /// Creates a bar for `total` steps. The bar is hidden with `--output json`.
    pub fn new(output: OutputArgs, total: u64) -> Self {
        let bar = match output.output {
            // A bar of length 0 would be drawn as complete.
            Format::Text => ProgressBar::new(total.max(1)),
            Format::Json => ProgressBar::hidden(),
        };
        let style = ProgressStyle::with_template(TEMPLATE).expect("the template is valid");
        Self(bar.with_style(style.progress_chars("#.")))
    }

    /// Changes the number of steps.
    pub fn set_total(&mut self, total: u64) {
        self.0.set_length(total.max(1));
    }

    /// Returns whether the bar is invisible, as it is without a terminal.
    pub fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// Redraws the bar with `done` steps completed, followed by `text`.
    pub fn show(&mut self, done: u64, text: &str) {
        self.0.set_position(done);
        self.0.set_message(text.to_owned());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_length_is_proportional_to_progress() {
        for (done, total, expected) in
            [(0, 10, 0.0), (5, 10, 0.5), (11, 10, 1.0), (0, 0, 0.0), (u64::MAX, u64::MAX, 1.0)]
        {
            let mut progress = Progress::new(OutputArgs { output: Format::Text }, total);
            progress.show(done, "x");
            progress.0.update(|state| assert_eq!(state.fraction(), expected, "{done}/{total}"));
        }
    }
}
