#!/usr/bin/env bash
# rustc-lint.sh RUSTC ARGUMENT...: compiles a workspace crate with Clippy's driver, and checks its API
# documentation. Cargo calls it as RUSTC_WORKSPACE_WRAPPER, and caches its warnings. `cargo clippy` and
# `cargo doc` would analyze every crate and all dependencies again.
#
# The driver skips some optimizations, so release builds must not use this script. Cargo does not
# notice changes to it; run `cargo clean --workspace` after editing it.

set -euo pipefail

# Runs rustdoc with the compiler's arguments. Only its diagnostics are of interest.
check_documentation() {
    local arguments=()
    while [ $# -gt 0 ]; do
        case $1 in
        --emit=*) ;;
        -C | -l | --out-dir) shift ;;
        *) arguments+=("$1") ;;
        esac
        shift
    done
    pages=$(mktemp -d)
    trap 'rm -rf "$pages"' EXIT
    rustdoc "${arguments[@]}" --out-dir "$pages" --document-private-items --allow rustdoc::private_intra_doc_links
}

# The simulation compiles the dependents of raftmq-env a second time. Only a feature can change their code.
if [[ -n ${SIMULATION_BUILD:-} && $* =~ --extern\ raftmq_(env|core)= && ! $* =~ feature=\"(simulation|simulated) ]]; then
    exec "$@"
fi

options=()
# A test program takes longer to optimize than to run. Cargo's profiles cannot distinguish it from its library.
[[ $* != *" --test "* ]] || options+=(-C opt-level=0)
# The tests start thousands of processes, and an executable at a fixed address starts faster.
[[ $* = *" --crate-type lib "* || $* = *" --print"* ]] || options+=(-C relocation-model=static)
clippy-driver "$@" "${options[@]}"

# Cargo also calls this script for build scripts, and to query the compiler. The documentation
# describes the crates without their `simulation` feature.
if [[ ${CARGO_CRATE_NAME:-} = raftmq* && $* != *" --test "* && $* != *'feature="simulation"'* ]]; then
    check_documentation "${@:2}"
fi
