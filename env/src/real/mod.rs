//! The production environment, backed by the standard library, tokio and RocksDB.

mod kv_store;

pub use self::kv_store::{KvBatch, KvStore};

/// Files and directories.
pub mod fs {
    pub use std::fs::*;
    use std::io;
    pub use std::os::unix::fs::FileExt;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;

    /// Returns the available and the total size, in bytes, of the file system that contains `path`.
    pub fn space(path: &Path) -> io::Result<(u64, u64)> {
        let disk = rustix::fs::statvfs(path)?;
        Ok((disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize))
    }

    /// Fills `buffer` from `offset` if the page cache has all those bytes, and returns whether it has.
    #[cfg(target_os = "linux")]
    pub fn read_resident(file: &File, buffer: &mut [u8], offset: u64) -> bool {
        let length = buffer.len();
        let buffers = &mut [io::IoSliceMut::new(buffer)];
        rustix::io::preadv2(file, buffers, offset, rustix::io::ReadWriteFlags::NOWAIT) == Ok(length)
    }

    /// Returns `false`, because only Linux can read without the risk of waiting for the disk.
    #[cfg(not(target_os = "linux"))]
    pub fn read_resident(_: &File, _: &mut [u8], _: u64) -> bool {
        false
    }

    /// Returns whether both paths refer to the same inode.
    pub fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
        let one = metadata(one)?;
        let other = metadata(other)?;
        Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
    }

    /// Returns whether `path` is a regular file, not a symbolic link, and has no other hard link.
    pub fn is_only_link(path: &Path) -> bool {
        symlink_metadata(path).is_ok_and(|file| file.is_file() && file.nlink() == 1)
    }

    /// Creates a file and reserves `bytes` of disk space for it with `fallocate`, without writing
    /// data.
    ///
    /// # Errors
    /// Returns an error if the disk is full or the file system does not support `fallocate`.
    pub fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
        let file = File::create(path)?;
        Ok(rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
    }
}

/// Locks.
pub mod sync {
    pub use parking_lot::{
        Mutex, RecursiveRwLock, RecursiveRwLockReadGuard, RwLock, RwLockReadGuard, RwLockWriteGuard,
    };
}

/// Clocks.
pub mod time {
    pub use std::time::Instant;
    use std::time::{Duration, SystemTime};

    use rustix::time::ClockId;

    /// Returns the current wall-clock time.
    pub fn wall() -> SystemTime {
        SystemTime::now()
    }

    /// Returns the time since the machine booted. Unlike [`Instant`], it includes time during which
    /// the machine was suspended.
    pub fn since_boot() -> Duration {
        #[cfg(target_os = "linux")]
        let clock = ClockId::Boottime;
        // On macOS, this clock keeps counting during sleep.
        #[cfg(not(target_os = "linux"))]
        let clock = ClockId::Monotonic;
        let time = rustix::time::clock_gettime(clock);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
    }

    /// Returns the CPU time that the current thread has used.
    pub fn thread_cpu_time() -> Duration {
        let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs() as u32)
    }
}

/// Tasks and threads.
pub mod task {
    use std::sync::{LazyLock, mpsc};
    /// Blocks this thread for a duration.
    pub use std::thread::sleep as pause;
    use std::time::{Duration, Instant};
    use std::{io, iter};

    #[allow(deprecated, reason = "the replacement would add a crate dependency")]
    pub use openraft::impls::TokioRuntime as Runtime;
    use rocksdb::perf::{PerfStatsLevel, set_perf_stats};
    pub use tokio::runtime::Handle;

    use tokio::sync::oneshot;
    pub use tokio::task::spawn_blocking;

    /// Spawns a task on the current runtime. Boxing compiles tokio's task code once per output type,
    /// instead of once per future.
    pub fn spawn<F>(future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tokio::spawn(futures::FutureExt::boxed(future))
    }

    /// Runs a future that performs blocking file reads on tokio's blocking thread pool.
    pub fn spawn_blocking_future<F>(future: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let runtime = Handle::current();
        spawn_blocking(move || runtime.block_on(future))
    }

    /// The nice value of the threads that run bulk transfers. On a busy CPU, each gets a third of
    /// the time of a normal thread. With much less, uploads to the object store would fall behind
    /// the producers.
    const TRANSFER_NICE: i32 = 5;

