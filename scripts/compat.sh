#!/usr/bin/env bash
# `make compat`: runs the official RocketMQ clients of every language, and the examples, against real brokers.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

scripts/setup.sh test
step "client drivers" build_client_drivers
step build build_debug
# The client scenarios share one cluster, so nextest's process per test does not suit them.
# The run stops at the first test binary that fails, so that the errors are at the end of the output.
step "client tests" cargo_workspace test --test clients --test sign_in --test examples
echo "make compat passed in $SECONDS s"
