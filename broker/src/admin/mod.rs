//! What operators ask, on the admin port of any node.
//!
//! Changes are relayed to the leader, over the peer port, where this service is served too; so are
//! reads, unless only the asked node is meant. A request may also be about another broker group. This file says where a
//! call is carried out; what it does stands in one file for each subject.
//!
//! Not here: sending and receiving (`grpc`), and deciding what `apply` does.

mod cluster;
mod dead_letters;
mod drain;
mod find;
mod groups;
mod guard;
mod history;
mod intake;
mod lite;
mod messages;
mod offsets;
mod topics;
mod transactions;
mod users;

use std::error::Error as _;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::admin_server::Admin;
use raftmq_proto::route::BROKER_GROUP_HEADER;
use raftmq_proto::route::MISSING_HEADER;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::commit_log::ReadError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::ConnectError;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::metadata::MetadataMap;

pub(crate) use self::guard::Guarded;
pub(crate) use self::guard::note;
pub(crate) use self::guard::refused;
pub(crate) use self::intake::routes;
use crate::background::definitions;
use crate::call::Refusal;
use crate::call::RequestName;
use crate::log::Record;
use crate::log::clock;
use crate::node::Node;
use crate::node::peers::ToBrokerGroup;
use crate::state::CommandReply;
use crate::state::IndexEntry;
use crate::state::Rejection;
use crate::state::command::Command;
use crate::state::definitions::Kind;

/// Bytes of a relayed answer.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Bytes of the messages in one answer.
const MESSAGE_BYTES_MAX: usize = 60 << 20;
/// Most lost messages that one answer skips: for each, the node may look at the disk.
const LOST_MAX: usize = 100_000;
/// Longest wait for a leader before a change is refused.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// Carries out the calls of operators, without access control: [`Guarded`] adds it.
#[derive(Clone)]
pub(crate) struct AdminService {
    node: Node,
    /// What arrives has been passed on by another node, and is not passed on again.
    is_for_peers: bool,
}

impl AdminService {
    pub(crate) fn new(node: Node) -> Self {
        Self { node, is_for_peers: false }
    }

    /// The same for other nodes of the group.
    pub(crate) fn for_peers(node: Node) -> Self {
        Self { node, is_for_peers: true }
    }

    /// Refuses a request that only this node can carry out, when it is about another broker group: the operator's next address
    /// may be there.
    fn check_is_here(&self, request: &MetadataMap) -> Result<(), Status> {
        let (name, own) =
            (raftmq_proto::header(request, BROKER_GROUP_HEADER), &self.node.config.group);
        if name.is_empty() || name == own {
            return Ok(());
        }
        let text =
            format!("this node belongs to broker group {own}: ask a node of {name} (--admin)");
        Err(Status::unavailable(text))
    }

    /// The leader of the broker group that a request names, which needs this feature level; `None` when it is about this
    /// group.
    async fn other_broker_group(
        &self,
        request: &MetadataMap,
        needed: u32,
    ) -> Result<Option<AdminClient<ToBrokerGroup>>, Status> {
        let name = raftmq_proto::header(request, BROKER_GROUP_HEADER);
        if name.is_empty() || name == self.node.config.group {
            return Ok(None);
        }
        let others = self.node.other_broker_groups(Default::default()).await;
        let others = others.map_err(Status::failed_precondition)?;
        let group = others.iter().find(|group| group.name == name);
        // An earlier version would ignore the fields that it does not know.
        if needed > 0 && group.is_some_and(|group| group.definitions.is_none()) {
            return Err(no_outcome(ProposeError::NotYet { needed, level: 0 }));
        }
        let leader = group.and_then(|group| self.node.to_leader(group)).ok_or_else(|| {
            Status::unavailable(format!("no name server knows the leader of broker group {name}"))
        })?;
        Ok(Some(AdminClient::new(leader).max_decoding_message_size(ANSWER_BYTES_MAX)))
    }

    /// Answers an operator after the other broker groups were told of a change.
    async fn tell<T>(&self, kind: Kind, name: &str, answer: T) -> Answer<T> {
        let missing = definitions::spread(&self.node, kind, name).await.join(",");
        let mut response = Response::new(answer);
        if let (false, Ok(missing)) = (missing.is_empty(), missing.parse()) {
            response.metadata_mut().insert(MISSING_HEADER, missing);
        }
        Ok(response)
    }

