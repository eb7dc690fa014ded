//! Validates changes at the owner, and gives each the next revision.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmq_core::config::{cluster_setting_texts, differing_settings};
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::Definition;
use raftmq_raft_store::ProposeError;
use raftmq_state::acl::{AccessControl, with_ranked_policies};
use raftmq_state::catalog::Kind;
use raftmq_state::{ApplyError, Rules};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::shared::{POLL_INTERVAL, PendingChange, shared};
use crate::writer::{Writer, read_all, read_topics};
use crate::{peer, settings, teams};

/// The number of incomplete deletions at which creations fail. Deletions never do.
const DELETIONS_MAX: usize = 100_000;

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Stores an entry if its item has the revision `replaces`, which is 0 if it does not exist.
    Entry { replaces: u64, entry: Box<Protobuf<wire::CatalogEntry>> },
    /// Pins and unpins settings.
    Settings(Protobuf<wire::UpdateClusterSettingsRequest>),
    /// Moves the ownership to the member with this name.
    Transfer(String),
    /// Removes the member with this name.
    Forget(String),
    /// Starts or cancels the drain of a member.
    Drain { name: String, is_draining: bool },
}

/// Asks the owner to make a change.
#[derive(Serialize, Deserialize)]
pub(crate) struct Submit {
    pub(crate) sender: Report,
    pub(crate) change: Change,
}

impl BrokerRequest for Submit {
    const NAME: &'static str = "change-catalog";
    type Response = Result<()>;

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
            if let Err(error) = check_sender(node, &self.sender) {
                return Ok(Err(error));
            }
            if let Change::Entry { entry, .. } = &self.change
                && entry.0.kind() == Kind::User
            {
                // The sender logs the request too, unless it has only stolen a certificate.
                tracing::info!(target: "audit", name = entry.0.name, broker_group = self.sender.name, "another broker group is changing a user");
            }
            Ok(execute(node, self.change.clone()).await)
        })
    }
}

/// Rejects a request unless it comes from a member whose copy is a version of this catalog.
pub(crate) fn check_sender(node: &Node, sender: &Report) -> Result<()> {
    let catalog = node.catalog();
    if !sender.follows(&catalog) {
        return Err(CatalogError::Rejected(format!(
            "broker group {} does not follow the catalog; see `raftmq cluster status`",
            sender.name
        )));
    }
    Ok(())
}

pub(crate) async fn execute(node: &Node, change: Change) -> Result<()> {
    match change {
        Change::Entry { replaces, entry } => put_entry(node, replaces, entry.0).await,
        Change::Settings(Protobuf(update)) => update_settings(node, update).await,
        Change::Transfer(name) => transfer(node, &name).await,
        Change::Forget(name) => forget(node, &name).await,
        Change::Drain { name, is_draining } => set_draining(node, &name, is_draining).await,
    }
}

async fn put_entry(node: &Node, replaces: u64, entry: wire::CatalogEntry) -> Result<()> {
    let shared = shared(node);
    // A running member confirms a deletion with its next fetch.
    let mut followers = shared.followers.subscribe();
    let confirmed = async {
        while check_name_is_free(node, &entry).is_err() && followers.changed().await.is_ok() {}
    };
    let _late = tokio::time::timeout(POLL_INTERVAL, confirmed).await;
    let (reply, outcome) = oneshot::channel();
    shared.pending.lock().push_back(PendingChange { replaces, entry, reply });
    // The command also contains the changes of other callers, so it must outlive this one.
    raftmq_env::task::spawn(commit_pending(node.clone()));
    outcome.await.map_err(|_| CatalogError::stopping())?
}

