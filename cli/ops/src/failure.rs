//! The error of a command: its kind, its message, and an optional hint.

use std::{fmt, io};

use raftmq_client::{AdminError, ConnectError, RpcError, SendError, probe, remoting};
use raftmq_proto::raftmq::MissingBrokerGroup;
use raftmq_proto::v2::Code;
use raftmq_transport::TlsError;

use crate::text;

/// The hint for a request that fails authentication.
const AUTH_HINT: &str = "authenticate with RAFTMQ_ACCESS_KEY and RAFTMQ_SECRET_KEY, or a profile; see \
                       `raftmq user --help`";

/// The hint for a signed client request. The protocol has one code for a wrong key and a missing
/// permission.
const POLICY_HINT: &str = "check the access key and the secret key; a super user can grant a missing \
                       permission, see `raftmq policy --help`";

/// The hint for an unreachable server.
const CONNECT_HINT: &str = "is a server running there? Start one with `raftmq dev`, or pass a name \
    server's address in --endpoint, RAFTMQ_ENDPOINT or a profile. If `raftmq dev` runs in a \
    container, run admin commands with `docker exec`";

/// The hint for a port that requires TLS, or that does not support it.
const TLS_HINT: &str = "RAFTMQ_TLS_CA, RAFTMQ_TLS_CERTIFICATE and RAFTMQ_TLS_KEY, or a profile, name \
                       the TLS files; see `raftmq profile --help`";

/// The hint for a TLS handshake in which one side rejects the other side's certificate.
pub(crate) const CERTIFICATE_HINT: &str = "renew the certificate if it has expired; otherwise make the other \
                               side trust its CA (RAFTMQ_TLS_CA for clients, tls_ca for nodes); \
                               see docs/guides/tls.md";

/// Returns the hint for a connection error that concerns TLS or a certificate.
pub(crate) fn tls_hint(cause: &ConnectError) -> Option<&'static str> {
    match cause {
        ConnectError::TlsMismatch(_) => Some(TLS_HINT),
        ConnectError::ServerCertificate(_) | ConnectError::ClientCertificate => {
            Some(CERTIFICATE_HINT)
        }
        ConnectError::Unreachable(_)
        | ConnectError::WrongPort(_)
        | ConnectError::Declined { .. } => None,
    }
}

/// Returns the exit code and the hint for failed connections. A retry does not remedy wrong TLS
/// settings, and a cause that names a wrong port needs no hint.
fn connection_exit_and_hint(causes: &[&ConnectError]) -> (Exit, Option<&'static str>) {
    let is_mismatch = causes.iter().any(|cause| cause.is_tls_mismatch());
    let exit = if is_mismatch { Exit::Usage } else { Exit::Unavailable };
    if causes.iter().any(|cause| matches!(cause, ConnectError::WrongPort(_))) {
        return (exit, None);
    }
    (exit, Some(causes.iter().copied().find_map(tls_hint).unwrap_or(CONNECT_HINT)))
}

/// The kind of a [`Failure`]. Its value is the exit code of the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// A failure that no other code covers.
    Failed = 1,
    /// The arguments or the configuration are invalid.
    Usage = 2,
    /// The requested resource does not exist.
    NotFound = 3,
    /// No server can serve the request at the moment.
    Unavailable = 4,
    /// The resource to create already exists.
    AlreadyExists = 5,
    /// A destructive command was not confirmed, and changed nothing.
    Unconfirmed = 6,
    /// The cluster has broken a guarantee, for example by losing a message.
    Violation = 7,
}

/// The user-facing error of a failed command.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    exit: Exit,
    message: String,
    /// The suggested remedy.
    hint: Option<String>,
    suspect: Option<Suspect>,
}

/// The address at which a client request failed for an unknown reason.
#[derive(Debug, PartialEq, Eq)]
enum Suspect {
    /// No connection was established.
    Unreachable(String),
    /// The connection broke, or the response was invalid.
    Broken(String),
}

