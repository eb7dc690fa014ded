//! The console, and the JSON API that it uses, on the HTTP port.
//!
//! ```text
//! browser, curl -> access (who, from where) -> api (JSON <-> protobuf) -> Admin: as on the admin port
//!                                                                      -> Console: `calls`
//! ```
//!
//! Each route of the API stands for a method of a gRPC service, so that both ports check, do and note the same. The pages
//! are plain files in `broker/console`, without a build step (docs/decisions/0020-console.md).
//!
//! Not here: metrics and probes (`http`).

mod access;
mod api;
mod calls;
mod figures;
mod openapi;
mod plot;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header;
use axum::middleware::Next;
use axum::middleware::from_fn;
use axum::middleware::map_response;
use axum::response::Response;
use axum::routing::get;
use raftmq_listener::Caller;
use raftmq_listener::Plaintext;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::access::Sessions;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) use self::api::fuzz;
use self::figures::Figures;
use crate::service::Service;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The pages: path, type, content.
const FILES: [(&str, &str, &str); 13] = [
    ("/", HTML, include_str!("../../console/index.html")),
    ("/console/style.css", CSS, include_str!("../../console/style.css")),
    ("/console/main.js", SCRIPT, include_str!("../../console/main.js")),
    ("/console/api.js", SCRIPT, include_str!("../../console/api.js")),
    ("/console/view.js", SCRIPT, include_str!("../../console/view.js")),
    ("/console/words.js", SCRIPT, include_str!("../../console/words.js")),
    ("/console/overview.js", SCRIPT, include_str!("../../console/overview.js")),
    ("/console/topics.js", SCRIPT, include_str!("../../console/topics.js")),
    ("/console/groups.js", SCRIPT, include_str!("../../console/groups.js")),
    ("/console/messages.js", SCRIPT, include_str!("../../console/messages.js")),
    ("/console/waiting.js", SCRIPT, include_str!("../../console/waiting.js")),
    ("/console/cluster.js", SCRIPT, include_str!("../../console/cluster.js")),
    ("/console/reference.js", SCRIPT, include_str!("../../console/reference.js")),
];

/// Nothing comes from other servers, runs inside the page, or shows it in a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// What all requests share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Console {
    service: Service,
    figures: Arc<Figures>,
    sessions: Arc<Sessions>,
}

impl Console {
    pub(crate) fn new(service: Service) -> Self {
        Self { service, figures: Arc::default(), sessions: Arc::default() }
    }

    /// Remembers what was, for figures that tell how things change; until `stop`.
    pub(crate) async fn remember(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.figures.remember(&self.service.node)).await;
    }

    /// Its pages and its API.
    pub(crate) fn router(self) -> Router {
        let needs_tls = self.service.node.config.plaintext == Some(Plaintext::Nobody);
        let mut router = api::router(self);
        for (path, kind, content) in FILES {
            router = router.route(path, get(([(header::CONTENT_TYPE, kind)], content)));
        }
        if needs_tls {
            router = router.layer(from_fn(only_with_tls));
        }
        router.layer(map_response(with_policy))
    }
}

/// Refuses pages too, so that no browser asks for a secret key that it would send in clear.
async fn only_with_tls(request: Request, next: Next) -> Response {
    let is_encrypted = request.extensions().get::<Caller>().is_some_and(|it| it.is_encrypted);
    if !is_encrypted {
        let text = "use https: without TLS this port only serves metrics and probes";
        return api::refusal(&Status::permission_denied(text));
    }
    next.run(request).await
}

async fn with_policy(mut response: Response) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Another version may answer at the same address tomorrow.
        (header::CACHE_CONTROL, "no-store"),
    ];
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sentence_of_the_pages_has_a_translation() {
        let words = include_str!("../../console/words.js");
        let mut count = 0;
        for (path, _, script) in FILES {
            for (at, begin) in script.match_indices("t('") {
                // Not the end of another name.
                if script[..at].ends_with(|before: char| before.is_alphanumeric()) {
                    continue;
                }
                let sentence = script[at + begin.len()..].split('\'').next().unwrap();
                assert!(words.contains(&format!("'{sentence}': '")), "{path}: {sentence}");
                count += 1;
            }
        }
        assert!(count > 200, "only {count} sentences");
    }

    #[test]
    fn pages_are_small() {
        let bytes: usize = FILES.iter().map(|(_, _, content)| content.len()).sum();
        assert!(bytes < 200 << 10, "{bytes} bytes, not even compressed");
    }

    #[test]
    fn browsers_load_all_scripts_at_once() {
        let (_, _, first) = FILES[0];
        for (path, kind, _) in FILES {
            let is_named = first.contains(&format!("href=\"{}\"", &path[1..]));
            assert!(kind != SCRIPT || is_named || path == "/console/main.js", "{path}");
        }
    }
}
