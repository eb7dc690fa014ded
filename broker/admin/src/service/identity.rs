//! The headers that carry the identity of an admin request to another node.
//!
//! The receiving node has authorized the request against its own copy of the catalog. The executing
//! node rejects it if that copy was out of date.

use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::request::{AuthContext, Operation};
use raftmq_proto::header;
use tonic::Status;
use tonic::metadata::MetadataMap;

const USER_HEADER: &str = "x-raftmq-user";
/// The catalog revision of the user against which the request was authorized.
const USER_REVISION_HEADER: &str = "x-raftmq-user-revision";
/// The IP address of the client, on which its policies may depend.
const SOURCE_HEADER: &str = "x-raftmq-user-address";
/// Marks the request of a node itself, which has no user.
const INTERNAL_HEADER: &str = "x-raftmq-internal";
/// The ID of the broker group that has sent the request to another one.
const SENDER_HEADER: &str = "x-raftmq-sender";
/// The catalog epoch of that broker group.
const SENDER_EPOCH_HEADER: &str = "x-raftmq-sender-epoch";

/// Replaces the identity headers, which a client may have set.
pub(super) fn set_user(metadata: &mut MetadataMap, access: &AuthContext) {
    match access.user.as_deref().and_then(|user| user.parse().ok()) {
        Some(user) => metadata.insert(USER_HEADER, user),
        None => metadata.remove(USER_HEADER),
    };
    metadata.insert(USER_REVISION_HEADER, access.revision.into());
    match access.from.to_string().parse() {
        Ok(address) => metadata.insert(SOURCE_HEADER, address),
        Err(_) => metadata.remove(SOURCE_HEADER),
    };
    metadata.remove(INTERNAL_HEADER);
    metadata.remove(SENDER_HEADER);
}

pub(super) fn set_internal(metadata: &mut MetadataMap) {
    metadata.insert(INTERNAL_HEADER, 1.into());
}

pub(super) fn set_sender(metadata: &mut MetadataMap, node: &Node) {
    metadata.insert(SENDER_HEADER, node.raft.broker_group_id().into());
    metadata.insert(SENDER_EPOCH_HEADER, node.catalog().version().epoch.into());
}

/// Returns `anonymous` with the user in the headers.
pub(super) fn user(metadata: &MetadataMap, anonymous: AuthContext) -> AuthContext {
    let user = Some(header(metadata, USER_HEADER)).filter(|user| !user.is_empty());
    let revision = header(metadata, USER_REVISION_HEADER).parse().unwrap_or(0);
    AuthContext { user: user.map(Into::into), revision, ..anonymous }
}

/// Returns what the caller of an admitted request sees. Such a request lacks a user only if it is
/// internal or needs no authentication.
pub(super) fn visibility(node: &Node, metadata: &MetadataMap) -> Result<Visibility, Status> {
    let access = user(metadata, AuthContext::default());
    if access.user.is_none() {
        return Ok(Visibility::unrestricted());
    }
    let Ok(from) = header(metadata, SOURCE_HEADER).parse() else {
        return Err(Status::internal("the forwarded request lacks the address of its client"));
    };
    Ok(node.visibility(&AuthContext { from, ..access }))
}

/// Checks the sender and the user of a request for `operation` against this node's catalog.
pub(super) fn check(
    node: &Node,
    operation: &Operation,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    if let Ok(sender) = header(metadata, SENDER_HEADER).parse::<u64>() {
        let catalog = node.catalog();
        let epoch = header(metadata, SENDER_EPOCH_HEADER).parse().unwrap_or(0);
        let is_member = catalog.members.iter().any(|member| member.broker_group_id == sender);
        if !is_member || epoch < catalog.version().epoch || !node.is_in_cluster() {
            return Err(Status::unavailable(
                "the broker group that received the request disagrees with this one about the \
                 members of the cluster; see `raftmq cluster status`",
            ));
        }
    }
    let access = user(metadata, AuthContext::default());
    if node.has_stale_revision(&access) {
        return Err(Status::unavailable("the requesting user has just been changed; retry"));
    }
    check_anonymous(node, operation, metadata)
}

/// Rejects a client's request without a user if this node knows that authentication is required.
pub(super) fn check_anonymous(
    node: &Node,
    operation: &Operation,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    let access = user(metadata, AuthContext::default());
    let is_anonymous = access.user.is_none() && !metadata.contains_key(INTERNAL_HEADER);
    let creates_first_user = || operation.creates_first_user && !node.acl.borrow().has_super_user();
    // The nodes of one broker group may differ during a rolling restart that sets `require_auth`.
    let requires_auth = if metadata.contains_key(SENDER_HEADER) {
        node.settings().require_auth()
    } else {
        node.catalog_requires_auth()
    };
    if is_anonymous && requires_auth && !creates_first_user() {
        return Err(Status::unavailable(
            "the cluster has just enabled authentication; retry with credentials",
        ));
    }
    Ok(())
}