impl Failure {
    /// Creates a failure. Control characters in `message` are escaped.
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        let message = text::escape(&message.to_string()).into_owned();
        Self { exit, message, hint: None, suspect: None }
    }

    /// Creates a failure of the kind [`Exit::Usage`].
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a failure of the kind [`Exit::Failed`].
    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Fails with [`Exit::Unavailable`] and names the broker groups in `missing`, if there are any.
    /// A command calls it after it has printed its partial result.
    pub fn check_complete(missing: &[MissingBrokerGroup]) -> Result<(), Self> {
        if missing.is_empty() {
            return Ok(());
        }
        let line = |missing: &MissingBrokerGroup| {
            format!("  broker group {} is missing: {}", missing.name, missing.reason)
        };
        let failure = Self::new(Exit::Unavailable, "the result does not cover the whole cluster");
        let failure = failure.details(missing.iter().map(line));
        Err(failure.hint("if a broker group is down, `raftmq cluster status` shows the remedy"))
    }

    /// Appends `lines` to the message, each on its own line.
    pub fn details(mut self, lines: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.message = format!("{}\n{}", self.message, text::lines(lines)).trim_end().to_owned();
        self
    }

    /// Sets the suggested remedy.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prefixes the message with what it concerns.
    pub fn about(self, subject: &str) -> Self {
        Self { message: format!("{}: {}", text::escape(subject), self.message), ..self }
    }

    /// Returns the message without the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Sets the hint unless the failure already has one.
    pub(crate) fn or_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint.get_or_insert_with(|| hint.into());
        self
    }

    /// Corrects the hint if the unreachable server is not one of `endpoints`, but a broker that a
    /// route has named.
    pub fn behind(self, endpoints: &[String]) -> Self {
        if !matches!(&self.suspect, Some(Suspect::Unreachable(at)) if !endpoints.contains(at)) {
            return self;
        }
        self.hint(
            "a broker in the topic's route is down or unreachable from this machine; check \
             `raftmq cluster status` and `raftmq doctor`",
        )
    }

    /// Replaces a vague connection error with its cause, if that is a wrong port or a TLS mismatch.
    pub async fn explained(self) -> Self {
        let Some(Suspect::Unreachable(address) | Suspect::Broken(address)) = &self.suspect else {
            return self;
        };
        let Some(cause) = probe::port_problem(address).await else { return self };
        RpcError::Connect { address: address.clone(), cause }.into()
    }

    /// Returns the kind of the failure.
    pub fn exit(&self) -> Exit {
        self.exit
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {}", text::escape(hint)),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Failure::failed(error)
    }
}

impl From<TlsError> for Failure {
    fn from(error: TlsError) -> Self {
        Failure::usage(error)
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let (exit, hint) = match &error {
            AdminError::Unreachable(tried) => {
                let causes: Vec<_> = tried.iter().map(|(_, cause)| cause).collect();
                connection_exit_and_hint(&causes)
            }
            AdminError::Unavailable(_) => {
                (Exit::Unavailable, Some("run `raftmq cluster status` to see which nodes are down"))
            }
            AdminError::Unknown { .. } => (
                Exit::Unavailable,
                Some(
                    "the request may have succeeded; check `raftmq cluster status` before a retry",
                ),
            ),
            AdminError::Rejected { code: tonic::Code::Unauthenticated, .. } => {
                (Exit::Failed, Some(AUTH_HINT))
            }
            AdminError::Rejected { code, .. } => (exit_for_grpc_code(*code), None),
            AdminError::InvalidAddress(_)
            | AdminError::InvalidBrokerGroup(_)
            | AdminError::Ambiguous(_) => (Exit::Usage, None),
        };
        Failure { hint: hint.map(str::to_owned), ..Failure::new(exit, error) }
    }
}

fn exit_for_grpc_code(code: tonic::Code) -> Exit {
    match code {
        tonic::Code::NotFound => Exit::NotFound,
        tonic::Code::AlreadyExists => Exit::AlreadyExists,
        tonic::Code::Unavailable | tonic::Code::ResourceExhausted => Exit::Unavailable,
        _ => Exit::Failed,
    }
}

impl From<RpcError> for Failure {
    fn from(error: RpcError) -> Self {
        let (exit, hint) = match &error {
            RpcError::NoAddress | RpcError::InvalidAddress { .. } => (Exit::Usage, None),
            RpcError::Connect { cause, .. } => connection_exit_and_hint(&[cause]),
            RpcError::Timeout { .. } | RpcError::Transport { .. } => {
                (Exit::Unavailable, Some("check `raftmq cluster status`"))
            }
            RpcError::Rejected { code: Code::Unauthorized, .. }
                if raftmq_client::credentials().is_some() =>
            {
                (Exit::Failed, Some(POLICY_HINT))
            }
            RpcError::Rejected { code, .. } => exit_and_hint(*code),
            RpcError::Malformed { .. } => {
                (Exit::Failed, Some("is that the client port of a RaftMQ or RocketMQ 5 server?"))
            }
        };
        let suspect = match &error {
            RpcError::Connect { address, cause: ConnectError::Unreachable(_) } => {
                Some(Suspect::Unreachable(address.clone()))
            }
            RpcError::Transport { address, .. } | RpcError::Malformed { address, .. } => {
                Some(Suspect::Broken(address.clone()))
            }
            _ => None,
        };
        Failure { hint: hint.map(str::to_owned), suspect, ..Failure::new(exit, error) }
    }
}