/// Commits at least one of the pending changes, and as many as fit in one command.
async fn commit_pending(node: Node) {
    let shared = shared(&node);
    let next = || shared.pending.lock().pop_front();
    let mut writer = match Writer::acquire_as_owner(&node).await {
        Ok(writer) => writer,
        Err(error) => {
            if let Some(change) = next() {
                let _ = change.reply.send(Err(error));
            }
            return;
        }
    };
    let mut users = node.state.read().acl.clone();
    let mut changed = BTreeSet::new();
    let mut accepted = Vec::new();
    let mut replies = Vec::new();
    while !writer.is_full()
        && let Some(PendingChange { replaces, mut entry, reply }) = next()
    {
        entry.revision = writer.header.version().revision + 1;
        // One clock orders all creations, because start positions depend on their order.
        if replaces == 0 && entry.created_ms == 0 {
            entry.created_ms = node.to_wall(node.log_time()).get();
        }
        let verdict = if changed.insert((entry.kind, entry.name.clone())) {
            validate(&node, replaces, &entry, &mut users, &accepted)
        } else {
            Err(CatalogError::Conflict)
        };
        if verdict.is_ok() {
            writer.next_revision();
            if let Some(team) = entry.team() {
                Arc::make_mut(&mut users).set_team(&entry.name, Some(team));
            }
            accepted.push(entry.clone());
            writer.put(entry, &[]);
        }
        replies.push((reply, verdict));
    }
    // Each holds a copy of every changed user, and the commit makes several more.
    drop(users);
    drop(accepted);
    let mut outcome = Ok(());
    if replies.iter().any(|(_, verdict)| verdict.is_ok()) {
        writer.collect_confirmations();
        outcome = writer.commit().await;
    }
    for (reply, verdict) in replies {
        let _cancelled = reply.send(verdict.and(outcome.clone()));
    }
}

/// Checks one change. `users` includes the `accepted` changes of the same command.
fn validate(
    node: &Node,
    replaces: u64,
    entry: &wire::CatalogEntry,
    users: &mut Arc<AccessControl>,
    accepted: &[wire::CatalogEntry],
) -> Result<()> {
    let state = node.state.read();
    let current = state.catalog.get(entry.kind(), &entry.name).cloned();
    let deletion_count = state.catalog.deletions().len();
    drop(state);
    if current.as_ref().map_or(0, |current| current.revision) != replaces {
        return Err(CatalogError::Conflict);
    }
    check_placement(&node.catalog(), current.as_deref(), entry)?;
    if replaces == 0 && deletion_count >= DELETIONS_MAX {
        return Err(CatalogError::OverLimit(format!(
            "{deletion_count} deletions are incomplete, and the limit is {DELETIONS_MAX}; start or \
             forget the broker groups that `raftmq cluster status` reports as missing"
        )));
    }
    teams::check(&node.state.read().catalog, users, accepted, entry)?;
    if let Some(user) = entry.user() {
        let now = node.log_time();
        let stored = wire::UserRecord {
            revision: crate::effects::user_revision(user, entry.revision),
            created_ms: now.get(),
            changed_ms: now.get(),
            ..user.clone()
        };
        if !Arc::make_mut(users).put(stored) {
            return Err(CatalogError::OverLimit(
                ApplyError::TooManyUsers(users.users().count()).to_string(),
            ));
        }
    }
    check_name_is_free(node, entry)
}

/// Rejects a topic that has no broker group, or that gets one that is draining or gone.
fn check_placement(
    catalog: &wire::CatalogHeader,
    current: Option<&wire::CatalogEntry>,
    entry: &wire::CatalogEntry,
) -> Result<()> {
    if entry.topic().is_some() && entry.placement.is_empty() {
        return Err(CatalogError::Rejected(format!(
            "topic {} cannot be placed, because every broker group is draining; cancel a drain",
            entry.name
        )));
    }
    let previous = current.map(wire::CatalogEntry::present_and_future_members).unwrap_or_default();
    for member_id in entry.present_and_future_members().difference(&previous) {
        let member = catalog.member(*member_id).ok_or(CatalogError::Conflict)?;
        if member.is_draining {
            return Err(CatalogError::Rejected(format!(
                "broker group {} is draining, and gets no topics; choose another one",
                member.name
            )));
        }
    }
    Ok(())
}

