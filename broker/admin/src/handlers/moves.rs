//! Starts, cancels and lists moves. `raftmq-catalog` runs them, and `balance` plans several at once.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use raftmq_catalog::CatalogError;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_proto::raftmq::{self as wire, CatalogEntry, CatalogHeader};
use raftmq_state::{State, Topic};
use tonic::Status;

use super::balance::{Cluster, LISTED_MAX, Step};
use super::topic_not_found;

const BYTES_PER_SECOND_DEFAULT: u64 = 64 << 20;
/// The number of topics that are changed at once, which the catalog owner commits together.
const CONCURRENT_CHANGES_MAX: usize = 128;

/// Returns the `member_id` of the broker group `name`.
pub(super) fn member_id(catalog: &CatalogHeader, name: &str) -> Result<u64, Status> {
    let member = catalog.member_named(name);
    Ok(member.ok_or_else(|| CatalogError::UnknownBrokerGroup(name.to_owned()))?.member_id)
}

/// Returns the placement that consists of the broker groups `names`.
pub(super) fn placement(
    catalog: &CatalogHeader,
    can_be_spread: bool,
    names: &[String],
) -> Result<Vec<u64>, Status> {
    let mut placement =
        names.iter().map(|name| member_id(catalog, name)).collect::<Result<Vec<_>, _>>()?;
    placement.sort_unstable();
    placement.dedup();
    if !can_be_spread && placement.len() > 1 {
        return Err(Status::invalid_argument(format!(
            "a topic with a deduplication property, a FIFO, lite or compacted topic or a JMS \
             destination is stored in one broker group; name only one of {}",
            names.join(", ")
        )));
    }
    Ok(placement)
}

/// Rejects a change that must wait for the moves of a topic.
pub(super) fn check_not_moving(entry: &CatalogEntry) -> Result<(), Status> {
    if entry.moves().is_empty() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "topic {} is moving; wait for the move, or run `{}`",
        entry.name,
        command_line("topic move", &entry.name, "--cancel")
    )))
}

pub(crate) async fn move_topic(
    node: &Node,
    request: wire::MoveTopicRequest,
) -> Result<wire::MovePlan, Status> {
    super::check_not_ephemeral(Kind::Topic, &request.name)?;
    let name = &request.name;
    raftmq_catalog::sync(node).await?;
    let entry = node.state.read().catalog.get(Kind::Topic, name).cloned();
    let entry = entry.ok_or_else(|| topic_not_found(name))?;
    if request.cancel {
        let moves = describe(node, &node.state.read(), name);
        if request.execute && !moves.is_empty() {
            change_topics(node, vec![name], &|entry| {
                cancel(entry, |_| true);
                Ok(())
            })
            .await?;
        }
        return Ok(wire::MovePlan {
            move_count: moves.len() as u64,
            moves,
            executed: request.execute,
            ..Default::default()
        });
    }
    check_not_moving(&entry)?;
    let mut cluster = Cluster::measure(node, Some(name)).await?;
    for (source, target) in requested_steps(&node.catalog(), &entry, &request)? {
        cluster.add_step(name, source, target)?;
    }
    cluster.check_capacity()?;
    if request.execute {
        change_topics(node, vec![name], &|entry| {
            check_not_moving(entry)?;
            let topic = entry.topic_mut();
            // A rebalance would return an unpinned JMS destination to the home broker group.
            let needs_pin = topic.settings().is_destination() && !cluster.steps().is_empty();
            topic.is_pinned = request.is_pinned.unwrap_or(topic.is_pinned || needs_pin);
            cluster
                .steps()
                .iter()
                .try_for_each(|step| add_step(entry, step, request.bytes_per_second))
        })
        .await?;
    }
    Ok(wire::MovePlan { loads: Vec::new(), ..cluster.to_plan(request.execute) })
}

/// Returns the source and the target of each step towards the requested placement.
fn requested_steps(
    catalog: &CatalogHeader,
    entry: &CatalogEntry,
    request: &wire::MoveTopicRequest,
) -> Result<Vec<(Option<u64>, u64)>, Status> {
    let targets = placement(catalog, entry.can_be_spread(), &request.targets)?;
    match (request.source.as_str(), &targets[..]) {
        ("", []) => return Err(Status::invalid_argument("name at least one target broker group")),
        ("", _) => (),
        (source, [target]) => return Ok(vec![(Some(member_id(catalog, source)?), *target)]),
        _ => {
            return Err(Status::invalid_argument(
                "a move from one broker group needs exactly one target",
            ));
        }
    }
    let mut added = targets.iter().copied().filter(|target| !entry.is_placed_in(*target));
    let removed = entry.placement.iter().filter(|source| !targets.contains(source));
    let mut steps = Vec::new();
    for (source, merged_into) in removed.zip(targets.iter().cycle()) {
        steps.push((Some(*source), added.next().unwrap_or(*merged_into)));
    }
    steps.extend(added.map(|target| (None, target)));
    Ok(steps)
}

fn add_step(
    entry: &mut CatalogEntry,
    step: &Step,
    bytes_per_second: Option<u64>,
) -> Result<(), Status> {
    let Some(source) = step.source else {
        if !entry.can_be_spread()
            || entry.moves().iter().any(|planned| planned.target_member_id == step.target)
        {
            return Err(CatalogError::Conflict.into());
        }
        entry.place_in(step.target);
        entry.topic_mut().consumers.clone_from(&step.consumers);
        return Ok(());
    };
    if !entry.is_placed_in(source)
        || entry.moves().iter().any(|planned| planned.source_member_id == source)
    {
        return Err(CatalogError::Conflict.into());
    }
    entry.topic_mut().moves.push(wire::PlannedMove {
        id: raftmq_catalog::new_id(),
        source_member_id: source,
        target_member_id: step.target,
        bytes_per_second: bytes_per_second.unwrap_or(BYTES_PER_SECOND_DEFAULT),
        is_cancelled: false,
    });
    Ok(())
}

