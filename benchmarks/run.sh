#!/usr/bin/env bash
# `make bench SUITE=name`: runs one benchmark suite. The machine must be idle.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

if [ $# -eq 0 ]; then
    echo "make bench SUITE=name"
    list_cases benchmarks/run.sh
    exit
fi

prepare() {
    scripts/setup.sh test python
    raise_descriptor_limit
    build_release
}

case $1 in
throughput) ## send and receive rates, written to docs/performance.md; OLD=path/to/raftmq compares two builds
    prepare
    benchmarks/throughput.sh
    ;;
scale) ## sends under background load, written to docs/performance.md; ROWS="topics backlog" selects rows
    prepare
    read -r -a rows <<< "${ROWS:-}"
    python3 benchmarks/scale.py "${rows[@]}"
    ;;
peers) ## sends and reads compared with Apache RocketMQ, written to docs/performance.md
    prepare
    build_debug
    build_client_drivers
    python3 benchmarks/peers.py
    RUST_LOG=info benchmarks/limits.sh catch-up
    ;;
faults) ## the same process faults in RaftMQ and in Apache RocketMQ
    prepare
    build_client_drivers
    chaos-tests/run.sh compare --seed "${SEED:-1}"
    ;;
memory) ## the memory of three nodes must level off under steady load
    prepare
    benchmarks/memory.sh
    ;;
limits) ## latency and complexity limits; PARTS="broker complexity clients console drills" selects some
    prepare
    read -r -a parts <<< "${PARTS:-broker complexity clients console drills}"
    PARTS='' benchmarks/limits.sh "${parts[@]}"
    ;;
*) fail "unknown suite \"$1\"; \`make bench\` lists the suites" ;;
esac
