//! Request errors, and whether a failed request may still have taken effect.

use std::error::Error;
use std::time::Duration;
use std::{io, iter};

use raftmq_proto::v2::{Code, Status};
use raftmq_transport::is_certificate_error;

/// The error of a failed gRPC request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RpcError {
    /// The list of addresses is empty.
    #[error("no server address was given")]
    NoAddress,
    /// An address is not in the form `host:port`.
    #[error("invalid address {address:?}: expected host:port")]
    InvalidAddress {
        /// The invalid address.
        address: String,
    },
    /// The connection could not be established, so nothing was sent.
    #[error("failed to connect to {address}: {cause}")]
    Connect {
        /// The server, as `host:port`.
        address: String,
        /// The reason.
        cause: ConnectError,
    },
    /// No response arrived within the timeout. The server may have received the request.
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
    Transport {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// The gRPC status, as text.
        cause: String,
    },
    /// The server responded with a status other than OK.
    #[error("{rpc} at {address} was rejected: {message} ({})", code.as_str_name())]
    Rejected {
        /// The server, as `host:port`.
        address: String,
        /// The name of the RPC.
        rpc: &'static str,
        /// The status code of the response.
        code: Code,
        /// The status message of the response.
        message: String,
    },
    /// The response violates the protocol, or the server does not implement the RPC.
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

/// The reason why an address does not lead to a server that takes the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The connection failed or timed out, or leads to another node.
    #[error("{0}")]
    Unreachable(String),
    /// This process rejects the server's certificate.
    #[error("{0}")]
    ServerCertificate(String),
    /// The server rejects this process's certificate.
    #[error(
        "this port rejected the client certificate: it has expired, is from another CA or is not \
         an operator's, or this is a peer port, which accepts only brokers"
    )]
    ClientCertificate,
    /// Only one side uses TLS, or the port requires a client certificate.
    #[error("{0}")]
    TlsMismatch(&'static str),
    /// The port serves something else. The text names the right port.
    #[error("{0}")]
    WrongPort(String),
    /// The server responded, but cannot serve the request now.
    #[error("{message}")]
    Declined {
        /// The server's error message.
        message: String,
        /// The reason why the one broker group that the request needs is unavailable.
        outage: Option<Box<str>>,
    },
}

impl ConnectError {
    /// Classifies a failed connection by the innermost source of `error`, which says for example
    /// `Connection refused` instead of `transport error`.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let root = sources(error).last().unwrap_or(error);
        if root.downcast_ref::<io::Error>().is_some_and(is_certificate_error) {
            Self::ServerCertificate(root.to_string())
        } else {
            Self::Unreachable(root.to_string())
        }
    }

    /// Returns the error for a server that has not responded within `timeout`.
    pub fn timed_out(timeout: Duration) -> Self {
        Self::Unreachable(format!("no response within {timeout:?}"))
    }

    /// Returns whether other TLS settings of this process would remedy the error.
    pub fn is_tls_mismatch(&self) -> bool {
        matches!(self, Self::TlsMismatch(_) | Self::ClientCertificate)
    }
}

/// Whether a failed request may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request had no effect and never will.
    NotApplied,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

impl RpcError {
    /// Returns whether the request may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::NoAddress | Self::InvalidAddress { .. } | Self::Connect { .. } => {
                Outcome::NotApplied
            }
            Self::Timeout { .. } | Self::Transport { .. } | Self::Malformed { .. } => {
                Outcome::Unknown
            }
            // Codes 4xxxx mean that the request was rejected before it was executed. With other
            // codes, the server may have made a Raft proposal whose result it did not see.
            Self::Rejected { code, .. } if is_client_error(*code) => Outcome::NotApplied,
            Self::Rejected { .. } => Outcome::Unknown,
        }
    }

    /// Returns the status code if the server rejected the request.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Rejected { code, .. } => Some(*code),
            _ => None,
        }
    }

    /// Returns whether the same request could succeed later or on another server.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::NoAddress | Self::InvalidAddress { .. } => false,
            Self::Rejected { code: Code::TooManyRequests, .. } => true,
            Self::Rejected { code, .. } => !is_client_error(*code) && *code != Code::NotImplemented,
            Self::Connect { .. }
            | Self::Timeout { .. }
            | Self::Transport { .. }
            | Self::Malformed { .. } => true,
        }
    }

    /// Returns whether the server did not respond, in which case it should be avoided temporarily.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Timeout { .. } | Self::Transport { .. })
    }

    /// Converts the status of a response into a result. A missing status is a protocol violation.
    pub fn check(address: &str, rpc: &'static str, status: Option<Status>) -> Result<(), RpcError> {
        let address = address.to_owned();
        let Some(status) = status else {
            let problem = "the status is missing".to_owned();
            return Err(Self::Malformed { address, rpc, problem });
        };
        match status.code() {
            Code::Ok => Ok(()),
            code => Err(Self::Rejected { address, rpc, code, message: status.message }),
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
        if let Some(error) = find_source::<tonic::ConnectError>(status) {
            return Self::Connect { address, cause: ConnectError::of(error) };
        }
        if find_source::<tonic::TimeoutExpired>(status).is_some()
            || status.code() == tonic::Code::DeadlineExceeded
        {
            return Self::Timeout { address, rpc, timeout };
        }
        if status.code() == tonic::Code::Unimplemented {
            let problem = "this port does not implement the RPC".to_owned();
            return Self::Malformed { address, rpc, problem };
        }
        let cause = match status.message() {
            "" => status.code().to_string(),
            text => text.to_owned(),
        };
        Self::Transport { address, rpc, cause }
    }
}

/// Returns the first error of type `E` in the source chain of `error`.
pub(crate) fn find_source<E: Error + 'static>(error: &dyn Error) -> Option<&E> {
    sources(error).find_map(|source| source.downcast_ref())
}

fn sources(error: &dyn Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    iter::successors(error.source(), |&error| error.source())
}

fn is_client_error(code: Code) -> bool {
    (40_000..50_000).contains(&i32::from(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(code: Code) -> RpcError {
        RpcError::Rejected {
            address: "a:1".to_owned(),
            rpc: "SendMessage",
            code,
            message: "no".to_owned(),
        }
    }

    #[test]
    fn client_error_has_no_effect_and_is_not_retryable() {
        let error = rejected(Code::TopicNotFound);
        assert_eq!(error.outcome(), Outcome::NotApplied);
        assert!(!error.is_retryable());
        assert_eq!(error.to_string(), "SendMessage at a:1 was rejected: no (TOPIC_NOT_FOUND)");
    }

    #[test]
    fn throttled_request_is_retryable() {
        let error = rejected(Code::TooManyRequests);
        assert_eq!(error.outcome(), Outcome::NotApplied);
        assert!(error.is_retryable());
    }

    #[test]
    fn server_error_has_an_unknown_outcome() {
        let error = rejected(Code::HaNotAvailable);
        assert_eq!(error.outcome(), Outcome::Unknown);
        assert!(error.is_retryable());
    }
}
