//! Model-based test: applies random commands to the state machine and to a reference model.
//!
//! After each batch of commands, the test compares replies, readable messages, cursors, in-flight,
//! deferred (skipped for now, to be delivered later) and due messages, timers and pending
//! transactions.
//!
//! Log indexes, nonces (which identify deliveries) and timers depend on how commands are batched
//! into log entries. The model therefore numbers them independently, and `Harness` translates
//! between the model and a replica.

mod coverage;
mod generate;
mod harness;
mod observed;
mod reference;
pub mod rng;

use harness::Harness;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

/// Returns a configuration with few but long cases, because each case opens several databases. The
/// `properties` job of `make extended` sets `PROPTEST_CASES` to run more.
fn config() -> ProptestConfig {
    let regressions = FileFailurePersistence::WithSource("regressions");
    let default = ProptestConfig::default();
    let cases = if std::env::var_os("PROPTEST_CASES").is_some() { default.cases } else { 8 };
    ProptestConfig {
        cases,
        max_shrink_iters: 2_000,
        failure_persistence: Some(Box::new(regressions)),
        ..default
    }
}

proptest! {
    #![proptest_config(config())]

    /// Each inner list of seeds generates one batch. Like a leader, the generator chooses all
    /// commands of a batch from the same applied state.
    #[test]
    fn state_machine_matches_reference_model(
        batches in prop::collection::vec(
            (any::<u64>(), prop::collection::vec(any::<u64>(), 1..9)), 20..100),
    ) {
        let mut harness = Harness::new();
        for (seed, choices) in &batches {
            harness.run_batch(*seed, choices);
        }
        harness.finish();
    }
}
