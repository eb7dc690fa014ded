//! Changes that a user makes during the faults, and the check that the audit trail has each of them once.

use std::collections::BTreeMap;
use std::sync::Arc;

use raftmq_env::{draw, trace};
use raftmq_proto::raftmq as wire;
use tokio::time::sleep;
use tonic::Request;

use super::{catalog, definitions};
use crate::cluster::{self, ADMIN_TIMEOUT, Cluster, Stage, admin};

const USER: &str = "auditor";
const PREFIX: &str = "audited-";

/// Creates the user, who then creates consumer groups through random nodes until the faults end.
pub async fn start(cluster: &Arc<Cluster>) {
    definitions::create_user(cluster.any_group(), USER).await;
    catalog::wait_for_convergence(cluster).await;
    let cluster = cluster.clone();
    tokio::spawn(async move {
        for number in 0.. {
            if *cluster.stage.lock() == Stage::Draining {
                break;
            }
            tokio::spawn(create_group(cluster.clone(), format!("{PREFIX}{number}")));
            sleep(draw().micros(0, 400_000)).await;
        }
    });
}

async fn create_group(cluster: Arc<Cluster>, name: String) {
    let request = Request::new(wire::CreateGroupRequest { name, ..Default::default() });
    let _may_fail = cluster::call(cluster.any_group(), ADMIN_TIMEOUT, async |node| {
        node.admin_as(USER).create_group(request).await
    })
    .await;
}

/// Checks that each of the consumer groups has one event, whether or not its creation was acknowledged.
pub async fn check(cluster: &Cluster) {
    let listed = admin!(cluster.any_group(), list_groups, wire::ListGroupsRequest::default());
    let Ok(listed) = listed else {
        return trace::violation(format_args!("a healthy cluster lists no consumer groups"));
    };
    let mut counts = BTreeMap::<String, u64>::new();
    // Any broker group answers with the events of all.
    let group = cluster.any_group();
    let mut request = wire::SearchAuditRequest::default();
    loop {
        let Ok(page) = admin!(group, search_audit, request.clone()) else {
            return trace::violation(format_args!("{} serves no audit trail", group.name));
        };
        let page = page.into_inner();
        for event in page.events.into_iter().filter(|event| event.error.is_empty()) {
            *counts.entry(event.request).or_default() += event.count;
        }
        if !page.has_more {
            break;
        }
        request.cursor = page.cursor;
    }
    let names = listed.into_inner().groups.into_iter().map(|group| group.name);
    let names: Vec<_> = names.filter(|name| name.starts_with(PREFIX)).collect();
    if names.is_empty() {
        trace::violation(format_args!("no audited change has succeeded"));
    }
    for name in names {
        let count = counts.get(&format!(r#"{{"name":"{name}"}}"#)).unwrap_or(&0);
        if *count != 1 {
            trace::violation(format_args!("the audit trail has {count} events for group {name}"));
        }
    }
}
