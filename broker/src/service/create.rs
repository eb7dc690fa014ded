//! Automatic creation of topics and consumer groups on first use, if the configuration enables it.
//!
//! The leader performs the creation. When two creations race, the later one succeeds because the
//! resource exists. Clients cannot create resources with reserved names, such as dead-letter
//! topics, this way.
//!
//! Name servers synthesize the routes of topics that do not exist yet (see `namesrv`).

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

/// The topic count at which automatic creation of topics and consumer groups stops. A client that
/// generates names must not exhaust the memory of every node or bloat the routes sent to name
/// servers.
const CREATED_MAX: usize = 100_000;
/// The maximum wait for this node to apply a creation that the leader has made.
const APPLIED_TIMEOUT: Duration = Duration::from_secs(2);

/// A request whose only effect is the automatic creation of its topic and consumer group.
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
    /// Ensures that the topic and consumer group exist on this node, creating them if allowed.
    ///
    /// # Errors
    /// Fails if a resource does not exist and cannot be created automatically, or if this node does
    /// not apply the creation in time.
    pub(crate) async fn ensure(
        &self,
        caller: &Caller,
        subject: Subject<'_>,
    ) -> Result<(), Refusal> {
        self.node.allow(&caller.access, subject)?;
        super::check_names(subject)?;
        let Some(missing) = self.find_missing(subject) else { return Ok(()) };
        // Always go through the leader, which also has resources that were created a moment ago.
        self.call(caller, &missing).await?;
        // Wait for the local apply, so that later responses from this node include the resources.
        let applied = self.node.until_applied(|state| {
            let topic = missing.topic.as_ref().is_none_or(|name| state.topic(name).is_some());
            let group = missing.group.as_ref().is_none_or(|name| state.group(name).is_some());
            (topic && group).then_some(())
        });
        tokio::time::timeout(APPLIED_TIMEOUT, applied).await.map_err(|_| {
            Refusal::Unavailable("this node has not applied the new topic or group yet".to_owned())
        })
    }

    /// Returns a creation request for the resources that this node does not have, if any.
    fn find_missing(&self, subject: Subject<'_>) -> Option<Create> {
        let state = self.node.state.read();
        let topic = subject.topic.filter(|name| state.topic(name).is_none());
        let group = subject.group.filter(|name| state.group(name).is_none());
        let missing = Create { topic: topic.map(str::to_owned), group: group.map(str::to_owned) };
        (missing.topic.is_some() || missing.group.is_some()).then_some(missing)
    }
}

/// Checks that a missing topic may be created automatically.
fn check_new_topic(node: &Node, name: &str) -> Result<(), Refusal> {
    match is_own_topic(node, name)
        || node.config.auto_create_topics && names::new_topic(name).is_ok()
    {
        true => Ok(()),
        false => Err(Refusal::TopicNotFound(name.to_owned())),
    }
}

/// Returns whether `name` is a system topic that is created for remoting clients regardless of the
/// configuration, such as the retry topic of an existing group.
fn is_own_topic(node: &Node, name: &str) -> bool {
    let group = names::group_of_topic(name);
    let cluster = name.strip_suffix(names::REPLY_TOPIC_SUFFIX);
    names::is_own_topic(name)
        && cluster.is_none_or(|cluster| cluster == node.config.cluster)
        && group.is_none_or(|group| node.state.read().group(group).is_some())
}

fn check_new_group(node: &Node, name: &str) -> Result<(), Refusal> {
    names::new_consumer_group(name).map_err(|error| Refusal::group_name(&error))?;
    // In RocketMQ, the group that the admin tools use to read messages always exists.
    match node.config.auto_create_groups || name == names::TOOLS_GROUP {
        true => Ok(()),
        false => Err(Refusal::GroupNotFound(name.to_owned())),
    }
}

/// Checks that the limit allows one more topic or group to be created automatically.
fn check_count(topics: usize, groups: usize) -> Result<(), Refusal> {
    // Each group may later need a retry topic and a dead-letter topic.
    if topics + 2 * groups < CREATED_MAX {
        return Ok(());
    }
    Err(Refusal::over_limit(Limit::Topics { topics, groups }))
}

fn check_room(node: &Node) -> Result<(), Refusal> {
    let state = node.state.read();
    check_count(state.topics.len(), state.groups.len())
}

/// Creates a topic unless it exists. Must run on the leader.
///
/// # Errors
/// Returns [`Failure::Refused`] if the topic is missing and may not be created, or
/// [`Failure::Elsewhere`] if it may or may not have been created.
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

/// Creates a consumer group unless it exists. Must run on the leader.
///
/// # Errors
/// Fails under the same conditions as [`topic`].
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
        // A concurrent request created it first.
        CommandReply::Rejected(Rejection::Exists(_)) => (),
        CommandReply::Rejected(rejection) => return Err(rejection.into()),
        _ => tracing::info!(kind = what, name, "auto-created a resource on first use"),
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
