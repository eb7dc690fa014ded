//! Checks that the files, functions, tests and link targets named in the documentation exist.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

#[test]
fn every_file_named_in_the_documentation_exists() {
    let mut missing = Vec::new();
    for page in pages() {
        for quoted in code_spans(&page) {
            let path = quoted.split("::").next().unwrap_or_default();
            if path.contains('/') && path.ends_with(".rs") && !root().join(path).is_file() {
                missing.push(format!("{}: {path}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "missing files:\n{}", missing.join("\n"));
}

#[test]
fn every_test_target_named_in_the_documentation_exists() {
    let parents = [root().to_owned(), root().join("broker")];
    let entries = parents.iter().flat_map(|parent| fs::read_dir(parent).unwrap());
    let crates: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    let exists = |name: &str| {
        let files = [format!("tests/{name}.rs"), format!("tests/{name}/main.rs")];
        crates.iter().any(|directory| files.iter().any(|file| directory.join(file).is_file()))
    };
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        for rest in text.split("--test ").skip(1) {
            let name = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap();
            assert!(exists(name), "{}: test target {name} does not exist", page.display());
        }
    }
}

#[test]
fn every_function_and_test_named_in_the_message_path_exists() {
    let page = root().join("docs/internals/message-path.md");
    let named: BTreeSet<(String, String)> = code_spans(&page)
        .iter()
        .filter_map(|quoted| quoted.split_once("::"))
        .map(|(path, name)| (path.to_owned(), name.to_owned()))
        .collect();
    assert!(named.len() > 30, "only {} names were found: has the notation changed?", named.len());
    let missing: Vec<_> = named
        .into_iter()
        .filter(|(path, name)| !defines(path, name))
        .map(|(path, name)| format!("{path}::{name}"))
        .collect();
    assert!(missing.is_empty(), "missing functions or tests:\n{}", missing.join("\n"));
}

#[test]
fn the_last_column_of_the_message_path_names_tests() {
    assert_last_column_names_tests(
        &fs::read_to_string(root().join("docs/internals/message-path.md")).unwrap(),
    );
}

#[test]
fn every_security_claim_names_a_test() {
    let text = fs::read_to_string(root().join("SECURITY.md")).unwrap();
    let (_, claims) = text.split_once("| claim | tests |\n|---|---|\n").unwrap();
    let (claims, _) = claims.split_once("\n\n").unwrap();
    assert!(claims.lines().all(|claim| claim.ends_with("` |")), "a claim has no test");
    assert_last_column_names_tests(claims);
}

fn assert_last_column_names_tests(text: &str) {
    let cells = text.lines().filter_map(|line| line.strip_suffix('|')?.rsplit('|').next());
    let non_tests: Vec<_> = cells
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .filter(|named| !named.split_once("::").is_some_and(|(path, name)| is_test(path, name)))
        .collect();
    assert!(non_tests.is_empty(), "these names are not tests:\n{}", non_tests.join("\n"));
}

#[test]
fn every_link_resolves_to_a_file_and_heading() {
    let mut broken = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).unwrap();
        for link in links(&text).filter(|link| !link.contains("://")) {
            let (path, heading) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => page.clone(),
                _ => page.parent().unwrap().join(path),
            };
            if !target.exists() || !(heading.is_empty() || has_heading(&target, heading)) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn chinese_readme_matches_the_english_readme() {
    let (english, chinese) = (untranslated("README.md"), untranslated("README.zh-CN.md"));
    let different: Vec<_> = english.symmetric_difference(&chinese).map(String::as_str).collect();
    assert!(different.is_empty(), "present in only one README:\n{}", different.join("\n"));
}

/// Returns the language-independent parts of a page: commands, names, links, numbers and the
/// heading count.
fn untranslated(page: &str) -> BTreeSet<String> {
    let page = root().join(page);
    let text = fs::read_to_string(&page).unwrap();
    let code = text.split("```").skip(1).step_by(2).flat_map(str::lines);
    let commands = code.map(|line| line.split("  #").next().unwrap_or_default().trim_end());
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    let headings = text.lines().filter(|line| line.starts_with('#')).count();
    commands
        .chain(links(&text).filter(|link| !link.starts_with("README") && !link.starts_with('#')))
        .chain(numbers.map(|number| number.trim_matches('.')))
        .map(str::to_owned)
        .chain(code_spans(&page))
        .chain([format!("{headings} headings")])
        .collect()
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// Returns whether `page` has a heading with this anchor, derived by GitHub's rules.
fn has_heading(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap();
    text.lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "") == anchor
    })
}

/// Returns whether the file at `path` defines a function called `name`.
fn defines(path: &str, name: &str) -> bool {
    let Ok(source) = fs::read_to_string(root().join(path)) else { return false };
    ["(", "<"].iter().any(|next| source.contains(&format!("fn {name}{next}")))
}

/// Returns whether the file at `path` defines a function called `name` with a test attribute on the
/// preceding line.
fn is_test(path: &str, name: &str) -> bool {
    let Ok(source) = fs::read_to_string(root().join(path)) else { return false };
    let lines: Vec<&str> = source.lines().map(str::trim).collect();
    lines.windows(2).any(|pair| {
        let attribute = pair[0].starts_with("#[test]") || pair[0].starts_with("#[tokio::test");
        attribute && pair[1].contains(&format!("fn {name}("))
    })
}

fn pages() -> Vec<PathBuf> {
    let names = [
        "ARCHITECTURE.md",
        "CONTRIBUTING.md",
        "README.md",
        "README.zh-CN.md",
        "SECURITY.md",
        "deploy/README.md",
        "grafana/README.md",
    ];
    let mut pages = Vec::from(names.map(|name| root().join(name)));
    for directory in ["docs", "docs/decisions"] {
        let entries = fs::read_dir(root().join(directory)).unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        pages.extend(
            paths.filter(|path| path.extension().is_some_and(|extension| extension == "md")),
        );
    }
    pages
}

/// Returns the inline code spans of `page`, skipping fenced code blocks.
fn code_spans(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).unwrap();
    let mut in_block = false;
    let mut quoted = Vec::new();
    for line in text.lines() {
        if line.starts_with("```") {
            in_block = !in_block;
        } else if !in_block {
            quoted.extend(line.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    quoted
}

/// Returns the root directory of the repository.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}