/// Rejects a new item while a broker group may still serve the deleted one of the same name, and
/// would lose the messages or offsets that it accepts. A user or a team holds neither.
fn check_name_is_free(node: &Node, entry: &wire::CatalogEntry) -> Result<()> {
    let previous = node.state.read().catalog.entry(entry.kind(), &entry.name).cloned();
    let deleted = previous.filter(|previous| {
        previous.is_deleted()
            && previous.id != entry.id
            && matches!(entry.kind(), Kind::Topic | Kind::ConsumerGroup)
    });
    let Some(deleted) = deleted else { return Ok(()) };
    let catalog = node.catalog();
    let shared = shared(node);
    let lagging = catalog.members.iter().find(|member| {
        deleted.is_placed_in(member.member_id)
            && shared.confirmed_by(&catalog, member) < deleted.revision
    });
    let Some(lagging) = lagging else { return Ok(()) };
    Err(CatalogError::Rejected(format!(
        "{} {} cannot be created again, because broker group {lagging} has not confirmed its \
         deletion; start that broker group, or if it is lost, run `raftmq cluster \
         drain-broker-group {lagging} --forget`",
        entry.kind().noun(),
        entry.name,
        lagging = shell_quote(&lagging.name)
    )))
}

async fn update_settings(node: &Node, update: wire::UpdateClusterSettingsRequest) -> Result<()> {
    let mut writer = Writer::acquire_as_owner(node).await?;
    settings::pin(&mut writer.header, &update);
    check_auth_change(node, &writer.header)?;
    writer.next_revision();
    writer.commit().await
}

/// Returns the last report of each member that has reached this leader, and the owner's own.
fn member_reports(node: &Node, catalog: &wire::CatalogHeader) -> Vec<Report> {
    let mut reports: Vec<_> = shared(node).followers.borrow().values().cloned().collect();
    reports.push(Report::of(node));
    reports.retain(|report| report.member_in(catalog).is_some());
    reports
}

/// Rejects the next version `catalog` if it changes `require_auth`, and a member could not follow.
fn check_auth_change(node: &Node, catalog: &wire::CatalogHeader) -> Result<()> {
    let is_required = catalog.requires_auth();
    if is_required == node.catalog().requires_auth() {
        return Ok(());
    }
    for report in member_reports(node, catalog) {
        let name = &report.name;
        if is_required && catalog.members.len() > 1 && !report.authenticates_peers {
            return Err(CatalogError::Rejected(format!(
                "require_auth cannot be enabled, because broker group {name} does not authenticate \
                 other broker groups; set tls_ca without allow_plaintext=all"
            )));
        }
        if !is_required && report.is_auth_configured {
            return Err(CatalogError::Rejected(format!(
                "require_auth cannot be disabled, because the configuration of broker group {name} \
                 sets it; remove it there and restart the nodes first"
            )));
        }
    }
    Ok(())
}

fn find_member(catalog: &wire::CatalogHeader, name: &str) -> Result<wire::CatalogMember> {
    catalog
        .member_named(name)
        .cloned()
        .ok_or_else(|| CatalogError::UnknownBrokerGroup(name.to_owned()))
}

async fn transfer(node: &Node, name: &str) -> Result<()> {
    if name == node.config.broker_group {
        return Ok(());
    }
    let before = node.catalog();
    let member = find_member(&before, name)?;
    // The next fetch proves that the member is running and can follow the catalog.
    let shared = shared(node);
    let mut followers = shared.followers.subscribe();
    let confirmed = async {
        while shared.confirmed_by(&node.catalog(), &member) < before.version().revision
            && followers.changed().await.is_ok()
        {}
    };
    let is_current = tokio::time::timeout(POLL_INTERVAL + peer::TIMEOUT, confirmed).await.is_ok();
    if !is_current
        || member.is_draining
        || peer::describe(node, member.broker_group_id).await.is_none()
    {
        return Err(CatalogError::Rejected(format!(
            "broker group {name} cannot own the catalog, because it is draining, is down or does not follow it; \
             see `raftmq cluster status`"
        )));
    }
    let mut writer = Writer::acquire_as_owner(node).await?;
    if find_member(&writer.header, name)? != member {
        return Err(CatalogError::Conflict);
    }
    writer.collect_confirmations();
    writer.next_revision();
    writer.header.owner_member_id = member.member_id;
    writer.commit().await
}

