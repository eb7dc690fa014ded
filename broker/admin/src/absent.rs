//! The `NOT_FOUND` status for a topic, consumer group or user. Its trailers name the item, because
//! another node may have to suggest a similar name.

use raftmq_proto::raftmq::catalog_entry::Kind;
use tonic::Status;
use tonic::metadata::MetadataValue;

const KIND_TRAILER: &str = "raftmq-absent-kind";
const NAME_TRAILER: &str = "raftmq-absent-name-bin";

/// Returns the status for an item that does not exist.
pub(crate) fn status(kind: Kind, name: &str, message: String) -> Status {
    let mut status = Status::not_found(message);
    status.metadata_mut().insert(KIND_TRAILER, i32::from(kind).into());
    status.metadata_mut().insert_bin(NAME_TRAILER, MetadataValue::from_bytes(name.as_bytes()));
    status
}

/// Returns the kind and the name of the item, if [`status`] created `error`.
pub(crate) fn item(error: &Status) -> Option<(Kind, String)> {
    let kind: i32 = raftmq_proto::header(error.metadata(), KIND_TRAILER).parse().ok()?;
    let name = error.metadata().get_bin(NAME_TRAILER)?.to_bytes().ok()?;
    Some((Kind::try_from(kind).ok()?, String::from_utf8(name.to_vec()).ok()?))
}
