//! Simulates a cluster of three broker groups and two name servers.
//!
//! An operator changes topics, consumer groups and users through random broker groups (`admin`),
//! while `clients` send and receive. Each episode injects one of the `faults`. `model` records what
//! was acknowledged, and `checks` compares it with the state of the broker groups.
//! `moves` and `forks` are further scenarios for the same cluster.

mod admin;
mod checks;
mod clients;
mod divergence;
mod faults;
pub mod forks;
mod model;
pub mod moves;
mod world;

use std::sync::Arc;

use raftmq_env::draw;

pub use self::world::World;

/// The name with which `--plan` selects this simulation.
pub const PLAN: &str = "catalog";
/// The property that the simulation checks.
pub const PROPERTY: &str =
    "several broker groups agree on their definitions, and lose no message or revocation";
/// The names of all plans that simulate several broker groups.
pub const PLANS: [&str; 3] = [PLAN, moves::PLAN, forks::PLAN];

/// Runs the scenario of one seed.
pub async fn run(world: &Arc<World>) {
    if world.has_moves {
        return Box::pin(moves::run(world)).await;
    }
    if world.has_forks {
        return Box::pin(forks::run(world)).await;
    }
    faults::start_together(world).await;
    checks::wait_for_convergence(world).await;
    admin::create_initial_topics(world).await;
    for broker_group in world::MEMBERS {
        tokio::spawn(clients::produce(world.clone(), broker_group));
        tokio::spawn(clients::consume(world.clone(), broker_group));
    }
    for _ in 0..draw().between(2, 4) {
        Box::pin(faults::run_episode(world)).await;
        checks::wait_for_convergence(world).await;
        checks::check_acknowledged(world).await;
    }
    admin::check_routes_follow_changes(world).await;
}
