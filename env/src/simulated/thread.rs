//! Threads, as far as a simulation in one thread needs them: calls that take time.
//!
//! Each poll of a task runs on a stack of its own. A call in the middle of it can wait ([`pass`]): the
//! stack is put aside, locks held, and the others continue, as when a thread waits for its disk.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::task::Waker;
use std::time::Duration;

use generator::Generator;
use generator::Gn;
use parking_lot::Mutex;
use tokio::time::Sleep;

/// Far more than any call needs; only what is touched takes memory.
const STACK_WORDS: usize = (2 << 20) / size_of::<usize>();

/// Stacks that nobody uses at the moment. Never dropped: that would unwind them.
static IDLE: Mutex<Vec<Thread>> = Mutex::new(Vec::new());

type Job = Box<dyn FnOnce() + Send>;
type Thread = Generator<'static, Job, Event>;

enum Event {
    /// The poll is over.
    Polled,
    /// The poll waits in the middle of a call.
    Waits(Duration),
}

/// Lets time pass in the middle of a call. Outside of tasks of a process no time passes.
#[expect(deprecated, reason = "the other interface does not reach into calls")]
pub(super) fn pass(duration: Duration) {
    if !duration.is_zero() && generator::is_generator() {
        generator::yield_with(Event::Waits(duration));
    }
}

/// Calls `attempt` until it succeeds.
///
/// # Panics
/// Outside of tasks of a process, where nobody can wait, unless the first attempt succeeds.
pub(super) fn until<T>(attempt: impl Fn() -> Option<T>) -> T {
    let mut pause = Duration::from_millis(1);
    loop {
        if let Some(done) = attempt() {
            return done;
        }
        assert!(generator::is_generator(), "the checks wait for a lock that a node holds");
        pass(pause);
        pause = (pause * 2).min(Duration::from_millis(16));
    }
}

#[expect(deprecated, reason = "the other interface does not reach into calls")]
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

/// Threads that share the work of some tasks: while all of them wait, none of these tasks runs.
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

    /// Whether a task may run now; if not, it is woken when it may.
    fn has_room(&self, context: &Context<'_>) -> bool {
        let mut state = self.0.lock();
        if state.free == 0 {
            state.waiting.push_back(context.waker().clone());
        }
        state.free > 0
    }

    fn take(&self) {
        self.0.lock().free -= 1;
    }

    fn give_back(&self) {
        let waiting = {
            let mut state = self.0.lock();
            state.free += 1;
            std::mem::take(&mut state.waiting)
        };
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// A future whose calls may take time.
pub(super) struct Threaded<F: Future> {
    pool: Option<Pool>,
    state: State<F>,
}

enum State<F: Future> {
    /// Between two polls.
    Rests(Pin<Box<F>>),
    /// In the middle of one.
    Waits {
        thread: Thread,
        until: Pin<Box<Sleep>>,
        polled: Polled<F>,
    },
    Over,
}

/// Where a poll leaves the future and what it returned.
type Polled<F> = Arc<Mutex<Option<(Pin<Box<F>>, Poll<<F as Future>::Output>)>>>;

impl<F> Threaded<F>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    /// Runs `future` on the threads of `pool`, or on one of its own.
    pub(super) fn new(future: F, pool: Option<Pool>) -> Self {
        Self { pool, state: State::Rests(Box::pin(future)) }
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        let (mut thread, polled, mut job, waited) =
            match std::mem::replace(&mut self.state, State::Over) {
                State::Over => return Poll::Pending,
                State::Waits { thread, mut until, polled } => {
                    if until.as_mut().poll(context).is_pending() {
                        self.state = State::Waits { thread, until, polled };
                        return Poll::Pending;
                    }
                    if let Some(pool) = &self.pool {
                        pool.give_back();
                    }
                    (thread, polled, None, true)
                }
                State::Rests(future) => {
                    if self.pool.as_ref().is_some_and(|pool| !pool.has_room(context)) {
                        self.state = State::Rests(future);
                        return Poll::Pending;
                    }
                    let polled = Polled::<F>::default();
                    let job = job(future, context.waker().clone(), polled.clone());
                    (thread(), polled, Some(job), false)
                }
            };
        match thread.raw_send(job.take()) {
            Some(Event::Waits(duration)) => {
                if let Some(pool) = &self.pool {
                    pool.take();
                }
                let until = Box::pin(tokio::time::sleep(duration));
                self.state = State::Waits { thread, until, polled };
                // Registers the timer.
                self.poll(context)
            }
            Some(Event::Polled) => {
                IDLE.lock().push(thread);
                let Some((future, outcome)) = polled.lock().take() else { return Poll::Pending };
                if outcome.is_pending() {
                    self.state = State::Rests(future);
                    if waited {
                        // Any wake-up during the wait had no effect.
                        context.waker().wake_by_ref();
                    }
                }
                outcome
            }
            None => Poll::Pending,
        }
    }

    /// Whether a call is under way.
    pub(super) fn waits(&self) -> bool {
        matches!(self.state, State::Waits { .. })
    }
}

fn job<F>(mut future: Pin<Box<F>>, waker: Waker, polled: Polled<F>) -> Job
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    Box::new(move || {
        let outcome = future.as_mut().poll(&mut Context::from_waker(&waker));
        *polled.lock() = Some((future, outcome));
    })
}
