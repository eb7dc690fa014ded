//! The operator's changes to topics, consumer groups and users.

use futures::future::join_all;
use raftmq_env::{draw, trace};
use raftmq_proto::raftmq as wire;
use raftmq_proto::route::missing_broker_groups;
use tonic::Response;

use super::clients;
use super::world::{MEMBERS, NAME_SERVERS, World, any_member, pick};

/// Calls an admin method in a broker group, and records the outcome in the trace.
macro_rules! admin {
    ($world:expr, $broker_group:expr, $method:ident, $request:expr) => {
        admin!($world, $broker_group, $method, $request, tonic::metadata::MetadataMap::new())
    };
    ($world:expr, $broker_group:expr, $method:ident, $request:expr, $metadata:expr) => {{
        let request = $request;
        raftmq_env::trace::record(format_args!("broker group {}: {request:?}", $broker_group));
        let mut request = tonic::Request::new(request);
        *request.metadata_mut() = $metadata;
        if $world.has_forks {
            $crate::catalog::world::operator().sign(request.metadata_mut());
        }
        let result =
            $world.call($broker_group, async |node| node.admin().$method(request).await).await;
        let error = result.as_ref().err().map(tonic::Status::message);
        raftmq_env::trace::record(format_args!("{}: error {error:?}", stringify!($method)));
        result
    }};
}
pub(super) use admin;

/// Creates a FIFO topic in each broker group, a consumer group and a super user.
pub async fn create_initial_topics(world: &World) {
    let mut is_created = create_user(world, any_member(), "root").await;
    for broker_group in MEMBERS {
        is_created &=
            create_topic(world, broker_group, &clients::fifo_topic(broker_group), true).await;
    }
    if !is_created {
        trace::violation(format_args!("a change failed in a healthy cluster"));
    }
    create_fifo_group(world, any_member()).await;
}

/// Makes one random change through the broker group `via`.
pub async fn change(world: &World, via: usize) {
    let new_name = world.model.lock().new_name("item");
    let topic = {
        let model = world.model.lock();
        pick(model.topics.iter().filter(|(_, topic)| topic.fifo_in.is_none()))
            .map(|(name, _)| name.clone())
    };
    match (draw().between(0, 10), topic) {
        (0..=1, Some(name)) => {
            world.model.lock().topics.remove(&name);
            if delete_topic(world, via, &name).await {
                create_topic(world, via, &name, false).await;
            }
        }
        (2, Some(name)) => delete_and_restore(world, via, name, new_name).await,
        (3, Some(name)) => {
            let queue_count = Some(draw().between(2, 12) as u32);
            let _ = admin!(
                world,
                via,
                update_topic,
                wire::UpdateTopicRequest { name, queue_count, ..Default::default() }
            );
        }
        (4, _) => create_fifo_group(world, via).await,
        (5, _) => {
            if create_user(world, via, &new_name).await {
                world.model.lock().users.insert(new_name);
            }
        }
        (6..=7, _) => revoke_user(world, via).await,
        (8, _) => {
            let id = clients::send(world, via, &new_name, false).await;
            clients::receive(world, via, &new_name, &new_name).await;
            if let Some(id) = id {
                world.model.lock().topics.entry(new_name).or_default().messages.insert(id, via);
            }
        }
        (9, _) => transfer(world, via, any_member()).await,
        _ => drop(create_topic(world, via, &new_name, false).await),
    }
}

/// Creates a topic, and returns whether that succeeded.
pub async fn create_topic(world: &World, via: usize, name: &str, is_fifo: bool) -> bool {
    let mut create =
        wire::CreateTopicRequest { name: name.to_owned(), queue_count: 2, ..Default::default() };
    create
        .settings_mut()
        .message_types
        .extend(is_fifo.then_some(i32::from(wire::MessageType::Fifo)));
    create.broker_groups.extend(is_fifo.then(|| world.broker_group(via).name));
    let is_created = admin!(world, via, create_topic, create).is_ok();
    if is_created {
        world.model.lock().add_topic(name, is_fifo.then_some(via));
    }
    is_created
}

/// Deletes a topic without updating the model, and returns whether that succeeded.
pub async fn delete_topic(world: &World, via: usize, name: &str) -> bool {
    let delete = wire::DeleteTopicRequest { name: name.to_owned(), execute: true };
    admin!(world, via, delete_topic, delete).is_ok()
}

