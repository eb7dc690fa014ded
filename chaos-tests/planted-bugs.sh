#!/usr/bin/env bash
# Maintains a copy of the source with injected bugs in target/planted (chaos-tests/planted-bugs.md).
#
#   planted-bugs.sh chaos [BUG...]   each bug must fail its drill
#   planted-bugs.sh simulation       the simulation must find each bug that it can trigger
#   planted-bugs.sh verify           `raftmq verify` must report an injected loss and an injected reordering
#   planted-bugs.sh check            the copy must pass `cargo check`
#   planted-bugs.sh edit             creates the copy; hunks that do not apply go to .rej files
#   planted-bugs.sh save             writes the changes in the copy back to the patch

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

patch=$PWD/chaos-tests/planted-bugs.patch
copy=$CARGO_TARGET_DIR/planted

create_copy() {
    create_patched_copy "$patch" "$copy" "resolve the .rej files in $copy, then run: $0 save"
}

build_copy() {
    create_copy
    (cd "$copy" && scripts/setup.sh test && CARGO_TARGET_DIR=$copy/target cargo_workspace build --test docs)
}

case ${1:-} in
chaos)
    build_copy
    rm -rf "$CARGO_TARGET_DIR/chaos/drills"/selftest-*
    SERVER_BINARY=$copy/target/debug/raftmq chaos-tests/run.sh selftest --jobs 4 "${@:2}"
    ;;
verify)
    build_copy
    SERVER_BINARY=$copy/target/debug/raftmq cargo_workspace test --test verify -- --ignored --nocapture
    ;;
simulation)
    create_copy
    "$copy/chaos-tests/simulation/run.sh" selftest
    ;;
check)
    create_copy
    (cd "$copy" && scripts/setup.sh test && CARGO_TARGET_DIR=$copy/target cargo_workspace check --all-targets)
    ;;
edit)
    create_copy
    echo "Edit the copy in $copy, then run: $0 save"
    ;;
save)
    git -C "$copy" ls-files -z --others '*.rej' ':!target' | (cd "$copy" && xargs -0 rm -f)
    git -C "$copy" add --intent-to-add --all
    git -C "$copy" diff > "$patch"
    ;;
*) fail "usage: $0 chaos [BUG...] | verify | simulation | check | edit | save" ;;
esac
