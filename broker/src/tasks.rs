//! The background tasks that both a real and a simulated node run.

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::tasks::{
    disk, leader_transfer, leader_zone, leases, offset_commits, redelivery, registrar, retention,
    stale_clients, stale_subscriptions, state_budget, throughput, tiering, timers, topic_purge,
    users,
};

/// Returns the tasks, which end when the node stops.
pub(crate) fn background_tasks(node: &Node) -> Vec<BoxFuture<'static, ()>> {
    let mut tasks = vec![
        redelivery::run,
        offset_commits::run,
        leader_transfer::run,
        stale_clients::run,
        stale_subscriptions::run,
        topic_purge::run,
        state_budget::run,
        throughput::run,
        retention::run,
        disk::watch,
        timers::run,
        raftmq_core::service::outbox::run,
        raftmq_core::service::audit::run,
        raftmq_catalog::run,
        raftmq_catalog::report_ignored_settings,
        registrar::run,
        leases::run,
        leader_zone::run,
        users::run,
    ];
    if node.config.tiered_storage_url.is_some() {
        tasks.push(tiering::run);
    }
    tasks.into_iter().map(|run| run(node.clone(), node.stop.clone())).collect()
}
