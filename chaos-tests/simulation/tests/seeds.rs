//! An empty test target that `chaos-tests/simulation/run.sh` builds.
//!
//! Building a test target makes Cargo also build the `sim` binary, with the same dependency
//! features as all other tests, so the dependencies are not compiled again.
