#!/usr/bin/env bash
# test.sh fast | slow | check: `make test`, `make test-slow` and `make check`.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

# The modules of the CLI's process tests that `make test` runs.
FAST_PROCESS_TESTS=(binary:: client:: conventions:: released::)

check_format() {
    cargo fmt --all --check
    git apply --check chaos-tests/planted-bugs.patch \
        || fail "chaos-tests/planted-bugs.patch no longer applies; see chaos-tests/planted-bugs.md"
    git apply --check chaos-tests/next-version.patch \
        || fail "chaos-tests/next-version.patch no longer applies; \`make extended JOB=upgrade\` shows how to update it"
}

lint() {
    cargo_workspace clippy --all-targets --features raftmq/object-store -- -D warnings
    cargo_workspace clippy --bin sim --test seeds --features raftmq/object-store,raftmq-simulation/simulated -- -D warnings
}

check_documentation() {
    RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" \
        cargo_workspace doc --no-deps --document-private-items --features raftmq/object-store
}

# run_tests CARGO_ARGUMENT...: runs tests with nextest, or else with `cargo test`.
run_tests() {
    scripts/setup.sh nextest
    raise_descriptor_limit
    # The same commit must give the same result. `make extended JOB=properties` uses new seeds.
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}
    if command -v cargo-nextest > /dev/null; then
        cargo nextest run --locked --workspace "$@"
    else
        # Many tests wait for timers, so they need more threads than a small machine has cores.
        RUST_TEST_THREADS=${RUST_TEST_THREADS:-8} cargo_workspace test --no-fail-fast "$@"
    fi
}

# The other linters need seconds and no build, so they come first.
[ "${1:-}" != check ] || step "checking the files that are not Rust" "30 s the first time, then 10 s" scripts/lint.sh
step "installing missing build tools" "1 min the first time" scripts/setup.sh test
case ${1:-} in
fast)
    step "compiling the tests" "8 to 16 min the first time, then up to 2 min" cargo_workspace test --no-run --tests
    step "running the tests" "3 min" run_tests --tests
    step "running the fast process tests" "1 min" run_tests --test processes -- "${FAST_PROCESS_TESTS[@]}"
    step "running the examples in the API documentation" "20 s" cargo_workspace test --doc
    ;;
slow)
    scripts/setup.sh gcc nginx
    skipped=()
    for module in "${FAST_PROCESS_TESTS[@]}"; do
        skipped+=(--skip "$module")
    done
    step "running the slow tests" "5 min, plus the build" run_tests --test processes --test memory --test verify -- "${skipped[@]}"
    ;;
check)
    step "checking the formatting" "5 s" check_format
    step "running Clippy" "7 min the first time, then up to 3 min" lint
    step "running rustdoc" "3 min" check_documentation
    ;;
*) fail "usage: $0 fast | slow | check" ;;
esac
echo "passed in $SECONDS s"
