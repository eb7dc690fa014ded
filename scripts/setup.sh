#!/usr/bin/env bash
# setup.sh REQUIREMENT...: installs the requirements that are missing, with apt-get, dnf or brew.
# It prints each install command before it runs it, and is silent when nothing is missing.
#
#   build    a C++ compiler, libclang and RocksDB. Without root or with ROCKSDB_COMPILE=1, it installs
#            no RocksDB, and Cargo compiles the bundled one.
#   test     `build`, Clippy, rustfmt, and the base utilities that the tests call
#   others   see `require` below

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

# The oldest RocksDB that has the C functions we call, as major * 100 + minor.
ROCKSDB_MIN=708
# From this version on, Go downloads the toolchain that go.mod requires.
GO_MIN=121
packages=()

has() {
    local program
    for program in "$@"; do
        PATH=$PATH:/usr/sbin:/sbin command -v "$program" > /dev/null || return 1
    done
}

# Converts the first "major.minor" of the input to major * 100 + minor; 0 if there is none.
version_number() {
    awk 'match($0, /[0-9]+\.[0-9]+/) { split(substr($0, RSTART, RLENGTH), v, "."); exit }
        END { print v[1] * 100 + v[2] }'
}

if [ "$(uname -s)" = Darwin ]; then
    manager=brew
elif has apt-get; then
    manager=apt-get
elif has dnf; then
    manager=dnf
else
    manager=
fi

# add APT DNF [BREW]: adds the space-separated packages of this system's package manager.
add() {
    local names
    case $manager in
    apt-get) names=$1 ;;
    dnf) names=$2 ;;
    brew) names=${3:?"$1 is only needed by tests, which run on Linux only"} ;;
    *) fail "found neither apt-get nor dnf; install your system's equivalent of: $1" ;;
    esac
    read -r -a names <<< "$names"
    packages+=("${names[@]}")
}

run() {
    echo "+ $*"
    "$@"
}

# Returns whether this user can install packages. sudo may ask for a password.
can_install() {
    case $manager in
    "") return 1 ;;
    brew) has brew ;;
    *) [ "$(id -u)" -eq 0 ] || { has sudo && sudo true; } ;;
    esac
}

install_packages() {
    [ ${#packages[@]} -gt 0 ] || return 0
    can_install || fail "cannot install the missing packages; ask an administrator to run: $manager install ${packages[*]}"
    local root=(env)
    [ "$(id -u)" -eq 0 ] || root=(sudo env)
    case $manager in
    apt-get)
        run "${root[@]}" apt-get update -qq
        run "${root[@]}" DEBIAN_FRONTEND=noninteractive \
            apt-get install -y -qq --no-install-recommends "${packages[@]}"
        ;;
    dnf) run "${root[@]}" dnf install -y "${packages[@]}" ;;
    brew) run brew install "${packages[@]}" ;;
    esac
    packages=()
}

# from_conda PROGRAM PACKAGE: installs a tool from conda-forge. Fails if micromamba is missing.
from_conda() {
    has micromamba || return 1
    run micromamba create --quiet --yes --prefix "$TOOLS/$1" --channel conda-forge "$2" || return 1
    mkdir -p "$TOOLS/bin"
    ln -sf "$TOOLS/$1/bin/$1" "$TOOLS/bin/$1"
    hash -r
}

# conda_tool PROGRAM PACKAGE: requires a tool that Debian and Fedora do not both package.
conda_tool() {
    has "$1" || from_conda "$1" "$2" \
        || fail "$1 is missing; install it, or install micromamba so that this script can"
}

cargo_tool() {
    run cargo install --quiet --locked --root "$TOOLS" --target-dir "$CARGO_TARGET_DIR/tools" "$1"
}

require_rust() {
    local wanted
    wanted=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    has cargo || fail "Rust is missing; install Rust $wanted or later from https://rustup.rs"
    [ "$(rustc --version | version_number)" -ge "$(version_number <<< "$wanted")" ] \
        || fail "$(rustc --version) is older than Rust $wanted; run: rustup update"
}

has_go() {
    has go && [ "$(go version | version_number)" -ge $GO_MIN ]
}

has_libclang() {
    local pattern
    for pattern in "${LIBCLANG_PATH:-/usr/lib64}/libclang.so*" '/usr/lib/libclang.so*' \
        '/usr/lib/llvm-*/lib/libclang.so'; do
        compgen -G "$pattern" > /dev/null && return
    done
    return 1
}

