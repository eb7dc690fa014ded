//! Sets `cfg(shared_rocksdb)` when `librocksdb-sys` links the system's shared library.

use std::env;

fn main() {
    let [compile, lib_dir, link_static] = ["ROCKSDB_COMPILE", "ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"]
        .map(|name| {
            println!("cargo::rerun-if-env-changed={name}");
            env::var(name).ok()
        });
    // This mirrors the rule in the build script of `librocksdb-sys`.
    let bundled = compile.is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    println!("cargo::rustc-check-cfg=cfg(shared_rocksdb)");
    if !bundled && lib_dir.is_some() && link_static.is_none() {
        println!("cargo::rustc-cfg=shared_rocksdb");
    }
}
