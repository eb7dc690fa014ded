#!/usr/bin/env bash
# `make compat`: runs the official RocketMQ clients of every language, the AMQP clients and the examples against real brokers.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

# Compiles the Java projects that only the benchmarks and the extended suites run. The steps below compile the others.
compile_other_java() {
    local project
    for project in benchmarks/java chaos-tests/ecosystem/*/ chaos-tests/jms-differential; do
        nice -n 19 find "$project" -name '*.java' -exec scripts/javac.sh "${project%/}" {} +
    done
}

scripts/setup.sh test java
step "building the client drivers" "5 min the first time, then seconds" build_client_drivers
step "building the broker" "10 min the first time, then under 2 min" build_debug
# The client tests mostly wait, so this takes no extra time.
java_log=$CARGO_TARGET_DIR/other-java.log
compile_other_java &> "$java_log" &
java_pid=$!
# The client scenarios share one cluster, so nextest's process per test does not suit them.
# The run stops at the first test binary that fails, so that the errors are at the end of the output.
step "running the client tests" "5 min" cargo_workspace test --test clients --test sign_in --test examples -- --skip jms::
step "running the AMQP clients" "2 min" cargo_workspace test --test clients -- --test-threads 2 jms::
wait $java_pid || fail "the Java code of the benchmarks or the extended suites does not compile:"$'\n'"$(cat "$java_log")"
echo "make compat passed in $SECONDS s"