    /// Waits until a leader is known; `None` when it is this node.
    async fn leader_elsewhere(&self) -> Result<Option<AdminClient<ToBrokerGroup>>, Status> {
        let mut leadership = self.node.leadership.clone();
        let known = leadership.wait_for(|known| *known != Leadership::None);
        let address = match tokio::time::timeout(LEADER_WAIT, known).await {
            Ok(Ok(known)) => match &*known {
                Leadership::Remote { peer_address, .. } => peer_address.clone(),
                Leadership::Local { .. } | Leadership::None => return Ok(None),
            },
            Ok(Err(_)) | Err(_) => {
                let text = "the group has no leader: a majority of its nodes must be up";
                return Err(Status::unavailable(text));
            }
        };
        if self.is_for_peers {
            return Err(Status::unavailable("leadership has just moved: try again"));
        }
        let leader = self.node.to_peer(&address).ok_or_else(|| {
            Status::unavailable(format!("the leader's address {address:?} is invalid"))
        })?;
        Ok(Some(AdminClient::new(leader).max_decoding_message_size(ANSWER_BYTES_MAX)))
    }

    /// A node of the group, by its id; `None` when it is this one.
    fn elsewhere(&self, node_id: u64) -> Result<Option<AdminClient<ToBrokerGroup>>, Status> {
        if node_id == self.node.config.node_id {
            return Ok(None);
        }
        let member = self.node.raft.members().into_iter().find(|it| it.node_id == node_id);
        let member = member.filter(|_| !self.is_for_peers);
        let other = member.and_then(|member| self.node.to_peer(&member.peer_address));
        let unknown = || Status::not_found(format!("node {node_id} is not a member of the group"));
        Ok(Some(AdminClient::new(other.ok_or_else(unknown)?)))
    }

    /// From here on this node sees everything that was acknowledged before.
    async fn see_everything(&self) -> Result<(), Status> {
        self.node.raft.confirm_leadership().await.map_err(Status::unavailable)
    }
}

/// Leaves the method with the leader's answer when another node leads. What needs a feature level that the group does not
/// have yet is refused before: an older leader would ignore the fields that it does not know.
macro_rules! at_leader {
    ($self:ident, $request:ident, $call:ident $(, $feature_level:expr)?) => {
        if let Some(mut other) =
            $self.other_broker_group($request.metadata(), 0 $(+ $feature_level)?).await?
        {
            let group = raftmq_proto::header($request.metadata(), BROKER_GROUP_HEADER).to_owned();
            let answer = relayed(stringify!($call), other.$call($request).await);
            return answer.map_err(|error| of_group(&group, error));
        }
        let elsewhere = $self.leader_elsewhere().await?;
        $($self.node.raft.require_feature_level($feature_level).map_err(no_outcome)?;)?
        if let Some(mut leader) = elsewhere {
            return relayed(stringify!($call), leader.$call($request).await);
        }
    };
}

