//! A simulated process, which is running, paused or dead, and the handles that run tasks in it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use std::{fmt, io};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::disk::Disk;
use super::thread::{self, Pool, Threaded};
use super::trace;

/// The directory under which all disks are mounted.
const ROOT: &str = "/sim";
/// The number of threads in a process's main pool, which serves clients.
const THREADS: usize = 4;
/// The error number `EMFILE`, returned when a process reaches its descriptor limit.
const TOO_MANY_OPEN_FILES: i32 = 24;

thread_local! {
    static CURRENT: RefCell<Option<Handle>> = const { RefCell::new(None) };
}

static PROCESSES: Mutex<BTreeMap<(u64, u64), Process>> = Mutex::new(BTreeMap::new());

/// One incarnation of a node.
#[derive(Clone)]
pub struct Process(Arc<Inner>);

struct Inner {
    node_id: u64,
    incarnation: u64,
    disk: Disk,
    state: Mutex<RunState>,
    died: watch::Sender<Option<String>>,
    /// The function that closes the sockets of the process when it is killed, if it opened any.
    close_sockets: OnceLock<fn(&Process)>,
    clock_skew_ms: AtomicI64,
    threads: Pool,
    open_files: AtomicU64,
    open_files_max: AtomicU64,
}

enum RunState {
    Running,
    /// The process is paused. The wakers belong to tasks that tried to run during the pause.
    Paused(Vec<Waker>),
    Dead,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0.node_id, self.0.incarnation)
    }
}

impl Process {
    /// Starts the given incarnation of node `node_id` on `disk`.
    pub fn start(node_id: u64, incarnation: u64, disk: Disk) -> Self {
        let process = Self(Arc::new(Inner {
            node_id,
            incarnation,
            disk,
            state: Mutex::new(RunState::Running),
            died: watch::Sender::new(None),
            close_sockets: OnceLock::new(),
            clock_skew_ms: AtomicI64::new(0),
            threads: Pool::new(THREADS),
            open_files: AtomicU64::new(0),
            open_files_max: AtomicU64::new(u64::MAX),
        }));
        PROCESSES.lock().insert((node_id, incarnation), process.clone());
        process
    }

    /// Returns the process of the current task.
    ///
    /// # Panics
    /// Panics outside a simulated process. Product code must always run inside one.
    pub fn current() -> Self {
        Handle::current().process
    }

    /// Returns the process of the current task, or `None` outside a simulated process.
    pub fn try_current() -> Option<Self> {
        CURRENT.with(|current| current.borrow().as_ref().map(|handle| handle.process.clone()))
    }

    /// Returns the ID of the node.
    pub fn node_id(&self) -> u64 {
        self.0.node_id
    }

    /// Returns the number of times that the node was started before.
    pub fn incarnation(&self) -> u64 {
        self.0.incarnation
    }

    /// Returns the disk of the process.
    pub fn disk(&self) -> &Disk {
        &self.0.disk
    }

    /// Returns the mount point of the process's disk. Each incarnation has a different one, so that
    /// a dead incarnation cannot affect its successor's files.
    pub fn directory(&self) -> PathBuf {
        Path::new(ROOT).join(format!("{self:?}"))
    }

    /// Returns the process whose mount point is a prefix of `path`, and the rest of the path.
    pub(super) fn from_path(path: &Path) -> Option<(Self, &Path)> {
        let rest = path.strip_prefix(ROOT).ok()?;
        let mount = rest.components().next()?;
        let (node_id, incarnation) = mount.as_os_str().to_str()?.split_once('.')?;
        let key = (node_id.parse().ok()?, incarnation.parse().ok()?);
        let process = PROCESSES.lock().get(&key).cloned()?;
        Some((process, rest.strip_prefix(mount).ok()?))
    }

