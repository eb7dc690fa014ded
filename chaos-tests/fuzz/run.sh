#!/usr/bin/env bash
# Fuzzes each target for FUZZ_S seconds (default: 60). No input may cause a panic, a large
# allocation or a long delay. Inputs that do are saved in chaos-tests/fuzz/artifacts.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../scripts/common.sh"

scripts/setup.sh test cargo-fuzz
export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz

# -malloc_limit_mb needs a sanitizer's allocator, and LeakSanitizer adds no instrumentation.
# Sanitizers are unstable, hence RUSTC_BOOTSTRAP.
fuzz() {
    RUSTC_BOOTSTRAP=1 cargo fuzz "$1" --fuzz-dir chaos-tests/fuzz --sanitizer leak --no-cfg-fuzzing --codegen-units 16 "${@:2}"
}

cp Cargo.lock chaos-tests/fuzz/Cargo.lock
fuzz build
failed=()
for seeds in chaos-tests/fuzz/corpus/*; do
    target=$(basename "$seeds")
    # libFuzzer writes new inputs to the first directory only. cargo-fuzz appends the seed corpus.
    corpus=$CARGO_TARGET_DIR/corpus/$target
    mkdir -p "$corpus"
    fuzz run "$target" -- -max_total_time="${FUZZ_S:-60}" -timeout=5 -malloc_limit_mb=32 "$corpus" \
        || failed+=("$target")
done
[ ${#failed[@]} -eq 0 ] || fail "these fuzz targets failed: ${failed[*]}"
