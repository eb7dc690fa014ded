#!/usr/bin/env bash
# check.sh: runs every dashboard and alert query on a real Prometheus that scrapes a cluster under
# load. It fails if Prometheus rejects a query, a metric has no series, or a panel stays empty.
# It then kills a leader, and later all brokers, and checks that the dashboards show each failure.
# queries.py lists the exempt metrics, which appear only after rare events.
#
#   RAFTMQ=     the raftmq binary
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
raftmq=${RAFTMQ:?set RAFTMQ to the raftmq binary}
# The base port is random because another checkout may be under test at the same time.
port=$((10000 + RANDOM % 9000))
prometheus_port=$((port + 9))
export RAFTMQ_ENDPOINT=127.0.0.1:$port
export XDG_CONFIG_HOME=/nonexistent # Ignore the profiles of the user.

promtool check rules "$here/alerts.yml" > /dev/null
promtool test rules "$here"/*_test.yml > /dev/null || { promtool test rules "$here"/*_test.yml; exit 1; }
python3 "$here/queries.py" sources "$(dirname "$here")"

work=$(mktemp -d)
pids=()
finish() {
    local code=$?
    if [ ${#pids[@]} -gt 0 ]; then
        kill "${pids[@]}" 2> /dev/null || true
        wait "${pids[@]}" 2> /dev/null || true
    fi
    if [ "$code" -ne 0 ]; then tail -n 5 "$work"/*.log >&2 || true; fi
    rm -rf "$work"
    exit "$code"
}
trap finish EXIT

"$raftmq" namesrv --listen "$RAFTMQ_ENDPOINT" --http-listen "127.0.0.1:$((port + 1))" > "$work/namesrv.log" 2>&1 &
pids+=($!)
targets=127.0.0.1:$((port + 1))

# Each broker is a process of its own, because the nodes of `raftmq dev` share most of their metrics.
declare -A brokers
# start_broker_group NAME PORT: starts three nodes, which use the 40 ports from PORT.
start_broker_group() {
    local members=1=127.0.0.1:$(($2 + 11)),2=127.0.0.1:$(($2 + 21)),3=127.0.0.1:$(($2 + 31)) id first
    for id in 1 2 3; do
        first=$(($2 + 10 * id))
        "$raftmq" broker --broker-group "$1" --node-id "$id" --members "$members" --data-dir "$work/$1-$id" \
            --name-servers "$RAFTMQ_ENDPOINT" --client-listen "127.0.0.1:$first" --peer-listen "127.0.0.1:$((first + 1))" \
            --admin-listen "127.0.0.1:$((first + 2))" --http-listen "127.0.0.1:$((first + 3))" > "$work/$1-$id.log" 2>&1 &
        pids+=($!)
        brokers[$1-$id]=$!
        targets+=", 127.0.0.1:$((first + 3))"
    done
    # Waits for the log line instead of probing a port, which another cluster may have taken.
    for id in 1 2 3; do retry grep --quiet 'broker is ready' "$work/$1-$id.log"; done
}
retry() {
    SECONDS=0
    until "$@" > "$work/retry.log" 2>&1; do
        [ "$SECONDS" -lt 120 ]
        sleep 0.2
    done
}
start_broker_group broker-a $((port + 100))
start_broker_group broker-b $((port + 200))

cat > "$work/prometheus.yml" <<YAML
global: {scrape_interval: 2s, evaluation_interval: 1s}
rule_files: ["$here/alerts.yml"]
scrape_configs:
  - job_name: raftmq
    static_configs:
      - targets: [$targets]
YAML
prometheus --config.file="$work/prometheus.yml" --storage.tsdb.path="$work/prometheus" \
    --web.listen-address="127.0.0.1:$prometheus_port" > "$work/prometheus.log" 2>&1 &
pids+=($!)

prometheus=$!

create() { retry "$raftmq" topic create --broker-groups broker-a "$@"; }
# Retries, because sends to a new topic are rejected until its route reaches the name server.
send() { retry "$raftmq" message send "$@"; }
crash() { kill -KILL "$@" || true; wait "$@" || true; } 2> /dev/null
check() { python3 "$here/queries.py" "$1" "$here" "http://127.0.0.1:$prometheus_port"; }

# Creates a consumed topic with a backlog, so that there is lag, and two delayed messages, one of
# which is due soon.
for topic in bench again orders moved; do create "$topic"; done
create later --type delay
create sessions --type lite
"$raftmq" group create bench > /dev/null
for delay in 1s 1h; do send later x --delay "$delay"; done
# This message is received twice, which produces a redelivery.
send again x
"$raftmq" message receive again --group bench --no-ack --invisible-duration 10s > /dev/null
# The KEDA query must report the remaining four messages, also after the leadership transfer below.
"$raftmq" group create billing > /dev/null
for _ in 1 2 3 4 5; do send orders x; done
"$raftmq" message receive orders --group billing > /dev/null
send moved x
retry "$raftmq" topic move moved --to broker-b --execute
# Runs until the end, because connection and client metrics exist only while clients are connected.
"$raftmq" bench end-to-end --rate 10 --concurrency 4 --receivers 2 --seconds 600 > "$work/bench.log" 2>&1 &
pids+=($!)
sleep 4
"$raftmq" cluster transfer-leader --broker-group broker-a --to 2 > /dev/null
sleep 8
"$raftmq" backup create "$work/backups" > /dev/null
"$raftmq" message receive again --group bench > /dev/null
# Produces a series for the panel "Request errors": the topic does not accept FIFO messages.
for _ in 1 2 3; do "$raftmq" message send bench x --message-group g > /dev/null 2>&1 || true; done
sleep 3
kill -0 "$prometheus" # Fails if Prometheus exited because its port was taken.
check run
crash "${brokers[broker-a-2]}"
check failover
crash "${brokers[@]}"
check down
