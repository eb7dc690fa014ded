//! Gives a subscription the same start in all broker groups.
//!
//! A broker group creates its cursors at the first receive there, which can be long after the
//! subscription has started elsewhere. It therefore first asks the other broker groups for the start.

use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::State;
use raftmq_state::catalog::Kind;
use raftmq_state::command::Command;
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::node::broker_groups::OtherBrokerGroup;
use crate::remote::Destination;
use crate::request::{BrokerRequest, HandleError, HandlerFuture, RequestContext, Resources};

/// The maximum time for which a first receive waits for another broker group.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A request for the start of a subscription in the receiving broker group.
#[derive(Serialize, Deserialize)]
pub(crate) struct GetStart {
    topic: String,
    group: String,
}

impl GetStart {
    /// Returns the start as Unix time in milliseconds, which is 0 for the earliest message.
    fn look_up(&self, state: &State) -> Option<u64> {
        let group = state.group(&self.group)?;
        let stored = state.topic(&self.topic).and_then(|topic| {
            state.consumer_states.get(&GroupTopic::new(group.id(), topic.id()))?.start
        });
        // The consumer group of a broadcasting client starts when the client has joined here.
        let joined = group.settings().start.filter(|start| {
            names::is_ephemeral(&group.name) && start.kind() == wire::start::Kind::Timestamp
        });
        stored.or(joined).map(|start| start.timestamp_ms)
    }

    async fn ask(&self, node: &Node, other: &OtherBrokerGroup) -> Option<u64> {
        node.connect_to(other).await.ok()?;
        node.call_peer(Destination::leader_of(&other.route), self, TIMEOUT).await.ok()?
    }
}

impl BrokerRequest for GetStart {
    const NAME: &'static str = "get-start";
    type Response = Option<u64>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Option<u64>> {
        Box::pin(async move { Ok(self.look_up(&node.state.read())) })
    }
}

/// Returns the request for a subscription that has not started here, and the other broker groups that
/// may know its start. A broadcasting client may have joined in any of them.
fn question(node: &Node, ids: GroupTopic) -> Option<(GetStart, Vec<String>)> {
    let is_member = node.broadcast_member(ids.group).is_some();
    let state = node.state.read();
    if state.consumer_states.get(&ids).is_some() {
        return None;
    }
    let topic = state.topics.get(&ids.topic)?.record.name.clone();
    let group = state.groups.get(&ids.group)?.name.clone();
    let header = &state.catalog.header;
    let mut others = if is_member {
        header.members.iter().map(|member| member.name.clone()).collect()
    } else {
        header.names(&state.catalog.get(Kind::Topic, &topic)?.placement)
    };
    others.retain(|name| *name != node.config.broker_group);
    (!others.is_empty()).then_some((GetStart { topic, group }, others))
}

/// Returns the earliest start that any broker group knows for a subscription that has not started here.
pub fn known_start(node: &Node, ids: GroupTopic) -> BoxFuture<'_, Option<wire::Start>> {
    Box::pin(async move {
        let (request, names) = question(node, ids)?;
        ask_all(node, &request, &names, TIMEOUT).await
    })
}

async fn ask_all(
    node: &Node,
    request: &GetStart,
    names: &[String],
    timeout: Duration,
) -> Option<wire::Start> {
    let others = node.other_broker_groups().await;
    let mut queries = Vec::new();
    for other in others.iter().filter(|other| names.contains(&other.route.name)) {
        queries.push(tokio::time::timeout(timeout, request.ask(node, other)));
    }
    let responses = join_all(queries).await;
    let local = request.look_up(&node.state.read());
    let start_ms = responses.into_iter().flatten().flatten().chain(local).min()?;
    Some(if start_ms == 0 { wire::Start::default() } else { wire::Start::at(start_ms) })
}

/// Creates a missing subscription at its [`known_start`]. Without one, it records when a start at the
/// latest message has taken place, so that the others can ask for it.
pub(super) async fn share(
    node: &Node,
    caller: &RequestContext,
    ids: GroupTopic,
) -> Result<(), HandleError> {
    let Some((request, names)) = question(node, ids) else { return Ok(()) };
    let asked_ms = node.wall_time().get();
    let known = ask_all(node, &request, &names, TIMEOUT.min(caller.remaining() / 2)).await;
    let start = match (known, node.relative_start(ids).map(|start| start.kind())) {
        (None, None) => return Ok(()),
        (Some(known), _) => known,
        (None, Some(wire::start::Kind::Latest)) => wire::Start::at(asked_ms),
        (None, Some(_)) => wire::Start::default(),
    };
    let command = Command::CreateSubscription(wire::CreateSubscription {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        start: Some(start),
    });
    // A concurrent receive may have created it. The caller's next command reports any other rejection.
    let _rejected = node.proposer.propose(&command).await?;
    Ok(())
}
