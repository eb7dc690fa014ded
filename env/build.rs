//! Sets `cfg(shared_rocksdb)` and `SYSTEM_ROCKSDB_MAJOR` when `librocksdb-sys` links the system's shared library.

use std::env;
use std::path::Path;

fn main() {
    let [compile, lib_dir, link_static] = ["ROCKSDB_COMPILE", "ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"]
        .map(|name| {
            println!("cargo::rerun-if-env-changed={name}");
            env::var(name).ok()
        });
    // This mirrors the rule in the build script of `librocksdb-sys`.
    let bundled = compile.is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    println!("cargo::rustc-check-cfg=cfg(shared_rocksdb)");
    if let Some(directory) = lib_dir.filter(|_| !bundled && link_static.is_none()) {
        println!("cargo::rustc-cfg=shared_rocksdb");
        if let Some(major) = major_version(Path::new(&directory)) {
            println!("cargo::rustc-env=SYSTEM_ROCKSDB_MAJOR={major}");
        }
    }
}

/// Returns the first number in the name of the file to which the library's link leads.
fn major_version(directory: &Path) -> Option<u32> {
    let links = ["librocksdb.so", "librocksdb.dylib"].map(|name| directory.join(name));
    let library = links.iter().find_map(|link| link.canonicalize().ok())?;
    library.file_name()?.to_str()?.split('.').find_map(|part| part.parse().ok())
}
