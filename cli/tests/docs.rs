//! Checks that the files, functions, tests and link targets named in the documentation exist, that
//! the site lists every page, and that the translations match their originals.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../src/repository.rs"]
mod repository;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use repository::{files, root};

/// Each English page that has a Chinese translation, with that translation.
const TRANSLATIONS: [(&str, &str); 3] = [
    ("README.md", "README.zh-CN.md"),
    ("docs/getting-started.md", "docs/zh/getting-started.md"),
    ("docs/guides/migrate.md", "docs/zh/migrate.md"),
];

#[test]
fn every_file_named_in_the_documentation_exists() {
    let mut missing = Vec::new();
    for page in pages() {
        for quoted in code_spans(&page) {
            let path = quoted.split("::").next().unwrap_or_default();
            let exists = || root().join(path).is_file() || page.with_file_name(path).is_file();
            if path.contains('/') && path.ends_with(".rs") && !exists() {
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
    let page = root().join("broker/README.md");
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
    assert_last_column_names_tests(&fs::read_to_string(root().join("broker/README.md")).unwrap());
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
            if !resolves(&target, heading) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

/// Covers the paths in error messages, help texts, alerts and comments.
#[test]
fn every_page_named_in_the_source_code_exists() {
    let extensions = ["rs", "proto", "py", "js", "sh", "toml", "yml", "yaml", "json", "txt", "env"];
    let mut count = 0;
    let mut broken = Vec::new();
    for file in files(&extensions) {
        let text = fs::read_to_string(&file).unwrap();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#".contains(c));
        let is_page = |word: &&str| {
            ["docs/", "DESIGN.", "FORMATS."].iter().any(|start| word.starts_with(start))
                && word.contains(".md")
        };
        for word in words.filter(is_page) {
            let word = word.trim_end_matches('.');
            let (path, heading) = word.split_once('#').unwrap_or((word, ""));
            count += 1;
            if !resolves(&root().join(path), heading) {
                broken.push(format!("{}: {word}", file.display()));
            }
        }
    }
    assert!(broken.is_empty(), "missing pages or headings:\n{}", broken.join("\n"));
    assert!(count > 100, "only {count} paths were found: has the notation changed?");
}

#[test]
fn the_site_lists_every_page() {
    let docs = root().join("docs");
    let summary = fs::read_to_string(docs.join("SUMMARY.md")).unwrap();
    let listed: Vec<_> =
        links(&summary).chain(["SUMMARY.md"]).map(|link| docs.join(link)).collect();
    let mut missing = pages();
    missing.retain(|page| page.starts_with(&docs) && !listed.contains(page));
    assert!(missing.is_empty(), "add these pages to docs/SUMMARY.md: {missing:#?}");
}

#[test]
fn pages_for_users_contain_no_test_commands() {
    const MARKS: [&str; 8] = [
        "make test",
        "make compat",
        "make extended",
        "make chaos",
        "cargo test",
        "cargo nextest",
        "k8s-test.sh",
        ".rs::",
    ];
    let sections = ["getting-started.md", "concepts", "guides", "reference", "runbooks", "zh"];
    let sections = sections.map(|section| root().join("docs").join(section));
    let mut found = Vec::new();
    for page in pages().iter().filter(|page| sections.iter().any(|part| page.starts_with(part))) {
        let text = fs::read_to_string(page).unwrap();
        let marks = MARKS.iter().filter(|mark| text.contains(**mark));
        found.extend(marks.map(|mark| format!("{}: {mark}", page.display())));
    }
    assert!(found.is_empty(), "move these to docs/internals:\n{}", found.join("\n"));
}

#[test]
fn chinese_pages_match_their_originals() {
    let mut different = Vec::new();
    for (english, chinese) in TRANSLATIONS {
        for (page, other) in [(english, chinese), (chinese, english)] {
            let only = &untranslated(page) - &untranslated(other);
            different.extend(only.iter().map(|part| format!("only in {page}: {part}")));
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n"));
}

/// Returns the language-independent parts of a page: commands, names, links, numbers and the
/// heading count.
fn untranslated(page: &str) -> BTreeSet<String> {
    let page = root().join(page);
    let text = fs::read_to_string(&page).unwrap();
    let mut parts = BTreeSet::from_iter(code_spans(&page));
    let mut headings = 0;
    let mut is_fenced = false;
    let mut may_be_code = true;
    for line in text.lines() {
        let is_code = is_fenced || (may_be_code && line.starts_with("    "));
        if line.trim_start().starts_with("```") {
            is_fenced = !is_fenced;
        } else if is_code {
            // Comments are translated.
            let padded = format!(" {line}");
            let code = padded.split(" # ").next().and_then(|code| code.split(" // ").next());
            parts.insert(code.unwrap_or_default().trim().to_owned());
        } else if line.starts_with('#') {
            headings += 1;
        }
        may_be_code = is_code || line.is_empty();
    }
    let numbers = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    parts.extend(numbers.map(|number| number.trim_matches('.').to_owned()));
    parts.extend(links(&text).filter_map(|link| untranslated_link(&page, link)));
    parts.insert(format!("{headings} headings"));
    parts
}

/// Returns the target of a link on `page` in a form that is the same for a page and its
/// translation, or `None` for a link within the page.
fn untranslated_link(page: &Path, link: &str) -> Option<String> {
    let (path, heading) = link.split_once('#').unwrap_or((link, ""));
    if path.is_empty() {
        return None;
    }
    let Ok(target) = page.with_file_name(path).canonicalize() else { return Some(link.to_owned()) };
    let target = target.strip_prefix(root().canonicalize().unwrap()).unwrap().to_str().unwrap();
    let translated = TRANSLATIONS.iter().find(|pair| [pair.0, pair.1].contains(&target));
    Some(translated.map_or_else(|| format!("{target}#{heading}"), |pair| pair.0.to_owned()))
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0))
}

/// Returns whether `target` exists and, unless `anchor` is empty, has that heading.
fn resolves(target: &Path, anchor: &str) -> bool {
    target.exists() && (anchor.is_empty() || has_heading(target, anchor))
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
    files(&["md"])
}

/// Returns the inline code spans of `page`, skipping fenced code blocks.
fn code_spans(page: &Path) -> Vec<String> {
    let text = fs::read_to_string(page).unwrap();
    let mut in_block = false;
    let mut quoted = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_block = !in_block;
        } else if !in_block {
            quoted.extend(line.split('`').skip(1).step_by(2).map(str::to_owned));
        }
    }
    quoted
}
