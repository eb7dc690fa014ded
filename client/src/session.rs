//! The telemetry stream to one broker, which exchanges settings and then stays open.
//!
//! [`Session::is_alive`] reports whether the stream is open. If the broker closes the stream or
//! requests a reconnect, the client opens a new session before its next request.
//!
//! Transaction checks are passed to the client if it has a queue for them. Message verification is
//! not supported.

use std::time::Duration;

use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{
    ClientType, Code, HeartbeatRequest, RecoverOrphanedTransactionCommand, Resource, Settings,
    Status, TelemetryCommand,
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

/// The interval between heartbeats, as in the official clients.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A broker's request for the outcome of a half message's transaction.
pub type TransactionCheck = RecoverOrphanedTransactionCommand;

/// An open telemetry stream. Dropping it closes the stream.
pub(crate) struct Session {
    server_settings: Settings,
    task: JoinHandle<()>,
}

/// The parameters for opening a session with a broker.
pub(crate) struct SessionTarget<'a> {
    pub(crate) address: &'a str,
    pub(crate) identity: &'a Identity,
    pub(crate) client: MessagingServiceClient<Channel>,
    pub(crate) timeout: Duration,
    /// The queue for transaction checks, or `None` to ignore them.
    pub(crate) checks: Option<mpsc::Sender<TransactionCheck>>,
}

impl Session {
    const RPC: &'static str = "Telemetry";

    /// Opens the stream, sends `settings` and waits for the server's settings.
    pub(crate) async fn open(
        target: SessionTarget<'_>,
        settings: Settings,
    ) -> Result<Self, RpcError> {
        let (address, timeout) = (target.address.to_owned(), target.timeout);
        match tokio::time::timeout(timeout, Self::exchange(target, settings)).await {
            Ok(opened) => opened,
            Err(_) => Err(RpcError::Timeout { address, rpc: Self::RPC, timeout }),
        }
    }

    /// Returns the settings with which the server responded.
    pub(crate) fn server_settings(&self) -> &Settings {
        &self.server_settings
    }

    pub(crate) fn is_alive(&self) -> bool {
        !self.task.is_finished()
    }

    /// Waits until the stream is closed.
    pub(crate) async fn closed(mut self) {
        let _result = (&mut self.task).await;
    }

    async fn exchange(mut target: SessionTarget<'_>, settings: Settings) -> Result<Self, RpcError> {
        let heartbeat = heartbeat(&settings);
        let (commands, outgoing) = mpsc::channel(8);
        let first = TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
        // This cannot fail, because the channel is empty and its receiver is alive.
        let _sent = commands.try_send(first);
        // The stream has no deadline, because it lives as long as the client.
        let request = target.identity.request(ReceiverStream::new(outgoing), None);
        let to_error = |status: tonic::Status| match status.code() {
            // The broker rejected the settings, for example because the consumer group does not
            // exist.
            tonic::Code::InvalidArgument => RpcError::Rejected {
                address: target.address.to_owned(),
                rpc: Self::RPC,
                code: rejection_code(&status),
                message: status.message().to_owned(),
            },
            _ => RpcError::from_grpc(target.address, Self::RPC, target.timeout, &status),
        };
        let mut incoming = target.client.telemetry(request).await.map_err(to_error)?.into_inner();
        let server_settings = loop {
            let command = incoming.message().await.map_err(to_error)?;
            match extract_settings(target.address, command)? {
                Some(settings) => break settings,
                None => continue,
            }
        };
        let stream = OpenStream {
            incoming,
            commands,
            checks: target.checks,
            identity: target.identity.clone(),
            client: target.client,
            heartbeat,
        };
        let task = tokio::spawn(stream.run(target.timeout));
        Ok(Self { server_settings, task })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the status code from RaftMQ's trailer. Apache's brokers send no specific code, so the
/// default is `BadRequest`.
fn rejection_code(status: &tonic::Status) -> Code {
    let code = header(status.metadata(), CODE_TRAILER).parse::<i32>().ok();
    code.and_then(|code| Code::try_from(code).ok()).unwrap_or(Code::BadRequest)
}

/// Extracts the settings from the server's response, or returns `None` for any other command that
/// precedes them.
fn extract_settings(
    address: &str,
    command: Option<TelemetryCommand>,
) -> Result<Option<Settings>, RpcError> {
    let Some(TelemetryCommand { status, command }) = command else {
        return Err(RpcError::Malformed {
            address: address.to_owned(),
            rpc: Session::RPC,
            problem: "the stream ended without settings".to_owned(),
        });
    };
    if status.is_some() {
        RpcError::check(address, Session::RPC, status)?;
    }
    match command {
        Some(Command::Settings(settings)) => Ok(Some(settings)),
        _ => Ok(None),
    }
}

fn heartbeat(settings: &Settings) -> HeartbeatRequest {
    let group: Option<Resource> = match &settings.pub_sub {
        Some(PubSub::Subscription(subscription)) => subscription.group.clone(),
        Some(PubSub::Publishing(_)) | None => None,
    };
    let client_type = settings.client_type.unwrap_or(ClientType::Unspecified.into());
    HeartbeatRequest { group, client_type }
}

struct OpenStream {
    incoming: Streaming<TelemetryCommand>,
    commands: mpsc::Sender<TelemetryCommand>,
    checks: Option<mpsc::Sender<TransactionCheck>>,
    identity: Identity,
    client: MessagingServiceClient<Channel>,
    heartbeat: HeartbeatRequest,
}

impl OpenStream {
    async fn run(mut self, timeout: Duration) {
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.tick().await;
        loop {
            tokio::select! {
                command = self.incoming.message() => match command {
                    Ok(Some(command)) if self.handle_command(&command) => {}
                    Ok(_) => break,
                    Err(status) => {
                        debug!(%status, "telemetry stream ended");
                        break;
                    }
                },
                _ = ticks.tick() => {
                    let request = self.identity.request(self.heartbeat.clone(), Some(timeout));
                    // A dead connection also ends the stream, which the other branch detects.
                    if let Err(status) = self.client.heartbeat(request).await {
                        debug!(%status, "heartbeat failed");
                    }
                }
            }
        }
    }

    /// Handles a command from the server. Returns `false` if the server requests a reconnect.
    fn handle_command(&self, command: &TelemetryCommand) -> bool {
        let response = match &command.command {
            Some(Command::ReconnectEndpointsCommand(_)) => return false,
            Some(Command::PrintThreadStackTraceCommand(_) | Command::VerifyMessageCommand(_)) => {
                let code = Code::NotImplemented.into();
                let message = "the raftmq client does not support this command".to_owned();
                TelemetryCommand { status: Some(Status { code, message }), command: None }
            }
            Some(Command::RecoverOrphanedTransactionCommand(check)) => {
                // If the queue is full, the check is dropped. The broker will repeat it.
                if let Some(checks) = &self.checks {
                    let _sent = checks.try_send(check.clone());
                }
                return true;
            }
            _ => return true,
        };
        // The response is dropped if the server does not read the stream.
        let _sent = self.commands.try_send(response);
        true
    }
}
