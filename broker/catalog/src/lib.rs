//! The catalog: the topics, consumer groups, users, teams, settings and broker groups of a cluster.
//!
//! One broker group, the *owner*, changes the catalog in its own Raft log, and gives each change
//! the next revision. The leader of every other broker group fetches the changes and appends them
//! to its log. Messages depend only on the local copy. `DESIGN.md#catalog` explains
//! the design.
//!
//! A change has three steps, on the leader of any broker group: [`sync`] makes the local copy
//! current, [`change`] asks the owner, and [`publish`] waits for the rest of the cluster.
//!
//! `docs/guides/catalog.md` numbers the seven rules to which the comments refer. Each module uses
//! only the modules that follow it:
//!
//! | modules | responsibility |
//! |---|---|
//! | `load`, `moves` | the transfer of topics between broker groups |
//! | `ownership`, `bootstrap_user`, `changes`, `placement` | the operations of admin requests and clients |
//! | `follower`, `replication` | the rounds in which every leader keeps its copy current |
//! | `source`, `admission`, `owner` | the requests of other broker groups |
//! | `monitor` | the problems of the catalog |
//! | `writer`, `effects` | the commands that update the local copy |
//! | `peer`, `shared` | calls to other leaders, and node-local state |
//! | `rules`, `settings`, `teams` | the decisions, as pure functions |
//! | `report`, `error` | common types |

mod admission;
mod bootstrap_user;
mod changes;
mod effects;
mod error;
mod follower;
mod load;
mod monitor;
mod moves;
mod owner;
mod ownership;
mod peer;
mod placement;
mod replication;
mod report;
mod rules;
pub mod settings;
mod shared;
mod source;
mod teams;
mod writer;

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::service::RequestRegistry;
use tokio_util::sync::CancellationToken;

pub use self::changes::{
    Missing, auto_create, bound_group_entry, change, create, new_entry, new_session_salt, publish,
    set_group_retention, update_settings,
};
pub use self::error::CatalogError;
pub use self::follower::sync;
pub use self::load::{Load, LoadReport, TopicLoad, is_drained, measure_loads};
pub use self::monitor::{describe_quarantine, report_ignored_settings};
pub use self::moves::size_limit::{Capacity, MovedSize};
pub use self::moves::{MoveProgress, local_bytes, move_progress, return_dead_letters};
pub use self::ownership::{admit, forget, promote, set_draining, status, topics, transfer};
pub use self::writer::new_id;

/// Registers the request types that broker groups send to each other.
pub fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<source::Fetch>();
    registry.register::<owner::Submit>();
    registry.register::<peer::CatchUp>();
    registry.register::<admission::Admit>();
    registry.register::<admission::ListItems>();
    registry.register::<peer::Describe>();
    registry.register::<load::MeasureLoad>();
    registry.register::<load::CheckDrained>();
    moves::register_requests(registry);
}

/// Maintains the catalog whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        while let Some(term) = stop.run_until_cancelled(node.wait_for_leadership()).await {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = node.wait_for_leadership_loss(term) => (),
                () = Box::pin(follower::run(&node, term)) => (),
                () = Box::pin(monitor::run(&node)) => (),
                () = Box::pin(moves::run(&node)) => (),
                () = Box::pin(moves::run_drain(&node)) => (),
                () = Box::pin(bootstrap_user::run(&node)) => (),
            }
            monitor::clear(&node);
        }
    })
}
