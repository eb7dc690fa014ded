//! The table of all admin requests, with one row per method.

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use tonic::Request;

use super::Answer;
use super::At;
use super::OperatorService;
use super::Row;
use crate::admin;
use crate::admin::backups::Parts;
use crate::call::Subject;
use crate::state::definitions::Kind;

/// Invokes the macro `$each` with the table of admin requests.
///
/// A row lists the method of `admin.proto` with its request and response types, its handler in
/// `crate::admin`, and the node that executes it ([`At`]). It may end with these clauses:
///
/// - `about`: the request fields that name the topic and consumer group, for access control.
/// - `also`: a request field that names a second topic.
/// - `syncs`: the resource to sync to other broker groups afterwards.
macro_rules! operator_calls {
    ($each:ident) => {
        $each! {
            create_topic(CreateTopicRequest) -> Topic
                { topics::create, Leader, about topic(name), syncs Topic(name) }
            update_topic(UpdateTopicRequest) -> Topic
                { topics::update, Leader, about topic(name), syncs Topic(name) }
            delete_topic(DeleteTopicRequest) -> DeleteTopicResponse
                { topics::delete, Leader, about topic(name), syncs Topic(name) }
            undelete_topic(UndeleteTopicRequest) -> Topic
                { topics::undelete, ConfirmedLeader, about topic(name), also (deleted_name), syncs Topic(name) }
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
                { offsets::reset, ConfirmedLeader, about of(topic, group) }

            list_dead_letters(ListDeadLettersRequest) -> ListDeadLettersResponse { dead_letters::list, ConfirmedLeader }
            redrive_dead_letters(DeadLettersRequest) -> DeadLettersResponse
                { dead_letters::redrive, ConfirmedLeader, about of(topic, group) }
            purge_dead_letters(DeadLettersRequest) -> DeadLettersResponse
                { dead_letters::purge, ConfirmedLeader, about group(group) }
            // An empty topic name lists the transactions of all topics, which requires a policy
            // that covers all topics.
            list_transactions(ListTransactionsRequest) -> ListTransactionsResponse
                { transactions::list, ConfirmedLeader, about topic(topic) }
            peek_messages(PeekMessagesRequest) -> PeekMessagesResponse
                { messages::peek, HereIf(this_node), about topic(topic) }
            find_messages(FindMessagesRequest) -> FindMessagesResponse
                { find::find, HereIf(this_node), about topic(topic) }
            message_history(MessageHistoryRequest) -> MessageHistoryResponse
                { history::history, HereIf(this_node), about topic(topic) }

            cluster_status(ClusterStatusRequest) -> ClusterStatusResponse { cluster::status, AnyMember }
            list_settings(ListSettingsRequest) -> ListSettingsResponse { cluster::settings, Member(node_id) }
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
            list_users(ListUsersRequest) -> ListUsersResponse { users::list, HereIf(this_node) }
            update_policies(UpdatePoliciesRequest) -> User { users::update_policies, Leader, syncs User(user) }

            note_backup(NoteBackupRequest) -> NoteBackupResponse { backups::note, Leader }
            // Server-streaming methods, which run on the node that receives the request.
            [
                begin_backup(BeginBackupRequest) -> BeginBackupStream(BackupSource) { backups::begin }
                read_backup_file(ReadSnapshotFileRequest) -> ReadBackupFileStream(SnapshotFileChunk) { backups::read_file }
                read_backup_log(ReadLogRequest) -> ReadBackupLogStream(LogChunk) { backups::read_log }
            ]
        }
    };
}
pub(crate) use operator_calls;

/// Generates a service method for each row of the table.
macro_rules! methods {
    (
        $($call:ident($request:ident) -> $answer:ident {
            $file:ident::$function:ident, $at:ident $(($which:ident))?
            $(, about $about:ident($($field:ident),+))? $(, also ($also:ident))? $(, syncs $kind:ident($name:ident))?
        })*
        [$($read:ident($of:ident) -> $stream:ident($part:ident) { $in_file:ident::$reader:ident })*]
    ) => {
        impl OperatorService {
            $(pub(crate) fn $call(&self, request: Request<wire::$request>) -> BoxFuture<'_, Answer<wire::$answer>> {
                let row = Row::<wire::$request, wire::$answer> {
                    $(subject: |message| Subject::$about($(&message.$field),+),)?
                    $(second_topic: |message| message.$also.as_str(),)?
                    at: At::$at $((request.get_ref().$which))?,
                    relay: |mut other, request| Box::pin(async move { other.$call(request).await }),
                    $(syncs: Some((Kind::$kind, request.get_ref().$name.clone())),)?
                    ..Row::new(stringify!($call), |node, message| Box::pin(admin::$file::$function(node, message)))
                };
                self.call(row, request)
            })*

            $(pub(crate) fn $read(&self, request: Request<wire::$of>) -> BoxFuture<'_, Answer<Parts<wire::$part>>> {
                let row = Row::new(stringify!($read), |node, message| Box::pin(admin::$in_file::$reader(node, message)));
                self.call(Row { at: At::Here, ..row }, request)
            })*
        }
    };
}

operator_calls!(methods);
