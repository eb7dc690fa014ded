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

scripts/setup.sh test
step format check_format
step clippy clippy
step rustdoc rustdoc
[ "${1:-}" != check ] || exit 0
step build cargo_workspace build --bins --tests
step "Rust tests" rust_tests
step simulation simulation/run.sh quick
step drills chaos-tests/run.sh suite smoke --jobs 3 --allow-missing
echo "make test passed in $SECONDS s"
