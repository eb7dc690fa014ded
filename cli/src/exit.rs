//! Command failures: the error message, an optional hint, and the exit code.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::{fmt, io};

use raftmq_client::{AdminError, Missing, RpcError, SendError, probe, remoting};
use raftmq_proto::raftmq::MissingBrokerGroup;
use raftmq_proto::v2::Code;
use raftmq_transport::TlsError;

use crate::{escaping, logging};

/// The list of exit codes in `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure
  2  invalid usage or configuration
  3  not found: no such topic or consumer group, or no message arrived within the wait time
  4  not available: no server was reachable or able to serve the request, or the result or
     change does not cover every broker group; retry later
  5  already exists
  6  not confirmed: a destructive command showed its preview and changed nothing
  7  violation: `verify` or `bench end-to-end` found a lost message or another broken guarantee
 70  fatal broker error: the disk failed or the data is corrupt (servers only)";

/// The hint for a request that fails authentication.
const AUTH_HINT: &str = "authenticate with RAFTMQ_ACCESS_KEY and RAFTMQ_SECRET_KEY, or a profile; see \
                       `raftmq user --help`";

/// The hint for a request of an authenticated user that lacks a permission.
const POLICY_HINT: &str = "a super user can grant the permission; see `raftmq policy --help`";

/// The hint for an unreachable server.
const CONNECT_HINT: &str = "is a server running there? Start one with `raftmq dev`, or pass a name \
                       server's address in --endpoint, RAFTMQ_ENDPOINT or a profile";

/// The hint for a port that requires TLS, or that does not support it.
const TLS_HINT: &str = "RAFTMQ_TLS_CA, RAFTMQ_TLS_CERTIFICATE and RAFTMQ_TLS_KEY, or a profile, name \
                       the TLS files; see `raftmq profile --help`";

/// The hint for a TLS handshake in which one side rejects the other side's certificate.
pub const CERTIFICATE_HINT: &str = "renew the certificate if it has expired; otherwise make the other \
                               side trust its CA (RAFTMQ_TLS_CA for clients, tls_ca for nodes); \
                               see docs/guides/tls.md";

/// Returns the hint for a connection error `cause` that concerns TLS or a certificate, and `hint`
/// otherwise.
pub fn certificate_hint_or<'a>(cause: &str, hint: &'a str) -> &'a str {
    if cause.contains("requires TLS") || cause.contains("not use TLS") {
        TLS_HINT
    } else if cause.contains("certificate") {
        CERTIFICATE_HINT
    } else {
        hint
    }
}

/// Returns the exit code and the hint for a connection error. A retry does not remedy wrong TLS
/// settings, and a `cause` that names a wrong port needs no hint.
fn connection_exit_and_hint(cause: &str) -> (Exit, Option<&'static str>) {
    let is_mismatch = raftmq_client::is_tls_mismatch(cause);
    let hint = (!cause.contains("(this is ") && !cause.starts_with("this is "))
        .then(|| certificate_hint_or(cause, CONNECT_HINT));
    (if is_mismatch { Exit::Usage } else { Exit::Unavailable }, hint)
}

/// The broker groups that the requests of this command have not covered, with the reasons.
static MISSING: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// The name servers that do not reflect a change of this command yet.
static MISSING_NAME_SERVERS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Records that a request has not covered a server. The command continues, because it must still
/// print its result, such as a generated secret key.
pub fn record_missing(missing: Missing) {
    match missing {
        Missing::BrokerGroup(MissingBrokerGroup { name, reason }) => {
            MISSING.lock().unwrap_or_else(PoisonError::into_inner).insert(name, reason);
        }
        Missing::NameServer(address) => {
            let is_new = MISSING_NAME_SERVERS
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(address.clone());
            if is_new {
                tracing::warn!(
                    name_server = address,
                    "a name server does not reflect the change yet"
                );
            }
        }
    }
}

/// Returns the name servers that [`record_missing`] has recorded.
pub fn recorded_name_servers() -> Vec<String> {
    MISSING_NAME_SERVERS.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
}

/// Returns the broker groups that [`record_missing`] has recorded.
pub fn recorded_missing() -> Vec<MissingBrokerGroup> {
    let recorded = MISSING.lock().unwrap_or_else(PoisonError::into_inner).clone();
    recorded.into_iter().map(|(name, reason)| MissingBrokerGroup { name, reason }).collect()
}

