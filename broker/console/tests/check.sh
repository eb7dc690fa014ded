#!/usr/bin/env bash
# Runs check.py in a headless browser, and leaves screenshots in target/console.
#
#   PARTS="pages users"   runs only these parts

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/../../../scripts/common.sh"

scripts/setup.sh test node java browser
# The check creates 10,000 topics, which takes too long with a debug build.
build_release
out=$CARGO_TARGET_DIR/console
npm install --silent --no-save --prefix "$out" axe-core@4
export CLIENT_DRIVERS=$CARGO_TARGET_DIR/clients
for client in java classic-java jms; do
    DRIVER_OUT=$CLIENT_DRIVERS/$client chaos-tests/clients/driver.sh build $client
done
read -r -a parts <<< "${PARTS:-}"
/usr/bin/python3 broker/console/tests/check.py "$SERVER_BINARY" "$out/node_modules/axe-core/axe.min.js" "$out" "${parts[@]}"
