//! Tasks in place of threads.

use std::future::Future;
use std::io;
use std::iter;
use std::time::Duration;

use openraft::AsyncRuntime;
use openraft::OptionalSend;
#[allow(deprecated, reason = "as in the product")]
use openraft::impls::TokioRuntime;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::Process;
use super::process::InProcess;
use super::thread;
use super::thread::Pool;

/// Runs `future` as a part of the process that calls.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Handle::current().spawn(future)
}

/// Runs `future` as a part of the process that calls, on a thread of its own.
fn spawn_thread<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(InProcess::new(Handle::current(), true, future))
}

/// Threads of a process that run its tasks.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) process: Process,
    pub(super) threads: Pool,
}

impl Handle {
    /// Runs `future` there.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        tokio::spawn(InProcess::new(self.clone(), false, future))
    }

    /// There is one runtime, which is entered already.
    pub fn enter(&self) -> Entered {
        Entered
    }
}

/// What the real one gives.
pub struct Entered;

/// Does `work` at once.
pub fn spawn_blocking<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> JoinHandle<R> {
    spawn_thread(async move { work() })
}

pub fn pause(duration: Duration) {
    thread::pass(duration);
}

pub fn block_on<T>(task: JoinHandle<T>) -> Result<T, tokio::task::JoinError> {
    thread::until(|| task.is_finished().then_some(()));
    let result = futures::FutureExt::now_or_never(tokio::task::unconstrained(task));
    result.expect("the task has finished")
}

pub fn drop_elsewhere<T>(large: T) {
    drop(large);
}

pub fn spawn_reading<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    spawn_thread(future)
}

pub use self::spawn_reading as spawn_transfer;

pub struct Threads(Handle);

impl Threads {
    pub fn new(_: &str, count: usize) -> io::Result<Self> {
        Ok(Self(Handle { process: Process::current(), threads: Pool::new(count) }))
    }

    pub fn handle(&self) -> &Handle {
        &self.0
    }
}

pub struct Sender<T>(mpsc::UnboundedSender<T>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Sender<T> {
    pub fn send(&self, item: T) -> Result<(), mpsc::error::SendError<T>> {
        self.0.send(item)
    }
}

pub trait Worker: Send + 'static {
    type Item: Send + 'static;

    fn idle_timeout(&self) -> Option<Duration>;

    fn work(&mut self, batch: Vec<Self::Item>) -> bool;
}

pub fn queue<T>(length: usize) -> (Sender<T>, Queue<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Sender(sender), Queue { receiver, length })
}

pub struct Queue<T> {
    receiver: mpsc::UnboundedReceiver<T>,
    length: usize,
}

impl<T: Send + 'static> Queue<T> {
    /// The worker takes what waits. What comes meanwhile waits for the next round.
    pub fn start(mut self, _: &str, mut worker: impl Worker<Item = T>) -> io::Result<()> {
        spawn_thread(async move {
            while let Some(batch) = self.next_batch(worker.idle_timeout()).await {
                if !worker.work(batch) {
                    return;
                }
            }
        });
        Ok(())
    }

    async fn next_batch(&mut self, idle_timeout: Option<Duration>) -> Option<Vec<T>> {
        let first = match idle_timeout {
            Some(idle_timeout) => {
                match tokio::time::timeout(idle_timeout, self.receiver.recv()).await {
                    Ok(first) => first?,
                    Err(_) => return Some(Vec::new()),
                }
            }
            None => self.receiver.recv().await?,
        };
        let waiting = iter::from_fn(|| self.receiver.try_recv().ok());
        Some(iter::once(first).chain(waiting).take(self.length).collect())
    }
}

/// openraft's tasks are tasks of the process that started it.
#[derive(Debug)]
pub struct Runtime;

#[allow(deprecated, reason = "as in the product")]
type Tokio = TokioRuntime;

impl AsyncRuntime for Runtime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <Tokio as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = <Tokio as AsyncRuntime>::Watch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Tokio::thread_rng()
    }

    fn new(_: usize) -> Self {
        Self
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, _: F) -> T {
        panic!("the simulation has one runtime, which is running")
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(work())
    }
}
