#!/usr/bin/env bash
# `make extended`: the slow tests, as suites of jobs. Without SUITE and JOB, it lists them.
# `--matrix` prints the parts that the daily workflow runs, as JSON.
#
#   SUITE=name           runs the jobs of a suite
#   JOB=name             runs one job
#   PART=k/n             runs the k-th of n disjoint parts of the suite or job
#   SEED=N               the seed of the drills (default: 1)
#   SERVER_BINARY=PATH   the absolute path of the binary to test, such as a release candidate. Tests that
#                        need a debug build, injected bugs or in-process brokers ignore it.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

# These jobs run a share of their tests in every part. Each other job runs whole, in one part.
DIVISIBLE_JOBS=(drills message-types outages drill-selftest)

suite=${SUITE:-} only_job=${JOB:-} part=${PART:-1/1}
# SUITE has another meaning for deploy/package-test.sh.
unset SUITE JOB PART

# in_part INDEX: returns whether the item with this 0-based index belongs to the selected part.
in_part() {
    [ $(($1 % ${part#*/} + 1)) -eq "${part%/*}" ]
}

# run_drills CHAOS_SUITE. Release brokers need half the CPU time of debug brokers.
run_drills() {
    scripts/setup.sh namespaces
    build_release
    # One drill with Java clients can keep a core busy, and the sends of an overloaded drill time out.
    chaos-tests/run.sh suite "$1" --shard "$part" --jobs $(($(nproc) + 1)) --seed "${SEED:-1}"
}

# run_workloads FILTER...
run_workloads() {
    scripts/setup.sh java
    build_release
    cargo_workspace test --test workloads -- --ignored --nocapture --test-threads 1 "$@"
}

# Builds a debug binary that adds a field and a feature level to this version, and sets NEW to it.
build_next_version() {
    local patch=$PWD/chaos-tests/next-version.patch copy=$CARGO_TARGET_DIR/next-version
    create_patched_copy "$patch" "$copy" "apply the .rej files in $copy by hand, and save its \`git diff\` as the patch"
    (cd "$copy" && scripts/setup.sh test && CARGO_TARGET_DIR=$copy/target cargo_workspace build --test docs)
    NEW=$copy/target/debug/raftmq
}

# The candidate stands in for a missing OLD or NEW. If both are missing, it is the old version.
upgrade() {
    local candidate=${SERVER_BINARY:-$CARGO_TARGET_DIR/debug/raftmq}
    scripts/setup.sh java
    build_debug
    [ -n "${OLD:-}${NEW:-}" ] || build_next_version
    NEW_SERVER_BINARY=$(realpath "${NEW:-$candidate}") SERVER_BINARY=$(realpath "${OLD:-$candidate}") \
        cargo_workspace test --test upgrade -- --nocapture
}

object_store() {
    cargo test --locked --package raftmq --package raftmq-ops --package raftmq-raft-store \
        --features raftmq/object-store --lib --bins --test docs -- backup objects
    python3 benchmarks/object_store.py "${SERVER_BINARY:-$CARGO_TARGET_DIR/debug/raftmq}"
}

check_dependencies() {
    cargo deny check bans licenses sources
    if cargo deny fetch db; then
        cargo deny check advisories
    else
        echo "SKIPPED the vulnerability check: the advisory database cannot be fetched"
    fi
}

# A line "## SUITE (N parts): PURPOSE" starts a suite. The daily workflow splits it into N parts.
run_job() {
    case $1 in
    ## faults (5 parts): brokers keep their guarantees while processes, networks and disks fail; needs root
    drills) ## most failure drills, with the built-in and the official clients
        build_client_drivers
        run_drills ci
        ;;
    message-types) ## every fault with every message type
        run_drills messages
        ;;
    disks) ## slow and full disks
        cargo_workspace test --no-fail-fast --test disk --test slow_disks
        ;;
    fill-and-drain) ## fills and drains disks of 2 GiB five times, and reports the write amplification
        cargo_workspace test --test fill_and_drain -- --nocapture
        ;;

    ## failover (5 parts): the official clients keep working while a node or a consumer is lost
    outages) ## a leader or follower stays killed, frozen or drained for two minutes
        local index cells=(leader-killed follower-killed leader-frozen follower-frozen drained)
        build_client_drivers
        build_release
        for index in "${!cells[@]}"; do
            ! in_part "$index" || FAILOVER_CELLS=${cells[index]} cargo_workspace test --test failover -- --nocapture
        done
        ;;
    load-balancer) ## the guide's HAProxy and keepalived in network namespaces: remoting sends resume within 3 s of a kill; needs root
        build_release
        deploy/tests/load-balancer/run.sh "$SERVER_BINARY"
        ;;
    client-waits) ## measures how long clients wait when a consumer or a broker joins or is killed
        build_client_drivers
        build_release
        cargo_workspace test --test clients -- --ignored --nocapture --skip jms::
        ;;

    ## compatibility (4 parts): clients, frameworks and migrations behave as with the brokers that RaftMQ replaces
    broker-groups) ## the client scenarios of `make compat`, including JMS, while their topics move between three broker groups
        build_client_drivers
        build_release
        MOVE_TOPICS=1 cargo_workspace test --test clients -- --skip jms::
        # The two skipped tests need their own kinds of cluster.
        MOVE_TOPICS=1 cargo_workspace test --test clients -- --test-threads 1 --skip jms::broker_groups --skip jms::security jms::
        ;;
    jms) ## the JORAM conformance tests; transacted JMS consumers move messages between queues while nodes are killed
        scripts/setup.sh java
        build_debug
        cargo_workspace test --test clients -- --ignored --test-threads 1 jms::
        ;;
    jms-differential) ## the same Spring JMS scenarios against Artemis, and against RaftMQ with two broker groups
        scripts/setup.sh java
        cargo_workspace test --test jms_differential -- --nocapture
        ;;
    interop) ## Apache RocketMQ: the differential test, and migration in both directions; Spring Cloud Stream, Camel and RocketMQ Connect
        build_client_drivers
        cargo_workspace test --test differential -- --ignored --nocapture
        cargo_workspace test --test migrate
        cargo_workspace test --test ecosystem -- --test-threads 1
        ;;

    ## randomized (3 parts): random schedules and inputs break no invariant
    simulation) ## ten seeds of each directed plan, the seeds that once failed, and 60 more
        chaos-tests/simulation/run.sh plans
        ;;
    fuzz) ## every decoder of external input; FUZZ_S=60 seconds each
        chaos-tests/fuzz/run.sh
        ;;
    properties) ## the property tests of the state machine, with more cases and new seeds
        PROPTEST_CASES=100 cargo_workspace test --test apply model::
        PROPTEST_CASES=3000 cargo_workspace test --test apply arbitrary::
        ;;

    ## scale (4 parts): brokers handle large backlogs, many topics and long application workloads
    applications) ## Java consumers in a rolling deployment and a downstream outage
        run_workloads --skip million
        ;;
    timers) ## a million delayed messages, and a million retries
        run_workloads million
        ;;
    move) ## a FIFO topic with a backlog of 1 GiB moves under Java clients while three leaders are killed; needs 8 GiB of space
        scripts/setup.sh java
        build_release
        chaos-tests/run.sh drill move --benchmark
        # The copies of the backlog are too large to keep after a successful run.
        rm -rf "$CARGO_TARGET_DIR"/chaos/drills/move-*/{source,target}-[1-3]
        ;;
    lite-topics) ## 100,000 lite topics
        RAFTMQ_LITE_TOPICS=100000 cargo_workspace test --test nodes many_lite_topics
        ;;

    ## operations (5 parts): the procedures and tools of operators work
    upgrade) ## a rolling upgrade and a rollback under gRPC, remoting and JMS traffic, between the binaries OLD=PATH and NEW=PATH
        upgrade
        ;;
    object-store) ## backups and tiered storage against MinIO
        scripts/setup.sh python minio
        object_store
        ;;
    cli) ## the slowest process tests: a 10 GiB backup, which needs 40 GiB of space, `dev` in network namespaces, and the diagnosis
        cargo_workspace test --test processes -- --ignored --skip write_data_fixture --skip alerts:: --nocapture --test-threads 1
        ;;
    alerts) ## the status, `doctor`, the console and a real Prometheus show the same problems; needs root
        scripts/setup.sh prometheus
        cargo_workspace test --test processes -- --ignored --test-threads 4 alerts::
        ;;
    console) ## every page and action in a browser; PARTS="pages users" selects some
        broker/console/tests/check.sh
        ;;
    dashboards) ## the queries of the dashboards and the alert rules, in Prometheus
        scripts/setup.sh python prometheus
        build_debug
        RAFTMQ=${SERVER_BINARY:-$CARGO_TARGET_DIR/debug/raftmq} grafana/check.sh
        ;;

    ## release (2 parts): everything that a release publishes can be built, and works
    package) ## `make release`, then the artifacts under qemu-user, systemd and Docker; RELEASE=DIR skips the build; needs root and a Docker engine
        [ -n "${RELEASE:-}" ] || deploy/release.sh
        deploy/package-test.sh
        ;;
    platforms) ## type-checks the workspace for macOS; needs rustup
        scripts/platforms.sh
        ;;
    chart) ## the Helm chart, and the manifests that are generated from it
        scripts/setup.sh python helm prometheus
        deploy/check.sh
        ;;
    dependencies) ## the licenses, sources and known vulnerabilities of the crates
        scripts/setup.sh cargo-deny
        check_dependencies
        ;;
    workflows) ## the GitHub workflows
        # actionlint passes the scripts in the workflows to ShellCheck.
        scripts/setup.sh actionlint linters
        PATH=$LINTER_PATH:$PATH actionlint
        ;;
    docs) ## the documentation site and its links
        scripts/docs.sh
        ;;

    ## selftest (4 parts): the tests and linters detect injected bugs
    drill-selftest) ## each injected bug fails its drill; needs root
        chaos-tests/planted-bugs.sh chaos --shard "$part"
        ;;
    sim-selftest) ## the simulation finds its injected bugs
        chaos-tests/planted-bugs.sh simulation
        ;;
    verify-selftest) ## `raftmq verify` reports its injected bugs
        chaos-tests/planted-bugs.sh verify
        ;;
    injected-bugs) ## the source with the injected bugs compiles, including its tests
        chaos-tests/planted-bugs.sh check
        ;;
    lint-selftest) ## `make lint` rejects an error in a new file of each language
        scripts/lint-test.sh
        ;;
    esac
}

