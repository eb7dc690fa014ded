//! Takes over from a lost site: promotes one standby node of each broker group, and rebuilds the cluster.

use futures::future::{join_all, try_join_all};
use raftmq_client::Admin;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq::{AdmitBrokerGroupRequest, PromoteCatalogRequest, PromoteStandbyRequest};
use raftmq_proto::rpc;
use serde::Serialize;

use super::{Responder, check_promotion_ended, is_active_in, persist, responders};
use crate::{Exit, Failure};

/// What a promotion will do.
#[derive(Serialize)]
pub struct Plan {
    /// The site that becomes active.
    pub site: String,
    /// The broker groups that the site takes over.
    pub promoted: Vec<Promoted>,
    /// The broker groups that already have a leader, and keep it.
    pub running: Vec<String>,
    /// Those of `running` that an interrupted promotion has not made members of the cluster.
    pub unfinished: Vec<String>,
    /// The broker groups that have neither a leader nor a running node in the site that has copied all data.
    pub missing: Vec<String>,
    /// The node through which each of `promoted` is reached, with the ID of the broker group that it replaces.
    #[serde(skip)]
    standbys: Vec<(Admin, u64)>,
    /// The node through which each of `running` is reached.
    #[serde(skip)]
    others: Vec<Admin>,
}

/// The standby node whose log a broker group continues.
#[derive(Serialize)]
pub struct Promoted {
    /// The name of the broker group.
    pub broker_group: String,
    /// The node with the longest log.
    pub node_id: u64,
    /// The index of its last entry.
    pub last_index: u64,
    /// The Unix time in milliseconds up to which it has every acknowledged message.
    pub complete_until_ms: u64,
    /// The nodes of the site that do not respond, and may have a longer log.
    pub absent_nodes: Vec<String>,
}

/// Selects the longest log of `site` in each broker group.
///
/// # Errors
/// Fails if the site has no running node, or if a broker group could switch to it instead.
pub async fn plan(admin: &Admin, site: &str) -> Result<Plan, Failure> {
    let mut plan = Plan {
        site: site.to_owned(),
        promoted: Vec::new(),
        running: Vec::new(),
        unfinished: Vec::new(),
        missing: Vec::new(),
        standbys: Vec::new(),
        others: Vec::new(),
    };
    let mut has_site = false;
    for (name, mut nodes) in responders(admin).await? {
        nodes.retain(|node| node.own.is_member);
        let is_local = |node: &&Responder| node.own.site == site;
        let active = nodes.iter().filter(is_local).find(|node| is_active_in(&node.status, site));
        let led = nodes.iter().find(|node| node.status.leader().is_some());
        let longest = (nodes.iter().filter(is_local)).max_by_key(|node| {
            (!node.own.lacks_data, node.log_end(), node.status.complete_until_ms)
        });
        has_site |= longest.is_some();
        match (active, led, longest) {
            (Some(running), ..) | (None, Some(running), None) => {
                plan.others.push(running.admin.clone());
                if check_promotion_ended(&running.status).is_err() {
                    plan.unfinished.push(name.clone());
                }
                plan.running.push(name);
            }
            (None, Some(_), Some(_)) => {
                let text = format!("broker group {name} has a leader, so nothing was changed");
                return Err(Failure::failed(text).hint(format!(
                    "run `raftmq site switch {} --broker-group {}`, which loses nothing, or stop its \
                     active nodes",
                    shell_quote(site),
                    shell_quote(&name)
                )));
            }
            (None, None, Some(node)) if !node.own.lacks_data => {
                plan.standbys.push((node.admin.clone(), node.own.broker_group_id));
                plan.promoted.push(Promoted {
                    broker_group: name,
                    node_id: node.own.node_id,
                    last_index: node.own.last_log_index,
                    complete_until_ms: node.status.complete_until_ms,
                    absent_nodes: node.absent_peers(&nodes),
                });
            }
            (None, None, _) => plan.missing.push(name),
        }
    }
    if !has_site {
        let text = format!("no running member of a broker group is in site {site}");
        return Err(
            Failure::new(Exit::NotFound, text).hint("list the sites with `raftmq site status`")
        );
    }
    Ok(plan)
}

impl Plan {
    /// Promotes the selected nodes, and waits until all broker groups are members of one cluster.
    ///
    /// # Errors
    /// Fails if a node rejects its promotion, or if the cluster does not form in time.
    pub async fn execute(&self) -> Result<(), Failure> {
        let promotions = self.standbys.iter().map(|(admin, broker_group_id)| {
            admin.call(
                PromoteStandbyRequest { broker_group_id: *broker_group_id },
                rpc::PROMOTE_STANDBY,
            )
        });
        join_all(promotions).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        persist(async || {
            while !self.advance().await? {}
            Ok(())
        })
        .await
    }

    /// Takes the next step towards one cluster. Returns `true` if none was left.
    async fn advance(&self) -> Result<bool, Failure> {
        let admins = self.standbys.iter().map(|(admin, _)| admin).chain(&self.others);
        let nodes =
            try_join_all(admins.map(|admin| Responder::query(admin.ignoring_missing()))).await?;
        let is_replaced = |id| self.standbys.iter().any(|(_, replaced)| *replaced == id);
        let mut copies = Vec::new();
        for Responder { admin, status, .. } in &nodes {
            let name = &status.broker_group;
            if status.leader().is_none() || is_replaced(status.broker_group_id) {
                let text = format!("broker group {name} has no leader in site {}", self.site);
                return Err(Failure::new(Exit::Unavailable, text));
            }
            copies.push((admin, name.clone(), status.catalog.clone().unwrap_or_default()));
        }
        let owner = copies.iter().find(|(_, name, copy)| copy.is_member && copy.owner == *name);
        let Some((owner, ..)) = owner else {
            let newest = copies
                .into_iter()
                .max_by_key(|(.., copy)| (copy.is_member, copy.epoch, copy.revision));
            let (admin, name, _) = newest.expect("a plan has a broker group");
            admin.call(PromoteCatalogRequest { name, execute: true }, rpc::PROMOTE_CATALOG).await?;
            return Ok(false);
        };
        let Some((_, name, _)) = copies.iter().find(|(.., copy)| !copy.is_member) else {
            return Ok(true);
        };
        let request = AdmitBrokerGroupRequest { name: name.clone(), execute: true, fingerprint: 0 };
        owner.call(request, rpc::ADMIT_BROKER_GROUP).await?;
        Ok(false)
    }
}
