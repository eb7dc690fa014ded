#!/usr/bin/env bash
# Runs the throughput benchmarks and writes the results to docs/internals/performance.md.
#
# Each result is compared with baselines from the same run: an echo server (the same gRPC stack,
# without storage) and the raw disk. Only the ratios are comparable across machines. Each
# measurement runs on loopback for BENCH_SECONDS (default: 8). The table reports the median of three
# rounds.
set -euo pipefail
cd "$(dirname "$0")/.."

raftmq=${CARGO_TARGET_DIR:-target}/release/raftmq
seconds=${BENCH_SECONDS:-8}
rounds=${BENCH_ROUNDS:-3}
port=${BENCH_PORT:-9081}
work=$(mktemp -d)
pids=()
stop_all() {
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    pids=()
}
trap 'stop_all; rm -rf "$work"' EXIT

send() { # ENDPOINT OPTION...
    local endpoint=$1
    shift
    "$raftmq" bench send --endpoint "$endpoint" --topic bench --output json "$@"
}

written_bytes() { awk '/^write_bytes/ { print $2 }' "/proc/$1/io"; }

start_group() { # NODE_COUNT
    "$raftmq" dev --nodes "$1" --port "$port" --data-dir "$work/data-$1" >"$work/dev.log" 2>&1 &
    pids+=($!)
    export RAFTMQ_ADMIN=127.0.0.1:$((port + 102)),127.0.0.1:$((port + 202)),127.0.0.1:$((port + 302))
    for _ in $(seq 100); do
        if "$raftmq" topic create bench >/dev/null 2>&1; then break; fi
        if "$raftmq" topic list 2>/dev/null | grep -q '^bench'; then break; fi
        sleep 0.1
    done
    "$raftmq" group create bench >/dev/null 2>&1 || true
}

for round in $(seq "$rounds"); do
    echo "round $round of $rounds" >&2
    "$raftmq" bench disk --dir "$work" --output json >>"$work/disk.json"
    "$raftmq" bench store --dir "$work" --seconds "$seconds" --output json >>"$work/store.json"

    "$raftmq" bench echo-server --listen "127.0.0.1:$((port + 50))" >/dev/null 2>&1 &
    pids+=($!)
    sleep 0.5
    send "127.0.0.1:$((port + 50))" --concurrency 256 --seconds "$seconds" >>"$work/echo.json"
    send "127.0.0.1:$((port + 50))" --concurrency 1 --connections 1 --seconds 3 >>"$work/echo-1.json"
    stop_all

    for nodes in 1 3; do
        start_group "$nodes"
        before=$(written_bytes "${pids[-1]}")
        send "127.0.0.1:$port" --concurrency 256 --seconds "$seconds" --warmup-seconds 0 >>"$work/send-$nodes.json"
        echo "{\"bytes\": $(($(written_bytes "${pids[-1]}") - before))}" >>"$work/written-$nodes.json"
        send "127.0.0.1:$port" --concurrency 1 --connections 1 --seconds 3 >>"$work/send-$nodes-1.json"
        send "127.0.0.1:$port" --concurrency 32 --messages-per-request 32 --seconds "$seconds" \
            >>"$work/send-$nodes-batch.json"
        send "127.0.0.1:$port" --remoting --concurrency 256 --seconds "$seconds" >>"$work/send-$nodes-classic.json"
        "$raftmq" bench receive --endpoint "127.0.0.1:$port" --topic bench --group bench \
            --seconds "$seconds" --output json >>"$work/receive-$nodes.json"
        if [ "$nodes" = 3 ]; then
            "$raftmq" topic create ordered --type fifo >/dev/null
            "$raftmq" group create ordered --fifo >/dev/null
            "$raftmq" bench send --endpoint "127.0.0.1:$port" --topic ordered --message-groups 1000 --concurrency 32 \
                --messages-per-request 32 --seconds "$seconds" >/dev/null
            for receives in 1 32; do
                "$raftmq" bench receive --endpoint "127.0.0.1:$port" --topic ordered --group ordered --concurrency "$receives" \
                    --seconds 1.5 --output json >>"$work/fifo-$receives.json"
            done
        fi
        "$raftmq" topic create steady >/dev/null
        "$raftmq" group create steady >/dev/null
        "$raftmq" bench end-to-end --endpoint "127.0.0.1:$port" --topic steady --group steady --rate 1000 \
            --seconds "$seconds" --output json >>"$work/steady-$nodes.json"
        if [ ! -e "$work/idle.json" ] && [ "$nodes" = 3 ]; then
            # Measures the memory of the idle cluster after the load.
            sleep 30
            awk '/VmRSS/ { printf "{\"rss_mib\": %.0f}\n", $2 / 1024 }' "/proc/${pids[-1]}/status" >"$work/idle.json"
        fi
        stop_all
        rm -rf "$work/data-$nodes"
    done
done

python3 benchmarks/throughput_table.py "$work"