# Prints the suites and their jobs, with a description of each.
list_suites() {
    sed -n -E 's/^ *## ([a-z]+ \([0-9]+ parts\): )/\1/p; s/^ *([a-z-]+)\) ## /  \1\t/p' scripts/extended.sh \
        | awk -F '\t' 'NF == 1 { print "\n" $0; next } { printf "%-19s %s\n", $1, $2 }'
}

# Prints the jobs that SUITE and JOB select.
selected_jobs() {
    list_suites | awk -v suite="$suite" -v job="$only_job" '
        /^[a-z]/ { current = $1 }
        /^ / && (suite == "" || suite == current) && (job == "" || job == $1) { print $1 }'
}

[ -z "${SHARD+set}" ] || fail "SHARD=$SHARD is not supported; use SUITE=name [PART=k/n] for a suite," \
    "or JOB=name for one of its jobs. \`make extended\` lists both"
case $* in
"") ;;
--matrix)
    list_suites | awk '/^[a-z]/ {
        count = substr($2, 2) + 0
        for (k = 1; k <= count; k++) printf "%s{\"suite\":\"%s\",\"part\":\"%d/%d\"}", rows++ ? "," : "[", $1, k, count
    } END { print "]" }'
    exit
    ;;
*) fail "unknown argument \"$*\"; run: make extended SUITE=name [PART=k/n]" ;;
esac
if [ -z "$suite$only_job" ]; then
    echo "make extended SUITE=name [PART=k/n] runs a suite, and make extended JOB=name [PART=k/n] runs one job."
    list_suites
    exit
