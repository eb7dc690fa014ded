//! Reads the headers of a sign-in proxy, which count only if the proxy has presented `proxy_secret`.

use std::net::IpAddr;

use axum::http::HeaderMap;
use raftmq_core::service::Service;
use raftmq_proto::limits::PERSON_BYTES_MAX;
use raftmq_proto::signature::Token;
use raftmq_transport::ConnectionInfo;
use tonic::Status;

const SECRET_HEADER: &str = "x-raftmq-proxy-secret";
const PERSON_HEADER: &str = "x-forwarded-user";
const GROUPS_HEADER: &str = "x-forwarded-groups";
const ADDRESS_HEADER: &str = "x-forwarded-for";

/// What the proxy says about a request.
#[derive(Default)]
pub(super) struct Forwarded<'a> {
    pub(super) person: Option<&'a str>,
    pub(super) groups: Vec<&'a str>,
    /// The address from which the proxy has received the request.
    pub(super) address: Option<IpAddr>,
}

/// Returns the statements of the proxy, which are empty for a request from anyone else.
///
/// # Errors
/// Fails if the secret has crossed a network in plaintext, or the name of the person is ambiguous.
pub(super) fn read<'a>(
    service: &Service,
    connection: Option<&ConnectionInfo>,
    headers: &'a HeaderMap,
) -> Result<Forwarded<'a>, Status> {
    let values = |name: &'static str| {
        let values = headers.get_all(name).into_iter();
        values.map(|value| str::from_utf8(value.as_bytes()).unwrap_or_default().trim())
    };
    let config = service.config();
    if !values(SECRET_HEADER).any(|secret| Some(Token::new(secret)) == config.proxy_secret) {
        return Ok(Forwarded::default());
    }
    if !config.admin_plaintext_passwords && !connection.is_none_or(ConnectionInfo::is_private) {
        return Err(Status::permission_denied(
            "the proxy has sent its secret in plaintext; connect it with HTTPS, and replace proxy_secret",
        ));
    }
    let people: Vec<_> = values(PERSON_HEADER).collect();
    if people.len() > 1 || people.iter().any(|person| person.len() > PERSON_BYTES_MAX) {
        return Err(Status::invalid_argument(format!(
            "the proxy must send one X-Forwarded-User of at most {PERSON_BYTES_MAX} bytes, in place of \
             any that it has received"
        )));
    }
    let list = |name| values(name).flat_map(|value| value.split(',')).map(str::trim);
    Ok(Forwarded {
        person: people.into_iter().find(|person| !person.is_empty()),
        groups: list(GROUPS_HEADER).collect(),
        // Only the last address is from the proxy itself.
        address: list(ADDRESS_HEADER).next_back().and_then(|text| text.parse().ok()),
    })
}
