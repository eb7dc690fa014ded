#!/usr/bin/env bash
# `make extended SHARD=name`: the slow tests, in shards of at most 15 minutes on two cores once
# everything is built. Without an argument it lists the shards; `--names` prints only their names.
#
#   SEED=N               the seed of the chaos shards (default: 1)
#   SERVER_BINARY=PATH   the absolute path of the binary to test, such as a release candidate. Tests that
#                        need a debug build, injected bugs or in-process brokers ignore it.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

# chaos_shard SUITE K/N. Release brokers need half the CPU time of debug brokers.
chaos_shard() {
    scripts/setup.sh namespaces
    build_release
    chaos-tests/run.sh suite "$1" --shard "$2" --jobs 5 --seed "${SEED:-1}"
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
    build_debug
    [ -n "${OLD:-}${NEW:-}" ] || build_next_version
    NEW_SERVER_BINARY=$(realpath "${NEW:-$candidate}") SERVER_BINARY=$(realpath "${OLD:-$candidate}") \
        cargo_workspace test --test upgrade -- --nocapture
}

# client_wait_scenarios K: the part of the ignored client scenarios that belongs to shard failover-K.
client_wait_scenarios() {
    case $1 in
    1) cargo_workspace test --test clients -- --ignored --nocapture leader ;;
    2) cargo_workspace test --test clients -- --ignored --nocapture --skip leader follower ;;
    3) cargo_workspace test --test clients -- --ignored --nocapture --skip leader --skip follower --skip jms:: ;;
    esac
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

run_shard() {
    case $1 in
    chaos-[1-3]) ## most failure drills, with the built-in and the official clients; the third also tests slow and full disks; needs root
        [ "$1" != chaos-3 ] || cargo_workspace test --no-fail-fast --test disk --test slow_disks
        build_client_drivers
        chaos_shard ci "${1#chaos-}/3"
        ;;
    full-disks) ## fills and drains disks of 2 GiB five times, and reports the write amplification; needs root
        cargo_workspace test --test fill_and_drain -- --nocapture
        ;;
    messages-[1-2]) ## every fault with every message type; needs root
        chaos_shard messages "${1#messages-}/2"
        ;;
    chaos-selftest-[1-2]) ## the drills must catch every injected bug; needs root
        chaos-tests/planted-bugs.sh chaos --shard "${1#chaos-selftest-}/2"
        [ "$1" != chaos-selftest-2 ] || chaos-tests/planted-bugs.sh verify
        ;;
    sim-selftest) ## the simulation must catch its injected bugs
        chaos-tests/planted-bugs.sh simulation
        ;;
    simulation) ## ten seeds of each directed plan, the seeds that once failed, and 60 more
        chaos-tests/simulation/run.sh plans
        ;;
    failover-[1-5]) ## the official clients, while a leader or follower stays killed, frozen or drained for two minutes, or a consumer is killed
        local cells=(leader-killed follower-killed leader-frozen follower-frozen drained)
        build_client_drivers
        build_release
        FAILOVER_CELLS=${cells[${1#failover-} - 1]} cargo_workspace test --test failover -- --nocapture
        client_wait_scenarios "${1#failover-}"
        ;;
    workloads-[1-2]) ## Java consumers in a rolling deployment and a downstream outage; a million delayed messages, and a million retries
        local filter=(million)
        [ "$1" != workloads-1 ] || filter=(--skip million)
        scripts/setup.sh java
        build_release
        cargo_workspace test --test workloads -- --ignored --nocapture --test-threads 1 "${filter[@]}"
        ;;
    move) ## a FIFO topic with a backlog of 1 GiB moves under Java clients while three leaders are killed; needs 8 GiB of space
        scripts/setup.sh java
        build_release
        chaos-tests/run.sh drill move --benchmark
        # The copies of the backlog are too large to keep after a successful run.
        rm -rf "$CARGO_TARGET_DIR"/chaos/drills/move-*/{source,target}-[1-3]
        ;;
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
    large) ## large variants of Rust tests, with new random seeds; a 10 GiB backup needs 40 GiB of space
        PROPTEST_CASES=100 cargo_workspace test --test apply model::
        PROPTEST_CASES=3000 cargo_workspace test --test apply arbitrary::
        RAFTMQ_LITE_TOPICS=100000 cargo_workspace test --test nodes many_lite_topics
        cargo_workspace test --test processes -- --ignored --skip write_data_fixture --skip alerts:: --nocapture --test-threads 1
        ;;
    upgrade) ## a rolling upgrade and a rollback under `raftmq verify`, between the binaries OLD=PATH and NEW=PATH
        upgrade
        ;;
    interop) ## Apache RocketMQ: the differential test, and migration in both directions; Spring Cloud Stream, Camel and RocketMQ Connect
        build_client_drivers
        cargo_workspace test --test differential -- --ignored --nocapture
        cargo_workspace test --test migrate
        cargo_workspace test --test ecosystem -- --test-threads 1
        ;;
    object-store) ## backups and tiered storage against MinIO
        scripts/setup.sh python minio
        object_store
        ;;
    fuzz) ## every decoder of external input; FUZZ_S=60 seconds each
        chaos-tests/fuzz/run.sh
        ;;
    alerts) ## the status, `doctor`, the console and a real Prometheus show the same problems; needs root
        scripts/setup.sh prometheus
        cargo_workspace test --test processes -- --ignored --test-threads 4 alerts::
        ;;
    console) ## every page and action in a browser; PARTS="pages users" selects some
        broker/console/tests/check.sh
        ;;
    package) ## `make release`, then the artifacts under qemu-user, systemd and Docker; RELEASE=DIR skips the build; needs root and a Docker engine
        [ -n "${RELEASE:-}" ] || deploy/release.sh
        deploy/package-test.sh
        ;;
    platforms) ## type-checks the workspace for macOS; needs rustup
        scripts/platforms.sh
        ;;
    lint) ## dependencies, shell scripts, the GitHub workflow, the injected bugs, the documentation site, the chart and the dashboards
        scripts/setup.sh cargo-deny shellcheck actionlint python helm prometheus
        check_dependencies
        shellcheck --external-sources .ci/run {scripts,benchmarks,benchmarks/java,chaos-tests,chaos-tests/{simulation,fuzz},broker/console/tests}/*.sh
        shellcheck --external-sources deploy/{release,publish,chart,image,sysroot,package-test,container-test}.sh deploy/package/debian/{post,pre}*
        actionlint
        scripts/docs.sh
        deploy/check.sh
        build_debug
        RAFTMQ=${SERVER_BINARY:-$CARGO_TARGET_DIR/debug/raftmq} grafana/check.sh
        chaos-tests/planted-bugs.sh check
        ;;
    *) fail "unknown shard \"$1\"; \`make extended\` lists the shards" ;;
    esac
}

case ${1:-} in
"")
    echo "make extended SHARD=name"
    list_cases scripts/extended.sh
    ;;
--names)
    # Expands chaos-[1-3] to chaos-1, chaos-2 and chaos-3.
    list_cases scripts/extended.sh | awk '{
        if (split($1, name, /\[1-|\]/) == 1) print $1
        else for (i = 1; i <= name[2]; i++) print name[1] i
    }'
    ;;
*)
    scripts/setup.sh test
    raise_descriptor_limit
    for shard in "$@"; do
        (step "shard $shard" "up to 15 min, plus the build" run_shard "$shard")
    done
    ;;
esac
