//! All calls of operators, a row for each.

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

/// Hands the table to the macro `$each`.
///
/// A row has the method of `admin.proto`, its request and its answer; then the function of `admin` that carries it out,
/// and where ([`At`]). `about` names the fields with its topic and consumer group, for access control, and `also` a
/// field with a second topic; `tells` what other broker groups are told of afterwards.
macro_rules! operator_calls {
    ($each:ident) => {
        $each! {
            create_topic(CreateTopicRequest) -> Topic
                { topics::create, Leader, about topic(name), tells Topic(name) }
            update_topic(UpdateTopicRequest) -> Topic
                { topics::update, Leader, about topic(name), tells Topic(name) }
            delete_topic(DeleteTopicRequest) -> DeleteTopicResponse
                { topics::delete, Leader, about topic(name), tells Topic(name) }
            undelete_topic(UndeleteTopicRequest) -> Topic
                { topics::undelete, ConfirmedLeader, about topic(name), also (deleted_name), tells Topic(name) }
            list_topics(ListTopicsRequest) -> ListTopicsResponse { topics::list, HereIf(this_node) }
            describe_topic(DescribeTopicRequest) -> DescribeTopicResponse
                { topics::describe, HereIf(this_node), about topic(name) }
            list_lite_topics(ListLiteTopicsRequest) -> ListLiteTopicsResponse
                { lite::list, HereIf(this_node), about topic(topic) }

            create_group(CreateGroupRequest) -> ConsumerGroup
                { groups::create, Leader, about group(name), tells ConsumerGroup(name) }
            update_group(UpdateGroupRequest) -> ConsumerGroup
                { groups::update, Leader, about group(name), tells ConsumerGroup(name) }
            delete_group(DeleteGroupRequest) -> DeleteGroupResponse
                { groups::delete, Leader, about group(name), tells ConsumerGroup(name) }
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
            // Without a name it lists those of all topics, which needs a policy for all topics.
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

            create_user(CreateUserRequest) -> User { users::create, Leader, tells User(name) }
            update_user(UpdateUserRequest) -> User { users::update, Leader, tells User(name) }
            delete_user(DeleteUserRequest) -> DeleteUserResponse { users::delete, Leader, tells User(name) }
            list_users(ListUsersRequest) -> ListUsersResponse { users::list, HereIf(this_node) }
            update_policies(UpdatePoliciesRequest) -> User { users::update_policies, Leader, tells User(user) }

            note_backup(NoteBackupRequest) -> NoteBackupResponse { backups::note, Leader }
            // Answers in parts, from the node that is asked.
            [
                begin_backup(BeginBackupRequest) -> BeginBackupStream(BackupSource) { backups::begin }
                read_backup_file(ReadSnapshotFileRequest) -> ReadBackupFileStream(SnapshotFileChunk) { backups::read_file }
                read_backup_log(ReadLogRequest) -> ReadBackupLogStream(LogChunk) { backups::read_log }
            ]
        }
    };
}
pub(crate) use operator_calls;

/// Makes a method of each row.
macro_rules! methods {
    (
        $($call:ident($request:ident) -> $answer:ident {
            $file:ident::$function:ident, $at:ident $(($which:ident))?
            $(, about $about:ident($($field:ident),+))? $(, also ($also:ident))? $(, tells $kind:ident($name:ident))?
        })*
        [$($read:ident($of:ident) -> $stream:ident($part:ident) { $in_file:ident::$reader:ident })*]
    ) => {
        impl OperatorService {
            $(pub(crate) fn $call(&self, request: Request<wire::$request>) -> BoxFuture<'_, Answer<wire::$answer>> {
                let row = Row::<wire::$request, wire::$answer> {
                    $(subject: |asked| Subject::$about($(&asked.$field),+),)?
                    $(second_topic: |asked| asked.$also.as_str(),)?
                    at: At::$at $((request.get_ref().$which))?,
                    relay: |mut other, request| Box::pin(async move { other.$call(request).await }),
                    $(tells: Some((Kind::$kind, request.get_ref().$name.clone())),)?
                    ..Row::new(stringify!($call), |node, asked| Box::pin(admin::$file::$function(node, asked)))
                };
                self.call(row, request)
            })*

            $(pub(crate) fn $read(&self, request: Request<wire::$of>) -> BoxFuture<'_, Answer<Parts<wire::$part>>> {
                let row = Row::new(stringify!($read), |node, asked| Box::pin(admin::$in_file::$reader(node, asked)));
                self.call(Row { at: At::Here, ..row }, request)
            })*
        }
    };
}

operator_calls!(methods);
