//! The table of all admin requests, with one row per method.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use raftmq_proto::Codec;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::rpc::{self, AnyCodec, AnyMessage, AnyValue, Rpc, downcast};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Status};
use tower::service_fn;

use super::method::{Call, CatalogPart, READ_BYTES, Target, TypedRequest, typed_parts};
use super::{AdminResult, AdminService, filter, merge};
use crate::handlers;
use crate::handlers::MESSAGE_BYTES_MAX;
use crate::handlers::backups::ResponseStream;
use crate::handlers::topics::{is_catalog_topic, is_update_preview};
use raftmq_core::request::{Operation, Permission, Resources};

/// The maximum size of a request that carries no messages.
const REQUEST_BYTES_MAX: usize = 4 << 20;

const UNDELETE_QUARANTINED_TOPIC: &Operation =
    &Operation { needs_super_user: true, ..Operation::named("undelete_quarantined_topic") };

/// A route of the HTTP API.
#[derive(Clone, Copy)]
pub struct Route {
    /// The HTTP method, such as `GET`.
    pub verb: &'static str,
    /// The path, whose parameters in braces are fields of the request.
    pub path: &'static str,
    /// The path of the gRPC method to which the route is transcoded.
    pub grpc_path: &'static str,
    /// The operation whose permission the route needs.
    pub operation: &'static Operation,
}