/// The same for reading: unless only this node was asked for, what follows sees everything that was
/// acknowledged before.
macro_rules! read_at_leader {
    ($self:ident, $request:ident, $call:ident) => {
        if $request.get_ref().this_node {
            $self.check_is_here($request.metadata())?;
        } else {
            at_leader!($self, $request, $call);
            $self.see_everything().await?;
        }
    };
}

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Admin for AdminService {
    async fn create_topic(
        &self,
        request: Request<wire::CreateTopicRequest>,
    ) -> Answer<wire::Topic> {
        at_leader!(self, request, create_topic, u32::from(request.get_ref().compacted));
        let name = request.get_ref().name.clone();
        let answer = topics::create(&self.node, request.into_inner()).await?;
        self.tell(Kind::Topic, &name, answer).await
    }

    async fn update_topic(
        &self,
        request: Request<wire::UpdateTopicRequest>,
    ) -> Answer<wire::Topic> {
        at_leader!(self, request, update_topic, topics::feature_level(request.get_ref()));
        let name = request.get_ref().name.clone();
        let answer = topics::update(&self.node, request.into_inner()).await;
        let answer = topics::or_silent(&self.node, &name, answer).await?;
        self.tell(Kind::Topic, &name, answer).await
    }

    async fn delete_topic(
        &self,
        request: Request<wire::DeleteTopicRequest>,
    ) -> Answer<wire::DeleteTopicResponse> {
        at_leader!(self, request, delete_topic);
        let name = request.get_ref().name.clone();
        let answer = topics::delete(&self.node, request.into_inner()).await;
        let answer = topics::or_silent(&self.node, &name, answer).await?;
        self.tell(Kind::Topic, &name, answer).await
    }

    async fn list_topics(
        &self,
        request: Request<wire::ListTopicsRequest>,
    ) -> Answer<wire::ListTopicsResponse> {
        read_at_leader!(self, request, list_topics);
        reading(&self.node, |node| Ok(topics::list(node))).await.map(Response::new)
    }

    async fn describe_topic(
        &self,
        request: Request<wire::DescribeTopicRequest>,
    ) -> Answer<wire::DescribeTopicResponse> {
        read_at_leader!(self, request, describe_topic);
        topics::describe(&self.node, &request.into_inner().name).map(Response::new)
    }

    async fn list_lite_topics(
        &self,
        request: Request<wire::ListLiteTopicsRequest>,
    ) -> Answer<wire::ListLiteTopicsResponse> {
        read_at_leader!(self, request, list_lite_topics);
        lite::list(&self.node, request.get_ref()).map(Response::new)
    }

    async fn create_group(
        &self,
        request: Request<wire::CreateGroupRequest>,
    ) -> Answer<wire::ConsumerGroup> {
        at_leader!(self, request, create_group);
        let name = request.get_ref().name.clone();
        let answer = groups::create(&self.node, request.into_inner()).await?;
        self.tell(Kind::ConsumerGroup, &name, answer).await
    }

    async fn update_group(
        &self,
        request: Request<wire::UpdateGroupRequest>,
    ) -> Answer<wire::ConsumerGroup> {
        at_leader!(self, request, update_group, groups::feature_level(request.get_ref()));
        let name = request.get_ref().name.clone();
        let answer = groups::update(&self.node, request.into_inner()).await?;
        self.tell(Kind::ConsumerGroup, &name, answer).await
    }

    async fn delete_group(
        &self,
        request: Request<wire::DeleteGroupRequest>,
    ) -> Answer<wire::DeleteGroupResponse> {
        at_leader!(self, request, delete_group);
        let name = request.get_ref().name.clone();
        let answer = groups::delete(&self.node, request.into_inner()).await?;
        self.tell(Kind::ConsumerGroup, &name, answer).await
    }

    async fn list_groups(
        &self,
        request: Request<wire::ListGroupsRequest>,
    ) -> Answer<wire::ListGroupsResponse> {
        read_at_leader!(self, request, list_groups);
        reading(&self.node, |node| Ok(groups::list(node))).await.map(Response::new)
    }

    async fn describe_group(
        &self,
        request: Request<wire::DescribeGroupRequest>,
    ) -> Answer<wire::DescribeGroupResponse> {
        read_at_leader!(self, request, describe_group);
        groups::describe(&self.node, &request.into_inner().name).await.map(Response::new)
    }

    async fn reset_offset(
        &self,
        request: Request<wire::ResetOffsetRequest>,
    ) -> Answer<wire::ResetOffsetResponse> {
        at_leader!(self, request, reset_offset);
        self.see_everything().await?;
        offsets::reset(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn list_dead_letters(
        &self,
        request: Request<wire::ListDeadLettersRequest>,
    ) -> Answer<wire::ListDeadLettersResponse> {
        at_leader!(self, request, list_dead_letters);
        self.see_everything().await?;
        dead_letters::list(&self.node).await.map(Response::new)
    }

    async fn redrive_dead_letters(
        &self,
        request: Request<wire::DeadLettersRequest>,
    ) -> Answer<wire::DeadLettersResponse> {
        at_leader!(self, request, redrive_dead_letters);
        self.see_everything().await?;
        dead_letters::redrive(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn purge_dead_letters(
        &self,
        request: Request<wire::DeadLettersRequest>,
    ) -> Answer<wire::DeadLettersResponse> {
        at_leader!(self, request, purge_dead_letters);
        self.see_everything().await?;
        dead_letters::purge(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn list_transactions(
        &self,
        request: Request<wire::ListTransactionsRequest>,
    ) -> Answer<wire::ListTransactionsResponse> {
        at_leader!(self, request, list_transactions);
        self.see_everything().await?;
        transactions::list(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn peek_messages(
        &self,
        request: Request<wire::PeekMessagesRequest>,
    ) -> Answer<wire::PeekMessagesResponse> {
        read_at_leader!(self, request, peek_messages);
        messages::peek(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn find_messages(
        &self,
        request: Request<wire::FindMessagesRequest>,
    ) -> Answer<wire::FindMessagesResponse> {
        read_at_leader!(self, request, find_messages);
        find::find(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn message_history(
        &self,
        request: Request<wire::MessageHistoryRequest>,
    ) -> Answer<wire::MessageHistoryResponse> {
        read_at_leader!(self, request, message_history);
        history::history(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn cluster_status(
        &self,
        request: Request<wire::ClusterStatusRequest>,
    ) -> Answer<wire::ClusterStatusResponse> {
        if let Some(mut other) = self.other_broker_group(request.metadata(), 0).await? {
            let group = raftmq_proto::header(request.metadata(), BROKER_GROUP_HEADER).to_owned();
            let answer = relayed("cluster_status", other.cluster_status(request).await);
            return answer.map_err(|error| of_group(&group, error));
        }
        Ok(Response::new(cluster::status(&self.node).await))
    }

    async fn list_settings(
        &self,
        request: Request<wire::ListSettingsRequest>,
    ) -> Answer<wire::ListSettingsResponse> {
        self.check_is_here(request.metadata())?;
        match self.elsewhere(request.get_ref().node_id)? {
            Some(mut other) => relayed("list_settings", other.list_settings(request).await),
            None => cluster::settings(&self.node).await.map(Response::new),
        }
    }

    async fn change_setting(
        &self,
        request: Request<wire::ChangeSettingRequest>,
    ) -> Answer<wire::Setting> {
        self.check_is_here(request.metadata())?;
        match self.elsewhere(request.get_ref().node_id)? {
            Some(mut other) => relayed("change_setting", other.change_setting(request).await),
            None => {
                cluster::change_setting(&self.node, request.into_inner()).await.map(Response::new)
            }
        }
    }

    async fn list_broker_groups(
        &self,
        _: Request<wire::ListBrokerGroupsRequest>,
    ) -> Answer<wire::ListClusterResponse> {
        Ok(Response::new(cluster::groups(&self.node).await))
    }

    async fn drain_broker_group(
        &self,
        request: Request<wire::DrainBrokerGroupRequest>,
    ) -> Answer<wire::DrainBrokerGroupResponse> {
        at_leader!(self, request, drain_broker_group);
        self.see_everything().await?;
        drain::drain(&self.node, request.get_ref()).await.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderCommand>,
    ) -> Answer<wire::TransferLeaderResult> {
        at_leader!(self, request, transfer_leader);
        cluster::transfer_leader(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn add_node(
        &self,
        request: Request<wire::AddNodeRequest>,
    ) -> Answer<wire::AddNodeResponse> {
        at_leader!(self, request, add_node);
        cluster::add_node(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn remove_node(
        &self,
        request: Request<wire::RemoveNodeRequest>,
    ) -> Answer<wire::RemoveNodeResponse> {
        at_leader!(self, request, remove_node);
        cluster::remove_node(&self.node, request.into_inner()).await.map(Response::new)
    }

    async fn trigger_snapshot(
        &self,
        request: Request<wire::TriggerSnapshotRequest>,
    ) -> Answer<wire::TriggerSnapshotResponse> {
        self.check_is_here(request.metadata())?;
        cluster::snapshot(&self.node).await.map(Response::new)
    }

    async fn begin_backup(
        &self,
        request: Request<wire::BeginBackupRequest>,
    ) -> Answer<wire::BackupSource> {
        self.check_is_here(request.metadata())?;
        if !request.get_ref().at_leader && self.node.leading_term().is_some() {
            return Err(Status::unavailable("this node leads, and a follower has more time"));
        }
        self.node.raft.begin_backup().await.map(Response::new).map_err(Status::unavailable)
    }

    type ReadBackupFileStream = ReceiverStream<Result<wire::SnapshotFileChunk, Status>>;

    async fn read_backup_file(
        &self,
        request: Request<wire::ReadSnapshotFileRequest>,
    ) -> Answer<Self::ReadBackupFileStream> {
        self.node.raft.read_backup_file(request.get_ref()).map(Response::new)
    }

    type ReadBackupLogStream = ReceiverStream<Result<wire::LogChunk, Status>>;

    async fn read_backup_log(
        &self,
        request: Request<wire::ReadLogRequest>,
    ) -> Answer<Self::ReadBackupLogStream> {
        self.node.raft.read_backup_log(request.into_inner()).map(Response::new)
    }

    async fn note_backup(
        &self,
        request: Request<wire::NoteBackupRequest>,
    ) -> Answer<wire::NoteBackupResponse> {
        at_leader!(self, request, note_backup);
        let begun_ms = request.into_inner().begun_ms;
        let backup = wire::NoteBackup { group_id: self.node.raft.group_id(), begun_ms };
        change(&self.node, &Command::NoteBackup(backup)).await?;
        Ok(Response::new(wire::NoteBackupResponse {}))
    }

    async fn create_user(&self, request: Request<wire::CreateUserRequest>) -> Answer<wire::User> {
        at_leader!(self, request, create_user);
        let name = request.get_ref().name.clone();
        let answer = users::create(&self.node, request.into_inner()).await?;
        self.tell(Kind::User, &name, answer).await
    }

    async fn update_user(&self, request: Request<wire::UpdateUserRequest>) -> Answer<wire::User> {
        at_leader!(self, request, update_user);
        let name = request.get_ref().name.clone();
        let answer = users::update(&self.node, request.into_inner()).await?;
        self.tell(Kind::User, &name, answer).await
    }

    async fn delete_user(
        &self,
        request: Request<wire::DeleteUserRequest>,
    ) -> Answer<wire::DeleteUserResponse> {
        at_leader!(self, request, delete_user);
        let name = request.get_ref().name.clone();
        let answer = users::delete(&self.node, request.into_inner()).await?;
        self.tell(Kind::User, &name, answer).await
    }

    async fn list_users(
        &self,
        request: Request<wire::ListUsersRequest>,
    ) -> Answer<wire::ListUsersResponse> {
        read_at_leader!(self, request, list_users);
        Ok(Response::new(users::list(&self.node)))
    }

    async fn update_policies(
        &self,
        request: Request<wire::UpdatePoliciesRequest>,
    ) -> Answer<wire::User> {
        at_leader!(self, request, update_policies);
        let name = request.get_ref().user.clone();
        let answer = users::update_policies(&self.node, request.into_inner()).await?;
        self.tell(Kind::User, &name, answer).await
    }
}

/// Names the broker group that cannot be asked now. Otherwise an operator would think that it is the group of this node.
fn of_group(name: &str, error: Status) -> Status {
    match error.code() {
        Code::Unavailable => {
            Status::unavailable(format!("broker group {name}: {}", error.message()))
        }
        _ => error,
    }
}

/// Carries out `command` at this node, which leads.
async fn change(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    match node.proposer.propose(command).await.map_err(no_outcome)? {
        CommandReply::Rejected(rejection) => Err(rejected(rejection)),
        reply => Ok(reply),
    }
}

/// The same for one that creates, changes or deletes a topic, consumer group or user: it says that this happens now.
async fn define(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    change(node, &node.with_times(command.clone(), wire::Times::default())).await
}

/// What another node answered to a call. If the connection broke instead, or that node hangs, nobody knows whether it made
/// a change.
fn relayed<T>(call: &'static str, answer: Answer<T>) -> Answer<T> {
    let status = match answer {
        // What the other node itself says has no source.
        Err(status) if status.source().is_some() => status,
        told => return told,
    };
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    if let Some(error) = causes.find(|error| error.is::<ConnectError>()) {
        let text = format!("the responsible node cannot be reached: {error}");
        return Err(Status::unavailable(text));
    }
    if RequestName::Method(call).is_change() {
        let text = "the responsible node stopped answering: before you try again, check whether a \
                    change was made";
        return Err(Status::unknown(text));
    }
    Err(Status::unavailable("the responsible node stopped answering: try again"))
}

fn no_outcome(error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::NotLeader | ProposeError::Stopped(_) => Status::unavailable(text),
        ProposeError::Unknown => {
            Status::unknown("leadership was lost on the way: look whether the change was made")
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(text),
        ProposeError::NotYet { .. } => Status::failed_precondition(text),
    }
}

fn rejected(rejection: Rejection) -> Status {
    let text = rejection.to_string();
    match rejection {
        Rejection::TopicNotFound | Rejection::GroupNotFound | Rejection::UserNotFound(_) => {
            Status::not_found(text)
        }
        Rejection::UserChanged(_) => Status::aborted(text),
        Rejection::Exists(_) => Status::already_exists(text),
        Rejection::TooManyLiteTopics { .. }
        | Rejection::TooManyLiteSubscriptions { .. }
        | Rejection::TooManyUsers(_) => Status::resource_exhausted(text),
        Rejection::ReceiptExpired
        | Rejection::NotPending(_)
        | Rejection::TransactionNotFound(_)
        | Rejection::NotLite(_)
        | Rejection::LiteTopicGone
        | Rejection::TopicMoved
        | Rejection::TooManyFilters(_) => Status::failed_precondition(text),
    }
}

/// Runs `work`, which reads tables or the log, where it blocks no other task.
pub(crate) async fn reading<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Node) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let read = node.reading(work).await;
    read.unwrap_or_else(|| Err(Status::internal("this node is shutting down")))
}

/// Reads a message. `None`: retention has just deleted it, or its part of the log is lost for good. Neither may keep an
/// operator from the other messages.
fn read_if_there(node: &Node, entry: &IndexEntry) -> Result<Option<Record>, Status> {
    match node.read(entry) {
        Ok(message) => Ok(Some(message)),
        Err(ReadError::Absent { .. }) => Ok(None),
        Err(error) => Err(Status::data_loss(error.to_string())),
    }
}

/// Refuses to read more messages than an answer can hold, `bytes` with the next one.
fn check_answer(bytes: usize) -> Result<(), Status> {
    if bytes <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text = format!("the messages have more than {MESSAGE_BYTES_MAX} bytes: ask for fewer");
    Err(Status::resource_exhausted(text))
}

/// Refuses to skip more lost messages than [`LOST_MAX`].
fn check_lost(lost: usize) -> Result<(), Status> {
    if lost <= LOST_MAX {
        return Ok(());
    }
    let text = format!("more than {LOST_MAX} messages there are lost: begin later");
    Err(Status::data_loss(text))
}

/// The time in the log, if something were written to it now.
fn leaders_time(node: &Node) -> u64 {
    let written = node.state.read().time_ms;
    clock::not_before(written)
}

pub(crate) fn limit(name: &str, value: u32, default: u32, max: u32) -> Result<u32, Status> {
    match value {
        0 => Ok(default),
        value if value <= max => Ok(value),
        value => Err(Status::invalid_argument(format!("{name} {value} is more than {max}"))),
    }
}

pub(crate) fn no_topic(name: &str) -> Status {
    Status::not_found(Refusal::TopicNotFound(name.to_owned()).to_string())
}

pub(crate) fn no_group(name: &str) -> Status {
    Status::not_found(Refusal::GroupNotFound(name.to_owned()).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_may_have_been_made_when_the_other_node_stopped_answering() {
        let after = |call, status| relayed::<()>(call, Err(status)).unwrap_err();
        let broken = || Status::from_error(std::io::Error::other("connection reset").into());
        assert_eq!(after("create_topic", broken()).code(), Code::Unknown);
        assert_eq!(after("describe_topic", broken()).code(), Code::Unavailable);
        let told = after("create_topic", Status::unavailable("no leader"));
        assert_eq!((told.code(), told.message()), (Code::Unavailable, "no leader"));
    }
}
