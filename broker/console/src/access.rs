//! Authenticates HTTP requests and manages browser sessions.
//!
//! With access control, a browser signs in once and then sends a session cookie. Programs use HTTP
//! basic authentication. Both transmit the secret key, so other hosts need TLS. Signatures are not
//! accepted, so that a captured one is of no use here. Behind a sign-in proxy, a person acts as one of the
//! users that name the person or its groups.
//!
//! Without access control, local users have full access. If other hosts can reach the port,
//! directly or through a proxy, it serves only metadata and statistics: no message contents, no
//! users and no changes. The setting `open_console` treats those hosts as local users.
//!
//! `raftmq-core` authorizes the authenticated requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raftmq_proto::raftmq::{UpdateUserRequest, audit_event};
use raftmq_proto::signature::{Credentials, SignedRequest};
use raftmq_transport::{ConnectionInfo, TRANSFER_TIMEOUT, is_loopback};
use serde::Deserialize;
use serde_json::json;
use tonic::Status;

use crate::error::error_response;
use crate::{Console, proxy, routes};
use raftmq_admin::replica::Replica;
use raftmq_admin::service as admin_api;
use raftmq_admin::service::operations;
use raftmq_core::request::{AuthContext, Operation, RequestError, Resources};
use raftmq_core::service::Service;
use raftmq_core::service::sessions::SESSION_TTL;

/// The maximum size of a sign-in request. It is small because the request is unauthenticated.
const SIGN_IN_BYTES_MAX: usize = 4 << 10;

const GET_SESSION: &Operation = &Operation { name: "get_session", ..*operations::CLUSTER_STATUS };
const SIGN_IN: &Operation = &Operation { name: "sign_in", ..*GET_SESSION };
const SIGN_OUT: &Operation = &Operation::named("sign_out");
/// The header with which a person chooses one of its users.
const CHOICE_HEADER: HeaderName = HeaderName::from_static("x-raftmq-act-as");

const STATISTICS_ONLY: &str = "access control is disabled, so this port serves only statistics; use \
                            the command line, or set require_auth = true and sign in";

const PLAINTEXT_KEY: &str = "this port accepts no secret key in plaintext from another host; use HTTPS, \
                             also between a proxy and this port, or set admin_plaintext_passwords = true";

/// Authenticates a request that requires the same permission as the method `permission`.
///
/// # Errors
/// Returns an error if the credentials are missing or invalid, if the request modifies something
/// from another site, or if access control is disabled and a non-local request needs more than read
/// access to metadata and statistics.
pub(super) async fn authenticate(
    console: &Console,
    parts: &Parts,
    operation: &'static Operation,
) -> Result<AuthContext, Status> {
    let service = &console.service;
    let headers = &parts.headers;
    if parts.method != Method::GET && is_cross_site(headers) {
        return Err(Status::permission_denied("cross-site requests are not allowed"));
    }
    let request = operation.request();
    let connection = parts.extensions.get::<ConnectionInfo>();
    let from = connection.map(|connection| connection.address.ip().to_canonical());
    let from = from.unwrap_or(AuthContext::default().from);
    if !service.settings().require_auth() {
        let config = service.config();
        let is_local =
            (config.open_console || is_loopback(&config.http_listen)) && !is_forwarded(headers);
        return if is_local || operation.reads_metadata_only() {
            Ok(AuthContext { from, request, ..AuthContext::default() })
        } else {
            Err(Status::permission_denied(STATISTICS_ONLY))
        };
    }
    let forwarded = proxy::read(service, connection, headers)?;
    let from = forwarded.address.map_or(from, |address| address.to_canonical());
    let known =
        |access| AuthContext { from, request, person: forwarded.person.map(Into::into), ..access };
    let credentials = basic_credentials(headers);
    let gets_session = operation.name == GET_SESSION.name;
    // A session would outlast the person's membership, so only a key creates one.
    if let Some(person) = forwarded.person.filter(|_| operation.name != SIGN_IN.name) {
        let users = service.users_of_person(person, &forwarded.groups);
        let choice = header_str(headers, CHOICE_HEADER);
        let chosen = users.iter().find(|user| Some(&*user.name) == choice);
        if let Some(choice) =
            choice.filter(|_| chosen.is_none() && !users.is_empty() && !gets_session)
        {
            let text = format!("{person} may not act as {choice:.128}; choose another user");
            service.audit_denial(&known(AuthContext::default()), &text);
            return Err(Status::permission_denied(text));
        }
        if let Some(user) = chosen.or(users.first()) {
            let revision = user.revision;
            let user = Some(user.name.as_str().into());
            return Ok(known(AuthContext { user, revision, ..AuthContext::default() }));
        }
    }
    if let Some((access, _)) =
        cookie(service, headers).and_then(|token| service.open_session(token))
    {
        return Ok(known(access));
    }
    if let Some(person) = forwarded.person.filter(|_| credentials.is_none()) {
        let text = format!(
            "no user or team names person:{person} or one of its groups; ask a super user for access, or \
             sign in with a key"
        );
        service.audit_denial(&known(AuthContext::default()), &text);
        return Err(Status::unauthenticated(text));
    }
    if gets_session && credentials.is_none() {
        // The sign-in page asks this first, so it is no denial.
        return Err(admin_api::auth_status(&RequestError::NotSigned));
    }
    if credentials.is_some()
        && !service.config().admin_plaintext_passwords
        && !is_private(connection, headers)
    {
        return Err(Status::permission_denied(PLAINTEXT_KEY));
    }
    let signed = || SignedRequest::from_credentials(credentials.as_ref()?);
    let access = service.authenticate_as(known(AuthContext::default()), connection, signed).await;
    access.map_err(|error| admin_api::auth_status(&error))
}

