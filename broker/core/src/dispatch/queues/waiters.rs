//! The receive requests that wait for the messages of one consumer group in one topic.
//!
//! Requests with the same filter form a *line*, in the order in which their consumers began to wait. New
//! messages wake the first request of each line. That request selects only its share (see
//! `Selection::share`), and wakes the line again if messages remain. That starts a *round*, in which the
//! consumers that were waiting divide the rest, and those that have been served again wait behind them.
//!
//! A claim keeps its place until it is served, even if its request ends and a new one arrives. A claim
//! with assigned message groups is woken after the others too, because no other request can take those.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_state::command::key_hash;
use tokio::sync::Notify;

use super::QueueSelector;
use crate::dispatch::Holder;

/// A waiting request skips its periodic poll if another request of its line has polled within this time.
const POLL_DEDUP_WINDOW: Duration = Duration::from_millis(250);

/// The position of a request in its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// The number of the request with which the consumer began to wait.
    turn: u64,
    number: u64,
}

impl Place {
    const LAST: Self = Self { turn: u64::MAX, number: u64::MAX };
    #[cfg(test)]
    pub(crate) const FIRST: Self = Self { turn: 0, number: 0 };
}

/// The lines of one consumer group in one topic.
#[derive(Default)]
pub(super) struct Waiters {
    /// The lines by filter hash. A line exists while it has a registered request.
    lines: BTreeMap<u64, Line>,
    /// The turn of each claim that has not been served since its first request, by owner.
    pub(super) turns: BTreeMap<String, u64>,
    last_number: u64,
}

#[derive(Default)]
struct Line {
    request_count: usize,
    /// The requests that can take messages and are not polling.
    waiting: BTreeMap<Place, Entry>,
    /// The number of times that the line was woken.
    wakeup_count: u64,
    /// The value of `wakeup_count` when a request was last woken.
    answered_count: u64,
    /// The last time that a request polled without being woken.
    last_poll: Option<Instant>,
    /// The last turn of the current round, if messages remain from a burst.
    round_end: Option<u64>,
}

struct Entry {
    client_hash: u64,
    notifier: Arc<Notify>,
    is_woken: bool,
    /// The line's `wakeup_count` at the start of the request's last poll.
    polled_count: u64,
    has_message_groups: bool,
}

impl Waiters {
    /// Wakes every line, because a message may match only some of the filters.
    pub(super) fn wake(&mut self) {
        self.lines.values_mut().for_each(Line::wake);
    }

    pub(super) fn wake_line(&mut self, filter_hash: u64) {
        self.lines.get_mut(&filter_hash).into_iter().for_each(Line::wake);
    }

    /// Starts or continues the round of a line if a selection has left messages for others, and else ends it.
    pub(super) fn set_has_backlog(&mut self, filter_hash: u64, has_backlog: bool) {
        if let Some(line) = self.lines.get_mut(&filter_hash) {
            line.round_end = has_backlog.then(|| line.round_end.unwrap_or(self.last_number));
        }
    }

    fn line(&mut self, filter_hash: u64) -> &mut Line {
        self.lines.get_mut(&filter_hash).expect("a registered request keeps its line")
    }
}

impl Line {
    fn wake(&mut self) {
        self.wakeup_count += 1;
        self.wake_next();
    }

    /// Returns the last place that competes with the request at `place`.
    fn last_rival(&self, place: Place) -> Place {
        let turn = self.round_end.filter(|end| place.turn <= *end);
        turn.map_or(Place::LAST, |turn| Place { turn, ..Place::LAST })
    }

    /// Wakes the first request that may find a message which no woken request will take.
    fn wake_next(&mut self) {
        let wakeup_count = self.wakeup_count;
        let is_unanswered = self.answered_count < wakeup_count;
        let last = self.waiting.keys().next().map_or(Place::LAST, |first| self.last_rival(*first));
        let next = self.waiting.range_mut(..=last).map(|(_, entry)| entry).find(|entry| {
            let may_have_own = entry.has_message_groups && entry.polled_count < wakeup_count;
            !entry.is_woken && (is_unanswered || may_have_own)
        });
        if let Some(entry) = next {
            entry.is_woken = true;
            entry.notifier.notify_one();
            self.answered_count = wakeup_count;
        }
    }

