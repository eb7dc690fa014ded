//! The rules that exist only for clients of the remoting protocol, and that the shared handlers
//! apply when a request enables them.
//!
//! - `reader` decides whether the offsets that a consumer keeps in its memory are still valid.
//! - `restore` decides the same after a restore, for consumers that have no offset in the broker.
//! - `start` chooses the offset at which a consumer starts in a queue.
//! - `shared_filters` protects the messages of members that share queues but not filters.
//! - `absent_filters` remembers the filter of such a member after it has left.
//! - `reused_ids` stores the messages whose message ID an earlier message has.
//!
//! No other module of this crate tests a client's protocol or language. A front end states the
//! behaviour that it needs in the fields of a request or in `ClientOptions`. Request types that only
//! remoting clients use are in the `raftmq-remoting` crate.

pub(crate) mod absent_filters;
pub(crate) mod reader;
pub(crate) mod restore;
pub(crate) mod reused_ids;
pub mod sent_back;
pub(crate) mod shared_filters;
pub(crate) mod start;

pub use self::reader::{Epoch, Progress, Reader};
pub use self::reused_ids::copy_send_id;
pub use self::shared_filters::filter_conflicts;
