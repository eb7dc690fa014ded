#!/usr/bin/env bash
# Runs screenshots.py, which leaves its screenshots in target/console/screenshots.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../../scripts/common.sh"

scripts/setup.sh test browser
build_release
/usr/bin/python3 broker/console/tests/screenshots.py "$SERVER_BINARY" "$CARGO_TARGET_DIR/console/screenshots"