async fn delete_and_restore(world: &World, via: usize, deleted_name: String, name: String) {
    let topic = world.model.lock().topics.remove(&deleted_name).unwrap_or_default();
    if delete_topic(world, via, &deleted_name).await {
        let undelete = wire::UndeleteTopicRequest { name: name.clone(), deleted_name };
        if admin!(world, via, undelete_topic, undelete).is_ok() {
            world.model.lock().topics.insert(name, topic);
        }
    }
}

async fn create_fifo_group(world: &World, via: usize) {
    let name = world.model.lock().new_name("group");
    let mut create = wire::CreateGroupRequest { name: name.clone(), ..Default::default() };
    create.settings_mut().fifo = Some(true);
    if admin!(world, via, create_group, create).is_ok() {
        world.model.lock().fifo_groups.push(name);
    }
}

/// Creates a super user without updating the model, and returns whether that succeeded.
pub async fn create_user(world: &World, via: usize, name: &str) -> bool {
    let secret = Some(wire::Secret { key: "a-simulated-secret-key".to_owned() });
    let create =
        wire::CreateUserRequest { name: name.to_owned(), secret, is_super: true, disabled: false };
    admin!(world, via, create_user, create).is_ok()
}

async fn revoke_user(world: &World, via: usize) {
    let Some(name) = world.model.lock().users.pop_first() else { return };
    let Ok(response) =
        admin!(world, via, delete_user, wire::DeleteUserRequest { name: name.clone() })
    else {
        return;
    };
    for broker_group in covered(world, &response) {
        let leader = world.leader(broker_group);
        if leader.is_some_and(|(_, leader)| leader.state().read().acl.user(&name).is_some()) {
            trace::violation(format_args!(
                "broker group {broker_group} still has the user {name}, but the response does not name it"
            ));
        }
    }
    world.model.lock().revoked_users.insert(name);
}

/// Returns the broker groups that `response` does not report as missing.
fn covered<T>(world: &World, response: &Response<T>) -> Vec<usize> {
    let missing = missing_broker_groups(response.metadata());
    let is_missing = |name: &str| missing.iter().any(|missing| missing.name == name);
    MEMBERS.filter(|index| !is_missing(&world.broker_group(*index).name)).collect()
}

/// Checks in a healthy cluster that one of several concurrent creations succeeds, and that every
/// name server reflects a change as soon as it has succeeded.
pub async fn check_routes_follow_changes(world: &World) {
    // A name server counts as unreachable until a registration after the last partition has succeeded.
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    let name = "last";
    let check = |expected: usize| {
        for route in NAME_SERVERS.map(|host| world.route(host, name)) {
            if route.len() != expected {
                trace::violation(format_args!(
                    "expected {expected} broker groups in the route {route:?}"
                ));
            }
        }
    };
    let outcomes = join_all(MEMBERS.map(|via| create_topic(world, via, name, false))).await;
    world.model.lock().topics.remove(name);
    if outcomes.iter().filter(|is_created| **is_created).count() != 1 {
        trace::violation(format_args!("concurrent creations of one topic returned {outcomes:?}"));
    }
    check(MEMBERS.len());
    // A send that is still in flight would create the topic again.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    delete_topic(world, any_member(), name).await;
    check(0);
}

/// Asks the owner to transfer the catalog to the broker group `to`.
pub async fn transfer(world: &World, via: usize, to: usize) {
    let name = world.broker_group(to).name;
    let _ = admin!(world, via, transfer_catalog, wire::TransferCatalogRequest { name });
}

/// Promotes a broker group, and returns whether that succeeded.
pub async fn promote(world: &World, index: usize) -> bool {
    let name = world.broker_group(index).name;
    admin!(world, index, promote_catalog, wire::PromoteCatalogRequest { name, execute: true })
        .is_ok()
}

/// Admits a broker group, if the cluster rejects it.
pub async fn admit(world: &World, via: usize, index: usize) {
    for _ in 0..4 {
        let admit = wire::AdmitBrokerGroupRequest {
            name: world.broker_group(index).name,
            execute: true,
            fingerprint: 0,
        };
        if admin!(world, via, admit_broker_group, admit).is_ok() {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    }
}
