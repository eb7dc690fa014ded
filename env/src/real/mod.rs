//! The real ones.

mod tables;

pub use self::tables::Tables;
pub use self::tables::Writes;

/// Files and directories.
pub mod fs {
    pub use std::fs::*;
    use std::io;
    pub use std::os::unix::fs::FileExt;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;

    /// Bytes that are free on the disk of `path`, and its size.
    pub fn space(path: &Path) -> io::Result<(u64, u64)> {
        let disk = rustix::fs::statvfs(path)?;
        Ok((disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize))
    }

    /// Whether two paths lead to the same file.
    pub fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
        let (one, other) = (metadata(one)?, metadata(other)?);
        Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
    }

    /// Makes a file that takes this many bytes of its disk, without writing them.
    ///
    /// # Errors
    /// The disk is full, or its file system cannot do that.
    pub fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
        let file = File::create(path)?;
        Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
    }
}

/// Locks.
pub mod sync {
    pub use parking_lot::Mutex;
    pub use parking_lot::RwLock;
    pub use parking_lot::RwLockReadGuard;
    pub use parking_lot::RwLockWriteGuard;
}

/// Clocks.
pub mod time {
    use std::time::Duration;
    pub use std::time::Instant;
    use std::time::SystemTime;

    use rustix::time::ClockId;

    /// The wall clock.
    pub fn wall() -> SystemTime {
        SystemTime::now()
    }

    /// Time since the machine started. Unlike [`Instant`] it keeps counting while the machine is suspended.
    pub fn since_boot() -> Duration {
        #[cfg(target_os = "linux")]
        let clock = ClockId::Boottime;
        // On macOS, this clock keeps counting during sleep.
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::Monotonic;
        let time = rustix::time::clock_gettime(clock);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
    }

    /// CPU time of this thread.
    pub fn of_thread() -> Duration {
        let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
    }
}

/// Tasks and threads.
pub mod task {
    use std::io;
    use std::iter;
    use std::sync::LazyLock;
    use std::sync::mpsc;
    use std::time::Duration;

    #[allow(deprecated, reason = "its new home is a crate that nothing else here needs")]
    pub use openraft::impls::TokioRuntime as Runtime;
    use rocksdb::perf::PerfStatsLevel;
    use rocksdb::perf::set_perf_stats;
    pub use tokio::runtime::Handle;
    pub use tokio::spawn;
    pub use tokio::task::spawn_blocking;

    /// Runs a future that reads files on a thread that may wait for the disk.
    pub fn spawn_reading<F>(future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let runtime = Handle::current();
        spawn_blocking(move || runtime.block_on(future))
    }

    /// The nice value of threads for transfers. On a busy processor each gets a third of the time of another thread: with
    /// much less, uploads would fall behind the producers.
    const TRANSFER_NICE: i32 = 5;

    /// The same for bulk transfers, on threads of lower priority. These also serve the connections that the future opens.
    /// Nobody waits for them when the process exits, so the future must not use the tables.
    pub fn spawn_transfer<F>(future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        static THREADS: LazyLock<io::Result<tokio::runtime::Runtime>> = LazyLock::new(|| {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("transfer")
                .on_thread_start(|| {
                    // Other systems would lower the priority of the whole process. An error means
                    // that the priority is already lower.
                    if cfg!(target_os = "linux") {
                        _ = rustix::process::setpriority_process(None, TRANSFER_NICE);
                    }
                })
                .enable_all()
                .build()
        });
        match &*THREADS {
            Ok(threads) => threads.spawn_blocking(move || threads.block_on(future)),
            // The system had no thread or descriptor left.
            Err(_) => spawn_reading(future),
        }
    }

    /// Blocks this thread for `duration`.
    pub fn pause(duration: Duration) {
        std::thread::sleep(duration);
    }

    /// Blocks this thread until `task` has finished.
    ///
    /// # Errors
    /// The task panicked, or its runtime has ended.
    pub fn block_on<T>(task: tokio::task::JoinHandle<T>) -> Result<T, tokio::task::JoinError> {
        futures::executor::block_on(task)
    }

