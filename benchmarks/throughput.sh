#!/usr/bin/env bash
# Runs the throughput benchmarks and writes the results to docs/performance.md.
#
# Each result is compared with baselines from the same run: an echo server (the same gRPC stack,
# without storage) and the raw disk. Only the ratios are comparable across machines. Each
# measurement runs on loopback for BENCH_SECONDS (default: 8). The table reports the median of three
# rounds.
#
# With OLD=path/to/raftmq, each round also measures that binary with the same load generator, and
# both tables are printed.
set -euo pipefail
cd "$(dirname "$0")/.."

new=${CARGO_TARGET_DIR:-target}/release/raftmq
seconds=${BENCH_SECONDS:-8}
rounds=${BENCH_ROUNDS:-3}
port=${BENCH_PORT:-9081}
all=$(mktemp -d)
pids=()
stop_all() {
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    pids=()
}
trap 'stop_all; rm -rf "$all"' EXIT

send() { # ENDPOINT OPTION...
    local endpoint=$1
    shift
    "$new" bench send --endpoint "$endpoint" --topic bench --output json "$@"
}

# Prints the CPU time of all threads of a process in nanoseconds. It reads schedstat because the
# tick counters miss short wake-ups.
processor_ns() { cat "/proc/$1"/task/*/schedstat | awk '{ ns += $1 } END { printf "%.0f", ns }'; }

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

turns=$(for _ in $(seq "$rounds"); do echo ${OLD:+old} new; done)
for side in $turns; do
    raftmq=$new work=$all/$side
    if [ "$side" = old ]; then raftmq=$OLD; fi
    mkdir -p "$work"
    echo "measuring $raftmq" >&2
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
        # Early versions lack the remoting protocol.
        if [[ $("$raftmq" bench send --help) == *--classic* ]]; then
            send "127.0.0.1:$port" --classic --concurrency 256 --seconds "$seconds" \
                >>"$work/send-$nodes-classic.json"
        fi
        "$new" bench receive --endpoint "127.0.0.1:$port" --topic bench --group bench \
            --seconds "$seconds" --output json >>"$work/receive-$nodes.json"
        if [ "$nodes" = 3 ]; then
            "$raftmq" topic create ordered --type fifo >/dev/null
            "$raftmq" group create ordered --fifo >/dev/null
            "$new" bench send --endpoint "127.0.0.1:$port" --topic ordered --message-groups 1000 --concurrency 32 \
                --messages-per-request 32 --seconds "$seconds" >/dev/null
            for receives in 1 32; do
                "$new" bench receive --endpoint "127.0.0.1:$port" --topic ordered --group ordered --concurrency "$receives" \
                    --seconds 1.5 --output json >>"$work/fifo-$receives.json"
            done
        fi
        "$raftmq" topic create steady >/dev/null
        "$raftmq" group create steady >/dev/null
        "$new" bench end-to-end --endpoint "127.0.0.1:$port" --topic steady --group steady --rate 1000 \
            --seconds "$seconds" --output json >>"$work/steady-$nodes.json"
        if [ ! -e "$work/idle.json" ] && [ "$nodes" = 3 ]; then
            # Measures the idle cluster after the load: memory, and CPU time over ten seconds.
            pid=${pids[-1]}
            sleep 20
            before=$(processor_ns "$pid")
            sleep 10
            after=$(processor_ns "$pid")
            awk -v kib="$(awk '/VmRSS/ {print $2}' "/proc/$pid/status")" -v ns=$((after - before)) \
                'BEGIN { printf "{\"rss_mib\": %.0f, \"core_percent\": %.1f}\n", kib / 1024, ns / 1e8 }' \
                >"$work/idle.json"
        fi
        stop_all
        rm -rf "$work/data-$nodes"
    done
done

if [ -n "${OLD:-}" ]; then
    for side in old new; do
        printf '\n%s\n' "$side"
        python3 benchmarks/throughput_table.py "$all/$side" | sed -n '/^|/p;/^Disk/p'
    done
fi

# The sections after the generated tables are preserved.
{
    python3 benchmarks/throughput_table.py "$work"
    echo
    sed -n '/^## /,$p' docs/performance.md
} >"$work/performance.md"
cp "$work/performance.md" docs/performance.md
[ -n "${OLD:-}" ] || cat docs/performance.md
