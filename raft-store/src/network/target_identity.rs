//! The intended recipient of a Raft message, which is sent with each gRPC request and at the start
//! of each framed connection, and is checked on receipt.
//!
//! Another node, a node of another broker group, or the same node with a new volume (data
//! directory) can appear at an old address. Without the check, the leader could count entries as
//! replicated on a node that lacks them, or be deposed by a higher term from another group.
//!
//! This is not authentication; `raftmq_env::net` authenticates peers if TLS is configured.

use crate::types::NodeId;
use raftmq_proto::header;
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

    /// Returns the identity as text, in the form in which it is sent.
    pub(crate) fn name(&self) -> &str {
        self.value.to_str().unwrap_or_default()
    }

    /// Rejects a gRPC request for another group.
    pub(crate) fn check_group(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.check_group_name(header(metadata, TARGET_HEADER))
    }

    /// Rejects a gRPC request that names a different recipient or none.
    pub(crate) fn check(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.check_name(header(metadata, TARGET_HEADER))
    }

    /// Rejects the name of a recipient in another group.
    pub(crate) fn check_group_name(&self, name: &str) -> Result<(), Status> {
        match (name.split_once('/'), self.name().split_once('/')) {
            (Some((group, _)), Some((own_group, _))) if group == own_group => Ok(()),
            _ => self.check_name(name),
        }
    }

    /// Rejects the name of a different recipient.
    pub(crate) fn check_name(&self, name: &str) -> Result<(), Status> {
        if !name.is_empty() && name == self.name() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the message is addressed to {name:?}, but this node is {:?}",
            self.name()
        )))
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
