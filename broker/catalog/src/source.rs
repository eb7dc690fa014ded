//! Serves the catalog to the leaders of other broker groups.
//!
//! Any member can be the source, so that a new owner and a broker group that is cut off from the
//! owner can catch up. Only the owner adds members.

use std::sync::Arc;

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::rules::{self, Step};
use crate::shared::shared;
use crate::writer::read_after;
use crate::{admission, monitor};

/// Requests the changes after the version in the report, and confirms that version. An outsider thereby
/// applies for membership.
#[derive(Serialize, Deserialize)]
pub(crate) struct Fetch(pub(crate) Report);

#[derive(Serialize, Deserialize)]
pub(crate) struct Changes {
    pub(crate) header: Protobuf<wire::CatalogHeader>,
    /// The entries, sorted by kind and name, unless the requester may not apply them. A topic comes with
    /// the consumer groups that read it.
    pub(crate) entries: Vec<(Protobuf<wire::CatalogEntry>, Vec<String>)>,
    /// Whether `entries` is the whole catalog, so that any other item is deleted.
    pub(crate) is_whole: bool,
}

impl BrokerRequest for Fetch {
    const NAME: &'static str = "fetch-catalog";
    type Response = Result<Changes>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.raft.confirm_leadership().await.map_err(|_| ProposeError::NotLeader)?;
            let changes = fetch(node, self.0.clone()).await;
            let rejection = changes.as_ref().err().filter(|error| !error.is_transient());
            shared(node).record_verdict(&self.0, rejection.cloned());
            monitor::report_applicants(node);
            Ok(changes)
        })
    }
}

async fn fetch(node: &Node, report: Report) -> Result<Changes> {
    let catalog = node.catalog();
    let unavailable = |reason| {
        Err(CatalogError::Unavailable(format!(
            "broker group {} {reason}",
            node.config.broker_group
        )))
    };
    if !node.is_in_cluster() {
        return unavailable("is not a member");
    }
    if node.config.require_auth && !catalog.requires_auth() {
        return unavailable("sets require_auth, but the cluster does not");
    }
    let is_outsider = report.state() != wire::CatalogState::Member
        || report.version().cluster_id != catalog.version().cluster_id;
    if report.follows(&catalog) {
        shared(node).followers.send_modify(|followers| {
            followers.insert(report.name.clone(), report.clone());
        });
    } else if is_outsider && node.owns_catalog() {
        admission::join(node, &report).await?;
    }
    node.spawn_blocking(move |node| read_changes(node, &report))
        .await
        .ok_or_else(CatalogError::stopping)?
}

fn read_changes(node: &Node, report: &Report) -> Result<Changes> {
    let before = node.state.read().catalog.record();
    let start = before.header.unwrap_or_default();
    let version = report.version();
    let is_whole = match rules::next_step(report, &start) {
        Step::Stay | Step::Detach => {
            return Ok(Changes { header: Protobuf(start), entries: Vec::new(), is_whole: false });
        }
        // The entries of complete deletions are gone, so an older copy must compare all entries.
        Step::Follow => report.is_partial || version.revision < start.confirmed_revision,
        Step::Replace => true,
    };
    let (record, entries) = read_after(node, if is_whole { 0 } else { version.revision });
    let header = record.header.unwrap_or_default();
    let complete_max = if is_whole { start.version().revision } else { version.revision };
    let is_consistent =
        header.descends_from(start.version()) && header.confirmed_revision <= complete_max;
    if before.is_partial || record.is_partial || !is_consistent {
        return Err(CatalogError::Conflict);
    }
    let entries = node.state.flat_map_in_steps(&entries, |state, entry| {
        let topic = entry.topic().and(state.topic(&entry.name));
        let consumers = topic.map_or_else(Vec::new, |topic| state.consumers(topic.id()));
        [(Protobuf(Arc::unwrap_or_clone(entry.clone())), consumers)]
    });
    Ok(Changes { header: Protobuf(header), entries, is_whole })
}
