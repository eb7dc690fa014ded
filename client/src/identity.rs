//! The identity of a client, which is sent in the headers of every request.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raftmq_proto::signature::Credentials;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::{ClientType, Language, Settings, Ua};
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The value of `x-mq-language`, which servers also use in metrics. Apache's servers reject unknown
/// languages. `RUST` is not used, because RaftMQ would then withhold messages larger than 4 MiB,
/// which the official Rust client cannot receive. `OTHER` also gets routes with node addresses.
const LANGUAGE: &str = "OTHER";

/// The identity of one client instance. Servers key all state about the client by its ID.
#[derive(Clone, Debug)]
pub struct Identity {
    client_id: AsciiMetadataValue,
    host: String,
    credentials: Option<Credentials>,
}

impl Identity {
    /// Generates a client ID in the format of the official clients, `host@pid@index@start`, but
    /// with a random value in place of the start time.
    pub fn generate() -> Self {
        static INDEX: AtomicU32 = AtomicU32::new(0);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let pid = std::process::id();
        let index = INDEX.fetch_add(1, Ordering::Relaxed);
        // A random value distinguishes processes with the same PID, which is often 1 in containers.
        let start: u32 = rand::random();
        let client_id = format!("{host}@{pid}@{index}@{start:08x}");
        let client_id = AsciiMetadataValue::try_from(client_id)
            .unwrap_or_else(|_| AsciiMetadataValue::from_static("unnameable-host"));
        Self { client_id, host, credentials: super::credentials() }
    }

    pub(crate) fn client_id(&self) -> &str {
        self.client_id.to_str().unwrap_or_default()
    }

    /// Builds a request with this client's headers. `timeout` is sent to the server as the gRPC
    /// deadline.
    pub(crate) fn request<T>(&self, message: T, timeout: Option<Duration>) -> Request<T> {
        let mut request = Request::new(message);
        let headers = request.metadata_mut();
        headers.insert("x-mq-client-id", self.client_id.clone());
        headers.insert("x-mq-language", AsciiMetadataValue::from_static(LANGUAGE));
        headers.insert("x-mq-client-version", AsciiMetadataValue::from_static(VERSION));
        headers.insert("x-mq-protocol", AsciiMetadataValue::from_static("v2"));
        if let Some(credentials) = &self.credentials {
            credentials.sign(headers);
        }
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        request
    }

    /// Returns the settings with which this client opens a telemetry session.
    pub fn settings(
        &self,
        client_type: ClientType,
        pub_sub: PubSub,
        timeout: Duration,
    ) -> Settings {
        let user_agent = Ua {
            language: Language::Rust.into(),
            version: VERSION.to_owned(),
            platform: std::env::consts::OS.to_owned(),
            hostname: self.host.clone(),
        };
        Settings {
            client_type: Some(client_type.into()),
            user_agent: Some(user_agent),
            request_timeout: prost_types::Duration::try_from(timeout).ok(),
            pub_sub: Some(pub_sub),
            ..Settings::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_in_one_process_have_distinct_ids() {
        let one = Identity::generate();
        let other = Identity::generate();
        assert_ne!(one.client_id(), other.client_id());
        assert_eq!(one.client_id().split('@').count(), 4, "{}", one.client_id());
    }
}
