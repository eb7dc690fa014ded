//! Simulated threads, which let a blocking call take virtual time in a single-threaded simulation.
//!
//! Each poll of a task runs in a stackful coroutine. A blocking call ([`sleep`]) suspends the
//! coroutine with its locks still held, and other tasks continue, just as when a thread waits for
//! the disk.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use generator::{Generator, Gn};
use parking_lot::Mutex;
use tokio::time::Sleep;

/// The stack size of a coroutine. It is generous, because only touched pages use memory.
const STACK_WORDS: usize = (2 << 20) / size_of::<usize>();

/// Idle coroutines, kept for reuse. They are never dropped, because that would unwind their stacks.
static IDLE: Mutex<Vec<Thread>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() + Send>;
type Thread = Generator<'static, Job, Event>;

enum Event {
    /// The poll has returned.
    Polled,
    /// The poll is suspended in a blocking call for the given duration.
    Blocked(Duration),
}

/// Blocks the current simulated thread for `duration`. Returns immediately outside a task of a
/// simulated process.
#[expect(deprecated, reason = "the scoped API cannot yield from nested calls")]
pub(super) fn sleep(duration: Duration) {
    if !duration.is_zero() && generator::is_generator() {
        generator::yield_with(Event::Blocked(duration));
    }
}

/// Retries `attempt` with backoff until it returns `Some`.
///
/// # Panics
/// Panics if the first attempt fails outside a task of a simulated process, where blocking is
/// impossible.
pub(super) fn wait_for<T>(attempt: impl Fn() -> Option<T>) -> T {
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(generator::is_generator(), "an invariant check needs a lock that a node holds");
        sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(16));
    }
}

#[expect(deprecated, reason = "the scoped API cannot yield from nested calls")]
fn thread() -> Thread {
    let idle = IDLE.lock().pop();
    idle.unwrap_or_else(|| {
        Gn::new_opt(STACK_WORDS, || {
            loop {
                if let Some(job) = generator::get_yield::<Job>() {
                    job();
                }
                generator::yield_with(Event::Polled);
            }
        })
    })
}

/// A simulated thread pool. While all its threads are blocked, none of its tasks can run.
#[derive(Clone, Debug)]
pub(super) struct Pool(Arc<Mutex<PoolState>>);

#[derive(Debug)]
struct PoolState {
    free: usize,
    waiting: VecDeque<Waker>,
}

impl Pool {
    pub(super) fn new(threads: usize) -> Self {
        Self(Arc::new(Mutex::new(PoolState { free: threads, waiting: VecDeque::new() })))
    }

    /// Returns whether a thread is free. Otherwise registers the task to be woken when one is
    /// released.
    fn has_free_thread(&self, context: &Context<'_>) -> bool {
        let mut state = self.0.lock();
        if state.free == 0 {
            state.waiting.push_back(context.waker().clone());
        }
        state.free > 0
    }

    fn acquire(&self) {
        self.0.lock().free -= 1;
    }

    fn release(&self) {
        let waiting = {
            let mut state = self.0.lock();
            state.free += 1;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// A future that is polled on a simulated thread, so that it can make blocking calls.
pub(super) struct Threaded<F: Future> {
    pool: Option<Pool>,
    state: State<F>,
}

enum State<F: Future> {
    /// The future is between two polls.
    Idle(Pin<Box<F>>),
    /// The future is suspended in a blocking call during a poll.
    Blocked {
        thread: Thread,
        timer: Pin<Box<Sleep>>,
        polled: PollSlot<F>,
    },
    Done,
}

/// The slot through which the coroutine returns the future and the result of the poll.
type PollSlot<F> = Arc<Mutex<Option<(Pin<Box<F>>, Poll<<F as Future>::Output>)>>>;

impl<F> Threaded<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    /// Runs `future` on a thread of `pool`, or on a dedicated thread if `pool` is `None`.
    pub(super) fn new(future: F, pool: Option<Pool>) -> Self {
        Self { pool, state: State::Idle(Box::pin(future)) }
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        let (mut thread, polled, mut job, was_blocked) =
            match std::mem::replace(&mut self.state, State::Done) {
                State::Done => return Poll::Pending,
                State::Blocked { thread, mut timer, polled } => {
                    if timer.as_mut().poll(context).is_pending() {
                        self.state = State::Blocked { thread, timer, polled };
                        return Poll::Pending;
                    }
                    if let Some(pool) = &self.pool {
                        pool.release();
                    }
                    (thread, polled, None, true)
                }
                State::Idle(future) => {
                    if self.pool.as_ref().is_some_and(|pool| !pool.has_free_thread(context)) {
                        self.state = State::Idle(future);
                        return Poll::Pending;
                    }
                    let polled = PollSlot::<F>::default();
                    let job = job(future, context.waker().clone(), polled.clone());
                    (thread(), polled, Some(job), false)
                }
            };
        match thread.raw_send(job.take()) {
            Some(Event::Blocked(duration)) => {
                if let Some(pool) = &self.pool {
                    pool.acquire();
                }
                let timer = Box::pin(tokio::time::sleep(duration));
                self.state = State::Blocked { thread, timer, polled };
                // Poll again to register the timer.
                self.poll(context)
            }
            Some(Event::Polled) => {
                IDLE.lock().push(thread);
                let Some((future, outcome)) = polled.lock().take() else { return Poll::Pending };
                if outcome.is_pending() {
                    self.state = State::Idle(future);
                    if was_blocked {
                        // Wake-ups that arrived while the thread was blocked were lost.
                        context.waker().wake_by_ref();
                    }
                }
                outcome
            }
            None => Poll::Pending,
        }
    }

    /// Returns whether the future is suspended in a blocking call.
    pub(super) fn is_blocked(&self) -> bool {
        matches!(self.state, State::Blocked { .. })
    }
}

fn job<F>(mut future: Pin<Box<F>>, waker: Waker, polled: PollSlot<F>) -> Job
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Box::new(move || {
        let outcome = future.as_mut().poll(&mut Context::from_waker(&waker));
        *polled.lock() = Some((future, outcome));
    })
}
