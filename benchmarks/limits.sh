#!/usr/bin/env bash
# limits.sh PART...: enforces the speed limits, which the tests do not assert on. Tests print lines
# of the form "measured NAME VALUE". This script runs them one at a time, and compares the highest
# value of each name with limits.txt.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../scripts/common.sh"

serial_test() {
    cargo_workspace test "$1" "$2" -- --nocapture --test-threads 1 "${@:3}"
}

run_part() {
    case $1 in
    broker) serial_test --test nodes access:: flow:: lite:: neighbours:: remoting:: ;;
    # These tests compare an operation on a small and a large state, and assert their own limits.
    complexity)
        serial_test --bench complexity
        cargo_workspace test --lib -- --ignored state_lock_is_never_held_for_long
        ;;
    clients)
        build_client_drivers
        serial_test --test slow_disks old_messages
        FAILOVER_CELLS=killed FAILOVER_DOWNTIME_S=40 serial_test --test failover
        for scenario in delivered_when_due queues_are_rebalanced dead_leader; do
            serial_test --test clients --include-ignored $scenario
        done
        ;;
    catch-up)
        build_client_drivers
        RUST_LOG=info serial_test --test migrate --ignored
        ;;
    console) broker/console/tests/check.sh ;;
    drills)
        build_client_drivers
        chaos-tests/run.sh suite ci --benchmark --jobs 2 --budget 90
        ;;
    *) fail "unknown part \"$1\"; expected broker, complexity, clients, catch-up, console or drills" ;;
    esac
}

mkdir -p "$CARGO_TARGET_DIR"
output=$CARGO_TARGET_DIR/limits.log
for part in "$@"; do run_part "$part"; done | tee "$output"

awk -v parts=" $* " '
    FNR == NR {
        if (index(parts, " " $1 " ")) { pattern[++rows] = "^" $2 "$"; limit[rows] = $3 }
        next
    }
    # The test harness may print the name of the test on the same line.
    NF >= 3 && $(NF - 2) == "measured" {
        name = $(NF - 1)
        if (!(name in worst)) order[++names] = name
        if (!(name in worst) || $NF + 0 > worst[name]) worst[name] = $NF + 0
    }
    END {
        for (i = 1; i <= names; i++) {
            name = order[i]
            for (row = 1; row <= rows && name !~ pattern[row]; row++);
            seen[row] = 1
            verdict = row > rows ? "no limit" : worst[name] > limit[row] + 0 ? "EXCEEDED" : "ok"
            failed = failed || verdict == "EXCEEDED"
            printf "%-50s %8s  limit %8s  %s\n", name, worst[name], limit[row], verdict
        }
        for (row = 1; row <= rows; row++) {
            if (!(row in seen)) { print "NOT MEASURED: " pattern[row]; failed = 1 }
        }
        exit failed
    }
' benchmarks/limits.txt "$output"
