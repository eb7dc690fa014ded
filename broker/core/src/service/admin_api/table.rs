//! The table of all admin requests, with one row per method.

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use tonic::Request;

use super::{AdminResult, AdminService, MethodSpec, READ_BYTES, Target};
use crate::admin;
use crate::admin::MESSAGE_BYTES_MAX;
use crate::admin::backups::ResponseStream;
use crate::request::Resources;
use raftmq_proto::raftmq::admin_server::Admin;
use raftmq_state::metadata::Kind;

/// Generates, for each row of the table below, a method of [`AdminService`] and the method of the
/// gRPC `Admin` trait that delegates to it.
///
/// A row lists the method of `admin.proto` with its request and response types, its handler in
/// `crate::admin`, and the node that executes it ([`Target`]). It may end with these clauses:
///
/// - `about`: the request fields that name the topic and consumer group, for access control.
/// - `also`: a function that returns a second resource to authorize ([`MethodSpec::source`]).
/// - `with permit`: the handler gets the permit of the response as its third argument.
/// - `reserves`: the bytes that a request reserves instead of the default of [`MethodSpec::new`].
///   Every response is then charged with its encoded size.
/// - `syncs`: the kind of resource to copy to the other broker groups after the request succeeds,
///   and the request field that names it.
///
/// The row of a stream ends with `holds`: the bytes that are charged for its buffered chunks.
macro_rules! admin_methods {
    (
        $($call:ident($request:ident) -> $response:ident {
            $file:ident::$function:ident, $at:ident $(($which:ident))?
            $(, about $about:ident($($field:ident),+))? $(, also ($also:ident))?
            $(, with $permit:ident)? $(, reserves $reserved:tt)?
            $(, syncs $kind:ident($name:ident))?
        })*
        [$($read:ident($read_request:ident) -> $stream:ident($part:ident) { $in_file:ident::$reader:ident, holds $bytes:tt })*]
    ) => {
        impl AdminService {
            $(
            /// Authorizes the `Admin` method of this name and runs it on the responsible node.
            pub fn $call(&self, request: Request<wire::$request>) -> BoxFuture<'_, AdminResult<wire::$response>> {
                let spec = MethodSpec::<wire::$request, wire::$response> {
                    $(resources: |message| Resources::$about($(&message.$field),+),)?
                    $(source: $also,)?
                    target: Target::$at $((request.get_ref().$which))?,
                    forward: |mut other, request| Box::pin(async move { other.$call(request).await }),
                    $(syncs: Some((Kind::$kind, request.get_ref().$name.clone())),)?
                    $(reserved_bytes: $reserved,)?
                    ..MethodSpec::new(stringify!($call), prost::Message::encoded_len, |node, message, _permit| {
                        $(let $permit = _permit;)?
                        Box::pin(admin::$file::$function(node, message $(, $permit)?))
                    })
                };
                self.call(spec, request)
            })*

            $(
            /// Authorizes the streaming `Admin` method of this name and runs it on this node.
            pub fn $read(&self, request: Request<wire::$read_request>) -> BoxFuture<'_, AdminResult<ResponseStream<wire::$part>>> {
                let spec = MethodSpec::new(stringify!($read), |_| $bytes, |node, message, _| Box::pin(admin::$in_file::$reader(node, message)));
                self.call(MethodSpec { target: Target::Here, reserved_bytes: $bytes, ..spec }, request)
            })*
        }

        #[tonic::async_trait]
        impl Admin for AdminService {
            $(async fn $call(&self, request: Request<wire::$request>) -> AdminResult<wire::$response> {
                AdminService::$call(self, request).await
            })*

            $(type $stream = ResponseStream<wire::$part>;

            async fn $read(&self, request: Request<wire::$read_request>) -> AdminResult<Self::$stream> {
                AdminService::$read(self, request).await
            })*
        }
    };
}

/// Restoring a topic under another name requires the same permission for its previous name.
fn deleted_topic(request: &wire::UndeleteTopicRequest) -> Option<(&'static str, Resources<'_>)> {
    let name = request.deleted_name.as_str();
    (!name.is_empty()).then(|| ("undelete_topic", Resources::topic(name)))
}

/// Copying the offsets of a consumer group requires the permission to see them.
fn source_group(request: &wire::ResetOffsetRequest) -> Option<(&'static str, Resources<'_>)> {
    let Some(To::SourceGroup(name)) = &request.to else { return None };
    Some(("describe_group", Resources::group(name)))
}

