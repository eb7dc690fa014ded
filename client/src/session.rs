//! The telemetry stream to one broker, which exchanges settings and then stays open.
//!
//! [`Session::is_alive`] reports whether the stream is open. If the broker closes the stream or
//! requests a reconnect, the client opens a new session before its next request.
//!
//! Transaction checks are passed to the client if it provides a channel for them. The broker's
//! requests to verify a message or print a stack trace are answered with `NotImplemented`.

use std::time::Duration;

use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{
    Code, HeartbeatRequest, RecoverOrphanedTransactionCommand, Settings, Status, TelemetryCommand,
};
use raftmq_proto::{CODE_TRAILER, header};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;
use tracing::debug;

use super::RpcError;
use super::identity::Identity;

/// The name of the RPC in errors.
const RPC: &str = "Telemetry";
/// The interval between heartbeats, as in the official clients.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A broker's request for the outcome of a half message's transaction.
pub type TransactionCheck = RecoverOrphanedTransactionCommand;

/// An open telemetry stream. Dropping it closes the stream.
pub struct Session {
    server_settings: Settings,
    task: JoinHandle<()>,
}

/// The broker to open a session with, and the client state that the session needs.
pub(crate) struct SessionTarget {
    pub(crate) address: String,
    pub(crate) identity: Identity,
    pub(crate) client: MessagingServiceClient<Channel>,
    pub(crate) timeout: Duration,
    /// The channel for transaction checks, or `None` to ignore them.
    pub(crate) checks: Option<mpsc::Sender<TransactionCheck>>,
}

impl Session {
    /// Returns the settings with which the server responded.
    pub(crate) fn server_settings(&self) -> &Settings {
        &self.server_settings
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.task.is_finished()
    }

    /// Waits until the stream is closed.
    pub async fn closed(mut self) {
        let _result = (&mut self.task).await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the reason for rejected settings, which RaftMQ brokers send in a gRPC trailer. Apache
/// RocketMQ brokers send no such trailer, so the default is `BadRequest`.
fn rejection_code(status: &tonic::Status) -> Code {
    let code = header(status.metadata(), CODE_TRAILER).parse::<i32>().ok();
    code.and_then(|code| Code::try_from(code).ok()).unwrap_or(Code::BadRequest)
}

fn heartbeat(settings: &Settings) -> HeartbeatRequest {
    let group = match &settings.pub_sub {
        Some(PubSub::Subscription(subscription)) => subscription.group.clone(),
        Some(PubSub::Publishing(_)) | None => None,
    };
    HeartbeatRequest { group, client_type: settings.client_type.unwrap_or_default() }
}

impl SessionTarget {
    /// Opens the stream, sends `settings` and waits for the server's settings.
    pub(crate) async fn open(self, settings: Settings) -> Result<Session, RpcError> {
        let address = self.address.clone();
        let timeout = self.timeout;
        let opened = tokio::time::timeout(timeout, self.exchange(settings)).await;
        opened.map_err(|_| RpcError::Timeout { address, rpc: RPC, timeout })?
    }

    async fn exchange(mut self, settings: Settings) -> Result<Session, RpcError> {
        let heartbeat = heartbeat(&settings);
        let (commands, outgoing) = mpsc::channel(8);
        let first = TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
        // This cannot fail, because the channel is empty and its receiver is alive.
        let _sent = commands.try_send(first);
        // The stream has no deadline, because it lives as long as the client.
        let request = self.identity.request(ReceiverStream::new(outgoing), None);
        let to_error = |status: tonic::Status| match status.code() {
            // The broker rejected the settings, for example because the consumer group does not
            // exist.
            tonic::Code::InvalidArgument => RpcError::Rejected {
                address: self.address.clone(),
                rpc: RPC,
                code: rejection_code(&status),
                message: status.message().to_owned(),
            },
            _ => RpcError::from_grpc(&self.address, RPC, self.timeout, &status),
        };
        let mut incoming = self.client.telemetry(request).await.map_err(to_error)?.into_inner();
        // Other commands may precede the server's settings.
        while let Some(response) = incoming.message().await.map_err(to_error)? {
            if response.status.is_some() {
                RpcError::check(&self.address, RPC, response.status)?;
            }
            if let Some(Command::Settings(server_settings)) = response.command {
                let task = tokio::spawn(self.run(incoming, commands, heartbeat));
                return Ok(Session { server_settings, task });
            }
        }
        let problem = "the stream ended without settings".to_owned();
        Err(RpcError::Malformed { address: self.address, rpc: RPC, problem })
    }

    /// Handles the server's commands and sends heartbeats until the stream ends.
    async fn run(
        mut self,
        mut incoming: Streaming<TelemetryCommand>,
        commands: mpsc::Sender<TelemetryCommand>,
        heartbeat: HeartbeatRequest,
    ) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.tick().await;
        loop {
            tokio::select! {
                command = incoming.message() => match command {
                    Ok(Some(command)) if self.handle_command(&command, &commands) => {}
                    Ok(_) => break,
                    Err(status) => {
                        debug!(%status, "telemetry stream ended");
                        break;
                    }
                },
                _ = ticks.tick() => {
                    let request = self.identity.request(heartbeat.clone(), Some(self.timeout));
                    // A dead connection also ends the stream, which the other branch detects.
                    if let Err(status) = self.client.heartbeat(request).await {
                        debug!(%status, "heartbeat failed");
                    }
                }
            }
        }
    }

    /// Handles a command from the server. Returns `false` if the server requests a reconnect.
    fn handle_command(
        &self,
        command: &TelemetryCommand,
        responses: &mpsc::Sender<TelemetryCommand>,
    ) -> bool {
        match &command.command {
            Some(Command::ReconnectEndpointsCommand(_)) => return false,
            Some(Command::PrintThreadStackTraceCommand(_) | Command::VerifyMessageCommand(_)) => {
                let message = "the raftmq client does not support this command".to_owned();
                let status = Some(Status { code: Code::NotImplemented.into(), message });
                // The response is dropped if the server does not read the stream.
                let _sent = responses.try_send(TelemetryCommand { status, command: None });
            }
            Some(Command::RecoverOrphanedTransactionCommand(check)) => {
                // If the channel is full, the check is dropped. The broker will repeat it.
                if let Some(checks) = &self.checks {
                    let _sent = checks.try_send(check.clone());
                }
            }
            _ => {}
        }
        true
    }
}
