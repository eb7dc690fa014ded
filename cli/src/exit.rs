//! Command failures: the error message, an optional hint, and the exit code.

use std::process::ExitCode;
use std::{fmt, io};

use raftmq_client::{AdminError, RpcError, SendError, remoting};
use raftmq_proto::v2::Code;
use raftmq_transport::TlsError;

use crate::{logging, output};

/// The list of exit codes in `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  not found: no such topic or consumer group, or no message arrived within the wait time
  4  not available: no server was reachable or able to serve the request; retry later
  5  already exists
 70  fatal broker error: the disk failed or the data is corrupt (servers only)";

/// The hint for a request that fails authentication or authorization.
const AUTH_HINT: &str = "authenticate with RAFTMQ_ACCESS_KEY and RAFTMQ_SECRET_KEY, and check the \
                       user's policies; see `raftmq user --help` and `raftmq policy --help`";

/// The hint for an unreachable broker. It mentions TLS, because a port that requires a client
/// certificate closes connections that present none.
const CONNECT_HINT: &str = "is a broker running there? Start one with `raftmq dev`, or pass your \
                       brokers' admin addresses in --admin or RAFTMQ_ADMIN. For TLS, set \
                       RAFTMQ_TLS_CA, RAFTMQ_TLS_CERTIFICATE and RAFTMQ_TLS_KEY; see \
                       `raftmq init-security --help`";

/// The hint for a TLS handshake in which one side rejects the other side's certificate.
pub const CERTIFICATE_HINT: &str = "renew the certificate if it has expired; otherwise make the other \
                               side trust its CA (RAFTMQ_TLS_CA for clients, tls_ca for nodes); \
                               see docs/security.md";

/// Returns the certificate hint if the connection error `cause` mentions a certificate, and `hint`
/// otherwise.
pub fn certificate_hint_or<'a>(cause: &str, hint: &'a str) -> &'a str {
    if cause.contains("certificate") { CERTIFICATE_HINT } else { hint }
}

/// A non-zero exit code.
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
}

/// The user-facing error of a failed command.
#[derive(Debug)]
pub struct Failure {
    exit: Exit,
    message: String,
    /// The suggested remedy.
    hint: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self { exit, message: output::escape(&message.to_string()).into_owned(), hint: None }
    }

    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, message)
    }

    /// Appends `lines` to the message, each on its own line.
    pub fn details(mut self, lines: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.message = format!("{}\n{}", self.message, output::lines(lines)).trim_end().to_owned();
        self
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Sets the hint unless the failure already has one.
    pub fn or_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint.get_or_insert_with(|| hint.into());
        self
    }

    /// Prints the failure to standard error and returns its exit code.
    pub fn report(&self) -> ExitCode {
        logging::print(&format!("error: {self}\n"));
        ExitCode::from(self.exit as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {}", output::escape(hint)),
            None => Ok(()),
        }
    }
}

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
            AdminError::Unreachable(_) => {
                (Exit::Unavailable, Some(certificate_hint_or(&error.to_string(), CONNECT_HINT)))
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
            AdminError::UnknownBrokerGroups(_) => (Exit::Unavailable, None),
            AdminError::Rejected { code, .. } => (exit_for_grpc_code(*code), None),
            AdminError::InvalidAddress(_) | AdminError::InvalidBrokerGroup(_) => {
                (Exit::Usage, None)
            }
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
            RpcError::Connect { cause, .. } => (
                Exit::Unavailable,
                Some(certificate_hint_or(
                    cause,
                    "is a name server or broker running there? Start both with `raftmq dev`, or \
                     pass your servers' addresses in --endpoint or RAFTMQ_ENDPOINT",
                )),
            ),
            RpcError::Timeout { .. } => (Exit::Unavailable, Some("check `raftmq cluster status`")),
            RpcError::Transport { .. } => (
                Exit::Unavailable,
                Some(
                    "if the port requires TLS, set RAFTMQ_TLS_CA; otherwise check \
                     `raftmq cluster status`",
                ),
            ),
            RpcError::Rejected { code, .. } => exit_and_hint(*code),
            RpcError::Malformed { .. } => {
                (Exit::Failed, Some("is that the client port of a RaftMQ or RocketMQ 5 server?"))
            }
        };
        Failure { hint: hint.map(str::to_owned), ..Failure::new(exit, error) }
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
            remoting::RemotingError::Transport { .. } => Self::new(Exit::Unavailable, error),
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
    fn every_exit_code_is_documented() {
        use Exit::*;
        for exit in [Failed, Usage, NotFound, Unavailable, AlreadyExists] {
            assert!(EXIT_CODES.contains(&format!("\n  {}  ", exit as u8)), "{exit:?}");
        }
    }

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
    fn expired_certificate_gets_the_certificate_hint() {
        let connect = |cause: &str| {
            let (address, cause) = ("a:1".to_owned(), cause.to_owned());
            Failure::from(RpcError::Connect { address, cause }).hint.unwrap()
        };
        assert_eq!(connect("invalid peer certificate: Expired"), CERTIFICATE_HINT);
        assert!(connect("Connection refused").contains("running there?"));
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