    /// Runs a bulk transfer, which may block on file reads, on low-priority threads. These threads
    /// also drive the connections that the future opens.
    ///
    /// The process does not wait for these threads when it exits, so the future must not use
    /// RocksDB, which crashes if it is used during the exit.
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
                    // Only Linux sets the priority per thread; other systems would change the whole
                    // process. An error means that the priority is already lower.
                    if cfg!(target_os = "linux") {
                        _ = rustix::process::setpriority_process(None, TRANSFER_NICE);
                    }
                })
                .enable_all()
                .build()
        });
        match &*THREADS {
            Ok(threads) => threads.spawn_blocking(move || threads.block_on(future)),
            // The transfer runtime could not be created, for lack of threads or file descriptors.
            Err(_) => spawn_blocking_future(future),
        }
    }

    /// Blocks this thread until `task` has finished.
    ///
    /// # Errors
    /// Returns an error if the task panicked or its runtime has shut down.
    pub fn block_on<T>(task: tokio::task::JoinHandle<T>) -> Result<T, tokio::task::JoinError> {
        futures::executor::block_on(task)
    }

    /// Drops a large value on a background thread.
    pub fn drop_in_background<T: Send + 'static>(large: T) {
        // If no thread can be spawned, the value is dropped on the current thread.
        let _ = std::thread::Builder::new().name("drop".to_owned()).spawn(move || drop(large));
    }

    /// The maximum time to wait for in-progress work when a [`DedicatedRuntime`] is dropped.
    const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

    /// A runtime on one dedicated thread, for tasks that must not queue behind other work. Dropping
    /// it stops its threads and waits for them, because RocksDB crashes if a thread uses it while
    /// the process exits.
    pub struct DedicatedRuntime {
        handle: Handle,
        /// The thread, and the sender whose drop stops it.
        thread: Option<(std::thread::JoinHandle<()>, oneshot::Sender<()>)>,
    }

    impl DedicatedRuntime {
        /// Starts a thread named `name`.
        ///
        /// # Errors
        /// Returns an error if the runtime cannot be created for lack of system resources.
        pub fn new(name: &str) -> io::Result<Self> {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .thread_name(format!("{name}-io"))
                .enable_all()
                .build()?;
            let handle = runtime.handle().clone();
            let (stop, stopped) = oneshot::channel();
            let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
                // By default, RocksDB counts every key comparison, and these counters are unused.
                set_perf_stats(PerfStatsLevel::Disable);
                let _ = runtime.block_on(stopped);
                runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            })?;
            Ok(Self { handle, thread: Some((thread, stop)) })
        }

        /// Returns the handle for spawning tasks on this runtime.
        pub fn handle(&self) -> &Handle {
            &self.handle
        }
    }

    impl Drop for DedicatedRuntime {
        fn drop(&mut self) {
            let Some((thread, stop)) = self.thread.take() else { return };
            drop(stop);
            // A task may be blocked on a full disk indefinitely.
            let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
            while !thread.is_finished() {
                if Instant::now() >= deadline {
                    let name = thread.thread().name();
                    return tracing::warn!(name, "a thread did not stop in time");
                }
                pause(Duration::from_millis(1));
            }
        }
    }

    /// The sending half of a worker's queue. Sending blocks while the queue is full.
    pub type Sender<T> = mpsc::SyncSender<T>;

    /// A worker that processes batches of queued items on a dedicated thread.
    pub trait Worker: Send + 'static {
        /// The type of the queued items.
        type Item: Send + 'static;

        /// Returns the idle time after which [`Self::work`] is called with an empty batch, or
        /// `None` to wait indefinitely.
        fn idle_timeout(&self) -> Option<Duration>;

        /// Processes a batch, which is empty only if the idle timeout elapsed. Returns `false` to
        /// stop the worker.
        fn work(&mut self, batch: Vec<Self::Item>) -> bool;
    }

    /// Creates a queue for up to `capacity` items. The worker is started separately, because it may
    /// need the sender.
    pub fn queue<T>(capacity: usize) -> (Sender<T>, Queue<T>) {
        let (sender, receiver) = mpsc::sync_channel(capacity);
        (sender, Queue { receiver, capacity })
    }

    /// The receiving half of a worker's queue.
    pub struct Queue<T> {
        receiver: mpsc::Receiver<T>,
        capacity: usize,
    }

    impl<T: Send + 'static> Queue<T> {
        /// Runs `worker` on a thread named `name` until it stops or all senders are dropped.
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

        /// Waits for an item and takes up to `capacity` items. Returns an empty batch on timeout,
        /// and `None` once all senders are dropped.
        fn next_batch(&self, idle_timeout: Option<Duration>) -> Option<Vec<T>> {
            let first = match idle_timeout {
                Some(idle_timeout) => match self.receiver.recv_timeout(idle_timeout) {
                    Ok(item) => item,
                    Err(mpsc::RecvTimeoutError::Timeout) => return Some(Vec::new()),
                    Err(mpsc::RecvTimeoutError::Disconnected) => return None,
                },
                None => self.receiver.recv().ok()?,
            };
            Some(iter::once(first).chain(self.receiver.try_iter()).take(self.capacity).collect())
        }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        /// Spawned tasks matter because an HTTP client drives each connection in a separate task.
        #[tokio::test]
        async fn transfer_and_its_spawned_tasks_run_on_transfer_threads() {
            let name = || std::thread::current().name().map(str::to_owned);
            let names = async move { [name(), spawn(async move { name() }).await.unwrap()] };
            for name in spawn_transfer(names).await.unwrap() {
                assert_eq!(name.as_deref(), Some("transfer"));
            }
        }
    }
}

