//! Simulated tasks and threads, all of which run as tasks on the simulation's single runtime. Each
//! belongs to a simulated process, which the simulation can pause or kill.

use std::time::Duration;
use std::{io, iter};

#[allow(deprecated, reason = "the replacement would add a crate dependency")]
use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

pub use super::process::{Entered, Handle};
use super::process::{InProcess, Process};
use super::thread::{self, Pool};

/// Spawns `future` in the current simulated process.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Handle::current().spawn(future)
}

/// Spawns `future` in the current simulated process, on a dedicated simulated thread.
pub fn spawn_blocking_future<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(InProcess::new(Handle::current(), true, future))
}

/// Runs `work` on a dedicated simulated thread.
pub fn spawn_blocking<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> JoinHandle<R> {
    spawn_blocking_future(async move { work() })
}

pub fn pause(duration: Duration) {
    thread::sleep(duration);
}

pub fn block_on<T>(task: JoinHandle<T>) -> Result<T, tokio::task::JoinError> {
    thread::wait_for(|| task.is_finished().then_some(()));
    let result = futures::FutureExt::now_or_never(tokio::task::unconstrained(task));
    result.expect("the task has finished")
}

pub fn drop_in_background<T>(large: T) {
    drop(large);
}

pub use self::spawn_blocking_future as spawn_transfer;

pub struct DedicatedRuntime(Handle);

impl DedicatedRuntime {
    pub fn new(_: &str) -> io::Result<Self> {
        Ok(Self(Handle { process: Process::current(), threads: Pool::new(1) }))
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

pub fn queue<T>(capacity: usize) -> (Sender<T>, Queue<T>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Sender(sender), Queue { receiver, capacity })
}

pub struct Queue<T> {
    receiver: mpsc::UnboundedReceiver<T>,
    capacity: usize,
}

impl<T: Send + 'static> Queue<T> {
    /// Runs `worker` on a dedicated simulated thread. Items that arrive during a batch are
    /// processed in a later batch.
    pub fn start(mut self, _: &str, mut worker: impl Worker<Item = T>) -> io::Result<()> {
        spawn_blocking_future(async move {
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
        Some(iter::once(first).chain(waiting).take(self.capacity).collect())
    }
}

/// The async runtime for openraft, which spawns its tasks in the current simulated process.
#[derive(Debug)]
pub struct Runtime;

#[allow(deprecated, reason = "the replacement would add a crate dependency")]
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
        panic!("block_on is not supported, because the simulation's only runtime is running")
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        Ok(work())
    }
}
