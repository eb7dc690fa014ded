//! The seeded random number generator of a simulation run.

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

static RNG: SimRng = SimRng(Mutex::new(None));

/// The random number generator that all parts of a run share.
pub struct SimRng(Mutex<Option<StdRng>>);

/// Returns the random number generator of the run.
pub fn draw() -> &'static SimRng {
    &RNG
}

impl SimRng {
    /// Seeds the generator at the start of a run.
    pub fn seed(&self, seed: u64) {
        *self.0.lock() = Some(StdRng::seed_from_u64(seed));
    }

    /// Returns a random number in `low..=high`, or `low` if that range is empty.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        self.with(|rng| rng.random_range(low..=high.max(low)))
    }

    /// Returns `true` with a probability of 1 in `count`.
    pub fn one_in(&self, count: u64) -> bool {
        self.between(1, count.max(1)) == 1
    }

    /// Returns `true` with a probability of `chances` in 1,000.
    pub fn permille(&self, chances: u64) -> bool {
        chances > 0 && self.between(1, 1000) <= chances
    }

    /// Returns a random duration between `low` and `high` microseconds, inclusive.
    pub fn micros(&self, low: u64, high: u64) -> std::time::Duration {
        std::time::Duration::from_micros(self.between(low, high))
    }

    fn with<R>(&self, f: impl FnOnce(&mut StdRng) -> R) -> R {
        match self.0.lock().as_mut() {
            Some(rng) => f(rng),
            None => panic!("the simulation's random number generator was not seeded"),
        }
    }
}
