//! Captures the log of one test while other tests run in the same process.

use tempfile::NamedTempFile;
use tracing::Dispatch;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::DefaultGuard;

/// Records the log lines of the current thread until it is dropped.
pub struct CapturedLog {
    file: NamedTempFile,
    _guard: DefaultGuard,
    /// With only one subscriber, `tracing` disables a log statement for all threads if a thread
    /// without that subscriber reaches the statement first.
    _other_subscriber: Dispatch,
}

impl CapturedLog {
    pub fn start() -> Self {
        let _other_subscriber = tracing_subscriber::fmt().with_max_level(LevelFilter::OFF).into();
        let file = NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish();
        let _guard = tracing::subscriber::set_default(subscriber);
        Self { file, _guard, _other_subscriber }
    }

    pub fn text(&self) -> String {
        std::fs::read_to_string(self.file.path()).unwrap()
    }
}