/// Generates, for each row of the table below, its [`Operation`], a method of [`AdminService`], and its
/// routes in the gRPC server and the HTTP API.
///
/// A row lists the method of `admin.proto` with its request and response types, its HTTP route if it has one, and
/// after `needs` the fields of its [`Operation`], which also decide whether it is audited. Then come its handler in
/// `crate::handlers`, and the node that executes it ([`Target`]). It may end with these clauses:
///
/// - `about`: the request fields that name the topic and consumer group, for access control.
/// - `also`: a function that returns a second permission ([`TypedRequest::source`]).
/// - `with permit`: the handler gets the permit of the response as its third argument.
/// - `pages by visibility`: the handler gets the caller's `Visibility`, because it must filter before
///   it counts and truncates, or because it checks permissions itself. Every response also passes through `filter`.
/// - `reserves`: the bytes that a request reserves instead of the default of [`Call::new`].
///   Every response is then charged with its encoded size.
/// - `changes`: the [`CatalogPart`] that the request changes. For topics, it is followed by the
///   field with the name, because the topics that the broker manages are not in the catalog.
/// - `previews if`: whether the request is only a preview of the change.
/// - `across`: the functions of `merge` that return the broker groups that the request covers, and
///   that combine their responses. Without it, a request addresses one broker group.
///
/// A stream needs a super user. Its row ends with `holds`: the bytes that are charged for its buffered chunks.
macro_rules! admin_methods {
    (
        $($rpc:ident: $call:ident($request:ident) -> $response:ident $([$verb:ident $path:literal])? needs $operation:tt {
            $file:ident::$function:ident, $at:ident $(($which:ident))?
            $(, about $about:ident($($field:ident),+))? $(, also ($also:ident))?
            $(, with $permit:ident)? $(, pages by $visibility:ident)? $(, reserves $reserved:tt)?
            $(, changes $kind:ident $(($name:ident))?)?
            $(, previews if |$asked:ident| ($is_preview:expr))?
            $(, across $scope:ident $(by $merge:ident)?)?
        })*
        [$($stream:ident as $constant:ident: $read:ident($read_request:ident) -> $part:ident { $in_file:ident::$reader:ident, holds $bytes:tt })*]
    ) => {
        /// The operations of the admin API.
        pub mod operations {
            use raftmq_state::acl::Action::*;

            raftmq_core::operations! {
                $($rpc = $call $operation)*
                $($constant = $read { needs_super_user: true, is_sensitive_read: true })*
            }
        }

        /// The routes of the HTTP API that call an admin method.
        pub const ROUTES: &[Route] = &[$($(Route {
            verb: stringify!($verb),
            path: $path,
            grpc_path: rpc::$rpc.path,
            operation: operations::$rpc,
        },)?)*];

        /// Builds the [`Call`] of each unary method.
        mod calls {
            use super::*;

            $(pub(super) fn $call(message: wire::$request) -> Call {
                let message = Arc::new(message);
                let typed = TypedRequest::<wire::$request, wire::$response> {
                    $(resources: |message| Resources::$about($(&message.$field),+),)?
                    $(source: $also,)?
                    $($(merge: |message, parts| merge::$merge(message, typed_parts(parts)),)?)?
                    ..TypedRequest::new(message.clone(), prost::Message::encoded_len, |node, message, _permit, _visibility| {
                        $(let $permit = _permit;)?
                        $(let $visibility = _visibility;)?
                        Box::pin(handlers::$file::$function(node, message $(, $permit)? $(, $visibility)?))
                    })
                };
                let mut call = Call::new(operations::$rpc, Target::$at $((message.$which))?, Box::new(typed));
                call.rpc = Some(Rpc::<wire::$request, wire::$response>::erase(rpc::$rpc));
                call.filter = Some(filter::apply::<wire::$response>);
                $($(if is_catalog_topic(&message.$name))? {
                    call.changes = Some(CatalogPart::$kind);
                })?
                $(call.reserved_bytes = $reserved;)?
                $(call.scope = merge::$scope(&*message);)?
                $(
                    let $asked = &*message;
                    if $is_preview {
                        call.make_preview();
                    }
                )?
                call
            })*
        }

        impl AdminService {
            $(
            /// Authorizes the `Admin` method of this name and runs it on the responsible node.
            #[inline]
            pub fn $call(&self, request: Request<wire::$request>) -> impl Future<Output = AdminResult<wire::$response>> + Send {
                let (metadata, extensions, message) = request.into_parts();
                let response = self.call(calls::$call(message), Request::from_parts(metadata, extensions, ()));
                response.map_ok(|response| response.map(downcast))
            })*

            $(async fn $read(self, request: Request<wire::$read_request>) -> AdminResult<ResponseStream<wire::$part>> {
                let (metadata, extensions, message) = request.into_parts();
                let typed = TypedRequest::<_, ResponseStream<wire::$part>>::new(Arc::new(message), |_| $bytes, |node, message, _, _| {
                    Box::pin(handlers::$in_file::$reader(node, message))
                });
                let call = Call { reserved_bytes: $bytes, ..Call::new(operations::$constant, Target::Here, Box::new(typed)) };
                Ok(self.call(call, Request::from_parts(metadata, extensions, ())).await?.map(downcast))
            })*

            /// Decodes a gRPC request, calls the method that its path names, and encodes the response.
            pub(super) fn serve(self, request: http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> {
                let path = request.uri().path();
                $(if path == rpc::$rpc.path {
                    let method = UnaryMethod {
                        service: self,
                        to_call: |message| calls::$call(downcast(message)),
                        to_message: |response| Arc::new(downcast::<wire::$response>(response)),
                    };
                    return method.serve(AnyCodec::decoding::<wire::$request>(), request);
                })*
                $(if path == concat!("/raftmq.v1.Admin/", stringify!($stream)) {
                    let method = service_fn(move |request| self.clone().$read(request));
                    return Box::pin(async move { Grpc::new(Codec::default()).server_streaming(method, request).await });
                })*
                Box::pin(std::future::ready(Status::unimplemented("").into_http()))
            }
        }
    };
}

/// One unary method of the gRPC server.
struct UnaryMethod {
    service: AdminService,
    to_call: fn(AnyValue) -> Call,
    to_message: fn(AnyValue) -> Arc<dyn AnyMessage>,
}

impl UnaryMethod {
    fn serve(
        self,
        codec: AnyCodec,
        request: http::Request<Body>,
    ) -> BoxFuture<'static, http::Response<Body>> {
        let is_import = request.uri().path() == rpc::IMPORT_MESSAGES.path;
        let bytes_max = if is_import { MESSAGE_BYTES_MAX } else { REQUEST_BYTES_MAX };
        Box::pin(async move {
            Grpc::new(codec).max_decoding_message_size(bytes_max).unary(self, request).boxed().await
        })
    }
}

