# Shared by the scripts behind the Makefile. Source it; it changes to the root of the repository.
# It must work with Bash 3.2, which macOS ships.
# shellcheck shell=bash

set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Checkouts must not share a target directory: Cargo would confuse their workspace crates.
export CARGO_TARGET_DIR=$PWD/target
# Panics still print a backtrace. The harness creates thousands of errors while brokers are down.
export RUST_LIB_BACKTRACE=0
# Tools that no system package provides. scripts/setup.sh installs them here.
TOOLS=${XDG_CACHE_HOME:-$HOME/.cache}/raftmq/tools
export PATH=$TOOLS/bin:$PATH
# shellcheck disable=SC2034 # The scripts that run linters add this to PATH.
LINTER_PATH=$TOOLS/python-linters/bin:$TOOLS/node-linters/node_modules/.bin
# The released binaries run with this version of glibc, which is that of RHEL 7, or a later one.
OLDEST_GLIBC=2.17

fail() {
    echo "error: $*" >&2
    exit 1
}

# step NAME USUAL COMMAND...: runs the command. Prints its USUAL duration on two cores before, and
# its actual duration afterwards.
step() {
    local name=$1 usual=$2 start=$SECONDS
    shift 2
    echo "==> $name (on two cores, usually $usual)"
    "$@"
    echo "<== $name: $((SECONDS - start)) s"
}

workspace_version() {
    sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml
}

# debian_architecture MACHINE: prints the name that Debian and container images use for x86_64 or aarch64.
debian_architecture() {
    case $1 in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) fail "there is no release for the machine \"$1\", only for x86_64 and aarch64" ;;
    esac
}

# cargo_workspace SUBCOMMAND ARGUMENT...: always selects the whole workspace. Any other selection
# enables other features in the dependencies, so Cargo would compile them a second time.
cargo_workspace() {
    cargo "$1" --locked --workspace "${@:2}"
}

# Builds target/debug/raftmq and target/debug/chaos. Selecting a test gives the dependencies the
# features that they have in `cargo test`.
build_debug() {
    cargo_workspace build --bins --test docs
}

# Builds the release binary, and makes the test harness start it instead of
# the debug binary. If SERVER_BINARY already names a binary, such as a release candidate, nothing is built.
build_release() {
    [ -z "${SERVER_BINARY:-}" ] || return 0
    cargo build --locked --release --package raftmq
    export SERVER_BINARY=$CARGO_TARGET_DIR/release/raftmq
}

# build_dist MACHINE: builds the binary that is released for x86_64 or aarch64, with LTO, the bundled RocksDB and object
# storage. Zig links its own C++ library statically, and limits the binary to the symbols of $OLDEST_GLIBC.
build_dist() {
    ROCKSDB_COMPILE=1 scripts/setup.sh build zigbuild
    rustup target add "$1-unknown-linux-gnu"
    # Zig cannot strip debug information without the symbols, which backtraces need. -g0 therefore omits most of it.
    # The binary contains no date, but Cargo would compile it again for each value of SOURCE_DATE_EPOCH.
    env --unset SOURCE_DATE_EPOCH PATH="$TOOLS/zigbuild/bin:$PATH" ROCKSDB_COMPILE=1 CFLAGS=-g0 CXXFLAGS=-g0 \
        cargo zigbuild --profile dist --locked --package raftmq --features object-store \
        --target "$1-unknown-linux-gnu.$OLDEST_GLIBC" --config 'profile.dist.package.raftmq.strip="none"'
}

# dist_binary MACHINE: prints the path of the binary that `build_dist` builds.
dist_binary() {
    echo "$CARGO_TARGET_DIR/$1-unknown-linux-gnu/dist/raftmq"
}

# create_patched_copy PATCH COPY REMEDY: copies the source to the directory COPY, and applies PATCH there.
# The copy is a Git repository whose index holds the unpatched source.
create_patched_copy() {
    local patch=$1 copy=$2 remedy=$3 status=0 file
    rm -rf "$copy.new"
    mkdir -p "$copy.new" "$copy"
    git ls-files -z --cached --others --exclude-standard \
        | tar --create --format=posix --null --ignore-failed-read --files-from=- \
        | tar --extract --directory="$copy.new"
    git -C "$copy.new" init --quiet
    git -C "$copy.new" add --all
    git -C "$copy.new" apply --quiet --reject "$patch" || status=$?
    # Unchanged files keep their modification time, so that Cargo rebuilds only what changed.
    if [ -d "$copy/target" ]; then
        (cd "$copy.new" && git ls-files --cached --others) | while read -r file; do
            if [ -f "$copy/$file" ] && cmp -s "$copy.new/$file" "$copy/$file"; then
                touch --reference="$copy/$file" "$copy.new/$file"
            else
                touch --no-dereference "$copy.new/$file"
            fi
        done
        mv "$copy/target" "$copy.new/"
    elif [ -d "$CARGO_TARGET_DIR/debug/build" ]; then
        mkdir "$copy.new/target"
        (cd "$CARGO_TARGET_DIR" && tar --create --format=posix --exclude='debug/build/raftmq*' debug/build) \
            | tar --extract --directory="$copy.new/target"
    fi
    rm -rf "$copy"
    mv "$copy.new" "$copy"
    [ $status -eq 0 ] || fail "$patch does not apply; $remedy"
}

# Installs the toolchains of the official clients and builds a driver for each of them.
# Most builds use one core or wait for downloads, so two run at a time.
build_client_drivers() {
    scripts/setup.sh java go node python
    basename --multiple chaos-tests/clients/*/ \
        | xargs -P 2 -I {} env "DRIVER_OUT=$CARGO_TARGET_DIR/clients/{}" chaos-tests/clients/driver.sh build {}
}

# In-process brokers of many tests need more file descriptors than the usual soft limit.
raise_descriptor_limit() {
    ulimit -Sn "$(ulimit -Hn)"
}

# list_cases FILE: prints the `case` labels of a script that end in a `##` comment.
list_cases() {
    awk -F '\\) ## ' '/^ *[][a-z0-9-]+\) ## / { sub(/^ */, "", $1); printf "  %-21s %s\n", $1, $2 }' "$1"
}
