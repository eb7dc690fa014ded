//! The catalog: the topics, consumer groups, users, settings and broker groups of a cluster.
//!
//! One broker group, the *owner*, changes the catalog in its own Raft log, and gives each change
//! the next revision. The leader of every other broker group fetches the changes and appends them
//! to its log. Messages depend only on the local copy. `docs/decisions/0028-catalog.md` explains
//! the design.
//!
//! A change has three steps, on the leader of any broker group: [`sync`] makes the local copy
//! current, [`change`] asks the owner, and [`publish`] waits for the rest of the cluster.
//!
//! # Invariants
//!
//! - A copy is replaced only by a catalog that descends from it, unless it is empty or an operator
//!   has admitted its broker group.
//! - A broker group on restored or copied data is not a member. It can only found a new cluster.
//! - The name of a topic or consumer group is reused only after its deletion is complete.
//!
//! | modules | responsibility |
//! |---|---|
//! | `changes`, `ownership`, `bootstrap_user` | the operations of admin requests and clients |
//! | `placement`, `load`, `moves` | the broker groups of each topic, and the transfer of its data |
//! | `follower`, `fence`, `access`, `successor`, `clone`, `founding`, `monitor` | the background work of every leader |
//! | `owner`, `admission`, `source` | the requests of other broker groups |
//! | `writer`, `effects` | the commands that update the local copy |
//! | `peer`, `shared`, `report`, `error` | calls to other leaders, and common types |

mod access;
mod admission;
mod bootstrap_user;
mod changes;
mod clone;
mod effects;
mod error;
mod fence;
mod follower;
mod founding;
mod load;
mod monitor;
mod moves;
mod owner;
mod ownership;
mod peer;
mod placement;
mod report;
mod shared;
mod source;
mod successor;
mod writer;

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::service::RequestRegistry;
use tokio_util::sync::CancellationToken;

pub use self::changes::{
    Missing, auto_create, change, new_entry, publish, set_group_retention, update_settings,
};
pub use self::error::CatalogError;
pub use self::follower::sync;
pub use self::founding::new_id;
pub use self::load::{LoadReport, TopicLoad, is_drained, measure_loads};
pub use self::monitor::describe_quarantine;
pub use self::moves::{MoveProgress, local_bytes, move_progress, return_dead_letters};
pub use self::ownership::{admit, forget, promote, set_draining, status, topics, transfer};
pub use self::placement::BROKER_GROUPS_DEFAULT;

/// Registers the request types that broker groups send to each other.
pub fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<source::Fetch>();
    registry.register::<owner::Submit>();
    registry.register::<changes::CatchUp>();
    registry.register::<admission::Admit>();
    registry.register::<admission::ListItems>();
    registry.register::<peer::Describe>();
    registry.register::<clone::IdentifyProcess>();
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
                () = Box::pin(follower::run(&node)) => (),
                () = Box::pin(monitor::run(&node)) => (),
                () = Box::pin(monitor::announce(&node)) => (),
                () = Box::pin(moves::run(&node)) => (),
                () = Box::pin(moves::run_drain(&node)) => (),
                () = Box::pin(bootstrap_user::run(&node)) => (),
            }
            monitor::clear(&node);
        }
    })
}
