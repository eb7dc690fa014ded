#!/usr/bin/env bash
# release.sh: builds the release archives in target/release-VERSION, with checksums and a CycloneDX
# SBOM. It builds for x86-64 and arm64, and skips an architecture whose toolchain is missing.
# docs/guides/upgrade.md describes the release procedure.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() { echo "release.sh: $*" >&2; exit 1; }
version=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
grep -q "^## $version (20" CHANGELOG.md || fail "CHANGELOG.md has no section \"## $version (DATE)\""
[ -f "broker/state/tests/released/$version.tar.gz" ] || fail "missing test data broker/state/tests/released/$version.tar.gz; see docs/guides/upgrade.md"
[ -z "$(git status --porcelain)" ] || fail "the working tree has uncommitted changes"

# Exported because sbom.py also reads it.
export FEATURES=object-store
out=$PWD/target/release-$version
rm -rf "$out"
mkdir -p "$out"

for machine in x86_64 aarch64; do
    target=$machine-unknown-linux-gnu
    if [ ! -d "$(rustc --print target-libdir --target "$target")" ] \
        || ! command -v "$machine-linux-gnu-g++" > /dev/null; then
        echo "skipping $machine: it needs \`rustup target add $target\`, and Debian's" \
            "C++ compiler for that architecture" >&2
        continue
    fi
    linker=CARGO_TARGET_$(tr a-z- A-Z_ <<< "$target")_LINKER
    env "$linker=$machine-linux-gnu-gcc" ROCKSDB_COMPILE=1 \
        cargo build --profile dist --locked --package raftmq --features "$FEATURES" --target "$target"
    name=raftmq-$version-$machine
    mkdir "$out/$name"
    cp "${CARGO_TARGET_DIR:-target}/$target/dist/raftmq" "$out/$name/"
    cp -r README.md README.zh-CN.md LICENSE CHANGELOG.md SECURITY.md docs "$out/$name/"
    tar --create --gzip --owner=0 --group=0 --directory "$out" --file "$out/$name.tar.gz" "$name"
    rm -r "${out:?}/$name"
done
compgen -G "$out/*.tar.gz" > /dev/null || fail "no archive was built"

deploy/sbom.py "$out/raftmq-$version.cdx.json"
cd "$out"
sha256sum -- * > SHA256SUMS
cat SHA256SUMS
