//! Topics and consumer groups that come into being when they are first asked for, where the
//! configuration says so.
//!
//! Decided by the leader, like every creation; of two that meet, the later one finds what it wanted.
//! Names that only the broker gives, such as those of dead-letter topics, are never created here.
//!
//! Not here: routes of topics nobody has, which name servers make up (`namesrv`).

use std::time::Duration;

use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::route;
use serde::Deserialize;
use serde::Serialize;

use super::Service;
use crate::admin::groups::ATTEMPTS_DEFAULT;
use crate::background::definitions::new_id;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Limit;
use crate::call::Refusal;
use crate::call::Subject;
use crate::consume;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::Rejection;
use crate::state::command::Command;
use crate::state::definitions::DEFAULTS;

/// With this many topics, no more topics and consumer groups are created automatically: a client that makes up names must
/// not fill the memory of all nodes, and the routes that they send to name servers.
const CREATED_MAX: usize = 100_000;
/// Longest wait until this node has what the leader created.
const APPLIED_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes what a client asks for exist.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Create {
    topic: Option<String>,
    group: Option<String>,
}

impl Call for Create {
    const NAME: &'static str = "create";
    const CREATES: bool = true;
    type Answer = ();

    fn subject(&self) -> Subject<'_> {
        Subject { topic: self.topic.as_deref(), group: self.group.as_deref() }
    }

    async fn carry_out(&self, _: &Node, _: &Caller) -> Result<(), Failure> {
        Ok(())
    }
}

impl Service {
    /// Topic and group exist at this node when this returns, if they ever will.
    ///
    /// # Errors
    /// One of them does not exist and is not to be created.
    pub(crate) async fn ensure(
        &self,
        caller: &Caller,
        subject: Subject<'_>,
    ) -> Result<(), Refusal> {
        self.node.allow(&caller.access, subject)?;
        super::check_names(subject)?;
        let Some(missing) = self.find_missing(subject) else { return Ok(()) };
        // The leader has what was created a moment ago.
        self.call(caller, &missing).await?;
        // What this node answers afterwards is to be true.
        let applied = self.node.until_applied(|state| {
            let topic = missing.topic.as_ref().is_none_or(|name| state.topic(name).is_some());
            let group = missing.group.as_ref().is_none_or(|name| state.group(name).is_some());
            (topic && group).then_some(())
        });
        tokio::time::timeout(APPLIED_TIMEOUT, applied).await.map_err(|_| {
            Refusal::Unavailable("what the leader created is not known at this node yet".to_owned())
        })
    }

    /// What this node does not know.
    fn find_missing(&self, subject: Subject<'_>) -> Option<Create> {
        let state = self.node.state.read();
        let topic = subject.topic.filter(|name| state.topic(name).is_none());
        let group = subject.group.filter(|name| state.group(name).is_none());
        let missing = Create { topic: topic.map(str::to_owned), group: group.map(str::to_owned) };
        (missing.topic.is_some() || missing.group.is_some()).then_some(missing)
    }
}

/// Whether a topic that does not exist is created.
fn check_new_topic(node: &Node, name: &str) -> Result<(), Refusal> {
    match is_own_topic(node, name)
        || node.config.auto_create_topics && names::new_topic(name).is_ok()
    {
        true => Ok(()),
        false => Err(Refusal::TopicNotFound(name.to_owned())),
    }
}

/// Whether a topic comes into being for classic clients in any case: for the retries of a group that exists, and the like.
fn is_own_topic(node: &Node, name: &str) -> bool {
    let group = names::group_of_topic(name);
    let cluster = name.strip_suffix(names::REPLY_TOPIC_SUFFIX);
    names::is_own_topic(name)
        && cluster.is_none_or(|cluster| cluster == node.config.cluster)
        && group.is_none_or(|group| node.state.read().group(group).is_some())
}

fn check_new_group(node: &Node, name: &str) -> Result<(), Refusal> {
    names::new_consumer_group(name).map_err(|error| Refusal::group_name(&error))?;
    // RocketMQ always has the one with which its tools look at messages.
    match node.config.auto_create_groups || name == names::TOOLS_GROUP {
        true => Ok(()),
        false => Err(Refusal::GroupNotFound(name.to_owned())),
    }
}

/// Whether one more topic or group may be created automatically.
fn check_count(topics: usize, groups: usize) -> Result<(), Refusal> {
    // Each group may come to have a topic for its retries, and one for its dead letters.
    if topics + 2 * groups < CREATED_MAX {
        return Ok(());
    }
    Err(Refusal::over_limit(Limit::Topics { topics, groups }))
}

fn check_room(node: &Node) -> Result<(), Refusal> {
    let state = node.state.read();
    check_count(state.topics.len(), state.groups.len())
}

/// The topic exists when this returns. For the leader.
///
/// # Errors
/// Refused: it does not exist, and is not to be created. Elsewhere: it may exist now.
pub(super) async fn topic(node: &Node, name: &str) -> Result<(), Failure> {
    if node.state.read().topic(name).is_some() {
        return Ok(());
    }
    check_new_topic(node, name)?;
    if is_own_topic(node, name) {
        return consume::own_topic(node, name).await.map(drop);
    }
    check_room(node)?;
    let topic = route::to_be_created(name);
    let command = Command::CreateTopic(wire::CreateTopic {
        name: topic.name,
        queue_count: topic.queue_count,
        message_types: topic.message_types,
        ..Default::default()
    });
    create(node, "topic", name, command).await
}

/// The same for a consumer group.
///
/// # Errors
/// See [`topic`].
pub(super) async fn group(node: &Node, name: &str) -> Result<(), Failure> {
    if node.state.read().group(name).is_some() {
        return Ok(());
    }
    check_new_group(node, name)?;
    check_room(node)?;
    let command = Command::CreateGroup(wire::CreateGroup {
        name: name.to_owned(),
        max_attempts: ATTEMPTS_DEFAULT,
        ..Default::default()
    });
    create(node, "consumer group", name, command).await
}

async fn create(node: &Node, what: &str, name: &str, command: Command) -> Result<(), Failure> {
    let times = wire::Times { id: new_id(), ..DEFAULTS };
    match node.proposer.propose(&Command::At(Box::new(command), times)).await? {
        // Somebody else was faster.
        CommandReply::Rejected(Rejection::Exists(_)) => (),
        CommandReply::Rejected(rejection) => return Err(rejection.into()),
        _ => tracing::info!(name, "created a {what} that was asked for"),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::assemble_alone_with;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_group_is_created_with_the_name_of_a_topic_for_dead_letters() {
        let (node, raft, _directory) =
            assemble_alone_with(|config| config.auto_create_groups = true).await;
        node.until_leading().await;
        assert!(group(&node, "readers").await.is_ok());
        for name in ["%DLQ%readers", "%RETRY%readers"] {
            let refused = group(&node, name).await;
            assert!(matches!(refused, Err(Failure::Refused(Refusal::GroupName(_)))), "{name}");
        }
        raft.shutdown().await;
    }

    #[test]
    fn clients_cannot_create_topics_without_end() {
        assert!(check_count(CREATED_MAX - 3, 1).is_ok());
        assert!(matches!(check_count(CREATED_MAX - 2, 1), Err(Refusal::OverLimit(_))));
    }
}
