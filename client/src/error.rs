//! Request errors, and whether a failed request may still have taken effect.

use std::error::Error;
use std::time::Duration;

use raftmq_proto::v2::Code;
use raftmq_proto::v2::Status;

/// The error of a failed gRPC request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The list of addresses is empty.
    #[error("no server address was given")]
    NoAddress,
    /// An address is not in the form `host:port`.
    #[error("invalid address {address:?}: expected host:port")]
    Address {
        /// The invalid address.
        address: String,
    },
    /// The connection could not be established, so nothing was sent.
    #[error("failed to connect to {address}: {cause}")]
    Connect {
        /// The server, as `host:port`.
        address: String,
        /// The root cause, as text.
        cause: String,
    },
    /// The request was sent, but no response arrived within the timeout.
    #[error("{address} did not respond to {rpc} within {timeout:?}")]
    Timeout {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// The timeout that elapsed.
        timeout: Duration,
    },
    /// The connection or the server failed before the response arrived.
    #[error("{rpc} at {address} was interrupted: {cause}")]
    Broken {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// The gRPC status, as text.
        cause: String,
    },
    /// The server responded with a status other than OK.
    #[error("{rpc} at {address} was rejected: {message} ({})", code.as_str_name())]
    Refused {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// The status code of the response.
        code: Code,
        /// The status message of the response.
        message: String,
    },
    /// The response violates the protocol.
    #[error("{address} sent an invalid response to {rpc}: {problem}")]
    Malformed {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// A description of the violation.
        problem: String,
    },
}

/// Whether a failed request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request had no effect and never will.
    NotDone,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

impl CallError {
    /// Returns whether the request may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            CallError::NoAddress | CallError::Address { .. } | CallError::Connect { .. } => {
                Outcome::NotDone
            }
            CallError::Timeout { .. } | CallError::Broken { .. } | CallError::Malformed { .. } => {
                Outcome::Unknown
            }
            // Codes 4xxxx mean that the request was rejected before it was executed. With other
            // codes, the server may have made a Raft proposal whose result it did not see.
            CallError::Refused { code, .. } if is_about_request(*code) => Outcome::NotDone,
            CallError::Refused { .. } => Outcome::Unknown,
        }
    }

    /// Returns the status code if the server rejected the request.
    pub fn code(&self) -> Option<Code> {
        match self {
            CallError::Refused { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the same request could succeed later or on another server.
    pub fn is_worth_retrying(&self) -> bool {
        match self {
            CallError::NoAddress | CallError::Address { .. } => false,
            CallError::Refused { code: Code::TooManyRequests, .. } => true,
            CallError::Refused { code, .. } => {
                !is_about_request(*code) && *code != Code::NotImplemented
            }
            CallError::Connect { .. }
            | CallError::Timeout { .. }
            | CallError::Broken { .. }
            | CallError::Malformed { .. } => true,
        }
    }

    /// Returns whether the server did not respond, in which case it should be avoided temporarily.
    pub(crate) fn is_silence(&self) -> bool {
        matches!(
            self,
            CallError::Connect { .. } | CallError::Timeout { .. } | CallError::Broken { .. }
        )
    }

    /// Converts the status of a response into a result. A missing status is a protocol violation.
    pub(crate) fn check(
        address: &str,
        rpc: &'static str,
        status: Option<Status>,
    ) -> Result<(), CallError> {
        let address = address.to_owned();
        let Some(status) = status else {
            let problem = "the status is missing".to_owned();
            return Err(CallError::Malformed { address, rpc, problem });
        };
        match status.code() {
            Code::Ok => Ok(()),
            code => Err(CallError::Refused { address, rpc, code, message: status.message }),
        }
    }

    /// Converts a gRPC error. These errors concern the transport, because servers report request
    /// errors in the response's status field.
    pub(crate) fn from_grpc(
        address: &str,
        rpc: &'static str,
        timeout: Duration,
        status: &tonic::Status,
    ) -> Self {
        let address = address.to_owned();
        if let Some(error) = find::<tonic::ConnectError>(status) {
            return CallError::Connect { address, cause: root_cause(error) };
        }
        if find::<tonic::TimeoutExpired>(status).is_some()
            || status.code() == tonic::Code::DeadlineExceeded
        {
            return CallError::Timeout { address, rpc, timeout };
        }
        if status.code() == tonic::Code::Unimplemented {
            let problem = "this port does not implement the RPC".to_owned();
            return CallError::Malformed { address, rpc, problem };
        }
        let cause = match status.message() {
            "" => status.code().to_string(),
            text => text.to_owned(),
        };
        CallError::Broken { address, rpc, cause }
    }
}

/// Returns the message of the innermost source, for example `Connection refused` instead of
/// `transport error`.
pub(crate) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Returns the first error of type `E` in the source chain of `error`.
pub(crate) fn find<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    let mut cause = error.source();
    while let Some(error) = cause {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        cause = error.source();
    }
    None
}

fn is_about_request(code: Code) -> bool {
    (40_000..50_000).contains(&i32::from(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(code: Code) -> CallError {
        CallError::Refused {
            address: "a:1".to_owned(),
            rpc: "SendMessage",
            code,
            message: "no".to_owned(),
        }
    }

    #[test]
    fn a_judged_request_was_not_done_and_is_not_repeated() {
        let error = refused(Code::TopicNotFound);
        assert_eq!(error.outcome(), Outcome::NotDone);
        assert!(!error.is_worth_retrying());
        assert_eq!(error.to_string(), "SendMessage at a:1 was rejected: no (TOPIC_NOT_FOUND)");
    }

    #[test]
    fn a_busy_server_is_asked_again() {
        let error = refused(Code::TooManyRequests);
        assert_eq!(error.outcome(), Outcome::NotDone);
        assert!(error.is_worth_retrying());
    }

    #[test]
    fn what_failed_inside_the_server_may_have_been_done() {
        let error = refused(Code::HaNotAvailable);
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert!(error.is_worth_retrying());
    }
}
