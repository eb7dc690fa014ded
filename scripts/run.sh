#!/usr/bin/env bash
# `make run`: builds the release binary and starts a name server and three brokers.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

unset SERVER_BINARY
step "installing missing build tools" "1 min the first time" scripts/setup.sh build
step "compiling the release binary" "8 to 18 min the first time, then seconds" build_release
echo "==> starting a name server and three brokers, with their data in ./data (usually 2 s)"
exec "$SERVER_BINARY" dev --data-dir ./data