impl UnaryService<AnyValue> for UnaryMethod {
    type Response = Arc<dyn AnyMessage>;
    type Future = BoxFuture<'static, AdminResult<Self::Response>>;

    fn call(&mut self, request: Request<AnyValue>) -> Self::Future {
        let service = self.service.clone();
        let to_message = self.to_message;
        let (metadata, extensions, message) = request.into_parts();
        let call = (self.to_call)(message);
        let headers = Request::from_parts(metadata, extensions, ());
        Box::pin(async move { Ok(service.call(call, headers).await?.map(to_message)) })
    }
}

/// Restoring a topic under another name requires the same permission for its previous name. A
/// quarantined copy requires a super user, because the policies of its topic do not cover its name.
fn deleted_topic(request: &wire::UndeleteTopicRequest) -> Option<Permission<'_>> {
    let name = request.deleted_name.as_str();
    if [name, &request.name]
        .iter()
        .any(|name| name.ends_with(raftmq_state::moves::QUARANTINE_SUFFIX))
    {
        return Some((UNDELETE_QUARANTINED_TOPIC, Resources::default()));
    }
    (!name.is_empty()).then(|| (operations::UNDELETE_TOPIC, Resources::topic(name)))
}

/// Copying the offsets of a consumer group requires the permission to see them.
fn source_group(request: &wire::ResetOffsetRequest) -> Option<Permission<'_>> {
    let Some(To::SourceGroup(name)) = &request.to else { return None };
    Some((operations::DESCRIBE_GROUP, Resources::group(name)))
}

/// Creating the consumer group of a queue or durable subscription subscribes it to its topic.
fn bound_topic(request: &wire::CreateGroupRequest) -> Option<Permission<'_>> {
    let binding = request.settings().binding.as_ref()?;
    Some((operations::CREATE_SUBSCRIPTION, Resources::topic(&binding.topic)))
}

