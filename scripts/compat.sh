#!/usr/bin/env bash
# `make compat`: runs the official RocketMQ clients of every language, the AMQP clients and the examples against real brokers.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
step "building the client drivers" "5 min the first time, then seconds" build_client_drivers
step "building the broker" "10 min the first time, then under 2 min" build_debug
# The client scenarios share one cluster, so nextest's process per test does not suit them.
# The run stops at the first test binary that fails, so that the errors are at the end of the output.
step "running the client tests" "5 min" cargo_workspace test --test clients --test sign_in --test examples -- --skip jms::
step "running the AMQP clients" "2 min" cargo_workspace test --test clients -- --test-threads 2 jms::
echo "make compat passed in $SECONDS s"