fn exit_and_hint(code: Code) -> (Exit, Option<&'static str>) {
    match code {
        Code::TopicNotFound => {
            (Exit::NotFound, Some("list topics with `raftmq topic list`, or create the topic"))
        }
        Code::ConsumerGroupNotFound => (
            Exit::NotFound,
            Some("list groups with `raftmq group list`, or create it: `raftmq group create NAME`"),
        ),
        Code::Unauthorized => (Exit::Failed, Some(AUTH_HINT)),
        Code::NotFound | Code::MessageNotFound | Code::OffsetNotFound => (Exit::NotFound, None),
        // There is no leader, a disk is nearly full, or the object store is unreachable. The
        // server's message names the cause, so the hint must not guess.
        Code::HaNotAvailable | Code::Forbidden => {
            (Exit::Unavailable, Some("check `raftmq cluster status`"))
        }
        Code::TooManyRequests | Code::RequestTimeout | Code::ProxyTimeout => {
            (Exit::Unavailable, Some("the server is busy; retry later"))
        }
        Code::MessagePropertyConflictWithType => (
            Exit::Failed,
            Some(
                "FIFO topics require --message-group, DELAY topics --delay, PRIORITY topics \
                 --priority and LITE topics --lite-topic; NORMAL topics accept none of these",
            ),
        ),
        Code::NotImplemented => {
            (Exit::Failed, Some("is --endpoint a broker or name server of this version?"))
        }
        _ => (Exit::Failed, None),
    }
}

impl From<remoting::RemotingError> for Failure {
    fn from(error: remoting::RemotingError) -> Self {
        match error {
            _ if error.is_transient() => Self::new(Exit::Unavailable, error),
            remoting::RemotingError::NotFound(_) => Self::new(Exit::NotFound, error),
            _ => Self::failed(error),
        }
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        let attempts = match error.attempts.len() {
            1 => String::new(),
            count => format!(" after {count} attempts"),
        };
        let cause = Failure::from(error.last);
        let message =
            format!("failed to send message {}{attempts}: {}", error.message_id, cause.message);
        Failure { message, ..cause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_topic_is_not_found_and_has_a_hint() {
        let missing = remoting::RemotingError::NotFound("no such topic".to_owned());
        assert_eq!(Failure::from(missing).exit, Exit::NotFound);
        let failure = Failure::from(RpcError::Rejected {
            address: "a:1".to_owned(),
            rpc: "QueryRoute",
            code: Code::TopicNotFound,
            message: "topic x does not exist".to_owned(),
        });
        assert_eq!(failure.exit, Exit::NotFound);
        assert!(failure.to_string().contains("\n  hint: "), "{failure}");
    }

    #[test]
    fn hint_follows_the_kind_of_a_connection_error_and_not_its_text() {
        let text = || "this is a certificate that requires TLS".to_owned();
        for (cause, exit, hint) in [
            (ConnectError::Unreachable(text()), Exit::Unavailable, Some(CONNECT_HINT)),
            (ConnectError::ServerCertificate(text()), Exit::Unavailable, Some(CERTIFICATE_HINT)),
            (ConnectError::ClientCertificate, Exit::Usage, Some(CERTIFICATE_HINT)),
            (ConnectError::TlsMismatch(""), Exit::Usage, Some(TLS_HINT)),
            (ConnectError::WrongPort(text()), Exit::Unavailable, None),
        ] {
            let failure = Failure::from(RpcError::Connect { address: "a:1".to_owned(), cause });
            assert_eq!((failure.exit, failure.hint.as_deref()), (exit, hint), "{failure}");
        }
    }

    #[test]
    fn message_type_conflict_hint_lists_the_option_for_each_type() {
        let (exit, hint) = exit_and_hint(Code::MessagePropertyConflictWithType);
        assert_eq!(exit, Exit::Failed);
        assert!(hint.is_some_and(|hint| hint.contains("FIFO topics require --message-group")));
    }

    #[test]
    fn hint_does_not_contradict_the_cause_from_the_server() {
        let failure = Failure::from(RpcError::Rejected {
            address: "a:1".to_owned(),
            rpc: "ReceiveMessage",
            code: Code::HaNotAvailable,
            message: "the object store is unreachable".to_owned(),
        });
        assert_eq!(failure.exit, Exit::Unavailable);
        assert!(!failure.to_string().contains("leader"), "{failure}");
    }
}
