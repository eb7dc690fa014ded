//! Records a messaging request as an operation in a Jepsen-style history, and decides whether it is
//! `ok`, `fail` (definitely had no effect) or `unknown`.

use parking_lot::Mutex;
use raftmq_client::remoting::RemotingError;
use raftmq_client::{Outcome, RpcError, SendError};
use raftmq_history::{Action, Phase};
use raftmq_proto::remoting::codes;
use raftmq_proto::v2::Code;

use super::external::ExternalOperation;
use super::recorder::{Recorder, monotonic_ns};

/// Awaits `request` and records it in `sink`.
///
/// `action` describes the operation. It is called with `None` before the request is sent, and with
/// the result afterwards. `node` names the node that sent a successful response, if it is known.
pub async fn record<T, E: Into<RequestError>>(
    sink: &impl Sink,
    request: impl Future<Output = Result<T, E>>,
    action: impl Fn(Option<&Result<T, RequestError>>) -> Action,
    node: fn(&T) -> Option<String>,
) -> Result<T, RequestError> {
    let invocation = action(None);
    let begin_ns = monotonic_ns();
    sink.invoked(&invocation);
    let result = request.await.map_err(Into::into);
    let end_ns = monotonic_ns();
    let completion = action(Some(&result));
    let (phase, node, error) = match &result {
        Ok(response) => (Phase::Ok, node(response), None),
        Err(error) if error.had_no_effect => (Phase::Fail, None, Some(error.text.clone())),
        Err(error) => (Phase::Unknown, None, Some(error.text.clone())),
    };
    let operation = ExternalOperation { begin_ns, end_ns, invocation, completion, phase, error };
    sink.completed(operation, node);
    result
}

/// A destination for recorded operations.
pub trait Sink {
    /// Called before the request is sent. If the request is cancelled, no completion follows.
    fn invoked(&self, invocation: &Action);
    /// Called when the request has a result.
    fn completed(&self, operation: ExternalOperation, node: Option<String>);
}

/// Writes each event to the history immediately, for the process (logical client) whose ID is the
/// `u32`.
impl Sink for (&Recorder, u32) {
    fn invoked(&self, invocation: &Action) {
        self.0.write(self.1, Phase::Invoke, invocation.clone(), None, None);
    }

    fn completed(&self, operation: ExternalOperation, node: Option<String>) {
        self.0.write(self.1, operation.phase, operation.completion, node, operation.error);
    }
}

/// Collects completed operations, for statistics or for [`Recorder::merge`].
impl Sink for Mutex<Vec<ExternalOperation>> {
    fn invoked(&self, _invocation: &Action) {}

    fn completed(&self, operation: ExternalOperation, _node: Option<String>) {
        self.lock().push(operation);
    }
}

/// The error of a failed request.
#[derive(Debug)]
pub struct RequestError {
    /// Whether the request definitely had no effect.
    pub(crate) had_no_effect: bool,
    /// The status code, if the request was a single attempt to which a broker responded.
    pub(crate) code: Option<Code>,
    pub(crate) text: String,
}

impl RequestError {
    /// Returns whether a broker responded and rejected the request without executing it.
    pub(crate) fn is_rejection(&self) -> bool {
        self.code.is_some() && self.had_no_effect
    }

    /// Converts the error of a request that invalidates its own receipt handle, for which
    /// `InvalidReceiptHandle` is an unknown outcome. A follower that forwards the request and loses
    /// the leader's response retries with the old handle, so the first attempt may have succeeded.
    pub(crate) fn unknown_if_handle_invalid(error: RpcError) -> Self {
        let mut error = Self::from(error);
        error.had_no_effect &= error.code != Some(Code::InvalidReceiptHandle);
        error
    }
}

impl From<RpcError> for RequestError {
    fn from(error: RpcError) -> Self {
        let had_no_effect = error.outcome() == Outcome::NotApplied;
        Self { had_no_effect, code: error.code(), text: error.to_string() }
    }
}

impl From<SendError> for RequestError {
    fn from(error: SendError) -> Self {
        let had_no_effect = error.outcome() == Outcome::NotApplied;
        Self { had_no_effect, code: None, text: error.to_string() }
    }
}

/// Of the remoting protocol's errors, only a denial proves that the request had no effect.
impl From<RemotingError> for RequestError {
    fn from(error: RemotingError) -> Self {
        let code = error.has_code(codes::NO_PERMISSION).then_some(Code::Unauthorized);
        Self { had_no_effect: code.is_some(), code, text: error.to_string() }
    }
}

/// An `anyhow::Error` comes from an official RocketMQ client, and never proves that the request had
/// no effect.
impl From<anyhow::Error> for RequestError {
    fn from(error: anyhow::Error) -> Self {
        Self { had_no_effect: false, code: None, text: format!("{error:#}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_client_errors_definitely_had_no_effect() {
        let address = String::new;
        let rpc = "AckMessage";
        let rejected =
            |code| RpcError::Rejected { address: address(), rpc, code, message: String::new() };
        let malformed = RpcError::Malformed { address: address(), rpc, problem: String::new() };
        let invalid_handle = || rejected(Code::InvalidReceiptHandle);
        for (result, expected) in [
            (Ok(()), Phase::Ok),
            (Err(invalid_handle().into()), Phase::Fail),
            (Err(RequestError::unknown_if_handle_invalid(invalid_handle())), Phase::Unknown),
            (Err(rejected(Code::HaNotAvailable).into()), Phase::Unknown),
            (Err(malformed.into()), Phase::Unknown),
            (Err(anyhow::anyhow!("a driver failed").into()), Phase::Unknown),
        ] {
            let operations: Mutex<Vec<ExternalOperation>> = Mutex::default();
            let request = std::future::ready::<Result<(), RequestError>>(result);
            let mark = Action::Mark { what: String::new() };
            let result = record(&operations, request, |_| mark.clone(), |_| None).await;
            assert_eq!(operations.lock()[0].phase, expected, "{result:?}");
            assert_eq!(result.is_err_and(|error| error.is_rejection()), expected == Phase::Fail);
        }
    }
}