    /// Wraps `future` to run inside this process, on its main thread pool.
    pub fn run<F>(&self, future: F) -> InProcess<F>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        InProcess::new(self.main_handle(), false, future)
    }

    fn main_handle(&self) -> Handle {
        Handle { process: self.clone(), threads: self.0.threads.clone() }
    }

    /// Runs `work` synchronously inside this process.
    pub fn run_sync<R>(&self, work: impl FnOnce() -> R) -> R {
        let _guard = EnterGuard::enter(&self.main_handle());
        work()
    }

    /// Kills the process immediately, like `kill -9`. Does nothing if it is already dead.
    pub fn kill(&self, reason: &str) {
        if matches!(std::mem::replace(&mut *self.0.state.lock(), RunState::Dead), RunState::Dead) {
            return;
        }
        trace::record(format_args!("{self:?} dies: {reason}"));
        if let Some(close_sockets) = self.0.close_sockets.get() {
            close_sockets(self);
        }
        self.0.died.send_replace(Some(reason.to_owned()));
        if Self::try_current().is_some_and(|current| Arc::ptr_eq(&current.0, &self.0)) {
            // A process that kills itself never returns from this call.
            thread::sleep(Duration::MAX);
        }
    }

    /// Registers the function with which [`Self::kill`] closes the sockets of the process. Only the
    /// first call has an effect.
    pub(super) fn close_sockets_on_kill(&self, close_sockets: fn(&Process)) {
        self.0.close_sockets.get_or_init(|| close_sockets);
    }

    /// Limits the number of files and connections that the process may have open.
    pub fn set_open_files_max(&self, count: u64) {
        self.0.open_files_max.store(count, Ordering::Relaxed);
    }

    /// Allocates a file descriptor, which is released on drop.
    pub(super) fn descriptor(&self) -> io::Result<Descriptor> {
        if self.0.open_files.load(Ordering::Relaxed)
            >= self.0.open_files_max.load(Ordering::Relaxed)
        {
            return Err(io::Error::from_raw_os_error(TOO_MANY_OPEN_FILES));
        }
        self.0.open_files.fetch_add(1, Ordering::Relaxed);
        Ok(Descriptor(self.clone()))
    }

    /// Returns whether the process has died.
    pub fn is_dead(&self) -> bool {
        matches!(*self.0.state.lock(), RunState::Dead)
    }

    /// Waits until the process has died, and returns the reason.
    pub async fn wait_for_exit(&self) -> String {
        let mut died = self.0.died.subscribe();
        match died.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Pauses the process, as SIGSTOP does.
    pub fn pause(&self) {
        let mut state = self.0.state.lock();
        if matches!(*state, RunState::Running) {
            trace::record(format_args!("{self:?} is paused"));
            *state = RunState::Paused(Vec::new());
        }
    }

    /// Resumes the process.
    pub fn resume(&self) {
        let wakers = {
            let mut state = self.0.state.lock();
            match &mut *state {
                RunState::Paused(wakers) => {
                    let wakers = std::mem::take(wakers);
                    *state = RunState::Running;
                    wakers
                }
                RunState::Running | RunState::Dead => return,
            }
        };
        trace::record(format_args!("{self:?} resumes"));
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Offsets the process's wall clock by `skew_ms` milliseconds.
    pub fn set_clock_skew_ms(&self, skew_ms: i64) {
        trace::record(format_args!("{self:?} has a clock skew of {skew_ms} ms"));
        self.0.clock_skew_ms.store(skew_ms, Ordering::Relaxed);
    }

    pub(super) fn clock_skew_ms(&self) -> i64 {
        self.0.clock_skew_ms.load(Ordering::Relaxed)
    }

    /// Returns whether the process's tasks may run. If the process is paused, registers the task to
    /// be woken when it resumes.
    pub(super) fn may_run(&self, context: &Context<'_>) -> bool {
        match &mut *self.0.state.lock() {
            RunState::Running => true,
            RunState::Paused(wakers) => {
                wakers.push(context.waker().clone());
                false
            }
            RunState::Dead => false,
        }
    }
}

/// A file descriptor of a process, held by an open file or connection.
pub(super) struct Descriptor(Process);

impl Drop for Descriptor {
    fn drop(&mut self) {
        self.0.0.open_files.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A future that is polled only while its process runs.
pub struct InProcess<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    handle: Handle,
    threaded: Option<Threaded<F>>,
}

impl<F> InProcess<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    /// Runs `future` on the thread pool of `handle`, or on a dedicated thread if `dedicated_thread`
    /// is set.
    pub(super) fn new(handle: Handle, dedicated_thread: bool, future: F) -> Self {
        let pool = (!dedicated_thread).then(|| handle.threads.clone());
        Self { handle, threaded: Some(Threaded::new(future, pool)) }
    }
}

impl<F> Future for InProcess<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let handle = self.handle.clone();
        if !handle.process.may_run(context) {
            return Poll::Pending;
        }
        let Some(threaded) = &mut self.threaded else { return Poll::Pending };
        let _guard = EnterGuard::enter(&handle);
        let outcome = threaded.poll(context);
        // If the process died during the poll, its result must not be observed.
        if handle.process.is_dead() { Poll::Pending } else { outcome }
    }
}

impl<F> Drop for InProcess<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn drop(&mut self) {
        let Some(threaded) = self.threaded.take_if(|threaded| threaded.is_blocked()) else {
            return;
        };
        if self.handle.process.is_dead() {
            // The process was killed during a blocking call, which must never resume or unwind.
            std::mem::forget(threaded);
            return;
        }
        // A real thread would finish its blocking call even though the result is no longer needed.
        let mut rest = Self { handle: self.handle.clone(), threaded: Some(threaded) };
        tokio::spawn(std::future::poll_fn(move |context| {
            let _ = Pin::new(&mut rest).poll(context);
            let is_blocked = rest.threaded.as_ref().is_some_and(Threaded::is_blocked);
            if is_blocked { Poll::Pending } else { Poll::Ready(()) }
        }));
    }
}

/// A handle to a thread pool of a simulated process.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) process: Process,
    pub(super) threads: Pool,
}

impl Handle {
    /// Spawns `future` on this thread pool.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tokio::spawn(InProcess::new(self.clone(), false, future))
    }

    /// Does nothing, because the simulation's only runtime is always entered.
    pub fn enter(&self) -> Entered {
        Entered
    }

    /// Returns the handle of the current task.
    ///
    /// # Panics
    /// Panics outside a simulated process. Product code must always run inside one.
    pub fn current() -> Self {
        CURRENT.with_borrow(Clone::clone).expect("called outside a simulated process")
    }
}

/// A stand-in for tokio's `EnterGuard`.
pub struct Entered;

/// A guard that makes a handle the current one, and restores the previous handle on drop.
struct EnterGuard(Option<Handle>);

impl EnterGuard {
    fn enter(handle: &Handle) -> Self {
        Self(CURRENT.with(|current| current.borrow_mut().replace(handle.clone())))
    }
}

impl Drop for EnterGuard {
    fn drop(&mut self) {
        let previous = self.0.take();
        CURRENT.with(|current| *current.borrow_mut() = previous);
    }
}
