#!/usr/bin/env bash
# `make console`: runs load_pages.py in a headless browser with the debug binary, or with SERVER_BINARY if that is set.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../../scripts/common.sh"

scripts/setup.sh test browser
[ -n "${SERVER_BINARY:-}" ] || step "building the broker" "seconds after \`make test\`" build_debug
step "loading the pages" "30 s" /usr/bin/python3 broker/console/tests/load_pages.py \
    "${SERVER_BINARY:-$CARGO_TARGET_DIR/debug/raftmq}" "$CARGO_TARGET_DIR/console/pages"