# Prints the directory of the system's RocksDB library, if there is one.
rocksdb_directory() {
    local library
    if [ "$manager" = brew ]; then
        library=$(brew --prefix rocksdb 2> /dev/null)/lib/librocksdb.dylib
    else
        library=$(c++ -print-file-name=librocksdb.so 2> /dev/null)
    fi
    [[ $library = /* && -e $library ]] && (cd "$(dirname "$library")" && pwd -P)
}

# Records a usable system RocksDB in .cargo/local.toml, so that plain Cargo commands link it, too.
configure_rocksdb() {
    local directory version
    if directory=$(rocksdb_directory); then
        # The versioned name of the library, such as librocksdb.so.7.8 or librocksdb.10.4.2.dylib.
        version=$(cd "$directory" && printf '%s\n' librocksdb.* | version_number)
        if [ "$version" -ge $ROCKSDB_MIN ]; then
            printf '# Written by scripts/setup.sh.\n[env]\nROCKSDB_LIB_DIR = "%s"\n' "$directory" \
                > ".cargo/local.toml.$$"
            # A concurrent Cargo command must never read an empty file.
            mv ".cargo/local.toml.$$" .cargo/local.toml
            return
        fi
    fi
    echo "No system RocksDB 7.8 or later was found. The first build compiles the bundled one."
    rm -f .cargo/local.toml
}

require() {
    case $1 in
    build)
        require_rust
        if [ "$manager" = brew ]; then
            # The Command Line Tools contain the compiler and libclang.
            xcode-select --print-path > /dev/null || {
                run xcode-select --install
                fail "the Command Line Tools are being installed; run this command again afterwards"
            }
        else
            has c++ make || add "g++ make" "gcc-c++ make"
            has_libclang || add libclang-dev clang-devel
        fi
        if [ "${ROCKSDB_COMPILE:-}" != 1 ]; then
            if ! rocksdb_directory > /dev/null && can_install; then
                add librocksdb-dev rocksdb-devel rocksdb
            fi
            install_packages
            configure_rocksdb
        fi
        ;;
    test)
        [ "$(uname -s)" = Linux ] || fail "the tests need Linux; on this system only \`make run\` works"
        type -P kill > /dev/null || add procps util-linux
        has prlimit losetup || add "util-linux mount" util-linux
        has mkfs.ext4 || add e2fsprogs e2fsprogs
        has git || add git git
        require build
        { cargo clippy --version && cargo fmt --version; } &> /dev/null \
            || run rustup component add clippy rustfmt
        ;;
    java)
        has javac mvn || add "default-jdk-headless maven" "java-devel maven"
        install_packages
        [ "$(javac -version 2>&1 | version_number)" -ge 1700 ] \
            || fail "$(javac -version 2>&1) is older than Java 17; put a newer JDK first in PATH"
        ;;
    namespaces) has ip nft || add "iproute2 nftables" "iproute nftables" ;;
    node) has node npm || add "nodejs npm" "nodejs npm" ;;
    python)
        # pip compiles the AMQP client, which needs the headers.
        { python3 -c 'import ensurepip' 2> /dev/null && has python3-config; } \
            || add "python3 python3-venv python3-dev" "python3 python3-devel"
        ;;
    go)
        has_go || from_conda go go-nocgo || add golang-go golang
        install_packages
        has_go || fail "$(go version) is older than Go 1.21; put a newer Go first in PATH," \
            "or install micromamba so that this script can"
        ;;
    prometheus) has prometheus promtool || add prometheus prometheus ;;
    browser)
        { has chromedriver && /usr/bin/python3 -c 'import selenium'; } 2> /dev/null \
            || add "chromium chromium-driver python3-selenium fonts-inter fonts-jetbrains-mono fonts-noto-cjk" \
                "chromium chromedriver python3-selenium rsms-inter-fonts jetbrains-mono-fonts google-noto-sans-cjk-fonts"
        ;;
    release)
        [ "$manager" = apt-get ] || fail "\`make release\` needs Debian or Ubuntu; see docs/guides/install.md"
        has readelf git jq python3 skopeo umoci mmdebstrap qemu-aarch64 \
            || add "binutils git jq python3 skopeo umoci mmdebstrap qemu-user" ""
        [ -f /usr/share/keyrings/debian-archive-keyring.gpg ] || add debian-archive-keyring ""
        [ -d /usr/share/ca-certificates/mozilla ] || add ca-certificates ""
        ;;
    package-test)
        require release
        require publish
        has debootstrap systemd-nspawn lintian pgrep docker-registry openssl \
            || add "debootstrap systemd-container lintian procps docker-registry openssl" ""
        require prometheus
        conda_tool docker-compose docker-compose
        ;;
    publish)
        has buildah || add buildah buildah
        require helm
        ;;
    old-glibc)
        [ -d "$TOOLS/old-glibc" ] || run micromamba create --quiet --yes --prefix "$TOOLS/old-glibc" \
            --channel conda-forge sysroot_linux-{64,aarch64}=$OLDEST_GLIBC
        ;;
    zigbuild)
        require python
        install_packages
        [ -x "$TOOLS/zigbuild/bin/pip" ] || run python3 -m venv "$TOOLS/zigbuild"
        "$TOOLS/zigbuild/bin/pip" install --quiet --disable-pip-version-check cargo-zigbuild==0.25.1 ziglang==0.15.2
        ;;
    shellcheck) has shellcheck || add shellcheck ShellCheck ;;
    actionlint) conda_tool actionlint actionlint ;;
    helm) conda_tool helm kubernetes-helm ;;
    minio) conda_tool minio minio-server ;;
    nextest)
        has cargo-nextest || from_conda cargo-nextest cargo-nextest \
            || echo "nextest is not installed, so the tests run with the slower \`cargo test\`."
        ;;
    cargo-deny) has cargo-deny || from_conda cargo-deny cargo-deny || cargo_tool cargo-deny@0.20.2 ;;
    mdbook) has mdbook || from_conda mdbook mdbook=0.5 || cargo_tool mdbook@0.5.2 ;;
    lychee) has lychee || from_conda lychee lychee=0.23 || cargo_tool lychee@0.23.0 ;;
    cargo-fuzz) has cargo-fuzz || cargo_tool cargo-fuzz@0.13.1 ;;
    *) fail "unknown requirement \"$1\"; see \`require\` in scripts/setup.sh" ;;
    esac
}

for requirement in "${@:-build}"; do
    require "$requirement"
done
install_packages