fi
[[ $part =~ ^[1-9][0-9]*/[1-9][0-9]*$ && ${part%/*} -le ${part#*/} ]] \
    || fail "PART=$part is invalid; use k/n with k from 1 to n, such as 2/4"
selection="${suite:+SUITE=$suite }${only_job:+JOB=$only_job }"
[ -n "$(selected_jobs)" ] || fail "${selection}matches no job; \`make extended\` lists the suites and their jobs"

jobs=() failed=() whole_jobs=0
for job in $(selected_jobs); do
    if [[ " ${DIVISIBLE_JOBS[*]} " = *" $job "* ]] || in_part $((whole_jobs++)); then
        jobs+=("$job")
    fi
done
[ ${#jobs[@]} -gt 0 ] || fail "${selection}has no job in part $part; use at most $whole_jobs as n in PART=k/n"

scripts/setup.sh test gcc
raise_descriptor_limit
# A failed job does not stop the others. Bash would ignore `set -e` in a subshell to the left of `||`.
set +e
for job in "${jobs[@]}"; do
    (
        set -e
        step "job $job" "1 to 45 min, plus the build" run_job "$job"
    )
    status=$?
    [ $status -eq 0 ] || failed+=("$job")
done
[ ${#failed[@]} -eq 0 ] || fail "these jobs failed: ${failed[*]}; to repeat one, run: make extended JOB=name"
