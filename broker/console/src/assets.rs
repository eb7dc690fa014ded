//! The pages of the console: the files of `assets/`, which are embedded in the binary.

use axum::http::header;
use axum::response::Html;
use bytes::Bytes;
use rust_embed::Embed;

use crate::{Console, HttpRoute};

const INDEX: &str = "index.html";
/// The runbook to which each problem links.
const RUNBOOK: &str = include_str!("../../../docs/runbooks/problems.md");

#[derive(Embed)]
#[folder = "assets"]
struct Assets;

/// Returns the routes of the index page, the other files and the runbook.
pub(crate) fn routes() -> Vec<HttpRoute<Console>> {
    let mut routes = vec![
        HttpRoute::new("GET", "/", Html(Bytes::from(index_page()))),
        HttpRoute::new("GET", "/console/problems.md", RUNBOOK),
    ];
    for name in Assets::iter().filter(|name| name != INDEX) {
        let file = Assets::get(&name).expect("a listed file is embedded");
        let content_type = [(header::CONTENT_TYPE, file.metadata.mimetype().to_owned())];
        let response = (content_type, Bytes::from_owner(file.data));
        routes.push(HttpRoute::new("GET", &format!("/console/{name}"), response));
    }
    routes
}

/// Returns the index page with a preload link for each script. Without these links, the browser
/// would need one round trip for each level of imports. The Chinese files have no links, because
/// only the Chinese UI loads them.
fn index_page() -> String {
    let links: String = Assets::iter()
        .filter(|name| name.ends_with(".js") && !is_chinese(name))
        .map(|name| format!(r#"<link rel="modulepreload" href="console/{name}">"#))
        .collect();
    text(INDEX).replace("<!-- preload links -->", &links)
}

fn is_chinese(name: &str) -> bool {
    name.starts_with("zh")
}

fn text(name: &str) -> String {
    let file = Assets::get(name).expect("the file is embedded");
    String::from_utf8_lossy(&file.data).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_text_of_the_pages_has_a_translation() {
        let chinese = Assets::iter().filter(|name| name.starts_with("zh"));
        let chinese: String = chinese.map(|name| text(&name)).collect();
        let mut count = 0;
        for name in Assets::iter() {
            let script = text(&name);
            for (at, begin) in script.match_indices("t(") {
                // Skip other function names that end in `t`.
                if script[..at].ends_with(|before: char| before.is_alphanumeric()) {
                    continue;
                }
                // The formatter moves a long text to the next line.
                let argument = script[at + begin.len()..].trim_start();
                let Some(quoted) = argument.strip_prefix('\'') else { continue };
                let text = quoted.split('\'').next().unwrap();
                assert!(chinese.contains(&format!("'{text}': '")), "{name}: {text}");
                count += 1;
            }
        }
        assert!(count > 200, "only {count} texts");
    }

    fn total_bytes(is_counted: impl Fn(&str) -> bool) -> usize {
        Assets::iter().filter(|name| is_counted(name)).map(|name| text(&name).len()).sum()
    }

    #[test]
    fn pages_total_less_than_448_kib() {
        let bytes = total_bytes(|name| !is_chinese(name));
        assert!(bytes < 448 << 10, "{bytes} bytes, uncompressed");
    }

    #[test]
    fn chinese_files_total_less_than_288_kib() {
        let bytes = total_bytes(is_chinese);
        assert!(bytes < 288 << 10, "{bytes} bytes, uncompressed");
    }

    #[test]
    fn index_page_preloads_all_scripts_but_the_chinese_ones() {
        let index = index_page();
        for file in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/assets")).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            let link = format!(r#"<link rel="modulepreload" href="console/{name}">"#);
            let is_preloaded = name.ends_with(".js") && !name.starts_with("zh");
            assert_eq!(index.contains(&link), is_preloaded, "{name}");
        }
    }
}
