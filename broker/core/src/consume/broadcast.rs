//! Broadcasting for consumers that pop. Each client of a broadcasting consumer group receives through an
//! ephemeral consumer group, which starts with the client and ends when the client leaves.

use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::command::key_hash;
use serde::{Deserialize, Serialize};

use crate::compat::restore;
use crate::node::Node;
use crate::node::broker_groups::OtherBrokerGroup;
use crate::remote::Destination;
use crate::request::{
    BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError, Resources, Restriction,
};

/// The maximum time for which a leaving client waits for another broker group.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the name of the caller's ephemeral consumer group, if `group` broadcasts.
pub(super) fn own_group(caller: &RequestContext, group: &wire::GroupRecord) -> Option<String> {
    let name = || names::derived_group(names::EPHEMERAL_PREFIX, &group.name, &[&caller.client_key]);
    group.settings().broadcasts().then(name)
}

/// A request that makes the caller a member of a broadcasting group before its first receive, so that it
/// gets every message that is sent from now on.
#[derive(Serialize, Deserialize)]
pub(crate) struct JoinBroadcast {
    group: String,
}

impl JoinBroadcast {
    /// Returns the request, unless `group` does not broadcast or the caller is already a member.
    pub(crate) fn if_needed(node: &Node, caller: &RequestContext, group: &str) -> Option<Self> {
        let state = node.state.read();
        let own = own_group(caller, state.group(group)?)?;
        state.group(&own).is_none().then(|| Self { group: group.to_owned() })
    }
}

impl BrokerRequest for JoinBroadcast {
    const NAME: &'static str = "join-broadcast";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            let own =
                node.state.read().group(&self.group).and_then(|group| own_group(caller, group));
            match own {
                Some(own) => renew_or_create(node, caller, &self.group, &own).await,
                None => Ok(()),
            }
        })
    }
}

/// Prepares a receive through the caller's consumer group `own`. Fails if `group` is paused.
pub(super) async fn join(
    node: &Node,
    caller: &RequestContext,
    group: &str,
    own: &str,
) -> Result<(), HandleError> {
    let is_paused = node.state.read().group(group).is_some_and(|group| group.settings().paused());
    if is_paused {
        return Err(RequestError::from(Restriction::GroupPaused(group.to_owned())).into());
    }
    renew_or_create(node, caller, group, own).await
}

/// A request that ends a client's membership of a broadcasting group, or of all. The response is whether it had one.
#[derive(Serialize, Deserialize)]
pub(crate) struct LeaveBroadcast {
    client_key: String,
    group: Option<String>,
}

impl BrokerRequest for LeaveBroadcast {
    const NAME: &'static str = "leave-broadcast";
    type Response = bool;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, bool> {
        Box::pin(async move {
            let lease_ids: Vec<_> = node.state.read().claims.lease_ids().collect();
            let own = node.state.flat_map_in_steps(&lease_ids, |state, lease_id| {
                let lease = state.claims.lease(*lease_id)?;
                let is_left = self.group.as_ref().is_none_or(|group| *group == lease.member_of);
                lease.id.filter(|_| is_left && lease.renewed_by == self.client_key)
            });
            for id in &own {
                let release = wire::ReleaseClaim { id: Some(*id), ..Default::default() };
                node.release_claim(release).await?;
            }
            Ok(!own.is_empty())
        })
    }
}

/// Ends the caller's membership of the broadcasting group `group`, or of all, in every broker group. A client
/// may notify only one. In a broker group that does not respond, the client becomes dormant.
pub(super) async fn leave(
    node: &Node,
    caller: &RequestContext,
    group: Option<&str>,
) -> Result<(), HandleError> {
    let client_key = caller.client_key.to_string();
    let request = LeaveBroadcast { client_key, group: group.map(str::to_owned) };
    if request.handle(node, caller).await? {
        let others = node.other_broker_groups().await;
        join_all(others.iter().map(|other| notify(node, other, &request))).await;
    }
    Ok(())
}

async fn notify(node: &Node, other: &OtherBrokerGroup, request: &LeaveBroadcast) -> Option<bool> {
    let call = async {
        node.connect_to(other).await.ok()?;
        node.call_peer(Destination::leader_of(&other.route), request, LEAVE_TIMEOUT).await.ok()
    };
    tokio::time::timeout(LEAVE_TIMEOUT, call).await.ok()?
}

/// Renews the caller's consumer group `own`, or creates it with the settings of `group`.
async fn renew_or_create(
    node: &Node,
    caller: &RequestContext,
    group: &str,
    own: &str,
) -> Result<(), HandleError> {
    let settings = node.state.read().group(group).map(|group| group.settings().clone());
    let settings = settings.ok_or_else(|| RequestError::GroupNotFound(group.to_owned()))?;
    let lease_id = key_hash(own);
    let is_dormant = |lease: &wire::Claim| lease.dormant_since_ms > 0;
    if node.renew_lease(lease_id)
        && !node.state.read().claims.lease(lease_id).is_some_and(is_dormant)
    {
        return Ok(());
    }
    // A client that the restored data lacks may have been running since before the restore.
    let start = restore::recent(node)
        .map_or_else(|| node.wall_time(), |restore| node.to_wall(restore.time));
    let command = wire::AcquireClaim {
        claim: Some(wire::Claim {
            id: Some(wire::ClaimId { lease_id, number: 0 }),
            group: own.to_owned(),
            renewed_by: caller.client_key.to_string(),
            member_of: group.to_owned(),
            ..Default::default()
        }),
        group_settings: Some(wire::GroupSettings {
            broadcasts: None,
            binding: None,
            paused: None,
            start: Some(wire::Start::at(start.get())),
            ..settings
        }),
        topic_settings: None,
    };
    node.acquire_claim(&caller.client_key, &command).await
}