async fn set_draining(node: &Node, name: &str, is_draining: bool) -> Result<()> {
    let mut writer = Writer::acquire_as_owner(node).await?;
    let member = find_member(&writer.header, name)?;
    // This keeps two broker groups from being drained into each other.
    if is_draining && member.member_id == writer.header.owner_member_id {
        return Err(CatalogError::Conflict);
    }
    writer.next_revision();
    writer.put_member(wire::CatalogMember { is_draining, ..member });
    writer.commit().await
}

/// Removes a member, and deletes the topics that only it stores.
async fn forget(node: &Node, name: &str) -> Result<()> {
    let mut writer = Writer::acquire_as_owner(node).await?;
    let member_id = find_member(&writer.header, name)?.member_id;
    if member_id == writer.header.owner_member_id {
        return Err(CatalogError::Rejected(format!(
            "broker group {name} owns the catalog; move it with `raftmq catalog transfer BROKER_GROUP` first"
        )));
    }
    // The member goes first, so that it never applies the deletions if it is still running.
    writer.header.members.retain(|member| member.member_id != member_id);
    writer.next_revision();
    for entry in read_topics(node).await? {
        let remaining = entry.without_member(member_id);
        if remaining.is_deleted() {
            tracing::warn!(
                topic = entry.name,
                broker_group = name,
                "deleting the topic of a forgotten broker group"
            );
        }
        if remaining != *entry {
            writer.revise(remaining).await?;
        }
    }
    shared(node).followers.send_modify(|followers| drop(followers.remove(name)));
    writer.collect_confirmations();
    writer.commit().await
}

/// Records the feature level that all members have reached, after converting the policies to it.
async fn raise_feature_level(node: &Node, writer: &mut Writer<'_>) -> Result<()> {
    if writer.header.feature_level >= node.raft.feature_level() {
        return Ok(());
    }
    let reports = member_reports(node, &writer.header);
    let level_of = |member: &wire::CatalogMember| {
        let own = reports.iter().filter(|report| report.broker_group_id == member.broker_group_id);
        own.map(|report| report.feature_level).max().unwrap_or(0)
    };
    let level = writer.header.members.iter().map(level_of).min().unwrap_or(0);
    if level <= writer.header.feature_level || Rules::of(level).is_none_or(|rules| !rules.has_teams)
    {
        return Ok(());
    }
    for entry in read_all(node).await? {
        let Some(user) = entry.user() else { continue };
        let ranked = with_ranked_policies(user.clone());
        // The others mean the same under both rules.
        if ranked.policies != user.policies {
            writer.revise(entry.redefined(Definition::User(ranked))).await?;
        }
    }
    writer.header.feature_level = level;
    writer.next_revision();
    writer.commit().await
}

/// Removes the entries of complete deletions, and stores the settings that the configuration states.
pub(crate) async fn maintain(node: &Node) -> Result<()> {
    let mut writer = Writer::acquire_as_owner(node).await?;
    raise_feature_level(node, &mut writer).await?;
    writer.collect_confirmations();
    let oldest_deletion = node.state.read().catalog.deletions().next().map(|position| position.0);
    let base = settings::next_base(&node.config, &writer.header);
    let base = Rules::of_group(&node.raft).storable_settings(base);
    let changed = differing_settings(&base, writer.header.base_settings.get_or_insert_default());
    if changed != wire::ClusterSettings::default() {
        writer.header.base_settings = Some(base);
        check_auth_change(node, &writer.header)?;
        writer.next_revision();
        for (key, value) in cluster_setting_texts(&changed) {
            tracing::info!(target: "audit", key, value, "storing a configured setting in the catalog");
        }
    } else if oldest_deletion.is_none_or(|revision| revision > writer.header.confirmed_revision) {
        return Ok(());
    }
    writer.commit().await
}
