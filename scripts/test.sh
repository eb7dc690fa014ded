#!/usr/bin/env bash
# `make test`: the first test tier. With the argument `check`, it stops after the static checks.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

check_format() {
    cargo fmt --all --check
    git apply --check chaos-tests/planted-bugs.patch \
        || fail "chaos-tests/planted-bugs.patch no longer applies; see docs/internals/planted-bugs.md"
}

clippy() {
    cargo_workspace clippy --all-targets -- -D warnings
}

rustdoc() {
    RUSTDOCFLAGS='-D warnings -A rustdoc::private_intra_doc_links' \
        cargo_workspace doc --no-deps --document-private-items
}

rust_tests() {
    raise_descriptor_limit
    # The same commit must give the same result. `make extended SHARD=large` uses new seeds.
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
    if command -v cargo-nextest > /dev/null; then
        cargo nextest run --locked --workspace
        cargo_workspace test --doc
    else
        # Many tests wait for timers, so they need more threads than a small machine has cores.
        RUST_TEST_THREADS=${RUST_TEST_THREADS:-4} cargo_workspace test --no-fail-fast
    fi
}

[ "${1:-}" = check ] || echo "make test usually takes 25 to 40 min on two cores the first time, and 10 to 20 min afterwards."
step "installing missing build tools" "1 min the first time" scripts/setup.sh test
step "checking the formatting" "5 s" check_format
step "running Clippy" "7 min the first time, then under 1 min" clippy
step "checking the API documentation" "2 min" rustdoc
[ "${1:-}" != check ] || exit 0
step "compiling the tests" "13 min the first time, then up to 7 min" cargo_workspace build --bins --tests
step "running the Rust tests" "10 min" rust_tests
step "running the simulation" "5 min the first time, then 1 to 4 min" simulation/run.sh quick
step "running three failure drills" "1 min" chaos-tests/run.sh suite smoke --jobs 3 --allow-missing
echo "make test passed in $SECONDS s"
