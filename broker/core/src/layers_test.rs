//! Enforces the module layering: a module may use only the modules listed after it in the table in
//! `lib.rs`.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the modules of the layer table, from top to bottom.
fn layers() -> Vec<&'static str> {
    let rows = include_str!("lib.rs").lines().filter_map(|line| line.strip_prefix("//! | "));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Returns the lines of a source file, excluding tests and comments.
fn code(source: &str) -> impl Iterator<Item = &str> {
    let lines = source.split("mod tests {").next().unwrap_or_default().lines();
    lines.filter(|line| !line.trim_start().starts_with("//"))
}

/// Returns the top-level modules that `source` references through `crate::` paths.
fn used_modules(source: &str) -> impl Iterator<Item = &str> {
    let names = code(source).flat_map(|line| line.split("crate::").skip(1));
    names.filter_map(|name| name.split(|c: char| !c.is_alphanumeric() && c != '_').next())
}

#[test]
fn modules_depend_only_on_lower_layers() {
    let (layers, root) = (layers(), Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let position = |module: &str| layers.iter().position(|layer| *layer == module);
    let mut violations = Vec::new();
    for path in files(&root) {
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        let module = name.split(['/', '.']).next().unwrap();
        if module == "lib" || module.ends_with("_test") {
            continue;
        }
        assert!(position(module).is_some(), "module {module} is missing from the table in lib.rs");
        let source = fs::read_to_string(&path).unwrap();
        let above = used_modules(&source)
            .filter(|dependency| *dependency != module && position(dependency) <= position(module));
        violations.extend(above.map(|dependency| format!("{name} uses {dependency}")));
    }
    assert!(violations.is_empty(), "layering violations:\n{}", violations.join("\n"));
}
