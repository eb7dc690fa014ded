//! What producers ask for: sending, ending a transaction, taking a delayed message back.

mod copies;
pub(crate) mod message;
mod recall;
mod send;
pub(crate) mod transaction;

pub(crate) use self::recall::Recall;
pub(crate) use self::send::SendMessages;
pub(crate) use self::send::Stored;
pub(crate) use self::send::queue;
pub(crate) use self::transaction::EndTransaction;