/// Marks the selected moves as cancelled. Only the source knows whether a move has passed the fence.
pub(super) fn cancel(entry: &mut CatalogEntry, is_selected: impl Fn(&wire::PlannedMove) -> bool) {
    for planned in &mut entry.topic_mut().moves {
        planned.is_cancelled |= is_selected(planned);
    }
}

/// Edits the catalog entries of the topics `names`.
pub(super) async fn change_topics(
    node: &Node,
    names: Vec<&str>,
    edit: &(dyn Fn(&mut CatalogEntry) -> Result<(), Status> + Sync),
) -> Result<(), Status> {
    let edit = |current: Option<&CatalogEntry>| {
        let mut entry = current.ok_or(CatalogError::Conflict)?.clone();
        edit(&mut entry).map(|()| entry)
    };
    let changes: Vec<_> = names
        .into_iter()
        .map(|name| raftmq_catalog::change(node, Kind::Topic, name, &edit))
        .collect();
    let mut changes = futures::stream::iter(changes).buffer_unordered(CONCURRENT_CHANGES_MAX);
    while changes.try_next().await?.is_some() {}
    Ok(())
}

/// Writes the first [`LISTED_MAX`] steps of a plan to the catalog.
pub(super) async fn start(
    node: &Node,
    cluster: &Cluster,
    bytes_per_second: Option<u64>,
) -> Result<(), Status> {
    let mut by_topic = BTreeMap::<&str, Vec<&Step>>::new();
    for step in cluster.steps().iter().take(LISTED_MAX) {
        by_topic.entry(&step.topic).or_default().push(step);
    }
    change_topics(node, by_topic.keys().copied().collect(), &|entry| {
        check_not_moving(entry)?;
        by_topic[entry.name.as_str()]
            .iter()
            .try_for_each(|step| add_step(entry, step, bytes_per_second))
    })
    .await
}

pub(crate) async fn rebalance(
    node: &Node,
    request: wire::RebalanceClusterRequest,
) -> Result<wire::MovePlan, Status> {
    raftmq_catalog::sync(node).await?;
    let mut cluster = Cluster::measure(node, None).await?;
    if let Some(missing) = cluster.missing().first() {
        return Err(Status::unavailable(format!(
            "a rebalance needs the load of every broker group, but {} did not report it ({}); \
             start that broker group, or forget it",
            missing.name, missing.reason
        )));
    }
    if request.moves.is_empty() {
        cluster = super::run_blocking(node, move |_| {
            cluster.plan_rebalance();
            Ok(cluster)
        })
        .await?;
    }
    let catalog = node.catalog();
    for wanted in &request.moves {
        let source = member_id(&catalog, &wanted.source)?;
        cluster.add_step(&wanted.topic, Some(source), member_id(&catalog, &wanted.target)?)?;
    }
    cluster.check_capacity()?;
    if request.execute {
        start(node, &cluster, request.bytes_per_second).await?;
    }
    Ok(cluster.to_plan(request.execute))
}

/// Lists the moves in this copy of the catalog, with the progress of the moves that this leader runs.
pub(crate) async fn list(
    node: &Node,
    request: wire::ListMovesRequest,
    visibility: Visibility,
) -> Result<wire::ListMovesResponse, Status> {
    super::run_blocking(node, move |node| {
        let topics = match request.topic.as_str() {
            "" => node.state.read().catalog.moving().cloned().collect(),
            topic => vec![topic.into()],
        };
        let mut moves =
            node.state.flat_map_in_steps(&topics, |state, topic| describe(node, state, topic));
        moves.retain(|listed| visibility.sees_topic(&listed.topic));
        let move_count = moves.len() as u64;
        keep_running_first(&mut moves);
        let catalog = node.catalog();
        let draining = catalog.members.iter().filter(|member| member.is_draining);
        let draining_broker_groups = draining.map(|member| member.name.clone()).collect();
        Ok(wire::ListMovesResponse {
            moves,
            move_count,
            draining_broker_groups,
            ..Default::default()
        })
    })
    .await
}

/// Shortens a list of moves to the length of a response.
pub(crate) fn keep_running_first(moves: &mut Vec<wire::TopicMove>) {
    moves.sort_by_key(|listed| listed.phase.is_none());
    moves.truncate(LISTED_MAX);
}

fn describe(node: &Node, state: &State, topic: &str) -> Vec<wire::TopicMove> {
    let catalog = &state.catalog;
    let moves = catalog.get(Kind::Topic, topic).map_or(&[][..], |entry| entry.moves());
    let described = moves.iter().map(|planned| {
        let mut listed = wire::TopicMove {
            topic: topic.to_owned(),
            source: catalog.header.names(&[planned.source_member_id]).concat(),
            target: catalog.header.names(&[planned.target_member_id]).concat(),
            is_cancelled: planned.is_cancelled,
            ..Default::default()
        };
        if let Some(progress) = raftmq_catalog::move_progress(node, planned.id) {
            let phase = state.moves.committed_phase(topic, planned.id);
            listed.phase = Some(phase.unwrap_or(wire::MovePhase::Copying).into());
            listed.copied_bytes = progress.copied_bytes;
            listed.error = progress.error;
        }
        if planned.source_member_id == catalog.local_member_id {
            listed.bytes =
                state.topic(topic).map_or(0, Topic::stored_bytes).max(listed.copied_bytes);
        }
        listed
    });
    described.collect()
}
