//! Finds the files of the repository for the tests of the documentation. `cli/tests/docs.rs` also
//! includes this module.

use std::fs;
use std::path::{Path, PathBuf};

/// The directories that contain build output or data instead of source files.
const IGNORED: [&str; 5] = ["target", "node_modules", "__pycache__", "data", "chaos-runs"];

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is in the repository")
}

/// Returns the sorted paths of all files with one of the `extensions`, except hidden ones.
pub fn files(extensions: &[&str]) -> Vec<PathBuf> {
    let mut pending = vec![root().to_owned()];
    let mut files = Vec::new();
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).expect("the directory is readable").flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            if name.starts_with('.') || IGNORED.contains(&name.as_str()) {
                continue;
            }
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(path);
            } else if name.rsplit_once('.').is_some_and(|(_, end)| extensions.contains(&end)) {
                files.push(path);
            }
        }
    }
    files.sort();
    files
}
