#!/usr/bin/env bash
# Type-checks the workspace for macOS, on any Linux machine. It compiles no C or C++
# code for that target, and links and runs nothing. It omits the feature `object-store`, whose
# cryptography library needs a cross-compiler even for that.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

target=aarch64-apple-darwin
directory=$CARGO_TARGET_DIR/platforms
rustup target add $target

# A table with the `links` name of a native library replaces its build script, which would need a cross-compiler.
ring_version=$(cargo pkgid --locked ring | sed 's/.*@//')
arguments=(--target "$target")
for library in "ring_core_${ring_version//./_}_" jemalloc z bzip2; do
    arguments+=(--config "target.$target.$library.rustc-link-lib=[]")
done

# The build script of RocksDB generates bindings from a header that needs only the compiler's own includes.
export ROCKSDB_LIB_DIR=$directory
BINDGEN_EXTRA_CLANG_ARGS="-ffreestanding -I$(cc -print-file-name=include)"
export BINDGEN_EXTRA_CLANG_ARGS

# libproc generates its bindings only on macOS, but includes a copy for docs.rs.
mkdir -p "$directory"
cat > "$directory/rustc-wrapper" << 'END'
#!/bin/sh
[ "$CARGO_PKG_NAME" != libproc ] || set -- "$@" --cfg docsrs
exec "$@"
END
chmod +x "$directory/rustc-wrapper"

RUSTC_WRAPPER=$directory/rustc-wrapper cargo_workspace check --keep-going --target-dir "$directory" "${arguments[@]}"
