//! The background tasks that both a real and a simulated node run.

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::tasks::{
    disk, leader_zone, leases, redelivery, registrar, retention, tiering, timers,
};

/// Returns the tasks, which end when the node stops.
pub(crate) fn background_tasks(node: &Node) -> Vec<BoxFuture<'static, ()>> {
    let mut tasks = vec![
        redelivery::run,
        retention::run,
        disk::watch,
        timers::run,
        raftmq_core::service::outbox::run,
        raftmq_catalog::run,
        raftmq_catalog::report_ignored_settings,
        registrar::run,
        leases::run,
        leader_zone::run,
    ];
    if node.config.tiered_storage_url.is_some() {
        tasks.push(tiering::run);
    }
    tasks.into_iter().map(|run| run(node.clone(), node.stop.clone())).collect()
}