/// Fails like [`Failure::check_complete`] if [`record_missing`] has recorded a broker group.
pub fn check_missing() -> Result<(), Failure> {
    let missing = recorded_missing();
    MISSING.lock().unwrap_or_else(PoisonError::into_inner).clear();
    Failure::check_complete(&missing)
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
    /// The address at which a client request failed for an unknown reason.
    suspect_address: Option<String>,
}

impl Failure {
    pub fn new(exit: Exit, message: impl fmt::Display) -> Self {
        let message = escaping::escape(&message.to_string()).into_owned();
        Self { exit, message, hint: None, suspect_address: None }
    }

    pub fn usage(message: impl fmt::Display) -> Self {
        Self::new(Exit::Usage, message)
    }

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
        self.message =
            format!("{}\n{}", self.message, escaping::lines(lines)).trim_end().to_owned();
        self
    }

    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prefixes the message with what it concerns.
    pub fn about(self, subject: &str) -> Self {
        Self { message: format!("{}: {}", escaping::escape(subject), self.message), ..self }
    }

    /// Returns the message without the hint.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Sets the hint unless the failure already has one.
    pub fn or_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint.get_or_insert_with(|| hint.into());
        self
    }

    /// Corrects the hint if the unreachable server is not one of `endpoints`, but a broker that a
    /// route has named.
    pub fn behind(self, endpoints: &[String]) -> Self {
        let is_routed = self.suspect_address.as_ref().is_some_and(|at| !endpoints.contains(at));
        if !is_routed || self.hint.as_deref() != Some(CONNECT_HINT) {
            return self;
        }
        self.hint(
            "a broker in the topic's route is down or unreachable from this machine; check \
             `raftmq cluster status` and `raftmq doctor`",
        )
    }

    /// Replaces a vague connection error with its cause, if that is a wrong port or a TLS mismatch.
    pub(crate) async fn explained(self) -> Self {
        let Some(address) = &self.suspect_address else { return self };
        let Some(cause) = probe::port_problem(address, &self.message).await else { return self };
        RpcError::Connect { address: address.clone(), cause }.into()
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
            Some(hint) => write!(f, "\n  hint: {}", escaping::escape(hint)),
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
            AdminError::Unreachable(_) => connection_exit_and_hint(&error.to_string()),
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
            RpcError::Connect { cause, .. } => connection_exit_and_hint(cause),
            RpcError::Timeout { .. } | RpcError::Transport { .. } => {
                (Exit::Unavailable, Some("check `raftmq cluster status`"))
            }
            RpcError::Rejected { code: Code::Unauthorized, message, .. }
                if message.contains("permission denied") =>
            {
                (Exit::Failed, Some(POLICY_HINT))
            }
            RpcError::Rejected { code, .. } => exit_and_hint(*code),
            RpcError::Malformed { .. } => {
                (Exit::Failed, Some("is that the client port of a RaftMQ or RocketMQ 5 server?"))
            }
        };
        let suspect_address = match &error {
            RpcError::Connect { address, .. }
            | RpcError::Transport { address, .. }
            | RpcError::Malformed { address, .. } => Some(address.clone()),
            _ => None,
        };
        Failure { hint: hint.map(str::to_owned), suspect_address, ..Failure::new(exit, error) }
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
    fn every_exit_code_is_documented() {
        use Exit::*;
        for exit in [Failed, Usage, NotFound, Unavailable, AlreadyExists, Unconfirmed] {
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
            let address = "a:1".to_owned();
            let cause = cause.to_owned();
            Failure::from(RpcError::Connect { address, cause }).hint.unwrap()
        };
        assert_eq!(connect("invalid peer certificate: Expired"), CERTIFICATE_HINT);
        assert!(connect("Connection refused").contains("running there?"));
    }

    #[test]
    fn authenticated_user_is_not_told_to_authenticate() {
        let hint = |message: &str| {
            let address = "a:1".to_owned();
            let message = message.to_owned();
            let code = Code::Unauthorized;
            Failure::from(RpcError::Rejected { address, rpc: "Telemetry", code, message }).hint
        };
        assert_eq!(hint("permission denied: user shop needs Sub").unwrap(), POLICY_HINT);
        assert_eq!(hint("the request is not signed").unwrap(), AUTH_HINT);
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
