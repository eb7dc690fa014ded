//! Recompiles the crate when `assets/` gains a file. The compiler tracks only the files that it has embedded.

fn main() {
    println!("cargo::rerun-if-changed=assets");
}
