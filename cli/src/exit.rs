//! How a command ends: what went wrong, what to do about it, and the exit code.

use std::fmt;
use std::io;
use std::process::ExitCode;

use raftmq_client::AdminError;
use raftmq_client::CallError;
use raftmq_client::SendError;
use raftmq_client::remoting;
use raftmq_listener::TlsError;
use raftmq_proto::v2::Code;

use crate::logging;

/// The meaning of every exit code, for `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  failed
  2  wrong usage or configuration
  3  not found: a topic, a consumer group, or no message within the waiting time
  4  not available: no server could be reached, or it could not serve now; try again
  5  exists already
 70  a broker ended itself: its disk failed, or its data is damaged (servers only)";

/// The hint when access control refuses a call, of a stranger or of a user who may not make it.
const SIGN_IN: &str = "RAFTMQ_ACCESS_KEY and RAFTMQ_SECRET_KEY say who you are, and policies what you may do: see `raftmq user \
                       --help` and `raftmq policy --help`";

/// The hint when no broker answers. A port that demands a certificate closes connections without one.
const CONNECT: &str = "is a broker running there? Start one with `raftmq dev`, or name the admin ports of yours with --admin \
                       or RAFTMQ_ADMIN. For TLS, set RAFTMQ_TLS_CA and two more: see `raftmq init-security --help`";

/// What helps when one end of a connection does not take the certificate of the other.
pub const CERTIFICATE: &str = "renew that certificate if it has expired; otherwise the other end must trust its CA \
                               (RAFTMQ_TLS_CA for clients, tls_ca for nodes): see docs/security.md";

/// `hint` helps when nobody answers, unless the cause is a certificate.
pub fn unless_certificate<'a>(cause: &str, hint: &'a str) -> &'a str {
    if cause.contains("certificate") { CERTIFICATE } else { hint }
}

/// An exit code other than 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Anything that has no code of its own.
    Failed = 1,
    /// Wrong arguments or configuration.
    Usage = 2,
    /// What was asked for does not exist.
    NotFound = 3,
    /// Nobody could serve the request at the moment.
    Unavailable = 4,
    /// What was to be made is there already.
    AlreadyExists = 5,
}

/// Why a command failed, in words for whoever typed it.
#[derive(Debug)]
pub struct Failure {
    exit: Exit,
    message: String,
    /// What to do next.
    hint: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self { exit, message: message.to_string(), hint: None }
    }

    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

    pub fn failed(message: impl fmt::Display) -> Self {
        Self::new(Exit::Failed, message)
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// The same for a failure that says nothing about what to do.
    pub fn or_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint.get_or_insert_with(|| hint.into());
        self
    }

    /// Prints it to standard error.
    pub fn report(&self) -> ExitCode {
        logging::print(&format!("error: {self}\n"));
        ExitCode::from(self.exit as u8)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {hint}"),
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
                (Exit::Unavailable, Some(unless_certificate(&error.to_string(), CONNECT)))
            }
            AdminError::Unserved(_) => {
                (Exit::Unavailable, Some("see which nodes are missing: `raftmq cluster status`"))
            }
            AdminError::Unknown { .. } => (
                Exit::Unavailable,
                Some("it may have been done; look at `raftmq cluster status` before you try again"),
            ),
            AdminError::Refused { code: tonic::Code::Unauthenticated, .. } => {
                (Exit::Failed, Some(SIGN_IN))
            }
            AdminError::Refused { code, .. } => (refusal_exit(*code), None),
            AdminError::Address(_) | AdminError::BrokerGroup(_) => (Exit::Usage, None),
        };
        Failure { hint: hint.map(str::to_owned), ..Failure::new(exit, error) }
    }
}

fn refusal_exit(code: tonic::Code) -> Exit {
    match code {
        tonic::Code::NotFound => Exit::NotFound,
        tonic::Code::AlreadyExists => Exit::AlreadyExists,
        tonic::Code::Unavailable | tonic::Code::ResourceExhausted => Exit::Unavailable,
        _ => Exit::Failed,
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let (exit, hint) = match &error {
            CallError::NoAddress | CallError::Address { .. } => (Exit::Usage, None),
            CallError::Connect { cause, .. } => (
                Exit::Unavailable,
                Some(unless_certificate(
                    cause,
                    "is a name server or broker running there? Start both with `raftmq dev`, or \
                     name yours with --endpoint or RAFTMQ_ENDPOINT",
                )),
            ),
            CallError::Timeout { .. } => {
                (Exit::Unavailable, Some("look at `raftmq cluster status`"))
            }
            CallError::Broken { .. } => (
                Exit::Unavailable,
                Some(
                    "if that port demands TLS, set RAFTMQ_TLS_CA; otherwise look at `raftmq cluster status`",
                ),
            ),
            CallError::Refused { code, .. } => advice(*code),
            CallError::Malformed { .. } => {
                (Exit::Failed, Some("is that the client port of a RaftMQ or RocketMQ 5 server?"))
            }
        };
        Failure { hint: hint.map(str::to_owned), ..Failure::new(exit, error) }
    }
}

