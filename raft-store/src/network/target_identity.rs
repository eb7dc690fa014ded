//! The intended recipient of a Raft message, which is sent with each request and checked on
//! receipt.
//!
//! Another node, a node of another broker group, or the same node with a new volume (data
//! directory) can appear at an old address. Without the check, the leader could count entries as
//! replicated on a node that lacks them, or be deposed by a higher term from another group.
//!
//! This is not authentication; `raftmq_env::net` authenticates peers if TLS is configured.

use crate::types::NodeId;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Request, Status};

const TARGET_HEADER: &str = "raftmq-to";

/// The broker group id, node id and volume id of a recipient.
#[derive(Clone, Debug)]
pub(crate) struct TargetIdentity {
    value: MetadataValue<Ascii>,
}

impl TargetIdentity {
    pub(crate) fn new(group_id: u64, node_id: NodeId, volume_id: &str) -> Self {
        let value = format!("{group_id:016x}/{node_id}/{volume_id}");
        // A corrupt volume id may be an invalid header value. The fallback matches no intact node.
        Self { value: value.parse().unwrap_or(MetadataValue::from_static("")) }
    }

    /// Returns an identity that names only the group, for requests checked with `check_group`.
    pub(crate) fn any_in_group(group_id: u64) -> Self {
        Self::new(group_id, 0, "")
    }

    /// Rejects a message for another group.
    pub(crate) fn check_group(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let group = |value: &MetadataValue<Ascii>| {
            value.to_str().ok()?.split_once('/').map(|(group, _)| group.to_owned())
        };
        match metadata.get(TARGET_HEADER) {
            Some(value) if group(value) == group(&self.value) => Ok(()),
            _ => self.check(metadata),
        }
    }

    /// Rejects a message that names a different recipient or none.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        match metadata.get(TARGET_HEADER) {
            Some(value) if *value == self.value => Ok(()),
            other => Err(Status::failed_precondition(format!(
                "the message is addressed to {other:?}, but this node is {:?}",
                self.value
            ))),
        }
    }
}

impl Interceptor for TargetIdentity {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request.metadata_mut().insert(TARGET_HEADER, self.value.clone());
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message_to(mut target: TargetIdentity) -> MetadataMap {
        let request = target.call(Request::new(())).expect("the interceptor never fails");
        request.metadata().clone()
    }

    #[test]
    fn only_messages_for_this_group_node_and_volume_are_accepted() {
        let own = TargetIdentity::new(7, 2, "a");
        assert!(own.check(&message_to(TargetIdentity::new(7, 2, "a"))).is_ok());
        let another_node = own.check(&message_to(TargetIdentity::new(7, 3, "a")));
        assert_eq!(another_node.expect_err("rejected").code(), tonic::Code::FailedPrecondition);
        assert!(own.check(&message_to(TargetIdentity::new(8, 2, "a"))).is_err());
        assert!(own.check(&message_to(TargetIdentity::new(7, 2, "b"))).is_err());
        assert!(own.check(&MetadataMap::new()).is_err());
    }
}