    /// Frees something large on a thread of its own.
    pub fn drop_elsewhere<T: Send + 'static>(large: T) {
        // An error means that there are no threads left, and that it was freed here.
        let _ = std::thread::Builder::new().name("drop".to_owned()).spawn(move || drop(large));
    }

    /// Longest wait for work that was under way when its threads were dropped.
    const LAST_WORK_MAX: Duration = Duration::from_secs(10);
    /// How long nobody may listen to connections and timers while a thread waits in a call.
    const UNHEARD_MAX: Duration = Duration::from_millis(100);

    /// Threads of its own for tasks that must not queue behind others. Dropping it ends them, and returns
    /// when they have ended: RocksDB crashes if a thread uses it while the process exits.
    pub struct Threads {
        handle: Handle,
        runtime: Option<tokio::runtime::Runtime>,
    }

    impl Threads {
        /// Starts `count` threads called `name`. Must be called within a tokio runtime.
        ///
        /// # Errors
        /// The system has none left.
        pub fn new(name: &str, count: usize) -> io::Result<Self> {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(count)
                .thread_name(name)
                // RocksDB counts each comparison of two keys, and nobody reads that.
                .on_thread_start(|| set_perf_stats(PerfStatsLevel::Disable))
                .enable_all()
                .build()?;
            spawn(keep_listening(runtime.handle().clone()));
            Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
        }

        /// Where to spawn tasks.
        pub fn handle(&self) -> &Handle {
            &self.handle
        }
    }

    impl Drop for Threads {
        fn drop(&mut self) {
            let Some(runtime) = self.runtime.take() else { return };
            // On a thread of its own, since a task must not wait for a runtime to end.
            let ended = std::thread::spawn(move || runtime.shutdown_timeout(LAST_WORK_MAX)).join();
            if ended.is_err() {
                tracing::warn!("the threads of a node did not end cleanly");
            }
        }
    }

    /// Has one of `threads` listen to connections and timers while another waits in a call. tokio wakes nobody for
    /// that when the thread that listened begins with a task: the others sleep until one comes from outside.
    async fn keep_listening(threads: Handle) {
        loop {
            let listening = threads.spawn(async {});
            tokio::time::sleep(UNHEARD_MAX).await;
            // Asked for only now, when it has long been done: that wakes nobody. An error means that they have ended.
            if listening.await.is_err() {
                return;
            }
        }
    }

    /// Where to put work for a worker. Waits for room.
    pub type Sender<T> = mpsc::SyncSender<T>;

    /// A worker has a thread, which begins with `work` for each batch of what waits.
    pub trait Worker: Send + 'static {
        /// What it works on.
        type Item: Send + 'static;

        /// Longest time until [`Self::work`] is called although nothing waits.
        fn idle_timeout(&self) -> Option<Duration>;

        /// Does everything that waited, at least one item unless the time-out ended the wait. `false`: no more.
        fn work(&mut self, batch: Vec<Self::Item>) -> bool;
    }

    /// A queue of `length` for a worker that is started later, since it may be made of the sender.
    pub fn queue<T>(length: usize) -> (Sender<T>, Queue<T>) {
        let (sender, receiver) = mpsc::sync_channel(length);
        (sender, Queue { receiver, length })
    }

    /// What waits for a worker.
    pub struct Queue<T> {
        receiver: mpsc::Receiver<T>,
        length: usize,
    }

    impl<T: Send + 'static> Queue<T> {
        /// Runs `worker` on a thread called `name` until every sender is gone.
        pub fn start(self, name: &str, mut worker: impl Worker<Item = T>) -> io::Result<()> {
            let run = move || {
                while let Some(batch) = self.next_batch(worker.idle_timeout()) {
                    if !worker.work(batch) {
                        return;
                    }
                }
            };
            std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
        }

        /// Everything that waits.
        fn next_batch(&self, idle_timeout: Option<Duration>) -> Option<Vec<T>> {
            let first = match idle_timeout {
                Some(idle_timeout) => match self.receiver.recv_timeout(idle_timeout) {
                    Ok(item) => item,
                    Err(mpsc::RecvTimeoutError::Timeout) => return Some(Vec::new()),
                    Err(mpsc::RecvTimeoutError::Disconnected) => return None,
                },
                None => self.receiver.recv().ok()?,
            };
            Some(iter::once(first).chain(self.receiver.try_iter()).take(self.length).collect())
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        /// An HTTP client serves each connection in a task that it spawns.
        #[tokio::test]
        async fn a_transfer_and_its_tasks_run_on_threads_of_their_own() {
            let name = || std::thread::current().name().map(str::to_owned);
            let names = async move { [name(), spawn(async move { name() }).await.unwrap()] };
            for name in spawn_transfer(names).await.unwrap() {
                assert_eq!(name.as_deref(), Some("transfer"));
            }
        }

        #[tokio::test]
        async fn while_one_thread_waits_in_a_call_another_one_listens() {
            let threads = Threads::new("test", 2).unwrap();
            let (end, until_end) = mpsc::channel::<()>();
            let call = threads.handle().spawn(async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                // Otherwise the timer would never end.
                until_end.recv_timeout(Duration::from_secs(20))
            });
            let timer = threads.handle().spawn(async {
                tokio::time::sleep(Duration::from_millis(60)).await;
            });
            timer.await.unwrap();
            assert!(!call.is_finished());
            drop(end);
        }
    }
}

/// Connections.
pub mod net {
    use std::io;

    /// A channel that connects when it is first used.
    pub use raftmq_listener::channel as connect_lazy;
    /// The same for what clients send.
    pub use raftmq_listener::checked_channel as connect_checked;
    pub use raftmq_listener::first_certificate_to_end;
    pub use std::net::TcpListener as Listener;
    pub use tokio::net::TcpStream as Stream;
    pub use tonic::transport::Channel;
    pub use tonic::transport::Endpoint;

    use raftmq_listener::Limits;

    /// The connections of other nodes that arrive at `listener`, without end; at most `connections_max` at once.
    pub fn incoming(
        listener: Listener,
        connections_max: usize,
    ) -> io::Result<raftmq_listener::Incoming> {
        let limits = Limits { connections_max, ..Limits::default() };
        let listener = raftmq_listener::Listener::from_std(listener)?.name("peers").limits(limits);
        Ok(listener.into_incoming())
    }

    /// Keeps the connection that `request` arrived on, even when the port is full.
    pub fn keep_connection<T>(request: &tonic::Request<T>) {
        raftmq_listener::Caller::keep(request);
    }

    /// A service that is told which node it belongs to, where several share a process: nobody here.
    pub fn of_this_node<S>(service: S) -> S {
        service
    }

    /// The same for a stream that a connection reads.
    pub fn stream_of_this_node<S>(stream: S) -> S {
        stream
    }
}

/// One value for each node: one for the process.
#[derive(Debug, Default)]
pub struct PerNode<T>(T);

impl<T> PerNode<T> {
    /// Begins with `value`.
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// The value of this node.
    pub fn with<R>(&self, use_it: impl FnOnce(&T) -> R) -> R {
        use_it(&self.0)
    }
}
