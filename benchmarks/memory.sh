#!/usr/bin/env bash
# Runs three nodes at 200 messages/s, sent and received, for ten minutes. Fails if their memory
# still grows during the last five minutes.
set -euo pipefail
cd "$(dirname "$0")/.."

raftmq=${CARGO_TARGET_DIR:-target}/release/raftmq
port=${BENCH_PORT:-9081}
growth_mib_max=32
directory=$(mktemp -d)
"$raftmq" dev --nodes 3 --port "$port" --data-dir "$directory/data" >"$directory/log" 2>&1 &
server=$!
trap 'kill "$server"; wait "$server" || true; rm -rf "$directory"' EXIT
memory_mib() { awk '/VmRSS/ { printf "%.0f", $2 / 1024 }' "/proc/$server/status"; }

export RAFTMQ_ADMIN=127.0.0.1:$((port + 102)),127.0.0.1:$((port + 202)),127.0.0.1:$((port + 302))
for _ in $(seq 100); do
    if "$raftmq" topic create steady >/dev/null 2>&1; then break; fi
    sleep 0.1
done
"$raftmq" group create steady >/dev/null
load() {
    "$raftmq" bench end-to-end --endpoint "127.0.0.1:$port" --topic steady --group steady --rate 200 --seconds 300
}
load
before=$(memory_mib)
load
after=$(memory_mib)
echo "memory after five minutes: $before MiB, after ten: $after MiB"
test $((after - before)) -le "$growth_mib_max"