    /// Removes a request that will not poll for its wakeup, if it has one, and wakes the next.
    fn leave(&mut self, place: Place) {
        let entry = self.waiting.remove(&place);
        self.wakeup_count += u64::from(entry.is_some_and(|entry| entry.is_woken));
        self.wake_next();
    }
}

/// The circumstances of one poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Turn {
    /// Whether the request must look for messages.
    pub(crate) should_poll: bool,
    /// The number of waiting requests of other clients that could take the same messages.
    pub(crate) competitor_count: usize,
}

/// The registration of a receive request in its line, which ends on drop.
pub(crate) struct QueueWaiter {
    selector: Arc<QueueSelector>,
    filter_hash: u64,
    client_hash: u64,
    owner: Option<String>,
    pub(in crate::dispatch) place: Place,
    pub(in crate::dispatch) notifier: Arc<Notify>,
    polled_count: u64,
}

impl QueueWaiter {
    pub(in crate::dispatch) fn register(
        selector: Arc<QueueSelector>,
        client_id: &str,
        holder: &Holder,
        filter_hash: u64,
    ) -> Self {
        let owner = holder.owner().map(str::to_owned);
        let mut waiters = selector.waiters.lock();
        waiters.last_number += 1;
        let number = waiters.last_number;
        let turn = match &owner {
            Some(owner) => *waiters.turns.entry(owner.clone()).or_insert(number),
            None => number,
        };
        waiters.lines.entry(filter_hash).or_default().request_count += 1;
        drop(waiters);
        Self {
            selector,
            filter_hash,
            client_hash: key_hash(client_id),
            owner,
            place: Place { turn, number },
            notifier: Arc::default(),
            polled_count: 0,
        }
    }

    /// Starts a poll. A poll that `is_periodic` is skipped if another request has just made one, because a
    /// poll visits every queue.
    pub(in crate::dispatch) fn begin_poll(&mut self, is_periodic: bool) -> Turn {
        let mut waiters = self.selector.waiters.lock();
        let line = waiters.line(self.filter_hash);
        let was_woken = line.waiting.remove(&self.place).is_some_and(|entry| entry.is_woken);
        let mut should_poll = was_woken || !is_periodic || self.owner.is_some();
        if !should_poll && line.last_poll.is_none_or(|at| at.elapsed() >= POLL_DEDUP_WINDOW) {
            line.last_poll = Some(Instant::now());
            should_poll = true;
        }
        self.polled_count = line.wakeup_count;
        let rivals = line.waiting.range(..=line.last_rival(self.place));
        let others = rivals.filter(|(_, entry)| entry.client_hash != self.client_hash);
        Turn { should_poll, competitor_count: others.count() }
    }

    /// Lets the requests that have waited longer poll first, if there are any, and returns whether there are.
    /// The line then wakes this request if messages remain.
    pub(in crate::dispatch) fn give_way(&self) -> bool {
        let mut waiters = self.selector.waiters.lock();
        let line = waiters.line(self.filter_hash);
        let is_behind = line.waiting.range(..self.place).next().is_some();
        if is_behind {
            line.wake();
        }
        is_behind
    }

    /// Enters the line after a poll that has found nothing.
    pub(in crate::dispatch) fn begin_wait(&self, has_message_groups: bool) {
        let entry = Entry {
            client_hash: self.client_hash,
            notifier: self.notifier.clone(),
            is_woken: false,
            polled_count: self.polled_count,
            has_message_groups,
        };
        let mut waiters = self.selector.waiters.lock();
        let line = waiters.line(self.filter_hash);
        line.waiting.insert(self.place, entry);
        line.wake_next();
    }