/// Rejects a request whose `Host` header does not name this machine. It guards a port that gives
/// full access without access control against DNS rebinding, in which a web page makes its own host
/// name resolve to 127.0.0.1. An open console also accepts IP addresses, which involve no DNS.
pub(super) async fn require_local_host(
    service: axum::extract::State<Service>,
    request: Request,
    next: Next,
) -> Response {
    let host = request.headers().get(header::HOST);
    let is_accepted =
        |host: &str| is_loopback(host) || (service.config().open_console && is_ip_address(host));
    if !service.settings().require_auth()
        && host.is_some_and(|host| !host.to_str().is_ok_and(is_accepted))
    {
        let text = "this port accepts no host name but localhost while access control is disabled; \
                    use localhost or the port's IP address, or set require_auth = true";
        return error_response(&Status::permission_denied(text));
    }
    next.run(request).await
}

/// Returns whether the value of a `Host` header is an IP address, with or without a port.
fn is_ip_address(host: &str) -> bool {
    let authority = host.parse::<Authority>();
    authority.is_ok_and(|parts| parts.host().trim_matches(['[', ']']).parse::<IpAddr>().is_ok())
}

fn header_str(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns whether the request has proxy headers. A local proxy may send `Host: localhost` on
/// behalf of a remote client.
fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().map(HeaderName::as_str).any(|name| {
        name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name)
    })
}

/// Returns whether the request comes from this host, and not through a proxy on it.
pub fn is_local(connection: Option<&ConnectionInfo>, headers: &HeaderMap) -> bool {
    connection.is_none_or(ConnectionInfo::is_local) && !is_forwarded(headers)
}

/// Returns whether the request has crossed no network in plaintext. A proxy reports the first hop.
fn is_private(connection: Option<&ConnectionInfo>, headers: &HeaderMap) -> bool {
    let is_https = |scheme: &str| scheme.trim_matches([' ', '"']).eq_ignore_ascii_case("https");
    let mut parameters = header_str(headers, header::FORWARDED).unwrap_or("").split([',', ';']);
    let scheme = header_str(headers, HeaderName::from_static("x-forwarded-proto"))
        .and_then(|schemes| schemes.split(',').next())
        .or_else(|| parameters.find_map(|pair| pair.trim().strip_prefix("proto=")));
    match scheme {
        Some(scheme) => is_https(scheme) && connection.is_none_or(ConnectionInfo::is_private),
        None => connection.is_some_and(ConnectionInfo::is_tls) || is_local(connection, headers),
    }
}

