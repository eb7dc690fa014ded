//! The web console and its JSON API, served on the HTTP port.
//!
//! ```text
//! HTTP request -> access (authentication) -> api (JSON <-> protobuf) -> Admin service
//!                                                                    -> Console service
//! ```
//!
//! [`Console`] holds the shared state and builds the router. Each API route maps to a gRPC method
//! that is called in process, so the HTTP and admin ports share validation, authorization and audit
//! logging.
//!
//! - `access` authenticates requests and manages browser sessions, and `proxy` reads the headers of a sign-in proxy.
//! - `routes` maps each route to its gRPC method and permission.
//! - `api` transcodes between JSON and protobuf, and `error` builds error responses.
//! - `handlers` implements the `Console` service, which exists only on the HTTP port. It
//!   authorizes each request, and takes the numbers from [`raftmq_admin::statistics`].
//! - `health` derives the topology and the problems of the overview.
//! - `openapi` generates the OpenAPI document from the routes.
//! - `assets` serves the pages, which are static files without a build step
//!   (`DESIGN.md#console`).
//!
//! `raftmq-broker` serves metrics and probes on the same port.
//!
//! Handlers run on the Tokio runtime, and move state scans and JSON encoding to the blocking thread pool.

mod access;
mod api;
mod assets;
mod error;
mod handlers;
mod health;
mod openapi;
mod proxy;
mod routes;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::Response;
use raftmq_transport::{ConnectionInfo, Plaintext, is_loopback};
use tonic::Status;

pub use self::access::is_local;
#[cfg(feature = "fuzzing")]
pub use self::api::fuzz;
pub use self::routes::HttpRoute;
use raftmq_core::service::Service;

/// The content security policy. It forbids third-party resources, inline scripts and framing.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
                      connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'";

/// The state shared by all console requests. Cheap to clone.
#[derive(Clone)]
pub struct Console {
    service: Service,
}

impl Console {
    /// Creates a console. Requests are executed through `service`.
    pub fn new(service: Service) -> Self {
        Self { service }
    }

    /// Returns the table of the console's routes: the API and the pages.
    pub fn routes() -> Vec<HttpRoute<Self>> {
        let mut routes = api::routes();
        routes.extend(assets::routes());
        routes
    }

    /// Returns the router of the HTTP port: the pages, the API and the `public` routes, which need
    /// neither TLS nor authentication.
    pub fn router(self, public: Router) -> Router {
        let config = self.service.config();
        let needs_tls = config.plaintext == Some(Plaintext::None);
        let is_local_port = is_loopback(&config.http_listen);
        let is_open = config.open_console;
        let host_check = from_fn_with_state(self.service.clone(), access::require_local_host);
        let mut router = HttpRoute::router(Self::routes())
            .fallback(api::unknown_path)
            .method_not_allowed_fallback(api::method_not_allowed)
            .with_state(self);
        if needs_tls {
            router = router.layer(from_fn(require_tls));
        }
        router = router.layer(map_response(add_security_headers));
        if is_local_port {
            public.merge(router).layer(host_check)
        } else if is_open {
            // Other containers reach the metrics and the probes by a host name.
            public.merge(router.layer(host_check))
        } else {
            public.merge(router)
        }
    }
}

/// Rejects plaintext requests. This includes pages, so that a browser never prompts for a secret
/// key that it would send unencrypted.
async fn require_tls(request: Request, next: Next) -> Response {
    let is_encrypted =
        request.extensions().get::<ConnectionInfo>().is_some_and(|caller| caller.is_encrypted);
    if !is_encrypted {
        let text = "use HTTPS; without TLS, this port serves only metrics and probes";
        return error::error_response(&Status::permission_denied(text));
    }
    next.run(request).await
}

async fn add_security_headers(mut response: Response) -> Response {
    let headers = [
        (header::CONTENT_SECURITY_POLICY, SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Disable caching, because an upgrade changes the content at the same URL.
        (header::CACHE_CONTROL, "no-store"),
    ];
    for (name, value) in headers {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
