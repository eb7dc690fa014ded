#!/usr/bin/env bash
# `make test`: the first test tier. With the argument `check`, it stops after the static checks.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

check_format() {
    cargo fmt --all --check
    git apply --check chaos-tests/planted-bugs.patch \
        || fail "chaos-tests/planted-bugs.patch no longer applies; see docs/internals/planted-bugs.md"
}

# lint SUBCOMMAND ARGUMENT...: runs `cargo check` or `cargo build`, and fails if the compiler, Clippy or rustdoc warns.
lint() {
    local messages
    cargo_workspace "$@"
    # The second call compiles nothing, and repeats the cached warnings.
    messages=$(cargo_workspace "$@" --quiet --message-format json)
    [[ $messages != *'"reason":"compiler-message"'* ]] || fail "the code has warnings; fix those that are printed above"
}

rust_tests() {
    scripts/setup.sh nextest
    raise_descriptor_limit
    # The same commit must give the same result. `make extended SHARD=large` uses new seeds.
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
    if command -v cargo-nextest > /dev/null; then
        # By default, nextest starts each test through a second process, which only makes Ctrl-Z more reliable.
        NEXTEST_DOUBLE_SPAWN=0 with_lints cargo nextest run --locked --workspace
    else
        # Many tests wait for timers, so they need more threads than a small machine has cores.
        RUST_TEST_THREADS=${RUST_TEST_THREADS:-8} cargo_workspace test --tests --no-fail-fast
    fi
}

# The simulation uses virtual time, so it can take the CPU time that the drills and tests leave unused.
start_simulation() {
    # Job control gives the simulation its own process group, so that the trap can stop all its processes.
    set -m
    simulation/run.sh quick < /dev/null > "$CARGO_TARGET_DIR/simulation.log" 2>&1 &
    simulation_pid=$!
    set +m
    trap 'kill -- -$simulation_pid 2> /dev/null || true' EXIT
}

wait_for_simulation() {
    local status=0
    wait "$simulation_pid" || status=$?
    trap - EXIT
    cat "$CARGO_TARGET_DIR/simulation.log"
    return $status
}

[ "${1:-}" = check ] || echo "make test usually takes 20 to 25 min on two cores the first time, and 10 to 20 min afterwards."
step "installing missing build tools" "1 min the first time" scripts/setup.sh test
step "checking the formatting" "5 s" check_format
if [ "${1:-}" = check ]; then
    export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-1}
    step "running Clippy and rustdoc" "7 min the first time, then up to 3 min" lint check --all-targets
    exit
fi
step "compiling the tests, with Clippy and rustdoc" "12 min the first time, then up to 7 min" lint build --bins --tests
step "compiling the simulation" "up to 4 min" lint build "${SIMULATION_TARGET[@]}"
start_simulation
step "running the examples in the API documentation" "20 s" cargo_workspace test --doc
step "running three failure drills" "1 min" chaos-tests/run.sh suite smoke --jobs 3 --allow-missing
step "running the Rust tests" "8 min" rust_tests
step "waiting for the simulation" "0 s" wait_for_simulation
echo "make test passed in $SECONDS s"
