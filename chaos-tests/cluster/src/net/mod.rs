//! Network fault injection between the processes of a cluster. It requires no privileges.
//!
//! All traffic passes through a TCP [`Proxy`]. [`Links`] holds the quality and the fault counters
//! of each ordered pair of hosts. All hosts connect from the same address, so the `socket_owner`
//! module identifies the source host by the process that owns the socket.
//!
//! TCP hides packet-level faults, so the links simulate what an application observes. Lost or
//! reordered packets become latency, and a link that is down buffers data until it is up. A new
//! connection over a link that is down is accepted and then hangs.

mod link;
pub mod namespaces;
pub mod preset;
mod proxy;
mod socket_owner;

pub use self::link::{Counts, Link, Links, Quality};
pub use self::proxy::{CLIENTS, HostProxy, Proxy};
