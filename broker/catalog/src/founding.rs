//! Founds a cluster, from nothing or from a restored copy of a catalog.

use std::error::Error;
use std::io;

use raftmq_core::node::Node;
use raftmq_core::node::cluster_view::NAME_SERVER_TIMEOUT;
use raftmq_core::peers::request_with_timeout;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::clock;
use tonic::Status;

use crate::error::{CatalogError, Result};
use crate::report::Report;
use crate::writer::Writer;

/// Generates the ID of a cluster, topic, consumer group, user or move. The upper bits are a timestamp, so
/// older IDs are smaller.
pub fn new_id() -> u64 {
    const RANDOM_BITS: u32 = 22;
    (clock::system_ms() << RANDOM_BITS) | (rand::random::<u64>() >> (u64::BITS - RANDOM_BITS))
}

/// Obtains the name servers' permission to found the cluster.
///
/// Two broker groups cannot both succeed, because their quorums overlap. A name server that is not
/// running counts towards the quorum: it holds no lease, and after its start it waits for the
/// founder to register. All broker groups ask in the same order, so they do not block each other.
pub(crate) async fn acquire_lease(node: &Node) -> Result<()> {
    if node.config.name_servers.is_empty() {
        return Ok(());
    }
    let failure = |reason: &str| {
        let name = &node.config.broker_group;
        CatalogError::Unavailable(format!(
            "broker group {name} has not joined a cluster yet: {reason}"
        ))
    };
    let request = wire::FoundingLeaseRequest {
        cluster: node.config.cluster.clone(),
        broker_group: node.config.broker_group.clone(),
        broker_group_id: node.raft.broker_group_id(),
    };
    let addresses = node.name_servers();
    let mut is_granted = false;
    let mut quorum = Vec::new();
    let mut errors = vec!["a majority of the name servers must be reachable".to_owned()];
    for address in &addresses {
        let Some(mut client) = node.peers.name_server_client(address) else { continue };
        match client
            .acquire_founding_lease(request_with_timeout(NAME_SERVER_TIMEOUT, request.clone()))
            .await
        {
            Ok(response) if response.get_ref().rejection.is_empty() => {
                is_granted = true;
                quorum.push(address);
            }
            Ok(response) => {
                return Err(failure(&format!(
                    "name server {address}: {}",
                    response.get_ref().rejection
                )));
            }
            Err(status) => {
                quorum.extend(is_refused(&status).then_some(address));
                errors.push(format!(
                    "name server {address}: {}",
                    raftmq_core::tasks::registrar::describe_error(&status)
                ));
            }
        }
    }
    // The first name server breaks a tie.
    let weight = 2 * quorum.len() + usize::from(quorum.first().copied() == addresses.first());
    if is_granted && weight > addresses.len() { Ok(()) } else { Err(failure(&errors.join("; "))) }
}

fn is_refused(status: &Status) -> bool {
    let causes = std::iter::successors(status.source(), |&error| error.source());
    let mut errors = causes.filter_map(|error| error.downcast_ref::<io::Error>());
    errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Checks that this broker group may enter another cluster, whose retention must not delete the objects
/// of an original in tiered storage. It may scan the manifest.
pub(crate) fn check_objects_are_exclusive(node: &Node) -> Result<()> {
    // The ID of the Raft group names the folder of the objects, and a copy of the disks keeps it.
    let has_own_id =
        |member: &wire::CatalogMember| member.broker_group_id == node.raft.broker_group_id();
    let may_share_objects = !node.is_in_catalog()
        && node.catalog().members.iter().any(has_own_id)
        && (node.config.tiered_storage_url.is_some() || node.raft.store().manifest().has_remote());
    if may_share_objects {
        return Err(CatalogError::Rejected(format!(
            "broker group {} runs at new addresses, so it may be a copy that would delete its \
             original's objects in tiered storage; make a copy with `raftmq backup restore` \
             instead, or if the broker group has moved, run `raftmq cluster recover`",
            node.config.broker_group
        )));
    }
    Ok(())
}

/// Keeps the retention under which restored or copied data was written, if the configuration would
/// delete messages earlier. Otherwise, records the configured retention.
fn preserve_retention(node: &Node, header: &mut wire::CatalogHeader) {
    let settings = node.settings();
    let mut retention = Report::of(node).retention.0;
    // A longer retention would expose the topics whose own retention it overtakes to the size limit.
    if header.recorded_retention.is_some_and(|recorded| recorded.time_ms != retention.time_ms) {
        retention.size_bytes = 0;
    }
    if retention == settings.retention_limits() {
        header.recorded_retention = header.settings.is_none().then_some(retention);
        return;
    }
    tracing::warn!(
        retention_ms = retention.time_ms,
        retention_bytes = retention.size_bytes,
        next = "change it with `raftmq config set`",
        "overriding the configured retention, which would delete restored messages earlier"
    );
    header.set_settings(wire::ClusterSettings {
        retention_ms: Some(retention.time_ms),
        retention_bytes: Some(retention.size_bytes),
        ..settings.as_ref().clone()
    });
}

/// Keeps `require_auth` if the restored or copied data had it. Otherwise, records the configured value.
fn preserve_require_auth(node: &Node, header: &mut wire::CatalogHeader, was_required: bool) {
    if !was_required || node.config.require_auth {
        header.recorded_require_auth = header.settings.is_none() && node.config.require_auth;
        return;
    }
    tracing::warn!(
        next = "change it with `raftmq config set`",
        "keeping require_auth of the restored data, although it is not configured"
    );
    let settings = header.settings.take().unwrap_or_else(|| node.settings().as_ref().clone());
    header.set_settings(wire::ClusterSettings { require_auth: Some(true), ..settings });
}

/// Makes this broker group the owner of a new cluster, which starts with the local copy.
///
/// The cluster gets a new ID and forgets the addresses of the other members, so it can never affect
/// the cluster from which the copy was restored.
pub(crate) async fn found(node: &Node, mut writer: Writer<'_>) -> Result<()> {
    let name = &node.config.broker_group;
    if writer
        .header
        .member_named(name)
        .is_some_and(|member| member.member_id != writer.local_member_id)
    {
        return Err(CatalogError::Rejected(format!(
            "the data of this broker group is not that of {name}; restore it under its own name"
        )));
    }
    check_objects_are_exclusive(node)?;
    let cluster_id = new_id();
    writer.header.version.get_or_insert_default().cluster_id = cluster_id;
    if writer.header.original_cluster_id == 0 {
        writer.header.original_cluster_id = cluster_id;
        writer.local_member_id = 1;
    }
    for member in &mut writer.header.members {
        member.broker_group_id = 0;
        member.peer_addresses.clear();
    }
    writer.put_member(Report::of(node).to_member(writer.local_member_id));
    writer.next_epoch(writer.local_member_id);
    writer.is_partial = false;
    let was_auth_required = writer.header.recorded_require_auth;
    preserve_retention(node, &mut writer.header);
    preserve_require_auth(node, &mut writer.header, was_auth_required);

    writer.commit().await?;
    tracing::info!(cluster_id = format!("{cluster_id:016x}"), "broker group founded a cluster");
    Ok(())
}