    /// Leaves the line without a poll.
    pub(in crate::dispatch) fn end_wait(&self) {
        self.selector.waiters.lock().line(self.filter_hash).leave(self.place);
    }

    /// Sends the claim to the end of the line, because its request has got messages.
    pub(in crate::dispatch) fn end_turn(&self) {
        if let Some(owner) = &self.owner {
            self.selector.waiters.lock().turns.remove(owner);
        }
    }
}

impl Drop for QueueWaiter {
    fn drop(&mut self) {
        let mut waiters = self.selector.waiters.lock();
        let line = waiters.line(self.filter_hash);
        line.leave(self.place);
        line.request_count -= 1;
        if line.request_count == 0 {
            waiters.lines.remove(&self.filter_hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn waiting_claim(
        selector: &Arc<QueueSelector>,
        owner: &str,
        has_message_groups: bool,
    ) -> QueueWaiter {
        let holder = Holder::Claim(owner.to_owned());
        let mut waiter = QueueWaiter::register(selector.clone(), owner, &holder, 0);
        waiter.begin_poll(false);
        waiter.begin_wait(has_message_groups);
        waiter
    }

    fn is_woken(waiter: &QueueWaiter) -> bool {
        waiter.notifier.notified().now_or_never().is_some()
    }

    #[test]
    fn claim_keeps_its_place_until_it_is_served() {
        let selector = Arc::<QueueSelector>::default();
        drop(waiting_claim(&selector, "a", false));
        let b = waiting_claim(&selector, "b", false);
        let mut a = waiting_claim(&selector, "a", false);
        selector.wake();
        assert_eq!([&a, &b].map(is_woken), [true, false]);
        assert_eq!(a.begin_poll(false).competitor_count, 1);
        a.end_turn();
        drop(a);

        let a = waiting_claim(&selector, "a", false);
        selector.wake();
        assert_eq!([&a, &b].map(is_woken), [false, true]);
        drop(b);
        assert!(is_woken(&a), "a request that ends must pass its wakeup on");
    }

    #[test]
    fn wakeup_reaches_the_claims_with_message_groups_one_after_another() {
        let selector = Arc::<QueueSelector>::default();
        let mut first = waiting_claim(&selector, "first", false);
        let plain = waiting_claim(&selector, "plain", false);
        let mut assignee = waiting_claim(&selector, "assignee", true);
        selector.wake();
        assert_eq!([&first, &plain, &assignee].map(is_woken), [true, false, false]);
        first.begin_poll(false);
        first.begin_wait(false);
        assert_eq!([&first, &plain, &assignee].map(is_woken), [false, false, true]);
        assignee.begin_poll(false);
        assignee.begin_wait(true);
        assert_eq!([&first, &plain, &assignee].map(is_woken), [false; 3]);
    }

    #[test]
    fn new_request_gives_way_to_those_that_wait() {
        let selector = Arc::<QueueSelector>::default();
        let new = |owner: &str| {
            QueueWaiter::register(selector.clone(), owner, &Holder::Claim(owner.to_owned()), 0)
        };
        assert!(!new("a").give_way());
        let a = waiting_claim(&selector, "a", false);
        assert!(new("b").give_way());
        assert!(is_woken(&a));
    }

    #[test]
    fn wakeup_during_a_poll_is_not_lost() {
        let selector = Arc::<QueueSelector>::default();
        let mut waiter = QueueWaiter::register(selector.clone(), "c", &Holder::Simple, 0);
        waiter.begin_poll(false);
        selector.wake();
        waiter.begin_wait(false);
        assert!(is_woken(&waiter));
    }

    #[test]
    fn one_waiting_receive_polls_for_all_with_the_same_filter() {
        let selector = Arc::<QueueSelector>::default();
        let mut waiters = [0, 0, 1].map(|filter_hash| {
            QueueWaiter::register(selector.clone(), "c", &Holder::Simple, filter_hash)
        });
        let polls = waiters.each_mut().map(|waiter| waiter.begin_poll(true).should_poll);
        assert_eq!(polls, [true, false, true]);
    }
}