/// Network connections between nodes.
pub mod net {
    use std::io;

    /// Returns a gRPC channel to a broker that connects on first use.
    pub use raftmq_transport::broker_channel as connect_lazy;
    /// Returns a lazily connected, CRC-protected gRPC channel to a broker.
    pub use raftmq_transport::broker_crc_channel as connect_checked;
    /// Opens a connection to a broker for the framed protocol.
    pub use raftmq_transport::broker_stream as connect_stream;
    /// Returns a lazily connected, CRC-protected gRPC channel to a name server.
    pub use raftmq_transport::crc_channel as connect_name_server;
    pub use raftmq_transport::earliest_certificate_expiry;
    pub use raftmq_transport::remember;
    pub use std::net::TcpListener as Listener;
    pub use tokio::net::TcpStream as Stream;
    pub use tonic::transport::{Channel, Endpoint};

    /// Resolves `host:port`. Returns no address if that fails.
    pub async fn resolve(address: &str) -> Vec<std::net::SocketAddr> {
        raftmq_transport::resolve(address).await.unwrap_or_default()
    }

    use raftmq_transport::Limits;
    use tokio::sync::mpsc;

    /// A connection that the peer port has accepted.
    pub type Accepted = raftmq_transport::Connection;

    /// The number of framed connections that may wait for the receiver to take them.
    const FRAMED_BACKLOG: usize = 64;

    /// Returns the gRPC connections and the framed connections that `listener` accepts, with at
    /// most `connections_max` open at a time. Dropping the former closes the port.
    pub fn incoming(
        listener: Listener,
        connections_max: usize,
    ) -> io::Result<(raftmq_transport::Incoming, mpsc::Receiver<Accepted>)> {
        let limits = Limits { connections_max, ..Limits::default() };
        let listener = raftmq_transport::Listener::from_std(listener)?.name("peers").limits(limits);
        let (sender, framed) = mpsc::channel(FRAMED_BACKLOG);
        Ok((listener.route_framed_to(sender).into_incoming(), framed))
    }

    /// Makes the current runtime poll the socket of `connection`.
    pub fn move_to_current_runtime(connection: &mut Accepted) -> io::Result<()> {
        connection.move_to_current_runtime()
    }

    /// Returns a function that marks `connection`, so that a listener at its connection limit does
    /// not close it to admit a new one.
    pub fn protector(connection: &Accepted) -> impl FnOnce() + Send + use<> {
        let connection_info = connection.connection_info().clone();
        move || connection_info.protect_connection()
    }

    /// Marks the connection on which `request` arrived, so that a listener at its connection limit
    /// does not close it to admit a new one while a request is in flight.
    pub fn protect_connection<T>(request: &tonic::Request<T>) {
        raftmq_transport::ConnectionInfo::protect(request);
    }

    /// Returns `service` unchanged. In the simulation, where nodes share a process, this binds the
    /// service to the current node.
    pub fn bind_service_to_node<S>(service: S) -> S {
        service
    }
}

/// A value that exists once per node. Outside the simulation this is a plain wrapper, so nodes in
/// one process, as in `raftmq dev`, share the value.
#[derive(Debug, Default)]
pub struct PerNode<T>(T);

impl<T> PerNode<T> {
    /// Creates the wrapper with the initial `value`.
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// Calls `f` with the current node's value.
    pub fn with<R>(&self, f: impl FnOnce(&T) -> R) -> R {
        f(&self.0)
    }
}