admin_methods! {
    create_topic(CreateTopicRequest) -> Topic
        { topics::create, Leader, about topic(name), syncs Topic(name) }
    update_topic(UpdateTopicRequest) -> Topic
        { topics::update, Leader, about topic(name), syncs Topic(name) }
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse
        { topics::delete, Leader, about topic(name), syncs Topic(name) }
    undelete_topic(UndeleteTopicRequest) -> Topic
        { topics::undelete, ConfirmedLeader, about topic(name), also (deleted_topic), syncs Topic(name) }
    list_topics(ListTopicsRequest) -> ListTopicsResponse { topics::list, HereIf(this_node) }
    describe_topic(DescribeTopicRequest) -> DescribeTopicResponse
        { topics::describe, HereIf(this_node), about topic(name) }
    list_lite_topics(ListLiteTopicsRequest) -> ListLiteTopicsResponse
        { lite::list, HereIf(this_node), about topic(topic) }

    create_group(CreateGroupRequest) -> ConsumerGroup
        { groups::create, Leader, about group(name), syncs ConsumerGroup(name) }
    update_group(UpdateGroupRequest) -> ConsumerGroup
        { groups::update, Leader, about group(name), syncs ConsumerGroup(name) }
    delete_group(DeleteGroupRequest) -> DeleteGroupResponse
        { groups::delete, Leader, about group(name), syncs ConsumerGroup(name) }
    list_groups(ListGroupsRequest) -> ListGroupsResponse { groups::list, HereIf(this_node) }
    describe_group(DescribeGroupRequest) -> DescribeGroupResponse
        { groups::describe, HereIf(this_node), about group(name) }
    reset_offset(ResetOffsetRequest) -> ResetOffsetResponse
        { offsets::reset, ConfirmedLeader, about topic_and_group(topic, group), also (source_group) }

    list_dead_letters(ListDeadLettersRequest) -> ListDeadLettersResponse { dead_letters::list, ConfirmedLeader }
    redrive_dead_letters(DeadLettersRequest) -> DeadLettersResponse
        { dead_letters::redrive, ConfirmedLeader, about topic_and_group(topic, group), reserves MESSAGE_BYTES_MAX }
    purge_dead_letters(DeadLettersRequest) -> DeadLettersResponse
        { dead_letters::purge, ConfirmedLeader, about group(group), reserves MESSAGE_BYTES_MAX }
    // An empty topic name lists the transactions of all topics, which requires a policy
    // that covers all topics.
    list_transactions(ListTransactionsRequest) -> ListTransactionsResponse
        { transactions::list, ConfirmedLeader, about topic(topic) }
    resolve_transaction(ResolveTransactionRequest) -> ResolveTransactionResponse
        { transactions::resolve, Leader, about topic(topic) }
    peek_messages(PeekMessagesRequest) -> PeekMessagesResponse
        { messages::peek, HereIf(this_node), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX }
    find_messages(FindMessagesRequest) -> FindMessagesResponse
        { find::find, HereIf(this_node), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX }
    message_history(MessageHistoryRequest) -> MessageHistoryResponse
        { history::history, HereIf(this_node), about topic(topic) }

    // The status is small, and operators need it most when the node is overloaded.
    cluster_status(ClusterStatusRequest) -> ClusterStatusResponse { cluster::status, AnyMember, reserves 0 }
    list_settings(ListSettingsRequest) -> ListSettingsResponse { cluster::settings, Member(node_id) }
    list_missing_topics(ListMissingTopicsRequest) -> ListMissingTopicsResponse
        { cluster::missing_topics, Member(node_id) }
    change_setting(ChangeSettingRequest) -> Setting { cluster::change_setting, Member(node_id) }
    list_broker_groups(ListBrokerGroupsRequest) -> ListClusterResponse { cluster::broker_groups, Anywhere }
    drain_broker_group(DrainBrokerGroupRequest) -> DrainBrokerGroupResponse { drain::drain, ConfirmedLeader }
    transfer_leader(TransferLeaderCommand) -> TransferLeaderResult { cluster::transfer_leader, Leader }
    add_node(AddNodeRequest) -> AddNodeResponse { cluster::add_node, Leader }
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse { cluster::remove_node, Leader }
    trigger_snapshot(TriggerSnapshotRequest) -> TriggerSnapshotResponse { cluster::snapshot, Here }
    list_losses(ListLossesRequest) -> ListLossesResponse { losses::list, ConfirmedLeader }
    accept_loss(AcceptLossRequest) -> ListLossesResponse { losses::accept, ConfirmedLeader }

    create_user(CreateUserRequest) -> User { users::create, Leader, syncs User(name) }
    update_user(UpdateUserRequest) -> User { users::update, Leader, syncs User(name) }
    delete_user(DeleteUserRequest) -> DeleteUserResponse { users::delete, Leader, syncs User(name) }
    list_users(ListUsersRequest) -> ListUsersResponse { users::list, HereIf(this_node), reserves READ_BYTES }
    update_policies(UpdatePoliciesRequest) -> User { users::update_policies, Leader, syncs User(user) }

    note_backup(NoteBackupRequest) -> NoteBackupResponse { backups::record, Leader }
    // Server-streaming methods, which run on the node that receives the request.
    [
        begin_backup(BeginBackupRequest) -> BeginBackupStream(BackupSource) { backups::begin, holds 0 }
        read_backup_file(ReadSnapshotFileRequest) -> ReadBackupFileStream(SnapshotFileChunk) { backups::read_file, holds MESSAGE_BYTES_MAX }
        read_backup_log(ReadLogRequest) -> ReadBackupLogStream(LogChunk) { backups::read_log, holds MESSAGE_BYTES_MAX }
    ]
}
