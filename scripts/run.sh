#!/usr/bin/env bash
# `make run`: builds the release binary and starts a name server and three brokers.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

scripts/setup.sh build
unset RAFTMQ_BIN
build_release
exec "$RAFTMQ_BIN" dev --data-dir ./data