/// Returns whether a browser sent the request on behalf of a page from another origin.
fn is_cross_site(headers: &HeaderMap) -> bool {
    if let Some(site) = header_str(headers, HeaderName::from_static("sec-fetch-site")) {
        return !["same-origin", "none"].contains(&site);
    }
    // Browsers omit `Sec-Fetch-Site` without TLS, so compare `Origin` with `Host`.
    let origin = header_str(headers, header::ORIGIN).and_then(|origin| origin.split_once("://"));
    let is_same_origin =
        origin.is_some_and(|(_, host)| Some(host) == header_str(headers, header::HOST));
    headers.contains_key(header::ORIGIN) && !is_same_origin
}

/// Parses HTTP basic authentication credentials, as sent by `curl --user`.
fn basic_credentials(headers: &HeaderMap) -> Option<Credentials> {
    let (scheme, keys) = header_str(headers, header::AUTHORIZATION)?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let keys = STANDARD.decode(keys).ok()?;
    String::from_utf8(keys).ok()?.parse().ok()
}

/// Returns the name of the session cookie. It names the cluster, because browsers send a cookie to all ports of a host.
fn cookie_name(service: &Service) -> String {
    format!("raftmq-{:x}", Replica::new(service).cluster_id())
}

fn cookie<'a>(service: &Service, headers: &'a HeaderMap) -> Option<&'a str> {
    let name = cookie_name(service);
    let mut cookies = header_str(headers, header::COOKIE)?.split("; ");
    cookies.find_map(|cookie| cookie.strip_prefix(&name)?.strip_prefix('='))
}

/// Returns the signed-in user and the node information that the console's web pages need. `operations` lists
/// what the user may do, with the query parameters `topic` and `group` if they are given.
pub(super) async fn describe(State(console): State<Console>, parts: Parts) -> Response {
    let access = match authenticate(&console, &parts, GET_SESSION).await {
        Ok(access) => access,
        Err(status) => return error_response(&status),
    };
    let service = &console.service;
    // Without access control, only local requests may make changes. Test for that with
    // `create_user`, which is refused to all others.
    let may_change = service.settings().require_auth()
        || authenticate(&console, &parts, operations::CREATE_USER).await.is_ok();
    // Only a name server returns the routes of all broker groups.
    let endpoint = match &service.config().name_servers[..] {
        [] => service.config().client_advertise.to_string(),
        name_servers => name_servers.join(","),
    };
    let may = |operation| {
        may_change && service.has_permission(&access, (operation, Resources::default()))
    };
    let query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    let query: BTreeMap<_, _> = query.filter(|(_, value)| !value.is_empty()).collect();
    let named = |field: &str| query.get(field).map(|name| &**name);
    let is_allowed = |route: &admin_api::Route| {
        let Operation { topic, group, .. } = route.operation;
        let resources = Resources {
            topic: named("topic").filter(|_| !topic.is_empty()),
            group: named("group").filter(|_| !group.is_empty()),
        };
        (may_change || route.operation.reads_metadata_only())
            && service.may_have_permission(&access, (route.operation, resources))
    };
    let allowed = routes::all().into_iter().map(|(_, route)| route).filter(is_allowed);
    let operations = allowed.filter_map(|route| route.grpc_path.rsplit('/').next());
    let connection = parts.extensions.get::<ConnectionInfo>();
    let forwarded = proxy::read(service, connection, &parts.headers).unwrap_or_default();
    let users = forwarded.person.map(|person| service.users_of_person(person, &forwarded.groups));
    let session = json!({
        "user": access.user.as_deref(),
        "person": access.person.as_deref(),
        "users_of_person": Vec::from_iter(users.iter().flatten().map(|user| &user.name)),
        "is_super": may(operations::CREATE_TEAM),
        "may_change": may_change,
        "operations": Vec::from_iter(operations),
        "sees_cluster": service.visibility(&access).sees_cluster(),
        "cluster": service.config().cluster,
        "broker_group": service.config().broker_group,
        "node_id": service.config().node_id,
        // The pages use the addresses in example commands.
        "admin": service.config().advertised_admin_address(),
        "endpoint": endpoint,
        "version": env!("CARGO_PKG_VERSION"),
    });
    ([(header::CONTENT_TYPE, "application/json")], session.to_string()).into_response()
}

#[derive(Deserialize)]
struct SignInRequest {
    access_key: String,
    secret_key: String,
}

