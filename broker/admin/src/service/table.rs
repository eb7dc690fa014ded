//! The table of all admin requests, with one row per method.

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use tonic::Request;

use super::{AdminResult, AdminService, MethodSpec, READ_BYTES, Target, merge};
use crate::handlers;
use crate::handlers::MESSAGE_BYTES_MAX;
use crate::handlers::backups::ResponseStream;
use crate::handlers::topics::is_update_preview;
use raftmq_core::request::Resources;
use raftmq_proto::raftmq::admin_server::Admin;
use raftmq_state::metadata::Kind;

/// Generates, for each row of the table below, a method of [`AdminService`] and the method of the
/// gRPC `Admin` trait that delegates to it.
///
/// A row lists the method of `admin.proto` with its request and response types, its handler in
/// `crate::handlers`, and the node that executes it ([`Target`]). It may end with these clauses:
///
/// - `about`: the request fields that name the topic and consumer group, for access control.
/// - `also`: a function that returns a second resource to authorize ([`MethodSpec::source`]).
/// - `with permit`: the handler gets the permit of the response as its third argument.
/// - `reserves`: the bytes that a request reserves instead of the default of [`MethodSpec::new`].
///   Every response is then charged with its encoded size.
/// - `syncs`: the kind of resource to copy to the other broker groups after the request succeeds,
///   and the request field that names it.
/// - `previews if`: whether the request is only a preview of the change.
/// - `across`: the functions of `merge` that return the broker groups that the request covers, and
///   that combine their responses. Without it, a request addresses one broker group.
///
/// The row of a stream ends with `holds`: the bytes that are charged for its buffered chunks.
macro_rules! admin_methods {
    (
        $($call:ident($request:ident) -> $response:ident {
            $file:ident::$function:ident, $at:ident $(($which:ident))?
            $(, about $about:ident($($field:ident),+))? $(, also ($also:ident))?
            $(, with $permit:ident)? $(, reserves $reserved:tt)?
            $(, syncs $kind:ident($name:ident))?
            $(, previews if |$asked:ident| ($is_preview:expr))?
            $(, across $scope:ident $(by $merge:ident)?)?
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
                    $(scope: merge::$scope, $(merge: merge::$merge,)?)?
                    ..MethodSpec::new(stringify!($call), prost::Message::encoded_len, |node, message, _permit| {
                        $(let $permit = _permit;)?
                        Box::pin(handlers::$file::$function(node, message $(, $permit)?))
                    })
                }$(.with_preview({ let $asked = request.get_ref(); $is_preview }))?;
                self.call(spec, request)
            })*

            $(
            /// Authorizes the streaming `Admin` method of this name and runs it on this node.
            pub fn $read(&self, request: Request<wire::$read_request>) -> BoxFuture<'_, AdminResult<ResponseStream<wire::$part>>> {
                let spec = MethodSpec::new(stringify!($read), |_| $bytes, |node, message, _| Box::pin(handlers::$in_file::$reader(node, message)));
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
        { topics::create, Leader, about topic(name), syncs Topic(name),
          previews if |asked| (asked.validate_only) }
    update_topic(UpdateTopicRequest) -> UpdateTopicResponse
        { topics::update, Leader, about topic(name), syncs Topic(name),
          previews if |asked| (is_update_preview(asked)), across update_topic_scope by update_topic }
    delete_topic(DeleteTopicRequest) -> DeleteTopicResponse
        { topics::delete, Leader, about topic(name), syncs Topic(name),
          previews if |asked| (!asked.execute), across delete_topic_scope by delete_topic }
    undelete_topic(UndeleteTopicRequest) -> Topic
        { topics::undelete, ConfirmedLeader, about topic(name), also (deleted_topic), syncs Topic(name),
          across undelete_topic_scope by any }
    list_topics(ListTopicsRequest) -> ListTopicsResponse
        { topics::list, HereIf(local), across all by topics }
    describe_topic(DescribeTopicRequest) -> DescribeTopicResponse
        { topics::describe, HereIf(local), about topic(name), across all by topic }
    list_lite_topics(ListLiteTopicsRequest) -> ListLiteTopicsResponse
        { lite::list, HereIf(local), about topic(topic), across all by lite_topics }

    create_group(CreateGroupRequest) -> ConsumerGroup
        { groups::create, Leader, about group(name), syncs ConsumerGroup(name),
          previews if |asked| (asked.validate_only) }
    update_group(UpdateGroupRequest) -> ConsumerGroup
        { groups::update, Leader, about group(name), syncs ConsumerGroup(name), across owner }
    delete_group(DeleteGroupRequest) -> DeleteGroupResponse
        { groups::delete, Leader, about group(name), syncs ConsumerGroup(name),
          previews if |asked| (!asked.execute), across delete_group_scope by delete_group }
    list_groups(ListGroupsRequest) -> ListGroupsResponse
        { groups::list, HereIf(local), across all by groups }
    describe_group(DescribeGroupRequest) -> DescribeGroupResponse
        { groups::describe, HereIf(local), about group(name), across all by group }
    reset_offset(ResetOffsetRequest) -> ResetOffsetResponse
        { offsets::reset, ConfirmedLeader, about topic_and_group(topic, group), also (source_group),
          previews if |asked| (!asked.execute), across reset_scope by reset }

    list_dead_letters(ListDeadLettersRequest) -> ListDeadLettersResponse
        { dead_letters::list, ConfirmedLeader, across all by dead_letter_queues }
    redrive_dead_letters(DeadLettersRequest) -> DeadLettersResponse
        { dead_letters::redrive, ConfirmedLeader, about topic_and_group(topic, group), reserves MESSAGE_BYTES_MAX,
          previews if |asked| (!asked.execute), across dead_letters_scope by dead_letters }
    purge_dead_letters(DeadLettersRequest) -> DeadLettersResponse
        { dead_letters::purge, ConfirmedLeader, about group(group), reserves MESSAGE_BYTES_MAX,
          previews if |asked| (!asked.execute), across dead_letters_scope by dead_letters }
    // An empty topic name lists the transactions of all topics, which requires a policy
    // that covers all topics.
    list_transactions(ListTransactionsRequest) -> ListTransactionsResponse
        { transactions::list, ConfirmedLeader, about topic(topic), across all by transactions }
    resolve_transaction(ResolveTransactionRequest) -> ResolveTransactionResponse
        { transactions::resolve, Leader, about topic(topic), across all by resolved }
    peek_messages(PeekMessagesRequest) -> PeekMessagesResponse
        { messages::peek, HereIf(local), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX,
          across all by peeked }
    find_messages(FindMessagesRequest) -> FindMessagesResponse
        { find::find, HereIf(local), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX,
          across all by found }
    message_history(MessageHistoryRequest) -> MessageHistoryResponse
        { history::history, HereIf(local), about topic(topic), across all by history }

    // The status is small, and operators need it most when the node is overloaded.
    cluster_status(ClusterStatusRequest) -> ClusterStatusResponse
        { cluster::status, AnyMember, reserves 0, across all_over_http by status }
    list_settings(ListSettingsRequest) -> ListSettingsResponse { cluster::settings, Member(node_id) }
    list_missing_topics(ListMissingTopicsRequest) -> ListMissingTopicsResponse
        { cluster::missing_topics, Member(node_id) }
    get_metrics(GetMetricsRequest) -> GetMetricsResponse { cluster::metrics, Member(node_id) }
    change_setting(ChangeSettingRequest) -> Setting { cluster::change_setting, Member(node_id) }
    list_broker_groups(ListBrokerGroupsRequest) -> ListClusterResponse { cluster::broker_groups, Anywhere }
    drain_broker_group(DrainBrokerGroupRequest) -> DrainBrokerGroupResponse
        { drain::drain, ConfirmedLeader, across drain_scope by forgotten }
    transfer_leader(TransferLeaderCommand) -> TransferLeaderResult { cluster::transfer_leader, Leader }
    add_node(AddNodeRequest) -> AddNodeResponse { cluster::add_node, Leader }
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse { cluster::remove_node, Leader, previews if |asked| (!asked.execute) }
    trigger_snapshot(TriggerSnapshotRequest) -> TriggerSnapshotResponse { cluster::snapshot, Here }
    list_losses(ListLossesRequest) -> ListLossesResponse
        { losses::list, ConfirmedLeader, across all by losses }
    accept_loss(AcceptLossRequest) -> AcceptLossResponse { losses::accept, ConfirmedLeader, previews if |asked| (!asked.execute) }

    create_user(CreateUserRequest) -> User { users::create, Leader, syncs User(name) }
    update_user(UpdateUserRequest) -> User { users::update, Leader, syncs User(name),
          previews if |asked| (asked.validate_only) }
    delete_user(DeleteUserRequest) -> DeleteUserResponse { users::delete, Leader, syncs User(name) }
    list_users(ListUsersRequest) -> ListUsersResponse { users::list, HereIf(local), reserves READ_BYTES }
    update_policies(UpdatePoliciesRequest) -> User { users::update_policies, Leader, syncs User(user) }

    record_backup(RecordBackupRequest) -> RecordBackupResponse { backups::record, Leader }
    // Server-streaming methods, which run on the node that receives the request.
    [
        begin_backup(BeginBackupRequest) -> BeginBackupStream(BackupSource) { backups::begin, holds 0 }
        read_backup_file(ReadSnapshotFileRequest) -> ReadBackupFileStream(SnapshotFileChunk) { backups::read_file, holds MESSAGE_BYTES_MAX }
        read_backup_log(ReadLogRequest) -> ReadBackupLogStream(LogChunk) { backups::read_log, holds MESSAGE_BYTES_MAX }
    ]
}