fn advice(code: Code) -> (Exit, Option<&'static str>) {
    match code {
        Code::TopicNotFound => {
            (Exit::NotFound, Some("list topics with `raftmq topic list`, or create this one"))
        }
        Code::ConsumerGroupNotFound => (
            Exit::NotFound,
            Some("list groups with `raftmq group list`, or create it: `raftmq group create NAME`"),
        ),
        Code::Unauthorized => (Exit::Failed, Some(SIGN_IN)),
        Code::NotFound | Code::MessageNotFound | Code::OffsetNotFound => (Exit::NotFound, None),
        // There is no leader, a disk is nearly full, or the object store does not answer; the message says which.
        Code::HaNotAvailable | Code::Forbidden => {
            (Exit::Unavailable, Some("look at `raftmq cluster status`"))
        }
        Code::TooManyRequests | Code::RequestTimeout | Code::ProxyTimeout => {
            (Exit::Unavailable, Some("the server is busy; try again"))
        }
        Code::MessagePropertyConflictWithType => (
            Exit::Failed,
            Some(
                "FIFO messages have a --message-group, DELAY ones a --delay, PRIORITY ones a --priority, LITE ones a \
                 --lite-topic, and NORMAL ones none of these",
            ),
        ),
        Code::NotImplemented => {
            (Exit::Failed, Some("is --endpoint a broker or name server of this version?"))
        }
        _ => (Exit::Failed, None),
    }
}

impl From<remoting::CallError> for Failure {
    fn from(error: remoting::CallError) -> Self {
        match error {
            remoting::CallError::Broken { .. } => Self::new(Exit::Unavailable, error),
            remoting::CallError::NotFound(_) => Self::new(Exit::NotFound, error),
            _ => Self::failed(error),
        }
    }
}

impl From<SendError> for Failure {
    fn from(error: SendError) -> Self {
        let attempts = error.attempts.len();
        let mut failure = Failure::from(error.last);
        failure.message = match attempts {
            1 => format!("message {} was not sent: {}", error.message_id, failure.message),
            _ => format!(
                "message {} was not sent in {attempts} attempts: {}",
                error.message_id, failure.message
            ),
        };
        failure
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
    fn a_missing_topic_is_told_with_what_to_do() {
        let missing = remoting::CallError::NotFound("no such topic".to_owned());
        assert_eq!(Failure::from(missing).exit, Exit::NotFound);
        let failure = Failure::from(CallError::Refused {
            address: "a:1".to_owned(),
            rpc: "QueryRoute",
            code: Code::TopicNotFound,
            message: "topic x does not exist".to_owned(),
        });
        assert_eq!(failure.exit, Exit::NotFound);
        assert!(failure.to_string().contains("\n  hint: "), "{failure}");
    }

    #[test]
    fn a_certificate_that_has_expired_is_not_a_server_that_is_missing() {
        let connect = |cause: &str| {
            let (address, cause) = ("a:1".to_owned(), cause.to_owned());
            Failure::from(CallError::Connect { address, cause }).hint.unwrap()
        };
        assert_eq!(connect("invalid peer certificate: Expired"), CERTIFICATE);
        assert!(connect("Connection refused").contains("running there?"));
    }

    #[test]
    fn a_message_of_the_wrong_type_is_told_with_the_options_for_each_type() {
        let (exit, hint) = advice(Code::MessagePropertyConflictWithType);
        assert_eq!(exit, Exit::Failed);
        assert!(hint.is_some_and(|hint| hint.contains("FIFO messages have a --message-group")));
    }

    #[test]
    fn no_hint_names_another_cause_than_the_server() {
        let failure = Failure::from(CallError::Refused {
            address: "a:1".to_owned(),
            rpc: "ReceiveMessage",
            code: Code::HaNotAvailable,
            message: "the object store does not answer".to_owned(),
        });
        assert_eq!(failure.exit, Exit::Unavailable);
        assert!(!failure.to_string().contains("leader"), "{failure}");
    }
}