/// Verifies the credentials in the request body and sets a session cookie.
pub(super) async fn sign_in(State(console): State<Console>, request: Request) -> Response {
    let (mut parts, body) = request.into_parts();
    let body = tokio::time::timeout(TRANSFER_TIMEOUT, to_bytes(body, SIGN_IN_BYTES_MAX)).await;
    let keys = body.ok().and_then(Result::ok).and_then(|body| serde_json::from_slice(&body).ok());
    let Some(SignInRequest { access_key, secret_key }) = keys else {
        return error_response(&Status::invalid_argument("access_key and secret_key are required"));
    };
    let keys = STANDARD.encode(format!("{access_key}:{secret_key}"));
    parts.headers.remove(header::COOKIE);
    if let Ok(keys) = format!("Basic {keys}").parse() {
        parts.headers.insert(header::AUTHORIZATION, keys);
    }
    let service = &console.service;
    match authenticate(&console, &parts, SIGN_IN).await {
        Ok(access) if access.user.is_some() => {
            let asked = admin_api::RequestJson::default();
            service.audit_action(
                &access,
                audit_event::Kind::Read,
                &asked,
                "signed in to the console",
            );
            match service.create_session(&access) {
                Some(token) => cookie_response(&parts, service, &token, SESSION_TTL),
                None => {
                    error_response(&Status::unavailable("the user has just been changed; retry"))
                }
            }
        }
        // No sign-in is required, so there is no session to create.
        Ok(_) => StatusCode::NO_CONTENT.into_response(),
        Err(status) => error_response(&status),
    }
}

/// Ends the session on all nodes, and removes its cookie.
pub(super) async fn sign_out(State(console): State<Console>, parts: Parts) -> Response {
    let service = &console.service;
    if !is_cross_site(&parts.headers)
        && let Some(token) = cookie(service, &parts.headers)
        && let Some((access, ended_session)) = service.open_session(token)
    {
        let known = authenticate(&console, &parts, SIGN_OUT).await.unwrap_or_default();
        let access = AuthContext { user: access.user, request: SIGN_OUT.request(), ..known };
        let asked = admin_api::RequestJson::default();
        service.audit_action(&access, audit_event::Kind::Change, &asked, "signed out");
        let name = access.user.as_deref().unwrap_or_default().to_owned();
        let update = UpdateUserRequest { name, ended_session, ..Default::default() };
        let admin = Replica::new(service).into_admin_service(admin_api::AdminOrigin::ThisNode);
        if let Err(status) = admin.update_user(tonic::Request::new(update)).await {
            return error_response(&status);
        }
    }
    cookie_response(&parts, service, "", Duration::ZERO)
}

fn cookie_response(parts: &Parts, service: &Service, id: &str, age: Duration) -> Response {
    let is_secure = header_str(&parts.headers, header::ORIGIN)
        .is_some_and(|origin| origin.starts_with("https:"));
    let cookie = format!(
        "{}={id}; Path=/; HttpOnly; SameSite=Strict; Max-Age={}{}",
        cookie_name(service),
        age.as_secs(),
        if is_secure { "; Secure" } else { "" }
    );
    (StatusCode::NO_CONTENT, [(header::SET_COOKIE, cookie)]).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_site_requests_are_detected() {
        let request = |pairs: &[(&'static str, &'static str)]| {
            let headers = pairs.iter().map(|&(name, value)| {
                (
                    HeaderName::from_static(name),
                    axum::http::HeaderValue::from_bytes(value.as_bytes()).unwrap(),
                )
            });
            is_cross_site(&headers.collect())
        };
        assert!(!request(&[("host", "broker:8084")]), "curl");
        assert!(!request(&[("host", "broker:8084"), ("origin", "http://broker:8084")]));
        assert!(request(&[("host", "broker:8084"), ("origin", "http://evil.example")]));
        assert!(request(&[("host", "broker:8084"), ("origin", "null")]));
        assert!(request(&[("host", "broker:8084"), ("origin", "http://\u{e9}vil.example")]));
        assert!(request(&[("sec-fetch-site", "cross-site")]));
        assert!(!request(&[("sec-fetch-site", "same-origin")]));
    }
}
