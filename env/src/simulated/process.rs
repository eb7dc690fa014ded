//! A simulated process: running, paused or dead.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::Disk;
use super::net;
use super::task::Handle;
use super::thread;
use super::thread::Pool;
use super::thread::Threaded;
use super::trace;

/// Where every disk is mounted.
const ROOT: &str = "/sim";
/// Threads that serve clients.
const THREADS: usize = 4;
/// What the system answers when a process has as many files open as it may.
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
    life: Mutex<Life>,
    died: watch::Sender<Option<String>>,
    clock_wrong_ms: AtomicI64,
    threads: Pool,
    open_files: AtomicU64,
    open_files_max: AtomicU64,
}

enum Life {
    Running,
    /// The process is paused; these tasks wanted to run.
    Paused(Vec<Waker>),
    Dead,
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0.node_id, self.0.incarnation)
    }
}

impl Process {
    /// Starts node `node_id` for the time `incarnation` on `disk`.
    pub fn start(node_id: u64, incarnation: u64, disk: Disk) -> Self {
        let process = Self(Arc::new(Inner {
            node_id,
            incarnation,
            disk,
            life: Mutex::new(Life::Running),
            died: watch::Sender::new(None),
            clock_wrong_ms: AtomicI64::new(0),
            threads: Pool::new(THREADS),
            open_files: AtomicU64::new(0),
            open_files_max: AtomicU64::new(u64::MAX),
        }));
        PROCESSES.lock().insert((node_id, incarnation), process.clone());
        process
    }

    /// The process whose task runs now.
    ///
    /// # Panics
    /// Outside of any process: product code must run in one.
    pub fn current() -> Self {
        Handle::current().process
    }

    /// The process whose task runs now, if one does.
    pub fn try_current() -> Option<Self> {
        CURRENT.with(|current| current.borrow().as_ref().map(|handle| handle.process.clone()))
    }

    /// The node.
    pub fn node_id(&self) -> u64 {
        self.0.node_id
    }

    /// How often the node was started before.
    pub fn incarnation(&self) -> u64 {
        self.0.incarnation
    }

    /// Its disk.
    pub fn disk(&self) -> &Disk {
        &self.0.disk
    }

    /// Where it sees its disk. Another incarnation sees it elsewhere, so that nothing a dead one
    /// still does can reach it.
    pub fn directory(&self) -> PathBuf {
        Path::new(ROOT).join(format!("{self:?}"))
    }

    /// The process that sees its disk at the beginning of `path`, and the rest of the path.
    pub(super) fn of_path(path: &Path) -> Option<(Self, &Path)> {
        let rest = path.strip_prefix(ROOT).ok()?;
        let mount = rest.components().next()?;
        let (node_id, incarnation) = mount.as_os_str().to_str()?.split_once('.')?;
        let key = (node_id.parse().ok()?, incarnation.parse().ok()?);
        let process = PROCESSES.lock().get(&key).cloned()?;
        Some((process, rest.strip_prefix(mount).ok()?))
    }