admin_methods! {
    CREATE_TOPIC: create_topic(CreateTopicRequest) -> Topic [POST "/v1/topics"] needs { topic: &[Create] }
        { topics::create, Leader, about topic(name), changes Topics(name),
          previews if |asked| (asked.validate_only) }
    UPDATE_TOPIC: update_topic(UpdateTopicRequest) -> UpdateTopicResponse [PATCH "/v1/topics/{name}"]
        needs { topic: &[Update] }
        { topics::update, Leader, about topic(name), changes Topics(name),
          previews if |asked| (is_update_preview(asked)), across update_topic_scope by update_topic }
    DELETE_TOPIC: delete_topic(DeleteTopicRequest) -> DeleteTopicResponse [DELETE "/v1/topics/{name}"]
        needs { topic: &[Delete] }
        { topics::delete, Leader, about topic(name), changes Topics(name),
          previews if |asked| (!asked.execute), across delete_topic_scope by delete_topic }
    UNDELETE_TOPIC: undelete_topic(UndeleteTopicRequest) -> Topic [POST "/v1/topics/{name}/undelete"]
        needs { topic: &[Delete] }
        { deleted_topics::undelete, ConfirmedLeader, about topic(name), also (deleted_topic), changes Topics(name),
          across undelete_topic_scope by any }
    LIST_DELETED_TOPICS: list_deleted_topics(ListDeletedTopicsRequest) -> ListDeletedTopicsResponse [GET "/v1/deleted-topics"]
        needs {}
        { deleted_topics::list, ConfirmedLeader, across all by deleted_topics }
    PURGE_MESSAGES: purge_messages(PurgeMessagesRequest) -> PurgeMessagesResponse [POST "/v1/topics/{topic}/purge"]
        needs { topic: &[Delete] }
        { purge::purge, ConfirmedLeader, about topic(topic),
          previews if |asked| (!asked.execute), across all by purge_messages }
    // A list needs no permission, because it contains only what its caller sees.
    LIST_TOPICS: list_topics(ListTopicsRequest) -> ListTopicsResponse needs {}
        { topics::list, HereIf(local), across all by topics }
    DESCRIBE_TOPIC: describe_topic(DescribeTopicRequest) -> DescribeTopicResponse [GET "/v1/topics/{name}"]
        needs { topic: &[Get], group: &[Get] }
        { topics::describe, HereIf(local), about topic(name), across all by topic }
    LIST_LITE_TOPICS: list_lite_topics(ListLiteTopicsRequest) -> ListLiteTopicsResponse [GET "/v1/topics/{topic}/lite-topics"]
        needs { topic: &[Get], group: &[Get] }
        { lite::list, HereIf(local), about topic(topic), across all by lite_topics }

    CREATE_GROUP: create_group(CreateGroupRequest) -> ConsumerGroup [POST "/v1/groups"] needs { group: &[Create] }
        { groups::create, Leader, about group(name), also (bound_topic), changes ConsumerGroups,
          previews if |asked| (asked.validate_only) }
    UPDATE_GROUP: update_group(UpdateGroupRequest) -> ConsumerGroup [PATCH "/v1/groups/{name}"] needs { group: &[Update] }
        { groups::update, Leader, about group(name), changes ConsumerGroups }
    DELETE_GROUP: delete_group(DeleteGroupRequest) -> DeleteGroupResponse [DELETE "/v1/groups/{name}"]
        needs { group: &[Delete] }
        { groups::delete, Leader, about group(name), changes ConsumerGroups,
          previews if |asked| (!asked.execute), across delete_group_scope by delete_group }
    LIST_GROUPS: list_groups(ListGroupsRequest) -> ListGroupsResponse needs {}
        { groups::list, HereIf(local), across all by groups }
    DESCRIBE_GROUP: describe_group(DescribeGroupRequest) -> DescribeGroupResponse [GET "/v1/groups/{name}"]
        needs { topic: &[Get], group: &[Get] }
        { groups::describe, HereIf(local), about group(name), across all by group }
    RESET_OFFSET: reset_offset(ResetOffsetRequest) -> ResetOffsetResponse [POST "/v1/groups/{group}/offsets"]
        needs { topic: &[Sub, Update], group: &[Update] }
        { offsets::reset, ConfirmedLeader, about topic_and_group(topic, group), also (source_group),
          previews if |asked| (!asked.execute), across reset_scope by reset }

    LIST_SUBSCRIPTIONS: list_subscriptions(ListSubscriptionsRequest) -> ListSubscriptionsResponse [GET "/v1/subscriptions"]
        needs {}
        { subscriptions::list, ConfirmedLeader, across all by subscriptions }
    CREATE_SUBSCRIPTION: create_subscription(CreateSubscriptionRequest) -> CreateSubscriptionResponse [POST "/v1/groups/{group}/topics/{topic}"]
        needs { topic: &[Sub, Update], group: &[Update] }
        { subscriptions::create, ConfirmedLeader, about topic_and_group(topic, group), across all by create_subscription }
    DELETE_SUBSCRIPTION: delete_subscription(DeleteSubscriptionRequest) -> DeleteSubscriptionResponse [DELETE "/v1/groups/{group}/topics/{topic}"]
        needs { topic: &[Sub, Update], group: &[Update] }
        { subscriptions::delete, ConfirmedLeader, about topic_and_group(topic, group),
          previews if |asked| (!asked.execute), across all by delete_subscription }
    FORGET_FILTERS: forget_filters(ForgetFiltersRequest) -> ForgetFiltersResponse [POST "/v1/groups/{group}/topics/{topic}/forget-filters"]
        needs { topic: &[Sub, Update], group: &[Update] }
        { subscriptions::forget_filters, ConfirmedLeader, about topic_and_group(topic, group),
          previews if |asked| (!asked.execute), across all by forget_filters }
    DEAD_LETTER_MESSAGE: dead_letter_message(DeadLetterMessageRequest) -> DeadLetterMessageResponse [POST "/v1/groups/{group}/topics/{topic}/dead-letter"]
        needs { topic: &[Sub, Update], group: &[Update] }
        { subscriptions::dead_letter, ConfirmedLeader, about topic_and_group(topic, group), reserves MESSAGE_BYTES_MAX,
          previews if |asked| (!asked.execute), across offset_scope by dead_letter_message }

    LIST_DEAD_LETTERS: list_dead_letters(ListDeadLettersRequest) -> ListDeadLettersResponse [GET "/v1/dead-letters"]
        needs {}
        { dead_letters::list, ConfirmedLeader, across all by dead_letter_queues }
    // It needs nothing on the topics, because only the group itself receives its redriven messages.
    REDRIVE_DEAD_LETTERS: redrive_dead_letters(DeadLettersRequest) -> DeadLettersResponse [POST "/v1/dead-letters/{group}/redrive"]
        needs { group: &[Update] }
        { dead_letters::redrive, ConfirmedLeader, about group(group), reserves MESSAGE_BYTES_MAX,
          previews if |asked| (!asked.execute), across dead_letters_scope by dead_letters }
    PURGE_DEAD_LETTERS: purge_dead_letters(DeadLettersRequest) -> DeadLettersResponse [POST "/v1/dead-letters/{group}/purge"]
        needs { group: &[Update] }
        { dead_letters::purge, ConfirmedLeader, about group(group), reserves MESSAGE_BYTES_MAX,
          previews if |asked| (!asked.execute), across dead_letters_scope by dead_letters }
    LIST_TRANSACTIONS: list_transactions(ListTransactionsRequest) -> ListTransactionsResponse [GET "/v1/transactions"]
        needs { topic: &[Get], group: &[Get] }
        { transactions::list, ConfirmedLeader, about listed_topic(topic), pages by visibility, across all by transactions }
    RESOLVE_TRANSACTION: resolve_transaction(ResolveTransactionRequest) -> ResolveTransactionResponse [POST "/v1/topics/{topic}/transactions"]
        needs { topic: &[Update] }
        { transactions::resolve, Leader, about topic(topic), across all by resolved }
    PEEK_MESSAGES: peek_messages(PeekMessagesRequest) -> PeekMessagesResponse [GET "/v1/topics/{topic}/messages"]
        needs { topic: &[Sub, Get], group: &[Sub, Get], is_sensitive_read: true }
        { messages::peek, HereIf(local), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX,
          across all by peeked }
    FIND_MESSAGES: find_messages(FindMessagesRequest) -> FindMessagesResponse [GET "/v1/topics/{topic}/messages/find"]
        needs { topic: &[Sub, Get], group: &[Sub, Get], is_sensitive_read: true }
        { find::find, HereIf(local), about topic(topic), with permit, reserves MESSAGE_BYTES_MAX,
          across all by found }
    EXPORT_MESSAGES: export_messages(ExportMessagesRequest) -> ExportMessagesResponse
        needs { topic: &[Sub, Get], group: &[Sub, Get], is_sensitive_read: true }
        { transfer::export, ConfirmedLeader, about topic(topic), with permit, reserves MESSAGE_BYTES_MAX,
          across all by exported }
    IMPORT_MESSAGES: import_messages(ImportMessagesRequest) -> ImportMessagesResponse needs { topic: &[Pub] }
        { transfer::import, Anywhere, about topic(topic), pages by visibility }
    MESSAGE_HISTORY: message_history(MessageHistoryRequest) -> MessageHistoryResponse [GET "/v1/topics/{topic}/messages/history"]
        needs { topic: &[Sub, Get], group: &[Sub, Get] }
        { history::history, HereIf(local), about topic(topic), across all by history }

    LIST_CLIENTS: list_clients(ListClientsRequest) -> ListClientsResponse [GET "/v1/clients"] needs {}
        { clients::list, AnyMember, pages by visibility, across all by clients }
    DISCONNECT_CLIENT: disconnect_client(DisconnectClientRequest) -> DisconnectClientResponse [POST "/v1/clients/disconnect"]
        needs { cluster: &[Update] }
        { clients::disconnect, AnyMember, previews if |asked| (!asked.execute), across all by disconnected }

    // The status is small, and operators need it most when the node is overloaded.
    CLUSTER_STATUS: cluster_status(ClusterStatusRequest) -> ClusterStatusResponse [GET "/v1/cluster"]
        needs { cluster: &[Get], is_allowed_while_detached: true }
        { cluster::status, AnyMember, reserves 0, across all_over_http by status }
    LIST_SETTINGS: list_settings(ListSettingsRequest) -> ListSettingsResponse [GET "/v1/cluster/nodes/{node_id}/settings"]
        needs { cluster: &[Get], is_allowed_while_detached: true }
        { cluster::settings, Member(node_id) }
    GET_METRICS: get_metrics(GetMetricsRequest) -> GetMetricsResponse [GET "/v1/cluster/nodes/{node_id}/metrics"]
        needs { cluster: &[Get], is_allowed_while_detached: true }
        { cluster::metrics, Member(node_id) }
    CHANGE_SETTING: change_setting(ChangeSettingRequest) -> Setting [PATCH "/v1/cluster/nodes/{node_id}/settings"]
        needs { cluster: &[Update] }
        { cluster::change_setting, Member(node_id) }
    GET_CLUSTER_SETTINGS: get_cluster_settings(GetClusterSettingsRequest) -> ClusterSettings [GET "/v1/cluster/settings"]
        needs { cluster: &[Get] }
        { catalog::settings, ConfirmedLeader }
    // The settings can disable access control and delete messages.
    UPDATE_CLUSTER_SETTINGS: update_cluster_settings(UpdateClusterSettingsRequest) -> UpdateClusterSettingsResponse [PATCH "/v1/cluster/settings"]
        needs { needs_super_user: true }
        { catalog::update_settings, Leader, changes Cluster, previews if |asked| (!asked.execute),
          across update_settings_scope by update_settings }
    TRANSFER_CATALOG: transfer_catalog(TransferCatalogRequest) -> CatalogStatus [POST "/v1/catalog/transfer"]
        needs { cluster: &[Update] }
        { catalog::transfer, Leader, changes Cluster }
    PROMOTE_CATALOG: promote_catalog(PromoteCatalogRequest) -> PromoteCatalogResponse [POST "/v1/catalog/promote"]
        needs { needs_super_user: true, needs_operator_certificate: true, is_allowed_while_detached: true }
        { catalog::promote, Leader, changes LostOwner, previews if |asked| (!asked.execute) }
    ADMIT_BROKER_GROUP: admit_broker_group(AdmitBrokerGroupRequest) -> AdmitBrokerGroupResponse [POST "/v1/catalog/admit"]
        needs { needs_super_user: true, needs_operator_certificate: true }
        { catalog::admit, Leader, changes Cluster, previews if |asked| (!asked.execute) }
    LIST_BROKER_GROUPS: list_broker_groups(ListBrokerGroupsRequest) -> ListClusterResponse [GET "/v1/cluster/broker-groups"]
        needs { is_allowed_while_detached: true }
        { cluster::broker_groups, Anywhere }
    DRAIN_BROKER_GROUP: drain_broker_group(DrainBrokerGroupRequest) -> DrainBrokerGroupResponse [POST "/v1/cluster/drain"]
        needs { cluster: &[Update] }
        { drain::drain, ConfirmedLeader, changes Drain,
          previews if |asked| (!asked.execute && !asked.cancel && asked.forget.is_empty()), across drain_scope }
    MOVE_TOPIC: move_topic(MoveTopicRequest) -> MovePlan [POST "/v1/topics/{name}/move"] needs { cluster: &[Update] }
        { moves::move_topic, Leader, changes Cluster, previews if |asked| (!asked.execute) }
    REBALANCE_CLUSTER: rebalance_cluster(RebalanceClusterRequest) -> MovePlan [POST "/v1/cluster/rebalance"]
        needs { cluster: &[Update] }
        { moves::rebalance, Leader, changes Cluster, previews if |asked| (!asked.execute) }
    LIST_MOVES: list_moves(ListMovesRequest) -> ListMovesResponse [GET "/v1/cluster/moves"] needs {}
        { moves::list, ConfirmedLeader, pages by visibility, across all by moves }
    TRANSFER_LEADER: transfer_leader(TransferLeaderCommand) -> TransferLeaderResult [POST "/v1/cluster/leader"]
        needs { cluster: &[Update], is_allowed_while_detached: true }
        { cluster::transfer_leader, Leader }
    READMIT_NODE: readmit_node(ReadmitNodeRequest) -> ReadmitNodeResponse [POST "/v1/cluster/nodes/{node_id}/readmit"]
        needs { cluster: &[Update] }
        { cluster::readmit_node, ConfirmedLeader }
    REMOVE_NODE: remove_node(RemoveNodeRequest) -> RemoveNodeResponse [DELETE "/v1/cluster/nodes/{node_id}"]
        needs { cluster: &[Update] }
        { cluster::remove_node, Leader, previews if |asked| (!asked.execute) }
    SWITCH_SITE: switch_site(SwitchSiteRequest) -> SwitchSiteResponse [POST "/v1/cluster/site"]
        needs { cluster: &[Update] }
        { sites::switch, Leader, previews if |asked| (!asked.execute) }
    PROMOTE_STANDBY: promote_standby(PromoteStandbyRequest) -> Succession
        needs { needs_super_user: true, needs_operator_certificate: true, is_allowed_while_detached: true, works_without_leader: true }
        { sites::promote, Here }
    LIST_UNSHIPPED: list_unshipped(ListUnshippedRequest) -> ListUnshippedResponse
        needs { needs_super_user: true, needs_operator_certificate: true, is_allowed_while_detached: true, works_without_leader: true,
          is_sensitive_read: true }
        { sites::unshipped, Here, reserves MESSAGE_BYTES_MAX }
    REJOIN_SUCCESSOR: rejoin_successor(RejoinSuccessorRequest) -> Succession
        needs { needs_super_user: true, needs_operator_certificate: true, is_allowed_while_detached: true, works_without_leader: true }
        { sites::rejoin, Here }
    TRIGGER_SNAPSHOT: trigger_snapshot(TriggerSnapshotRequest) -> TriggerSnapshotResponse [POST "/v1/cluster/snapshot"]
        needs { cluster: &[Update] }
        { cluster::snapshot, Here }
    ACCEPT_CLOCK_JUMP: accept_clock_jump(AcceptClockJumpRequest) -> AcceptClockJumpResponse [POST "/v1/cluster/accept-clock-jump"]
        needs { needs_super_user: true }
        { cluster::accept_clock_jump, ConfirmedLeader, previews if |asked| (!asked.execute) }
    DESCRIBE_STORAGE: describe_storage(DescribeStorageRequest) -> DescribeStorageResponse [GET "/v1/cluster/storage"]
        needs { cluster: &[Get] }
        { storage::describe, ConfirmedLeader, across all by storage }
    LIST_LOSSES: list_losses(ListLossesRequest) -> ListLossesResponse [GET "/v1/cluster/losses"]
        needs { cluster: &[Get], is_allowed_while_detached: true }
        { losses::list, ConfirmedLeader, across all by losses }
    ACCEPT_LOSS: accept_loss(AcceptLossRequest) -> AcceptLossResponse [POST "/v1/cluster/losses"] needs { needs_super_user: true }
        { losses::accept, ConfirmedLeader, previews if |asked| (!asked.execute) }

    CREATE_USER: create_user(CreateUserRequest) -> User [POST "/v1/users"]
        needs { needs_super_user: true, allows_team_administrators: true, creates_first_user: true }
        { users::create, Leader, pages by visibility, changes Users }
    UPDATE_USER: update_user(UpdateUserRequest) -> User [PATCH "/v1/users/{name}"]
        needs { needs_super_user: true, allows_team_administrators: true }
        { users::update, Leader, pages by visibility, changes Users,
          previews if |asked| (asked.validate_only) }
    DELETE_USER: delete_user(DeleteUserRequest) -> DeleteUserResponse [DELETE "/v1/users/{name}"]
        needs { needs_super_user: true, allows_team_administrators: true }
        { users::delete, Leader, pages by visibility, changes Users }
    LIST_USERS: list_users(ListUsersRequest) -> ListUsersResponse [GET "/v1/users"]
        needs { needs_super_user: true, allows_team_administrators: true, is_sensitive_read: true }
        { users::list, HereIf(local), pages by visibility, reserves READ_BYTES }
    UPDATE_POLICIES: update_policies(UpdatePoliciesRequest) -> User [POST "/v1/users/{user}/policies"]
        needs { needs_super_user: true, allows_team_administrators: true }
        { users::update_policies, Leader, pages by visibility, changes Users }
    CREATE_TEAM: create_team(Team) -> Team [POST "/v1/teams"] needs { needs_super_user: true }
        { teams::create, Leader, changes Users }
    UPDATE_TEAM: update_team(Team) -> Team [PUT "/v1/teams/{name}"] needs { needs_super_user: true }
        { teams::update, Leader, changes Users }
    DELETE_TEAM: delete_team(DeleteTeamRequest) -> DeleteTeamResponse [DELETE "/v1/teams/{name}"] needs { needs_super_user: true }
        { teams::delete, Leader, changes Users }
    LIST_TEAMS: list_teams(ListTeamsRequest) -> ListTeamsResponse [GET "/v1/teams"] needs {}
        { teams::list, ConfirmedLeader, pages by visibility, across all by teams }
    SEARCH_AUDIT: search_audit(SearchAuditRequest) -> SearchAuditResponse [GET "/v1/audit"]
        needs { needs_super_user: true, is_sensitive_read: true }
        { audit::search, ConfirmedLeader, with permit, reserves MESSAGE_BYTES_MAX, across all by audit }

    // A backup contains all data, including the secret keys of all users.
    GET_BACKUP_POSITION: get_backup_position(GetBackupPositionRequest) -> BackupPosition
        needs { needs_super_user: true, is_sensitive_read: true }
        { backups::position, ConfirmedLeader }
    RECORD_BACKUP: record_backup(RecordBackupRequest) -> RecordBackupResponse needs { needs_super_user: true }
        { backups::record, Leader }
    // Server-streaming methods, which run on the node that receives the request.
    [
        BeginBackup as BEGIN_BACKUP: begin_backup(BeginBackupRequest) -> BackupSource { backups::begin, holds 0 }
        ReadBackupFile as READ_BACKUP_FILE: read_backup_file(ReadSnapshotFileRequest) -> SnapshotFileChunk { backups::read_file, holds MESSAGE_BYTES_MAX }
        ReadBackupLog as READ_BACKUP_LOG: read_backup_log(ReadLogRequest) -> LogChunk { backups::read_log, holds MESSAGE_BYTES_MAX }
    ]
}
