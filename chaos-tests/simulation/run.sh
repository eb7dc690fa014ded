#!/usr/bin/env bash
# Builds the simulation and runs it. Traces of failed seeds go to target/sim-runs.
#
#   run.sh quick         `make sim-quick`: a determinism check and a few seeds
#   run.sh plans         a determinism check, ten seeds of each directed plan, and 60 more
#   run.sh seeds SEEDS   such as 1..200, optionally followed by the name of a plan
#   run.sh selftest      only in the copy with injected bugs (chaos-tests/planted-bugs.sh)

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../scripts/common.sh"

sim=("$CARGO_TARGET_DIR/debug/sim" --directory "$CARGO_TARGET_DIR/sim-runs")

scripts/setup.sh test
cargo_workspace build --features raftmq-simulation/simulated --test seeds --config chaos-tests/simulation/fast.toml

case ${1:-} in
quick)
    "${sim[@]}" twice --seeds 1 --broker-groups 3
    "${sim[@]}" run --seeds 1..8
    "${sim[@]}" run --seeds 1..2 --plan catalog
    "${sim[@]}" run --seeds 1..2 --plan moves
    "${sim[@]}" run --seeds 1..2 --plan transactions
    "${sim[@]}" run --seeds 1..2 --plan outbox
    "${sim[@]}" run --seeds 1..2 --plan sites
    "${sim[@]}" run --seeds 1..2 --plan gray
    "${sim[@]}" run --seeds 1 --plan audit
    "${sim[@]}" run --seeds 1 --plan full-disk
    "${sim[@]}" run --seeds 1 --plan latency
    ;;
plans)
    "${sim[@]}" twice --seeds 1..4
    "${sim[@]}" plans | awk '{ print $1 }' | xargs -t -n 1 "${sim[@]}" run --seeds 1..10 --plan
    "${sim[@]}" run --seeds 1..60
    ;;
seeds)
    "${sim[@]}" run --seeds "$2" ${3:+--plan "$3"}
    ;;
selftest)
    "${sim[@]}" selftest
    ;;
*) fail "usage: chaos-tests/simulation/run.sh quick | plans | seeds SEEDS [PLAN] | selftest" ;;
esac