    /// Runs `future` as a part of this process, on one of the threads that serve clients.
    pub fn run<F>(&self, future: F) -> InProcess<F>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        InProcess::new(self.main(), false, future)
    }

    fn main(&self) -> Handle {
        Handle { process: self.clone(), threads: self.0.threads.clone() }
    }

    /// Does something at once as a part of this process.
    pub fn now<R>(&self, work: impl FnOnce() -> R) -> R {
        let _inside = Inside::enter(&self.main());
        work()
    }

    /// Ends it at once, as `kill -9` does. Later calls change nothing.
    pub fn kill(&self, why: &str) {
        if std::mem::replace(&mut *self.0.life.lock(), Life::Dead).is_dead() {
            return;
        }
        trace::note(format_args!("{self:?} dies: {why}"));
        net::process_died(self);
        self.0.died.send_replace(Some(why.to_owned()));
        if Self::try_current().is_some_and(|current| Arc::ptr_eq(&current.0, &self.0)) {
            // Not even the call that killed it returns.
            thread::pass(Duration::MAX);
        }
    }

    /// Lets it have at most `count` files and connections open at a time.
    pub fn set_open_files_max(&self, count: u64) {
        self.0.open_files_max.store(count, Ordering::Relaxed);
    }

    /// Takes a descriptor, which is free again when the result is dropped.
    pub(super) fn descriptor(&self) -> io::Result<Descriptor> {
        if self.0.open_files.load(Ordering::Relaxed)
            >= self.0.open_files_max.load(Ordering::Relaxed)
        {
            return Err(io::Error::from_raw_os_error(TOO_MANY_OPEN_FILES));
        }
        self.0.open_files.fetch_add(1, Ordering::Relaxed);
        Ok(Descriptor(self.clone()))
    }

    /// Whether it has ended.
    pub fn is_dead(&self) -> bool {
        self.0.life.lock().is_dead()
    }

    /// Resolves when it has ended, with the reason.
    pub async fn dead(&self) -> String {
        let mut died = self.0.died.subscribe();
        match died.wait_for(Option::is_some).await {
            Ok(why) => why.clone().unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    /// Pauses the process, as SIGSTOP does.
    pub fn pause(&self) {
        let mut life = self.0.life.lock();
        if matches!(*life, Life::Running) {
            trace::note(format_args!("{self:?} stands still"));
            *life = Life::Paused(Vec::new());
        }
    }

    /// Resumes the process.
    pub fn resume(&self) {
        let wakers = {
            let mut life = self.0.life.lock();
            match &mut *life {
                Life::Paused(wakers) => {
                    let wakers = std::mem::take(wakers);
                    *life = Life::Running;
                    wakers
                }
                Life::Running | Life::Dead => return,
            }
        };
        trace::note(format_args!("{self:?} goes on"));
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Sets its wall clock wrong by this much.
    pub fn set_clock_wrong_ms(&self, wrong_ms: i64) {
        trace::note(format_args!("{self:?} has a clock {wrong_ms} ms wrong"));
        self.0.clock_wrong_ms.store(wrong_ms, Ordering::Relaxed);
    }

    pub(super) fn clock_wrong_ms(&self) -> i64 {
        self.0.clock_wrong_ms.load(Ordering::Relaxed)
    }

    /// Whether a task of it may run now; if not, it is woken when it may.
    pub(super) fn may_run(&self, context: &Context<'_>) -> bool {
        match &mut *self.0.life.lock() {
            Life::Running => true,
            Life::Paused(wakers) => {
                wakers.push(context.waker().clone());
                false
            }
            Life::Dead => false,
        }
    }
}

impl Life {
    fn is_dead(&self) -> bool {
        matches!(self, Self::Dead)
    }
}

/// A file or connection that a process has open.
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
    /// Runs `future` on one of the threads of `handle`, or on one that it has for itself.
    pub(super) fn new(handle: Handle, own_thread: bool, future: F) -> Self {
        let pool = (!own_thread).then(|| handle.threads.clone());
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
        let _inside = Inside::enter(&handle);
        let outcome = threaded.poll(context);
        // What it did last, it did not live to tell.
        if handle.process.is_dead() { Poll::Pending } else { outcome }
    }
}

impl<F> Drop for InProcess<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn drop(&mut self) {
        let Some(threaded) = self.threaded.take_if(|threaded| threaded.waits()) else { return };
        if self.handle.process.is_dead() {
            // Nothing of it tidies up.
            std::mem::forget(threaded);
            return;
        }
        // A thread ends its call, though nobody wants the outcome any more.
        let mut rest = Self { handle: self.handle.clone(), threaded: Some(threaded) };
        tokio::spawn(std::future::poll_fn(move |context| {
            let _ = Pin::new(&mut rest).poll(context);
            let waits = rest.threaded.as_ref().is_some_and(Threaded::waits);
            if waits { Poll::Pending } else { Poll::Ready(()) }
        }));
    }
}

impl Handle {
    /// Polls something that a task outside of all processes owns, as a part of this one.
    pub(super) fn enter_while<T>(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if !self.process.may_run(context) {
            return Poll::Pending;
        }
        let _inside = Inside::enter(self);
        poll(context)
    }

    /// That of the task that runs now.
    ///
    /// # Panics
    /// Outside of any process: product code must run in one.
    pub fn current() -> Self {
        match CURRENT.with(|current| current.borrow().clone()) {
            Some(handle) => handle,
            None => panic!("this runs outside of every simulated process"),
        }
    }
}

/// While it lives, its process and threads are the current ones.
struct Inside(Option<Handle>);

impl Inside {
    fn enter(handle: &Handle) -> Self {
        Self(CURRENT.with(|current| current.borrow_mut().replace(handle.clone())))
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        let before = self.0.take();
        CURRENT.with(|current| *current.borrow_mut() = before);
    }
}
