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

/// Checks that this broker group may found a cluster or be admitted. A copy and its original would
/// delete each other's objects in tiered storage. It may scan the manifest.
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

/// Returns the safeguards that `header` must record, unless it stores settings.
pub(crate) fn safeguards_to_record(
    node: &Node,
    header: &wire::CatalogHeader,
) -> Option<wire::Safeguards> {
    header.settings.is_none().then(|| wire::Safeguards::of(&node.settings()))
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
    writer.header.safeguards = safeguards_to_record(node, &writer.header);

    writer.commit().await?;
    tracing::info!(cluster_id = format!("{cluster_id:016x}"), "broker group founded a cluster");
    Ok(())
}
