#!/usr/bin/env bash
# `make docs`: builds the documentation site into target/site, and checks its links and anchors.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

scripts/setup.sh python mdbook lychee
site=$CARGO_TARGET_DIR/site
mdbook build docs
lychee --offline --include-fragments --no-progress --root-dir "$site" --index-files index.html "$site/**/*.html"
echo "To read the site, open target/site/index.html in a browser."
