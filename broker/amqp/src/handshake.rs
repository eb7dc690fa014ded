//! Authenticates a client, reserves its client ID, and registers it.

use std::sync::Arc;

use raftmq_core::clients::QueuedNotification;
use raftmq_core::request::{AuthContext, RequestError, has_control_chars};
use raftmq_core::service::{ClaimGuard, Service};
use raftmq_proto::raftmq as wire;
use raftmq_proto::signature::{Credentials, SignedRequest};
use raftmq_state::ApplyError;
use raftmq_transport::ConnectionInfo;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::client::{Client, OPEN, REQUEST_TIMEOUT};
use crate::protocol::{Condition, Error, Options};

/// The size that the other sections may add to the largest body.
const SECTIONS_BYTES_MAX: usize = 128 << 10;

pub(crate) fn options(service: &Service, info: &ConnectionInfo) -> Options {
    let settings = service.settings();
    Options {
        offers_plain: info.is_private() || settings.amqp_plaintext_passwords(),
        offers_anonymous: !settings.require_auth(),
        message_bytes_max: settings.message_bytes_max() as usize + SECTIONS_BYTES_MAX,
        idle_timeout: service.config().amqp_idle_timeout,
        container_id: service.config().broker_name(),
    }
}

/// Verifies the access key and the secret key of SASL PLAIN, if the cluster requires authentication.
pub(crate) async fn authenticate(
    service: &Service,
    info: &ConnectionInfo,
    plain: Option<(String, String)>,
) -> Result<AuthContext, Error> {
    let credentials = plain.map(|(access_key, secret_key)| Credentials { access_key, secret_key });
    let signed = || credentials.as_ref().and_then(SignedRequest::from_credentials);
    Ok(service.authenticate(OPEN, Some(info), signed).await?)
}

/// Returns the addresses of the broker group's nodes, if the client has used an advertised address. The
/// list replaces the client's own addresses, so it must not reach a client behind a load balancer.
pub(crate) fn failover_servers(
    client: &Client,
    listener: Option<&str>,
    local_port: u16,
) -> Vec<(String, u16)> {
    let own = client.service.config().advertised_on(listener).client_address;
    let Some((host, port)) = own.rsplit_once(':') else { return Vec::new() };
    // The port of a named listener is often mapped, and a client does not report the one it used.
    if host != client.open.hostname || (listener.is_none() && port.parse::<u16>() != Ok(local_port))
    {
        return Vec::new();
    }
    let members = client.service.route_on(listener).unwrap_or_default().members;
    let others = members.iter().filter(|member| member.client_address != own);
    others
        .filter_map(|member| {
            let (host, port) = member.client_address.rsplit_once(':')?;
            Some((host.to_owned(), port.parse().ok()?))
        })
        .collect()
}

/// The presence of a client in the cluster.
pub(crate) struct Registration {
    pub(crate) client: Arc<Client>,
    pub(crate) client_id: Option<ClaimGuard>,
    /// The stream by which the client registry knows that the client is connected.
    stream_id: Option<u64>,
    _notifications: mpsc::Receiver<QueuedNotification>,
}

impl Registration {
    /// Registers a client. The error is [`Condition::ResourceLocked`] if its client ID is in use.
    pub(crate) async fn begin(client: Client) -> Result<Self, Error> {
        if has_control_chars(&client.open.container_id) {
            return Err(Error::new(
                Condition::InvalidField,
                "the container id must not contain control characters",
            ));
        }
        client.service.check_user(&client.access)?;
        let client_id =
            if client.open.wants_sole_connection { claim_client_id(&client).await? } else { None };
        client.register()?;
        let (stream, notifications) = mpsc::channel(1);
        let connection = Some(client.connection.handle.clone());
        let stream_id = client.service.attach_stream(&client.key, stream, connection);
        Ok(Self { client: Arc::new(client), client_id, stream_id, _notifications: notifications })
    }

    pub(crate) async fn end(self) {
        let Client { service, key, .. } = &*self.client;
        if self.stream_id.is_some_and(|stream_id| service.detach_stream(key, stream_id)) {
            service.disconnected(&self.client.context(OPEN));
        }
        if let Some(claim) = self.client_id {
            let _late = timeout(REQUEST_TIMEOUT, claim.release(false)).await;
        }
    }
}

async fn claim_client_id(client: &Client) -> Result<Option<ClaimGuard>, Error> {
    let service = &client.service;
    let (home, context) = client.home_context();
    let is_remote = home != service.local_broker_group();
    let claim = wire::Claim {
        client_key: client.key.to_string(),
        is_exclusive: true,
        ..Default::default()
    };
    match service
        .claim(home, &context, wire::AcquireClaim { claim: Some(claim), ..Default::default() })
        .await
    {
        Ok(claim) => Ok(Some(claim)),
        // The outage of another broker group must not lock clients out. Subscriptions have separate claims.
        Err(RequestError::Unavailable(_)) if is_remote => Ok(None),
        Err(RequestError::Rejected(ApplyError::InUse { .. })) => Err(Error::new(
            Condition::ResourceLocked,
            format!(
                "another connection uses the client id {}; close it, or choose another id",
                client.open.container_id
            ),
        )),
        Err(error) => Err(error.into()),
    }
}
